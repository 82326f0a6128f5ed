"""Decides which processes of a run to start, restart and stop.

`Supervisor` is a state machine without processes, files or a clock: events go in, effects come out, and `LocalRun`
carries them out. A run goes through these phases:

    STARTING  The servers start. When all of them listen, the workers are started.
    RUNNING   Processes that die are restarted, up to a limit.
    CLOSING   The first server has ended by itself, so the run is complete. Scripts may still run their last lines.
    STOPPING  A signal has come, or no worker or server is left. The workers leave, and then the servers end.
    KILLING   A second signal has come, and all processes are killed.

A run has several servers only if its model is sharded. The first one hands out the minibatches, and only its status is
read. On a guest, the connection to the host takes the place of the server: see `guest.GuestLauncher`.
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
"""Seconds that the server has, after all workers have ended, to find that the run is complete and end by itself."""
GUEST_END_PATIENCE = 120.0
"""`END_PATIENCE` on a guest. It is longer, because the host may be waiting for workers that are being restarted."""
STATUS_WAIT = 10.0
"""Seconds to wait for a status that shows whether a dead worker had left the run."""
TRIES, PROGRAM_TRIES = 3, 2
"""How many failures in a row, at its start and with one status, make the launcher give a process up.

`PROGRAM_TRIES` applies if the status shows an error in the script, and `TRIES` otherwise.
"""
STEP_TRIES = 3
"""How many failures at one step of the run make the launcher give a process up.

Each restart repeats the steps before that one, which may take minutes.
"""
CHECKPOINT_TRIES = 6
"""How many failures of worker 0 without a new checkpoint make the launcher give it up.

Each restart halves the time until the next checkpoint is written.
"""
JOIN_TIME, TRAINER_JOIN_TIME = 45.0, 300.0
"""Seconds after which the user gets a hint if no script has joined the run.

The wait is longer with ``--trainer``: such a program rarely lacks anything, and shows its own progress while it loads.
"""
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
    """The phase of a run, as the launcher sees it. The module's docstring explains each."""

    STARTING = auto()
    RUNNING = auto()
    CLOSING = auto()
    STOPPING = auto()
    KILLING = auto()


class RunOutcome(Enum):
    """How a run has ended."""

    OVER = auto()  # the run has ended by itself
    FAILED = auto()
    STOPPED = auto()  # a signal has stopped it


