"""The server's side of `AddedMoves`: its state, and how a worker's update and the end of a round change that state.

A *lone* worker gets special care, so that a run with one worker ends with exactly that worker's model. Its dense
messages contain the model itself, which replaces the server's, and its replies leave its parameters alone.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from torch import Tensor

from ...core.compression import Malformed, no_sketch
from ...core.tree import unused
from ...core.units import Steps
from .messages import (
    DENSE,
    Orders,
    Report,
    ServerUpdate,
    UnpackedWorkerUpdate,
    WorkerUpdate,
    is_flush_cheap,
    no_bytes,
    refinements_after,
)
from .rule import Changes, Descent, Feedback, Gain
from .timetable import Arrival, Row, Situation, Timetable

JUMP, SAFE_MOMENTUM = 5.0, 0.5
"""An update whose norm is `JUMP` times the usual one is not added to a momentum above `SAFE_MOMENTUM`. If the script
edits its weights, such an update is treated as an edit."""
LOG = 16
"""The maximum number of updates that the server keeps for workers that have not received them."""


class UpdateLog(NamedTuple):
    """The server's last compressed updates, oldest first. A worker that is a few rounds behind gets these, not the
    model."""

    updates: tuple[Tensor, ...]  # always `LOG` tensors of uint8; a dropped update is empty
    codecs: tuple[int, ...] = (DENSE,) * LOG  # the codec of each

    @classmethod
    def empty(cls, x: Tensor) -> UpdateLog:
        """Return a log without updates, on the device of ``x``."""
        return cls((no_bytes(x),) * LOG)

    @property
    def is_lossy(self) -> bool:
        """Whether the last update was compressed, so that a part of it is still pending in `Descent.owed`."""
        return bool(len(self.updates[-1]))

    def appended(self, packed: Tensor, codec: int, x: Tensor) -> UpdateLog:
        """Return the log with the update ``packed``, which is in ``codec``. A dense update empties the log.

        An old update is dropped once it and all later ones have as many bytes as the model ``x`` [d], which is sent
        instead.
        """
        if codec == DENSE:
            return self.empty(x)
        updates = [*self.updates[1:], packed]
        for k in range(LOG - 1):
            updates[k] = updates[k] if sum(map(len, updates[k:])) < x.nbytes else no_bytes(x)
        return UpdateLog(tuple(updates), (*self.codecs[1:], codec))

    def reply(self, x: Tensor, behind: int | None, orders: Orders) -> ServerUpdate:
        """Make the reply for a worker whose model is ``behind`` updates older than ``x`` [d]; None if it has no model.

        The reply has these updates if all of them are in the log, and otherwise ``x``.
        """
        if behind is None or not 0 <= behind <= LOG or not all(map(len, lacking := self.updates[LOG - behind :])):
            return ServerUpdate.of_model(x, orders)
        return ServerUpdate.of_updates(x, lacking, self.codecs[LOG - behind :], orders)


class Member(NamedTuple):
    """What the server keeps for one worker: the state that `ServerMethod` calls ``own``."""

    place: int  # the key of the worker's row in `Timetable.rows`
    orders: Orders  # the orders in its last reply
    replied: float  # when it got that reply, in seconds of the run
    start: Tensor  # where a lone worker began its round, in case another one joins; else `unused` [d]
    sketch: Tensor  # the sketch of its last update, per step and at the script's learning rate [1, SKETCH]
    length: float = 0.0  # the usual norm of its updates, at the script's learning rate
    steps: int = 0  # the steps in its last update
    weight: float = 0.0  # the weight 1 / m of its next update; 0 if the worker is not in the plan
    momentum: float = 0.0  # the server's momentum mu for that update
    is_timed: bool = False  # whether its reply and its next message have the same codec, so that they time it
    round: int = -1  # the round to which its last message belongs
    release: int = 0  # its reply is held back until `Timetable.version` has reached this number
    has_base: bool = True  # `ClockedWorkerState.has_base` after that message
    refinements: int = 0  # `ClockedWorkerState.refinements` after that message
    has_edited: bool = False  # whether its script has ever changed the parameters itself
    is_hurried: bool = False  # whether its script waits for the run's model
    is_leaving: bool = False  # whether it sends its last messages, which get no reply and follow the same orders

    def after(self, update: UnpackedWorkerUpdate) -> Member:
        """Return the state with what the worker's ``update`` tells about it, such as whether it is leaving."""
        report = update.report
        model_follows = report.is_last and report.codec != DENSE and self.orders.is_alone
        return self._replace(
            start=self.start - update.dense if model_follows else self.start,
            has_base=report.codec != DENSE,
            refinements=refinements_after(self.refinements, report),
            has_edited=self.has_edited or report.edits > 0,
            is_hurried=report.is_hurried,
            is_leaving=report.is_last,
        )


