"""Leases: each minibatch of each pass is used once, even if workers stop, crash, break off a pass or join late."""

import random
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from offbeat.runtime.protocol.accounts.allocation import LeaseGranter, PassOpener
from offbeat.runtime.protocol.accounts.dispatcher import Dispatcher
from offbeat.runtime.protocol.accounts.jobs import Role
from offbeat.runtime.protocol.accounts.leases import Leases
from offbeat.runtime.protocol.accounts.minibatches import COUNTED, TASK, Done, Lease, Opening
from offbeat.runtime.protocol.accounts.pass_table import KEPT
from offbeat.runtime.protocol.accounts.requests import (
    AskEpoch,
    Bulletin,
    EndPass,
    Grant,
    Handback,
    LeaseRequest,
    RunEpoch,
    SkipFirst,
    StopRun,
)

pytestmark = pytest.mark.quick


def pass_(number: int, length: int | None = 4, order: str = "loader a", series: int = COUNTED) -> Opening:
    return Opening(series, number, length, order)


def new_leases(*workers: int, total: int | None = None) -> Leases:
    leases = Leases(total)
    for worker in workers:
        leases.join(worker)
    return leases


def draw(leases: Leases, worker: int, opening: Opening, count: int = 1, **how: bool) -> list[tuple[int, int]]:
    """Open a pass and lease minibatches to a worker. Returns the pass and the index of each."""
    PassOpener(leases).open(worker, opening)
    return [(lease.number, lease.minibatch) for lease in LeaseGranter(leases).take(worker, count, **how).leases]


def use(leases: Leases, worker: int) -> None:
    """Use all minibatches that a worker holds."""
    leases.use(worker, leases.held_by(worker))


@pytest.mark.parametrize(("is_completed", "dealt"), [(True, 4), (False, 0)])
def test_leases_that_come_back_at_the_end_of_a_pass_stay_dealt(is_completed: bool, dealt: int) -> None:
    """Else a worker that has finished that pass would lose the weights that it has loaded since."""
    leases = new_leases(0, 1)
    draw(leases, 1, pass_(0))
    draw(leases, 0, pass_(0), 3)
    assert not (is_completed and draw(leases, 1, pass_(0)))
    for worker in range(2):
        leases.give_back(worker, leases.held_by(worker))
    assert leases.dealt == dealt


def test_minibatches_are_leased_in_order_and_returned_ones_first() -> None:
    leases = new_leases(0, 1, total=7)
    assert draw(leases, 0, TASK, 3) == [(0, 0), (0, 1), (0, 2)]
    assert draw(leases, 0, TASK, 0) == []
    assert draw(leases, 1, TASK, 2) == [(0, 3), (0, 4)]
    leases.use(0, [Lease(*TASK.key, 0)])
    assert leases.leave(0) == 2
    assert draw(leases, 1, TASK, 9) == [(0, 1), (0, 2), (0, 5), (0, 6)]
    assert draw(leases, 1, TASK, 1) == []
    use(leases, 1)
    assert leases.used == 7


def test_a_pass_that_was_broken_off_does_not_shorten_the_next_one() -> None:
    leases = new_leases(0)
    assert draw(leases, 0, pass_(0), 3) == [(0, 0), (0, 1), (0, 2)]
    leases.use(0, [Lease(COUNTED, 0, 0)])
    leases.give_back(0, [Lease(COUNTED, 0, 1), Lease(COUNTED, 0, 2)])
    assert draw(leases, 0, pass_(1), 9) == [(1, k) for k in range(4)]
    leases.join(1)
    assert draw(leases, 1, pass_(0), 9) == [(0, 1), (0, 2), (0, 3)]  # a late worker gets the rest of pass 0


