"""Turns the optimizer steps of a script without a port into those of a `Replica`, created at the first one."""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch
from torch import Tensor, nn
from torch._dynamo.eval_frame import OptimizedModule
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.optim import Optimizer

from ..replica.replica import Replica, step_without_update
from ..replica.script_objects import ONE_MODEL

NO_MODULE = (
    "the parameters of its optimizer belong to no torch.nn.Module, so a simulation cannot tell when they are evaluated: "
    "put them into one"
)


def model_of(parameters: Sequence[Tensor], modules: Iterable[nn.Module]) -> nn.Module:
    """The outermost of the ``modules`` that has these ``parameters``, without wrappers. If no single one has all, it is
    a list of modules, in the order of the parameters. Raises ``ValueError`` if none has any."""
    places = {id(p): k for k, p in enumerate(parameters)}
    owned = {id(module): (module, _places_in(module, places)) for module in map(_unwrapped, modules)}
    parts = {id(part) for module, _ in owned.values() for part in module.children()}
    roots = [pair for key, pair in owned.items() if pair[1] and key not in parts]
    chosen, missing = list[nn.Module](), set(places.values())
    # of two that have the same parameters, the larger one keeps the model beside others, as a moving average does
    for module, own in sorted(roots, key=lambda pair: (-len(pair[1]), len([*pair[0].modules()]))):
        if own & missing:
            chosen.append(module)
            missing -= own
    if not chosen:
        raise ValueError(NO_MODULE)
    chosen.sort(key=lambda module: min(owned[id(module)][1]))
    if missing:  # such as a learned temperature
        chosen.append(nn.Module())
        vars(chosen[-1])["_parameters"].update({str(k): parameters[k] for k in sorted(missing)})
    return chosen[0] if len(chosen) == 1 else nn.ModuleList(chosen)


def _places_in(module: nn.Module, places: dict[int, int]) -> set[int]:
    return {places[id(p)] for p in module.parameters() if id(p) in places}


def _unwrapped(module: nn.Module) -> nn.Module:
    if isinstance(module, OptimizedModule):
        return _unwrapped(module._orig_mod)
    return _unwrapped(module.module) if isinstance(module, DataParallel | DistributedDataParallel) else module


if TYPE_CHECKING:
    from ..replica.simulated.driver import SimulatedWorkers

OWN_STEPS = "use a method whose workers take the steps, such as local-sgd, slowmo or pull-gossip"
IN_TURNS = "its optimizers take turns, as in a GAN, and {} needs one gradient for all of them: " + OWN_STEPS
WITH_ARGUMENTS = "it passes arguments to the step of {}, which {} takes on a gradient of its own: " + OWN_STEPS
NEW_PARAMETERS = (
    "it begins to train further parameters in step {:,}, and those of a run are fixed at its first step. Give the optimizer "
    "all of them from the start, and leave requires_grad on: a learning rate of 0 freezes them too"
)
OTHER_OPTIMIZER = (
    "it changes from {} to {} in step {:,}, and a run can only replace an optimizer by a new one of its class, for "
    "the same parameters. Run each phase by itself"
)
ENDLESS = "--gradients ends the loops of a ported script, and this one has its own: shorten it by its own settings"


class ScriptReplica(Replica):
    """The replica behind a script without a port.

    It behaves as the script's own optimizer does: it keeps gradients after a step, and lets any parameter have some.
    """

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], **options: Any) -> None:
        given = optimizers[0] if len(optimizers) == 1 else optimizers
        super().__init__(model, optimizer=given, keep_gradients=True, **options)
        self._manager.stepper.trusts_gradients, self._manager.parameter_guard = True, None
        if self.worker.is_simulated and cast("SimulatedWorkers", self.worker).has_limit:
            raise ValueError(ENDLESS)

    @property
    def takes_own_steps(self) -> bool:
        """Whether the method can go on from steps that the optimizers have taken themselves."""
        return self._manager.binding.direct is not None

    def before_own_step(self) -> None:
        if self._manager.evaluations is not None:
            self._manager.evaluations.withdraw()

    def renew(self, optimizer: Optimizer) -> None:
        """Record that the script has replaced the state of an ``optimizer``. Each simulated worker gets the new one."""
        if self.worker.is_simulated:
            cast("SimulatedWorkers", self.worker).renew(optimizer)


