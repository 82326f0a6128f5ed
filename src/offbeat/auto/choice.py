"""The automatic choice of a method, from the times of a few steps and exchanges. `docs/choose.md` gives the reasons."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean, median
from typing import NamedTuple

from ..core.descent import Rule
from ..core.groups import Grouped, has_momentum
from ..core.method import Local, Method
from ..core.rates import with_rule
from ..core.schedule import Paced, Schedule
from ..core.server_optimizer import ServerOptimizer, with_server_rule
from ..core.values import ByWorkers
from ..methods.all_reduce import AllReduce
from ..methods.diloco import DiLoCo
from ..methods.gap_aware import DanaGA, GapAware
from ..methods.local_sgd import LocalSGD
from ..methods.sparse_loco import SparseLoCo
from ..methods.streaming_diloco import WeightedMean

ADVANTAGE = 1.1
"""How many times as fast as all-reduce another method must promise to be. All-reduce is exact, and wins a tie."""
VISIT = 2.0
"""What a visit costs a server, in times that the model takes through one link: it also computes."""
ROUND_STEPS, ADAPTIVE_STEPS, ROUND_EXCHANGES = 12, 24, 2
"""A round lasts at least as long as so many usual steps, with an adaptive rule so many, and as so many exchanges."""
ROUND_WORTH = 0.7
"""What a gradient is worth in rounds, if one is worth 1 with all-reduce or a server."""
TOO_LONG, SLOW = 3, 5.0
"""A link is too slow for dense rounds if it makes them so many times as long as their steps need, and an exchange takes
so many seconds. A shorter exchange may consist of round trips, which sparse messages do not save."""
CODING, ROUND_CODINGS = 30e-9, 10
"""The seconds that a learner of SparseLoCo computes in an exchange, for each parameter; and a round lasts at least so
many times that long."""


@dataclass(frozen=True)
class Automatic(Local, name="auto"):
    """No method is named: the run measures its first steps and exchanges, and chooses one.

    It chooses all-reduce, a server with DANA-GA or Gap-Aware, or rounds by the clock with dense or sparse messages, all
    with the settings of ``rule`` or of the script's optimizer. After an alarm of the watchdog it returns to its last good
    model, with a smaller gain. One worker alone only takes the steps of the rule. Schedules count the gradients of all
    workers.

    Examples:
        >>> method = ob.Automatic(ob.SGD(lr=0.05))
        >>> run = ob.simulate(method, ob.tasks.Quadratic(), ob.Cluster(workers=4), gradients=200)
        >>> run.figures["loss"] < run.trace[0].loss
        True
    """

    def check(self, n: int) -> None:
        pass

    def horizon(self, gradients: int, workers: int) -> int:
        return gradients

    def running(self, method: Method, gradients: int, workers: int) -> Method:
        """A chosen ``method`` with this one's rule, for a run of so many ``workers`` that has had ``gradients``."""
        stride = 1 if isinstance(method, ServerOptimizer) else workers

        def paced(rule: Rule) -> Rule:
            lr = Paced(rule.lr, gradients, stride) if isinstance(rule.lr, Schedule) else rule.lr
            if isinstance(rule, Grouped):
                return replace(rule, lr=lr, groups=tuple(map(paced, rule.groups)))  # type: ignore[arg-type]
            return replace(rule, lr=lr)

        rule = paced(self.rule)
        return with_rule(method, rule) or with_server_rule(method, rule)


class Conditions(NamedTuple):
    """What the choice depends on. Times are seconds."""

    steps: Sequence[float]  # the mean time of a step, for each worker
    lockstep: float  # the mean time until all workers have taken one step
    exchange: float  # the time of one average of the model
    rule: Rule | None  # the optimizer's settings; None: it is code, which only workers can run
    server_fits: bool = True  # whether the host has the memory for a server
    own_steps: bool = False  # whether the script steps by itself, so that no gradient can be exchanged
    parameters: int = 0  # of the model; 0: not known
    sparse_fits: bool = True  # whether the host has the memory for SparseLoCo


class Choice(NamedTuple):
    """A method, with default rules in the place of the optimizer, and the reason for it."""

    method: Method
    why: str


