"""The members of a run without a server: which peers take part in which round, and where a newcomer gets its state.

The simulator and the coordinator of a real run both use this code. `Membership` guarantees:

- All peers that ask for the members of a round get the same answer. A change takes effect in the first round that no
  peer has asked about.
- A newcomer never waits for a peer that has left. It gets a *donor*, a member whose state it starts from, or waits for
  a round that the members will reach, or is returned when the last member leaves.
- After the last member has left, peers can begin the run again (`begin_run`). The earlier lists of
  members then no longer count.

Peers that begin a run again have no donor, so `founded` makes their states from what was saved. A peer's state has
three parts: the model, the *common* tensors that a newcomer would get with it (`common_part`), and the peer's *own*
ones (`own_part`). None of these functions copies a tensor.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Any, Protocol

from torch import Tensor

from .gossip import PairGossipMethod, PushGossipMethod
from .method import Averageable, Method
from .periodic import PeriodicMethod
from .topology import Members
from .tree import is_unused, rebuild


class Participant(Protocol):
    """The attributes of a peer that `Membership` reads and updates."""

    id: int
    """The number of the peer. No two peers have the same one at the same time."""
    first_round: int
    """The round with which the peer began, or for a newcomer the one that it waits for."""
    step: int
    """The round that the peer is in."""


class Membership[P: Participant](ABC):
    """Tracks the members of a run and the newcomers that wait to join it. `membership` picks the subclass for a
    method."""

    def __init__(self) -> None:
        self.participants: dict[int, P] = {}
        """The members: the peers that take part, by number, in the order in which they joined."""
        self.newcomers: dict[int, P] = {}
        """The newcomers, by number. They wait for `Participant.first_round`, or for the state of their donor."""

    @abstractmethod
    def members_of(self, step: int) -> Members:
        """The numbers of the peers that take part in round ``step``, in ascending order."""

    @abstractmethod
    def unchanged_until(self, step: int, rounds: int) -> int:
        """The first round after ``step`` that has other members, but at most ``step + rounds``."""

    @abstractmethod
    def first_open_round(self) -> int:
        """The first round with which a newcomer could begin now."""

    def begin_run(self, founders: Sequence[P], step: int = 0) -> int:
        """Begin the run, or begin it again, with the members ``founders``. Raises ``ValueError`` if there are others.

        Returns their first round: ``step``, or the next round with which a peer can begin.
        """
        if self.participants or self.newcomers:
            raise ValueError(f"workers {(*self.participants, *self.newcomers)} are members already: others must enter")
        self.participants = {peer.id: peer for peer in founders}
        for peer in founders:
            peer.first_round = peer.step = step
        return step

    def enter(self, newcomer: P, round: int = 0, turn: int = 0) -> P | None:
        """Add a newcomer, which begins with ``round`` or later. Returns its donor, a member that gives it a state now.

        The newcomer becomes a member when it has got this state and begins. If peers proceed in rounds, there is no
        donor yet, and this returns None: the newcomer waits for its `first_round`, and gets the state of the first
        member that begins that round. Successive values of ``turn`` select different donors.

        Raises ``ValueError`` if there are no members, in which case `begin_run` must be called, or if the newcomer has
        entered already.
        """
        if not self.participants:
            raise ValueError(f"worker {newcomer.id} cannot enter: there are no members; it must begin the run")
        if newcomer.id in self.participants or newcomer.id in self.newcomers:
            raise ValueError(f"worker {newcomer.id} has already entered: it must leave before it enters again")
        self.newcomers[newcomer.id] = newcomer
        return None

    @abstractmethod
    def begin(self, peer: int, step: int) -> list[P]:
        """Record that ``peer`` begins round ``step``. Returns the newcomers that become members now, with its state.

        Raises ``KeyError`` if ``peer`` is neither a member nor a newcomer with a donor.
        """

    def leave(self, peer: int) -> list[P]:
        """Remove ``peer``, a member or a newcomer.

        If it was the last member, this also removes and returns all newcomers, which must begin the run again.
        """
        self.newcomers.pop(peer, None)
        self.participants.pop(peer, None)
        if self.participants:
            return []
        newcomers, self.newcomers = list(self.newcomers.values()), {}
        return newcomers

    def heir(self) -> P | None:
        """The member that takes over the state of a peer that leaves; None if there are no members."""
        return self.participants[min(self.participants)] if self.participants else None


class FreeMembership[P: Participant](Membership[P]):
    """The membership of peers that never wait for each other. The present members count as the members of every
    round."""

    def __init__(self) -> None:
        super().__init__()
        self._members: Members = ()

    def members_of(self, step: int) -> Members:
        return self._members

    def unchanged_until(self, step: int, rounds: int) -> int:
        return step + rounds

    def first_open_round(self) -> int:
        return 0

    def begin_run(self, founders: Sequence[P], step: int = 0) -> int:
        step = super().begin_run(founders, step)
        self._members = tuple(sorted(self.participants))
        return step

    def enter(self, newcomer: P, round: int = 0, turn: int = 0) -> P | None:
        super().enter(newcomer)
        donors = sorted(self.participants)
        return self.participants[donors[turn % len(donors)]]

    def begin(self, peer: int, step: int) -> list[P]:
        newcomer = self.newcomers.pop(peer, None)
        if newcomer is not None:
            self.participants[peer] = newcomer
            newcomer.first_round = step
            self._members = tuple(sorted(self.participants))
        self.participants[peer].step = step
        return []

    def leave(self, peer: int) -> list[P]:
        newcomers = super().leave(peer)
        self._members = tuple(sorted(self.participants))
        return newcomers


class RoundMembership[P: Participant](Membership[P]):
    """The membership of peers that proceed in rounds. The members of a round are fixed as soon as a peer asks for
    them."""

    PAST_VIEWS = 16
    """How many changes are kept from before the slowest peer's round. An average may still be about such a round."""

    def __init__(self, boundary: Callable[[int], int] = lambda step: step) -> None:
        """``boundary(step)`` is the first round from ``step`` on with which a newcomer can begin."""
        super().__init__()
        self.boundary = boundary
        self.asked = -1  # the last round whose members a peer has asked for
        self._views: list[tuple[int, Members]] = [(0, ())]  # rounds at which the members change, and the new members

    def members_of(self, step: int) -> Members:
        self.asked = max(self.asked, step)
        return next((members for start, members in reversed(self._views) if start <= step), self._views[0][1])

    def unchanged_until(self, step: int, rounds: int) -> int:
        return min([step + rounds, *(start for start, _ in self._views if start > step)])

    def first_open_round(self) -> int:
        begun = max((peer.step for peer in self.participants.values()), default=-1)
        return self.boundary(max(self.asked, begun) + 1)

    def begin_run(self, founders: Sequence[P], step: int = 0) -> int:
        step = super().begin_run(founders, self.boundary(step))
        self.asked = step - 1
        self._views = [(step, tuple(sorted(self.participants)))]
        return step

    def enter(self, newcomer: P, round: int = 0, turn: int = 0) -> P | None:
        super().enter(newcomer)
        newcomer.first_round = self.boundary(max(round, self.first_open_round()))
        self._change(newcomer.first_round, {newcomer.id}, set())
        return None

    def begin(self, peer: int, step: int) -> list[P]:
        self.participants[peer].step = step
        if not self.newcomers:
            return []
        ready = [newcomer for newcomer in self.newcomers.values() if newcomer.first_round <= step]
        for newcomer in ready:
            newcomer.first_round = newcomer.step = step
            self.participants[newcomer.id] = self.newcomers.pop(newcomer.id)
        return ready

    def leave(self, peer: int) -> list[P]:
        if peer in self.participants or peer in self.newcomers:
            self._change(self.asked + 1, set(), {peer})
        return super().leave(peer)

    def _change(self, start: int, joined: set[int], left: set[int]) -> None:
        """Add the members ``joined`` and remove ``left``, from round ``start`` on."""

        def changed(members: Members) -> Members:
            return tuple(sorted(set(members) - left | joined))

        earlier = [view for view in self._views if view[0] < start]
        current = next((members for begin, members in reversed(self._views) if begin <= start), self._views[0][1])
        later = [(begin, changed(members)) for begin, members in self._views if begin > start]
        self._views = [*earlier, (start, changed(current)), *later]
        slowest = min((peer.step for peer in self.participants.values()), default=start)
        past = sum(begin < slowest for begin, _ in self._views)
        del self._views[: max(0, past - self.PAST_VIEWS)]


