"""`Driver`: the object through which a training loop takes part in a run, whatever the run's method.

A method describes a worker as a generator, its *loop* (see `core.loops`), which yields requests such as "compute a
gradient here" or "send this to the server". The driver answers all requests except those for a gradient, which it
leaves to its caller: a `Replica` in a script, or the worker of a built-in task.

In docstrings, [d] is the shape of a vector with all trainable parameters of the model.
"""

import logging
import math
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple, SupportsFloat

import torch
from torch import Tensor

from ...core.clocked import ClockedMethod
from ...core.descent import Tempo
from ...core.loops import Begin, Gradient, Node
from ...core.method import Message, Method
from ...core.tree import leaves, rebuild
from ...errors import Diverged, LinkLost, MessageRejected, RunRefused, UpdateRefused
from ...kernels.vector import Vector
from ...tensors.model_state import Values
from ...trace import Trace
from ..net.system import SYSTEM, System
from ..protocol.accounts.minibatches import TASK, Opening, remedy
from ..protocol.accounts.requests import CheckIn, Grant, HostRequest, LeaseRequest, Response
from ..protocol.lockstep import Lockstep
from .host_link import HostLink
from .lease_book import LeaseBook, Stage, Ticket
from .reports import NO_REMARKS, Farewell, Remarks, ReportedStatus, StepReporter


class Terms(NamedTuple):
    """The settings of a run, which a worker receives from the host each time it joins."""

    worker: int  # this worker's number
    method: Method  # the run's method, without this worker's own optimizer
    seed: int
    workers: int  # how many the run was launched with
    step: int  # gradients that earlier incarnations of this worker have taken
    reply: Message  # the server's first reply; None without a server
    has_invitation: bool = False  # see `RunConfig.has_invitation`
    checkpoint: str = ""  # see `Welcome.checkpoint`
    dtypes: Sequence[str] = ()  # see `Welcome.dtypes`
    is_exact: bool = False  # see `RunConfig.is_exact`
    gain: float = 1.0  # see `RunConfig.gain`
    adapts: bool | None = None  # see `RunConfig.adaptation`
    is_automatic: bool = False  # whether a host has chosen the method, since nobody has named one

    @property
    def has_several(self) -> bool:
        """Whether the run is meant to have other workers than this one."""
        return self.workers > 1 or self.has_invitation

    @property
    def is_clocked(self) -> bool:
        """Whether the workers end their rounds by their own clocks, as in the automatic mode: see `ClockedWorker`."""
        return isinstance(self.method, ClockedMethod)


MAX_FAILURES = 8
"""A worker gives up after this many incarnations in a row that ended before a message was accepted."""
MAX_NONFINITE = 8
"""How many gradients in a row a `Replica` skips because they are not finite. One more raises `Diverged`."""
FIRST_PAUSE, LONGEST_PAUSE = 0.02, 0.2
"""Seconds between two questions of a worker that its host has told to wait."""


class Conduct(NamedTuple):
    """Options and callbacks that adapt a `Driver` to its caller.

    The defaults suit a task, and a `Replica` sets its own.
    """

    max_nonfinite: int = 0
    """How many gradients in a row may be skipped because they are not finite."""
    hands_in: bool = False
    """Whether the worker sends its unfinished round when it leaves, if the method allows that
    (`ServerMethod.hands_in`). The worker of a task does not, so that its run ends as its simulation does.
    """
    on_spoilt: Callable[[], None] = lambda: None
    """Is called if the host has refused an update as garbage."""
    after_step: Callable[[Driver], None] = lambda driver: None
    """Is called with the driver after each step, once the step's exchange is over."""
    may_stand_by: bool = True
    """Whether the worker may stand by where it would slow the run down."""
    is_stopped: Callable[[], bool] = lambda: False
    """Returns whether the worker has been asked to stop."""
    system: System = SYSTEM
    """The clock, the network and the threads. Tests pass virtual ones."""
    lockstep: Lockstep | None = None
    """The script's optimizer, if the method is all-reduce, whose peers must keep their optimizers equal."""


PLAIN: Conduct = Conduct()
"""The conduct of the worker of a built-in task."""


