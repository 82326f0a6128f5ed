"""A pass at a helper with other data, in which it cannot help: an evaluation, for example."""

from collections.abc import Callable, Generator
from typing import Any

from ...runtime.protocol.accounts.minibatches import Opening, PassKey
from ...runtime.worker.lease_book import Share


class BystanderPass:
    """A pass in which a helper with other data than the run's can do nothing, such as an evaluation.

    It leases no minibatch, and leaves the whole pass ``key`` to the other workers. A script may fail after an empty
    loop, so it gets the ``first_item`` of its own data, which `Replica.reduce` leaves out. The pass ends where it
    begins, at the position ``first``.
    """

    done = 0

    def __init__(self, key: PassKey, first: int, first_item: Callable[[], list[Any]]) -> None:
        self.opening = Opening(*key, None, "")
        self.first = self.end = first
        self._first_item = first_item

    def items(self, skip: int, share: Share) -> Generator[Any]:
        """Yield the one item that keeps the script's loop from being empty. It counts as a stray in ``share``."""
        share.strays += 1
        yield from self._first_item()

    def has_more(self) -> bool:
        """False, because no minibatch of the run goes to this worker."""
        return False

    def is_cut(self) -> bool:
        """False, because this worker does not know where the training ends."""
        return False
