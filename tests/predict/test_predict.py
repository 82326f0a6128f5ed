"""Predictions from the trace of a run: the simulation of shared cores, the fit of a cluster, and what it predicts."""

import json
import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

import offbeat as ob
from offbeat import cli
from offbeat.predict import Fit, advise, calibrated, cluster_of, fit, predict
from offbeat.predict.advice import estimated_throughput, recorded_recipe, useful_machines
from offbeat.runtime.net import system
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.hosting.records import checked_load
from offbeat.simulator.clock import Clock
from offbeat.simulator.gradients import torch_threads
from offbeat.simulator.processors import Machine, Machines
from offbeat.simulator.simulation import Simulation
from offbeat.trace import Event, Incident, Load, Trace
from tests.support.cases import matrix_except
from tests.support.runs import ServerThread, run_workers

SHARED = Machines(cores=2, handling=0.02, service=0.05)
CLUSTER = ob.Cluster(2, ob.Gamma(1.0, 0.1), machines=SHARED)
METHODS = [
    ob.methods.DanaZero(0.01),
    ob.methods.AllReduce(),
    ob.methods.LocalSGD(period=4),
    ob.methods.SGP(),
    ob.methods.ADPSGD(),
    ob.methods.BackupWorkers(backups=1),
]


def simulate_trace(method: ob.Method, cluster: ob.Cluster, gradients: int = 1500, seed: int = 0) -> Trace:
    """The trace of a simulated run."""
    return ob.simulate(method, ob.tasks.TimeOnly(1000), cluster, gradients=gradients, seed=seed).trace


def rate(trace: Trace) -> float:
    """Gradients per second in the second half of a run."""
    seconds = trace.column("seconds")
    half = len(seconds) // 2
    return (len(seconds) - 1 - half) / float(seconds[-1] - seconds[half])


def as_real(trace: Trace, **header: Any) -> Trace:
    """A simulated trace as a real run would have recorded it: without the transit times of messages."""
    real = Trace({**trace.header, "engine": "runtime", "dtype": "torch.float32", "shard": [0, 1], **header})
    for entry in trace.entries():
        if isinstance(entry, Event):
            real.add(entry._replace(transit=0.0))
        else:
            real.note(entry)
    return real


# shared cores


@pytest.mark.parametrize(
    ("cores", "jobs", "others", "slower"), [(2, 1, 0, 1), (2, 2, 0, 1), (2, 4, 0, 2), (1, 3, 0, 3), (2, 2, 2, 2)]
)
def test_threads_share_cores_fairly(cores: int, jobs: int, others: int, slower: float) -> None:
    clock, ends = Clock(), []
    machine = Machine(clock, cores, others)
    for _ in range(jobs):
        machine.run(3.0, 1.0, lambda: ends.append(clock.now))
    while clock.step():
        pass
    assert ends == pytest.approx([3.0 * slower] * jobs, rel=1e-12)
    assert machine.used == pytest.approx(3.0 * jobs, rel=1e-12)
    assert machine.busy == pytest.approx(3.0 * (jobs + others), rel=1e-12)


def test_a_later_job_slows_the_others_from_its_start() -> None:
    clock, ends = Clock(), {}
    machine = Machine(clock, 1, 0.0)
    machine.run(2.0, 1.0, lambda: ends.update(first=clock.now))
    clock.at(1.0, 1, lambda: machine.run(0.25, 1.0, lambda: ends.update(second=clock.now)))
    while clock.step():
        pass
    assert ends == pytest.approx({"second": 1.5, "first": 2.25})


def test_machines_with_enough_cores_change_nothing() -> None:
    method, plain = ob.methods.ASGD(0.01), ob.Cluster(3, ob.Gamma(1.0, 0.3))
    expected, actual = (simulate_trace(method, c, 200) for c in (plain, replace(plain, machines=Machines(cores=8))))
    assert actual.column("worker").tolist() == expected.column("worker").tolist()
    assert actual.column("seconds").tolist() == pytest.approx(expected.column("seconds").tolist(), rel=1e-9)
    assert actual.column("lag").tolist() == expected.column("lag").tolist()


def test_a_server_serves_one_visit_at_a_time() -> None:
    cluster = ob.Cluster(8, ob.Fixed(1.0), machines=Machines(cores=100, workers=1, service=0.5))
    assert rate(simulate_trace(ob.methods.ASGD(0.01), cluster)) == pytest.approx(2.0, rel=1e-6)


