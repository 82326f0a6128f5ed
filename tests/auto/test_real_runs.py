"""The automatic choice and the watchdog with a host and several workers, each in a thread."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.auto import pilot
from offbeat.auto.choice import Choice, rounds, server, sparse_rounds
from offbeat.runtime.host import snapshot
from offbeat.runtime.protocol.config import RunConfig
from tests.support.cases import matrix_except
from tests.support.runs import wait_until

INPUTS = torch.randn(64, 8, 4, generator=torch.Generator().manual_seed(0))
DATA = [(x, x @ torch.tensor([[1.0], [-2.0], [0.5], [3.0]])) for x in INPUTS]
MAKING = threading.Lock()


def make(run, worker, lr=0.05, **options):
    with MAKING:
        torch.manual_seed(0)
        model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr, momentum=0.5)
    return ob.Replica(model, optimizer=optimizer, rendezvous=run and run.rendezvous(worker), **options)


def train(replica, epochs, before_step=lambda replica: None, passes_loss=True):
    """Returns the minibatches that this worker has begun."""
    begun = 0
    for _ in replica.epochs(epochs):
        for x, y in replica.shard(DATA):
            loss = (replica.model(x) - y).square().mean()
            loss.backward()
            before_step(replica)
            replica.step(loss if passes_loss else None)
            begun += 1
    replica.leave()
    return begun


def together(run, work, workers=2):
    with ThreadPoolExecutor(workers) as pool:
        results = [future.result() for future in [pool.submit(work, worker) for worker in range(workers)]]
    run.join()
    return results


def error(path):
    return float((torch.load(path)["weight"] - torch.tensor([1.0, -2.0, 0.5, 3.0])).abs().max())


def test_alone_it_is_the_optimizer_bit_for_bit():
    replica, plain = make(None, 0), make(None, 0).model
    optimizer = torch.optim.SGD(plain.parameters(), 0.05, momentum=0.5)
    train(replica, 1)
    for x, y in DATA:
        (plain(x) - y).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    assert torch.equal(replica.model.weight, plain.weight)


CHOICES = {
    "AllReduce": ob.AllReduce(),
    "ServerOptimizer": server(ob.SGD(momentum=0.5), 2),
    "DiLoCo": rounds(0.02, None),
    "SparseLoCo": sparse_rounds(0.02, None, 4, 2),
}


@pytest.fixture
def choosing(monkeypatch):
    """Lets the run choose a given method, whatever the times on this machine are. Returns the measured conditions."""

    def choosing(name):
        measured = []
        monkeypatch.setattr(
            pilot, "choose", lambda conditions: measured.append(conditions) or Choice(CHOICES[name], "why")
        )
        return measured

    return choosing


@pytest.mark.parametrize("name", CHOICES)
def test_a_run_goes_on_with_its_choice_and_uses_each_minibatch_once(serve, choosing, name):
    measured, run = choosing(name), serve(RunConfig(workers=2, beat=0.05))
    epochs = 8 if name == "SparseLoCo" else 4  # its error buffer takes rounds to empty
    together(run, lambda worker: train(make(run, worker), epochs))
    trace, (conditions,) = run.trace(), measured
    assert (len(conditions.steps), conditions.rule, conditions.own_steps) == (2, ob.SGD(0.05, momentum=0.5), False)
    assert (conditions.parameters, conditions.sparse_fits) == (5, True)
    assert [notice.text.partition("(")[0] for notice in trace.notices] == [
        f"why\nthe run goes on with --method '{name}"
    ]
    assert trace.notices[0].text in run.log_lines
    assert len(trace) == run.machine.leases.used == epochs * len(DATA)
    assert "crashed" not in {incident.what for incident in trace.incidents}
    assert sum(run.machine.joins.values()) == (2 if name == "DiLoCo" else 4)
    assert type(run.machine.admission.method).__name__ == name
    assert error(run.folder / "model.pt") < 1e-2


@pytest.mark.parametrize(
    "name", matrix_except(["ServerOptimizer", "DiLoCo", "SparseLoCo"], "ServerOptimizer", "DiLoCo")
)
@pytest.mark.parametrize("named", [None, ob.Automatic()], ids=["by default", "by the launcher"])
def test_a_resumed_run_keeps_its_choice(serve, choosing, name, named):
    measured, run = choosing(name), serve(RunConfig(named, beat=0.05))
    replica = make(run, 0)
    for x, y in replica.shard(DATA):
        (replica.model(x) - y).square().mean().backward()
        replica.step()
    chosen = run.machine.admission.method
    replica.leave(done=False)
    run.stop()
    run = serve(RunConfig(named, beat=0.05), resume=True)
    together(run, lambda worker: train(make(run, worker), 3), 1)
    assert repr(run.machine.admission.method) == repr(chosen)
    assert (type(chosen).__name__, len(measured)) == (name, 1)
    assert error(run.folder / "model.pt") < 1e-2


def ruin_after_a_good_snapshot(run, is_ruinous=lambda: True):
    """A function for `train` that lets the gradients point uphill, once a snapshot of a good model has been judged."""
    ruined = []

    def before_step(replica):
        if run.machine.records.kept.standing > 1e-7:
            time.sleep(0.003)  # snapshots go by the clock
        elif is_ruinous():
            ruined.append(True)
            for p in replica.model.parameters():
                p.grad = torch.full_like(p, 0.3)

    return before_step, ruined


@pytest.mark.parametrize("method", [ob.GapAware(), ob.LocalSGD(period=2)], ids=lambda method: method.name)
def test_a_run_that_collapses_says_so_and_keeps_its_best_model(serve, method):
    run = serve(RunConfig(method, beat=0.05, every=0.05))
    before_step, _ = ruin_after_a_good_snapshot(run)

    together(run, lambda worker: train(make(run, worker, lr=0.01), 30, before_step), 1)
    trace = run.trace()
    assert [notice.what for notice in trace.notices] == ["alarm", "failed"]
    assert "training has collapsed" in trace.verdict
    assert "best-model.pt has the best snapshot's model" in trace.verdict
    assert error(run.folder / "best-model.pt") < 0.1 < 3 < error(run.folder / "model.pt")
    assert snapshot.path_of(run.folder / "snapshots", run.machine.records.kept.best).exists()


def test_without_the_watchdog_the_same_run_says_nothing(serve):
    def uphill(replica):
        for p in replica.model.parameters() if replica.passes.minibatches > 100 else ():
            p.grad = torch.full_like(p, 0.3)

    for watchdog in True, False:
        run = serve(RunConfig(ob.GapAware(), beat=0.05), folder=str(watchdog))
        together(run, lambda worker, run=run, on=watchdog: train(make(run, worker, watchdog=on), 4, uphill), 1)
        assert bool(run.trace().verdict) == watchdog


def test_a_collapse_is_found_without_a_loss(serve):
    run = serve(RunConfig(ob.ASGD(), beat=0.05))
    together(run, lambda worker: train(make(run, worker, lr=0.75), 2, passes_loss=False), 1)
    assert "training has collapsed" in run.trace().verdict


@pytest.mark.parametrize("name", matrix_except(CHOICES, "AllReduce", "ServerOptimizer", "DiLoCo"))
def test_an_automatic_run_goes_back_to_its_best_model_with_a_smaller_gain(serve, choosing, name):
    choosing(name)
    run = serve(RunConfig(beat=0.05, every=0.05))
    before_step, ruined = ruin_after_a_good_snapshot(run, lambda: not run.machine.records.pilot.retreats)
    after, earlier = [], set()

    def observed(replica):
        if not run.machine.records.pilot.retreats:
            earlier.add(replica.worker.joins)  # a worker that does not wait for replies learns of the change later
        if replica.worker.joins not in earlier and replica.worker.joins == run.machine.joins[0]:
            after.append(replica.model.weight.detach().clone())
        elif run.machine.change is not None and run.machine.change.goes_back:
            wait_until(lambda: run.machine.change is None, "the host to go back")
        before_step(replica)

    together(run, lambda worker: train(make(run, worker, lr=0.01), 30, observed), 1)
    trace = run.trace()
    assert ruined
    assert [notice.what for notice in trace.notices] == ["choice", "choice"]
    assert "goes back to its last good model" in trace.notices[1].text
    assert float((after[0] - torch.tensor([1.0, -2.0, 0.5, 3.0])).abs().max()) < 0.1
    assert len(trace) == 30 * len(DATA)
    assert error(run.folder / "model.pt") < 0.1
