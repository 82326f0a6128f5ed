"""The files through which a command and the process of a simulated script talk, in the folder of that simulation.

Both have the same version of offbeat, and the command deletes these files at the end. So they are no stored format.
"""

import contextlib
import json
import math
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Self

from ..._base.files import replace_text
from ..._base.json import dumps_note

ORDER, STATUS, BEGUN = NOTES = ".order.json", ".status.json", ".begun"
"""The last one exists from the first step on."""
TRACE = "trace.jsonl"
"""The file that stays."""


@dataclass(frozen=True)
class SimulationOrder:
    """The settings that the command passes to the script's process.

    The method and the modules to import are in the environment, as for a launched worker.
    """

    cluster: str  # its ``repr``
    script: str = ""  # for the trace
    seed: int = 0
    gain: float = 1.0
    adapts: bool | None = None  # see `RunConfig.adaptation`
    gradients: int | None = None  # after which the script's loops end
    is_cell: bool = False  # of a comparison, which shows the progress itself, and needs no model
    fallback: str = ""  # the method for a script that has neither one of its own nor an optimizer

    def write(self, folder: Path) -> None:
        replace_text(folder / ORDER, dumps_note(asdict(self)))

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Raises ``ValueError`` if there is none."""
        try:
            return cls(**json.loads((folder / ORDER).read_text("utf-8")))
        except (OSError, ValueError, TypeError) as error:
            raise ValueError(
                f"OFFBEAT_SIMULATION = {str(folder)!r}: {error}. Unset it, and start the script with offbeat simulate"
            ) from None


@dataclass
class SimulationStatus:
    """The progress and the results that the script's process reports to the command, once it has a replica."""

    process: int = field(default_factory=os.getpid)
    steps: int = 0
    total: int | None = None  # of steps, if it is known
    loss: float = math.nan  # a running mean
    warnings: list[str] = field(default_factory=list)
    # the rest is known at the end
    has_ended: bool = False
    failure: str = ""  # the name of a `Failure`
    message: str = ""
    figures: dict[str, float] = field(default_factory=dict)  # see `Run.summary`
    score: str = ""  # the figure by which the program judges its last evaluation
    is_higher_better: bool = False
    kept: float | None = None  # the score of its best model, if it keeps that
    kept_among: int = 0  # evaluations in the trace until then; later ones are of that model, perhaps on other data
    output: list[tuple[int, int]] = field(default_factory=list)
    """In a comparison: pairs of a size of the script's output, and the steps taken when it had reached that size."""

    def __str__(self) -> str:
        total = f" of {self.total:,}" if self.total else ""
        return f"step {self.steps:,}{total}" + (f", training loss {self.loss:.3g}" if math.isfinite(self.loss) else "")

    def write(self, folder: Path) -> None:
        replace_text(folder / STATUS, dumps_note(vars(self)))

    @classmethod
    def read(cls, folder: Path) -> Self | None:
        """None while the script has no replica."""
        with contextlib.suppress(OSError):
            return cls(**json.loads((folder / STATUS).read_text("utf-8")))
        return None


def clear(folder: Path) -> None:
    """Delete the files of this module."""
    for name in NOTES:
        (folder / name).unlink(missing_ok=True)