def test_a_worker_that_sleeps_leaves_its_core_to_others() -> None:
    cluster = ob.Cluster(4, ob.Gamma(1.0, 0.3), machines=Machines(cores=2, load=0.25))
    assert rate(simulate_trace(ob.methods.ASGD(0.01), cluster)) > 3.5
    busy = replace(cluster, machines=Machines(cores=2))
    assert rate(simulate_trace(ob.methods.ASGD(0.01), busy)) == pytest.approx(2.0, rel=0.05)


@pytest.mark.parametrize("method", METHODS, ids=lambda m: m.name)
def test_runs_on_shared_cores_survive_workers_that_join_and_leave(method: ob.Method) -> None:
    events = (ob.Crash(1, 20.0), ob.Join(1, 40.0), ob.Leave(0, 60.0))
    trace = simulate_trace(method, ob.Cluster(4, ob.Gamma(1.0, 0.2), events=events, machines=SHARED), 400)
    assert len(trace) == 400
    assert {i.what for i in trace.incidents} >= {"crashed", "joined", "left"}


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("cores", 0),
        ("cores", math.inf),
        ("workers", 0),
        ("load", 0),
        ("handling", -1),
        ("service", math.nan),
        ("shards", 0),
        ("others", -1),
    ],
)
def test_invalid_machines_are_refused(field: str, value: float) -> None:
    with pytest.raises(ValueError, match=f"{field} = "):
        Machines(**{field: value})  # type: ignore[arg-type]


def test_a_cluster_with_machines_can_be_read_from_its_repr() -> None:
    assert ob.names.read(repr(CLUSTER)) == CLUSTER


# the fit


@pytest.mark.parametrize(
    "machines",
    [
        SHARED,
        Machines(cores=4, handling=0.01, service=0.2),
        Machines(cores=2, workers=1, handling=0.01, service=0.02),
        Machines(cores=2, load=0.5, service=0.1),
        Machines(cores=4, load=2.0, service=0.1),
        Machines(cores=2, service=0.1, others=1.5),
    ],
)
@pytest.mark.parametrize("workers", matrix_except([2, 3], 2))
def test_a_fit_recovers_the_cluster_of_a_trace(machines: Machines, workers: int) -> None:
    cluster = ob.Cluster(workers, ob.Gamma(1.0, 0.1), network=ob.Network(latency=0.01), machines=machines)
    for trace in (simulated := simulate_trace(ob.methods.ASGD(0.01), cluster), as_real(simulated)):
        found = fit(trace)
        assert found.alone == pytest.approx(1.0, rel=0.05)
        assert found.gradients_per_second == pytest.approx(rate(trace), rel=0.03)
        assert found.workers == workers
        fitted = found.machines
        assert fitted is not None
        assert (fitted.cores, fitted.workers) == (machines.cores, machines.workers)
        assert fitted.load == pytest.approx(machines.load, rel=0.1)
        assert fitted.handling == pytest.approx(machines.handling, rel=0.05, abs=1e-9)
        assert fitted.service == pytest.approx(machines.service, rel=0.05)
        assert fitted.others == pytest.approx(machines.others, abs=0.25)


def test_the_fitted_network_explains_the_waits_that_processors_do_not() -> None:
    machines = Machines(cores=2, workers=1, handling=0.01, service=0.02)
    near = ob.Cluster(2, ob.Gamma(1.0, 0.3), network=ob.Network(latency=0.1), machines=machines)
    found = fit(as_real(simulate_trace(ob.methods.ASGD(0.01), near)))
    assert found.network.latency == pytest.approx(0.1, rel=0.1)
    wire = replace(near, network=ob.Network(bandwidth=4e6))
    trace = ob.simulate(ob.methods.ASGD(0.01), ob.tasks.TimeOnly(100_000), wire, gradients=1500).trace
    assert fit(as_real(trace)).network.bandwidth == pytest.approx(4e6, rel=0.1)


