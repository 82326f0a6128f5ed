"""Runs in which one worker computes garbage, or all diverge, on a virtual clock."""

import math
from collections import Counter

import pytest
import torch

import offbeat as ob
from offbeat.parameter_server.screen import KNOWN, STRIKES
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.host import HostState
from tests.support.census import use_small_blocks
from tests.support.virtual_runs import compute

from .test_real_runs import DATA, error, make, together


def garbage(replica: ob.Replica) -> None:
    replica.model.weight.grad.fill_(1e7)


def flipped_bit(replica: ob.Replica) -> None:
    replica.model.bias.data.fill_(3e36)


def not_a_number(replica: ob.Replica) -> None:
    replica.model.weight.grad.fill_(math.nan)


def train_until(replica: ob.Replica, is_over, before_step=lambda replica: None) -> None:
    """Train for at least two epochs, and end the run after the one in which ``is_over()`` has become true."""
    for epoch in replica.epochs(300):
        for x, y in replica.shard(DATA):
            loss = (replica.model(x) - y).square().mean()
            loss.backward()
            before_step(replica)
            replica.step(loss)
            compute(replica, 0.001)  # rounds go by the clock
        if epoch and is_over():
            replica.stop()
    replica.leave()


def texts(run, kind: str) -> list[str]:
    return [notice.text for notice in run.trace().notices if notice.what == kind]


def is_known(run, worker: int) -> bool:
    return worker in run.state.sessions and run.state.sessions[worker].visits > 2 * KNOWN


@pytest.mark.parametrize(
    ("fault", "method", "workers", "is_large"),
    [
        (garbage, None, 2, False),
        (flipped_bit, None, 2, False),
        (flipped_bit, None, 2, True),
        (flipped_bit, None, 1, True),
        (garbage, ob.AddedMoves(seconds=0.4), 2, False),  # further steps hide it
        (garbage, ob.ASGD(0.05), 2, False),
        (garbage, ob.DecoupledDiLoCo(ob.SGD(0.05), period=2, fragments=1), 2, True),
    ],
    ids=["garbage", "a bit", "a bit in blocks", "alone", "a long round", "gradients", "outer steps"],
)
def test_one_fault_reaches_no_model_and_loses_no_minibatch(clock, monkeypatch, fault, method, workers, is_large):
    if is_large:
        use_small_blocks(monkeypatch, 1)
    method = method or (ob.AddedMoves(seconds=0.02) if workers == 1 else None)  # else its rounds grow without end
    run, pending = clock.serve(RunConfig(method, workers=workers, beat=0.05)), [fault]

    def before_step(replica):
        if replica.id == workers - 1 and pending and is_known(run, replica.id):
            pending.pop()(replica)

    def is_over():
        return run.state.run.joins[workers - 1] > 1 and is_known(run, workers - 1)

    together(run, lambda worker: train_until(make(run, worker), is_over, before_step), workers)
    trace, (warning,) = run.trace(), [text for text in texts(run, "warning") if "has sent an update" in text]
    assert warning.startswith(f"worker {workers - 1} ")
    assert float(trace.column("loss").max()) < 100
    assert error(run.folder / "model.pt") < 0.5
    assert len(trace) == run.state.leases.used
    assert not run.state.leases.unused
    assert Counter(each.what for each in trace.incidents)["set aside"] == run.state.records.pilot.rollbacks == 0


@pytest.mark.parametrize("fault", [garbage, not_a_number])
def test_a_worker_that_keeps_going_wrong_is_sent_away_and_the_rate_stays(clock, fault):
    run, is_broken, is_gone = clock.serve(RunConfig(workers=2, beat=0.05, linger=0.1)), [], []

    def before_step(replica):
        if is_known(run, 1):
            is_broken.append(True)
        if is_broken:
            fault(replica)

    def work(worker):
        replica = make(run, worker)
        if not worker:
            return train_until(replica, lambda: is_gone)
        with pytest.raises(ValueError, match="It is sent away"):
            train_until(replica, lambda: False, before_step)
        replica.leave(done=False)
        return is_gone.append(True)

    together(run, work)
    warnings = texts(run, "warning")
    assert (len(warnings) >= STRIKES, run.state.records.sent_away) == (True, {1})
    assert all(text.startswith("worker 1 ") for text in warnings)
    assert (run.state.admission.method.scale, run.state.records.pilot.rollbacks) == (1, 0)
    assert error(run.folder / "model.pt") < 0.5


@pytest.mark.parametrize("workers", [1, 2])
def test_a_run_rolls_back_at_once_if_all_workers_diverge(clock, monkeypatch, workers):
    """No snapshot is written, no script fails, and the host never has a machine without the run."""
    run = clock.serve(RunConfig(workers=workers, beat=0.05, every=1000.0))
    kept_old = []

    def take_over(state, old, x, usual=HostState._roll_back):
        kept_old.append(run.state is old)
        return usual(state, old, x)

    monkeypatch.setattr(HostState, "_roll_back", take_over)

    def before_step(replica):
        if run.state.records.pilot.rollbacks == 0 and run.state.gradients > 20:
            not_a_number(replica)
        clock.wait_until(lambda: run.state.run.change is None, "the host to go back")

    def is_over():
        return run.state.records.pilot.rollbacks and all(is_known(run, worker) for worker in range(workers))

    together(run, lambda worker: train_until(make(run, worker), is_over, before_step), workers)
    (text,) = [text for text in texts(run, "choice") if "goes back" in text]
    assert "training has diverged at all workers" in text
    assert kept_old == [True]
    assert (run.state.admission.method.scale, run.state.records.sent_away) == (0.25, set())


def test_a_steep_warm_up_and_large_edits_pass(clock):
    run, steps = clock.serve(RunConfig(workers=2, beat=0.05)), Counter()

    def before_step(replica):
        steps[replica.id] += is_known(run, replica.id)
        optimizers[replica.id].param_groups[0]["lr"] = 0.05 if steps[replica.id] else 1e-9
        if steps[replica.id] == 100:
            replica.model.weight.data.neg_()

    def work(worker):
        model = torch.nn.Linear(4, 1)
        torch.nn.init.ones_(model.weight)
        optimizer = optimizers[worker] = torch.optim.SGD(model.parameters(), 1e-9)
        replica = ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(worker))
        train_until(replica, lambda: min(steps[0], steps[1]) > 200, before_step)

    optimizers = {}
    together(run, work)
    assert "diverged" not in {each.what for each in run.trace().incidents}


def test_a_newcomer_does_not_wait_for_the_long_round_of_a_worker_that_was_alone(clock):
    run = clock.serve(RunConfig(ob.AddedMoves(seconds=3600.0), beat=0.05, linger=0.1))
    is_over = []

    def work(worker):
        if worker:
            clock.wait_until(lambda: run.state.running and run.state.gradients, "the first round")
        replica = make(run, worker)
        while not is_over:  # no pass ends, which would end the round too
            replica.model(DATA[0][0]).square().mean().backward()
            replica.step()
            compute(replica, 0.001)
            if worker and replica.worker.node.step > 20:
                is_over.append(True)
        replica.leave()

    together(run, work)
    assert run.state.records.steps[1] > 20
