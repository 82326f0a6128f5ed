"""`NoticeBoard`: what a host has to tell the people at all terminals of its run."""

import logging
import secrets
import time
from collections import deque
from itertools import count

from .._base.redaction import without_secrets

KEPT = 50
"""Notices in a status. A terminal that has missed more shows only these."""


class NoticeBoard(logging.Handler):
    """The newest notices. Each line that is written to `log` becomes one, and goes on to the host's own ``log``."""

    def __init__(self, log: logging.Logger) -> None:
        super().__init__()
        self._own, self._names = log, map(f"{secrets.token_hex(4)}-{{}}".format, count())
        self._notices: deque[tuple[str, float, str]] = deque(maxlen=KEPT)
        self.log = logging.Logger(log.name)
        self.log.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        self.post(record.getMessage())
        self._own.log(record.levelno, record.getMessage())

    def post(self, text: str) -> None:
        self._notices.append((next(self._names), time.perf_counter(), without_secrets(text)))

    def notices(self) -> list[tuple[str, float, str]]:
        """For each notice a name that no other one of the run has, its age in seconds, and its text."""
        now = time.perf_counter()
        return [(name, now - posted, text) for name, posted, text in list(self._notices)]
