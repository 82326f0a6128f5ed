"""``offbeat launch --invite``, ``offbeat server --invite`` and ``offbeat join``, over the loopback interface."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
import torch

import offbeat as ob
from offbeat import cli
from offbeat.cli.invitation import Invitation
from offbeat.launcher import copies
from offbeat.storage import snapshot
from tests.support.gate import Gate
from tests.support.runs import Processes, gradient_counts, wait_until
from tests.support.terminals import free_port

SCRIPT = """
import os, sys
import torch
import offbeat as ob
from gate import Gate
from offbeat.replica.exit import interrupted
from offbeat.runtime.protocol.accounts.requests import Tell

model = torch.nn.Linear(1000, 1000 if "--large" in sys.argv else 1)
replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), lr=1e-3))
print("this is worker", replica.id, "OFFBEAT_INVITATION" in os.environ)
print("its hash seed is", os.environ["PYTHONHASHSEED"])
if "--warn" in sys.argv:
    replica.passes.host.request(Tell("DataLoader worker 0 is slow"))
for epoch in replica.epochs(10):
    for _ in replica.steps(4):
        Gate().wait(replica.id, interrupted)
        model(torch.randn(1000)).square().mean().backward()
        replica.step()
        if "--break" in sys.argv:
            sys.exit()
