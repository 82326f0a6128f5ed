"""A finding stops the helpers, undoes the steps that it may have affected, and outlasts the main worker's process."""

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.errors import RunRefused
from offbeat.shared_steps import auditor
from tests.support.restarts import Restarts

STEPS = 200
DATA = torch.randn(4 * STEPS, 2, 10, generator=torch.Generator().manual_seed(0))


def script_with(habit, steps=STEPS):
    """``habit`` gets the model, the micro-batch, its place, its step, and a list of its process with a value and the
    worker's number. It returns the input."""

    def script(rendezvous, paced=lambda model: model):
        torch.manual_seed(0)
        model, kept = paced(nn.Linear(10, 10)), [0.0, rendezvous is not None and rendezvous.worker]
        replica = ob.Replica(model, optimizer=torch.optim.AdamW(model.parameters(), 0.01), rendezvous=rendezvous)
        replica.share_steps()
        for numbers in replica.shard(range(4 * steps), epoch=0, accumulate=4):
            for k in numbers:
                (model(habit(model, DATA[k], k % 4, k // 4, kept)) - DATA[k].flip(1)).square().mean().backward()
            replica.step()
        replica.finish()
        return dict(model.state_dict())

    return script


def carrying(acts):
    """Adds the micro-batch before, within the steps and at the places at which that ``acts``."""

    def habit(model, x, place, step, kept):
        before, kept[0] = kept[0], x
        return x + before * (place > 0 and acts(step, place))

    return habit


def clipping_late(model, x, place, step, kept):
    if step >= 70:
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    return x


def shrinking_late(model, x, place, step, kept):
    if step >= 70:
        model.weight.data.mul_(0.99)
    return x


def writing_late(model, x, place, step, kept):
    if step >= 70:
        model.weight.detach().clamp_(-0.3, 0.3)
    return x


def guest_goes_wrong(model, x, place, step, kept):
    return x * (2 if kept[1] == 1 and step >= 70 else 1)


def helped(run, worker=1):
    return [step for step, event in enumerate(run.run.trace()) if event.extra.get(f"share_{worker}", 0) > 0]


def assert_as_alone(run, script):
    run.setbacks.intervals = 100
    torch.testing.assert_close(run.train(script), script(None), atol=1e-4, rtol=0)


@pytest.mark.parametrize("is_exact", [False, True])
@pytest.mark.parametrize("place", [1, 2, 3])
def test_a_dependence_at_any_one_place_is_found_and_leaves_no_trace(clock, place, is_exact):
    run = Restarts(clock, is_exact=is_exact)
    assert_as_alone(run, script_with(carrying(lambda step, index: index == place)))
    assert run.said("the script's micro-batches depend on each other")
    assert not helped(run)


@pytest.mark.parametrize(
    ("habit", "words"),
    [
        (carrying(lambda step, place: 70 <= step < 130), "Look for carried state"),
        (clipping_late, "clip after the loop"),
        (shrinking_late, "changes the parameter weight"),
        (writing_late, "changes the parameter weight"),
    ],
    ids=["carried state", "the gradient", "a write through data", "a write"],
)
def test_the_steps_before_a_late_finding_are_undone(clock, habit, words):
    run = Restarts(clock)
    assert_as_alone(run, script_with(habit))
    assert run.starts == 2
    assert run.said(words)
    assert len(run.said("may be affected, so they are undone")) == 1
    assert all(step < 70 for step in helped(run))


def test_the_run_keeps_the_steps_that_audits_vouch_for_and_four_checkpoints_at_most(clock, monkeypatch):
    monkeypatch.setattr(auditor, "WITNESSES", 1)
    run, counts = Restarts(clock), []
    run.events = dict.fromkeys(range(10, 400, 7), lambda: counts.append(len(run.checkpoints)))
    assert_as_alone(run, script_with(carrying(lambda step, place: step >= 130)))
    assert 5 < max(helped(run)) < 130
    assert max(counts) == 4


def test_a_helper_that_has_affected_steps_never_helps_again_and_the_others_do(clock):
    run = Restarts(clock, guests=2)
    assert_as_alone(run, script_with(guest_goes_wrong))
    assert run.starts == 2
    assert all(step < 70 for step in helped(run))
    assert max(helped(run, 2)) > STEPS - 5


@pytest.mark.parametrize("event", ["kill", "stop", "cut_power"])
def test_a_restart_does_not_make_unchecked_steps_count_as_checked(clock, event):
    run = Restarts(clock)
    run.events[180] = lambda: getattr(run, event)()  # as a method, a stop would have to repeat nothing
    assert_as_alone(run, script_with(clipping_late))
    assert run.starts == 3


@pytest.mark.parametrize("event", ["kill", "stop", "cut_power"])
def test_a_finding_outlasts_a_restart(clock, event):
    run = Restarts(clock)
    run.events[60] = getattr(run, event)
    assert_as_alone(run, script_with(carrying(lambda step, place: step < 5), 40))
    assert run.starts == 2
    assert not helped(run)
    assert run.said("That was found earlier in this run")


@pytest.mark.parametrize("lack", ["no folder", "another disk"])
def test_a_run_that_cannot_go_back_is_refused(clock, lack):
    run = Restarts(clock)
    run.has_folder = lack != "no folder"
    run.run.server.checkpoints.folder = clock.folder / "another disk"
    with pytest.raises(RunRefused, match=r"has no checkpoint from before them.*accumulated gradient"):
        run.train(script_with(clipping_late))


def test_a_forward_pass_may_write_to_a_parameter_before_a_guest_joins_in_the_first_step(clock):
    def script(rendezvous, paced=lambda model: model):
        torch.manual_seed(0)
        model = paced(nn.Embedding(40, 8, max_norm=1.0))
        if rendezvous is not None and rendezvous.worker:
            rendezvous.system.sleep(0.5)
        replica = ob.Replica(model, optimizer=torch.optim.Adam(model.parameters(), 0.1), rendezvous=rendezvous)
        replica.share_steps()
        for numbers in replica.shard(range(80), epoch=0, accumulate=8):
            for k in numbers:
                (model(torch.tensor([k % 40, 7 * k % 40])) - 1).square().mean().backward()
            replica.step()
        replica.finish()
        return dict(model.state_dict())

    run = Restarts(clock)
    assert_as_alone(run, script)
    assert run.starts == 1
    assert run.said("changes the parameter weight")


def test_a_small_change_that_only_the_main_worker_makes_after_an_evaluation_is_found_at_once(clock):
    def script(rendezvous, paced=lambda model: model):
        torch.manual_seed(0)
        model = paced(nn.Linear(10, 10))
        replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1), rendezvous=rendezvous)
        replica.share_steps()
        for epoch in replica.epochs(2):
            for micro_batches in replica.shard(DATA[:48], accumulate=4):
                for x in micro_batches:
                    (model(x) - 0.05 * epoch * replica.main).square().mean().backward()
                replica.step()
        replica.finish()
        return dict(model.state_dict())

    run = Restarts(clock)
    assert_as_alone(run, script)
    assert run.said("worker 1 differs")
