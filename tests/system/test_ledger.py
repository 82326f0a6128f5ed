"""Each minibatch that a run counts as used is in its model, with the weight that the law gives it, and no other is.

`tests.system.ledger` explains how, and has the commands that repeat a seed.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat.core.tree import leaves, rebuild
from offbeat.runtime.worker.worker import Worker
from tests.support.runs import ForkServer, Processes, time_limit, wait_until
from tests.system.disaster import accounted
from tests.system.disaster.schedule import unmeasured
from tests.system.ledger.accounts import SIZE, STRIDE
from tests.system.ledger.audit import Audit, Fault
from tests.system.ledger.real import AccountedRun, Plan, fork_server_for, violations

CHUNK = 12
Machine = Callable[[Plan], Processes]


def cases(quick: list[int], values: range) -> list[Any]:
    """All ``values``, of which only the ``quick`` ones are not in the matrix."""
    return [value if value in quick else pytest.param(value, marks=pytest.mark.matrix) for value in values]


@pytest.fixture(scope="module")
def forks(fork_server: ForkServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[bool], ForkServer]]:
    """Returns the fork server for a `Plan.in_blocks`."""
    with ExitStack() as stack:
        second = cache(lambda: stack.enter_context(closing(fork_server_for(tmp_path_factory.mktemp("blocks"), True))))
        yield lambda in_blocks: second() if in_blocks else fork_server


@pytest.fixture
def machine(forks: Callable[[bool], ForkServer], tmp_path: Path) -> Iterator[Machine]:
    """Returns the `Processes` for a plan. Those that still run after the test are killed."""
    with ExitStack() as stack, time_limit():

        def processes(plan: Plan) -> Processes:
            made = Processes(forks(plan.in_blocks), tmp_path)
            stack.callback(made.kill_all)
            return made

        yield processes


@pytest.mark.parametrize("seed", cases([1, 2], range(24)))
def test_the_ledger_holds_on_real_processes(machine: Machine, seed: int) -> None:
    plan = Plan.drawn(seed)
    assert not violations(machine(plan), plan), plan


@pytest.mark.parametrize("first", cases([0], range(0, 50 * CHUNK, CHUNK)))
def test_the_ledger_holds_in_disasters(first: int) -> None:
    assert not {seed: found for seed in range(first, first + CHUNK) if (found := accounted.play(seed))}


# faults that the automatic mode has


class Found(Exception):
    """The ledger shows the fault that a test is about."""


def known_fault(reason: str) -> pytest.MarkDecorator:
    return pytest.mark.xfail(strict=True, raises=Found, reason=reason)


def require_no_fault(audit: Audit, fault: Fault) -> None:
    assert not audit.violations(known=frozenset({fault}))
    if found := audit.violations(known=frozenset()):
        raise Found(*found)


@known_fault("what a code has held back waits for a round that never comes")
def test_a_compressed_run_has_its_last_round_in_the_model(machine: Machine) -> None:
    plan = Plan(bits=0.31, seconds=30.0)
    require_no_fault(AccountedRun(machine(plan), plan).play(), Fault.HELD_BACK)


@known_fault("a lone worker sends its model, and the server drops it if another worker has ended a round since")
def test_the_round_of_a_lone_worker_counts_if_another_one_joins_during_it(machine: Machine) -> None:
    plan = Plan(workers=2, late=(1,), seconds=0.3)
    run = AccountedRun(machine(plan), plan)
    run.gate.allow(10, [0])
    wait_until(lambda: run.gate.passed() == 10, "the steps of the first worker")
    run.join()
    run.gate.allow(5, [1])
    wait_until(lambda: run.gate.passed() == 15, "the steps of the second worker")
    require_no_fault(run.play(), Fault.LONE_ROUND)


@pytest.mark.matrix(shown="system/test_ledger.py::test_the_ledger_holds_on_real_processes")
@known_fault("a lone worker sends its model, which replaces the move of a worker that has come and gone since")
def test_the_round_of_a_lone_worker_keeps_the_move_of_a_visitor(machine: Machine) -> None:
    plan = Plan(workers=2, late=(1,), seconds=30.0)
    run = AccountedRun(machine(plan), plan)
    run.gate.allow(10, [0])
    wait_until(lambda: run.gate.passed() == 10, "the steps of the first worker")
    run.join()
    run.gate.allow(1, [1])
    wait_until(lambda: run.gradient_counts()[1], "a message of the second worker")
    (run.processes.folder / "join-1").unlink()
    os.kill(run.pid("script", "1"), signal.SIGKILL)
    run.wait_for("worker 1 is lost")
    run.gate.open()
    run.wait_for("worker 0 has left")
    (run.processes.folder / "join-1").touch()
    require_no_fault(run.play(), Fault.OVERWRITTEN)


@pytest.mark.matrix(shown="system/test_ledger.py::test_the_ledger_holds_on_real_processes")
@known_fault("a host without a snapshot begins with the present blocks of a worker, and repeats their minibatches")
def test_a_run_that_begins_anew_has_each_minibatch_once(machine: Machine) -> None:
    plan = Plan(in_blocks=True, every=1000.0)
    run = AccountedRun(machine(plan), plan)
    run.gate.allow(10, [0])
    wait_until(lambda: run.gate.passed() == 10, "ten steps")
    os.kill(run.pid("server"), signal.SIGKILL)
    if found := run.play().violations(known=frozenset()):
        raise Found(*found)


@known_fault("a worker that gets SIGTERM does not send its round, and is cut off before that ends")
def test_the_steps_before_ctrl_c_are_in_the_model(machine: Machine) -> None:
    plan = Plan(seconds=30.0)
    processes = machine(plan)
    processes.environment["OFFBEAT_GRACE"] = "4"
    run = AccountedRun(processes, plan)
    run.gate.allow(21, [0])
    wait_until(lambda: run.gate.passed() == 21, "20 steps")
    run.stop()
    audit = run.audit()
    assert not audit.violations(known=frozenset())
    if missing := set(range(20)) - set(audit.counted):
        raise Found(f"the model lacks the minibatches {sorted(missing)}")


# the ledger can fail


def faults_in_dense_schedules() -> Iterator[Fault]:
    """The faults in schedules with several workers, and with small models and no code."""
    for seed in range(100):
        with unmeasured():
            run = accounted.AccountedRun(seed)
            if run.workers > 1 and not (run.is_lossy or run.in_blocks):
                run.play()
                yield from run.audit.findings()


@pytest.mark.parametrize(
    ("change", "fault"),
    [
        (lambda move: torch.cat((move[:-STRIDE], 0 * move[-STRIDE:])), Fault.TORN),
        (lambda move: 2 * move, Fault.WEIGHT),
        (lambda move: 0.99 * move, Fault.WEIGHT),
        (lambda move: 0 * move, Fault.WEIGHT),
        (lambda move: move + move.roll(STRIDE // 2), Fault.UNCOUNTED),
    ],
    ids=["its end is lost", "twice", "a hundredth is lost", "dropped", "with other weights"],
)
def test_a_wrong_merge_is_found(
    monkeypatch: pytest.MonkeyPatch, change: Callable[[Tensor], Tensor], fault: Fault
) -> None:
    serve = ob.AddedMoves.serve

    def faulty(method: ob.AddedMoves, s: Any, own: Any, msg: Any) -> Any:
        return serve(method, s, own, rebuild(msg, [change(t) if t.shape == (SIZE,) else t for t in leaves(msg)]))

    monkeypatch.setattr(ob.AddedMoves, "serve", faulty)
    assert fault in faults_in_dense_schedules()


def test_a_last_message_that_is_not_sent_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Worker, "_hand_in", lambda worker: None)
    assert any("count as used" in violation for seed in range(100) for violation in accounted.play(seed))
