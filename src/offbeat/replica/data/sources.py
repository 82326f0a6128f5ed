"""The data that `Replica.shard` can share among workers.

A `DataSource` lists the order of a pass as indices, and makes the minibatches for those indices that were leased to
this worker. A `DataLoader` keeps making minibatches in its own way: only its batch sampler is replaced by one that
yields the leased indices. Data without indices are a `StreamSource`.

A few examples of a data set are read and reduced to a `Sample`, which the host compares among the workers.
`offbeat.runtime.protocol.accounts.samples` describes that comparison.
"""

import math
import sys
import time
import weakref
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from contextlib import suppress
from copy import copy
from functools import partial
from itertools import count, islice
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, Sampler, Subset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from ..._base.porting import FROM_DDP
from ...runtime.protocol.accounts.jobs import SUMS, Fingerprint
from ...runtime.protocol.accounts.samples import EXACT, ROUNDED, SINGLES, Column, Sample
from ...runtime.worker.fingerprints import digests_of, fields_of, fingerprint_of
from ...runtime.worker.ranks import RankGroup
from .orders import GeneratorStates, Order, RandomSource, digest, generators_of

FIELDS = 8
"""How many fields of an example are compared separately."""
NOISE = 4.0
"""The tolerance, as a multiple of the largest difference between two readings of an example."""
MAX_OWNERS = 256
"""How many objects inside of a data set are searched for random generators."""
MOST_DIGESTED, BLOCK = 1 << 14, 64
"""The most examples that the digests of a sample cover, and how many one digest does after the `SINGLES`."""
PATIENCE = 0.5
"""Seconds for further digests after the `SINGLES`. None are begun if reading those has taken half of that."""


Digests = tuple[int, int]
"""See `digests_of`."""


class ExampleReading(NamedTuple):
    """What a sample keeps of one reading of an example."""

    digests: Digests
    fields: list[Fingerprint]  # only of the first two readings of the `SINGLES`


def sample_of(
    data: Any, loader: DataLoader[Any] | None = None, now: Callable[[], float] | None = time.perf_counter
) -> Sample:
    """A sample of the map-style ``data``; empty if they cannot be read by number. No random generator changes. It has
    digests only with a clock ``now``.

    If ``loader`` reads in other processes, so does this: a data set may open its files at the first example, and forked
    processes must not inherit them.
    """
    options: dict[str, Any] = {}
    if loader is not None and loader.num_workers:
        names = "worker_init_fn", "multiprocessing_context", "timeout"
        options = {"num_workers": 1} | {name: getattr(loader, name) for name in names}
    clock, columns = now or time.perf_counter, list[Column]()
    with suppress(Exception), GeneratorStates(0, owners_of(data))():  # the script's own loop shows any error
        indices = _spread(len(data))
        singles = indices[:SINGLES]
        further = [] if now is None else singles + [index for index in indices[SINGLES:] for _ in range(2)]
        reader = _SampleReader(data, len(singles))
        readings = iter(DataLoader(data, None, sampler=2 * singles + further, collate_fn=reader, **options))
        rows, began = [next(readings)], clock()
        rows += islice(readings, 2 * len(singles) - 1)
        columns += _columns([row.fields for row in rows])
        if now is not None:
            digests = [row.digests for row in rows]
            later = (reading.digests for reading in readings) if now() - began <= PATIENCE / 2 else None
            columns += _digests(digests[: len(singles)], digests[len(singles) :], later, now)
    return columns


class _SampleReader:
    """The ``collate_fn`` with which a sample is read. It reduces each example to an `ExampleReading`.

    A sample begins with two readings of a number of ``singles`` of the ``data``. After the first of these, the random
    generators are seeded before each example, so that random masks are the same on all machines.
    """

    def __init__(self, data: Any, singles: int) -> None:
        self._data = data
        self._singles = singles
        self._read = 0
        self._generators: list[RandomSource] = []  # of the process that reads

    def __call__(self, example: Any) -> ExampleReading:
        self._read += 1
        reading = ExampleReading(digests_of(example), _fingerprints(example) if self._read <= 2 * self._singles else [])
        if self._read == self._singles:
            self._generators = list(generators_of(owners_of(self._data)).values())
        for generator in self._generators:
            generator.seed(0)
        return reading


