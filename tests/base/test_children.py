"""A child process is asked to stop by a message, and ends with its parent and its own children, on every system."""

import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from offbeat._base.children import (
    KILLED,
    MAX_UNKNOWN,
    TERMINATED,
    VARIABLE,
    WORD,
    Child,
    Request,
    Requests,
    follow_parent,
)
from tests.support.runs import is_alive, wait_until

pytestmark = [pytest.mark.quick, pytest.mark.portable]

PREAMBLE = """
import os, queue, signal, subprocess, sys, time
from pathlib import Path
from offbeat._base.children import Child
from offbeat._base.files import replace_text
from offbeat._base.children import follow_parent, terminate_self
def note(name, value): replace_text(Path(name), str(value))
"""
FOLLOWS = """
requests = queue.SimpleQueue()
follow_parent(requests.put)
note("ready", os.getpid())
request = requests.get()
time.sleep(0.3)  # it would be too late if it were killed with its parent
note("saved", request.name)
"""
SLEEPS = "note('ready', os.getpid())\ntime.sleep(1000)"
Start = Callable[..., Child]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Starts a program in a folder of its own."""
    monkeypatch.chdir(tmp_path)
    started: list[Child] = []

    def start(code: str, **options) -> Child:
        started.append(Child([sys.executable, "-c", PREAMBLE + code], stdin=subprocess.DEVNULL, **options))
        return started[-1]

    yield start
    for child in started:
        child.kill()
        child.wait(120)
        child.close()


def noted(name: str) -> str:
    wait_until(Path(name).exists, f"the file {name}")
    return Path(name).read_text()


@pytest.mark.parametrize("message", Request)
def test_a_child_gets_the_request_and_ends_by_itself(start: Start, message: Request) -> None:
    child = start(FOLLOWS)
    noted("ready")
    child.ask(message)
    assert (child.wait(120), noted("saved")) == (0, message.name)


def test_a_request_reaches_a_process_that_a_child_has_started(start: Start) -> None:
    """As the ranks under torchrun, and Python under the python.exe of a virtual environment."""
    child = start(f"sys.exit(subprocess.call([sys.executable, '-c', {PREAMBLE + FOLLOWS!r}]))")
    noted("ready")
    child.ask()
    assert (child.wait(120), noted("saved")) == (0, "STOP")


def test_a_child_that_does_not_follow_its_parent_is_terminated(start: Start) -> None:
    child = start(SLEEPS)
    noted("ready")
    child.ask()
    assert child.wait(120) == -TERMINATED


def test_a_status_is_not_taken_for_a_signal(start: Start) -> None:
    assert start(f"sys.exit({KILLED})").wait(120) == KILLED


@pytest.mark.parametrize("is_killed", [True, False])
def test_what_a_child_has_started_ends_with_it(start: Start, is_killed: bool) -> None:
    wait = "while not os.path.exists('go'): time.sleep(0.01)"
    child = start(f"subprocess.Popen([sys.executable, '-c', {PREAMBLE + SLEEPS!r}])\n{wait}")
    grandchild = int(noted("ready"))
    child.kill() if is_killed else Path("go").touch()
    assert child.wait(120) == (-KILLED if is_killed else 0)
    wait_until(lambda: not is_alive(grandchild), "the end of the child's child")


def test_a_child_in_our_terminal_leaves_nothing_behind_if_it_is_killed(start: Start) -> None:
    """It shares its process group with us, and with other children that must go on."""
    other = start("time.sleep(1000)", shares_terminal=True)
    child = start(f"subprocess.call([sys.executable, '-c', {PREAMBLE + SLEEPS!r}])", shares_terminal=True)
    grandchild = int(noted("ready"))
    psutil.Process(child.pid).kill()
    assert child.wait(120)
    wait_until(lambda: not is_alive(grandchild), "the end of the child's child")
    assert other.poll() is None


@pytest.mark.parametrize("follows", [True, False])
def test_no_child_outlives_a_parent_that_is_killed(start: Start, follows: bool) -> None:
    """One that follows its parent has the time to save its work."""
    if sys.platform == "darwin" and not follows:
        pytest.skip("macOS has no way to end it")
    code = PREAMBLE + ("signal.signal(signal.SIGTERM, signal.SIG_IGN)" + FOLLOWS if follows else SLEEPS)
    parent = start(f"child = Child([sys.executable, '-c', {code!r}])\nnote('parent', os.getpid())\ntime.sleep(1000)")
    pid = int(noted("ready"))
    psutil.Process(int(noted("parent"))).kill()  # and not its group
    wait_until(lambda: not is_alive(pid), "the end of the child")
    assert Path("saved").exists() == follows
    assert parent.wait(120)


def test_output_is_read_without_waiting(start: Start) -> None:
    code = "note('ready', 0)\nwhile not os.path.exists('go'): time.sleep(0.01)\nprint('x' * 200_000, end='')"
    child = start(code, stdout=subprocess.PIPE)
    noted("ready")
    assert child.read() is None
    Path("go").touch()
    parts: list[bytes | None] = []
    wait_until(lambda: parts.append(child.read()) or parts[-1] == b"", "the end of the output")
    assert b"".join(filter(None, parts)) == b"x" * 200_000


@pytest.mark.parametrize("has_handler", [True, False])
def test_a_process_terminates_itself_through_its_handler(start: Start, has_handler: bool) -> None:
    handler = "signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))\n" * has_handler
    child = start(f"{handler}follow_parent(lambda _: terminate_self())\nnote('ready', 0)\nwhile True: time.sleep(0.01)")
    noted("ready")
    child.ask()
    assert child.wait(120) == (7 if has_handler else -TERMINATED)


def test_a_warning_of_the_stop_ends_no_child(start: Start) -> None:
    child = start(FOLLOWS + "note('then', requests.get().name)")
    child.ask(Request.PREPARE)  # before it follows
    wait_until(lambda: child.poll() is not None or Path("saved").exists(), "the warning")
    child.ask(Request.FINISH)
    assert child.wait(120) == 0
    assert (noted("saved"), noted("then")) == ("PREPARE", "FINISH")


def test_a_request_waits_for_a_process_that_follows_later(monkeypatch: pytest.MonkeyPatch) -> None:
    requests, heard = Requests(), list[Request]()
    assert not requests.send(Request.FINISH)
    for name in (VARIABLE, WORD):
        monkeypatch.setenv(name, requests.variables[name])
    follow_parent(heard.append)
    assert wait_until(lambda: requests.accept() or heard, "the request") == [Request.FINISH]
    requests.close()


def test_a_process_that_has_ended_does_not_count_as_a_follower() -> None:
    requests = Requests()
    code = PREAMBLE + "follow_parent(print)"
    subprocess.run([sys.executable, "-c", code], env=os.environ | requests.variables, check=True, timeout=120)
    wait_until(lambda: not requests.send(Request.STOP), "the end of its connection")
    requests.close()


def is_dropped(requests: Requests, sock: socket.socket) -> bool:
    """Whether the parent has closed the connection, without a request."""
    requests.accept()
    sock.setblocking(False)
    try:
        return sock.recv(1) == b""
    except OSError as error:
        return not isinstance(error, BlockingIOError)


@pytest.mark.parametrize("said", [b"", b"x" * 32], ids=["silent", "another word"])
def test_another_program_does_not_pass_for_a_child(monkeypatch: pytest.MonkeyPatch, said: bytes) -> None:
    monkeypatch.setattr("offbeat._base.children.CONNECT_TIMEOUT", 10_000.0 if said else 0.05)
    requests = Requests()
    with socket.create_connection(("127.0.0.1", int(requests.variables[VARIABLE]))) as other:
        other.sendall(said)
        assert not requests.send(Request.STOP)
        wait_until(lambda: is_dropped(requests, other), "the end of its connection")
    requests.close()


def test_silent_connections_are_limited_and_do_not_keep_a_child_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("offbeat._base.children.CONNECT_TIMEOUT", 10_000.0)
    requests, socks = Requests(), []
    for _ in range(MAX_UNKNOWN + 1):
        socks.append(socket.create_connection(("127.0.0.1", int(requests.variables[VARIABLE]))))
        requests.accept()
    wait_until(lambda: is_dropped(requests, socks[0]), "the end of the oldest connection")
    word = requests.variables[WORD].encode()
    socks[-1].sendall(word[:5])
    assert not requests.send(Request.STOP)
    socks[-1].sendall(word[5:])
    wait_until(lambda: requests.send(Request.STOP), "the child")
    assert socks[-1].recv(1) == Request.STOP.value
    requests.close()
    for sock in socks:
        sock.close()


@pytest.mark.skipif(sys.platform == "win32", reason="it has no waitid")
def test_a_suspended_child_has_not_ended_on_macos(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """There `waitid` reports it, although it is asked only for processes that have ended."""
    child = start(SLEEPS)
    psutil.Process(int(noted("ready"))).suspend()
    with monkeypatch.context() as patch:
        patch.setattr(os, "waitid", lambda *args: SimpleNamespace(si_code=os.CLD_STOPPED), raising=False)
        assert child.wait(0.3) is None
