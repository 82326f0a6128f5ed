"""The example that fine-tunes a pretrained model, with a tiny random model of the same class."""

import re
import runpy
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

import offbeat as ob
from tests import ROOT
from tests.support.pretrained import TEXT, save_tiny_model
from tests.support.runs import ForkServer, Processes

EXAMPLES = ROOT / "examples"


@pytest.fixture(scope="module")
def fork_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ForkServer]:
    """A server whose processes have already imported the packages of the example."""
    server = ForkServer(tmp_path_factory.mktemp("forks"), "peft", "transformers.models.llama.modeling_llama")
    yield server
    server.close()


def losses(output: str) -> list[float]:
    return [float(text) for text in re.findall(r"validation loss ([\d.]+)", output)]


def loss_of(result: Path, base: Path, lora: bool) -> float:
    """The validation loss of the model that ``from_pretrained`` loads from the folder ``result``."""
    model = AutoModelForCausalLM.from_pretrained(base if lora else result)
    model = PeftModel.from_pretrained(model, result) if lora else model
    valid = torch.tensor(AutoTokenizer.from_pretrained(base)(TEXT).input_ids[96 * 8 : 104 * 8]).view(8, 8)
    return model(valid, labels=valid).loss.item()


@pytest.mark.parametrize("lora", [0, 4])
def test_the_plain_script_learns_and_saves(
    lora: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.setattr(sys, "argv", ["finetune_plain.py", *save_tiny_model(tmp_path / "base"), "--lora", str(lora)])
    runpy.run_path(str(EXAMPLES / "finetune_plain.py"), run_name="__main__")
    before, after = losses(capsys.readouterr().out)
    assert after < before - 0.1
    result = tmp_path / "runs" / "finetune-plain"
    assert loss_of(result, tmp_path / "base", lora > 0) == pytest.approx(after, abs=1e-3)


@pytest.mark.parametrize("lora", [0, 4])
def test_three_workers_learn_and_the_result_loads_by_from_pretrained(lora: int, processes: Processes) -> None:
    base, run = processes.folder / "base", processes.folder / "run"
    script = str(EXAMPLES / "finetune.py"), *save_tiny_model(base), "--lora", str(lora)
    process = processes.offbeat("launch", "--workers", "3", "--out", "run", *script, HF_HUB_OFFLINE="1")
    assert processes.wait(process) == 0, processes.output(process)
    assert (
        f"load it with {'PeftModel.from_pretrained(base, ' if lora else 'from_pretrained('}'run')"
        in processes.output(process)
    )
    assert len(ob.Trace.read(run / "trace.jsonl")) == 48
    before, after = losses((run / "logs" / "worker-0.log").read_text())
    assert after < before - 0.03
    assert loss_of(run, base, lora > 0) < before - 0.03
