"""Added moves: the moves of N workers are added, so that each minibatch moves the model as far as it would alone.

With n the steps of all workers over those of the fastest one, and a gain G from 1 to n:

worker i, for a round:  steps with G^(1/3) times the rate and the momentum beta^n;   sends Delta_i = theta - theta_i
server:                 Delta = sum_i Delta_i / n;   mu = 1 - G^(-2/3);   v <- mu v + Delta;   theta <- theta - Delta - mu v
                        c = the mean cosine between the workers' changes of Delta_i;   G falls from n to 1 as c rises to 1
"""

from __future__ import annotations

import math
from dataclasses import KW_ONLY, dataclass
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from ..core.clocked import Action, Ahead, ClockedMethod
from ..core.compression import CHUNK, Code, Malformed, chunk_of, chunks, decoded, encoded, encoded_size
from ..core.descent import SGD, Rule, Tempo, axpy, count
from ..core.pacing import Pace, Planner, Rung, smoothed
from ..core.values import require, require_kind
from .compressed import Levels
from .sparse_loco import SparseBins
from .ternary import Ternary

CODES: tuple[tuple[Code, float], ...] = (
    (Levels(4), 0.1),
    (Ternary(), 0.5),
    (SparseBins(512), 3.5),
    (SparseBins(128), 10.0),
)
"""The rungs from 1 on, each with its `Rung.delay`. Rung 0 is dense."""
RUNGS = 1 + len(CODES)
LARGE, FIRST_OVERLAP = 5_000_000, 8
"""The first messages are ternary. From so many parameters on they take long on any link, so workers go on,
and expect so many steps until the reply."""
INNER = 1 / 3
"""This power of the gain multiplies the workers' rate. The server's momentum supplies the rest."""
BOLDNESS = 0.3
"""By this share the gain exceeds what the workers' agreement allows, as long as that is small."""
STEADY = 1.0
JUMP = 5.0
"""A move that is so many times as long as usual is an edit by the script, which other workers may have made too."""
SKETCH = 4093
"""The numbers to which a move is folded, to compare it with others. A prime, so that the rows of no matrix line up."""
LOG = 16
"""The most updates that the server keeps for workers that lack them."""
ROWS = 16
"""The roster has room for so many workers, and doubles when it is full."""
ABSENT = 4
"""A worker that is overdue, and has missed so many rounds, is not planned with."""


class Orders(NamedTuple):
    """What the server tells a worker for a round; 0-dim each."""

    version: Tensor  # rounds that are merged
    position: Tensor  # minibatches in them
    stride: Tensor  # minibatches of the run for each step of this worker
    rate: Tensor  # `Tempo.rate`
    size: Tensor  # `Tempo.size`
    seconds: Tensor  # for steps, from the reply to the message
    steps: Tensor  # that are expected in them
    overlap: Tensor  # steps that are expected from the message to its reply; 0: the worker waits
    rung: Tensor  # of the message
    is_alone: Tensor  # whether a dense message is to have the model itself, which no subtraction has rounded


class Effort(NamedTuple):
    """What a worker has done since its last message; 0-dim each."""

    steps: Tensor
    computed: Tensor  # seconds in these steps
    waited: Tensor  # seconds before them
    fresh_steps: Tensor  # since its last reply
    fresh_seconds: Tensor
    edits: Tensor  # by the script
    is_hurried: Tensor  # see `ClockedMethod.hurried`


class Mover(NamedTuple):
    x: Tensor  # local parameters (theta_i) [d]
    rule: Any  # the inner rule's own state
    base: Tensor  # the server's point as last received (theta); after a dense message `mark` [d]
    mark: Tensor  # the point up to which its moves are sent [d]
    has_base: Tensor  # whether `base` is the server's point, 0-dim
    awaits: Tensor  # whether a reply is due, 0-dim
    orders: Orders
    effort: Effort


class Move(NamedTuple):
    """A worker's message. One of its vectors is empty."""

    dense: Tensor  # Delta_i, or theta_i if the worker `is_alone` [d]
    packed: Tensor  # Delta_i in the code of `rung`, uint8
    rung: Tensor  # 0-dim
    is_model: Tensor  # whether ``dense`` is theta_i, 0-dim
    effort: Effort


