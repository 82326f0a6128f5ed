"""The cost of messages: queues at network cards, links, and throughput compared with closed forms."""

import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partialmethod
from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat import Crash, Join, Leave, Link, Network
from offbeat.core.gossip import PushGossipMethod, RoundGossipMethod
from offbeat.core.loops import SERVER
from offbeat.core.lr import with_lr
from offbeat.core.periodic import PeriodicMethod
from offbeat.core.topology import Complete, Exponential, RandomPeer, Ring
from offbeat.methods import ADPSGD, ASGD, DPSGD, OSGP, SGP, SSP, AllReduce, BackupWorkers, GoSGD, PullGossip, PushGossip
from offbeat.names import read
from offbeat.simulator.clock import Clock
from offbeat.simulator.network import NetworkTraffic
from offbeat.simulator.peers import Reductions
from offbeat.simulator.simulation import Simulation
from offbeat.simulator.transport import Transport
from tests.support.bowl import Bowl, same
from tests.support.cases import matrix_except_every, matrix_pairs

pytestmark = [pytest.mark.quick, pytest.mark.sweep]

BOWL = Bowl()
UNEVEN = ob.Gamma(cv=0.4, machine_cv=0.3)
METHODS = ob.methods.all_methods()
each_method = pytest.mark.parametrize("cls", matrix_except_every(4, METHODS), ids=lambda cls: cls.__name__)
GOING = (Join(3, 2.5), Leave(1, 5.0), Crash(0, 7.0), Join(0, 9.0), Crash(2, 12.0))
COSTLY = Network(
    0.3, 200.0, download=300.0, server=150.0, duplex="half", links=(Link(0, latency=0.9), Link(1, -1, 0.1))
)
"""A message of `Bowl` has 56 bytes, and is under way for about as long as a gradient takes."""


def stable(cls: type[ob.Method]) -> ob.Method:
    """The method with its defaults, except for a learning rate at which no method diverges."""
    short = {"period": 4, "overtime": 0} if cls is ob.methods.SparseLoCo else {}  # else a run has hardly an exchange
    busy = {"use_all": True} if cls is ob.AddedMoves else {}  # else workers stand by on these slow links
    return with_lr(cls(**short, **busy), 0.01)


def simulate(
    method: ob.Method, network: Network, workers: int = 3, gradients: int = 60, speed: ob.Speed = UNEVEN, **more: Any
) -> ob.Run:
    cluster = ob.Cluster(workers, speed, more.pop("events", ()), network)
    return ob.simulate(method, more.pop("problem", BOWL), cluster, gradients=gradients, **more)


# ---------------------------------------------------------------- free networks


FREE = {
    "the default": Network(),
    "no number left out": Network(0.0, math.inf, math.inf, math.inf, 3, "half", "float64", (Link(0, 1), Link(-1))),
}


@each_method
def test_a_free_network_changes_no_bit(cls: type[ob.Method], monkeypatch: pytest.MonkeyPatch) -> None:
    """However its zero costs are written: as if each message arrived at once. Workers join and leave meanwhile."""
    free = [simulate(stable(cls), network, events=GOING, evaluate_every=7) for network in FREE.values()]
    monkeypatch.setattr(NetworkTraffic, "send", lambda self, source, to, size, act, *args: act(*args))
    monkeypatch.setattr(NetworkTraffic, "reduce", lambda self, members, size: self.clock.now)
    none = simulate(stable(cls), COSTLY, events=GOING, evaluate_every=7)
    for run in free:
        assert [e._replace(sent=0.0) for e in run.trace] == [e._replace(sent=0.0) for e in none.trace]
        assert (run.trace.incidents, run.trace.evaluations) == (none.trace.incidents, none.trace.evaluations)
        assert torch.equal(run.x, none.x)
        assert run.seconds == none.seconds
    assert free[0].trace.column("sent").equal(free[1].trace.column("sent"))


@each_method
def test_a_run_with_costly_messages_is_reproducible(cls: type[ob.Method]) -> None:
    """Even if workers join and leave. It takes longer than a run on a free network."""
    free, a, b = (simulate(stable(cls), network, events=GOING) for network in (Network(), COSTLY, COSTLY))
    assert a.trace == b.trace
    assert torch.equal(a.x, b.x)
    assert len(a.trace) == 60
    seconds = a.trace.column("seconds").tolist()
    assert seconds == sorted(seconds)
    assert a.seconds > free.seconds or not a.trace.column("sent").any() or issubclass(cls, PushGossipMethod)


# ---------------------------------------------------------------- synchronous methods


class RecordingBowl(Bowl):
    """Records the point of each gradient."""

    def __init__(self) -> None:
        super().__init__()
        object.__setattr__(self, "points", {})

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        self.points.setdefault((worker, step), x)  # type: ignore[attr-defined]
        return super().grad(x, worker, step)


IN_ROUNDS = [stable(cls) for cls in METHODS if issubclass(cls, RoundGossipMethod | PeriodicMethod)]
LOCKSTEP = [BackupWorkers(), SSP(bound=0)]


