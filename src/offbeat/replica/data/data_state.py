"""Saves and restores a run's place in its data, for a script that writes checkpoints of its own.

Workers take their minibatches at their own pace, so no single number says which ones are done. `data_state` gets the
set from the host. `LoaderState` serves a script that saves the state of its loader instead.
"""

from collections.abc import Mapping
from typing import Any

from ...core.method import ServerMethod
from ...runtime.protocol.accounts.done import Done, Rest
from ...runtime.protocol.accounts.requests import AskDone, ContinueFrom
from ...runtime.worker.lease_book import Stage
from ...storage.migrations.streams import rests_without_partitions
from ..excerpt import excerpt
from .passes import Passes


def data_state(passes: Passes) -> dict[str, Any]:
    """See `Replica.data_state`."""
    worker, ((series, number), first) = passes.worker, passes.cursor.next_training
    state = {"step": passes.global_step, "series": series, "pass": number, "first": first}
    if worker.left:  # the run has done all that this worker has come to
        return state | {"passes": number, "start": passes.global_step}
    if worker.is_clocked:  # else the steps of this round would be taken again
        passes.model.read_shipped(has_pass_ended=False)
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
