"""Frozen parameters and buffers: all workers get those of the first one, and the saved model contains them."""

import copy
import math
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

import offbeat as ob
from offbeat.names import read
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.worker import frozen
from offbeat.runtime.worker.dialing import agree_on_terms
from offbeat.runtime.worker.frozen import FrozenState
from offbeat.runtime.worker.host_link import HostLink
from offbeat.runtime.worker.ranks import RankGroup
from offbeat.storage.migrations import unnumbered
from offbeat.tensors.description import StateAccount, StateEntry, TensorChange
from offbeat.tensors.model_state import ModelState
from offbeat.tensors.tensor_bytes import PART, WORDS, as_bytes, digest, digest_and_sum, parts
from tests.support.host_harness import HostHarness
from tests.support.hostile import FakeNetwork
from tests.support.runs import ServerThread, wait_until

Serve = Callable[..., ServerThread]
SERVER, PEERS = ob.methods.ASGD(lr=0.01), ob.methods.LocalSGD(period=2)


class Net(nn.Module):
    """Has frozen parameters, a module with two names, and many buffers: some are empty or not in the state_dict."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        g = torch.Generator().manual_seed(seed)
        draw = lambda *shape: torch.randn(*shape, generator=g, dtype=torch.float64)  # noqa: E731
        self.features = nn.Linear(3, 4, dtype=torch.float64)
        for p in self.features.parameters():
            p.data.copy_(draw(*p.shape))
            p.requires_grad_(False)
        self.norm = nn.BatchNorm1d(4, dtype=torch.float64)
        self.head = nn.Linear(4, 4, dtype=torch.float64)
        self.tied = self.head
        self.register_buffer("mask", draw(7) > 0)
        self.register_buffer("order", torch.randperm(9, generator=g))
        self.register_buffer("phase", draw(4, 4).t(), persistent=False)
        self.register_buffer("short", draw(3).bfloat16())
        self.register_buffer("nothing", torch.empty(0))
        self.register_buffer("none", None)
        self.register_buffer("steps", torch.zeros((), dtype=torch.int64))

    def forward(self, x: Tensor) -> Tensor:
        self.steps += 1
        return self.head(self.norm(self.features(x)) @ self.phase)


def untrained_state(model: nn.Module) -> dict[str, Tensor]:
    """Copies of the frozen parameters and buffers, by name."""
    fixed = {name: p.detach().clone() for name, p in model.named_parameters() if not p.requires_grad}
    return fixed | {name: buffer.clone() for name, buffer in model.named_buffers()}


def equal(a: dict[str, Tensor], b: dict[str, Tensor]) -> bool:
    return a.keys() == b.keys() and all(torch.equal(a[name], b[name]) for name in a)


# digests


@pytest.mark.parametrize(
    "dtype", [torch.float32, torch.float64, torch.bfloat16, torch.int64, torch.bool, torch.complex64]
)
@pytest.mark.parametrize("length", [0, 1, 7, 3 * WORDS + 5])
def test_a_digest_covers_all_bytes_and_their_order(dtype: torch.dtype, length: int) -> None:
    t = (torch.arange(length) % 251 > 100).to(dtype) if dtype == torch.bool else torch.arange(length).to(dtype)
    assert digest(t) == digest(t.clone()) == digest(torch.stack([t, t])[1])
    assert digest(t) != digest(torch.cat([t, t[:1] if length else torch.zeros(1, dtype=dtype)]))
    for k in {0, length // 2, length - 1} if length else ():
        other = t.clone()
        other[k] = 1 - other[k] if dtype != torch.bool else ~other[k]
        assert digest(t) != digest(other) or torch.equal(t, other)
    if length > 1 and dtype != torch.bool:
        assert digest(t) != digest(t.flip(0))  # a sum alone would be the same


def test_a_digest_does_not_depend_on_the_memory_format() -> None:
    t = torch.randn(5, 7)
    assert digest(t.t()) == digest(t.t().contiguous()) != digest(t)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_digest_tells_a_tensor_from_its_negative(dtype: torch.dtype) -> None:
    """Flipped signs cancel out in a weighted sum of words, which is why that is no digest."""
    t = torch.arange(1.0, 9.0, dtype=dtype)
    other = t.clone()
    other[[1, 3]] *= -1
    assert digest_and_sum(t)[1] == digest_and_sum(other)[1]
    assert digest(t) != digest(other)


@pytest.mark.parametrize(
    "view",
    [
        lambda t: t,
        lambda t: t.permute(2, 0, 1),
        lambda t: t.transpose(1, 2),
        lambda t: t.flatten()[1:],
        lambda t: t.flatten()[::2],
        lambda t: t[:1, :1, :1].expand(3, 400, 500),
        lambda t: t[0, :1, 0],
    ],
)
def test_the_parts_of_a_tensor_are_its_bytes_and_hold_no_copy_of_it(view: Callable[[Tensor], Tensor]) -> None:
    t = view(torch.randn(2, 701, 499))
    found = list(parts(t))
    assert [offset for offset, _ in found] == list(range(0, t.nbytes, PART))
    assert torch.equal(torch.cat([part for _, part in found]), as_bytes(t))
    for _, part in found:
        memory = part.untyped_storage()
        assert memory.data_ptr() == t.untyped_storage().data_ptr() or memory.nbytes() <= PART


# the state at a host, and workers that join


class HostState:
    """A host's copy of the frozen parameters and buffers, and the workers that join."""

    def __init__(self) -> None:
        self.network = FakeNetwork(HostHarness(SERVER))

    @property
    def state(self) -> ModelState:
        return self.network.host.state.model_state

    def join(self, model: nn.Module, buffers: bool = True) -> FrozenState:
        shared, host = FrozenState(model, buffers), HostLink(self.network, "10.0.0.1:1", "the server")
        if agree_on_terms(host, f.Hello(str(len(self.network.host.sent)), 2, 0), read, shared).first:
            host.send(f.Model(), torch.zeros(8, dtype=torch.uint8))
        host.max_payload = 8
        host.receive(f.Reply, "its first reply", 8)
        shared.joined(RankGroup())
        return shared


