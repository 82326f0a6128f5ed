"""The end of a run: its result has every step, and `Replica.finish` gives it to each worker."""

import threading
from concurrent.futures import ThreadPoolExecutor, as_completed
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import offbeat as ob
from offbeat.cli.run import train as train_task
from offbeat.runtime.protocol.accounts.dispatcher import Dispatcher
from offbeat.runtime.protocol.accounts.leases import Leases
from offbeat.runtime.protocol.accounts.minibatches import Opening
from offbeat.runtime.protocol.accounts.requests import LeaseRequest
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.runtime.worker.driver import Conduct
from offbeat.simulator.replay import replay
from offbeat.trace import Operations
from tests.support.cases import matrix_except
from tests.support.loaders import Serve, run_config
from tests.support.runs import ServerThread, connect_worker, wait_until

EXAMPLES = 90
RULE, m = ob.SGD(0.25), ob.methods
METHODS = {
    "diloco": m.DiLoCo(ob.Local(RULE), period=32),
    "server": m.ASGD(lr=0.25),
    "blocks at a server": m.AsyncLocalSGD(RULE, period=32),
    "streaming": m.StreamingDiLoCo(RULE, period=32, fragments=4),
    "decoupled": m.DecoupledDiLoCo(RULE, period=36, fragments=12),
    "decoupled, waiting": m.DecoupledDiLoCo(RULE, period=36, fragments=12, overlap=0),
    "decoupled, whole": m.DecoupledDiLoCo(RULE, period=64, fragments=1, alpha=0.5),
    "rounded": m.Rounded(m.StreamingDiLoCo(RULE, period=32, fragments=4)),
}


def join(rendezvous: Rendezvous, method: ob.Method | None = None) -> ob.Replica:
    """A worker whose model has one weight for each example, which is 0 until it has learnt that example."""
    return ob.Replica(nn.ParameterList([torch.zeros(EXAMPLES)]), method, rendezvous=rendezvous)


def weights(replica: ob.Replica) -> Tensor:
    return next(replica.model.parameters())


def train(replica: ob.Replica, end: str = "finish") -> Tensor:
    for k in replica.shard([k * 37 % EXAMPLES for k in range(EXAMPLES)]):
        (weights(replica)[k] - 1).square().backward()
        replica.step()
    getattr(replica, end)()
    return weights(replica).detach()


def train_two(*runs: ServerThread, end: str = "finish") -> list[Tensor]:
    joined = threading.Barrier(2)

    def work(worker: int) -> Tensor:
        replica = join(runs[0].rendezvous(worker, servers=tuple(run.address for run in runs)))
        joined.wait(60)
        return train(replica, end)

    with ThreadPoolExecutor(2) as pool:
        tasks = [pool.submit(work, worker) for worker in range(2)]
        for task in as_completed(tasks):  # the first error is the cause of the other
            task.result()
    return [task.result() for task in tasks]


def shipped(run: ServerThread) -> Tensor:
    run.join()
    x: Tensor = torch.load(run.folder / "model.pt")["0"]
    return x


@pytest.mark.usefixtures("each_size")
@pytest.mark.parametrize("name", matrix_except(METHODS, "diloco", "decoupled", "streaming"))
def test_all_workers_get_the_result_which_has_every_step(name: str, serve: Serve) -> None:
    """The loops end in the middle of a block."""
    run = serve(run_config(METHODS[name]))
    first, second = train_two(run)
    assert torch.equal(first, second)
    assert torch.equal(first, shipped(run))
    assert int(first.count_nonzero()) == EXAMPLES
    assert not [line for line in run.log_lines if "refused" in line or "lost" in line]


@pytest.mark.usefixtures("each_size")
@pytest.mark.parametrize("name", matrix_except(METHODS, "decoupled"))
def test_a_script_alone_gets_a_result_with_every_step(name: str) -> None:
    assert int(train(join(Rendezvous(), METHODS[name])).count_nonzero()) == EXAMPLES


