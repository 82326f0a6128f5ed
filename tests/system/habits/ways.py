"""The ways in. Each trains a `Script` as the manual says, or without offbeat if that has no rendezvous."""

from collections.abc import Callable

import accelerate
import lightning
import transformers
from torch.utils.data import default_collate

import offbeat as ob
from offbeat.integrations.accelerate import Accelerator
from offbeat.integrations.huggingface import distribute
from offbeat.integrations.lightning import OffbeatStrategy

from .habits import KeepsBest, Sums
from .script import BATCH, EPOCHS, Script


def plain_loop(script: Script) -> None:
    model, optimizer, loader, size = script.model, script.optimizer(), script.loader(), script.draw.accumulate
    step = 0
    for _ in range(EPOCHS):
        batches = list(loader)
        for first in range(0, len(batches), size):
            step += 1
            total = 0.0
            for batch in batches[first : first + size]:
                loss = model(batch)["loss"] / size
                loss.backward()
                total += loss.item()
            script.log("loss", step, total)
            if script.has(Sums):
                script.log("sum", step, sum(batch["number"].sum() for batch in batches[first : first + size]))
            script.with_gradients(step)
            optimizer.step()
            optimizer.zero_grad()
            script.after_step(step)


def own_loop(script: Script) -> None:
    (plain_loop if script.rendezvous is None else shared_loop)(script)


def shared_loop(script: Script) -> None:
    model, loader = script.model, script.loader()
    replica = ob.Replica(model, optimizer=script.optimizer(), rendezvous=script.rendezvous)
    replica.share_steps()
    for _ in replica.epochs(EPOCHS):
        for micro_batches in replica.shard(loader, accumulate=script.draw.accumulate):
            for batch in micro_batches:
                loss = model(batch)["loss"] / len(micro_batches)
                loss.backward()
                micro_batches.record(loss=loss, sum=batch["number"].sum())
            step = replica.global_step + 1
            script.log("loss", step, micro_batches.total("loss"))
            if script.has(Sums):
                script.log("sum", step, micro_batches.total("sum"))
            script.with_gradients(step)
            replica.step()
            script.after_step(replica.global_step)
    replica.finish()


def with_accelerate(script: Script) -> None:
    is_alone = script.rendezvous is None
    options = {"cpu": True, "gradient_accumulation_steps": script.draw.accumulate}
    accelerator = (
        accelerate.Accelerator(**options) if is_alone else Accelerator(rendezvous=script.rendezvous, **options)
    )
    model, optimizer, loader = accelerator.prepare(script.model, script.optimizer(), script.loader())
    accelerator.max_steps = script.draw.steps
    script.ends_step = lambda: accelerator.sync_gradients
    step, losses = 0, []
    for _ in range(EPOCHS) if is_alone else accelerator.epochs(EPOCHS):
        for batch in loader:
            with accelerator.accumulate(model):
                loss = model(batch)["loss"]
                accelerator.backward(loss)
                losses.append(loss.item())
                optimizer.step()
                if accelerator.sync_gradients:
                    step = step + 1 if is_alone else accelerator.global_step
                    script.with_gradients(step)
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                script.log("loss", step, sum(losses) / len(losses) if is_alone else accelerator.step_loss)
                losses.clear()
                script.after_step(step)
    accelerator.end_training()


class Hooks(transformers.TrainerCallback):
    def __init__(self, script: Script) -> None:
        self.script = script

    def on_optimizer_step(self, args, state, control, **_):
        self.script.with_gradients(state.global_step + 1)

    def on_step_end(self, args, state, control, **_):
        self.script.after_step(state.global_step)


class Summing(transformers.Trainer):
    total = 0

    def compute_loss(self, model, inputs, *args, **kwargs):
        if model.training:
            self.total += int(inputs["number"].sum())
        return super().compute_loss(model, inputs, *args, **kwargs)


def with_trainer(script: Script) -> None:
    options = {
        "per_device_train_batch_size": BATCH, "gradient_accumulation_steps": script.draw.accumulate,
        "num_train_epochs": EPOCHS, "lr_scheduler_type": "constant", "max_grad_norm": 0, "logging_steps": 1,
        "save_strategy": "no", "remove_unused_columns": False, "report_to": "none", "use_cpu": True,
        "disable_tqdm": True, "dataloader_pin_memory": False,
    }  # fmt: skip
    if script.has(KeepsBest):
        options |= {"load_best_model_at_end": True, "eval_strategy": "steps", "save_strategy": "steps"}
        options |= {"eval_steps": script.draw.steps // 4, "save_steps": script.draw.steps // 4}
    examples = script.examples()
    trainer = (Summing if script.has(Sums) else transformers.Trainer)(
        script.model,
        transformers.TrainingArguments(str(script.folder), **options),
        default_collate,
        train_dataset=examples,
        eval_dataset=examples[:16],
        callbacks=[Hooks(script)],
        optimizers=(script.optimizer(), None),
    )
    trainer.remove_callback(transformers.PrinterCallback)
    script.ends_step = lambda: trainer.accelerator.sync_gradients
    (trainer if script.rendezvous is None else distribute(trainer, rendezvous=script.rendezvous)).train()
    for line in trainer.state.log_history:
        for name in line.keys() & {"loss", "eval_loss"}:
            script.log(name, line["step"], line[name])
    if script.has(Sums):
        script.log("sum", 0, trainer.total)


class Module(lightning.LightningModule):
    def __init__(self, script: Script) -> None:
        super().__init__()
        self.script, self.model = script, script.model

    def configure_optimizers(self):
        return self.script.optimizer()

    def training_step(self, batch):
        if self.script.has(Sums):
            self.log("sum", batch["number"].sum().float(), on_step=False, on_epoch=True, reduce_fx="sum", batch_size=1)
        return self.model(batch)["loss"]

    def optimizer_step(self, *args, **kwargs):
        super().optimizer_step(*args, **kwargs)
        self.script.with_gradients(self.global_step)
        self.script.after_step(self.global_step)

    def on_train_epoch_end(self):
        if "sum" in self.trainer.callback_metrics:
            self.script.log("sum", self.current_epoch, self.trainer.callback_metrics["sum"])


def with_lightning(script: Script) -> None:
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="auto" if script.rendezvous is None else OffbeatStrategy(rendezvous=script.rendezvous),
        max_epochs=EPOCHS,
        accumulate_grad_batches=script.draw.accumulate,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    script.ends_step = lambda: not trainer.fit_loop._should_accumulate()
    trainer.fit(Module(script), script.loader())


TRAIN: dict[str, Callable[[Script], None]] = {
    "loop": own_loop,
    "accelerate": with_accelerate,
    "trainer": with_trainer,
    "lightning": with_lightning,
}
