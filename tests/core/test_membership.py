"""Which peers take part in which round: the laws of `Membership`, for peers that join, leave and crash in any order."""

from dataclasses import dataclass

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

import offbeat as ob
from offbeat.core.membership import FreeMembership, Membership, RoundMembership, membership
from offbeat.core.topology import Members, Ring

pytestmark = pytest.mark.quick


@dataclass(eq=False)
class Peer:
    """A participant with the required attributes and nothing else."""

    id: int
    first_round: int = 0
    step: int = 0


ROUNDS = ob.methods.DPSGD(topology=Ring())
BLOCKS = ob.methods.LocalSGD(period=3)
FREE = ob.methods.GoSGD()
NUMBERS = st.integers(0, 5)


def founded(method: ob.Method, *peers: int, step: int = 0) -> Membership[Peer]:
    """The membership of a run that ``peers`` have begun."""
    members: Membership[Peer] = membership(method)
    members.begin_run([Peer(i) for i in peers], step)
    return members


def ids(peers: list[Peer]) -> list[int]:
    return [peer.id for peer in peers]


# ---------------------------------------------------------------- single laws


def test_methods_whose_peers_never_wait_have_a_free_membership() -> None:
    for method in (ob.methods.ADPSGD(), FREE):
        assert isinstance(membership(method), FreeMembership)
    for method in (ROUNDS, BLOCKS, ob.methods.AllReduce(), ob.methods.SlowMo(ob.methods.SGP(), period=3)):
        assert isinstance(membership(method), RoundMembership)


def test_members_stay_the_same_until_a_peer_joins_or_leaves() -> None:
    members = founded(ROUNDS, 0, 1)
    assert members.unchanged_until(3, 10) == 13
    assert members.members_of(12) == (0, 1)
    members.enter(Peer(2))  # from 13 on
    members.leave(0)
    members.enter(Peer(3), round=20)
    assert (
        members.unchanged_until(5, 10),
        members.unchanged_until(13, 3),
        members.unchanged_until(13, 10),
        members.unchanged_until(20, 9),
    ) == (13, 16, 20, 29)
    assert [members.members_of(round) for round in (12, 13, 19, 20)] == [(0, 1), (1, 2), (1, 2), (1, 2, 3)]


def test_a_newcomer_begins_with_the_first_peer_to_reach_its_round() -> None:
    members = founded(ROUNDS, 0, 1)
    assert members.members_of(0) == members.members_of(1) == (0, 1)
    newcomer = Peer(5)
    assert members.enter(newcomer) is None
    assert newcomer.first_round == 2
    assert members.begin(0, 1) == []
    assert members.begin(1, 2) == [newcomer]
    assert members.begin(0, 2) == []
    assert members.members_of(2) == (0, 1, 5)
    assert members.leave(1) == []
    assert set(members.participants) == {0, 5}, "the newcomer has left together with the peer that began its round"
    assert members.leave(0) == members.leave(5) == []


def test_without_rounds_a_newcomer_is_a_member_once_it_has_a_state() -> None:
    members = founded(FREE, 3, 7)
    assert [ids([donor]) for turn in range(3) if (donor := members.enter(Peer(turn), turn=turn))] == [[3], [7], [3]]
    assert members.members_of(0) == (3, 7)
    assert members.begin(1, 4) == []
    assert members.members_of(0) == (1, 3, 7)
    assert set(members.newcomers) == {0, 2}


@pytest.mark.parametrize("method", [ROUNDS, FREE], ids=["rounds", "free"])
def test_newcomers_begin_the_run_again_when_the_last_member_has_left(method: ob.Method) -> None:
    members = founded(method, 0)
    members.enter(Peer(1))
    members.enter(Peer(2))
    left = members.leave(0)
    assert ids(left) == [1, 2]
    assert not members.newcomers
    members.begin_run(left, 7)
    assert members.members_of(7) == (1, 2)
    assert [peer.first_round for peer in left] == [7, 7]


def test_a_newcomer_begins_with_a_block() -> None:
    """Even if it asks for a round inside a block: otherwise an average would include a peer that does not take part."""
    members = founded(BLOCKS, 0, step=1)
    assert members.participants[0].step == 3
    newcomer = Peer(1)
    members.enter(newcomer, round=7)
    assert newcomer.first_round == 9
    members.leave(1)
    members.enter(newcomer)
    assert newcomer.first_round == members.first_open_round() == 6


