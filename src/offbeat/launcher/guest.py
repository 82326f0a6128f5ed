"""`GuestLauncher`: the connection of a machine that has joined by an invitation, beside those of its workers.

To `LocalRun` it is the server's process: it prints the status of the run, and ends when it has got the model.
"""

import contextlib
import json
import logging
import math
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from copy import copy
from pathlib import Path
from typing import Any

from .._base.files import whole_file
from .._base.formats import OtherVersion
from .._base.json import dumps
from .._base.log import LAUNCH
from .._base.stopping import Request
from ..errors import LinkLost
from ..host.reception import PART
from ..run_folder.model_file import MODEL, export_file
from ..runtime.net import discovery
from ..runtime.net.network import TLS, ProcessNetwork
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.progress import TransferProgress
from ..runtime.rendezvous import FILE, AddressFile, Rendezvous, Waiting
from ..runtime.worker.host_link import HostLink
from .processes import Process

DIAL_TIMEOUT = 8.0
"""Seconds within which one of the host's addresses must answer."""
BEAT = 1.0
"""Seconds between two requests for news, or a quarter of the run's time-out if that is less."""
WINDOW = 6
"""Parts of the model that are requested, and have not arrived."""
ADDRESS = "host.json"
"""The file in a guest's folder with the present address of its host."""
OTHER_RUN = "belongs to another run than this invitation: ask for the new one (each new run prints its own)"


class Unreached(LinkLost):
    """No address leads to the host. The message has a line for each, and ``foreign`` are those of another run."""

    def __init__(self, failures: dict[str, str], foreign: Collection[str]) -> None:
        super().__init__("\n".join(failures.values()))
        self.foreign = foreign


class HostFinder:
    """Finds the host of an invitation: at one of its ``addresses``, or wherever it is now in the local network."""

    def __init__(self, addresses: Sequence[str], token: str) -> None:
        self.addresses, self.token = list(addresses), token
        self._port = int(addresses[0].rpartition(":")[2])
        self._is_nearby = discovery.is_nearby(each.removeprefix(TLS).rpartition(":")[0] for each in addresses)

    def find(self) -> str:
        """The host's address. Raises as `answering`."""
        try:
            return answering(self.addresses, self.token)
        except Unreached:
            if not self.search():
                raise
        return answering(self.addresses, self.token)

    def search(self) -> bool:
        """Ask the local network for a host that has been in it. Returns whether `addresses` has got a new one."""
        targets = [str(each.broadcast_address) for each in discovery.local_networks()] if self._is_nearby else []
        found = discovery.search(targets, self._port, self.token) if targets else None
        if found is None or (address := f"{TLS}{found}:{self._port}") in self.addresses:
            return False
        self.addresses.append(address)
        return True


