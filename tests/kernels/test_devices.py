"""Vectors travel between a device and main memory in pieces, and no buffer is used before its copy has ended."""

import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from types import SimpleNamespace

import pytest
import torch

from offbeat._base import machine
from offbeat.core.tree import finite
from offbeat.kernels import devices
from offbeat.kernels.batch import export
from offbeat.kernels.home import Home
from offbeat.kernels.vector import Vector, dense, sample
from tests.kernels.test_vector import flat, home_of, odd_tensors, random
from tests.support import fake_device

DEVICE = fake_device.install()
pytestmark = pytest.mark.skipif(not fake_device.AVAILABLE, reason=fake_device.WHY_NOT)
BLOCK, PIECE, PIECES = 4, 8, 10
D = BLOCK * PIECE * PIECES


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr("offbeat.kernels.blocks.BLOCK", BLOCK)
    monkeypatch.setattr(devices, "PIECE", PIECE)


def asked(act):
    before = fake_device.asked.copy()
    act()
    return fake_device.asked - before


def test_the_fake_device_shows_a_buffer_that_is_used_before_its_copy_has_ended():
    t, buffer = torch.arange(4.0, device=DEVICE), torch.zeros(4)
    transfer = devices.DeviceCopy(buffer, [t], down=True)
    assert buffer.isnan().all()
    assert transfer.wait().tolist() == [0, 1, 2, 3]
    transfer = devices.DeviceCopy(buffer, [t], down=False)
    buffer += 1
    with pytest.raises(AssertionError, match="changed before its copy"):
        transfer.wait()


def test_a_home_on_a_device_has_tensors_of_any_dtype_strides_and_place():
    tensors = [t if k == 3 else t.to(DEVICE) for k, t in enumerate(odd_tensors())]
    home = home_of(tensors)
    assert torch.equal(home.lend(), flat(odd_tensors()))
    kept = home.lend() * 2
    home.write(torch.cat(home.lend().split(150)[::-1]).bfloat16().float())
    assert torch.equal(flat([t.cpu() for t in tensors]), flat(odd_tensors()).roll(150).bfloat16().float())
    assert torch.equal(kept, flat(odd_tensors()) * 2)


def test_a_pass_waits_once_for_each_piece_and_holds_two_buffers_each_way(monkeypatch):
    home, buffers, most, pinned = home_of([t := random(0, D).to(DEVICE)]), weakref.WeakSet(), [], devices.pinned

    def counted(*args):
        buffers.add(buffer := pinned(*args))
        most.append(len(buffers))
        return buffer

    monkeypatch.setattr(devices, "pinned", counted)
    monkeypatch.setattr("offbeat.kernels.batch.ROWS", 1)  # as with real sizes, a batch is a small part of a piece
    monkeypatch.setattr("offbeat.kernels.cores.available", lambda: 1)
    assert asked(lambda: dense(home.lend())) == {"launches": PIECES + 1, "waits": PIECES + 1}
    assert asked(lambda: home.write(Vector.of(random(1, D)))) == {"launches": PIECES, "waits": PIECES}
    assert max(most) == 2
    assert asked(lambda: home.write(home.lend() + 1))["waits"] <= 2 * PIECES + 1
    assert torch.equal(t.cpu(), random(1, D) + 1)


def test_the_next_piece_travels_while_the_blocks_of_this_one_are_used():
    blocks = home_of([random(0, D).to(DEVICE)]).lend().blocks
    before = fake_device.copies["numbers"]
    for block in blocks[:PIECE]:
        export(block)
    assert fake_device.copies["numbers"] - before == (1 + 2 * PIECE) * BLOCK
    assert asked(lambda: export(blocks[PIECE])) == {"waits": 1}


def test_two_passes_at_once_do_not_displace_each_others_pieces():
    blocks = home_of([random(0, D).to(DEVICE)]).lend().blocks
    before, half = fake_device.copies["numbers"], len(blocks) // 2
    pairs = [(export(blocks[k]), export(blocks[half + k])) for k in range(half)]
    assert torch.equal(torch.cat([torch.cat(column) for column in zip(*pairs, strict=True)]), random(0, D))
    assert fake_device.copies["numbers"] - before < 1.2 * D


def test_a_sample_brings_no_pieces():
    x, before = home_of([random(0, 4 * D).to(DEVICE)]).lend(), fake_device.copies["numbers"]
    assert torch.equal(sample(x, 16), sample(random(0, 4 * D), 16))
    assert fake_device.copies["numbers"] - before == 16 * BLOCK


