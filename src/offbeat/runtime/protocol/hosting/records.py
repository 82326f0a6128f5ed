"""What a host records about its workers, and the checks that it makes when the run ends.

`Records` turns the workers' reports into counts, entries of the trace, and notices for the terminals. `Checks` then
says whether all minibatches were used, whether peers had one model, and whether the result lacks something. Other
checks are made at once, where they apply: `samples` compares the workers' data, and `model_state` follows the tensors
that are not trained.
"""

import math
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from ...._base.log import printable, without_secrets
from ....auto.divergence import BestModel, Pilot, Vitals
from ....core.units import Minibatches, Steps, Usage
from ....trace import Event as Gradient
from ....trace import Incident, Load, Note, Notice, Traffic
from ..accounts.dispatcher import Dispatcher, opened_by
from ..accounts.jobs import Role
from ..accounts.lifecycle import RunLifecycle
from ..accounts.minibatches import MAIN, Lease, remedy
from ..accounts.notes import LACKING, Notes
from ..accounts.requests import CompareData, HostRequest, LeaseRequest, Response, Tell
from ..accounts.sums import Tally
from ..wire import frames as f
from ..wire.events import INFO, WARNING, Effect, Log, Record
from ..wire.frames import Progress
from .save_schedule import usual_interval
from .sessions import Session, State

UNUSED = 0.01
"""A run has failed if more than this share of its minibatches were never used."""
APART = 0.1
"""Models differ if their distance exceeds this fraction of how far they have moved. Processors of different kinds round
differently, so equal steps need not give equal bits."""
KEPT_MARKS = 16
"""Marks that wait for those of other peers."""


class Shortfall(NamedTuple):
    """A final check that a run has not passed, with the message for the user."""

    text: str
    is_failure: bool  # else the model is sound, and the result lacks something


class Checks:
    """Collects what is wrong with a run while it trains, and lists its `shortfalls` at the end."""

    def __init__(self, lifecycle: RunLifecycle, notes: Notes) -> None:
        self.notes = notes
        self.lifecycle = lifecycle
        self.leases = lifecycle.leases
        self.findings: list[str] = []
        """What other checks have found incomplete."""
        self._marks: OrderedDict[int, tuple[int, list[float]]] = OrderedDict()  # by round: the first peer, and its mark
        self._origin: list[float] | None = None  # the first mark
        self._parted = ""

    def observe(self, worker: int, report: Progress) -> str:
        """Compare the marks of the model in a peer's report with those of other peers. Returns a warning the first time
        that they differ, and otherwise an empty text.
        """
        for round, mark in report.marks if not self._parted else ():
            other, theirs = self._marks.setdefault(round, (worker, mark))
            self._origin = self._origin or mark
            if len(self._marks) > KEPT_MARKS:
                self._marks.popitem(last=False)
            if other != worker and _differ(mark, theirs, self._origin):
                self._parted = (
                    f"workers {min(worker, other)} and {max(worker, other)} have different models in round {round}, "
                    "because their optimizers take different steps with the same gradients; the result is a mean of "
                    "these models. Give all workers the same optimizer, settings and state, or name no method"
                )
                return self._parted
        return ""

    def shortfalls(self) -> list[Shortfall]:
        """The checks that do not hold for a run that ends now."""
        leases = self.leases
        if leases.refusal:
            return [Shortfall(leases.refusal, True)]
        found = [Shortfall(self._parted, True)] if self._parted else []
        found += [Shortfall(text, False) for text in (*self.findings, *(self.notes.value(LACKING) or ()))]
        found += [Shortfall(text, True) for text in leases.other_lengths[:1]]
        if unused := leases.unused:
            text = (
                f"minibatches that were never used: {unused}. They were assigned to workers that were lost or left, "
                "and the others had ended their loops. Resume the run to use them"
            )
            found.append(Shortfall(text, unused > max(1, UNUSED * leases.used)))
        if passes := [key.number for key in leases.unopened]:
            text = f"no worker has trained on passes {passes[0]} to {passes[-1]}: the scripts have resumed behind them"
            found.append(Shortfall(text, any(key.is_first_of_epoch for key in leases.unopened)))
        if self.lifecycle.lacks_main:
            text = "the script of worker 0 has not come to its end, so it has not saved its result. Resume the run for that"
            found.append(Shortfall(text, False))
        return found

    @property
    def skipped(self) -> str:
        """Says how many minibatches the scripts of all workers have skipped, as they would alone; empty if none."""
        stepless = self.leases.passes.stepless()
        text = f"{stepless:,} of {self.leases.used + stepless:,} minibatches have led to no step, because the script has skipped them"
        return text if stepless else ""


