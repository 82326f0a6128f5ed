"""Encodes and decodes the piece of one bucket, on the device that has its numbers. Only encoded bytes leave a device.

A float32 model in main memory uses the compiled kernels of `kernels.tiles`, unless it is small. Any other model uses
the reference implementation in torch, which is here and runs on any device. A `Coding` names the two codecs with which
a step sends its gradients and its weight delta.

**The byte format.** A dense tile has its numbers unquantized, in their own dtype. A quantized tile has, in this order:

1. a code for each number. Five ternary codes or two of 4 bits share a byte, the first in the lowest place;
2. a step size for each `GROUP` numbers, as bfloat16. A number is its level times that step size;
3. in a gradient, a byte for each row and then for each column, with a scale by which the numbers are multiplied.

The rows and columns of a gradient differ by orders of magnitude, and an optimizer such as Adam makes the small ones
count as much as the large ones. Without scales, rounding would drop them. A weight delta needs none, since it comes
from that optimizer.

Launching a kernel takes longer than coding a tile. So `PieceFormat` pads each tile to whole groups, and codes all tiles
of a bucket as one tensor. Only the scales need a few kernels for each shape.
"""

import math
from collections.abc import Iterator, Sequence
from functools import cache, partial, reduce
from itertools import groupby, islice
from typing import NamedTuple

import torch
from torch import Tensor

from ..core.compression import ENCODED_ON_CPU
from ..core.tiles import FINEST_SCALE, GROUP, OCTAVE, ROUNDED_UP, Bits
from ..kernels import blocks, pages
from ..kernels.blocks import CPU, Block, Formula, beside
from ..kernels.compiler import compiler, tile_kernels
from ..kernels.devices import download, upload
from ..kernels.vector import Vector, is_large
from ..model.parameters import fingerprint
from .buckets import Bucket, BucketLayout, Tile, TileShape

SHARED_BY = 16
"""Rows or columns have scales if each has at least this many numbers."""
TINY = torch.finfo(torch.float32).tiny


DIGITS = {Bits.TERNARY: (3, 5), Bits.FOUR: (16, 2)}
"""For the codecs whose codes share a byte: the base of its digits, and their count."""


class TileFormat(NamedTuple):
    """The layout of one encoded tile: how many bytes its codes, its step sizes and the scales of its rows and columns
    take."""

    shape: TileShape
    bits: Bits
    codes: int
    steps: int
    rows: int
    columns: int

    @property
    def bytes(self) -> int:
        return self.codes + self.steps + self.rows + self.columns

    @property
    def padded(self) -> int:
        """The numbers of its groups, of which the last may not be full."""
        return self.steps // 2 * GROUP