def test_one_minibatch_is_reserved_for_each_worker() -> None:
    leases = new_leases(0, 1, 2)
    assert draw(leases, 0, pass_(0), 9) == [(0, 0), (0, 1)]
    assert draw(leases, 0, pass_(0)) == []
    assert draw(leases, 1, pass_(0), 9) == [(0, 2)]
    assert draw(leases, 0, pass_(1), 9) == [(1, 0), (1, 1)]
    assert draw(leases, 2, pass_(0), 9) == [(0, 3)]
    assert draw(leases, 0, pass_(0, series=1), 9) == [(0, k) for k in range(4)]  # one worker alone may evaluate
    short = new_leases(0, 1, 2)
    assert draw(short, 0, pass_(0, 1), 9) == [(0, 0)]  # if there are too few, the first worker gets them


def test_a_reserved_minibatch_is_released_when_the_run_is_two_passes_ahead() -> None:
    leases = new_leases(0, 1)
    for number in range(2):
        assert draw(leases, 0, pass_(number), 9) == [(number, k) for k in range(3)]
        assert draw(leases, 0, pass_(number)) == []
        use(leases, 0)
    assert draw(leases, 0, pass_(2), 9) == [(2, k) for k in range(3)]
    assert draw(leases, 0, pass_(2), 9) == [(0, 3)]
    use(leases, 0)
    assert leases.passes.is_over((COUNTED, 0))


def test_minibatches_of_a_dead_worker_are_leased_during_a_later_pass() -> None:
    leases = new_leases(0, 1)
    assert draw(leases, 1, pass_(0), 2) == [(0, 0), (0, 1)]
    assert draw(leases, 0, pass_(0), 9) == [(0, 2), (0, 3)]
    assert draw(leases, 0, pass_(0)) == []
    use(leases, 0)
    leases.leave(1)
    assert draw(leases, 0, pass_(1, 5), 9) == [(1, k) for k in range(5)]
    assert draw(leases, 0, pass_(1, 5), 9) == []  # another length means other data
    assert draw(leases, 0, pass_(2), 9, this_pass_only=True) == [(2, k) for k in range(4)]
    assert draw(leases, 0, pass_(2), 9, this_pass_only=True) == []
    assert draw(leases, 0, pass_(2), 9) == [(0, 0), (0, 1)]


def test_a_restart_with_other_examples_is_refused() -> None:
    """The worker could train on what it has tested on."""
    leases = new_leases(0)
    assert draw(leases, 0, pass_(0, order="loader a examples"), 2) == [(0, 0), (0, 1)]
    use(leases, 0)
    leases.join(0)
    grant = Dispatcher(leases).answer(0, LeaseRequest(pass_(0, order="loader a others"), minibatches=9))
    assert "--data-may-differ" in grant.bulletin.refused
    leases.join(1)
    assert (
        "is over other examples at this worker"
        in Dispatcher(leases).answer(1, LeaseRequest(pass_(0, order="loader a new"))).bulletin.refused
    )
    assert (
        "has 5 minibatches at this worker" in Dispatcher(leases).answer(0, LeaseRequest(pass_(0, 5))).bulletin.refused
    )


def test_workers_that_are_ahead_of_a_snapshot_complete_its_passes() -> None:
    """The snapshot knows pass 0. Pass 1 has begun since."""
    leases = new_leases(0)
    assert draw(leases, 0, pass_(0), 1) == [(0, 0)]
    use(leases, 0)
    resumed = Leases()
    resumed.load_state_dict(leases.state_dict())  # the worker has gone through two passes meanwhile
    resumed.join(0)
    PassOpener(resumed).repeat(0, [pass_(0), pass_(1)])
    taken = [draw(resumed, 0, pass_(2), 4) for _ in range(3)]
    assert taken == [[(0, 1), (0, 2), (0, 3)], [(1, k) for k in range(4)], [(2, k) for k in range(4)]]


def test_a_late_worker_gets_one_minibatch_of_the_current_pass_for_each_that_is_over() -> None:
    leases = new_leases(0)
    draw(leases, 0, pass_(0), 4)
    use(leases, 0)
    draw(leases, 0, pass_(1), 2)
    leases.join(1)
    assert draw(leases, 1, pass_(0), served=False) == [(1, 2)]
    assert draw(leases, 1, pass_(0), served=True) == []
    assert draw(leases, 1, pass_(1), 9, served=False) == [(1, 3)]
    assert LeaseGranter(leases).take(1, 1, served=True) == Grant([])


