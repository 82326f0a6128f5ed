"""Looks at the objects that a script passes to offbeat, above all at its model.

The model that a script passes to `Replica` may be one module, or several that are trained as one, such as the two of
a GAN. DDP's wrapper is removed. A model or an optimizer that accelerate's own ``Accelerator`` has prepared is refused
where it would go wrong.

Other functions find objects of another library's classes, and quote values in error messages.
"""

import gc
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from .._base.porting import FROM_DDP


def instances(module: str, name: str) -> list[Any]:
    """Return all objects of the class ``name`` and its subclasses, if the script has imported that class's ``module``.

    The libraries keep no list of their objects, so the garbage collector is asked.
    """
    if (base := getattr(sys.modules.get(module), name, None)) is None:
        return []
    kinds = [base]
    for kind in kinds:
        kinds += kind.__subclasses__()
    ids = set(map(id, kinds))
    # a list of all objects would hold the tuples that other threads are filling, and those would get a SystemError
    return [one for one in gc.get_referrers(*kinds) if id(type(one)) in ids]


def excerpt(value: object) -> str:
    """The beginning of the ``repr`` of ``value``, in one line."""
    return " ".join(repr(value).split())[:60]


Model = nn.Module | Mapping[str, nn.Module] | Sequence[nn.Module]
"""Parameters of several modules are named ``name.weight`` in a mapping, and ``0.weight`` in a sequence."""
ONE_MODEL = (
    "a run trains one model once: for several trainings, such as the folds of a cross-validation, start one launch for "
    "each, or run the script alone"
)


def one_module(model: Model, ranks: bool) -> nn.Module:
    """Return ``model`` as one module, without wrappers of `DistributedDataParallel`.

    Args:
        model: The argument of `Replica`.
        ranks: Whether the worker consists of several processes. Only then is such a wrapper allowed.

    Raises:
        TypeError: If it is not made of modules.
        ValueError: For a wrapper without ``ranks``.
    """
    if isinstance(model, nn.Module):
        return _unwrapped(model, ranks)
    named = isinstance(model, Mapping)
    parts: Any = dict(model) if isinstance(model, Mapping) else dict(enumerate(_sequence(model)))
    for name, part in parts.items():
        if not isinstance(part, nn.Module):
            raise TypeError(f"model[{name!r}] = {str(part)[:100]}: must be a module")
        parts[name] = _unwrapped(part, ranks)
    return nn.ModuleDict(parts) if named else nn.ModuleList(parts.values())


def callable_modules(model: nn.Module) -> Iterator[nn.Module]:
    """The modules that a script calls: ``model``, or the parts of one that is a container without a ``forward``."""
    if isinstance(model, nn.ModuleDict | nn.ModuleList):
        for part in model.children():
            yield from callable_modules(part)
    else:
        yield model


def _sequence(model: Any) -> Sequence[nn.Module]:
    if not isinstance(model, Sequence) or isinstance(model, str):
        raise TypeError(f"model = {str(model)[:100]}: must be a module, or a dictionary or list of modules")
    return model


def _unwrapped(model: nn.Module, ranks: bool) -> nn.Module:
    if not isinstance(model, DistributedDataParallel):
        return model
    if not ranks:
        raise ValueError(
            "the model is in DistributedDataParallel: if its ranks are to be one worker, pass their process group, as "
            "in group=dist.group.WORLD; if each rank is to be a worker, pass and train the inner module. " + FROM_DDP
        )
    inner: nn.Module = model.module
    return inner


def cast_quantized_biases(model: nn.Module) -> None:
    """Cast the trained biases of bitsandbytes' 4-bit layers now, as their first forward pass would."""
    for layer in model.modules():
        if type(layer).__module__.startswith("bitsandbytes.") and getattr(layer, "compute_type_is_set", False):
            bias, dtype = vars(layer)["_parameters"].get("bias"), vars(layer).get("compute_dtype")
            if bias is not None and bias.requires_grad and dtype is not None:
                bias.data = bias.data.to(dtype)


CURE = "import Accelerator from offbeat.integrations.accelerate, which needs no Replica: see docs/recipes/accelerate.md"
EACH_IS_MAIN = (
    "its model comes from accelerate's own Accelerator, whose is_main_process is true at every worker, so all of them "
    f"would call save_state and open trackers, and whose gathers cover one worker: {CURE}"
)


def is_prepared(model: nn.Module) -> bool:
    """Whether accelerate has prepared ``model``, or one of its parts."""
    return any(vars(part).get("_is_accelerate_prepared", False) for part in (model, *model.children()))


def require_step(optimizers: Iterable[Any]) -> None:
    """Raise ``RuntimeError`` if a prepared optimizer would not take the step that the replica is about to count."""
    for optimizer in optimizers:
        if (state := getattr(optimizer, "gradient_state", None)) is None:
            continue
        if not state.sync_gradients:
            raise RuntimeError(
                "replica.step() was called while accelerate accumulates gradients. Its optimizer would take no step, and "
                f"the minibatch would be lost: step only if accelerator.sync_gradients, or {CURE}"
            )
        if getattr(optimizer, "scaler", None) is not None:
            raise RuntimeError(f"the replica cannot step with accelerate's optimizer in float16: {CURE}")
