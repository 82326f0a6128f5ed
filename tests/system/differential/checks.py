"""Runs a draw on its path, and returns what does not hold."""

import contextlib
import logging
import re
import tempfile
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from offbeat._base.log import WORKER
from offbeat.kernels import blocks, devices
from offbeat.replica.exit import _process
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.rendezvous import Rendezvous
from tests.support.runs import LineCollector, ServerThread
from tests.support.virtual_runs import Clock, VirtualRun

from .draws import KINDS, SERVED, Draw, draw
from .script import BAD, EPOCHS, MINIBATCHES, SKIPPED, Item, Script, error, first_checkpoint, weights

State = dict[str, Tensor]
PATIENCE = 120.0
"""Seconds after which a draw counts as hanging."""
PACES = 0.001, 0.001, 0.003, 0.02
"""Mean seconds of a gradient, on the virtual clock."""


@dataclass
class Outcome:
    """What the ported script has done."""

    scripts: list[Script] = field(default_factory=list)  # of all processes
    models: list[State] = field(default_factory=list)  # of the workers, after `finish`
    errors: list[Exception] = field(default_factory=list)
    log: list[str] = field(default_factory=list)  # of the workers
    result: State | None = None  # model.pt
    stepless: int = 0  # as the run reports it


def play(seed: int) -> list[str]:
    """What does not hold for the draw of ``seed``."""
    return violations(draw(seed), seed)


def violations(d: Draw, seed: int = 0) -> list[str]:
    """``seed`` is that of the timing."""
    outcome = ported(d, seed)
    if outcome.errors:
        return list(filter(None, (_unexpected(d, outcome, error) for error in outcome.errors)))
    if d.other_data:
        return [] if any("the data of pass" in line for line in outcome.log) else ["other data are not noticed"]
    return [*_minibatches(d, outcome), *_result(d, outcome), *_law(d, outcome)]


# the ported script


def ported(d: Draw, seed: int = 0) -> Outcome:
    outcome, checkpoint = Outcome(), first_checkpoint(d)
    with contextlib.ExitStack() as stack:
        if d.in_blocks:
            stack.enter_context(mock.patch.multiple(blocks, BLOCK=32, LARGE=8))
            stack.enter_context(mock.patch.object(devices, "PIECE", 2))
        stack.enter_context(mock.patch.multiple(WORKER, handlers=[LineCollector(outcome.log)], propagate=False))
        stack.enter_context(mock.patch.object(WORKER, "level", logging.WARNING))
        if d.path == "alone":
            _work(d, 0, Rendezvous(), checkpoint, outcome)
            counts = (re.search(r"no step at this worker: (\d+)", line) for line in outcome.log)
            outcome.stepless = sum(int(count[1]) for count in counts if count)
            return outcome
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "run"
        config = RunConfig(None, workers=d.workers, beat=0.2, timeout=PATIENCE, linger=PATIENCE)
        _process.done.clear()  # an earlier host may have had this port
        if d.workers == 1:
            host = _over_sockets(d, config, folder, checkpoint, outcome)
        else:
            clock = stack.enter_context(contextlib.closing(Clock(folder.parent, seed)))
            host = _on_virtual_clock(d, config, clock, checkpoint, outcome)
        if not outcome.errors:
            outcome.result = {name: t.double() for name, t in torch.load(folder / "model.pt").items()}
            outcome.stepless = host.state.leases.passes.stepless()
    return outcome


def _over_sockets(d: Draw, config: RunConfig, folder: Path, checkpoint: Any, outcome: Outcome) -> ServerThread:
    host = ServerThread(config, folder)
    _work(d, 0, host.rendezvous(0, timeout=PATIENCE, patience=1.0), checkpoint, outcome)
    if not outcome.errors:
        host.server.attention.set()  # it looks only five times a second
        host.thread.join(PATIENCE)
        if host.thread.is_alive():
            outcome.errors.append(TimeoutError(f"the run does not end: {host.log_lines}"))
    host.stop()
    return host