@pytest.mark.usefixtures("each_size", "prompt_host")
@pytest.mark.parametrize("name", ["server", "diloco"])
def test_a_result_that_arrives_at_once_is_accepted(name: str, serve: Serve, caplog: pytest.LogCaptureFixture) -> None:
    run = serve(run_config(METHODS[name]))
    first, second = train_two(run)
    assert "lacks the last steps" not in caplog.text
    assert torch.equal(first, second)
    assert torch.equal(first, shipped(run))


def test_peers_that_leave_after_a_pass_get_the_result(serve: Serve) -> None:
    run = serve(run_config(METHODS["diloco"]))
    first, second = train_two(run, end="leave")
    assert torch.equal(first, second)
    assert torch.equal(first, shipped(run))


def test_the_result_is_joined_from_several_servers(serve: Serve) -> None:
    runs = [serve(run_config(METHODS["server"], shard=(k, 2)), folder=str(k)) for k in range(2)]
    for result in train_two(*runs):
        assert result.tolist() == [0.5] * EXAMPLES


@pytest.mark.parametrize(
    "method", [m.DecoupledDiLoCo(period=12, fragments=4), m.StreamingDiLoCo()], ids=lambda x: x.name
)
def test_last_messages_are_replayed(method: ob.Method, serve: Serve) -> None:
    run, problem = serve(run_config(method, gradients=41)), ob.tasks.Quadratic()
    workers = [connect_worker(run.rendezvous(k), problem) for k in range(2)]
    for worker in workers:
        worker.conduct = Conduct(hands_in=True)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda worker: train_task(worker, problem), workers))
    run.join()
    assert any(isinstance(entry, Operations) for entry in run.trace().entries())
    torch.testing.assert_close(replay(run.trace(), method, problem).x, run.x(), rtol=1e-9, atol=0)


def test_the_end_waits_for_a_missing_worker_only_for_a_time_out(serve: Serve) -> None:
    run = serve(run_config(METHODS["server"], timeout=1.5))
    replica = join(run.rendezvous(0))
    for k in replica.shard(range(EXAMPLES)):
        (weights(replica)[k] - 1).square().backward()
        replica.step()
        if k + 1 == EXAMPLES // 2:  # the rest is left for worker 1
            break
    replica.finish()
    assert int(weights(replica).count_nonzero()) == EXAMPLES // 2
    assert any("worker 0 continues without workers 1" in line for line in run.log_lines)


def test_other_workers_learn_what_worker_0_saves_after_the_end(serve: Serve) -> None:
    run = serve(run_config(METHODS["server"]))
    first, second = (join(run.rendezvous(k)) for k in range(2))

    def learn() -> Any:
        with second.finishing() as result:
            return result.share("best", "its own")

    with ThreadPoolExecutor(1) as pool:
        learnt = pool.submit(learn)
        with first.finishing() as result:
            wait_until(lambda: any(s.stage == "saved" for s in list(run.state.links.values())), "worker 1 to wait")
            assert not run.server.over()
            result.share("best", "that of worker 0")
        assert learnt.result(60) == "that of worker 0"
    run.join()


def test_a_limit_ends_the_run_within_a_pass_and_a_resumed_run_goes_beyond_it() -> None:
    leases, resumed, opening = Leases(), Leases(), Opening(0, 0, 10, "loader a")
    leases.join(0)
    granted = Dispatcher(leases).answer(0, LeaseRequest(opening._replace(limit=4), minibatches=99)).leases
    assert not leases.is_exhausted
    leases.use(0, granted)
    assert (len(granted), leases.is_exhausted, leases.unused) == (4, True, 0)
    resumed.load_state_dict(leases.state_dict())
    resumed.join(0)
    rest = Dispatcher(resumed).answer(0, LeaseRequest(opening, minibatches=99)).leases
    assert [lease.minibatch for lease in rest] == list(range(4, 10))
