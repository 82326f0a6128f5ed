"""What a worker and its host tell each other about a run, beside the method's own messages.

A `StepReporter` collects the losses and timings that go to the host with each message, and the `Remarks` of the
training loop. `ReportedStatus` keeps what the host's answers say about the run.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple, SupportsFloat

from ...auto.divergence import Objective
from ...tensors.model_state import Values
from ..net.system import System
from ..protocol.accounts.jobs import Role
from ..protocol.accounts.minibatches import Lease, RunRound
from ..protocol.accounts.requests import Bulletin, SharedLRs, newer
from ..protocol.accounts.sums import Tally
from ..protocol.wire.frames import Progress
from .lease_book import LeaseBook, Stage


class ReportedStatus:
    """What the host's answers have told a worker about the run, and about its own part in it.

    Each answer comes with a `Bulletin`, which documents most of these attributes. A bulletin may leave things out, so
    this keeps the latest value of each.
    """

    def __init__(self) -> None:
        self.role = Role.STEPS  # chooses the script's loop and the worker's engine
        self.wants_checkpoint = False
        self.wants_sample = False  # stays set until the worker has sent a sample
        self.refusal = ""  # why the worker must stop; `Driver.draw` raises it
        self.others = Tally()
        self.front: Lease | None = None
        self.run_round = RunRound()  # the `Bulletin.round` that came with `front`
        self.has_other_data = False  # whether its training data are known to differ from the main worker's
        self.minibatches_left: int | None = None  # `Bulletin.left`
        self.slips = 0  # the highest `Bulletin.slips` in this incarnation
        self.shared_lrs: SharedLRs | None = None

    @property
    def adds_to_model(self) -> bool:
        """Whether this worker's weights reach the run. Those of a helper in shared steps are only a copy."""
        return self.role is not Role.HELPS

    @property
    def owns_run(self) -> bool:
        """Whether this worker leads shared steps. No other takes steps then, so its script gets its usual result."""
        return self.role is Role.LEADS

    def learn(self, bulletin: Bulletin) -> None:
        """Record what the ``bulletin`` of an answer says."""
        self.learn_lrs(bulletin.shared_lrs)
        self.minibatches_left = self.minibatches_left if bulletin.left is None else bulletin.left
        self.slips = max(self.slips, bulletin.slips)
        self.wants_sample |= bulletin.wants_sample
        self.has_other_data |= bulletin.has_other_data
        if bulletin.front is not None:
            self.front, self.run_round = bulletin.front, bulletin.round
        if bulletin.others.steps:  # not each answer comes from the first host
            self.others = bulletin.others
        # A helper stays one. A host that has been restarted says `Role.STEPS` until it hears from the main worker.
        is_helper = self.role in (Role.CALLED, Role.HELPS)
        if bulletin.role is not None and not (is_helper and bulletin.role is Role.STEPS):
            self.role = bulletin.role
            self.wants_checkpoint = bulletin.wants_checkpoint

    def learn_lrs(self, lrs: SharedLRs | None) -> None:
        """Record learning rates that a script has set, here or at another worker, unless newer ones are known."""
        self.shared_lrs = newer(self.shared_lrs, lrs)

    def begin_incarnation(self) -> None:
        """Forget what was true only until the worker had to join again."""
        self.slips, self.front = 0, None


class Remarks(NamedTuple):
    """What a training loop reports about a step, beside its gradient and its loss.

    The driver copies it into `Progress`.
    """

    lr: float | None = None
    """The learning rate that the script has set; None if it has set none."""
    scheduled: bool = False
    """Whether a scheduler has derived that learning rate from the method's own."""
    settings: Sequence[list[float]] = ()
    """The settings of each parameter group of the script's optimizer, if the server steps with them."""
    objective: Objective = "fixed"
    """Whether the loss should fall in a healthy run, which the check for divergence must know."""
    vitals: tuple[SupportsFloat, SupportsFloat] | None = None
    """The size of the weights and that of the gradient, if they were measured in this step."""
    shared: Callable[[], dict[str, float]] = dict
    """Returns the figures of a shared step. It is called after the step, whose closure may end the sharing."""
    absent: Sequence[tuple[int, int]] = ()
    """The spans of the model's vector whose parameters have no gradient."""


