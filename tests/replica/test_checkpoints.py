"""With shared steps, a crash costs time and nothing else. `tests.system.home.shared` draws such events at random."""

import copy
import errno
import random
import re
import shutil
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.launcher import copies
from offbeat.replica.worker_files import WorkerFiles
from offbeat.run_folder import copy_writer
from offbeat.runtime.protocol.hosting.checkpoint_transport import CheckpointTransport
from offbeat.storage import checkpoint as file
from offbeat.storage.checkpoint import OF_RUN, Checkpoint, names_in
from offbeat.storage.lineage import FEW
from offbeat.watch.status import RunStatus
from tests.storage import test_file
from tests.support import fake_device
from tests.support.restarts import Restarts
from tests.support.world import Process
from tests.system.disaster.schedule import small_blocks

DATA = torch.randn(48, 4, 20, generator=torch.Generator().manual_seed(0))
STEPS, PROMISE = 24, "trains as it would alone"


class Script:
    """Has an optimizer, a schedule, a scaler, running statistics, an average, a counter and a constraint."""

    def __init__(self, dtype=torch.float32, scale=4.0, lr=0.01, epochs=2, after_step=lambda model: None):
        self.dtype, self.scale, self.lr, self.epochs, self.after_step = dtype, scale, lr, epochs, after_step

    def __call__(self, rendezvous, paced=lambda model: model):
        torch.manual_seed(0)
        model = paced(nn.Sequential(nn.Linear(20, 20, bias=False), nn.Tanh(), nn.BatchNorm1d(20)).to(self.dtype))
        optimizer = torch.optim.AdamW(model.parameters(), self.lr)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 2 * STEPS)
        scaler = torch.amp.GradScaler("cpu", self.scale, growth_interval=5, enabled=self.dtype is torch.float32)
        replica = ob.Replica(model, optimizer=optimizer, scheduler=scheduler, rendezvous=rendezvous)
        replica.share_steps(scaler)
        replica.register_for_checkpointing(counts := {"steps": 0})
        average = replica.moving_average(0.9)
        for _ in replica.epochs(self.epochs):
            for micro_batches in replica.shard(DATA, accumulate=4):
                for x in micro_batches:
                    loss = (model(x.to(self.dtype)) - x).square().mean()
                    scaler.scale(loss.half().float() if self.scale > 4 else loss).backward()
                scaler.step(replica)
                scaler.update()
                scheduler.step()
                self.after_step(model)
                average.update_parameters(model)
                counts["steps"] += 1
        replica.finish()
        averaged = average.module[0].weight
        return dict(model.state_dict()) | {"scale": scaler.get_scale(), "average": averaged} | counts


def clamp(model):
    model[0].weight.data.clamp_(-0.2, 0.2)


def assert_as_alone(run, script, tolerance=1e-5):
    found, due = run.train(script), script(None)
    torch.testing.assert_close(found, due, atol=tolerance, rtol=0)
    torch.testing.assert_close(run.model, {name: found[name] for name in run.model}, atol=0, rtol=0)
    assert not run.events
    assert [event.step for event in run.run.trace()] == list(range(12 * script.epochs))


def repeated(run):
    return [
        int(count.replace("no", "0")) for count in re.findall(r"repeats (\w+) step", "\n".join(run.said("repeats")))
    ]


@pytest.mark.parametrize("at", [1, 29, 49])
@pytest.mark.parametrize("event", ["kill", "cut", "crash_host", "cut_power"])
def test_a_crash_costs_only_the_steps_since_the_last_checkpoint(clock, event, at):
    run = Restarts(clock)
    run.events[at] = getattr(run, event)
    assert_as_alone(run, Script(after_step=clamp))
    assert run.starts == 2
    assert len(repeated(run)) == 1
    assert repeated(run)[0] <= 6
    assert not run.said("will differ")
    assert [Checkpoint(path).position for path in run.checkpoints] == [STEPS]


