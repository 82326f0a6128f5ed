"""What each kind of method holds and sends, in units of the model's size M: the formulas of docs/guide/resources.md.

Workers and host are threads. The model is small, and so are its blocks: `BLOCKS` of them make one M.
"""

import threading
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.core import compression
from offbeat.runtime.net.connection import Connection
from offbeat.runtime.net.staging import Gate
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.hosting.admission import Needs, worker_copies
from offbeat.runtime.protocol.wire import frames as f
from offbeat.storage import snapshot
from tests.support import fake_device
from tests.support.cases import matrix_except
from tests.support.census import Census, all_connections, count_new_threads, use_small_blocks
from tests.support.host_harness import new_state
from tests.support.peer_runs import Run, start_run

__all__ = ["start_run"]  # a fixture

WIDTH, LAYERS, BLOCKS = 64, 12, 96
D = LAYERS * WIDTH**2
M = 4 * D
STEPS = 4
SLACK = 0.25
"""What a process may hold beyond its formula, in M: the blocks that it is working on."""
CPU, DEVICE = torch.device("cpu"), fake_device.install()
methods = ob.methods


class Case(NamedTuple):
    """The formulas for a method, in M."""

    method: ob.Method
    worker: float  # held beyond the plain loop
    host: tuple[float, float, float]  # its state, that for each worker, and its messages
    sent: float  # in an exchange, by each of two workers
    exchanges: int = STEPS  # of each worker


