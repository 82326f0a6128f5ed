"""What the workers and the server of `AddedMoves` send each other, and how it is compressed.

A worker sends a `WorkerUpdate` with a `Report`, and the server replies with a `ServerUpdate` with `Orders`. Engines
carry only tensors. So a report and orders travel as a `Header`, and are plain numbers again when they arrive.

A codec sends only most of an update, and the residual stays in the worker's model for a later round. If there is no
later round, because a pass has ended or the worker leaves or stands by, the worker *flushes*: it sends the residual in
one dense message, or where that would take long, in two *refinements* of 4 bits.

A run chooses its codec by number. A higher number has fewer bytes and larger errors.
"""

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from ...core.compression import CHUNK, Codec, Malformed, decoded, encoded, encoded_size, no_sketch, sketch
from ..compressed import Levels, Ternary
from ..sparse_loco import SparseBins

DENSE, FOUR_BITS, TERNARY = range(3)
"""The numbers of the first codecs. Two sparse ones follow. Snapshots and traces store these numbers."""
CODECS: dict[int, tuple[Codec, float, float]] = {
    FOUR_BITS: (Levels(4), 0.002, 2.4),
    TERNARY: (Ternary(), 0.016, 1.4),
    3: (SparseBins(512), 0.15, 4.5),
    4: (SparseBins(128), 0.35, 4.5),
}
"""Each codec that compresses, with its `Price.error` and `Price.effort`."""
DENSE_EFFORT = 4.0
SMALLEST = 256
"""A model with fewer parameters is never compressed."""


class Price(NamedTuple):
    """What a codec costs for one model: in bytes, in training progress and in processor time. The planner weighs
    these."""

    bytes: int  # the size of a message
    error: float  # the fraction of extra minibatches that its errors cost, per additional worker
    effort: float  # nanoseconds to encode, copy and encrypt a parameter on a typical core; only the ratios matter


@lru_cache(maxsize=16)
def prices(d: int, dtype: torch.dtype) -> tuple[Price, ...]:
    """The price of each codec for a model [d], from `DENSE` on, as long as each has fewer bytes than the one before."""
    found = [Price(d * dtype.itemsize, 0.0, DENSE_EFFORT)]
    for codec, error, effort in CODECS.values() if d >= SMALLEST else ():
        if (size := encoded_size(codec, d)) >= found[-1].bytes:
            break
        found.append(Price(size, error, effort))
    return tuple(found)


def finest_within(bits: float) -> int:
    """Return the number of the most exact codec that takes at most ``bits`` per parameter."""
    return sum(8 * price.bytes > bits * CHUNK for price in prices(CHUNK, torch.float32))


def size_of(codec: int, d: int) -> int:
    """The bytes of a vector [d] in ``codec``."""
    return encoded_size(_codec(codec), d)


def encode(codec: int, x: Tensor) -> Tensor:
    """``x`` [d] as bytes."""
    return encoded(_codec(codec), x)


def decode(codec: int, data: Tensor, like: Tensor) -> Tensor:
    """The vector [d] in ``data``. Raises `Malformed`."""
    return decoded(_codec(codec), data, like)


def no_bytes(x: Tensor) -> Tensor:
    """An empty result of `encode`, on the device of ``x``."""
    return torch.empty(0, dtype=torch.uint8, device=x.device)


def _codec(number: int) -> Codec:
    if number not in CODECS:
        raise Malformed(f"the codec {number}, where 1 to {len(CODECS)} are known")
    return CODECS[number][0]


