"""Collects the measured times of all workers and links, and predicts the next steps from them."""

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial

from ..auto.outlook import FEWER, LARGER
from ..core.tiles import Bits
from ..runtime.protocol.accounts.jobs import Timing
from .bookkeeping import Capacity, OpenJob, OpenStep
from .choice import Evidence, Prospect, SpeedLimit, limits, worst_of
from .pieces import Coding
from .plan import MAIN, WorkerSpeed, split, timed
from .times import INSTANT, ComputeTimes, HelperTimes, LinkTimes, MainLink, RunningMedian, total_computing

NEARLY_FREE = 0.015
"""A finer coding is chosen if it lengthens a step by at most this fraction."""
SHORT_MESSAGE, TINY_MESSAGE = 1 << 18, 1 << 13
"""Bytes up to which a message is dense before its link is timed, and on any link: a few packets take only its
latency."""
HEAVY = 20_000_000
"""The bytes of a dense message from which a codec may pay even on one machine, where it has at least 8 bits."""
LIGHT_INPUTS, UNTIMED_INPUTS = 1 << 16, 1 << 20
"""Bytes up to which the micro-batches of a step travel on any link, and on one that is not timed yet."""
INPUTS_SHARE = 0.03
"""Otherwise they travel if that takes at most this share of a step, and go on doing so up to twice as much."""
PACKED_PER_SECOND = 3e8
"""How many bytes of micro-batches are packed, passed on and unpacked in a second."""
EVIDENCE = 3
"""Jobs after which a helper's speed counts as known. The first ones compile and allocate."""
TYPICAL = 4
"""How many of the last steps stand for those to come."""
LEAST_PATIENCE = 0.05
"""The seconds by which any job may be late, since a process may have to wait that long for a core."""
UNHEARD, UNHEARD_SHARE = 2.0, 0.02
"""Weight deltas that no helper needs are at least `UNHEARD` seconds apart, and take at most this share of the time."""


