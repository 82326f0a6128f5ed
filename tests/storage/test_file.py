"""The file of a checkpoint, and how a host finds the one to go back to."""

import gc
import io
import json
import sys
import weakref
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from offbeat._base import formats
from offbeat.run_folder import archive
from offbeat.run_folder.checkpoint_store import CheckpointStore
from offbeat.storage import checkpoint as file
from offbeat.storage.checkpoint import OF_RUN, Checkpoint, CheckpointDraft, TornWrite, names_in, path_of, prune
from offbeat.storage.container import Damaged, head_size
from offbeat.storage.lineage import name_of
from offbeat.storage.snapshot import encode_changes, entries_of
from tests import ROOT
from tests.base.test_formats import fields
from tests.support.runs import make_logger
from tests.system.disaster.schedule import small_blocks

pytestmark = [pytest.mark.quick, pytest.mark.portable]


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(file, "AT_ONCE", 64)


def weights():
    last = torch.randn(3, 5, 2, 2).to(memory_format=torch.channels_last)
    return [torch.randn(7, 33).bfloat16(), last, torch.randn(()), torch.zeros(0), torch.randn(9, 4).t()]


def write(folder, lineage=5, steps=3, draft=None, meanwhile=lambda: None, name=None):
    draft = draft or CheckpointDraft(weights())
    draft.seal()
    meanwhile()
    folder.mkdir(parents=True, exist_ok=True)
    outline = encode_changes({}, entries_of({"leases": {"line": (lineage, "")}}))
    draft.write(path := path_of(folder, name or name_of(lineage, steps)), outline, steps, lambda: None)
    return path


@pytest.mark.parametrize("block", [128, 1 << 18])
def test_a_checkpoint_gives_back_its_weights_and_states_bit_for_bit(tmp_path, block):
    draft = CheckpointDraft(own := weights())
    state = {"state": {0: {"step": torch.tensor(3), "m": own[1] * 2, "on": torch.rand(70) > 0.5}}, "betas": (0.9, 0.99)}
    draft.add("optimizer", state | {"sparse": torch.eye(2).to_sparse()})
    checkpoint = Checkpoint(write(tmp_path, draft=draft))
    found = checkpoint.state("optimizer")
    assert found.pop("sparse").is_sparse
    torch.testing.assert_close(found, state, atol=0, rtol=0, check_stride=True)
    checkpoint.load_weights(other := weights())
    torch.testing.assert_close(other, own, atol=0, rtol=0)
    with small_blocks(block):
        assert torch.equal(checkpoint.vector(torch.float32), torch.cat([t.float().flatten() for t in own]))
    data = checkpoint.path.read_bytes()[head_size(formats.CHECKPOINT) :]
    description = torch.load(io.BytesIO(data[8 : 8 + int.from_bytes(data[:8], "little")]))
    assert {"": set(description)} == fields(formats.CHECKPOINT)


@pytest.mark.parametrize("k", [0, 1, 2, 4])
def test_a_tensor_that_changes_before_it_is_written_leaves_no_file(tmp_path, k):
    own = weights()
    with pytest.raises(TornWrite):
        write(tmp_path, draft=CheckpointDraft(own), meanwhile=lambda: own[k].data.mul_(1.5))
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("is_on_windows", [False, True])
def test_a_paged_state_is_read_only_when_it_is_written(tmp_path, monkeypatch, is_on_windows):
    monkeypatch.setattr(file, "is_wsl", lambda: is_on_windows)
    monkeypatch.setattr(file, "sys", SimpleNamespace(platform="linux", modules={}))
    state, draft = torch.zeros(40), CheckpointDraft(weights())
    assert not draft.needs_script_thread
    state.is_paged = True
    draft.add("optimizer", {"state1": state})
    assert draft.needs_script_thread == is_on_windows
    path = write(tmp_path, draft=draft, meanwhile=lambda: state.fill_(1))  # which a checksum would have noticed
    assert Checkpoint(path).state("optimizer")["state1"].tolist() == [1] * 40


