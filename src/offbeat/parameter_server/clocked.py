"""The worker of a `ClockedMethod`, and the interface of its engines.

The worker has the connection, the leases, and the point of the next gradient. Its *engine* decides how steps reach the
run: there is one for whole steps, one that leads shared steps, and one that helps with them. Only the first runs the
method. Under the other two, the worker is *detached*: it has dropped the method's state, and steps as it would alone.
"""

import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext

from torch import Tensor

from ..core.clocked import Ahead, ClockedMethod
from ..core.descent import Tempo
from ..core.loops import Loop, loop
from ..core.method import Message, Method
from ..core.tree import leaves
from ..errors import Diverged, LinkLost, MessageRejected, MustRestart, UpdateRefused
from ..kernels import pages
from ..runtime.protocol.accounts.jobs import Role
from ..runtime.protocol.accounts.minibatches import Opening
from ..runtime.protocol.accounts.requests import AskCheckpoint, Bulletin, CheckpointTerms, Grant, LeaseRequest
from ..runtime.protocol.wire.frames import Progress
from ..runtime.worker.driver import Conduct, Driver, Farewell, Terms
from ..runtime.worker.host_link import HostLink
from ..runtime.worker.lease_book import Stage, Ticket
from .exchange import Exchange, RemoteServer, own_copy
from .worker import Worker

LONG = 1_000_000
"""Bytes of a last message from which the log announces it."""
WITHOUT_ROUNDS = Ahead(rest=0, exchange=0, round=32, pace=1.0)
"""A worker whose steps no round interrupts leases the minibatches for a part of such a round at once."""


class Engine(ABC):
    """One way in which a worker takes part in its run. Only that worker calls these methods, in the script's thread,
    and any of them may raise `LinkLost`. An engine does not keep its worker alive."""

    owns_model = False
    """Whether the run's model is this worker's, so that any edit of it counts."""

    def before_step(self) -> None:
        """Is called before the worker's loop gets a gradient."""
        return

    def after_step(self, is_finite: bool) -> None:
        """Is called once the loop has used that gradient, which was 0 unless the script's ``is_finite``."""
        return

    @abstractmethod
    def update(self) -> None:
        """Make the worker's parameters the model that the run would ship now."""

    @abstractmethod
    def held(self) -> tuple[int, Tensor] | None:
        """The version of the host's model that this worker has, and its vector [d]; None if it has none."""

    @abstractmethod
    def copy_of(self, version: int | None) -> Tensor | None:
        """See `Driver.copy_of`."""

    @abstractmethod
    def hand_in(self) -> None:
        """Send all that the run lacks of this worker."""

    def take_reply(self) -> tuple[Message, Grant]:
        """Wait for the answer to the engine's last message: the method's reply if it has one, and further leases."""
        return None, Grant()

    def ahead(self) -> Ahead:
        """The steps for which the worker needs minibatches."""
        return WITHOUT_ROUNDS

    def deferred(self) -> list[Tensor]:
        """See `Driver.deferred`."""
        return []

    def kept(self, x: Tensor) -> Tensor:
        """``x`` [d], which was computed from the `held` model, in a form that no longer changes."""
        return own_copy(x)

    def note_edit(self) -> None:
        """Record that the script has changed the weights."""
        return

    def would_flush(self, is_read: bool) -> bool:
        """See `Driver.would_flush`."""
        return False

    def flush(self, is_read: bool) -> None:
        """See `Driver.flush`."""
        return

    def close(self) -> None:
        """End the engine's threads. `held` still works."""
        return