def test_a_run_that_begins_again_forgets_which_rounds_its_former_members_asked_for() -> None:
    """The faster peer had asked for the members of round 9 when it crashed. The other one got to round 4."""
    members = founded(ROUNDS, 0, 1)
    members.begin(0, 9)
    members.members_of(9)
    members.begin(1, 4)
    members.members_of(4)
    members.leave(0)
    assert members.members_of(9) == (0, 1), "the members of a round have changed after a peer asked for them"
    members.leave(1)
    members.begin_run([Peer(2), Peer(3)], 4)
    assert members.members_of(4) == (2, 3)
    newcomer = Peer(4)
    members.enter(newcomer)
    assert newcomer.first_round == 5
    members.leave(3)
    assert members.members_of(5) == (2, 4)


def test_the_heir_is_the_member_with_the_lowest_number() -> None:
    members = founded(FREE, 4, 2)
    members.enter(Peer(1))  # it has no state yet, so it cannot take one over
    assert members.heir() is members.participants[2]
    members.leave(2)
    members.leave(4)
    assert members.heir() is None


def test_calls_that_do_not_fit_the_members_are_refused() -> None:
    members = founded(ROUNDS, 0)
    with pytest.raises(ValueError, match=r"workers \(0,\) are members already"):
        members.begin_run([Peer(1)])
    with pytest.raises(ValueError, match="worker 0 has already entered"):
        members.enter(Peer(0))
    members.enter(Peer(1))
    with pytest.raises(ValueError, match="worker 1 has already entered"):
        members.enter(Peer(1))
    with pytest.raises(KeyError):
        members.begin(1, 5)
    empty: Membership[Peer] = membership(FREE)
    with pytest.raises(ValueError, match="worker 3 cannot enter: there are no members"):
        empty.enter(Peer(3))


# ---------------------------------------------------------------- any order


