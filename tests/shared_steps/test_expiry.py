"""Each finding that slows a run is tried again after a while, and the terminal names it meanwhile."""

import pytest
import torch
from torch import nn

from offbeat.replica.data import helped_pass
from offbeat.runtime.protocol.accounts.jobs import WeightRead
from offbeat.shared_steps import buckets
from offbeat.shared_steps.auditor import AuditRecord
from offbeat.shared_steps.bookkeeping import FIRST_READING, RECENT_READ, Helper
from offbeat.shared_steps.script import arrivals, inputs
from offbeat.shared_steps.script.arrivals import RETRY, AfterStep, AwaitedWeight
from offbeat.shared_steps.script.job import BackwardWatch
from offbeat.shared_steps.worker import engine
from tests.shared_steps.test_ahead import STEPS, Fleet
from tests.shared_steps.test_dealer import with_helpers
from tests.system.twins.pcs import pcs  # noqa: F401

pytestmark = pytest.mark.usefixtures("pcs")
LOCKSTEP = "helpers do not work ahead"
NONE, SEEN = WeightRead.NONE, WeightRead.SEEN


def early_at_end(fleet):
    """How many of the last 15 steps had early gradients."""
    return sum(event.extra.get("early", 0) > 0 for event in list(fleet.run.trace())[-15:])


def read(model):
    model.vector()


def clamp(model):
    model.body[0].weight.data.mul_(0.999)


@pytest.mark.parametrize(
    ("habit", "steps", "words"),
    [
        (read, [20], ""),
        (read, range(0, STEPS, 7), ""),
        (read, range(30), "the script reads its weights after each step"),
        (clamp, [1], ""),
        (clamp, range(30), "the script changes its weights between steps"),
        (clamp, range(10, 30), "the script changes its weights between steps"),
    ],
)
def test_helpers_work_ahead_again_once_a_habit_has_ended(clock, habit, steps, words):
    fleet = Fleet(clock, workers=2)
    fleet.after_step = lambda replica, model: replica.passes.position in steps and habit(model)
    fleet.train()
    assert early_at_end(fleet) >= 13 - sum(step > STEPS - 15 for step in steps)  # a read waits for the true weights
    assert fleet.terminal.count(f"{LOCKSTEP} while {words}") == (1 if words else 0)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"after_step": lambda replica, model: read(model)}, "while the script reads its weights"),
        ({"options": {"local_data": True}}, "while a helper loads its own micro-batches"),
        ({"rate": 0.3}, "since that would change a gradient by about"),
    ],
    ids=["reads", "local data", "gap"],
)
def test_without_a_flag_the_terminal_soon_names_what_keeps_a_run_in_lockstep(clock, options, words):
    fleet = Fleet(clock, ahead=None)
    vars(fleet).update(options)
    fleet.train()
    (notice,) = [notice for notice in fleet.run.trace().notices if LOCKSTEP in notice.text]
    assert words in notice.text
    assert notice.gradients <= 24


@pytest.mark.parametrize(
    ("seconds", "error", "words"),
    [
        (1.2, 0.0, "a share would not shorten a step: it computes a micro-batch in 1.5 s"),
        (12.0, 0.0, "it has not answered its first job after"),
        (0.0, float("nan"), "3 of its jobs in a row have brought no usable gradient"),
    ],
    ids=["slow", "very slow", "faulty"],
)
def test_the_terminal_soon_names_why_one_of_two_helpers_is_idle(clock, seconds, error, words):
    fleet = Fleet(clock, ahead="never")

    def error_of(worker, step):
        if worker == 2:
            clock.sleep(seconds)
        return error if worker == 2 and step > 3 else 0.0

    fleet.error = error_of
    fleet.train()
    notices = [notice for notice in fleet.run.trace().notices if "is idle" in notice.text]
    assert f"worker 2 is idle, since {words}" in notices[0].text
    assert notices[0].gradients <= 24
    assert "worker 1 is idle" not in fleet.terminal


def test_a_helper_gets_carried_micro_batches_again_after_it_could_not_read_some(clock, monkeypatch):
    unpack, failures = helped_pass.unpack, [helped_pass.CannotTravel("an object of the class 'Batch'")]

    def failing_once(*args):
        if failures:
            raise failures.pop()
        return unpack(*args)

    monkeypatch.setattr(helped_pass, "unpack", failing_once)
    monkeypatch.setattr(inputs, "REMEASURED", 20)
    fleet = Fleet(clock, workers=2)
    fleet.train()
    assert f"{LOCKSTEP} while a helper loads its own" in fleet.terminal
    assert early_at_end(fleet) >= 13


