"""Starts and ends the host of a script for DDP.

It is a child of rank 0, and ends with that process, however that ends.
"""

import atexit
import contextlib
import functools
import json
import os
import queue
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path

from .._base.children import Child
from .._base.files import append_privately
from .._base.log import SERVER, announce
from ..cli.command import writable
from ..launcher import head_start
from ..launcher.folder import claim
from ..runtime.jobs import find_job
from .settings import VARIABLE, DdpSettings

START = 300.0
"""Seconds within which the host must listen. It imports torch, perhaps from a slow shared disk."""
STOP = 10.0
"""Seconds that it has to write its files after the script has failed."""


@functools.cache
def start_early() -> None:
    """Let the process of the host import its libraries while the script loads."""
    waiting = contextlib.ExitStack()
    waiting.enter_context(head_start.early_server())
    atexit.register(waiting.close)


def start_early_at_rank_0() -> None:
    """`start_early`, if a launcher's variables say that this process will be rank 0."""
    with contextlib.suppress(ValueError):  # the script has its own way to find its ranks
        if (job := find_job(os.environ)) is not None and not job.rank:
            start_early()


class HostProcess:
    """The process of the host, as rank 0 controls it.

    The constructor starts ``offbeat server`` with these ``flags`` and this ``token``, in a new folder, and waits until
    it listens. It raises ``RuntimeError`` if the host does not.
    """

    def __init__(self, settings: DdpSettings, flags: Sequence[str], token: str) -> None:
        self.folder, self._lock = claim(None, Path(settings.out), "job", writable)
        command = [sys.executable, "-m", "offbeat", "server", "--status", "--out", str(self.folder), *flags]
        command += ["--started-by", settings.command]
        command += ["--import", *settings.imports] if settings.imports else []
        variables = {name: value for name, value in os.environ.items() if name != VARIABLE} | {"OFFBEAT_TOKEN": token}
        log = self.folder / "server.log"
        with append_privately(log) as errors:
            streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": errors}
            self._child = head_start.take(command, variables, log) or Child(command, variables, False, None, **streams)
        addresses, self._fault = queue.SimpleQueue[str](), ""
        self._reader = threading.Thread(target=self._read, args=(addresses,), name="offbeat's host", daemon=True)
        self._reader.start()
        address = ""
        with contextlib.suppress(queue.Empty):
            address = addresses.get(timeout=START)
        if not address:
            self.discard()
            reason = "\n".join(log.read_text("utf-8", "replace").splitlines()[-3:])
            raise RuntimeError(f"the run's host has not started: {reason or f'it was silent for {START:g} s'}")
        self.port = int(address.rpartition(":")[2])

    def _read(self, addresses: queue.SimpleQueue[str]) -> None:
        """Take each status that the host prints, of which the first has its address. Other lines are for the user."""
        with open(self._child.output, encoding="utf-8", errors="replace", closefd=False) as lines:
            for line in lines:
                try:
                    status = json.loads(line)
                    self._fault = status.get("fault", self._fault)
                    if "address" in status:
                        addresses.put(status["address"])
                except ValueError, AttributeError:
                    announce(line.rstrip())
        addresses.put("")

    def discard(self) -> None:
        """End the host of a run that has not begun."""
        self._child.kill()
        self._child.wait()

    def stop(self) -> None:
        """End the host now, because the script has failed."""
        self._child.ask()
        if self._child.wait(STOP) is None:
            self.discard()

    def finish(self) -> bool:
        """Wait until all ranks have left or timed out, and the host has written its files.

        Returns whether the run is sound.
        """
        status = self._child.wait()
        self._reader.join(STOP)
        if self._fault:
            SERVER.error(f"the run has failed, or is incomplete: {self._fault}")
        elif status:
            SERVER.error(f"the run's host has ended with status {status}: see {self.folder / 'server.log'}")
        return not (self._fault or status)
