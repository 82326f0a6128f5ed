"""The measured times of a worker: of its steps, and of its exchanges with the server.

`ExchangeTimes` knows how much of an exchange is due to bytes, to processors and to latency. That predicts its time with
any other codec or number of workers, so no round is spent on a trial.
"""

import math
from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

from .codecs import DENSE, Price

NEWEST, OUTLIER = 0.25, 3.0
"""A measurement has at least the weight `NEWEST` in the usual time, and counts as at most `OUTLIER` times that time."""
CONTENDED = 0.5
"""The weight of a measurement in `Pace.contention`."""
FEW_PACKETS = 1 << 16
"""A message of fewer bytes may pass in one burst, so that it seems to take no time even on a slow link."""
HOST_EFFORT = 2.0
"""The host's processor time in a round that does not depend on the compression, in the units of `Price.effort`."""


class Bottleneck(IntEnum):
    """What takes the largest part of an exchange's time. Traces store these numbers."""

    UNKNOWN = 0
    BANDWIDTH = 1
    LATENCY = 2
    HOST = 3
    WORKER = 4


class ExchangeTimes(NamedTuple):
    """How long a worker needs to receive a reply and to deliver its next message, and what that time is spent on.

    Since the shares of bytes, processors and latency are known, the time can be predicted for any other codec or number
    of workers. So no round is spent on trying one out.
    """

    seconds: float = 0.0  # the whole exchange
    wire: float = 0.0  # the time on the link: see `Costs.wire`
    worker: float = 0.0  # the worker's decoding and encoding: see `Costs.worker`
    host: float = 0.0  # `Costs.host`; 0: no engine has measured the costs, and `wire` is a guess
    blocked: float = 0.0  # the time in which the worker cannot compute, even with overlap
    codec: int = DENSE  # the codec of the reply and the message
    timed: int = 0  # the number of measurements behind these times; 0: at most `wire` is known

    @property
    def latency(self) -> float:
        """The seconds that neither bytes nor processors explain, even if they never work at the same time."""
        return max(0.0, self.seconds - self.effort)

    @property
    def busy(self) -> float:
        """The seconds without latency, if the worker computes during the upload and the host during the download."""
        return max(self.worker, self.wire / 2) + max(self.host, self.wire / 2)

    @property
    def effort(self) -> float:
        """The seconds of links and processors together."""
        return self.wire + self.worker + self.host

    @property
    def bottleneck(self) -> Bottleneck:
        if not self.host:
            return Bottleneck.UNKNOWN
        one_way = self.wire / 2
        parts = {
            Bottleneck.BANDWIDTH: sum(one_way for sender in (self.worker, self.host) if one_way >= sender),
            Bottleneck.LATENCY: self.latency,
            Bottleneck.HOST: self.host if self.host > one_way else 0.0,
            Bottleneck.WORKER: self.worker if self.worker > one_way else 0.0,
        }
        return max(parts, key=parts.__getitem__)

    def at(self, prices: Sequence[Price], codec: int) -> ExchangeTimes:
        """Predict the times with ``codec``. The time on the wire follows its bytes, and that of the processors its
        effort."""
        if codec == self.codec:
            return self
        old, new = prices[self.codec], prices[codec]
        wire, worker = self.wire * new.bytes / old.bytes, self.worker * new.effort / old.effort
        host = self.host * (HOST_EFFORT + new.effort) / (HOST_EFFORT + old.effort)
        other = ExchangeTimes(0.0, wire, worker, host, self.blocked, codec, self.timed)
        growth = other.busy / self.busy if self.busy else 1.0
        return other._replace(seconds=self.latency + growth * (self.seconds - self.latency))

    def slowed(self, factor: float) -> ExchangeTimes:
        """Predict the times with a link and processors that are slower by ``factor``."""
        return ExchangeTimes._make((*(factor * seconds for seconds in self[:4]), *self[4:]))

    def shared(self, link: float, host: float) -> ExchangeTimes:
        """Predict the times with ``link`` times the load on the host's link, and ``host`` times that on its
        processor."""
        other = self._replace(wire=link * self.wire, host=host * self.host)
        growth = other.busy / self.busy if self.busy else 1.0
        return other._replace(seconds=self.latency + growth * (self.seconds - self.latency))

    def updated(self, new: ExchangeTimes, prices: Sequence[Price], step: float) -> ExchangeTimes:
        """Blend the measurement ``new`` into these usual times, for a worker whose steps take ``step`` seconds.

        In ``new``, `blocked` is 0 unless the worker has trained during the exchange. Then it has seen the reply only at
        the end of a step, so the exchange was up to a step shorter than it seemed.
        """
        codec = new.codec
        usual = self.at(prices, codec)
        if new.blocked:
            explained = usual.latency + new.effort if new.host else math.inf
            at_most = max(new.seconds - step / 2, new.seconds / 4)
            new = new._replace(seconds=min(at_most, max(new.seconds - step, explained)))
        if not new.host:
            new = new._replace(wire=new.seconds / 2)
        elif prices[codec].bytes < FEW_PACKETS and new.wire < usual.wire / 2:
            new = new._replace(wire=min(usual.wire, new.seconds))
        if not self.timed:
            return new._without_start_up(step)
        if new.blocked:
            blocked = min(new.blocked, max(OUTLIER * self.blocked, step))
        else:
            blocked = self.blocked if self.timed > 1 else new._guess_of_blocked()
        new = new._replace(blocked=blocked, timed=self.timed + 1)
        is_guess = self.timed == 1 or codec != self.codec
        if new.seconds < usual.seconds / 2 or (is_guess and new.seconds > 2 * usual.seconds):
            return new
        weight, trusted = max(NEWEST, 1 / new.timed), min(1.0, OUTLIER * usual.seconds / new.seconds)
        times = (old + weight * (trusted * time - old) for old, time in zip(usual[:-2], new[:-2], strict=True))
        return ExchangeTimes._make((*times, codec, new.timed))

    def _without_start_up(self, step: float) -> ExchangeTimes:
        """Cap the processor times of a worker's first exchange, which may include compiling. The second one will
        tell."""
        worker, host = (min(seconds, max(self.wire, step)) for seconds in (self.worker, self.host))
        seconds = self.seconds - (self.worker - worker) - (self.host - host)
        first = self._replace(worker=worker, host=host, timed=1)
        first = first._replace(seconds=max(seconds, min(self.seconds, first.busy)))
        return first._replace(blocked=first._guess_of_blocked())

    def _guess_of_blocked(self) -> float:
        """Estimate `blocked` before it is measured: copying a model takes about as long as encoding and decoding it."""
        return min(self.seconds / 4, self.worker if self.host else math.inf)


