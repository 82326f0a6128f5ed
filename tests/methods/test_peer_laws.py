"""Exact laws of methods without a server, in float64 and over 400 gradients.

Each method's equations are written here again, as plain loops over all peers in lockstep, with a ``torch.optim``
optimizer for each peer's descent. The library runs the method on a simulated cluster whose workers have very uneven
speeds. Every gradient must be taken at the same point as in these loops.
"""

import dataclasses
import itertools
import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from functools import cache, partial
from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat.core.loops import Ask, Begin, Gradient, Inbox, Node, Recv, Reduce, Send, loop
from offbeat.core.periodic import OuterMethod
from offbeat.core.seeds import derive
from offbeat.core.topology import (
    Complete,
    Exponential,
    Graph,
    Mixing,
    OnePeerExponential,
    RandomMatching,
    RandomPeer,
    Ring,
    Star,
    Topology,
    Torus,
)
from offbeat.methods import (
    ADPSGD,
    ASGD,
    BMUF,
    DPSGD,
    EASGD,
    OSGP,
    SGP,
    SSP,
    AllReduce,
    BackupWorkers,
    DiLoCo,
    GoSGD,
    GroupSGD,
    HierarchicalSGD,
    LocalSGD,
    NesterovBMUF,
    PostLocalSGD,
    PullGossip,
    PushGossip,
    SlowMo,
    SlowMoNoAverage,
    SyncPullGossip,
    SyncPushGossip,
)
from offbeat.simulator.simulation import Simulation
from offbeat.storage.migrations.unnumbered import texts_of
from tests.support.bowl import differ, same

pytestmark = pytest.mark.sweep

X0 = torch.linspace(-1, 1, 7, dtype=torch.float64) + 0.15
ZERO = torch.zeros(7, dtype=torch.float64)
N, STEPS, TAU = 4, 80, 5  # peers, steps of each, steps in a block
LR, MU, WD = 0.05, 0.9, 0.02
UNEVEN = ob.Gamma(cv=0.5, machine_cv=0.5)  # for peers that wait for each other
FAIR = ob.Gamma(cv=0.5)

Lr = Callable[[int], float]
Outer = Callable[[Tensor, float], Tensor]  # (models of all peers [n, d], the block's learning rate) -> their next model


# ---------------------------------------------------------------- the library's side


class Dish:
    """A coupled, wavy bowl. Each worker, and each of its minibatches, has an optimum of its own."""

    k = torch.arange(1, 8, dtype=torch.float64)
    hessian = torch.diag(torch.logspace(0, -1, 7, dtype=torch.float64)) + torch.outer(k.sin(), k.sin()) / 5
    worker, step = (
        torch.arange(size, dtype=torch.float64).view(shape) for size, shape in ((24, (-1, 1, 1)), (1200, (-1, 1)))
    )
    pull = 2 + torch.cos(k * (worker + 1)) / 2 + 0.4 * torch.sin(k * (0.7 + 1.3 * step + 2.9 * worker))
    loss = torch.zeros((), dtype=torch.float64)

    def x0(self) -> Tensor:
        return X0

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        return self.hessian @ x + 0.2 * torch.sin(3 * x) - self.pull[worker, step], self.loss

    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {"norm": float(x.norm())}

    def __repr__(self) -> str:
        return f"{type(self).__name__}()"


class RecordingDish(Dish):
    """Records the point of each gradient, by worker and step, in ``at``."""

    def __init__(self) -> None:
        self.at: dict[tuple[int, int], Tensor] = {}

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        assert (worker, step) not in self.at
        self.at[worker, step] = x.clone()
        return super().grad(x, worker, step)


DISH = Dish()


@cache
def path(
    method: ob.Method,
    n: int = N,
    steps: int = STEPS,
    seed: int = 1,
    speed: ob.Speed = UNEVEN,
    problem: type[RecordingDish] = RecordingDish,
) -> Tensor:
    """The points of the first ``steps`` gradients of each of ``n`` simulated workers. [steps, n, d]"""
    seen, margin = problem(), 12 if speed is UNEVEN else 24  # steps that fast workers may be ahead
    ob.simulate(method, seen, ob.Cluster(n, speed), gradients=n * (steps + margin), seed=seed)
    return torch.stack([torch.stack([seen.at[i, t] for i in range(n)]) for t in range(steps)])


# ---------------------------------------------------------------- references: descent


def constant(t: int) -> float:
    return LR


def dropping(t: int) -> float:
    """A learning rate that drops once inside a block and once between two blocks."""
    return 0.05 * 0.3 ** ((t >= 32) + (t >= 65))


DROPPING = 0.05 * ob.MultiStep((32, 65), factor=0.3)
RATES = [pytest.param(LR, constant, id="constant"), pytest.param(DROPPING, dropping, id="dropping")]
each_rate = pytest.mark.parametrize(("rate", "lr"), RATES)

Torch = Callable[..., torch.optim.Optimizer]
RULES: dict[str, tuple[Callable[[Any], ob.Rule], Torch]] = {
    "sgd": (ob.SGD, torch.optim.SGD),
    "heavy ball": (partial(ob.SGD, momentum=MU), partial(torch.optim.SGD, momentum=MU)),
    "nesterov": (
        partial(ob.SGD, momentum=MU, nesterov=True, weight_decay=WD),
        partial(torch.optim.SGD, momentum=MU, nesterov=True, weight_decay=WD),
    ),
    "adam": (partial(ob.Adam, betas=(0.8, 0.95)), partial(torch.optim.Adam, betas=(0.8, 0.95))),
    "adamw": (
        partial(ob.AdamW, betas=(0.8, 0.95), weight_decay=0.1),
        partial(torch.optim.AdamW, betas=(0.8, 0.95), weight_decay=0.1),
    ),
}
BUFFERING = ("maintain", "reset", "average")
each_buffering = pytest.mark.parametrize("buffering", BUFFERING)


class Descent:
    """A ``torch.optim`` optimizer for one model [d], or elementwise for those of all peers [n, d]."""

    def __init__(self, rule: str, lr: Lr, x: Tensor = X0) -> None:
        self.p = torch.nn.Parameter(x.clone())
        self.optimizer = RULES[rule][1]([self.p], lr=1.0)
        self.lr, self.t = lr, 0

    @property
    def x(self) -> Tensor:
        return self.p.detach().clone()

    @x.setter
    def x(self, x: Tensor) -> None:
        self.p.data = x.clone()

    def step(self, g: Tensor) -> None:
        self.optimizer.param_groups[0]["lr"] = self.lr(self.t)
        self.p.grad = g.clone()
        self.optimizer.step()
        self.t += 1

    def rebuffer(self, buffering: str) -> None:
        """Keep, reset or average the buffers after a block: line 2 of SlowMo's algorithm 1."""
        state = self.optimizer.state[self.p]
        if buffering == "reset":
            state.clear()
        elif buffering == "average":
            for name in ("momentum_buffer", "exp_avg", "exp_avg_sq"):
                if state.get(name) is not None and state[name].dim() == 2:
                    state[name].copy_(state[name].mean(0).expand_as(state[name]))


def grad(x: Tensor, i: int, t: int) -> Tensor:
    return DISH.grad(x, i, t)[0]


def grads(x: Tensor, t: int) -> Tensor:
    """The gradient of each peer at its own model [n, d]."""
    return x @ Dish.hessian + 0.2 * torch.sin(3 * x) - Dish.pull[: len(x), t]


@cache
def large_batch(rule: str, lr: Lr = constant, n: int = N, steps: int = STEPS) -> Tensor:
    """The points of one worker that steps along the mean of ``n`` gradients. [steps, n, d]"""
    one, points = Descent(rule, lr), []
    for t in range(steps):
        points.append(one.x.expand(n, -1))
        one.step(grads(points[-1], t).mean(0))
    return torch.stack(points)


# ---------------------------------------------------------------- references: averages after blocks


def mean_rate(lr: Lr, begin: int, end: int) -> float:
    """The mean rate of the steps of a block."""
    return sum(lr(t) for t in range(begin, end)) / (end - begin)


def blocks(
    rule: str,
    outer: Outer,
    lr: Lr = constant,
    buffering: str = "maintain",
    n: int = N,
    steps: int = STEPS,
    ends: Callable[[int], bool] = lambda t: t % TAU == 0,
) -> Tensor:
    """The points of peers that take local steps and merge their models with ``outer`` after each block. [steps, n, d]

    ``ends(t)`` is whether a block ends after ``t`` steps.
    """
    peers, points = Descent(rule, lr, X0.repeat(n, 1)), []
    began = 0
    for t in range(steps):
        points.append(peers.x)
        peers.step(grads(peers.x, t))
        if ends(t + 1):
            peers.x = outer(peers.x, mean_rate(lr, began, t + 1)).repeat(n, 1)
            peers.rebuffer(buffering)
            began = t + 1
    return torch.stack(points)


