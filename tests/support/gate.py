"""Holds the workers of a real run, so that the run cannot end before a test has disturbed it."""

import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import offbeat as ob


@dataclass(frozen=True)
class Gate(ob.Speed):
    """Lets each worker take only the steps that the test has allowed; at first none. Allowed steps take no extra time.

    A task takes the gate as its ``--speed``, and a script calls `wait` in each step. The counts are the sizes of files,
    so all processes share them, and a restarted worker continues with what is left.
    """

    folder: str = "."

    def wait(self, worker: int, stopped: Callable[[], bool] = lambda: False) -> None:
        """In a worker: wait until it may take another step or ``stopped()`` is true, and count that step."""
        while self._size(f"passed-{worker}") >= self._size(f"allowed-{worker}"):
            if self._file("open").exists() or stopped():
                break
            time.sleep(0.005)
        with self._file(f"passed-{worker}").open("a") as file:
            file.write(".")

    def stream(self, seed: int, worker: int) -> Iterator[float]:
        while True:
            self.wait(worker)
            yield 0.0

    def allow(self, steps: int, workers: Iterable[int]) -> None:
        """Let each of the ``workers`` take this many ``steps`` from now on, in place of those that it has left."""
        for worker in workers:
            (file := self._file(f"allowed-{worker}")).touch()
            os.truncate(file, self._size(f"passed-{worker}") + steps)

    def open(self) -> None:
        """Let all workers take any number of steps."""
        self._file("open").touch()

    def passed(self) -> int:
        """The number of steps that all workers together have begun. The trace lags behind it."""
        return sum(file.stat().st_size for file in Path(self.folder).glob("gate-passed-*"))

    def install(self) -> None:
        """Copy this module to the gate's folder, so that scripts there can import it under any launcher."""
        shutil.copy(__file__, self.folder)

    def _file(self, name: str) -> Path:
        return Path(self.folder, f"gate-{name}")

    def _size(self, name: str) -> int:
        file = self._file(name)
        return file.stat().st_size if file.exists() else 0
