"""The states of Lightning's callbacks for checkpoints and early stopping, as a text for a note of the run.

Only worker 0 keeps them true. It needs them after a restart, and all other workers at the end.
"""

from __future__ import annotations

import contextlib
import json
import os
import pickle
from pathlib import Path
from typing import Any

import torch

from .._base.json import dumps_note


def dump_states(trainer: Any) -> str:
    """The states of the trainer's callbacks."""
    states = {callback.state_key: callback.state_dict() for callback in _callbacks(trainer)}
    return dumps_note(states, lambda x: {"tensor": x.tolist()} if isinstance(x, torch.Tensor) else str(x))


def load_states(trainer: Any, text: str) -> None:
    """Give the trainer's callbacks the states of `dump_states`, unless ``text`` is empty."""
    states = json.loads(text or "{}", object_hook=lambda x: torch.tensor(x["tensor"]) if "tensor" in x else x)
    for callback in _callbacks(trainer):
        if state := states.get(callback.state_key):
            if "dirpath" in state:
                callback.dirpath = state["dirpath"]  # each process of a logger has chosen another version
                state = _newer(state, callback.state_key) or state
            callback.load_state_dict(state)


def _callbacks(trainer: Any) -> list[Any]:
    return [*trainer.checkpoint_callbacks, *trainer.early_stopping_callbacks]


def _newer(state: dict[str, Any], key: str) -> dict[str, Any] | None:
    """The state in the newest checkpoint, if one that ``state`` names was replaced after the note was made."""
    named = filter(None, [state["best_model_path"], *state["best_k_models"]])
    if not all(map(os.path.exists, named)):
        with contextlib.suppress(OSError, ValueError, RuntimeError, KeyError, pickle.UnpicklingError):
            newest = max(Path(state["dirpath"]).glob("*.ckpt"), key=os.path.getmtime)
            newer: dict[str, Any] = torch.load(newest, "cpu", weights_only=True, mmap=True)["callbacks"][key]
            return newer
    return None
