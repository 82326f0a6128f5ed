"""The examples run, and the script for many workers differs from the plain one in a few lines only."""

import difflib
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

import offbeat as ob
from tests import ROOT
from tests.support.runs import ForkServer

pytestmark = pytest.mark.quick

EXAMPLES = ROOT / "examples"


@pytest.fixture
def run() -> Iterator[object]:
    """Runs a command to its end and returns its output. What still runs after the test is killed."""
    started: list[subprocess.Popen[str]] = []

    def run(*command: str, timeout: float = 600) -> str:
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONWARNINGS": "default"}
        process = subprocess.Popen(
            command,
            cwd=ROOT,
            env=environment,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        started.append(process)
        output, _ = process.communicate(timeout=timeout)
        assert process.returncode == 0, output
        return output

    yield run
    for process in started:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@pytest.mark.parametrize(
    ("name", "batch", "saving"),
    [("mnist", "x, y", ()), ("finetune", "x", ('model.save_pretrained("runs/finetune-plain")',))],
)
def test_a_plain_script_becomes_a_worker_by_the_lines_of_the_readme(
    name: str, batch: str, saving: tuple[str, ...]
) -> None:
    plain, ours = ((EXAMPLES / f"{name}{end}.py").read_text().splitlines() for end in ("_plain", ""))
    changes = [(line[0], line[2:].partition("  # ")[0].strip()) for line in difflib.ndiff(plain, ours)]
    assert [code for sign, code in changes if sign == "+" and code] == [
        "import offbeat as ob",
        "replica = ob.Replica(model, optimizer=optimizer)",
        "for epoch in replica.epochs(args.epochs):",
        f"for {batch} in replica.shard(loader):",
        "replica.step(loss)",
    ]
    loops = "for epoch in range(args.epochs):", f"for {batch} in loader:"
    removed = sorted(code for sign, code in changes if sign == "-")
    assert removed == sorted([*loops, "optimizer.step()", "optimizer.zero_grad()", *saving])


@pytest.mark.usefixtures("small_mnist")
def test_the_plain_script_and_two_workers_learn_mnist(run, fork_server: ForkServer, tmp_path: Path) -> None:  # type: ignore[no-untyped-def]
    """Whole steps double this script's rate, which makes its loss spike until the gain has adapted. That takes about a
    hundred steps, so a shorter run could end in a spike."""
    options = ("--examples", "6400", "--epochs", "3")
    plain = run(fork_server.python, "examples/mnist_plain.py", *options)
    launch = (fork_server.python, "-m", "offbeat", "launch", "--workers", "2", "--out", str(tmp_path))
    run(*launch, "examples/mnist.py", *options)
    ours = (tmp_path / "logs" / "worker-0.log").read_text()
    for text in (plain, ours):
        last = [line for line in text.splitlines() if line.startswith("epoch 2: accuracy")]
        assert len(last) == 1, text
        assert float(last[0].split()[-1].rstrip("%")) > 90
    trace = ob.Trace.read(tmp_path / "trace.jsonl")
    assert len(trace) == 3 * 100
    assert {event.worker for event in trace} == {0, 1}
    model = torch.load(tmp_path / "model.pt", weights_only=True)
    assert model["conv1.weight"].shape == (16, 1, 5, 5)


@pytest.mark.usefixtures("small_mnist")
def test_the_example_runs_without_a_launcher(run, fork_server: ForkServer) -> None:  # type: ignore[no-untyped-def]
    text = run(fork_server.python, "examples/mnist.py", "--examples", "1280", "--epochs", "1")
    assert "epoch 0: accuracy" in text


@pytest.mark.further
def test_the_demo_shares_steps_and_ends_with_the_lone_model(fork_server: ForkServer, tmp_path: Path) -> None:
    with_pictures = (
        "import runpy, sys; del sys.modules['offbeat.report']; runpy.run_path(sys.argv.pop(1), None, '__main__')"
    )
    options = "--steps", "24", "--seconds", "0.02", "--out", str(tmp_path)
    command = [fork_server.python, "-c", with_pictures, str(EXAMPLES / "demo.py"), *options]
    done = subprocess.run(command, capture_output=True, encoding="utf-8", errors="replace", timeout=600)
    assert done.returncode == 0, done.stderr
    text = done.stdout
    assert "they sleep" in text
    assert text.index("Starting offbeat's host") < text.index("seconds  3 PCs") < text.index("test loss")
    assert float(re.search(r"differ by more than (\S+)\.\n", text)[1]) < 0.01  # a busy machine may compress
    trace = ob.Trace.read(tmp_path / "trace.jsonl")
    assert [event.worker for event in trace] == [0] * 24
    assert any(event.extra.get("share_1", 0) > 0 for event in trace)
    crashed = [incident.worker for incident in trace.incidents if incident.what == "crashed"]
    assert crashed == [1] * (tmp_path / "killed").exists()  # on a busy machine, it may get no further job
    assert "24 of 24 steps" in (tmp_path / "launch.txt").read_text("utf-8")
    assert (tmp_path / "demo.png").read_bytes().startswith(b"\x89PNG")
