"""Reads a module's trainable parameters and their gradients as one vector [d], and writes such vectors back into them.

`Parameters` copies them, which suits a small model on the CPU. `BlockParameters` borrows their memory, which suits a
model that is large, on an accelerator, or in half precision. `parameters_of` chooses between the two.
"""

import ctypes
import math
import os
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import reduce
from itertools import accumulate, compress, starmap
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn
from torch._utils import _flatten_dense_tensors, _unflatten_dense_tensors

from ..kernels.blocks import CPU
from ..kernels.devices import Fetch, read_even_if_full
from ..kernels.encoding import rounded
from ..kernels.home import Home
from ..kernels.vector import Vector, is_large
from .layout import local, trainable

SHORT = 1 << 14
"""If gradients on the CPU have fewer elements on average, making a tensor for each norm is slower than reading them
twice."""
_KIND = attrgetter("__class__", "layout", "requires_grad", "dtype", "device")

if os.name == "posix":
    _memcmp = ctypes.CDLL(None).memcmp
    _memcmp.argtypes = (ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)
    # memcmp takes a third of the time of torch.equal


class Parameters:
    """A module's trainable parameters as one vector, in the order of ``module.parameters()``, row-major, each once.

    The tensors stay the module's own. Which ones are trainable is decided here, once. For `DTensor`s, such as
    ``fully_shard`` makes, the vector consists of this rank's shards. Raises ``ValueError`` for parameters that cannot
    be one vector.

    This class copies them, which is fastest for a small model of one dtype on the CPU. `BlockParameters` takes any
    model.
    """

    held: Tensor
    """The vector that was read or written last, ``Tensor[d]``; must not be changed in place."""
    has_copy = True
    """Whether `held` has memory of its own, and so does not change with the parameters."""

    def __init__(self, module: nn.Module, keeps_gradients: bool = False) -> None:
        self._describe(module, keeps_gradients)
        self._bytes = [size * self.dtype.itemsize for size in self.sizes]
        self._mapped = os.name == "posix" and self.whole
        self.read()

    def _describe(self, module: nn.Module, keeps_gradients: bool) -> None:
        self.keeps_gradients = keeps_gradients
        """Whether the tensors of the gradients stay the same from step to step, and the script clears them."""
        named = trainable(module)
        self.names = list(named)
        self.tensors: list[Tensor] = list(named.values())
        self.whole = not any(hasattr(p, "to_local") for p in self.tensors)
        """Whether this process has all of each parameter."""
        self.dtype = reduce(torch.promote_types, {p.dtype for p in self.tensors}, torch.float32)
        """The dtype of the vector."""
        self._places = [(part.dtype, part.device) for part in self._local()]
        self._shapes = [part.shape for part in self._local()]
        self.sizes = [shape.numel() for shape in self._shapes]

    @property
    def source(self) -> Tensor | Home:
        """The parameters as `entry.enter` takes them."""
        return self.held

    @property
    def is_watched(self) -> bool:
        """Whether `touched` finds changes."""
        return True

    def read(self) -> Tensor:
        """The parameters, in new memory. [d]"""
        with torch.no_grad():
            self.held = _flat(self._local())
        return self.held

    def write(self, x: Tensor) -> None:
        """Write ``x`` [d] into the parameters."""
        with torch.no_grad():
            parts = self._local()
            torch._foreach_copy_(parts, _unflatten_dense_tensors(x, parts))  # type: ignore[no-untyped-call]
        self.held = x

    def parts(self, x: Tensor) -> list[Tensor]:
        """``x`` [d] as new tensors like the parameters."""
        return [part.clone() for part in self.views(x)]

    def rounded(self, x: Tensor) -> Tensor:
        """Round ``x`` [d], without a bias, to numbers that the dtypes of the parameters hold exactly."""
        return rounded(x, self.sizes, [dtype for dtype, _ in self._places])

    def views(self, x: Tensor) -> list[Tensor]:
        """The parts of ``x`` [d] in the shapes of the parameters, without a copy."""
        return [t.view(shape) for t, shape in zip(torch.split(x, self.sizes), self._shapes, strict=True)]

    def hold(self, x: Tensor) -> None:
        """`write` ``x``, unless it is the tensor that was read or written last."""
        if x is not self.held:
            self.write(x)

    def release(self, x: Tensor, overwrite: bool) -> None:
        """Put ``x`` [d] into the parameters, for an optimizer that is about to change them in place.

        With ``overwrite``, the step may also change ``x`` and the last result of `gradient`.
        """
        self.hold(x)

    def touched(self) -> list[str]:
        """The names of the parameters that have changed since they were read or written last.

        Compares the numbers, as ``p.data.clamp_()`` and ``p.data = t`` change no version. Without a change this takes
        one pass over the memory. Raises ``RuntimeError`` if a parameter was moved, cast or resized.
        """
        x = self.held
        if self._mapped and (spans := self._spans(x)) and not any(starmap(_memcmp, spans)):
            return []
        return self._touched(x)

    @torch.no_grad()
    def _touched(self, x: Tensor) -> list[str]:
        self._check_places()
        parts = self._local()
        if not self._mapped and torch.equal(_flat(parts), x):
            return []
        old = torch.split(x, self.sizes)
        return [name for name, a, b in zip(self.names, parts, old, strict=True) if not same_numbers(a.reshape(-1), b)]

    def _check_places(self) -> None:
        """Raise ``RuntimeError`` if a parameter was moved, cast or resized."""
        rows = zip(self.names, self._local(), self._places, self._shapes, strict=True)
        for name, part, (dtype, device), shape in rows:
            if part.dtype is not dtype or part.device != device or part.shape != shape:
                raise RuntimeError(
                    f"parameter {name} is {part.dtype} on {part.device} of shape {tuple(part.shape)}, and was "
                    f"{dtype} on {device} of shape {tuple(shape)} when its Replica was made: move, cast or "
                    "resize the module first, then make the Replica. A layer of bitsandbytes casts its bias by itself: "
                    "freeze that, or run one forward pass first"
                )

    def gradient(self) -> Tensor:
        """The gradients after ``backward()``, 0 for a parameter without one. [d]"""
        pairs = zip(self._dense_gradients(), self.sizes, strict=True)
        return _flat([torch.zeros(size, dtype=self.dtype) if g is None else g for g, size in pairs])

    def unscaled_gradient(self, scale: float) -> Tensor:
        """`gradient`, divided by ``scale``. The gradients themselves may be divided, as a ``GradScaler`` does it."""
        return self.gradient() / scale

    def has_finite_gradients(self) -> bool:
        """Whether the gradients after ``backward()`` are finite."""
        return has_finite_gradients(self.tensors)

    def _dense_gradients(self, indices: range | None = None) -> list[Tensor | None]:
        """This process's part of each gradient, or of those with these ``indices``; None for a parameter without
        one."""
        parts = []
        for p in self.tensors if indices is None else self.tensors[indices.start : indices.stop]:
            if (g := p.grad) is not None:
                g = g if self.whole else local(g)
                g = g.detach() if g.requires_grad else g  # after `backward(create_graph=True)`
                g = g if g.layout is torch.strided else g.to_dense()
            parts.append(g)
        return parts

    def joined(self, tensors: Sequence[Tensor]) -> Tensor:
        """The numbers of ``tensors`` as one vector of this model's kind. It is valid until they change."""
        return torch.cat([t.reshape(-1).to(self.dtype) for t in tensors])

    def spans_of(self, indices: Sequence[int]) -> list[tuple[int, int]]:
        """Where the parameters with these ``indices``, in rising order, are in the vector. Neighbours share a span."""
        edges, spans = [0, *accumulate(self.sizes)], list[tuple[int, int]]()
        for k in indices:
            start = spans.pop()[0] if spans and spans[-1][1] == edges[k] else edges[k]
            spans.append((start, edges[k + 1]))
        return spans

    def has_gradients(self) -> bool:
        """Whether any parameter has a gradient."""
        return any(p.grad is not None for p in self.tensors)

    @torch.no_grad()
    def put_gradient(self, g: Tensor) -> None:
        """Set the gradients to ``g`` [d], copied and dense; None for a parameter that was frozen since."""
        torch._foreach_copy_(self._gradient_targets(), self.views(g))

    def gradients_of(self, indices: range) -> list[Tensor | None]:
        """A dense gradient for each parameter; None if it has none, or is not among the ``indices``."""
        gradients: list[Tensor | None] = [None] * len(self.tensors)
        gradients[indices.start : indices.stop] = self._dense_gradients(indices)
        return gradients

    @contextmanager
    def adding_gradients(self, absent: Container[int]) -> Iterator[list[Tensor | None]]:
        """Yields a dense gradient for each parameter, to add to. None for a frozen one, and for the ``absent``
        indices."""
        rows = enumerate(zip(self.tensors, self._dense_gradients(), strict=True))
        sums = [
            None
            if k in absent or (own is None and not p.requires_grad)
            else torch.zeros_like(p)
            if own is None
            else own
            for k, (p, own) in rows
        ]
        yield sums
        for p, total in zip(self.tensors, sums, strict=True):
            if total is not None and p.grad is None:
                p.grad = total
            elif total is not None and p.grad is not None and p.grad.is_sparse:
                p.grad = total.to_sparse(p.grad.sparse_dim())

    def grad_norm(self) -> float:
        """Return the Euclidean norm of all gradients together."""
        gradients = [g for g in self._dense_gradients() if g is not None]
        return float(nn.utils.get_total_norm(gradients))

    def synchronize(self) -> None:
        """Wait until the devices of the parameters have done their work, so that it can be timed."""
        for device in {device for _, device in self._places if device.type != "cpu"}:
            torch.accelerator.synchronize(device)

    def _gradient_targets(self) -> list[Tensor]:
        """This process's part of a dense gradient for each parameter: the present one, or else a new one.

        A new one has the strides of its parameter, because fused optimizers pair elements by their place in memory.
        """
        targets = []
        for p in self.tensors:
            gradient = p.grad if p.grad is not None and p.grad.layout is torch.strided else torch.empty_like(p)
            targets.append(local(gradient.detach()))
            p.grad = gradient if p.requires_grad else None
        return targets

    def spend_gradients(self) -> None:
        """Drop the gradients after a step, unless they are to be kept."""
        if not self.keeps_gradients:
            self.zero_grad()

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Drop the gradients, or set them to 0."""
        for p in self.tensors:
            if set_to_none:
                p.grad = None
            elif p.grad is not None:
                p.grad = p.grad.detach().zero_()

    def _local(self) -> list[Tensor]:
        """This process's part of each parameter."""
        return self.tensors if self.whole else [local(p) for p in self.tensors]

    def _spans(self, x: Tensor) -> list[tuple[int, int, int]]:
        """For each parameter: its address, that of its numbers in ``x`` [d], and their bytes.

        Empty unless all are contiguous, on the CPU, and of the dtype and size that they had at first.
        """
        dtype, spans = self.dtype, list[tuple[int, int, int]]()
        if not (type(x) is Tensor and x.is_cpu and x.is_contiguous() and x.dtype is dtype):
            return []
        at = x.data_ptr()
        for p, size in zip(self.tensors, self._bytes, strict=True):
            if not (p.is_contiguous() and p.nbytes == size and p.dtype is dtype and p.is_cpu):
                return []
            spans.append((p.data_ptr(), at, size))
            at += size
        return spans