@pytest.mark.parametrize("method", [*IN_ROUNDS, *LOCKSTEP], ids=lambda m: m.name)
def test_costs_do_not_change_what_synchronous_methods_compute(method: ob.Method) -> None:
    """Each worker takes its k-th gradient at the same point, and two workers end at the same parameters. With a server
    this is true up to rounding, because it adds gradients in the order of arrival."""
    equal: Callable[[Tensor, Tensor], bool] = torch.equal if method in IN_ROUNDS else same
    points = []
    for network in (Network(), COSTLY):
        problem = RecordingBowl()
        simulate(method, network, 4, 96, problem=problem)
        points.append(problem.points)  # type: ignore[attr-defined]
    common = points[0].keys() & points[1].keys()
    assert len(common) > 80
    assert all(equal(points[0][key], points[1][key]) for key in common)
    free, costly = (simulate(method, network, 2, 96) for network in (Network(), COSTLY))
    assert equal(free.x, costly.x)
    assert costly.seconds > free.seconds or not costly.trace.column("sent").any() or getattr(method, "overlaps", False)


# ---------------------------------------------------------------- conservation


PLACES = torch.stack([torch.sin(torch.arange(7, dtype=torch.float64) * (worker + 1.3)) for worker in range(4)])
LEAST, MOST = PLACES.amin(0), PLACES.amax(0)  # each mean of places lies between them


class Scatter(Bowl):
    """With `JUMP`, the first gradient takes each of the first four workers to a place of its own. All others are 0."""

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        g = self.x0() - PLACES[worker] if step == 0 and worker < 4 else torch.zeros_like(x)
        return g, torch.zeros((), dtype=torch.float64)


JUMP = ob.SGD(1.0)
JITTER = ob.Recorded(((1.0, 0.9, 1.2, 0.7), (1.1, 0.8), (0.95, 1.3, 0.85), (0.75, 1.25)))
SLOW = {  # a message has 56 or 64 bytes
    "latency": Network(1.37),
    "queues": Network(0.11, 60.0),
    "half duplex": Network(0.11, 90.0, duplex="half"),
    "uneven": Network(0.11, links=(Link(0, latency=2.3), Link(2, bandwidth=50.0))),
}
EVENTS = (
    Join(4, 4.1417),
    Leave(1, 5.2718),
    Crash(2, 6.5111),
    Join(7, 7.7322),
    Leave(0, 9.1414),
    Join(2, 9.6111),
    Crash(4, 10.7333),
    Join(1, 12.5777),
    Crash(1, 19.1115),
    Join(1, 19.4115),
)


class Watched(Simulation):
    """A run in which peers jump to their places and then only mix.

    ``moments`` has an entry for each time at which something happened: the mass of each worker, and the sender, the
    receiver and the mass of each message under way. ``mass`` computes it from a state and messages.
    """

    def __init__(self, method: ob.Method, mass: Callable[..., Tensor], network: Network) -> None:
        super().__init__(method, Scatter(), ob.Cluster(4, JITTER, EVENTS, network), 120, seed=1)
        self.moments: list[tuple[dict[int, Tensor], list[tuple[int, int, Tensor]]]] = []
        self.all_workers: list[Any] = []  # all workers so far, so that no two have the same `id`
        self.left: list[Any] = []  # workers that left in good order
        self.since = math.inf  # the time at which all had jumped
        self.handed_over: dict[int, Tensor] = {}  # the mass that each worker gave to others when it left
        self.answers: dict[int, Tensor] = {}  # what answers under way will add to the models of visitors
        step, clock = self.clock.step, self.clock

        def step_and_record() -> bool:
            now, masses, under_way = clock.now, dict[int, Tensor](), []
            for worker in self.workers.values():
                self.all_workers.append(worker)
                masses[id(worker)] = mass(worker.node.state, *(message for *_, message in worker.inbox))
                masses[id(worker)] = masses[id(worker)] + self.answers.get(id(worker), 0.0)
                under_way += [(id(sent.source), id(worker), mass(None, sent.message)) for sent in worker.incoming]
            jumped = {event.worker for event in self.trace if event.step == 0} >= {0, 1, 2, 3}
            more = step()
            if clock.now > now and jumped:  # nothing more happened at that instant
                self.since = min(self.since, now)
                self.moments.append((masses, under_way))
            return more

        clock.step = step_and_record  # type: ignore[method-assign]
        self._arrive, self.peer_visits._arrive = self.peer_visits._arrive, self._on_peer_visit  # type: ignore[method-assign]
        self.run()

    def _on_peer_visit(self, worker: Any, request: Any) -> None:
        peer = self.workers.get(request.to)
        before = peer.node.state if peer else None
        self._arrive(worker, request)
        if peer and self.workers.get(worker.node.id) is worker:
            d = before.x - peer.node.state.x  # type: ignore[union-attr]
            self.answers[id(worker)] = torch.cat((d, torch.zeros(1, dtype=torch.float64)))

    def _advance(self, worker: Any, answer: Any, taken: Any = None) -> None:
        self.answers.pop(id(worker), None)
        super()._advance(worker, answer, taken)

    def _remove(self, worker: Any, what: str, lost: int = 0, undone: int = 0) -> None:
        self.left += [worker] if what == "left" else []
        others = [other.node for other in self.workers.values() if other is not worker]
        before = [node.state.x for node in others]
        super()._remove(worker, what, lost, undone)
        if what == "left" and isinstance(self.method, ADPSGD):  # it has made a last visit
            moved = torch.stack([node.state.x - x for node, x in zip(others, before, strict=True)])
            assert zero(moved.sum(0) - (worker.node.state.x - before[int(moved.norm(dim=1).argmax())]) / 2)
            self.handed_over[id(worker)] = torch.cat((moved.sum(0), torch.zeros(1, dtype=torch.float64)))

    def changes(self) -> Iterator[tuple[Tensor, Tensor, int, Tensor]]:
        """For each pair of successive moments: the change of the total mass, the mass that workers took with them, the
        number of newcomers, and the masses of all workers at both.

        A worker that leaves in good order takes no mass with it. In AD-PSGD it takes its model, after a last visit.
        """
        left = set() if isinstance(self.method, ADPSGD) else {id(worker) for worker in self.left}
        for (masses, under_way), (masses_later, under_way_later) in itertools.pairwise(self.moments):
            nothing = torch.zeros(8, dtype=torch.float64)
            before = sum((*masses.values(), *(mass for *_, mass in under_way)), nothing)
            after = sum((*masses_later.values(), *(mass for *_, mass in under_way_later)), nothing)
            taken = nothing
            for worker in masses.keys() - masses_later.keys() - left:
                orphans = [mass for source, to, mass in under_way if to == worker and source not in masses]
                taken = sum(orphans, taken + masses[worker] - self.handed_over.get(worker, nothing))
            present = torch.stack([*masses.values(), *masses_later.values()])
            yield after - before, taken, len(masses_later.keys() - masses.keys()), present