class MembershipRules(RuleBasedStateMachine):
    """Peers begin a run, join, begin rounds, ask for the members, leave and crash, in any order."""

    @initialize(method=st.sampled_from([ROUNDS, BLOCKS, FREE]), founders=st.sets(NUMBERS, min_size=1, max_size=3))
    def start(self, method: ob.Method, founders: set[int]) -> None:
        self.members: Membership[Peer] = membership(method)
        self.rounds = isinstance(self.members, RoundMembership)
        self.length = 3 if method is BLOCKS else 1
        self.answers: dict[int, Members] = {}  # the members of each round, as answered since the run began
        self.donors: dict[int, Peer] = {}  # of each newcomer, if peers do not go in rounds
        self.begin_run(founders, 0)

    def begin_run(self, founders: set[int], step: int) -> None:
        self.answers = {}
        step = self.members.begin_run([Peer(i) for i in sorted(founders)], step)
        assert step % self.length == 0
        assert {peer.step for peer in self.members.participants.values()} == {step}

    @precondition(lambda self: not self.members.participants)
    @rule(founders=st.sets(NUMBERS, min_size=1, max_size=3), step=st.integers(0, 20))
    def begin_run_again(self, founders: set[int], step: int) -> None:
        self.begin_run(founders, step)

    @precondition(lambda self: self.members.participants)
    @rule(worker=NUMBERS, turn=st.integers(0, 9), ahead=st.integers(0, 8))
    def enter(self, worker: int, turn: int, ahead: int) -> None:
        if worker in self.members.participants or worker in self.members.newcomers:
            return
        newcomer, first_open = Peer(worker), self.members.first_open_round()
        donor = self.members.enter(newcomer, first_open + ahead if ahead > 5 else 0, turn)
        assert (donor is None) == self.rounds
        if donor is not None:
            assert self.members.participants[donor.id] is donor
            self.donors[worker] = donor
        else:
            assert newcomer.first_round >= first_open
            assert newcomer.first_round % self.length == 0

    @precondition(lambda self: self.members.participants)
    @rule(data=st.data())
    def begin_block(self, data: st.DataObject) -> None:
        """A peer begins its next block and asks for the members of each round."""
        peer = self.members.participants[data.draw(st.sampled_from(sorted(self.members.participants)))]
        step = peer.step + self.length
        waiting = {new.id for new in self.members.newcomers.values() if self.rounds and new.first_round <= step}
        ready = self.members.begin(peer.id, step)
        assert set(ids(ready)) == waiting
        assert all(new.step == new.first_round == step for new in ready)
        for round in range(step, min(step + self.length, self.members.unchanged_until(step, 100))):
            self.ask_members(peer, round)
        assert self.members.unchanged_until(step, self.length) == step + self.length, (
            "the members change inside a block"
        )

    @precondition(lambda self: self.members.participants)
    @rule(data=st.data())
    def ask_again(self, data: st.DataObject) -> None:
        """A peer asks for the members of its own round, and again for those of a round that was asked for before."""
        peer = self.members.participants[data.draw(st.sampled_from(sorted(self.members.participants)))]
        self.ask_members(peer, peer.step)
        if self.rounds and self.answers:
            round = data.draw(st.sampled_from(sorted(self.answers)))
            assert self.members.members_of(round) == self.answers[round]

    def ask_members(self, peer: Peer, round: int) -> None:
        members = self.members.members_of(round)
        assert peer.id in members
        assert members == tuple(sorted(set(members)))
        if self.rounds:
            assert self.answers.setdefault(round, members) == members

    @precondition(lambda self: self.members.newcomers and not self.rounds)
    @rule(data=st.data())
    def receive_state(self, data: st.DataObject) -> None:
        """A newcomer without a round gets its state. If its donor has left, it enters again."""
        worker = data.draw(st.sampled_from(sorted(self.members.newcomers)))
        newcomer, donor = self.members.newcomers[worker], self.donors[worker]
        if self.members.participants.get(donor.id) is donor:
            self.members.begin(worker, donor.step)
            assert newcomer.first_round == newcomer.step == donor.step
        else:
            assert self.members.leave(worker) == []
            new_donor = self.members.enter(newcomer, turn=1)
            assert new_donor is not None
            assert new_donor is not donor
            self.donors[worker] = new_donor

    @precondition(lambda self: self.members.participants)
    @rule(data=st.data())
    def leave(self, data: st.DataObject) -> None:
        worker = data.draw(st.sampled_from(sorted({*self.members.participants, *self.members.newcomers})))
        newcomers = [new for new in self.members.newcomers.values() if new.id != worker]
        is_last = set(self.members.participants) == {worker}
        left = self.members.leave(worker)
        assert left == (newcomers if is_last else [])
        if left:
            self.begin_run(set(ids(left)), data.draw(st.integers(0, 20)))

    @invariant()
    def no_peer_is_both_member_and_newcomer(self) -> None:
        members, newcomers = self.members.participants, self.members.newcomers
        assert not members.keys() & newcomers.keys()
        assert all(peer.id == number for number, peer in (*members.items(), *newcomers.items()))
        assert members or not newcomers, "newcomers wait for a round, but no member is left to begin it"

    @invariant()
    def rounds_not_asked_for_yet_list_all_present_peers(self) -> None:
        members = self.members
        if not isinstance(members, RoundMembership):
            assert members.members_of(0) == tuple(sorted(members.participants))
            return
        asked = members.asked
        for round in range(asked + 1, asked + 20):
            present = {
                peer.id
                for peer in (*members.participants.values(), *members.newcomers.values())
                if peer.first_round <= round
            }
            assert members.members_of(round) == tuple(sorted(present)) or not members.participants
        members.asked = asked  # these questions must not count
        assert all(new.first_round > asked for new in members.newcomers.values())

    def teardown(self) -> None:
        """Every newcomer that waits for a round becomes a member, even if only one member proceeds."""
        if not getattr(self, "rounds", False) or not self.members.participants:
            return
        peer = next(iter(self.members.participants.values()))
        end = max((new.first_round for new in self.members.newcomers.values()), default=0)
        while peer.step < end:
            self.members.begin(peer.id, peer.step + self.length)
        assert not self.members.newcomers


MembershipRules.TestCase.settings = settings(max_examples=200, stateful_step_count=40, deadline=None)
TestMembership = pytest.mark.further(MembershipRules.TestCase)


@pytest.mark.parametrize("lags", [False, True])
def test_old_changes_of_members_are_forgotten_once_all_peers_are_beyond_them(lags: bool) -> None:
    members = founded(ROUNDS, 0, 1)
    for step in range(1, 200, 2):
        members.enter(Peer(2), step)
        for peer in (0, 2) if lags else (0, 1, 2):
            members.begin(peer, step)
        assert members.members_of(step) == (0, 1, 2)
        members.leave(2)
    if lags:
        assert [members.members_of(step) for step in range(4)] == [(0, 1), (0, 1, 2)] * 2
    else:
        assert len(members._views) <= RoundMembership.PAST_VIEWS + 2
