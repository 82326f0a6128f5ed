"""Watches one run: reads its folder a few times a second, serves its page, and feeds trackers.

The `Watcher` can run in a process of its own, so that the run continues if the page or a tracker fails.
`prepare_watcher` starts this module as a program, and `main` is what runs there. That process ends with its parent.
"""

import contextlib
import json
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from .._base.children import TICK, Child, Request, follow_parent
from .._base.json import dumps
from .._base.log import Lines, lines_to, printable
from .._base.throughput import method_text
from ..trace import Entry
from ..tracking import Tracker, find
from .feed import CLOSING, Feed
from .follow import Follower, Tail, is_long, stored
from .status import RunStatus
from .view import View
from .web import SHOWN, Web, directions, listen, metrics, page_data, page_token

PAUSE = 0.25
"""Seconds between two readings of the folder."""
REUSED = 0.5
"""Seconds for which the data made for one page are sent to others, too."""
PARAMETERS = (
    "method",
    "optimizer",
    "problem",
    "gradients",
    "seed",
    "parameters",
    "dtype",
    "transport",
    "engine",
    "shard",
)
"""Fields of a trace's header that trackers get as the parameters of the run."""


def check(folder: Path) -> None:
    """Raise ``ValueError`` unless ``folder`` is that of a run, which may have just begun."""
    if any((folder / name).exists() for name in ("trace.jsonl", "shard-0", "status.json", "logs")):
        return
    reason = "has no trace.jsonl" if folder.is_dir() else "does not exist"
    raise ValueError(
        f"{folder} holds no run: it {reason}; give the folder that `offbeat launch` or `offbeat server` writes to "
        "(--out, or the last of runs/launch, runs/launch-2, ...)"
    )


class Watcher:
    """Watches the run in ``folder``. Serves a page at ``listener``, and passes the run's figures to ``trackers``."""

    def __init__(
        self,
        folder: Path,
        listener: socket.socket | None = None,
        token: str = "",
        trackers: Mapping[str, type[Tracker]] | None = None,
    ) -> None:
        self.folder, self.trackers = folder, trackers or {}
        self.view, self.status = View(), RunStatus()
        self._lock = threading.Lock()  # protects view, status and log, which the threads of the page read
        self._log: deque[str] = deque(maxlen=SHOWN)  # the last lines of the launcher's log
        self._log_file = Tail(folder / "logs" / "launch.log")
        self._trace_folder = folder
        self._begin_trace()
        self._feed: Feed | None = None
        self._last_state = -1.0, ""  # when the data of the page were made last, and these data
        self._web = None if listener is None else Web(listener, self._state, self._metrics, token)

    def _begin_trace(self) -> None:
        """Begin where the stored overview of a long run ends. Trackers need the whole trace."""
        folder = self._trace_folder
        known, self._follower = (View(), Follower(folder)) if self.trackers else stored(folder)
        with self._lock:
            self.view = known

    def run(self, go_on: Callable[[], bool], on_status: Callable[[RunStatus], None] = lambda status: None) -> None:
        """Watch while ``go_on()`` is true. Then read the rest, and close the trackers and the page.

        ``on_status`` is called with the status about four times a second.
        """
        web = self._web
        if web is not None:
            threading.Thread(target=web.serve_forever, name="the page", daemon=True).start()
        try:
            while go_on():
                if not self.read_new():
                    on_status(self.status)
                    time.sleep(PAUSE)
            while self.read_new() and (self.trackers or not is_long(self._trace_folder)):
                pass
        finally:
            if self._feed is not None:
                self._feed.close()
            if web is not None:
                web.shutdown()
                web.server_close()

    def read_new(self) -> bool:
        """Read the new lines of the trace and of the log. Returns whether there may be more of the trace already."""
        if not self.view.header and (shard := self.folder / "shard-0").is_dir() and self._trace_folder != shard:
            self._trace_folder = shard
            self._begin_trace()
        # the status is read before the trace: if the run is over, the trace is then complete
        status = RunStatus.read(self._trace_folder)
        entries = self._follower.read()
        if self._follower.restarted and not self.trackers:
            self._begin_trace()
            return True
        lines = self._log_file.read()
        with self._lock:
            if self._follower.restarted:
                self.view = View()
            for entry in entries:
                self.view.take(entry)
            self._log.extend(line.decode(errors="replace") for line in lines)
            self.status = status
        if self.trackers:
            self._track(entries, self._follower.restarted)
        return bool(entries)

    def _track(self, entries: list[Entry], restarted: bool) -> None:
        """Pass the figures of ``entries`` to the trackers, which start with the trace's header."""
        if self._feed is None:
            if not self.view.header:
                return
            header = self.view.header | {"method": method_text(self.view.header) or None}
            parameters = {name: header[name] for name in PARAMETERS if header.get(name) is not None}
            launched = self.status.content.get("launched")
            parameters |= {} if launched is None else {"workers": launched}
            self._feed = Feed(self.trackers, self.folder, printable(self.folder.resolve().name), parameters)
        self._feed.take(entries, restarted)

    def _state(self) -> str:
        """The data of the page as JSON."""
        with self._lock:
            made, text = self._last_state
            if time.perf_counter() - made > REUSED:
                text = dumps(page_data(self.view, self.status, str(self.folder), list(self._log)))
                self._last_state = time.perf_counter(), text
            return text

    def _metrics(self) -> str:
        with self._lock:
            return metrics(self.view, self.status)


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
