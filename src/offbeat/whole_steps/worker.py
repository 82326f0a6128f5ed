"""The worker of a `ClockedMethod`: it ends its rounds by its own clock, and may train on during an exchange.

In a run with shared steps, it has an *engine* in place of the method's loop: `Leading` or `Helping`. It takes one, or
gives it up, between two steps.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from ..core.clocked import ClockedMethod
from ..core.descent import Tempo
from ..core.loops import Gradient, Loop, flushing_loop, hurried_loop, loop, returning_loop
from ..core.method import Message
from ..core.tree import leaves
from ..errors import Diverged, LinkLost, MessageRejected, MustRestart, UpdateRefused
from ..kernels import pages
from ..runtime.protocol.accounts.jobs import HelperJob, InputProblem, Role
from ..runtime.protocol.accounts.minibatches import Opening
from ..runtime.protocol.accounts.requests import (
    AskCheckpoint,
    AskJob,
    AskMove,
    AskStandby,
    Assignment,
    CheckpointTerms,
    Grant,
    Handback,
    Lead,
    LeaseRequest,
    Noted,
)
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.frames import Progress
from ..runtime.worker.driver import Driver, Farewell, Terms, raise_refusal
from ..runtime.worker.exchange import RemoteServer, own_copy
from ..runtime.worker.host_link import HostLink
from ..runtime.worker.lease_book import Stage, Ticket
from ..runtime.worker.standalone import StandaloneServer
from ..runtime.worker.worker import Worker
from ..shared_steps.codecs import Bits
from ..shared_steps.codings import Coding, Packers
from ..shared_steps.host.handler import packers_for
from ..shared_steps.messages import Mirror, devices_of
from ..shared_steps.pieces import Tensors
from ..shared_steps.times import Timing
from ..shared_steps.worker.coder import Coder
from ..shared_steps.worker.helping import TICK, Helping
from ..shared_steps.worker.leading import Leading

RESERVE = 3
"""The steps for which a worker that leads has minibatches. So it need not wait for the answer to its last move."""
LONG = 1_000_000
"""Bytes of a last message from which the log announces it."""
STEP_PATIENCE = 120.0
"""Seconds for which a helper's script may wait for the weights after a step."""


