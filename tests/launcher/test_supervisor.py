"""The decisions of a launcher for each event. The processes and the clock are simulated."""

import signal
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from offbeat._base.last_words import LastWords, Status
from offbeat.launcher.events import (
    Dismissed,
    Effect,
    Event,
    Exited,
    Kill,
    Listening,
    Notify,
    Paused,
    ServerStatus,
    Signalled,
    Start,
    Terminate,
)
from offbeat.launcher.records import HEALTHY, PAUSE
from offbeat.launcher.supervisor import (
    END_PATIENCE,
    GUEST_END_PATIENCE,
    SERVER_GRACE,
    START_TIMEOUT,
    Phase,
    RunOutcome,
    Supervisor,
)
from offbeat.runtime.protocol.accounts.lifecycle import End
from offbeat.runtime.shutdown import GRACE, INCOMPLETE

KILLED = -signal.SIGKILL
TYPO = ("Traceback (most recent call last):", '  File "train.py", line 3, in <module>', "TypeError: no such thing")
DISK = (
    "Traceback (most recent call last):",
    '  File "train.py", line 9, in <module>',
    "RuntimeError: disk 7 at 0x7f3a",
)
REFUSAL = ("the traceback of a command that has started the script",)
OWN_SUM = ("RunRefused: the run is refused: its sum is wrong",)
NO_HOST = ("LinkLost: the host does not answer",)
WORDS = {
    TYPO: LastWords(Status.WRONG_PROGRAM),
    REFUSAL: LastWords(Status.REFUSED, "change this"),
    OWN_SUM: LastWords(Status.RUN_REFUSED, "the run is refused: its sum is wrong"),
    NO_HOST: LastWords(Status.CUT_OFF),
}
"""What the scripts with these outputs leave for their launcher."""


@dataclass
class FakeRun:
    """A run whose processes are simulated. Calling it passes an event to the launcher, after a given number of seconds."""

    servers: int = 1
    workers: int = 2
    restarts: int = 10
    is_guest: bool = False
    is_trainer: bool = False
    may_be_unported: bool = False
    has_others: bool = False  # whether workers of other machines are joined
    now: float = 1000.0
    running: set[str] = field(default_factory=set)
    effects: list[Effect] = field(default_factory=list)
    more: dict[str, Any] = field(default_factory=dict)  # further fields of the server's status

    def __post_init__(self) -> None:
        self.machine = Supervisor(
            self.servers,
            self.workers,
            self.restarts,
            is_guest=self.is_guest,
            is_trainer=self.is_trainer,
            may_be_unported=self.may_be_unported,
        )
        self.incarnations = dict.fromkeys(range(self.workers), 0)
        self.steps = dict.fromkeys(range(self.workers), 0)
        self.finished: set[int] = set()
        self._perform(self.machine.begin(self.now))

    @classmethod
    def with_joined_workers(cls, **fields: int) -> FakeRun:
        """A run whose workers have all joined."""
        run = cls(**fields)
        for k in range(run.servers):
            run(Listening(f"server {k}"))
        for i in range(run.workers):
            run.join(i)
        return run

    def __call__(self, event: Event | None = None, after: float = 0.0) -> None:
        self.now += after
        self._perform(self.machine.handle(event, self.now))

    def exit(self, name: str, code: int = 0, lines: tuple[str, ...] = (), after: float = 0.0) -> None:
        """End a process. Then the server sends its next status."""
        self.running.discard(name)
        self(Exited(name, code, lines, WORDS.get(lines, LastWords())), after)
        if "server 0" in self.running:
            self.send_status()

    def send_status(self) -> None:
        self.now += 0.001
        counts = dict(self.incarnations), dict(self.steps), frozenset(self.finished)
        self(ServerStatus(self.now, *counts, is_busy=self.has_others, has_guests=self.has_others, **self.more))

    def join(self, i: int, steps: int = 0) -> None:
        """Let worker ``i`` join and take a given number of steps."""
        self.incarnations[i] += 1
        self.send_status()
        self.steps[i] += steps
        self.send_status()

    def wait(self, seconds: float) -> None:
        expect_end = self.now + seconds
        while self.now < expect_end and not self.machine.ended:
            self(after=min(0.25, expect_end - self.now))

    def exit_terminated(self) -> None:
        """End all processes that the launcher has terminated."""
        for effect in list(self.effects):
            if isinstance(effect, Terminate) and effect.name in self.running:
                self.exit(effect.name)

    def messages(self) -> str:
        return "\n".join(effect.text for effect in self.effects if isinstance(effect, Notify))

    def start_count(self, name: str) -> int:
        return self.effects.count(Start(name))

    def _perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Start):
                assert effect.name not in self.running, f"{effect.name} is started while it runs"
                self.running.add(effect.name)
            elif isinstance(effect, Terminate | Kill):
                assert effect.name in self.running, f"{effect} is for a process that does not run"
        self.effects.extend(effects)


