"""The README's example, on a host and a guest, for a few steps, and its comparison of the papers' methods."""

import re
import shlex

import pytest

from offbeat.cli.invitation import Invitation
from tests import ROOT
from tests.support.runs import wait_until

peft, transformers = pytest.importorskip("peft"), pytest.importorskip("transformers")
MODEL = "distilbert/distilgpt2"
MEET = """
import os, pathlib, time
pathlib.Path(f"ready-{os.environ['OFFBEAT_WORKER']}").touch()
while len(list(pathlib.Path().glob("ready-*"))) < 2:
    time.sleep(0.1)
"""


def script(title):
    page = (ROOT / "docs/recipes/huggingface.md").read_text("utf-8")
    return re.search(rf'```python title="{title}"\n(.*?)```', page, re.S)[1]


def test_two_pcs_fine_tune_a_pretrained_model_and_the_result_loads(processes, monkeypatch, capsys):
    try:
        transformers.AutoTokenizer.from_pretrained(MODEL)
        transformers.AutoModelForCausalLM.from_pretrained(MODEL)
    except OSError as error:
        pytest.skip(f"{MODEL} cannot be downloaded: {error}")
    monkeypatch.chdir(processes.folder)
    short = re.sub(r"max_steps=\d+", "max_steps=8", (ROOT / "examples/lora.py").read_text("utf-8")).replace(
        "\nTrainer(", f"{MEET}Trainer("
    )
    (processes.folder / "lora.py").write_text(short)

    def start(*words, **variables):
        return processes.offbeat(*words, "--trainer", "lora.py", forked=False, HF_HUB_OFFLINE="1", **variables)

    host = start("launch", "--invite", "--advertise", "127.0.0.1")
    wait_until(lambda: "invitation is only in" in processes.output(host), "the invitation")
    guest = start("join", OFFBEAT_INVITATION=Invitation.stored(processes.folder / "runs/launch").word)
    for process in host, guest:
        assert processes.wait(process) == 0, processes.output(process)
    assert "the run is complete: 8 of 8" in processes.output(guest)
    assert "times as fast as the fastest worker alone" in processes.output(host)

    exec(script("ask.py"), names := {})
    assert "Send 12 chairs." in capsys.readouterr().out
    model = names["model"]
    tokens = names["tokenizer"]('Send 12 chairs. {"item": "chairs", "count": 12}', return_tensors="pt").input_ids
    with model.disable_adapter():
        before = model(tokens, labels=tokens).loss
    assert model(tokens, labels=tokens).loss < 0.8 * before


def test_the_comparison_prints_what_the_readme_shows(processes):
    def rows(text):
        found = re.findall(r"(?m)^([a-z-]+) +(\d+) +([\d.]+) +(\d+) ", text)
        return {(method, workers, seconds): float(score) for method, workers, score, seconds in found}

    readme = (ROOT / "README.md").read_text("utf-8")
    *words, example = shlex.split(re.search(r"(?m)^offbeat (compare .*)$", readme)[1])
    # on a busy machine, torch's threads would spend minutes waiting for each other
    process = processes.offbeat(*words, str(ROOT / example), forked=False, OMP_NUM_THREADS="1")
    assert processes.wait(process, 900) == 0, processes.output(process)
    assert len(rows(readme)) == 6
    assert rows(processes.output(process)) == pytest.approx(rows(readme), rel=0.03)
