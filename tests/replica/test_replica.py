"""A `Replica` in a user's own training loop: it replaces the optimizer, and workers share the minibatches."""

import copy
import multiprocessing.spawn
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, TensorDataset

import offbeat as ob
from offbeat.core.loops import Ask, Collect, Gradient, Node, loop
from offbeat.core.server import ParameterServer
from offbeat.model.layout import Flat
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.runtime.worker.lease_book import Stage
from tests.support.bowl import same
from tests.support.runs import TOKEN, Processes, guarded
from tests.support.small import LR, SGD, Serve, config, each_method, net, random_inputs, vector, wait_for_end
from tests.support.virtual_runs import Clock

pytestmark = [pytest.mark.quick, pytest.mark.portable]

# a Replica in a user's loop


class Pair:
    """Two copies of a model: one with a `Replica` of a run, the other with the optimizer that it should equal."""

    def __init__(self, clock: Clock, model: nn.Module, method: ob.ServerMethod = SGD) -> None:
        self.plain = copy.deepcopy(model)
        self.optimizer = torch.optim.SGD(self.plain.parameters(), lr=LR)
        self.run = clock.serve(config(method, None, workers=1))
        self.model = model
        self.replica = ob.Replica(model, rendezvous=self.run.rendezvous(0))

    @property
    def visits(self) -> int:
        assert self.run.state.mode.model.server is not None
        return self.run.state.mode.model.server.version

    def finish(self) -> None:
        """End the run, and check that both models and the server have the same parameters."""
        assert same(vector(self.model), vector(self.plain))
        self.replica.leave()
        wait_for_end(self.run)
        assert same(self.run.x(), vector(self.plain))
        assert self.run.state.records.refused == 0


@pytest.fixture
def pair(clock: Clock) -> Pair:
    return Pair(clock, net())


