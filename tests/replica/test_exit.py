"""How a worker leaves: when its work counts as done, what SIGTERM does, and that unreferenced replicas are freed."""

import contextlib
import gc
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NoReturn

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import offbeat as ob
from offbeat import cli
from offbeat._base.children import Request, Requests
from offbeat.replica.departure import Departure
from offbeat.replica.exit import ScriptEnd, _on_sigterm, _process, failed
from offbeat.replica.model_sync import ModelSync, ModelWriter
from offbeat.runtime.protocol.config import RunConfig
from tests.support.runs import TEST_TIMEOUT, Processes, ServerThread, guarded, is_alive, wait_until
from tests.support.virtual_runs import Clock, VirtualRun

pytestmark = pytest.mark.quick

Serve = Callable[..., ServerThread]
BOOM = RuntimeError("boom")


@pytest.fixture(autouse=True)
def _clean_state() -> Iterator[None]:
    """Removes handlers and replicas of earlier tests, and checks that this one leaves no handlers behind."""
    gc.collect()
    wait_until(lambda: not _process.orphans, "the end of unreferenced replicas")
    for guard in list(_process.guards):  # of failed tests, whose frames still refer to them
        guard.forget()
    if signal.getsignal(signal.SIGTERM) is _on_sigterm:  # a thread other than the main one cannot restore it
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    handler, real = signal.getsignal(signal.SIGTERM), sys.exit
    yield
    vars(sys).pop("last_value", None)
    gc.collect()
    assert signal.getsignal(signal.SIGTERM) is handler
    assert sys.exit is real


# whether the work of a script is done


@pytest.mark.parametrize(
    ("ending", "why"),
    [
        (ScriptEnd(steps=9, unfinished=False), ""),
        (ScriptEnd(steps=0, unfinished=False), ""),  # restarted after the end of its last pass
        (ScriptEnd(steps=9, unfinished=None), ""),  # a loop without a loader
        (ScriptEnd(steps=9, unfinished=False, status=0), ""),
        (ScriptEnd(steps=9, unfinished=False, is_stopped=True), ""),
        (ScriptEnd(steps=9, unfinished=None, is_stopped=True), "asked to stop"),
        (ScriptEnd(steps=9, unfinished=True), "interrupted"),
        (ScriptEnd(steps=0, unfinished=None), "no step"),
        (ScriptEnd(steps=9, unfinished=False, status=1), "status 1"),
        (ScriptEnd(steps=9, unfinished=None, status="no data"), "'no data'"),
        (ScriptEnd(steps=9, unfinished=True, status=2), "status 2"),
        (ScriptEnd(steps=9, unfinished=False, error=BOOM), "RuntimeError"),
        (ScriptEnd(steps=9, unfinished=None, error=KeyboardInterrupt()), "KeyboardInterrupt"),
    ],
)
def test_whether_the_work_of_a_script_is_done(ending: ScriptEnd, why: str) -> None:
    assert bool(ending.undone) == bool(why)
    assert why in ending.undone


SLOW = """
import os, sys, threading, time
from functools import partial
from types import SimpleNamespace
from offbeat._base.log import WORKER
from offbeat.replica.exit import ExitGuard
from offbeat.runtime.net.network import ProcessNetwork

class Driver:
    left, lock, terms = False, threading.RLock(), SimpleNamespace(worker=0)
    def leave(self, *farewell):
        self.left = True
        time.sleep(0.3)
        print("left", flush=True)
    def __del__(self):
        time.sleep(0.3)  # as freeing much memory takes a while
        print("freed", flush=True)

class Owner:
    pass

def dropped():
    owner, guard = Owner(), ExitGuard(WORKER)
    guard.unfinished = False  # its passes have ended
    guard.joined(Driver(), owner)

def thread():
    network = ProcessNetwork("token", 30.0)
    called = threading.Event()
    network.call_later(0.0, partial(lambda driver: called.set(), Driver()))
    network.background()
    called.wait()
    network.close()

def failed():
    network = ProcessNetwork("token", 30.0)
    network.call_later(0.0, partial(time.sleep, 10_000))
    network.background()

for what in (dropped, thread, failed):
    if os.fork() == 0:
        what()
        sys.exit()
    print(what.__name__, os.waitstatus_to_exitcode(os.wait()[1]), flush=True)
"""


