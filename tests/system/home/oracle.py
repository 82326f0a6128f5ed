"""Compares a run with the same script alone: minibatches, learning rates, sums and files."""

import re
import tempfile
import traceback
from collections import Counter
from dataclasses import replace
from functools import cache
from pathlib import Path

import torch

import offbeat as ob
from offbeat.errors import Diverged, LinkLost
from offbeat.launcher.supervisor import RunOutcome

from .pcs import Home
from .script import LAST_RATE, Diary, Machine, Script, Traits, marks_of

ABOUT = 30
"""Steps, of 120, by which a learning rate or a file may be off: the other workers are in the middle of their rounds.
A file may be twice as far ahead of its model, since a worker's place in the data counts the steps that are on their way."""
AHEAD = 40
"""Steps by which a learning rate may be ahead of all that the workers have computed."""
RESUME = re.compile("[Rr]esume the run")


@cache
def alone(traits: Traits) -> Diary:
    with tempfile.TemporaryDirectory() as folder:
        Script(traits, diary := Diary(), Machine("alone", Path(folder)), ob.Automatic()).run()
    return diary


def asks_for_resume(home: Home) -> bool:
    """Whether the terminal tells the owner to resume the run, which has ended."""
    path = home.launcher.pc.folder / "run" / "trace.jsonl"
    trace = ob.Trace.read(path) if path.exists() else ob.Trace()
    shortfalls = [text for text in (*trace.shortfalls, trace.verdict) if RESUME.search(text)]
    return bool(shortfalls) or home.launcher.supervisor.ending is not RunOutcome.OVER


def differences(home: Home, is_disturbed: bool, resumes: int) -> list[str]:
    if not (home.launcher.pc.folder / "run/model.pt").exists():
        return [f"there is no model: {home.launcher.supervisor.why}", *errors(home)]
    model = marks_of(torch.load(home.launcher.pc.folder / "run/model.pt")["w"])
    right = alone(replace(home.traits, read_ahead=0, scaler=False, ema=False, reduce=True, dtype=torch.float32))
    found = [
        *errors(home),
        *_rates(home, right, model),
        *_sums(home, right, is_disturbed),
        *_files(home, right, is_disturbed),
    ]
    found += _minibatches(home, right, "model.pt", model)
    if lost := home.start - model - home.given_up:
        found.append(f"model.pt lacks {len(lost)} steps of the checkpoint from which the first PC has begun")
    if resumes > is_disturbed:
        found.append(f"the owner had to resume the run {resumes} times")
    if home.diary.wrong_weights:
        found.append(f"{home.diary.wrong_weights} minibatches were validated with other weights than the script's")
    return found


def differences_of_peers(home: Home, is_disturbed: bool) -> list[str]:
    """A peer that crashes takes its last steps with it, so only an undisturbed run has each minibatch exactly once."""
    folder = home.launcher.pc.folder / "run"
    if not (folder / "model.pt").exists():
        return [f"there is no model: {home.launcher.supervisor.why}", *errors(home)]
    model = marks_of(torch.load(folder / "model.pt")["w"])
    right = alone(replace(home.traits, read_ahead=0, scaler=False, reduce=True, dtype=torch.float32))
    may_estimate = is_disturbed or isinstance(home.config.method, ob.PeriodicMethod)  # its peers cannot wait for a sum
    found = [*errors(home), *_rates(home, right, model), *_sums(home, right, may_estimate)]
    if verdict := ob.Trace.read(folder / "trace.jsonl").verdict:
        found.append(f"the run has failed: {verdict}")
    if not is_disturbed:
        found += _minibatches(home, right, "model.pt", model)
    if apart := [step for (step, _), each in home.diary.models.items() if not all(map(each[0].equal, each))]:
        found.append(f"the peers have different models after round {apart[0]}")
    return found


def errors(home: Home):
    """What is wrong in any kind of run: going back too far, and exceptions."""
    yield from home.setbacks.excessive()
    for process in home.world.processes:
        error = process.error or process.result
        is_expected = isinstance(error, SystemExit | Diverged | LinkLost) or re.search(
            "script fails|sent away", str(error)
        )
        if isinstance(error, BaseException) and not is_expected:
            where = [f" in {frame.name}, line {frame.lineno}" for frame in traceback.extract_tb(error.__traceback__)]
            yield f"{process.name} has ended with {error!r}{''.join(where[-1:])}"


def _minibatches(home: Home, right: Diary, name: str, marks: frozenset[int]):
    """Each example is in the model as often as alone. One that a rollback has given up need not be there."""
    gradients = home.diary.gradients
    if any(mark >= len(gradients) for mark in marks):
        yield f"{name} has weights that are not the run's"
        return

    def uses(chosen) -> Counter[int]:
        return Counter(example for gradient in chosen for example in gradient.examples)

    due, size = uses(right.gradients), len(right.gradients[0].examples)
    if lost := (due - uses(gradients[mark] for mark in marks | home.given_up)).total():
        yield f"{name} lacks {lost / size:g} minibatches"
    if doubled := (uses(gradients[mark] for mark in marks) - due).total():
        yield f"{name} has {doubled / size:g} minibatches twice"


def _rates(home: Home, right: Diary, marks: frozenset[int]):
    """A step has about the rate of the run's progress. After the run has gone back, it may have a later one."""
    steps, computed = home.traits.steps, set()
    for mark, gradient in enumerate(home.diary.gradients):
        furthest = len(computed) + AHEAD
        computed.add((gradient.epoch, gradient.examples))
        if mark in marks and gradient.progress >= 0:
            highest = right.gradients[max(0, min(gradient.progress - ABOUT, steps - 1))].rate
            lowest = right.gradients[furthest].rate if furthest < steps else LAST_RATE
            if not lowest <= gradient.rate <= highest:
                yield f"a step after {gradient.progress} others has the rate {gradient.rate:.2f}"
                return


def _sums(home: Home, right: Diary, is_disturbed: bool):
    for worker, epoch, total in home.diary.sums:
        is_estimate = any(f"worker {worker}: its sum over pass {epoch} " in line for line in home.lines)
        if total != right.sums[epoch][2] and not (is_estimate and is_disturbed):
            yield f"the sum of epoch {epoch} is {total} at worker {worker}, and {right.sums[epoch][2]} alone"


def _files(home: Home, right: Diary, is_disturbed: bool):
    """Each file has the model that its name says, and the terminal names those that are missing."""
    files = home.diary.files
    for file in files:
        if (
            not len(file.marks) - ABOUT
            <= file.step
            <= len(file.marks | home.given_up) + 2 * ABOUT + home.diary.failures
        ):
            yield f"the file of {file.name} has the model of step {len(file.marks)}"
    finals = [file for file in files if file.name == "final" and file.pc == home.launcher.pc.name]
    yield from _minibatches(home, right, "the final file", finals[-1].marks) if finals else ["there is no final file"]
    missing = {file.name for file in right.files} - {file.name for file in files} - {"final"}
    if unnamed := sorted(name for name in missing if not (is_disturbed and _is_named(name, home.terminal))):
        yield f"the files of {', '.join(unnamed)} are missing"


def _is_named(name: str, terminal: list[str]) -> bool:
    unit, number = name.split()
    spans = re.findall(rf"missed[^\n]*? {unit}s? (\d+)(?: to (\d+))?", "\n".join(terminal))
    return any(int(first) <= int(number) <= int(last or first) for first, last in spans)
