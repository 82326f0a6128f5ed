"""The command line: the files that each command writes, and how it answers bad input and interruptions."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import offbeat as ob
import offbeat.cli.flags
import offbeat.cli.launch
import offbeat.cli.run
import offbeat.cli.simulate
from offbeat import cli
from offbeat.__main__ import main as entry_point
from offbeat.cli.board import headline
from offbeat.cli.control import _displayed
from offbeat.core.lr import lr_of
from offbeat.core.values import parse
from offbeat.experiment import Comparison, rerun
from offbeat.names import load, method_of
from offbeat.tasks import TASKS
from offbeat.watch.follow import Follower
from offbeat.watch.status import RunStatus
from offbeat.watch.view import View
from tests.support.cases import matrix_except_every
from tests.support.runs import ForkServer, wait_until

QUICK = ["--task", "quadratic", "--gradients", "60"]
ROOT = Path(ob.__file__).parent


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CI", "1")


def offbeat(*argv: str, python: str = sys.executable, **env: str) -> subprocess.CompletedProcess[str]:
    """The command in a process of its own."""
    command = [python, "-m", "offbeat", *argv]
    return subprocess.run(command, capture_output=True, text=True, env={**os.environ, **env}, timeout=240, check=False)


def refused(capsys: pytest.CaptureFixture[str], *argv: str) -> str:
    """Run a command that must refuse its input before any work. Returns its message, with single spaces."""
    assert cli.main(argv) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert "Traceback" not in captured.err
    assert list(Path().iterdir()) == []  # no work was begun
    return " ".join(captured.err.split())


def output(capsys: pytest.CaptureFixture[str], *argv: str) -> str:
    """Run a command that must succeed. Returns its output, with single spaces and without the help's frames."""
    try:
        status = cli.main(argv)
    except SystemExit as end:  # the help
        status = end.code  # type: ignore[assignment]
    assert status == 0
    return " ".join(capsys.readouterr().out.replace("│", " ").split())


# methods, and help


def test_methods_lists_every_method_with_its_kind(capsys: pytest.CaptureFixture[str]) -> None:
    cli.main(["methods"])
    lines = {line.split()[0]: line for line in capsys.readouterr().out.splitlines() if line}
    for cls in ob.methods.all_methods():
        assert cls.__name__ in lines[cls.name]
    assert " server " in lines["gem"]
    assert " gossip " in lines["d-psgd"]
    assert " periodic " in lines["local-sgd"]
    first_words = list(lines)
    assert {"dana-zero", "gap-aware", "gem", "slowmo", "pull-gossip"} < set(first_words[: first_words.index("Other")])


def test_every_method_takes_a_rate_as_a_flag_and_in_parentheses() -> None:
    for cls in ob.methods.all_methods():
        text = f"{cls.name}(lr=0.123)"
        flagged: Any = cli.flags.parse(cli.simulate.Simulate, "simulate", ["--method", cls.name, "--lr", "0.123"])
        assert lr_of(flagged.settings) == 0.123, cls.name
        assert flagged.settings == method_of(text) == ob.Grid((text,), lr=0.5, momentum=None).lineup[text]


def test_the_flag_for_the_rate_keeps_a_methods_other_settings() -> None:
    words = ["--method", "slowmo(beta=0.3)", "--inner", "Local(Adam(0.5))"]
    for more, lr in ([], 0.5), (["--lr", "0.1"], 0.1):
        parsed: Any = cli.flags.parse(cli.simulate.Simulate, "simulate", words + more)
        assert parsed.settings == ob.SlowMo(ob.Local(ob.Adam(lr)), beta=0.3)


@pytest.mark.parametrize("command", ["simulate --method", "compare --methods"])
def test_a_wrong_argument_lists_the_right_ones(capsys: pytest.CaptureFixture[str], command: str) -> None:
    text = refused(capsys, *command.split(), "gem(kapa=2)")
    assert "'kapa' (did you mean kappa?). GEM takes lr, momentum, kappa, pi_max, eps, weight_decay" in text
    assert refused(capsys, *command.split(), "slowmo(rate=2)").endswith("grace, lr")


def test_a_module_may_be_imported_by_its_path(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])
    assert "cannot import own/by_path.py: there is no such file" in refused(
        capsys, "simulate", "--import", "own/by_path.py"
    )
    Path("own").mkdir()
    Path("own/by_path.py").write_text("ANSWER = 7")
    load(["own/by_path.py"])
    assert sys.modules.pop("by_path").ANSWER == 7


def test_methods_describes_a_method_and_its_fields(capsys: pytest.CaptureFixture[str]) -> None:
    text = output(capsys, "methods", "gem")
    assert "arXiv:1805.08469" in text
    assert "kappa 1.0 Upper bound of an update" in text
    assert "weight_decay 0.0 L2 penalty" in text


def test_help_names_every_command(capsys: pytest.CaptureFixture[str]) -> None:
    text = output(capsys, "--help")
    for name in cli.COMMANDS:
        assert f" {name} " in text
    assert output(capsys, "--version") == f"offbeat {ob.__version__}"