def expect_end(run: FakeRun, ending: RunOutcome, seconds: float = 60.0) -> None:
    """Let all terminated processes end, and check that the run ends with ``ending``."""
    stop = run.now + seconds
    while run.now < stop and not run.machine.ended:
        run.exit_terminated()
        run(after=0.25)
    assert run.machine.ended
    assert run.running == set()
    assert run.machine.ending is ending, run.messages()


# scripts that do not join


def test_a_script_that_does_not_join_is_told_what_it_lacks_once_and_again_at_its_end() -> None:
    run = FakeRun()
    run(Listening("server 0"))
    run.wait(40)
    assert not run.messages()
    run.wait(100)
    assert run.messages().count("no script has joined the run after 45 s") == 1
    assert all(
        cure in run.messages() for cure in ("ob.Replica", "--trainer", "Accelerator", "docs/recipes/programs.md")
    )
    for name in "worker 0", "worker 1":
        run.exit(name)
    expect_end(run, RunOutcome.OVER)
    assert run.machine.why.startswith("the scripts have ended without joining the run. A program joins by")


@pytest.mark.parametrize("joins", [True, False])
def test_a_script_that_may_be_unported_gets_more_workers_when_it_has_joined_or_may_wait_for_them(joins) -> None:
    run = FakeRun(workers=3, may_be_unported=True)
    run(Listening("server 0"))
    run.wait(200)
    assert run.running == {"server 0", "worker 0"}
    run.join(0) if joins else run.wait(101)
    assert run.running == {"server 0", "worker 0", "worker 1", "worker 2"}


@pytest.mark.parametrize(("code", "lines", "ending"), [(1, OWN_SUM, RunOutcome.FAILED), (0, (), RunOutcome.OVER)])
def test_a_script_that_turns_out_to_be_unported_has_run_only_once(code, lines, ending) -> None:
    run = FakeRun(may_be_unported=True)
    run(Listening("server 0"))
    run.exit("worker 0", code, lines)
    expect_end(run, ending)
    assert run.machine.why
    assert run.start_count("worker 1") == 0


def test_a_guest_whose_script_ends_without_joining_is_told_so_while_the_host_trains() -> None:
    run = FakeRun(workers=1, is_guest=True, has_others=True)
    run(Listening("server 0"))
    run.exit("worker 0")
    run.wait(2 * END_PATIENCE)
    run.send_status()
    expect_end(run, RunOutcome.FAILED)
    assert "without joining" in run.machine.why


def test_a_worker_that_is_restarted_slowly_is_not_taken_for_one_that_cannot_join() -> None:
    run = FakeRun.with_joined_workers(workers=1)
    run.exit("worker 0", KILLED)
    run.wait(100)
    assert "no script has joined" not in run.messages()


# restarts


def test_workers_start_when_all_servers_listen() -> None:
    run = FakeRun(servers=2)
    assert run.running == {"server 0", "server 1"}
    run(Listening("server 1"), after=5)
    assert run.running == {"server 0", "server 1"}
    run(Listening("server 0"), after=5)
    assert run.running == {"server 0", "server 1", "worker 0", "worker 1"}


def test_restarts_are_limited_for_each_worker_and_hour() -> None:
    """Fifty crashes in two days are allowed. After the eleventh one within minutes, only this worker is given up."""
    run = FakeRun.with_joined_workers()
    for _ in range(50):
        run.exit("worker 1", KILLED, after=3600)
        run.wait(20)
        run.join(1, steps=5)
    assert run.start_count("worker 1") == 51
    run.wait(3600)
    for _ in range(11):
        run.exit("worker 1", KILLED, after=5)
        run.wait(20)
    assert run.start_count("worker 1") == 61
    assert run.running == {"server 0", "worker 0"}
    assert (
        "10 restarts an hour are allowed (--restarts): it is not restarted, and the run continues with 1 other"
        in run.messages()
    )
    run.exit("worker 0", after=4000)
    expect_end(run, RunOutcome.OVER)
    assert run.machine.failed == []  # the machine has failed, not the script


def test_used_restarts_become_available_evenly_over_the_hour() -> None:
    """With two restarts an hour, one is available again after half an hour, but not two."""
    run = FakeRun.with_joined_workers(restarts=2)
    for _ in range(2):
        run.exit("worker 1", KILLED, after=1)
        run.wait(20)
    run.exit("worker 1", KILLED, after=1801)
    run.wait(20)
    assert run.start_count("worker 1") == 4
    run.exit("worker 1", KILLED, after=600)
    run.wait(20)
    assert run.start_count("worker 1") == 4


