"""Divides an evaluation among the workers.

A helper runs none of the script's evaluation loop. For each batch it only makes one `EvaluationCall`, which is a
forward pass or a function that an integration has named. The main worker runs all code around that call, and gets its
result from the helper. So logs, metrics, lists and files are the same as without helpers.

The main worker reads a *window* of batches ahead. It evaluates them from the front, in their order, while helpers get
jobs from the back, and so they meet wherever their speeds put them. It never waits: it computes any result that has not
come. The loader's last batch is never read ahead, since libraries end their loops by it.

A helper's first job ends with the call that the main worker began with, and its results count only if both get the same
for that. This also rules out calls that draw random numbers, or depend on earlier ones.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial, wraps
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ...core.tiles import Bits
from ...runtime.protocol.accounts.jobs import FIRST_EVALUATION, MOST_PACKED, HelperJob
from ...runtime.protocol.accounts.minibatches import Lease
from ..auditor import COARSE, ROUNDING
from ..dealer import Dealer
from ..measures import PACKED_PER_SECOND
from ..plan import MAIN
from ..worker.leading import LeaderEngine
from ..worker.participant import SharingParticipant
from .arrivals import has_compiled
from .cuts import mapped
from .interface import Script
from .packing import DTYPES, CannotTravel, Destination, KnownClasses, half_of, pack, unpack
from .state import StateWatch, batch_norms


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


WINDOW, WINDOW_BYTES = 256, 1 << 26
"""The most batches in a window, and the most bytes of their calls and results."""
LOADING = 0.25
"""A window ends when reading it has taken this fraction of the time that evaluating its batches will take."""
QUEUED = 2
"""The number of jobs that a helper has at a time. The main worker can give out another only between two of its own
batches."""
LEAST_SAVING = 0.1
"""The share of an evaluation's time that helpers must promise to save."""
DIFFERS = (
    "worker {} gets another result for a batch of an evaluation, so it takes no part in that. Look for random numbers, and "
    "for state that the evaluation reads or changes"
)


class EvaluationJobs:
    """Sends the jobs of evaluations to helpers, and hands each answer to the evaluation that has asked for it.

    These jobs belong to no step, so the ``dealer`` does not know them. Their numbers begin at `FIRST_EVALUATION`, by
    which the main worker's loop recognizes their answers. ``publish`` takes an engine, an audience and a codec, and
    publishes the present weights of the ``script``. Only the script's thread calls this object.
    """

    def __init__(
        self,
        participant: SharingParticipant,
        script: Script,
        dealer: Dealer,
        publish: Callable[[LeaderEngine, Sequence[int], Bits], None],
    ) -> None:
        self.dealer = dealer
        self.has_given = False
        """Whether any such job was given out so far."""
        self._participant = participant
        self._script = script
        self._publish = publish
        self._lease: Lease | None = None
        self._number = FIRST_EVALUATION  # of the next job
        self._awaited: dict[tuple[int, int], Callable[[list[bytes]], None]] = {}  # by helper and job number

    def note_lease(self, lease: Lease) -> None:
        """Record the ``lease`` of the latest step. A job must name one, even if it belongs to no step."""
        self._lease = lease

    def drop_awaited(self) -> None:
        """Ignore the answers that are still to come, because another evaluation begins."""
        self._awaited.clear()

    def seconds_to_update(self, helpers: Sequence[int]) -> float:
        """Return the seconds that it takes to send these ``helpers`` the exact weights, or inf if that is impossible.

        Weights that a script loads only for its evaluation, such as an average, are not the run's, and so cannot be
        published.
        """
        engine, unsent = self._participant.leading, self._participant.worker.reporter.unsent
        if engine is None or not (unsent or engine.has_published(self._script.weights.tensors)):
            return math.inf
        if engine.bits is Bits.DENSE and not unsent:
            return 0.0
        return self.dealer.seconds_to_send(self._participant.packers.weight_deltas.bytes(Bits.DENSE), helpers)

    def give_out(self, helper: int, packed: bytes, answer: Callable[[list[bytes]], None]) -> None:
        """Send a ``helper`` the exact weights and a job with the ``packed`` calls. `deliver` later passes the results
        to ``answer``, or an empty list if the job was dropped."""
        with self._script.driving():
            engine = self._participant.leading
            if engine is not None and (self._participant.worker.reporter.unsent or engine.bits is not Bits.DENSE):
                self._publish(engine, list(self.dealer.helpers), Bits.DENSE)
            if engine is not None and not engine.is_closed and self._lease is not None:
                job = HelperJob(self._number, self._lease, self._script.position, [0], engine.version)
                self._number += 1
                self._awaited[helper, job.number], self.has_given = answer, True
                engine.give_out({helper: job}, packed)

    def deliver(self, helper: int, number: int, results: list[bytes]) -> None:
        """Pass on the ``results`` of a helper's job with this ``number``, if they are still awaited."""
        if (answer := self._awaited.pop((helper, number), None)) is not None:
            answer(results)


