"""Connects the launcher of a guest, a machine that has run ``offbeat join``, to the host of the run.

`HostFinder` finds the host from the addresses in the invitation. `GuestLauncher` then keeps a connection to it, apart
from those of the guest's workers. `LocalRun` treats it like a server's process, which prints the status of the run and
ends when the trained model has been downloaded.
"""

import contextlib
import json
import math
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from copy import copy
from pathlib import Path
from typing import Any

from .._base.children import Request
from .._base.files import whole_file
from .._base.formats import OtherVersion
from .._base.json import dumps
from .._base.log import LAUNCH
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
"""Seconds between two requests for the run's status. A quarter of the run's time-out is used if that is less."""
WINDOW = 6
"""How many parts of the trained model are requested ahead during its download."""
ADDRESS = "host.json"
"""The file in a guest's folder from which its workers read the current address of the host."""
OTHER_RUN = "belongs to another run than this invitation: ask for the new one (each new run prints its own)"
"""The end of the message for an address at which a server rejects the invitation's token."""


class Unreached(LinkLost):
    """The host answers at none of its addresses. The message has a line for each address.

    ``foreign`` has the addresses at which the server of another run has answered.
    """

    def __init__(self, failures: dict[str, str], foreign: Collection[str]) -> None:
        super().__init__("\n".join(failures.values()))
        self.foreign = foreign


class HostFinder:
    """Finds the host of an invitation, at one of its ``addresses`` or at a new address in the local network.

    The host is recognised by the run's ``token``.
    """

    def __init__(self, addresses: Sequence[str], token: str) -> None:
        self.addresses, self.token = list(addresses), token
        self._port = int(addresses[0].rpartition(":")[2])
        self._is_nearby = discovery.is_nearby(each.removeprefix(TLS).rpartition(":")[0] for each in addresses)

    def find(self) -> str:
        """Return an address at which the host answers. If no known one does, search the local network first.

        Raises the errors of `answering`.
        """
        try:
            return answering(self.addresses, self.token)
        except Unreached:
            if not self.search():
                raise
        return answering(self.addresses, self.token)

    def search(self) -> bool:
        """Broadcast a search for the host, if the invitation has an address in this machine's local network.

        Returns:
            True if a new address was found and added to `addresses`.
        """
        targets = [str(each.broadcast_address) for each in discovery.local_networks()] if self._is_nearby else []
        found = discovery.search(targets, self._port, self.token) if targets else None
        if found is None or (address := f"{TLS}{found}:{self._port}") in self.addresses:
            return False
        self.addresses.append(address)
        return True


