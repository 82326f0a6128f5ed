"""`AddedMoves`: the settings of the method of whole steps, and the handlers through which engines run it.

The handlers delegate to the states in `worker` and `server`. `with_plans` makes the variant for the replay of a real
run, which follows the plans in the trace instead of making its own.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, field, fields
from typing import Any

import torch
from torch import Tensor

from ...core.clocked import Action, Ahead, Applied, ClockedMethod, Costs, Extent, Standby
from ...core.descent import SGD, Rule, Tempo, count
from ...core.method import Descending, Local
from ...core.values import require, require_kind
from .fleet import most_workers
from .messages import (
    DENSE,
    TERNARY,
    ServerUpdate,
    UnpackedServerUpdate,
    UnpackedWorkerUpdate,
    WorkerUpdate,
    finest_within,
    header_of,
    last_codec,
    prices,
    size_of,
)
from .plan import Pinned
from .server import ClockedServerState, Member
from .timetable import RoundPlan, Situation, Timetable
from .worker import ClockedWorkerState

LARGE = 5_000_000
"""From this number of parameters on, even a compressed exchange may take long, so workers train during their first
one."""


@dataclass(frozen=True)
class AddedMoves(ClockedMethod):
    """Local steps in timed rounds whose updates are added, not averaged. It adapts itself to the machines and the link.

    It chooses the length of a round, the compression, the gain and the workers that take part from measurements. It
    combines the block momentum of Chen and Huo (ICASSP 2016) with a gain like that of AdaScale (Johnson et al.,
    arXiv:2007.05105). `Automatic` is this method. With one worker it takes exactly the steps of its rule, bit for bit.
    We have checked neither against its paper's text. We know block momentum from the code of CNTK and fairseq.
    Differences from the paper: AdaScale lowers its gain whenever gradients agree, which they also do on a long slope.
    Here the gain falls only if the workers' updates change in the same way from round to round, which means that the
    run oscillates, and the longer a run stays calm, the more of that it tolerates. If the learning rate is at the edge
    of stability, the workers lower it. A large gain comes from the server's momentum, because in steep directions each
    worker has already reached the minimum. A long run whose first updates agree gets a warm-up. An update that is far
    larger than usual is not added to a high momentum. If the script edits its weights, such an update is averaged
    instead of added, since the other workers may have made the same edit. A round does not wait for a worker whose
    steps or link are too slow: that worker's update counts in the round in which it arrives. Whatever compression drops
    from a worker's update stays in the worker's model, and whatever it drops from the server's update stays at the
    server, until a later round. So does whatever weights in half precision are too coarse to hold.
    Weight decay is part of the inner rule. Evaluation uses the server's model. Schedules count the gradients of all
    workers. A worker that leaves sends its round, and then what compression has held back: exactly if it is alone or
    that takes little time, else with the small error that docs/guide/whole-steps.md gives. The server adds its own
    residual when the last one has left. A worker that crashes loses its steps of the round, and its residual.
    """

    in_place = passes_gradient = True
    rule: Rule = SGD(0.05, momentum=0.9, nesterov=True)
    """The descent rule (optimizer), with the settings that you would use on a single machine."""
    _: KW_ONLY
    seconds: float | None = None
    """Length of a round in seconds, above 0; None: chosen from the measured times of steps and exchanges."""
    bits: float | None = None
    """Maximum bits per parameter in a message, at least 0.31: 32 is uncompressed, 5 and 2 are quantized, and 1 or less
    is sparse. None: chosen from the speeds of the link and of the processors. Messages that flush have more."""
    overlap: bool | None = None
    """Whether workers keep training while their messages are in transit; None: they do if that is faster."""
    scale: float = 1.0
    """A factor for the rule's learning rate, above 0. An automatic run lowers it after an alarm of the watchdog."""
    use_all: bool = False
    """Whether every worker takes part, also one that is expected to slow the run down. Otherwise that one stands by."""

    def __post_init__(self) -> None:
        require_kind(self, "rule", Rule, "SGD(0.05)")
        require(self, "seconds", self.seconds is None or 0 < self.seconds < math.inf, "must be above 0, or None")
        require(self, "bits", self.bits is None or 0.31 <= self.bits < math.inf, "must be at least 0.31, or None")
        require(self, "overlap", self.overlap in (None, False, True), "must be True, False or None")
        require(self, "use_all", self.use_all in (False, True), "must be True or False")
        require(self, "scale", 0 < self.scale < math.inf, "must be a finite number above 0")

    def packed(self, size: int) -> int:
        return size_of(TERNARY, size)

    # a worker's steps

    def init(self, start: ServerUpdate) -> ClockedWorkerState:
        return ClockedWorkerState.first(self.rule, start)

    def params(self, w: ClockedWorkerState) -> Tensor:
        return w.x

    def tempo(self, w: ClockedWorkerState) -> Tempo:
        return Tempo(self.scale * w.orders.rate, w.orders.size)

    def action(self, w: ClockedWorkerState) -> Action:
        return w.action()

    def ahead(self, w: ClockedWorkerState) -> Ahead:
        return w.ahead()

    def spent(self, w: ClockedWorkerState, computed: float, waited: float) -> ClockedWorkerState:
        return w.spent(computed, waited)

    def local(self, w: ClockedWorkerState, g: Tensor) -> ClockedWorkerState:
        return w.stepped(self.rule.at_tempo(self.tempo(w)), g)

    def moved(self, w: ClockedWorkerState, x: Tensor, begins: bool) -> ClockedWorkerState:
        return w._replace(x=x).reporting(edits=w.report.edits + 1)

    def hurried(self, w: ClockedWorkerState) -> ClockedWorkerState:
        return w.reporting(is_hurried=True)

    def unshortened(self, w: ClockedWorkerState) -> ClockedWorkerState:
        return w.reporting(keeps_momentum=True)

    # a worker's exchanges

    def is_sent(self, w: ClockedWorkerState) -> bool:
        return w.is_sent

    def push(self, w: ClockedWorkerState) -> WorkerUpdate:
        return w.message()

    def pull(self, w: ClockedWorkerState, reply: ServerUpdate | None) -> ClockedWorkerState:
        return self.pull_after(w, self.push(w), reply)

    def pull_after(self, w: ClockedWorkerState, msg: WorkerUpdate, reply: ServerUpdate | None) -> ClockedWorkerState:
        w = w.after_sending(msg)
        return w if reply is None else self.arrived(w, reply)

    def reply_unpacker(
        self, w: ClockedWorkerState, msg: WorkerUpdate
    ) -> Callable[[ServerUpdate], ServerUpdate | UnpackedServerUpdate]:
        return w.reply_unpacker(msg)

    def arrived(self, w: ClockedWorkerState, reply: ServerUpdate | UnpackedServerUpdate) -> ClockedWorkerState:
        return w.after_reply(self.rule, reply)

    def behind(self, w: ClockedWorkerState) -> list[Tensor]:
        return [w.base, w.mark, w.sent.data]

    def held(self, w: ClockedWorkerState) -> tuple[int, Tensor] | None:
        return (w.orders.version, w.base) if w.has_base else None

    def completed(self, reply: ServerUpdate, x: Tensor) -> ServerUpdate:
        return ServerUpdate.of_model(reply.model(x), reply.orders._replace(is_own=False))

    # a worker flushes, leaves or stands by

    def flushing(self, w: ClockedWorkerState, is_read: bool) -> ClockedWorkerState:
        if not (w.is_sent and w.orders.needs_flush and (is_read or w.orders.is_flush_cheap)):
            return w
        return w._replace(orders=w.orders._replace(codec=DENSE)).reporting(
            is_hurried=True, flushes=True, is_read=is_read
        )

    def is_flushed(self, w: ClockedWorkerState) -> bool:
        return w.is_sent and not w.refinements

    def parting(self, w: ClockedWorkerState) -> ClockedWorkerState:
        orders = w.orders._replace(codec=last_codec(w.orders, w.report, w.refinements))
        return w._replace(orders=orders).reporting(is_hurried=True, is_last=True)

    def may_stand_by(self, w: ClockedWorkerState) -> bool:
        return w.orders.stands_by and not w.report.insists

    def insisting(self, w: ClockedWorkerState, insists: bool) -> ClockedWorkerState:
        return w if insists == w.report.insists else w.reporting(insists=insists)

    def returning(self, w: ClockedWorkerState) -> ClockedWorkerState:
        return w._replace(awaits=False).reporting(is_hurried=True, is_last=False, is_back=True)

    # shared steps

    @property
    def most_bits(self) -> float | None:
        return self.bits

    def detached(self, w: ClockedWorkerState) -> ClockedWorkerState:
        return w.detached()

    def alone(self, w: ClockedWorkerState) -> tuple[Local, Descending]:
        position = count(w.x) + (w.orders.position + w.report.fresh_steps)  # of the rule's schedule
        return Local(self.rule.at_tempo(self.tempo(w))), Descending(w.x, w.rule._replace(step=position))

    def adopted(self, s: ClockedServerState, x: Tensor, steps: int) -> ClockedServerState:
        return s.adopted(x, steps)

    def following(self, w: ClockedWorkerState | Descending, reply: ServerUpdate) -> ClockedWorkerState:
        return ClockedWorkerState.holding(reply, w.rule)

    # the server

    def init_server(self, x: Tensor) -> ClockedServerState:
        known = prices(len(x), x.dtype)
        codec = min(TERNARY if self.bits is None else finest_within(self.bits), len(known) - 1)
        fixed = Pinned(self.seconds, self.overlap, self.bits is not None, self.use_all)
        return ClockedServerState.first(x, Timetable(known, fixed, codec, len(x) >= LARGE, RoundPlan(codec)))

    def master(self, s: ClockedServerState) -> Tensor:
        return s.x

    def admit(self, s: ClockedServerState) -> tuple[ClockedServerState, Member, ServerUpdate]:
        return s.admitted(is_near=False)

    def admit_near(self, s: ClockedServerState) -> tuple[ClockedServerState, Member, ServerUpdate]:
        return s.admitted(is_near=True)

    def admit_inviting(self, s: ClockedServerState) -> tuple[ClockedServerState, Member, ServerUpdate]:
        return s.admitted(is_near=True, expects_guests=True)

    def shortened(self, s: ClockedServerState, reply: ServerUpdate, version: int) -> ServerUpdate:
        return s.log.reply(s.x, s.timetable.version - version if version >= 0 else None, reply.orders)

    def leave(self, s: ClockedServerState, own: Member) -> ClockedServerState:
        return s.without(own)

    def informed(self, s: ClockedServerState, own: Member, costs: Costs) -> ClockedServerState:
        return s._replace(timetable=s.timetable.informed(own.place, costs))

    def probed(self, s: ClockedServerState, own: Member, step: float) -> ClockedServerState:
        return s._replace(timetable=s.timetable.probed(own.place, step))

    def message_unpacker(self, s: ClockedServerState) -> Callable[[WorkerUpdate], WorkerUpdate | UnpackedWorkerUpdate]:
        like = torch.zeros_like(s.x)
        return lambda msg: msg if msg.report.is_model else msg.unpacked(like)

    def extent(self, own: Member, msg: WorkerUpdate | UnpackedWorkerUpdate) -> Extent:
        report = msg.report
        if report.is_model and not own.orders.is_alone:  # `serve` refuses it
            return super().extent(own, msg)
        norm = float(msg.unpacked(own.start).sketch.norm())
        return Extent(norm if norm < math.inf else math.inf, report.steps, report.edits > 0)

    def serve(
        self, s: ClockedServerState, own: Member, msg: WorkerUpdate | UnpackedWorkerUpdate
    ) -> tuple[ClockedServerState, Member, ServerUpdate]:
        s, own = s.served(own, msg)
        return s, own, s.log.reply(s.x, 0, own.orders)  # `refresh` makes the reply that is sent

    def applied(self, own: Member) -> Applied:
        return "part" if own.refinements else "all"

    def due(self, s: ClockedServerState) -> float:
        return s.timetable.due

    def elapse(self, s: ClockedServerState, seconds: float) -> ClockedServerState:
        return s.at(seconds)

    def ready(self, s: ClockedServerState, own: Member, clock: int, slowest: int) -> bool:
        return s.timetable.version >= own.release and not own.is_leaving

    def refresh(self, s: ClockedServerState, own: Member, reply: ServerUpdate) -> tuple[Member, ServerUpdate]:
        return s.reply(own)

    # what the server tells about itself

    def most_workers(self, total: float, position: float) -> int:
        return most_workers(total, position)

    def stands_by(self, s: ClockedServerState, own: Member) -> bool:
        return s.timetable.stands_by(own.place)

    def standby(self, s: ClockedServerState, own: Member) -> Standby | None:
        timetable = s.timetable
        if not timetable.stands_by(own.place):
            return None
        row, codec = timetable.rows[own.place], timetable.round.codec
        steps = [each.pace.step for each in timetable.planned]
        exchange = max(timetable.longest(codec), row.pace.exchange.at(timetable.prices, codec))
        step = 0.0 if row.is_misjudged else row.pace.step
        too_few = round(timetable.total) if len(steps) >= most_workers(timetable.total, s.situation.position) else 0
        return Standby(len(steps), min(steps, default=0.0), step, exchange.seconds, exchange.bottleneck, too_few)

    def round(self, s: ClockedServerState) -> int:
        return s.timetable.version

    def plan(self, s: ClockedServerState) -> dict[str, Any]:
        return s.timetable.round.figures()

    def measure(
        self, s: ClockedServerState, own: Member, msg: WorkerUpdate | UnpackedWorkerUpdate
    ) -> dict[str, Tensor]:
        timetable, report = s.timetable, msg.report
        if own.is_timed and not timetable.rows[own.place].exchange:  # the user need not wait for the next plan
            timetable = timetable.arrived(own.place, s.arrival(own, report))[0].next_round(s.situation)
        planned, longest = timetable.round, timetable.longest(timetable.round.codec)
        figures = {
            "gain": self.scale * s.gain.total,
            "size": planned.size,
            "ordered_size": own.orders.size,
            "momentum": s.gain.momentum,
            "round": planned.seconds,
            "bits": 8 * timetable.prices[planned.codec].bytes / len(s.x),
            "exchange": timetable.rows[own.place].exchange,
            "planned": len(planned.turns),
            "standby": len(planned.standby),
            "throughput": timetable.throughput,
            "worth": planned.speedup,
            "longest_exchange": longest.seconds,
            "bottleneck": longest.bottleneck,
        }
        return dict(zip(figures, header_of(list(figures.values())), strict=True))

    def saved(self, s: ClockedServerState) -> dict[str, Any]:
        return s.saved()

    def restored(self, saved: Mapping[str, Any]) -> ClockedServerState:
        return self.init_server(saved["x"]).restored(saved)