class Farewell(NamedTuple):
    """How a worker leaves its run. `Driver.leave` takes these fields as arguments."""

    done: bool
    """Whether the worker's work is complete."""
    sends: bool = True
    """Whether it sends its last steps. If not, nothing of its state reaches the run, as after a crash."""
    values: Values | None = None
    """The weights that its script has set after its last step, for the run's result."""
    may_return: bool = False
    """Whether its script has epochs left although it leaves as done, and so may have failed unseen."""
    after_hand_in: Callable[[], None] = lambda: None
    """Is called once the server has the worker's last steps, while the worker can still send requests."""


NO_REMARKS: Remarks = Remarks()


class StepReporter:
    """Times a worker's steps, and collects their losses and other figures in the report for its next message.

    A worker alternates between two phases: it computes a gradient, and then exchanges messages. `end_gradient` and
    `end_exchange` mark the boundaries. The time of an exchange is reported as a wait before the next gradient.
    """

    def __init__(self, book: LeaseBook, status: ReportedStatus, system: System) -> None:
        self._book, self._status, self._now = book, status, system.now
        self.report = Progress()  # covers the steps since the last message
        self.meter = system.meter()
        self._phase_start = self._now()  # when the current gradient or exchange began
        self._waited = 0.0  # seconds for which the worker waited before the current gradient
        self._joined_at = self._now()

    @property
    def unsent(self) -> int:
        """The number of steps since the last message."""
        return len(self.report.losses)

    def begin_incarnation(self) -> None:
        """Drop the report, because the worker has joined again and its unsent steps are lost."""
        self.report, self._joined_at = Progress(), self._now()

    def start_clock(self) -> None:
        """Time the next gradient from now on, so that it does not include the time that joining took."""
        self._phase_start = self._now()

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the time inside of ``with`` as a wait before the current gradient, and not as a part of it."""
        began, waited, start = self._now(), self._waited, self._phase_start
        yield
        seconds = self._now() - began
        self._waited, self._phase_start = waited + seconds, start + seconds

    def end_gradient(self, loss: SupportsFloat, remarks: Remarks) -> None:
        """Add the gradient that was just computed to the report, and begin to time its exchange.

        Check first whether the gradient is finite, if that is needed: the check waits until a GPU has finished it.
        """
        loss, now = float(loss), self._now()
        self.meter.begin_exchange()
        report = self.report
        report.losses.append(loss)
        report.compute.append(now - self._phase_start)
        # before it has joined again it was away, perhaps asleep, and has waited for nobody
        report.waited.append(min(self._waited, now - self._joined_at))
        report.lrs.append(remarks.lr)
        report.scheduled, report.settings = remarks.scheduled, [*remarks.settings]
        report.shared_lrs = self._status.shared_lrs
        report.absent = [*remarks.absent]
        report.objective = remarks.objective
        if remarks.vitals is not None:
            report.vitals[len(report.losses) - 1] = float(remarks.vitals[0]), float(remarks.vitals[1])
        if shared := remarks.shared():
            report.shared[len(report.losses) - 1] = shared
        self._waited, self._phase_start = 0.0, now

    def end_exchange(self) -> None:
        """Record that the exchange is over, and begin to time the next gradient."""
        self.meter.end_exchange()
        now = self._now()
        self._waited, self._phase_start = now - self._phase_start, now

    def take_report(self) -> Progress:
        """Return the report for a message, and begin a new one. The minibatches of its steps now count as sent."""
        report, self.report = self.report, Progress()
        report.used = self._book.advance(Stage.STEPPED, Stage.SENT)
        return report

    def complete_last_report(self, report: Progress, farewell: Farewell) -> None:
        """Add to the ``report`` of a worker that leaves what the host does not know of its minibatches.

        Those that it has begun count as used if it is done. Otherwise other workers get them.
        """
        book = self._book
        if farewell.done and farewell.sends:
            report.used += book.advance(Stage.BEGUN, Stage.SENT)
        report.skipped, report.failed = book.take(Stage.SKIPPED), book.take(Stage.FAILED)
        report.trained, report.may_return = book.trained, farewell.may_return
