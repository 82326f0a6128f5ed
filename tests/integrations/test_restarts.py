"""With shared steps, a Trainer, accelerate and Lightning go back to the run's checkpoint, whichever of their own they load."""

import shutil
from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader

from offbeat.storage.checkpoint import OF_RUN
from tests.support.restarts import Restarts

transformers, L = pytest.importorskip("transformers"), pytest.importorskip("lightning")
from accelerate.state import AcceleratorState, GradientState  # noqa: E402
from lightning.pytorch.utilities import rank_zero_only  # noqa: E402

from offbeat.integrations.accelerate import Accelerator  # noqa: E402
from offbeat.integrations.huggingface import distribute  # noqa: E402
from offbeat.integrations.lightning import OffbeatStrategy  # noqa: E402
from tests.integrations.test_huggingface import Net, examples, figures, trainer  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:lightning", "ignore::FutureWarning")
EVENTS = pytest.mark.parametrize(
    ("event", "at", "every"),
    [("cut_power", 39, 12.0), ("kill", 70, 40.0), ("crash_host", 56, 12.0), ("stop", 30, 1000.0), ("fail", 62, 1000.0)],
    ids=["the library's is older", "the library's is newer", "the host crashes", "a stop", "an error"],
)


@pytest.fixture(autouse=True)
def own_states(monkeypatch):
    monkeypatch.setattr(rank_zero_only, "rank", 0)
    yield
    AcceleratorState._reset_state(True)
    GradientState._reset_state()


def disturbed(clock, event, at, every):
    """Helpers would draw from the generators of the test's process, and change its state of accelerate."""
    run = Restarts(clock, guests=0, every=every)
    run.events[at], run.before_start = getattr(run, event), GradientState._reset_state
    return run


def assert_as_alone(run, found, due, prefix=""):
    assert run.starts == 2
    assert run.said("worker 0: it") == run.said("is ahead of the run, which keeps its own place")
    torch.testing.assert_close(found.state_dict(), due.state_dict(), rtol=0, atol=1e-6)
    torch.testing.assert_close(run.model, dict(found.state_dict()), rtol=0, atol=0)


class Counting(transformers.Trainer):
    seen = 0

    def compute_loss(self, model, inputs, *args, **kwargs):
        self.seen += len(inputs["labels"])
        return super().compute_loss(model, inputs, *args, **kwargs)


def train(folder, rendezvous, paced=lambda model: model, overflows=False):
    own = {"kind": Counting, "data": examples(102), "save_strategy": "steps", "save_steps": 7, "eval_strategy": "no"}
    plain = trainer(folder, model=paced(Net(0.2)), gradient_accumulation_steps=4, optim="adamw_torch", **own)
    if overflows:
        plain.accelerator.scaler = torch.amp.GradScaler("cpu", 2.0**22)
        plain.model.register_forward_hook(lambda _, __, out: out | {"loss": out["loss"].half().float()})
        plain.args.max_grad_norm = 0
    resumes = any(folder.glob("checkpoint-*")) or None
    (plain if rendezvous is None else distribute(plain, rendezvous=rendezvous)).train(resume_from_checkpoint=resumes)
    return plain


@EVENTS
def test_a_trainer_ends_with_the_weights_logs_and_checkpoints_of_an_undisturbed_one(clock, tmp_path, event, at, every):
    run, overflows = disturbed(clock, event, at, every), event == "kill"
    found = run.train(lambda place, paced: train(tmp_path / "out", place, paced, overflows))
    due = train(tmp_path / "alone", None, overflows=overflows)
    assert_as_alone(run, found.model, due.model)
    assert found.seen == due.seen == 2 * 102
    assert figures(found) == [pytest.approx(line, rel=1e-4, nan_ok=True) for line in figures(due)]
    for path in (tmp_path / "alone").glob("checkpoint-*"):
        ours, theirs = (torch.load(folder / path.name / "optimizer.pt") for folder in (tmp_path / "out", path.parent))
        torch.testing.assert_close(ours["state"], theirs["state"], rtol=0, atol=1e-6)


def test_a_trainer_repeats_an_evaluation_that_a_stop_interrupts(clock, tmp_path):
    class Stopping(transformers.TrainerCallback):
        def on_prediction_step(self, args, state, control, **_):
            if run.starts == 1:
                (guard,) = run.processes[0]._guards()
                run.stop()
                guard.leave(done=False, is_interrupted=True)  # as the thread does that enforces a stop
                raise SystemExit

    def evaluating(folder, rendezvous=None, paced=lambda model: model):
        own = {
            "eval_strategy": "steps",
            "eval_steps": 7,
            "lr_scheduler_type": "reduce_lr_on_plateau",
            "warmup_steps": 0,
        }
        plain = trainer(folder, model=paced(Net()), callbacks=[Stopping()], gradient_accumulation_steps=4, **own)
        (plain if rendezvous is None else distribute(plain, rendezvous=rendezvous)).train()
        return plain

    run = Restarts(clock, guests=0)
    found, due = run.train(partial(evaluating, tmp_path / "out")), evaluating(tmp_path / "alone")
    assert_as_alone(run, found.model, due.model)
    assert figures(found) == [pytest.approx(line, rel=1e-4) for line in figures(due)]


