"""`Cursor`: the positions of a worker."""

from offbeat.replica.data.position import Cursor


def test_the_count_jumps_over_the_steps_of_others_and_never_goes_back() -> None:
    cursor = Cursor(max_steps=None)
    cursor.begin_pass((0, 0), first=0, length=10, is_last=True)
    cursor.begin(4)
    assert cursor.steps == 3
    cursor.step()
    assert cursor.steps == 4
    cursor.begin(2)  # which another worker has handed back
    cursor.step()
    assert (cursor.steps, cursor.is_at_end) == (4, False)
    cursor.end_pass(10)
    assert (cursor.steps, cursor.is_at_end) == (10, True)


def test_a_run_that_has_gone_back_is_behind_until_it_has_repeated_the_lost_steps() -> None:
    cursor = Cursor(max_steps=None)
    cursor.begin(50)
    cursor.rejoin()
    cursor.begin(20)
    assert (cursor.position, cursor.setback) == (50, 30)
    cursor.begin(51)
    assert cursor.setback == 0
