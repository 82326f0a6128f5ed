"""The parameters of a module that is large, on an accelerator, or in half precision: a vector in blocks, not a copy."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from ..kernels.blocks import paced
from ..kernels.home import Home
from ..kernels.vector import Vector, is_large
from ..tasks.flat import local
from .parameters import Parameters

COLUMNS = 509
"""Sums in the fingerprint of a parameter. The number is prime, so that numbers which change places change sums."""


def parameters_of(module: nn.Module) -> Parameters:
    """The trainable parameters of ``module``, in the form that suits them."""
    tensors = [p for p in module.parameters() if p.requires_grad and not nn.parameter.is_lazy(p)]
    is_plain = {(p.dtype, p.is_cpu) for p in tensors} in ({(torch.float32, True)}, {(torch.float64, True)})
    is_small = not is_large(sum(local(p).numel() for p in tensors))
    return Parameters(module) if is_plain and is_small else BlockParameters(module)


class BlockParameters(Parameters):
    """`Parameters` whose vectors are lent by their `home`. The dtype of a vector is at least float32.

    Changes by the script are found by a fingerprint of each parameter, since there is no copy to compare with.
    """

    def __init__(self, module: nn.Module) -> None:
        self._describe(module)
        self.home = Home(self._tensor, self._sizes, self.dtype)
        self.held = self.home.lend()
        self._gradients: Home | None = None  # of the last `gradient`, until they are dropped
        self._fingerprints: list[Tensor] | None = None  # at the last write; None: changes are of no interest

    @property
    def source(self) -> Home:
        return self.home

    @property
    def is_exact(self) -> bool:
        """Whether the parameters hold a vector without rounding it."""
        return all(dtype is self.dtype for dtype, _ in self._places)

    def read(self) -> Tensor:
        self.held = self.home.lend()
        return self.held

    def write(self, x: Tensor, state: Any = ()) -> None:
        """Write ``x`` [d] into the parameters. The vectors of ``state`` are settled on the way."""
        self.held = x
        self.home.write(Vector.of(x), state)
        self._watch(True)

    def alias(self, x: Tensor) -> Vector:
        """Another vector with the value of ``x`` [d], which may `move_in`."""
        return self.home.lend() if self.home.has_lent(x) else Vector.of(x).alias()

    def move_in(self, x: Tensor, state: Any = (), watch: bool = True) -> None:
        """`write` ``x``, which then gives up its memory, and changes with the parameters. Unless this is to ``watch``
        them, `touched` finds no changes."""
        assert isinstance(x, Vector)
        self.held = x
        self.home.write(x, state, move=True)
        self._watch(watch)

    def release(self, x: Tensor, overwrite: bool) -> None:
        if overwrite and self.home.holds(x):
            self.move_in(x, watch=False)
            if self._gradients is not None:
                self._gradients.abandon()
        else:
            self.write(x)
            self._recall_gradients()

    def touched(self) -> list[str]:
        if self._fingerprints is None:
            return []
        self._check_places()
        now = [_fingerprint(self._tensor(k)) for k in paced(range(len(self.tensors)))]
        if len({t.device for t in now}) == 1 and torch.equal(torch.cat(now), torch.cat(self._fingerprints)):
            return []
        return [name for name, a, b in zip(self.names, now, self._fingerprints, strict=True) if not torch.equal(a, b)]

    def parts(self, x: Tensor) -> list[Tensor]:
        pieces = zip(torch.split(x, self._sizes), self._places, self._shapes, strict=True)
        return [torch.empty(len(t), dtype=dtype, device=at).copy_(t).view(shape) for t, (dtype, at), shape in pieces]

    def gradient(self) -> Tensor:
        zero = torch.zeros((), dtype=self.dtype)
        gradients = [
            zero.expand(size) if g is None else g for g, size in zip(self._dense_gradients(), self._sizes, strict=True)
        ]
        self._gradients = Home(gradients.__getitem__, self._sizes, self.dtype)
        return self._gradients.lend()

    def joined(self, tensors: Sequence[Tensor]) -> Tensor:
        home = Home(tensors.__getitem__, [t.numel() for t in tensors], self.dtype)
        vector = home.lend()
        home.abandon()
        return vector

    @torch.no_grad()
    def put_gradient(self, g: Tensor) -> None:
        targets = []
        for p in self.tensors:
            gradient = p.grad if p.grad is not None and p.grad.layout is torch.strided else torch.empty_like(p)
            targets.append(local(gradient.detach()))
            p.grad = gradient if p.requires_grad else None
        Home(targets.__getitem__, self._sizes, self.dtype).write(Vector.of(g))

    def zero_grad(self, set_to_none: bool = True) -> None:
        self._recall_gradients()
        super().zero_grad(set_to_none)

    def _recall_gradients(self) -> None:
        gradients, self._gradients = self._gradients, None
        if gradients is not None:
            gradients.recall()

    def _watch(self, watch: bool) -> None:
        count = len(self.tensors)
        self._fingerprints = [_fingerprint(self._tensor(k)) for k in paced(range(count))] if watch else None

    def _tensor(self, k: int) -> Tensor:
        return local(self.tensors[k].detach())


def _fingerprint(t: Tensor) -> Tensor:
    """A few hundred whole numbers that change if ``t`` does, computed as fast as its device reads memory."""
    flat = t.reshape(-1)
    word = {2: torch.int16, 4: torch.int32, 8: torch.int64}[flat.element_size()]
    row = COLUMNS * 8 // flat.element_size()
    whole = len(flat) // row * row
    rest = flat[whole:].view(word).to(torch.int64, copy=True)
    if not whole:
        return rest
    rows = flat[:whole] if flat.storage_offset() * flat.element_size() % 8 == 0 else flat[:whole].clone()
    return torch.cat([rows.view(torch.int64).view(-1, COLUMNS).sum(0), rest])