def answering(addresses: Sequence[str], token: str) -> str:
    """Dial all ``addresses`` at once. Returns the first one at which a process proves that it knows the ``token``.

    Raises `Unreached` if there is none, and `OtherVersion` for a host of another version.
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
    foreign = set[str]()
    with contextlib.suppress(queue.Empty):
        for _ in addresses:
            address, error = answers.get(timeout=max(0.0, end - time.perf_counter()))
            if error is None:
                return address
            if isinstance(error, OtherVersion):
                raise error
            if isinstance(error, PermissionError):
                foreign.add(address)
            failures[address] = f"{address} {OTHER_RUN}" if address in foreign else str(error)
    raise Unreached(failures, foreign)


class HostStopped(LinkLost):
    """The host was asked to stop, and may be resumed."""


class GuestLauncher(Process):
    """This machine, as ``request`` presents it to the host that ``finder`` finds.

    It waits ``patience`` seconds for a host that is gone. With ``wants_model`` it writes the result into ``folder``. The
    constructor gets the machine's seat. It raises ``ValueError`` if the host refuses it, and `LinkLost`.

    The workers read the host's address from a file whenever they dial, so they follow a host that moves.
    """

    def __init__(
        self,
        finder: HostFinder,
        request: f.Guest,
        folder: Path,
        patience: float,
        wants_model: bool = True,
        log: logging.Logger = LAUNCH,
    ) -> None:
        super().__init__(folder / "logs" / "launch.log")
        self.finder, self.request, self.folder = finder, copy(request), folder
        self.address, self._address_file = finder.find(), AddressFile(folder.resolve() / ADDRESS)
        self._address_file.write(self.address, "")
        self.patience, self.wants_model, self.logger = patience, wants_model, log
        self.result: f.FinalModel | None = None
        """That of the run, once it is over and the model is here if it is wanted."""
        self.on_loss: Callable[[], None] = lambda: None
        """Called when the user has been told that the host is gone."""
        self._lines: deque[bytes] = deque()
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._round_trips: deque[float] = deque(maxlen=10)  # the host may be busy, so the least one is the link's
        self._network = ProcessNetwork(finder.token, Rendezvous.timeout)
        self._host: HostLink | None = None
        try:
            self._news = self._ask()
        except BaseException:
            self._network.close()
            raise
        self.first, self.name = self._news.first, self._news.name
        """The number of its first worker, and its name in the run."""
        self.request.name, self.request.first = self.name, self.first
        self.hash_seed = self._news.hash_seed
        """The ``PYTHONHASHSEED`` of the run."""
        self.start_seed = self._news.start_seed
        """See `_base.start_seed`."""

    @property
    def status(self) -> dict[str, Any]:
        """The run's, as the host has last sent it."""
        return dict(json.loads(self._news.status))

    def _find_host(self) -> None:
        """Find the host that was lost. Raises `LinkLost`, and ``ValueError`` if another run has taken its place."""
        self.finder.search()  # first, because a dial of an address that nobody has takes long to fail
        try:
            address = self.finder.find()
        except Unreached as unreached:
            if self.address in unreached.foreign:
                raise ValueError(f"{self.address} now {OTHER_RUN}") from None
            raise
        if address != self.address:
            try:
                self._address_file.write(address, "")
            except OSError as error:
                raise ValueError(f"the host has moved to {address}, and {error}: fix that, and join again") from None
            self.address = address
            self.logger.warning(f"the host's address is now {address}")

    def _ask(self) -> f.News:
        """Ask the host for news, on a new connection if there is none."""
        self._host = host = self._host or HostLink(self._network, self.address, "the host")
        began = time.perf_counter()
        self.request.round_trip = min(self._round_trips, default=0.0)
        host.send(self.request)
        host.network.wait(host.readable)
        if host.frames and isinstance(frame := host.frames[0][0], f.Refused):
            if frame.code == "refused":
                raise ValueError(f"this machine does not match the run:\n{frame.reason}")
            if frame.code == "stopped":
                raise HostStopped(frame.reason)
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
        news, waiting = self._news, None
        self._report(news, address=f"{FILE}{self._address_file.path}", over=news.result is not None)
        while not self._stopping.is_set():
            try:
                if waiting is not None:
                    self._find_host()
                news, asked = self._ask(), time.perf_counter()
                if waiting is not None:
                    self.logger.warning("the host is back")
                self._news, waiting = news, None
                self._report(news)
                if news.result is not None:
                    self.result = news.result if not self.wants_model or self._fetch(news.result) else None
                    return
                self._network.wait(self._stopping.is_set, asked + min(BEAT, news.timeout / 4))
            except LinkLost as lost:
                self._disconnect()
                if waiting is None:
                    waiting = Waiting(time.perf_counter(), 2 * Rendezvous.timeout)
                    limit = f" for up to {self.patience:,g} s" if self.patience < math.inf else ""
                    cause = lost if isinstance(lost, HostStopped) else "the host is gone, or the network is down"
                    self.logger.warning(
                        f"{cause}. This machine waits{limit}, and then continues by itself; press Ctrl-C to leave"
                    )
                    self.on_loss()
                elif waiting.seconds(time.perf_counter()) > self.patience:
                    raise LinkLost(f"the host has not come back within {self.patience:,g} s (--patience)") from None
                self._report(news, workers=[], machines=[], work={}, devices={}, ending="waiting for the host")
                self._stopping.wait(BEAT)

    def _report(self, news: f.News, **more: Any) -> None:
        self._lines.append(dumps(json.loads(news.status) | {"made": time.perf_counter()} | more).encode())

    def _fetch(self, result: f.FinalModel) -> bool:
        """Write the model and its other files. Returns False if this machine is to leave before."""
        host, offsets = self._host, range(0, result.size, PART)
        assert host is not None
        if defect := result.description._replace(dtypes=()).defect([]):
            raise ValueError(defect)
        transfer = TransferProgress("receiving the model", result.size, time.perf_counter())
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
