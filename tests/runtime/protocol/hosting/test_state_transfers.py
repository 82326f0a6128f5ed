"""Large frozen parameters travel only if they differ or cost no network, and a host keeps them on its disk."""

import errno
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import offbeat as ob
from offbeat._base.formats import Corrupt
from offbeat.names import read
from offbeat.run_folder.archive import STATE, Archive, FileVault
from offbeat.runtime.net import network
from offbeat.runtime.net.connection import Connection
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.hosting.sessions import State
from offbeat.runtime.protocol.hosting.state_transfers import ATTEMPTS, WINDOW
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.progress import INTERVAL
from offbeat.runtime.worker.dialing import agree_on_terms
from offbeat.runtime.worker.frozen import FrozenState
from offbeat.runtime.worker.host_link import HostLink
from offbeat.runtime.worker.ranks import RankGroup
from offbeat.storage.migrations import unnumbered
from offbeat.tensors import description as model
from offbeat.tensors import tensor_bytes
from offbeat.tensors.description import StateAccount, StateEntry
from offbeat.tensors.model_state import ModelState
from offbeat.tensors.tensor_bytes import digest_and_sum
from tests.support.host_harness import HostHarness
from tests.support.hostile import FakeNetwork, corrupted_bytes, frame_bytes
from tests.support.runs import Processes, ServerThread, make_logger, wait_until

Serve = Callable[..., ServerThread]
SERVER, PEERS = ob.methods.ASGD(lr=0.01), ob.methods.LocalSGD(period=2)
TIMEOUT, PART = 20.0, 64
BASE, TABLE, SCALE = 0, 1, 2
"""The indices of the entries of `Adapted`."""


class Adapted(nn.Module):
    """Two large frozen parameters, one of them not contiguous, a small buffer, and two trained numbers."""

    def __init__(self, seed: int, rows: int = 16) -> None:
        super().__init__()
        g = torch.Generator().manual_seed(seed)
        self.base = nn.Parameter(torch.randn(rows, 15, generator=g), requires_grad=False)
        self.table = nn.Parameter(torch.randn(rows, 9, generator=g).t(), requires_grad=False)
        self.adapter = nn.Parameter(torch.ones(2))
        self.register_buffer("scale", torch.randn(3, generator=g))


def same_frozen(a: nn.Module, b: nn.Module) -> bool:
    return all(torch.equal(getattr(a, name), getattr(b, name)) for name in ("base", "table", "scale"))


class Run(HostHarness):
    """A server's state with a vault in ``folder``. Its workers are `FrozenState` objects, named by their links."""

    def __init__(self, folder: Path, **config: Any) -> None:
        super().__init__(SERVER, timeout=TIMEOUT, beat=1.0, **config)
        self.archive = Archive(folder, make_logger(self.log))
        self.state.transfers.vault = self.archive.vault
        self.workers: dict[str, FrozenState] = {}
        self.welcomes: dict[str, f.Welcome] = {}

    def enter(self, name: str, net: nn.Module, is_local: bool = False, whole: bool = True, **hello: Any) -> f.Welcome:
        shared = self.workers[name] = FrozenState(net, whole=whole)
        entries = [shared.bytes_of(k) for k in range(len(shared.entries))]
        self.welcomes[name] = self.join(name, torch.zeros(2), entries, is_local, state=shared.account(), **hello)
        return self.welcomes[name]

    def frames(self, name: str, kind: type[f.Frame]) -> list[Any]:
        return [frame for frame, _ in self.sent[name] if isinstance(frame, kind)]

    def supplied(self, name: str) -> list[tuple[f.Frame, Tensor | None]]:
        """The frames with which a worker answers the last `AskState`."""
        shared, ask = self.workers[name], self.frames(name, f.AskState)[-1]
        tensors = [(f.StateTensor(k, offset=at), part) for k in ask.entries for at, part in shared.parts(k)]
        return [(f.OfferState(self.welcomes[name].incarnation), None), *tensors]

    def supply(self, name: str, frames: int | None = None) -> None:
        """Answer the last `AskState`, or send only the first ``frames`` of the answer."""
        self.connect(f"supply of {name}")
        for frame, payload in self.supplied(name)[:frames]:
            self.send(f"supply of {name}", frame, payload)

    def take(self, name: str) -> None:
        """Take all that the `Welcome` provides, and then the first reply."""
        shared = self.workers[name]
        for k in self.welcomes[name].provided:
            arrived = []
            for offset in tensor_bytes.offsets(shared.entries[k].bytes):
                assert len(self.frames(name, f.StateTensor)) <= WINDOW
                frame, part = self.expect(name, f.StateTensor)
                assert (frame.number, frame.offset) == (k, offset)
                arrived.append(part)
                self.send(name, f.StateTaken())
            shared.put_parts(k, arrived)
        self.expect(name, f.Reply)

    def wait(self, seconds: float) -> None:
        """Let time pass, in which all workers send heartbeats."""
        for _ in range(int(seconds)):
            for name in self.workers:
                self.send(name, f.Heartbeat())
            self.advance(1.0)

    def logged(self, text: str) -> bool:
        return any(text in line for line in self.log)


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """A host for which the frozen parameters of a small `Adapted` are large, and have many parts."""
    monkeypatch.setattr(model, "SMALL", 100)
    monkeypatch.setattr(tensor_bytes, "PART", PART)
    return Run(tmp_path)