@pytest.mark.parametrize("method", [ob.methods.AllReduce(), ob.methods.LocalSGD(period=8)], ids=lambda m: m.name)
def test_the_network_is_fitted_to_averages_as_well(method: ob.Method) -> None:
    network, machines = ob.Network(bandwidth=4e6), Machines(cores=2, workers=1, handling=0.01)
    cluster = ob.Cluster(4, ob.Gamma(1.0, 0.1), network=network, machines=machines)
    trace = ob.simulate(method, ob.tasks.TimeOnly(1_000_000), cluster, gradients=1500).trace
    found = fit(as_real(trace))
    assert found.network.bandwidth == pytest.approx(4e6, rel=0.1)
    assert predict(found, "", ob.methods.AllReduce(), 4).rate == pytest.approx(
        rate(ob.simulate(ob.methods.AllReduce(), ob.tasks.TimeOnly(1_000_000), cluster, gradients=600).trace), rel=0.1
    )


def test_traces_of_several_shards_are_fitted_together() -> None:
    parts = [as_real(simulate_trace(ob.methods.ASGD(0.01), CLUSTER), shard=[k, 2]) for k in (0, 1)]
    found, alone = fit(parts[0], parts[1:]), fit(as_real(simulate_trace(ob.methods.ASGD(0.01), CLUSTER)))
    assert found.machines is not None
    assert found.machines.shards == 2
    assert found.network.shards == 2
    assert (found.parameters, found.message) == (2 * alone.parameters, 2 * alone.message)


# predictions


@pytest.mark.parametrize("method", matrix_except(METHODS, METHODS[0], METHODS[2]), ids=lambda m: m.name)
def test_predictions_agree_with_simulated_runs(method: ob.Method) -> None:
    found = fit(as_real(simulate_trace(method, CLUSTER)))
    for workers in (2, 3, 4, 8):
        truth = simulate_trace(method, replace(CLUSTER, workers=workers), 400 * workers, seed=1)
        seen = predict(found, method.name, method, workers)
        assert seen.rate == pytest.approx(rate(truth), rel=0.05)
        assert seen.known is None
    assert predict(found, method.name, method, 2).rate == pytest.approx(found.gradients_per_second, rel=0.05)


def test_a_calibrated_model_reproduces_the_recorded_rate() -> None:
    method = ob.methods.DanaZero(0.01)
    found = replace(fit(simulate_trace(method, CLUSTER)), gradients=100, seconds=100.0)  # slower than the model says
    corrected, plain = calibrated(found, method)
    assert predict(corrected, "", method, 2).rate == pytest.approx(1.0, rel=1e-9)
    assert plain.rate == predict(found, "", method, 2).rate > 1.5
    ratio = predict(corrected, "", method, 8).rate / predict(found, "", method, 8).rate
    assert ratio == pytest.approx(1.0 / plain.rate, rel=1e-9)
    elsewhere = ob.presets.ethernet_1g
    assert predict(corrected, "", method, 8, elsewhere) == predict(found, "", method, 8, elsewhere)


def test_predictions_from_a_simulated_trace_include_the_true_rate() -> None:
    found = fit(simulate_trace(ob.methods.ASGD(0.01), CLUSTER))
    assert found.known == CLUSTER
    seen = predict(found, "asgd", ob.methods.ASGD(0.01), 32)
    assert seen.known == pytest.approx(seen.rate, rel=0.05)


def limit(found: Fit, method: ob.Method, workers: int) -> str:
    return predict(found, method.name, method, workers).limit


def test_predictions_name_what_limits_a_run() -> None:
    asgd, reduce = ob.methods.ASGD(0.01), ob.methods.AllReduce()
    found = fit(simulate_trace(asgd, replace(CLUSTER, network=ob.Network(latency=1e-6))))
    assert limit(found, asgd, 8) == "the machine's cores"
    apart = replace(found, machines=Machines(cores=4, workers=1, handling=0.01, service=0.05))
    assert limit(apart, asgd, 2) == "the workers' compute"
    assert limit(apart, asgd, 32) == "the server's processor"
    wire = replace(apart, network=ob.Network(bandwidth=4e3), machines=None)  # one message of 4,000 bytes a second
    assert limit(wire, asgd, 32) == "the server's wire"
    assert limit(wire, reduce, 8) == "the wire"
    uneven = replace(wire, network=ob.Network(), speed=ob.Recorded(((1.0,), (3.0,))))
    assert limit(uneven, reduce, 4) == "the slowest worker"
    assert limit(uneven, ob.methods.SSP(), 4) == "the slowest worker"


