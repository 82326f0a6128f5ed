"""Twins of Lightning's Trainer."""

from random import Random

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from tests.system.twins.rows import Outcome, Row, compare, table

L = pytest.importorskip("lightning")
from offbeat.integrations.lightning import OffbeatStrategy  # noqa: E402
from tests.integrations.test_huggingface import Net, examples  # noqa: E402

CALLBACKS = L.pytorch.callbacks
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:lightning", "ignore::FutureWarning")


class Module(L.LightningModule):
    def __init__(self, net) -> None:
        super().__init__()
        self.net, self.seen = net, []

    def training_step(self, batch, batch_idx):
        loss = self.net(**batch)["loss"] * (1 + batch_idx % 3) / (1 + self.global_step)
        self.log("loss", loss, on_step=False, on_epoch=True, batch_size=2)
        return loss

    def on_before_optimizer_step(self, optimizer):
        self.seen += [self.global_step, float(nn.utils.get_total_norm(p.grad for p in self.parameters()))]

    def validation_step(self, batch):
        self.log("validation", loss := self.net(**batch)["loss"], batch_size=4)
        self.seen += [self.global_step, float(loss)]

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.LinearLR(optimizer), "interval": "step"}]


class Annealing(Module):
    calls = 0

    def training_step(self, batch, batch_idx):
        self.calls += 1
        return super().training_step(batch, batch_idx) * self.calls


class LogsRarely(Module):
    """Its first such log is of a micro-batch that a helper may get."""

    def training_step(self, batch, batch_idx):
        for first in 9, 10, 13, 14:
            if batch_idx in (first, 26):
                self.log(f"rare {first}", 1.0, on_step=False, on_epoch=True, reduce_fx="sum", batch_size=2)
        return super().training_step(batch, batch_idx)


class Taught(Module):
    """The loss pulls towards a moving average of the net, which follows each step."""

    def __init__(self, net) -> None:
        super().__init__(net)
        self.teacher = Net().requires_grad_(False)

    def training_step(self, batch, batch_idx):
        out = self.net(**batch)
        return out["loss"] + 3 * (out["logits"] - self.teacher(batch["x"] / 2)["logits"]).square().mean()

    def on_before_optimizer_step(self, optimizer):
        pass

    def optimizer_step(self, *args, **kwargs):
        super().optimizer_step(*args, **kwargs)
        self.average()

    @torch.no_grad()
    def average(self):
        torch._foreach_lerp_(list(self.teacher.parameters()), list(self.net.parameters()), 0.2)


class TaughtByMicroBatches(Taught):
    optimizer_step = Module.optimizer_step

    def on_train_batch_end(self, *_):
        self.average()


class Finetuned(Module):
    @property
    def backbone(self):
        return self.net.inside

    def on_before_optimizer_step(self, optimizer):
        self.seen += [group["lr"] for group in optimizer.param_groups]

    def configure_optimizers(self):
        return torch.optim.AdamW([p for p in self.parameters() if p.requires_grad], 0.01)


def fit(seat, kind=Module, loading=dict, callbacks=list, **options):
    """Three epochs whose last steps are short, with validations within them, a log and a checkpoint for each."""
    usual = {
        "accelerator": "cpu", "max_epochs": 3, "accumulate_grad_batches": 4, "gradient_clip_val": 0.1,
        "val_check_interval": 16, "inference_mode": False, "enable_progress_bar": False, "enable_model_summary": False,
    }  # fmt: skip
    saving = CALLBACKS.ModelCheckpoint(seat.folder, save_top_k=-1, save_on_train_epoch_end=True)
    trainer = L.Trainer(
        strategy=OffbeatStrategy(rendezvous=seat.rendezvous) if seat.rendezvous else "auto",
        logger=L.pytorch.loggers.CSVLogger(seat.folder),
        callbacks=[saving, *callbacks()],
        **usual | options,
    )
    module = kind(seat.paced(Net()))
    trainer.fit(module, DataLoader(examples(54), 2, shuffle=True, **loading()), DataLoader(examples(4), 4))
    return Outcome(module, module.seen)


@pytest.fixture(autouse=True)
def _uneven(monkeypatch):
    """The micro-batches seem to have different sizes, so that a worker gets any of them, in any order."""
    rng = Random(0)
    monkeypatch.setattr("offbeat.shared_steps.script.micro_batches.size_of", lambda _: rng.randrange(90, 110))


def own_generator():
    return {"generator": torch.Generator().manual_seed(3)}


@table(
    Row("plain", fit),
    Row("a guest stalls", fit, pcs={"stalls": (5,)}),
    Row("own generator", fit, {"loading": own_generator}),
    Row("limit_train_batches", fit, {"loading": own_generator, "limit_train_batches": 20}),
    Row("loader processes", fit, {"loading": lambda: {"num_workers": 1}}),
    Row("a log that a helper has first", fit, {"kind": LogsRarely}),
    Row("a teacher", fit, {"kind": Taught}),
    Row("a teacher for each micro-batch", fit, {"kind": TaughtByMicroBatches}, refused="teacher"),
    Row("BackboneFinetuning", fit, {"kind": Finetuned, "callbacks": lambda: [CALLBACKS.BackboneFinetuning(1)]}),
    Row(
        "accumulation falls",
        fit,
        {
            "accumulate_grad_batches": 1,
            "callbacks": lambda: [CALLBACKS.GradientAccumulationScheduler({0: 8, 1: 4, 2: 2})],
        },
    ),
    Row("a counter anneals the loss", fit, {"kind": Annealing}, says="goes on alone", helped=0),
)
def test_a_fit_is_its_twin(row, pcs, tmp_path):
    compare(row, pcs, tmp_path)


class TwoOptimizers(Module):
    def __init__(self, net) -> None:
        super().__init__(net)
        self.automatic_optimization = False

    def configure_optimizers(self):
        first, *others = self.parameters()
        return [torch.optim.SGD([first], 0.01), torch.optim.SGD(others, 0.01)]


def test_several_optimizers_are_refused_with_a_cure_that_works(pcs, tmp_path):
    """Local SGD without a method would refuse them again."""
    options = {"kind": TwoOptimizers, "accumulate_grad_batches": 1, "gradient_clip_val": None}
    compare(Row("two optimizers", fit, options, refused="launch with --method added-moves"), pcs, tmp_path)
