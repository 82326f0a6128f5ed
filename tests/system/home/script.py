"""A training script with `Traits`. Each gradient that it computes moves a weight of its own, its *mark*, so any model
tells which gradients it has. The script writes all that it sees into a `Diary`."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import NamedTuple

import torch
from torch.utils.data import DataLoader

import offbeat as ob

MARKS, HELD_OUT, BATCH = 900, 8, 2
INTERVAL = 30
"""Steps between two files of `Traits.every`."""
LAST_RATE = 0.125


@dataclass(frozen=True)
class Traits:
    epochs: int = 4
    length: int = 30  # steps in an epoch
    loop: str = "epochs"  # or "steps", for one loop over `Replica.steps`
    read_ahead: int = 0  # minibatches
    accumulate: int = 1
    scheduler: bool = False
    scaler: bool = False
    reduce: bool = False
    every: bool = False
    ema: bool = False  # whether it validates other weights after each epoch
    checkpoints: bool = False  # whether it saves one after each epoch, and continues from the one that it finds
    dtype: torch.dtype = torch.float32
    momentum: float = 0.0
    saving: int = 0  # a file of `every` takes as long as so many steps

    @classmethod
    def drawn(cls, rng: Random) -> Traits:
        epochs = rng.choice([1, 1, 3, 4, 6])
        loop = "steps" if epochs == 1 and rng.random() < 0.5 else "epochs"
        loading = (rng.choice([0, 4]), rng.choice([1, 1, 2])) if loop == "epochs" else (0, 1)
        scheduler, scaler, *others = (rng.random() < chance for chance in (0.8, 0.25, 0.5, 0.5, 0.3, 0.4))
        dtype = torch.bfloat16 if rng.random() < 0.15 and not scaler else torch.float32
        return cls(epochs, 120 // epochs, loop, *loading, scheduler, scaler, *others, dtype)

    @property
    def steps(self) -> int:
        return self.epochs * self.length

    def rate(self, step: int) -> float:
        return max(LAST_RATE, 1 - (1 - LAST_RATE) * step / self.steps)


class Gradient(NamedTuple):
    """One that a script has computed. Its index in the diary is its mark."""

    epoch: int
    examples: tuple[int, ...]
    rate: float
    progress: int  # the steps in the run's model when it was begun


class File(NamedTuple):
    name: str
    step: int  # that its name says
    marks: frozenset[int]
    pc: str


@dataclass
class Diary:
    """Of all processes of one experiment."""

    gradients: list[Gradient] = field(default_factory=list)
    sums: list[tuple[int, int, int]] = field(default_factory=list)  # the worker, the epoch, and the result of `reduce`
    files: list[File] = field(default_factory=list)  # in the order in which they were written
    wrong_weights: int = 0  # minibatches of a validation that have seen other weights than the script had loaded
    failures: int = 0  # gradients that were not finite
    models: dict[tuple, list[torch.Tensor]] = field(default_factory=dict)  # of all-reduce, by round and marks
    progress: Callable[[], int] = lambda: 0


@dataclass
class Machine:
    """What a script depends on at its PC."""

    name: str
    folder: Path
    compute: Callable[[], None] = lambda: None  # takes the time of a step
    fault: str = ""  # of the next step: "garbage", "memory" or "error"; or of all steps: "nan"


class ReadingAhead(DataLoader):
    """Draws minibatches before they are needed, as a loader with processes does."""

    ahead = 0

    def __iter__(self):
        drawn = deque()
        for minibatch in super().__iter__():
            drawn.append(minibatch)
            if len(drawn) > self.ahead:
                yield drawn.popleft()
        yield from drawn


class Tight(torch.optim.SGD):
    """May run out of memory when it has written its step."""

    is_full = False

    def step(self, closure=None):
        super().step(closure)
        if self.is_full:
            self.is_full = False
            raise torch.OutOfMemoryError("no room for a temporary tensor")


def marks_of(w: torch.Tensor) -> frozenset[int]:
    return frozenset(w.nonzero().flatten().tolist())


class Script:
    """One process of the script. With ``stop_after`` it ends after a given number of epochs."""

    def __init__(self, traits, diary, machine, method, rendezvous=None, stop_after=None):
        self.traits, self.diary, self.machine, self.stop_after = traits, diary, machine, stop_after
        self.model = torch.nn.ParameterDict({"w": torch.zeros(MARKS, dtype=traits.dtype)})
        self.optimizer = (torch.optim.SGD if isinstance(method, ob.ASGD) else Tight)(
            self.model.parameters(), 1.0, traits.momentum
        )
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, traits.rate) if traits.scheduler else None
        self.scaler = torch.amp.GradScaler("cpu", 4.0, enabled=traits.scaler)
        self.checkpoint = machine.folder / "checkpoint.pt"
        saved = torch.load(self.checkpoint) if traits.checkpoints and self.checkpoint.exists() else None
        if saved is not None:
            self.model.load_state_dict(saved["model"])
            self.optimizer.load_state_dict(saved["optimizer"])
            if self.scheduler is not None:
                self.scheduler.load_state_dict(saved["scheduler"])
        options = {"optimizer": self.optimizer, "scheduler": self.scheduler, "watchdog": False}
        self.replica = ob.Replica(self.model, method, rendezvous=rendezvous, **options)
        if saved is not None:
            self.replica.load_data_state(saved["data"])

    def run(self) -> None:
        traits, replica = self.traits, self.replica
        if traits.loop == "steps":
            self._epoch(0, ([torch.tensor([k])] for k in replica.steps(traits.steps)))
        else:
            loader = ReadingAhead(list(range(traits.length * traits.accumulate * BATCH)), BATCH, shuffle=True)
            loader.ahead = traits.read_ahead
            for epoch in replica.epochs(self.stop_after or traits.epochs):
                self._epoch(epoch, replica.shard(loader, accumulate=traits.accumulate))
                self._after_epoch(epoch)
        replica.finish()
        if replica.main:
            self._save("final", traits.steps, self.model.state_dict())

    def _epoch(self, epoch, steps) -> None:
        total = 0
        for minibatches in steps:
            total += self._step(epoch, minibatches)
            for step in self.replica.every(INTERVAL) if self.traits.every else ():
                self._save(f"step {step}", step, self.replica.model_state())
                for _ in range(self.traits.saving):
                    self.machine.compute()
        if self.traits.reduce:
            self.diary.sums.append((self.replica.id, epoch, self.replica.reduce(total)))

    def _step(self, epoch, minibatches) -> int:
        """Returns the sum of its examples, unless the step has failed."""
        machine, mark, examples = self.machine, len(self.diary.gradients), tuple(torch.cat(minibatches).tolist())
        rate = self.optimizer.param_groups[0]["lr"]
        self.diary.gradients.append(Gradient(epoch, examples, rate, self.diary.progress()))
        machine.compute()
        fault, machine.fault = machine.fault, "nan" if machine.fault == "nan" else ""
        self.diary.failures += fault == "nan"
        if fault == "error":
            raise RuntimeError("the script fails")
        self.optimizer.is_full, factor = fault == "memory", {"garbage": 1e30, "nan": torch.nan}.get(fault, 1.0)
        loss = (self.model["w"][mark].detach() - self.model["w"][mark]) * factor + 1 + mark / MARKS
        for _ in minibatches:
            self.scaler.scale(loss / len(minibatches)).backward(retain_graph=True)
        try:
            self.scaler.step(self.replica, loss)
        except torch.OutOfMemoryError:
            self.optimizer.zero_grad()
            return 0
        if self.replica.worker.terms.method.has_one_model:
            w = self.model["w"].detach().clone()
            self.diary.models.setdefault((self.replica.worker.node.step, marks_of(w)), []).append(w)
        self.scaler.update()
        if self.scheduler is not None:
            self.scheduler.step()
        return sum(examples)

    def _after_epoch(self, epoch) -> None:
        replica = self.replica
        if self.traits.checkpoints and replica.main:
            content = {"data": replica.data_state(), "model": replica.model_state()}
            content |= {
                "optimizer": self.optimizer.state_dict(),
                "scheduler": self.scheduler and self.scheduler.state_dict(),
            }
            torch.save(content, self.checkpoint)
            self._save(f"epoch {epoch}", (epoch + 1) * self.traits.length, content["model"])
        if self.traits.ema:
            own = self.model["w"].detach().clone()
            self.model.load_state_dict({"w": (average := torch.full_like(own, 0.5))})
            with torch.no_grad():
                for _ in replica.shard(range(HELD_OUT)):
                    self.machine.compute()
                    self.diary.wrong_weights += not torch.equal(self.model["w"], average)
            self.model.load_state_dict({"w": own})

    def _save(self, name, step, state) -> None:
        self.diary.files.append(File(name, step, marks_of(state["w"]), self.machine.name))
