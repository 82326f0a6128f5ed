"""The calls of which an evaluation consists, as far as a helper makes them in the main worker's place.

A helper runs none of the script's evaluation. It only makes a `EvaluationCall` for each batch, which is a forward pass
or a function that an integration has named. The main worker runs all code around that, and gets the call's result from
the helper. So logs, metrics, lists and files are what they are alone.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial, wraps
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ...runtime.protocol.accounts.jobs import MOST_PACKED
from .packing import DTYPES, Destination, pack, unpack
from .slicing import mapped
from .state import StateWatch
from .statistics import batch_norms


class EvaluationCall(NamedTuple):
    """The call that evaluates one batch, which a helper can make in the main worker's place. The ``target`` names a
    function in `LoopSettings.evaluators`, or else a module whose ``forward`` is called."""

    target: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    autocast: str | None = None  # the dtype, if that is on


def leaves_by_path(item: Any) -> dict[str, Any]:
    leaves: dict[str, Any] = {}
    mapped(item, leaves.setdefault)
    return leaves


def are_close(one: Any, other: Any, limit: float) -> bool:
    """Whether two results have the same structure and values. Floats may differ by this ``limit``, relative to their
    norm."""
    ours, theirs = leaves_by_path(one), leaves_by_path(other)
    return ours.keys() == theirs.keys() and all(_is_close(ours[path], theirs[path], limit) for path in ours)


def _is_close(one: Any, other: Any, limit: float) -> bool:
    if isinstance(one, Tensor) and isinstance(other, Tensor):
        if (one.shape, one.dtype) != (other.shape, other.dtype):
            return False
        if torch.equal(one, other := other.to(one.device)):
            return True
        return one.is_floating_point() and bool((one.float() - other).norm() <= limit * one.float().norm())
    if isinstance(one, float) and isinstance(other, float):
        return math.isclose(one, other, rel_tol=limit)
    with suppress(ValueError):  # by an array
        return type(one) is type(other) and bool(one == other)
    return False


def batch_norm_buffers(model: nn.Module) -> list[Tensor]:
    """Return the buffers of a ``model``'s batch norm layers. Only the main worker keeps them up to date."""
    return [buffer for norm in batch_norms(model) for buffer in norm.buffers(recurse=False)]


def make_calls(
    packed: bytes, model: nn.Module, evaluators: Mapping[str, Callable[..., Any]], state: StateWatch
) -> list[bytes]:
    """At a helper, the packed result of each call that a job has ``packed``. It is empty if the call has failed, or has
    changed any ``state``: the main worker then makes it itself."""
    device = next((p.device for p in model.parameters() if not (p.is_cpu or p.is_meta)), torch.device("cpu"))
    buffers, calls = unpack(packed, destination=Destination(device, moves_all=True))
    results, room = [], MOST_PACKED
    with torch.no_grad(), _evaluating(model):
        for own, right in zip(batch_norm_buffers(model), buffers, strict=True):
            own.copy_(right)
        after = state.read()
        for target, args, kwargs, autocast in calls:
            result = b""
            with suppress(Exception), torch.autocast(device.type, DTYPES.get(autocast), enabled=autocast is not None):
                result = pack([(evaluators.get(target) or model.get_submodule(target).forward)(*args, **kwargs)])
            before, after = after, state.read()
            results.append(result if before == after and len(result) <= room else b"")
            room -= len(results[-1])
    return results


@contextmanager
def _evaluating(model: nn.Module) -> Iterator[None]:
    modes = {module: module.training for module in model.modules()}
    model.eval()
    try:
        yield
    finally:
        for module, mode in modes.items():
            module.training = mode


class _Source:
    """Stands for the tensor at this ``path`` of a batch."""

    def __init__(self, path: str) -> None:
        self.path = path


class ForwardCalls:
    """Finds and intercepts the forward pass that an evaluation makes with each batch, in any module of a ``model``.

    It looks for the first call whose tensor arguments all come from the batch. From then on, each call of that module
    goes to ``answer`` instead, together with a function that makes it.
    """

    def __init__(self, model: nn.Module, answer: Callable[[EvaluationCall, Callable[[], Any]], Any]) -> None:
        self._model = model
        self._answer = answer
        self._pattern: EvaluationCall | None = None

    @contextmanager
    def watching(self, batch: Any) -> Iterator[None]:
        """The context in which the script evaluates its first ``batch``."""
        tensors = {path: leaf for path, leaf in leaves_by_path(batch).items() if isinstance(leaf, Tensor)}
        see = torch.compiler.disable(self._see)  # type: ignore[no-untyped-call]
        with ExitStack() as hooks:
            for name, module in self._model.named_modules():
                if not isinstance(module, torch.jit.ScriptModule) and next(module.parameters(), None) is not None:
                    hooks.enter_context(module.register_forward_pre_hook(partial(see, name, tensors), with_kwargs=True))
            yield

    def _see(self, name: str, tensors: dict[str, Tensor], _: nn.Module, args: Any, kwargs: Any) -> None:
        def source(_: str, leaf: Any) -> Any:
            if not isinstance(leaf, Tensor):
                return leaf
            return next((_Source(path) for path, each in tensors.items() if _is_close(leaf, each, 0.0)), leaf)

        if self._pattern is None:
            pattern = mapped(_call_of(name, args, kwargs), source)
            kinds = {type(leaf) for leaf in leaves_by_path(pattern).values()}
            if _Source in kinds and not any(issubclass(kind, Tensor) for kind in kinds):
                self._pattern = pattern

    def call_of(self, batch: Any) -> EvaluationCall | None:
        """The call that the script is expected to make with a ``batch``."""
        if self._pattern is None:
            return None
        leaves = leaves_by_path(batch)
        call: EvaluationCall = mapped(
            self._pattern, lambda _, leaf: leaves.get(leaf.path) if isinstance(leaf, _Source) else leaf
        )
        return call

    @contextmanager
    def answering(self) -> Iterator[None]:
        """The context in which the script evaluates further batches."""
        if self._pattern is None:
            yield
            return
        name = self._pattern.target
        module = self._model.get_submodule(name)
        forward, own = module.forward, vars(module).get("forward")

        def answered(*args: Any, **kwargs: Any) -> Any:
            return self._answer(_call_of(name, args, kwargs), partial(forward, *args, **kwargs))

        vars(module)["forward"] = wraps(forward)(answered)
        try:
            yield
        finally:
            del vars(module)["forward"]
            if own is not None:
                vars(module)["forward"] = own


def _call_of(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> EvaluationCall:
    devices = (kind for kind in ("cuda", "xpu", "mps", "cpu") if torch.is_autocast_enabled(kind))
    dtype = next((str(torch.get_autocast_dtype(kind)).removeprefix("torch.") for kind in devices), None)
    return EvaluationCall(name, args, kwargs, dtype)
