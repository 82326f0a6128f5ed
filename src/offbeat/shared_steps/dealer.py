"""The main worker's scheduler for a shared step: who computes which micro-batch, and how long to wait for a helper.

The caller is `LeaderLoop.step` or the simulator.
It calls `Dealer.begin`, and then carries out each action that `Dealer.next` returns, until that is None:

    Deal, DealAhead, CloseJobs   send jobs to helpers, or tell them that their jobs are complete
    Compute                      compute a micro-batch at the main worker
    Add                          check a helper's gradient
    Wait                         wait for helpers

It then calls `Dealer.end`, lets the optimizer step, and publishes the weight delta to the `Dealer.audience`.

Micro-batches stay in the step's queue for as long as possible. Whenever the main worker needs one, or a helper asks for
more with `Dealer.claim`, the dealer plans the rest of the step and deals only what that worker needs now. A job that is
overdue, lost or bad goes back to the queue. Whatever arrives for it later is used only to measure times.

If the caller names the following step's micro-batches too, the dealer gives those out as *early* jobs. A helper begins
such a job when it is done with its present one, at an estimate of the weights unless the true ones have arrived.
Without a following step, the same code trains in lockstep.

If the caller cuts a step, the dealer gets the parts, and treats each as a micro-batch: see `script.cuts`.

A *duplicate* job has micro-batches that the main worker computes too, so nobody waits for it. It is either an audit, or
a *trial*, which measures the speed of a helper that gets no other work.

Two safeguards cover what no plan foresees: the `GradientScreen` rejects absurd gradients, and the `Brake` pauses all
dealing while it makes the steps slower.
"""

import math
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import wraps
from typing import Concatenate, NamedTuple

from .._base.switches import Wish
from ..core.tiles import Bits
from ..runtime.protocol.accounts.jobs import AuditResult, JobExtent, Timing
from .auditor import Auditor
from .backoff import Backoff
from .bookkeeping import Ends, Helper, HelperPool, OpenStep
from .lag import Lag
from .measures import Measures
from .pieces import Coding
from .plan import MAIN, WorkerSpeed, seconds_ahead, split
from .planner import REVIEWED, CloseJobs, Deal, DealAhead, JobPlanner, StepOutlook
from .review import RunReview
from .times import INSTANT, KEPT, HelperTimes

ABSURD = 100.0
"""A helper's gradient is rejected if its norm per micro-batch is more than this many times the largest recent norm of
the main worker's own."""
LOSING, FIRST_BREAK, LONGEST_BREAK = 8, 16, 1024
"""Dealing pauses for `FIRST_BREAK` to `LONGEST_BREAK` steps if most of the last `LOSING` were slower than alone."""


class GradientScreen:
    """Recognizes a bad gradient, as from a faulty GPU, by comparing its norm with those of the main worker's recent
    gradients. Each of those norms costs a pass over the gradient, so it asks for few of them."""

    def __init__(self) -> None:
        self._norms: deque[float] = deque(maxlen=KEPT)

    def judge(self, step: int, grad_norm: float, own: Callable[[], float] | None) -> tuple[bool, bool]:
        """Check a helper's gradient in the ``step`` with this number.

        Args:
            step: The number of the present step.
            grad_norm: The gradient's norm, divided by the number of its micro-batches.
            own: Returns the norm of the main worker's gradient. None if that has computed nothing in this step.

        Returns:
            Whether the gradient is plausible, and whether the main worker's own is finite, as far as that was checked.
        """
        is_finite, is_suspect = True, not grad_norm <= ABSURD * max(self._norms, default=0.0)
        if own is not None and (is_suspect or step % KEPT == 0):
            is_finite = self._add(own())
        return grad_norm <= ABSURD * max(self._norms, default=0.0), is_finite

    def _add(self, grad_norm: float) -> bool:
        if math.isfinite(grad_norm):
            self._norms.append(grad_norm)
        return math.isfinite(grad_norm)