def _tile_format(shape: TileShape, bits: Bits, is_gradient: bool) -> TileFormat:
    size = shape.size
    if bits is Bits.DENSE:
        return TileFormat(shape, bits, size * shape.dtype.itemsize, 0, 0, 0)
    rows = shape.rows if is_gradient and shape.columns >= SHARED_BY and shape.rows > 1 else 0
    columns = shape.columns if is_gradient and shape.rows >= SHARED_BY and shape.columns > 1 else 0
    return TileFormat(shape, bits, _code_bytes(size, bits), 2 * -(-size // GROUP), rows, columns)


def _code_bytes(size: int, bits: Bits) -> int:
    return -(-size // 5) if bits is Bits.TERNARY else -(-size * bits // 8)


class PieceFormat:
    """Encodes and decodes one piece: the bytes of ``tiles`` with these formats, one after the other.

    Tiles of one shape should be neighbours, since they then share kernels. The methods use only torch, and work on the
    device of their arguments. `encode` returns exactly the numbers that `decode` makes of its bytes. It never changes,
    so all buckets of these shapes and all threads share one: see `piece_format`.
    """

    def __init__(self, tiles: Sequence[TileFormat], bits: Bits) -> None:
        self.tiles = tiles
        self.bits = bits
        self.bytes = sum(tile.bytes for tile in tiles)
        self._runs = [(tile, len(list(same))) for tile, same in groupby(tiles)]
        self._has_scales = any(tile.rows or tile.columns for tile in tiles)
        self._sections = [n for tile in tiles for n in (tile.codes, tile.steps, tile.rows, tile.columns)]
        # for each tile: its own part of a tensor of whole groups, and the padding after that
        self._numbers = [n for tile in tiles for n in (tile.shape.size, tile.padded - tile.shape.size)]
        self._codes = [n for tile in tiles for n in (tile.codes, _code_bytes(tile.padded, bits) - tile.codes)]

    def encode(self, tiles: Sequence[Tensor], data: Tensor) -> Sequence[Tensor]:
        """Write the bytes of flat ``tiles`` into ``data`` [bytes], on their device. Returns what `decode` makes of
        those."""
        if self.bits is Bits.DENSE:
            at = 0
            for dtype, same in groupby(zip(self.tiles, tiles, strict=True), lambda pair: pair[0].shape.dtype):
                forms, parts = zip(*same, strict=True)
                size = sum(form.bytes for form in forms)
                join(parts, data[at : at + size].view(dtype))
                at += size
            return self.decode(data)
        x = _padded(tiles, self._numbers[1::2]).float()
        scale_codes = self._scale_codes(x) if self._has_scales else data.new_empty(0)
        scales = self._scales(scale_codes) if self._has_scales else None
        groups = (x if scales is None else x.div_(scales)).view(-1, GROUP)
        levels, steps = _ternary(groups) if self.bits is Bits.TERNARY else _rounded(groups, _zero(self.bits))
        levels.nan_to_num_().add_(_zero(self.bits))
        codes = _packed(levels.view(-1), self.bits).split_with_sizes(self._codes)[::2]
        step_bytes = steps.view(torch.uint8).split_with_sizes(self._sections[1::4])
        rows, columns = self._by_tile(scale_codes)
        sections = zip(codes, step_bytes, rows, columns, strict=True)
        torch.cat([section for tile in sections for section in tile], out=data)
        return self._multiplied(levels.sub_(_zero(self.bits)), steps, scales)

    def decode(self, data: Tensor) -> Sequence[Tensor]:
        """The flat tiles in ``data`` [bytes]: in their own dtypes if they are dense, else as float32."""
        if self.bits is Bits.DENSE:
            parts = data.split_with_sizes(self._sections[::4])
            return [part.view(tile.shape.dtype) for part, tile in zip(parts, self.tiles, strict=True)]
        sections = data.split_with_sizes(self._sections)
        levels = _unpacked(_padded(sections[::4], self._codes[1::2]), self.bits)
        steps, scales = torch.cat(sections[1::4]).view(torch.bfloat16), None
        if self._has_scales:
            rows, columns, by_run, at = sections[2::4], sections[3::4], list[Tensor](), 0
            for _, count in self._runs:
                by_run += *rows[at : at + count], *columns[at : at + count]
                at += count
            scales = self._scales(torch.cat(by_run))
        return self._multiplied(levels, steps, scales)

    def is_finite(self, data: Tensor) -> bool:
        """Whether all numbers in ``data`` [bytes] are. Unless they are dense, their steps tell."""
        if self.bits is Bits.DENSE:
            return all(math.isfinite(tile.sum()) or tile.isfinite().all() for tile in self.decode(data))
        return bool(torch.cat(data.split_with_sizes(self._sections)[1::4]).view(torch.bfloat16).isfinite().all())

    def _multiplied(self, levels: Tensor, steps: Tensor, scales: Tensor | None) -> Sequence[Tensor]:
        x = levels.view(-1, GROUP).mul_(steps[:, None]).view(-1)
        return (x if scales is None else x.mul_(scales)).split_with_sizes(self._numbers)[::2]

    # The scales of a piece are kept by shape: those of the rows of all its tiles, and then those of their columns.

    def _matrices(self, x: Tensor) -> Iterator[tuple[TileFormat, Tensor]]:
        """For each shape that has scales, its tiles [n, rows, columns] in the padded numbers ``x``."""
        parts = x.split_with_sizes([tile.padded * count for tile, count in self._runs])
        for (tile, count), part in zip(self._runs, parts, strict=True):
            if tile.rows or tile.columns:
                yield tile, part.view(count, -1)[:, : tile.shape.size].view(count, tile.shape.rows, -1)

    def _scale_codes(self, x: Tensor) -> Tensor:
        """A code for the size of each row and column of the padded numbers ``x``, relative to the largest of its
        tile."""
        sums = []
        for tile, sizes in self._matrices(x.abs()):
            if tile.rows:
                sums.append(sizes.sum(2))
            if tile.columns:
                sums.append((sizes.div_(sums[-1][:, :, None]) if tile.rows else sizes).nansum(1))
        relative = torch.cat([each.div_(each.amax(1, keepdim=True)).view(-1) for each in sums])
        return relative.log2_().mul_(-OCTAVE).round_().clamp_(0, FINEST_SCALE).nan_to_num_().to(torch.uint8)

    def _scales(self, codes: Tensor) -> Tensor:
        """The scale of each of the padded numbers, from the ``codes`` of `_scale_codes`."""
        factors = codes.float().div_(-OCTAVE).exp2_()
        scales = factors.new_ones(sum(self._numbers))
        for tile, into in self._matrices(scales):
            count = len(into)
            rows, columns, factors = factors.tensor_split([count * tile.rows, count * (tile.rows + tile.columns)])
            if tile.rows and tile.columns:
                torch.mul(rows.view(count, -1, 1), columns.view(count, 1, -1), out=into)
            else:
                into.copy_(rows.view(count, -1, 1) if tile.rows else columns.view(count, 1, -1))
        return scales

    def _by_tile(self, codes: Tensor) -> tuple[list[Tensor], list[Tensor]]:
        """The ``codes`` of `_scale_codes` for the rows of each tile, and for its columns."""
        parts = iter(
            codes.split_with_sizes(
                [n for tile, count in self._runs for n in [tile.rows] * count + [tile.columns] * count]
            )
        )
        rows, columns = list[Tensor](), list[Tensor]()
        for _, count in self._runs:
            rows += islice(parts, count)
            columns += islice(parts, count)
        return rows, columns


@cache
def piece_format(shapes: tuple[TileShape, ...], bits: Bits, is_gradient: bool) -> PieceFormat:
    """Return the format of a piece whose tiles have these ``shapes``. It is cached, since most models repeat a few
    shapes."""
    return PieceFormat([_tile_format(shape, bits, is_gradient) for shape in shapes], bits)


def join(parts: Sequence[Tensor], into: Tensor) -> Tensor:
    """Copy flat ``parts`` into a flat tensor on their device, and return it."""
    if into.is_cpu or parts[0].dtype is into.dtype:
        return torch.cat(tuple(parts), out=into)
    return into.copy_(torch.cat(tuple(parts)))  # to convert them, CUDA's `cat` would launch a kernel for each


def _padded(parts: Sequence[Tensor], paddings: Sequence[int]) -> Tensor:
    """Flat ``parts`` in one tensor, each followed by a number of zeros."""
    zeros, pieces = parts[0].new_zeros(max(paddings)), list[Tensor]()
    for part, padding in zip(parts, paddings, strict=True):
        pieces += (part, zeros[:padding]) if padding else (part,)
    return torch.cat(pieces)


def _zero(bits: Bits) -> int:
    """The code of the level 0, which is also the highest level."""
    return 1 if bits is Bits.TERNARY else (1 << bits - 1) - 1


def _packed(codes: Tensor, bits: Bits) -> Tensor:
    """The bytes for whole groups of ``codes`` [n], which are float32."""
    if bits is Bits.SIXTEEN:
        high = (codes / 256).floor_()
        codes = torch.stack((codes.sub(high, alpha=256), high), 1)
    elif bits is not Bits.EIGHT:
        base, count = DIGITS[bits]
        digits = codes.view(-1, count).unbind(1)
        codes = reduce(lambda higher, digit: digit.add(higher, alpha=base), reversed(digits))
    return codes.view(-1).to(torch.uint8)


def _unpacked(data: Tensor, bits: Bits) -> Tensor:
    """The levels [n] in the bytes of `_packed`, as float32."""
    if bits in DIGITS:
        return _levels(bits, data.device).index_select(0, data.int()).view(-1)
    codes = data.float()
    return (codes[0::2].add(codes[1::2], alpha=256) if bits is Bits.SIXTEEN else codes).sub_(_zero(bits))


def _rounded(groups: Tensor, most: int) -> tuple[Tensor, Tensor]:
    """The levels of ``groups`` [m, GROUP], from -``most`` to ``most``, and their steps [m]. It overwrites the
    groups."""
    steps = groups.abs().amax(1).mul_(ROUNDED_UP / most).bfloat16()
    return groups.div_(steps.clamp(min=TINY)[:, None]).round_().clamp_(-most, most), steps


def _ternary(groups: Tensor) -> tuple[Tensor, Tensor]:
    """As `_rounded` with three levels, by the rule of `Ternary`."""
    sizes = groups.abs()
    mean = sizes.sum(1, keepdim=True) / sizes.sign().sum(1, keepdim=True).clamp_(min=1)
    kept = sizes.sub(mean, alpha=0.75).sign_().clamp_(min=0)
    steps = sizes.mul_(kept).sum(1) / kept.sum(1).clamp_(min=1)
    return kept.mul_(groups.sign_()), steps.bfloat16()


@cache
def _levels(bits: Bits, device: torch.device) -> Tensor:
    """The levels that each byte stands for. [256, k]"""
    base, count = DIGITS[bits]
    codes = torch.arange(256, device="cpu")[:, None] // base ** torch.arange(count, device="cpu") % base
    return (codes - _zero(bits)).float().to(device)


COMPILED = 1 << 18
"""A model with more numbers uses the kernels, even if it is not kept in blocks. They pack 680,000 numbers in 1.4 ms,
where torch needs 5 to 7. To load them takes a process 0.3 to 0.8 s, and 90 MB."""
Tensors = Sequence[Tensor | None]
"""The weights or the gradients of a model, by parameter. None stands for zeros."""


class PackedPiece(NamedTuple):
    """The bytes that `Packer.pack` has made of a bucket, with a checksum of the tensors that they came from."""

    data: Tensor  # uint8, in main memory
    fingerprint: Tensor  # of the tensors as they were read, or from just before
    is_finite: bool  # of a weight delta. If it is not, its data and the mirror are of no use.


class Packer:
    """Encodes and decodes the weight deltas of a model with these ``buckets``, or with ``is_gradient`` its gradients.

    It keeps no state between calls, so several threads may share one: the caller passes in the mirror or the remainder.
    Each method works on the device of that state, on the calling thread's stream. A weight delta decodes to the same
    bits on every device.
    """

    def __init__(self, buckets: BucketLayout, is_gradient: bool) -> None:
        self.buckets = buckets
        self._is_gradient = is_gradient
        self._formats = {bits: [self._format(bucket, bits) for bucket in buckets] for bits in Bits}

    def _format(self, bucket: Bucket, bits: Bits) -> PieceFormat:
        return piece_format(tuple(bucket.tiles[k].shape for k in bucket.order), bits, self._is_gradient)

    def bytes(self, bits: Bits, index: int | None = None) -> int:
        """Return the size in bytes of the piece with this ``index``, or without one of the whole message."""
        formats = self._formats[bits]
        return sum(form.bytes for form in formats) if index is None else formats[index].bytes

    def _tiles(self, index: int, bits: Bits) -> Iterator[tuple[TileFormat, Tile, int]]:
        """The tiles of a piece, with their formats and the places of their bytes."""
        bucket, at = self.buckets[index], 0
        for form, k in zip(self._formats[bits][index].tiles, bucket.order, strict=True):
            yield form, bucket.tiles[k], at
            at += form.bytes

    def kernels(self, device: torch.device = CPU) -> dict[str, int] | None:
        """The compiled kernels, if they fit. The first call may take seconds."""
        size = self.buckets.size
        fits = device == CPU and self.buckets.dtype is torch.float32 and (size > COMPILED or is_large(size))
        return tile_kernels() if fits else None

    # making a piece

    @torch.no_grad()
    def pack(self, index: int, bits: Bits, tensors: Tensors, state: Tensor) -> PackedPiece:
        """Encode the bucket with this ``index`` of ``tensors``, and update the bucket's ``state`` [size] in place.

        For a weight delta, the state is the mirror. The piece encodes the difference from it, and is then added to it.

        For a gradient, the state is the remainder: what rounding has dropped from the last gradient, which this piece
        makes up for. A remainder with a larger norm than the gradient is scaled down to that norm, because it comes
        from a spike that the main worker has clipped. A dense gradient has no state.
        """
        bucket, form = self.buckets[index], self._formats[bits][index]
        piece = pages.empty(form.bytes, torch.uint8)
        kernels = self.kernels(state.device)
        if kernels is None:
            x = _gather(bucket.tiles, tensors, state.new_empty(bucket.size))
            mark = fingerprint(x)
            data = piece if x.is_cpu else x.new_empty(form.bytes, dtype=torch.uint8)
            encode = _encode_gradient if self._is_gradient else _encode_weight_delta
            encode(bucket, form, x, state, data)
            if not data.is_cpu:
                download(data, piece)
        elif bits is Bits.DENSE:  # without a copy in between
            mark, parts = self.fingerprint(index, tensors, CPU), form.decode(piece)
            for k, part in zip(bucket.order, parts, strict=True):
                _gather([bucket.tiles[k]], tensors, part)
            if not self._is_gradient:
                torch._foreach_copy_(bucket.split(state), list(parts))
        else:
            mark, calls, alive = torch.zeros(1, dtype=torch.int64, device=CPU), list[int](), list[Tensor]()
            kernel = kernels["pack_gradient" if self._is_gradient else "pack_weight_delta"]
            for tile_form, tile, at in self._tiles(index, bits):
                numbers = _address(tile, tensors, alive), state.data_ptr() + 4 * tile.offset
                calls += kernels["fingerprint"], 3, numbers[0], tile.shape.size, mark.data_ptr()
                calls += kernel, 8, *numbers, piece.data_ptr() + at, *_words(tile_form)
            return PackedPiece(piece, mark, _run(calls))
        return PackedPiece(piece, mark, self._is_gradient or form.is_finite(piece))

    @torch.no_grad()
    def fingerprint(self, index: int, tensors: Tensors, device: torch.device) -> Tensor:
        """A checksum of a bucket of ``tensors``, on the ``device``, which nothing waits for. int64 [n]"""
        bucket = self.buckets[index]
        if (kernels := self.kernels(device)) is None:
            x = torch.empty(bucket.size, dtype=self.buckets.dtype, device=device)
            return fingerprint(_gather(bucket.tiles, tensors, x))
        result, calls, alive = torch.zeros(1, dtype=torch.int64, device=CPU), list[int](), list[Tensor]()
        for tile in (bucket.tiles[k] for k in bucket.order):
            calls += kernels["fingerprint"], 3, _address(tile, tensors, alive), tile.shape.size, result.data_ptr()
        _run(calls)
        return result

    # reading a piece

    @torch.no_grad()
    def unpack(self, index: int, bits: Bits, piece: Tensor, target: Tensor, adds: bool) -> Tensor:
        """Write the numbers of a piece into ``target`` [size], or add them. If they are a gradient, it returns the sum
        of their squares, 0-dim on the target's device. If that device is full, the target stays as it was."""
        if bits is not Bits.DENSE and (kernels := self.kernels(target.device)) is not None:
            squares, calls = torch.zeros((), dtype=torch.float64, device=CPU), list[int]()
            for form, tile, at in self._tiles(index, bits):
                to = target.data_ptr() + 4 * tile.offset
                base = to if adds else 0  # the address of the numbers to which it adds, if any
                calls += kernels["unpack"], 11, to, base, piece.data_ptr() + at, *_words(form)
                calls += 0, form.shape.size, squares.data_ptr()
            _run(calls)
            return squares
        decoded = self._formats[bits][index].decode(piece if target.is_cpu else upload(piece, target.device))
        tiles = _as(target.dtype, decoded)
        squares = torch.stack(torch._foreach_norm(tiles)).square_().sum() if self._is_gradient else target.new_zeros(())
        _write(self.buckets[index].split(target), tiles, adds)
        return squares

    def moved(self, x: Tensor, bits: Bits, pieces: Sequence[Tensor]) -> Tensor:
        """The model ``x`` [d] after the weight delta with these ``pieces``. One in blocks is computed only when it is
        needed."""
        if not isinstance(x, Vector):
            return self._moved_part(bits, pieces, 0, len(x), x.cpu()).to(x.device)
        moved = []
        for k, block in enumerate(x.blocks):
            start, stop = k * blocks.BLOCK, k * blocks.BLOCK + block.size
            needed = range(self.buckets.at(start), self.buckets.at(stop - 1) + 1)
            compute = partial(self._moved_part, bits, {index: pieces[index] for index in needed}, start, stop)
            moved.append(Block(Formula(compute, () if bits is Bits.DENSE else (block,)), block.size))
        return Vector(moved, len(x), x.dtype)

    def _moved_part(
        self, bits: Bits, pieces: Sequence[Tensor] | dict[int, Tensor], start: int, stop: int, old: Tensor | None = None
    ) -> Tensor:
        """The numbers from ``start`` to ``stop`` after a weight delta. They were ``old`` before, which a dense one
        ignores."""
        new, calls = pages.empty(stop - start, self.buckets.dtype), list[int]()
        old = new if old is None else old.contiguous()
        kernels, squares = self.kernels(), torch.zeros((), dtype=torch.float64, device=CPU)
        for index in range(self.buckets.at(start), self.buckets.at(stop - 1) + 1):
            bucket, piece = self.buckets[index], pieces[index]
            for form, tile, at in self._tiles(index, bits):
                shift = bucket.start + tile.offset - start  # from a place in the tile to that in the result
                low, high = max(0, -shift), min(form.shape.size, len(new) - shift)
                if low >= high:
                    continue
                if bits is not Bits.DENSE and kernels is not None:
                    addresses = (t.data_ptr() + 4 * (low + shift) for t in (new, old))
                    calls += kernels["unpack"], 11, *addresses, piece.data_ptr() + at, *_words(form)
                    calls += low, high, squares.data_ptr()
                    continue
                numbers = piece_format((form.shape,), bits, False).decode(piece[at : at + form.bytes])[0][low:high]
                part = slice(low + shift, high + shift)
                new[part] = numbers if bits is Bits.DENSE else old[part] + numbers
        _run(calls)
        return new


def coding_device(tensor: Tensor) -> torch.device:
    """Where the pieces of a bucket with this ``tensor`` are made and read."""
    return CPU if tensor.device.type in ENCODED_ON_CPU else tensor.device


@torch.no_grad()
def scatter(bucket: Bucket, numbers: Tensor, tensors: Tensors, adds: bool = False) -> None:
    """Write the ``numbers`` [size] of a bucket into the ``tensors`` that are not None, or add them."""
    targets, sources = [], []
    by_tile = numbers.split_with_sizes([tile.shape.size for tile in bucket.tiles])
    for tile, own in zip(bucket.tiles, by_tile, strict=True):
        tensor = tensors[tile.tensor]
        if tensor is None:
            continue
        for part, source in beside(tile.parts(tensor), own):
            if part.device == source.device:
                targets.append(part)
                sources.append(source)
            elif adds:  # one at a time, since that device may be full
                part.add_(source.to(part.device))
            else:
                part.copy_(source.to(part.dtype))
    if targets:
        _write(targets, sources, adds)


def _write(targets: list[Tensor], sources: list[Tensor], adds: bool) -> None:
    if adds:
        torch._foreach_add_(targets, sources)
    else:
        torch._foreach_copy_(targets, sources)


def _gather(tiles: Sequence[Tile], tensors: Tensors, into: Tensor) -> Tensor:
    """Copy the numbers of ``tiles`` into a flat tensor, one after the other. Returns it."""
    parts, device = [], into.device
    for tile in tiles:
        tensor = tensors[tile.tensor]
        parts += [into.new_zeros(()).expand(tile.shape.size)] if tensor is None else tile.parts(tensor)
    return join([(part if part.device == device else part.to(device)).reshape(-1) for part in parts], into)


def _encode_weight_delta(bucket: Bucket, form: PieceFormat, x: Tensor, mirror: Tensor, data: Tensor) -> None:
    """`Packer.pack` of the weights ``x`` [size] into ``data``, by torch. It overwrites ``x``."""
    if form.bits is Bits.DENSE:
        torch._foreach_copy_(bucket.split(mirror), list(form.encode(bucket.split(x), data)))
    else:
        torch._foreach_add_(bucket.split(mirror), _as(x.dtype, form.encode(bucket.split(x.sub_(mirror)), data)))


def _encode_gradient(bucket: Bucket, form: PieceFormat, x: Tensor, remainder: Tensor, data: Tensor) -> None:
    """As `_encode_weight_delta`, for a gradient."""
    if form.bits is Bits.DENSE:
        form.encode(bucket.split(x), data)
        return
    sizes = [tile.shape.size for tile in bucket.tiles]
    norms = torch._foreach_norm([*x.split_with_sizes(sizes), *remainder.split_with_sizes(sizes)])
    new, old = torch.stack(norms).view(2, -1)
    kept = new.div_(old).clamp_(max=1).nan_to_num_()
    by_number = torch.cat([factor.expand(size) for factor, size in zip(kept, sizes, strict=True)])
    tiles = bucket.split(torch.addcmul(x, remainder.nan_to_num_(0, 0, 0), by_number, out=remainder))
    torch._foreach_sub_(tiles, _as(x.dtype, form.encode(tiles, data)))


def _as(dtype: torch.dtype, tiles: Sequence[Tensor]) -> list[Tensor]:
    """Flat ``tiles`` in a ``dtype``. CUDA adds two lists in one kernel only if they have the same."""
    if tiles[0].is_cpu or all(tile.dtype is dtype for tile in tiles):
        return [tile.to(dtype) for tile in tiles]
    sizes = [len(tile) for tile in tiles]
    return list(join(tiles, tiles[0].new_empty(sum(sizes), dtype=dtype)).split_with_sizes(sizes))


def _address(tile: Tile, tensors: Tensors, alive: list[Tensor]) -> int:
    """Return the address of a tile's numbers as float32 in main memory. If that takes a copy, it is appended to
    ``alive``."""
    tensor = tensors[tile.tensor]
    if tensor is not None and tensor.dtype is torch.float32 and tensor.is_cpu and tensor.is_contiguous():
        if tensor.numel() < tile.start + tile.shape.size:
            raise RuntimeError(f"parameter number {tile.tensor} has shrunk to the shape {tuple(tensor.shape)}")
        return tensor.data_ptr() + 4 * tile.start
    alive.append(_gather([tile], tensors, pages.empty(tile.shape.size, torch.float32)))
    return alive[-1].data_ptr()


def _words(form: TileFormat) -> tuple[int, ...]:
    return form.shape.size, form.bits, form.shape.columns, form.rows, form.columns


def _run(calls: Sequence[int]) -> bool:
    """See `Compiler.run`."""
    if not calls:
        return True
    own = compiler()
    return own is None or own.run(calls)


PAIRS = (
    (Bits.DENSE, Bits.DENSE),
    (Bits.SIXTEEN, Bits.SIXTEEN),
    (Bits.EIGHT, Bits.EIGHT),
    (Bits.EIGHT, Bits.FOUR),
    (Bits.FOUR, Bits.FOUR),
    (Bits.FOUR, Bits.TERNARY),
)
"""The finest first. The rounding of a gradient changes the result more than that of a weight delta, so the weight delta
gives way first."""
LEAST_COMPRESSED = 256
"""A model with fewer parameters is never compressed."""


class Coding(NamedTuple):
    """The quantization of a shared step: a codec for gradients, one for weight deltas, and the sizes of both messages
    in bytes."""

    gradient: Bits
    weight_delta: Bits
    gradient_bytes: float
    weight_delta_bytes: float
    pieces: int  # in a message

    @property
    def bytes(self) -> float:
        return self.gradient_bytes + self.weight_delta_bytes

    def __str__(self) -> str:
        if self.gradient is self.weight_delta:
            return f"{self.weight_delta} messages"
        return f"{self.gradient} gradients and {self.weight_delta} weight deltas"


class PackerPair(NamedTuple):
    """The two `Packer` objects of a model, for its weight deltas and for its gradients. They are all that a process
    needs to encode and decode its messages."""

    weight_deltas: Packer
    gradients: Packer

    @classmethod
    def of(cls, buckets: BucketLayout) -> PackerPair:
        return cls(Packer(buckets, is_gradient=False), Packer(buckets, is_gradient=True))

    @property
    def buckets(self) -> BucketLayout:
        return self.weight_deltas.buckets

    def codings(self, bits: float | None = None) -> list[Coding]:
        """Return the codings that a run can choose from, the finest first. Each has shorter messages than the one
        before. If the user has limited the ``bits`` per number, only one is returned."""
        found: list[Coding] = []
        pairs = PAIRS if self.buckets.size >= LEAST_COMPRESSED else PAIRS[:1]
        for up, down in pairs:
            coding = Coding(up, down, self.gradients.bytes(up), self.weight_deltas.bytes(down), len(self.buckets))
            if not found or coding.bytes < found[-1].bytes:
                found.append(coding)
        if bits is None:
            return found
        dense_bits = 8 * found[0].weight_delta_bytes / self.buckets.size
        if bits >= min(dense_bits, 32):
            return found[:1]
        fitting = [coding for coding in found if coding.gradient <= bits]
        return fitting[:1] or found[-1:]
