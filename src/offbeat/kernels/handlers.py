"""Compiled and blocked handlers, which make one pass over the vectors. Eager execution makes a dozen.

A handler is pure and elementwise. So it can be compiled into one loop, or run on blocks of the vectors that fit into
the cache, and its results can go to recycled memory. Results never overwrite arguments, so that a failed visit changes
nothing. Arguments that a handler returns unchanged are not copied.
"""

from __future__ import annotations

import math
import mmap
import operator
import shutil
import threading
import time
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor, fx

from ..core.method import Message, ServerMethod
from ..core.rates import Dial, rate_of, with_rate
from ..core.server import checked
from ..core.tree import far_from_overflow, finite, leaves, rebuild, unshared
from . import streaming_stores
from .pages import PAGE, has_own_pages, own_pages

BLOCKS = 1 << 15, 1 << 17, 1 << 19
"""Possible numbers of elements in a block. The second is the default, before `Kernel.warm` has measured them."""

LARGE = 8_000_000
"""Number of parameters from which blocks are faster than eager execution, which then needs new pages for each vector.
(Measured: equal at 2 to 4 million, three times as fast at 11 million, slower below a million.)"""


Program = Callable[[list[Tensor], list[Tensor]], list[Tensor]]
"""``program(inputs, vectors)`` writes the new vectors and returns the new scalars."""

ALIGNED = 64
"""Bytes of a cache line, which is at least as long as a register."""

_free: defaultdict[int, deque[mmap.mmap]] = defaultdict(lambda: deque(maxlen=4))  # about the number that a visit needs