@each_method
def test_a_script_without_a_launcher_trains_like_one_worker(
    cls: type[ob.ServerMethod], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It takes the same steps as a worker whose server is called by hand."""
    for name in ("SERVER", "METHOD", "WORKER", "TOKEN"):
        monkeypatch.delenv(f"OFFBEAT_{name}", raising=False)
    method, model, copied = cls(), net(), net()
    flat = Flat(copied)
    server = ParameterServer.start(method, flat.data.clone())
    method_loop = loop(method, Node(0, method, method.init(server.join(0))))
    request, reply = next(method_loop), None
    replica = ob.Replica(model, method)
    for step in range(24):
        flat.data.copy_(request.x)
        assert torch.equal(vector(model), flat.data)
        for module in (model, copied):
            module(random_inputs(step)).square().mean().backward()
        replica.step()
        request = method_loop.send(flat.take_gradient())
        while not isinstance(request, Gradient):
            if isinstance(request, Collect):
                request = method_loop.send(reply)
                continue
            reply = server.visit(0, request.msg)[0]
            request = method_loop.send(reply if isinstance(request, Ask) else None)

    def diverge() -> None:
        for _ in range(9 * 8):  # some methods visit only at every eighth gradient
            model(random_inputs(0)).mul(torch.inf).sum().backward()
            replica.step()

    with pytest.raises(ob.Diverged, match=r"\d+: (the|its) gradient is not finite.* 9 gradients in a row"):
        diverge()
    replica.leave()


def test_a_replica_replaces_the_optimizer(pair: Pair) -> None:
    """One worker with plain ASGD takes the steps of torch.optim.SGD, whether or not the script resets gradients."""
    for step in range(12):
        for model in (pair.model, pair.plain):
            if step % 3 < 2:
                model.zero_grad(set_to_none=step % 3 == 0)
            model(random_inputs(step)).square().mean().backward()
        pair.optimizer.step()
        pair.optimizer.zero_grad()
        pair.replica.step()
        if step % 2:
            pair.replica.zero_grad()
    assert pair.visits == 12
    pair.finish()


def test_gradients_may_be_clipped(pair: Pair) -> None:
    """The server gets the gradient as it was clipped between `backward` and `step`."""
    for step in range(6):
        for model in (pair.model, pair.plain):
            model(random_inputs(step)).square().sum().backward()
            assert nn.utils.clip_grad_norm_(model.parameters(), 0.1) > 0.1
        before = vector(pair.model)
        pair.optimizer.step()
        pair.optimizer.zero_grad()
        pair.replica.step()
        assert float((vector(pair.model) - before).norm()) == pytest.approx(LR * 0.1)
    pair.finish()


def test_gradients_may_be_accumulated(pair: Pair) -> None:
    """Four backward passes for each step equal one large batch, with one exchange."""
    for step in range(6):
        batch = random_inputs(step, 32)
        for part in batch.split(8):
            (pair.model(part).square().mean() / 4).backward()
        pair.plain(batch).square().mean().backward()
        pair.optimizer.step()
        pair.optimizer.zero_grad()
        pair.replica.step()
    assert pair.visits == 6
    pair.finish()


@pytest.mark.parametrize("method", [SGD, ob.methods.LocalSGD(ob.Local(ob.SGD(LR)), period=1)])
def test_gradients_that_no_step_has_used_are_kept_for_the_next_pass(method: ob.Method) -> None:
    """A pass has 5 minibatches, and each second one is followed by a step."""
    model = net()
    plain = copy.deepcopy(model)
    optimizer, replica = torch.optim.SGD(plain.parameters(), lr=LR), ob.Replica(model, method)
    data = DataLoader(TensorDataset(random_inputs(0, 20)), 4)
    for _ in range(3):
        for module, stepper, batches in ((plain, optimizer, data), (model, replica, replica.shard(data))):
            for number, (x,) in enumerate(batches):
                module(x).square().mean().backward()
                if number % 2:
                    stepper.step()
                    stepper.zero_grad()
        assert same(vector(model), vector(plain))
    replica.leave()


def test_a_replica_works_with_autocast(clock: Clock) -> None:
    """The forward pass is in bfloat16. Parameters and gradients keep their dtype."""
    pair = Pair(clock, net().float())
    for step in range(6):
        for model in (pair.model, pair.plain):
            with torch.autocast("cpu", torch.bfloat16):
                output = model(random_inputs(step).float())
            assert output.dtype == torch.bfloat16
            output.float().square().mean().backward()
        pair.optimizer.step()
        pair.optimizer.zero_grad()
        pair.replica.step()
        assert torch.equal(vector(pair.model), vector(pair.plain))
    pair.replica.leave()
    wait_for_end(pair.run)
    assert torch.equal(pair.run.x(), vector(pair.plain))


@pytest.mark.parametrize("clipped", [False, True])
def test_a_gradient_scaler_accepts_a_replica(clock: Clock, clipped: bool) -> None:
    """``scaler.step(replica)`` works as with an optimizer, with or without ``unscale_``.

    An optimizer skips a step that overflows. A replica exchanges a gradient of 0 instead, and the scale decreases in
    the same way.
    """
    pair = Pair(clock, net().float())
    scalers = [torch.amp.GradScaler("cpu", init_scale=2.0**16, growth_interval=3) for _ in range(2)]
    for step in range(9):
        before = vector(pair.model)
        for model, optimizer, scaler in zip(
            (pair.model, pair.plain), (pair.replica, pair.optimizer), scalers, strict=True
        ):
            loss = model(random_inputs(step).float()).square().mean()
            scaler.scale(loss * 1e38 if step == 4 else loss).backward()
            if clipped:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 0.05)
            scaler.step(optimizer)
            scaler.update()
            model.zero_grad()
        assert pair.visits == step + 1
        assert scalers[0].get_scale() == scalers[1].get_scale()
        assert torch.equal(vector(pair.model), before) == (step == 4)
        assert torch.allclose(vector(pair.model), vector(pair.plain), rtol=1e-6, atol=1e-7)
    pair.model(random_inputs(9).float()).square().mean().backward()
    pair.replica.step()  # without the scaler
    assert pair.visits == 10
    pair.replica.leave()
    wait_for_end(pair.run)
    assert pair.run.state.records.refused == 0


def test_each_worker_keeps_its_own_buffers(clock: Clock) -> None:
    """Parameters are the run's, and frozen ones the first worker's. Running statistics come from each worker's data."""
    run = clock.serve(config(SGD, None, workers=2))
    models = [
        nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 4), nn.Linear(4, 2)).double() for _ in "ab"
    ]
    for i, model in enumerate(models):
        model[2].requires_grad_(i < 0)
    frozen = models[0][2].weight.clone()
    replicas = [ob.Replica(model, rendezvous=run.rendezvous(i)) for i, model in enumerate(models)]
    assert torch.equal(vector(models[0]), vector(models[1]))
    for step in range(6):
        for i, (model, replica) in enumerate(zip(models, replicas, strict=True)):
            model(random_inputs(step) + 10 * i).square().mean().backward()
            replica.step(loss=1.0)
    assert run.x().shape == vector(models[0]).shape == (3 * 4 + 4 + 4 + 4 + 4 * 2 + 2,)
    assert [torch.equal(model[2].weight, frozen) for model in models] == [True, True]
    assert not torch.allclose(models[0][1].running_mean, models[1][1].running_mean, atol=0.5)
    for replica in replicas:
        replica.leave()
    wait_for_end(run)
    shipped = torch.load(run.folder / "model.pt", weights_only=True)
    assert {name: tuple(t.shape) for name, t in shipped.items()} == {
        name: tuple(t.shape) for name, t in models[0].state_dict().items()
    }
    assert torch.equal(shipped["1.running_mean"], models[1][1].running_mean)  # of the last worker to leave
    assert run.trace().column("loss").tolist() == [1.0] * 12


