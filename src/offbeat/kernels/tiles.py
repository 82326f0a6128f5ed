"""numba kernels on float32 that quantize and decode the gradients and weight deltas of shared steps.

`shared_steps.pieces` defines the format, and tests compare the two. Each call works on one tile, which stays in the
processor's cache between its passes. Only `compiler.tile_kernels` imports this module.
"""

from typing import Any

import numpy as np
from llvmlite import ir
from numba import carray, types
from numba.extending import intrinsic

from ..core.tiles import FINEST_SCALE, GROUP, OCTAVE, ROUNDED_UP, TERNARY_BITS
from .numbers import (
    MAGNITUDE,
    TINY,
    Array,
    F,
    I,
    U,
    called,
    compiled_kernel,
    get_bfloat16,
    inlined,
    largest_bits,
    put_bfloat16,
)

SCALES = (2.0 ** (-np.arange(256) / OCTAVE)).astype(F)
LANES = 32
"""Sums in a fingerprint."""
SPAN, WIDE = 8, 128
"""Rows of fewer than `WIDE` numbers, as in an adapter, are too short for the compiler's own vector loops. They are
worked through in vectors of `SPAN`."""
DIGITS = (np.arange(256)[:, None] // 3 ** np.arange(SPAN) % 3).astype(F).flatten()
"""The five ternary digits of each byte, padded to one vector."""


def _span(context: Any, builder: Any, kind: Any, array: Any, at: Any) -> Any:
    """The address of the vector at ``array[at]``."""
    first = context.make_array(kind)(context, builder, array).data
    return builder.bitcast(builder.gep(first, [at]), ir.VectorType(ir.FloatType(), SPAN).as_pointer())


@intrinsic
def scale_span(_: Any, into: Any, at: Any, source: Any, start: Any, scale: Any, adds: Any) -> Any:
    """Write ``scale`` times the magnitudes of `SPAN` numbers of ``source`` to ``into``, or add them."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        target = _span(context, builder, signature.args[0], *args[:2])
        numbers = builder.load(_span(context, builder, signature.args[2], *args[2:4]), align=4)
        words, zeros = ir.VectorType(ir.IntType(32), SPAN), ir.Constant(numbers.type, [0.0] * SPAN)
        sizes = builder.and_(builder.bitcast(numbers, words), ir.Constant(words, [MAGNITUDE] * SPAN))
        first = builder.insert_element(zeros, args[4], ir.IntType(32)(0))
        scales = builder.shuffle_vector(first, first, ir.Constant(words, [0] * SPAN))
        old = builder.select(args[5], builder.load(target, align=4), zeros)
        builder.store(builder.fadd(old, builder.fmul(builder.bitcast(sizes, numbers.type), scales)), target, align=4)

    return types.void(into, types.int64, source, types.int64, types.float32, types.boolean), generate


@inlined
def scale_row(into: Array, at: int, source: Array, start: int, count: int, scale: Any, adds: bool) -> None:
    """`scale_span` for any ``count`` of numbers."""
    whole = count - count % SPAN
    for i in range(0, whole, SPAN):
        scale_span(into, at + i, source, start + i, scale, adds)
    for i in range(whole, count):
        into[U(at + i)] = (into[U(at + i)] if adds else F(0)) + scale * abs(source[U(start + i)])


@inlined
def row_size(numbers: Array, start: int, count: int, sums: Array) -> Any:
    """The sum of the magnitudes in a row. It needs ``sums`` [SPAN]."""
    total, whole = F(0), count - count % SPAN if count < WIDE else 0
    for i in range(0, whole, SPAN):
        scale_span(sums, 0, numbers, start + i, F(1), i > 0)
    for i in range(SPAN if whole else 0):
        total += sums[i]
    for i in range(whole, count):
        total += abs(numbers[U(start + i)])
    return total


@inlined
def code_bytes(n: int, bits: int) -> int:
    return -(-n // 5) if bits == TERNARY_BITS else -(-n * bits // 8)


@called
def round_group(values: Array, n: int, bits: int, levels: Array, codes: Array, steps: Array) -> None:
    """Write the codes and the step of the first ``n`` of the ``values`` [GROUP], and round these as the codes do."""
    for i in range(n, GROUP):
        values[i] = 0
    if bits == TERNARY_BITS:
        total, nonzero, kept_total, kept = F(0), F(0), F(0), F(0)
        for i in range(GROUP):
            total += abs(values[i])
            nonzero += F(1) if values[i] != 0 else F(0)
        limit = F(0.75) * (total / max(nonzero, F(1)))
        for i in range(GROUP):
            sign = (F(1) if values[i] > limit else F(0)) - (F(1) if values[i] < -limit else F(0))
            kept_total += sign * values[i]
            kept += abs(sign)
            levels[i] = I(sign) + I(1)
        put_bfloat16(steps, 0, kept_total / max(kept, F(1)))
        step = get_bfloat16(steps, 0)
        for i in range(GROUP):
            values[i] = F(levels[i] - I(1)) * step
        for i in range(len(codes)):
            k = 5 * i
            codes[i] = levels[k] + 3 * (levels[k + 1] + 3 * (levels[k + 2] + 3 * (levels[k + 3] + 3 * levels[k + 4])))
        return
    most = F((1 << bits - 1) - 1)
    put_bfloat16(steps, 0, largest_bits(values.view(I)).view(F) * (F(ROUNDED_UP) / most))
    step = get_bfloat16(steps, 0)
    inverse = F(1) / (step if step >= TINY else F(TINY))
    for i in range(GROUP):
        level = np.rint(values[i] * inverse)
        level = level if level > -most else -most
        level = level if level < most else most
        values[i], levels[i] = level * step, I(level + most)
    if bits == 4:
        for i in range(len(codes)):
            codes[i] = levels[2 * i] | levels[2 * i + 1] << 4
    elif bits == 8:
        for i in range(len(codes)):
            codes[i] = levels[i]
    else:
        for i in range(n):
            codes[2 * i], codes[2 * i + 1] = levels[i] & 255, levels[i] >> 8


@called
def decode_group(codes: Array, bits: int, step: Any, values: Array) -> None:
    """Put the numbers of a group into ``values`` [GROUP + SPAN]."""
    if bits == TERNARY_BITS:
        for i in range(len(codes)):
            scale_span(values, 5 * i, DIGITS, SPAN * codes[i], step, False)
        for i in range(GROUP):
            values[i] -= step
    elif bits == 4:
        for i in range(len(codes)):
            values[2 * i], values[2 * i + 1] = F(I(codes[i] & 15) - I(7)) * step, F(I(codes[i] >> 4) - I(7)) * step
    elif bits == 8:
        for i in range(len(codes)):
            values[i] = F(I(codes[i]) - I(127)) * step
    else:
        for i in range(len(codes) // 2):
            values[i] = F(I(codes[2 * i] | I(codes[2 * i + 1]) << 8) - I(32767)) * step


@called
def write_scales(sizes: Array, codes: Array) -> None:
    """Write the code of each of the ``sizes``, relative to the largest, and replace it by the scale of that code."""
    largest = max(largest_bits(sizes.view(I)).view(F), F(TINY))
    as_bits = sizes.view(I)
    for i in range(len(sizes)):
        sizes[i] /= largest
    for i in range(len(codes)):  # the bits of a float are nearly its logarithm
        code = (I(0x3F800000) - as_bits[i] + I((1 << 22) // OCTAVE)) // I((1 << 23) // OCTAVE)
        codes[i] = min(max(code, 0), FINEST_SCALE)
    read_scales(codes, sizes)


@called
def read_scales(codes: Array, scales: Array) -> None:
    """Without ``codes``, all ``scales`` are 1."""
    for i in range(len(codes)):
        scales[i] = SCALES[codes[i]]
    for i in range(len(codes), len(scales)):
        scales[i] = 1


@called
def group_scales(rows: Array, columns: Array, start: int, n: int, scales: Array) -> None:
    """The ``scales`` of ``n`` numbers of a tile, from ``start`` on."""
    row, column, done = start // len(columns), start % len(columns), 0
    while done < n:
        count = min(n - done, len(columns) - column)
        scale_row(scales, done, columns, column, count, rows[row], False)
        row, column, done = row + 1, 0, done + count


def pack_weight_delta(pointers: Any, numbers: Any) -> int:
    """Quantize the difference between the weights and their mirror, and add the rounded difference to the mirror.

    The words are the weights, the mirror, the output bytes, the count of numbers, and the bits. It fails unless all are
    finite.
    """
    size, bits = numbers[3], numbers[4]
    length, groups, stride = code_bytes(size, bits), -(-size // GROUP), code_bytes(GROUP, bits)
    weights, mirror = carray(pointers[0], size, F), carray(pointers[1], size, F)
    data, values, levels = carray(pointers[2], length + 2 * groups, np.uint8), np.empty(GROUP, F), np.empty(GROUP, I)
    for g in range(groups):
        new, old = weights[g * GROUP : (g + 1) * GROUP], mirror[g * GROUP : (g + 1) * GROUP]
        for i in range(len(new)):
            values[i] = new[i] - old[i]
        codes = data[g * stride : min(length, (g + 1) * stride)]
        round_group(values, len(new), bits, levels, codes, data[length + 2 * g :])
        if not np.isfinite(get_bfloat16(data, length + 2 * g)):
            return 1
        for i in range(len(new)):
            old[i] += values[i]
    return 0


def pack_gradient(pointers: Any, numbers: Any) -> int:
    """Quantize a gradient with error feedback: its residual is added first, and then gets the new rounding error.

    The words are the gradient, the residual, the output bytes, the count of numbers, the bits, the columns, and the
    counts of the rows' and of the columns' scales.
    """
    size, bits, width, row_codes, column_codes = numbers[3], numbers[4], numbers[5], numbers[6], numbers[7]
    length, groups, stride = code_bytes(size, bits), -(-size // GROUP), code_bytes(GROUP, bits)
    gradient, rest, at = carray(pointers[0], size, F), carray(pointers[1], size, F), length + 2 * groups
    data = carray(pointers[2], at + row_codes + column_codes, np.uint8)
    new, old = F(0), F(0)
    for i in range(size):
        new += gradient[i] * gradient[i]
        old += rest[i] * rest[i]
        rest[i] += gradient[i]
    if not old <= new:  # also if either is not finite
        kept = np.sqrt(new / old)
        for i in range(size):
            rest[i] = gradient[i] + (kept * (rest[i] - gradient[i]) if kept > 0 else F(0))
    rows, columns = np.empty(size // width, F), np.zeros(width if row_codes or column_codes else 0, F)
    values, levels, scales = np.empty(GROUP, F), np.empty(GROUP, I), np.ones(GROUP, F)
    for r in range(len(rows) if len(columns) else 0):
        rows[r] = row_size(rest, r * width, width, values) if row_codes else F(1)
        scale_row(columns, 0, rest, r * width, column_codes, F(1) / max(rows[r], F(TINY)), True)
    write_scales(rows, data[at : at + row_codes])
    write_scales(columns, data[at + row_codes :])
    for g in range(groups):
        own = rest[g * GROUP : (g + 1) * GROUP]
        if len(columns):
            group_scales(rows, columns, g * GROUP, len(own), scales)
        for i in range(len(own)):
            values[i] = own[i] / scales[i]
        codes = data[g * stride : min(length, (g + 1) * stride)]
        round_group(values, len(own), bits, levels, codes, data[length + 2 * g :])
        for i in range(len(own)):
            own[i] -= values[i] * scales[i]
    return 0


def unpack(pointers: Any, numbers: Any) -> int:
    """Decode a range of a tile into a target, or add it to a source and store the sum there.

    The words are the target, the source or 0, and six as in `pack_gradient`. Then follow the start and the end of the
    range, and a float64 to which the squares of the decoded numbers are added.
    """
    size, bits, width, row_codes, column_codes = numbers[3], numbers[4], numbers[5], numbers[6], numbers[7]
    length, groups, stride = code_bytes(size, bits), -(-size // GROUP), code_bytes(GROUP, bits)
    start, stop, at = numbers[8], numbers[9], length + 2 * groups
    target, source = carray(pointers[0], stop - start, F), carray(pointers[1], stop - start, F)
    data, squares = carray(pointers[2], at + row_codes + column_codes, np.uint8), carray(pointers[10], 1, np.float64)
    rows, columns = np.empty(size // width, F), np.empty(width if row_codes or column_codes else 0, F)
    read_scales(data[at : at + row_codes], rows)
    read_scales(data[at + row_codes :], columns)
    values, scales = np.empty(GROUP + SPAN, F), np.empty(GROUP, F)
    for g in range(start // GROUP, -(-stop // GROUP)):
        first, n = g * GROUP, min(GROUP, size - g * GROUP)
        decode_group(data[g * stride : min(length, (g + 1) * stride)], bits, get_bfloat16(data, length + 2 * g), values)
        if len(columns):
            group_scales(rows, columns, first, n, scales)
            for i in range(n):
                values[i] *= scales[i]
        low, high = max(first, start), min(first + n, stop)
        own, into, total = values[low - first : high - first], target[low - start : high - start], F(0)
        for i in range(len(own)):
            total += own[i] * own[i]
        squares[0] += total
        if not numbers[1]:
            for i in range(len(own)):
                into[i] = own[i]
        elif numbers[1] == numbers[0]:  # a loop over two arrays that overlap would not be vectorised
            for i in range(len(own)):
                into[i] += own[i]
        else:
            base = source[low - start : high - start]
            for i in range(len(own)):
                into[i] = base[i] + own[i]
    return 0


def fingerprint(pointers: Any, numbers: Any) -> int:
    """Update a checksum with some numbers. The words are the numbers, their count, and the checksum, an int64."""
    words, result = carray(pointers[0], numbers[1], np.uint32), carray(pointers[2], 1, np.uint64)
    sums, weighted = np.zeros(LANES, np.uint32), np.zeros(LANES, np.uint32)
    for start in range(0, len(words), LANES):
        row = words[start : start + LANES]
        for i in range(len(row)):
            sums[i] += row[i] ^ row[i] >> np.uint32(15)  # else two changes of sign would cancel
            weighted[i] += sums[i]
    for i in range(LANES):
        result[0] = result[0] * np.uint64(0x9E3779B97F4A7C15) + (np.uint64(sums[i]) << np.uint64(32) | weighted[i])
    return 0


def addresses() -> dict[str, int]:
    kernels = pack_weight_delta, pack_gradient, unpack, fingerprint
    return {each.__name__: compiled_kernel(each).address for each in kernels}
