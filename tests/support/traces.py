"""Traces with known figures."""

import math
from collections.abc import Sequence

import offbeat as ob

HEADER = {
    "engine": "runtime",
    "method": "Automatic(rule=SGD(lr=0.05))",
    "optimizer": "Adadelta(lr=1.0)",
    "replaced_rule": "SGD(lr=0.05)",
}


def in_rounds(steps: Sequence[float], start: float = 5.0) -> ob.Trace:
    """Ten rounds of workers whose ``steps`` take a given number of seconds. They compute for 0.9 s, and then wait for 0.3 s."""
    trace = ob.Trace(dict(HEADER))
    for worker in range(len(steps)):
        trace.note(ob.trace.Incident(0.0, worker, "joined"))
    for turn in range(10):
        for worker, step in enumerate(steps):
            count = round(0.9 / step)
            for k in range(count):
                extra = {"gain": 2.0, "size": 3.0, "round": 1.2, "bits": 32.0} if k == count - 1 else {}
                figures = 0, math.nan, math.nan, 1 / (1 + turn), step, 0.3 if turn and not k else 0.0
                trace.add(ob.Event(start + 0.9 + 1.2 * turn, worker, turn * count + k, *figures, extra=extra))
    return trace