def test_workers_without_minibatches_do_not_wait_for_each_other() -> None:
    leases = new_leases(0)
    assert draw(leases, 0, pass_(0), 9) == [(0, k) for k in range(4)]
    leases.join(1)
    for worker, wait in ((1, True), (0, False)):
        PassOpener(leases).open(worker, pass_(0))
        assert LeaseGranter(leases).take(worker, 1, served=False) == Grant([], wait=wait)
    draw(leases, 0, pass_(1))
    PassOpener(leases).open(1, pass_(0))
    assert LeaseGranter(leases).take(1, 1, served=False).leases == [Lease(COUNTED, 1, 1)]
    leases.leave(0)
    PassOpener(leases).open(1, pass_(1))
    assert not LeaseGranter(leases).take(1, 1, served=False).wait


@pytest.mark.parametrize(
    ("opening", "why"),
    [
        (pass_(3, 8), "pass 3 has 8 minibatches at this worker and 4 at others: all workers need .* same batch_size"),
        (pass_(3, None), "pass 3 has None minibatches"),
        (
            pass_(3, 4, "loader b"),
            "pass 3 begins with other minibatches at this worker .* set a seed .* may draw only from",
        ),
        (pass_(3, 4, "sequence a"), "pass 3 is over a sequence at this worker and over a loader at others"),
    ],
)
def test_a_pass_that_differs_from_that_of_other_workers_is_refused(opening: Opening, why: str) -> None:
    leases = new_leases(0, 1)
    PassOpener(leases).open(0, pass_(3))
    with pytest.raises(ValueError, match=why):
        PassOpener(leases).open(1, opening)
    assert not Dispatcher(leases).answer(0, LeaseRequest(pass_(9, None, "stream a"))).bulletin.refused
    assert (
        "begins with another item"
        in Dispatcher(leases).answer(1, LeaseRequest(pass_(9, None, "stream b"))).bulletin.refused
    )


def test_a_pass_ends_for_all_workers_where_one_has_found_its_end() -> None:
    leases = new_leases(0, 1)
    assert draw(leases, 0, pass_(0, None), 3) == [(0, 0), (0, 1), (0, 2)]
    assert draw(leases, 1, pass_(0, None), 3) == [(0, 3), (0, 4), (0, 5)]
    Dispatcher(leases).answer(1, EndPass(pass_(0, None), 4))
    leases.give_back(1, [Lease(COUNTED, 0, 4), Lease(COUNTED, 0, 5)])
    assert Dispatcher(leases).answer(0, LeaseRequest(pass_(0, None), minibatches=5)).leases == []
    resumed = Leases()
    resumed.load_state_dict(leases.state_dict())
    assert resumed.passes[COUNTED, 0].end == 4
    use(leases, 0)
    use(leases, 1)
    assert leases.passes.is_over((COUNTED, 0))
    assert leases.used == 4
    assert draw(leases, 1, pass_(1, None), 1) == [(1, 0)]


def test_a_minibatch_that_has_failed_twice_is_set_aside() -> None:
    leases = new_leases(0)
    bad = Lease(COUNTED, 0, 1)
    assert draw(leases, 0, pass_(0), 2) == [(0, 0), (0, 1)]
    assert leases.fail(0, [bad]) == []
    assert draw(leases, 0, pass_(0), 9) == [(0, 2), (0, 3), (0, 1)]  # the failed one is last
    leases.give_back(0, [bad])  # this does not count as a failure
    assert draw(leases, 0, pass_(0), 9) == [(0, 1)]
    assert leases.fail(0, [bad]) == [bad]
    assert draw(leases, 0, pass_(0), 9) == []
    use(leases, 0)
    assert leases.passes.is_over((COUNTED, 0))
    assert leases.used == 3
    draw(leases, 0, TASK)
    for _ in range(3):
        assert leases.fail(0, [Lease(*TASK.key, 0)]) == []  # a task has no data that could be the cause
        assert draw(leases, 0, TASK) == [(0, 0)]