class ClockedWorker(Worker):
    """Runs the loop of a `ClockedMethod`. That loop has no state, so it is replaced whenever a round must end early."""

    method: ClockedMethod
    engine: Leading | Helping | None = None
    choose_job: Callable[[Opening, Assignment, float], HelperJob | None] | None = None
    """Returns what a helper computes after an answer at some time, if that may be more than the answer's job."""
    _per_step = 1  # minibatches in the last step
    _answered = 0  # the last incarnation that has had a reply to a message, by its `joins`

    def _begin_incarnation(self, terms: Terms) -> None:
        self._drop_engine()
        super()._begin_incarnation(terms)

    # steps

    def _use_gradient(self, g: Tensor, is_finite: bool) -> None:
        try:
            g = self._finite_or_zero(g, is_finite)
        except Diverged as diverged:
            if not self._reload_after(diverged):
                raise
            return
        self._per_step, joins = max(1, len(self.book.stepped)), self.joins
        if self.engine is not None:
            self.node.step += 1
            self._stand_at(self.method.local(self.node.state, g))
            return
        state = self.method.spent(self.node.state, self.report.compute[-1], self.report.waited[-1])
        self.node.state = self.method.insisting(state, self._must_take_part)
        self._run_to_gradient(self._send(g))
        # the server sees whether the parameters are to blame for such a gradient, before the minibatch is
        is_doubtful = not is_finite and self.nonfinite == 1 and not isinstance(self.exchange, StandaloneServer)
        if joins == self.joins and (is_doubtful or self._is_hurried):
            self._switch_to(hurried_loop(self.method, self.node))
        if joins == self.joins and self._unanswered is None and self.method.may_stand_by(self.node.state):
            self._stand_by()

    @property
    def _is_hurried(self) -> bool:
        return self._unanswered is None and self.exchange.is_hurried()

    def _switch_to(self, new: Loop) -> None:
        """Replace the loop, which waits for a gradient, and run the new one until it does."""
        self.loop = new
        self._run_to_gradient(next(new))

    def _reload_after(self, diverged: Diverged) -> bool:
        """Let the server decide on a divergence. Returns whether the worker has joined again."""
        try:
            self._await_reply()
            problem = f"{self.nonfinite} gradients in a row were not finite"
            self.exchange.report_divergence(problem, diverged.step, Progress(failed=self.book.take(Stage.FAILED)))
            return False
        except LinkLost as lost:
            self._rejoin(lost)
        self.nonfinite = 0
        return True

    def _push(self, msg: Message, request: LeaseRequest) -> None:
        self.exchange.unpack_next(self.method.reply_unpacker(self.node.state, msg))
        super()._push(msg, request)

    def _take_reply(self) -> Message:
        self._answered = self.joins
        if not isinstance(self.engine, Leading):
            return super()._take_reply()
        self._commit(self._remote.grant())
        self.engine.is_confirmed = True
        return None

    # standing by

    @property
    def _must_take_part(self) -> bool:
        """The main worker writes the script's files, and others cannot take over data that are not leased."""
        opening = self.book.current_pass
        has_own_data = opening is None or bool(opening.partitions) or not self.book.stepped
        return has_own_data or self.terms.worker == 0 or not self.conduct.may_stand_by

    def _stand_by(self) -> None:
        """Send all that the run lacks, and give up all other minibatches, as a worker that leaves does. Then wait until
        the host has a use for this worker, and fetch the model."""
        try:
            self._await_reply()
            if not self._ask_now(AskStandby()).bulletin.waits:
                return
            self._hand_in()
            self.book.advance(Stage.SENT, Stage.COMMITTED)
            self.book.void()
            self.patiently(lambda: Noted() if self.conduct.is_stopped() else self._ask_now(AskStandby()))
        except LinkLost as lost:
            self._rejoin(lost)
        else:
            self.report.is_back = True
            self._switch_to(returning_loop(self.method, self.node))

    # the script's optimizer and model

    def tempo(self, keeps_momentum: bool) -> Tempo:
        tempo = self.method.tempo(self.node.state)
        if keeps_momentum:
            self.node.state = self.method.unshortened(self.node.state)
        return tempo

    def deferred(self) -> list[Tensor]:
        return self.method.behind(self.node.state)

    @property
    def needs_step_for_edit(self) -> bool:
        return False

    def master(self) -> Tensor:
        if self.left:
            return super().master()
        with self.waiting():  # a download would lack the steps of this round
            if isinstance(self.engine, Helping):
                self.engine.await_weights(len(self.engine.buckets))
            elif self.engine is not None:
                if self.report.losses or self.engine.is_edited:
                    self.publish(self.engine.bits or self.codings[0].move)
                self._after_reply(lambda: None)
            else:
                self._switch_to(hurried_loop(self.method, self.node))
        return self.x

    def accept_edit(self, x: Tensor, before: Tensor | None) -> bool:
        if isinstance(self.engine, Leading):
            self.engine.is_edited = True
            return Driver.accept_edit(self, x, before)
        if self.role is not Role.HELPS:
            return super().accept_edit(x, before)
        self._stand_at(self.method.moved(self.node.state, x, True))  # it lasts until the next job
        return True

    def would_flush(self, is_read: bool) -> bool:
        if self.left or self.engine is not None:
            return False
        return self.method.action(self.method.flushing(self.node.state, is_read)) == "push"

    def flush(self, is_read: bool) -> None:
        if self.would_flush(is_read):
            with self.waiting():
                self._switch_to(flushing_loop(self.method, self.node, is_read))

    # leases

    def _fetch_leases(self, request: LeaseRequest) -> Grant:
        ahead = self.method.ahead(self.node.state)
        rest = max(1, math.ceil(self._minibatches(max(ahead.rest, ahead.round // 4))))  # it may be faster than planned
        grant = self._ask_now(self._reserve(rest, request.opening))  # those of the round, in one round trip
        return grant if grant.leases or grant.bulletin.refused else self._ask_now(request)

    def _next_leases(self) -> LeaseRequest:
        """The request for the leases that last until the reply after the next one.

        No lease can arrive between a message and its reply. So those for these steps are fetched before the message.
        """
        if not self.book.wants_reserve:
            return super()._next_leases()
        ahead, book = self.method.ahead(self.node.state), self.book
        exchange = math.ceil(self._minibatches(ahead.exchange))
        if 3 * book.undrawn < 2 * exchange:
            self._add_grant(self.exchange.ask(self._reserve(exchange - book.undrawn)))
        # after a short round the others would go stale, and keep it behind the run's place
        book.move(book.at(Stage.QUEUED)[exchange:], Stage.VOID)
        return self._reserve(math.ceil(self._minibatches(ahead.round)) + exchange - book.undrawn)

    @property
    def horizon(self) -> float:
        """The others may have been a round ahead of the run's model, and have trained on as this worker has. Its pace
        may be a poor guess, so it is believed only within another round."""
        (workers, last_round), own = self.run_round, self.book.uncommitted + 1
        pace = min(1.0, self.method.ahead(self.node.state).pace * (self.book.per_step or 1))
        return last_round + min(own / pace, own * max(1, workers) + last_round)

    def _minibatches(self, steps: int) -> float:
        """How many of the run's minibatches this worker uses in this many ``steps``."""
        return steps * (self.book.per_step or self._per_step)

    def _reserve(self, minibatches: int, opening: Opening | None = None) -> LeaseRequest:
        """A request for this many ``minibatches`` in advance, within this worker's share of its pass."""
        is_planned = self._answered == self.joins  # else its pace seems tiny, and its reserve would lie far ahead
        pace = self.method.ahead(self.node.state).pace * (self.book.per_step or 1) if is_planned else 0.0
        return LeaseRequest(opening, minibatches, this_pass_only=True, ahead=True, pace=pace)

    # leaving

    @property
    def _hands_in(self) -> bool:
        return True  # the run of a task too, because it is simulated with its last messages

    def _leave(self, farewell: Farewell) -> None:
        try:
            super()._leave(farewell)
        finally:
            if self.engine is not None:  # its mirror may still spare a download of the result
                self.engine.close()

    def _hand_in(self) -> None:
        if isinstance(self.engine, Leading):
            self._hand_in_model(self.engine)
        if self.engine is not None or self.role is Role.HELPS:
            return
        if self._early_reply is not None:
            self.node.state, self._early_reply = self.method.arrived(self.node.state, self._early_reply), None
        super()._hand_in()

    def _push_last(self, msg: Message, report: Progress) -> None:
        if not report.losses and (size := sum(t.nbytes for t in leaves(msg))) >= LONG:
            self.log.info(f"worker {self.terms.worker} sends what compression has held back: {size / 1e6:,.0f} MB")
        super()._push_last(msg, report)

    # shared steps

    @property
    def can_share(self) -> bool:
        """Whether its host is another process."""
        return isinstance(self.exchange, RemoteServer)

    @property
    def _remote(self) -> RemoteServer:
        assert isinstance(self.exchange, RemoteServer)
        return self.exchange

    @property
    def host(self) -> HostLink:
        return self._remote.host

    @cached_property
    def packers(self) -> Packers:
        introduction = self._remote.applicant.introduction
        return packers_for(introduction["layout"], introduction["description"].dtypes, self.x.dtype)

    @property
    def codings(self) -> list[Coding]:
        return self.packers.codings(self.method.most_bits)

    @property
    def devices(self) -> list[torch.device]:
        """Where each bucket is coded."""
        return devices_of(self.packers.moves, self.packers.buckets.tensors(self._remote.model.read()))

    def held(self) -> tuple[int, Tensor] | None:
        if isinstance(engine := self.engine, Leading):
            return (engine.version, engine.mirror.vector()) if engine.is_confirmed else None
        return super().held() if engine is None else engine.held()

    def caught_up(self, host: HostLink) -> Tensor | None:
        if self.engine is None or (held := self.held()) is None:
            return super().caught_up(host)
        return self.exchange.caught_up(host, *held)  # the mirror no longer changes

    def copy_of(self, version: int | None) -> Tensor | None:
        if isinstance(self.engine, Helping) and version is not None:
            return self.engine.copy_of(version)
        return super().copy_of(version) if self.engine is None else None

    def _stand_at(self, state: Any) -> None:
        """Let a worker with an engine take its next gradient in this ``state``."""
        self.node.state = state
        self.request = Gradient(self.method.params(state), not self.report.losses)

    def _new_coder(self, x: Tensor) -> tuple[Mirror, Coder]:
        """What an engine needs to begin at the host's model ``x`` [d]. The method's state gives up its vectors."""
        self.loop.close()
        self._stand_at(self.method.detached(self.node.state))
        pages.trim()
        with self.exclusive():
            mirror = Mirror(self.packers.moves, x, self.devices)
        return mirror, Coder(self.conduct.system, mirror.devices)

    def _drop_engine(self) -> None:
        if self.engine is not None:
            self.engine.close()
        self.engine = None

    def _own_copy(self) -> Tensor:
        """End the engine. Returns its mirror [d], in main memory."""
        assert self.engine is not None
        self.held()
        x = own_copy(self.engine.mirror.vector())
        self._drop_engine()
        return x

    # the main worker

    def lead(self) -> None:
        """Take the engine `Leading`, if the host grants that. The steps of the present round go into its first move."""

        def ask() -> None:
            if self._early_reply is not None:
                self.node.state, self._early_reply = self.method.arrived(self.node.state, self._early_reply), None
            if (held := self.held()) is None or not self._ask_now(Lead(True, held[0])).has_model:
                self._switch_to(loop(self.method, self.node))
                return
            reply = self._remote.receive_model()(held[1])
            version, x = self._version_of(reply)
            if version != held[0]:  # others have handed in their last steps
                self.node.state = self.method.arrived(self.node.state, reply)
            mirror, coder = self._new_coder(x)
            self.engine = Leading(self.host, self.packers, mirror, version, coder)

        self._after_reply(ask)
        pages.trim()

    def _version_of(self, reply: Message) -> tuple[int, Tensor]:
        held = self.method.held(self.method.following(self.node.state, reply))
        assert held is not None
        return held

    def resign(self) -> None:
        """Give up the engine `Leading`. What its moves have dropped goes into the next round."""

        def ask() -> None:
            if isinstance(self.engine, Leading) and self._ask_now(Lead(False, self.engine.version)).has_model:
                completed, x = self._remote.receive_model(), self.x
                state = self.method.following(self.node.state, completed(self._own_copy()))
                self.node.state = self.method.moved(state, x, True)
                self._switch_to(loop(self.method, self.node))

        self.master()
        self._after_reply(ask)

    def publish(self, bits: Bits, audience: Sequence[int] = (), weights: Tensors | None = None) -> None:
        """Send the move since the last one, and wait for no answer. The script's ``weights`` spare a look at `x`."""
        engine = self.engine
        self._after_reply(lambda: self._publish(bits, audience, weights) if self.engine is engine else None)

    def _publish(self, bits: Bits, audience: Sequence[int] = (), weights: Tensors | None = None) -> None:
        assert isinstance(self.engine, Leading)
        wanted = math.ceil(self._minibatches(RESERVE)) - self.book.undrawn if self.book.wants_reserve else 0
        leases = LeaseRequest(minibatches=max(0, wanted), this_pass_only=True, ahead=True)
        report = self._take_report()
        report.load = self.meter.read(self.node.step)
        self._unanswered = count = len(report.losses)
        frame = f.Publish(
            self.node.step - count, count, bits, list(audience), leases.carrying(Handback(self.book.take(Stage.VOID)))
        )
        self.engine.publish(
            frame, report, self.packers.buckets.tensors(self.x) if weights is None else weights, self.left
        )
        self._stand_at(self.node.state)

    def note_shared_step(self) -> None:
        """Record that the script has begun a shared step. From now on it cannot follow a run that goes back."""
        self._remote.applicant.standing = "cut off"

    def ask_checkpoint(self, spent: Sequence[Ticket], is_last: bool = False) -> CheckpointTerms:
        """Send `AskCheckpoint`, once the host has all steps. ``spent`` are the tickets that the last step has postponed.
        Unless it ``is_last``, the worker joins again if it must, and then gets no checkpoint."""
        spent, joins = [ticket for ticket in spent if ticket.stage is Stage.BEGUN], self.joins
        request = AskCheckpoint([ticket.lease for ticket in spent], is_last)

        def ask() -> CheckpointTerms:
            return self._ask_now(request) if joins == self.joins else CheckpointTerms()

        terms = ask() if is_last else self._after_reply(ask)
        self.learn(terms.bulletin)
        self.book.move(spent if terms.name else (), Stage.COMMITTED)
        return terms

    def start_again(self, reason: str) -> None:
        with self._going_on():
            super().start_again(reason)

    def _rejoin(self, lost: LinkLost) -> None:
        try:
            with self._going_on() if isinstance(lost, MessageRejected | UpdateRefused) else nullcontext():
                super()._rejoin(lost)
        except MustRestart as restart:
            self.log.warning(restart.reason)
            self.left = True
            self._drop_engine()
            raise

    @contextmanager
    def _going_on(self) -> Iterator[None]:
        """Inside of ``with``, the worker joins again for a fault of its own. From a checkpoint, it would meet that again."""
        if not self.can_share:
            yield
            return
        applicant = self._remote.applicant
        standing, applicant.standing = applicant.standing, "goes on"
        try:
            yield
        finally:
            applicant.standing = standing

    def await_news(self, until: float) -> None:
        """Wait until there is news about a helper, or for the time ``until``."""
        host = self.host
        host.network.wait(lambda: bool(host.news), until)

    def _hand_in_model(self, engine: Leading) -> None:
        """Give the host the exact weights. The last steps go first with a short move, in case the worker is cut off."""
        if self.report.losses and engine.bits not in (None, Bits.DENSE):
            self.sending = "its last steps"
            self._publish(engine.bits)
            self._await_reply()
        weights = self.packers.buckets.tensors(self.x)
        if self.report.losses or engine.bits is not Bits.DENSE or not engine.has_published(weights):
            self.sending = "the rest of its updates"
            self._publish(Bits.DENSE, (), weights)
            self._await_reply()
        self.sending = ""

    # a helper

    def ask_job(self, opening: Opening, micro_batches: int) -> HelperJob | None:
        """Wait for a job in a pass. None: the pass is over, or `role` has changed, and `x` is the run's model.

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
        report, self.report = self.report, Progress()
        if evaluated or report.warnings:
            self.host.send(Progress(used=evaluated, warnings=report.warnings))
        engine = self.engine if isinstance(self.engine, Helping) else self._become_helper()
        engine.go_on()
        while True:
            answer = self._ask_now(AskJob(opening, micro_batches, engine.version, self.has_other_data))
            self.has_other_data |= answer.job is not None and answer.job.has_other_data
            self.failures = 0
            self.learn(answer.bulletin)
            self._follow(engine, answer)
            if self.choose_job is not None:
                answer.job = self.choose_job(opening, answer, self.now())
            is_idle = self.role is Role.HELPS and answer.job is None and not (answer.is_over or answer.bulletin.refused)
            answer.bulletin.waits |= is_idle and self.conduct.is_stopped()
            if answer.bulletin.waits or not is_idle:
                return answer

    def _become_helper(self) -> Helping:
        version, x = self.held() or (None, self.x)
        mirror, coder = self._new_coder(x)
        del x
        self._stand_at(self.method.moved(self.node.state, mirror.vector(), True))
        pages.trim()
        self.engine = Helping(self.host, self.packers, mirror, version, coder, self.conduct.system.event())
        return self.engine

    def _follow(self, engine: Helping, answer: Assignment) -> None:
        """Take the model that comes with an ``answer``. A helper that is released takes whole steps from there."""
        self.terms = self.terms._replace(step=self.node.step)
        if answer.has_model and self.role is not Role.HELPS:
            self._start_loop(self._remote.receive_model()(self._own_copy()))
        else:
            if answer.has_model:
                began, completed = self.now(), self._remote.receive_model()
                engine.load(lambda x: self._version_of(completed(x)))
                engine.downloaded += self.now() - began
            elif answer.job is None:
                engine.held()
            self._stand_at(self.method.moved(self.node.state, engine.mirror.vector(), True))
        self._begin_gradient()

    def follow_step(self, weights: Tensors) -> None:
        """After a job, give the script's ``weights`` the numbers that the main worker has after its step, unless these
        do not come. A lost connection shows with the next request."""
        engine, until = self.engine, self.now() + STEP_PATIENCE
        if not isinstance(engine, Helping) or self.left or self.host.lost is not None:
            return
        with self.lock, self.waiting(), suppress(LinkLost):
            is_over = False
            while not engine.has_stepped(0.0 if is_over else TICK):
                if is_over:
                    return
                is_over = self.conduct.is_stopped() or self._ask_now(AskMove()).is_over
                if self.now() > until:
                    self.log.warning(
                        f"worker {self.terms.worker} reads its weights after a step, and has waited {STEP_PATIENCE:g} s "
                        "for worker 0 to take that step: it goes on with those from before"
                    )
                    return
            engine.write(weights)

    def decline(self, job: HelperJob, problem: InputProblem | None = None) -> None:
        """Give a job back before it has begun."""
        with self.lock:
            self.host.send(f.JobDone(job.number, Timing({}), problem=problem))

    def end_job(self, engine: Helping, done: f.JobDone) -> None:
        """See `Helping.end`."""
        engine.end(done)
        if engine is self.engine:
            self.conduct.after_step(self)
