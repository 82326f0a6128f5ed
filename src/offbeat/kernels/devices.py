"""Copies vectors between an accelerator and main memory, and reads tensors even if their device is out of memory.

Launching a kernel or waiting for a GPU takes longer than copying one block, so vectors are copied in *pieces* of
`PIECE` blocks. A piece goes through pinned memory without blocking: it is copied while the CPU sends or computes the
previous one. torch reuses pinned memory for the next piece, but not before its copies have finished. Where no memory
can be pinned, ordinary memory takes its place, and the copies block.
"""

import logging
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from .._base.machine import is_wsl
from .._base.switches import is_on
from . import blocks as b
from .blocks import Block

Fetch = Callable[[Tensor], Tensor]
"""A function that returns a tensor on the device where it is to be read: its own, or the CPU."""


def is_out_of_memory(error: BaseException | None) -> bool:
    """Whether ``error`` says that a device is out of memory.

    MPS raises a plain ``RuntimeError`` for that, and so does CUDA outside of torch's allocator.
    """
    is_plain = isinstance(error, RuntimeError) and "out of memory" in str(error)
    return is_plain or isinstance(error, torch.OutOfMemoryError)


def read_even_if_full[T](read: Callable[[Fetch], T]) -> T:
    """Call ``read``, and if a device runs out of memory, call it again on copies of its tensors in main memory.

    ``read`` must pass each tensor through the `Fetch` that it gets, and have no side effects. A worker reads its
    script's tensors this way when it leaves, because a full device may be the reason.
    """
    try:
        return read(lambda t: t)
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
    return read(Tensor.cpu)


PIECE = 64
"""Blocks in a piece: 64 MiB of float32. A pass over a billion parameters then waits 60 times."""
KEPT = 4
"""The maximum number of pieces that one `Downloads` holds. A pass needs two, and two passes may overlap."""
PIN = "OFFBEAT_PIN_MEMORY"
SINGLE_THREADED = {"mps"}
"""The types of devices that crash the process if two threads use them at once."""

Parts = Callable[[int, int], Iterable[Tensor]]
"""Returns the views of tensors that make up the elements of a vector from ``start`` to ``stop``."""


def piece_size() -> int:
    """Elements in a piece."""
    return PIECE * b.BLOCK


def ranges(size: int, width: int = 0) -> list[tuple[int, int]]:
    """Where each piece of a vector [size] starts and stops. ``width``: another length than `piece_size`."""
    width = width or piece_size()
    return [(start, min(start + width, size)) for start in range(0, size, width)]


def are_single_threaded(tensors: Iterable[Tensor]) -> bool:
    """Whether one of these ``tensors`` is on a `SINGLE_THREADED` device."""
    return any(t.device.type in SINGLE_THREADED for t in tensors)


def _streams(device: torch.device) -> Any:
    """The counterpart of ``torch.cuda`` for ``device``; None if it has no asynchronous copies. Apple's GPUs share main
    memory, so they have no use for pinned memory, and their streams have another interface."""
    module = None if device.type in ("cpu", "mps") else getattr(torch, device.type, None)
    return module if hasattr(module, "current_stream") else None


class _Pinning:
    """Holds the switch for pinned memory in this process, which `pinned` turns off after a failure.

    Raises ``ValueError`` unless ``OFFBEAT_PIN_MEMORY`` is 0, 1 or not set.
    """

    def __init__(self) -> None:
        # WSL pins only a few hundred MB, which the script's loader may need
        self.is_on = is_on(PIN, default=not is_wsl())


_pinning = cache(_Pinning)


