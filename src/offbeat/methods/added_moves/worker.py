"""`ClockedWorkerState`: the state of a worker, and what a step, a message and a reply do to it."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...core.clocked import Action, Ahead
from ...core.descent import Rule, count
from ...core.tree import unused
from .codecs import DENSE, decode, encode, no_bytes
from .leaving import refinements_after
from .messages import Orders, Report, ServerUpdate, UnpackedServerUpdate, WorkerUpdate, header_of

OVERRUN = 3
"""A worker waits for its reply after this multiple of the steps that were expected until then."""
RESERVE = 32
"""The steps that count as a round of a worker without a server. It leases the minibatches for a part of them at once."""


class Packed(NamedTuple):
    """A compressed vector, or nothing."""

    data: Tensor  # uint8
    codec: int = DENSE  # DENSE: nothing

    def taken_from(self, x: Tensor) -> Tensor:
        """``x`` [d] minus this vector."""
        return x if self.codec == DENSE else x - decode(self.codec, self.data, x)


class ClockedWorkerState(NamedTuple):
    """A worker. Its move is whatever separates its parameters from `start`, so what a codec drops stays in them."""

    x: Tensor  # local parameters (theta_i) [d]
    rule: Any  # the state of the descent rule
    base: Tensor  # the server's model as last received (theta); after a dense message `mark` [d]
    mark: Tensor  # the parameters up to which its moves have been sent, but for `sent` [d]
    sent: Packed  # its last message while the reply is due, which is far smaller than another `mark`
    residual: Tensor  # what `Rule.rounded` has taken from `x`; bfloat16 [d], or nothing [0]
    orders: Orders
    report: Report = Report()
    has_base: bool = True  # whether `base` is the server's model
    awaits: bool = False  # whether a reply is due
    refinements: int = 0  # that are due for what compression has held back in `x`: see `leaving.REFINEMENTS`

    @classmethod
    def first(cls, rule: Rule, start: ServerUpdate) -> ClockedWorkerState:
        x = start.x
        w = cls.holding(start, rule.init(x))
        return w if (rounded := w._at(rule, x)).x is x or torch.equal(rounded.x, x) else rounded

    @classmethod
    def holding(cls, start: ServerUpdate, rule: Any) -> ClockedWorkerState:
        """A worker with the model of ``start``, and this state of its ``rule``."""
        x = start.x
        return cls(x, rule, x, x, Packed(no_bytes(x)), x.new_zeros(0), start.orders)

    @property
    def exact(self) -> Tensor:
        """`x` [d] as if it had not been rounded. Moves are measured to here, so that no rounding error is sent as one."""
        return self.x + self.residual.to(self.x.dtype) if len(self.residual) else self.x

    @property
    def start(self) -> Tensor:
        """The point [d] from which its next move is measured."""
        return self.sent.taken_from(self.mark)

    @property
    def is_sent(self) -> bool:
        return not (self.report.steps or self.report.edits)

    def reporting(self, **changes: Any) -> ClockedWorkerState:
        """The worker with these ``changes`` in its report."""
        return self._replace(report=self.report._replace(**changes))

    def detached(self) -> ClockedWorkerState:
        """See `ClockedMethod.detached`."""
        orders, nothing = Orders(position=self.orders.position, steps=RESERVE), unused(self.x)
        report = Report(fresh_steps=self.report.fresh_steps)
        return ClockedWorkerState(
            self.x, self.rule, nothing, nothing, Packed(no_bytes(self.x)), self.x.new_zeros(0), orders, report, False
        )

    def _at(self, rule: Rule, exact: Tensor) -> ClockedWorkerState:
        """The worker with the parameters ``exact`` [d], as far as its weights can hold them."""
        x = rule.rounded(exact)
        return self._replace(x=x, residual=x.new_zeros(0) if x is exact else (exact - x).bfloat16())

    # steps

    def action(self) -> Action:
        orders, report = self.orders, self.report
        if self.awaits:
            return "wait" if report.is_hurried or report.steps >= OVERRUN * orders.overlap else "overlap"
        if report.is_hurried:
            return "push" if report.steps or report.flushes or report.is_back else "step"
        steps, seconds = report.fresh_steps, report.fresh_seconds
        is_over = steps and (seconds + seconds / steps > orders.seconds or steps >= 2 * orders.steps)
        return "push" if is_over else "step"

    def ahead(self) -> Ahead:
        steps, overlap = self.orders.steps, self.orders.overlap
        return Ahead(
            max(0, steps - self.report.fresh_steps), OVERRUN * overlap, steps + overlap, 1 / self.orders.stride
        )

    def spent(self, computed: float, waited: float) -> ClockedWorkerState:
        report = self.report
        return self.reporting(
            computed=report.computed + computed,
            waited=report.waited + waited,
            fresh_seconds=report.fresh_seconds + computed,
        )

    def stepped(self, rule: Rule, g: Tensor) -> ClockedWorkerState:
        """The worker after a step with the gradient ``g`` [d]. The rule's schedule counts the steps of all."""
        orders, report = self.orders, self.report
        position = orders.position + (orders.stride * (report.fresh_steps + 0.5) - 0.5)
        state, x = rule.step(self.rule._replace(step=count(self.x) + position), self.x, g)
        report = report._replace(steps=report.steps + 1, fresh_steps=report.fresh_steps + 1, is_hurried=False)
        return self._replace(x=x, rule=state, report=report)

    # exchanges

    def message(self) -> WorkerUpdate:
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
        if (codec := msg.report.codec) == DENSE:
            return lambda reply: reply
        return partial(_unpacked, self.base, self.start, Packed(msg.packed, codec))

    def after_reply(self, rule: Rule, reply: ServerUpdate | UnpackedServerUpdate) -> ClockedWorkerState:
        """The worker with the others' moves. What it has not sent yet stays in its parameters."""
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
    """``reply`` with its change, for a worker with these fields of `ClockedWorkerState`. A whole model is left as it is, since its
    change would be one more copy."""
    if reply.orders.is_own or len(reply.x):
        return reply
    return UnpackedServerUpdate(reply, reply.model(base) - sent.taken_from(mark))