class Orders(NamedTuple):
    """The server's instructions for a worker's next round: how to step, for how long, and how to send the update."""

    version: int = 0  # the number of rounds that the server has merged
    position: float = 0.0  # the steps of all workers in those rounds
    stride: float = 1.0  # steps of the run for each step of this worker
    rate: float = 1.0  # the factor for the learning rate
    size: float = 1.0  # how many steps' worth the momentum decays in one step: see `Tempo.size`
    seconds: float = 0.0  # the time for local steps, from the reply to the next message
    steps: int = 1  # the steps that are expected in that time
    overlap: int = 0  # steps that are expected from the message to its reply; 0: the worker waits
    codec: int = DENSE  # the codec for the next message
    is_alone: bool = False  # whether a dense message should contain the model itself, which avoids rounding
    is_own: bool = False  # whether all that is new in the reply is the worker's own message
    needs_flush: bool = False  # whether compression has held back a part of its updates, or of the server's
    is_flush_cheap: bool = False  # whether it may then send a dense message, after a pass or when it leaves
    stands_by: bool = False  # whether the run would be faster without this worker


class Report(NamedTuple):
    """What a worker has done since its last message, and what its next message contains. It is that message's
    header."""

    steps: int = 0  # local steps since the last message
    computed: float = 0.0  # seconds spent on these steps
    waited: float = 0.0  # seconds spent waiting before them
    fresh_steps: int = 0  # steps since the last reply
    fresh_seconds: float = 0.0  # seconds spent on those
    edits: int = 0  # how often the script has changed the parameters itself
    codec: int = DENSE
    is_model: bool = False  # whether the message has the worker's model instead of its update
    is_hurried: bool = False  # whether the worker ends its round early, and waits for the result
    is_last: bool = False  # whether the message gets no reply, because the worker leaves or stands by
    is_back: bool = False  # whether the worker has stood by. The message is then empty, and only asks for a reply.
    flushes: bool = False  # whether all workers are to get the whole update of this round
    is_read: bool = False  # whether its script has asked for that
    keeps_momentum: bool = False  # whether its optimizer may ignore `Orders.size`, and keep its full momentum
    insists: bool = False  # whether the worker must not stand by


Header = tuple[Tensor, ...]
"""The fields of a `Report` or of `Orders`; float64 and 0-dim each."""


def header_of(numbers: Sequence[float]) -> Header:
    """Convert the fields of a `Report` or of `Orders` to tensors."""
    return torch.tensor(numbers, dtype=torch.float64, device="cpu").unbind()


def _parsed[Record: (Orders, Report)](kind: type[Record], header: Header) -> Record:
    """The record in ``header``. Each field gets the type of its default. Raises `Malformed`."""
    numbers = [float(t) for t in header]
    if not all(map(math.isfinite, numbers)):
        raise Malformed(f"numbers that are not finite in its {kind.__name__.lower()}")
    return kind._make(type(default)(max(0.0, number)) for default, number in zip(kind(), numbers, strict=True))


class WorkerUpdate(NamedTuple):
    """A worker's message: its update of a round, dense or compressed. At most one of the two vectors is not empty."""

    dense: Tensor  # Delta_i, or theta_i if `Report.is_model` [d]
    packed: Tensor  # Delta_i in `Report.codec`, uint8
    header: Header

    @property
    def report(self) -> Report:
        return _parsed(Report, self.header)

    def whole(self, like: Tensor) -> Tensor:
        """Return `dense`. Raises `Malformed` unless it is as long as the model ``like`` [d]."""
        if len(self.dense) != len(like):
            raise Malformed(f"an update of {len(self.dense):,} parameters, where {len(like):,} are due")
        return self.dense

    def unpacked(self, start: Tensor) -> UnpackedWorkerUpdate:
        """Decode the update, and compute its sketch. Raises `Malformed`.

        ``start`` [d] is where the worker began its round. Its numbers matter only if the worker has sent its model.
        """
        report = self.report
        if report.is_back:
            return UnpackedWorkerUpdate.nothing(start, report)
        if report.codec != DENSE:
            update = decode(report.codec, self.packed, start)
        else:
            update = start - self.whole(start) if report.is_model else self.whole(start)
        return UnpackedWorkerUpdate(sketch(update), update, report._replace(is_model=False))


