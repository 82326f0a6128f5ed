"""Shared steps or whole ones: which are faster at the same loss, and the line that tells the user."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple, get_args

from .codings import Coding
from .plan import MAIN, WorkerSpeed, shared_speedup

Wish = Literal["auto", "always", "never"]
"""Whether a user wants steps to be shared."""
ADDED_POWER, ADDED_MOST = 0.6, 1.7
"""See `added_speedup`. `docs/decisions/shared-steps.md` has the reasons."""
CERTAINTY = 1.03
"""The factor by which whole steps must seem faster than shared ones, whose result is certain."""


class StepChoice(NamedTuple):
    """Which way the run takes, and a line that says so."""

    shares: bool
    text: str


def checked_wish(name: str, value: object) -> Wish:
    """``value``, which the user has given as ``name``. Raises ``ValueError`` unless it is a `Wish`."""
    wishes: tuple[Wish, ...] = get_args(Wish)
    if value not in wishes:
        raise ValueError(f"{name} = {value!r}: must be auto, always or never")
    return wishes[wishes.index(value)]


def added_speedup(speeds: Mapping[int, WorkerSpeed]) -> float:
    """The speed-up at the same loss that these workers can expect from whole steps, if a step's batch is large."""
    fastest = min(speed.pace for speed in speeds.values())
    throughput = sum(fastest / speed.pace for speed in speeds.values())
    return float(min(throughput**ADDED_POWER, ADDED_MOST))


def pays(sizes: Sequence[float], speeds: Mapping[int, WorkerSpeed]) -> bool:
    """Whether these workers should share steps whose micro-batches have these ``sizes``."""
    return CERTAINTY * shared_speedup(sizes, speeds) >= added_speedup(speeds)


def for_sharing(
    sizes: Sequence[float], speeds: Mapping[int, WorkerSpeed], coding: Coding, is_forced: bool
) -> StepChoice:
    cause = "as requested" if is_forced else f"since {_exchange(sizes, speeds)}"
    return StepChoice(
        True,
        f"{len(speeds)} workers share the {len(sizes)} micro-batches of each step, with {coding}, {cause}. The script "
        f"trains as it would alone, up to {shared_speedup(sizes, speeds):.1f} times as fast as on the fastest one",
    )


def against_sharing(sizes: Sequence[float], speeds: Mapping[int, WorkerSpeed]) -> StepChoice:
    if pays(sizes, {worker: WorkerSpeed(speed.pace) for worker, speed in speeds.items()}):
        cause = _exchange(sizes, speeds)
    else:
        cause = f"{len(sizes)} micro-batches are too few for such unequal workers"
    return StepChoice(
        False,
        f"{whole_steps(cause)}. Shared steps (--share-steps always) would be {shared_speedup(sizes, speeds):.1f} times "
        "as fast as one worker",
    )


def whole_steps(cause: str) -> str:
    """The line that says why a run does not share its steps."""
    return f"the workers take whole steps and add their updates, since {cause}"


def _exchange(sizes: Sequence[float], speeds: Mapping[int, WorkerSpeed]) -> str:
    step = sum(sizes) * min(speed.pace for speed in speeds.values())
    shortest = min(speed.seconds(0.0, len(speeds) - 1) for worker, speed in speeds.items() if worker != MAIN)
    return f"an exchange takes {100 * shortest / step:,.0f} % of a step's time"
