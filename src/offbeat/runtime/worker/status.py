"""What a worker and its host tell each other about a run, beside the method's own messages.

A `StepReporter` collects the losses and timings that go to the host with each message, and the `Remarks` of the
training loop. `ReportedStatus` keeps what the host's answers say about the run.
"""

from ..protocol.accounts.done import Tally
from ..protocol.accounts.jobs import Role
from ..protocol.accounts.minibatches import Lease, RunRound
from ..protocol.accounts.requests import Bulletin
from ..protocol.accounts.shared_rates import SharedRates, newer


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
        self.shared_rates: SharedRates | None = None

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
        self.learn_lrs(bulletin.shared_rates)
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

    def learn_lrs(self, lrs: SharedRates | None) -> None:
        """Record learning rates that a script has set, here or at another worker, unless newer ones are known."""
        self.shared_rates = newer(self.shared_rates, lrs)

    def begin_incarnation(self) -> None:
        """Forget what was true only until the worker had to join again."""
        self.slips, self.front = 0, None
