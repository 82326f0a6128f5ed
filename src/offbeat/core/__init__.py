"""What a method is made of, and the loops that run it. Nothing here uses a clock, a file or the network.

method.py            the base classes of all methods; start here
loops.py             a worker's loop for each kind of method, and its requests to the simulator or the runtime
server.py            the parameter server, which calls a server method's handlers
master.py            asynchronous SGD as a correction of stale gradients and an update of the model
server_optimizer.py  such a method with the settings of a ``torch.optim`` optimizer
wrapper.py           server methods that wrap another one
clocked.py           server methods whose workers end their rounds by the clock
gossip.py, topology.py, periodic.py, membership.py    methods without a server
descent.py, schedule.py, lr.py, adaptation.py         optimizers and their learning rates
compression.py, fragments.py, tiles.py                compressed messages, and messages with a part of the model
problem.py           the interface of what is trained
values.py, tree.py, seeds.py, units.py                small tools for all of these
"""
