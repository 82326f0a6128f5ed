"""`DataComparison`: finds out whether this worker has the same data as the run, by sending samples to the host."""

import contextlib
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from ...core.method import ServerMethod
from ...runtime.protocol.accounts.minibatches import MAIN, Opening
from ...runtime.protocol.accounts.requests import AskMainPass, CheckIn, CompareData, HostRequest
from ...runtime.protocol.accounts.samples import EXACT
from ...runtime.rendezvous import OTHER_DATA_MARK, Rendezvous
from ...runtime.worker.driver import Driver
from ...runtime.worker.ranks import RankGroup
from .sources import DataSource

VERDICT = 10.0
"""Seconds for which a newcomer whose data are in doubt waits for the comparison, before it trains on them."""
SAMPLING = 0.005
"""The share of its time that the main worker may spend on further samples of the same data set."""
OTHER_DATA = (
    "its training data differ from those of worker 0, or are in another order. Only that worker's data count: this one can "
    "help in data parallel training, but not in local SGD"
)


@dataclass
class Sampled:
    """A data set of which this worker has sent a sample to the host."""

    data: Callable[[], object]  # a weak reference
    again: float | None  # from when another sample is cheap enough; None: the examples are random


class DataComparison:
    """Sends samples of a worker's data sets to the host, and fetches the main worker's passes for a helper.

    Args:
        request: Sends a request to the host, and returns the answer.
        warn: `HostClient.warn_host`.
        rendezvous: Says whether a restarted main worker may go on with other data, and where a guest keeps its copy of
            the run.
    """

    def __init__(
        self,
        worker: Driver,
        ranks: RankGroup,
        request: Callable[[HostRequest[Any]], Any],
        warn: Callable[[str, str], None],
        rendezvous: Rendezvous,
    ) -> None:
        self._worker = worker
        self._ranks = ranks
        self._request = request
        self._warn = warn
        self._is_main = worker.terms.worker == MAIN
        self._after_restart: Literal["warn", "stop", "accept"] = "accept" if rendezvous.data_may_differ else "stop"
        self._copy_to = rendezvous.copy_to
        self._may_differ = "examples" in rendezvous.may_differ and not self._is_main
        self._has_told = False
        self._sampled: dict[int, Sampled] = {}  # by `id`
        self._digested: dict[int | None, float] = {}  # by the length of a pass: see `_has_digests`

    def main_opening(self, own: Opening) -> Opening | None:
        """If this worker is to help in the pass of its ``own`` opening, wait for the main worker's, and return it."""
        if self._is_main or self._worker.left:
            return None
        main = self._request(AskMainPass(*own.key))
        opening: Opening | None = main.opening
        if opening is not None and not main.is_over:
            self._worker.status.has_other_data |= (own.length, own.order) != (opening.length, opening.order)
        return opening

    def begin(self, source: DataSource, opening: Opening, is_training: bool, may_help: bool) -> None:
        """Let the run compare the data of a pass, unless it has. Raises ``ValueError`` if it refuses them.

        The main worker samples its training data again in later passes. The run then knows whether they change, and so
        whether other data after a restart are a fault.
        """
        is_reference = self._is_main and is_training
        known = self._sampled.get(id(source.data))
        if known is not None and known.data() is source.data:
            is_due = is_reference and known.again is not None and self._worker.now() >= known.again
            if not self._ranks.any(is_due):
                return
        if not self._worker.status.has_other_data:
            self.send(source, opening, may_help, is_reference)

    def send(self, source: DataSource, opening: Opening, may_help: bool = False, is_reference: bool = False) -> None:
        """Send a sample of the data, and wait for a while if the run has doubts about it."""
        worker, began = self._worker, self._worker.now()
        has_digests = self._has_digests(source, began)
        is_exempt = isinstance(source.data, range) or self._may_differ
        sample = [] if is_exempt else self._ranks.broadcast(source.sample(worker.now if has_digests else None))
        is_repeatable = any(column.part == EXACT for column in sample)
        again = began + (worker.now() - began) / SAMPLING
        self._remember(source.data, again if is_repeatable else None)
        if has_digests:
            self._digested[source.length] = again
        if sample or (is_reference and self._after_restart == "accept"):  # a stream has none
            after_restart = self._after_restart if is_reference else "warn"
            answer = self._request(CompareData(opening, sample, may_help, after_restart))
            if is_reference:
                self._after_restart = "warn"
            end = worker.now() + VERDICT
            is_served = isinstance(worker.terms.method, ServerMethod)  # peers may wait for this one to get on
            while answer.bulletin.is_doubted and is_served and not self._ranks.any(worker.now() > end):
                worker.sleep(0.05)
                answer = self._request(CheckIn())
        worker.status.wants_sample = False

    def _has_digests(self, source: DataSource, now: float) -> bool:
        """Whether a sample is to have any. A script may make a new data set or a list for each pass, and that is short.
        Under a named method, a small difference between workers is no reason to refuse one."""
        is_cheap = now >= self._digested.get(source.length, now)
        return is_cheap and (self._is_main or self._worker.is_clocked)

    def _remember(self, data: object, again: float | None) -> None:
        self._sampled = {key: known for key, known in self._sampled.items() if known.data() is not None}
        with contextlib.suppress(TypeError):  # a list has no weak references, and is quick to sample again
            self._sampled[id(data)] = Sampled(weakref.ref(data), again)

    def tell_of_other_data(self) -> None:
        """Warn once if this helper has other data. A mark in its copy of the run keeps it from taking over unasked."""
        if self._has_told or not self._worker.status.has_other_data:
            return
        self._has_told = True
        self._warn("other data", OTHER_DATA)
        if self._copy_to:
            with contextlib.suppress(OSError):  # the copy reports that itself
                Path(self._copy_to, OTHER_DATA_MARK).write_text(
                    f"This machine has helped, and {OTHER_DATA}.\n", "utf-8"
                )
