"""What is left of arguments and addresses in files that other people read."""

import logging

import pytest

from offbeat._base.log import (
    WORKER,
    Lines,
    arguments_digest,
    lines_to,
    without_secrets,
    without_values,
    without_values_of,
)

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("script", "left"),
    [
        ("train.py --key SECRET --fast --lr=SECRET", "train.py --key ... --fast --lr=..."),
        ("-m package.train SECRET -k SECRET -pSECRET -k=SECRET", "-m package.train ... -k ... -p... -k=..."),
        ("train.py db.password=SECRET +key=SECRET", "train.py db.password=... +key=..."),
        (
            "train.py SECRET== --header SECRET=1 --keys SECRET SECRET -1.5",
            "train.py ... --header ... --keys ... ... ...",
        ),
        ("train.py https://me:SECRET@example.org/?key=SECRET", "train.py ..."),
        ("", ""),
    ],
)
def test_arguments_keep_only_their_names(script, left):
    assert without_values(script.split()) == left.split()


def test_addresses_lose_their_credentials_and_queries():
    text = f"at s3://me:SE@CRET@bucket/run and (https://example.org/a?key=SECRET) by ob1{'a' * 44}, me@example.org?"
    assert without_secrets(text) == "at s3://...@bucket/run and (https://example.org/a?...) by ..., me@example.org?"


def test_a_log_has_no_password_in_a_line_or_a_traceback(capsys):
    with lines_to(Lines()):
        WORKER.warning("no answer from %s", "https://me:SECRET@example.org")
        logging.getLogger("offbeat.watch").error("failed", exc_info=OSError("https://example.org?key=SECRET"))
    logged = capsys.readouterr().err
    assert (logged.count("example.org"), "SECRET" in logged) == (2, False)


def test_an_error_of_a_script_loses_the_values_that_it_quotes():
    script = ["train.py", "--key=SECRET1", "--other", "SECRET2", "--mode", "an"]
    assert without_values_of(script, "an unknown --key=SECRET1 SECRET2") == "an unknown --key=... ..."


def test_the_digest_tells_values_apart():
    assert arguments_digest(["a.py", "--lr", "1"]) == arguments_digest(("a.py", "--lr", "1"))
    assert arguments_digest(["a.py", "--lr", "1"]) != arguments_digest(["a.py", "--lr", "2"])
