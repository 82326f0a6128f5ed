"""Peers as real processes that are killed, suspended or terminated: the others continue, and nothing hangs."""

import os
import signal
from collections import Counter

import pytest

import offbeat as ob
from offbeat.storage import snapshot
from tests.support.cases import matrix_except
from tests.support.runs import ENDLESS, Processes, Run, make_logger, wait_until

KINDS = {
    "gossip in rounds": ob.methods.SGP(ob.SGD(0.2)),
    "pushes": ob.methods.GoSGD(ob.SGD(0.2)),
    "pairs": ob.methods.ADPSGD(ob.SGD(0.2)),
    "an average of each gradient": ob.methods.AllReduce(ob.SGD(0.2)),
    "averages": ob.methods.LocalSGD(ob.Local(ob.SGD(0.2)), period=4),
    "averages of groups": ob.methods.HierarchicalSGD(
        ob.methods.GroupSGD(ob.Local(ob.SGD(0.2)), size=2, period=2), period=2
    ),
    "gossip and averages": ob.methods.SlowMo(ob.methods.SGP(ob.SGD(0.2)), period=4, beta=0.5),
}
"""A method of each kind that has no server."""


@pytest.mark.parametrize("kind", matrix_except(KINDS, "gossip and averages"))
def test_a_run_completes_although_peers_are_killed_at_random_moments(kind: str, processes: Processes) -> None:
    """Each is started again and gets a state from another peer. The run uses each minibatch once, never waits for a
    killed peer, and ends with the loss of an undisturbed run."""
    method, gradients, workers, kills = KINDS[kind], 600, 3, 3
    words = ["--timeout", "1000", "--method", repr(method)]  # a peer that waits for a killed one would hang the test
    run = Run(processes, *words, gradients=gradients, workers=workers)
    run.kill_workers(kills)
    trace = finish(run, gradients)
    assert run.output().count("was killed by SIGKILL") == kills
    count = Counter(incident.what for incident in trace.incidents)
    assert 0 < count["crashed"] <= kills  # a peer that was killed before it joined is not counted
    assert count["joined"] == count["crashed"] + count["left"]
    undisturbed = [  # by all peers, and by a single one, as the others may still be restarting when the run ends
        ob.simulate(
            method, ob.tasks.Quadratic(seed=seed), ob.Cluster(n, ob.Gamma(cv=0.3)), gradients=gradients, seed=seed
        ).figures
        for n in (1, workers)
        for seed in range(3)
    ]
    compare_loss(trace, [figures["loss"] for figures in undisturbed])


def finish(run: Run, gradients: int, status: int = 0) -> ob.Trace:
    """Wait for the end of the run, and check that each minibatch was used once. Returns the trace."""
    trace = run.wait(status, replays=False)
    steps = {w: [event.step for event in trace if event.worker == w] for w in range(run.workers)}
    assert [taken == list(range(len(taken))) for taken in steps.values()] == [True] * run.workers
    found = snapshot.newest(run.folder / "snapshots", make_logger())
    assert found
    done = gradients if status == 0 else len(trace)
    assert len(trace) == sum(found[1]["steps"].values()) == found[1]["leases"]["done"] == done
    (one,) = found[1]["leases"]["passes"]
    assert one["next"] - len(one["returned"]) == done
    return trace


FEW = ["gossip in rounds", "pushes", "pairs", "gossip and averages"]
"""Kinds that differ in which peers wait for each other."""


@pytest.mark.matrix(shown="peers/test_peer.py::test_a_coordinator_starts_again_from_its_snapshot")
@pytest.mark.parametrize("kind", FEW)
def test_a_killed_coordinator_resumes_from_its_snapshot(kind: str, processes: Processes) -> None:
    """It has the same address. The peers join again, and the run uses all of its minibatches."""
    run = launch(processes, kind, "--snapshot-every", "0.2", gradients=400)
    run.advance(20)
    run.wait_for_snapshot()
    run.advance(50, until=20)
    os.kill(run.pid("server"), signal.SIGKILL)
    run.wait_for("resumed from")
    run.gate.allow(20, range(3))  # a peer joins again between two steps
    run.wait_for("has joined", 6)
    trace = finish(run, 400)
    assert run.read_log("server-0").count("resumed from") == 1
    assert all("reconnecting to the run" in run.read_log(f"worker-{i}") for i in range(3))
    assert "server 0 was killed by SIGKILL: starting it again" in run.output()
    assert "starting it again" not in run.output().replace("server 0 was killed by SIGKILL: starting it again", "")
    check_loss(trace, kind)


