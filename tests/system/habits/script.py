"""What all ways in have in common: a small regression, and the places at which its habits act."""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from offbeat.runtime.rendezvous import Rendezvous

from .habits import Batch, Habit

if TYPE_CHECKING:
    from .draws import Draw

BATCH, EPOCHS = 4, 2


@dataclass
class Notes:
    """What the processes of one run write down. A step that is repeated overwrites its numbers."""

    logs: dict[str, dict[int, float]] = field(default_factory=lambda: defaultdict(dict))
    """Of the main worker, by name and step."""
    inputs: dict[int, set[tuple[Any, ...]]] = field(default_factory=lambda: defaultdict(set))
    """For each example, the forms in which any pass of any worker has trained on it."""
    places: dict[tuple[int, ...], int] = field(default_factory=dict)
    """Of the micro-batches, by their examples. The lone run numbers them."""


class Net(nn.Module):
    accepts_loss_kwargs = False  # so that a Trainer divides the loss by the accumulation

    def __init__(self, compute: Callable[[Batch], Tensor]) -> None:
        super().__init__()
        self.base, self.body, self.head = nn.Linear(6, 12), nn.Linear(12, 12), nn.Linear(12, 3)
        self.compute = compute

    def forward(self, batch: Batch | None = None, return_loss: bool = True, **entries: Any) -> dict[str, Tensor]:
        """A Trainer passes the ``entries`` of a micro-batch, and the others the ``batch`` itself."""
        return {"loss": self.compute(entries if batch is None else batch)}


class Script:
    """One process of the script that a ``draw`` describes. Without a ``rendezvous``, it runs without offbeat."""

    def __init__(self, draw: Draw, rendezvous: Rendezvous | None, notes: Notes, folder: Path) -> None:
        torch.manual_seed(0)
        self.draw = draw
        self.rendezvous = rendezvous
        self.folder = folder
        self.is_main = rendezvous is None or rendezvous.worker == 0
        self.model = Net(self._loss)
        self.habits = [habit(self) for habit in draw.habits]
        self.start = self.weights()
        self.ends_step: Callable[[], bool] = lambda: False
        """The flag with which its library says that the present micro-batch is the last of its step."""
        self._notes = notes

    def has(self, habit: type[Habit]) -> bool:
        return habit in self.draw.habits

    def place_of(self, batch: Batch) -> int:
        """That of a micro-batch in the first epoch that has it."""
        return self._notes.places.setdefault(tuple(batch["number"].tolist()), len(self._notes.places))

    def weights(self) -> Tensor:
        return torch.cat([p.detach().double().flatten() for p in self.model.parameters()])

    def log(self, name: str, step: int, value: Tensor | float) -> None:
        number = value.item() if isinstance(value, Tensor) else value
        if self.is_main:
            self._notes.logs[name][step] = number

    def examples(self) -> list[Batch]:
        count = self.draw.steps // EPOCHS * self.draw.accumulate * BATCH
        inputs = torch.randn(count, 6, generator=torch.Generator().manual_seed(0))
        examples = [{"number": k, "x": x, "target": 2 + x[:3] * x[3:].sign()} for k, x in enumerate(inputs)]
        for habit in self.habits:
            examples = [habit.prepare(example) for example in examples]
        return examples

    def loader(self) -> DataLoader[Batch]:
        return DataLoader(self.examples(), BATCH, shuffle=True, generator=torch.Generator().manual_seed(2))

    def optimizer(self) -> torch.optim.Optimizer:
        """Its rate is so low that helpers may work ahead."""
        return torch.optim.SGD([p for p in self.model.parameters() if p.requires_grad], 0.002, momentum=0.5)

    def _loss(self, batch: Batch) -> Tensor:
        model = self.model
        habits = self.habits if model.training else []
        for habit in reversed(self.habits):
            batch = habit.read(batch)
        x, target = batch["x"], batch["target"]
        if model.training:
            for number, *values in zip(batch["number"].tolist(), x.tolist(), target.tolist(), strict=True):
                self._notes.inputs[number].add((x.dtype, target.dtype, *map(tuple, values)))
        features = model.base(x.to(model.base.weight.dtype)).to(model.body.weight.dtype)
        features = model.body(features).tanh()
        for habit in habits:
            features = habit.hidden(features)
        output = model.head(features).float()
        loss = (output - target.float()).square().mean()
        for habit in habits:
            loss = habit.loss(loss, output, x)
        return loss

    def with_gradients(self, step: int) -> None:
        if self.rendezvous is not None and self.is_main:
            self.rendezvous.system.sleep(self.draw.mode.optimizer_seconds)
        for habit in self.habits:
            habit.with_gradients(step)

    def after_step(self, step: int) -> None:
        for habit in self.habits:
            habit.after_step(step)
