"""`AddedMoves`, the method of whole steps: local SGD in timed rounds, in which the server adds the workers' updates.

`rule.py` has the mathematics, and is the place to start.

    rule.py        how the workers' updates change the server's model, and how the gain is chosen
    worker.py      the state of a worker
    server.py      the state of the server
    timetable.py   the server's rounds: which workers are in them, and when they end
    plan.py        the duration of a round, its codec and its overlap, from measured times
    fleet.py       which workers take part, and which stand by
    messages.py    what workers and server send each other, its codecs, and how a worker flushes its residual
    method.py      the class that the simulator and the runtime call
"""

from .method import AddedMoves

__all__ = ["AddedMoves"]
