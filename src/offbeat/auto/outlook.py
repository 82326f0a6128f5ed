"""Tells the user of whole steps (`AddedMoves`) what throughput to expect, and what to change if workers do not help.

The messages name no speed-up at the same loss. That depends on the training recipe, and an estimate from timings alone
can be several times too high. The planner's estimate serves only as an upper bound, to say that there will be none.
"""

import math
from collections.abc import Mapping

from ..core.clocked import Costs, Standby
from ..methods.added_moves.plan import CROWDED, Bottleneck
from ..trace import Event

ROUNDS, SECONDS = 5, 10.0
"""The forecast comes after `ROUNDS` rounds with the same workers, or at the first round `SECONDS` seconds after the
newest worker's first exchange began. Until then, the timings are those of its first steps, which are slow."""
SLOWER, QUICK = 10, 0.03
"""The forecast is repeated if exchanges take `SLOWER` times as long as it said, and as `QUICK` seconds. A slow link may
not have been timed before."""
NO_GAIN = 1.05
"""A speed-up below this counts as none."""
FEWER = "train fewer parameters (which changes the model)"
LARGER = "use a larger batch (which changes the model)"
LOST_ROUNDS = 1.5
"""The rounds that a run loses in total: at the start while its gain ramps up, and at the end for its last updates."""
HELD_BACK = 0.75
"""A forecast of a gain also names the bottleneck if exchanges leave less than this share of the workers' speed."""
SLOW_STEPS = 2.0
"""A worker whose steps take this many times as long as the fastest one's is told that it stands by because of them."""
THE_REST = "The speed-up at the same loss is usually lower"
WHY_WHOLE = "the workers take whole steps (local SGD), because shared ones need replica.share_steps() in your own loop"
SHARED = "the workers share cores, so one alone would be faster than it is here"
OWN_CORES = "give each worker a core of its own"
ADVICE = {
    Bottleneck.UNKNOWN: ("", ["use a faster link", FEWER, LARGER]),
    Bottleneck.BANDWIDTH: ("the link's bandwidth", ["use a faster link", FEWER, LARGER]),
    Bottleneck.LATENCY: ("the link's latency", ["use machines that are closer to each other", LARGER]),
    Bottleneck.HOST: ("the host's processor", ["give the host more or faster cores", FEWER]),
    Bottleneck.WORKER: ("a worker's processor", ["give the workers more or faster cores", FEWER]),
}
"""The name of each bottleneck, and its cures."""


class Outlook:
    """Decides when to show the forecast of a run's throughput, and words it. The run was launched with ``workers``.

    The forecast is given once, when the timings have settled, and again after a lasting change.
    """

    def __init__(self, workers: int) -> None:
        self.workers = workers
        self._gains: bool | None = None  # the last verdict that was given
        self._seen: tuple[float, bool] | None = None  # the workers in the last plan, and the verdict on it
        self._messages = 0  # in a row for which that has held
        self._forecast_exchange = QUICK  # the seconds that the last forecast has named
        self._costs: dict[int, Costs] = {}  # of each worker's last message; the newest comes last
        self._may_share = False  # whether the script has offered micro-batches, so that the run has named its way
        self._crowding = 0.0  # the last `Costs.crowding` that was known
        self._began: dict[int, float] = {}  # when each worker's first exchange began

    def observe(self, event: Event, total: int | None, in_pass: int | None) -> list[str]:
        """The messages to show after a gradient, usually none. The run has ``total`` minibatches and its
        current pass ``in_pass``, if these are known. A pass ends with an exchange that does not overlap with steps."""
        figures, overall = event.extra, event.extra.get("worth", 0.0)
        self._may_share |= "micro_batches" in figures
        if figures.get("exchange", math.nan) >= 0:
            self._began.setdefault(event.worker, event.seconds - figures["exchange"])
        if figures.get("cost_crowding", 0.0) > 0:
            self._crowding = figures["cost_crowding"]
        if not overall > 0 or figures["planned"] < 2:
            return []
        workers = self.workers - figures.get("standby", 0)
        if (costs := Costs.of(figures)) is not None:
            self._costs.pop(event.worker, None)
            self._costs[event.worker] = costs
        figures = {**figures, "exchange": max(figures["exchange"], figures.get("longest_exchange", 0.0))}
        losses = {in_pass: figures["exchange"], total: LOST_ROUNDS * figures["round"]}  # seconds, by minibatches
        shares = {count: seconds / (count * max(event.compute, 1e-9)) for count, seconds in losses.items() if count}
        overall, count = 1 / (1 / overall + sum(shares.values())), max(shares, key=shares.__getitem__, default=0)
        shortest = f"{'a run' if count == total else 'an epoch'} of {count:,} steps"
        seen, is_first = (figures["planned"], overall >= NO_GAIN), self._gains is None
        # a verdict that wavers must not put off the first one
        holds = self._seen is not None and seen[0] == self._seen[0] and (is_first or seen[1] == self._seen[1])
        self._seen, self._messages = seen, self._messages + 1 if holds else 1
        is_early = event.seconds - max(self._began.values(), default=0.0) < SECONDS
        if is_first and is_early and (seen[0] < workers or self._messages < ROUNDS * seen[0]):
            return []
        is_news = seen[1] != self._gains or figures["exchange"] > SLOWER * self._forecast_exchange
        if not is_first and (not is_news or self._messages < ROUNDS * seen[0]):
            return []
        self._gains, self._forecast_exchange = seen[1], max(figures["exchange"], QUICK)
        figures["crowding"] = self._crowding
        texts = _verdict(figures, overall, shortest, event.compute, *self._advice(figures))
        if is_first and not self._may_share:
            texts.append(WHY_WHOLE)
        return texts

    def _advice(self, figures: Mapping[str, float]) -> tuple[str, list[str]]:
        """A clause that names the bottleneck of the exchanges, empty if it is unknown, and the cures."""
        bottleneck = Bottleneck(int(figures.get("bottleneck", 0)))
        name, cures = ADVICE[bottleneck]
        planned = [*self._costs.values()][-int(figures["planned"]) :]
        slowest = max(planned, key=lambda costs: costs.wire, default=None)
        if bottleneck == Bottleneck.BANDWIDTH and slowest and slowest.wire:
            name += f" ({float(f'{8e-6 * slowest.bytes / slowest.wire:.2g}'):g} Mbit/s for a worker)"
        elif bottleneck == Bottleneck.LATENCY and self._crowding > CROWDED:  # that includes every unexplained wait
            name, cures = f"waits for a free core, or {name}", [OWN_CORES, LARGER]
        return name and f", mostly because of {name}", cures


