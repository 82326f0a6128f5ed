"""A run with shared steps on the virtual clock, whose main worker and host a test disturbs at a chosen micro-batch."""

import contextlib
import re
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

import offbeat as ob
from offbeat.errors import MustRestart
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.shared_steps.script.cuts import Examples
from offbeat.storage.checkpoint import OF_RUN
from tests.support.setbacks import Setbacks
from tests.support.virtual_runs import Clock, VirtualRun
from tests.support.world import Process

Program = Callable[[Rendezvous | None, Callable[[nn.Module], nn.Module]], Any]
"""Takes its rendezvous, and a function that lets the forward passes of a model take time."""
EVERY = 12.0
"""Seconds between two checkpoints, in which a micro-batch takes one."""


class Restarts:
    """The main worker has a launcher, which starts it again until its program has returned. ``events`` are methods of this
    class, or other functions, by the number of its micro-batch in which they happen.

    The `Clock` bounds what a crash may repeat. A stop or an error within a step may repeat nothing."""

    def __init__(self, clock: Clock, method: ob.Method | None = None, guests: int = 1, **config: Any) -> None:
        self.clock, self.guests, self.folder = clock, guests, clock.folder / "run"
        own = {"every": EVERY, "has_invitation": True, "has_launcher": True}
        self.config = RunConfig(method or ob.Automatic(), **own | config)
        self.runs = [clock.serve(self.config, port=1)]
        self.events: dict[int, Callable[[], object]] = {}
        self.computed = Counter[int]()  # micro-batches, by worker
        self.processes: dict[int, Process] = {}
        self.starts = 0  # of the main worker
        self.before_start: Callable[[], object] = lambda: None
        self.has_folder = True
        self.expected = "the script fails"  # a pattern for the errors after which the main worker starts again
        self.options: dict[str, Any] = {"share_steps": "always"}  # of each rendezvous
        self.second = 1.0  # of a micro-batch
        self.batch = 0  # its examples, if a part takes less time
        self._happened: list[Callable[[], object]] = []
        self.results: dict[int, Any] = {}

    @property
    def run(self) -> VirtualRun:
        return self.runs[-1]

    @property
    def setbacks(self) -> Setbacks:
        return self.clock.setbacks[self.folder]

    @property
    def checkpoints(self) -> list[Path]:
        return sorted((self.folder / OF_RUN).glob("*.checkpoint"))

    @property
    def model(self) -> dict[str, torch.Tensor]:
        return torch.load(self.folder / "model.pt")

    def said(self, words: str) -> list[str]:
        """The lines of all hosts that have these ``words``."""
        return [line for run in self.runs for line in run.log_lines if words in line]

    def train(self, program: Program) -> Any:
        """Returns the result of ``program`` at the main worker, when the run is over."""
        for worker in range(1, self.guests + 1):
            self._start(program, worker)
        while 0 not in self.results:
            assert self.starts < 8
            self.starts += 1
            self.before_start()
            process = self._start(program, 0)
            self.clock.wait_until(lambda process=process: not process.alive, "the main worker's end", 3000)
            if isinstance(error := process.result, Exception) and not re.search(self.expected, str(error)):
                raise error
            assert not isinstance(error, MustRestart) or self.config.has_launcher
            self.clock.sleep(1.0)
        self.run.join()
        assert self.run.succeeded
        if self._happened and all(event in (self.stop, self.fail) for event in self._happened):
            assert not self.setbacks.all
        return self.results[0]

    def _start(self, program: Program, worker: int) -> Process:
        def run(process: Process) -> None:
            folder = self.folder if not worker else self.clock.folder / f"guest {worker}"
            files = {
                "worker_folder": str(folder / "workers/0") * self.has_folder,
                "copy_to": str(folder) * bool(worker),
            }
            place = replace(self.run.rendezvous(worker, patience=600.0, **self.options), system=process, **files)
            self.results[worker] = program(place, lambda model: self._paced(worker, model))

        self.processes[worker] = Process(self.clock.world, f"worker {worker}", f"10.0.2.{worker}", run, "pc" * worker)
        return self.processes[worker]

    def _paced(self, worker: int, model: nn.Module) -> nn.Module:
        def compute(module: nn.Module, args: Any, kwargs: Any) -> None:
            if module.training and torch.is_grad_enabled():
                self.computed[worker] += 1
                if not worker and (event := self.events.pop(self.computed[0], None)):
                    self._happened.append(event)
                    event()
                process.sleep(self.second * (Examples((args, kwargs)).count / self.batch if self.batch else 1))

        process = self.processes[worker]
        model.register_forward_pre_hook(compute, with_kwargs=True)
        return model

    # events

    def _soon(self, action: Callable[[], object]) -> None:
        self.clock.world.at(self.clock.world.now + self.second / 2, action)

    def kill(self) -> None:
        self._soon(self.processes[0].kill)

    def stop(self) -> None:
        self.processes[0].is_asked_to_stop = True

    def fail(self) -> None:
        raise RuntimeError("the script fails")

    def cut(self) -> None:
        self.run.cut(0)

    def crash_host(self, restarted: bool = False) -> None:
        def restart() -> None:
            self.run.process.kill()
            with contextlib.closing(self.run.server.archive.trace) as trace:
                trace.pending.clear()
            self.runs.append(self.clock.serve(self.config, resume=True, port=1, restarted=restarted))

        self._soon(restart)

    def cut_power(self) -> None:
        self.kill()
        self.crash_host(restarted=True)
