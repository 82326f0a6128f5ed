"""`CopyRecorder`: learns how a library cuts and joins tensors, by watching it do so with tensors that have no
numbers."""

from typing import Any

import torch
from torch import Tensor, UntypedStorage
from torch.utils._python_dispatch import TorchDispatchMode

from ...tensors.conversions import Conversion, StridedView

aten = torch.ops.aten


class CopyRecorder(TorchDispatchMode):
    """Learns how a library cuts and joins tensors when it saves a model, by watching it do so on the meta device.

    While it is entered, it records each copy of a `source` as a `Conversion`. A view needs no record: it shares the
    storage of its source, and its strides say the rest.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.conversions: list[Conversion] = []
        self._owners: dict[UntypedStorage, tuple[str, torch.Size]] = {}  # the name and the shape of each

    def source(self, name: str, t: Tensor) -> Tensor:
        """Return ``t``, a contiguous tensor on the meta device, which stands for the tensor ``name`` from now on."""
        self._owners[t.untyped_storage()] = name, t.shape
        return t

    def name_of(self, t: Tensor) -> str:
        """The name of the source or the conversion that ``t`` is. Raises ``ValueError`` if it has other numbers."""
        name, shape = self._owners.get(t.untyped_storage(), ("", None))
        return name if t.shape == shape and t.is_contiguous() else self._join([t], 0).name

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is aten.clone.default:
            parts, dim = [args[0]], 0
        elif func in (aten.cat.default, aten.stack.default):
            dim = args[1] if len(args) > 1 else kwargs.get("dim", 0)
            parts = [t.unsqueeze(dim) for t in args[0]] if func is aten.stack.default else args[0]
        elif func._schema.is_mutable:
            raise ValueError(f"a tensor is changed by {func}")
        else:
            return func(*args, **kwargs)
        conversion = self._join(parts, dim)
        return self.source(conversion.name, torch.empty(conversion.shape, device="meta"))

    def _join(self, parts: list[Tensor], dim: int) -> Conversion:
        if not all(t.dim() and t.untyped_storage() in self._owners for t in parts):
            raise ValueError("a tensor is computed, and not only cut or joined")
        views = [
            StridedView(self._owners[t.untyped_storage()][0], tuple(t.shape), t.stride(), int(t.storage_offset()))
            for t in parts
        ]
        self.conversions.append(Conversion(f"#{len(self.conversions)}", views, dim % parts[0].dim()))
        return self.conversions[-1]
