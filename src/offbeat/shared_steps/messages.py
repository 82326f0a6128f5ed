"""The model-sized vectors that workers keep between their messages. Each is stored in buckets, on the model's devices.

| who | keeps | because |
|---|---|---|
| every worker | a `Mirror` | a weight delta is the difference from the weights that the helpers have |
| a helper | a `Remainder` | a gradient makes up for what quantization has dropped from the last one |
| the main worker | a `GradientSum` | a helper's gradient is decoded as it arrives, but counts only once complete |

Each is a `ModelCopy`, which moves to main memory when its device is full.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import wraps
from typing import Concatenate, NamedTuple

import torch
from torch import Tensor

from ..core.descent import look_ahead
from ..core.tiles import Bits
from ..kernels.blocks import CPU
from ..kernels.devices import Fence, is_out_of_memory
from ..kernels.home import Home
from ..kernels.vector import dense
from .pieces import PackedPiece, Packer, Tensors, coding_device, scatter


class BucketPiece(NamedTuple):
    """One bucket's part of a weight delta or of a gradient, as encoded bytes with their codec."""

    bits: Bits
    data: Tensor  # uint8, in main memory


def devices_of(packer: Packer, tensors: Sequence[Tensor]) -> list[torch.device]:
    """Return the device on which each bucket is encoded and decoded, for a model with these ``tensors``."""
    return [coding_device(tensors[bucket.tensors[0]]) for bucket in packer.buckets]


def _changed(packer: Packer, fingerprints: Mapping[int, Tensor], tensors: Tensors) -> list[int]:
    """Return the buckets of ``tensors`` that no longer match their ``fingerprints``. It waits for the device only
    once."""
    differ = [(old != packer.fingerprint(index, tensors, old.device)).any() for index, old in fingerprints.items()]
    if not differ:
        return []
    flags = torch.stack([each.to(differ[0].device) for each in differ]).tolist()
    return [index for index, flag in zip(fingerprints, flags, strict=True) if flag]


class ModelCopy(ABC):
    """The base class of the model-sized vectors that a worker keeps for its messages.

    Only one thread at a time may use one. If its device runs out of memory, a method moves the whole vector to main
    memory and starts again, so the caller sees no error. `has_lacked_memory` then tells the owner.

    Args:
        devices: The device of each bucket.
    """

    def __init__(self, devices: Sequence[torch.device]) -> None:
        self.devices = list(devices)
        self.has_lacked_memory = False
        """Whether the vector has had to move to main memory because its device was full."""

    def move_to(self, devices: Sequence[torch.device]) -> None:
        """Move the buckets to these ``devices``. Moving to main memory allocates nothing on any other device."""
        if self.devices != list(devices):
            Fence(set(self.devices)).wait()  # the kernels of work that has failed may still use what is dropped
            self.devices = list(devices)
            self._follow_devices()

    @abstractmethod
    def _follow_devices(self) -> None:
        """Move or drop every tensor that is not on its bucket's device."""


