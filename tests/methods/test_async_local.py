"""The equations of server methods whose workers take local steps or wait for each other, checked in float64.

Each method has a reference here: a plain loop over the gradients, in the order in which they ended in the trace of a
simulated run. A worker's own descent is a ``torch.optim`` optimizer.
"""

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat.core.server import ParameterServer
from offbeat.methods import (
    ASGD,
    EAMSGD,
    EASGD,
    GEM,
    SSP,
    AllReduce,
    AsyncLocalSGD,
    BackupWorkers,
    DanaSlim,
    DanaZero,
    DelayedNesterov,
    Downpour,
    DyLU,
    FedBuff,
)
from offbeat.simulator.simulation import Simulation
from tests.methods.test_peer_laws import (
    DISH,
    DROPPING,
    LR,
    MU,
    RULES,
    X0,
    ZERO,
    Descent,
    Dish,
    Lr,
    RecordingDish,
    constant,
    dropping,
    grad,
    large_batch,
)
from tests.support.bowl import differ, same
from tests.support.cases import matrix_except_every, matrix_pairs

pytestmark = pytest.mark.sweep

N, H = 4, 5  # workers, local steps
EVEN, UNEVEN = ob.Fixed(1.0), ob.Gamma(cv=0.4, machine_cv=0.6)
each_setting = pytest.mark.parametrize(
    ("rule", "speed"), [("nesterov", UNEVEN), ("adamw", EVEN)], ids=["nesterov-uneven", "adamw-even"]
)

Key = tuple[int, int]  # (worker, number of its gradient)
Points = dict[Key, Tensor]


class Record:
    """A simulated run: the point of each gradient, the order in which they ended, and the server after the run."""

    def __init__(
        self,
        method: ob.ServerMethod,
        speed: ob.Speed = UNEVEN,
        n: int = N,
        gradients: int = 400,
        events: tuple[Any, ...] = (),
    ) -> None:
        seen = RecordingDish()
        sim = Simulation(method, seen, ob.Cluster(n, speed, events), gradients, seed=1)  # type: ignore[arg-type]
        self.run = sim.run()
        self.at = seen.at
        self.order = [(event.worker, event.step) for event in self.run.trace]
        self.server: ParameterServer = sim.population.server  # type: ignore[attr-defined]

    def matches(self, points: Points, master: Tensor) -> bool:
        """Whether each gradient was taken at its point in ``points``, and the final model is ``master``."""
        assert len(self.at) == len(self.order)
        wanted = torch.stack([points[key] for key in self.at])
        return same(torch.stack(list(self.at.values())), wanted) and same(self.run.x, master)


# ---------------------------------------------------------------- asynchronous local SGD

OuterStep = Callable[[Tensor, Tensor], Tensor]  # (theta, pseudo-gradient) -> theta


def local_sgd(order: list[Key], step: OuterStep, rule: str = "nesterov", lr: Lr = dropping) -> tuple[Points, Tensor]:
    """Each worker takes H inner steps from theta, then the server takes an outer ``step``.

    The inner optimizers keep their buffers. Their learning rates follow the number of gradients in the whole run.
    """
    theta, taken, start = X0, 0, dict.fromkeys(range(N), X0)
    workers = [Descent(rule, lr) for _ in range(N)]
    points = {(i, 0): X0 for i in range(N)}
    for i, k in order:
        me = workers[i]
        me.step(grad(me.x, i, k))
        if (k + 1) % H == 0:
            theta, taken = step(theta, start[i] - me.x), taken + H
            me.x = start[i] = theta
            me.t = taken
        points[i, k + 1] = me.x
    return points, theta


def plain(lr: float) -> OuterStep:
    return lambda theta, g: theta - lr * g


def nesterov(lr: float, momentum: float) -> OuterStep:
    """``torch.optim.SGD`` with pseudo-gradients."""
    p = torch.nn.Parameter(X0.clone())
    sgd = torch.optim.SGD([p], lr=lr, momentum=momentum, nesterov=True)

    def step(theta: Tensor, g: Tensor) -> Tensor:
        p.grad = g.clone()
        sgd.step()
        return p.detach().clone()

    return step


def delayed(lr: Callable[[int], float], beta: float, n: int, c: float) -> OuterStep:
    """Delayed Nesterov, arXiv:2401.09135."""
    m, delta, t = ZERO, ZERO, 0

    def step(theta: Tensor, g: Tensor) -> Tensor:
        nonlocal m, delta, t
        delta = delta + g
        if (t + 1) % n == 0:
            m = beta * m + delta / n
            theta = theta - lr(t) * ((1 - c * n + c) * beta * m + g / n)
            delta = ZERO
        else:
            theta = theta - lr(t) * (c * beta * m + g / n)
        t += 1
        return theta

    return step


