"""Gives each pass over the data the same order at all workers: the one that the main worker would draw alone.

An order is listed from given random states. `GeneratorStates` swaps those states into the generators from which a
sampler or a stream draws, and turns them into texts that a run can keep. An `Order` lists the minibatches with them,
and has a digest that the workers compare.

The *origin* of a pass is the states that the generators of its sampler have when it begins. The first worker at a pass
offers one, and all list the pass from the one that the run has. With shared steps, that is the main worker's, because
helpers wait for it. With whole steps, another worker may be first. It offers the states at which its last listing has
ended, which are the main worker's too unless the script draws other random numbers.

A listing draws from copies, so that any worker can repeat it at any time. The script's own generators then follow these
copies: when the pass begins, and when it ends.

In a run with ``--seed``, and in those of earlier releases, each pass is listed from the run's seed instead.

A script that skips the beginning of a pass continues an earlier run, and takes its origin from `PastOrigins`.
"""

import base64
import hashlib
import json
import operator
import os
import random
import sys
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..._base.files import replace_text, state_folder
from ..._base.json import dumps_note
from ...core.seeds import derive
from ...runtime.protocol.accounts.minibatches import MAIN, PassKey
from ...runtime.protocol.accounts.pass_table import SEEDED
from ...runtime.protocol.accounts.requests import AskOrigin, HostRequest, NoteText
from ...runtime.worker.driver import Driver
from ...runtime.worker.ranks import RankGroup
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


FOLDER = "OFFBEAT_ORDERS"
"""The environment variable that names another folder for the files of `PastOrigins`."""
MOST = 2000
"""How many such files are kept. Each has 3 to 10 kB."""
SLACK = 200
"""How many more a process writes before it deletes the oldest."""
DRAWN = 1 << 32
"""Seeds from here on are taken for those that torch draws if a script sets none."""


class Recalled(NamedTuple):
    """The origin that an earlier run has had for a pass, as `PastOrigins` has found it."""

    text: str
    is_certain: bool  # False: several runs match, or the script has set another seed since


class PastOrigins:
    """Keeps the origins of this user's recent passes on disk, for a script that resumes with ``shard(skip=)``.

    Such a script tells a new run only an epoch and a count. The order of that epoch cannot be derived from its seed,
    because dropout and evaluations may have drawn from the same generator, and many scripts set no seed.

    A file's name has four hashes: of the pass, the seeds, the script and the origin. An earlier run matches if it has
    had the same pass, and the same seeds or the same script. No method raises: a file that cannot be written or read
    counts as missing.
    """

    def __init__(self) -> None:
        self._written = 0

    def remember(self, subject: object, seeds: Mapping[str, int], text: str) -> None:
        """Keep the origin ``text``. The ``repr`` of ``subject`` names the pass, and ``seeds`` are those of its
        generators."""
        with suppress(OSError, RuntimeError):  # the latter: this user has no home
            folder = _folder()
            folder.mkdir(parents=True, exist_ok=True)
            replace_text(folder / "-".join(map(_hashed, (subject, seeds, _script(), text))), text)
            if self._written % SLACK == 0:
                for path in _newest_first(folder)[MOST:]:
                    path.unlink()
            self._written += 1

    def recall(self, subject: object, seeds: Mapping[str, int]) -> Recalled | None:
        """The origin of the newest among the runs that match best; None if none matches."""

        def match(path: Path) -> tuple[bool, bool]:
            _, its_seeds, its_script, _ = path.name.split("-")
            return its_seeds == _hashed(seeds), its_script == _hashed(_script())

        with suppress(OSError, RuntimeError, UnicodeError):
            paths = _newest_first(_folder(), _hashed(subject))
            has_seeds, has_script = max(map(match, paths), default=(False, False))
            if has_seeds or has_script:
                texts = [path.read_text("ascii") for path in paths if match(path) == (has_seeds, has_script)]
                is_unseeded = any(seed >= DRAWN for seed in seeds.values())
                return Recalled(texts[0], is_certain=len(set(texts)) == 1 and (has_seeds or is_unseeded))
        return None


