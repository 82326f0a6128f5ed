"""What the workers keep between the pieces of their messages. Each is a vector in buckets, on the model's devices.

| who | keeps | because |
|---|---|---|
| every worker | a `Mirror` | a weight delta is the difference from the model that the helpers have |
| a helper | a `Remainder` | a gradient makes up for what rounding has dropped from the last one |
| the main worker | a `GradientSum` | a helper's gradient is decoded as it arrives, but counts only when it is complete |

Each is a `ModelCopy`, which moves to main memory when its device is full.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import wraps
from typing import Concatenate, NamedTuple

import torch
from torch import Tensor

from ..core.memory import is_out_of_memory
from ..core.tiles import Bits
from ..kernels.blocks import CPU
from ..kernels.devices import Fence
from ..kernels.home import Home
from ..kernels.vector import dense
from ..methods.look_ahead import look_ahead
from .pieces import PackedPiece, Packer, Tensors, coding_device, scatter


class BucketPiece(NamedTuple):
    """The encoded numbers of one bucket in a weight delta or a gradient, with their codec."""

    bits: Bits
    data: Tensor  # uint8, in main memory


def devices_of(packer: Packer, tensors: Sequence[Tensor]) -> list[torch.device]:
    """Where each bucket of a model with these ``tensors`` is coded."""
    return [coding_device(tensors[bucket.tensors[0]]) for bucket in packer.buckets]


def _changed(packer: Packer, fingerprints: Mapping[int, Tensor], tensors: Tensors) -> list[int]:
    """The buckets of ``tensors`` that no longer have their ``fingerprints``. It waits for their device once."""
    differ = [(old != packer.fingerprint(index, tensors, old.device)).any() for index, old in fingerprints.items()]
    if not differ:
        return []
    flags = torch.stack([each.to(differ[0].device) for each in differ]).tolist()
    return [index for index, flag in zip(fingerprints, flags, strict=True) if flag]


class ModelCopy(ABC):
    """The base of the vectors that a worker keeps for its messages, with each bucket on one of some ``devices``.

    Only one thread at a time may use one. If its device is full, a method moves the whole vector to main memory and
    begins again, so the caller sees no error. `has_lacked_memory` then tells the owner.
    """

    def __init__(self, devices: Sequence[torch.device]) -> None:
        self.devices = list(devices)
        self.has_lacked_memory = False
        """Whether it has moved to main memory by itself."""

    def move_to(self, devices: Sequence[torch.device]) -> None:
        """Go on with the buckets on these ``devices``. To move to main memory allocates nothing on another device."""
        if self.devices != list(devices):
            Fence(set(self.devices)).wait()  # the kernels of work that has failed may still use what is dropped
            self.devices = list(devices)
            self._follow_devices()

    @abstractmethod
    def _follow_devices(self) -> None:
        """Move or drop all that is elsewhere."""


def _gives_way[C: "ModelCopy", **P, T](method: Callable[Concatenate[C, P], T]) -> Callable[Concatenate[C, P], T]:
    """Lets a ``method`` of a `ModelCopy` begin again in main memory if its device is full. So whatever it changes before its
    last allocation must be safe to do twice, or be dropped by `ModelCopy.move_to`."""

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
    """The model as the weight deltas have made it, from ``x`` [d] on. It has the same bits at all workers and at the host.

    The main worker changes its own by `publish`, and a helper by `follow`. Both work on one bucket, so the mirror is a
    version of the model only between two weight deltas. The main worker's weights differ from it by what rounding has dropped,
    which the next weight delta carries.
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
        """Continue from the model ``x`` [d], which may have been computed from `vector`."""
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
        """The model [d], without a copy. It changes with the mirror."""
        return Home(self._parts.__getitem__, list(map(len, self._parts)), self.packer.buckets.dtype).lend()

    @_gives_way
    def publish(self, index: int, bits: Bits, weights: Tensors) -> PackedPiece:
        """Move a bucket towards the main worker's ``weights``. Returns the piece with which others can `follow`."""
        packed = self.packer.pack(index, bits, weights, self._parts[index])
        self._published[index] = packed.fingerprint
        return packed

    @_gives_way
    def has_published(self, weights: Tensors) -> bool:
        """Whether the last weight delta was made of these ``weights``. It reads them all, since a script may edit ``.data``."""
        return len(self._published) == len(self._parts) and not _changed(self.packer, self._published, weights)

    @_gives_way
    def follow(self, index: int, piece: BucketPiece, keeps_weight_delta: bool = False) -> None:
        """Take a piece of a weight delta. If the mirror ``keeps_weight_delta``, it can `estimate` the next weights."""
        self._weight_deltas.pop(index, None)
        if keeps_weight_delta:
            self._weight_deltas[index] = self._parts[index].clone() if piece.bits is Bits.DENSE else piece
        self.packer.unpack(index, *piece, self._parts[index], adds=piece.bits is not Bits.DENSE)

    def has_weight_delta(self, buckets: int) -> bool:
        """Whether it has kept the last weight delta of the first ``buckets``."""
        return all(index in self._weight_deltas for index in range(buckets))

    def estimate(self, index: int) -> Tensor:
        """A bucket's numbers [size] after one more step, by `look_ahead`."""
        part, kept = self._parts[index], self._weight_deltas[index]
        if isinstance(kept, Tensor):
            return look_ahead(part, part - kept)
        weight_delta = torch.empty_like(part)
        self.packer.unpack(index, *kept, weight_delta, adds=False)
        return look_ahead(part, weight_delta)

    @_gives_way
    def write(self, index: int, weights: Tensors, is_early: bool = False) -> None:
        """Copy a bucket into a helper's ``weights``, or its `estimate` for a job that ``is_early``. Their versions stay, so
        a pass that is under way cannot fail."""
        bucket, targets = self.packer.buckets[index], list(weights)
        with torch._C.DisableTorchFunctionSubclass():  # by which the script waits for them
            for k in bucket.tensors:
                if (weight := weights[k]) is not None:
                    targets[k] = weight.data
        scatter(bucket, self.estimate(index) if is_early else self._parts[index], targets)