def test_all_workers_get_the_state_of_the_first_one() -> None:
    host, first, second = HostState(), Net(1), Net(2)
    before = untrained_state(first)
    assert not equal(before, untrained_state(second))
    assert host.join(first).received == []
    received = host.join(second).received
    assert equal(untrained_state(first), before)
    assert equal(untrained_state(second), before)
    assert len(received) == 6  # the buffers of batch norm, the counter and the empty buffer are equal and not sent
    assert host.join(second).received == []


def test_a_model_whose_state_has_other_shapes_or_names_is_refused() -> None:
    host, other = HostState(), Net(2)
    host.join(Net(1))
    other.register_buffer("mask", torch.zeros(8) > 0)
    with pytest.raises(
        ValueError, match=r"buffer mask \[8\] of bool in the worker's model and buffer mask \[7\] of bool in"
    ):
        host.join(other)
    with pytest.raises(ValueError, match=r"is none in the worker's model and buffer mask"):
        host.join(nn.Linear(3, 1))


def test_a_worker_can_keep_its_own_buffers() -> None:
    """It still gets the frozen parameters of the first worker."""
    host, first, second = HostState(), Net(1), Net(2)
    host.join(first)
    mask = second.mask.clone()
    host.join(second, buffers=False)
    assert torch.equal(second.features.weight, first.features.weight)
    assert torch.equal(second.mask, mask)


def test_a_worker_that_joins_again_keeps_its_state() -> None:
    """It has trained since it joined first."""
    host, model = HostState(), Net(1)
    shared = host.join(model)
    model.steps += 5
    assert all(d is None for d in shared.account().digests)
    assert int(model.steps) == 5


A = TensorChange(StateEntry("a", (PART + 1,), "torch.uint8", True), ["a"])


