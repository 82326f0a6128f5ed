"""``offbeat simulate`` and ``offbeat compare`` with a user's script."""

import json
import re
import signal
import time
from pathlib import Path

import pytest
import torch

import offbeat as ob
from offbeat.cli import main
from offbeat.cli.command import sigterm_as_ctrl_c
from offbeat.cli.compare import Compare
from offbeat.cli.flags import parse
from offbeat.cli.simulate import Simulate
from offbeat.experiment import script_cells
from offbeat.experiment.script_comparison import ScriptComparison, curve_of, score_of

LOOP = """
import sys, torch, offbeat as ob
from pathlib import Path
with Path("starts.txt").open("a") as file:
    file.write("x")
model = torch.nn.Linear(4, 1)  # without a seed
optimizer = torch.optim.SGD(model.parameters(), 0.005, momentum=0.5)
replica = ob.Replica(model, optimizer=optimizer)
inputs = torch.randn(64, 4)
def loss_of(x):
    return (model(x) - x.sum(1, keepdim=True)).square().mean()
for step in replica.steps(60):
    assert step < 30 or "fail" not in sys.argv, "the disk is on fire"
    (loss := loss_of(torch.randn(8, 4))).backward()
    replica.step(loss)
    for number in replica.every(10):
        with replica.shipped():
            print(f"step {number}: held-out {loss_of(inputs):.6f}")
replica.finish()
torch.save(model.state_dict(), "final.pt")
"""
MINE = """
import dataclasses
import offbeat as ob

@dataclasses.dataclass(frozen=True)
class Patient(ob.LocalSGD):
    gain: float = 1.0
"""
TRAINER = """
import torch, transformers
class Net(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean(), "logits": x}
data = [{"x": x, "labels": x.sum(0, keepdim=True)} for x in torch.randn(64, 4)]
args = transformers.TrainingArguments(
    "output", max_steps=20, learning_rate=0.05, eval_strategy="steps", eval_steps=5, save_steps=10, report_to="none",
    gradient_accumulation_steps=2, use_cpu=True, load_best_model_at_end=True, metric_for_best_model="fit",
)
fits = {5: 1.0, 10: 2.0, 15: 3.0, 20: 0.0}  # step 15 has no checkpoint
measure = lambda _: {"fit": fits[trainer.state.global_step]}
trainer = transformers.Trainer(Net(4, 1), args, train_dataset=data, eval_dataset=data, compute_metrics=measure)
trainer.train()
trainer.save_model("final")
print("last", fits[int(trainer.state.best_model_checkpoint[-2:])])
"""
LIGHTNING = """
import lightning as L, torch
from offbeat.integrations.lightning import OffbeatStrategy
class Net(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def training_step(self, x):
        self.log("train_loss", loss := (self.layer(x) - x.sum(1, keepdim=True)).square().mean())
        return loss
    def validation_step(self, x):
        self.log("fit", -(self.layer(x) - x.sum(1, keepdim=True)).square().mean())
    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.05)
loader = torch.utils.data.DataLoader(torch.randn(64, 4), 8)
best = L.pytorch.callbacks.ModelCheckpoint("output", monitor="fit", mode="min")  # the first
logger = L.pytorch.loggers.CSVLogger("logs")
trainer = L.Trainer(strategy=OffbeatStrategy(), max_epochs=4, callbacks=[best], logger=logger, accelerator="cpu")
trainer.fit(Net(), loader, loader)
trainer.save_checkpoint("final/last.ckpt")
print("last", best.best_model_score.item())
"""


@pytest.fixture(autouse=True)
def _scripts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.syspath_prepend(tmp_path)
    Path("starts.txt").touch()
    monkeypatch.setenv("STARTS", str(tmp_path / "starts.txt"))  # so that a run really appends to it
    for name, text in {
        "train": LOOP,
        "patient": MINE,
        "more": MINE.replace("Patient", "Second"),
        "plain": "pass",
    }.items():
        Path(f"{name}.py").write_text(text, "utf-8")


def said(capfd):
    return " ".join("".join(capfd.readouterr()).split())


