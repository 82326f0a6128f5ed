"""Runs a drawn script alone, and on virtual PCs that share its steps."""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest
from accelerate.state import GradientState
from torch import Tensor, nn

import offbeat as ob
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.watch.status import RunStatus
from tests.support.restarts import Restarts
from tests.support.virtual_runs import virtual_clock
from tests.system.twins.pcs import own_globals

from .draws import EXACT, RESUME, SECOND, UNEQUAL, Draw
from .script import BATCH, Notes, Script
from .ways import TRAIN


class Result(NamedTuple):
    start: Tensor
    weights: Tensor
    notes: Notes


class Twins(NamedTuple):
    """What a user sees of both runs."""

    alone: Result
    shared: Result
    trace: ob.Trace
    shares: dict[int, float]  # of the work, in the summary
    errors: dict[int, BaseException]  # with which guests have ended


def run_twins(draw: Draw, folder: Path) -> Twins:
    def train(notes: Notes, rendezvous: Rendezvous | None, paced: Callable[[nn.Module], nn.Module]) -> Result:
        name = "alone" if rendezvous is None else f"worker {rendezvous.worker}"
        if rendezvous is not None and rendezvous.worker:
            rendezvous.system.sleep(draw.delay)
        script = Script(draw, rendezvous, notes, folder / name)
        paced(script.model)
        TRAIN[draw.way](script)
        return Result(script.start, script.weights(), notes)

    with pytest.MonkeyPatch.context() as patches, own_globals(patches), virtual_clock(folder, patches) as clock:
        alone = train(Notes(), None, lambda model: model)
        run = Restarts(clock, guests=draw.guests, is_exact=draw.mode is EXACT, every=12 * SECOND)
        run.options, run.second, run.before_start = draw.mode.options, SECOND, GradientState._reset_state
        run.batch = BATCH
        if draw.fails_on_parts:
            run.expected = UNEQUAL
        if draw.mode is RESUME:
            run.events[25] = getattr(run, draw.event)
        if is_rare := draw.is_rare:  # the run may go back to its start
            run.setbacks.intervals = draw.steps
        notes = Notes(places=dict(alone.notes.places))
        shared = run.train(lambda rendezvous, paced: train(notes, rendezvous, paced))
        assert run.starts == (2 if draw.mode is RESUME else 1) or (is_rare and run.starts <= 2 + draw.fails_on_parts)
        results = {worker: process.result for worker, process in run.processes.items()}
        errors = {worker: result for worker, result in results.items() if isinstance(result, BaseException)}
        return Twins(alone, shared, run.run.trace(), RunStatus(run.run.server.status()).shares, errors)
