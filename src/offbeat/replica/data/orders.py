"""Lists the order of a pass over the data from given random states, so that all workers get the same one.

`GeneratorStates` swaps those states into the generators from which a sampler or a stream draws, and turns them into
texts that a run can keep. An `Order` lists the minibatches with them, and has a digest that the workers compare.
"""

import base64
import hashlib
import json
import operator
import random
import sys
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch import Tensor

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


AHEAD = 64
"""Number of minibatches that are listed at once, and that a digest covers."""
COMPARED = 4096
"""Maximum number of examples that a digest covers."""
WINDOW = 1024
"""Number of listed minibatches that are kept. For an older one, the order is listed again."""


class Order:
    """The minibatches of one pass, each a list of indices, with access by number. They are listed on demand."""

    def __init__(
        self,
        batches: Callable[[], Iterable[list[Any]]],
        states: Callable[[], GeneratorStates],
        owners: list[Any],
        is_accumulated: bool = False,
    ) -> None:
        """Nothing is listed yet.

        Args:
            batches: Lists the pass from its beginning.
            states: Returns the random states with which such a listing begins.
            owners: The loader and its samplers, which a listing may change.
            is_accumulated: Whether each item is a list of the micro-batches of one step.
        """
        self.batches, self.states, self.owners, self.is_accumulated = batches, states, owners, is_accumulated
        self.length: int | None = None
        """Minibatches in the pass; None until its end was listed."""
        self.at_first: dict[str, str] = {}
        """`GeneratorStates.drawn` after the first minibatch."""
        self._before = SamplerState(owners)
        self._restart()

    def _restart(self) -> None:
        self.generators = self.states()
        self.remaining: Iterator[list[Any]] | None = None
        self.window: deque[list[Any]] = deque()
        self.first = 0  # the index of the window's first minibatch
        self._has_ended = False

    def _extend(self, count: int = AHEAD) -> None:
        with self.generators():
            if self.remaining is None:
                self.remaining = iter(self.batches())
            more = list(islice(self.remaining, count))
        self.window.extend(more)
        if len(more) < count:
            self.length = self.first + len(self.window)
            self._has_ended = True
        while len(self.window) > WINDOW:
            self.window.popleft()
            self.first += 1

    def begin(self) -> set[str]:
        """List the first minibatches. Returns the names of the generators from which they are drawn."""
        self._extend(1)
        self.at_first = self.generators.drawn()
        self._extend(AHEAD - 1)
        return set(self.generators.drawn())

    def drawn_by(self, count: int | None) -> dict[str, str]:
        """`GeneratorStates.drawn` after a loop over ``count`` minibatches; None: one that has come to the end."""
        while count is None and not self._has_ended:
            self._extend()
        if count is None or self.generators.drawn() == self.at_first:
            return self.generators.drawn()
        with preserved(self.owners), (states := self.states())():
            self._before.restore()
            deque(islice(self.batches(), count), maxlen=0)
        return states.drawn()

    def __getitem__(self, index: int) -> list[Any]:
        """The indices of a minibatch. Raises ``IndexError`` beyond the end of the pass."""
        if index < self.first:
            with preserved(self.owners):
                self._before.restore()
                self._restart()
                while index >= self.first + len(self.window):
                    self._extend()
        while index >= self.first + len(self.window):
            if self._has_ended:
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


class SamplerState:
    """A copy of the attributes of a loader and its samplers, so that listing an order can be undone.

    It includes the contents of lists and arrays, which some samplers shuffle in place. The data set is not copied.
    """

    def __init__(self, owners: list[Any]) -> None:
        data = getattr(owners[0], "dataset", None) if owners else None
        self._values = [(owner, dict(vars(owner))) for owner in owners]
        values = (value for _, attributes in self._values for value in attributes.values() if value is not data)
        self._contents = [(value, value.copy()) for value in values if isinstance(value, list) or _is_array(value)]

    def _changed(self) -> list[tuple[Any, Any]]:
        return [(value, content) for value, content in self._contents if not _is_same(value, content)]

    def has_changed(self) -> bool:
        """Whether a list or an array has other contents by now."""
        return bool(self._changed())

    def restore(self) -> None:
        """Undo all changes since then."""
        for value, content in self._changed():
            value[:] = content
        for owner, attributes in self._values:
            vars(owner).update(attributes)


def _is_array(value: Any) -> bool:
    return type(value).__module__ == "numpy" and getattr(value, "ndim", 0) > 0


def _is_same(a: Any, b: Any) -> bool:
    if isinstance(a, list):
        return len(a) == len(b) and all(map(operator.is_, a, b))
    return bool(a.tobytes() == b.tobytes())


@contextmanager
def preserved(owners: list[Any]) -> Iterator[None]:
    """Restore the `SamplerState` of samplers afterwards."""
    before = SamplerState(owners)
    try:
        yield
    finally:
        before.restore()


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
