"""Buffers that change in training, which the workers combine after each pass over the data."""

from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.wire import frames as f
from offbeat.tensors.description import StateAccount, StateEntry
from offbeat.tensors.model_state import average
from offbeat.tensors.tensor_bytes import as_bytes
from tests.support.host_harness import HostHarness
from tests.support.virtual_runs import Clock


def net() -> nn.Sequential:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1)).double()


def train(replica: ob.Replica, model: nn.Module, steps: range) -> None:
    """Train on minibatches whose mean depends on the worker, then end a pass over the data."""
    for k in steps:
        x = torch.randn(8, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(k)) + 10 * replica.id
        model(x).square().mean().backward()
        replica.step()
    for _ in replica.shard([]):
        pass


def copy_buffers(model: nn.Module) -> dict[str, Tensor]:
    return {name: buffer.clone() for name, buffer in model.named_buffers()}


def test_only_floating_point_buffers_are_averaged() -> None:
    """The result does not depend on the order in which workers have sent their buffers."""
    one, two = {0: torch.tensor([1.0, 2.0]), 3: torch.tensor([7])}, {0: torch.tensor([3.0, 5.0])}
    for sent in ({0: one, 4: two}, {4: two, 0: one}):
        assert {k: t.tolist() for k, t in average(sent).items()} == {0: [2.0, 3.5]}
    half = average({i: {0: torch.tensor([x], dtype=torch.bfloat16)} for i, x in enumerate((1.0, 2.0, 4.0))})[0]
    assert half.dtype == torch.bfloat16
    assert half.item() == torch.tensor(7 / 3).bfloat16().item()


@pytest.mark.parametrize("rule", ["average", "first"])
def test_after_a_pass_workers_get_the_mean_buffers_or_those_of_the_first_worker(clock: Clock, rule: Any) -> None:
    run = clock.serve(RunConfig(ob.methods.ASGD(lr=0.01), workers=2, beat=0.05, timeout=20.0))
    models = [net(), net()]
    replicas = [ob.Replica(m, rendezvous=run.rendezvous(i), buffers=rule) for i, m in enumerate(models)]
    kept: dict[int, dict[str, Tensor]] = {}
    hooks = [  # each worker's own buffers at the end of its pass
        m.register_forward_hook(lambda m, *_, i=i: kept.__setitem__(i, copy_buffers(m))) for i, m in enumerate(models)
    ]
    for replica, model in zip(replicas, models, strict=True):
        train(replica, model, range(4))
    for hook in hooks:
        hook.remove()
    own, shared = kept[1], copy_buffers(models[1])
    want = {name: 0.5 * (kept[0][name] + own[name]) if own[name].is_floating_point() else own[name] for name in own}
    for name, buffer in shared.items():
        torch.testing.assert_close(buffer, want[name] if rule == "average" else kept[0][name])
    torch.testing.assert_close(copy_buffers(models[0]), kept[0])  # it ended its pass before the other had sent any
    run.cut(0)
    clock.wait_until(lambda: 0 not in run.state.sessions, "the end of the incarnation")
    for _ in replicas[0].shard([]):  # joins again
        pass
    for replica in replicas:
        replica.leave()
    run.join()


def test_peers_get_the_mean_buffers(clock: Clock) -> None:
    run = clock.serve(RunConfig(ob.methods.LocalSGD(ob.Local(ob.SGD(0.01)), period=2), workers=2, seed=1))
    ends: dict[int, dict[str, Tensor]] = {}

    def train_peer(worker: int) -> None:
        model = net()
        replica = ob.Replica(model, run.server.config.method, rendezvous=run.rendezvous(worker), buffers="average")
        train(replica, model, range(4))
        ends[worker] = copy_buffers(model)
        replica.leave()

    clock.map(train_peer, range(2))
    run.join()
    difference = 10 * (1 - 0.9**4)  # the difference of their mean inputs, which the first layer multiplies
    assert float((ends[0]["1.running_mean"] - ends[1]["1.running_mean"]).abs().max()) < difference


