"""The PCs of a home in the simulated world. One has the real `Host` and `Supervisor`, and the others are its guests."""

import logging
import math
import signal
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random

from offbeat._base.last_words import LastWords
from offbeat.launcher import events as e
from offbeat.launcher.supervisor import RunOutcome, Supervisor
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.host import FromEarlierModel
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.storage.snapshot import OLD_COPY, list_snapshots
from tests.support.runs import TOKEN
from tests.support.setbacks import LONGEST_STEP, SLACK, Setbacks
from tests.support.virtual_runs import HOST, VirtualHost
from tests.support.world import Process, World

from .script import Diary, Machine, Script, Traits, marks_of

TIMEOUT, GRACE, TICK = 12.0, 10.0, 1.0


class Logged(logging.Handler):
    def __init__(self, take) -> None:
        super().__init__()
        self.emit = lambda record: take(record.getMessage())


class PC:
    """A machine with one worker, whose steps take about ``pace`` seconds."""

    def __init__(self, home: Home, number: int, pace: float) -> None:
        self.home, self.number, self.pace, self.name = home, number, pace, f"pc {number}"
        self.folder, self.rng = home.folder / self.name, Random(f"{home.seed}, pc {number}")
        self.folder.mkdir()
        self.machine = Machine(self.name, self.folder, self._compute)
        self.process: Process | None = None
        self.is_paused = self.is_gone = False
        self.absent_at = 0.0  # when it was last seen outside of the run
        self.followed = 0  # the steps of the run until which it has been there for long enough to have a copy
        self.followed_at = 0.0  # when the run was there
        self.loading = 0.0  # seconds for which its script loads, beside a random time

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.alive

    def _compute(self) -> None:
        self.process.sleep(self.pace * self.rng.uniform(0.8, 1.2))

    def start(self, worker: int) -> Process:
        """Start its script."""
        self.process = Process(
            self.home.world, self.name, f"10.0.1.{self.number}", partial(self._run, worker), self.name
        )
        return self.process

    def _run(self, worker: int, process: Process) -> None:
        home, folder = self.home, self.folder / "run"
        loaded = process.now() + self.loading + 3 * self.rng.random()
        if process.wait(process.is_stopped, loaded):
            return
        rendezvous = Rendezvous((f"{HOST}:1",), TOKEN, worker, patience=math.inf, timeout=TIMEOUT, system=process)
        files = {"worker_folder": str(folder / "workers" / "0"), "copy_to": str(folder) if worker else ""}
        rendezvous = replace(rendezvous, share_steps=home.share_steps, ahead=home.ahead)
        self.script = home.script(
            home.traits, home.diary, self.machine, home.config.method, replace(rendezvous, **files)
        )
        self.script.run()

    def ask_to_stop(self) -> None:
        """As a launcher does: a process that has not ended after the grace period is killed."""
        if self.is_running:
            self.process.is_asked_to_stop = True
            self.process.wake()
            self.home.world.at(self.home.world.now + GRACE, self.process.kill)

    def kill(self) -> None:
        if self.is_running:
            self.process.kill()

    @property
    def has_copy(self) -> bool:
        return bool(list_snapshots(self.folder / "run" / "snapshots"))


def words_of(process: Process) -> LastWords:
    return LastWords.of(process.result) if isinstance(process.result, Exception) else LastWords()


def status_of(process: Process) -> int:
    if process.was_killed:
        return -9
    return (process.result.code or 0) if isinstance(process.result, SystemExit) else int(bool(process.result))


class Host(VirtualHost):
    """Tells its home what a rollback gives up."""

    home: Home

    def __init__(self, *args) -> None:
        super().__init__(*args)
        replace_state = self.recovery._replace_state

        def replace_and_tell(config, source):
            if isinstance(source, FromEarlierModel):
                self.home.given_up |= marks_of(self.x()) - marks_of(source.x)
            return replace_state(config, source)

        self.recovery._replace_state = replace_and_tell