# what travels


def test_equal_large_tensors_do_not_travel(run: Run) -> None:
    assert run.enter("a", Adapted(1)).requested == [SCALE]
    second = run.enter("b", Adapted(1))
    assert second.requested == second.provided == []
    state = run.state.model_state
    assert list(state.module_state_dict({"adapter": torch.ones(2)})) == ["adapter", "scale"]
    assert "without 2 of its frozen parameters and buffers (0.0 MB: base, table)" in state.omission
    assert "strict=False" in state.omission


def test_a_worker_on_the_machine_of_the_host_completes_the_model(run: Run) -> None:
    run.enter("far", net := Adapted(1))
    assert run.enter("near", Adapted(1), is_local=True).requested == [BASE, TABLE]
    assert run.enter("also near", Adapted(1), is_local=True).requested == []
    state, loaded = run.state.model_state, Adapted(2)
    loaded.load_state_dict(state.module_state_dict({"adapter": torch.ones(2)}))
    assert same_frozen(loaded, net)
    assert not state.omission
    assert list(state.state_dict()["data"]) == [SCALE]


def test_a_host_without_room_takes_no_copy(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FileVault, "free", lambda self: 2000)
    assert run.enter("a", Adapted(1), is_local=True).requested == [SCALE]
    assert run.logged("keeps no copy of the frozen parameters")


def test_there_is_no_limit_of_size(tmp_path: Path) -> None:
    run, entries = Run(tmp_path), [StateEntry("huge", (5, 1 << 30), "torch.bfloat16", False)]
    first = run.join("a", torch.zeros(2), state=StateAccount(entries, [], [1]))
    assert run.join("b", torch.zeros(2), state=StateAccount(entries, [], [2])).provided == [0]
    assert run.frames("a", f.AskState) == [f.AskState([0])]
    assert run.logged("(10,737.4 MB) differ")
    run.connect("supply")
    run.send("supply", f.OfferState(first.incarnation))
    run.send("supply", f.StateTensor(0), torch.zeros(tensor_bytes.PART, dtype=torch.uint8))
    run.send("supply", f.StateTensor(0, offset=9 << 30), torch.zeros(tensor_bytes.PART, dtype=torch.uint8))
    assert "from byte 9,663,676,416 on instead of 0 from byte 1,048,576 on" in run.refusal("supply").reason


# suppliers


@pytest.mark.parametrize("whole", [True, False], ids=["whole", "sharded"])
def test_a_newcomer_gets_what_differs_from_a_supplier_and_the_next_one_from_the_host(run: Run, whole: bool) -> None:
    nets = [Adapted(seed) for seed in range(3)]
    assert run.enter("a", nets[0], is_local=not whole, whole=whole).requested == [SCALE] * whole
    assert run.enter("b", nets[1], whole=whole).provided == [BASE, TABLE, SCALE]
    assert run.logged("worker 1: ")
    assert run.logged("worker 0 is asked for them")
    run.supply("a")
    run.take("b")
    run.enter("c", nets[2], whole=whole)
    run.take("c")
    assert same_frozen(nets[1], Adapted(0))
    assert same_frozen(nets[2], Adapted(0))
    assert len(run.frames("a", f.AskState)) == 1
    assert "supply of a" not in run.open_links
    assert ("base" in run.state.model_state.module_state_dict({})) == whole


