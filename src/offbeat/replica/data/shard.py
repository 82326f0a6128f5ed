"""`Shard`: the iterable that `Replica.shard` returns, which yields this worker's part of the data.

Each loop over it is one pass. `Shard._pass` goes through a pass from its beginning to its end, and `Shard._open`
chooses where its items come from: a `LeasedPass`, a `HelpedPass` or a `BystanderPass`.

A script that draws its own minibatches has `require_same` check its data instead.
"""

import math
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import closing, nullcontext
from itertools import islice
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from ...core.tree import copy_of
from ...overlay.workers import own_data
from ...runtime.protocol.accounts.minibatches import Opening, PassKey
from ...runtime.protocol.accounts.notes import DRAWN_DATA
from ...runtime.worker.fingerprints import fields_of, fingerprint_of
from ...runtime.worker.lease_book import Share
from ...shared_steps.script.micro_batches import MicroBatches, StepPart, whole_step
from ...shared_steps.script.steps import SharedSteps
from .data_state import LoaderState
from .helped_pass import HelpedPass
from .indexed_pass import IndexedPass
from .leased_pass import IndexedStream, LeasedPass, LeasedStream, ResizedPass, sized_pass
from .orders import generators_of
from .passes import Passes, PassPlan
from .sources import AccumulatedSource, DataSource, LoaderSource, SequenceSource, StreamSource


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


