"""Makes the links of a `Fleet` behave as they do in homes. The rates are assumptions, and no delay is added."""

import random
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .namespaces import set_rates

TIMED = "timed"
"""The file in a fleet's folder with which a script says that its warm-up is over."""
WEAKEST, STRONGEST = 1 / 3, 4 / 3
"""In each second, Wi-Fi has a share of its nominal rate between these."""
DROPOUT, DROPOUT_PERIOD = 1 / 20, 30
"""It has only this share in the middle second of each such period. Drawn dropouts could miss a short run."""
UPLINK = 1 / 5
"""The share of its rate at which a home sends."""


def rate_of(megabits: float) -> str:
    return f"{1000 * megabits:.0f}kbit"


def strength(machine: int, second: int) -> float:
    """The share of its rate that a machine's Wi-Fi has in a ``second``."""
    if second % DROPOUT_PERIOD == DROPOUT_PERIOD // 2:
        return DROPOUT
    return random.Random(f"{machine} {second}").uniform(WEAKEST, STRONGEST)


@contextmanager
def wifi(size: int, megabits: float, folder: Path) -> Iterator[None]:
    """All machines but the first have Wi-Fi. Its clock starts again at `TIMED`, so that rivals get the same fades."""
    is_over = threading.Event()

    def fade() -> None:
        began, is_timed, second = time.perf_counter(), False, -1
        while not is_over.wait(0.05):
            if not is_timed and (folder / TIMED).exists():
                began, is_timed, second = time.perf_counter(), True, -1
            if (now := int(time.perf_counter() - began)) > second:
                second = now
                for machine in range(1, size):
                    rate = rate_of(megabits * strength(machine, second))
                    set_rates(machine, rate, rate)

    thread = threading.Thread(target=fade)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


@contextmanager
def homes(size: int, megabits: float, folder: Path) -> Iterator[None]:
    """Each machine is in a home of its own, whose line sends more slowly than it receives."""
    for machine in range(size):
        set_rates(machine, rate_of(megabits), rate_of(UPLINK * megabits))
    yield


@contextmanager
def cable(size: int, megabits: float, folder: Path) -> Iterator[None]:
    """The links keep the rate of their fleet."""
    yield