def _differ(mark: list[float], other: list[float], origin: list[float]) -> bool:
    if not len(mark) == len(other) == len(origin):
        return True
    return math.dist(mark, other) > APART * math.dist(mark, origin) + 1e-5 * math.hypot(*mark)


IN_A_ROW = 5
"""Consecutive steps at which two workers must be equal before they count as duplicates."""
SAME_GRADIENTS = (
    "it computes the same gradients as worker {}, so the model would see only a part of its data. Add replica.id to the "
    "seed of the script's own generator and to any seed that it sets after it has joined, or use a DataLoader. If all "
    'workers are meant to have the same data, call offbeat.per_worker("data") at its top'
)
KEPT = 1000
"""Steps that are remembered. Duplicates are found if they are at most this many steps apart."""
MAX_DEVICE = 400
"""Characters of `Hello.device` that are kept."""
MAX_NOTICES = 200
"""How many notices are kept, and how many different warnings about workers are announced."""
QUIET = 20
"""How many times as long as usual a gradient takes when the log reports it."""
NOTICEABLE = 10.0
"""Seconds of a wait for the main worker after which the terminal names it."""
HELD = (
    "the other workers wait for {}, which would otherwise miss its next checkpoint. To keep them busy, save and evaluate "
    "less often, or launch on the fastest machine"
)
SAME_DATA = "Each worker needs all data, so do not split them by a rank or by replica.id"
"""If a launched worker begins with other data than the main one, that may have only a part of them."""
AHEAD = (
    "its script is at pass {}, and waits until the run has come there. If the run has not just gone back to a "
    "saved state, the script has read a file of another training: delete that, and start it again"
)