class Shard[T]:
    """This worker's part of the data: see `Replica.shard`. Each iteration over it is one pass.

    Its length is that of the whole pass. Other attributes are those of the data.
    """

    current_pass: IndexedPass | BystanderPass
    """The pass from which the script has last requested an item."""

    def __init__(
        self,
        passes: Passes,
        owner: object,
        data: Iterable[Any],
        epoch: int | None = None,
        accumulate: int | None = None,
        skip: int = 0,
        plan: PassPlan | None = None,
        is_whole_run: bool = False,
        sharing: SharedSteps | None = None,
    ) -> None:
        """``data``, ``epoch``, ``accumulate`` and ``skip`` are the arguments of `Replica.shard`.

        Args:
            owner: The replica, which this object keeps alive.
            plan: What a Trainer knows about its passes. Other scripts have none.
            is_whole_run: Without a ``plan``, whether the script expects no other pass for training.
            sharing: Runs shared steps. With it and ``accumulate``, the items are `MicroBatches`.
        """
        if isinstance(data, Shard):
            raise ValueError("shard: this is sharded already: pass the loader itself")
        for name, value, least in (("epoch", epoch, 0), ("accumulate", accumulate, 1), ("skip", skip, 0)):
            if value is not None and (type(value) is not int or value < least):
                raise ValueError(f"shard: {name} = {value!r}: it must be an integer of at least {least}")
        self._passes = passes
        self._owner = owner  # it would leave its run if nothing referred to it
        self._data = data
        self._epoch = epoch
        self._accumulate = accumulate
        self._skip = skip
        self._plan = plan or PassPlan(is_whole_run=is_whole_run)
        self._sharing = sharing
        self._source = _source(data, accumulate, self._plan.minibatches, passes)
        self._is_watched = plan is None  # a Trainer takes a step for each item, unless its scaler skips that
        self._may_differ = plan is None and passes.worker.terms.has_invitation  # a Trainer's plan counts steps
        is_copied = plan is None and isinstance(self._source, DataSource)
        self._state = LoaderState.of(data, passes) if is_copied else None

    def __iter__(self) -> Iterator[T]:
        iterator = self._numbered()
        if not self._passes.running:
            self._passes.fillers.note_iterator(iterator)
        return iterator

    def _numbered(self) -> Generator[T]:
        """Number a pass and yield its items, followed by a filler if it was empty and the script needs one.

        A pass gets its number when it is first read, so an iterator that is never read uses up none.
        """
        passes = self._passes
        skip = self._skip
        self._skip = 0
        if self._state is None:
            key = passes.numbering.next_key(self._epoch)
        else:
            key = self._state.begin(passes, self._epoch)
            skip = skip or math.ceil(self._state.done / (self._accumulate or 1))
        begun = passes.minibatches
        yield from self._pass(key, skip)
        if self._may_fill(key):
            passes.fillers.note_pass(is_empty=passes.minibatches == begun)
            if passes.fillers.is_due:
                assert passes.share is not None
                passes.share.strays += 1  # so that `reduce` leaves it out
                yield from passes.fillers.hand_out(self._first_item())

    def _may_fill(self, key: PassKey) -> bool:
        """Whether a pass may get one of the `Fillers`: in a script's own loop without epochs, beside other workers."""
        passes = self._passes
        is_training = key.is_counted and not passes.running and torch.is_grad_enabled()
        is_repeated = self._is_watched and not self._plan.is_whole_run
        return is_training and is_repeated and passes.host.is_joined and passes.worker.terms.has_several

    def _first_item(self) -> list[Any]:
        """A list with the first item that a pass would have alone; empty if the data are.

        It is a copy, because it does not count as a minibatch of the run.
        """
        minibatches = copy_of(list(islice(self._data, self._accumulate or 1)))
        if self._accumulate is None or not minibatches:
            return minibatches
        return [self._as_whole_step(minibatches)]

    @property
    def _steps(self) -> SharedSteps | None:
        """The object that runs shared steps, if the script expects `MicroBatches`; else None."""
        is_enabled = self._sharing is not None and self._sharing.is_enabled
        return self._sharing if is_enabled and self._accumulate is not None else None

    def _as_whole_step(self, item: Any) -> Any:
        """Wrap an ``item`` in `MicroBatches` if the script expects those, although this worker computes all of it."""
        if self._steps is None:
            return item
        part = StepPart.first_of(whole_step(item))
        assert part is not None
        return MicroBatches(item, part)

    def __len__(self) -> int:
        return math.ceil(len(self._data) / (self._accumulate or 1))  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "_data" not in vars(self):  # `copy` looks for its hooks on an empty object
            raise AttributeError(name)
        return getattr(self._data, name)

    def _training_plan(self) -> PassPlan:
        """The plan for a pass for training, limited to the steps at which the run starts and ends."""
        passes = self._passes
        plan = self._plan
        stop = passes.length.stop(passes.cursor.max_steps if self._is_watched else plan.stop)
        if self._is_watched:
            passes.cursor.stop_at(stop)
        if passes.is_at_limit:
            passes.length.note_pass_after_end()
        is_training = torch.is_grad_enabled()
        may_share = is_training and self._steps is not None and self._steps.may_share
        plan = plan._replace(is_training=is_training, may_share=may_share)
        return plan._replace(start=max(plan.start, passes.cursor.start), stop=stop)

    def _open(self, key: PassKey, plan: PassPlan, skip: int, share: Share) -> Generator[Any]:
        """Choose the kind of pass that suits the data and this worker, set `current_pass`, and return its items."""
        passes, source = self._passes, self._source
        if passes.worker.status.has_other_data and not plan.may_share:
            self.current_pass = BystanderPass(key, passes.first(plan), self._first_item)
            return self.current_pass.items(skip, share)
        leased: LeasedPass
        if isinstance(source, StreamSource):
            leased = LeasedStream(IndexedStream(passes, source, key, plan), share)
        elif self._may_differ:
            leased = sized_pass(passes, source, key, plan, share)
        else:
            leased = LeasedPass(IndexedPass(passes, source, key, plan), share)
        self.current_pass = leased.indexed
        if self._steps is not None and plan.is_training:
            return self._by_role(self._steps, leased, skip)
        return self._leases(leased, skip)

    def _leases(self, leased: LeasedPass, skip: int) -> Generator[Any]:
        """Yield the items of a pass whose steps are not shared. The worker leases each of them."""
        with leased.opened(skip), closing(leased.items()) as items:
            yield from map(self._as_whole_step, items)

    def _by_role(self, steps: SharedSteps, leased: LeasedPass, skip: int) -> Generator[MicroBatches[Any]]:
        """Yield the steps of a pass for training, from the loop that belongs to the worker's role.

        A worker takes its own steps unless it is to help. One that has joined a restarted host before the main worker
        may learn only within the pass that it is a helper, and then changes loops.
        """
        if isinstance(leased, ResizedPass):
            steps.rule_out("its steps have another size than the run's", f"Give a step {leased.size} examples again")
        steps.begin_pass(self._accumulate or 1)
        needs_step = self._is_watched or self._plan.needs_step
        with leased.opened(skip):
            if not steps.is_to_help:
                with closing(leased.items(until=lambda: steps.is_to_help)) as items:
                    for micro_batches in items:
                        yield from steps.run(steps.own_step(leased.as_step(micro_batches)))
            if steps.is_to_help:
                with closing(HelpedPass(leased.indexed, leased.share, steps.model, needs_step)) as helped:
                    while not helped.has_ended:
                        yield from steps.run(steps.job(helped))

    def _track_order(self, key: PassKey, resumes: bool) -> None:
        """Remember the order of this pass for later runs, or take an earlier run's if the script ``resumes`` in it.

        Runs on other data, or with a model of another size, do not match: see `RunOrigins.track`.
        """
        source = self._source
        length, owners = (source.length, source.owners) if isinstance(source, DataSource) else (None, [])
        subject = source.name, length, sum(self._passes.model.flat.sizes)
        self._passes.origins.track(key, subject, generators_of(owners), resumes)

    def _pass(self, key: PassKey, skip: int) -> Generator[T]:
        """Go through one pass: prepare the model, yield this worker's items, and load the run's model at the end.

        The first ``skip`` items are left out. If the script leaves its loop early, nothing after ``finally`` runs.
        """
        passes = self._passes
        source = self._source
        state = self._state
        guard = passes.guard
        model = passes.model
        guard.check()
        guard.unfinished = True
        for prepare in passes.before_pass:
            prepare(key.number)
        if key.is_first_of_epoch:
            passes.numbering.reach_epoch(key.number)
        model.offer_initial()
        model.show_own()
        is_watched = self._is_watched and not passes.running  # a pass inside of another one is an evaluation
        if is_watched:
            passes.skips.begin_pass()
        is_training = key.has_positions and not passes.running
        share = Share(key)
        plan = self._training_plan() if is_training else self._plan._replace(is_whole_run=False)
        steps = guard.steps
        if isinstance(self._data, range):
            passes.note_step_read()
        passes.enter(key, has_fixed_data=isinstance(source, DataSource) and not isinstance(self._data, range))
        try:
            if is_watched and is_training:
                self._track_order(key, resumes=skip > 0)
            items = self._open(key, plan, skip, share)
            current = self.current_pass
            if is_training:
                length = source.length if isinstance(source, DataSource) else None
                first = current.first if length is None or plan.first is not None else key.number * length
                if isinstance(current, IndexedPass) and passes.worker.status.has_other_data:
                    first, length = current.first, current.opening.length
                passes.note_beginning(key, first, length, skip, plan.is_whole_run)
            with closing(items):
                for item in items:
                    guard.unfinished = True  # the end of a nested pass has reset it
                    if state is not None:
                        state.done = max(state.done, current.done * (self._accumulate or 1))
                    is_shared = isinstance(item, MicroBatches) and item.part.is_shared
                    watching = passes.skips.watching(current.opening) if is_watched else nullcontext()
                    try:
                        with watching, nullcontext() if is_shared else own_data():
                            yield item
                    finally:
                        if is_training and passes.totals is not None and isinstance(item, MicroBatches):
                            passes.totals.add(item.part, with_records=is_watched or plan.needs_step)
                    model.recover()  # first, so that the pass has the minibatches that are to be repeated
        finally:
            passes.leave(key, share)
            if is_training and passes.is_at_limit:  # also if the script has left the loop itself
                guard.unfinished = False
                guard.epochs_left = 0
                share.whole = max(0, passes.global_step - max(passes.cursor.next_training[1] + skip, plan.start))
        share.whole = max(0, current.end - max(current.first + skip, plan.start))
        if key.has_positions:
            goes_on = is_training and not (plan.is_whole_run or current.end == plan.stop)
            is_cut_short = (
                passes.cursor.position < current.end and passes.host.stopped()
            )  # nobody takes the remaining steps
            end = passes.cursor.position if is_cut_short else current.end
            passes.cursor.end_pass(end, key.following if goes_on else None)
        if state is not None:
            state.end()
        passes.show_end(has_trained=guard.steps > steps)
        guard.unfinished = False


