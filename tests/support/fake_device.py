"""A fake device ``fake``, for tests of device handling on machines without a GPU.

It uses the backend that torch reserves for extensions (PrivateUse1). Tensors lie in main memory, but their addresses
are shifted by `ADDRESS_SHIFT` bytes: code that reads them as if they were on the CPU crashes, as with a GPU.
`_run_on_cpu` executes each operation on the CPU, so results are equal to those of the CPU to the bit. What fails on a
GPU therefore fails here too: operands on different devices, ``Tensor.numpy``, a pointer passed to the CPU or to gloo.
This holds in every thread, including autograd's.

All operations are complete when they return. The device does not show errors that involve streams, random generators of
the device, or CUDA kernels such as fused optimizers.
"""

from __future__ import annotations

import ctypes
from collections import Counter
from typing import Any

import torch
from torch import Tensor
from torch.utils import backend_registration, dlpack
from torch.utils._pytree import tree_map

NAME = "fake"
AVAILABLE = hasattr(backend_registration, "_DummyBackendModule")
WHY_NOT = "this version of torch has no devices that are written in Python"
ADDRESS_SHIFT = 1 << 62
"""The distance in bytes between the addresses of a tensor on the device and its memory. No memory is mapped there."""
CPU, EXTENSION = 1, 12
"""Types of devices in DLPack."""
copies: Counter[str] = Counter()
"""The number of copies "to the device" and "to the host", including the values that ``Tensor.item`` reads, and the
"numbers" that ``copy_`` has moved between the two."""
seeds: list[int] = []
"""The seeds that ``torch.manual_seed`` has passed to the device's generators."""

_pointer = ctypes.pythonapi.PyCapsule_GetPointer
_pointer.restype, _pointer.argtypes = ctypes.c_void_p, [ctypes.py_object, ctypes.c_char_p]


class _Header(ctypes.Structure):
    """The first fields of a DLPack tensor."""

    _fields_ = (("data", ctypes.c_uint64), ("kind", ctypes.c_int32), ("number", ctypes.c_int32))


def _alias(t: Tensor, kind: int, offset: int) -> Tensor:
    """The same memory as a tensor on a device of another type, with an address that differs by ``offset`` bytes."""
    capsule = dlpack.to_dlpack(t.detach())
    header = _Header.from_address(_pointer(capsule, b"dltensor"))
    header.kind = kind
    header.data = (header.data + offset) % (1 << 64) if header.data else 0
    alias: Tensor = torch._C._from_dlpack(capsule)
    return alias


def _on_host(t: Tensor) -> Tensor:
    return _alias(t, CPU, -ADDRESS_SHIFT) if t.numel() else torch.empty(t.shape, dtype=t.dtype)


def _on_device(t: Tensor) -> Tensor:
    return _alias(t, EXTENSION, ADDRESS_SHIFT)


def _run_on_cpu(op: Any, *args: Any, **kwargs: Any) -> Any:
    """Execute an operation that has an operand or its result on the device."""
    aliases: list[tuple[Tensor, Tensor]] = []  # operands on the device, each with its alias on the CPU

    def to_cpu(value: Any) -> Any:
        if isinstance(value, Tensor) and value.device.type == NAME:
            aliases.append((value, _on_host(value)))
            return aliases[-1][1]
        if isinstance(value, Tensor) and value.dim():
            raise RuntimeError(f"Expected all tensors to be on the same device, but found {NAME}:0 and cpu ({op})")
        return torch.device("cpu") if isinstance(value, torch.device) else value

    def to_device(value: Any) -> Any:
        if not isinstance(value, Tensor):
            return value
        for t, alias in aliases:
            if alias is value:
                return t
        return _on_device(value)

    args, kwargs = tree_map(to_cpu, (args, kwargs))
    kinds = [str(argument.type) for argument in op._schema.arguments]
    args = tuple(  # torch passes a scalar operand as a Python number, even if the operation takes a tensor
        torch.tensor(arg, dtype=aliases[0][1].dtype) if kind == "Tensor" and isinstance(arg, int | float) else arg
        for arg, kind in zip(args, kinds, strict=False)
    )
    result = op(*args, **kwargs)
    for t, alias in aliases:
        if alias.shape != t.shape:  # the operation has resized its output
            t.data = _on_device(alias)
    copies["to the host"] += op is torch.ops.aten._local_scalar_dense.default
    return tree_map(to_device, result)


def _copy_(to: Tensor, source: Tensor, non_blocking: bool = False) -> Tensor:
    """``Tensor.copy_``, the only operation that takes operands on both devices."""
    to_device, from_device = (t.device.type == NAME for t in (to, source))
    if to_device != from_device:
        copies["to the device" if to_device else "to the host"] += 1
        copies["numbers"] += source.numel()
    (_on_host(to) if to_device else to).copy_(_on_host(source) if from_device else source)
    return to


def install() -> torch.device:
    """Register the device, and return it. Call this before the first backward pass: autograd then lists all devices.

    Unless it is `AVAILABLE`, the result is the meta device, and the tests that need it must be skipped.
    """
    if not AVAILABLE:
        return torch.device("meta")

    class Module(backend_registration._DummyBackendModule):
        """The counterpart of ``torch.cuda``. It reports that it is not available, so that no memory is pinned for it."""

        def is_available(self) -> bool:
            return False

        def manual_seed_all(self, seed: int) -> None:
            seeds.append(seed)

    class Hooks(backend_registration._DummyPrivateUse1Hook):
        def is_available(self) -> bool:
            return False

    if not _libraries:
        backend_registration._setup_privateuseone_for_python_backend(NAME, Module(), Hooks())
        _libraries.extend((torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")))
        _libraries[0].fallback(_run_on_cpu, "PrivateUse1")
        _libraries[1].impl("copy_", _copy_, "PrivateUse1")
    return torch.device(NAME, 0)


_libraries: list[Any] = []
