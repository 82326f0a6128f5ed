"""Reads a sample of a data set, which the run compares among its workers: see `offbeat.runtime.protocol.accounts.samples`."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import count, islice, takewhile
from typing import Any

from torch import Tensor
from torch.utils.data import DataLoader

from ...runtime.protocol.accounts.jobs import SUMS, Fingerprint
from ...runtime.protocol.accounts.samples import EXACT, ROUNDED, SINGLES, Column, Sample
from ...runtime.worker.fingerprints import digests_of, fields_of, fingerprint_of
from .generators import GeneratorStates, RandomSource, generators_of

FIELDS = 8
"""How many fields of an example are compared separately."""
NOISE = 4.0
"""The tolerance, as a multiple of the largest difference between two readings of an example."""
MAX_OWNERS = 256
"""How many objects inside of a data set are searched for random generators."""
MOST_DIGESTED, BLOCK = 1 << 14, 64
"""The most examples that the digests of a sample cover, and how many one digest does after the `SINGLES`."""
PATIENCE = 1.0
"""Seconds for the digests after the `SINGLES`."""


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
    columns: list[Column] = []
    with suppress(Exception), GeneratorStates(0, owners_of(data))():  # the script's own loop shows any error
        indices = _spread(len(data))
        singles = indices[:SINGLES]
        digested = [] if now is None else [index for index in indices for _ in range(2)]
        reader = _SampleReader(data, 2 * len(singles))
        readings = iter(DataLoader(data, None, sampler=2 * singles + digested, collate_fn=reader, **options))
        columns += _columns(list(islice(readings, 2 * len(singles))))
        if now is not None:
            columns += _digests(readings, now)
    return columns


class _SampleReader:
    """The ``collate_fn`` of a sample. It takes fingerprints of the ``first`` examples of the ``data``, and digests of all
    others. Before each of those it seeds the random generators, so that random masks are the same on all machines."""

    def __init__(self, data: Any, first: int) -> None:
        self._data = data
        self._left = first
        self._generators: list[RandomSource] = []  # of the process that reads

    def __call__(self, example: Any) -> list[Fingerprint] | tuple[int, int]:
        self._left -= 1
        reading = _fingerprints(example) if self._left >= 0 else digests_of(example)
        if self._left == 0:
            self._generators = list(generators_of(owners_of(self._data)).values())
        for generator in self._generators:
            generator.seed(0)
        return reading


def _spread(length: int) -> list[int]:
    """Indices into data of this ``length``, in an order in which any first ones are spread over all of them."""
    stride = next(k for k in count(math.ceil(0.618 * length)) if math.gcd(k, length) == 1)
    return [k * stride % length for k in range(min(length, MOST_DIGESTED))]


def _digests(readings: Iterator[tuple[int, int]], now: Callable[[], float]) -> list[Column]:
    """Those of the `SINGLES`, and of as many more examples as there is time for. Each has two ``readings``. If these differ,
    there are none."""
    blocks = [block for _ in range(SINGLES) if (block := list(islice(readings, 2)))]
    end = now() + PATIENCE
    while block := list(takewhile(lambda _: now() < end, islice(readings, 2 * BLOCK))):
        if now() >= end:  # a faster machine would have more examples in this block
            break
        blocks.append(block)
        if block[::2] != block[1::2]:
            break
    if not blocks or any(block[::2] != block[1::2] for block in blocks):
        return []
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
