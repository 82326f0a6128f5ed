"""A fake device ``fake``, for tests of device handling on machines without a GPU.

It uses the backend that torch reserves for extensions (PrivateUse1). Tensors lie in main memory, but their addresses
are shifted by `ADDRESS_SHIFT` bytes: code that reads them as if they were on the CPU crashes, as with a GPU.
`_run_on_cpu` executes each operation on the CPU, so results are equal to those of the CPU to the bit. What fails on a
GPU therefore fails here too: operands on different devices, ``Tensor.numpy``, a pointer passed to the CPU or to gloo.
This holds in every thread, including autograd's.

The timing is CUDA's, on the slowest card there can be: a kernel ends after its launch, in the order of its `Stream`, and not
before something waits for it. A blocking copy waits for its stream, and for no other. `busy` launches a kernel that takes time.

The numbers are computed at the launch. Instead of letting a race spoil them now and then, the device always reports it:

- `races` has each use of memory that another stream may still be writing, or each write of what it may still be reading;
- it also has memory that is freed while another stream than its own may still use it, since torch would reuse that at once;
- the main memory that a copy writes is full of NaN until that has ended, and a change of the memory that it reads is an error.

The device does not show errors that involve its random generators, or CUDA's own kernels.
"""

import ctypes
import os
import threading
import weakref
from bisect import bisect_right, insort
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils import backend_registration, dlpack

NAME = "fake"
CHOSEN = os.environ.get("OFFBEAT_DEVICE") or NAME
AVAILABLE = hasattr(backend_registration, "_DummyBackendModule") and CHOSEN in (NAME, "cpu")
WHY_NOT = "this version of torch has no devices that are written in Python, or one would displace OFFBEAT_DEVICE"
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
"""What has gone wrong between streams, with the names of the threads."""
threads: set[str] = set()
"""The names of the threads that have launched anything."""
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


# streams

Clock = Counter["Stream"]
"""For each stream, how many of its kernels come before some point."""
_lock = threading.RLock()


class Stream:
    """The counterpart of ``torch.cuda.Stream``."""

    def __init__(self, device: torch.device | None = None, priority: int = 0) -> None:
        self.clock: Clock = Counter()  # of its next kernel
        self.ended = 0  # the kernels that are known to have ended
        self.endings: deque[tuple[int, Callable[[], object]]] = deque()  # what happens when some of the others do
        self.slow: deque[tuple[int, Callable[[], object]]] = deque()  # see `busy`
        _streams.add(self)

    def launch(self) -> int:
        """Returns the number of a new kernel."""
        self.clock[self] += 1
        return self.clock[self]

    def follows(self, other: Stream, kernel: int) -> bool:
        """Whether its next kernel is sure to begin after the end of a ``kernel`` of the ``other`` stream."""
        return kernel <= other.ended or kernel <= self.clock[other]

    def wait_event(self, event: Event) -> None:
        with _lock:
            self.clock |= event.clock

    def synchronize(self) -> None:
        _wait(self)


class Event:
    """The counterpart of ``torch.cuda.Event``."""

    def record(self, stream: Stream) -> None:
        with _lock:
            self.clock = stream.clock.copy()

    def query(self) -> bool:
        return all(kernel <= stream.ended for stream, kernel in self.clock.items())

    def synchronize(self) -> None:
        _wait(self)


_streams = weakref.WeakSet[Stream]()
_default, _threads = Stream(), threading.local()


def current_stream() -> Stream:
    return getattr(_threads, "stream", _default)


@contextmanager
def _on(own: Stream) -> Iterator[None]:
    before, _threads.stream = current_stream(), own
    try:
        yield
    finally:
        _threads.stream = before


@contextmanager
def stream() -> Iterator[None]:
    """Inside of ``with``, a script works on a new stream, which begins and ends in order with the present one.

    With CUDA, a backward pass has the stream of its forward pass. Here it has that because it runs in the same thread.
    """
    own, before = Stream(), current_stream()
    with _lock:
        own.clock |= before.clock
    try:
        with _on(own), torch.autograd.set_multithreading_enabled(False):
            yield
    finally:
        _end(own.clock)


def busy(ends: Callable[[], object]) -> None:
    """Launch a slow kernel. Whoever waits for it calls ``ends``, which must return when the kernel has ended."""
    with _lock:
        current_stream().slow.append((current_stream().launch(), ends))


