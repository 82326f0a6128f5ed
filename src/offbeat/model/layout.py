"""The layout of a model: the name and the shape of each parameter, in their order in the flat vector."""

from __future__ import annotations

from typing import Any

from torch import nn

from .._base.log import WORKER
from ..core.problem import Problem, shapes_of
from ..runtime.protocol.description import ModelDescription
from ..runtime.protocol.model import Layout, ParameterEntry
from ..runtime.worker.describe import describe
from .flat import local

WRAPPERS = {
    "_orig_mod": ("OptimizedModule",),
    "_forward_module": ("_FabricModule",),
    "module": ("DistributedDataParallel", "DataParallel", "DeepSpeedEngine"),
}
"""Classes that wrap the user's module, by the attribute that holds it. The class is checked, because a user's own
module may have an attribute of that name. ``OptimizedModule`` is torch.compile's, and ``_FabricModule`` Lightning
Fabric's."""


def plain_name(model: nn.Module, name: str) -> str:
    """The name in the user's own module of a parameter or buffer ``name`` of ``model``, which may be in wrappers.

    ``"_orig_mod.0.weight"`` of a compiled module is ``"0.weight"``. A user's own attribute ``module`` stays.
    """
    parts, module = [], model
    for part in name.split("."):
        if type(module).__name__ not in WRAPPERS.get(part, ()):
            parts.append(part)
        module = getattr(module, part)
    return ".".join(parts)


def layout_of(model: nn.Module) -> Layout:
    """The layout of the model's trainable parameters, named by `plain_name`. Shards have shapes of their own."""
    named = [(name, p) for name, p in model.named_parameters() if p.requires_grad]
    return [ParameterEntry(plain_name(model, name), tuple(local(p).shape)) for name, p in named]


def module_hello(model: nn.Module) -> dict[str, Any]:
    """The fields of `frames.Hello` that describe a script's model."""
    dtypes = [str(p.dtype) for p in model.parameters() if p.requires_grad]
    try:
        description = describe(_unwrapped(model))
    except Exception as error:  # of other libraries, in any of their versions: training does not depend on them
        WORKER.warning(
            f"the run will write no files for from_pretrained ({error}): load its model.pt into the model, by "
            "load_state_dict(..., strict=False), and call save_pretrained"
        )
        description = ModelDescription()
    return {"layout": layout_of(model), "description": description._replace(dtypes=dtypes)}


def _unwrapped(model: nn.Module) -> nn.Module:
    """The user's own module inside `WRAPPERS`."""
    inside = [attribute for attribute, classes in WRAPPERS.items() if type(model).__name__ in classes]
    return _unwrapped(getattr(model, inside[0])) if inside else model


def task_hello(problem: Problem) -> dict[str, Any]:
    """The fields of `frames.Hello` that describe a task."""
    shapes = shapes_of(problem) or {"x": problem.x0().shape}
    layout = [ParameterEntry(name, tuple(shape)) for name, shape in shapes.items()]
    return {"problem": repr(problem), "layout": layout}
