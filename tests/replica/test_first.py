"""One worker of a machine runs a block of `main_process_first`, while the others there wait."""

import importlib
import itertools
import secrets
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import offbeat as ob
from offbeat.replica import process
from offbeat.runtime.rendezvous import Rendezvous


@pytest.fixture(autouse=True)
def _in_a_run(monkeypatch, tmp_path):
    """Each call is that of another process, for its first block."""
    monkeypatch.setattr(process, "_blocks", itertools.repeat(1))
    monkeypatch.setattr(process, "_held", [])
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with Rendezvous(("127.0.0.1:1",), secrets.token_hex()).current():
        yield


def enter(**options):
    with ob.main_process_first(**options) as is_first:
        return is_first


def test_the_others_wait_for_the_first_and_are_told_that_they_are_not():
    with ThreadPoolExecutor(2) as pool:
        with ob.main_process_first() as is_first:
            others = [pool.submit(enter) for _ in range(2)]
            threading.Event().wait(0.3)
            assert not any(other.done() for other in others)
        assert (is_first, [other.result(60) for other in others]) == (True, [False, False])


def test_the_next_worker_is_the_first_if_that_one_fails():
    with pytest.raises(ZeroDivisionError), ob.main_process_first():
        _ = 1 / 0
    assert [enter(), enter()] == [True, False]


def test_each_folder_has_its_own_first_worker(monkeypatch, tmp_path):
    assert enter()
    monkeypatch.chdir(tmp_path)
    assert [enter(), enter()] == [True, False]


def test_a_wait_ends_and_says_for_whom():
    with ob.main_process_first(), pytest.raises(TimeoutError, match=r"0\.1 s for another worker of this machine"):
        enter(timeout=0.1)


def test_the_arguments_of_a_trainer_take_part(tmp_path):
    transformers = pytest.importorskip("transformers")
    importlib.import_module("offbeat.integrations.huggingface.trainer")
    args = transformers.TrainingArguments(tmp_path, use_cpu=True)
    with args.main_process_first(desc="tokenizing"), pytest.raises(TimeoutError):
        enter(timeout=0)
    assert not enter()
