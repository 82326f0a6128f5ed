"""The worker of the automatic mode, whose method is a `ClockedMethod`, and the interface of its engines.

The worker has the connection, the leases, and the parameters for the next gradient. Its *engine* decides how steps
reach the run: there is one for whole steps, one that leads shared steps, and one that helps with them. So `whole_steps`
and `shared_steps` meet here, and neither imports the other.

Only the engine of whole steps runs the method. Under the other two, the worker is *detached*: it has dropped the
method's state, and steps as it would alone.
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
from ..runtime.worker.driver import Conduct, Driver, Terms
from ..runtime.worker.host_link import HostLink
from ..runtime.worker.lease_book import LeaseBook, Stage, Ticket
from ..runtime.worker.reports import Farewell
from .exchange import Exchange, RemoteServer, own_copy
from .worker import Worker

LONG = 1_000_000
"""The size in bytes from which the log announces a worker's last message."""
WITHOUT_ROUNDS = Ahead(rest=0, exchange=0, round=32, pace=1.0)
"""The forecast of an engine that has no rounds. It leases minibatches in batches, as if a round had 32 steps."""


class Engine(ABC):
    """One way in which a `ClockedWorker` takes part in its run: by whole steps, or by leading or helping shared ones.

    Only that worker calls these methods, in the script's thread, and any of them may raise `LinkLost`. An engine does
    not keep its worker alive.
    """

    owns_model = False
    """Whether this worker's model is the run's, so that any edit by the script counts."""

    def before_step(self) -> None:
        """Is called before the worker's loop gets a gradient."""
        return

    def after_step(self, is_finite: bool) -> None:
        """Is called once the loop has used that gradient. Unless it ``is_finite``, the loop got 0 in its place."""
        return

    @abstractmethod
    def update(self) -> None:
        """Exchange whatever is needed to make the worker's parameters the run's current global model."""

    @abstractmethod
    def held(self) -> tuple[int, Tensor] | None:
        """Return the version of the host's model that this worker has, and its vector [d]; None if it has none."""

    @abstractmethod
    def copy_of(self, version: int | None) -> Tensor | None:
        """Return a lasting copy [d] of that ``version`` of the host's model, if there is one: see `Driver.copy_of`."""

    @abstractmethod
    def hand_in(self) -> None:
        """Send the steps of this worker that the run does not have yet, and what compression has held back."""

    def take_reply(self) -> tuple[Message, Grant]:
        """Wait for the answer to the engine's last message. Returns the method's reply, if any, and further leases."""
        return None, Grant()

    def ahead(self) -> Ahead:
        """Return how many steps the worker expects to take next, so that it can lease their minibatches in advance."""
        return WITHOUT_ROUNDS

    def deferred(self) -> list[Tensor]:
        """Return the vectors that can be computed during the next step: see `Driver.deferred`."""
        return []

    def kept(self, x: Tensor) -> Tensor:
        """Return ``x`` [d], which was computed from the `held` model, in a form that later steps do not change."""
        return own_copy(x)

    def note_edit(self) -> None:
        """Record that the script has changed the weights."""
        return

    def would_flush(self, is_read: bool) -> bool:
        """Whether `flush` would exchange anything."""
        return False

    def flush(self, is_read: bool) -> None:
        """After a pass, exchange what compression has held back: see `Driver.flush`."""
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
    """The worker of a `ClockedMethod`. It leaves it to an `Engine` when and how its steps are sent.

    Each incarnation begins with the engine that ``first_engine`` makes, which runs the method's loop. `detach` replaces
    it if the run shares its steps. The loop keeps no state of its own, so it can be replaced whenever it waits for a
    gradient.
    """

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
        """Start afresh after joining, with the first engine."""
        self._reset_engine()
        super()._begin_incarnation(terms)

    # changing the engine

    def detach(self, engine: Callable[[], Engine]) -> None:
        """Drop the method's state, so that the worker steps as it would alone, and switch to another engine.

        ``engine`` makes that one. It is called last, when the memory of the state is free.
        """
        state = self.method.detached(self.node.state)
        self._lone_tempo = self.method.tempo(state)
        self.node.method, self.node.state = self.method.alone(state)
        self.run_loop(loop(self.node.method, self.node))
        pages.trim()
        self.engine = engine()

    def _reset_engine(self) -> None:
        """Close the current engine, and go back to the first one."""
        self.engine.close()
        self.engine = self._first_engine(self)

    def run_loop(self, new: Loop) -> None:
        """Replace the current loop, which waits for a gradient, and run the ``new`` one until it needs a gradient."""
        self.loop = new
        self._run_to_gradient(next(new))

    def move_to(self, x: Tensor) -> None:
        """Take the next gradient at ``x`` [d]."""
        Driver.accept_edit(self, x, None)

    def model_in(self, reply: Message) -> tuple[int, Tensor]:
        """Return the version and the vector [d] of the model in a server's first ``reply``."""
        held = self.method.held(self.method.following(self.node.state, reply))
        assert held is not None
        return held

    def use_early_reply(self) -> None:
        """Apply a reply to the method's state, if one has arrived before the loop has asked for it."""
        if self._early_reply is not None:
            self.node.state, self._early_reply = self.method.arrived(self.node.state, self._early_reply), None

    # what the engines of shared steps use

    @property
    def host(self) -> HostLink:
        """The connection to the host. Raises `LinkLost` if there is none."""
        return self.remote.host

    def grant(self) -> Grant:
        """Wait for the host's answer to a weight delta, which has further leases."""
        return self.remote.grant()

    @property
    def can_share(self) -> bool:
        """Whether the host is another process, which shared steps need."""
        return isinstance(self.exchange, RemoteServer)

    @property
    def remote(self) -> RemoteServer:
        """The worker's exchange, which must be one over the network: see `can_share`."""
        assert isinstance(self.exchange, RemoteServer)
        return self.exchange

    # steps

    def _use_gradient(self, g: Tensor, is_finite: bool) -> None:
        """Give the loop the gradient ``g`` [d], and let the engine act before and after that."""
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
        """Tell the server that this worker has ``diverged``, so that it can decide whether a fresh model would help.

        Returns:
            Whether the worker has joined again, and can go on.
        """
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
        """Send a message, and let another thread decode its reply as that arrives."""
        self.exchange.unpack_next(self.method.reply_unpacker(self.node.state, msg))
        super()._push(msg, request)

    def _take_reply(self) -> Message:
        """Wait for the answer to the engine's last message, `commit` that message, and return the reply."""
        self.planner.has_plan = True
        reply, grant = self.engine.take_reply()
        self.commit(grant)
        return reply

    # the script's optimizer and model

    def tempo(self, keeps_momentum: bool) -> Tempo:
        """See `Driver.tempo`. A detached worker keeps the tempo that it had when it dropped the method's state."""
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
        """Never, because the engines send an edit even if no step follows."""
        return False

    def master(self) -> Tensor:
        """Let the engine bring the worker's own parameters up to the run's global model, and return them."""
        if self.left:
            return super().master()
        with self.reporter.waiting():  # a download would lack the steps of this round
            self.engine.update()
        return self.x

    def accept_edit(self, x: Tensor, before: Tensor | None) -> bool:
        """See `Driver.accept_edit`. The edit of a helper does not reach the run."""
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
        """Leave as any `Worker` does, and end the engine's threads."""
        try:
            super()._leave(farewell)
        finally:
            self.engine.close()  # what it holds may still spare a download of the result

    def _hand_in(self) -> None:
        self.engine.hand_in()

    def _push_last(self, msg: Message, report: Progress) -> None:
        """Send a last message. The log announces a large one that has no steps, since the user waits for it."""
        if not report.losses and (size := sum(t.nbytes for t in leaves(msg))) >= LONG:
            self.log.info(f"worker {self.terms.worker} sends its error-feedback residual: {size / 1e6:,.0f} MB")
        super()._push_last(msg, report)

    # checkpoints, and going back

    def ask_checkpoint(self, spent: Sequence[Ticket], is_last: bool = False) -> CheckpointTerms:
        """Ask the host for its part of a checkpoint, once it has all steps.

        Args:
            spent: The tickets that the last step has postponed. They count as committed if the host grants the
                checkpoint.
            is_last: Whether this is the checkpoint of a worker that leaves. Otherwise the worker joins again if the
                connection is lost, and then gets no checkpoint.
        """
        spent, joins = [ticket for ticket in spent if ticket.stage is Stage.BEGUN], self.joins
        request = AskCheckpoint([ticket.lease for ticket in spent], is_last)

        def ask() -> CheckpointTerms:
            return self.ask_now(request) if joins == self.joins else CheckpointTerms()

        terms = ask() if is_last else self.after_reply(ask)
        self.status.learn(terms.bulletin)
        self.book.move(spent if terms.name else (), Stage.COMMITTED)
        return terms

    def start_again(self, reason: str) -> None:
        """See `Driver.start_again`. The run does not go back to a checkpoint for that."""
        with self.exchange.going_on():
            super().start_again(reason)

    def rejoin(self, lost: LinkLost) -> None:
        """Join again, which also brings back the first engine.

        Raises:
            MustRestart: Only a new process of this worker can follow the run. This one counts as having left.
        """
        try:
            with self.exchange.going_on() if isinstance(lost, MessageRejected | UpdateRefused) else nullcontext():
                super().rejoin(lost)
            self.planner.has_plan = False
        except MustRestart as restart:
            self.log.warning(restart.reason)
            self.left = True
            self._reset_engine()
            raise
