"""Encodes and decodes the piece of one bucket, on the device that has its numbers. Only encoded bytes leave a device.

A float32 model in main memory uses the compiled kernels of `kernels.tiles`, unless it is small. Any other model uses
the torch code of `codecs`. A `Coding` names the two codecs with which a step sends its gradients and its weight delta.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from ..core.compression import ENCODED_ON_CPU
from ..core.tiles import Bits
from ..kernels import blocks, pages
from ..kernels.blocks import CPU, Block, Formula, beside
from ..kernels.compiler import compiler, tile_kernels
from ..kernels.devices import download, upload
from ..kernels.vector import Vector, is_large
from ..model.parameters import fingerprint
from .buckets import Bucket, BucketLayout, Tile
from .codecs import PieceFormat, TileFormat, join, piece_format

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
