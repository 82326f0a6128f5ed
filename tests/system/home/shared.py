"""Schedules with shared steps, whose oracle is sharp. Whatever happens to any PC or to the host, the weights, buffers and
logs equal those of the script alone, to rounding. Only a takeover may lack a checkpoint.
The terminal must then say so, and each example must still be in the model exactly as often as alone.

If helpers work ahead, the weights differ. Each example still counts once, at the weights of its step or at their estimate.
In half of the schedules, claims and their answers also get lost or come late."""

import math
import tempfile
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from random import Random
from unittest import mock

import torch
from torch import nn

import offbeat as ob
from offbeat._base.switches import Wish
from offbeat.host.recovery import NONE_COPIED
from offbeat.runtime.protocol.accounts.jobs import AuditResult
from offbeat.runtime.protocol.wire.frames import ExtendJob, Frame, JobClaim
from offbeat.shared_steps.script.auditing import AuditProbe
from tests.support.world import ByteLink, Link, World

from . import oracle
from .schedule import Schedule, playing
from .script import Diary, Machine, ReadingAhead

OF_GUESTS = "cut", "restart", "error", "refusal", "bad card", "pause", "freeze", "leave for good"
OF_FIRST = "pause", "resume", "cut", "restart", "error", "freeze", "host crash", "power cut", "takeover"


@dataclass(frozen=True)
class SharedTraits:
    epochs: int = 2
    examples: int = 156  # in minibatches of 4, so that an epoch's last step is short
    accumulate: int = 4
    read_ahead: int = 0
    scaler: bool = False
    clamps: bool = False  # its weights after each step
    evaluates: bool = False  # in a pass of its own after each epoch
    momentum: float | None = 0.1  # of batch norm
    dtype: torch.dtype = torch.float64
    is_ahead: bool = False
    is_coarse: bool = False  # whether audits are as tolerant as on GPUs
    is_exact: bool = False  # whether it is launched with --exact, instead of flags for sharing and lockstep

    def used(self, steps: int) -> int:
        """The examples in the first ``steps``."""
        size = 4 * self.accumulate
        epochs, rest = divmod(max(0, steps), math.ceil(self.examples / size))
        return epochs * self.examples + rest * size

    @classmethod
    def drawn(cls, rng: Random) -> SharedTraits:
        epochs = rng.choice([1, 2, 4])
        scaler, clamps, evaluates = (rng.random() < 0.3 for _ in range(3))
        loading = 4 * (132 // epochs + 1), rng.choice([2, 4, 4, 8]), rng.choice([0, 9])
        return cls(epochs, *loading, scaler, clamps, evaluates, rng.choice([0.1, None]))


@dataclass
class SharedDiary(Diary):
    """Its ``gradients`` are the workers that have computed each micro-batch."""

    logs: dict[int, tuple[float, ...]] = field(default_factory=dict)  # by step: the main worker's loss, norm and rate
    finals: dict[int, dict] = field(default_factory=dict)  # the model with which each worker has ended
    states: dict[int, int] = field(default_factory=dict)  # the parameters with a state in each one's optimizer then
    lags: dict[int, tuple[int, int]] = field(
        default_factory=dict
    )  # by step: its micro-batches with a lag, and stray ones


class Net(nn.Module):
    def __init__(self, traits: SharedTraits) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Linear(3, 8, bias=False), nn.BatchNorm1d(8, momentum=traits.momentum), nn.Tanh())
        self.head, self.rare, self.unused = (nn.Linear(8, 1) for _ in range(3))
        self.uses = nn.Parameter(torch.zeros(traits.examples))  # each use of an example adds 1 to its weight
        for k, p in enumerate(self.learning()):
            p.data = torch.randn(p.shape, generator=torch.Generator().manual_seed(k)) / 2

    def learning(self) -> list[nn.Parameter]:
        return [p for p in self.parameters() if p is not self.uses]

    def forward(self, examples):
        x = (examples[:, None] * torch.tensor([1.0, 2.3, 0.7])).sin().to(self.uses.dtype)
        head = self.rare if examples[0] % 7 == 0 else self.head
        return (tokens(examples) * (head(self.body(x))[:, 0] - x.prod(1)).square()).sum()


def tokens(examples):
    return 1 + examples % 5


