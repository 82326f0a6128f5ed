"""A machine is kept awake while it trains. The system's programs are replaced by scripts."""

import ctypes
import os
import sys
from pathlib import Path

import pytest

from offbeat._base import machine
from tests.support.runs import wait_until

pytestmark = [pytest.mark.quick, pytest.mark.portable]

FAKE = """#!/bin/sh
case "$*" in *{denied}*) exit 1;; esac
echo "$*" > {log}; cat; echo released >> {log}
"""


@pytest.mark.skipif(sys.platform == "win32", reason="it needs a shell")
@pytest.mark.parametrize(
    ("platform", "program", "denied", "asked"),
    [
        ("linux", "systemd-inhibit", "nothing", "--what=idle:sleep "),
        ("linux", "systemd-inhibit", "idle:sleep", "--what=idle "),
        ("linux", "gnome-session-inhibit", "nothing", "--inhibit suspend "),
        ("darwin", "caffeinate", "nothing", "-i "),
    ],
)
def test_a_program_holds_the_machine_awake_until_the_end(
    platform: str, program: str, denied: str, asked: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = tmp_path / "log"
    (tmp_path / program).write_text(FAKE.format(denied=denied, log=log))
    (tmp_path / program).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setattr(machine, "SYSTEMD", tmp_path)
    monkeypatch.setattr(machine, "sys", type("System", (), {"platform": platform}))
    with machine.kept_awake():
        assert wait_until(lambda: log.exists() and log.read_text(), "the request").startswith(asked)
        assert "released" not in log.read_text()
    wait_until(lambda: "released" in log.read_text(), "its end")


@pytest.mark.skipif(sys.platform != "linux", reason="it imitates WSL")
@pytest.mark.parametrize("release", ["6.6.87.2-microsoft-standard-WSL2", "6.8.0-45-generic"])
def test_only_in_wsl_the_user_is_told_that_the_machine_may_sleep(release: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine.platform, "release", lambda: release)
    assert ("cannot keep Windows awake" in machine.may_fall_asleep()) == ("WSL" in release)


@pytest.mark.skipif(sys.platform != "win32", reason="it asks Windows")
def test_windows_is_told_that_the_system_is_required() -> None:
    def state() -> int:
        set_state = ctypes.windll.kernel32.SetThreadExecutionState
        found = set_state(ctypes.c_uint32(machine.ES_CONTINUOUS))
        set_state(found)
        return found & machine.ES_SYSTEM_REQUIRED

    with machine.kept_awake():
        assert state()
    assert not state()