@pytest.mark.further
def test_the_end_of_python_waits_for_threads_that_free_their_objects() -> None:
    """A replica that is freed at the very end leaves its run in a thread, and other threads may still free tensors.

    The threads of a worker whose training has failed, so that it has not left, would never end and are not waited for.
    """
    environment = {**os.environ, "OFFBEAT_GRACE": "10000"}
    done = subprocess.run(
        [sys.executable, "-c", SLOW], env=environment, capture_output=True, text=True, timeout=TEST_TIMEOUT
    )
    assert done.stdout.split() == ["left", "freed", "dropped", "0", "freed", "thread", "0", "failed", "0"], done


# in this process


def worker(run: ServerThread | VirtualRun) -> tuple[nn.Module, ob.Replica]:
    model = nn.Linear(2, 1).double()
    return model, ob.Replica(model, rendezvous=run.rendezvous(0))


def start_server(serve: Callable[[RunConfig], Any]) -> Any:
    return serve(RunConfig(ob.methods.ASGD(lr=0.01), workers=2, beat=0.05))


def step(model: nn.Module, replica: ob.Replica) -> None:
    model(torch.ones(3, 2, dtype=torch.float64)).sum().backward()
    replica.step()


def done_after_leaving(run: ServerThread | VirtualRun) -> int:
    """Wait until worker 0 has left in good order. Returns the number of workers whose work is done."""
    run.wait_until(lambda: "worker 0 has left" in run.log_lines or "worker 0 is lost" in run.log_lines, "its end")
    assert "worker 0 has left" in run.log_lines
    return len(run.server.state.lifecycle.finished)


def typo_before(model: nn.Module, replica: ob.Replica) -> None:
    sys.last_value = NameError("modle")
    step(model, replica)


def typo_after(model: nn.Module, replica: ob.Replica) -> None:
    step(model, replica)
    sys.last_value = NameError("modle")


def exits(*status: Any) -> Callable[[nn.Module, ob.Replica], None]:
    def script(model: nn.Module, replica: ob.Replica) -> None:
        step(model, replica)
        with pytest.raises(SystemExit):
            sys.exit(*status)
        assert failed() == bool(status and status[0])

    return script


def quits(model: nn.Module, replica: ob.Replica) -> None:
    step(model, replica)
    before = sys.stdin
    with open(os.devnull) as sys.stdin, pytest.raises(SystemExit):  # `exit` closes it
        exit(3)
    sys.stdin = before


def caught(model: nn.Module, replica: ob.Replica) -> None:
    exits(2)(model, replica)  # an argument parser may exit like this, and the script go on
    step(model, replica)


def passes(broken: bool) -> Callable[[nn.Module, ob.Replica], None]:
    def script(model: nn.Module, replica: ob.Replica) -> None:
        for _ in replica.shard(DataLoader(TensorDataset(torch.ones(6, 1)), 2)):
            step(model, replica)
            if broken:
                break

    return script


@pytest.mark.parametrize(
    ("script", "done"),
    [
        (step, True),
        (typo_before, True),
        (typo_after, False),
        (exits(), True),
        (exits(0), True),
        (exits(1), False),
        (exits("no data"), False),
        (quits, False),
        (caught, True),
        (passes(False), True),
        (passes(True), False),
        (lambda model, replica: None, False),
    ],
)
def test_whether_a_worker_is_done_at_the_end_of_its_script(
    clock: Clock, script: Callable[[nn.Module, ob.Replica], None], done: bool
) -> None:
    run = start_server(clock.serve)
    model, replica = worker(run)
    script(model, replica)
    replica._manager.guard._exit()  # as Python calls it
    assert done_after_leaving(run) == done


@pytest.mark.parametrize(
    ("error", "done"),
    [(None, True), (SystemExit(0), True), (SystemExit(), True), (SystemExit(1), False), (BOOM, False)],
)
def test_whether_a_worker_is_done_at_the_end_of_a_with_statement(
    clock: Clock, error: BaseException | None, done: bool
) -> None:
    run = start_server(clock.serve)
    model, replica = worker(run)
    with contextlib.suppress(BaseException), replica:
        step(model, replica)
        if error is not None:
            raise error
    assert done_after_leaving(run) == done


