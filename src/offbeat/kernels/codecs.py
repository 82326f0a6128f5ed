"""numba kernels on float32 for the codecs, and for summaries of a block. Each is tested against its definition in
torch.

Decoding gives the same bits as `Codec.decode`. Encoding may round its sums differently, which does no harm, since all
receivers get the bytes of one sender. Quantized numbers are decoded by the loops that use them (`fusion.Packing`). Only
`compiler.codec_kernels` imports this module.
"""

from typing import Any

import numpy as np
from llvmlite import ir
from numba import carray, types
from numba.extending import intrinsic

from .numbers import (
    MAGNITUDE,
    TINY,
    Array,
    F,
    I,
    Kernel,
    U,
    compiled_kernel,
    get_bfloat16,
    inlined,
    largest_bits,
    put_bfloat16,
)

_kernels: dict[str, Any] = {}


def kernel(function: Kernel) -> Kernel:
    """Compile ``function(pointers, numbers)``. Its words are the input, the output, the count of numbers, and
    options."""
    _kernels[function.__name__] = compiled_kernel(function)
    return function


def addresses() -> dict[str, int]:
    return {name: each.address for name, each in _kernels.items()}


@intrinsic
def load_word(_: Any, data: Any, at: Any) -> Any:
    """The 8 bytes of ``data`` from ``at`` on, which need not be aligned."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        first = context.make_array(signature.args[0])(context, builder, args[0]).data
        return builder.load(builder.bitcast(builder.gep(first, [args[1]]), ir.IntType(64).as_pointer()), align=1)

    return types.uint64(data, types.int64), generate


@kernel
def encode_ternary(pointers: Any, numbers: Any) -> int:
    n, width = numbers[2], numbers[3]
    length, groups = -(-n // 5), -(-n // width)
    x, data = carray(pointers[0], n, F), carray(pointers[1], length + 2 * groups, np.uint8)
    digits = np.empty(width, np.uint8)
    for g in range(groups):
        group, total, nonzero, kept_total, kept = x[g * width : (g + 1) * width], F(0), F(0), F(0), F(0)
        for i in range(len(group)):
            total += abs(group[i])
            nonzero += F(1) if group[i] != 0 else F(0)
        limit = F(0.75) * (total / max(nonzero, F(1)))
        for i in range(len(group)):
            sign = (F(1) if group[i] > limit else F(0)) - (F(1) if group[i] < -limit else F(0))
            kept_total += sign * group[i]
            kept += abs(sign)
            digits[i] = I(sign + F(1))
        for i in range(len(group), width):  # a last group is padded with zeros
            digits[i] = 1
        codes = data[g * (width // 5) : min(length, (g + 1) * (width // 5))]
        for i in range(len(codes)):
            k = 5 * i
            codes[i] = digits[k] + 3 * (digits[k + 1] + 3 * (digits[k + 2] + 3 * (digits[k + 3] + 3 * digits[k + 4])))
        put_bfloat16(data, length + 2 * g, kept_total / max(kept, F(1)))
    return 0


@kernel
def encode_levels(pointers: Any, numbers: Any) -> int:
    n, width, bits = numbers[2], numbers[3], numbers[4]
    length, groups, most = -(-n * bits // 8), -(-n // width), F(2 ** (bits - 1) - 1)
    x, data = carray(pointers[0], n, F), carray(pointers[1], length + 2 * groups, np.uint8)
    as_bits, levels = carray(pointers[0], n, I), np.empty(width, np.uint8)
    pairs, row = levels.view(np.uint16), width * bits // 8
    for g in range(groups):
        put_bfloat16(data, length + 2 * g, largest_bits(as_bits[g * width : (g + 1) * width]).view(F) / most)
        group, step = x[g * width : (g + 1) * width], get_bfloat16(data, length + 2 * g)
        step = step if step >= TINY else F(TINY)
        for i in range(len(group)):
            level = np.rint(group[i] / step)
            level = level if level > -most else -most
            levels[i] = I(level if level < most else most) + I(most) + I(1)
        if len(group) % 2:
            levels[len(group)] = I(most) + 1
        codes = data[g * row : min(length, (g + 1) * row)]
        if bits == 4:
            for i in range(len(codes)):
                codes[i] = pairs[i] | pairs[i] >> 4
        else:
            for i in range(len(codes)):
                codes[i] = levels[i]
    return 0


@inlined
def sparse_layout(width: int, keep: int) -> tuple[int, int, int]:
    """`low`, `marks` and `row_bytes` of a group of `SparseBins`."""
    low = 0
    while width // keep >> low + 1:
        low += 1
    marks = keep + (width - 1 >> low)
    return low, marks, 16 + -(-(keep * (2 + low) + marks) // 8)


@inlined
def sparse_size(n: int, width: int, keep: int) -> int:
    rest = n % width
    return n // width * sparse_layout(width, keep)[2] + (sparse_layout(rest, min(keep, rest))[2] if rest else 0)


@inlined
def find_largest(bits: Array, keep: int, positions: Array) -> None:
    """Put the ascending positions of the ``keep`` largest magnitudes into ``positions``. Of equal ones, the first
    win."""
    low, high, above = 0, largest_bits(bits) + 1, 0  # at least `keep` reach `low`, and only `above` reach `high`
    while high - low > 1 and above < keep:
        middle, count = I((low + high) // 2), I(0)
        for i in range(len(bits)):
            count = I(count + (I(bits[i] & MAGNITUDE) >= middle))
        if count > keep:
            low = middle
        else:
            high, above = middle, count
    found, ties = U(0), keep - above
    if ties:
        for i in range(len(bits)):
            is_tie = (bits[i] & MAGNITUDE == low) & (ties > 0)
            positions[found], ties = i, ties - is_tie
            found += U((bits[i] & MAGNITUDE >= high) | is_tie)
    else:
        for i in range(len(bits)):
            positions[found] = i
            found += U(bits[i] & MAGNITUDE >= high)


@kernel
def encode_sparse(pointers: Any, numbers: Any) -> int:
    n, width, most = numbers[2], numbers[3], numbers[4]
    x, as_bits = carray(pointers[0], n, F), carray(pointers[0], n, I)
    data, at = carray(pointers[1], sparse_size(n, width, most), np.uint8), 0
    positions, kept, bins = np.empty(most + 1, np.uint32), np.empty(most, F), np.empty(most, I)
    words = np.empty(width + 8, U)
    row, values = words.view(np.uint8), words.view(F)
    for start in range(0, n, width):
        group = x[start : start + width]
        keep = min(most, len(group))
        low, _, length = sparse_layout(len(group), keep)
        find_largest(as_bits[start : start + width], keep, positions)
        mean, squares = F(0), F(0)
        for i in range(keep):
            kept[i] = group[positions[i]]
            mean += kept[i]
        mean /= F(keep)
        for i in range(keep):
            squares += (kept[i] - mean) * (kept[i] - mean)
        deviation = np.sqrt(squares / F(max(1, keep - 1)))
        step = F(1.5) * deviation if deviation > 0 else F(1)
        for i in range(keep):
            level = np.rint((kept[i] - mean) / step + F(2))
            bins[i] = I(F(3) if level > 3 else level if level > 0 else F(0))
        words[: length // 8 + 2] = 0
        for b in range(4):
            total, members = F(0), F(0)
            for i in range(keep):
                total += kept[i] if bins[i] == b else F(0)
                members += F(1) if bins[i] == b else F(0)
            values[b] = total / max(members, F(1))
        for i in range(keep):
            field, bit = U((positions[i] << 2 | bins[i]) & (4 << low) - 1), U(128 + i * (2 + low))
            words[bit >> U(6)] |= field << (bit & U(63))
            words[(bit >> U(6)) + U(1)] |= field >> U(1) >> U(63) - (bit & U(63))  # a field may end in the next word
            mark = U(128 + keep * (2 + low) + i + (positions[i] >> low))
            words[mark >> U(6)] |= U(1) << (mark & U(63))
        own = data[at : at + length]
        for i in range(length):
            own[i] = row[i]
        at += length
    return 0


@intrinsic
def lowest_bit(_: Any, word: Any) -> Any:
    """The place of the lowest bit of ``word`` that is set."""
    return types.int64(types.uint64), lambda _, builder, __, args: builder.cttz(args[0], ir.IntType(1)(0))


@kernel
def decode_sparse(pointers: Any, numbers: Any) -> int:
    n, width, most = numbers[2], numbers[3], numbers[4]
    data, x, at = carray(pointers[0], sparse_size(n, width, most), np.uint8), carray(pointers[1], n, F), 0
    row = np.zeros(8 * width + 64, np.uint8)
    values = row.view(F)
    for start in range(0, n, width):
        group = x[start : start + width]
        keep = min(most, len(group))
        low, marks, length = sparse_layout(len(group), keep)
        own, found, last = data[at : at + length], 0, -1
        for i in range(length):
            row[i] = own[i]
        for i in range(len(group)):
            group[i] = 0
        for offset in range(0, marks, 56):
            bit = 128 + keep * (2 + low) + offset
            word = load_word(row, bit >> 3) >> U(bit & 7) & (U(1) << U(min(56, marks - offset))) - U(1)
            while word:
                bit = 128 + found * (2 + low)
                field = np.int64(load_word(row, bit >> 3) >> U(bit & 7)) & (4 << low) - 1
                position = offset + lowest_bit(word) - found << low | field >> 2
                if found == keep or not last < position < len(group):
                    return 1
                group[U(position)] = values[field & 3]
                found, last, word = found + 1, position, word & word - U(1)
        if found < keep:
            return 1
        at += length
    return 0


@kernel
def fold(pointers: Any, numbers: Any) -> int:
    """`core.compression.folded`, and after its numbers the largest magnitude of the input."""
    n, width = numbers[2], numbers[3]
    x, sums, signs = (
        carray(pointers[0], n, F),
        carray(pointers[1], width + 1, F),
        carray(pointers[4], -(-n // width), F),
    )
    sums[:], bits, largest = 0, carray(pointers[0], n, I), I(0)
    for k in range(len(signs)):
        row, sign = x[k * width : (k + 1) * width], signs[k]
        for i in range(len(row)):
            sums[i] += sign * row[i]
        largest = max(largest, largest_bits(bits[k * width : (k + 1) * width]))  # while the row is in the cache
    sums[width] = I(largest).view(F)
    return 0


@kernel
def extremes(pointers: Any, numbers: Any) -> int:
    """The least and the greatest number. One of them is NaN if any number is."""
    bits, ends = carray(pointers[0], numbers[2], I), carray(pointers[1], 2, I)
    low, high = I(MAGNITUDE), I(-MAGNITUDE - 1)
    for i in range(len(bits)):
        rank = I(bits[i] ^ bits[i] >> 31 & MAGNITUDE)  # ordered like the numbers, with NaN at both ends
        low, high = min(low, rank), max(high, rank)
    ends[0], ends[1] = low ^ low >> 31 & MAGNITUDE, high ^ high >> 31 & MAGNITUDE
    return 0
