"""Finds the model that an optimizer trains."""

from collections.abc import Iterable, Sequence

from torch import Tensor, nn
from torch._dynamo.eval_frame import OptimizedModule
from torch.nn.parallel import DataParallel, DistributedDataParallel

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