@pytest.mark.parametrize(
    ("command", "flags", "script"),
    [
        (Simulate, "--method gem --workers 4", "train.py --epochs 3 --workers 2"),
        (Simulate, "--faults Straggler(1,2)", "train.py"),
        (Simulate, "--import patient.py", "train.py --lr 1"),
        (Simulate, "--import patient.py more.py", "train.py"),
        (Simulate, "--import patient.py more.py --method second", ""),
        (Simulate, "--trainer", "trl sft"),
        (Compare, "--methods dana-zero gem", "train.py"),
        (Compare, "--methods dana-zero gem --workers 4 16", "-m package.train"),
        (Compare, "--gains 1 0.5 --seeds 0 1", "train.py 4"),
        (Compare, "--methods dana-zero gem --workers 4 16", ""),
    ],
)
def test_a_script_may_follow_a_list_of_values(monkeypatch, command, flags, script):
    monkeypatch.setattr(f"{command.__module__}.load", lambda modules: None)  # their methods would stay in this process
    monkeypatch.setattr(f"{command.__module__}.method_of", lambda text: ob.GEM())
    monkeypatch.setattr("offbeat.cli.flags.installed", lambda word: word == "gem")
    for name in "gem", "16":
        Path(name).touch()
    assert parse(command, "it", [*flags.split(), *script.split()]).script == tuple(script.split())


def test_a_methods_own_gain_keeps_its_flag():
    parsed = parse(Simulate, "it", ["--method", "server-optimizer(GEM())", "--gain", "4"])
    assert (parsed.settings.gain, parsed.gain) == (4, 1)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("simulate --lr 0.1 train.py", "--lr needs --method NAME"),
        ("simulate --task digits train.py", "--task has no effect on a script"),
        ("simulate --speedup train.py", "offbeat compare shows the speed-up"),
        ("simulate --method local --workers 2 train.py", "it sends no messages"),
        ("simulate --gain 2", "--gain 2.0: is only for a script"),
        ("simulate --gain 0 train.py", "--gain 0.0: must be a finite number above 0"),
        ("simulate missing.py", "missing.py: there is no such file"),
        ("compare --lr 0.1 train.py", "--lr has no effect on a script"),
        ("compare --gains 1 2", "is only for a script"),
        ("compare --gains 2 2 train.py", "must be different finite numbers"),
        ("compare --score ( train.py", "must be a regular expression"),
        ("compare --higher-is-better train.py", "needs --score"),
        ("launch --gain 2 --exact train.py", "does not go with --exact"),
        ("launch --gain 2", "for a task, set --lr"),
    ],
)
def test_bad_flags_are_refused_before_the_script_runs(capfd, line, message):
    assert main(line.split()) == 2
    assert message in said(capfd)
    assert not Path("starts.txt").read_text("utf-8")


def test_a_script_is_simulated_with_a_method_of_the_users_and_repeats_itself(tmp_path):
    from tests.cli.test_cli import offbeat

    results = []
    for folder in "run-a", "run-b":
        done = offbeat(
            "simulate",
            "--out",
            folder,
            *["--method", "patient", "--workers", "4", "--import", "patient.py", "train.py"],
        )
        assert done.returncode == 0, done.stderr
        results.append((done.stdout.replace(folder, ""), Path(folder, "trace.jsonl").read_bytes()))
    assert results[0] == results[1]
    assert done.stderr.startswith("offbeat: simulating patient: 4 workers need about")
    assert "step 60 of 60" in done.stderr
    assert "step 60: held-out" in done.stdout
    torch.testing.assert_close(torch.load("run-b/model.pt"), torch.load("final.pt"))
    assert done.stderr.count("stay in run-b") == 1
    assert {event.worker for event in ob.Trace.read("run-b/trace.jsonl")} == {0, 1, 2, 3}
    assert "train.py" in Path("run-b/index.html").read_text("utf-8")
    assert not list(Path("run-b").glob(".*.json"))


@pytest.mark.parametrize(
    ("line", "status", "message"),
    [
        ("simulate plain.py", 2, "plain.py has taken no step of an optimizer"),
        ("simulate train.py fail", 3, "train.py has failed with status 1 after 30 steps"),
        ("simulate --memory 0.01 train.py", 2, "train.py is refused: 8 workers need about"),
        ("compare train.py fail", 3, "after 30 steps: AssertionError: the disk is on fire"),
        ("compare --score accuracy train.py", 2, "--score is accuracy, and no line of"),
    ],
)
def test_a_script_that_fails_gets_one_message(capfd, line, status, message):
    assert main(line.split()) == status
    assert message in said(capfd)
    assert "plain" in line or Path("starts.txt").read_text("utf-8") == "x"


