"""Deals with state that a micro-batch leaves behind. In shared steps, it sees only its own worker's micro-batches.

State that each micro-batch *advances*, such as a counter, a sum, a codebook or a teacher, would cover only a share of a
step. So would a write to a trainable parameter, as by ``nn.Embedding(max_norm=1)``. Helpers must not help with such a
script. Batch norm is the exception: see below.

A value that is merely *overwritten*, such as the last loss, goes up and down. It is right after a step if the main
worker has computed that step's last micro-batch last.

`StateWatch` compares attributes, and the variables of hooks and callbacks, before and after the main worker's first
micro-batches of each audit. A buffer with ``persistent=False`` may be a cache that grows now and then, so it is
reported only if every micro-batch changes it.

**Batch norm** gets the running statistics that it would have if one worker had computed all micro-batches in order. A
micro-batch turns a statistic r into (a r + c) / b. The factors a and b follow from the layer's momentum and count, so a
worker can tell the *trace* c from the statistic before and after. The main worker then applies all traces in order.
"""

import inspect
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from ...runtime.protocol.accounts.jobs import Cut

WATCHED = 8
"""A number counts as advancing if it has moved the same way in each of this many micro-batches."""
SAMPLED = 16
"""About this many elements of a frozen parameter are read."""
DEPTH, LARGEST = 2, 256
"""How deeply nested dictionaries are searched, and the most entries that a dictionary or a tensor attribute may have to
be read."""
BUFFER, FROZEN, TRAINED = SAVED = "the buffer ", "the frozen parameter ", "the parameter "
"""The prefixes of the names of values for which any change counts as advancing."""
UNSAVED = "the unsaved buffer "
"""The prefix for buffers that are not saved. They count as advancing if they change each time, in either direction."""
IDENTITY = "the tensor "
"""The prefix for a large tensor, of which the watch only sees whether it was replaced."""
NAMED = 3
"""The most names in a warning."""
LIBRARIES = "torch", "offbeat", "transformers", "lightning"
"""The packages whose functions are not searched, since they have no variables of the script."""
OWN_CURE = "For a sum in your own loop, use micro_batches.record"
ADVANCING = "each micro-batch changes {}, which would cover only one worker's share of a step"
ADVICE = "To use the helpers, derive it from the step's number, or change it once per step"
READS = "{} may read {}, which each one overwrites"
OVERWRITTEN = (
    "it has repeated a helper's job after the last micro-batch of a step, so in that step {} finds another micro-batch's "
    "value in {}"
)
_MODULE_PARTS = frozenset(vars(nn.Module()))


