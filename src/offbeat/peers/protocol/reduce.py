"""Averages among peers: the members of a group send each other their vectors, and all sum them in the same order.

A group lasts until its membership changes or a connection between its members breaks. Until then, averages need no
frame to the coordinator. A member without a group asks the coordinator. It then takes the average in a new group, or
gets the result from a member that has it already. So all living members have the same mean.

Large vectors are averaged block by block: some blocks travel while others are summed.

If all members have an `Endpoint`, a process group sums their vectors on their devices. They vote before it, so that
none waits in the backend for a slow member, and after it, so that all use its result or none does.
"""

import contextlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from ..._base.formats import Corrupt
from ...core.method import Message
from ...core.tree import leaves, rebuild
from ...kernels import blocks, pages
from ...kernels.batch import exported
from ...kernels.vector import Vector, dense, is_large
from ...runtime.protocol.wire import frames as f
from ...runtime.protocol.wire.events import INFO, GroupSum, GroupSummed, KeepGroups, Log, Steps
from ...runtime.protocol.wire.form import Form
from ...runtime.protocol.wire.progress import TransferProgress
from ...tensors.parcel import Payload
from ...tensors.tensor_bytes import aligned_bytes
from .delivery import Delivery

WHOLE_VECTOR_BYTES = 1 << 16
"""Bytes up to which each member sums whole vectors. Longer ones are divided: each member sums one part for all."""
WINDOW = 6
"""Blocks that a member sends before it waits for those of others."""
ELSEWHERE = "at another worker, whose log has the reason"
MAX_PROCESS_GROUPS = 4
"""Process groups that a peer keeps open, the newest ones. Each takes memory of its GPU."""

Key = tuple[int, int]
"""Identifies a turn, in which each member sends each other one a part: the group's number, and `CachedGroup.turn`."""


@dataclass(eq=False)
class CachedGroup:
    """A group of peers that has averaged together. It is kept, so that its next averages need no coordinator."""

    name: int
    workers: tuple[int, ...]
    living: tuple[tuple[int, int], ...]  # the workers and their incarnations
    turn: int = 0  # parts that each member has sent to every other one
    store: tuple[str, int] | None = None  # that of its process group (`GroupSum.store`); None: it has none


class AverageResult(NamedTuple):
    """An average, and the workers that took it."""

    group: str  # a name for this average, the same at all members
    workers: tuple[int, ...]
    turn: tuple[int, int]  # its round, and the number of averages of that round before it
    message: Message


class IncarnationLost(Exception):
    """This incarnation cannot continue. The worker may join again as a new one."""


class GroupBroken(Exception):
    """A member has left the group, or a connection to it has broken."""


