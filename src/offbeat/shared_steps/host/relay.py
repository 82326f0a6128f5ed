"""`DeltaRelay`: passes the main worker's deltas on to the helpers, piece by piece and unread.

A helper's job comes after the delta, but must not wait behind it, or the helper could not begin before the delta's end.
So until it has its job, a helper has only a few pieces under way, each of which it confirms. A helper that has missed
some deltas gets them with its next job, as long as they are shorter than the model.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from torch import Tensor

from ...core.tiles import Bits
from ...runtime.protocol.wire import frames as f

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

    def __init__(self, send: Callable[[int, f.MovePiece, Tensor], None], now: Callable[[], float]) -> None:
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
            frame = f.MovePiece(delta.version, follower.pieces, delta.bits, self._now(), wants_receipt=is_paced)
            self._send(worker, frame, delta.pieces[follower.pieces])
            follower.pieces += 1
            if is_paced:
                follower.unconfirmed += 1
            if follower.pieces == self._count:
                follower.version, follower.delta = delta.version, None
