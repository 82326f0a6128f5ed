"""A run without a server that is stopped and resumed goes on with its method's state."""

import shutil
from dataclasses import replace

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.core.membership import common_part, founded, named, own_part
from offbeat.entry import enter
from offbeat.names import read
from offbeat.runtime.protocol.config import RunConfig
from offbeat.storage import snapshot
from tests import ROOT
from tests.support.bowl import TOLERANCE
from tests.support.cases import matrix_pairs
from tests.support.peer_runs import PEERS, PROBLEM, ROUNDS, take_steps, with_short_blocks
from tests.support.runs import make_logger

m = ob.methods
WORKERS, STOPS, STEPS = 3, (8, 16), 24
SCHEDULED = ob.SGD(0.02 * ob.Warmup(20), momentum=0.9)
SYNCHRONOUS = [
    *(with_short_blocks(cls) for cls in ROUNDS if cls is not m.OSGP),  # whose messages are under way between rounds
    m.SlowMo(m.SGP(), period=4),
    m.SlowMo(m.OSGP(), period=4),
    m.SlowMo(m.AllReduce(), period=4),
    m.SlowMo(ob.Local(ob.Adam(0.01)), period=4),
    m.LocalSGD(period=4, buffering="average"),
]


def name_of(method: ob.Method) -> str:
    return method.name + (f"-{name_of(method.inner)}" if hasattr(method, "inner") else "")


def task(method):
    def train(rendezvous, until):
        driver = enter(rendezvous, PROBLEM.x0(), method, {"problem": repr(PROBLEM)}, read, make_logger())
        take_steps(driver, until - driver.node.step - 1)
        driver.applicant.stopped = lambda: True
        take_steps(driver, 1)
        x = driver.x.clone()
        driver.leave(done=False)
        return x

    return train


def script(method, kind=torch.optim.AdamW):
    def train(rendezvous, until, before=lambda step: None, leaves=True):
        model = nn.ParameterDict({"w": torch.linspace(1, 2, 300, dtype=torch.float64)})
        replica = ob.Replica(model, method, optimizer=kind(model.parameters(), 0.03), rendezvous=rendezvous)
        for step in range(replica.worker.node.step, until):
            before(step)
            (model["w"] - (step + 2 * rendezvous.worker) % 5).square().sum().backward()
            if step == until - 1:
                replica.worker.applicant.stopped = lambda: True
            replica.step()
        x = model["w"].detach().clone()
        if leaves:
            replica.leave(done=False)
        return x

    return train


def stages(clock, method, train, ends, folder="run", workers=WORKERS, between=lambda run: None):
    """Each worker's model after a run that is stopped at each of the ``ends``, and the run."""
    config = RunConfig(method, workers=workers, seed=1, beat=0.05)
    for k, end in enumerate(ends):
        run = clock.serve(config, folder, resume=k > 0, restarted=True)
        own = [run.rendezvous(w, worker_folder=str(run.folder / "workers" / str(w))) for w in range(workers)]
        models = clock.map(lambda rendezvous, end=end: train(rendezvous, end), own)
        clock.wait_until(lambda run=run: not run.state.sessions, "the workers' end")
        run.stop()
        between(run)
    return torch.stack(models), run


@pytest.mark.parametrize(("method", "program"), matrix_pairs(SYNCHRONOUS, [task, script]))
def test_a_run_that_is_stopped_at_the_ends_of_rounds_equals_the_unbroken_one(clock, method, program, each_size):
    unbroken, _ = stages(clock, method, program(method), [STEPS], "unbroken")
    resumed, run = stages(clock, method, program(method), [*STOPS, STEPS])
    torch.testing.assert_close(resumed, unbroken, rtol=0, atol=TOLERANCE)
    assert not [line for line in run.log_lines if "anew" in line]


@pytest.mark.parametrize("cls", [m.AllReduce, m.PullGossip, m.GoSGD, m.OSGP])
def test_a_methods_schedule_goes_on_without_the_workers_files(clock, cls):
    method = cls(SCHEDULED)

    def train(rendezvous, until):
        driver = enter(replace(rendezvous, worker_folder=""), PROBLEM.x0(), method, {}, read, make_logger())
        steps = method.pace(driver.node.state)[0]
        take_steps(driver, until - driver.node.step)
        driver.leave(done=False)
        return steps

    assert stages(clock, method, train, [8, 16], workers=1)[0].tolist() == [8]