def push_sum(state: Any, *messages: tuple[Tensor, Tensor]) -> Tensor:
    """The sum of masses and weights, in one vector."""
    pairs = [*([(state.x, state.weight)] if state else []), *messages]
    return torch.stack([torch.cat((x, w[None])) for x, w in pairs]).sum(0)


def weighted_sum(state: Any, *messages: tuple[Tensor, Tensor]) -> Tensor:
    """The sum of weighted models and weights, in one vector."""
    pairs = [*([(state.x, state.weight)] if state else []), *messages]
    return torch.stack([torch.cat((w * x, w[None])) for x, w in pairs]).sum(0)


def models(state: Any, *_: Any) -> Tensor:
    """The model, with weight 1."""
    return torch.cat((state.x, torch.ones(1, dtype=torch.float64)))


CONSERVING: dict[str, tuple[ob.Method, Callable[..., Tensor]]] = {
    "SGP": (SGP(JUMP), push_sum),
    "SGP at random": (SGP(JUMP, topology=RandomPeer()), push_sum),
    "SGP on a ring, every third step": (SGP(JUMP, topology=Ring(), period=3), push_sum),
    "OSGP": (OSGP(JUMP), push_sum),
    "OSGP to many": (OSGP(JUMP, topology=Exponential()), push_sum),
    "OSGP at random": (OSGP(JUMP, topology=RandomPeer(), period=2), push_sum),
    "GoSGD": (GoSGD(JUMP), weighted_sum),
    "GoSGD always": (GoSGD(JUMP, probability=1.0, topology=Complete()), weighted_sum),
    "ADPSGD": (ADPSGD(JUMP), models),
    "ADPSGD on a ring": (ADPSGD(JUMP, topology=Ring()), models),
}


def zero(x: Tensor) -> bool:
    return float(x.abs().max()) < 1e-9


@pytest.mark.parametrize(("name", "network"), matrix_pairs(CONSERVING, SLOW))
def test_no_mass_is_lost_under_way(name: str, network: str) -> None:
    """The sums of masses and weights, or of models in AD-PSGD, include messages under way. They change only by what a
    crashed worker had and by what a newcomer gets."""
    method, mass = CONSERVING[name]
    run = Watched(method, mass, SLOW[network])
    losses = 0
    for change, taken, newcomers, masses in run.changes():
        new = change + taken
        if newcomers and not isinstance(method, GoSGD):
            weight = float(new[-1])  # at most 1 for each newcomer, whose model is within the range of the others'
            assert -1e-9 <= weight <= newcomers + 1e-9
            # a peer that is visited before it jumps lands beside its place
            least, greatest = (
                (masses.amin(0)[:-1], masses.amax(0)[:-1]) if isinstance(method, ADPSGD) else (LEAST, MOST)
            )
            assert ((weight * least - 1e-9 <= new[:-1]) & (new[:-1] <= weight * greatest + 1e-9)).all()
        else:
            assert zero(new)
        losses += not zero(taken)
    departures = ("crashed", "left") if isinstance(method, ADPSGD) else ("crashed",)
    assert losses == sum(i.what in departures and i.seconds > run.since for i in run.trace.incidents) > 2
    under_way = [len(messages) for _, messages in run.moments]
    assert isinstance(method, ADPSGD) or sum(count > 0 for count in under_way) > len(under_way) / 4


# ---------------------------------------------------------------- queues


Transfer = tuple[float, int, int, float]  # time, sender, receiver, bytes


def arrivals(network: Network, sends: list[Transfer], healed: Any = lambda a, b, now: now) -> list[float]:
    """The arrival time of each of ``sends``."""
    clock = Clock()
    traffic, arrived = NetworkTraffic(network, clock, healed), dict[int, float]()
    for k, (at, source, to, size) in enumerate(sends):
        clock.at(at, 1, traffic.send, source, to, size, lambda k=k: arrived.__setitem__(k, clock.now))
    while clock.step():
        pass
    return [arrived[k] for k in range(len(sends))]


