"""Repeats a run from its trace: a simulation is run again, and a real run is replayed."""

from collections.abc import Callable
from typing import Any

import torch

from ..core.problem import Problem
from ..names import read
from ..simulator.gradients import torch_threads
from ..simulator.replay import replay
from ..simulator.run import Run
from ..simulator.simulate import simulate
from ..trace import Event, Trace


def rerun(trace: Trace, problem: Problem | None = None, watch: Callable[[Event], None] | None = None) -> Run:
    """Repeat the run that ``trace`` has recorded: simulate it from its header, or replay the order of a real run.

    The events of a simulated run are bit-identical on the same kind of machine, with the same version of torch and the
    same number of threads (that of the header, if it has one). Two results are equal only up to rounding: the events of
    a comparison's cell with batched gradients, and the final parameters of a real run.

    Args:
        trace: The record of a simulated or real run.
        problem: Replaces the header's problem. A real run of a user's own script needs it, because the header does not
            define the gradients of a script.
        watch: Called with every event as it happens.

    Raises:
        ValueError: If the header names a value that the library does not have.

    Examples:
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), ob.Cluster(workers=4), gradients=40)
        >>> torch.equal(ob.rerun(run.trace).x, run.x)
        True
    """
    header = trace.header
    engine = header.get("engine")
    if engine not in ("simulator", "runtime"):
        raise ValueError(f"cannot run this trace again: its engine is {engine!r}, not the simulator or the runtime")
    if engine == "simulator" and header.get("script"):
        raise ValueError(f"this is the simulation of a script, {header['script']}: to repeat it, run its command again")
    if engine == "runtime" and problem is None and not header.get("problem"):
        raise ValueError(
            "cannot replay this trace: its gradients were computed by a user's own script; name a problem whose "
            "gradients are the same function of (x, worker, step)"
        )
    parts: dict[str, Any] = {"problem": problem}
    for part in ("method", "problem", "cluster") if engine == "simulator" else ("method", "problem"):
        if parts.get(part) is None:
            try:
                parts[part] = read(header[part])
            except (KeyError, ValueError) as error:
                raise ValueError(
                    f"cannot run this trace again: its {part} {header.get(part)!r} is not a value of the library "
                    f"({error}); call offbeat.simulate with the values of the original run"
                ) from None
    with torch_threads(header.get("threads", torch.get_num_threads())):
        if engine == "runtime":
            return replay(trace, parts["method"], parts["problem"], watch)
        if absent := {"gradients", "seed", "evaluate_every"} - header.keys():
            raise ValueError(f"cannot run this trace again: its header is damaged, and has no {min(absent)}")
        settings = {name: header[name] for name in ("gradients", "seed", "evaluate_every")}
        settings |= {name: header.get(name, 1) for name in ("batched", "threaded")}
        return simulate(parts["method"], parts["problem"], parts["cluster"], **settings, watch=watch)