class OwnCall(NamedTuple):
    """The first call of an evaluation, as the main worker has made it. Its time and its sizes show whether dividing
    pays, and each helper repeats it as a check."""

    call: EvaluationCall
    result: Any
    seconds: float
    call_bytes: int
    result_bytes: int
    destination: Destination
    limit: float  # by which rounding may change the result


@dataclass
class Assistant:
    """The state of a helper that takes part in one evaluation."""

    slowness: float
    """Its time for a batch, with the transfers, divided by the main worker's."""
    is_checked: bool = False
    """Whether it has reproduced the result of the first call."""
    jobs: list[list[int]] = field(default_factory=list)
    """The indices of the batches in each of its unanswered jobs. -1 stands for the first call."""


class DividedEvaluation:
    """One pass of the main worker over the batches of an evaluation, of which helpers compute some.

    The script loops over `batches`. If an integration knows the call for a batch, it passes that to `answer`. Otherwise
    this object finds a forward pass by itself, and intercepts it. Only the script's thread calls it.

    Args:
        jobs: Sends the jobs to helpers.
        take_news: Processes the answers that have arrived.
        model: The model that is evaluated.
        warn: Takes the subject and the text of a warning.
        now: Returns the time.
    """

    def __init__(
        self,
        jobs: EvaluationJobs,
        take_news: Callable[[], None],
        model: nn.Module,
        warn: Callable[[str, str], None],
        now: Callable[[], float],
    ) -> None:
        self._jobs = jobs
        self._take_news = take_news
        self._model = model
        self._warn = warn
        self._now = now
        self._classes = KnownClasses()  # of the results
        self._own: OwnCall | None = None
        self._is_decided = False
        self._assistants: dict[int, Assistant] = {}
        self._index = 0  # of the batch that the script has
        self._calls: dict[int, EvaluationCall] = {}  # of the window, by batch
        self._results: dict[int, bytes] = {}
        self._back = 0  # the batches from here to the window's end are given out

    def batches(
        self, batches: Iterator[Any], count: int, call_of: Callable[[Any], EvaluationCall | None] | None = None
    ) -> Iterator[Any]:
        """Yield all ``batches`` in their order, and meanwhile give later ones to helpers.

        Args:
            batches: The evaluation's batches.
            count: How many of them the script takes at least.
            call_of: Returns the call that the script will make for a batch. Without it, the first batch is watched for
                a forward pass.
        """
        if call_of is not None:
            yield from self._read(batches, 0, count, call_of)
        elif count > 1 and not has_compiled():  # compiled code would see the search, and compile again
            forwards = ForwardCalls(self._model, self.answer)
            for batch in islice(batches, 1):
                with forwards.watching(batch):
                    yield batch
            with forwards.answering():
                yield from self._read(batches, 1, count, forwards.call_of)
        yield from batches

    def _read(
        self, batches: Iterator[Any], first: int, count: int, call_of: Callable[[Any], EvaluationCall | None]
    ) -> Iterator[Any]:
        """Yield the batches from the index ``first`` up to the one before the last, reading them a window at a time."""
        window: list[Any] = []
        for self._index in range(first, count - 1):
            if self._own is not None and not self._is_decided:
                self._choose_assistants(self._own, count - self._index)
            if not window and not (window := self._next_window(batches, count - 1 - self._index, call_of)):
                break
            self._deal()
            yield window.pop(0)
        self._calls, self._assistants, self._is_decided = {}, {}, True

    def _next_window(
        self, batches: Iterator[Any], most: int, call_of: Callable[[Any], EvaluationCall | None]
    ) -> list[Any]:
        """Read at ``most`` this many batches ahead, and note their calls. Without helpers, it reads only one."""
        if self._own is None or not self._assistants:
            return list(islice(batches, 1))
        own, began, window = self._own, self._now(), []
        for batch in islice(batches, min(most, WINDOW, 1 + WINDOW_BYTES // (own.call_bytes + own.result_bytes))):
            window.append(batch)
            if self._now() - began > own.seconds * (1 + LOADING * len(window)):
                break
        calls = enumerate(map(call_of, window), self._index)
        self._calls = {index: call for index, call in calls if call is not None}
        self._results, self._back = {}, self._index + len(window)
        return window

    def answer[T](self, call: EvaluationCall, compute: Callable[[], T]) -> T:
        """Return the result of a ``call`` for the present batch: a helper's if that has arrived, and otherwise that of
        ``compute``."""
        if self._own is None and not self._is_decided:
            return self._make_first(call, compute)
        expected, packed = self._calls.pop(self._index, None), self._results.pop(self._index, b"")
        if self._own is not None and packed and are_close(call, expected, 0.0):
            with suppress(CannotTravel, ValueError):
                (result,) = unpack(packed, self._classes, self._own.destination)
                return result  # type: ignore[no-any-return]
        return compute()

    def _make_first[T](self, call: EvaluationCall, compute: Callable[[], T]) -> T:
        """Make and time the first call. It keeps copies of the call and of its result, since the script may change
        both."""
        packed = self._packed(tuple(call))
        began, result = self._now(), compute()
        data = self._packed(result)  # which waits for the device
        seconds = self._now() - began
        self._is_decided = not (packed and data)
        if not self._is_decided:
            tensors = (leaf for leaf in leaves_by_path(result).values() if isinstance(leaf, Tensor))
            devices = [tensor.device for tensor in tensors if not tensor.is_cpu]
            destination = Destination(devices[0], moves_all=True) if devices else Destination()
            is_coarse = bool(devices or call.autocast or half_of(self._model))
            copies = (unpack(each, self._classes)[0] for each in (packed, data))
            sizes = len(packed), len(data)
            self._own = OwnCall(
                EvaluationCall(*next(copies)),
                next(copies),
                seconds,
                *sizes,
                destination,
                COARSE if is_coarse else ROUNDING,
            )
        return result

    def _packed(self, *items: Any) -> bytes:
        """Return the ``items`` as bytes, which are empty if they cannot be sent."""
        try:
            return pack(items, self._classes)
        except CannotTravel:
            return b""

    def _choose_assistants(self, own: OwnCall, count: int) -> None:
        """Choose the helpers that save time on ``count`` further batches, although weights, calls and results have to
        travel."""
        self._is_decided = True
        self._take_news()
        dealer, measures = self._jobs.dealer, self._jobs.dealer.measures
        helpers = [worker for worker in measures.timed if dealer.helpers[worker].is_planned]
        speeds, found = measures.speeds(helpers, dealer.coding, is_linear=True), {}
        for worker in helpers:
            times, link = measures.helpers[worker], measures.link
            down = max(len(helpers) * times.down.seconds(own.call_bytes), link.out.seconds(own.call_bytes))
            up = max(len(helpers) * times.up.seconds(own.result_bytes), link.back.seconds(own.result_bytes))
            travel = down + up + (own.call_bytes + own.result_bytes) / PACKED_PER_SECOND
            if travel < own.seconds:
                found[worker] = Assistant(speeds[worker].pace / speeds[MAIN].pace + travel / own.seconds)
        if found:
            alone, throughput = count * own.seconds, sum(1 / each.slowness for each in found.values())
            shared = alone - self._jobs.seconds_to_update(list(found)) - own.seconds
            self._assistants = found if shared * throughput / (1 + throughput) >= LEAST_SAVING * alone else {}

    def _deal(self) -> None:
        """Give helpers jobs from the back of the window. Each job has half of what its helper could compute before the
        main worker gets there."""
        if self._own is None or not self._assistants:
            return
        self._take_news()
        most = max(1, MOST_PACKED // 4 // max(self._own.call_bytes, self._own.result_bytes))
        for _ in range(QUEUED):
            for worker, each in list(self._assistants.items()):
                checks = [] if each.is_checked or each.jobs else [-1]
                unassigned = (self._back - self._index) / len(self._assistants)
                possible = (unassigned - each.slowness * sum(map(len, [*each.jobs, checks]))) / (1 + each.slowness)
                if len(each.jobs) < QUEUED and possible >= 1:
                    stop, self._back = self._back, self._back - min(math.ceil(possible / 2), most)
                    self._give(worker, self._own, [*filter(self._calls.__contains__, range(self._back, stop)), *checks])

    def _give(self, worker: int, own: OwnCall, indices: list[int]) -> None:
        """Send a helper the calls for the batches with these ``indices``, with the present batch norm statistics."""
        calls = [tuple(self._calls.get(index, own.call)) for index in indices]
        if packed := self._packed(batch_norm_buffers(self._model), calls):
            self._assistants[worker].jobs.append(indices)
            self._jobs.give_out(worker, packed, lambda results: self._take(worker, own, indices, results))

    def _take(self, worker: int, own: OwnCall, indices: list[int], results: list[bytes]) -> None:
        """Store a helper's ``results``. A helper that has sent none, or has failed its check, gets no more jobs."""
        if (assistant := self._assistants.get(worker)) is None:
            return
        assistant.jobs.remove(indices)
        found = dict(zip(indices, results, strict=False))
        if found.get(-1):
            with suppress(CannotTravel):
                assistant.is_checked = are_close([own.result], unpack(found[-1], self._classes), own.limit)
            if not assistant.is_checked:
                self._warn(f"evaluation {worker}", DIFFERS.format(worker))
        if assistant.is_checked and found:
            self._results |= found
        else:
            del self._assistants[worker]


class DividedLoader:
    """Wraps the loader of an evaluation, so that each loop over it is divided among the workers if that is possible.

    Args:
        loader: The script's loader.
        count: How many batches the script takes from it.
        divide: Returns a new `DividedEvaluation`, or None if the main worker is to evaluate alone.
        call_of: See `DividedEvaluation.batches`.
    """

    def __init__(
        self,
        loader: Any,
        count: int,
        divide: Callable[[], DividedEvaluation | None],
        call_of: Callable[[Any], EvaluationCall | None] | None = None,
    ) -> None:
        self.evaluation: DividedEvaluation | None = None
        """The evaluation of the latest loop, or None if that is not divided."""
        self._loader = loader
        self._count = count
        self._divide = divide
        self._call_of = call_of

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        self.evaluation = self._divide()
        batches: Iterator[Any] = iter(self._loader)
        return batches if self.evaluation is None else self.evaluation.batches(batches, self._count, self._call_of)
