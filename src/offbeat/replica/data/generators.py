"""The random generators from which samplers and streams draw, and their states as texts that a run can keep."""

import base64
import json
import random
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from ..._base.json import dumps_note
from ...tensors.tensor_bytes import view

GLOBAL = "torch", "random", "numpy"
"""The names of the process's own generators. That of torch is the CPU's."""
MOST_BYTES = 1 << 22
"""The most that `unpacked` reads."""


class RandomSource(NamedTuple):
    """One interface to a random generator of torch, Python or numpy.

    ``put`` sets a state that ``get`` has returned, also after that has been through JSON.
    """

    get: Callable[[], Any]
    put: Callable[[Any], Any]
    seed: Callable[[int], Any]
    first_seed: Callable[[], int] | None = None  # returns the last seed that was set, which only torch keeps

    def text(self) -> str:
        """Its present state."""
        return _text(self.get())

    def load(self, text: str) -> None:
        """Continue from a `text`."""
        self.put(json.loads(text))


def generators_of(owners: Iterable[Any] = ()) -> dict[str, RandomSource]:
    """The `GLOBAL` generators, and those that ``owners`` have as attributes. Each has the same name at all workers."""
    found = {"torch": _of_torch(torch.default_generator), "random": _of_python(random)}
    if numpy := sys.modules.get("numpy"):
        found["numpy"] = _of_numpy(numpy.random)
    seen = {id(torch.default_generator)}
    for k, owner in enumerate(owners):
        for attribute, value in getattr(owner, "__dict__", {}).items():
            name = f"{attribute} {k}"
            if id(value) in seen:
                continue
            seen.add(id(value))
            if isinstance(value, torch.Generator):
                found[name] = _of_torch(value)
            elif isinstance(value, random.Random):
                found[name] = _of_python(value)
            elif numpy and isinstance(value, numpy.random.RandomState):
                found[name] = _of_numpy(value)
            elif numpy and isinstance(value, numpy.random.Generator):
                found[name] = _of_bits(value.bit_generator)
    return found


def _of_torch(generator: torch.Generator) -> RandomSource:
    def put(state: Any) -> None:
        generator.set_state(
            torch.frombuffer(bytearray.fromhex(state), dtype=torch.uint8) if type(state) is str else state
        )

    return RandomSource(generator.get_state, put, generator.manual_seed, generator.initial_seed)


def _of_python(generator: Any) -> RandomSource:
    return RandomSource(generator.getstate, lambda s: generator.setstate((s[0], tuple(s[1]), s[2])), generator.seed)


def _of_numpy(generator: Any) -> RandomSource:
    return RandomSource(generator.get_state, generator.set_state, lambda seed: generator.seed(seed % 2**32))


def _of_bits(bits: Any) -> RandomSource:
    def put(state: Any) -> None:
        bits.state = state

    return RandomSource(lambda: bits.state, put, lambda seed: put(type(bits)(seed).state))


def _text(state: Any) -> str:
    if isinstance(state, torch.Tensor):
        return f'"{view(state).hex()}"'
    return dumps_note(state, default=lambda array: array.tolist())


class GeneratorStates:
    """Random states that replace those of the `generators_of` some ``owners`` inside of ``with states():``.

    They start from the ``given`` texts, and the others from ``seed``. Each ``with`` continues where the last one ended.
    Afterwards the process has its own states again.
    """

    def __init__(self, seed: int, owners: Iterable[Any] = (), given: Mapping[str, str] | None = None) -> None:
        self.sources = generators_of(owners)
        self._states: dict[str, Any] = {}
        with self():
            for name, source in self.sources.items():
                source.seed(seed)
                if given and name in given:
                    load(source, name, given[name])
        self._first = self._texts()

    @contextmanager
    def __call__(self) -> Iterator[None]:
        before = {name: source.get() for name, source in self.sources.items()}
        for name, state in self._states.items():
            self.sources[name].put(state)
        try:
            yield
        finally:
            self._states = {name: source.get() for name, source in self.sources.items()}
            for name, state in before.items():
                self.sources[name].put(state)

    def drawn(self) -> dict[str, str]:
        """The present states of the generators from which numbers were drawn."""
        return {name: text for name, text in self._texts().items() if text != self._first[name]}

    def _texts(self) -> dict[str, str]:
        return {name: _text(state) for name, state in self._states.items()}


def load(source: RandomSource, name: str, text: str) -> None:
    """`RandomSource.load` of a text from elsewhere. Raises ``ValueError``."""
    try:
        source.load(text)
    except (ValueError, TypeError, LookupError, RuntimeError, OverflowError) as error:
        raise ValueError(
            f"the generator {name.split()[0]!r} does not take the state that the run has for it "
            f"({str(error)[:100]}): give all workers the same kind of generator, on the CPU"
        ) from None


def packed(value: object) -> str:
    """A short text for JSON data with the states of generators."""
    return base64.b64encode(zlib.compress(dumps_note(value).encode())).decode()


def unpacked(text: str) -> Any:
    """The reverse of `packed`. Raises ``ValueError``."""
    try:
        return json.loads(zlib.decompressobj().decompress(base64.b64decode(text), MOST_BYTES))
    except (zlib.error, RecursionError) as error:
        raise ValueError(str(error)) from None