def test_pauses_before_restarts_double_and_are_reset_after_healthy_time() -> None:
    run = FakeRun.with_joined_workers(restarts=100)

    def pause() -> float:
        run.exit("worker 1", KILLED)
        began = run.now
        while "worker 1" not in run.running:
            run(after=0.125)
        return run.now - began

    assert [pause() for _ in range(8)] == [0.25, 0.5, 1, 2, 4, 8, 10, 10]
    run.wait(HEALTHY)
    assert pause() == PAUSE


def test_without_restarts_a_crashed_worker_is_given_up() -> None:
    run = FakeRun.with_joined_workers(restarts=0)
    run.exit("worker 0", KILLED)
    assert "0 restarts an hour are allowed" in run.messages()
    run.exit("worker 1")
    expect_end(run, RunOutcome.OVER)
    assert run.start_count("worker 0") == 1


def test_a_host_whose_script_is_refused_waits_for_no_further_guest() -> None:
    run = FakeRun.with_joined_workers(workers=1, has_others=True)
    run.more["invites"], run.incarnations[1] = True, 1
    run.exit("worker 0", 1, REFUSAL)
    run.has_others, run.more["last_left"] = False, 1
    run.send_status()
    expect_end(run, RunOutcome.FAILED)


@pytest.mark.parametrize(("output", "starts"), [(REFUSAL, 1), (TYPO, 2)])
def test_a_script_that_offbeat_refuses_is_not_restarted_even_after_steps(output: tuple[str, ...], starts: int) -> None:
    run = FakeRun.with_joined_workers()
    run.join(1, steps=3)
    run.exit("worker 1", 1, output, after=900)
    run.wait(1)
    assert run.start_count("worker 1") == starts
    for text in "because offbeat has refused what its script does", "change this":
        assert (text in run.messages()) == (starts == 1)


@pytest.mark.parametrize(("output", "starts"), [(DISK, 3), (NO_HOST, 4)], ids=["any error", "its host is away"])
def test_a_command_that_fails_before_it_joins_is_given_up_however_slowly_it_starts(output, starts: int) -> None:
    run = FakeRun()
    run(Listening("server 0"))
    for _ in range(3):
        run.exit("worker 1", 1, output, after=400)
        run.wait(11)
    assert run.start_count("worker 1") == starts


def test_under_the_flag_for_trainers_the_hint_says_that_none_has_begun() -> None:
    run = FakeRun(workers=1, is_trainer=True)
    run(Listening("server 0"))
    run.wait(200)
    assert not run.messages()
    run.wait(110)
    run.exit("worker 0")
    expect_end(run, RunOutcome.OVER)
    for text in run.messages(), run.machine.why:
        assert "No Trainer of transformers has begun to train" in text
        assert "by the flag" not in text


def test_helpers_do_not_wait_for_a_main_worker_that_is_not_restarted() -> None:
    run = FakeRun.with_joined_workers(restarts=0, more={"has_helpers": True})
    run.join(0, steps=1)
    run.exit("worker 0", 1, DISK)
    assert Terminate("worker 1") in run.effects
    assert "the run continues" not in run.messages()
    assert "continue with --resume" in run.machine.why


def test_a_program_error_before_the_first_step_gets_two_attempts() -> None:
    """However late it comes. The terminal shows the end of the traceback, not only a path."""
    run = FakeRun.with_joined_workers()
    run.join(0, steps=1)
    for _ in range(2):
        run.exit("worker 1", 1, TYPO, after=900)
        run.wait(1)
        run.join(1)
    assert run.start_count("worker 1") == 2
    assert "ended with status 1 2 times in the same way before its first step: it is not restarted" in run.messages()
    assert "TypeError: no such thing" in run.messages()
    run.exit("worker 0")
    expect_end(run, RunOutcome.OVER)
    assert run.machine.failed == ["worker 1"]


def test_a_program_error_after_a_step_counts_as_a_crash() -> None:
    run = FakeRun.with_joined_workers()
    for _ in range(4):
        run.join(1, steps=1)
        run.exit("worker 1", 1, TYPO, after=900)
        run.wait(11)
    assert run.start_count("worker 1") == 5


def test_another_early_error_gets_three_attempts() -> None:
    """Its text does not matter. A later error of a worker that has joined may be the machine's fault."""
    run = FakeRun.with_joined_workers()
    for n in range(3):
        run.exit("worker 1", 1, (*DISK[:-1], f"RuntimeError: disk {n} at 0x7f3{n}"), after=5)
        run.wait(2)
    assert run.start_count("worker 1") == 3
    later = FakeRun.with_joined_workers()
    for _ in range(4):
        later.exit("worker 1", 1, DISK, after=400)
        later.wait(11)
        later.steps[0] += 100
        later.join(1)
    assert later.start_count("worker 1") == 5


