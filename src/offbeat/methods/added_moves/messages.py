"""What workers and server send each other: a `WorkerUpdate` with a `Report`, and an `ServerUpdate` with `Orders`.

Engines carry only tensors. So a report and orders travel as a `Header`, and are plain numbers again when they arrive.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from ...core.compression import Malformed
from ...core.sketch import no_sketch, sketch
from .codecs import DENSE, decode, no_bytes, size_of


class Orders(NamedTuple):
    """What the server tells a worker for a round."""

    version: int = 0  # rounds that are merged
    position: float = 0.0  # steps in them
    stride: float = 1.0  # steps of the run for each step of this worker
    rate: float = 1.0  # `Tempo.rate`
    size: float = 1.0  # `Tempo.size`
    seconds: float = 0.0  # for steps, from the reply to the message
    steps: int = 1  # that are expected in them
    overlap: int = 0  # steps that are expected from the message to its reply; 0: the worker waits
    codec: int = DENSE  # of the message
    is_alone: bool = False  # whether a dense message should contain the model itself, which avoids rounding
    is_own: bool = False  # whether all that is new in the reply is the worker's own message
    needs_flush: bool = (
        False  # whether compression keeps updates out of this worker's model, or its own out of the run's
    )
    is_flush_cheap: bool = False  # whether it may then send a dense message, after a pass or when it leaves
    stands_by: bool = False  # whether the run would be faster without this worker


class Report(NamedTuple):
    """What a worker has done since its last message, and what its next one contains."""

    steps: int = 0
    computed: float = 0.0  # seconds in these steps
    waited: float = 0.0  # seconds before them
    fresh_steps: int = 0  # since its last reply
    fresh_seconds: float = 0.0
    edits: int = 0  # by the script
    codec: int = DENSE
    is_model: bool = False  # whether the message has the worker's model instead of its move
    is_hurried: bool = False  # see `ClockedMethod.hurried`
    is_last: bool = False  # whether the message gets no reply, because the worker leaves or stands by
    is_back: bool = False  # whether the worker has stood by. The message is then empty, and only asks for a reply.
    flushes: bool = False  # whether all workers are to get the whole update of this round
    is_read: bool = False  # whether its script has asked for that
    keeps_momentum: bool = False  # see `ClockedMethod.unshortened`
    insists: bool = False  # see `ClockedMethod.insisting`


Header = tuple[Tensor, ...]
"""The fields of a `Report` or of `Orders`; float64 and 0-dim each."""


def header_of(numbers: Sequence[float]) -> Header:
    return torch.tensor(numbers, dtype=torch.float64, device="cpu").unbind()


def _parsed[Record: (Orders, Report)](kind: type[Record], header: Header) -> Record:
    """The record in ``header``. Each field gets the type of its default. Raises `Malformed`."""
    numbers = [float(t) for t in header]
    if not all(map(math.isfinite, numbers)):
        raise Malformed(f"numbers that are not finite in its {kind.__name__.lower()}")
    return kind._make(type(default)(max(0.0, number)) for default, number in zip(kind(), numbers, strict=True))


class WorkerUpdate(NamedTuple):
    """A worker's message. At most one of its vectors is not empty."""

    dense: Tensor  # Delta_i, or theta_i if `Report.is_model` [d]
    packed: Tensor  # Delta_i in `Report.codec`, uint8
    header: Header

    @property
    def report(self) -> Report:
        return _parsed(Report, self.header)

    def whole(self, like: Tensor) -> Tensor:
        """`dense`, for a model ``like`` [d]. Raises `Malformed`."""
        if len(self.dense) != len(like):
            raise Malformed(f"an update of {len(self.dense):,} parameters, where {len(like):,} are due")
        return self.dense

    def unpacked(self, start: Tensor) -> UnpackedWorkerUpdate:
        """The move of a worker that began at ``start`` [d], which matters only if it has sent its model. Raises
        `Malformed`."""
        report = self.report
        if report.is_back:
            return UnpackedWorkerUpdate.nothing(start, report)
        if report.codec != DENSE:
            update = decode(report.codec, self.packed, start)
        else:
            update = start - self.whole(start) if report.is_model else self.whole(start)
        return UnpackedWorkerUpdate(sketch(update), update, report._replace(is_model=False))


class UnpackedWorkerUpdate(NamedTuple):
    """A `WorkerUpdate` that is decoded, and has its sketch."""

    sketch: Tensor  # [1, SKETCH]
    dense: Tensor  # Delta_i [d]
    report: Report

    @classmethod
    def nothing(cls, like: Tensor, report: Report) -> UnpackedWorkerUpdate:
        """A move of 0, for a model ``like`` [d]."""
        return cls(no_sketch(like), torch.zeros_like(like), report._replace(is_model=False))

    def unpacked(self, start: Tensor) -> UnpackedWorkerUpdate:
        return self


class ServerUpdate(NamedTuple):
    """A reply. It has the model, or the n updates that lead to it from the version that the worker holds."""

    x: Tensor  # parameters [d], or nothing [0]
    packed: Tensor  # the updates, one after the other, uint8
    codecs: Tensor  # of each; float64 [n]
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
    """A reply, and what it adds to the parameters of its worker."""

    update: ServerUpdate
    change: Tensor | None  # [d]; None: not computed in advance

    @property
    def unpacked(self) -> UnpackedServerUpdate:
        return self
