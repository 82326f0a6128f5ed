"""A real worker stands by: its steps are in the model, its script keeps up with the run, and it takes over."""

from dataclasses import replace

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.core import compression
from offbeat.methods.added_moves import messages, timetable
from offbeat.methods.added_moves.fleet import Fleet
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.worker.run_copy import RunCopy
from offbeat.simulator.replay import replay
from tests.support.census import use_small_blocks
from tests.support.runs import connect_worker
from tests.support.virtual_runs import compute

pytestmark = pytest.mark.quick

COPIES, STEPS = 192, 64
METHOD = ob.AddedMoves(bits=2)


@pytest.fixture(autouse=True)
def _harmful_guests(monkeypatch):
    """The plan takes only the workers that it needs, or else one. Flushes are compressed, as on a slow link."""

    def chosen(fleet):
        return [place for place, each in fleet.candidates.items() if each.is_needed] or [*fleet.candidates][:1]

    monkeypatch.setattr(Fleet, "chosen", chosen)
    monkeypatch.setattr(messages, "CHEAP_SECONDS", -1e9)
    monkeypatch.setattr(messages, "CHEAP_SHARE", -1e9)


@pytest.fixture
def serve(clock):
    return clock.serve


@pytest.fixture
def run(serve):
    return serve(RunConfig(METHOD, workers=2, beat=0.05, transport="tcp"))


def join(run, worker, dtype=torch.float32, **place):
    model = nn.ParameterDict({"w": torch.zeros(COPIES, 2 * STEPS, dtype=dtype)})
    optimizer, rendezvous = torch.optim.SGD(model.parameters(), 1.0), replace(run.rendezvous(worker), **place)
    return ob.Replica(model, METHOD, optimizer=optimizer, rendezvous=rendezvous, watchdog=False)


def step(replica, column):
    (-replica.model["w"][:, column].sum()).backward()
    compute(replica, 0.004)
    replica.step()


def is_standing_by(run):
    return (
        1 in run.state.leases.roster.standing_by
        and 1 in run.state.mode.whole.standby.announced
        and not run.state.leases.held_by(1)
    )


def train(replica, before_step=lambda replica, taken: None):
    """Two passes, in which minibatch i moves column i. Returns the steps in each, and the model after the first."""
    taken, models = [0, 0], []
    for epoch in replica.epochs(2):
        for i in replica.shard(range(STEPS)):
            before_step(replica, taken[epoch])
            step(replica, epoch * STEPS + i)
            taken[epoch] += 1
        models.append(replica.model_state()["w"].clone())
    replica.leave()
    return taken, models[0]


def together(run, main, guest):
    results = run.clock.together(main, guest)
    run.join()
    return results


def held_until(condition, run):
    """A `before_step` that slows the main worker down until ``condition`` holds, so that it does not use up a pass
    before, unless the guest has left. Its rounds go on."""

    def before_step(replica, taken):
        if taken >= 8 and 1 in run.state.sessions and not condition(run):
            end = run.clock.now() + 1.0
            while not condition(run) and run.clock.now() < end:
                run.clock.sleep(0.01)

    return before_step


def is_whole(w):
    return bool((w.amin(0) > 0.2).all())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=["float32", "bfloat16"])
@pytest.mark.parametrize("in_blocks", [False, True], ids=["small", "in blocks"])
@pytest.mark.further
def test_a_worker_that_stands_by_loses_no_step_and_its_script_keeps_up(run, monkeypatch, dtype, in_blocks):
    if in_blocks:
        use_small_blocks(monkeypatch, 2048)
        monkeypatch.setattr(compression, "CHUNK", 4096)
    main, guest = join(run, 0, dtype), join(run, 1, dtype)
    (mains, _), (guests, model) = together(
        run, lambda: train(main, held_until(is_standing_by, run)), lambda: train(guest)
    )
    assert [a + b for a, b in zip(mains, guests, strict=True)] == [STEPS, STEPS]
    assert all(guests)  # the body of each loop has run
    assert '"back"' in (run.folder / "trace.jsonl").read_text()
    assert is_whole(model[:, :STEPS])
    assert is_whole(torch.load(run.folder / "model.pt")["w"])
    trace = run.trace()
    assert not trace.shortfalls
    assert [each.what for each in trace.incidents] == ["joined", "joined", "left", "left"]
    text = next(each.text for each in trace.notices if "stands by:" in each.text)
    assert text.startswith("worker 1 stands by: the run is expected to reach the same loss sooner with one worker")
    assert "--use-all" in text


def test_it_takes_over_when_the_other_worker_leaves(serve):
    run = serve(RunConfig(METHOD, workers=2, beat=0.05, transport="tcp", linger=0.5))  # worker 0 will not return
    main, guest = join(run, 0), join(run, 1)

    def leave_early():
        hold = held_until(is_standing_by, run)
        for _ in main.epochs(2):
            for taken, i in enumerate(main.shard(range(STEPS))):
                hold(main, taken)
                step(main, i)
                if is_standing_by(run):
                    return main.leave(done=False)
        raise AssertionError("the guest has never stood by")

    _, (taken, _) = together(run, leave_early, lambda: train(guest))
    assert taken[1] == STEPS
    assert is_whole(torch.load(run.folder / "model.pt")["w"])
    assert "worker 1 takes part again" in run.log_lines


def test_it_takes_over_while_the_other_worker_hangs(run, monkeypatch):
    monkeypatch.setattr(timetable, "STALLED", 0.1)
    main, guest, hold = join(run, 0), join(run, 1), held_until(is_standing_by, run)
    has_hung = []

    def hang(replica, taken):
        if not has_hung:
            hold(replica, taken)
        if is_standing_by(run) and not has_hung:
            before = run.state.records.steps[1]
            run.wait_until(lambda: run.state.records.steps[1] > before + 5, "steps of the guest")
            has_hung.append(True)

    together(run, lambda: train(main, hang), lambda: train(guest))
    assert has_hung
    assert is_whole(torch.load(run.folder / "model.pt")["w"])


