"""One pass over data that have indices: its order, its length, and its place in the run.

Each worker lists the order of a pass from the same random states, its *origin*: see `origins`. So a minibatch has the
same number everywhere. A worker then gets its minibatches in one of two ways, and may change between them within the
pass: `leased_pass` leases them from the host, and `helped_pass` has those of the main worker's jobs.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from ...runtime.protocol.accounts.minibatches import Opening, PassKey
from ...runtime.protocol.accounts.requests import AskMainPass, AskPlace, SkipFirst
from .orders import preserved
from .pass_order import PassOrder
from .passes import Passes, PassPlan
from .sources import DataSource

UNKNOWN_ORDER = (
    "it leaves out {} minibatches of pass {}, but this machine remembers no order of that pass for this script and seed, "
    "or several. Unless the script seeds each epoch, these may not be the minibatches that its checkpoint has used: save "
    "replica.data_state(), which has the order"
)


class IndexedPass:
    """What one worker knows about the pass ``key`` over a ``source``: the indices of each minibatch, and the bounds.

    Making one may wait for the host: a helper takes the length and the order of the main worker's pass, and a pass
    without a length gets its first position from the run.
    """

    def __init__(self, passes: Passes, source: DataSource, key: PassKey, plan: PassPlan) -> None:
        self.passes = passes
        self.source = source
        self.plan = plan
        self.listing = PassOrder(passes.origins, source, key, plan.set_epoch)
        self.opening = Opening(*key, source.length, self.listing.digest, is_whole_run=plan.is_whole_run)
        usual_length = source.length if plan.first is None else None
        self.first = passes.first(plan) if usual_length is None else key.number * usual_length
        """The position before the pass."""
        main = passes.comparison.main_opening(self.opening) if plan.may_share else None
        self._is_adopted = main is not None  # whether it has the length and the order of the main worker's pass
        if main is not None:
            self.opening = self.opening._replace(length=main.length, order=main.order)
            self.first = main.first
        elif source.length is None:
            self.first = passes.host.request(AskPlace(self.opening._replace(first=self.first))).first
        self.opening = self.opening._replace(first=self.first, limit=plan.limit(self.first))
        self.done = 0
        """Minibatches of the pass, up to the last one that this worker has begun."""
        self.is_served = False
        """Whether this worker has got a minibatch in its loop over the pass."""
        self.has_more: Callable[[], bool] = lambda: False
        """Returns whether another minibatch follows: see `read_by`."""
        self._follows_main = False
        self._joins = passes.worker.joins if passes.is_main else None  # see `agree_again`

    @property
    def end(self) -> int:
        """The position at which the pass ends."""
        length = self._length()
        limit = self.opening.limit
        return self.first + (length if limit is None else min(length, limit))

    def is_cut(self) -> bool:
        """Whether the training ends before the pass does."""
        return self.end < self.first + self._length()

    def read_by(self, has_more: Callable[[], bool], follows_main: bool = False) -> None:
        """Record how the worker gets its minibatches from now on.

        Args:
            has_more: Returns whether another minibatch follows.
            follows_main: Whether they come with the main worker's jobs, so that its pass decides the length.
        """
        self.has_more = has_more
        self._follows_main = follows_main and self._is_adopted

    def _length(self) -> int:
        """The number of minibatches in the pass. If they must be counted, the count may stop soon after the limit."""
        if self.opening.length is not None:
            return self.opening.length
        return self._main_length() if self._follows_main and not self.passes.worker.left else self._own_length()

    def _main_length(self) -> int:
        """The length of the main worker's pass, or else how far that worker has come in it.

        A helper's own data may have another end, and take long to read.
        """
        key = self.opening.key
        if (length := self.passes.host.request(AskMainPass(*key)).length) is not None:
            return length
        front = self.passes.worker.front
        done = max(self.done, front.minibatch + 1) if front is not None and front.key == key else self.done
        return done + 1 if done == self.opening.limit else done

    def _own_length(self) -> int:
        """Count the minibatches by listing this worker's order."""
        with preserved(self.source.owners):
            return self.listing.order.count(self.opening.limit)

    def indices_of(self, index: int) -> list[Any] | int:
        """The indices of the examples in minibatch ``index``, or the length of the pass if that ends before it."""
        order = self.listing.order
        try:
            return order[index]
        except IndexError:
            assert order.length is not None
            return order.length

    def agree_again(self) -> bool:
        """Take the run's order again if that may have changed, and return whether it has.

        The run may have gone back since the worker last joined. Also, the main worker may begin a pass anew until
        another worker has a part of it.
        """
        if self._joins == self.passes.worker.joins:
            return False
        self._joins = self.passes.worker.joins
        return self.listing.agree()

    @contextmanager
    def opened(self, skip: int) -> Iterator[None]:
        """Inside of ``with``, the worker takes part in the pass. The run leaves out its first ``skip`` minibatches."""
        passes = self.passes
        is_whole = has_ended = False
        passes.begin_leasing(self, self.opening.number)
        try:
            self._begin(skip)
            yield
            is_whole = True
            has_ended = self._has_ended()
        finally:
            self.has_more = lambda: False  # which also lets go of the loader
            passes.end_leasing(self)
            passes.worker.book.close_pass(self.opening, is_whole)
            self.listing.end(None if has_ended else self.done)

    def _begin(self, skip: int) -> None:
        """Agree on the order with the run, have the data compared, and tell the host what is left out."""
        passes, opening, plan = self.passes, self.opening, self.plan
        if opening.limit != 0:
            self.listing.begin()
        if skip and self.listing.is_new:
            passes.host.warn_host("skip", UNKNOWN_ORDER.format(skip, opening.number))
        if not passes.alone:
            passes.comparison.begin(self.source, opening, plan.is_training, plan.may_share)
        passes.keep_last(opening)  # before a reserve could take it
        count = max(skip, plan.start - self.first)
        if count > 0 and not passes.worker.has_other_data:
            passes.host.request(SkipFirst(opening, count, is_start=count > skip or passes.share is None))

    def _has_ended(self) -> bool:
        """After a shuffled pass: whether the script alone would have read its sampler to the end.

        That decides how far the script's random generators are advanced.
        """
        if self.listing.origin is None or self.passes.worker.left:
            return False
        is_listed = self.listing.order.length is not None
        may_have_ended = is_listed or (self.source.length is not None and not self.passes.host.is_complete())
        return may_have_ended and not self.is_cut()
