"""Warns if a script computes in bfloat16 on a card that only emulates it.

``torch.cuda.is_bf16_supported()`` is true for such a card too, so libraries choose bfloat16, and the card merely looks
slow.
"""

import contextlib
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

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