# minibatches for a user's loop

SCRIPT = """
import glob, sys, time
import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, TensorDataset
import offbeat as ob

kind, (passes, ahead, workers), pause = sys.argv[1], map(int, sys.argv[2:5]), float(sys.argv[5])
model = torch.nn.Linear(1, 1)
replica = ob.Replica(model)
numbers = TensorDataset(torch.arange(62.0)[:, None])
sampler = RandomSampler(numbers, generator=torch.Generator().manual_seed(replica.id))
loader = {
    "shuffle": lambda: DataLoader(numbers, 4, shuffle=True, num_workers=ahead),
    "generator": lambda: DataLoader(numbers, 4, shuffle=True, generator=torch.Generator(), num_workers=ahead),
    "sampler": lambda: DataLoader(numbers, 4, sampler=sampler, num_workers=ahead),
    "batch sampler": lambda: DataLoader(numbers, batch_sampler=BatchSampler(sampler, 4, False), num_workers=ahead),
}[kind]()
with open(f"seen-{replica.id}", "a") as file:
    while len(glob.glob("seen-*")) < workers:  # the first loop of a late worker would get a minibatch of a later pass
        time.sleep(0.005)
    for number in range(passes):
        for (x,) in replica.shard(loader):
            time.sleep(pause * (1 + replica.id))
            (1e-3 * model(x)).square().mean().backward()
            replica.step()
            print(number, *x[:, 0].int().tolist(), file=file, flush=True)
"""


def used_minibatches(folder: Path) -> list[list[tuple[int, ...]]]:
    """The minibatches of each pass that the workers' scripts have written to files."""
    passes: list[list[tuple[int, ...]]] = []
    for file in folder.glob("seen-*"):
        for line in file.read_text().splitlines():
            number, *numbers = map(int, line.split())
            passes.extend([] for _ in range(number + 1 - len(passes)))
            passes[number].append(tuple(numbers))
    return passes


@pytest.mark.parametrize(
    ("kind", "ahead"),
    [("shuffle", 2), ("generator", 0), ("sampler", 0), ("batch sampler", 2)]
    + [pytest.param(kind, 0, marks=pytest.mark.matrix) for kind in ("shuffle", "batch sampler")],
)
def test_each_minibatch_of_a_pass_is_used_once(processes: Processes, serve: Serve, kind: str, ahead: int) -> None:
    """Workers have different speeds. The order may come from any source, and workers may load minibatches ahead."""
    run = serve(config(SGD, None, seed=7))
    script = processes.folder / "script.py"
    script.write_text(guarded(SCRIPT))
    environment = {"OFFBEAT_SERVER": run.address, "OFFBEAT_TOKEN": TOKEN}
    argv = [str(script), kind, "2", str(ahead), "3", "0.002"]
    crew = [processes.start(*argv, OFFBEAT_WORKER=str(i), **environment) for i in range(3)]
    for process in crew:
        assert processes.wait(process) == 0, processes.output(process)
    wait_for_end(run)
    passes = used_minibatches(processes.folder)
    for batches in passes:
        assert sorted(n for batch in batches for n in batch) == list(range(62))
        assert sorted(map(len, batches)) == [2] + [4] * 15
    assert sorted(passes[0]) != sorted(passes[1])
    assert len(run.trace()) == 32


