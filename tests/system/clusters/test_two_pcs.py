"""The page "Two PCs", with its script and its commands, on three machines of which only the first accepts connections."""

import contextlib
import itertools
import re
import shlex
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch

import offbeat as ob
from offbeat.cli.invitation import Invitation
from tests import ROOT
from tests.project.test_docs import DOCS, blocks, tutorial_script
from tests.support.gate import Gate
from tests.support.runs import gradient_counts, wait_until
from tests.support.terminals import Terminal
from tests.system.clusters.namespaces import Machines, missing

pytestmark = pytest.mark.skipif(bool(missing("setsid")), reason=missing("setsid") or "nothing is missing")

GUESTS = "laptop", "attic"
INVITED = r"when it asks\s+(ob1\w+)\s"
PORT, STEPS = 7460, 50 * 64
GATED = """        from offbeat.replica.exit import interrupted
        from tests.support.gate import Gate
        Gate({folder!r}).wait(replica.id, interrupted)
        replica.step("""


Start = Callable[[str, str], Terminal]


def invited(guest: Terminal, word: str) -> Terminal:
    guest.wait_for("Paste the invitation")
    guest.type(f"{word}\n")
    return guest


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    """Each machine has the page's script, in which a gate holds each step."""
    script = tutorial_script(epochs=50, batch=32, accumulate=1, sleep=0)
    made = Machines(tmp_path, "desktop", *GUESTS)
    try:
        for name in made.names:
            (tmp_path / name).mkdir()
            gated = script.replace("        replica.step(", GATED.format(folder=str(tmp_path)))
            assert gated != script
            (tmp_path / name / "train.py").write_text(gated)
        for name in GUESTS:
            made.allow_only(name, PORT)
        yield made
    finally:
        made.remove()


@pytest.fixture
def start(machines: Machines) -> Iterator[Start]:
    """Starts a command on a machine, in that machine's own folder and with a terminal of its own. Steps are whole, so that
    the trace has those of each PC."""

    def start(name: str, command: str) -> Terminal:
        program, *words = shlex.split(command)
        assert program == "offbeat"
        folder, variables = (
            machines.folder / name,
            {"CI": "", "TERM": "xterm", "COLUMNS": "120", "PYTHONPATH": str(ROOT), "OFFBEAT_SHARE_STEPS": "never"},
        )
        # in a session of its own, or Ctrl-C would end nsenter, and with it the terminal
        words = [*machines.enter(name, folder), "setsid", "--ctty", "--wait", sys.executable, "-m", "offbeat", *words]
        return terminals.enter_context(Terminal(words, folder, **variables))

    with contextlib.ExitStack() as terminals:
        yield start


def test_what_the_page_says(machines: Machines, start: Start, tmp_path: Path) -> None:
    page = list(blocks(DOCS / "two-pcs.md"))
    launch, join, resume, _pause, serve, join_small = (block.code for block in page if block.language == "bash")
    gate, run = Gate(str(tmp_path)), tmp_path / "desktop/runs/launch"

    def train(*workers: int) -> None:
        """Let these workers take steps until the host has some of each."""
        before, polls = gradient_counts(run / "trace.jsonl"), itertools.count(1)

        def has_steps() -> bool:
            now = gradient_counts(run / "trace.jsonl")
            gate.allow(1, lacking := [worker for worker in workers if now[worker] < before[worker] + 5])
            if not next(polls) % 200:  # a round may wait for the others, which end theirs only in a step
                gate.allow(1, workers)
            return not lacking

        wait_until(has_steps, f"steps of {workers}", 100)

    desktop = start("desktop", launch)
    word = desktop.wait_for(INVITED)[1]
    assert Invitation.read(word).addresses == [f"tls://{machines.address('desktop')}:{PORT}"]
    laptop = invited(start("laptop", join), word)
    train(0, 1)

    attic = invited(start("attic", join_small), word)  # late, and with a small card
    train(0, 1, 2)
    for terminal in desktop, laptop, attic:
        terminal.wait_for(r"desktop +[\d.,]+/s +\d+ % .* the host")
        for name in GUESTS:
            terminal.wait_for(rf"{name} +[\d.,]+/s +\d+ % .* [\d.]+ ms, [\d.]+ MB")

    laptop.press_ctrl_c()
    laptop.wait(130)
    desktop.wait_for("laptop has left")
    train(0, 2)

    desktop.press_ctrl_c()
    desktop.wait(130)
    attic.wait_for("the host has stopped the run")
    resumed = start("desktop", resume)
    assert resumed.wait_for(INVITED)[1] == word
    train(0, 2)
    gate.open()
    resumed.wait(0)
    attic.wait(0)

    server = start("desktop", serve)
    server.wait_for(word)
    back = invited(start("laptop", join), word)
    back.wait(0)
    server.press_ctrl_c()
    server.wait(0)

    trace = ob.Trace.read(run / "trace.jsonl")
    assert (len(trace), trace.shortfalls, trace.verdict) == (STEPS, [], "")
    assert [incident.what for incident in trace.incidents if incident.worker == 1] == ["joined", "left"]
    result = torch.load(run / "model.pt")
    for name in GUESTS:
        model = torch.nn.Sequential(torch.nn.Linear(20, 64), torch.nn.ReLU(), torch.nn.Linear(64, 2))
        with contextlib.chdir(tmp_path / name):
            exec(next(block.code for block in page if "load_state_dict" in block.code))
        torch.testing.assert_close(model.state_dict(), dict(result), rtol=0, atol=0)
        inputs = torch.randn(1000, 20)
        assert (model(inputs).argmax(1) == (inputs[:, 0] + inputs[:, 1] > 0)).float().mean() > 0.9

    assert word not in attic.output
    secrets = word.encode(), Invitation.read(word).token.encode()
    holders = [path for path in tmp_path.rglob("*") if path.is_file() and any(s in path.read_bytes() for s in secrets)]
    assert (holders, holders[0].stat().st_mode & 0o777) == ([run / "invitation"], 0o600)


def test_a_guest_tries_all_addresses_together_and_says_what_it_has_tried(machines: Machines, start: Start) -> None:
    """The firewall of the attic drops the packets, so its address is silent. The desktop has no host, and refuses."""
    silent, desktop = machines.address("attic"), machines.address("desktop")
    nowhere = invited(start("laptop", "offbeat join train.py"), Invitation((silent, desktop), PORT, "0" * 32).word)
    nowhere.wait(3)
    assert re.search(
        rf"{silent}:{PORT}.*\n.*{desktop}:{PORT} \(Connection refused\)\nWhat usually helps", nowhere.output
    )

    host = start("desktop", f"offbeat server --invite --advertise {silent},{desktop}")
    guest = invited(start("laptop", "offbeat join train.py --epochs 1"), host.wait_for(INVITED)[1])
    guest.wait_for(f"in the run at tls://{desktop}:{PORT}")
    Gate(str(machines.folder)).open()
    guest.wait(0)
    host.wait(0)