class Pace(NamedTuple):
    """The measured speed of one worker: how long its steps and its exchanges take."""

    step: float = 0.0  # seconds of a step; 0: not known yet
    exchange: ExchangeTimes = ExchangeTimes()
    is_near: bool = False  # whether it shares memory with the server
    undisturbed: float = 0.0  # seconds of a step that overlaps no exchange; 0: not known yet
    contention: float = 0.0  # the share of an exchange's processor time that its steps lose; 0 where cores are idle

    def processing(self, worker: float, host: float) -> float:
        """Return the processor time that an exchange takes on this worker's machine: the ``worker``'s, plus the
        ``host``'s if both share the machine.
        """
        return worker + host if self.is_near else worker

    def stolen(self, prices: Sequence[Price], codec: int) -> float:
        """The seconds by which an exchange with ``codec`` slows down the steps that overlap it."""
        if self.contention <= 0:
            return 0.0
        exchange = self.exchange.at(prices, codec)
        return min(1.0, self.contention) * self.processing(exchange.worker, exchange.host)

    def after_overlap(self, steps: int, seconds: float, processing: float) -> Pace:
        """The pace with an updated `contention`. The ``steps`` took ``seconds`` in total, and overlapped an exchange
        that used ``processing`` seconds of processor time."""
        if not (steps > 0 and processing > 0 and self.undisturbed):
            return self
        share = min(2.0, max(-1.0, (seconds - steps * self.undisturbed) / processing))  # steps vary by themselves
        return self._replace(contention=self.contention + CONTENDED * (share - self.contention))


def smoothed(usual: float, measured: float) -> float:
    """Update the ``usual`` time with a measurement. A single long one, such as a step that compiles, counts little."""
    measured = max(measured, 1e-9)
    return measured if not usual or measured < usual / 2 else usual + 0.3 * (min(measured, OUTLIER * usual) - usual)
