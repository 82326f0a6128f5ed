"""The engine of a main worker that owns the run's model. It publishes weight deltas, and collects the helpers'
gradients."""

import math
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial

import torch
from torch import Tensor

from ...core.method import Message
from ...core.tiles import Bits
from ...runtime.protocol.accounts.jobs import HelperJob, JobExtent, Transit
from ...runtime.protocol.accounts.requests import Grant, Handback, LeaseRequest
from ...runtime.protocol.wire import frames as f
from ...runtime.worker.lease_book import Stage
from ..messages import BucketPiece, GradientSum
from ..pieces import PackerPair, Tensors
from ..times import TransitMeter
from .engine import MirrorEngine, Placement, WorkerConnection

RESERVE = 3
"""The steps for which a worker that leads has minibatches. So it need not wait for the answer to its last weight
delta."""
MOST_CLAIMS = 1024
"""The claims that may wait for their answers. Further ones get none, which only ends their jobs sooner."""


class LeaderEngine(MirrorEngine):
    """Sends the main worker's weight deltas and jobs, and receives and sums its helpers' gradients.

    The worker's steps reach the run only through `publish`. A helper's gradient is decoded in the background as it
    arrives, but changes the script's gradients only in `end_step`. The engine never writes the script's weights.

    The connection's thread calls `piece_size`, `take_piece` and `take_dealing`, and whoever holds the worker's lock
    calls the rest. A further thread answers claims, so that they wait neither for the script nor for the coding thread.

    ``version`` says which version of the host's model ``x`` [d] is. Weight deltas have at most the ``finest`` bits
    until the worker leaves. ``statistics`` returns the present `Publish.statistics`. `MirrorEngine` explains the other
    arguments.
    """

    owns_model = True

    def __init__(
        self,
        connection: WorkerConnection,
        packers: PackerPair,
        placement: Placement,
        x: Tensor,
        version: int,
        finest: Bits,
        statistics: Callable[[], bytes],
    ) -> None:
        super().__init__(connection, packers, placement, x)
        self.version = version
        self.bits: Bits | None = None
        """The codec of the last weight delta; None before the first one."""
        self.published_at = self.now()
        self.last_piece = -math.inf
        """When a piece of a gradient has last arrived."""
        self._finest, self._statistics = finest, statistics
        self._is_edited = False  # whether the script is known to have changed its weights since the last weight delta
        self._is_confirmed = True  # whether the host is known to have the last weight delta
        self._sum = GradientSum(packers.gradients, self.mirror.devices)
        self._number = 0  # of the jobs whose pieces are added to it
        self._early: list[tuple[f.GradientPiece, Tensor]] = []  # the pieces for the step after that
        self.answers: dict[tuple[int, int], f.JobDone] = {}
        """By step and helper: those of the jobs whose gradients may still count."""
        self._meters = defaultdict[int, TransitMeter](TransitMeter)
        self.answer_claim: Callable[[f.JobClaim], JobExtent] = lambda claim: JobExtent([])
        """Returns what the job of a claim has grown to. It is called in a thread of its own."""
        self._dealing = connection.conduct.system.executor("offbeat's claims")
        self._unanswered = threading.BoundedSemaphore(MOST_CLAIMS)
        self._error: BaseException | None = None  # of that thread
        self._host.pieces = self

    def take_reply(self) -> tuple[Message, Grant]:
        grant = self._connection.grant()
        self._is_confirmed = True
        return None, grant

    def update(self) -> None:
        if self._connection.reporter.unsent or self._is_edited:
            self.publish(self.bits or self._finest)
        self._connection.after_reply(lambda: None)

    def note_edit(self) -> None:
        self._is_edited = True

    def held(self) -> tuple[int, Tensor] | None:
        return (self.version, self.mirror.vector()) if self._is_confirmed else None

    def copy_of(self, version: int | None) -> None:
        return None

    def hand_in(self) -> None:
        """Give the host the exact weights. The last steps go first with a short weight delta, in case the worker is cut
        off. It codes them in main memory, since a full device may be why it leaves."""
        connection = self._connection
        self._move_to(self._placement.main_memory)
        if connection.reporter.unsent and self.bits not in (None, Bits.DENSE):
            connection.sending = "its last steps"
            self._publish(self.bits)
            connection.await_reply()
        weights = self._packers.buckets.tensors(connection.x)
        is_exact = self.bits is Bits.DENSE and not connection.reporter.unsent and self.has_published(weights)
        if not is_exact:
            connection.sending = "the rest of its updates"
            self._publish(Bits.DENSE, (), weights)
            connection.await_reply()
        connection.sending = ""

    def close(self) -> None:
        super().close()
        self._dealing.shutdown(wait=False)
        self._sum = GradientSum(self._packers.gradients, self.mirror.devices)
        self._early = []

    def _move_to(self, devices: Sequence[torch.device]) -> None:
        self.mirror.move_to(devices)
        self._coder.later(partial(self._sum.move_to, devices))

    # weight deltas

    def publish(
        self, bits: Bits, audience: Sequence[int] = (), weights: Tensors | None = None, is_last: bool = False
    ) -> None:
        """Send the change of the weights since the last weight delta, encoded with these ``bits``.

        It first waits for the host's answer to the previous one, but not for the answer to this one. The host passes it
        on to the helpers in the ``audience``. The ``weights`` are the script's tensors, and by default the worker's
        vector is used. ``is_last`` says that no step follows. Nothing is sent if the worker has to join again.
        """

        def send() -> None:
            if not self.is_closed:
                self._publish(bits, audience, weights, is_last)

        self._connection.after_reply(send)

    def _publish(
        self, bits: Bits, audience: Sequence[int] = (), weights: Tensors | None = None, is_last: bool = True
    ) -> None:
        connection = self._connection
        book = connection.book
        if connection.reporter.unsent and not connection.left:
            self._move_to(self._choose_devices(self._sum))
        wanted = math.ceil(connection.planner.minibatches_in(RESERVE)) - book.undrawn if book.wants_reserve else 0
        leases = LeaseRequest(minibatches=max(0, wanted), this_pass_only=True, ahead=True)
        earlier, report = connection.take_steps()
        leases = leases.carrying(Handback(book.take(Stage.VOID)))
        frame = f.Publish(earlier, len(report.losses), bits, list(audience), leases, self._statistics())
        weights = self._packers.buckets.tensors(connection.x) if weights is None else weights
        self._send_weight_delta(frame, report, weights, is_last)

    def _send_weight_delta(self, frame: f.Publish, report: f.Progress, weights: Tensors, is_last: bool) -> None:
        """Send each piece as soon as it is made. A weight delta that ``is_last`` is in no hurry, and each of its pieces
        waits for the one before, since together they would be a further copy of the model."""
        host, packer = self._host, self._packers.weight_deltas
        self.version, self.bits = self.version + 1, frame.bits
        self._is_edited = self._is_confirmed = False
        with host.network.locked():
            host.send(report)
            host.send(frame)
        for index in range(len(packer.buckets)):
            data, _, is_finite = self.mirror.publish(index, frame.bits, weights)
            host.send(f.WeightDeltaPiece(self.version, index, frame.bits, host.network.now(), is_finite), data)
            if is_last:
                host.flush()
        self.published_at = host.network.now()

    def has_published(self, weights: Tensors) -> bool:
        """Whether the last weight delta was made of these ``weights``."""
        return not self._is_edited and self.mirror.has_published(weights)

    # gradients

    def begin_step(self, number: int) -> None:
        """Collect the gradients for the jobs with this ``number``."""
        if self._error is not None:
            raise self._error
        self.answers = {key: answer for key, answer in self.answers.items() if key[0] >= number}
        self._coder.later(partial(self._expect, number))

    def give_out(self, jobs: Mapping[int, HelperJob], packed: bytes) -> None:
        """Send ``jobs`` of one step, by helper. Those without fingerprints carry its ``packed`` micro-batches."""
        self._host.jobs_given += len(jobs)
        self._host.send(f.Jobs(dict(jobs), b"" if all(job.fingerprints for job in jobs.values()) else packed))

    def take_dealing(self, frame: f.JobClaim | f.ExtendJob) -> None:
        if isinstance(frame, f.JobClaim) and self._unanswered.acquire(blocking=False):
            with suppress(RuntimeError):  # it is closed, or Python exits
                self._dealing.submit(partial(self._answer, frame))

    def _answer(self, claim: f.JobClaim) -> None:
        try:
            self.extend(claim.worker, claim.number, self.answer_claim(claim), claim.sent)
        except Exception as error:  # it belongs to the script's thread
            self._error = error
        finally:
            self._unanswered.release()

    def extend(self, helper: int, number: int, extent: JobExtent, claimed: float | None = None) -> None:
        """Send an `ExtendJob`. Any thread may call this."""
        with self._host.network.locked():
            if not (self.is_closed or self._connection.left):
                self._host.send(f.ExtendJob(helper, number, extent, claimed))

    def _expect(self, number: int) -> None:
        if number != self._number:
            self._number = number
            self._sum.clear()
            early, self._early = self._early, []
            for frame, data in early:
                self._add(frame, data)

    def piece_size(self, frame: f.WeightDeltaPiece | f.GradientPiece) -> int:
        is_due = isinstance(frame, f.GradientPiece) and frame.bucket < len(self._packers.buckets)
        return self._packers.gradients.bytes(frame.bits, frame.bucket) if is_due else -1

    def take_piece(self, frame: f.WeightDeltaPiece | f.GradientPiece, data: Tensor, wire: float) -> None:
        assert isinstance(frame, f.GradientPiece)
        self.last_piece = self._host.network.now()
        self._meters[frame.worker].add(frame.sent, self.last_piece, wire, len(data))
        self._coder.later(partial(self._add, frame, data))

    def _add(self, frame: f.GradientPiece, data: Tensor) -> None:
        if frame.number == self._number:
            self._sum.add(frame.worker, frame.bucket, BucketPiece(frame.bits, data))
        elif frame.number == self._number + 1:
            self._early.append((frame, data))

    def transit(self, helper: int) -> Transit:
        """How the gradient that a ``helper`` has just completed has come from the host."""
        return self._meters[helper].take()

    def grad_norm(self, helper: int) -> float:
        """Return the Euclidean norm of the gradient that a ``helper`` has just completed."""
        return self._coder.call(partial(self._sum.grad_norm, helper))

    def end_step(self, gradients: Tensors, helpers: Collection[int]) -> None:
        """Add the gradients of these ``helpers`` to ``gradients``. Whatever else arrives for the step is dropped."""
        if helpers:
            self._coder.call(partial(self._sum.add_to, gradients, helpers))
        self._coder.later(lambda: self._expect(self._number + 1))
