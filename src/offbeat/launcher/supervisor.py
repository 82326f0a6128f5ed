"""Decides which processes of a run to start, restart and stop.

`Supervisor` is a state machine without processes, files or a clock: events go in, effects come out, and `LocalRun`
carries them out. A run goes through these phases:

    STARTING  the servers start; when all of them listen, the workers are started
    RUNNING   processes that die are restarted, up to a limit
    CLOSING   the first server has ended by itself: the run is complete, and scripts may continue
    STOPPING  after a signal, or when no worker or server is left: workers leave, then the servers end
    KILLING   after a second signal

At a guest of another machine's run, its connection to the host takes the place of the server: see `guest.GuestLauncher`.
"""

import math
from collections.abc import Mapping
from enum import Enum, auto

from .._base.last_words import Status
from ..runtime.protocol.accounts.lifecycle import End
from ..runtime.shutdown import GRACE, INCOMPLETE
from .events import (
    Dismissed,
    Effect,
    Event,
    Exited,
    Kill,
    Listening,
    Notify,
    Paused,
    ServerStatus,
    ShortOfMemory,
    Signalled,
    Start,
    Terminate,
)
from .records import ProcessRecord, ProcessState, signal_name

START_TIMEOUT = 120.0
"""Seconds within which all servers must listen."""
SERVER_GRACE = 120.0
"""Seconds after which a server that was asked to stop is killed. It writes a snapshot and the model meanwhile."""
END_PATIENCE = 2.0
"""Seconds after the end of all workers in which the server may find that the run is complete."""
GUEST_END_PATIENCE = 120.0
"""The same at a guest, whose host may wait for workers that are restarted."""
STATUS_WAIT = 10.0
"""Seconds to wait for a status that shows whether a dead worker had left the run."""
TRIES, PROGRAM_TRIES = 3, 2
"""Allowed failures at the start with one status: `TRIES` in general, `PROGRAM_TRIES` for an error in the script."""
STEP_TRIES = 3
"""Allowed failures at one step of the run. Each restart repeats the steps before it, which may take minutes."""
CHECKPOINT_TRIES = 6
"""Allowed failures of worker 0 after one checkpoint. Each restart halves the time until the next one is written."""
JOIN_TIME, TRAINER_JOIN_TIME = 45.0, 300.0
"""Seconds after which the user is told what a script may lack that has not joined. With ``--trainer`` it rarely lacks
anything, and shows its own progress while it loads its model."""
HOW_TO_JOIN = (
    "A program joins by ob.Replica in a loop of its own (docs/tutorial.md), by the flag --trainer if it has a Hugging Face "
    "Trainer, by offbeat's Accelerator (both in docs/recipes/programs.md), or by OffbeatStrategy in Lightning "
    "(docs/recipes/lightning.md)"
)
NO_TRAINER = (
    "No Trainer of transformers has begun to train, which is when a program joins under --trainer. One with another "
    "kind of trainer, such as unsloth's on a Mac, cannot join, and trains alone (docs/recipes/programs.md)"
)


class Phase(Enum):
    """See the module."""

    STARTING = auto()
    RUNNING = auto()
    CLOSING = auto()
    STOPPING = auto()
    KILLING = auto()


class RunOutcome(Enum):
    """How a run has ended."""

    OVER = auto()  # by itself
    FAILED = auto()
    STOPPED = auto()  # by a signal