def test_the_epoch_advances_when_all_its_passes_are_over() -> None:
    leases = new_leases(0)
    assert leases.passes.epoch() == 0
    PassOpener(leases).open(0, pass_(3, series=0))
    assert leases.passes.epoch() == 3
    LeaseGranter(leases).take(0, 4)
    use(leases, 0)
    assert leases.passes.epoch() == 4
    PassOpener(leases).open(0, pass_(3, series=1))
    assert leases.passes.epoch() == 3
    PassOpener(leases).open(0, pass_(9))  # which belongs to no epoch
    assert Dispatcher(leases).answer(0, AskEpoch()).epoch == 3


@pytest.mark.parametrize("opening", [pass_(-1), pass_(0, -1)])
def test_an_invalid_pass_is_refused(opening: Opening) -> None:
    assert "must be at least 0" in Dispatcher(new_leases(0)).answer(0, LeaseRequest(opening)).bulletin.refused


def test_memory_does_not_grow_with_minibatches_or_with_passes() -> None:
    leases = new_leases(0)
    for number in range(3 * KEPT):  # each is broken off
        draw(leases, 0, pass_(number), 2)
        use(leases, 0)
    for number in range(3 * KEPT, 6 * KEPT):  # each is completed
        draw(leases, 0, pass_(number), 4)
        use(leases, 0)
    assert len(leases.passes) <= KEPT + 1
    assert sum(map(len, leases.passes.over.values())) <= KEPT + 1
    assert leases.passes.is_over((COUNTED, 0))
    for _ in range(1000):
        draw(leases, 0, TASK)
        use(leases, 0)
    assert len(str(leases.state_dict())) < 200 * KEPT
    assert not leases.held_by(0)


LENGTH, PASSES = 7, 5


def schedule(seed: int, breaks: float) -> Counter[tuple[int, int]]:
    """Let some workers do anything at any time. Returns how often each minibatch counts, by its pass and index.

    A host that is killed resumes from its last snapshot, and minibatches that were used since do not count.
    """
    rng, leases = random.Random(seed), Leases()
    counts: Counter[tuple[int, int]] = Counter()
    pass_of: dict[int, int] = {}  # the pass of each living worker
    served: dict[int, bool] = {}
    completed: dict[int, list[Opening]] = {}  # by each worker
    saved = leases.state_dict(), counts.copy()
    failing = {(rng.randrange(PASSES), rng.randrange(LENGTH)) for _ in range(2)}
    ended = False
    while not ended:
        worker = rng.randrange(4)
        if worker not in pass_of:
            pass_of[worker], served[worker], completed[worker] = 0, False, []
            leases.join(worker)
            continue
        if pass_of[worker] == PASSES:
            ended = all(number == PASSES for number in pass_of.values()) and len(pass_of) == 4
            continue
        held = leases.held_by(worker)
        match rng.choices(["take", "use", "die", "snapshot", "kill", "break"], [6, 6, 0.15, 0.2, 0.1, breaks])[0]:
            case "take":
                PassOpener(leases).open(worker, pass_(pass_of[worker], LENGTH))
                grant = LeaseGranter(leases).take(worker, rng.randint(1, 3), served[worker])
                served[worker] |= bool(grant.leases)
                if not grant.leases and not held and not grant.wait:
                    completed[worker].append(pass_(pass_of[worker], LENGTH))
                    pass_of[worker], served[worker] = pass_of[worker] + 1, False
            case "use" if held:
                some = held[: rng.randint(1, len(held))]
                bad = [lease for lease in some if (lease.number, lease.minibatch) in failing]
                good = [lease for lease in some if lease not in bad]
                counts.update((lease.number, lease.minibatch) for lease in leases.fail(worker, bad) + good)
                leases.use(worker, good)
            case "die":
                assert leases.leave(worker) == len(held)
                del pass_of[worker]
            case "snapshot":
                saved = leases.state_dict(), counts.copy()
            case "kill":  # the host; living workers join the new one
                leases, counts = Leases(), saved[1].copy()
                leases.load_state_dict(saved[0])
                for living in pass_of:
                    leases.join(living)
                    PassOpener(leases).repeat(living, completed[living])
            case "break":
                leases.give_back(worker, held)
                pass_of[worker], served[worker] = pass_of[worker] + 1, False
        assert leases.leased == sum(len(stay.held) for stay in leases.roster.present.values())
    # one that has failed once is owed, and the run says so, if only workers with failures have come for it since
    owed = [(number, index) for (_, number), left in leases.passes.items() for index in left.retries]
    assert breaks or leases.unused == len(owed)
    return counts + Counter(owed)