class Update(NamedTuple):
    """A reply. It has the model, or the n updates that lead to it from the version that the worker holds."""

    x: Tensor  # parameters [d], or nothing [0]
    packed: Tensor  # the updates, one after the other, uint8
    rungs: Tensor  # the code of each [n]
    is_own: Tensor  # whether all that is new is the worker's own message, 0-dim
    orders: Orders


class Member(NamedTuple):
    """What the server keeps for a worker; 0-dim each, except the sketch."""

    row: Tensor  # its place in `Hub.roster`
    orders: Orders  # its last ones
    weight: Tensor  # 1 / n for the move that they lead to; 0: it has not been planned with
    momentum: Tensor  # mu for that move
    replied: Tensor  # when it got them, in seconds of the run
    is_timed: Tensor  # whether that reply had the code of its next message, so that their time is that of one rung
    round: Tensor  # that its last message belongs to
    release: Tensor  # the version from which it gets its reply
    has_base: Tensor  # `Mover.has_base` after that message
    sketch: Tensor  # of its last move, for each step at the script's rate [1, SKETCH]
    length: Tensor  # the usual length of its moves, at the script's rate
    steps: Tensor  # in its last move


class Row(NamedTuple):
    """The part of a worker's state that plans need. Times are seconds, and moments seconds of the run."""

    is_present: float = 0.0
    is_waiting: float = 0.0  # for the end of the round
    is_planned: float = 0.0
    round: float = 0.0  # of its last message
    step: float = 0.0  # `Pace.step`
    exchange: float = 0.0  # `Turn.exchange`
    steps: float = 1.0  # `Turn.steps`
    work: float = 1.0  # `Turn.work`
    due: float = 0.0  # when its next message is expected
    deadline: float = 0.0  # until when a round waits for that


class Changes(NamedTuple):
    """Sums over the sketches of a round's moves, and of the same workers' moves before."""

    new: Tensor  # [1, SKETCH]
    old: Tensor  # [1, SKETCH]
    products: Tensor  # of each worker's new and old move, 0-dim
    lengths: Tensor  # of each worker's change, 0-dim
    squares: Tensor  # of these lengths, 0-dim

    def add(self, new: Tensor, old: Tensor) -> Changes:
        length = (new - old).norm()
        return Changes(*map(torch.add, self, (new, old, (new * old).sum(), length, length * length)))

    def agreement(self) -> float | None:
        """c of this round; None unless two workers have moved. Changes that are small beside a steady move count little."""
        squares, pairs = float(self.squares), float(self.lengths**2 - self.squares)
        if not pairs > 1e-9 * squares:
            return None
        steady = max(0.0, float((self.new * self.old).sum() - self.products))
        return (float((self.new - self.old).square().sum()) - squares) / (pairs + STEADY * steady)


class Round(NamedTuple):
    """The present round: its plan, and what has arrived of it; 0-dim each."""

    began: Tensor  # in seconds of the run
    seconds: Tensor  # `Plan.seconds`, as the next four
    rung: Tensor
    overlaps: Tensor
    size: Tensor
    worth: Tensor
    work: Tensor  # steps of all workers that are expected
    workers: Tensor  # that are planned with
    gain: Tensor  # G
    messages: Tensor
    changes: Changes


class Hub(NamedTuple):
    x: Tensor  # the point that the workers have (theta) [d]
    owed: Tensor  # the move that they get next, with what codes have dropped of earlier ones [d]
    velocity: Tensor  # v [d]
    log: tuple[Tensor, ...]  # the last `LOG` updates, the newest last; uint8 each, and empty if dropped
    log_rungs: Tensor  # their codes [1, LOG]
    roster: Tensor  # a `Row`, `Pace.exchange` and `Pace.blocked` for each worker [rows, columns]
    round: Round
    version: Tensor  # rounds that are merged, and so the number of the present one, 0-dim
    position: Tensor  # minibatches that have arrived, 0-dim
    agreement: Tensor  # c; below -1 until it is measured, 0-dim
    was_own: Tensor  # whether the last round had one worker, whose move it has taken as it was, 0-dim
    best_rung: Tensor  # that of the rounds that are no trial, 0-dim
    next_trial: Tensor  # in seconds of the run, as the next three, 0-dim
    changed: Tensor  # when the number of workers in the plan last changed
    closes: Tensor  # when the round ends, if it has a message
    now: Tensor