def has_finite_gradients(parameters: Iterable[Tensor]) -> bool:
    """Whether the gradients of ``parameters`` are finite. It takes one pass over them, and one wait for each device."""
    gradients = [g for p in parameters if (g := p.grad) is not None]
    kinds = set(map(_KIND, gradients))
    if any(kind[:3] != (Tensor, torch.strided, False) for kind in kinds):
        gradients = [g if (g := local(each.detach())).layout is torch.strided else g._values() for each in gradients]
        kinds = set(map(_KIND, gradients))
    groups = [gradients] if len(kinds) == 1 else [[g for g in gradients if _KIND(g) == kind] for kind in kinds]
    signs: defaultdict[torch.device, list[Tensor]] = defaultdict(list)
    for group in groups:
        signs[group[0].device].append(_overflow_sign(group))
    if all(math.isfinite(float(reduce(torch.add, each))) for each in signs.values()):
        return True
    return all(bool(torch.isfinite(g).all()) for g in gradients)  # a norm may overflow


def _overflow_sign(gradients: list[Tensor]) -> Tensor:
    """Return a 0-dim tensor that is not finite if any of the ``gradients``, of one device and dtype, has inf or NaN."""
    first = gradients[0]
    is_brisk = first.is_cuda or (first.is_cpu and sum(map(Tensor.numel, gradients)) < SHORT * len(gradients))
    if is_brisk and first.dtype in (torch.float32, torch.float16) and all(map(Tensor.is_contiguous, gradients)):
        found, one = (torch.full((), number, dtype=torch.float32, device=first.device) for number in (0, 1))
        torch._amp_foreach_non_finite_check_and_unscale_(gradients, found, one)  # what GradScaler uses
        return found / (one - found)
    return torch.stack(torch._foreach_norm(gradients)).sum()


def _flat(parts: list[Tensor]) -> Tensor:
    """The concatenated numbers, in new memory."""
    if len(parts) == 1:  # torch would return a view
        return parts[0].reshape(-1).clone()
    flat: Tensor = _flatten_dense_tensors(parts)  # type: ignore[no-untyped-call]
    return flat


def same_numbers(a: Tensor, b: Tensor) -> bool:
    """Whether two tensors are equal; NaN equals NaN."""
    return torch.equal(a, b) or bool(((a == b) | ((a != a) & (b != b))).all())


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
