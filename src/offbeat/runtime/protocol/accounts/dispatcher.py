"""Answers the `requests` of workers, by passing each to the part of the accounts that it concerns. It does no I/O."""

from collections.abc import Callable, Iterable
from dataclasses import astuple
from typing import Any, assert_never, cast

from ...._base.log import printable
from ....errors import RunRefused
from ....storage.lineage import CheckpointLineage
from . import requests as r
from .allocation import LeadLimit, LeaseGranter, PassOpener
from .jobs import Role
from .leases import Leases
from .minibatches import MAIN, Opening, PassKey
from .notes import LACKING, SHARING, TABLE, Notes
from .pass_table import KEPT, SEEDED, Origins
from .requests import MainPass, SharedLRs, newer
from .samples import Samples
from .sums import EpochSums, Tallies


class MainPasses:
    """Remembers the last `KEPT` passes that the main worker has opened at this host, also when they are over.

    In shared steps, helpers take the lengths and orders of these passes in the place of their own.
    """

    def __init__(self) -> None:
        self._passes: dict[PassKey, tuple[Opening, int | None]] = {}

    def __contains__(self, key: PassKey) -> bool:
        return key in self._passes

    def open(self, opening: Opening) -> None:
        _, length = self._passes.get(opening.key, (None, None))
        self._keep(opening, length if opening.length is None else opening.length)

    def end(self, opening: Opening, length: int) -> None:
        """Record that a pass has turned out to have ``length`` minibatches."""
        self._keep(opening, max(0, length))

    def _keep(self, opening: Opening, length: int | None) -> None:
        self._passes[opening.key] = opening, length
        if len(self._passes) > KEPT:
            del self._passes[next(iter(self._passes))]

    def of(self, key: PassKey) -> MainPass:
        return MainPass(*self._passes.get(key, ()))


MOST_LACKING = 16
"""How many texts a run keeps about what its result lacks."""