@pytest.mark.parametrize("is_like_mps", [False, True])
def test_only_the_scripts_thread_reads_a_device_that_allows_no_other(clock, monkeypatch, is_like_mps):
    threads, start = [], Process.thread
    monkeypatch.setattr(Process, "thread", lambda own, name, run: (threads.append(name), start(own, name, run))[1])
    monkeypatch.setattr("offbeat.kernels.devices.SINGLE_THREADED", {"cpu"} if is_like_mps else set())
    run = Restarts(clock)
    run.events[29] = run.kill
    assert_as_alone(run, Script())
    assert repeated(run)[0] <= 6
    assert ("offbeat's checkpoint" in threads) != is_like_mps


@pytest.mark.parametrize(("given", "is_exact"), [(None, True), (False, False)])
def test_a_resume_keeps_the_flags_that_it_does_not_give(clock, given, is_exact):
    def resume():
        run.config = replace(run.config, is_exact=given, gain=None, gradients=None)
        run.cut_power()

    run = Restarts(clock, is_exact=True, gain=0.5, gradients=40)
    run.events[19] = resume
    found = run.train(Script(epochs=1))
    assert run.starts == 2
    assert run.run.state.config.choices() == {"gradients": 40, "is_exact": is_exact, "gain": 0.5, "adapts": None}
    torch.testing.assert_close(found["0.weight"], Script(lr=0.005, epochs=1)(None)["0.weight"], atol=5e-3, rtol=0)


@pytest.mark.parametrize("given", [{}, {"share_steps": "auto"}])
def test_a_run_with_whole_steps_keeps_them_whatever_a_later_launch_says(clock, given):
    run = Restarts(clock)
    run.options = {"share_steps": "never"}
    run.train(Script(epochs=1))
    run.results.clear()
    run.options = given
    run.runs.append(clock.serve(run.config, resume=True, port=1, restarted=True))
    run.train(Script())
    assert not run.run.state.records.helped.get(1)
    assert run.run.state.records.steps[1]


@pytest.mark.parametrize("method", [ob.Automatic(), ob.LocalSGD(period=2), ob.AllReduce()], ids=lambda each: each.name)
def test_more_epochs_of_whole_steps_continue_with_the_optimizer(clock, method):
    run = Restarts(clock, method, guests=0, has_invitation=False)
    run.train(Script(epochs=1))
    run.results.clear()
    run.runs.append(clock.serve(run.config, resume=True, port=1, restarted=True))
    torch.testing.assert_close(run.train(Script())["0.weight"], Script()(None)["0.weight"], atol=1e-5, rtol=0)


@pytest.mark.parametrize("guests", [0, 1])
def test_more_epochs_continue_with_the_optimizer_and_the_scaler(clock, guests):
    run = Restarts(clock, guests=guests)
    run.train(Script(epochs=1))
    run.results.clear()
    run.runs.append(clock.serve(run.config, resume=True, port=1, restarted=True))
    assert_as_alone(run, Script())
    assert not run.said("will differ") + run.said("not be exact")


class CopyingAdamW(torch.optim.AdamW):
    """Loads its state as the optimizers of bitsandbytes do."""

    __module__ = "bitsandbytes.optim.adamw"

    def load_state_dict(self, state_dict):
        self.was_given = {entries["exp_avg"].device.type for entries in state_dict["state"].values()}
        super().load_state_dict(copy.deepcopy(state_dict))


