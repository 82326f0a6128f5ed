"""The worker of a `ClockedMethod`: it ends its rounds by its own clock, and may train on during an exchange."""

from __future__ import annotations

import math

from torch import Tensor

from ...core.clocked import ClockedMethod
from ...core.descent import Tempo
from ...core.loops import Loop, flushing_loop, hurried_loop, returning_loop
from ...core.method import Message
from ...core.tree import leaves
from ...errors import Diverged, LinkLost
from ..protocol.accounts.minibatches import Opening
from ..protocol.accounts.requests import AskStandby, Grant, LeaseRequest, Noted
from ..protocol.wire.frames import Progress
from .lease_book import Stage
from .standalone import StandaloneServer
from .worker import Worker

LONG = 1_000_000
"""Bytes of a last message from which the log announces it."""


class ClockedWorker(Worker):
    """Runs the loop of a `ClockedMethod`. That loop has no state, so it is replaced whenever a round must end early."""

    method: ClockedMethod
    _per_step = 1  # minibatches in the last step
    _answered = 0  # the last incarnation that has had a reply to a message, by its `joins`

    # steps

    def _use_gradient(self, g: Tensor, is_finite: bool) -> None:
        try:
            g = self._finite_or_zero(g, is_finite)
        except Diverged as diverged:
            if not self._reload_after(diverged):
                raise
            return
        self._per_step, joins = max(1, len(self.book.stepped)), self.joins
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

    def _switch_to(self, loop: Loop) -> None:
        """Replace the loop, which waits for a gradient, and run the new one until it does."""
        self.loop = loop
        self._run_to_gradient(next(loop))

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
        return super()._take_reply()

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
            self._switch_to(hurried_loop(self.method, self.node))
        return self.x

    def would_flush(self, is_read: bool) -> bool:
        return not self.left and self.method.action(self.method.flushing(self.node.state, is_read)) == "push"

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
        """How many of the run's minibatches this worker uses in so many ``steps``."""
        return steps * (self.book.per_step or self._per_step)

    def _reserve(self, minibatches: int, opening: Opening | None = None) -> LeaseRequest:
        """A request for so many ``minibatches`` in advance, within this worker's share of its pass."""
        is_planned = self._answered == self.joins  # else its pace seems tiny, and its reserve would lie far ahead
        pace = self.method.ahead(self.node.state).pace * (self.book.per_step or 1) if is_planned else 0.0
        return LeaseRequest(opening, minibatches, this_pass_only=True, ahead=True, pace=pace)

    # leaving

    @property
    def _hands_in(self) -> bool:
        return True  # the run of a task too, because it is simulated with its last messages

    def _hand_in(self) -> None:
        if self._early_reply is not None:
            self.node.state, self._early_reply = self.method.arrived(self.node.state, self._early_reply), None
        super()._hand_in()

    def _push_last(self, msg: Message, report: Progress) -> None:
        if not report.losses and (size := sum(t.nbytes for t in leaves(msg))) >= LONG:
            self.log.info(f"worker {self.terms.worker} sends what compression has held back: {size / 1e6:,.0f} MB")
        super()._push_last(msg, report)
