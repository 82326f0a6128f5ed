"""Shared steps: the workers divide the micro-batches of each step, and only the main one has an optimizer.

To the method, such a run has one worker. It sends its move before each step, and the server publishes that as usual.
The other workers are *helpers*. They follow the server's model, and get *jobs*: some micro-batches of the main worker's
present step, for which they return one gradient. A helper holds nothing that the run could lose.

    plan.py     who computes which micro-batch
    codings.py  how gradients and moves are compressed
    choice.py   whether sharing pays
    times.py    what the main worker has measured of a helper
    dealer.py   the main worker's decisions during a step

Nothing here has a clock or a connection, so the simulator and the runtime use the same code.
"""
