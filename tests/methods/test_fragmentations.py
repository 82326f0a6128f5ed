"""How models are divided into fragments, and learners that are weighed by their tokens: in all engines."""

import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor, nn

import offbeat as ob
from offbeat._base.formats import Corrupt
from offbeat.core.fragments import Contiguous, Fragmentation, Fragments, Piece
from offbeat.core.server import ParameterServer
from offbeat.entry import enter
from offbeat.methods import Balanced, Compressed, DecoupledDiLoCo, EmbeddingsApart, StreamingDiLoCo, Strided
from offbeat.names import read
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.runtime.worker.describe import task_hello
from offbeat.simulator.replay import replay
from tests.support.bowl import same
from tests.support.host_harness import HostHarness
from tests.support.runs import make_logger
from tests.support.virtual_runs import Clock, train_task

SGD = ob.SGD(0.05)
SHAPES = {"wte": (5, 2), "h.0.w": (2, 3), "h.0.b": (1,), "h.1.w": (4,), "h.2.w": (3,), "h.10.w": (2,), "norm": (1,)}
RULES = [Contiguous(), Balanced(), Strided(), EmbeddingsApart(), EmbeddingsApart(Strided())]


class Layers(ob.tasks.Quadratic):
    """A quadratic problem with the tensors of a small transformer. Its minibatches differ in size."""

    shapes: ClassVar[dict[str, tuple[int, ...]]] = SHAPES

    def tokens(self, worker: int, step: int) -> int:
        return 100 * (worker + 1) + step % 5


LAYERS = Layers(d=27, noise=0.3)


def decoupled(rule: Fragmentation, fragments: int = 3, **settings: Any) -> DecoupledDiLoCo:
    """Without overtime, so that the result of a real run does not depend on when replies arrive."""
    return DecoupledDiLoCo(SGD, period=2 * fragments, fragments=fragments, fragmentation=rule, overtime=0, **settings)


@given(
    st.sampled_from(RULES), st.lists(st.integers(0, 9), min_size=7, max_size=7), st.integers(2, 4), st.integers(1, 3)
)
def test_fragments_and_shares_make_up_the_model(
    rule: Fragmentation, sizes: list[int], count: int, servers: int
) -> None:
    x = torch.arange(1.0, sum(sizes) + 1)
    fragments = decoupled(rule, count).divide(len(x), {name: (size,) for name, size in zip(SHAPES, sizes, strict=True)})
    parts, pasted = [fragments.cut(x, k) for k in range(count)], torch.zeros_like(x)
    shares = [fragments.share(x, i, servers) for i in range(servers)]
    for k, part in enumerate(parts):
        pasted = fragments.paste(pasted, k, part)
        assert torch.equal(torch.cat([fragments.of_share(i, servers).cut(s, k) for i, s in enumerate(shares)]), part)
    assert [len(part) for part in parts] == fragments.sizes
    for whole in (pasted, fragments.join(parts), fragments.join_shares(shares)):
        assert torch.equal(whole, x)
    if rule == Balanced():
        assert max(fragments.sizes) - min(fragments.sizes) <= max(sizes)


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        (Contiguous(), "wte | wte h.0.w h.0.b h.1.w | h.1.w h.2.w h.10.w norm"),
        (Balanced(), "wte | h.0.w h.10.w norm | h.0.b h.1.w h.2.w"),
        (Strided(), "h.0.w h.0.b h.10.w | h.1.w norm | wte h.2.w"),
        (EmbeddingsApart(Strided()), "wte | h.0.w h.0.b h.2.w | h.1.w h.10.w norm"),
    ],
    ids=repr,
)
def test_which_tensors_each_fragment_has(rule: Fragmentation, expected: str) -> None:
    fragments = read(repr(decoupled(rule))).divide(27, SHAPES)
    assert " | ".join(" ".join(piece.name for piece in pieces) for pieces in fragments.pieces) == expected


@dataclass(frozen=True)
class Forgetful(Fragmentation):
    def divide(self, tensors: Sequence[Piece], count: int) -> Fragments:
        return Balanced().divide(tensors[1:], count)


