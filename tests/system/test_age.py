"""Nothing that a host or a worker keeps grows with the age of a run. The runs are on a virtual clock."""

import gc
from collections import Counter, deque
from dataclasses import replace
from typing import Any

import pytest

from offbeat.parameter_server import screen
from offbeat.runtime.protocol.accounts import dispatcher, pass_table, sums
from offbeat.runtime.protocol.accounts.minibatches import Lease
from offbeat.runtime.protocol.hosting import records, sessions
from offbeat.runtime.worker import lease_book
from offbeat.runtime.worker.driver import Driver
from tests.system.disaster.schedule import Run, Slope

CONTAINERS = list, dict, set, frozenset, tuple, deque
LENGTH, YOUNG, OLD = 6, 30, 90
"""Minibatches in a pass, and the passes after which a run is measured."""
WATCHED = 10
"""Passes that a measurement lasts."""


def sizes(root: Any) -> Counter[str]:
    """The number of items that each attribute of offbeat's objects holds, however deep."""
    found, seen, todo = Counter[str](), set(), [(root, "")]
    while todo:
        value, owner = todo.pop()
        if (key := (id(value), isinstance(value, CONTAINERS) and owner)) in seen:  # what two share counts for both
            continue
        seen.add(key)
        if isinstance(value, CONTAINERS):
            found[owner] += len(value)
            todo += [(each, owner) for each in gc.get_referents(value)]
        elif type(value).__module__.startswith("offbeat.") and hasattr(value, "__dict__"):
            todo += [(each, f"{type(value).__name__}.{name}") for name, each in vars(value).items()]
    return found


class AgingRun(Run):
    """A run of many short passes, in each of which a connection breaks, and in every fourth a process is restarted."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.workers, self.passes, self.gradients = 2, OLD + 2, (OLD + 2) * LENGTH
        self.config = replace(self.config, gradients=None, workers=2)
        self.in_blocks, self.chunk_failures, self.compilation, self.loses_disk = False, 0, 0.0, True
        self.measured = {YOUNG: Counter[str](), OLD: Counter[str]()}
        self._pass = 0

    def age(self) -> None:
        self._start_host(None)
        self.host._save = lambda: None
        for worker in range(2):
            self._start_worker(worker)
        assert self.world.run(lambda: self._pass >= OLD, 1e6, 10_000_000), self._status()

    def _step(self, driver: Driver, process: Any, lease: Lease) -> None:
        driver.step(*Slope().grad(driver.x, driver.terms.worker, driver.node.gradient))
        if not driver.terms.worker and lease.number > self._pass:
            self._pass = lease.number
            if (age := self._pass + WATCHED) in self.measured:
                self._watch(driver, age)
            self.world.at(self.world.now, self._cut)
            if not self._pass % 4:
                self.world.at(self.world.now, self.scripts[1].kill)
                self.world.at(self.world.now + 1.0, self._start_worker, 1)

    def _watch(self, driver: Driver, age: int) -> None:
        """Keep the largest sizes until pass ``age``. Each event counts, as some items stay briefly, like a held reply."""
        self.measured[age] |= sizes((self.host.state, driver, self.copies[0]))
        if self._pass < age:
            self.world.after(self.world.events + 1, lambda: self._watch(driver, age))


@pytest.mark.parametrize("kind", ["automatic", "averages"])
def test_nothing_grows_with_the_age_of_a_run(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # so that what is bounded is full in the young run
    monkeypatch.setattr(records, "KEPT_MARKS", 4)
    for module in dispatcher, sums, pass_table, lease_book, records, screen, sessions:
        monkeypatch.setattr(module, "KEPT", 4)
    monkeypatch.setattr("offbeat.auto.divergence.WINDOW", 4)
    run = AgingRun(1, kinds=[kind])
    run.age()
    young, old = run.measured[YOUNG], run.measured[OLD]
    assert min(young.total(), old.total()) > 100
    assert not {name: (young[name], size) for name, size in old.items() if size > 1.2 * young[name] + (OLD - YOUNG) / 8}
