"""The worker of a method with a server: it runs the method's loop, and exchanges messages with the server.

The package's docstring follows one gradient through this module. Begin with `Worker.step`.
"""

import logging
import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import SupportsFloat, cast

from torch import Tensor

from ..core.compression import Malformed
from ..core.loops import Ask, Collect, Gradient, Loop, Node, Post, Request, loop, unsent_messages
from ..core.method import GradientServer, Message, Method, ServerMethod
from ..core.tree import finite
from ..errors import LinkLost, UpdateRefused
from ..runtime.protocol.accounts.requests import (
    Grant,
    Handback,
    HostRequest,
    LeaseRequest,
    NoteText,
    Response,
    WriteNote,
)
from ..runtime.protocol.wire.frames import Progress
from ..runtime.worker.driver import PLAIN, Conduct, Driver, Terms, lasting_copy
from ..runtime.worker.host_link import HostLink
from ..runtime.worker.lease_book import Stage
from ..runtime.worker.reports import NO_REMARKS, Farewell, Remarks
from .exchange import Exchange, own_copy
from .standalone import StandaloneServer


class Worker(Driver):
    """Runs the loop of a `ServerMethod`, and answers its requests through an `Exchange`.

    The loop sends a message in one of two ways. With `Ask` it waits for the reply. With `Post` it trains on, and gets
    the reply by a later `Collect`. At most one message is unanswered, and a request to the host waits for its reply
    first.
    """

    def __init__(
        self,
        exchange: Exchange,
        terms: Terms,
        log: logging.Logger,
        adapt: Callable[[Method], Method] = lambda method: method,
        conduct: Conduct = PLAIN,
    ) -> None:
        """Start the method's loop, and run it up to its first gradient.

        Args:
            exchange: The way to the server. It has joined already.
            terms: What its `Exchange.join` has returned.
            log: The worker's log.
            adapt: Puts this worker's own optimizer into the run's method. Raises ``ValueError`` if that is impossible.
            conduct: The caller's options and callbacks.
        """
        super().__init__(log, conduct)
        self.exchange, self.adapt = exchange, adapt
        self.unanswered: int | None = None  # gradients in the message whose reply is awaited; None: there is none
        self._notes: list[WriteNote] = []  # notes that wait until the exchange is over
        self._early_reply: Message = None  # a reply that has arrived before the loop asked for it
        try:
            self._begin_incarnation(terms)
        except ValueError:  # the script's optimizer does not fit the run's method
            exchange.leave(False, Progress())
            raise
        self.reporter.start_clock()

    def _begin_incarnation(self, terms: Terms) -> None:
        """Start afresh after joining, from the server's first reply, which is in ``terms``."""
        self.joins += 1
        self.terms = terms._replace(reply=None)
        method = self.adapt(terms.method)
        assert isinstance(method, ServerMethod)
        self.method, self.may_pause = method, not method.gated
        self._start_loop(terms.reply)
        self._begin_anew()
        self.unanswered = self._early_reply = None

    def _start_loop(self, reply: Message) -> None:
        """Start the method's loop at the server's first ``reply``, and run it up to the first gradient."""
        terms = self.terms
        self.node = Node(terms.worker, self.method, self.method.init(reply), terms.step, seed=terms.seed)
        self.loop: Loop = loop(self.method, self.node)
        request = next(self.loop)
        assert isinstance(request, Gradient)
        self.request = request

    def accept_edit(self, x: Tensor, before: Tensor | None) -> bool:
        """See `Driver.accept_edit`.

        Before the first step, only a worker with a server of its own can accept an edit.
        """
        if self.node.step:
            return super().accept_edit(x, before)
        if not isinstance(self.exchange, StandaloneServer):
            return False  # the initial weights belong to the run, and other workers may have received them already
        self._start_loop(self.exchange.offer_initial(x))
        return True

    @property
    def needs_step_for_edit(self) -> bool:
        """True if all steps are sent. Otherwise an edit travels with the message that is still to come."""
        return self.request.free

    @property
    def may_leave(self) -> bool:
        """Always true, because the worker can send an unfinished round as it leaves."""
        return True

    def offer_initial(self, x: Tensor) -> bool:
        """See `Driver.offer_initial`. The server answers with a new first reply, from which the loop starts again."""
        reply = self._retry(lambda: self.exchange.offer_initial(x))
        if reply is not None:
            self._start_loop(reply)
        return reply is not None

    def ask[A: Response](self, request: HostRequest[A]) -> A:
        """See `Driver.ask`.

        It waits for an outstanding reply first, except that a note is queued until that has arrived.
        """
        if isinstance(request, WriteNote) and not request.keeps_earlier and self.unanswered is not None:
            self._notes.append(request)  # the worker is to compute during the exchange, and needs no answer
            return cast(A, NoteText(request.text))
        return self.after_reply(lambda: self.ask_now(request))

    def _lease(self, request: LeaseRequest) -> Grant:
        """Ask for minibatches, unless the outstanding reply brings some."""
        return self.after_reply(lambda: Grant() if self.book.undrawn else self._fetch_leases(request))

    def _fetch_leases(self, request: LeaseRequest) -> Grant:
        """Ask for minibatches, now that it is certain that none is on its way."""
        return self.ask_now(request)

    def ask_now[A: Response](self, request: HostRequest[A]) -> A:
        """Send a request with the worker's `Handback`, and return the answer. No reply may be outstanding.

        Unlike `ask`, this raises `LinkLost`, and does not join again.
        """
        return self.exchange.ask(request.carrying(self.book.take_handback()))

    def after_reply[T](self, call: Callable[[], T]) -> T:
        """Wait for an outstanding reply, and then return the result of ``call``. The time counts as waiting.

        If the connection is lost, the worker joins again and repeats the call.
        """

        def attempt() -> T:
            self.await_reply()
            return call()

        with self.reporter.waiting():
            return self._retry(attempt)

    def exclusive(self) -> AbstractContextManager[None]:
        """See `Driver.exclusive`. It keeps the network's threads out."""
        return self.exchange.exclusive()

    def await_reply(self) -> None:
        """Wait for the reply to the last message, if the worker has continued without it. Then send the queued notes.

        The reply is kept until the loop asks for it.
        """
        if self.unanswered is not None:
            self._early_reply = self._take_reply()
        while self._notes:
            if warning := self.exchange.ask(self._notes[0]).bulletin.warning:
                self.log.warning(warning)
            del self._notes[0]

    def _take_reply(self) -> Message:
        """Wait for the reply to the last message, `commit` that message, and return the reply."""
        reply, grant = self.exchange.reply()
        self.commit(grant)
        return reply

    def commit(self, grant: Grant) -> None:
        """Record that the server has accepted the last message, and queue the leases of the ``grant`` in its answer."""
        self.unanswered = None
        self.faults.lost_connections = 0
        self.book.advance(Stage.SENT, Stage.COMMITTED)
        if isinstance(self.method, GradientServer):
            self.faults.nonfinite = 0
        self._add_grant(grant)

    def step(self, g: Tensor, loss: SupportsFloat, remarks: Remarks = NO_REMARKS) -> None:
        """See `Driver.step`. A `GradientServer` checks each gradient at the server, so its worker does not."""
        is_finite = isinstance(self.method, GradientServer) or finite(g)
        self.reporter.end_gradient(loss, remarks)
        self.exchange.note_step()
        self.book.step()
        self._use_gradient(g, is_finite)
        self.begin_gradient()

    def _use_gradient(self, g: Tensor, is_finite: bool) -> None:
        """Give the loop the gradient ``g`` [d], and run it up to the next one."""
        if not isinstance(self.method, GradientServer):  # else the server checks the gradient
            g = self.faults.screen_gradient(g, is_finite, self.terms.worker, self.node.gradient)
        self._run_to_gradient(self._send(g))

    def _run_to_gradient(self, request: Request) -> None:
        """Answer ``request`` and the following ones, until the loop needs a gradient.

        If the connection is lost meanwhile, the worker joins again, with a new loop that waits for its first gradient.
        """
        try:
            while not isinstance(request, Gradient):
                request = self._send(self._answer(request))
        except LinkLost as lost:
            self.rejoin(lost)
        except Malformed as error:
            self.rejoin(LinkLost(f"the server sends {error}"))
        else:
            self.request = request

    def _send(self, answer: Message) -> Request:
        """Give the loop the ``answer`` to its last request, and return its next one.

        If that is a `Post`, the time went into encoding a message, and is reported as `Progress.coding`.
        """
        began = self.now()
        request = self.loop.send(answer)
        self.reporter.report.coding += self.now() - began if isinstance(request, Post) else 0.0
        return request

    def _answer(self, request: Request) -> Message:
        """Carry out an `Ask`, a `Post` or a `Collect` of the loop. Returns the server's reply, if there is one yet."""
        if isinstance(request, Collect):
            if not request.wait and self.unanswered is not None and self.exchange.would_wait():
                self.reporter.report.overdue.append(self.reporter.unsent - 1)
                return None
            self.await_reply()
            reply, self._early_reply, self.exchanges = self._early_reply, None, self.exchanges + 1
            return reply
        assert isinstance(request, Ask | Post)
        self.exchanges += 1
        self._push(request.msg, self._next_leases())
        return None if isinstance(request, Post) else self._take_reply()

    def _push(self, msg: Message, request: LeaseRequest) -> None:
        """Send a message, with the report on its gradients and a ``request`` for the next leases."""
        _, report = self.take_steps()
        self.exchange.push(msg, report, request.carrying(Handback(self.book.take(Stage.VOID))))

    def take_steps(self) -> tuple[int, Progress]:
        """Take the unsent steps for a message, whose answer is awaited from now on.

        Returns:
            The number of the worker's steps before these, and the report on these.
        """
        report = self.reporter.take_report()
        report.load = self.reporter.meter.read(self.node.step)
        self.unanswered = len(report.losses)
        return self.node.step - self.unanswered, report

    def _next_leases(self) -> LeaseRequest:
        """Return the request for further minibatches that goes with the next message."""
        count = self._reserve_leases() if self.book.wants_reserve else 0
        return LeaseRequest(
            minibatches=count, this_pass_only=True, ahead=self.method.late > 0 and self.method.overtime > 0
        )

    def _reserve_leases(self) -> int:
        """Get the leases for the steps during the next exchange. Returns how many to request with its message.

        Leases arrive with replies, so those for one exchange come with the reply before. They are requested at once
        if most are missing, as in the first exchange of a pass, in which the worker would otherwise wait.
        """
        method, used, steps = self.method, max(1, len(self.book.at(Stage.STEPPED))), self.reporter.unsent
        if not method.late:
            return used
        reserve = math.ceil(used / steps) * (min(method.late, steps) + method.overtime)
        if method.overtime and 2 * self.book.undrawn < reserve:
            request = LeaseRequest(minibatches=reserve - self.book.undrawn, this_pass_only=True, ahead=True)
            self.book.add(self.exchange.ask(request).leases)
        return max(0, used + reserve - self.book.undrawn)

    def master(self) -> Tensor:
        """Download the run's global model [d] from the server."""

        def call() -> Tensor:
            self.await_reply()
            self.exchange.hold(self.held())
            return self.exchange.master()

        return self._retry(call)

    def held(self) -> tuple[int, Tensor] | None:
        """Return the version of the server's model that this worker has, and its vector [d]; None if it has none.

        The server can then send only the changes since that version: see `ServerMethod.held`.
        """
        return self.method.held(self.node.state)

    def copy_of(self, version: int | None) -> Tensor | None:
        """See `Driver.copy_of`. The only version of the server's model that is available is the `held` one."""
        held = (None, self.x) if version is None else self.held()
        if held is None or held[0] != version:
            return None
        with self.exclusive():
            return lasting_copy(held[1])

    def caught_up(self, host: HostLink) -> Tensor | None:
        """See `Driver.caught_up`."""
        held = self.held()
        x = None if held is None else self.exchange.caught_up(host, *held)
        return None if x is None else own_copy(x)

    def _leave(self, farewell: Farewell) -> None:
        """Send the last steps and leave.

        If the connection is lost before the server knows that this worker is done, it joins again to report that.
        """
        done, sends = farewell.done, farewell.sends
        acknowledged = self.node.step - self.reporter.unsent - (self.unanswered or 0)  # gradients at the server
        while True:
            try:
                if sends:  # else an exception may have ended the wait for it
                    self.await_reply()
                # a skipped step is complete; one that has raised `Diverged`, or that a server has refused, is not
                allowed = 0 if isinstance(self.method, GradientServer) else self.conduct.max_nonfinite
                if sends and self.faults.nonfinite <= allowed:
                    self._hand_in()
                    farewell.after_hand_in()
                last = Progress(warnings=self.reporter.report.warnings)
                last.used = self.reporter.take_report().used if done and sends else []
                self.reporter.complete_last_report(last, farewell._replace(done=done))
                self.exchange.leave(done, last, farewell.values)
                return
            except LinkLost as lost:
                # a `MessageRejected` would be counted as a failed step
                if done and self._rejoin_to_leave(LinkLost(str(lost))):
                    done = self.node.step > 0 or not acknowledged  # else the run has begun anew, without them
                    continue
                self.log.warning(f"{lost}, while this worker was leaving")
                self.exchange.leave(False, Progress())
                return

    def _hand_in(self) -> None:
        """Before leaving, send all that the run lacks of this worker. A `ClockedWorker` lets its engine do that."""
        self.send_last_messages()

    def send_last_messages(self) -> None:
        """Send the steps that the server does not have yet, and what compression has held back."""
        method, node = self.method, self.node
        hands_in = self.conduct.hands_in and method.hands_in and node.step > self.terms.step
        for msg in unsent_messages(method, node, self.request.free, hands_in):
            report = self.reporter.take_report()
            report.handed_in = hands_in
            self.sending = "its last steps" if report.losses else "the rest of its updates"
            self._push_last(msg, report)
            del msg
            self.exchange.wait_until_sent()
        self.sending = ""

    def _push_last(self, msg: Message, report: Progress) -> None:
        """Send one of the worker's last messages, which get no reply."""
        self.exchange.push(msg, report, None)

    def rejoin(self, lost: LinkLost) -> None:
        """Join again, as a new incarnation that starts from the server's model."""
        count, self.unanswered = self.reporter.unsent + (self.unanswered or 0), None
        try:
            cost = f" (this worker loses {count} step{'s' * (count > 1)})" if count else ""
            self.faults.prepare_rejoin(lost, self.terms.worker, f"reconnecting{cost}")
        except LinkLost:
            self.exchange.leave(False, Progress())
            raise
        self.exchange.hold(None if isinstance(lost, UpdateRefused) else self.held())
        terms = self.exchange.join()
        if terms.is_clocked != self.is_clocked:
            self.exchange.leave(False, Progress())
            raise ValueError(
                f"the host now runs {terms.method.name}, and not {self.method.name}: start this worker again"
            )
        self._begin_incarnation(terms)
