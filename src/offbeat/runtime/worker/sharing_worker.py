"""The worker of a `ClockedMethod` whose host is another process, so that it can lead shared steps or help with them."""

from __future__ import annotations

from collections.abc import Iterator

from torch import Tensor

from ...auto.sharing.codings import Coding, codings
from ...core.loops import loop
from ...core.method import Message
from ..protocol.accounts.jobs import HelperJob, Role
from ..protocol.accounts.minibatches import Opening
from ..protocol.accounts.requests import AskJob, Assignment
from ..protocol.tensors.parcel import Payload
from ..protocol.wire import frames as f
from ..protocol.wire.form import Form
from ..protocol.wire.gradients import gradient_form
from .clocked_worker import ClockedWorker
from .driver import raise_refusal
from .exchange import RemoteServer
from .host_link import HelperNews
from .lease_book import Stage
from .rehearsals import Rehearsals


class SharingWorker(ClockedWorker):
    """Carries jobs and their gradients. `replica.data.sharing` decides what to do with them."""

    exchange: RemoteServer
    rehearsals: Rehearsals | None = None

    @property
    def codings(self) -> list[Coding]:
        return codings(len(self.x), self.x.dtype, self.method.most_bits)

    def _form(self, frame: f.JobDone) -> Form:
        return gradient_form(len(self.x), self.x.dtype, frame.is_dense)

    # the main worker

    def lead(self, codec: int | None) -> None:
        """See `ClockedMethod.leading`."""
        self.node.state = self.method.leading(self.node.state, codec)

    def give_out(self, jobs: dict[int, HelperJob]) -> None:
        """Send ``jobs``, by helper. The host holds them back until `master` has sent this worker's last steps."""
        joins = self.joins

        def send() -> None:
            if joins == self.joins:
                self.exchange.host.jobs_given += len(jobs)
                self.exchange.host.send(f.Jobs(jobs, not self.method.is_sent(self.node.state)))

        self._after_reply(send)

    def take_news(self) -> Iterator[HelperNews]:
        """What has arrived about the helpers."""
        news = self.exchange.host.news
        while news:
            yield news.popleft()

    def await_news(self, until: float) -> None:
        """Wait until there is something to `take_news`, or for the time ``until``."""
        host = self.exchange.host
        with self.waiting():
            host.network.wait(lambda: bool(host.news), until)

    def unpack(self, frame: f.JobDone, payload: Payload) -> Tensor:
        """The message of a helper. Raises `Corrupt`."""
        form = self._form(frame)
        if payload.numel() != form.bytes:
            raise f.Corrupt(f"a gradient of {payload.numel():,} bytes, where {form.bytes:,} are due")
        message: Tensor = form.unpack(payload, None)
        return message

    # a helper

    def ask_job(self, opening: Opening, micro_batches: int) -> HelperJob | None:
        """Wait for a job in a pass, and take the model for it. None: the pass is over, or `role` has changed.

        Raises ``ValueError`` if the host refuses this worker, and `LinkLost` if that is asked to stop.
        """
        self.book.open_pass(None)
        answer = self.patiently(lambda: self._after_reply(lambda: self._ask_job(opening, micro_batches)))
        raise_refusal(answer.bulletin.refused)
        return answer.job

    def _ask_job(self, opening: Opening, micro_batches: int) -> Assignment:
        self._hand_in()
        self.book.advance(Stage.SENT, Stage.COMMITTED)
        evaluated = self.book.advance(Stage.BEGUN, Stage.COMMITTED)
        report, self.report = self.report, f.Progress()
        if evaluated or report.warnings:
            self.exchange.host.send(f.Progress(used=evaluated, warnings=report.warnings))
        while True:
            version, base = self.method.held(self.node.state) or (None, self.x)
            answer = self._ask_now(AskJob(opening, micro_batches, version))
            self.failures = 0
            self.learn(answer.bulletin)
            if answer.has_model:
                self._follow(self.exchange.receive_model(base))
            if self.rehearsals is not None:
                answer.job = self.rehearsals.job(opening, answer, self.now())
            is_idle = self.role is Role.HELPS and answer.job is None and not (answer.is_over or answer.bulletin.refused)
            answer.bulletin.waits |= is_idle and self.conduct.is_stopped()
            if answer.bulletin.waits or not is_idle:
                return answer

    def _follow(self, reply: Message) -> None:
        """Continue from the model in a first ``reply``."""
        self.terms = self.terms._replace(step=self.node.step)
        if self.role is Role.HELPS:
            self.node.state = self.method.following(self.node.state, reply)
            self._switch_to(loop(self.method, self.node))
        else:
            self._start_loop(reply)
        self._begin_gradient()

    def send_gradient(self, frame: f.JobDone, message: Tensor) -> None:
        """Send the result of a job. A lost connection shows with the next request."""
        self.exchange.host.send(frame, self._form(frame).pack(message))
        self.exchange.wait_until_sent()

    def accept_edit(self, x: Tensor, before: Tensor | None) -> bool:
        if self.role is not Role.HELPS:
            return super().accept_edit(x, before)
        self.node.state = self.method.moved(self.node.state, x, True)  # it lasts until the next job
        self.request = self.request._replace(x=x)
        return True

    def _hand_in(self) -> None:
        if self.role is not Role.HELPS:
            super()._hand_in()