class UnpackedWorkerUpdate(NamedTuple):
    """A `WorkerUpdate` after decoding, together with its sketch."""

    sketch: Tensor  # [1, SKETCH]
    dense: Tensor  # Delta_i [d]
    report: Report

    @classmethod
    def nothing(cls, like: Tensor, report: Report) -> UnpackedWorkerUpdate:
        """Return an update of 0 for a model ``like`` [d]."""
        return cls(no_sketch(like), torch.zeros_like(like), report._replace(is_model=False))

    def unpacked(self, start: Tensor) -> UnpackedWorkerUpdate:
        return self


class ServerUpdate(NamedTuple):
    """The server's reply: either the whole model, or the n compressed updates that the worker has not received yet."""

    x: Tensor  # parameters [d], or nothing [0]
    packed: Tensor  # the updates, one after the other, uint8
    codecs: Tensor  # the codec of each update; float64 [n]
    header: Header

    @classmethod
    def of_model(cls, x: Tensor, orders: Orders) -> ServerUpdate:
        return cls(x, no_bytes(x), torch.empty(0, dtype=torch.float64, device="cpu"), header_of(orders))

    @classmethod
    def of_updates(
        cls, like: Tensor, packed: tuple[Tensor, ...], codecs: tuple[int, ...], orders: Orders
    ) -> ServerUpdate:
        """A reply with updates for a model ``like`` [d]."""
        joined = packed[0] if len(packed) == 1 else torch.cat([no_bytes(like), *packed])
        return cls(
            like.new_zeros(0), joined, torch.tensor(codecs, dtype=torch.float64, device="cpu"), header_of(orders)
        )

    @property
    def orders(self) -> Orders:
        return _parsed(Orders, self.header)

    @property
    def unpacked(self) -> UnpackedServerUpdate:
        return UnpackedServerUpdate(self, None)

    def model(self, held: Tensor) -> Tensor:
        """The server's model [d], for a worker that has the earlier one ``held`` [d]. Raises `Malformed`."""
        if len(self.x):
            if len(self.x) != len(held):
                raise Malformed(f"a model of {len(self.x):,} parameters, where {len(held):,} are due")
            return self.x
        x, start = held, 0
        for codec in self.codecs.nan_to_num().long().tolist():
            stop = start + size_of(codec, len(x))
            x, start = x - decode(codec, self.packed[start:stop], x), stop
        return x


class UnpackedServerUpdate(NamedTuple):
    """A `ServerUpdate` with the change that it makes to the worker's parameters, if that was computed early."""

    update: ServerUpdate
    change: Tensor | None  # [d]; None: not computed in advance

    @property
    def unpacked(self) -> UnpackedServerUpdate:
        return self


CHEAP_SECONDS, CHEAP_SHARE = 0.25, 0.01
"""A flush is cheap if a dense exchange takes at most these seconds longer than a compressed one, or this share of the
time since the last flush."""
REFINEMENTS = 2
"""Each refinement leaves at most 1/13 of the largest number in a group of `Levels`, so two leave 1/169. A last round
that was itself in 4 bits counts as one."""


def is_flush_cheap(delay: float, since: float) -> bool:
    """Whether a dense exchange, which takes ``delay`` seconds longer, is worth it ``since`` seconds after the last
    one."""
    return delay <= max(CHEAP_SECONDS, CHEAP_SHARE * since)


def refinements_after(due: int, report: Report) -> int:
    """How many refinements are due after the message of ``report``, given those that were ``due`` before it."""
    if report.codec != FOUR_BITS:
        return 0 if report.codec == DENSE else REFINEMENTS
    return REFINEMENTS - 1 if report.steps or report.edits else max(0, due - 1)


def last_codec(orders: Orders, report: Report, refinements: int) -> int:
    """The codec of the next message of a worker that leaves, given the ``refinements`` that are due."""
    if orders.is_flush_cheap:
        return DENSE
    if report.steps:  # the short message goes first, in case the worker is cut off
        return orders.codec
    if orders.is_alone:  # its model takes the place of the last refinement, so that the result is exact
        refinements -= 1
    return FOUR_BITS if refinements > 0 else DENSE