COORDINATOR, WITH_MOMENTUM = (1, 0, 1), (2, 0, 2)  # the second one also saves the peers' momentum
CASES = {
    case.method.name: case
    for case in [
        Case(methods.AllReduce(), 1, WITH_MOMENTUM, 1),
        Case(methods.LocalSGD(period=2), 1, COORDINATOR, 1, STEPS // 2),
        Case(methods.DiLoCo(period=2), 3, WITH_MOMENTUM, 1, STEPS // 2),
        Case(methods.SlowMo(period=2), 3, WITH_MOMENTUM, 1, STEPS // 2),
        Case(methods.StreamingDiLoCo(period=4, fragments=4, overlap=0), 1 + 2 / 4, (3, 0, 1), 1 / 4),
        Case(methods.DecoupledDiLoCo(period=4, fragments=4, overlap=1, overtime=0), 1 + 2 / 4, (5, 0, 1), 1 / 4),
        Case(methods.SGP(), 3, COORDINATOR, 1),
        Case(methods.DPSGD(), 3, COORDINATOR, 1),
        Case(methods.ADPSGD(), 4, COORDINATOR, 2),  # its offer, and the answer of the other
        Case(methods.DanaZero(), 0, (2, 1, 2), 1),
        Case(methods.DanaGA(), 0, (3, 2, 2), 1),
        Case(methods.GapAware(), 0, (3, 1, 2), 1),
        Case(methods.GEM(), 0, (1, 2, 2), 1),
    ]
}


def cases(*names: str) -> list[Any]:
    return [pytest.param(CASES[name], id=name) for name in names]


@pytest.fixture(autouse=True)
def _small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    use_small_blocks(monkeypatch, D // BLOCKS)
    count_new_threads(monkeypatch)


@pytest.fixture(autouse=True)
def _no_disk_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """The formulas exclude a slow disk, for which messages do not wait. With so small a model, a snapshot would count as
    slow after a millisecond."""
    close = Gate.close
    monkeypatch.setattr(Gate, "close", lambda gate, seconds: close(gate, 120.0))


def train(census: Census, device: torch.device, has_optimizer: bool, join: Callable[..., Any] | None = None) -> Any:
    """A script's loop, in a run if ``join`` makes its replica. Returns that replica."""
    with census.counting():
        model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False, device=device) for _ in range(LAYERS)))
        for p in model.parameters():
            nn.init.constant_(p, 1 / WIDTH)
        optimizer = torch.optim.AdamW(model.parameters(), foreach=False) if has_optimizer else None
        replica = join and join(model, optimizer)
        for _ in range(STEPS):
            (1e-3 * model(torch.rand(1, WIDTH).to(device)).sum()).backward()
            if stepper := replica or optimizer:
                stepper.step()
            model.zero_grad()
        return replica


class Counts(NamedTuple):
    plain: Census
    workers: list[Census]
    host: Census
    run: Run


def count(start: Callable[..., Run], method: ob.Method, workers: int = 2, device: torch.device = CPU) -> Counts:
    """Train alone, and in a run."""
    has_optimizer = not isinstance(method, methods.DanaZero | methods.DanaGA | methods.GapAware | methods.GEM)
    plain, host, parties = Census(), Census(), [Census() for _ in range(workers)]
    train(plain, device, has_optimizer)
    with host.counting():
        run = start(method, workers, None, timeout=120.0, every=1e6)
    together = threading.Barrier(workers)

    def work(worker: int) -> None:
        def join(model: nn.Module, optimizer: torch.optim.Optimizer | None) -> ob.Replica:
            place = replace(run.rendezvous, worker=worker, timeout=120.0)
            replica = ob.Replica(model, method, optimizer=optimizer, rendezvous=place)
            together.wait(120)
            return replica

        replica = train(parties[worker], device, has_optimizer, join)
        together.wait(120)
        with parties[worker].counting():
            replica.leave()

    for worker in range(workers):
        run.start_thread(work, worker)
    run.wait()
    return Counts(plain, parties, host, run)


@pytest.mark.parametrize("case", cases(*CASES))
@pytest.mark.sweep
def test_a_method_holds_and_sends_what_its_formulas_say(
    case: Case, start_run: Callable[..., Run], monkeypatch: pytest.MonkeyPatch
) -> None:
    links = all_connections(monkeypatch)
    plain, workers, host, run = count(start_run, case.method)
    has_server = isinstance(case.method, ob.ServerMethod)
    models = 1 if has_server else 3  # they are equal, so only the first worker sends its own; and peers their last
    exchanged = 2 * case.exchanges * case.sent * (2 if has_server else 1)  # with the replies
    if has_server and case.method.hands_in:  # all fragments but the one that has just been sent
        exchanged += 2 * case.sent * (case.method.fragments - 1)
    begun = 2 * case.sent * isinstance(case.method, methods.ADPSGD)  # a visit begins before its gradient
    has_adam = case.method.has_one_model  # the script's two moments take the place of the method's momentum
    common, framing = (case.host == WITH_MOMENTUM) + has_adam, 0.1 * has_adam  # one peer sends that with its last model
    carried = sum(link.sent_bytes for link in links)
    assert exchanged <= round(carried / M - models - common, 2) <= exchanged + begun + framing
    assert run.trace.wire_bytes == carried

    state, per_worker, messages = case.host
    state, messages = state + has_adam, messages + has_adam
    assert state <= host.peak["cpu"] / M <= state + 2 * per_worker + messages + SLACK
    for worker in workers:
        held = (worker.peak["cpu"] - plain.peak["cpu"]) / M
        assert 0 <= held <= case.worker + SLACK


@pytest.mark.parametrize(("workers", "overlap"), matrix_except([(2, 0), (2, 1), (4, 1)], (2, 1)))
def test_sparse_messages_take_no_copy_beyond_the_start_and_the_error(
    workers: int, overlap: int, start_run: Callable[..., Run], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compression, "CHUNK", D // BLOCKS)
    method = methods.SparseLoCo(period=2, overlap=overlap, overtime=0, code=methods.SparseBins(16, block=512), log=4)
    method.code.decode(method.code.encode(torch.randn(512)), 512, torch.float32)  # its tables are made once
    monkeypatch.setattr(
        "offbeat.host.ending.Finalizer.write_last", lambda *_: None
    )  # the file of so small a model is made in memory
    links = all_connections(monkeypatch)
    plain, parties, host, run = count(start_run, method, workers)
    carried, messages = sum(link.sent_bytes for link in links), workers**2 * STEPS // 2  # each goes to all others
    assert 0 <= carried - M - messages * method.packed(D) <= 0.01 * M
    assert run.trace.wire_bytes == carried
    assert 1 <= host.peak["cpu"] / M <= 1 + SLACK
    for worker in parties:
        assert 2 <= (worker.peak["cpu"] - plain.peak["cpu"]) / M <= 2 + SLACK


@pytest.mark.parametrize(
    ("bits", "overlap", "held"),
    matrix_except([(32, False, 2), (32, True, 2), (2, False, 1), (2, True, 2)], (32, False, 2), (2, True, 2)),
)
def test_added_moves_take_two_copies_at_most(
    bits: int, overlap: bool, held: int, start_run: Callable[..., Run], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The host has its point, what it owes, its velocity, and two messages. `M` is too small to ignore its sketches."""
    monkeypatch.setattr(compression, "CHUNK", D // BLOCKS)
    for module in "core.compression", "kernels.encoding":
        monkeypatch.setattr(f"offbeat.{module}.SKETCH", 31)
    monkeypatch.setattr("offbeat.host.ending.Finalizer.write_last", lambda *_: None)
    plain, parties, host, _ = count(start_run, methods.AddedMoves(seconds=1e-6, bits=bits, overlap=overlap))
    assert host.peak["cpu"] / M <= 5 + SLACK
    for worker in parties:
        assert 1 <= (worker.peak["cpu"] - plain.peak["cpu"]) / M <= held + SLACK


@pytest.mark.parametrize("case", cases("local-sgd", "diloco"))
def test_rounds_by_the_clock_take_no_further_copy(case: Case, start_run: Callable[..., Run]) -> None:
    plain, workers, _, _ = count(start_run, replace(case.method, seconds=1e-6, grace=120.0))
    for worker in workers:
        assert 0 <= (worker.peak["cpu"] - plain.peak["cpu"]) / M <= case.worker + SLACK


@pytest.mark.parametrize("name", CASES)
def test_a_host_announces_its_formula(name: str) -> None:
    method, size = CASES[name].method, 10**9
    hosted = new_state(RunConfig(method))
    hosted.admission.parameters = size
    needs = Needs.of(method, size, torch.float32, hosted.mode.model.staging_bytes)
    assert (needs.shared, needs.per_worker, needs.staging) == tuple(4 * size * part for part in CASES[name].host)


@pytest.mark.parametrize("name", CASES)
def test_a_worker_expects_no_more_than_its_formula(name: str) -> None:
    """Gossip needs more while messages are under way together."""
    method, formula = CASES[name].method, CASES[name].worker
    is_gossip = isinstance(method, methods.SGP | methods.DPSGD | methods.ADPSGD)
    assert worker_copies(method) == (2 if is_gossip else int(formula))


def test_a_host_takes_one_last_model_at_a_time_although_the_frames_after_them_are_late(
    start_run: Callable[..., Run], monkeypatch: pytest.MonkeyPatch
) -> None:
    send = Connection.send

    def late(link: Connection, frame: f.Frame, payload=None) -> None:
        if isinstance(frame, f.Leaving):
            link.reactor.call_later(0.5, lambda: send(link, frame))
        else:
            send(link, frame, payload)

    monkeypatch.setattr(Connection, "send", late)
    host = count(start_run, CASES["local-sgd"].method, workers=3).host
    assert host.peak["cpu"] / M <= sum(CASES["local-sgd"].host) + SLACK


@pytest.mark.parametrize("case", cases("streaming-diloco", "dana-zero"))
def test_messages_that_arrive_during_a_snapshot_take_no_further_copy(
    case: Case, start_run: Callable[..., Run], monkeypatch: pytest.MonkeyPatch
) -> None:
    write, step = snapshot.write, ob.Replica.step
    stepped, begun = threading.Event(), threading.Event()

    def late(*args: Any, **options: Any) -> Any:
        begun.set()
        time.sleep(1.5)
        return write(*args, **options)

    def step_and_wait(replica: ob.Replica) -> None:
        step(replica)
        stepped.set()
        assert begun.wait(120), "the host has not begun its first snapshot"

    monkeypatch.setattr(
        "offbeat.host.persistence.Persistence._is_time_to_save", lambda *_: stepped.is_set() and not begun.is_set()
    )
    monkeypatch.setattr(snapshot, "write", late)
    monkeypatch.setattr(ob.Replica, "step", step_and_wait)
    state, per_worker, messages = case.host
    assert count(start_run, case.method).host.peak["cpu"] / M <= state + 2 * per_worker + messages + SLACK


@pytest.mark.parametrize("case", cases("local-sgd", "dana-zero"))
def test_a_host_grows_only_by_its_state_for_each_worker(case: Case, start_run: Callable[..., Run]) -> None:
    state, per_worker, messages = case.host
    host = count(start_run, case.method, workers=4).host
    assert host.peak["cpu"] / M <= state + 4 * per_worker + messages + SLACK


@pytest.mark.skipif(not fake_device.AVAILABLE, reason=fake_device.WHY_NOT)
@pytest.mark.parametrize("name", matrix_except(list(CASES)[:9], "all-reduce", "diloco", "decoupled-diloco"))
def test_a_device_holds_a_few_blocks_more_than_in_the_plain_loop(name: str, start_run: Callable[..., Run]) -> None:
    plain, workers, host, _ = count(start_run, CASES[name].method, device=DEVICE)
    assert plain.peak[DEVICE.type] >= 4 * M  # parameters, gradients and the two moments
    assert not host.peak[DEVICE.type]
    for worker in workers:
        assert 0 <= worker.peak[DEVICE.type] - plain.peak[DEVICE.type] <= 4 * M / BLOCKS
        assert (DEVICE.type, torch.float32) in worker.kinds
        assert (DEVICE.type, torch.float64) not in worker.kinds
