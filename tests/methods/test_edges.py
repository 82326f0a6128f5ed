"""Edge cases that the docstrings of methods mention: crashes in a round, blocks at learning rate 0, weights after
hundreds of crashes, steps that are too long, and workers that join and leave a server."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cache, partial
from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat import Crash, Join
from offbeat.core.server import ParameterServer
from offbeat.core.topology import RandomPeer
from offbeat.methods import (
    OSGP,
    SGP,
    AdaptiveDelayCompensation,
    BackupWorkers,
    DanaDC,
    DanaZero,
    DiLoCo,
    GoSGD,
    SlowMo,
    SlowMoNoAverage,
)
from offbeat.simulator.simulation import Simulation
from offbeat.tasks import Digits, Quadratic
from tests.methods.test_peer_laws import (
    CONNECTED,
    DISH,
    LR,
    MU,
    RULES,
    TAU,
    UNEVEN,
    UNFAIR_TOPOLOGY,
    VANISHING,
    X0,
    ZERO,
    Descent,
    Engine,
    N,
    base_of,
    close,
    constant,
    path,
    push_sum,
    random_peer,
    slow_states,
    unfair,
)
from tests.simulator.test_population import random_events, tensors
from tests.support.bowl import Bowl, differ, same
from tests.support.cases import matrix_except_every, matrix_pairs

pytestmark = pytest.mark.sweep


def in_turn(n: int, times: int) -> Iterator[Any]:
    """``times`` crashes, of one worker after the other. Each rejoins before the next one crashes."""
    for k in range(times):
        yield from (Crash(k % n, 2.3 + 1.2 * k), Join(k % n, 3.1 + 1.2 * k))


def all_at_once(n: int, times: int) -> Iterator[Any]:
    """``times`` crashes, in turns of ``n``: all workers have crashed before the first one rejoins."""
    for k in range(times // n):
        start = 2.3 + 2.6 * k
        yield from (Crash(i, start + 0.01 * i) for i in range(n))
        yield from (Join(i, start + 0.1 + 0.3 * i) for i in range(n))


# ---------------------------------------------------------------- backup workers


class Round:
    """A reference for synchronous SGD with backup workers (arXiv:1604.00981)."""

    def __init__(self, rule: str, backups: int) -> None:
        self.master, self.backups, self.number = Descent(rule, constant), backups, 0
        self.round_of: dict[int, int] = {}  # of each worker, the round whose parameters it has
        self.gradients: list[Tensor] = []  # of this round
        self.waiting: list[int] = []  # workers whose gradients are among them
        self.from_crashed = 0  # gradients of crashed workers that steps have used

    def join(self, i: int) -> Tensor:
        self.round_of[i] = self.number
        return self.master.x

    def visit(self, i: int, g: Tensor) -> set[int]:
        """Take the gradient of worker ``i``, or drop it if it is late. Returns the workers that proceed."""
        if self.round_of[i] < self.number:
            self.round_of[i] = self.number
            return {i}
        self.gradients.append(g)
        self.waiting.append(i)
        return self.try_step()

    def leave(self, i: int) -> set[int]:
        del self.round_of[i]
        self.waiting = [j for j in self.waiting if j != i]
        return self.try_step()

    def try_step(self) -> set[int]:
        """Take a step if enough workers wait. Returns the workers that proceed."""
        if len(self.waiting) < max(1, len(self.round_of) - self.backups):
            return set()
        self.master.step(torch.stack(self.gradients).mean(0))
        self.number += 1
        self.from_crashed += len(self.gradients) - len(self.waiting)
        self.round_of |= dict.fromkeys(self.waiting, self.number)
        released, self.gradients, self.waiting = set(self.waiting), [], []
        return released


@dataclass
class Checked(ParameterServer):
    """A server of `BackupWorkers` that must agree with a `Round` on its parameters and on the workers that proceed."""

    reference: Any = None

    def join(self, worker: int) -> Tensor:
        x = super().join(worker)
        assert same(x, self.reference.join(worker))
        return x  # type: ignore[no-any-return]

    def visit(self, worker: int, msg: Tensor, seconds: float = 0.0) -> dict[int, Tensor]:
        return self.compare(super().visit(worker, msg), self.reference.visit(worker, msg))

    def leave(self, worker: int) -> dict[int, Tensor]:
        return self.compare(super().leave(worker), self.reference.leave(worker))

    def compare(self, replies: dict[int, Tensor], expected: set[int]) -> dict[int, Tensor]:
        assert set(replies) == expected
        assert all(torch.equal(x, self.x()) for x in replies.values())
        assert same(self.x(), self.reference.master.x)
        return replies

    @classmethod
    def create(cls, backups: int, rule: str = "nesterov", lr: float = LR) -> Checked:
        server = cls.start(BackupWorkers(RULES[rule][0](lr), backups=backups), X0)
        assert isinstance(server, cls)
        server.reference = Round(rule, backups)
        server.reference.master.lr = lambda t: lr
        return server


G, K = torch.ones(7, dtype=torch.float64), torch.arange(1, 8, dtype=torch.float64)


def server_with(backups: int, workers: int) -> Checked:
    """A server with SGD at learning rate 1 that ``workers`` workers have joined."""
    server = Checked.create(backups, "sgd", 1.0)
    for i in range(workers):
        server.join(i)
    return server


def test_a_worker_that_crashes_while_it_waits_leaves_its_gradient_in_the_mean() -> None:
    """The two remaining workers end the round, with the mean of three gradients."""
    server = server_with(0, 3)
    assert server.visit(0, 3 * G) == {}
    assert server.leave(0) == {}
    assert server.visit(1, 6 * G) == {}
    assert set(server.visit(2, 9 * G)) == {1, 2}
    assert torch.equal(server.x(), X0 - 6)


@pytest.mark.parametrize("backups", [0, 1])
def test_the_gradient_of_a_crashed_worker_replaces_none_of_a_living_one(backups: int) -> None:
    """One of four workers has crashed after its gradient. The round still waits for all others except ``backups``."""
    server = server_with(backups, 4)
    server.visit(0, 4 * G)
    server.leave(0)
    assert server.visit(1, 4 * G) == {}
    if not backups:
        assert server.visit(2, 4 * G) == {}
    assert set(server.visit(3, 8 * G)) == ({1, 3} if backups else {1, 2, 3})
    assert same(server.x(), X0 - (16 / 3 if backups else 5))


def test_a_round_does_not_wait_for_a_worker_that_crashed_before_its_gradient() -> None:
    """The crash ends the round for the workers that wait, with the mean of their gradients."""
    server = server_with(0, 3)
    server.visit(0, 2 * G)
    server.visit(1, 4 * G)
    assert set(server.leave(2)) == {0, 1}
    assert torch.equal(server.x(), X0 - 3)


@pytest.mark.parametrize("backups", [0, 1])
def test_newcomers_end_a_round_that_all_workers_have_left(backups: int) -> None:
    """They get the parameters of that round. With ``backups=1`` the first gradient ends it, and the other is late."""
    server = server_with(backups, 2)
    if not backups:
        server.visit(0, 3 * G)
    for i in (0, 1):
        assert server.leave(i) == {}
    assert torch.equal(server.x(), X0)
    assert torch.equal(server.join(2), X0)
    assert torch.equal(server.join(3), X0)
    out = server.visit(3, 5 * G)
    assert set(out) == ({3} if backups else set())
    assert set(server.visit(2, 7 * G)) == ({2} if backups else {2, 3})
    assert torch.equal(server.x(), X0 - 5)  # (3 + 5 + 7) / 3, or 5 alone


def test_one_gradient_ends_a_round_if_as_many_workers_as_backups_are_left() -> None:
    server = server_with(2, 4)
    server.leave(0)
    server.leave(1)
    assert set(server.visit(2, G)) == {2}
    assert set(server.visit(3, 100 * G)) == {3}  # late
    assert torch.equal(server.x(), X0 - 1)


@pytest.mark.parametrize("backups", [0, 1, 3])
def test_backup_workers_in_any_order(backups: int) -> None:
    """Workers join, push and leave in random order. The steps are those of `Round`, and a worker can always proceed."""
    from_crashed = 0
    for seed in range(8):
        rng, server = Random(seed), Checked.create(backups)
        computing: set[int] = set()
        for number in range(120):
            if not server.own or rng.random() < 0.2:
                server.join(number)
                computing.add(number)
            elif rng.random() < 0.2:
                leaver = rng.choice(sorted(server.own))
                computing = (computing | set(server.leave(leaver))) - {leaver}
            else:
                worker = rng.choice(sorted(computing))
                computing = (computing - {worker}) | set(server.visit(worker, torch.sin(K * (number + seed))))
            assert computing or not server.own
        from_crashed += server.reference.from_crashed
    assert from_crashed > 3


def checked_run(backups: int, cluster: ob.Cluster, seed: int = 2, gradients: int = 70) -> tuple[int, int]:
    """Simulate a run on a `Checked` server. Returns its steps, and the gradients of crashed workers that they used."""
    method = BackupWorkers(RULES["nesterov"][0](LR), backups=backups)
    sim = Simulation(method, DISH, cluster, gradients, seed)
    server = sim.population.server = Checked.create(backups)  # type: ignore[attr-defined]
    run = sim.run()
    assert len(run.trace) == gradients
    assert torch.equal(run.x, server.x())
    return server.reference.number, server.reference.from_crashed


@pytest.mark.parametrize("backups", [0, 1, 2])
def test_a_run_with_backup_workers_never_stops(backups: int) -> None:
    """With random crashes and departures, also at the same moment; with latency; with a crash in one of ten gradients;
    and with crashes of the workers that wait for a slow one."""
    steps = from_crashed = 0
    for seed in range(9):
        workers = backups + 1 + seed % 3
        network = ob.Network(latency=0.3) if seed % 2 else ob.Network()
        speed = UNEVEN if seed % 4 < 2 else ob.Fixed(1.0)
        events = random_events(seed, workers, back=seed % 3 > 0)
        for cluster in (
            ob.Cluster(workers, speed, events, network),
            ob.Cluster(workers, speed, (), network, (ob.Crashes(0.1, downtime=1.5),)),
            ob.Cluster(4, ob.Fixed((1.0, 2.0, 3.0, 6.0)), tuple(in_turn(3, 15)), network),
        ):
            number, crashed = checked_run(backups, cluster, seed)
            steps, from_crashed = steps + number, from_crashed + crashed
    assert steps > 200
    assert from_crashed > 3


# ---------------------------------------------------------------- SlowMo


BETA = 0.5
COMPOSED = ("Local SGD", "Local Adam", "SGP", "OSGP", "SGP unfair", "DPSGD", "AllReduce")


@pytest.mark.parametrize("base", COMPOSED)
@pytest.mark.parametrize("cls", [SlowMo, SlowMoNoAverage], ids=lambda cls: cls.__name__)
def test_in_blocks_at_rate_zero_slow_momentum_decays(cls: type[SlowMo], base: str) -> None:
    """Each such block multiplies u by ``beta``, to the bit and at all peers, even if peers keep mixing. With an exact
    average the models do not change either. While u is still 0 at the start, it stays 0."""
    states_of = slow_states(
        cls(base_of(base, VANISHING), alpha=0.8, beta=BETA, period=TAU),
        gradients=N * (130 if base.startswith("Local") else 75),
    )
    assert len(states_of) == N
    for states in states_of.values():
        us = [state.u for state in states]
        assert all(torch.equal(u, ZERO) for u in us[:3])
        assert all(float(u.norm()) > 0.1 for u in us[3:])
        for k in (10, 11):  # blocks of steps 50 to 59
            assert torch.equal(us[k + 1], BETA * us[k])
        assert not any(torch.equal(us[k + 1], BETA * us[k]) for k in (9, 12))
        if cls is SlowMo:
            gamma = torch.zeros((), dtype=torch.float64)
            assert all(close(states[k].x, X0) for k in (1, 2))
            assert all(close(states[k + 1].x, states[k].x) for k in (10, 11))
            assert torch.equal(states[12].rates - states[10].rates, gamma)


GRAPHS = {"unfair": (UNFAIR_TOPOLOGY, unfair), "random": (RandomPeer(), random_peer)}


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("rule", ["nesterov", "adamw"])
def test_without_average_and_slow_momentum_slowmo_is_push_sum_itself(graph: str, rule: str) -> None:
    """On graphs that are not doubly stochastic, where weights differ, and if buffers are kept."""
    inner = SGP(RULES[rule][0](LR), topology=GRAPHS[graph][0])
    bare = partial(SlowMoNoAverage, inner, alpha=1.0, beta=0.0, period=TAU)
    assert same(path(bare(buffering="maintain")), path(inner))
    assert differ(path(bare(buffering="reset")), path(inner))


@pytest.mark.parametrize("graph", GRAPHS)
def test_slowmo_without_average_receives_overlapping_messages_at_the_end_of_a_block(graph: str) -> None:
    """In all else it equals overlap SGP. In blocks of one step nothing overlaps, and it equals SGP."""
    topology, matrix = GRAPHS[graph]
    inner = OSGP(RULES["nesterov"][0](LR), topology=topology)
    bare = partial(SlowMoNoAverage, inner, alpha=1.0, beta=0.0, buffering="maintain")

    def keep(models: Tensor, gamma: float) -> Tensor:
        return models[0]

    actual = path(bare(period=TAU))
    assert same(actual, push_sum("nesterov", matrix, late=True, outers=(keep,) * N))
    assert same(actual[:TAU], path(inner)[:TAU])
    assert differ(actual, path(inner))
    assert same(path(bare(period=1)), path(SGP(inner.rule, topology=topology)))


@pytest.mark.parametrize("topology", ["unfair", "random peer", "star", "one peer"])
@pytest.mark.parametrize("cls", [SGP, OSGP])
def test_slow_steps_without_average_conserve_the_sum_of_weights(cls: type[SGP], topology: str) -> None:
    """At every moment and in any order, with messages under way. A slow step changes a peer's mass, not its weight."""
    n = 4 if topology == "unfair" else 6
    inner = cls(ob.SGD(LR, momentum=MU), topology=CONNECTED[topology](n))
    engine = Engine(SlowMoNoAverage(inner, alpha=0.8, beta=BETA, period=3), n, seed=3)
    slowed = 0
    while sum(engine.taken.values()) < 180:
        before = [node.state.slow for node in engine.nodes]
        i, _ = engine.tick()
        slowed += engine.nodes[i].state.slow is not before[i]
        weights = [node.state.inner.weight for node in engine.nodes]
        assert min(weights) > 0
        assert close(sum(weights) + sum(w for _, w in engine.under_way()), n)
    assert slowed > 50