def test_each_paged_tensor_goes_back_to_its_card_before_the_next_one_is_read(tmp_path, monkeypatch):
    def prefetch_tensor(t):
        returned.append(t.page_deviceid)
        for each in state.values():
            each += 1

    state, returned, draft = {name: torch.zeros(40) for name in ("state1", "state2")}, [], CheckpointDraft(weights())
    for card, t in enumerate(state.values()):
        t.is_paged, t.page_deviceid = True, card
    monkeypatch.setitem(sys.modules, "bitsandbytes.functional", SimpleNamespace(prefetch_tensor=prefetch_tensor))
    draft.add("optimizer", state)
    found = Checkpoint(write(tmp_path, draft=draft)).state("optimizer")
    assert returned == [0, 1]
    assert [set(t.tolist()) for t in found.values()] == [{0}, {1}]


def test_a_long_log_is_not_read_back_entry_by_entry(tmp_path):
    log = [{"step": k, "loss": np.float32(0.5), "range": (1, None)} for k in range(10_000)]
    (draft := CheckpointDraft([])).add("trainer", {"logs": log, "tensors": list(torch.arange(200.0))})
    assert len(draft._states["trainer"]) < 10_000  # what torch.load has to check
    found = Checkpoint(write(tmp_path, draft=draft)).state("trainer")
    assert found["logs"] == log
    assert type(found["logs"][0]["loss"]) is float
    assert torch.equal(torch.stack(found["tensors"]), torch.arange(200.0))


def test_a_checkpoint_of_format_1_opens():
    path = max((ROOT / "tests/releases/d3f558b").rglob("*.checkpoint"))
    assert path.read_bytes().startswith(b"offbeat checkpoint 1")
    checkpoint = Checkpoint(path)
    assert checkpoint.position == sum(checkpoint.outline["steps"].values()) > 0
    assert checkpoint.outline["trained"] == checkpoint.outline["seconds"]


def test_a_state_that_would_run_code_is_refused():
    for state in [print] * 200, {"rate": lambda: 1}, {"path": io.BytesIO()}:
        with pytest.raises(ValueError, match="other things than numbers"):
            CheckpointDraft([]).add("object", state)


@pytest.mark.parametrize(
    "damage", [lambda data: data[:-1], lambda data: data[:-1] + bytes([data[-1] ^ 1]), lambda data: b""]
)
def test_a_damaged_file_is_refused(tmp_path, damage):
    (path := write(tmp_path)).write_bytes(damage(path.read_bytes()))
    with pytest.raises(Damaged, match=path.name):
        Checkpoint(path)


def test_a_host_takes_the_newest_intact_one_of_its_line(tmp_path):
    folder, log = tmp_path / OF_RUN, []
    for lineage, steps in (5, 3), (5, 10), (6, 40):
        write(folder, lineage, steps)
    write(folder, 6, 30, name=name_of(5, 30))
    write(folder, 5, 20).write_bytes(b"cut")
    (folder / "mine.checkpoint").touch()
    assert CheckpointStore(tmp_path, make_logger(log)).newest(5).position == 10
    assert ["is of another run" in log[0], "is not a checkpoint" in log[1]] == [True, True]
    prune(folder, [name_of(5, 3)])
    assert names_in(folder) == [name_of(5, 3)]


def test_a_checkpoint_of_another_version_is_not_skipped(tmp_path):
    path = write(tmp_path / OF_RUN)
    path.write_bytes(path.read_bytes().replace(b"checkpoint 3", b"checkpoint 4", 1))
    with pytest.raises(formats.OtherVersion, match="install a newer offbeat"):
        CheckpointStore(tmp_path, make_logger()).newest(5)


@pytest.mark.parametrize(("step", "lines"), [(0, 1), (3, 7), (9, 19)])
def test_a_trace_is_cut_before_the_first_step_that_is_repeated(tmp_path, monkeypatch, step, lines):
    monkeypatch.setattr(archive, "RECENT", 100)
    entries = [{"format": formats.TRACE}]
    for k in range(9):
        entries += [{"worker": 0, "step": k}, {"incident": {"worker": 0}}]
    texts = [json.dumps(entry).encode() + b"\n" for entry in entries]
    (path := tmp_path / "trace.jsonl").write_bytes(b"".join(texts) + b'{"worker": 0, "st')
    assert archive.length_before(path, 0, step) == len(b"".join(texts[:lines]))


def test_a_dropped_draft_frees_its_tensors_without_a_collection_of_garbage():
    draft, moment = CheckpointDraft([]), torch.zeros(3)
    memory = weakref.ref(moment.untyped_storage())
    gc.collect()  # so that none is due before the end of this test
    draft.add("optimizer", {"moment": moment})
    del draft, moment
    assert memory() is None
