"""The driver of a worker: through it, `Replica` and the workers of a task take part in a run."""

import logging
import math
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import NamedTuple, SupportsFloat

import torch
from torch import Tensor

from ...auto.watchdog import Objective
from ...core.clocked import ClockedMethod
from ...core.descent import Tempo
from ...core.loops import Begin, Gradient, Node
from ...core.method import Message, Method, ServerMethod
from ...core.tree import leaves, rebuild
from ...errors import Diverged, LinkLost, MessageRejected, RunRefused, UpdateRefused
from ...kernels.vector import Vector
from ...tensors.values import Values
from ...trace import Trace
from ..net.system import SYSTEM, System
from ..protocol.accounts.done import Tally
from ..protocol.accounts.minibatches import TASK, Lease, Opening, RunRound, remedy
from ..protocol.accounts.requests import Bulletin, CheckIn, Grant, HostRequest, LeaseRequest, Response
from ..protocol.accounts.shared_rates import SharedRates, newer
from ..protocol.wire.frames import Progress
from .host_link import HostLink
from .lease_book import LeaseBook, Stage, Ticket
from .lockstep import Lockstep


class Terms(NamedTuple):
    """The terms of a run, which a worker receives when it joins."""

    worker: int
    method: Method
    seed: int
    workers: int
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
        """Whether the run needs a `ClockedWorker`."""
        return isinstance(self.method, ClockedMethod)


MAX_FAILURES = 8
"""The worker gives up after this number of incarnations in a row that ended before a message was accepted."""
MAX_NONFINITE = 8
"""How many gradients in a row a `Replica` skips because they are not finite. One more raises `Diverged`."""
FIRST_PAUSE, LONGEST_PAUSE = 0.02, 0.2
"""Seconds between two questions of a worker that its host has told to wait."""


class Conduct(NamedTuple):
    """How the driver of a script differs from that of a task."""

    max_nonfinite: int = 0
    """How many gradients in a row may be skipped because they are not finite."""
    hands_in: bool = False
    """See `ServerMethod.hands_in`. The run of a task ends as its simulation does."""
    on_spoilt: Callable[[], None] = lambda: None
    """Called if the host has refused an update as garbage."""
    after_step: Callable[[Driver], None] = lambda driver: None
    """Called after each step, with its exchange."""
    may_stand_by: bool = True
    """Whether the worker may stand by where it would slow the run down."""
    is_stopped: Callable[[], bool] = lambda: False
    """Returns whether the worker has been asked to stop."""
    system: System = SYSTEM
    lockstep: Lockstep | None = None
    """The script's optimizer, for a peer of all-reduce."""


class Remarks(NamedTuple):
    """What a training loop says about a step, beside its gradient and its loss. See the fields of `Progress`."""

    rate: float | None = None
    scheduled: bool = False
    settings: Sequence[list[float]] = ()
    objective: Objective = "fixed"
    vitals: tuple[SupportsFloat, SupportsFloat] | None = None
    shared: Callable[[], dict[str, float]] = dict  # is called after the step, whose closure may end the sharing
    absent: Sequence[tuple[int, int]] = ()


class Farewell(NamedTuple):
    """How a worker leaves."""

    done: bool
    """Whether its work is complete."""
    sends: bool = True
    """If not, nothing of its state reaches the run, as after a crash."""
    values: Values | None = None
    """The weights that its script has set after its last step, for the run's result."""
    may_return: bool = False
    """See `Progress.may_return`."""
    after_hand_in: Callable[[], None] = lambda: None
    """Called when the server has got its last steps, and may still be asked."""


PLAIN: Conduct = Conduct()
NO_REMARKS: Remarks = Remarks()