def test_minibatches_loaded_by_an_earlier_incarnation_are_not_used(clock: Clock, caplog: Any) -> None:
    """They are returned when the connection breaks, and each minibatch of the pass is still delivered once."""
    run, batches = clock.serve(config(SGD, None, workers=1)), []
    with ob.Replica(nn.Linear(1, 1), rendezvous=run.rendezvous(0)) as replica:
        for (x,) in replica.shard(DataLoader(TensorDataset(torch.arange(62.0)[:, None]), 4, True, num_workers=2)):
            batches.append(tuple(x[:, 0].tolist()))
            if len(batches) == 5:
                run.cut(0)
            (1e-3 * replica.model(x)).square().mean().backward()
            replica.step()
    wait_for_end(run)
    assert len(run.trace()) == 16
    assert "reconnecting" in caplog.text
    assert (len(set(batches)), len(batches)) == (16, 17)
    assert batches.count(batches[4]) == 2  # the connection broke during its step


def loader(rows: int = 24, batch: int = 4, **options: Any) -> DataLoader[Any]:
    return DataLoader(TensorDataset(random_inputs(0, rows)), batch, shuffle=True, **options)


@pytest.mark.usefixtures("each_size")
def test_model_state_in_the_middle_of_a_pass_changes_no_step(clock: Clock) -> None:
    pair = Pair(clock, net())
    for (x,) in pair.replica.shard(loader()):
        pair.optimizer.zero_grad()
        for model in (pair.model, pair.plain):
            model(x).square().mean().backward()
        torch.testing.assert_close(pair.replica.model_state(), pair.plain.state_dict())
        pair.replica.step()
        pair.optimizer.step()
    assert pair.visits == 6
    pair.finish()


def test_a_restarted_worker_continues_where_the_run_is(clock: Clock) -> None:
    """For each pass that is over it gets one minibatch of the current pass, and then all that is left of that."""
    run = clock.serve(config(SGD, None, workers=1))

    def batches(replica: ob.Replica, stop: int | None = None) -> list[Tensor]:
        taken = []
        for (x,) in replica.shard(loader()):
            replica.model(x).square().mean().backward()
            replica.step()
            taken.append(x)
            if len(taken) == stop:
                break
        return taken

    first = ob.Replica(net(), rendezvous=run.rendezvous(0))
    assert len(batches(first)) == 6
    begun = batches(first, stop=4)
    assert len(begun) == 4
    first._manager.guard._system.kill()
    second = ob.Replica(net(), rendezvous=run.rendezvous(0))
    rest = batches(second)
    assert len(rest) == 1
    rest += batches(second)
    assert len(rest) == 2
    rows = sorted(row.tolist() for x in begun + rest for row in x)
    assert rows == sorted(random_inputs(0, 24).tolist())
    assert len(batches(second)) == 6
    second.leave()
    wait_for_end(run)
    assert len(run.trace()) == 18


def test_a_replica_that_rejoins_between_steps_gets_new_parameters(clock: Clock) -> None:
    """The next gradient is taken at the parameters of the new incarnation, with a minibatch that it has leased."""
    run = clock.serve(config(ob.methods.ASGD(lr=0.5), None, workers=1))
    replica = ob.Replica(net(), rendezvous=run.rendezvous(0))
    for number, (x,) in enumerate(replica.shard(loader())):
        held = run.state.leases.held_by(0)
        assert held[1:] == [
            ticket.lease for ticket in replica.worker.book.at(Stage.QUEUED)
        ]  # all except the one in use
        assert torch.equal(vector(replica.model), replica.worker.x)
        replica.model(x).square().mean().backward()
        if number == 2:  # the connection breaks between steps, and the model changes
            run.cut(0)
            clock.wait_until(lambda: not run.state.sessions, "the end of the incarnation")
            state = run.state.mode.model.server.state
            run.state.mode.model.server.state = state._replace(x=state.x + 1)
            continue
        replica.step()
    assert replica.worker.joins == 2
    replica.leave()
    wait_for_end(run)
    assert len(run.trace()) == 6


