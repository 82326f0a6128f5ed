"""`Home`: presents tensors that belong to a script, such as its parameters, as one `Vector`, without copying them.

The script may change its tensors, but a vector must not change. So the vector only borrows their memory: this is a
`Loan`. Before the tensors change, the loan is *recalled*, which copies those of its blocks that are still referenced.
Usually there are none. The exception is the *resident* vector, which is an alias of the tensors and changes with them.
"""

import weakref
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, partial, reduce
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor

from . import blocks as b
from . import pages
from .batch import ROWS, BlockRow
from .blocks import CPU, Block, Formula, Operation
from .compiler import Compiler, compiler, is_loaded
from .cores import together
from .devices import Downloads, Fence, Lender, Uploads, ranges
from .fusion import TYPES, Loop, Step
from .vector import Vector, evaluate, evaluating, lender, pieces


class Direct:
    """A fast path of `Home` for contiguous tensors in main memory: it copies and adds by compiled calls, on idle cores.

    The script waits for both in each round. With torch, the Python around each block would take as long as the copy.
    The ``tensors`` have the given ``dtype``, and begin at the elements ``starts`` of the vector.
    """

    def __init__(self, tensors: Sequence[Tensor], starts: Sequence[int], dtype: torch.dtype, loaded: Compiler) -> None:
        self._tensors, self._addresses = tensors, [t.data_ptr() for t in tensors]
        self._starts, self._dtype, self._compiler = starts, dtype, loaded

    @classmethod
    def of(cls, tensors: Sequence[Tensor], starts: Sequence[int], dtype: torch.dtype) -> Direct | None:
        """None unless the compiler is loaded, and all ``tensors`` are plain numbers of ``dtype`` in main memory."""
        loaded = compiler() if is_loaded() and dtype in TYPES else None
        sizes = (stop - start for start, stop in pairwise(starts))
        fits = (
            type(t) is Tensor and t.is_cpu and t.dtype is dtype and t.is_contiguous() and t.numel() == size
            for t, size in zip(tensors, sizes, strict=True)
        )
        return cls(tensors, starts, dtype, loaded) if loaded is not None and all(fits) else None

    def copy_out(self, indices: Sequence[int]) -> list[Tensor]:
        """Copies of the blocks with these ``indices``."""
        copies = [pages.empty(min(b.BLOCK, self._starts[-1] - k * b.BLOCK), self._dtype) for k in indices]
        width, copy = self._dtype.itemsize, self._compiler.stream
        self._run(indices, copies, lambda own, other, count: (copy, 3, own, other, count * width))
        return copies

    def add(self, changes: Sequence[Tensor]) -> None:
        """Add to each block its contiguous tensor of ``changes``."""
        step = Step("add", ("vector", "vector"), (), TYPES[self._dtype], TYPES[self._dtype])
        add = self._compiler.address(Loop(((self._dtype, False),) * 2, ((step, (0, 1)),), (2,)))
        self._run(range(len(changes)), changes, lambda own, other, count: (add, 4, count, own, other, own))
        torch.autograd.graph.increment_version(self._tensors)

    def _run(
        self, indices: Sequence[int], others: Sequence[Tensor], call: Callable[[int, int, int], tuple[int, ...]]
    ) -> None:
        """Make one kernel call for each contiguous run of numbers in the blocks with these ``indices``.

        ``call`` returns the call's words, given the run's address, the matching address in ``others``, and the run's
        length.
        """

        def of_batch(number: int) -> None:
            rows = zip(indices[number * ROWS :][:ROWS], others[number * ROWS :], strict=False)
            self._compiler.run([word for k, other in rows for run in self._runs(k, other) for word in call(*run)])

        for _ in together(of_batch, -(-len(indices) // ROWS)):
            pass

    def _runs(self, index: int, other: Tensor) -> Iterator[tuple[int, int, int]]:
        starts, width, first = self._starts, self._dtype.itemsize, index * b.BLOCK
        start, stop, k = first, first + other.numel(), bisect_right(starts, first) - 1
        while start < stop:
            end = min(stop, starts[k + 1])
            yield (
                self._addresses[k] + (start - starts[k]) * width,
                other.data_ptr() + (start - first) * width,
                end - start,
            )
            start, k = end, k + 1


class LentBlock(Block):
    """A block that borrows its numbers from a `Home`. It reads the home's tensors on every access, until it is
    stored."""

    __slots__ = ("home", "index")
    borrows = True

    def __init__(self, home: Home, index: int) -> None:
        super().__init__(Formula(partial(home.read, index), ()), min(b.BLOCK, home.size - index * b.BLOCK))
        self.home, self.index = home, index

    def is_at(self, home: Home, index: int) -> bool:
        """Whether this block is still an uncopied view of block ``index`` of ``home``."""
        return self.home is home and self.index == index and isinstance(self.content, Formula)


class Loan(Lender):
    """One vector's use of a home's memory. Its blocks are created on first use, so an unused loan costs nothing."""

    def __init__(self, home: Home, vector: Vector) -> None:
        self.home, self.vector = home, weakref.ref(vector)
        self.blocks: list[weakref.ref[LentBlock]] = []

    def __call__(self) -> list[Block]:
        self.home.mark_work()  # since it was lent, the script may have swapped its weights out and back
        blocks = [LentBlock(self.home, k) for k in range(self.home.block_count)]
        self.blocks = [weakref.ref(block) for block in blocks]
        return list(blocks)

    @property
    def device(self) -> torch.device:
        return self.home.device

    def parts(self, start: int, stop: int) -> Iterator[Tensor]:
        return self.home.parts(start, stop)

    def is_unused(self) -> bool:
        """Whether the vector exists, and nothing has asked for its blocks."""
        vector = self.vector()
        return vector is not None and vector.source is self

    def lent(self, indices: Iterable[int]) -> list[LentBlock]:
        """Those of the blocks with these ``indices`` that anything refers to, and that are not copied yet."""
        if self.is_unused() and (vector := self.vector()) is not None:
            vector.rebind(self())
        found = (self.blocks[k]() for k in indices) if self.blocks else ()
        return [block for block in found if block is not None and isinstance(block.content, Formula)]

    def recall(self, index: int) -> None:
        """Copy a block out of the home, if anything refers to it."""
        for block in self.lent([index]):
            block.content = self.home.read(index, copy=True)

    def renew(self, index: int) -> None:
        """Like `recall`, except that the vector itself goes on borrowing."""
        if self.blocks and (vector := self.vector()) is not None:
            vector.blocks[index] = block = LentBlock(self.home, index)
            self.recall(index)
            self.blocks[index] = weakref.ref(block)
        elif self.blocks:
            self.recall(index)


class _Ways(NamedTuple):
    """The transfers that are under way between main memory and the device of a `Home`."""

    downloads: Downloads
    uploads: Uploads
    changes: Uploads  # which the device adds


class Home:
    """Treats a sequence of tensors, such as a model's parameters, as the memory of one vector.

    `lend` returns that vector without a copy, and `write` stores a vector in the tensors. Before anything else changes
    the tensors, call `recall` or `abandon`.

    Args:
        tensor: Returns tensor number k. It may have any floating-point dtype, strides and device.
        sizes: The number of elements of each tensor. They lie in the vector in row-major order.
        dtype: The dtype of the vector.
    """

    def __init__(self, tensor: Callable[[int], Tensor], sizes: Sequence[int], dtype: torch.dtype) -> None:
        self.tensor, self.dtype = tensor, dtype
        self.starts = [0, *accumulate(sizes)]
        self.size = self.starts[-1]
        self.loans: list[Loan] = []
        self.resident: Loan | None = None
        """The loan of the vector that aliases the tensors (see ``move`` of `write`). Writing them changes it."""
        self._ways: _Ways | None = None  # since the last `sync`
        self._written: set[int] = set()  # the blocks that were uploaded since then
        self._fence = Fence(())  # see `mark_work`

    @cached_property
    def device(self) -> torch.device:
        """An accelerator that has one of the tensors; else the CPU."""
        return next(iter(self._accelerators), CPU)

    @cached_property
    def _accelerators(self) -> list[torch.device]:
        return list(dict.fromkeys(t.device for t in self._tensors() if not t.is_cpu))

    @property
    def block_count(self) -> int:
        return -(-self.size // b.BLOCK)

    def empty_like(self) -> Home:
        """A home of this size and dtype on this device, with a new tensor for each piece."""
        sizes = [stop - start for start, stop in ranges(self.size)]
        return Home(
            [torch.empty(n, dtype=self.dtype, device=self.device) for n in sizes].__getitem__, sizes, self.dtype
        )

    def lend(self) -> Vector:
        """A vector that borrows the tensors' memory. It is valid until they change without a `recall` or `write`."""
        self.sync()
        vector = Vector([], self.size, self.dtype)
        self._lend_to(vector)
        return vector

    def has_lent(self, x: Tensor) -> bool:
        """Whether ``x`` was lent by this home, and nothing has asked for its blocks yet."""
        return isinstance(x, Vector) and any(x.source is loan for loan in self.loans)

    def is_free(self, x: Tensor) -> bool:
        """Whether `has_lent` holds for ``x``, and no other vector's blocks were ever borrowed from the tensors."""
        return self.has_lent(x) and not any(loan.blocks for loan in self.loans)

    def holds(self, x: Tensor) -> bool:
        """Whether ``x`` is the `resident` vector, which aliases the tensors."""
        return self.resident is not None and self.resident.vector() is x

    def recall(self) -> None:
        """End all loans, and copy the blocks that are still referenced, so that the tensors may change."""
        loans, self.loans, self.resident = self.loans, [], None
        self._recall(loans)

    def _recall(self, loans: Sequence[Loan]) -> None:
        blocks = [block for loan in loans for block in loan.lent(range(self.block_count))]
        direct = self._direct() if blocks else None
        indices = [block.index for block in blocks]
        copies = (self.read(k, copy=True) for k in indices) if direct is None else direct.copy_out(indices)
        for block, values in zip(blocks, copies, strict=True):
            block.content = values
        self.sync()

    def _direct(self) -> Direct | None:
        return Direct.of(list(self._tensors()), self.starts, self.dtype)

    def abandon(self) -> None:
        """End all loans without a copy: their vectors will not be read after the tensors change."""
        self.loans, self.resident = [], None

    def write(self, x: Vector, state: Any = (), move: bool = False) -> None:
        """Write ``x`` into the tensors, and end all loans. The vectors of ``state`` are computed in the same pass.

        With ``move``, ``x`` frees its blocks and becomes the `resident` vector: an alias that changes with the tensors.
        ``state`` must then not contain it.
        """
        self.sync()
        if self.device != CPU and lender(x) is not None and not self.has_lent(x):
            self.recall()
            for (start, _), piece in zip(ranges(self.size), pieces(x, self.device), strict=True):
                self.scatter(start, piece)
            if move:
                self.resident = self._lend_to(x)
            evaluate(state)
            return
        is_there, loans, self.loans, self.resident = self.has_lent(x), self.loans, [], None
        others = [loan for loan in loans if loan.blocks or (loan.is_unused() and loan is not x.source)]
        if move and is_there and not others:  # as after each step between exchanges
            self.resident = self._lend_to(x)
            evaluate(state)
            return
        blocks: list[Any] = list(x.blocks)
        if move:
            self.resident = self._lend_to(x)

        if all(isinstance(block, LentBlock) and block.is_at(self, k) for k, block in enumerate(blocks)):
            del blocks
            evaluate(state)
            self._recall(loans)  # the snapshot of an exchange
            return
        if move and (added := self._changes_of(blocks)) and (direct := self._direct()) is not None:
            del blocks
            evaluate(state)
            self._recall(loans)
            direct.add(added)
            return
        self._write_blocks(blocks, state, loans, move)

    def _write_blocks(self, blocks: list[Any], state: Any, loans: Sequence[Loan], move: bool) -> None:
        """`write`, in one pass that computes, recalls and overwrites each block. It takes them out of ``blocks``."""
        changes: set[int] = set()  # the blocks of which only the change is computed

        def row(k: int) -> BlockRow:
            block, blocks[k] = blocks[k], None
            if isinstance(block, LentBlock) and block.home is self:  # its source may be overwritten before it is put
                return BlockRow() if block.is_at(self, k) else BlockRow([block], [block])
            if move and (change := self._change_of(block, k)) is not None:
                changes.add(k)
                return BlockRow(wanted=[change])
            return BlockRow([block] if move and not block.borrows else (), [block])

        for k, values in enumerate(evaluating(state, row, len(blocks))):
            for loan in loans if k < len(blocks) else ():
                loan.recall(k)
            if values is not None:
                self.put(k, values, k in changes)
        self.sync()

    def _changes_of(self, blocks: Sequence[Block]) -> list[Tensor]:
        """The numbers of `_change_of` for all ``blocks``; none unless each has a change that is stored."""
        changes = []
        for k, block in enumerate(blocks):
            change = self._change_of(block, k)
            if change is None or not (change.is_plain and isinstance(change.content, Tensor)):
                return []
            changes.append(change.content)
        return changes if all(t.dtype is self.dtype for t in changes) else []

    def _change_of(self, block: Block, index: int) -> Block | None:
        """If the formula of ``block`` is block ``index`` of the tensors plus another block, return that other one.

        A device can then add it in place.
        """
        content = block.content
        if isinstance(content, Formula) and isinstance(content.compute, Operation) and content.compute.is_sum:
            own, change = content.inputs
            if isinstance(own, LentBlock) and own.is_at(self, index) and not change.borrows:
                return change
        return None

    def replace(self, index: int, values: Tensor) -> None:
        """Overwrite one block. The `resident` vector changes with it, while all that was made of the tensors keeps its
        old numbers."""
        for loan in self.loans:
            loan.renew(index) if loan is self.resident else loan.recall(index)
        self.put(index, values)

    def read(self, index: int, copy: bool = False) -> Tensor:
        """The numbers of a block in main memory. Without ``copy``, the result may be a view, and must not be kept."""
        if self.device == CPU:
            parts = list(self._block(index))
        else:
            if index in self._written:
                self.sync()
            parts = [self._way().downloads.read(index)]
        if not copy and len(parts) == 1 and parts[0].dim() == 1 and parts[0].dtype == self.dtype:
            return parts[0]
        return b.concatenated(parts, self.dtype)

    def put(self, index: int, values: Tensor, adds: bool = False) -> None:
        """Overwrite one block, or add to it, without regard to loans. A device has it after the next `sync`, at the
        latest."""
        if self.device == CPU:
            self.scatter(index * b.BLOCK, values, adds)
        else:
            self._written.add(index)
            (self._way().changes if adds else self._way().uploads).put(index * b.BLOCK, values)

    def scatter(self, start: int, values: Tensor, adds: bool = False) -> None:
        """Overwrite the elements from ``start`` on with ``values`` [n], or add these, from the tensors' own device."""
        for part, source in b.beside(self.parts(start, start + len(values)), values):
            part.add_(source) if adds else part.copy_(source)

    def sync(self) -> None:
        """Finish pending uploads and drop cached downloads. Call it before and after the script uses the tensors."""
        ways, self._ways = self._ways, None
        if ways is not None:
            self._written.clear()
            ways.uploads.flush()
            ways.changes.flush()

    def mark_work(self) -> None:
        """Let the copies of all threads wait for the kernels that this one has launched so far."""
        self._fence.follow()
        self._fence = Fence(self._accelerators)

    def _way(self) -> _Ways:
        self._fence.follow()
        if (ways := self._ways) is None:
            dtype = reduce(torch.promote_types, {t.dtype for t in self._tensors()})  # half precision travels as it is
            parts, size, device = partial(_parts, self.tensor, self.starts), self.size, self.device
            changes = Uploads(parts, size, self.dtype, device, adds=True)
            ways = self._ways = _Ways(
                Downloads(parts, size, dtype, device), Uploads(parts, size, dtype, device), changes
            )
        return ways

    def _tensors(self) -> Iterator[Tensor]:
        return map(self.tensor, range(len(self.starts) - 1))

    def _lend_to(self, vector: Vector) -> Loan:
        loan = Loan(self, vector)
        vector.rebind(loan)
        self.loans.append(loan)
        self.mark_work()
        return loan

    def parts(self, start: int, stop: int) -> Iterator[Tensor]:
        """The views of tensors that make up the elements from ``start`` to ``stop``, in order."""
        return _parts(self.tensor, self.starts, start, stop)

    def _block(self, index: int) -> Iterator[Tensor]:
        return self.parts(index * b.BLOCK, min((index + 1) * b.BLOCK, self.size))


def _parts(tensor: Callable[[int], Tensor], starts: list[int], start: int, stop: int) -> Iterator[Tensor]:
    """`Home.parts` as a plain function. A bound method would make a reference cycle that keeps gradients alive."""
    k = bisect_right(starts, start) - 1
    while start < stop:
        first, end = starts[k], min(stop, starts[k + 1])
        if start < end:
            yield from views(tensor(k), start - first, end - first)
        start, k = end, k + 1


def views(t: Tensor, start: int, stop: int) -> Iterator[Tensor]:
    """Views of ``t`` with its elements from ``start`` to ``stop`` in row-major order, whatever its strides."""
    if t.dim() <= 1 or t.is_contiguous():
        yield (t if t.dim() == 1 else t.view(-1))[start:stop]
        return
    row = t.numel() // len(t)
    while start < stop:
        k, offset = divmod(start, row)
        if offset or stop - start < row:
            count = min(row - offset, stop - start)
            yield from views(t[k], offset, offset + count)
        else:
            count = (stop - start) // row * row
            yield t[k : k + count // row]
        start += count
