"""Makes and reads the piece of one bucket, on the device that has its numbers. Only packed bytes leave a device.

Large float32 models in main memory use the kernels of `kernels.tiles`. All others use the definitions of `codecs`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from ..core.compression import ENCODED_ON_CPU
from ..kernels import blocks, pages
from ..kernels.blocks import CPU, Block, Formula, beside
from ..kernels.compiler import compiler, tile_kernels
from ..kernels.vector import Vector, is_large
from ..model.block_parameters import fingerprint
from .buckets import Bucket, Buckets, Tile
from .codecs import Bits, TileFormat, decode_tiles, encode_tiles, tile_format

Tensors = Sequence[Tensor | None]
"""The weights or the gradients of a model, by parameter. None stands for zeros."""


class PackedPiece(NamedTuple):
    """The result of `Packer.pack`."""

    data: Tensor  # uint8, in main memory
    fingerprint: Tensor  # of the tensors, from just before they were read
    is_finite: bool  # of a move. If it is not, its data and the mirror are of no use.


class Packer:
    """Codes the moves of a model with these ``buckets``, or with ``is_gradient`` its gradients."""

    def __init__(self, buckets: Buckets, is_gradient: bool) -> None:
        self.buckets = buckets
        self._is_gradient = is_gradient
        self._bytes = {
            bits: [sum(form.bytes * len(tiles) for form, tiles, _ in self._sections(each, bits)) for each in buckets]
            for bits in Bits
        }

    def bytes(self, bits: Bits, index: int | None = None) -> int:
        """Those of the piece with this ``index``, or of the whole message."""
        return sum(self._bytes[bits]) if index is None else self._bytes[bits][index]

    def _sections(self, bucket: Bucket, bits: Bits) -> Iterator[tuple[TileFormat, list[Tile], int]]:
        """The tiles of each shape, with their format and the place of their bytes in a piece."""
        at = 0
        for shape, tiles in bucket.tiles.items():
            yield (form := tile_format(shape, bits, self._is_gradient)), tiles, at
            at += form.bytes * len(tiles)

    def kernels(self, device: torch.device = CPU) -> dict[str, int] | None:
        """The compiled kernels, if they fit. The first call may take seconds."""
        fits = device == CPU and self.buckets.dtype is torch.float32 and is_large(self.buckets.size)
        return tile_kernels() if fits else None

    # making a piece

    @torch.no_grad()
    def pack(self, index: int, bits: Bits, tensors: Tensors, state: Tensor) -> PackedPiece:
        """The piece for a bucket of ``tensors``. It updates the bucket's ``state`` [size].

        The state of a move is the mirror: the piece has the difference from it, and is then added to it. That of a
        gradient is its remainder: what rounding has dropped from the last one, which this piece makes up for. A
        remainder that is longer than its gradient is shrunk to that length, because it comes from a spike that the main
        worker has clipped. A dense gradient has no state.
        """
        bucket, piece = self.buckets[index], pages.empty(self.bytes(bits, index), torch.uint8)
        if bits is not Bits.DENSE and (kernels := self.kernels(state.device)) is not None:
            mark, calls, alive = torch.zeros(1, dtype=torch.int64, device=CPU), list[int](), list[Tensor]()
            kernel = kernels["pack_gradient" if self._is_gradient else "pack_move"]
            for form, tile, at in self._tiles(bucket, bits):
                numbers = _address(tile, tensors, alive), state.data_ptr() + 4 * tile.offset
                calls += kernels["fingerprint"], 3, numbers[0], form.shape.size, mark.data_ptr()
                calls += kernel, 8, *numbers, piece.data_ptr() + at, *_words(form)
            return PackedPiece(piece, mark, _run(calls))
        sections, mark = [], self.fingerprint(index, tensors, state.device)
        for form, tiles, at in self._sections(bucket, bits):
            if bits is Bits.DENSE and state.is_cpu:  # without a copy in between
                data = piece[at : at + form.bytes * len(tiles)]
                _gather(tiles, tensors, data.view(form.shape.dtype))
            else:
                x = state.new_empty(len(tiles), form.shape.size, dtype=form.shape.dtype if bits is Bits.DENSE else None)
                data = self._encode(form, _gather(tiles, tensors, x), _views(tiles, state))
                sections.append(data.flatten())
            if bits is Bits.DENSE and not self._is_gradient:
                torch._foreach_copy_(_views(tiles, state), decode_tiles(form, data.view(len(tiles), -1)).unbind())
        if sections:
            piece.copy_(torch.cat(sections))
        return PackedPiece(piece, mark, self._is_gradient or self._is_finite(bucket, bits, piece))

    def _is_finite(self, bucket: Bucket, bits: Bits, piece: Tensor) -> bool:
        """Whether all numbers of a piece are. Unless it is dense, its steps tell."""
        for form, tiles, at in self._sections(bucket, bits):
            data = piece[at : at + form.bytes * len(tiles)].view(len(tiles), -1)
            if bits is Bits.DENSE:
                numbers = data.view(form.shape.dtype)
            else:
                numbers = data[:, form.codes : form.codes + form.steps].flatten().clone().view(torch.bfloat16)
            if not (math.isfinite(numbers.sum()) or numbers.isfinite().all()):
                return False
        return True

    def _encode(self, form: TileFormat, x: Tensor, states: list[Tensor]) -> Tensor:
        if form.bits is Bits.DENSE:
            return encode_tiles(form, x)
        old = torch.stack(states)
        if not self._is_gradient:
            data = encode_tiles(form, x.sub_(old))
            torch._foreach_add_(states, decode_tiles(form, data).to(x.dtype).unbind())
            return data
        kept = (x.norm(dim=1) / old.norm(dim=1)).clamp_(max=1).nan_to_num_()
        data = encode_tiles(form, x.addcmul_(old.nan_to_num_(0, 0, 0), kept[:, None]))
        torch._foreach_copy_(states, x.sub_(decode_tiles(form, data)).unbind())
        return data

    def _tiles(self, bucket: Bucket, bits: Bits) -> Iterator[tuple[TileFormat, Tile, int]]:
        for form, tiles, at in self._sections(bucket, bits):
            yield from ((form, tile, at + k * form.bytes) for k, tile in enumerate(tiles))

    @torch.no_grad()
    def fingerprint(self, index: int, tensors: Tensors, device: torch.device) -> Tensor:
        """A checksum of a bucket of ``tensors``, on the ``device``, which nothing waits for. int64 [n]"""
        bucket = self.buckets[index]
        if (kernels := self.kernels(device)) is None:
            tiles = [tile for same in bucket.tiles.values() for tile in same]
            return fingerprint(
                _gather(tiles, tensors, torch.empty(bucket.size, dtype=self.buckets.dtype, device=device))
            )
        result, calls, alive = torch.zeros(1, dtype=torch.int64, device=CPU), list[int](), list[Tensor]()
        for same in bucket.tiles.values():
            for tile in same:
                calls += kernels["fingerprint"], 3, _address(tile, tensors, alive), tile.shape.size, result.data_ptr()
        _run(calls)
        return result

    # reading a piece

    @torch.no_grad()
    def unpack(self, index: int, bits: Bits, piece: Tensor, target: Tensor, adds: bool) -> Tensor:
        """Write the numbers of a piece into ``target`` [size], or add them. Returns the sum of their squares if they are
        a gradient, 0-dim on the target's device."""
        bucket = self.buckets[index]
        if bits is not Bits.DENSE and (kernels := self.kernels(target.device)) is not None:
            squares, calls = torch.zeros((), dtype=torch.float64, device=CPU), list[int]()
            for form, tile, at in self._tiles(bucket, bits):
                to = target.data_ptr() + 4 * tile.offset
                calls += kernels["unpack"], 11, to, to * adds, piece.data_ptr() + at, *_words(form)
                calls += 0, form.shape.size, squares.data_ptr()
            _run(calls)
            return squares
        piece, squares = piece.to(target.device), target.new_zeros(())
        for form, tiles, at in self._sections(bucket, bits):
            x = decode_tiles(form, piece[at : at + form.bytes * len(tiles)].view(len(tiles), -1)).to(target.dtype)
            (torch._foreach_add_ if adds else torch._foreach_copy_)(_views(tiles, target), x.unbind())
            if self._is_gradient:
                squares += torch.linalg.vector_norm(x).square()
        return squares

    def moved(self, x: Tensor, bits: Bits, pieces: Sequence[Tensor]) -> Tensor:
        """The model ``x`` [d] after the move with these ``pieces``. One in blocks is computed only when it is needed."""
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
        """The numbers from ``start`` to ``stop`` after a move. They were ``old`` before, which a dense one ignores."""
        new, calls = pages.empty(stop - start, self.buckets.dtype), list[int]()
        old = new if old is None else old.contiguous()
        kernels, squares = self.kernels(), torch.zeros((), dtype=torch.float64, device=CPU)
        for index in range(self.buckets.at(start), self.buckets.at(stop - 1) + 1):
            bucket, piece = self.buckets[index], pieces[index]
            for form, tile, at in self._tiles(bucket, bits):
                shift = bucket.start + tile.offset - start  # from a place in the tile to that in the result
                low, high = max(0, -shift), min(form.shape.size, len(new) - shift)
                if low >= high:
                    continue
                if bits is not Bits.DENSE and kernels is not None:
                    addresses = (t.data_ptr() + 4 * (low + shift) for t in (new, old))
                    calls += kernels["unpack"], 11, *addresses, piece.data_ptr() + at, *_words(form)
                    calls += low, high, squares.data_ptr()
                    continue
                numbers = decode_tiles(form, piece[at : at + form.bytes][None])[0, low:high]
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
    for tile in (tile for same in bucket.tiles.values() for tile in same):
        if (tensor := tensors[tile.tensor]) is not None:
            for part, source in beside(tile.parts(tensor), numbers[tile.offset : tile.offset + tile.shape.size]):
                targets.append(part)
                sources.append(source if source.device == part.device else source.to(part.device))
    if targets:
        (torch._foreach_add_ if adds else torch._foreach_copy_)(targets, sources)


def _gather(tiles: Sequence[Tile], tensors: Tensors, into: Tensor) -> Tensor:
    """Copy the numbers of ``tiles`` into a contiguous tensor, one after the other. Returns it."""
    parts = []
    for tile in tiles:
        tensor = tensors[tile.tensor]
        parts += [into.new_zeros(()).expand(tile.shape.size)] if tensor is None else tile.parts(tensor)
    parts = [part.reshape(-1) if part.device == into.device else part.reshape(-1).to(into.device) for part in parts]
    torch.cat(parts, out=into.view(-1))
    return into


def _views(tiles: Sequence[Tile], state: Tensor) -> list[Tensor]:
    return [state[tile.offset : tile.offset + tile.shape.size] for tile in tiles]


def _address(tile: Tile, tensors: Tensors, alive: list[Tensor]) -> int:
    """That of a tile's numbers as float32 in main memory. A copy that is needed for that is added to ``alive``."""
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
    return not calls or (own := compiler()) is None or own.run(calls)