@dataclass(frozen=True)
class _ReplayedTimetable(Timetable):
    """A `Timetable` that takes each round's plan from a trace."""

    recorded: Mapping[int, RoundPlan] = field(default_factory=dict)  # by version

    def decide(self, situation: Situation) -> RoundPlan:
        """Return the recorded plan, or else make one. A round that no reply has announced, such as the one after the
        last worker has left, is in no trace.
        """
        return self.recorded.get(self.version + 1) or super().decide(situation)


@dataclass(frozen=True)
class _Replayed(AddedMoves):
    """`AddedMoves` with recorded ``plans``: the `RoundPlan.figures` of each round, by the round's number."""

    plans: Mapping[int, Mapping[str, Any]] = field(default_factory=dict, repr=False)

    def init_server(self, x: Tensor) -> ClockedServerState:
        s = super().init_server(x)
        recorded = {version: RoundPlan.of(figures) for version, figures in self.plans.items()}
        first = {each.name: getattr(s.timetable, each.name) for each in fields(Timetable)}
        return s._replace(timetable=_ReplayedTimetable(**first, recorded=recorded))


def with_plans(method: AddedMoves, plans: Mapping[int, Mapping[str, Any]]) -> AddedMoves:
    """Return a copy of ``method`` that follows the ``plans`` of a trace, which are given by the number of their
    round."""
    return _Replayed(**{each.name: getattr(method, each.name) for each in fields(AddedMoves)}, plans=plans)