class Supervisor:
    """The state of a run of some ``servers`` and ``workers``. Each may be restarted ``restarts`` times an hour."""

    def __init__(
        self,
        servers: int,
        workers: int,
        restarts: int,
        logs: str = "logs",
        grace: float = GRACE,
        first_worker: int = 0,
        is_guest: bool = False,
        is_trainer: bool = False,
        may_be_unported: bool = False,
    ) -> None:
        """``logs`` is the folder of the processes' logs. ``grace``: seconds that workers have to leave when asked to.
        ``first_worker`` is the number of the first one. ``is_guest``: whether another machine hosts the run.
        ``is_trainer``: whether the workers run under ``--trainer``. If their script ``may_be_unported``, the others start
        only when the first has joined: such a script is refused, and must not have written its files several times."""

        def record(kind: str, number: int) -> ProcessRecord:
            return ProcessRecord(f"{kind} {number}", number, kind == "server", f"{logs}/{kind}-{number}.log")

        self.servers = [record("server", k) for k in range(servers)]
        self.workers = [record("worker", first_worker + i) for i in range(workers)]
        self.processes = {p.name: p for p in (*self.servers, *self.workers)}
        self.restarts = restarts
        self.grace = grace
        self.is_guest = is_guest
        self._hint = NO_TRAINER if is_trainer else HOW_TO_JOIN
        self._join_time = TRAINER_JOIN_TIME if is_trainer else JOIN_TIME
        self._never_joined = f"the scripts have ended without joining the run. {self._hint}"
        self.phase = Phase.STARTING
        self.ending = RunOutcome.OVER
        self.why = ""
        """Why the run has failed."""
        self.is_refused = False
        """Whether that is a `RunRefused`."""
        self.failed: list[str] = []
        """Processes that have ended with an error and were not restarted."""
        self.ended = False
        """Whether all processes have ended for good."""
        self._status = ServerStatus(-math.inf)
        self._resumed_steps: Mapping[int, int] = {}  # in the first status since the last start of the first server
        self._joined = set[int]()  # workers, in any of their processes
        self._signals = 0
        self._is_paused = False  # whether the owner has taken the machine back, so that no worker is started
        self._untried = self.workers[1:] if may_be_unported else []  # those that wait for the first one
        self._is_main_due = False  # whether worker 0 runs once more, also during a pause, because the others are done
        self._began = 0.0
        self._idle: float | None = None  # since when no worker is left
        self._reported_wait = False  # that the run waits for a machine, since it last had a worker
        self._reported_late = False  # that scripts continue after the end of the run
        self._reported_absence = False  # that no script has joined
        self._effects: list[Effect] = []

    @property
    def have_finished(self) -> bool:
        """Whether a worker of this machine has come to the end of its loop, and all have ended with status 0."""
        workers = self.workers
        return all(w.code == 0 for w in workers) and any(w.number in self._status.finished for w in workers)

    @property
    def whole(self) -> bool:
        """Whether all servers have written the last snapshot and the model, as their exit statuses say."""
        return all(server.code in (0, INCOMPLETE) for server in self.servers)

    @property
    def have_scripts_ended(self) -> bool:
        """Whether no worker of this machine is left, and one has ended by itself."""
        are_ended = all(w.state is ProcessState.ENDED and w.ended < self._status.made for w in self.workers)
        return are_ended and any(worker.has_ended_itself for worker in self.workers)

    def is_cut_off(self, name: str) -> bool:
        """Whether a guest's worker was asked to end while its host takes no workers. Its error then says only that."""
        return self.is_guest and self.processes[name].terminated and bool(self._status.ending)

    def begin(self, now: float) -> list[Effect]:
        """Start the run. ``now`` is the monotonic time, here and below."""
        self._began = now
        for server in self.servers:
            self._start(server, now)
        return self._take_effects()

    def handle(self, event: Event | None, now: float) -> list[Effect]:
        """Handle ``event``, or with None the passing of time."""
        if isinstance(event, Exited):
            self._on_exited(event, now)
        elif isinstance(event, Listening):
            self._on_listening(event, now)
        elif isinstance(event, ServerStatus):
            self._on_status(event)
        elif isinstance(event, ShortOfMemory):
            self._on_shortage(event, now)
        elif isinstance(event, Dismissed):
            self._stop(now, RunOutcome.FAILED, event.why)
        elif isinstance(event, Paused):
            self._on_paused(event.is_paused)
        elif isinstance(event, Signalled):
            self._on_signal(event.number, now)
        self._advance(now)
        return self._take_effects()

    # events

    def _on_exited(self, event: Exited, now: float) -> None:
        p = self.processes[event.name]
        p.code = event.code
        p.lines = event.lines
        p.ended = now
        p.deadline = math.inf
        p.words = event.words
        was_listening = p.listening
        p.listening = False
        p.state = ProcessState.ENDED
        if p.status == Status.RUN_REFUSED:
            if not self.is_refused:
                self.is_refused = True
                self._stop(now, RunOutcome.FAILED, p.refusal)
        elif p.returns and self.phase is Phase.RUNNING:
            p.state = ProcessState.WAITING
            p.restart_at = now
            p.returns = False
            p.terminated = False
            p.killed = False
        elif p.terminated or p.killed:
            has_failed = p.code != 0 if p.is_server else p.code > 0
            is_expected = p.killed or self.is_refused or self.is_cut_off(p.name)
            if has_failed and not is_expected:
                self._report(f"{p.name} {p.outcome} when it was asked to end:{p.output}")
        elif not p.is_server:
            p.state = ProcessState.DEAD if p.code else ProcessState.ENDED
        elif p.code:
            if self.phase is Phase.STARTING and not was_listening:
                self._stop(now, RunOutcome.FAILED, f"{p.name} did not start:{p.output}")
            elif self.phase is Phase.STOPPING:
                self._report(f"{p.name} {p.outcome} and is not started again, because the run ends:{p.output}")
            else:
                p.state = ProcessState.DEAD
        elif p is self.servers[0] and self.phase is not Phase.STOPPING:
            self.phase = Phase.CLOSING

    def _on_listening(self, event: Listening, now: float) -> None:
        self.processes[event.name].listening = True
        if self.phase is not Phase.STARTING:
            return
        if event.over:
            self.phase = Phase.CLOSING
        elif all(server.listening for server in self.servers):
            self.phase = Phase.RUNNING
            for worker in self.workers:
                if worker not in self._untried:
                    self._start(worker, now)

    def _on_status(self, status: ServerStatus) -> None:
        if self._status.made <= self.servers[0].started:
            self._resumed_steps = status.steps
        self._status = status
        if (first := self.servers[0]).terminated and status.has_guests and not first.killed:
            first.deadline = max(first.deadline, status.made + SERVER_GRACE)  # their links may be slow
        for worker in self.workers:
            worker.joined = worker.joined or status.joins.get(worker.number, 0) > worker.joins
            worker.was_stopped |= worker.joined and worker.number in status.stopped
            steps = status.steps.get(worker.number, 0)
            self._joined.update([worker.number] * worker.joined)
            worker.stepped = worker.stepped or (worker.joined and steps > worker.steps)
            worker.steps = min(worker.steps, steps) if worker.joined else steps

    def _on_shortage(self, event: ShortOfMemory, now: float) -> None:
        if self.phase is not Phase.RUNNING:
            return
        for worker in self.workers:
            if worker.state is ProcessState.DEAD:  # of the refusal, which its output would only repeat
                worker.state = ProcessState.ENDED
        self._stop(now, RunOutcome.FAILED, f"{event.name} refuses the run: {event.message}")

    def _on_paused(self, is_paused: bool) -> None:
        if is_paused and not self._is_paused:
            self._report("this machine is paused: its workers leave the run until offbeat unpause")
        elif self._is_paused and not is_paused:
            self._report("the pause is over: this machine's workers are started again")
        self._is_paused = is_paused

    def _on_signal(self, number: int, now: float) -> None:
        self._signals += 1
        if self._signals == 1:
            what = f"workers have {self.grace:g} s to finish their steps and leave"
            what += "" if self.is_guest else ", then a snapshot is written"
            self._report(f"{signal_name(number)}: {what}; a second signal kills everything at once")
            self._stop(now, RunOutcome.STOPPED)
            return
        if self.phase is not Phase.KILLING:
            self._report(f"{signal_name(number)} once more: everything is killed")
        self.phase = Phase.KILLING
        self.ending = RunOutcome.STOPPED
        for p in self.processes.values():
            if p.state is ProcessState.RUNNING:
                self._kill(p, now)
            else:
                p.state = ProcessState.ENDED

    # what follows from the state and the time

    def _advance(self, now: float) -> None:
        for p in self.processes.values():
            if p.state is ProcessState.DEAD:
                self._decide_restart(p, now)
            if p.state is ProcessState.WAITING and now >= p.restart_at and not self._is_held(p):
                self._start(p, now)
            if p.state is ProcessState.RUNNING and now >= p.deadline:
                self._enforce(p, now)
        if self._untried and self.phase is Phase.RUNNING:
            self._start_untried(now)
        if self.phase is Phase.RUNNING and not self.is_guest:
            self._look_after_main(now)
        if self.phase is Phase.STARTING:
            self._while_starting(now)
        elif self.phase is Phase.RUNNING:
            self._while_running(now)
        elif self.phase is Phase.CLOSING:
            self._while_closing(now)
        elif self.phase is Phase.STOPPING and all(worker.state is ProcessState.ENDED for worker in self.workers):
            for server in self.servers:
                self._terminate(server, now, SERVER_GRACE)
        self.ended = all(p.state is ProcessState.ENDED for p in self.processes.values())

    def _is_held(self, p: ProcessRecord) -> bool:
        """Whether a pause keeps a process from running."""
        return self._is_paused and not p.is_server and not (p.number == 0 and self._is_main_due)

    def _start_untried(self, now: float) -> None:
        """Start the other workers once the first has joined, or has taken so long that it may be waiting for them."""
        first = self.workers[0]
        is_late = first.state is ProcessState.RUNNING and now > first.started + TRAINER_JOIN_TIME
        if first.state is ProcessState.ENDED and not self._joined:
            for worker in self._untried:
                worker.state = ProcessState.ENDED
            self._untried = []
        elif (self._joined or is_late) and not self._is_paused:
            while self._untried:
                self._start(self._untried.pop(0), now)

    def _look_after_main(self, now: float) -> None:
        """Start worker 0 if the run waits for it, or stop a run that cannot begin without it."""
        main = self.workers[0]
        end = self._status.end
        if main.state in (ProcessState.RUNNING, ProcessState.DEAD) or self._status.made <= main.ended:
            return
        has_ended = main.state is ProcessState.ENDED
        if end is End.AWAITS_MAIN and not self._is_main_due and (main.was_stopped if has_ended else self._is_paused):
            self._report(
                "the other workers have finished: worker 0 runs once more, so that its script saves the result"
            )
            self._is_main_due = True
            self._start(main, now)
        elif end is End.AWAITS_START and has_ended and main.joined and self._has_lost_work(main):
            self._start(main, now)
        elif end is End.AWAITS_START and has_ended:
            why = f"the run begins where the script of worker 0 says, and that has ended before its training: see {main.log}"
            self._stop(now, RunOutcome.FAILED, why)

    def _while_starting(self, now: float) -> None:
        if now - self._began > START_TIMEOUT:
            late = next(server for server in self.servers if not server.listening)
            self._stop(
                now, RunOutcome.FAILED, f"{late.name} is not listening after {START_TIMEOUT:g} s: see {late.log}"
            )

    def _while_running(self, now: float) -> None:
        running = [worker for worker in self.workers if worker.state is ProcessState.RUNNING]
        for worker in filter(self._is_held, running):
            if worker.number not in self._status.finished:  # else it may be saving its result
                worker.returns = True
                self._terminate(worker, now, self.grace)
        is_absent = not (self._joined or self._reported_absence or self._status.end is End.AWAITS_START)
        if is_absent and any(now > w.started + self._join_time for w in running):
            self._reported_absence = True
            self._report(
                f"no script has joined the run after {self._join_time:g} s, which is fine if it still loads. {self._hint}"
            )
        if any(worker.state is not ProcessState.ENDED for worker in self.workers):
            self._idle = None
            return
        first = self.servers[0]  # assigns the minibatches
        succeeded = [w.name for w in self.workers if w.code == 0 or w.number in self._status.finished]
        may_return = self._status.invites and len(self._status.joins) > len(self.workers)
        has_others = self._status.is_busy or (may_return and not self.workers[0].refusal)  # guests have the same script
        if not succeeded and (self.is_guest or not has_others):
            self._stop(now, RunOutcome.FAILED, "no worker is left" + (" on this machine" if self.is_guest else ""))
        elif self.is_guest and self._has_never_joined:
            self._stop(now, RunOutcome.FAILED, self._never_joined)
        elif self._is_host_occupied:
            self._idle = None
            self._reported_wait &= not self._status.is_busy
        elif self._idle is None:
            self._idle = now
        elif now - self._idle < (GUEST_END_PATIENCE if self.is_guest else END_PATIENCE):
            pass
        elif self.is_guest:
            why = f"no worker has trained for {GUEST_END_PATIENCE:g} s, and the host does not end the run: see its terminal"
            self._stop(now, RunOutcome.FAILED, why)
        elif again := [worker for worker in self.workers if self._has_lost_work(worker)]:
            names = ", ".join(worker.name for worker in again)
            self._report(f"{first.name} was restarted, and the run is not over: starting {names} again")
            for worker in again:
                self._start(worker, now)
        elif self._status.made <= (last := max(w.ended for w in self.workers)) and now < last + STATUS_WAIT:
            pass  # the next status shows why the workers have left
        elif self._is_interrupted and self._status.invites:
            if not self._reported_wait:
                self._report("no worker is left, and the run is not complete: it waits for a machine to join")
            self._reported_wait = True
        elif self._is_interrupted:
            self._stop(now, RunOutcome.FAILED, "the last worker was stopped before the run was complete")
        else:
            few = "" if len(succeeded) == len(self.workers) else f" ({', '.join(succeeded)} with status 0)"
            self._report(f"all workers have ended{few}, not all by the end of their loops: the run is over")
            self._stop(now, RunOutcome.OVER, "" if any(self._status.joins.values()) else self._never_joined)

    @property
    def _has_never_joined(self) -> bool:
        """Whether a status from well after the end of all workers shows that none has joined."""
        return not self._joined and self._status.made > max(w.ended for w in self.workers) + END_PATIENCE

    @property
    def _is_host_occupied(self) -> bool:
        """Whether the host has other workers, waits for its own, writes the model, or resumes from its snapshot."""
        status = self._status
        awaits_main = self.is_guest and status.end in (End.AWAITS_START, End.AWAITS_MAIN)
        is_restarting = status.made <= self.servers[0].started or not all(server.listening for server in self.servers)
        return any((status.is_busy, awaits_main, status.ending, is_restarting))

    @property
    def _is_interrupted(self) -> bool:
        """Whether the run has work left, and the last of its scripts has not ended by itself."""
        status = self._status
        own = {worker.number: worker for worker in self.workers}
        if status.is_done or status.last_left in status.finished | status.ended_guests:
            return False
        last = status.last_left
        if last is not None and (own[last].was_stopped if last in own else status.invites):
            return True
        return not any(worker.has_ended_itself or worker.number in status.finished for worker in self.workers)

    def _has_lost_work(self, worker: ProcessRecord) -> bool:
        """Whether a worker with status 0 had ended its loop before the first server was restarted from a snapshot.

        Its process may have ended later, but has delivered no gradient to the restarted server.
        """
        n = worker.number
        status = self._status
        idle = status.steps.get(n, 0) == self._resumed_steps.get(n, 0)
        return (
            worker.has_ended_itself and worker.started < self.servers[0].started and idle and n not in status.finished
        )

    def _while_closing(self, now: float) -> None:
        first = self.servers[0]  # assigns the minibatches: when it is done, the others are too
        if first.state is ProcessState.ENDED:
            for server in self.servers:
                self._terminate(server, now, SERVER_GRACE)
        for worker in self.workers:
            if worker.state in (ProcessState.IDLE, ProcessState.WAITING):
                worker.state = ProcessState.ENDED
            elif not worker.joined and first.state is ProcessState.ENDED:
                self._terminate(worker, now, self.grace)  # it would try to connect to a server that has ended
        if not self._reported_late and now > first.ended + self.grace and first.state is ProcessState.ENDED:
            self._reported_late = True
            late = [worker.name for worker in self.workers if worker.state is ProcessState.RUNNING]
            if late:
                self._report(
                    f"the run is over, and some scripts are still running ({', '.join(late)}): waiting for them"
                )

    def _stop(self, now: float, ending: RunOutcome, why: str = "") -> None:
        """Terminate the workers; the servers follow when these have ended."""
        if self.phase is Phase.KILLING:
            return
        self.phase = Phase.STOPPING
        self.ending = ending
        self.why = why
        for p in self.processes.values():
            if p.state is ProcessState.DEAD:
                self._report(f"{p.name} {p.outcome}, and is not started again:{p.output}")
            if p.state is not ProcessState.RUNNING:
                p.state = ProcessState.ENDED
        for worker in self.workers:
            self._terminate(worker, now, self.grace)

    def _decide_restart(self, p: ProcessRecord, now: float) -> None:
        over = self.phase is Phase.CLOSING
        is_status_due = self._status.made <= p.ended and now < p.ended + STATUS_WAIT
        if is_status_due and not (p.is_server or over):
            return  # the next status shows whether the worker had left the run
        if not p.is_server and p.number in self._status.finished:
            self._abandon(p, f"{p.name} {p.outcome} after it had left the run: it is not started again:{p.output}")
        elif over:
            self._abandon(p, f"{p.name} {p.outcome} when the run was over:{p.output}")
        elif why := self._hopeless(p):
            self._give_up(p, now, why)
        else:
            p.restart_at = p.ended + p.back_off()
            p.state = ProcessState.WAITING
            self._report(f"{p.name} {p.outcome}: starting it again in {p.pause:g} s (see {p.log})")

    def _hopeless(self, p: ProcessRecord) -> str:
        """Count the end of a process. Returns why it is not to be restarted, or an empty text."""
        if p.is_server and p.code == INCOMPLETE:
            return "because the scripts have ended early"
        if p.joined and p.number in self._status.sent_away:
            return "after the host had sent it away"
        if p.refusal and not p.is_server:
            return "because offbeat has refused what its script does"
        p.count_failure()
        if p.failures >= (PROGRAM_TRIES if p.status == Status.WRONG_PROGRAM else TRIES):
            return f"{p.failures} times in the same way before its first step"
        steps = sum(self._status.steps.values())
        is_helper = self._status.has_helpers and p.number > 0  # its restart repeats nothing
        if not is_helper and p.count_failure_at(steps) >= STEP_TRIES:
            return f"{STEP_TRIES} times after step {steps:,} of the run"
        checkpoint = self._status.checkpoint if p.number == 0 and not p.is_server else ""
        if checkpoint and p.count_failure_at(checkpoint) >= CHECKPOINT_TRIES:
            return f"{CHECKPOINT_TRIES} times without writing a new checkpoint"
        if not p.count_restart(self.restarts):
            return f"once more; {self.restarts} restarts an hour are allowed (--restarts)"
        return ""

    def _give_up(self, p: ProcessRecord, now: float, why: str) -> None:
        if p.is_server:
            self._stop(now, RunOutcome.FAILED, f"{p.name} {p.outcome} {why}:{p.output}")
            return
        if p.number == 0 and self._status.has_helpers:
            self._abandon(p, f"{p.name} {p.outcome} {why}: it is not restarted:{p.output}")
            cure = "mend its error, and continue with --resume"
            self._stop(now, RunOutcome.FAILED, f"the other workers only help with the steps of {p.name}: {cure}")
            return
        others = sum(worker.state is not ProcessState.ENDED for worker in self.workers if worker is not p)
        rest = (
            f"the run continues with {others} other worker{'' if others == 1 else 's'}"
            if others
            else "no other worker is left"
        )
        if self.is_guest or self._status.is_busy:
            rest += " on this machine"
        self._abandon(p, f"{p.name} {p.outcome} {why}: it is not restarted, and {rest}:{p.output}")

    def _abandon(self, p: ProcessRecord, text: str) -> None:
        p.state = ProcessState.ENDED
        if p.code > 0 or (p.number in self._status.finished and not p.terminated):  # also if a signal has ended it
            self.failed.append(p.name)
        self._report(text)

    def _enforce(self, p: ProcessRecord, now: float) -> None:
        """The process has outlived its deadline after it was asked to stop, or killed."""
        if not p.killed:
            self._report(f"{p.name} has not ended {p.grace:g} s after it was asked to: it is killed")
            self._kill(p, now)
        else:
            self._report(f"{p.name} cannot be killed: it is left behind")
            p.state = ProcessState.ENDED

    # effects

    def _start(self, p: ProcessRecord, now: float) -> None:
        p.state = ProcessState.RUNNING
        p.started = now
        p.joined = False
        p.stepped = False
        p.was_stopped = False
        p.joins = self._status.joins.get(p.number, 0)
        p.steps = self._status.steps.get(p.number, 0)
        self._effects.append(Start(p.name))

    def _terminate(self, p: ProcessRecord, now: float, grace: float) -> None:
        """Ask the process to stop, once, and kill it if it has not ended after ``grace`` seconds."""
        if p.state is ProcessState.RUNNING and not p.terminated:
            p.terminated = True
            p.grace = grace
            p.deadline = now + grace
            self._effects.append(Terminate(p.name))

    def _kill(self, p: ProcessRecord, now: float) -> None:
        p.killed = True
        p.deadline = now + self.grace
        self._effects.append(Kill(p.name))

    def _report(self, text: str) -> None:
        self._effects.append(Notify(text))

    def _take_effects(self) -> list[Effect]:
        effects = self._effects
        self._effects = []
        return effects