def test_a_comparison_begins_with_the_script_alone_and_goes_on_after_an_interruption(capfd, monkeypatch):
    command = ["compare", "--methods", "all-reduce", "--score", "held-out", "--gains", "1", "4", "train.py"]
    start = script_cells.ScriptCells._start

    def interrupted(self, key):
        if key.label != "alone":
            raise KeyboardInterrupt
        return start(self, key)

    with monkeypatch.context() as patched:
        patched.setattr(script_cells.ScriptCells, "_start", interrupted)
        assert main(command) == 130
    text = said(capfd)
    assert "train.py will run 4 times" in text
    assert "2 of 4 runs are kept" in text
    assert Path("starts.txt").read_text("utf-8") == "xx"
    Path("starts.txt").write_text("", "utf-8")

    assert main(command) == 0
    text, folder = said(capfd), Path("runs/compare-train")
    assert Path("starts.txt").read_text("utf-8") == "xx"
    comparison = ScriptComparison.read(folder)
    alone, tuned, plain, faster = comparison.rows()
    assert [str(row.cells[0].key) for row in (alone, tuned, faster)] == [
        "alone, seed 0",
        "alone, gain 4, seed 0",
        "all-reduce, 4 workers, gain 4, seed 0",
    ]
    for row in comparison.rows():
        printed = re.findall(
            r"step (\d+): held-out (\S+)", (folder / row.cells[0].file).with_name("output.txt").read_text("utf-8")
        )
        assert curve_of(row) == [(int(step), float(value)) for step, value in printed]
        assert len(printed) == 6
    assert score_of(tuned) < score_of(faster) < score_of(plain)
    assert [placing.crossing is None for placing in comparison.placings()[1:]] == [False, True, False]
    assert "The script alone did better than every method" in text
    assert "offbeat launch --method all-reduce --workers 4 --gain 4 train.py" in text
    assert {"index.html", "score.png", "loss.png"} <= {path.name for path in folder.iterdir()}
    assert main(["report", str(folder)]) == 0
    assert main([*command[:-1], "--target", "0.125", "train.py"]) == 0
    text = said(capfd)
    assert "4 of 4 runs are kept" in text
    assert "The target is 0.125." in text

    Path("train.py").write_text(LOOP + "\n# edited", "utf-8")
    assert main([*command[:-1], "--out", str(folder), "train.py"]) == 2
    assert "another version of the script" in said(capfd)


@pytest.mark.parametrize(
    ("library", "text", "flags", "name"),
    [("transformers", TRAINER, ["--trainer"], "eval_fit"), ("lightning", LIGHTNING, [], "fit")],
    ids=["trainer", "lightning"],
)
def test_a_librarys_evaluation_is_the_score_and_its_files_go_to_the_cell(capfd, library, text, flags, name):
    pytest.importorskip(library)
    Path("program.py").write_text(text, "utf-8")
    for folder in map(Path, ("output", "final")):
        folder.mkdir()
    assert main(["compare", "--methods", "slowmo", "--workers", "2", "--out", "result", *flags, "program.py"]) == 0
    assert f"The score is {name} of the best checkpoint" in said(capfd)
    comparison = ScriptComparison.read(Path("result"))
    assert comparison.score.is_higher_better == (name == "eval_fit")
    for cell in comparison.cells:
        folder = Path("result", cell.file).parent
        assert cell.figures["score"] == float(re.search(r"last (\S+)", (folder / "output.txt").read_text("utf-8"))[1])
        assert len(cell.curve) == 4
        assert cell.figures["score"] != cell.curve[-1][1]
        assert all(list((folder / "files" / part).iterdir()) for part in ("output", "final"))
        assert json.loads((folder / "summary.json").read_text("utf-8"))["figures"][name] == cell.figures["score"]
    assert len(comparison.cells) == 2
    assert not [*Path("output").iterdir(), *Path("final").iterdir(), *Path().glob("*logs")]


def test_a_method_that_cannot_take_the_optimizer_says_so_in_its_row_and_the_others_go_on(capfd):
    Path("train.py").write_text(
        LOOP.replace("SGD(model.parameters(), 0.005, momentum=0.5)", "Adadelta(model.parameters())"), "utf-8"
    )
    assert main(["compare", "--methods", "dana-zero", "slowmo", "--out", "result", "train.py"]) == 0
    _, _, refused, other = ScriptComparison.read(Path("result")).table()
    assert refused[-1] == "refused: cannot take Adadelta"
    assert float(other[2]) > 0
    assert "a server takes only the settings of SGD, Adam and AdamW" in said(capfd)


