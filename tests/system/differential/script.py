"""One training script with all traits. It is the plain loop, or with a rendezvous its port to a `Replica`."""

from collections.abc import Callable, Iterable
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, TensorDataset

import offbeat as ob
from offbeat.runtime.rendezvous import Rendezvous
from tests.support import fake_device

from .draws import KINDS, OPTIMIZERS, Draw, dtypes

DEVICES = {"cpu": torch.device("cpu"), "fake": fake_device.install()}
EPOCHS, MINIBATCHES, BATCH = 2, 6, 4
BAD, OVERFLOWING, SKIPPED = 4, 1, 2
"""The minibatches, by their first example over `BATCH`, with a NaN, with an overflow under a scaler, and to skip."""
_generator = torch.Generator().manual_seed(0)
X = torch.randn(MINIBATCHES * BATCH, 8, generator=_generator, dtype=torch.float64)
Y = 1 + X[:, :2] / 4
Item = list[int]
"""The minibatches that a loop gets at once."""


class Net(nn.Module):
    def __init__(self, d: Draw) -> None:
        super().__init__()
        self.conv, self.middle, self.again, self.out = (
            nn.Conv2d(2, 3, 2),
            nn.Linear(3, 3),
            nn.Linear(3, 3),
            nn.Linear(3, 2),
        )
        self.rare = nn.Parameter(torch.empty(2)) if d.unused else None
        generator = torch.Generator().manual_seed(1)
        for p in self.parameters():
            p.data = 0.4 * torch.randn(p.shape, generator=generator)
        self.average = nn.Parameter(torch.zeros(2), requires_grad=False) if d.frozen else None
        first, rest = dtypes(d)
        self.to(rest).conv.to(first, memory_format=torch.channels_last if d.channels_last else torch.contiguous_format)
        self.to(DEVICES[d.device])
        if d.tied:
            self.again.weight = self.middle.weight

    def forward(self, x: Tensor, uses_rare: bool = False) -> Tensor:
        kernel = self.conv.weight.flatten(1)  # the fake device has no convolution
        h = nn.functional.linear(x.to(kernel.dtype).to(kernel.device), kernel, self.conv.bias)
        y = self.out(self.again(self.middle(h.to(self.out.weight.dtype)).tanh()))
        return y + self.rare if uses_rare else y


def weights(model: nn.Module) -> dict[str, Tensor]:
    return {name: t.detach().to("cpu", copy=True).double() for name, t in model.state_dict().items()}


def cloned(state: dict[str, Any]) -> Any:
    """As by ``deepcopy``, which the fake device does not survive."""
    return tree_map_only(Tensor, Tensor.clone, state)


def error(state: dict[str, Tensor], d: Draw) -> float:
    """The loss over all data of a model with these weights."""
    model = Net(Draw(tied=d.tied, unused=d.unused, frozen=d.frozen))
    model.load_state_dict(state)
    return float((model(X) - Y).square().mean().detach())