@dataclass(frozen=True)
class AddedMoves(ClockedMethod):
    """Rounds by the clock whose moves are added, not averaged. Round, code and gain follow the machines and the link.

    It joins the block momentum of Chen and Huo (ICASSP 2016) with a gain like that of AdaScale (Johnson et al.,
    arXiv:2007.05105). `Automatic` is this method. With one worker it takes the steps of its rule, bit for bit.
    Differences from the paper: AdaScale lowers its gain whenever gradients agree, as they also do on a long slope. Here
    the changes of the moves from round to round must agree, which means that the run swings. Most of the gain comes from
    the server's momentum, because in steep directions each worker has gone all the way already. A move that is far
    longer than usual is taken for an edit, and averaged. No round waits for a worker whose steps or link are too slow
    for it: that worker's move belongs to the round in which it arrives. What a code drops from a move stays in the
    worker's model, and what it drops from an update stays at the server, until a later round.
    Weight decay is part of the inner rule. Evaluation uses the server's point. Schedules count the gradients of all
    workers. A worker whose script has ended sends a last message. One that crashes loses its steps of the round.
    """

    rule: Rule = SGD(0.05, momentum=0.9, nesterov=True)
    """How one gradient moves the parameters of one machine alone."""
    _: KW_ONLY
    seconds: float | None = None
    """Length of a round, above 0; None: as long as the measured steps and exchanges call for."""
    bits: float | None = None
    """The most bits for a parameter in a message, at least 0.31: 32 is dense, 5 and 2 are quantized, and 1 and less are
    sparse. None: the code follows the link."""
    overlap: bool | None = None
    """Whether workers take steps while their messages travel; None: if that pays."""
    scale: float = 1.0
    """A factor for the rule's learning rate, above 0. An automatic run lowers it after an alarm of the watchdog."""

    def __post_init__(self) -> None:
        require_kind(self, "rule", Rule, "SGD(0.05)")
        require(self, "seconds", self.seconds is None or 0 < self.seconds < math.inf, "must be above 0, or None")
        require(self, "bits", self.bits is None or 0.31 <= self.bits < math.inf, "must be at least 0.31, or None")
        require(self, "overlap", self.overlap in (None, False, True), "must be True, False or None")
        require(self, "scale", 0 < self.scale < math.inf, "must be a finite number above 0")

    def packed(self, size: int) -> int:
        return encoded_size(_code(2), size)

    # worker

    def init(self, start: Update) -> Mover:
        x, zero = start.x, count(start.x)
        return Mover(x, self.rule.init(x), x, x, zero + 1, zero, start.orders, Effort(*[zero] * len(Effort._fields)))

    def params(self, w: Mover) -> Tensor:
        return w.x

    def tempo(self, w: Mover) -> Tempo:
        return Tempo(self.scale * float(w.orders.rate), float(w.orders.size))

    def spent(self, w: Mover, computed: float, waited: float) -> Mover:
        done = w.effort
        seconds = done.computed + computed, done.waited + waited
        return w._replace(
            effort=Effort(done.steps, *seconds, done.fresh_steps, done.fresh_seconds + computed, *done[5:])
        )

    def local(self, w: Mover, g: Tensor) -> Mover:
        orders, done = w.orders, w.effort
        taken = float(done.fresh_steps)
        position = orders.position + (float(orders.stride) * (taken + 0.5) - 0.5)
        rule, x = self.rule.at_tempo(self.tempo(w)).step(w.rule._replace(step=position), w.x, g)
        done = done._replace(steps=done.steps + 1, fresh_steps=done.fresh_steps + 1, is_hurried=count(x))
        return w._replace(x=x, rule=rule, effort=done)

    def moved(self, w: Mover, x: Tensor, begins: bool) -> Mover:
        return w._replace(x=x, effort=w.effort._replace(edits=w.effort.edits + 1))

    def hurried(self, w: Mover) -> Mover:
        return w._replace(effort=w.effort._replace(is_hurried=count(w.x) + 1))

    def is_sent(self, w: Mover) -> bool:
        return not (w.effort.steps or w.effort.edits)

    def action(self, w: Mover) -> Action:
        orders, done = w.orders, w.effort
        if w.awaits:
            return "wait" if done.is_hurried or done.steps >= 3 * orders.overlap else "overlap"
        if done.is_hurried:
            return "push" if done.steps else "step"
        steps, seconds = float(done.fresh_steps), float(done.fresh_seconds)
        is_over = steps and (seconds + seconds / steps > float(orders.seconds) or steps >= 2 * float(orders.steps))
        return "push" if is_over else "step"

    def ahead(self, w: Mover) -> Ahead:
        steps, overlap = int(w.orders.steps), int(w.orders.overlap)
        rest = max(0, steps - int(w.effort.fresh_steps))
        return Ahead(rest, math.ceil(1.5 * overlap), steps + overlap, 1 / float(w.orders.stride))

    def push(self, w: Mover) -> Move:
        rung, none = w.orders.rung, _no_bytes(w.x)
        if rung:
            packed = encoded(_code(int(rung)), w.mark - w.x)
            return Move(w.x.new_zeros(0), packed, rung, count(w.x), w.effort)
        is_model = w.orders.is_alone * (1 - w.awaits)
        return Move(w.x if is_model else w.mark - w.x, none, rung, is_model, w.effort)

    def pull(self, w: Mover, reply: Update | None) -> Mover:
        return self.pull_after(w, self.push(w), reply)

    def pull_after(self, w: Mover, msg: Move, reply: Update | None) -> Mover:
        zero = count(w.x)
        effort = w.effort._replace(steps=zero, computed=zero, waited=zero, edits=zero)
        if msg.rung:
            w = w._replace(mark=w.mark - decoded(_code(int(msg.rung)), msg.packed, w.x))
        else:
            w = w._replace(base=w.x, mark=w.x, has_base=zero)
        w = w._replace(awaits=zero + 1, effort=effort)
        return w if reply is None else self.arrived(w, reply)

    def arrived(self, w: Mover, reply: Update) -> Mover:
        base, zero = _caught_up(w.base, reply), count(w.x)
        if reply.is_own:
            x = w.x
        elif self.is_sent(w) and not w.has_base:
            x = base
        else:  # what is not sent yet stays in the model
            x = base + (w.x - w.mark)
        effort = w.effort._replace(fresh_steps=zero, fresh_seconds=zero)
        orders = reply.orders._replace(position=reply.orders.position + reply.orders.stride * effort.steps)
        return Mover(x, w.rule, base, base, zero + 1, zero, orders, effort)

    def held(self, w: Mover) -> tuple[int, Tensor] | None:
        return (int(w.orders.version), w.base) if w.has_base else None

    def completed(self, reply: Update, x: Tensor) -> Update:
        return _whole(_caught_up(x, reply), reply.orders)

    # server: workers and their messages

    def init_server(self, x: Tensor) -> Hub:
        zero, zeros = count(x), torch.zeros_like(x)
        rung, one = zero + self._first_rung(len(x)), zero + 1
        round = Round(zero, zero, rung, zero, one, zero, one, zero, one, zero, _no_changes(zero))
        log = (_no_bytes(x),) * LOG, zero.new_zeros(1, LOG)
        roster = zero.new_zeros(ROWS, len(Row._fields) + 2 * RUNGS)
        return Hub(x, zeros, zeros, *log, roster, round, zero, zero, zero - 2, zero, rung, zero, zero, zero, zero)

    def admit(self, s: Hub) -> tuple[Hub, Member, Update]:
        roster, zero = s.roster, count(s.x)
        if roster[:, 0].all():
            roster = torch.cat((roster, torch.zeros_like(roster)))
        place = int(roster[:, 0].argmin())
        s = s._replace(roster=_with_row(roster, place, Row(is_present=1.0)))
        orders = self._orders(s, Row())
        sketch = torch.zeros_like(s.round.changes.new)
        own = Member(zero + place, orders, zero, zero, s.now, zero, zero - 1, zero, zero, sketch, zero, zero)
        return s, own, _whole(s.x, orders)

    def shortened(self, s: Hub, reply: Update, version: int) -> Update:
        return _update(s, reply.orders, version)

    def leave(self, s: Hub, own: Member) -> Hub:
        roster = s.roster.index_fill(0, own.row.long()[None], 0.0)
        if len(roster) > ROWS and not roster[len(roster) // 2 :].any():
            roster = roster[: len(roster) // 2]
        return _with_end(s._replace(roster=roster)) if s.round.messages else s._replace(roster=roster)

    def serve(self, s: Hub, own: Member, msg: Move) -> tuple[Hub, Member, Update]:
        move, steps = _unpacked(s.x, msg), max(0.0, float(msg.effort.steps))
        if msg.is_model and own.orders.version < s.version:
            move = torch.zeros_like(s.x)  # the point at which it began is gone
        elif msg.is_model and _is_alone(s):
            s, move = s._replace(x=msg.dense, owed=torch.zeros_like(s.x)), torch.zeros_like(s.x)
        sketch = _sketch(move) / own.orders.rate
        length = sketch.norm()
        usual = own.length * (steps / own.steps.clamp(min=1)).clamp(min=1)
        is_edit = not steps or bool(0 < JUMP * usual < length)
        if is_edit or not own.weight:
            s = s._replace(owed=axpy(1 / _present(s), move, s.owed))
        else:
            weight, momentum = float(own.weight), float(own.momentum)
            velocity = axpy(weight, move, s.velocity) if momentum else s.velocity
            s = s._replace(owed=axpy(weight * (1 + momentum), move, s.owed), velocity=velocity)
        round = s.round._replace(messages=s.round.messages + 1)
        if not is_edit:
            round = round._replace(changes=round.changes.add(sketch, steps * own.sketch))
            own = own._replace(sketch=sketch / steps)
        s = s._replace(round=round, position=s.position + steps)
        s, is_waiting = _timed(s, own, msg.effort)
        own = own._replace(
            round=s.version,
            release=s.version + is_waiting,
            has_base=(msg.rung > 0).to(s.version.dtype),
            length=length.clamp(max=2 * usual) if usual else length,
            steps=count(s.x) + steps,
        )
        return _with_end(s), own, _update(s, own.orders, int(s.version))  # `refresh` makes the reply that is sent

    def ready(self, s: Hub, own: Member, clock: int, slowest: int) -> bool:
        return bool(s.version >= own.release)

    def refresh(self, s: Hub, own: Member, reply: Update) -> tuple[Member, Update]:
        row, round, held = _row(s.roster, int(own.row)), s.round, int(own.orders.version)
        orders = self._orders(s, row)
        is_own = s.was_own * bool(held == own.round == s.version - 1)
        if is_own and own.orders.is_alone and not own.has_base:
            reply = _update(s, orders, int(s.version))  # it has sent the model itself
        else:
            reply = _update(s, orders, held if own.has_base else -1)
        own = own._replace(
            orders=orders,
            weight=1 / round.size,
            momentum=1 - orders.rate / round.gain,
            replied=round.began if own.release > own.round else s.now,
            is_timed=count(s.x) + (not orders.rung or not len(reply.x)),
        )
        return own, reply._replace(is_own=is_own)

    def _orders(self, s: Hub, row: Row) -> Orders:
        """The orders for a worker with this ``row``. One that is not planned with takes one step, which is timed."""
        round, is_alone = s.round, _is_alone(s)
        if is_alone and not round.rung:
            overlap = 0
        elif row.is_planned and round.worth:
            overlap = math.ceil(max(row.exchange / row.step, 1)) if round.overlaps else 0
        else:
            overlap = FIRST_OVERLAP * (len(s.x) >= LARGE if self.overlap is None else self.overlap)
        stride, seconds = float(round.work) / row.work, (row.steps + 0.5) * row.step
        numbers = stride, float(round.gain) ** INNER, float(round.size), seconds, row.steps, overlap
        return Orders(s.version, s.position, *s.now.new_tensor([*numbers, float(round.rung), is_alone]).unbind())

    def measure(self, s: Hub, own: Member, msg: Move) -> dict[str, Tensor]:
        gain, size = s.round.gain, s.round.size
        if (
            not s.round.worth and own.is_timed
        ):  # the first exchange is timed now, and the user should not wait for a plan
            s = self._planned(_timed(s, own, msg.effort)[0])
        round, zero, row = s.round, count(s.x), _row(s.roster, int(own.row))
        bits = zero + 8 * _rungs(len(s.x), s.x.dtype)[int(s.best_rung)].bytes / len(s.x)
        figures = {"gain": self.scale * gain, "size": size, "round": round.seconds, "bits": bits}
        return figures | {"worth": round.worth, "planned": round.workers, "exchange": zero + row.exchange}

    def master(self, s: Hub) -> Tensor:
        return s.x

    # server: the end of a round

    def due(self, s: Hub) -> float:
        return float(s.closes) if s.round.messages else math.inf

    def elapse(self, s: Hub, seconds: float) -> Hub:
        if self.due(s) > (now := max(seconds, float(s.now))):
            return s._replace(now=count(s.x) + now)
        s = s._replace(now=s.closes)  # an engine may call later than is due, and a replay later still
        was_own = _is_alone(s) and s.round.messages == 1
        s = self._planned(s._replace(agreement=_agreement(s), version=s.version + 1, was_own=count(s.x) + was_own))
        s = _published(s, int(s.round.rung))
        momentum = 1 - float(s.round.gain) ** (INNER - 1)
        velocity = momentum * s.velocity if momentum else torch.zeros_like(s.x)
        owed = torch.zeros_like(s.x) if was_own else s.owed  # the worker keeps what the code has dropped
        owed = axpy(momentum, velocity, owed) if momentum else owed
        return s._replace(owed=owed, velocity=velocity, now=count(s.x) + now)

    def _planned(self, s: Hub) -> Hub:
        """``s`` with its next round, which begins now."""
        now, zero, table = float(s.now), count(s.x), s.roster.tolist()
        rows = {k: Row(*numbers[: len(Row._fields)]) for k, numbers in enumerate(table) if numbers[0]}
        is_absent = {k: row.deadline < now and row.round < s.version - ABSENT for k, row in rows.items()}
        places = [k for k, row in rows.items() if row.step and not is_absent[k]]
        round = s.round._replace(began=s.now, messages=zero, changes=_no_changes(zero))
        if not places:
            one = zero + 1
            return s._replace(
                round=round._replace(seconds=zero, size=one, worth=zero, work=one, workers=zero, gain=one)
            )
        s = s if len(places) == s.round.workers else s._replace(changed=s.now)
        rungs = _rungs(len(s.x), s.x.dtype)
        paces = [Pace(rows[k].step, table[k][-2 * RUNGS : -RUNGS], table[k][-RUNGS:]) for k in places]
        planner = Planner(paces, rungs, now - float(s.changed), self.seconds, self.overlap)
        rung = best = (
            planner.best_rung(int(s.best_rung), bool(s.agreement < -1)) if self.bits is None else int(s.best_rung)
        )
        if self.bits is None and now >= s.next_trial and (rung := planner.trial(best, now)) != best:
            s = s._replace(next_trial=2 * s.now)
        plan = planner.plan(rung)
        fastest = min(pace.step for pace in paces)
        patience = plan.seconds / 2 if planner.is_measured else now - float(s.round.began)
        for k, row in rows.items():
            row = row._replace(is_planned=float(k in places))
            if row.is_planned:
                turn = plan.turns[places.index(k)]
                row = row._replace(exchange=turn.exchange, work=turn.work)
                row = _started(row, turn.steps, now, patience, fastest) if row.is_waiting else row
            table[k][: len(row)] = row._replace(is_waiting=0.0)
        worth = plan.worth if rung == best else planner.plan(best).worth
        work, gain = sum(turn.work for turn in plan.turns), _gain(plan.size, float(s.agreement))
        numbers = s.now.new_tensor(
            [plan.seconds, rung, plan.overlaps, plan.size, worth, work, len(places), gain]
        ).unbind()
        round = Round(round.began, *numbers, *round[-2:])  # type: ignore[call-arg]
        return s._replace(round=round, roster=s.roster.new_tensor(table), best_rung=zero + best)

    def _first_rung(self, d: int) -> int:
        """The rung with which a run of a model [d] begins. With ``bits`` it stays."""
        rung = 2
        if self.bits is not None:
            rung = sum(8 * each.bytes > self.bits * CHUNK for each in _rungs(CHUNK, torch.float32))
        return min(rung, len(_rungs(d, torch.float32)) - 1)


# the gain


def _sketch(move: Tensor) -> Tensor:
    """``move`` [d], folded with changing signs to float64 [1, SKETCH]. Sketches have about the moves' lengths and angles."""
    total = torch.zeros(1, SKETCH, dtype=torch.float64, device=move.device)
    for start, stop in chunks(len(move)):
        rows = pad(chunk_of(move, start, stop), (0, (start - stop) % SKETCH)).view(-1, SKETCH)
        total += (_signs(start, len(rows)).to(rows) @ rows).to(total)
    return total


@lru_cache(maxsize=1024)
def _signs(start: int, n: int) -> Tensor:
    """n signs without a pattern, for the rows of the chunk at ``start``. [n]"""
    return torch.tensor([1.0 - 2 * (pow(start + k + 2, 65537, 2**31 - 1) & 1) for k in range(n)])


def _no_changes(zero: Tensor) -> Changes:
    sketch = zero.new_zeros(1, SKETCH)
    return Changes(sketch, sketch, zero, zero, zero)


def _agreement(s: Hub) -> Tensor:
    """c after the present round."""
    if (measured := s.round.changes.agreement()) is None:
        return s.agreement
    return s.agreement.new_tensor(max(measured, -1.0)) if s.agreement < -1 else (s.agreement + max(measured, -1.0)) / 2


def _gain(size: float, agreement: float) -> float:
    """G for n = ``size``: n if the workers' changes are independent, and 1 if they are all the same or not measured."""
    c = 1.0 if agreement < -1 else max(0.0, agreement)
    return max(1.0, size * min(1.0, (1 + BOLDNESS * (1 - c)) / (1 + (size - 1) * c)))


# codes


def _code(rung: int) -> Code:
    if not 0 < rung < RUNGS:
        raise Malformed(f"the code {rung}, where 1 to {RUNGS - 1} are known")
    return CODES[rung - 1][0]


@lru_cache(maxsize=16)
def _rungs(d: int, dtype: torch.dtype) -> tuple[Rung, ...]:
    """The rungs for a model [d], as far as each has fewer bytes than the one before. A tiny model has only dense ones."""
    rungs = [Rung(d * dtype.itemsize, 0.0)]
    for code, delay in CODES if d >= 256 else ():
        if (size := encoded_size(code, d)) >= rungs[-1].bytes:
            break
        rungs.append(Rung(size, delay))
    return tuple(rungs)


def _no_bytes(x: Tensor) -> Tensor:
    return torch.empty(0, dtype=torch.uint8, device=x.device)


def _unpacked(x: Tensor, msg: Move) -> Tensor:
    """The move [d] of a message, for a server at ``x`` [d]. Raises `Malformed`."""
    if msg.rung:
        return decoded(_code(int(msg.rung.nan_to_num())), msg.packed, x)
    if len(msg.dense) != len(x):
        raise Malformed(f"a move of {len(msg.dense):,} parameters, where {len(x):,} are due")
    return x - msg.dense if msg.is_model else msg.dense


def _published(s: Hub, rung: int) -> Hub:
    """``s`` after its point has moved by as much of what it owes as the code of ``rung`` can say."""
    if not rung:
        return s._replace(x=s.x - s.owed, owed=torch.zeros_like(s.x), log=(_no_bytes(s.x),) * LOG)
    packed = encoded(_code(rung), s.owed)
    update, log = decoded(_code(rung), packed, s.x), [*s.log[1:], packed]
    for k in range(LOG - 1):  # the model itself is shorter than these
        log[k] = log[k] if sum(map(len, log[k:])) < s.x.nbytes else _no_bytes(s.x)
    rungs = torch.cat((s.log_rungs[:, 1:], s.log_rungs.new_full((1, 1), rung)), 1)
    return s._replace(x=s.x - update, owed=s.owed - update, log=tuple(log), log_rungs=rungs)


def _whole(x: Tensor, orders: Orders) -> Update:
    """A reply with the model ``x`` [d]."""
    return Update(x, _no_bytes(x), orders.version.new_zeros(0), count(x), orders)


def _update(s: Hub, orders: Orders, held: int) -> Update:
    """The reply for a worker that has the version ``held`` of the server's point; -1: none."""
    first = LOG - (int(s.version) - held)
    if held < 0 or not 0 <= first <= LOG or not all(map(len, lacking := s.log[first:])):
        return _whole(s.x, orders)
    packed = lacking[0] if len(lacking) == 1 else torch.cat([_no_bytes(s.x), *lacking])
    return Update(s.x.new_zeros(0), packed, s.log_rungs[0, first:], count(s.x), orders)


def _caught_up(x: Tensor, reply: Update) -> Tensor:
    """The server's point [d], for a worker that holds ``x`` [d]. Raises `Malformed`."""
    if len(reply.x):
        if len(reply.x) != len(x):
            raise Malformed(f"a model of {len(reply.x):,} parameters, where {len(x):,} are due")
        return reply.x
    start = 0
    for code in map(_code, reply.rungs.nan_to_num().long().tolist()):
        stop = start + encoded_size(code, len(x))
        x, start = x - decoded(code, reply.packed[start:stop], x), stop
    return x


# the roster


def _row(roster: Tensor, place: int) -> Row:
    return Row(*roster[place, : len(Row._fields)].tolist())


def _with_row(roster: Tensor, place: int, numbers: tuple[float, ...]) -> Tensor:
    """``roster`` with other ``numbers`` at the beginning of a row."""
    roster = roster.clone()
    roster[place, : len(numbers)] = roster.new_tensor(numbers)
    return roster


def _present(s: Hub) -> int:
    return int(s.roster[:, 0].sum())


def _is_alone(s: Hub) -> bool:
    """Whether the run has one worker, and the present round was planned for no other."""
    return _present(s) == 1 and bool(s.round.size == 1)


def _started(row: Row, steps: int, now: float, patience: float, fastest: float) -> Row:
    """The ``row`` of a worker that gets its reply now. A round waits up to ``patience`` seconds longer for the
    ``fastest`` worker. It loses less without a slower one, and waits less."""
    due = now + row.exchange + steps * row.step
    return row._replace(steps=steps, due=due, deadline=due + patience * min(1.0, fastest / row.step))


def _timed(s: Hub, own: Member, effort: Effort) -> tuple[Hub, bool]:
    """``s`` with the times of a message that arrives now, and whether its sender waits for the end of the round.

    A sender that has missed the end of its own round goes on at once, if a step fits into the rest of this one.
    """
    place, now, rung = int(own.row), float(s.now), int(own.orders.rung)
    steps, computed, waited, _, fresh_seconds, _, is_hurried = (max(0.0, float(number)) for number in effort)
    row, times = _row(s.roster, place), s.roster[place, len(Row._fields) :].tolist()
    row = row._replace(round=float(s.version), step=smoothed(row.step, computed / steps) if steps else row.step)
    if own.is_timed and steps:
        exchange = now - float(own.replied) - fresh_seconds
        if computed > fresh_seconds:  # it has seen the reply only after a step
            exchange = max(exchange - row.step / 2, exchange / 4)
            times[RUNGS + rung] = times[RUNGS + rung] if is_hurried else smoothed(times[RUNGS + rung], waited)
        times[rung] = smoothed(times[rung], exchange)
    rest = float(s.round.began + s.round.seconds) - now - row.exchange
    goes_on = bool(row.is_planned and not is_hurried and own.orders.version < s.version and rest >= row.step)
    if goes_on:
        row = _started(row, math.floor(rest / row.step), now, float(s.round.seconds) / 4, row.step)
    row = row._replace(is_waiting=float(not goes_on))
    roster = _with_row(s.roster, place, (*row, *times))
    if not s.round.workers:  # the run begins, and the first messages of others may be just behind this one
        table = Row(*roster[:, : len(row)].T)
        table.deadline.copy_(table.is_present * (now + (now - float(own.replied)) / 3))  # type: ignore[attr-defined]
    return s._replace(roster=roster), not goes_on


def _with_end(s: Hub) -> Hub:
    """``s`` with the time at which its round ends: when no worker is missing that is due in it and not too late."""
    row = Row(*s.roster[:, : len(Row._fields)].T)
    end = s.round.began + s.round.seconds * (1 + 1e-6) + 1e-9
    is_awaited = (row.is_waiting == 0) & (row.due <= end)
    return s._replace(closes=(row.deadline * is_awaited).max().clamp(min=s.now))
