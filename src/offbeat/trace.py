"""The record of a run: a header that describes the run, an event for each gradient, and notes about workers and model.

On disk a trace is JSON lines: the header, then events and notes in the order in which they occurred. Numbers that are
not finite are written as null and read as nan. A method's own metrics are fields of the event's line. If the name of
one is already taken there, it is in the object ``extra`` of that line. The line of a `Traffic` note also has empty
``operations``: a reader of this format that does not know the note takes it for those.

The header of a script's run may have ``optimizer``, the script's optimizer as text, if that decides the steps. If it
takes them itself, ``replaced_rule`` is the part of ``method`` that has no effect.
"""

from __future__ import annotations  # `inspect.signature` would fail on names that only type checkers import

import codecs
import json
import math
import struct
import warnings
from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, get_type_hints, overload

import msgspec

from ._base import formats
from ._base.json import dumps, numbers
from ._base.throughput import MARKS, Throughput
from .storage.migrations import traces as migrations

if TYPE_CHECKING:
    from torch import Tensor


class Event(NamedTuple):
    """One gradient at the moment it took effect.

    Examples:
        >>> cluster = ob.Cluster(workers=3, speed=ob.Fixed(1.0))
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=6)
        >>> event = run.trace[-1]
        >>> event.seconds, event.worker, event.step, event.lag
        (2.0, 2, 1, 2)
    """

    seconds: float
    """Virtual (or real) seconds since the start."""
    worker: int
    """The worker's number."""
    step: int
    """Number of this worker's gradients before this one."""
    lag: int
    """The number of updates of the server's model since the worker read it; without a server, visits by other
    workers."""
    gap: float
    """RMSE between the run's current model and the parameters at which the gradient was computed."""
    normalised_gap: float
    """The mean over all parameters of that difference's magnitude, divided by the parameter's root-mean-square
    update."""
    loss: float
    """The loss of the minibatch."""
    compute: float = 0.0
    """Seconds that the gradient took."""
    waited: float = 0.0
    """Seconds that the worker waited between its last gradient and this one."""
    sent: float = 0.0
    """Bytes that the worker has sent since its last event."""
    transit: float = 0.0
    """Mean seconds from sending to arrival, of the messages to the worker since its last event."""
    extra: dict[str, float] = {}  # noqa: RUF012
    """The method's own metrics; never modified."""


class Incident(NamedTuple):
    """Something that has happened to a worker, such as joining, leaving or crashing.

    Examples:
        >>> cluster = ob.Cluster(2, ob.Fixed(1.0), events=(ob.Crash(1, at=2.5),))
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=20)
        >>> run.trace.incidents[0]
        Incident(seconds=2.5, worker=1, what='crashed', lost=1, undone=0)
    """

    seconds: float
    """As in `Event`."""
    worker: int
    """The worker's number."""
    what: str
    """One of joined, left, crashed, diverged, lost message, left out (of a round), set aside (minibatches)."""
    lost: int = 0
    """The number of gradients that it was computing or sending, which others compute again; or of minibatches set
    aside. A real run's host cannot see these gradients, and assumes that they are a whole round."""
    undone: int = 0
    """The number of gradients that had reached only its own model, so that their effect is lost."""


class Evaluation(NamedTuple):
    """The metrics of the run's model, such as its test loss, after ``seconds`` and ``gradients`` of training."""

    seconds: float
    gradients: int
    figures: dict[str, float]


class Operations(NamedTuple):
    """A note that only `simulator.replay` reads, to repeat a real run.

    For a peer, it lists in order what the peer did and received. For the worker of a server, it has the worker's last
    message, or says that the worker shares memory with the server.
    """

    worker: int
    life: int  # the number of its incarnation
    operations: list[list[Any]]


class Decision(NamedTuple):
    """The plan and the gain of a round of the automatic mode. A replay follows it, and so needs no planner."""

    seconds: float  # when it was recorded
    round: int
    plan: dict[str, Any]  # see `ClockedMethod.plan`


class Load(NamedTuple):
    """How much processor time a process of a real run has used.

    The fields from ``wall`` to ``busy`` are seconds since an arbitrary moment. Only the differences between two
    readings of one process have a meaning, except that ``processor`` and ``queued`` count from the same moment.
    """

    seconds: float  # since the start of the run
    worker: int  # -1: the server or the coordinator
    gradients: int  # of this worker; at the server, of all workers
    wall: float  # elapsed time
    processor: float  # processor time of all threads of the process, and of its child processes
    exchange: float  # the part of it that was spent between gradients
    queued: float  # time for which a thread was ready to run and had no core; nan: unknown
    busy: float  # processor time of all processes of the machine; nan: unknown
    cores: int  # number that the process may use
    machine: str  # a name that all processes of the machine have in common

    @property
    def crowding(self) -> float:
        """The share of the time in which the process was ready to run for which it had no core; 0: unknown."""
        return self.queued / (self.queued + self.processor) if self.queued > 0 and self.processor > 0 else 0.0


