"""Manages the checkpoints in a Hugging Face Trainer's output folder, and tells those of this run from all others.

The folder may have checkpoints of another experiment, and this run's checkpoints of steps that it has lost since its
last snapshot. The best one may be on a machine that is gone. Only the run knows, so its notes decide, and never the
folder.
"""

import contextlib
import hashlib
import json
import re
import shutil
import socket
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

import torch
from torch import nn

from ..._base import formats
from ..._base.files import remove, replace_text, whole_file
from ..._base.json import dumps
from ..._base.log import printable
from ...replica.data.passes import Passes
from ...runtime.protocol.accounts.notes import (
    EARLIER_CHECKPOINTS,
    IDENTITY,
    OUTPUT,
    TRAINER_FOLDERS,
    TRAINER_PROGRESS,
    TRAINER_START,
    Best,
    Note,
    TrainerProgress,
    TrainerStart,
)
from ..trainers import DATA_STATE, run_identity

STATE = "trainer_state.json"
RUN = "offbeat_run.txt"
"""The file, in each checkpoint of a run, with the `run_identity`."""
KNOWN = "trainer.json"
"""The file, in a worker's folder, with the identity of its run and the digest of that run's `TrainerStart`."""
ASIDE = "other-checkpoints"
"""The folder that gets a checkpoint of another experiment when this run needs its name."""
MAX_FOLDERS = 50
"""How many `TRAINER_FOLDERS` a run remembers."""
PENDING = 2
"""How many copies a guest keeps of steps that worker 0 has yet to evaluate."""


WriteProgress = Callable[[Note[TrainerProgress], TrainerProgress], object]