def vector(size: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """An uninitialised vector ``[size]``.

    Its memory is recycled when its last tensor or view is garbage-collected, so that repeated visits cause no page
    faults. On Linux it has huge pages. (On a GPU, torch's own allocator recycles memory.)
    """
    length = size * dtype.itemsize
    if device.type != "cpu" or not has_own_pages(length):
        return torch.empty(size, dtype=dtype, device=device)
    free = _free[length]
    try:
        memory = free.pop()
    except IndexError:
        memory = own_pages(length)
    view = memoryview(memory)  # referred to only by the tensor's storage
    weakref.finalize(view, free.append, memory).atexit = False
    return torch.frombuffer(view, dtype=dtype)


class Result(NamedTuple):
    """What a handler has returned."""

    tree: Any
    new: list[Tensor]  # the tensors in it that are not arguments, each once
    place: list[int]  # the index of each of its tensors in the list of all arguments and all new tensors

    @classmethod
    def of(cls, inputs: list[Tensor], tree: Any) -> Self:
        """The result ``tree`` for arguments with the tensors ``inputs``."""
        index = {id(t): k for k, t in enumerate(inputs)}
        new: list[Tensor] = []
        for t in leaves(tree):
            if id(t) not in index:
                index[id(t)] = len(inputs) + len(new)
                new.append(t)
        return cls(tree, new, [index[id(t)] for t in leaves(tree)])

    def vectors(self, size: int, into: Sequence[Tensor]) -> list[Tensor]:
        """Vectors [size] for the new ones; the last are ``into``."""
        like = [t for t in self.new if t.dim()]
        return [*(vector(size, t.dtype, t.device) for t in like[: len(like) - len(into)]), *into]

    def answer(self, inputs: list[Tensor], vectors: list[Tensor], scalars: list[Tensor]) -> Any:
        """A tree like this one, put together from arguments, new vectors and new scalars."""
        v, s = iter(vectors), iter(scalars)
        known = inputs + [next(v) if t.dim() else next(s) for t in self.new]
        return rebuild(self.tree, [known[k] for k in self.place])


class Kernel:
    """A pure handler for arguments of one structure.

    It can run in three ways, which give the same results to rounding: `eager`, `blocked` and `fused`. Calls are `exact`
    until `warm` has found the fastest way.

    Arguments and results are trees of tensors, each 0-dim or of one length [d]. Results that are not arguments are new
    vectors (`vector`) or scalars. The last `sums` of these scalars are sums over elements.

    ``into`` are vectors for the last of the new vectors, in memory that begins at a multiple of `ALIGNED` bytes. A way
    that makes its own vectors ignores them.
    """

    def __init__(self, handler: Callable[..., Any], *args: Any, sums: int = 0) -> None:
        """``args`` have the structure, dtypes and device of later arguments, and any length."""
        self.handler, self.sums = handler, sums
        inputs = [t[:2].clone() if t.dim() else t.clone() for t in leaves(args)]  # all distinct
        self.args = rebuild(args, inputs)
        self.sample = Result.of(inputs, handler(*self.args))
        """The result for two elements. A compiled handler always returns this structure, and so cannot branch."""
        self.new = self.sample.new
        self.size = 0
        self.reads = 0
        """Vectors that a compiled call reads, without those that it returns unchanged."""
        self.way: Callable[..., Any] = self.exact
        self._fused: Program | None = None

    def __call__(self, *args: Any, into: Sequence[Tensor] = ()) -> Any:
        return self.way(*args, into=into)

    def eager(self, *args: Any, into: Sequence[Tensor] = ()) -> Any:
        """Call the handler itself."""
        return self.handler(*args)

    def blocked(self, *args: Any, block: int = BLOCKS[1], into: Sequence[Tensor] = ()) -> Any:
        """Call the handler block by block. As it is elementwise, the results equal those of `eager`.

        The handler may branch on a scalar, so the first block shows the structure of this result.
        """
        inputs = leaves(args)
        size = next((len(t) for t in inputs if t.dim()), 0)
        if size <= block:
            return self.eager(*args)
        rows = []
        for begin in range(0, size, block):
            part = slice(begin, begin + block)
            pieces = [t[part] if t.dim() else t for t in inputs]
            result = Result.of(pieces, self.handler(*rebuild(args, pieces)))
            if not begin:
                first, out = result, result.vectors(size, into)
            elif result.place != first.place:
                return self.eager(*args)  # the handler branches on the elements of a vector
            for whole, t in zip(out, [t for t in result.new if t.dim()], strict=True):
                whole[part].copy_(t)
            rows.append([t for t in result.new if not t.dim()])
        columns = list(zip(*rows, strict=True))
        alike = len(columns) - self.sums
        scalars = [column[0] if k < alike else reduce(operator.add, column) for k, column in enumerate(columns)]
        return first.answer(inputs, out, scalars)

    def exact(self, *args: Any, into: Sequence[Tensor] = ()) -> Any:
        """Use `eager`, or `blocked` for large vectors. The choice follows from the size, so that two runs have equal
        bits."""
        large = any(len(t) >= LARGE and t.is_cpu for t in leaves(args) if t.dim())
        return self.blocked(*args, into=into) if large else self.eager(*args)

    def fused(self, *args: Any, into: Sequence[Tensor] = ()) -> Any:
        """Run the compiled loop that `warm` has made for one length."""
        assert self._fused is not None, "call warm(size) first"
        return self._run(self._fused, *args, into=into)

    def warm(self, size: int, repeats: int = 3) -> dict[str, float]:
        """Compile for vectors [size], measure all ways, and use the fastest from now on. Return their best seconds.

        For large models `eager` is left out, because it needs a dozen vectors and is never the fastest. The arguments
        then share vectors, so that all ways read somewhat less than in a real call. Raises what the compiler raises;
        calls then use the fastest of the other ways.
        """
        like = leaves(self.args)
        large = size >= LARGE and any(t.is_cpu for t in like if t.dim())
        keys = [(t.dtype, t.device) if large else k for k, t in enumerate(like)]
        ones = {key: vector(size, t.dtype, t.device).fill_(1) for key, t in zip(keys, like, strict=True) if t.dim()}
        inputs = [ones[key] if t.dim() else t for key, t in zip(keys, like, strict=True)]
        args = rebuild(self.args, inputs)
        ways: dict[str, Callable[..., Any]] = {} if large else {"eager": self.eager}
        for block in BLOCKS:
            if block < size:
                ways[f"in blocks of {block}"] = partial(self.blocked, block=block)
        seconds = dict.fromkeys(ways, math.inf)
        fused: dict[str, Program] = {}
        try:
            for name, program in self._programs(size):
                self._run(program, *args)  # compiles
                fused[name], seconds[name] = program, math.inf
                ways[name] = partial(self._run, program)
        finally:
            for _ in range(repeats):
                for name in ways:
                    start = time.perf_counter()
                    ways[name](*args)
                    if self.new and self.new[0].is_cuda:
                        torch.cuda.synchronize()
                    seconds[name] = min(seconds[name], time.perf_counter() - start)
            fastest = min(seconds, key=lambda name: seconds[name])
            if fused:
                self._fused = fused[min(fused, key=lambda name: seconds[name])]
            self.way = self.fused if fastest in fused else ways[fastest]
        return seconds

    # parts

    def _run(self, program: Program, *args: Any, into: Sequence[Tensor] = ()) -> Any:
        inputs = leaves(args)
        size = next((len(t) for t in inputs if t.dim()), 0)
        if size != self.size:
            raise ValueError(f"a kernel for vectors of {self.size} numbers was given {size}: warm one up for these")
        out = self.sample.vectors(size, into)
        return self.sample.answer(inputs, out, program(inputs, out))

    def _made(self, inputs: list[Tensor], result: Any) -> list[Tensor]:
        """The new tensors in a result of the same structure as `sample`, in the order of `Result.new`."""
        made: dict[int, Tensor] = {}
        for k, t in zip(self.sample.place, leaves(result), strict=True):
            if k >= len(inputs):
                made.setdefault(k, t)
        return [made[k] for k in sorted(made)]

    def _programs(self, size: int) -> Iterator[tuple[str, Program]]:
        """Compiled forms of the handler, by name: with ordinary stores, and if supported with streaming stores."""
        from torch._subclasses import FakeTensorMode  # these take a second to import
        from torch.fx.experimental.proxy_tensor import make_fx

        like = leaves(self.args)
        if any(t.is_cpu for t in like) and not any(map(shutil.which, ("g++", "clang++", "c++"))):
            raise RuntimeError("no C++ compiler was found")
        with FakeTensorMode():
            fake = [torch.empty(size if t.dim() else (), dtype=t.dtype, device=t.device) for t in like]
            traced = make_fx(lambda *into: self._made(list(into), self.handler(*rebuild(self.args, list(into)))))(*fake)
        traced.graph.eliminate_dead_code()
        used = [bool(n.users) for n in traced.graph.nodes if n.op == "placeholder"]
        self.reads = sum(u and t.dim() for u, t in zip(used, like, strict=True))
        self.size = size
        yield "fused", _program(traced, torch.compile)
        aligned = [t for t in self.new if t.dim() and t.is_cpu and t.dtype is torch.float32 and 4 * size >= PAGE]
        if aligned and streaming_stores.known():
            yield "fused, past the cache", _program(traced, streaming_stores.past_cache)


def _program(traced: fx.GraphModule, compiler: Callable[..., Any]) -> Program:
    """A program that first computes what depends on scalars only, and then runs one compiled loop over the vectors.

    The first part runs once and in double precision. Inside the loop it would be computed for each element.
    """
    *nodes, end = traced.graph.nodes
    new: list[fx.Node] = list(end.args[0])
    is_scalar = {n: isinstance(n.meta.get("val"), Tensor) and not n.meta["val"].dim() for n in nodes}
    from_scalars: set[fx.Node] = set()
    for n in nodes:
        if is_scalar[n] and all(m in from_scalars for m in n.all_input_nodes):
            from_scalars.add(n)
    crossing = [
        n for n in nodes if n in from_scalars and any(user not in from_scalars and user is not end for user in n.users)
    ]
    vectors = [n for n in new if not is_scalar[n]]
    early, late = ([n for n in new if is_scalar[n] and (n in from_scalars) == so] for so in (True, False))

    first, second = fx.Graph(), fx.Graph()
    head: dict[fx.Node, fx.Node] = {}
    for n in nodes:
        if n in from_scalars:
            head[n] = first.node_copy(n, head.__getitem__)
    first.output(tuple(head[n] for n in early + crossing))
    body: dict[fx.Node, fx.Node] = {}
    for k, n in enumerate([n for n in nodes if n.op == "placeholder" and n not in from_scalars] + crossing):
        body[n] = second.placeholder(f"in{k}")
    out = [second.placeholder(f"out{k}") for k in range(len(vectors))]
    for n in nodes:
        if n not in from_scalars and n not in body:
            body[n] = second.node_copy(n, body.__getitem__)
    for buffer, n in zip(out, vectors, strict=True):
        second.call_function(torch.ops.aten.copy_.default, (buffer, body[n]))
    second.output(tuple(body[n] for n in late))

    scalars = fx.GraphModule(traced, first)
    # compute shared values once, so that sums are added up in the loop that stores their terms
    options = {"realize_reads_threshold": 1}
    loop = compiler(fx.GraphModule(traced, second), fullgraph=True, dynamic=False, options=options)
    order = [(early + late).index(n) for n in new if is_scalar[n]]

    def run(inputs: list[Tensor], buffers: list[Tensor]) -> list[Tensor]:
        results = scalars(*[t for t in inputs if not t.dim()])
        early_results, crossing = results[: len(early)], results[len(early) :]
        # separate tensor objects: torch would compile again for every combination of equal arguments
        sums = loop(*[t.detach() for t in inputs if t.dim()], *(t.detach() for t in crossing), *buffers)
        every = [*early_results, *sums]
        return [every[k] for k in order]

    return run


_kernels: dict[Any, Kernel] = {}
_lock = threading.Lock()


def kernel(handler: Callable[..., Any], *args: Any, size: int = 0, sums: int = 0) -> Kernel:
    """The kernel of a method's handler for arguments like ``args`` and vectors [size]. A process has one for each
    method (compared by value), handler, structure, size, dtype and device."""
    parts = [(t.dim(), t.dtype, t.device) for t in leaves(args)]
    key = (
        getattr(handler, "__self__", None),
        getattr(handler, "__func__", handler),
        repr(rebuild(args, parts)),
        size,
        sums,
    )
    with _lock:
        if key not in _kernels:
            _kernels[key] = Kernel(handler, *args, sums=sums)
        return _kernels[key]


@dataclass(frozen=True)
class CheckedServe:
    """A method's ``serve`` together with its checks, to be compiled into one pass."""

    method: ServerMethod

    def __call__(self, s: Any, own: Any, msg: Message, *sums: Tensor) -> tuple[Any, Any, Message, Tensor]:
        """The results of ``serve``, with a reply in memory of its own, and a sum that is finite only if all numbers in
        the message, the states and the reply are finite."""
        old = leaves((s, own))
        s, own, reply = self.method.serve(s, own, msg, *sums)
        seen = [*old, *leaves((s, own, msg))]
        numbers = {id(t): t for t in leaves((msg, s, own, reply)) if t.is_floating_point()}
        passed = {id(t) for t in old}
        new = [t for i, t in numbers.items() if i not in passed]
        vectors = [t for t in new if t.dim()]
        total = reduce(lambda total, t: torch.addcmul(total, t, t), vectors[1:], vectors[0] * vectors[0])
        squares = total.sum(dtype=torch.promote_types(total.dtype, torch.float32))
        squares = reduce(operator.add, [t * t for t in new if not t.dim()], squares)
        parts = []
        for t in leaves(reply):
            parts.append(t.clone() if any(t is other for other in seen) else t)
            seen.append(t)
        return s, own, rebuild(reply, parts), squares


def _sums(method: ServerMethod) -> Callable[..., Any]:
    return method.sums


@dataclass(frozen=True)
class Rated:
    """A handler that gets the learning rate as its first argument, 0-dim. Otherwise a compiled handler would keep the
    value that the `Dial` had at compilation."""

    method: ServerMethod
    handler: Callable[[ServerMethod], Callable[..., Any]]
    """Returns the handler of a method."""

    def __call__(self, lr: Tensor, *args: Any) -> Any:
        return self.handler(with_rate(self.method, Dial(lr)))(*args)


class Visits:
    """The visits of a `ServerMethod` for models of one size: ``serve``, and the sums that it needs, as kernels."""

    def __init__(self, method: ServerMethod, x: Tensor) -> None:
        """For models like ``x`` [d]."""
        self.size = len(x)
        small = torch.ones(2, dtype=x.dtype, device=x.device)
        s, own, reply = method.admit(method.init_server(small))
        msg = method.push(method.local(method.init(reply), small))
        lr = rate_of(method)
        self.dial = lr if isinstance(lr, Dial) else None
        first = *self._rate(), s, own, msg
        sums = method.sums(s, own, msg)
        rated: Callable[[Any], Any] = (lambda h: h(method)) if self.dial is None else (lambda h: Rated(method, h))
        self.sums = kernel(rated(_sums), *first, size=self.size, sums=len(sums)) if sums else None
        self.serve = kernel(method.serve, s, own, msg, *sums, size=self.size)
        self.visit = kernel(rated(CheckedServe), *first, *sums, size=self.size, sums=1)
        self.tuned = False

    def _rate(self) -> tuple[Tensor, ...]:
        """The rate as the first argument of compiled handlers; no argument if it is not a `Dial`."""
        return () if self.dial is None else (torch.as_tensor(self.dial.value, dtype=torch.float64),)

    def __call__(self, s: Any, own: Any, msg: Message, into: Sequence[Tensor] = ()) -> tuple[Any, Any, Message, Tensor]:
        """The results of `CheckedServe`, in the fastest way. ``into`` are vectors for the reply."""
        new: tuple[Any, Any, Message, Tensor]
        first = *self._rate(), s, own, msg
        new = self.visit(*first, *(self.sums(*first) if self.sums else ()), into=into)
        return new

    def exact(self, s: Any, own: Any, msg: Message) -> tuple[Any, Any, Message]:
        """The results of ``serve`` with the same bits each time, whatever has been compiled or measured."""
        call = Kernel.exact if self.size >= LARGE else Kernel.eager  # the same choice, without a look at each tensor
        sums = call(self.sums, *self._rate(), s, own, msg) if self.sums else ()
        new: tuple[Any, Any, Message] = call(self.serve, s, own, msg, *sums)
        return new

    def transaction(self, s: Any, own: Any, msg: Message, into: Sequence[Tensor] = ()) -> tuple[Any, Any, Message]:
        """The results of ``serve``. Raises `NotFinite` if a number is not finite.

        The states do not refer to the memory of ``msg``, so that its buffer can be used again. After `tune` the fastest
        way is used; ``into`` are vectors for the reply.
        """
        if self.tuned:
            *new, squares = self(s, own, msg, into)
            known_finite = float(squares) < math.inf
        else:
            new = [*self.exact(s, own, msg)]
            known_finite = far_from_overflow(msg) and finite(new[2])
        s, own, reply = checked(msg, (new[0], new[1], new[2]), known_finite)
        s, own = unshared((s, own), msg)
        return s, own, reply

    def tune(self) -> dict[str, float]:
        """Compile `CheckedServe` and find the fastest way. Return the best seconds of each. Compiler errors are
        raised."""
        try:
            seconds = self.visit.warm(self.size)
            extra = self.sums.warm(self.size) if self.sums else {}
        finally:
            self.tuned = True  # with or without a compiler
        return {way: s + extra.get(way, min(extra.values(), default=0.0)) for way, s in seconds.items()}
