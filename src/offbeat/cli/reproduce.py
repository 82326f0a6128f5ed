"""The command that tests the claims of papers."""

from __future__ import annotations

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

from .._base.json import dumps
from .._base.provenance import checkout, hardware, versions
from ..core.values import require, unknown
from ..experiment import CellFailed, Grid, Key
from ..experiment.summaries import outcome
from ..reproduce import STUDIES, Outcome, Results, Scale, Study, reproduce
from ..reproduce.verdicts import verdict_table
from ..tasks.recipe import OnDevice, Recipe
from .arguments import Positional, arg
from .command import FAILED, Command, UsageError, usage_errors, writable
from .display import command_line, err, out, progress, shown, table
from .on_ray import executor

ALL = "all"


def clocks() -> dict[str, float]:
    """The time, and the processor time of this process and its finished children, which other work does not change."""
    return {"seconds": time.perf_counter(), "processor_seconds": sum(os.times()[:4])}


@dataclass(frozen=True)
class Reproduce(Command):
    """Rerun a paper's experiment and compare with its published numbers. Without a name, list the studies."""

    name: Annotated[Positional[str | None], arg(metavar="STUDY")] = None
    """The name of a study, or "all"."""
    scale: Scale = "laptop"
    """laptop uses small models that train on two cores. paper uses the paper's model, data and run length, and is meant
    for --device cuda."""
    seeds: Annotated[int | None, arg(metavar="INT", default_help="(default: 3 for verdicts, else 1)")] = None
    """Number of runs per configuration, with seeds 0, 1, ..., or 100, 101, ... for verdicts. A later call adds only
    the missing runs."""
    jobs: Annotated[int | None, arg(metavar="INT", default_help="(default: one per available CPU)")] = None
    """Number of simulations to run in parallel. It does not affect the results."""
    device: str = "cpu"
    """The device for models and data, such as cuda. On a GPU, --jobs defaults to 1."""
    on: Literal["here", "ray"] = "here"
    """Where to run the simulations: on this machine, or on the Ray cluster that it belongs to. With Ray, every node
    needs the data."""
    out: Path = Path("runs/reproduce")
    """The folder for results, tables and plots. Runs that already have a result there are not repeated."""

    def __post_init__(self) -> None:
        require(self, "seeds", self.seeds is None or self.seeds >= 1, "must be at least 1")
        require(self, "jobs", self.jobs is None or self.jobs >= 1, "must be at least 1")

    def run(self, argv: Sequence[str]) -> int:
        if self.name is None:
            lines = [[study.name, study.claim] for study in STUDIES.values()]
            out.print(table(["study", "claim"], lines, right=()))
            return 0
        if self.name not in (*STUDIES, ALL):
            raise UsageError(unknown("study", self.name, [*STUDIES, ALL]))
        with usage_errors():
            results = Results(writable(self.out) / "results")
        if self.name != ALL:
            self._reproduce(STUDIES[self.name], results, argv)
            return 0
        failed = []
        for study in STUDIES.values():  # these take hours, so one that lacks its data must not stop the others
            try:
                self._reproduce(study, results, argv)
            except (UsageError, CellFailed) as error:
                err.print(f"offbeat: {study.name}: {shown(error)}", soft_wrap=True)
                failed.append(study.name)
        if failed:
            err.print(f"offbeat: not finished, for the reasons above: {', '.join(failed)}", soft_wrap=True)
        return FAILED if failed else 0

    def _run_stage(self, name: str, results: Results, grids: list[Grid]) -> dict[Key, Outcome]:
        """The results of ``grids``. Runs the cells that have none yet."""
        with usage_errors():
            if on_gpu := self.device != "cpu":
                grids = [
                    replace(g, task=OnDevice(g.task, self.device)) if isinstance(g.task, Recipe) else g for g in grids
                ]
            where = executor(num_gpus=int(on_gpu)) if self.on == "ray" else None
        lengths = {key: grid.gradients for grid in grids for key in set(grid.keys) - set(results.of(grid))}
        done: list[Key] = []
        if lengths:  # the first may take many minutes
            err.print(f"{name}: {len(lengths)} runs to do, the longest first; progress is counted as each one ends")
        with progress(sum(lengths.values())) as show_progress, usage_errors():

            def watch(key: Key, result: Outcome) -> None:
                done.append(key)
                ended = f"{key}: {outcome(result.figures, result.failure)}"
                show_progress(sum(lengths[k] for k in done), f", {len(done)} of {len(lengths)} runs; {ended}")

            return reproduce(grids, results, self.jobs or (1 if on_gpu else None), watch, where)

    def _reproduce(self, study: Study, results: Results, argv: Sequence[str]) -> None:
        """Complete a study. Print its table and verdicts, and write them and the picture."""
        began = clocks()
        code = versions() | checkout()
        study = study.at(self.scale)
        seeds = range(study.first_seed, study.first_seed + (self.seeds or study.seeds))
        with usage_errors():
            outcomes = study.complete(self.scale, seeds, partial(self._run_stage, study.name, results))
        rows = study.rows(outcomes)
        out.print(f"{study.paper}\nclaim: {study.claim}\nhere:  {study.setting[self.scale]}", soft_wrap=True)
        (titles, *lines), remarks = study.table(outcomes), study.remarks(outcomes)
        out.print(table(titles, lines))
        for remark in remarks:
            out.print(shown(remark), soft_wrap=True)
        claims = study.claims(outcomes)
        verdicts = verdict_table(claims) if claims else []
        if verdicts:
            out.print(table(verdicts[0], verdicts[1:], right=()))
        stem = self.out / f"{study.name}-{self.scale}"
        spent = {name: now - began[name] for name, now in clocks().items()}
        with contextlib.suppress(OSError, ValueError):  # add the times of earlier calls, whose results are used here
            earlier = json.loads(stem.with_suffix(".json").read_text(encoding="utf-8"))
            spent = {name: seconds + earlier.get(name, 0) for name, seconds in spent.items()}
        content = {
            "command": command_line(argv),
            "date": datetime.now(UTC).date().isoformat(),
            **{name: round(seconds) for name, seconds in spent.items()},
            "machine": hardware(),
            "versions": code,
            "paper": study.paper,
            "claim": study.claim,
            "setting": study.setting[self.scale],
            "table": [titles, *lines],
            "remarks": remarks,
            "verdicts": verdicts,
            "claims": [claim.record() for claim in claims],
            "trials": study.trials(outcomes),
            "seeds": list(seeds),
            "rows": [row._asdict() for row in rows],
        }
        stem.with_suffix(".json").write_text(dumps(content, indent=1) + "\n", encoding="utf-8")
        try:
            from ..report import png
        except ImportError as error:
            err.print(f"no picture: {shown(error)}")
            return
        stem.with_suffix(".png").write_bytes(png(lambda: study.draw(outcomes)))
        out.print(f"picture: {shown(stem.with_suffix('.png'))}", soft_wrap=True)
