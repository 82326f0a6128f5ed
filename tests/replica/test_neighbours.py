"""Outside of the training, the workers of a machine wait at a barrier for the first of them."""

import secrets
import tempfile
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from offbeat.errors import RunRefused
from offbeat.replica.process import process_of
from offbeat.runtime.rendezvous import Rendezvous


@pytest.fixture
def process(monkeypatch, tmp_path):
    """Makes the process with a number on a guest's machine."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    token = secrets.token_hex()

    def process(number):
        monkeypatch.setenv("OFFBEAT_LOCAL_WORKER", str(number))
        return process_of(Rendezvous(("127.0.0.1:1",), token, 2 + number, worker_folder=str(tmp_path / str(number))))

    return process


def enter(process):
    with process.main_first():
        pass


def held_back(waiter, opener):
    """The result of ``waiter``, which must not come before ``opener`` is called."""
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(waiter)
        assert not wait([waiting], 0.15).done
        opener()
        return waiting.result(60)


@pytest.mark.parametrize("meet", [enter, lambda process: process.wait("barrier")], ids=["block", "barrier"])
def test_the_first_worker_prepares_and_saves_before_the_others_go_on(process, meet):
    first, other = process(0), process(1)
    assert (first.is_main_process, other.is_main_process) == (True, False)
    held_back(lambda: meet(other), lambda: meet(first))
    held_back(lambda: meet(other), first.neighbours.begin_training)  # the first one has no such barrier
    other.neighbours.begin_training()
    held_back(lambda: meet(other), lambda: meet(first))
    held_back(lambda: meet(other), first.neighbours._held.clear)  # its process ends


def test_nobody_waits_for_ever_for_a_worker_that_has_not_started(process, monkeypatch, caplog):
    monkeypatch.setattr("offbeat.replica.process.ABSENCE", 0.0)
    process(1).wait("barrier")
    assert "has not come to barrier 1 before the training" in caplog.text


def test_a_broadcast_brings_plain_values_and_loads_no_code(process):
    first, other = process(0), process(1)
    first.worker = 0
    assert held_back(lambda: other.broadcast("cast", [None]), lambda: first.broadcast("cast", ["name"])) == ["name"]
    with pytest.raises(RunRefused, match="worker 3: cast would give it its own value"):
        held_back(lambda: other.broadcast("cast", None), lambda: first.broadcast("cast", print))