def test_help_of_simulate_names_every_method_and_task_and_the_flags_of_the_default(
    capsys: pytest.CaptureFixture[str],
) -> None:
    text = output(capsys, "simulate", "--help")
    for cls in ob.methods.all_methods():
        assert cls.name in text
    for part in (*ob.tasks.TASKS, "--workers", "--momentum", "--hidden", "--speed", "--seed"):
        assert part in text
    assert "--task.seed" not in text  # one seed for all


@pytest.mark.parametrize("method", matrix_except_every(8, [cls.name for cls in ob.methods.all_methods()]))
def test_help_of_simulate_has_the_flags_of_the_chosen_method(capsys: pytest.CaptureFixture[str], method: str) -> None:
    text = output(capsys, "simulate", "--method", method, "--help", "--task", "quadratic")
    for field in fields(ob.methods.find(method)):
        flag = field.name.replace("_", "-")
        assert re.search(rf" --(method\.)?{flag} ", text)
    assert "--condition" in text


def test_help_of_compare_has_the_flags_of_a_grid(capsys: pytest.CaptureFixture[str]) -> None:
    text = output(capsys, "compare", "--help")
    for part in ("`offbeat methods`", "--workers", "--seeds", "--weight-decay", "--jobs", "asgd nag-asgd multi-asgd"):
        assert part.strip("`") in text


@pytest.mark.parametrize(
    ("command", "defaults", "of_tasks"),
    [
        (
            "compare",
            {"methods": "auto dana-zero gem slowmo pull-gossip all-reduce", "workers": "4"},
            "--workers 1 8 32",
        ),
        ("simulate", {"method": "auto"}, "--method dana-zero"),
    ],
)
def test_help_begins_with_the_flags_and_defaults_of_a_script_and_ends_with_those_of_a_task(
    capsys: pytest.CaptureFixture[str], command: str, defaults: dict[str, str], of_tasks: str
) -> None:
    text = " ".join(re.sub("[│|]", " ", output(capsys, command, "--help")).split())
    _, *parts = re.split(r"(\w*) ?options [─-]+", text)
    assert (parts[0], parts[-2]) == ("script", "task")
    for flag, default in (defaults | {"gradients": "until the script ends"}).items():
        assert re.search(rf"--{flag} [A-Z][^[]*\[default: {default}]", parts[1])
    for flag in "--task ", "--evaluations ", "--hidden ", "--batched INT", of_tasks:
        assert flag in parts[-1]
        assert flag not in "".join(parts[:-1])


def test_help_of_launch_begins_with_the_default_route_and_ends_with_a_method_and_a_task(
    capsys: pytest.CaptureFixture[str],
) -> None:
    text = " ".join(output(capsys, "launch", "--help").split())
    parts = (
        "The workers divide each step's micro-batches",
        "--workers INT",
        "--invite --no-invite",
        "Only with --method",
        "--momentum ",
        "--batch ",
    )
    assert [text.rindex(part) for part in parts[3:]] == sorted(text.rindex(part) for part in parts[3:])
    assert max(text.index(part) for part in parts[:3]) < text.index(parts[3])


@pytest.mark.parametrize("command", ["launch", "server", "simulate", "compare"])
def test_help_lists_flags_under_their_headings(capsys: pytest.CaptureFixture[str], command: str) -> None:
    text, groups = output(capsys, command, "--help"), cli.COMMANDS[command].load().GROUPS
    assert groups
    for heading, names in groups.items():
        box = re.split(r" options [─-]+", text.partition(f" {heading} options ")[2])[0]
        flags = names.replace("imports", "import").replace("_", "-").split()
        assert [flag for flag in flags if not re.search(rf" --{flag} ", box)] == []


def test_flags_take_underscores_none_and_several_words() -> None:
    line = (
        "--method async-adam --betas 0.5 0.6 --weight_decay=0.1 --network.download None --track csv wandb --no-speedup"
    )
    parsed: Any = cli.flags.parse(cli.simulate.Simulate, "simulate", ["--speedup", *line.split()])
    assert parsed.settings == ob.methods.AsyncAdam(betas=(0.5, 0.6), weight_decay=0.1)
    assert (parsed.cluster.network.download, parsed.track, parsed.speedup) == (None, ("csv", "wandb"), False)


def test_a_second_flag_replaces_a_value_and_adds_to_a_list() -> None:
    line = "--seed 1 --track csv --seed 2 --track wandb"
    parsed: Any = cli.flags.parse(cli.simulate.Simulate, "simulate", line.split())
    assert (parsed.seed, parsed.track) == (2, ("csv", "wandb"))


def test_a_folder_may_follow_a_flag_that_takes_several_words() -> None:
    parsed: Any = cli.flags.parse(cli.simulate.Replay, "replay", ["--import", "a", "b", "run"])
    assert (parsed.imports, parsed.trace) == (("a", "b"), Path("run"))


