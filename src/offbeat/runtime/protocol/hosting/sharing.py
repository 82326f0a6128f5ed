"""`Sharing`: the host's part in shared steps. It knows each worker's `Role`, and passes jobs and gradients on.

The main worker says whether steps are shared, and makes all plans: see `auto.sharing`. The host guarantees it one answer
to each job: the helper's `JobDone`, or a `JobDropped`, or a `HelperLeft`. No job is in the run's accounts, since the
lease of its step stays with the main worker.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from ....auto.sharing.choice import whole_steps
from ....auto.sharing.plan import MAIN
from ..accounts.jobs import HelperJob, Role
from ..accounts.minibatches import PassKey
from ..accounts.note_table import SHARING
from ..accounts.note_values import Unshared
from ..accounts.requests import AskJob, ShareSteps
from ..tensors.parcel import Payload
from ..wire import frames as f
from ..wire.events import Effect, Transmit
from .records import Records
from .sessions import Session

AWAY, FORCED_AWAY = 600.0, 86400.0
"""Seconds for which helpers wait for a main worker that is away, before they take whole steps: in the automatic mode,
and if the user has asked for shared steps."""
NOTICEABLE = 5.0
"""Seconds after which the terminal says that they wait."""


@dataclass
class HostedHelper:
    """A worker with `Role.HELPS`."""

    is_introduced: bool = False  # whether the main worker knows it
    offered: HelperJob | None = None  # until it asks
    taken: HelperJob | None = None  # until it reports


class Sharing:
    """Of a run with these ``records`` and ``sessions``. ``emit`` takes effects."""

    def __init__(self, records: Records, sessions: Mapping[int, Session], emit: Callable[[Effect], None]) -> None:
        self.helpers: dict[int, HostedHelper] = {}
        self._records = records
        self._sessions = sessions
        self._emit = emit
        self._leases = records.leases
        self._notes = records.dispatcher.notes
        self._is_forced = False
        self._is_led = False  # whether the main worker has sent `ShareSteps` since it joined
        self._away_since = math.inf  # of the main worker
        self._is_suspended = False  # because that has lasted too long
        self._awaits_move = False  # whether the offered jobs are for a model that has not arrived
        self._summed: PassKey | None = None  # the last pass after which the main worker has asked for a sum

    # roles

    @property
    def is_on(self) -> bool:
        micro_batches = self._notes.value(SHARING)
        return isinstance(micro_batches, int) and not self._is_suspended

    def role(self, worker: int) -> Role:
        if worker in self.helpers:
            return Role.HELPS
        if not self.is_on:
            return Role.STEPS
        return Role.LEADS if worker == MAIN else Role.CALLED

    def lead(self, request: ShareSteps, is_automatic: bool) -> None:
        """Follow the main worker's choice. Only a user's wish brings back a run that has given up sharing."""
        self._is_forced = request.is_forced
        if not (request.is_forced or is_automatic):
            return
        if not request.micro_batches:
            self._give_up(request.text)
        elif request.is_forced or self._notes.value(SHARING) is not Unshared.WHOLE:
            self._notes.set(SHARING, request.micro_batches)
            self._is_led = True
            self._is_suspended = False
            self._records.announce_choice(request.text)

    def require_fit(self, worker: int, request: AskJob) -> None:
        """Give up sharing unless a worker divides a step as the main one does. Raises ``ValueError`` if it is forced."""
        due = self._notes.value(SHARING)
        main = self._leases.roster.stay(MAIN).current
        is_elsewhere = main is None or main.key != request.opening.key  # a script may accumulate more in later epochs
        if not self.is_on or request.micro_batches == due or (is_elsewhere and request.micro_batches):
            return
        cause = f"{self._records.dispatcher.name_of(worker)} does not divide a step into the same {due} micro-batches"
        if self._is_forced:
            raise ValueError(
                f"{cause}: give it the same batch size and accumulation, or leave out --share-steps always"
            )
        self._give_up(whole_steps(cause))

    def _give_up(self, text: str) -> None:
        if self._notes.value(SHARING) is not Unshared.WHOLE:
            self._notes.set(SHARING, Unshared.WHOLE)
            self._records.announce_choice(text)

    def watch_main(self, now: float) -> None:
        """Let the helpers take whole steps if the main worker has been away for too long."""
        course = self._records.course
        is_away = MAIN not in self._sessions and MAIN not in course.finished
        if not (is_away and self.helpers and self.is_on):
            self._away_since = math.inf
            return
        self._away_since = min(self._away_since, now)
        patience = (FORCED_AWAY if self._is_forced else AWAY) if course.config.has_launcher else course.patience
        name = self._records.dispatcher.name_of(MAIN)
        if now >= self._away_since + patience:
            self._is_suspended = True
            self._records.announce_choice(whole_steps(f"{name} has been away for {patience:g} s"))
        elif now >= self._away_since + NOTICEABLE:
            self._records.announce_once(
                f"the other workers wait for {name}, which has the optimizer of the shared steps. After {patience:g} s "
                "they take whole steps until it is back"
            )

    def remove(self, worker: int) -> None:
        """Forget a worker that has left, or that takes whole steps again."""
        if worker == MAIN:
            self._is_led = self._awaits_move = False
            self._summed = None
            self.helpers.update({other: HostedHelper() for other in self.helpers})
        elif self.helpers.pop(worker, HostedHelper()).is_introduced:
            self._tell_main(f.HelperLeft(worker))

    # jobs

    def introduce(self, worker: int, is_near: bool) -> None:
        """Tell the main worker of a helper that asks for a job, once no other worker takes steps."""
        helper = self.helpers[worker]
        is_ready = self._is_led and self._sessions.keys() - self.helpers.keys() == {MAIN}
        if is_ready and not helper.is_introduced:
            helper.is_introduced = True
            self._tell_main(f.HelperJoined(worker, is_near))

    def offer(self, frame: f.Jobs) -> None:
        """Keep the main worker's jobs until their helpers ask. Those that nobody has taken are out of date."""
        if frame.is_before_move:
            self._awaits_move = True
            for worker in self.helpers:
                self._drop_offer(worker)
        for worker, job in frame.jobs.items():
            if self.helpers.get(worker, HostedHelper()).is_introduced:  # else a `HelperLeft` is on its way
                self.helpers[worker].offered = job

    def note_move(self) -> None:
        """Record that the model has the main worker's last message."""
        self._awaits_move = False

    def note_sum(self, key: PassKey) -> None:
        """Record that the main worker waits for a sum over a pass, which it may have left early."""
        self._summed = key

    def take_job(self, worker: int, request: AskJob) -> HelperJob | None:
        """The job for a helper that asks now. One of a later pass waits until the helper has come there."""
        helper = self.helpers[worker]
        if helper.taken is not None:  # its script has left the step
            self._tell_main(f.JobDropped(worker, helper.taken.number))
            helper.taken = None
        if helper.offered is None or self._awaits_move:
            return None
        if helper.offered.lease.key == request.opening.key:
            helper.taken, helper.offered = helper.offered, None
        elif not self.is_over(request.opening.key):
            self._drop_offer(worker)
        return helper.taken

    def pass_on(self, session: Session, frame: f.JobDone, payload: Payload) -> None:
        """Send a helper's gradient to the main worker, unless that has left since it gave the job."""
        helper = self.helpers.get(session.worker)
        if helper is not None and helper.taken is not None and helper.taken.number == frame.number:
            helper.taken = None
            frame.worker = session.worker
            frame.wire = session.wire
            self._tell_main(frame, payload)

    def is_led_in(self, key: PassKey) -> bool:
        """Whether the main worker has steps of a pass."""
        pass_ = self._leases.passes.get(key)
        return self._is_led and pass_ is not None and pass_.leased > 0

    def is_over(self, key: PassKey) -> bool:
        """Whether the main worker will give out no more jobs in a pass."""
        leases = self._leases
        if leases.stopped or MAIN in self._records.course.finished or key == self._summed:
            return True
        pass_ = leases.passes.get(key)
        if pass_ is None or pass_.is_exhausted or (leases.left <= 0 and not leases.leased):
            return True
        return leases.roster.stay(MAIN).reached.get(key.series, -1) > key.number and not pass_.leased

    def _drop_offer(self, worker: int) -> None:
        helper = self.helpers[worker]
        if helper.offered is not None:
            self._tell_main(f.JobDropped(worker, helper.offered.number))
            helper.offered = None

    def _tell_main(self, frame: f.Frame, payload: Payload | None = None) -> None:
        self._emit(Transmit(self._sessions[MAIN].link, frame, payload))
