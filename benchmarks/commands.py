"""How long does a user wait for each command, with a small and with a large input?

The small model has 100,000 parameters and the large one 100 million; both take eight steps of four micro-batches. The
small trace has 2,000 gradients of eight simulated workers, and the large one a million. A *start* lasts from the command
to the process's first gradient, and an *end* from the main worker's last gradient to the command's exit. All else is the
whole command. Each is run once, after a small run that fills the caches of Python and of the compiler.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from .support.measure import Row
from .support.record import Record

SCRIPT = Path(__file__).parent / "peers" / "brief.py"
PORTED = SCRIPT.with_name("brief_ported.py")
OFFBEAT = "-m", "offbeat"
TIMEOUT = 1800.0


class Size(NamedTuple):
    parameters: int
    gradients: int


SIZES = {"small": Size(100_000, 2_000), "large": Size(100_000_000, 1_000_000)}


class Command:
    """Python with these ``words``, which starts at once in ``folder``. The stack ends it if it is still running."""

    def __init__(self, stack: ExitStack, folder: Path, words: Sequence[object], **variables: str) -> None:
        self.began, self._log = time.time(), stack.enter_context(tempfile.TemporaryFile("w+"))  # noqa: SIM115
        self._process = subprocess.Popen(
            [sys.executable, *map(str, words)], cwd=folder, env=os.environ | variables,
            stdin=subprocess.DEVNULL, stdout=self._log, stderr=subprocess.STDOUT,
        )  # fmt: skip
        stack.enter_context(self._process)
        stack.callback(self._process.terminate)

    def wait(self) -> float:
        """Return the time of its exit. Raises ``RuntimeError`` if it has failed."""
        if status := self._process.wait(TIMEOUT):
            self._log.seek(0)
            raise RuntimeError(f"{self._process.args} has ended with the status {status}:\n{self._log.read()[-2000:]}")
        return time.time()

    def wait_for(self, path: Path) -> None:
        while not path.exists():
            if self._process.poll() is not None or time.time() > self.began + TIMEOUT:
                raise RuntimeError(f"{self._process.args} has not written {path}")
            time.sleep(0.05)


def whole(folder: Path, *words: object, **variables: str) -> float:
    """The seconds of one command of offbeat."""
    with ExitStack() as stack:
        command = Command(stack, folder, [*OFFBEAT, *words], **variables)
        return command.wait() - command.began


def times_in(notes: Path) -> list[float]:
    return [float(line) for line in notes.read_text().split()]


def training(size: Size) -> Iterator[tuple[str, float]]:
    """The waits of the commands that run a script."""
    variables = {"BENCH_PARAMETERS": str(size.parameters)}
    ways = {"the script alone": [SCRIPT], "`launch`": [*OFFBEAT, "launch", "--workers", 2, PORTED]}
    for name, words in ways.items():
        with tempfile.TemporaryDirectory() as place, ExitStack() as stack:
            command = Command(stack, Path(place), words, BENCH_NOTES=place, **variables)
            ended, times = command.wait(), times_in(Path(place, "main"))
            yield f"{name}, start", times[0] - command.began
            yield f"{name}, end", ended - times[-1]
            if name == "the script alone":
                yield f"{name}, in all", ended - command.began
    with tempfile.TemporaryDirectory() as place, ExitStack() as stack:
        folder, noted = Path(place), variables | {"BENCH_NOTES": place}
        words = [*OFFBEAT, "launch", "--invite", "--advertise", "127.0.0.1", "--out", "first", PORTED, "waiting"]
        (first := Command(stack, folder, words, **noted)).wait_for(folder / "main")
        invitation = (folder / "first" / "invitation").read_text().strip()
        guest = Command(stack, folder, [*OFFBEAT, "join", PORTED, "waiting"], OFFBEAT_INVITATION=invitation, **noted)
        ended, _ = guest.wait(), first.wait()
        yield "`join`, start", times_in(folder / "guest")[0] - guest.began
        yield "`join`, end", ended - times_in(folder / "main")[-1]
    with tempfile.TemporaryDirectory() as place:
        folder, script = Path(place), ("--workers", 4, SCRIPT)
        yield "`simulate`, a script", whole(folder, "simulate", "--method", "dana-zero", *script, **variables)
        methods = "--methods", "dana-zero", "slowmo"
        yield "`compare`, two methods and the script alone", whole(folder, "compare", *methods, *script, **variables)


def reading(size: Size) -> Iterator[tuple[str, float]]:
    """The waits of the command that makes a trace, and of those that read it."""
    with tempfile.TemporaryDirectory() as place:
        folder, task = Path(place), ("--task", "quadratic", "--method", "dana-zero", "--lr", 0.001)
        yield "`simulate`, a task", whole(folder, "simulate", *task, "--gradients", size.gradients, "--out", "run")
        for name, *flags in ["report"], ["replay"], ["predict"], ["advise", "--estimate"]:
            yield f"`{' '.join([name, *flags])}`", whole(folder, name, *flags, "run")


def run() -> list[Row]:
    list(training(Size(2_000_000, 0)))  # large enough for the compiled kernels
    rows = [Row("small", "s", (whole(Path.cwd(), "--help"),), "`--help`", less=True)]
    rows.append(Row("small", "s", (whole(Path.cwd(), "launch", "--help"),), "`launch --help`", less=True))
    for name, size in SIZES.items():
        for waits in training(size), reading(size):
            for command, seconds in waits:
                print(f"{command}, {name}: {seconds:.1f} s", flush=True)
                rows.append(Row(name, "s", (seconds,), command, less=True))
    return rows


def summary(record: Record) -> list[Sequence[str]]:
    def cell(command: str, size: str) -> str:
        row = record.find(command, size)
        return "-" if row is None else f"{row.median:.1f} s"

    commands = dict.fromkeys(row.group for row in record.rows)
    return [("command", *SIZES), *((command, *(cell(command, size) for size in SIZES)) for command in commands)]
