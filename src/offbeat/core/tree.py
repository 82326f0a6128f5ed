"""Walks, checks and copies nested containers of tensors.

A *tree* is a tensor, or a tuple, NamedTuple or mapping of trees. A method's states and messages are trees. `copy_of`
takes any object that a data loader may yield.
"""

import math
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from types import MemberDescriptorType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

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


_COPIED_BASES: tuple[Any, ...] = OrderedDict, defaultdict, dict, list, deque, set, SimpleNamespace, object


def copy_of[T](data: T) -> T:
    """Deep-copy a minibatch from a loader, for a trial pass of a script that may change its input.

    A copied tensor has only its own elements, not the whole storage. This calls no code of the script's classes, and
    never fails: what it cannot copy, such as a file, is shared.
    """
    with torch._C.DisableTorchFunctionSubclass():
        copied: T = _copy(data, {})
    return copied


def _copy(item: Any, made: dict[int, Any]) -> Any:
    kind = type(item)
    if id(item) not in made and not (
        issubclass(kind, str | int | float | Enum | nn.Module) or hasattr(kind, "__del__")
    ):
        with suppress(Exception):
            _make(item, kind, made)
    return made.get(id(item), item)


def _make(item: Any, kind: Any, made: dict[int, Any]) -> None:
    """Copy ``item``, and record the copy in ``made`` under the original's id.

    For a compiled class, the ``__new__`` of its base raises, so that the item is shared.
    """
    numpy, image = sys.modules.get("numpy"), sys.modules.get("PIL.Image")
    base = next(each for each in _COPIED_BASES if issubclass(kind, each))
    if issubclass(kind, Tensor):
        copied = Tensor._make_subclass(kind, Tensor.clone(Tensor.detach(item)), item.requires_grad)
    elif numpy is not None and issubclass(kind, numpy.ndarray):
        copied = numpy.ndarray.copy(item)
    elif image is not None and issubclass(kind, image.Image):
        made[id(item)] = image.Image.copy(item)
        return
    elif issubclass(kind, tuple):
        copied = tuple.__new__(kind, [_copy(each, made) for each in tuple.__iter__(item)])
    else:
        copied = made[id(item)] = base.__new__(kind)  # before its parts, which may refer to it
        if issubclass(kind, dict):
            for key, value in base.items(item):
                base.__setitem__(copied, key, _copy(value, made))
        elif base in (list, deque, set):
            base.__init__(copied, [_copy(each, made) for each in base.__iter__(item)])
    made[id(item)] = copied
    for slot in (each for owner in kind.__mro__ for each in vars(owner).values() if type(each) is MemberDescriptorType):
        with suppress(AttributeError):  # it is empty, or read-only
            slot.__set__(copied, slot.__get__(item) if base is defaultdict else _copy(slot.__get__(item), made))
    if kind.__dictoffset__:
        own, new = (object.__getattribute__(each, "__dict__") for each in (item, copied))
        new.update({name: _copy(value, made) for name, value in own.items()})
