"""Running statistics of batch normalisation, recomputed for the parameters that a run would ship."""

import copy
import pickle

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.optim.swa_utils import update_bn
from torch.utils.checkpoint import checkpoint

import offbeat as ob
from offbeat.replica.buffers import BYTES, MINIBATCHES, BatchNormStatistics
from offbeat.runtime.protocol.config import RunConfig
from tests.support.bowl import TOLERANCE
from tests.support.runs import make_logger


class Net(nn.Module):
    """Has a batch norm, and modules that must not change: dropout, a counter and a frozen batch norm."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.norm, self.second = nn.Linear(3, 8), nn.BatchNorm1d(8), nn.Linear(8, 8)
        self.frozen, self.drop = nn.BatchNorm1d(8), nn.Dropout(0.5)
        self.register_buffer("calls", torch.zeros((), dtype=torch.int64))

    def forward(self, x: Tensor, scale: float = 1.0) -> Tensor:
        self.calls += 1
        return self.drop(self.frozen(self.second(self.norm(self.first(scale * x)))))


def net() -> Net:
    torch.manual_seed(3)
    model = Net().double()
    model.train()
    model.frozen.eval()
    return model


def batches(count: int, size: int = 16) -> list[Tensor]:
    return [torch.randn(size, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(k)) for k in range(count)]


def change_parameters(model: nn.Module) -> None:
    with torch.no_grad():
        for p in model.parameters():
            p.mul_(1.7).add_(0.3)


def test_recomputed_statistics_are_those_of_a_new_pass() -> None:
    """`update_bn` gives the same statistics. Nothing else changes, and no random number is drawn."""
    model, messages = net(), list[str]()
    statistics = BatchNormStatistics(model, make_logger(messages))
    for x in batches(5):
        model(x, scale=2.0)
    change_parameters(model)
    reference, random_state = copy.deepcopy(model), torch.get_rng_state()
    frozen, batches_tracked = reference.frozen.running_mean.clone(), int(model.norm.num_batches_tracked)
    statistics.recompute()
    assert torch.equal(torch.get_rng_state(), random_state)
    update_bn([2.0 * x for x in batches(5)], reference)
    for ours, theirs in (
        (model.norm.running_mean, reference.norm.running_mean),
        (model.norm.running_var, reference.norm.running_var),
    ):
        torch.testing.assert_close(ours, theirs, rtol=TOLERANCE, atol=TOLERANCE)
    assert torch.equal(model.frozen.running_mean, frozen)
    assert int(model.norm.num_batches_tracked) == batches_tracked
    assert int(model.calls) == 5
    assert model.norm.momentum == 0.1
    assert not messages


@pytest.mark.parametrize("mode", ["eval", "no_grad"])
def test_only_calls_in_training_are_recorded(mode: str) -> None:
    model = net()
    statistics = BatchNormStatistics(model, make_logger())
    if mode == "eval":
        model.eval()
    with torch.set_grad_enabled(mode == "eval"):
        model(batches(1)[0])
    before = model.norm.running_mean.clone()
    statistics.recompute()
    assert not statistics.calls
    assert torch.equal(model.norm.running_mean, before)


def test_the_recorded_minibatches_are_bounded() -> None:
    model = net()
    statistics = BatchNormStatistics(model, make_logger())
    for x in batches(MINIBATCHES + 7):
        model(x)
    assert [
        torch.equal(c.arguments[0][0], x) for c, x in zip(statistics.calls, batches(MINIBATCHES + 7)[7:], strict=True)
    ] == [True] * MINIBATCHES
    large = torch.empty(1, dtype=torch.float64).expand(BYTES // 8 + 1)  # reports a large size without using memory
    for _ in range(2):
        statistics.record(model, ((large,), {}))
    assert len(statistics.calls) == 1
    statistics.close()
    model(batches(1)[0])
    assert not statistics.calls


def test_statistics_stay_if_the_model_cannot_be_called_again() -> None:
    """The log has one warning."""
    model, messages = net(), list[str]()
    statistics = BatchNormStatistics(model, make_logger(messages))
    model(batches(1)[0])
    before = {name: buffer.clone() for name, buffer in model.named_buffers()}
    model.drop = nn.Linear(5, 1)
    for _ in range(2):
        statistics.recompute()
    assert len(messages) == 1
    assert "do not fit the run's weights" in messages[0]
    assert all(torch.equal(buffer, before[name]) for name, buffer in model.named_buffers())


def test_calls_of_copies_of_the_model_are_not_recorded() -> None:
    """A pickle of the model can also be loaded without offbeat."""
    model = net()
    statistics = BatchNormStatistics(model, make_logger())
    model(batches(1)[0])
    for other in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        other(batches(1)[0])
    assert len(statistics.calls) == 1
    plain = nn.Sequential(nn.BatchNorm1d(2))
    kept = BatchNormStatistics(plain, make_logger())
    assert kept.layers
    assert plain._forward_pre_hooks
    assert b"offbeat" not in pickle.dumps(plain)


class Parts(nn.Module):
    """A body and two heads, without a ``forward``."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Linear(3, 8)
        self.norm = nn.BatchNorm1d(8)
        self.body, self.head, self.other = (nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8)) for _ in range(3))
        self.net = nn.Sequential(nn.Linear(3, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 8), nn.BatchNorm1d(8))


