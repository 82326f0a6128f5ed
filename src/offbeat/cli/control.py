"""The commands that reach a run through its folder.

``offbeat attach`` watches a run. With ``offbeat pause`` and ``offbeat unpause``, the owner of a machine takes its GPUs
back from a run, and returns them.
"""

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any, ClassVar

from cyclopts import Parameter

from .._base.formats import OtherVersion
from .._base.json import numbers
from .._base.log import Lines, lines_to
from ..launcher.folder import PauseRequest
from ..tracking import find
from ..watch.status import STALE, RunStatus
from ..watch.watcher import Watcher, check
from ..watch.web import directions, listen, page_token
from .board import board
from .command import Command, Positional, UsageError, usage_errors
from .display import err, show_throughput, shown
from .flags import Trackers


@dataclass(frozen=True)
class Attach(Command):
    """Watch a running or finished run from its folder: in the terminal, in a browser or in a tracker."""

    folder: Positional[Path]
    """The folder of the run: the --out of `offbeat launch` or `offbeat server`."""
    page: Annotated[str | None, Parameter(metavar="[HOST:]PORT")] = None
    """Serve a live page and metrics on this port until Ctrl-C (0 picks a free port). Other machines need the secret in
    the file page-token of the run's folder."""
    track: Trackers = ()
    """Log the metrics of the whole run to these trackers: csv, tensorboard, wandb, mlflow, or your own MODULE:CLASS."""

    @lines_to(Lines())
    def run(self, argv: Sequence[str]) -> int:
        with usage_errors():
            check(self.folder)
            trackers = {name: find(name) for name in self.track}
            listener = None if self.page is None else listen(self.page)
            token = "" if listener is None else page_token(listener, self.folder)
        if listener is not None:
            err.print(
                f"offbeat: the page is at {shown(directions(listener, self.folder))}; Ctrl-C ends the page, not the run"
            )
        watcher = Watcher(self.folder, listener, token, trackers)
        try:
            with board() as show_status:
                watcher.run(
                    lambda: listener is not None or not watcher.status.over or watcher.read_new(),
                    lambda status: show_status(_displayed(status)) if status.content and not status.over else None,
                )
        except OtherVersion as error:
            raise UsageError(f"the trace in {self.folder}: {error}") from None
        except KeyboardInterrupt:
            pass  # it ends the page, as the message above announces
        view = watcher.view
        how = "is over" if watcher.status.over else f"is still running ({watcher.status.phase})"
        lasted = timedelta(seconds=round(view.seconds))
        err.print(
            f"offbeat: the run in {shown(self.folder)} {how}: {view.gradients:,} steps in {lasted}, "
            f"{view.crashes} crashes"
        )
        for notice in view.notices:
            err.print(f"after {notice.gradients:,} steps: {shown(notice.text)}")
        show_throughput(view.throughput, view.header, err, watcher.status.names)
        return 0


def _displayed(status: RunStatus) -> dict[str, Any]:
    """The content of a status for the terminal. The workers of a silent run have no speed, and its phase is shown."""
    workers = [numbers(worker) for worker in status.content["workers"]]
    if status.age <= STALE:
        return status.content | {"workers": workers}
    return status.content | {"workers": [w | {"rate": math.nan} for w in workers], "ending": status.phase}


PATIENCE = 10.0
"""Seconds within which a launcher must take a request."""


def _ask(folder: Path, pauses: bool) -> None:
    """Raises ``ValueError`` if no launcher takes the request."""
    if not (folder / "logs").is_dir():
        raise ValueError(f"{folder} is not the folder of a run: give the --out of offbeat launch or offbeat join")
    request, end = PauseRequest(folder), time.perf_counter() + PATIENCE
    request.make(pauses)
    while request.is_pending:
        if time.perf_counter() > end and request.take() is not None:
            raise ValueError(f"no launcher in {folder} has answered within {PATIENCE:g} s: its run has probably ended")
        time.sleep(0.05)


@dataclass(frozen=True)
class Pause(Command):
    """Pause this machine's workers and free its GPUs, until offbeat unpause."""

    DETAILS: ClassVar = (
        "If you pause a guest, the run continues without it. If you pause the first machine of a data parallel run, "
        "the others wait for up to a day."
    )

    folder: Positional[Path]
    """The --out of `offbeat launch` or `offbeat join`, such as runs/launch or runs/join."""

    def run(self, argv: Sequence[str]) -> int:
        with usage_errors():
            _ask(self.folder, pauses=True)
        err.print("offbeat: this machine's workers leave after their next step; offbeat unpause starts them again")
        return 0


@dataclass(frozen=True)
class Unpause(Command):
    """Return this machine's GPUs to its run."""

    folder: Positional[Path]
    """The --out of `offbeat launch` or `offbeat join`, such as runs/launch or runs/join."""

    def run(self, argv: Sequence[str]) -> int:
        with usage_errors():
            _ask(self.folder, pauses=False)
        err.print("offbeat: this machine trains again")
        return 0
