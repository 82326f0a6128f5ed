"""`MoveRelay`: passes the main worker's moves on to the helpers, piece by piece and unread.

A helper's job comes after the move, but must not wait behind it, or the helper could not begin before the move's end.
So until it has its job, a helper has only a few pieces under way, each of which it confirms. A helper that has missed
some moves gets them with its next job, as long as they are shorter than the model.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from torch import Tensor

from ...core.tiles import Bits
from ...runtime.protocol.wire import frames as f

WINDOW = 2
"""The pieces that may be under way to a helper without a job."""


@dataclass
class RelayedMove:
    """The pieces of a move that have reached the host so far, in their order."""

    version: int  # of the model after it
    bits: Bits
    pieces: list[Tensor] = field(default_factory=list)


@dataclass
class FollowingHelper:
    """Which moves and pieces the host has sent to a helper, and which it is to send."""

    version: int | None  # of its model once it has all that; None: it has none of the host's
    goal: int = -1  # the version up to which it is to get moves
    move: RelayedMove | None = None  # of which it has some pieces
    pieces: int = 0
    unconfirmed: int = 0


class MoveRelay:
    """Passes the main worker's moves on to its `followers`, as a part of the host's state machine.

    ``send`` takes a helper's number, a frame and a piece, and ``now`` returns the time. A helper gets the pieces of a
    move in their order, and a move only if it can apply it: if it has the version before, or the move is dense. If
    `can_update` is false for a helper that is behind, the caller must send it the model.
    """

    def __init__(self, send: Callable[[int, f.MovePiece, Tensor], None], now: Callable[[], float]) -> None:
        self.followers: dict[int, FollowingHelper] = {}
        self._send = send
        self._now = now
        self._moves: list[RelayedMove] = []  # consecutive ones, of which the last may still be arriving
        self._count = 1  # of the pieces in a move

    def begin(self, move: RelayedMove, pieces: int, audience: Iterable[int]) -> None:
        """Expect a ``move`` of this many ``pieces``, and pass it on to the ``audience``."""
        if self._moves and self._moves[-1].version + 1 != move.version:
            self._moves.clear()
        self._moves.append(move)
        self._count = pieces
        for worker in self.followers.keys() & audience:
            self.followers[worker].goal = move.version

    def add(self, piece: Tensor) -> None:
        self._moves[-1].pieces.append(piece)
        for worker in self.followers:
            self._pump(worker, is_paced=True)

    def abort(self) -> None:
        """Forget a move that will not be completed."""
        if self._moves and len(self._moves[-1].pieces) < self._count:
            self._moves.pop()
        for follower in self.followers.values():
            follower.goal = -1

    def trim(self, most_bytes: int) -> None:
        """After a move, drop those that no helper needs, and the oldest of those beyond ``most_bytes``."""
        needed = [move.version for each in self.followers.values() if (move := self._next(each)) is not None]
        first = min([*needed, self._moves[-1].version])
        self._moves = [move for move in self._moves if move.version >= first]
        while len(self._moves) > 1 and sum(len(piece) for move in self._moves for piece in move.pieces) > most_bytes:
            del self._moves[0]

    def confirm(self, worker: int) -> None:
        if (follower := self.followers.get(worker)) is not None:
            follower.unconfirmed = max(0, follower.unconfirmed - 1)
            self._pump(worker, is_paced=True)

    def can_update(self, worker: int) -> bool:
        """Whether `flush` has anything for a helper. It then brings that to the last move."""
        return self._next(self.followers[worker]) is not None

    def will_update(self, worker: int) -> bool:
        """Whether a helper can follow the next move, or has some of it."""
        follower = self.followers[worker]
        return not self._moves or follower.version == self._moves[-1].version or self.can_update(worker)

    def flush(self, worker: int) -> None:
        """Send a helper all complete moves that it lacks, at once."""
        complete = [move.version for move in self._moves if len(move.pieces) == self._count]
        self.followers[worker].goal = max([self.followers[worker].goal, *complete])
        self._pump(worker, is_paced=False)

    def _next(self, follower: FollowingHelper) -> RelayedMove | None:
        """The move that a helper needs next. A dense one is the model itself, so it needs none before that."""
        lacking = [move for move in self._moves if follower.version is None or move.version > follower.version]
        dense = [move for move in lacking if move.bits is Bits.DENSE]
        if dense:
            return dense[-1]
        if lacking and lacking[0].version - 1 == follower.version:
            return lacking[0]
        return None

    def _pump(self, worker: int, is_paced: bool) -> None:
        follower = self.followers[worker]
        while (move := self._next(follower)) is not None and move.version <= follower.goal:
            if move is not follower.move:
                follower.move, follower.pieces = move, 0
            if follower.pieces == len(move.pieces) or (is_paced and follower.unconfirmed >= WINDOW):
                return
            frame = f.MovePiece(move.version, follower.pieces, move.bits, self._now(), wants_receipt=is_paced)
            self._send(worker, frame, move.pieces[follower.pieces])
            follower.pieces += 1
            if is_paced:
                follower.unconfirmed += 1
            if follower.pieces == self._count:
                follower.version, follower.move = move.version, None
