"""Speeds up the gradients of small models by recording their tensor operations, and checks that this is valid.

A call with many small operations spends most of its time in Python: in modules, transforms and the bookkeeping of
autograd. The operations themselves are the same at each call with tensors of the same shapes. So `RecordedGraphs`
replays them without autograd and without `vmap`, and gets the same bits.

That needs a module which keeps no state from one forward pass to the next, such as a counter, a list, or a buffer that
learns. So does any simulation, since it has one module for all workers, and starts each gradient from the initial
buffers. With such a state it would simulate another model, so `PurityCheck` looks for one.
"""

import random
import warnings
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import torch
from torch import Generator, Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.weak import WeakTensorKeyDictionary

type Pair = tuple[Tensor, Tensor]
type Function = Callable[..., tuple[Tensor, ...]]
type Replay = Callable[..., tuple[Tensor, ...]]
"""``replay(generator, *inputs)``: the results of the recorded function."""

aten = torch.ops.aten
WHOLE_VIEWS = {aten.detach.default, aten.view.default, aten._unsafe_view.default, aten.expand.default}
"""Operations that often return a view of the whole tensor unchanged. A replay then leaves them out."""
NOT_RANDOM = {aten._scaled_dot_product_flash_attention_for_cpu.default}
"""Operations that are tagged as random, but draw no random numbers."""
UNRECORDABLE = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
"""Tags of operations whose results have another form at each call."""
RECORDED_CALL, MOST_RECORDINGS = 4, 32
"""Which call with tensors of the same shapes is recorded, as a recording costs as much as a few calls; and the largest
number of recordings."""


class RecordedGraphs:
    """Recordings of one function, one for each combination of shapes that its arguments have had a few times.

    The function must be pure: its results depend only on its arguments and on random numbers from ``generators``. It is
    called as usual if it cannot be recorded, or if the call after the recording gives other bits than the recording. A
    recording is compared again at every call whose number is a power of two. If it differs there by more than rounding,
    the function was not pure, and ``changed(number)`` is called.
    """

    def __init__(
        self, generators: tuple[Generator, ...] = (), changed: Callable[[int], None] = lambda call: None
    ) -> None:
        self.generators, self.changed = generators, changed
        self.calls: Counter[Any] = Counter()
        self.graphs: dict[Any, Replay] = {}
        self.limit = MOST_RECORDINGS

    def replay(self, *inputs: Tensor) -> Replay | None:
        """The recording that replaces this call with such ``inputs``; None if the function must be called."""
        kind = _kind(inputs)
        call = self.calls[kind] + 1
        if kind not in self.graphs or call <= RECORDED_CALL + 1 or not call & (call - 1):
            return None
        self.calls[kind] = call
        return self.graphs[kind]

    def stop(self) -> None:
        """Record and replay nothing from now on, because the function is not pure."""
        self.graphs.clear()
        self.limit = 0

    def __call__(self, function: Function, *inputs: Tensor, form: Function | None = None) -> tuple[Tensor, ...]:
        """The results of ``function(*inputs)``: new tensors, detached.

        ``form`` is recorded instead of ``function``: the same function in a form that can be recorded.
        """
        if replay := self.replay(*inputs):
            with torch.no_grad():
                return replay(None, *inputs)
        kind = _kind(inputs)
        self.calls[kind] += 1
        states = [g.get_state() for g in self.generators]
        result = function(*inputs)
        if self.calls[kind] == RECORDED_CALL and len(self.graphs) < self.limit:
            self._record(kind, form or function, inputs)
        elif replay := self.graphs.get(kind):
            replayed = self._replayed(replay, states, inputs)
            if replayed is None or not all(map(torch.equal, replayed, result)):
                self.graphs.pop(kind)
                if self.calls[kind] > RECORDED_CALL + 1 and not (replayed and all(map(alike, replayed, result))):
                    self.changed(self.calls[kind])
        return result

    def _record(self, kind: Any, function: Function, inputs: tuple[Tensor, ...]) -> None:
        recorder = _Recorder(inputs)
        try:
            with recorder:
                result = function(*inputs)
        except Exception:  # no dispatch mode can see some operations
            return
        if recorder.recordable:
            self.graphs[kind] = recorder.compiled(result)

    def _replayed(self, replay: Replay, states: list[Tensor], inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...] | None:
        """The results of the recording with the same random numbers; None if it raises."""
        for g, state in zip(self.generators, states, strict=True):
            if not torch.equal(g.get_state(), state):
                g.set_state(state)
        try:
            with torch.no_grad():
                return replay(None, *inputs)
        except Exception:  # such as a view of a tensor whose strides have changed
            return None