def test_a_preset_replaces_all_but_the_speed_of_the_workers() -> None:
    found = fit(simulate_trace(ob.methods.ASGD(0.01), CLUSTER))
    cluster = cluster_of(found, ob.methods.ASGD(), 8, ob.presets.ethernet_1g)
    assert cluster.network.bandwidth == ob.presets.ethernet_1g().network.bandwidth
    assert cluster.speed == found.speed
    assert cluster.machines is not None
    assert cluster.machines.workers == 1
    assert (
        predict(found, "asgd", ob.methods.ASGD(), 8, ob.presets.ethernet_1g).rate
        > predict(found, "asgd", ob.methods.ASGD(), 8).rate
    )


def test_the_cost_of_an_exchange_is_moved_to_where_the_method_has_it() -> None:
    server = fit(simulate_trace(ob.methods.ASGD(0.01), CLUSTER))
    peers = cluster_of(server, ob.methods.AllReduce(), 4).machines
    assert peers is not None
    assert (peers.handling, peers.service) == (pytest.approx(0.07, rel=0.02), 0)
    reduced = fit(simulate_trace(ob.methods.AllReduce(), CLUSTER))
    served = cluster_of(reduced, ob.methods.ASGD(), 4).machines
    assert served is not None
    assert served.service > 0


# incomplete traces


def test_traces_with_too_little_data_are_refused() -> None:
    with pytest.raises(ValueError, match="no gradients"):
        fit(Trace({"engine": "runtime"}))
    with pytest.raises(ValueError, match="too short"):
        fit(simulate_trace(ob.methods.ASGD(0.01), CLUSTER, 30))
    old = Trace({"engine": "runtime"})
    for step in range(100):
        old.add(Event(float(step), 0, step, 0, 0.0, 0.0, 1.0))
    with pytest.raises(ValueError, match="no seconds per gradient"):
        fit(old)


@pytest.mark.parametrize(
    ("method", "hides"),
    [(method, False) for method in ("ASGD()", "SGP()", "SlowMo(SGP())", "Own()")]
    + [(method, True) for method in ("ADPSGD()", "OSGP()", "SlowMo(OSGP())", "Overlap()")],
)
def test_a_note_tells_that_a_record_hides_the_time_of_exchanges(method: str, hides: bool) -> None:
    trace = as_real(simulate_trace(ob.methods.ASGD(0.01), ob.Cluster(2, ob.Fixed(0.01))))
    trace.header["method"] = method
    assert any("the network seems faster" in note for note in fit(trace).notes) == hides


def test_notes_tell_what_makes_a_fit_uncertain() -> None:
    one = fit(as_real(simulate_trace(ob.methods.ASGD(0.01), replace(CLUSTER, workers=1), 300)))
    assert any("one worker was recorded" in note for note in one.notes)
    bare = Trace({"engine": "runtime", "messages": "server", "method": "ASGD()"})
    for event in simulate_trace(ob.methods.ASGD(0.01), CLUSTER, 300):
        bare.add(event)
    found = fit(bare)
    assert found.machines is None
    assert any("no processor times" in note for note in found.notes)
    crowded = fit(
        as_real(simulate_trace(ob.methods.ASGD(0.01), replace(CLUSTER, machines=replace(SHARED, others=2.0))))
    )
    assert any("other processes" in note for note in crowded.notes)
    quick = ob.Cluster(2, ob.Gamma(0.01, 0.1), machines=Machines(cores=2))
    assert any("short" in note for note in fit(as_real(simulate_trace(ob.methods.ASGD(0.01), quick))).notes)


def test_the_absence_of_a_crashed_worker_does_not_change_the_fit() -> None:
    events = (ob.Crash(2, 300.0), ob.Join(2, 350.0))
    trace = as_real(
        simulate_trace(ob.methods.ASGD(0.01), ob.Cluster(3, ob.Gamma(1.0, 0.1), events=events, machines=SHARED), 2000)
    )
    found = fit(trace)
    assert found.workers == 3
    assert any("(in all: 1)" in note for note in found.notes)
    whole = fit(as_real(simulate_trace(ob.methods.ASGD(0.01), replace(CLUSTER, workers=3), 2000)))
    assert found.gradients_per_second == pytest.approx(whole.gradients_per_second, rel=0.03)