def test_what_was_read_ahead_does_not_outlive_a_change():
    home = home_of([t := random(0, D).to(DEVICE)])
    dense(home.lend())
    t.add_(1)
    home.write(x := home.lend(), move=True)
    assert torch.equal(x, random(0, D) + 1)
    home.replace(D // BLOCK - 1, torch.zeros(BLOCK))
    assert x[-1] == 0


def test_half_precision_travels_as_it_is(monkeypatch):
    dtypes, pinned = set(), devices.pinned
    monkeypatch.setattr(devices, "pinned", lambda *args: dtypes.add(args[1]) or pinned(*args))
    home = home_of([t := random(0, D).bfloat16().to(DEVICE)])
    home.write(home.lend() * 1.1)
    assert torch.equal(t.cpu(), (random(0, D).bfloat16().float() * 1.1).bfloat16())
    assert dtypes == {torch.bfloat16}


@pytest.mark.parametrize(("last", "is_finite"), [(1.0, True), (1e30, True), (torch.inf, False), (torch.nan, False)])
def test_a_check_is_reduced_on_the_device(last, is_finite):
    home = home_of([random(0, D).to(DEVICE), torch.tensor([last]).to(DEVICE)])
    assert finite(home.lend()) is is_finite
    if last == 1:
        before = fake_device.copies["numbers"]
        assert asked(lambda: finite(home.lend()))["waits"] == 1
        assert fake_device.copies["numbers"] - before == 1


def test_a_vector_goes_from_one_home_to_another_without_leaving_the_device():
    """As an average by NCCL does."""
    home, total = home_of([t := torch.zeros(D, device=DEVICE)]), torch.empty(D, device=DEVICE)
    source = Home([random(0, D).to(DEVICE)].__getitem__, [D], torch.float32)
    before = fake_device.copies["numbers"]
    home.write(Vector.of(total.copy_(source.lend())))
    assert fake_device.copies["numbers"] == before
    assert torch.equal(t.cpu(), random(0, D))
    assert torch.equal(Vector.of(total) * 2, random(0, D) * 2)


def test_a_copy_from_mps_uses_no_stream(monkeypatch):
    """Since torch 2.15, ``torch.mps`` has a ``current_stream``, which takes no device."""

    class OnMps(torch.Tensor):
        device = torch.device("mps", 0)

    monkeypatch.setattr(torch.mps, "current_stream", lambda: None, raising=False)
    assert devices.DeviceCopy(torch.empty(4), [torch.ones(4).as_subclass(OnMps)], down=True).wait().tolist() == [1] * 4


@pytest.mark.parametrize("last", [torch.bfloat16, torch.float32])
def test_a_copy_to_main_memory_is_aligned_and_keeps_its_dtype(last, monkeypatch):
    """MPS needs that."""
    enqueue, found = fake_device._enqueue, set()

    def checked(to, source):
        found.add((to.data_ptr() % 4, to.dtype is source.dtype))
        return enqueue(to, source)

    tensors = [random(0, 3).bfloat16(), random(1, 6).bfloat16().view(2, 3).T, random(2, D).to(last)]
    home = home_of([t.to(DEVICE) for t in tensors])
    monkeypatch.setattr(fake_device, "_enqueue", checked)
    assert torch.equal(dense(home.lend()), flat(tensors))
    assert float(devices.Reading([tensors[0][0].to(DEVICE)])) == float(tensors[0][0])
    assert found == {(0, True)}


@pytest.fixture
def refused_pins(monkeypatch):
    """The sizes of the pinned memory that is requested in a new process, all of which is refused."""
    empty, sizes = torch.empty, []

    def refusing(*size, pin_memory=False, **options):
        if pin_memory:
            sizes.append(size)
            raise RuntimeError("CUDA error: out of memory\nCUDA kernel errors might be asynchronously reported")
        return empty(*size, **options)

    monkeypatch.delenv("OFFBEAT_PIN_MEMORY", raising=False)
    monkeypatch.setattr(devices, "_pinning", cache(devices._Pinning))
    monkeypatch.setattr(machine, "sys", SimpleNamespace(platform="linux"))
    monkeypatch.setattr(machine, "platform", SimpleNamespace(release=lambda: "6.8.0-generic"))
    monkeypatch.setattr(torch.fake, "is_available", lambda: True)
    monkeypatch.setattr(torch, "empty", refusing)
    return sizes


def test_ordinary_memory_takes_the_place_of_pinned_memory_that_is_refused(refused_pins, caplog):
    home = home_of([t := random(0, D).to(DEVICE)])
    home.write(home.lend() + 1)
    assert torch.equal(t.cpu(), random(0, D) + 1)
    assert len(refused_pins) == caplog.text.count("pinned (CUDA error: out of memory), so copies") == 1


@pytest.mark.parametrize(
    ("release", "variable", "pins"),
    [("6.8.0-generic", "0", False), ("6.6.87.2-microsoft-standard-WSL2", "", False), ("6.6-microsoft", "1", True)],
)
def test_nothing_is_pinned_in_wsl_unless_a_variable_says_otherwise(release, variable, pins, refused_pins, monkeypatch):
    monkeypatch.setenv("OFFBEAT_PIN_MEMORY", variable)
    machine.platform.release = lambda: release
    devices.pinned(4, torch.float32, DEVICE)
    assert bool(refused_pins) is pins


def test_another_value_of_that_variable_is_refused(refused_pins, monkeypatch):
    monkeypatch.setenv("OFFBEAT_PIN_MEMORY", "no")
    with pytest.raises(ValueError, match="OFFBEAT_PIN_MEMORY = 'no': must be 0 or 1"):
        devices.pinned(4, torch.float32, DEVICE)


def in_thread(act):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(act).result()


@pytest.mark.parametrize("follows", [True, False], ids=["with its fence", "the device shows a race without it"])
@pytest.mark.parametrize("reads", [True, False], ids=["reads", "writes"])
def test_another_thread_waits_for_the_stream_of_the_script(reads, follows, monkeypatch):
    if not follows:
        monkeypatch.setattr(devices.Fence, "follow", lambda fence: None)
    monkeypatch.setattr(fake_device, "races", [])
    home = home_of([t := random(0, D).to(DEVICE)])
    with fake_device.stream():
        t.add_(1)
        x = home.lend()
        assert not asked(home.lend)["waits"]
        in_thread(lambda: dense(x) if reads else (home.put(0, torch.ones(BLOCK)), home.sync()))
    assert bool(fake_device.races) != follows
