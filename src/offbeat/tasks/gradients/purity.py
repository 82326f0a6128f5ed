"""Checks that a gradient is a pure function: that its module keeps no state from one forward pass to the next.

Such a state can be a counter, a list, or a buffer that learns. A simulation has one module for all workers, starts each
gradient from the buffers that the module was built with, and replays recordings. With such a state it would simulate
another model.
"""

import random
import warnings
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import torch
from torch import Generator, Tensor, nn

from .recorded_graph import Pair, alike

CURE = "let a forward pass depend on its inputs, parameters, constant buffers and random numbers alone"
DEPTH, LENGTH, ARRAY_BYTES = 4, 1000, 1 << 20
"""Limits of the search for state: the depth and length of containers, and the bytes of an array."""
_INNER = set(vars(nn.Module()))  # attributes that all modules have


class PurityCheck:
    """Checks now and then whether computing a gradient changes the module, and warns once of each kind of change.

    Args:
        buffers: For each buffer, its module, its name, the tensor, and its initial value.
        expected: The modules whose buffers may change, such as batch normalisation.
        stop: Turns recordings off. It is called if a gradient depends on more than parameters, minibatch and random
            numbers, or if the module has hooks that must run.
    """

    def __init__(
        self,
        module: nn.Module,
        loss: object,
        buffers: Sequence[tuple[nn.Module, str, Tensor, Tensor]],
        expected: Sequence[nn.Module],
        generators: Sequence[Generator],
        stop: Callable[[], None],
    ) -> None:
        self.module, self.loss, self.buffers, self.expected = module, loss, buffers, expected
        self.generators, self.stop = generators, stop
        self.calls: Counter[str] = Counter()
        self.warned: set[str] = set()

    def count_call(self, way: str) -> bool:
        """Count a gradient that is computed this ``way``, and return whether to check it.

        Those whose number is a power of two are checked, except for the first, which may fill caches.
        """
        self.calls[way] += 1
        return self.calls[way] > 1 and not self.calls[way] & (self.calls[way] - 1)

    def check(self, gradient: Callable[[], Pair]) -> Pair:
        """Call ``gradient``, look for changes, and return its result."""
        before, states = Attributes.by(self.module, self.loss), [g.get_state() for g in self.generators]
        result = gradient()
        after, kind = Attributes.by(self.module, self.loss), type(self.module).__name__
        if any(map(_hooked, self.module.modules())):
            self.stop()
        if buffers_changed := self._changed_buffers():
            self._warn(
                f"a forward pass of {kind} changes its buffers {', '.join(buffers_changed)}. Each simulated gradient, "
                "and each evaluation, starts from the values that the module was built with (only the statistics of "
                "batch normalisation are recomputed), so a model is simulated whose buffers do not learn: in a real "
                "run they do"
            )
        changed = before.changed(after)
        if not changed and (rewritten := before.rewritten(after)):  # which is harmless if no later call reads them
            for g, state in zip(self.generators, states, strict=True):
                g.set_state(state)
            changed = [] if all(map(alike, gradient(), result)) else rewritten
        if changed:
            self.stop()
            self._warn(
                f"a forward pass of {kind} changes {', '.join(changed)}. A simulation has one module for all workers, "
                "their evaluations and all runs in a process, so what is simulated is no cluster whose workers have a "
                f"module each, and it may depend on what ran before: {CURE}"
            )
        return result

    def report_outdated(self, call: int) -> None:
        """Stop and warn, because the ``call``-th gradient of its kind differs from its recording."""
        self.stop()
        self._warn(
            f"{type(self.module).__name__} did something else in gradient {call} than in the first ones, from a "
            f"recording of which those since gradient {call // 2} were taken: it keeps a state that cannot be seen, "
            f"such as in a global variable. What is simulated since then is another model; {CURE}"
        )

    def _changed_buffers(self) -> list[str]:
        """The names of the buffers that have changed."""
        where = {m: f"{name}." if name else "" for name, m in self.module.named_modules()}
        return [
            where[module] + name
            for module, name, _, built in self.buffers
            if module not in self.expected and not torch.equal(getattr(module, name), built)
        ]

    def _warn(self, text: str) -> None:
        if text not in self.warned:
            self.warned.add(text)
            warnings.warn(text, UserWarning, stacklevel=2)