class SharedScript:
    def __init__(self, traits, diary, machine, method, rendezvous=None):
        self.traits, self.diary, self.machine = traits, diary, machine
        torch.manual_seed(0)
        self.model = model = Net(traits).to(traits.dtype)
        self.optimizer = torch.optim.AdamW(model.learning(), 0.02, weight_decay=0.1)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda step: 1 / (1 + step / 20))
        self.scaler = torch.amp.GradScaler("cpu", 4.0, growth_interval=3, enabled=traits.scaler)
        optimizers = [self.optimizer, torch.optim.SGD([model.uses], 1.0)]
        options = {"optimizer": optimizers, "scheduler": self.scheduler, "watchdog": False}
        self.replica = ob.Replica(model, method, rendezvous=rendezvous, **options)
        self.replica.share_steps(self.scaler)

    def run(self) -> None:
        traits, replica = self.traits, self.replica
        loader = ReadingAhead(list(range(traits.examples)), 4, shuffle=True)
        loader.ahead = traits.read_ahead
        for epoch in replica.epochs(traits.epochs):
            self.model.train()
            for step in replica.shard(loader, accumulate=traits.accumulate):
                self._step(step)
            self.diary.sums.append((replica.id, epoch, replica.reduce("seen")))
            if traits.evaluates:
                self.model.eval()
                with torch.no_grad():
                    for _ in replica.shard(range(6)):
                        self.machine.compute()
        replica.finish()
        self.diary.finals[replica.id] = self.model.state_dict()
        self.diary.states[replica.id] = len(self.optimizer.state)

    def _step(self, micro_batches) -> None:
        model, machine, replica = self.model, self.machine, self.replica
        count = sum(tokens(examples).sum() for examples in micro_batches.all)
        for examples in micro_batches:
            self.diary.gradients.append(replica.id)
            machine.compute()
            fault, machine.fault = machine.fault, "nan" if machine.fault == "nan" else ""
            if fault == "error":
                raise RuntimeError("the script fails")
            factor = 1.0 if replica.main else {"garbage": 1e9, "nan": torch.nan}.get(fault, 1.0)
            loss = factor * model(examples) / count
            self.scaler.scale(loss - model.uses[examples].sum()).backward()
            micro_batches.record(loss=loss, used=model.uses.detach().sum(), seen=int(examples.sum()))
        self.scaler.unscale_(replica)
        norm, rate = nn.utils.clip_grad_norm_(model.learning(), 0.5), self.optimizer.param_groups[0]["lr"]
        if replica.main:
            self.diary.logs[replica.passes.position] = micro_batches.total("loss"), float(norm), rate
            self.diary.lags[replica.passes.position] = self._lags(micro_batches.part.received["used"])
        self.scaler.step(replica, micro_batches.total("loss"))
        self.scaler.update()
        self.scheduler.step()
        if self.traits.clamps:
            model.body[0].weight.data.clamp_(-0.4, 0.4)

    def _lags(self, counts: list[float]) -> tuple[int, int]:
        """How many of the helpers' micro-batches were early, and how many at stray weights. These have ``counts`` of
        examples."""
        true, last, before = (self.traits.used(self.replica.passes.position - k) for k in (1, 2, 3))
        others = [count for count in counts if count != true]
        early = sum(math.isclose(count, last + 0.9 * (last - before), abs_tol=1e-2) for count in others)
        return early, len(others) - early


def drawn(seed: int) -> Schedule:
    rng = Random(f"{seed}, shared")
    paces = (1.0, *(rng.choice([0.5, 1.0, 1.0, 2.0]) for _ in range(rng.choice([1, 2, 3]))))
    events = [(rng.choice(OF_GUESTS), rng.randrange(1, len(paces))) for _ in range(rng.choice([0, 1, 2, 4, 6]))]
    for kind in rng.choices(OF_FIRST, k=rng.choice([0, 1, 1, 2, 4])):
        events.append((kind, int(kind == "takeover")))
    return Schedule(
        replace(SharedTraits.drawn(rng), is_exact=seed % 3 == 1),
        tuple(sorted((rng.randrange(140), *event) for event in events)),
        paces,
        joins=tuple(rng.choice([0, 0, rng.randrange(120)]) for _ in paces[1:]),
        loading=rng.choice([0.0, 10.0]),
        in_blocks=rng.random() < 0.15,
        seed=seed,
        loses_claims=rng.random() < 0.5,
    )


def _wish(schedule: Schedule) -> Wish:
    if not schedule.traits.is_ahead:
        return "never"
    return "auto" if schedule.seed % 3 == 2 else "always"


def drawn_ahead(seed: int) -> Schedule:
    """`drawn`, with helpers that work ahead wherever the script lets them."""
    schedule = drawn(seed)
    traits = replace(schedule.traits, is_ahead=True, is_exact=False, is_coarse=seed % 5 < 3, clamps=seed % 8 == 7)
    return replace(schedule, traits=traits)


@cache
def alone(traits: SharedTraits) -> SharedDiary:
    with tempfile.TemporaryDirectory() as folder:
        SharedScript(traits, diary := SharedDiary(), Machine("alone", Path(folder)), ob.Automatic()).run()
    return diary


def _with_own_generator(world: World, suspend=World.suspend) -> None:
    """Each process has its own random numbers, which decide the order of its data."""
    state = torch.get_rng_state()
    suspend(world)
    torch.set_rng_state(state)


