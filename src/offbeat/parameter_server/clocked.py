"""The worker of a `ClockedMethod`, and the interface of its engines.

The worker has the connection, the leases, and the point of the next gradient. Its *engine* decides how steps reach the
run: there is one for whole steps, one that leads shared steps, and one that helps with them. Only the first runs the
method. Under the other two, the worker is *detached*: it has dropped the method's state, and steps as it would alone.
"""

import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import nullcontext

from torch import Tensor

from ..core.clocked import Ahead, ClockedMethod
from ..core.descent import Tempo
from ..core.loops import Loop, loop
from ..core.method import Message, Method
from ..core.tree import leaves
from ..errors import Diverged, LinkLost, MessageRejected, MustRestart, UpdateRefused
from ..kernels import pages
from ..runtime.protocol.accounts.minibatches import Opening, RunRound
from ..runtime.protocol.accounts.requests import AskCheckpoint, CheckpointTerms, Grant, LeaseRequest
from ..runtime.protocol.wire.frames import Progress
from ..runtime.worker.driver import Conduct, Driver, Farewell, Terms
from ..runtime.worker.host_link import HostLink
from ..runtime.worker.lease_book import LeaseBook, Stage, Ticket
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


class LeasePlanner:
    """Works out how many minibatches a worker must lease in advance, so that it never waits for one during a round.

    An `Engine` says in an `Ahead` how many *steps* are coming. This converts steps into minibatches.
    """

    def __init__(self, book: LeaseBook) -> None:
        self._book = book
        self._per_step = 1  # minibatches in the last step
        self.has_plan = False
        """Whether the server has replied in this incarnation. Before that, `Ahead.pace` is far too small."""

    def note_step(self) -> None:
        """Record how many minibatches the last step has used. The next steps are expected to use as many."""
        self._per_step = max(1, len(self._book.stepped))

    def minibatches_in(self, steps: int) -> float:
        """Return how many of the run's minibatches this worker uses in this many ``steps``."""
        return steps * (self._book.per_step or self._per_step)

    def request(self, minibatches: int, ahead: Ahead, opening: Opening | None = None) -> LeaseRequest:
        """Return a request for this many ``minibatches`` in advance, within this worker's share of its pass."""
        pace = ahead.pace * (self._book.per_step or 1) if self.has_plan else 0.0  # else the leases would lie far ahead
        return LeaseRequest(opening, minibatches, this_pass_only=True, ahead=True, pace=pace)

    def horizon(self, ahead: Ahead, run_round: RunRound) -> float:
        """Estimate `Driver.horizon`.

        The other workers may have been a round ahead of the run's model, and have trained on as this worker has. Its
        pace may be a poor guess, so the estimate that follows from the pace is believed only within another round.
        """
        (workers, last_round), own = run_round, self._book.uncommitted + 1
        pace = min(1.0, ahead.pace * (self._book.per_step or 1))
        return last_round + min(own / pace, own * max(1, workers) + last_round)


