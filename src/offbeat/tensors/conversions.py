"""How the tensors in a library's files follow from those of the model: by cutting, permuting and joining.

A worker learns the steps from the library (`worker.describe`). A host takes them forwards to write a result, and
backwards to read pretrained weights. So it needs neither the library nor the model's class.
"""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor


class StridedView(NamedTuple):
    """Selects elements of the contiguous tensor with the name ``source``, by the arguments of ``Tensor.as_strided``."""

    source: str  # a key of the model's ``state_dict``, or the name of an earlier `Conversion`
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int

    def fits(self, size: int) -> bool:
        """Whether it lies inside of a source of ``size`` elements."""
        last = self.offset + sum((n - 1) * step for n, step in zip(self.shape, self.stride, strict=True))
        return 0 in self.shape or last < size

    def of(self, source: Tensor) -> Tensor:
        return source.as_strided(self.shape, self.stride, source.storage_offset() + self.offset)


class Conversion(NamedTuple):
    """Says how to make the tensor ``name`` of a library's files: join the ``views`` along ``dim``."""

    name: str
    views: Sequence[StridedView]
    dim: int

    @property
    def shape(self) -> tuple[int, ...]:
        first = self.views[0].shape
        return tuple(sum(view.shape[k] for view in self.views) if k == self.dim else n for k, n in enumerate(first))

    @property
    def valid(self) -> bool:
        """Whether the views can be joined. Other processes may send anything."""
        others = {(len(v.shape), v.shape[: self.dim], v.shape[self.dim + 1 :]) for v in self.views}
        return len(others) == 1 and all(
            0 <= self.dim < len(v.shape) == len(v.stride) and min(*v.shape, *v.stride, v.offset) >= 0
            for v in self.views
        )


class Converted:
    """Reads tensors by name: those of the ``state_dict`` ``model``, and those that the ``conversions`` make of them.

    Converted tensors are computed when they are read, so that they need not be in memory all at once.
    """

    def __init__(self, model: Mapping[str, Tensor], conversions: Sequence[Conversion]) -> None:
        self._model, self._conversions = model, {conversion.name: conversion for conversion in conversions}
        self.outlines = dict(model)
        """For each tensor that can be read, one with its shape and dtype."""
        for name, views, _ in conversions:
            if all(v.source in self.outlines and v.fits(self.outlines[v.source].numel()) for v in views):
                dtype = self.outlines[views[0].source].dtype
                self.outlines[name] = torch.empty(self._conversions[name].shape, dtype=dtype, device="meta")
        self._source = lru_cache(maxsize=4)(self.read)  # many tensors in a row are cut from the same ones

    def read(self, name: str) -> Tensor:
        if name in self._model:
            return self._model[name]
        _, views, dim = self._conversions[name]
        parts = [view.of(self._source(view.source)) for view in views]
        return torch.cat(parts, dim).to(self.outlines[name].dtype).contiguous()