def why_standing_by(standby: Standby) -> str:
    """Why a worker stands by, and what would make it useful, for a sentence that names the worker."""
    name, cures = ADVICE[Bottleneck(standby.bottleneck)]
    others = "one worker" if standby.workers <= 1 else f"{standby.workers} workers"
    if standby.steps:
        return f"a run of {standby.steps:,} steps would end with a worse model with more than {others}. To use more, train for longer"
    if not standby.fastest or not standby.exchange:
        return "the first exchanges have yet to show whether the host's link has room for it"
    if standby.step > SLOW_STEPS * standby.fastest:
        cause = f"its steps take {standby.step / standby.fastest:.1f} times as long as those of the fastest worker"
        cures = ["make its steps faster"]
    elif standby.exchange < standby.fastest / 2:
        cause, cures = "the model still changes too fast for more", ["train for longer"]
    else:
        cause = f"an exchange takes as long as {standby.exchange / standby.fastest:.2g} steps"
        cause += name and f", mostly because of {name}"
    return (
        f"the run is expected to reach the same loss sooner with {others}, since {cause}. To make such a worker useful, "
        f"{_one_of(*cures)}"
    )


def _one_of(*cures: str) -> str:
    *others, last = cures
    return ", ".join([*others, f"or {last}"]) if others else last


def _facts(figures: Mapping[str, float]) -> str:
    bits = figures["bits"]
    messages = "uncompressed messages" if bits >= 32 else f"{bits:.2g} bits per parameter in a message"
    return f"An exchange takes {_time(figures['exchange'])}, and a round {_time(figures['round'])}, with {messages}"


def _verdict(
    figures: Mapping[str, float], overall: float, shortest: str, step: float, why: str, cures: list[str]
) -> list[str]:
    """A message on the gain, and another on what holds it back. ``why`` and ``cures`` are the advice on exchanges. A step
    takes ``step`` seconds."""
    workers = f"{figures['planned']:.0f} workers"
    if overall >= NO_GAIN:
        gain = f"the {workers} have {figures['throughput']:.1f} times the throughput of the fastest one"
        gain = f"{gain}. {THE_REST}. {_facts(figures)}"
        if figures["crowding"] > CROWDED:
            return [gain, f"{SHARED}. To gain more, {OWN_CORES}"]
        if why and figures["worth"] < HELD_BACK * figures["size"] and figures["exchange"] > step:
            return [gain, f"exchanges slow the workers down{why}. To gain more, {_one_of(*cures)}"]
        return [gain]
    others = f"the others add only {100 * (figures['size'] - 1):.0f} % to its steps"
    if figures["worth"] >= NO_GAIN:
        cause = f"{shortest} is too short for exchanges that take this long{why}"
        cure = "train for longer, or with longer epochs, or use one machine"
    elif figures["size"] >= NO_GAIN + 0.1:
        cause, cure = f"exchanges take too long compared with the steps{why}", _one_of(*cures, "use one machine")
    elif figures["exchange"] > figures["round"]:
        cause, cure = f"{others}, as their exchanges are slow{why}", _one_of(*cures, "use that machine alone")
    else:
        cause, cure = f"{others}, as their steps are slow", "add faster machines, or use that machine alone"
    return [
        f"the {workers} will be no faster than the fastest one alone: {cause}. {_facts(figures)}. To fix it, {cure}"
    ]


def _time(seconds: float) -> str:
    return f"{seconds:.3g} s" if seconds >= 0.9995 else f"{round(1000 * seconds, 2):.3g} ms"