def test_errors_with_different_statuses_are_not_the_same() -> None:
    run = FakeRun.with_joined_workers()
    for code in (1, 2, 3, 1):
        run.exit("worker 1", code, DISK, after=1)
        run.wait(11)
    assert run.start_count("worker 1") == 5


def test_a_run_without_workers_left_ends_with_its_model() -> None:
    """The server is terminated, not killed, so it can write the model."""
    run = FakeRun.with_joined_workers()
    for i in (0, 1):
        for _ in range(2):
            run.exit(f"worker {i}", 1, TYPO, after=1)
            run.wait(1)
    assert run.effects[-1] == Terminate("server 0")
    expect_end(run, RunOutcome.FAILED)
    assert run.machine.why == "no worker is left"
    assert run.machine.whole
    assert run.machine.failed == ["worker 0", "worker 1"]
    assert Kill("server 0") not in run.effects


# the normal end


def test_a_run_that_is_over_waits_for_running_scripts() -> None:
    run = FakeRun.with_joined_workers()
    run.finished = {0, 1}
    run.send_status()
    run.exit("worker 0")
    run.exit("server 0")
    run.wait(500)
    assert "some scripts are still running (worker 1): waiting for them" in run.messages()
    assert Terminate("worker 1") not in run.effects
    run.exit("worker 1")
    expect_end(run, RunOutcome.OVER)


def test_a_worker_that_restarts_after_the_end_of_the_run_is_terminated() -> None:
    """The server to which it would connect has ended."""
    run = FakeRun.with_joined_workers()
    run.exit("worker 1", KILLED)
    run.wait(1)
    run.exit("server 0")
    assert run.effects[-1] == Terminate("worker 1")
    run.exit("worker 1", -signal.SIGTERM)
    run.exit("worker 0")
    expect_end(run, RunOutcome.OVER)
    assert run.machine.failed == []


@pytest.mark.parametrize(("code", "outcome"), [(1, "ended with status 1"), (KILLED, "was killed by SIGKILL")])
def test_a_worker_that_fails_after_leaving_the_run_is_not_restarted(code: int, outcome: str) -> None:
    """The run and its model are complete. Only the rest of the script has failed."""
    run = FakeRun.with_joined_workers(workers=1)
    run.finished = {0}
    run.running.discard("worker 0")
    run(Exited("worker 0", code, DISK))
    assert run.start_count("worker 0") == 1
    run.send_status()  # this status arrives after the failure
    run.exit("server 0")
    expect_end(run, RunOutcome.OVER)
    assert run.start_count("worker 0") == 1
    assert f"worker 0 {outcome} after it had left the run: it is not started again" in run.messages()
    assert "RuntimeError: disk 7" in run.messages()
    assert run.machine.failed == ["worker 0"]
    assert run.machine.whole


def test_a_worker_that_fails_as_the_server_ends_is_not_restarted() -> None:
    """The last status of the server may be older than the failure."""
    run = FakeRun.with_joined_workers(workers=1)
    run.running.discard("worker 0")
    run(Exited("worker 0", 1, DISK))
    run.exit("server 0", after=0.1)
    expect_end(run, RunOutcome.OVER)
    assert run.machine.failed == ["worker 0"]
    assert run.start_count("worker 0") == 1


def test_a_crashed_worker_is_restarted_without_a_status_of_the_server() -> None:
    run = FakeRun.with_joined_workers()
    run.running.discard("worker 1")
    run(Exited("worker 1", KILLED))
    run.wait(15)
    assert "worker 1" in run.running


def test_the_launcher_waits_for_a_server_that_writes_the_model() -> None:
    """Even if this takes long, as on a full disk. The server ends by itself, and its exit status counts."""
    run = FakeRun.with_joined_workers()
    run.finished = {0, 1}
    run.exit("worker 0")
    run.exit("worker 1")
    run(ServerStatus(run.now, dict(run.incarnations), dict(run.steps), frozenset(run.finished), "writing the model"))
    run.wait(100)
    assert Terminate("server 0") not in run.effects
    run.exit("server 0")
    expect_end(run, RunOutcome.OVER)
    assert "all workers have ended" not in run.messages()


def test_a_run_is_over_when_all_workers_have_exited_without_an_error() -> None:
    """If the scripts have left their loops early, the server does not end by itself, so the launcher terminates it."""
    run = FakeRun.with_joined_workers()
    run.exit("worker 0")
    run.exit("worker 1")
    assert Terminate("server 0") not in run.effects
    run.wait(END_PATIENCE + 1)
    assert run.effects[-1] == Terminate("server 0")
    expect_end(run, RunOutcome.OVER)
    assert "all workers have ended" in run.messages()
    assert run.machine.failed == []


def test_a_resumed_run_that_is_over_starts_no_worker() -> None:
    run = FakeRun()
    run(Listening("server 0", over=True))
    run.exit("server 0")
    expect_end(run, RunOutcome.OVER)
    assert run.start_count("worker 0") == 0