class Whole(Parts):
    def forward(self, x: Tensor) -> Tensor:
        return self.head(F.relu(self.body(F.relu(self.norm(self.stem(x.flatten(1)))))))


class Checkpointed(Parts):
    def forward(self, x: Tensor) -> Tensor:
        return checkpoint(self.body, self.stem(x), use_reentrant=False)


class Scaling(Whole):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x / 2)


class Breaking(Parts):
    def forward(self, x: Tensor) -> Tensor:
        x = self.net(x)
        torch._dynamo.graph_break()
        return self.body(x)


def compiled(function, **options):
    return torch.compile(function, backend="aot_eager", **{"fullgraph": True} | options)


def compiled_in_place(model):
    model.compile(backend="aot_eager", fullgraph=True)
    return model


def two_heads(model):
    def call(x):
        features = model.body(model.stem(x))
        return model.head(features) + model.other(features)

    return call


CALLS = {
    "a child": (Parts, lambda model: model.net),
    "forward of a sequence": (Parts, lambda model: model.net.forward),
    "forward with functions": (Whole, lambda model: model.forward),
    "grandchildren": (Parts, lambda model: lambda x: model.net[1](model.net[0](x))),
    "two heads": (Parts, two_heads),
    "a view": (Parts, lambda model: lambda x: model.head(model.net(x)[2:].view(-1, 8))),
    "checkpointed": (Checkpointed, lambda model: model),
    "compiled": (Whole, compiled),
    "compiled in place": (Whole, compiled_in_place),
    "a compiled child": (Parts, lambda model: compiled(model.net)),
    "a compiled forward": (Whole, lambda model: compiled(model.forward)),
    "compiled and checkpointed": (Checkpointed, compiled),
    "compiled with a break": (Breaking, lambda model: compiled(model, fullgraph=False)),
}


def trained(kind, caller, messages):
    """A model that has been called in some steps, its twin before them, and its statistics. Both have other weights."""
    torch.manual_seed(3)
    twin = copy.deepcopy(model := kind().double())
    statistics, call = BatchNormStatistics(model, make_logger(messages)), caller(model)
    for x in batches(MINIBATCHES + 1):
        call(x).square().sum().backward()
        statistics.note_step()
    change_parameters(model), change_parameters(twin)
    return model, twin, statistics


def running(model: nn.Module) -> dict[str, Tensor]:
    return {name: t.clone() for name, t in model.named_buffers() if "running" in name}


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # by the compiler, after a break
@pytest.mark.parametrize("way", CALLS)
def test_statistics_are_recomputed_whichever_module_the_script_calls(way: str) -> None:
    kind, caller = CALLS[way]
    messages = list[str]()
    model, twin, statistics = trained(kind, caller, messages)
    statistics.recompute()
    for layer in twin.modules():
        layer.momentum = None
    with torch.no_grad(), torch.compiler.set_stance("force_eager"):
        for x in batches(MINIBATCHES + 1)[1:]:
            caller(twin)(x)
    torch.testing.assert_close(running(model), running(twin), rtol=TOLERANCE, atol=TOLERANCE)
    assert not messages


