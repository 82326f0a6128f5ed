"""Each minibatch that a run counts as used is in its model, with the weight that the law gives it, and no other is.

`tests.system.ledger` explains how, and has the commands that repeat a seed.
"""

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
from offbeat.parameter_server.worker import Worker
from offbeat.storage import snapshot
from tests.support import fake_device
from tests.support.runs import ForkServer, Processes, time_limit, wait_until
from tests.system.disaster import accounted
from tests.system.ledger import threads
from tests.system.ledger.accounts import SIZE, STRIDE
from tests.system.ledger.audit import Fault
from tests.system.ledger.plan import Plan
from tests.system.ledger.real import AccountedRun, fork_server_for, violations

pytestmark = [pytest.mark.quick, pytest.mark.sweep]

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
@pytest.mark.further
def test_the_ledger_holds_on_real_processes(machine: Machine, seed: int) -> None:
    plan = Plan.drawn(seed)
    assert not violations(machine(plan), plan), plan


@pytest.mark.parametrize("seed", cases(list(range(12)), range(100)))
@pytest.mark.further
def test_the_ledger_holds_whatever_happens_in_a_script(tmp_path: Path, seed: int) -> None:
    plan = Plan.drawn_for_threads(seed)
    if plan.device == "fake" and not fake_device.AVAILABLE:
        pytest.skip(fake_device.WHY_NOT)
    with time_limit():
        assert not threads.violations(plan, tmp_path), plan


@pytest.mark.parametrize("first", cases([0], range(0, 50 * CHUNK, CHUNK)))
@pytest.mark.further
def test_the_ledger_holds_in_disasters(first: int) -> None:
    assert not {seed: found for seed in range(first, first + CHUNK) if (found := accounted.play(seed))}


# the ends of runs and of stays


@pytest.mark.parametrize("in_blocks", cases([False], range(2)))
def test_a_compressed_run_has_its_last_round_in_the_model(machine: Machine, in_blocks: int) -> None:
    plan = Plan(bits=0.31, seconds=30.0, in_blocks=bool(in_blocks))
    audit = AccountedRun(machine(plan), plan).play()
    assert not audit.violations()
    assert audit.weights[:, : plan.moving].unique().tolist() == [1.0]


def test_the_round_of_a_lone_worker_counts_if_another_one_joins_during_it(machine: Machine) -> None:
    plan = Plan(workers=2, late=(1,), seconds=0.3)
    run = AccountedRun(machine(plan), plan)
    run.gate.allow(10, [0])
    wait_until(lambda: run.gate.passed() == 10, "the steps of the first worker")
    run.join()
    run.gate.allow(5, [1])
    wait_until(lambda: run.gate.passed() == 15, "the steps of the second worker")
    assert not run.play().violations()


@pytest.mark.matrix(shown="system/test_ledger.py::test_the_ledger_holds_on_real_processes")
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
    assert not run.play().violations()


@pytest.mark.matrix(shown="system/test_ledger.py::test_the_ledger_holds_on_real_processes")
def test_a_host_that_dies_before_its_first_snapshot_is_due_has_each_minibatch_once(machine: Machine) -> None:
    plan = Plan(in_blocks=True, every=1000.0)
    run = AccountedRun(machine(plan), plan)
    run.gate.allow(10, [0])
    wait_until(lambda: run.gate.passed() == 10, "ten steps")
    wait_until(lambda: snapshot.list_snapshots(run.folder / "snapshots"), "the snapshot of the first model")
    os.kill(run.pid("server"), signal.SIGKILL)
    assert not run.play().violations()


@pytest.mark.parametrize("bits", [32, pytest.param(0.31, marks=pytest.mark.matrix)])
def test_the_steps_before_ctrl_c_are_in_the_model(machine: Machine, bits: float) -> None:
    plan = Plan(seconds=30.0, bits=bits)
    run = AccountedRun(machine(plan), plan)
    run.gate.allow(21, [0])
    wait_until(lambda: run.gate.passed() == 21, "20 steps")
    run.stop()
    audit = run.audit()
    assert not audit.violations()
    assert set(range(20)) <= set(audit.counted)


# the ledger can fail


def faults_in_dense_schedules() -> Iterator[Fault]:
    """The faults in schedules with several workers, and with small models and no code."""
    for seed in range(100):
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


@pytest.mark.further
def test_a_last_message_that_is_not_sent_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Worker, "send_last_messages", lambda worker: None)
    assert any("count as used" in violation for seed in range(8, 108) for violation in accounted.play(seed))
