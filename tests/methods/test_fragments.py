"""Models that are exchanged in fragments: streaming and decoupled DiLoCo, and the timer of their server."""

from itertools import pairwise, product
from random import Random
from typing import ClassVar

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat.core.fragments import Merge
from offbeat.core.server import ParameterServer
from offbeat.methods import ClippedMean, DecoupledDiLoCo, DiLoCo, Radial, StreamingDiLoCo, TrimmedMean, WeightedMean
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.worker.driver import Driver
from offbeat.simulator.replay import replay
from tests.support.bowl import same
from tests.support.cases import matrix_pairs
from tests.support.host_harness import HostHarness
from tests.support.runs import connect_worker
from tests.support.virtual_runs import Clock, VirtualRun

pytestmark = pytest.mark.sweep

BOWL = ob.tasks.Quadratic(d=10, noise=0.3)


class Module(ob.tasks.Quadratic):
    """A quadratic problem whose vector consists of two tensors."""

    shapes: ClassVar[dict[str, tuple[int, ...]]] = {"weight": (3, 2), "bias": (4,)}


MODULE = Module(d=10, noise=0.3)
STEADY = ob.tasks.Quadratic(d=10)
SGD = ob.SGD(0.05)
ADAM = ob.AdamW(0.01)


# ---------------------------------------------------------------- laws


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("rule", [SGD, ADAM], ids=["sgd", "adamw"])
def test_one_fragment_without_overlap_equals_diloco(rule: ob.SGD | ob.AdamW, workers: int) -> None:
    outer = {"period": 6, "outer_lr": 0.7, "outer_momentum": 0.9}
    one_fragment = {"fragments": 1, "overlap": 0, "alpha": 0.0}
    method = DiLoCo(ob.Local(rule), **outer)  # type: ignore[arg-type]
    streaming = StreamingDiLoCo(rule, **outer, **one_fragment)  # type: ignore[arg-type]
    decoupled = DecoupledDiLoCo(rule, **outer, **one_fragment, quorum=workers, merge=WeightedMean())  # type: ignore[arg-type]
    x = ob.simulate(method, BOWL, ob.Cluster(workers), gradients=60 * workers).x
    for other in (streaming, decoupled):
        assert same(ob.simulate(other, BOWL, ob.Cluster(workers), gradients=60 * workers).x, x)


class Slope:
    """A loss with the gradient 2 everywhere. Records the points at which worker 0 takes gradients."""

    def __init__(self) -> None:
        self.points: list[list[float]] = []

    def x0(self) -> Tensor:
        return torch.ones(2, dtype=torch.float64)

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        if worker == 0:
            self.points.append(x.tolist())
        return torch.full_like(x, 2.0), x.sum()

    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {}


JUMPS = {
    # (overlap, alpha): how far each parameter moves, beyond its own step of 2, when its fragment arrives
    (0, 0.0): ([6.0, 12.0, 12.0], [12.0, 12.0]),
    (0, 0.5): ([3.0, 4.5, 3.75], [6.0, 3.0]),
    (0, 1.0): ([0.0, 0.0, 0.0], [0.0, 0.0]),
    (1, 0.0): ([2.0, 8.0, 8.0], [8.0, 8.0]),
    (1, 1.0): ([0.0, 0.0, 0.0], [0.0, 0.0]),
}


@pytest.mark.parametrize(("overlap", "alpha"), JUMPS)
def test_fragments_have_the_same_effect_as_in_torchft(overlap: int, alpha: float) -> None:
    """The numbers are those of its regression tests, with two layers, two replicas, a period of 6 steps and outer SGD.

    torchft sends a fragment ``overlap`` steps before it is due, and this library when it is due. So only the first
    exchange of torchft contains fewer steps.
    """
    method = StreamingDiLoCo(
        ob.SGD(1.0), period=6, fragments=2, overlap=overlap, alpha=alpha, outer_lr=2.0, outer_momentum=0.0
    )
    problem = Slope()
    ob.simulate(method, problem, ob.Cluster(2), gradients=40)
    for k, jumps in enumerate(JUMPS[overlap, alpha]):
        x = [point[k] for point in problem.points]
        moves = [a - b - 2.0 for a, b in pairwise(x)]
        arrivals = [3 * (k + 1) + 6 * n + overlap - 1 for n in range(len(jumps))]
        first = overlap * (1 - alpha) * 2.0  # what the first exchange moves in addition
        assert [moves[t] for t in arrivals] == pytest.approx([jumps[0] + first, *jumps[1:]])
        assert not any(move for t, move in enumerate(moves) if t not in arrivals and t < arrivals[-1])


