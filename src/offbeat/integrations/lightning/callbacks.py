"""Support for Lightning's own callbacks in a run: those for checkpoints, early stopping and fine-tuning."""

import contextlib
import json
import os
import pickle
import socket
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import nn

from ..._base.json import dumps_note
from ...core.method import Method

KEY = "offbeat"
"""The entry of a note that is no callback's state, and the entry of a checkpoint with the run's identity."""


class CallbackStates:
    """Converts the states of the callbacks for checkpoints and early stopping to a note of the run, and back.

    Only worker 0 keeps them true. It needs them after a restart, and all other workers at the end. The paths in a note
    may be those of another machine, where any file may have their names. So a path counts only if its file has the
    run's ``identity``.
    """

    def __init__(self, trainer: Any, identity: str) -> None:
        self.trainer, self.identity = trainer, identity
        self.step: int | None = None
        """The last step whose end they have seen, if that is known."""
        self._unmarked = set[str]()  # files of the run without its identity: from ``ckpt_path``, or an earlier release
        self._lost: list[tuple[Any, float, str]] = []  # of each best checkpoint elsewhere: callback, score and sentence

    def dump(self) -> str:
        """The states of the callbacks."""
        states = {callback.state_key: callback.state_dict() for callback in self._callbacks()}
        named = {path for state in states.values() for path in _files(state)}
        own = {"machine": socket.gethostname(), "unmarked": sorted(path for path in named if not self._is_marked(path))}
        return dumps_note(
            states | {KEY: own | {"step": self.step}},
            lambda x: {"tensor": x.tolist()} if isinstance(x, torch.Tensor) else str(x),
        )

    def load(self, text: str, saves: bool) -> list[str]:
        """Give the callbacks the states of `dump`, unless ``text`` is empty. A worker that ``saves`` forgets the files
        that it lacks. Returns a sentence for each best checkpoint among them."""
        states = json.loads(text or "{}", object_hook=lambda x: torch.tensor(x["tensor"]) if "tensor" in x else x)
        lost, own = [], states.get(KEY, {})
        self.step = own.get("step")
        for callback in self._callbacks():
            if not (state := states.get(callback.state_key)):
                continue
            if "dirpath" in state:
                unmarked = own.get("unmarked", _files(state))
                self._unmarked.update(path for path in _files(state) if path in unmarked and _is_beside(path, callback))
                if not all(map(self.has, _files(state))):
                    state = self._newer(state, callback.state_key) or state
                if any(self.has(path) and Path(path).parent == Path(state["dirpath"]) for path in _files(state)):
                    callback.dirpath = state["dirpath"]  # each process of a logger has chosen another version
                if saves and (best := state["best_model_path"]) and not self.has(best):
                    score = (
                        ""
                        if state["best_model_score"] is None
                        else f", with the score {float(state['best_model_score']):.6g},"
                    )
                    lost.append(
                        f"the best checkpoint so far{score} was saved as {best[:500]} on {own.get('machine', 'the host')}, "
                        "and is not on this machine: best_model_path names only those that are"
                    )
                    if state["best_model_score"] is not None:
                        self._lost.append((callback, float(state["best_model_score"]), lost[-1]))
                state = (self._here(state, callback) if saves else state) | {"dirpath": callback.dirpath}
            callback.load_state_dict(state)
        return lost

    def unbeaten(self) -> Iterator[str]:
        """The sentences of `load` for the checkpoints that are still better than all on this machine."""
        for callback, score, text in self._lost:
            best = callback.best_model_score
            if best is None or (score > float(best) if callback.mode == "max" else score < float(best)):
                yield text

    def has(self, path: str) -> bool:
        """Whether this machine has a checkpoint of the run at ``path``."""
        return self._is_marked(path) or (path in self._unmarked and ("://" in path or os.path.exists(path)))

    def _callbacks(self) -> list[Any]:
        return [*self.trainer.checkpoint_callbacks, *self.trainer.early_stopping_callbacks]

    def _is_marked(self, path: str) -> bool:
        """The file is searched, and not loaded: that might need classes of the script."""
        with contextlib.suppress(OSError, ValueError, zipfile.BadZipFile), zipfile.ZipFile(path) as file:
            pickles = (name for name in file.namelist() if name.endswith("/data.pkl"))
            return any(self.identity.encode() in file.read(name) for name in pickles)
        return False

    def _here(self, state: dict[str, Any], callback: Any) -> dict[str, Any]:
        """``state`` with only the files that this machine has."""
        if all(map(self.has, _files(state))):
            return state
        scores = {path: score for path, score in state["best_k_models"].items() if self.has(path)}
        ranked = sorted(scores, key=scores.__getitem__, reverse=callback.mode == "max") or [""]
        best = state["best_model_path"] if self.has(state["best_model_path"]) else ranked[0]
        return state | {
            "best_k_models": scores,
            "best_model_path": best,
            "best_model_score": scores.get(best),
            "kth_best_model_path": ranked[-1],
            "kth_value": scores.get(ranked[-1], callback.kth_value),
            "last_model_path": state["last_model_path"] if self.has(state["last_model_path"]) else "",
        }

    def _newer(self, state: dict[str, Any], key: str) -> dict[str, Any] | None:
        """The state in the run's newest checkpoint, which may have replaced one that ``state`` names."""
        with contextlib.suppress(OSError, ValueError, RuntimeError, KeyError, pickle.UnpicklingError):
            own = filter(self._is_marked, map(str, Path(state["dirpath"]).glob("*.ckpt")))
            newest = torch.load(max(own, key=os.path.getmtime), "cpu", weights_only=True, mmap=True)
            return dict(newest["callbacks"][key])
        return None


