"""Server methods for a worker with several ranks, where each rank talks to a server that holds a share of the model."""

from abc import ABC, abstractmethod
from copy import copy
from typing import Any, Self

from torch import Tensor

from .fragments import Fragments
from .method import ServerMethod


class KeepsShare(ServerMethod):
    """A server method whose worker can keep and send only one share of its vectors, although it has all parameters.

    That saves memory if a worker has several ranks, each with its own server. The vectors of `ServerMethod.push` are
    then those of the share. Replies stay whole.
    """

    _share = 0, 1  # its index, and the number of shares

    @property
    def _sends_shares(self) -> bool:
        """See `sends_shares`."""
        return not self.compressed

    def for_share(self, index: int, count: int) -> Self:
        """The method for the rank that exchanges share ``index`` of ``count``."""
        method = copy(self)
        object.__setattr__(method, "_share", (index, count))
        return method

    def _kept(self, x: Tensor) -> Tensor:
        """The share of ``x`` [d]."""
        return x if self._share[1] == 1 else self.divide(len(x)).share(x, *self._share)

    def _kept_fragments(self, fragments: Fragments) -> Fragments:
        """The fragments of the vector that `_kept` returns."""
        return fragments if self._share[1] == 1 else fragments.of_share(*self._share)

    def _kept_slice(self, fragments: Fragments, k: int, part: Tensor) -> Tensor:
        """Return this rank's slice of fragment ``k``. ``part`` is that fragment, or the slice already."""
        return part if self._share[1] == 1 else slice_of(fragments, k, part, *self._share)


class StopsWaiting(ABC):
    """A method that holds back replies, and whose server can be told to stop waiting. See `ParameterServer.unblock`."""

    @abstractmethod
    def stop_waiting(self, s: Any, own: Any) -> Any:
        """The shared state in which the reply to the worker ``own`` becomes ready without another visit."""


def for_share(method: ServerMethod, index: int, count: int) -> ServerMethod:
    """`KeepsShare.for_share`; any other method stays as it is."""
    return method.for_share(index, count) if isinstance(method, KeepsShare) else method


def sends_shares(method: ServerMethod) -> bool:
    """Whether a rank can send its share of a message: the message can be cut, or is cut before it is compressed."""
    return method._sends_shares if isinstance(method, KeepsShare) else not method.compressed


def stop_waiting(method: ServerMethod, s: Any, own: Any) -> Any:
    """`StopsWaiting.stop_waiting`; the state of any other method stays as it is."""
    return method.stop_waiting(s, own) if isinstance(method, StopsWaiting) else s


def slice_of(fragments: Fragments, k: int, part: Tensor, index: int, count: int) -> Tensor:
    """Return the slice of fragment ``k`` that belongs to share ``index`` of ``count``.

    ``part`` is that fragment, or the slice already.
    """
    return part[fragments.slices(index, count)[k]] if len(part) == fragments.sizes[k] else part