def _spread(length: int) -> list[int]:
    """Indices into data of this ``length``, in an order in which any first ones are spread over all of them."""
    stride = next(k for k in count(math.ceil(0.618 * length)) if math.gcd(k, length) == 1)
    return [k * stride % length for k in range(min(length, MOST_DIGESTED))]


def _digests(
    unseeded: list[Digests], seeded: list[Digests], later: Iterator[Digests] | None, now: Callable[[], float]
) -> list[Column]:
    """Those of the `SINGLES`, and of as many more examples as there is time for. There are none unless two readings
    agree.

    The ``later`` readings are a third one of the singles, and then two of each further example. None: they would be
    slow.
    """
    if seeded != (unseeded if later is None else list(islice(later, len(seeded)))):
        return []
    blocks, end = [[each] for each in seeded], now() + PATIENCE
    while later is not None and now() < end and (block := list(islice(later, 2 * BLOCK))):
        if block[::2] != block[1::2]:
            return []
        blocks.append(block)
    return [
        Column(part, 0.0, [float(digests_of([reading[k] for reading in block])[0]) for block in blocks])
        for k, part in enumerate((EXACT, ROUNDED))
    ]


def _fingerprints(example: Any) -> list[Fingerprint]:
    """One for each of the `FIELDS`, however many the example has."""
    fields = fields_of(example, FIELDS)
    return [fingerprint_of(field) for field in fields + [None] * (FIELDS - len(fields))]


def _columns(rows: Sequence[list[Fingerprint]]) -> list[Column]:
    """Turn the ``rows`` of two readings of the same examples into a column for each number of each field's fingerprint."""
    examples, columns = len(rows) // 2, []
    for part, prints in enumerate(zip(*rows, strict=True)):
        for hashes in [each.digest for each in prints], [each.files for each in prints]:
            is_random = None in hashes or hashes[:examples] != hashes[examples:]
            columns.append(
                Column(part, -1.0, []) if is_random else Column(part, 0.0, [float(h or 0) for h in hashes[:examples]])
            )
        rounding = max(each.tolerance for each in prints)
        for k in range(SUMS):
            first, second = ([each.sums[k] for each in half] for half in (prints[:examples], prints[examples:]))
            noise = max(abs(a - b) for a, b in zip(first, second, strict=True))
            columns.append(Column(part, NOISE * noise + rounding, first if rounding else []))
    return columns


def owners_of(data: Any) -> list[Any]:
    """``data`` and the objects inside of it, such as transforms, the outermost first."""
    found, seen = [data], {id(data)}
    for owner in found:
        for value in getattr(owner, "__dict__", {}).values():
            for one in value[:FIELDS] if type(value) in (list, tuple) else (value,):
                is_object = hasattr(one, "__dict__") and not isinstance(one, type | Tensor | type(sys))
                if is_object and id(one) not in seen and len(found) < MAX_OWNERS:
                    found.append(one)
                    seen.add(id(one))
    return found


WorkerInit = Callable[[int], None]
Clones = weakref.WeakKeyDictionary[Any, tuple[Any, "LeasedSampler"]]
"""The copy of each loader, with its `LeasedSampler`. Kept between passes, because it owns persistent processes."""
COPIED = "_offbeat_copied"
"""The attribute of such a copy with the loader's attributes at the last pass."""


class Batching(NamedTuple):
    """Describes a source whose order of examples can be cut into steps of any size, for a `ResizedPass`."""

    size: int  # examples in a step
    examples: int  # in a pass
    resized: Callable[[int], DataSource]  # the same order, in minibatches of another size
    step_of: Callable[[list[Any]], list[Any]]  # the item of the order for up to `size` examples; empty if it drops them