def test_a_worker_takes_a_task_by_its_name_or_as_a_value() -> None:
    assert cli.flags.task_of("quadratic") == ob.tasks.Quadratic()
    assert cli.flags.task_of("Quadratic(d=3)") == ob.tasks.Quadratic(d=3)


# simulate


def test_simulate_writes_trace_summary_and_page(capsys: pytest.CaptureFixture[str]) -> None:
    argv = ["simulate", "--method", "gem", *QUICK, "--workers", "3", "--kappa", "2", "--lr", "0.02 * Warmup(20)"]
    argv += ["--speed", "Gamma(cv=0.2, machine_cv=0.6)", "--events", "Crash(1, 3.0)", "--seed", "7", "--d", "5"]
    text = output(capsys, *argv)
    folder = Path("runs/gem-quadratic-3w")
    assert f"page: {folder / 'index.html'}" in text
    trace = ob.Trace.read(folder / "trace.jsonl")
    method = ob.methods.GEM(0.02 * ob.Warmup(20), kappa=2.0)
    cluster = ob.Cluster(3, ob.Gamma(cv=0.2, machine_cv=0.6), (ob.Crash(1, 3.0),))
    run = ob.simulate(method, ob.tasks.Quadratic(d=5, seed=7), cluster, gradients=60, seed=7, evaluate_every=3)
    assert trace == run.trace == rerun(trace).trace
    summary = json.loads((folder / "summary.json").read_text())
    assert summary["figures"] == run.summary()
    assert summary["waiting"] == {str(worker): share for worker, share in trace.throughput().waiting.items()} != {}
    assert f"throughput: {summary['figures']['relative_work']:.1f} times the gradients per second" in text
    assert "gain" not in text
    assert summary["command"].startswith("offbeat simulate --method gem --task quadratic")
    assert (folder / "loss.png").is_file()