@pytest.mark.parametrize("old_copy", [0.001, 0.5, 1000.0], ids=["within a round", "after some rounds", "never"])
def test_it_fetches_the_model_when_its_copy_of_the_run_is_old(run, tmp_path, monkeypatch, old_copy):
    copy, copied = RunCopy(), set()
    monkeypatch.setattr("offbeat.whole_steps.host.OLD_COPY", old_copy)
    monkeypatch.setattr("offbeat.entry.RunCopy", lambda: copy)
    main, guest = join(run, 0), join(run, 1, copy_to=str(tmp_path / "guest"))

    def slowly(replica, taken):
        run.clock.sleep(0.05)
        if run.state.leases.used < STEPS and copy.moment:
            copied.add(copy.moment.content["leases"]["done"])

    (mains, _), (guests, _) = together(run, lambda: train(main, slowly), lambda: train(guest))
    assert (max(copied) > STEPS / 4) == (old_copy < 1000)
    assert guests[0] <= len(copied) + 1 < mains[0]  # it takes only the step that follows each download


@pytest.mark.parametrize("reason", ["use_all", "data of its own"])
def test_a_worker_that_must_take_part_never_stands_by(run, reason):
    main, guest = join(run, 0), join(run, 1, use_all=reason == "use_all")

    def work(replica):
        if reason == "use_all":
            return train(replica)
        for i in range(STEPS):
            step(replica, replica.id * STEPS + i)
        return replica.leave()

    together(run, lambda: work(main), lambda: work(guest))
    assert len(run.trace().decisions) > 2
    assert not any(each.plan["standby"] for each in run.trace().decisions)


def test_a_run_in_which_a_worker_has_stood_by_and_returned_is_replayed(serve, monkeypatch):
    method, problem = ob.AddedMoves(ob.SGD(0.02 * ob.Cosine(300)), bits=2), ob.tasks.Quadratic(d=400)
    run = serve(RunConfig(method, workers=2, beat=0.05, gradients=300, transport="tcp"))
    joined = run.clock.barrier(2)
    hold, is_called = held_until(is_standing_by, run), []

    def work(number):
        worker = connect_worker(run.rendezvous(number), problem)
        joined()
        while (ticket := worker.draw()) is not None:
            worker.book.begin(ticket)
            if number == 0 and not is_called:
                hold(None, worker.node.step)
                if is_standing_by(run):
                    monkeypatch.setattr(Fleet, "chosen", lambda fleet: [*fleet.candidates])
                    is_called.append(True)
            g, loss = problem.grad(worker.x, number, worker.node.step)
            run.clock.sleep(0.002)
            worker.step(g, float(loss))
        worker.leave(True)

    together(run, lambda: work(0), lambda: work(1))
    assert '"back"' in (run.folder / "trace.jsonl").read_text()
    monkeypatch.setattr(Fleet, "chosen", lambda fleet: [])  # the trace has all plans
    torch.testing.assert_close(replay(run.trace(), method, problem).x, run.server.x(), rtol=0, atol=1e-9)


def test_a_worker_that_is_stopped_while_it_stands_by_leaves_in_good_order_and_the_run_is_resumed(serve, run):
    main, guest, hold = join(run, 0), join(run, 1), held_until(is_standing_by, run)
    is_stopped = []
    guest.worker.conduct = guest.worker.conduct._replace(is_stopped=lambda: bool(is_stopped))

    def work(replica):
        for _ in replica.epochs(2):
            for taken, i in enumerate(replica.shard(range(STEPS))):
                step(replica, i)
                if replica is main:
                    hold(main, taken)
                if is_standing_by(run):
                    is_stopped.append(True)
                if is_stopped:
                    run.wait_until(lambda: replica is guest or 1 not in run.state.sessions, "the guest's end")
                    return replica.leave(done=False)
        raise AssertionError("the guest has never stood by")

    run.clock.map(work, (main, guest))
    run.wait_until(lambda: not run.state.sessions, "the end of both workers")
    run.stop()
    assert not any(each.what == "crashed" for each in run.trace().incidents)
    run, used = serve(RunConfig(METHOD, workers=2, beat=0.05, transport="tcp"), resume=True), run.state.leases.used
    main, guest = join(run, 0), join(run, 1)
    (mains, _), (guests, _) = together(run, lambda: train(main), lambda: train(guest))
    assert used + sum(mains) + sum(guests) == 2 * STEPS
    assert is_whole(torch.load(run.folder / "model.pt")["w"])


@pytest.mark.parametrize("is_resumed", [False, True], ids=["new", "resumed"])
def test_the_leases_know_who_stands_by(serve, run, is_resumed):
    if is_resumed:
        first = join(run, 0)
        for i in first.shard(range(STEPS), epoch=0):
            step(first, i)
            if i == 3:
                break
        first.leave(done=False)
        run.wait_until(lambda: not run.state.sessions, "the worker's end")
        run.stop()
        run = serve(RunConfig(METHOD, workers=2, beat=0.05, transport="tcp"), resume=True)
        assert run.state.leases.used == 4
    known, hold = set(), held_until(is_standing_by, run)

    def before_step(replica, taken):
        hold(replica, taken)
        known.update(run.state.leases.roster.standing_by.copy())

    main, guest = join(run, 0), join(run, 1)
    together(run, lambda: train(main, before_step), lambda: train(guest))
    assert 1 in known
