"""`copy_of`: a minibatch for a pass that does not count, since a script may change its input."""

import sys
from collections import OrderedDict, defaultdict, deque
from contextlib import suppress
from enum import Enum
from types import MemberDescriptorType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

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