class Measures:
    """The main worker's measurements of a run, and its predictions from them: each worker's speed, the finest coding
    that costs no time, and the bottleneck.

    Only the `Dealer` and its engine add times. A prediction changes nothing. It works from the first step on, because a
    helper that has not been timed yet counts as being as fast as the main worker.

    Args:
        codings: The quantizations that the run may use, the finest first.
    """

    def __init__(self, codings: Sequence[Coding]) -> None:
        self.helpers: dict[int, HelperTimes] = {}
        self.capacities = defaultdict[int, Capacity](Capacity)
        self.own = ComputeTimes()
        self.link = MainLink(LinkTimes(), LinkTimes())
        self.loading, self.serial, self.coding = RunningMedian(), RunningMedian(), RunningMedian()  # see `Prospect`
        self.is_cutting = False
        """Whether steps are usually cut at present."""
        self.micro_batches = 0
        """The number of micro-batches in a typical step."""
        self._codings = codings
        self._uncut: deque[Sequence[float]] = deque(maxlen=TYPICAL)  # of the last steps, if those were cut
        self._steps: deque[Sequence[float]] = deque(maxlen=TYPICAL)

    def add_step(self, sizes: Sequence[float], uncut: Sequence[float] = ()) -> None:
        """Add the ``sizes`` of a step's micro-batches, or of the parts of those that are ``uncut``. The short last step
        of an epoch is not typical, nor is an uncut one among cut ones."""
        count = len(uncut or sizes)
        is_cut = len(sizes) > count
        if count < self.micro_batches or (self.is_cutting and not is_cut and self._steps):
            return
        if is_cut != bool(self._uncut):
            self._steps.clear()
            self._uncut.clear()
        self.micro_batches = count
        self._steps.append(sizes)
        if is_cut:
            self._uncut.append(uncut)

    def add_computing(self, worker: int, job: OpenJob, seconds: Mapping[int, float]) -> None:
        """Add the ``seconds`` that a helper has reported for micro-batches of its ``job``, each only once."""
        for index, size in job.sizes.items():
            if index in seconds and index not in job.timed:
                is_quiet = 0 < len(job.timed) < len(job.sizes) - 1  # the first and the last one overlap with messages
                job.timed.add(index)
                self.helpers[worker].compute.add(size, seconds[index], is_quiet)

    def add_job(self, worker: int, job: OpenJob, timing: Timing, now: float) -> None:
        """Add the ``timing`` of a ``job`` that a helper has completed ``now``."""
        times = self.helpers[worker]
        if job.helper.rest.has_grown and job.is_sent:  # it has been idle for long, so its earlier times are out of date
            times.forget()
        self.add_computing(worker, job, timing.computed)
        if job.is_sent:
            times.add(timing, None if job.is_early else now - job.began, job.coding, job.followers, job.senders)
            self.link.out.add(job.coding.weight_delta_bytes, timing.main_out, 1)
            self.link.back.add(job.coding.gradient_bytes, timing.main_in, job.senders)

    def add_sizes(self, worker: int, job: OpenJob, timing: Timing, present: OpenStep) -> bool:
        """Record which sizes a helper has computed in a ``job``, and on which it has failed.

        Returns:
            True if the helper gets a `Capacity.limit` because of a failure.
        """
        capacity, sizes = self.capacities[worker], job.sizes
        capacity.add(sizes[index] for index in timing.computed if index in sizes)
        failed = min((sizes[index] for index in timing.failed if index in sizes), default=None)
        if failed is None or timing.has_failed_on_part or timing.has_failed_after_part:
            return False
        return capacity.fail(failed, present.number, min(present.sizes), timing.is_broken_off)

    @property
    def between(self) -> float:
        """The usual seconds from the end of a step to the beginning of the next."""
        return self.serial.usual() + self.loading.usual() + self.coding.usual()

    @property
    def timed(self) -> list[int]:
        return [worker for worker, times in self.helpers.items() if times.jobs]

    @property
    def is_settled(self) -> bool:
        """Whether further jobs are unlikely to change what is known of any helper."""
        return all(times.jobs > EVIDENCE for times in self.helpers.values())

    def speeds(
        self, helpers: Iterable[int], coding: Coding, with_main_link: bool = True, is_linear: bool = False
    ) -> dict[int, WorkerSpeed]:
        """Return the speeds of the main worker and of these ``helpers``. One that is not timed yet gets the main
        worker's.

        Args:
            helpers: The numbers of the helpers.
            coding: The quantization of their messages.
            with_main_link: Whether to count the link between the main worker and the host.
            is_linear: Whether to fit the times without a `WorkerSpeed.floor`. That is always so while steps are cut.
        """
        fitted = ComputeTimes.linear_speed if is_linear or self.is_cutting else ComputeTimes.speed
        own = fitted(self.own, WorkerSpeed(1.0))
        speeds, link = {MAIN: own}, self.link if with_main_link else None
        for worker in helpers:
            times = self.helpers[worker]
            computing = fitted(times.compute, own)
            speed = times.speed(computing, coding, link) if times.jobs else own
            speeds[worker] = speed._replace(limit=self.capacities[worker].limit)
        return speeds

    def own_time(self, sizes: Iterable[float]) -> float:
        """The seconds that the main worker needs for micro-batches of these ``sizes``."""
        return total_computing(self.speeds((), self._codings[0])[MAIN], [list(sizes)])

    def patience(self, job: OpenJob) -> float:
        """Return the seconds by which a ``job`` may be late before the main worker computes its micro-batches itself.

        That is as long as the main worker would need for them, which at most doubles their cost. An early job may also
        take twice as long on the link, since losing it would hold up the helper's next job too.
        """
        sizes = [*job.sizes.values(), *filter(None, [job.repeated])]
        patience = max(self.own_time(sizes), LEAST_PATIENCE)
        return patience + job.transfer if job.is_early else patience

    def is_weight_delta_due(self, seconds: float, coding: Coding) -> bool:
        """Whether it is cheap enough to publish a weight delta that no helper needs, only to keep the host's snapshots
        current. The last one was published ``seconds`` ago, and the run has this ``coding``."""
        cost = self.coding.usual() + self.link.out.seconds(coding.weight_delta_bytes)
        return seconds >= max(UNHEARD, cost / UNHEARD_SHARE)

    def lone_times(self, sizes: Sequence[float], coding: Coding) -> dict[int, float]:
        """The seconds that each timed worker would need for micro-batches of these ``sizes``, if it had no messages."""
        times = {MAIN: self.own} | {worker: self.helpers[worker].compute for worker in self.timed}
        speeds = self.speeds(self.timed, coding)
        return {w: total_computing(speed, [sizes]) * times[w].undisturbed(speed) for w, speed in speeds.items()}

    def slowness_of(self, helper: int, coding: Coding) -> str:
        """What a share would cost a ``helper``, as a clause of a notice."""
        speeds, sizes = self.speeds([helper], coding), self._steps[-1]
        speed, step = speeds[helper], total_computing(speeds[MAIN], [sizes])
        return (
            f"a share would not shorten a step: it computes a micro-batch in {speed.computing(min(sizes)):.2g} s, its "
            f"messages take {speed.delay + speed.down + speed.up:.2g} s, and worker 0 computes a whole step in {step:.2g} s"
        )

    def is_light(self, size: float, helper: int, has_travelled: bool) -> bool:
        """Whether micro-batches of this ``size`` in bytes reach a ``helper`` without slowing the step."""
        times, count = self.helpers[helper], len(self.helpers)
        if size <= LIGHT_INPUTS or not (times.jobs and self.own.samples):
            return size <= UNTIMED_INPUTS
        seconds = size / PACKED_PER_SECOND + self.link.out.seconds(size) + count * times.down.seconds(size)
        step = self.own_time(self._steps[-1]) / (1 + count)
        return seconds <= (2 * INPUTS_SHARE if has_travelled else INPUTS_SHARE) * (step + self.loading.usual())

    def coding_for(self, helpers: Sequence[int], are_near: bool) -> Coding:
        """The finest coding that the computations of these ``helpers`` hide. ``are_near``: all are on the host's
        machine."""
        codings = self._codings[:1] if self._codings[0].gradient_bytes <= TINY_MESSAGE else self._codings
        if are_near and len(codings) > 1:
            is_heavy = codings[0].gradient_bytes >= HEAVY
            codings = [coding for coding in codings if coding.weight_delta >= Bits.EIGHT] if is_heavy else codings[:1]
        known = [worker for worker in helpers if self.helpers[worker].jobs]
        if len(codings) == 1 or not (known and self._steps):
            if codings[0].gradient_bytes <= SHORT_MESSAGE:
                return codings[0]
            return next((coding for coding in reversed(codings) if coding.weight_delta >= Bits.FOUR), codings[0])

        def seconds(speeds: dict[int, WorkerSpeed]) -> float:
            """Those of the splits. If times vary, a helper that seems to have time to spare may be the last one."""
            total = 0.0
            for (shares, planned), sizes in zip(splits, steps, strict=True):
                late = {w: s._replace(start=(s.spread + speeds[MAIN].spread) * planned) for w, s in speeds.items()}
                total += timed(shares, sizes, late | {MAIN: speeds[MAIN]}).seconds
            return total

        steps, shortest = [dict(enumerate(sizes)) for sizes in self._steps], self.speeds(known, codings[-1])
        splits = [split(sizes, shortest) for sizes in steps]
        spare = NEARLY_FREE * sum(each.seconds for each in splits)
        limit = seconds(shortest) + spare
        for coding in codings[:-1]:
            speeds = self.speeds(known, coding)
            if all(len(each.shares) == 1 for each in splits):  # only trials are given out
                if max(speed.down + speed.up for speed in speeds.values()) <= spare / len(splits):
                    return coding
            elif seconds(speeds) <= limit:
                return coding
        return codings[-1]

    def evidence(self, coding: Coding, without: Collection[int] = ()) -> Evidence | None:
        """Return what is known about the speed of the run with this ``coding``, leaving out the helpers in ``without``.
        None if no other helper has been timed."""
        helpers = [worker for worker in self.timed if worker not in without]
        if not (helpers and self._steps and self.own.samples):
            return None
        times = self.loading.usual(), self.serial.usual(), self.coding.usual()
        prospect = Prospect(list(self._steps), self.speeds(helpers, self._codings[-1]), *times, uncut=list(self._uncut))
        is_known = all(self.helpers[worker].jobs >= EVIDENCE for worker in helpers)
        return Evidence(prospect, coding, is_known, partial(self.limit_of, prospect))

    def limit_of(self, prospect: Prospect) -> SpeedLimit | None:
        """What holds back a run with this ``prospect``."""
        shortest, helpers, step = self._codings[-1], prospect.speeds.keys() - {MAIN}, prospect.seconds

        def sooner(part: Callable[[HelperTimes], float]) -> Prospect:
            """The prospect without one ``part`` of each helper's delay."""
            return prospect.with_speeds(
                lambda w, s: s if w == MAIN else s._replace(delay=max(0.0, s.delay - part(self.helpers[w])))
            )

        def share(seconds: float) -> str:
            return f"{100 * seconds / step:.0f} % of a step's time"

        slowest = max(max(self.helpers[w].down.seconds(1), self.helpers[w].up.seconds(1)) for w in helpers)
        latency, coding = (max(part(self.helpers[w]) for w in helpers) for part in (_latency, _coding))
        with_main_link = self.link.back.seconds(shortest.gradient_bytes)
        is_quantized = shortest.gradient is not Bits.DENSE
        work = "quantizing" if is_quantized else "packing and unpacking"
        candidates = [
            SpeedLimit(
                f"worker 0 loads all micro-batches of a step, which takes {share(prospect.loading)}",
                "add loader processes (num_workers, or dataloader_num_workers in a Trainer)",
                sooner(lambda times: times.late.usual())._replace(loading=0.0),
            ),
            SpeedLimit(
                f"the links of the helpers carry {_bandwidth(slowest)}",
                f"use faster links, or {FEWER}",
                prospect.with_speeds(lambda w, s: s if w == MAIN else s._replace(down=0.0, up=with_main_link)),
            ),
            SpeedLimit(
                f"the link from worker 0 to the host carries {_bandwidth(max(link.seconds(1) for link in self.link))}",
                "run the host on the machine of worker 0",
                prospect._replace(speeds=self.speeds(helpers, shortest, with_main_link=False)),
            ),
            SpeedLimit(
                f"a job and its answer take {1000 * latency:,.0f} ms on their way",
                f"use machines that are closer to each other, or {LARGER}",
                sooner(_latency),
            ),
            SpeedLimit(
                f"{work} the messages takes {share(prospect.coding + coding)}",
                f"{FEWER}, or {LARGER}",
                sooner(_coding)._replace(coding=0.0),
            ),
        ]
        return worst_of(prospect, [*candidates, *limits(prospect)])


def _latency(times: HelperTimes) -> float:
    """Latency also makes a helper late, because its request for a job is on its way."""
    latency = times.latency.usual()
    return latency + min(latency, times.late.usual())


def _coding(times: HelperTimes) -> float:
    return times.coding.usual()


def _bandwidth(byte_seconds: float) -> str:
    return f"{float(f'{8e-6 / max(byte_seconds, INSTANT):.2g}'):,g} Mbit/s"
