"""Records a script's forward passes through its model or parts of it, so that they can be repeated with other weights.

`BatchNormStatistics` needs that. Only *outermost* calls count: those that no other module of the model makes. An
argument that an earlier call has returned is kept as a link to that call. What the script computes between two calls is
not seen.
"""

import contextlib
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache
from itertools import count
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only
from torch.utils.hooks import RemovableHandle
from torch.utils.weak import WeakIdKeyDictionary

from .models import callable_modules

Arguments = tuple[tuple[Any, ...], dict[str, Any]]
_serials = count()


@dataclass(eq=False)
class RecordedCall:
    """A call of a module. The tensors of its data are not copied."""

    module: nn.Module
    arguments: Arguments  # with an `OutputLink` for each output of another call
    autocast: tuple[str, torch.dtype] | None  # device type and dtype
    bytes: int  # of its data, and of those of its longest chain of sources
    sources: tuple[RecordedCall, ...] = ()
    is_stale: bool = False
    """Whether it depends on a tensor that the script has computed from the weights, and that is kept as it was."""
    serial: int = field(default_factory=lambda: next(_serials))

    def repeat(self) -> None:
        """Make the call again, after those that it depends on."""
        calls, due = {self}, [self]
        while due:
            due += (new := set(due.pop().sources) - calls)
            calls |= new
        outputs: dict[RecordedCall, list[Tensor]] = {}
        for call in sorted(calls, key=lambda call: call.serial):
            args, kwargs = tree_map_only(OutputLink, lambda link: link.among(outputs[link.call]), call.arguments)
            with torch.autocast(*call.autocast) if call.autocast else contextlib.nullcontext():
                outputs[call] = tensors_in(call.module(*args, **kwargs))


@dataclass(frozen=True)
class OutputLink:
    """Stands for a tensor that a call has returned, or for a view of it."""

    call: RecordedCall
    index: int  # among the tensors of its output
    view: tuple[torch.Size, tuple[int, ...], int] | None = None  # size, stride and offset

    def among(self, outputs: list[Tensor]) -> Tensor:
        return outputs[self.index] if self.view is None else outputs[self.index].as_strided(*self.view)


class CallListener(NamedTuple):
    """The functions that `ModuleHooks` calls around each outermost call. Neither runs in compiled code."""

    before: Callable[[nn.Module, Arguments], None]
    """Before an outermost call with gradients."""
    after: Callable[[Any], None]
    """With its output."""


class CallLinker:
    """Turns calls of modules into `RecordedCall`s, and remembers which call has returned each living tensor."""

    def __init__(self) -> None:
        self._outputs = WeakIdKeyDictionary()

    def call_of(self, module: nn.Module, arguments: Arguments) -> RecordedCall:
        sources: dict[RecordedCall, None] = {}
        computed: list[Tensor] = []

        def kept(t: Tensor) -> Tensor | OutputLink:
            if t.grad_fn is None:
                return t
            if (link := self._link_to(t)) is None:
                computed.append(t)
                return t.detach()
            sources[link.call] = None
            return link

        tensors = tensors_in(arguments)
        device = tensors[0].device.type if tensors else "cpu"
        autocast = (device, torch.get_autocast_dtype(device)) if torch.is_autocast_enabled(device) else None
        if any(t.grad_fn is not None for t in tensors):
            tensors = tensors_in(arguments := tree_map_only(Tensor, kept, arguments))
        size = sum(t.nbytes for t in tensors) + max((source.bytes for source in sources), default=0)
        is_stale = bool(computed) or any(source.is_stale for source in sources)
        return RecordedCall(module, arguments, autocast, size, tuple(sources), is_stale)

    def note_output(self, call: RecordedCall, output: Any) -> None:
        for index, t in enumerate(tensors_in(output)):
            if t.grad_fn is not None:
                self._outputs[t] = OutputLink(call, index), t._version

    def _link_to(self, t: Tensor) -> OutputLink | None:
        """None also if the script has changed the output in place."""
        base = t if t in self._outputs or t._base is None else t._base
        link, version = self._outputs.get(base, (None, -1))  # type: ignore[no-untyped-call]
        if link is None or t._version != version or t.dtype != base.dtype:
            return None
        return OutputLink(link.call, link.index, None if base is t else (t.shape, t.stride(), int(t.storage_offset())))


class _Nesting:
    """Says which outermost call is under way. All hooks of a model share it, and compiled code reads and sets it."""

    def __init__(self) -> None:
        self.outermost: _ModuleHook | None = None  # of the call that is under way


