"""`SharedScript`: a replica's script, as shared steps know it."""

from torch import nn

from .checkpoints import CheckpointManager
from .data.passes import Passes
from .per_worker import is_meant, with_way_out


class SharedScript:
    """Gives shared steps access to a replica's parts. It implements `Script`, which documents its members."""

    def __init__(self, model: nn.Module, passes: Passes, checkpoints: CheckpointManager) -> None:
        sync = passes.model
        self._passes = passes
        self.model = model
        self.weights = sync.flat
        self.optimizers = sync.binding.all_given
        self.notes = passes.notes
        self.warn = passes.warn_host
        self.refuse = passes.refuse
        self.request = passes.request
        self.driving = passes.guard.driving
        self.begin_step = checkpoints.begin_step
        self.keep_counters = checkpoints.keep_counters
        self.go_back = checkpoints.go_back
        self.settle = sync.settle
        self.note_edit = sync.last_values.note_edit
        self.exchanging = sync.exchanging
        self.change_engine = sync.change_engine
        self.follow = sync.follow
        self.end_job = sync.end_job

    @property
    def position(self) -> int:
        return self._passes.cursor.position

    @property
    def is_at_end(self) -> bool:
        return self._passes.is_at_end

    @property
    def evaluations(self) -> int:
        return self._passes.model.showings

    @property
    def lapse(self) -> str:
        return self._passes.lapse

    @property
    def expects_edit(self) -> bool:
        return self._passes.model.last_values.expects_edit

    def report_wrong_value(self, text: str) -> None:
        if not is_meant("metric"):
            self._passes.tell(with_way_out("metric", text), is_lacking=True)
