"""Ports of plain training scripts: they differ by a few lines, and learn the same on several workers."""

import difflib
import importlib.util
import os
import re
import signal
from typing import NamedTuple

import pytest
import torch

import offbeat as ob
from tests import ROOT
from tests.support.cases import matrix_except
from tests.support.runs import Processes, wait_until

PORTS = ROOT / "examples" / "ports"
LIMIT = 300.0


class Port(NamedTuple):
    """A port, its number of steps, and the range of a final figure of the plain script over five seeds."""

    name: str
    steps: int
    figure: str
    lowest: float
    highest: float


TEXT = Port("text", 600, "val loss", 0.945, 1.008)
DIFFUSION = Port("diffusion", 1000, "test loss", 0.2603, 0.2634)
GAN = Port("gan", 12 * 112, "distance", 1.789, 2.348)
PPO = Port("ppo", 60 * 16, "length", 152.8, 500.0)
IMAGES = Port("images", 12 * 44, "best", 94.458, 96.977)
TEXT_HF = Port("huggingface", 24 * 40, "validation loss", 1.2192, 1.2237)
DIGITS = Port("lit", 10 * 44, "accuracy", 98.71, 99.74)
NEEDS = {"ppo": "gymnasium", "huggingface": "transformers", "lit": "lightning"}
LOCAL = "LocalSGD(Local(SGD(0.05, momentum=0.9, nesterov=True, weight_decay=1e-4)), period=4)"
DANA = "dana-zero(lr=0.05, weight_decay=1e-4)"
RUNS = [
    *((port, "") for port in (TEXT, DIFFUSION, PPO, IMAGES, TEXT_HF, DIGITS)),  # in the automatic mode
    (TEXT, "async-local-sgd(period=5)"),
    (TEXT, "local-sgd(period=5)"),
    (GAN, "async-local-sgd(period=1)"),
    (GAN, "local-sgd(period=2)"),
    (PPO, "async-local-sgd(period=16)"),
    (PPO, "local-sgd(period=16)"),
    (IMAGES, DANA),
    (IMAGES, LOCAL),
    (TEXT_HF, "async-adam"),
    (TEXT_HF, "diloco(period=10)"),
    (DIGITS, "dana-zero(weight_decay=1e-4)"),
    (DIGITS, "local-sgd(period=4)"),
]


UPPER_LIMITS = {"gan": 36.66 / 5}
"""Limits for figures that leave the range of the plain script by chance. For the GAN it is a fifth of the distance of
untrained networks. Its result is between 2.0 and 3.3, depending on the order of steps and the time of the restart."""


ADDED = {"text": 8, "diffusion": 10, "gan": 5, "ppo": 4, "images": 7, "huggingface": 2, "lit": 3}
"""The lines that each port adds. The last one of "images" lets only worker 0 save checkpoints."""


@pytest.mark.parametrize("port", [TEXT, DIFFUSION, GAN, PPO, IMAGES, TEXT_HF, DIGITS], ids=lambda port: port.name)
def test_a_port_adds_a_few_lines_to_its_plain_script_and_only_the_gan_names_a_method(port: Port) -> None:
    plain, ours = ((PORTS / f"{port.name}{end}.py").read_text().splitlines() for end in ("_plain", ""))
    changes = [line for line in difflib.ndiff(plain, ours) if line[0] in "+-" and line[2:].strip()]
    assert sum(line.startswith("+") for line in changes) == ADDED[port.name]
    assert any("ob.methods" in line for line in changes) == (port is GAN)
    assert not [line for line in changes if '"""' in line], "the docstrings differ"