def ends_after_an_epoch(run: VirtualRun, end: Callable[[ob.Replica], None] = lambda replica: None) -> list[int]:
    """Run a script that leaves its loop over three epochs after one, by ``raise SystemExit(1)`` or by ``break``."""
    model, replica = worker(run)
    epochs = []
    for epoch in replica.epochs(3):
        passes(False)(model, replica)
        epochs.append(epoch)
        break
    end(replica)
    replica._manager.guard._exit()
    run.clock.wait_until(lambda: not run.state.sessions, "its end")
    return epochs


EACH_HOST = pytest.mark.parametrize(
    "method", [ob.methods.AsyncLocalSGD(), ob.methods.LocalSGD()], ids=["server", "peers"]
)


@EACH_HOST
def test_the_run_waits_for_a_script_that_ends_with_epochs_left(clock: Clock, method: ob.Method) -> None:
    run = clock.serve(RunConfig(method, linger=10_000.0))
    for epoch in range(3):
        assert not run.server.over()
        assert ends_after_an_epoch(run) == [epoch]
    run.join()
    assert len(run.trace()) == 9


@EACH_HOST
@pytest.mark.parametrize("end", [None, ob.Replica.leave, ob.Replica.stop], ids=["linger", "leave", "stop"])
def test_a_run_ends_after_a_break(clock: Clock, method: ob.Method, end: Any) -> None:
    run = clock.serve(RunConfig(method, linger=10_000.0 if end else 0.0, beat=0.05))
    ends_after_an_epoch(run, end or (lambda replica: None))
    run.join()
    assert run.succeeded
    assert len(run.trace()) == 3


def test_a_worker_that_joins_after_the_last_epoch_is_done(clock: Clock) -> None:
    """It takes no step. The run ends with it, and does not wait for it to come again."""
    run = clock.serve(RunConfig(ob.methods.ASGD(lr=0.01), workers=2, linger=10_000.0))
    for number, expected in enumerate((6, 0)):
        model, steps = nn.Linear(2, 1).double(), 0
        with ob.Replica(model, rendezvous=run.rendezvous(number)) as replica:
            for _ in replica.epochs(2):
                for _ in replica.shard(DataLoader(TensorDataset(torch.ones(6, 1)), 2)):
                    step(model, replica)
                    steps += 1
        assert steps == expected
    assert run.state.lifecycle.finished == {0, 1}
    run.join()