class Records:
    """Books what workers report and request in the run's accounts, and writes the trace and the log as effects.

    ``emit`` takes those effects, and ``clock`` returns the seconds since the run began.
    """

    def __init__(
        self,
        lifecycle: RunLifecycle,
        dispatcher: Dispatcher,
        emit: Callable[[Effect], None],
        clock: Callable[[], float],
    ) -> None:
        self.lifecycle = lifecycle
        self.config = lifecycle.config
        self._emit = emit
        self._clock = clock
        self.dispatcher = dispatcher
        self.leases = dispatcher.leases
        dispatcher.lead_limit.now = clock
        self.steps: dict[int, int] = {}  # gradients of each worker so far, in all its incarnations
        self.inherited: dict[int, int] = {}  # those before a takeover, when other machines had these numbers
        self.helped = defaultdict[int, float](float)  # steps of worker 0 that each has computed; negative at worker 0
        self.devices: dict[int, str] = {}  # the last `Hello.device` of each worker that has joined this process
        self._warnings: set[str] = set()  # each `Hello.warning` that was announced
        self.refused = 0  # frames and workers
        self.last_gradient_at = 0.0  # in seconds of the run
        self.trained = 0.0
        """The seconds for which the run has trained. A pause or an evaluation counts as one interval between
        checkpoints at most, so it does not make a checkpoint look old."""
        self.pilot: Pilot | None = None  # once the run has begun
        self.kept = BestModel(0)  # by the number of its snapshot; 0: none
        self.told: set[str] = set()  # see `tell`
        self.checks = Checks(lifecycle, dispatcher.notes)
        self.stopped: set[int] = set()  # workers that have left because they were asked to, and have not come back
        self.sent_away: set[int] = set()  # likewise for too many bad updates
        self.is_suspect: Callable[[int], bool] = lambda worker: False  # see `HostMode.is_suspect`
        self._duplicates = DuplicateDetector()

    @property
    def seconds(self) -> float:
        """How long the run has lasted, in seconds."""
        return self._clock()

    @property
    def gradients(self) -> int:
        """The number of gradients that all workers together have delivered so far."""
        return sum(self.steps.values())

    @property
    def interval(self) -> float:
        """The least seconds between two snapshots or checkpoints at present."""
        return self.config.every or usual_interval(self.seconds)

    def add_worker(self, session: Session) -> None:
        """Record that a worker has joined. A warning that several workers have is announced once, unless they may be
        guests, who each must learn that it is theirs."""
        assert session.hello is not None
        self.devices[session.worker] = printable(session.hello.device)[:MAX_DEVICE]
        self.stopped.discard(session.worker)
        self.sent_away.discard(session.worker)
        self.trace(Incident(self._clock(), session.worker, "joined"))
        self.log(f"worker {session.worker} has joined", INFO)
        text = session.hello.warning
        if text and text not in self._warnings and not self.config.shard[0] and len(self._warnings) < MAX_NOTICES:
            self._warnings.update(() if self.config.has_invitation else [text])
            self.tell(session, text)

    def answer[A: Response](self, session: Session, request: HostRequest[A]) -> A:
        """Carry out a worker's request, and return the answer.

        If a run has several servers, the first one answers for all.
        """
        if self.config.shard[0]:
            return request.answer_kind()
        self.add_failures(session, request.handback.failed)
        answer = self.dispatcher.answer(session.worker, request)
        bulletin = answer.bulletin
        opening = opened_by(request)
        if session.worker == 0 and opening and isinstance(request, LeaseRequest):
            self.lifecycle.begin()
        if opening and self.leases.roster.stay(session.worker).is_ahead:
            session.last_active = self._clock()
            if any(stay.reached and not stay.is_ahead for stay in self.leases.roster.present.values()):
                self.tell(session, AHEAD.format(opening.number))
        elif bulletin.waits and self.leases.roster.stay(session.worker).was_held:
            session.last_active = self._clock()
            if self.dispatcher.lead_limit.waited > NOTICEABLE:
                self.announce_once(HELD.format(self.dispatcher.name_of(MAIN)))
        is_new = 0 < session.worker < self.config.workers and session.joins == 1 and not self.steps.get(session.worker)
        if bulletin.refused and opening and is_new and not self.leases.refusal:
            self.dispatcher.refuse_run(session.worker, f"{bulletin.refused}. {SAME_DATA}")
            bulletin.refused = self.leases.refusal
        if bulletin.refused and self.leases.refusal:
            self.announce_once(bulletin.refused)
        elif bulletin.refused:
            self.refused += 1
            self.tell(session, f"it is refused: {bulletin.refused}")
        elif isinstance(request, Tell):
            self.tell(session, request.text)
        elif bulletin.warning and isinstance(request, CompareData):
            self.tell(session, bulletin.warning)
        elif session.warning and opening and not bulletin.waits and not bulletin.warning:
            bulletin.warning = session.warning
            session.warning = ""
        return answer

    def respond(self, session: Session, frame: f.AskHost) -> f.HostAnswer:
        """Carry out a request that has come in a frame of its own, and return the frame with the answer."""
        request: HostRequest[Any] = frame.request
        return f.HostAnswer(self.answer(session, request))

    def add_leases(self, session: Session, report: f.Progress, count: int = 0) -> None:
        """Record the minibatches that a worker has used, those whose gradient was not finite, and the bytes that it
        has sent after the ``count`` gradients of the report."""
        if rest := sum(report.sent[count:]):
            self.trace(Traffic(self._clock(), session.worker, "messages", rest, 0))
        for text in () if self.config.shard[0] else report.warnings:
            self.tell(session, text)
        if report.is_stopped:
            self.stopped.add(session.worker)
        if report.used:
            session.failures = 0
        if report.may_return:
            self.leases.roster[session.worker].may_return = True
        if self.config.shard[0]:
            self.leases.used += len(report.used)
        else:
            self.leases.offer(session.worker, report.skipped, report.trained)
            self.leases.use(session.worker, report.used)
            self.dispatcher.lead_limit.note_used(session.worker, report.used)
            self.dispatcher.learn_lrs(report.shared_lrs)
            self.add_failures(session, report.failed)

    def add_failures(self, session: Session, leases: Sequence[Lease]) -> None:
        """Record minibatches whose gradient was not finite. After its second failure a minibatch is set aside."""
        if leases and self.is_suspect(session.worker):  # the second attempt must be another worker's
            passes = self.leases.passes
            again = [each for each in leases if each.key in passes and each.minibatch in passes[each.key].failed]
            self.leases.give_back(session.worker, again)
        aside = self.leases.fail(session.worker, leases)
        session.failures += len(leases) - 2 * len(aside)
        if aside:
            self.trace(Incident(self._clock(), session.worker, "set aside", len(aside)))
            self.warn(f"set aside, because its gradient was not finite twice: {', '.join(map(str, aside))}")

    def usage_with(self, worker: int, report: f.Progress, steps: int) -> Usage:
        """The minibatches and steps that the run will have used, once it has recorded a ``report`` of this many
        ``steps``."""
        held = self.leases.roster.stay(worker).held
        used = self.leases.used + sum(lease in held for lease in report.used)
        return Usage(Minibatches(used), Steps(self.gradients + steps))

    def add_gradients(
        self,
        session: Session,
        step: int,
        count: int,
        report: f.Progress,
        extra: dict[str, float],
        first: Tensor | None = None,
    ) -> None:
        """Record ``count`` gradients of a worker, from its ``step`` on, that have just taken effect.

        ``extra`` are the method's own figures, and ``first`` is the first tensor of the message, if there is one.
        """
        now = self._clock()
        self.trained += min(now - self.last_gradient_at, self.interval)
        self.last_gradient_at = now
        if session.worker == 0:
            self.lifecycle.begin()
        self.dispatcher.lineage.stands_at = ""
        if self.dispatcher.role_of(session.worker) is not Role.LEADS:
            self.dispatcher.lineage.end()
        losses, compute, waited, lrs = (
            _padded(values, count) for values in (report.losses, report.compute, report.waited, report.lrs)
        )
        sent = report.sent + [0] * count
        overdue = set(report.overdue)
        if session.hello is not None and not (session.hello.problem or session.hello.may_repeat):
            self._find_duplicates(session.worker, step, losses, first)
        self.dispatcher.tallies.add(session.worker, Tally.of(losses, *map(sum, zip(*report.work, strict=True))))
        if warning := self.checks.observe(session.worker, report):
            self.announce(Notice(now, self.gradients, "alarm", warning))
        usage = self.usage_with(session.worker, report, count)
        total = round(usage.steps_for(self.leases.foreseen))
        in_pass = round(usage.steps_for(self.leases.pass_length))
        for k in range(count):
            figures = extra if k == count - 1 else {}
            if k in report.shared:
                figures = {**figures, **report.shared[k]}
                self._count_help(session.worker, report.shared[k])
            if math.isfinite(lrs[k]):
                figures = {**figures, "lr": lrs[k]}
            if k in overdue:
                figures = {**figures, "overdue": 1.0}
            entry = Gradient(
                now, session.worker, step + k, session.lag + ("early" in figures), session.gap, math.nan,
                losses[k], compute[k], waited[k], float(sent[k]), extra=figures,
            )  # fmt: skip
            self.trace(entry)
            if self.pilot is not None:
                vitals = Vitals(losses[k], session.lag, *report.vitals.get(k, ()))
                if alarm := self.pilot.observe(
                    entry, vitals, report.objective, self.kept.standing if self.kept.best else None
                ):
                    self.announce(alarm)
                for outlook in self.pilot.forecast(entry, total, in_pass):
                    self.announce(outlook)
                self.kept.judge(self.pilot.watchdog)
        if report.load is not None and (load := checked_load(report.load, now, session.worker)):
            self.trace(load)
        self.steps[session.worker] = step + count
        self.add_leases(session, report, count)
        session.losses.extend(loss for loss in losses if math.isfinite(loss))
        session.moments.append((now, step + count))

    def _count_help(self, main: int, figures: dict[str, float]) -> None:
        for worker in self.devices:
            if 0 < (share := figures.get(f"share_{worker}", 0.0)) <= 1:
                self.helped[worker] += share
                self.helped[main] -= share

    def tell(self, session: Session, text: str) -> None:
        """`announce` a warning about a worker, once, because its own log may be on another machine."""
        self.announce_once(f"{self.dispatcher.name_of(session.worker)}: {text}")

    def announce_once(self, text: str) -> None:
        if text not in self.told and len(self.told) < MAX_NOTICES:
            self.told.add(text)
            self.announce(Notice(self._clock(), self.gradients, "warning", text))

    def announce_choice(self, text: str) -> None:
        """`announce` what the run has chosen, unless ``text`` is empty."""
        if text:
            self.announce(Notice(self._clock(), self.gradients, "choice", printable(text)))

    def announce(self, notice: Notice) -> None:
        """Put a notice into the trace and the log."""
        self.trace(notice._replace(text=without_secrets(notice.text)))
        self.warn(notice.text)

    def log_quiet(self, session: Session) -> None:
        """Log that a living worker has taken no step for much longer than usual, and again when the time has doubled.
        Nothing else shows that its script hangs, and other workers may wait for it. A transfer is no such time."""
        if len(session.moments) < 2 or not (session.computing or session.state == State.COMPUTING):
            return
        (began, before) = session.moments[0]
        (last, count) = session.moments[-1]
        usual = (last - began) / max(1, count - before)
        quiet = self._clock() - max(last, session.last_active)
        if quiet < session.quiet:
            session.quiet = 0.0  # it has continued
        if quiet > max(self.config.timeout, QUIET * usual, 2 * session.quiet):
            session.quiet = quiet
            self.warn(
                f"{session.name} is alive, but its script has not taken a step for {quiet:.0f} s (usually "
                f"{usual:.2g} s): it evaluates or saves something, or it hangs"
            )

    def _find_duplicates(self, worker: int, step: int, losses: list[float], first: Tensor | None) -> None:
        """Refuse the run if another worker computes the same gradients, since the model would see only a part of its
        data.

        Losses are compared. A message without a finite loss is compared by ``first``, a tensor of it.
        """
        last = len(losses) - 1
        for k, loss in enumerate(losses):
            mark = loss if math.isfinite(loss) else sample(first) if k == last and first is not None else None
            pair = None if mark is None else self._duplicates.compare(worker, step + k, mark)
            if pair is not None and not self.config.shard[0]:
                self.dispatcher.refuse_run(worker, SAME_GRADIENTS.format(sum(pair) - worker))

    def add_divergence(self, session: Session, step: int, problem: str, leases: list[Lease]) -> str:
        """Record that a worker diverged, and return a message that names the ``problem`` and the minibatches that led
        to it."""
        self.trace(Incident(self._clock(), session.worker, "diverged"))
        return f"worker {session.worker}, step {step}: {problem}; {remedy(leases)}"

    def trace(self, entry: Gradient | Note) -> None:
        self._emit(Record(entry))

    def log(self, text: str, level: int) -> None:
        self._emit(Log(text, level))

    def warn(self, text: str) -> None:
        self.log(text, WARNING)

    def log_refusal(self, reason: str) -> None:
        self.refused += 1
        self.warn(f"refused: {reason}")


