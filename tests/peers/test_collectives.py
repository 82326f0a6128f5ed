"""Averages in process groups, and gradients that are copied during the backward pass.

These tests use gloo and the fake device. With ``OFFBEAT_DEVICE=cuda``, those about devices use NCCL and real streams.
"""

import os
import threading
from collections.abc import Callable
from contextlib import closing
from copy import copy
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat.cli.run import train
from offbeat.entry import enter
from offbeat.names import read
from offbeat.runtime.net.collectives import Backend, Gloo, Nccl
from offbeat.runtime.net.network import ProcessNetwork
from offbeat.runtime.protocol.wire.events import GroupSum
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.runtime.worker.ranks import collective_device
from tests.replica.test_devices import DEVICE, DEVICE_NAME, has_device
from tests.support import fake_device
from tests.support.bowl import same
from tests.support.cases import matrix_except
from tests.support.endpoints import Endpoint, serve_until
from tests.support.peer_runs import PROBLEM, Run, cut_connection, start_run, take_gradients, train_after, train_all
from tests.support.runs import make_logger, wait_until

__all__ = ["start_run"]  # a fixture
FALLBACK = "go through main memory"
METHODS = [
    ob.AllReduce(),
    ob.SlowMo(ob.SGP(), period=2),
    ob.LocalSGD(period=2),
    ob.DiLoCo(period=2),
    ob.HierarchicalSGD(),
]


