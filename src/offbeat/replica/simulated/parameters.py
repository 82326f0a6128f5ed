"""Reads and writes a simulated script's parameters as vectors in main memory, whatever the model's device and dtype."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.autograd.grad_mode import _unsafe_preserve_version_counter

from ...model.parameters import Parameters, same_numbers


def copied_parameters(module: nn.Module, keeps_gradients: bool) -> Parameters:
    """The trainable parameters of ``module``. No vector borrows their memory, because the workers take turns in it."""
    places = {(p.dtype, p.is_cpu) for p in module.parameters() if p.requires_grad}
    is_plain = places in ({(torch.float32, True)}, {(torch.float64, True)})
    return (SwappedParameters if is_plain else ConvertedParameters)(module, keeps_gradients)


class SwappedParameters(Parameters):
    """`Parameters` that are written without raising autograd's version counters.

    An evaluation may swap the weights between a forward and a backward pass, which autograd would otherwise refuse.
    """

    def write(self, x: Tensor) -> None:
        with _unsafe_preserve_version_counter(tuple(self.tensors)):
            self._write(x)

    def _write(self, x: Tensor) -> None:
        super().write(x)


class ConvertedParameters(SwappedParameters):
    """`Parameters` on an accelerator or in half precision. They are converted one by one, so that their device needs no
    room for a vector."""

    def read(self) -> Tensor:
        self.held = self.joined(self.tensors)
        return self.held

    @torch.no_grad()
    def _write(self, x: Tensor) -> None:
        for p, part in zip(self.tensors, self.views(x), strict=True):
            p.copy_(part)
        self.held = x

    def parts(self, x: Tensor) -> list[Tensor]:
        return [part.to(at, dtype, copy=True) for part, (dtype, at) in zip(self.views(x), self._places, strict=True)]

    def gradient(self) -> Tensor:
        pairs = zip(self._dense_gradients(), self.sizes, strict=True)
        return self.joined([torch.zeros(()).expand(size) if g is None else g for g, size in pairs])

    @torch.no_grad()
    def put_gradient(self, g: Tensor) -> None:
        for target, part in zip(self._gradient_targets(), self.views(g), strict=True):
            target.copy_(part)

    @torch.no_grad()
    def joined(self, tensors: Sequence[Tensor]) -> Tensor:
        sizes = [t.numel() for t in tensors]
        x = torch.empty(sum(sizes), dtype=self.dtype, device="cpu")
        for part, t in zip(torch.split(x, sizes), tensors, strict=True):
            part.view(t.shape).copy_(t)
        return x

    @torch.no_grad()
    def _touched(self, x: Tensor) -> list[str]:
        self._check_places()
        rows = zip(self.names, self.tensors, self.views(x), strict=True)
        return [name for name, p, part in rows if not same_numbers(p.cpu(), part.to(p.dtype))]