def checked_load(load: Load, seconds: float, worker: int) -> Load | None:
    """A worker's report on the processors of its machine, with the host's time; None if its numbers are impossible."""
    numbers = [*load[2:8], load.cores]
    valid = all(math.isnan(n) or 0 <= n < 1e15 for n in numbers) and len(load.machine) <= 64
    return load._replace(seconds=seconds, worker=worker) if valid else None


def _padded(values: Sequence[float | None], count: int) -> list[float]:
    """The first ``count`` values as numbers, with nan for missing ones."""
    numbers = [math.nan if value is None else float(value) for value in values[:count]]
    return numbers + [math.nan] * (count - len(numbers))


class DuplicateDetector:
    """Compares a mark of each step, such as its loss, between workers. Equal marks come from equal minibatches.

    That happens if a script sets one seed in all processes and then draws its minibatches itself.
    """

    def __init__(self) -> None:
        # by step and mark: the first worker that had this mark
        self._workers: OrderedDict[int, dict[Hashable, int]] = OrderedDict()
        # by pair of workers: the last step at which they were equal, the number of such steps in a row, and its mark
        self._matches: dict[tuple[int, int], tuple[int, int, Hashable]] = {}
        self._reported: set[tuple[int, int]] = set()

    def compare(self, worker: int, step: int, mark: Hashable) -> tuple[int, int] | None:
        """Record the ``mark`` of a worker's ``step``. Returns a pair of workers, once, when they have had equal marks
        at `IN_A_ROW` consecutive steps.

        A mark that equals the one of the step before does not count, because a loss may stay at 0.
        """
        marks = self._workers.setdefault(step, {})
        other = marks.setdefault(mark, worker)
        while len(self._workers) > KEPT:
            self._workers.popitem(last=False)
        pair = min(worker, other), max(worker, other)
        if other == worker or pair in self._reported:
            return None
        last, count, before = self._matches.get(pair, (-1, 0, None))
        count = count + 1 if last == step - 1 and before != mark else 1
        self._matches[pair] = step, count, mark
        if count < IN_A_ROW:
            return None
        self._reported.add(pair)
        return pair


def sample(t: Tensor) -> Hashable:
    """Up to 63 elements, spread evenly over ``t``, that distinguish it from other tensors."""
    flat = t if t.dim() == 1 else t.flatten()
    return tuple(flat[:: max(1, t.numel() // 32)].tolist())
