"""Chooses the workers that take part in a round. The others *stand by*, because the run is faster without them.

Each worker adds steps, but it also lengthens the queue at the host's link, and with it the delay of all. So the
expected speed-up has a peak. The peak moves to more workers as a run gets older: see `plan.delay_cost`.

That estimate is too hopeful for a short run, which cannot make up for the late updates of its start. So a run's length
also limits its workers.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from statistics import median_low
from typing import NamedTuple

from .messages import DENSE
from .plan import DOUBT, QUEUE, YOUTH, ExchangeTimes, Pace, Planner

CALLING, STANDING_BY = 1.02, 1.05
"""The run must become faster by `CALLING` for more workers to take part, and by `STANDING_BY` for some to stand by."""
EVIDENCE, EVIDENT = 2, 20
"""A worker stands by only after `EVIDENCE` of its exchanges have been timed, because the first includes compiling. Its
first message is enough if an exchange would be on the wire for `EVIDENT` steps."""
ENDING = 3.5
"""The end of a run waits for this many exchanges of the slowest worker: for its last round, and for its flush."""
LAST_ROUNDS = 8
"""The fleet does not change within this many rounds before the end of the run."""
INCUMBENT = 1.2
"""A worker takes the place of another one only if its steps are faster by this factor."""
FORGETTING = 1800.0
"""While a worker stands by, its assumed exchange time halves every so many seconds, so that a link that was slow gets
another chance. In an older run, it halves in the time that the run had lasted when the worker began to stand by.
"""
STEPS_EACH = 100
"""A run has at most one worker for this many of its steps. With more, it ends with a worse model than one machine."""
CONSIDERED = 16
"""More workers than this are considered only if the run is long enough for them."""
YOUNG_RUN, LONG_EXCHANGE = 5000, 3.0
"""A run of fewer than `YOUNG_RUN` steps has only two workers if an exchange among more would take `LONG_EXCHANGE`
steps. From scratch, it could otherwise be slower than one machine."""


def most_workers(total: float, position: float) -> int:
    """Return the most workers that a run of ``total`` steps can use, when it has taken ``position`` of them.

    If the length is unknown (``total`` is 0), the limit grows with the steps taken.
    """
    return max(1, int(max(total, position) / STEPS_EACH) + (0 if total else 1))


class Candidate(NamedTuple):
    """A worker that may take part in the next round. Its steps have been timed."""

    pace: Pace  # its measured times
    is_needed: bool = False  # whether it takes part however long its exchanges take
    since: float | None = None  # when it began to stand by, in seconds of the run; None: it takes part
    behind: int = 0  # the number of the server's updates that it has missed
    insists: bool = False  # whether it takes part even in a run that is too short for it


def sharing(present: Sequence[Pace], planned: Sequence[Pace]) -> tuple[float, float]:
    """Predict how the load on the host changes when the ``planned`` workers take the place of the ``present`` ones.

    The last worker in the queue waits for the replies to all, and then sends its own message.

    Returns:
        The factors for the host's link and for its processor, which `ExchangeTimes.shared` takes.
    """
    before, after = (1 + sum(not pace.is_near for pace in paces) for paces in (present, planned))
    return after / before, len(planned) / max(1, len(present))


@dataclass(frozen=True)
class Fleet:
    """Chooses the workers for one round, by comparing how soon the run would end with different sets of them.

    Workers are known by their *place*, the key of their row in the `Timetable`.
    """

    candidates: Mapping[int, Candidate]  # by place
    planner: Planner  # complete except for its paces, which are filled in for each set of workers
    codec: int  # the codec of the present round
    work: float  # the steps of all workers in the present round
    now: float  # seconds since the start of the run

    @cached_property
    def active(self) -> list[int]:
        """The places of the candidates that take part in the present round."""
        return [place for place, each in self.candidates.items() if each.since is None]

    def chosen(self) -> list[int]:
        """Return the places of the workers for the next round, in ascending order."""
        each = self.candidates
        places = sorted(
            self._fastest(), key=lambda k: (not each[k].insists, each[k].since is not None, each[k].pace.step)
        )
        while len(places) > 1 and not each[places[-1]].insists and self._is_too_short_for(places):
            places.pop()
        return sorted(places)

    def _is_too_short_for(self, places: Sequence[int]) -> bool:
        """Whether the run has too few steps for the workers in ``places``: see `STEPS_EACH` and `YOUNG_RUN`."""
        total, position = self.planner.total, self.planner.position
        if len(places) > most_workers(total, position):
            return True
        if len(places) == 2 or max(total, position) >= YOUNG_RUN:
            return False
        paces = self.paces(places)
        exchange = median_low(pace.exchange.at(self.planner.prices, self.codec).seconds for pace in paces[1:])
        margin = 1.0 if self.candidates[places[-1]].since is None else INCUMBENT
        return margin * exchange >= LONG_EXCHANGE * min(pace.step for pace in paces)

    def _fastest(self) -> list[int]:
        """Return the places of the workers with which the run should end soonest. The present ones stay if in doubt."""
        candidates, active = self.candidates, self.active
        if candidates and not active:  # all others have stalled
            active = [min(candidates, key=lambda place: candidates[place].pace.step)]
        needed = {place for place, each in candidates.items() if each.is_needed}
        is_known = self.active and self._usual.seconds
        if len(needed) == len(candidates) or not is_known or self._left < LAST_ROUNDS * self.work:
            return sorted({*active, *needed})
        ranked = self._ranked()
        fewest = max(1, sum(map(self._is_kept, ranked)))
        members = {*active, *needed}
        present = [place for place in ranked if place in members]
        sizes = {fewest, len(present), *(round(1.2**k) for k in range(1, 30)), *range(9)}
        most = min(
            len(ranked), max(CONSIDERED, fewest, len(present), most_workers(self.planner.total, self.planner.position))
        )
        seconds = {size: self._seconds(ranked[:size]) for size in sorted({*sizes, most}) if fewest <= size <= most}
        best = ranked[: min(seconds, key=seconds.__getitem__)]
        if set(best) >= set(present):
            is_better = CALLING * seconds[len(best)] < self._seconds(present)
        else:  # that must also hold if the exchanges are faster than they seem
            is_better = all(STANDING_BY * self._seconds(best, f) < self._seconds(present, f) for f in (1, 1 / DOUBT))
        return sorted(best if is_better else present)

    def paces(self, places: Sequence[int]) -> list[Pace]:
        """Predict the paces of the workers in ``places``, if only they take part."""
        usual, present = self._usual, [self.candidates[place].pace for place in self.active]
        paces = [self._pace(self.candidates[place], usual) for place in places]
        link, host = sharing(present, paces)
        if link == host == 1:
            return paces
        return [pace._replace(exchange=pace.exchange.shared(link, host)) for pace in paces]

    def _is_kept(self, place: int) -> bool:
        """Whether a worker must take part: it is needed, or it takes part now and too little is known of its
        exchanges."""
        each = self.candidates[place]
        exchange = each.pace.exchange
        is_known = exchange.timed >= EVIDENCE or exchange.wire > EVIDENT * each.pace.step
        return each.is_needed or (each.since is None and not is_known)

    @cached_property
    def _usual(self) -> ExchangeTimes:
        """The median exchange of the workers on other machines that take part, or else of those that stand by."""
        far = [each for each in self.candidates.values() if not each.pace.is_near and each.pace.exchange.seconds]
        known = [each.pace.exchange for each in far if each.since is None] or [each.pace.exchange for each in far]
        return median_low([each.at(self.planner.prices, self.codec) for each in known] or [ExchangeTimes()])

    def _pace(self, candidate: Candidate, usual: ExchangeTimes) -> Pace:
        """Predict the pace of a ``candidate`` if it takes part.

        One that stands by is assumed to have the ``usual`` exchange, unless its own was much slower: see `FORGETTING`.
        """
        pace, since = candidate.pace, candidate.since
        if since is None:
            return pace
        own = pace.exchange.at(self.planner.prices, self.codec)
        has_peers = any(not self.candidates[place].pace.is_near for place in self.active)
        if not own.seconds or (has_peers and own.seconds <= QUEUE * usual.seconds):
            return pace._replace(exchange=usual)
        return pace._replace(exchange=own.slowed(2 ** ((since - self.now) / max(since, FORGETTING))))

    def _ranked(self) -> list[int]:
        """Return the places of all candidates, with the most useful workers first."""
        usual = self._usual

        def rank(place: int) -> tuple[bool, float]:
            each = self.candidates[place]
            exchange = self._pace(each, usual).exchange.at(self.planner.prices, self.codec).seconds
            step = each.pace.step if each.since is None else INCUMBENT * each.pace.step
            return not self._is_kept(place), step * max(1.0, exchange / (QUEUE * usual.seconds))

        return sorted(self.candidates, key=rank)

    def _seconds(self, places: Sequence[int], slowdown: float = 1.0) -> float:
        """Predict the time that these workers need for the progress that the rest of the run makes on one machine.

        Their exchanges are assumed to take ``slowdown`` times as long as measured.
        """
        paces = [pace._replace(exchange=pace.exchange.slowed(slowdown)) for pace in self.paces(places)]
        planner = self.planner._replace(paces=paces)
        speedup = planner.best_speedup(self.codec) if len(paces) > 1 else 1.0
        ending = max(pace.step + ENDING * pace.exchange.at(planner.prices, self.codec).seconds for pace in paces)
        training = self._left * min(pace.step for pace in paces) / speedup
        return sum(map(self._catching_up, places)) + training + ending

    @property
    def _left(self) -> float:
        """The steps that the run has yet to take. If its length is unknown, it is taken to be in its middle."""
        total, position = self.planner.total, self.planner.position
        return total - position if 0 < position <= total else YOUTH + position

    def _catching_up(self, place: int) -> float:
        """Predict the seconds for which the host's link is busy with the updates that a worker has missed."""
        prices, far = self.planner.prices, sum(not self.candidates[each].pace.is_near for each in self.active)
        updates = min(self.candidates[place].behind, prices[DENSE].bytes / prices[self.codec].bytes)
        return updates * self._usual.wire / (1 + max(1, far)) if updates else 0.0
