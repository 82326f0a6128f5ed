"""The lines that a log shows of a long transfer: megabytes, speed and time left. The caller passes the time in."""

INTERVAL = 5.0
"""Seconds between two lines about one transfer, and before the first one."""


class TransferProgress:
    """Produces a log line every `INTERVAL` seconds about one long transfer.

    Args:
        what: The beginning of each line, such as "sending the model to worker 1".
        total: The bytes of the transfer.
        now: The time at which it begins, in seconds.
    """

    def __init__(self, what: str, total: int, now: float) -> None:
        self.what, self.total, self.began = what, total, now
        self._next_line = now + INTERVAL

    def line(self, done: int, now: float) -> str:
        """The line for the log when ``done`` bytes are transferred; empty if none is due."""
        if now < self._next_line:
            return ""
        self._next_line = now + INTERVAL
        return f"{self.what}: {describe(done, self.total, now - self.began)}"


def describe(done: int, total: int, seconds: float) -> str:
    """How far a transfer of ``total`` bytes has come after ``seconds``: "12.5 of 100.0 MB, 2.5 MB/s, 35 s left"."""
    amount = f"{done / 1e6:,.1f} of {total / 1e6:,.1f} MB"
    if done <= 0 or seconds <= 0:
        return f"{amount} after {duration(seconds)}"
    bytes_per_second = done / seconds
    speed = f"{bytes_per_second / 1e6:,.1f} MB/s" if bytes_per_second >= 1e6 else f"{bytes_per_second / 1e3:.0f} kB/s"
    return f"{amount}, {speed}, {duration(max(0, total - done) / bytes_per_second)} left"


def duration(seconds: float) -> str:
    """``seconds`` in the unit that suits them."""
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"
