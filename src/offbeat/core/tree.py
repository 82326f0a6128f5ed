"""Walks, checks and copies nested containers of tensors.

A *tree* is a tensor, or a tuple, NamedTuple or mapping of trees. A method's states and messages are trees. `copy_of`
takes any object that a data loader may yield.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor

MAX_DOT = 1 << 30
"""The most elements whose dot product is taken in one call. CUDA refuses vectors of 2**31 and more."""


def leaves(tree: Any) -> list[Tensor]:
    """The tensors of a tree, in order."""
    if isinstance(tree, Tensor):
        return [tree]
    found: list[Tensor] = []
    for part in _branches(tree):
        found += leaves(part)
    return found


def rebuild(like: Any, tensors: Iterable[Any]) -> Any:
    """A tree with the structure of ``like`` and with ``tensors``, or other objects, in place of its tensors."""
    return _rebuild(like, iter(tensors))


def _rebuild(like: Any, rest: Iterator[Any]) -> Any:
    """`rebuild` with an iterator. (A recursive closure would keep the tensors alive until garbage is collected.)"""
    if isinstance(like, Tensor):
        return next(rest)
    if isinstance(like, Mapping):
        return {key: _rebuild(part, rest) for key, part in like.items()}
    if not isinstance(like, tuple | list):
        return like
    parts = [_rebuild(part, rest) for part in like]
    return like._make(parts) if hasattr(like, "_make") else tuple(parts)


def require_tensors(tree: Any, name: str) -> None:
    """Raise ``ValueError`` if the tree called ``name`` contains anything else than tensors, such as a Python number."""
    if isinstance(tree, Tensor):
        return
    if not isinstance(tree, Mapping | tuple | list):
        raise ValueError(
            f"{name} = {str(tree)[:40]}: must be a tensor such as torch.tensor(0.0), like every part of a state or message"
        )
    names = tree if isinstance(tree, Mapping) else getattr(tree, "_fields", range(len(tree)))
    for part, field in zip(_branches(tree), names, strict=True):
        require_tensors(part, f"{name}.{field}")


def version(t: Tensor) -> int:
    """A number that changes whenever the tensor is changed in place. (Inference mode does not count changes.)"""
    return 0 if t.is_inference() else t._version


def unused(x: Tensor) -> Tensor:
    """A vector like ``x`` [d] that takes no memory, for a field of a state that has no value at present."""
    return _zeros(x.shape, x.dtype, x.device)


def is_unused(t: Tensor) -> bool:
    """Whether ``t`` is a result of `unused`."""
    return type(t) is Tensor and t.dim() == 1 and not t.stride(0)


@lru_cache(maxsize=64)  # with a tiny model, making it at each visit is a noticeable part of a step
def _zeros(shape: torch.Size, dtype: torch.dtype, device: torch.device) -> Tensor:
    return torch.zeros((), dtype=dtype, device=device).expand(shape)


def finite(tree: Any) -> bool:
    """Whether all numbers of a tree are finite."""
    return all(_square_sum(t) < math.inf or bool(torch.isfinite(t).all()) for t in _floating(tree))


def far_from_overflow(tree: Any) -> bool:
    """Whether all numbers are finite, and so small that a state's sums and squares of them do not overflow."""
    return all(_square_sum(t) < 1e30 for t in _floating(tree))


def _floating(tree: Any) -> list[Tensor]:
    return [t for t in leaves(tree) if t.is_floating_point() and t.numel()]


def _square_sum(t: Tensor) -> float:
    """The sum of squares, a fast check: it is not finite if a number is not, and possibly if a number is large."""
    if not t.dim():
        number = float(t)
        return number * number  # number**2 would raise OverflowError
    if t.dim() > 1:
        return float(t.double().square().sum())
    if t.numel() > MAX_DOT and type(t) is Tensor:  # an engine's vector is taken in parts anyway
        return sum(_square_sum(part) for part in torch.split(t, MAX_DOT))
    return float(torch.dot(t, t))


def _branches(tree: Any) -> Iterable[Any]:
    if isinstance(tree, (tuple, list)):
        return tree
    return tree.values() if isinstance(tree, Mapping) else ()