def test_several_servers_end_together() -> None:
    run = FakeRun.with_joined_workers(servers=3)
    run.exit("server 0")
    assert {Terminate("server 1"), Terminate("server 2")} <= set(run.effects)
    for name in ("worker 0", "worker 1"):
        run.exit(name)
    expect_end(run, RunOutcome.OVER)


# servers


def test_a_crashed_server_is_restarted_even_if_all_workers_have_ended() -> None:
    """It resumes from its snapshot, and then ends by itself."""
    run = FakeRun.with_joined_workers()
    run.exit("server 0", KILLED)
    run.exit("worker 0")
    run.exit("worker 1")
    run.wait(20)
    assert run.start_count("server 0") == 2
    assert Terminate("server 0") not in run.effects
    run(Listening("server 0"))
    run.exit("server 0")
    expect_end(run, RunOutcome.OVER)
    assert run.machine.whole


@pytest.mark.parametrize("late", [False, True])
def test_workers_are_started_again_if_a_restarted_server_has_lost_their_work(late: bool) -> None:
    """Otherwise the model of its last snapshot would pass for that of the whole run.

    ``late``: worker 1 has ended its loop, but its process ends only after the restart.
    """
    run = FakeRun.with_joined_workers()
    run.steps = {0: 50, 1: 50}
    run.exit("worker 0")
    if not late:
        run.exit("worker 1")
    run.exit("server 0", KILLED)
    run.wait(5)
    run(Listening("server 0"))
    run.wait(END_PATIENCE + 1)
    assert run.start_count("worker 0") == 1  # the first status may show that the server writes the model
    run.steps = {0: 40, 1: 40}
    run.send_status()
    if late:
        run.exit("worker 1")
    run.wait(END_PATIENCE + 1)
    assert run.running == {"server 0", "worker 0", "worker 1"}
    assert "server 0 was restarted, and the run is not over: starting worker 0, worker 1 again" in run.messages()
    run.exit("worker 0")
    run.exit("worker 1")
    expect_end(run, RunOutcome.OVER)
    assert run.start_count("worker 0") == 2


def test_a_worker_that_trains_on_after_the_restart_of_a_server_may_leave_its_loop_early() -> None:
    run = FakeRun.with_joined_workers(workers=1)
    run.exit("server 0", KILLED)
    run.wait(5)
    run(Listening("server 0"))
    run.send_status()
    run.join(0, steps=9)
    run.exit("worker 0")
    expect_end(run, RunOutcome.OVER)
    assert run.start_count("worker 0") == 1


def test_a_server_without_restarts_left_ends_the_run() -> None:
    run = FakeRun.with_joined_workers(restarts=3)
    for _ in range(4):
        run.exit("server 0", KILLED, after=1)
        run.wait(5)
    assert {Terminate("worker 0"), Terminate("worker 1")} <= set(run.effects)
    expect_end(run, RunOutcome.FAILED)
    assert "3 restarts an hour" in run.machine.why
    assert not run.machine.whole


def test_a_server_that_fails_to_start_is_not_restarted() -> None:
    run = FakeRun()
    run.exit("server 0", 2, ("offbeat: runs/x is in use by another offbeat server, process 7",))
    expect_end(run, RunOutcome.FAILED)
    assert run.machine.why.startswith("server 0 did not start:")
    assert "in use by another" in run.machine.why
    assert run.start_count("server 0") == 1


def test_a_server_whose_scripts_have_ended_early_is_not_restarted() -> None:
    run = FakeRun.with_joined_workers(workers=1)
    run.exit("worker 0")
    run.exit("server 0", INCOMPLETE)
    expect_end(run, RunOutcome.FAILED)
    assert "because the scripts have ended early" in run.machine.why
    assert run.machine.whole  # it has written its files, which the launcher must not deny
    assert run.start_count("server 0") == 1


def test_a_server_that_never_listens_ends_the_run() -> None:
    run = FakeRun()
    run.wait(START_TIMEOUT + 1)
    expect_end(run, RunOutcome.FAILED)
    assert "server 0 is not listening after 120 s" in run.machine.why


# signals


def test_a_signal_ends_the_workers_first_and_then_the_server() -> None:
    """A worker that does not leave is killed after the grace period."""
    run = FakeRun.with_joined_workers()
    run(Signalled(signal.SIGINT))
    assert run.effects[-2:] == [Terminate("worker 0"), Terminate("worker 1")]
    assert "SIGINT: workers have 10 s to finish their steps and leave" in run.messages()
    run.exit("worker 0")
    run.wait(GRACE - 1)
    assert Terminate("server 0") not in run.effects
    run.wait(1.5)
    assert Kill("worker 1") in run.effects
    assert "worker 1 has not ended 10 s after it was asked to: it is killed" in run.messages()
    run.exit("worker 1", KILLED)
    assert run.effects[-1] == Terminate("server 0")
    run.wait(SERVER_GRACE / 2)
    assert not run.machine.ended
    run.exit("server 0")
    expect_end(run, RunOutcome.STOPPED)
    assert run.machine.whole