class FaultPolicy:
    """Decides how long a worker carries on when gradients are not finite or connections are lost.

    It counts the faults of each kind that occur in a row. The driver resets a count after a success.
    """

    def __init__(self, book: LeaseBook, log: logging.Logger, conduct: Conduct) -> None:
        self._book, self._log, self._conduct = book, log, conduct
        self.nonfinite = 0  # gradients in a row that were not finite
        self.lost_connections = 0  # incarnations in a row that ended before a message was accepted

    def screen_gradient(self, g: Tensor, is_finite: bool, worker: int, step: int) -> Tensor:
        """Return the gradient ``g`` [d] if it ``is_finite``. Otherwise mark its minibatches as failed, and return 0.

        The step is taken anyway, because other workers may be waiting for its exchange.

        Raises:
            Diverged: Too many gradients in a row were not finite. The error names the ``worker`` and its ``step``.
        """
        if is_finite:
            self.nonfinite = 0
            return g
        self._book.move(self._book.stepped, Stage.FAILED)
        advice = remedy(ticket.lease for ticket in self._book.stepped)
        self._skip_gradient(f"worker {worker}, step {step}: its gradient is not finite; {advice}", worker, step)
        return torch.zeros_like(g)

    def _skip_gradient(self, problem: str, worker: int, step: int) -> None:
        """Log that a gradient is skipped, because it is not finite. Raises `Diverged` after too many in a row."""
        self.nonfinite += 1
        problem += self._book.describe_step()
        if self.nonfinite > self._conduct.max_nonfinite:
            several = f"; {self.nonfinite} gradients in a row were not finite" if self._conduct.max_nonfinite else ""
            raise Diverged(problem + several, Trace(), worker, step)
        self._log.warning(f"{problem}; this gradient is skipped")

    def prepare_rejoin(self, lost: LinkLost, worker: int, action: str) -> None:
        """Log why an incarnation of the ``worker`` has ended, and which ``action`` follows.

        From the second lost connection in a row on, this also sleeps. If the host has closed the connection because
        it refuses a gradient or an update, that does not count as a lost connection.

        Raises:
            LinkLost: `MAX_FAILURES` connections in a row were lost.
            Diverged: The host has refused too many gradients in a row that were not finite.
        """
        if isinstance(lost, MessageRejected):
            self._skip_gradient(str(lost), worker, lost.step)
            return
        if isinstance(lost, UpdateRefused):
            self._log.warning(str(lost))
            self.nonfinite = 0
            self._conduct.on_spoilt()
            return
        self.lost_connections += 1
        if self.lost_connections >= MAX_FAILURES:
            problem = (
                f"{MAX_FAILURES} connections in a row ended before a message was accepted: see the log of the other end"
            )
            raise LinkLost(f"{lost}; {problem}") from None
        self._log.warning(f"{lost}; {action}")
        if self.lost_connections > 1:
            self._conduct.system.sleep(min(0.05 * 2**self.lost_connections, 1.0))


class ScriptObserver:
    """Is told what a script does between its steps. Only a simulated run needs that, so this class ignores it all."""

    def end_pass(self) -> None:
        """Is called after a pass, before `Driver.master`. It may change `Driver.x`."""

    def note_shareable(self) -> None:
        """Record that the script's steps could be shared, although its driver does not do that."""

    def note_evaluation(self, figures: Mapping[str, float], score: str, is_higher_better: bool) -> None:
        """Record a library's evaluation of the run's model. ``score`` is the figure by which the program judges it."""

    def note_kept_model(self, score: str, value: float, is_higher_better: bool) -> None:
        """Record that the program keeps the model whose evaluation had this ``value`` as its figure ``score``."""

    def note_result(self) -> None:
        """Record that the script's model is the run's result, now that the worker has left."""


IGNORING = ScriptObserver()