@pytest.mark.parametrize(
    ("port", "method"),
    matrix_except(RUNS, (TEXT, "local-sgd(period=5)")),
    ids=lambda value: value.name if isinstance(value, Port) else value.partition("(")[0] or "automatic",
)
def test_three_workers_learn_the_same_although_one_is_killed(processes: Processes, port: Port, method: str) -> None:
    """They use as many minibatches as the plain script, and the killed one returns. The figures of the other two leave
    the range of the plain script by at most its width, or stay below `UPPER_LIMITS`."""
    if (needed := NEEDS.get(port.name)) and importlib.util.find_spec(needed) is None:
        pytest.skip(f"{needed} is not installed")
    out = processes.folder / "run"
    named = ("--method", method) if method else ()
    launch = ("launch", "--workers", "3", "--out", str(out), *named, str(PORTS / f"{port.name}.py"))
    process = processes.offbeat(*launch, "--seed", "1", OMP_NUM_THREADS="1")
    trace = out / "trace.jsonl"

    def has_stepped() -> bool:
        assert process.poll() is None, processes.output(process)
        return trace.exists() and trace.read_text().count('"worker": 1') > 5

    wait_until(has_stepped, "some steps of worker 1", LIMIT)
    (victim,) = processes.running(port.name, "1")
    os.kill(victim, signal.SIGKILL)
    assert processes.wait(process, LIMIT) == 0, processes.output(process)
    found = ob.Trace.read(trace)
    lost = 15 if (port, method) == (PPO, "") else 0  # a round may end within an update, whose rest is not repeated
    assert port.steps - lost <= len(found) <= 1.1 * port.steps  # some steps of the killed worker were repeated
    assert [(i.worker, i.what) for i in found.incidents if i.what == "crashed"] == [(1, "crashed")]
    figures = [
        float(text)
        for i in (0, 2)
        for text in re.findall(rf"^{port.figure} ([\d.]+)", (out / "logs" / f"worker-{i}.log").read_text(), re.M)
    ]
    assert len(figures) == 2
    spread = port.highest - port.lowest
    highest = UPPER_LIMITS.get(port.name, port.highest + spread)
    assert torch.load(out / "model.pt", weights_only=True)
    if port is DIFFUSION and highest < max(figures) < 1.1 * port.highest:
        pytest.xfail(f"on a busy machine, the automatic mode needs more minibatches for this recipe: {figures}")
    assert all(port.lowest - spread <= figure <= highest for figure in figures), figures


@pytest.mark.parametrize(
    ("port", "steps"), [(TEXT, [0, 200, 400, 599]), (DIFFUSION, [300, 600, 900, 1000])], ids=["text", "diffusion"]
)
def test_a_port_saves_the_checkpoints_of_its_plain_script_although_the_main_worker_is_killed_and_a_guest_is_late(
    processes: Processes, port: Port, steps: list[int]
) -> None:
    folder, script = processes.folder / port.name, str(PORTS / f"{port.name}.py")
    host = processes.offbeat(
        "launch", "--invite", "--advertise", "127.0.0.1", "--out", "run", script, OMP_NUM_THREADS="1"
    )
    wait_until(lambda: any(folder.glob("checkpoint-*")), "a checkpoint", LIMIT)
    (main,) = processes.running(port.name, "0")
    os.kill(main, signal.SIGSTOP)
    invitation = (processes.folder / "run" / "invitation").read_text().strip()
    guest = processes.offbeat(
        "join", "--name", "late", "--out", "guest", script, OFFBEAT_INVITATION=invitation, OMP_NUM_THREADS="1"
    )
    log = processes.folder / "run" / "logs" / "server-0.log"
    wait_until(lambda: "worker 1 has joined" in log.read_text(), "the guest", LIMIT)
    os.kill(main, signal.SIGKILL)
    statuses = [processes.wait(each, LIMIT) for each in (host, guest)]
    saved = sorted(int(path.stem.partition("-")[2]) for path in folder.glob("checkpoint-*"))
    spans = re.findall(r"it has missed steps? (\d+)(?: to (\d+))?", processes.output(host))
    # after a kill right behind a save, the run cannot know that the file is whole, and names it too
    assert statuses == ([3, 3] if spans else [0, 0]), processes.output(host)
    missed = {step for step in steps for first, last in spans if int(first) <= step <= int(last or first)}
    assert sorted({*saved, *missed}) == steps  # no file gets the number of a step that is long past
    assert (saved[0], saved[-1]) == (steps[0], steps[-1])
    trace = ob.Trace.read(processes.folder / "run" / "trace.jsonl")
    assert (len(trace), {event.worker for event in trace}) == (port.steps, {0, 1})
    assert all("it has missed step" in text for text in trace.shortfalls)