print("with others:", replica.worker.terms.has_several)
"""


class Home:
    """A host and its guests, all in one folder."""

    def __init__(self, processes: Processes) -> None:
        self.processes, self.folder, self.gate = processes, processes.folder, Gate(str(processes.folder))
        (self.folder / "train.py").write_text(SCRIPT)
        self.gate.install()

    def host(self, command: str, *words: str, **environment: str) -> subprocess.Popen[str]:
        """Start the host, and wait for its invitation."""
        name = ["--name", "desktop"] if command == "launch" else []
        flags = "--invite", "--advertise", "127.0.0.1", "--out", "run", *name
        host = self.processes.offbeat(command, *flags, *words, **environment)
        self.shows(host, "the invitation is only in run/invitation")
        self.invitation = Invitation.stored(self.folder / "run")
        return host

    def guest(self, name: str, *words: str, **environment: str) -> subprocess.Popen[str]:
        flags = "--name", name, "--out", f"{name}-{len(self.processes.started)}"
        return self.processes.offbeat("join", *flags, *words, OFFBEAT_INVITATION=self.invitation.word, **environment)

    def shows(self, process: subprocess.Popen[str], text: str) -> None:
        wait_until(lambda: process.poll() is not None or text in self.processes.output(process), text)
        assert text in self.processes.output(process)

    def ends(self, process: subprocess.Popen[str], status: int, text: str = "") -> None:
        assert self.processes.wait(process) == status, self.processes.output(process)
        self.shows(process, text)

    def has_result(self, guest: subprocess.Popen[str]) -> bool:
        folder = self.folder / guest.args[guest.args.index("--out") + 1]
        files = "model.pt", "model.safetensors"
        return all((folder / name).read_bytes() == (self.folder / "run" / name).read_bytes() for name in files)


@pytest.fixture
def home(processes: Processes) -> Home:
    return Home(processes)


@pytest.mark.parametrize("method", [(), ("--method", "local-sgd")], ids=["with a server", "peers"])
def test_a_guest_trains_and_gets_the_model_and_no_output_has_the_invitation(
    home: Home, method: tuple[str, ...]
) -> None:
    host = home.host("launch", *method, "train.py", "--large")
    guest = home.guest("laptop", "--workers", "2", "--show-worker", "1", "train.py", "--large")
    home.gate.allow(5, [0])  # peers let a newcomer in between two rounds
    home.shows(host, "laptop has joined")
    wait_until(lambda: (home.folder / "run/logs/server-0.log").read_text().count(" has joined") == 3, "three workers")
    home.gate.open()
    home.ends(host, 0, "shares of the work: desktop")
    home.shows(host, "the run is complete: ")
    home.shows(guest, "the run is complete: ")
    home.shows(host, "with others: True")
    home.ends(guest, 0, "this is worker 2 False")
    assert home.has_result(guest)
    assert sum(gradient_counts(home.folder / "run/trace.jsonl").values()) == 40
    secrets = home.invitation.word.encode(), home.invitation.token.encode()
    files = [path for path in home.folder.rglob("*") if path.is_file() and any(s in path.read_bytes() for s in secrets)]
    assert (files, files[0].stat().st_mode & 0o777) == ([home.folder / "run/invitation"], 0o600)


@pytest.mark.parametrize("is_local", [False, True])
def test_the_invitation_says_whether_guests_get_the_data(home: Home, is_local: bool) -> None:
    (home.folder / "train.py").write_text(SCRIPT + "print('local:', os.environ.get('OFFBEAT_LOCAL_DATA') == '1')")
    home.gate.open()
    host = home.host("launch", *["--local-data"] * is_local, "train.py")
    home.ends(host, 0, f"local: {is_local}")
    assert ("can read your training data" in home.processes.output(host)) != is_local


def test_a_notice_names_the_machine_at_all_terminals_and_in_the_trace(home: Home) -> None:
    host = home.host("launch", "train.py", "--warn")
    guest = home.guest("laptop", "train.py", "--warn")
    notice = "laptop (worker 1): DataLoader worker 0 is slow"
    home.shows(host, notice)
    home.shows(guest, notice)
    home.gate.open()
    home.ends(host, 0)
    home.ends(guest, 0)
    assert notice in [each.text for each in ob.Trace.read(home.folder / "run/trace.jsonl").notices]


def test_a_machine_that_differs_is_told_how_and_starts_no_worker(home: Home) -> None:
    host = home.host("launch", "train.py", "--lr", "1")
    (home.folder / "other.py").write_text(SCRIPT + "# changed\n")
    guest = home.guest("laptop", "other.py", "--lr", "2")
    home.ends(guest, 2, "other.py has different content here than train.py at desktop")
    home.shows(guest, "the script gets another value of --lr here than at desktop")
    home.shows(host, "laptop is refused: other.py has different content there")
    home.ends(home.guest("desktop", "train.py"), 2)
    home.shows(host, "desktop is refused: the script gets no --lr there, but does at the host")
    assert not list(home.folder.glob("laptop-*/logs/worker*"))

    right, home.invitation = home.invitation, replace(home.invitation, token="0" * 32)
    home.ends(home.guest("laptop", "train.py"), 3, "belongs to another run than this invitation")
    home.invitation = right
    guest = home.guest("laptop", "--may-differ", "lr", "--no-model", "train.py", "--lr", "2")
    home.shows(guest, "this is worker 1")
    home.gate.open()
    home.ends(guest, 0)
    home.ends(host, 0)
    assert not list(home.folder.glob("laptop-*/model*"))


def test_a_guest_with_other_settings_or_modules_takes_no_step_unless_they_may_differ(home: Home) -> None:
    """The guest's worker is there before the first machine's, so the host has to send it away afterwards."""
    before = """
import json, os, time
import losses
json.load(open("settings.json"))
while os.environ["OFFBEAT_WORKER"] == "0" and not os.path.exists("begin"):
    time.sleep(0.05)