@pytest.fixture
def _no_page(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in "simulate", "compare":
        monkeypatch.setattr(f"offbeat.cli.{module}.page", lambda result, folder: None)


@pytest.mark.usefixtures("_no_page")
def test_simulate_warms_up_over_a_part_of_the_run(capsys: pytest.CaptureFixture[str]) -> None:
    output(capsys, "simulate", "--method=DanaZero", "--warmup", "0.5", *QUICK, "--out", "x")
    method = parse(ob.Trace.read("x/trace.jsonl").header["method"], {**vars(ob.methods), **vars(ob)})
    assert method == ob.methods.DanaZero(0.05 * ob.Warmup(30))


@pytest.mark.usefixtures("_no_page")
@pytest.mark.parametrize("way", ["batched", "threaded"])
def test_simulate_can_compute_gradients_in_batches_or_threads(capsys: pytest.CaptureFixture[str], way: str) -> None:
    argv = ["--task", "digits", "--gradients", "40", "--evaluations", "2", "--workers", "4"]
    output(capsys, "simulate", *argv, f"--{way}", "3", "--out", "x")
    trace = ob.Trace.read("x/trace.jsonl")
    assert {name: trace.header[name] for name in ("batched", "threaded")} == {"batched": 1, "threaded": 1} | {way: 3}
    assert rerun(trace).trace == trace


@pytest.mark.usefixtures("_no_page")
def test_the_measured_number_of_gradients_at_a_time_is_shown(capsys: pytest.CaptureFixture[str]) -> None:
    argv = ["--task", "digits", "--gradients", "40", "--batched", "auto", "--workers", "4"]
    text = output(capsys, "simulate", *argv, "--out", "x")
    header = ob.Trace.read("x/trace.jsonl").header
    way = "threaded" if header["threaded"] > 1 else "batched"
    assert f"--{way} {header[way]}," in text
    text = output(
        capsys, "compare", "--methods", "asgd", "--seeds", "0", "--evaluations", "1", "--jobs", "1", *argv, "--out", "y"
    )
    most = max(cell.trace.header["batched"] for cell in Comparison.read("y").cells)
    assert f"of 4 workers were computed {most} at a time" in text


@pytest.mark.usefixtures("_no_page")
def test_a_field_with_the_name_of_another_flag_keeps_its_prefix(capsys: pytest.CaptureFixture[str]) -> None:
    output(capsys, "simulate", "--method", "ssp", "--method.method", "DanaZero(0.02)", *QUICK, "--out", "x")
    assert "SSP(method=DanaZero(lr=0.02" in ob.Trace.read("x/trace.jsonl").header["method"]


def test_a_run_that_diverges_keeps_its_trace(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["simulate", "--method", "asgd", *QUICK, "--lr", "1e30", "--out", "x"]) == 3
    errors = capsys.readouterr().err
    assert "ASGD diverged at worker" in errors
    assert "the trace up to that point is in x/trace.jsonl" in errors
    assert 0 < len(ob.Trace.read("x/trace.jsonl")) < 60
    assert json.loads(Path("x/summary.json").read_text())["failure"] == "Diverged"
    assert "diverged at worker" in Path("x/index.html").read_text()


def test_a_run_that_collapses_is_no_success_in_terminal_summary_or_page(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["simulate", "--method", "nag-asgd", "--workers", "8", "--gradients", "500", "--out", "x"]) == 3
    assert "training has collapsed" in " ".join(capsys.readouterr().err.split())
    summary = json.loads(Path("x/summary.json").read_text())
    assert (summary["failure"], summary["figures"]["failed"]) == ("Watchdog", 1)
    assert "Likely cause: momentum" in summary["message"]
    assert "Likely cause: momentum" in Path("x/index.html").read_text()
    view = View()
    for entry in Follower(Path("x")).read():
        view.take(entry)
    assert [notice.what for notice in view.notices] == ["alarm", "failed"]


def test_without_matplotlib_only_the_page_is_missing(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    for module in [name for name in sys.modules if name.startswith("offbeat.report")]:
        monkeypatch.delitem(sys.modules, module)
    monkeypatch.delitem(vars(ob), "report", raising=False)
    assert cli.main(["simulate", *QUICK, "--out", "x"]) == 0
    assert "pip install matplotlib, then run offbeat report x" in capsys.readouterr().err
    assert sorted(path.name for path in Path("x").iterdir()) == ["summary.json", "trace.jsonl"]
    assert cli.main(["report", "x"]) == 2
    assert "pip install matplotlib" in capsys.readouterr().err


# compare and report


@pytest.mark.usefixtures("_no_page")
def test_dana_learns_at_its_own_rate_and_a_collapse_is_explained(capsys: pytest.CaptureFixture[str]) -> None:
    words = ["--methods", "dana-zero", "nag-asgd", "--workers", "32", "--seeds", "0", "--jobs", "1", "--out", "x"]
    text = output(capsys, "compare", *words)
    assert Comparison.read("x").cells[0].figures["accuracy"] > 0.95
    assert "Collapsed 1 of 1 " in text
    assert "nag-asgd, 32 workers, seed 0 (1 of 1 runs have failed): " in text
    assert "Likely cause: momentum, at a lag of" in text


@pytest.mark.usefixtures("_no_page")
def test_a_resumed_comparison_keeps_its_rate_and_refuses_another(capsys: pytest.CaptureFixture[str]) -> None:
    argv = ["compare", *QUICK, "--methods", "gem", "--workers", "2", "--seeds", "0", "1", "--jobs", "1", "--out", "x"]
    output(capsys, *argv, "--lr", "0.05")
    whole = Comparison.read("x")
    Comparison(whole.header | {"command": " ".join(["offbeat", *argv])}, whole.cells[:1]).write("x")
    assert cli.main(argv) == cli.main([*argv, "--resume", "--lr", "0.02"]) == 2
    output(capsys, *argv, "--resume")
    assert Comparison.read("x").table() == whole.table()


def test_report_writes_the_page_of_a_comparison_again(capsys: pytest.CaptureFixture[str]) -> None:
    argv = ["compare", *QUICK, "--methods", "asgd", "asgd(lr=1e30)", "--workers", "1", "2"]
    text = output(capsys, *argv, "--seeds", "3", "--jobs", "1", "--out", "x")
    assert "method workers loss distance train loss lag gap seconds throughput failed" in text
    assert "asgd(lr=1e30) 2 - - - - - - - Diverged 1 of 1" in text
    comparison = Comparison.read("x")
    assert [len(comparison.cells), comparison.header["command"][:15]] == [4, "offbeat compare"]
    first = Path("x/index.html").read_bytes()
    Path("x/index.html").unlink()
    assert output(capsys, "report", "x") == "page: x/index.html"
    assert Path("x/index.html").read_bytes() == first


@pytest.mark.usefixtures("_no_page")
@pytest.mark.parametrize("by", ["Ctrl-C", "SIGTERM"])
@pytest.mark.parametrize("during", ["a gradient", "the writing of a trace"])
def test_an_interrupted_comparison_keeps_finished_runs(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, by: str, during: str
) -> None:
    grad, write = ob.tasks.Quadratic.grad, ob.Trace.write

    def interrupt() -> None:
        if by == "Ctrl-C":
            raise KeyboardInterrupt
        signal.raise_signal(signal.SIGTERM)

    def interrupted_grad(self: ob.tasks.Quadratic, *args: Any) -> Any:
        if self.seed == 2:
            interrupt()
        return grad(self, *args)

    def interrupted_write(self: ob.Trace, path: Path) -> None:
        if self.header["seed"] == 2:
            interrupt()
        write(self, path)

    if during == "a gradient":
        monkeypatch.setattr(ob.tasks.Quadratic, "grad", interrupted_grad)
    else:
        monkeypatch.setattr(ob.Trace, "write", interrupted_write)
    argv = ["compare", *QUICK, "--methods", "asgd", "--workers", "2", "--seeds", "0", "1", "2", "--jobs", "1"]
    assert cli.main([*argv, "--out", "x"]) == 130
    errors = capsys.readouterr().err
    assert "2 of 3 runs are kept: offbeat report x" in errors
    assert errors.splitlines()[-1] == "offbeat: interrupted"
    assert len(Comparison.read("x").cells) == 2

    monkeypatch.setattr(ob.tasks.Quadratic, "grad", grad)
    monkeypatch.setattr(ob.Trace, "write", write)
    assert cli.main([*argv, "--warmup", "0.5", "--resume", "--out", "x"]) == 2
    assert "x holds a comparison with warmup = " in capsys.readouterr().err
    for done_now in (1, 0):
        assert cli.main([*argv, "--resume", "--out", "x"]) == 0
        assert capsys.readouterr().err.count("of 3 runs;") == done_now
    assert [cell.key.seed for cell in Comparison.read("x").cells] == [0, 1, 2]


@pytest.mark.skipif(os.name != "posix", reason="needs process groups")
def test_ctrl_c_ends_all_processes_and_keeps_finished_runs() -> None:
    argv = [
        "compare",
        "--task",
        "quadratic",
        "--methods",
        "asgd",
        "--workers",
        "2",
        "--gradients",
        "300",  # so many that the command is not finished when the signal arrives
        "--jobs",
        "2",
    ]
    command = [sys.executable, "-m", "offbeat", *argv, "--seeds", *map(str, range(100)), "--out", "x"]
    # if a shell runs the tests in the background, their processes ignore this signal
    restore_sigint = partial(signal.signal, signal.SIGINT, signal.SIG_DFL)
    with subprocess.Popen(
        command, stderr=subprocess.PIPE, text=True, start_new_session=True, preexec_fn=restore_sigint
    ) as process:
        assert process.stderr is not None
        assert "of 30,000 gradients" in process.stderr.readline()  # a tenth is done
        os.killpg(process.pid, signal.SIGINT)
        rest = process.stderr.read()
        assert process.wait(timeout=300) == 130
    assert rest.splitlines()[-1] == "offbeat: interrupted"
    assert "of 100 runs are kept: offbeat report x" in rest
    assert "Traceback" not in rest
    assert 10 <= len(Comparison.read("x").cells) < 100

    def remaining() -> list[str]:
        running = subprocess.run(["ps", "-A", "-o", "pgid=,stat=,args="], capture_output=True, text=True, check=True)
        ours = [line for line in running.stdout.splitlines() if line.split()[0] == str(process.pid)]
        return [line for line in ours if not line.split()[1].startswith("Z")]

    wait_until(lambda: not remaining(), "the end of all processes of the command")


# folders, names and scripts


@pytest.mark.usefixtures("_no_page")
@pytest.mark.parametrize("command", ["simulate", "compare --jobs 1 --methods asgd --workers 1"])
def test_another_command_does_not_overwrite_results(capsys: pytest.CaptureFixture[str], command: str) -> None:
    argv = [*command.split(), "--task", "quadratic", "--gradients", "20"]

    def results() -> dict[str, str]:
        return {str(p): p.read_text() for p in Path().rglob("*.json*")}

    output(capsys, *argv, "--out", "x")
    first = results()
    output(capsys, *argv, "--out", "x")  # the same command may run again
    assert results() == first
    assert cli.main([*argv, "--d", "3", "--out", "x"]) == 2
    assert "x holds a run already: name another folder with --out" in capsys.readouterr().err
    assert results() == first
    for d in ("3", "4"):
        output(capsys, *argv, "--d", d)
    assert len({path.parent for path in Path("runs").glob("*/*.json")}) == 2


@pytest.mark.parametrize(
    "name", ["x[/y]", "[bold]x", os.fsdecode(b"B\xfccher")], ids=["closes markup", "opens markup", "is no UTF-8"]
)
def test_any_name_of_a_folder_can_be_shown(capsys: pytest.CaptureFixture[str], name: str) -> None:
    shown = name.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")
    assert f"{shown}/index.html" in output(capsys, "simulate", *QUICK, "--out", name)
    assert (Path(name) / "index.html").is_file()
    assert cli.main(["simulate", *QUICK, "--d", "3", "--out", name]) == 2
    assert f"{shown} holds a run already" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("line", "script"),
    [
        ("--workers 2 train.py --epochs 3", "train.py --epochs 3"),
        ("--resume ./start --resume", "./start --resume"),
        ("--no-resume ./start", "./start"),
        ("--out start -m package.train --out x", "-m package.train --out x"),
        ("--out=x start", "start"),
        ("--augment start", "start"),
        ("--import start methods train.py", "train.py"),
        ("--workers 2 -- sub/none a", "sub/none a"),
        ("--out python train.py", "train.py"),
        ("--out start", ""),
    ],
)
def test_the_script_is_separated_from_the_flags_of_the_command(line: str, script: str) -> None:
    """The script is the first word that ends in .py or is a file, and that is not the value of a flag."""
    Path("start").touch()
    before, after = cli.flags._script(cli.launch.LaunchCommand, line.split())
    assert " ".join(after) == script
    assert [*before, *after] == [word for word in line.split() if word != "--"]


@pytest.mark.parametrize(
    ("line", "script"),
    [
        ("python train.py --epochs 3", "train.py --epochs 3"),
        ("-- python3.11 -u -m package.train python", "-m package.train python"),
    ],
)
def test_a_python_before_the_script_is_dropped(line: str, script: str) -> None:
    """Other launchers require one."""
    before, after = cli.flags._script(cli.launch.LaunchCommand, ["--workers", "2", *line.split()])
    assert list(before) == ["--workers", "2"]
    assert list(after) == script.split()


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        ("launch none.py", "none.py: there is no such file"),
        ("launch -m nowhere.train", "-m nowhere.train: there is no module nowhere in this folder or installed"),
        ("launch -m", "-m: name a module"),
        ("launch --exact --ahead always train.py", "does not go with --exact"),
        ("launch --exact --share-steps never train.py", "does not go with --exact"),
        ("launch --import nowhere train.py", "No module named 'nowhere'"),
    ],
)
def test_a_missing_script_or_module_is_refused(capsys: pytest.CaptureFixture[str], argv: str, message: str) -> None:
    assert message in refused(capsys, *argv.split())


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        ("--lr 0.05 train.py", "--lr needs --method NAME: add it, or set the value in the script"),
        ("--weight-decay=0.1 -m train", "--weight-decay needs --method NAME"),
        ("--warmup 0.5 --gradients 9 train.py", "--warmup needs --method NAME"),
        ("--method dana-zero --warmup 0.5 train.py", "--warmup 0.5: needs --gradients"),
        ("--method dana-zero --batch 9 train.py", "--batch has no effect on a script, only on a task: leave it out"),
        ("--task digits -- train.py", "--task has no effect on a script"),
        ("--on ray --lr 0.1 train.py", "--lr needs --method NAME"),
        ("--on ray --seed 1 train.py", "--seed 1: is not supported with --on ray"),
        ("--on ray --timeout 9 train.py", "--timeout 9.0: is not supported with --on ray"),
        ("--relay --transport shared train.py", "--transport 'shared': --relay needs tcp or auto"),
        ("--on ray --transport tcp train.py", "--transport 'tcp': is not supported with --on ray"),
        ("--on ray --show-worker all train.py", "--show-worker 'all': is not supported with --on ray"),
    ],
)
def test_flags_without_effect_on_a_script_are_refused(
    capsys: pytest.CaptureFixture[str], argv: str, message: str
) -> None:
    assert message in refused(capsys, "launch", *argv.split())


