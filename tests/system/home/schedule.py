"""A `Schedule`: a script's traits, the PCs, and events at certain points of the run's progress, in any order."""

import contextlib
import logging
import tempfile
import warnings
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from unittest import mock

import torch

import offbeat as ob
from offbeat._base.log import WORKER
from offbeat.launcher.events import Paused
from offbeat.methods.added_moves import messages
from offbeat.methods.added_moves.fleet import Fleet
from offbeat.runtime.protocol.config import RunConfig
from tests.support.world import World
from tests.system.disaster.schedule import small_blocks

from . import oracle
from .pcs import GRACE, PC, TIMEOUT, Home, Logged
from .script import MARKS, Diary, Script, Traits

METHODS = {
    "automatic": ob.Automatic(),
    "short rounds": ob.AddedMoves(seconds=2.0, bits=32, overlap=True),
    "gradients": ob.ASGD(),
}
PEERS = {"all-reduce": ob.AllReduce(), "slowmo": ob.SlowMo(period=3), "gossip": ob.PullGossip()}
OF_PEERS = "cut", "restart", "error", "pause", "leave for good", "host crash", "resume", "power cut"
EVENTS = (
    "cut", "restart", "error", "memory", "refusal", "bad card", "stand by", "pause", "pause to the end", "leave for good",
    "rollback", "host crash", "resume", "power cut", "takeover",
)  # fmt: skip
OF_DEFAULT_METHOD = "stand by", "rollback", "takeover", "memory"
"""Only there a guest's copy is exact, and the script's optimizer takes the steps."""


@dataclass(frozen=True)
class Schedule:
    traits: Traits
    events: tuple[tuple[int, str, int], ...] = ()  # each: after how many gradients, what, and at which PC
    paces: tuple[float, ...] = (0.3, 0.3)
    joins: tuple[int, ...] = (0,)  # after how many gradients each guest joins
    method: str = "automatic"
    loading: float = 0.0  # seconds for which the first PC's script loads, so that guests are ready first
    begun: int = 0  # epochs in a checkpoint that only the first PC has
    leftovers: bool = False  # whether guests have a late checkpoint of another experiment
    in_blocks: bool = False
    snapshots: float = 10.0  # seconds between two
    seed: int = 0
    loses_claims: bool = False  # whether some claims of shared steps and their answers are lost, or come late

    @classmethod
    def drawn(cls, seed: int) -> Schedule:
        rng = Random(seed)
        traits, method = Traits.drawn(rng), rng.choice([*METHODS, "automatic"])
        if method == "gradients":  # its model belongs to the server
            traits = Traits(**vars(traits) | {"ema": False})
        paces = (0.3, *(0.3 * rng.choice([0.7, 1, 1, 2, 5]) for _ in range(rng.choice([1, 1, 2]))))
        kinds = [kind for kind in EVENTS if method != "gradients" or kind not in OF_DEFAULT_METHOD]
        count = rng.choice([0, 1, 1, 2, 2, 3, 4, 6])
        events = sorted((rng.randrange(135), rng.choice(kinds), rng.randrange(len(paces))) for _ in range(count))
        joins = tuple(rng.choice([0, 0, rng.randrange(120)]) for _ in paces[1:])
        has_files = traits.checkpoints and traits.epochs > 1
        begun, leftovers = has_files * rng.choice([0, 0, 1]), has_files and rng.random() < 0.4
        others = rng.choice([0.0, 10.0]), begun, leftovers, rng.random() < 0.1, rng.choice([5.0, 10.0, 600.0])
        traits = replace(traits, saving=rng.choice([0, 0, 60]))
        return cls(traits, tuple(events), paces, joins, method, *others, seed)

    @classmethod
    def drawn_for_peers(cls, seed: int) -> Schedule:
        """A schedule without a server. Its script has momentum, and keeps no files or other weights of its own."""
        rng, usual = Random(f"{seed}, peers"), cls.drawn(seed)
        traits = replace(usual.traits, momentum=0.5, every=False, ema=False, checkpoints=False)
        events = tuple((at, rng.choice(OF_PEERS), pc) for at, _, pc in usual.events)
        method = rng.choice([*PEERS, "all-reduce"])
        return replace(usual, traits=traits, events=events, method=method, begun=0, leftovers=False)