class DataSource(ABC):
    """Data with indices, so that a worker can make any minibatch without reading those before it."""

    name: str
    """The type of the data, for messages."""
    length: int | None
    """Minibatches in a pass; None if unknown before its end."""
    owners: list[Any]
    """Objects that may change while an order is listed: see `orders.preserved`."""
    data: Any
    """What the indices refer to."""

    @property
    def batching(self) -> Batching | None:
        """None if the size of its steps is fixed."""
        return None

    @property
    def joins_minibatches(self) -> bool:
        """Whether `load` makes one minibatch of the indices of several."""
        return False

    def sample(self, now: Callable[[], float] | None) -> Sample:
        """A sample of the `data`: see `sample_of`."""
        return sample_of(self.data, None, now)

    def reload(self, minibatches: list[Any], seed: int) -> list[Any] | None:
        """The ``minibatches`` with these indices, made with all random generators at a ``seed``. That changes neither
        the generators nor a `load` that is under way. None: the data cannot be read again."""
        with GeneratorStates(seed, owners_of(self.data))():
            return list(self.load(minibatches))

    @property
    def draws_seed(self) -> bool:
        """Whether a loop that begins now would draw a seed for a loader's processes, as a loader does even without any."""
        return False

    def set_seed_aside(self, is_as_alone: bool) -> None:
        """Let `load` draw that seed from a generator of its own, because `order` draws it from the script's. If it
        ``is_as_alone``, the two are equal."""
        return

    @abstractmethod
    def order(self, draws_seed: bool = False) -> Iterator[list[Any]]:
        """The indices of each minibatch of a pass. With ``draws_seed``, a loader's own draw comes first."""

    @abstractmethod
    def too_small(self, indices: list[Any]) -> bool:
        """Whether a minibatch has fewer examples than the worker has ranks, and is left out."""

    @abstractmethod
    def digest(self, order: Order) -> str:
        """Identifies the data and their ``order``, so that the run can refuse a worker with other ones."""

    @abstractmethod
    def load(self, leased: Iterable[list[Any]]) -> Iterator[Any]:
        """This rank's part of each minibatch whose indices ``leased`` yields."""


class SequenceSource(DataSource):
    """A sequence or map-style data set: each minibatch is one item for each rank."""

    kind = "sequence"

    def __init__(self, data: Any, ranks: RankGroup) -> None:
        self.data, self.ranks, self.name = data, ranks, type(data).__name__
        self.owners = []
        self.items = len(data) // ranks.size
        self.length = self.items
        if len(data) and not self.items:
            raise ValueError(
                f"shard: the {type(data).__name__} has {len(data)} items, and there are {ranks.size} ranks"
            )

    def order(self, draws_seed: bool = False) -> Iterator[list[Any]]:
        return ([i * self.ranks.size + self.ranks.rank] for i in range(self.items))

    def too_small(self, indices: list[Any]) -> bool:
        return False

    def digest(self, order: Order) -> str:
        with order.generators():
            return f"{self.kind} {digest(self.data[0]) if self.items else ''}"

    def load(self, leased: Iterable[list[Any]]) -> Iterator[Any]:
        return (self.data[i] for (i,) in leased) if self.items else iter(())


