"""`Outlook`: tells the user of `AddedMoves` what the run's machines are worth, and what to change if that is little."""

from __future__ import annotations

from collections.abc import Mapping

from ..trace import Event

ROUNDS, SECONDS = 5, 10.0
"""The outlook is given after so many rounds with the same workers, or after so many seconds of the run and one such."""
NO_GAIN = 1.05
"""A speed-up below this is none."""
LOST_ROUNDS = 1.5
"""A run loses so many rounds, while its gain rises and while its last moves travel."""


class Outlook:
    """Of a run that was launched with so many ``workers``. It speaks once, and again if its verdict changes for good."""

    def __init__(self, workers: int) -> None:
        self.workers = workers
        self._gains: bool | None = None  # the last verdict that was given
        self._seen: tuple[float, bool] | None = None  # the workers in the last plan, and the verdict on it
        self._messages = 0  # in a row for which that has held
        self._exchanges: dict[int, float] = {}  # seconds, by worker; the one that has sent last comes last

    def observe(self, event: Event, total: int | None, in_pass: int | None) -> str:
        """What to say after a gradient; empty if nothing. The run has ``total`` minibatches, and its pass ``in_pass``,
        as far as these are known. A pass ends with an exchange that no steps hide."""
        figures, overall = event.extra, event.extra.get("worth", 0.0)
        if not overall > 0 or figures["planned"] < 2:
            return ""
        self._exchanges.pop(event.worker, None)
        self._exchanges[event.worker] = figures["exchange"]
        figures = {**figures, "exchange": max([*self._exchanges.values()][-int(figures["planned"]) :])}
        losses = {in_pass: figures["exchange"], total: LOST_ROUNDS * figures["round"]}  # seconds, by minibatches
        shares = {length: seconds / (length * max(event.compute, 1e-9)) for length, seconds in losses.items() if length}
        overall, length = 1 / (1 / overall + sum(shares.values())), max(shares, key=shares.__getitem__, default=0)
        seen, is_first = (figures["planned"], overall >= NO_GAIN), self._gains is None
        # a verdict that wavers must not put off the first one
        holds = self._seen is not None and seen[0] == self._seen[0] and (is_first or seen[1] == self._seen[1])
        self._seen, self._messages = seen, self._messages + 1 if holds else 1
        if is_first and event.seconds < SECONDS and (seen[0] < self.workers or self._messages < ROUNDS * seen[0]):
            return ""
        if not is_first and (seen[1] == self._gains or self._messages < ROUNDS * seen[0]):
            return ""
        self._gains = seen[1]
        return f"{_facts(figures)}; {_verdict(figures, overall, length)}"


def _facts(figures: Mapping[str, float]) -> str:
    bits = figures["bits"]
    messages = "dense messages" if bits >= 32 else f"{bits:.2g} bits for each parameter in a message"
    return f"an exchange takes {_time(figures['exchange'])}, and a round {_time(figures['round'])}, with {messages}"


def _verdict(figures: Mapping[str, float], overall: float, length: int) -> str:
    workers = f"{figures['planned']:.0f} workers"
    if overall >= NO_GAIN:
        return f"the {workers} may reach a loss up to {overall:.1f} times faster than the fastest one alone"
    if figures["worth"] >= NO_GAIN:
        cause = f"{length:,} minibatches are too few for exchanges of this length"
        cure = "train for longer, or with longer epochs, or use one machine"
    elif figures["size"] < NO_GAIN + 0.1:
        cause = (
            f"the others add only {100 * (figures['size'] - 1):.0f} % to its steps, as their steps or links are slow"
        )
        cure = "add faster machines or links, or use that machine alone"
    else:
        cause = "exchanges take too long beside the steps"
        cure = "use a faster link, train fewer parameters (as with LoRA), take larger minibatches, or use one machine"
    return f"the {workers} will be no faster than the fastest one alone: {cause}. Cure: {cure}"


def _time(seconds: float) -> str:
    return f"{seconds:.3g} s" if seconds >= 1 else f"{round(1000 * seconds, 2):.3g} ms"