class Traffic(NamedTuple):
    """A note of the payload bytes that no `Event.sent` counts, since the last one for this ``worker`` and ``what``."""

    seconds: float
    worker: int  # -1: a connection on which no worker has joined, such as one that serves frozen parameters
    what: str
    """``replies`` (of a server, with the first one), ``models``, ``method states``, ``frozen and buffers``,
    ``checkpoints``, ``shared steps`` or ``messages`` (without a gradient)."""
    sent: float  # by the worker
    received: float  # by the worker, from the server or the coordinator


class Notice(NamedTuple):
    """A message that the run has shown to its user, such as a forecast, a warning or an alarm."""

    seconds: float
    gradients: int
    what: str
    """``choice``: what the run expects, or how it continues. ``rise``: the loss has risen, perhaps on purpose.
    ``warning``: a worker differs from the run. ``alarm``: training is going wrong. At the end, ``failed``: the run has
    ended in that state; ``incomplete``: one of its final checks has failed."""
    text: str


class Rollback(Notice):
    """The notice that an automatic run has gone back to its last good model."""

    __slots__ = ()


class Undo(Notice):
    """The notice that a `Rollback` has not helped, so that the run has returned to the model from before it."""

    __slots__ = ()


Note = Incident | Evaluation | Operations | Decision | Load | Traffic | Notice
Entry = Event | Note | dict[str, Any]
"""What one line of a trace has. The dictionary is its header."""

_COLUMNS = {name: k for k, name in enumerate(Event._fields[:-1])}
_ROW = struct.Struct(f"{len(_COLUMNS)}d")
_INTEGERS = ("worker", "step", "lag")  # a double holds integers up to 2**53 exactly
_NOTICES = {kind.__name__.lower(): kind for kind in (Notice, Rollback, Undo)}
_NOTES = {kind.__name__.lower(): kind for kind in (Incident, Evaluation, Load, Notice, Decision, Traffic, Operations)}
_SHAPES = {
    kind: tuple.__class_getitem__(tuple(float if hint is int else hint for hint in get_type_hints(kind).values()))
    for kind in _NOTES.values()
}  # the types that a line may have for the fields of each note
_DEFAULTS = [Event._field_defaults.get(name, "missing") for name in _COLUMNS]
_RESERVED = (
    *Event._fields,
    "incident",
    "evaluation",
    "operations",
    "decision",
    "load",
    "notice",
    "format",
)  # names in a line that a method's own metrics cannot have


def line(what: Entry) -> str:
    """The line of a trace file for an event, a note or the header."""
    if isinstance(what, dict):
        return dumps({"format": formats.TRACE, **what})
    fields = what._asdict()
    if isinstance(what, Event):
        extra = fields.pop("extra")
        reserved = {name: value for name, value in extra.items() if name in _RESERVED}
        fields |= {name: value for name, value in extra.items() if name not in reserved}
        # a host writes such a line for each gradient, which would take a tenth of its time with `dumps`
        text = msgspec.json.encode(fields | ({"extra": reserved} if reserved else {}), enc_hook=float)
        return msgspec.json.format(text, indent=0).decode()
    if isinstance(what, Traffic):
        return dumps({"traffic": fields, "operations": Operations(-1, 0, [])._asdict()})
    if isinstance(what, Notice):
        return dumps({"notice": fields | {"kind": type(what).__name__.lower()}})
    return dumps({type(what).__name__.lower(): fields})


