"""The first two stages of building a `Replica`: preparing the script's objects, and joining the run.

`prepare_script` checks the arguments, chooses the method and wraps the model and the optimizer. `join_run` then
connects, seeds the worker's random generators, and warns of a GPU that only emulates bfloat16. `manager` has the third
stage.
"""

import contextlib
import multiprocessing
import os
import random
import sys
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import nn

from .._base.log import WORKER, show_by_default
from ..auto.choice import Automatic
from ..core.clocked import ClockedMethod
from ..core.method import Method
from ..core.seeds import derive
from ..entry import enter
from ..errors import LinkLost
from ..launcher.hosting import host, worker_folder
from ..model.parameters import Parameters, parameters_of
from ..names import launched_method, load, read
from ..overlay import workers as overlays
from ..runtime.protocol.accounts.notes import LoadMarks
from ..runtime.rendezvous import Rendezvous
from ..runtime.worker.describe import Introduction, module_hello
from ..runtime.worker.driver import MAX_NONFINITE, Conduct, Driver
from ..runtime.worker.frozen import FrozenState
from ..runtime.worker.ranks import RankGroup
from .buffers import BufferPolicy, Policy
from .data.guesses import loaded_into
from .data.schedulers import checked
from .exit import ExitGuard, failed, interrupted, was_done
from .local_files import local_files
from .model_sync import ModelSync
from .optim.inspection import CombinedOptimizer, name_of
from .optim.optimizer import OptimizerBinding, OptimizerLockstep, caveat, dropped_setting, in_force, outlook
from .per_worker import is_meant
from .process_group import has_process_group, refuse_ranks
from .script_objects import ONE_MODEL, Model, cast_quantized_biases, one_module
from .weights_state import ParameterGuard, StepMonitor


def seed_streams(*numbers: int) -> None:
    """Seed torch (on all devices), ``random`` and, if it is imported, numpy, differently for each worker.

    A script sets the same seed at all workers. If it then draws its minibatches itself, all would compute the same
    gradients. Each new seed follows from ``numbers`` and from the generator's next value, and so still from the
    script's own seed.
    """
    torch.manual_seed(derive(int(torch.randint(1 << 62, ())), *numbers))
    random.seed(derive(random.getrandbits(62), *numbers))
    numpy = sys.modules.get("numpy")
    if numpy is not None:
        numpy.random.seed(derive(int(numpy.random.randint(1 << 31)), *numbers) % (1 << 32))


EMULATED = (
    "its {} has no bfloat16, which torch emulates at a fraction of the card's speed: use float16 on this machine, as with "
    "fp16=True and bf16=False in a Trainer, or with autocast and a GradScaler. The other machines may keep bfloat16"
)


def emulating_card(device: torch.device) -> str:
    """Return the name of the GPU ``device`` if torch only emulates bfloat16 on it, and otherwise an empty text."""
    is_old = device.type == "cuda" and not torch.version.hip and torch.cuda.get_device_capability(device)[0] < 8
    return torch.cuda.get_device_name(device) if is_old else ""


def watch_emulation(model: nn.Module, warn: Callable[[str], None]) -> None:
    """Call ``warn`` at the first forward pass if the ``model`` computes in bfloat16 on a GPU that only emulates it.

    ``torch.cuda.is_bf16_supported()`` is true for such a GPU too, so libraries choose bfloat16, and it merely looks
    slow.
    """
    for layer in model.modules():
        for weight in layer.parameters(recurse=False):
            if card := emulating_card(weight.device):
                _FirstCall(layer, weight, lambda: warn(EMULATED.format(card)))
                return