@pytest.mark.filterwarnings("ignore:The .grad attribute")
def test_equal_blocks_still_share_their_compiled_graphs() -> None:
    class Block(Breaking):
        def forward(self, x: Tensor) -> Tensor:
            return super().forward(x)[:, :3]

    def graphs(is_recorded: bool) -> int:
        torch.compiler.reset()
        found, model = [], nn.Sequential(*(Block() for _ in range(4))).double()
        statistics = BatchNormStatistics(model if is_recorded else nn.Identity(), make_logger())
        call = torch.compile(model, backend=lambda graph, _: found.append(graph) or graph)
        for x in batches(2):
            call(x), statistics.note_step()
        return len(found)

    assert graphs(True) == graphs(False)


def test_compiled_code_is_not_compiled_again_for_the_recording() -> None:
    graphs, model = [], Whole().double()
    statistics = BatchNormStatistics(model, make_logger())
    call = torch.compile(model, backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True)
    for x in batches(4):
        call(x), call(x), statistics.note_step(), statistics.recompute()
    assert (len(graphs), len(statistics.calls)) == (1, 4)


@pytest.mark.parametrize(
    ("kind", "caller", "named"),
    [
        (Parts, lambda model: lambda x: model.head(model.net(x).exp()), "of head.1 do not"),
        (Parts, lambda model: lambda x: model.head(model.net(x).relu_()), "of head.1 do not"),
        (Scaling, lambda model: model.forward, "of body.1, head.1 do not"),
    ],
)
def test_layers_that_cannot_be_reached_are_named_once(kind, caller, named: str) -> None:
    messages = list[str]()
    _, _, statistics = trained(kind, caller, messages)
    statistics.recompute(), statistics.recompute()
    (message,) = messages
    assert named in message


def test_a_head_that_the_last_minibatches_do_not_reach_keeps_its_statistics() -> None:
    model, _, statistics = trained(Whole, lambda model: model, [])
    model.other[1].running_mean.fill_(3.0)
    statistics.recompute()
    assert model.other[1].running_mean.eq(3.0).all()


@pytest.mark.parametrize("alternates", [False, True])
def test_a_part_that_trains_on_in_evaluation_mode_keeps_its_statistics_unless_it_alternates(alternates: bool) -> None:
    model, _, statistics = trained(Parts, lambda model: model.net, [])
    statistics.recompute()
    for k, x in enumerate(batches(4)):
        model.net.train(alternates and k % 2 == 0)(x)
        statistics.note_step()
    change_parameters(model)
    before = model.net[1].running_mean.clone()
    statistics.recompute()
    assert torch.equal(model.net[1].running_mean, before) != alternates


def test_no_activations_are_kept_of_parts_that_are_called_with_each_others_outputs() -> None:
    _, _, statistics = trained(Parts, lambda model: model.net.forward, [])
    assert [call.bytes for call in statistics.calls] == [x.nbytes for x in batches(MINIBATCHES)]


def test_instance_norm_gets_the_mean_of_its_statistics() -> None:
    model = nn.InstanceNorm1d(16, track_running_stats=True).double()
    statistics = BatchNormStatistics(model, make_logger())
    for x in batches(3):
        model(x[None])
    statistics.recompute()
    torch.testing.assert_close(model.running_mean, torch.stack(batches(3)).mean((0, 2)))


@pytest.mark.parametrize("way", ["a child", "a compiled child"])
def test_a_script_that_calls_a_child_ends_its_pass_with_the_statistics_of_the_runs_model(clock, way: str) -> None:
    run, model, data = clock.serve(RunConfig(ob.DanaZero(0.05), beat=0.05)), Parts().double(), batches(6)
    replica, call = ob.Replica(model, rendezvous=run.rendezvous(0)), CALLS[way][1](model)
    for x in replica.shard(data):
        (call(x) - x[:, :1]).square().mean().backward()
        replica.step()
    torch.testing.assert_close(model.net[1].running_mean, model.net[0](torch.cat(data)).mean(0).detach())
    replica.leave()