def _folder() -> Path:
    if chosen := os.environ.get(FOLDER):
        return Path(chosen).expanduser()
    return state_folder() / "orders"


def _newest_first(folder: Path, subject: str = "") -> list[Path]:
    """Only files that `PastOrigins` has written, since the user may name a folder that has others."""
    part = "[0-9a-f]" * 16
    paths = folder.glob("-".join([subject or part, part, part, part]))
    return sorted(paths, key=lambda path: path.stat().st_mtime_ns, reverse=True)


def _script() -> str:
    return os.path.abspath(sys.argv[0] if sys.argv else "")


def _hashed(value: object) -> str:
    return hashlib.blake2b(repr(value).encode(), digest_size=8).hexdigest()


class Origin(NamedTuple):
    """The random states from which a pass is listed. Given these and the sampler, every worker gets the same order."""

    states: dict[str, str]  # by the name of a generator. Others start from the run's seed.
    draws_seed: bool = False  # whether a loader first draws the seed of its processes


class RunOrigins:
    """Agrees with the host on the origin of each pass, and keeps the script's own generators in step with it.

    Args:
        ask: Sends a request to the host, and returns the answer.
        warn: `HostClient.warn_host`.
    """

    def __init__(
        self,
        worker: Driver,
        ranks: RankGroup,
        ask: Callable[[HostRequest[NoteText]], NoteText],
        warn: Callable[[str, str], None],
    ) -> None:
        self.listed: dict[int, int] = {}
        """By series: the last pass that this process has begun with an origin."""
        self._worker = worker
        self._ranks = ranks
        self._ask = ask
        self._warn = warn
        self.is_main = worker.terms.worker == MAIN
        self._texts: dict[PassKey, str] = {}  # see `text`
        self._loaded: dict[PassKey, str] = {}  # see `load`
        self._ended: dict[str, str] = {}  # at another worker: the `GLOBAL` states after its last listing
        self._past = PastOrigins()
        self._tracked: dict[PassKey, tuple[object, dict[str, int]]] = {}  # see `track`
        self.recalled: PassKey | None = None
        """The pass for which `track` has found the one earlier run that it continues."""

    def seed(self, key: PassKey) -> int:
        """The seed of the generators for which the origin of a pass has no state."""
        return derive(self._worker.terms.seed, *key)

    def offer(self, sources: Mapping[str, RandomSource], names: Iterable[str], draws_seed: bool = False) -> Origin:
        """The origin that this worker would give a pass that begins now, and draws from the ``sources`` of these
        ``names``."""
        states = {name: self._ended.get(name) or sources[name].text() for name in sorted(names)}
        return Origin(*self._ranks.broadcast((states, draws_seed)))

    def agree(self, key: PassKey, offer: Origin, needs_earlier: bool = False, replaces: bool = False) -> Origin | None:
        """The run's origin of a pass, which becomes the ``offer`` if it has none.

        None: the run's seed decides. The flags are those of `AskOrigin`.
        """
        if self._worker.terms.seed:
            return None
        text = self._loaded.pop(key, "") or packed(offer)
        if not self._worker.left:
            text = self._ask(AskOrigin(*key, text, needs_earlier, replaces)).text or text
        self._texts = {other: kept for other, kept in self._texts.items() if other.number + 2 > key.number} | {
            key: text
        }
        origin = _parsed(text)
        if origin is not None and key in self._tracked:
            self._past.remember(*self._tracked[key], text)
        return origin

    def track(self, key: PassKey, subject: object, sources: Mapping[str, RandomSource], resumes: bool) -> None:
        """Remember the origin that a pass is about to get, for later runs with the same ``subject``. If the script
        ``resumes`` within it, first give its ``sources`` the states that they had when an earlier run began it."""
        seeds = {name: source.first_seed() for name, source in sources.items() if source.first_seed is not None}
        self._tracked = {key: ((key, subject), seeds)}
        if not resumes or self._worker.terms.seed or key in self._loaded or self.read(key) is not None:
            return
        found = self._ranks.broadcast(self._past.recall(*self._tracked[key]))
        if found is None:
            return
        recalled = Recalled(*found)
        with suppress(ValueError):  # a power cut may have damaged the file
            if (origin := _parsed(recalled.text)) is not None:
                self._start_from(origin, sources)
                self.recalled = key if recalled.is_certain else None

    def _start_from(self, origin: Origin, sources: Mapping[str, RandomSource]) -> None:
        """Make an ``origin`` this worker's next `offer`. Later passes then follow from it, as in the earlier run."""
        for name in origin.states.keys() & sources.keys():
            if name in GLOBAL and not self.is_main:
                self._ended[name] = origin.states[name]
            else:
                load(sources[name], name, origin.states[name])

    def text(self, key: PassKey) -> str:
        """The origin of a recent pass, for a checkpoint that is saved within it; empty if it has none."""
        return self._texts.get(key, "")

    def load(self, key: PassKey, text: str) -> None:
        """Offer the `text` of a checkpoint for its pass. Those of earlier releases have none, and the run's seed."""
        self._loaded[key] = text or SEEDED

    def read(self, key: PassKey) -> Origin | None:
        """The run's origin of a pass, if it has one."""
        return None if self._worker.terms.seed or self._worker.left else _parsed(self._ask(AskOrigin(*key)).text)

    def follow(
        self, sources: Mapping[str, RandomSource], before: dict[str, str], after: Mapping[str, str], is_own: bool
    ) -> None:
        """Advance the script's generators as a listing has advanced its copies, from ``before`` to ``after``.

        Then update ``before``. ``is_own``: the pass has this worker's origin.
        """
        self.tell_of_late(missing := after.keys() - before.keys())
        for name, state in after.items():
            if name in missing or name not in sources or state == before[name]:
                continue
            source = sources[name]
            if name in GLOBAL and not self.is_main:
                self._ended[name] = state
            elif (own := source.text()) == before[name] or not (is_own or name in GLOBAL):
                source.load(state)
            elif is_own:  # else the next pass would draw the same numbers again
                source.seed(derive(zlib.crc32(own.encode()), zlib.crc32(state.encode())))
                self.tell("its data and other code take turns to draw from one generator during a pass")
            before[name] = state

    def tell(self, cause: str) -> None:
        """In a run with shared steps, say that the order is not the script's own."""
        if self._promises_order:
            self._warn("order", f"the order of the data differs from that of the script alone, because {cause}")

    @property
    def _promises_order(self) -> bool:
        return self._worker.status.owns_run

    def tell_of_late(self, names: Iterable[str]) -> None:
        """`tell` of generators that the origin of a pass lacks, so that they have started from the run's seed."""
        for name in names:
            self.tell(f"its sampler begins to draw from the generator {name.split()[0]!r} only later in a pass")

    def tell_of_seed(self, unless: Callable[[], bool]) -> None:
        """`tell` that a pass was listed from the run's seed, ``unless`` its order does not depend on that."""
        if self._promises_order and not unless():
            seed = self._worker.terms.seed
            self.tell(
                f"--seed {seed} decides it" if seed else "an earlier release has begun the run, and its order stays"
            )


def _parsed(text: str) -> Origin | None:
    """Raises ``ValueError``: another machine may have written anything."""
    if text in ("", SEEDED):
        return None
    with suppress(ValueError):
        match unpacked(text):
            case [dict(states), bool(draws_seed)] if all(isinstance(state, str) for state in states.values()):
                return Origin(states, draws_seed)
    raise ValueError(
        f"the run has an order of the data that offbeat has not written ({text[:40]!r}): start another run"
    )