def _wait(until: Event | Stream | None = None) -> None:
    """Wait for an event or a stream, or else for the current one."""
    asked["waits"] += 1
    _end((until or current_stream()).clock)


def synchronize(device: torch.device | None = None) -> None:
    """Wait for all streams."""
    with _lock:
        clock = Counter({each: each.clock[each] for each in _streams})
    asked["waits"] += 1
    _end(clock)


def _end(clock: Clock) -> None:
    """Let the kernels before ``clock`` end."""
    with _lock:
        due = [(each, last) for each, last in clock.items() if last > each.ended]
        slow = [ends for each, last in due for kernel, ends in each.slow if kernel <= last]
    for ends in slow:
        ends()
    with _lock:
        for each, last in due:
            each.ended = max(each.ended, last)
            while each.slow and each.slow[0][0] <= last:
                each.slow.popleft()
            while each.endings and each.endings[0][0] <= last:
                each.endings.popleft()[1]()


# memory


class Use(NamedTuple):
    """Of the bytes from ``start`` to ``stop``."""

    start: int
    stop: int
    writes: bool
    thread: str

    def __str__(self) -> str:
        return f"a {'write' if self.writes else 'read'} by {self.thread}"


class Allocation:
    """Memory up to the address ``stop``, from the pool of the current stream, whose earlier kernels may still use it."""

    def __init__(self, start: int, stop: int) -> None:
        self.stop, self.stream = stop, current_stream()
        self.uses = {self.stream: {Use(start, stop, True, _thread()): self.stream.clock[self.stream]}}
        """By stream, each with its last kernel."""

    def unordered(self, own: Stream) -> Iterator[Use]:
        """The uses that may not have ended when the next kernel of a stream begins."""
        for other, uses in list(self.uses.items()):
            if other is not own:
                yield from (use for use, kernel in list(uses.items()) if not own.follows(other, kernel))

    def note(self, use: Use, name: str) -> None:
        """Record a ``use`` by the last kernel of the current stream, which has this ``name``."""
        own = current_stream()
        for earlier in self.unordered(own):
            if earlier.start < use.stop and use.start < earlier.stop and (use.writes or earlier.writes):
                races.append(f"{use} in {name} has not waited for {earlier}")
        self.uses.setdefault(own, {})[use] = own.clock[own]

    def free(self, start: int) -> None:
        _freed.append(start)  # this may interrupt any code, so it changes nothing else
        races.extend(f"memory is freed before the end of {use}" for use in self.unordered(self.stream))


_allocations: dict[int, Allocation] = {}
_starts: list[int] = []  # their keys, sorted
_freed: deque[int] = deque()


def _thread() -> str:
    return threading.current_thread().name


def _allocation_at(address: int) -> Allocation | None:
    while _freed:
        del _allocations[start := _freed.popleft()], _starts[bisect_right(_starts, start) - 1]
    found = _allocations[_starts[k - 1]] if (k := bisect_right(_starts, address)) else None
    return found if found is not None and address < found.stop else None


def _note(t: Tensor, writes: bool | None, name: str) -> None:
    """Record that a kernel uses the memory of ``t``, which is an alias on the CPU. With None it only exists."""
    if not t.numel():
        return
    start = t.data_ptr()
    if (allocation := _allocation_at(start)) is None:
        first = (memory := t.untyped_storage()).data_ptr()
        allocation = _allocations[first] = Allocation(first, first + memory.nbytes())
        insort(_starts, first)
        weakref.finalize(memory, allocation.free, first).atexit = False
    if writes is not None:
        span = 1 + sum((size - 1) * stride for size, stride in zip(t.shape, t.stride(), strict=True))
        allocation.note(Use(start, start + span * t.itemsize, writes, _thread()), name)


def _launch(name: str, read: list[Tensor], written: list[Tensor]) -> int:
    """Record a kernel on the current stream, and return its number."""
    asked["launches"] += 1
    threads.add(_thread())
    kernel = current_stream().launch()
    for writes, tensors in (False, read), (True, written):
        for t in tensors:
            _note(t, writes, name)
    return kernel


# operations


def _bytes(t: Tensor) -> Tensor:
    return t.detach().clone(memory_format=torch.contiguous_format).view(-1).view(torch.uint8)


def _enqueue(to: Tensor, source: Tensor) -> Callable[[], object]:
    """Begin a copy between the device and main memory. Returns what happens at its end."""
    if to.is_cpu:
        numbers = _on_host(source).clone()
        to.fill_(torch.nan if to.is_floating_point() else 85)
        return lambda: to.copy_(numbers)
    _on_host(to).copy_(source)  # all later work of the device comes after the copy
    before = _bytes(source)

    def end() -> None:
        assert torch.equal(_bytes(source), before), "main memory was changed before its copy to the device had ended"

    return end