class _FirstCall:
    """A forward hook that removes itself. When the model is copied or pickled, the copy gets one that does nothing."""

    def __init__(self, layer: nn.Module, weight: nn.Parameter, warn: Callable[[], None]) -> None:
        self._kind, self._dtype, self._warn = weight.device.type, weight.dtype, warn
        self._handle = layer.register_forward_pre_hook(self)

    def __call__(self, layer: nn.Module, args: tuple[Any, ...]) -> None:
        if torch.compiler.is_compiling():
            return
        self._handle.remove()
        is_cast = torch.is_autocast_enabled(self._kind)
        if (torch.get_autocast_dtype(self._kind) if is_cast else self._dtype) is torch.bfloat16:
            self._warn()

    def __reduce__(self) -> Any:
        return getattr, (contextlib.nullcontext(), "__exit__")  # a builtin that takes any arguments and returns None


if TYPE_CHECKING:
    from torch.distributed import ProcessGroup  # missing in a torch built without torch.distributed

_workers: weakref.WeakValueDictionary[object, Driver] = weakref.WeakValueDictionary()
"""The drivers of the replicas of this process, by their `membership`."""


class MethodWish(NamedTuple):
    """The method that a replica asks the run for."""

    method: Method | None  # None: the run decides
    default: Method | None  # for a run that has none

    @property
    def is_automatic(self) -> bool:
        return isinstance(self.method or self.default, Automatic)

    @property
    def may_be_clocked(self) -> bool:
        """Whether the run may get a method whose rounds end by the clock, as the automatic mode does."""
        return isinstance(self.method or self.default or Automatic(), Automatic | ClockedMethod)


@dataclass(frozen=True)
class ScriptSetup:
    """The arguments of `Replica`, checked and wrapped by `prepare_script`. No connection exists yet."""

    model: nn.Module
    """The script's model as one module, without a DDP wrapper."""
    flat: Parameters
    """The model's trainable parameters, seen as one vector."""
    ranks: RankGroup
    binding: OptimizerBinding
    schedulers: Sequence[Any]
    buffers: BufferPolicy
    parameter_guard: ParameterGuard | None
    """None for a sharded model."""
    rendezvous: Rendezvous
    wish: MethodWish
    loaded: LoadMarks
    """Signs that the script has loaded a checkpoint of its own before it created the replica."""
    is_tied: bool
    """Whether the script still has a process group whose ranks are separate workers, as is left over from DDP."""


def prepare_script(
    model: Model,
    optimizer: Any,
    scheduler: Any,
    *,
    method: Method | None,
    default: Method | None,
    group: ProcessGroup | None,
    rendezvous: Rendezvous | None,
    buffers: Policy,
    keep_gradients: bool,
    adapt: bool | None,
    replica_id: int,
    binding_type: type[OptimizerBinding],
) -> ScriptSetup:
    """Check what a script has passed to `Replica`, and wrap its model and optimizer. This is the first stage.

    Args:
        replica_id: The ``id`` of the replica, so that its own steps are not mistaken for those of another optimizer.
        binding_type: The class that puts the script's optimizer into the run's method.

    `Replica` documents the other arguments, and the errors.
    """
    module = one_module(model, ranks=group is not None)
    rendezvous = rendezvous or Rendezvous.read(launchers=group is None)
    _refuse_import(rendezvous)
    is_tied = group is None and has_process_group() and not rendezvous.is_rank
    if is_tied:
        refuse_ranks(rendezvous)
        rendezvous = replace(rendezvous, use_all=True)  # a worker that stands by would come to no collective
    wish = choose_method(method, default, optimizer is not None, rendezvous, 1 if group is None else group.size())

    loaded = loaded_into(module.parameters(), optimizer)
    cast_quantized_biases(module)
    flat: Parameters
    if rendezvous.simulation:
        from .simulated.driver import copied_parameters  # a real worker has no use for it

        flat = copied_parameters(module, keep_gradients)
    else:
        flat = parameters_of(module, wish.may_be_clocked, keep_gradients)
    ranks = RankGroup(group, flat.whole, flat.tensors[0].device)
    if group is None and not ranks.whole:
        raise ValueError("the model is sharded: pass the process group of its ranks, as in group=dist.group.WORLD")
    _refuse_second(rendezvous)

    own = CombinedOptimizer(optimizer) if isinstance(optimizer, Sequence) else optimizer
    binding = binding_type(own, flat, StepMonitor(flat.tensors, replica_id), wish.is_automatic, adapt)
    schedulers = checked(scheduler, binding.given)
    parameter_guard = ParameterGuard(module, flat.tensors) if flat.whole else None
    frozen = FrozenState(module, buffers != "own", ranks.whole) if rendezvous.servers else None
    policy = BufferPolicy(buffers, module, frozen, rendezvous, ranks)
    return ScriptSetup(
        module, flat, ranks, binding, schedulers, policy, parameter_guard, rendezvous, wish, loaded, is_tied
    )


