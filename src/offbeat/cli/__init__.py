"""The command line. Modules that import torch are imported only with a command that needs them."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from importlib import import_module
from typing import NamedTuple

from .. import __version__
from ..core.values import unknown
from .command import FAILED, INTERRUPTED, USAGE, Command, UsageError
from .display import err, out, shown, table


class CommandEntry(NamedTuple):
    """The module and class of a command, and its docstring, so that the overview need not import it."""

    module: str
    name: str
    about: str

    def load(self) -> type[Command]:
        """The class of the command."""
        command: type[Command] = getattr(import_module(f"{__name__}.{self.module}"), self.name)
        return command


COMMANDS = {
    "methods": CommandEntry("simulate", "Methods", "List all methods, or describe one in full."),
    "tasks": CommandEntry("simulate", "Tasks", "List all tasks, the data that each needs, and whether it was found."),
    "simulate": CommandEntry(
        "simulate",
        "Simulate",
        "Train one method on a simulated cluster; write its trace, a summary and a page with pictures.",
    ),
    "compare": CommandEntry(
        "simulate",
        "Compare",
        "Run each method with each number of workers and seed, for equally many gradients; write results and a page.",
    ),
    "reproduce": CommandEntry(
        "reproduce",
        "Reproduce",
        "Repeat the runs of a paper's claim and compare with the published numbers; without a name, list the studies.",
    ),
    "launch": CommandEntry(
        "launch",
        "LaunchCommand",
        "Train in several processes: offbeat launch [OPTIONS] SCRIPT [ARGUMENTS], or -m MODULE, or --task TASK.",
    ),
    "join": CommandEntry(
        "join",
        "Join",
        "Train in the run of another machine: offbeat join [OPTIONS] INVITATION SCRIPT [ARGUMENTS], or -m MODULE.",
    ),
    "server": CommandEntry(
        "run",
        "Serve",
        "Host a run for workers of this and other machines. They need its address (HOST:PORT) and OFFBEAT_TOKEN.",
    ),
    "worker": CommandEntry(
        "run",
        "Work",
        "Run one worker: offbeat worker --server HOST:PORT SCRIPT [ARGUMENTS], or -m MODULE, or --problem TASK.",
    ),
    "attach": CommandEntry(
        "attach",
        "Attach",
        "Watch a running or finished run by its folder alone: in the terminal, on a page or in a tracker.",
    ),
    "replay": CommandEntry(
        "simulate",
        "Replay",
        "Repeat a recorded run: simulate it from its header, or replay the order of a real run in one process.",
    ),
    "report": CommandEntry("simulate", "Report", "Draw the page of an earlier run or comparison again."),
    "predict": CommandEntry(
        "predict",
        "Predict",
        "Predict from a recorded run how fast other methods and numbers of workers are, and what limits them.",
    ),
    "advise": CommandEntry(
        "predict",
        "Advise",
        "Say what more machines like those of a recorded run are worth against one alone, and rank methods by speed.",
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
        return _run(argv)
    except UsageError as refused:
        err.print(f"offbeat: {shown(refused)}")
        return USAGE
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return INTERRUPTED  # the terminal is closed, so no message can be shown
    except KeyboardInterrupt:
        err.print("offbeat: interrupted")
        return INTERRUPTED


def _run(argv: Sequence[str]) -> int:
    from ..experiment import CellFailed
    from .flags import parse

    try:
        return parse(COMMANDS[argv[0]].load(), argv[0], argv[1:]).run(argv)
    except CellFailed as failed:
        err.print(f"offbeat: {shown(failed)}")
        return FAILED


def _overview() -> None:
    out.print("usage: offbeat COMMAND [OPTIONS]\n")
    out.print("Train neural networks without lockstep, on real and simulated clusters.\n")
    out.print(table(["command", ""], [[name, entry.about] for name, entry in COMMANDS.items()], right=()))
    out.print("offbeat COMMAND --help lists the options of a command.")
