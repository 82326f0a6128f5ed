"""Saves and restores a run's place in its data, for a script that writes checkpoints of its own.

Workers take their minibatches at their own pace, so no single number says which ones are done. `data_state` gets the
set from the host. `LoaderState` serves a script that saves the state of its loader instead.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from torch.utils.data import DataLoader, SequentialSampler

from ...core.method import ServerMethod
from ...runtime.protocol.accounts.minibatches import Done, PassKey, Rest
from ...runtime.protocol.accounts.requests import AskDone, ContinueFrom
from ...runtime.worker.lease_book import Stage
from ...storage.migrations.unnumbered import rests_without_partitions
from ..script_objects import excerpt
from .passes import Passes


def data_state(passes: Passes) -> dict[str, Any]:
    """See `Replica.data_state`."""
    worker, ((series, number), first) = passes.worker, passes.cursor.next_training
    state = {"step": passes.global_step, "series": series, "pass": number, "first": first}
    if worker.left:  # the run has done all that this worker has come to
        return state | {"passes": number, "start": passes.global_step}
    if worker.is_clocked:  # else the steps of this round would be taken again
        passes.model.read_global_model(has_pass_ended=False)
    done = passes.host.request(AskDone(series)).done
    method = worker.terms.method  # the model of a peer has the steps that it has not reported, as has one with edits
    own = {
        ticket.lease
        for ticket in worker.book.at(Stage.STEPPED)
        if worker.is_clocked or not isinstance(method, ServerMethod)
    }
    rests = [
        rest._asdict() | {"left": [k for k in rest.left if (series, rest.number, k) not in own]} for rest in done.rests
    ]
    return state | {"passes": done.passes, "length": done.length, "rests": rests}


def load_data_state(passes: Passes, state: Mapping[str, Any]) -> None:
    """See `Replica.load_data_state`."""
    try:
        rests = [Rest(**rest) for rest in rests_without_partitions(state.get("rests", []))]
        done = Done(state["series"], state["passes"], state.get("length", 0), rests, state["pass"])
        positions = int(state["first"]), int(state["step"]), int(state.get("start", 0))
    except AttributeError, KeyError, TypeError, ValueError:
        raise ValueError(f"load_data_state: state = {excerpt(state)}: must be what data_state() has returned") from None
    if passes.cursor.has_stepped:
        raise ValueError("load_data_state: this worker has trained already: call it before the loop")
    passes.numbering.resume(done, passes.host.request(ContinueFrom(done)).done, *positions)


PLACE = "offbeat"
"""The only key of a state. Its value has the number of a pass, how many of its minibatches are done, and its origin."""


class LoaderState:
    """Keeps the ``state_dict`` of torchdata's ``StatefulDataLoader`` correct, although `Replica.shard` uses a copy.

    It takes the place of the loader's ``state_dict`` method, and reads what its ``load_state_dict`` was given.
    """

    def __init__(self, loader: Any) -> None:
        self.loader = loader
        self.origin: Callable[[], str] = str  # returns that of the present pass
        self.number = self.done = 0  # the pass, and its minibatches up to the last one that this worker has begun

    @classmethod
    def of(cls, data: Any, passes: Passes) -> LoaderState | None:
        """The state of ``data``; None if they have none that can be followed."""
        if not isinstance(data, DataLoader):
            return None
        attributes = vars(data)
        if "next_iter_state" in attributes:
            if not isinstance(attributes.get("state_dict"), cls):
                attributes["state_dict"] = cls(data)
            state: LoaderState = attributes["state_dict"]
            return state
        if hasattr(attributes.get("base_dataloader", data), "state_dict"):  # accelerate's wrapper always has one
            passes.host.warn_once(
                "state",
                f"shard: the state_dict() of this {type(data).__name__} does not follow the pass: save "
                "replica.passes.position instead, and resume with shard(loader, skip=...)",
            )
        return None

    def __call__(self) -> dict[str, Any]:
        return self.loader.next_iter_state or {PLACE: [self.number, self.done, self.origin() if self.done else ""]}

    def begin(self, passes: Passes, epoch: int | None) -> PassKey:
        """Begin a pass of ``epoch``, where a loaded state says. Returns its `PassNumbering.next_key`."""
        loader = self.loader
        state, loader.next_iter_state, loader._initial_iter_for_state_dict = loader.next_iter_state, None, False
        number, self.done, *origin = (None, 0) if state is None else state.get(PLACE) or (None, _yielded(state))
        key = _, self.number = passes.numbering.next_key(epoch, number or 0)
        self.origin = partial(passes.origins.text, key)
        if self.done and number == self.number:
            passes.origins.load(key, "".join(origin))
        if self.done and number != self.number and not isinstance(loader.sampler, SequentialSampler):
            saved = "without shard" if number is None else f"in pass {number}"
            passes.host.warn_once(
                "order",
                f"shard: the loader's state was saved {saved}, and this is pass {self.number}, whose order differs: its "
                f"first {self.done} minibatches are left out; give shard the epoch in which the state was saved",
            )
        return key

    def end(self) -> None:
        """Record that the pass is complete."""
        self.number, self.done = self.number + 1, 0


def _yielded(state: dict[str, Any]) -> int:
    """The minibatches of an unfinished pass that are done, by a state that the loader itself has made."""
    if state.get("_iterator_finished"):
        return 0
    if "_snapshot" in state:  # it has processes
        return int(state["_snapshot"]["_snapshot_step"] + state["_steps_since_snapshot"])
    return int(state["_num_yielded"])