def join_run(setup: ScriptSetup, owner: object) -> ModelSync:
    """Join the run, and load its parameters into the model. This is the second stage.

    Args:
        setup: The result of `prepare_script`.
        owner: The replica. The worker leaves the run when this object is garbage-collected.

    Returns:
        The object that keeps the model in sync with the new worker. It has the worker and its `ExitGuard`.
    """
    rendezvous, ranks, frozen = setup.rendezvous, setup.ranks, setup.buffers.frozen
    hello = _introduce(setup.model, setup.binding, setup.wish, rendezvous)
    guard = ExitGuard(WORKER, ranks.size > 1, rendezvous.system)
    try:
        worker = _start_worker(setup, hello, guard, owner)
        sync = ModelSync(setup.flat, worker, guard, setup.binding, setup.buffers, ranks, not rendezvous.servers)
    except BaseException as error:
        guard.leave(done=False)
        if isinstance(error, LinkLost):
            guard.exit_if_stopped(error)
        raise
    if frozen is not None and not (worker.terms.worker or ranks.rank) and hello["description"].library == "peft":
        frozen.exported = {key for _, key in hello["description"].names}
    return sync


def _introduce(module: nn.Module, binding: OptimizerBinding, wish: MethodWish, rendezvous: Rendezvous) -> Introduction:
    """Describe the script's model and optimizer for the host.

    Without a host, a warning about this machine is logged here.
    """
    hello = module_hello(module)
    hello["optimizer"], hello["optimizer_name"] = binding.as_text(), name_of(binding.given)
    hello["may_repeat"] = is_meant("data")
    if wish.default is not None:
        hello["default"] = repr(wish.default)
    if rendezvous.is_invited:
        hello["files"] = local_files(overlays.inputs(), sys.argv)
    show_by_default()
    if hello["warning"] and not rendezvous.servers:  # else the host shows it, once for all workers of a machine
        WORKER.warning(hello["warning"])
    return hello


def _start_worker(setup: ScriptSetup, hello: Introduction, guard: ExitGuard, owner: object) -> Driver:
    """Connect to the run, after starting its host if that is this process's job, and seed the random generators."""
    rendezvous, wish, binding, ranks = setup.rendezvous, setup.wish, setup.binding, setup.ranks
    module, frozen = setup.model, setup.buffers.frozen
    conduct = Conduct(
        MAX_NONFINITE,
        hands_in=True,
        on_spoilt=binding.clear_state,
        may_stand_by=not rendezvous.use_all and ranks.size == 1,
        is_stopped=lambda: ranks.any(guard.terminating()),
        lockstep=OptimizerLockstep(binding),
    )
    worker: Driver
    if rendezvous.simulation:
        from .simulated.driver import SimulatedWorkers  # a real worker has no use for the simulator

        worker = SimulatedWorkers(rendezvous, wish.method, hello, module, binding, conduct)
    else:
        host(rendezvous, failed, interrupted)
        folder = str(worker_folder(rendezvous) or "")
        worker = enter(
            replace(rendezvous, worker_folder=folder),
            x0=binding.flat.source,
            method=wish.method,
            hello=hello,
            parse=read,
            log=WORKER,
            stopped=guard.terminating,
            adapt=binding,
            ranks=ranks,
            frozen=frozen,
            conduct=conduct,
        )
        if rendezvous.job or os.environ.get("OFFBEAT_SERVER"):  # else the process may have several workers
            overlays.begin(worker.terms.worker, rendezvous.token, folder)
    guard.joined(worker, owner, membership(rendezvous))
    if frozen is not None:
        frozen.joined(ranks)
        watch_emulation(frozen.model, worker.warn)
    numbers = worker.terms.seed, worker.terms.worker, worker.terms.step, ranks.rank
    if rendezvous.has_run and any(numbers) and not rendezvous.is_rank:  # the main worker begins as it does alone
        seed_streams(*numbers)
    _check_optimizer(worker, wish, binding, rendezvous)
    return worker