def _on_virtual_clock(d: Draw, config: RunConfig, clock: Clock, checkpoint: Any, outcome: Outcome) -> VirtualRun:
    """Several workers, whose paces and order come from the clock's seed."""
    host, rng, joined = clock.serve(config), clock.world.rng, set[int]()

    def work(worker: int) -> None:
        def meet() -> None:
            joined.add(worker)
            clock.wait_until(lambda: len(joined) == d.workers, "the other workers")

        pace, place = rng.choice(PACES), host.rendezvous(worker, timeout=PATIENCE, patience=1.0)
        _work(d, worker, place, checkpoint, outcome, meet, lambda: place.system.sleep(pace * rng.expovariate(1.0)))
        joined.add(worker)

    clock.map(work, range(d.workers))
    if not outcome.errors:
        host.join()
    return host


def _work(
    d: Draw,
    worker: int,
    place: Rendezvous,
    checkpoint: Any,
    outcome: Outcome,
    meet: Callable[[], None] = lambda: None,
    compute: Callable[[], None] = lambda: None,
) -> None:
    """All processes of a worker. Worker 0 of a restarted run leaves after an epoch, and loads its checkpoint."""
    last_epochs = (0, EPOCHS - 1) if d.path == "restarted" and not worker else (EPOCHS - 1,)
    for number, last_epoch in enumerate(last_epochs):
        outcome.scripts.append(script := Script(d, worker, compute=compute))
        try:
            script.prepare(checkpoint, place)
            assert script.replica is not None
            script.train_ported(last_epoch, (lambda: None) if number else meet)
            if last_epoch < EPOCHS - 1:
                checkpoint = script.checkpoint()
                script.has_left_early = True
                script.replica.leave(done=False)
            else:
                script.replica.finish()
                outcome.models.append(weights(script.model))
        except Exception as error:
            outcome.errors.append(error)
            if script.replica is not None:
                script.replica.leave()  # as done, so that no other worker waits for it
            return


# refusals


def _unexpected(d: Draw, outcome: Outcome, error: Exception) -> str:
    """The error as a text, unless the documents say that this script is refused with it."""
    steps = KINDS[d.kind].steps
    at_once = {
        "is not supported, since a server takes only the settings": steps == "server" and d.optimizer not in SERVED,
        "evaluates the loss several times": steps == "mean" and d.optimizer == "LBFGS",
        "Load or initialise weights before": steps == "mean" and d.loads == "after the replica",
        "needs (step|the gradients)": steps != "worker" and d.stepping == "by itself",
    }
    later = {  # what the script does only after a step, or at one worker
        "was changed by something other than this replica": steps != "worker" and d.edits,
        "the data of pass . differ": d.other_data,
    }
    has_stepped = any(script.trained for script in outcome.scripts)
    for text, is_due in (later if has_stepped else at_once | later).items():
        if is_due and isinstance(error, ValueError | RuntimeError) and re.search(text, str(error)):
            return ""
    where = traceback.extract_tb(error.__traceback__)[-1:]
    return f"{error!r} at {[f'{Path(frame.filename).name}:{frame.lineno}' for frame in where]}"


# what must hold


def _minibatches(d: Draw, outcome: Outcome) -> Iterator[str]:
    """Each minibatch has led to a step in each epoch, or is counted."""
    items = [item for script in outcome.scripts for seen in script.passes for item in seen]
    trained = Counter(k for script in outcome.scripts for k in script.trained)
    spoiled = {k for item in items if d.bad_sample and BAD in item for k in item}  # they are tried twice
    skippable = {k for item in items if d.skips and SKIPPED in item for k in item}
    if (
        d.workers == 1
        and d.bad_sample
        and not (d.scaler or d.skips or _may_lose_steps(d))
        and trained[BAD] != 2 * EPOCHS
    ):
        yield f"the bad minibatch was tried {trained[BAD]} times in {EPOCHS} epochs"
    # those of a step that the scaler has skipped are not trained, and come back if their worker leaves before the next
    again = {k for script in outcome.scripts if script.has_left_early and d.workers > 1 for k in script.overflowed}
    for k in set(range(MINIBATCHES)) - spoiled:
        is_too_few = trained[k] < EPOCHS and k not in skippable and not (d.path == "restarted" and d.workers > 1)
        if is_too_few or (trained[k] > EPOCHS + (k in again) and not _may_lose_steps(d)):
            yield f"minibatch {k} was trained {trained[k]} times in {EPOCHS} epochs"
    if d.accumulation != "by shard" and not _may_lose_steps(d) and not (d.path == "restarted" and d.workers > 1):
        missing = sum(EPOCHS - trained[k] for k in skippable)
        is_known = all(script.has_shown_its_habit for script in outcome.scripts)
        if outcome.stepless > missing or (outcome.stepless < missing and is_known):
            yield f"{missing} minibatches led to no step, and {outcome.stepless} are reported"


