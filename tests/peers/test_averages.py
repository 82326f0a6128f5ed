"""The coordinator's bookkeeping of averages that members could not take in their last group."""

import pytest
import torch

import offbeat as ob
from offbeat.core.membership import Membership, membership
from offbeat.peers.coordinator import Averages, KnownPeer
from tests.support.peer_world import World

pytestmark = pytest.mark.quick


def begun_run(*workers: int) -> tuple[Membership[KnownPeer], Averages]:
    """The members and the averages of a run that these workers have begun."""
    members: Membership[KnownPeer] = membership(ob.methods.AllReduce())
    members.begin_run([KnownPeer(worker, worker + 1, f"h:{worker}") for worker in workers])
    return members, Averages(members)


def leave(members: Membership[KnownPeer], averages: Averages, worker: int) -> None:
    members.leave(worker)
    averages.remove(worker)


def begin(members: Membership[KnownPeer], averages: Averages, worker: int, step: int) -> None:
    members.begin(worker, step)
    averages.advance(worker, (step + 1, 0))


def test_an_average_that_a_crash_interrupts_is_taken_again_without_that_member() -> None:
    members, averages = begun_run(0, 1, 2)
    first = [averages.ask(worker, (0, 1, 2), (1, 0)) for worker in (0, 1, 2)]
    assert first[0] is first[1] is first[2]
    assert first[0].workers == (0, 1, 2)
    again = averages.ask(0, (0, 1, 2), (1, 0))
    assert again is not first[0]
    assert again.group != first[0].group
    leave(members, averages, 2)
    assert not again.is_decided
    assert averages.ask(1, (0, 1, 2), (1, 0)).workers == again.workers == (0, 1)
    assert not averages.undecided


def test_a_member_that_could_not_take_an_average_gets_it_from_one_that_has_it() -> None:
    members, averages = begun_run(0, 1, 2)
    average = averages.ask(1, (0, 1, 2), (1, 0))
    leave(members, averages, 2)
    assert not average.is_decided
    begin(members, averages, 0, 1)
    assert average.holder == 0
    later = averages.ask(1, (0, 1), (2, 0))
    assert later.holder is None
    averages.ask(0, (0, 1), (2, 1))  # the second average of that round
    assert later.holder == 0


def finish(members: Membership[KnownPeer], averages: Averages, worker: int, step: int) -> None:
    """End the loop of a peer after the round ``step``."""
    member = members.participants[worker]
    averages.advance(worker, (step + 1, 0))
    members.leave(worker)
    averages.remove(worker, member)


def test_a_peer_whose_loop_has_ended_still_sends_its_last_average() -> None:
    """The coordinator may report its end before the other members have received its part of that average."""
    members, averages = begun_run(0, 1, 2)
    finish(members, averages, 2, 4)
    average = averages.ask(0, (0, 1, 2), (4, 0))
    assert not average.is_decided
    assert averages.ask(1, (0, 1, 2), (4, 0)) is average
    assert average.holder == 2
    for worker in (0, 1):
        later = averages.ask(worker, (0, 1), (5, 0))
    assert later.workers == (0, 1)


def test_an_average_does_not_wait_for_a_crashed_member() -> None:
    members, averages = begun_run(0, 1)
    average = averages.ask(0, (0, 1), (1, 0))
    assert not average.is_decided
    leave(members, averages, 1)
    assert average.workers == (0,)


def test_a_request_for_an_average_ends_with_its_incarnation() -> None:
    """The next incarnation of that worker takes no part in the average, and the others do not wait for it."""
    members, averages = begun_run(0, 1, 2)
    averages.ask(0, (0, 1, 2), (1, 0))
    leave(members, averages, 0)
    members.enter(KnownPeer(0, 9, "h:0"))
    average = averages.ask(1, (0, 1, 2), (1, 0))
    assert not average.is_decided
    assert averages.ask(2, (0, 1, 2), (1, 0)) is average
    assert average.workers == (1, 2)


def test_a_peer_whose_loop_has_ended_sends_no_average_of_a_later_round() -> None:
    members, averages = begun_run(0, 1)
    finish(members, averages, 1, 2)
    assert averages.ask(0, (0, 1), (2, 0)).holder == 1
    assert averages.ask(0, (0, 1), (3, 0)).workers == (0,)
    averages.remove(1)
    assert averages.ask(0, (0, 1), (2, 0)).workers == (0,)


@pytest.mark.parametrize("last", [0, 1])
def test_all_peers_end_with_the_same_average(last: int) -> None:
    """Even if the message that a peer has ended its loop arrives before that peer's last frames."""
    world = World(ob.methods.LocalSGD(period=2), 2)
    for worker in range(2):
        world.start(worker)
    world.run_until(
        lambda: all(peer.steps == 3 and peer.computes for peer in world.peers.values()),
        lambda peer: peer.steps < 3 and peer.step(),
    )
    first, other = world.peers[1 - last], world.peers[last]
    for end in world.connection_ends:
        end.delayed = end.owner is other and end.other.owner is first
    first.step()
    other.step()
    world.run_until(lambda: first.may_leave, lambda peer: None)
    first.leave(True)
    x = first.protocol.node.state.inner.x
    world.run_until(
        lambda: not other.protocol.delivery.alive or other.protocol.delivery.status(first.worker) == "done",
        lambda peer: None,
    )
    for end in world.connection_ends:
        end.delayed = False
    world.run_until(lambda: other.may_leave, lambda peer: None)
    assert torch.equal(other.protocol.node.state.inner.x, x)
    other.leave(True)
    world.run_until(lambda: not world.peers)
