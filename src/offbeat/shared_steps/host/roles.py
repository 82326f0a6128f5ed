"""The host as a go-between in shared steps: it knows who leads and who helps, and passes their messages on.

Whether a run takes shared or whole steps, its *way*, is fixed when its main worker first offers its steps. That worker
makes all plans: see `shared_steps`. The `JobBroker` guarantees it one answer to each job: the helper's `JobDone`, or a
`JobDropped`, or a `HelperLeft`. No job is in the run's accounts, since the lease of its step stays with the main
worker. The `DeltaRelay` passes its weight deltas on to the helpers.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from msgspec.structs import replace
from torch import Tensor

from ...core.tiles import Bits
from ...runtime.protocol.accounts.jobs import HelperJob, Role, Transit
from ...runtime.protocol.accounts.minibatches import PassKey
from ...runtime.protocol.accounts.notes import FORCED_SHARING, HAS_SHARED, SHARING, Unshared
from ...runtime.protocol.accounts.requests import AskJob, DeclareSharing
from ...runtime.protocol.hosting.records import Records
from ...runtime.protocol.hosting.sessions import Session
from ...runtime.protocol.wire import frames as f
from ...runtime.protocol.wire.events import Effect, Transmit
from ..plan import MAIN
from ..times import TransitMeter

WINDOW = 2
"""The pieces that may be under way to a helper without a job."""


@dataclass
class RelayedDelta:
    """The pieces of a weight delta that have reached the host so far, in their order."""

    version: int  # of the model after it
    bits: Bits
    pieces: list[Tensor] = field(default_factory=list)


@dataclass
class FollowingHelper:
    """Which weight deltas and pieces the host has sent to a helper, and which it is to send."""

    version: int | None  # of its model once it has all that; None: it has none of the host's
    goal: int = -1  # the version up to which it is to get deltas
    delta: RelayedDelta | None = None  # of which it has some pieces
    pieces: int = 0
    unconfirmed: int = 0


class DeltaRelay:
    """Passes the main worker's weight deltas on to the helpers, its `followers`, piece by piece and without decoding
    them.

    A helper's job comes after the delta, but must not wait behind it, or the helper could not begin before the delta's
    end. So until it has its job, a helper has only a few pieces under way, each of which it confirms. A helper that has
    missed some deltas gets them with its next job, as long as they are smaller than the model.

    ``send`` takes a helper's number, a frame and a piece, and ``now`` returns the time. A helper gets the pieces of a
    delta in their order, and a delta only if it can apply it: if it has the version before, or the delta is dense. If
    `can_update` is false for a helper that is behind, the caller must send it the model.
    """

    def __init__(self, send: Callable[[int, f.WeightDeltaPiece, Tensor], None], now: Callable[[], float]) -> None:
        self.followers: dict[int, FollowingHelper] = {}
        self._send = send
        self._now = now
        self._deltas: list[RelayedDelta] = []  # consecutive ones, of which the last may still be arriving
        self._count = 1  # of the pieces in a delta

    def begin(self, delta: RelayedDelta, pieces: int, audience: Iterable[int]) -> None:
        """Expect a ``delta`` of this many ``pieces``, and pass it on to the ``audience``."""
        if self._deltas and self._deltas[-1].version + 1 != delta.version:
            self._deltas.clear()
        self._deltas.append(delta)
        self._count = pieces
        for worker in self.followers.keys() & audience:
            self.followers[worker].goal = delta.version

    def add(self, piece: Tensor) -> None:
        """Keep the next piece of the delta that is arriving, and pass it on."""
        self._deltas[-1].pieces.append(piece)
        for worker in self.followers:
            self._pump(worker, is_paced=True)

    def abort(self) -> None:
        """Forget a delta that will not be completed."""
        if self._deltas and len(self._deltas[-1].pieces) < self._count:
            self._deltas.pop()
        for follower in self.followers.values():
            follower.goal = -1

    def trim(self, most_bytes: int) -> None:
        """After a delta, drop those that no helper needs, and the oldest of those beyond ``most_bytes``."""
        needed = [delta.version for each in self.followers.values() if (delta := self._next(each)) is not None]
        first = min([*needed, self._deltas[-1].version])
        self._deltas = [delta for delta in self._deltas if delta.version >= first]
        while (
            len(self._deltas) > 1 and sum(len(piece) for delta in self._deltas for piece in delta.pieces) > most_bytes
        ):
            del self._deltas[0]

    def confirm(self, worker: int) -> None:
        """Record that a helper has taken a piece, and send it the next."""
        if (follower := self.followers.get(worker)) is not None:
            follower.unconfirmed = max(0, follower.unconfirmed - 1)
            self._pump(worker, is_paced=True)

    def can_update(self, worker: int) -> bool:
        """Whether `flush` has anything for a helper. It then brings that to the last delta."""
        return self._next(self.followers[worker]) is not None

    def will_update(self, worker: int) -> bool:
        """Whether a helper can follow the next delta, or has some of it."""
        follower = self.followers[worker]
        return not self._deltas or follower.version == self._deltas[-1].version or self.can_update(worker)

    def flush(self, worker: int) -> None:
        """Send a helper all complete deltas that it lacks, at once."""
        complete = [delta.version for delta in self._deltas if len(delta.pieces) == self._count]
        self.followers[worker].goal = max([self.followers[worker].goal, *complete])
        self._pump(worker, is_paced=False)

    def _next(self, follower: FollowingHelper) -> RelayedDelta | None:
        """The delta that a helper needs next. A dense one is the model itself, so it needs none before that."""
        lacking = [delta for delta in self._deltas if follower.version is None or delta.version > follower.version]
        dense = [delta for delta in lacking if delta.bits is Bits.DENSE]
        if dense:
            return dense[-1]
        if lacking and lacking[0].version - 1 == follower.version:
            return lacking[0]
        return None

    def _pump(self, worker: int, is_paced: bool) -> None:
        follower = self.followers[worker]
        while (delta := self._next(follower)) is not None and delta.version <= follower.goal:
            if delta is not follower.delta:
                follower.delta, follower.pieces = delta, 0
            if follower.pieces == len(delta.pieces) or (is_paced and follower.unconfirmed >= WINDOW):
                return
            frame = f.WeightDeltaPiece(delta.version, follower.pieces, delta.bits, self._now(), wants_receipt=is_paced)
            self._send(worker, frame, delta.pieces[follower.pieces])
            follower.pieces += 1
            if is_paced:
                follower.unconfirmed += 1
            if follower.pieces == self._count:
                follower.version, follower.delta = delta.version, None


AWAY, AWAY_UNLAUNCHED = 86400.0, 600.0
"""Seconds for which helpers wait for a main worker that is away, before the run ends: with a launcher, which restarts
that worker, and without one."""
NOTICEABLE = 5.0
"""Seconds after which the terminal says that they wait."""
UNASKED = 20.0
"""Seconds for which a helper gets early jobs without asking. Then it asks once, to get the run's news and its
outline."""
WHOLE = "the workers take whole steps (local SGD), since {}"
STAYS_SHARED = (
    "--share-steps never has no effect, since the run has begun as data parallel. For local SGD, start a new run"
)


@dataclass
class HostedHelper:
    """What the host knows of a worker with `Role.HELPS`, and the jobs that it holds for it."""

    is_introduced: bool = False  # whether the main worker knows it
    parts: int = 1  # see `HelperJoined`
    has_other_data: bool = False  # likewise
    offered: list[HelperJob] = field(default_factory=list)  # until it asks; a second one is early
    offered_at: float = 0.0
    taken: list[HelperJob] = field(default_factory=list)  # until it reports
    late: float = 0.0  # seconds between the two
    asked_at: float = 0.0  # when it has last asked
    meter: TransitMeter = field(default_factory=TransitMeter)  # of its gradient


class JobBroker:
    """Knows each worker's `Role` in a run with these ``records`` and ``sessions``, and passes jobs and gradients on.

    ``emit`` takes effects, and ``now`` returns the time. While the main worker is connected, it gets one answer to each
    job. When it leaves, all jobs are forgotten, and the helpers are introduced anew after its return.
    """

    def __init__(
        self,
        records: Records,
        sessions: Mapping[int, Session],
        emit: Callable[[Effect], None],
        now: Callable[[], float],
    ) -> None:
        self.helpers: dict[int, HostedHelper] = {}
        self.deltas = DeltaRelay(lambda worker, frame, piece: emit(Transmit(sessions[worker].link, frame, piece)), now)
        self.main_out = Transit()
        """How the last weight delta has reached the host."""
        self._records = records
        self._sessions = sessions
        self._emit = emit
        self._now = now
        self._leases = records.leases
        self._notes = records.dispatcher.notes
        self._is_led = False  # whether the main worker has said since it joined that it shares its steps
        self._away_since = math.inf  # of the main worker
        self._serial = 0  # of the last job
        self._summed: PassKey | None = None  # the last pass after which the main worker has asked for a sum

    # roles

    @property
    def is_on(self) -> bool:
        """Whether the run shares its steps."""
        return self._is_exact or isinstance(self._notes.value(SHARING), int)

    @property
    def takes_whole_steps(self) -> bool:
        return self._notes.value(SHARING) is Unshared.WHOLE

    @property
    def _is_exact(self) -> bool:
        return bool(self._records.lifecycle.config.is_exact)

    @property
    def _is_forced(self) -> bool:
        return self._notes.value(FORCED_SHARING) is True

    def role(self, worker: int) -> Role:
        if worker in self.helpers:
            return Role.HELPS
        if not self.is_on:
            return Role.STEPS
        return Role.LEADS if worker == MAIN else Role.CALLED

    def keep_way(self) -> None:
        """Note whether a stored run, whose accounts have just been loaded, has shared its steps, so that later launches
        do the same. One that has taken no step, or has only had one worker, may still take either way.
        """
        steps = self._records.steps
        if self._notes.value(HAS_SHARED) is not None or not any(steps.values()):
            return
        if (sharing := self._notes.value(SHARING)) is not None:
            self._notes.set(HAS_SHARED, sharing is not Unshared.WHOLE)
        elif self._records.dispatcher.lineage.number:
            self._notes.set(HAS_SHARED, True)
        elif any(count for worker, count in steps.items() if worker != MAIN):
            self._notes.set(HAS_SHARED, False)

    def choose_way(self, request: DeclareSharing, is_automatic: bool) -> None:
        """Decide between shared and whole steps, unless the run has done so. Refuse it if it is to share steps, and
        cannot."""
        notes, wish = self._notes, request.wish
        is_wanted = wish == "always" or (is_automatic and wish == "auto")
        way = notes.value(HAS_SHARED) if notes.value(SHARING) is None else not self.takes_whole_steps
        notes.set(FORCED_SHARING, wish == "always")
        if self._is_exact and way is False:
            self._records.dispatcher.refuse_run(
                MAIN,
                "--exact needs shared steps, but its run has begun with local SGD. Leave out --exact, or start a new run",
            )
        elif not (is_wanted if way is None else way):
            if not self.takes_whole_steps and (is_wanted or is_automatic):
                cause = "the run has begun with them" if is_wanted else "--share-steps never says so"
                self._records.announce_choice(WHOLE.format(cause))
            notes.set(SHARING, Unshared.WHOLE)
        elif request.obstacle:
            self._records.dispatcher.refuse_run(MAIN, request.obstacle)
        elif request.micro_batches:
            if wish == "never":
                self._records.announce_once(STAYS_SHARED)
            self._is_led = True
            notes.set(SHARING, request.micro_batches)

    def parts_of(self, worker: int, request: AskJob) -> int:
        """How many of a helper's micro-batches make one of the main worker's. With 0 it stands by, and the terminals
        say why. Raises ``ValueError`` instead if the user has asked for shared steps."""
        due = self._notes.value(SHARING)
        main = self._leases.roster.stay(MAIN).current
        is_elsewhere = main is None or main.key != request.opening.key  # a script may accumulate more in later epochs
        if request.micro_batches and is_elsewhere:
            return self.helpers[worker].parts
        if not isinstance(due, int):  # in an exact run, until the main worker begins
            return 0
        if request.micro_batches and request.micro_batches % due == 0:
            return request.micro_batches // due
        cause = f"{self._records.dispatcher.name_of(worker)} does not divide a step into the same {due} micro-batches"
        cure = "give it the same batch size and accumulation"
        if self._is_forced:
            flag = "--exact" if self._is_exact else "--share-steps always"
            raise ValueError(f"{cause}: {cure}, or leave out {flag}")
        self._records.announce_once(
            f"{cause}, so it stands by. To use it, {cure}, or launch a new run with --share-steps never for local SGD"
        )
        if self.helpers[worker].is_introduced:
            self.helpers[worker] = HostedHelper()
            self._tell_main(f.HelperLeft(worker))
        return 0

    def watch_main(self, now: float) -> None:
        """Say that the helpers wait for a main worker that is away, and end the run if that lasts too long."""
        lifecycle = self._records.lifecycle
        is_away = MAIN not in self._sessions and MAIN not in lifecycle.finished
        if lifecycle.is_stopping or not (is_away and self.helpers and self.is_on):
            self._away_since = math.inf
            return
        self._away_since = min(self._away_since, now)
        patience = AWAY if lifecycle.config.has_launcher else AWAY_UNLAUNCHED
        dispatcher = self._records.dispatcher
        if now >= self._away_since + patience:
            cause = f"it has been away for {patience:g} s, and only it has the optimizer of the shared steps"
            dispatcher.refuse_run(MAIN, f"{cause}. Resume the run when that worker can join")
        elif now >= self._away_since + NOTICEABLE:
            self._records.announce_once(
                f"the other workers wait for {dispatcher.name_of(MAIN)}, which has the optimizer of the shared steps. "
                f"They give up after {patience:g} s"
            )

    def remove(self, worker: int) -> None:
        """Forget a worker that has left."""
        if worker == MAIN:
            self._is_led = False
            self._summed = None
            self.helpers.update({other: HostedHelper() for other in self.helpers})
            self.deltas.abort()
            return
        self.deltas.followers.pop(worker, None)
        helper = self.helpers.pop(worker, None)
        if helper is not None and helper.is_introduced:
            self._tell_main(f.HelperLeft(worker))

    # jobs

    @property
    def is_ready(self) -> bool:
        """Whether the main worker shares its steps, and no other worker takes any."""
        return self._is_led and self._sessions.keys() - self.helpers.keys() == {MAIN}

    def introduce(self, worker: int, is_near: bool, parts: int, has_other_data: bool) -> None:
        """Tell the main worker of a helper that asks for a job, once the run `is_ready`, and again after a change."""
        helper = self.helpers[worker]
        is_known = helper.is_introduced and (helper.parts, helper.has_other_data) == (parts, has_other_data)
        if self.is_ready and not is_known:
            self._drop_offers(worker, list(helper.offered))
            helper.is_introduced, helper.parts, helper.has_other_data = True, parts, has_other_data
            self._tell_main(f.HelperJoined(worker, is_near, parts, has_other_data))

    def offer(self, frame: f.Jobs) -> None:
        """Keep the main worker's jobs until their helpers ask."""
        for worker, job in frame.jobs.items():
            helper = self.helpers.get(worker)
            if helper is not None and helper.is_introduced:  # else a `HelperLeft` is on its way
                self._drop_offers(worker, helper.offered[:-1])
                self._drop_offers(worker, [each for each in helper.offered if each.is_evaluation > job.is_evaluation])
                self._serial += 1
                helper.offered.append(
                    job._replace(packed=b"" if job.fingerprints else frame.packed, serial=self._serial)
                )
                helper.offered_at = self._now()

    def extend(self, frame: f.ExtendJob) -> None:
        """Pass on what a job has grown to, also if its helper has not come for that yet."""
        helper = self.helpers.get(frame.worker, HostedHelper())
        serial = next((job.serial for job in (*helper.taken, *helper.offered) if job.number == frame.number), 0)
        if helper.is_introduced:  # an answer for a job that has ended still times the claim
            self._emit(Transmit(self._sessions[frame.worker].link, replace(frame, serial=serial)))

    def drop_offers(self, version: int) -> None:
        """Drop the jobs that nobody has taken, and that the weight delta to this ``version`` makes out of date."""
        for worker, helper in self.helpers.items():
            self._drop_offers(worker, [job for job in helper.offered if job.step_version < version])

    def push_early(self) -> None:
        """Give each helper that is still computing its next job ahead of time, and the weight deltas that this
        needs."""
        for worker, helper in self.helpers.items():
            if len(helper.taken) != 1 or not helper.offered or self._now() > helper.asked_at + UNASKED:
                continue
            job = helper.offered[0]
            if job.is_early and job.lease.key == helper.taken[0].lease.key and self.deltas.will_update(worker):
                helper.taken.append(helper.offered.pop(0))
                self._emit(Transmit(self._sessions[worker].link, f.EarlyJob(job)))
                self.deltas.flush(worker)

    def note_sum(self, key: PassKey) -> None:
        """Record that the main worker waits for a sum over a pass, which it may have left early."""
        self._summed = key

    def take_job(self, worker: int, request: AskJob) -> HelperJob | None:
        """The job for a helper that asks now. One of a later pass waits until the helper has come there, but that of an
        evaluation belongs to no pass."""
        helper = self.helpers[worker]
        key = request.opening.key
        for job in [job for job in helper.taken if job.serial <= request.last_job or job.lease.key != key]:
            self._tell_main(f.JobDropped(worker, job.number))  # its script has left the step
            helper.taken.remove(job)
        if not helper.taken and helper.offered:
            if helper.offered[0].is_evaluation or (helper.offered[0].lease.key == key and not request.is_lingering):
                helper.taken.append(helper.offered.pop(0))
                helper.late, helper.meter = self._now() - helper.offered_at, TransitMeter()
            elif not (request.is_lingering or self.is_over(key)):
                self._drop_offers(worker, list(helper.offered))
        helper.asked_at = self._now()
        return next(iter(helper.taken), None)

    def pass_on(self, session: Session, frame: f.GradientPiece | f.JobDone | f.JobClaim, piece: Tensor) -> None:
        """Send a claim, or a part of a helper's answer, to the main worker, unless that has left since it gave the
        job."""
        helper, worker = self.helpers.get(session.worker), session.worker
        if helper is None or not any(job.number == frame.number for job in helper.taken):
            return
        if isinstance(frame, f.GradientPiece):
            helper.meter.add(frame.sent, self._now(), session.wire, len(piece))
            self._tell_main(replace(frame, worker=worker, sent=self._now()), piece)
        elif isinstance(frame, f.JobClaim):
            self._tell_main(replace(frame, worker=worker))
        else:
            helper.taken = [job for job in helper.taken if job.number != frame.number]
            timing = frame.timing._replace(late=helper.late, up=helper.meter.take(), main_out=self.main_out)
            helper.late, session.last_active = 0.0, self._records.seconds
            self._tell_main(replace(frame, worker=worker, timing=timing))

    def is_led_in(self, key: PassKey) -> bool:
        """Whether the main worker has steps of a pass."""
        pass_ = self._leases.passes.get(key)
        return self._is_led and pass_ is not None and pass_.leased > 0

    def is_over(self, key: PassKey) -> bool:
        """Whether the main worker will give out no more jobs in a pass."""
        leases = self._leases
        if leases.stopped or MAIN in self._records.lifecycle.finished or key == self._summed:
            return True
        pass_ = leases.passes.get(key)
        if pass_ is None or pass_.is_exhausted or (leases.left <= 0 and not leases.leased):
            return True
        return leases.roster.stay(MAIN).reached.get(key.series, -1) > key.number and not pass_.leased

    def has_gone_on(self, worker: int, key: PassKey) -> bool:
        """Whether the main worker will give a helper that lingers after a pass no further job of an evaluation."""
        if not self._is_led or self.helpers[worker].offered or MAIN in self._records.lifecycle.finished:
            return True
        return key == self._summed or self._leases.roster.stay(MAIN).reached.get(key.series, -1) > key.number

    def _drop_offers(self, worker: int, jobs: list[HelperJob]) -> None:
        for job in jobs:
            self._tell_main(f.JobDropped(worker, job.number))
            self.helpers[worker].offered.remove(job)

    def _tell_main(self, frame: f.Frame, payload: Tensor | None = None) -> None:
        self._emit(Transmit(self._sessions[MAIN].link, frame, payload))
