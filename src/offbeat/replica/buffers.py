"""Updates the buffers that training changes, such as batch norm's running statistics, after each pass.

`BufferPolicy` applies the ``buffers`` argument of `Replica`. By default, `BatchNormStatistics` recomputes the
statistics for the global model. Otherwise `BufferExchange` averages the buffers of all workers, or takes those of the
first.

To recompute the statistics, the script's forward passes through its model or parts of it are recorded, and repeated
with other weights. Only *outermost* calls count: those that no other module of the
model makes. An argument that an earlier call has returned is kept as a link to that call. What the script computes
between two calls is not seen.
"""

import contextlib
import logging
import sys
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import count
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only
from torch.utils.hooks import RemovableHandle
from torch.utils.weak import WeakIdKeyDictionary

from .._base.formats import Corrupt
from .._base.log import WORKER
from ..errors import LinkLost
from ..runtime.protocol.accounts.requests import AskStatistics, Statistics
from ..runtime.protocol.wire import frames as f
from ..runtime.rendezvous import Rendezvous
from ..runtime.worker.frozen import FrozenState
from ..runtime.worker.host_link import connected, receive_entries
from ..runtime.worker.ranks import RankGroup
from ..shared_steps.script.state import BatchNormMerger
from ..tensors.description import STATE_DTYPES
from ..tensors.tensor_bytes import parts
from .script_objects import callable_modules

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


MINIBATCHES = 20
"""Calls of each module that are kept at most."""
BYTES = 256 << 20
"""Bytes that the tensors of all these calls have at most; the last call is always kept."""
UNREACHED = (
    "the batch norm statistics of {} do not fit the run's weights, because the script computes their input outside of the "
    "model's modules, or in compiled code. Put that code into the forward of a module of the model, and call this module, "
    'or pass buffers="average"'
)
FAILED = (
    "the batch norm statistics do not fit the run's weights, because the model could not be called again ({}). Pass "
    'buffers="average" for the mean of all workers\' statistics'
)


class Detour(NamedTuple):
    """Two modules between whose calls the script computes something itself.

    The module around both is called in their place.
    """

    first: nn.Module  # has got the data
    second: nn.Module  # has a norm, and has got a tensor that the script has computed


