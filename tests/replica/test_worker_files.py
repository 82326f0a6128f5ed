"""A worker's optimizer and moving average continue after a stop, and the average also after a crash."""

import logging

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.replica import worker_files
from offbeat.replica.optim.inspection import load_state
from offbeat.runtime.protocol.config import RunConfig
from tests.support import fake_device
from tests.support.optimizers import MastersInState

STEPS, DECAY = 40, 0.9
METHOD = ob.AddedMoves(seconds=1000.0)


class Counting(torch.optim.SGD):
    """Counts its steps in its group, as Prodigy and schedule-free optimizers do."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, lr, momentum=0.5)
        self.param_groups[0]["k"] = 0

    def step(self):
        self.param_groups[0]["k"] += 1
        for p in self.param_groups[0]["params"]:
            p.grad /= self.param_groups[0]["k"]
        super().step()


class Script:
    def __init__(self, kind=torch.optim.AdamW, dtype=torch.float32):
        self.model = nn.ParameterDict({"w": torch.linspace(1, 2, 9).to(dtype)})
        self.optimizer = kind(self.model.parameters(), 0.03)
        self.group = self.optimizer.param_groups[0]

    def backward(self, i):
        (self.model["w"].float() - i % 5).square().sum().backward()

    def join(self, run, folder):
        rendezvous = run.rendezvous(0, worker_folder=str(folder))
        self.replica = ob.Replica(self.model, optimizer=self.optimizer, rendezvous=rendezvous, watchdog=False)
        self.average = self.replica.moving_average(DECAY)
        return self

    def train(self, until=None):
        for i in self.replica.steps(STEPS):
            self.backward(i)
            self.replica.step()
            self.average.update_parameters(self.model)
            if i == until:
                self.replica.leave(done=False)
                return
        self.replica.leave()

    def alone(self):
        """The weights and their average after a plain loop."""
        average = None
        for i in range(STEPS):
            self.backward(i)
            self.optimizer.step()
            self.optimizer.zero_grad()
            w = self.model["w"].detach().clone()
            average = w if average is None else average.lerp(w, 1 - DECAY)
        return w, average


def results(run):
    run.join()
    return tuple(torch.load(run.folder / name)["w"] for name in ("model.pt", "average.pt"))


@pytest.mark.parametrize("is_resumed", [True, False], ids=["the run is resumed", "the worker returns"])
@pytest.mark.parametrize(
    ("kind", "dtype"),
    [
        (torch.optim.AdamW, torch.float32),
        (torch.optim.AdamW, torch.bfloat16),
        (torch.optim.Adagrad, torch.float32),
        (Counting, torch.float32),
        (MastersInState, torch.bfloat16),
    ],
)
def test_a_run_that_is_stopped_twice_has_the_bits_of_a_plain_loop(clock, tmp_path, kind, dtype, is_resumed):
    run = clock.serve(config := RunConfig(METHOD, beat=0.05))
    for until in (12, 25):
        Script(kind, dtype).join(run, tmp_path / "own").train(until)
        clock.wait_until(lambda run=run: not run.state.sessions, "its end")
        if is_resumed:
            run.stop()
            run = clock.serve(config, resume=True)
    (last := Script(kind, dtype)).join(run, tmp_path / "own").train()
    assert last.optimizer.param_groups[0] is last.group
    torch.testing.assert_close(results(run), Script(kind, dtype).alone(), rtol=0, atol=0)
    assert {file.name for file in (tmp_path / "own").iterdir()} == {"average.pt", "optimizer.pt"}  # for more epochs


def test_a_worker_that_is_stopped_while_it_waits_for_a_lost_host_saves_its_files(clock, tmp_path, each_size):
    run = clock.serve(RunConfig(ob.AddedMoves(seconds=0.5), has_invitation=True, beat=0.05))
    script = Script().join(run, tmp_path / "own")
    process = script.replica._manager.guard._system

    def train():
        for i in range(STEPS):
            script.backward(i)
            process.sleep(1.0)
            if i == 5:
                run.process.kill()
                clock.world.at(clock.now() + 3.0, setattr, process, "is_asked_to_stop", True)
            script.replica.step()
            script.average.update_parameters(script.model)

    with pytest.raises(SystemExit):
        train()
    assert {file.name for file in (tmp_path / "own").iterdir()} == {"average.pt", "optimizer.pt"}


def test_the_average_survives_a_crash(clock, tmp_path, monkeypatch):
    monkeypatch.setattr(worker_files, "usual_interval", lambda age: 0.0)
    monkeypatch.setattr(worker_files, "AVERAGE_COST", 0.0)
    run = clock.serve(RunConfig(METHOD, beat=0.05))
    with monkeypatch.context() as patch:
        patch.setattr(worker_files.WorkerFiles, "save", lambda *args: None)
        Script().join(run, tmp_path).train(25)
    clock.wait_until(lambda: not run.state.sessions, "its end")
    again = Script().join(run, tmp_path)
    assert int(again.average.n_averaged) == 25
    again.train()


def test_the_older_average_is_the_result_although_its_process_is_younger(clock, tmp_path):
    run = clock.serve(RunConfig(METHOD, workers=2, beat=0.05))
    Script().join(run, tmp_path).train(30)
    clock.wait_until(lambda: not run.state.sessions, "its end")
    guest = Script()
    guest.replica = ob.Replica(guest.model, optimizer=guest.optimizer, rendezvous=run.rendezvous(1), watchdog=False)
    guest.average = guest.replica.moving_average(DECAY)
    guest.train()
    (old := Script().join(run, tmp_path)).train()
    assert torch.equal(results(run)[1], old.average.module["w"])
    assert not torch.equal(guest.average.module["w"], old.average.module["w"])


@pytest.mark.parametrize("change", ["another run", "another optimizer", "damaged"])
def test_files_that_do_not_fit_are_not_used(clock, tmp_path, change, caplog):
    caplog.set_level(logging.INFO, "offbeat")
    run = clock.serve(RunConfig(METHOD, beat=0.05))
    Script().join(run, tmp_path / "own").train(12)
    clock.wait_until(lambda: not run.state.sessions, "its end")
    if change == "another run":
        run = clock.serve(RunConfig(METHOD, beat=0.05), folder="other")
    elif change == "another optimizer":  # only a new launch may change it
        run.stop()
        run = clock.serve(RunConfig(METHOD, beat=0.05), resume=True, restarted=True)
    for file in (tmp_path / "own").iterdir() if change == "damaged" else ():
        file.write_bytes(file.read_bytes()[:100])
    again = Script(torch.optim.RMSprop if change == "another optimizer" else torch.optim.AdamW)
    again.join(run, tmp_path / "own")
    assert not again.optimizer.state
    assert bool(again.average.n_averaged) == (change == "another optimizer")
    assert ("state begins anew" in caplog.text) == (change != "another run")
    again.train()


def test_a_folder_that_cannot_be_written_does_not_keep_a_worker_from_leaving(clock, tmp_path, caplog):
    (tmp_path / "file").touch()
    run = clock.serve(RunConfig(METHOD, beat=0.05))
    Script().join(run, tmp_path / "file").train(12)
    assert "a restart would lack the optimizer's state" in caplog.text
    clock.wait_until(lambda: run.state.leases.used == 13, "its steps")


def test_a_state_from_the_cpu_gets_the_step_counts_that_a_fused_optimizer_needs():
    script, device = Script(), fake_device.install()
    script.backward(0)
    script.optimizer.step()
    w = nn.Parameter(torch.ones(9, device=device))
    fused = torch.optim.AdamW([w], fused=True)
    load_state(fused, script.optimizer.state_dict(), script.optimizer.param_groups)
    assert fused.state[w]["step"].device.type == device.type
    assert fused.param_groups[0]["fused"]
