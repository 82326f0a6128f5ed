"""The command ``offbeat reproduce``, which tests the claims of papers in the simulator."""

import contextlib
import json
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter

from .._base.files import replace_text
from .._base.json import dumps
from .._base.machine import cpus
from .._base.provenance import versions
from ..core.problem import Problem
from ..core.values import unknown
from ..experiment import Cell, CellFailed, Grid, Key
from ..reproduce import STUDIES, Results, Scale, Study
from ..reproduce.study import expected_seconds, in_words, joined
from ..reproduce.verdicts import verdict_table
from ..tasks import catalogue
from ..tasks.recipe import OnDevice, Recipe
from .command import FAILED, Command, Positional, UsageError, require_counts, usage_errors, writable
from .display import dispensable, err, out, shown, stored_command, table
from .experiments import run_with_progress
from .on_ray import executor

ALL = "all"
LONG = 60
"""Minutes from which a study first measures how long it will take."""


def clocks() -> dict[str, float]:
    """The time, and the processor time of this process and its finished children, which other work does not change."""
    return {"seconds": time.perf_counter(), "processor_seconds": sum(os.times()[:4])}


@dataclass(frozen=True)
class Reproduce(Command):
    """Test a paper's claims in the simulator, or illustrate all five papers. Without a name, list the studies."""

    name: Annotated[Positional[str | None], Parameter(name="STUDY")] = None
    """The name of a study, or "all"."""
    scale: Scale = "laptop"
    """laptop uses small models that train on two cores. paper uses a full network and a long run, as far as we know
    the paper's, and is meant for --device cuda."""
    seeds: Annotated[int | None, Parameter(show_default="3 for verdicts, else 1")] = None
    """Number of runs per configuration, with seeds 0, 1, ..., or 100, 101, ... for verdicts. A later call adds only
    the missing runs."""
    jobs: Annotated[int | None, Parameter(show_default="one per available CPU")] = None
    """Number of simulations to run in parallel. It does not affect the results."""
    device: str = "cpu"
    """The device for models and data, such as cuda. On a GPU, --jobs defaults to 1."""
    on: Literal["here", "ray"] = "here"
    """Where to run the simulations: on this machine, or on the Ray cluster that it belongs to. With Ray, every node
    needs the data."""
    out: Path = Path("runs/reproduce")
    """The folder for results, tables and plots. Runs that already have a result there are not repeated."""

    def __post_init__(self) -> None:
        require_counts(self, "seeds", "jobs")

    def run(self, argv: Sequence[str]) -> int:
        if self.name is None:
            _list_studies()
            return 0
        if self.name not in (*STUDIES, ALL):
            raise UsageError(unknown("study", self.name, [*STUDIES, ALL]))
        with usage_errors():
            results = Results(writable(self.out) / "results")
        if self.name != ALL:
            self._reproduce(self.name, results, argv)
            return 0
        failed = []
        for name in STUDIES:  # these take hours, so one that lacks its data must not stop the others
            try:
                self._reproduce(name, results, argv)
            except (UsageError, CellFailed) as error:
                err.print(f"offbeat: {name}: {shown(error)}", soft_wrap=True)
                failed.append(name)
        if failed:
            err.print(f"offbeat: not finished, for the reasons above: {', '.join(failed)}", soft_wrap=True)
        return FAILED if failed else 0

    def _on_device(self, task: Problem) -> Problem:
        return OnDevice(task, self.device) if self.device != "cpu" and isinstance(task, Recipe) else task

    def _run_stage(self, study: Study, results: Results, grids: list[Grid]) -> dict[Key, Cell]:
        """The results of ``grids``. Runs the cells that have none yet."""
        on_gpu = self.device != "cpu"
        jobs = self.jobs or (1 if on_gpu else cpus())
        tasks = {grid.task: self._on_device(grid.task) for grid in grids}  # equal ones are built only once
        grids = [replace(grid, task=tasks[grid.task]) for grid in grids]
        done = results.of(*grids)
        if due := {key: grid for grid in grids for key in grid.keys if key not in done}:
            self._announce(study, due, jobs)
            where = executor(num_gpus=int(on_gpu)) if self.on == "ray" else None
            run_with_progress(grids, results.keep, done, jobs, "auto", where)
        return results.of(*grids)

    def _announce(self, study: Study, due: dict[Key, Grid], jobs: int) -> None:
        """Say what is to be done. Raises the errors of the data, which would be a traceback in another process."""
        text = f"{study.name}: {len(due)} run{'s' if len(due) > 1 else ''} to do"
        if self.on == "here":
            for grid in due.values():
                grid.task.x0()
            if self.scale == "paper" or study.minutes >= LONG:
                runs = [(grid.task, grid.gradients) for grid in due.values()]
                later = [(self._on_device(task), gradients) for task, gradients in study.awaited(due)]
                seconds = expected_seconds([*runs, *later]) / min(jobs, len(due), cpus())
                text += f", and {len(later)} after them" if later else ""
                text += f". Expect about {in_words(seconds)} for their gradients. Finished runs are kept if you interrupt it"
        err.print(text)

    def _reproduce(self, name: str, results: Results, argv: Sequence[str]) -> None:
        """Complete a study. Print its table and verdicts, and write them and the picture."""
        began = clocks()
        study = STUDIES[name].at(self.scale)
        seeds = range(study.first_seed, study.first_seed + (self.seeds or study.seeds))
        with usage_errors():
            outcomes = study.complete(self.scale, seeds, partial(self._run_stage, study, results))
        rows = study.rows(outcomes)
        out.print(f"{study.paper}\nclaim: {study.claim}\nhere:  {study.setting[self.scale]}", soft_wrap=True)
        (titles, *lines), remarks = study.table(outcomes), study.remarks(outcomes)
        out.print(table(titles, lines, right=[k for k, title in enumerate(titles) if k and title != "method"]))
        for remark in remarks:
            out.print(shown(remark), soft_wrap=True)
        claims = study.claims(outcomes)
        verdicts = verdict_table(claims) if claims else []
        if verdicts:
            out.print(table(verdicts[0], verdicts[1:], right=()))
        stem = self.out / f"{name}-{self.scale}"
        spent = {name: now - began[name] for name, now in clocks().items()}
        with contextlib.suppress(OSError, ValueError):  # add the times of earlier calls, whose results are used here
            earlier = json.loads(stem.with_suffix(".json").read_text(encoding="utf-8"))
            spent = {name: seconds + earlier.get(name, 0) for name, seconds in spent.items()}
        headers = [cell.trace.header for cell in outcomes.values()]
        if noted := sum(each.get("processor_seconds", 0) for each in headers):  # also by calls that were interrupted
            spent["processor_seconds"] = noted
        content = {
            "command": stored_command(argv),
            "date": datetime.now(UTC).date().isoformat(),
            **{name: round(seconds) for name, seconds in spent.items()},
            "machine": joined(each["machine"] for each in headers),
            "versions": versions() | joined(each["versions"] for each in headers),
            "paper": study.paper,
            "claim": study.claim,
            "setting": study.setting[self.scale],
            "table": [titles, *lines],
            "remarks": remarks,
            "verdicts": verdicts,
            "claims": [claim.record() for claim in claims],
            "trials": study.trials(outcomes),
            "curves": study.curves(outcomes),
            "seeds": list(seeds),
            "rows": [row._asdict() for row in rows],
        }
        replace_text(stem.with_suffix(".json"), dumps(content, indent=1) + "\n")
        with dispensable("picture", "the command again"):
            from ..report import png

            stem.with_suffix(".png").write_bytes(png(lambda: study.draw(outcomes)))
            out.print(f"picture: {shown(stem.with_suffix('.png'))}", soft_wrap=True)


def _list_studies() -> None:
    with usage_errors():
        missing = {task.name for task in catalogue() if task.where and not task.where.present}
    lines = []
    for study in STUDIES.values():
        data = ", ".join(f"{name} (missing)" if name in missing else name for name in study.data)
        lines.append([study.name, in_words(60 * study.minutes), data or "none", study.claim])
    out.print(table(["study", "time", "data", "claim"], lines, right=(1,)))
    out.print("The times are rough, and for one core. offbeat tasks --download NAME fetches missing data.")
