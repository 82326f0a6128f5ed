"""Measures how well a run uses its workers: its throughput, the time that they wait, and the method's gain.

Throughput is the run's steps per second, divided by those of its fastest worker alone. The terminal, the pages and the
summary all get these figures from `Throughput`. It sums them up from the entries of a trace, in memory that does not
grow with the length of the run.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

OCTAVES, RARE = 2, 0.1
"""A step includes a pause, such as an evaluation, if it is more than `OCTAVES` powers of two above the worker's median,
and if at most the fraction `RARE` of its steps is as long."""
ENOUGH = 10
"""Steps after which a worker can count as the fastest one, unless no worker has reached this number."""
CROWDED = 0.2
"""The share of its time for which the fastest worker may wait for a core before users are told."""
LISTED = 8
"""Largest number of workers that a sentence lists."""
FIGURES = ("relative_work", "mean_waiting", "max_waiting", "mean_gain", "last_gain")
"""The names that `Throughput.figures` may have."""
MARKS = ("overdue", "gain", "spared", "early", "early_gap", "audits", "differences")
"""The entries of `Event.extra` that `Throughput.add` reads.

``overdue`` and ``gain`` show that an exchange overlaps the next step, because a reply is overdue or a round has ended.
``spared`` is the time in seconds that helpers have saved the main worker. ``early`` says whether they have worked
ahead, and ``early_gap`` with which gradient error. ``audits`` and ``differences`` count passed and failed audits.
"""
SHARED_TRAFFIC = "shared steps"
"""The `Traffic.what` of weight deltas and of helpers' gradients."""


@dataclass(slots=True)
class Durations:
    """A histogram of step times, with one bin for each power of two. It tells usual steps from those with a pause."""

    count: int = 0
    seconds: float = 0.0
    octaves: dict[int, list[float]] = field(default_factory=dict)  # number and seconds of steps, by binary exponent

    def add(self, seconds: float) -> None:
        self.count += 1
        self.seconds += seconds
        octave = self.octaves.setdefault(math.frexp(seconds)[1], [0, 0.0])
        octave[0] += 1
        octave[1] += seconds

    def usual(self) -> float:
        """The mean seconds of a step without a pause; nan if there is none."""
        count, seconds, median = 0.0, 0.0, math.inf
        for octave, (more, took) in sorted(self.octaves.items()):
            if octave > median + OCTAVES and self.count - count <= RARE * self.count:
                break
            count, seconds = count + more, seconds + took
            if 2 * count >= self.count:
                median = min(median, octave)
        return seconds / count if count else math.nan


@dataclass(slots=True)
class WorkerTimes:
    """How long one worker has computed and waited, over all its restarts.

    The first step after each start includes start-up work, and is not timed.
    """

    gradients: int = 0
    timed: Durations = field(default_factory=Durations)
    undisturbed: Durations = field(default_factory=Durations)  # those of them in which no reply was due
    awaits: bool = False  # whether one was due after the last step, and so in the next one
    computed: float = 0.0  # seconds; less than those of `timed` if it had helpers
    waited: float = 0.0
    wall: float = 0.0  # seconds between readings of its load
    queued: float = 0.0  # those of them for which it had no core
    reading: tuple[float, float] | None = None  # the last one of this incarnation

    @property
    def steps(self) -> int:
        """The number of timed steps."""
        return self.timed.count

    @property
    def waiting(self) -> float:
        """The share of its time for which it has waited; nan if unknown."""
        return self.waited / (self.computed + self.waited) if self.steps else math.nan

    def usual(self) -> tuple[float, float]:
        """The mean seconds of a step without a pause, and the seconds of all pauses; nan if unknown.

        A step during an exchange shares cores and the interpreter with it. So the other steps show better how fast the
        worker is alone, if there are enough of them.
        """
        if not self.steps:
            return math.nan, math.nan
        step = self.timed.usual()
        alone = min(step, self.undisturbed.usual()) if self.undisturbed.count >= ENOUGH else step
        return alone, max(0.0, self.timed.seconds - self.steps * step)


class Names(dict[int, str]):
    """Maps a worker's number to the name that users see: its machine's in a run with an invitation, else "worker 3"."""

    @classmethod
    def of(cls, machines: Iterable[Mapping[str, Any]]) -> Names:
        """The names for the ``machines`` of a run's status. Several workers of one machine are counted from 0."""
        return cls(
            (machine["first"] + k, f"{machine['name']}/{k}" if machine["workers"] > 1 else machine["name"])
            for machine in machines
            if "first" in machine  # earlier releases have not written it
            for k in range(machine["workers"])
        )

    def __missing__(self, worker: int) -> str:
        return f"worker {worker}"

    def full(self, worker: int) -> str:
        """The name in a notice. It includes the number, under which the worker's log is found."""
        return f"{self[worker]} (worker {worker})" if worker in self else self[worker]

    def short(self, worker: int) -> str:
        """The name under the title "worker"."""
        return self.get(worker, str(worker))


