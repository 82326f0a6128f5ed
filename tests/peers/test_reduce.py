"""Averages among peers, without sockets: all members get the same bits, in whatever order frames arrive."""

from collections import deque
from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor

from offbeat.peers.protocol.delivery import Delivery
from offbeat.peers.protocol.reduce import WHOLE_VECTOR_BYTES, Reducer
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import Effect, Transmit

pytestmark = pytest.mark.quick


class Member:
    """One of the `Peers`: a reducer, and the frames on their way to it."""

    def __init__(self, peers: Peers, worker: int) -> None:
        self.peers, self.worker = peers, worker
        self.delivery = Delivery(worker, 1, self.send, 20.0)
        self.reducer = Reducer(self.delivery, torch.device("cpu"), lambda frame: peers.asked.append(worker))
        self.in_flight: dict[int, deque[tuple[f.AveragePart, Tensor]]] = {}  # by sender
        self.result: Any = None

    def send(self, effect: Effect) -> None:
        assert isinstance(effect, Transmit)
        assert isinstance(effect.frame, f.AveragePart)
        assert effect.payload is not None
        receiver = self.peers.members.get(effect.link)
        if receiver is not None:
            receiver.in_flight.setdefault(self.worker, deque()).append((effect.frame, effect.payload.clone()))

    def update_peer_list(self) -> None:
        """Receive the list of peers from the coordinator."""
        self.delivery.update(f.PeerInfo(worker, 1, f"h:{worker}", 0, "in") for worker in self.peers.members)
        for worker, remote in self.delivery.alive.items():
            remote.link = worker

    def begin(self, message: Tensor, round: int) -> None:
        self.result, self.steps = None, self.reducer.mean(message, self.peers.ranks, round)
        self.resume()

    def resume(self) -> None:
        """Continue the average after an event."""
        try:
            if self.result is None:
                next(self.steps)
        except StopIteration as end:
            self.result = end.value


class Peers:
    """``n`` peers that take averages together, and their coordinator."""

    def __init__(self, n: int) -> None:
        self.ranks, self.groups = tuple(range(n)), 0
        self.asked: list[int] = []  # members that have asked for a group
        self.members: dict[int, Member] = {}
        self.members.update({worker: Member(self, worker) for worker in self.ranks})
        self.send_peer_lists()

    def send_peer_lists(self) -> None:
        for member in self.members.values():
            member.update_peer_list()

    def average(self, vectors: Tensor, round: int, rng: Random) -> dict[int, Any]:
        """The result of each member for the rows of ``vectors`` [n, d]. Frames arrive in a random order."""
        for worker in rng.sample(list(self.members), len(self.members)):
            self.members[worker].begin(vectors[worker], round)
        while self.deliver_one(rng):
            pass
        return {worker: member.result for worker, member in self.members.items()}

    def deliver_one(self, rng: Random) -> bool:
        """Deliver one frame, or a new group if all members have asked for one. False if there is nothing to deliver."""
        if set(self.asked) == set(self.members):
            self.asked.clear()
            self.groups += 1
            for member in self.members.values():
                member.reducer.coordinator_answer = f.Group(self.groups, list(self.members))
                member.resume()
            return True
        due = [
            (member, sender) for member in self.members.values() for sender, sent in member.in_flight.items() if sent
        ]
        if due:
            member, sender = rng.choice(due)
            member.reducer.on_part(sender, *member.in_flight[sender].popleft())
            member.resume()
        return bool(due)


@pytest.mark.parametrize("d", [1, 7, 1000, WHOLE_VECTOR_BYTES // 4 + 1, WHOLE_VECTOR_BYTES])
@pytest.mark.parametrize("n", [1, 2, 3, 5])
def test_all_members_get_the_same_bits_of_the_mean(n: int, d: int) -> None:
    peers, rng = Peers(n), Random(d + n)
    for round in range(1, 9):
        vectors = torch.randn(n, d, generator=torch.Generator().manual_seed(round))
        results = peers.average(vectors, round, rng)
        for result in results.values():
            assert torch.equal(result.message, results[0].message)
            torch.testing.assert_close(result.message, vectors.mean(0), rtol=1e-4, atol=1e-5)
    assert peers.groups == 1, "the members have asked for more than one group"


@pytest.mark.parametrize("n", [2, 3, 5])
def test_members_that_divide_a_vector_send_as_many_bytes_as_in_a_ring(n: int) -> None:
    """So a real run records the same figure as the simulator."""
    peers, vectors = Peers(n), torch.ones(n, 8 * n * WHOLE_VECTOR_BYTES)
    peers.average(vectors, 1, Random(n))
    assert {member.delivery.sent for member in peers.members.values()} == {2 * (n - 1) * vectors[0].nbytes // n}


@pytest.mark.parametrize("d", [7, WHOLE_VECTOR_BYTES])
def test_an_average_does_not_wait_for_a_member_that_has_left(d: int) -> None:
    """The other members take the average again, in a new group."""
    for seed in range(20):
        peers, rng = Peers(3), Random(seed)
        vectors = torch.randn(3, d, generator=torch.Generator().manual_seed(seed))
        for worker in peers.members:
            peers.members[worker].begin(vectors[worker], 1)
        for _ in range(rng.randrange(7)):
            peers.deliver_one(rng)
        if any(member.result for member in peers.members.values()):
            continue  # this member would send the result to the others
        del peers.members[1]
        peers.asked = [worker for worker in peers.asked if worker != 1]
        peers.send_peer_lists()
        for member in peers.members.values():
            member.in_flight.pop(1, None)
            member.reducer.dissolve(1)
            member.resume()
        while peers.deliver_one(rng):
            pass
        for member in peers.members.values():
            assert torch.equal(member.result.message, vectors[[0, 2]].mean(0))
            assert member.result.workers == (0, 2)


@pytest.mark.parametrize("n", [2, 3])
def test_a_large_average_is_kept_until_all_members_have_it_and_no_longer(n: int, small_blocks: None) -> None:
    for seed in range(10):
        peers, rng, asked = Peers(n), Random(seed), f.AskMean(1, 1, 0)
        reducers = [member.reducer for member in peers.members.values()]
        for member in peers.members.values():
            member.begin(torch.ones(1000), 1)
        while peers.deliver_one(rng):
            holders = [reducer for reducer in reducers if reducer.last is not None]
            if len(holders) < n:
                assert all(isinstance(holder.answer(asked)[0], f.Mean) for holder in holders)
        assert all(torch.equal(member.result.message, torch.ones(1000)) for member in peers.members.values())
        assert [reducer.last.message for reducer in reducers] == [()] * n