class Brake:
    """Pauses all dealing while shared steps are slower than the main worker alone, whatever the plans say."""

    def __init__(self) -> None:
        self.pause = Backoff(FIRST_BREAK, LONGEST_BREAK)
        self._gains: deque[float] = deque(maxlen=LOSING)

    def add(self, step: int, gain: float) -> None:
        """Add the seconds that helpers have saved in a ``step``."""
        self._gains.append(gain)
        if len(self._gains) == LOSING and sorted(self._gains)[LOSING // 2] < 0:
            self.pause.pause(step)
            self._gains.clear()
        elif len(self._gains) == LOSING and min(self._gains) > 0:
            self.pause.recover()


FOLLOWS = 3
"""For this many steps after its last job, a helper still gets every weight delta."""


class Compute(NamedTuple):
    """Tells the caller to compute a micro-batch at the main worker, and to accumulate its gradient. The dealer takes
    the next call of `Dealer.next` as the end of that work."""

    micro_batch: int


class Add(NamedTuple):
    """Tells the caller that a helper's gradient has arrived completely. The caller must call one of
    `Dealer.try_commit_gradient`, `Dealer.take_back` and `Dealer.distrust`, and adds the gradient only if the first
    returns True."""

    helper: int


class Wait(NamedTuple):
    """Tells the caller to wait until a helper reports or leaves, but no longer than ``until``. Returning sooner does no
    harm. At that time a job becomes overdue, and the main worker computes its micro-batches itself."""

    until: float


Action = Deal | DealAhead | CloseJobs | Compute | Add | Wait


def _atomic[**P, T](method: Callable[Concatenate[Dealer, P], T]) -> Callable[Concatenate[Dealer, P], T]:
    """Make a ``method`` of the dealer hold its lock."""

    @wraps(method)
    def locked(dealer: Dealer, /, *args: P.args, **kwargs: P.kwargs) -> T:
        with dealer._lock:
            return method(dealer, *args, **kwargs)

    return locked


class Dealer:
    """Schedules the micro-batches of the main worker's steps, so that each counts exactly once, whatever the helpers
    do.

    The dealer has no clock and no thread, and no call waits. One thread drives it and passes the time in seconds.
    Another thread may call `claim` at any moment.

    Args:
        codings: The quantizations that messages may use, the finest first.
        is_forced: Whether the user has asked for shared steps. If so, no notice suggests whole steps.
        auditor: Decides when helpers are audited. Without one, they never are.
        ahead: Whether the user wants helpers to work one step ahead: see `Lag`.
    """

    def __init__(
        self, codings: Sequence[Coding], is_forced: bool, auditor: Auditor | None = None, ahead: Wish = "never"
    ) -> None:
        self.auditor = auditor or Auditor(names=())
        self.lag = Lag(ahead)
        self.helpers = HelperPool()
        self.measures = Measures(codings)
        self.review = RunReview(self.helpers, self.measures, self.lag, self.auditor, is_forced)
        self._planner = JobPlanner(self.helpers, self.measures, self.auditor, self.lag, codings[0])
        self._lock = threading.RLock()
        self._screen = GradientScreen()
        self._brake = Brake()
        self._present = OpenStep(0, (), Ends())
        self._following: OpenStep | None = None
        self._may_deal = True  # see `allow_jobs`
        self._last_piece = -math.inf  # see `note_piece`
        self._too_small: list[int] = []  # see `take_too_small`
        self._coded = 0.0  # the seconds spent on messages since the last step
        self._published: list[int] = []  # for each weight delta since the last step, the number of steps in it
        self._audited = 0  # the last step that an audit has slowed down
        self._free = math.inf  # when the main worker finished its own share of the present step
        self._last: tuple[Action | None, float] = None, 0.0  # the last action, and when it was returned

    @property
    def coding(self) -> Coding:
        """The quantization of the latest weight delta. New jobs use it too."""
        return self._planner.coding

    @property
    def step(self) -> int:
        """The number of the present step. The dealer's first step has the number 1."""
        return self._present.number

    def sizes_of(self, index: int, micro_batch: int) -> tuple[float, float]:
        """Return two sizes in the present step: that of the micro-batch or part with this ``index``, and that of the
        script's whole ``micro_batch`` to which it belongs."""
        return self._present.sizes[index], self._present.uncut[micro_batch]

    def _open_step(self, number: int) -> OpenStep | None:
        """Return the present or the following step if it has this ``number``, and otherwise None."""
        return next((each for each in (self._present, self._following) if each and each.number == number), None)

    # events

    @_atomic
    def join(self, worker: int, is_near: bool, parts: int = 1, has_other_data: bool = False) -> Helper:
        """Add a helper, in place of any earlier one with the same number, and return its record.

        Args:
            worker: The helper's number.
            is_near: Whether it and the main worker are both on the host's machine.
            parts: How many of its own, smaller micro-batches make one of the main worker's.
            has_other_data: Whether its dataset is known to differ from the main worker's.
        """
        self.leave(worker)
        self.helpers[worker] = Helper(is_near, self.auditor.admit(worker, parts), self.step)
        self.helpers[worker].has_other_data = has_other_data
        self.measures.helpers[worker] = HelperTimes()
        self._brake.pause.recover()
        self._planner.forget_coding()
        return self.helpers[worker]

    @_atomic
    def leave(self, worker: int) -> None:
        """Remove a helper, and requeue its unfinished jobs. A gradient that has arrived completely still counts."""
        for step in filter(None, (self._present, self._following)):
            if worker in step.awaited and not step.awaited[worker].has_arrived:
                step.take_back(worker)
        self.helpers.pop(worker, None)
        self.auditor.records.pop(worker, None)
        self.measures.helpers.pop(worker, None)

    @_atomic
    def report(
        self, worker: int, step: int, timing: Timing | None, now: float, finding: AuditResult | None = None
    ) -> bool:
        """Record that a helper's job has ended. Micro-batches that its gradient lacks go back to the queue.

        Args:
            worker: The helper's number.
            step: The number of the job's step.
            timing: What the helper has computed, and how long that took. None if the job was dropped.
            now: When the report arrived.
            finding: The helper's result, if the job was an audit.

        Returns:
            True if the gradient is still needed, so that the caller must keep it for an `Add`.
        """
        helper = self.helpers.get(worker)
        if helper is None or (job := helper.jobs.pop(step, None)) is None:
            return False
        owner = self._open_step(step)
        if timing is not None and self.measures.add_sizes(worker, job, timing, self._present):
            self._too_small.append(worker)
        if finding is not None:
            self.auditor.add(worker, step, finding)
            self._audited = max(self._audited, self.step)
        if timing is None or not timing.computed or not timing.computed.keys() <= job.sizes.keys():
            helper.note_fault()
            if owner is not None:
                owner.take_back(worker)
            return False
        self.measures.add_job(worker, job, timing, now)
        if job.is_sent and job.is_early and timing.gradient_error is not None:
            self.lag.guard.add(step, timing.gradient_error)
            self._present.gradient_error = timing.gradient_error
        if owner is None or worker not in owner.awaited:
            helper.note_success(is_checked=False)  # it was a duplicate, or only late, which its times show
            return False
        owner.requeue(index for index in job.sizes if index not in timing.computed)
        job.sizes, job.has_arrived = {index: job.sizes[index] for index in timing.computed}, True
        job.is_early, job.is_open = timing.is_early, False
        return True

    @_atomic
    def claim(self, worker: int, step: int, done: int, seconds: Mapping[int, float], now: float) -> JobExtent:
        """Answer a helper that asks for more micro-batches of its step.

        Args:
            worker: The helper's number.
            step: The number of the job's step.
            done: How many micro-batches of the job it has finished.
            seconds: The computing time of each finished one that counts, by index.
            now: The present time, at which the helper is taken to begin its next micro-batch.

        Returns:
            All micro-batches that the job now has. There are none if the job is no longer awaited.
        """
        owner = self._open_step(step)
        job = None if owner is None else owner.awaited.get(worker)
        if owner is None or job is None:
            return JobExtent([])
        if not job.is_open:
            return job.extent
        self.measures.add_computing(worker, job, seconds)
        job.note_claim(done, self.measures.speeds([worker], job.coding)[worker], now)
        self._planner.extend_job(worker, owner, self._outlook(now))
        return job.extent

    def allow_jobs(self, is_allowed: bool) -> None:
        """Allow or forbid new jobs. While they are forbidden, the main worker computes the micro-batches itself."""
        self._may_deal = is_allowed

    def note_piece(self, arrival: float) -> None:
        """Record when the latest piece of a helper's gradient arrived. Decoding it slows the main worker down, so the
        micro-batch that it was computing then does not show its speed alone."""
        self._last_piece = arrival

    def take_too_small(self) -> list[int]:
        """Return the helpers that have got a `Capacity.limit` since the last call, so that the user can be warned."""
        workers, self._too_small = self._too_small, []
        return workers

    @_atomic
    def take_back(self, worker: int) -> None:
        """After `Add`, drop a helper's gradient and requeue its micro-batches, without blaming the helper."""
        self._present.take_back(worker)

    @_atomic
    def distrust(self, worker: int) -> None:
        """After `Add`, drop the gradient of a helper that trains other parameters, and requeue its micro-batches. The
        helper then gets only trials."""
        self.take_back(worker)
        if worker in self.helpers:
            self.helpers[worker].note_fault(is_grave=True)

    @_atomic
    def try_commit_gradient(self, worker: int, grad_norm: float, own_norm: Callable[[], float]) -> bool:
        """After `Add`, count a helper's gradient, or requeue its micro-batches if the norm is implausible or the helper
        still has to pass an audit. So a false alarm only costs time.

        Args:
            worker: The helper's number.
            grad_norm: The norm of its gradient, or NaN if that is unusable.
            own_norm: Returns the norm of the main worker's gradient so far. That is costly, and rarely called.

        Returns:
            True if the caller must add the gradient.
        """
        step = self._present
        job = step.awaited[worker]
        helper, count = job.helper, len(job.sizes)
        is_plausible, is_own_finite = self._screen.judge(
            self.step, grad_norm / count, own_norm if step.counted[MAIN] else None
        )
        if is_plausible:
            helper.note_success(is_checked=True)
        elif is_own_finite:  # else the step is to blame, or a scaler
            helper.note_fault()
        step.has_planned &= is_own_finite  # a step that overflows says nothing about what sharing gains
        if helper.audits.owed or not is_plausible:
            step.take_back(worker)
            return False
        step.counted[worker] += count
        step.shares[worker] = sum(job.sizes.values()) / sum(step.sizes) if step.is_cut else count / len(step.sizes)
        if job.is_early:
            step.early += count
            self.lag.has_counted = True
        del step.awaited[worker]
        return True

    # a step

    def wants_following(self) -> bool:
        """Before `begin`, whether the caller should also load the step after that one, and pass it as ``following``."""
        is_wanted = self.lag.is_possible and self.lag.needs_jobs(self.step + 2)
        return is_wanted and bool(self.helpers) and not self._brake.pause.is_paused(self.step)

    def has_early_jobs(self, ends: Ends) -> bool:
        """Before `begin`, whether helpers already have early jobs for that step, and these were planned for the same
        ``ends``."""
        return self._following is not None and bool(self._following.awaited) and self._following.ends == ends

    def free_for_next_step(self) -> list[int]:
        """Before `begin`, return the helpers that can get a share of that step."""
        idle = self.helpers.idle
        is_held = self._brake.pause.is_paused(self.step) or self.auditor.is_due(self.step + 1, idle)
        return [worker for worker in idle if self.helpers[worker].is_planned and self._may_deal and not is_held]

    def seconds_uncut(self, sizes: Sequence[float], speeds: Mapping[int, WorkerSpeed]) -> float:
        """Predict the seconds of a step whose micro-batches have these ``sizes`` and are not cut. That includes the
        time between two steps."""
        seconds = split(dict(enumerate(sizes)), speeds).seconds + self.measures.between
        if not self.lag.is_on:
            return seconds
        return min(seconds, seconds_ahead([sizes], speeds, self.measures.between, self._present.ends.keeps_last))

    @property
    def early_helpers(self) -> list[int]:
        """Right after `begin`, the helpers that have early jobs for this step whose gradients may count."""
        return list(self._present.awaited)

    @property
    def has_following(self) -> bool:
        """Whether the last call of `begin` has named the micro-batches of the following step too."""
        return self._following is not None

    @_atomic
    def drop_early(self) -> None:
        """Requeue the micro-batches of all early jobs, because something that they relied on has changed. Call it
        before the step's first action."""
        for step in filter(None, (self._present, self._following)):
            for worker in list(step.awaited):
                step.take_back(worker)
            step.has_planned = False

    @_atomic
    def begin(
        self,
        sizes: Sequence[float],
        now: float,
        loading: float = 0.0,
        ends: Ends = Ends(),  # noqa: B008
        following: Sequence[float] | None = None,
        uncut: Sequence[float] | None = None,
    ) -> None:
        """Begin the next step.

        Args:
            sizes: The size of each micro-batch, or of each part if the step is cut. All must be above 0. If the step
                `has_early_jobs`, they must be those that the last call passed as ``following``.
            now: The present time.
            loading: The seconds that it took to load the micro-batches.
            ends: Which micro-batches the main worker must compute itself.
            following: The sizes in the step after this one, if helpers may begin that early.
            uncut: The sizes of the script's whole micro-batches, if the step is cut.
        """
        number, prepared, ended = self.step + 1, self._following, self._present.ended
        self._present = OpenStep(number, sizes, ends)
        if prepared is not None and self.has_early_jobs(ends):
            self._present = prepared
        elif prepared is not None:
            self._present.served = prepared.served
        self._following = None if following is None else OpenStep(number + 1, following, ends)
        measures = self.measures
        self._present.uncut = uncut or sizes
        measures.add_step(sizes, self._present.uncut)
        for capacity in measures.capacities.values():
            capacity.begin(self.step)
        measures.loading.append(loading)
        if ended <= now:
            measures.serial.append(max(0.0, now - ended - loading - self._coded))
        self._present.began, self._free, self._last = now, math.inf, (None, 0.0)

    @property
    @_atomic
    def has_queued(self) -> bool:
        """Whether the main worker is sure to compute another micro-batch of this step."""
        step = self._present
        return bool(self._planner.kept(step) if step.open_jobs else step.queue)

    @_atomic
    def next(self, now: float) -> Action | None:
        """Return the main worker's next action, or None if the step's gradient is complete. The call also says that the
        last action has ended ``now``."""
        match self._last:
            case Compute(index), began:
                # During the first micro-batch, the host may still be passing the weight delta on.
                is_relaying = bool(self._planner.followers and not self._present.counted[MAIN])
                is_quiet = self._last_piece < began and not is_relaying
                self.measures.own.add(self._present.sizes[index], now - began, is_quiet)
                self._present.own_seconds += max(now - began, INSTANT)
                self._present.counted[MAIN] += 1
            case Deal() | DealAhead() | CloseJobs() | Add(), began:
                self._coded += now - began
        self._present.own_began = None
        action = self._deal(now) or self._proceed(now)
        if isinstance(action, Compute):
            self._present.own, self._present.own_began = action.micro_batch, now
        self._last = action, now
        return action

    def _deal(self, now: float) -> Deal | DealAhead | None:
        """Return the most urgent jobs that can be given out now, if any."""
        planner, step, following = self._planner, self._present, self._following
        if not self._may_deal or self._free < math.inf or self._brake.pause.is_paused(self.step - 1):
            return None
        if audit := planner.deal_audit(step, now):
            self._audited = self.step + 1  # the next step gets no early jobs, or smaller ones
            return audit
        if deal := planner.deal_shares(step, now):
            return deal
        # A helper can estimate the next weights only from the weight delta of exactly one step.
        if following is not None and self._published == [1] and (ahead := planner.deal_ahead(step, following, now)):
            return ahead
        return planner.deal_trial(step, now)

    def _proceed(self, now: float) -> Action | None:
        """Choose the main worker's own next action. While it has nothing to compute, it takes overdue jobs back."""
        step = self._present
        while not step.queue:
            if not step.awaited:
                return None
            self._free = min(self._free, now)
            if arrived := [worker for worker, job in step.awaited.items() if job.has_arrived]:
                return Add(arrived[0])
            # No job is overdue while the main worker still has work of its own.
            until, worker = min(
                (max(self._free, job.expected) + self.measures.patience(job), worker)
                for worker, job in step.awaited.items()
            )
            if now < until:
                return Wait(until)
            step.take_back(worker)
        if not step.open_jobs:
            return Compute(step.queue.pop(0))
        shares, speeds = self._outlook(now).plan_rest(step, self._planner.kept(step))
        # A script may take its last micro-batch for the step's end, so none is to be left for it after that one.
        is_done = not shares[MAIN] or (step.ends.keeps_last and shares[MAIN] == [len(step.sizes) - 1])
        if not is_done:
            return Compute(*step.take(shares[MAIN][:1]))
        jobs = step.open_jobs
        for worker, job in jobs.items():
            job.grow(step.take(shares.get(worker, [])), speeds[worker])
            job.is_open = False
        return CloseJobs({worker: job.extent for worker, job in jobs.items()})

    def _outlook(self, now: float) -> StepOutlook:
        """Return the forecast of both open steps, as it looks ``now``."""
        return StepOutlook(self._present, self._following, self.measures, self.coding, now)

    @_atomic
    def end(self, now: float) -> None:
        """Record that the main worker has the step's whole gradient ``now``, and measure what the helpers have
        saved."""
        step, alone = self._present, self.measures.own_time(self._present.uncut)
        coded, self._coded, step.ended = self._coded + now - self._last[1], 0.0, now
        gain, step.own_seconds = alone - (self._last[1] - step.began) - coded, step.own_seconds + coded
        self._published.clear()
        self.auditor.note_help(step.dealt)
        if step.has_planned or self.step <= self._audited:
            seconds = now - step.began + self.measures.between
            self.auditor.budget.add_step(seconds, alone, gain, is_disturbed=self.step <= self._audited)
        if step.has_planned:
            self.measures.coding.append(coded)
            self._brake.add(self.step, gain)

    # after a step

    def audience(self, expects_edit: bool = False) -> list[int]:
        """Return the helpers that should get the weight delta of the step that has just ended. If there are none, it
        need not be published.

        A helper that is still busy with an old job is left out, so that no weight deltas queue up on a slow link.

        Args:
            expects_edit: Whether the script is likely to edit its weights before the next step. Publishing then waits
                for that edit, unless a helper's script may read the weights. Such a script makes the same edit, and so
                needs the weights from before it.
        """
        has_reader = any(helper.may_read(self.step) for helper in self.helpers.values())
        if expects_edit and not has_reader:
            return []
        if self._brake.pause.is_paused(self.step):
            return [worker for worker, each in self.helpers.items() if self.step + 1 in each.jobs]
        oldest = self.step if self.lag.pays or self._present.is_audited else self.step + 1
        current = (w for w, each in self.helpers.items() if all(step >= oldest for step in each.jobs))
        return [w for w in current if self.step < self.helpers[w].last_step + FOLLOWS]

    def seconds_to_send(self, size: float, helpers: Sequence[int]) -> float:
        """Predict the seconds that it costs to send these ``helpers`` an extra weight delta of ``size`` bytes between
        two steps. That includes the loss of the early jobs, which it invalidates."""
        measures = self.measures
        down = len(helpers) * max(measures.helpers[worker].down.seconds(size) for worker in helpers)
        lost = measures.own_time(self._present.uncut) if self._following and self._following.awaited else 0.0
        return max(down, measures.link.out.seconds(size)) + lost

    @_atomic
    def weight_delta_bits(self, steps: int) -> Bits:
        """Choose the codec for a weight delta that covers this many ``steps``.

        It may be finer than the `coding`: before an audit, whose comparison rounding would disturb, and for several
        steps, which helpers would follow too slowly with few bits.
        """
        self._planner.choose_coding(self.step)
        # A small gradient error shows that the rounding of a coarse delta will not disturb a routine audit either.
        is_harmless = self.lag.guard.is_small and not any(each.audits.owed for each in self.helpers.values())
        if self.auditor.is_due(self.step, self.helpers.idle) and not is_harmless:
            return max(self.coding.weight_delta, Bits.EIGHT)
        if steps > 1 and self.coding.weight_delta < Bits.EIGHT:
            return Bits.FOUR if self.coding.weight_delta is Bits.TERNARY else Bits.EIGHT
        return self.coding.weight_delta

    @_atomic
    def note_weight_delta(self, audience: Iterable[int], began: float, now: float, steps: int = 1) -> None:
        """Record that the main worker, from ``began`` until ``now``, has published a weight delta of this many
        ``steps`` to the helpers in the ``audience``."""
        self._published.append(steps)
        self._planner.note_followers(audience)
        self._coded += now - began

    @_atomic
    def figures(self) -> dict[str, float]:
        """Return the numbers that the trace records for the present step. `RunReview.figures` lists them."""
        return self.review.figures(self._present, self.coding)

    @_atomic
    def notice(self, now: float, steps_left: float | None, lapse: str = "") -> str:
        """Return a line for the terminal about the run's speed and result, or "" if there is no news. Call it before
        each step.

        Args:
            now: The present time.
            steps_left: How many steps the run still has, if that is known.
            lapse: See `Evidence.lapse`.
        """
        if self.measures.is_settled and self.step % REVIEWED:
            return ""
        return self.review.notice(self._present, self.coding, now, steps_left, lapse)
