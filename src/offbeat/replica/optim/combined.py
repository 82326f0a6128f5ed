"""Several optimizers of one model as one, such as those of the two modules of a GAN."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Any

from torch import Tensor
from torch.optim import Optimizer


class CombinedOptimizer:
    """Makes several optimizers of one model, such as those of the two modules of a GAN, look like a single one.

    Each has some of the parameters. A step is one step of each, in their order.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self.optimizers = tuple(optimizers)
        self.state = CombinedState(self.optimizers)

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def step(self) -> None:
        for optimizer in self.optimizers:
            optimizer.step()

    def state_dict(self) -> dict[str, Any]:
        return {"optimizers": [optimizer.state_dict() for optimizer in self.optimizers]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for optimizer, state in zip(self.optimizers, state_dict["optimizers"], strict=True):
            optimizer.load_state_dict(state)


class CombinedState(Mapping[Tensor, Any]):
    """The ``state`` of a `CombinedOptimizer`: a view of the states of its optimizers, by parameter."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self.optimizers = optimizers

    def __getitem__(self, p: Tensor) -> Any:
        for optimizer in self.optimizers:
            if p in optimizer.state:  # a defaultdict: indexing it would add an entry
                return optimizer.state[p]
        raise KeyError(p)

    def __iter__(self) -> Iterator[Tensor]:
        return chain.from_iterable(optimizer.state for optimizer in self.optimizers)

    def __len__(self) -> int:
        return sum(len(optimizer.state) for optimizer in self.optimizers)

    def clear(self) -> None:
        for optimizer in self.optimizers:
            optimizer.state.clear()