def test_a_server_that_does_not_end_is_killed() -> None:
    run = FakeRun.with_joined_workers(workers=1)
    run(Signalled(signal.SIGTERM))
    run.exit("worker 0")
    run.wait(SERVER_GRACE + 1)
    assert run.effects[-1] == Kill("server 0")
    run.exit("server 0", KILLED)
    expect_end(run, RunOutcome.STOPPED)
    assert not run.machine.whole


def test_nothing_is_started_after_a_signal() -> None:
    """Neither a worker that waits for its restart, nor one that crashes now, nor the workers of a new server."""
    run = FakeRun.with_joined_workers(workers=3)
    run.exit("worker 2", KILLED)
    run(Signalled(signal.SIGTERM))
    run.exit("worker 1", KILLED)
    run.wait(5)
    assert run.running == {"server 0", "worker 0"}
    expect_end(run, RunOutcome.STOPPED)
    early = FakeRun()
    early(Signalled(signal.SIGTERM))
    early(Listening("server 0"))
    expect_end(early, RunOutcome.STOPPED)
    assert early.start_count("worker 0") == 0


@pytest.mark.parametrize("when", ["at once", "while the server writes", "while scripts go on"])
def test_a_second_signal_kills_everything(when: str) -> None:
    run = FakeRun.with_joined_workers()
    if when == "while scripts go on":
        run.exit("server 0")
    run(Signalled(signal.SIGINT))
    if when == "while the server writes":
        run.exit("worker 0")
        run.exit("worker 1")
    left = set(run.running)
    run(Signalled(signal.SIGINT), after=1)
    assert {effect.name for effect in run.effects if isinstance(effect, Kill)} == left
    for name in left:
        run.exit(name, KILLED)
    expect_end(run, RunOutcome.STOPPED)


def test_a_process_that_cannot_be_killed_is_reported() -> None:
    run = FakeRun.with_joined_workers(workers=1)
    run(Signalled(signal.SIGINT))
    run(Signalled(signal.SIGINT))
    run.exit("server 0", KILLED)
    run.wait(GRACE + 1)
    assert run.machine.ended
    assert "worker 0 cannot be killed: it is left behind" in run.messages()


@settings(max_examples=200, deadline=None)
@given(st.data())
def test_every_run_ends(data: st.DataObject) -> None:
    """After random events. No process is started while it runs or after a signal, and two signals end all processes."""
    servers, workers = data.draw(st.integers(1, 2)), data.draw(st.integers(1, 3))
    run = FakeRun(servers=servers, workers=workers, restarts=data.draw(st.integers(0, 3)))
    for _ in range(data.draw(st.integers(0, 40))):
        action = data.draw(st.sampled_from(["wait", "listen", "join", "exit", "finish", "signal"]))
        if action == "wait":
            run.wait(data.draw(st.sampled_from([0.25, 3.0, 50.0])))
        elif action == "listen":
            k = data.draw(st.integers(0, servers - 1))
            if f"server {k}" in run.running:
                run(Listening(f"server {k}"))
        elif action == "join":
            run.join(data.draw(st.integers(0, workers - 1)), data.draw(st.integers(0, 2)))
        elif action == "finish":
            run.finished.add(data.draw(st.integers(0, workers - 1)))
        elif action == "exit" and run.running:
            name = data.draw(st.sampled_from(sorted(run.running)))
            run.exit(name, data.draw(st.sampled_from([0, 1, KILLED])), data.draw(st.sampled_from([(), TYPO, DISK])))
        elif action == "signal":
            run(Signalled(signal.SIGTERM))
        for name in sorted(run.running & {effect.name for effect in run.effects if isinstance(effect, Kill)}):
            run.exit(name, KILLED)
        assert not (run.machine.ended and run.running)
    stopped = run.machine.phase in (Phase.STOPPING, Phase.KILLING)
    starts = sum(isinstance(effect, Start) for effect in run.effects)
    run(Signalled(signal.SIGTERM))
    run(Signalled(signal.SIGTERM))
    for name in sorted(run.running):
        assert Kill(name) in run.effects
        run.exit(name, KILLED)
    run.wait(1)
    assert run.machine.ended
    assert run.machine.ending is RunOutcome.STOPPED or stopped or run.running == set()
    assert starts == sum(isinstance(effect, Start) for effect in run.effects)


# runs with an invitation


