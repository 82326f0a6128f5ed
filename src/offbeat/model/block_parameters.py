"""The parameters of a module that is large, on an accelerator, or in half precision, as a `Vector` without a copy."""

from collections.abc import Sequence
from itertools import compress
from typing import Any

import torch
from torch import Tensor, nn

from ..core.memory import Fetch, read_even_if_full
from ..kernels.blocks import CPU
from ..kernels.home import Home
from ..kernels.vector import Vector, is_large
from .layout import local
from .parameters import Parameters

COLUMNS = 509
"""The number of sums in the fingerprint of a parameter. It is prime, so that permuting elements changes the sums."""


def parameters_of(module: nn.Module, borrows: bool = False, keeps_gradients: bool = False) -> Parameters:
    """Wrap the trainable parameters of ``module`` in the class that suits them. With ``borrows`` they are never
    copied."""
    tensors = [p for p in module.parameters() if p.requires_grad and not nn.parameter.is_lazy(p)]
    is_uniform = {(p.dtype, p.is_cpu) for p in tensors} in ({(torch.float32, True)}, {(torch.float64, True)})
    is_small = not is_large(sum(local(p).numel() for p in tensors))
    return (Parameters if is_uniform and is_small and not borrows else BlockParameters)(module, keeps_gradients)


class BlockParameters(Parameters):
    """`Parameters` whose vectors borrow the module's memory through `home`. Their dtype is at least float32.

    Changes by the script are found by a fingerprint of each parameter, since there is no copy to compare with.
    """

    def __init__(self, module: nn.Module, keeps_gradients: bool = False) -> None:
        self._describe(module, keeps_gradients)
        self.home = Home(self._tensor, self.sizes, self.dtype)
        self.held, self.has_copy = self.home.lend(), False
        self._masters: Home | None = None  # see `exact_home`
        self._gradients: Home | None = None  # of the last `gradient`, until they are dropped
        self._fingerprints: Tensor | None = None  # at the last write; None: changes are not tracked

    @property
    def source(self) -> Home:
        return self.home

    @property
    def is_exact(self) -> bool:
        """Whether `move_in` keeps a vector's numbers exactly, without rounding them."""
        return self._masters is not None or not self._rounds

    @property
    def is_watched(self) -> bool:
        return self._fingerprints is not None

    @property
    def _rounds(self) -> bool:
        return any(dtype is not self.dtype for dtype, _ in self._places)

    def exact_home(self) -> Home:
        """The home that `move_in` writes to from now on, which does not round. For parameters in half precision it
        holds master weights on the same device, and the parameters are copied from these."""
        if not self.is_exact:
            self._masters = self.home.empty_like()
        return self._masters or self.home

    def read(self) -> Tensor:
        self.held, self.has_copy = self.home.lend(), False
        return self.held

    def write(self, x: Tensor, state: Any = ()) -> None:
        """Write ``x`` [d] into the parameters. The vectors of ``state`` are computed in the same pass."""
        self.held, self.has_copy = x, True
        self.home.write(Vector.of(x), state)
        self._watch(True)

    def alias(self, x: Tensor) -> Vector:
        """Another vector with the value of ``x`` [d], which can be passed to `move_in` without affecting ``x``."""
        home = next((home for home in (self.home, self._masters) if home and home.has_lent(x)), None)
        return Vector.of(x).alias() if home is None else home.lend()

    def move_in(self, x: Tensor, state: Any = (), watch: bool = True) -> None:
        """`write` ``x``, free its memory, and make it an alias of the parameters, so that it changes with them.

        With ``watch=False``, `touched` does not detect later edits.
        """
        assert isinstance(x, Vector)
        self.held, self.has_copy = x, self._masters is not None
        (self._masters or self.home).write(x, state, move=True)
        if self._masters is not None:
            self.home.write(x)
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
        self.home.sync()
        if (before := self._fingerprints) is None:
            return []
        self._check_places()

        def compare(fetch: Fetch) -> list[bool]:
            now = self._take_fingerprints(fetch)
            return (now != before.to(now.device)).any(1).tolist()

        return list(compress(self.names, read_even_if_full(compare)))

    def parts(self, x: Tensor) -> list[Tensor]:
        pieces = zip(torch.split(x, self.sizes), self._places, self._shapes, strict=True)
        return [torch.empty(len(t), dtype=dtype, device=at).copy_(t).view(shape) for t, (dtype, at), shape in pieces]

    def gradient(self) -> Tensor:
        rows = zip(self._dense_gradients(), self._places, self.sizes, strict=True)
        gradients = [
            torch.zeros((), dtype=dtype, device=at).expand(size) if g is None else g for g, (dtype, at), size in rows
        ]
        self._gradients = Home(gradients.__getitem__, self.sizes, self.dtype)
        return self._gradients.lend()

    def unscaled_gradient(self, scale: float) -> Tensor:
        if self.home.device == CPU or self._rounds or not self.has_gradients():
            return super().unscaled_gradient(scale)
        gradients = [local(p.grad.detach()) for p in self.tensors if p.grad is not None]
        torch._foreach_div_(gradients, scale)  # a quotient would be computed in main memory
        return self.gradient()

    def joined(self, tensors: Sequence[Tensor]) -> Tensor:
        home = Home(tensors.__getitem__, [t.numel() for t in tensors], self.dtype)
        vector = home.lend()
        home.abandon()
        return vector

    @torch.no_grad()
    def put_gradient(self, g: Tensor) -> None:
        Home(self._gradient_targets().__getitem__, self.sizes, self.dtype).write(Vector.of(g))

    def spend_gradients(self) -> None:
        self.home.sync()
        self._recall_gradients()
        super().spend_gradients()

    def zero_grad(self, set_to_none: bool = True) -> None:
        self._recall_gradients()
        super().zero_grad(set_to_none)

    def _recall_gradients(self) -> None:
        gradients, self._gradients = self._gradients, None
        if gradients is not None:
            gradients.recall()

    def watch(self) -> None:
        """Let `touched` detect the edits from now on."""
        self._watch(True)

    def _watch(self, watch: bool) -> None:
        self._fingerprints = read_even_if_full(self._take_fingerprints) if watch else None

    def _take_fingerprints(self, fetch: Fetch) -> Tensor:
        """int64 [parameters, COLUMNS]. Many small tensors that outlive a step would fragment the gradients' heap."""
        rows = torch.zeros(len(self.tensors), COLUMNS, dtype=torch.int64, device=fetch(self._tensor(0)).device)
        for k in range(len(rows)):
            rows[k] = fingerprint(fetch(self._tensor(k)))
        return rows

    def _tensor(self, k: int) -> Tensor:
        return local(self.tensors[k].detach())


def fingerprint(t: Tensor) -> Tensor:
    """A checksum that changes if ``t`` does, and is as fast as reading ``t`` on its device. int64 [COLUMNS]"""
    flat = t.reshape(-1)
    row = COLUMNS * 8 // flat.element_size()
    whole = len(flat) // row * row
    rows = flat[:whole] if flat.storage_offset() * flat.element_size() % 8 == 0 else flat[:whole].clone()
    sums = rows.view(torch.int64).view(-1, COLUMNS).sum(0) if whole else None
    if sums is not None and whole == len(flat):
        return sums
    rest = torch.cat([flat[whole:], flat.new_zeros(whole + row - len(flat))]).view(torch.int64)
    return rest if sums is None else rest + sums