def test_a_worker_leaves_if_its_replica_cannot_be_made(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its heartbeats would otherwise keep it in the run."""

    def fail(*args: Any) -> NoReturn:
        raise MemoryError

    run = start_server(clock.serve)
    monkeypatch.setattr(ModelWriter, "load", fail)
    with pytest.raises(MemoryError):
        worker(run)
    assert done_after_leaving(run) == 0


def test_a_stopped_server_waits_for_workers_whose_signal_comes_later(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A scheduler signals one machine after another. A worker with short steps takes many of them meanwhile."""
    monkeypatch.setattr("offbeat.host.host.SIGNAL_SKEW", 10_000.0)
    run = start_server(clock.serve)
    model, replica = worker(run)
    run.server.stop(grace=10_000.0)
    for _ in range(5):
        step(model, replica)
        assert not run.server.must_end
    replica.leave(done=False)
    run.join()
    assert done_after_leaving(run) == 0


def test_a_stopped_server_does_not_wait_for_workers_that_go_on(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("offbeat.host.host.SIGNAL_SKEW", 0.0)
    run = start_server(clock.serve)
    model, replica = worker(run)
    run.server.stop(grace=10_000.0)
    step(model, replica)  # a signalled worker takes this step too
    assert not run.server.must_end
    step(model, replica)
    run.join()
    replica.leave(done=False)


def test_an_unreferenced_replica_leaves_its_run(serve: Serve) -> None:
    """If it was made in a function, for example, it does not stay in its run until the process ends."""

    def script() -> None:
        model, replica = worker(run)
        step(model, replica)

    run = start_server(serve)
    handler = signal.getsignal(signal.SIGTERM)
    script()
    assert done_after_leaving(run) == 1
    signal.signal(signal.SIGTERM, handler)  # the replica left in a thread, which cannot restore it


@pytest.mark.parametrize("optimizer", [False, True])
def test_a_model_is_freed_after_its_replica_has_left(optimizer: bool) -> None:
    """Neither the function that runs at exit nor the method with the user's optimizer keeps it alive."""
    model = nn.Linear(2, 1)
    sgd = torch.optim.SGD(model.parameters(), 0.1) if optimizer else None
    replica = ob.Replica(model, ob.methods.LocalSGD() if optimizer else ob.methods.DanaZero(), optimizer=sgd)
    for _ in replica.shard(DataLoader(TensorDataset(torch.ones(6, 1)), 2)):
        model(torch.ones(3, 2)).sum().backward()
        replica.step()
    replica.leave()
    references = weakref.ref(model), weakref.ref(replica), weakref.ref(replica.worker)
    del model, replica, sgd
    gc.collect()
    assert [reference() for reference in references] == [None] * 3


def test_a_worker_that_has_left_takes_no_step(clock: Clock) -> None:
    run = start_server(clock.serve)
    model, replica = worker(run)
    minibatches = iter(replica.shard(DataLoader(TensorDataset(torch.ones(6, 1)), 2)))
    next(minibatches)
    replica.leave(done=False)
    replica.leave()  # has no further effect
    assert done_after_leaving(run) == 0
    with pytest.raises(RuntimeError, match="has left its run"):
        step(model, replica)
    with pytest.raises(RuntimeError, match="has left its run"):
        list(minibatches)


@pytest.mark.parametrize("number", [0, None], ids=["numbered", "assigned"])
@pytest.mark.parametrize("leaves", [True, False], ids=["leaves", "unreferenced"])
def test_a_process_trains_one_model_in_a_run(serve: Serve, number: int | None, leaves: bool) -> None:
    """The passes of the run would be over for a second one. A worker that was not done can continue."""
    run, handler = serve(RunConfig(ob.methods.ASGD(), workers=2)), signal.getsignal(signal.SIGTERM)

    def train(done: bool) -> None:
        model = nn.Linear(2, 1).double()
        replica = ob.Replica(model, rendezvous=run.rendezvous(number))
        if done:
            step(model, replica)
        if leaves:
            replica.leave(done)

    train(done=False)
    train(done=True)
    with pytest.raises(
        RuntimeError, match=r"a run trains one model once: .* start one launch for each, or run .* alone"
    ):
        train(done=True)
    signal.signal(signal.SIGTERM, handler)  # a replica that left in a thread could not restore it


def test_a_script_that_runs_alone_can_train_several_models() -> None:
    for _ in range(2):
        model = nn.Linear(2, 1).double()
        before = model.weight.detach().clone()
        with ob.Replica(model, ob.methods.ASGD(lr=0.5)) as replica:
            step(model, replica)
        assert torch.equal(model.weight, before - 0.5 * 3)  # each weight has the gradient 1 for each of 3 examples


@pytest.mark.parametrize("method", [ob.methods.ASGD(), ob.methods.LocalSGD(period=1)], ids=["server", "peers"])
def test_a_worker_that_has_lost_its_run_exits_quietly(clock: Clock, method: ob.Method) -> None:
    """Its script has received `LinkLost`, so the function that runs at exit reports nothing."""
    run = clock.serve(RunConfig(method))
    model = nn.Linear(2, 1).double()
    replica = ob.Replica(model, rendezvous=run.rendezvous(0, patience=0.1))
    step(model, replica)
    run.stop()

    def train() -> NoReturn:
        while True:  # a peer may go on to the end of its block
            clock.sleep(0.001)
            step(model, replica)

    with pytest.raises(ConnectionError, match=r"cannot connect to .*; gave up after 0.1 s"):
        train()
    replica._manager.guard._exit()
    assert replica.worker.left


def test_a_child_ends_if_it_gets_sigterm_at_once_after_its_fork() -> None:
    with ob.Replica(nn.Linear(1, 1), ob.methods.ASGD()):
        for _ in range(5):
            child = multiprocessing.get_context("fork").Process(target=signal.pause)
            child.start()
            child.terminate()
            child.join(30)
            status = child.exitcode
            child.kill()
            assert status == -signal.SIGTERM
        assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, ())


def test_a_forked_child_cannot_use_the_replica() -> None:
    """It has neither the handler for SIGTERM nor a usable replica. The replica goes on in the parent."""
    model = nn.Linear(2, 1)
    with ob.Replica(model, ob.methods.ASGD()) as replica:
        receiver, sender = multiprocessing.Pipe(duplex=False)

        def child() -> None:
            try:
                replica.step()
            except RuntimeError as error:
                sender.send((str(error), signal.getsignal(signal.SIGTERM) == signal.SIG_DFL))

        process = multiprocessing.get_context("fork").Process(target=child)
        process.start()
        process.join(TEST_TIMEOUT)
        assert receiver.poll(TEST_TIMEOUT)
        why, default = receiver.recv()
        assert "forked after its replica was made" in why
        assert default
        assert signal.getsignal(signal.SIGTERM) != signal.SIG_DFL
        model(torch.ones(1, 2)).sum().backward()
        replica.step()
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


# processes of their own

SCRIPT = """
import sys, time
import torch
import offbeat as ob

model = torch.nn.Linear(2, 1).double()
replica = ob.Replica(model, ob.methods.ASGD(lr=0.01))
for _ in range(3):
    model(torch.ones(3, 2, dtype=torch.float64)).sum().backward()
    replica.step()
"""
EVALUATES = 'print("evaluates", flush=True)\nwhile True: time.sleep(0.01)\n'


def start(
    processes: Processes, text: str, run: ServerThread | None = None, before: str = "", **environment: str
) -> Any:
    (processes.folder / "script.py").write_text(guarded(before + SCRIPT + text))
    address = {} if run is None else {"OFFBEAT_SERVER": run.address, "OFFBEAT_TOKEN": run.rendezvous().token}
    process = processes.start("script.py", **address, **environment)
    wait_until(lambda: "evaluates" in processes.output(process) or process.poll() is not None, "an evaluation")
    return process


def test_an_invalid_grace_period_is_refused_when_the_replica_is_made(monkeypatch: pytest.MonkeyPatch) -> None:
    """After SIGTERM it would end the thread that makes the worker leave."""
    monkeypatch.setenv("OFFBEAT_GRACE", "soon")
    with pytest.raises(ValueError, match="OFFBEAT_GRACE = 'soon': must be a number of seconds above 0"):
        ob.Replica(torch.nn.Linear(1, 1), ob.methods.ASGD())


@pytest.mark.parametrize(
    ("variables", "status"),
    [
        ({}, 0),
        ({"KUBERNETES_SERVICE_HOST": "10.0.0.1"}, 143),
        ({"KUBERNETES_SERVICE_HOST": "10.0.0.1", "SLURM_JOB_ID": "7"}, 0),
        ({"KUBERNETES_SERVICE_HOST": "10.0.0.1", "OFFBEAT_STOP_STATUS": "0"}, 0),
        ({"OFFBEAT_STOP_STATUS": "75"}, 75),
    ],
)
def test_the_status_of_a_stopped_worker_makes_its_engine_replace_it(
    variables: dict[str, str], status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    model = nn.Linear(1, 1)
    replica = ob.Replica(model, ob.methods.ASGD())
    monkeypatch.setattr(replica._manager.guard, "terminating", lambda: True)
    for _ in ("the step that leaves", "a later one"):
        model(torch.ones(1)).backward()
        with pytest.raises(SystemExit) as end:
            replica.step()
        assert end.value.code == status


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_stopped_worker_that_loses_its_run_ends_with_its_stop_status(
    is_stopped: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose(*args):
        raise ob.errors.LinkLost("the server is disconnected")

    monkeypatch.setenv("OFFBEAT_STOP_STATUS", "75")
    model = nn.Linear(1, 1)
    replica = ob.Replica(model, ob.methods.ASGD())
    monkeypatch.setattr(replica._manager.guard, "terminating", lambda: is_stopped)
    monkeypatch.setattr(replica.worker, "step", lose)
    model(torch.ones(1)).backward()
    with pytest.raises(SystemExit if is_stopped else ob.errors.LinkLost, match="75" if is_stopped else "disconnected"):
        replica.step()
    replica.leave(done=False)


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_worker_that_is_stopped_before_its_host_listens_ends_with_its_stop_status(is_stopped, monkeypatch) -> None:
    monkeypatch.setattr("offbeat.replica.exit.ExitGuard.terminating", lambda guard: is_stopped)
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        settings = {"SERVER": f"127.0.0.1:{unused.getsockname()[1]}", "TOKEN": "a" * 32, "PATIENCE": "0.1"}
        for name, value in (settings | {"STOP_STATUS": "75"}).items():
            monkeypatch.setenv(f"OFFBEAT_{name}", value)
        with pytest.raises(SystemExit if is_stopped else ob.errors.LinkLost, match="^75$" if is_stopped else "gave up"):
            ob.Replica(nn.Linear(1, 1), ob.methods.ASGD())
        assert cli.main(["worker", "--task", "quadratic"]) == (75 if is_stopped else cli.FAILED)


def test_an_invalid_stop_status_is_refused_when_the_replica_is_made(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OFFBEAT_STOP_STATUS", "256")
    with pytest.raises(ValueError, match="OFFBEAT_STOP_STATUS = '256': must be a whole number from 0 to 255"):
        ob.Replica(torch.nn.Linear(1, 1), ob.methods.ASGD())


@pytest.mark.further
def test_a_worker_that_takes_no_steps_leaves_after_sigterm(processes: Processes, serve: Serve) -> None:
    """Without a next step the worker still leaves in good order, and then the signal ends the process."""
    run = start_server(serve)
    process = start(processes, EVALUATES, run, OFFBEAT_GRACE="10")
    os.kill(processes.running("script")[0], signal.SIGTERM)
    assert processes.wait(process) == -signal.SIGTERM
    assert done_after_leaving(run) == 0
    assert "it has taken no step within 5 s" in processes.output(process)


@pytest.fixture
def on_one_thread(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Makes the CPU count as a device that allows only one thread. Returns a log, in which the leaving takes a while."""

    def may_hand_in(sync: ModelSync, done: bool) -> bool:
        log.append("reads")
        return own(sync, done)

    def save_files(*args: Any) -> None:
        time.sleep(0.05)
        log.append("has saved")

    log, own = list[str](), ModelSync.may_hand_in
    monkeypatch.setattr("offbeat.kernels.devices.SINGLE_THREADED", {"cpu"})
    monkeypatch.setattr(ModelSync, "may_hand_in", may_hand_in)
    monkeypatch.setattr(Departure, "save_files", save_files)
    yield log
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # which the thread that has left cannot do


def stepped_replica() -> ob.Replica:
    replica = ob.Replica(model := nn.Linear(2, 1), ob.methods.ASGD())
    model(torch.ones(2)).sum().backward()
    replica.step()
    return replica


@pytest.mark.skipif(sys.platform == "win32", reason="only Macs have such a device")
def test_a_script_is_held_still_while_a_stop_reads_a_device_that_allows_one_thread(on_one_thread: list[str]) -> None:
    log, replica = on_one_thread, stepped_replica()
    (stop := threading.Thread(target=_process._leave, args=(replica._manager.guard, TEST_TIMEOUT))).start()
    while stop.is_alive():
        log.append("computes")
        time.sleep(0.001)
    assert log[log.index("reads") + 1] == "has saved"
    assert replica.worker.left


def test_a_stop_reads_no_such_device_if_the_script_cannot_be_held(
    on_one_thread: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    with ThreadPoolExecutor(1) as script:  # only the main thread runs signal handlers
        replica = script.submit(stepped_replica).result()
        _process._leave(replica._manager.guard, TEST_TIMEOUT)
    assert on_one_thread == []
    assert replica.worker.left
    assert "worker 0 sends and saves nothing more" in caplog.text


def test_a_script_that_drops_its_replica_waits_until_such_a_device_is_free(on_one_thread: list[str]) -> None:
    stepped_replica()
    gc.collect()
    assert on_one_thread == ["reads", "has saved"]


SLOW_START = """
import time, torch

def slow(*args):
    print("evaluates", flush=True)
    while True:  # Python handles a signal that arrives just before a sleep only after it
        time.sleep(0.01)

torch.optim.Optimizer.__init__ = slow
"""


@pytest.mark.further
def test_a_worker_leaves_after_sigterm_while_its_replica_is_made(processes: Processes, serve: Serve) -> None:
    """The worker has joined by then, and a busy machine can take seconds for the rest."""
    run = start_server(serve)
    start(processes, "", run, before=SLOW_START, OFFBEAT_GRACE="10")
    os.kill(processes.running("script")[0], signal.SIGTERM)
    assert done_after_leaving(run) == 0


@pytest.mark.further
def test_a_replica_does_not_import_the_compiler() -> None:
    """``torch._dynamo`` takes as long to import as torch, and other workers would wait for this one meanwhile."""
    script = SCRIPT + 'print("torch._dynamo" in sys.modules)'
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=TEST_TIMEOUT)
    assert done.stdout.split() == ["False"], done


def test_a_second_sigterm_ends_the_process_at_once(processes: Processes, serve: Serve) -> None:
    """It does not wait for the end of the grace period."""
    run = start_server(serve)
    process = start(processes, EVALUATES, run, OFFBEAT_GRACE="10000")
    while process.poll() is None:  # signals within the first second count as one
        for pid in processes.running("script"):
            os.kill(pid, signal.SIGTERM)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(0.1)
    assert processes.wait(process) == -signal.SIGTERM
    wait_until(lambda: "worker 0 is lost" in run.log_lines, "its end")


def test_sigterm_after_leaving_ends_the_process_at_once(processes: Processes) -> None:
    process = start(processes, "replica.leave()\n" + EVALUATES, OFFBEAT_GRACE="10000")
    os.kill(processes.running("script")[0], signal.SIGTERM)
    assert processes.wait(process) == -signal.SIGTERM


CHILDREN = """
import multiprocessing
children = [multiprocessing.get_context("fork").Process(target=time.sleep, args=(10_000,), daemon=True) for _ in range(2)]
for child in children:
    child.start()
print(*(child.pid for child in children), flush=True)
"""


def test_forked_children_do_not_delay_the_exit(processes: Processes) -> None:
    """Python ends daemonic processes by SIGTERM and waits for them, so they must not handle it as a worker does."""
    process = start(processes, CHILDREN)
    assert processes.wait(process) == 0, processes.output(process)
    children = [int(word) for word in processes.output(process).split()]
    assert len(children) == 2
    assert not any(is_alive(child) for child in children)


FORKS = """
import torch.multiprocessing as mp

def train(number, status):
    torch.set_num_threads(1)
    model = torch.nn.Linear(2, 1).double()
    replica = ob.Replica(model, ob.methods.ASGD(lr=0.01))
    model(torch.ones(3, 2, dtype=torch.float64)).sum().backward()
    replica.step()
    sys.exit(status)

replica.leave(done=False)
children = [mp.get_context("fork").Process(target=train, args=(i, i)) for i in range(2)]
for child in children:
    child.start()
for child in children:
    child.join()
print([child.exitcode for child in children])
"""


def test_forked_workers_leave_when_their_process_ends(processes: Processes, serve: Serve) -> None:
    """Python runs no atexit functions in them. One of the two fails, and its work is not done."""
    run = start_server(serve)
    process = start(processes, FORKS, run)
    assert processes.wait(process) == 0, processes.output(process)
    assert "[0, 1]" in processes.output(process)
    wait_until(lambda: sum("has left" in line for line in run.log_lines) == 3, f"the end of all: {run.log_lines}")
    assert len(run.server.state.lifecycle.finished) == 1


LOADS = """
import itertools
from torch.utils.data import DataLoader, TensorDataset

loader = DataLoader(TensorDataset(torch.ones(10_000, 3, 2, dtype=torch.float64)), 1, num_workers=2)
for n, (x,) in enumerate(batch for _ in itertools.count() for batch in replica.shard(loader)):
    model(x).sum().backward()
    replica.step()
    if n == 10:
        print("evaluates", flush=True)
"""


def test_a_worker_leaves_if_all_processes_of_its_job_receive_sigterm(processes: Processes, serve: Serve) -> None:
    """The loader's processes receive it too, but end only after the worker has left. Otherwise its loop would fail."""
    run = start_server(serve)
    process = start(processes, LOADS, run)
    (script,) = processes.running("script")
    os.killpg(script, signal.SIGTERM)
    assert processes.wait(process) == 0, processes.output(process)
    assert "leaves because it was asked to stop" in processes.output(process)
    assert "Traceback" not in processes.output(process)
    assert done_after_leaving(run) == 0


HOLDS_A_LOADER = """
import multiprocessing, pathlib
loader = torch.utils.data.DataLoader(range(4), num_workers=1, persistent_workers=True)
list(loader)
pathlib.Path("loader").write_text(str(multiprocessing.active_children()[0].pid))
"""


@pytest.mark.further
@pytest.mark.parametrize("is_deaf", [False, True])
def test_a_worker_that_must_end_itself_ends_its_loaders(processes: Processes, serve: Serve, is_deaf: bool) -> None:
    """A deaf one runs no signal handler, as in native code."""
    deafen = "import signal\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)\nob.replica.exit._process.ask_to_stop()\n"
    process = start(processes, HOLDS_A_LOADER + is_deaf * deafen + EVALUATES, start_server(serve), OFFBEAT_GRACE="4")
    os.kill(processes.running("script")[0], signal.SIGTERM)
    assert processes.wait(process) == -(signal.SIGKILL if is_deaf else signal.SIGTERM)
    loader = int((processes.folder / "loader").read_text())
    wait_until(lambda: not is_alive(loader), "the end of the loader's process")
    assert "Traceback" not in processes.output(process)


def test_a_failing_script_does_not_wait_for_its_loader(processes: Processes, serve: Serve) -> None:
    """Python ends the loader's processes by SIGTERM, which they ignore only until the worker has left."""
    run = start_server(serve)
    process = start(processes, LOADS + "        raise RuntimeError('boom')\n", run, OFFBEAT_GRACE="10000")
    assert processes.wait(process) == 1
    assert done_after_leaving(run) == 0


ENDS_EARLY = """
import sys, torch
import offbeat as ob

model = torch.nn.Linear(2, 1)
replica = ob.Replica(model, ob.methods.ASGD(lr=0.01))
for epoch in replica.epochs(3):
    for x in replica.shard([torch.ones(2)] * 4):
        model(x).sum().backward()
        replica.step()
    if epoch == 0:
        raise SystemExit(int(sys.argv[1]))
"""


@pytest.mark.parametrize(
    ("status", "steps", "ends_with"), [(1, 12, 0), pytest.param(0, 4, 3, marks=pytest.mark.matrix)]
)
def test_the_launcher_judges_a_status_that_python_hides(status, steps, ends_with, processes):
    (processes.folder / "script.py").write_text(ENDS_EARLY)
    launch = processes.offbeat("launch", "--workers", "1", "--out", "run", "script.py", str(status))
    assert processes.wait(launch) == ends_with, processes.output(launch)
    assert len(ob.Trace.read(processes.folder / "run" / "trace.jsonl")) == steps


ASKED = """
import signal, sys, time, torch
import offbeat as ob
if sys.argv[1] == "own handler":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
replica = ob.Replica(model := torch.nn.Linear(2, 1), ob.ASGD())
if sys.argv[1] == "left":
    replica.leave()
print("ready", flush=True)
while not replica.passes.guard.terminating():
    time.sleep(0.01)
if sys.argv[1] == "signal too":  # as from a scheduler, while the main thread was busy in native code
    time.sleep(1.2)
    signal.raise_signal(signal.SIGTERM)
model(torch.ones(2)).sum().backward()
replica.step()
sys.exit("the worker has not left")
"""


@pytest.mark.parametrize(("case", "status"), [("plain", 0), ("signal too", 0), ("own handler", 7), ("left", -15)])
def test_the_message_of_a_launcher_acts_like_sigterm(processes: Processes, case: str, status: int) -> None:
    """But a signal after it is not a second one, which would end the process at once."""
    with contextlib.closing(Requests()) as requests:
        process = processes.start("-c", ASKED, case, OFFBEAT_GRACE="200", **requests.variables)
        wait_until(lambda: "ready" in processes.output(process), "the worker")
        assert requests.send(Request.STOP)
        assert processes.wait(process) == status, processes.output(process)