@pytest.mark.gpu("checkpoints")
@pytest.mark.skipif(fake_device.chosen().type == "meta", reason=fake_device.WHY_NOT)
def test_an_optimizer_that_copies_its_state_gets_that_in_main_memory(tmp_path):
    device = fake_device.chosen()
    model = nn.Linear(3, 3).to(device)
    optimizer = CopyingAdamW(model.parameters(), foreach=False)
    with ob.Replica(model, optimizer=optimizer) as replica:
        replica.step(lambda: (loss := model(torch.ones(3).to(device)).sum(), loss.backward())[0])
        files, due = WorkerFiles(tmp_path, replica.worker, replica.passes.model.binding), optimizer.state[model.bias]
        (draft := file.CheckpointDraft([])).add("optimizer", files.states()["optimizer"])
        assert files.load_states(Checkpoint(test_file.write(tmp_path, draft=draft)), [device], with_average=False)
    assert optimizer.was_given == {"cpu"}
    assert optimizer.state[model.bias]["exp_avg"].device == device
    assert torch.equal(optimizer.state[model.bias]["exp_avg"].cpu(), due["exp_avg"].cpu())


@pytest.mark.parametrize("event", ["stop", "fail"])
@pytest.mark.parametrize("guests", [0, 1])
def test_a_stop_or_an_error_in_a_step_repeats_no_earlier_one(clock, event, guests):
    run = Restarts(clock, guests=guests, every=1000.0)
    run.events = {at: getattr(run, event) for at in (14, 25, 26)}
    assert_as_alone(run, Script(after_step=clamp))
    assert run.starts >= 3
    assert not repeated(run)
    assert not (run.folder / "workers/0/optimizer.pt").exists()


@pytest.mark.parametrize("is_large", [False, True])
def test_a_stop_that_cannot_wait_for_the_end_of_a_long_step_keeps_its_start(clock, monkeypatch, is_large):
    def leave_at_once():
        (guard,) = run.processes[0]._guards()
        run.stop()
        guard.leave(done=False, is_interrupted=True)  # as the thread does that enforces a stop

    run = Restarts(clock, guests=0, every=1000.0)
    run.events[23] = leave_at_once
    if is_large:  # only a sample of its weights shows that they are still those of the last step
        monkeypatch.setattr("offbeat.model.vitals.WHOLE", 0)
    with small_blocks(128) if is_large else nullcontext():
        assert_as_alone(run, Script() if is_large else Script(after_step=clamp))
    assert not repeated(run)


def test_an_error_after_a_step_goes_back_since_the_script_has_done_only_half_of_it(clock):
    def clamp_or_fail(model):
        if run.computed[0] >= 21 and run.starts == 1:
            run.fail()
        clamp(model)

    run = Restarts(clock, guests=0)
    assert_as_alone(run, Script(after_step=clamp_or_fail))
    assert repeated(run)


@pytest.mark.parametrize("step", [12, STEPS])
def test_a_stop_during_an_evaluation_repeats_it(clock, step):
    def evaluate_and_clamp(model):
        if run.computed[0] == 4 * step and run.starts == 1:
            (guard,) = run.processes[0]._guards()
            run.stop()
            guard.leave(done=False, is_interrupted=True)  # as the thread does that enforces a stop
            raise SystemExit
        clamp(model)

    run = Restarts(clock, guests=0)
    assert_as_alone(run, Script(after_step=evaluate_and_clamp))
    assert repeated(run)


def test_a_stop_repeats_an_evaluation_whose_sum_may_lack_the_parts_of_others(clock):
    def script(rendezvous, paced):
        model = paced(nn.Linear(20, 20))
        replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.01), rendezvous=rendezvous)
        replica.share_steps()
        for epoch in replica.epochs(2):
            for micro_batches in replica.shard(DATA[:16], accumulate=4):
                for x in micro_batches:
                    model(x).square().mean().backward()
                replica.step()
            if run.starts == 1:
                run.stop()
            replica.reduce(1)
            evaluated.append(epoch)
        replica.finish()

    run, evaluated = Restarts(clock, guests=0), []
    run.train(script)
    assert evaluated == [0, 0, 1]


