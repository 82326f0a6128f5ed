"""The rule: the result is the lone one within the mode's tolerance, and each warning names a true cause."""

import math
import re
from collections.abc import Iterator

from .draws import RESUME, UNEQUAL, Draw
from .habits import MODEL
from .runs import Twins

PROMISE = re.compile(r"as it would alone(?!, apart from its random numbers)")
CAVEAT = re.compile("may differ|will differ|cannot tell|may be wrong")
"""Words with which a line that is no warning limits that promise."""
RESTART = re.compile("checkpoint|restart|connection|resum|gone back")
"""Words of the warnings that a resume itself brings."""
HELPED, EARLY = 0.2, 0.15
"""The least parts of the micro-batches that helpers compute, and that they compute early, in the second epoch."""


def violations(draw: Draw, twins: Twins) -> list[str]:
    checks = _crashes, _inputs, _results, _excuses, _help, _summary
    return [text for check in checks for text in check(draw, twins)]


def _is_said(pattern: str, twins: Twins) -> bool:
    return bool(pattern) and any(re.search(pattern, notice.text) for notice in twins.trace.notices)


def _crashes(draw: Draw, twins: Twins) -> Iterator[str]:
    """A script that carries state may fail on a part, which only some libraries let a helper survive."""
    for worker, error in twins.errors.items():
        if draw.fails_on_parts and UNEQUAL in str(error):
            continue
        yield f"worker {worker} has ended with {error!r}"


def _inputs(draw: Draw, twins: Twins) -> Iterator[str]:
    """Nothing excuses a pass that gets other data than the loader has made."""
    alone = twins.alone.notes.inputs
    if changed := [number for number, forms in twins.shared.notes.inputs.items() if forms != alone[number]]:
        yield f"{len(changed)} examples have reached a pass changed"


def _results(draw: Draw, twins: Twins) -> Iterator[str]:
    alone, shared = twins.alone, twins.shared
    tolerance = max(draw.mode.tolerance, *(habit.tolerance for habit in draw.habits), 0.0)
    excused = {habit.may_change for habit in draw.habits if not habit.cause or _is_said(habit.cause, twins)}
    distance = float((shared.weights - alone.weights).norm() / (alone.weights - alone.start).norm())
    if not distance <= tolerance and MODEL not in excused:
        yield f"the weights are {distance:.2g} of their way from the lone ones"
    if not distance <= tolerance and _is_said(PROMISE.pattern, twins):
        yield f"the weights are {distance:.2g} of their way from the lone ones, despite the promise"
    for name in sorted(alone.notes.logs.keys() | shared.notes.logs.keys()):
        ours, theirs = shared.notes.logs[name], alone.notes.logs[name]
        is_of_data = name == "sum"  # which depends on no weight
        limit = 1e-6 if is_of_data else tolerance
        if ours.keys() != theirs.keys():
            yield f"the log of {name} has other steps: {sorted(ours.keys() ^ theirs.keys())}"
        elif name not in excused and (is_of_data or MODEL not in excused):
            wrong = [step for step in theirs if not math.isclose(ours[step], theirs[step], rel_tol=limit)]
            if wrong:
                first = wrong[0]
                yield f"{len(wrong)} logs of {name} differ in silence: {ours[first]:.4g} for {theirs[first]:.4g} at {first}"


def _excuses(draw: Draw, twins: Twins) -> Iterator[str]:
    """Each warning must be about a habit that the script has."""
    patterns = [pattern for habit in draw.habits for pattern in (habit.cause, habit.lockstep, habit.uncut) if pattern]
    if draw.mode is RESUME or draw.is_rare:
        patterns.append(RESTART.pattern)
    if draw.fails_on_parts:
        patterns.append("failed on a part|has ended with RuntimeError")
    for notice in twins.trace.notices:
        is_excuse = notice.what != "choice" or CAVEAT.search(notice.text)
        if is_excuse and not any(re.search(pattern, notice.text) for pattern in patterns):
            yield f"no habit is behind this: {notice.text}"


def _mean(twins: Twins, name: str, steps: int) -> float:
    """Of a column of the trace, in the last ``steps``."""
    return float(twins.trace.column(name).nan_to_num()[-steps:].mean()) if name in twins.trace.columns else 0.0


def _helped(draw: Draw, twins: Twins, steps: int) -> float:
    return sum(_mean(twins, f"share_{guest}", steps) for guest in range(1, draw.guests + 1))


def _help(draw: Draw, twins: Twins) -> Iterator[str]:
    """The second epoch counts, so that whatever a script has done once is long past."""
    helped = _helped(draw, twins, draw.steps // 2)
    early = _mean(twins, "early", draw.steps // 2)
    if any(habit.stops_helpers for habit in draw.habits):
        if helped:
            yield f"helpers still compute {helped:.0%} of the steps"
        return
    is_in_lockstep = any(_is_said(habit.lockstep, twins) for habit in draw.habits)
    if draw.mode.works_ahead and early < EARLY and not is_in_lockstep:
        yield f"only {early:.0%} of the micro-batches are early, and no true cause is named"
    is_uncut = any(_is_said(habit.uncut, twins) for habit in draw.habits)
    has_none_to_spare = (is_uncut or is_in_lockstep) and draw.accumulate == 1
    if helped < HELPED and not has_none_to_spare:
        yield f"helpers compute only {helped:.0%} of the steps"


def _summary(draw: Draw, twins: Twins) -> Iterator[str]:
    """The shares of the work must be those of the trace. That has some steps twice after a resume."""
    shown = sum(share for worker, share in twins.shares.items() if worker)
    helped = _helped(draw, twins, draw.steps)
    if abs(shown - helped) > 0.02 and draw.mode is not RESUME:
        yield f"the summary gives the guests {shown:.0%} of the work, and they have done {helped:.0%}"
