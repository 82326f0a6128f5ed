"""Installs the overlay, the guard and the block on uploads in a simulated run's process. `sitecustomize` calls it."""

import os
import signal
import sys

from ..calls import unredirected
from .calls import RunCalls
from .guard import Embargo, Guard, allow_only
from .view import VARIABLE, RunOverlay, RunSetup

RESTRICTED = "OFFBEAT_RUN_RESTRICTED"
"""The environment variable which says that a process has inherited the Landlock restriction of `allow_only`."""

_overlay: RunOverlay | None = None


def begin(is_pooled: bool) -> None:
    """Call it before the first line of the program. A process ``is_pooled`` if ``multiprocessing`` has started it."""
    global _overlay
    setup = RunSetup.parse(os.environ[VARIABLE])
    _overlay = overlay = RunOverlay(setup)
    if not os.path.isdir(overlay.journal.folder):  # it has outlived its run
        return
    if not is_pooled:
        _note_signals(overlay.journal.signals_of(os.getpid()))
    if os.environ.get(RESTRICTED) != setup.folder:
        os.environ[RESTRICTED] = setup.folder
        allow_only([setup.folder, *setup.shared, *setup.caches, *setup.channels, "/dev/stdout", "/dev/stderr"])
    RunCalls(overlay)
    Embargo(overlay)
    sys.addaudithook(Guard(overlay, notes_packages=not is_pooled).hook())


def refuse_leftover(checkpoint: str, output: str) -> None:
    """Refuse a simulated run that would continue from a ``checkpoint`` which the user has in its ``output`` folder.

    An earlier training has left it there, and the run would simulate only the few steps that remain.
    """
    if (overlay := _overlay) is not None:
        with unredirected():
            path, folder = overlay.locate(checkpoint, True), overlay.locate(output, True)
            if path.startswith(os.path.join(folder, "")) and overlay.visible(path) == path and os.path.exists(path):
                overlay.refuse(
                    f"it would continue from {overlay.shown(path)}, which an earlier training has left. Give it another "
                    "output folder; to begin at that checkpoint on purpose, name it from there"
                )


def _note_signals(file: str) -> None:
    """Let the command see that the process was asked to stop, even if its script handles that and ends with status 0."""
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | getattr(os, "O_NONBLOCK", 0)
    signal.set_wakeup_fd(os.open(file, flags, 0o600))
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))
