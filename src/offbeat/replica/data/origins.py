"""Makes the order of each pass the one that the main worker's script would draw alone.

The *origin* of a pass is the states that the generators of its sampler have when it begins. The first worker at a pass
offers one, and all list the pass from the one that the run has. With shared steps, that is the main worker's, because
helpers wait for it. With whole steps, another worker may be first. It offers the states at which its last listing has
ended, which are the main worker's too unless the script draws other random numbers.

A listing draws from copies, so that any worker can repeat it at any time. The script's own generators then follow these
copies: when the pass begins, and when it ends.

In a run with ``--seed``, and in those of earlier releases, each pass is listed from the run's seed instead.

A script that skips the beginning of a pass continues an earlier run, and takes its origin from `PastOrigins`.
"""

import hashlib
import os
import sys
import zlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ..._base.files import replace_text, state_folder
from ...core.seeds import derive
from ...runtime.protocol.accounts.minibatches import MAIN, PassKey
from ...runtime.protocol.accounts.pass_table import SEEDED
from ...runtime.protocol.accounts.requests import AskOrigin, HostRequest, NoteText
from ...runtime.worker.driver import Driver
from ...runtime.worker.ranks import RankGroup
from .orders import GLOBAL, RandomSource, load, packed, unpacked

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