class LoaderSource(DataSource):
    """A `DataLoader` with a map-style data set: its own samplers make the minibatches."""

    kind = "loader"

    def __init__(
        self,
        loader: DataLoader[Any],
        ranks: RankGroup,
        clones: Clones,
        wrap_init: Callable[[WorkerInit | None], WorkerInit],
    ) -> None:
        """``wrap_init`` is applied to the ``worker_init_fn`` of the loader's copy."""
        self.loader, self.ranks, self.clones, self.wrap_init = loader, ranks, clones, wrap_init
        self.data = loader.dataset
        self._seeds: torch.Generator | None = None  # see `set_seed_aside`
        self.name, self.batched = type(loader).__name__, loader.batch_sampler is not None
        self.examples_each = 1 if self.batched else ranks.size  # examples that one draw of `sampler` stands for
        samplers: tuple[Any, Any] = loader.sampler, loader.batch_sampler
        self.sampler = samplers[self.batched]
        self.owners = [loader, *_nested_samplers(loader.sampler), *_nested_samplers(loader.batch_sampler)]
        if any(isinstance(owner, DistributedSampler) for owner in self.owners):
            raise ValueError(
                "the loader has a DistributedSampler: remove it, because the run already splits the data, and pass "
                f"shuffle=True in its place. {FROM_DDP if ranks.size == 1 else ''}".rstrip()
            )
        draws, self.most = _length(self.sampler), None
        if draws is None and type(loader).__iter__ is not DataLoader.__iter__:  # it may end an endless sampler's passes
            draws = self.most = _length(loader)
        self.length = None if draws is None else draws // self.examples_each
        if self.length == 0:
            examples = len(loader.dataset)  # type: ignore[arg-type]
            raise ValueError(f"the loader has no minibatch ({examples} examples): use a smaller batch size")

    @property
    def batching(self) -> Batching | None:
        batches = self.sampler
        if type(batches) is not BatchSampler or not isinstance(batches.sampler, Sized) or self.length is None:
            return None

        def resized(size: int) -> LoaderSource:
            other = copy(self)
            other.sampler = BatchSampler(batches.sampler, size, batches.drop_last)
            other.length = len(other.sampler)
            return other

        def step_of(examples: list[Any]) -> list[Any]:
            return [] if batches.drop_last and len(examples) < batches.batch_size else examples

        return Batching(batches.batch_size, len(batches.sampler), resized, step_of)

    @property
    def draws_seed(self) -> bool:
        return not (self.loader.persistent_workers and self.loader in self.clones)

    def set_seed_aside(self, is_as_alone: bool) -> None:
        own = self.loader.generator or torch.default_generator
        self._seeds = torch.Generator(own.device)
        if is_as_alone:
            self._seeds.set_state(own.get_state())
        else:
            self._seeds.manual_seed(int(torch.randint(1 << 62, (), device="cpu")))

    def _draws(self, draws_seed: bool) -> Iterator[Any]:
        """An iterator of the sampler, which is made as a `DataLoader` makes it."""
        draws = iter(self.sampler)
        if draws_seed:
            torch.empty((), dtype=torch.int64).random_(generator=self.loader.generator)
            draws = iter(self.sampler) if self.loader.num_workers else draws
        return islice(draws, self.most)

    def order(self, draws_seed: bool = False) -> Iterator[list[Any]]:
        if self.batched:
            return (list(batch) for batch in self._draws(draws_seed))
        size, indices = self.ranks.size, self._draws(draws_seed)
        groups = iter(lambda: list(islice(indices, size)), [])
        return (group[self.ranks.rank : self.ranks.rank + 1] for group in groups if len(group) == size)

    def too_small(self, indices: list[Any]) -> bool:
        return len(indices) * self.examples_each < self.ranks.size

    def digest(self, order: Order) -> str:
        data = self.data
        about = type(data).__qualname__, len(data) if isinstance(data, Sized) else None, self.batched, _chosen(data)
        return f"{self.kind} {order.digest()} {digest(about)}"

    @property
    def joins_minibatches(self) -> bool:
        return self.batched

    def sample(self, now: Callable[[], float] | None) -> Sample:
        return sample_of(self.data, self.loader, now)

    def reload(self, minibatches: list[Any], seed: int) -> list[Any] | None:
        sampler = LeasedSampler(self.sampler, self.most)
        clone = inner = self._copy(self.loader, sampler)
        while wrapped := [value for value in vars(inner).values() if isinstance(value, DataLoader)]:
            inner = wrapped[0]
        vars(inner).update(
            num_workers=min(1, inner.num_workers),  # see `sample_of`
            persistent_workers=False,
            generator=torch.Generator().manual_seed(seed),
            worker_init_fn=partial(_seed_process, inner.worker_init_fn, seed),
        )
        with GeneratorStates(seed, owners_of(self.data) + owners_of(inner.collate_fn))():
            return list(self._read(clone, sampler, minibatches))

    def load(self, leased: Iterable[list[Any]]) -> Iterator[Any]:
        clone, sampler = self.clones.get(self.loader) or (None, LeasedSampler(self.sampler, self.most))
        clone = self._copy(self.loader, sampler, clone)
        self.clones[self.loader] = clone, sampler
        return self._read(clone, sampler, leased)

    def _read(self, clone: Any, sampler: LeasedSampler, leased: Iterable[list[Any]]) -> Iterator[Any]:
        rank, size = self.ranks.rank, self.ranks.size
        sampler.leased = iter(indices[rank::size] if self.batched else indices[0] for indices in leased)
        if self.most is None:
            batches: Iterator[Any] = iter(clone)
            return batches
        kept = [name for name, it in vars(clone).items() if isinstance(it, _BaseDataLoaderIter) and name != "_iterator"]
        for name in kept:  # such a loader keeps one iterator for all passes, but that over the leases ends with each
            setattr(clone, name, DataLoader.__iter__(clone))
        return _until_stopped(clone)

    def _copy(self, loader: Any, sampler: LeasedSampler, clone: Any = None) -> Any:
        """A copy of the user's loader, of the same class and with the same attributes, that draws from ``sampler``.

        ``clone`` is that of the pass before, if any. It gets the attributes that the script has changed since. Others
        stay, because the clone may have changed them itself, as a loader does that counts its passes.
        """
        clone = object.__new__(type(loader)) if clone is None else clone
        attributes, now = vars(clone), dict(vars(loader))
        before = attributes.get(COPIED, {})
        changed = {name: value for name, value in now.items() if name not in before or before[name] is not value}
        iterator = attributes.get("_iterator")
        attributes.update(changed)
        attributes[COPIED] = now
        inner = [name for name, value in now.items() if isinstance(value, DataLoader)]
        for name in inner:  # the loader wraps another one, as those of accelerate do
            attributes[name] = self._copy(now[name], sampler, None if name in changed else attributes[name])
        if not inner:
            attributes["batch_sampler" if self.batched else "sampler"] = sampler
            attributes["worker_init_fn"] = self.wrap_init(loader.worker_init_fn)
            attributes["_iterator"] = iterator
            attributes["generator"] = self._seeds or loader.generator
        return clone


