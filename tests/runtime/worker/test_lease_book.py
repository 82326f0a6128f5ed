"""A worker's one record of each minibatch, and what its host learns from it."""

import pytest

from offbeat.runtime.protocol.accounts.minibatches import COUNTED, Lease, Opening
from offbeat.runtime.worker.lease_book import LeaseBook, Share, Stage


def pass_(number, length=8):
    return Opening(COUNTED, number, length, "order")


def book_with_each_stage():
    """Minibatch 0 is committed, 1 sent, 2 stepped, 3 begun, 4 loaded and 5 queued."""
    book, share = LeaseBook(), Share(pass_(0).key)
    book.open_pass(pass_(0))
    book.add(Lease(COUNTED, 0, index) for index in range(6))
    tickets = [book.draw() for _ in range(5)]
    for ticket, stage in zip(tickets, [Stage.COMMITTED, Stage.SENT, Stage.STEPPED, Stage.BEGUN], strict=False):
        book.begin(ticket, share)
        book.move([ticket], stage)
    return book, share, tickets


def test_all_that_is_not_committed_becomes_void_and_is_handed_back_once():
    book, share, tickets = book_with_each_stage()
    book.void()
    assert [ticket.stage for ticket in tickets] == [Stage.COMMITTED] + 4 * [Stage.VOID]
    assert (share.minibatches, share.void, book.undrawn) == (4, 3, 0)
    assert sorted(lease.minibatch for lease in book.take_handback().returned) == [1, 2, 3, 4, 5]
    assert not book.take_handback().returned


def test_a_rejoin_voids_the_same_and_hands_nothing_back():
    book, share, tickets = book_with_each_stage()
    book.rejoin()
    assert (tickets[4].stage, share.void, book.take_handback().returned) == (Stage.VOID, 3, [])


@pytest.mark.parametrize("stage", Stage)
def test_a_void_minibatch_stays_void(stage):
    book, share, tickets = book_with_each_stage()
    book.void()
    book.move(tickets[1:], stage)
    assert ({ticket.stage for ticket in tickets[1:]}, share.void) == ({Stage.VOID}, 3)


def step_in(book, opening):
    book.open_pass(opening)
    book.step()


def test_each_incarnation_reports_earlier_passes_once_except_evaluations():
    book = LeaseBook()
    step_in(book, pass_(0))
    book.close_pass(pass_(0))
    book.close_pass(pass_(1))  # minibatches, but no step
    assert book.take_handback().finished == []
    for _ in range(2):
        book.rejoin()
        assert [book.take_handback().finished for _ in range(2)] == [[pass_(0)], []]


def test_a_pass_without_minibatches_is_reported_after_a_step_in_one_like_it():
    book = LeaseBook()
    for opening in (pass_(0), pass_(1, length=2)):
        book.empty = opening
        book.close_pass(opening)
    book.rejoin()
    assert book.take_handback().finished == []
    step_in(book, pass_(2))
    assert [book.take_handback().finished for _ in range(2)] == [[pass_(0)], []]
