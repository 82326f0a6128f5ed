"""Watches one run: reads its folder a few times a second, serves its page, and feeds trackers."""

import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path

from .._base.json import dumps
from .._base.log import printable
from .._base.throughput import method_text
from ..trace import Entry
from ..tracking import Tracker
from .feed import Feed
from .follow import Follower, Tail, is_long, stored
from .status import RunStatus
from .view import View
from .web import SHOWN, Web, metrics, page_data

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