def test_workers_keep_their_own_buffers_if_the_host_cannot_be_reached(
    clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    run = clock.serve(RunConfig(ob.methods.ASGD(lr=0.01), workers=1, beat=0.05, timeout=20.0))
    model = net()
    replica = ob.Replica(model, rendezvous=run.rendezvous(0), buffers="average")
    train(replica, model, range(2))
    before = copy_buffers(model)
    buffers = replica._manager.sync.buffers
    buffers.rendezvous = replace(buffers.rendezvous, servers=("127.0.0.1:1",))
    train(replica, model, range(2, 3))
    assert "worker 0 keeps its own buffers after this pass: cannot connect to 127.0.0.1:1" in caplog.text
    assert not torch.equal(copy_buffers(model)["1.running_mean"], before["1.running_mean"])
    replica.leave()
    run.join()


# at the host


ENTRIES = [StateEntry("a", (2,), "torch.float32", True), StateEntry("w", (2,), "torch.float32", False)]


def joined(workers: int) -> HostHarness:
    """A host with workers that have one buffer and one frozen parameter."""
    harness = HostHarness(ob.methods.ASGD(), workers=workers)
    for worker in range(workers):
        account = StateAccount(ENTRIES, [], [None, None])
        harness.join(worker, torch.zeros(3), [as_bytes(torch.zeros(2))] * 2, worker=worker, state=account)
    return harness


def exchange(harness: HostHarness, worker: int, value: float, rule: str = "average") -> list[float]:
    """Send the buffer of a worker, filled with ``value``, and return the combined one."""
    link = object()
    harness.connect(link)
    harness.send(link, f.AskBuffers(worker, rule, [0]))
    harness.send(link, f.StateTensor(0), as_bytes(torch.full((2,), value)))
    assert harness.expect(link, f.BufferAnswer)[0].entries == [0]
    assert link not in harness.open_links
    return list(harness.expect(link, f.StateTensor)[1].view(torch.float32).tolist())


def test_the_buffers_of_a_disconnected_worker_no_longer_count() -> None:
    harness = joined(2)
    assert exchange(harness, 0, 1.0) == [1.0, 1.0]
    assert exchange(harness, 1, 4.0) == [2.5, 2.5]
    assert exchange(harness, 1, 4.0, "first") == [1.0, 1.0]
    harness.disconnect(0)
    assert exchange(harness, 1, 4.0) == [4.0, 4.0]


@pytest.mark.parametrize(
    "ask", [(0, "average", [1]), (0, "first", [2]), (0, "median", [0]), (7, "average", [0])], ids=str
)
def test_an_invalid_request_for_buffers_is_refused(ask: tuple[int, str, list[int]]) -> None:
    """It names a frozen parameter, an entry or a rule that does not exist, or a worker that has never joined."""
    harness = joined(1)
    harness.connect("another")
    harness.send("another", f.AskBuffers(*ask))
    assert "sends an invalid AskBuffers" in harness.refusal("another").reason
    assert not harness.state.model_state.buffers


def test_a_buffer_that_was_not_announced_is_refused() -> None:
    harness = joined(1)
    for frame, size, why in (
        (f.StateTensor(1), 8, "sends StateTensor 1, which was not requested"),
        (f.StateTensor(0), 12, "sends 12 bytes with StateTensor instead of 8 bytes"),
    ):
        harness.connect("another")
        harness.send("another", f.AskBuffers(0, "average", [0]))
        harness.send("another", frame, torch.zeros(size, dtype=torch.uint8))
        assert why in harness.refusal("another").reason
    assert not harness.state.model_state.buffers


def test_an_unknown_rule_for_buffers_is_refused() -> None:
    with pytest.raises(ValueError, match="buffers = 'shared': must be"):
        ob.Replica(net(), ob.methods.ASGD(), buffers="shared")  # type: ignore[arg-type]
