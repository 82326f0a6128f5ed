"""Compares the final model of a run with the minibatches that its trace counts. It reads no state of the method.

The law is that of `AddedMoves`. A minibatch moves its weights by the step s that its worker has taken. The server adds
s / n, where n is the size of the round in which the worker got its orders, and its momentum then adds up to
mu / (1 - mu) times as much. A first move, and one with an edit, may be divided by the number of workers instead.

So without momentum, as with one worker or a gain of at most 1.5, the law is an equality. With momentum it is a range, in
which all minibatches of a message have the same place.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple

import torch
from torch import Tensor

from offbeat.trace import Event, Incident, Operations

from .accounts import COPIES, STRIDE, minibatch_of

FLUSHING = 6
"""Messages without a move after which a codec has sent what it held back, up to `REST`."""
REST, NOISE = 0.02, 0.2
"""The error of a codec in a weight, as a share of the largest step: after `FLUSHING` messages, and before."""
OVERSHOOT = 0.5
"""The part of a step that a ternary message may send too much, since it rounds a remainder up to its group's mean. A
later message takes that back, with its own share."""


class Fault(Enum):
    TWICE = "are counted twice"
    UNCOUNTED = "are in the model, but not counted"
    WEIGHT = "do not have the weight that the law gives them"
    TORN = "are in the model in part"
    HELD_BACK = "lack what a codec has held back"


class Step(NamedTuple):
    """What a script has done with a minibatch."""

    length: float  # by which its weights have moved in the worker's model
    is_edit: bool = False  # whether the script has moved them itself


@dataclass
class Message:
    """A message with steps, as the trace shows it."""

    worker: int
    stay: int  # the number of the worker's incarnation, among those of all workers
    previous: int | None  # the index of the last message of this stay
    began: int  # the number of all messages until then, or until the stay began
    present: int  # the most workers in the run since then
    is_cut: bool = False  # whether the stay has ended in a crash, which takes with it what a codec has held back
    minibatches: list[int] = field(default_factory=list)
    size: float = 1.0  # n of its orders
    momentum: float = 0.0  # mu of its round, or a bound for that of rounds without steps that have followed


def messages_of(entries: Iterable[Any], is_lossy: bool, may_cut: bool = False) -> list[Message]:
    """The messages among the entries of a trace. The last gradient of each has the figures of its round.

    ``may_cut``: a worker that leaves and joins again may have left as after a crash.
    """
    messages: list[Message] = []
    following: dict[int, Message] = {}  # the next message of each worker that is in the run
    for stay, entry in enumerate(entries):
        if is_lossy and messages and _may_flush(entry):
            messages[-1].momentum = max(messages[-1].momentum, 1 - 1 / max(each.present for each in messages[-4:]))
        if isinstance(entry, Incident) and entry.what == "joined":
            for message in messages if may_cut else ():
                message.is_cut |= message.worker == entry.worker
            for message in following.values():
                message.present = max(message.present, len(following) + 1)
            following[entry.worker] = Message(entry.worker, stay, None, len(messages), len(following) + 1)
        elif isinstance(entry, Incident) and entry.what in ("left", "crashed"):
            if (last := following.pop(entry.worker, None)) and entry.what == "crashed":
                for message in messages:
                    message.is_cut |= message.stay == last.stay
        elif isinstance(entry, Event):
            message = following[entry.worker]
            message.minibatches.append(minibatch_of(entry.loss))
            if entry.extra.get("size", 0) > 0:
                message.size, message.momentum = entry.extra["ordered_size"], entry.extra["momentum"]
                messages.append(message)
                k = len(messages)
                following[entry.worker] = Message(entry.worker, message.stay, k - 1, k, len(following))
    return messages


def _may_flush(entry: Any) -> bool:
    """Whether a round without steps may end at this entry of a trace."""
    if isinstance(entry, Incident):
        return entry.what in ("left", "crashed")
    return isinstance(entry, Operations) and entry.operations[0][0] in ("handed in", "settled")


@dataclass
class Audit:
    """The ledger of a run that has ended."""

    x: Tensor
    """The final model [SIZE]. The first one was 0."""
    messages: list[Message]
    steps: Mapping[tuple[int, int], Step]
    """By worker and minibatch, the last attempt."""
    moving: int
    """See `accounts.direction`."""
    is_lossy: bool
    """Whether messages may have had a codec."""
    rounding: float = 0.0
    """The error that the model's dtype may cause; 0: that of the dtype of ``x``."""

    def __post_init__(self) -> None:
        self.weights = self.x.double().view(COPIES, STRIDE)
        self.largest = max((step.length for step in self.steps.values()), default=1.0)
        self.rounding = self.rounding or (1e-9 if self.x.dtype == torch.float64 else 1e-4)
        moves = [k for k, message in enumerate(self.messages) if min(message.minibatches) < self.moving]
        self.idle = Counter(message.stay for message in self.messages[max(moves, default=-1) + 1 :])

    @property
    def counted(self) -> list[int]:
        """The minibatches that the run counts as used."""
        return [minibatch for message in self.messages for minibatch in message.minibatches]

    def findings(self) -> dict[Fault, list[int]]:
        """The minibatches that have each fault."""
        found: dict[Fault, list[int]] = {}
        for fault, minibatch in self._faults():
            found.setdefault(fault, []).append(minibatch)
        return found

    def violations(self) -> list[str]:
        """A sentence for each fault."""
        return [
            f"{len(found)} minibatches {fault.value}: "
            + ", ".join(f"{i} has {self.weights[:, i].tolist()}" for i in found[:3])
            for fault, found in self.findings().items()
        ]

    def _may_lack(self, message: Message) -> bool:
        """Whether a crash has taken a part of ``message``: its worker had too few messages without a move before."""
        return message.is_cut and self.idle[message.stay] < FLUSHING

    def _faults(self) -> Iterator[tuple[Fault, int]]:
        counts = Counter(self.counted)
        yield from ((Fault.TWICE, minibatch) for minibatch, count in counts.items() if count > 1)
        error = NOISE * self.largest if self.is_lossy else self.rounding
        for minibatch in (~(self.weights.abs().amax(0) <= error)).nonzero().flatten().tolist():
            if minibatch not in counts or minibatch >= self.moving:
                yield Fault.UNCOUNTED, minibatch
        for k, message in enumerate(self.messages):
            moving = [minibatch for minibatch in message.minibatches if minibatch < self.moving]
            if moving and (fault := self._judge(k, moving)):
                yield from ((fault, minibatch) for minibatch in moving)

    def _judge(self, k: int, moving: list[int]) -> Fault | None:
        """The fault of the message ``k``, if it has one. These of its minibatches are ``moving``."""
        message, weights = self.messages[k], self.weights[:, moving]
        lengths = torch.tensor([self.steps[message.worker, i].length for i in moving], dtype=torch.float64)
        if self.is_lossy:
            return self._judge_coded(k, weights, lengths)
        # the shares of a step that fit all weights of the message; none if `least` is above `most`
        least, most = ((weights - self.rounding) / lengths).max(), ((weights + self.rounding) / lengths).min()
        if any(max(low, least) <= min(high, most) for low, high in self._shares(k)):
            return None
        return Fault.WEIGHT if least <= most else Fault.TORN

    def _judge_coded(self, k: int, weights: Tensor, lengths: Tensor) -> Fault | None:
        """`_judge` for ``weights`` [COPIES, n] that have gone through a codec, after steps of these ``lengths`` [n].

        The codec's error follows in later messages of the stay, with their shares. It may have either sign.
        """
        message = self.messages[k]
        later = [j for j in range(k, len(self.messages)) if self.messages[j].stay == message.stay]
        shares = [share for j in later[:FLUSHING] for bounds in self._shares(j) for share in bounds]
        low, high, noise = min(shares), max(shares), NOISE * self.largest
        rest, surplus = REST * self.largest + self.rounding, OVERSHOOT * (high - low)
        low, high = (low - surplus) * lengths - rest, (high + surplus) * lengths + rest
        # A codec may send one copy of a weight at once and another one later, when the server adds another share.
        is_even = bool((weights.amax(0) - weights.amin(0) <= noise + surplus * lengths).all())
        if is_even and bool(((low <= weights) & (weights <= high)).all()):
            return None
        if bool(((-noise <= weights) & (weights <= high + 2 * noise)).all()):
            return None if self._may_lack(message) else Fault.HELD_BACK
        return Fault.WEIGHT if is_even else Fault.TORN

    def _shares(self, k: int) -> list[tuple[float, float]]:
        """The ranges in which the law puts the share of the message ``k`` that is in the model."""
        message = self.messages[k]
        averaged = [(1 / n, 1 / n) for n in range(1, message.present + 1)]
        if message.previous is None:
            return averaged
        boost = 1 / (1 - max(later.momentum for later in self.messages[message.previous :]))
        added = [(1 / message.size, boost / message.size)]
        stay = (each for each in self.messages[: k + 1] if each.stay == message.stay)
        has_edited = any(self.steps[each.worker, i].is_edit for each in stay for i in each.minibatches)
        return added + averaged * has_edited