def start_at(checkpoint: Path, steps_per_epoch: int, ignores_data: bool) -> TrainerStart:
    """The start of a run that continues from a checkpoint."""
    step = saved_step(checkpoint) or 0
    digest = digest_of(checkpoint)
    if ignores_data or not (checkpoint / DATA_STATE).exists():
        return TrainerStart(step, step // steps_per_epoch, step, None, digest)
    data = json.loads((checkpoint / DATA_STATE).read_bytes())
    epoch = max(data["pass"], step // steps_per_epoch)
    return TrainerStart(step, epoch, 0, data | {"pass": epoch}, digest)


def is_here(best: Best) -> bool:
    """Whether this machine has the checkpoint of the ``best`` evaluation."""
    return bool(best.digest) and digest_of(Path(best.path)) == best.digest


class RunCheckpoints:
    """Marks, finds and deletes this run's checkpoints in a worker's output ``folder``, and moves foreign ones aside."""

    def __init__(self, passes: Passes, folder: Path) -> None:
        self._passes = passes
        self.folder = folder
        is_main = passes.is_main
        notes = passes.notes
        known = notes.read(TRAINER_FOLDERS) if is_main else None
        self._earlier = [Path(name) for name in known or () if not _is_same(folder, name)][-MAX_FOLDERS:]
        notes.write(TRAINER_FOLDERS, [str(path) for path in (*self._earlier, folder)])
        notes.write(OUTPUT, printable(str(folder)))
        lacks_identity = is_main and not notes.read(IDENTITY)
        self.identity = run_identity(passes)
        if lacks_identity:
            before = notes.read(EARLIER_CHECKPOINTS)
            if before is not None or passes.worker.terms.step:
                self._adopt(before or 0)
        has_start = notes.read(TRAINER_START) is not None
        self.has_begun = has_start or passes.worker.terms.step > 0 or not is_main
        """Whether it is too late to choose the run's `TrainerStart`."""
        self.progress = self.read_progress()
        self.done = self.progress.step
        """The step up to which earlier processes have evaluated and saved."""
        self._found = {path: _stamps(path) for path in checkpoints_in(folder)} if is_main else {}
        """The checkpoints that were there before this process trained, and their files."""

    def _adopt(self, before: int) -> None:
        """Mark the checkpoints that an earlier release has written in this run, after the time ``before``."""
        found = {path: saved_step(path) for path in checkpoints_in(self.folder)}
        own = {path: step for path, step in found.items() if step and (path / STATE).stat().st_mtime_ns > before}
        for path in own:
            replace_text(path / RUN, self.identity)
        if newest := max(own, key=lambda path: (path / STATE).stat().st_mtime_ns, default=None):
            state = json.loads((newest / STATE).read_bytes())
            best = _best(state["best_metric"], state.get("best_global_step"), state["best_model_checkpoint"])
            self._passes.notes.write(TRAINER_PROGRESS, TrainerProgress(own[newest], best, state["stateful_callbacks"]))

    def read_progress(self) -> TrainerProgress:
        return self._passes.notes.read(TRAINER_PROGRESS) or TrainerProgress()

    def agree_on_start(self, own: TrainerStart | None) -> TrainerStart:
        """The run's start. Worker 0 passes its ``own``, which counts only in a new run."""
        notes = self._passes.notes
        start = notes.read(TRAINER_START) if own is None else notes.agree(TRAINER_START, own)
        return start or TrainerStart()

    def is_own(self, checkpoint: Path) -> bool:
        return _identity_of(checkpoint) == self.identity

    def _own(self) -> dict[Path, int]:
        """This run's checkpoints with their numbers, in rising order, also those in earlier folders."""
        found = (item for folder in (*self._earlier, self.folder) for item in checkpoints_in(folder).items())
        return {path: step for path, step in sorted(found, key=lambda item: item[1]) if self.is_own(path)}

    def complete(self) -> dict[int, Path]:
        """This run's complete checkpoints by step, in rising order, except those of steps that it has to repeat."""
        return {step: path for path, step in self._own().items() if saved_step(path) and step <= self.progress.step}

    def _path(self, step: int | None) -> Path:
        return self.folder / f"checkpoint-{step}"

    def make_room(self, step: int) -> None:
        """Free the name of a checkpoint that is about to be saved, so that callbacks overwrite no earlier file."""
        if step > self.done and self._path(step) in self._found:
            self._renew(self._path(step))

    def begin(self, step: int, best_step: int | None) -> Path:
        """Make the folder of a checkpoint, which has only what callbacks have written into it. The trainer will take
        whatever has the number ``best_step`` for the best."""
        path = self._path(step)
        best = self._path(best_step)
        is_known_best = digest_of(best) == (self.progress.best.digest or None)
        if best != path and not (self.is_own(best) or is_known_best):
            self._vacate(best)
        if path in self._found:
            self._renew(path)
        elif (path / STATE).exists() and not self.is_own(path):  # another program saves into the same folder
            self._vacate(path)
        (path / STATE).unlink(missing_ok=True)  # it is incomplete while it is saved a second time
        return self._mark(path)

    def claim(self, path: Path) -> Path:
        """Make ``path`` an empty folder of this run."""
        self._vacate(path)
        return self._mark(path)

    def _mark(self, path: Path) -> Path:
        path.mkdir(parents=True, exist_ok=True)
        replace_text(path / RUN, self.identity)
        return path

    def _renew(self, path: Path) -> None:
        """Take out of a checkpoint what it had before this process trained."""
        found = self._found.pop(path)
        files = _stamps(path)
        new = {name for name, stamp in files.items() if found.get(name) != stamp}
        if not new:
            self._vacate(path)
        elif self.is_own(path) or new == files.keys():
            for name in files.keys() - new:
                remove(path / name)
        else:
            aside = self._move_aside(path)
            for name in new:
                (path / name).parent.mkdir(parents=True, exist_ok=True)
                (aside / name).rename(path / name)

    def _vacate(self, path: Path) -> None:
        """Delete a checkpoint of this run, and move any other one aside."""
        if self.is_own(path):
            shutil.rmtree(path)
        elif path.exists():
            self._move_aside(path)

    def _move_aside(self, path: Path) -> Path:
        (self.folder / ASIDE).mkdir(exist_ok=True)
        names = (self.folder / ASIDE / (f"{path.name}-{k}" if k > 1 else path.name) for k in count(1))
        text = f"{path} is not of this run. Such checkpoints move to {self.folder / ASIDE} if it needs their names"
        self._passes.host.warn_host("aside", text)
        return path.rename(next(name for name in names if not name.exists()))

    def rotate(self, limit: int | None, newest: int, best: str | None) -> None:
        """Delete this run's checkpoints beyond ``limit``, but neither the ``newest`` nor the ``best``. Those of steps
        that it has to repeat go first, and then the oldest."""
        own = self._own()
        spare = [path for path, step in own.items() if step != newest and not (best and _is_same(path, best))]
        spare.sort(key=lambda path: own[path] < newest)
        for path in spare[: max(0, len(own) - limit)] if limit and limit > 0 else ():
            shutil.rmtree(path, ignore_errors=True)

    def record(self, step: int, state: Any, callbacks: dict[str, Any], note: WriteProgress) -> None:
        """Let ``note`` keep in the run that the trainer has evaluated or saved at ``step``, and has this ``state``."""
        best = self.progress.best
        if state.best_model_checkpoint is not None or state.best_metric != best.metric:
            best = _best(state.best_metric, state.best_global_step, state.best_model_checkpoint)
        self.progress = TrainerProgress(max(self.progress.step, step), best, callbacks)
        note(TRAINER_PROGRESS, self.progress)


class EvaluatedCopies:
    """Saves a guest's own weights at the steps that worker 0 evaluates.

    After a takeover, one stands in for the best model.

    They cost no traffic, but each is only approximately the model that was evaluated. So none has a metric.
    """

    def __init__(self, folder: Path, identity: str, passes: Passes) -> None:
        self.folder = folder
        self.prefix = f"evaluated-{identity}-"
        self._passes = passes

    def _files(self) -> dict[int, Path]:
        numbers = {path.stem.removeprefix(self.prefix): path for path in self.folder.glob(f"{self.prefix}*.pt")}
        return {int(number): path for number, path in numbers.items() if number.isdecimal()}

    def nearest(self, step: int | None) -> int | None:
        """The step of the copy that is nearest to ``step``."""
        return None if step is None else min(self._files(), key=lambda own: abs(own - step), default=None)

    def add(self, step: int, model: nn.Module) -> None:
        """Keep the trained parameters and the buffers of ``model``."""
        state = {
            name: value.detach().to("cpu", copy=True)
            for name, value in model.state_dict(keep_vars=True).items()
            if isinstance(value, torch.Tensor) and (value.requires_grad or not isinstance(value, nn.Parameter))
        }
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            with whole_file(self.folder / f"{self.prefix}{step}.pt") as file:
                torch.save({"format": formats.WORKER, "step": step, "state": state}, file)
        except (OSError, RuntimeError) as error:
            text = f"the model cannot be written to {self.folder} ({error}): a takeover may lack the best one"
            self._passes.host.warn_once("evaluated", text)

    def read(self, step: int) -> dict[str, Any] | None:
        """What `add` has kept; None if the file is damaged."""
        path = self._files()[step]
        try:
            content = torch.load(path, "cpu", weights_only=True)
            return dict(content["state"]) if formats.check(content["format"], formats.WORKER, path.name) else None
        except Exception as error:  # a damaged file may raise anything
            self._passes.host.warn_once("evaluated", f"{path} cannot be read ({str(error)[:200]})")
            return None

    def prune(self, progress: TrainerProgress | None) -> None:
        """Delete the copies that cannot be the best after this ``progress``, and those of other runs. None: all."""
        files = self._files()
        kept = list[int | None]()
        if progress is not None:
            kept = [
                self.nearest(progress.best.step),
                *sorted(step for step in files if step > progress.step)[-PENDING:],
            ]
        for path in set(self.folder.glob("evaluated-*.pt")) - {path for step, path in files.items() if step in kept}:
            with contextlib.suppress(OSError):
                remove(path)


def remember_run(worker_folder: Path, identity: str, start: TrainerStart) -> None:
    """Record for `is_leftover` which run a worker is in."""
    with contextlib.suppress(OSError):
        worker_folder.mkdir(parents=True, exist_ok=True)
        replace_text(worker_folder / KNOWN, dumps([identity, start.digest]))


def is_leftover(checkpoint: Path, worker_folder: Path) -> bool:
    """Whether the worker has been in a run to which ``checkpoint`` does not belong. This needs no connection."""
    with contextlib.suppress(OSError, ValueError):
        identity, start = json.loads((worker_folder / KNOWN).read_bytes())
        return bool(_identity_of(checkpoint) != identity and digest_of(checkpoint) != (start or None))
    return False


def saved_step(checkpoint: Path) -> int | None:
    """The step of a checkpoint; None if it is incomplete. Its state is written last."""
    try:
        return int(json.loads((checkpoint / STATE).read_bytes())["global_step"])
    except OSError, ValueError:
        return None


def digest_of(checkpoint: Path) -> str:
    """Identifies a complete checkpoint, also one of another run; empty for any other path."""
    with contextlib.suppress(OSError, ValueError):
        if (checkpoint / STATE).is_file():
            return hashlib.sha256(_identity_of(checkpoint).encode() + (checkpoint / STATE).read_bytes()).hexdigest()
    return ""


def _identity_of(checkpoint: Path) -> str:
    with contextlib.suppress(OSError, ValueError):
        if (checkpoint / RUN).is_file():
            return (checkpoint / RUN).read_text("utf-8")
    return ""


def checkpoints_in(folder: Path) -> dict[Path, int]:
    """The folders that are named like checkpoints, with their numbers, in rising order."""
    names = (re.fullmatch(r"checkpoint-([0-9]+)", path.name) for path in folder.glob("checkpoint-*"))
    return {folder / name[0]: int(name[1]) for name in sorted(filter(None, names), key=lambda name: int(name[1]))}


def _stamps(folder: Path) -> dict[Path, int]:
    """When each file below a folder was last written, by its relative path."""
    return {path.relative_to(folder): path.stat().st_mtime_ns for path in folder.rglob("*") if path.is_file()}


def _is_same(path: Path, other: str) -> bool:
    return path.resolve() == Path(other).resolve()


def _best(metric: float | None, step: int | None, path: str | None) -> Best:
    best = Best(None if metric is None else float(metric), step)
    if path is not None:
        best.path = path
        best.digest = digest_of(Path(path))
        best.place = f"{Path(path).resolve()} on {socket.gethostname()}"
    return best
