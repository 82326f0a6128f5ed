"""A fork server: it imports all modules once and then forks a Python process for each request, within milliseconds.

Importing torch takes seconds, and a test that kills processes twenty times starts many. This program writes a stub,
which tests use in place of the Python executable. The stub requests a child with its own arguments, environment and
open files, forwards signals to it, and ends with its exit status. If the stub is killed, the child is killed too; if
the fork server dies, all children die. Each child first writes its process ID and program into the file ``children``.

    python fork_server.py FOLDER [MODULE ...]     # the modules are imported once, before the first fork
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import marshal
import multiprocessing
import os
import runpy
import selectors
import signal
import socket
import sys
import traceback
import types
import weakref
from pathlib import Path
from typing import Any

PIDFD_OPEN = 434  # portable builds of Python lack `os.pidfd_open`
STUB = """#!{python} -SE
import marshal, os, signal, socket, sys
def forward(number, frame):
    try:
        os.kill(child, number)
    except ProcessLookupError:
        pass  # the child has just ended
parent = socket.socket(socket.AF_UNIX)
parent.connect({address!r})
request = marshal.dumps((sys.argv, dict(os.environ), os.getcwd()))
socket.send_fds(parent, [len(request).to_bytes(8, "little")], [0, 1, 2])
parent.sendall(request)
child = int.from_bytes(parent.recv(8, socket.MSG_WAITALL), "little")
for number in (signal.SIGTERM, signal.SIGINT):
    signal.signal(number, forward)
status = parent.recv(8, socket.MSG_WAITALL)
code = int.from_bytes(status, "little", signed=True) if len(status) == 8 else -signal.SIGKILL
if code < 0:
    if -code in (signal.SIGTERM, signal.SIGINT):
        signal.signal(-code, signal.SIG_DFL)
    os.kill(os.getpid(), -code)