def buffered(lr: float, k: int) -> OuterStep:
    """FedBuff, arXiv:2106.06639: a step along the mean of every k pseudo-gradients."""
    buffer: list[Tensor] = []

    def step(theta: Tensor, g: Tensor) -> Tensor:
        buffer.append(g)
        if len(buffer) < k:
            return theta
        mean = torch.stack(buffer).mean(0)
        buffer.clear()
        return theta - lr * mean

    return step


def summed(lr: float, k: int) -> OuterStep:
    """FedBuff as in its authors' program: a step along the sum."""
    step = buffered(1.0, k)
    return lambda theta, g: theta + lr * k * (step(theta, g) - theta)


OUTERS: dict[str, tuple[Callable[..., ob.ServerMethod], Callable[[], OuterStep]]] = {
    "AsyncLocalSGD": (partial(AsyncLocalSGD, outer_lr=0.3), lambda: plain(0.3)),
    "DelayedNesterov of every visit": (
        partial(DelayedNesterov, outer_lr=0.2, outer_momentum=0.6, buffer=1),
        lambda: nesterov(0.2, 0.6),
    ),
    "DelayedNesterov": (
        partial(DelayedNesterov, outer_lr=0.8, outer_momentum=0.6, buffer=3, c=0.2),
        lambda: delayed(lambda t: 0.8, 0.6, 3, 0.2),
    ),
    "DelayedNesterov spread evenly": (
        partial(DelayedNesterov, outer_lr=0.8, outer_momentum=0.6, buffer=4, c=0.25),
        lambda: delayed(lambda t: 0.8, 0.6, 4, 0.25),
    ),
    "DelayedNesterov with a schedule": (
        partial(DelayedNesterov, outer_lr=0.8 * ob.MultiStep((21, 50), factor=0.4), outer_momentum=0.6, buffer=4),
        lambda: delayed(lambda t: 0.8 * 0.4 ** ((t >= 21) + (t >= 50)), 0.6, 4, 0.0),
    ),
    "FedBuff": (partial(FedBuff, outer_lr=0.7, buffer=3), lambda: buffered(0.7, 3)),
    "FedBuff along a sum": (partial(FedBuff, outer_lr=3 * 0.2, buffer=3), lambda: summed(0.2, 3)),
    "FedBuff of one": (partial(FedBuff, outer_lr=0.3, buffer=1), lambda: plain(0.3)),
}


@each_setting
@pytest.mark.parametrize("name", matrix_except_every(2, OUTERS))
def test_methods_with_local_steps_follow_their_equations(name: str, rule: str, speed: ob.Speed) -> None:
    """With workers of equal speed, which take turns, and of uneven speed."""
    cls, reference = OUTERS[name]
    record = Record(cls(RULES[rule][0](DROPPING), period=H), speed)
    assert (record.order == [(i, k) for k in range(100) for i in range(N)]) == (speed is EVEN)
    assert record.matches(*local_sgd(record.order, reference(), rule))
    assert differ(record.run.x, local_sgd(record.order, plain(0.31), rule)[1])


