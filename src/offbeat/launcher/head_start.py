"""Lets the server of ``offbeat launch`` import torch while the launcher does, and not after it.

The launcher needs torch to read its flags, so it knows the server's command only seconds after its own start. It therefore
starts the process first (`early_server`), and sends it the command later (`take`, `await_command`). This module must not
import torch.
"""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from .._base.children import Child
from .._base.json import dumps

WAITING = ("server", "--await-launcher")
"""The arguments of ``python -m offbeat`` for a server that has no command yet."""

_early: list[tuple[Child, dict[str, str]]] = []  # the waiting process, with its variables


@contextlib.contextmanager
def early_server() -> Iterator[None]:
    """Inside of ``with``, a process waits to become a server. It is killed at the end unless `take` has returned it."""
    variables = {"OMP_NUM_THREADS": "1", **os.environ}  # torch reads that one when it is imported
    streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with contextlib.suppress(OSError):  # the usual start will report it
        _early.append(
            (Child([sys.executable, "-m", "offbeat", *WAITING], variables, False, None, **streams), variables)
        )
    try:
        yield
    finally:
        dismiss()


def dismiss() -> None:
    """Kill the waiting process, if there is one, because no server will run on this machine."""
    if _early:
        _discard(_early.pop()[0])


def take(command: Sequence[str], environment: Mapping[str, str], log: Path) -> Child | None:
    """The waiting process, which now runs ``command`` with this ``environment``, and appends its errors to ``log``.

    None if there is none, or if the command needs a new process. That holds for one that imports the user's modules,
    which may depend on variables that Python reads at its start.
    """
    if not _early:
        return None
    child, variables = _early.pop()
    if list(command[:4]) == [sys.executable, "-m", "offbeat", "server"] and "--import" not in command:
        changed = {name: value for name, value in environment.items() if variables.get(name) != value}
        if child.poll() is None and child.end_input(dumps([list(command[3:]), changed, str(log)]).encode()):
            return child
    _discard(child)
    return None


def _discard(child: Child) -> None:
    child.kill()
    child.wait()
    child.end_input(b"")
    child.close()


def await_command() -> list[str] | None:
    """In the waiting process: the arguments that `take` sends, after its variables and its log have taken effect. None if the
    launcher has ended without them."""
    try:
        arguments, variables, log = json.loads(sys.stdin.buffer.read())
    except ValueError:
        return None
    os.environ.update(variables)
    with open(log, "ab") as errors:
        os.dup2(errors.fileno(), 2)
    return list(arguments)