@pytest.mark.parametrize(
    ("method", "message"),
    [
        (decoupled(Balanced(), 8), "cannot make 8 fragments of 7 tensors: take fewer"),
        (decoupled(Strided(), 5), "cannot make 5 fragments of 4 numbered layers"),
        (decoupled(EmbeddingsApart(), 1), "needs at least 2"),
        (decoupled(EmbeddingsApart(names="table")), "must match some of the tensors, but not all: wte, h.0.w"),
        (decoupled(Forgetful()), "each of the 27 parameters once"),
    ],
)
def test_a_rule_that_does_not_suit_the_model_is_refused(method: ob.Method, message: str, clock: Clock) -> None:
    with pytest.raises(ValueError, match=message):
        ob.simulate(method, LAYERS, ob.Cluster(2), gradients=1)
    run = clock.serve(RunConfig(method, beat=0.05))
    with pytest.raises(ValueError, match=message):
        enter(run.rendezvous(0), LAYERS.x0(), None, task_hello(LAYERS), read, make_logger())


@pytest.mark.parametrize("codec", [ob.Levels(4), ob.Levels(8, stochastic=True), ob.Largest(0.5)], ids=repr)
def test_a_model_may_have_fewer_parameters_than_fragments(codec: Any) -> None:
    problem = ob.tasks.Quadratic(d=2)
    run = ob.simulate(Compressed(decoupled(Contiguous()), code=codec), problem, ob.Cluster(2), gradients=120)
    assert run.figures["loss"] < problem.evaluate(problem.x0())["loss"]


@pytest.mark.parametrize(
    ("method", "servers"),
    [
        (decoupled(Strided()), 1),
        (decoupled(EmbeddingsApart(), merge=ob.WeightedMean()), 2),
        (ob.Rounded(Compressed(decoupled(Balanced()), code=ob.Levels(stochastic=True))), 1),
    ],
    ids=["strided", "two servers", "compressed"],
)
def test_a_real_run_equals_a_simulation_and_resumes(method: ob.ServerMethod, servers: int, clock: Clock) -> None:
    def trained(gradients: int, resume: bool) -> Tensor:
        configs = [RunConfig(method, gradients, beat=0.05, shard=(k, servers)) for k in range(servers)]
        runs = [clock.serve(config, folder=str(k), resume=resume, restarted=resume) for k, config in enumerate(configs)]
        place = replace(runs[0].rendezvous(0), servers=tuple(run.address for run in runs))
        train_task(enter(place, LAYERS.x0(), None, task_hello(LAYERS), read, make_logger()), LAYERS)
        for run in runs:
            run.join()
        return method.divide(27, SHAPES).join_shares([run.x() for run in runs]) if servers > 1 else runs[0].x()

    x = trained(24, resume=False)
    assert same(x, ob.simulate(method, LAYERS, ob.Cluster(1), gradients=24).x)
    changed = trained(26, resume=True) != x  # by one message
    fragments = method.divide(27, SHAPES)
    assert fragments.cut(changed, 0).sum() == changed.sum() == fragments.sizes[0]


def test_engines_move_only_the_bytes_of_a_fragment(clock: Clock) -> None:
    method = decoupled(Strided())
    run = clock.serve(RunConfig(method, None, 2, beat=0.05, transport="tcp"))
    workers = [enter(run.rendezvous(k), LAYERS.x0(), None, task_hello(LAYERS), read, make_logger()) for k in range(2)]
    for worker in workers * 18:
        worker.node.count_tokens_of(LAYERS, worker.node.step)
        worker.step(LAYERS.grad(worker.x, worker.terms.worker, worker.node.step)[0], 0.0)
    for worker in workers:
        worker.leave(done=True)
    clock.wait_until(run.server.over, "the end")
    run.stop()
    for trace in (run.trace(), ob.simulate(method, LAYERS, ob.Cluster(2), gradients=36).trace):
        assert set(trace.column("sent").tolist()) == {0, *(8 * (size + 3) for size in (9, 5, 13))}
    assert same(replay(run.trace(), method, LAYERS).x, run.x())


