"""`Weights`: a host's own copy of the pretrained model, so that the first worker need not upload it."""

from __future__ import annotations

import math
import pickle
from pathlib import Path

import torch
from torch import Tensor

from ...kernels import blocks
from ...model.layout import Layout
from ..protocol.description import ModelDescription
from .safetensors_files import read_tensors


class Weights:
    """The tensors in a file of safetensors or of ``torch.save``, or in all safetensors of a folder.

    They are mapped, not read. Raises ``ValueError`` if there are none.
    """

    def __init__(self, path: Path) -> None:
        files = sorted(path.glob("*.safetensors")) if path.is_dir() else [path]
        cure = "give a folder with safetensors, or a file of safetensors or with a state_dict"
        self.tensors: dict[str, Tensor] = {}
        for file in files:
            try:
                self.tensors |= _tensors(file)
            except (OSError, ValueError, RuntimeError, EOFError, pickle.UnpicklingError) as error:
                raise ValueError(f"the weights {file} cannot be read ({str(error)[:200]}): {cure}") from None
        if not self.tensors:
            raise ValueError(f"the weights {path} have no tensors: {cure}")

    def vector(self, layout: Layout, dtype: torch.dtype, description: ModelDescription | None = None) -> Tensor:
        """A guess at the parameters [d] of a model with this ``layout``. Those that the files lack are 0.

        This reads the files, which may take minutes. So it goes block by block, and connections send meanwhile.
        """
        x = torch.empty(sum(sizes := [math.prod(shape) for _, shape in layout]), dtype=dtype)
        for (name, shape), part in zip(layout, torch.split(x, sizes), strict=True):
            if (t := self._named(name)) is None or t.shape != shape or not t.is_floating_point():
                t = torch.zeros(()).expand(shape)
            _copy(part.view(shape), t)
        return x

    def _named(self, name: str) -> Tensor | None:
        """The tensor of a parameter. A file lacks the prefixes of the modules that were put around its model."""
        while name and name not in self.tensors:
            name = name.partition(".")[2]
        return self.tensors.get(name)


def _copy(target: Tensor, source: Tensor) -> None:
    """Copy between tensors of one shape, in pieces of at most a block."""
    if target.numel() <= blocks.BLOCK:
        target.copy_(source)
        blocks.pulse.beat()
        return
    dim = next(k for k, size in enumerate(target.shape) if size > 1)
    for halves in zip(target.chunk(2, dim), source.chunk(2, dim), strict=True):
        _copy(*halves)


def _tensors(file: Path) -> dict[str, Tensor]:
    if file.suffix == ".safetensors":
        return read_tensors(file)
    content = torch.load(file, map_location="cpu", weights_only=True, mmap=True)
    return {name: t for name, t in content.items() if isinstance(t, Tensor)} if isinstance(content, dict) else {}
