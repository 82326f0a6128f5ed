"""Several threads compute blocks at once, with the bits of one."""

import sys
import threading

import pytest
import torch

import offbeat as ob
from offbeat._base.machine import IdleCpus
from offbeat.kernels import cores
from offbeat.kernels.vector import Vector, dense
from offbeat.runtime.protocol.wire.form import Form
from tests.kernels.test_vector import home_of, random, served

pytestmark = pytest.mark.portable


@pytest.fixture(autouse=True)
def three_cores(monkeypatch, small_blocks):
    monkeypatch.setattr("offbeat.kernels.blocks.BLOCK", 8)
    monkeypatch.setattr("offbeat.core.compression.CHUNK", 32)
    monkeypatch.setattr(cores, "MIN_BLOCK", 1)
    monkeypatch.setattr(cores, "available", lambda: 3 * torch.get_num_threads())


def test_blocks_are_computed_at_once_and_returned_in_order():
    all_three = threading.Barrier(3, timeout=60)

    def work(k):
        if k < 3:
            all_three.wait()
        return k, list(cores.together(lambda _: threading.get_ident(), 5)) == [threading.get_ident()] * 5

    assert list(cores.together(work, 30)) == [(k, True) for k in range(30)]


def test_an_error_of_another_thread_reaches_the_caller():
    caller, has_failed = threading.get_ident(), threading.Event()

    def work(k):
        if threading.get_ident() == caller:
            assert has_failed.wait(60)
            return
        has_failed.set()
        raise KeyError(k)

    with pytest.raises(KeyError):
        list(cores.together(work, 9))


METHODS = ob.DanaGA(), ob.HeLoCo(), ob.SparseLoCo(period=1, code=ob.methods.SparseBins(2, block=16))


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
def test_visits_have_the_bits_of_one_core_also_in_their_sums(method, monkeypatch):
    together = served(method, Vector.of)
    monkeypatch.setattr(cores, "available", lambda: 1)
    assert all(map(torch.equal, together, served(method, Vector.of)))


@pytest.mark.parametrize("shift", [8, 5, 292])
def test_a_home_may_be_written_with_its_own_numbers_from_other_places(shift):
    home = home_of(tensors := [random(0)])
    kept = home.lend() * 2
    home.write(torch.cat(home.lend().split([300 - shift, shift])[::-1]), kept, move=True)
    assert torch.equal(tensors[0], random(0).roll(shift))
    assert torch.equal(kept, random(0) * 2)


def test_a_parcel_keeps_its_order():
    form = Form.of(x := Vector.of(random(0)) * 2)
    assert torch.equal(dense(form.unpack(form.pack(x))), random(0) * 2)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts its running threads")
@pytest.mark.parametrize(("allowed", "running", "idle"), [(8, 1, 8), (8, 4, 5), (8, 20, 1), (2, 4, 2)])
def test_only_idle_cores_are_used(allowed, running, idle, tmp_path, monkeypatch):
    monkeypatch.setattr("os.cpu_count", lambda: 8)
    monkeypatch.setattr("offbeat._base.machine.cpus", lambda root: allowed)
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/loadavg").write_text(f"9.00 9.00 9.00 {running}/131 13467\n")
    assert IdleCpus(tmp_path)() == idle