class ModuleHooks:
    """Hooks on the modules of ``model`` that tell a ``listener`` of its calls, until `close`.

    At first only the model and its children have them, until `deepen`. Hooks take time, and the compiler cannot use one
    graph for several equal blocks whose parts have some.

    Compiled code cannot call the listener without a break in its graph. It only leaves the arguments of each module's
    last call, for `take_compiled`.
    """

    def __init__(self, model: nn.Module, listener: CallListener) -> None:
        self.listener, self._is_paused = listener, False
        self._nesting = _Nesting()
        self._model = model
        self._hooks: dict[nn.Module, _ModuleHook] = {}
        self._handles: list[RemovableHandle] = []
        for root in callable_modules(model):
            self._add([root, *(part for child in root.children() for part in callable_modules(child))])

    def deepen(self, called: Iterable[nn.Module]) -> None:
        """Add hooks to all modules, except inside of those that the script has ``called``."""
        covered = {part for module in called for part in module.modules()}
        self._add(module for module in self._model.modules() if module not in covered)

    def _add(self, modules: Iterable[nn.Module]) -> None:
        for module in modules:
            if module not in self._hooks and not isinstance(module, torch.jit.ScriptModule):
                hook = self._hooks[module] = _ModuleHook(self, self._nesting, module is self._model)
                self._handles += [
                    module.register_forward_pre_hook(hook, prepend=True, with_kwargs=True),
                    module.register_forward_hook(_EndHook(hook), always_call=True),
                ]

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Inside of ``with``, the listener is told of no call."""
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = False

    def take_compiled(self) -> list[tuple[nn.Module, Arguments | None]]:
        """The outermost calls in compiled code since the last time, which is outside of any call. Those with data come
        first. The others have no arguments, which the compiler would have to store."""
        self._nesting.outermost = None  # a KeyboardInterrupt skips the hook that ends a call
        found = [(module, hook.arguments) for module, hook in self._hooks.items() if hook.was_compiled]
        for module, _ in found:
            self._hooks[module].was_compiled, self._hooks[module].arguments = False, None
        return sorted(found, key=lambda pair: pair[1] is None)

    def close(self) -> None:
        self.take_compiled()
        for handle in self._handles:
            handle.remove()

    def _before(self, hook: _ModuleHook, module: nn.Module, arguments: Arguments) -> None:
        is_in_backward = torch._C._current_graph_task_id() >= 0  # which repeats the parts that are checkpointed
        if module in self._hooks and not (self._is_paused or is_in_backward):
            self._nesting.outermost = hook
            if torch.is_grad_enabled():
                self.listener.before(module, arguments)

    def _after(self, output: Any) -> None:
        self.listener.after(output)


class _Hook:
    """Base class of forward hooks that stay out of copies: a copied or pickled model gets a hook that does nothing."""

    def __reduce__(self) -> Any:
        return getattr, (contextlib.nullcontext(), "__exit__")  # a builtin that takes any arguments and returns None


class _ModuleHook(_Hook):
    """The hook before a module's forward pass.

    Within another call it changes nothing, because the compiler forbids that under activation checkpointing.
    """

    def __init__(self, owner: ModuleHooks, nesting: _Nesting, is_root: bool) -> None:
        self.owner, self.nesting, self.is_root = weakref.ref(owner), nesting, is_root
        self.was_compiled = False
        self.arguments: Arguments | None = None

    def __call__(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if self.nesting.outermost is not None:
            return
        if not torch.compiler.is_compiling():
            if (owner := self.owner()) is not None:
                _eager(ModuleHooks._before)(owner, self, module, (args, kwargs))
        elif torch.is_grad_enabled() and module.training:
            self.nesting.outermost, self.was_compiled = self, True
            if self.is_root or not any(t.requires_grad for t in tensors_in((args, kwargs))):
                self.arguments = args, kwargs


class _EndHook(_Hook):
    """The hook after a module's forward pass. It ends the outermost call that its ``start`` has begun."""

    def __init__(self, start: _ModuleHook) -> None:
        self.start = start

    def __call__(self, module: nn.Module, args: tuple[Any, ...], output: Any) -> None:
        start = self.start
        if start.nesting.outermost is start:
            start.nesting.outermost = None
            if not torch.compiler.is_compiling() and (owner := start.owner()) is not None:
                _eager(ModuleHooks._after)(owner, output)


def _eager(function: Callable[..., None]) -> Callable[..., None]:
    """``function``, hidden from torch's compiler if the script has loaded that, which takes seconds."""
    return _disabled(function) if "torch._dynamo" in sys.modules else function


@cache
def _disabled(function: Callable[..., None]) -> Callable[..., None]:
    return torch.compiler.disable(function)  # type: ignore[no-untyped-call,no-any-return]


def tensors_in(value: Any) -> list[Tensor]:
    """The tensors in ``value``, which may consist of dictionaries, lists and tuples."""
    if isinstance(value, Tensor):
        return [value]
    parts = value.values() if isinstance(value, dict) else value if isinstance(value, (list, tuple)) else ()
    return [t for part in parts for t in tensors_in(part)]
