"""The planner on noisy measurements of machines with a GPU: what it chooses, how soon, and whether it stays with it."""

import math
import random
from itertools import groupby
from statistics import fmean
from typing import NamedTuple

import pytest
import torch

import offbeat as ob
from offbeat.core.clocked import Costs
from offbeat.core.server import ParameterServer
from offbeat.methods.added_moves.messages import DENSE, TERNARY, prices
from offbeat.methods.added_moves.method import LARGE
from offbeat.methods.added_moves.plan import Bottleneck, Choice, ExchangeTimes, Pace, Pinned, Planner
from offbeat.trace import Load

pytestmark = [pytest.mark.quick, pytest.mark.sweep]

ENCODE, DECODE = (2.0, 1.5, 1.0, 4.0, 4.0), (2.0, 0.9, 0.4, 0.5, 0.5)
"""Nanoseconds per parameter, for each codec. The first two are mostly for copying and encrypting bytes."""
SEEDS = range(10)


class Setup(NamedTuple):
    """Equal machines, of which the first is the host's."""

    millions: float  # of parameters
    step: float
    megabits: float
    minibatches: int = 0
    workers: int = 2
    latency: float = 0.0005
    host: float = 1.0  # how much slower than usual its processor is
    worker: float = 1.0

    @property
    def prices(self):
        return prices(int(self.millions * 1e6), torch.float32)

    def measured(self, choice, is_near, noise):
        """An exchange as a server sees it. ``noise()`` is a factor for each measurement."""
        codec, ns = choice.codec, self.millions * 1e-3
        one_way = 0.0 if is_near else self.prices[codec].bytes * 8e-6 / self.megabits * (self.workers - 1)
        wire, one_way = 2 * one_way * noise(), one_way * noise()
        encode, decode = (self.worker * ns * table[codec] * noise() for table in (ENCODE, DECODE))
        host = self.host * ns * (2.5 + ENCODE[codec]) * noise()
        seconds = 2 * self.latency * (not is_near) * noise() + max(encode, one_way) + max(host, one_way, decode)
        blocked = 0.9 * ns * noise() if choice.overlaps else 0.0
        if choice.overlaps:
            seconds = blocked + math.ceil((seconds - blocked) / self.step) * self.step
        return ExchangeTimes(seconds, wire, encode + decode, host, blocked, codec)


def planned(setups, seed, start_up=0.0):
    """The plans and the last exchanges of a run with one of ``setups`` in each timed round. The first of these
    includes ``start_up`` seconds of compiling."""
    draw, first = random.Random(seed), setups[0]
    choice, plans = Choice(TERNARY, first.millions * 1e6 >= LARGE), []
    exchanges, position = [ExchangeTimes()] * first.workers, 0.0
    for setup in setups:
        for k, usual in enumerate(exchanges):
            new = setup.measured(choice, k == 0, lambda: draw.uniform(0.7, 1.3))
            if not plans:
                new = new._replace(seconds=new.seconds + start_up, host=new.host + start_up)
            exchanges[k] = usual.updated(new, setup.prices, setup.step)
        paces = [Pace(setup.step * draw.uniform(0.99, 1.01), each, k == 0) for k, each in enumerate(exchanges)]
        planner = Planner(paces, setup.prices, 100.0, total=setup.minibatches, position=position)
        position += sum(turn.work for turn in planner.plan(choice).turns)
        choice = planner.choice(choice)
        plans.append(planner.plan(choice))
    return plans, exchanges


def choices(plans):
    return [choice for choice, _ in groupby(plan.choice for plan in plans)]


CASES = {  # each with the most steps that a round may have
    "resnet18": (Setup(11, 0.025, 1000, 3200), 14),
    "llama-34m": (Setup(34, 0.16, 1000, 600), 9),
    "bert": (Setup(110, 0.1, 1000, 1000), 30),
    "gpt2-wifi": (Setup(124, 0.4, 200, 360), 16),
    "lora-7b": (Setup(40, 1.5, 20, 120), 12),
    "four of llama-34m": (Setup(34, 0.16, 1000, 1200, workers=4), 9),
}


