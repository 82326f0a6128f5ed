"""No stream races with another. Each fence of the source is removed once, to show that the fake device would notice."""

import ast
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock, patch

import pytest
import torch

import offbeat
from offbeat.core.tiles import Bits
from offbeat.kernels import devices
from offbeat.kernels.home import Home
from offbeat.kernels.vector import dense
from offbeat.runtime.protocol.wire.frames import GradientPiece, WeightDeltaPiece
from offbeat.shared_steps.worker.helping import HelperEngine
from offbeat.shared_steps.worker.leading import LeaderEngine
from tests.support import fake_device
from tests.support.engines import BUCKETS, SIZE, engine_of, job_at

DEVICE = fake_device.install()
pytestmark = [pytest.mark.quick, pytest.mark.skipif(not fake_device.AVAILABLE, reason=fake_device.WHY_NOT)]


def fences():
    """The functions of the source that make a fence, each with its file."""
    for path in sorted(Path(offbeat.__file__).parent.rglob("*.py")):
        if "fence(" in (text := path.read_text("utf-8")).lower():
            for function in (node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.FunctionDef)):
                calls = [ast.unparse(node) for node in ast.walk(function) if isinstance(node, ast.Call)]
                made = [call for call in calls if call.startswith("Fence(") or call.endswith(".fence()")]
                if function.name != "fence" and set(made) - {"Fence(())"}:
                    yield f"{path.stem}.{function.name}"


@pytest.fixture(autouse=True)
def races(monkeypatch):
    monkeypatch.setattr(fake_device, "races", found := [])
    return found


def ones():
    return [torch.ones(SIZE, device=DEVICE) for _ in range(BUCKETS)]


def a_helper_computes_a_job():
    def use_weights():  # a script that wakes up at once
        with torch.fake.stream(script):
            for k, weight in enumerate(weights):
                if engine.has_weights(k + 1):
                    weight.sum()

    script = fake_device.current_stream()
    with engine_of(HelperEngine, DEVICE, use_weights) as engine:
        engine.begin(job_at(1), weights := ones())
        for index in range(BUCKETS):
            engine.take_piece(
                WeightDeltaPiece(1, index, Bits.DENSE, 0.0), torch.full((SIZE,), 2.0).view(torch.uint8), 0
            )
        engine._coder.drain()
        engine.send_early(1, gradients := [3 * weight for weight in weights])
        engine._coder.drain()
        engine.send_rest(gradients)
        return [call.args[1].view(torch.float32).tolist() for call in engine._host.send.call_args_list] == [
            [6] * SIZE
        ] * 2


def a_main_worker_adds_a_gradient():
    with engine_of(partial(LeaderEngine, finest=Bits.DENSE, statistics=bytes), DEVICE) as engine:
        for index in range(BUCKETS):
            frame = GradientPiece(0, index, Bits.DENSE, 0.0, worker=1)
            engine.take_piece(frame, torch.full((SIZE,), 2.0).view(torch.uint8), 0)
        engine.end_step(gradients := ones(), [1])
        engine._coder.drain()
        return torch.cat(gradients).cpu().tolist() == [3] * BUCKETS * SIZE


def a_thread_reads_what_the_script_has_lent():
    with fake_device.stream(), ThreadPoolExecutor(1) as pool:
        x = Home((weights := ones()).__getitem__, [SIZE] * BUCKETS, torch.float32).lend()
        weights[0].neg_().neg_()  # as a script that evaluates other weights after its last step
        return pool.submit(dense, x + 1).result().tolist() == [2] * BUCKETS * SIZE


def a_full_device_drops_the_remainder():
    with engine_of(HelperEngine, DEVICE) as engine:
        pack = partial(engine._remainder.pack, 0, Bits.FOUR, ones())
        piece = engine._coder.call(pack)
        with (
            patch("offbeat.shared_steps.pieces.download", side_effect=torch.OutOfMemoryError),
            devices.beside_script([DEVICE]),
        ):
            return torch.equal(pack().data, piece.data) and engine._remainder.has_lacked_memory


def all_are_right():
    scenes = (
        a_helper_computes_a_job,
        a_main_worker_adds_a_gradient,
        a_thread_reads_what_the_script_has_lent,
        a_full_device_drops_the_remainder,
    )
    return [scene() for scene in scenes] == [True] * len(scenes)


def test_with_all_fences_nothing_races(races):
    assert all_are_right()
    assert races == []


@pytest.mark.parametrize("function", list(fences()))
def test_the_device_notices_each_missing_fence(function, races, monkeypatch):
    def make(fence, on, make=devices.Fence.__init__):
        code = sys._getframe(2 if sys._getframe(1).f_code.co_name == "fence" else 1).f_code
        make(fence, () if f"{Path(code.co_filename).stem}.{code.co_name}" == function else on)

    monkeypatch.setattr(devices.Fence, "__init__", make)
    is_right = all_are_right()
    fake_device.synchronize()
    assert races or not is_right


@pytest.mark.parametrize("waits", [True, False], ids=["it waits", "the device shows a race if it does not"])
def test_a_thread_that_makes_a_worker_leave_waits_for_the_script(waits, races, monkeypatch):
    if not waits:
        monkeypatch.setattr("offbeat.replica.model_sync.await_all_streams", lambda devices: None)
    with fake_device.stream(), ThreadPoolExecutor(1) as pool:
        model = torch.nn.ParameterList(ones())
        replica = offbeat.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1, foreach=False))
        model[0].sum().backward()
        replica.step()
        model[0].data.neg_().neg_()
        pool.submit(replica.leave).result()
    assert bool(races) != waits


@pytest.mark.parametrize("waits", [True, False])
def test_the_device_notices_memory_that_may_be_reused_too_early(waits, races):
    t, side = torch.ones(SIZE, device=DEVICE), fake_device.Stream()
    written = devices.Fence([DEVICE])
    with torch.fake.stream(side):
        written.follow()
        t[1:].sum()
    if waits:
        side.synchronize()
    assert races == []
    del t
    assert ["memory is freed" in race for race in races] == [True] * (not waits)


def test_a_blocking_copy_waits_for_its_own_stream_and_for_no_other():
    t, waited = torch.ones(SIZE).to(DEVICE), []
    fake_device.busy(lambda: waited.append("the script's kernel"))
    with devices.beside_script([DEVICE]):
        t.cpu()
    assert not waited
    t.cpu()
    assert waited


def test_a_thread_selects_its_card_before_its_stream_and_keeps_that(monkeypatch):
    """To leave a stream, torch selects the card from before. In a new thread that would open a context on card 0."""
    card, entered = MagicMock(), []
    card.device.return_value.__enter__ = lambda _: entered.append("card")
    card.stream.return_value.__enter__ = lambda _: entered.append("stream")
    monkeypatch.setattr(devices, "_streams", lambda device: card)
    monkeypatch.setattr(devices, "_own_streams", SimpleNamespace(of={}))
    for _ in range(2):
        with devices.beside_script([torch.device("cuda", 1)]):
            card.device.assert_called_with(torch.device("cuda", 1))
    assert entered == ["card", "stream"] * 2
    assert card.Stream.call_count == 1
