"""Reads a few examples of a data set, and reduces them to a `Sample` that the host compares among the workers.

`offbeat.runtime.protocol.accounts.samples` describes that comparison.
"""

import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import count, islice
from typing import Any, NamedTuple

from torch import Tensor
from torch.utils.data import DataLoader

from ...runtime.protocol.accounts.jobs import SUMS, Fingerprint
from ...runtime.protocol.accounts.samples import EXACT, ROUNDED, SINGLES, Column, Sample
from ...runtime.worker.fingerprints import digests_of, fields_of, fingerprint_of
from .orders import GeneratorStates, RandomSource, generators_of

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