class Parser:
    """Turns the lines of one trace file into entries, and so inverts `line`. It must get the lines in their order."""

    def __init__(self) -> None:
        self.damaged: list[int] = []
        """The numbers of the first two lines that `intact` has left out."""
        self._lines = 0
        self._format = formats.number(formats.TRACE)  # the header may name an earlier one

    def entry(self, text: bytes) -> Entry:
        """The entry of a line. Raises ``ValueError`` if it has none, and `OtherVersion` for an unknown format."""
        try:
            fields = msgspec.json.decode(text)
        except ValueError:  # only the standard library reads a byte order mark, and the escapes of bytes in a path
            fields = json.loads(text)
        try:
            if "step" in fields:
                return _event(fields)
            if "format" in fields:
                self._format = migrations.format_of(fields)
                return {
                    name: value for name, value in migrations.upgraded(fields, self._format).items() if name != "format"
                }
            return _note(migrations.upgraded(fields, self._format))
        except (KeyError, TypeError, AttributeError, OverflowError) as error:
            raise ValueError(repr(error)) from None

    def intact(self, lines: Iterable[bytes]) -> Iterator[Entry]:
        """The entries of those ``lines`` that are not `damaged`. Raises `OtherVersion` for an unknown format."""
        for text in lines:
            self._lines += 1
            try:
                yield self.entry(text)
            except formats.OtherVersion:
                raise
            except ValueError:
                if text.strip() and len(self.damaged) < 2:
                    self.damaged.append(self._lines)


def _event(fields: dict[str, Any]) -> Event:
    row: list[Any] = [math.nan if value is None else value for value in map(fields.pop, _COLUMNS, _DEFAULTS)]
    if "extra" in fields or None in fields.values():
        fields = numbers(fields.pop("extra", {}) | fields)
    if not isinstance(row[1] + row[2] + row[3], int):
        raise TypeError("worker, step and lag must be whole numbers")
    sum(row, sum(fields.values(), 0.0))  # raises an error for what is no number
    return Event._make([*row, fields])


def _note(line: dict[str, Any]) -> Note:
    name = "traffic" if "traffic" in line else next(iter(line), "")
    kind, fields = _NOTES[name], line[name]
    if kind is Evaluation:
        fields["figures"] = numbers(fields["figures"])
    make: Any = _NOTICES[fields.pop("kind")] if kind is Notice else kind
    note: Note = make(**numbers(fields) if kind is Load else fields)
    msgspec.convert(tuple(note), _SHAPES[kind])  # only to check them: it would make floats of integers
    return note


def count(entry: Entry, throughput: Throughput) -> None:
    """Add the next entry of a trace to ``throughput``."""
    if isinstance(entry, Event):
        throughput.add(entry.seconds, entry.worker, entry.compute, entry.waited, entry.extra)
        throughput.add_round(entry.extra)
    elif isinstance(entry, Incident):
        throughput.add_incident(entry.worker, entry.what)
    elif isinstance(entry, Load):
        throughput.add_load(entry.worker, entry.wall, entry.queued)


