"""A worker imports what it uses. Each test starts new interpreters, because those of the fork server have everything."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cases import matrix_except

PLAIN = """
import torch
import offbeat as ob

model = torch.nn.Linear(3, 1)
replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1))
for x in replica.shard(torch.utils.data.DataLoader(torch.randn(16, 3), 2)):
    replica.zero_grad()
    (loss := model(x).square().mean()).backward()
    replica.step(loss)
"""
TRAINER = """
import torch
from transformers import Trainer, TrainingArguments

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

args = TrainingArguments("hf", max_steps=4, save_strategy="no", report_to="none", use_cpu=True)
Trainer(Net(3, 1), args, train_dataset=[{"x": x} for x in torch.randn(32, 3)]).train()
"""
LISTING = """
import sys
with open("modules.txt", "w") as file:
    print(*sys.modules, file=file)
"""
OF_WHOLE_STEPS = {"added_moves", "async_local_sgd", "compressed", "sparse_loco"}
"""The automatic mode, and the files from which it takes its parts."""
RUNS = {
    "automatic": (PLAIN, [], set()),
    "auto by name": (PLAIN, ["--method", "auto"], set()),
    "trainer": (TRAINER, ["--trainer"], set()),
    "named": (PLAIN, ["--method", "slowmo(SGP(), period=2)"], {"slowmo", "decentralized"}),
}


def run_python(folder: Path, *words: str) -> None:
    done = subprocess.run([sys.executable, *words], cwd=folder, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("name", matrix_except(RUNS, "automatic", "named"))
def test_a_worker_loads_no_simulator_task_or_other_method(tmp_path: Path, name: str) -> None:
    script, flags, own = RUNS[name]
    if script is TRAINER:
        pytest.importorskip("transformers")
    (tmp_path / "train.py").write_text(script + LISTING)
    run_python(tmp_path, "-m", "offbeat", "launch", "--workers", "1", *flags, "train.py")
    loaded = (tmp_path / "modules.txt").read_text().split()
    unused = tuple(f"offbeat.{part}" for part in ("simulator", "tasks", "experiment", "replica.simulated", "cli"))
    assert [module for module in loaded if module.startswith(unused)] == []
    assert {module.split(".")[2] for module in loaded if module.startswith("offbeat.methods.")} - {
        "_lookup"
    } == OF_WHOLE_STEPS | own


def test_a_name_that_is_imported_alone_is_the_one_that_comes_with_all(tmp_path: Path) -> None:
    code = """
import sys
import offbeat as ob
from offbeat.names import method_of, names, read

assert ob.methods.find("dana-zero") is ob.DanaZero and ob.methods.find("auto") is ob.Automatic
assert method_of("gap-aware(lr=0.1 * Warmup(5), correction=GlobalGapPenalty())").correction
alone = {name: getattr(ob, name) for name in ("Replica", "SGD", "Trace", "Diverged", "GEM")}
assert not {"offbeat.simulator", "offbeat.tasks", "offbeat.methods.wrappers"} & sys.modules.keys()

class SSP(ob.ASGD): ...
class Own(ob.ASGD): ...
assert ob.methods.find("ssp") is type(read("SSP()")) is ob.methods.wrappers.SSP  # the library's takes precedence
assert type(method_of("own")) is type(read("Own()")) is Own

known = names()
public = {name: getattr(home, name) for home in (ob.methods, ob) for name in home.__all__ if name not in ("find", "all_methods")}
assert [name for name, value in public.items() if getattr(ob, name) is not value] == []
assert alone.items() <= public.items() and names().keys() & public.keys() <= known.keys()
"""
    run_python(tmp_path, "-c", code)