@pytest.mark.parametrize(("dtype", "in_blocks", "tolerance"), [(torch.float32, True, 1e-5), (torch.bfloat16, False, 0)])
def test_large_and_half_precision_models_go_back_too(clock, dtype, in_blocks, tolerance):
    with small_blocks(128) if in_blocks else nullcontext():
        run = Restarts(clock, guests=int(in_blocks))
        run.events = {20: run.kill, 35: run.cut_power, 45: run.stop}
        assert_as_alone(run, Script(dtype), tolerance)


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize("event", ["kill", "stop"])
def test_a_step_that_has_overflowed_is_not_taken_again(clock, event):
    run = Restarts(clock, guests=0, every=1.0)
    run.events[7] = getattr(run, event)
    script = Script(scale=2.0**20)
    assert_as_alone(run, script)
    assert script(None)["scale"] < 2.0**17


@pytest.mark.parametrize("bits", [8, 2])
def test_with_compressed_messages_the_run_goes_back_to_the_exact_weights(clock, bits):
    def note(model):
        weights.setdefault(run.starts, []).append(model[0].weight.detach().clone())

    def compare():
        if run.starts == 2:
            checkpoint = Checkpoint(run.checkpoints[-1])
            assert torch.equal(checkpoint.vector(torch.float32)[:400], weights[1][checkpoint.position - 1].flatten())

    def script(rendezvous, paced):
        return Script(after_step=note if not rendezvous.worker else lambda model: None)(rendezvous, paced)

    run, weights = Restarts(clock, ob.AddedMoves(bits=bits)), {}
    run.events[29], run.before_start = run.kill, compare
    found, due = run.train(script), Script()(None)
    assert (found["0.weight"] - due["0.weight"]).norm() < 0.05 * due["0.weight"].norm()
    assert torch.equal(run.model["0.weight"], found["0.weight"])


def test_the_generators_go_on_where_they_were(clock):
    def script(rendezvous, paced):
        def draw(model):
            draws.append((float(torch.rand(())), random.random(), np.random.rand()))

        random.seed(0)
        np.random.seed(0)
        return Script(after_step=draw)(rendezvous, paced)

    run, draws = Restarts(clock, guests=0), []
    run.events[46] = run.kill
    run.train(script)
    assert len(draws) > STEPS
    assert len(set(draws)) == STEPS


def test_the_script_keeps_a_learning_rate_that_its_user_has_changed(clock):
    def script(rendezvous, paced):
        return Script(lr=0.01 if run.starts == 1 else 0.0, after_step=note)(rendezvous, paced)

    def note(model):
        weights.append(model[0].weight.detach().clone())

    run, weights = Restarts(clock, guests=0), []
    run.events[30] = run.cut_power
    run.train(script)
    assert torch.equal(weights[-1], weights[-10])


def test_the_shares_of_the_work_last_through_a_restart_of_the_host(clock):
    run = Restarts(clock)
    run.events[40] = run.crash_host
    run.train(Script())
    assert RunStatus(run.run.server.status()).shares[1] == pytest.approx(0.45, abs=0.1)


@pytest.mark.parametrize("latecomer", ["a helper", "the restarted main worker"])
def test_a_change_at_the_top_of_an_epoch_counts_once_at_a_latecomer(clock, latecomer):
    def script(rendezvous, paced=lambda model: model):
        torch.manual_seed(0)
        model, state = paced(nn.Linear(20, 20)), {"weight": 1.0, "steps": 0, "in the epoch": 0}
        replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1), rendezvous=rendezvous)
        replica.share_steps()
        if not replica.main:
            run.processes[1].sleep(10.0)
        replica.register_for_checkpointing(state)
        for _ in replica.epochs(2):
            state["weight"] *= 0.5
            state["in the epoch"] = 0
            for own, micro_batches in enumerate(replica.shard(DATA, accumulate=4)):
                assert state["in the epoch"] == own  # a sum for `reduce` has only the steps of this process
                for x in micro_batches:
                    (state["weight"] * model(x).square().mean()).backward()
                replica.step()
                state.update({"steps": state["steps"] + 1, "in the epoch": own + 1})
        replica.finish()
        return dict(model.state_dict()), state["weight"], state["steps"]

    run = Restarts(clock, guests=int(latecomer == "a helper"))
    run.events = {} if run.guests else {66: run.kill}
    torch.testing.assert_close(run.train(script), script(None), atol=1e-6, rtol=0)
    assert not run.guests or run.computed[1] > 30


