"""Simulated faults: stragglers, partitions, crashes and lost messages.

Every method survives them, and the trace records what is lost. A fault depends only on the seed, the worker and the
step.
"""

import json
import math
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from itertools import islice, pairwise
from pathlib import Path
from typing import Any

import pytest
import torch

import offbeat as ob
from offbeat import Crash, Crashes, Join, Loss, Network, Partition, Straggler
from offbeat.core.gossip import PushGossipMethod, RoundGossipMethod
from offbeat.core.loops import SERVER
from offbeat.core.lr import with_lr
from offbeat.methods import ASGD, EASGD, AllReduce, PushGossip
from offbeat.names import read
from offbeat.simulator.network import NetworkTraffic
from offbeat.simulator.simulation import Simulation
from tests.support.bowl import Bowl
from tests.support.cases import matrix_except_every, matrix_pairs

pytestmark = [pytest.mark.quick, pytest.mark.sweep]

BOWL = Bowl()
SPEED = ob.Gamma(cv=0.4, machine_cv=0.3)
NET = Network(0.2, 200.0, duplex="half")  # a message of a bowl has 56 bytes
METHODS = ob.methods.all_methods()
SERVERS = [cls for cls in METHODS if issubclass(cls, ob.ServerMethod)]
ONE_WAY = [cls for cls in METHODS if issubclass(cls, RoundGossipMethod | PushGossipMethod)]
each_method = pytest.mark.parametrize("cls", matrix_except_every(4, METHODS), ids=lambda cls: cls.__name__)


@cache
def stable(cls: type[ob.Method]) -> ob.Method:
    """The method with its defaults, and a learning rate at which no method diverges."""
    short = {"period": 4, "overtime": 0} if cls is ob.methods.SparseLoCo else {}  # else a run has hardly an exchange
    busy = {"use_all": True} if cls is ob.AddedMoves else {}  # else workers stand by on these slow links
    return with_lr(cls(**short, **busy), 0.01)


@cache
def simulate(
    method: ob.Method, *faults: ob.Fault, gradients: int = 48, workers: int = 4, network: Network = NET, **more: Any
) -> ob.Run:
    cluster = ob.Cluster(workers, more.pop("speed", SPEED), more.pop("events", ()), network, faults)
    return ob.simulate(method, BOWL, cluster, gradients=gradients, **more)


def equal(a: ob.Run, b: ob.Run) -> bool:
    """Whether two runs are equal to the bit, except for the headers of their traces."""
    notes = (a.trace.incidents, a.trace.evaluations) == (b.trace.incidents, b.trace.evaluations)
    return list(a.trace) == list(b.trace) and notes and torch.equal(a.x, b.x) and a.seconds == b.seconds


# ---------------------------------------------------------------- every method survives all faults


FAULTS: dict[str, tuple[ob.Fault, ...]] = {
    "straggler": (Straggler(1, 6.0, start=2.0, end=9.0),),
    "partition": (Partition((0, 2), start=3.0, end=8.5),),
    "crashes": (Crashes(0.1, 4.0),),
    "loss": (Loss(0.1),),
}
FAULTS["all at once"] = tuple(fault for faults in FAULTS.values() for fault in faults)
FAULTS["all, and often"] = (
    Straggler(0, 3.0),
    Straggler(1, 30.0, start=1.0, end=4.0),
    Straggler(1, 0.5, start=4.0),
    Partition((1, SERVER), start=0.0, end=3.0),
    Partition((2, 3), start=3.0, end=6.0),
    Crashes(0.5, 2.5),
    Loss(0.3),
)


@pytest.mark.parametrize(("cls", "name"), matrix_pairs(METHODS, FAULTS, every=3))
@pytest.mark.further
def test_a_run_survives_faults(cls: type[ob.Method], name: str) -> None:
    """It takes all its gradients, in order of time and on different minibatches, stays finite and can be repeated."""
    run, again = simulate(stable(cls), *FAULTS[name]), simulate.__wrapped__(stable(cls), *FAULTS[name])
    assert run.trace == again.trace
    assert equal(run, again)
    assert len(run.trace) == 48
    assert bool(torch.isfinite(run.x).all())
    seconds = run.trace.column("seconds").tolist()
    assert seconds == sorted(seconds)
    taken = [(event.worker, event.step) for event in run.trace]
    assert len(set(taken)) == 48