def average(models: Tensor, gamma: float) -> Tensor:
    return models.mean(0)


def slowmo(alpha: float, beta: float) -> Outer:
    """arXiv:1910.00643, algorithm 1, lines 6 to 8. A block at learning rate 0 adds nothing to u."""
    x0, u = X0, ZERO

    def outer(models: Tensor, gamma: float) -> Tensor:
        nonlocal x0, u
        u = beta * u + ((x0 - models.mean(0)) / gamma if gamma else ZERO)
        x0 = x0 - alpha * gamma * u
        return x0

    return outer


def bmuf(block_lr: float, momentum: float, nesterov: bool = False) -> Outer:
    """BMUF of fairseq: S <- BM S + lr (G - mean W);  W <- G - S;  Nesterov: W <- W - BM S;  G <- W."""
    g, s = X0, ZERO

    def outer(models: Tensor, gamma: float) -> Tensor:
        nonlocal g, s
        s = momentum * s + block_lr * (g - models.mean(0))
        g = g - s - (momentum * s if nesterov else 0)
        return g

    return outer


def cntk(eta: float, zeta: float, nesterov: bool = False) -> Outer:
    """BMUF of CNTK: Delta <- sum over workers of (W_prev - W_i);  S <- eta S + (1 - eta) zeta Delta;  W <- W_prev - S"""
    w, s = X0, ZERO

    def outer(models: Tensor, gamma: float) -> Tensor:
        nonlocal w, s
        s = eta * s + (1 - eta) * zeta * (w - models).sum(0)
        w = w - s
        if nesterov:
            w = w - eta * s
        return w

    return outer


def outer_optimizer(make: Torch, rate: Lr = constant) -> Outer:
    """An outer step by a ``torch.optim`` optimizer with schedule ``rate``. Its gradient is the mean movement of the
    peers."""
    p, t = torch.nn.Parameter(X0.clone()), itertools.count()
    optimizer = make([p], lr=1.0)

    def outer(models: Tensor, gamma: float) -> Tensor:
        optimizer.param_groups[0]["lr"] = rate(next(t))
        p.grad = p.detach() - models.mean(0)
        optimizer.step()
        return p.detach().clone()

    return outer


NESTEROV = partial(torch.optim.SGD, momentum=0.6, nesterov=True)
OUTERS: dict[str, tuple[Callable[..., ob.Method], Callable[[], Outer]]] = {
    "LocalSGD": (LocalSGD, lambda: average),
    "SlowMo as Local SGD": (partial(SlowMo, alpha=1.0, beta=0.0), lambda: average),
    "SlowMo": (partial(SlowMo, alpha=0.8, beta=0.5), partial(slowmo, 0.8, 0.5)),
    "BMUF": (partial(BMUF, block_lr=0.9, block_momentum=0.6), partial(bmuf, 0.9, 0.6)),
    "BMUF of CNTK": (partial(BMUF, block_lr=(1 - 0.6) * 0.4 * N, block_momentum=0.6), partial(cntk, 0.6, 0.4)),
    "BMUF at the pace of n": (partial(BMUF, block_lr=0.7, block_momentum=1 - 1 / N), partial(cntk, 1 - 1 / N, 0.7)),
    "NesterovBMUF": (partial(NesterovBMUF, block_lr=0.8, block_momentum=0.5), partial(bmuf, 0.8, 0.5, nesterov=True)),
    "NesterovBMUF of CNTK": (
        partial(NesterovBMUF, block_lr=0.5 * 0.3 * N, block_momentum=0.5),
        partial(cntk, 0.5, 0.3, nesterov=True),
    ),
    "DiLoCo": (
        partial(DiLoCo, outer_lr=0.7, outer_momentum=0.6),
        lambda: outer_optimizer(NESTEROV, lambda k: 0.7),
    ),
    "DiLoCo with a schedule": (
        partial(DiLoCo, outer_lr=0.7 * ob.MultiStep((6, 14), factor=0.5), outer_momentum=0.6),
        lambda: outer_optimizer(NESTEROV, lambda k: 0.7 * 0.5 ** ((k >= 6) + (k >= 14))),
    ),
    "DiLoCo as Local SGD": (partial(DiLoCo, outer_lr=1.0, outer_momentum=0.0), lambda: average),
}


def outer_method(name: str, rule: str, rate: Any = LR, buffering: str = "maintain") -> ob.Method:
    """The method ``name`` of the library, with local steps of ``rule``."""
    return OUTERS[name][0](ob.Local(RULES[rule][0](rate)), period=TAU, buffering=buffering)


@pytest.mark.parametrize(
    ("name", "rule"),
    [*((name, "nesterov") for name in OUTERS), *((name, "adamw") for name in ("LocalSGD", "SlowMo", "BMUF", "DiLoCo"))],
)
def test_an_outer_step_follows_the_equations_of_its_paper(name: str, rule: str) -> None:
    """Even if the inner learning rate changes inside a block."""
    expected = blocks(rule, OUTERS[name][1](), dropping)
    assert same(path(outer_method(name, rule, DROPPING)), expected)
    assert differ(expected, blocks(rule, lambda models, gamma: models[0], dropping))


@each_buffering
@pytest.mark.parametrize("rule", ["heavy ball", "adam"])
@pytest.mark.parametrize("name", ["LocalSGD", "SlowMo as Local SGD", "SlowMo"])
def test_buffers_are_kept_reset_or_averaged(name: str, rule: str, buffering: str) -> None:
    """``average`` with Local SGD is double averaging (Yu et al. 2019)."""
    assert same(
        path(outer_method(name, rule, buffering=buffering)), blocks(rule, OUTERS[name][1](), buffering=buffering)
    )


@pytest.mark.parametrize("rule", ["heavy ball", "nesterov", "adam", "adamw"])
def test_each_treatment_of_buffers_gives_another_result(rule: str) -> None:
    paths = [path(outer_method("LocalSGD", rule, buffering=buffering), steps=50) for buffering in BUFFERING]
    for a, b in itertools.combinations(paths, 2):
        assert differ(a, b)


def test_a_newcomer_steps_like_the_others_if_buffers_are_averaged() -> None:
    """They have the same buffers after each average, so the newcomer gets these, with Adam's count of gradients."""
    method = LocalSGD(ob.Local(ob.Adam(0.01)), period=3, buffering="average")
    w, g = method.init(torch.zeros(3, dtype=torch.float64)), torch.ones(3, dtype=torch.float64)
    for _ in range(300):
        w = method.local(w, g)
    w = method.absorb(w, method.contribute(w))
    old, new = method.welcome(w)
    new = method.absorb(new, method.contribute(old))
    assert same(method.params(method.local(new, g)), method.params(method.local(old, g)))


def test_only_slowmo_resets_buffers_by_default() -> None:
    assert SlowMo().resets_slots
    assert repr(SlowMo(buffering="reset")) in texts_of(repr(SlowMo()))  # as stored runs have it
    assert {LocalSGD().buffering, DiLoCo().buffering, BMUF().buffering} == {"maintain"}


@pytest.mark.parametrize("name", OUTERS)
def test_a_run_returns_the_last_average(name: str) -> None:
    method = outer_method(name, "nesterov")
    run = ob.simulate(method, DISH, ob.Cluster(N, UNEVEN), gradients=N * 40)
    assert same(run.x, blocks("nesterov", OUTERS[name][1](), steps=41)[40, 0])


# ---------------------------------------------------------------- SlowMo's special cases


@each_buffering
@each_rate
def test_slowmo_after_every_step_is_large_batch_heavy_ball(rate: Any, lr: Lr, buffering: str) -> None:
    """arXiv:1910.00643, with base SGD, tau = 1 and alpha = 1. The learning rate may change."""
    method = SlowMo(ob.Local(ob.SGD(rate)), alpha=1.0, beta=MU, period=1, buffering=buffering)
    assert same(path(method), large_batch("heavy ball", lr))


def test_only_slowmo_keeps_its_momentum_across_changes_of_the_rate() -> None:
    expected = large_batch("heavy ball", dropping)
    local = ob.Local(ob.SGD(DROPPING))
    actual = path(BMUF(local, block_lr=1.0, block_momentum=MU, period=1))
    assert same(actual[:33], expected[:33])
    assert differ(actual[33:], expected[33:])
    assert differ(path(SlowMo(local, alpha=0.9, beta=MU, period=1)), expected)


