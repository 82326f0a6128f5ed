"""Machines are compared by their programs, and keep the numbers of their workers."""

import pytest

from offbeat.runtime.protocol.accounts.seats import Program, Seats, options_of

pytestmark = pytest.mark.quick

RUN = Program("1.0", "train.py", "digest", options_of(["data", "--lr", "0.1", "--shift", "-1", "--fast"]))


@pytest.mark.parametrize(
    ("arguments", "own", "said"),
    [
        ("data --fast --lr=0.1 --shift -1", (), ""),
        (
            "data --lr 0.2 --shift -1 --fast",
            (),
            "gets another value of --lr here than at pc: pass the same, or join with --may-differ lr",
        ),
        ("data --lr 0.2 --shift -1 --fast --more 3", ("lr", "more"), ""),
        ("data --lr 0.1 --shift -2 --fast", ("lr", "1", "2"), "gets another value of --shift here than at pc"),
        ("data --lr 0.1 --shift -1", (), "gets no --fast here, but does at pc"),
        ("data --lr 0.1 --shift -1 --fast --more", (), "gets --more here and not at pc"),
        ("other --lr 0.1 --shift -1 --fast", ("",), "gets other first arguments here than at pc"),
    ],
)
def test_arguments_are_compared_flag_by_flag(arguments: str, own: tuple[str, ...], said: str) -> None:
    found = RUN._replace(options=options_of(arguments.split())).differences(RUN, "pc", own)
    assert [said in str(each) for each in found] == [True] * bool(said)


@pytest.mark.parametrize("arguments", ["SECRET", "--key SECRET", "--key=SECRET", "-kSECRET", "-k SECRET", "key=SECRET"])
def test_no_value_of_an_argument_leaves_its_machine(arguments: str) -> None:
    guest = RUN._replace(options=options_of(arguments.split()))
    found = guest.differences(RUN, "pc") + RUN.differences(guest, "pc")
    assert found
    assert "SECRET" not in repr((guest, found))


def test_version_and_text_count_and_the_name_of_the_script_does_not() -> None:
    assert not RUN._replace(script="copy.py").differences(RUN, "pc")
    version, text = RUN._replace(version="1.1", digest="other").differences(RUN, "pc")
    assert version.what.startswith("offbeat is 1.1 here and 1.0 at pc")
    assert text.what.startswith("train.py has different content")


def test_the_host_reads_of_a_guests_script_under_its_own_name() -> None:
    (found,) = RUN._replace(script="start here first.py", digest="other").differences(RUN, "pc", here="there")
    assert found.what == "start here first.py has different content there than train.py at pc"


def test_a_machine_gets_its_seat_back_and_a_namesake_another_one() -> None:
    seats = Seats()
    first = seats.take("pc", 2, (), ())
    second = seats.take("pc", 2, {"pc"}, ())
    assert (first.workers, second.name, second.workers) == (range(2), "pc-2", range(2, 4))
    assert seats.take("pc", 2, {"pc-2"}, ()) is first
    third = seats.take("pc", 1, (), used={7})
    assert (third.name, third.workers) == ("pc-3", range(8, 9))


def test_a_resumed_run_keeps_the_seats_that_its_own_workers_leave_free_and_checks_them_again() -> None:
    seats = Seats()
    seats.take("host", 2, (), ()).is_checked = True
    seats.load_state_dict({"host": (0, 1), "near": (1, 1), "far": (2, 2)})
    assert seats.state_dict() == {"host": (0, 2), "far": (2, 2)}
    assert [seats.seat_of(worker) is not None for worker in (1, 2, None)] == [True, False, False]


def test_a_path_may_be_spelled_as_on_windows() -> None:
    assert options_of([".\\data\\train.txt", "--out=runs\\a"]) == options_of(["data/train.txt", "--out=runs/a"])
    assert options_of(["data\\train.txt"]) != options_of(["data/test.txt"])