def membership[P: Participant](method: Method) -> Membership[P]:
    """A new `RoundMembership` for ``method``, or a `FreeMembership` if its peers never wait for each other."""
    if isinstance(method, PushGossipMethod | PairGossipMethod):
        return FreeMembership()
    return RoundMembership(method.boundary) if isinstance(method, PeriodicMethod) else RoundMembership()


Named = dict[str, Tensor]
"""Tensors of a peer's state by their path in it, such as ``slow.u``. Paths are used instead of positions, because the
state of a script's optimizer has other fields than that of the method's rule.
"""


def named(tree: Any, place: str = "") -> Named:
    """Return the tensors of ``tree`` by their path, in the order of `tree.leaves`."""
    if isinstance(tree, Tensor):
        return {place[1:]: tree}
    if not isinstance(tree, Mapping | tuple | list):
        return {}
    parts = tree.items() if isinstance(tree, Mapping) else zip(getattr(tree, "_fields", count()), tree, strict=False)
    return {name: t for field, part in parts for name, t in named(part, f"{place}.{field}").items()}


def common_part(method: Method, w: Any, with_slots: bool = True) -> Named:
    """Return the tensors of the peer's state ``w`` that a newcomer would get, except for the model and empty slots.

    Unless ``with_slots``, all that `Averageable.restart` resets is left out.
    """
    assert isinstance(method, Averageable)
    x, donors, restarted = method.params(w), named(w), named(method.restart(w))
    rest, first = method.welcome(w)
    kept, given = named(rest), named(method.load(first, x))

    def counts(name: str, t: Tensor) -> bool:
        is_slot = restarted.get(name) is not donors.get(name)
        if kept.get(name) is not donors.get(name):  # a share of the donor's, such as its weight: founders get new ones
            return False
        return t is not x and not is_unused(t) and (not is_slot or (with_slots and t is donors.get(name)))

    return {name: t for name, t in given.items() if counts(name, t)}


def own_part(method: Method, w: Any) -> Named:
    """Return the tensors of the state ``w``, at the end of a round, that `founded` could not restore.

    These are all of them if the peers' models differ.
    """
    tensors = {name: t for name, t in named(w).items() if not is_unused(t)}
    if not (isinstance(method, PeriodicMethod) and method.averages_all):
        return tensors
    x = method.params(w)
    loaded, common = named(method.load(w, x)), common_part(method, w)
    return {name: t for name, t in tensors.items() if loaded.get(name) is not x and name not in common}


def founded(method: Method, x: Tensor, common: Named) -> Any:
    """Return the first state of a peer that starts at ``x`` [d] with the ``common`` tensors. All others are as new."""
    if not common:
        return method.init(x)
    assert isinstance(method, Averageable)
    return method.load(with_tensors(method.init(x), common), x)


def with_tensors(w: Any, tensors: Named) -> Any:
    """Put into the state ``w`` those of ``tensors`` for which it has a tensor with the same path and shape."""

    def chosen(t: Tensor, new: Tensor | None) -> Tensor:
        return new.to(t.dtype) if new is not None and new.shape == t.shape else t

    return rebuild(w, [chosen(t, tensors.get(name)) for name, t in named(w).items()])
