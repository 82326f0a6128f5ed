"""A hostile host or a bad network: a worker joins again, or its script gets an error that it can handle."""

import os
from collections import Counter
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import offbeat as ob
from offbeat.entry import enter
from offbeat.model.layout import ParameterEntry
from offbeat.names import read
from offbeat.run_folder.model_file import export
from offbeat.runtime.net.system import System
from offbeat.runtime.protocol.accounts.requests import AskEpoch, Grant
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.hosting.admission import Admission
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.framing import AT_ONCE
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.runtime.worker.driver import Driver
from offbeat.runtime.worker.frozen import FrozenState
from offbeat.runtime.worker.host_link import MAX_QUEUED, HostLink
from offbeat.tensors.description import ModelDescription
from tests.support.cases import matrix_pairs
from tests.support.host_harness import HostHarness
from tests.support.hostile import FakeNetwork, corrupted_bytes, frame_bytes
from tests.support.runs import make_logger

FRAMES, PARTS = 10_000, 10
METHODS = {
    "server": ob.methods.DanaZero(lr=0.01),
    "steps": ob.methods.AsyncLocalSGD(period=2),
    "rounds": ob.methods.DPSGD(),
    "averages": ob.methods.LocalSGD(period=2),
    "pairs": ob.methods.ADPSGD(),
}
PLACE = Rendezvous(("10.0.0.1:1",), "a token", 0, patience=2.0)


class Net(nn.Module):
    """A model with a buffer, which the host and its workers send each other as well."""

    def __init__(self) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.ones(5, dtype=torch.float64))
        self.register_buffer("b", torch.rand(3))


def run_worker(network: Any, method: ob.Method) -> Driver:
    """Join, take some steps and leave."""
    system = System()
    system.network, system.now, system.sleep = lambda *_, **__: network, network.now, network.sleep
    shared, place = FrozenState(Net()), replace(PLACE, system=system)
    driver = enter(place, torch.ones(5, dtype=torch.float64), method, {}, read, make_logger(), frozen=shared)
    shared.has_joined = True
    for _ in range(4):
        lease = driver.draw()
        if lease is not None:
            driver.book.begin(lease)
        driver.step(torch.full((5,), 0.1, dtype=torch.float64), 1.0)
    driver.ask(AskEpoch())
    driver.master()
    driver.leave(True)
    return driver


def started_host(method: ob.Method) -> HostHarness:
    """A host whose first worker has left, so that it sends the model and its buffers to the next one."""
    host, first = HostHarness(method, beat=1.0, timeout=20.0), FrozenState(Net())
    entries = [first.bytes_of(k) for k in range(len(first.entries))]
    address = "" if isinstance(method, ob.ServerMethod) else "10.0.0.2:1"
    host.join("first", torch.ones(5, dtype=torch.float64), entries, state=first.account(), address=address)
    host.disconnect("first")
    return host


class Corruptor:
    """Damages some of the frames that the host sends."""

    def __init__(self, seed: str) -> None:
        self.rng, self.count = Random(seed), 0
        self.rate = self.rng.choice([0.05, 0.2, 0.6])

    def __call__(self, frame: f.Frame, payload: Tensor) -> bytes:
        if self.rng.random() > self.rate:
            return frame_bytes(frame, payload)
        self.count += 1
        return corrupted_bytes(self.rng, frame, payload)


@pytest.mark.parametrize(("kind", "part"), matrix_pairs(METHODS, range(PARTS)))
def test_damaged_frames_cause_only_expected_errors(
    kind: str, part: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A worker creates no file and needs little memory, whatever it receives.

    `make test` damages 1,000 frames, `make test-all` 10,000.
    """
    monkeypatch.chdir(tmp_path)
    damaged, outcomes = 0, Counter[str]()
    while damaged < FRAMES / len(METHODS) / PARTS:
        corruptor = Corruptor(f"{kind} {part} {outcomes.total()}")
        network = FakeNetwork(started_host(METHODS[kind]), corruptor)
        try:
            run_worker(network, METHODS[kind])
            outcomes["well"] += 1
        except (ob.LinkLost, ValueError) as error:
            outcomes[type(error).__name__] += 1
        damaged += corruptor.count
        for link in network.links:
            assert len(link.decoder.buffer) <= 2 * AT_ONCE
            assert len(link.decoder.data) <= 1 << 12
    assert outcomes["well"] > outcomes.total() / 10, "too few workers have joined again and ended well"
    assert outcomes["LinkLost"]
    assert not os.listdir(tmp_path)


def test_a_worker_disconnects_from_a_host_that_sends_too_many_frames() -> None:
    """Otherwise frames that the worker does not read would fill its memory."""
    network: Any = FakeNetwork(
        HostHarness(METHODS["server"]), lambda frame, payload: frame_bytes(f.HostAnswer(Grant())) * 1000
    )
    host = HostLink(network, "10.0.0.1:1", "the server")
    host.send(f.Hello("it", 5, 1))
    network.wait(lambda: host.lost is not None)
    assert host.lost is not None
    assert host.lost.reason == "the server at 10.0.0.1:1 sends more frames than are due"
    assert len(host.frames) <= MAX_QUEUED + 1


def test_a_peer_joins_again_if_it_is_no_member_of_its_own_round() -> None:
    def change(frame: f.Frame, payload: Tensor) -> bytes:
        return frame_bytes(f.Proceed(9, [5]) if isinstance(frame, f.Proceed) else frame, payload)

    with pytest.raises(ob.LinkLost, match="list of members does not include this worker; 8 connections in a row"):
        run_worker(FakeNetwork(started_host(METHODS["rounds"]), change), METHODS["rounds"])


PLANTED = [("../planted.py", "from the host")]


@pytest.mark.parametrize("change", [{"code": PLANTED}, {"dtypes": ["os.system"]}, {"library": "../x"}, {"other": 1}])
def test_a_description_from_a_snapshot_is_checked_like_one_from_a_worker(change: dict[str, Any]) -> None:
    """A guest's copy of the run has whatever its host has sent. After a takeover, the next worker describes the model."""
    old, new = (Admission(RunConfig(METHODS["server"]), read) for _ in range(2))
    hello = f.Hello("it", 5, 1, layout=[ParameterEntry("w", (5,))], description=ModelDescription(["torch.float32"]))
    old.agree(hello)
    content = old.state_dict()
    new.load_state_dict(content | {"description": content["description"] | change}, "the copy")
    assert new.description == ModelDescription()
    new.agree(hello)
    assert new.description == hello.description


def test_no_file_of_a_model_is_written_outside_of_its_folder(tmp_path: Path) -> None:
    (folder := tmp_path / "run").mkdir()
    export(folder, {"w": torch.ones(5)}, ModelDescription(code=PLANTED), make_logger(lines := list[str]()))
    assert list(tmp_path.rglob("*")) == [folder]
    assert "'../planted.py', which is not the name of a Python file" in lines[0]
