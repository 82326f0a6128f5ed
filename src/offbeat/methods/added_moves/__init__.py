"""The default method, `AddedMoves`: workers take local steps in timed rounds, and the server adds their updates.

`rule.py` has the mathematics, and is the place to start.

    rule.py        how the workers' moves become the server's model
    gain.py        how much further than their mean a round takes the model
    plan.py        the length of a round, its codec, and whether steps overlap exchanges
    fleet.py       which workers take part, and which stand by
    times.py       the measured times from which plans are made
    timetable.py   the rounds of a server: who is in them, and when they end
    codecs.py      the kinds of compression, and what they cost
    messages.py    what workers and server send each other
    worker.py      the state of a worker
    server.py      the state of the server
    leaving.py     how a worker flushes what compression has held back
    method.py      the class that engines call
    replayed.py    the same class for a replay, with the plans of a trace
"""

from .method import AddedMoves

__all__ = ["AddedMoves"]
