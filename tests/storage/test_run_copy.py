"""The copy of a run that a guest's worker keeps, and a run that continues from it."""

import os
import pickle
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat._base.formats import Corrupt
from offbeat.host.recovery import _resumption
from offbeat.run_folder.copy_writer import CopyWriter
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.hosting.save_schedule import COPY_INTERVAL, RETRY_PAUSE
from offbeat.runtime.worker import run_copy
from offbeat.runtime.worker.run_copy import TimedSnapshot
from offbeat.storage import snapshot
from offbeat.storage.snapshot import decode_changes, encode_changes, entries_of, outline_of
from tests.base.test_formats import fields
from tests.support.census import use_small_blocks
from tests.support.runs import make_logger, wait_until

EPOCHS, LENGTH = 4, 6


def test_an_outline_travels_as_its_changes_and_runs_no_code() -> None:
    old = entries_of({"layout": [("w", (3,))] * 100, "leases": {"done": 1, "notes": {"a": "b" * 1000}}})
    new = old | {("leases", "done"): 2, ("leases", "failed"): {4}}
    data = encode_changes(old, new)
    assert len(data) < 100
    assert outline_of(old | decode_changes(data))["leases"] == {"done": 2, "notes": {"a": "b" * 1000}, "failed": {4}}
    for bad in pickle.dumps({("a",): os.getcwd}), pickle.dumps([1]), data[:-3]:
        with pytest.raises(Corrupt):
            decode_changes(bad)


def test_a_copy_is_written_at_first_when_it_is_old_when_the_host_is_lost_and_at_a_stop(tmp_path: Path) -> None:
    copy, lines, stops = SimpleNamespace(moment=None, state=None, is_cut_off=False), [], []
    writer = CopyWriter(copy, tmp_path, lambda: bool(stops), make_logger(lines))

    def stored_at(now: float) -> float:
        copy.moment = TimedSnapshot({"x": torch.tensor([now])}, now, joins=int(now > 600))
        writer.write_if_due(now)
        return float(snapshot.read(snapshot.list_snapshots(tmp_path / "snapshots")[0])["x"])

    assert [stored_at(now) for now in (1.0, 2.0, COPY_INTERVAL, COPY_INTERVAL + 1)] == [
        1.0,
        1.0,
        1.0,
        COPY_INTERVAL + 1,
    ]
    copy.is_cut_off = True
    assert stored_at(600.0) == 600.0
    copy.is_cut_off = False
    assert [stored_at(600.5), stored_at(601.0)] == [600.5, 600.5]  # the host may have gone back meanwhile
    assert len(snapshot.list_snapshots(tmp_path / "snapshots")) == 1  # a rollback must not find the abandoned model
    stops.append(True)
    (blocker := tmp_path / "snapshots/000000000005.snapshot.part").mkdir()  # as a full disk
    assert (stored_at(602.0), len(lines)) == (600.5, 1)
    blocker.rmdir()
    assert [stored_at(603.0), stored_at(602.0 + RETRY_PAUSE)] == [600.5, 602.0 + RETRY_PAUSE]
    assert len(snapshot.list_snapshots(tmp_path / "snapshots")) == 2


def test_the_file_of_a_copy_is_as_old_as_its_model(tmp_path: Path) -> None:
    moment = TimedSnapshot({"x": torch.zeros(1)}, time.perf_counter() - 3600)
    copy = SimpleNamespace(moment=moment, state=None, is_cut_off=True)
    CopyWriter(copy, tmp_path, lambda: False, make_logger()).write_if_due(time.perf_counter())
    assert snapshot.list_snapshots(tmp_path / "snapshots")[0].stat().st_mtime <= time.time() - 3599


def test_a_takeover_from_a_copy_without_steps_does_not_claim_that_none_are_lost(tmp_path: Path) -> None:
    state = SimpleNamespace(gradients=0, leases=SimpleNamespace(passes=()))
    text = _resumption(state, tmp_path, {"trace": 0, "seconds": 0.0}, 0, 0.0)
    assert "any later minibatches are repeated" in text
    assert "lost since then" not in text


class Script:
    """Minibatch i of an epoch moves weight i by the learning rate, which halves with each epoch. It sets no seed."""

    def __init__(self, rendezvous) -> None:
        self.model, self.counts = nn.Module(), {"steps": 0}
        self.model.ledger = nn.Parameter(torch.zeros(LENGTH))
        self.model.frozen = nn.Parameter(torch.randn(3), requires_grad=False)
        self.model.register_buffer("seen", torch.zeros(()))
        optimizer = torch.optim.SGD([self.model.ledger], 1.0)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        self.replica = ob.Replica(self.model, optimizer=optimizer, scheduler=self.scheduler, rendezvous=rendezvous)
        self.replica.register_for_checkpointing(self.counts)

    def steps(self):
        for _ in self.replica.epochs(EPOCHS):
            for i in self.replica.shard(list(range(LENGTH))):
                (-self.model.ledger[i]).backward()
                self.counts["steps"] += 1
                self.model.seen += 1
                self.replica.step()
                yield
            self.scheduler.step()


@pytest.mark.parametrize("is_large", [False, True], ids=["small", "in blocks"])
def test_a_run_continues_from_a_copy_with_its_data_its_schedule_and_its_values(
    serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_large: bool
) -> None:
    if is_large:
        use_small_blocks(monkeypatch, 1)
    monkeypatch.setattr("offbeat.whole_steps.host.SHORT_ROUND", 0.0)
    monkeypatch.setattr(run_copy, "BUFFER_INTERVAL", 0.0)
    run, folder = serve(RunConfig(ob.AddedMoves(seconds=0.001, bits=32, overlap=False), beat=0.05)), tmp_path / "guest"
    first = Script(run.rendezvous(0, copy_to=str(folder), patience=1.0))
    for k, _ in enumerate(first.steps()):
        time.sleep(0.002)  # so that each step is a round
        if k == 2 * LENGTH + 2:
            run.stop()

            def newest() -> dict | None:
                paths = snapshot.list_snapshots(folder / "snapshots")
                return (
                    content if paths and (content := snapshot.read(paths[0]))["leases"]["done"] > 2 * LENGTH else None
                )

            wait_until(newest, "the copy that is written when the host is lost")
            break
    first.replica.leave(done=False)
    content = newest()  # only now, because the first copy of all may have been that of a recent round
    known = fields("offbeat snapshot 11")
    assert set(content) == known[""] | known["a server's copy"]

    resumed = serve(RunConfig(beat=0.05), folder="guest", resume=True, restarted=True)
    second = Script(resumed.rendezvous(0))
    assert torch.equal(second.model.frozen, first.model.frozen)
    assert min(second.counts["steps"], float(second.model.seen)) >= 2 * LENGTH
    assert sum(1 for _ in second.steps()) == EPOCHS * LENGTH - content["leases"]["done"]
    second.replica.leave()
    resumed.join()
    assert torch.load(folder / "model.pt")["ledger"].tolist() == [1 + 1 / 2 + 1 / 4 + 1 / 8] * LENGTH
    assert snapshot.read(snapshot.list_snapshots(folder / "snapshots")[0])["inherited"] == content["steps"]
    assert ob.Trace.read(folder / "trace.jsonl").header["optimizer"].startswith("SGD(")
