"""How far a rank has come in its script, and what the script does in every step."""

import sysconfig
import traceback
from pathlib import Path

import torch

from .._base.log import WORKER

NOTICEABLE = 8
"""A script that has made the ranks wait in so many steps in a row is told so."""
WAITS = (
    "the script calls {} in every step, at {}. So the ranks wait for each other there, as under DDP, and the slowest one sets "
    "the pace of each step. To let them drift apart, call it less often"
)


class ScriptProgress:
    """Counts how far one rank has come in its script, and notices the calls that the script makes in every step."""

    def __init__(self) -> None:
        self.position = 0
        """Twice the number of backward passes for which DDP would have averaged the gradients, and one more once a step
        has followed the last. Ranks agree on it even if one leaves out a step."""
        self.collectives = 0
        """How many collectives of all ranks the script has come to."""
        self.steps = 0
        self.tells = False
        """Whether `note_wait` may still say something."""
        self._streaks: dict[str, tuple[int, int]] = {}  # by call: its last step, and the steps in a row until then

    def note_backward(self) -> None:
        self.position += 2 - self.position % 2

    def note_step(self) -> None:
        self.position |= 1
        self.steps += 1

    def streak(self, call: str) -> int:
        """Record a ``call`` of the script. Returns in how many steps in a row it has made it."""
        last, count = self._streaks.get(call, (-1, 0))
        self._streaks[call] = self.steps, count if last == self.steps else count + 1 if last == self.steps - 1 else 1
        return self._streaks[call][1]

    def note_wait(self, call: str) -> None:
        """Record a ``call`` that makes the ranks wait for each other. If each step has one, say so once."""
        if self.tells and self.streak(call) >= NOTICEABLE:
            self.tells = False
            WORKER.warning(WAITS.format(call, _calling_line()))


def _calling_line() -> str:
    """The line of the script that is running, and the last one of each library through which its call has come."""
    libraries = [Path(sysconfig.get_path(name)) for name in ("purelib", "platlib", "stdlib")]
    plumbing = Path(torch.__file__).parent, Path(__file__).parents[1]
    lines = {}
    for frame in traceback.extract_stack():
        file = Path(frame.filename)
        folder = next(filter(file.is_relative_to, libraries), None)
        if file.is_absolute() and not any(map(file.is_relative_to, plumbing)) and folder is not libraries[-1]:
            name = file if folder is None else file.relative_to(folder)
            lines["" if folder is None else name.parts[0]] = f"{name}:{frame.lineno}"
    return ", by way of ".join(lines.values())