class Driver(ABC):
    """Runs the loop of a method. A training loop repeats two steps: take a gradient at `x`, and pass it to `step`."""

    terms: Terms
    node: Node
    request: Gradient | Begin
    is_simulated = False
    """Whether this driver stands for all workers of a simulated run, which take turns in one script."""

    def __init__(self, log: logging.Logger, conduct: Conduct) -> None:
        self.log, self.conduct = log, conduct
        self.now, self.sleep = conduct.system.now, conduct.system.sleep
        self.lock = threading.RLock()  # held while the driver is in use, because another thread may call `leave`
        self.left = False
        self.book = LeaseBook()
        self.report = Progress()  # sent to the host with the next message
        self.sending = ""  # what a worker that leaves is sending now
        self.wants_sample, self.refusal = False, ""  # of the last answers: see `Bulletin`
        self.others = Tally()  # the last `Bulletin.others`
        self.front: Lease | None = None  # the last `Bulletin.front`
        self.run_round = RunRound()  # and its `Bulletin.round`
        self.has_other_data = False  # whether its training data are known to differ from the main worker's
        self.minibatches_left: int | None = None  # the last `Bulletin.left`
        self.slips = 0  # the most `Bulletin.slips` in this incarnation
        self.shared_rates: SharedRates | None = None  # see `Progress.shared_rates`
        self.nonfinite = 0  # how many gradients in a row were not finite
        self.joins = 0  # how often the worker has joined, each time as a new incarnation
        self.exchanges = 0  # a number that grows whenever a server's worker has sent a message or used a reply
        self.failures = 0  # incarnations in a row that ended before a message was accepted
        # when the current gradient or exchange began, and how many seconds the exchange before the gradient took
        self._phase_start, self._waited = self.now(), 0.0
        self._joined_at = self.now()
        self.meter = conduct.system.meter()

    @property
    def x(self) -> Tensor:
        """The point at which to take the next gradient. [d]"""
        return self.request.x

    @property
    def size(self) -> int:
        """The number of workers with which the run was launched, or with an invitation those that take part now."""
        return (self.terms.has_invitation and self.run_round.workers) or self.terms.workers

    @property
    def incarnation(self) -> Hashable:
        """Names the stay in the run to which the next step belongs."""
        return self.joins

    @property
    def gradients(self) -> int:
        """The number of gradients that this driver has taken, in all its incarnations."""
        return self.node.gradient

    @property
    def is_clocked(self) -> bool:
        """Whether this is a `ClockedWorker`. Its own parameters are then the run's model, with the steps of its round."""
        return self.terms.is_clocked

    @property
    def adds_to_model(self) -> bool:
        """Whether this worker's weights reach the run. Otherwise they are only a copy of the run's."""
        return True

    @property
    def owns_run(self) -> bool:
        """Whether the run promises this worker's script the result that it has alone. No other worker takes steps then."""
        return False

    def tempo(self, keeps_momentum: bool) -> Tempo:
        """The tempo of the next step of a script's optimizer. ``keeps_momentum``: it may not follow `Tempo.size`."""
        return Tempo()

    def exclusive(self) -> AbstractContextManager[None]:
        """Inside of ``with``, no other thread reads or changes the worker's state and messages."""
        return nullcontext()

    def deferred(self) -> list[Tensor]:
        """The vectors of the worker's state that its next step does not need, and that can be computed meanwhile."""
        return []

    def replace_point(self, x: Tensor) -> bool:
        """Put ``x`` [d], which equals the point of the next gradient, in its place in the worker's state.

        Other fields of the state that refer to the same vector stay. Returns False if the point is no field.
        """
        method, state = self.node.method, self.node.state
        tensors = leaves(state)
        for k, t in enumerate(tensors):
            if t is self.x and method.params(changed := rebuild(state, [*tensors[:k], x, *tensors[k + 1 :]])) is x:
                self.node.state, self.request = changed, self.request._replace(x=x)
                return True
        return False

    @property
    def may_pause(self) -> bool:
        """Whether this worker can pause between two steps without delaying other workers."""
        return True

    @property
    def free(self) -> bool:
        """Whether all gradients are delivered, so that nothing is lost if the worker leaves now."""
        return self.request.free

    @property
    def may_leave(self) -> bool:
        """Whether nothing is lost if the worker leaves now: it is `free`, or can send its steps as it leaves."""
        return self.free

    @property
    def may_be_last(self) -> bool:
        """Whether the last step may turn out to be this worker's last one of its pass."""
        return self.book.current_pass is not None and not self.book.undrawn

    @property
    def horizon(self) -> float:
        """How many minibatches the run may have taken since `front`. A lease beyond that has come before its time."""
        return math.inf

    def draw(
        self, opening: Opening = TASK, served: bool = True, this_pass_only: bool = False, is_last: bool = False
    ) -> Ticket | None:
        """Lease a minibatch of the pass ``opening``; None if there is none, or if the worker has left.

        The lease may belong to another pass. The flags are those of `LeaseRequest`, and `Leases.take` has the rules.
        Afterwards `LeaseBook.drawn_order` is the order of the pass to which the lease belongs. If there was no lease,
        `LeaseBook.may_get_more` says whether there may be one later.

        Raises ``ValueError`` if other workers have opened this pass with another length or order.
        """
        with self.lock:
            (book := self.book).open_pass(opening)
            book.drawn_order, book.may_get_more = opening.order, False
            raise_refusal(self.refusal)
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

    def use(self, ticket: Ticket) -> None:
        """Let the next step use a minibatch that was drawn."""
        self.book.begin(ticket)

    def patiently[A: Response](self, ask: Callable[[], A]) -> A:
        """The first answer of ``ask`` that does not say `Bulletin.waits`. Raises `LinkLost` if the worker is asked to
        stop before."""
        pause = FIRST_PAUSE
        while (answer := ask()).bulletin.waits:
            if self.conduct.is_stopped():
                raise LinkLost(f"worker {self.terms.worker} is asked to stop while it waits for other workers")
            with self.waiting():
                self.sleep(pause)
            pause = min(2 * pause, LONGEST_PAUSE)
        self.learn(answer.bulletin)
        return answer

    def warn(self, text: str) -> None:
        """Log a warning about this worker, which ``text`` calls "it", and show it on the host's terminal."""
        self.report.warnings.append(text)
        self.log.warning(f"worker {self.terms.worker}: {text}")

    def learn_rates(self, rates: SharedRates | None) -> None:
        """Keep learning rates that a script has set, here or at another worker, unless newer ones are known."""
        self.shared_rates = newer(self.shared_rates, rates)

    def _add_grant(self, grant: Grant) -> None:
        """Store the leases and the learning rates that came with a reply."""
        self.book.add(grant.leases)
        self.learn(grant.bulletin)
        self.refusal = self.refusal or grant.bulletin.refused

    def learn(self, bulletin: Bulletin) -> None:
        """Keep what an answer says about the run."""
        self.learn_rates(bulletin.shared_rates)
        self.minibatches_left = self.minibatches_left if bulletin.left is None else bulletin.left
        self.slips = max(self.slips, bulletin.slips)
        self.wants_sample |= bulletin.wants_sample
        self.has_other_data |= bulletin.has_other_data
        if bulletin.front is not None:
            self.front, self.run_round = bulletin.front, bulletin.round
        if bulletin.others.steps:  # not each answer comes from the first host
            self.others = bulletin.others

    def _begin_anew(self) -> None:
        """Forget the leases and the report of the previous incarnation."""
        self.book.rejoin()
        self._joined_at = self.now()
        self.slips = 0
        self.report, self.front = Progress(), None

    def _skip_gradient(self, problem: str, step: int) -> None:
        """Log that a gradient is skipped, because it is not finite. Raises `Diverged` after too many in a row."""
        self.nonfinite += 1
        problem += self.book.describe_step()
        if self.nonfinite > self.conduct.max_nonfinite:
            several = f"; {self.nonfinite} gradients in a row were not finite" if self.conduct.max_nonfinite else ""
            raise Diverged(problem + several, Trace(), self.terms.worker, step)
        self.log.warning(f"{problem}; this gradient is skipped")

    def _finite_or_zero(self, g: Tensor, is_finite: bool) -> Tensor:
        """``g`` [d] if it ``is_finite``, else 0. The step is taken anyway, because others may wait for its exchange."""
        if is_finite:
            self.nonfinite = 0
            return g
        self.book.move(self.book.stepped, Stage.FAILED)
        advice = remedy(ticket.lease for ticket in self.book.stepped)
        problem = f"worker {self.terms.worker}, step {self.node.gradient}: its gradient is not finite; {advice}"
        self._skip_gradient(problem, self.node.gradient)
        return torch.zeros_like(g)

    def take_report(self) -> Progress:
        """The report for a message, with the minibatches of its steps."""
        report, self.report = self.report, Progress()
        report.used = self.book.advance(Stage.STEPPED, Stage.SENT)
        return report

    def _add_rest(self, report: Progress, farewell: Farewell) -> Progress:
        """The last ``report`` of a worker. Unless it is done, other workers get the minibatches that it has begun."""
        book = self.book
        if farewell.done and farewell.sends:
            report.used += book.advance(Stage.BEGUN, Stage.SENT)
        report.skipped, report.failed = book.take(Stage.SKIPPED), book.take(Stage.FAILED)
        report.trained, report.may_return = book.trained, farewell.may_return
        return report

    def _prepare_rejoin(self, lost: LinkLost, action: str) -> None:
        """Log why an incarnation has ended, and which ``action`` follows.

        From the second failure in a row on, this also sleeps. After `MAX_FAILURES` it raises `LinkLost`. If
        the host has refused a gradient that is not finite, the gradient is skipped instead, which may raise `Diverged`.
        """
        if isinstance(lost, MessageRejected):
            self._skip_gradient(str(lost), lost.step)
            return
        if isinstance(lost, UpdateRefused):
            self.log.warning(str(lost))
            self.nonfinite = 0
            self.conduct.on_spoilt()
            return
        self.failures += 1
        if self.failures >= MAX_FAILURES:
            problem = (
                f"{MAX_FAILURES} connections in a row ended before a message was accepted: see the log of the other end"
            )
            raise LinkLost(f"{lost}; {problem}") from None
        self.log.warning(f"{lost}; {action}")
        if self.failures > 1:
            self.sleep(min(0.05 * 2**self.failures, 1.0))

    def _rejoin(self, lost: LinkLost) -> None:
        """After a lost connection, join again as a new incarnation. A driver without a connection raises ``lost``."""
        raise lost

    def _rejoin_to_leave(self, lost: LinkLost) -> bool:
        """`_rejoin`, and return whether that has succeeded."""
        try:
            self._rejoin(lost)
        except LinkLost, ValueError:
            return False
        return True

    def _retry[T](self, call: Callable[[], T]) -> T:
        """The result of ``call``. Whenever the connection is lost, the worker joins again and repeats the call."""
        while True:
            try:
                return call()
            except LinkLost as lost:
                self._rejoin(lost)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the time inside of ``with`` as a wait before the present gradient, and not as a part of it."""
        began, waited, start = self.now(), self._waited, self._phase_start
        yield
        seconds = self.now() - began
        self._waited, self._phase_start = waited + seconds, start + seconds

    def _end_gradient(self, loss: SupportsFloat, remarks: Remarks) -> None:
        """Report the gradient that was just computed. Its exchange begins. A device has finished the gradient if that
        was checked."""
        loss, now = float(loss), self.now()
        self.meter.begin_exchange()
        report = self.report
        report.losses.append(loss)
        report.compute.append(now - self._phase_start)
        # before it has joined again it was away, perhaps asleep, and has waited for nobody
        report.waited.append(min(self._waited, now - self._joined_at))
        report.rates.append(remarks.rate)
        report.scheduled, report.settings, report.shared_rates = (
            remarks.scheduled,
            [*remarks.settings],
            self.shared_rates,
        )
        report.absent = [*remarks.absent]
        report.objective = remarks.objective
        if remarks.vitals is not None:
            report.vitals[len(report.losses) - 1] = float(remarks.vitals[0]), float(remarks.vitals[1])
        if shared := remarks.shared():
            report.shared[len(report.losses) - 1] = shared
        self._waited, self._phase_start = 0.0, now

    def begin_gradient(self) -> None:
        """Record that the exchange is over and the next gradient begins."""
        self.conduct.after_step(self)
        self.meter.end_exchange()
        now = self.now()
        self._waited, self._phase_start = now - self._phase_start, now

    @abstractmethod
    def step(self, g: Tensor, loss: SupportsFloat, remarks: Remarks = NO_REMARKS) -> None:
        """Continue the method with the gradient ``g`` [d], taken at `x`. Exchange messages if they are due."""

    def accept_edit(self, x: Tensor, before: Tensor | None) -> bool:
        """Continue from ``x`` [d], to which the script has changed the model. False if the method cannot do so.

        ``before`` [d] is what the model held before. If messages of other workers have changed this worker's parameters
        meanwhile, the script's change is added to them. ``before`` is None if the model held other parameters than this
        worker's: it then continues from ``x`` itself.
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
        """The host's answer to a request, which takes this worker's `Handback` along."""

    def _lease(self, request: LeaseRequest) -> Grant:
        """`ask` for minibatches. A driver need not if some are on their way."""
        return self.ask(request)

    @abstractmethod
    def master(self) -> Tensor:
        """The model that the run would ship now, as far as this worker knows it. [d]"""

    def end_pass(self) -> None:
        """Is called after a pass, before `master`. It may change `x`."""
        return

    def note_shareable(self) -> None:
        """Record that the script's steps could be shared, although this driver does not do that."""
        return

    def note_evaluation(self, figures: Mapping[str, float], score: str, is_higher_better: bool) -> None:
        """Record a library's evaluation of the run's model. ``score`` is the figure by which the program judges it."""
        return

    def note_kept_model(self, score: str, value: float, is_higher_better: bool) -> None:
        """Record that the program keeps the model whose evaluation had this ``value`` as its figure ``score``."""
        return

    def note_result(self) -> None:
        """Record that the script's model is the run's result, now that the worker has left."""
        return

    def would_flush(self, is_read: bool) -> bool:
        """Whether `flush` would exchange anything."""
        return False

    def flush(self, is_read: bool) -> None:
        """After a pass and `master`, exchange what compression has held back: see `ClockedMethod.flushing`."""
        return

    def held(self) -> tuple[int, Tensor] | None:
        """See `ServerMethod.held`."""
        method = self.node.method
        return method.held(self.node.state) if isinstance(method, ServerMethod) else None

    def copy_of(self, version: int | None) -> Tensor | None:
        """The `held` model [d] if it has this ``version``, or for None the worker's own. It never changes."""
        held = (None, self.x) if version is None else self.held()
        if held is None or held[0] != version:
            return None
        with self.exclusive():
            return held[1].alias() if isinstance(held[1], Vector) else held[1].to("cpu", copy=True)

    def caught_up(self, host: HostLink) -> Tensor | None:
        """The model [d] that ``host`` would ship now, if the method gets it as a difference from what this worker holds.
        The worker may have left. Raises `LinkLost` and `Corrupt`."""
        return None

    def start_again(self, reason: str) -> None:
        """Continue from the run's model, because an exception has left the loop or the state in doubt."""
        self._rejoin(LinkLost(reason))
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
        """See `leave`."""


def raise_refusal(reason: str) -> None:
    """Raise ``ValueError`` with a `Bulletin.refused`, unless that is empty."""
    if reason.startswith(RunRefused.PREFIX):
        raise RunRefused(reason.removeprefix(RunRefused.PREFIX))
    if reason:
        raise ValueError(reason)