def test_a_slow_start_is_left_out() -> None:
    trace, slow_start = as_real(simulate_trace(ob.methods.ASGD(0.01), CLUSTER)), Trace()
    slow_start.header = trace.header
    end = 0.4 * trace[-1].seconds
    for entry in trace.entries():
        if isinstance(entry, Event) and entry.seconds < end and entry.step % 4:
            continue
        slow_start.note(entry) if not isinstance(entry, Event) else slow_start.add(entry)
    assert fit(slow_start).gradients_per_second == pytest.approx(fit(trace).gradients_per_second, rel=0.05)


def test_processor_times_of_a_restarted_worker_are_counted_separately() -> None:
    trace = as_real(simulate_trace(ob.methods.ASGD(0.01), CLUSTER))
    restarted, half = Trace(trace.header), trace[-1].seconds / 2
    for entry in trace.entries():
        if isinstance(entry, Load) and entry.worker == 1 and entry.seconds > half:
            entry = entry._replace(processor=entry.processor - half / 4)  # a new process counts from 0
        restarted.add(entry) if isinstance(entry, Event) else restarted.note(entry)
    expected, actual = fit(trace).machines, fit(restarted).machines
    assert expected is not None
    assert actual is not None
    assert actual.handling == pytest.approx(expected.handling, rel=0.02)
    assert actual.load == pytest.approx(expected.load, rel=0.02)


def test_more_readings_than_gradients_do_not_change_the_fit() -> None:
    trace = as_real(simulate_trace(ob.methods.ASGD(0.01), CLUSTER))
    often = Trace(trace.header)
    for entry in trace.entries():
        if isinstance(entry, Load):
            often.note(entry._replace(processor=entry.processor - 1e-3))
        often.add(entry) if isinstance(entry, Event) else often.note(entry)
    expected, actual = fit(trace).machines, fit(often).machines
    assert expected is not None
    assert actual is not None
    assert actual.others == expected.others == 0
    assert actual.service == pytest.approx(expected.service, rel=0.02)


# advice


def test_advice_prefers_speed_and_then_fresh_gradients() -> None:
    found = fit(simulate_trace(ob.methods.ASGD(0.01), CLUSTER))
    even = advise(found, 2)
    assert even[0].candidate.name == "all-reduce"
    assert any(a.measured for a in even)
    slow = replace(found, machines=None, speed=ob.Recorded(((1.0,), (1.0,), (1.0,), (8.0,))), network=ob.Network())
    uneven = advise(slow, 4)
    assert uneven[0].candidate.name == "backup-workers(backups=1)"
    assert not any(a.measured for a in uneven)
    many = advise(replace(found, machines=None, network=ob.Network()), 32)
    assert [a.candidate.name for a in many][-1] == "dana-zero"
    assert "above the 15 at which it is known to train" in many[-1].why


# the processor times of a real run


def test_a_load_can_be_written_and_read(tmp_path: Path) -> None:
    trace = Trace({"engine": "runtime"})
    load = Load(1.5, -1, 3, 2.0, 1.0, 0.5, math.nan, math.nan, 2, "here")
    trace.note(load)
    trace.write(tmp_path / "trace.jsonl")
    (back,) = Trace.read(tmp_path / "trace.jsonl").loads
    assert str(back) == str(load)


def test_growth_adds_up_counters_that_appear_and_disappear() -> None:
    growth = system.Growth()
    assert growth.add({1: 2.0, 2: 3.0}) == 5.0
    assert growth.add({1: 2.5}) == 5.5
    assert growth.add({1: 2.5, 2: 1.0}) == 6.5


def test_invalid_loads_are_ignored() -> None:
    load = system.Meter().read(3)
    assert load is not None
    kept = checked_load(load, 1.0, 7)
    assert kept is not None
    assert kept[:4] == (1.0, 7, 3, load.wall)
    for name, value in {"gradients": -3, "wall": -1.0, "cores": -1, "machine": 65 * "m", "queued": 1e99}.items():
        assert checked_load(load._replace(**{name: value}), 1.0, 7) is None, name