def _gives_way[C: "ModelCopy", **P, T](method: Callable[Concatenate[C, P], T]) -> Callable[Concatenate[C, P], T]:
    """Make a ``method`` of a `ModelCopy` start again in main memory if its device is full.

    Whatever the method changes before its last allocation must be safe to do twice, or be dropped by
    `ModelCopy.move_to`.
    """

    @wraps(method)
    def attempt(copy: C, /, *args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return method(copy, *args, **kwargs)
        except RuntimeError as error:
            if not is_out_of_memory(error) or set(copy.devices) == {CPU}:
                raise
        copy.has_lacked_memory = True
        copy.move_to([CPU] * len(copy.devices))
        return method(copy, *args, **kwargs)

    return attempt


class Mirror(ModelCopy):
    """The weights that result from adding up all published weight deltas. All workers and the host have the same bits.

    The main worker updates its mirror with `publish`, and a helper with `follow`. Both work on one bucket at a time, so
    the mirror is a consistent version of the model only between two weight deltas. The main worker's true weights
    differ from it by what quantization has dropped, and the next weight delta includes that difference.

    Args:
        packer: Encodes and decodes the weight deltas.
        x: The initial weights, as a vector [d].
        devices: The device of each bucket.
    """

    def __init__(self, packer: Packer, x: Tensor, devices: Sequence[torch.device]) -> None:
        super().__init__(devices)
        self.packer = packer
        self._parts: list[Tensor] = []
        self._published: dict[int, Tensor] = {}  # the fingerprints of the weights, by bucket
        self._weight_deltas: dict[
            int, BucketPiece | Tensor
        ] = {}  # the last one, or the numbers before it if it is dense
        self.load(x)

    def load(self, x: Tensor) -> None:
        """Replace the weights with ``x`` [d], which may be computed from `vector`."""
        self._weight_deltas.clear()
        for index, bucket in enumerate(self.packer.buckets):
            self._load(index, x[bucket.start : bucket.start + bucket.size])

    @_gives_way
    def _load(self, index: int, x: Tensor) -> None:
        if index == len(self._parts):
            self._parts.append(torch.empty(len(x), dtype=self.packer.buckets.dtype, device=self.devices[index]))
        self._parts[index].copy_(dense(x))

    @_gives_way
    def _follow_devices(self) -> None:
        self._published.clear()  # another device has other fingerprints
        for index, device in enumerate(self.devices[: len(self._parts)]):
            self._parts[index] = self._parts[index].to(device)
            kept = self._weight_deltas.get(index)
            if isinstance(kept, Tensor):
                self._weight_deltas[index] = kept.to(device)

    def vector(self) -> Tensor:
        """Return the weights as a vector [d]. It is no copy, and changes with the mirror."""
        return Home(self._parts.__getitem__, list(map(len, self._parts)), self.packer.buckets.dtype).lend()

    @_gives_way
    def publish(self, index: int, bits: Bits, weights: Tensors) -> PackedPiece:
        """Encode the difference between the main worker's ``weights`` and the bucket with this ``index``, and add it to
        the mirror. Returns the piece with which other workers can `follow`."""
        packed = self.packer.pack(index, bits, weights, self._parts[index])
        self._published[index] = packed.fingerprint
        return packed

    @_gives_way
    def has_published(self, weights: Tensors) -> bool:
        """Whether the ``weights`` are unchanged since they were last published. This reads all of them, since a script
        may edit them through ``.data``."""
        return len(self._published) == len(self._parts) and not _changed(self.packer, self._published, weights)

    @_gives_way
    def follow(self, index: int, piece: BucketPiece, keeps_weight_delta: bool = False) -> None:
        """Apply a ``piece`` of a weight delta to the bucket with this ``index``. With ``keeps_weight_delta``, the
        mirror also remembers it, and so can `estimate` the next weights."""
        self._weight_deltas.pop(index, None)
        if keeps_weight_delta:
            self._weight_deltas[index] = self._parts[index].clone() if piece.bits is Bits.DENSE else piece
        self.packer.unpack(index, *piece, self._parts[index], adds=piece.bits is not Bits.DENSE)

    def has_weight_delta(self, buckets: int) -> bool:
        """Whether the mirror remembers the last weight delta for this many ``buckets``, counted from the first."""
        return all(index in self._weight_deltas for index in range(buckets))

    def estimate(self, index: int) -> Tensor:
        """Predict a bucket's weights [size] after one more step, by extrapolating the last weight delta with
        `look_ahead`."""
        part, kept = self._parts[index], self._weight_deltas[index]
        if isinstance(kept, Tensor):
            return look_ahead(part, part - kept)
        weight_delta = torch.empty_like(part)
        self.packer.unpack(index, *kept, weight_delta, adds=False)
        return look_ahead(part, weight_delta)

    @_gives_way
    def write(self, index: int, weights: Tensors, is_early: bool = False) -> None:
        """Copy a bucket into a helper's ``weights``, or its `estimate` if the job ``is_early``. The version counters of
        the weights do not change, so autograd does not reject a pass that is under way."""
        bucket, targets = self.packer.buckets[index], list(weights)
        with torch._C.DisableTorchFunctionSubclass():  # by which the script waits for them
            for k in bucket.tensors:
                if (weight := weights[k]) is not None:
                    targets[k] = weight.data
        scatter(bucket, self.estimate(index) if is_early else self._parts[index], targets)


class Remainder(ModelCopy):
    """A helper's error feedback: what quantization has dropped from its last gradient, which `pack` adds to the next
    one.

    It takes no memory while gradients are sent unquantized. It also remembers a checksum of each bucket that it has
    packed, so that `changed` can find the buckets that were sent before they were final. The owner clears `sent` after
    each job.
    """

    def __init__(self, packer: Packer, devices: Sequence[torch.device]) -> None:
        super().__init__(devices)
        self._packer = packer
        self._parts: dict[int, Tensor] = {}
        self.sent: dict[int, Tensor] = {}
        """The checksum of each bucket that was packed since the owner last cleared this."""

    def _follow_devices(self) -> None:
        """Drop the remainder instead of moving it. That only leaves the rounding of one gradient uncorrected."""
        self._parts.clear()
        self.sent.clear()

    @_gives_way
    def pack(self, index: int, bits: Bits, gradients: Tensors) -> BucketPiece:
        """Encode the bucket with this ``index`` of the ``gradients``, together with its remainder, and keep the new
        remainder."""
        size = 0 if bits is Bits.DENSE else self._packer.buckets[index].size
        part = self._parts.get(index)
        if part is None or len(part) != size:
            part = self._parts[index] = torch.zeros(size, dtype=self._packer.buckets.dtype, device=self.devices[index])
        data, self.sent[index], _ = self._packer.pack(index, bits, gradients, part)
        return BucketPiece(bits, data)

    @_gives_way
    def changed(self, buckets: Collection[int], gradients: Tensors) -> list[int]:
        """Return those of the ``buckets`` whose ``gradients`` have changed since they were packed, or whose checksum
        was lost."""
        known = {index: self.sent[index] for index in buckets if index in self.sent}
        return [*(index for index in buckets if index not in known), *_changed(self._packer, known, gradients)]


class GradientSum(ModelCopy):
    """The sum of the helpers' gradients in one step. It takes one vector, however many helpers there are.

    Each piece is added when it arrives, and is also kept in its encoded form. If a helper fails, or sends a bucket
    again, the affected sums are rebuilt from the pieces that count. So `add_to` adds exactly the gradients of the jobs
    that it is given, and nothing reaches the script before that call.
    """

    def __init__(self, packer: Packer, devices: Sequence[torch.device]) -> None:
        super().__init__(devices)
        self._packer = packer
        self._sums: dict[int, Tensor] = {}  # by bucket
        self._added: dict[int, list[BucketPiece]] = {}  # to each sum
        self._pieces: dict[object, dict[int, tuple[BucketPiece, Tensor]]] = {}  # by job and bucket, with their squares

    def _follow_devices(self) -> None:
        """Drop the sums instead of moving them. `add_to` rebuilds them from the pieces."""
        self._sums.clear()
        for added in self._added.values():
            added.clear()
        for pieces in self._pieces.values():
            pieces.update({index: (piece, squares.cpu()) for index, (piece, squares) in pieces.items()})

    @_gives_way
    def add(self, job: object, index: int, piece: BucketPiece) -> None:
        """Add a ``piece`` of a ``job``'s gradient. It replaces any earlier piece of that job for the same bucket."""
        self._pieces.setdefault(job, {})[index] = piece, self._decode(index, piece)

    def _decode(self, index: int, piece: BucketPiece) -> Tensor:
        """Add a ``piece`` to its bucket's sum, and return the sum of its squares."""
        if index not in self._sums:
            size, dtype = self._packer.buckets[index].size, self._packer.buckets.dtype
            self._sums[index] = torch.empty(size, dtype=dtype, device=self.devices[index])
        added = self._added.setdefault(index, [])
        added.append(piece)
        return self._packer.unpack(index, *piece, self._sums[index], adds=len(added) > 1)

    @_gives_way
    def grad_norm(self, job: object) -> float:
        """Return the Euclidean norm of a ``job``'s gradient."""
        squares = [each for _, each in self._pieces.get(job, {}).values()]
        if not squares:
            return 0.0
        return float(torch.stack([each.to(squares[0].device) for each in squares]).sum().sqrt())

    def add_to(self, gradients: Tensors, jobs: Collection[object]) -> None:
        """Add the gradients of these ``jobs`` to the script's ``gradients``, in place."""
        for index in self._added:
            due = [self._pieces[job][index][0] for job in jobs if index in self._pieces.get(job, ())]
            if due:
                scatter(self._packer.buckets[index], self._sum_of(index, due), gradients, adds=True)

    @_gives_way
    def _sum_of(self, index: int, pieces: list[BucketPiece]) -> Tensor:
        """Return the sum of exactly these ``pieces`` of a bucket, and rebuild it if it has others."""
        if set(map(id, pieces)) != set(map(id, self._added[index])):
            self._added[index].clear()
            for piece in pieces:
                self._decode(index, piece)
        return self._sums[index]

    def clear(self) -> None:
        """Forget all pieces, for the next step. A device gets its memory back. Main memory is kept, since fresh pages
        are slow to touch."""
        self._pieces, self._added = {}, {}
        self._sums = {index: part for index, part in self._sums.items() if part.device == CPU}
