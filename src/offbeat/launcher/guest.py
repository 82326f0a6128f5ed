"""`Guest`: the connection of a machine that has joined by an invitation, beside those of its workers.

To `LocalRun` it is the server's process: it prints the status of the run, and ends when it has got the model.
"""

from __future__ import annotations

import contextlib
import json
import logging
import queue
import threading
import time
from collections import deque
from collections.abc import Sequence
from copy import copy
from pathlib import Path
from typing import Any

from .._base.files import whole_file
from .._base.formats import OtherVersion
from .._base.json import dumps
from .._base.log import LAUNCH
from .._base.stopping import Request
from ..errors import LinkLost
from ..runtime.host.model_file import MODEL, export_file
from ..runtime.host.reception import PART
from ..runtime.io.network import ProcessNetwork
from ..runtime.protocol import frames as f
from ..runtime.protocol.progress import Transfer
from ..runtime.rendezvous import Rendezvous
from ..runtime.worker.host_link import HostLink
from .processes import Process

DIAL_TIMEOUT = 8.0
"""Seconds within which one of the host's addresses must answer."""
BEAT = 1.0
"""Seconds between two requests for news, or a quarter of the run's time-out if that is less."""
WINDOW = 6
"""Parts of the model that are requested, and have not arrived."""
OTHER_RUN = "belongs to another run than this invitation: ask for the new one (each new run prints its own)"


def answering(addresses: Sequence[str], token: str) -> str:
    """Dial all ``addresses`` at once. Returns the first one at which a process proves that it knows the ``token``.

    Raises `LinkLost` with a line for each address if there is none, and `OtherVersion` for a host of another version.
    """
    answers: queue.SimpleQueue[tuple[str, Exception | None]] = queue.SimpleQueue()

    def dial(address: str) -> None:
        try:
            with contextlib.closing(ProcessNetwork(token, DIAL_TIMEOUT)) as network:
                HostLink(network, address, "the host").close()
            answers.put((address, None))
        except (OSError, ValueError) as error:
            answers.put((address, error))

    for address in addresses:
        threading.Thread(target=dial, args=(address,), daemon=True).start()  # looking a name up may block
    end = time.perf_counter() + DIAL_TIMEOUT
    failures = {address: f"no answer from {address} within {DIAL_TIMEOUT:g} s" for address in addresses}
    with contextlib.suppress(queue.Empty):
        for _ in addresses:
            address, error = answers.get(timeout=max(0.0, end - time.perf_counter()))
            if error is None:
                return address
            if isinstance(error, OtherVersion):
                raise error
            failures[address] = f"{address} {OTHER_RUN}" if isinstance(error, PermissionError) else str(error)
    raise LinkLost("\n".join(failures.values()))


