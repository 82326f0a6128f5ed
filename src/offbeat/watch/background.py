"""Starts the watcher of a run in a process of its own.

The run continues if the watcher fails. The watcher ends with the process that has started it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from .._base.json import dumps
from ..tracking import find
from .feed import CLOSING
from .follow import Tail
from .web import listen, url

LOG = "watch.log"


def prepare_watcher(
    page: str | None, track: Sequence[str], token: str
) -> Callable[[Path], contextlib.AbstractContextManager[Callable[[], None]]]:
    """Open the port of the page and load the trackers, so that mistakes are reported before the run begins.

    Returns a function that takes the run's folder and returns a context, inside of which the watcher runs. The context
    provides a function that logs what the watcher has written since the last call. Raises ``ValueError`` or
    ``ImportError`` if the port or a tracker cannot be used.
    """
    listener = None if page is None else listen(page, token)
    for name in track:
        find(name)

    @contextlib.contextmanager
    def watched(folder: Path) -> Iterator[Callable[[], None]]:
        if listener is None and not track:
            yield lambda: None
            return
        (folder / "logs").mkdir(parents=True, exist_ok=True)
        log = logging.getLogger("offbeat.watch")
        output = Tail(folder / "logs" / LOG)
        while output.read():
            pass  # skip the lines of earlier watchers

        def log_output() -> None:
            for line in output.read():
                log.warning(line.decode(errors="replace"))

        with open(folder / "logs" / LOG, "ab") as file:
            files = [] if listener is None else [listener.fileno()]
            settings = {"folder": str(folder), "files": files, "track": list(track), "parent": os.getpid()}
            process = subprocess.Popen(
                [sys.executable, "-m", f"{__package__}.process", dumps(settings)],
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                pass_fds=files,
                start_new_session=True,  # Ctrl-C must reach the run only, which ends before the watcher
            )
        if listener is not None:
            log.info(f"the page is at {url(listener)}")
            listener.close()
        try:
            yield log_output
        finally:
            process.send_signal(signal.SIGTERM)
            try:
                process.wait(CLOSING + 10.0)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            log_output()

    return watched