"""
    (home.folder / "train.py").write_text(before + SCRIPT)

    def write(weight: int) -> None:
        (home.folder / "losses.py").write_text(f"WEIGHT = {weight}")
        (home.folder / "settings.json").write_text(f'{{"alpha": {weight}, "r": 8}}')

    write(10)
    host, guest = home.host("launch", "train.py"), home.guest("laptop", "train.py")
    home.shows(host, "the other workers wait for")
    write(1)
    (home.folder / "begin").touch()
    home.ends(guest, 2, "settings.json differs from that at desktop in alpha: copy it from there, or join with")
    home.shows(guest, "--may-differ losses.py if it is meant")
    home.shows(host, "is refused: losses.py differs from that at desktop; settings.json")
    write(10)
    home.ends(home.guest("laptop", "--may-differ", "losses.py", "train.py"), 2, "--may-differ alpha")
    assert not (home.folder / "gate-passed-1").exists()
    home.ends(home.guest("laptop", "train.py", PYTHONHASHSEED="5"), 2, "PYTHONHASHSEED is 5 here and 0 in the run")
    guest = home.guest("laptop", "--may-differ", "losses.py,alpha,PYTHONHASHSEED", "train.py", PYTHONHASHSEED="5")
    home.shows(guest, "its hash seed is 5")
    home.gate.open()
    home.ends(host, 0)
    home.ends(guest, 0)


def test_a_guest_leaves_and_comes_back_and_outlasts_a_crash_of_the_server(home: Home) -> None:
    host = home.host("launch", "--port", str(free_port()), "train.py")
    guest = home.guest("laptop", "train.py")
    home.shows(guest, "this is worker 1")
    guest.send_signal(signal.SIGINT)
    home.ends(guest, 130, "this machine has left the run")
    home.shows(host, "laptop has left")
    assert "worker 1 has left" in (home.folder / "run/logs/server-0.log").read_text()

    guest = home.guest("laptop", "train.py")
    home.shows(guest, "this is worker 1")
    os.kill(home.processes.running("server")[0], signal.SIGKILL)
    home.shows(guest, "the host is back")
    home.gate.open()
    home.ends(host, 0)
    home.ends(guest, 0)
    assert home.has_result(guest)


def test_a_guest_takes_no_step_in_a_run_that_is_resumed_with_other_arguments(home: Home) -> None:
    host = home.host("launch", "--port", str(free_port()), "train.py")
    guest, impatient = home.guest("laptop", "train.py"), home.guest("attic", "--patience", "0.1", "train.py")
    home.shows(guest, "this is worker")
    home.shows(impatient, "this machine is attic")
    host.send_signal(signal.SIGINT)
    home.processes.wait(host)
    home.ends(impatient, 3)
    home.shows(guest, "the host has stopped the run")
    before = home.invitation
    (launcher,) = home.processes.running("join")
    os.kill(launcher, signal.SIGSTOP)  # so that its worker is back first
    host = home.host("launch", "--resume", "train.py", "--more")
    assert home.invitation == before
    home.gate.allow(20, [1, 2])
    home.shows(host, "this is worker 0")
    time.sleep(2)  # the guest's worker dials once a second
    os.kill(launcher, signal.SIGCONT)
    home.ends(guest, 3, "the script gets no --more here, but does at desktop")
    home.gate.open()
    home.ends(host, 0)
    assert set(gradient_counts(home.folder / "run/trace.jsonl")) == {0}


def test_a_guest_whose_host_is_gone_leaves_without_a_traceback(home: Home) -> None:
    host = home.host("launch", "--port", str(free_port()), "train.py")
    guest = home.guest("laptop", "train.py")
    home.shows(guest, "this is worker 1")
    host.send_signal(signal.SIGINT)
    home.processes.wait(host)
    home.gate.open()
    home.shows(guest, "trying again")
    home.shows(guest, "waiting for the host")
    guest.send_signal(signal.SIGINT)
    home.ends(guest, 130, "this machine has left the run")
    assert "LinkLost" not in home.processes.output(guest)


def test_a_rented_host_compares_machines_with_the_first_and_tells_namesakes_apart(home: Home) -> None:
    host = home.host("server")
    first = home.guest("pc", "train.py")
    home.shows(first, "this is worker 0")
    second = home.guest("pc", "train.py")
    home.shows(second, "this machine is pc-2")
    home.ends(home.guest("third", "train.py", "--more"), 2, "gets --more here and not at pc")
    home.gate.open()
    for process in first, second, host:
        home.ends(process, 0)
    assert (home.has_result(first), home.has_result(second)) == (True, True)
    assert not ob.Trace.read(home.folder / "run/trace.jsonl").shortfalls


def test_a_rented_host_that_is_started_again_keeps_the_program_of_its_run(home: Home) -> None:
    host, guest = home.host("server"), home.guest("pc", "train.py", "--key", "of the first")
    home.gate.allow(3, [0])
    home.shows(guest, "this is worker 0")
    trace = home.folder / "run/trace.jsonl"
    wait_until(lambda: trace.exists() and '"step"' in trace.read_text(), "a gradient")
    for process in guest, host:
        process.send_signal(signal.SIGINT)
        home.processes.wait(process)
    host = home.host("server", "--resume")
    other = home.guest("other", "train.py", "--key", "of another")
    home.ends(other, 2, "gets another value of --key here than at the run's start")
    home.shows(home.guest("pc", "train.py", "--key", "of the first"), "this is worker 0")
    said = home.processes.output(host) + home.processes.output(other) + (home.folder / "run/program.json").read_text()
    assert "of the first" not in said
    assert "of another" not in said


def test_guests_get_the_model_of_scripts_that_end_in_the_middle_of_a_pass(home: Home) -> None:
    host = home.host("launch", "train.py", "--break")
    guest = home.guest("laptop", "train.py", "--break")
    home.shows(guest, "this is worker 1")
    home.gate.open()
    home.ends(guest, 0)
    home.processes.wait(host)
    assert home.has_result(guest)


def test_a_guest_without_a_host_says_what_it_has_tried(home: Home) -> None:
    home.invitation = Invitation(("127.0.0.1", "localhost"), port := free_port(), "0" * 32)
    guest = home.guest("laptop", "train.py")
    for text in f"tls://127.0.0.1:{port}", f"tls://localhost:{port}", "firewall", "router", "WSL", "Tailscale":
        home.ends(guest, 3, text)


@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("launch --invite", "--invite: give a script"),
        ("launch --invite --shards 2 train.py", "is not supported with --invite"),
        ("launch --port 7000 train.py", "needs --invite"),
        ("launch --data-may-differ train.py", "needs --resume"),
        ("launch --invite --advertise 127.0.0.1:80 train.py", "give addresses or names without a port"),
        ("launch --invite --advertise 127.0.0.1 --port 70000 train.py", "--port 70000: must be from 1"),
        ("launch --invite --advertise 127.0.0.1 --name a/b train.py", "--name 'a/b': use up to 64 letters"),
        ("server --invite --address-file file", "leave out --address-file"),
        ("join train.py", "no invitation: run this command at a terminal, which asks for it, or set OFFBEAT_INV"),
        ("join", "no script"),
        (f"join train.py ob1{'a' * 44}", "the command has the invitation"),
        (f"join ob1{'a' * 44} train.py", "the command has the invitation"),
        (f"join --trainer ob1{'a' * 44} train.py", "the command has the invitation"),
        ("join missing.py", "missing.py: there is no such file"),
        ("join --workers 0 train.py", "workers"),
    ],
)
def test_bad_input_is_refused_before_anything_starts(
    command: str, said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(torch, "set_num_threads", lambda count: None)
    monkeypatch.delenv("OFFBEAT_INVITATION", raising=False)
    Path("train.py").touch()
    assert cli.main(command.split()) == 2
    assert said in " ".join(capsys.readouterr().err.split())
    assert not Path("runs").exists()


@pytest.mark.parametrize(
    "words", [("train.py", "--large"), ("--method", "local-sgd", "train.py")], ids=["server", "peers"]
)
def test_a_guest_carries_on_when_the_host_is_gone_and_the_old_host_stays_apart(
    home: Home, words: tuple[str, ...]
) -> None:
    script = words[words.index("train.py") :]
    (home.folder / "train.py").write_text(SCRIPT.replace("epochs(10)", "epochs(30)"))
    host = home.host("launch", "--port", str(free_port()), *words, PYTHONHASHSEED="77")
    guest, without = home.guest("laptop", *script), home.guest("attic", "--no-copy", *script)
    folder, old = home.folder / guest.args[guest.args.index("--out") + 1], home.invitation
    home.shows(guest, "this machine is laptop")
    home.shows(without, "this machine is attic")
    home.shows(host, "3 of 3 workers")
    for _ in range(30):  # peers let a newcomer in between two rounds
        home.gate.allow(1, [0, 1, 2])
        time.sleep(0.05)
    wait_until(lambda: copies.summary(folder), "the first copy")
    for pid in home.processes.running("launch") + home.processes.running("server"):
        os.kill(pid, signal.SIGKILL)
    home.shows(guest, "if the host is gone for good")
    command = f"offbeat launch --invite --resume --out {folder.name} --name laptop {' '.join(script)}"
    home.shows(guest, command)
    takeover = [*command.split()[1:2], "--advertise", "127.0.0.1", *command.split()[2:]]
    home.ends(home.processes.offbeat(*takeover), 2, "press Ctrl-C there first")
    for each in guest, without:
        each.send_signal(signal.SIGINT)
    home.ends(guest, 130, "it has a copy of the run")
    home.ends(without, 130)
    assert not list(home.folder.glob("attic-*/snapshots"))
    home.processes.wait(host)

    done = snapshot.read(snapshot.list_snapshots(folder / "snapshots")[0])["leases"]["done"]
    home.gate.open()
    home.ends(heir := home.processes.offbeat(*takeover), 0, "that is a guest's copy of the run")
    for terminal in host, guest, heir:
        home.shows(terminal, "its hash seed is 77")
    status = json.loads((folder / "status.json").read_text())
    assert status["machines"][0]["share"] == (120 - done) / status["gradients"]
    assert ("before the takeover" in home.processes.output(heir)) == (status["gradients"] > 120 - done)
    assert ob.Trace.read(folder / "trace.jsonl").header["optimizer"] == "SGD(lr=0.001)"
    assert sum(gradient_counts(folder / "trace.jsonl").values()) == 120 - done
    assert Invitation.stored(folder).token != old.token
    late = home.processes.offbeat("join", "--out", folder.name, *script, OFFBEAT_INVITATION=old.word)
    home.ends(late, 2, "holds a run already")


def test_both_machines_are_taken_back_and_returned(home: Home) -> None:
    host, guest = home.host("launch", "train.py"), home.guest("laptop", "train.py")
    folders = "run", guest.args[guest.args.index("--out") + 1]
    home.gate.allow(3, [0, 1])
    wait_until(lambda: home.gate.passed() == 6, "steps of both machines")
    for folder in folders:
        home.ends(home.processes.offbeat("pause", folder), 0)
    wait_until(lambda: not home.processes.running("train"), "the end of the scripts")
    assert host.poll() is guest.poll() is None
    for folder in folders:
        home.ends(home.processes.offbeat("unpause", folder), 0)
    home.gate.allow(3, [0, 1])
    wait_until(lambda: home.gate.passed() >= 12, "further steps of both machines")
    home.gate.open()
    home.ends(host, 0)
    home.ends(guest, 0)
    assert sum(gradient_counts(home.folder / "run/trace.jsonl").values()) == 40
    home.ends(home.processes.offbeat("pause", "nowhere"), 2, "is not the folder of a run")


def test_a_run_waits_when_its_own_worker_is_stopped_and_its_guest_leaves(home: Home) -> None:
    host, guest = home.host("launch", "train.py"), home.guest("laptop", "train.py")
    home.gate.allow(3, [0, 1])
    wait_until(lambda: home.gate.passed() == 6, "steps of both machines")
    os.kill(home.processes.running("train", "0")[0], signal.SIGTERM)
    guest.send_signal(signal.SIGINT)
    home.shows(host, "it waits for a machine to join")
    assert re.search(r"^\d\d:\d\d:\d\d offbeat: laptop has left", home.processes.output(host), re.MULTILINE)
    host.send_signal(signal.SIGINT)
    home.ends(host, 130, "of 40 steps. The other machines wait. To continue it, run")
    assert "of 40 steps" in json.loads((home.folder / "run/summary.json").read_text())["incomplete"][-1]

    host = home.host("launch", "--resume", "train.py")
    home.shows(host, "resumed from")
    home.gate.open()
    home.ends(host, 0)
    assert "incomplete" not in home.processes.output(host)