class Driver(ABC):
    """Runs the loop of a method for one worker. Each mode has a subclass, which knows where the loop's messages go.

    A training loop uses it like this::

        while (ticket := driver.draw()) is not None:
            driver.book.begin(ticket)
            loss, g = ...  # of the minibatch ticket.lease, at the parameters driver.x
            driver.step(g, loss)
        driver.leave(done=True)

    Only that loop's thread calls it, except that another thread may call `leave`. If the connection is lost, the driver
    joins again by itself, so `x` may jump to the run's model.

    Attributes:
        book: The minibatches that the worker holds.
        status: What the host has said about the run.
        reporter: The losses and timings of the steps that are not sent yet.
        faults: Decides whether the worker carries on after a bad gradient or a lost connection.
    """

    terms: Terms
    """The run's settings, as of the last time the worker has joined."""
    node: Node
    """The method's state at this worker, and its step counts."""
    request: Gradient | Begin
    """The loop's request for the next gradient. If it is ``free``, no earlier gradient still waits to be sent."""
    is_simulated = False
    """Whether this driver stands for all workers of a simulated run, which take turns in one script."""
    is_clocked = False
    """Whether this is a `ClockedWorker`. Its own parameters are then the run's model, plus its steps of this round."""
    may_pause = True
    """Whether this worker can pause between two steps without delaying others. The run's method decides that."""

    def __init__(self, log: logging.Logger, conduct: Conduct) -> None:
        self.log, self.conduct = log, conduct
        self.now, self.sleep = conduct.system.now, conduct.system.sleep
        self.lock = threading.RLock()  # held while the driver is in use, because another thread may call `leave`
        self.left = False  # whether the worker has left the run
        self.book = LeaseBook()
        self.status = ReportedStatus()
        self.reporter = StepReporter(self.book, self.status, conduct.system)
        self.faults = FaultPolicy(self.book, log, conduct)
        self.sending = ""  # while the worker leaves: what it is sending, for messages to the user
        self.joins = 0  # how often the worker has joined, each time as a new incarnation
        self.exchanges = 0  # grows whenever the worker of a server has sent a message or used a reply

    @property
    def x(self) -> Tensor:
        """The parameters [d] at which to take the next gradient."""
        return self.request.x

    @property
    def size(self) -> int:
        """The number of workers with which the run was launched. If it has an invitation: those that take part now."""
        return (self.terms.has_invitation and self.status.run_round.workers) or self.terms.workers

    @property
    def incarnation(self) -> Hashable:
        """A value that identifies the worker's current stay in the run, and changes whenever it joins again."""
        return self.joins

    @property
    def gradients(self) -> int:
        """The number of gradients that this driver has taken, in all its incarnations."""
        return self.node.gradient

    @property
    def observer(self) -> ScriptObserver:
        """The object to which a `Replica` reports what its script does between steps."""
        return IGNORING

    def tempo(self, keeps_momentum: bool) -> Tempo:
        """Return how the method wants the settings of the script's optimizer scaled in the next step.

        Args:
            keeps_momentum: Whether the optimizer may have a momentum that does not follow `Tempo.size`.
        """
        return Tempo()

    def exclusive(self) -> AbstractContextManager[None]:
        """Return a context inside of which no other thread reads or changes the worker's state and messages."""
        return nullcontext()

    def deferred(self) -> list[Tensor]:
        """Return the vectors of the worker's state that can be computed during its next step, which needs none."""
        return []

    def replace_point(self, x: Tensor) -> bool:
        """Replace the tensor `x` in the method's state by the equal tensor ``x`` [d], which is stored elsewhere.

        Other fields of the state that refer to the old tensor keep it.

        Returns:
            False if the state has no field with that tensor, in which case nothing changes.
        """
        method, state = self.node.method, self.node.state
        tensors = leaves(state)
        for k, t in enumerate(tensors):
            if t is self.x and method.params(changed := rebuild(state, [*tensors[:k], x, *tensors[k + 1 :]])) is x:
                self.node.state, self.request = changed, self.request._replace(x=x)
                return True
        return False

    @property
    def may_leave(self) -> bool:
        """Whether no step is lost if the worker leaves now, because all are delivered or can be sent as it leaves."""
        return self.request.free

    @property
    def horizon(self) -> float:
        """How many minibatches the run may have taken since `ReportedStatus.front`.

        A lease beyond that has come early.
        """
        return math.inf

    def draw(
        self, opening: Opening = TASK, served: bool = True, this_pass_only: bool = False, is_last: bool = False
    ) -> Ticket | None:
        """Take the next minibatch, and ask the host for a lease if none is queued.

        The host may lease a minibatch of another pass: `LeaseGranter.take` has the rules. Afterwards `LeaseBook.drawn_order`
        is the order of the pass to which the lease belongs. If there was no lease, `LeaseBook.may_get_more` says
        whether there may be one later.

        Args:
            opening: The pass that the caller's loop is in.
            served: Whether that loop has had a minibatch already.
            this_pass_only: Whether it accepts only minibatches of that pass.
            is_last: Whether it would wait for the minibatches that others hold, because no later pass follows.

        Returns:
            The minibatch's ticket; None if there is none, or if the worker has left.

        Raises:
            ValueError: The host refuses, for example because others have opened this pass with another length or order.
        """
        with self.lock:
            (book := self.book).open_pass(opening)
            book.drawn_order, book.may_get_more = opening.order, False
            raise_refusal(self.status.refusal)
            if book.undrawn and book.at(Stage.SKIPPED) and not self.left:  # at once, before others end their loops
                self.ask(CheckIn())
            if not book.undrawn and not self.left:
                request = LeaseRequest(opening, 1, served, this_pass_only, is_last=is_last)
                grant = self.patiently(lambda: self._lease(request))
                raise_refusal(grant.bulletin.refused)
                if grant.bulletin.warning:
                    self.log.warning(grant.bulletin.warning)
                book.add(grant.leases, is_of_any_pass=True)
                book.drawn_order, book.may_get_more = grant.order or opening.order, grant.wait
            book.empty, book.has_run_out = None if served or book.undrawn else opening, not book.undrawn
            return None if self.left else book.draw()

    def patiently[A: Response](self, ask: Callable[[], A]) -> A:
        """Repeat ``ask``, with pauses, until the host's answer no longer says `Bulletin.waits`. Return it.

        Raises:
            LinkLost: The worker is asked to stop while it waits.
        """
        pause = FIRST_PAUSE
        while (answer := ask()).bulletin.waits:
            if self.conduct.is_stopped():
                raise LinkLost(f"worker {self.terms.worker} is asked to stop while it waits for other workers")
            with self.reporter.waiting():
                self.sleep(pause)
            pause = min(2 * pause, LONGEST_PAUSE)
        self.status.learn(answer.bulletin)
        return answer

    def warn(self, text: str) -> None:
        """Log a warning about this worker, which ``text`` calls "it", and show it on the host's terminal."""
        self.reporter.report.warnings.append(text)
        self.log.warning(f"worker {self.terms.worker}: {text}")

    def _add_grant(self, grant: Grant) -> None:
        """Queue the leases that have come with a reply, and record what the reply says about the run."""
        self.book.add(grant.leases)
        self.status.learn(grant.bulletin)
        self.status.refusal = self.status.refusal or grant.bulletin.refused

    def _begin_anew(self) -> None:
        """Forget the leases and the report of the previous incarnation."""
        self.book.rejoin()
        self.reporter.begin_incarnation()
        self.status.begin_incarnation()

    def rejoin(self, lost: LinkLost) -> None:
        """Join again as a new incarnation, after the connection was ``lost``.

        A driver without one raises that error.
        """
        raise lost

    def _rejoin_to_leave(self, lost: LinkLost) -> bool:
        """Try to `rejoin`, so that the host can be told that this worker is done.

        Returns whether that has succeeded.
        """
        try:
            self.rejoin(lost)
        except LinkLost, ValueError:
            return False
        return True

    def _retry[T](self, call: Callable[[], T]) -> T:
        """Return the result of ``call``. Whenever the connection is lost, join again and repeat the call."""
        while True:
            try:
                return call()
            except LinkLost as lost:
                self.rejoin(lost)

    def begin_gradient(self) -> None:
        """Record that the exchange is over and the next gradient begins."""
        self.conduct.after_step(self)
        self.reporter.end_exchange()

    @abstractmethod
    def step(self, g: Tensor, loss: SupportsFloat, remarks: Remarks = NO_REMARKS) -> None:
        """Give the method the gradient ``g`` [d], which was taken at `x`, and exchange the messages that are due.

        It returns when the method needs the next gradient, and `x` has the parameters for that one.
        """

    def accept_edit(self, x: Tensor, before: Tensor | None) -> bool:
        """Continue from parameters that the script has changed by itself, as when it clamps or loads weights.

        Args:
            x: The parameters [d] after the script's change.
            before: The parameters [d] before it. If messages of other workers have changed this worker's parameters
                meanwhile, the script's change is added to them. None if the model held other parameters than this
                worker's, which then continues from ``x`` itself.

        Returns:
            False if the method cannot continue from changed parameters.
        """
        method, w = self.node.method, self.node.state
        now = method.params(w)
        if before is not None and now is not before and not torch.equal(now, before):
            x = now + (x - before)
        state = method.moved(w, x, self.request.free)
        if state is None:
            return False
        self.node.state = state
        self.request = self.request._replace(x=method.params(state))
        return True

    @property
    def needs_step_for_edit(self) -> bool:
        """Whether an edit of the parameters would now reach the run only with a further step."""
        return False

    def offer_initial(self, x: Tensor) -> bool:
        """Offer weights ``x`` [d], which the script has loaded before its first step, as the initial model of the run.

        If the run has begun, this worker continues from the run's model instead. Returns False if neither is possible,
        or if each worker has initial weights of its own.
        """
        return False

    @abstractmethod
    def ask[A: Response](self, request: HostRequest[A]) -> A:
        """Send the host a request, and return its answer. The request also carries this worker's `Handback`."""

    def _lease(self, request: LeaseRequest) -> Grant:
        """Ask the host for minibatches. A subclass may skip the request if some are on their way already."""
        return self.ask(request)

    @abstractmethod
    def master(self) -> Tensor:
        """Return the global model [d], the run's result if it ended now, as far as this worker knows it."""

    def would_flush(self, is_read: bool) -> bool:
        """Whether `flush` would exchange anything."""
        return False

    def flush(self, is_read: bool) -> None:
        """After a pass and `master`, exchange what compression has held back: see `ClockedMethod.flushing`.

        Args:
            is_read: Whether the script is about to read the parameters.
        """
        return

    def copy_of(self, version: int | None) -> Tensor | None:
        """Return a copy [d] of the model for a `RunCopy`, which later steps do not change.

        Args:
            version: The version of the host's model that is wanted; None for this worker's own parameters.

        Returns:
            None if the worker does not hold that version.
        """
        if version is not None:  # only the worker of a server holds a version of the host's model
            return None
        with self.exclusive():
            return lasting_copy(self.x)

    def caught_up(self, host: HostLink) -> Tensor | None:
        """Fetch the global model [d] from ``host``, as a difference from the version that this worker holds.

        The worker may have left. Returns None if the method sends no differences. Raises `LinkLost` and `Corrupt`.
        """
        return None

    def start_again(self, reason: str) -> None:
        """Continue from the run's model, because an exception has left the loop or the state in doubt."""
        self.rejoin(LinkLost(reason))
        self.begin_gradient()

    def leave(
        self,
        done: bool,
        sends: bool = True,
        values: Values | None = None,
        may_return: bool = False,
        after_hand_in: Callable[[], None] = lambda: None,
    ) -> None:
        """Leave the run, unless the worker has left. The arguments are the fields of `Farewell`."""
        with self.lock:
            if not self.left:
                self.left = True
                self._leave(Farewell(done, sends, values, may_return, after_hand_in))

    @abstractmethod
    def _leave(self, farewell: Farewell) -> None:
        """Tell the host that the worker leaves, and close its connections. `leave` calls this only once."""


def lasting_copy(x: Tensor) -> Tensor:
    """Return a copy of ``x`` [d] that later steps do not change. Call it inside of `Driver.exclusive`."""
    return x.alias() if isinstance(x, Vector) else x.to("cpu", copy=True)


def raise_refusal(reason: str) -> None:
    """Raise ``ValueError`` with the ``reason`` for which the host refuses a request, unless that is empty."""
    if reason.startswith(RunRefused.PREFIX):
        raise RunRefused(reason.removeprefix(RunRefused.PREFIX))
    if reason:
        raise ValueError(reason)
