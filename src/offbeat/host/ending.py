"""How a host's process ends: the requests to stop it, the last files, the verdict on the run, and the evaluations."""

import logging
import math
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from enum import IntEnum, auto

from ..core.problem import Problem, widened
from ..kernels import pages
from ..kernels.vector import dense
from ..run_folder.archive import WriteReporter
from ..run_folder.model_file import BEST_MODEL, files_of, model_content, write_model
from ..runtime.net.system import System
from ..runtime.protocol.host import HostState
from ..runtime.protocol.hosting.admission import Parse
from ..runtime.shutdown import SAME_SIGNAL
from ..storage import snapshot
from ..trace import Evaluation, Notice
from .persistence import Persistence
from .reception import Reception
from .recovery import StateBuilder

PATIENCE, STOP_PATIENCE = 120.0, 60.0
"""Seconds for which failed writes of the last files are retried: at the end of the run, and after `Host.stop`."""
EVALUATION_PATIENCE = 600.0
"""Seconds for which the host waits for the last evaluation."""


class Stop(IntEnum):
    """How urgently a host is to end before its run is over. A later level overrides an earlier one."""

    NO = auto()
    WHEN_IDLE = auto()  # once no worker has been joined for `RunConfig.linger` seconds
    ASKED = auto()  # as soon as its workers have left, or their grace is over
    REPEATED = auto()  # at once, also if files cannot be written