class Play:
    """One schedule as it happens."""

    def __init__(self, schedule: Schedule, folder: Path, log=None) -> None:
        self.schedule, self.rng = schedule, Random(f"{schedule.seed}, play")
        self.world = World(schedule.seed, as_bytes=schedule.in_blocks)
        self.world.latency = 0.1
        config = RunConfig(
            (METHODS | PEERS)[schedule.method],
            timeout=TIMEOUT,
            beat=3.0,
            every=schedule.snapshots,
            has_invitation=True,
            has_launcher=True,
        )
        self.home = Home(self.world, schedule.seed, folder, schedule.traits, config, schedule.paces, log)
        joins = [(gradients, "join", number) for number, gradients in enumerate(schedule.joins, 1)]
        self._due = sorted([*joins, *schedule.events], key=lambda event: event[0])
        self._is_busy = False  # whether the owner is in the middle of something, such as a reboot
        self._spares_until = 0.0
        self.resumes = 0  # that the terminal has asked for

    def run(self) -> bool:
        """Returns whether the run has ended."""
        home, schedule, first = self.home, self.schedule, self.home.pcs[0]
        if schedule.begun:
            Script(schedule.traits, home.diary, self._alone(first), ob.Automatic(), stop_after=schedule.begun).run()
            home.start = home.diary.files.pop().marks
        for pc in home.pcs[1:] if schedule.leftovers else ():
            earlier = Diary(gradients=[None] * (MARKS - schedule.traits.steps))
            Script(
                schedule.traits, earlier, self._alone(pc), ob.Automatic(), stop_after=schedule.traits.epochs - 1
            ).run()
        first.loading, self._before = schedule.loading, len(home.diary.gradients)
        home.launch(first)
        self._look()
        chosen = Fleet.chosen
        with mock.patch.object(Fleet, "chosen", lambda fleet: self._chosen(fleet, chosen)):
            return self.world.run(lambda: home.is_over, 1500.0, 400_000)

    def _alone(self, pc: PC):
        return type(pc.machine)(pc.name, pc.folder)

    def _chosen(self, fleet: Fleet, usual) -> list[int]:
        """For a while after "stand by", plans take only the workers that they need."""
        if self.world.now > self._spares_until:
            return usual(fleet)
        return [place for place, each in fleet.candidates.items() if each.is_needed] or [*fleet.candidates][:1]

    def _look(self) -> None:
        """The owner looks at the run, several times a second."""
        home = self.home
        home.note_presence()
        while self._due and not self._is_busy and self._due[0][0] <= len(home.diary.gradients) - self._before:
            _, kind, number = self._due.pop(0)
            home.note(f"== {kind} (pc {number})")
            getattr(self, f"_{kind.replace(' ', '_')}")(home.pcs[number])
        if home.launcher.has_ended and not self._is_busy:
            if self.resumes < 2 and oracle.asks_for_resume(home):
                self.resumes += 1
                home.terminal[:] = [text for text in home.terminal if not oracle.RESUME.search(text)]
                home.launch(home.launcher.pc, resume=True)
            else:
                home.is_over = True
        self._later(0.25, self._look)

    def _later(self, seconds: float, action, *args) -> None:
        self.world.at(self.world.now + seconds, action, *args)

    def _launch_later(self, seconds: float, pc: PC) -> None:
        def launch() -> None:
            if not self.home.launcher.has_ended:
                self._later(1.0, launch)
                return
            self._is_busy, pc.is_paused = False, False
            self.home.launch(pc, resume=True)
            for guest in self.home.guests:
                if guest.process is not None:
                    self.home.join(guest)

        self._is_busy = True
        self._later(seconds, launch)

    # events

    def _join(self, pc: PC) -> None:
        self.home.join(pc)

    def _cut(self, pc: PC) -> None:
        for link in pc.process.links if pc.is_running else ():
            if not link.closed:
                link.cut()

    def _restart(self, pc: PC) -> None:
        pc.kill()

    def _freeze(self, pc: PC) -> None:
        if pc.is_running:
            pc.process.pause(self.rng.uniform(1.0, 2 * TIMEOUT))

    def _error(self, pc: PC) -> None:
        pc.machine.fault = pc.machine.fault or "error"

    def _memory(self, pc: PC) -> None:
        pc.machine.fault = pc.machine.fault or ("" if self.schedule.traits.scaler else "memory")

    def _refusal(self, pc: PC) -> None:
        pc.machine.fault = pc.machine.fault or "garbage"

    def _bad_card(self, pc: PC) -> None:
        if pc in self.home.guests and not any(other.machine.fault == "nan" for other in self.home.pcs):
            pc.machine.fault = "nan"

    def _stand_by(self, pc: PC) -> None:
        self._spares_until = self.world.now + self.rng.choice([10.0, 1000.0])

    def _pause(self, pc: PC, seconds: float | None = None) -> None:
        self._set_paused(pc, True)
        self._later(seconds or self.rng.uniform(5.0, 30.0), self._set_paused, pc, False)

    def _pause_to_the_end(self, pc: PC) -> None:
        self._pause(pc, 300.0)

    def _set_paused(self, pc: PC, is_paused: bool) -> None:
        pc.is_paused = is_paused
        if pc is self.home.launcher.pc:
            self.home.launcher.tell(Paused(is_paused))
        elif is_paused:
            pc.ask_to_stop()
        elif pc.process is not None:
            self.home.join(pc)

    def _leave_for_good(self, pc: PC) -> None:
        if pc in self.home.guests:
            pc.is_gone = True
            pc.kill()

    def _rollback(self, pc: PC) -> None:
        if self.home.host is not None:
            self.home.host.state.run.request_rollback("the loss has leapt")

    def _host_crash(self, pc: PC) -> None:
        self.home.launcher.server.kill()

    def _resume(self, pc: PC) -> None:
        self.home.launcher.interrupt()
        self._launch_later(self.rng.uniform(1.0, 20.0), self.home.launcher.pc)

    def _power_cut(self, pc: PC) -> None:
        self.home.launcher.kill()
        self._launch_later(self.rng.uniform(1.0, 20.0), self.home.launcher.pc)

    def _takeover(self, pc: PC) -> None:
        """The first PC dies for good. Its guests leave, one continues from its copy, and the others join that one."""
        home = self.home
        if pc not in home.guests or not pc.has_copy or pc.machine.fault == "nan" or home.launcher.has_ended:
            return
        home.launcher.kill()
        home.launcher.pc.is_gone = True
        home.setbacks.intervals = 2  # the newest checkpoint may be on its way
        home.setbacks.excuse_after(pc.followed)
        for guest in home.guests:
            guest.is_paused = True
            self._later(3.0, guest.ask_to_stop)
            self._later(4.0 + GRACE, setattr, guest, "is_paused", guest is pc)
        self._launch_later(5.0 + GRACE, pc)


