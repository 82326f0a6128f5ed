"""Schedules of the automatic mode in which each minibatch has weights of its own: see `tests.system.ledger`."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from random import Random
from unittest import mock

import torch

import offbeat as ob
from offbeat.kernels.vector import dense
from offbeat.methods.added_moves import messages as flushing
from offbeat.runtime.protocol.accounts.minibatches import Lease
from offbeat.runtime.worker.driver import Driver
from offbeat.trace import Incident
from tests.support.world import ByteLink, Link, Process
from tests.system.ledger.accounts import BITS, SIZE, STRIDE, direction, loss_of
from tests.system.ledger.audit import FLUSHING, Audit, Step, messages_of

from .schedule import Run, small_blocks


class AccountedRun(Run):
    """A `Run` with the same disasters, whose scripts also evaluate and edit their models, and one card is bad."""

    has_equal_weights = False

    def __post_init__(self) -> None:
        self.kinds = ["automatic"]
        super().__post_init__()
        rng = self.habits = Random(f"{self.seed}, ledger")
        bits, seconds = rng.choice([32, 32, *BITS]), rng.choice([None, 2.0, 2.0, 5.0])
        self.method = ob.AddedMoves(ob.SGD(1.0), seconds=seconds, bits=bits, overlap=rng.choice([None, False, True]))
        self.is_lossy = bits not in (None, 32)  # all connections of this world are within a machine
        self.workers, self.moving = rng.randint(1, 4), rng.randint(10, 22)
        self.passes = rng.choice([0, 1, 2, 3])
        minibatches = self.moving + self.is_lossy * (rng.random() < 0.1) * 3 * FLUSHING * self.workers
        self.gradients = minibatches + -minibatches % max(1, self.passes)
        bound = None if self.passes else self.gradients
        self.config = replace(self.config, method=self.method, gradients=bound, workers=self.workers)
        self.in_blocks = rng.random() < 0.125
        self.world.link_class = ByteLink if self.in_blocks or rng.random() < 0.2 else Link
        self.chunk_failures = rng.choice([0, 1, 2, 3]) * self.in_blocks
        self.edits, self.evaluations = rng.choice([0.0, 0.0, 0.1]), rng.choice([0.0, 0.1])  # the chance in each step
        self.cheap_seconds = rng.choice([-1e9, flushing.CHEAP_SECONDS])  # as on a slow link, or as it is
        self.cards = Random(f"{self.seed}, cards")
        self.bad_card, self.garbage = self.workers - 1, self.cards.choice([0, 0, 1, 1, 9])  # updates that are to come
        self.steps: dict[tuple[int, int], Step] = {}

    def play(self) -> list[str]:
        link = mock.patch.multiple(flushing, CHEAP_SECONDS=self.cheap_seconds, CHEAP_SHARE=min(0, self.cheap_seconds))
        with link, small_blocks(STRIDE) if self.in_blocks else nullcontext():
            self._play()
            if self.host.state.over:
                x, messages = dense(self.host.state.mode.model.x()), messages_of(self.host.entries, self.is_lossy)
                for length in self.taken_over:  # a copy lacks what a codec had held back at the host, too
                    for message in messages[: len(messages_of(self.host.entries[:length], False))]:
                        message.is_cut = True
                self.audit = Audit(x, messages, self.steps, self.moving, self.is_lossy)
                self.violations += self.audit.violations()
                if (counted := len(self.audit.counted)) != (used := self.host.state.leases.used):
                    self.violations.append(f"the trace has {counted} minibatches, and {used} count as used")
        return self.violations

    def _x0(self) -> torch.Tensor:
        return torch.zeros(SIZE, dtype=torch.float64)

    def _garbage(self, worker: int) -> float:
        """What a worker's card adds to its next gradient. It goes wrong again only beside a sound one, since the host
        could not tell it from the run otherwise."""
        mode = self.host.state.mode
        screen = getattr(mode, "server", mode).inspector.screen
        is_first = not any(isinstance(e, Incident) and e.what == "diverged" for e in self.host.entries)
        may_fail = is_first or mode.is_suspect(worker)
        if worker != self.bad_card or not (self.garbage and may_fail and self.cards.random() < 0.3):
            return 0.0
        self.garbage, self.disasters = self.garbage - 1, self.disasters + 1
        is_known = screen._of_all()
        return self.cards.choice([1e6 if is_known else 1e30, 1e30, 1e300]) if is_first else 1e300

    def _step(self, driver: Driver, process: Process, lease: Lease) -> None:
        minibatch = lease.minibatch + lease.number * (self.gradients // max(1, self.passes))
        move, key = direction(minibatch, self.moving, torch.float64), (driver.terms.worker, minibatch)
        tempo = driver.node.method.tempo(driver.node.state)
        if self.habits.random() < self.edits and driver.accept_edit(driver.x + move, driver.x):
            self.steps[key], move = Step(1.0, True), 0 * move
        else:
            self.steps[key] = Step(tempo.lr_factor)
        driver.step(-move + self._garbage(driver.terms.worker), loss_of(minibatch))
        if self.habits.random() < self.evaluations:
            driver.master()
            driver.flush(is_read=self.habits.random() < 0.3)
            process.sleep(self.habits.uniform(0.0, 10.0))


def play(seed: int, log: Callable[[str], None] | None = None) -> list[str]:
    """Run the schedule of a seed, and return the violated guarantees."""
    return AccountedRun(seed, log).play()
