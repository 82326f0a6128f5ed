"""Programs that people run, on real processes: TRL's command without a change, and a script for accelerate."""

import json
import signal

import pytest
import torch

import offbeat as ob
from tests.support.gate import Gate
from tests.support.runs import Processes, wait_until

# Minibatch k moves weight k alone, so the weights show which minibatches a model has.
SCRIPT = """
import json, sys, torch
from gate import Gate
from offbeat.integrations.accelerate import Accelerator

accelerator, model = Accelerator(cpu=True, gradient_accumulation_steps=2), torch.nn.Linear(60, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), 2.0)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1.0)
loader = torch.utils.data.DataLoader(torch.eye(60), shuffle=True)
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
accelerator.max_steps, step = 90, int(sys.argv[1])
if step:
    accelerator.load_state(f"step-{step}")
for epoch in range(step // 30, 3):
    for x in loader:
        with accelerator.accumulate(model):
            accelerator.backward(-model(x).sum())
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            Gate().wait(accelerator.replica.id, accelerator.replica.passes.guard.terminating)
            step = accelerator.global_step
            for step in accelerator.every(20):
                accelerator.save_state(f"step-{step}")
        if step >= 90:
            break
accelerator.wait_for_everyone()
if accelerator.is_main_process:
    json.dump([model.weight.flatten().tolist(), scheduler.scheduler.last_epoch], open("result", "w"))
"""


def test_a_script_for_accelerate_trains_each_minibatch_once_across_a_stop_and_from_its_checkpoint(
    processes: Processes,
) -> None:
    pytest.importorskip("accelerate")
    folder, gate = processes.folder, Gate(str(processes.folder))
    gate.install()
    (folder / "train.py").write_text(SCRIPT)
    launch = "launch", "--workers", "2", "--method", "asgd"

    def result(*words: str) -> list[object]:
        process = processes.offbeat(*launch, *words)
        assert processes.wait(process) == 0, processes.output(process)
        return json.loads((folder / "result").read_text())

    first = processes.offbeat(*launch, "--out", "run", "train.py", "0")
    for steps in range(4, 49, 4):  # side by side, or else worker 0 may miss a checkpoint while it waits at the gate
        gate.allow(2, range(2))
        wait_until(lambda steps=steps: gate.passed() == steps, f"{steps} steps")
    first.send_signal(signal.SIGINT)
    assert processes.wait(first) == 130
    gate.open()
    assert result("--resume", "--out", "run", "train.py", "0") == [[3.0] * 60, 90]
    assert sorted(path.name for path in folder.glob("step-*")) == [f"step-{step}" for step in (20, 40, 60, 80)]
    weights, position = result("--out", "again", "train.py", "40")
    assert (min(weights), position) == (3.0, 90)
    assert sum(weights) <= 180 + 4  # the other worker may step between the two parts of a checkpoint


def test_the_command_of_trl_runs_unchanged(processes: Processes) -> None:
    pytest.importorskip("trl")
    import transformers

    from tests.support.pretrained import number_tokenizer

    folder, sizes = processes.folder, {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=40, pad_token_id=0, eos_token_id=1, num_hidden_layers=1, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "model")
    number_tokenizer().save_pretrained(folder / "model")
    (folder / "data").mkdir()
    texts = (" ".join(str(3 + (k + i) % 37) for i in range(6)) for k in range(80))
    (folder / "data/train.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    flags = "--model_name_or_path model --dataset_name data --output_dir out --use_peft --use_cpu --bf16 False"
    flags += (
        " --per_device_train_batch_size 2 --num_train_epochs 2 --learning_rate 0.01 --save_steps 30 --report_to none"
    )
    offline = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "HF_HOME": str(folder / "cache")}
    words = "-m", "offbeat", "launch", "--workers", "2", "--out", "run", "--trainer", "trl", "sft", *flags.split()
    process = processes.start(*words, forked=False, **offline)
    assert processes.wait(process) == 0, processes.output(process)
    assert "the program's own files: out\n" in processes.output(process)
    assert json.loads((folder / "run/status.json").read_text())["output"] == "out"

    from safetensors.torch import load_file

    assert len(ob.Trace.read(folder / "run/trace.jsonl")) == 80
    assert {path.name for path in folder.glob("out/checkpoint-*")} == {f"checkpoint-{step}" for step in (30, 60, 80)}
    adapter, result = load_file(folder / "out/adapter_model.safetensors"), torch.load(folder / "run/model.pt")
    assert all(torch.equal(x, result[name.replace(".weight", ".default.weight")]) for name, x in adapter.items())
    assert all(x.any() for x in adapter.values())


PREPARING = """
import os, pathlib
from accelerate import PartialState
from accelerate.utils import broadcast_object_list

state, worker = PartialState(), os.environ["OFFBEAT_WORKER"]
with state.local_main_process_first():
    if state.is_main_process:
        pathlib.Path("data").write_text(worker)
    data = pathlib.Path("data").read_text()
(name,) = broadcast_object_list([worker if state.is_main_process else None])

import torch, transformers

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

class Caching(transformers.Trainer):
    def _precompute_ref_logps(self):
        return self.accelerator.is_main_process

args = transformers.TrainingArguments("out", use_cpu=True, save_strategy="no", report_to="none")
trainer = Caching(Net(1, 1), args, train_dataset=[{"x": torch.ones(1)}] * 64)
caches = trainer._precompute_ref_logps()
trainer.train()
if is_main := trainer.accelerator.is_main_process:
    pathlib.Path("merged").write_text(worker)
trainer.accelerator.wait_for_everyone()
pathlib.Path(f"seen-{worker}").write_text(f"{data} {name} {caches} {is_main} {pathlib.Path('merged').read_text()}")
"""


def test_an_unchanged_trainer_prepares_and_merges_at_one_worker_and_the_other_waits(processes: Processes) -> None:
    pytest.importorskip("transformers")
    (processes.folder / "train.py").write_text(PREPARING)
    process = processes.start("-m", "offbeat", "launch", "--workers", "2", "--trainer", "train.py", forked=False)
    assert processes.wait(process) == 0, processes.output(process)
    assert [(processes.folder / f"seen-{k}").read_text() for k in range(2)] == ["0 0 True True 0", "0 0 True False 0"]
