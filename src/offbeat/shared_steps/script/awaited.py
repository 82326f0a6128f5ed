"""`AwaitedWeight`: a weight of a helper whose numbers are waited for when the script first uses them.

Hooks of modules would not do, because some code reads a weight without calling its module. So such a weight has another
class until its first use, and any call of torch that gets it waits.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

_ATTRIBUTES = "shape", "dtype", "device", "layout", "ndim", "requires_grad", "grad", "is_cuda", "is_cpu", "_version"
_METHODS = "size", "dim", "numel", "element_size", "is_floating_point", "__len__", "__hash__", "requires_grad_"
WITHOUT_NUMBERS = {getattr(Tensor, name) for name in (*_METHODS, "register_post_accumulate_grad_hook")} | {
    getattr(getattr(Tensor, name), access) for name in _ATTRIBUTES for access in ("__get__", "__set__")
}
"""The calls that need not wait."""
_waits: dict[int, Callable[[], None]] = {}
"""By the ``id`` of each `AwaitedWeight`."""


class AwaitedWeight(nn.Parameter):
    """A parameter whose numbers may not have arrived."""

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if function in WITHOUT_NUMBERS:
            with torch._C.DisableTorchFunctionSubclass():
                return function(*args, **kwargs or {})
        for argument in tree_leaves((args, kwargs)):
            if isinstance(argument, nn.Parameter) and argument.__class__ is cls:
                _waits.get(id(argument), lambda: None)()  # a deep copy has this class too
                release(argument)
        return function(*args, **kwargs or {})


def hold(weight: Tensor, wait: Callable[[], None]) -> None:
    """Let the first use of a ``weight`` call ``wait``."""
    _waits[id(weight)] = wait
    weight.__class__ = AwaitedWeight


def release(weight: Tensor) -> None:
    _waits.pop(id(weight), None)
    weight.__class__ = nn.Parameter


def is_only_way_in(weight: Tensor) -> bool:
    """Whether a weight is a plain parameter, and no other tensor has its memory. One user of that is this function."""
    if type(weight) is not nn.Parameter:
        return False
    memory = weight.untyped_storage()
    return bool(torch._C._storage_Use_Count(memory._cdata) <= 2)


class BeforeCompiling:
    """While it is on, ``callback`` is called before ``torch.compile`` works, which must not see an `AwaitedWeight`."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = lambda *_: callback()

    def turn_on(self) -> None:
        if (dynamo := sys.modules.get("torch._dynamo")) is not None:
            dynamo.callback_handler.register_start_callback(self._callback)

    def turn_off(self) -> None:
        dynamo = sys.modules.get("torch._dynamo")
        if dynamo is not None and self._callback in dynamo.callback_handler.start_callbacks:
            dynamo.callback_handler.remove_start_callback(self._callback)