class Script:
    """One process of a worker. ``zero_is_a_gradient``: the plain loop follows the law of methods that exchange gradients,
    whose server takes one that overflows as 0. ``compute`` takes the time of a gradient."""

    def __init__(
        self, d: Draw, worker: int = 0, zero_is_a_gradient: bool = False, compute: Callable[[], None] = lambda: None
    ) -> None:
        self.d, self.worker, self.zero_is_a_gradient, self.compute = d, worker, zero_is_a_gradient, compute
        self.model = Net(d)
        self.parameters = [p for p in self.model.parameters() if p.requires_grad]
        self.optimizer = OPTIMIZERS[d.optimizer](self.parameters)
        self.optimizers = self.optimizer if isinstance(self.optimizer, list) else [self.optimizer]
        self.scaler = torch.amp.GradScaler(d.device, enabled=bool(d.scaler), backoff_factor=0.25)
        self.replica: ob.Replica | None = None
        self.schedulers: list[Any] = []
        self.passes: list[list[Item]] = []
        """What its loops have got."""
        self.epochs: list[int] = []
        """The epoch of each of these loops, if it is ported."""
        self.trained: list[int] = []
        """The minibatches of its steps."""
        self.overflowed: list[int] = []
        """Those of its last steps, as far as the scaler has skipped them."""
        self.has_left_early = False
        self.stale_masters = 0
        """How often a step began with other master weights than a parameter had."""
        if d.optimizer.startswith("masters"):
            self.optimizer.register_step_pre_hook(self._check_masters)
        self._waiting: list[int] = []
        self._static: list[Tensor | None] = []

    # the beginning

    def prepare(self, checkpoint: dict[str, Any] | None, rendezvous: Rendezvous | None = None) -> None:
        """Do all that precedes the loop."""
        d = self.d
        if checkpoint is not None and (d.loads != "after the replica" or rendezvous is None):
            self._load(checkpoint)
        if rendezvous is not None:
            given = None if d.optimizer == "none" else self.optimizer
            self.replica = ob.Replica(
                self.model, d.method(), optimizer=given, rendezvous=rendezvous, keep_gradients=d.static_gradients
            )
            self.optimizers = [self.replica] if given is None else self.optimizers
            if checkpoint is not None and d.loads == "after the replica":
                self._load(checkpoint)
        for optimizer in self.optimizers if d.scheduler else ():
            for group in optimizer.param_groups:
                group["lr"] = group.get("initial_lr", group["lr"])
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95 if d.scheduler == "each step" else 0.5)
            self.schedulers.append(scheduler if self.replica is None else self.replica.schedule(scheduler))

    def checkpoint(self) -> dict[str, Any]:
        optimizers = [] if self.d.optimizer == "none" else [one.state_dict() for one in self.optimizers]
        return cloned({"model": weights(self.model), "optimizers": optimizers, "scaler": self.scaler.state_dict()})

    def _load(self, checkpoint: dict[str, Any]) -> None:
        self.model.load_state_dict(checkpoint["model"])
        self.scaler.load_state_dict(checkpoint["scaler"])
        if self.d.optimizer.startswith("masters"):  # torch would cast them to the model's dtype
            for k, p in enumerate(self.parameters if self.d.optimizer == "masters in a list" else ()):
                self.optimizer.master(k, p).copy_(p.detach())
            return
        for optimizer, state in zip(self.optimizers, checkpoint["optimizers"], strict=False):
            optimizer.load_state_dict(cloned(state))

    # the loop

    def train_ported(self, last_epoch: int = EPOCHS - 1, ready: Callable[[], object] = lambda: None) -> None:
        """Train up to the end of ``last_epoch``, on the minibatches that the run gives this worker."""
        assert self.replica is not None
        numbers = torch.arange(MINIBATCHES).roll(self.worker * self.d.other_data)
        loader = DataLoader(TensorDataset(numbers), shuffle=True, generator=torch.Generator())
        ready()
        for epoch in self.replica.epochs(EPOCHS):
            self.epochs.append(epoch)
            if self.d.accumulation == "by shard":
                self.train_epoch([int(k) for (k,) in item] for item in self.replica.shard(loader, accumulate=2))
            else:
                self.train_epoch([int(k)] for (k,) in self.replica.shard(loader))
            if epoch >= last_epoch:
                break

    def train_epoch(self, items: Iterable[Item], counts_repeats: bool = True) -> None:
        """Unless it ``counts_repeats``, the schedule stands still at a minibatch that is tried again."""
        d, seen = self.d, list[Item]()
        self.passes.append(seen)
        for item in items:
            is_repeated = item in seen
            seen.append(item)
            if not self.skips(item):
                self._waiting += item
                if d.stepping != "closure":
                    self._backward(item)
                if d.accumulation != "by hand" or len(self._waiting) == 2:
                    self._step()
            if d.scheduler == "each step" and (counts_repeats or not is_repeated):
                self._step_schedulers()
        if self._waiting:
            self._step()
        if d.scheduler == "each epoch":
            self._step_schedulers()

    @property
    def has_shown_its_habit(self) -> bool:
        """Whether its skips can be told from gathering: it has used the first minibatch of a pass, or two in a row."""
        pairs = (pair for seen in self.passes for pair in pairwise([[], *seen]))
        return not self.trained or any(not self.skips(before) and not self.skips(item) for before, item in pairs)

    def skips(self, item: Item) -> bool:
        is_here = self.d.skips == "everywhere" or (self.d.skips == "at one worker" and not self.worker)
        return is_here and SKIPPED in item

    def _step_schedulers(self) -> None:
        for scheduler in self.schedulers:
            scheduler.optimizer._opt_called = True  # else it warns if the first step was skipped
            scheduler.step()

    def _backward(self, item: Item) -> Tensor:
        d, total = self.d, torch.zeros((), dtype=torch.float64)
        for k in item:
            self.compute()
            rows = slice(k * BATCH, (k + 1) * BATCH)
            x = X[rows] * (torch.nan if d.bad_sample and k == BAD else 1.0)
            y = self.model(x, d.unused == "sometimes" and k % 2 == 0)
            y = y.to(torch.promote_types(y.dtype, torch.float32))
            loss = (y - Y[rows].to(y.dtype).to(y.device)).square().mean() / 8
            scaled = self.scaler.scale(loss * (torch.inf if d.scaler and k == OVERFLOWING else 1.0))
            if self._static:  # as a CUDA graph is replayed
                gradients = torch.autograd.grad(scaled, self.parameters, allow_unused=True)
                for static, gradient in zip(self._static, gradients, strict=True):
                    if static is not None and gradient is not None:
                        static.copy_(gradient)
            else:
                scaled.backward()
                self._static = [p.grad for p in self.parameters] if d.static_gradients else []
            total += loss.detach().cpu()
        return total

    def _step(self) -> None:
        d, replica = self.d, self.replica
        item, self._waiting = self._waiting, []
        is_bad = d.bad_sample and BAD in item
        is_overflow = bool(d.scaler) and (is_bad or OVERFLOWING in item)
        by_replica = replica is not None and d.stepping != "by itself"
        steppers = [replica] if by_replica else self.optimizers

        def closure() -> Tensor:
            self.model.zero_grad()
            loss = self._backward(item)
            self._finish_gradients(steppers)
            return loss

        is_zero = is_overflow or (is_bad and KINDS[d.kind].steps == "mean")  # a server refuses a bad gradient
        if replica is None and is_zero and self.zero_is_a_gradient:
            self._step_by_zero(is_overflow)
        elif replica is None and is_bad and not is_overflow:
            pass
        elif d.stepping == "closure":
            steppers[0].step(closure)
        else:
            self._finish_gradients(steppers)
            self._step_all(steppers)
        if replica is not None and not by_replica:
            replica.exchange()
        self.trained += item
        self.overflowed = self.overflowed + item if is_overflow else []
        if not d.static_gradients:
            self.model.zero_grad()
        with torch.no_grad():
            if d.edits:
                self.model.out.weight.clamp_(-0.3, 0.3)
            if d.frozen:
                self.model.average.lerp_(self.model.out.bias, 0.5)

    def _finish_gradients(self, steppers: list[Any]) -> None:
        d = self.d
        if self.replica is None and self.zero_is_a_gradient:
            for p in self.parameters:
                # the mean is of unscaled gradients, and is rounded as such
                if p.grad is not None and p.dtype is torch.float16 and d.scaler:
                    scale = self.scaler.get_scale()
                    p.grad.copy_((p.grad.float() / scale).half().float() * scale)
        if d.scaler.startswith("unscales"):
            for one in self.optimizers if d.scaler == "unscales the optimizer" else steppers:
                self.scaler.unscale_(one)
        if d.clips:
            nn.utils.clip_grad_value_(self.parameters, 0.05, foreach=False)

    def _step_all(self, steppers: list[Any]) -> None:
        for stepper in steppers:
            self.scaler.step(stepper)
        self.scaler.update()

    def _step_by_zero(self, backs_off: bool) -> None:
        for p in self.parameters:
            p.grad = None if p.grad is None else p.grad.zero_()
        is_left_out = backs_off and KINDS[self.d.kind].steps == "mean"  # by all-reduce, as by the script alone
        for optimizer in () if is_left_out else self.optimizers:
            optimizer.step()
        if backs_off:
            self.scaler.update(self.scaler.get_scale() / 4)

    def _check_masters(self, *_: Any) -> None:
        for k, p in enumerate(self.parameters):
            if p.grad is not None:
                self.stale_masters += not torch.allclose(
                    self.optimizer.master(k, p).cpu().to(p.dtype), p.detach().cpu(), atol=1e-3
                )


def first_checkpoint(d: Draw) -> dict[str, Any] | None:
    """What the script loads before it trains: the state after a few plain steps."""
    if not d.loads:
        return None
    script = Script(d)
    script.prepare(None)
    script.schedulers = []
    script.train_epoch([[0], [1]])
    return script.checkpoint()