def test_helpers_wait_for_forced_sharing_as_long_after_a_restart_of_the_host(clock):
    def stay_away():
        if run.starts == 2:
            clock.sleep(700.0)

    run = Restarts(clock, timeout=300.0, beat=100.0)
    run.events, run.before_start = {20: run.crash_host}, stay_away
    assert_as_alone(run, Script())
    assert not run.said("has been away")


# bad input


def test_a_damaged_checkpoint_is_named_and_the_one_before_is_used(clock):
    def damage():
        if run.starts == 2:
            assert len(run.checkpoints) == 3  # with the first one, for the case of a finding
            run.checkpoints[-1].write_bytes(run.checkpoints[-1].read_bytes()[:-1])

    run = Restarts(clock)
    run.events[29], run.before_start = run.kill, damage
    run.setbacks.intervals = 2
    assert_as_alone(run, Script())
    assert run.said(".checkpoint does not match its hash")


@pytest.mark.parametrize("has_folder", [True, False])
def test_without_a_checkpoint_the_run_says_what_it_lacks_and_makes_no_promise(clock, has_folder):
    def forget():
        shutil.rmtree(run.folder / OF_RUN, ignore_errors=True)
        if run.starts == 2:
            run.run.log_lines.clear()

    run = Restarts(clock)
    run.events, run.before_start, run.has_folder = {20: run.kill, 45: run.stop}, forget, has_folder
    run.train(Script(epochs=4))
    assert run.said(
        "without a checkpoint of that step, so the result will not be exact: it lacks the state of its optim"
    )
    assert bool(run.said("has no intact checkpoint")) == has_folder
    assert bool(run.said("set OFFBEAT_WORKER_FOLDER")) != has_folder
    assert run.said("The result will differ from that of the script alone")
    assert not run.said(PROMISE)


def test_a_later_checkpoint_remembers_that_the_run_is_not_exact(clock):
    def forget():
        if run.starts == 2:
            shutil.rmtree(run.folder / OF_RUN)
        run.run.log_lines.clear()

    run = Restarts(clock)
    run.events, run.before_start = {20: run.kill, 45: run.kill}, forget
    run.train(Script(epochs=4))
    assert repeated(run)
    assert run.said("The result will differ")


def test_without_a_launcher_a_main_worker_that_is_cut_off_goes_on_and_says_so(clock):
    run = Restarts(clock, has_launcher=False)
    run.events[20] = run.cut
    run.train(Script(epochs=3))
    assert run.starts == 1
    assert run.said("since worker 0 has had to reload the run's model")


def test_a_main_worker_that_dies_sooner_than_its_interval_saves_sooner_and_gets_through(clock):
    run, lives = Restarts(clock, guests=0, every=100.0), 38  # micro-batches

    def doom():
        run.events.clear()
        run.events[run.computed[0] + lives + run.starts] = run.kill

    run.before_start = doom
    torch.testing.assert_close(run.train(Script()), Script()(None), atol=1e-5, rtol=0)
    assert [setback.after for setback in run.setbacks.all[:2]] == [0, 0]
    assert run.said("checkpoint of step 0 2 times, so it writes the next one sooner: after 25 s")


def fill_disk(monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(1, 1, 0))


def test_a_full_disk_is_named_and_the_training_goes_on(clock, monkeypatch):
    run = Restarts(clock)
    run.events = {15: partial(fill_disk, monkeypatch), 35: monkeypatch.undo, 36: run.kill}
    run.setbacks.intervals = FEW
    assert_as_alone(run, Script())
    assert run.said("MB are free), so a restart would go back to an earlier one")


