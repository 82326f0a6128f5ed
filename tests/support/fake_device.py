"""A fake device ``fake``, for tests of device handling on machines without a GPU.

It uses the backend that torch reserves for extensions (PrivateUse1). Tensors lie in main memory, but their addresses
are shifted by `ADDRESS_SHIFT` bytes: code that reads them as if they were on the CPU crashes, as with a GPU.
`_run_on_cpu` executes each operation on the CPU, so results are equal to those of the CPU to the bit. What fails on a
GPU therefore fails here too: operands on different devices, ``Tensor.numpy``, a pointer passed to the CPU or to gloo.
This holds in every thread, including autograd's.

A copy that does not block stays in a queue until something waits for the device. Until then the main memory that it
writes is full of NaN, and a change of the memory that it reads is an error. All other operations are complete when they
return. Inside of `stream`, a thread works on another `Stream`. What it writes there must not be copied on any other
stream until something has waited for it: `races` counts such copies. The device does not show errors that involve its
random generators, or CUDA's own kernels.
"""

from __future__ import annotations

import ctypes
import os
import threading
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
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
asked: Counter[str] = Counter()
"""The "launches" of kernels and copies, and the "waits" for the device."""
races: list[str] = []
"""The threads that have copied memory which another stream may still have been writing."""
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


_queue: deque[Callable[[], object]] = deque()  # what remains to be done for each copy that has not ended
_lock = threading.RLock()


def _wait(until: object = None) -> None:
    """End the copies in the queue, in their order, up to the entry ``until``."""
    with _lock:
        asked["waits"] += 1
        while _queue if until is None else until in _queue:
            _queue.popleft()()
        if until is None:
            current_stream().ended = current_stream().writes


class Event:
    """The counterpart of ``torch.cuda.Event``. The device is as slow as can be: nothing ends unless it is waited for."""

    def __call__(self) -> None:
        self.stream.ended = max(self.stream.ended, self.writes)

    def record(self, stream: Stream) -> None:
        with _lock:
            self.stream, self.writes = stream, stream.writes
            _queue.append(self)

    def query(self) -> bool:
        with _lock:
            return self not in _queue

    def synchronize(self) -> None:
        _wait(self)


class Stream:
    """The counterpart of ``torch.cuda.Stream``. It numbers the operations that have written to memory."""

    def __init__(self) -> None:
        self.writes = self.ended = 0
        self.awaited: Counter[Stream] = Counter()  # the writes of other streams that its work follows

    def wait_event(self, event: Event) -> None:
        self.awaited[event.stream] = max(self.awaited[event.stream], event.writes)

    def synchronize(self) -> None:
        _wait()


_default, _threads = Stream(), threading.local()
_writers = weakref.WeakKeyDictionary[torch.UntypedStorage, tuple[Stream, int]]()  # the last write on another stream


def current_stream() -> Stream:
    return getattr(_threads, "stream", _default)


@contextmanager
def stream() -> Iterator[None]:
    """The counterpart of ``with torch.cuda.stream(torch.cuda.Stream())``."""
    before, _threads.stream = current_stream(), Stream()
    try:
        yield
    finally:
        own, _threads.stream = current_stream(), before
        own.ended = own.writes


def _note_write(t: Tensor) -> None:
    if (own := current_stream()) is not _default:
        with _lock:
            own.writes += 1
            _writers[t.untyped_storage()] = own, own.writes


def _note_copy(t: Tensor) -> None:
    own = current_stream()
    with _lock:
        for storage, (writer, write) in list(_writers.items()):  # here a view has a storage of its own
            is_written = 0 <= t.data_ptr() - storage.data_ptr() < storage.nbytes()
            if is_written and writer is not own and write > max(writer.ended, own.awaited[writer]):
                races.append(threading.current_thread().name)


def _bytes(t: Tensor) -> Tensor:
    return t.detach().clone(memory_format=torch.contiguous_format).view(-1).view(torch.uint8)


def _enqueue(to: Tensor, source: Tensor) -> None:
    """Begin a copy between the device and main memory."""
    if to.is_cpu:
        numbers = _on_host(source).clone()
        to.fill_(torch.nan if to.is_floating_point() else 85)
        _queue.append(lambda: to.copy_(numbers))
        return
    _on_host(to).copy_(source)  # all later work of the device comes after the copy
    before = _bytes(source)

    def end() -> None:
        assert torch.equal(_bytes(source), before), "main memory was changed before its copy to the device had ended"

    _queue.append(end)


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
    name = op.overloadpacket.__name__
    if name in ("_local_scalar_dense", "nonzero", "equal"):
        _wait()
    for t, alias in aliases if op._schema.is_mutable else ():
        if any(alias is written for written in (args[0] if isinstance(args[0], list) else args[:1])):
            _note_write(t)
    asked["launches"] += not (op.is_view or any(word in name for word in ("empty", "view", "alias")))
    return tree_map(to_device, result)


def _copy_(to: Tensor, source: Tensor, non_blocking: bool = False) -> Tensor:
    """``Tensor.copy_``, the only operation that takes operands on both devices."""
    to_device, from_device = (t.device.type == NAME for t in (to, source))
    asked["launches"] += 1
    if to_device != from_device:
        copies["to the device" if to_device else "to the host"] += 1
        copies["numbers"] += source.numel()
        _note_copy(to if to_device else source)
        if non_blocking:
            with _lock, torch._C._DisableTorchDispatch():  # a test that counts memory is not to see the queue's
                _enqueue(to, source)
            return to
        _wait()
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

        def Event(self) -> Event:
            return Event()

        def current_stream(self, device: torch.device) -> Stream:
            return current_stream()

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


def chosen() -> torch.device:
    """The device that ``OFFBEAT_DEVICE`` names, or else this one."""
    name = os.environ.get("OFFBEAT_DEVICE") or NAME
    return install() if name == NAME else torch.empty(0, device=name).device


_libraries: list[Any] = []