@pytest.mark.parametrize(
    ("rule", "buffering"), [("heavy ball", "reset"), ("nesterov", "maintain"), ("adam", "maintain")]
)
def test_slowmo_of_one_worker_without_momentum_is_lookahead(rule: str, buffering: str) -> None:
    """arXiv:1907.08610: k fast steps, then slow <- slow + alpha (fast - slow), and fast starts again from there."""
    fast, slow, points = Descent(rule, constant), X0, []
    for t in range(400):
        points.append(fast.x[None])
        fast.step(grad(fast.x, 0, t))
        if (t + 1) % TAU == 0:
            slow = slow + 0.5 * (fast.x - slow)
            fast.x = slow
            fast.rebuffer(buffering)
    expected = torch.stack(points)
    method = SlowMo(ob.Local(RULES[rule][0](LR)), alpha=0.5, beta=0.0, period=TAU, buffering=buffering)
    assert same(path(method, n=1, steps=400), expected)
    assert differ(path(dataclasses.replace(method, alpha=1.0), n=1, steps=50), expected[:50])


@pytest.mark.parametrize("rule", ["nesterov", "adam"])
def test_slowmo_is_bmuf_while_the_rate_is_constant(rule: str) -> None:
    """And DiLoCo with a heavy-ball outer optimizer. It differs from both once the learning rate has changed."""
    heavy = partial(torch.optim.SGD, momentum=0.5)
    for lr, rate in ((constant, LR), (dropping, DROPPING)):
        slow = path(outer_method("SlowMo", rule, rate))
        for outer in (bmuf(0.8, 0.5), outer_optimizer(heavy, lambda k: 0.8)):
            other = blocks(rule, outer, lr)
            first = 35  # the end of the first block whose mean rate is not that of the one before
            assert same(slow[:first], other[:first])
            assert same(slow, other) if lr is constant else differ(slow[first:], other[first:])


def test_slowmo_and_bmuf_are_equal_until_the_rate_changes() -> None:
    method = BMUF(ob.Local(ob.SGD(DROPPING, momentum=MU)), block_lr=0.8, block_momentum=0.5, period=TAU)
    slow = SlowMo(method.inner, alpha=0.8, beta=0.5, period=TAU, buffering="maintain")
    assert same(path(slow)[:35], path(method)[:35])
    assert differ(path(slow)[35:], path(method)[35:])


def vanishing(t: int) -> float:
    """A learning rate that is 0 for two blocks at the start and for two in the middle."""
    return 0.0 if t < 10 or 50 <= t < 60 else LR


def after_zero(then: ob.Schedule) -> ob.Schedule:
    return ob.Sequence(ob.Constant(0.0), 10, then)


VANISHING = LR * after_zero(ob.Sequence(ob.Constant(1.0), 40, after_zero(ob.Constant(1.0))))


@pytest.mark.parametrize("cls", [SlowMo, SlowMoNoAverage])
def test_slowmo_does_not_divide_by_a_rate_of_zero(cls: type[SlowMo]) -> None:
    """A block at learning rate 0 moves no model and adds nothing to u, which decays."""
    method = cls(ob.Local(ob.SGD(VANISHING, momentum=MU)), alpha=0.8, beta=0.5, period=TAU)
    actual = path(method, n=1)
    assert torch.equal(actual[:11], X0.expand(11, 1, -1))
    assert torch.equal(actual[50:61], actual[50].expand(11, 1, -1))
    assert same(actual, blocks("heavy ball", slowmo(0.8, 0.5), vanishing, "reset", n=1))


def test_slowmo_uses_the_mean_rate_of_a_block() -> None:
    """In both places of the slow step, and not the first or the last learning rate of the block."""

    def falling(t: int) -> float:
        return 0.08 * 0.5 * (1 + math.cos(math.pi * t / 130))

    slow = path(SlowMo(ob.Local(ob.SGD(0.08 * ob.Cosine(130))), alpha=0.8, beta=0.5, period=TAU))
    assert same(slow, blocks("sgd", slowmo(0.8, 0.5), falling))
    for position in (-TAU, -1):
        other, rates = slowmo(0.8, 0.5), (falling(TAU * k + position) for k in itertools.count(1))
        assert differ(slow, blocks("sgd", lambda models, _, f=other, r=rates: f(models, next(r)), falling))  # type: ignore[misc]


@pytest.mark.parametrize("first", [1, 3, 50])
def test_a_warm_up_does_not_inflate_slow_momentum(first: int) -> None:
    """u is in units of a gradient: after a block it is TAU times a weighted mean of the block's gradients."""
    method = SlowMo(ob.Local(ob.SGD(LR * ob.Warmup(first))), alpha=1.0, beta=0.5, period=TAU)
    actual = path(method, steps=TAU)
    largest = max(float(grads(actual[t], t).mean(0).norm()) for t in range(TAU))
    u = slow_states(method, gradients=2 * N * TAU)[0][1].u
    assert 0 < float(u.norm()) <= TAU * largest


# ---------------------------------------------------------------- the slow state of SlowMo


def slow_states(method: ob.Method, n: int = N, gradients: int = 200) -> dict[int, list[Any]]:
    """Each peer's slow state after each slow step, in a run with uneven speeds."""
    sim = Simulation(method, DISH, ob.Cluster(n, UNEVEN), gradients, seed=1)
    states: dict[int, list[Any]] = defaultdict(list)
    step = sim.clock.step

    def step_and_record() -> bool:
        more = step()
        for name, worker in sim.workers.items():
            slow = worker.node.state.slow
            if not states[name] or slow is not states[name][-1]:
                states[name].append(slow)
        return more

    sim.clock.step = step_and_record  # type: ignore[method-assign]
    sim.run()
    return states


BASES: dict[str, Any] = {
    "Local SGD": ob.Local(ob.SGD(LR, momentum=MU, nesterov=True)),
    "Local Adam": ob.Local(ob.Adam(LR)),
    "SGP": SGP(ob.SGD(LR, momentum=MU, nesterov=True)),
    "OSGP": OSGP(ob.SGD(LR, momentum=MU, nesterov=True)),
    "DPSGD": DPSGD(ob.SGD(LR, momentum=MU, nesterov=True)),
    "AllReduce": AllReduce(ob.SGD(LR, momentum=MU, nesterov=True)),
    "GroupSGD": GroupSGD(ob.Local(ob.SGD(LR)), period=1, size=2),
}


