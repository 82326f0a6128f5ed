"""Runs the cells that the comparison of a script lacks, each in a process of its own."""

import math
import re
import shutil
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from .._base.children import TICK
from ..core.method import Local, Method
from ..replica.simulated.folder import TRACE, SimulationOrder, SimulationStatus
from ..simulator.cluster import Cluster
from ..simulator.speed import Fixed
from ..simulator.speedup import fastest_step
from .cells import ALONE, Cell, Curve, Key, stems_of
from .scores import NoScore, Score
from .script_comparison import UNFINISHED, ScriptComparison
from .script_run import REFUSED, ScriptProcess, UserProgram


class AloneFailed(Exception):
    """The script has no score when it runs alone, so that no other cell is worth running."""

    def __init__(self, cell: Cell) -> None:
        super().__init__(cell.message)
        self.cell = cell


@dataclass(frozen=True)
class ScriptCells:
    """How the cells of a ``comparison`` are run. Each has a folder in ``folder``. The first one sets its score."""

    comparison: ScriptComparison
    folder: Path
    programs: Mapping[str, UserProgram]  # by label
    methods: Mapping[str, Method]
    cluster: Callable[[int], Cluster]  # for a number of workers
    order: SimulationOrder  # apart from what differs between cells

    def run(
        self, jobs: int, on_cell: Callable[[Cell], None], on_wait: Callable[[Key, SimulationStatus | None], None]
    ) -> None:
        """Run the missing cells, ``jobs`` at a time. Raises `AloneFailed`.

        ``on_cell`` gets each finished cell, and ``on_wait`` the status of a running one, about once a second.
        """
        queue, running, due = deque(self.comparison.missing), dict[Key, ScriptProcess](), 0.0
        try:
            while queue or running:
                while queue and len(running) < (1 if self.comparison.score is None else jobs):
                    key = queue.popleft()
                    running[key] = self._start(key)
                time.sleep(TICK)
                for key in [key for key, process in running.items() if process.child.poll() is not None]:
                    on_cell(self._finish(key, running.pop(key)))
                if running and time.perf_counter() >= due:
                    due, (key, process) = time.perf_counter() + 1, next(iter(running.items()))
                    on_wait(key, process.status)
        finally:
            for process in running.values():
                process.child.kill()
                process.child.wait()

    def _lone_step(self, key: Key) -> float:
        workers = max(self.comparison.header["workers"]) if key.label == ALONE else key.workers
        return fastest_step(self.cluster(workers), key.seed)

    def _start(self, key: Key) -> ScriptProcess:
        folder = self.folder / self._name(key)
        shutil.rmtree(folder, ignore_errors=True)  # a program might continue from the files of an interrupted run
        folder.mkdir(parents=True)
        is_alone = key.label == ALONE
        cluster = Cluster(1, Fixed(self._lone_step(key))) if is_alone else self.cluster(key.workers)
        order = replace(self.order, cluster=repr(cluster), seed=key.seed, gain=key.gain, fallback=repr(Local()))
        order = replace(order, adapts=False if is_alone else order.adapts)
        return ScriptProcess(self.programs[key.label], None if is_alone else self.methods[key.label], order, folder)

    def _name(self, key: Key) -> str:
        stem = stems_of({ALONE, *self.methods, *(cell.key.label for cell in self.comparison.cells)})[key.label]
        return f"cells/{stem}-{key.workers}w-gain{key.gain!r}-seed{key.seed}".replace(".0-seed", "-seed")

    def _finish(self, key: Key, process: ScriptProcess) -> Cell:
        header = self.comparison.header
        result = process.result(command=header["command"])
        score = self.comparison.score or Score.of(result, header["pattern"], header["is_higher_better"])
        curve, failure, message = Curve(), result.failure, result.message
        figures = {"seconds": result.status.figures.get("seconds", math.nan)}
        try:
            curve, figures["score"] = score.read(result, process.folder)
        except NoScore as lack:
            failure, message = (failure, message) if failure else (REFUSED, str(lack))
        warnings, file = _without_numbers(result.status.warnings), f"{self._name(key)}/{TRACE}"
        cell = Cell(key, figures, failure, message, result.trace, curve, warnings, file)
        if self.comparison.score is None and failure in UNFINISHED:
            raise AloneFailed(cell)
        header["score"] = asdict(score)
        return cell


def _without_numbers(warnings: list[str]) -> list[str]:
    """The first of those ``warnings`` that differ only in their numbers. Left out are those about single steps, and the
    advice to compare."""
    texts = (re.sub(r"^worker 0: ", "", text) for text in warnings)
    general = [text for text in texts if not re.search(r"^worker \d+, step \d+|^set aside|offbeat compare", text)]
    return list({re.sub(r"\d+", "", text): text for text in reversed(general)}.values())[::-1]