def alike(a: Tensor, b: Tensor) -> bool:
    """Whether ``a`` and ``b`` are equal to rounding. Some operations of a GPU differ by that from call to call."""
    if a.shape != b.shape or not b.is_floating_point():
        return False
    close = 100 * torch.finfo(b.dtype).eps
    largest = float(b.abs().nan_to_num(posinf=0.0).max()) if b.numel() else 0.0  # a run may diverge in this very call
    return torch.allclose(a, b, rtol=close, atol=close * largest, equal_nan=True)


def _kind(inputs: tuple[Tensor, ...]) -> Any:
    return tuple(map(_layout, inputs))


class _Recorder(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """A context in which each operation is recorded as a line of a Python function."""

    def __init__(self, inputs: tuple[Tensor, ...]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.recordable, self.count = True, 0
        self.names = WeakTensorKeyDictionary()  # in the lines, for tensors that are alive
        self.known: dict[str, Any] = {}  # the values of other names in the lines
        self.lines: list[_Line] = []
        self.inputs = [self._new(t) for t in inputs]

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """Whether torch loads its compiler, which takes seconds, only to skip this mode."""
        return False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if self.recordable:
            self.recordable = not UNRECORDABLE & set(func.tags) and self._add_line(func, args, kwargs or {}, result)
        return result

    def _add_line(self, func: Any, args: Any, kwargs: dict[str, Any], result: Any) -> bool:
        """Add a line for an operation. Returns whether this is possible."""
        if func in WHOLE_VIEWS and isinstance(result, Tensor) and _layout(result) == _layout(args[0]):
            self.names[result] = self._source(args[0], set())
            return True
        if func is aten.lift_fresh.default:  # a constant of the function, which may write to it
            func, args = aten.clone.default, (args[0].clone(),)
        read: set[str] = set()
        words = [self._source(a, read) for a in args] + [f"{k}={self._source(a, read)}" for k, a in kwargs.items()]
        if torch.Tag.nondeterministic_seeded in func.tags and func not in NOT_RANDOM:
            func = _seeded(func)
            if func is None or kwargs.get("generator"):
                return False
            words = [word for word in words if not word.startswith("generator=")] + ["generator=generator"]
        parts = [result] if isinstance(result, Tensor) else result
        if not isinstance(parts, list | tuple) or not all(isinstance(t, Tensor | None) for t in parts):
            return False
        made = ["_" if t is None or t in self.names else self._new(t) for t in parts]
        left = made[0] if isinstance(result, Tensor) else f"[{', '.join(made)}]"
        call = f"{left} = {self._bind(func)}({', '.join(words)})"
        self.lines.append(_Line(call, read, set(made) - {"_"}, func._schema.is_mutable))
        return True

    def _new(self, t: Tensor) -> str:
        self.count += 1
        self.names[t] = name = f"t{self.count}"
        return name

    def _bind(self, value: Any) -> str:
        name = f"k{len(self.known)}"
        self.known[name] = value
        return name

    def _source(self, value: Any, read: set[str]) -> str:
        """An argument as Python source. The names of its tensors are added to ``read``."""
        if isinstance(value, Tensor) and value in self.names:
            name: str = self.names[value]
            read.add(name)
            return name
        if isinstance(value, list | tuple):
            return f"[{', '.join(self._source(v, read) for v in value)}]"
        return repr(value) if value is None or type(value) in (bool, int) else self._bind(value)

    def compiled(self, result: tuple[Tensor, ...]) -> Replay:
        """The recorded function, without lines that ``result`` does not need."""
        needed: set[str] = set()
        answer = ", ".join(self._source(t, needed) for t in result)
        text = [f"    return ({answer},)"]
        for line in reversed(self.lines):
            if line.writes or line.made & needed:
                if last := (line.read | line.made) - needed - set(self.inputs):
                    text.append(f"    del {', '.join(sorted(last))}")
                text.append(f"    {line.call}")
                needed |= line.read | line.made
        head = f"def replay({', '.join(['generator', *self.inputs])}):"
        exec("\n".join([head, *reversed(text)]), self.known)
        replay: Replay = self.known.pop("replay")
        return replay


def _seeded(func: Any) -> Any:
    """The overload of the random operation ``func`` that takes a generator; None if it has none."""
    if any(a.name == "generator" for a in func._schema.arguments):
        return func
    name = func._overloadname
    return getattr(func.overloadpacket, "generator" if name == "default" else f"{name}_generator", None)


class _Line(NamedTuple):
    """A line of a recorded function: its source, and the names of the tensors that it reads and makes."""

    call: str
    read: set[str]
    made: set[str]
    writes: bool  # whether it changes what it reads


def _layout(t: Tensor) -> tuple[Any, ...]:
    return t.shape, t.stride(), t.dtype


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
