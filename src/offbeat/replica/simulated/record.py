"""Reports the progress and the results of a simulated script, on the terminal and in its folder."""

import logging
import math
import os
import time
from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor, nn

from ..._base.files import whole_file
from ..._base.log import WORKER, announce
from ...errors import Failure
from ...model.layout import unwrapped_name
from ...model.parameters import Parameters
from ...run_folder.model_file import MODEL
from ...runtime.worker.describe import adapts_pretrained
from ...simulator.run import Run
from ...trace import Evaluation, Trace, line
from .folder import BEGUN, TRACE, SimulationOrder, SimulationStatus

STATUS_EVERY, LINE_EVERY = 0.5, 30.0
"""Seconds between two writes of the status, and at most between two lines of progress.

Each tenth of a run has one too.
"""


class ScriptRecord(logging.Handler):
    """Writes the `SimulationStatus`, the trace and the model to ``folder``.

    As a log handler, it also collects warnings.
    """

    def __init__(self, folder: Path, order: SimulationOrder) -> None:
        super().__init__(logging.WARNING)
        self.folder, self.status, self._is_cell = folder, SimulationStatus(), order.is_cell
        self.trace = Trace()
        self._written = self._shown = time.perf_counter()
        self._tenths = 0  # of the run, at the last line of progress
        self._figures: dict[str, float] = {}  # of the last evaluation, or of the model that the program keeps
        self.status.write(folder)
        WORKER.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        self.status.warnings.append(record.getMessage())

    def say(self, text: str) -> None:
        if not self._is_cell:
            announce(text)

    def add_step(self, loss: float, total: int | None, seconds: float) -> None:
        """Count a step of the script, which ends at these simulated ``seconds``."""
        status, now = self.status, time.perf_counter()
        if self._is_cell:
            self._mark_output()
        if not status.steps:
            (self.folder / BEGUN).touch()
        status.steps, status.total = status.steps + 1, total
        if math.isfinite(loss):
            weight = max(1 / status.steps, 0.02)
            status.loss = loss if math.isnan(status.loss) else status.loss + weight * (loss - status.loss)
        if now >= self._written + STATUS_EVERY:
            self._written = now
            status.write(self.folder)
        tenths = 10 * status.steps // total if total else 0
        if tenths > self._tenths or now >= self._shown + LINE_EVERY:
            self._tenths, self._shown = tenths, now
            self.say(f"{status}, {seconds:,.0f} simulated seconds")

    def _mark_output(self) -> None:
        """Add the present size of the standard output to the status. In a comparison, that output is a file."""
        size, marks = os.fstat(1).st_size, self.status.output
        if size > (marks[-1][0] if marks else 0):
            marks.append((size, self.status.steps))

    def add_evaluation(self, figures: Mapping[str, float], score: str, is_higher_better: bool) -> None:
        """Record an evaluation of the run's model, also one that follows the `end`."""
        trace, status = self.trace, self.status
        ends = [event.seconds for event in trace[-1:]] + [each.seconds for each in trace.evaluations[-1:]]
        trace.note(evaluation := Evaluation(max(ends, default=0.0), status.steps, dict(figures)))
        if status.has_ended:
            with (self.folder / TRACE).open("a", encoding="utf-8") as file:
                file.write(line(evaluation) + "\n")
        if status.kept is None:
            status.score, status.is_higher_better = score, is_higher_better
        self._summarise(figures)

    def keep_model(self, score: str, value: float, is_higher_better: bool) -> None:
        """Record that the program keeps the model whose evaluation had this ``value`` as its ``score``. A figure that
        is of no evaluation, such as the number of the step, says nothing about the model."""
        found = [each.figures for each in self.trace.evaluations if score in each.figures]
        if found:
            self.status.score, self.status.is_higher_better = score, is_higher_better
            self.status.kept, self.status.kept_among = value, len(self.trace.evaluations)
            self._summarise(next((figures for figures in found if figures[score] == value), {score: value}))

    def _summarise(self, figures: Mapping[str, float]) -> None:
        """Let these ``figures`` be those of the run's result."""
        self._figures, status = dict(figures), self.status
        if status.has_ended:
            status.figures = dict(figures) | {k: v for k, v in status.figures.items() if k not in figures}
            status.write(self.folder)

    def write_model(self, model: nn.Module, flat: Parameters, x: Tensor) -> None:
        """Write the ``state_dict`` of ``model`` with the parameters ``x`` [d]. That of adapters lacks their base."""
        parts = dict(zip(map(id, flat.tensors), flat.views(x), strict=True))
        state, lacks_base = {}, adapts_pretrained(model)
        for key, value in model.state_dict(keep_vars=True).items():
            if id(value) in parts:
                state[unwrapped_name(model, key)] = parts[id(value)].to(value.dtype, copy=True)
            elif isinstance(value, Tensor) and not (lacks_base and isinstance(value, nn.Parameter)):
                state[unwrapped_name(model, key)] = value.detach().cpu()
        with whole_file(self.folder / MODEL, durable=False) as file:
            torch.save(state, file)

    def fail(self, failure: Failure) -> None:
        self.status.failure, self.status.message = type(failure).__name__, str(failure)

    def end(self, run: Run | None) -> None:
        """Write the results. There is no ``run`` if it has failed, or has had no step."""
        status = self.status
        if run is not None:
            status.figures = self._figures | run.summary()
        status.has_ended = True
        WORKER.removeHandler(self)
        self.trace.write(self.folder / TRACE)
        status.write(self.folder)
