"""The laws of `AddedMoves`, and how its rounds, codecs and gain follow a cluster."""

from dataclasses import dataclass
from statistics import median

import pytest
import torch

import offbeat as ob
from offbeat.core.clocked import Costs
from offbeat.core.compression import Malformed
from offbeat.core.loops import Node, last_messages
from offbeat.core.server import ParameterServer
from offbeat.methods.added_moves import messages
from offbeat.methods.added_moves.messages import TERNARY, header_of
from offbeat.methods.added_moves.timetable import FIRST_OVERLAP
from tests.support.bowl import Bowl

pytestmark = [pytest.mark.quick, pytest.mark.sweep]

D = 8192
MODEL = 8 * D
NOISE = torch.randn(D, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


@dataclass(frozen=True)
class Slope:
    """Every gradient is the same but for noise, so one machine's model is known: the rate times the steps."""

    def x0(self):
        return torch.zeros(D, dtype=torch.float64)

    def grad(self, x, worker, step):
        noise = NOISE.roll(97 * (1000 * worker + step))
        return 1 + noise - noise.mean(), 1.0

    def evaluate(self, x):
        return {"steps": -float(x.mean())}


class HalfSlope(Slope):
    """Twice as steep in half of the parameters. The two rows of a sketch cancel a `Slope`, so the gain sees only its noise."""

    def grad(self, x, worker, step):
        g, loss = super().grad(x, worker, step)
        return g + torch.where(torch.arange(D) < D // 2, 1, -1), loss


def cluster(*speeds, model=0.0, **more):
    """Workers with these seconds for a step, to which the dense ``model`` takes a given number of seconds."""
    network = ob.Network(bandwidth=MODEL / model) if model else ob.Network()
    return ob.Cluster(len(speeds), ob.Fixed(tuple(map(float, speeds))), **{"network": network} | more)


def figure(run, name, start=0.0, end=1e9):
    return [e.extra[name] for e in run.trace if e.extra[name] > 0 and start <= e.seconds < end]


def slide(cluster, gradients=600, rule=None, **settings):
    return ob.simulate(ob.AddedMoves(rule or ob.SGD(1.0), **settings), Slope(), cluster, gradients=gradients)


RULES = [ob.SGD(0.01 * ob.Cosine(80), momentum=0.9, nesterov=True, weight_decay=0.1), ob.AdamW(0.01 * ob.Warmup(9))]


@pytest.mark.parametrize("rule", RULES, ids=["SGD", "AdamW"])
@pytest.mark.parametrize("model", [0.0, 1.0], ids=["free link", "slow link"])
@pytest.mark.parametrize("problem", [Bowl(), ob.tasks.Quadratic(d=1000)], ids=["tiny", "with codecs"])
def test_one_worker_takes_the_steps_of_its_rule_bit_for_bit(rule, model, problem):
    added = ob.simulate(ob.AddedMoves(rule), problem, cluster(1, model=model), gradients=80)
    assert torch.equal(added.x, ob.simulate(ob.Local(rule), problem, ob.Cluster(1), gradients=80).x)


@pytest.mark.parametrize("speeds", [(1, 1), (1,) * 8, (1, 3), (1, 1, 2, 5)], ids=str)
@pytest.mark.parametrize("momentum", [0.0, 0.9])
@pytest.mark.further
def test_on_a_steady_slope_each_minibatch_moves_the_model_as_far_as_alone(speeds, momentum):
    """The start and the end of a run cost the same, however long it is."""
    rule = ob.SGD(1 - momentum, momentum=momentum)
    short, long = (slide(cluster(*speeds), n, rule, bits=32).figures["steps"] for n in (300, 600))
    assert long - short == pytest.approx(300, rel=0.02)


@pytest.mark.parametrize(("bits", "overlap"), [(5, True), (2, False), (2, True), (1, False), (0.31, True)])
@pytest.mark.further
def test_codes_and_overlap_delay_moves_and_lose_none(no_warm_up, bits, overlap):
    start = 450 if bits >= 1 else 1800  # until then the errors that wait to be sent still grow
    method = ob.AddedMoves(ob.SGD(1.0), bits=bits, overlap=overlap, seconds=6.0, use_all=True)
    short, long = (ob.simulate(method, HalfSlope(), cluster(1, 1, 1, model=2.0), gradients=start + n) for n in (0, 450))
    assert long.figures["steps"] - short.figures["steps"] == pytest.approx(450, rel=0.05)
    assert max(event.sent for event in long.trace) < D * max(bits, 1) / 8 + 500
    assert (sum(event.waited for event in list(long.trace)[100:]) == 0) == overlap


@pytest.mark.parametrize("bits", [2, 0.31])
@pytest.mark.parametrize("events", [(), (ob.Leave(1, 12.5),)], ids=["to the end", "one leaves"])
def test_a_simulation_ends_with_all_that_codes_have_held_back(bits, events):
    pair = ob.Cluster(2, ob.Fixed((1.0, 1.0)), events)
    coded, dense = (slide(pair, 40, bits=each, seconds=100.0, overlap=False).x for each in (bits, 32))
    assert float((coded - dense).norm()) < 0.1 * float(dense.norm())


def leaving(monkeypatch, workers, bits, dense_is_cheap):
    """A server, and its worker 0, which leaves after some rounds."""
    monkeypatch.setattr(messages, "CHEAP_SECONDS", 1e9 if dense_is_cheap else -1e9)
    monkeypatch.setattr(messages, "CHEAP_SHARE", -1e9)
    server = ParameterServer.start(ob.AddedMoves(overlap=False, bits=bits), Slope().x0())
    states = {k: server.method.init(server.join(k)) for k in range(workers)}
    codecs_of_rounds(server, states)
    return server, Node(0, server.method, states[0])


@pytest.mark.parametrize(("bits", "codecs"), [(5, [1, 1]), (2, [2, 1, 1]), (0.31, [4, 1, 1])])
def test_on_a_slow_link_a_worker_leaves_without_a_dense_message_and_keeps_back_almost_nothing(
    monkeypatch, bits, codecs
):
    server, node = leaving(monkeypatch, 2, bits, dense_is_cheap=False)
    node.state = server.method.local(node.state, NOISE)
    unsent, sent, applied = [node.state.mark - node.state.x], [], []
    for msg in last_messages(server.method, node, False):
        server.hand_in(0, msg)
        unsent.append(unsent[-1] - msg.unpacked(NOISE).dense)
        sent.append(msg.report.codec)
        applied.append(server.method.applied(server.own[0]))
    assert sent == codecs
    assert applied == ["part"] * (len(codecs) - 1) + ["all"]
    before, after = (unsent[k].view(-1, ob.Levels().block).abs().amax(1) for k in (-3, -1))
    assert (after <= 0.006 * before).all()


@pytest.mark.parametrize("bits", [5, 2, 0.31])
def test_a_worker_leaves_with_one_dense_message_where_that_is_cheap(monkeypatch, bits):
    server, node = leaving(monkeypatch, 2, bits, dense_is_cheap=True)
    (msg,) = last_messages(server.method, node, True)
    assert len(msg.dense) == D


@pytest.mark.parametrize("bits", [5, 2, 0.31])
def test_the_result_of_a_lone_worker_is_its_model_also_on_a_slow_link(monkeypatch, bits):
    server, node = leaving(monkeypatch, 1, bits, dense_is_cheap=False)
    for msg in last_messages(server.method, node, True):
        server.hand_in(0, msg)
    server.leave(0)
    assert torch.equal(server.x(), node.state.x)


@pytest.mark.further
def test_the_gain_follows_the_work_while_workers_come_and_go():
    events = ob.Join(2, 50.0), ob.Join(3, 50.0), ob.Crash(0, 100.0), ob.Leave(1, 150.0), ob.Leave(2, 150.0)
    run = slide(ob.Cluster(2, ob.Fixed(1.0), events), 700)
    gains = [figure(run, "gain", start + 25, start + 50) for start in (0, 50, 100, 150)]
    assert [(min(each), max(each)) for each in gains] == [pytest.approx((n, n), rel=0.02) for n in (2, 4, 3, 1)]


@pytest.mark.further
def test_the_gain_counts_work_in_units_of_the_fastest_worker():
    assert figure(slide(cluster(1, 3, 3)), "gain", 50)[-5] == pytest.approx(5 / 3)


@pytest.mark.further
def test_a_run_on_a_steep_slope_begins_with_a_warm_up():
    method, problem = ob.AddedMoves(ob.SGD(0.001), use_all=True), ob.tasks.Quadratic(d=200, noise=0.01)
    gains = figure(ob.simulate(method, problem, cluster(1, 1, 1, 1), gradients=1200), "gain", 8)
    assert gains[0] == pytest.approx(4 * 0.5 / 2, rel=0.05)
    assert max(gains) == pytest.approx(4, rel=0.05)


@pytest.mark.parametrize("workers", [4, 16])
def test_the_gain_falls_where_the_sum_of_the_moves_would_overshoot(workers, no_warm_up):
    """At the rate 1, one step goes all the way in the steepest direction, so the plain sum of three would diverge."""
    problem, gains = ob.tasks.Quadratic(d=200, noise=0.01), {}
    for lr in 0.001, 1.0:
        run = ob.simulate(
            ob.AddedMoves(ob.SGD(lr), use_all=True), problem, cluster(*[1] * workers), gradients=40 * workers
        )
        gains[lr] = min(figure(run, "gain", 8))
    assert gains[1.0] < 0.75 * workers < 0.95 * workers < gains[0.001]
    assert run.figures["loss"] < run.trace[0].loss / 100


@pytest.mark.further
def test_a_rate_at_the_edge_of_stability_is_lowered_and_the_gain_returns():
    """At the rate 1.9 one machine just converges. With 1.5 times that rate, each step would overshoot further."""
    problem, method = ob.tasks.Quadratic(d=200, noise=0.1), ob.AddedMoves(ob.SGD(1.9), bits=32, use_all=True)
    run = ob.simulate(method, problem, cluster(1, 1, 1, 1), gradients=800)
    late = [event.extra for event in run.trace if event.seconds > 120 and event.extra["gain"] > 0]
    assert max(each["gain"] * (1 - each["momentum"]) for each in late) < 1
    assert median(each["gain"] for each in late) > 3
    assert (
        run.figures["loss"] < ob.simulate(ob.Local(method.rule), problem, ob.Cluster(1), gradients=800).figures["loss"]
    )


def test_the_slope_is_seen_although_a_worker_has_moved_before_the_other_joined():
    server = ParameterServer.start(ob.AddedMoves(ob.SGD(1.0), overlap=False, bits=5), Slope().x0())
    states = {0: server.method.init(server.join(0))}
    codecs_of_rounds(server, states, 1)
    hub, own = server.state, server.own[0]
    hub, other, start = hub.admitted(is_near=False)
    for k, (member, w) in enumerate([(own, states[0]), (other, server.method.init(start))]):
        w = server.method.local(server.method.spent(w, 1.0, 0.0), NOISE + NOISE.roll(1 + k))  # the first was `NOISE`
        hub, _ = hub.served(member, server.method.push(w))
    assert hub.ended().situation.feedback.onset == pytest.approx(0.5, abs=0.1)


def test_a_round_that_only_flushes_applies_no_momentum():
    """No gradient would correct it, so each last message of a run would push the model further up a steep side."""
    server = ParameterServer.start(ob.AddedMoves(overlap=False, bits=32, use_all=True), Slope().x0())
    method = server.method
    states = {k: method.init(server.join(k)) for k in range(4)}
    codecs_of_rounds(server, states, 6)
    before, version = server.x(), method.round(server.state)
    assert server.state.gain.momentum == 0.5
    for k, w in states.items():
        server.visit(k, method.push(w))
    assert method.round(server.state) == version + 1
    assert torch.equal(server.x(), before)


def test_the_gain_of_a_round_holds_when_a_worker_leaves(no_warm_up):
    server = ParameterServer.start(ob.AddedMoves(overlap=False, bits=32, use_all=True), Slope().x0())
    codecs_of_rounds(server, {k: server.method.init(server.join(k)) for k in range(3)})
    before = server.join(3).orders
    server.leave(0)
    after = server.join(4).orders
    assert (after.size, after.rate) == (before.size, before.rate) == (3, 2)


@pytest.mark.parametrize(("earlier", "rate"), [(0, 0.5), (500, 2)])
def test_a_run_from_a_checkpoint_does_not_warm_up_again(earlier, rate):
    server = ParameterServer.start(ob.AddedMoves(overlap=False, bits=32), Slope().x0())
    states = {k: server.method.init(server.join(k)) for k in range(2)}
    server.inform(0, Costs(0, 0, 0, 0, total=2000, earlier=earlier))
    codecs_of_rounds(server, states)
    hub = server.state
    steep = hub.situation._replace(feedback=hub.situation.feedback._replace(onset=1.0))
    assert hub.timetable.decide(steep).gain.rate == pytest.approx(rate)


def test_a_move_that_jumps_ends_the_calm():
    server = ParameterServer.start(ob.AddedMoves(overlap=False, bits=32, use_all=True), Slope().x0())
    states = {k: server.method.init(server.join(k)) for k in range(2)}
    codecs_of_rounds(server, states, 6)
    assert server.state.situation.feedback.calm > 3
    server.visit(0, server.method.push(server.method.local(states[0], 1000 * NOISE)))
    assert server.state.situation.feedback.calm == 0


def test_all_workers_have_the_servers_model_after_a_round():
    server, bowl = ParameterServer.start(ob.AddedMoves(overlap=False, use_all=True), Bowl().x0()), Bowl()
    method = server.method
    states = {k: method.init(server.join(k)) for k in range(3)}
    for round in range(1, 9):
        replies = server.elapse(round)
        for k, w in states.items():
            w = method.local(method.spent(w, 1.0, 0.0), bowl.grad(w.x, k, round)[0])
            states[k] = method.pull(w, None)
            replies |= server.visit(k, method.push(w))
        states = {k: method.arrived(w, replies[k]) for k, w in states.items()}
        assert all(torch.equal(w.x, server.x()) for w in states.values())
    assert not torch.equal(server.x(), bowl.x0())


def codecs_of_rounds(server, states, rounds=4):
    """The codecs of all messages in ``rounds`` of one step. The ``states`` of the workers are updated."""
    method, codecs = server.method, set()
    for _ in range(rounds):
        replies = server.elapse(server.seconds + 1)
        for k, w in states.items():
            w = method.local(method.spent(w, 1.0, 0.0), Slope().grad(w.x, k, server.version)[0])
            states[k], message = method.pull(w, None), method.push(w)
            replies |= server.visit(k, message)
            codecs.add(message.report.codec)
        states |= {k: method.arrived(w, replies[k]) for k, w in states.items()}
    return codecs


def test_messages_are_dense_while_all_workers_share_memory_with_the_server():
    server = ParameterServer.start(ob.AddedMoves(overlap=False), Slope().x0())
    states = {k: server.method.init(server.join(k, is_near=True)) for k in range(2)}
    assert codecs_of_rounds(server, states) == {0}
    assert server.join(2).orders.codec == TERNARY  # its link may be slow
    assert codecs_of_rounds(server, states, 2) == {0, TERNARY}
    assert codecs_of_rounds(server, states) == {TERNARY}  # the times of the others say nothing about it
    server.leave(2)
    codecs_of_rounds(server, states, 1)
    assert codecs_of_rounds(server, states) == {0}


def test_a_large_model_begins_with_a_codec_and_overlap_if_other_machines_are_invited(monkeypatch):
    def first_orders(invites):
        server = ParameterServer.start(ob.AddedMoves(), Slope().x0())
        orders = server.join(0, is_near=True, invites=invites).orders
        return orders.codec, orders.overlap

    assert first_orders(invites=True) == (0, 0)
    monkeypatch.setattr("offbeat.methods.added_moves.method.LARGE", 1)
    assert first_orders(invites=False) == (0, 0)
    assert first_orders(invites=True) == (TERNARY, FIRST_OVERLAP)


@pytest.mark.parametrize("is_large", [False, True])
def test_a_large_model_goes_on_overlapping_unless_waiting_is_clearly_better(monkeypatch, is_large):
    monkeypatch.setattr("offbeat.methods.added_moves.method.LARGE", D if is_large else D + 1)
    monkeypatch.setattr("offbeat.methods.added_moves.plan.MARGIN", 100.0)
    waiting = slide(cluster(1, 1, model=20), 200).summary()["mean_waiting"]
    assert (waiting < 0.05) == is_large


def test_a_worker_whose_guests_never_come_ends_with_its_own_model(monkeypatch):
    monkeypatch.setattr("offbeat.methods.added_moves.method.LARGE", 1)
    server = ParameterServer.start(ob.AddedMoves(overlap=False), Slope().x0())
    states = {0: server.method.init(server.join(0, is_near=True, invites=True))}
    assert codecs_of_rounds(server, states, 2) == {TERNARY, 0}
    assert torch.equal(server.x(), states[0].x)


def test_a_warm_up_is_not_taken_for_an_edit():
    """The second moves are far longer than the first ones. If they were averaged, half of each would be lost."""
    rule = ob.SGD(1.0 * ob.Warmup(100))
    run, alone = slide(cluster(1, 1), 200, rule, bits=32, seconds=25.0), slide(cluster(1), 200, rule)
    assert run.figures["steps"] > 0.9 * alone.figures["steps"]


@pytest.mark.further
def test_a_move_that_jumps_gets_no_momentum():
    """Else eight workers would carry on one bad round's moves for many rounds, and eight times as far."""

    class Cliff(Slope):
        def grad(self, x, worker, step):
            g, loss = super().grad(x, worker, step)
            return g + 1000 * (step == 20), loss

    method = ob.AddedMoves(ob.SGD(1.0), bits=32, seconds=4.0)
    usual, jumped = (ob.simulate(method, problem, cluster(*[1] * 8), gradients=800) for problem in (Slope(), Cliff()))
    assert 1000 < jumped.figures["steps"] - usual.figures["steps"] < 2000


@pytest.mark.parametrize(
    "others",
    [
        {"speed": ob.Fixed((1.0, 40.0))},
        {"network": ob.Network(bandwidth=MODEL / 0.1, links=(ob.Link(1, bandwidth=MODEL / 2000),))},
        {"faults": (ob.Straggler(1, 1000.0, start=20.0),)},
    ],
    ids=["slow steps", "slow link", "stalls"],
)
@pytest.mark.further
def test_a_worker_that_would_slow_the_run_down_costs_the_other_nothing(others):
    settings = {"speed": ob.Fixed(1.0), "network": ob.Network(bandwidth=MODEL / 0.1)} | others
    run = slide(ob.Cluster(2, **settings), 1000)
    fast = [event for event in run.trace if event.worker == 0]
    assert sum(event.waited for event in fast) < 0.025 * len(fast)
    assert run.figures["steps"] > 0.97 * len(fast)


@pytest.mark.parametrize(("model", "bits"), [(0.001, (32, 64)), (30.0, (0.3, 2))], ids=["fast", "slow"])
def test_the_codec_follows_the_link_and_no_dense_message_measures_a_slow_one(model, bits):
    run = slide(cluster(1, 1, 1, 1, model=model))
    assert bits[0] <= figure(run, "bits")[-5] <= bits[1]
    assert (max(event.sent for event in run.trace) >= MODEL) == (model < 1)


def test_the_round_follows_a_worker_that_becomes_slow():
    run = slide(cluster(1, 1, model=0.001, faults=(ob.Straggler(1, 3.0, start=100.0),)))
    assert max(figure(run, "round", 50, 100)) < 1.1
    assert figure(run, "round", 200)[-5] == pytest.approx(3.0, rel=0.05)
    assert sum(event.waited for event in run.trace if event.seconds > 200) < 5


def test_a_malformed_message_changes_nothing():
    server = ParameterServer.start(ob.AddedMoves(), Slope().x0())
    method = server.method
    w = method.init(server.join(0))
    msg, before = method.push(method.local(w, torch.ones_like(w.x))), server.state
    headers = (header_of(msg.report._replace(**wrong)) for wrong in ({"codec": 9}, {"codec": 0}, {"steps": torch.nan}))
    for wrong in {"packed": msg.packed[1:]}, *({"header": header} for header in headers):
        with pytest.raises(Malformed):
            server.visit(0, msg._replace(**wrong))
    assert server.state is before


@pytest.mark.parametrize("n", [1, 7, 320, 4099])
def test_the_ternary_codec_keeps_zeros_signs_and_most_of_the_energy(n):
    codec, x = ob.Ternary(), torch.randn(n, generator=torch.Generator().manual_seed(n))
    x[1::3] = 0
    data = codec.encode(x)
    y = codec.decode(data, n, x.dtype)
    assert len(data) == codec.size(n)
    assert not y[1::3].any()
    assert bool((x * y >= 0).all())
    assert (x - y).square().sum() < 0.25 * x.square().sum()
    assert not codec.decode(codec.encode(x.index_fill(0, torch.tensor(0), torch.inf)), n, x.dtype).isfinite().all()
