"""Writes and restores the main worker's checkpoints in a run with shared steps, so that a restart is exact.

A checkpoint is taken at the start of a step. At that moment the script has done all that follows a step, and nothing of
the next. The host adds its accounts of the minibatches, and `storage.checkpoint` has the format. The file is written
while the step's gradients are computed, and the optimizer waits until all tensors have been read.

When a new process of the main worker joins, the host names the checkpoint to which the run has gone back. The process
restores it at the start of its own first step. So it replaces whatever the script or a library has loaded before, from
checkpoints of other steps.

A worker that is done writes a last checkpoint too, from which a run that gets more epochs takes its optimizer.
"""

import errno
import math
import shutil
import threading
from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, NoReturn, cast

from torch import nn

from .._base.formats import OtherVersion
from ..errors import MustRestart
from ..parameter_server.clocked import ClockedWorker
from ..runtime.protocol.accounts.requests import CheckpointTerms
from ..runtime.protocol.hosting.save_schedule import CHECKPOINT_COST, COPY_BYTES_PER_SECOND, SaveSchedule
from ..runtime.worker.lease_book import Stage, Ticket
from ..runtime.worker.run_copy import changes_of
from ..storage.checkpoint import CHECKPOINTS, Checkpoint, CheckpointDraft, TornWrite, names_in, path_of, prune
from ..storage.container import Damaged
from ..storage.lineage import place_of
from .data.passes import Passes
from .script_state import (
    KeptObjects,
    ScheduleState,
    generator_states,
    load_buffers,
    load_generator_states,
    small_buffers,
)
from .worker_files import WorkerFiles

LONG_STEP = 1.0
"""After a step of this many seconds, the next keeps its `ScriptMoment`, since a stop may not wait for its end."""
PATIENCE, SLOWEST = 30.0, 2e7
"""A step waits for a checkpoint for `PATIENCE` seconds, and for as long as that takes at `SLOWEST` bytes a second."""
LACKING = "the state of its optimizer, its scaler and its random numbers"
NO_FOLDER = ". To keep checkpoints, set OFFBEAT_WORKER_FOLDER to workers/0 in the run's folder"


class StepPhase(Enum):
    """Where the main worker's script is within a step, which decides whether a checkpoint can be taken."""

    ELSEWHERE = auto()  # where no checkpoint can be taken
    COMPUTING = auto()  # a shared step has begun, and its optimizer has not
    STEPPING = auto()
    BETWEEN = auto()  # after such a step


class ScriptMoment(NamedTuple):
    """Copies of the script's small states, such as its schedulers, after the run's step at ``position``."""

    position: int
    states: dict[str, Any]  # by name
    objects: dict[Any, Any]  # see `KeptObjects.states`
    is_between: bool  # whether the script may have more to do for that step


class StateAccessor(NamedTuple):
    """A pair of functions for one small part of the script's state: ``get`` returns a copy, and ``put`` restores it."""

    get: Callable[[], Any]
    put: Callable[[Any], object]


class PendingWrite:
    """A checkpoint that is being written to ``path``. It has the state after the run's step at ``position``.

    `run` is called once: in a thread of its own if the ``draft`` allows that, and otherwise in the caller's. It raises
    nothing. The script's thread waits for `has_read` before it changes a tensor, and may read `error` once `ended` is
    set.
    """

    thread: threading.Thread | None = None

    def __init__(
        self, draft: CheckpointDraft, path: Path, terms: CheckpointTerms, position: int, worker: ClockedWorker
    ) -> None:
        self.draft, self.path, self.terms, self.position = draft, path, terms, position
        self.patience = PATIENCE + draft.size / SLOWEST
        self.has_read = worker.conduct.system.event()
        """Is set when the script's tensors may change again."""
        self.error: Exception | None = None
        self.began = worker.now()
        self.ended: float | None = None
        self._now = worker.now

    def run(self, kept: Sequence[str]) -> None:
        """Write the file. Of the earlier ones, only those named ``kept`` stay, and on a full disk only the first."""
        folder = self.path.parent
        try:
            folder.mkdir(parents=True, exist_ok=True)
            for count in range(len(kept), 0, -1):
                prune(folder, kept[:count])
                size, free = self.draft.size, shutil.disk_usage(folder).free
                if free >= size:
                    break
            if free < size:
                raise OSError(errno.ENOSPC, f"it needs {size / 1e6:,.0f} MB, and {free / 1e6:,.0f} MB are free")
            self.draft.write(self.path, self.terms.outline, self.position, self.has_read.set)
        except Exception as error:  # it belongs to the script's thread
            self.error = error
        self.ended = self._now()
        self.has_read.set()


