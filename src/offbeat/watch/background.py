"""Runs the `Watcher` of a run in a process of its own, so that the run continues if the page or a tracker fails.

`prepare_watcher` starts this module as a program, and `main` is what runs there. That process ends with its parent.
"""

import contextlib
import json
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from .._base.children import TICK, Child, Request, follow_parent
from .._base.json import dumps
from .._base.log import Lines, lines_to
from ..tracking import find
from .feed import CLOSING
from .follow import Tail
from .watcher import Watcher
from .web import directions, listen, page_token

LOG = "watch.log"
START_TIMEOUT = 60.0
"""Seconds for which a run waits until its watcher has started."""


def prepare_watcher(
    page: str | None, track: Sequence[str]
) -> Callable[[Path], contextlib.AbstractContextManager[Callable[[], None]]]:
    """Try the port of the page and load the trackers, so that mistakes are reported before the run begins.

    Returns a function that takes the run's folder and returns a context, inside of which the watcher runs. The context
    provides a function that logs what the watcher has written since the last call. Raises ``ValueError`` or
    ``ImportError`` if the port or a tracker cannot be used.
    """
    if page is not None:
        listen(page).close()
    for name in track:
        find(name)

    @contextlib.contextmanager
    def watched(folder: Path) -> Iterator[Callable[[], None]]:
        if page is None and not track:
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

        settings = dumps({"folder": str(folder), "page": page, "track": list(track)})
        with open(folder / "logs" / LOG, "ab") as file:
            command = [sys.executable, "-m", __name__, settings]
            process = Child(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=file)
        try:
            if address := _first_line(process):
                log.info(f"the page is at {address}")
            yield log_output
        finally:
            process.ask()
            if process.wait(CLOSING + 10.0) is None:
                process.kill()
                process.wait(10.0)
            log_output()

    return watched


def _first_line(process: Child) -> str:
    """Wait for the only line that the watcher prints: the address of its page, if it has one. Empty if it has failed."""
    line, until = b"", time.perf_counter() + START_TIMEOUT
    while not line.endswith(b"\n") and (part := process.read()) != b"" and time.perf_counter() < until:
        line += part or b""
        time.sleep(TICK)
    process.close()
    return line.decode(errors="replace").strip()


def main(argument: str) -> None:
    """Watch a run until this process is asked to stop. ``argument`` has the settings as JSON."""
    settings = json.loads(argument)
    requests: list[Request] = []
    signal.signal(signal.SIGTERM, lambda *_: requests.append(Request.STOP))
    follow_parent(requests.append)
    folder, listener = Path(settings["folder"]), None if settings["page"] is None else listen(settings["page"])
    token = "" if listener is None else page_token(listener, folder)
    print("" if listener is None else directions(listener, folder), flush=True)
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # what trackers print goes to the log
    with lines_to(Lines("%(message)s")):
        trackers = {name: find(name) for name in settings["track"]}
        watcher = Watcher(folder, listener, token, trackers)
        try:
            watcher.run(lambda: not requests)
        except Exception as error:
            logging.getLogger("offbeat.watch").exception(
                f"the watcher failed ({error!r}): the run continues without it"
            )


if __name__ == "__main__":
    main(sys.argv[1])