@pytest.mark.parametrize("flag", ["--relay", "--exact"])
def test_launch_passes_a_flag_on_to_its_server(flag: str) -> None:
    Path("train.py").touch()
    launch: Any = cli.flags.parse(cli.launch.LaunchCommand, "launch", [flag, "train.py"])
    server, _, _ = launch._commands([flag, "train.py"])
    assert getattr(cli.flags.parse(cli.run.Serve, "server", server[4:]), flag[2:])


def test_a_script_may_have_flags_with_the_names_of_a_method(capsys: pytest.CaptureFixture[str]) -> None:
    """They follow its name. The command is refused only because there is no such script."""
    argv = ["--method", "dana-zero", "--lr", "0.1", "--warmup", "0.5", "--gradients", "9", "none.py", "--batch", "9"]
    assert "none.py: there is no such file" in refused(capsys, "launch", *argv)
    assert "none.py: there is no such file" in refused(capsys, "launch", "none.py", "--lr", "0.1")


def test_a_method_of_the_user_can_be_read_once_its_module_is_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("mine_alone.py").write_text(
        "import dataclasses, offbeat as ob\n"
        "@dataclasses.dataclass(frozen=True)\nclass MineAlone(ob.methods.ASGD):\n    'Mine.'\n"
        "@dataclasses.dataclass(frozen=True)\nclass DanaZero(ob.methods.ASGD):\n    'Another.'\n"
    )
    monkeypatch.syspath_prepend(".")
    with pytest.raises(
        ValueError, match=r"unknown constructor 'MineAlone'.*start `offbeat launch`.*with --import methods"
    ):
        cli.run._read("MineAlone(lr=0.1)")
    load(["mine_alone"])
    assert repr(cli.run._read("MineAlone(lr=0.1)")).startswith("MineAlone(lr=0.1")
    assert type(cli.run._read("DanaZero()")) is ob.methods.DanaZero
    for text in ("mine-alone(lr=0.1)", "MineAlone(lr=0.1)"):
        assert repr(method_of(text)).startswith("MineAlone(lr=0.1"), text
    assert type(method_of("dana-zero")) is ob.methods.DanaZero