@pytest.mark.parametrize("start_up", [0.0, 3.0], ids=["warm", "compiles"])
@pytest.mark.parametrize("case", CASES)
def test_the_plan_settles_within_three_rounds_and_stays(case, start_up):
    """A run's first round is not timed, so the third one is the last before the second plan here."""
    setup, most = CASES[case]
    for seed in SEEDS:
        plans, _ = planned([setup] * 60, seed, start_up)
        assert len(choices(plans[1:])) == 1
        assert plans[-1].choice.overlaps
        assert all(plan.choice.codec in (1, 2) for plan in plans)
        assert fmean(plan.seconds for plan in plans) < most * setup.step
        assert max(plan.seconds for plan in plans) < 2 * most * setup.step
        assert fmean(plan.size for plan in plans) > 0.95 * setup.workers


@pytest.mark.parametrize("megabits", [10 * 1.5**k for k in range(16)], ids=round)
def test_noise_does_not_make_the_plan_go_back_and_forth_on_any_link(megabits):
    for seed in SEEDS[:3]:
        later = choices(planned([Setup(20, 0.2, megabits)] * 60, seed)[0][1:])
        assert len(later) <= 2


def test_the_codec_follows_a_lasting_change_of_the_link_but_not_one_slow_exchange():
    fast, slow = Setup(1, 0.1, 10_000), Setup(1, 0.1, 10)
    plans, _ = planned([fast] * 10 + [slow] + [fast] * 9 + [slow] * 20 + [fast] * 20, seed=0)
    assert {plan.choice.codec for plan in plans[:20]} == {0}
    assert {plan.choice.codec for plan in plans[32:40]} == {2}
    assert {plan.choice.codec for plan in plans[45:]} == {0}


@pytest.mark.parametrize("slower", [{"host": 10}, {"worker": 20}], ids=str)
def test_slow_processors_do_not_lead_to_a_sparse_codec_and_a_slow_link_does(slower):
    for seed in SEEDS:
        assert max(plan.choice.codec for plan in planned([Setup(110, 0.1, 1000, **slower)] * 10, seed)[0][1:]) <= 2
        assert planned([Setup(110, 0.2, 25)] * 10, seed)[0][-1].choice.codec > 2


def test_a_worker_that_is_too_slow_to_wait_for_is_not_sent_dense_messages():
    assert min(plan.choice.codec for plan in planned([Setup(110, 0.1, 5)] * 10, seed=0)[0]) == TERNARY


@pytest.mark.parametrize("latency", [0.0002, 0.05])
def test_a_small_model_on_a_fast_link_gets_dense_messages(latency):
    for seed in SEEDS:
        assert {plan.choice.codec for plan in planned([Setup(0.01, 0.01, 1000, latency=latency)] * 20, seed)[0]} == {0}


def test_a_few_packets_that_seem_to_take_no_time_do_not_lead_back_to_dense_messages():
    setup, usual, choice, known = Setup(0.02, 0.02, 1), ExchangeTimes(), Choice(TERNARY, False), []
    for _ in range(30):
        new = setup.measured(choice, False, lambda: 1.0)
        usual = usual.updated(new._replace(wire=0.0) if choice.codec else new, setup.prices, setup.step)
        choice = Planner([Pace(setup.step, usual)] * 2, setup.prices, 100.0).choice(choice)
        known.append(choice.codec)
    assert 0 not in known[1:]


@pytest.mark.parametrize(
    ("millions", "step", "workers", "is_coded"),
    [(100, 0.1, 2, True), (100, 1e3, 2, False), (100, 0.1, 1, False), (1, 1e-3, 2, False)],
)
def test_on_one_machine_only_a_large_model_whose_workers_wait_gets_a_codec(millions, step, workers, is_coded):
    setup, dense = Setup(millions, step, math.inf), Choice(0, False)
    pace = Pace(
        step, ExchangeTimes().updated(setup.measured(dense, True, lambda: 1.0), setup.prices, 10.0), is_near=True
    )
    assert bool(Planner([pace] * workers, setup.prices, 100.0).choice(dense).codec) == is_coded


