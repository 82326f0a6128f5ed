"""Commands as a user types them: in a new interpreter, on any system, with a Ctrl-C key."""

import contextlib
import os
import re
import secrets
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Self

import psutil

from tests.support.runs import wait_until

CTRL_C = """
import sys, win32api, win32console
win32console.FreeConsole()
win32console.AttachConsole(int(sys.argv[1]))
win32api.SetConsoleCtrlHandler(None, True)
win32console.GenerateConsoleCtrlEvent(win32console.CTRL_C_EVENT, 0)
"""
"""A program for Windows that presses the key in the console of another process."""
IN_TERMINAL = "import os, sys; os.login_tty(0); os.execvp(sys.argv[1], sys.argv[1:])"


class Terminal:
    """Runs ``command`` in ``folder``, with further environment ``variables``. After ``with``, it is killed if it still runs."""

    def __init__(self, command: Sequence[str], folder: Path, **variables: str) -> None:
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("OFFBEAT_", "SLURM_"))}
        options = {"cwd": folder, "env": environment | {"OMP_NUM_THREADS": "1", "TERM": "dumb"} | variables}
        if sys.platform == "win32":
            self._screen, other = os.pipe()
            options |= {"stdin": subprocess.DEVNULL, "stdout": other, "stderr": other}
            self.process = subprocess.Popen(command, creationflags=subprocess.CREATE_NO_WINDOW, **options)
        else:
            import termios

            self._screen, other = os.openpty()
            termios.tcsetwinsize(other, (50, 250))
            self.process = subprocess.Popen([sys.executable, "-Sc", IN_TERMINAL, *command], stdin=other, **options)
        os.close(other)
        self._shown = bytearray()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        with contextlib.suppress(OSError):  # the terminal is closed
            while data := os.read(self._screen, 1 << 16):
                self._shown += data

    @property
    def output(self) -> str:
        """What it has printed, without the codes for the terminal. A console of Windows moves the cursor for spaces."""
        text = re.sub(r"\x1b\[\d*C", " ", self._shown.decode(errors="replace"))
        return re.sub(r"\x1b\[[\d;?]*[a-zA-Z]|\r", "", text)

    def wait_for(self, pattern: str) -> re.Match[str]:
        """Wait until the output has this regular expression."""

        def search() -> re.Match[str] | None:
            if has_ended := self.process.poll() is not None:
                self._reader.join(1.0)
            found = re.search(pattern, self.output)
            assert found or not has_ended, self.output
            return found

        try:
            return wait_until(search, repr(pattern), 300.0)
        except TimeoutError as error:
            raise TimeoutError(f"{error}\n{self.output}") from None

    def press_ctrl_c(self) -> None:
        if sys.platform == "win32":
            subprocess.run([sys.executable, "-c", CTRL_C, str(self.process.pid)], check=True, timeout=120)
        else:
            self.type("\x03")

    def type(self, text: str) -> None:
        """Type ``text``, except on Windows."""
        os.write(self._screen, text.encode())

    def wait(self, status: int = 0) -> str:
        """Wait until it ends with this ``status``, and return its output."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(300)
        self._reader.join(2.0)
        assert self.process.returncode == status, self.output
        assert "Traceback" not in self.output, self.output
        return self.output

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        with contextlib.suppress(psutil.Error):
            first = psutil.Process(self.process.pid)
            for process in [*first.children(recursive=True), first] if self.process.poll() is None else []:
                with contextlib.suppress(psutil.Error):
                    process.kill()
        self.process.wait(120)
        self._reader.join(2.0)
        if not self._reader.is_alive():  # otherwise a process that has survived still writes
            os.close(self._screen)


def free_port() -> int:
    """A free port, outside the range from which the system assigns ports, for `--port`."""
    while True:
        port = 10_000 + secrets.randbelow(20_000)
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
