"""The order of a pass over the data. All workers list it from the same seed, and compare a digest of its beginning."""

from __future__ import annotations

import hashlib
import random
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import islice
from typing import Any

import torch
from torch import Tensor

AHEAD = 64
"""Number of minibatches that are listed at once, and that a digest covers."""
COMPARED = 4096
"""Maximum number of examples that a digest covers."""
WINDOW = 1024
"""Number of listed minibatches that are kept. For an older one, the order is listed again."""


class GeneratorStates:
    """Random states that replace those of the process inside of ``with states():``.

    They are those of torch on the CPU, of Python's ``random``, of numpy, and of generators that ``owners`` have as
    attributes. All start from ``seed``, and each ``with`` continues where the last one ended. Afterwards the process
    has its own states again.
    """

    def __init__(self, seed: int, owners: Iterable[Any] = ()) -> None:
        self.seed, self.states = seed, list[Any]()
        self.sources: list[tuple[Callable[[], Any], Callable[[Any], Any], Callable[[int], Any]]] = []
        """How to get, set and seed each state."""
        torch_, python = torch.default_generator, random
        self.sources.append((torch_.get_state, torch_.set_state, torch_.manual_seed))
        self.sources.append((python.getstate, python.setstate, python.seed))
        if numpy := sys.modules.get("numpy"):
            self.sources.append((numpy.random.get_state, numpy.random.set_state, _32_bits(numpy.random.seed)))
        for value in (value for owner in owners for value in getattr(owner, "__dict__", {}).values()):
            if isinstance(value, torch.Generator):
                self.sources.append((value.get_state, value.set_state, value.manual_seed))
            elif isinstance(value, random.Random):
                self.sources.append((value.getstate, value.setstate, value.seed))
            elif numpy and isinstance(value, numpy.random.RandomState):
                self.sources.append((value.get_state, value.set_state, _32_bits(value.seed)))
            elif numpy and isinstance(value, numpy.random.Generator):
                self.sources.append(_bit_generator(value.bit_generator))

    @contextmanager
    def __call__(self) -> Iterator[None]:
        before = [get() for get, _, _ in self.sources]
        for i, (_, put, seed) in enumerate(self.sources):
            if self.states:
                put(self.states[i])
            else:
                seed(self.seed)
        try:
            yield
        finally:
            self.states = [get() for get, _, _ in self.sources]
            for (_, put, _), state in zip(self.sources, before, strict=True):
                put(state)


def _32_bits(seed: Callable[[int], Any]) -> Callable[[int], Any]:
    return lambda value: seed(value % 2**32)


def _bit_generator(bits: Any) -> tuple[Callable[[], Any], Callable[[Any], Any], Callable[[int], Any]]:
    def put(state: Any) -> None:
        bits.state = state

    return lambda: bits.state, put, lambda seed: put(type(bits)(seed).state)


class Order:
    """The minibatches of one pass, each a list of indices. They are listed when they are first needed."""

    def __init__(
        self, batches: Callable[[], Iterable[list[Any]]], seed: int, owners: list[Any], is_accumulated: bool = False
    ) -> None:
        """``batches()`` lists the pass from its beginning, with random numbers from ``seed``; ``owners`` as for
        `GeneratorStates`. ``is_accumulated``: each item is a list of the minibatches of one step."""
        self.batches, self.seed, self.owners, self.is_accumulated = batches, seed, owners, is_accumulated
        self.length: int | None = None
        """Minibatches in the pass; None until its end was listed."""
        self._restart()

    def _restart(self) -> None:
        self.generators = GeneratorStates(self.seed, self.owners)
        self.remaining: Iterator[list[Any]] | None = None
        self.window: deque[list[Any]] = deque()
        self.first = 0  # the index of the window's first minibatch

    def _extend(self) -> None:
        with self.generators():
            if self.remaining is None:
                self.remaining = iter(self.batches())
            more = list(islice(self.remaining, AHEAD))
        self.window.extend(more)
        if len(more) < AHEAD:
            self.length = self.first + len(self.window)
        while len(self.window) > WINDOW:
            self.window.popleft()
            self.first += 1

    def __getitem__(self, index: int) -> list[Any]:
        """The indices of a minibatch. Raises ``IndexError`` beyond the end of the pass."""
        if index < self.first:
            with preserved(self.owners):
                self._restart()
                while index >= self.first + len(self.window):
                    self._extend()
        while index >= self.first + len(self.window):
            if self.length is not None:
                raise IndexError(index)
            self._extend()
        return self.window[index - self.first]

    def count(self, most: int | None = None) -> int:
        """The number of minibatches, for which all are listed, unless there are more than ``most``."""
        while self.length is None and (most is None or self.first + len(self.window) <= most):
            self._extend()
        return self.first + len(self.window)

    def digest(self) -> str:
        """A hash of the examples of the first steps, however a worker divides them into minibatches."""
        if not self.window:
            self._extend()
        hashed, left = hashlib.blake2b(digest_size=12), COMPARED
        for item in islice(self.window, AHEAD):
            batch = [index for minibatch in item for index in minibatch] if self.is_accumulated else item
            hashed.update(repr([int(i) if hasattr(i, "__index__") else i for i in batch[:left]]).encode())
            left -= len(batch)
            if left <= 0:
                break
        return hashed.hexdigest()


@contextmanager
def preserved(owners: list[Any]) -> Iterator[None]:
    """Restore the attributes of samplers afterwards, including lists and arrays that some shuffle in place."""
    before = [(owner, {name: _copied(value) for name, value in vars(owner).items()}) for owner in owners]
    try:
        yield
    finally:
        for owner, values in before:
            vars(owner).update(values)


def _copied(value: Any) -> Any:
    if isinstance(value, list):
        return list(value)
    return value.copy() if type(value).__module__ == "numpy" and hasattr(value, "copy") else value


def digest(item: Any) -> str:
    """A hash of tensors, arrays and numbers in any structure."""
    hashed = hashlib.blake2b(digest_size=12)
    for part in _parts(item):
        hashed.update(part)
    return hashed.hexdigest()


def _parts(item: Any) -> Iterator[bytes]:
    """The bytes to hash. An object of an unknown class counts by its class and its simple attributes."""
    if isinstance(item, Tensor):
        yield repr((item.dtype, item.shape)).encode()
        if item.layout == torch.strided and not item.is_meta:
            yield (
                item.detach().cpu().contiguous().flatten().view(torch.uint8).numpy().tobytes() if item.numel() else b""
            )
    elif isinstance(item, str | bytes | int | float | complex | bool | type(None)):
        yield repr(item).encode()
    elif isinstance(item, Mapping):
        for key, value in item.items():
            yield repr(key).encode()
            yield from _parts(value)
    elif isinstance(item, list | tuple | set | frozenset):
        yield str(len(item)).encode()
        for value in item if isinstance(item, list | tuple) else ():
            yield from _parts(value)
    elif type(item).__module__ == "numpy" and hasattr(item, "tobytes"):
        yield repr((str(item.dtype), item.shape)).encode()
        yield item.tobytes()
    else:
        yield type(item).__qualname__.encode()
        for value in getattr(item, "__dict__", {}).values():
            if isinstance(value, Tensor | str | int | float):
                yield from _parts(value)
