"""The traits of a script and the path on which it runs, drawn from a seed."""

import random
from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor, optim

import offbeat as ob
from offbeat import methods
from tests.support.optimizers import MastersInList, MastersInState, WithoutRate

LR = 0.05
OPTIMIZERS: dict[str, Callable[[list[Tensor]], Any]] = {
    "none": lambda p: optim.SGD(p, LR),  # only the plain loop has it; the method has the same rule
    "SGD": lambda p: optim.SGD(p, LR),
    "momentum": lambda p: optim.SGD(p, LR, momentum=0.5, weight_decay=0.01),
    "AdamW": lambda p: optim.AdamW(p, 0.01, eps=1e-3),
    "groups": lambda p: optim.Adam([{"params": p[:2], "lr": 0.02}, {"params": p[2:]}], 0.01, eps=1e-3),
    "fused SGD": lambda p: optim.SGD(p, LR, fused=True),
    "fused AdamW": lambda p: optim.AdamW(p, 0.01, eps=1e-3, fused=True),
    "Adagrad": lambda p: optim.Adagrad(p, 0.02, eps=1e-3),
    "LBFGS": lambda p: optim.LBFGS(p, 0.1, max_iter=2, history_size=2),
    "several": lambda p: [optim.SGD(p[:2], LR, momentum=0.5), optim.Adam(p[2:], 0.01, eps=1e-3)],
    "without a rate": lambda p: WithoutRate(p, lr=None),
    "masters in the state": lambda p: MastersInState(p, LR),
    "masters in a list": lambda p: MastersInList(p, LR),
}
SERVED = {"none", "SGD", "momentum", "AdamW", "groups", "fused SGD", "fused AdamW"}
"""Those whose settings a server takes."""


@dataclass(frozen=True)
class OwnLocal(ob.Local):
    """A method of a user's own, which reads its old parameters from the second step on."""

    def local(self, w: Any, g: Tensor) -> Any:
        rule, x = self.rule.step(w.rule, w.x, g)
        return w._replace(x=(x + w.x) / 2 if w.rule.step else x, rule=rule)


class Kind(NamedTuple):
    """A kind of method."""

    make: Callable[[ob.Rule], ob.Method | None]  # from the rule of a script without an optimizer
    law: Literal["bits", "rounding", "none"]  # how one worker equals the plain loop
    steps: Literal["worker", "mean", "server"] = "worker"  # where, and by which gradient


KINDS = {
    "automatic": Kind(ob.Automatic, "bits"),
    "all-reduce": Kind(methods.AllReduce, "bits", "mean"),
    "local SGD": Kind(lambda rule: methods.LocalSGD(ob.Local(rule), period=3), "bits"),
    "DiLoCo": Kind(lambda rule: methods.DiLoCo(ob.Local(rule), period=3), "none"),
    "rounds of gossip": Kind(methods.DPSGD, "bits"),
    "push-sum": Kind(methods.SGP, "rounding"),
    "pushed gossip": Kind(methods.GoSGD, "bits"),
    "pairs": Kind(methods.ADPSGD, "bits"),
    "moves to a server": Kind(lambda rule: methods.AsyncLocalSGD(rule, period=3, outer_lr=1.0), "rounding"),
    "fragments": Kind(lambda rule: methods.StreamingDiLoCo(rule, period=2, fragments=2), "none"),
    "gradients to a server": Kind(lambda rule: methods.ASGD(), "rounding", "server"),
    "corrected gradients": Kind(lambda rule: methods.GapAware(), "rounding", "server"),
    "a user's own": Kind(OwnLocal, "none"),
}


@dataclass(frozen=True)
class Draw:
    """Each field is drawn from its `CHOICES`. The default is the simplest script, alone."""

    optimizer: str = "SGD"
    stepping: str = "step"
    scheduler: str = ""
    scaler: str = ""
    clips: bool = False
    accumulation: str = ""
    channels_last: bool = False
    dtype: str = "float64"
    tied: bool = False
    unused: str = ""
    frozen: bool = False
    edits: bool = False
    skips: str = ""
    bad_sample: bool = False
    loads: str = ""
    static_gradients: bool = False
    other_data: bool = False

    kind: str = "automatic"
    in_blocks: bool = False
    device: str = "cpu"
    path: str = "alone"
    workers: int = 1

    def __str__(self) -> str:
        """The call that makes this draw."""
        shown = (f"{f.name}={value!r}" for f in fields(self) if (value := getattr(self, f.name)) != f.default)
        return f"Draw({', '.join(shown)})"

    @property
    def is_half(self) -> bool:
        return self.dtype not in ("float64", "float32")

    def method(self) -> ob.Method | None:
        """What the script names."""
        if self.optimizer != "none":
            return None if self.kind == "automatic" else KINDS[self.kind].make(ob.SGD(LR))
        method = KINDS[self.kind].make(ob.SGD(LR))
        if KINDS[self.kind].steps == "server":
            return replace(method, lr=LR, **({"momentum": 0.0} if hasattr(method, "momentum") else {}))
        return method