class StopRequest:
    """Whether a host was asked to stop, when, and how urgently. ``now`` returns the time.

    Signal handlers and several threads change it, so it takes no lock.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._levels = {Stop.NO}  # all so far: with a single value, an interrupted update could lose a higher one
        self._first_signal = math.inf
        self.asked_at = math.inf
        """The time of the first `ask`."""
        self.grace = 0.0
        """The seconds that workers have to leave from then on."""
        self.is_final = False
        """Whether the run will not be resumed, so that its guests get the model."""

    @property
    def level(self) -> Stop:
        """The most urgent request so far."""
        return max(self._levels)

    @property
    def is_asked(self) -> bool:
        """Whether the host is to stop, whether or not it has workers."""
        return self.level >= Stop.ASKED

    def end_when_idle(self) -> None:
        """Let the host end once it has had no worker for a while, because nobody else would stop it."""
        self._levels.add(Stop.WHEN_IDLE)

    def ask(self, grace: float = 0.0) -> None:
        """Ask the host to stop, and give its workers ``grace`` seconds to leave. Further calls change nothing."""
        if not self.is_asked:
            self.asked_at, self.grace = self._now(), grace
            self._levels.add(Stop.ASKED)

    def count_signal(self) -> None:
        """Record a signal. One that comes more than `SAME_SIGNAL` seconds after the first is `Stop.REPEATED`."""
        self._first_signal = min(self._first_signal, now := self._now())
        if now - self._first_signal > SAME_SIGNAL:
            self._levels.add(Stop.REPEATED)


class Finalizer:
    """Writes the last snapshot and the model of a host whose workers are disconnected, and judges the run.

    `Host.close` calls its steps in turn. Those that may take long call their ``watch`` several times a second.

    Args:
        state: Returns the run's present state.
        lock: Protects that state.
        system: Has the clock.
        persistence: Writes the snapshot, and has the run's archive and trace.
        builder: Reads the model of the best snapshot.
        stop: Says how long the user is willing to wait.
        log: The host's own log.
    """

    def __init__(
        self,
        state: Callable[[], HostState],
        lock: threading.RLock,
        system: System,
        persistence: Persistence,
        builder: StateBuilder,
        stop: StopRequest,
        log: logging.Logger,
    ) -> None:
        self._state, self._lock, self._system, self._stop, self._log = state, lock, system, stop, log
        self._persistence, self._archive, self._builder = persistence, persistence.archive, builder
        self.activity = ""
        """What the host is doing at the end of the run, as text for users."""
        self.verdict = ""
        """Why the run has failed although it is complete: see `Trace.verdict`."""
        self.lacks = ""
        """What its result lacks: see `Trace.shortfalls`."""
        self.has_passed = False
        """Whether the run has ended with its work done, has passed its final checks, and has written its files."""
        self.is_written = False
        """Whether `Host.close` has written the last snapshot and the model."""

    def write_last(self, watch: Callable[[], None]) -> bool:
        """Write the last snapshot and the model, with retries for a while. Returns whether both are written."""
        state, persistence = self._state(), self._persistence
        reporter = WriteReporter("the model", self._archive.folder, self._archive.log)
        is_adapter = state.admission.description.library == "peft"  # `export` says what its file lacks
        if not is_adapter and (omission := state.model_state.omission):
            self._log.warning(omission)
        self.activity = "writing the model"
        pages.trim()
        began = self._system.now()
        if (state.over or self._stop.is_final) and persistence.is_slow:
            with ThreadPoolExecutor(1, "the last snapshot") as pool:  # one computes while the other waits for the disk
                saving = pool.submit(persistence.save)
                has_model, saved = self._write_model(reporter), saving.result()
        else:  # if the disk has room for only one, a run that is to be resumed needs its snapshot
            saved, has_model = persistence.save(), self._write_model(reporter)
        while not (saved and has_model):
            patience = STOP_PATIENCE if self._stop.is_asked else PATIENCE
            if self._stop.level is Stop.REPEATED or self._system.now() - began > patience:
                missing = "the last snapshot" if has_model else "the model"
                seconds = self._system.now() - began
                self._log.warning(
                    f"{missing} could not be written for {seconds:.1f} s: free some disk space, and resume the run"
                )
                return False
            watch()
            self._system.sleep(min(1.0, patience / 10))
            saved, has_model = saved or persistence.save(), has_model or self._write_model(reporter)
        return True

    def _write_model(self, reporter: WriteReporter) -> bool:
        """Write the files of the model. Returns whether they are written."""
        with self._lock:
            state = self._state()
            x = state.result()
        try:
            write_model(self._archive.folder, x, state.admission, state.model_state, self._log)
        except OSError as error:
            reporter.failed(error)
            return False
        reporter.succeeded()
        return True

    def judge(self) -> None:
        """Record what is wrong with a run that has ended: checks that do not hold, and the watchdog's verdict."""
        state, recorder = self._state(), self._persistence.recorder
        pilot = state.records.pilot
        shortfalls = [] if state.config.shard[0] else state.records.checks.shortfalls()
        findings = [("failed" if each.is_failure else "incomplete", each.text) for each in shortfalls]
        if lacking := _lacks_of_adapter(state):
            findings.append(("incomplete", f"the adapter's file lacks {', '.join(lacking[:3])[:600]}"))
        if skipped := state.records.checks.skipped:
            findings.append(("warning", skipped))
        if pilot is not None and (verdict := pilot.verdict(recorder.seconds)) is not None:
            findings.append((verdict.what, verdict.text + self._write_best_model()))
        self.verdict = "\n".join(text for what, text in findings if what == "failed")
        self.lacks = "\n".join(text for what, text in findings if what == "incomplete")
        self.has_passed = state.is_done and not (shortfalls or self.verdict)
        findings = [(what, text) for what, text in findings if what != "failed"]
        for what, text in findings:
            self._log.warning(f"the run is incomplete: {text}" if what == "incomplete" else text)
        if self.verdict:
            self._log.error(f"the run has failed: {self.verdict}")
            findings.append(("failed", self.verdict))
        with self._archive.writing:
            for what, text in findings:
                self._archive.trace.add(Notice(recorder.seconds, state.gradients, what, text))

    def _write_best_model(self) -> str:
        """Write the model of the best snapshot, if that is an earlier one. Returns a sentence to append, or nothing."""
        state = self._state()
        best = None if state.config.shard[1] > 1 else self._builder.read_model(state.config, state.records.kept.best)
        if best is None or best[1] >= state.gradients:
            return ""
        try:
            content = model_content(best[0], state.admission, state.model_state, self._archive.folder)
            snapshot.write_whole(self._archive.folder / BEST_MODEL, content)
        except OSError as error:
            return f". The best model could not be written ({error}), and is in the snapshots"
        return f". {BEST_MODEL} has the best snapshot's model, after {best[1]:,} steps"

    def evaluate_last(self, evaluator: Evaluator, watch: Callable[[], None]) -> None:
        """Evaluate the final model and wait for the result, unless the host was asked to stop."""
        self.activity = "evaluating the model" if self._state().admission.problem else "finishing"
        deadline, begun = self._system.now() + EVALUATION_PATIENCE, False
        while not self._stop.is_asked and self._system.now() < deadline:
            if not evaluator.busy:
                if begun:
                    return
                evaluator.begin()
                begun = True
            watch()
            self._system.sleep(0.02)
        if evaluator.busy:
            self._log.warning("an evaluation was aborted: the run ends")

    def hand_out(self, reception: Reception, failure: str, watch: Callable[[], None]) -> None:
        """Let the guests get the model, until all have it or a further signal arrives. They also learn what is wrong
        with the run, such as the host's ``failure``."""
        state, was_stopped = self._state(), self._stop.is_asked

        def goes_on(names: list[str]) -> bool:
            self.activity = f"sending the model to {', '.join(names)}" if names else "waiting for guests"
            watch()
            return self._stop.is_asked == was_stopped and self._stop.level is not Stop.REPEATED

        description = files_of(state.admission, state.model_state)
        reception.hand_out(description, self.verdict or failure or self.lacks, goes_on)
        self.activity = "ending"