@pytest.mark.parametrize(
    ("frames", "why"),
    [
        ([f.StateTensor(99)], "sends StateTensor 99, which was not requested"),
        ([f.StateTensor(0)], "sends StateTensor 0, which was not requested"),
        ([f.StateTensor(0, A._replace(entry=A.entry._replace(dtype="torch.int3000")))], "which was not requested"),
        ([f.StateTensor(0, A), f.StateTensor(0, A._replace(keys=["b"]), PART)], "sends StateTensor 0 from byte"),
    ],
    ids=["no such entry", "the host has it", "no such dtype", "a part of another tensor"],
)
def test_state_that_was_not_requested_is_refused(frames: list[f.StateTensor], why: str) -> None:
    harness, shared = HostHarness(SERVER), FrozenState(Net(1))
    entries = [shared.bytes_of(k) for k in range(len(shared.entries))]
    harness.join("it", torch.zeros(20), entries, state=shared.account())
    harness.send("it", f.StateTensor(0, TensorChange(shared.entries[0], ["mask"])), entries[0])
    for frame in frames:
        harness.send("it", frame, torch.zeros(1 if frame.offset else PART, dtype=torch.uint8))
    assert why in harness.refusal("it").reason
    assert list(harness.state.model_state.changed) == ["mask"]


def test_a_first_worker_whose_state_does_not_match_its_digest_is_refused() -> None:
    """The next worker then counts as the first."""
    harness, shared = HostHarness(SERVER), FrozenState(Net(1))
    harness.connect("it")
    harness.send("it", f.Hello("it", 20, 0, state=shared.account()))
    harness.send("it", f.StateTensor(0), shared.bytes_of(0) + 1)
    assert "which does not match its digest" in harness.refusal("it").reason
    assert harness.join("another", torch.zeros(20), [], state=StateAccount()).first


@pytest.mark.parametrize(
    "account",
    [
        StateAccount([StateEntry("a", (1,), "torch.float32", True)], [], []),
        StateAccount([StateEntry("a", (1,), "torch.int8", True)], [], [1], sums=[1, 2]),
        StateAccount([StateEntry("a", (1,), "torch.int8", True)], [], [None], earlier=[1, 2]),
        StateAccount([StateEntry("a", (1,), "torch.int8", True)], [], [1], sealed=[1]),
        StateAccount([StateEntry("a", (-1,), "torch.int8", True)], [], [1]),
        StateAccount([StateEntry("a", (1,), "torch.float31", True)], [], [1]),
    ],
)
def test_an_invalid_account_of_the_state_is_ignored(account: StateAccount) -> None:
    assert not account.valid
    harness = HostHarness(SERVER)
    assert harness.join("it", torch.zeros(20), state=account).requested == []
    assert harness.state.model_state.entries == ()


# quantized and offloaded tensors


class Wrapper(Tensor):
    """Like the tensors of torchao: it reports a floating-point dtype, and has its numbers in others."""

    @staticmethod
    def __new__(cls, codes: Tensor, scale: Tensor) -> Any:
        return Tensor._make_wrapper_subclass(cls, codes.shape, dtype=scale.dtype)

    def __init__(self, codes: Tensor, scale: Tensor) -> None:
        self.codes, self.scale = codes, scale

    def __tensor_flatten__(self) -> tuple[list[str], None]:
        return ["scale", "codes"], None

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        assert func is torch.ops.aten.detach.default, func
        return cls(args[0].codes, args[0].scale)


def quantized(kind: str, checkpoint: int, seed: int) -> Net:
    """As torchao does it, or bitsandbytes in 4 or 8 bits."""
    model, codes, scale = Net(seed), torch.full((4, 3), checkpoint, dtype=torch.int8), torch.tensor(0.5 + checkpoint)
    model.features.weight = nn.Parameter(Wrapper(codes, scale) if kind == "wrapper" else codes, requires_grad=False)
    if kind != "wrapper":
        setattr(model.features.weight, kind, scale)
    return model