def answering(addresses: Sequence[str], token: str) -> str:
    """Connect to all ``addresses`` at once, and return the first at which a process proves that it knows the ``token``.

    Raises:
        Unreached: There is no such address.
        OtherVersion: The host speaks another version of the protocol.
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
    """The host has ended because it was asked to stop. Its run may be resumed, so the guest waits for it."""


class GuestLauncher(Process):
    """A guest's connection to the host, behind the interface of a server's `Process`.

    The constructor asks the host to admit this machine, and gets the numbers of its workers. After `start`, a thread
    asks for the run's status every second, reconnects if the host is lost, and downloads the model at the end. The
    workers read the host's address from a file whenever they connect, so they follow a host whose address changes.

    Args:
        finder: Finds the host.
        request: Describes this machine and its script to the host.
        folder: The guest's folder, for the log, the host's address and the model.
        patience: Seconds to wait for a host that is gone.
        wants_model: Whether to download the trained model.

    Raises:
        ValueError: The host refuses this machine.
        LinkLost: The host cannot be reached.
    """

    def __init__(
        self,
        finder: HostFinder,
        request: f.Guest,
        folder: Path,
        patience: float,
        wants_model: bool = True,
    ) -> None:
        super().__init__(folder / "logs" / "launch.log")
        self.finder, self.request, self.folder = finder, copy(request), folder
        self.address, self._address_file = finder.find(), AddressFile(folder.resolve() / ADDRESS)
        self._address_file.write(self.address, "")
        self.patience, self.wants_model = patience, wants_model
        self.result: f.FinalModel | None = None
        """The description of the run's result. It is set when the run is over and the model, if wanted, is here."""
        self.on_loss: Callable[[], None] = lambda: None
        """A callback that runs right after the user has been told that the host is gone."""
        self._lines: deque[bytes] = deque()
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._round_trips: deque[float] = deque(maxlen=10)  # in seconds; the minimum leaves out the host's delays
        self._network = ProcessNetwork(finder.token, Rendezvous.timeout)
        self._host: HostLink | None = None
        try:
            self._news = self._ask()
        except BaseException:
            self._network.close()
            raise
        self.first, self.name = self._news.first, self._news.name
        """The number of this machine's first worker, and the machine's name in the run."""
        self.request.name, self.request.first = self.name, self.first
        self.hash_seed = self._news.hash_seed
        """The ``PYTHONHASHSEED`` of the run."""
        self.start_seed = self._news.start_seed
        """The random seed with which a program begins under ``--trainer``."""

    @property
    def status(self) -> dict[str, Any]:
        """The status of the run, as the host has last sent it."""
        return dict(json.loads(self._news.status))

    def _find_host(self) -> None:
        """Find the host again after the connection was lost, and tell the workers if its address has changed.

        Raises:
            LinkLost: The host is still unreachable.
            ValueError: Another run has taken its address, or the new address cannot be written for the workers.
        """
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
            LAUNCH.warning(f"the host's address is now {address}")

    def _ask(self) -> f.News:
        """Ask the host for the run's status, on a new connection if there is none.

        Raises:
            LinkLost: The connection has failed, or the host was stopped.
            ValueError: The host refuses this machine, or has given its workers' numbers to another one.
        """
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
        """Report the status until the run is over, then download the model. Reconnect whenever the host is lost."""
        news, waiting = self._news, None
        self._report(news, address=f"{FILE}{self._address_file.path}", over=news.result is not None)
        while not self._stopping.is_set():
            try:
                if waiting is not None:
                    self._find_host()
                news, asked = self._ask(), time.perf_counter()
                if waiting is not None:
                    LAUNCH.warning("the host is back")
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
                    LAUNCH.warning(
                        f"{cause}. This machine waits{limit}, and then continues by itself; press Ctrl-C to leave"
                    )
                    self.on_loss()
                elif waiting.seconds(time.perf_counter()) > self.patience:
                    raise LinkLost(f"the host has not come back within {self.patience:,g} s (--patience)") from None
                self._report(news, workers=[], machines=[], work={}, devices={}, ending="waiting for the host")
                self._stopping.wait(BEAT)

    def _report(self, news: f.News, **more: Any) -> None:
        """Queue the status in ``news``, updated with ``more``, as the line of JSON that a server would print."""
        self._lines.append(dumps(json.loads(news.status) | {"made": time.perf_counter()} | more).encode())

    def _fetch(self, result: f.FinalModel) -> bool:
        """Download the trained model, and write its other files. Returns False if the guest was stopped meanwhile."""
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
                        LAUNCH.info(line)
        except InterruptedError:
            return False
        export_file(self.folder, result.description, LAUNCH)
        return True

    def _disconnect(self) -> None:
        """Close the connection to the host, if there is one."""
        host, self._host = self._host, None
        if host is not None:
            host.close()

    def _run(self) -> None:
        """Run `_follow` in the thread, report an error to the launcher, and finally tell the host that it leaves."""
        try:
            self._follow()
        except Exception as error:  # the launcher must learn of it, or the workers would train on unsupervised
            is_token = isinstance(error, PermissionError) and error.errno is None
            why = f"{self.address} now {OTHER_RUN}" if is_token else str(error) or repr(error)
            self._lines.append(dumps({"failure": why}).encode())
        finally:
            if self._host is not None and self._host.lost is None:
                self._host.send(f.Leaving(self.result is not None))
            self._disconnect()
            self._network.close()

    # the interface of `Process`

    def start(self, command: Sequence[str], environment: dict[str, str], structured: bool = False) -> None:
        """Start the thread. The arguments are ignored, since no process is started."""
        self._thread = threading.Thread(target=self._run, name="offbeat's guest", daemon=True)
        self._thread.start()

    @property
    def running(self) -> bool:
        """Whether the thread was started, and `poll` has not reported its end yet."""
        return self._thread is not None

    def read_lines(self) -> list[bytes]:
        """Return the lines of status that the thread has queued since the last call."""
        return [self._lines.popleft() for _ in range(len(self._lines))]

    def poll(self) -> int | None:
        """Return the exit status 0 once, when the thread has ended or was told to stop. Otherwise return None."""
        if self._thread is None:
            return None
        if self._stopping.is_set():  # a host that does not answer is not waited for
            self._thread.join(BEAT)
        elif self._thread.is_alive():
            return None
        self._thread = None
        return 0

    def ask(self, request: Request) -> None:
        """Tell the thread to leave the run, whatever the ``request``."""
        self._stopping.set()

    def kill(self) -> None:
        """Tell the thread to leave the run. A thread cannot be killed."""
        self._stopping.set()

    def tail(self) -> tuple[str, ...]:
        """Return no output. A failure is reported in a line of status instead."""
        return ()