@each_method
def test_faults_change_a_run(cls: type[ob.Method]) -> None:
    """Each kind of fault does, and another seed gives other incidents."""
    plain = simulate(stable(cls))
    for name in ("straggler", "crashes", *(("loss",) if cls in ONE_WAY else ())):
        run = simulate(stable(cls), *FAULTS[name])
        assert not equal(run, plain)
        if name != "straggler":
            assert simulate(stable(cls), *FAULTS[name], seed=1).trace.incidents != run.trace.incidents


@each_method
def test_methods_learn_although_workers_crash_and_join_again(cls: type[ob.Method]) -> None:
    """With a crash per 200 gradients and a downtime of 10 s. Workers take gradients after they have joined again."""
    run = ob.simulate(
        with_lr(cls(), 0.02),
        quadratic := ob.tasks.Quadratic(),
        ob.Cluster(4, SPEED, network=Network(1e-3, 1e6), faults=(Crashes(1 / 200, 10.0),)),
        gradients=300,
        seed=1,
    )
    assert run.figures["loss"] < 0.5 * quadratic.evaluate(quadratic.x0())["loss"]
    assert run.summary()["crashes"] >= 2
    returned = {incident.worker for incident in run.trace.incidents if incident.what == "joined"}
    assert returned
    for worker in returned:
        joined_at = next(i.seconds for i in run.trace.incidents if i.worker == worker and i.what == "joined")
        assert any(event.worker == worker and event.seconds > joined_at for event in run.trace)


# ---------------------------------------------------------------- the trace records what is lost


@each_method
def test_the_summary_counts_the_incidents_of_the_trace(cls: type[ob.Method], tmp_path: Path) -> None:
    """Also after the trace was written to a file. Each gradient that was begun was either taken or lost."""
    sim = Simulation(stable(cls), BOWL, ob.Cluster(4, SPEED, network=NET, faults=FAULTS["all, and often"]), 100, seed=1)
    run = sim.run()
    run.trace.write(tmp_path / "trace")
    figures = run.summary()
    for incidents in (run.trace.incidents, ob.Trace.read(tmp_path / "trace").incidents):
        crashes = [incident for incident in incidents if incident.what == "crashed"]
        assert figures["crashes"] == len(crashes) > 0
        assert figures["lost_gradients"] == sum(incident.lost for incident in crashes) >= len(crashes)
        assert figures["undone_gradients"] == sum(incident.undone for incident in crashes)
        assert figures["lost_messages"] == sum(incident.what == "lost message" for incident in incidents)
        assert {incident.what for incident in incidents} <= {"crashed", "joined", "lost message"}
    last = dict(sim.steps) | {name: worker.steps for name, worker in sim.workers.items()}
    assert sum(last.values()) == 100 + figures["lost_gradients"]
    assert (figures["lost_messages"] > 0) == (cls in ONE_WAY)


@each_method
def test_a_crashed_worker_delivers_nothing_until_it_joins_again(cls: type[ob.Method]) -> None:
    """It joins again exactly after its downtime."""
    run = simulate(stable(cls), Crashes(0.1, 3.25), gradients=100)
    away = defaultdict(list)
    for incident in run.trace.incidents:
        away[incident.worker].append((incident.what, incident.seconds))
    assert away
    for worker, notes in away.items():
        assert [what for what, _ in notes] == (["crashed", "joined"] * len(notes))[: len(notes)]
        for (what, begin), (_, end) in pairwise(notes):
            if what == "crashed":
                assert end == begin + 3.25
                assert not any(e.worker == worker and begin <= e.seconds <= end for e in run.trace)