@pytest.mark.parametrize(
    ("announced", "reason"), [(1, "announces fragment 1, and sends fragment 0"), (2, "model of 2")]
)
def test_a_message_of_another_fragment_than_announced_is_refused(announced: int, reason: str) -> None:
    harness = HostHarness(decoupled(Contiguous(), 2), workers=1)
    harness.join("a", torch.zeros(3, dtype=torch.float64))
    harness.expect("a", f.Reply)
    push, payload = f.Push(0, 2, fragment=announced), torch.zeros(32, dtype=torch.uint8)
    try:
        harness.send("a", push, payload)
        said = harness.refusal("a").reason
    except Corrupt as corrupt:
        said = str(corrupt)
    assert reason in said


# ---------------------------------------------------------------- tokens


@pytest.mark.parametrize("unit", [1, 1e30])
def test_a_move_weighs_its_tokens_times_its_tokens_per_step(unit: float) -> None:
    method = StreamingDiLoCo(SGD, period=1, fragments=1, outer_lr=1.0, outer_momentum=0.0)
    server, counts = ParameterServer.start(method, torch.zeros(2)), [(4, 400), (2, 600)]
    for worker in range(2):
        server.join(worker)
    for turn in (1, 2):
        for worker, (steps, tokens) in enumerate(counts):
            so_far = turn * torch.tensor([steps, 0, unit * tokens], dtype=torch.float64)
            server.visit(worker, (-torch.eye(2)[worker], *so_far))
        assert server.x().tolist() == pytest.approx([turn * 40 / 220, turn * 180 / 220])


def test_tokens_change_a_simulation_only_if_minibatches_differ(monkeypatch: pytest.MonkeyPatch) -> None:
    def simulated() -> Tensor:
        return ob.simulate(decoupled(Balanced()), LAYERS, ob.Cluster(3), gradients=90).x

    uneven = simulated()
    monkeypatch.setattr(Layers, "tokens", lambda *_: 512)
    even = simulated()
    monkeypatch.delattr(Layers, "tokens")
    assert torch.equal(even, simulated())
    assert not torch.allclose(even, uneven)


def test_a_script_counts_tokens_and_is_told_if_that_has_no_effect(caplog: pytest.LogCaptureFixture) -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    optimizer = torch.optim.AdamW(model.parameters())
    with ob.Replica(model, decoupled(Strided(), 2), optimizer=optimizer, rendezvous=Rendezvous()) as replica:
        for _ in range(6):
            model(torch.ones(2)).sum().backward()
            replica.count(3)
            replica.count(torch.tensor(4))
            replica.step()
        assert replica.worker.exchange.server.own[0].tokens.tolist() == [42, 28]
        for wrong in (-1, float("nan"), torch.ones(2), "7", None):
            with pytest.raises(ValueError, match="must be one number"):
                replica.count(wrong)
    with caplog.at_level(logging.WARNING), ob.Replica(model, ob.LocalSGD(), rendezvous=Rendezvous()) as replica:
        replica.count(3)
        replica.count(3)
    assert caplog.text.count("has no effect") == 1


@pytest.mark.parametrize("merge", [ob.WeightedMean(), ob.Radial()], ids=repr)
def test_weights_do_not_overflow_in_half_precision_and_no_tokens_weigh_nothing(merge: Any) -> None:
    method = decoupled(Contiguous(), 1, merge=merge, quorum=2, outer_lr=1.0, outer_momentum=0.0)
    move = torch.full((70_000,), 0.25, dtype=torch.float16)
    server = ParameterServer.start(method, 0 * move)
    for worker in range(2):
        server.join(worker)
    for turn in (1, 2):  # learner 0 has few tokens in the first turn, and none in the second
        server.visit(0, (-move, *torch.tensor([24 * turn, 0, 24], dtype=torch.float64)))
        server.visit(1, (move, *torch.tensor([24 * turn, 0, 24_000 + 24 * turn], dtype=torch.float64)))
        assert torch.equal(server.x(), -turn * move)


def test_a_model_that_only_takes_time_has_equal_fragments() -> None:
    runs = [ob.simulate(decoupled(rule), ob.tasks.TimeOnly(), ob.Cluster(2), gradients=24) for rule in RULES]
    assert len({run.summary()["megabytes"] for run in runs}) == 1