class LeasedSampler(Sampler[Any]):
    """Replaces a loader's sampler: yields the indices that were leased to this worker. All else is the ``original``
    sampler's."""

    def __init__(self, original: Any, most: int | None = None) -> None:
        """``most`` is the length of a pass, if the ``original`` has none."""
        self.original, self.most = original, most
        self.leased: Iterator[Any] = iter(())

    def __iter__(self) -> Iterator[Any]:
        return self.leased

    def __len__(self) -> int:
        return len(self.original) if self.most is None else self.most

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__["original"], name)


class AccumulatedSource(DataSource):
    """Groups another source's minibatches into lists of ``count``, for one step each. The last may have fewer."""

    def __init__(self, source: DataSource, count: int, most: int | None = None) -> None:
        """``most`` is the maximum number of minibatches of ``source`` in a pass."""
        self.source, self.count, self.most, self.owners, self.name = source, count, most, source.owners, source.name
        self.data = source.data
        self.length = None if source.length is None else math.ceil(min(source.length, most or math.inf) / count)

    @property
    def batching(self) -> Batching | None:
        if (inner := self.source.batching) is None:
            return None

        def step_of(examples: list[Any]) -> list[Any]:
            minibatches = (inner.step_of(examples[k : k + inner.size]) for k in range(0, len(examples), inner.size))
            return [indices for indices in minibatches if indices and not self.source.too_small(indices)]

        return inner._replace(size=self.count * inner.size, step_of=step_of)

    @property
    def draws_seed(self) -> bool:
        return self.source.draws_seed

    def set_seed_aside(self, is_as_alone: bool) -> None:
        self.source.set_seed_aside(is_as_alone)

    def order(self, draws_seed: bool = False) -> Iterator[list[Any]]:
        minibatches = self.source.order(draws_seed)
        whole = islice((indices for indices in minibatches if not self.source.too_small(indices)), self.most)
        return iter(lambda: list(islice(whole, self.count)), [])

    def too_small(self, indices: list[Any]) -> bool:
        return not indices

    def digest(self, order: Order) -> str:
        return self.source.digest(order)

    @property
    def joins_minibatches(self) -> bool:
        return self.source.joins_minibatches

    def sample(self, now: Callable[[], float] | None) -> Sample:
        return self.source.sample(now)

    def reload(self, minibatches: list[Any], seed: int) -> list[Any] | None:
        return self.source.reload(minibatches, seed)

    def load(self, leased: Iterable[list[Any]]) -> Iterator[list[Any]]:
        sizes, group = deque[int](), list[Any]()

        def minibatches() -> Iterator[Any]:
            for indices in leased:
                sizes.append(len(indices))
                yield from indices

        for minibatch in self.source.load(minibatches()):
            group.append(minibatch)
            if sizes and len(group) >= sizes[0]:
                sizes.popleft()
                yield group
                group = []