class Trace(Sequence[Event]):
    """A sequence of events. ``trace.column("loss")`` is one quantity of all events as a tensor.

    Args:
        header: What describes the run, such as its method and seed.

    Examples:
        >>> cluster = ob.Cluster(workers=3, speed=ob.Fixed(1.0))
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=6)
        >>> run.trace.column("lag").tolist()
        [0, 1, 2, 2, 2, 2]
    """

    def __init__(self, header: dict[str, Any] | None = None) -> None:
        self.header: dict[str, Any] = header or {}
        self.cut = ""  # a message if a part of its file was damaged, and is left out
        self._notes: list[tuple[int, Note]] = []  # each with the number of events before it
        self._rows = array("d")  # the fields of all events but ``extra``, one event after the other
        self._extra: dict[str, array[float]] = {}  # a column for each of the method's own metrics
        self._throughput: tuple[int, Throughput] | None = None  # with the number of entries that it covers

    def add(self, event: Event) -> None:
        """Append an event."""
        self.extend(event[:-1])
        extra = event.extra
        if extra or self._extra:
            for name in extra:
                if name not in self._extra:
                    self._extra[name] = array("d", [math.nan] * (len(self) - 1))
            for name, figures in self._extra.items():
                figures.append(extra.get(name, math.nan))

    def extend(self, row: tuple[float, ...]) -> None:
        """Append an event without the method's own metrics. ``row`` has its fields except ``extra``."""
        self._rows.frombytes(_ROW.pack(*row))

    def note(self, note: Note) -> None:
        """Append a note."""
        self._notes.append((len(self), note))

    @property
    def incidents(self) -> list[Incident]:
        """The incidents, in order."""
        return [note for _, note in self._notes if isinstance(note, Incident)]

    @property
    def evaluations(self) -> list[Evaluation]:
        """The evaluations of the model, in order."""
        return [note for _, note in self._notes if isinstance(note, Evaluation)]

    @property
    def notices(self) -> list[Notice]:
        """The alarms, what an automatic run expects and decides, and the verdict, in order."""
        return [note for _, note in self._notes if isinstance(note, Notice)]

    @property
    def decisions(self) -> list[Decision]:
        """The plan of each round of an automatic run, in order."""
        return [note for _, note in self._notes if isinstance(note, Decision)]

    @property
    def gradients(self) -> int:
        """The number of the run's gradients."""
        return len(self)

    @property
    def verdict(self) -> str:
        """Why the run counts as failed, although it has finished with finite parameters; empty if it has not failed."""
        last = self.notices[-1:]
        return last[0].text if last and last[0].what == "failed" and last[0].gradients >= self.gradients else ""

    @property
    def rollbacks(self) -> list[Rollback]:
        """The notices with which the run has gone back to an earlier model."""
        return [note for _, note in self._notes if isinstance(note, Rollback)]

    @property
    def shortfalls(self) -> list[str]:
        """What is incomplete in a run that has ended, such as minibatches that have led to no step."""
        return [each.text for each in self.notices if each.what == "incomplete" and each.gradients >= self.gradients]

    @property
    def loads(self) -> list[Load]:
        """The processor time of each process, about once a second, in order."""
        return [note for _, note in self._notes if isinstance(note, Load)]

    @property
    def traffic(self) -> list[Traffic]:
        """The notes of the bytes that are in no `Event.sent`, in order."""
        return [note for _, note in self._notes if isinstance(note, Traffic)]

    @property
    def wire_bytes(self) -> float:
        """The bytes of all payloads of the run, in both directions."""
        return float(self.column("sent").sum()) + sum(note.sent + note.received for note in self.traffic)

    def throughput(self) -> Throughput:
        """How well the run uses its workers. ``throughput().waiting`` has the fraction of time that each worker waited, and
        ``throughput().figures()`` has the statistics that `Run.summary` includes.

        Examples:
            >>> cluster = ob.Cluster(workers=2, speed=ob.Fixed(1.0))
            >>> used = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=6).trace.throughput()
            >>> used.figures()["relative_work"], used.waiting
            (2.0, {0: 0.0, 1: 0.0})
        """
        if self._throughput is None or self._throughput[0] != len(self) + len(self._notes):
            self._throughput = len(self) + len(self._notes), self._sum_up()
        return self._throughput[1]

    def _sum_up(self) -> Throughput:
        throughput, done = Throughput(), 0
        # making an `Event` of each row would take several times as long
        times, marks = enumerate(self.times()), [(name, self._extra[name]) for name in MARKS if name in self._extra]
        for before, note in (*self._notes, (len(self), None)):
            for k, row in islice(times, before - done):
                throughput.add(*row, {name: column[k] for name, column in marks})
            done = before
            if note is not None:
                count(note, throughput)
        for k, gain in enumerate(self._extra.get("gain", ())):
            if gain == gain:
                throughput.add_round({name: column[k] for name, column in self._extra.items()})
        return throughput

    def times(self) -> Iterator[tuple[float, int, float, float]]:
        """``seconds``, ``worker``, ``compute`` and ``waited`` of each event."""
        names = ("seconds", "worker", "compute", "waited")
        seconds, worker, compute, waited = (self._rows[_COLUMNS[name] :: len(_COLUMNS)] for name in names)
        return zip(seconds, map(int, worker), compute, waited, strict=True)

    @property
    def columns(self) -> tuple[str, ...]:
        """The names that `column` takes: the fields of `Event`, and the method's own metrics.

        A metric that is named like a field has the prefix ``extra.``, as in ``extra.loss``.
        """
        return (*_COLUMNS, *(f"extra.{name}" if name in _COLUMNS else name for name in self._extra))

    def column(self, name: str) -> Tensor:
        """One quantity of all events: int64 for worker, step and lag, otherwise float64. [events]"""
        import torch  # the watcher of a run reads its trace, and does without it

        if name not in self.columns:
            raise KeyError(f"the trace has no column {name!r}; it has {', '.join(self.columns)}")
        if name in _COLUMNS:
            data = self._rows[_COLUMNS[name] :: len(_COLUMNS)]
        else:
            data = self._extra[name if name in self._extra else name.removeprefix("extra.")]
        return torch.tensor(data, dtype=torch.float64).to(torch.int64 if name in _INTEGERS else torch.float64)

    def __len__(self) -> int:
        return len(self._rows) // len(_COLUMNS)

    @overload
    def __getitem__(self, index: int) -> Event: ...
    @overload
    def __getitem__(self, index: slice) -> list[Event]: ...
    def __getitem__(self, index: int | slice) -> Event | list[Event]:
        if isinstance(index, slice):
            return [self[i] for i in range(*index.indices(len(self)))]
        start = range(len(self))[index] * len(_COLUMNS)
        row: Any = self._rows[start : start + len(_COLUMNS)]
        # one object for all nan, so that equal events compare as equal
        extra = {
            name: math.nan if math.isnan(figures[index]) else figures[index] for name, figures in self._extra.items()
        }
        return Event._make((row[0], int(row[1]), int(row[2]), int(row[3]), *row[4:], extra))

    def __iter__(self) -> Iterator[Event]:
        return (self[i] for i in range(len(self)))

    def __eq__(self, other: object) -> bool:
        """Whether header, events and notes are the same, bit by bit."""
        return isinstance(other, Trace) and list(self._lines()) == list(other._lines())

    __hash__ = None  # type: ignore[assignment]

    def entries(self) -> Iterator[Event | Note]:
        """Events and notes in the order in which they occurred."""
        notes = list(reversed(self._notes))
        for before, event in enumerate(self):
            while notes and notes[-1][0] <= before:
                yield notes.pop()[1]
            yield event
        yield from (note for _, note in reversed(notes))

    def _lines(self) -> Iterator[str]:
        yield line(self.header)
        yield from map(line, self.entries())

    def write(self, path: str | Path) -> None:
        """Write the trace as JSON lines. Floats keep every bit."""
        with open(path, "w", encoding="utf-8", newline="\n") as file:
            file.writelines(line + "\n" for line in self._lines())

    @classmethod
    def read(cls, path: str | Path) -> Trace:
        """Read the trace in the file ``path``.

        A power cut or a full disk can leave a line that is cut or has NUL bytes. The trace then ends before that line;
        `Trace.cut` and a ``UserWarning`` report it. Blank lines are skipped. Raises ``ValueError`` for any other line
        that is not one of a trace, and `OtherVersion` for another version of the format.
        """
        trace, parser, has_header = cls(), Parser(), False
        with open(path, "rb") as file:
            for number, text in enumerate(file, start=1):
                if not text.removeprefix(codecs.BOM_UTF8).strip():
                    continue
                try:
                    if isinstance(entry := parser.entry(text), dict) == has_header:
                        raise ValueError("the header must be the first line, and no other")
                    trace._take(entry)
                    has_header = True
                except formats.OtherVersion as error:
                    raise formats.OtherVersion(f"{path}: {error}") from None
                except ValueError as error:
                    nul, unfinished = b"\0" in text, not text.endswith(b"\n")
                    if has_header and (nul or unfinished):
                        trace.cut = (
                            f"{path}: line {number} {'has NUL bytes' if nul else 'is cut'}, as after a power cut, on a "
                            f"full disk, or while a run writes it; the {len(trace)} gradients before it are read, this "
                            f"line and {sum(1 for _ in file)} more are left out"
                        )
                        warnings.warn(trace.cut, stacklevel=2)
                        return trace
                    raise ValueError(
                        f"{path}, line {number} is not a line of an {formats.TRACE!r} file ({error}); "
                        "give a file that `offbeat simulate --out` has written"
                    ) from None
        if not trace.header:
            raise ValueError(f"{path} is empty: it is not an {formats.TRACE!r} file")
        return trace

    def _take(self, entry: Entry) -> None:
        if isinstance(entry, Event):
            self.add(entry)
        elif isinstance(entry, dict):
            self.header = entry
        else:
            self.note(entry)


def salvaged(path: Path) -> Trace:
    """All that can be read of the trace in the file ``path``. `Trace.cut` says what is left out, or why all is.

    It is for summaries and pages, to which a few lines matter little. Raises `OtherVersion` for an unknown format.
    """
    trace, parser = Trace(), Parser()
    try:
        with open(path, "rb") as file:
            for entry in parser.intact(file):
                trace._take(entry)
    except formats.OtherVersion as error:
        raise formats.OtherVersion(f"{path}: {error}") from None
    except OSError as error:
        trace.cut = f"{path} cannot be read: {error.strerror}"
    if parser.damaged:
        first, more = parser.damaged[0], " and further ones" if len(parser.damaged) > 1 else ""
        trace.cut = f"{path} is damaged or cut in line {first}{more}; the other lines are read"
    return trace


def file_in(folder: Path) -> Path:
    """The path of the trace of the run in ``folder``. If there were several hosts, the first one has all gradients."""
    path, first = folder / "trace.jsonl", folder / "shard-0" / "trace.jsonl"
    return first if first.exists() and not path.exists() else path
