"""Flushing: how what compression has held back is sent after a pass, and when a worker leaves or stands by.

A codec sends only most of a move, and the rest stays in the worker's model for a later round. If there is no later
round, the worker sends that rest in one dense message, or where that would take long, in two *refinements* of 4 bits.
"""

from .codecs import DENSE, FOUR_BITS
from .messages import Orders, Report

CHEAP_SECONDS, CHEAP_SHARE = 0.25, 0.01
"""A flush is cheap if a dense exchange takes at most these seconds longer than a compressed one, or this share of the
time since the last flush."""
REFINEMENTS = 2
"""Each refinement leaves at most 1/13 of the largest number in a group of `Levels`, so two leave 1/169. A last round
that was itself in 4 bits counts as one."""


def is_flush_cheap(delay: float, since: float) -> bool:
    """Whether a dense exchange, which takes ``delay`` seconds longer, is worth it ``since`` seconds after the last
    one."""
    return delay <= max(CHEAP_SECONDS, CHEAP_SHARE * since)


def refinements_after(due: int, report: Report) -> int:
    """How many refinements are due after the message of ``report``, given those that were ``due`` before it."""
    if report.codec != FOUR_BITS:
        return 0 if report.codec == DENSE else REFINEMENTS
    return REFINEMENTS - 1 if report.steps or report.edits else max(0, due - 1)


def last_codec(orders: Orders, report: Report, refinements: int) -> int:
    """The codec of the next message of a worker that leaves, given the ``refinements`` that are due."""
    if orders.is_flush_cheap:
        return DENSE
    if report.steps:  # the short message goes first, in case the worker is cut off
        return orders.codec
    if orders.is_alone:  # its model takes the place of the last refinement, so that the result is exact
        refinements -= 1
    return FOUR_BITS if refinements > 0 else DENSE