@given(st.integers(0, 2**32))
@settings(max_examples=150, deadline=None)
@pytest.mark.further
def test_each_minibatch_of_each_pass_counts_once(seed: int) -> None:
    """This holds for any order in which workers join, crash and return, and hosts are killed."""
    assert schedule(seed, 0.0) == {(number, place): 1 for number in range(PASSES) for place in range(LENGTH)}


@given(st.integers(0, 2**32))
@settings(max_examples=50, deadline=None)
def test_no_minibatch_counts_twice_if_passes_are_broken_off(seed: int) -> None:
    assert set(schedule(seed, 1.0).values()) <= {1}


def test_the_number_of_epochs_determines_the_number_of_minibatches() -> None:
    """All passes of an epoch count. Without epochs the number is unknown, unless the run has a total."""
    leases = Leases()
    leases.join(0)
    assert leases.expected is None
    Dispatcher(leases).answer(0, AskEpoch(3))
    assert leases.expected is None
    PassOpener(leases).open(0, Opening(0, 0, 10, "order"))
    assert leases.expected == 30
    PassOpener(leases).open(0, Opening(1, 0, 4, "order"))
    assert leases.expected == 42
    Dispatcher(leases).answer(0, AskEpoch(5))  # a resumed run may have more epochs
    assert leases.expected == 70
    for bad in (0, -1):
        Dispatcher(leases).answer(0, AskEpoch(bad))
    assert leases.expected == 70
    bounded, counted = Leases(25), Leases()
    for one in (bounded, counted):
        one.join(0)
        PassOpener(one).open(0, Opening(-1, 0, 10, "order"))
    assert (bounded.expected, counted.expected) == (25, None)
    Dispatcher(bounded).answer(0, AskEpoch(3))
    PassOpener(bounded).open(0, Opening(0, 0, 10, "order"))
    assert bounded.expected == 25


def test_a_run_whose_minibatches_are_used_up_stays_in_its_epoch() -> None:
    """If it is resumed with more of them, it continues there, even if the script went through all its epochs."""
    leases, resumed = new_leases(0, total=6), Leases(12)
    for epoch in range(2):
        assert not Dispatcher(leases).answer(0, AskEpoch()).complete
        draw(leases, 0, pass_(epoch, series=0), 4)
        use(leases, 0)
    answer = Dispatcher(leases).answer(0, AskEpoch())
    assert (answer.epoch, answer.stopped, answer.complete) == (1, False, True)
    for epoch in range(2, 5):
        assert draw(leases, 0, pass_(epoch, series=0)) == []
    assert leases.passes.epoch() == 1
    resumed.load_state_dict(leases.state_dict())
    resumed.join(0)
    assert Dispatcher(resumed).answer(0, AskEpoch()) == RunEpoch(epoch=1, bulletin=Bulletin(role=Role.STEPS, left=6))
    assert draw(resumed, 0, pass_(1, series=0), 4) == [(1, 2), (1, 3)]