class Guest(Process):
    """This machine, as ``request`` presents it to the host at ``address``.

    It waits ``patience`` seconds for a host that is gone. With ``wants_model`` it writes the result into ``folder``. The
    constructor gets the machine's seat. It raises ``ValueError`` if the host refuses it, and `LinkLost`.
    """

    def __init__(
        self,
        address: str,
        token: str,
        request: f.Guest,
        folder: Path,
        patience: float,
        wants_model: bool = True,
        log: logging.Logger = LAUNCH,
    ) -> None:
        super().__init__(folder / "logs" / "launch.log")
        self.address, self.token, self.request, self.folder = address, token, copy(request), folder
        self.patience, self.wants_model, self.logger = patience, wants_model, log
        self.result: f.Result | None = None
        """That of the run, once it is over and the model is here if it is wanted."""
        self._lines: deque[bytes] = deque()
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._round_trips: deque[float] = deque(maxlen=10)  # the host may be busy, so the least one is the link's
        self._network = ProcessNetwork(token, Rendezvous.timeout)
        self._host: HostLink | None = None
        try:
            self._news = self._ask()
        except BaseException:
            self._network.close()
            raise
        self.first, self.name = self._news.first, self._news.name
        """The number of its first worker, and its name in the run."""
        self.request.name, self.request.first = self.name, self.first

    def _ask(self) -> f.News:
        """Ask the host for news, on a new connection if there is none."""
        self._host = host = self._host or HostLink(self._network, self.address, "the host")
        began = time.perf_counter()
        self.request.round_trip = min(self._round_trips, default=0.0)
        host.send(self.request)
        host.network.wait(host.readable)
        if host.frames and isinstance(frame := host.frames[0][0], f.Refused) and frame.code == "refused":
            raise ValueError(f"this machine does not match the run:\n{frame.reason}")
        news, _ = host.receive(f.News, "the status of the run")
        self._round_trips.append(time.perf_counter() - began)
        host.timeout = news.timeout
        if self.request.first not in (None, news.first):
            raise ValueError(
                f"the resumed run has given the place of {self.request.name} to another machine: join again"
            )
        return news

    def _follow(self) -> None:
        """Report the status until the run is over, then get the model. Connects again whenever the host is lost."""
        news, lost_at = self._news, None
        self._report(news, address=self.address, over=news.result is not None)
        while not self._stopping.is_set():
            try:
                news, asked = self._ask(), time.perf_counter()
                if lost_at is not None:
                    self.logger.warning("the host is back")
                lost_at = None
                self._report(news)
                if news.result is not None:
                    self.result = news.result if not self.wants_model or self._fetch(news.result) else None
                    return
                self._network.wait(self._stopping.is_set, asked + min(BEAT, news.timeout / 4))
            except LinkLost as lost:
                self._disconnect()
                if lost_at is None:
                    lost_at = time.perf_counter()
                    self.logger.warning(
                        f"the host is gone: {str(lost).partition(';')[0]}. This machine waits for up to "
                        f"{self.patience:,g} s for it to come back; press Ctrl-C to leave"
                    )
                elif time.perf_counter() - lost_at > self.patience:
                    raise LinkLost(f"the host has not come back within {self.patience:,g} s (--patience)") from None
                self._report(news, workers=[], machines=[], work={}, ending="waiting for the host")
                self._stopping.wait(BEAT)

    def _report(self, news: f.News, **more: Any) -> None:
        self._lines.append(dumps(json.loads(news.status) | {"made": time.perf_counter()} | more).encode())

    def _fetch(self, result: f.Result) -> bool:
        """Write the model and its other files. Returns False if this machine is to leave before."""
        host, offsets = self._host, range(0, result.size, PART)
        assert host is not None
        if defect := result.description._replace(dtypes=()).defect([]):
            raise ValueError(defect)
        transfer = Transfer("receiving the model", result.size, time.perf_counter())
        try:
            with whole_file(self.folder / MODEL) as file:
                for offset in offsets[:WINDOW]:
                    host.send(f.AskResult(offset))
                for offset in offsets:
                    if self._stopping.is_set():
                        raise InterruptedError
                    if file.write(host.receive(f.ResultPart, "the model")[0].data) != min(PART, result.size - offset):
                        raise ValueError(f"the host's {MODEL} has changed while it was sent: copy it from there")
                    if (later := offset + WINDOW * PART) < result.size:
                        host.send(f.AskResult(later))
                    if line := transfer.line(file.tell(), time.perf_counter()):
                        self.logger.info(line)
        except InterruptedError:
            return False
        export_file(self.folder, result.description, self.logger)
        return True

    def _disconnect(self) -> None:
        host, self._host = self._host, None
        if host is not None:
            host.close()

    def _run(self) -> None:
        try:
            self._follow()
        except (
            Exception
        ) as error:  # the launcher must learn of any, or the workers would continue without their machine
            is_token = isinstance(error, PermissionError) and error.errno is None
            why = f"{self.address} now {OTHER_RUN}" if is_token else str(error) or repr(error)
            self._lines.append(dumps({"failure": why}).encode())
        finally:
            if self._host is not None and self._host.lost is None:
                self._host.send(f.Leaving(self.result is not None))
            self._disconnect()
            self._network.close()

    # as a `Process`

    def start(self, command: Sequence[str], environment: dict[str, str], structured: bool = False) -> None:
        self._thread = threading.Thread(target=self._run, name="offbeat's guest", daemon=True)
        self._thread.start()

    @property
    def running(self) -> bool:
        return self._thread is not None

    def lines(self) -> list[bytes]:
        return [self._lines.popleft() for _ in range(len(self._lines))]

    def poll(self) -> int | None:
        if self._thread is None:
            return None
        if self._stopping.is_set():  # a host that does not answer is not waited for
            self._thread.join(BEAT)
        elif self._thread.is_alive():
            return None
        self._thread = None
        return 0

    def ask(self, request: Request) -> None:
        self._stopping.set()

    def kill(self) -> None:
        self._stopping.set()

    def tail(self) -> tuple[str, ...]:
        return ()