def _source(data: Any, accumulate: int | None, most: int | None, passes: Passes) -> DataSource | StreamSource:
    """Wrap ``data`` in a source that can share them. With ``accumulate``, ``most`` limits the batches of a pass."""
    is_loader = isinstance(data, DataLoader)
    sized = hasattr(type(data), "__len__") and hasattr(type(data), "__getitem__")
    stream = isinstance(data.dataset, IterableDataset) if is_loader else not sized
    if stream or isinstance(data, Mapping | IterableDataset):
        return StreamSource(data, accumulate, most)
    source: DataSource
    if is_loader:
        source = LoaderSource(data, passes.ranks, passes.clones, passes.guard.worker_init)
    else:
        source = SequenceSource(data, passes.ranks)
    return source if accumulate is None else AccumulatedSource(source, accumulate, most)


FIELDS = 16
"""How many entries of the data are compared separately."""


def require_same(data: Any, passes: Passes) -> None:
    """Check the ``data`` from which a script draws its own minibatches: see `Replica.steps`.

    Raises:
        ValueError: They differ from those of the first worker that has passed any, or cannot be compared.
    """
    terms = passes.worker.terms
    if data is None:
        if terms.has_invitation and terms.worker >= terms.workers:
            passes.host.warn_host(
                "data", "the data that it draws itself are not compared: pass them to replica.steps(count, data=)"
            )
        return
    _check_types(data)
    if passes.alone:
        return
    own = [fingerprint_of(field) for field in fields_of(data, FIELDS)]
    run = passes.notes.agree(DRAWN_DATA, own) or own
    if len(own) != len(run) or not all(ours.matches(theirs) for ours, theirs in zip(own, run, strict=True)):
        passes.host.report_refusal("its data differ from the run's")
        raise ValueError(
            "steps: the data differ from those of the run's first worker: copy the same files to all machines"
        )


def _check_types(data: Any) -> None:
    """Refuse an object such as a loader, whose attributes are not its examples."""
    if isinstance(data, Mapping | list | tuple):
        for item in data.values() if isinstance(data, Mapping) else data:
            _check_types(item)
    elif not (isinstance(data, Tensor | str | bytes | int | float) or hasattr(data, "__array_interface__")):
        raise ValueError(f"steps: data has a {type(data).__name__}: pass tensors, arrays, texts or numbers")