def pinned(size: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Uninitialised main memory [size] that ``device`` can read and write by itself, if the system grants that."""
    module = _streams(device)
    if module is not None and _pinning().is_on and module.is_available():
        try:
            return torch.empty(size, dtype=dtype, device=b.CPU, pin_memory=True)
        except RuntimeError as error:
            _pinning().is_on, reason = False, str(error).partition("\n")[0]
            logging.getLogger("offbeat").warning(
                f"no more memory can be pinned ({reason}), so copies to and from {device} use ordinary memory, which is "
                f"slower. If the script's loader lacks pinned memory too, set {PIN}=0"
            )
    return torch.empty(size, dtype=dtype, device=b.CPU)


def _downloadable(parts: Iterable[Tensor], buffer: Tensor) -> list[Tensor]:
    """``parts``, or else one tensor with their numbers on their device, so that each goes into ``buffer`` [n] as it is.

    MPS refuses to copy to an address that is no multiple of 4. If such a copy changes the dtype, some versions of torch
    read the wrong numbers, or overwrite the source.
    """
    parts, address = list(parts), buffer.data_ptr()
    for part in parts:
        if not part.is_cpu and (address % 4 or part.dtype is not buffer.dtype):
            return [read_even_if_full(partial(_joined, parts, part, buffer.dtype))]
        address += part.numel() * buffer.itemsize
    return parts


def _joined(parts: Sequence[Tensor], beside: Tensor, dtype: torch.dtype, fetch: Fetch) -> Tensor:
    """The numbers of ``parts`` [n], on the device to which one of them is fetched."""
    return b.concatenated(list(map(fetch, parts)), dtype, fetch(beside).device)


class _OwnStreams(threading.local):
    """Each thread's streams for `beside_script`, by device. They are kept, because torch pools memory for each
    stream."""

    def __init__(self) -> None:
        self.of: dict[torch.device, Any] = {}


_own_streams = _OwnStreams()


@contextmanager
def beside_script(devices: Iterable[torch.device]) -> Iterator[None]:
    """Inside of ``with``, this thread's work on ``devices`` does not queue behind the script's kernels. So it may only
    use what is complete, or else must follow a `Fence`.

    At the end the thread waits for that work. Any stream may then use its results, and the tensors that it has used may
    be freed.
    """
    own = _own_streams.of
    with ExitStack() as stack:
        for device in (devices := list(devices)):
            if hasattr(module := _streams(device), "stream"):
                # Without this, leaving the stream would select a new thread's card 0, and open a context there.
                stack.enter_context(module.device(device))
                if device not in own:
                    own[device] = module.Stream(device, priority=-1)  # its kernels are short, and others wait for them
                stack.enter_context(module.stream(own[device]))
        try:
            yield
        finally:
            Fence(devices).wait()


def await_all_streams(devices: Iterable[torch.device]) -> None:
    """Wait for all work on ``devices``. This is for a thread that takes over from a script, which has set no
    `Fence`."""
    for device in devices:
        if (module := _streams(device)) is not None:
            module.synchronize(device)


class Fence:
    """Marks the work that this thread has given to ``devices`` so far.

    Each thread has its own current stream, and a script may use any. Without a fence, another thread could copy
    parameters while the optimizer's kernels still write them.
    """

    def __init__(self, devices: Iterable[torch.device]) -> None:
        self._events = {device: module.Event() for device in devices if (module := _streams(device)) is not None}
        for device, event in self._events.items():
            event.record(_streams(device).current_stream(device))

    def follow(self) -> None:
        """Let this thread's later work on the devices wait for the marked work. The thread itself does not wait."""
        for device, event in self._events.items():
            _streams(device).current_stream(device).wait_event(event)

    def wait(self) -> None:
        """Wait until the marked work has ended."""
        for event in self._events.values():
            if not event.query():
                event.synchronize()
        self._events = {}


class DeviceCopy:
    """An asynchronous copy between pinned memory and tensors on a device. It starts when the object is made.

    Args:
        buffer: A `pinned` vector [n]. It must not be used before `wait` has returned.
        parts: The tensors, with n elements in all.
        down: Whether to copy from ``parts`` to ``buffer``, instead of the other way.
        adds: Whether the device adds the buffer's numbers to ``parts``, instead of overwriting them.
    """

    def __init__(self, buffer: Tensor, parts: Iterable[Tensor], down: bool, adds: bool = False) -> None:
        self.buffer, devices = buffer, set()
        for part, own in b.beside(_downloadable(parts, buffer) if down else parts, buffer):
            devices.add(part.device)
            module = _streams(part.device)
            if adds:
                there = torch.empty(own.shape, dtype=own.dtype, device=part.device)
                part.add_(there.copy_(own, non_blocking=module is not None))
            else:
                (own if down else part).copy_(part if down else own, non_blocking=module is not None)
        self._end = Fence(devices)

    def wait(self) -> Tensor:
        """Wait for the end of the copy. Returns the buffer."""
        self._end.wait()
        return self.buffer


def download(t: Tensor, into: Tensor) -> None:
    """Copy ``t`` [n] from a device ``into`` ordinary memory. It waits only for this thread's stream."""
    into.copy_(DeviceCopy(pinned(len(t), t.dtype, t.device), [t], down=True).wait())


def upload(t: Tensor, device: torch.device) -> Tensor:
    """``t`` [n] on a ``device``, for later work on this thread's stream. Nothing is waited for."""
    buffer = pinned(len(t), t.dtype, device).copy_(t)
    return torch.empty_like(t, device=device).copy_(buffer, non_blocking=_streams(device) is not None)


class Reading:
    """Reads the present numbers of a few small tensors, as ``dtype``, without waiting for their device.

    The copy begins at once, so it has ended by the time that anything else has waited for the device.
    """

    def __init__(self, parts: Sequence[Tensor], dtype: torch.dtype = torch.float32) -> None:
        device = next((part.device for part in parts if not part.is_cpu), b.CPU)
        self._transfer = DeviceCopy(pinned(sum(map(Tensor.numel, parts)), dtype, device), parts, down=True)

    @property
    def numbers(self) -> Tensor:
        """All of them, in main memory. [n]"""
        return self._transfer.wait()

    def __float__(self) -> float:
        return float(self.numbers)


class Downloads:
    """Reads a vector on ``device`` block by block, and prefetches whole pieces so that few reads wait for the device.

    The vector has ``size`` numbers, which fit into ``dtype``, and ``parts`` returns its tensors. The first request for
    a block of a piece copies only that block, since the caller may just be sampling. The second request copies the
    whole piece. At the middle of a piece, the next piece is prefetched and the previous one is dropped.
    """

    def __init__(self, parts: Parts, size: int, dtype: torch.dtype, device: torch.device) -> None:
        self.parts, self.size, self.dtype, self.device = parts, size, dtype, device
        self._pieces: dict[int, DeviceCopy] = {}  # the one that was used last comes last
        self._asked: set[int] = set()
        self._lock = threading.Lock()

    def read(self, index: int) -> Tensor:
        """The numbers of a block, in pinned memory that the caller must not keep. [n]"""
        piece, place = divmod(index, PIECE)
        with self._lock:
            if piece not in self._asked:
                self._asked.add(piece)
                if piece - 1 not in self._pieces:
                    return self._fetch(index * b.BLOCK, b.BLOCK).wait()
            transfer = self._piece(piece)
            if place == PIECE // 2:
                self._pieces.pop(piece - 1, None)
                if (piece + 1) * piece_size() < self.size:
                    self._piece(piece + 1)
                    self._asked.add(piece + 1)
            return transfer.wait()[place * b.BLOCK : (place + 1) * b.BLOCK]

    def _piece(self, piece: int) -> DeviceCopy:
        transfer = self._pieces.pop(piece, None)
        if len(self._pieces) >= KEPT:
            del self._pieces[next(iter(self._pieces))]
        self._pieces[piece] = transfer = transfer or self._fetch(piece * piece_size(), piece_size())
        return transfer

    def _fetch(self, start: int, count: int) -> DeviceCopy:
        stop = min(start + count, self.size)
        return DeviceCopy(pinned(stop - start, self.dtype, self.device), self.parts(start, stop), down=True)


class Uploads:
    """Writes a vector on ``device`` block by block, and collects the blocks into pieces so that there are few copies.

    The arguments are as for `Downloads`, and ``adds`` as for `DeviceCopy`. Numbers are collected in one buffer while
    the previous buffer is being copied. `flush` waits for all copies.
    """

    def __init__(self, parts: Parts, size: int, dtype: torch.dtype, device: torch.device, adds: bool = False) -> None:
        self.parts, self.size, self.dtype, self.device, self.adds = parts, size, dtype, device, adds
        self._buffer: Tensor | None = None
        self._filled = 0
        self._runs: list[tuple[int, int]] = []  # where in the vector the numbers of the buffer belong
        self._last: DeviceCopy | None = None

    def put(self, start: int, values: Tensor) -> None:
        """Overwrite the elements from ``start`` on with ``values`` [n], at most a block."""
        if self._buffer is not None and self._filled + len(values) > len(self._buffer):
            self.send()
        if self._buffer is None:
            self._buffer = pinned(min(piece_size(), self.size), self.dtype, self.device)
        self._buffer[self._filled : self._filled + len(values)].copy_(values)
        self._filled += len(values)
        first = self._runs.pop()[0] if self._runs and self._runs[-1][1] == start else start
        self._runs.append((first, start + len(values)))

    def send(self) -> None:
        """Start copying the collected numbers. Later work on this thread's stream will see them."""
        buffer, runs, before = self._buffer, self._runs, self._last
        self._buffer, self._runs, self._filled = None, [], 0
        if buffer is not None:
            self._last = DeviceCopy(buffer, [part for run in runs for part in self.parts(*run)], False, self.adds)
            if before is not None:
                before.wait()  # else a busy device would let the whole vector pile up in pinned memory

    def flush(self) -> None:
        """Wait until all numbers have arrived."""
        self.send()
        last, self._last = self._last, None
        if last is not None:
            last.wait()


class Lender(ABC):
    """The source of a `Vector` that borrows the memory of ordinary tensors. A device can read those without any
    blocks."""

    @abstractmethod
    def __call__(self) -> list[Block]:
        """The blocks of the vector."""

    @property
    @abstractmethod
    def device(self) -> torch.device:
        """An accelerator that has one of the tensors; else the CPU."""

    @abstractmethod
    def parts(self, start: int, stop: int) -> Iterator[Tensor]:
        """See `Parts`."""


class DeviceTensor(Lender):
    """Lends a tensor [d] on an accelerator to a `Vector`. The tensor must not change."""

    def __init__(self, t: Tensor) -> None:
        self.t = t

    def __call__(self) -> list[Block]:
        downloads = Downloads(self.parts, len(self.t), self.t.dtype, self.device)

        def block(index: int, size: int) -> Block:
            return Block(b.Formula(lambda: b.copied(downloads.read(index)), ()), size)

        return [block(k, stop - start) for k, (start, stop) in enumerate(ranges(len(self.t), b.BLOCK))]

    @property
    def device(self) -> torch.device:
        return self.t.device

    def parts(self, start: int, stop: int) -> Iterator[Tensor]:
        yield self.t[start:stop]


def gathered(parts: Iterable[Tensor], dtype: torch.dtype, device: torch.device) -> Tensor:
    """The numbers of ``parts`` in one tensor on ``device``, which may be their own memory. [n]"""
    first, *rest = parts
    if not rest and first.stride() == (1,) and first.dtype == dtype and first.device == device:
        return first
    return b.concatenated([first, *rest], dtype, device)
