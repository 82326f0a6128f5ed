"""`Reception`: the part of a host that receives the machines which join by an invitation, its *guests*.

A guest's launcher has a connection of its own, beside those of its workers. The reception has every connection until
the first frame. That of a launcher stays here, and all others go on to the host, so `HostState` knows nothing of
guests.
"""

import contextlib
import logging
import math
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from .._base.files import replace_text
from .._base.formats import Corrupt
from .._base.json import dumps
from .._base.seeds import DEFAULT_SEED, HASH_VARIABLE
from .._base.throughput import Names
from ..run_folder.model_file import MODEL
from ..runtime.net.reactor import Owner, Reactor
from ..runtime.protocol.accounts.seats import (
    LocalFiles,
    Program,
    ProgramDifference,
    Seat,
    Seats,
    may_differ,
    other_files,
)
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.events import Closed, DeadlinePassed, Event, Link, Opened, PartReceived, Received
from ..tensors.description import ModelDescription

SEATS = "machines.json"
"""The file in which a resumed run finds the numbers of each machine's workers."""
PROGRAM = "program.json"
"""The file in which it finds the first machine's `Program`, which has only digests. A password could be guessed from
one, so the file is private."""
FILES = "program-files.json"
"""The same for that machine's `LocalFiles`."""
PART = 1 << 19
"""The most bytes in a `ResultPart`."""