class Numbers(IterableDataset[Any]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(11))


def test_workers_share_iterables_without_a_length(clock: Clock) -> None:
    run = clock.serve(config(SGD, None, workers=2))
    replicas = [ob.Replica(net(), rendezvous=run.rendezvous(i)) for i in range(2)]
    loaded = DataLoader(Numbers(), batch_size=2)
    first, second = (iter(replica.shard(iter("abcde"))) for replica in replicas)
    assert sorted([next(first), next(second), *first, *second]) == list("abcde")
    first, second = (iter(replica.shard(loaded)) for replica in replicas)
    assert sorted(torch.cat([next(first), next(second), *first, *second]).tolist()) == list(range(11))
    for replica in replicas:
        replica.leave()
    wait_for_end(run)


def test_a_model_has_the_shipped_parameters_after_a_pass(clock: Clock) -> None:
    """Only gradients need the look-ahead. During a pass the model has the worker's parameters, then the master's."""
    run = clock.serve(config(ob.methods.DanaZero(lr=0.1), None, workers=1))
    replica = ob.Replica(net(), rendezvous=run.rendezvous(0))
    for _ in range(2):
        for (x,) in replica.shard(loader()):
            assert torch.equal(vector(replica.model), replica.worker.x)
            replica.model(x).square().mean().backward()
            replica.step()
        assert torch.equal(vector(replica.model), run.x())
        assert not torch.equal(vector(replica.model), replica.worker.x)
    replica.leave()
    wait_for_end(run)


def test_loaders_that_cannot_be_shared_are_refused(clock: Clock) -> None:
    run = clock.serve(config(SGD, None, workers=1))
    with ob.Replica(net(), rendezvous=run.rendezvous(0)) as replica:
        dataset = TensorDataset(random_inputs(0))
        sampler = DistributedSampler(dataset, num_replicas=2, rank=0)
        with pytest.raises(ValueError, match="has a DistributedSampler: remove it"):
            replica.shard(DataLoader(dataset, 4, sampler=sampler))
        with pytest.raises(ValueError, match=r"no minibatch \(8 examples\): use a smaller batch size"):
            replica.shard(DataLoader(dataset, 16, drop_last=True))
    with pytest.raises(RuntimeError, match="has left its run"):
        replica.step()
    wait_for_end(run)


UNGUARDED = """
import offbeat as ob, torch

model = torch.nn.Linear(1, 1)
loader = torch.utils.data.DataLoader(torch.ones(4, 1), num_workers=1, multiprocessing_context={context!r})
replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1))
for x in replica.shard(loader):
    model(x).sum().backward()
    replica.step()
"""


@pytest.mark.matrix(shown="replica/test_replica.py::test_a_process_that_runs_the_script_again_does_not_join")
@pytest.mark.parametrize("context", ["spawn", "forkserver"])
def test_a_launch_of_a_script_that_its_loader_runs_again_fails_and_names_the_guard(
    processes: Processes, context: str
) -> None:
    (processes.folder / "train.py").write_text(UNGUARDED.format(context=context))
    process = processes.start("-m", "offbeat", "launch", "--workers", "1", "--restarts", "0", "train.py", forked=False)
    assert processes.wait(process) == 3
    assert 'under `if __name__ == "__main__":`' in processes.output(process)


def test_a_process_that_runs_the_script_again_does_not_join(monkeypatch: pytest.MonkeyPatch) -> None:
    """Alone, such a replica does no harm."""
    monkeypatch.setattr(multiprocessing.current_process(), "_inheriting", True, raising=False)
    with pytest.raises(RuntimeError, match="bootstrapping"):  # the flag is that of multiprocessing
        multiprocessing.spawn.get_preparation_data("")
    with pytest.raises(RuntimeError, match='if __name__ == "__main__":'):
        ob.Replica(nn.Linear(1, 1), ob.ASGD(), rendezvous=Rendezvous(("127.0.0.1:1",), worker=0, patience=0))
    ob.Replica(nn.Linear(1, 1), ob.ASGD()).leave()