def _mapped(function: Callable[[Any], Any], value: Any) -> Any:
    """An operation's argument or result, with ``function`` applied to all that its lists and tuples hold."""
    if isinstance(value, list | tuple):
        return (list if isinstance(value, list) else tuple)(_mapped(function, each) for each in value)
    return function(value)


@cache
def _arguments(op: Any) -> dict[str, tuple[bool, bool]]:
    """For each argument of an operation, whether it is a tensor, and whether it is written."""
    arguments = op._schema.arguments
    return {a.name: (str(a.type) == "Tensor", a.alias_info is not None and a.alias_info.is_write) for a in arguments}


def _run_on_cpu(op: Any, *args: Any, **kwargs: Any) -> Any:
    """Execute an operation that has an operand or its result on the device."""
    aliases: list[tuple[Tensor, Tensor]] = []  # operands on the device, each with its alias on the CPU
    read, written, made = list[Tensor](), list[Tensor](), list[Tensor]()
    name, arguments = op.overloadpacket.__name__, _arguments(op)

    def to_cpu(value: Any, uses: list[Tensor]) -> Any:
        if isinstance(value, Tensor) and value.device.type == NAME:
            aliases.append((value, alias := _on_host(value)))
            uses.append(alias)
            return alias
        if isinstance(value, Tensor) and value.dim():
            raise RuntimeError(f"Expected all tensors to be on the same device, but found {NAME}:0 and cpu ({op})")
        return torch.device("cpu") if isinstance(value, torch.device) else value

    def operand(argument: str, value: Any) -> Any:
        return _mapped(lambda each: to_cpu(each, written if arguments[argument][1] else read), value)

    def to_device(value: Any) -> Any:
        if not isinstance(value, Tensor):
            return value
        for t, alias in aliases:
            if alias is value:
                return t
        made.append(value)
        return _on_device(value)

    args = tuple(map(operand, arguments, args))
    args = tuple(  # torch passes a scalar operand as a Python number, even if the operation takes a tensor
        torch.tensor(arg, dtype=aliases[0][1].dtype) if is_tensor and isinstance(arg, int | float) else arg
        for arg, (is_tensor, _) in zip(args, arguments.values(), strict=False)
    )
    result = _mapped(to_device, op(*args, **{key: operand(key, value) for key, value in kwargs.items()}))
    for t, alias in aliases:
        if alias.shape != t.shape:  # the operation has resized its output
            t.data = _on_device(alias)
    with _lock:
        for t in made:
            _note(t, None, name)
        if not (op.is_view or any(word in name for word in ("empty", "view", "alias"))):
            _launch(name, read, written + made)
    copies["to the host"] += name == "_local_scalar_dense"
    if name in ("_local_scalar_dense", "nonzero", "equal"):
        _wait()
    return result


def _copy_(to: Tensor, source: Tensor, non_blocking: bool = False) -> Tensor:
    """``Tensor.copy_``, the only operation that takes operands on both devices."""
    read, written = ([_on_host(t)] if t.device.type == NAME else [] for t in (source, to))
    crosses = not (read and written)
    with _lock:
        kernel = _launch("copy_", read, written)
        if crosses:
            copies["to the device" if written else "to the host"] += 1
            copies["numbers"] += source.numel()
        if crosses and non_blocking:
            with torch._C._DisableTorchDispatch():  # a test that counts memory is not to see the queue's
                current_stream().endings.append((kernel, _enqueue(to, source)))
            return to
    if crosses:
        _wait()
    (written[0] if written else to).copy_(read[0] if read else source)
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

        Event, Stream, stream, synchronize = Event, Stream, staticmethod(_on), staticmethod(synchronize)

        def device(self, device: torch.device) -> AbstractContextManager[None]:
            return nullcontext()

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
        torch.accelerator.synchronize = lambda device=None, real=torch.accelerator.synchronize: (
            synchronize() if getattr(device, "type", None) == NAME else real(device)
        )
    return torch.device(NAME, 0)


def chosen() -> torch.device:
    """The device that ``OFFBEAT_DEVICE`` names, or else this one."""
    return install() if CHOSEN == NAME else torch.empty(0, device=CHOSEN).device


_libraries: list[Any] = []