@pytest.mark.parametrize("method", [ob.methods.DanaZero(0.01)], ids=lambda m: m.name)
def test_a_real_run_records_its_processor_times(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: ob.Method
) -> None:
    monkeypatch.setattr(system, "EVERY", 0.02)
    run = ServerThread(RunConfig(method, gradients=300, workers=2), tmp_path)
    run_workers([run.rendezvous(i) for i in range(2)], ob.tasks.Quadratic(), seconds=(0.005,))
    run.join()
    trace = run.trace() if run.thread.is_alive() else Trace.read(tmp_path / "trace.jsonl")
    assert {load.worker for load in trace.loads} == {-1, 0, 1}
    for load in trace.loads:
        assert load.processor > 0
        assert load.cores >= 1
    found = fit(trace)
    assert found.machines is not None
    assert found.workers == 2
    assert predict(found, "dana-zero", method, 4).rate > 0


# the commands


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CI", "1")
    folder = tmp_path / "run"
    folder.mkdir()
    trace = simulate_trace(ob.methods.ASGD(0.01), CLUSTER, 400)
    trace.write(folder / "trace.jsonl")
    (tmp_path / "own").mkdir()
    trace.header["method"] = "MyMethod(lr=0.1)"
    trace.write(tmp_path / "own" / "trace.jsonl")
    return folder


def test_predict_prints_a_table_and_writes_a_picture(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["predict", "run", "--workers", "4", "8", "--methods", "asgd", "local-sgd(period=4)"]) == 0
    output = capsys.readouterr().out
    assert "local-sgd(period=4)" in output
    assert "check:" in output
    assert (run / "predict.png").read_bytes()[:4] == b"\x89PNG"
    written = json.loads((run / "predict.json").read_text())
    assert [(p["method"], p["workers"]) for p in written["predictions"]] == [
        (m, n) for m in ("asgd", "local-sgd(period=4)") for n in (4, 8)
    ]


@pytest.fixture
def short_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    """Advice simulates a tenth of its usual minibatches."""
    monkeypatch.setattr("offbeat.predict.advice.SHORTEST", 200)
    monkeypatch.setattr("offbeat.predict.model.PER_WORKER", 6)
    monkeypatch.setattr("offbeat.predict.model.MIN_GRADIENTS", 60)


@pytest.mark.usefixtures("short_advice")
def test_advise_separates_computed_reasons_from_rules_of_thumb(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["advise", "run", "--workers", "4", "--preset", "ethernet-10g"]) == 0
    output = capsys.readouterr().out
    assert " 1. " in output
    assert output.startswith("Machines like the recorded ones on ethernet-10g in the automatic mode")
    assert "This is an estimate for a long run, from times alone: the record has only times" in output
    assert output.count("about ") >= 3
    assert "times the throughput" in output
    assert " worth joining in a run of " in output
    assert "times faster" not in output
    assert output.count("computed:") == output.count("Rule of thumb:") == 10
    assert cli.main(["advise", "run/trace.jsonl"]) == 0
    assert "asgd  measured:" in capsys.readouterr().out