class Throughput:
    """Computes the throughput of a run. The caller adds its gradients and incidents in the order of the trace."""

    def __init__(self) -> None:
        self.workers: dict[int, WorkerTimes] = {}
        self.round: dict[str, float] = {}
        """``gain``, ``size``, ``round``, ``bits`` and ``exchange`` of the last message that had them."""
        self._gains, self._messages = 0.0, 0
        self._shared = 0  # timed steps with helpers
        self._start = self._start_alone = 0.0  # seconds of the main worker's first steps, and what these take alone
        self._lagged = 0  # steps with early gradients
        self._gradient_error = math.nan  # the last one that a helper has measured
        self._audits = self._differences = 0.0  # the audits that have passed, and those that have not
        self._elapsed: dict[int, float] = {}
        """For each worker that trains: the seconds from the end of its first step to that of its last one."""
        self._before = 0.0  # seconds of training before the last time without any worker
        self._begin, self._end = math.inf, 0.0  # of the training since then

    def add(self, seconds: float, worker: int, compute: float, waited: float, extra: Mapping[str, Any] = {}) -> None:
        """Add a gradient: see `Event`. Unknown times are 0 or nan. Of ``extra``, only the `MARKS` are read."""
        is_overdue, ends_round = extra.get("overdue") == 1, (extra.get("gain") or 0) > 0
        pace = self.workers.get(worker) or self.workers.setdefault(worker, WorkerTimes())
        pace.gradients += 1
        if (extra.get("early") or 0) > 0:
            self._lagged += 1
        if (error := extra.get("early_gap")) is not None and error >= 0:
            self._gradient_error = error
        if 0 < (audits := extra.get("audits") or 0) < math.inf:
            self._audits += audits
        if 0 < (differences := extra.get("differences") or 0) < math.inf:
            self._differences += differences
        self._end = seconds
        is_timed = 0 < compute < math.inf and 0 <= waited < math.inf
        is_shared = is_timed and extra.get("spared") is not None and -compute < extra["spared"] < math.inf
        if worker not in self._elapsed:
            self._elapsed[worker] = 0.0
            if is_shared:  # a first step may compile or allocate, which it would do alone too
                self._start += compute + waited
                self._start_alone += compute + max(0.0, extra["spared"])
        elif is_timed:
            alone = compute
            if is_shared:
                alone += extra["spared"]
                self._shared += 1
            pace.timed.add(alone)
            if not (is_overdue or pace.awaits):
                pace.undisturbed.add(alone)
            pace.computed += compute
            pace.waited += waited
            self._elapsed[worker] += compute + waited
        pace.awaits = is_overdue or ends_round
        # a gradient has the time at which its message arrived, so the quickest message shows best when training began
        self._begin = min(self._begin, seconds - self._elapsed[worker])

    def add_round(self, extra: Mapping[str, Any]) -> None:
        """Add a method's own figures of a gradient, if they are those of a round with a gain."""
        if "gain" in extra:
            known = {name: extra.get(name) for name in ("gain", "size", "round", "bits", "exchange")}
            found = {name: float(value) for name, value in known.items() if value is not None and math.isfinite(value)}
            if "gain" in found and "size" in found:
                self.round, self._gains, self._messages = found, self._gains + found["gain"], self._messages + 1

    def add_incident(self, worker: int, what: str) -> None:
        """Add an `Incident`."""
        if what in ("joined", "left", "crashed") and worker in self._elapsed:
            del self._elapsed[worker]
            self.workers[worker].reading = None
            if not self._elapsed:
                self._before, self._begin = self.seconds, math.inf

    def add_load(self, worker: int, wall: float, queued: float) -> None:
        """Add a `Load`."""
        if worker in self._elapsed and math.isfinite(wall + queued):
            pace = self.workers[worker]
            if pace.reading is not None:
                pace.wall, pace.queued = pace.wall + wall - pace.reading[0], pace.queued + queued - pace.reading[1]
            pace.reading = wall, queued

    @property
    def seconds(self) -> float:
        """How long the run has trained: since the end of its first step, without the times that had no worker."""
        return self._before + max(0.0, self._end - self._begin)

    @property
    def waiting(self) -> dict[int, float]:
        """The share of its time for which each worker has waited, if it is known."""
        return {number: pace.waiting for number, pace in sorted(self.workers.items()) if pace.steps}

    @property
    def is_shared(self) -> bool:
        """Whether one worker has taken all steps, with helpers."""
        return self._shared > 0 and len(self.workers) == 1

    def _usual(self) -> dict[int, tuple[float, float]]:
        """`WorkerTimes.usual` of the workers that have taken enough steps."""
        enough = max(1, min(ENOUGH, max((pace.steps for pace in self.workers.values()), default=0)))
        return {number: pace.usual() for number, pace in self.workers.items() if pace.steps >= enough}

    def figures(self) -> dict[str, float]:
        """Those of `FIGURES` that are known: see `Run.summary`."""
        figures = {}
        if (usual := self._usual()) and self.seconds > 0:
            # a pause that every worker makes is part of the script, and a worker alone would make it too
            step, pauses = map(min, zip(*usual.values(), strict=True))
            # the arrivals of messages leave out one exchange: the first way to the server, and the last way back
            seconds = self.seconds + self.round.get("exchange", 0.0)
            alone = step * sum(p.steps for p in self.workers.values()) + pauses
            figures["relative_work"] = (alone + self._start_alone) / (seconds + self._start)
        if shares := self.waiting.values():
            figures |= {"mean_waiting": sum(shares) / len(shares), "max_waiting": max(shares)}
        if self.round:
            figures |= {"mean_gain": self._gains / self._messages, "last_gain": self.round["gain"]}
        return figures

    def sentences(self, names: Names | None = None, last_round: bool = True) -> dict[str, tuple[str, str]]:
        """The value and the explanation of ``throughput``, ``waiting``, ``lag``, ``audits`` and ``gain``, as far as they
        are known. ``last_round`` adds that round's figures."""
        names = names or Names()
        figures, shares, said = self.figures(), self.waiting, {}
        if "relative_work" in figures:
            exact = "in lockstep and without compression" if self._lagged else "without compression"
            said["throughput"] = (
                f"{times(figures['relative_work'])} times",
                f"the steps per second of the fastest worker alone ({exact}, that is the speed-up)"
                if self.is_shared
                else "the gradients per second of the fastest worker alone (not a speed-up at equal loss)",
            )
        if shares:
            each = ", ".join(f"{names[number]}: {percent(share)}" for number, share in shares.items())
            if len(shares) > LISTED:
                least, most = min(shares, key=shares.__getitem__), max(shares, key=shares.__getitem__)
                each = f"from {percent(shares[least])} of {names[least]} to {percent(shares[most])} of {names[most]}"
            whose = f"of a worker's time on average ({each})" if len(shares) > 1 else "of the worker's time"
            if self.is_shared:
                whose = "of the main worker's time"
            said["waiting"] = percent(figures["mean_waiting"]), whose
        if self._lagged:
            share = percent(self._lagged / sum(pace.gradients for pace in self.workers.values()))
            error = f" (last gradient error: {100 * self._gradient_error:.1f} %)" if self._gradient_error >= 0 else ""
            said["lag"] = "1 step", f"in {share} of the steps, for which helpers have worked ahead{error}"
        if total := self._audits + self._differences:
            found = "a difference from" if self._differences else "no difference from"
            count = f"{self._differences:.0f} of {total:.0f}" if self._differences else f"{total:.0f}"
            said["audits"] = count, f"found {found} the script alone (an audit samples one step at one helper)"
        if (last := self.round) and not self.is_shared:
            more = [f"gain {times(last['gain'])} from {times(last['size'])} times its steps"]
            more += [f"{last['round']:.3g} s"] if "round" in last else []
            more += [f"{last['bits']:.3g} bits per parameter"] if "bits" in last else []
            said["gain"] = (
                times(figures["mean_gain"]),
                "on average: how much further the model moves than with the fastest worker alone"
                + (f" (last round: {', '.join(more)})" if last_round else ""),
            )
        return said

    def caveat(self) -> str:
        """Why the fastest worker would be faster alone than it was in the run; empty if nothing shows that."""
        usual = self._usual()
        if len(self.workers) < 2 or not usual:
            return ""
        pace = self.workers[min(usual, key=usual.__getitem__)]
        if not pace.queued > CROWDED * pace.wall > 0:
            return ""
        return (
            f"The fastest worker has waited for a free core for {percent(min(1.0, pace.queued / pace.wall))} of its "
            "time. If other workers had that core, it would be faster alone, and the throughput is overstated: give each "
            "worker a core of its own."
        )


