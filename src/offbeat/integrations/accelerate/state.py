"""Patches accelerate's ``PartialState`` and collectives, so that they know of the other workers.

accelerate derives everything from the index of the process, which is 0 at every worker. Scripts, trainers and
accelerate itself create a new ``PartialState`` for each question, so the class itself is patched. In a script that was
not launched, it answers as always.
"""

import contextlib
import functools
import os
import sys
import weakref
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import TYPE_CHECKING, Any, Protocol

from accelerate.state import PartialState
from accelerate.utils import operations

from ... import patches
from ...replica.process import ONE, WorkerProcess, process_of
from ...runtime.rendezvous import Rendezvous

if TYPE_CHECKING:
    from accelerate import Accelerator as AcceleratorBase
else:
    AcceleratorBase = object  # see `extend`

Function = Callable[..., Any]
OWN_TRIGGER = (
    "its script calls accelerator.set_trigger, which does not reach the other workers. Call it only at the main worker, "
    "which ends the training for all when it stops"
)


class StateOwner(Protocol):
    """The training whose worker accelerate's patched state describes: that of a Trainer or of an `Accelerator`."""

    process: WorkerProcess

    @property
    def is_main_process(self) -> bool: ...

    def note_gather(self, call: str) -> None:
        """Record that the script wants to combine values of all processes by this ``call``."""


class _NoTraining:
    """The `StateOwner` of a launched script that has neither a trainer nor an `Accelerator`."""

    def __init__(self) -> None:
        self.process = process_of(Rendezvous.read(launchers=False))

    @property
    def is_main_process(self) -> bool:
        return self.process.is_main_process

    def note_gather(self, call: str) -> None:
        """Without a training, each worker has all values."""


_no_training = functools.cache(_NoTraining)
_owners = weakref.WeakValueDictionary[int, StateOwner]()
"""The owners by their ``id``. accelerate's state has only that number, because a Trainer pickles the state."""


def present_process() -> WorkerProcess:
    """The process for which accelerate's state answers."""
    owner = _owner()
    return process_of(Rendezvous()) if owner is None else owner.process


def answer_for(owner: StateOwner) -> None:
    """Let accelerate's state answer for ``owner``."""
    _adapt()
    _owners[id(owner)] = owner
    PartialState._shared_state["_offbeat"] = id(owner)


def _owner() -> StateOwner | None:
    state = PartialState._shared_state
    if state.get("num_processes", 1) > 1:
        return None
    owner = _owners.get(state.get("_offbeat", 0))
    if owner is None and os.environ.get("OFFBEAT_SERVER"):
        return _no_training()
    return owner


class GatheringAccelerator(AcceleratorBase):
    """A mixin for a worker's accelerator.

    It covers the ranks, gathers and triggers that do not go through ``PartialState``.
    """

    @property
    def is_last_process(self) -> bool:
        return bool(self.is_main_process)

    @property
    def process_index(self) -> int:
        if (owner := _owner()) is None:
            return int(super().process_index)
        return owner.process.rank

    @property
    def num_processes(self) -> int:
        return int(super().num_processes) if _owner() is None else ONE

    def gather(self, *args: Any, **kwargs: Any) -> Any:
        with _gathering("accelerator.gather"):
            return super().gather(*args, **kwargs)

    def gather_for_metrics(self, *args: Any, **kwargs: Any) -> Any:
        with _gathering("accelerator.gather_for_metrics"):
            return super().gather_for_metrics(*args, **kwargs)

    def reduce(self, *args: Any, **kwargs: Any) -> Any:
        with _gathering("accelerator.reduce"):
            return super().reduce(*args, **kwargs)

    def set_trigger(self) -> None:
        if (owner := _owner()) is not None and owner.process.worker:
            owner.process.refuse("broadcast", OWN_TRIGGER)
        super().set_trigger()

    def check_trigger(self) -> Any:
        owner = _owner()
        with contextlib.nullcontext() if owner is None else owner.process.complete():
            return super().check_trigger()


@contextlib.contextmanager
def _gathering(call: str) -> Iterator[None]:
    """The context of a ``call``, which may make others."""
    if (owner := _owner()) is None:
        yield
        return
    owner.note_gather(call)
    with owner.process.complete():
        yield


@functools.cache
def _adapt() -> None:
    def is_main(owner: StateOwner) -> bool:
        return owner.is_main_process

    def is_local_main(owner: StateOwner) -> bool:
        return owner.process.is_local_main_process

    answers: dict[str, Function] = {
        "is_main_process": is_main,
        "is_last_process": is_main,
        "is_local_main_process": is_local_main,
        "on_main_process": _decorator(is_main),
        "on_last_process": _decorator(is_main),
        "on_process": _decorator(is_main),
        "on_local_main_process": _decorator(is_local_main),
        "on_local_process": _decorator(is_local_main),
        "wait_for_everyone": lambda owner: owner.process.wait("wait_for_everyone"),
        "main_process_first": lambda owner: owner.process.main_first(),
        "local_main_process_first": lambda owner: owner.process.main_first(),
    }

    def of_state(name: str, own: Any) -> Any:
        method = _answering(getattr(own, "fget", own), answers[name])
        return property(method) if isinstance(own, property) else method

    def operation(name: str, own: Function) -> Function:
        broadcasts: dict[str, Function] = {"broadcast": _broadcast, "broadcast_object_list": _broadcast_object_list}
        return broadcasts.get(name) or _gathering(f"accelerate.utils.{name}")(own)

    patches.replace(patches.PROCESS_STATE, of_state)
    for replaced in patches.replace(patches.OPERATIONS, operation):
        _replace_imports(replaced)


def _answering(own: Function, answer: Function) -> Function:
    """The ``own`` method of the state, in whose place a worker gives an ``answer``."""

    @functools.wraps(own)
    def method(state: Any, *args: Any, **kwargs: Any) -> Any:
        owner = _owner()
        return own(state, *args, **kwargs) if owner is None else answer(owner, *args, **kwargs)

    return method


def _decorator(condition: Callable[[StateOwner], bool]) -> Function:
    """A decorator of the state. Alone, its function runs whatever index it names, so here it runs at one worker."""

    def decorate(owner: StateOwner, function: Function | None = None, *_: Any, **__: Any) -> Function:
        if function is None:
            return functools.partial(decorate, owner)

        @functools.wraps(function)
        def decorated(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **kwargs) if condition(_owner() or owner) else None

        return decorated

    return decorate


def _broadcast(tensor: Any, from_process: int = 0) -> Any:
    if (owner := _owner()) is None:
        return operations.broadcast(tensor, from_process)
    result = owner.process.broadcast("accelerate.utils.broadcast", tensor)
    is_in_place = operations.is_torch_tensor(tensor) and result is not tensor
    return tensor.detach().copy_(result) if is_in_place else result


def _broadcast_object_list(object_list: list[Any], from_process: int = 0) -> Any:
    if (owner := _owner()) is None:
        return operations.broadcast_object_list(object_list, from_process)
    object_list[:] = owner.process.broadcast("accelerate.utils.broadcast_object_list", object_list)
    return object_list


def _replace_imports(replaced: patches.Replaced) -> None:
    """Also replace a function of ``accelerate.utils`` in the modules outside of accelerate that have imported it."""
    for path, module in list(sys.modules.items()):
        is_outside = type(module) is ModuleType and not path.startswith("accelerate.")
        if is_outside and vars(module).get(replaced.name) is replaced.original:
            setattr(module, replaced.name, replaced.replacement)


if os.environ.get("OFFBEAT_SERVER"):  # before the script prepares its data
    _adapt()
