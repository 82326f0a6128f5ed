"""What a host survives: full disks, power cuts, failed evaluations, silent connections and duplicate workers."""

import builtins
import contextlib
import errno
import io
import os
import resource
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat._base import files as whole_file
from offbeat._base.log import SERVER, Lines, lines_to
from offbeat.cli.run import train
from offbeat.entry import enter
from offbeat.host import ending, persistence
from offbeat.host.host import Host
from offbeat.parameter_server.worker import Worker
from offbeat.peers.coordinator import CoordinatorMode
from offbeat.peers.peer_models import PeerModels
from offbeat.run_folder import archive
from offbeat.run_folder.archive import TraceWriter, gradients_after, intact_length
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.storage import snapshot
from tests.support.peer_runs import PROBLEM as QUADRATIC
from tests.support.peer_runs import Run, start_run  # noqa: F401
from tests.support.runs import TOKEN, ServerThread, connect_worker, join_thread, make_logger, remote_server, wait_until

PROBLEM = ob.tasks.Quadratic(d=11)
SGD = ob.methods.ASGD(lr=0.1)
Serve = Callable[..., ServerThread]


def config(gradients: int | None = None, **other: Any) -> RunConfig:
    return RunConfig(**{"method": SGD, "gradients": gradients, "beat": 0.05, "timeout": 20.0} | other)


def step(worker: Worker, times: int = 1) -> None:
    for _ in range(times):
        g, loss = PROBLEM.grad(worker.x, 0, worker.node.step)
        worker.step(g, float(loss))


# a full disk


class Disk:
    """A disk that may be full. Writes to files in ``folder`` then fail, after some bytes have been written."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.full, self.refused = folder, False, 0

    def open(self, path: Any, mode: str = "r", *args: Any, **named: Any) -> Any:
        file = _open(path, mode, *args, **named)
        return DiskFile(file, self) if mode != "rb" and str(path).startswith(str(self.folder)) else file


_open = builtins.open


class DiskFile:
    """An open file on a `Disk`."""

    def __init__(self, file: Any, disk: Disk) -> None:
        self.file, self.disk = file, disk

    def __getattr__(self, name: str) -> Any:
        return getattr(self.file, name)

    def __enter__(self) -> DiskFile:
        return self

    def __exit__(self, *error: object) -> None:
        self.file.close()

    def write(self, data: Any) -> int:
        if not self.disk.full:
            return int(self.file.write(data))
        self.disk.refused += 1
        if len(data) > 7 and self.disk.refused == 1:
            return int(self.file.write(data[:7]))  # as much as there was room for
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Disk:
    disk = Disk(tmp_path)
    for module in (archive, whole_file):
        monkeypatch.setattr(module, "open", disk.open, raising=False)
    monkeypatch.setattr("offbeat.runtime.protocol.hosting.save_schedule.RETRY_PAUSE", 0.05)
    monkeypatch.setattr(ending, "STOP_PATIENCE", 0.2)
    return disk


def count(run: ServerThread, *words: str) -> int:
    """The number of log lines that contain all these words."""
    return len([line for line in run.log_lines if all(word in line for word in words)])


def test_training_continues_while_the_disk_is_full(serve: Serve, disk: Disk) -> None:
    """The failure is logged once. When there is room again, a snapshot is written, and the trace gets all gradients."""
    run = serve(config(every=0.05))
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    step(worker, 5)
    wait_until(lambda: snapshot.list_snapshots(run.folder / "snapshots"), "a snapshot")
    disk.full = True
    step(worker, 5)
    wait_until(lambda: disk.refused > 5, "more attempts")
    step(worker, 5)
    assert (
        count(run, "the trace cannot be written", str(run.folder), "No space left on device", "training continues") == 1
    )
    before = max(int(path.stem) for path in snapshot.list_snapshots(run.folder / "snapshots"))
    disk.full = False
    wait_until(lambda: count(run, "the trace is written to", "again"), "the trace")
    newer = wait_until(
        lambda: [p for p in snapshot.list_snapshots(run.folder / "snapshots") if int(p.stem) > before],
        "another snapshot",
    )
    worker.leave(done=True)
    run.join()
    assert len(run.trace()) == 15
    assert ob.rerun(run.trace(), PROBLEM).x.equal(run.x())
    assert newer
    assert not list(run.folder.rglob("*.part"))


def test_a_failed_snapshot_is_retried(serve: Serve, disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    """The trace can be written here, so the log must report the failure and later success of the snapshot itself."""
    run = serve(config(every=0.05))
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    step(worker)
    write, attempts = snapshot.write, list[int]()

    def failing_write(folder: Path, number: int, content: dict[str, Any], **options: Any) -> Path:
        attempts.append(number)
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr(snapshot, "write", failing_write)
    wait_until(lambda: len(attempts) > 3, "more attempts")
    step(worker)
    monkeypatch.setattr(snapshot, "write", write)
    wait_until(lambda: count(run, "a snapshot is written to", "again"), "a snapshot")
    assert count(run, "a snapshot cannot be written", str(run.folder), "Read-only file system") == 1
    worker.leave(done=True)
    run.join()
    assert len(run.trace()) == 2


def test_the_host_waits_for_room_for_the_last_model(serve: Serve, disk: Disk) -> None:
    run = serve(config())
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    step(worker, 3)
    disk.full = True
    worker.leave(done=True)
    wait_until(lambda: count(run, "the model cannot be written"), "the end")
    assert run.server.status()["ending"] == "writing the model"
    assert run.thread.is_alive()
    assert not (run.folder / "model.pt").exists()
    disk.full = False
    run.join()
    assert run.succeeded
    assert torch.load(run.folder / "model.pt", weights_only=True)["x"].equal(run.x())
    assert snapshot.newest(run.folder / "snapshots", make_logger())[1]["steps"] == {0: 3}  # type: ignore[index]
    assert len(run.trace()) == 3


@pytest.mark.parametrize("stopped", [True, False])
def test_a_host_fails_if_it_cannot_write_the_last_model(
    stopped: bool, serve: Serve, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It gives up after a while, and `Host.run` returns False."""
    if not stopped:
        monkeypatch.setattr(ending, "PATIENCE", 0.2)
    run = serve(config())
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    step(worker, 3)
    disk.full = True
    if stopped:
        run.server.stop()
    else:
        worker.leave(done=True)
    run.join()
    worker.leave(done=False)
    assert not run.succeeded
    assert count(run, "the model could not be written for", "free some disk space, and resume the run") == 1
    disk.full = False