class Reception:
    """Checks that each guest has the run's program, numbers its workers, and gives it the status and the result.

    All methods but `hand_out` are called under the network's lock.

    Args:
        network: The host's connections.
        host: Gets the connections of workers that have a seat.
        status: Returns the status of the run.
        folder: The run's folder, in which the seats and the program are kept for a resume.
        timeout: Seconds of silence after which a guest counts as gone.
        log: The host's log.
        resident: The host's own machine, if that has workers.
    """

    def __init__(
        self,
        network: Reactor,
        host: Owner,
        status: Callable[[], dict[str, Any]],
        folder: Path,
        timeout: float,
        log: logging.Logger,
        resident: f.Guest | None = None,
    ) -> None:
        self.network, self.host, self.status = network, host, status
        self.folder, self.timeout, self.log, self.resident = folder, timeout, log, resident
        self.deadline = 0.0
        self.is_open = True  # whether workers may connect
        self.stays = False  # whether `hand_out` also waits for guests that may still come
        self.hash_seed = DEFAULT_SEED  # for the guests' workers
        self.start_seed = 0  # likewise
        self.result: f.FinalModel | None = None  # once it is written
        self.refusals: list[str] = []  # for the host's terminal
        self._seats, self._first = Seats(), resident  # all programs are compared with that of the first machine
        self._first_seat: Seat | None = None  # if that is a guest
        self._stored: Program | None = None  # see `resume`
        self._files: LocalFiles = {}  # the first machine's, once its first worker has come
        self._workers: dict[int, tuple[Link, LocalFiles]] = {}  # of each worker's last `Hello`
        self._heard: dict[Link, float] = {}  # when each connection last had a sign of life
        self._opened: dict[Link, Opened] = {}  # those without a frame so far
        self._guests: dict[Link, Seat] = {}
        if resident is not None:
            self._seats.take(resident.name, resident.workers, (), ()).is_checked = True

    def resume(self, is_restarted: bool) -> None:
        """Give the machines of the run in the folder their seats again. Without its file they get new ones.

        A host without a machine of its own also takes the run's program, so that the first guest cannot replace it.
        Any other has the files of its own machine, which may have changed if that ``is_restarted`` too.
        """
        if self.resident is None or not is_restarted:
            with contextlib.suppress(OSError, msgspec.DecodeError):
                self._files = msgspec.json.decode((self.folder / FILES).read_bytes(), type=LocalFiles)
        with contextlib.suppress(OSError, msgspec.DecodeError):
            self._stored = msgspec.json.decode((self.folder / PROGRAM).read_bytes(), type=Program)
        with contextlib.suppress(OSError, msgspec.DecodeError):
            text = (self.folder / SEATS).read_bytes()
            self._seats.load_state_dict(msgspec.json.decode(text, type=dict[str, tuple[int, int]]))

    def admit(self, link: Link, frame: f.Frame, length: int) -> None:
        is_stranger = isinstance(frame, f.Hello) and not self._takes(link, frame)
        if link in self._opened and self.is_open and not (is_stranger or isinstance(frame, f.Guest)):
            del self._heard[link]
            link.owner = self.host
            self.host.handle(self._opened.pop(link))
            self.host.admit(link, frame, length)
        elif length:
            raise Corrupt(f"{link.name} sends {type(frame).__name__} with a payload")

    def _takes(self, link: Link, hello: f.Hello) -> bool:
        """Whether a worker has a seat and the run's files. Those of the first machine's first worker become the
        run's."""
        if hello.worker is None or (seat := self._seats.seat_of(hello.worker)) is None:
            return False
        self._workers[hello.worker] = link, hello.files
        if self._is_first(seat) and hello.worker == seat.workers.start and hello.files != self._files:
            self._files = hello.files
            with contextlib.suppress(OSError):  # the disk is full
                replace_text(self.folder / FILES, dumps(self._files), private=True)
            for worker, (other, files) in list(self._workers.items()):
                if self._other_files(worker, files):
                    other.abort()  # it has come first, and is refused when it joins again
        return not self._other_files(hello.worker, hello.files)

    def _is_first(self, seat: Seat) -> bool:
        """Whether the files of this machine count. A host without one of its own keeps those with which the run has
        begun."""
        if self.resident is not None:
            return seat.name == self.resident.name
        return seat is self._first_seat and not (self._files and self.status()["gradients"])

    def _other_files(self, worker: int | None, files: LocalFiles) -> list[ProgramDifference]:
        if (seat := self._seats.seat_of(worker)) is None or self._is_first(seat):
            return []
        where = "the run's start" if self.resident is None else self.resident.name
        return other_files(files, self._files, "the host" if where == seat.name else where, seat.own)

    def handle(self, event: Event) -> None:
        now = time.perf_counter()
        match event:
            case Opened(link):
                self._opened[link], self._heard[link] = event, now
            case PartReceived(link) | Received(link) if link in self._heard:
                self._heard[link] = now
                if link in self._guests:
                    self._guests[link].seen = now
                if isinstance(event, Received):
                    self._on_frame(link, event.frame, now)
            case Closed(link):
                self._forget(link)
            case DeadlinePassed():
                self.deadline = now + min(1.0, self.timeout / 4)
                for link in [link for link, heard in self._heard.items() if now - heard > self.timeout]:
                    self._close(link)

    def _on_frame(self, link: Link, frame: f.Frame, now: float) -> None:
        self._opened.pop(link, None)
        seat = self._guests.get(link)
        if isinstance(frame, f.Guest):
            if (seat := seat or self._seat(link, frame)) is not None:
                seat.seen, seat.round_trip, seat.has_ended = now, frame.round_trip, frame.has_ended
                status = dumps(self.status() | {"refusals": [], "shortage": ""})  # these are about other machines
                first = seat.workers.start
                seeds = self.hash_seed, self.start_seed
                link.send(f.News(seat.name, first, self.timeout, status, self.result, *seeds))
        elif seat is not None and isinstance(frame, f.AskResult) and self.result is not None:
            try:
                with open(self.folder / MODEL, "rb") as file:
                    file.seek(frame.offset)
                    link.send(f.ResultPart(file.read(PART)))
            except OSError as error:
                self._close(link, f"the host cannot read its model ({error})", "refused")
        elif seat is not None and isinstance(frame, f.Leaving):
            seat.seen = None
            self._close(link)
        elif isinstance(frame, f.Hello) and (found := self._other_files(frame.worker, frame.files)):
            self._refuse(link, self.names().full(frame.worker or 0), found, found)
        else:  # after a resume, a worker may be back before its machine is
            why = "this run takes only workers that `offbeat join` has announced" if self.is_open else "the run is over"
            self._close(link, why)

    def _seat(self, link: Link, guest: f.Guest) -> Seat | None:
        """Give a seat to a guest that has just connected, or refuse it."""
        status = self.status()
        has_begun = bool(status["gradients"])
        if found := self._differences(guest, has_begun, "here"):
            self._refuse(link, guest.name, found, self._differences(guest, has_begun, "there"))
            return None
        if self._is_vacant(has_begun):
            self._first = guest
        for other, seat in list(self._guests.items()):
            if guest.first is not None and (seat.name, seat.workers.start) == (guest.name, guest.first):
                self._close(other)  # it is back before its connection has timed out
        occupied = {seat.name for seat in self._guests.values()} | ({self.resident.name} if self.resident else set())
        seat = self._guests[link] = self._seats.take(guest.name, guest.workers, occupied, status["joins"])
        seat.is_checked, seat.own = True, guest.own
        if guest is self._first:
            self._first_seat = seat
        self.log.info(f"{seat.name} is here, with worker {', '.join(map(str, seat.workers))}")
        with contextlib.suppress(OSError):  # the disk is full
            replace_text(self.folder / SEATS, dumps(self._seats.state_dict()))
            if guest is self._first:
                replace_text(self.folder / PROGRAM, msgspec.json.encode(guest.program).decode(), private=True)
        return seat

    def _refuse(self, link: Link, name: str, found: list[ProgramDifference], there: list[ProgramDifference]) -> None:
        """Tell a guest what was ``found``, and the host's terminal the same in the words for ``there``."""
        text = f"{name} is refused: {'; '.join(each.what for each in there)}"
        self.log.warning(text)
        self.refusals = [*self.refusals[-9:], text]
        self._close(link, "\n".join(map(str, found)), "refused")

    def _is_vacant(self, has_begun: bool) -> bool:
        """Whether the next guest's program becomes the run's. One that has come and gone without a step may have been a
        mistake."""
        return self._first is None or not (self.resident or self._guests or has_begun)

    def _differences(self, guest: f.Guest, has_begun: bool, here: str) -> list[ProgramDifference]:
        """How a guest's program and its hash seed differ from the run's."""
        found = self._program_differences(guest, has_begun, here)
        if guest.hash_seed not in ("", self.hash_seed) and HASH_VARIABLE not in guest.own:
            what = f"{HASH_VARIABLE} is {guest.hash_seed} {here} and {self.hash_seed} in the run"
            found.append(ProgramDifference(what, f"unset it, or {may_differ(HASH_VARIABLE)}"))
        return found

    def _program_differences(self, guest: f.Guest, has_begun: bool, here: str) -> list[ProgramDifference]:
        if self._first is None and self._stored is not None and has_begun:
            stored = self._stored._replace(version=guest.program.version)  # all machines may have been upgraded since
            return [
                ProgramDifference(what, f"{cure}, or delete {PROGRAM} in the host's folder before it starts")
                for what, cure in guest.program.differences(stored, "the run's start", guest.own, here)
            ]
        if self._first is None or self._is_vacant(has_begun):
            return []
        where = self._first.name
        if where == guest.name:  # as with two terminals on one PC
            where = "the host" if self.resident else "the run's first machine"
        return guest.program.differences(self._first.program, where, guest.own, here)

    def announce_stop(self) -> None:
        """Tell the guests that the host ends on purpose. They would take its silence for a fault."""
        for link in list(self._guests):
            self._close(link, "the host has stopped the run", "stopped")

    def _close(self, link: Link, why: str = "", code: str = "lost") -> None:
        if why:
            link.send(f.Refused(why, code, self.timeout))
        link.close()
        self._forget(link)

    def _forget(self, link: Link) -> None:
        for known in (self._heard, self._opened, self._guests):
            known.pop(link, None)

    def names(self) -> Names:
        """What users call the workers of the machines that have a seat."""
        return Names.of(
            {"name": name, "first": first, "workers": workers}
            for name, (first, workers) in self._seats.state_dict().items()
        )

    def present(self) -> list[str]:
        """The names of the guests that have not left, and are not silent for too long."""
        since = time.perf_counter() - self.timeout
        return [seat.name for seat in self._seats.seats.values() if seat.seen is not None and seat.seen > since]

    def machines(self, status: dict[str, Any], carried: Counter[int]) -> list[dict[str, Any]]:
        """The figures of each machine, from those of the workers in the run's ``status``, and the bytes that each
        worker's connections have ``carried``."""
        speeds, present, machines = {w["worker"]: w["rate"] for w in status["workers"]}, self.present(), []
        for name, seat in self._seats.seats.items():
            is_here = self.resident is not None and name == self.resident.name
            known = [speeds[n] for n in seat.workers if math.isfinite(speeds.get(n, math.nan))]
            steps = sum(status["steps"].get(n, 0) - status["inherited"].get(n, 0) for n in seat.workers)
            steps += sum(status["helped"].get(n, 0) for n in seat.workers)
            machines.append(
                {
                    "name": name,
                    "present": is_here or name in present,
                    "first": seat.workers.start,
                    "workers": len(seat.workers),
                    "joined": sum(n in speeds for n in seat.workers),
                    "has_ended": seat.has_ended,
                    "rate": sum(known),
                    "share": steps / max(1, status["gradients"]),
                    "round_trip": None if is_here else seat.round_trip,
                    "bytes": sum(carried[n] for n in seat.workers),
                }
            )
        return machines

    def hand_out(self, description: ModelDescription, verdict: str, goes_on: Callable[[list[str]], bool]) -> None:
        """Offer the model that the host has written, and wait until all guests have it, or have gone.

        ``goes_on`` is called several times a second with their names, and returns whether to wait longer.
        """
        with self.network.lock:
            self.result = f.FinalModel((self.folder / MODEL).stat().st_size, description, verdict)
        while True:
            with self.network.lock:
                waiting = self.present()
            if not (waiting or self.stays) or not goes_on(waiting):
                return
            time.sleep(0.05)