@pytest.mark.matrix(shown="system/test_disaster.py::test_every_promise_is_kept")
@pytest.mark.parametrize("kind", FEW)
def test_a_peer_that_is_suspended_beyond_the_time_out_joins_again(kind: str, processes: Processes) -> None:
    """Meanwhile the others continue without it, at the latest after the time-out."""
    run = launch(processes, kind, "--timeout", "1.5", gradients=400)
    run.advance(20)
    with run.suspended("worker", "0"):
        run.wait_for("worker 0 was silent for 2 s; state: step")
        before = run.gradient_counts()
        run.advance(30)
        run.wait_for_gradients(before.total() + 20)
        assert run.gradient_counts()[0] == before[0]
    run.gate.allow(30, [0])
    run.wait_for("worker 0 has joined", 2)
    run.advance(30)
    wait_until(lambda: run.gradient_counts()[0] > before[0], "a gradient of worker 0")
    trace = finish(run, 400)
    assert [i.what for i in trace.incidents if i.worker == 0] == ["joined", "crashed", "joined", "left"]
    assert "reconnecting to the run" in run.read_log("worker-0")
    assert "starting it again" not in run.output()
    check_loss(trace, kind)


@pytest.mark.matrix(shown="peers/test_peer.py::test_peers_join_leave_and_crash")
@pytest.mark.parametrize("kind", FEW)
def test_a_peer_leaves_in_good_order_after_sigterm(kind: str, processes: Processes) -> None:
    """It delivers its messages, ends with status 0 and is not started again. The others finish the run."""
    run = launch(processes, kind, gradients=300)
    run.advance(20)
    os.kill(run.pid("worker", "1"), signal.SIGTERM)
    run.gate.allow(40, range(3))
    run.wait_for("worker 1 has left")
    trace = finish(run, 300)
    (left,) = (i for i in trace.incidents if i.worker == 1 and i.what != "joined")
    assert (left.what, left.lost) == ("left", 0)
    assert left.seconds < trace[-1].seconds
    assert "offbeat: worker 1" not in run.processes.output(run.process)
    check_loss(trace, kind)


@pytest.mark.parametrize("kind", matrix_except(FEW, "pushes"))
def test_all_peers_leave_in_good_order_after_sigterm_at_the_launcher(kind: str, processes: Processes) -> None:
    """A snapshot is written, and no process remains. ``--resume`` finishes the run."""
    run = launch(processes, kind, gradients=ENDLESS)
    run.advance(40)
    run.process.send_signal(signal.SIGTERM)
    trace = finish(run, ENDLESS, status=130)
    done = len(trace)
    assert done >= 40
    assert [i.what for i in trace.incidents] == ["joined"] * 3 + ["left"] * 3
    run.resume("--gradients", str(done + 160))
    trace = finish(run, done + 160)
    assert f"at {done:,} steps; lost since then: 0 steps" in run.read_log("server-0")
    check_loss(trace, kind)


def launch(processes: Processes, kind: str, *words: str, gradients: int) -> Run:
    """Launch a run of three peers."""
    words = ("--method", repr(KINDS[kind]), *words)
    return Run(processes, *words, gradients=gradients, workers=3)


def check_loss(trace: ob.Trace, kind: str) -> None:
    """Check that the final loss is about that of an undisturbed run of one or three peers."""
    undisturbed = [
        ob.simulate(KINDS[kind], ob.tasks.Quadratic(), ob.Cluster(n), gradients=len(trace)).figures["loss"]
        for n in (1, 3)
    ]
    compare_loss(trace, undisturbed)


def compare_loss(trace: ob.Trace, undisturbed: list[float]) -> None:
    """Check that the final loss is at most ten times that of ``undisturbed`` runs, and far below the first loss. It is
    noise by then, and depends on the moments at which peers were killed."""
    problem = ob.tasks.Quadratic()
    first, noise = problem.evaluate(problem.x0())["loss"], 10 * max(undisturbed)
    assert noise < first / 10
    assert trace.evaluations[-1].figures["loss"] < noise, undisturbed
