"""The worker's side of `AddedMoves`: its state, and how a local step, a message and a reply change that state."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...core.clocked import Action, Ahead
from ...core.descent import Rule, count
from ...core.tree import unused
from .messages import (
    DENSE,
    Orders,
    Report,
    ServerUpdate,
    UnpackedServerUpdate,
    WorkerUpdate,
    decode,
    encode,
    header_of,
    no_bytes,
    refinements_after,
)

OVERRUN = 3
"""A worker that trains during an exchange stops and waits after this multiple of the steps that were expected in it."""
RESERVE = 32
"""The steps that count as a round for a detached worker, which has no rounds. It leases minibatches for a part of
them."""


class Packed(NamedTuple):
    """A compressed vector with the number of its codec. With the codec `DENSE` it is empty, and stands for 0."""

    data: Tensor  # uint8
    codec: int = DENSE  # the number of the codec; DENSE if there is no vector

    def taken_from(self, x: Tensor) -> Tensor:
        """Return ``x`` [d] minus the decoded vector."""
        return x if self.codec == DENSE else x - decode(self.codec, self.data, x)


class ClockedWorkerState(NamedTuple):
    """The state of one worker. It is immutable: each method returns a new state.

    The worker's next update is the difference between `start` and its parameters. So whatever a codec drops from one
    update is a part of the next one, which is error feedback without a vector of its own.
    """

    x: Tensor  # local parameters (theta_i) [d]
    rule: Any  # the state of the descent rule
    base: Tensor  # the server's model as last received (theta); equal to `mark` after a dense message [d]
    mark: Tensor  # the parameters up to which updates have been sent, not counting `sent` [d]
    sent: Packed  # the last compressed update, until its reply arrives; far smaller than a second `mark`
    residual: Tensor  # the error of rounding `x` to the dtype of the weights; bfloat16 [d], or empty [0]
    orders: Orders  # the server's instructions for this round
    report: Report = Report()  # what the next message will tell the server
    has_base: bool = True  # whether `base` is the server's model, so that a reply need only have updates
    awaits: bool = False  # whether the worker has sent a message and has no reply yet
    refinements: int = 0  # messages still needed to flush what compression has held back: see `REFINEMENTS`

    @classmethod
    def first(cls, rule: Rule, start: ServerUpdate) -> ClockedWorkerState:
        """Return the state of a worker that has just joined, and has got the model in the reply ``start``."""
        x = start.x
        w = cls.holding(start, rule.init(x))
        return w if (rounded := w._at(rule, x)).x is x or torch.equal(rounded.x, x) else rounded

    @classmethod
    def holding(cls, start: ServerUpdate, rule: Any) -> ClockedWorkerState:
        """Return a state with the model of the reply ``start``, and with ``rule`` as the state of its descent rule."""
        x = start.x
        return cls(x, rule, x, x, Packed(no_bytes(x)), x.new_zeros(0), start.orders)

    @property
    def exact(self) -> Tensor:
        """The parameters [d] plus their rounding error. Updates are measured to here, so that they contain no such
        error."""
        return self.x + self.residual.to(self.x.dtype) if len(self.residual) else self.x

    @property
    def start(self) -> Tensor:
        """The parameters [d] from which the next update is measured: all that leads up to them has been sent."""
        return self.sent.taken_from(self.mark)

    @property
    def is_sent(self) -> bool:
        """Whether the worker has neither taken a step nor edited its parameters since its last message."""
        return not (self.report.steps or self.report.edits)

    def reporting(self, **changes: Any) -> ClockedWorkerState:
        """Return the state with these ``changes`` to the fields of its report."""
        return self._replace(report=self.report._replace(**changes))

    def detached(self) -> ClockedWorkerState:
        """Return the state for a run with shared steps, in which the worker sends no updates and keeps no vectors for
        them."""
        orders, nothing = Orders(position=self.orders.position, steps=RESERVE), unused(self.x)
        report = Report(fresh_steps=self.report.fresh_steps)
        return ClockedWorkerState(
            self.x, self.rule, nothing, nothing, Packed(no_bytes(self.x)), self.x.new_zeros(0), orders, report, False
        )

    def _at(self, rule: Rule, exact: Tensor) -> ClockedWorkerState:
        """Set the parameters to ``exact`` [d], rounded to the dtype of the weights. The error goes into `residual`."""
        x = rule.rounded(exact)
        return self._replace(x=x, residual=x.new_zeros(0) if x is exact else (exact - x).bfloat16())

    # steps

    def action(self) -> Action:
        """Decide what the worker does next. A round ends when another step would not fit, or at twice the expected
        steps."""
        orders, report = self.orders, self.report
        if self.awaits:
            return "wait" if report.is_hurried or report.steps >= OVERRUN * orders.overlap else "overlap"
        if report.is_hurried:
            return "push" if report.steps or report.flushes or report.is_back else "step"
        steps, seconds = report.fresh_steps, report.fresh_seconds
        is_over = steps and (seconds + seconds / steps > orders.seconds or steps >= 2 * orders.steps)
        return "push" if is_over else "step"

    def ahead(self) -> Ahead:
        """Return the steps that the worker expects to take, so that it can lease their minibatches in advance."""
        steps, overlap = self.orders.steps, self.orders.overlap
        return Ahead(
            max(0, steps - self.report.fresh_steps), OVERRUN * overlap, steps + overlap, 1 / self.orders.stride
        )

    def spent(self, computed: float, waited: float) -> ClockedWorkerState:
        """Add the seconds for which the worker has ``computed`` a gradient, and ``waited`` before it, to its report."""
        report = self.report
        return self.reporting(
            computed=report.computed + computed,
            waited=report.waited + waited,
            fresh_seconds=report.fresh_seconds + computed,
        )

    def stepped(self, rule: Rule, g: Tensor) -> ClockedWorkerState:
        """Return the state after a step of ``rule`` with the gradient ``g`` [d].

        The learning rate schedule counts the steps of all workers, so the worker estimates how far the whole run has
        come.
        """
        orders, report = self.orders, self.report
        position = orders.position + (orders.stride * (report.fresh_steps + 0.5) - 0.5)
        state, x = rule.step(self.rule._replace(step=count(self.x) + position), self.x, g)
        report = report._replace(steps=report.steps + 1, fresh_steps=report.fresh_steps + 1, is_hurried=False)
        return self._replace(x=x, rule=state, report=report)

    # exchanges

    def message(self) -> WorkerUpdate:
        """Encode the update in the codec of the orders. The dense message of a lone worker has its model instead."""
        codec, dense, packed = self.orders.codec, self.x.new_zeros(0), no_bytes(self.x)
        if self.report.is_back:
            return WorkerUpdate(dense, packed, header_of(self.report))
        is_model = codec == DENSE and self.orders.is_alone
        if codec != DENSE:
            packed = encode(codec, self.start - self.exact)
        else:
            dense = self.x if is_model else self.start - self.exact
        return WorkerUpdate(dense, packed, header_of(self.report._replace(codec=codec, is_model=is_model)))

    def after_sending(self, msg: WorkerUpdate) -> ClockedWorkerState:
        """Return the state after ``msg`` has been sent: the report starts again, and the worker awaits a reply."""
        report = msg.report
        w = self.reporting(steps=0, computed=0.0, waited=0.0, edits=0, is_back=False, flushes=False, is_read=False)
        w = w._replace(awaits=True)
        if report.is_back:
            return w
        w = w._replace(refinements=refinements_after(w.refinements, report))
        if report.codec != DENSE:
            return w._replace(mark=w.start, sent=Packed(msg.packed, report.codec))
        w = w._replace(residual=w.x.new_zeros(0)) if report.is_model else w  # the server takes the rounded weights
        mark = w.exact
        return w._replace(base=mark, mark=mark, sent=Packed(no_bytes(w.x)), has_base=False)

    def reply_unpacker(self, msg: WorkerUpdate) -> Callable[[ServerUpdate], ServerUpdate | UnpackedServerUpdate]:
        """Return a function that decodes the reply to ``msg`` while the worker trains: see
        `ClockedMethod.reply_unpacker`."""
        if (codec := msg.report.codec) == DENSE:
            return lambda reply: reply
        return partial(_unpacked, self.base, self.start, Packed(msg.packed, codec))

    def after_reply(self, rule: Rule, reply: ServerUpdate | UnpackedServerUpdate) -> ClockedWorkerState:
        """Add the other workers' updates from ``reply`` to the parameters, and take its orders.

        What the worker has not sent yet, such as its steps during the exchange, stays in its parameters.
        """
        update, change = reply.unpacked
        w, base, orders = self, update.model(self.base), update.orders
        if not orders.is_own and w.is_sent and not w.has_base:
            w = w._at(rule, base)
        elif not orders.is_own:
            w = w._at(rule, w.exact + (base - w.start if change is None else change))
        orders = orders._replace(position=orders.position + orders.stride * w.report.steps)
        w = w._replace(base=base, mark=base, sent=Packed(no_bytes(w.x)), orders=orders, has_base=True, awaits=False)
        return w.reporting(fresh_steps=0, fresh_seconds=0.0)


def _unpacked(base: Tensor, mark: Tensor, sent: Packed, reply: ServerUpdate) -> ServerUpdate | UnpackedServerUpdate:
    """Compute the change that ``reply`` makes to the parameters of a worker with this ``base``, ``mark`` and ``sent``.

    A reply with a whole model is returned as it is, since its change would be one more copy of the model.
    """
    if reply.orders.is_own or len(reply.x):
        return reply
    return UnpackedServerUpdate(reply, reply.model(base) - sent.taken_from(mark))