# ---------------------------------------------------------------- weights through hundreds of crashes


CRASHES: dict[str, Callable[[int, int], Iterator[Any]]] = {"in turn": in_turn, "all at once": all_at_once}
PUSHERS: dict[str, Callable[[], Any]] = {
    "SGP": SGP,
    "SGP at random": partial(SGP, topology=RandomPeer()),
    "OSGP": OSGP,
    "GoSGD": GoSGD,
}


def run_with_weights(
    method: Any, n: int, events: tuple[Any, ...], dtype: Any
) -> tuple[ob.Run, list[list[float]], list[float]]:
    """Simulate a run. Also returns the peers' weights after each event, and their sums with the weights under way."""
    problem, last = Quadratic(8, dtype=dtype), max(event.at for event in events)
    sim = Simulation(method, problem, ob.Cluster(n, UNEVEN, events), int(n * last) + 100, seed=1)
    weights, sums, step = list[list[float]](), list[float](), sim.clock.step

    def step_and_record() -> bool:
        more = step()
        workers = sim.workers.values()
        if workers:
            weights.append([float(worker.node.state.weight) for worker in workers])
            letters = [msg for worker in workers for *_, msg in worker.inbox]
            letters += [letter.message for worker in workers for letter in worker.incoming]
            sums.append(sum(weights[-1]) + sum(float(w) for _, w in letters))
        return more

    sim.clock.step = step_and_record  # type: ignore[method-assign]
    return sim.run(), weights, sums


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize(("name", "crashes"), matrix_pairs(PUSHERS, CRASHES, every=4))
def test_weights_stay_sound_through_hundreds_of_crashes(name: str, crashes: str, dtype: Any) -> None:
    """Parameters stay finite and weights positive. The sum of push-sum weights stays near the number of peers, so that
    a gradient moves a model as far as before. Those of GoSGD, of which only the ratios matter, shrink."""
    n = 4 if dtype == "float32" else 3
    run, weights, sums = run_with_weights(PUSHERS[name](), n, tuple(CRASHES[crashes](n, 200)), dtype)
    assert sum(i.what == "crashed" for i in run.trace.incidents) >= 198
    assert len(weights[-1]) == n
    assert bool(torch.isfinite(run.x).all())
    assert run.x.dtype == getattr(torch, dtype)
    assert run.figures["distance"] < 0.8  # 1 at the start; there is little time to learn between crashes of all peers
    assert all(0 < w < float("inf") for moment in weights for w in moment)
    living = list(map(len, weights))
    if name == "GoSGD":
        assert sums[-1] < 1e-9
    else:
        assert n / 2 < sums[-1] < 3 * n / 2
        # a peer halves its weight with each message, and the receiver may crash: with one peer left, 1/8 was seen
        assert all(peers / 16 < weight_sum < 3 * peers for peers, weight_sum in zip(living, sums, strict=True))