def _files(state: dict[str, Any]) -> list[str]:
    """The checkpoints that the state of a callback names."""
    names = state.get("best_model_path"), state.get("last_model_path"), *state.get("best_k_models", ())
    return [name for name in names if name]


def _is_beside(path: str, callback: Any) -> bool:
    """Whether ``path`` lies in the callback's own folder, or in that of another version of its logger."""
    own, parts = Path(callback.dirpath or "").parts, Path(path).parts
    differing = [k for k, (a, b) in enumerate(zip(own, parts, strict=False)) if a != b]
    return len(parts) > len(own) > 0 and ".." not in parts and differing in ([], [len(own) - 2])


def last_evaluation(trainer: Any) -> tuple[dict[str, Any], str, bool]:
    """Return the metrics of the present validation or test, the monitored one, and whether higher is better."""
    metrics = dict(trainer._results.metrics(on_step=False)["callback"]) if trainer._results is not None else {}
    callbacks = *trainer.checkpoint_callbacks, *trainer.early_stopping_callbacks
    judge = next((one for one in callbacks if getattr(one, "monitor", None) in metrics), None)
    return metrics, "" if judge is None else judge.monitor, getattr(judge, "mode", "") == "max"


def best_checkpoints(trainer: Any) -> list[tuple[str, float, bool]]:
    """Return for each best checkpoint the monitored metric, its value, and whether higher is better."""
    callbacks = (one for one in trainer.checkpoint_callbacks if getattr(one, "best_model_score", None) is not None)
    return [(one.monitor, float(one.best_model_score), one.mode == "max") for one in callbacks]


CURE = "leave out the method, since the automatic mode can, or train in two runs with a checkpoint between them"


def _is_a(callback: Any, name: str) -> bool:
    return any(kind.__name__ == name for kind in type(callback).__mro__)


class Unfreezing:
    """Lets the ``BaseFinetuning`` callbacks of a ``trainer`` unfreeze parameters during a run.

    A run's model has the same parameters from its start to its end. So with such a callback it also has the frozen
    ones, which stay as they are until the callback gives them to the optimizer.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._callbacks = [callback for callback in trainer.callbacks if _is_a(callback, "BaseFinetuning")]

    def parameters(self) -> list[nn.Parameter]:
        """Return the frozen parameters that the callbacks may unfreeze."""
        candidates = self._trainer.lightning_module.parameters() if self._callbacks else ()
        return [p for p in candidates if not p.requires_grad and p.is_floating_point() and type(p) is nn.Parameter]

    def obstacle(self, method: Method) -> str:
        """The warning for a ``method`` that cannot train further parameters. Raises ``ValueError`` if these are sure to
        come. Empty without such a callback."""
        text, epochs = "", self._trainer.max_epochs
        for callback in self._callbacks:
            text = (
                f"{method.name} cannot train the frozen parameters that the callback {type(callback).__name__} "
                f"unfreezes: {CURE}"
            )
            if _is_a(callback, "BackboneFinetuning") and not 0 <= epochs <= callback.unfreeze_backbone_at_epoch:
                raise ValueError(text)
        return text

    def begin_epoch(self) -> None:
        """Let the callbacks begin the trainer's present epoch, which the worker skips."""
        for callback in self._callbacks:
            callback.on_train_epoch_start(self._trainer, self._trainer.lightning_module)
