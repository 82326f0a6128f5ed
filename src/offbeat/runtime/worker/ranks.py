"""A worker of several ranks: they form a process group, train in lockstep, and exchange a part of each message each.

If each rank has the whole model (DistributedDataParallel), rank r of G exchanges the r-th part of each message with the
r-th server, or with the r-th ranks of other workers. The ranks then join the parts. If each rank has a shard of the
model (FSDP2), the shard is its part. That is possible because methods work on each element by itself, or name the sums
that the ranks add up. The 0-dim tensors of a message are taken from the first rank. An error at one rank is raised at
all of them, so that they join the run again together.

If one rank communicated for all, it would have to gather and scatter the whole model at each exchange. The servers do
not talk to each other, so two workers could deadlock at different ones: see `ParameterServer.unblock`. Sums over the
whole model cost two more round trips, during which each server holds the message.

Results are those of a worker with one process, with these exceptions:

- Compression and the `Radial` merge see one part at a time, so largest values and norms are per part. Under FSDP2, each
  rank cuts its own shard into fragments.
- Scalars in a message, such as the step count of DyLU, come from the first rank.
- A merge can happen before its quorum, if the other workers have already sent later fragments.
- For the last, partial message of a worker that leaves, each server estimates the sums from its own part.

Under DDP, most of the state of a worker is not divided among its ranks. Gossip is refused there, because a message
might reach only some ranks, and so are messages that cannot be split.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise

import torch
import torch.distributed as dist
from torch import Tensor

from ..._base.formats import Corrupt
from ...core.fragments import boundaries
from ...core.method import Message
from ...core.tree import leaves, rebuild
from ...errors import LinkLost, MessageRejected
from ...kernels import blocks, pages
from ...kernels.batch import peek
from ...kernels.vector import Vector


class Agreed(LinkLost):
    """Raised at all ranks if one of them has lost its connection."""


class AgreedRejection(Agreed, MessageRejected):
    """Raised at all ranks if the part of a message that one of them has sent was refused as not finite."""


def collective_device(config: str, model_device: torch.device) -> torch.device:
    """The device for the tensors of a process group whose backends are ``config``, such as ``cpu:gloo,cuda:nccl``.

    It is the model's if that has a backend of its own. gloo would only copy them to main memory.
    """
    backends = {kind: backend for kind, _, backend in (entry.partition(":") for entry in config.split(","))}
    if backends.get(model_device.type, "gloo") != "gloo":
        return model_device
    if "cpu" in backends:
        return blocks.CPU
    return model_device if model_device.type in backends else torch.device(next(iter(backends)))


class RankGroup:
    """The processes that form one worker, with the collective operations that they need to act as one.

    ``group`` is their process group; None: this process alone. ``whole`` says that each rank has the whole model, which
    is on ``model_device``. All ranks must call the same methods in the same order.
    """

    def __init__(
        self, group: dist.ProcessGroup | None = None, whole: bool = True, model_device: torch.device = blocks.CPU
    ) -> None:
        self.group, self.whole = group, whole
        self.rank, self.size, self.device = 0, 1, torch.device("cpu")
        if group is not None:
            self.rank, self.size = dist.get_rank(group), dist.get_world_size(group)
            self.device = collective_device(dist.get_backend_config(group), model_device)

    def part(self, parameters: int) -> slice:
        """The part of a vector of ``parameters`` elements that this rank exchanges."""
        if not self.whole:
            return slice(0, parameters)
        return slice(*boundaries(parameters, self.size)[self.rank : self.rank + 2])

    def cut(self, message: Message) -> Message:
        """This rank's part of a message that all ranks have."""
        if self.size == 1:
            return message
        return rebuild(message, [t[self.part(len(t))] if t.dim() == 1 else t for t in leaves(message)])

    def join(self, message: Message, parameters: int) -> Message:
        """The whole message, of which each rank passes its part. Its vectors have ``parameters`` elements."""
        lengths = [stop - start for start, stop in pairwise(boundaries(parameters, self.size))]
        return self.unite(message, lengths, torch.cat)

    def unite(self, message: Message, lengths: Sequence[int], unite: Callable[[list[Tensor]], Tensor]) -> Message:
        """The whole message, if the vectors of each rank have one of ``lengths``, and ``unite`` makes one of them."""
        if self.size == 1:
            return message

        def whole(t: Tensor) -> Tensor:
            if t.dim() == 1:
                return unite(self._gathered(t, lengths)) if self.whole else t
            number = t.detach().clone().to(self.device)
            dist.broadcast(number, group_src=0, group=self.group)
            return number.to(t.device)

        return rebuild(message, [whole(t) for t in leaves(message)])

    def _gathered(self, t: Tensor, lengths: Sequence[int]) -> list[Tensor]:
        """The vector ``t`` of each rank, in blocks if this one is. One block of each is under way at a time."""
        own, received = Vector.of(t).blocks, [list[Tensor]() for _ in lengths]
        for k, start in enumerate(range(0, max(lengths), blocks.BLOCK)):
            size = min(max(lengths) - start, blocks.BLOCK)  # gloo gathers tensors of equal length only
            sent, *row = (self._empty(size, t.dtype) for _ in range(self.size + 1))
            if k < len(own):
                sent[: own[k].size].copy_(peek(own[k]))
            dist.all_gather(row, sent, group=self.group)
            for parts, values, length in zip(received, row, lengths, strict=True):
                if start < length:
                    parts.append(values[: length - start].to(t.device))
        if isinstance(t, Vector):
            return [Vector.stored(parts, t.dtype) for parts in received]
        return [torch.cat(parts) if parts else t.new_empty(0) for parts in received]

    def _empty(self, size: int, dtype: torch.dtype) -> Tensor:
        """Memory for a block, on the device of the process group."""
        if self.device == blocks.CPU:
            return pages.empty(size, dtype)
        return torch.empty(size, dtype=dtype, device=self.device)

    def broadcast[T](self, value: T) -> T:
        """The first rank's value, broadcast to all ranks. It must be picklable."""
        if self.size == 1:
            return value
        box = [value]
        dist.broadcast_object_list(box, group_src=0, group=self.group, device=self.device)
        return box[0]

    def maximum(self, number: int) -> int:
        """The maximum over all ranks."""
        if self.size == 1:
            return number
        maximum = torch.tensor([number], device=self.device)
        dist.all_reduce(maximum, dist.ReduceOp.MAX, group=self.group)
        return int(maximum)

    def total(self, numbers: Tensor) -> Tensor:
        """The sum of ``numbers`` over all ranks."""
        total = numbers.to(self.device, copy=True)
        dist.all_reduce(total, group=self.group)
        return total.to(numbers.device)

    def any(self, flag: bool) -> bool:
        """Whether the flag is set at any rank."""
        return bool(self.maximum(int(flag)))

    def __enter__(self) -> None:
        """If a connection is lost at one rank inside of ``with``, all ranks raise `Agreed` at its end."""

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        lost = isinstance(error, LinkLost | Corrupt)
        if isinstance(error, Agreed) or (error is not None and not lost):
            return
        worst = self.maximum(2 if isinstance(error, MessageRejected) else int(lost))
        if worst == 2:
            step = error.step if isinstance(error, MessageRejected) else -1
            raise AgreedRejection(
                str(error or "another rank's part of this worker's message is not finite"), step
            ) from error
        if worst:
            raise Agreed(str(error or "another rank of this worker has lost its connection")) from error
