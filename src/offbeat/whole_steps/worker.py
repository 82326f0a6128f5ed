"""`Rounds`: the engine of a worker that takes whole steps, in rounds of local SGD."""

import weakref
from typing import cast

from torch import Tensor

from ..core.clocked import Ahead
from ..core.loops import flushing_loop, hurried_loop, returning_loop
from ..core.method import Message
from ..errors import LinkLost
from ..parameter_server.clocked import ClockedWorker, Engine
from ..parameter_server.standalone import StandaloneServer
from ..parameter_server.worker import Worker
from ..runtime.protocol.accounts.requests import AskStandby, Grant, Noted
from ..runtime.worker.lease_book import Stage


class Rounds(Engine):
    """The `Engine` of whole steps, and the only one that runs the method's loop.

    The method ends a round by the worker's own clock, and may train on during the exchange. This engine tells it how
    long each step took, and ends a round early if the host or the script needs that. It also lets the worker stand by
    where it would slow the run down.
    """

    def __init__(self, worker: ClockedWorker) -> None:
        self.worker = cast(ClockedWorker, weakref.proxy(worker))

    def before_step(self) -> None:
        """Tell the method how long the step took, and whether the worker must keep taking part."""
        worker, report = self.worker, self.worker.reporter.report
        state = worker.method.spent(worker.node.state, report.compute[-1], report.waited[-1])
        worker.node.state = worker.method.insisting(state, self._must_take_part)

    def after_step(self, is_finite: bool) -> None:
        """End the round early if there is a reason to, and stand by if the method's plan allows that."""
        worker = self.worker
        # the server sees whether the parameters are to blame for such a gradient, before the minibatch is
        is_first_fault = not is_finite and worker.faults.nonfinite == 1
        is_doubtful = is_first_fault and not isinstance(worker.exchange, StandaloneServer)
        if is_doubtful or self._is_hurried:
            self.update()
        if worker.engine is self and worker.unanswered is None and worker.method.may_stand_by(worker.node.state):
            self._stand_by()

    @property
    def _is_hurried(self) -> bool:
        """Whether the round should end now, because the host has asked for that or is lost.

        It is false while an exchange is under way.
        """
        return self.worker.unanswered is None and self.worker.exchange.is_hurried()

    def update(self) -> None:
        """End the round now, and wait for its exchange."""
        self.worker.run_loop(hurried_loop(self.worker.method, self.worker.node))

    def held(self) -> tuple[int, Tensor] | None:
        """Return the version and the vector [d] of the host's model that the method's state has."""
        return self.worker.method.held(self.worker.node.state)

    def copy_of(self, version: int | None) -> Tensor | None:
        return Worker.copy_of(self.worker, version)  # from the method's state

    def hand_in(self) -> None:
        """Send the unfinished round, and what compression has held back."""
        worker = self.worker
        if worker.status.adds_to_model:  # else the server has no state for this worker
            worker.use_early_reply()
            worker.send_last_messages()

    def take_reply(self) -> tuple[Message, Grant]:
        """Wait for the host's reply to the last update, which comes with further leases."""
        return self.worker.exchange.reply()

    def ahead(self) -> Ahead:
        """Return the method's forecast of the steps in this round and the next."""
        return self.worker.method.ahead(self.worker.node.state)

    def deferred(self) -> list[Tensor]:
        """Return the vectors of the method's state that the next step does not need."""
        return self.worker.method.behind(self.worker.node.state)

    def would_flush(self, is_read: bool) -> bool:
        """Whether the method would send a message to `flush`."""
        method = self.worker.method
        return method.action(method.flushing(self.worker.node.state, is_read)) == "push"

    def flush(self, is_read: bool) -> None:
        """Run the extra exchanges that deliver what compression has held back."""
        self.worker.run_loop(flushing_loop(self.worker.method, self.worker.node, is_read))

    # standing by

    @property
    def _must_take_part(self) -> bool:
        """Whether the worker may not stand by.

        The main worker may not, because it writes the script's files. Nor may a worker whose data are not leased,
        because others could not take them over.
        """
        worker, opening = self.worker, self.worker.book.current_pass
        has_own_data = opening is None or not worker.book.stepped
        return has_own_data or worker.terms.worker == 0 or not worker.conduct.may_stand_by

    def _stand_by(self) -> None:
        """Idle as a spare, if the host agrees, until it has a use for this worker again. Then fetch the model.

        As a worker that leaves does, it first sends all that the run lacks, and gives up its other minibatches.
        """
        worker = self.worker
        try:
            worker.await_reply()
            if not worker.ask_now(AskStandby()).bulletin.waits:
                return
            self.hand_in()
            worker.book.advance(Stage.SENT, Stage.COMMITTED)
            worker.book.void()
            again = AskStandby(is_idle=True)
            worker.patiently(lambda: Noted() if worker.conduct.is_stopped() else worker.ask_now(again))
        except LinkLost as lost:
            worker.rejoin(lost)
        else:
            worker.reporter.report.is_back = True
            worker.run_loop(returning_loop(worker.method, worker.node))
