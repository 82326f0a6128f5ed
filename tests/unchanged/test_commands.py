"""The commands with programs that have never heard of offbeat."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import offbeat as ob
from offbeat._base.porting import has_port
from offbeat.cli import main

START = """
import os, torch
from torch import nn
from torch.utils.data import DataLoader
torch.manual_seed(0)
rows, model = torch.randn(64, 4), nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
def loss_of(model, x):
    return (model(x) - x.sum(1, keepdim=True)).square().mean()
"""
END = """
print("weights", torch.cat([t.flatten() for t in model.state_dict().values()]).tolist())
"""
PLAIN = """
open(f"start-{os.getpid()}", "w").close()
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
for x in DataLoader(rows, 4):
    optimizer.zero_grad()
    loss_of(model, x).backward()
    optimizer.step()
"""
DDP = """
assert "RANK" not in os.environ and os.environ.get("RANK") is None or "TORCHELASTIC_RUN_ID" in os.environ
assert int(os.environ["LOCAL_RANK"]) == 0
torch.distributed.init_process_group("gloo")
wrapped, sampler = nn.parallel.DistributedDataParallel(model), torch.utils.data.DistributedSampler(rows)
for epoch in range(2):
    sampler.set_epoch(epoch)
    optimizer = torch.optim.SGD(wrapped.parameters(), 0.05, momentum=0.9)
    for x in DataLoader(rows, 8, sampler=sampler):
        optimizer.zero_grad()
        (loss := loss_of(wrapped, x)).backward()
        optimizer.step()
        torch.distributed.all_reduce(loss.detach())
torch.distributed.destroy_process_group()
"""
ACCELERATE = """
import accelerate
accelerator = accelerate.Accelerator(gradient_accumulation_steps=2, cpu=True)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.1, 16)
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, DataLoader(rows, 2), scheduler)
for x in loader:
    with accelerator.accumulate(model):
        accelerator.backward(loss_of(model, x))
        optimizer.step(), scheduler.step(), optimizer.zero_grad()
"""
LIGHTNING = """
import lightning as L
class Net(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = model
    def training_step(self, x):
        return loss_of(model, x)
    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)
L.Trainer(max_epochs=1, accelerator="cpu", enable_progress_bar=False).fit(Net(), DataLoader(rows, 4))
"""
TRAINER = """
import transformers
class Net(nn.Sequential):
    def forward(self, x):
        return {"loss": loss_of(model, x)}
args = transformers.TrainingArguments("out", num_train_epochs=2, learning_rate=0.01, max_grad_norm=0, use_cpu=True)
transformers.Trainer(Net(model), args, train_dataset=[{"x": x} for x in rows]).train()
"""
PROGRAMS = {"torch": PLAIN, "torch.distributed": DDP, "accelerate": ACCELERATE}
PROGRAMS |= {"lightning": LIGHTNING, "transformers": TRAINER}


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


def weights_in(output):
    return torch.tensor(json.loads(output.rpartition("weights [")[2].partition("]")[0].join("[]")))


@pytest.mark.parametrize("library", PROGRAMS)
def test_a_program_needs_no_flag_and_one_worker_has_its_lone_weights(library, capfd):
    pytest.importorskip(library)
    Path("train.py").write_text(START + PROGRAMS[library] + END)
    launcher = ["-m", "torch.distributed.run", "--standalone"] * (library == "torch.distributed")
    alone = subprocess.run([sys.executable, *launcher, "train.py"], capture_output=True, text=True, check=True)
    assert main(["simulate", "--method", "all-reduce", "--workers", "1", "--out", "run", "train.py"]) == 0
    assert torch.equal(weights_in(capfd.readouterr().out), weights_in(alone.stdout))
    trace = ob.Trace.read("run/trace.jsonl")
    assert (len(trace), trace.header["unchanged"]) == (16, True)


def test_a_script_with_several_ranks_of_its_own_is_refused(capfd):
    Path("train.py").write_text(START + 'torch.distributed.init_process_group("gloo", rank=0, world_size=2)')
    assert main(["simulate", "train.py"]) == 2
    assert "set the script's own world size to 1" in " ".join(capfd.readouterr().err.split())


def test_launch_refuses_a_script_without_a_port_before_a_second_copy_has_begun(capfd):
    Path("train.py").write_text(START + PLAIN + END)
    assert main(["launch", "--workers", "3", "train.py"]) == 2
    output = capfd.readouterr()
    assert "has made no Replica" in " ".join(output.err.split())
    assert "weights" not in output.out
    assert len(list(Path().glob("start-*"))) == 1


def test_launch_takes_a_script_whose_port_is_in_another_file():
    port = "import offbeat as ob\ndef port(model, optimizer):\n    return ob.Replica(model, optimizer=optimizer)"
    Path("porting.py").write_text(port)
    loop = "replica = port(model, optimizer)\nfor x in replica.shard(DataLoader(rows, 4)):\n"
    loop += "    loss_of(model, x).backward()\n    replica.step()\n"
    Path("train.py").write_text(START + "from porting import port" + PLAIN + loop)  # it pretrains
    assert main(["launch", "--workers", "2", "--method", "all-reduce", "--out", "run", "train.py"]) == 0
    assert {event.worker for event in ob.Trace.read("run/trace.jsonl")} == {0, 1}


@pytest.mark.parametrize(
    ("source", "is_port"),
    [
        ("import offbeat as ob\nob.Replica(model)", True),
        ("def main():\n    from offbeat.integrations.accelerate import Accelerator", True),
        ("from offbeat.tasks import mnist", False),
        ("class Replica(Server): pass", False),
    ],
)
def test_a_port_makes_a_replica_or_imports_an_integration(source, is_port):
    Path("train.py").write_text(source)
    assert has_port("train.py") is is_port