def test_minibatches_used_before_the_run_are_skipped_once() -> None:
    leases = Leases()
    for worker in (0, 1):
        leases.join(worker)
    Dispatcher(leases).answer(0, AskEpoch(2))
    opening = Opening(0, 3, 10, "order")
    Dispatcher(leases).answer(0, SkipFirst(opening, 4))
    assert leases.expected == 16
    assert [lease.minibatch for lease in LeaseGranter(leases).take(0, 2).leases] == [4, 5]
    Dispatcher(leases).answer(1, SkipFirst(opening, 7))
    assert [lease.minibatch for lease in LeaseGranter(leases).take(1, 1).leases] == [6]
    whole = Leases()
    whole.join(0)
    Dispatcher(whole).answer(0, SkipFirst(Opening(0, 0, 10, "order"), 99))
    assert whole.passes.is_over((0, 0))
    assert whole.passes.epoch() == 1
    Dispatcher(leases).answer(0, SkipFirst(Opening(0, 4, 10, "order"), -1))
    assert leases.passes[0, 4].next == 0


def test_a_checkpoint_does_not_move_a_run_whose_snapshot_has_only_its_start() -> None:
    leases, resumed = new_leases(0), Leases()
    draw(leases, 0, pass_(0, series=0))
    resumed.load_state_dict(leases.state_dict())
    resumed.join(0)
    resumed.continue_from(Done(series=0, passes=3, length=4, rests=()))
    assert (resumed.passes.epoch(), resumed.skipped) == (0, 0)


def test_a_worker_that_is_ahead_waits_for_the_others_and_alone_repeats_what_nobody_has_opened() -> None:
    dispatcher = Dispatcher(leases := new_leases(0, 1))
    assert dispatcher.answer(0, LeaseRequest(pass_(0, series=0), 1)).leases == [Lease(0, 0, 0)]
    use(leases, 0)
    ahead = LeaseRequest(pass_(3, series=0), 4)
    assert dispatcher.answer(1, ahead).bulletin.waits
    assert leases.passes.epoch() == 0
    dispatcher.leave(0)
    numbers = []
    while granted := dispatcher.answer(1, ahead).leases:
        numbers += [lease.number for lease in granted]
        use(leases, 1)
    assert numbers == [0] * 3 + [1] * 4 + [2] * 4 + [3] * 4


def test_a_failed_minibatch_is_left_to_a_worker_whose_card_works() -> None:
    leases = new_leases(0, 1)
    assert draw(leases, 0, pass_(0, 2)) + draw(leases, 1, pass_(0, 2)) == [(0, 0), (0, 1)]
    use(leases, 0)
    assert leases.fail(1, leases.held_by(1)) == []
    assert (draw(leases, 1, pass_(0, 2)), leases.unused) == ([], 1)
    assert draw(leases, 0, pass_(0, 2)) == [(0, 1)]


def test_a_stopped_run_leases_nothing_even_after_a_resume() -> None:
    leases, resumed = Leases(), Leases()
    for worker in (0, 1):
        leases.join(worker)
        PassOpener(leases).open(worker, Opening(0, 0, 10, "order"))
    held = LeaseGranter(leases).take(1, 2).leases
    assert not Dispatcher(leases).answer(0, AskEpoch()).stopped
    Dispatcher(leases).answer(0, StopRun())
    leases.use(1, held)
    assert leases.used == 2
    assert LeaseGranter(leases).take(1, 2) == Grant([])
    assert Dispatcher(leases).answer(1, AskEpoch()).stopped
    resumed.load_state_dict(leases.state_dict())
    resumed.join(0)
    PassOpener(resumed).open(0, Opening(0, 0, 10, "order"))
    assert LeaseGranter(resumed).take(0, 1) == Grant([])


def test_a_reserve_is_at_most_an_equal_share_of_what_is_left() -> None:
    leases = Leases(workers=2)
    leases.join(0)
    request = LeaseRequest(pass_(0, 12), minibatches=100, ahead=True)
    assert [len(Dispatcher(leases).answer(0, request).leases) for _ in range(5)] == [6, 3, 2, 1, 0]