class Launcher:
    """``offbeat launch --invite`` at ``pc``: carries out the effects of a `Supervisor`."""

    def __init__(self, home: Home, pc: PC, resume: bool) -> None:
        self.home, self.pc, self.resume = home, pc, resume
        self.supervisor, self.is_alive = Supervisor(1, 1, 10, grace=GRACE), True
        self.server: Process | None = None
        self.host: Host | None = None
        self._shown: set[str] = set()
        self._carry_out(self.supervisor.begin(home.world.now))
        self._tick()

    @property
    def has_ended(self) -> bool:
        return self.supervisor.ended or not self.is_alive

    def tell(self, event) -> None:
        self.home.world.at(self.home.world.now, self._handle, event)

    def _handle(self, event) -> None:
        if not self.has_ended:
            self._carry_out(self.supervisor.handle(event, self.home.world.now))

    def _tick(self) -> None:
        self._handle(None)
        if not self.has_ended:
            self.home.world.at(self.home.world.now + TICK, self._tick)

    def _carry_out(self, effects) -> None:
        for effect in effects:
            if isinstance(effect, e.Notify):
                self.home.show(effect.text)
            elif effect.name == "worker 0" and isinstance(effect, e.Start):
                self._watch(effect.name, self.pc.start(0))
            elif effect.name == "worker 0":
                self.pc.ask_to_stop() if isinstance(effect, e.Terminate) else self.pc.kill()
            elif isinstance(effect, e.Start):
                serve = partial(self._serve, self.server is not None)
                self.server = self._watch(effect.name, Process(self.home.world, "host", HOST, serve, self.pc.name))
            elif isinstance(effect, e.Terminate) and self.server.alive and self.host is not None:
                self.host.finish() if self.supervisor.ending is RunOutcome.OVER else self.host.ask_to_stop()
            else:
                self.server.kill()

    def _watch(self, name: str, process: Process) -> Process:
        process.on_end = lambda: self.tell(
            e.Exited(name, status_of(process), (repr(process.result),), words_of(process))
        )
        return process

    def _serve(self, reopens: bool, process: Process) -> int:
        log = logging.Logger("host")
        log.addHandler(Logged(self.home.note))
        self.close()
        self.host = host = Host(process, self.home.config, self.pc.folder / "run", log, 1)
        host.setbacks = self.home.setbacks
        host.home, self._reported = self.home, (-math.inf, None)
        if reopens or self.resume:
            host.resume(restarted=not reopens)
        self._report(True)
        self.tell(e.Listening("server 0", host.over()))
        process.world.at(process.now(), process.set_alarm)
        is_complete = host.run(self._report)
        self._report(True)
        return int(not is_complete)

    def _report(self, now: bool = False) -> None:
        """As the server's process: once a second, and when a worker has joined or left."""
        host, (last, members), made = self.host, self._reported, self.home.world.now
        if not now and made < last + 1 and members == sorted(host.state.sessions):
            return
        status, self._reported = host.status(), (made, sorted(host.state.sessions))
        machines = [{"first": pc.number, "workers": 1, "present": pc.is_running} for pc in self.home.pcs]
        self.tell(e.ServerStatus.of(status | {"made": made, "machines": machines}))
        for name, _, text in status["notices"]:
            if name not in self._shown:
                self._shown.add(name)
                self.home.show(text)

    def interrupt(self) -> None:
        """Ctrl-C."""
        self.tell(e.Signalled(signal.SIGINT))

    def kill(self) -> None:
        self.is_alive = False
        self.pc.kill()
        self.server.kill()

    def close(self) -> None:
        """Close the files of a host that was killed."""
        if self.host is not None and self.host.archive.trace is not None:
            self.host.archive.trace.pending.clear()
            self.host.archive.trace.close()


class Home:
    """PCs with these ``paces`` that train a script with ``traits``. The first one launches the run."""

    script, share_steps, ahead = Script, "auto", None

    def __init__(
        self, world: World, seed: int, folder: Path, traits: Traits, config: RunConfig, paces, log=None
    ) -> None:
        self.world, self.seed, self.folder, self.traits, self.config, self.log = (
            world,
            seed,
            folder,
            traits,
            config,
            log,
        )
        self.diary = Diary(progress=self.progress)
        self.pcs = [PC(self, number, pace) for number, pace in enumerate(paces)]
        self.launcher: Launcher | None = None
        self.terminal: list[str] = []  # of the host's PC
        self.lines: list[str] = []  # of all logs
        self.given_up: set[int] = set()  # the marks that rollbacks have taken out of the model
        self.start = frozenset[int]()  # the marks of the checkpoint from which the first PC begins
        self.is_over = False
        self.setbacks = Setbacks()

    def note(self, text: str) -> None:
        self.lines.append(text)
        if self.log is not None:
            self.log(f"{self.world.now:8.2f}  {text}")

    def show(self, text: str) -> None:
        self.terminal.append(text)
        self.note(f"TERMINAL {text}")

    @property
    def host(self) -> Host | None:
        """The host, while it has a run."""
        launcher = self.launcher
        is_running = launcher and launcher.host and launcher.server.alive and launcher.host.state.running
        return launcher.host if is_running else None

    @property
    def guests(self) -> list[PC]:
        return [pc for pc in self.pcs if pc is not self.launcher.pc and not pc.is_gone]

    def note_presence(self) -> None:
        """Update `PC.followed`."""
        host, now = self.host, self.world.now
        for pc in self.guests:
            if host is None or (number := pc.number or len(self.pcs)) not in host.state.sessions:
                pc.absent_at = now
            elif number in host.state.leases.roster.standing_by and now < pc.followed_at + OLD_COPY + SLACK:
                continue  # it fetches the model only so often
            elif now > pc.absent_at + LONGEST_STEP:
                pc.followed, pc.followed_at = host.state.gradients, now

    def progress(self) -> int:
        """The steps in the run's model; -1 without a host."""
        return -1 if self.host is None else len(marks_of(self.host.state.mode.model.x()) | self.given_up)

    def launch(self, pc: PC, resume: bool = False) -> None:
        if self.launcher is not None:
            self.launcher.close()
        self.note(f"== {pc.name} launches" + " with --resume" * resume)
        self.launcher = Launcher(self, pc, resume)

    def join(self, pc: PC) -> None:
        """``offbeat join``. A worker that fails is started again, unless the host has sent it away."""
        if not (pc.is_running or pc.is_paused or pc.is_gone or pc is self.launcher.pc or self.is_over):
            self.note(f"== {pc.name} joins")
            process = pc.start(pc.number or len(self.pcs))
            process.on_end = partial(self._after_guest, pc, process)

    def _after_guest(self, pc: PC, process: Process) -> None:
        self.note(f"== {pc.name} has ended: {process.result!r}"[:300])
        if "sent away" in str(process.result):
            pc.is_gone = True
        elif status_of(process) or process.is_asked_to_stop:
            self.world.at(self.world.now + 2.0, self.join, pc)