def _sending_badly(rng: Random, send):
    """A ``send`` that loses some claims and answers, and lets others come up to three micro-batches late."""

    def badly(link: Link, frame: Frame, payload=None) -> None:
        world, chance = link.process.world, rng.random() if isinstance(frame, JobClaim | ExtendJob) else 1.0
        if chance > 0.15:
            send(link, frame, payload)
        elif chance > 0.1:  # behind a full queue, which holds up all that follows
            link.last_arrival = max(link.last_arrival, world.now + 3 * rng.random())
            send(link, frame, payload)
        elif chance > 0.05 and link.process.name == "host":  # later frames overtake it
            world.at(world.now + 3 * rng.random(), send, link, frame, payload)

    return badly


def play(schedule: Schedule, log=None) -> list[str]:
    """Play a schedule. Returns how its outcome differs from that of the script alone."""

    def finding(probe: AuditProbe, finding=AuditProbe.finding) -> AuditResult:
        return finding(probe)._replace(is_coarse=schedule.traits.is_coarse or schedule.traits.dtype.itemsize < 4)

    link = ByteLink if schedule.in_blocks else Link
    with (
        playing(schedule, log) as played,
        mock.patch.object(World, "suspend", _with_own_generator),
        mock.patch.object(AuditProbe, "finding", finding),
        mock.patch.object(
            link, "send", _sending_badly(Random(schedule.seed), link.send) if schedule.loses_claims else link.send
        ),
    ):
        home = played.home
        home.script, home.diary, home.share_steps = SharedScript, SharedDiary(), "always"
        home.ahead = _wish(schedule)
        if schedule.traits.is_exact:
            home.config, home.share_steps, home.ahead = replace(home.config, is_exact=True), "auto", None
        if not played.run():
            return [f"the run has not ended after {played.world.now:.0f} s: {home.lines[-2:]}"]
        if not (path := home.launcher.pc.folder / "run/model.pt").exists():
            return [f"there is no model: {home.launcher.supervisor.why}", *oracle.errors(home)]
        is_spoiled = any(event[1] in ("refusal", "bad card") for event in schedule.events)
        if is_spoiled and any("so they are undone" in text for text in home.terminal):
            home.setbacks.intervals = torch.inf  # a finding goes back by audits, and not by seconds
        is_exact = not any(NONE_COPIED in text for text in home.terminal)
        found = [*oracle.errors(home), *_differences(schedule, home.diary, torch.load(path), is_exact)]
        found += [line for line in home.lines if line.startswith("refused") and "number" not in line][:1]
        found += [line[:200] for line in home.lines if line.startswith("the host failed")]
        return found + [f"the owner had to resume the run {played.resumes} times"] * (played.resumes > 0)


def _differences(schedule: Schedule, diary: SharedDiary, model: dict, is_exact: bool):
    right = alone(schedule.traits)
    tolerance = {torch.float64: 1e-9, torch.float32: 1e-4, torch.bfloat16: 0.03}[schedule.traits.dtype]
    is_ahead = schedule.traits.is_ahead and any(early for early, _ in diary.lags.values())
    if schedule.traits.is_ahead and (strays := [step for step, (_, stray) in diary.lags.items() if stray]):
        yield f"the steps {strays} have gradients of other weights than theirs or their estimate"
    if _wish(schedule) == "always" and not (is_ahead or schedule.traits.clamps or schedule.events):
        yield "no helper has worked ahead"
    for name in model if is_exact and not is_ahead else ["uses"]:
        if not (distance := float((model[name] - right.finals[0][name]).abs().max())) <= tolerance:
            yield f"{name} of model.pt is off by {distance:.2g}"
    for step, figures in right.logs.items() if is_exact and not is_ahead else ():
        if not torch.allclose(
            torch.tensor(diary.logs.get(step, torch.nan)), torch.tensor(figures), 1e-6, 10 * tolerance
        ):
            yield f"the log of step {step} is {diary.logs.get(step)}, and {figures} alone"
            break
    for worker, final in diary.finals.items() if is_exact else ():
        if not all(torch.equal(final[name], model[name]) for name, _ in Net(schedule.traits).named_parameters()):
            yield f"worker {worker} has ended with other weights than model.pt"
    if any(states for worker, states in diary.states.items() if worker):
        yield "a helper's optimizer has a state"
    if not schedule.events and not any(schedule.joins) and set(schedule.paces) == {1.0}:
        if not schedule.loses_claims and diary.gradients.count(0) > 0.6 * len(right.gradients):
            yield f"the main worker has computed {diary.gradients.count(0)} of {len(right.gradients)} micro-batches"
        yield from (f"a sum is {total}" for _, k, total in diary.sums if total != right.sums[k][2])