def test_only_the_tensor_that_differs_is_fetched(run: Run) -> None:
    run.enter("a", Adapted(1))
    other = Adapted(1)
    other.table[3, 3] += 1
    assert run.enter("b", other).provided == [TABLE]
    assert run.frames("a", f.AskState) == [f.AskState([TABLE])]


def test_a_supplier_may_die_after_any_part(run: Run, tmp_path: Path) -> None:
    for sent in range(25):  # the offer, 15 parts of one tensor, and 8 of the 9 parts of the other
        run, late = Run(tmp_path / str(sent)), Adapted(2)
        run.enter("a", Adapted(1))
        run.enter("b", Adapted(1))
        run.enter("late", late)
        run.supply("a", sent)
        run.disconnect("a")
        run.disconnect("supply of a")
        run.wait(1)
        assert run.frames("b", f.AskState) == [f.AskState([BASE, TABLE] if sent < 16 else [TABLE])]
        run.supply("b")
        run.take("late")
        assert same_frozen(late, Adapted(1))


def test_a_supplier_that_has_left_may_complete_its_supply(run: Run) -> None:
    run.enter("a", Adapted(1))
    run.enter("b", late := Adapted(2))
    run.send("a", f.Leaving(False))
    run.wait(2)
    run.supply("a")
    run.take("b")
    assert same_frozen(late, Adapted(1))


def test_a_newcomer_is_refused_with_the_cure_if_no_worker_has_the_tensors(run: Run) -> None:
    run.enter("a", Adapted(1))
    run.disconnect("a")
    run.enter("b", Adapted(2))
    assert run.logged("waiting 20 s for a worker that has them")
    run.wait(TIMEOUT + 1)
    refusal = run.refusal("b")
    assert refusal.code == "refused"
    assert "frozen parameter base [16, 15] of float32 differs from the first worker's (2 of 3 do)" in refusal.reason
    assert "create it with the same seed" in refusal.reason


def test_a_worker_that_joins_again_tells_a_new_host_the_digests_and_supplies(run: Run) -> None:
    shared = run.workers["a"] = FrozenState(Adapted(1))
    shared.joined(RankGroup())
    entries = [shared.bytes_of(k) for k in range(3)]
    run.welcomes["a"] = run.join("a", torch.zeros(2), entries, state=shared.account())
    assert run.enter("equal", Adapted(1)).provided == []
    run.enter("other", other := Adapted(2))
    run.supply("a")
    run.take("other")
    assert same_frozen(other, Adapted(1))


def test_a_supplier_that_never_answers_does_not_hold_a_newcomer_for_ever(run: Run) -> None:
    run.enter("a", Adapted(1))
    run.enter("b", Adapted(2))
    run.wait((ATTEMPTS + 1) * TIMEOUT + 3)
    assert len(run.frames("a", f.AskState)) == ATTEMPTS
    assert run.logged("worker 0 was asked for frozen parameters, and has not connected within 20 s")
    assert run.refusal("b").code == "refused"
    assert list(run.state.sessions) == [0]


def test_a_tensor_that_training_has_changed_is_passed_on_as_it_is_now(run: Run) -> None:
    run.enter("a", first := Adapted(1))
    first.base += 1
    run.enter("b", late := Adapted(2))
    run.supply("a")
    run.take("b")
    assert same_frozen(late, first)
    assert run.logged("base [16, 15] of float32 has changed in training")


def test_a_long_transfer_shows_its_progress(run: Run) -> None:
    run.enter("a", Adapted(1))
    run.enter("b", Adapted(2))
    run.supply("a", 2)
    run.wait(INTERVAL)
    run.send("supply of a", *run.supplied("a")[2])
    assert run.logged("receiving frozen parameters from worker 0: 0.0 of 0.0 MB, 0 kB/s, 55 s left")