def times(factor: float) -> str:
    """A factor as text, with three digits at most."""
    return f"{factor:.{2 if factor < 0.995 else 1 if factor < 99.95 else 0}f}"


def percent(share: float) -> str:
    """A share as text; a dash if it is unknown."""
    return f"{100 * share:.0f} %" if math.isfinite(share) else "-"


def tuning_header(gain: float, adapts: bool) -> dict[str, Any]:
    """The entries of a trace's header for ``--gain`` and ``--adapt``, if they are given."""
    return ({} if gain == 1 else {"gain": gain}) | ({"adapts": True} if adapts else {})


def optimizer_text(header: Mapping[str, Any]) -> str:
    """The script's optimizer in the ``header`` of a trace, and how the run has changed it; empty if it has none."""
    changes = [f"--gain {header['gain']:g}"] if "gain" in header else []
    changes += ["--adapt"] if header.get("adapts") else []
    optimizer = str(header.get("optimizer") or "")
    return f"{optimizer}, changed by {' and '.join(changes)}" if optimizer and changes else optimizer


def method_text(header: Mapping[str, Any]) -> str:
    """The method in the ``header`` of a trace, with the script's optimizer in the place of the rule that it replaces."""
    method, rule = str(header.get("method") or ""), header.get("replaced_rule")
    return method.replace(rule, header["optimizer"], 1) if rule and header.get("optimizer") else method