@pytest.mark.parametrize("method", [m.SlowMo(period=4), m.AllReduce()], ids=name_of)
def test_a_host_that_has_crashed_goes_on_with_the_state_of_its_snapshot(clock, method):
    """The workers' own files are not needed: SlowMo resets the momentum of SGD, and all-reduce has only one."""
    train = script(method, lambda parameters, lr: torch.optim.SGD(parameters, lr, momentum=0.9))
    unbroken, _ = stages(clock, method, train, [STEPS], "unbroken")

    run = clock.serve(RunConfig(method, workers=WORKERS, seed=1, beat=0.05, every=1000.0))

    def request(step):
        clock.sleep(0.1)  # so that each round is a span
        if step == STOPS[0] - 1 and run.state.mode.model.requested_at < 0:
            run.state.mode.model.request(clock.now())

    clock.map(lambda w: train(run.rendezvous(w), STOPS[0] + 1, request, leaves=False), range(WORKERS))
    clock.wait_until(lambda: not run.state.mode.model.is_collecting, "the model")
    run.state.mode.model.last_round = STOPS[0]  # all-reduce has begun the next one
    assert run.server.persistence.save()
    shutil.copytree(run.folder, clock.folder / "crashed")
    resumed = clock.serve(RunConfig(workers=WORKERS, beat=0.05), "crashed", resume=True, restarted=True)
    models = clock.map(lambda w: train(resumed.rendezvous(w), STEPS), range(WORKERS))
    torch.testing.assert_close(torch.stack(models), unbroken, rtol=0, atol=TOLERANCE)


@pytest.mark.parametrize("method", [m.SlowMo(period=4), m.AllReduce()], ids=name_of)
@pytest.mark.usefixtures("small_blocks")
def test_a_guest_takes_over_with_the_outer_momentum_but_copies_no_optimizer(clock, method, monkeypatch):
    monkeypatch.setattr("offbeat.runtime.protocol.hosting.mode.OUTLINE_INTERVAL", 0.0)
    run = clock.serve(RunConfig(method, seed=1, beat=0.05))
    rendezvous = run.rendezvous(0, copy_to=str(clock.folder / "guest"), patience=1.0)
    stops = []
    driver = enter(
        rendezvous, PROBLEM.x0(), method, {"problem": repr(PROBLEM)}, read, make_logger(), lambda: any(stops)
    )
    for _ in range(9):
        clock.sleep(0.1)
        take_steps(driver, 1)
    stops.append(True)  # the copy is written at once

    def has_copy():
        paths = snapshot.list_snapshots(clock.folder / "guest/snapshots")
        return paths and snapshot.read(paths[0])["common"]["step"] == 9

    clock.wait_until(has_copy, "the copy")
    resumed = clock.serve(RunConfig(beat=0.05), "guest", resume=True, restarted=True)
    w = enter(resumed.rendezvous(0), PROBLEM.x0(), method, {"problem": repr(PROBLEM)}, read, make_logger()).node.state
    assert method.pace(w)[0] == 9
    assert ("optimizer's state, which begins anew" in "".join(resumed.log_lines)) == method.has_one_model
    if not method.has_one_model:
        assert w.slow.u.any()
        assert torch.equal(w.slow.u, driver.node.state.slow.u)


def test_peers_with_own_models_begin_at_their_mean_unless_all_return(clock):
    method = m.SGP()
    before, run = stages(clock, method, task(method), [7])
    run = clock.serve(RunConfig(method, workers=2, beat=0.05), resume=True, restarted=True)

    def begin(w):
        rendezvous = run.rendezvous(w, worker_folder=str(run.folder / "workers" / str(w)))
        return enter(rendezvous, PROBLEM.x0(), method, {"problem": repr(PROBLEM)}, read, make_logger()).x

    assert not torch.equal(before[0], before[1])
    torch.testing.assert_close(torch.stack(clock.map(begin, range(2))), before.mean(0).expand(2, -1))