def test_an_idle_path_takes_its_latency_and_the_time_of_its_slowest_part() -> None:
    """Each part forwards a transfer while it still receives it (cut-through)."""
    rng = Random(0)
    for _ in range(100):
        up, down, server, wire = (rng.choice((1.0, 2.0, 4.0, 8.0)) for _ in range(4))
        shards, latency = rng.choice((1, 2, 4)), rng.choice((0.0, 0.5, 3.0))
        network = Network(latency, up, down, server, shards, links=(Link(0, -1, bandwidth=wire),))
        assert arrivals(network, [(1.0, 0, SERVER, 16.0)]) == [1.0 + latency + 16 / min(up, wire, server * shards)]
        assert arrivals(network, [(1.0, SERVER, 0, 16.0)]) == [1.0 + latency + 16 / min(down, wire, server * shards)]
        assert arrivals(network, [(1.0, 1, 2, 16.0)]) == [1.0 + latency + 16 / min(up, down)]


def test_a_card_serves_transfers_in_the_order_of_arrival() -> None:
    """Whatever their sizes, and whenever they were sent."""
    network = Network(server=1.0, links=(Link(2, latency=5.0),))
    assert arrivals(network, [(0.0, 0, -1, 3.0), (1.0, 1, -1, 1.0), (1.5, 0, -1, 2.0)]) == [3.0, 4.0, 6.0]
    assert arrivals(network, [(0.0, 2, -1, 1.0), (1.0, 1, -1, 1.0), (5.5, 0, -1, 1.0)]) == [6.0, 2.0, 7.0]
    assert arrivals(Network(0.5, 1.0), [(0.0, 0, 1, 4.0), (0.0, 0, 2, 1.0)]) == [4.5, 5.5]


@pytest.mark.parametrize("duplex", ["full", "half"])
def test_sending_and_receiving_take_turns_only_with_half_duplex(duplex: Any) -> None:
    network = Network(bandwidth=math.inf, server=1.0, duplex=duplex)
    sends = [(0.0, 0, SERVER, 3.0), (0.0, SERVER, 1, 2.0), (1.0, 2, SERVER, 1.0)]
    assert arrivals(network, sends) == ([3.0, 2.0, 4.0] if duplex == "full" else [3.0, 5.0, 6.0])


@pytest.mark.parametrize("duplex", ["full", "half"])
def test_no_card_exceeds_its_bandwidth(duplex: Any) -> None:
    """With random transfers, none arrives earlier than on an idle path, those between the same nodes keep their order,
    and a card has never passed more bytes than its bandwidth allows since the first transfer."""
    for seed in range(20):
        rng = Random(seed)
        ends = [rng.sample(range(-1, 4), 2) for _ in range(60)]
        sends = sorted((rng.random() * 9, a, b, rng.choice((0.5, 1.0, 5.0))) for a, b in ends)
        network = Network(rng.choice((0.0, 0.2)), 2.0, duplex=duplex, server=5.0, links=(Link(3, bandwidth=1.5),))
        arrived = arrivals(network, sends)
        for (at, a, b, size), end in zip(sends, arrived, strict=True):
            assert end >= at + network.latency + size / (1.5 if 3 in (a, b) else 2.0) - 1e-9
        cards = defaultdict[Any, list[tuple[float, float]]](list)
        for (_, a, b, size), end in zip(sends, arrived, strict=True):
            cards[a, "out" if duplex == "full" else ""].append((end, size))
            cards[b, "in" if duplex == "full" else ""].append((end, size))
            cards[a, b, "pair"].append((end, 0.0))
        for card, passed in cards.items():
            if card[-1] == "pair":
                assert passed == sorted(passed)
                continue
            total = 0.0
            for end, size in sorted(passed):
                total += size
                assert total <= (5.0 if card[0] == SERVER else 2.0) * (end - sends[0][0]) + 1e-9


def test_a_link_overrides_the_values_of_the_network() -> None:
    """A link between two given nodes counts, or else the worst values of the links that name one of them. Values that a
    link omits are those of the network."""
    links = (Link(0, 1, 7.0), Link(0, latency=2.0, bandwidth=4.0), Link(1, latency=3.0, bandwidth=8.0), Link(2, 3))
    network = Network(1.0, links=(*links, Link(3, bandwidth=2.0), Link(4, SERVER, 0.0)))
    latencies = {(0, 1): 7.0, (0, 2): 2.0, (1, 2): 3.0, (0, 3): 2.0, (2, 3): 1.0, (2, 4): 1.0, (4, -1): 0.0, (2, -1): 1}
    seconds = {(0, 1): 0.0, (0, 2): 2.0, (1, 2): 1.0, (0, 3): 4.0, (2, 3): 0.0, (2, 4): 0.0, (4, -1): 0.0, (2, -1): 0.0}
    for (a, b), latency in latencies.items():
        assert arrivals(network, [(0.0, a, b, 8.0)]) == arrivals(network, [(0.0, b, a, 8.0)])
        assert arrivals(network, [(0.0, a, b, 8.0)]) == [latency + seconds[a, b]]
    assert arrivals(network, [(0.0, 3, 4, 8.0), (0.0, 3, 4, 8.0)]) == [5.0, 9.0]
    assert arrivals(network, [(0.0, 3, 4, 8.0), (0.0, 4, 3, 8.0)]) == [5.0, 5.0]