@pytest.mark.usefixtures("short_advice")
def test_advise_measures_the_speedup_of_machines_for_a_recorded_task(
    run: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    method, task = ob.Automatic(ob.SGD(0.002)), ob.tasks.Quadratic()
    trace = ob.simulate(method, task, ob.Cluster(2, ob.Fixed(1.0)), gradients=160).trace
    trace.write(run / "trace.jsonl")
    assert cli.main(["advise", "run"]) == 0
    output = capsys.readouterr().out
    due = ob.simulate(method, task, ob.Cluster(4, ob.Fixed(1.0)), gradients=160, speedup=True).speedup
    assert ["4", str(due)] in [line.split() for line in output.splitlines()]
    assert "times faster at the same loss" in output
    assert "Measured by simulation, with one seed: 160 gradients of Quadratic() with SGD" in output
    assert cli.main(["predict", "run", "--workers", "4", "--methods", "auto"]) == 0
    assert cli.main(["advise", "run", "--estimate"]) == 0
    assert "from times alone: --estimate was given" in capsys.readouterr().out


@pytest.mark.usefixtures("short_advice")
def test_advice_for_a_script_without_accumulation_begins_with_data_parallel_training(run, capsys):
    as_real(simulate_trace(ob.ASGD(), CLUSTER, 200), problem="").write(run / "trace.jsonl")
    assert cli.main(["advise", "run"]) == 0
    assert capsys.readouterr().out.startswith("With data parallel steps whose batches are cut, you get")


def test_fewer_machines_are_worth_joining_on_a_slower_link() -> None:
    def useful(steps: float) -> int:
        cluster = ob.Cluster(2, ob.Fixed(1.0), network=ob.Network(bandwidth=4e6 / steps))
        record = ob.simulate(ob.ASGD(), ob.tasks.TimeOnly(1_000_000), cluster, gradients=200).trace
        return useful_machines(fit(record), 8)[0]

    assert useful(0.01) == 8 > useful(35.0) > 1


def test_the_recipe_of_a_record_is_that_of_one_machine() -> None:
    found = replace(fit(simulate_trace(ob.ASGD(), CLUSTER, 200)), task="Quadratic()")
    assert recorded_recipe(replace(found, method="DanaZero(0.3, momentum=0.5)")).rule == ob.SGD(0.3, momentum=0.5)
    rule = recorded_recipe(replace(found, method="AllReduce(AdamW(Cosine(100)))")).rule
    assert float(rule.lr(100)) == pytest.approx(0.5)  # two workers have shared the 200 gradients
    with pytest.raises(ValueError, match="the record is of a script"):
        recorded_recipe(replace(found, task=""))


@pytest.mark.parametrize("seconds", [0.01, 4.0])
def test_the_link_is_found_although_an_automatic_run_changes_its_code(seconds: float) -> None:
    cluster = ob.Cluster(2, ob.Gamma(1.0, 0.05), network=ob.Network(bandwidth=4e6 / seconds))
    found = fit(ob.simulate(ob.Automatic(), ob.tasks.TimeOnly(10**6), cluster, gradients=200).trace)
    assert found.network.bandwidth == pytest.approx(cluster.network.bandwidth, rel=0.05)
    assert 1 < estimated_throughput(found, 2) <= 2


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["predict", "nowhere"], "nowhere"),
        (["predict", "."], "holds no trace"),
        (["predict", "run", "--workers", "0"], "workers"),
        (["predict", "run", "--methods", "dana-zer"], "dana-zero"),
        (["predict", "run", "--preset", "ethernet"], "ethernet-1g"),
        (["advise", "run", "--workers", "0"], "workers"),
        (["advise", "own"], "--import"),
    ],
)
def test_invalid_arguments_are_reported(
    run: Path, capsys: pytest.CaptureFixture[str], argv: list[str], message: str
) -> None:
    assert cli.main(argv) == 2
    output = capsys.readouterr()
    assert message in output.err + output.out
    assert "Traceback" not in output.err
    assert not (run / "predict.json").exists()


def test_a_method_that_cannot_run_with_so_few_workers_is_reported(
    run: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.main(["predict", "run", "--workers", "2", "--methods", "backup-workers(backups=3)", "asgd"]) == 0
    output = capsys.readouterr()
    assert "backup-workers(backups=3) with 2 workers cannot run" in output.err
    assert "asgd" in output.out


def test_workers_that_have_left_are_counted() -> None:
    trace = simulate_trace(ob.methods.ASGD(0.01), CLUSTER, 100)
    trace.note(Incident(trace[-1].seconds, 0, "left"))
    assert fit(trace).workers == 2


def test_the_replies_of_sparse_messages_saturate_the_wire_of_the_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("offbeat.predict.model.PER_WORKER", 2)
    monkeypatch.setattr("offbeat.predict.model.MIN_GRADIENTS", 1)
    method, record = ob.SparseLoCo(period=1, overlap=0), fit(simulate_trace(ob.ASGD(), CLUSTER, 200))
    record = replace(record, parameters=10**9, network=ob.Network(server=method.packed(10**9)), known=None)
    assert predict(record, "sparse", method, 32).limit == "the server's wire"


def test_times_are_simulated_with_one_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """Several threads make each operation take milliseconds while a run keeps the other cores busy."""
    record = fit(ob.simulate(ob.ASGD(), ob.tasks.TimeOnly(), ob.Cluster(2), gradients=200).trace)
    threads = set()
    monkeypatch.setattr(
        Simulation, "run", lambda self, run=Simulation.run: threads.add(torch.get_num_threads()) or run(self)
    )
    with torch_threads(2):
        predict(record, "asgd", ob.ASGD(), 4)
        assert torch.get_num_threads() == 2
    assert threads == {1}
