"""The main program of the process that `background` starts."""

from __future__ import annotations

import json
import logging
import os
import signal
import socket
import sys
from pathlib import Path

from .._base.log import Lines, lines_to
from .._base.token import read_token
from ..tracking import find
from .watcher import Watcher


def main(argument: str) -> None:
    """Watch a run until SIGTERM, or until the parent process has ended. ``argument`` has the settings as JSON."""
    settings = json.loads(argument)
    signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, frame: signals.append(number))
    listener = socket.socket(fileno=settings["files"][0]) if settings["files"] else None
    with lines_to(Lines("%(message)s")):
        trackers = {name: find(name) for name in settings["track"]}
        watcher = Watcher(Path(settings["folder"]), listener, read_token(), trackers)
        try:
            watcher.run(lambda: not signals and os.getppid() == settings["parent"])
        except Exception as error:
            logging.getLogger("offbeat.watch").exception(
                f"the watcher failed ({error!r}): the run continues without it"
            )


if __name__ == "__main__":
    main(sys.argv[1])