@pytest.mark.parametrize(("duplex", "each"), [("full", 1), ("half", 2)])
def test_an_all_reduce_takes_as_long_as_on_a_ring(duplex: Any, each: int) -> None:
    """2 (n - 1) steps with one n-th of the message each, at the speed of the slowest link or card, which stay busy."""
    for n, links, slowest, latency in (
        (2, (), 4.0, 0.5),
        (5, (), 4.0, 0.5),
        (5, (Link(1, 2, bandwidth=1 / each),), 1.0 / each, 0.5),
        (5, (Link(1, 3, 9.0, 0.1),), 4.0, 0.5),  # these are not neighbours on the ring
        (5, (Link(0, 4, 9.0),), 4.0, 9.0),
    ):
        clock = Clock()
        traffic = NetworkTraffic(Network(0.5, 4.0, duplex=duplex, links=links), clock, lambda a, b, now: now)
        rate = slowest / each if slowest == 4.0 else slowest
        done = traffic.reduce(range(n), 20.0)
        assert done == pytest.approx(2 * (n - 1) * (20.0 / n / rate + latency), rel=1e-12)
        assert traffic.reduce(range(1), 20.0) == 0.0
        assert traffic.reduce((0, 9), 1.0) > done


CYCLES = {
    "latency": (Network(0.25), 0.25, 0.25),
    "one bandwidth": (Network(0.25, 28.0), 2.25, 2.25),
    "slow up": (Network(0.25, 28.0, download=56.0, server=56.0), 2.25, 1.25),
    "slow down": (Network(0.25, 56.0, download=28.0), 1.25, 2.25),
    "a slow server": (Network(0.25, 56.0, server=14.0), 4.25, 4.25),
    "a slow server, sharded": (Network(0.25, 56.0, server=14.0, shards=4), 1.25, 1.25),
    "a slow server, sharded to excess": (Network(0.25, 56.0, server=14.0, shards=16), 1.25, 1.25),
    "half duplex": (Network(0.25, 28.0, duplex="half"), 2.25, 2.25),
    "a far worker": (Network(0.25, 56.0, links=(Link(0, latency=3.0),)), 4.0, 4.0),
    "a far server": (Network(0.25, 56.0, links=(Link(-1, latency=3.0), Link(0, latency=1.0))), 4.0, 4.0),
    "a thin wire": (Network(0.25, 56.0, links=(Link(-1, 0, bandwidth=14.0),)), 4.25, 4.25),
    "halves": (Network(0.25, 28.0, dtype="float32"), 1.25, 1.25),
    "quarters": (Network(0.25, 14.0, dtype="bfloat16"), 1.25, 1.25),
}


@pytest.mark.parametrize("case", CYCLES)
def test_a_visit_takes_as_long_as_its_messages(case: str) -> None:
    """One worker computes, sends a message of 56 bytes to the server, and gets a reply. The times are exact."""
    network, up, down = CYCLES[case]
    run = simulate(ASGD(), network, 1, 6, ob.Fixed(1.0))
    cycle = 1.0 + up + down
    assert [event.seconds for event in run.trace] == [1.0 + up + k * cycle for k in range(6)]
    assert [event.waited for event in run.trace] == [0.0, *5 * [up + down]]
    assert [event.transit for event in run.trace] == [0.0, *5 * [down]]
    assert [event.compute for event in run.trace] == 6 * [1.0]


# ---------------------------------------------------------------- sizes


def size(message: Any, width: int | None = None) -> float:
    """The bytes of a message: those of its tensors, or ``width`` for each floating-point number."""
    if isinstance(message, Tensor):
        return message.numel() * (width if width and message.is_floating_point() else message.element_size())
    return sum(size(part, width) for part in message)


