"""Runs a method on a simulated cluster in one process, and replays recorded runs.

Start with `simulate`, the entry point, and `simulation`, the discrete-event loop. The `cluster` describes workers,
their `speed`, the `network` and faults. `server_visits` and `peers` answer the requests of each kind of method.

**Determinism.** A simulation is a pure function of its arguments. A difference between two results therefore comes from
the method, and a failure happens again when it is examined. Events are ordered by time, priority and serial number on a
virtual `clock`. Everything random is a function of seed, worker and step. The problem's seed sets weights, data order
and dropout, and the simulation's seed sets times and random peers. The same arguments give the same bits on one kind of
processor.

**Costs.** Transfers queue at `network` cards, and jobs share `processors`, because a fixed delay per message would hide
bottlenecks. An idle path costs ``latency + bytes / slowest bandwidth``. A crash happens during a gradient. Only one-way
messages can be lost: requests are repeated, and a partition only delays them.

**Speed.** A gradient that a worker has begun does not depend on later events, so `gradients` can compute several in one
batched call or in threads. Both change the rounding, so they are off by default and recorded in the trace. The
gradients of small models are replayed from a recording of their tensor operations, because Python would take most of
their time. A gradient must therefore depend only on parameters, initial buffers, minibatch and random numbers, which
`PurityCheck` verifies. With the task `TimeOnly`, a method's handlers repeat their first results (`timing_only`), so
thousands of workers cost no arithmetic.

**Replays.** A real run records the order of its gradients, and `replay` repeats it in one process, up to rounding. That
does not work with several servers, each of which has its own order, or for peers whose script has changed the weights.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach(__name__, ["presets"])  # for ``ob.presets``