class StateWatch:
    """Looks for state that micro-batches change: in a ``model``, in its hooks, and in the objects that are passed to
    `add`.

    At the main worker, the script's thread calls `before` and `after` around a micro-batch. The watch only reads. It
    compares all values for `WATCHED` micro-batches, and again after each call of `renew`. A write to a trainable
    parameter is seen in any micro-batch, unless it goes through ``.data``. Once `advancing` has a name, it does not
    change.
    """

    def __init__(self, model: nn.Module) -> None:
        self.advancing = ""
        """The names of the first state that is found to advance; empty while none is known."""
        self.cure = OWN_CURE
        """The last sentence of the advice about such state, in the words of the script's library."""
        self.reader = "code after a step"
        """Names the code that may read an overwritten value, for warnings. It is empty if the script has no such
        code."""
        self.overwritten: set[str] = set()
        """The names of the values that micro-batches are known to overwrite."""
        self._model = model
        self._trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
        self._objects: dict[str, tuple[object, Collection[str]]] = {}
        self._before: dict[str, float] | None = None
        self._versions: list[int] | None = None  # of the trained parameters, before the present micro-batch
        self._ways: dict[str, bool] | None = None  # of the numbers that have always moved: whether upwards
        self._changes = Counter[str]()  # by name: the micro-batches that have changed it
        self._count = 0

    def add(self, name: str, thing: object, carried: Collection[str] = ()) -> None:
        """Also watch the attributes of an object, such as a callback.

        Args:
            name: The object's name in warnings.
            thing: The object.
            carried: What to ignore because an integration brings it over from the helpers: attributes, or entries such
                as ``counts['tokens']``. The collection may grow later.
        """
        self._objects[name] = thing, carried

    def note(self, name: str) -> None:
        """Record that the state with this ``name`` advances. An empty name changes nothing."""
        self.advancing = self.advancing or name

    @property
    def finding(self) -> tuple[str, str]:
        """The two halves of the warning about the state that is `advancing`: the fact, and what the user can do."""
        is_of_model = self.advancing.startswith(SAVED)
        return ADVANCING.format(self.advancing), ADVICE if is_of_model else f"{ADVICE}. {self.cure}"

    @property
    def has_suspects(self) -> bool:
        """Whether a value may still turn out to advance, or to be overwritten."""
        return self._count < WATCHED and bool(self._ways or (self._count == 1 and self._changes))

    @property
    def needs_last(self) -> bool:
        """Whether the main worker must end each step with the step's last micro-batch, because the `reader` may use a
        value that each micro-batch overwrites."""
        return bool(self.reader and self.overwritten)

    def renew(self) -> None:
        """Watch the next micro-batches too, since a script may begin a habit at any time."""
        if self._count >= WATCHED:
            self._count, self._ways, self._changes = 0, None, Counter()

    def before(self) -> None:
        """Take the readings before a micro-batch."""
        self._versions = [p._version for p in self._trained.values()]
        if self._count < WATCHED:
            self._before = self.read()

    def after(self) -> None:
        """Compare with the readings of `before`, and record what the micro-batch has changed. Without such readings, do
        nothing."""
        before, versions, self._before, self._versions = self._before, self._versions, None, None
        written = (
            name for (name, p), old in zip(self._trained.items(), versions or (), strict=False) if p._version != old
        )
        self.note(_listed(TRAINED + name for name in written))
        if before is None:
            return
        after = self.read()
        changed = {name: now > before.get(name, 0.0) for name, now in after.items() if now != before.get(name, 0.0)}
        self._changes.update(name for name in changed if not name.startswith(SAVED))
        ways = {name: way or name.startswith(UNSAVED) for name, way in changed.items() if not name.startswith(IDENTITY)}
        self._count += 1
        self._ways = ways if self._ways is None else dict(ways.items() & self._ways.items())
        self.note(_listed(name for name in ways if name in before and name.startswith(SAVED)))
        if self._count == WATCHED:
            self.note(_listed(self._ways))
        usual = max(2, self._count / 2)  # a cache changes less often
        self.overwritten |= {name for name, count in self._changes.items() if count >= usual}.difference(self._ways)

    def keeps_last(self) -> str:
        """Return the warning that the main worker keeps each step's last micro-batch, because it `needs_last`."""
        return f"it computes the last micro-batch of each step itself, since {self.reads_overwritten()}"

    def reads_overwritten(self) -> str:
        """Return the reason for `needs_last`, as a clause of a sentence about micro-batches."""
        return READS.format(self.reader, _listed(self.overwritten))

    def missed_last(self) -> str:
        """Return the warning for a step that has ended with another micro-batch although the main worker
        `needs_last`."""
        return OVERWRITTEN.format(self.reader, _listed(self.overwritten))

    @torch.no_grad()
    def read(self) -> dict[str, float]:
        """Return a number for each watched value, by name. The number changes when the value does."""
        found = dict(self._of_model())
        for name, (thing, carried) in self._objects.items():
            found.update(_variables(vars(type(thing)).values()))
            numbers = _numbers(name, {k: v for k, v in vars(thing).items() if k not in carried}, DEPTH, ".{}")
            found.update((path, number) for path, number in numbers if path.removeprefix(f"{name}.") not in carried)
        tensors = {name: each for name, each in found.items() if isinstance(each, Tensor)}
        for device in {each.device for each in tensors.values()}:
            names = [name for name, each in tensors.items() if each.device == device]
            found.update(zip(names, torch.stack([tensors[name] for name in names]).nan_to_num().tolist(), strict=True))
        return {name: float(number) for name, number in found.items()}

    def _of_model(self) -> Iterator[tuple[str, Tensor | float]]:
        """Yield the name and a summary of each buffer, parameter, attribute and hook variable of the model."""
        metric = getattr(sys.modules.get("torchmetrics.metric"), "Metric", ())  # they have a warning of their own
        for prefix, module in self._model.named_modules():
            if isinstance(module, (nn.modules.batchnorm._BatchNorm, metric)):
                continue
            path = f"{prefix}." if prefix else ""
            for name, buffer in module.named_buffers(recurse=False):
                if _is_readable(buffer):
                    kind = UNSAVED if name in module._non_persistent_buffers_set else BUFFER
                    yield kind + path + name, _summary(buffer)
            for name, p in module.named_parameters(recurse=False):
                if p.requires_grad and _is_readable(p):
                    yield TRAINED + path + name, p.sum(dtype=torch.float32)
                elif _is_readable(p) and p.is_contiguous():
                    yield FROZEN + path + name, p.view(-1)[:: max(1, p.numel() // SAMPLED)].sum(dtype=torch.float32)
            own = {name: each for name, each in vars(module).items() if name not in _MODULE_PARTS}
            yield from _numbers(f"model.{prefix}".rstrip("."), own, DEPTH, ".{}")
            for hooks in module._forward_pre_hooks, module._forward_hooks, module._backward_hooks:
                yield from _variables(hooks.values())


def _listed(names: Iterable[str]) -> str:
    """Join the first few ``names`` for a warning."""
    return " and ".join(sorted(names)[:NAMED])


def _variables(functions: Iterable[Any]) -> Iterator[tuple[str, Tensor | float]]:
    """Yield the `_numbers` that these ``functions`` can reach as global or closure variables, or as attributes of
    ``self``. Functions of the `LIBRARIES` are skipped."""
    for wrapped in functions:
        function = getattr(wrapped, "func", wrapped)  # of a partial
        if not callable(function) or str(getattr(function, "__module__", "")).partition(".")[0] in LIBRARIES:
            continue
        owner = getattr(function, "__self__", function)
        if not isinstance(owner, nn.Module):  # those are watched as a part of the model
            yield from _numbers(type(owner).__name__, getattr(owner, "__dict__", {}), DEPTH, ".{}")
        with suppress(TypeError, ValueError):  # it is an object, or a variable has no value yet
            outer = inspect.getclosurevars(function)
            yield from _numbers("", {**outer.globals, **outer.nonlocals}, DEPTH, "{}")


def _summary(buffer: Tensor) -> Tensor:
    """Return a number that changes with a ``buffer``, even if its sum stays the same, as that of probabilities does."""
    total = buffer.sum(dtype=torch.float32)
    return total + torch.linalg.vector_norm(buffer).float() if buffer.is_floating_point() else total


def _is_readable(tensor: Tensor) -> bool:
    """Whether a ``tensor`` is an ordinary one that can be summed, and so neither quantized nor offloaded."""
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided and not tensor.is_meta
    return is_plain and tensor.itemsize > 1 and not tensor.is_complex()


def _numbers(path: str, entries: Mapping[Any, Any], depth: int, form: str) -> Iterator[tuple[str, Tensor | float]]:
    """Yield a name and a number for each of the ``entries`` that may be a count, a sum or a result. Timestamps are
    skipped.

    The name is the ``path`` followed by the key in this ``form``. Dictionaries are searched to this ``depth``.
    """
    clocks = time.time(), time.perf_counter()
    for key, value in list(entries.items()):
        name = path + form.format(key)
        if type(value) is int or (isinstance(value, float) and all(abs(value - now) > 60 for now in clocks)):
            yield name, max(-1e300, min(value, 1e300))
        elif isinstance(value, list):
            yield name, len(value)
        elif isinstance(value, Tensor) and value.numel() <= LARGEST and _is_readable(value):
            yield name, value.sum(dtype=torch.float32)
        elif isinstance(value, Tensor):
            yield IDENTITY + name, id(value)
        elif isinstance(value, dict) and depth and len(value) <= LARGEST:
            yield from _numbers(name, value, depth - 1, "[{!r}]")


def batch_norms(model: nn.Module) -> list[nn.modules.batchnorm._BatchNorm]:
    """Return the batch norm layers of a ``model``, in the order of its modules."""
    return [module for module in model.modules() if isinstance(module, nn.modules.batchnorm._BatchNorm)]


class BatchNormMerger:
    """Merges what the micro-batches of all workers add to the running statistics of a ``model``.

    Each worker calls `begin` before its first micro-batch of a step, and `note` after each. A helper sends its `packed`
    traces. The main worker passes those to `add`, and only its `end` writes the model's buffers. Its vectors have each
    layer's count, mean and variance, as float64 [n]. For a model without batch norm, it does nothing.
    """

    def __init__(self, model: nn.Module) -> None:
        norms: list[Any] = batch_norms(model)
        self._layers = [layer for layer in norms if layer.running_mean is not None]
        self._sizes = [1 + 2 * layer.num_features for layer in self._layers]
        self._start = self._last = torch.empty(0)
        self._traces: dict[int, Tensor] = {}  # of the present step, by the index of the micro-batch

    def begin(self) -> None:
        """Follow the micro-batches of a step from now on."""
        self._traces = {}
        if self._layers:
            self._start = self._last = self._read()

    def note(self, index: int) -> None:
        """Record that this worker has just computed a micro-batch."""
        if not self._layers:
            return
        before, self._last = self._last, self._read()
        self._traces[index] = trace = self._last.clone()
        olds, news = torch.split(before, self._sizes), torch.split(trace, self._sizes)
        for layer, old, new in zip(self._layers, olds, news, strict=True):
            new[0] -= old[0]
            kept, divisor = _factors(layer.momentum, float(old[0]), float(new[0]))
            new[1:] = divisor * new[1:] - kept * old[1:]

    def packed(self) -> dict[int, bytes]:
        """The traces, for `JobDone.statistics`."""
        return {index: trace.numpy().tobytes() for index, trace in self._traces.items()}

    def are_sound(self, packed: Mapping[int, bytes]) -> bool:
        """Whether a helper's traces fit this model, and are finite."""
        fits = all(len(data) == 8 * sum(self._sizes) > 0 for data in packed.values())
        return fits and all(_unpacked(data).isfinite().all() for data in packed.values())

    def add(self, packed: Mapping[int, bytes]) -> None:
        self._traces |= {index: _unpacked(data) for index, data in packed.items()}

    def end(self, cuts: Sequence[Cut] = ()) -> None:
        """Apply all traces to the statistics with which the step has begun. If they are of these ``cuts``, the parts of
        a micro-batch make one trace together: their mean."""
        if not self._traces:
            return
        states, traces = torch.split(self._start.clone(), self._sizes), dict[int, Tensor]()
        for index, trace in self._traces.items():
            cut = cuts[index] if cuts else Cut(index)
            traces[cut.micro_batch] = cut.fraction * trace + traces.get(cut.micro_batch, 0.0)
        for _, trace in sorted(traces.items()):
            for layer, state, part in zip(self._layers, states, torch.split(trace, self._sizes), strict=True):
                calls = round(float(part[0]))
                kept, divisor = _factors(layer.momentum, float(state[0]), calls)
                state[0] += calls
                state[1:] = (kept * state[1:] + part[1:]) / divisor
        self._write(torch.cat(states))

    def saved(self) -> bytes:
        """The model's present statistics, for `load` at a helper. They are empty if a full device cannot give them."""
        with suppress(torch.OutOfMemoryError):
            return self._read().numpy().tobytes() if self._layers else b""
        return b""

    def load(self, data: bytes) -> bool:
        """Write the main worker's `saved` statistics into the model. Returns False if ``data`` has none for it."""
        if fits := self.are_sound({0: data}):
            self._write(_unpacked(data))
        return fits

    def _read(self) -> Tensor:
        """One copy for each dtype and device, since each copy from a GPU waits for it."""
        parts = [buffer.flatten() for buffer in self._all_buffers()]
        for group in _alike(parts):
            joined = torch.cat([parts[k] for k in group]).cpu().double()
            for k, part in zip(group, torch.split(joined, [len(parts[k]) for k in group]), strict=True):
                parts[k] = part
        return torch.cat(parts)

    def _write(self, vector: Tensor) -> None:
        buffers = self._all_buffers()
        parts = torch.split(vector, [buffer.numel() for buffer in buffers])
        for group in _alike(buffers):
            first = buffers[group[0]]
            joined = torch.cat([parts[k] for k in group]).to(first.dtype).to(first.device)
            for k, part in zip(group, torch.split(joined, [len(parts[k]) for k in group]), strict=True):
                buffers[k].copy_(part.view_as(buffers[k]))

    def _all_buffers(self) -> list[Tensor]:
        return [b for layer in self._layers for b in (layer.num_batches_tracked, layer.running_mean, layer.running_var)]


def _alike(tensors: Sequence[Tensor]) -> list[list[int]]:
    """The indices of those with the same dtype and device."""
    groups = defaultdict[object, list[int]](list)
    for k, tensor in enumerate(tensors):
        groups[tensor.dtype, tensor.device].append(k)
    return list(groups.values())


def _factors(momentum: float | None, count: float, calls: float) -> tuple[float, float]:
    """a and b for ``calls`` calls of a layer that has had ``count`` before. Without a momentum it takes the mean."""
    if calls <= 0:
        return 1.0, 1.0
    return (count, count + calls) if momentum is None else ((1 - momentum) ** calls, 1.0)


def _unpacked(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.float64)