def test_a_returned_minibatch_is_not_reserved_for_a_worker_that_has_found_nothing_in_its_pass() -> None:
    leases, opening = Leases(workers=2), Opening(COUNTED, 0, 2, "order")
    leases.join(0)
    first, second = Dispatcher(leases).answer(0, LeaseRequest(opening, minibatches=2)).leases
    leases.join(1)
    assert not Dispatcher(leases).answer(1, LeaseRequest(opening, minibatches=1, served=False)).leases
    leases.use(0, [first])
    assert Dispatcher(leases).answer(0, LeaseRequest(minibatches=1, handback=Handback([second]))).leases == [second]


@pytest.mark.parametrize("paces", [(1, 1), (1, 1, 1), (3, 1)], ids=str)
def test_reserves_for_a_round_lie_side_by_side(paces: tuple[int, ...]) -> None:
    """So a worker that is some way through its round is as far through the minibatches of that round."""
    leases, opening = Leases(workers=len(paces)), Opening(0, 0, 1000, "order")
    for worker, pace in enumerate(paces):
        leases.join(worker)
        leases.roster.stay(worker).pace = pace
    for start in range(0, 90 * sum(paces), 30 * sum(paces)):
        for worker, pace in enumerate(paces):
            request = LeaseRequest(opening, minibatches=30 * pace, ahead=True, pace=pace)
            places = [lease.minibatch for lease in Dispatcher(leases).answer(worker, request).leases]
            assert places == pytest.approx([start + k * sum(paces) / pace for k in range(30 * pace)], abs=4)
    held = [lease.minibatch for stay in leases.roster.present.values() for lease in stay.held]
    assert sorted(held + leases.passes[0, 0].returned) == list(range(leases.passes[0, 0].next))


def test_equal_workers_end_a_run_together_although_one_asks_for_a_larger_reserve() -> None:
    leases, opening, used = new_leases(0, 1), Opening(0, 0, 200, "order"), [0, 0]
    leases.epochs = 1
    for _ in range(30):
        for worker, reserve in (1, 30), (0, 8):
            request = LeaseRequest(opening, minibatches=reserve - len(leases.held_by(worker)), ahead=True, pace=1)
            Dispatcher(leases).answer(worker, request)
        for worker in 0, 1:
            leases.use(worker, stepped := leases.held_by(worker)[:5])
            used[worker] += len(stepped)
    assert sum(used) == 200
    assert used == pytest.approx([100, 100], abs=2)


def test_a_resumed_run_knows_its_length_in_the_pass_that_it_continues() -> None:
    before, after, opening = Leases(), Leases(), Opening(0, 0, 10, "a loader")
    for leases in before, after:
        leases.load_state_dict(before.state_dict())
        leases.join(0)
        Dispatcher(leases).answer(0, AskEpoch(3))
        Dispatcher(leases).answer(0, LeaseRequest(opening, minibatches=2))
        assert leases.expected == 30


def test_workers_that_stand_by_have_no_share_in_a_round() -> None:
    """Else the two that train would take every fourth minibatch, and hurry through a schedule that follows the data."""
    leases, opening = new_leases(0, 1, 2, 3), Opening(0, 0, 1000, "order")
    leases.roster.let_stand_by({2, 3})
    request = LeaseRequest(opening, minibatches=30, ahead=True, pace=1)
    taken = [lease.minibatch for worker in (0, 1) for lease in Dispatcher(leases).answer(worker, request).leases]
    assert sorted(taken) == list(range(60))


def test_a_pass_that_should_be_the_only_one_gives_a_forecast_of_the_length_until_another_follows() -> None:
    leases = new_leases(0)
    draw(leases, 0, pass_(0)._replace(is_whole_run=True), 3)
    use(leases, 0)
    assert (leases.foreseen, leases.expected) == (4, None)
    draw(leases, 0, pass_(1)._replace(is_whole_run=True))
    assert leases.foreseen is None
    draw(plain := new_leases(0), 0, pass_(0))
    assert plain.foreseen is None