@pytest.mark.parametrize(("dtype", "width"), [(None, None), ("bfloat16", 2)])
@each_method
def test_a_message_has_the_size_of_its_tensors(
    cls: type[ob.Method], dtype: Any, width: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An event counts the bytes that its worker has sent since its last event."""
    sent, count = defaultdict[int, float](float), 0
    reduce = Reductions._complete

    def count_send(self: Any, send: Any, source: int, to: int, message: Any, act: Any, *args: Any) -> None:
        nonlocal count
        if source in self.workers:
            sent[source] += size(message, width)
            count += 1
        send(self, source, to, message, act, *args)

    def count_reduce(self: Any, members: Any, round: Any) -> None:
        nonlocal count
        messages = dict(self.open[members, round].messages)
        reduce(self, members, round)
        if (members, round) not in self.open:
            for worker, message in messages.items():
                sent[worker] += 2 * (len(messages) - 1) / len(messages) * size(message, width)
                count += 1

    def watch(event: ob.Event) -> None:
        assert event.sent == pytest.approx(sent.pop(event.worker, 0.0), rel=1e-12)

    for name in "send", "send_measured":
        monkeypatch.setattr(Transport, name, partialmethod(count_send, getattr(Transport, name)))
    monkeypatch.setattr(Reductions, "_complete", count_reduce)
    run = simulate(stable(cls), Network(0.1, 1e3, dtype=dtype), 3, 75, problem=Bowl(dtype=torch.float32), watch=watch)
    assert count > 5 or not run.trace.column("sent").any()


@each_method
def test_half_the_bytes_are_as_good_as_twice_the_bandwidth(cls: type[ob.Method]) -> None:
    """Messages in float32 instead of float64 cost less, but keep their values."""
    half, fast = (simulate(stable(cls), n) for n in (Network(0.1, 50.0, dtype="float32"), Network(0.1, 100.0)))
    if cls in (ob.methods.Rounded, ob.methods.Compressed):  # their messages have a precision of their own
        assert half.trace.column("sent").equal(fast.trace.column("sent"))
        return
    if cls is ob.methods.SparseLoCo:  # so have these, but the counters in replies change the order of events
        assert half.trace.column("sent").unique().equal(fast.trace.column("sent").unique())
        return
    if cls is ob.AddedMoves:  # its first plans expect messages in the model's own precision
        assert (2 * half.trace.column("sent").unique()).equal(fast.trace.column("sent").unique())
        return
    assert [e._replace(sent=2 * e.sent) for e in half.trace] == list(fast.trace)
    assert torch.equal(half.x, fast.x)


def test_messages_have_the_size_of_the_model_that_a_problem_stands_for() -> None:
    """A vector counts as 1,000,000 float32 numbers, and a single number as itself."""
    problem, wide = ob.tasks.TimeOnly(1_000_000), Network(0.1, 1e6)
    for method, network, expected in (
        (ASGD(), wide, 4e6),
        (ASGD(), replace(wide, dtype="bfloat16"), 2e6),
        (ASGD(), replace(wide, dtype="float64"), 8e6),
        (PushGossip(), wide, 4e6),
        (SGP(), wide, 4e6 + 8),
        (AllReduce(), wide, 4e6),
        (DPSGD(), wide, 8e6),
    ):
        run = simulate(method, network, 4 if method == DPSGD() else 2, 40, problem=problem)
        assert run.trace[-1].sent == expected
    assert simulate(ASGD(), wide, 2, 40, problem=problem).summary()["megabytes"] == 40 * 4


# ---------------------------------------------------------------- waiting


@pytest.mark.parametrize("cls", [c for c in METHODS if issubclass(c, PushGossipMethod)], ids=lambda c: c.__name__)
def test_peers_that_push_wait_for_no_transfer(cls: type[ob.Method]) -> None:
    """On a slow network, gradients are taken at the same times as on a free one."""
    free, slow = (simulate(stable(cls), network, 4, 100) for network in (Network(), Network(30.0, 1.0, duplex="half")))
    assert slow.trace.column("seconds").equal(free.trace.column("seconds"))
    assert slow.trace.column("waited").abs().max() == 0
    assert not torch.equal(slow.x, free.x)


LATE = [c for c in METHODS if issubclass(c, RoundGossipMethod) and c.overlaps]


@pytest.mark.parametrize("cls", LATE, ids=lambda c: c.__name__)
def test_overlapping_methods_wait_only_for_transfers_longer_than_a_gradient(cls: type[ob.Method]) -> None:
    """They wait for the difference."""
    for seconds in (0.25, 0.75, 1.0, 1.5, 3.0):
        run = simulate(stable(cls), Network(seconds), 4, 80, ob.Fixed(1.0))
        late = run.trace.column("waited")[8:]  # in the first two rounds, no message is due yet
        assert late.equal(torch.full_like(late, max(0.0, seconds - 1)))
        assert run.seconds == 20 + 18 * max(0.0, seconds - 1)
    assert LATE


@pytest.mark.parametrize("method", [SGP(), DPSGD(), AllReduce(), ADPSGD(), ASGD()], ids=lambda m: m.name)
def test_other_methods_wait_for_the_whole_transfer(method: ob.Method) -> None:
    """Two workers of equal speed. A simultaneous exchange takes one transfer, and a visit or an all-reduce takes two.
    In AD-PSGD the gradient of 1 s is computed during the visit."""
    transfer = 0.5 + 56 / 64
    run = simulate(method, Network(0.5, 64.0), 2, 40, ob.Fixed(1.0))
    waited = run.trace.column("waited")[2:]
    expected = {SGP(): 0.5 + 64 / 64, DPSGD(): transfer, AllReduce(): 2 * (0.5 + 28 / 64)}
    if method in expected:
        assert waited.equal(torch.full_like(waited, expected[method]))
    else:
        hidden = 1.0 if isinstance(method, ADPSGD) else 0.0
        assert waited.min() >= 2 * transfer - hidden
        assert waited.max() <= 3 * transfer - hidden


@pytest.mark.parametrize("method", [ADPSGD(), PullGossip()], ids=lambda m: m.name)
def test_a_visit_costs_only_the_time_by_which_it_outlasts_the_gradient(method: ob.Method) -> None:
    """Each of 4 workers takes 10 gradients of 1 s. If a visit takes less than that, the run takes 10 s. If gradients
    and visits took turns, it would take 17.2 s."""
    run = simulate(method, Network(0.4), 4, 40, ob.Fixed(1.0))
    assert run.seconds == pytest.approx(10.0, rel=1e-12)
    assert run.trace.column("waited").abs().max() < 1e-9
    run = simulate(method, Network(0.8), 4, 40, ob.Fixed(1.0))
    assert run.seconds == pytest.approx(16.0, rel=1e-12)
    assert run.trace.column("waited")[4:].tolist() == pytest.approx([0.6] * 36)
    assert run.trace.column("compute").tolist() == [1.0] * 40


def test_pull_gossip_without_overlap_waits_for_each_visit() -> None:
    run = simulate(PullGossip(overlaps=False), Network(0.4), 4, 40, ob.Fixed(1.0))
    assert run.trace.column("waited")[4:].tolist() == pytest.approx([0.8] * 36)


@pytest.mark.parametrize("latency", [0.4, 0.8])
def test_a_crash_during_a_visit_loses_the_gradient(latency: float) -> None:
    """Even if it was computed and only the answer was missing. The run still reaches its number of gradients."""
    events = (Crash(1, 2.1), Crash(2, 5.7), Join(1, 6.1))
    run = simulate(ADPSGD(), Network(latency), 4, 40, ob.Fixed(1.0), events=events)
    assert len(run.trace) == 40
    assert [i.lost for i in run.trace.incidents if i.what == "crashed"] == [1, 1]


# ---------------------------------------------------------------- newcomers


@each_method
def test_a_newcomer_waits_for_the_models_transfer(cls: type[ob.Method]) -> None:
    """The model costs latency and bandwidth like any message. The first workers have it from the start."""
    network = Network(0.25, 14.0)
    run = simulate(stable(cls), network, 2, 80, ob.Fixed(1.0), events=(Join(5, 3.5),))
    first = {worker: min((e for e in run.trace if e.worker == worker), key=lambda e: e.step) for worker in (0, 1, 5)}
    assert first[0].waited == first[1].waited == 0
    size = 24 if cls is ob.methods.SparseLoCo else 56  # it gets the changes of the first model: three counters so far
    assert first[5].waited >= 0.25 + size / 14
    free = simulate(stable(cls), Network(), 2, 80, ob.Fixed(1.0), events=(Join(5, 3.5),))
    assert next(e for e in free.trace if e.worker == 5).waited == 0


def test_a_newcomers_model_comes_from_the_server_or_from_a_peer() -> None:
    """It joins after 3.5 s, gets the model 4.25 s later, and computes for 100 s. Its message to the server takes
    another 4.25 s. The times are exact."""
    run = simulate(ASGD(), Network(0.25, server=14.0), 1, 30, ob.Fixed(100.0), events=(Join(5, 3.5),))
    assert run.trace[0].worker == 0
    event = next(e for e in run.trace if e.worker == 5)
    assert (event.waited, event.seconds) == (4.25, 3.5 + 4.25 + 100 + 4.25)
    run = simulate(PushGossip(), Network(0.25, 14.0), 2, 30, ob.Fixed(100.0), events=(Join(5, 3.5),))
    event = next(e for e in run.trace if e.worker == 5)
    assert (event.waited, event.seconds) == (4.25, 3.5 + 4.25 + 100)
    assert next(e for e in run.trace if e.worker == 0).sent == 56


# ---------------------------------------------------------------- throughput


TASK = ob.tasks.TimeOnly(1_000_000)
C, L, S, B = 0.1, 50e-6, 4e6, 10e9 / 8  # seconds per gradient, seconds one way, bytes of a message, bytes per second
NET = Network(L, B)
HALF = replace(NET, duplex="half")
GRAPH = ob.OnePeerExponential()


@dataclass(frozen=True)
class Form:
    """A method on a network, and its gradients per second with n workers in closed form."""

    method: ob.Method
    network: Network
    rate: Callable[[int], float]
    max_workers: int = 256


def server(cap: float) -> Callable[[int], float]:
    return lambda n: min(n / (C + 2 * L + 2 * S / B), cap)


def ring(times: float) -> Callable[[int], float]:
    return lambda n: n / (C + 2 * (n - 1) / n * times * S / B + 2 * (n - 1) * L)


def hidden(n: int) -> float:
    return n / C


FORMS = {
    "server": Form(ASGD(), NET, server(B / S), 1024),
    "server, half duplex": Form(ASGD(), HALF, server(B / (2 * S)), 1024),
    "server, 4 shards": Form(ASGD(), replace(NET, shards=4), server(4 * B / S), 1024),
    "server, 4 shards, half duplex": Form(ASGD(), replace(HALF, shards=4), server(4 * B / (2 * S))),
    "server, half the bytes": Form(
        ASGD(), replace(NET, dtype="float16"), lambda n: min(n / (C + 2 * L + S / B), 2 * B / S)
    ),
    "all-reduce": Form(AllReduce(), NET, ring(1), 1024),
    "all-reduce, half duplex": Form(AllReduce(), HALF, ring(2)),
    "SGP": Form(SGP(topology=GRAPH), NET, lambda n: n / (C + (n > 1) * (L + S / B)), 1024),
    "SGP, half duplex": Form(SGP(topology=GRAPH), HALF, lambda n: n / (C + (n > 1) * 2 * S / B)),
    "D-PSGD on a ring": Form(DPSGD(), NET, lambda n: n / (C + (n > 1) * (L + 2 * S / B))),
    "overlap SGP": Form(OSGP(topology=GRAPH), NET, hidden),
    "push gossip": Form(PushGossip(topology=GRAPH), NET, hidden, 1024),
}


@pytest.mark.parametrize("name", FORMS)
def test_throughput_agrees_with_the_closed_form(name: str) -> None:
    """Within 5 %, for 1 to 1,024 workers: gradients per second over the second half of a run."""
    form = FORMS[name]
    for n in (n for n in (1, 4, 32, 256, 1024) if n <= form.max_workers):
        half = max(2 if isinstance(form.method, ob.ServerMethod) else 1, 200 // n) * n
        cluster = ob.Cluster(n, ob.Fixed(C), network=form.network)
        trace = ob.simulate(form.method, TASK, cluster, gradients=2 * half).trace
        measured = half / (trace[-1].seconds - trace[half - 1].seconds)
        assert measured == pytest.approx(form.rate(n), rel=0.05), f"{n} workers"


def test_the_card_of_a_server_limits_its_throughput() -> None:
    """256 workers compute gradients far faster than the server can receive them. Twice the bandwidth, or a second
    machine, doubles the throughput."""
    rates = {
        network: 512 / (trace[-1].seconds - trace[511].seconds)
        for network in (HALF, NET, replace(NET, server=2 * B), replace(NET, shards=2))
        for trace in [ob.simulate(ASGD(), TASK, ob.Cluster(256, ob.Fixed(C), network=network), gradients=1024).trace]
    }
    half, full, fast, sharded = rates.values()
    assert full == pytest.approx(2 * half, rel=0.03)
    assert fast == pytest.approx(2 * full, rel=0.01)
    assert sharded == fast


@pytest.mark.parametrize("method", [DPSGD(), DPSGD(topology=Exponential()), ADPSGD(), SGP()], ids=repr)
def test_the_bandwidth_estimated_from_a_trace_is_that_of_single_messages(method: ob.Method) -> None:
    """Even if peers send several messages between two gradients."""
    cluster = ob.Cluster(8, ob.Gamma(0.25, 0.1), network=Network(1e-3, 125e6))
    trace = ob.simulate(method, TASK, cluster, gradients=800).trace
    estimate = ob.Cluster.from_trace(trace).network
    assert estimate.bandwidth == pytest.approx(125e6, rel=1e-3)
    assert estimate == Network(1e-3, estimate.bandwidth)


# ---------------------------------------------------------------- bad input


BAD: dict[str, tuple[Callable[[], Any], str]] = {
    "no bandwidth": (lambda: Network(bandwidth=0.0), r"Network\.bandwidth = 0\.0: must be above 0 bytes"),
    "negative bandwidth": (lambda: Network(bandwidth=-1e6), r"Network\.bandwidth = -1000000\.0: must be above 0"),
    "nan bandwidth": (lambda: Network(bandwidth=math.nan), r"Network\.bandwidth = nan: must be above 0"),
    "None as bandwidth": (lambda: Network(bandwidth=None), r"Network\.bandwidth = None: must be above 0"),  # type: ignore[arg-type]
    "no download": (lambda: Network(download=0.0), r"Network\.download = 0\.0: must be above 0"),
    "nan download": (lambda: Network(download=math.nan), r"Network\.download = nan: must be above 0"),
    "negative server": (lambda: Network(server=-1.0), r"Network\.server = -1\.0: must be above 0"),
    "negative latency": (lambda: Network(-1e-3), r"Network\.latency = -0\.001: must be finite and at least 0"),
    "nan latency": (lambda: Network(math.nan), r"Network\.latency = nan: must be finite"),
    "endless latency": (lambda: Network(math.inf), r"Network\.latency = inf: must be finite"),
    "no shards": (lambda: Network(shards=0), r"Network\.shards = 0: must be a whole number, at least 1"),
    "half a shard": (lambda: Network(shards=0.5), r"Network\.shards = 0\.5: must be a whole"),  # type: ignore[arg-type]
    "unknown duplex": (lambda: Network(duplex="simplex"), r"Network\.duplex = 'simplex': must be 'full' or 'half'"),  # type: ignore[arg-type]
    "unknown dtype": (lambda: Network(dtype="int8"), r"Network\.dtype = 'int8': must be one of .*'bfloat16'"),  # type: ignore[arg-type]
    "a link alone": (lambda: Network(links=Link(0)), r"Network\.links = Link\(.*: must be a tuple of links such as"),  # type: ignore[arg-type]
    "no link": (lambda: Network(links=(0, 1)), r"Network\.links = \(0, 1\): must be a tuple of links such as"),  # type: ignore[arg-type]
    "a link twice": (lambda: Network(links=(Link(0, 1), Link(0, 1, 2.0))), r"Network\.links = .*leave one out"),
    "the other way round": (lambda: Network(links=(Link(0, 1), Link(1, 0))), r"Network\.links = .*leave one out"),
    "all links twice": (lambda: Network(links=(Link(3), Link(3))), r"Network\.links = .*join the same nodes: leave"),
    "a link to itself": (lambda: Link(2, 2), r"Link\.other = 2: a link joins two nodes; None means all others"),
    "a link with no bandwidth": (lambda: Link(2, bandwidth=0.0), r"Link\.bandwidth = 0\.0: must be above 0"),
    "a link with nan bandwidth": (lambda: Link(2, bandwidth=math.nan), r"Link\.bandwidth = nan: must be above 0"),
    "a link with negative latency": (lambda: Link(2, latency=-1.0), r"Link\.latency = -1\.0: must be finite and at"),
    "a link with nan latency": (lambda: Link(2, latency=math.nan), r"Link\.latency = nan: must be finite"),
    "a link from nowhere": (
        lambda: ob.Cluster(4, network=Network(links=(Link(7, 1),))),
        r"Network\.links = Link\(node=7, .*: there is no node 7: workers are 0 to 3, the server is -1",
    ),
    "a link to nowhere": (
        lambda: ob.Cluster(2, events=(Join(5, 1.0),), network=Network(links=(Link(5, 1), Link(1, -2)))),
        r"Network\.links = Link\(node=1, other=-2, .*: there is no node -2: workers are 0, 1, 5, the server is -1",
    ),
    "no network": (lambda: ob.Cluster(network=1e9), r"Cluster\.network = 1000000000\.0: must be a Network such as"),  # type: ignore[arg-type]
}


@pytest.mark.parametrize("case", BAD)
def test_invalid_networks_are_refused(case: str) -> None:
    """The message names the field, its value and the cure."""
    build, message = BAD[case]
    with pytest.raises(ValueError, match=f"^{message}"):
        build()


def test_a_network_can_be_read_from_its_repr_and_hashed() -> None:
    network = replace(COSTLY, dtype="bfloat16", shards=3)
    assert read(repr(network)) == network
    assert hash(network) == hash(read(repr(network)))