def _may_lose_steps(d: Draw) -> bool:
    """Whether a worker leaves with steps that the run does not have, so that their minibatches are trained again."""
    return d.path == "restarted" and d.kind in ("moves to a server", "fragments")


def _result(d: Draw, outcome: Outcome) -> Iterator[str]:
    """All workers end with the run's model, which has learned."""
    model = outcome.models[0]
    for other in (*outcome.models[1:], *filter(None, [outcome.result])):
        if differing := [name for name in model if name != "average" and not torch.equal(model[name], other[name])]:
            yield f"the final models differ in {differing}"
    if d.frozen and outcome.result is not None and not outcome.result["average"].any():
        yield "model.pt has the frozen parameter as it was at the start"
    if not (after := error(model, d)) < (before := error(weights(Script(d).model), d)) and d.optimizer != "LBFGS":
        yield f"the loss has gone from {before:.3g} to {after:.3g}"
    if not all(t.isfinite().all() for t in model.values()):
        yield "the model is not finite"
    if stale := sum(script.stale_masters for script in outcome.scripts):
        yield f"{stale} times a step began from master weights that the model did not have"


def _law(d: Draw, outcome: Outcome) -> Iterator[str]:
    """One worker has the weights of the plain loop if the method's law says so, and the same ones at any size."""
    kind, model = KINDS[d.kind], outcome.models[0]
    if d.workers > 1 or _may_lose_steps(d):
        return
    if kind.law == "none":
        if d.in_blocks and not d.is_half and d.device == "cpu":
            yield from _compare(d, model, ported(replace(d, in_blocks=False)).models[0], False, "a small model")
        return
    has_own_state = kind.steps == "server" or d.optimizer == "none"  # in float32, whatever the model has
    if d.is_half and (
        has_own_state or kind.law != "bits" or (d.optimizer.startswith("masters") and d.path == "restarted")
    ):
        return
    plain = Script(d, zero_is_a_gradient=kind.steps != "worker")
    plain.prepare(first_checkpoint(d))
    if kind.steps == "server" and plain.optimizer.state:
        plain.optimizer.state.clear()
        if not any("is not used" in line for line in outcome.log):
            yield "the loaded state of the optimizer is dropped in silence"
    epochs: dict[int, list[Item]] = {}  # a restarted worker may return to an epoch, for a minibatch that it had skipped
    for script in outcome.scripts:
        for epoch, seen in zip(script.epochs, script.passes, strict=True):
            epochs.setdefault(epoch, []).extend(seen)
    for seen in epochs.values():
        plain.train_epoch(seen, counts_repeats=d.path == "alone")
    yield from _compare(d, model, weights(plain.model), kind.law == "bits" and not has_own_state, "the plain loop")


def _compare(d: Draw, ours: State, theirs: State, by_bits: bool, name: str) -> Iterator[str]:
    tolerance = 0.0 if by_bits else 1e-9 if d.dtype == "float64" else 1e-5
    distance = max(float((ours[key] - theirs[key]).abs().max()) for key in ours)
    if not distance <= tolerance:
        yield f"the weights differ by {distance:.2g} from those of {name}"