class BatchNormStatistics:
    """Recomputes the running statistics of a model's batch norm layers, so that they fit the global model.

    A worker collects its own statistics where it takes gradients, which may be far from the global model: DANA's point
    is a look-ahead. So this class records the last minibatches, and passes them through the model again once that holds
    the global model. `torch.optim.swa_utils.update_bn` does the same with a loader.

    The script may call any modules of the model. If it computes something between two of them, as a
    ``forward`` does that it calls directly, the module around both is called in their place. That counts only if a
    trial shows that this passes the data on unchanged, and reaches the second one.
    """

    def __init__(self, model: nn.Module, log: logging.Logger) -> None:
        """Does nothing if no layer of the model has running statistics."""
        self.model, self.log = model, log
        self.layers: list[Any] = [module for module in model.modules() if _has_statistics(module)]
        self.calls: dict[RecordedCall, Detour | None] = {}
        """The calls to repeat, the oldest first. One that another depends on is repeated with that one."""
        modules = list(model.modules()) if self.layers else []
        self._layers_in = {module: list(filter(_has_statistics, module.modules())) for module in modules}
        self._parents = {child: module for module in modules for child in module.children()}
        self._frozen: set[nn.Module] = set()  # layers that were not in training mode at their last call
        self._trained: set[nn.Module] = set()  # layers that were, since the last `recompute`
        self._in_eval: set[nn.Module] = set()  # those in modules that this step has called in evaluation mode
        self._fresh: set[nn.Module] = set()  # those that the last `recompute` has made fit the weights
        self._called: set[nn.Module] = set()  # the modules that the script has called with gradients
        self._linker = CallLinker()
        self._open: RecordedCall | None = None  # the call that is under way
        self._entry: RecordedCall | None = None  # the last one with nothing but data
        self._detoured: set[nn.Module] = set()  # the modules that are to get those data too
        self._works: dict[tuple[nn.Module, Detour], bool] = {}  # the results of trials
        self._trial: dict[nn.Module, list[torch.Tensor]] | None = None  # the first input of each module in one
        self._counts = Counter[nn.Module]()  # how often each layer was called again
        self._tracked: list[int] | None = None  # each layer's count of minibatches, after the first step
        self.misfit = ""
        """Why some statistics are those of other weights; empty if none are."""
        listener = CallListener(self.record, self._note_output)
        self._hooks = ModuleHooks(model, listener) if self.layers else None

    def recompute(self, common: Callable[[int], int] = lambda count: count) -> None:
        """Set the statistics to their mean over the recorded minibatches, at the current parameters.

        Other buffers, the count of minibatches and the random states are not changed. If the model raises, that is
        logged and the statistics are not changed either. ``common`` maps this rank's number of recorded calls to the
        lowest one of all ranks.
        """
        if self._hooks is None:
            return
        self._record_compiled()
        calls = list(self.calls)[len(self.calls) - common(len(self.calls)) :]
        fresh: set[nn.Module] = set()
        if calls and len(self._frozen) < len(self.layers):
            try:
                with self._repeating(self._hooks):
                    fresh = self._repeat(calls)
            except Exception as error:
                what = str(error).splitlines()[0][:200] if str(error) else type(error).__name__
                self.misfit = FAILED.format(what)
                self.log.warning(self.misfit)
                self.calls.clear()
        self._fresh, self._trained = fresh, set()
        self._warn_of_others(fresh)

    def note_step(self) -> None:
        """Called at each step, outside of the model's code."""
        if self._hooks is not None:
            self._record_compiled()
            self._frozen |= self._in_eval - self._trained  # a script may also switch modes between its steps
            self._entry, self._in_eval = None, set()
            if self._tracked is None:
                self._tracked = self._minibatches()
                self._hooks.deepen(self._called)

    def record(self, module: nn.Module, arguments: Arguments | None) -> None:
        """Record a call of a ``module`` with gradients. None: its arguments are computed, and not known."""
        self._called.add(module)
        call = None if arguments is None else self._linker.call_of(module, arguments)
        if call is not None and module is self.model:  # whatever has made its input is no part of the run
            call.is_stale = False
        if call is not None and not (call.sources or call.is_stale):
            self._entry, self._detoured = call, set()
        is_large = call is not None and call.is_stale and call.bytes > BYTES // MINIBATCHES
        self._open = None if is_large or module is self.model else call
        if not (layers := self._layers_in.get(module)):
            return
        if not module.training:
            self._in_eval.update(layers)
            return
        training = {layer for layer in layers if layer.training}
        self._frozen, self._trained = self._frozen.union(layers) - training, self._trained | training
        if call is not None and not call.is_stale:
            self._keep(call, None)
            return
        self._add_detour(module)
        if call is not None and not (is_large or module is layers[0] or training <= self._fresh):
            self._keep(call, None)  # with an old input, the module's own weights are at least the present ones

    def close(self) -> None:
        """Stop recording, and drop what was recorded."""
        self.calls.clear()
        self._entry = self._open = None
        if self._hooks is not None:
            self._hooks.close()
            self._hooks = None

    # recording

    def _note_output(self, output: Any) -> None:
        call, self._open = self._open, None
        if call is not None:
            self._linker.note_output(call, output)

    def _record_compiled(self) -> None:
        assert self._hooks is not None
        for module, arguments in self._hooks.take_compiled():
            self.record(module, arguments)
        self._open = None

    def _add_detour(self, second: nn.Module) -> None:
        """Keep the last data for the innermost module with a ``forward`` around theirs and the ``second`` one."""
        if self._entry is None:
            return
        detour, inner = Detour(self._entry.module, second), set(self._around(second))
        has_both = (module for module in self._around(detour.first) if module in inner)
        outer = next((module for module in has_both if type(module).forward is not nn.Module.forward), None)
        if outer is not None and outer not in self._detoured and self._works.get((outer, detour), True):
            self._detoured.add(outer)
            self._keep(replace(self._entry, module=outer), detour)

    def _around(self, module: nn.Module) -> Iterator[nn.Module]:
        while module in self._parents:
            yield (module := self._parents[module])

    def _keep(self, call: RecordedCall, detour: Detour | None) -> None:
        due = [] if call.is_stale else list(call.sources)
        while due:  # the nearest with norms: these have replaced the ones before them
            source = due.pop()
            self.calls.pop(source, None)
            due += () if self._layers_in.get(source.module) else source.sources[:1]
        self.calls[call] = detour
        for old in [other for other in self.calls if other.module is call.module][:-MINIBATCHES]:
            del self.calls[old]
        while len(self.calls) > 1 and sum(other.bytes for other in self.calls) > BYTES:
            del self.calls[next((other for other in self.calls if other.is_stale), next(iter(self.calls)))]

    # repeating

    def _repeat(self, calls: list[RecordedCall]) -> set[nn.Module]:
        """Returns the layers whose statistics now fit the weights."""
        exact = [call for call in calls if not call.is_stale and self._is_valid(call, self.calls[call])]
        self._counts.clear()
        for call in exact:
            call.repeat()
        fresh = set(self._counts)
        for layer in filter(fresh.__contains__, self.layers):  # they still normalise by the minibatch
            layer.momentum = 0.0
        for call in calls:
            if call.is_stale and not (fresh | self._frozen).issuperset(self._layers_in[call.module]):
                call.repeat()
        return fresh

    def _is_valid(self, call: RecordedCall, detour: Detour | None) -> bool:
        if detour is not None and (call.module, detour) not in self._works:
            inputs = self._trial = {}
            with contextlib.suppress(Exception):  # its ``forward`` may take anything
                call.repeat()
            self._trial, data = None, tensors_in(call.arguments)
            given = inputs.get(detour.first, [])
            is_same = len(given) == len(data) and all(map(torch.equal, given, data))
            self._works[call.module, detour] = is_same and detour.second in inputs
        return detour is None or self._works[call.module, detour]

    def _before_repetition(self, module: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Let a layer take the unweighted mean over its calls."""
        if self._trial is not None:
            self._trial.setdefault(module, tensors_in((args, kwargs)))
        elif _has_statistics(module) and module not in self._frozen and (module.momentum or not self._counts[module]):
            if not self._counts[module]:
                module.reset_running_stats()
            self._counts[module] += 1
            module.momentum = 1 / self._counts[module]

    @contextlib.contextmanager
    def _repeating(self, hooks: ModuleHooks) -> Iterator[None]:
        """Inside of ``with``, calls change only the statistics of the layers that they reach, and none on an error."""
        buffers = {name: buffer.clone() for name, buffer in self.model.named_buffers()}
        settings = [(layer, layer.momentum, layer.training) for layer in self.layers]
        devices = {buffer.device for buffer in buffers.values() if buffer.device.type == "cuda"}
        is_compiled = "torch._dynamo" in sys.modules  # each momentum would be compiled anew
        eager: Any = torch.compiler.set_stance("force_eager") if is_compiled else contextlib.nullcontext()
        new, hook = set[int](), self._before_repetition
        watched = self._called.union(self.layers)
        handles = [module.register_forward_pre_hook(hook, prepend=True, with_kwargs=True) for module in watched]
        try:
            with hooks.paused(), eager, torch.random.fork_rng(list(devices)), torch.no_grad():
                for layer in self.layers:
                    layer.training = layer not in self._frozen
                yield
            layers: list[Any] = list(self._counts)
            new = {id(t) for layer in layers for t in (layer.running_mean, layer.running_var)}
        finally:
            for handle in handles:
                handle.remove()
            for layer, momentum, training in settings:
                layer.momentum, layer.training = momentum, training
            with torch.no_grad():
                for name, buffer in self.model.named_buffers():
                    if id(buffer) not in new and name in buffers:
                        buffer.copy_(buffers[name])

    def _minibatches(self) -> list[int]:
        return [int(layer.num_batches_tracked) for layer in self.layers]

    def _warn_of_others(self, fresh: set[nn.Module]) -> None:
        """Say once which layers are trained, and not ``fresh``."""
        if self.misfit or self._tracked is None or fresh | self._frozen == set(self.layers):
            return
        counts = zip(self.layers, self._tracked, self._minibatches(), strict=True)
        used = {layer for layer, first, last in counts if last > first} - fresh - self._frozen
        trained = {layer for layer in used if all(p.requires_grad for p in layer.parameters())}
        if names := [name for name, module in self.model.named_modules() if module in trained]:
            self.misfit = UNREACHED.format(", ".join(names[:3]) + (" and others" if names[3:] else ""))
            self.log.warning(self.misfit)


def _has_statistics(module: nn.Module) -> bool:
    norm = isinstance(module, nn.modules.batchnorm._NormBase)
    return norm and bool(module.track_running_stats) and module.running_mean is not None


Policy = Literal["fresh", "average", "first", "own"]
RULES = ("average", "first")
"""The mean over all workers, for buffers of floating point; or the buffers of the worker with the lowest number."""


class BufferPolicy:
    """Applies the ``buffers`` argument of `Replica` to a ``module``, whenever that has got the global model."""

    def __init__(
        self, policy: Policy, module: nn.Module, frozen: FrozenState | None, rendezvous: Rendezvous, ranks: RankGroup
    ) -> None:
        """``frozen`` is None in a run of one worker, where "average" and "first" change nothing."""
        if policy in RULES and not ranks.whole:
            raise ValueError(
                f'buffers = {policy!r}: no rank has all buffers of a sharded model: choose "fresh" or "own"'
            )
        self.frozen, self.rendezvous, self.ranks = frozen, rendezvous, ranks
        self.statistics = [BatchNormStatistics(module, WORKER)] if policy == "fresh" else []
        self.exchange = BufferExchange(frozen, policy) if frozen is not None and policy in RULES else None

    def note_step(self) -> None:
        for statistics in self.statistics:
            statistics.note_step()

    def apply(self, worker: int, moved: bool) -> None:
        """Update the buffers after a pass, when the script's model holds the global model.

        Args:
            worker: The number of this worker.
            moved: Whether the global model differs from the worker's own parameters. If not, its statistics fit
                already.
        """
        for statistics in self.statistics if moved else ():
            statistics.recompute(lambda count: -self.ranks.maximum(-count))
        if self.exchange is not None:
            self.exchange.synchronize(self.rendezvous, worker, self.ranks)

    def follow_main(self, ask: Callable[[AskStatistics], Statistics]) -> bool:
        """At a helper, take the main worker's statistics of batch norm from the host. Returns whether it has them.

        A helper cannot recompute them, since it may have had no micro-batch for long.
        """
        return any(own.layers and BatchNormMerger(own.model).load(ask(AskStatistics()).data) for own in self.statistics)

    def close(self) -> None:
        """Stop recording, when the worker has left."""
        for statistics in self.statistics:
            statistics.close()


class BufferExchange:
    """Exchanges one worker's buffers with the host, by one of the `RULES`.

    They go over a separate connection. The host uses what each worker has sent last, so that none waits.
    """

    def __init__(self, frozen: FrozenState, rule: str) -> None:
        self.frozen, self.rule = frozen, rule
        self._changed = set[int]()  # entries that training has changed so far

    def synchronize(self, run: Rendezvous, worker: int, ranks: RankGroup) -> None:
        """Send the buffers that training changes, and replace them by those that the host returns.

        The first of the ``ranks`` does this for all. If the host cannot be reached, the buffers stay as they are, and
        a warning is logged.
        """
        replaced: list[int] = []
        if not ranks.rank:
            try:
                replaced = self._exchange(run, worker)
            except (LinkLost, Corrupt) as lost:
                WORKER.warning(f"worker {worker} keeps its own buffers after this pass: {lost}")
        for k in ranks.broadcast(replaced) if ranks.size > 1 else ():
            self.frozen.put(k, ranks.broadcast(self.frozen.bytes_of(k)))

    def _exchange(self, run: Rendezvous, worker: int) -> list[int]:
        """Exchange buffers with the host. Returns the entries that were replaced."""
        frozen = self.frozen
        for k, entry in enumerate(frozen.entries):
            eligible = entry.buffer and (self.rule == "first" or STATE_DTYPES[entry.dtype].is_floating_point)
            if eligible and k not in self._changed and frozen.has_changed(k):
                self._changed.add(k)
        if not self._changed:
            return []
        changed = sorted(self._changed)
        with connected(run, "the host", run.timeout) as host:
            host.entry_sizes = [entry.bytes for entry in frozen.entries]
            host.send(f.AskBuffers(worker, self.rule, changed))
            for k in changed:
                for offset, part in parts(frozen.bytes_of(k)):
                    host.send(f.StateTensor(k, offset=offset), part)
            replaced = host.receive(f.BufferAnswer, "the buffers of all workers")[0].entries
            receive_entries(host, frozen, replaced, confirm=False)
        return replaced