@pytest.mark.parametrize("base", BASES)
def test_slow_momentum_and_start_are_bit_for_bit_equal_at_all_peers(base: str) -> None:
    found = slow_states(SlowMo(BASES[base], beta=0.5, period=TAU, buffering="average"))
    assert len(found) == N
    assert {len(states) for states in found.values()} == {200 // (N * TAU) + 1}
    for states in zip(*found.values(), strict=True):
        for other in states[1:]:
            assert torch.equal(other.x, states[0].x)
            assert torch.equal(other.u, states[0].u)


@pytest.mark.parametrize("base", ["Local SGD", "SGP", "OSGP"])
def test_without_the_average_slow_states_differ(base: str) -> None:
    found = slow_states(SlowMoNoAverage(BASES[base], beta=0.5, period=TAU))
    for states in list(zip(*found.values(), strict=False))[1:]:
        for a, b in itertools.combinations(states, 2):
            assert not torch.equal(a.x, b.x)
            assert not torch.equal(a.u, b.u)


# ---------------------------------------------------------------- references: gossip


Matrix = Callable[[int], Tensor]  # the weights W[to, from] of a round


def shift(k: int, n: int = N) -> Tensor:
    """`OnePeerExponential` for 4 peers: each keeps half, and sends half 1, 2, 1, 2, ... places further on."""
    eye = torch.eye(n, dtype=torch.float64)
    return 0.5 * eye + 0.5 * eye.roll(2 ** (k % 2), 0)


def ring(k: int, n: int = N) -> Tensor:
    eye = torch.eye(n, dtype=torch.float64)
    return (eye + eye.roll(1, 0) + eye.roll(-1, 0)) / 3


UNFAIR = torch.tensor(  # columns sum to 1, rows do not
    [[0.4, 0.1, 0.0, 0.3], [0.3, 0.6, 0.2, 0.0], [0.0, 0.3, 0.7, 0.0], [0.3, 0.0, 0.1, 0.7]], dtype=torch.float64
)
UNFAIR_TOPOLOGY = Mixing(tuple(map(tuple, UNFAIR.tolist())))


def unfair(k: int) -> Tensor:
    return UNFAIR


def random_peer(k: int, n: int = N, seed: int = 1) -> Tensor:
    """Each peer keeps half, and sends half to the one that `RandomPeer` draws."""
    w = 0.5 * torch.eye(n, dtype=torch.float64)
    for i, (j,) in RandomPeer().edges(n, k, seed).items():
        w[j, i] += 0.5
    return w


@cache
def push_sum(
    rule: str,
    matrix: Matrix,
    lr: Lr = constant,
    *,
    late: bool = False,
    period: int = 1,
    outers: tuple[Outer, ...] = (),
    buffering: str = "maintain",
    n: int = N,
    steps: int = STEPS,
) -> Tensor:
    """The points of SGP (arXiv:1811.10792) or, if ``late``, overlap SGP, which merges a round later. [steps, n, d]

    ``outers`` take an outer step after every TAU steps. A single one starts from the exact average, and all weights
    become 1. Otherwise each peer has its own, which starts from the peer's z, and keeps its weight.
    """
    peers, points = Descent(rule, lr, X0.repeat(n, 1)), []
    x, w = X0.repeat(n, 1), torch.ones(n, 1, dtype=torch.float64)
    under_way = torch.zeros_like(x), torch.zeros_like(w)
    for t in range(steps):
        z = x / w
        points.append(z)
        peers.x = z
        peers.step(grads(z, t))
        x = x + (peers.x - z)
        if (t + 1) % period == 0:
            p = matrix(t // period)
            keep, sent = p.diagonal()[:, None], p - p.diagonal().diag()
            if late:
                x, w = x + under_way[0], w + under_way[1]
            under_way = sent @ x, sent @ w
            x, w = keep * x, keep * w
            if not late:
                x, w = x + under_way[0], w + under_way[1]
        if outers and (t + 1) % TAU == 0:
            if late:
                x, w = x + under_way[0], w + under_way[1]
                under_way = torch.zeros_like(x), torch.zeros_like(w)
            gamma = mean_rate(lr, t + 1 - TAU, t + 1)
            if len(outers) == 1:
                assert abs(float(w.sum()) - n) < 1e-9
                x = outers[0](x.sum(0, keepdim=True) / w.sum(), gamma).repeat(n, 1)
                w = torch.ones_like(w)
            else:
                x = w * torch.stack([outer(z[None], gamma) for outer, z in zip(outers, x / w, strict=True)])
            peers.rebuffer(buffering)
    return torch.stack(points)


@cache
def mix(
    rule: str,
    blend: Callable[[int, Tensor], Tensor],
    lr: Lr = constant,
    *,
    period: int = 1,
    outer: Outer | None = None,
    buffering: str = "maintain",
    n: int = N,
    steps: int = STEPS,
) -> Tensor:
    """The points of peers that take a step and then ``blend`` their models [n, d]. [steps, n, d]

    In D-PSGD (arXiv:1705.09056): x_i <- sum_j W_ij x_j.
    """
    peers, points = Descent(rule, lr, X0.repeat(n, 1)), []
    for t in range(steps):
        points.append(peers.x)
        peers.step(grads(peers.x, t))
        if (t + 1) % period == 0:
            peers.x = blend(t // period, peers.x)
        if outer and (t + 1) % TAU == 0:
            peers.x = outer(peers.x, mean_rate(lr, t + 1 - TAU, t + 1)).repeat(n, 1)
            peers.rebuffer(buffering)
    return torch.stack(points)


def blend_by(matrix: Matrix) -> Callable[[int, Tensor], Tensor]:
    """A function for `mix` that multiplies the models by the matrix of the round."""
    return lambda k, models: matrix(k) @ models


GRAPHS: dict[str, tuple[Topology, Matrix]] = {
    "one peer": (OnePeerExponential(), shift),
    "ring": (Ring(), ring),
    "unfair": (UNFAIR_TOPOLOGY, unfair),
    "random": (RandomPeer(), random_peer),
}


@pytest.mark.parametrize(("graph", "period"), [*((graph, 1) for graph in GRAPHS), ("unfair", 3), ("random", 3)])
@pytest.mark.parametrize("cls", [SGP, OSGP])
def test_sgp_follows_its_equations(cls: type[SGP], graph: str, period: int) -> None:
    topology, matrix = GRAPHS[graph]
    expected = push_sum("nesterov", matrix, dropping, late=cls is OSGP, period=period)
    method = cls(RULES["nesterov"][0](DROPPING), topology=topology, period=period)
    assert same(path(method), expected)
    assert differ(expected, push_sum("nesterov", matrix, dropping, late=cls is SGP, period=period))


class Penalised(RecordingDish):
    """Its loss has a penalty on the parameters."""

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        g, loss = super().grad(x, worker, step)
        return g + WD * x, loss


@pytest.mark.parametrize("cls", [SGP, OSGP])
def test_weight_decay_of_push_sum_is_a_penalty_in_the_loss(cls: type[SGP]) -> None:
    """It applies at z, where the gradient is taken. This matters while the weight of overlap SGP is far from 1."""
    decaying, plain = (cls(ob.SGD(LR, momentum=MU, weight_decay=wd)) for wd in (WD, 0.0))
    actual = path(decaying)
    assert same(actual, path(plain, problem=Penalised))
    assert differ(actual, path(plain))


@pytest.mark.parametrize("rule", ["adamw", "heavy ball"])
def test_sgp_follows_its_equations_with_other_rules(rule: str) -> None:
    assert same(path(SGP(RULES[rule][0](LR), topology=UNFAIR_TOPOLOGY)), push_sum(rule, unfair))


@pytest.mark.parametrize("graph", ["one peer", "ring"])
def test_push_sum_on_doubly_stochastic_rounds_is_plain_mixing(graph: str) -> None:
    topology, matrix = GRAPHS[graph]
    actual = path(SGP(RULES["nesterov"][0](LR), topology=topology))
    assert same(actual, mix("nesterov", blend_by(matrix)))
    assert same(actual, path(DPSGD(RULES["nesterov"][0](LR), topology=topology)))
    unbalanced = path(SGP(RULES["nesterov"][0](LR), topology=UNFAIR_TOPOLOGY))
    assert differ(unbalanced, mix("nesterov", blend_by(unfair)))


@pytest.mark.parametrize("topology", [OnePeerExponential(), Exponential(), Ring()], ids=lambda t: type(t).__name__)
@pytest.mark.parametrize("n", [1, 2, 3, 4, 7])
def test_weights_stay_one_on_regular_graphs(topology: Topology, n: int) -> None:
    """Up to rounding, because shares such as 1/3 do not sum to 1 exactly."""
    engine = Engine(SGP(ob.SGD(LR), topology=topology), n, seed=2)
    for _ in range(400):
        engine.tick()
        for i, node in enumerate(engine.nodes):
            if isinstance(engine.requests[i], Gradient):
                assert float(node.state.weight) == pytest.approx(1, abs=1e-12)


@pytest.mark.parametrize("rule", ["nesterov", "adamw"])
@pytest.mark.parametrize("period", [1, 3])
def test_d_psgd_follows_its_equations(rule: str, period: int) -> None:
    expected = mix(rule, blend_by(ring), dropping, period=period)
    assert same(path(DPSGD(RULES[rule][0](DROPPING), period=period)), expected)
    assert differ(expected, mix(rule, blend_by(shift), dropping, period=period))


@pytest.mark.parametrize("rule", ["sgd", "heavy ball", "nesterov"])
def test_d_psgd_on_the_complete_graph_is_large_batch_sgd(rule: str) -> None:
    """Even with momentum at each peer: it is linear, so the mean of the buffers is the buffer of the large batch."""
    expected = large_batch(rule, dropping)
    assert same(path(DPSGD(RULES[rule][0](DROPPING), topology=Complete())), expected)
    assert differ(path(DPSGD(RULES[rule][0](DROPPING), topology=Star()), steps=50), expected[:50])


def test_adam_at_each_peer_is_not_large_batch_adam() -> None:
    assert differ(path(DPSGD(ob.Adam(LR, betas=(0.8, 0.95)), topology=Complete())), large_batch("adam"))
    assert same(path(AllReduce(ob.Adam(LR, betas=(0.8, 0.95)))), large_batch("adam"))


def pull(k: int, models: Tensor, n: int = N, seed: int = 1) -> Tensor:
    drawn = RandomPeer().edges(n, k, seed)
    return torch.stack([0.5 * (models[i] + models[drawn[i][0]]) for i in range(n)])


def push(k: int, models: Tensor, n: int = N, seed: int = 1) -> Tensor:
    got: dict[int, list[Tensor]] = {i: [models[i]] for i in range(n)}
    for i, (j,) in RandomPeer().edges(n, k, seed).items():
        got[j].append(models[i])
    return torch.stack([torch.stack(got[i]).mean(0) for i in range(n)])


@pytest.mark.parametrize("period", [1, 3])
@pytest.mark.parametrize(("cls", "blend"), [(SyncPullGossip, pull), (SyncPushGossip, push)])
def test_gossip_in_rounds_follows_its_equations(cls: Any, blend: Any, period: int) -> None:
    method = cls(RULES["nesterov"][0](DROPPING), period=period)
    expected = mix("nesterov", blend, dropping, period=period)
    assert same(path(method), expected)
    assert differ(path(method, steps=40, seed=2), expected[:40])
    other = push if blend is pull else pull
    assert differ(expected, mix("nesterov", other, dropping, period=period))


# ---------------------------------------------------------------- SlowMo over each base


def synchronous(rule: str, outer: Outer, lr: Lr, buffering: str, steps: int = STEPS) -> Tensor:
    """Large-batch descent with an outer step after every TAU steps."""
    one, points = Descent(rule, lr), []
    for t in range(steps):
        points.append(one.x.expand(N, -1))
        one.step(grads(points[-1], t).mean(0))
        if (t + 1) % TAU == 0:
            one.x = outer(one.x[None], mean_rate(lr, t + 1 - TAU, t + 1))
            one.rebuffer(buffering)
    return torch.stack(points)


def on_base(base: str, outer: Callable[[], Outer], lr: Lr, buffering: str) -> Tensor:
    """The points of the base method ``base`` with an outer step after every TAU steps."""
    if base.startswith("Local"):
        return blocks({"Local SGD": "nesterov", "Local Adam": "adam"}[base], outer(), lr, buffering)
    if base == "DPSGD":
        return mix("nesterov", blend_by(ring), lr, outer=outer(), buffering=buffering)
    if base == "AllReduce":
        return synchronous("nesterov", outer(), lr, buffering)
    matrix = unfair if "unfair" in base else shift
    return push_sum("nesterov", matrix, lr, late="OSGP" in base, outers=(outer(),), buffering=buffering)


def base_of(base: str, rate: Any) -> Any:
    rule = RULES["adam" if base == "Local Adam" else "nesterov"][0](rate)
    kinds: dict[str, Callable[[ob.Rule], Any]] = {
        "Local SGD": ob.Local,
        "Local Adam": ob.Local,
        "SGP": SGP,
        "OSGP": OSGP,
        "SGP unfair": partial(SGP, topology=UNFAIR_TOPOLOGY),
        "OSGP unfair": partial(OSGP, topology=UNFAIR_TOPOLOGY),
        "DPSGD": DPSGD,
        "AllReduce": AllReduce,
    }
    return kinds[base](rule)


VALID_BASES = ("Local SGD", "Local Adam", "SGP", "OSGP", "SGP unfair", "OSGP unfair", "DPSGD", "AllReduce")


@pytest.mark.parametrize("base", VALID_BASES)
def test_slowmo_without_slow_momentum_is_its_base_with_exact_averages(base: str) -> None:
    inner, buffering = base_of(base, LR), "reset"
    actual = path(SlowMo(inner, alpha=1.0, beta=0.0, period=TAU, buffering=buffering))
    assert same(actual, path(LocalSGD(inner, period=TAU, buffering=buffering)))
    assert same(actual, on_base(base, lambda: average, constant, buffering))


@pytest.mark.parametrize("base", VALID_BASES)
def test_slowmo_follows_its_equations_over_each_base(base: str) -> None:
    buffering = "average"
    actual = path(SlowMo(base_of(base, DROPPING), alpha=0.8, beta=0.5, period=TAU, buffering=buffering))
    assert same(actual, on_base(base, partial(slowmo, 0.8, 0.5), dropping, buffering))
    assert differ(actual, on_base(base, lambda: average, dropping, buffering))


@pytest.mark.parametrize("cls", [SGP, OSGP])
def test_slowmo_over_gossip_at_every_other_step(cls: type[SGP]) -> None:
    """Blocks have five steps and rounds two. So a block can end between two rounds, with or without mass under way."""
    outers = (slowmo(0.8, 0.5),)
    expected = push_sum("nesterov", unfair, dropping, late=cls is OSGP, period=2, outers=outers, buffering="reset")
    inner = cls(RULES["nesterov"][0](DROPPING), topology=UNFAIR_TOPOLOGY, period=2)
    assert same(path(SlowMo(inner, alpha=0.8, beta=0.5, period=TAU)), expected)


@pytest.mark.parametrize("base", ["SGP", "OSGP", "SGP unfair"])
def test_an_exact_average_changes_a_gossip_base(base: str) -> None:
    inner = base_of(base, LR)
    assert differ(path(LocalSGD(inner, period=TAU), steps=30), path(inner, steps=30))


@pytest.mark.parametrize("base", ["Local SGD", "SGP", "OSGP", "SGP unfair"])
def test_slowmo_without_average_follows_its_equations(base: str) -> None:
    """arXiv:1910.00643, SGP-SlowMo-noaverage: without line 6, so that each peer has its own u and x_0."""
    matrix = {"Local SGD": lambda k: torch.eye(N, dtype=torch.float64), "SGP unfair": unfair}.get(base, shift)
    outers = tuple(slowmo(0.8, 0.5) for _ in range(N))
    expected = push_sum("nesterov", matrix, dropping, late=base == "OSGP", outers=outers, buffering="reset")
    method = SlowMoNoAverage(base_of(base, DROPPING), alpha=0.8, beta=0.5, period=TAU)
    assert same(path(method, speed=FAIR), expected)
    assert differ(expected, on_base(base, partial(slowmo, 0.8, 0.5), dropping, "reset"))


def test_local_sgd_around_slowmo_changes_nothing() -> None:
    inner = SlowMo(base_of("Local SGD", LR), alpha=0.8, beta=0.5, period=TAU, buffering="maintain")
    assert same(path(LocalSGD(inner, period=3)), blocks("nesterov", slowmo(0.8, 0.5)))


OUTER_METHODS = [cls for cls in ob.methods.all_methods() if issubclass(cls, OuterMethod)]


@pytest.mark.parametrize("cls", OUTER_METHODS, ids=lambda cls: cls.__name__)
def test_a_base_without_an_exact_average_is_refused(cls: type[OuterMethod]) -> None:
    """Such as a method whose messages may be under way, and a method with a server."""
    for base in (PushGossip(), PullGossip(), ADPSGD(), GoSGD()):
        with pytest.raises(
            TypeError, match=rf"^{cls.__name__}\.inner = {type(base).__name__}\(.*the mean would not be"
        ):
            cls(base)
    for server in (ASGD(), EASGD(), SSP(), BackupWorkers()):
        with pytest.raises(TypeError, match=rf"^{cls.__name__}\.inner = {type(server).__name__}\(.*must be a Local"):
            cls(server)
    with pytest.raises(TypeError, match=rf"^{cls.__name__}\.inner = 8: .*; for a period write period=8$"):
        cls(8)


# ---------------------------------------------------------------- all-reduce, post-local, hierarchical


@pytest.mark.parametrize("rule", RULES)
def test_all_reduce_is_one_worker_with_the_mean_gradient(rule: str) -> None:
    assert same(path(AllReduce(RULES[rule][0](DROPPING))), large_batch(rule, dropping))


@pytest.mark.parametrize("n", [1, 2, 7])
def test_all_reduce_of_any_number_of_peers(n: int) -> None:
    steps = 400 // n
    assert same(path(AllReduce(RULES["nesterov"][0](LR)), n, steps), large_batch("nesterov", n=n, steps=steps))


def test_all_reduce_of_gradients_equals_all_reduce_of_momentum_steps() -> None:
    """arXiv:1611.04581: Delta_i <- -eta g_i + mu Delta;  Delta <- mean_i Delta_i;  theta <- theta + Delta."""
    theta, delta, points = X0, ZERO, []
    for t in range(STEPS):
        points.append(theta)
        delta = torch.stack([-LR * grad(theta, i, t) + MU * delta for i in range(N)]).mean(0)
        theta = theta + delta
    expected = torch.stack(points)[:, None].expand(STEPS, N, -1)
    assert same(path(AllReduce(ob.SGD(LR, momentum=MU))), expected)


@pytest.mark.parametrize("start", [0, 1, 23, 60])
def test_post_local_sgd_averages_after_each_step_and_then_after_each_block(start: int) -> None:

    def ends(t: int) -> bool:
        return t <= start or (t - start) % TAU == 0

    method = PostLocalSGD(ob.Local(RULES["nesterov"][0](DROPPING)), start=start, period=TAU)
    assert same(path(method), blocks("nesterov", average, dropping, ends=ends))


@pytest.mark.parametrize(("rule", "equal"), [("nesterov", True), ("adam", False)])
def test_the_first_phase_of_post_local_sgd_is_large_batch_sgd(rule: str, equal: bool) -> None:
    """Each peer has its own buffers. So this holds for momentum, which is linear, and not for Adam."""
    actual = path(PostLocalSGD(ob.Local(RULES[rule][0](LR)), start=10**6))
    assert (same if equal else differ)(actual, large_batch(rule))


@cache
def nested(rule: str, levels: tuple[tuple[int, int], ...], n: int, lr: Lr = constant, steps: int = 60) -> Tensor:
    """The points of peers in nested groups. [steps, n, d]

    ``levels`` are pairs (period, size), from the innermost one on: after every ``period`` steps, each group of ``size``
    neighbours takes its mean.
    """
    peers, points = Descent(rule, lr, X0.repeat(n, 1)), []
    for t in range(1, steps + 1):
        points.append(peers.x)
        peers.step(grads(peers.x, t - 1))
        for period, size in levels:
            if t % period == 0:
                groups = peers.x.split(size)
                peers.x = torch.cat([group.mean(0).expand_as(group) for group in groups])
    return torch.stack(points)


@pytest.mark.parametrize("n", [1, 4, 5, 7])
def test_groups_average_among_themselves(n: int) -> None:
    """The last group may be smaller."""
    method = GroupSGD(ob.Local(RULES["nesterov"][0](DROPPING)), period=3, size=2)
    actual = path(method, n, 60, speed=FAIR)
    assert same(actual, nested("nesterov", ((3, 2),), n, dropping))
    assert n < 3 or differ(actual, nested("nesterov", ((3, n),), n, dropping))


@pytest.mark.parametrize("n", [4, 5, 7])
def test_nested_groups_average_on_each_level(n: int) -> None:
    local = ob.Local(RULES["nesterov"][0](DROPPING))
    two = HierarchicalSGD(GroupSGD(local, period=3, size=2), period=2)
    assert same(path(two, n, 60), nested("nesterov", ((3, 2), (6, n)), n, dropping))
    three = HierarchicalSGD(GroupSGD(GroupSGD(local, period=2, size=2), period=2, size=4), period=3)
    assert same(path(three, n, 60), nested("nesterov", ((2, 2), (4, 4), (12, n)), n, dropping))


def test_slowmo_around_groups_averages_all_peers() -> None:
    method = SlowMo(GroupSGD(ob.Local(ob.SGD(LR)), period=2, size=2), alpha=0.8, beta=0.5, period=2)
    x, outer, points = X0.repeat(N, 1), slowmo(0.8, 0.5), []
    for t in range(STEPS):
        points.append(x)
        x = x - LR * grads(x, t)
        if t % 2:
            x = x.view(2, 2, -1).mean(1).repeat_interleave(2, 0)
        if t % 4 == 3:
            x = outer(x, LR).repeat(N, 1)
    assert same(path(method), torch.stack(points))


# ---------------------------------------------------------------- an engine with a random order


def mean_of(messages: list[Any]) -> Any:
    if isinstance(messages[0], Tensor):
        return torch.stack(messages).mean(0)
    return tuple(mean_of(list(parts)) for parts in zip(*messages, strict=True))


class Engine:
    """Runs the loops of all nodes in random order. Messages and answers are under way for random times."""

    def __init__(self, method: ob.Method, n: int, seed: int, problem: Dish = DISH) -> None:
        self.method, self.problem, self.rng = method, problem, Random(seed)
        members = tuple(range(n))
        self.nodes = [Node(i, method, method.init(X0), seed=seed, view=lambda step: members) for i in members]
        self.loops = [loop(method, node) for node in self.nodes]
        self.requests: list[Any] = [next(loop) for loop in self.loops]  # the last request of each loop
        self.mail: list[list[tuple[int, int | None, Any]]] = [[] for _ in members]  # under way to each
        self.answers: dict[int, Any] = {}  # under way back to each
        self.taken = Counter[int]()  # gradients of each node
        self.sent = Counter[int]()  # messages of each node
        self.crossed = 0  # visits to a node that was itself on a visit

    def can_proceed(self, i: int) -> bool:
        request = self.requests[i]
        if isinstance(request, Recv):
            return set(request.sources) <= {source for source, round, _ in self.mail[i] if round == request.round}
        return not isinstance(request, Reduce) or all(isinstance(self.requests[j], Reduce) for j in request.members)

    def tick(self) -> tuple[int, Tensor | None]:
        """Answer the request of a random node that can proceed. Returns the node, and its gradient if it took one."""
        i = self.rng.choice([i for i in range(len(self.nodes)) if self.can_proceed(i)])
        match self.requests[i]:
            case Gradient(x=x):
                g, _ = self.problem.grad(x, i, self.taken[i])
                self.taken[i] += 1
                self.proceed(i, g)
                return i, g
            case Begin():
                self.proceed(i, None)
            case Ask(to=to, msg=msg) if i not in self.answers:
                self.crossed += to in self.answers
                self.nodes[to].state, self.answers[i] = self.method.meet(self.nodes[to].state, msg)  # type: ignore[attr-defined]
            case Ask():
                self.proceed(i, self.answers.pop(i))
            case Recv(sources, round):
                due = {(source, round) for source in sources}
                arrived = [message for message in self.mail[i] if message[:2] in due]
                self.mail[i] = [message for message in self.mail[i] if message[:2] not in due]
                assert len(arrived) == len(due), "a source has sent several messages in one round"
                self.proceed(i, {source: msg for source, _, msg in arrived})
            case Inbox():
                count = self.rng.randint(0, len(self.mail[i]))
                arrived, self.mail[i] = self.mail[i][:count], self.mail[i][count:]
                self.proceed(i, [(source, msg) for source, _, msg in arrived])
            case Reduce(members=members):
                messages = [self.requests[j].msg for j in members]
                self.before_reduce(messages)
                for j in members:
                    self.proceed(j, mean_of(messages))
        return i, None

    def proceed(self, i: int, answer: Any) -> None:
        """Continue the loop of node ``i`` with ``answer``."""
        self.requests[i] = self.loops[i].send(answer)
        while isinstance(self.requests[i], Send):
            to, msg, round = self.requests[i]
            self.mail[to].append((i, round, msg))
            self.sent[i] += 1
            self.requests[i] = self.loops[i].send(True)

    def before_reduce(self, messages: list[Any]) -> None:
        """Called before ``messages`` are averaged."""

    def under_way(self) -> list[Any]:
        """All messages under way."""
        return [msg for box in self.mail for *_, msg in box]


def close(a: Tensor | float, b: Tensor | float) -> bool:
    a, b = torch.as_tensor(a, dtype=torch.float64), torch.as_tensor(b, dtype=torch.float64)
    return float((a - b).norm()) <= 1e-9 * max(1.0, float(b.norm()))


CONNECTED: dict[str, Callable[[int], Topology]] = {
    "complete": lambda n: Complete(),
    "ring": lambda n: Ring(),
    "exponential": lambda n: Exponential(),
    "one peer": lambda n: OnePeerExponential(),
    "torus": lambda n: Torus(),
    "star": lambda n: Star(),
    "graph": lambda n: Graph(tuple(itertools.pairwise(range(n)))),
    "matching": lambda n: RandomMatching(),
    "random peer": lambda n: RandomPeer(),
    "unfair": lambda n: UNFAIR_TOPOLOGY,
}


@pytest.mark.parametrize("topology", CONNECTED)
@pytest.mark.parametrize("cls", [SGP, OSGP])
def test_push_sum_conserves_mass(cls: type[SGP], topology: str) -> None:
    """At every moment and in any order, mass under way included: weights sum to n, and x to n x_0 minus all steps."""
    n = 4 if topology == "unfair" else 6
    engine = Engine(cls(ob.SGD(LR), topology=CONNECTED[topology](n)), n, seed=3)
    total, with_messages = n * X0, 0
    while sum(engine.taken.values()) < 150:
        _, g = engine.tick()
        if g is not None:
            total = total - LR * g
        messages = engine.under_way()
        with_messages += bool(messages)
        assert close(sum(node.state.weight for node in engine.nodes) + sum(w for _, w in messages), n)
        assert close(sum(node.state.x for node in engine.nodes) + sum(x for x, _ in messages), total)
    assert with_messages > 50


@pytest.mark.parametrize("period", [1, 3])
@pytest.mark.parametrize("probability", [0.3, 1.0])
def test_go_sgd_conserves_mass(probability: float, period: int) -> None:
    """The weights sum to n, and the weighted sum of the models changes only by weighted steps."""
    n = 5
    engine = Engine(GoSGD(ob.SGD(LR), probability=probability, period=period), n, seed=4)
    total, with_messages = n * X0, 0
    while sum(engine.taken.values()) < 400:
        weights = [float(node.state.weight) for node in engine.nodes]
        i, g = engine.tick()
        if g is not None:
            total = total - LR * weights[i] * g
        messages = engine.under_way()
        with_messages += bool(messages)
        assert close(sum(node.state.weight for node in engine.nodes) + sum(w for _, w in messages), n)
        models = sum(node.state.weight * node.state.x for node in engine.nodes) + sum(w * x for x, w in messages)
        assert close(models, total)
    assert with_messages > 50
    share = sum(engine.sent.values()) / 400
    assert abs(share - probability / period) < 0.1


@pytest.mark.parametrize("topology", ["complete", "ring", "star", "random peer"])
def test_visits_in_pairs_conserve_the_mean(topology: str) -> None:
    """In AD-PSGD, even while an answer is under way to a visitor that is itself visited or takes a step."""
    n = 5
    engine = Engine(ADPSGD(ob.SGD(LR), topology=CONNECTED[topology](n)), n, seed=5)
    total = n * X0
    while sum(engine.taken.values()) < 400:
        _, g = engine.tick()
        if g is not None:
            total = total - LR * g
        assert close(sum(node.state.x for node in engine.nodes) + sum(engine.answers.values()), total)
    assert engine.crossed > 50


def test_a_gradient_is_applied_to_the_model_that_visits_have_changed() -> None:
    """AD-PSGD, arXiv:1710.06952: x_i <- (x_i + x_j) / 2 - eta g(x_i before the visit). Momentum and weight decay apply
    at the average."""
    method = ADPSGD(ob.SGD(LR, momentum=MU, weight_decay=WD), topology=Complete())
    nodes = [Node(i, method, method.init(x), view=lambda step: (0, 1)) for i, x in enumerate((X0, 2 * X0 + 1))]
    requests = loop(method, nodes[0])
    assert torch.equal(next(requests).x, X0)  # type: ignore[union-attr]
    to, msg = requests.send(None)  # type: ignore[misc]
    assert to == 1
    nodes[1].state, reply = method.meet(nodes[1].state, msg)
    request = requests.send(reply)
    middle = (X0 + 2 * X0 + 1) / 2
    assert close(nodes[0].state.x, middle)
    assert isinstance(request, Gradient)
    assert torch.equal(request.x, X0)
    nodes[0].state, _ = method.meet(nodes[0].state, -X0)  # while the gradient is computed
    now, g = (middle - X0) / 2, DISH.grad(X0, 0, 0)[0]
    assert isinstance(requests.send(g), Begin)
    assert close(nodes[0].state.x, now - LR * (g + WD * now))


def test_a_peer_can_be_visited_during_its_own_visit() -> None:
    """Peer 0 visits peer 1, and peer 2 visits peer 0 before the answer arrives. Neither exchange is lost."""
    method = ADPSGD(ob.SGD(1.0), topology=Graph(((0, 1), (0, 2))))
    a, b, c = (method.init(x) for x in (X0, 2 * X0 + 1, -X0))
    b, reply_to_a = method.meet(b, method.offer(a))
    a, reply_to_c = method.meet(a, method.offer(c))
    a, c = method.settle(a, reply_to_a), method.settle(c, reply_to_c)
    assert close(a.x + b.x + c.x, X0 + (2 * X0 + 1) - X0)
    assert close(b.x, (X0 + 2 * X0 + 1) / 2)
    assert close(c.x, (X0 - X0) / 2)
    assert close(a.x, (X0 - X0) / 2 + ((2 * X0 + 1) - X0) / 2)


@pytest.mark.parametrize("topology", ["one peer", "ring", "random peer"])
@pytest.mark.parametrize("outer", [LocalSGD, SlowMo], ids=lambda cls: cls.__name__)
def test_nothing_is_under_way_when_the_exact_average_is_taken(outer: Any, topology: str) -> None:
    """Overlap SGP receives all messages first, so that the average includes all mass."""
    n, reductions = 6, []

    class Watched(Engine):
        def before_reduce(self, messages: list[Any]) -> None:
            assert not self.under_way()
            x, w = (torch.stack([message[0][part] for message in messages]).sum(0) for part in (0, 1))
            assert close(w, n)
            assert close(x, total)
            reductions.append(w)

    engine = Watched(outer(OSGP(ob.SGD(LR), topology=CONNECTED[topology](n)), period=4), n, seed=6)
    total, with_messages = n * X0, 0
    while sum(engine.taken.values()) < 400:
        before = len(reductions)
        _, g = engine.tick()
        with_messages += bool(engine.under_way())
        if g is not None:
            total = total - LR * g
        if len(reductions) > before:
            total = sum(node.state.inner.x for node in engine.nodes)
            assert {float(node.state.inner.weight) for node in engine.nodes} == {1.0}
    assert len(reductions) >= 15
    assert with_messages > 50


# ---------------------------------------------------------------- mixing alone


class Scatter(RecordingDish):
    """With `JUMP`, the first gradient takes each peer to a place of its own. All others are 0."""

    @staticmethod
    def place(worker: int) -> Tensor:
        return X0 - torch.sin(torch.arange(7, dtype=torch.float64) * (worker + 1.3))

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        super().grad(x, worker, step)
        g = X0 - self.place(worker) if step == 0 else torch.zeros_like(x)
        return g, torch.zeros((), dtype=torch.float64)


JUMP = ob.SGD(1.0)


def scattered(method: ob.Method, n: int = N, steps: int = 25, speed: ob.Speed = UNEVEN) -> tuple[Tensor, Tensor]:
    """The places of the peers [n, d], and their points [steps, n, d]. After the first step these only mix."""
    return torch.stack([Scatter.place(i) for i in range(n)]), path(method, n, steps, speed=speed, problem=Scatter)


@pytest.mark.parametrize("topology", [t for t in CONNECTED if t not in ("random peer", "unfair")])
@pytest.mark.parametrize("cls", [DPSGD, SGP])
def test_mixing_conserves_the_mean(cls: Any, topology: str) -> None:
    n = 6
    graph = CONNECTED[topology](n)
    places, actual = scattered(cls(JUMP, topology=graph), n)
    models = places
    for t in range(1, 25):
        models = graph.matrix(n, t - 1, seed=1) @ models
        assert close(actual[t], models)
        assert close(actual[t].mean(0), places.mean(0))


@pytest.mark.parametrize("n", [2, 4, 8, 16])
@pytest.mark.parametrize("cls", [DPSGD, SGP, OSGP])
def test_one_peer_at_a_time_reaches_the_exact_mean_in_log2_n_rounds(cls: Any, n: int) -> None:
    """With overlap, messages arrive one round later."""
    places, actual = scattered(cls(JUMP, topology=OnePeerExponential()), n, steps=8)
    rounds = n.bit_length() - 1 + (cls is OSGP)
    for t in range(8):
        assert torch.allclose(actual[t], places.mean(0), rtol=0, atol=1e-14) == (t >= rounds)


GOSSIP = [cls for cls in ob.methods.all_methods() if issubclass(cls, ob.GossipMethod)]
each_gossip = pytest.mark.parametrize("cls", GOSSIP, ids=lambda cls: cls.__name__)


@each_gossip
def test_consensus_is_a_fixed_point(cls: type[ob.GossipMethod]) -> None:
    class Still(RecordingDish):
        def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
            _, loss = super().grad(x, worker, step)
            return torch.zeros_like(x), loss

    actual = path(cls(JUMP), 5, 30, speed=FAIR, problem=Still)
    assert torch.allclose(actual, X0.expand_as(actual), rtol=0, atol=1e-14)


@each_gossip
def test_mixing_keeps_models_within_the_range_of_the_peers(cls: type[ob.GossipMethod]) -> None:
    """In each coordinate. In the end all peers agree.

    In AD-PSGD a peer may be visited before its first gradient is applied, so its first points count for the range too.
    """
    places, actual = scattered(cls(JUMP), 5, steps=45, speed=FAIR)
    begun = [*places, X0, *(actual[: 2 * N].reshape(-1, len(X0)) if cls is ADPSGD else ())]
    low, high = (getattr(torch.stack(begun), end)(0).values[None] for end in ("min", "max"))
    assert bool((actual >= low.min(0).values - 1e-12).all())
    assert bool((actual <= high.max(0).values + 1e-12).all())
    assert float((actual[-1] - actual[-1].mean(0)).norm()) < 1e-3 * float((places - places.mean(0)).norm())


@pytest.mark.parametrize(
    ("cls", "conserved"),
    [(PullGossip, False), (PushGossip, False), (SyncPullGossip, False), (SyncPushGossip, False), (ADPSGD, True)],
)
def test_one_sided_gossip_does_not_conserve_the_mean(cls: Any, conserved: bool) -> None:
    places, actual = scattered(cls(JUMP), 5, speed=FAIR)
    assert close(actual[24].mean(0), places.mean(0)) == conserved
    assert conserved or differ(actual[24].mean(0), places.mean(0))


@pytest.mark.parametrize("cls", [SyncPullGossip, SyncPushGossip])
def test_one_sided_gossip_conserves_the_mean_in_expectation(cls: Any) -> None:
    """One round changes the mean, but averaged over many seeds by no more than the sampling error."""
    places = torch.stack([Scatter.place(i) for i in range(N)])
    means = torch.stack([one_round(cls(), places, seed).mean(0) for seed in range(300)])
    spread = means.std(0) / 300**0.5
    assert bool(((means.mean(0) - places.mean(0)).abs() <= 4.5 * spread + 1e-12).all())
    assert sum(differ(mean, places.mean(0)) for mean in means) > 200


def one_round(method: Any, models: Tensor, seed: int) -> Tensor:
    """The models after one round, computed by the handlers of the method."""
    states = [method.init(x) for x in models]
    rows = []
    for i, into in method.topology.round(tuple(range(len(models))), 0, seed).into.items():
        others = {j: weight for j, weight in into.items() if j != i}
        rows.append(method.merge(states[i], {j: states[j].x for j in others}, others, into[i]).x)
    return torch.stack(rows)


# ---------------------------------------------------------------- gossip that never waits


def drawn_peer(i: int, k: int, n: int = N, seed: int = 1) -> int:
    """The peer that `RandomPeer` draws for peer ``i`` in round ``k``."""
    return RandomPeer().edges(n, k, seed)[i][0]


def gossip_reference(
    kind: str, order: list[tuple[int, int]], rule: str, lr: Lr, period: int
) -> tuple[dict[tuple[int, int], Tensor], Tensor]:
    """The point of each gradient, by peer and step, and the mean model at the end, for peers that never wait.

    ``order`` has the (peer, step) of the gradients in the order in which they end. A visit is made when a gradient
    begins, and the gradient is applied to the model that the peer has when it ends. A push is sent when a gradient
    ends, and received messages are merged before the next one begins. A pull gets the model of the other's last step;
    the kind ``wait`` pulls after its own step, and only then begins its next gradient.
    """
    peers, weight, box = [Descent(rule, lr) for _ in range(N)], [1.0] * N, [deque[Any]() for _ in range(N)]
    at = {(i, 0): X0 for i in range(N)}  # all models are equal, so a first visit changes nothing
    shown = [X0] * N
    for done, (i, k) in enumerate(order):
        peer = peers[i]
        peer.step(grad(at[i, k], i, k))
        shown[i] = peer.x
        if (k + 1) % period == 0 and kind == "wait":
            peer.x = (peer.x + shown[drawn_peer(i, k)]) / 2
        if (k + 1) % period == 0 and kind in ("push", "mean"):
            box[drawn_peer(i, k)].append((peer.x, 0.0))
        if (k + 1) % period == 0 and kind == "go" and derive(1, i, k, 1) / 2**63 < 0.6:
            weight[i] /= 2
            box[drawn_peer(i, k)].append((peer.x, weight[i]))
        if kind == "mean":  # arXiv:1611.04581, algorithm 4
            peer.x = torch.stack([peer.x, *(x for x, _ in box[i])]).mean(0)
            box[i].clear()
        while box[i]:  # arXiv:1611.09726
            x, w = box[i].popleft()
            peer.x = (weight[i] * peer.x + w * x) / (weight[i] + w) if kind == "go" else (peer.x + x) / 2
            weight[i] += w
        at[i, k + 1] = peer.x
        if (
            (k + 2) % period == 0 and kind in ("pull", "pair") and done + N < len(order)
        ):  # else there is no next gradient
            other = peers[drawn_peer(i, k + 1)]
            middle = (peer.x + (other.x if kind == "pair" else shown[drawn_peer(i, k + 1)])) / 2
            peer.x = middle
            if kind == "pair":  # arXiv:1710.06952
                other.x = middle
    return at, torch.stack([peer.x for peer in peers]).mean(0)


@pytest.mark.parametrize(("rule", "period"), [("nesterov", 1), ("adamw", 3)])
@pytest.mark.parametrize(
    ("kind", "cls"),
    [
        ("pull", PullGossip),
        ("wait", partial(PullGossip, overlaps=False)),
        ("push", PushGossip),
        ("mean", partial(PushGossip, equal_weights=True)),
        ("pair", ADPSGD),
        ("go", partial(GoSGD, probability=0.6)),
    ],
    ids=["PullGossip", "waiting PullGossip", "PushGossip", "equal PushGossip", "ADPSGD", "GoSGD"],
)
def test_gossip_without_waiting_follows_its_equations(kind: str, cls: Any, rule: str, period: int) -> None:
    """For the order of gradients in the trace, with the peers that the topology draws."""
    seen, method = RecordingDish(), cls(RULES[rule][0](DROPPING), period=period)
    run = ob.simulate(method, seen, ob.Cluster(N, UNEVEN), gradients=400, seed=1)
    expected, mean = gossip_reference(kind, [(event.worker, event.step) for event in run.trace], rule, dropping, period)
    assert len(seen.at) == 400
    assert same(torch.stack(list(seen.at.values())), torch.stack([expected[key] for key in seen.at]))
    assert same(run.x, mean)


@each_gossip
def test_the_seed_matters_only_if_the_topology_is_random(cls: type[ob.GossipMethod]) -> None:
    """Workers of equal speed draw no random numbers."""
    method = cls(ob.SGD(LR, momentum=MU))
    runs = [ob.simulate(method, DISH, ob.Cluster(6, ob.Fixed(1.0)), gradients=60, seed=seed) for seed in (3, 3, 4)]
    assert torch.equal(runs[0].x, runs[1].x)
    assert runs[0].trace == runs[1].trace
    assert torch.equal(runs[0].x, runs[2].x) == bool(method.topology.cycle(6))


# ---------------------------------------------------------------- the consensus in the trace


def consensus(method: ob.Method, events: tuple[Any, ...] = ()) -> tuple[Tensor, Tensor]:
    """The column ``consensus`` of the trace, and what it should be: the RMS distance of the peers' models from their
    mean just before each gradient took effect."""
    sim = Simulation(method, DISH, ob.Cluster(N, UNEVEN, events), 200, seed=1)  # type: ignore[arg-type]
    step, expected = sim.clock.step, []

    def step_and_record() -> bool:
        models = torch.stack([method.params(worker.node.state) for worker in sim.workers.values()])
        events = len(sim.trace)
        more = step()
        if len(sim.trace) > events:
            expected.append((models - models.mean(0)).square().mean().sqrt())
        return more

    sim.clock.step = step_and_record  # type: ignore[method-assign]
    return sim.run().trace.column("consensus"), torch.stack(expected)


@pytest.mark.parametrize(
    "method",
    [LocalSGD(period=TAU), DPSGD(), SGP(), OSGP(), PushGossip(), ADPSGD(), GoSGD(), SlowMo(OSGP(), period=TAU)],
    ids=lambda method: type(method).__name__,
)
def test_consensus_is_the_distance_of_the_peers_from_their_mean(method: ob.Method) -> None:
    found, expected = consensus(method)
    assert found.shape == expected.shape == (200,)
    assert torch.allclose(found, expected, rtol=1e-6, atol=1e-6)  # a difference of squares
    assert float(expected.max()) > 0.05


@pytest.mark.parametrize("method", [LocalSGD(period=TAU), SGP(), ADPSGD()], ids=lambda method: type(method).__name__)
def test_consensus_includes_only_present_peers(method: ob.Method) -> None:
    events = (ob.Crash(1, 5.1), ob.Join(7, 8.2), ob.Leave(0, 11.3), ob.Join(1, 14.7))
    found, expected = consensus(method, events)
    assert torch.allclose(found, expected, rtol=1e-6, atol=1e-6)


def test_consensus_of_all_reduce_is_zero() -> None:
    found, expected = consensus(AllReduce())
    assert float(expected.max()) < 1e-15
    assert float(found.max()) < 1e-6