def stop_and_resume(run):
    def resume():
        if run.starts == 2:
            run.run.stop()
            run.runs.append(run.clock.serve(run.config, resume=True, port=1, restarted=True))

    run.before_start = resume
    run.stop()


@pytest.mark.parametrize("event", [Restarts.kill, stop_and_resume])
def test_a_run_goes_back_to_an_old_checkpoint_too_and_the_newer_weights_stay(clock, monkeypatch, event):
    run = Restarts(clock, guests=0)
    run.events = {15: partial(fill_disk, monkeypatch), 80: partial(event, run)}
    run.setbacks.intervals = 7
    assert_as_alone(run, Script())
    (setback,) = run.setbacks.all
    assert setback.after == 3
    assert torch.load(run.folder / f"model-of-step-{setback.before}.pt").keys() == run.model.keys()


def test_a_long_pause_does_not_make_a_checkpoint_old(clock):
    def sleep():
        if run.starts == 2:
            clock.sleep(1000.0)

    run = Restarts(clock, guests=0, every=60.0)  # the resume halves that
    run.events, run.before_start = {10: run.stop, 38: run.kill}, sleep
    assert_as_alone(run, Script())
    assert repeated(run)[0] > FEW


def test_one_write_that_stalls_does_not_delay_the_next_checkpoints(clock, monkeypatch):
    def stalling(draft, *args):
        if not calls:
            run.processes[0].sleep(8.0)
        calls.append(None)
        write(draft, *args)

    run, write, calls = Restarts(clock, guests=0, every=None), file.CheckpointDraft.write, []
    monkeypatch.setattr(file.CheckpointDraft, "write", stalling)
    run.events[94] = run.kill
    run.events[90] = lambda: calls.append(run.run.server.status()["checkpoint_age"])
    assert_as_alone(run, Script())
    assert 0 < max(filter(None, calls)) < 35


def test_a_step_does_not_wait_for_ever_for_a_disk_that_blocks(clock, monkeypatch):
    def blocking(draft, *args):
        if len(calls) == 1:
            run.processes[0].sleep(100.0)
        calls.append(None)
        write(draft, *args)

    run, write, calls = Restarts(clock, guests=0), file.CheckpointDraft.write, []
    monkeypatch.setattr(file.CheckpointDraft, "write", blocking)
    run.events[94] = run.kill
    assert_as_alone(run, Script())
    assert run.said("its disk has not taken it within 30 s")


def test_a_script_that_changes_its_weights_within_a_step_gets_whole_checkpoints(clock):
    def script(rendezvous, paced=lambda model: model):
        def decay(model, _):
            if model[2].num_batches_tracked >= 4:
                model[0].weight.data.mul_(0.99)

        def decaying(model):
            model.register_forward_pre_hook(decay)
            return paced(model)

        return Script()(rendezvous, decaying)

    script.epochs = 2
    run = Restarts(clock, guests=0)
    run.events[50] = run.kill
    assert_as_alone(run, script)
    assert repeated(run)[0] <= 4


def test_the_host_says_if_it_cannot_see_the_checkpoints_and_a_stop_is_still_exact(clock):
    run = Restarts(clock)
    run.run.server.checkpoints.folder = clock.folder / "another disk"
    run.events[30] = run.stop
    assert_as_alone(run, Script())
    assert run.said("no checkpoint of worker 0 has appeared in")


# a guest's copy


def test_a_guest_keeps_the_newest_checkpoint(clock):
    def compare():
        (copied,) = (clock.folder / "guest 1" / OF_RUN).glob("*.checkpoint")
        assert copied.read_bytes() == (run.folder / OF_RUN / copied.name).read_bytes()
        assert Checkpoint(copied).position > 5

    run = Restarts(clock)
    run.events[35] = compare
    run.train(Script())
    assert not run.events


