"""Peers that crash, leave, join and return at awkward moments. Runs of all methods without a server reach the last
gradient and are reproducible to the bit, and what a method conserves remains among the living peers."""

import dataclasses
import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat import Crash, Join, Leave
from offbeat.core.loops import Gradient
from offbeat.core.topology import Complete, Exponential, Graph, RandomMatching, RandomPeer, Ring, Star, Torus
from offbeat.methods import (
    ADPSGD,
    BMUF,
    DPSGD,
    OSGP,
    SGP,
    AllReduce,
    DiLoCo,
    GoSGD,
    GroupSGD,
    HierarchicalSGD,
    LocalSGD,
    SlowMo,
    SlowMoNoAverage,
)
from offbeat.simulator.simulation import Simulation
from tests.methods.test_peer_laws import DISH, JUMP, Scatter, close
from tests.support.cases import matrix_pairs

pytestmark = [pytest.mark.quick, pytest.mark.sweep]

EVEN, UNEVEN = ob.Fixed(1.0), ob.Gamma(cv=0.4, machine_cv=0.4)
PEERS = [cls for cls in ob.methods.all_methods() if not issubclass(cls, ob.ServerMethod)]
each_method = pytest.mark.parametrize("cls", PEERS, ids=lambda cls: cls.__name__)

NESTED: dict[str, ob.Method] = {
    "SlowMo of SGP": SlowMo(SGP(), period=3),
    "SlowMo of OSGP": SlowMo(OSGP(), period=3),
    "SlowMo of OSGP, no average": SlowMoNoAverage(OSGP(topology=Exponential()), period=3),
    "SlowMo of AllReduce": SlowMo(AllReduce(), period=2),
    "LocalSGD of DPSGD": LocalSGD(DPSGD(), period=4),
    "groups of groups": HierarchicalSGD(GroupSGD(GroupSGD(period=2, size=2), period=1, size=3), period=2),
    "DiLoCo of groups": DiLoCo(GroupSGD(SlowMo(period=2), period=1, size=2), period=3),
    "SGP at random": SGP(topology=RandomPeer(), period=2),
    "SGP on a star": SGP(topology=Star()),
    "OSGP on a ring": OSGP(topology=Ring()),
    "OSGP at random": OSGP(topology=RandomPeer()),
    "DPSGD in pairs": DPSGD(topology=RandomMatching()),
    "DPSGD on a torus": DPSGD(topology=Torus(), period=2),
    "DPSGD on a path": DPSGD(topology=Graph(((0, 1), (1, 2), (2, 3)))),
    "ADPSGD on a path": ADPSGD(topology=Graph(((0, 1), (1, 2), (2, 3)))),
    "GoSGD with everybody": GoSGD(topology=Complete()),
}