def test_a_signal_after_the_message_of_a_launcher_is_not_a_second_one(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ending, "SAME_SIGNAL", 0.0)
    server = serve(config()).server
    server.ask_to_stop()
    server.stop()
    assert server.stop_request.level is ending.Stop.ASKED


def test_a_second_signal_gives_up_files_that_cannot_be_written(
    serve: Serve, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A signal that comes with the first one does not count, because a launcher and a scheduler may both send it."""
    monkeypatch.setattr(ending, "STOP_PATIENCE", 60.0)
    run = serve(config())
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    step(worker)
    disk.full = True
    run.server.stop()
    run.server.stop()
    wait_until(lambda: disk.refused > 1, "attempts")
    assert run.thread.is_alive()
    monkeypatch.setattr(ending, "SAME_SIGNAL", 0.0)
    run.stop()
    worker.leave(done=False)
    assert not run.succeeded


def test_a_run_resumes_after_a_full_disk(serve: Serve, disk: Disk) -> None:
    """`--resume` starts from the last snapshot that could be written, and the trace continues from there."""
    run = serve(config())
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    step(worker, 4)
    assert run.server.persistence.save()
    disk.full = True
    step(worker, 4)
    assert not run.server.persistence.save()
    with run.server.archive.writing:  # nothing more is written, as after SIGKILL
        run.server.archive.trace.close()
    files = {path: path.read_bytes() for path in run.folder.rglob("*") if path.is_file()}
    run.stop()
    worker.leave(done=False)
    disk.full = False
    for path in run.folder.rglob("*"):
        if path.is_file():
            path.unlink()
    for path, data in files.items():
        path.write_bytes(data)
    second_run = serve(config(), folder="run", resume=True)
    assert second_run.resumed
    other = connect_worker(second_run.rendezvous(0), PROBLEM)
    assert other.terms.step == 4
    step(other, 2)
    other.leave(done=True)
    second_run.join()
    assert [event.step for event in second_run.trace()] == list(range(6))
    assert ob.rerun(second_run.trace(), PROBLEM).x.equal(second_run.x())


def test_training_continues_while_the_disk_does_not_respond(
    serve: Serve, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write to a network file system may block for minutes. The snapshot belongs to the moment at which it began."""
    run, blocked, responds, write = serve(config()), threading.Event(), threading.Event(), DiskFile.write
    worker = connect_worker(run.rendezvous(0), PROBLEM)

    def blocking_write(file: DiskFile, data: Any) -> int:
        blocked.set()
        assert responds.wait(120)
        return write(file, data)

    def save_after_steps() -> bool:
        with run.server.archive.writing:  # so that the snapshot has these steps to write
            step(worker, 3)
            monkeypatch.setattr(DiskFile, "write", blocking_write)
            return bool(run.server.persistence.save())

    with ThreadPoolExecutor(1) as pool:
        saved = pool.submit(save_after_steps)
        assert blocked.wait(120)
        step(worker, 5)
        responds.set()
        assert saved.result(120)
    found = snapshot.newest(run.folder / "snapshots", make_logger())
    assert found is not None
    assert len(run.trace()) == 8
    assert (found[1]["steps"], gradients_after(run.folder / "trace.jsonl", found[1]["trace"])[0]) == ({0: 3}, 5)
    worker.leave(done=True)


def test_few_trace_entries_wait_in_memory(tmp_path: Path, disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive, "MAX_PENDING", 5)
    messages: list[str] = []
    writer = TraceWriter(tmp_path / "trace.jsonl", 0, make_logger(messages))
    disk.full = True
    for k in range(100):
        writer.add({"k": k})
        assert not writer.flush()
    disk.full = False
    assert writer.flush()
    lines = (tmp_path / "trace.jsonl").read_text().splitlines()
    assert 3 <= len(lines) < 10
    assert f"{100 - len(lines)} entries are missing in the trace" in messages[-1]
    writer.add({"k": 100})
    assert writer.close()
    assert (tmp_path / "trace.jsonl").read_text().splitlines()[-1].endswith('"k": 100}')


# a power cut


def test_the_intact_part_of_a_trace_ends_with_its_last_whole_line(tmp_path: Path) -> None:
    path = tmp_path / "trace.jsonl"
    assert intact_length(path, 7) == 0
    lines = b'{"a": 1}\n{"b": 2}\n'
    for data, size, expected in (
        (lines, 18, 18),
        (lines, 9, 9),
        (lines, 12, 9),
        (lines, 300, 18),
        (lines + b'{"c"', 22, 18),
        (lines + bytes(300), 318, 18),
        (b'{"a": 1}\n' + bytes(9) + b'{"c": 3}\n', 27, 9),
        (bytes(40), 40, 0),
        (b"", 40, 0),
        (b"x" * 3_000_000 + b"\n" + lines, 3_000_019, 3_000_019),
    ):
        path.write_bytes(data)
        assert intact_length(path, size) == expected


def test_gradients_after_a_position_of_the_trace_are_counted(tmp_path: Path) -> None:
    path = tmp_path / "trace.jsonl"
    path.write_bytes(
        b'{"format": 1}\n{"step": 0, "seconds": 2}\n7\n{"step": 1, "seconds": 3}\n\xff\x00{"step": 2, "sec'
    )
    assert gradients_after(path, 14) == (2, 3.0)
    assert gradients_after(path, 41) == (1, 3.0)
    assert gradients_after(tmp_path / "none", 3) == (0, 0.0)


@pytest.mark.parametrize("cut", [lambda data: data[:-700], lambda data: data[:-700] + bytes(700), lambda data: b""])
def test_a_run_resumes_after_a_power_cut_has_shortened_its_trace(serve: Serve, cut: Callable[[bytes], bytes]) -> None:
    """New entries follow the last whole line, without NUL bytes between them, and the log says how much is missing."""
    run = serve(config())
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    step(worker, 10)
    run.stop()
    worker.leave(done=False)
    path = run.folder / "trace.jsonl"
    data = path.read_bytes()[: snapshot.newest(run.folder / "snapshots", make_logger())[1]["trace"]]  # type: ignore[index]
    path.write_bytes(cut(data))
    resumed = serve(config(), folder="run", resume=True)
    other = connect_worker(resumed.rendezvous(0), PROBLEM)
    step(other, 2)
    other.leave(done=True)
    resumed.join()
    assert b"\0" not in path.read_bytes()
    steps = [event.step for event in resumed.trace()]
    assert steps == [*range(len(steps) - 2), 10, 11]
    assert len(steps) < 12
    assert resumed.trace().header["method"] == repr(SGD)
    assert count(resumed, "bytes of the trace are missing, as after a power cut") == 1


def test_the_trace_is_synced_before_the_snapshot_that_refers_to_it(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = serve(config())
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    step(worker, 3)
    synced: list[tuple[int, int]] = []
    fsync = os.fsync

    def sync(fd: int) -> None:
        synced.append((os.fstat(fd).st_ino, os.fstat(fd).st_size))
        fsync(fd)

    monkeypatch.setattr(os, "fsync", sync)
    assert run.server.persistence.save()
    length = snapshot.newest(run.folder / "snapshots", make_logger())[1]["trace"]  # type: ignore[index]
    assert synced[0] == ((run.folder / "trace.jsonl").stat().st_ino, length)
    worker.leave(done=True)
    run.join()


# evaluation


class Slow:
    """A problem whose evaluation waits until the test sets `go_on`."""

    def __init__(self) -> None:
        self.begun, self.go_on = threading.Event(), threading.Event()
        self.times = 0

    def evaluate(self, x: Tensor) -> dict[str, float]:
        self.times += 1
        self.begun.set()
        assert self.go_on.wait(60)
        return {"loss": 1.0}


def test_a_run_continues_if_its_model_cannot_be_evaluated(serve: Serve) -> None:
    """The host does not know the task, or lacks its data. The log says so once."""
    for problem in ("TaskOfMine()", "Cifar10()"):
        run = serve(config(20), folder=problem, evaluations=10, parse=_without_data)
        worker = connect_worker(run.rendezvous(0), PROBLEM)
        run.state.admission.problem = problem
        train(worker, PROBLEM)
        run.join()
        assert run.succeeded
        assert count(run, "the model is not evaluated", problem, "training continues") == 1
        assert len(run.trace()) == 20


def _without_data(text: str) -> Any:
    if text == "Cifar10()":
        raise FileNotFoundError("the files of CIFAR-10 were not found")
    return ob.names.read(text)


def test_an_evaluation_delays_neither_snapshots_nor_the_end(serve: Serve) -> None:
    problem = Slow()
    run = serve(config(1000, every=0.05), evaluations=1000, parse=lambda text: problem if text == "Slow()" else SGD)
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    run.state.admission.problem = "Slow()"
    step(worker, 3)
    worker.book.begin(worker.draw())
    step(worker, 1)
    assert problem.begun.wait(60)
    archive = run.server.archive
    before = archive.number
    wait_until(lambda: archive.number > before + 1, "snapshots")
    run.stop()  # waits for the end of the run
    assert problem.times == 1
    assert count(run, "an evaluation was aborted: the run ends") == 1
    assert (run.folder / "model.pt").exists()
    assert run.server.running_threads == ["an evaluation"]
    problem.go_on.set()
    worker.leave(done=False)


def test_the_model_is_evaluated_during_the_run_and_at_its_end(serve: Serve) -> None:
    """During the run an evaluation is skipped if the one before still runs."""
    run = serve(config(40), evaluations=4)
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    for _ in range(20):
        worker.book.begin(worker.draw())
        step(worker, 1)
    wait_until(lambda: run.trace().evaluations, "an evaluation")
    train(worker, PROBLEM)
    run.join()
    found = run.trace().evaluations
    assert found[-1].figures == pytest.approx(PROBLEM.evaluate(run.x()))
    assert 2 <= len(found) <= 5


# workers with one number


def test_a_worker_is_refused_if_its_number_is_in_use(serve: Serve) -> None:
    """The error names the cure. The worker that has the number continues undisturbed."""
    run = serve(config(timeout=1.0))
    first, messages = connect_worker(run.rendezvous(3), PROBLEM), list[str]()
    second = remote_server(run.rendezvous(3), PROBLEM)
    second.applicant.log = make_logger(messages)
    with pytest.raises(
        ValueError, match="worker 3 is another process, which is alive: unset OFFBEAT_WORKER, or give each"
    ):
        second.join()
    assert len(messages) == 1
    assert count(run, "refused", "worker 3 is another process") == 1
    step(first, 5)
    assert first.joins == 1
    first.leave(done=True)
    run.join()
    assert [i.what for i in run.trace().incidents] == ["joined", "left"]


def test_the_number_of_a_dead_worker_is_free_at_once(serve: Serve) -> None:
    """The kernel closes its connection, which the host notices before it reads the `Hello` of the next worker."""
    run = serve(config(timeout=60.0, beat=2.0))
    first = connect_worker(run.rendezvous(3), PROBLEM)
    first.exchange.servers[0].host.link.sock.shutdown(socket.SHUT_RDWR)  # type: ignore[attr-defined]
    second = connect_worker(run.rendezvous(3), PROBLEM)
    first.leave(done=False)
    assert second.terms.worker == 3
    incarnations = {w["worker"]: w["life"] for w in run.server.status()["workers"]}
    assert incarnations == {3: 2}
    second.leave(done=True)
    run.join()


def test_each_worker_has_its_own_count_of_incarnations(serve: Serve) -> None:
    """The counts continue after a resume."""
    run = serve(config(workers=2))
    workers = [connect_worker(run.rendezvous(k), PROBLEM) for k in range(2)]
    assert [w["life"] for w in run.server.status()["workers"]] == [1, 1]
    run.stop()
    resumed = serve(config(workers=2), folder="run", resume=True, port=0)
    workers += [connect_worker(resumed.rendezvous(1), PROBLEM)]
    assert [w["life"] for w in resumed.server.status()["workers"]] == [2]
    for worker in workers:
        worker.leave(done=False)


def test_a_peer_is_refused_if_its_number_is_in_use(start_run: Callable[..., Run]) -> None:  # noqa: F811
    run = start_run(ob.methods.AllReduce(ob.SGD(0.1)), 1, None, timeout=1.0, beat=0.1)
    first = run.enter(0)
    with pytest.raises(ValueError, match="worker 0 is another process, which is alive"):
        run.enter(0)
    first.step(QUADRATIC.grad(first.x, 0, 0)[0], 0.0)
    assert first.joins == 1
    first.leave(True)
    join_thread(run.threads[0])


# connections and threads


def test_workers_join_after_a_connection_could_not_be_accepted(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    run = serve(config())
    accept, failed = socket.socket.accept, threading.Event()

    def failing_accept(listening: socket.socket) -> Any:
        if not failed.is_set():
            failed.set()
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return accept(listening)

    monkeypatch.setattr(socket.socket, "accept", failing_accept)
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    assert failed.is_set()
    assert count(run, "a connection could not be accepted (Too many open files)") == 1
    worker.leave(done=True)
    run.join()


def test_silent_connections_are_limited(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    """The oldest ones are closed, so that a worker can still join."""
    monkeypatch.setattr("offbeat.runtime.net.network.MAX_STRANGERS", 8)
    run = serve(config())
    with contextlib.ExitStack() as stack:
        address = "127.0.0.1", run.server.port
        strangers = [stack.enter_context(socket.create_connection(address, 60)) for _ in range(40)]
        worker = connect_worker(run.rendezvous(0), PROBLEM)
        assert strangers[0].recv(1) == b""
        wait_until(lambda: len(run.server.listener.strangers.links) <= 8, "the end of most connections")
        worker.leave(done=True)
    run.join()


def test_a_failed_thread_of_the_host_ends_the_run(
    start_run: Callable[..., Run],  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The log has the traceback, and `Host.failure` the reason."""
    monkeypatch.setattr(CoordinatorMode, "_log_long_waits", lambda *about: 1 / 0)
    run = start_run(ob.methods.AllReduce(ob.SGD(0.1)), 1, None)
    run.start_worker(0, lambda driver: None)
    join_thread(run.threads[0])
    assert run.host.failure == "the connection thread failed (ZeroDivisionError('division by zero'))"
    assert "in <lambda>" in "".join(run.log_lines)


@pytest.mark.parametrize("method", [SGD, ob.methods.LocalSGD(period=1)], ids=["server", "peers"])
def test_an_error_in_the_middle_of_an_event_ends_the_host_without_a_snapshot_of_it(
    method: ob.Method, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here the host has taken a gradient, and not counted its minibatch. It must not give that to another worker."""
    run = serve(config(method=method))
    worker = enter(run.rendezvous(0, patience=0.0), PROBLEM.x0(), method, {}, ob.names.read, make_logger())
    step(worker, 2)
    wait_until(lambda: snapshot.list_snapshots(run.folder / "snapshots"), "the snapshot of the run's start")
    assert run.server.persistence.save()
    saved = snapshot.list_snapshots(run.folder / "snapshots")
    monkeypatch.setattr("offbeat.runtime.protocol.hosting.records.Records.add_leases", lambda *arguments: 1 / 0)
    with pytest.raises(ob.LinkLost):
        step(worker, 10**6)
    run.join()
    assert not run.succeeded
    assert count(run, "the run ends, and can be resumed from its last snapshot\nTraceback") == 1
    assert snapshot.list_snapshots(run.folder / "snapshots") == saved


def test_a_watcher_that_fails_ends_the_run_with_a_snapshot(serve: Serve) -> None:
    broken = threading.Event()

    def watch() -> None:
        if broken.is_set():
            raise KeyError("mine")

    run = serve(config(), watch=watch)
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    step(worker, 2)
    broken.set()
    run.join()
    worker.leave(done=False)
    assert not run.succeeded
    assert count(run, "the host failed (KeyError('mine'))") == 1
    assert snapshot.newest(run.folder / "snapshots", make_logger())[1]["steps"] == {0: 2}  # type: ignore[index]


def test_a_host_continues_if_its_log_cannot_be_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class FullStream(io.StringIO):
        def write(self, text: str) -> int:
            refused.append(text)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    refused = list[str]()
    monkeypatch.setattr(sys, "stderr", FullStream())
    with lines_to(Lines()), ThreadPoolExecutor(1) as pool:
        run = Host(config(5), TOKEN, tmp_path, ob.names.read, SERVER)
        succeeded = pool.submit(run.run)
        try:
            train(connect_worker(Rendezvous((f"127.0.0.1:{run.port}",), TOKEN, 0), PROBLEM), PROBLEM)
            assert succeeded.result(120)
        finally:
            run.stop()
    assert any("worker 0 has joined" in text for text in refused)
    assert len(ob.Trace.read(tmp_path / "trace.jsonl")) == 5


# memory


@contextlib.contextmanager
def memory_limit(size: int) -> Iterator[None]:
    """Let allocations fail that need more than ``size`` bytes beside the memory that this process has now."""
    status = Path("/proc/self/status")
    if not status.exists():
        pytest.skip("needs Linux's /proc")
    current = next(1024 * int(line.split()[1]) for line in status.read_text().splitlines() if line.startswith("VmSize"))
    before = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (current + size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, before)


def test_snapshots_are_written_and_read_without_a_copy_in_memory(tmp_path: Path) -> None:
    content = {"x": [torch.ones(4_000_000) for _ in range(4)]}
    size = 64_000_000
    snapshot.write(tmp_path, 1, {"x": torch.ones(3)})  # torch imports what it needs
    with memory_limit(size // 4):
        path = snapshot.write(tmp_path, 2, content)
    with memory_limit(5 * size // 4):
        read = snapshot.read(path)
    assert all(torch.equal(a, b) for a, b in zip(read["x"], content["x"], strict=True))


def test_a_snapshot_omits_the_state_of_workers(serve: Serve) -> None:
    """A resume treats all workers as dead, so it would drop the state that the server keeps for them."""
    run = serve(config(method=ob.methods.DanaZero(lr=0.01), workers=3))
    workers = [connect_worker(run.rendezvous(k), PROBLEM) for k in range(3)]
    for worker in workers:
        step(worker, 2)
    assert run.server.persistence.save()
    content = snapshot.newest(run.folder / "snapshots", make_logger())[1]  # type: ignore[index]
    assert content["members"] == [0, 1, 2]
    assert sum(t.numel() for t in content["state"] if t.dim()) == 2 * PROBLEM.d
    assert sum(w["gradients"] for w in run.server.status()["workers"]) == 6
    assert content["state"][0].equal(run.x())
    for worker in workers:
        worker.leave(done=True)
    run.join()


def test_a_coordinator_keeps_sums_and_no_model_for_each_peer() -> None:
    models = PeerModels(torch.zeros(3))
    for k in range(6):
        models.add(torch.full((3,), 1.0 + k % 3))
    assert (len(models.sums), models.mean().tolist()) == (1, [2.0] * 3)
    models.begin_collection()
    assert models.mean().tolist() == [2.0] * 3, "the old models count until a new one arrives"
    models.add(torch.full((3,), 5.0))
    assert models.mean().tolist() == [5.0] * 3
    models.add_final(torch.full((3,), 7.0))
    models.begin_collection()
    models.add(torch.full((3,), 9.0))
    assert (len(models.sums), models.mean().tolist()) == (2, [8.0] * 3)
    models.add_final(torch.full((3,), 11.0))
    assert (len(models.sums), models.mean().tolist()) == (1, [9.0] * 3)


# the end


def test_a_host_says_that_it_is_busy_before_a_snapshot_that_may_outlast_its_workers(serve: Serve) -> None:
    """A launcher stops a host that says nothing for two seconds after the last worker."""
    seen, runs = set[str](), list[ServerThread]()
    runs.append(
        serve(
            RunConfig(ob.ASGD(), workers=2, beat=0.05),
            watch=lambda: seen.update(r.server.finalizer.activity for r in runs),
        )
    )
    first, second = (connect_worker(runs[0].rendezvous(worker), PROBLEM) for worker in range(2))
    first.leave(done=True)
    wait_until(lambda: runs[0].server.archive.number, "the snapshot after the first worker")
    assert "writing a snapshot" in seen
    second.leave(done=True)


@pytest.mark.parametrize("is_prompt", [True, False])
def test_a_large_snapshot_waits_a_while_for_the_last_one_when_the_work_is_done(
    is_prompt: bool, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(persistence, "BRIEF", 0.0)
    monkeypatch.setattr(persistence, "ENDING_FACTOR", 1e30)
    monkeypatch.setattr(persistence, "SHORTEST", 600.0)
    run = serve(RunConfig(ob.ASGD(), workers=2, beat=0.05))
    monkeypatch.setattr(type(run.state), "is_done", property(lambda state: bool(state.lifecycle.finished)))
    first, second = (connect_worker(run.rendezvous(worker), PROBLEM) for worker in range(2))
    step(first)
    first.leave(done=True)
    wait_until(lambda: run.server.persistence._ending_since < float("inf"), "the snapshot's turn")
    if not is_prompt:
        monkeypatch.setattr(persistence, "ENDING_FACTOR", 1.0)
        wait_until(lambda: run.server.archive.number, "the snapshot after the first worker")
    second.leave(done=True)
    run.join()
    newest, *earlier = snapshot.list_snapshots(run.folder / "snapshots")
    assert len(earlier) == (not is_prompt)
    assert torch.equal(snapshot.read(newest)["state"][0], snapshot.vector(run.folder / "model.pt"))


@pytest.mark.parametrize(("has_task", "ending"), [(True, "evaluating the model"), (False, "finishing")])
def test_a_host_speaks_of_an_evaluation_only_if_the_run_has_a_task(serve: Serve, has_task: bool, ending: str) -> None:
    seen, runs = set[str](), list[ServerThread]()
    runs.append(
        serve(RunConfig(ob.ASGD(), workers=1), watch=lambda: seen.update(r.server.finalizer.activity for r in runs))
    )
    place = runs[0].rendezvous(0)
    (connect_worker(place, PROBLEM) if has_task else ob.Replica(torch.nn.Linear(1, 1), rendezvous=place)).leave(True)
    runs[0].join()
    assert seen & {"evaluating the model", "finishing"} == {ending}


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_run_that_is_resumed_before_its_first_snapshot_expects_its_workers_back(serve, tmp_path, has_begun):
    (tmp_path / "run").mkdir()
    if has_begun:
        (tmp_path / "run" / "trace.jsonl").touch()
    run = serve(RunConfig(workers=2, has_invitation=True), resume=True)
    assert not run.resumed
    assert run.server.state.lifecycle.returning == ({0, 1} if has_begun else set())
