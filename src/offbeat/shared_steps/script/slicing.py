"""Cuts a micro-batch along its examples, and scales the gradient of a part.

The examples are taken to be the first dimension of its tensors. That and every other guess here may be wrong for some
script, so an audit checks the result before a gradient counts: see `shared_steps.cuts`.
"""

import copy
import dataclasses
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, MutableMapping, Sequence
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.utils.hooks import unserializable_hook

from ...runtime.protocol.accounts.jobs import Cut
from ..cuts import BatchShape

IGNORED = -100
"""The label that PyTorch's losses skip."""
ALIGNMENT = 8
"""Texts that are padded to a multiple of this stay so, since a GPU is faster then."""


def mapped(item: Any, change: Callable[[str, Any], Any], path: str = "") -> Any:
    """A micro-batch with new containers, in which ``change`` has replaced each leaf. It gets the leaf's path too. A
    list of plain values, such as texts, is one leaf."""
    if isinstance(item, MutableMapping):
        made: Any = copy.copy(item)
        for key, value in item.items():
            made[key] = mapped(value, change, f"{path}/{key}")
        return made
    if isinstance(item, list | tuple) and not all(isinstance(each, str | int | float) for each in item):
        items = [mapped(each, change, f"{path}/{k}") for k, each in enumerate(item)]
        return type(item)(*items) if hasattr(item, "_fields") else type(item)(items)
    if isinstance(item, SimpleNamespace) or (dataclasses.is_dataclass(item) and not isinstance(item, type)):
        made = copy.copy(item)
        for name in vars(made) if hasattr(made, "__dict__") else (field.name for field in dataclasses.fields(made)):
            object.__setattr__(made, name, mapped(getattr(item, name), change, f"{path}/{name}"))
        return made
    return change(path, item)


class Examples:
    """Views a ``micro_batch`` as a list of examples, from which parts can be taken. Their `count` is 0 if it cannot be
    cut, as when its tensors disagree about their first dimension."""

    def __init__(self, micro_batch: Any) -> None:
        self._micro_batch = micro_batch
        self._tensors: dict[str, Tensor] = {}
        mapped(micro_batch, self._note)
        counts = Counter(map(len, self._tensors.values())).most_common(2)
        is_clear = len(counts) == 1 or (len(counts) == 2 and counts[0][1] > counts[1][1])
        self.count = counts[0][0] if is_clear else 0
        self._tensors = {path: tensor for path, tensor in self._tensors.items() if len(tensor) == self.count}

    def _note(self, path: str, leaf: Any) -> Any:
        if isinstance(leaf, Tensor) and leaf.dim() and leaf.layout is torch.strided and not leaf.is_nested:
            self._tensors[path] = leaf
        return leaf

    def shape(self, size: float, trims: bool) -> BatchShape:
        """What a plan needs, if the micro-batch has this ``size``. If it ``trims`` them, short texts share a part."""
        if not self.count:
            return BatchShape(size)
        by_width = self._lengths() if trims else {}
        if not by_width:
            return BatchShape(size, range(self.count), [1.0] * self.count)
        lengths, rows = (torch.stack(list(by_width.values())).sum(0) / sum(by_width)).sort(stable=True)
        return BatchShape(size, rows.tolist(), lengths.tolist())

    def part(self, cut: Cut) -> Any:
        """The micro-batch with only the examples of a ``cut``. It shares no tensor of those with the whole."""
        rows = torch.tensor(cut.rows, device="cpu")
        widths = {width: int(each[rows].max()) for width, each in self._lengths().items()} if cut.trims else {}
        array = getattr(sys.modules.get("numpy"), "ndarray", ())

        def sliced(path: str, leaf: Any) -> Any:
            if path in self._tensors:
                trimmed = leaf[:, : widths[leaf.shape[1]]] if leaf.dim() > 1 and leaf.shape[1] in widths else leaf
                return trimmed[rows]
            if isinstance(leaf, array) and leaf.shape[:1] == (self.count,):
                return leaf[cut.rows]
            if type(leaf) in (list, tuple) and len(leaf) == self.count:
                return type(leaf)(leaf[row] for row in cut.rows)
            return leaf

        return mapped(self._micro_batch, sliced)

    def _lengths(self) -> dict[int, Tensor]:
        """For each width to which texts are padded, the columns that each example needs. int64 [count]

        The end of a text is padding if a mask or the labels say so, and all tensors of that width are constant there.
        """
        marks, constant = defaultdict[int, list[Tensor]](list), defaultdict[int, list[Tensor]](list)
        for path, tensor in self._tensors.items():
            if tensor.dim() == 2 and not tensor.is_floating_point():
                is_mask = path.endswith("attention_mask")
                if is_mask or "label" in path or (tensor.dtype is torch.int64 and bool((tensor == IGNORED).any())):
                    marks[tensor.shape[1]].append(tensor == (0 if is_mask else IGNORED))
        for tensor in self._tensors.values():
            if tensor.dim() > 1 and tensor.shape[1] in marks and tensor.numel():
                constant[tensor.shape[1]].append((tensor == tensor[:, -1:]).reshape(*tensor.shape[:2], -1).all(2))
        lengths = {}
        for width, flags in constant.items():
            is_padding = torch.stack([each.cpu() for each in (*marks[width], *flags)]).all(0)
            needed = (width - is_padding.flip(1).cumprod(1).sum(1)).clamp(min=1)
            lengths[width] = needed if width % ALIGNMENT else -(-needed // ALIGNMENT) * ALIGNMENT
        return lengths

    def counts(self, rules: Collection[str] | None = None) -> dict[str, list[int]]:
        """By rule: the tokens of each example over which a loss may take its mean. With ``rules``, only those are
        counted."""
        return {
            rule: (tensor != skipped).reshape(self.count, -1).sum(1).tolist()
            for rule, tensor, skipped in self._token_rules()
            if rules is None or rule in rules
        }

    def _token_rules(self) -> Iterator[tuple[str, Tensor, int]]:
        for path, tensor in self._tensors.items():
            if not (tensor.is_floating_point() or tensor.is_complex()) and tensor.numel():
                for skipped in (IGNORED, 0) if tensor.is_signed() else (0,):
                    yield f"{path} != {skipped}", tensor, skipped
                    if tensor.dim() == 2 and tensor.shape[1] > 1:  # a language model predicts no first token
                        yield f"{path}[:, 1:] != {skipped}", tensor[:, 1:], skipped


class GradientScale:
    """Multiplies all that backward passes add to the gradients of some ``weights``, from `begin` to `end`.

    It also notes a backward pass outside of those two calls. Its hooks stay on the weights from the first `begin` on.
    """

    def __init__(self, weights: Sequence[Tensor]) -> None:
        self.has_seen_stray = False
        self._unhooked = list(weights)
        self._factor: float | None = None

    def begin(self, factor: float) -> None:
        self._factor = factor
        for weight in self._unhooked:
            if weight.requires_grad:
                weight.register_hook(unserializable_hook(lambda gradient: self._scaled(gradient)))  # type: ignore[no-untyped-call]
        self._unhooked = [weight for weight in self._unhooked if not weight.requires_grad]

    def end(self) -> None:
        self._factor = None

    def _scaled(self, gradient: Tensor | None) -> Tensor | None:
        self.has_seen_stray |= self._factor is None
        return None if gradient is None or self._factor in (None, 1) else gradient * self._factor