@pytest.mark.parametrize("fault", ["is missing", "cannot be read"])
def test_a_peer_says_that_it_lacks_its_own_state(clock, fault, caplog):
    def spoil(run):
        (path,) = (run.folder / "workers/1/state").iterdir()
        path.unlink() if fault == "is missing" else path.write_bytes(path.read_bytes()[:-1])

    stages(clock, m.DPSGD(), script(m.DPSGD()), STOPS, between=spoil)
    (warning,) = [line for line in caplog.messages if "begins at the run's model" in line]
    assert fault in warning


def test_all_reduce_does_not_load_the_state_of_another_optimizer(clock, caplog):
    kinds = iter([torch.optim.Adagrad, torch.optim.AdamW])
    stages(clock, m.AllReduce(), script(m.AllReduce(), lambda *args: next(kinds)(*args)), STOPS, workers=1)
    assert "its state begins anew" in caplog.text


def test_an_optimizer_that_the_method_has_emptied_does_not_get_an_earlier_state(clock):
    method = m.SlowMo(period=4, buffering="reset")
    run = stages(clock, method, script(method), [6], workers=1)[1]
    assert (run.folder / "workers/0/optimizer.pt").exists()
    run = clock.serve(RunConfig(method, beat=0.05), resume=True)
    script(method)(run.rendezvous(0, worker_folder=str(run.folder / "workers/0")), 8)
    assert not (run.folder / "workers/0/optimizer.pt").exists()


@pytest.mark.parametrize(
    ("stored", "lacks"),
    [("task-diloco", "the outer momentum and the step count"), ("task-go-sgd", "so the step count")],
)
def test_an_old_snapshot_says_what_begins_anew(clock, stored, lacks):
    shutil.copytree(ROOT / "tests/releases/d8dfdd4/stored" / stored, clock.folder / "run")
    run = clock.serve(RunConfig(beat=0.05), resume=True)
    assert [line for line in run.log_lines if lacks in line and line.endswith("anew")]


def test_a_snapshot_of_format_9_is_read_and_never_deleted(clock):
    method = m.SlowMo(period=4)
    run = stages(clock, method, task(method), [8])[1]
    path = snapshot.list_snapshots(run.folder / "snapshots")[0]
    content = {name: value for name, value in snapshot.read(path).items() if name not in ("common", "stopped")}
    content["leases"]["passes"] = [each | {"streamed": {}} for each in content["leases"]["passes"]]
    snapshot.write(path.parent, int(path.stem), content)
    path.write_bytes(b"offbeat snapshot 9\n" + path.read_bytes().partition(b"\n")[2])
    run = clock.serve(RunConfig(beat=0.05), resume=True)
    assert torch.equal(run.x(), content["x"])
    assert "the outer momentum and the step count for the schedules of slowmo begin anew" in "".join(run.log_lines)
    assert all(run.server.persistence.save() for _ in range(4))
    assert path.exists()


@pytest.mark.parametrize("method", [*map(with_short_blocks, PEERS), *SYNCHRONOUS[-5:]], ids=name_of)
def test_a_founder_gets_what_a_newcomer_gets(method):
    w, x = method.init(PROBLEM.x0()), torch.randn_like(PROBLEM.x0())
    for _ in range(3):
        w = method.local(w, torch.randn_like(x))
        if isinstance(method, ob.PeriodicMethod):
            w = method.absorb(w, method.contribute(w))
    newcomers, ours = named(method.load(method.welcome(w)[1], x)), named(founded(method, x, common_part(method, w)))
    if "weight" in ours:  # a newcomer's is taken from its donor
        newcomers["weight"] = torch.ones_like(ours["weight"])
    torch.testing.assert_close(ours, newcomers, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("method", "common", "own"),
    [
        (m.SlowMo(), ["slow.u"], ["inner.rule.v"]),
        (m.DiLoCo(), ["slow.sgd.v"], ["inner.rule.m", "inner.rule.v"]),
        (m.AllReduce(), ["rule.v"], []),
        (m.LocalSGD(), [], ["inner.rule.v"]),
        (m.DPSGD(), [], ["x", "rule.v"]),
    ],
)
def test_no_vector_is_kept_that_can_be_made_again(method, common, own):
    w = method.init(torch.ones(5))
    assert [[name for name, t in part(method, w).items() if t.dim()] for part in (common_part, own_part)] == [
        common,
        own,
    ]
