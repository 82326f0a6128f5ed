"""Snapshots of format 1, in the cases that the finished runs of `releases/d8dfdd4` do not have."""

import shutil
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch

import offbeat as ob
from offbeat.core.server import ParameterServer
from offbeat.core.tree import leaves
from offbeat.host.host import Host
from offbeat.names import read
from offbeat.runtime.protocol.accounts.allocation import LeaseGranter, PassOpener
from offbeat.runtime.protocol.accounts.leases import Leases
from offbeat.runtime.protocol.accounts.minibatches import COUNTED, Opening
from offbeat.runtime.protocol.config import RunConfig
from offbeat.storage import snapshot
from offbeat.storage.migrations import snapshots
from offbeat.storage.migrations.snapshots import RunContext
from tests import ROOT
from tests.support.runs import ServerThread, connect_worker, make_logger

STORED = ROOT / "tests/releases" / "d8dfdd4" / "stored"


def stored(name: str, **changed: Any) -> dict[str, Any]:
    return snapshot.read_as_written(snapshot.list_snapshots(STORED / name / "snapshots")[0]) | changed


def present(content: dict[str, Any]) -> dict[str, Any]:
    return snapshots.upgraded(content, 1, RunContext(parse=read))


@pytest.mark.parametrize("name", ["nag-asgd", "gap-aware-adam", "local-sgd", "task-dana-zero", "task-ad-psgd"])
def test_a_host_has_the_stored_model_and_changes_no_snapshot(name: str, tmp_path: Path) -> None:
    run = Path(shutil.copytree(STORED / name, tmp_path / "run"))
    before = {path: path.read_bytes() for path in snapshot.list_snapshots(run / "snapshots")}
    method = ob.methods.GapAwareAdam() if name == "gap-aware-adam" else None  # whose default has changed
    host = Host(RunConfig(method), "", run, read, make_logger())
    assert host.resume(restarted=True)
    assert host.x().equal(snapshot.vector(run / "model.pt"))
    assert host.state.admission.seed == (0 if name.startswith("task") else 3)
    assert host.state.gradients == len(ob.Trace.read(run / "trace.jsonl")) > 0
    assert all(host.persistence.save() for _ in range(4))
    host.close()
    assert max(before).read_bytes() == before[max(before)]
    assert len(snapshot.list_snapshots(run / "snapshots")) == 4


def test_a_snapshot_is_migrated_once(tmp_path: Path) -> None:
    host = Host(RunConfig(), "", Path(shutil.copytree(STORED / "local-sgd", tmp_path / "run")), read, make_logger())
    with patch.object(snapshot, "upgraded", wraps=snapshots.upgraded) as migration:
        assert host.resume()
    host.close()
    assert migration.call_count == 1


def test_the_first_worker_tells_the_layout_that_a_task_has_not_stored(tmp_path: Path) -> None:
    folder = Path(shutil.copytree(STORED / "task-dana-zero", tmp_path / "run"))
    run = ServerThread(RunConfig(gradients=30), folder, resume=True, restarted=True)
    assert run.state.metadata()["layout"] is None
    connect_worker(run.rendezvous(0), ob.tasks.Quadratic()).leave(done=False)
    assert [name for name, _ in run.state.metadata()["layout"]] == ["x"]
    run.stop()


@pytest.mark.parametrize("method", [ob.methods.DanaZero(), ob.methods.DanaGA()], ids=lambda m: m.name)
def test_the_workers_of_an_interrupted_run_are_taken_out_of_its_state(method: ob.Master) -> None:
    server = ParameterServer.start(method, torch.ones(5))
    for worker in range(2):
        server.join(worker)
        server.visit(worker, torch.arange(5.0) + worker)
    own = {w: [t for k, t in enumerate(leaves(state)) if t.dim() or not k] for w, state in server.own.items()}
    content = present(stored("nag-asgd", method=repr(method), state=leaves(server.state), own=own, finished=0))
    expected = leaves(server.state_without_workers())
    assert not all(a.equal(b) for a, b in zip(expected, leaves(server.state), strict=True))
    assert all(a.equal(b) for a, b in zip(expected, content["state"], strict=True))
    assert (content["members"], content["finished"]) == ([0, 1], [])


def test_an_interrupted_pass_goes_on_with_the_minibatches_that_were_not_used() -> None:
    first, leases = Leases(), Leases()
    first.load_state_dict(present(stored("nag-asgd", tickets=[11, 8], returned=[9, 10, 3]))["leases"])
    leases.load_state_dict(first.state_dict())  # also after a second interruption
    leases.join(0)
    taken = []
    for number in range(4):
        PassOpener(leases).open(0, Opening(COUNTED, number, 4, "an order"))
        taken.append([lease.minibatch for lease in LeaseGranter(leases).take(0, 9).leases])
        leases.use(0, leases.held_by(0))
    assert taken == [[3], [], [1, 2, 3], [0, 1, 2, 3]]
    assert (leases.used, leases.passes) == (16, {})


def test_names_with_the_attribute_of_a_wrapper_are_left_to_the_next_worker() -> None:
    assert present(stored("nag-asgd", layout=[("_orig_mod.weight", [46])]))["layout"] is None
    assert present(stored("nag-asgd", layout=[("weight", [46])]))["layout"] == [("weight", [46])]
