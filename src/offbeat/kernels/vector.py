"""`Vector`: a lazy tensor [d] that consists of blocks, and is computed only when it is needed, one block at a time.

A handler cannot tell a vector from an ordinary tensor. Its elementwise operations, slices and concatenations are only
recorded, and take no memory. The engine then computes all results together, block by block (`evaluate`). It runs the
same operations that the handler called, compiled if the vector is large. Sums are taken block by block. For any other
operation, a vector is first copied into an ordinary tensor.
"""

import math
import operator
import weakref
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial, reduce
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from ..core.server import made
from ..core.tree import leaves, rebuild
from . import blocks as b
from . import bounds, devices, pages
from .batch import BlockRow, each_row, peek
from .blocks import CPU, Block, Formula, KernelCall, Operation, Span, is_constant
from .bounds import Bounds
from .compiler import codec_kernels, compiler
from .devices import DeviceTensor, Lender, Uploads
from .fusion import COMPARISONS, TYPES, VECTOR, step_of

aten: Any = torch.ops.aten
MAX_DEPTH = 100
"""A vector is computed at once if it has more recorded operations in a row, because each costs stack frames."""


class Vector(Tensor):
    """A tensor [size] in blocks. Its device is the CPU, even if it borrows the memory of tensors on another device.

    ``source`` is the list of its blocks, each of `BLOCK` elements except the last, or a function that returns them.
    """

    source: list[Block] | Callable[[], list[Block]]
    depth: int
    """The length of the longest chain of recorded operations behind a block; 0: all blocks are stored."""
    is_deferred: bool
    """Whether `background` is computing it, so that `evaluate` need not."""
    chunks: list[Block]
    """If this is an encoded vector that is not computed yet: the bytes of each chunk, from which its blocks are
    gathered."""
    decoded_limit = math.inf
    """If this is an encoded vector: an upper bound on the magnitudes that decoding it gives."""
    _bounds: Bounds | None
    _spans: list[Span] | None  # of a slice or a concatenation, until its blocks are needed
    _whole: tuple[weakref.ref[Vector], int] | None  # of a slice: the vector that it is a view of, and its start there
    _memory: Tensor | None  # an ordinary tensor that has replaced the blocks, so that it can be viewed and changed

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    def __new__(
        cls,
        source: list[Block] | Callable[[], list[Block]],
        size: int,
        dtype: torch.dtype,
        depth: int = 1,
        bounds: Bounds | None = None,
    ) -> Vector:
        self: Vector = Tensor._make_wrapper_subclass(cls, (size,), dtype=dtype, device=CPU)
        self.rebind(source, depth, bounds)
        return self

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        pass

    @classmethod
    def of(cls, t: Tensor) -> Vector:
        """``t`` [d] as a vector, without a copy. ``t`` must not be changed afterwards."""
        if isinstance(t, Vector):
            return t
        if not t.is_cpu:
            return cls(DeviceTensor(t.detach()), len(t), t.dtype)
        return cls.stored(torch.split(t.detach(), b.BLOCK) if len(t) else (), t.dtype)

    @classmethod
    def stored(cls, parts: Iterable[Tensor], dtype: torch.dtype) -> Vector:
        """The vector whose blocks have the numbers ``parts``."""
        blocks = [Block(part, len(part)) for part in parts]
        return cls(blocks, sum(block.size for block in blocks), dtype, depth=0)

    @classmethod
    def full(cls, size: int, value: float, dtype: torch.dtype) -> Vector:
        """A vector of equal numbers, which takes no memory."""
        number, (whole, rest) = torch.full((1,), value, dtype=dtype, device=CPU), divmod(size, b.BLOCK)
        blocks = [Block(number.expand(b.BLOCK), b.BLOCK)] * whole
        if rest:
            blocks.append(Block(number.expand(rest), rest))
        return cls(blocks, size, dtype, 0, bounds.around([value], dtype))

    @classmethod
    def of_spans(cls, spans: list[Span], dtype: torch.dtype, depth: int, known: Bounds | None = None) -> Vector:
        """The vector with the numbers of ``spans``."""
        vector = cls(lambda: b.regrid(spans, dtype), sum(stop - start for _, start, stop in spans), dtype, depth, known)
        vector._spans = spans
        return vector

    @classmethod
    def _of_parts(cls, spans: list[Span], sources: Sequence[Vector]) -> Vector:
        dtype, depth = sources[0].dtype, max(v.depth for v in sources)
        return cls.of_spans(spans, dtype, depth + 1, bounds.joined([v.bounds for v in sources], dtype))

    @property
    def spans(self) -> list[Span]:
        """Where the numbers of the vector's present value are, without new blocks for a slice or a concatenation."""
        unaligned = self._spans if self._viewed() is None else None
        return unaligned or [(block, 0, block.size) for block in self.chunks or self.blocks]

    @property
    def blocks(self) -> list[Block]:
        """The blocks of the vector's present value."""
        if (memory := self._viewed()) is not None:
            return _copy_of(memory).blocks
        if callable(source := self.source):
            source = self.source = source()
            self._spans = None
        return source

    @property
    def bounds(self) -> Bounds | None:
        """The bounds of its numbers, if they are known without computing the vector."""
        return self._bounds if self._viewed() is None else None

    def set_bounds(self, bounds: Bounds | None) -> None:
        """Record the `bounds` that the caller has found by computing the vector."""
        self._bounds = bounds

    def rebind(
        self, source: list[Block] | Callable[[], list[Block]], depth: int = 1, bounds: Bounds | None = None
    ) -> None:
        """Replace the blocks by others."""
        self.source, self.depth, self._bounds = source, depth, bounds
        self._spans = self._whole = self._memory = None
        self.chunks, self.is_deferred = [], False

    def alias(self) -> Vector:
        """Another vector with the same blocks."""
        return Vector(list(self.blocks), len(self), self.dtype, self.depth, self.bounds)

    # Views are made here, because those of torch would keep all blocks of their base alive.

    def __getitem__(self, index: Any) -> Tensor:
        if isinstance(index, int) and -len(self) <= index < len(self) and self._viewed() is None:
            k, offset = divmod(index % len(self), b.BLOCK)
            return peek(self.blocks[k])[offset].clone()
        if not isinstance(index, slice) or index.step not in (None, 1) or self._viewed() is not None:
            return super().__getitem__(index)
        start, stop, _ = index.indices(len(self))
        blocks, size = self.blocks, b.BLOCK
        within = range(start // size, -(-stop // size)) if start < stop else ()
        spans = [(blocks[k], max(start - k * size, 0), min(stop - k * size, blocks[k].size)) for k in within]
        part = Vector._of_parts(spans, [self])
        whole, offset = self._whole if self._whole and self._whole[0]() is not None else (weakref.ref(self), 0)
        part._whole = whole, offset + start
        return part

    def split(self, split_size: Any, dim: int = 0) -> Any:
        size = len(self)
        edges = [*range(0, size, split_size), size] if isinstance(split_size, int) else [0, *accumulate(split_size)]
        if edges[-1] != size or not size:
            return super().split(split_size, dim)  # type: ignore[no-untyped-call]
        return tuple(self[start:stop] for start, stop in pairwise(edges))

    def detach(self) -> Tensor:
        return self

    def tolist(self) -> list[Any]:
        return dense(self).tolist()

    def __repr__(self, **options: Any) -> str:  # type: ignore[override]
        return f"<vector of {len(self):,} numbers of {self.dtype}>"

    def __reduce_ex__(self, protocol: Any) -> Any:
        return dense(self).__reduce_ex__(protocol)  # type: ignore[no-untyped-call]

    def _viewed(self) -> Tensor | None:
        """The ordinary tensor that has replaced the blocks of this vector, or of the one that it is a view of."""
        whole = self._whole and self._whole[0]()
        if self._memory is None and whole is not None and self._whole and whole._memory is not None:
            self._memory = whole._memory[self._whole[1] : self._whole[1] + len(self)]
        return self._memory

    def _pin(self) -> Tensor:
        """Replace the blocks by an ordinary tensor, and return it."""
        whole = self._whole and self._whole[0]()
        if whole is not None and self._viewed() is None:
            whole._pin()
        if (memory := self._viewed()) is None:
            memory = self._memory = dense(self)
            self.source, self.depth, self.chunks = [], 1, []
        return memory

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        kwargs, schema = kwargs or {}, func._schema
        by_blocks = _BY_BLOCKS.get(func) or (_elementwise if torch.Tag.pointwise in func.tags else None)
        if by_blocks is not None and (result := by_blocks(func, *args, **kwargs)) is not NotImplemented:
            return result
        values = {argument.name: value for argument, value in zip(schema.arguments, args, strict=False)} | kwargs
        for argument in schema.arguments:
            if argument.alias_info is not None:  # the operation changes it, or returns a view of it
                tree_map_only(Vector, Vector._pin, values.get(argument.name))
        ordinary = tree_map_only(Vector, lambda v: dense(v) if v._viewed() is None else v._viewed(), (args, kwargs))
        return func(*ordinary[0], **ordinary[1])


# what an engine does with vectors


def is_large(size: int) -> bool:
    """Whether vectors of ``size`` elements are to be kept in blocks."""
    return size > b.LARGE


def load_dispatch() -> None:
    """Let torch import now what it otherwise imports at the first operation on a `Vector`, which takes a second."""
    x = Vector.of(torch.zeros(1))
    torch.dot(x, x)


def kernels_for(x: Vector) -> dict[str, int] | None:
    """The `codec_kernels`, if they fit ``x`` and are worth loading for it."""
    return codec_kernels() if x.dtype is torch.float32 and is_large(len(x)) else None


def vectors(tree: Any) -> list[Vector]:
    """The tensors of a tree that are in blocks."""
    return [t for t in leaves(tree) if isinstance(t, Vector)]


def in_blocks(tree: Any) -> Any:
    """``tree`` with its large vectors in blocks, without a copy."""
    return rebuild(tree, [Vector.of(t) if t.dim() == 1 and is_large(len(t)) else t for t in leaves(tree)])


def dense(t: Tensor, device: torch.device = CPU) -> Tensor:
    """``t`` as an ordinary tensor on ``device``. A vector is computed into new memory, and stays as it is."""
    if not isinstance(t, Vector):
        return t.to(device)
    out: Tensor = _copy(aten.copy_.default, torch.empty(len(t), dtype=t.dtype, device=device), t)
    return out


def lender(x: Tensor) -> Lender | None:
    """The source of ``x`` if its numbers are on an accelerator and nothing has asked for its blocks; else None."""
    source = x.source if isinstance(x, Vector) else None
    return source if isinstance(source, Lender) and source.device != CPU else None


def pieces(x: Vector, device: torch.device) -> Iterator[Tensor]:
    """The numbers of ``x`` in each of its `devices.ranges`, on the accelerator ``device``. They must not be changed."""
    for start, stop in devices.ranges(len(x)):
        if (source := lender(x)) is not None:
            yield devices.gathered(source.parts(start, stop), x.dtype, device)
        else:
            yield dense(x[start:stop], device)


def evaluate(tree: Any) -> None:
    """Compute and store the vectors of a tree, so that they no longer refer to their inputs."""
    for _ in evaluating(tree):
        pass


def evaluating(
    tree: Any, also: Callable[[int], BlockRow] = lambda k: BlockRow(), count: int = 0
) -> Iterator[Tensor | None]:
    """Like `evaluate`, as an iterator whose step k stores block k of all vectors.

    Each of the first ``count`` steps computes the row ``also(k)`` in the same pass, and yields the numbers of its
    wanted block if it has one.
    """
    due = [vector for vector in vectors(tree) if vector.depth and not vector.is_deferred]
    for vector in due:
        if (memory := vector._viewed()) is not None:
            vector.rebind(Vector.of(memory).blocks)
    return _evaluating([(vector, vector.blocks) for vector in due], [_rows(vector) for vector in due], also, count)


def _evaluating(
    due: list[tuple[Vector, list[Block]]], columns: list[list[list[Block]]], also: Callable[[int], BlockRow], count: int
) -> Iterator[Tensor | None]:
    def row(k: int) -> BlockRow:
        more, blocks = also(k) if k < count else BlockRow(), list[Block]()
        for rows in columns:
            if k < len(rows):
                blocks += rows[k]
                rows[k] = []
        return BlockRow([*blocks, *more.stored], more.wanted)

    yield from each_row(row, max([count, *map(len, columns)]), lambda values=None: values)
    for vector, blocks in due:
        vector.rebind(blocks, 0, vector.bounds)


def _rows(vector: Vector) -> list[list[Block]]:
    """The blocks of ``vector`` to store in each step. Those of an encoded one keep pace with the chunks it encodes."""
    if not vector.chunks:
        return [[block] for block in vector.blocks]
    rows, ends = [[chunk] for chunk in vector.chunks], list(accumulate(chunk.size for chunk in vector.chunks))
    for block, end in zip(vector.blocks, accumulate(block.size for block in vector.blocks), strict=True):
        rows[bisect_left(ends, end)].append(block)
    return rows


def in_one_pass[T](function: Callable[..., T], *args: Any) -> T:
    """Call a pure ``function`` on trees of ordinary tensors, and return such a tree.

    Its large results are computed together, block by block, so that its intermediate vectors take no memory.
    """
    lazy = in_blocks(args)
    result = function(*lazy)
    new = vectors(made(result, [v for v in vectors(lazy) if v._viewed() is None]))  # or changed in place
    ordinary = dict(zip(map(id, leaves(lazy)), leaves(args), strict=True))
    ordinary |= {id(vector): pages.recycled(len(vector), vector.dtype) for vector in new}
    for k, row in enumerate(peeked(lambda *values: values, *new)):
        reached = (vector for vector in new if k * b.BLOCK < len(vector))
        for vector, values in zip(reached, row, strict=True):
            ordinary[id(vector)][k * b.BLOCK : (k + 1) * b.BLOCK].copy_(values)
    computed: T = rebuild(result, [ordinary.get(id(t), t) for t in leaves(result)])
    return computed


def peeked[T](work: Callable[..., T], *parts: Vector) -> Iterator[T]:
    """For each k, yield ``work`` of the numbers of block k of all ``parts`` that have one. No block is stored."""
    return _peeked(work, [part.blocks for part in parts])


def _peeked[T](work: Callable[..., T], columns: list[list[Block]]) -> Iterator[T]:
    count = max(map(len, columns), default=0)
    return each_row(lambda k: BlockRow(wanted=[blocks[k] for blocks in columns if k < len(blocks)]), count, work)


def measure(parts: Sequence[Vector]) -> bool:
    """Whether all numbers of ``parts`` are finite. It computes them without storing them, and sets `Vector.bounds`."""
    parts = [part for part in parts if len(part) and part.is_floating_point()]
    columns = [[Block(Formula(_extremes(part, block), (block,)), 2) for block in part.blocks] for part in parts]
    extremes: list[list[float]] = [[] for _ in parts]
    for k, row in enumerate(_peeked(lambda *ends: [t.tolist() for t in ends], columns)):
        reached = (found for blocks, found in zip(columns, extremes, strict=True) if k < len(blocks))
        for found, ends in zip(reached, row, strict=True):
            found += ends
    for part, found in zip(parts, extremes, strict=True):
        part.set_bounds(bounds.around(found, part.dtype))
    return all(math.isfinite(number) for found in extremes for number in found)


def _extremes(x: Vector, block: Block) -> KernelCall | Callable[[Tensor], Tensor]:
    """What computes the least and the greatest number [2] in a ``block`` of ``x``."""
    if kernels := kernels_for(x):
        return KernelCall(kernels["extremes"], 0, (block.size,), x.dtype)
    return lambda values: torch.stack(torch.aminmax(values))


def sample(t: Tensor, count: int) -> Tensor:
    """A fixed sample of about ``count`` evenly spread elements of ``t`` [d], or all if it has no more than that."""
    if len(t) <= count:
        return dense(t)
    blocks = Vector.of(t).blocks
    chosen = blocks[:: math.ceil(len(blocks) / 16)]  # each has to be computed as a whole
    stride = math.ceil(sum(block.size for block in chosen) / count)
    return torch.cat([peek(block)[::stride].clone() for block in chosen])


# operations by blocks; each returns NotImplemented for arguments that it does not handle

_functions: dict[Any, tuple[Any, bool]] = {}  # for each operation: what to call, and whether that accepts ``out``


def _elementwise(func: Any, *args: Any, **kwargs: Any) -> Any:
    operands = [arg for arg in args if isinstance(arg, Tensor) and arg.dim()]
    if func._schema.is_mutable or len(func._schema.returns) != 1:
        return NotImplemented
    if not _alike(operands) or any(isinstance(value, Tensor) for value in kwargs.values()):
        return NotImplemented
    scalars = [_scalar(arg) for arg in args]
    nothing = [
        torch.empty(0, dtype=arg.dtype, device=CPU) if scalar is VECTOR else scalar
        for arg, scalar in zip(args, scalars, strict=True)
    ]
    like = func(*nothing, **kwargs)
    if func not in _functions:
        try:
            function = getattr(torch, func.overloadpacket.__name__)
            function(*nothing, **kwargs, out=like)
            _functions[func] = function, True
        except AttributeError, TypeError:
            _functions[func] = func, False
    function, has_out = _functions[func]
    name, operation = func.overloadpacket.__name__, Operation(function, scalars, kwargs, like.dtype, has_out)
    common = torch.result_type(*nothing[:2]) if name in COMPARISONS else like.dtype
    _compile(operation, name, scalars, common, operands)
    return _recorded(operation, operands, bounds.of_result(name, [_known(arg) for arg in args], kwargs, like.dtype))


def _compile(operation: Operation, name: str, args: list[Any], common: torch.dtype, operands: Sequence[Tensor]) -> None:
    """Give ``operation`` its `Operation.step`, if it has one and its ``operands`` are worth a compiler."""
    if is_large(len(operands[0])) and all(t.dtype in TYPES for t in operands):
        found = step_of(name, args, operation.kwargs, common, operation.dtype)
        if found is not None and compiler() is not None:
            operation.step, operation.scalars = found


def _known(arg: Any) -> Any:
    """An argument as `bounds.of_result` takes it."""
    if isinstance(arg, Tensor) and arg.dim():
        return arg.bounds if isinstance(arg, Vector) else None
    return arg


def _scalar(arg: Any) -> Any:
    """An argument as an `Operation` keeps it. A tensor is copied, because the handler may still change it."""
    if not isinstance(arg, Tensor):
        return arg
    return VECTOR if arg.dim() else arg.to(CPU, copy=True)


def _recorded(operation: Operation, operands: Sequence[Tensor], known: Bounds | None) -> Vector:
    inputs = [_operand(t) for t in operands]
    blocks = [Block(Formula(operation, row), row[0].size) for row in zip(*(v.blocks for v in inputs), strict=True)]
    vector = Vector(blocks, len(inputs[0]), operation.dtype, 1 + max(v.depth for v in inputs), known)
    operation.result = weakref.ref(vector)
    if vector.depth > MAX_DEPTH:
        evaluate(vector)
    return vector


def _alike(operands: Sequence[Tensor]) -> bool:
    return all(t.dim() == 1 and len(t) == len(operands[0]) for t in operands)


def _operand(t: Tensor) -> Vector:
    return t if isinstance(t, Vector) else _copy_of(t)


def _copy_of(t: Tensor) -> Vector:
    """A vector with the present numbers of an ordinary tensor, which its owner may still change."""
    if not len(t) or is_constant(t):
        return Vector.full(len(t), t[0].item() if len(t) else 0, t.dtype)
    return Vector.stored(map(b.copied, torch.split(t.detach(), b.BLOCK)), t.dtype)


def _to(func: Any, vector: Vector, dtype: Any = None, device: Any = None, **options: Any) -> Any:
    dtype = dtype or vector.dtype
    if device not in (None, CPU):
        return dense(_to(func, vector, dtype), device)
    if dtype == vector.dtype:
        return vector.alias()
    cast = Operation(_cast, (VECTOR, dtype), {}, dtype, True)
    _compile(cast, "cast", [VECTOR], dtype, [vector])
    return _recorded(cast, [vector], bounds.joined([vector.bounds], dtype) if dtype.is_floating_point else None)


def _cast(values: Tensor, dtype: torch.dtype, out: Tensor | None = None) -> Tensor:
    return values.to(dtype) if out is None else out.copy_(values)


def _filled(func: Any, vector: Vector, *value: float, dtype: Any = None, device: Any = None, **options: Any) -> Any:
    number = value[0] if value else int(func is aten.ones_like.default)
    filled = Vector.full(len(vector), number, dtype or vector.dtype)
    return filled if device in (None, CPU) else dense(filled, device)


def _new(func: Any, vector: Vector, *args: Any, **options: Any) -> Any:
    return func(torch.empty(0, dtype=vector.dtype, device=CPU), *args, **options)


def _cat(func: Any, parts: Sequence[Tensor], dim: int = 0) -> Any:
    if any(part.dim() != 1 or part.dtype != parts[0].dtype for part in parts):
        return NotImplemented
    inputs = [_operand(part) for part in parts]
    return Vector._of_parts([span for part in inputs for span in part.spans], inputs)


def _copy(func: Any, target: Tensor, source: Tensor, non_blocking: bool = False) -> Any:
    if isinstance(target, Vector) or not isinstance(source, Vector) or target.shape != source.shape:
        return NotImplemented
    if target.is_cpu:
        for k, values in enumerate(peeked(Tensor.detach, source)):
            target[k * b.BLOCK : (k + 1) * b.BLOCK].copy_(values)
    elif (there := lender(source)) is not None:
        for part, own in b.beside(there.parts(0, len(source)), target):
            own.copy_(part)
    else:
        uploads = Uploads(lambda start, stop: [target[start:stop]], len(target), target.dtype, target.device)
        for k, values in enumerate(peeked(Tensor.detach, source)):
            uploads.put(k * b.BLOCK, values)
        uploads.send()
    return target


def _equal(func: Any, first: Tensor, second: Tensor) -> Any:
    if first.shape != second.shape:
        return False
    for ours, theirs in zip(Vector.of(first).blocks, Vector.of(second).blocks, strict=True):
        if not ours.same(theirs) and not torch.equal(peek(ours), peek(theirs)):
            return False
    return True


def _reduction(combine: Callable[[Tensor, Tensor], Tensor]) -> Callable[..., Any]:
    """An operation on all elements, whose results for two blocks can be ``combine``d."""

    def by_blocks(func: Any, *operands: Tensor, **options: Any) -> Any:
        if not _alike(operands) or not len(operands[0]):
            return NotImplemented
        x = Vector.of(operands[0])

        def of_piece(piece: Tensor) -> Any:
            return func(*[piece] * len(operands), **options)

        if (source := lender(x)) is not None and all(t is operands[0] for t in operands):  # waits for the device once
            return reduce(combine, map(of_piece, pieces(x, source.device))).cpu()
        return reduce(combine, peeked(partial(func, **options), *map(Vector.of, operands)))

    return by_blocks


def _mean(func: Any, vector: Vector, **options: Any) -> Any:
    return vector.sum(**options) / len(vector) if len(vector) > b.BLOCK else NotImplemented


_BY_BLOCKS: dict[Any, Callable[..., Any]] = {
    aten._to_copy.default: _to,
    aten.clone.default: _to,
    aten.cat.default: _cat,
    aten.copy_.default: _copy,
    aten.equal.default: _equal,
    aten.mean.default: _mean,
    aten.sum.default: _reduction(operator.add),
    aten.dot.default: _reduction(operator.add),
    aten.all.default: _reduction(operator.and_),
    aten.any.default: _reduction(operator.or_),
    aten.max.default: _reduction(torch.maximum),
    aten.min.default: _reduction(torch.minimum),
    **dict.fromkeys([aten.zeros_like.default, aten.ones_like.default, aten.full_like.default], _filled),
    **dict.fromkeys([aten.new_zeros.default, aten.new_ones.default, aten.new_full.default], _new),
}
