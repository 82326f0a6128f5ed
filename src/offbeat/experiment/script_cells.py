"""Runs the missing cells of a comparison on a script, each in a process of its own."""

import math
import os
import re
import shutil
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from .._base.children import TICK
from .._base.log import without_values_of
from ..core.method import Local, Method
from ..overlay.simulated.view import Fact
from ..replica.simulated.folder import TRACE, SimulationOrder, SimulationStatus
from ..simulator.cluster import Cluster
from ..simulator.speed import Fixed
from ..simulator.speedup import fastest_step
from .script_comparison import UNFINISHED, NoScore, Score, ScriptComparison
from .script_files import CELLS, DOWNLOADS, INPUTS, Inputs
from .script_run import CRASHED, REFUSED, ScriptProcess, ScriptResult, UserProgram
from .store import ALONE, Cell, Curve, Key, stems_of


class AloneFailed(Exception):
    """The script's first run, on one machine, crashed or was refused or stopped, so no other cell is worth running."""

    def __init__(self, cell: Cell) -> None:
        super().__init__(cell.message)
        self.cell = cell


class InputChanged(Exception):
    """A file that the runs read has changed during the comparison, so further runs would not be comparable."""


@dataclass(frozen=True)
class ScriptCells:
    """Starts the runs that a ``comparison`` still lacks, and turns their results into cells.

    Each run gets a folder of its own inside ``folder``. The first one is the script on one machine. No other run starts
    before it has ended, because it decides by which `Score` the runs are compared.
    """

    comparison: ScriptComparison
    folder: Path
    programs: Mapping[str, UserProgram]  # by label
    methods: Mapping[str, Method]
    cluster: Callable[[int], Cluster]  # for a number of workers
    order: SimulationOrder  # apart from what differs between cells

    def run(
        self, jobs: int, on_cell: Callable[[Cell], None], on_wait: Callable[[Key, SimulationStatus | None], None]
    ) -> None:
        """Run the missing cells, ``jobs`` at a time. Raises `AloneFailed` and `InputChanged`.

        ``on_cell`` gets each finished cell, and ``on_wait`` the status of a running one, about once a second.
        """
        queue, running, due = deque(self.comparison.missing), dict[Key, ScriptProcess](), 0.0
        if not self.comparison.cells:
            (self.folder / INPUTS).unlink(missing_ok=True)  # of an attempt that has stored no run
        inputs, may_share = Inputs.read(self.folder), True
        try:
            while queue or running:
                while queue and len(running) < (1 if self.comparison.score is None else jobs):
                    key = queue.popleft()
                    running[key] = self._start(key)
                time.sleep(TICK)
                for key in [key for key, process in running.items() if process.child.poll() is not None]:
                    process = running.pop(key)
                    result = process.result({"command": self.comparison.header["command"]})
                    if process.files.setup.downloads and result.failure == CRASHED and not result.status.steps:
                        # the script may take its downloads for a sign that it has prepared other files too
                        self._drop_downloads(key, queue, running)
                        may_share = False
                        break
                    if result.failure not in UNFINISHED:
                        self._record_inputs(process, inputs)
                        if may_share and not running:
                            process.files.share_downloads()
                    on_cell(self._finish(key, process, result))
                if running and time.perf_counter() >= due:
                    due, (key, process) = time.perf_counter() + 1, next(iter(running.items()))
                    on_wait(key, process.status)
        finally:
            for process in running.values():
                process.abandon()

    def _drop_downloads(self, key: Key, queue: deque[Key], running: dict[Key, ScriptProcess]) -> None:
        """Delete the shared downloads, and queue the cell ``key`` again, with all that are ``running``."""
        queue.extendleft(reversed([key, *running]))
        while running:
            running.popitem()[1].abandon()
        shutil.rmtree(self.folder / DOWNLOADS)

    def _record_inputs(self, process: ScriptProcess, inputs: Inputs) -> None:
        """A file that the command names counts as read, since native code may have opened it."""
        facts, program = process.files.facts, process.program
        named = [program.command[0]] * (program.command[0] != sys.executable)
        named += [part for word in program.words for part in (word, word.partition("=")[2])]
        facts[Fact.READ] |= {os.path.realpath(path) for path in named if os.path.isfile(path)}
        if changed := inputs.add(facts, process.files.began):
            raise InputChanged(
                f"{changed} has changed during the comparison, so further runs would not be comparable. Restore it and "
                "repeat the command, or begin anew in another folder"
            )

    def _lone_step(self, key: Key) -> float:
        workers = max(self.comparison.header["workers"]) if key.label == ALONE else key.workers
        return fastest_step(self.cluster(workers), key.seed)

    def _start(self, key: Key) -> ScriptProcess:
        folder = self.folder / self._name(key)
        shutil.rmtree(folder, ignore_errors=True)  # of an attempt that was not complete
        folder.mkdir(parents=True)
        is_alone = key.label == ALONE
        cluster = Cluster(1, Fixed(self._lone_step(key))) if is_alone else self.cluster(key.workers)
        order = replace(self.order, cluster=repr(cluster), seed=key.seed, gain=key.gain, fallback=repr(Local()))
        order = replace(order, adapts=False if is_alone else order.adapts)
        return ScriptProcess(
            self.programs[key.label], None if is_alone else self.methods[key.label], order, folder, self.folder
        )

    @staticmethod
    def _said(process: ScriptProcess) -> list[str]:
        return [without_values_of(process.program.words, text) for text in process.files.warnings()]

    def _name(self, key: Key) -> str:
        stem = stems_of({ALONE, *self.methods, *(cell.key.label for cell in self.comparison.cells)})[key.label]
        return f"{CELLS}/{stem}-{key.workers}w-gain{key.gain!r}-seed{key.seed}".replace(".0-seed", "-seed")

    def _finish(self, key: Key, process: ScriptProcess, result: ScriptResult) -> Cell:
        header = self.comparison.header
        score = self.comparison.score or Score.of(result, header["pattern"], header["is_higher_better"])
        curve, failure, message = Curve(), result.failure, result.message
        figures = {"seconds": result.status.figures.get("seconds", math.nan)}
        try:
            curve, figures["score"] = score.read(result, process.folder)
        except NoScore as lack:
            failure, message = (failure, message) if failure else (REFUSED, str(lack))
        warnings, file = _without_numbers(result.status.warnings + self._said(process)), f"{self._name(key)}/{TRACE}"
        cell = Cell(key, figures, failure, message, result.trace, curve, warnings, file)
        if self.comparison.score is None and failure in UNFINISHED:
            raise AloneFailed(cell)
        header["score"] = asdict(score)
        return cell


def _without_numbers(warnings: list[str]) -> list[str]:
    """Deduplicate ``warnings``: of those that differ only in their numbers, keep the first.

    Warnings about single steps are dropped, and so is the advice to run a comparison.
    """
    texts = (re.sub(r"^worker 0: ", "", text) for text in warnings)
    general = [text for text in texts if not re.search(r"^worker \d+, step \d+|^set aside|offbeat compare", text)]
    return list({re.sub(r"\d+", "", text): text for text in reversed(general)}.values())[::-1]
