"""The tracker for TensorBoard."""

import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from . import Tracker


class TensorBoard(Tracker):
    """Writes event files to ``tensorboard/`` in the run's folder, and deletes earlier ones there.

    To see them, run ``tensorboard --logdir FOLDER``.
    """

    needs = "tensorboard"

    def __init__(self, folder: Path, name: str, parameters: Mapping[str, Any]) -> None:
        from torch.utils.tensorboard import SummaryWriter

        shutil.rmtree(folder / "tensorboard", ignore_errors=True)
        self._writer = SummaryWriter(str(folder / "tensorboard"), flush_secs=10)
        lines = "\n".join(f"| {_cell(key)} | {_cell(value)} |" for key, value in parameters.items())
        self._writer.add_text("parameters", f"| parameter | {_cell(name)} |\n|---|---|\n{lines}")

    def log(self, figures: Mapping[str, float], gradients: int, seconds: float) -> None:
        for name, value in figures.items():
            self._writer.add_scalar(name, value, gradients)

    def close(self) -> None:
        self._writer.close()


def _cell(value: object) -> str:
    """``value`` for a cell of a Markdown table, with character references in place of all that could be markup."""
    return re.sub(r"[\\`*_\[\]<>&|\n]", lambda found: f"&#{ord(found[0])};", str(value))