def rarely(*values: Any, usual: Any = "") -> tuple[Any, ...]:
    """Choices of which two thirds are the ``usual`` one."""
    return (*values, *[usual] * 2 * len(values))


SOMETIMES = rarely(True, usual=False)
CHOICES: dict[str, tuple[Any, ...]] = {
    "optimizer": (*OPTIMIZERS, "none"),
    "stepping": rarely("closure", "by itself", usual="step"),
    "scheduler": rarely("each step", "each epoch"),
    "scaler": rarely("plain", "unscales the replica", "unscales the optimizer"),
    "clips": SOMETIMES,
    "accumulation": rarely("by shard", "by hand"),
    "channels_last": (False, True),
    "dtype": ("float64", "float64", "float32", "float32", "bfloat16", "float16", "mixed"),
    "tied": SOMETIMES,
    "unused": rarely("always", "sometimes"),
    "frozen": SOMETIMES,
    "edits": (True, *[False] * 5),
    "skips": rarely("everywhere", "at one worker"),
    "bad_sample": SOMETIMES,
    "loads": rarely("before the replica", "after the replica"),
    "static_gradients": (True, *[False] * 7),
    "other_data": (True, *[False] * 11),
    "kind": (*KINDS, "automatic", "automatic", "all-reduce"),
    "in_blocks": (False, True),
    "device": (*["cpu"] * 11, "fake"),
    "path": ("alone", "alone", "launched", "launched", "restarted"),
    "workers": (1, 1, 2, 3),
}


def draw(seed: int) -> Draw:
    """A draw whose plain loop is a script that works."""
    rng = random.Random(seed)
    d = Draw(**{name: rng.choice(values) for name, values in CHOICES.items()})
    is_fused, has_masters = d.optimizer.startswith("fused"), d.optimizer.startswith("masters")
    if d.kind == "a user's own":  # it sends no messages
        d = replace(d, path="alone")
    if d.path == "alone":
        d = replace(d, workers=1)
    if d.workers == 1:
        d = replace(d, other_data=False)
    if is_fused:
        d = replace(d, device="cpu")
    if d.optimizer == "LBFGS":
        d = replace(d, stepping="closure", dtype="float64", channels_last=False, clips=False, edits=False)
    if d.optimizer == "none":
        d = replace(d, stepping="step" if d.stepping == "by itself" else d.stepping)
        d = replace(d, scaler=d.scaler.replace("optimizer", "replica"))
    if d.stepping == "closure" and (has_masters or d.optimizer in ("several", "without a rate")):
        d = replace(d, stepping="step")
    if d.stepping == "closure":
        d = replace(d, scaler="", accumulation=d.accumulation.replace("hand", "shard"), static_gradients=False)
    if d.optimizer == "without a rate":
        d = replace(d, scheduler="")
    if has_masters:  # the plain loop would overwrite them
        d = replace(d, edits=False)
    if d.dtype == "float16" and d.scaler:  # only a fused optimizer takes scaled gradients in float16
        d = replace(d, scaler="plain" if is_fused else "", clips=False)
    if d.scaler == "plain":
        d = replace(d, clips=False)
    if d.static_gradients:  # a graph has no branches
        d = replace(d, unused=d.unused.replace("sometimes", "always"), accumulation="")
    if d.accumulation == "by hand":  # which minibatches share a step would depend on the others
        d = replace(d, bad_sample=False, scheduler=d.scheduler.replace("step", "epoch"))
        d = replace(d, edits=d.edits and d.path != "restarted")  # a worker that is not done hands in no last edit
    return d


def dtypes(d: Draw) -> tuple[torch.dtype, torch.dtype]:
    """Those of the model's first layer, and of the rest."""
    return (torch.bfloat16, torch.float32) if d.dtype == "mixed" else (getattr(torch, d.dtype),) * 2
