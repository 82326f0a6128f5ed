"""What is settled before a replica joins a run: its method, and that it is the only one of its worker."""

from __future__ import annotations

import multiprocessing
import os
import weakref

from .._base.log import WORKER
from ..core.method import Method
from ..names import launched_method, load
from ..runtime.rendezvous import Address, Rendezvous
from ..runtime.worker.driver import Driver
from .exit import was_done

_workers: weakref.WeakValueDictionary[tuple[tuple[Address, ...], int], Driver] = weakref.WeakValueDictionary()
"""The drivers of the replicas of this process, by the run's servers and the worker's number."""


ONE_MODEL = (
    "a run trains one model once: for several trainings, such as the folds of a cross-validation, start one launch for "
    "each, or run the script alone"
)


def membership(rendezvous: Rendezvous) -> tuple[object, ...] | None:
    """Names the run and the worker that a replica joins as; None for one that trains alone."""
    return (rendezvous.servers, rendezvous.token, rendezvous.worker) if rendezvous.servers else None


def register(worker: Driver, rendezvous: Rendezvous) -> None:
    """Record that a replica's ``worker`` has joined, for `refuse_second`."""
    if rendezvous.servers and rendezvous.worker is not None:
        _workers[rendezvous.servers, rendezvous.worker] = worker


def refuse_import(rendezvous: Rendezvous) -> None:
    """Raise ``RuntimeError`` if ``multiprocessing`` is running the script again to start a process, as for a loader.

    That process has inherited the worker's variables, and would try to take its place in the run.
    """
    # the flag by which multiprocessing itself refuses to start a process at this time
    if rendezvous.servers and getattr(multiprocessing.current_process(), "_inheriting", False):
        raise RuntimeError(
            "a process that the script has started, such as a DataLoader's, runs the script again and creates a second "
            'Replica: put the Replica and the training loop under `if __name__ == "__main__":`, or use num_workers=0'
        )


def refuse_second(rendezvous: Rendezvous) -> None:
    """Raise ``RuntimeError`` if this process has a replica for the worker of ``rendezvous``, or had one that is done.

    All passes of the run would be over for a second training, so its loops would be empty.
    """
    if not rendezvous.servers:
        return
    if was_done(membership(rendezvous)):
        raise RuntimeError(f"this process has trained a model in this run already, and {ONE_MODEL}")
    other = None if rendezvous.worker is None else _workers.get((rendezvous.servers, rendezvous.worker))
    if other is not None and not other.left:
        raise RuntimeError(
            f"this process is worker {rendezvous.worker} of the run already, by another Replica. To train two modules "
            f"together, make one Replica of both, as in Replica([a, b]). Otherwise, {ONE_MODEL}"
        )


def choose_method(method: Method | None, default: Method | None, rendezvous: Rendezvous, ranks: int) -> Method | None:
    """The method that the script or the launcher names. They must agree. None: the run decides."""
    for name, value in (("method", method), ("default", default)):
        if value is not None and not isinstance(value, Method):
            raise TypeError(f"{name} = {value!r}: give a method such as DanaZero(lr=0.05)")
    if method is not None and default is not None:
        raise ValueError(
            f"method = {method!r}, default = {default!r}: pass only one; use default to let the launcher choose"
        )
    load(rendezvous.imports)
    launched = launched_method(rendezvous.method)
    if method is not None and launched is not None and repr(launched) != repr(method):
        raise ValueError(
            f"the script names {method!r}, and the launcher names {rendezvous.method}: name the method in one place, "
            "or give it as Replica(model, default=...)"
        )
    method = launched if method is None else method
    return default if method is None and (not rendezvous.servers or ranks > 1) else method


def warn_of_early_copy() -> None:
    """Warn that ``OFFBEAT_EARLY_COPY`` has no effect, if it is set. Raises ``ValueError`` unless it is 0 or 1."""
    text = os.environ.get("OFFBEAT_EARLY_COPY", "")
    if text not in ("", "0", "1"):
        raise ValueError(f"OFFBEAT_EARLY_COPY = {text!r}: must be 0 or 1")
    if text == "1":
        WORKER.warning("OFFBEAT_EARLY_COPY has no effect: gradients leave the device in chunks, while they are sent")