@pytest.mark.parametrize("code", [0, 1])
def test_a_host_whose_own_workers_have_ended_stays_as_long_as_guests_train(code: int) -> None:
    run = FakeRun.with_joined_workers(workers=1, restarts=0, has_others=True)
    run.exit("worker 0", code)
    run.wait(10 * END_PATIENCE)
    assert run.machine.phase is Phase.RUNNING
    run.has_others = False
    run.send_status()
    run.wait(2 * END_PATIENCE)
    assert (run.machine.phase, run.machine.ending) == (Phase.STOPPING, RunOutcome.FAILED if code else RunOutcome.OVER)


def test_a_server_that_sends_the_model_to_guests_is_not_killed() -> None:
    run = FakeRun.with_joined_workers(workers=1)
    run.exit("worker 0")
    run.wait(2 * END_PATIENCE)
    run.has_others = True
    for _ in range(3):
        run.send_status()
        run.wait(SERVER_GRACE / 2)
    assert (Terminate("server 0") in run.effects, Kill("server 0") in run.effects) == (True, False)
    run.wait(SERVER_GRACE)
    assert Kill("server 0") in run.effects


def test_a_guest_whose_workers_are_done_waits_for_the_end_of_the_run_but_not_for_ever() -> None:
    run = FakeRun.with_joined_workers(workers=1, is_guest=True)
    run.exit("worker 0")
    run.wait(GUEST_END_PATIENCE / 2)
    assert run.machine.phase is Phase.RUNNING
    run.wait(GUEST_END_PATIENCE)
    assert (run.machine.ending, "the host does not end the run" in run.machine.why) == (RunOutcome.FAILED, True)


def test_a_guest_ends_when_its_workers_are_given_up_or_it_is_dismissed() -> None:
    run = FakeRun.with_joined_workers(workers=1, restarts=0, is_guest=True, has_others=True)
    run.exit("worker 0", 1)
    assert run.machine.why == "no worker is left on this machine"
    run = FakeRun.with_joined_workers(is_guest=True)
    run(Dismissed("another script"))
    assert (run.machine.why, Terminate("worker 1") in run.effects) == ("another script", True)


# a run whose work is not done


def stop_worker(run: FakeRun, worker: int) -> None:
    """Let a worker leave as after a SIGTERM that is not the launcher's."""
    run.more |= {"stopped": run.more.get("stopped", frozenset()) | {worker}, "last_left": worker}
    run.exit(f"worker {worker}")


@pytest.mark.parametrize(
    ("first_is_stopped", "is_done", "ending"),
    [(True, False, RunOutcome.FAILED), (False, False, RunOutcome.FAILED), (True, True, RunOutcome.OVER)],
)
def test_a_run_whose_last_worker_is_stopped_fails_unless_its_work_is_done(
    first_is_stopped: bool, is_done: bool, ending: RunOutcome
) -> None:
    run = FakeRun.with_joined_workers()
    stop_worker(run, 0) if first_is_stopped else run.exit("worker 0")
    run.more["is_done"] = is_done
    stop_worker(run, 1)
    expect_end(run, ending)
    assert ("before the run was complete" in run.machine.why) == (not is_done)


@pytest.mark.parametrize("is_guest", [False, True])
@pytest.mark.parametrize("seconds", [0, 3600], ids=["while they leave", "after an hour"])
def test_paused_workers_are_started_again_when_the_pause_is_over(is_guest: bool, seconds: float) -> None:
    run = FakeRun.with_joined_workers(restarts=0, is_guest=is_guest)
    for starts in 1, 2:
        run(Paused(True))
        assert run.effects.count(Terminate("worker 1")) == starts
        if seconds:
            run.exit_terminated()
            run.wait(seconds)
        assert run.start_count("worker 1") == starts
        run(Paused(False))
        if not seconds:
            run.exit("worker 0")
            run.exit("worker 1")
        assert (run.start_count("worker 1"), run.machine.phase) == (starts + 1, Phase.RUNNING)


@pytest.mark.parametrize("how", ["paused", "stopped"])
def test_worker_0_runs_once_more_if_it_is_away_when_the_others_have_finished(how: str) -> None:
    run = FakeRun.with_joined_workers(workers=1, has_others=True)
    if how == "paused":
        run(Paused(True))
        run.exit_terminated()
    else:
        stop_worker(run, 0)
    run.wait(60)
    assert run.start_count("worker 0") == 1
    run.more["end"] = End.AWAITS_MAIN
    for _ in range(3):
        run.send_status()
        run.wait(1)
    assert (run.start_count("worker 0"), run.effects.count(Terminate("worker 0"))) == (2, how == "paused")
    assert run.messages().count("worker 0 runs once more") == 1


def test_a_run_fails_if_others_wait_for_a_worker_0_that_has_ended() -> None:
    run = FakeRun(more={"end": End.AWAITS_START})
    run(Listening("server 0"))
    run.exit("worker 0")
    expect_end(run, RunOutcome.FAILED)
    assert "the run begins where the script of worker 0 says" in run.machine.why