@pytest.mark.parametrize("n", [1, 3, 8])
def test_delayed_nesterov_is_nesterov_on_block_means_at_the_end_of_each_block(n: int) -> None:
    """With c = 0. Within a block the model has moved along the pseudo-gradients of this block only."""
    method = DelayedNesterov(outer_lr=0.3, outer_momentum=0.7, buffer=n)
    server = ParameterServer.start(method, X0)
    server.join(0)
    step, theta = nesterov(0.3, 0.7), X0
    for block in range(400 // n):
        gs = torch.stack([torch.sin(Dish.k * (1 + block * n + j)) for j in range(n)])
        for j, g in enumerate(gs):
            server.serve(0, g)
            if j + 1 < n:
                assert same(server.x(), theta - 0.3 * gs[: j + 1].sum(0) / n)
        theta = step(theta, gs.mean(0))
        assert same(server.x(), theta)


def test_the_spread_of_the_momentum_over_a_block_matters() -> None:
    paths = [Record(DelayedNesterov(ob.SGD(LR), period=H, buffer=4, c=c)).run.x for c in (0.0, 0.1, 0.25)]
    assert differ(paths[0], paths[1])
    assert differ(paths[1], paths[2])


def test_the_steps_of_a_crashed_worker_since_its_last_push_are_lost() -> None:
    record = Record(AsyncLocalSGD(ob.SGD(LR), period=H, outer_lr=0.3), EVEN, events=(ob.Crash(2, 7.5),), gradients=100)
    points, theta = local_sgd(record.order, plain(0.3), "sgd", constant)
    assert record.matches(points, theta)
    assert max(k for i, k in record.order if i == 2) == 6


@pytest.mark.parametrize(("period", "wanted"), [(12, (12, 6, 3)), (8, (8, 4, 2)), (40, (40, 20, 10))])
def test_dynamic_local_updates_follow_speed(period: int, wanted: tuple[int, ...]) -> None:
    """With gradients of 1, 2 and 4 seconds, workers take H, H/2 and H/4 local steps, so all push equally often."""
    method = DyLU(ob.SGD(0.01), period=period)
    record = Record(method, ob.Fixed((1.0, 2.0, 4.0)), n=3, gradients=40 * period)
    for worker, exact in enumerate(wanted):
        ends = [event.step for event in record.run.trace if event.worker == worker and event.sent]
        assert (ends[-1] - ends[-9]) / 8 == pytest.approx(exact, rel=0.07)  # the mean of its last 8 rounds
    pushes = record.server.clock
    assert max(pushes.values()) < 1.25 * min(pushes.values())
    fixed = Record(DelayedNesterov(ob.SGD(0.01), period=period), ob.Fixed((1.0, 2.0, 4.0)), n=3, gradients=600)
    assert max(fixed.server.clock.values()) > 2 * min(fixed.server.clock.values())


def test_dynamic_local_updates_of_equal_workers_are_all_of_full_length() -> None:
    record = Record(DyLU(ob.SGD(0.01), period=8), EVEN)
    assert {int(own.steps) for own in record.server.own.values()} == {8}
    assert same(record.run.x, Record(DelayedNesterov(ob.SGD(0.01), period=8), EVEN).run.x)


def test_dynamic_local_updates_have_at_least_one_step() -> None:
    record = Record(DyLU(ob.SGD(0.01), period=4), ob.Fixed((1.0, 50.0)), n=2)
    assert int(record.server.own[1].steps) == 1


# ---------------------------------------------------------------- backup workers


def backup_workers(order: list[Key], backups: int, rule: str, lr: Lr = constant, n: int = N) -> tuple[Points, Tensor]:
    """arXiv:1604.00981: steps along the mean of the first n - b gradients of a round. Late gradients are ignored."""
    # `sent` has the round of the point that each worker was last sent
    master, number, sent = Descent(rule, lr), 0, dict.fromkeys(range(n), 0)
    points: Points = {(i, 0): X0 for i in range(n)}
    received: list[Tensor] = []
    waiting: list[Key] = []
    for i, k in order:
        if sent[i] < number:
            points[i, k + 1], sent[i] = master.x, number
            continue
        received.append(grad(points[i, k], i, k))
        waiting.append((i, k + 1))
        if len(received) == n - backups:
            master.step(torch.stack(received).mean(0))
            number += 1
            for key in waiting:
                points[key], sent[key[0]] = master.x, number
            received, waiting = [], []
    return points, master.x


@pytest.mark.parametrize("rule", ["nesterov", "adamw"])
def test_without_backups_it_is_synchronous_sgd(rule: str) -> None:
    record = Record(BackupWorkers(RULES[rule][0](DROPPING)))
    wanted = large_batch(rule, dropping, steps=100)
    for (i, k), x in record.at.items():
        assert same(x, wanted[k, i])
    assert same(record.run.x, ob.simulate(AllReduce(RULES[rule][0](DROPPING)), DISH, ob.Cluster(N), gradients=400).x)


@each_setting
@pytest.mark.parametrize("backups", [0, 1, 2, 3])
def test_a_round_uses_the_mean_of_the_first_gradients(backups: int, rule: str, speed: ob.Speed) -> None:
    record = Record(BackupWorkers(RULES[rule][0](DROPPING), backups=backups), speed)
    assert record.matches(*backup_workers(record.order, backups, rule, dropping))


def test_the_gradients_of_a_worker_that_is_always_late_are_never_used() -> None:
    """With one backup, and gradients of 1 s at three workers and of 10.37 s at one: large-batch SGD of the three."""
    record = Record(BackupWorkers(RULES["nesterov"][0](LR), backups=1), ob.Fixed((1.0, 1.0, 1.0, 10.37)))
    rounds = Counter(i for i, _ in record.order)[0]
    assert Counter(i for i, _ in record.order)[3] > 8
    wanted = large_batch("nesterov", n=3, steps=rounds)
    assert all(same(record.at[i, k], wanted[k, i]) for i, k in record.at if i < 3)
    assert all(same(record.at[3, k], wanted[math.floor(10.37 * k), 0]) for i, k in record.at if i == 3)


def test_a_gradient_of_an_older_round_is_ignored() -> None:
    server = ParameterServer.start(BackupWorkers(ob.SGD(1.0), backups=1), X0)
    for i in range(3):
        assert torch.equal(server.join(i), X0)
    g, late = torch.ones_like(X0), 1000 * torch.ones_like(X0)
    assert server.visit(0, g) == {}
    replies = server.visit(1, 3 * g)
    assert set(replies) == {0, 1}
    assert all(torch.equal(x, X0 - 2) for x in replies.values())
    before = server.state
    replies = server.visit(2, late)
    assert set(replies) == {2}
    assert torch.equal(replies[2], X0 - 2)
    assert all(torch.equal(a, b) for a, b in zip(before[2:], server.state[2:], strict=True))
    assert torch.equal(server.x(), X0 - 2)
    server.visit(2, 5 * g)  # now it is in time
    assert set(server.visit(0, g)) == {0, 2}
    assert torch.equal(server.x(), X0 - 5)


@pytest.mark.parametrize(("event", "closed"), [(ob.Crash, 10.0), (ob.Leave, 12.0)])
def test_a_round_does_not_wait_for_a_worker_that_has_crashed_or_left(event: Any, closed: float) -> None:
    """Three workers wait from 9 s on for a slow one. It crashes at 10 s, or leaves once its gradient ends at 12 s."""
    speed = ob.Fixed((1.0, 1.0, 1.0, 4.0))
    record = Record(BackupWorkers(ob.SGD(LR)), speed, events=(event(3, 10.0),))
    x, points = X0, {}
    for k in range(140):
        all_four = k < 2 or (k == 2 and event is ob.Leave)
        points |= {(i, k): x for i in range(4 if all_four else 3)}
        x = x - LR * torch.stack([grad(x, i, k) for i in range(4 if all_four else 3)]).mean(0)
    assert all(same(x, points[key]) for key, x in record.at.items())
    assert [e.seconds for e in record.run.trace if (e.worker, e.step) == (0, 3)] == [closed + 1]
    assert len(record.order) == 400


@pytest.mark.parametrize("backups", [0, 1])
def test_a_waiting_worker_that_crashes_or_leaves_does_not_stop_the_others(backups: int) -> None:
    events = (ob.Crash(0, 10.0), ob.Join(7, 20.5), ob.Leave(1, 30.5), ob.Crash(2, 31.0))
    record = Record(BackupWorkers(ob.SGD(LR), backups=backups), ob.Fixed((1.0, 1.0, 1.0, 4.0)), events=events)
    assert len(record.order) == 400
    assert bool(torch.isfinite(record.run.x).all())


def test_as_many_backups_as_workers_are_refused() -> None:
    for n in (1, 3):
        with pytest.raises(
            ValueError, match=rf"BackupWorkers\.backups = {n}: must be below the number of workers, {n}"
        ):
            ob.simulate(BackupWorkers(backups=n), DISH, ob.Cluster(n), gradients=10)  # type: ignore[arg-type]


# ---------------------------------------------------------------- stale-synchronous parallel


class ReferenceASGD:
    """ASGD as in the paper, and the base of the references of other methods.

    `work` is what worker ``i`` does with a gradient, `serve` the server's step with the worker's message, and `receive`
    what the worker does with the reply, which has the server's state at the time when it is sent.
    """

    period = 1

    def __init__(self) -> None:
        self.theta, self.x = X0, dict.fromkeys(range(N), X0)

    def work(self, i: int, g: Tensor) -> None:
        self.g = g

    def serve(self, i: int) -> None:
        self.theta = self.theta - LR * self.g

    def receive(self, i: int) -> None:
        self.x[i] = self.theta


class ReferenceDanaZero(ReferenceASGD):
    """DANA-Zero, arXiv:1907.11612."""

    def __init__(self) -> None:
        super().__init__()
        self.v = dict.fromkeys(range(N), ZERO)

    def serve(self, i: int) -> None:
        self.v[i] = MU * self.v[i] + self.g
        self.theta = self.theta - 0.1 * LR * self.v[i]

    def receive(self, i: int) -> None:
        self.x[i] = self.theta - 0.1 * LR * MU * torch.stack(list(self.v.values())).sum(0)


class ReferenceDanaSlim(ReferenceDanaZero):
    """DANA-Slim: each worker keeps its own momentum and sends the step."""

    def serve(self, i: int) -> None:
        self.v[i] = MU * self.v[i] + self.g
        self.theta = self.theta - 0.1 * LR * (MU * self.v[i] + self.g)

    def receive(self, i: int) -> None:
        self.x[i] = self.theta


class ReferenceGEM(ReferenceDanaZero):
    """GEM, arXiv:1805.08469: s_i is the centre just before i's last visit, even if the reply is sent later."""

    def __init__(self) -> None:
        super().__init__()
        self.s = dict.fromkeys(range(N), X0)

    def serve(self, i: int) -> None:
        d = -LR * self.g
        self.v[i] = MU * self.v[i] + d
        pi = (self.v[i].abs() - (self.theta - self.s[i]).abs()) / (d.abs() + 1e-12)
        self.s[i] = self.theta
        self.theta = self.theta + pi.clamp(0, 5) * d

    def receive(self, i: int) -> None:
        self.x[i] = self.theta


class ReferenceDownpour(ReferenceASGD):
    """Downpour: each worker takes three local steps and sends their sum."""

    period = 3

    def __init__(self) -> None:
        super().__init__()
        self.a = dict.fromkeys(range(N), ZERO)

    def work(self, i: int, g: Tensor) -> None:
        self.a[i] = self.a[i] - LR * g
        self.x[i] = self.x[i] - LR * g

    def serve(self, i: int) -> None:
        self.theta, self.a[i] = self.theta + self.a[i], ZERO


class ReferenceEASGD(ReferenceASGD):
    """EASGD, arXiv:1412.6651: d is the step of the centre at the worker's visit, even if the reply is sent later."""

    period = 2

    def __init__(self) -> None:
        super().__init__()
        self.before, self.d = dict(self.x), dict(self.x)

    def work(self, i: int, g: Tensor) -> None:
        self.before[i], self.x[i] = self.x[i], self.x[i] - LR * g

    def serve(self, i: int) -> None:
        self.d[i] = 0.8 / N * (self.before[i] - self.theta)
        self.theta = self.theta + self.d[i]

    def receive(self, i: int) -> None:
        self.x[i] = self.x[i] - self.d[i]


def stale_synchronous(order: list[Key], make: type[ReferenceASGD], bound: float) -> tuple[Points, Tensor]:
    """A worker begins clock c once all workers have reached clock c - s, and then reads the server's current state."""
    server, clock, waiting = make(), dict.fromkeys(range(N), 0), list[Key]()
    points: Points = {(i, 0): X0 for i in range(N)}
    for i, k in order:
        server.work(i, grad(points[i, k], i, k))
        if (k + 1) % server.period:
            points[i, k + 1] = server.x[i]
            continue
        server.serve(i)
        clock[i] += 1
        waiting.append((i, k + 1))
        for j, m in list(waiting):
            if min(clock.values()) >= clock[j] - bound:
                server.receive(j)
                points[j, m] = server.x[j]
                waiting.remove((j, m))
    return points, server.theta


INNER_METHODS: dict[str, tuple[ob.ServerMethod, type[ReferenceASGD]]] = {
    "ASGD": (ASGD(LR), ReferenceASGD),
    "DanaZero": (DanaZero(0.1 * LR, momentum=MU), ReferenceDanaZero),
    "DanaSlim": (DanaSlim(0.1 * LR, momentum=MU), ReferenceDanaSlim),
    "GEM": (GEM(LR, momentum=MU), ReferenceGEM),
    "Downpour": (Downpour(LR, period=3), ReferenceDownpour),
    "EASGD": (EASGD(LR, beta=0.8, period=2), ReferenceEASGD),
}
each_inner = pytest.mark.parametrize("inner", INNER_METHODS)


@pytest.mark.parametrize(("inner", "bound"), matrix_pairs(INNER_METHODS, [0, 1, 3, math.inf], every=3))
def test_a_delayed_reply_has_the_servers_state_at_the_time_when_it_is_sent(inner: str, bound: float) -> None:
    """Ho et al. 2013: what a worker reads at clock c contains all updates of clock c - s - 1 and before."""
    method, reference = INNER_METHODS[inner]
    record = Record(SSP(method, bound=bound))
    assert record.matches(*stale_synchronous(record.order, reference, bound))


def test_bound_zero_is_bulk_synchronous() -> None:
    """All gradients of a clock are taken at one point, and their sum is applied."""
    record = Record(SSP(ASGD(LR), bound=0))
    x = X0
    for k in range(100):
        for i in range(N):
            assert same(record.at[i, k], x), (i, k)
        x = x - LR * torch.stack([grad(x, i, k) for i in range(N)]).sum(0)
    assert same(record.run.x, x)


@pytest.mark.parametrize("bound", [1, 3])
def test_a_larger_bound_is_not_bulk_synchronous(bound: float) -> None:
    record = Record(SSP(ASGD(LR), bound=bound))
    assert any(not torch.equal(record.at[i, k], record.at[0, k]) for i, k in record.at if (0, k) in record.at)


@pytest.mark.parametrize(
    "method",
    [*(method for method, _ in INNER_METHODS.values()), EAMSGD(LR), AsyncLocalSGD(period=3), DelayedNesterov(period=2)],
    ids=lambda method: type(method).__name__,
)
def test_ssp_without_a_bound_equals_its_inner_method_bit_for_bit(method: ob.ServerMethod) -> None:
    inner, outer = Record(method), Record(SSP(method, bound=math.inf))
    assert torch.equal(inner.run.x, outer.run.x)
    assert list(inner.run.trace) == list(outer.run.trace)
    assert all(torch.equal(x, outer.at[key]) for key, x in inner.at.items())


UNEQUAL_SECONDS = (1.0, 1.375, 2.8125, 11.15625)  # of a gradient at each worker, exact in binary


def largest_leads(record: Record, period: int) -> tuple[int, int]:
    """The largest leads over the slowest worker, in clocks: when a worker begins a clock, and one gradient later."""
    ends = [(event.seconds, event.worker) for event in record.run.trace]
    starts, during = [], []
    for event in record.run.trace:
        if event.step % period:
            continue
        begun = event.seconds - UNEQUAL_SECONDS[event.worker]
        for moment, leads in ((begun, starts), (event.seconds, during)):
            steps = Counter(dict.fromkeys(range(N), 0))
            steps.update(i for seconds, i in ends if seconds <= moment)
            clocks = {i: steps[i] // period for i in range(N)}
            leads.append(
                max(clocks.values()) - min(clocks.values())
                if moment == event.seconds
                else clocks[event.worker] - min(clocks.values())
            )
    return max(starts), max(during)


@pytest.mark.parametrize("bound", [0, 1, 3])
@pytest.mark.parametrize(
    ("method", "period"),
    [(INNER_METHODS[name][0], reference.period) for name, (_, reference) in INNER_METHODS.items()],
    ids=list(INNER_METHODS),
)
def test_no_worker_is_further_ahead_than_the_bound(method: ob.ServerMethod, period: int, bound: int) -> None:
    """At most s clocks ahead when it begins a clock, and s + 1 later. With gradients of 1 to 11 s both are reached."""
    record = Record(SSP(method, bound=bound), ob.Fixed(UNEQUAL_SECONDS), gradients=300)
    assert largest_leads(record, period) == (bound, bound + 1)
    assert bool(torch.isfinite(record.run.x).all())
    unbounded = Record(method, ob.Fixed(UNEQUAL_SECONDS), gradients=300)
    assert min(largest_leads(unbounded, period)) > bound + 1


@each_inner
def test_a_slow_worker_that_has_crashed_no_longer_delays_the_others(inner: str) -> None:
    events = (ob.Crash(3, 40.0), ob.Join(3, 90.0), ob.Leave(3, 95.0))
    record = Record(SSP(INNER_METHODS[inner][0], bound=1), ob.Fixed((1.0, 1.0, 1.0, 30.0)), events=events)
    assert len(record.order) == 400
    assert record.run.seconds < 300  # at the pace of the slow worker it would be thousands


@pytest.mark.parametrize("event", [ob.Crash, ob.Leave])
def test_a_newcomer_starts_at_the_slowest_clock(event: Any) -> None:
    """At an earlier clock all others would wait until it had caught up. At a later one no worker would wait for it."""
    events = (event(0, 50.0), ob.Join(5, 60.0))
    record = Record(SSP(ASGD(LR), bound=0), EVEN, events=events)
    clocks = record.server.clock
    assert max(clocks.values()) - min(clocks.values()) <= 1
    assert Counter(i for i, _ in record.order)[5] > 30
    assert clocks[5] > Counter(i for i, _ in record.order)[5]
