"""Programs for a Trainer, accelerate and Lightning that use DDP, and do not know offbeat. The first argument chooses one."""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

CLIP = 0.2 if "clip" in sys.argv else 1e9
torch.manual_seed(0)
DATA = [{"x": x, "labels": x[:3].argmax()} for x in torch.randn(13 * 16, 6)]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 3))

    def forward(self, x, labels):
        return {"loss": nn.functional.cross_entropy(self.layers(x), labels)}


net = Net()
optimizer = torch.optim.SGD(net.parameters(), 0.2, momentum=0.5)


def with_trainer():
    from transformers import Trainer, TrainingArguments

    settings = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2, "num_train_epochs": 2}
    settings |= {"eval_strategy": "steps", "eval_steps": 10, "save_steps": 10, "logging_steps": 5, "report_to": []}
    arguments = TrainingArguments("out", use_cpu=True, ddp_backend="gloo", max_grad_norm=CLIP, **settings)
    Trainer(net, arguments, train_dataset=DATA, eval_dataset=DATA[:16], optimizers=(optimizer, None)).train()


def with_accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model, stepper, loader = accelerator.prepare(net, optimizer, DataLoader(DATA, 4, shuffle=True))
    for _ in range(2):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(loss := model(**batch)["loss"])
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), CLIP)
                stepper.step()
                stepper.zero_grad()
        accelerator.print(accelerator.gather(loss.detach()))
        accelerator.save_state("out")


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.automatic_optimization = net, "manual" not in sys.argv

        def training_step(self, batch):
            self.log("loss", loss := self.net(**batch)["loss"], sync_dist=True, batch_size=8)
            if not self.automatic_optimization:
                self.optimizers().zero_grad()
                self.manual_backward(loss)
                self.optimizers().step()
            return loss

        def validation_step(self, batch):
            self.log("validation", self.net(**batch)["loss"], sync_dist=True, batch_size=8)

        def configure_optimizers(self):
            return optimizer

    settings = {"accelerator": "cpu", "devices": 2, "strategy": "ddp", "logger": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(max_epochs=2, gradient_clip_val=CLIP if "clip" in sys.argv else None, **settings)
    trainer.fit(Module(), DataLoader(DATA, 8, shuffle=True), DataLoader(DATA[:16], 8))


{"trainer": with_trainer, "accelerate": with_accelerate, "lightning": with_lightning}[sys.argv[1]]()
torch.save({"last": [t.clone() for t in net.state_dict().values()]}, f"rank-{dist.get_rank()}.pt")