class Reducer:
    """Computes averages together with other peers, for one incarnation of a peer. `mean` takes one.

    Results are on ``device``; None: in blocks. ``ask_coordinator`` sends a frame to the coordinator.
    """

    def __init__(
        self, delivery: Delivery, device: torch.device | None, ask_coordinator: Callable[[f.Frame], None]
    ) -> None:
        self.delivery, self.device, self.ask_coordinator = delivery, device, ask_coordinator
        self.backend_device = device or blocks.CPU
        """The device on which a process group sums."""
        self.narrow = False
        """Whether the model has weights in bfloat16, so that blocks of its vectors may fit into that dtype."""
        self.form = Form(())  # of the average that is fetched from another member
        self.worker = delivery.worker
        self.groups: dict[tuple[tuple[int, ...], int], CachedGroup] = {}  # by the average's members and bytes
        self.parts: dict[Key, dict[int, Tensor]] = {}  # received, by turn and sender
        self.turn, self.members = (-1, 0), tuple[int, ...]()  # of the current average; for `turn` see `AverageResult`
        self.coordinator_answer: f.Group | None = None  # to `AskAverage`
        self.holder_answer: tuple[f.Mean, Message] | f.Declined | None = None  # to `AskMean`, with the average
        self.dropouts: set[int] = set()  # workers that left or were disconnected during the current average
        self.last: AverageResult | None = None  # kept for members that could not take this average
        self.info: f.PeerInfo | None = None  # this peer's own entry in the `PeerList`
        self.summed: GroupSummed | None = None  # the end of the current `GroupSum`
        self.warnings: set[str] = set()  # that are in the log

    def mean(self, message: Message, members: tuple[int, ...], round: int) -> Steps[AverageResult]:
        """Take the mean of ``message`` over the living members, all of which get the same bits.

        Each ``yield`` waits for an event.
        """
        self.turn = round, self.turn[1] + 1 if self.turn[0] == round else 0
        self.members = members
        self.dropouts.clear()
        key = members, sum(t.nbytes for t in leaves(message))
        while True:
            living = self._living(members, round)
            group = self.groups.get(key)
            if group is None or group.living != living:
                self.groups.pop(key, None)
                self._ask_for_group(f.AskAverage(round, self.turn[1], list(members)))
                while self.coordinator_answer is None:
                    yield
                self.dropouts.clear()
                if self.coordinator_answer.holder is not None:
                    result = yield from self._fetch(self.coordinator_answer.holder, message)
                    if result is None:
                        continue
                    self.last = result
                    return result
                workers = tuple(self.coordinator_answer.workers)
                group = CachedGroup(
                    self.coordinator_answer.name,
                    workers,
                    tuple(pair for pair in self._living(members, round) if pair[0] in workers),
                    store=self._store(workers),
                )
                self.groups[key] = group
                self._close_process_groups()
                kept = {group.name for group in self.groups.values()}
                self.parts = {  # parts for newer groups may arrive before the coordinator's answer
                    part: received for part, received in self.parts.items() if part[0] in kept or part[0] > group.name
                }
            try:
                mean = yield from self._group_mean(message, group)
            except GroupBroken:
                self.groups.pop(key, None)
                self._close_process_groups()
            else:
                self.last = result = AverageResult(f"{group.name} at {self.turn}", group.workers, self.turn, mean)
                if any(t.dim() == 1 and is_large(len(t)) for t in leaves(mean)):
                    yield from self._release(result, group)
                return result

    def confirm_last(self) -> None:
        """Ask the members of the last average for one that never comes. When they have declined, they have this peer's
        parts, and would not take the average again without it if it left."""
        for worker in () if self.last is None else self.last.workers:
            if worker != self.worker and self.delivery.status(worker) == "in":
                self.delivery.number += 1
                ask = f.AskMean(self.delivery.number, self.turn[0], self.turn[1] + 1)
                self.delivery.send(worker, ask, torch.empty(0, dtype=torch.uint8))

    def forget(self) -> None:
        """Drop all groups and the last average, because the other peers have continued without this one."""
        self.groups, self.last = {}, None
        self._close_process_groups()

    def _ask_for_group(self, ask: f.AskAverage) -> None:
        self.coordinator_answer = None
        self.ask_coordinator(ask)

    def _ask_for_mean(self, holder: int) -> None:
        self.holder_answer = None
        self.delivery.send(holder, f.AskMean(self.delivery.number, *self.turn), torch.empty(0, dtype=torch.uint8))

    def _release(self, result: AverageResult, group: CachedGroup) -> Steps[None]:
        """Wait until all members have an average, so that it need not be kept for any of them."""
        nothing = {worker: torch.empty(0, dtype=torch.uint8) for worker in group.workers if worker != self.worker}
        with contextlib.suppress(GroupBroken):
            if nothing:
                yield from self._collect(group, self._post(group, nothing))
            self.last = result._replace(message=())

    def _living(self, members: tuple[int, ...], round: int) -> tuple[tuple[int, int], ...]:
        """The members that take part in an average after ``round``, and their incarnations."""
        living = []
        for worker in members:
            remote = None if worker == self.worker else self.delivery.alive.get(worker)
            if worker == self.worker:
                living.append((worker, self.delivery.incarnation))
            elif remote is not None and remote.info.status == "in" and remote.info.first_round < round:
                living.append(remote.identity)
        return tuple(living)

    def _group_mean(self, message: Message, group: CachedGroup) -> Steps[Message]:
        """Take the mean of ``message`` over the members of a group."""
        if isinstance(message, Tensor) and message.dim() == 1:  # the usual message needs no packing
            return (yield from self._vector_mean(message, group, True))
        by_dtype: dict[torch.dtype, list[Tensor]] = {}  # in the same order at all members
        large: dict[int, Tensor] = {}  # the means of vectors that are averaged by themselves, by index
        for k, t in enumerate(leaves(message)):
            if t.dim() == 1 and is_large(len(t)):
                large[k] = yield from self._vector_mean(t, group, True)
            else:
                by_dtype.setdefault(t.dtype, []).append(dense(t) if isinstance(t, Vector) else t)
        means = {}
        for dtype, tensors in by_dtype.items():
            flat = torch.cat([t.flatten() for t in tensors]) if len(tensors) > 1 else tensors[0].flatten()
            flat = yield from self._vector_mean(flat, group, any(t.dim() == 1 for t in tensors))
            means[dtype] = iter(torch.split(flat, [t.numel() for t in tensors]) if len(tensors) > 1 else (flat,))
        results = (
            large[k] if k in large else next(means[t.dtype]).view(t.shape) for k, t in enumerate(leaves(message))
        )
        return rebuild(message, results)

    def _vector_mean(self, data: Tensor, group: CachedGroup, by_backend: bool) -> Steps[Tensor]:
        """Take the mean of ``data`` [d] over the members; ``by_backend``: in their process group, if they have one."""
        if (size := len(group.workers)) > 1:
            total = (yield from self._backend_sum(data, group)) if by_backend else None
            if total is not None:
                data = _divided(total, size)
            elif is_large(len(data)):
                data = yield from self._mean_by_blocks(Vector.of(data), group)
            else:
                data = _divided((yield from self._all_reduce(dense(data), group)), size)
        if self.device is not None:
            return dense(data, self.device)
        return data if data.is_cpu else Vector.of(data)

    def _mean_by_blocks(self, data: Vector, group: CachedGroup) -> Steps[Vector]:
        """Take the mean of ``data`` [d] in rows of one block for each member, who sums it and sends the mean to all.

        Two members send each other all blocks instead, which takes the same bytes and half the turns.
        """
        workers, size, source = group.workers, len(group.workers), data.blocks
        others, width = [worker for worker in workers if worker != self.worker], 1 if size == 2 else size
        rows, ahead = -(-len(source) // width), max(1, WINDOW // width)
        summing: deque[tuple[Key, Tensor]] = deque()  # rows that are sent, each with this member's own block
        gathering: deque[tuple[Key, Tensor]] = deque()  # rows whose mean of that block is sent
        means: list[Tensor] = []
        narrowed = _narrowed if self.narrow else lambda part: part
        transfer, nothing = (
            TransferProgress("averaging", data.nbytes, self.delivery.now),
            torch.empty(0, dtype=data.dtype),
        )
        for row in range(rows + 2 * ahead):
            if row < rows:
                parts = exported(source[row * width : (row + 1) * width])
                parts = parts * 2 if size == 2 else parts + [nothing] * (size - len(parts))
                owned = dict(zip(workers, parts, strict=True))
                summing.append((self._post(group, {w: narrowed(owned[w]) for w in others}), owned[self.worker]))
            if 0 <= row - ahead < rows:
                key, own = summing.popleft()
                received = yield from self._collect(group, key)
                if self.last is not None and set(self.last.workers) <= set(workers):
                    self.last = None  # its members have all continued, and its memory serves this average
                mean = _divided(self._sum(own, {w: _widened(part, own) for w, part in received.items()}), size)
                if size == 2:
                    means.append(mean)
                else:
                    gathering.append((self._post(group, dict.fromkeys(others, mean)), mean))
            if row >= 2 * ahead and gathering:
                key, own = gathering.popleft()
                received = yield from self._collect(group, key)
                for worker, block in zip(workers, source[len(means) : len(means) + size], strict=False):
                    means.append(own if worker == self.worker else _typed(received[worker], block.size, own.dtype))
            if line := transfer.line(len(means) * blocks.BLOCK * data.element_size(), self.delivery.now):
                self.delivery.emit(Log(line, INFO))
        return Vector.stored(means, means[0].dtype)

    def _all_reduce(self, data: Tensor, group: CachedGroup) -> Steps[Tensor]:
        """Take the sum of all members' ``data`` [d]. All get the same bits."""
        others = [worker for worker in group.workers if worker != self.worker]
        if len(others) == 1 or data.nbytes <= WHOLE_VECTOR_BYTES:
            return self._sum(data, (yield from self._exchange(group, dict.fromkeys(others, data), data)))
        size = len(group.workers)
        edges = [k * len(data) // size // 8 * 8 for k in range(size)]  # each part begins at a 64-bit word
        parts = dict(zip(group.workers, (data[a:b] for a, b in pairwise([*edges, len(data)])), strict=True))
        own = parts[self.worker]
        received = yield from self._exchange(group, {worker: parts[worker] for worker in others}, own)
        own = self._sum(own, received)
        received = yield from self._exchange(group, dict.fromkeys(others, own), None)
        return torch.cat([own if worker == self.worker else received[worker] for worker in group.workers])

    def _exchange(
        self, group: CachedGroup, outgoing: dict[int, Tensor], like: Tensor | None
    ) -> Steps[dict[int, Tensor]]:
        """Send each other member its part, and wait for theirs. If ``like`` is given, they must have its length."""
        received = yield from self._collect(group, self._post(group, outgoing))
        dtype = next(iter(outgoing.values())).dtype
        if like is None:
            return {worker: data.view(dtype) for worker, data in received.items()}
        return {worker: _typed(data, len(like), dtype) for worker, data in received.items()}

    def _post(self, group: CachedGroup, outgoing: dict[int, Tensor]) -> Key:
        """Send each other member its part, in the next turn."""
        key, group.turn = (group.name, group.turn), group.turn + 1
        for worker, part in outgoing.items():
            if worker not in self.delivery.alive:
                raise GroupBroken
            self.delivery.send_unnumbered(worker, f.AveragePart(*key), aligned_bytes(part))
        return key

    def _collect(self, group: CachedGroup, key: Key) -> Steps[dict[int, Tensor]]:
        """Wait for the parts of all other members in a turn. Returns their bytes by worker."""
        while len(self.parts.get(key, ())) < len(group.workers) - 1:
            self._require_whole(group)
            yield
        return self.parts.pop(key)

    def _require_whole(self, group: CachedGroup) -> None:
        """Raise `GroupBroken` if another member has left, or if a connection to one has broken."""
        others, delivery = [worker for worker in group.workers if worker != self.worker], self.delivery
        left = any(delivery.status(w) != "in" or delivery.alive[w].identity not in group.living for w in others)
        if left or not self.dropouts.isdisjoint(others):
            self.dropouts.clear()
            raise GroupBroken

    def _sum(self, own: Tensor, others: dict[int, Tensor]) -> Tensor:
        """The sum of all members' vectors, added in the order of worker numbers."""
        first, second, *rest = (part for _, part in sorted({**others, self.worker: own}.items()))
        total = torch.add(first, second, out=pages.empty(len(own), own.dtype))
        for part in rest:
            total += part
        return total

    def _fetch(self, holder: int, message: Message) -> Steps[AverageResult | None]:
        """Get the current average from a member that has it. It has the form of ``message``.

        Returns None if that member has left. Raises `IncarnationLost` if it no longer has the average.
        """
        self.form = Form.of(message)
        self.delivery.number += 1
        if self.delivery.status(holder) not in ("in", "done"):
            return None
        identity = self.delivery.alive[holder].identity
        self._ask_for_mean(holder)
        while self.holder_answer is None:
            if self.delivery.find(identity) is None:
                return None
            yield
        if isinstance(self.holder_answer, f.Declined):
            raise IncarnationLost(f"worker {holder} no longer has average {self.turn}, which this worker needs")
        (mean, average), self.holder_answer = self.holder_answer, None
        return AverageResult(mean.group, tuple(mean.workers), self.turn, average)

    # process groups

    def _store(self, workers: tuple[int, ...]) -> tuple[str, int] | None:
        """Where ``workers`` form a process group; None if they cannot. All of them get the same answer."""
        known = {worker: remote.info for worker, remote in self.delivery.alive.items()}
        if self.info is None or self.info.endpoint is None or not known.keys() >= set(workers) - {self.worker}:
            return None
        infos, backend = [self.info if w == self.worker else known[w] for w in workers], self.info.endpoint.backend
        endpoints = {i.worker: i.endpoint for i in infos if i.endpoint and i.endpoint.backend == backend}
        devices = [endpoint.device for endpoint in endpoints.values() if endpoint.device]
        if others := sorted(set(workers) - endpoints.keys()):
            self._warn(f"workers {others} do not use {backend}: set the same OFFBEAT_BACKEND everywhere")
        elif len(set(devices)) < len(devices):
            self._warn(f"several workers share a GPU, and {backend} needs one for each")
        else:
            return infos[0].address.rpartition(":")[0].strip("[]"), endpoints[workers[0]].port
        return None

    def _backend_sum(self, data: Tensor, group: CachedGroup) -> Steps[Tensor | None]:
        """The sum of all members' ``data`` [d] by their process group. None, at all members, if there is none, or if it
        has failed although all are alive. The group then has none any longer."""
        if group.store is None:
            return None
        yield from self._vote(group, True)
        size = len(group.workers)
        total = torch.empty(len(data), dtype=data.dtype, device=self.backend_device).copy_(data)  # a failure spoils it
        rank, self.summed = group.workers.index(self.worker), None
        self.delivery.emit(GroupSum(group.name, rank, size, group.store, total, self.delivery.timeout))
        self.delivery.sent += 2 * (size - 1) * data.nbytes // size
        while (error := self._outcome(group)) is None:
            self._require_whole(group)
            yield
        if (yield from self._vote(group, not error)):
            return total
        group.store = None
        self._close_process_groups()
        self._warn(f"the all-reduce of workers {list(group.workers)} has failed ({error or ELSEWHERE})")
        return None

    def _outcome(self, group: CachedGroup) -> str | None:
        """Why the current `GroupSum` has failed; empty if it has succeeded here, and None while that is open."""
        if self.summed is not None and self.summed.group == group.name:
            return self.summed.error
        votes = self.parts.get((group.name, group.turn), {})
        return None if all(vote.all() for vote in votes.values()) else ELSEWHERE

    def _vote(self, group: CachedGroup, yes: bool) -> Steps[bool]:
        """Wait until all members have voted. Returns whether all have said yes."""
        vote = torch.tensor([yes], dtype=torch.uint8)
        votes = yield from self._exchange(group, {w: vote for w in group.workers if w != self.worker}, vote)
        return yes and all(votes.values())

    def _close_process_groups(self) -> None:
        """Close the process groups that are no longer used, and drop the oldest groups if there are too many."""
        if self.info is not None and self.info.endpoint is not None:
            kept = sorted(group.name for group in self.groups.values() if group.store)[-MAX_PROCESS_GROUPS:]
            self.groups = {key: group for key, group in self.groups.items() if not group.store or group.name in kept}
            self.delivery.emit(KeepGroups(frozenset(kept)))

    def _warn(self, problem: str) -> None:
        if problem not in self.warnings:
            self.warnings.add(problem)
            self.delivery.emit(Log(f"{problem}; averages of this group go through main memory and connections"))

    # frames of others

    def on_part(self, sender: int, part: f.AveragePart, payload: Tensor) -> None:
        """Store another member's part of an average."""
        self.parts.setdefault((part.group, part.turn), {})[sender] = payload

    def on_mean(self, mean: f.Mean, payload: Payload) -> None:
        """Store the answer to `AskMean`. Raises `Corrupt` if it has another form than the average."""
        if payload.numel() != self.form.bytes:
            raise Corrupt(f"an average of {payload.numel():,} bytes where {self.form.bytes:,} are due")
        self.holder_answer = mean, self.form.unpack(payload, self.device)

    def answer(self, request: f.AskMean) -> tuple[f.Frame, Payload | None]:
        """The answer to a member that could not take an average, and its payload."""
        last = self.last
        if last is None or last.turn != (request.round, request.index) or not leaves(last.message):
            return f.Declined(request.number), None
        return f.Mean(request.number, last.group, list(last.workers)), Form.of(last.message).pack(last.message)

    def dissolve(self, worker: int, members: tuple[int, ...] | None = None) -> None:
        """Drop the groups of ``members``, because ``worker`` has left them.

        None: a connection to that worker has broken, with which a part may be lost. All groups with it are dropped.
        """
        if members in (None, self.members):
            self.dropouts.add(worker)
        self.groups = {
            key: group
            for key, group in self.groups.items()
            if worker not in group.workers or members not in (None, key[0])
        }


def _divided(total: Tensor, count: int) -> Tensor:
    return total.div_(count) if total.is_floating_point() else total / count


def _typed(data: Tensor, size: int, dtype: torch.dtype) -> Tensor:
    """The numbers [size] in the bytes of a part. Raises `IncarnationLost` if it has another length."""
    if data.numel() != size * dtype.itemsize:
        raise IncarnationLost(f"a member's part of an average has another length than {size}")
    return data.view(dtype) if size else torch.empty(0, dtype=dtype)


def _narrowed(part: Tensor) -> Tensor:
    """A block of float32 as bfloat16 if that rounds no number, as for the weights and gradients of such a model."""
    if part.dtype is not torch.float32 or not len(part):
        return part
    if any(word & 0xFFFF for word in part[:: max(1, len(part) // 8)].view(torch.int32).tolist()):
        return part
    narrow = pages.empty(len(part), torch.bfloat16).copy_(part)
    return narrow if torch.equal(blocks.concatenated([narrow], part.dtype), part) else part


def _widened(data: Tensor, like: Tensor) -> Tensor:
    """The numbers in the bytes of a part that may be `_narrowed`, with the length and dtype of ``like``."""
    if like.dtype is torch.float32 and 0 < data.numel() == 2 * len(like):
        return blocks.concatenated([data.view(torch.bfloat16)], like.dtype)
    return _typed(data, len(like), like.dtype)
