"""`Weights`: a host's own copy of the pretrained model, so that the first worker need not upload it."""

import math
import pickle
from collections.abc import Sequence
from pathlib import Path

import torch
from torch import Tensor

from ..model.layout import Layout
from ..tensors.description import Conversion, ModelDescription

UNDESCRIBED = ModelDescription()


class Weights:
    """Pretrained weights on the host's disk: a file of safetensors or of ``torch.save``, or a folder of safetensors.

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
        self._inner = {name.partition(".")[2]: t for name, t in self.tensors.items() if name.count(".") > 1}

    def vector(self, layout: Layout, dtype: torch.dtype, description: ModelDescription = UNDESCRIBED) -> Tensor:
        """A guess at the parameters [d] of a model with this ``layout``. Those that the files lack are 0.

        This reads the files, which may take minutes. So it goes block by block, and connections send meanwhile.
        """
        x = torch.empty(sum(sizes := [math.prod(shape) for _, shape in layout]), dtype=dtype)
        targets = {name: part.view(shape) for (name, shape), part in zip(layout, torch.split(x, sizes), strict=True)}
        origins = {key: name for name, key in description.origins}
        for key, target in targets.items():
            found = self._fitting(target.shape, origins.get(key, ""), key)
            target.zero_() if found is None else target.copy_(found)
        self._convert_back(description.conversions, origins, targets, dtype)
        return x

    def _convert_back(
        self, conversions: Sequence[Conversion], origins: dict[str, str], targets: dict[str, Tensor], dtype: torch.dtype
    ) -> None:
        """Distribute the tensors that only the files have over the ``targets``, of which they are made."""
        shapes = {conversion.name: conversion.shape for conversion in conversions}
        between: dict[str, Tensor] = {}  # what has been gathered of conversions that later ones are made of
        for name, views, dim in reversed(conversions):
            whole = between.pop(name) if name in between else self._fitting(shapes[name], origins.get(name, ""))
            if whole is None:
                continue
            for view, part in zip(views, torch.split(whole, [view.shape[dim] for view in views], dim), strict=True):
                if view.source in shapes and view.source not in between:
                    between[view.source] = torch.zeros(shapes[view.source], dtype=dtype)
                target = between.get(view.source, targets.get(view.source))
                if target is not None and view.fits(target.numel()):
                    view.of(target).copy_(part)

    def _fitting(self, shape: Sequence[int], *names: str) -> Tensor | None:
        """The tensor with the first of the ``names`` that has this ``shape``."""
        tensors = (self._named(name) for name in names if name)
        return next((t for t in tensors if t is not None and t.shape == shape and t.is_floating_point()), None)

    def _named(self, name: str) -> Tensor | None:
        """The tensor of a parameter. A file lacks the prefixes of the modules that were put around its model, and has
        one more if the script takes only the model's body."""
        while name and name not in self.tensors and name not in self._inner:
            name = name.partition(".")[2]
        return self.tensors.get(name, self._inner.get(name))


def _tensors(file: Path) -> dict[str, Tensor]:
    if file.suffix == ".safetensors":
        from safetensors import SafetensorError  # few hosts need its compiled library
        from safetensors.torch import load_file

        try:
            return load_file(file)
        except SafetensorError as error:
            raise ValueError(f"it is damaged, as after a download that broke off: {error}") from None
    content = torch.load(file, map_location="cpu", weights_only=True, mmap=True)
    return {name: t for name, t in content.items() if isinstance(t, Tensor)} if isinstance(content, dict) else {}