class ClockedWorker(Worker):
    """Runs a `ClockedMethod` with an `Engine`. Each incarnation begins with one that ``first_engine`` makes, which runs the
    method's loop. That loop has no state, so it can be replaced at any gradient."""

    method: ClockedMethod
    engine: Engine
    is_clocked = True

    def __init__(
        self,
        exchange: Exchange,
        terms: Terms,
        log: logging.Logger,
        adapt: Callable[[Method], Method],
        conduct: Conduct,
        first_engine: Callable[[ClockedWorker], Engine],
    ) -> None:
        self._first_engine = first_engine
        self._lone_tempo = Tempo()  # while the worker is detached
        self.engine = first_engine(self)
        # the worker of a task hands in too, because its run is simulated with the last messages
        super().__init__(exchange, terms, log, adapt, conduct._replace(hands_in=True))
        self.planner = LeasePlanner(self.book)

    def _begin_incarnation(self, terms: Terms) -> None:
        self._reset_engine()
        super()._begin_incarnation(terms)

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

    def use_early_reply(self) -> None:
        """Add a reply that has arrived before the loop has asked for it."""
        if self._early_reply is not None:
            self.node.state, self._early_reply = self.method.arrived(self.node.state, self._early_reply), None

    # what the engines of shared steps use

    @property
    def host(self) -> HostLink:
        return self.remote.host

    def grant(self) -> Grant:
        """Wait for the answer to that message."""
        return self.remote.grant()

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
            g = self.faults.screen_gradient(g, is_finite, self.terms.worker, self.node.gradient)
        except Diverged as diverged:
            if not self._reload_after(diverged):
                raise
            return
        self.planner.note_step()
        engine = self.engine
        engine.before_step()
        self._run_to_gradient(self._send(g))
        if engine is self.engine:  # else the worker has joined again
            engine.after_step(is_finite)

    def _reload_after(self, diverged: Diverged) -> bool:
        """Let the server decide on a divergence. Returns whether the worker has joined again."""
        try:
            self.await_reply()
            problem = f"{self.faults.nonfinite} gradients in a row were not finite"
            self.exchange.report_divergence(problem, diverged.step, Progress(failed=self.book.take(Stage.FAILED)))
            return False
        except LinkLost as lost:
            self.rejoin(lost)
        self.faults.nonfinite = 0
        return True

    def _push(self, msg: Message, request: LeaseRequest) -> None:
        self.exchange.unpack_next(self.method.reply_unpacker(self.node.state, msg))
        super()._push(msg, request)

    def _take_reply(self) -> Message:
        self.planner.has_plan = True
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
        with self.reporter.waiting():  # a download would lack the steps of this round
            self.engine.update()
        return self.x

    def accept_edit(self, x: Tensor, before: Tensor | None) -> bool:
        self.engine.note_edit()
        if self.engine.owns_model or self.status.owns_run:
            return Driver.accept_edit(self, x, before)
        if self.status.adds_to_model:
            return super().accept_edit(x, before)
        self.move_to(x)  # it lasts until the next job
        return True

    def would_flush(self, is_read: bool) -> bool:
        return not self.left and self.engine.would_flush(is_read)

    def flush(self, is_read: bool) -> None:
        if self.would_flush(is_read):
            with self.reporter.waiting():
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
        """Ask for the minibatches of the rest of the round in one round trip, or failing that for just ``request``."""
        ahead = self.engine.ahead()
        steps = max(ahead.rest, ahead.round // 4)  # the worker may be faster than planned
        count = max(1, math.ceil(self.planner.minibatches_in(steps)))
        grant = self.ask_now(self.planner.request(count, ahead, request.opening))
        return grant if grant.leases or grant.bulletin.refused else self.ask_now(request)

    def _next_leases(self) -> LeaseRequest:
        """Return the request for the leases that last until the reply after the next one.

        No lease can arrive between a message and its reply. So those for these steps are fetched before the message.
        """
        if not self.book.wants_reserve:
            return super()._next_leases()
        ahead, book, planner = self.engine.ahead(), self.book, self.planner
        exchange = math.ceil(planner.minibatches_in(ahead.exchange))
        if 3 * book.undrawn < 2 * exchange:
            self._add_grant(self.exchange.ask(planner.request(exchange - book.undrawn, ahead)))
        # after a short round the others would go stale, and keep it behind the run's place
        book.move(book.at(Stage.QUEUED)[exchange:], Stage.VOID)
        return planner.request(math.ceil(planner.minibatches_in(ahead.round)) + exchange - book.undrawn, ahead)

    @property
    def horizon(self) -> float:
        return self.planner.horizon(self.engine.ahead(), self.status.run_round)

    # leaving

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

    def ask_checkpoint(self, spent: Sequence[Ticket], is_last: bool = False) -> CheckpointTerms:
        """Send `AskCheckpoint`, once the host has all steps. ``spent`` are the tickets that the last step has postponed.
        Unless it ``is_last``, the worker joins again if it must, and then gets no checkpoint."""
        spent, joins = [ticket for ticket in spent if ticket.stage is Stage.BEGUN], self.joins
        request = AskCheckpoint([ticket.lease for ticket in spent], is_last)

        def ask() -> CheckpointTerms:
            return self.ask_now(request) if joins == self.joins else CheckpointTerms()

        terms = ask() if is_last else self.after_reply(ask)
        self.status.learn(terms.bulletin)
        self.book.move(spent if terms.name else (), Stage.COMMITTED)
        return terms

    def start_again(self, reason: str) -> None:
        with self.exchange.going_on():
            super().start_again(reason)

    def rejoin(self, lost: LinkLost) -> None:
        try:
            with self.exchange.going_on() if isinstance(lost, MessageRejected | UpdateRefused) else nullcontext():
                super().rejoin(lost)
            self.planner.has_plan = False
        except MustRestart as restart:
            self.log.warning(restart.reason)
            self.left = True
            self._reset_engine()
            raise
