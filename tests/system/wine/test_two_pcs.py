"""The page "Two PCs" with one PC that runs Linux and one that runs Windows, here under Wine: see `make test-windows`."""

import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

import offbeat as ob
from offbeat.cli.command import INTERRUPTED
from tests import ROOT
from tests.project.test_docs import tutorial_script
from tests.support.runs import gradient_counts, wait_until
from tests.support.terminals import Terminal, free_port

WINDOWS = str(ROOT / "build/wine/python")
SCRIPT = tutorial_script(batch=32, accumulate=1, sleep=0)
LAUNCH = "launch", "--invite", "--advertise", "127.0.0.1"
WHOLE = "--share-steps", "never"
"""So that the trace has the steps of each PC."""
STOPS = """
    if __import__("os").path.exists("enough"):
        replica.stop()
"""
"""Ends the script's loop over epochs when the test has seen enough."""


class PC:
    def __init__(self, folder: Path, python: str, script: str) -> None:
        self.folder, self.python = folder, python
        folder.mkdir()
        (folder / "train.py").write_text(script, newline="\r\n" if python == WINDOWS else "\n")

    def offbeat(self, *words: str, **variables: str) -> Terminal:
        script = [".\\train.py" if self.python == WINDOWS else "train.py", "--epochs", "5000"]
        command = [self.python, "-m", "offbeat", *words, "--name", self.folder.name, *script]
        # on a busy machine, Python can take 10 s to exit
        return Terminal(command, self.folder, OFFBEAT_GRACE="60", **variables)


@pytest.mark.parametrize("pythons", [(WINDOWS, sys.executable), (sys.executable, WINDOWS)], ids=["windows", "linux"])
def test_two_pcs_train_stop_resume_and_get_the_same_model(pythons: tuple[str, str], tmp_path: Path) -> None:
    """The case is named after the host. The model is widened, so that both systems compile their kernels."""
    assert "nn.Linear(64, 2)" in SCRIPT
    script = SCRIPT.replace("nn.Linear(64, 2)", "nn.Linear(64, 1024), nn.Linear(1024, 1024), nn.Linear(1024, 2)")
    host, guest = (PC(tmp_path / name, python, script + STOPS) for name, python in zip("ab", pythons, strict=True))
    trace = host.folder / "runs/launch/trace.jsonl"

    def wait_for_guest() -> None:
        before = gradient_counts(trace)[1]
        wait_until(lambda: gradient_counts(trace)[1] >= before + 30, "30 steps of the guest", 300)

    port = str(free_port())  # another test could take the usual one before the resume
    with host.offbeat(*LAUNCH, *WHOLE, "--port", port) as first:
        invitation = first.wait_for(r"(?s)offbeat join train\.py --epochs 5000.*(ob1\w+)\s")[1]
        with guest.offbeat("join", OFFBEAT_INVITATION=invitation) as second:
            second.wait_for("this machine is b")
            wait_for_guest()
            first.press_ctrl_c()
            assert "it is killed" not in first.wait(INTERRUPTED)
            second.wait_for("and then continues by itself")
            with host.offbeat(*LAUNCH, "--resume") as resumed:
                resumed.wait_for(invitation)
                second.wait_for("the host is back")
                wait_for_guest()
                (host.folder / "enough").touch()
                resumed.wait()
            second.wait()
    ours, theirs = host.folder / "runs/launch/model.pt", guest.folder / "runs/join/model.pt"
    assert ours.read_bytes() == theirs.read_bytes()
    assert all(tensor.isfinite().all() for tensor in torch.load(theirs).values())
    assert not ob.Trace.read(trace).verdict


def test_a_windows_guest_carries_on_without_the_host_and_invites_the_third_pc(tmp_path: Path) -> None:
    script = SCRIPT.replace("nn.Linear(64, 2)", "nn.Linear(64, 1024), nn.Linear(1024, 1024), nn.Linear(1024, 2)")
    pythons = sys.executable, WINDOWS, sys.executable
    host, heir, third = (PC(tmp_path / name, each, script + STOPS) for name, each in zip("abc", pythons, strict=True))

    def wait_for_steps(trace: Path, workers: int) -> None:
        wait_until(lambda: sum(n >= 60 for n in gradient_counts(trace).values()) == workers, "steps of all PCs", 600)

    with ExitStack() as terminals:
        with host.offbeat(*LAUNCH, *WHOLE) as first:  # its end cuts the power
            old = first.wait_for(r"(ob1\w+)\s")[1]
            guests = [terminals.enter_context(pc.offbeat("join", OFFBEAT_INVITATION=old)) for pc in (heir, third)]
            wait_for_steps(host.folder / "runs/launch/trace.jsonl", 3)
            done = gradient_counts(host.folder / "runs/launch/trace.jsonl").total()
        shutil.rmtree(host.folder / "runs")
        for guest in guests:
            guest.wait_for("if the host is gone for good")
            guest.press_ctrl_c()
            guest.wait(INTERRUPTED)
        command = guests[0].wait_for(r"continue from that:\s+offbeat (launch .*5000)")[1].split()
        command[1:1] = "--advertise", "127.0.0.1"
        resumed = terminals.enter_context(Terminal([WINDOWS, "-m", "offbeat", *command], heir.folder))
        assert int(resumed.wait_for(r"at ([\d,]+) steps; that is a guest's copy")[1].replace(",", "")) > done / 2
        new = resumed.wait_for(r"(ob1\w+)\s")[1]
        assert new != old
        back = terminals.enter_context(third.offbeat("join", OFFBEAT_INVITATION=new))
        wait_for_steps(heir.folder / "runs/join/trace.jsonl", 2)
        (heir.folder / "enough").touch()
        resumed.wait()
        back.wait()
    ours, theirs = heir.folder / "runs/join/model.pt", third.folder / "runs/join-2/model.pt"
    assert ours.read_bytes() == theirs.read_bytes()
    trace = ob.Trace.read(heir.folder / "runs/join/trace.jsonl")
    assert not trace.verdict
    # Only the first loss is that of the copy's weights; untrained ones have about 0.7. If the first PC has trained for long,
    # the gradients are almost 0, and Adam's next steps at the higher rate of whole steps can make the loss spike.
    assert float(trace.column("loss")[0]) < 0.3