@pytest.mark.parametrize("kind", ["wrapper", "quant_state", "SCB"])
def test_a_quantized_tensor_is_compared_and_never_travels(kind: str) -> None:
    """With the codes of one checkpoint and the scales of another, a worker would train a third model."""
    host, first, second = HostState(), quantized(kind, 1, 1), quantized(kind, 1, 2)
    states = [host.join(first), host.join(second)]
    assert torch.equal(second.features.bias, first.features.bias)
    assert not [frame for state in states for frame, _ in state.changed(True)]
    assert "1 of its frozen parameters and buffers (0.0 MB: features.weight)" in host.state.omission
    with pytest.raises(ValueError, match=r"features.weight \[4, 3\] of \w+ is quantized, .* load the same checkpoint"):
        host.join(quantized(kind, 2, 1))


def offloaded(seed: int) -> Net:
    """As accelerate leaves a module for which the card has no room."""
    model = Net(seed)
    model.features.to("meta")
    return model


@pytest.mark.parametrize("order", [(True, False, False), (False, True, False)], ids=["the first", "a later one"])
def test_a_worker_may_offload_what_others_keep(order: tuple[bool, ...]) -> None:
    host, models = HostState(), [offloaded(k) if offloads else Net(k) for k, offloads in enumerate(order)]
    assert not [frame for model in models for frame, _ in host.join(model).changed(True)]
    kept = [model for model in models if not model.features.weight.is_meta]
    assert len(kept) == 2
    assert torch.equal(kept[1].features.weight, kept[0].features.weight)
    assert torch.equal(host.state.module_state_dict({})["features.weight"], kept[0].features.weight)
    assert all(torch.equal(model.order, models[0].order) for model in models)


def test_a_run_that_was_stored_without_its_offloaded_tensors_goes_on() -> None:
    """Earlier releases did not list them."""
    host, earlier = HostState(), Net(1)
    earlier.features = nn.Identity()
    host.join(earlier)
    host.network.host.state.run.model_state = ModelState.from_state_dict(host.state.state_dict())
    host.join(offloaded(1))
    assert torch.equal(host.state.module_state_dict({})["order"], earlier.order)


# what a script changes


