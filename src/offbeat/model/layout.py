"""The layout of a model: which parameters make up its vector, in which order, and under which names.

`Flat` rearranges a module so that its parameters are views of such a vector.
"""

from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from ..core.problem import Problem, shapes_of

WRAPPERS = {
    "_orig_mod": ("OptimizedModule",),
    "_forward_module": ("_FabricModule",),
    "module": ("DistributedDataParallel", "DataParallel", "DeepSpeedEngine"),
}
"""Classes that wrap the user's module, by the attribute that holds it. The class is checked, because a user's own
module may have an attribute of that name. ``OptimizedModule`` is torch.compile's, and ``_FabricModule`` Lightning
Fabric's."""


class ParameterEntry(NamedTuple):
    """The name and the shape of one trainable parameter."""

    name: str
    shape: tuple[int, ...]

    def __str__(self) -> str:
        return f"{self.name[:200]} {list(self.shape)}"


Layout = list[ParameterEntry]
"""The trainable parameters, in their order in the vector."""


def local(t: Tensor) -> Tensor:
    """Return this process's shard of a DTensor. Any other tensor is returned as it is."""
    return t.to_local() if hasattr(t, "to_local") else t  # a DTensor, whose module is not imported here


def trainable(module: nn.Module) -> dict[str, nn.Parameter]:
    """The parameters that make up the module's vector, by name. Raises ``ValueError`` if they cannot be one vector."""
    kind, named = type(module).__name__, [(name, p) for name, p in module.named_parameters() if p.requires_grad]
    if not named:
        raise ValueError(f"{kind} has no trainable parameters: give a module with requires_grad=True somewhere")
    if lazy := [name for name, p in named if is_lazy(p)]:
        raise ValueError(
            f"{kind} has parameters without a shape ({', '.join(lazy)}): run the module on one batch first, "
            "or name the sizes instead of using Lazy layers"
        )
    if complex_ := [name for name, p in named if p.is_complex()]:
        raise ValueError(
            f"{kind} has complex parameters ({', '.join(complex_)}): messages and rules are of real numbers. Keep a "
            "real parameter, torch.view_as_real of it, and take torch.view_as_complex in forward"
        )
    seen: dict[int, str] = {}
    for name, p in named:
        if local(p).numel() and (other := seen.setdefault(local(p).data_ptr(), name)) != name:
            raise ValueError(
                f"{kind}.{name} and {kind}.{other} are two parameters in the same memory: "
                "tie them by assigning one Parameter to both"
            )
    return dict(named)


def unwrapped_name(model: nn.Module, name: str) -> str:
    """The name in the user's own module of a parameter or buffer ``name`` of ``model``, which may be in wrappers.

    ``"_orig_mod.0.weight"`` of a compiled module is ``"0.weight"``. A user's own attribute ``module`` stays.
    """
    parts: list[str] = []
    module: object = model
    for part in name.split("."):
        if type(module).__name__ not in WRAPPERS.get(part, ()):
            parts.append(part)
        module = getattr(module, part, None)  # a module may add keys to its state that are no attributes
    return ".".join(parts)


def layout_of(model: nn.Module) -> Layout:
    """The layout of the model's trainable parameters, named by `unwrapped_name`. Shards have shapes of their own."""
    return [ParameterEntry(unwrapped_name(model, name), tuple(local(p).shape)) for name, p in trainable(model).items()]


def task_layout(problem: Problem) -> Layout:
    """The layout of a task's vector: one parameter, unless the task names its `shapes_of`."""
    shapes = shapes_of(problem) or {"x": problem.x0().shape}
    return [ParameterEntry(name, tuple(shape)) for name, shape in shapes.items()]


def unwrapped(model: nn.Module) -> nn.Module:
    """The user's own module inside `WRAPPERS`."""
    inside = [attribute for attribute, classes in WRAPPERS.items() if type(model).__name__ in classes]
    return unwrapped(getattr(model, inside[0])) if inside else model


class Flat:
    """One vector, ``data``, of which a module's trainable parameters are views: writing to it changes the module.

    It is ``Tensor[d]`` of the parameters' dtype and device. The order is that of ``module.parameters()``, each
    parameter row-major. So equal models have equal vectors whatever their memory format, and ``vector_to_parameters``
    of ``torch.nn.utils`` reads the vector into another copy of a model without frozen parameters. This class is for
    modules that no other code trains or saves; a `Replica` copies instead, and leaves a user's parameters where they
    are.

    - A parameter with ``requires_grad=False`` is left out: the module keeps it as it is. The choice is made here, once:
      freeze or unfreeze before, not after (a parameter frozen later stays in, with gradient 0).
    - A parameter used in several places (tied weights) appears once.
    - A parameter in another memory format (``channels_last``) becomes contiguous; its values and results stay.
    - Buffers (running statistics) are not parameters, and are left out.

    Raises ``ValueError`` for a module without trainable parameters, with complex ones, with parameters of several
    dtypes or devices, with parameters that have no shape yet, or with distinct parameters in the same memory.
    """

    data: Tensor
    """The parameters, ``Tensor[d]``."""

    def __init__(self, module: nn.Module) -> None:
        _check_alike(module)
        self.parameters = list(trainable(module).values())
        """The parameters in ``data``, in their order."""
        first = self.parameters[0]
        sizes = [p.numel() for p in self.parameters]
        self.data = torch.empty(sum(sizes), dtype=first.dtype, device=first.device)
        for p, part in zip(self.parameters, torch.split(self.data, sizes), strict=True):
            data = part.view(p.shape)
            data.copy_(p.detach())
            p.data = data

    def take_gradient(self) -> Tensor:
        """Return the gradients as a new vector [d], and remove them from the parameters.

        Call it after every ``backward()``, so that gradients are not added up. A missing gradient counts as 0.
        """
        parts = []
        for p in self.parameters:
            g = torch.zeros_like(p) if p.grad is None else p.grad.detach()
            parts.append((g if g.layout is torch.strided else g.to_dense()).reshape(-1))
            p.grad = None
        return torch.cat(parts)


def _check_alike(module: nn.Module) -> None:
    """Raise ``ValueError`` for trainable parameters that cannot be views of one tensor."""
    kind, named = type(module).__name__, [(name, p) for name, p in module.named_parameters() if p.requires_grad]
    if not named or any(is_lazy(p) or p.is_complex() for _, p in named):
        return  # `trainable` has a better message
    first_name, first = named[0]
    if odd := [f"{name} is {p.dtype} on {p.device}" for name, p in named if _place(p) != _place(first)]:
        raise ValueError(
            f"{kind} mixes dtypes or devices: {first_name} is {first.dtype} on {first.device}, but {', '.join(odd)}. "
            "Bring the trainable parameters together with module.to(device, dtype), or freeze the others"
        )


def _place(p: Tensor) -> tuple[torch.dtype, torch.device]:
    return p.dtype, p.device
