"""Twins whose guest is short of memory, comes late, or must not get a step's last micro-batch."""

from itertools import count

import pytest
import torch
from torch.utils.data import DataLoader

import offbeat as ob
from tests.system.twins import test_accelerate, test_lightning, test_trainer
from tests.system.twins.rows import Row, compare, table
from tests.system.twins.test_lightning import CALLBACKS, Finetuned, L, Module, Net, OffbeatStrategy, examples

pytestmark = test_lightning.pytestmark


def short_of_memory(seat, program, **options):
    """The guest's seventh micro-batch fails, with the error of Apple's GPUs."""

    def fail(module, *_):
        if seat.is_guest and module.training and next(calls) == 6:
            raise RuntimeError("MPS backend out of memory")

    def paced(module):
        module.register_forward_hook(fail)
        return seat.paced(module)

    calls = count()
    return program(seat._replace(paced=paced), **options)


class EndsSteps(test_trainer.transformers.Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, **kwargs):
        loss, outputs = super().compute_loss(model, inputs, True, **kwargs)
        if model.training and self.accelerator.sync_gradients and self.is_world_process_zero():
            self.log({"last": loss.item()})
        return (loss, outputs) if return_outputs else loss


class SetsRates(Module):
    def training_step(self, batch, batch_idx):
        if batch_idx % self.trainer.accumulate_grad_batches == 0:
            self.trainer.optimizers[0].param_groups[0]["lr"] = 0.01 / (2 + self.global_step)
        return super().training_step(batch, batch_idx)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


def unfreezing():
    return [CALLBACKS.BackboneFinetuning(1)]


@table(
    Row("accelerate, short of memory", short_of_memory, {"program": test_accelerate.script}),
    Row("Lightning, short of memory", short_of_memory, {"program": test_lightning.fit}),
    Row("a Trainer, short of memory", short_of_memory, {"program": test_trainer.classifier}),
    Row("a Trainer's last micro-batch", test_trainer.classifier, {"kind": EndsSteps}),
    Row(
        "a rate in the first of three",
        test_lightning.fit,
        {"kind": SetsRates, "accumulate_grad_batches": 3},
        helped=0.2,
    ),
    Row(
        "a rate in the first of two",
        test_lightning.fit,
        {"kind": SetsRates, "accumulate_grad_batches": 2},
        says="leaves none for helpers",
        helped=0,
    ),
    Row(
        "a guest joins after the unfreezing",
        test_lightning.fit,
        {"kind": Finetuned, "callbacks": unfreezing, "max_epochs": 5},
        pcs={"delay": 60.0, "second": 1.0},
        helped=0.15,
    ),
)
def test_a_run_is_its_twin(row, pcs, tmp_path):
    compare(row, pcs, tmp_path)


def finetune(folder, strategy, epochs, checkpoint=None):
    saving = CALLBACKS.ModelCheckpoint(folder, save_last=True)
    options = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "limit_val_batches": 0}
    trainer = L.Trainer(
        accelerator="cpu", strategy=strategy, max_epochs=epochs, callbacks=[saving, *unfreezing()], **options
    )
    trainer.fit(module := Finetuned(Net()), DataLoader(examples(12), 2), ckpt_path=checkpoint)
    return module.state_dict()


def test_a_checkpoint_from_after_the_unfreezing_continues_as_it_does_alone(tmp_path):
    results = []
    for name, strategy in ("plain", lambda: "auto"), ("ours", OffbeatStrategy):
        finetune(tmp_path / name, strategy(), 2)
        results.append(finetune(tmp_path / name, strategy(), 4, tmp_path / name / "last.ckpt"))
    torch.testing.assert_close(*results)


def test_a_method_that_cannot_unfreeze_refuses_before_the_first_step(tmp_path):
    with pytest.raises(
        ValueError, match="dana-zero cannot train the frozen parameters that the callback BackboneFinetuning"
    ):
        finetune(tmp_path, OffbeatStrategy(ob.DanaZero()), 2)
    assert not list(tmp_path.iterdir())