def _check_optimizer(worker: Driver, wish: MethodWish, binding: OptimizerBinding, rendezvous: Rendezvous) -> None:
    """Raise ``ValueError`` if the script's optimizer would replace a setting on the command line.

    Worker 0 also tells the user which optimizer is in force, and what to expect of it.
    """
    terms = worker.terms
    binding.read_tempo(terms, worker.size)
    if terms.worker and not rendezvous.method:  # the script of worker 0 may have named the method
        return
    named = wish.method or (None if binding.rule is None or isinstance(terms.method, ClockedMethod) else terms.method)
    dropped = "" if named is None else dropped_setting(named, binding, rendezvous.typed)
    is_scripts = not rendezvous.method and (wish.method is not None or repr(named) == repr(wish.default))
    if dropped and not is_scripts and not terms.step:  # a run that has begun like this goes on
        raise ValueError(dropped)
    if terms.worker:
        return
    if rendezvous.has_run and not rendezvous.is_rank and (text := in_force(terms.method, binding)):
        WORKER.info(text)
    for text in filter(None, (dropped, caveat(terms.method))):
        worker.warn(text)
    if text := outlook(terms.method, binding, None if terms.has_invitation else worker.size):
        WORKER.warning(text)


def membership(rendezvous: Rendezvous) -> tuple[object, ...] | None:
    """Return a key for the run and the worker that a replica joins as, or None for a replica that trains alone."""
    return (rendezvous.servers, rendezvous.token, rendezvous.worker, rendezvous.system) if rendezvous.servers else None


def register(worker: Driver, rendezvous: Rendezvous) -> None:
    """Record that a replica's ``worker`` has joined, for `_refuse_second`."""
    if rendezvous.servers and rendezvous.worker is not None:
        _workers[membership(rendezvous)] = worker


def _refuse_import(rendezvous: Rendezvous) -> None:
    """Raise ``RuntimeError`` if ``multiprocessing`` is running the script again to start a process, as for a loader.

    That process has inherited the worker's variables, and would try to take its place in the run.
    """
    # the flag by which multiprocessing itself refuses to start a process at this time
    if rendezvous.has_run and getattr(multiprocessing.current_process(), "_inheriting", False):
        raise RuntimeError(
            "a process that the script has started, such as a DataLoader's, runs the script again and creates a second "
            'Replica: put the Replica and the training loop under `if __name__ == "__main__":`, or use num_workers=0'
        )


def _refuse_second(rendezvous: Rendezvous) -> None:
    """Raise ``RuntimeError`` if this process has a replica for the worker of ``rendezvous``, or had one that is done.

    All passes of the run would be over for a second training, so its loops would be empty.
    """
    if not rendezvous.servers:
        return
    if was_done(membership(rendezvous)):
        raise RuntimeError(f"this process has trained a model in this run already, and {ONE_MODEL}")
    other = _workers.get(membership(rendezvous))
    if other is not None and not other.left:
        raise RuntimeError(
            f"this process is worker {rendezvous.worker} of the run already, by another Replica. To train two modules "
            f"together, make one Replica of both, as in Replica([a, b]). Otherwise, {ONE_MODEL}"
        )


def choose_method(
    method: Method | None, default: Method | None, has_optimizer: bool, rendezvous: Rendezvous, ranks: int
) -> MethodWish:
    """Return the method that the script or the launcher names. Raises ``ValueError`` if they name different ones."""
    if method is None and default is None and has_optimizer:
        default = Automatic()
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
    return MethodWish(default if method is None and (not rendezvous.servers or ranks > 1) else method, default)