def test_a_run_can_end_while_this_machine_is_paused() -> None:
    run = FakeRun.with_joined_workers(is_guest=True)
    run(Paused(True))
    run.exit_terminated()
    run.exit("server 0")
    assert (run.machine.ended, run.machine.ending, run.machine.failed) == (True, RunOutcome.OVER, [])


def test_a_script_that_ends_by_itself_after_another_was_stopped_ends_the_run() -> None:
    run = FakeRun.with_joined_workers()
    stop_worker(run, 0)
    run.more["last_left"] = 1
    run.exit("worker 1")
    expect_end(run, RunOutcome.OVER)


@pytest.mark.parametrize("own", ["is stopped", "ends", "fails"])
def test_a_run_with_an_invitation_waits_when_its_last_guest_leaves_and_ends_with_its_script(own: str) -> None:
    run = FakeRun.with_joined_workers(workers=1, restarts=0, has_others=True)
    run.more["invites"], run.incarnations[1] = True, 1
    stop_worker(run, 0) if own == "is stopped" else run.exit("worker 0", int(own == "fails"), DISK)
    for _ in range(2):
        run.has_others = True
        run.send_status()
        run.has_others, run.more["last_left"] = False, 1
        run.send_status()
        run.wait(1000)
        assert run.machine.phase is Phase.RUNNING
    assert run.messages().count("it waits for a machine to join") == 2
    run.more["ended_guests"] = frozenset({1})
    run.send_status()
    expect_end(run, RunOutcome.OVER)


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_guest_tells_whether_its_scripts_have_ended_by_themselves(is_stopped: bool) -> None:
    run = FakeRun.with_joined_workers(workers=1, is_guest=True)
    assert not run.machine.have_scripts_ended
    stop_worker(run, 0) if is_stopped else run.exit("worker 0")
    assert run.machine.have_scripts_ended != is_stopped


def test_a_worker_that_was_sent_away_is_not_started_again() -> None:
    run = FakeRun.with_joined_workers()
    run.more["sent_away"] = frozenset({1})
    run.exit("worker 1", 1, DISK)
    run.wait(100)
    assert run.start_count("worker 1") == 1
    assert "after the host had sent it away" in run.messages()


@pytest.mark.parametrize(
    ("code", "lines", "progress", "starts"), [(1, DISK, 0, 3), (KILLED, (), 0, 3), (1, DISK, 1, 9), (75, (), 0, 9)]
)
def test_a_run_stops_after_three_failures_at_one_step_however_long_a_cycle_is(
    code: int, lines: tuple[str, ...], progress: int, starts: int
) -> None:
    run = FakeRun.with_joined_workers()
    run.more["has_helpers"] = True
    for cycle in range(8):
        if "worker 0" in run.running:
            run.steps[0] = 0  # it has gone back
            run.join(0)
            run.steps[0] = 30 + progress * cycle
            run.send_status()
            run.exit("worker 0", code, lines, after=400.0)
            run(after=20.0)
    assert run.effects.count(Start("worker 0")) == starts
    assert (run.machine.ending is RunOutcome.FAILED) == (starts == 3)
    assert any("3 times after step 30" in getattr(each, "text", "") for each in run.effects) == (starts == 3)


@pytest.mark.parametrize(("saves", "starts"), [(False, 6), (True, 9)])
def test_a_run_stops_if_its_main_worker_dies_again_and_again_before_a_new_checkpoint(saves: bool, starts: int) -> None:
    run = FakeRun.with_joined_workers()
    for cycle in range(8):
        if "worker 0" in run.running:
            run.more.update(has_helpers=True, checkpoint=f"1-{cycle if saves else 0:012d}")
            run.steps[0] = 0
            run.join(0)
            run.steps[0] = 30 + cycle
            run.send_status()
            run.exit("worker 0", KILLED, (), after=480.0)
            run(after=20.0)
    assert run.effects.count(Start("worker 0")) == starts
    assert any("6 times without writing a new checkpoint" in getattr(each, "text", "") for each in run.effects) != saves


@pytest.mark.parametrize("first", [0, 1])
def test_a_refused_run_stops_at_once_and_says_why_once(first: int) -> None:
    run = FakeRun.with_joined_workers()
    run.effects.clear()
    run.exit(f"worker {first}", 1, OWN_SUM)
    assert run.effects == [Terminate(f"worker {1 - first}")]
    run.exit(f"worker {1 - first}", 1, OWN_SUM)
    run.exit_terminated()
    assert run.machine.ended
    assert (run.machine.is_refused, run.machine.why) == (True, "the run is refused: its sum is wrong")
    assert not [effect for effect in run.effects if isinstance(effect, Notify | Start)]
