"""Computes blocks from their formulas: several at once, in one pass over memory, and in one call without the GIL.

Elementwise operations that follow each other become one loop (`fusion`). What passes between a loop and another kernel,
such as an encoder, stays in a few scratch blocks that fit into the processor's cache. A formula without a kernel is
computed by torch, after the calls that it depends on.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from ..core.compression import Malformed
from . import pages
from .blocks import Block, Decoding, Formula, Gather, KeptBlock, KernelCall, Operation, copied, is_constant
from .compiler import Compiler, compiler, is_loaded
from .cores import together
from .fusion import TYPES, Loop

ROWS = 8
"""Rows in a batch. More need the GIL less often, but the memory that they write to has left the cache."""


class BlockRow(NamedTuple):
    """Blocks that are computed together, usually block k of several vectors, to share intermediate results."""

    stored: Sequence[Block] = ()
    """The blocks that keep their numbers afterwards, and drop their formulas."""
    wanted: Sequence[Block] = ()
    """The blocks whose numbers are returned. These may be views of a script's tensors, and must not be kept or
    changed."""


def computed(rows: Sequence[BlockRow]) -> list[list[Tensor]]:
    """Compute ``rows`` as one batch. Returns the `BlockRow.wanted` numbers of each. Raises `Malformed` for an invalid
    codec."""
    batch = _Batch()
    results = [batch.add(row) for row in rows]
    batch.run()
    return results


def each_row[T](row: Callable[[int], BlockRow], count: int, use: Callable[..., T]) -> Iterator[T]:
    """For each k below ``count``, compute ``row(k)``, and yield ``use`` of its wanted numbers. Idle cores take part."""

    def of_batch(number: int) -> list[T]:
        rows = [row(k) for k in range(number * ROWS, min(count, (number + 1) * ROWS))]
        return [use(*values) for values in computed(rows)]

    for results in together(of_batch, -(-count // ROWS)):
        results.reverse()
        while results:
            yield results.pop()


def peek(block: Block) -> Tensor:
    """The numbers of ``block``, as for `BlockRow.wanted`. [size]"""
    content = block.content
    return content if isinstance(content, Tensor) else computed([BlockRow(wanted=[block])])[0][0]


def export(block: Block) -> Tensor:
    """The numbers of ``block`` in contiguous main memory that will not change. [size]"""
    return block.content if block.is_plain else exported([block])[0]  # type: ignore[return-value]


def exported(blocks: Sequence[Block]) -> list[Tensor]:
    """`export` for several blocks. They are stored, unless they borrow their numbers."""
    rows = computed([BlockRow(() if block.borrows else [block], [block]) for block in blocks])
    pairs = zip(blocks, rows, strict=True)
    return [copied(t) if is_constant(t) or t is not block.content else t for block, (t,) in pairs]


def _compiler() -> Compiler:
    loaded = compiler()
    assert loaded is not None
    return loaded


def _fits_loop(formula: Formula) -> bool:
    return isinstance(formula.compute, Operation | Decoding) and formula.compute.step is not None


def _in_stages(order: list[tuple[Block, Formula]]) -> list[tuple[Block, Formula]]:
    """Sort the formulas of ``order`` so that each operation is in the first fused loop that can compute it.

    Inputs still come first. A later loop would read the same inputs again. Odd stages are loops, and even ones have all
    else.
    """
    stages: dict[Block, int] = {}
    for block, formula in order:
        stage = max([stages.get(source, 0) for source in formula.inputs], default=0)
        stages[block] = stage if stage % 2 == _fits_loop(formula) else stage + 1
    return sorted(order, key=lambda each: stages[each[0]])


class _Batch:
    """Collects the kernel calls for some rows, and makes them all at once. The tensors from `add` are filled by
    `run`."""

    def __init__(self) -> None:
        self._calls: list[int] = []
        self._alive: list[Tensor] = []  # the memory that they use
        self._due: dict[Block, Tensor] = {}  # blocks that are stored after them
        self._scratch: defaultdict[tuple[int, torch.dtype], list[Tensor]] = defaultdict(list)  # that a row may use

    def run(self) -> None:
        """Make the calls so far."""
        calls, self._calls = self._calls, []
        if calls and not _compiler().run(calls):
            raise Malformed("a group with positions that no encoder produces")
        for block, values in self._due.items():
            block.content = values
        self._due.clear()
        self._alive.clear()

    def add(self, row: BlockRow) -> list[Tensor]:
        """Plan the calls for ``row``, and return the tensors for its wanted blocks."""
        self._stored, self._results = set(row.stored), {*row.stored, *row.wanted}
        self._values: dict[Block, Tensor] = {}
        self._uses: dict[Block, int] = {}  # by formulas that are not planned yet
        self._loop: dict[Block, Formula] = {}  # operations that wait to become a loop
        self._unready: set[Block] = set()  # blocks whose tensors a call has yet to fill
        self._taken: list[Tensor] = []  # of `_scratch`
        order: list[tuple[Block, Formula]] = []
        for block in (*row.stored, *row.wanted):
            self._visit(block, order)
        for block, formula in _in_stages(order):
            self._plan(block, formula)
        self._end_loop()
        for values in self._taken:
            self._scratch[values.numel(), values.dtype].append(values)
        return [self._values[block] for block in row.wanted]

    def _visit(self, block: Block, order: list[tuple[Block, Formula]]) -> None:
        """Append the formulas that ``block`` needs to ``order``, inputs first."""
        if block in self._uses:
            return
        self._uses[block], content = 0, block.content  # read once, since another thread may store it
        if block in self._due:
            self._values[block] = self._due[block]
            self._unready.add(block)
        elif isinstance(content, Tensor):
            self._values[block] = content
        else:
            for source in content.inputs:
                self._visit(source, order)
                self._uses[source] += 1
            order.append((block, content))

    def _plan(self, block: Block, formula: Formula) -> None:
        compute, inputs = formula
        if isinstance(compute, Decoding) or (_fits_loop(formula) and not self._are_constant(inputs)):
            self._loop[block] = formula
            return
        if any(source in self._loop for source in inputs):
            self._end_loop()
        if isinstance(compute, KernelCall):
            self._plan_call(block, compute, inputs[0])
        elif isinstance(compute, Gather) and is_loaded() and self._are_plain(inputs, compute.dtype):
            self._plan_gather(block, compute, inputs)
        else:
            self._compute(block, compute, inputs)
        for source in inputs:
            self._release(source)

    def _are_constant(self, blocks: Sequence[Block]) -> bool:
        return all(block in self._values and is_constant(self._values[block]) for block in blocks)

    def _are_plain(self, blocks: Sequence[Block], dtype: torch.dtype) -> bool:
        return all((t := self._values[block]).dtype is dtype and t.stride() == (1,) for block in blocks)

    def _compute(self, block: Block, compute: Callable[..., Tensor], inputs: Sequence[Block]) -> None:
        """Compute a block by torch. That is expensive, so it is kept if its row stores anything."""
        if not self._unready.isdisjoint(inputs):
            self.run()
            self._unready.clear()
        if block.borrows and block in self._stored:
            values = compute(copy=True)
        else:
            values = compute(*[self._values[source] for source in inputs])
        self._values[block] = values
        if block in self._stored or isinstance(block, KeptBlock) or (self._stored and not block.borrows):
            block.content = values

    def _plan_call(self, block: Block, call: KernelCall, source: Block) -> None:
        values = self._contiguous(source)
        first = values.data_ptr() + call.offset * values.element_size()
        words = first, self._output(block, call.dtype), *call.words
        self._calls += (call.address, len(words), *words)
        self._alive += (values, *call.needs)

    def _plan_gather(self, block: Block, gather: Gather, inputs: Sequence[Block]) -> None:
        target, width = self._output(block, gather.dtype), gather.dtype.itemsize
        for source, (start, stop) in zip(inputs, gather.ranges, strict=True):
            self._alive.append(values := self._values[source])
            self._calls += (_compiler().copy, 3, values.data_ptr() + start * width, target, (stop - start) * width)
            target += (stop - start) * width

    def _end_loop(self) -> None:
        """Plan the waiting operations, as one loop for each size of block."""
        waiting, self._loop = self._loop, {}
        for size in {block.size for block in waiting}:
            self._plan_loop({block: formula for block, formula in waiting.items() if block.size == size}, size)

    def _plan_loop(self, formulas: dict[Block, Formula], size: int) -> None:
        used = [source for formula in formulas.values() for source in formula.inputs]
        sources = [source for source in dict.fromkeys(used) if source not in formulas]
        inputs = [self._loop_input(source) for source in sources]
        places = {block: k for k, block in enumerate((*sources, *formulas))}
        for source in used:
            self._release(source)
        steps, outputs, words, scalars = [], [], [size, *map(Tensor.data_ptr, inputs)], list[int]()
        for block, (operation, operands) in formulas.items():
            assert isinstance(operation, Operation | Decoding) and operation.step  # noqa: PT018
            steps.append((operation.step, tuple([places[source] for source in operands])))
            scalars += operation.scalars
            if self._stored and isinstance(operation, Operation) and operation.result() is not None:
                self._stored.add(block)
            if self._uses[block] or block in self._results or block in self._stored:
                outputs.append(places[block])
                words.append(self._output(block, operation.dtype))
        loop = Loop(tuple([(t.dtype, is_constant(t)) for t in inputs]), tuple(steps), tuple(outputs))
        self._calls += (_compiler().address(loop), len(words) + len(scalars), *words, *scalars)
        self._alive += inputs

    def _loop_input(self, block: Block) -> Tensor:
        values = self._values[block]
        return values if is_constant(values) and values.dtype in TYPES else self._contiguous(block)

    def _contiguous(self, block: Block) -> Tensor:
        values = self._values[block]
        return values if values.stride() == (1,) else copied(values)

    def _output(self, block: Block, dtype: torch.dtype) -> int:
        """The address at which a call is to put the numbers of ``block``."""
        is_stored = block in self._stored or isinstance(block, KeptBlock)
        if is_stored or block in self._results:
            values = pages.empty(block.size, dtype)
        else:
            free = self._scratch[block.size, dtype]
            self._taken.append(values := free.pop() if free else pages.empty(block.size, dtype))
        if is_stored:
            self._due[block] = values
        self._values[block] = values
        self._unready.add(block)
        self._alive.append(values)
        return values.data_ptr()

    def _release(self, block: Block) -> None:
        """Count one use of ``block``, and drop its numbers after the last."""
        self._uses[block] -= 1
        if not self._uses[block] and block not in self._results:
            self._values.pop(block, None)