Events = tuple[Any, ...]
SCENARIOS: dict[str, Events] = {  # for four workers whose gradients take a second
    "crash during a gradient": (Crash(1, 3.5),),
    "crash as gradients end": (Crash(1, 3.0),),
    "the first crashes": (Crash(0, 3.5),),
    "two crash at once": (Crash(1, 3.0), Crash(2, 3.0)),
    "two crash at the start": (Crash(1, 0.0), Crash(2, 0.0)),
    "leave during a gradient": (Leave(1, 3.5),),
    "leave as gradients end": (Leave(0, 3.0),),
    "two leave at once": (Leave(0, 3.5), Leave(2, 3.5)),
    "join during a gradient": (Join(4, 3.5),),
    "join as gradients end": (Join(4, 3.0),),
    "join at the start": (Join(4, 0.0),),
    "join one after the other": (Join(4, 3.2), Join(5, 3.4), Join(6, 4.2)),
    "join with a gap in the names": (Join(11, 3.5), Join(7, 3.5)),
    "crash and come back": (Crash(1, 3.5), Join(1, 4.5)),
    "crash and come back at once": (Crash(1, 3.0), Join(1, 3.0)),
    "leave and come back before the last gradient is done": (Leave(1, 3.3), Join(1, 3.4)),
    "come back twice": (Crash(1, 1.5), Join(1, 2.5), Leave(1, 4.5), Join(1, 6.5)),
    "a newcomer crashes while it waits": (Join(4, 3.1), Crash(4, 3.2)),
    "a newcomer leaves while it waits": (Join(4, 3.1), Leave(4, 3.2)),
    "a newcomer crashes while it waits and comes again": (Join(4, 3.1), Crash(4, 3.2), Join(4, 3.3)),
    "one of two newcomers crashes while it waits": (Join(4, 3.1), Join(5, 3.1), Crash(4, 3.2)),
    "others crash while a newcomer waits": (Join(4, 3.1), Crash(0, 3.2), Crash(3, 3.3)),
    "all but one crash at once": (Crash(0, 3.5), Crash(1, 3.5), Crash(3, 3.5)),
    "all but one go one by one": (Crash(3, 2.5), Leave(0, 3.5), Crash(1, 4.5)),
    "all but a newcomer crash": (Join(4, 3.1), *(Crash(i, 3.5) for i in range(4))),
    "all but two newcomers leave": (Join(4, 3.1), Join(5, 3.2), *(Leave(i, 3.5) for i in range(4))),
    "all crash, then one joins": (*(Crash(i, 3.5) for i in range(4)), Join(9, 6.0)),
    "all crash, one joins, another comes and goes": (
        *(Crash(i, 3.5) for i in range(4)),
        Join(9, 5.0),
        Join(10, 5.7),
        Crash(10, 6.4),
    ),
    "all crash, then others join one by one": (
        *(Crash(i, 3.5) for i in range(4)),
        Join(9, 4.0),
        Join(10, 4.6),
        Join(11, 6.3),
    ),
    "all leave, then two join": (*(Leave(i, 3.5) for i in range(4)), Join(9, 6.0), Join(1, 6.0)),
    "all are replaced": (*(Join(4 + i, 2.5) for i in range(4)), *(Crash(i, 4.5) for i in range(4))),
    "all at one instant": (Crash(0, 3.0), Leave(1, 3.0), Join(4, 3.0), Crash(2, 3.0), Join(2, 3.0)),
}


def with_period(cls: type[ob.Method], period: int) -> ob.Method:
    """The method with its defaults, except for its period if it has one. The period of an inner method becomes 1."""
    method = cls()
    if hasattr(method, "inner") and hasattr(method.inner, "period"):
        method = dataclasses.replace(method, inner=dataclasses.replace(method.inner, period=1))
    return dataclasses.replace(method, period=period) if hasattr(method, "period") else method


def check(method: ob.Method, events: Events, speed: ob.Speed, workers: int = 4, gradients: int = 46) -> ob.Run:
    """Simulate a run. Check that it has all gradients and a finite result, that its incidents account for the workers
    that are left, and that no minibatch is used twice."""
    cluster = ob.Cluster(workers, speed, events)
    run = ob.simulate(method, DISH, cluster, gradients=gradients, seed=2)
    assert len(run.trace) == gradients
    assert bool(torch.isfinite(run.x).all())
    expected, recorded = set(range(workers)), set(range(workers))
    assert run.seconds > max(event.at for event in events)
    for event in sorted(events, key=lambda event: event.at):
        expected = expected | {event.worker} if isinstance(event, Join) else expected - {event.worker}
    for incident in run.trace.incidents:
        recorded = recorded | {incident.worker} if incident.what == "joined" else recorded - {incident.worker}
    assert expected == recorded
    steps = defaultdict(list)
    for event in run.trace:
        steps[event.worker].append(event.step)
    lost = sum(i.lost for i in run.trace.incidents)
    assert all(taken == sorted(set(taken)) for taken in steps.values())
    assert sum(max(taken) + 1 - len(taken) for taken in steps.values()) <= lost
    assert all(i.lost in (0, 1) and (i.what == "crashed" or not i.lost) for i in run.trace.incidents)
    return run


INCIDENTS = {Crash: "crashed", Leave: "left", Join: "joined"}


@pytest.mark.parametrize(("cls", "scenario"), matrix_pairs(PEERS, SCENARIOS, every=5))
def test_a_run_continues_through_each_scenario(cls: type[ob.Method], scenario: str) -> None:
    """All events are in the trace. The scenarios take turns between two speeds and periods."""
    events = SCENARIOS[scenario]
    period, speed = ((1, EVEN), (3, UNEVEN))[(PEERS.index(cls) + list(SCENARIOS).index(scenario)) % 2]
    run = check(with_period(cls, period), events, speed)
    happened = [(event.worker, INCIDENTS[type(event)]) for event in events]
    assert sorted((i.worker, i.what) for i in run.trace.incidents) == sorted(happened)


