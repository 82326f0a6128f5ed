"""Damaged snapshots are refused, and a run that resumes from a snapshot continues exactly."""

import random
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
import torch

import offbeat as ob
from offbeat._base import formats
from offbeat.host.host import Host
from offbeat.kernels.vector import Vector
from offbeat.runtime.protocol.config import RunConfig
from offbeat.simulator.replay import replay
from offbeat.storage import snapshot
from offbeat.storage.container import Damaged, head_size
from tests.support.bowl import same
from tests.support.cases import matrix_except
from tests.support.runs import TOKEN, ServerThread, connect_worker, load_model, make_logger, run_workers, wait_until
from tests.support.small import (
    METHODS,
    PROBLEM,
    SGD,
    SPEEDS,
    Serve,
    config,
    kill,
    random_inputs,
    wait_for_end,
    with_short_rounds,
)


def test_a_snapshot_is_read_as_it_was_written(tmp_path: Path) -> None:
    """The three newest snapshots are kept. One whose writing was interrupted does not affect the others."""
    for number in range(1, 6):
        content = {
            "x": [random_inputs(number)],
            "own": {3: [], 0: [random_inputs(0)]},
            "text": "ü",
            "none": None,
            "number": 2**70,
        }
        path = snapshot.write(tmp_path / "snapshots", number, content)
        loaded = snapshot.read(path)
        assert torch.equal(loaded.pop("x")[0], content.pop("x")[0])
        assert list(loaded["own"]) == [3, 0]
        del loaded["own"], content["own"]
        assert loaded == content
    (tmp_path / "snapshots/000000000006.snapshot.part").write_bytes(b"begun")
    assert [int(path.stem) for path in snapshot.list_snapshots(tmp_path / "snapshots")] == [5, 4, 3]
    assert snapshot.newest(tmp_path / "nowhere", make_logger()) is None


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("numbers", [(0.0, 1.5, -0.0), (None, 0.0, None), (None, 0.0)])
def test_vectors_of_zeros_are_skipped_and_give_the_same_file(numbers: tuple[float | None, ...], tmp_path: Path) -> None:
    plain = [torch.randn(1001) if number is None else torch.full((1001,), number) for number in numbers]
    known = [
        t if number is None else Vector.full(1001, number, t.dtype) for t, number in zip(plain, numbers, strict=True)
    ]
    first, second = (snapshot.write(tmp_path, k, {"state": state}) for k, state in enumerate((plain, known)))
    assert first.read_bytes() == second.read_bytes()
    assert all(map(torch.equal, snapshot.read(second)["state"], plain))


def flip_bit(content: bytes, bit: int) -> bytes:
    position = bit // 8 % len(content)
    return content[:position] + bytes([content[position] ^ 1 << bit % 8]) + content[position + 1 :]


DAMAGES: dict[str, Callable[[bytes], bytes]] = {
    "half": lambda whole: whole[: len(whole) // 2],
    "without its last byte": lambda whole: whole[:-1],
    "only its head": lambda whole: whole[: head_size(formats.SNAPSHOT)],
    "empty": lambda whole: b"",
    "zeros": lambda whole: bytes(len(whole)),
    "garbage": lambda whole: random.Random(0).randbytes(len(whole)),
    "longer": lambda whole: whole + b"\0",
    "two": lambda whole: whole + whole,
} | {f"bit {bit} flipped": partial(flip_bit, bit=bit) for bit in random.Random(1).sample(range(1 << 20), 40)}


@pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES)
def test_a_damaged_snapshot_is_refused(tmp_path: Path, damage: Callable[[bytes], bytes]) -> None:
    """The log names it, and the previous snapshot is used."""
    for number in (1, 2):
        path = snapshot.write(tmp_path, number, {"number": number, "x": random_inputs(number)})
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(Damaged):
        snapshot.read(path)
    messages: list[str] = []
    found = snapshot.newest(tmp_path, make_logger(messages))
    assert found is not None
    assert found[1]["number"] == 1
    assert len(messages) == 1
    assert messages[0].startswith(str(path))
    assert messages[0].endswith("; trying the previous one")


ALWAYS_TESTED = (ob.methods.ASGD, ob.methods.DanaZero, ob.methods.AsyncLocalSGD, ob.methods.SSP)
"""The server keeps no state of each worker, keeps one, gets messages after several gradients, or delays replies."""


def copy_as_after_crash(run: ServerThread, target: Path) -> None:
    """Copy the files that a server would leave if it were killed now. It is a thread, which cannot be killed."""
    shutil.copytree(run.folder / "snapshots", target / "snapshots")
    shutil.copy(run.folder / "trace.jsonl", target)


@pytest.mark.parametrize("cls", matrix_except(METHODS, *ALWAYS_TESTED), ids=lambda cls: cls.name)
def test_the_trace_of_a_resumed_run_replays_to_its_model(
    serve: Serve, tmp_path: Path, cls: type[ob.ServerMethod]
) -> None:
    """The log has the number of gradients that were lost since the snapshot, and the trace no longer contains them."""
    run = serve(config(with_short_rounds(cls), None))
    with ThreadPoolExecutor(1) as pool:
        work = pool.submit(run_workers, [run.rendezvous(i) for i in range(3)], PROBLEM, SPEEDS, 24, False)
        wait_until(lambda: sum(run.state.records.steps.values()) >= 24, "the first gradients")
        assert run.server.persistence.save()
        saved = snapshot.newest(run.folder / "snapshots", make_logger())
        wait_until(lambda: sum(run.state.records.steps.values()) >= 40, "more gradients")
        with run.server.archive.writing, run.server.lock:
            run.server.recorder.flush()
            copy_as_after_crash(run, tmp_path / "again")
            done = sum(run.state.records.steps.values())
        work.result(60)
    run.stop()
    resumed = serve(config(with_short_rounds(cls), None), folder="again", resume=True)
    assert resumed.resumed
    assert saved is not None
    before = sum(saved[1]["steps"].values())
    (message,) = (line for line in resumed.log_lines if "resumed" in line)
    assert f"at {before:,} steps; lost since then: {done - before:,} steps" in message
    run_workers([resumed.rendezvous(i) for i in range(3)], PROBLEM, SPEEDS, gradients_each=16)
    wait_for_end(resumed)
    trace = resumed.trace()
    assert len(trace) > before
    assert same(replay(trace, with_short_rounds(cls), PROBLEM).x, resumed.x())
    assert [i.what for i in trace.incidents].count("crashed") == len(saved[1]["members"])
    assert same(load_model(resumed.folder), resumed.x())