class _Deferred(NamedTuple):
    """An optimizer's gradients and settings at the script's call of ``step``, kept until the others have stepped."""

    gradients: dict[Tensor, Tensor | None]
    groups: list[dict[str, Any]]


class UnchangedTraining:
    """Takes the steps of a script without a port, from the first call of an optimizer's ``step`` on.

    Optimizers that have other parameters than the first one belong to the same training. A step of the run then ends
    when each has been stepped, or one of them twice. All methods raise ``ValueError`` for what a run cannot do.

    Args:
        first: The optimizer whose step is about to be taken.
        optimizers: All optimizers that the script has created.
        modules: All its modules, among which the model is found.
        join: Creates the replica of a model and its optimizers.
    """

    def __init__(
        self,
        first: Optimizer,
        optimizers: Sequence[Optimizer],
        modules: Iterable[nn.Module],
        join: Callable[[nn.Module, Sequence[Optimizer]], ScriptReplica],
    ) -> None:
        self._members = _beside(first, optimizers)  # those that the replica steps
        self._present = list(self._members)  # those that the script steps in their places
        trained = [p for member in self._members for p in _trained_by(member)]
        model = model_of(trained, modules)
        with _only_trainable(trained, model):
            self._replica = join(model, self._members)
        self._ids = set(map(id, trained))
        self._retired: set[Optimizer] = set()
        self._stepped: dict[Optimizer, _Deferred | None] = {}  # in this step of the run
        self._has_overflowed = False
        self.loss: Tensor | None = None
        """The sum of the losses in this step of the run."""

    def add_loss(self, loss: Tensor) -> None:
        if any(self._stepped.values()):
            raise ValueError(IN_TURNS.format(self._replica.worker.terms.method.name))
        self.loss = loss if self.loss is None else self.loss + loss.to(self.loss.device)

    def step(self, optimizer: Optimizer, *args: Any, **options: Any) -> Any:
        """Take the step that the script has called with these arguments, and return what it would."""
        member, replica = self._member_for(optimizer), self._replica
        closure = options.get("closure", args[0] if args else None)
        is_plain = len(args) + len(options) <= ("closure" in options or bool(args)) and (
            not closure or callable(closure)
        )
        if is_plain and len(self._members) == 1:
            return self._step_with(closure)
        if replica.takes_own_steps:
            replica.before_own_step()
            result, deferred = member.step(*args, **options), None
        elif is_plain:
            result = closure and torch.enable_grad()(closure)()
            gradients = {p: None if p.grad is None else p.grad.clone() for p in _parameters(member)}
            deferred = _Deferred(gradients, [dict(group) for group in member.param_groups])
        else:
            raise ValueError(WITH_ARGUMENTS.format(type(member).__name__, replica.worker.terms.method.name))
        self._count(member, deferred)
        return result

    def skip(self, optimizer: Optimizer) -> None:
        """Count a step that a scaler has left out. Like that of a port, it takes its time."""
        self._has_overflowed = True
        self._count(self._member_for(optimizer), None)

    def leave(self) -> None:
        self._replica.leave()

    def _step_with(self, closure: Callable[[], Any] | None) -> Any:
        results = []

        def evaluate() -> Any:
            assert closure is not None
            results.append(closure())
            return self.loss if results[-1] is None else results[-1]

        try:
            self._replica.step(self.loss, closure=closure and evaluate)
        finally:
            self.loss = None
        return results[0] if results else None

    def _count(self, member: Optimizer, deferred: _Deferred | None) -> None:
        is_repeated = member in self._stepped
        self._stepped[member] = deferred
        if not is_repeated and len(self._stepped) < len(self._members):
            return
        replica, stepped, loss, has_overflowed = self._replica, self._stepped, self.loss, self._has_overflowed
        self._stepped, self.loss, self._has_overflowed = {}, None, False
        if replica.takes_own_steps and (not has_overflowed or replica.flat.touched()):
            replica.exchange(loss)
        elif has_overflowed:
            step_without_update(replica, loss)
        else:
            with contextlib.ExitStack() as stack:
                for optimizer, each in stepped.items():
                    stack.enter_context(_as_it_was(optimizer, cast(_Deferred, each)))
                replica.step(loss)

    def _member_for(self, optimizer: Optimizer) -> Optimizer:
        """The optimizer that the replica steps for one of the script's, and that has its settings and its state."""
        step = self._replica.worker.gradients + 1
        if any(p.grad is not None and id(p) not in self._ids for p in _parameters(optimizer)):
            is_apart = self._ids.isdisjoint(map(id, _parameters(optimizer)))
            raise ValueError(
                f"it trains another model in step {step:,}, and {ONE_MODEL}"
                if is_apart
                else NEW_PARAMETERS.format(step)
            )
        if optimizer not in self._present:
            own = self._ids.intersection(map(id, _parameters(optimizer)))
            place, member = max(enumerate(self._members), key=lambda pair: len(own & {*map(id, _parameters(pair[1]))}))
            is_like = type(optimizer) is type(member) and _layout(optimizer) == _layout(member)
            if not is_like or optimizer in self._retired:
                raise ValueError(
                    OTHER_OPTIMIZER.format(type(member).__name__, f"another {type(optimizer).__name__}", step)
                )
            self._retired.add(self._present[place])
            self._present[place] = optimizer
        member = self._members[self._present.index(optimizer)]
        member.param_groups = optimizer.param_groups
        if member.state is not optimizer.state:  # it is new, or has loaded a state
            member.state = optimizer.state
            self._replica.renew(member)
        return member


