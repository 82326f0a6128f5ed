"""The clock, the network and the threads that hosts and workers take from the operating system."""

import atexit
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor

from ..meter import Meter
from .network import ProcessNetwork


class System:
    """Gives access to the real clock, network and threads. Tests pass a virtual one in its place, to run repeatably."""

    now, time_of_day, sleep = staticmethod(time.perf_counter), staticmethod(time.time), staticmethod(time.sleep)
    network, event, meter = ProcessNetwork, threading.Event, Meter

    def thread(self, name: str, run: Callable[[], object]) -> threading.Thread:
        """Call ``run`` in a new thread, which does not keep the process alive."""
        (thread := threading.Thread(target=run, name=name, daemon=True)).start()
        return thread

    def executor(self, name: str) -> Executor:
        """Return an executor that makes its calls in their order, in a thread of its own."""
        return ThreadPoolExecutor(1, name)

    def at_exit(self, function: Callable[..., object], *args: object) -> None:
        atexit.register(function, *args)

    def is_stopped(self) -> bool:
        """Whether the process is asked to stop otherwise than by a signal or its parent."""
        return False


SYSTEM: System = System()