class Remainder(ModelCopy):
    """A helper's error feedback: what rounding has dropped from its last gradient, which `pack` adds to the next one.

    It takes no memory while the gradients are dense. It also remembers the checksum of each bucket that it has packed,
    so that `changed` can find those that left too early. The owner clears `sent` after each job.
    """

    def __init__(self, packer: Packer, devices: Sequence[torch.device]) -> None:
        super().__init__(devices)
        self._packer = packer
        self._parts: dict[int, Tensor] = {}
        self.sent: dict[int, Tensor] = {}
        """The fingerprints of the buckets that were packed since this was cleared."""

    def _follow_devices(self) -> None:
        """To drop the remainder once only rounds one gradient."""
        self._parts.clear()
        self.sent.clear()

    @_gives_way
    def pack(self, index: int, bits: Bits, gradients: Tensors) -> BucketPiece:
        """The piece for a bucket of ``gradients``."""
        size = 0 if bits is Bits.DENSE else self._packer.buckets[index].size
        part = self._parts.get(index)
        if part is None or len(part) != size:
            part = self._parts[index] = torch.zeros(size, dtype=self._packer.buckets.dtype, device=self.devices[index])
        data, self.sent[index], _ = self._packer.pack(index, bits, gradients, part)
        return BucketPiece(bits, data)

    @_gives_way
    def changed(self, buckets: Collection[int], gradients: Tensors) -> list[int]:
        """Those of these ``buckets`` whose ``gradients`` are not known to be the ones that were packed."""
        known = {index: self.sent[index] for index in buckets if index in self.sent}
        return [*(index for index in buckets if index not in known), *_changed(self._packer, known, gradients)]


class GradientSum(ModelCopy):
    """The helpers' gradients for one step, in one vector however many they are.

    Each piece is added when it arrives, and is also kept as it came. If a helper fails, or sends a bucket again, the
    sums that had its pieces are made anew from those that count. So `add_to` gives exactly the gradients of the jobs
    that it is told, and nothing reaches the script before that call.
    """

    def __init__(self, packer: Packer, devices: Sequence[torch.device]) -> None:
        super().__init__(devices)
        self._packer = packer
        self._sums: dict[int, Tensor] = {}  # by bucket
        self._added: dict[int, list[BucketPiece]] = {}  # to each sum
        self._pieces: dict[object, dict[int, tuple[BucketPiece, Tensor]]] = {}  # by job and bucket, with their squares

    def _follow_devices(self) -> None:
        """`add_to` makes the sums anew."""
        self._sums.clear()
        for added in self._added.values():
            added.clear()
        for pieces in self._pieces.values():
            pieces.update({index: (piece, squares.cpu()) for index, (piece, squares) in pieces.items()})

    @_gives_way
    def add(self, job: object, index: int, piece: BucketPiece) -> None:
        """Take a piece of a ``job``, in place of any earlier one for its bucket."""
        self._pieces.setdefault(job, {})[index] = piece, self._decode(index, piece)

    def _decode(self, index: int, piece: BucketPiece) -> Tensor:
        if index not in self._sums:
            size, dtype = self._packer.buckets[index].size, self._packer.buckets.dtype
            self._sums[index] = torch.empty(size, dtype=dtype, device=self.devices[index])
        added = self._added.setdefault(index, [])
        added.append(piece)
        return self._packer.unpack(index, *piece, self._sums[index], adds=len(added) > 1)

    @_gives_way
    def grad_norm(self, job: object) -> float:
        """The Euclidean length of a job's gradient."""
        squares = [each for _, each in self._pieces.get(job, {}).values()]
        if not squares:
            return 0.0
        return float(torch.stack([each.to(squares[0].device) for each in squares]).sum().sqrt())

    def add_to(self, gradients: Tensors, jobs: Collection[object]) -> None:
        """Add the gradients of these ``jobs`` to ``gradients``."""
        for index in self._added:
            due = [self._pieces[job][index][0] for job in jobs if index in self._pieces.get(job, ())]
            if due:
                scatter(self._packer.buckets[index], self._sum_of(index, due), gradients, adds=True)

    @_gives_way
    def _sum_of(self, index: int, pieces: list[BucketPiece]) -> Tensor:
        if set(map(id, pieces)) != set(map(id, self._added[index])):
            self._added[index].clear()
            for piece in pieces:
                self._decode(index, piece)
        return self._sums[index]

    def clear(self) -> None:
        """Begin the next step. A device gets its memory back, while new main memory would be slow to touch."""
        self._pieces, self._added = {}, {}
        self._sums = {index: part for index, part in self._sums.items() if part.device == CPU}
