"""`CheckpointTransport`: when a host sends which part of a checkpoint to the guests that keep a copy of the run.

A checkpoint must not delay a step. So parts leave only while the helpers compute, when the links are idle. Each guest
has one part under way, which is so small that a weight delta behind it would hardly wait.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from ....tensors.tensor_bytes import PART
from ..wire import frames as f
from .save_schedule import download_interval
from .sessions import Session

SMALLEST = 1 << 14
"""The bytes of the first part, and of the smallest ones."""
QUEUE = 0.02
"""Seconds for which a part may occupy a link."""
EXCHANGE = 2.0
"""Seconds after a message of a step in which the next one is expected, unless the jobs come first."""


@dataclass
class GuestDelivery:
    """How far one guest has come with the last checkpoint that it was to get."""

    began: float
    name: str = ""
    size: int = 0
    sent: int = 0  # bytes
    part: int = SMALLEST  # bytes of the next one
    sent_at: float | None = None  # while a part is under way
    fastest: float = math.inf  # seconds between a part and its receipt


class CheckpointTransport:
    """Paces the checkpoints that one host sends to its guests. It has no I/O, and all times are seconds of the host's
    clock.

    The host shows it each frame by `observe`, and must send each part that `due` yields. A guest has at most one part
    under way, and gets a whole checkpoint before the next one, unless it declines the rest.
    """

    def __init__(self) -> None:
        self._deliveries: dict[Session, GuestDelivery] = {}
        self._busy_until = -math.inf

    @property
    def names(self) -> set[str]:
        """The checkpoints that are under way."""
        return {each.name for each in self._deliveries.values() if each.sent < each.size}

    def observe(self, session: Session, frame: f.Frame, now: float) -> None:
        """Take note of any ``frame`` from a worker."""
        match frame:
            case f.Jobs():
                self._busy_until = now
            case f.GradientPiece() | f.JobDone() | f.Publish(audience=[_, *_]):
                self._busy_until = now + EXCHANGE
            case f.WeightDeltaPiece() if now < self._busy_until:
                self._busy_until = now + EXCHANGE
            case f.PartTaken(wants_more):
                self._on_receipt(session, wants_more, now)

    def _on_receipt(self, session: Session, wants_more: bool, now: float) -> None:
        delivery = self._deliveries.get(session)
        session.require(delivery is not None and delivery.sent_at is not None, "sends PartTaken without a part")
        assert delivery is not None
        assert delivery.sent_at is not None
        seconds, delivery.sent_at = now - delivery.sent_at, None
        delivery.fastest = min(delivery.fastest, seconds)
        is_short = seconds < delivery.fastest + QUEUE
        delivery.part = min(PART, delivery.part * 5 // 4) if is_short else max(SMALLEST, delivery.part * 2 // 3)
        if not wants_more:
            delivery.sent = delivery.size

    def forget(self, session: Session) -> None:
        self._deliveries.pop(session, None)

    def due(
        self, sessions: Iterable[Session], newest: str, size: int, now: float
    ) -> Iterator[tuple[Session, f.CheckpointPart, int]]:
        """The parts to send now, each with its bytes. The ``newest`` checkpoint has this ``size``; empty: there is
        none."""
        for session in (session for session in sessions if session.keeps_copy):
            delivery = self._deliveries.setdefault(session, GuestDelivery(now))
            if delivery.sent_at is not None or now < self._busy_until:
                continue
            is_new = newest not in ("", delivery.name) and now >= delivery.began + download_interval(size)
            if is_new and delivery.sent == delivery.size:
                delivery.began, delivery.name, delivery.size, delivery.sent = now, newest, size, 0
            if count := min(delivery.part, delivery.size - delivery.sent):
                frame = f.CheckpointPart(delivery.name, delivery.sent, delivery.size)
                delivery.sent, delivery.sent_at = delivery.sent + count, now
                yield session, frame, count