def test_a_trainer_does_not_continue_later_weights_with_the_optimizer_of_its_checkpoint(clock, tmp_path):
    run = disturbed(clock, "kill", 47, 12.0)
    run.before_start = lambda: shutil.rmtree(run.folder / OF_RUN, ignore_errors=True)
    run.train(lambda place, paced: train(tmp_path / "out", place, paced))
    assert run.said("The optimizer of step 7 is of other weights, and is not used")


def test_the_total_of_a_trainer_that_continues_a_plain_checkpoint_leaves_out_its_epochs(clock, tmp_path):
    train(tmp_path, None)
    for step in 21, 26:
        shutil.rmtree(tmp_path / f"checkpoint-{step}")
    run = Restarts(clock, guests=0)
    run.train(lambda place, paced: train(tmp_path, place, paced))
    assert run.run.server.status()["total"] == run.run.server.status()["minibatches"] == 26 - 14


class Average:
    def __init__(self):
        self.value = torch.zeros(2, 8)

    def update(self, net):
        self.value = self.value.lerp(net.out.weight.detach(), 0.1)

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def accelerated(folder, rendezvous, paced=lambda model: model):
    accelerator, model = Accelerator(cpu=True, gradient_accumulation_steps=4, rendezvous=rendezvous), Net()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    parts = (
        paced(model),
        optimizer,
        DataLoader(examples(102), 2),
        torch.optim.lr_scheduler.LinearLR(optimizer, 0.1, 1, 20),
    )
    model, optimizer, loader, scheduler = accelerator.prepare(*parts)
    accelerator.register_for_checkpointing(average := Average())
    accelerator.max_steps = 24
    if folder.exists():
        accelerator.load_state(folder)
    for _ in accelerator.epochs(2):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                accelerator.unwrap_model(model).out.bias.data[0] = 0.5
                average.update(model)
                for _ in accelerator.every(7):
                    accelerator.save_state(folder)
            if accelerator.global_step >= 24:
                break
    accelerator.end_training()
    return model, average.value


@EVENTS
def test_accelerate_ends_as_an_undisturbed_script_with_its_last_write(clock, tmp_path, event, at, every):
    run = disturbed(clock, event, at, every)
    found, average = run.train(lambda place, paced: accelerated(tmp_path / "out", place, paced))
    due, due_average = accelerated(tmp_path / "alone", None)
    assert_as_alone(run, found, due)
    torch.testing.assert_close(average, due_average)


class Module(L.LightningModule):
    def __init__(self, net) -> None:
        super().__init__()
        self.net = net

    def training_step(self, batch, batch_idx):
        return self.net(**batch)["loss"] * (1 + batch_idx % 3) * (1 + self.current_epoch) / (1 + self.global_step)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 0.1, 1, 20)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Averaging(Average, L.Callback):
    """Puts the average into the model at the end."""

    def on_before_optimizer_step(self, trainer, module, optimizer):
        self.update(module.net)

    def on_train_end(self, trainer, module):
        module.net.out.weight.data.copy_(self.value)


def fit(folder, rendezvous, paced=lambda model: model):
    saver, last = (
        L.pytorch.callbacks.ModelCheckpoint(folder, every_n_train_steps=7, save_last=True),
        folder / "last.ckpt",
    )
    L.Trainer(
        strategy=OffbeatStrategy(rendezvous=rendezvous) if rendezvous else "auto", accelerator="cpu", max_epochs=2,
        accumulate_grad_batches=4, logger=False, callbacks=[saver, Averaging()], enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(module := Module(paced(Net())), DataLoader(examples(102), 2), ckpt_path=last if last.exists() else None)  # fmt: skip
    return module


@EVENTS
def test_lightning_ends_as_an_undisturbed_trainer_with_its_last_write(clock, tmp_path, event, at, every):
    run = disturbed(clock, event, at, every)
    found = run.train(lambda place, paced: fit(tmp_path / "out", place, paced))
    assert_as_alone(run, found, fit(tmp_path / "alone", None))


@pytest.mark.parametrize("micro_batches", [1, 4], ids=["whole steps", "shared steps"])
@pytest.mark.parametrize("ending", ["end_training", "exit"])
def test_the_result_has_what_a_script_for_accelerate_sets_after_its_loop(clock, micro_batches, ending):
    def script(rendezvous, paced):
        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=micro_batches, rendezvous=rendezvous)
        net = paced(Net())
        model, optimizer, loader = accelerator.prepare(
            net, torch.optim.SGD(net.parameters(), 0.01), DataLoader(data, 2)
        )
        accelerator.max_steps = 3
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.global_step >= 3:
                break
        accelerator.wait_for_everyone()
        net.out.weight.data.fill_(0.5)
        if ending == "end_training":
            accelerator.end_training()

    run, data = Restarts(clock, guests=0), examples()
    run.train(script)
    assert (run.model["out.weight"] == 0.5).all()