def choose(conditions: Conditions) -> Choice:
    """The method that promises the most progress in a second."""
    steps, lockstep, exchange, rule, server_fits, own_steps, _, _ = conditions
    n, usual = len(steps), median(steps)
    together = n / (lockstep + exchange)

    least = ADAPTIVE_STEPS if rule is not None and rule.adaptive else ROUND_STEPS
    seconds = _rounded(max(least * usual, ROUND_EXCHANGES * exchange))
    busy = seconds / (seconds + exchange + usual / 2)
    options: list[tuple[float, Method, str]] = [
        (ADVANTAGE * together, LocalSGD(period=1) if own_steps else AllReduce(), "all-reduce loses little"),
        (
            ROUND_WORTH * busy * sum(1 / step for step in steps),
            rounds(seconds, rule),
            f"in rounds by the clock, workers compute {100 * busy:.0f} % of the time",
        ),
    ]
    if rule is not None and server_fits and not own_steps and n > 1:
        transfer = _transfer(exchange, n)
        rate = min(sum(1 / (step + 2 * transfer) for step in steps), 1 / max(VISIT * transfer, 1e-12))
        options.append((rate, server(rule, n), "with a server no worker waits for another"))
    _, method, reason = max(options, key=lambda option: option[0])
    if seconds > TOO_LONG * least * usual and (sparse := _sparse_option(conditions, least * usual, seconds / 2)):
        method, reason = sparse.method, f"dense rounds would last {seconds / usual:.0f} steps, and {sparse.why}"
    facts = (
        f"a step takes {_time(usual)} ({_time(min(steps))} to {_time(max(steps))}) and an exchange {_time(exchange)}, "
        f"so in lockstep {n} workers would compute {100 * fmean(steps) / (lockstep + exchange):.0f} % of the time"
    )
    return Choice(method, f"{facts}; {reason}")


def _sparse_option(conditions: Conditions, shortest: float, longest: float) -> Choice | None:
    """SparseLoCo with rounds from ``shortest`` to ``longest`` seconds; None if it cannot run, or needs longer ones.

    The host's link is taken to be like the others. It carries the n messages, and then the n - 1 of each reply.
    """
    steps, size, n = conditions.steps, conditions.parameters, len(conditions.steps)
    if not (conditions.sparse_fits and size and n > 1 and conditions.exchange >= SLOW):
        return None
    wire = n * n * _transfer(conditions.exchange, n) * SparseLoCo().packed(size) / (4 * size)
    seconds = _rounded(max(shortest, ROUND_EXCHANGES * wire, ROUND_CODINGS * CODING * size))
    if seconds > longest:
        return None
    # The reply also waits for the slowest step and for the host. More would only hold back minibatches from others.
    overtime = math.ceil((1.5 * wire + max(steps) + CODING * size) / min(steps))
    method = sparse_rounds(seconds, conditions.rule, round(seconds / median(steps)), overtime)
    return Choice(method, f"workers compute while sparse messages travel, for about {_time(wire)}")


def _transfer(exchange: float, workers: int) -> float:
    """The time of one model through one link, if a ring of so many ``workers`` averages it in an ``exchange``."""
    return exchange * workers / (2 * (workers - 1))


def sparse_rounds(seconds: float, rule: Rule | None, period: int, overtime: int) -> SparseLoCo:
    """Rounds by the clock with sparse messages. As in `rounds`, only the short steps of an adaptive rule are enlarged."""
    method = SparseLoCo(period=period, seconds=seconds, overtime=overtime)
    return method if rule is not None and rule.adaptive else replace(method, merge=WeightedMean())


def rounds(seconds: float, rule: Rule | None, grace: float | None = None) -> DiLoCo:
    """Rounds by the clock. The steps of an adaptive rule are short, and the outer momentum adds them up."""
    lr, momentum = (0.7, 0.8) if rule is not None and rule.adaptive else (1.0, 0.0)
    return DiLoCo(seconds=seconds, grace=grace, outer_lr=lr, outer_momentum=momentum)


def server(rule: Rule, workers: int) -> ServerOptimizer:
    """A server with the gap penalty. Adam bounds its steps by itself, so its gain falls later than that of SGD. But its
    first steps have the full length, however small the gradients are, so it warms up for longer."""
    full_up_to, warmup = (64, 8) if rule.adaptive else (8, 1)
    method = DanaGA() if has_momentum(rule) else GapAware()
    return ServerOptimizer(method, gain=ByWorkers(1.0, full_up_to), warmup=warmup * workers)


def safer(method: Method) -> Method:
    """A method of `choose`, or of this function, with less than half of its gain."""
    if isinstance(method, ServerOptimizer):
        assert isinstance(method.gain, ByWorkers)
        return replace(method, gain=ByWorkers(method.gain / 4, method.gain.workers))
    if isinstance(method, SparseLoCo):
        assert isinstance(method.outer_lr, float)
        return replace(method, outer_lr=method.outer_lr / 4)
    if isinstance(method, DiLoCo):
        outer = method.sgd()
        assert isinstance(outer.lr, float)
        return replace(method, outer_lr=outer.lr / (2 if outer.momentum else 4), outer_momentum=0.0)
    return DiLoCo(period=1, outer_lr=0.25, outer_momentum=0.0)  # a part of each step of any optimizer


def _rounded(seconds: float) -> float:
    return float(f"{seconds:.2g}")


def _time(seconds: float) -> str:
    return f"{seconds:.3g} s" if seconds >= 1 else f"{1000 * seconds:.3g} ms"
