"""Flattening: a module's parameters as one vector."""

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from .layout import trainable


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