class Attributes(NamedTuple):
    """A copy of the Python attributes of a module and its submodules, to find out which a forward pass changes."""

    values: dict[str, Any]
    """Plain Python values, containers and objects of these, and the states of generators."""
    tensors: dict[str, tuple[Tensor, int]]
    """Tensors that are neither parameters nor buffers, and how often each has been written to."""

    @classmethod
    def by(cls, module: nn.Module, loss: object = None) -> Attributes:
        kept = cls({}, {})
        kept._parts("", module)
        if isinstance(loss, nn.Module):
            kept._parts("loss", loss)
            for name, buffer in loss.named_buffers():  # these are never reset
                kept._add(f"loss.{name}", buffer)
        else:
            kept._add("loss", loss)
        return kept

    def changed(self, later: Attributes) -> list[str]:
        """The names of values that differ in ``later``."""
        return _different(self.values, later.values)

    def rewritten(self, later: Attributes) -> list[str]:
        """The names of tensors that were replaced or written to before ``later``."""
        names = [*self.tensors, *(later.tensors.keys() - self.tensors.keys())]
        return [name for name in names if not _same_tensor(self.tensors.get(name), later.tensors.get(name))]

    def _parts(self, root: str, module: nn.Module) -> None:
        for where, part in module.named_modules(prefix=root):
            for name, value in vars(part).items():
                if name not in _INNER:
                    self._add(f"{where}.{name}" if where else name, value)
            for owner in _own_classes(type(part)):
                for name, value in vars(owner).items():
                    if not name.startswith("_"):
                        self._add(f"{owner.__name__}.{name}", value)

    def _add(self, name: str, value: Any) -> None:
        self.values[name] = self._comparable(name, value, DEPTH, set())

    def _comparable(self, name: str, value: Any, depth: int, inside: set[int]) -> Any:
        """The present state of ``value`` in a form that can be compared."""
        if value is None or isinstance(value, bool | int | float | complex | str | bytes | torch.dtype | torch.device):
            return repr(value)
        if isinstance(
            value, nn.Parameter | nn.Module | type | FunctionType | BuiltinFunctionType | MethodType | ModuleType
        ):
            return type(value).__name__
        if isinstance(value, Tensor):
            self.tensors[name] = value, value._version
            return "Tensor"
        if isinstance(value, random.Random):
            return value.getstate()
        if isinstance(value, Generator):
            return value.get_state().tolist()
        if not depth or id(value) in inside:
            return type(value).__name__
        inside, kind = inside | {id(value)}, type(value).__name__
        if isinstance(value, Set):
            return kind, len(value), sorted(map(repr, value)) if len(value) <= LENGTH else ()
        if isinstance(value, Mapping):
            parts = value
        elif isinstance(value, list | tuple | deque):
            parts = dict(enumerate(value)) if len(value) <= LENGTH else {"length": len(value)}
        elif hasattr(value, "bit_generator"):  # a `numpy.random.Generator`
            return repr(value.bit_generator.state)
        elif hasattr(value, "tobytes") and hasattr(value, "nbytes"):  # an array
            return kind, value.tobytes() if value.nbytes <= ARRAY_BYTES else b""
        elif hasattr(value, "__dict__"):
            parts = vars(value)
        else:
            text = repr(value)
            return kind if " at 0x" in text else text
        if len(parts) > LENGTH:
            return kind, len(parts)
        return kind, {repr(k): self._comparable(f"{name}[{k!r}]", part, depth - 1, inside) for k, part in parts.items()}


def _hooked(module: nn.Module) -> bool:
    """Whether the module has hooks of the user, which a recording would leave out."""
    kinds = module._forward_hooks, module._forward_pre_hooks, module._backward_hooks, module._backward_pre_hooks
    hooks = [hook for kind in kinds for hook in kind.values()]
    return any(not str(getattr(hook, "__module__", "")).startswith("torch.") for hook in hooks)


def _own_classes(cls: type) -> Iterator[type]:
    """The classes of a module that are not torch's."""
    return (c for c in cls.__mro__ if issubclass(c, nn.Module) and not c.__module__.startswith("torch."))


def _different(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    names = [*before, *(after.keys() - before.keys())]
    return [name for name in names if before.get(name) != after.get(name)]


def _same_tensor(before: tuple[Tensor, int] | None, after: tuple[Tensor, int] | None) -> bool:
    return before is not None and after is not None and before[0] is after[0] and before[1] == after[1]