def test_a_worker_on_the_hosts_machine_does_not_make_dense_messages_look_cheap():
    known, present = Setup(1, 1.0, 1).prices, Choice(2, False)
    near = Pace(1.0, ExchangeTimes(0.001, 0.0, 0.0005, 0.0005, codec=2, timed=1), is_near=True)
    for far in ExchangeTimes(), ExchangeTimes(4.0, 4.0, 0.0005, 0.0005, codec=2, timed=1):
        assert Planner([near, Pace(1.0, far)], known, 100.0).choice(present).codec == 2


@pytest.mark.parametrize(
    ("setup", "bottleneck"),
    [
        (Setup(124, 0.4, 200), Bottleneck.BANDWIDTH),
        (Setup(1, 0.02, 1000, latency=0.1), Bottleneck.LATENCY),
        (Setup(110, 0.1, 1000, host=10), Bottleneck.HOST),
        (Setup(110, 0.1, 1000, worker=30), Bottleneck.WORKER),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
def test_an_exchange_names_its_bottleneck(setup, bottleneck):
    assert {max(planned([setup] * 6, seed)[1]).bottleneck for seed in SEEDS} == {bottleneck}


def test_without_costs_the_bottleneck_is_unknown_and_the_codec_still_follows_the_link():
    known = Setup(1, 1.0, 1).prices
    for seconds, expected in (0.0001, 0), (10.0, 2):
        usual = ExchangeTimes().updated(ExchangeTimes(seconds, codec=2), known, 1.0)
        assert usual.bottleneck == Bottleneck.UNKNOWN
        assert Planner([Pace(1.0, usual)] * 2, known, 100.0).choice(Choice(2, False)).codec == expected


def test_an_older_run_gets_longer_rounds_up_to_a_limit():
    def seconds(position):
        paces = [Pace(0.01, ExchangeTimes(0.1, 0.1, timed=9))] * 2
        planner = Planner(paces, Setup(1, 1.0, 1).prices, 100.0, position=position)
        return planner.plan(Choice(0, False)).seconds - 0.1

    assert 1.5 * seconds(0) < seconds(1000) < seconds(10**5) / 1.5
    assert seconds(10**9) == pytest.approx(seconds(10**6), rel=0.02)


def test_with_overlap_a_round_lasts_one_exchange_and_one_step():
    paces = [Pace(1.0, ExchangeTimes(14.0, 14.0, blocked=0.01, codec=TERNARY, timed=9))] * 4
    planner = Planner(paces, Setup(1, 1.0, 1).prices, 100.0, Pinned(keeps_codec=True), position=5000)
    plan = planner.plan(planner.choice(Choice(TERNARY, False)))
    assert plan.choice.overlaps
    assert plan.seconds == 14 + 0.5 + 1  # the reply waits for the end of a step


def test_workers_that_share_the_hosts_cores_take_short_rounds_without_overlap():
    def plan(crowding, is_near=True):
        paces = [Pace(0.08, ExchangeTimes(0.16, 0.0, 0.01, 0.14, 0.005, timed=9), is_near or k == 0) for k in range(8)]
        planner = Planner(paces, Setup(0.1, 1.0, 1).prices, 100.0, Pinned(keeps_codec=True), crowding=crowding)
        return planner.plan(planner.choice(Choice(0, True)))

    free, crowded = plan(0.0), plan(7 / 8)
    assert (free.choice.overlaps, crowded.choice.overlaps) == (True, False)
    assert crowded.turns[0].work < free.turns[0].work
    assert crowded.turns[0].work <= 3
    assert plan(0.3) == free == plan(7 / 8, is_near=False)  # a link takes its time, however busy the cores are


def test_a_server_keeps_the_last_crowding_that_was_measured():
    server = ParameterServer.start(ob.AddedMoves(), torch.zeros(4))
    server.join(0)
    for queued in 3.0, math.nan:
        server.inform(0, Costs(100, 0, 0, 0, crowding=Load(0, 0, 0, 9.0, 1.0, 0, queued, 0, 2, "").crowding))
        assert server.state.timetable.crowding == 0.75


def test_costs_pass_through_the_figures_of_an_event_and_a_wrong_one_counts_as_0():
    wrong, clean = Costs(100, -1.0, math.nan, math.inf, 7), Costs(100, 0, 0, 0, 7)
    assert Costs.of({"gain": 1.0} | wrong.figures()) == clean
    assert Costs.of({"gain": 1.0}) is Costs.of(dict.fromkeys(clean.figures(), math.nan)) is None
    server = ParameterServer.start(ob.AddedMoves(), torch.zeros(4))
    server.join(0)
    server.inform(0, wrong)
    assert all(map(math.isfinite, server.state.timetable.rows[0].costs))
    assert server.state.timetable.total == 7


def overlapping_pace(loses: float, seed: int) -> Pace:
    """After some rounds in which noisy steps of 0.3 s lose this share of 0.6 s of coding."""
    draw = random.Random(seed)
    pace = Pace(0.3, ExchangeTimes(1.8, 0.9, 0.6, 0.6, 0.02, TERNARY, timed=8), undisturbed=0.3)
    for _ in range(8):
        pace = pace.after_overlap(5, sum(0.3 * draw.uniform(0.9, 1.1) for _ in range(5)) + loses * 0.6, 0.6)
    return pace


@pytest.mark.parametrize("seed", range(3))
def test_an_exchange_that_takes_the_steps_cores_makes_rounds_longer_and_the_forecast_lower(seed):
    known = prices(11_000_000, torch.float32)
    idle, busy = (overlapping_pace(loses, seed) for loses in (0.0, 1.0))
    assert (idle.stolen(known, TERNARY), busy.stolen(known, TERNARY)) == pytest.approx((0.0, 0.6), abs=0.06)
    on_gpu, on_cpu = (
        Planner([pace] * 2, known, 100.0, position=500).plan(Choice(TERNARY, True)) for pace in (idle, busy)
    )
    assert on_cpu.seconds > 1.5 * on_gpu.seconds
    assert on_cpu.speedup < 0.85 * on_gpu.speedup


def test_an_exchange_that_hides_in_a_step_does_not_make_dense_messages_seem_quick():
    """LoRA on 20 Mbit/s. A dense exchange is on the wire for more than three steps."""
    setup, guest = Setup(1.2, 1.1, 20), ExchangeTimes(0.08, 0.18, 0.01, 0.06, 0.02, TERNARY, 15)
    paces = [Pace(setup.step, guest._replace(wire=0.0), True), Pace(setup.step, guest)]
    planner = Planner(paces, setup.prices, 100.0, total=200, position=70)
    assert planner.plan(Choice(0, True)).turns[1].exchange > 3 * setup.step
    assert planner.choice(Choice(TERNARY, True)) == Choice(TERNARY, True)


@pytest.mark.parametrize("contention", [0.0, 0.5, 1.0])
@pytest.mark.parametrize("blocked", [0.02, 0.05])
def test_noisy_steps_do_not_trade_short_rounds_for_waiting_or_for_dense_messages(contention, blocked):
    """That LoRA on processors whose steps vary by more than an exchange costs, so that any contention may be measured."""
    guest = ExchangeTimes(0.25, 0.18, 0.02, 0.07, blocked, TERNARY, 20)
    near = guest._replace(seconds=0.09, wire=0.0)
    paces = [Pace(1.4, each, each is near, 1.4, contention) for each in (near, guest)]
    planner = Planner(paces, Setup(1.2, 1.4, 20).prices, 60.0, total=200, position=90)
    assert planner.choice(Choice(TERNARY, True)) == Choice(TERNARY, True)
    assert planner.choice(Choice(TERNARY, False)).codec != DENSE