def test_undone_gradients_are_those_since_the_last_visit_to_the_server() -> None:
    """The workers visit the server after every 4 gradients."""
    run = simulate(EASGD(0.01), Crashes(0.1, 3.0), gradients=200, network=Network())
    taken: dict[int, int] = defaultdict(int)
    undone = []
    notes = sorted(
        [(e.seconds, 0, e.worker) for e in run.trace] + [(i.seconds, 1, i.worker) for i in run.trace.incidents]
    )
    for _, crashed, worker in notes:
        if crashed:
            undone.append(taken[worker] % 4)
        taken[worker] = 0 if crashed else taken[worker] + 1
    crashes = [i for i in run.trace.incidents if i.what == "crashed"]
    joins = [i for i in run.trace.incidents if i.what == "joined"]
    assert len(crashes) > 10
    assert sum(undone) == sum(i.undone for i in crashes) == run.summary()["undone_gradients"] > 0
    assert not any(i.undone or i.lost for i in joins)


@pytest.mark.parametrize("cls", [c for c in SERVERS if not c.gated], ids=lambda c: c.__name__)
def test_the_message_of_a_worker_that_has_crashed_is_dropped(cls: type[ob.Method]) -> None:
    """A crash while the message is under way has the same result as a crash before it was sent."""
    network, speed = Network(0.5), ob.Fixed((1.0, 1.3, 0.9))
    whole = simulate(stable(cls), network=network, speed=speed, workers=3)
    visit = next(e for e in whole.trace if e.worker == 1 and e.sent and e.seconds > 9)
    before, under_way, after = (
        simulate(stable(cls), network=network, speed=speed, workers=3, events=(Crash(1, visit.seconds - early),))
        for early in (0.7, 0.2, -0.2)
    )
    assert torch.equal(before.x, under_way.x)
    assert list(before.trace) == list(under_way.trace)
    assert [i._replace(seconds=0.0) for i in before.trace.incidents] == [
        i._replace(seconds=0.0) for i in under_way.trace.incidents
    ]
    assert under_way.trace.incidents[0].lost == 1
    assert visit.step not in [e.step for e in under_way.trace if e.worker == 1]
    assert visit.step in [e.step for e in after.trace if e.worker == 1]
    assert after.trace.incidents[0].lost == 0


# ---------------------------------------------------------------- stragglers


@each_method
def test_a_straggler_is_slower_by_its_factor_within_its_window_only(cls: type[ob.Method]) -> None:
    """A gradient that begins in the window takes exactly ``factor`` times as long as without the fault."""
    slow = (
        Straggler(1, 4.0, start=3.111, end=11.111),
        Straggler(1, 0.25, start=11.111, end=15.5),
        Straggler(2, 7.0, start=5.0),
    )
    run = simulate(stable(cls), *slow, gradients=100, network=Network())
    times = [list(islice(SPEED.stream(0, worker), 100)) for worker in range(4)]
    seen = set()
    for event in run.trace:
        begin, factor = event.seconds - event.compute, 1.0
        for fault in slow:
            if fault.worker == event.worker and fault.start <= begin < fault.end:
                factor = fault.factor
        assert event.compute == times[event.worker][event.step] * factor
        seen.add((event.worker, factor))
    assert {(1, 1.0), (1, 4.0), (2, 1.0), (2, 7.0)} <= seen
    assert {factor for worker, factor in seen if worker in (0, 3)} == {1.0}


def test_a_straggler_delays_others_only_if_they_wait_for_it() -> None:
    """The workers of all-reduce wait for it, and those of asynchronous SGD do not."""
    late = Straggler(2, 4.0, start=10.0, end=30.0)
    seconds = {}
    for method in (AllReduce(), ASGD()):
        run = simulate(method, late, gradients=160, network=Network(), speed=ob.Fixed(1.0))
        seconds[method] = run.seconds
        others = [event for event in run.trace if event.worker == 0]
        if method == ASGD():
            assert [event.seconds for event in others] == [1.0 + k for k in range(len(others))]
    assert seconds[AllReduce()] == 40 + 5 * 3
    assert seconds[ASGD()] == 44


# ---------------------------------------------------------------- partitions


@dataclass
class Crossing:
    """A message between two nodes, or an all-reduce of several, which are ``ends``."""

    ends: tuple[int, ...]
    sent: float
    arrived: float