class ClockedWorker(Worker):
    """Runs a `ClockedMethod` with an `Engine`. Each incarnation begins with one that ``first_engine`` makes, which runs the
    method's loop. That loop has no state, so it can be replaced at any gradient."""

    method: ClockedMethod
    engine: Engine

    def __init__(
        self,
        exchange: Exchange,
        terms: Terms,
        log: logging.Logger,
        adapt: Callable[[Method], Method],
        conduct: Conduct,
        first_engine: Callable[[ClockedWorker], Engine],
    ) -> None:
        self.role = Role.STEPS
        """The last `Bulletin.role`, by which the script's loop and the engine are chosen. A helper stays one."""
        self.wants_checkpoint = False  # and its `Bulletin.wants_checkpoint`
        self._first_engine = first_engine
        self._per_step = 1  # minibatches in the last step
        self._answered = 0  # the last incarnation that has had a reply to a message, by its `joins`
        self._lone_tempo = Tempo()  # while the worker is detached
        self.engine = first_engine(self)
        super().__init__(exchange, terms, log, adapt, conduct)

    def _begin_incarnation(self, terms: Terms) -> None:
        self._reset_engine()
        super()._begin_incarnation(terms)

    def learn(self, bulletin: Bulletin) -> None:
        super().learn(bulletin)
        is_helper = self.role in (Role.CALLED, Role.HELPS)
        # a host that has been restarted says `Role.STEPS` until it hears from the main worker
        if bulletin.role is not None and not (is_helper and bulletin.role is Role.STEPS):
            self.role = bulletin.role
            self.wants_checkpoint = bulletin.wants_checkpoint

    @property
    def adds_to_model(self) -> bool:
        return self.role is not Role.HELPS

    @property
    def owns_run(self) -> bool:
        return self.role is Role.LEADS

    # changing the engine

    def detach(self, engine: Callable[[], Engine]) -> None:
        """Drop the method's state, and take the ``engine``. That is made last, when the state's memory is free."""
        state = self.method.detached(self.node.state)
        self._lone_tempo = self.method.tempo(state)
        self.node.method, self.node.state = self.method.alone(state)
        self.run_loop(loop(self.node.method, self.node))
        pages.trim()
        self.engine = engine()

    def _reset_engine(self) -> None:
        self.engine.close()
        self.engine = self._first_engine(self)

    def run_loop(self, new: Loop) -> None:
        """Replace the loop, which waits for a gradient, and run the new one until it does."""
        self.loop = new
        self._run_to_gradient(next(new))

    def move_to(self, x: Tensor) -> None:
        """Take the next gradient at ``x`` [d]."""
        Driver.accept_edit(self, x, None)

    def model_in(self, reply: Message) -> tuple[int, Tensor]:
        """The version and the vector [d] of the model in a server's first ``reply``."""
        held = self.method.held(self.method.following(self.node.state, reply))
        assert held is not None
        return held

    # what the engine of whole steps uses

    def use_early_reply(self) -> None:
        """Add a reply that has arrived before the loop has asked for it."""
        if self._early_reply is not None:
            self.node.state, self._early_reply = self.method.arrived(self.node.state, self._early_reply), None

    def send_last_messages(self) -> None:
        """Send the method's `last_messages`, unless the server has no state for this worker."""
        if self.adds_to_model:
            self.use_early_reply()
            super()._hand_in()

    def copy_of_state(self, version: int | None) -> Tensor | None:
        """`copy_of`, from the method's state."""
        return super().copy_of(version)

    def recover_from(self, lost: LinkLost) -> None:
        """Join again after a lost connection. That also replaces the engine."""
        self._rejoin(lost)

    # what the engines of shared steps use

    @property
    def host(self) -> HostLink:
        return self.remote.host

    @property
    def unsent(self) -> int:
        """The number of steps since the last message."""
        return len(self.report.losses)

    def take_steps(self) -> tuple[int, Progress]:
        """The steps before the `unsent` ones, and the report on those, for a message whose `grant` is then awaited."""
        report = self.take_report()
        report.load = self.meter.read(self.node.step)
        self.unanswered = len(report.losses)
        return self.node.step - self.unanswered, report

    def grant(self) -> Grant:
        """Wait for the answer to that message."""
        return self.remote.grant()

    def note_sending(self, what: str) -> None:
        """Set `sending`."""
        self.sending = what

    def minibatches_in(self, steps: int) -> float:
        """How many of the run's minibatches this worker uses in this many ``steps``."""
        return steps * (self.book.per_step or self._per_step)

    @property
    def can_share(self) -> bool:
        """Whether its host is another process."""
        return isinstance(self.exchange, RemoteServer)

    @property
    def remote(self) -> RemoteServer:
        assert isinstance(self.exchange, RemoteServer)
        return self.exchange

    # steps

    def _use_gradient(self, g: Tensor, is_finite: bool) -> None:
        try:
            g = self._finite_or_zero(g, is_finite)
        except Diverged as diverged:
            if not self._reload_after(diverged):
                raise
            return
        self._per_step = max(1, len(self.book.stepped))
        engine = self.engine
        engine.before_step()
        self._run_to_gradient(self._send(g))
        if engine is self.engine:  # else the worker has joined again
            engine.after_step(is_finite)

    def _reload_after(self, diverged: Diverged) -> bool:
        """Let the server decide on a divergence. Returns whether the worker has joined again."""
        try:
            self.await_reply()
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
        reply, grant = self.engine.take_reply()
        self.commit(grant)
        return reply

    # the script's optimizer and model

    def tempo(self, keeps_momentum: bool) -> Tempo:
        if self.node.method is not self.method:
            return self._lone_tempo
        tempo = self.method.tempo(self.node.state)
        if keeps_momentum:
            self.node.state = self.method.unshortened(self.node.state)
        return tempo

    def deferred(self) -> list[Tensor]:
        return self.engine.deferred()

    @property
    def needs_step_for_edit(self) -> bool:
        return False

    def master(self) -> Tensor:
        if self.left:
            return super().master()
        with self.waiting():  # a download would lack the steps of this round
            self.engine.update()
        return self.x

    def accept_edit(self, x: Tensor, before: Tensor | None) -> bool:
        self.engine.note_edit()
        if self.engine.owns_model or self.owns_run:
            return Driver.accept_edit(self, x, before)
        if self.adds_to_model:
            return super().accept_edit(x, before)
        self.move_to(x)  # it lasts until the next job
        return True

    def would_flush(self, is_read: bool) -> bool:
        return not self.left and self.engine.would_flush(is_read)

    def flush(self, is_read: bool) -> None:
        if self.would_flush(is_read):
            with self.waiting():
                self.engine.flush(is_read)

    def held(self) -> tuple[int, Tensor] | None:
        return self.engine.held()

    def caught_up(self, host: HostLink) -> Tensor | None:
        held = self.held()
        x = None if held is None else self.exchange.caught_up(host, *held)
        return None if x is None else self.engine.kept(x)

    def copy_of(self, version: int | None) -> Tensor | None:
        return self.engine.copy_of(version)

    # leases

    def _fetch_leases(self, request: LeaseRequest) -> Grant:
        ahead = self.engine.ahead()
        rest = max(
            1, math.ceil(self.minibatches_in(max(ahead.rest, ahead.round // 4)))
        )  # it may be faster than planned
        grant = self.ask_now(self._reserve(rest, request.opening))  # those of the round, in one round trip
        return grant if grant.leases or grant.bulletin.refused else self.ask_now(request)

    def _next_leases(self) -> LeaseRequest:
        """The request for the leases that last until the reply after the next one.

        No lease can arrive between a message and its reply. So those for these steps are fetched before the message.
        """
        if not self.book.wants_reserve:
            return super()._next_leases()
        ahead, book = self.engine.ahead(), self.book
        exchange = math.ceil(self.minibatches_in(ahead.exchange))
        if 3 * book.undrawn < 2 * exchange:
            self._add_grant(self.exchange.ask(self._reserve(exchange - book.undrawn)))
        # after a short round the others would go stale, and keep it behind the run's place
        book.move(book.at(Stage.QUEUED)[exchange:], Stage.VOID)
        return self._reserve(math.ceil(self.minibatches_in(ahead.round)) + exchange - book.undrawn)

    @property
    def horizon(self) -> float:
        """The others may have been a round ahead of the run's model, and have trained on as this worker has. Its pace
        may be a poor guess, so it is believed only within another round."""
        (workers, last_round), own = self.run_round, self.book.uncommitted + 1
        pace = min(1.0, self.engine.ahead().pace * (self.book.per_step or 1))
        return last_round + min(own / pace, own * max(1, workers) + last_round)

    def _reserve(self, minibatches: int, opening: Opening | None = None) -> LeaseRequest:
        """A request for this many ``minibatches`` in advance, within this worker's share of its pass."""
        is_planned = self._answered == self.joins  # else its pace seems tiny, and its reserve would lie far ahead
        pace = self.engine.ahead().pace * (self.book.per_step or 1) if is_planned else 0.0
        return LeaseRequest(opening, minibatches, this_pass_only=True, ahead=True, pace=pace)

    # leaving

    @property
    def _hands_in(self) -> bool:
        return True  # the run of a task too, because it is simulated with its last messages

    def _leave(self, farewell: Farewell) -> None:
        try:
            super()._leave(farewell)
        finally:
            self.engine.close()  # what it holds may still spare a download of the result

    def _hand_in(self) -> None:
        self.engine.hand_in()

    def _push_last(self, msg: Message, report: Progress) -> None:
        if not report.losses and (size := sum(t.nbytes for t in leaves(msg))) >= LONG:
            self.log.info(f"worker {self.terms.worker} sends its error-feedback residual: {size / 1e6:,.0f} MB")
        super()._push_last(msg, report)

    # checkpoints, and going back

    def note_shared_step(self) -> None:
        """Record that the script has begun a shared step. From now on it cannot follow a run that goes back."""
        self.remote.applicant.standing = "cut off"

    def ask_checkpoint(self, spent: Sequence[Ticket], is_last: bool = False) -> CheckpointTerms:
        """Send `AskCheckpoint`, once the host has all steps. ``spent`` are the tickets that the last step has postponed.
        Unless it ``is_last``, the worker joins again if it must, and then gets no checkpoint."""
        spent, joins = [ticket for ticket in spent if ticket.stage is Stage.BEGUN], self.joins
        request = AskCheckpoint([ticket.lease for ticket in spent], is_last)

        def ask() -> CheckpointTerms:
            return self.ask_now(request) if joins == self.joins else CheckpointTerms()

        terms = ask() if is_last else self.after_reply(ask)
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
            self._reset_engine()
            raise

    @contextmanager
    def _going_on(self) -> Iterator[None]:
        """Inside of ``with``, the worker joins again for a fault of its own. From a checkpoint, it would meet that again."""
        if not self.can_share:
            yield
            return
        applicant = self.remote.applicant
        standing, applicant.standing = applicant.standing, "goes on"
        try:
            yield
        finally:
            applicant.standing = standing