@pytest.mark.parametrize("is_old", [False, True])
def test_a_takeover_continues_where_the_guest_has_said(clock, monkeypatch, is_old):
    def withhold():
        if is_old:
            monkeypatch.setattr(CheckpointTransport, "due", lambda *args: [])

    def copy_folder():
        shutil.copytree(clock.folder / "guest 1", clock.folder / "heir")

    monkeypatch.setattr(copy_writer, "COPY_INTERVAL", 1.0)
    run = Restarts(clock)
    run.events = {10: withhold, 66: copy_folder}
    run.train(Script(epochs=3))
    announced = copies.summary(clock.folder / "heir").partition("A takeover continues from ")[2]
    assert announced.startswith("the checkpoint of step")
    assert announced.endswith(", and repeats all later steps")  # their number is not in the copy
    heir = clock.serve(run.config, "heir", resume=True, port=2, restarted=True)
    assert [line for line in heir.log_lines if announced in line]
    assert (heir.state.gradients >= 24) != is_old  # of about 32
    assert bool(list(heir.folder.glob("model-of-step-*.pt"))) == is_old


def test_a_takeover_keeps_the_flags_of_the_run(clock, monkeypatch):
    monkeypatch.setattr(copy_writer, "COPY_INTERVAL", 1.0)
    run = Restarts(clock, is_exact=True, gain=0.5)
    run.events = {40: lambda: shutil.copytree(clock.folder / "guest 1", clock.folder / "heir")}
    run.train(Script())
    heir = clock.serve(replace(run.config, is_exact=None, gain=None), "heir", resume=True, port=2, restarted=True)
    assert (heir.state.config.is_exact, heir.state.config.gain) == (True, 0.5)


def test_a_guest_with_a_full_disk_goes_on_helping(clock, monkeypatch):
    def full(path):
        if "guest" in str(path):
            raise OSError(errno.ENOSPC, "No space left on device")
        return usage(path)

    run, usage = Restarts(clock), shutil.disk_usage
    monkeypatch.setattr(shutil, "disk_usage", full)
    run.train(Script())
    assert run.computed[1] > 30
    assert not names_in(clock.folder / "guest 1" / OF_RUN)


# the result


def write_data(weight):
    weight.data[0] = 0.5


def write_in_place(weight):
    with torch.no_grad():
        weight[0] = 0.5


@pytest.mark.parametrize("guests", [0, 1])
@pytest.mark.parametrize("when", ["each step", "last step", "after break", "after the pass", "finishing"])
@pytest.mark.parametrize(
    ("write", "bits", "dtype"), [(write_data, 2, torch.float32), (write_in_place, 8, torch.bfloat16)]
)
def test_the_result_is_a_copy_of_the_main_workers_final_weights(clock, guests, when, write, bits, dtype):
    def script(rendezvous, paced):
        torch.manual_seed(0)
        model = paced(nn.Linear(20, 20).to(dtype))
        replica = ob.Replica(model, optimizer=torch.optim.AdamW(model.parameters(), 0.01), rendezvous=rendezvous)
        replica.share_steps()
        edit = partial(write, model.weight) if replica.main or when == "each step" else lambda: None
        for micro_batches in replica.shard(DATA, epoch=0, accumulate=4):
            for x in micro_batches:
                model(x.to(dtype)).square().mean().backward()
            replica.step()
            if when == "each step" or (when == "last step" and replica.global_step == 12):
                edit()
            if when == "after break" and replica.global_step == 7 and replica.main:
                replica.stop()
                break
        if when.startswith("after"):
            edit()
        final = {name: t.clone() for name, t in model.state_dict().items()}
        if when != "finishing":
            replica.leave()
            return final
        with replica.finishing():
            edit()
        return final | {"weight": model.weight.detach()}

    run = Restarts(clock, ob.AddedMoves(bits=bits), guests)
    final = run.train(script)
    assert (final["weight"][0] == 0.5).all()
    torch.testing.assert_close(run.model, final, atol=0, rtol=0)