@contextlib.contextmanager
def playing(schedule: Schedule, log=None):
    """A `Play` that has not begun, in a folder of its own. No mark is too small for a message, since none is compressed."""
    memory = "/dev/shm" if Path("/dev/shm").is_dir() else None
    with contextlib.ExitStack() as stack:
        play = Play(schedule, Path(stack.enter_context(tempfile.TemporaryDirectory(dir=memory))), log)
        stack.enter_context(mock.patch.object(messages, "SMALLEST", MARKS + 1))
        stack.enter_context(
            mock.patch.multiple(WORKER, handlers=[Logged(play.home.note)], propagate=False, level=logging.INFO)
        )
        stack.enter_context(warnings.catch_warnings(action="ignore"))
        stack.enter_context(small_blocks(128) if schedule.in_blocks else contextlib.nullcontext())
        stack.callback(lambda: play.home.launcher and play.home.launcher.close())
        stack.callback(play.world.close)
        torch.manual_seed(0)
        yield play


def play(schedule: Schedule, log=None) -> list[str]:
    """Play a schedule. Returns how its outcome differs from that of the script alone."""
    with playing(schedule, log) as played:
        if not played.run():
            return [f"the run has not ended after {played.world.now:.0f} s: {played.home.lines[-2:]}"]
        is_disturbed = bool(schedule.events) or schedule.leftovers
        if schedule.method in PEERS:
            return oracle.differences_of_peers(played.home, is_disturbed)
        return oracle.differences(played.home, is_disturbed, played.resumes)