def test_simulate_and_replay_import_methods_of_the_user(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(Path.cwd())
    trace = ob.simulate(ob.methods.ASGD(), ob.tasks.Quadratic(), ob.Cluster(2), gradients=20).trace
    trace.header["method"] = "MineImported()"
    trace.write("trace.jsonl")
    Path("mine_imported.py").write_text(
        "import dataclasses, offbeat as ob\n"
        "@dataclasses.dataclass(frozen=True)\nclass MineImported(ob.methods.ASGD):\n    'Mine.'\n"
    )
    assert "gradients 20" in output(capsys, "replay", "trace.jsonl", "--import", "mine_imported")
    command = cli.simulate.Simulate.defaults(["--import", "mine_imported", "--method", "mine-imported"])
    assert type(command.settings).__name__ == "MineImported"


# bad input


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        ("smulate", "unknown command 'smulate': did you mean simulate"),
        ("methods dana-zer", "unknown method 'dana-zer': did you mean dana-zero"),
        ("simulate --method dana-zer", "unknown method 'dana-zer': did you mean dana-zero"),
        ("simulate --task digts", "unknown task 'digts': did you mean digits"),
        ("simulate --workers 0", "Cluster.workers = 0: must be a whole number, at least 1"),
        ("simulate --workers two", "--workers two: must be a whole number"),
        ("simulate --workers 2.5", "--workers 2.5: must be a whole number"),
        ("simulate --batched all", "--batched all: must be a whole number or auto"),
        ("simulate --network.duplex both", "--network.duplex both: must be full or half"),
        ("simulate --network.latency -1e-3", "latency = -0.001: must be"),
        ("simulate --latency 1", "Did you mean --network.latency?"),
        ("simulate --out --speedup", "--out requires an argument. offbeat simulate --help lists"),
        ("server --shard 1", "--shard requires 2 positional arguments"),
        ("report a b", "Unexpected argument 'b'"),
        ("report", "FOLDER requires an argument"),
        ("simulate --gradients 0", "gradients = 0: must be"),
        ("simulate --lr -1", "DanaZero.lr = -1: must be a finite number above 0"),
        ("simulate --momentum 1", "DanaZero.momentum = 1.0: must be in [0, 1)"),
        ("simulate --warmup 2", "--warmup 2.0: must be in [0, 1]"),
        ("simulate --lr Wrmup(3)", "unknown constructor 'Wrmup': did you mean Warmup"),
        ("simulate --lr Warmup(stps=3)", "unexpected keyword argument 'stps'"),
        ("simulate --correction GapPenalty(decay=2)", "GapPenalty.decay = 2: must be in [0, 1)"),
        ("simulate --correction 3", "must be a Correction such as GapPenalty()"),
        ("simulate --speed Gamma(mean=0)", "Gamma.mean = 0: must be finite and above 0"),
        ("simulate --events Join(1,3.0)", "worker 1 is in the run already"),
        ("simulate --batch 0", "Digits.batch = 0: choose 1 to 1437"),
        ("simulate --wrkers 3", "Did you mean --workers?"),
        ("simulate --method d-psgd --workers 1 --topology Ring", "cannot read 'Ring'"),
        ("simulate --task mnist", "MNIST: train-images-idx3-ubyte is missing"),
        ("compare --task mnist", "MNIST: train-images-idx3-ubyte is missing"),
        ("compare --methods asgd gem(kapa=2)", "unexpected keyword argument 'kapa'"),
        ("compare --methods asgd asgd", "one of them is listed twice"),
        ("compare --workers 1 0", "Cluster.workers = 0"),
        ("compare --jobs 0", "--jobs 0: must be a whole number, at least 1"),
        ("compare --jobs 4000000000", "--jobs 4000000000: must be at most 1,000"),
        ("compare --gradients 10000000000000", "must be at most 1,000,000,000,000"),
        ("reproduce dana --seeds 4000000000", "--seeds 4000000000: must be at most 1,000"),
        ("launch --workers 5000", "--workers: one machine can start at most 1,000 processes, not 5,000"),
        ("launch --workers 40 --ranks 40", "--workers and --ranks: one machine can start at most 1,000"),
        ("launch --shards 5000", "--shards: one machine can start at most 1,000"),
        ("join --workers 5000", "--workers: one machine can start at most 1,000"),
        ("server --port 70000", "--port 70000: must be from 0 to 65535"),
        ("server --shard 0 4000000000", "shards = 4000000000: must be at most 10,000"),
        ("server --evaluations 4000000000", "--evaluations 4000000000: must be at most 1,000,000"),
        ("worker --number -1", "--number -1: must be a whole number, at least 0"),
        ("predict run --workers 4 4000000000", "each must be at least 1, and at most 10,000"),
        ("advise run --micro-batches 4000000000", "--micro-batches 4000000000: must be at most 1,000,000"),
        ("worker --server h:1 --faults Straggler(0) train.py", "are for tasks, and have no effect on a script"),
        ("report nowhere", "nowhere has neither comparison.json nor trace.jsonl: give the folder"),
    ],
)
def test_bad_input_is_refused_before_any_work(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, argv: str, message: str
) -> None:
    monkeypatch.setenv("OFFBEAT_DATA", str(tmp_path / "no-data"))
    assert message in refused(capsys, *argv.split())