def _lacks_of_adapter(state: HostState) -> list[str]:
    """The tensors that belong in the file of an adapter, and that the host does not have."""
    description = state.admission.description
    if description.library != "peft" or state.config.shard[0]:
        return []
    keys, lacking = state.model_state.keys, state.model_state.lacking
    return [name for name, key in dict(description.names).items() if keys.get(key) in lacking]


class Evaluator:
    """Evaluates the model of a run several times during training, evenly over its minibatches, and at the end.

    Evaluations run in a thread, so that they delay neither snapshots nor signals, and one at a time: if one is due
    while another runs, it begins afterwards. If an evaluation fails (the task's data are not on this machine, or its
    name is unknown), that is logged, and no further one is tried.

    Args:
        state: Returns the run's present state.
        lock: Protects that state.
        persistence: Gets the models of peers, and has the run's trace.
        parse: Makes the task from its ``repr``.
        spawn: Runs a function in a new thread, which gets the name that is its first argument.
        log: The host's own log.
        evaluations: How many there are during training. There are none if the run's number of minibatches is unknown.
    """

    def __init__(
        self,
        state: Callable[[], HostState],
        lock: threading.RLock,
        persistence: Persistence,
        parse: Parse,
        spawn: Callable[[str, Callable[[], None]], threading.Thread],
        log: logging.Logger,
        evaluations: int,
    ) -> None:
        self._state, self._lock, self._persistence = state, lock, persistence
        self._parse, self._spawn, self._log = parse, spawn, log
        total, self.has_whole_model = state().config.gradients, state().config.shard == (0, 1)
        self.every = max(1, total // evaluations) if total and evaluations else 0  # minibatches; 0: never
        self.due = self.every  # number of minibatches at which the next evaluation begins
        self.failed = False
        self._due_since = math.inf  # while the evaluation waits for the models of peers
        self._problem: Problem | None = None
        self._thread: threading.Thread | None = None

    @property
    def busy(self) -> bool:
        """Whether an evaluation is running."""
        return self._thread is not None and self._thread.is_alive()

    def begin_if_due(self) -> None:
        """Begin an evaluation if one is due and none is running."""
        done = self._state().leases.used
        if self.every and done >= self.due and not self.busy:
            self._due_since = min(self._due_since, self._persistence.recorder.now())
            if self._persistence.refresh_model(self._due_since):
                self.due, self._due_since = (done // self.every + 1) * self.every, math.inf
                self.begin()

    def begin(self) -> None:
        """Begin an evaluation, if the run has a task and this host has the whole model."""
        if self._state().admission.problem and self.has_whole_model and not self.failed:
            self._thread = self._spawn("an evaluation", self._evaluate)

    def _evaluate(self) -> None:
        try:
            if self._problem is None:
                task = self._parse(self._state().admission.problem)
                self._problem = widened(task) if isinstance(task, Problem) else task
            self._record_figures(self._problem)
        except Exception as error:  # a task may raise anything
            self.failed = True
            self._log.warning(
                f"the model is not evaluated: {self._state().admission.problem[:200]} fails on this machine "
                f"({str(error) or repr(error)}); training continues"
            )

    def _record_figures(self, problem: Problem) -> None:
        """Evaluate the run's current model, and add the figures to the trace. Training continues meanwhile."""
        with self._lock:
            state = self._state()
            x, gradients = state.mode.model.x(), state.gradients
            seconds = self._persistence.recorder.seconds if state.sessions else state.records.last_gradient_at
        del state  # the run may replace it meanwhile, and must be able to free it
        figures = {name: float(value) for name, value in problem.evaluate(dense(x)).items()}
        with self._lock:
            self._persistence.archive.trace.add(Evaluation(seconds, gradients, figures))