class Supervisor:
    """The state machine that decides when the processes of a run on this machine are started, restarted and stopped.

    Call `begin` once, and then `handle` for each event and regularly without one, until `ended` is true. Both return
    the effects that the caller must carry out. Afterwards, `ending`, `why` and `failed` say how the run has ended. Each
    ``now`` is the time of the monotonic clock in seconds.

    Args:
        servers: The number of servers.
        workers: The number of workers on this machine.
        restarts: How often each process may be restarted in an hour.
        logs: The folder of the processes' logs, which messages name.
        grace: Seconds that a worker has to leave after it was asked to, before it is killed.
        first_worker: The number of this machine's first worker.
        is_guest: Whether another machine hosts the run.
        is_trainer: Whether the workers run under ``--trainer``.
        may_be_unported: Whether the script may lack a port to offbeat. The other workers then start only when the first
            has joined. Such a script is refused, and must not have written its files several times by then.
    """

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
        """The message that says why the run has failed; empty if it has not."""
        self.is_refused = False
        """Whether the run has failed because a worker raised `RunRefused`."""
        self.failed: list[str] = []
        """The names of the processes that have ended with an error and were not restarted."""
        self.ended = False
        """Whether all processes have ended for good."""
        self._status = ServerStatus(-math.inf)
        self._resumed_steps: Mapping[int, int] = {}  # each worker's steps when the first server last started
        self._joined = set[int]()  # the workers that have joined the run at least once
        self._signals = 0
        self._is_paused = False  # whether the owner has taken the machine back, so that no worker is started
        self._untried = self.workers[1:] if may_be_unported else []  # not started until the first worker joins
        self._is_main_due = False  # whether worker 0 must run once more to save the result, even during a pause
        self._began = 0.0
        self._idle: float | None = None  # the time since which no worker is left
        # each of these messages is shown only once
        self._reported_wait = False  # that the run waits for a machine, since it last had a worker
        self._reported_late = False  # that scripts continue after the end of the run
        self._reported_absence = False  # that no script has joined
        self._effects: list[Effect] = []

    @property
    def have_finished(self) -> bool:
        """Whether all workers here have exited with status 0, and at least one has finished its training loop."""
        workers = self.workers
        return all(w.code == 0 for w in workers) and any(w.number in self._status.finished for w in workers)

    @property
    def whole(self) -> bool:
        """Whether all servers have written their last snapshot and their model, as their exit statuses show."""
        return all(server.code in (0, INCOMPLETE) for server in self.servers)

    @property
    def have_scripts_ended(self) -> bool:
        """Whether all workers of this machine had ended before the last status, and at least one of them by itself."""
        are_ended = all(w.state is ProcessState.ENDED and w.ended < self._status.made for w in self.workers)
        return are_ended and any(worker.has_ended_itself for worker in self.workers)

    def is_cut_off(self, name: str) -> bool:
        """Return whether the worker ``name`` of a guest was asked to stop while the host no longer accepts workers.

        Such a worker's errors only say that it cannot reach the host, so they are not shown.
        """
        return self.is_guest and self.processes[name].terminated and bool(self._status.ending)

    def begin(self, now: float) -> list[Effect]:
        """Start the run. Returns the effects that start its servers."""
        self._began = now
        for server in self.servers:
            self._start(server, now)
        return self._take_effects()

    def handle(self, event: Event | None, now: float) -> list[Effect]:
        """Handle ``event``, or only the passing of time if it is None. Returns the effects to carry out, in order."""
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
        """Record that a process has ended. If it has died unexpectedly, leave it ``DEAD`` for `_decide_restart`."""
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
        """Start the workers once all servers listen, unless the server has resumed a run that is already complete."""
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
        """Note from a server's status which of the current worker processes have joined, stepped or been stopped."""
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
        """Fail the run, because a server has too little memory for the model. No restart could help."""
        if self.phase is not Phase.RUNNING:
            return
        for worker in self.workers:
            if worker.state is ProcessState.DEAD:  # it died of the refusal, which its output would only repeat
                worker.state = ProcessState.ENDED
        self._stop(now, RunOutcome.FAILED, f"{event.name} refuses the run: {event.message}")

    def _on_paused(self, is_paused: bool) -> None:
        """Record that a pause begins or ends. `_advance` then stops or starts the workers."""
        if is_paused and not self._is_paused:
            self._report("this machine is paused: its workers leave the run until offbeat unpause")
        elif self._is_paused and not is_paused:
            self._report("the pause is over: this machine's workers are started again")
        self._is_paused = is_paused

    def _on_signal(self, number: int, now: float) -> None:
        """Stop the run cleanly at the first signal, and kill all processes at the next."""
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
        """Do all that is due by ``now``: restart or kill processes, and take the next step of the current phase."""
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
        """Return whether ``offbeat pause`` keeps the process ``p`` from running."""
        return self._is_paused and not p.is_server and not (p.number == 0 and self._is_main_due)

    def _start_untried(self, now: float) -> None:
        """Start the workers that were held back because the script may lack a port.

        They start once the first worker has joined, or has taken so long that it may be waiting for them. If it ends
        without joining, they never start.
        """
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
        """Start worker 0 again if the host waits for it, or fail a run that cannot begin without it."""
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
        """Fail the run if a server does not listen in time."""
        if now - self._began > START_TIMEOUT:
            late = next(server for server in self.servers if not server.listening)
            self._stop(
                now, RunOutcome.FAILED, f"{late.name} is not listening after {START_TIMEOUT:g} s: see {late.log}"
            )

    def _while_running(self, now: float) -> None:
        """Stop the workers during a pause. If no worker is left, decide whether to wait, to restart some or to end."""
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
        """Whether no worker of this machine has ever joined, according to a status from well after they all ended."""
        return not self._joined and self._status.made > max(w.ended for w in self.workers) + END_PATIENCE

    @property
    def _is_host_occupied(self) -> bool:
        """Whether the host still has something to do although this machine's workers have ended.

        It may have other workers, wait for its main worker, write the model, or be resuming from a snapshot.
        """
        status = self._status
        awaits_main = self.is_guest and status.end in (End.AWAITS_START, End.AWAITS_MAIN)
        is_restarting = status.made <= self.servers[0].started or not all(server.listening for server in self.servers)
        return any((status.is_busy, awaits_main, status.ending, is_restarting))

    @property
    def _is_interrupted(self) -> bool:
        """Whether the run has work left because its last worker was stopped or died before its script ended."""
        status = self._status
        own = {worker.number: worker for worker in self.workers}
        if status.is_done or status.last_left in status.finished | status.ended_guests:
            return False
        last = status.last_left
        if last is not None and (own[last].was_stopped if last in own else status.invites):
            return True
        return not any(worker.has_ended_itself or worker.number in status.finished for worker in self.workers)

    def _has_lost_work(self, worker: ProcessRecord) -> bool:
        """Return whether a ``worker`` that has ended normally must run again, because the server has lost its work.

        That is so if it had ended its loop before the first server was restarted from a snapshot. Its process may have
        ended later, but has delivered no gradient to the restarted server.
        """
        n = worker.number
        status = self._status
        idle = status.steps.get(n, 0) == self._resumed_steps.get(n, 0)
        return (
            worker.has_ended_itself and worker.started < self.servers[0].started and idle and n not in status.finished
        )

    def _while_closing(self, now: float) -> None:
        """After a complete run, stop the other servers and the workers that never joined, and wait for the scripts."""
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
        """Begin to end the run with this outcome. The workers are asked to stop now, and the servers after them."""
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
        """Schedule the restart of the dead process ``p``, or give it up."""
        over = self.phase is Phase.CLOSING
        is_status_due = self._status.made <= p.ended and now < p.ended + STATUS_WAIT
        if is_status_due and not (p.is_server or over):
            return  # the next status shows whether the worker had left the run
        if not p.is_server and p.number in self._status.finished:
            self._abandon(p, f"{p.name} {p.outcome} after it had left the run: it is not started again:{p.output}")
        elif over:
            self._abandon(p, f"{p.name} {p.outcome} when the run was over:{p.output}")
        elif why := self._count_exit(p):
            self._give_up(p, now, why)
        else:
            p.restart_at = p.ended + p.back_off()
            p.state = ProcessState.WAITING
            self._report(f"{p.name} {p.outcome}: starting it again in {p.pause:g} s (see {p.log})")

    def _count_exit(self, p: ProcessRecord) -> str:
        """Count the death of ``p`` against the limits. Returns why it must not be restarted; empty if it may be."""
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
        """Stop restarting ``p``. The run fails if it is a server, or the main worker of shared steps."""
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
        """Mark ``p`` as ended for good, add it to `failed` if it counts as failed, and show ``text`` to the user."""
        p.state = ProcessState.ENDED
        if p.code > 0 or (p.number in self._status.finished and not p.terminated):  # also if a signal has ended it
            self.failed.append(p.name)
        self._report(text)

    def _enforce(self, p: ProcessRecord, now: float) -> None:
        """Kill a process that has not stopped by its deadline. If it has already been killed, stop waiting for it."""
        if not p.killed:
            self._report(f"{p.name} has not ended {p.grace:g} s after it was asked to: it is killed")
            self._kill(p, now)
        else:
            self._report(f"{p.name} cannot be killed: it is left behind")
            p.state = ProcessState.ENDED

    # effects

    def _start(self, p: ProcessRecord, now: float) -> None:
        """Start the process, and note its joins and steps so far, to tell later what the new process has done."""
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
        """Kill the process, and set a deadline for its end."""
        p.killed = True
        p.deadline = now + self.grace
        self._effects.append(Kill(p.name))

    def _report(self, text: str) -> None:
        """Show ``text`` to the user."""
        self._effects.append(Notify(text))

    def _take_effects(self) -> list[Effect]:
        """Return the effects that have been queued, and empty the queue."""
        effects = self._effects
        self._effects = []
        return effects