def test_gossip_weights_do_not_vanish() -> None:
    """600 halvings would lead below the smallest float, so GoSGD keeps weights at 2**-500 or more."""
    run, weights, _ = run_with_weights(GoSGD(), 1, tuple(in_turn(1, 600)), "float32")
    assert weights[-1] == [2.0**-500]
    assert bool(torch.isfinite(run.x).all())


# ---------------------------------------------------------------- DANA with delay compensation


def digits_accuracy(method: ob.Method, workers: int, gradients: int, seed: int) -> float:
    """The accuracy after a run on `Digits`; 0 if it diverges."""
    try:
        run = ob.simulate(method, Digits(seed=seed), ob.Cluster(workers), gradients=gradients, seed=seed)
    except ob.Diverged:
        return 0.0
    return run.figures["accuracy"]


WARM = partial(DanaDC, 0.05 * ob.Warmup(50))
SEEDS = pytest.mark.parametrize("seed", matrix_except_every(3, [0, 1, 2]))


@SEEDS
def test_dana_dc_of_eight_workers_converges_with_a_warm_up(seed: int) -> None:
    """With default settings, and a warm-up over 5 % of the run."""
    assert WARM().lr == 0.05 * ob.Warmup(1000 // 20)
    assert digits_accuracy(WARM(), 8, 1000, seed) > 0.95


def test_an_adaptive_strength_is_safer_for_dana_dc_with_sixteen_workers() -> None:
    """With a short warm-up, a constant lambda of 2 fails on some seeds."""
    constant = [digits_accuracy(WARM(), 16, 600, seed) for seed in range(3)]
    adaptive = [digits_accuracy(WARM(correction=AdaptiveDelayCompensation()), 16, 600, seed) for seed in range(3)]
    assert min(constant) < 0.8
    assert min(adaptive) > 0.9


# ---------------------------------------------------------------- DiLoCo


PUBLISHED = {"outer_lr": 0.7, "outer_momentum": 0.9}
HEAVY, PLAIN = ob.Local(ob.SGD(0.1, momentum=0.9)), ob.Local(ob.SGD(0.1))
CURVATURES = torch.logspace(-2, 0, 41, dtype=torch.float64)


def growth(method: DiLoCo) -> Tensor:
    """The factor by which a block multiplies the distance to the optimum in the long run, for each of `CURVATURES`.

    A block is a linear map of position, outer momentum and inner momentum. Its columns are what the method's handlers
    make of the three unit vectors, and the factor is its spectral radius.
    """
    columns = []
    zero, one = torch.zeros_like(CURVATURES), torch.ones_like(CURVATURES)
    for unit in range(3):
        x, outer, inner = (one if k == unit else zero for k in range(3))
        w = method.init(x)
        rule = w.inner.rule._replace(v=inner)
        w = w._replace(inner=w.inner._replace(rule=rule), slow=w.slow._replace(sgd=w.slow.sgd._replace(v=outer)))
        for _ in range(method.period):
            w = method.local(w, CURVATURES * method.params(w))
        w = method.absorb(w, method.contribute(w))
        columns.append(torch.stack([method.params(w), w.slow.sgd.v, w.inner.rule.v], -1))
    return torch.linalg.eigvals(torch.stack(columns, -1)).abs().amax(-1)


@pytest.mark.parametrize("period", range(1, 13))
def test_the_published_outer_step_is_unstable_after_short_blocks_with_inner_momentum(period: int) -> None:
    """On quadratics, after blocks of up to 5 steps at learning rate 0.1. The default outer step is stable for all
    periods, and the published one is too without inner momentum."""
    assert (float(growth(DiLoCo(HEAVY, period=period, **PUBLISHED)).max()) > 1.01) == (period <= 5)
    for stable in (
        DiLoCo(HEAVY, period=period),
        DiLoCo(PLAIN, period=period),
        DiLoCo(PLAIN, period=period, **PUBLISHED),
    ):
        assert float(growth(stable).max()) < 1


@dataclass(frozen=True)
class Product:
    """Numbers whose product should be 1: the smallest deep network, flat at the start and steep beyond the optimum."""

    numbers: int = 5

    def x0(self) -> Tensor:
        return 0.3 * torch.linspace(0.8, 1.2, self.numbers, dtype=torch.float64)

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        error = x.prod() - 1
        others = torch.stack([x[torch.arange(len(x)) != k].prod() for k in range(len(x))])
        return error * others, error * error / 2

    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {"loss": float(self.grad(x, 0, 0)[1])}


@pytest.mark.parametrize(
    ("problem", "period"), [(Product(), 8), (Quadratic(dtype="float32"), 2)], ids=["product-8", "quadratic-2"]
)
def test_an_outer_step_that_is_too_long_raises_diverged_with_worker_and_step(problem: Any, period: int) -> None:
    """The published outer step, after inner SGD at learning rate 0.1 with momentum 0.9. The error carries the trace."""
    method, cluster, seen = DiLoCo(HEAVY, period=period, **PUBLISHED), ob.Cluster(N, UNEVEN), list[ob.Event]()
    with pytest.raises(ob.Diverged) as failed:
        ob.simulate(method, problem, cluster, gradients=20_000, watch=seen.append)
    failure, trace = failed.value, failed.value.trace
    assert f"DiLoCo diverged at worker {failure.worker}, step {failure.step}, " in str(failure)
    assert "not finite" in str(failure)
    assert [(i.worker, i.what) for i in trace.incidents] == [(failure.worker, "diverged")]
    assert Counter(event.worker for event in trace)[failure.worker] == failure.step
    assert bool(torch.isfinite(trace.column("loss")).all())
    assert list(trace) == seen


def test_diloco_converges_with_the_default_outer_step() -> None:
    """On the problems on which the published one diverges."""
    product = ob.simulate(DiLoCo(HEAVY, period=8), Product(), ob.Cluster(N, UNEVEN), gradients=1200)
    assert product.figures["loss"] < 1e-6
    bowl = ob.simulate(DiLoCo(HEAVY, period=2), Quadratic(dtype="float32"), ob.Cluster(N, UNEVEN), gradients=1200)
    assert bowl.figures["distance"] < 0.2


@cache
def figures_of_four_peers(method: DiLoCo, seed: int) -> dict[str, float]:
    """The figures after 400 gradients of each of four peers on `Digits`."""
    return ob.simulate(method, Digits(seed=seed), ob.Cluster(4), gradients=1600, seed=seed).figures


@SEEDS
def test_diloco_at_its_defaults_converges(seed: int) -> None:
    assert figures_of_four_peers(DiLoCo(), seed)["accuracy"] > 0.95


def test_inner_momentum_makes_the_published_outer_step_far_worse_on_digits() -> None:
    heavy, plain = DiLoCo(HEAVY, period=8), DiLoCo(PLAIN, period=8)
    assert figures_of_four_peers(heavy, 0)["loss"] < 0.1
    assert figures_of_four_peers(replace(heavy, **PUBLISHED), 0)["loss"] > 1
    assert figures_of_four_peers(replace(plain, **PUBLISHED), 0)["loss"] < 0.15


# ---------------------------------------------------------------- every server


SERVERS = [cls for cls in ob.methods.all_methods() if issubclass(cls, ob.ServerMethod)]
SUMS = [cls for cls in SERVERS if issubclass(cls, DanaZero)]
BOWL = Bowl()


def equal_states(a: Any, b: Any) -> bool:
    return all(map(torch.equal, tensors(a), tensors(b)))


@pytest.mark.parametrize("cls", matrix_except_every(3, SERVERS), ids=lambda cls: cls.__name__)
def test_workers_join_and_leave_a_server_in_random_order(cls: type[ob.ServerMethod]) -> None:
    """50 workers join, make visits and leave. The following always holds:

    - Joining does not change the master. Leaving does not either, except if it ends a round.
    - A worker that leaves at once changes nothing.
    - DANA's running sum is the sum over the present workers.
    - Some worker can proceed.
    """
    server, rng = ParameterServer.start(cls(), BOWL.x0()), Random(7)
    method, states, computing = server.method, dict[int, Any](), set[int]()
    steps: dict[int, int] = defaultdict(int)
    absent = list(range(50))

    def pull(replies: dict[int, Any]) -> None:
        for i, reply in replies.items():
            states[i] = method.pull(states[i], reply)
            computing.add(i)

    while absent or states:
        before, x = server.state, server.x()
        if absent and (not states or rng.random() < 0.25):
            server.join(100)
            assert torch.equal(server.x(), x)
            assert server.leave(100) == {}
            assert equal_states(server.state, before)
            i = absent.pop(0)
            states[i] = method.init(server.join(i))
            computing.add(i)
            assert torch.equal(server.x(), x)
        elif rng.random() < 0.2:
            leaver = rng.choice(sorted(states))
            del states[leaver]
            computing.discard(leaver)
            pull(server.leave(leaver))
            assert torch.equal(server.x(), x) or cls is BackupWorkers or method.timed
        else:
            i = rng.choice(sorted(computing))
            for _ in range(method.length(states[i])):
                g = 0.05 * BOWL.grad(method.params(states[i]), i, steps[i])[0]
                states[i] = method.local(states[i], g)
                steps[i] += 1
            computing.remove(i)
            pull(server.visit(i, method.push(states[i])))
        assert set(server.own) == set(states)
        assert computing or not states
        if cls in SUMS:
            running, summed = server.state.mover, sum((own.mover for own in server.own.values()), ZERO)
            assert float((running - summed).norm()) <= 1e-13 * max(1.0, float(running.norm()))
        assert all(bool(torch.isfinite(t).all()) for t in tensors((server.state, tuple(states.values()))))
    assert len(SUMS) == 3
    assert sum(steps.values()) > 100
    assert float((server.x() - BOWL.x0()).norm()) > 0.01