os._exit(code)
"""


def die_with_parent() -> None:
    """Have the kernel kill this process when its parent dies."""
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)


PRELOADED = [
    *(
        "offbeat.cli.launch",
        "offbeat.cli.run",
        "offbeat.host.host",
        "offbeat.replica.replica",
        "offbeat.experiment",
    ),
    *("offbeat.tasks", "offbeat.simulator.presets", "offbeat.simulator.speed"),
    *("torch.distributed.run", "torch._dynamo"),  # torch imports _dynamo when the first optimizer is created
    *("filelock", "pytest"),
    "gate",  # the command line knows a class of speeds once it is imported
]
"""Modules that are imported before the first fork. None starts a thread when it is imported; children would lack it."""


def main(folder: Path, modules: list[str]) -> list[str] | None:
    """Serve requests until stdin has a line or is closed, then return None. In each child it returns the arguments for Python."""
    die_with_parent()
    import torch

    torch.set_num_threads(1)
    sys.path.append(str(Path(__file__).parents[2]))  # children import `tests`
    for name in PRELOADED + modules:
        importlib.import_module(name)
    sys.modules["offbeat.report"] = None  # type: ignore[assignment]  # its pages take seconds to draw, and have their own tests
    address = str(folder / "socket")
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(address)
    listener.listen(64)
    stub = folder / "python"
    stub.write_text(STUB.format(python=sys.executable, address=address))
    stub.chmod(0o700)
    gc.freeze()  # a garbage collection in a child would write to these objects, and so copy their memory
    for cleaner in weakref.finalize._registry:  # type: ignore[attr-defined]
        cleaner.atexit = False  # torch registers 174 finalizers, which would delay the exit of each child
    print("ready", flush=True)
    selector = selectors.DefaultSelector()
    selector.register(listener, selectors.EVENT_READ, None)
    selector.register(sys.stdin, selectors.EVENT_READ, "end")
    children: dict[int, tuple[int, socket.socket]] = {}
    while True:
        for key, _ in selector.select():
            if key.data == "end":  # the tests are over
                for pid in children:
                    os.kill(pid, signal.SIGKILL)
                return None
            if key.data is None:
                stub_link, _ = listener.accept()
                request = receive_request(stub_link)
                if request is None:
                    stub_link.close()
                    continue
                (argv, environment, directory), files = request
                pid = os.fork()
                if pid == 0:
                    selector.close()
                    listener.close()
                    stub_link.close()
                    for _, other in children.values():
                        other.close()
                    return prepare_child(folder, argv, environment, directory, files)
                for file in files:
                    os.close(file)
                pidfd = ctypes.CDLL(None).syscall(PIDFD_OPEN, pid, 0)
                children[pid] = pidfd, stub_link
                selector.register(pidfd, selectors.EVENT_READ, pid)
                selector.register(stub_link, selectors.EVENT_READ, -pid)
                with contextlib.suppress(OSError):
                    stub_link.sendall(pid.to_bytes(8, "little"))
            elif key.data < 0:  # the stub was killed
                selector.unregister(key.fileobj)
                if -key.data in children:
                    os.kill(-key.data, signal.SIGKILL)
            else:
                report_end(selector, children, key.data)


def receive_request(link: socket.socket) -> tuple[Any, list[int]] | None:
    """The request of a stub and its open files, or None if the stub has disconnected."""
    header, files, _, _ = socket.recv_fds(link, 8, 3)
    size = int.from_bytes(header, "little")
    data = bytearray()
    while header and len(data) < size:
        part = link.recv(size - len(data))
        if not part:
            return None
        data += part
    return (marshal.loads(data), files) if header else None


def report_end(selector: selectors.BaseSelector, children: dict[int, tuple[int, socket.socket]], pid: int) -> None:
    """Send the exit status of a child that has ended to its stub."""
    pidfd, link = children.pop(pid)
    _, status = os.waitpid(pid, 0)
    selector.unregister(pidfd)
    os.close(pidfd)
    with contextlib.suppress(KeyError):
        selector.unregister(link)
    with contextlib.suppress(OSError):
        link.sendall(os.waitstatus_to_exitcode(status).to_bytes(8, "little", signed=True))
    link.close()


def prepare_child(
    folder: Path, argv: list[str], environment: dict[str, str], directory: str, files: list[int]
) -> list[str]:
    """Give this child the stub's environment, directory and open files, and return the arguments for Python."""
    os.setsid()
    die_with_parent()
    if host := environment.pop("OFFBEAT_NETNS", ""):  # a network namespace stands for another machine
        with open(f"/run/netns/{host}") as file:
            if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"cannot enter {host}")
    for number, file in enumerate(files):
        os.dup2(file, number)
        os.close(file)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(directory)
    multiprocessing.process.ORIGINAL_DIR = directory  # where a loader's processes look for the script
    sys.executable = argv[0]
    sys.path[:0] = filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))  # as Python does when it starts
    program = [word for word in argv[1:] if word not in ("-u", "-m", "offbeat")][:1]
    with open(folder / "children", "a") as file:
        numbers = " ".join(environment.get(name, "-") for name in ("OFFBEAT_WORKER", "LOCAL_RANK"))
        file.write(f"{os.getpid()} {Path(*program).stem} {numbers}\n")
    if "OFFBEAT_LOCAL_WORKER" in environment and "OFFBEAT_ONLY_SEED" in environment:  # as `sitecustomize` does
        importlib.import_module("offbeat.overlay.workers").begin_launched()
    return argv[1:]


def run(words: list[str]) -> int:
    """Run Python with the arguments ``words``, and return the exit status."""
    try:
        if words[:2] == ["-m", "offbeat"]:
            from offbeat.__main__ import main as command

            sys.argv = ["offbeat", *words[2:]]
            command()
        if words[:1] == ["-u"] or os.environ.get("PYTHONUNBUFFERED"):
            sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
        words = words[words[:1] == ["-u"] :]
        if words[:1] == ["-m"]:
            sys.argv = words[1:]
            sys.modules.pop(words[1], None)  # `run_module` warns about a module that is imported already
            runpy.run_module(words[1], run_name="__main__", alter_sys=True)
            return 0
        if words[:1] == ["-c"]:
            sys.argv = ["-c", *words[2:]]
            main = sys.modules["__main__"] = types.ModuleType("__main__")
            exec(words[1], vars(main))
            return 0
        sys.argv = words
        sys.path.insert(0, str(Path(words[0]).resolve().parent))
        runpy.run_path(words[0], run_name="__main__")
    except SystemExit as end:
        return end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException as error:
        sys.last_value = error  # as the interpreter does
        traceback.print_exc()
        return 1
    return 0


if __name__ == "__main__":
    words = main(Path(sys.argv[1]), sys.argv[2:])
    if words:
        code = run(words)
        atexit._run_exitfuncs()
        sys.stdout.flush()
        os._exit(code)  # a regular exit takes torch a second
