"""Averages among peers: the members of a group send each other their vectors, and all sum them in the same order.

A group lasts until its membership changes or a connection between its members breaks. Until then, averages need no
frame to the coordinator. A member without a group asks the coordinator. It then takes the average in a new group, or
gets the result from a member that has it already. So all living members have the same mean.

If all members have an `Endpoint`, a process group sums their vectors on their devices. They vote before it, so that
none waits in the backend for a slow member, and after it, so that all use its result or none does.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...core.method import Message
from ...core.tree import leaves, rebuild
from . import frames as f
from .delivery import Delivery
from .events import GroupSum, GroupSummed, KeepGroups, Log
from .wire import Form

WHOLE_VECTOR_BYTES = 1 << 16
"""Bytes up to which each member sums whole vectors. Longer ones are divided: each member sums one part for all."""
ELSEWHERE = "at another worker, whose log has the reason"
MAX_PROCESS_GROUPS = 4
"""Process groups that a peer keeps open, the newest ones. Each takes memory of its GPU."""


@dataclass(eq=False)
class CachedGroup:
    """A group that is kept for the next averages of the same members."""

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
    """Takes the averages of one incarnation of a peer.

    Results are on ``device``. ``ask_coordinator`` sends a frame to the coordinator.
    """

    def __init__(self, delivery: Delivery, device: torch.device, ask_coordinator: Callable[[f.Frame], None]) -> None:
        self.delivery, self.device, self.ask_coordinator = delivery, device, ask_coordinator
        self.worker = delivery.worker
        self.groups: dict[tuple[tuple[int, ...], int], CachedGroup] = {}  # by the average's members and bytes
        self.parts: dict[tuple[int, int], dict[int, Tensor]] = {}  # received, by (group, turn) and sender
        self.turn, self.members = (-1, 0), tuple[int, ...]()  # of the current average; for `turn` see `AverageResult`
        self.coordinator_answer: Any = None  # to `AskAverage`: a `frames.Group`
        self.holder_answer: Any = None  # to `AskMean`: a `frames.Mean` and its payload, or `frames.Declined`
        self.dropouts: set[int] = set()  # workers that left or were disconnected during the current average
        self.last: AverageResult | None = None  # kept for members that could not take this average
        self.info: f.PeerInfo | None = None  # this peer's own entry in the `PeerList`
        self.summed: GroupSummed | None = None  # the end of the current `GroupSum`
        self.warnings: set[str] = set()  # that are in the log

    def mean(self, message: Message, members: tuple[int, ...], round: int) -> Generator[None, None, AverageResult]:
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
                self.coordinator_answer = None
                self.ask_coordinator(f.AskAverage(round, self.turn[1], list(members)))
                while self.coordinator_answer is None:
                    yield
                self.dropouts.clear()
                if self.coordinator_answer.holder is not None:
                    result = yield from self._fetch(self.coordinator_answer.holder, message)
                    if result is None:
                        continue
                    break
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
                result = AverageResult(f"{group.name} at {self.turn}", group.workers, self.turn, mean)
                break
        self.last = result
        return result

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

    def _group_mean(self, message: Message, group: CachedGroup) -> Generator[None, None, Message]:
        """Take the mean of ``message`` over the members of a group."""
        if isinstance(message, Tensor) and message.dim() == 1:  # the usual message needs no packing
            return (yield from self._vector_mean(message, group, True))
        by_dtype: dict[torch.dtype, list[Tensor]] = {}  # in the same order at all members
        for t in leaves(message):
            by_dtype.setdefault(t.dtype, []).append(t)
        means = {}
        for dtype, tensors in by_dtype.items():
            flat = torch.cat([t.flatten() for t in tensors]) if len(tensors) > 1 else tensors[0].flatten()
            flat = yield from self._vector_mean(flat, group, any(t.dim() for t in tensors))
            means[dtype] = iter(torch.split(flat, [t.numel() for t in tensors]) if len(tensors) > 1 else (flat,))
        return rebuild(message, [next(means[t.dtype]).view(t.shape) for t in leaves(message)])

    def _vector_mean(self, data: Tensor, group: CachedGroup, by_backend: bool) -> Generator[None, None, Tensor]:
        """Take the mean of ``data`` [d] over the members; ``by_backend``: in their process group, if they have one."""
        if (size := len(group.workers)) > 1:
            total = (yield from self._backend_sum(data, group)) if by_backend else None
            if total is None:
                total = yield from self._all_reduce(data.cpu(), group)
            data = total.div_(size) if total.is_floating_point() else total / size
        return data.to(self.device)

    def _all_reduce(self, data: Tensor, group: CachedGroup) -> Generator[None, None, Tensor]:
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
    ) -> Generator[None, None, dict[int, Tensor]]:
        """Send each other member its part, and wait for theirs. If ``like`` is given, they must have its length."""
        key, group.turn = (group.name, group.turn), group.turn + 1
        for worker, part in outgoing.items():
            if worker not in self.delivery.alive:
                raise GroupBroken
            self.delivery.send_unnumbered(worker, f.AveragePart(*key), part.contiguous().view(torch.uint8))
        while len(self.parts.get(key, ())) < len(outgoing):
            self._require_whole(group)
            yield
        dtype = next(iter(outgoing.values())).dtype
        received = {worker: data.view(dtype) for worker, data in self.parts.pop(key).items()}
        if like is not None and any(part.numel() != like.numel() for part in received.values()):
            raise IncarnationLost(f"a member's part of an average has another length than {len(like)}")
        return received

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
        total = first + second
        for part in rest:
            total += part
        return total

    def _fetch(self, holder: int, message: Message) -> Generator[None, None, AverageResult | None]:
        """Get the current average from a member that has it. It has the form of ``message``.

        Returns None if that member has left. Raises `IncarnationLost` if it no longer has the average.
        """
        form, self.holder_answer = Form.of(message), None
        self.delivery.number += 1
        if self.delivery.status(holder) not in ("in", "done"):
            return None
        identity = self.delivery.alive[holder].identity
        empty = torch.empty(0, dtype=torch.uint8)
        self.delivery.send(holder, f.AskMean(self.delivery.number, *self.turn), empty)
        while self.holder_answer is None:
            if self.delivery.find(identity) is None:
                return None
            yield
        if isinstance(self.holder_answer, f.Declined):
            raise IncarnationLost(f"worker {holder} no longer has average {self.turn}, which this worker needs")
        mean, payload = self.holder_answer
        return AverageResult(mean.group, tuple(mean.workers), self.turn, form.unpack(payload, self.device))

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

    def _backend_sum(self, data: Tensor, group: CachedGroup) -> Generator[None, None, Tensor | None]:
        """The sum of all members' ``data`` [d] by their process group. None, at all members, if there is none, or if it
        has failed although all are alive. The group then has none any longer."""
        if group.store is None:
            return None
        yield from self._vote(group, True)
        total, size = data.clone(), len(group.workers)  # a failed all-reduce leaves partial sums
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

    def _vote(self, group: CachedGroup, yes: bool) -> Generator[None, None, bool]:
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
        self.parts.setdefault((part.group, part.turn), {})[sender] = payload.clone()

    def answer(self, request: f.AskMean) -> tuple[f.Frame, Tensor | None]:
        """The answer to a member that could not take an average, and its payload."""
        last = self.last
        if last is None or last.turn != (request.round, request.index):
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