class ClockedServerState(NamedTuple):
    """The state that the server shares among all workers. It is immutable: each method returns a new state.

    In a round, `served` adds each update as it arrives. `at` ends the round when it is due, and `reply` then answers
    each worker that has waited.
    """

    descent: Descent  # the model and the outer optimizer
    log: UpdateLog  # the last compressed updates
    changes: Changes  # the sums for the agreement of the present round
    timetable: Timetable  # the workers' times and the plan of the round
    situation: Situation = Situation()  # the run's steps and stability so far
    is_coasting: bool = False  # whether the momentum of earlier rounds has been applied in this one
    was_own: bool = False  # whether the last message was from a lone worker, whose model has all that is pending
    flushes: bool = False  # whether the update of this round is to be dense
    flushed: float = 0.0  # when the last such round ended, in seconds of the run
    is_read: bool = False  # whether a script has ever asked for the model after a pass

    @classmethod
    def first(cls, x: Tensor, timetable: Timetable) -> ClockedServerState:
        """Return the state of a run that starts with the model ``x`` [d], before any worker has joined."""
        return cls(Descent.at(x), UpdateLog.empty(x), Changes.none(x), timetable)

    @property
    def x(self) -> Tensor:
        """The model [d] as of the end of the last round."""
        return self.descent.x

    @property
    def gain(self) -> Gain:
        """The gain of the present round."""
        return self.timetable.round.gain

    def _with_feedback(self, feedback: Feedback) -> ClockedServerState:
        """Return the state with this ``feedback`` in its situation."""
        return self._replace(situation=self.situation._replace(feedback=feedback))

    # workers

    def admitted(self, is_near: bool, expects_guests: bool = False) -> tuple[ClockedServerState, Member, ServerUpdate]:
        """Add a worker. For the arguments see `Timetable.joined`.

        Returns:
            The new state, the server's state for that worker, and the first reply, which has the whole model.
        """
        timetable, place = self.timetable.joined(is_near, expects_guests)
        s = self._replace(timetable=timetable)
        orders = s._orders(timetable.rows[place], needs_flush=False)
        return s, Member(place, orders, timetable.now, s._start(), no_sketch(s.x)), ServerUpdate.of_model(s.x, orders)

    def without(self, own: Member) -> ClockedServerState:
        """Remove a worker. If it was the last one, whatever compression has held back is applied to the model."""
        s = self._replace(timetable=self.timetable.left(own.place))
        return s.ended() if s.log.is_lossy and not s.was_own and not s.timetable.rows else s

    def adopted(self, x: Tensor, steps: int) -> ClockedServerState:
        """Replace the model by ``x`` [d], which further ``steps`` have trained elsewhere: see
        `ClockedMethod.adopted`."""
        timetable = replace(self.timetable, version=self.timetable.version + 1)
        situation = self.situation._replace(position=Steps(self.situation.position + steps))
        return self._replace(descent=Descent.at(x), log=UpdateLog.empty(x), timetable=timetable, situation=situation)

    def _start(self) -> Tensor:
        """Return `Member.start` for a worker that gets its orders now."""
        return self.x if self.timetable.is_alone else unused(self.x)

    # messages

    def served(self, own: Member, msg: WorkerUpdate | UnpackedWorkerUpdate) -> tuple[ClockedServerState, Member]:
        """Add a worker's update to the present round, and decide when the worker gets its reply. Raises `Malformed`.

        Returns:
            The new state, and the server's new state for that worker.
        """
        report = msg.report
        version = self.timetable.version
        if report.is_back:
            return self, own._replace(round=version, release=version, is_hurried=True, is_leaving=False)
        arrival = self.arrival(own, report)
        s, update = self._noted(own, report)._as_update(own, msg)
        s, own = s._added(own.after(update), update, arrival.is_late)
        timetable, waits = s.timetable.arrived(own.place, arrival)
        situation = s.situation._replace(position=Steps(s.situation.position + report.steps))
        return s._replace(timetable=timetable, situation=situation), own._replace(
            round=version, release=version + waits
        )

    def arrival(self, own: Member, report: Report) -> Arrival:
        """Describe a worker's message, which has this ``report``, for the timetable."""
        codec = own.orders.codec if own.is_timed else None
        return Arrival(report, own.replied, codec, is_late=own.orders.version < self.timetable.version)

    def _noted(self, own: Member, report: Report) -> ClockedServerState:
        """Record what ``report`` says about the round and the script, such as whether the round must flush."""
        is_own = self._is_only_source(own)
        situation = self.situation._replace(keeps_momentum=report.keeps_momentum) if report.steps else self.situation
        flushes = self.flushes or report.flushes or (is_own and (report.is_model or report.is_last))
        return self._replace(
            situation=situation,
            was_own=is_own,
            flushes=flushes,
            is_read=self.is_read or report.is_read,
        )

    def _is_only_source(self, own: Member) -> bool:
        """Whether the worker is alone, and its own model already contains every update that the server has."""
        timetable = self.timetable
        is_next = own.orders.version == timetable.version or (self.was_own and own.round == timetable.version - 1)
        return timetable.is_alone and is_next and not timetable.messages and (self.was_own or not self.log.is_lossy)

    def _as_update(
        self, own: Member, msg: WorkerUpdate | UnpackedWorkerUpdate
    ) -> tuple[ClockedServerState, UnpackedWorkerUpdate]:
        """Decode ``msg``, which may have a model instead of an update. Returns the state to add it to, and the
        update."""
        if not msg.report.is_model:
            return self, msg.unpacked(self.x)
        if not own.orders.is_alone:
            raise Malformed("its model, where an update is due")
        return self._replaced(msg) if self.was_own else (self, msg.unpacked(own.start))

    def _replaced(self, msg: WorkerUpdate | UnpackedWorkerUpdate) -> tuple[ClockedServerState, UnpackedWorkerUpdate]:
        """Replace the server's model by the one in ``msg``. Returns that state, and an update of 0."""
        assert isinstance(msg, WorkerUpdate)
        descent = self.descent._replace(x=msg.whole(self.x)).without_debt()
        return self._replace(descent=descent), UnpackedWorkerUpdate.nothing(self.x, msg.report)

    def _added(self, own: Member, update: UnpackedWorkerUpdate, is_late: bool) -> tuple[ClockedServerState, Member]:
        """Add a worker's update to the outer optimizer, and its sketch to the measure of agreement.

        A script's edits of its weights are averaged instead of added, and so is a worker's first update. An update that
        ``is_late`` started from other parameters than the rest of this round, so it says nothing about oscillation. Nor
        does one without steps or edits: it has only what compression has held back of earlier ones.
        """
        steps = update.report.steps
        sketch = update.sketch / own.orders.rate
        present = len(self.timetable.rows)
        norm = float(sketch.norm())
        usual = own.length * max(1.0, steps / max(1, own.steps))
        is_jump = steps > 0 and 0 < JUMP * usual < norm
        is_edit = own.has_edited and is_jump if steps else update.report.edits > 0  # a warm-up causes jumps too
        if is_edit:  # others that have made it may have left since
            weight = 1 / max(present, own.orders.size)
            momentum = 0.0
        elif not own.weight:
            weight = 1 / present
            momentum = 0.0
        else:
            weight = own.weight
            momentum = 0.0 if is_jump and own.momentum > SAFE_MOMENTUM else own.momentum
        s = self.coasting() if steps else self
        s = s._replace(descent=s.descent.added(update.dense, weight, momentum))
        if not steps:
            return s, own
        if is_jump:
            s = s._with_feedback(s.situation.feedback._replace(calm=0.0))
        if not is_edit:
            before = no_sketch(s.x) if s.situation.feedback.lacks_onset else steps * own.sketch
            s = s if is_late else s._replace(changes=s.changes.add(sketch, before))
            own = own._replace(sketch=sketch / steps)
        # the usual norm follows slowly, because a codec sends an edit over several rounds
        return s, own._replace(length=min(norm, 2 * usual) or norm, steps=steps)

    def coasting(self) -> ClockedServerState:
        """Apply the momentum of earlier rounds, unless this round has it already.

        That waits for the round's first update with steps. In a round that only flushes, as at the end of a run, no
        gradient would correct the momentum.
        """
        if self.is_coasting:
            return self
        return self._replace(descent=self.descent.coasted(self.gain.momentum), is_coasting=True)

    # rounds

    def at(self, seconds: float) -> ClockedServerState:
        """Advance the time to ``seconds``, and end the round if it is due.

        An engine may call this late. The round then still ends at the time when it was due.
        """
        s = self
        now = max(self.timetable.now, seconds)
        if s.timetable.due <= now:
            s = s._replace(timetable=replace(s.timetable, now=s.timetable.due)).ended()
        return s if s.timetable.now == now else s._replace(timetable=replace(s.timetable, now=now))

    def ended(self) -> ClockedServerState:
        """End the round: update the feedback, plan the next round, and apply and log the round's update."""
        s = self
        if (agreement := s.changes.agreement()) is not None:
            s = s._with_feedback(
                s.situation.feedback.after(agreement, s.changes.persistence(), s.timetable.round.steps)
            )
        s = s._replace(timetable=s.timetable.next_round(s.situation), changes=Changes.none(s.x), is_coasting=False)
        codec = s.timetable.round.codec
        if s._must_flush():
            s = s._replace(flushes=False, flushed=s.timetable.now)
            codec = DENSE
        descent, packed = s.descent.published(codec)
        if s.was_own:  # a lone worker keeps what the codec has dropped
            descent = descent.without_debt()
        return s._replace(descent=descent, log=s.log.appended(packed, codec, s.x))

    def _must_flush(self) -> bool:
        """Whether the round that ends must apply its update without compression, so that nothing stays pending."""
        return self.flushes or not (self.timetable.rows or self.was_own)

    # replies

    def reply(self, own: Member) -> tuple[Member, ServerUpdate]:
        """Make the reply to a worker's last message, with its next orders. Returns the worker's new state too."""
        timetable = self.timetable
        held = own.orders.version
        needs_flush = not self.was_own and (own.has_base or self.log.is_lossy)
        is_own = self.was_own and held == own.round == timetable.version - 1
        orders = self._orders(timetable.rows[own.place], needs_flush)._replace(is_own=is_own)
        if orders.stands_by and own.has_base and not own.is_hurried:  # it has no use for updates
            orders = orders._replace(version=held, is_own=False)
        has_sent_model = is_own and own.orders.is_alone and not own.has_base
        behind = 0 if has_sent_model else orders.version - held if own.has_base else None
        reply = self.log.reply(self.x, behind, orders)
        own = own._replace(
            orders=orders,
            replied=timetable.began if own.release > own.round else timetable.now,
            start=self._start(),
            weight=1 / orders.size,
            momentum=self.gain.momentum,
            is_timed=orders.codec == DENSE or not len(reply.x),
        )
        return own, reply

    def _orders(self, row: Row, needs_flush: bool) -> Orders:
        """Make the orders for the worker with this ``row``. One that is not in the plan takes a single step, to time
        it."""
        timetable = self.timetable
        gain = self.gain
        return Orders(
            version=timetable.version,
            position=self.situation.position,
            stride=timetable.round.work / row.work,
            rate=gain.rate,
            size=gain.divisor,
            seconds=(row.steps + 0.5) * row.pace.step,
            steps=row.steps,
            overlap=timetable.overlap(row),
            codec=timetable.round.codec,
            is_alone=timetable.is_alone,
            needs_flush=needs_flush,
            is_flush_cheap=needs_flush and self._is_flush_cheap(),
            stands_by=row.stands_by,
        )

    def _is_flush_cheap(self) -> bool:
        """Whether a dense exchange is worth its time now. It always is once a script has asked for the model after a
        pass."""
        return self.is_read or is_flush_cheap(self.timetable.round.dense_delay, self.timetable.now - self.flushed)

    # snapshots

    def saved(self) -> dict[str, Any]:
        """Return what a snapshot stores of this state, by name. All workers must have left."""
        situation = self.situation._asdict()
        feedback: dict[str, Any] = situation.pop("feedback")._asdict()
        flags = {"was_own": self.was_own, "flushed": self.flushed, "is_read": self.is_read}
        flags["is_coasting"] = self.is_coasting
        return self.descent._asdict() | situation | feedback | flags | self.timetable.saved()

    def restored(self, saved: Mapping[str, Any]) -> ClockedServerState:
        """Return this new state with the values of `saved`. A value that is missing there stays as it is here."""

        def updated(record: Any) -> Any:
            return record._replace(**{name: saved[name] for name in record._fields if name in saved})

        situation = updated(self.situation)._replace(feedback=updated(self.situation.feedback))
        timetable = self.timetable.restored(saved)
        server: ClockedServerState = updated(self)._replace(
            descent=updated(self.descent), situation=situation, timetable=timetable
        )
        return server
