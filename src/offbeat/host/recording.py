"""What a host writes down about its run: the trace, the bytes on its connections, and notices for the terminals."""

import itertools
import logging
import secrets
import time
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from typing import Any

from .._base.log import without_secrets
from .._base.provenance import versions
from .._base.throughput import SHARED_TRAFFIC, Throughput
from ..core.loops import messages
from ..run_folder.archive import Archive
from ..runtime.protocol.host import HostState
from ..runtime.protocol.wire import frames as f
from ..tensors.parcel import Chunk, Parcel, Payload
from ..trace import Event as Gradient
from ..trace import Incident, Load, Note, Notice, Traffic, count

KEPT = 50
"""Notices in a status. A terminal that has missed more shows only these."""
MESSAGES = "messages"
"""`Traffic.what` for the messages of a method."""


class TraceRecorder:
    """Adds entries to the trace in a run's ``archive``, and keeps the totals that a status shows.

    ``state`` returns the run's present state, and ``now`` the time. Notices also go to the ``board``. The methods that
    record are called under the network's lock, and those that write to the disk are not.
    """

    def __init__(
        self, state: Callable[[], HostState], archive: Archive, board: NoticeBoard, now: Callable[[], float]
    ) -> None:
        self._state, self._archive, self._board, self.now = state, archive, board, now
        self.traffic = TrafficCounter()
        self.throughput = Throughput()
        """How the workers have spent their time since this process began."""
        self.carried = Counter[int]()
        """Bytes of each worker's payloads so far, in both directions."""

    @property
    def seconds(self) -> float:
        """How long the run has lasted, in seconds."""
        return self.now() - self._state().run.began

    def record(self, entry: Gradient | Note) -> None:
        """Add an entry to the trace. The first one opens it."""
        if self._archive.trace is None:
            if isinstance(entry, Notice) and not self._state().running:
                self._board.post(entry.text)  # a trace begins with the method and the model
                return
            self.open(0)
        if isinstance(entry, Incident):  # so that the notes of two incarnations stay apart
            self.record_traffic()
        self._add(entry)
        if isinstance(entry, Notice):
            self._board.post(entry.text)
        count(entry, self.throughput)

    def record_load(self, load: Load) -> None:
        """Add the ``load`` of the host's own machine to the trace, and the traffic until now."""
        self._add(load._replace(seconds=self.seconds, worker=-1))
        self.record_traffic()

    def record_traffic(self) -> None:
        """Add the bytes since the last call to the trace."""
        for note in self.traffic.take(self.seconds):
            self._add(note)

    def _add(self, entry: Gradient | Note) -> None:
        self._archive.trace.add(entry)
        if isinstance(entry, Gradient | Traffic):
            self.carried[entry.worker] += int(entry.sent + (entry.received if isinstance(entry, Traffic) else 0))

    def open(self, size: int) -> tuple[int, float]:
        """Open the trace, and drop what follows its first ``size`` bytes. Returns what `Archive.open` does."""
        return self._archive.open(size, self._header())

    def flush(self) -> None:
        """Write the recorded entries to the trace's file."""
        with self._archive.writing:
            if self._archive.trace is not None:
                self._archive.trace.flush()

    def close(self) -> bool:
        """Close the trace's file. Returns whether all entries are written."""
        if self._archive.trace is None:
            return True
        with self._archive.writing:
            return bool(self._archive.trace.close())

    def _header(self) -> dict[str, Any]:
        """The header of the trace."""
        admission, config = self._state().admission, self._state().config
        assert admission.method is not None
        return {
            "engine": "runtime",
            "method": repr(admission.automatic or admission.served),
            **admission.optimizer_header(),
            "problem": admission.problem,
            "gradients": config.gradients,
            "seed": admission.seed,
            "messages": messages(admission.method),
            "parameters": admission.parameters,
            "dtype": str(admission.dtype),
            "shard": list(config.shard),
            "transport": config.transport,
            "versions": versions(),
        }


class NoticeBoard(logging.Handler):
    """Keeps the host's newest messages, so that its status can carry them to the terminals of all machines.

    Each line that is written to `log` becomes a notice, and goes on to the host's own ``log``.
    """

    def __init__(self, log: logging.Logger) -> None:
        super().__init__()
        self._own, self._names = log, map(f"{secrets.token_hex(4)}-{{}}".format, itertools.count())
        self._notices: deque[tuple[str, float, str]] = deque(maxlen=KEPT)
        self.log = logging.Logger(log.name)
        self.log.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        self.post(record.getMessage())
        self._own.log(record.levelno, record.getMessage())

    def post(self, text: str) -> None:
        """Add a notice without logging it."""
        self._notices.append((next(self._names), time.perf_counter(), without_secrets(text)))

    def notices(self) -> list[tuple[str, float, str]]:
        """For each notice a name that no other one of the run has, its age in seconds, and its text."""
        now = time.perf_counter()
        return [(name, now - posted, text) for name, posted, text in list(self._notices)]


class TrafficCounter:
    """Counts the bytes on a host's connections that are in no gradient's `Event.sent`, by worker and purpose.

    All methods are called under the network's lock.
    """

    def __init__(self) -> None:
        self._up, self._down = Counter[tuple[int, str]](), Counter[tuple[int, str]]()

    def received(self, worker: int, frame: f.Frame, size: int, has_added_steps: bool = False) -> None:
        """Count a payload of ``size`` bytes from ``worker``. A message that ``has_added_steps`` to the run is counted
        in their events instead."""
        subject = _subject(frame)
        if not (has_added_steps and subject == MESSAGES):
            self._up[worker, subject] += size

    def sending(self, worker: int, frame: f.Frame, payload: Payload) -> None:
        """Count a payload that is about to be sent to ``worker``. Chunks count when they are sent."""
        add = partial(self._add_sent, (worker, _subject(frame)))
        if isinstance(payload, Parcel):
            payload.on_taken = add
        else:
            add(payload)

    def _add_sent(self, key: tuple[int, str], chunk: Chunk) -> None:
        self._down[key] += 0 if isinstance(chunk, int) else chunk.numel()

    def take(self, seconds: float) -> list[Traffic]:
        """The notes for the trace, at ``seconds`` of the run."""
        up, down, self._up, self._down = self._up, self._down, Counter(), Counter()
        return [Traffic(seconds, *key, up[key], down[key]) for key in sorted(up + down)]


def carried(payload: Payload) -> int:
    """The bytes of a received payload, without the chunks that its sender has left out."""
    left_out = sum(part for part in payload.parts if isinstance(part, int)) if isinstance(payload, Parcel) else 0
    return payload.numel() - left_out


def _subject(frame: f.Frame) -> str:
    """`Traffic.what` for the payload of a frame."""
    match frame:
        case f.WeightDeltaPiece() | f.GradientPiece():
            return SHARED_TRAFFIC
        case f.Reply():
            return "replies"
        case f.Model() | f.SetValues():
            return "models"
        case f.CommonState():
            return "method states"
        case f.StateTensor():
            return "frozen and buffers"
        case f.CheckpointPart():
            return "checkpoints"
    return MESSAGES