class StreamSource:
    """Data without indices, such as an ``IterableDataset``, which can only be read in order: see `leased_pass`."""

    kind = "stream"

    def __init__(self, items: Iterable[Any], accumulate: int | None, most: int | None = None) -> None:
        """``most`` is the maximum number of ``items`` in a pass. With ``accumulate`` they come in lists."""
        self.items, self.accumulate, self.most, self.name = items, accumulate, most, type(items).__name__
        if name := inner_loader(items):
            raise ValueError(
                f"shard: the loader is inside of a {type(items).__name__} (its {name}), where its minibatches "
                "cannot be shared: shard the loader itself, and wrap the result, as in tqdm(replica.shard(loader))"
            )

    def read(self, generators: GeneratorStates) -> Iterator[Any]:
        """All items, drawn with ``generators``."""
        with generators():
            items = islice(self.items, self.most)
        while True:
            with generators():
                group = list(islice(items, self.accumulate or 1))
            if not group:
                return
            yield group if self.accumulate else group[0]


def inner_loader(items: Any) -> str:
    """The attribute in which ``items`` wrap a ``DataLoader``; empty if they do not."""
    attributes = {} if isinstance(items, DataLoader) else getattr(items, "__dict__", {})
    return next((name for name, value in attributes.items() if isinstance(value, DataLoader)), "")


def _seed_process(initialize: WorkerInit, seed: int, worker: int) -> None:
    """Let a loader's process draw the numbers that the script's own one would draw from this ``seed``."""
    initialize(worker)
    for generator in generators_of().values():
        generator.seed(seed)


def _length(sized: Any) -> int | None:
    try:
        return len(sized)
    except TypeError, NotImplementedError:
        return None


def _until_stopped(loader: Iterable[Any]) -> Iterator[Any]:
    """The minibatches of a loader that does not expect its sampler to end."""
    try:
        yield from loader
    except RuntimeError as error:
        if not isinstance(error.__cause__, StopIteration):
            raise


def _chosen(data: Any) -> list[Any]:
    """The indices that each `Subset` in ``data`` has, the outermost first."""
    chosen = []
    while isinstance(data, Subset):
        with suppress(TypeError, ValueError):  # the indices are not numbers
            chosen.append(torch.as_tensor(data.indices))
        data = data.dataset
    return chosen


def _nested_samplers(sampler: Any) -> list[Any]:
    """``sampler`` and all samplers that it holds, directly or through others."""
    found, pending = list[Any](), [sampler]
    while pending:
        one = pending.pop()
        if not isinstance(one, type) and hasattr(one, "__dict__") and not any(one is other for other in found):
            found.append(one)
            pending += [v for name, v in vars(one).items() if isinstance(v, Sampler) or "sampler" in name.lower()]
    return found