def merge_moves(merge: WeightedMean | Radial, *moves: tuple[Tensor, float]) -> Tensor:
    state = merge.begin(moves[0][0], torch.tensor([len(moves[0][0])]))
    for delta, weight in moves:
        state = merge.add(state, delta, torch.tensor(weight, dtype=torch.float64))
    return merge.mean(state)


def test_a_radial_mean_has_the_mean_length_and_direction_of_the_moves() -> None:
    a, b, c = torch.randn(3, 100, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    assert same(merge_moves(Radial(), (a, 3.0)), a)
    assert same(merge_moves(Radial(), (a, 3.0), (a, 1.0)), a)
    merged = merge_moves(Radial(), (a, 3.0), (b, 2.0), (c, 1.0))
    assert float(merged.norm()) == pytest.approx(float((3 * a.norm() + 2 * b.norm() + c.norm()) / 6))
    direction = 3 * a / a.norm() + 2 * b / b.norm() + c / c.norm()
    assert same(merged / merged.norm(), direction / direction.norm())
    assert same(merge_moves(WeightedMean(), (a, 3.0), (b, 1.0)), (3 * a + b) / 4)
    assert not merge_moves(Radial(), (a, 1.0), (-a, 1.0)).any()
    assert not merge_moves(Radial(), (0 * a, 1.0)).any()


def test_merges_agree_with_those_of_two_public_programs() -> None:
    """The numbers are from a Python program and a Rust program that follow the paper. Both compute in float32.

    The third learner has not moved.
    """
    moves = torch.tensor([[0.5, -1.0, 0.25, 2.0], [-0.75, 0.5, 1.5, 0.0], [0.0, 0.0, 0.0, 0.0]]).double()
    offered = list(zip(moves, (3.0, 1.0, 2.0), strict=True))
    assert merge_moves(Radial(), *offered).tolist() == pytest.approx(
        [0.105479, -0.4821924, 0.5613041, 1.2356194], rel=1e-6
    )
    assert merge_moves(WeightedMean(), *offered).tolist() == pytest.approx([0.125, -0.4166667, 0.375, 1.0], rel=1e-6)


def test_a_radial_mean_is_taken_for_each_tensor_separately() -> None:
    """The model has three tensors, and two fragments, whose border is within the second tensor."""
    moves = torch.randn(2, 12, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    method = DecoupledDiLoCo(SGD, fragments=2)
    server = ParameterServer.start(method, moves[0], shapes={"a": (2, 2), "b": (5,), "c": (3,)})
    for k, sizes in enumerate(([4, 2], [3, 3])):
        offers = server.state.parts[k].before.offers
        assert offers.sizes.tolist() == sizes
        for move in moves:
            offers = Radial().add(offers, move.chunk(2)[k], torch.tensor(1.0, dtype=torch.float64))
        parts = zip(*(move.chunk(2)[k].split(sizes) for move in moves), strict=True)
        separate = [merge_moves(Radial(), (a, 1.0), (b, 1.0)) for a, b in parts]
        assert same(Radial().mean(offers), torch.cat(separate))


def test_a_simulation_merges_each_tensor_separately() -> None:
    method = DecoupledDiLoCo(SGD, period=4, fragments=1)
    one_tensor, two_tensors = (ob.simulate(method, task, ob.Cluster(3), gradients=300).x for task in (BOWL, MODULE))
    assert not torch.allclose(one_tensor, two_tensors)


class Hostile(ob.tasks.Quadratic):
    """The gradients of workers 0 and 1 are long and point the wrong way."""

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        g, loss = super().grad(x, worker, step)
        return (-5 * g / g.norm() if worker < 2 else g), loss


def test_robust_merges_learn_even_if_two_of_five_workers_are_hostile() -> None:
    problem, cluster = Hostile(d=10), ob.Cluster(5, ob.Gamma(cv=0.1))
    clipped, median, plain = (
        ob.simulate(StreamingDiLoCo(SGD, merge=merge), problem, cluster, gradients=3000).figures["loss"]
        for merge in (ClippedMean(), TrimmedMean(), WeightedMean())
    )
    assert max(clipped, median) < 0.1 * problem.evaluate(problem.x0())["loss"] < plain


@pytest.mark.parametrize("count", [1, 2, 5, 6, 9])
def test_a_trimmed_mean_is_the_mean_of_the_middle_values(count: int) -> None:
    """It is the mean if ``trim`` is 0, and the median if it is 0.5. Only the last ``among`` moves count."""
    offered = torch.randn(count, 7, dtype=torch.float64, generator=torch.Generator().manual_seed(count))
    for trim, middle in ((0.0, lambda t: t.mean(0)), (0.5, lambda t: t.quantile(0.5, 0))):
        merge = TrimmedMean(trim, among=6)
        offers = merge.clear(merge.add(merge.begin(offered[0], torch.tensor([7])), offered[0], torch.tensor(3.0)))
        for delta in offered:
            offers = merge.add(offers, delta, torch.tensor(3.0))
        assert same(merge.mean(offers), middle(offered[-6:]))


# ---------------------------------------------------------------- waiting


def test_a_learner_of_decoupled_diloco_never_waits() -> None:
    """Neither for a slow learner nor for one that has crashed. With streaming DiLoCo all wait for the slowest."""
    cluster = ob.Cluster(4, ob.Fixed((1.0, 1.1, 0.9, 4.0)), (ob.Crash(2, 50.0), ob.Join(2, 90.0)))
    run = ob.simulate(DecoupledDiLoCo(SGD), BOWL, cluster, gradients=900)
    assert not run.trace.column("waited").any()
    streaming = ob.simulate(StreamingDiLoCo(SGD), BOWL, cluster, gradients=900)
    assert streaming.seconds > 2 * run.seconds


@pytest.mark.parametrize(("overtime", "steps", "waited"), [(0, 2, 3.5), (3, 5, 0.5), (4, 6, 0.0), (8, 6, 0.0)])
def test_a_learner_trains_on_while_its_reply_is_overdue(overtime: int, steps: int, waited: float) -> None:
    """An exchange lasts as long as 5.5 steps. The next one is postponed until it has ended, and no longer."""
    cluster = ob.Cluster(1, ob.Fixed((1.0,)), network=ob.Network(latency=2.75))
    trace = ob.simulate(DecoupledDiLoCo(SGD, overtime=overtime), BOWL, cluster, gradients=60).trace
    assert trace.column("waited")[10:].max() == waited
    assert set(trace.column("sent").nonzero().flatten().diff()[1:-1].tolist()) == {steps}


@pytest.mark.parametrize(("quorum", "fragments"), matrix_pairs([1, 2, 3, 9], [3, 1]))
def test_a_run_never_stops_when_learners_join_leave_and_crash(quorum: int, fragments: int) -> None:
    events = (
        ob.Crash(0, 15.0),
        ob.Leave(1, 22.5),
        ob.Join(5, 31.0),
        ob.Crash(2, 40.0),
        ob.Join(0, 44.0),
        ob.Crash(5, 60.0),
    )
    cluster = ob.Cluster(4, ob.Gamma(cv=0.5), events, network=ob.Network(latency=0.3))
    for seed in range(5):
        method = DecoupledDiLoCo(SGD, period=6, fragments=fragments, quorum=quorum, grace=0.3)
        run = ob.simulate(method, STEADY, cluster, gradients=400, seed=seed)
        assert len(run.trace) == 400
        assert run.figures["loss"] < STEADY.evaluate(STEADY.x0())["loss"]


def test_a_merge_waits_for_a_part_of_the_time_until_the_next_exchange() -> None:
    """Learner 0 sends a move 10 s after its last exchange. With a grace of 0.5 the merge waits 5 s for other moves."""
    method = DecoupledDiLoCo(
        SGD, period=1, fragments=1, grace=0.5, merge=WeightedMean(), outer_lr=1.0, outer_momentum=0.0
    )
    server = ParameterServer.start(method, torch.zeros(2, dtype=torch.float64))
    for worker in range(3):
        server.join(worker)

    def offer(worker: int, by: float, seconds: float) -> dict[int, object]:
        step = torch.tensor(1.0, dtype=torch.float64)
        msg = torch.full((2,), by, dtype=torch.float64), step, 0 * step, 0 * step
        return server.elapse(seconds) | server.visit(worker, msg)

    assert offer(0, 1.0, 10.0) == {}
    assert server.due == 15.0
    # learner 1 is fast: the merge must not delay its next exchange
    server.own[1] = server.own[1]._replace(seen=torch.tensor(13.0, dtype=torch.float64))
    assert offer(1, 2.0, 14.0) == {}
    assert server.due == 14.5
    assert set(server.elapse(15.0)) == {0, 1}
    assert server.x().tolist() == [-1.5, -1.5]
    assert server.due == float("inf")
    assert set(offer(2, 4.0, 16.0)) == {2}  # too late: it goes on at once, and its move is added to the last merge
    assert server.x().tolist() == [-7 / 3, -7 / 3]


def test_a_move_that_waits_for_others_is_merged_when_the_last_learner_leaves() -> None:
    """The run's model is written then, whether or not the grace has passed."""
    method = DecoupledDiLoCo(SGD, period=1, fragments=1, merge=WeightedMean(), outer_lr=1.0, outer_momentum=0.0)
    server, step = ParameterServer.start(method, torch.zeros(2, dtype=torch.float64)), torch.tensor(1.0).double()
    for worker in range(2):
        server.join(worker)
    server.elapse(10.0)
    server.hand_in(1, (step.repeat(2), step, 0 * step, 0 * step))
    server.leave(1)
    assert (server.x().tolist(), server.due) == ([0, 0], 15.0)
    assert method.master(server.state_without_workers()).tolist() == [-1, -1]
    server.leave(0)
    assert (server.x().tolist(), server.due) == ([-1, -1], float("inf"))


@pytest.mark.parametrize("merge", [WeightedMean(), Radial(), ClippedMean(), TrimmedMean()], ids=repr)
def test_late_moves_give_the_same_model_as_if_the_server_had_waited_for_them(merge: Merge) -> None:
    """Without grace, all moves of a round are late except the first."""
    moves = torch.randn(5, 3, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    hasty, patient = (
        ParameterServer.start(
            DecoupledDiLoCo(SGD, period=1, fragments=1, merge=merge, grace=0.0, quorum=k), moves[0, 0]
        )
        for k in (1, 3)
    )
    for server, worker in product((hasty, patient), range(3)):
        server.join(worker)
    for step, offered in enumerate(moves, 1):
        counts = torch.tensor([step, 0, 0], dtype=torch.float64)
        for worker, move in enumerate(offered):
            assert set(hasty.visit(worker, (move, *counts))) == {worker}
            patient.visit(worker, (move, *counts))
        assert torch.equal(hasty.x(), patient.x())


@pytest.mark.parametrize(("quorum", "fragments"), [(2, 2), (2, 3)])
def test_some_learner_can_always_continue(quorum: int, fragments: int) -> None:
    """A late move does not wait, so a slow learner can pass one that waits, and then wait at another fragment."""
    method = DecoupledDiLoCo(SGD, period=fragments, fragments=fragments, quorum=quorum, grace=0.0)
    zero = torch.zeros((), dtype=torch.float64)
    for rng in map(Random, range(20)):
        server = ParameterServer.start(method, zero.repeat(fragments))
        turns = {worker: server.join(worker)[2] for worker in range(quorum + 1)}  # of the learners that do not wait
        for step in range(1, 16):
            worker = rng.choices(list(turns), [8**worker for worker in turns])[0]
            turn = turns.pop(worker)
            if step == 9:
                replies = server.leave(worker)
            else:
                replies = server.visit(worker, (zero.repeat(1), zero + step, turn, zero))
            turns |= {worker: reply[2] for worker, reply in replies.items()}
            assert turns, f"all learners wait after message {step}"


def test_a_learner_that_leaves_is_no_longer_counted_among_those_that_wait() -> None:
    """This must hold before the merge, and after it while the learner has not received the result yet."""
    method = StreamingDiLoCo(SGD, period=1, fragments=1)
    x, step = torch.zeros(2, dtype=torch.float64), torch.tensor(1.0, dtype=torch.float64)
    s, own, _ = method.admit(method.init_server(x))
    s, own, _ = method.serve(s, own, (x + 1, step, 0 * step, 0 * step))
    assert float(method.leave(s, own).offers) == 0
    merged = method.elapse(s, 1.0)
    assert float(merged.merges) == 1
    assert float(method.leave(merged, own).offers) == 0


@pytest.mark.parametrize("fragments", [1, 2])
def test_a_learner_that_leaves_during_an_exchange_sends_no_move_twice(fragments: int) -> None:
    method = DecoupledDiLoCo(ob.SGD(1.0), period=2, fragments=fragments)
    w = method.local(method.init(ParameterServer.start(method, torch.zeros(4)).join(0)), torch.ones(4))
    sent, last = method.push(w)[0], method.push(method.pull(w, None))[0]
    assert sent.sum() + last.sum() == 4


def test_the_first_message_of_a_learner_counts_at_least_one_step() -> None:
    """Another server may have admitted the learner earlier, so that the number of its steps seems not to have grown."""
    method = DecoupledDiLoCo(SGD, period=1, fragments=1, outer_lr=1.0, outer_momentum=0.0)
    server = ParameterServer.start(method, torch.zeros(2))
    _, step, turn = server.join(0)
    server.visit(0, (torch.ones(2), step, turn, 0 * step))
    assert server.x().tolist() == [-1.0, -1.0]


def test_a_message_with_an_unknown_fragment_does_not_stop_the_server() -> None:
    method = StreamingDiLoCo(SGD, period=2, fragments=2)
    server = ParameterServer.start(method, torch.zeros(2, dtype=torch.float64))
    server.join(0)
    step = torch.tensor(1.0, dtype=torch.float64)
    assert set(server.visit(0, (torch.ones(1, dtype=torch.float64), step, step + 98, 0 * step))) == {0}
    server.leave(0)


def test_a_refused_gradient_does_not_delay_other_learners() -> None:
    """Its message arrives after a merge was due, and the learners of that merge still get their replies."""
    method = DecoupledDiLoCo(SGD, period=1, fragments=1, overlap=0, merge=WeightedMean())
    harness, x = HostHarness(method, workers=2), torch.zeros(2, dtype=torch.float64)
    nodes = []
    for link in "ab":
        harness.join(link, x)
        first = harness.state.sessions[len(nodes)].forms.first_reply
        nodes.append(method.init(first.unpack(harness.expect(link, f.Reply)[1])))

    def push(worker: int, seconds: float, by: float) -> None:
        harness.now = seconds
        message = method.push(method.local(nodes[worker], torch.full((2,), by, dtype=torch.float64)))
        harness.send("ab"[worker], f.Push(0, 1), harness.state.sessions[worker].forms.push[0].pack(message))

    push(0, 10.0, 1.0)
    assert not harness.sent["a"]
    assert harness.state.deadline < 20
    push(1, 20.0, float("nan"))
    assert "not finite" in harness.refusal("b").reason
    harness.expect("a", f.Reply)


# ---------------------------------------------------------------- real runs


def take_step(worker: Driver) -> None:
    g, loss = MODULE.grad(worker.x, worker.terms.worker, worker.node.step)
    worker.step(g, float(loss))


def end_run(run: VirtualRun, *workers: Driver) -> ob.Trace:
    """Let the workers leave in this order, and return the trace."""
    for worker in workers:
        worker.leave(done=True)
    run.clock.wait_until(run.server.over, "the end")
    run.stop()
    return run.trace()


@pytest.mark.parametrize(
    "method", [StreamingDiLoCo(SGD), DecoupledDiLoCo(SGD, period=12, fragments=4, overtime=0)], ids=repr
)
def test_a_real_run_sends_one_fragment_at_a_time_and_can_be_replayed(clock: Clock, method: StreamingDiLoCo) -> None:
    """Its server merges each tensor separately."""
    run = clock.serve(RunConfig(method, None, 2, beat=0.05, timeout=20.0, transport="tcp"))
    first = connect_worker(run.rendezvous(0), MODULE)
    second = connect_worker(run.rendezvous(1), MODULE)
    for _ in range(30):
        for worker in (first, second):
            take_step(worker)
    trace = end_run(run, first, second)
    assert {float(sent) for sent in trace.column("sent")} == {0.0, 8 * (3 + 3), 8 * (1 + 3)}  # with three counts each
    assert same(replay(trace, method, MODULE).x, run.x())


@pytest.mark.parametrize("overlap", [1, 2])
def test_a_real_learner_has_the_minibatches_to_train_on_without_a_reply(clock: Clock, overlap: int) -> None:
    """One thread runs both learners of a quorum, so a wait for the reply, or for its leases, would never end."""
    method = DecoupledDiLoCo(SGD, period=4, fragments=2, overlap=overlap, overtime=5, quorum=2)
    run = clock.serve(RunConfig(method, None, 2, beat=0.05, timeout=20.0, transport="tcp"))
    first, second = (connect_worker(run.rendezvous(k), MODULE) for k in range(2))
    for worker, steps in (first, 2), (second, 2), (first, 2 + overlap + 4), (second, 2), (first, 3):
        worker.master()  # waits for the last reply
        for _ in range(steps):
            worker.book.begin(worker.draw())
            take_step(worker)
    trace = end_run(run, second, first)
    assert [event.step for event in trace if event.extra["overdue"] == 1][:5] == list(range(3 + overlap, 8 + overlap))
    assert same(replay(trace, method, MODULE).x, run.x())