def recorded_crossings(
    method: ob.Method, monkeypatch: pytest.MonkeyPatch, *faults: ob.Fault, **more: Any
) -> list[Crossing]:
    """All messages between nodes, and all all-reduces, in a run."""
    seen: list[Crossing] = []
    send, reduce = NetworkTraffic.send, NetworkTraffic.reduce

    def recorded_send(self: NetworkTraffic, source: int, to: int, size: float, act: Any, *args: Any) -> None:
        if getattr(act, "watched", False) or getattr(act, "__func__", None) is recorded_send:
            send(self, source, to, size, act, *args)
            return
        sent = self.clock.now

        def arrive(*args: Any) -> None:
            seen.append(Crossing((source, to), sent, self.clock.now))
            act(*args)

        arrive.watched = True  # type: ignore[attr-defined]
        send(self, source, to, size, arrive, *args)

    def recorded_reduce(self: NetworkTraffic, members: Any, size: float) -> float:
        done = reduce(self, members, size)
        seen.append(Crossing(tuple(members), self.clock.now, done))
        return done

    with monkeypatch.context() as patch:
        patch.setattr(NetworkTraffic, "send", recorded_send)
        patch.setattr(NetworkTraffic, "reduce", recorded_reduce)
        simulate(method, *faults, **more)
    return seen