class Averaged(nn.Module):
    """Changes each kind of tensor that is not trained, in each way."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Linear(3, 8)
        self.average, self.target, self.base = (copy.deepcopy(self.net).requires_grad_(False) for _ in range(3))
        self.alias, self.calls = self.average, 0
        self.register_buffer("queue", torch.zeros(0))
        self.register_buffer("order", torch.arange(5))
        self.register_buffer("scale", torch.ones(2))
        self.register_buffer("first", None)

    def forward(self, x: Tensor) -> Tensor:
        for slow, fast in zip(self.average.parameters(), self.net.parameters(), strict=True):
            slow.data.lerp_(fast.data, 0.5)
        self.target = copy.deepcopy(self.net).requires_grad_(False)
        self.order.data.copy_(self.order.roll(1))
        self.queue, self.scale, self.calls = torch.cat([self.queue, x[0]]), self.scale.double() / 3, self.calls + 1
        self.first = x.clone() if self.first is None else self.first
        return self.net(x).square().mean()

    def get_extra_state(self) -> Tensor:
        return torch.tensor(self.calls)


@pytest.mark.parametrize("done", [True, False], ids=["done", "stopped"])
def test_a_worker_that_leaves_sends_what_has_changed_and_nothing_else(done: bool) -> None:
    model = Averaged()
    state = HostState().join(model)
    for _ in range(2):
        model.net.bias.data += 1
        model.net.weight.data += 1
        model(torch.ones(1, 3))
    model.net.requires_grad_(False)  # it is still a part of the vector
    for _ in "again, if its connection breaks", "meanwhile":
        keys = {key for frame, _ in state.changed(done) for key in frame.change.keys}
        assert keys == {key for key in model.state_dict() if not key.startswith(("net.", "base."))}


def test_a_worker_that_is_done_finds_a_single_changed_number() -> None:
    model = nn.ModuleList([nn.Linear(1, 1), nn.Linear(4 * frozen.SAMPLE, 1).requires_grad_(False)])
    state = HostState().join(model)
    model[1].weight.data[0, 1] += 1
    assert {frame.change.entry.name for frame, _ in state.changed(True)} == {"1.weight"}


def leave_with(harness: HostHarness, worker: int, steps: int, done: bool, value: float) -> None:
    """Let a worker that has joined take ``steps``, and leave with this ``value`` in its buffer."""
    for _ in range(steps):
        harness.send(worker, f.Push(harness.state.records.steps.get(worker, 0), 1), as_bytes(torch.zeros(2)))
    harness.send(worker, f.StateTensor(0, TensorChange(ONE.entries[0], ["a"], done)), as_bytes(torch.tensor([value])))
    harness.send(worker, f.Leaving(done))


ONE = StateAccount([StateEntry("a", (1,), "torch.float32", False)], [("a", "a")], [digest(torch.zeros(1))])


@pytest.mark.parametrize(
    ("first_is_done", "steps", "restarts", "kept"), [(True, 5, False, 2), (True, 4, False, 1), (False, 1, False, 2), (True, 1, True, 1)]
)  # fmt: skip
def test_the_result_has_the_last_version_unless_that_has_seen_few_steps(
    first_is_done: bool, steps: int, restarts: bool, kept: int
) -> None:
    """The steps before a restart do not count: the new process has begun its average anew."""
    harness = HostHarness(SERVER, workers=2)
    for worker in range(2):
        harness.join(worker, torch.zeros(2), [as_bytes(torch.zeros(1))], worker=worker, state=ONE)
    if restarts:
        for step in range(20):
            harness.send(1, f.Push(step, 1), as_bytes(torch.zeros(2)))
        harness.disconnect(1)
        harness.connect(1)
        harness.send(1, f.Hello("another process", 2, 0, 1, state=ONE))
    leave_with(harness, 0, 10, first_is_done, 1.0)
    leave_with(harness, 1, steps, True, 2.0)
    assert 1 in harness.state.lifecycle.finished
    assert harness.state.model_state.module_state_dict({})["a"].item() == kept


@pytest.mark.parametrize("value", [3.0, math.nan])
def test_a_newcomer_goes_on_with_what_a_worker_has_left_unless_that_has_diverged(value: float) -> None:
    harness = HostHarness(SERVER)
    harness.join(0, torch.zeros(2), [as_bytes(torch.zeros(1))], worker=0, state=ONE)
    leave_with(harness, 0, 1, False, value)
    provided = harness.join(1, torch.zeros(2), state=ONE).provided
    assert [harness.expect(1, f.StateTensor)[1].view(torch.float32).item() for _ in provided] == [3.0] * (value == 3)


def test_the_buffers_in_a_snapshot_of_format_3_are_kept() -> None:
    state = ModelState(ONE, {0: as_bytes(torch.zeros(1))})
    state.restore_changes({"changed": unnumbered.changed_buffers({0: as_bytes(torch.ones(1))}, ONE.entries)})
    assert state.module_state_dict({})["a"].item() == 1


# runs in this process


def run_config(method: ob.Method) -> RunConfig:
    return RunConfig(method, workers=2, timeout=20.0, beat=0.05)


def train(model: Net, replica: ob.Replica, steps: int = 4) -> None:
    for k in range(steps):
        model(
            torch.randn(8, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(k))
        ).square().sum().backward()
        replica.step()


@pytest.mark.parametrize("method", [SERVER, PEERS], ids=["server", "peers"])
def test_the_saved_model_loads_strictly(serve: Serve, method: ob.Method) -> None:
    """It has the frozen parameters of all workers, and the buffers of the last one that left."""
    run, models = serve(run_config(method)), [Net(1), Net(2)]
    starts = [untrained_state(model) for model in models]
    joined = threading.Barrier(2)

    def work(i: int) -> dict[str, Tensor]:
        replica = ob.Replica(models[i], method, rendezvous=run.rendezvous(i))
        joined.wait(60)
        initial = untrained_state(models[i])
        joined.wait(60)
        train(models[i], replica)
        replica.leave()
        return initial

    with ThreadPoolExecutor(2) as pool:
        initial = list(pool.map(work, range(2)))
    run.join()
    assert equal(*initial)
    assert any(equal(initial[0], start) for start in starts)
    saved = Net(3)
    saved.load_state_dict(torch.load(run.folder / "model.pt", weights_only=True))
    for name in ("features.weight", "features.bias", "mask", "order", "short"):
        assert torch.equal(untrained_state(saved)[name], initial[0][name])
    assert "phase" not in torch.load(run.folder / "model.pt", weights_only=True)
    assert any(
        equal({**untrained_state(saved), "phase": initial[0]["phase"]}, untrained_state(model)) for model in models
    )
    assert int(saved.steps) == 4


@pytest.mark.usefixtures("each_size")
@pytest.mark.parametrize("method", [SERVER, PEERS, ob.Automatic()], ids=["server", "peers", "automatic"])
def test_the_result_has_every_tensor_that_the_script_has_changed(serve: Serve, method: ob.Method) -> None:
    """Also after its host is resumed, without any worker."""
    run, model = serve(RunConfig(method, workers=1, timeout=20.0, beat=0.05)), Averaged()
    optimizer = None if method is SERVER else torch.optim.SGD(model.net.parameters(), 0.1)
    with ob.Replica(model, method, optimizer=optimizer, rendezvous=run.rendezvous(0)) as replica:
        for x in replica.shard(torch.randn(4, 2, 3)):
            model(x).backward()
            replica.step()
        replica.finish()
    for _ in range(2):
        run.join()
        saved = torch.load(run.folder / "model.pt", weights_only=True)
        torch.testing.assert_close(saved, dict(model.state_dict()), rtol=0, atol=0)
        files = load_file(run.folder / "model.safetensors")
        assert {"average.weight", "target.bias", "queue", "first"} <= files.keys()
        torch.testing.assert_close(files, {key: saved[key] for key in files}, rtol=0, atol=0)
        (run.folder / "model.pt").unlink()
        run = serve(RunConfig(method, workers=1), resume=True)


def test_a_resumed_run_keeps_the_state(serve: Serve) -> None:
    """A worker that joins after the restart gets the state of the first worker, as training has left it."""
    run, first = serve(run_config(SERVER)), Net(1)
    before = untrained_state(first)
    replica = ob.Replica(first, SERVER, rendezvous=run.rendezvous(0))
    train(first, replica)
    replica.leave(done=False)
    wait_until(lambda: "worker 0 has left" in run.log_lines, "the end of worker 0")
    run.stop()
    resumed, second = serve(run_config(SERVER), resume=True), Net(2)
    replica = ob.Replica(second, SERVER, rendezvous=resumed.rendezvous(1))
    assert equal(untrained_state(second), untrained_state(first))
    replica.leave(done=False)
    resumed.stop()
    model = torch.load(run.folder / "model.pt", weights_only=True)
    assert int(model["steps"]) == 4  # from the worker that has trained
    assert torch.equal(model["order"], before["order"])


@pytest.mark.filterwarnings("ignore:.*weight_norm.*:FutureWarning")
def test_models_with_the_old_weight_norm_can_train(serve: Serve) -> None:
    """At each call they compute the weight again, from a parameter and buffers."""

    def net() -> nn.Module:
        torch.manual_seed(2)
        first = nn.utils.weight_norm(nn.Linear(3, 4, dtype=torch.float64))
        return nn.Sequential(first, nn.utils.spectral_norm(nn.Linear(4, 1, dtype=torch.float64)))

    model, plain = net(), net()
    sgd = torch.optim.SGD(plain.parameters(), 0.01)
    run = serve(run_config(SERVER))
    replica = ob.Replica(model, rendezvous=run.rendezvous(0))
    for k in range(4):
        x = torch.randn(8, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(k))
        model(x).square().sum().backward()
        plain(x).square().sum().backward()
        replica.step()
        sgd.step()
        sgd.zero_grad()
    replica.leave()
    for ours, theirs in zip(model.state_dict().values(), plain.state_dict().values(), strict=True):
        torch.testing.assert_close(ours, theirs, rtol=1e-9, atol=1e-12)
