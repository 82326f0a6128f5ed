"""The ``offbeat`` command line. `main` looks a command up in `COMMANDS`, imports it, parses its flags and runs it.

A command is a dataclass whose fields are its flags: see `command` and `flags`. It is imported only when it is used, so
that ``offbeat --help`` needs no torch, and ``offbeat launch`` can start its server before it imports torch itself.
"""

import errno
import gc
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from importlib import import_module
from typing import NamedTuple

from .. import __version__
from ..core.values import unknown
from ..launcher import head_start
from .command import FAILED, INTERRUPTED, USAGE, Command, UsageError, lack_behind
from .display import err, out, shown, table


class CommandEntry(NamedTuple):
    """Where to import a command from. ``about`` repeats its docstring, so that the overview need not import it."""

    module: str
    name: str
    about: str

    def load(self) -> type[Command]:
        """The class of the command."""
        command: type[Command] = getattr(import_module(f"{__name__}.{self.module}"), self.name)
        return command


COMMANDS = {
    "methods": CommandEntry("catalogue", "Methods", "List all methods, or describe one in full."),
    "tasks": CommandEntry(
        "catalogue", "Tasks", "List the built-in tasks and whether their data was found, or download a data set."
    ),
    "simulate": CommandEntry(
        "simulate",
        "Simulate",
        "Train with one method on simulated workers: offbeat simulate [OPTIONS] SCRIPT [ARGUMENTS], or --task TASK.",
    ),
    "compare": CommandEntry(
        "compare",
        "Compare",
        "Compare methods on simulated workers: offbeat compare [OPTIONS] SCRIPT [ARGUMENTS], or --task TASK.",
    ),
    "reproduce": CommandEntry(
        "reproduce",
        "Reproduce",
        "Test a paper's claims in the simulator, or illustrate all five papers. Without a name, list the studies.",
    ),
    "launch": CommandEntry(
        "launch",
        "LaunchCommand",
        "Train with several workers: offbeat launch [OPTIONS] SCRIPT [ARGUMENTS], or -m MODULE, or --task TASK.",
    ),
    "join": CommandEntry(
        "join",
        "JoinCommand",
        "Join a run on another machine: offbeat join [OPTIONS] SCRIPT [ARGUMENTS], or -m MODULE.",
    ),
    "server": CommandEntry(
        "run",
        "Serve",
        "Host a run for workers on this and other machines. They need its address (HOST:PORT) and OFFBEAT_TOKEN.",
    ),
    "worker": CommandEntry(
        "run",
        "Work",
        "Run one worker: offbeat worker --server HOST:PORT SCRIPT [ARGUMENTS], or -m MODULE, or --task TASK.",
    ),
    "pause": CommandEntry("control", "Pause", "Pause this machine's workers and free its GPUs, until offbeat unpause."),
    "unpause": CommandEntry("control", "Unpause", "Return this machine's GPUs to its run."),
    "attach": CommandEntry(
        "control",
        "Attach",
        "Watch a running or finished run from its folder: in the terminal, in a browser or in a tracker.",
    ),
    "replay": CommandEntry(
        "simulate",
        "Replay",
        "Repeat a recorded run: rerun a simulation, or replay the updates of a real run in one process.",
    ),
    "report": CommandEntry("simulate", "ReportCommand", "Regenerate the HTML report of an earlier run or comparison."),
    "predict": CommandEntry(
        "predict",
        "Predict",
        "Predict from a recorded run how fast other methods and numbers of workers would be, and what limits them.",
    ),
    "advise": CommandEntry(
        "predict",
        "Advise",
        "Estimate from a recorded run how many machines are worth joining, and rank methods by speed.",
    ),
}


def main(argv: Sequence[str]) -> int:
    """Run the command line ``argv``. Returns the exit status."""
    try:
        if not argv or argv[0] in ("-h", "--help"):
            _overview()
            return 0 if argv else USAGE
        if argv[0] == "--version":
            out.print(f"offbeat {__version__}")
            return 0
        if argv[0] not in COMMANDS:
            raise UsageError(unknown("command", argv[0], list(COMMANDS)))
        if tuple(argv) == head_start.WAITING:
            return _serve_for_launcher()
        with head_start.early_server() if _gains_from_early_server(argv) else nullcontext():
            return _run(argv)
    except UsageError as refused:
        err.print(f"offbeat: {shown(refused)}")
        return USAGE
    except (OSError, ModuleNotFoundError) as error:
        if isinstance(error, OSError) and error.errno == errno.EIO:
            return INTERRUPTED  # the terminal is closed, so no message can be shown
        if not (lack := lack_behind(error)):
            raise
        err.print(f"offbeat: {shown(lack)}")
        return FAILED if isinstance(error, OSError) else USAGE
    except KeyboardInterrupt:
        err.print("offbeat: interrupted")
        return INTERRUPTED


@contextmanager
def _importing() -> Iterator[None]:
    """Hide what a new process imports from the garbage collector, which would search it again and again, and at exit."""
    if "torch" in sys.modules:  # a program has called `main`, and has objects of its own
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def _gains_from_early_server(argv: Sequence[str]) -> bool:
    """Whether this process has yet to import torch, and will probably start a server then."""
    return argv[0] == "launch" and len(argv) > 1 and argv[1] not in ("-h", "--help") and "torch" not in sys.modules


def _serve_for_launcher() -> int:
    """Import what a server needs, and then run the command that the launcher sends."""
    with _importing(), suppress(Exception):  # the command meets the same error again, and then has a log for it
        for module in ".run", ".ending", "..host.host":
            import_module(module, __name__)
    argv = head_start.await_command()
    return INTERRUPTED if argv is None else _run(argv)


def _run(argv: Sequence[str]) -> int:
    with _importing():
        from ..errors import CellFailed
        from .flags import parse

        command = COMMANDS[argv[0]].load()
    try:
        return parse(command, argv[0], argv[1:]).run(argv)
    except UsageError as refused:  # `require` names the field of the command, but the user knows only the flag
        if found := re.match(rf"{COMMANDS[argv[0]].name}\.(\w+) = ", str(refused)):
            raise UsageError(f"--{found[1].replace('_', '-')} {found.string[found.end() :]}") from refused
        raise
    except CellFailed as failed:
        err.print(f"offbeat: {shown(failed)}")
        return FAILED


def _overview() -> None:
    out.print("usage: offbeat COMMAND [OPTIONS]\n")
    out.print("Train one PyTorch model on several PCs, or simulate distributed training methods.\n")
    out.print(table(["command", ""], [[name, entry.about] for name, entry in COMMANDS.items()], right=()))
    out.print("offbeat COMMAND --help lists the options of a command.")