@pytest.mark.parametrize("network", [Network(), Network(1.7, 200.0, duplex="half")], ids=["free", "costly"])
@each_method
def test_nothing_crosses_a_partition_until_it_ends(
    cls: type[ob.Method], network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Messages that were sent before or during the partition arrive after it."""
    parts = Partition((0, 2), start=4.111, end=9.222), Partition((0, 3, SERVER), start=9.222, end=14.333)
    crossings = recorded_crossings(stable(cls), monkeypatch, *parts, gradients=120, network=network)
    late = after = 0
    for crossing in crossings:
        for part in parts:
            if len({end in part.nodes for end in crossing.ends}) == 2:
                assert not part.start <= crossing.arrived < part.end
                late += crossing.sent < part.end <= crossing.arrived
                after += crossing.sent >= parts[-1].end
    assert (late and after) or not crossings
    assert crossings or not simulate(stable(cls)).trace.column("sent").any()


def test_a_partition_delays_messages_and_loses_none() -> None:
    """Worker 1 is cut off from the server. Its message of 4 s arrives at the end, and that of worker 0 at once."""
    run = simulate(ASGD(), Partition((1,), start=3.5, end=8.25), workers=2, network=Network(), speed=ob.Fixed(1.0))
    assert [e.seconds for e in run.trace if e.worker == 1][:6] == [1.0, 2.0, 3.0, 8.25, 9.25, 10.25]
    assert [e.seconds for e in run.trace if e.worker == 0][:6] == [1.0, 2.0, 3.0, 4.0, 5.0, 6.0]
    assert run.trace.incidents == []
    run = simulate(ASGD(), Partition((1,), start=3.6, end=8.25), workers=2, network=Network(0.75), speed=ob.Fixed(1.0))
    # the second message of worker 1 was sent before the partition
    assert [e.seconds for e in run.trace if e.worker == 1][:3] == [1.75, 8.25, 8.25 + 2.5]
    assert [e.seconds for e in run.trace if e.worker == 0][:3] == [1.75, 4.25, 6.75]


def test_a_newcomers_model_waits_for_the_end_of_a_partition() -> None:
    parts, events = Partition((9,), start=1.0, end=20.5), (Join(9, 2.5),)
    run = simulate(ASGD(), parts, workers=2, network=Network(), speed=ob.Fixed(1.0), events=events)
    assert next(e.seconds for e in run.trace if e.worker == 9) == 21.5


# ---------------------------------------------------------------- lost messages


@each_method
def test_only_one_way_messages_are_lost(cls: type[ob.Method]) -> None:
    """Messages with an answer are repeated until it arrives, so other methods have the same result to the bit."""
    lossy, whole = simulate(stable(cls), *FAULTS["loss"]), simulate(stable(cls))
    assert (lossy.summary()["lost_messages"] > 0) == (cls in ONE_WAY)
    assert equal(lossy, whole) == (cls not in ONE_WAY)


@pytest.mark.further
def test_messages_are_lost_at_the_given_rate() -> None:
    for rate in (0.05, 0.3):
        run = simulate(PushGossip(), Loss(rate), gradients=1000)
        assert run.summary()["lost_messages"] == pytest.approx(1000 * rate, abs=4 * (1000 * rate * (1 - rate)) ** 0.5)


@dataclass(frozen=True)
class FaultsAtSteps(ob.Fault):
    """A fault defined by a user: messages are lost and workers crash at given steps."""

    lost: tuple[tuple[int, int], ...] = ()
    crashed: tuple[tuple[int, int], ...] = ()

    def loses(self, seed: int, source: int, to: int, step: int) -> bool:
        return (source, step) in self.lost

    def crash(self, seed: int, worker: int, step: int) -> tuple[float, float] | None:
        return (0.5, 2.0) if (worker, step) in self.crashed else None


def test_faults_and_the_trace_count_the_same_steps() -> None:
    """A message belongs to the gradient after which it is sent, and a crash to the gradient that is lost."""
    fault = FaultsAtSteps(lost=((0, 3), (1, 0)), crashed=((2, 4),))
    run = simulate(PushGossip(), fault, workers=3, network=Network(), speed=ob.Fixed(1.0))
    lost = [(i.seconds, i.worker) for i in run.trace.incidents if i.what == "lost message"]
    assert lost == [(1.0, 1), (4.0, 0)]
    assert [e.step for e in run.trace if e.worker == 2][:6] == [0, 1, 2, 3, 5, 6]
    assert [(i.what, i.seconds) for i in run.trace.incidents if i.worker == 2] == [("crashed", 4.5), ("joined", 6.5)]


# ---------------------------------------------------------------- faults without effect


HARMLESS: tuple[tuple[ob.Fault, ...], ...] = (
    (ob.Fault(), Crashes(0.0), Loss(0.0), Straggler(1, 1.0), Partition((2,), start=1e6, end=1e7)),
    (Straggler(1, 9.0, start=1e6), Partition((-1, 0, 1, 2, 3), end=1e6)),
)
"""Faults with rate 0 or factor 1, after the end of the run, or that separate no nodes."""


@each_method
def test_faults_without_effect_change_no_bit(cls: type[ob.Method]) -> None:
    plain = simulate(stable(cls))
    for faults in HARMLESS:
        assert equal(simulate(stable(cls), *faults), plain)


# ---------------------------------------------------------------- a fault depends only on seed, worker and step


def missing_steps(run: ob.Run) -> dict[int, tuple[int, set[int]]]:
    """For each worker its last step, and the earlier steps without a gradient, in which it has crashed."""
    steps = defaultdict(set)
    for event in run.trace:
        steps[event.worker].add(event.step)
    return {worker: (max(taken), set(range(max(taken))) - taken) for worker, taken in steps.items()}


def steps_in_an_exchange(cls: type[ob.Method]) -> int:
    """The most steps that a worker takes while its message is under way. If it crashes in one of them, the trace also
    lacks the last gradient of the message."""
    return cls().late + cls().overtime if issubclass(cls, ob.ServerMethod) else 0


@each_method
def test_crashes_are_a_function_of_seed_worker_and_step(cls: type[ob.Method]) -> None:
    """A run has exactly the crashes that the fault returns, whatever other faults there are."""
    crashes, exchange = Crashes(0.1, 2.0), steps_in_an_exchange(cls)
    others = [(), (Straggler(1, 5.0), Partition((0,), end=9.0), Loss(0.2))]
    patterns, method = set(), stable(cls)
    if cls is ob.AddedMoves:  # else its plan says how many steps an exchange has
        method = replace(method, overlap=False)
    for seed in (0, 1):
        for faults in others:
            run = simulate(method, crashes, *faults, seed=seed)
            for worker, (last, missing) in missing_steps(run).items():
                crashed = {step for step in range(last) if crashes.crash(seed, worker, step)}
                unserved = {step - 1 - k for step in crashed for k in range(exchange)}
                assert crashed <= missing <= crashed | unserved
                assert len(missing) <= 2 * len(crashed)
                patterns.add((seed, worker, frozenset(step for step in range(10) if crashes.crash(seed, worker, step))))
    assert len({steps for *_, steps in patterns}) > 3


def test_draws_can_be_repeated_and_have_the_given_rate() -> None:
    """Crashes are spread evenly over a gradient. Another seed, worker or step gives an independent draw."""
    crashes, loss = Crashes(0.25, 3.0), Loss(0.25)
    drawn = [crashes.crash(seed, worker, step) for seed in range(5) for worker in range(20) for step in range(100)]
    assert drawn == [
        replace(crashes).crash(seed, worker, step) for seed in range(5) for worker in range(20) for step in range(100)
    ]
    parts = [part for part, downtime in filter(None, drawn) if downtime == 3.0]
    assert len(parts) == pytest.approx(2500, abs=4 * (10000 * 0.25 * 0.75) ** 0.5)
    assert all(0 <= part < 1 for part in parts)
    assert sum(parts) / len(parts) == pytest.approx(0.5, abs=4 * (1 / 12 / len(parts)) ** 0.5)
    nodes, steps = range(5), range(80)
    lost = {(s, a, b, k): loss.loses(s, a, b, k) for s in nodes for a in nodes for b in nodes for k in steps}
    assert sum(lost.values()) == pytest.approx(2500, abs=4 * (10000 * 0.25 * 0.75) ** 0.5)
    for shift in ((1, 0, 0, 0), (0, 1, 0, 0), (0, 0, 1, 0), (0, 0, 0, 1)):  # each part of the key must matter
        pairs = [(key, tuple(a + b for a, b in zip(key, shift, strict=True))) for key in lost]
        differ = [lost[key] != lost[other] for key, other in pairs if other in lost]
        assert sum(differ) == pytest.approx(0.375 * len(differ), rel=0.1)
    assert any(bool(crashes.crash(0, w, k)) != loss.loses(0, w, w, k) for w in range(4) for k in range(9))


def test_a_higher_rate_has_the_crashes_of_a_lower_one_and_more() -> None:
    few, many = ({k for k in range(500) if Crashes(rate).crash(3, 1, k)} for rate in (0.05, 0.2))
    assert few < many


@each_method
def test_the_faults_of_one_worker_do_not_change_those_of_others(cls: type[ob.Method]) -> None:
    """Without the fault of worker 1 the other workers take the same times, and crash in the same gradients."""
    slow, crashes = Straggler(2, 3.0), Crashes(0.1, 2.0)
    both = simulate(stable(cls), Straggler(1, 6.0), slow, crashes)
    one = simulate(stable(cls), slow, crashes)
    for worker in (0, 2, 3):
        a, b = ({e.step: e.compute for e in run.trace if e.worker == worker} for run in (both, one))
        common = min(max(a), max(b))
        assert all(a[k] == b[k] for k in a.keys() & b.keys())
        for k in a.keys() ^ b.keys():  # whether a message arrives before a crash depends on the others' traffic
            assert k > common or any(crashes.crash(0, worker, k + 1 + j) for j in range(steps_in_an_exchange(cls)))


# ---------------------------------------------------------------- bad input


def cluster_with(*faults: Any, **more: Any) -> Callable[[], Any]:
    return lambda: ob.Cluster(4, faults=faults, **more)


BAD_FAULTS: dict[str, tuple[Callable[[], Any], str]] = {
    "overlapping stragglers": (
        cluster_with(Straggler(1, end=9.0), Straggler(1, 2.0, start=8.0)),
        r"Cluster\.faults = Straggler\(start=8\.0, .*: it overlaps with Straggler\(.*: give windows one after the other",
    ),
    "overlapping partitions": (
        cluster_with(Partition((0,), end=9.0), Partition((1,), start=2.0, end=3.0)),
        r"Cluster\.faults = Partition\(start=2\.0, .*: it overlaps with .*: give windows one after the other",
    ),
    "two rates of crashes": (
        cluster_with(Crashes(), Loss(), Crashes(0.1)),
        r"Cluster\.faults = Crashes\(rate=0\.1, .*: there is also Crashes\(.*: leave one out",
    ),
    "two rates of loss": (
        cluster_with(Loss(), Loss()),
        r"Cluster\.faults = Loss\(.*: there is also Loss\(.*: leave one out",
    ),
    "an unknown straggler": (
        cluster_with(Straggler(4)),
        r"Straggler\.worker = 4: there is no such worker: workers are 0 to 3",
    ),
    "the server as a straggler": (cluster_with(Straggler(-1)), r"Straggler\.worker = -1: there is no such worker"),
    "a partition of unknown nodes": (
        cluster_with(Partition((0, 9), end=1.0), events=(Join(6, 1.0),)),
        r"Partition\.nodes = \(0, 9\): there is no node 9: workers are 0, 1, 2, 3, 6, the server is -1",
    ),
    "a partition of nobody": (lambda: Partition((), end=1.0), r"Partition\.nodes = \(\): must be .* at least one node"),
    "a partition of a number": (lambda: Partition(3, end=1.0), r"Partition\.nodes = 3: must be a tuple"),  # type: ignore[arg-type]
    "a partition for ever": (lambda: Partition((0,)), r"Partition\.end = inf: must be finite, because nodes wait"),
    "a negative rate of crashes": (lambda: Crashes(-0.1), r"Crashes\.rate = -0\.1: must be in \[0, 1\)"),
    "a certain crash": (lambda: Crashes(1.0), r"Crashes\.rate = 1\.0: must be in \[0, 1\)"),
    "a nan rate of crashes": (lambda: Crashes(math.nan), r"Crashes\.rate = nan: must be in \[0, 1\)"),
    "no downtime": (lambda: Crashes(downtime=0.0), r"Crashes\.downtime = 0\.0: must be finite and above 0 seconds"),
    "endless downtime": (lambda: Crashes(downtime=math.inf), r"Crashes\.downtime = inf: must be finite"),
    "a negative rate of loss": (lambda: Loss(-0.1), r"Loss\.rate = -0\.1: must be in \[0, 1\)"),
    "all lost": (lambda: Loss(1.0), r"Loss\.rate = 1\.0: must be in \[0, 1\)"),
    "a nan rate of loss": (lambda: Loss(math.nan), r"Loss\.rate = nan: must be in \[0, 1\)"),
    "a factor of 0": (lambda: Straggler(0, 0.0), r"Straggler\.factor = 0\.0: must be finite and above 0"),
    "a negative factor": (lambda: Straggler(0, -2.0), r"Straggler\.factor = -2\.0: must be finite and above 0"),
    "a nan factor": (lambda: Straggler(0, math.nan), r"Straggler\.factor = nan: must be finite and above 0"),
    "an endless factor": (lambda: Straggler(0, math.inf), r"Straggler\.factor = inf: must be finite and above 0"),
    "a straggler before the start": (lambda: Straggler(start=-1.0), r"Straggler\.start = -1\.0: must be finite and at"),
    "a straggler that ends first": (
        lambda: Straggler(start=5.0, end=4.0),
        r"Straggler\.end = 4\.0: must be later than start = 5\.0",
    ),
    "a partition of no length": (
        lambda: Partition(start=5.0, end=5.0),
        r"Partition\.end = 5\.0: must be later than start = 5\.0",
    ),
    "a nan end": (lambda: Partition(end=math.nan), r"Partition\.end = nan: must be later than start"),
    "crashes at times and at a rate": (
        cluster_with(Crashes(), events=(Crash(1, 3.0),)),
        r"Cluster\.events = \(Crash\(.*: there is also a rate of crashes: give either events or a rate",
    ),
    "no fault": (cluster_with(0.01), r"Cluster\.faults = 0\.01: must be faults such as Crashes\(1 / 200\)"),
    "a fault alone": (
        lambda: ob.Cluster(4, faults=Loss()),  # type: ignore[arg-type]
        r"Cluster\.faults = Loss\(rate=0\.01\): must be a tuple of faults such as",
    ),
}


@pytest.mark.parametrize("case", BAD_FAULTS)
def test_a_bad_fault_is_refused_by_name(case: str) -> None:
    """The ``ValueError`` names the field, its value and the cure."""
    build, message = BAD_FAULTS[case]
    with pytest.raises(ValueError, match=f"^{message}"):
        build()


def test_windows_of_faults_may_be_adjacent() -> None:
    """One window may begin when another one ends. Windows of different workers or kinds may overlap."""
    ob.Cluster(4, faults=(Straggler(1, end=9.0), Straggler(1, 2.0, start=9.0), Straggler(2), Partition((0,), end=20.0)))
    ob.Cluster(4, faults=(Partition((0,), end=5.0), Partition((0, 1), start=5.0, end=6.0), Crashes(), Loss()))


def test_a_worker_without_messages_cannot_crash() -> None:
    """No other worker could take its place. It may be slow, though."""
    one = ob.Cluster(1, faults=(Crashes(),))
    with pytest.raises(
        ValueError, match=r"^Cluster\.faults = \[Crashes\(.*: 'local' sends no messages, so no worker can join"
    ):
        ob.simulate(ob.Local(), BOWL, one, gradients=10)
    run = simulate(ob.Local(), Straggler(0, 2.0), Loss(0.5), Partition((0,), end=99.0), workers=1, speed=ob.Fixed(1.0))
    assert run.seconds == 2.0 * 48


@pytest.mark.parametrize("name", FAULTS)
def test_faults_are_values(name: str) -> None:
    found = ob.Cluster(4, network=NET, faults=FAULTS[name])
    assert read(repr(found)) == found
    assert hash(read(repr(found))) == hash(found)


# ---------------------------------------------------------------- from a trace


@pytest.fixture
def trace_file(tmp_path: Path) -> Path:
    run = simulate(ASGD(), Crashes(0.1, 3.0), gradients=200)
    run.trace.write(tmp_path / "trace")
    return tmp_path / "trace"


@pytest.mark.parametrize(
    "header", [{"format": "offbeat trace 5"}, {"format": "other"}, {"format": 1}, {}, {"rows": []}]
)
def test_a_trace_of_another_format_or_version_is_refused(trace_file: Path, header: dict[str, Any]) -> None:
    """The error names the line, the expected format and the cure."""
    lines = trace_file.read_text().splitlines()
    first = json.loads(lines[0])
    del first["format"]
    trace_file.write_text("\n".join([json.dumps(first | header), *lines[1:]]))
    damaged = r"line 1 is not a line of an 'offbeat trace \d' file .*; give a file that"
    with pytest.raises(
        ValueError, match=rf"{damaged}|has the format 'offbeat trace 5', .* knows 'offbeat trace 4': install a newer"
    ):
        ob.Cluster.from_trace(trace_file)


def test_a_cluster_from_a_trace_needs_at_least_one_worker(trace_file: Path) -> None:
    assert ob.Cluster.from_trace(trace_file).workers == 4
    assert ob.Cluster.from_trace(trace_file, 9).workers == 9
    for workers in (0, -1):
        with pytest.raises(ValueError, match=rf"^Cluster\.workers = {workers}: must be a whole number, at least 1"):
            ob.Cluster.from_trace(trace_file, workers)


@pytest.mark.parametrize("cls", ONE_WAY, ids=lambda cls: cls.__name__)
def test_the_rate_of_lost_messages_can_be_found_from_a_trace(cls: type[ob.Method]) -> None:
    """Also if a worker sends several messages between two gradients. Even with extreme faults it is a valid rate."""
    cluster = ob.Cluster(6, SPEED, network=NET, faults=(Loss(0.1),))
    sim, sent = Simulation(stable(cls), BOWL, cluster, 400), 0
    send = sim.one_way.send

    def counted(worker: Any, request: Any) -> bool:
        nonlocal sent
        sent += 1
        return send(worker, request)

    sim.one_way.send = counted  # type: ignore[method-assign]
    run = sim.run()
    (loss,) = ob.Cluster.from_trace(run.trace).faults
    assert isinstance(loss, Loss)
    assert loss.rate == pytest.approx(run.summary()["lost_messages"] / sent, rel=0.05)
    for seed in range(3):
        trace = simulate(stable(cls), Loss(0.9), Crashes(0.5, 0.5), workers=2, seed=seed, network=Network(5.0)).trace
        assert all(0 < fault.rate < 1 for fault in ob.Cluster.from_trace(trace).faults)  # type: ignore[attr-defined]
