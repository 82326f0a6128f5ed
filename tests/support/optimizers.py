"""Optimizers as scripts and other libraries write them: with master weights of their own, or without a learning rate."""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor


class WithMasters(torch.optim.Optimizer):
    """SGD on copies of at least float32, which each step writes over the parameters. A subclass keeps the copies."""

    def __init__(self, params: Iterable[Tensor], lr: float) -> None:
        super().__init__(params, {"lr": lr})

    def master(self, k: int, p: Tensor) -> Tensor:
        raise NotImplementedError

    def copies(self) -> list[Tensor]:
        return [widened(p) for p in self.param_groups[0]["params"]]

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for k, p in enumerate(self.param_groups[0]["params"]):
            if p.grad is not None:
                p.copy_(self.master(k, p).sub_(p.grad, alpha=self.param_groups[0]["lr"]))


def widened(p: Tensor) -> Tensor:
    return p.detach().to(torch.promote_types(p.dtype, torch.float32), copy=True)


class MastersInState(WithMasters):
    key = "fp32"

    def master(self, k: int, p: Tensor) -> Tensor:
        if not self.state[p]:
            self.state[p].update({self.key: widened(p), "unused": torch.zeros_like(p)})
        return self.state[p][self.key]


class MastersInList(WithMasters):
    def __init__(self, params: Iterable[Tensor], lr: float) -> None:
        super().__init__(params, lr)
        self.weights = self.copies()

    def master(self, k: int, p: Tensor) -> Tensor:
        return self.weights[k]


class MastersInOptimizer(WithMasters):
    def __init__(self, params: Iterable[Tensor], lr: float) -> None:
        super().__init__(params, lr)
        self.inner = torch.optim.SGD(self.copies())

    def master(self, k: int, p: Tensor) -> Tensor:
        return self.inner.param_groups[0]["params"][k]


class MastersInVector(WithMasters):
    def __init__(self, params: Iterable[Tensor], lr: float) -> None:
        super().__init__(params, lr)
        self.vector = torch.cat([copy.flatten() for copy in self.copies()])

    def master(self, k: int, p: Tensor) -> Tensor:
        return self.vector.split([q.numel() for q in self.param_groups[0]["params"]])[k].view(p.shape)


class HiddenMasters(WithMasters):
    def __init__(self, params: Iterable[Tensor], lr: float) -> None:
        super().__init__(params, lr)
        copies = self.copies()
        self.master = lambda k, p: copies[k]


class WithoutRate(torch.optim.Optimizer):
    """Finds its own rate, as Adafactor of transformers does. Its group has the ``defaults``."""

    def __init__(self, params: Iterable[Tensor], **defaults: Any) -> None:
        super().__init__(params, defaults)

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for p in self.param_groups[0]["params"]:
            if p.grad is not None:
                self.state[p]["step"] = step = self.state[p].get("step", 0) + 1
                p.sub_(p.grad, alpha=0.05 / step**0.5)


def watch_steps(optimizer: Any, look: Callable[[], object]) -> None:
    """Call ``look`` inside of each step, where the optimizer has the run's settings. A hook would see the script's."""
    optimizer._optimizer_step_code = look