def test_a_server_resumes_from_the_snapshot_before_a_damaged_one(serve: Serve, tmp_path: Path) -> None:
    """Minibatches that were leased at that time are leased again, so the run still takes the requested number."""
    run = serve(config(SGD, 60))
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    for count in range(20):
        if count in (10, 15):
            run.server.persistence.save()
        worker.book.begin(worker.draw())
        worker.step(PROBLEM.grad(worker.x, 0, count)[0], 0.0)
    with run.server.archive.writing:
        copy_as_after_crash(run, tmp_path / "again")
    kill(worker.exchange)  # type: ignore[arg-type]
    newest = snapshot.list_snapshots(tmp_path / "again/snapshots")[0]
    newest.write_bytes(newest.read_bytes()[:-9])
    resumed = serve(config(SGD, 60), folder="again", resume=True)
    assert any("does not match its hash" in line for line in resumed.log_lines)
    assert any("000000000001.snapshot at 10 steps" in line for line in resumed.log_lines)
    run_workers([resumed.rendezvous(i) for i in range(3)], PROBLEM)
    wait_for_end(resumed)
    assert len(resumed.trace()) == resumed.state.leases.used == 60
    assert same(replay(resumed.trace(), SGD, PROBLEM).x, resumed.x())


def finish_after_one_step(run: ServerThread, number: int) -> None:
    """A resumed run without any gradient would wait for workers that train."""
    worker = connect_worker(run.rendezvous(number), PROBLEM)
    worker.step(PROBLEM.grad(worker.x, number, 0)[0], 0.0)
    worker.leave(done=True)


def test_a_resumed_run_does_not_wait_for_finished_workers(serve: Serve, tmp_path: Path) -> None:
    """The server writes a snapshot when a worker's loop ends, because this worker will not join again."""
    run = serve(config(SGD, None, workers=2))
    finish_after_one_step(run, 0)
    wait_until(lambda: snapshot.list_snapshots(run.folder / "snapshots"), "a snapshot")
    copy_as_after_crash(run, tmp_path / "again")
    resumed = serve(config(SGD, None, workers=2), folder="again", resume=True)
    connect_worker(resumed.rendezvous(1), PROBLEM).leave(done=True)
    resumed.join()


def test_a_finished_run_that_is_continued_waits_for_all_workers_again(serve: Serve) -> None:
    """The run ends when as many workers as before have ended their loops again. Each number counts once."""
    run = serve(config(SGD, None, workers=2))
    for i in range(2):
        finish_after_one_step(run, i)
    run.join()
    continued = serve(config(SGD, None, workers=2), resume=True, restarted=True)
    assert not continued.server.over()
    for _ in range(2):
        connect_worker(continued.rendezvous(0), PROBLEM).leave(done=True)
    wait_until(lambda: continued.server.status()["finished"] == [0], "the end of worker 0")
    assert not continued.server.over()
    connect_worker(continued.rendezvous(), PROBLEM).leave(done=True)
    continued.join()
    assert continued.server.status()["finished"] == [0, 1]


def test_a_new_run_refuses_a_folder_with_snapshots_of_an_earlier_one(serve: Serve, tmp_path: Path) -> None:
    run = serve(config(SGD, 20))
    run_workers([run.rendezvous(0)], PROBLEM)
    wait_for_end(run)
    files = snapshot.list_snapshots(tmp_path / "run/snapshots")
    new = Host(config(SGD, 20), TOKEN, tmp_path / "run", ob.names.read, make_logger())
    with pytest.raises(FileExistsError, match="belongs to an earlier run: resume it, or choose another folder"):
        new.run()
    assert snapshot.list_snapshots(tmp_path / "run/snapshots") == files


@pytest.mark.parametrize(
    ("other", "message"),
    [
        (config(ob.methods.ASGD(lr=0.1), 20), r"is of ASGD\(lr=0\.05.*resume with the same method"),
        (config(SGD, 20, shard=(1, 2)), r"is of shard \[0, 1\], not of \[1, 2\]"),
        (config(SGD, 20, seed=7), "is of seed 0, not of 7: leave out --seed"),
    ],
    ids=["method", "shard", "seed"],
)
def test_a_run_with_other_settings_cannot_be_resumed(serve: Serve, other: RunConfig, message: str) -> None:
    run = serve(config(SGD, 20))
    run_workers([run.rendezvous(0)], PROBLEM)
    wait_for_end(run)
    with pytest.raises(ValueError, match=message):
        serve(other, resume=True)


@pytest.mark.parametrize("has_trace", [False, True])
def test_a_trace_without_a_snapshot_shows_that_gradients_are_lost(
    has_trace: bool, serve: Serve, tmp_path: Path
) -> None:
    (tmp_path / "run").mkdir()
    if has_trace:
        (tmp_path / "run/trace.jsonl").touch()
    assert serve(RunConfig(ob.methods.ASGD()), resume=True).server.state.run.resumed == has_trace