def test_that_forecast_comes_back_after_a_resume() -> None:
    before, only = new_leases(0), pass_(0)._replace(is_whole_run=True)
    draw(before, 0, only, 3)
    use(before, 0)
    leases = Leases()
    leases.load_state_dict(before.state_dict())
    leases.join(0)
    assert draw(leases, 0, only) == [(0, 3)]
    assert leases.foreseen == 4


@pytest.mark.parametrize("other", ["never came", "has left", "is lost", "has ended its last pass"])
def test_a_second_attempt_is_not_kept_for_a_worker_that_will_not_come(other: str) -> None:
    leases, opening = Leases(workers=2), pass_(0, 2, series=0)
    leases.expect_epochs(1)
    leases.join(0)
    draw(leases, 0, opening, 2)
    good, bad = leases.held_by(0)
    leases.use(0, [good])
    if other != "never came":
        leases.join(1)
        assert not draw(leases, 1, opening)
    if other == "has left":
        leases.finish(1)
    if other in ("has left", "is lost"):
        leases.leave(1)
    assert leases.fail(0, [bad]) == []
    assert draw(leases, 0, opening) == [(0, 1)]
    assert (leases.fail(0, [bad]), leases.unused) == ([bad], 0)


def test_a_second_attempt_is_kept_for_a_main_worker_that_is_away_unless_it_has_finished() -> None:
    leases = new_leases(1)
    draw(leases, 1, pass_(0, 1))
    leases.fail(1, leases.held_by(1))
    assert draw(leases, 1, pass_(0, 1)) == []
    leases.finish(0)
    assert draw(leases, 1, pass_(0, 1)) == [(0, 0)]


@pytest.mark.parametrize("theirs", [pass_(0, 3), pass_(0, order="loader b")], ids=["length", "order"])
def test_the_main_workers_pass_replaces_that_of_a_worker_that_came_first(theirs: Opening) -> None:
    run = Dispatcher(leases := new_leases(0, 1))
    early = run.answer(1, LeaseRequest(theirs, 2)).leases
    assert draw(leases, 0, pass_(0), 2) == [(0, 0), (0, 1)]
    leases.use(1, early)
    assert not run.answer(1, LeaseRequest(minibatches=1)).leases
    assert "at this worker" in run.answer(1, LeaseRequest(theirs, 1)).bulletin.refused
    run.leave(1)
    assert draw(leases, 0, pass_(0), 9) == [(0, 2), (0, 3)]
    assert (leases.used, leases.leased) == (0, 4)


@pytest.mark.parametrize("order", [(0, 1), (1, 0)], ids=str)
@pytest.mark.parametrize("limit", [4, 8, None])
def test_the_main_workers_limit_counts_whoever_comes_first(order: tuple[int, int], limit: int | None) -> None:
    leases = new_leases(0, 1)
    openings = [pass_(0, 10)._replace(limit=each) for each in (6, limit)]
    taken = [lease for worker in 10 * order for lease in draw(leases, worker, openings[worker])]
    assert (taken, leases.limit) == ([(0, k) for k in range(6)], 6)
    assert all(lease.minibatch < (limit or 6) for lease in leases.held_by(1))


@pytest.mark.parametrize(("bad", "unused"), [(1, 0), (3, 3)], ids=["bad data", "a bad card"])
def test_after_the_main_workers_last_pass_a_guest_tries_again_unless_all_fails_there(bad: int, unused: int) -> None:
    leases, opening = new_leases(1), pass_(0, bad)._replace(is_whole_run=True)
    draw(leases, 1, opening, bad)
    leases.join(0)
    assert not draw(leases, 0, opening)
    for _ in range(2):
        leases.fail(1, leases.held_by(1))
        draw(leases, 1, opening, bad)
    assert (leases.unused, leases.leased) == (unused, 0)