@pytest.mark.parametrize("name", NESTED)
@pytest.mark.further
def test_a_run_of_a_composed_method_continues_through_each_scenario(name: str) -> None:
    for events in list(SCENARIOS.values())[list(NESTED).index(name) % 2 :: 2]:
        check(NESTED[name], events, UNEVEN)


@pytest.mark.parametrize("workers", [1, 2, 7])
@each_method
def test_a_run_continues_when_all_its_first_workers_are_replaced(cls: type[ob.Method], workers: int) -> None:
    """Some of them go at the same moment."""
    departures = [(Crash if i % 2 else Leave)(i, 3.0 + 0.25 * (i // 2)) for i in range(workers)]
    check(with_period(cls, 2), (*departures, Join(20, 3.25), Join(21, 5.0)), EVEN, workers)
    check(with_period(cls, 5), (Join(20, 2.3), *departures, Join(0, 7.0)), UNEVEN, workers)


def random_events(seed: int, workers: int, back: bool) -> Events:
    """Random events, half of them at moments at which gradients may end. Workers that have gone may come ``back``, or
    else only new ones join. The last event is a join."""
    rng, present, events = Random(seed), set(range(workers)), list[Any]()
    candidates = [i for i in range(workers + 3) if back or i >= workers]
    for at in sorted(rng.choice((rng.randint(0, 16) / 2, 8 * rng.random())) for _ in range(rng.randint(4, 12))):
        absent = [i for i in candidates if i not in present]
        if present and (not absent or rng.random() < 0.55):
            worker = rng.choice(sorted(present))
            present.remove(worker)
            events.append(rng.choice((Crash, Leave))(worker, at))
        elif absent:
            worker = rng.choice(absent)
            if not back:
                candidates.remove(worker)
            present.add(worker)
            events.append(Join(worker, at))
    return (*events, Join(20, 8.2))


def check_reproducible(method: ob.Method, seed: int, back: bool, workers: int) -> None:
    """Check that a run with random events is the same when it is repeated."""
    events, speed = random_events(seed, workers, back), (EVEN, UNEVEN)[seed % 2]
    a, b = (check(method, events, speed, workers, gradients=70) for _ in range(2))
    assert torch.equal(a.x, b.x)
    assert a.trace == b.trace


@pytest.mark.parametrize(("cls", "back"), matrix_pairs(PEERS, [False, True], every=4))
def test_runs_with_random_events_are_reproducible(cls: type[ob.Method], back: bool) -> None:
    for seed in range(4):
        check_reproducible(with_period(cls, 1 + seed % 3), seed, back, workers=1 + seed)


@pytest.mark.parametrize(("name", "back"), matrix_pairs(NESTED, [False, True], every=4))
def test_runs_of_composed_methods_with_random_events_are_reproducible(name: str, back: bool) -> None:
    for seed in range(100, 104):
        check_reproducible(NESTED[name], seed, back, workers=4 if "path" in name else seed - 99)


@each_method
@pytest.mark.parametrize("event", [Crash, Leave])
def test_a_run_without_workers_raises_an_error(cls: type[ob.Method], event: Any) -> None:
    cluster = ob.Cluster(3, UNEVEN, tuple(event(i, 4.0 + i) for i in range(3)))
    with pytest.raises(ob.WorkerLost, match=r"no worker is left .* of 200 gradients were never computed"):
        ob.simulate(with_period(cls, 2), DISH, cluster, gradients=200)


# ---------------------------------------------------------------- rounds


class Stamped(DPSGD):
    """Each message has the number of its round."""

    def send(self, w: Any, out: Any, keep: float) -> tuple[Any, dict[int, Any]]:
        return w, dict.fromkeys(out, (w.x, w.rule.step))

    def merge(self, w: Any, inbox: Any, into: Any, own: float) -> Any:
        assert all(step == w.rule.step for _, step in inbox.values()), "a message of another round"
        return super().merge(w, {peer: x for peer, (x, _) in inbox.items()}, into, own)


PATH = Graph(((0, 1), (1, 2), (2, 3)))


@pytest.mark.parametrize("topology", [PATH, Ring(), Exponential(), RandomMatching()], ids=lambda t: type(t).__name__)
def test_messages_of_different_rounds_never_mix(topology: Any) -> None:
    for seed in range(10):
        events = random_events(seed, 4, back=False)
        check(Stamped(ob.SGD(0.05), topology=topology), events, UNEVEN, gradients=70)


@pytest.mark.parametrize("event", [Crash, Leave])
@pytest.mark.parametrize("name", [2, 9])
def test_a_worker_that_returns_is_not_mistaken_for_its_former_incarnation(event: Any, name: int) -> None:
    """Worker 0 is ten times slower than the others. Worker 1 still expects messages of the first worker 2 when the
    second one is in later rounds. A newcomer with another number is the easy case."""
    events = (event(2, 5.5), Join(name, 5.6))
    check(Stamped(ob.SGD(0.05), topology=PATH), events, ob.Fixed((10.0, 1.0, 1.0, 1.0)))


# ---------------------------------------------------------------- what is conserved


class Mixing:
    """A run in which peers jump to places of their own and then only mix.

    ``moments`` has an entry for each time at which something happened: the mass of each worker, by its number. It
    includes messages under way to the worker, except those of rounds that it has finished.
    """

    def __init__(self, method: ob.Method, mass: Callable[[Any, list[Any]], Any], cluster: ob.Cluster) -> None:
        class Jump(Scatter):
            def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
                g, loss = super().grad(x, worker, step)
                return (g if worker < cluster.workers else 0 * g), loss

        self.moments: list[dict[int, Any]] = []
        self.workers: list[list[Any]] = []  # the workers at each moment; one that returns is another object
        jump, late = Jump(), method.period if getattr(method, "overlaps", False) else 0  # type: ignore[attr-defined]
        sim = Simulation(method, jump, cluster, 200, seed=1)  # type: ignore[arg-type]
        step = sim.clock.step

        def step_and_record() -> bool:
            now = sim.clock.now
            masses, workers = {}, list(sim.workers.values())
            for i, worker in sim.workers.items():
                step_of = worker.node.step - late
                messages = [msg for _, round, msg in worker.inbox if round is None or round >= step_of]
                masses[i] = mass(worker.node.state, messages)
            jumped = all((i, 0) in jump.at for i in range(cluster.workers))
            more = step()
            if sim.clock.now > now and jumped:  # nothing more happened at that instant
                self.moments.append(masses)
                self.workers.append(workers)
            return more

        sim.clock.step = step_and_record  # type: ignore[method-assign]
        self.run = sim.run()

    def changes(self) -> Iterator[tuple[dict[int, Any], dict[int, Any]]]:
        return itertools.pairwise(self.moments)


def push_sum(state: Any, messages: list[Any]) -> Tensor:
    """The sum of masses and weights, in one vector."""
    return torch.stack([torch.cat((x, w[None])) for x, w in ((state.x, state.weight), *messages)]).sum(0)


def weighted_sum(state: Any, messages: list[Any]) -> Tensor:
    """The sum of weighted models and weights, in one vector."""
    pairs = [(state.x, state.weight), *messages]
    return torch.stack([torch.cat((w * x, w[None])) for x, w in pairs]).sum(0)


JITTER = ob.Recorded(((1.0, 0.9, 1.2, 0.7), (1.1, 0.8), (0.95, 1.3, 0.85), (0.75, 1.25)))
EVENTS = (
    Join(4, 4.1417),
    Leave(1, 5.2718),
    Crash(2, 6.5111),
    Join(7, 7.7322),
    Join(8, 7.7322),
    Leave(0, 9.1414),
    Join(2, 9.6111),
    Crash(4, 10.7333),
    Join(1, 12.5777),
    Leave(7, 13.1115),
    Leave(8, 13.1115),
)
PLACES = torch.stack([Scatter.place(i) for i in range(4)])
LEAST, MOST = PLACES.amin(0), PLACES.amax(0)  # each mean of places lies between them
CONSERVING: dict[str, tuple[ob.Method, Any]] = {
    "SGP": (SGP(JUMP), push_sum),
    "SGP at random": (SGP(JUMP, topology=RandomPeer()), push_sum),
    "SGP on a ring, every third step": (SGP(JUMP, topology=Ring(), period=3), push_sum),
    "OSGP": (OSGP(JUMP), push_sum),
    "OSGP to many": (OSGP(JUMP, topology=Exponential()), push_sum),
    "OSGP at random": (OSGP(JUMP, topology=RandomPeer(), period=2), push_sum),
    "GoSGD": (GoSGD(JUMP), weighted_sum),
    "GoSGD always": (GoSGD(JUMP, probability=1.0, topology=Complete()), weighted_sum),
}


BACK = (Crash(2, 14.5), Join(2, 14.6), Leave(3, 25.5), Join(3, 25.8), Crash(1, 38.4), Join(1, 38.45))
SETTINGS = {  # speeds and events
    "jitter": (JITTER, EVENTS),
    "uneven": (UNEVEN, EVENTS),
    "back at once among peers that wait for a slow one": (ob.Fixed((10.0, 1.0, 1.0, 1.0)), BACK),
}


@pytest.mark.parametrize(("name", "setting"), matrix_pairs(CONSERVING, SETTINGS))
def test_only_a_crash_removes_mass(name: str, setting: str) -> None:
    """A peer that leaves hands its mass over, and a message to a crashed peer returns. A newcomer of GoSGD gets a part
    of another peer's mass. With SGP it may bring new mass, at another peer's z, so that its weight is 1."""
    method, mass = CONSERVING[name]
    mixing = Mixing(method, mass, ob.Cluster(4, *SETTINGS[setting]))
    crashed = {(i.seconds, i.worker) for i in mixing.run.trace.incidents if i.what == "crashed"}
    assert len(crashed) == 2
    gone, any_lost = set(), False
    for (before, after), (old, now) in zip(mixing.changes(), itertools.pairwise(mixing.workers), strict=True):
        lost = torch.zeros(8, dtype=torch.float64)
        for i in before.keys() - after.keys():
            if i in {worker for _, worker in crashed} - gone:
                lost = lost + before[i]
                gone.add(i)
        new = sum(after.values()) - sum(before.values()) + lost
        newcomers = sum(all(worker is not other for other in old) for worker in now)
        if mass is push_sum and newcomers:
            assert -1e-12 <= float(new[-1]) <= newcomers + 1e-12
            assert ((new[-1] * LEAST - 1e-9 <= new[:-1]) & (new[:-1] <= new[-1] * MOST + 1e-9)).all()
        else:
            assert close(new, torch.zeros_like(new))
        any_lost = any_lost or bool(lost.norm() > 0.1)
    assert any_lost
    assert {frozenset(masses) for masses in mixing.moments} >= {frozenset({0, 1, 2, 3})}


@pytest.mark.parametrize("weight", [0.125, 1.0, 1.5, 2.0, 3.0])
@pytest.mark.parametrize("cls", [SGP, OSGP])
def test_a_newcomer_of_push_sum_has_weight_one(cls: type[SGP], weight: float) -> None:
    """Donor and newcomer continue from the donor's z. The donor gives what its weight has above 1; the rest is new."""
    method = cls(JUMP)
    w = method.init(torch.tensor([3.0, -1.0], dtype=torch.float64))
    w = method.local(w, torch.tensor([0.5, 2.0], dtype=torch.float64))._replace(weight=torch.tensor(weight).double())
    donor, newcomer = method.welcome(w)
    z = method.params(w)
    assert close(method.params(donor), z)
    assert close(method.params(newcomer), z)
    assert float(newcomer.weight) == 1.0
    assert close(donor.weight + newcomer.weight, torch.tensor(max(weight, min(weight, 1.0) + 1)).double())
    assert newcomer.rule.step == w.rule.step


def test_a_crash_in_ad_psgd_removes_only_its_own_model() -> None:
    """The sum of the other models stays the same. A newcomer adds a copy of another model."""
    events = (Crash(2, 6.5111), Join(7, 8.2718), Crash(0, 9.1414), Leave(3, 11.3131))
    mixing = Mixing(ADPSGD(JUMP), lambda state, messages: state.x, ob.Cluster(5, JITTER, events))
    seen = set()
    for before, after in mixing.changes():
        joined, gone = after.keys() - before.keys(), before.keys() - after.keys()
        if gone:
            assert len(gone) == 1
            rest = sum(x for i, x in before.items() if i not in gone)
            seen.add(next(iter(gone)))
            if gone != {3}:  # one that leaves in good order first applies its gradient and makes a last visit
                assert close(sum(after.values()), rest)
        elif joined:
            donor = before[min(before)]
            assert close(after[7], donor)
            assert close(sum(after.values()), sum(before.values()) + donor)
        else:
            assert close(sum(after.values()), sum(before.values()))
    assert seen == {2, 0, 3}


# ---------------------------------------------------------------- newcomers to averages


def tensors(tree: Any) -> Iterator[Tensor]:
    if isinstance(tree, Tensor):
        yield tree
    elif isinstance(tree, tuple):
        for part in tree:
            yield from tensors(part)


AVERAGED: dict[str, tuple[ob.Method, Callable[[Any], Any]]] = {
    "AllReduce": (AllReduce(), lambda w: (w.x, w.rule)),
    "AllReduce of Adam": (AllReduce(ob.Adam(0.01)), lambda w: (w.x, w.rule)),
    "LocalSGD": (LocalSGD(period=3), lambda w: w.inner.x),
    "double averaging": (LocalSGD(period=3, buffering="average"), lambda w: w.inner.x),
    "BMUF": (BMUF(period=4), lambda w: (w.inner.x, w.slow)),
    "DiLoCo": (DiLoCo(period=4), lambda w: (w.inner.x, w.slow)),
    "SlowMo": (SlowMo(period=3), lambda w: (w.inner, w.slow)),
    "SlowMo of SGP": (SlowMo(SGP(), period=3), lambda w: (w.inner, w.slow)),
    "SlowMo of OSGP": (SlowMo(OSGP(), period=3), lambda w: (w.inner, w.slow)),
    "SlowMo of AllReduce": (SlowMo(AllReduce(), period=2), lambda w: (w.inner.x, w.inner.rule, w.slow)),
}


ARRIVALS: dict[str, Events] = {
    "to others": (Join(4, 5.3), Crash(0, 7.7), Join(6, 8.1), Join(0, 10.2), Leave(1, 12.4)),
    "when all have gone": (*(Crash(i, 5.4) for i in range(3)), Join(4, 6.1), Join(6, 9.3), Join(0, 12.2)),
}


@pytest.mark.parametrize(("name", "arrivals"), matrix_pairs(AVERAGED, ARRIVALS))
def test_a_newcomer_is_bit_for_bit_equal_to_the_others_after_each_average(name: str, arrivals: str) -> None:
    """In parameters, slow momentum (u), start (x_0) and outer optimizer; with all-reduce, in the rule's state too."""
    method, shared = AVERAGED[name]
    for speed in (EVEN, UNEVEN):
        sim = Simulation(method, DISH, ob.Cluster(3, speed, ARRIVALS[arrivals]), 160, seed=3)  # type: ignore[arg-type]
        step = sim.clock.step
        states_of_step: dict[int, dict[int, tuple[Tensor, ...]]] = defaultdict(dict)

        def step_and_record(sim: Simulation = sim, step: Any = step, states_of_step: Any = states_of_step) -> bool:
            more = step()
            for i, worker in sim.workers.items():
                node = worker.node
                if isinstance(worker.waits, Gradient) and worker.waits.free and i not in states_of_step[node.step]:
                    states_of_step[node.step][i] = tuple(tensors(shared(node.state)))
            return bool(more)

        sim.clock.step = step_and_record  # type: ignore[method-assign]
        sim.run()
        for states in states_of_step.values():
            for other in list(states.values())[1:]:
                assert all(map(torch.equal, next(iter(states.values())), other))
        for newcomer in (4, 6, 0):
            assert sum(newcomer in states and len(states) > 2 for states in states_of_step.values()) > 3


@pytest.mark.parametrize("name", ["AllReduce", "SlowMo"])
def test_a_newcomer_waits_for_the_next_average_and_starts_there(name: str) -> None:
    """It takes its first gradient in the same round as the others."""
    method, _ = AVERAGED[name]
    run = check(method, (Join(4, 5.3),), EVEN)
    first = next(event for event in run.trace if event.worker == 4)
    assert first.seconds == 7
    at_once = [event for event in run.trace if event.seconds == first.seconds]
    assert {event.worker for event in at_once} == {0, 1, 2, 3, 4}
