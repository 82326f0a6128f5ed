"""The main program of the process that `background` starts."""

import json
import logging
import os
import signal
import sys
from pathlib import Path

from .._base.log import Lines, lines_to
from .._base.stopping import Request, follow_parent
from ..tracking import find
from .watcher import Watcher
from .web import directions, listen, page_token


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