class CheckpointManager:
    """Writes and restores the checkpoints of the replica with this ``model``.

    The script's thread calls `begin_step`, `before_step` and `after_step` around each step. The weights and the
    optimizer's state must not change between the first two, since another thread reads them then. The thread that makes
    the worker leave calls `prepare_last`, `ask_last` and `write_last`, in this order and with the worker's lock.

    A write that fails or stalls costs a warning, and never the run or the previous checkpoint. Without ``files`` it has
    no folder, and keeps no checkpoints. At a worker that does not lead shared steps, it does nothing.
    """

    def __init__(
        self, passes: Passes, model: nn.Module, files: WorkerFiles | None, objects: KeptObjects, schedule: ScheduleState
    ) -> None:
        self.scaler: Any = None
        """The script's ``GradScaler``, if it has one."""
        self.loaded_step: int | None = None
        """The step of a checkpoint of its own from which a library has loaded the optimizer."""
        self._passes, self._files, self._objects, self._schedule = passes, files, objects, schedule
        self._worker = cast(ClockedWorker, passes.worker)
        self._is_main = passes.is_main and isinstance(passes.worker, ClockedWorker) and passes.worker.can_share
        self._folder = files.folder / CHECKPOINTS if files is not None and self._is_main else None
        self._devices = devices = {p.device for p in passes.model.flat.tensors}
        self._parts = {
            "generators": StateAccessor(
                partial(generator_states, devices), partial(load_generator_states, devices=devices)
            ),
            "buffers": StateAccessor(partial(small_buffers, model), partial(load_buffers, model=model)),
        }
        self._large: dict[str, Any] = {}  # see `keep_object`
        self._is_shared = False  # the last step
        self._phase = StepPhase.ELSEWHERE
        self._moment: ScriptMoment | None = None  # of the present step, or of a worker that leaves
        self._terms: CheckpointTerms | None = None  # for the checkpoint of a worker that leaves
        self._writing: PendingWrite | None = None
        self._waits_at_once = False  # whether the script changes its tensors while it computes a step
        self._spent: list[Ticket] = []  # see `ClockedWorker.ask_checkpoint`
        self._joins: int | None = None  # the worker's `joins` at its first shared step
        self._began = -math.inf  # when the last step has begun
        self._saves = SaveSchedule(CHECKPOINT_COST)
        self._has_new_pass = False  # whether a pass has begun since the last step
        passes.before_pass.append(self._note_pass)
        self._newest = ""  # the name of the last checkpoint that is complete
        self._sound_steps: int | None = None  # see `begin_step`
        self._is_exact = False  # whether the run stands at `_pending`. If not, only the optimizer's state is of use.
        self._is_continued = False  # whether it has the optimizer with which the run had ended
        self._pending = self._open()  # until it is restored
        if passes.is_main:
            self._compare_dtypes()

    # what a checkpoint has

    @property
    def restores(self) -> bool:
        """Whether the first step will restore the optimizer."""
        return self._pending is not None

    @property
    def is_exact(self) -> bool:
        """Whether this process continues from a checkpoint, at which the run stands."""
        return self._is_exact

    def keep_object(self, name: str, kept: Any) -> None:
        """Let checkpoints have the ``state_dict`` of an object, of any size. It is restored with the optimizer."""
        self._large[name] = kept

    def keep_counters(self, name: str, get: Callable[[], Any]) -> Any:
        """Let checkpoints have the small state that ``get`` returns, as a copy. Returns that of the checkpoint from
        which this process continues, or None."""
        self._parts[name] = StateAccessor(get, lambda state: None)
        if self._is_exact and self._pending is not None and self._pending.has(name):
            return self._pending.state(name)
        return None

    def _capture(self, is_between: bool) -> ScriptMoment:
        states = {name: part.get() for name, part in self._parts.items()} | {"schedule": self._schedule.state_dict()}
        if self.scaler is not None:
            states["scaler"] = self.scaler.state_dict()
        position = self._passes.cursor.position
        if not is_between:  # the present step has begun, and is not in the state
            position -= 1
        return ScriptMoment(position, states, self._objects.states(), is_between)

    def _draft(self, moment: ScriptMoment, terms: CheckpointTerms) -> CheckpointDraft:
        """Also plans the next checkpoint. This one has the interval, so that a host can tell whether it is old."""
        assert self._files is not None
        passes, frozen = self._passes, self._passes.model.buffers.frozen
        states = moment.states | self._files.states() | {"changed": [] if frozen is None else changes_of(frozen)}
        for name, kept in self._large.items():
            if state := kept.state_dict():
                states[name] = state
        draft, lapse = CheckpointDraft(passes.model.flat.tensors), passes.lapse
        for name, state in states.items():
            try:
                draft.add(name, state)
            except ValueError as error:
                text = f"its checkpoints lack the state of its {name}, because {error}: a restart would not be exact"
                passes.host.warn_host(f"checkpoint of {name}", text)
                lapse = lapse or f"a checkpoint has lacked the state of the {name}"
        self._saves.plan(self._worker.now(), terms.interval, terms.is_fixed, draft.size / COPY_BYTES_PER_SECOND)
        draft.add("own", {"lapse": lapse, "interval": self._saves.interval, "is_between": moment.is_between})
        draft.seal()
        return draft

    # going back

    def _open(self) -> Checkpoint | None:
        """The checkpoint at which the run stands, or else one that has this worker's last optimizer."""
        terms = self._worker.terms
        if self._folder is None:
            return None
        if not (terms.checkpoint or terms.step):  # they are of another run
            prune(self._folder)
            return None
        own = (name for name in names_in(self._folder) if place_of(name)[1] == terms.step)
        name = terms.checkpoint or next(own, "")
        if not name:
            return None
        path = path_of(self._folder, name)
        try:
            checkpoint = Checkpoint(path)
        except (Damaged, OtherVersion, OSError) as error:
            self._passes.host.warn_host("checkpoint", f"it cannot continue from {path} ({error})")
            return None
        self._is_exact, self._newest = bool(terms.checkpoint), name
        return checkpoint

    def _compare_dtypes(self) -> None:
        """Warn if this process trains in other dtypes than the run has begun with, as after a takeover."""
        passes = self._passes
        for weight, dtype in zip(passes.model.flat.tensors, self._worker.terms.dtypes, strict=False):
            if str(weight.dtype) != dtype:
                passes.note_lapse(f"worker 0 has continued in {weight.dtype}")
                passes.host.warn_host(
                    "dtype",
                    f"it trains in {weight.dtype} a run that has begun in {dtype}, so the weights are rounded to "
                    "bfloat16 on their way. To avoid that, continue with the dtype of the first main worker",
                )
                return

    def _restore(self, is_at_start: bool) -> None:
        """Restore the pending checkpoint. Unless a step ``is_at_start``, it is too late for all but the optimizer."""
        checkpoint, self._pending, passes = self._pending, None, self._passes
        assert checkpoint is not None
        assert self._files is not None
        is_exact = self._is_exact = self._is_exact and is_at_start
        if is_exact and self._worker.terms.step:  # the script may have set some again since the host has sent them
            checkpoint.load_weights(passes.model.flat.tensors)
        fits = self._files.load_states(checkpoint, self._devices, with_average=is_exact)
        if is_at_start and self.scaler is not None and checkpoint.has("scaler"):
            self.scaler.load_state_dict(checkpoint.state("scaler"))
        own = checkpoint.state("own")
        if not is_exact and not (is_at_start and fits and checkpoint.position == passes.cursor.position - 1):
            passes.note_lapse("the run has gone on without worker 0")
            return
        if not is_exact:  # the run was complete, and has got more steps. The script has set its schedule for those.
            self._is_continued = True
            passes.note_lapse(own["lapse"])
            self._worker.log.info(f"worker 0 continues with its optimizer's state of step {checkpoint.position:,}")
            return
        if checkpoint.has("schedule"):
            self._schedule.load_state_dict(checkpoint.state("schedule"), may_lag=own["is_between"])
        for name, part in self._parts.items():
            if checkpoint.has(name):
                part.put(checkpoint.state(name))
        for name, kept in self._large.items():
            if checkpoint.has(name):
                kept.load_state_dict(checkpoint.state(name, self._devices))
        passes.note_lapse(own["lapse"] if fits else "the optimizer has begun anew")
        restarts = self._files.count_restart(checkpoint.name)
        self._saves.plan_restart(self._worker.now(), checkpoint.interval, restarts)
        self._worker.log.info(f"worker 0 continues from its checkpoint of step {checkpoint.position:,}")
        if restarts > 1:
            passes.host.warn_host(
                "restarts",
                f"it has continued from its checkpoint of step {checkpoint.position:,} {restarts} times, so it writes the "
                f"next one sooner: after {self._saves.interval:.3g} s",
            )

    def _up_to(self, steps: float) -> list[str]:
        """Return the names of the present lineage's checkpoints with at most these ``steps``, the newest first."""
        if self._folder is None or not self._newest:
            return []
        return [name for name in names_in(self._folder, place_of(self._newest)[0]) if place_of(name)[1] <= steps]

    @property
    def _needed(self) -> list[str]:
        """The names of the checkpoints that are to stay while another one is written, the most needed first: the
        newest, the one to which the run would `go_back`, and the next one, which will take its place."""
        if self._sound_steps is None:
            return [self._newest]
        sound = self._up_to(self._sound_steps)
        later = [name for name in self._up_to(math.inf) if name not in sound]
        return [self._newest, *sound[:1], *later[-1:]]

    def go_back(self, sound_steps: int) -> None:
        """Delete the checkpoints after these ``sound_steps``, leave the run, and raise `MustRestart`. The next process
        then continues from an earlier one. Returns, and changes nothing, if there is none."""
        self.close()
        self._phase, self._moment = StepPhase.ELSEWHERE, None
        if not (sound := self._up_to(sound_steps)):
            return
        assert self._folder is not None
        prune(self._folder, sound)
        self._newest = sound[0]
        self._passes.guard.leave(done=False)
        raise MustRestart("the run goes back to a checkpoint")

    def _go_on_without(self) -> None:
        """At the first shared step of a restarted process that has no checkpoint, say what it lacks."""
        passes, step = self._passes, self._passes.cursor.position - 1
        binding = passes.model.binding
        if self.loaded_step == step:
            return
        passes.note_lapse(f"worker 0 has continued from step {step:,} without a checkpoint")
        text = f"it continues from step {step:,} without a checkpoint of that step, so the result will not be exact"
        if self._files is None or not self._files.has_restored:
            text += f": it lacks {LACKING}"
            if self.loaded_step is not None:
                binding.clear_state()
                text += f". The optimizer of step {self.loaded_step:,} is of other weights, and is not used"
        if self._files is None:
            text += NO_FOLDER
        passes.host.warn_host("no checkpoint", text)

    # a step

    def begin_step(self, is_shared: bool, sound_steps: int | None) -> None:
        """Call this before the script gets a step of micro-batches. Raises ``SystemExit`` if it is asked to stop.
        Besides the newest checkpoint, one is kept from which the run can `go_back` to its ``sound_steps``."""
        passes, worker = self._passes, self._worker
        self._is_shared, self._sound_steps = is_shared, sound_steps
        if not self._is_main or worker.left:
            return
        with passes.guard.driving(), worker.reporter.waiting():
            self._await_reading()
            # other workers may have been stopped too, before they had added their parts to a sum of the evaluation
            may_lack_sums = self._has_new_pass and self._phase is StepPhase.BETWEEN and passes.has_sums
            if may_lack_sums and passes.guard.terminating():
                self._phase = StepPhase.ELSEWHERE
                self._leave()
            has_remainder = self._phase is StepPhase.COMPUTING and passes.model.flat.has_gradients()
            self._phase, self._moment = StepPhase.ELSEWHERE, None
            if self._pending is not None:
                self._restore(is_at_start=True)
            if not is_shared:
                return
            self._follow_joins()
            if self._folder is not None:
                self._phase = StepPhase.COMPUTING
                if not has_remainder:  # the script adds up the gradients of several such steps
                    self._begin_shared_step()

    def _follow_joins(self) -> None:
        worker = self._worker
        if self._joins is None:
            self._joins = worker.joins
            worker.remote.applicant.note_shared_step()
            if worker.terms.step and not (
                self._is_exact or self._is_continued or self._passes.lapse or self._passes.guard.steps
            ):
                self._go_on_without()
        elif self._joins != worker.joins:
            self._passes.note_lapse("worker 0 has had to reload the run's model")

    def _begin_shared_step(self) -> None:
        worker, guard, now = self._worker, self._passes.guard, self._worker.now()
        self._collect()
        is_long = now >= self._began + LONG_STEP
        self._began = now
        is_due = self._writing is None and (now >= self._saves.due or worker.status.wants_checkpoint)
        is_stopped = guard.terminating()
        if not (is_stopped or is_due or is_long):
            return
        self._passes.model.commit_edits()
        self._moment = moment = self._capture(is_between=False)
        if is_stopped:
            self._leave()
        if is_due:
            self._save(moment)

    def _save(self, moment: ScriptMoment) -> None:
        """Begin to write a checkpoint of the present step's start, if the host grants one."""
        worker = self._worker
        self._objects.save()
        if worker.reporter.report.losses:  # the host's accounts must have all steps
            self._passes.model.master()
        terms = worker.ask_checkpoint(self._spent)
        if not terms.name:
            return
        writing = self._begin_writing(terms, moment)
        run = partial(writing.run, self._needed)
        if writing.draft.needs_script_thread:
            run()
        else:
            writing.thread = worker.conduct.system.thread("offbeat's checkpoint", run)
        if self._waits_at_once:
            self._await_reading()

    def _leave(self) -> NoReturn:
        guard = self._passes.guard
        self._worker.log.info("worker 0 leaves because it was asked to stop")
        guard.leave(done=False)
        raise SystemExit(guard.stop_status)

    def _note_pass(self, number: int) -> None:
        self._has_new_pass = True

    def before_step(self) -> None:
        """Call this before an optimizer changes the weights."""
        if self._phase is StepPhase.ELSEWHERE and self._pending is None and self._writing is None:
            return
        with self._worker.lock, self._worker.reporter.waiting():  # another thread may be writing the last checkpoint
            self._await_reading()
            if self._pending is not None and not self._worker.left:  # the script no longer shares its steps
                self._restore(is_at_start=False)
            self._phase = StepPhase.STEPPING if self._phase is StepPhase.COMPUTING else StepPhase.ELSEWHERE
            self._moment = None

    def after_step(self) -> None:
        self._has_new_pass = False
        if self._phase is StepPhase.STEPPING:
            self._phase, self._spent = StepPhase.BETWEEN, self._worker.book.at(Stage.BEGUN)

    @property
    def stops_later(self) -> bool:
        """Whether a worker that is asked to stop is to leave at the start of its next step, with a checkpoint."""
        return self._phase is StepPhase.BETWEEN

    # writing

    def _begin_writing(self, terms: CheckpointTerms, moment: ScriptMoment) -> PendingWrite:
        assert self._folder is not None
        path = path_of(self._folder, terms.name)
        self._writing = PendingWrite(self._draft(moment, terms), path, terms, moment.position, self._worker)
        return self._writing

    def _await_reading(self) -> None:
        """Wait until the script's tensors may change."""
        writing = self._writing
        if writing is None or not writing.draft.is_wanted or writing.has_read.wait(writing.patience):
            return
        writing.draft.is_wanted = False
        self._warn_of(writing, f"its disk has not taken it within {writing.patience:.0f} s")

    def _collect(self) -> None:
        """Take the outcome of a checkpoint whose thread has ended."""
        writing = self._writing
        if writing is None or writing.ended is None:
            return
        self._writing = None
        if writing.error is None:
            self._newest = writing.terms.name
            self._saves.note_saved(writing.ended - writing.began)
        elif not isinstance(writing.error, TornWrite):
            self._warn_of(writing, getattr(writing.error, "strerror", None) or repr(writing.error))
        elif writing.draft.is_wanted and (self._waits_at_once or self._worker.left):
            self._warn_of(writing, "the script has changed its tensors meanwhile")
        elif writing.draft.is_wanted:
            self._waits_at_once = True
            self._saves.hurry()

    def _warn_of(self, writing: PendingWrite, cause: str) -> None:
        fallback = "go back to an earlier one" if self._newest else f"lack {LACKING}"
        self._passes.host.warn_host(
            f"checkpoint: {cause.partition(',')[0]}",
            f"its checkpoint of step {writing.position:,} cannot be written to {writing.path.parent} ({cause}), so a "
            f"restart would {fallback}. It tries again with the next one: see that the disk works and has room",
        )

    # leaving

    def note_failure(self) -> None:
        """Record that an error or a stop interrupts the script. After a step, it may then have done half of what
        follows that, such as an evaluation. So it gets no last checkpoint, and repeats that from an earlier one."""
        if self._phase is StepPhase.BETWEEN:
            self._phase = StepPhase.ELSEWHERE

    def prepare_last(self, done: bool) -> dict[Any, Any] | None:
        """Choose the moment of the last checkpoint, for a worker that leaves and may send its steps. Returns the states
        of the script's objects at that moment; None if there is no such checkpoint, or if its work is ``done``."""
        if not self._is_shared or (done and self._phase is not StepPhase.BETWEEN):
            self._moment = None
        elif self._phase is StepPhase.BETWEEN:
            self._moment = self._capture(is_between=True)
        return None if self._moment is None or done else self._moment.objects

    def ask_last(self) -> None:
        """Get the accounts for that checkpoint, once the host has all steps. Raises `LinkLost`."""
        if self._moment is not None:
            self._terms = self._worker.ask_checkpoint(self._spent, is_last=True)

    def write_last(self, done: bool) -> bool:
        """Write that checkpoint, once the worker has left. If its work is ``done``, no earlier one stays. Returns
        whether a restart would get its optimizer from one."""
        worker, terms, moment = self._worker, self._terms, self._moment
        if terms is not None and terms.name and moment is not None:
            worker.sending = "its checkpoint to its disk"
            self.close()
            if self._writing is None:
                self._begin_writing(terms, moment).run(self._needed)
                self._collect()
            worker.sending = ""
        if done and self._folder is not None and self._pending is None:
            self.close()
            prune(self._folder, [name for name in [self._newest] if name and place_of(name)[1] == worker.node.step])
            return bool(names_in(self._folder))
        return bool(self._newest) and (self._is_shared or self._pending is not None)

    def close(self) -> None:
        """End the thread of a checkpoint. One that has read all tensors is completed."""
        writing = self._writing
        if writing is not None and writing.thread is not None and not self._passes.guard.forked:
            writing.draft.is_wanted = False
            writing.thread.join(writing.patience)
            self._collect()