def test_a_full_disk_stops_only_the_workers_that_need_it(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def write(*arguments: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(FileVault, "write", write)
    run.enter("a", Adapted(1), is_local=True)
    assert run.logged("cannot be written to the disk")
    run.enter("b", Adapted(2))
    run.supply("a")
    assert "No space left on device): make room" in run.refusal("b").reason
    assert list(run.state.sessions) == [0]


@pytest.mark.skipif(sys.platform == "win32", reason="a mapped file cannot be deleted there")
def test_a_file_that_was_deleted_is_fetched_again(run: Run) -> None:
    run.enter("a", Adapted(1), is_local=True)
    (run.archive.vault.folder / f"{BASE}.bin").unlink()
    run.enter("b", late := Adapted(2))
    assert run.frames("a", f.AskState) == [f.AskState([BASE])]
    run.supply("a")
    run.take("b")
    assert same_frozen(late, Adapted(1))


# stored runs


def test_a_resumed_host_has_the_large_tensors_and_its_snapshots_do_not(run: Run, tmp_path: Path) -> None:
    run.enter("a", Adapted(1))
    run.archive._write_state(run.state.model_state)
    run.enter("b", Adapted(2))
    run.supply("a")
    run.archive._write_state(run.state.model_state)
    assert list(torch.load(tmp_path / "snapshots" / STATE)["data"]) == [SCALE]
    resumed = Run(tmp_path)
    resumed.join("first", torch.zeros(2))
    resumed.state.run.model_state = resumed.archive.read_state()
    resumed.enter("c", late := Adapted(3))
    resumed.take("c")
    assert same_frozen(late, Adapted(1))
    if sys.platform == "win32":  # a mapped file cannot be cut there
        return
    (run.archive.vault.folder / f"{TABLE}.bin").write_bytes(b"short")
    assert sorted(resumed.archive.read_state().data) == [BASE, SCALE]
    assert resumed.logged("the file has 5 bytes instead of 576")


def test_the_sums_are_those_that_older_runs_have_stored() -> None:
    tensors = [torch.empty(0), torch.arange(7, dtype=torch.uint8), torch.arange(700_001, dtype=torch.int32)]
    assert [digest_and_sum(t)[1] for t in tensors] == [0, 3357636638017753491, 11076516090511347508]


@pytest.mark.parametrize("has_data", [True, False])
def test_the_state_of_an_older_run_compares_right(has_data: bool) -> None:
    """It has sums in the place of digests, and no data if the model was sharded or had more than 2 GiB."""
    shared = FrozenState(Adapted(1))
    data = {k: shared.bytes_of(k) for k in range(3)} if has_data else {}
    old = {"account": [[tuple(entry) for entry in shared.entries], shared.keys, shared.sums, True], "data": data}
    state = ModelState.from_state_dict(
        ModelState.from_state_dict(unnumbered.model_state(old, lambda data: digest_and_sum(data)[0])).state_dict()
    )
    assert state.compare(FrozenState(Adapted(2)).account()) == [BASE, TABLE, SCALE]
    assert state.compare(shared.account()) == []
    assert (state.digests, state.sums) == (shared.digests, {})


# hostile and damaged frames


@pytest.mark.parametrize(
    ("frames", "why"),
    [
        ([(f.OfferState(99), 0)], "sends an OfferState that is not awaited"),
        ([(f.StateTensor(BASE), PART)], "sends StateTensor 0, which was not requested"),
        ([(f.OfferState(1), 0), (f.StateTensor(SCALE), 12)], "sends StateTensor 2, which was not requested"),
        ([(f.OfferState(1), 0), (f.StateTensor(BASE), 960)], "sends 960 bytes with StateTensor instead of 64"),
        ([(f.OfferState(1), 0), (f.StateTensor(BASE, offset=PART), PART)], "from byte 64 on instead of 0 from byte 0"),
        (
            [(f.OfferState(1), 0), (f.StateTensor(BASE), PART), (f.StateTensor(TABLE), PART)],
            "instead of 0 from byte 64",
        ),
        ([(f.OfferState(1), 0), (f.Hello("it", 2, 0), 0)], "sends Hello"),
        ([(f.AskBuffers(0, "first", [SCALE]), 0), (f.OfferState(1), 0)], "sends OfferState"),
    ],
)
def test_a_supply_that_is_not_due_is_refused(run: Run, frames: list[tuple[f.Frame, int]], why: str) -> None:
    run.enter("a", Adapted(1))
    run.enter("b", Adapted(2))
    run.connect("it")
    for frame, size in frames:
        run.send("it", frame, torch.zeros(size, dtype=torch.uint8))
    assert why in run.refusal("it").reason
    assert list(run.state.model_state.data) == [SCALE]


def test_a_newcomer_cannot_take_more_than_it_was_sent(run: Run) -> None:
    run.enter("a", Adapted(1))
    run.enter("b", Adapted(2))
    run.send("b", f.StateTaken())
    assert "sends StateTaken without a StateTensor" in run.refusal("b").reason


def test_a_damaged_supply_is_repeated(run: Run, tmp_path: Path) -> None:
    for seed in range(60):
        run, rng, late = Run(tmp_path / str(seed)), Random(seed), Adapted(2)
        run.enter("a", Adapted(1))
        run.enter("b", late)
        frames = run.supplied("a")
        damaged = rng.randrange(len(frames))
        run.connect("damaged")
        for k, (frame, payload) in enumerate(frames):
            data = torch.empty(0, dtype=torch.uint8) if payload is None else payload
            run.send_bytes("damaged", corrupted_bytes(rng, frame, data) if k == damaged else frame_bytes(frame, data))
        run.disconnect("damaged")
        run.wait(TIMEOUT + 1 if run.state.transfers._supply and not run.state.transfers._supply.connection else 1)
        if len(run.frames("a", f.AskState)) > 1:
            run.supply("a")
        run.take("b")
        assert same_frozen(late, Adapted(1)), seed
        assert run.state.sessions[0].state == State.COMPUTING


@pytest.mark.parametrize(
    ("frame", "size", "why"),
    [
        (f.StateTensor(BASE, offset=2 * PART), PART, "from byte 128 on instead of 0 from byte 64 on"),
        (f.StateTensor(BASE, offset=PART + 1), PART, "sends StateTensor with 64 bytes, where -1 are due"),
        (f.StateTensor(BASE, offset=PART), PART - 8, "sends StateTensor with 56 bytes, where 64 are due"),
        (f.AskState([SCALE]), 0, "sends an AskState that is not due"),
        (f.AskState([7]), 0, "sends an AskState that is not due"),
    ],
)
def test_a_worker_refuses_what_is_not_due_and_knows_what_it_has(run: Run, frame: f.Frame, size: int, why: str) -> None:
    def encode(sent: f.Frame, payload: Tensor) -> bytes:
        if sent == f.StateTensor(BASE, offset=PART):
            return frame_bytes(frame, torch.zeros(size, dtype=torch.uint8))
        return frame_bytes(sent, payload)

    run.enter("a", Adapted(1), is_local=True)
    shared, fake = FrozenState(Adapted(2)), FakeNetwork(run, encode)
    with pytest.raises((Corrupt, ob.LinkLost), match=why):
        agree_on_terms(HostLink(fake, "10.0.0.1:1", "the server"), f.Hello("b", 2, 0), read, shared)
    assert not any(shared.has_changed(k) for k in range(3))


# real connections

ROWS = 130_000
"""Makes each frozen parameter of `Adapted` larger than `model.SMALL`."""


@pytest.fixture
def wire(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Makes all processes look as if they were on different machines. The list gets the size of each frame sent."""
    sizes, send = list[int](), Connection.send

    def counted(self: Connection, frame: f.Frame, payload: Any = None, *more: Any, **named: Any) -> None:
        sizes.append(len(f.encode(frame)) + (payload.nbytes if isinstance(payload, Tensor) else 0))
        send(self, frame, payload, *more, **named)

    monkeypatch.setattr(network, "LOCAL", False)
    monkeypatch.setattr(network, "is_loopback", lambda host: False)
    monkeypatch.setattr(Connection, "send", counted)
    return sizes


def step(net: Adapted, replica: ob.Replica) -> None:
    net.adapter.square().sum().backward()
    replica.step()


def test_wire_and_files_have_the_size_of_the_adapters(serve: Serve, wire: list[int]) -> None:
    run = serve(RunConfig(SERVER, workers=2, timeout=TIMEOUT))
    for worker in range(2):
        replica = ob.Replica(net := Adapted(1, ROWS), SERVER, rendezvous=run.rendezvous(worker))
        step(net, replica)
        replica.leave()
    run.join()
    assert 0 < sum(wire) < 20_000
    assert sum(path.stat().st_size for path in run.folder.rglob("*") if path.is_file()) < 100_000
    assert any("written without 2 of its frozen parameters" in line for line in run.log_lines)
    assert net.load_state_dict(torch.load(run.folder / "model.pt"), strict=False).missing_keys == ["base", "table"]


@pytest.mark.parametrize("method", [SERVER, PEERS], ids=["server", "peers"])
def test_a_worker_supplies_while_its_script_computes(serve: Serve, wire: list[int], method: ob.Method) -> None:
    run = serve(RunConfig(method, workers=1, timeout=TIMEOUT, beat=0.05))
    first, late = Adapted(1, ROWS), Adapted(2, ROWS)
    replica = ob.Replica(first, method, rendezvous=run.rendezvous(0))
    step(first, replica)
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(lambda: ob.Replica(late, method, rendezvous=run.rendezvous(1)).leave(done=False))
        wait_until(lambda: "worker 1 has joined" in run.log_lines or other.done(), "the newcomer")
        wait_until(lambda: same_frozen(late, first), "its last part, which it confirms before it stores it")
        while not other.done():  # a peer gets its first state from one that trains
            step(first, replica)
        other.result()
    replica.leave()
    run.join()
    frozen = first.base.nbytes + first.table.nbytes
    assert sum(size for size in wire if size > 10_000) == pytest.approx(2 * frozen, rel=1e-3)
    assert max(wire) < tensor_bytes.PART + 100
    assert run.state.run.joins == {0: 1, 1: 1}
    Adapted(3, ROWS).load_state_dict(torch.load(run.folder / "model.pt"))


def test_a_local_script_without_a_seed_is_resumed_with_the_frozen_parameters_of_the_run(serve: Serve) -> None:
    run, first = serve(RunConfig(SERVER, timeout=TIMEOUT)), Adapted(1, ROWS)
    replica = ob.Replica(first, SERVER, rendezvous=run.rendezvous(0))
    step(first, replica)
    replica.leave(done=False)
    run.stop()
    resumed, second, saved = serve(RunConfig(SERVER, timeout=TIMEOUT), resume=True), Adapted(2, ROWS), Adapted(3, ROWS)
    ob.Replica(second, SERVER, rendezvous=resumed.rendezvous(0)).leave()
    resumed.stop()
    saved.load_state_dict(torch.load(run.folder / "model.pt"))
    assert same_frozen(second, first)
    assert same_frozen(saved, first)
    assert sum(path.stat().st_size for path in (run.folder / "snapshots").iterdir()) < 100_000


SHARDED = """
import os
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
import offbeat as ob

torch.set_num_threads(1)
dist.init_process_group("gloo")
torch.manual_seed(os.getpid())
model = torch.nn.Sequential(torch.nn.Linear(5, 7).requires_grad_(False), torch.nn.Linear(7, 4))
fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
replica = ob.Replica(model, ob.methods.LocalSGD(period=2), group=dist.group.WORLD)
torch.save(model[0].weight.full_tensor(), f"{replica.id}-{replica.ranks.rank}.pt")
for _ in range(4):
    model(torch.ones(2, 5)).square().mean().backward()
    replica.step()
replica.leave()
dist.destroy_process_group()
"""


def test_sharded_workers_without_a_seed_get_the_same_frozen_parameters(processes: Processes, tmp_path: Path) -> None:
    (tmp_path / "sharded.py").write_text(SHARDED)
    words = ("--workers", "2", "--ranks", "2", "--restarts", "0", "--out", "run", "sharded.py")
    process = processes.offbeat("launch", *words)
    assert processes.wait(process) == 0, processes.output(process)
    assert torch.equal(torch.load(tmp_path / "0-0.pt"), torch.load(tmp_path / "1-0.pt"))
    assert list(torch.load(tmp_path / "run/model.pt")) == ["1.weight", "1.bias"]
