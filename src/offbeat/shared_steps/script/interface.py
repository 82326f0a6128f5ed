"""The protocols through which the loops of shared steps use a training script and its data. `replica` implements
them."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, NamedTuple, NoReturn, Protocol

from torch import nn

from ...model.parameters import Parameters
from ...runtime.protocol.accounts.jobs import HelperJob, InputProblem
from ...runtime.protocol.accounts.minibatches import Lease, Opening
from ...runtime.protocol.accounts.requests import HostRequest, Response
from ...runtime.worker.lease_book import Share
from ...runtime.worker.run_notes import RunNotes
from ..bookkeeping import First

Reload = Callable[[int], list[Any] | None]
"""Loads a step's micro-batches again, with all random generators at a seed. None: they are of a stream."""
Peek = Callable[[], tuple[list[Any], Lease] | None]
"""Loads the micro-batches of the next step, and returns them with its lease. None: the pass has no further one."""


class Script(Protocol):
    """What the loops need of a training script: its model and optimizers, its place in the run, its checkpoints, and
    ways to warn the user. Only the script's own thread uses this."""

    model: nn.Module
    weights: Parameters
    optimizers: tuple[Any, ...]
    notes: RunNotes

    @property
    def position(self) -> int:
        """The number of the present step in the run, from 1 on."""

    @property
    def is_at_end(self) -> bool:
        """Whether that step is known to be the run's last one."""

    @property
    def evaluations(self) -> int:
        """How often the script has been given the run's model, as for an evaluation."""

    @property
    def lapse(self) -> str:
        """Why the run can no longer give the result of the script alone, to follow "since"; empty if it can."""

    @property
    def expects_edit(self) -> bool:
        """Whether the script has lately changed its weights between two steps."""

    def warn(self, kind: str, text: str) -> None:
        """Show a warning on both terminals, once for each ``kind``. The ``text`` calls this worker "it"."""

    def report_wrong_value(self, text: str) -> None:
        """Let the run end as incomplete, because the script may have logged a wrong value."""

    def refuse(self, text: str) -> NoReturn:
        """End the run at all workers, and raise `RunRefused`. The ``text`` says what to change."""

    def request[A: Response](self, request: HostRequest[A]) -> A:
        """The host's answer to a request. Raises ``ValueError`` if it refuses."""

    def driving(self) -> AbstractContextManager[None]:
        """Inside of ``with``, no other thread makes the worker leave."""

    # at the main worker

    def begin_step(self, is_shared: bool, sound_steps: int | None) -> None:
        """Restore or write a checkpoint if one is due. Raises ``SystemExit`` if the worker is asked to stop. The run
        may yet have to go back to its first ``sound_steps``, so a checkpoint of those or fewer steps is kept."""

    def keep_counters(self, name: str, get: Callable[[], Any]) -> Any:
        """Let checkpoints have the small state that ``get`` returns. Returns that of the checkpoint from which this
        process continues, or None."""

    def go_back(self, sound_steps: int) -> None:
        """Raise `MustRestart`, so that the script continues from a checkpoint of at most these ``sound_steps``. Returns
        if there is none."""

    def settle(self) -> None:
        """Take the model's present weights as the start of the step, so that helpers get the script's edits too."""

    def note_edit(self) -> None:
        """Record that the weights have changed between two steps in a way that `settle` has not seen."""

    def exchanging(self) -> AbstractContextManager[None]:
        """`driving`, while the worker's state and the weights may not fit together."""

    def change_engine(self, change: Callable[[], None]) -> None:
        """Let the worker take or give up its engine by ``change``, and write the weights that it then has."""

    # at a helper

    def follow(self, ask: Callable[[], HelperJob | None]) -> HelperJob | None:
        """Get the next job by calling ``ask``, and replace the script's weights by the run's model.

        For a real job, the helper's engine writes them while the script computes, until `end_job`. For a rehearsal, or
        if there is no job, they are written at once.
        """

    def end_job(self) -> None:
        """Record that the weights are the run's, and none of them an edit of the script."""


@dataclass
class LoopSettings:
    """What a script or its training library has said about its loop. It may change these settings at any time."""

    scaler: Any = None
    """The script's ``GradScaler``, if that is enabled."""
    first: First = "free"
    """Whether the main worker must compute each step's first micro-batch itself."""
    keeps_last: bool = True
    """Whether the main worker must compute each step's last micro-batch itself."""
    needs_notice: bool = False
    """Whether a helper's script must know before a micro-batch that it is the last one of its job."""
    may_deal: bool = True
    """Whether the main worker may give out jobs yet. Helpers wait meanwhile."""
    before_job: Callable[[], None] | None = None
    """Is called at a helper before it asks for a job, unless the pass has no further step."""
    evaluators: dict[str, Callable[..., Any]] = field(default_factory=dict)
    """The functions that a helper can call for the batches of an evaluation, by name."""

    @property
    def scale(self) -> float | None:
        return None if self.scaler is None else float(self.scaler.get_scale())


class OwnStep(NamedTuple):
    """A step that this worker has leased and loaded itself, with the means to load it again and to look at the next
    one. Loading it took ``loading`` seconds."""

    micro_batches: list[Any]
    loading: float
    reload: Reload
    peek: Peek
    share: Share


class JobDeclined(Exception):
    """Raised at a helper that cannot get the micro-batches of a job. The ``problem`` tells the main worker why, and is
    None if that could do nothing about it."""

    def __init__(self, problem: InputProblem | None = None) -> None:
        self.problem = problem


class JobData(Protocol):
    """Supplies a helper with the micro-batches of its jobs during one pass over the data."""

    opening: Opening
    share: Share

    def has_more(self) -> bool:
        """Whether the pass has a step after that of the last job."""

    def prepare(self) -> None:
        """Is called before the helper asks for a job. Its own loader may then load the step that it expects."""

    def micro_batches_of(self, job: HelperJob) -> list[Any]:
        """All micro-batches of a job's step, which the script gets next. Raises `JobDeclined`."""

    def take_need_for_step(self) -> bool:
        """Whether the script may fail if its loop ends now, because that has had no step. It is true at most once."""

    def close(self) -> None:
        """No further job follows: the pass is over, or the worker is to take whole steps."""
