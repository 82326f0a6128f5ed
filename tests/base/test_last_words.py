"""Which status a script leaves for its launcher."""

import pytest

import offbeat as ob
from offbeat._base.last_words import LastWords, Status
from offbeat.errors import LinkLost
from offbeat.runtime.protocol.accounts.samples import Samples

pytestmark = [pytest.mark.quick, pytest.mark.portable]


def fail(error):
    raise error


def wrapped():
    try:
        ob.ASGD(lr=-1.0)
    except ValueError as error:
        raise RuntimeError("a library has failed") from error


ENDS = {
    "a refusal": (lambda: ob.ASGD(lr=-1.0), Status.REFUSED),
    "a refusal inside of another error": (wrapped, Status.REFUSED),
    "an accident in offbeat": (lambda: Samples(1, str).load_state_dict([()]), Status.WRONG_PROGRAM),
    "the script's own ValueError": (lambda: fail(ValueError("no")), Status.WRONG_PROGRAM),
    "no host": (lambda: fail(LinkLost("no")), Status.CUT_OFF),
    "a full disk": (lambda: fail(OSError("no")), Status.UNKNOWN),
}


@pytest.mark.parametrize("name", ENDS)
def test_the_status_says_whether_a_restart_could_help(name):
    script, status = ENDS[name]
    with pytest.raises((ValueError, RuntimeError, OSError)) as caught:
        script()
    words = LastWords.of(caught.value)
    assert (words.status, "lr" in words.refusal) == (status, status is Status.REFUSED)


def test_a_file_that_was_cut_short_says_nothing(tmp_path):
    (path := tmp_path / "words").write_text("[78, ")
    assert (LastWords.take(path), path.exists()) == (LastWords(), False)