@pytest.mark.quick
def test_a_habit_of_reading_takes_two_reads_and_ends_with_a_job_that_has_none():
    helper, found = Helper(False, AuditRecord()), []
    for step, each in enumerate([NONE, SEEN, NONE, SEEN, SEEN, *[SEEN] * 40, NONE]):
        helper.note_read(each, step)
        found.append(helper.habitual_read(step + 1))
    assert found == [None] * 4 + [SEEN] * 41 + [None]


@pytest.mark.quick
def test_without_jobs_a_habit_of_reading_expires_ever_later():
    helper, step, lengths = Helper(False, AuditRecord()), 0, []
    for _ in range(3):
        helper.note_read(SEEN, step)
        lengths.append(next(k for k in range(10_000) if helper.habitual_read(step + k) is None))
        step += lengths[-1]
    assert lengths == [FIRST_READING, 2 * FIRST_READING, 4 * FIRST_READING]


@pytest.mark.quick
def test_a_helper_that_reads_now_and_then_gets_the_weights_before_their_edit(monkeypatch):
    dealer, audiences = with_helpers(1), []
    for step in range(RECENT_READ + 3):
        monkeypatch.setattr(type(dealer), "step", step)
        dealer.helpers[1].last_step = step
        dealer.helpers.note_read(1, SEEN if step == 1 else NONE, step)
        audiences.append(dealer.audience(expects_edit=True))
    assert audiences == [[], *[[1]] * RECENT_READ, [], []]


@pytest.mark.quick
def test_weights_that_offbeat_itself_awaits_are_no_read_of_the_script():
    weight, followed = nn.Parameter(torch.ones(1)), []
    after = AfterStep([weight], [], lambda: followed.append(1), print)
    after.begin()
    after.await_weights()
    weight.sum()
    assert (after.take_read(), len(followed)) == (NONE, 1)
    after.begin()
    weight.sum()
    assert (after.take_read(), after.take_read(), len(followed)) == (SEEN, None, 2)


@pytest.mark.quick
def test_weights_are_held_again_ever_later_after_they_have_made_the_script_compile():
    weight, held = nn.Parameter(torch.ones(1)), []
    after = AfterStep([weight], [], lambda: None, print)
    for step in range(300):
        after.begin()
        if type(weight) is AwaitedWeight:
            held.append(step)
            after._before_compiling()
        assert after.take_read() is WeightRead.UNSEEN
    assert held == [0, 1, 1 + RETRY, 1 + RETRY + RETRY**2]


def early_sends(first_job):
    """For each of some jobs, whether its gradient has left during the backward pass. The first one is different."""
    weight, found = nn.Parameter(torch.ones(4)), []
    watch = BackwardWatch([weight], buckets.BucketLayout([(4,)], [torch.float32]))
    for job in range(-1, 40):
        sent = []
        watch.begin(sent.append)
        for _ in range(2 if job == 0 and first_job == "two passes" else 1):
            weight.sum().backward()
        watch.end()
        watch.note_changes([0] if job == 0 and first_job == "edit" else [])
        watch.end()
        found.append(bool(sent))
    return found[2:]


@pytest.mark.quick
@pytest.mark.parametrize("first_job", ["two passes", "edit"])
def test_a_gradient_leaves_early_again_after_one_unusual_job(first_job):
    found = early_sends(first_job)
    assert not any(found[:30])
    assert all(found[-5:])


@pytest.mark.quick
def test_a_weight_that_was_read_unseen_may_arrive_late_again():
    model, held = nn.Linear(2, 1, bias=False), []
    watch = arrivals.WeightArrivals(model, [model.weight], [0], lambda: 0.0)
    weights = [model.weight]
    for job in range(arrivals.FIRST_RETRY + 5):
        model.zero_grad()
        watch.begin(lambda: None, lambda _: None, lambda _: True, may_overlap=True)
        held.append(type(weights[0]) is AwaitedWeight)
        with torch._C.DisableTorchFunction() if job < 2 else torch.enable_grad():
            weights[0].sum().backward()
        watch.end()
    assert held[:2] == held[-2:] == [True, True]
    assert not any(held[2 : arrivals.FIRST_RETRY])


@pytest.mark.quick
def test_the_copies_return_to_a_device_once_other_programs_have_freed_enough(monkeypatch):
    device, layout = torch.device("meta"), buckets.BucketLayout([(1000,)], [torch.float32])
    chooser, places = engine.Placement(layout, [device]), []
    chooser.has_stepped = True
    for capacity in 100_000, 100_000, 105_000, 130_000:
        monkeypatch.setattr(engine, "memory_use", lambda _, room=capacity: engine.MemoryUse(50_000, room))
        places.append(chooser.choose()[0].type)
        if len(places) == 1:
            chooser.leave("its GPU has run out of memory")
    assert places == ["meta", "cpu", "cpu", "meta"]
