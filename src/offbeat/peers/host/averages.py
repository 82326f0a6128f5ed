"""The coordinator's part in averages between peers.

Normally the members of an average use the group that they have from the last one, and the coordinator is not involved.
A member without a usable group, because the membership has changed or a connection broke, asks here. The members take
that average in a new group as soon as all living ones have asked. If a member already has the average, the others get
it from there.
"""

from dataclasses import dataclass, field

from ...core.membership import Membership
from ...core.topology import Members
from ...runtime.protocol.fields import Endpoint
from ...runtime.protocol.wire.frames import PeerInfo

Turn = tuple[int, int]
"""Identifies an average: the round that follows it, and the number of earlier averages before that round."""


@dataclass(eq=False)
class KnownPeer:
    """A peer as the other peers know it. Implements `core.membership.Participant`."""

    id: int  # the worker's number
    incarnation: int
    address: str
    first_round: int = 0  # the round in which it joined
    step: int = 0  # the round that it has begun
    turn: Turn = (0, 0)  # it has all averages before this one, as far as the coordinator knows
    endpoint: Endpoint | None = None

    def info(self, status: str) -> PeerInfo:
        """The entry of this peer in a `PeerList`; ``status`` is that of `PeerInfo`."""
        return PeerInfo(self.id, self.incarnation, self.address, self.first_round, status, self.endpoint)


@dataclass(eq=False)
class Average:
    """An average that at least one member could not take in its group."""

    group: int  # the number of the new group
    members: Members
    turn: Turn
    asked: set[int] = field(default_factory=set)  # members that have asked for it
    workers: tuple[int, ...] = ()  # the members of the new group, once all living ones have asked
    holder: int | None = None  # a member that already has this average

    @property
    def is_decided(self) -> bool:
        """Whether the members that have asked can be answered."""
        return bool(self.workers) or self.holder is not None


class Averages:
    """Forms new groups for the averages that peers cannot take in their present ones.

    Normally the members of an average use the group that they have from the last one, and the coordinator is not
    involved. A member without a usable group, because the membership has changed or a connection broke, asks here. The
    members take that average in a new group as soon as all living ones have asked. If a member already has the average,
    the others get it from there. ``membership`` lists the peers that take part in the run.
    """

    def __init__(self, membership: Membership[KnownPeer]) -> None:
        self.membership = membership
        self.undecided: dict[tuple[Members, Turn], Average] = {}  # by members and turn
        self.done: dict[
            int, KnownPeer
        ] = {}  # peers whose loops have ended; they can still send averages that they have
        self.last_group = 0

    def ask(self, worker: int, members: Members, turn: Turn) -> Average:
        """Record that a peer asks for an average, and so has all earlier ones. The returned `Average` is decided
        already, or will be by a later call of `ask`, `advance` or `remove`."""
        self.membership.participants[worker].turn = turn
        self.last_group += (members, turn) not in self.undecided
        average = self.undecided.setdefault((members, turn), Average(self.last_group, members, turn))
        average.asked.add(worker)
        self._decide()
        return average

    def advance(self, worker: int, turn: Turn) -> None:
        """Record that a peer has all averages before ``turn``."""
        if (member := self.membership.participants.get(worker)) is not None:
            member.turn = max(member.turn, turn)
            self._decide()

    def remove(self, worker: int, done: KnownPeer | None = None) -> None:
        """Record that a peer no longer takes part. If its loop has ended, pass it as ``done``: it can send averages
        that it has until it is removed once more."""
        self.done.pop(worker, None)
        if done is not None:
            self.done[worker] = done
        for average in self.undecided.values():
            average.asked.discard(worker)  # its next incarnation has not asked
        self._decide()

    def _decide(self) -> None:
        """Decide each average that no longer depends on a peer that may still ask."""
        participants = self.membership.participants
        known = self.done | participants
        for key, average in list(self.undecided.items()):
            reachable = {m for m in average.members if m in known and known[m].first_round < average.turn[0]}
            holders = {m for m in reachable if known[m].turn > average.turn}
            if average.asked and (reachable - holders) & participants.keys() <= average.asked:
                if holders:
                    average.holder = min(holders)
                else:
                    average.workers = tuple(sorted(average.asked))
                del self.undecided[key]
            elif not average.asked:
                del self.undecided[key]