class Dispatcher:
    """Owns all the accounts that a run keeps for its workers' scripts, and answers their requests.

    A host has one, and so has a worker that runs without a host. A host replaces the callbacks `name_of`, `role_of` and
    `try_hold_back`, whose defaults suit a lone worker.
    """

    def __init__(self, leases: Leases) -> None:
        self.leases = leases
        self.opener = PassOpener(leases)
        self.granter = LeaseGranter(leases)
        self.notes = Notes(TABLE)
        self.origins = Origins(leases.passes)
        self.name_of: Callable[[int], str] = "worker {}".format  # in notices; a host adds the worker's machine
        self.samples = Samples(KEPT, lambda worker: self.name_of(worker))
        self.main_passes = MainPasses()
        self.lead_limit = LeadLimit(leases)
        self.sums = EpochSums()
        self.tallies = Tallies()
        self.lineage = CheckpointLineage()
        self.shared_lrs: SharedLRs | None = None  # the newest that a script has set
        self.statistics = b""  # see `Statistics`
        self.try_hold_back: Callable[[int], bool] = lambda worker: False  # see `RunLifecycle.try_hold_back`
        self.role_of: Callable[[int], Role] = lambda worker: Role.STEPS
        self.may_wait = True  # whether the method lets the others train while one worker does not
        self._barrier: tuple[PassKey, int] | None = None  # the main worker's last `PassBarrier`
        self._held_back: set[int] = set()
        self._finished: dict[int, list[Opening]] = {}  # see `Handback.finished`; of workers that may be ahead

    def join(self, worker: int) -> None:
        """Add a worker: see `Leases.join`."""
        self.leave(worker)
        self.leases.join(worker)

    def leave(self, worker: int) -> int:
        """Remove a worker: see `Leases.leave`."""
        self.samples.forget(worker)
        self.sums.forget(worker)
        self._held_back.discard(worker)
        self._finished.pop(worker, None)
        return self.leases.leave(worker)

    def learn_lrs(self, lrs: SharedLRs | None) -> None:
        """Keep the learning rates that a worker reports, unless the run has newer ones."""
        self.shared_lrs = newer(self.shared_lrs, lrs)

    def answer[A: r.Response](self, worker: int, request: r.HostRequest[A]) -> A:
        """Carry out the request of a worker that has joined, and return the answer.

        A refusal is not raised. It is in the answer's `Bulletin`, as is the order to wait and ask again.
        """
        try:
            self.leases.take_back(worker, request.handback)
            if isinstance(request, r.RefuseRun):
                self.refuse_run(worker, request.text)
            if self.leases.refusal and not isinstance(
                request, r.WriteNote | r.AskCheckpoint | r.Tell
            ):  # a resume needs these
                raise ValueError(self.leases.refusal)
            self._finished.setdefault(worker, []).extend(request.handback.finished)
            if worker == MAIN and _is_progress(request):
                self.lead_limit.note_progress()
            if self._try_hold(worker, request):
                return request.answer_kind(bulletin=r.Bulletin(waits=True))
            if isinstance(request, r.CompareData) and worker == MAIN:
                self._check_restart(request)
            if (opening := opened_by(request)) is not None:
                self.opener.repeat(worker, self._finished.pop(worker))
                self.opener.open(worker, opening)
                if worker == MAIN:
                    self.main_passes.open(opening)
                wants_more = isinstance(request, r.LeaseRequest)
                if wants_more and self.lead_limit.try_hold_within(worker, opening):
                    return request.answer_kind(bulletin=r.Bulletin(waits=True))
            answer = cast(A, self._carry_out(worker, cast(r.AnyRequest, request)))
        except ValueError as error:
            answer = request.answer_kind(bulletin=r.Bulletin(refused=str(error)))
        self.complete(answer.bulletin, worker)
        return answer

    def refuse_run(self, worker: int, text: str) -> None:
        """Refuse all requests from now on. ``text`` is about a ``worker``, and calls it "it"."""
        self.leases.refusal = self.leases.refusal or str(RunRefused(f"{self.name_of(worker)}: {text}"))

    def _check_restart(self, request: r.CompareData) -> None:
        """Raise ``ValueError`` if the main worker has prepared other data than the run has had, and that is not
        accepted."""
        opening = request.opening
        if request.after_restart == "stop":
            self.samples.require_same(opening.series, opening.number, opening.length, request.sample)
        elif request.after_restart == "accept":
            self.samples.drop(opening.series)
            self.opener.replace_data(opening)

    def _try_hold(self, worker: int, request: r.HostRequest[Any]) -> bool:
        """Make a worker wait if its request comes too early, and return whether it must.

        That is the case if the request would decide the run's start in the place of worker 0, or move the run on to a
        later pass.
        """
        leases = self.leases
        opening = opened_by(request)
        decides = isinstance(request, r.AskEpoch | r.ContinueFrom | r.AskOrigin | r.AskMainPass)
        decides |= getattr(request, "keeps_earlier", False)
        if isinstance(request, r.AskDone):
            decides = request.awaits_main
        if (opening or decides) and self.try_hold_back(worker):
            self._held_back.add(worker)
            return True
        self._held_back.discard(worker)
        stay = leases.roster.stay(worker)
        if isinstance(request, r.AddPart):
            stay.is_ahead = self.opener.is_ahead(worker, request.part.key)
        if isinstance(request, r.AskMainPass) or (isinstance(request, r.AskOrigin) and request.offer):
            key = PassKey(request.series, request.number)
            is_known = key in self.main_passes if isinstance(request, r.AskMainPass) else self.origins.of(key)
            # until the way of the run is known, a step of this worker might be a whole one in a run that shares them
            is_open = isinstance(request, r.AskMainPass) and worker != MAIN and self.notes.value(SHARING) is None
            stay.is_ahead = not is_known and (is_open or self._is_to_help(worker)) and self._awaits_main(key)
            return stay.is_ahead
        if opening is None:
            return False
        stay.is_ahead = self.opener.is_ahead(worker, opening.key) and self._will_be_reached(worker)
        return stay.is_ahead or self.lead_limit.try_hold_before(worker, opening.key)

    def _is_to_help(self, worker: int) -> bool:
        return self.role_of(worker) in (Role.HELPS, Role.CALLED)

    def _awaits_main(self, key: PassKey) -> bool:
        """Whether the main worker has yet to come to a pass."""
        leases = self.leases
        main = leases.roster[MAIN]
        has_come = (
            main.has_finished or main.may_return or leases.roster.stay(MAIN).reached.get(key.series, -1) >= key.number
        )
        is_open = not (leases.passes.is_over(key) or leases.is_closed)
        return key.has_positions and is_open and not has_come

    def _done(self, series: int) -> r.DoneSoFar:
        done = self.leases.done(series)
        rests = [rest._replace(origin=self.origins.of(PassKey(series, rest.number))) for rest in done.rests]
        return r.DoneSoFar(done._replace(rests=rests))

    def _will_be_reached(self, worker: int) -> bool:
        """Whether others would bring the run to the pass of a worker that waits there."""
        leases = self.leases
        if leases.shares_steps and worker in leases.helpers:
            return True
        training = {other for other, stay in leases.roster.others(worker).items() if not stay.is_ahead}
        return self.may_wait and bool(training - self._held_back)

    def answer_at_end(self, worker: int, request: r.RequestAtEnd, others: Iterable[int] = ()) -> r.Response:
        """Like `answer`, for a worker that has left. The scripts of the ``others`` have left too, and go on."""
        try:
            if isinstance(request, r.AddPart):
                present = {*others, *self.leases.not_beyond(request.part.key)}
                return r.SumSoFar(self.sums.add(worker, request.part, present))
        except ValueError as error:
            return r.SumSoFar(bulletin=r.Bulletin(refused=str(error)))
        answer = self._carry_out(worker, request)
        answer.bulletin.others = self.tallies.of_others(worker)
        return answer

    def _carry_out(self, worker: int, request: r.AnyRequest) -> r.Response:
        """The answer to a request, whose pass is open. Raises ``ValueError`` to refuse it."""
        leases = self.leases
        match request:
            case r.LeaseRequest():
                grant = self.granter.grant(worker, request, self.lead_limit.allowance(worker))
                if grant.leases:  # they are all of one pass
                    self.sums.note_taker(grant.leases[0].key, worker)
                return grant
            case r.AskPlace(opening):
                pass_ = leases.passes.get(opening.key)
                return r.PassPlace(opening.first if pass_ is None else pass_.first)
            case r.EndPass(opening, length):
                leases.passes.shorten(opening.key, length)
                if worker == MAIN:
                    self.main_passes.end(opening, length)
            case r.SkipFirst(opening, minibatches, is_start):
                self.opener.skip(opening.key, 0 if is_start and leases.has_begun else minibatches)
            case r.KeepLast(opening):
                leases.passes.keep_last(opening.key)
            case r.AskMainPass(series, number):
                main = self.main_passes.of(PassKey(series, number)) if self._is_to_help(worker) else r.MainPass()
                main.is_over = leases.passes.is_over(PassKey(series, number))
                return main
            case r.CompareData(opening, sample, may_help):
                helps = may_help and self._is_to_help(worker)
                warning = self.samples.compare(worker, opening.series, opening.number, opening.length, sample, helps)
                return r.Noted(bulletin=r.Bulletin(warning=warning))
            case r.AskEpoch(epochs):
                leases.expect_epochs(epochs)
                return r.RunEpoch(leases.passes.epoch(), leases.stopped, complete=leases.left <= 0)
            case r.StayNear(slack):
                self.lead_limit.tie(slack)
            case r.StopRun():
                leases.stopped = True
            case r.AskDone(series):
                return self._done(series)
            case r.ContinueFrom(done):
                rests = () if leases.has_begun else done.rests
                leases.continue_from(done)
                for rest in rests:
                    self.origins.agree(PassKey(done.series, rest.number), rest.origin or SEEDED)
                return self._done(done.series)
            case r.AskOrigin(series, number, offer, needs_earlier, replaces):
                if replaces and worker == MAIN and leases.shares_steps:
                    self.origins.withdraw(PassKey(series, number))
                return r.NoteText(self.origins.agree(PassKey(series, number), offer, needs_earlier))
            case r.ReadNote(name):
                return r.NoteText(self.notes.read(name))
            case r.WriteNote(name, text, keeps_earlier):
                warning = self.notes.write(name, text, keeps_earlier)
                return r.NoteText("" if warning else self.notes.read(name), bulletin=r.Bulletin(warning=warning))
            case r.ShareLRs(lrs):
                self.learn_lrs(None if worker in leases.helpers else lrs)
            case r.AddPart(part):
                return r.SumSoFar(self.sums.add(worker, part, leases.not_beyond(part.key)))
            case r.Tell(text, is_lacking):
                known, text = self.notes.value(LACKING) or [], f"{self.name_of(worker)}: {printable(text)}"
                if is_lacking and text not in known and len(known) < MOST_LACKING:
                    self.notes.set(LACKING, [*known, text])
            case r.PassBarrier(key, count):
                if worker == MAIN:
                    self._barrier = key, count
                is_behind = self._barrier is None or self._barrier[0] != key or self._barrier[1] < count
                is_beyond = key.number < 0 and leases.has_begun  # a barrier before the first pass
                return r.Barrier(is_behind and not is_beyond and MAIN in leases.not_beyond(key))
            case r.AskCheckpoint():
                return r.CheckpointTerms()
            case r.AskStatistics():
                return r.Statistics(self.statistics)
            case r.AskTally():
                return r.OwnTally(self.tallies.of(worker))
            case r.AskJob():
                leases.roster.stay(worker).has_other_data = request.has_other_data
                return r.Assignment()
            case r.AskWeightDelta() | r.Lead():
                return r.Assignment()
            case r.CheckIn() | r.AskStandby() | r.DeclareSharing() | r.Announce() | r.RefuseRun():
                pass
            case _:
                assert_never(request)
        return r.Noted()

    def complete(self, bulletin: r.Bulletin, worker: int) -> None:
        """Fill in the facts about the run that every answer to ``worker`` carries."""
        bulletin.refused = bulletin.refused or self.samples.refusal(worker)
        bulletin.shared_lrs = self.shared_lrs
        bulletin.others = self.tallies.of_others(worker)
        bulletin.wants_sample = self.samples.wants(worker)
        bulletin.front = self.granter.front(worker)
        if bulletin.front is not None:
            bulletin.round = self.granter.round(worker)
        if worker == MAIN and (total := self.leases.foreseen) is not None:
            bulletin.left = max(0, total - self.leases.used)
        bulletin.slips = self.lead_limit.slips
        bulletin.role = self.role_of(worker)
        bulletin.wants_checkpoint = bulletin.role is Role.LEADS and not self.lineage.number
        bulletin.has_other_data = worker in self.samples.other_helpers
        bulletin.is_doubted = self.samples.is_pending(worker, self.leases.roster.present)

    def state_dict(self) -> dict[str, Any]:
        """The state for a snapshot."""
        return self.leases.state_dict() | {
            "notes": dict(self.notes.texts),
            "origins": self.origins.state_dict(),
            "samples": self.samples.state_dict(),
            "tallies": self.tallies.state_dict(),
            "line": astuple(self.lineage),
            "rates": self.shared_lrs and tuple(self.shared_lrs),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a `state_dict`, without any worker."""
        self.leases.load_state_dict(state)
        self.notes.texts = dict(state["notes"])
        self.origins.load_state_dict(state["origins"])
        self.samples.load_state_dict(state["samples"])
        self.tallies.load_state_dict(state["tallies"])
        self.lineage = CheckpointLineage(*state["line"])
        self.shared_lrs = SharedLRs(*state["rates"]) if state["rates"] else None


def _is_progress(request: r.HostRequest[Any]) -> bool:
    """Whether a request shows that its script trains, or may wait for others. It neither saves nor evaluates then."""
    if isinstance(request, r.LeaseRequest) and request.opening is not None:
        return request.opening.key.has_positions or not request.served
    return isinstance(request, r.AddPart)


def opened_by(request: r.HostRequest[Any]) -> Opening | None:
    """The pass that a request opens, if it does."""
    return request.opening if isinstance(request, r.LeaseRequest | r.PassRequest) else None
