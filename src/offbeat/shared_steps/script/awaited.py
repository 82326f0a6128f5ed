"""`AwaitedWeight`: a weight of a helper whose numbers are waited for when the script first uses them.

Hooks of modules would not do, because some code reads a weight without calling its module. So such a weight has another
class until its first use, and any call of torch that gets it waits.

An ``autograd.Function`` takes its arguments without such a call. For its weights, `AwaitedParameters` waits earlier:
when the script gets one from its module.
"""

import sys
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

_ATTRIBUTES = "shape", "dtype", "device", "layout", "ndim", "requires_grad", "grad", "is_cuda", "is_cpu", "_version"
_METHODS = "size", "dim", "numel", "element_size", "is_floating_point", "__len__", "__hash__", "requires_grad_"
WITHOUT_NUMBERS = {
    getattr(Tensor, name) for name in (*_METHODS, "register_hook", "register_post_accumulate_grad_hook")
} | {getattr(getattr(Tensor, name), access) for name in _ATTRIBUTES for access in ("__get__", "__set__")}
"""The calls that need not wait."""
_holds: dict[int, tuple[Callable[[], None], Sequence[nn.Module]]] = {}
"""The arguments of `hold`, by the ``id`` of each `AwaitedWeight`."""


class AwaitedWeight(nn.Parameter):
    """The class of a parameter from `hold` to `release`. Any call of torch that needs its numbers waits for them
    first."""

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if function in WITHOUT_NUMBERS:
            with torch._C.DisableTorchFunctionSubclass():
                return function(*args, **kwargs or {})
        for argument in tree_leaves((args, kwargs)):
            _use(argument)
        return function(*args, **kwargs or {})


class AwaitedParameters(dict[str, nn.Parameter | None]):
    """Replaces a module's dictionary of parameters, so that getting one by its name, as in ``module.weight``, counts as
    using it."""

    def __getitem__(self, name: str) -> nn.Parameter | None:
        _use(weight := super().__getitem__(name))
        return weight

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self.items()),)


def _use(value: object) -> None:
    if type(value) is AwaitedWeight:
        if id(value) in _holds:  # a deep copy has this class too
            wait, _ = _holds[id(value)]
            wait()
        release(value)


def hold(weight: Tensor, wait: Callable[[], None], modules: Sequence[nn.Module] = ()) -> None:
    """Let the first use of a ``weight`` call ``wait``. To get it from one of these ``modules`` is a use too."""
    _holds[id(weight)] = wait, modules
    weight.__class__ = AwaitedWeight
    for module in modules:
        if type(module._parameters) is dict:
            module._parameters = AwaitedParameters(module._parameters)


def release(weight: Tensor) -> None:
    """Undo `hold`."""
    _, modules = _holds.pop(id(weight), (None, ()))
    weight.__class__ = nn.Parameter
    for module in modules:
        own = module._parameters
        is_needed = any(module in _holds[id(each)][1] for each in own.values() if id(each) in _holds)
        if type(own) is AwaitedParameters and not is_needed:
            module._parameters = dict(own.items())


def is_only_way_in(weight: Tensor) -> bool:
    """Whether a weight is a plain parameter, and no other tensor has its memory. One user of that is this function."""
    if type(weight) is not nn.Parameter:
        return False
    memory = weight.untyped_storage()
    return bool(torch._C._storage_Use_Count(memory._cdata) <= 2)


def has_compiled() -> bool:
    """Whether ``torch.compile`` has worked in this process, by the times that it reports."""
    dynamo = sys.modules.get("torch._dynamo")
    return dynamo is not None and bool(dynamo.utils.compile_times("csv", aggregate=True)[0])


class BeforeCompiling:
    """Calls ``callback`` whenever ``torch.compile`` is about to work, which must not see an `AwaitedWeight`. It does so
    between `turn_on` and `turn_off`.

    Compiled code that meets such a weight is compiled again. So after a call, the weights that were held must not be
    held again.
    """

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = lambda *_: callback()

    def turn_on(self) -> None:
        if (dynamo := sys.modules.get("torch._dynamo")) is not None:
            dynamo.callback_handler.register_start_callback(self._callback)

    def turn_off(self) -> None:
        dynamo = sys.modules.get("torch._dynamo")
        if dynamo is not None and self._callback in dynamo.callback_handler.start_callbacks:
            dynamo.callback_handler.remove_start_callback(self._callback)