RESUMING = """
import os, signal, sys, torch
from settings import RATE
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), RATE)
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
for step in range(torch.load("step.pt") if os.path.exists("step.pt") else 0, 12):
    optimizer.zero_grad()
    model(torch.ones(4)).square().sum().backward()
    optimizer.step()
    torch.save(step + 1, "step.pt")
    if step == 5 and "STOP" in os.environ:
        signal.raise_signal(signal.SIGTERM)
torch.save(model.state_dict(), "trained.pt")
"""


@pytest.fixture
def resuming():
    Path("train.py").write_text(RESUMING, "utf-8")
    Path("settings.py").write_text("RATE = 0.01", "utf-8")
    Path("trained.pt").write_text("the user's", "utf-8")


@pytest.mark.usefixtures("resuming")
def test_the_runs_of_a_comparison_are_whole_independent_and_of_one_version(capfd, monkeypatch):
    command = ["compare", "--methods", "slowmo", "--workers", "2", "--out", "result", "-m", "train"]
    before = {*Path().iterdir(), Path("result")}
    with monkeypatch.context() as patched:
        patched.setenv("STOP", "1")
        assert main(command) == 3
    assert "train was interrupted after 6 steps" in said(capfd)

    assert main(command) == 0
    cells = ScriptComparison.read(Path("result")).cells
    assert [cell.curve[-1][0] for cell in cells] == [12, 12]
    assert [torch.load(Path("result", cell.file).with_name("files") / "step.pt") for cell in cells] == [12, 12]
    assert (set(Path().iterdir()), Path("trained.pt").read_text("utf-8")) == (before, "the user's")

    Path("settings.py").write_text("RATE = 0.02", "utf-8")
    assert main(command) == 2
    assert "have read another version of settings.py" in said(capfd)


@pytest.mark.usefixtures("resuming")
def test_a_stopped_simulation_says_so_and_is_not_replaced(capfd, monkeypatch):
    command = ["simulate", "--method", "slowmo", "--workers", "2", "--out", "result", "train.py"]
    monkeypatch.setenv("STOP", "1")
    assert main(command) == 130
    summary = json.loads(Path("result/summary.json").read_text("utf-8"))
    assert (summary["failure"], summary["message"]) == ("Stopped", "train.py was interrupted after 6 steps")
    assert not Path("step.pt").exists()
    assert main(command) == 2
    assert "result holds a run already" in said(capfd)


def test_a_trainer_does_not_continue_from_what_an_earlier_training_has_left(capfd):
    pytest.importorskip("transformers")
    Path("program.py").write_text(TRAINER.replace("train()", "train(resume_from_checkpoint=True)"), "utf-8")
    Path("output/checkpoint-10").mkdir(parents=True)
    assert main(["compare", "--methods", "slowmo", "--trainer", "program.py"]) == 2
    assert f"it would continue from {Path('output/checkpoint-10')}" in said(capfd)


def test_an_interruption_that_python_drops_is_repeated():
    class Interrupted:
        def __del__(self):
            signal.raise_signal(signal.SIGTERM)

    def work():
        Interrupted()
        for _ in range(3000):
            time.sleep(0.01)

    with pytest.raises(KeyboardInterrupt), sigterm_as_ctrl_c():
        work()


@pytest.mark.usefixtures("resuming")
def test_an_edit_during_a_comparison_stops_it(capfd, monkeypatch):
    start = script_cells.ScriptCells._start

    def edited(self, key):
        if key.label != "alone":
            Path("settings.py").write_text("RATE = 0.002", "utf-8")
        return start(self, key)

    monkeypatch.setattr(script_cells.ScriptCells, "_start", edited)
    assert main(["compare", "--methods", "slowmo", "--out", "result", "train.py"]) == 2
    assert "settings.py has changed during the comparison" in said(capfd)
    assert [cell.key.label for cell in ScriptComparison.read(Path("result")).cells] == ["alone"]


@pytest.mark.parametrize("switch", ["--adapt", "--no-adapt", "--keeps-best", "--resume"])
def test_the_script_may_follow_any_switch(switch):
    assert parse(Compare, "compare", [switch, "train.py", "--epochs", "3"]).script == ("train.py", "--epochs", "3")