@pytest.mark.parametrize("command", ["simulate", "compare"])
@pytest.mark.parametrize("folder", ["taken/x", "taken", "/proc/nowhere/x"])
def test_a_folder_that_cannot_be_written_is_refused_before_any_work(
    capsys: pytest.CaptureFixture[str], command: str, folder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("taken").write_text("a file")
    monkeypatch.setattr(cli.simulate.Simulation, "run", lambda self: pytest.fail("the simulation was started"))
    assert cli.main([command, "--task", "quadratic", "--out", folder]) == 2
    assert f"the folder {folder} cannot be written to" in capsys.readouterr().err


def test_a_corrupt_data_file_is_named(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    data = Path("data/mnist")
    data.mkdir(parents=True)
    for name in ("train-images-idx3", "train-labels-idx1", "t10k-images-idx3", "t10k-labels-idx1"):
        (data / f"{name}-ubyte").write_bytes(b"not an idx file")
    monkeypatch.setenv("OFFBEAT_DATA", "data")
    for command in ("simulate", "compare"):
        assert cli.main([command, "--task", "mnist"]) == 2
        error = capsys.readouterr().err
        assert "data/mnist/train-images-idx3-ubyte: starts with" in error
        assert "Delete the file and fetch it again" in error
    assert not Path("runs").exists()


def test_an_invalid_grace_period_is_refused_before_any_work(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OFFBEAT_GRACE", "soon")
    error = refused(capsys, "launch", "--task", "quadratic")
    assert "OFFBEAT_GRACE = 'soon': must be a number of seconds above 0" in error


def test_output_is_dropped_once_its_reader_has_ended() -> None:
    """The process goes on, because it may be the launcher of a run."""
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w") as file:  # closing it writes the rest of its buffer
        console = cli.display.Output(file=file)
        console.print("first")
        console.print("second")


def test_attach_shows_that_a_run_is_silent() -> None:
    worker = {"worker": 0, "rate": 14.7}
    content = {"minibatches": 58, "total": 2000, "gradients": 58, "launched": 1, "workers": [worker], "ending": ""}
    assert headline(_displayed(RunStatus(content, True, age=1.0))) == (
        "58 of 2,000 steps, 14.7/s, 0:02:12 left, 1 of 1 workers"
    )
    assert headline(_displayed(RunStatus(content, True, age=88.0))) == (
        "58 of 2,000 steps, 0/s, 1 of 1 workers, silent: no status from the server for 88 s"
    )


def test_an_unexpected_error_still_has_its_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cli.simulate.Simulation, "run", lambda self: {}["a bug"])
    with pytest.raises(KeyError, match="a bug"):
        cli.main(["simulate", *QUICK])


def test_bad_input_ends_the_process_with_status_2(fork_server: ForkServer) -> None:
    done = offbeat("simulate", "--method", "dana-zer", python=fork_server.python)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith("offbeat: unknown method 'dana-zer': did you mean dana-zero")


@pytest.mark.parametrize("buffering", [1, 1 << 20], ids=["by lines", "at the end"])
def test_help_for_a_reader_that_has_ended_gives_no_traceback(buffering: int, monkeypatch: pytest.MonkeyPatch) -> None:
    read_end, write_end = os.pipe()
    os.close(read_end)
    monkeypatch.setattr(sys, "argv", ["offbeat", "compare", "--help"])
    with (
        open(write_end, "w", buffering) as output,
        contextlib.redirect_stdout(output),
        pytest.raises(SystemExit) as end,
    ):
        entry_point()
    assert end.value.code == 141


# a new method

NEW = '''"""Halves: a step half as long."""

from dataclasses import dataclass

from ..core.schedule import Rate
from .asgd import ASGD


@dataclass(frozen=True)
class HalfStep(ASGD):
    """Steps half as long.

    Nobody. Nowhere.
    Differences from the paper: there is none.
    """

    share: float = 0.5
    """What is left of a step."""

    def move(self, x, shared, mine, d, lr):
        return super().move(x, shared, mine, self.share * d, lr)
'''


def test_a_new_file_and_its_line_in_the_stub_add_a_method(tmp_path: Path) -> None:
    shutil.copytree(ROOT, tmp_path / "src" / "offbeat")
    (tmp_path / "src" / "offbeat" / "methods" / "half_step.py").write_text(NEW)
    with open(tmp_path / "src" / "offbeat" / "methods" / "__init__.pyi", "a", encoding="utf-8") as stub:
        stub.write("from .half_step import HalfStep as HalfStep\n")
    path = str(tmp_path / "src")
    assert "half-step" in offbeat("methods", PYTHONPATH=path).stdout
    done = offbeat("simulate", "--method", "half-step", "--share", "0.25", *QUICK, "--out", "x", PYTHONPATH=path)
    assert done.returncode == 0, done.stderr
    assert "HalfStep(" in ob.Trace.read("x/trace.jsonl").header["method"]


def test_tasks_lists_every_task_and_its_data(capsys: pytest.CaptureFixture[str]) -> None:
    text = output(capsys, "tasks")
    assert all(name in text for name in TASKS)
    assert "needs no files" in text