@pytest.fixture
def sums(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Lets peers use gloo, also on the fake device. The list gets the size of the group of each completed all-reduce."""
    sizes = []

    def counted(backend: Backend, group: Any, data: Tensor, timeout: timedelta) -> None:
        Backend.sum(
            backend, group, fake_device._on_host(data) if data.device.type == fake_device.NAME else data, timeout
        )
        sizes.append(group.size())

    monkeypatch.setenv("OFFBEAT_BACKEND", "gloo")
    monkeypatch.setenv("OFFBEAT_NO_TLS", "1")
    for backend in (Gloo, Nccl):
        monkeypatch.setattr(backend, "sum", counted)
    return sizes


def warnings(run: Run) -> list[str]:
    return [line for line in run.log_lines if FALLBACK in line]


@pytest.mark.parametrize("method", matrix_except(METHODS, *METHODS[:2]), ids=lambda method: method.name)
def test_groups_are_formed_again_when_members_leave_and_join(
    method: ob.Method, start_run: Callable[..., Run], sums: list[int]
) -> None:
    """The first member, which has the store, is the one that leaves."""
    run = start_run(method, 3, 200, timeout=60.0)
    stay = train_after(lambda: 2 in sums and 3 in sums[sums.index(2) :])
    for worker, act in enumerate((take_gradients(8), stay, stay)):
        run.start_worker(worker, act)
    wait_until(lambda: run.errors or sums.count(2) >= 2, "an average without the first member")
    run.start_worker(0, stay)
    x, trace = run.wait()
    assert (run.host.state.leases.used, set(sums), warnings(run)) == (200, {2, 3}, [])
    assert same(x, ob.rerun(trace).x)


def test_a_member_that_is_lost_inside_an_all_reduce_holds_up_no_other(
    start_run: Callable[..., Run], sums: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its sockets stay open, and the time-out is longer than the test: only the coordinator can end the others' wait."""
    run, summed, drivers, once = start_run(ob.AllReduce(), 3, 90, timeout=1000.0), Gloo.sum, {}, threading.Lock()

    def lose_the_last(backend: Backend, group: Any, data: Tensor, timeout: timedelta) -> None:
        if group.rank() == 2 and len(sums) > 9 and once.acquire(blocking=False):
            cut_connection(drivers[2])
            wait_until(lambda: run.host.state.leases.used > 60, "steps of the others")
        else:
            summed(backend, group, data, timeout)

    monkeypatch.setattr(Gloo, "sum", lose_the_last)
    for worker in range(3):
        run.start_worker(worker, lambda driver: train(drivers.setdefault(driver.terms.worker, driver), PROBLEM))
    _, trace = run.wait()
    assert [incident.worker for incident in trace.incidents if incident.what == "crashed"] == [2]
    assert (len(trace), warnings(run)) == (90, [])


@pytest.mark.parametrize(("fault", "reason"), [("raises", "RuntimeError: no route"), ("hangs", "timeout of 5 s")])
def test_all_members_fall_back_to_messages_if_the_backend_fails_at_one(
    fault: str, reason: str, start_run: Callable[..., Run], sums: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    run, summed = start_run(ob.AllReduce(), 2, 20), Gloo.sum

    def fail(backend: Backend, group: Any, data: Tensor, timeout: timedelta) -> None:
        summed(backend, group, data, timeout)
        data.fill_(torch.nan)
        if group.rank():
            wait_until(lambda: fault == "raises" or warnings(run), "the time-out")
            raise RuntimeError("no route")

    monkeypatch.setattr(Gloo, "sum", fail)
    x, trace = train_all(run)
    assert same(x, ob.rerun(trace).x)
    assert sorted(reason in line for line in warnings(run)) == [False, True]
    assert len(sums) == 2


@pytest.mark.parametrize(("backend", "reason"), [("gloo", "share a GPU"), ("", "workers [1] do not use gloo")])
def test_members_that_cannot_form_a_process_group_say_why(
    backend: str, reason: str, start_run: Callable[..., Run], sums: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Gloo, "exclusive", "the only GPU")
    run = start_run(ob.AllReduce(), 2, 20)
    other = copy(run)
    other.rendezvous = replace(run.rendezvous, backend=backend)
    for worker, place in enumerate((run, other)):
        place.start_worker(worker, lambda driver: train(driver, PROBLEM))
    assert (len(run.wait()[1]), sums) == (20, [])
    assert reason in warnings(run)[0]


def test_a_backend_that_cannot_be_used_is_refused(
    start_run: Callable[..., Run], monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ValueError, match="OFFBEAT_BACKEND = 'mpi': must be nccl or gloo"):
        Rendezvous.read({"OFFBEAT_BACKEND": "mpi"})
    for backend, no_tls, reason in (("gloo", "0", "or set OFFBEAT_NO_TLS=1"), ("nccl", "1", "the model is on cpu")):
        monkeypatch.setenv("OFFBEAT_NO_TLS", no_tls)
        run = start_run(ob.AllReduce(), 1, 2)
        run.rendezvous = replace(run.rendezvous, backend=backend)
        with pytest.raises(ValueError, match=reason):
            run.enter(0)
    with closing(ProcessNetwork("", 1.0)) as network, pytest.raises(ValueError, match="not work behind a router"):
        network.collectives("gloo", torch.device("cpu"), "203.0.113.1", None)
    lines: list[str] = []
    enter(Rendezvous(backend="gloo"), PROBLEM.x0(), ob.ASGD(), {}, read, make_logger(lines))
    assert lines == ["OFFBEAT_BACKEND = 'gloo' has no effect: asgd does not average"]


@pytest.mark.parametrize(("before", "kind"), [(None, "ProcessGroupNCCL"), ("1", "ProcessGroupNCCL2")])
def test_the_error_handling_of_a_scripts_own_nccl_groups_stays(
    before: str | None, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Our group has no watchdog, and an error in it ends no process. torch may have only its newer class."""
    names = "TORCH_NCCL_ASYNC_ERROR_HANDLING", "TORCH_NCCL_BLOCKING_WAIT"

    def group(*arguments: Any) -> list[str]:
        return [os.environ[name] for name in names]

    group.Options = lambda: SimpleNamespace(config=SimpleNamespace())
    monkeypatch.delattr(torch.distributed, "ProcessGroupNCCL", raising=False)
    monkeypatch.setattr(torch.distributed, kind, group, raising=False)
    monkeypatch.setattr(os, "environ", dict.fromkeys(names, before) if before else {})
    assert object.__new__(Nccl).create(None, 0, 2, timedelta(seconds=1)) == ["0", "1"]
    assert [os.environ.get(name) for name in names] == [before, before]


def test_the_first_all_reduce_of_a_group_gets_time_to_form_it(monkeypatch: pytest.MonkeyPatch) -> None:
    limits: list[float] = []
    monkeypatch.setattr(Gloo, "forming", 60.0)
    monkeypatch.setattr(Gloo, "sum", lambda self, group, data, timeout: limits.append(timeout.total_seconds()))
    end = Endpoint()
    end.network.encrypted = False
    groups = end.network.collectives("gloo", torch.device("cpu"), "127.0.0.1", end)
    for count in 1, 2:
        with end.network.locked():
            groups.all_reduce(GroupSum(7, 0, 1, ("127.0.0.1", groups.endpoint.port), torch.ones(1), 30.0))
        serve_until(end, condition=lambda count=count: len(end.events) == count)
    groups.close()
    end.network.close()
    assert (limits, [event.error for event in end.events]) == ([90.0, 30.0], ["", ""])


@pytest.mark.parametrize(
    ("config", "model", "expected"),
    [
        ("cuda:nccl", "cuda:3", "cuda:3"),  # also without a backend, on a machine with GPUs
        ("cpu:gloo,cuda:nccl", "cuda:1", "cuda:1"),
        ("cpu:gloo,cuda:nccl", "cpu", "cpu"),
        ("cpu:gloo,cuda:gloo", "cuda:1", "cpu"),
        ("cuda:nccl", "cpu", "cuda"),  # FSDP2 with its parameters in main memory
        ("xpu:xccl", "xpu:0", "xpu:0"),
    ],
)
def test_the_ranks_of_a_worker_use_a_device_that_their_group_serves(config: str, model: str, expected: str) -> None:
    assert collective_device(config, torch.device(model)) == torch.device(expected)


# ---------------------------------------------------------------- on a device


@has_device
@pytest.mark.gpu("averages by NCCL")
@pytest.mark.skipif(
    bool(DEVICE_NAME) and torch.cuda.device_count() < 2, reason="NCCL needs a GPU for each of two workers"
)
def test_averages_copy_no_vector_to_the_host(start_run: Callable[..., Run], sums: list[int]) -> None:
    """Only the models that the coordinator sends and requests are copied."""
    d, steps = 10_000, 40

    def trained(backend: str) -> tuple[Tensor, float]:
        run, before = start_run(ob.AllReduce(), 2, None, timeout=60.0, every=1000.0), fake_device.copies["numbers"]

        def work(worker: int) -> None:
            x = torch.ones(d, device=torch.device("cuda", worker) if DEVICE_NAME else DEVICE)
            driver = enter(replace(run.rendezvous, worker=worker, backend=backend), x, None, {}, read, make_logger())
            for _ in range(steps):
                driver.step(driver.x + worker, 0.0)
            driver.leave(True)

        for worker in range(2):
            run.start_thread(work, worker)
        return run.wait()[0], (fake_device.copies["numbers"] - before) / (2 * steps * d)

    (x, copies), (expected, by_messages) = trained("nccl" if DEVICE_NAME else "gloo"), trained("")
    assert torch.equal(x, expected)
    assert len(sums) == 2 * steps
    assert DEVICE_NAME or copies < 1 < 2 <= by_messages