def _parameters(optimizer: Optimizer) -> Iterator[Tensor]:
    return (p for group in optimizer.param_groups for p in group["params"])


def _layout(optimizer: Optimizer) -> list[list[int]]:
    return [list(map(id, group["params"])) for group in optimizer.param_groups]


def _trained_by(optimizer: Optimizer) -> list[Tensor]:
    """If all its parameters are frozen, that is for the turn of another optimizer."""
    return [p for p in _parameters(optimizer) if p.requires_grad] or list(_parameters(optimizer))


def _beside(first: Optimizer, optimizers: Sequence[Optimizer]) -> list[Optimizer]:
    """``first``, and those of the ``optimizers`` that share no parameter with it. Of two that share some, the newer."""
    chosen, taken = [], set[int]()
    for optimizer in first, *reversed(optimizers):
        if taken.isdisjoint(own := set(map(id, _parameters(optimizer)))) and own:
            chosen.append(optimizer)
            taken |= own
    return [optimizer for optimizer in optimizers if optimizer in chosen]


@contextlib.contextmanager
def _only_trainable(trained: Sequence[Tensor], model: nn.Module) -> Iterator[None]:
    """A replica takes the parameters that require a gradient. A script may leave some of those out of its optimizer."""
    ids = set(map(id, trained))
    odd = [p for p in model.parameters() if p.requires_grad != (id(p) in ids)]
    for p in odd:
        p.requires_grad_(not p.requires_grad)
    try:
        yield
    finally:
        for p in odd:
            p.requires_grad_(not p.requires_grad)


@contextlib.contextmanager
def _as_it_was(optimizer: Optimizer, deferred: _Deferred) -> Iterator[None]:
    """Take back what the script has done since it called the step, as by ``zero_grad`` or a scheduler."""
    gradients = {p: p.grad for p in deferred.gradients}
    pairs = zip(optimizer.param_groups, deferred.groups, strict=True)
    changes = [
        (group, key, old, group[key]) for group, then in pairs for key, old in then.items() if group[key] is not old
    ]
    for p, gradient in deferred.gradients.items():
        p.grad = gradient
    for group, key, old, _ in changes:
        group[key] = old
    try:
        yield
    finally:
        for p, gradient in gradients.items():
            p.grad = gradient
        for group, key, _, new in changes:
            group[key] = new
