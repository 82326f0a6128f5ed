"""`System`: what hosts and workers take from the operating system. Tests pass one with a virtual clock and network."""

import atexit
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor

from ..meter import Meter
from .network import ProcessNetwork


class System:
    """The clock, the connections and the threads of this process."""

    now, time_of_day, sleep = staticmethod(time.perf_counter), staticmethod(time.time), staticmethod(time.sleep)
    network, event, meter = ProcessNetwork, threading.Event, Meter

    def thread(self, name: str, run: Callable[[], object]) -> threading.Thread:
        """Call ``run`` in a new thread, which does not keep the process alive."""
        (thread := threading.Thread(target=run, name=name, daemon=True)).start()
        return thread

    def executor(self, name: str) -> Executor:
        """One that makes its calls in their order, in a thread of its own."""
        return ThreadPoolExecutor(1, name)

    def at_exit(self, function: Callable[..., object], *args: object) -> None:
        atexit.register(function, *args)

    def is_stopped(self) -> bool:
        """Whether the process is asked to stop otherwise than by a signal or its parent."""
        return False


SYSTEM: System = System()
