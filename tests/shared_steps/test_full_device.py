"""A device that is full costs shared steps time, and never a run or a number."""

from contextlib import nullcontext
from itertools import count

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import offbeat as ob
from offbeat.core.tiles import Bits
from offbeat.kernels.devices import is_out_of_memory
from offbeat.replica.exit import ExitGuard
from offbeat.runtime.protocol.config import RunConfig
from offbeat.shared_steps.buckets import BucketLayout
from offbeat.shared_steps.messages import BucketPiece, GradientSum, Mirror, Remainder
from offbeat.shared_steps.pieces import PackerPair
from offbeat.shared_steps.worker import engine
from offbeat.shared_steps.worker.engine import MemoryUse, Placement
from offbeat.shared_steps.worker.leading import LeaderEngine
from tests.shared_steps.test_on_device import CPU, DEVICE, LAYERS, WIDTH, no_races, own_stream, twins  # noqa: F401
from tests.support.restarts import Restarts

pytestmark = [
    pytest.mark.gpu("a full GPU"),
    pytest.mark.skipif(DEVICE.type in ("meta", "cpu"), reason="it needs a device with memory of its own"),
]
MPS = "MPS backend out of memory (MPS allocated: 9.01 GB, other allocations: 1.2 MB, max allowed: 9.07 GB)"
COPIES = 2 * 4 * LAYERS * WIDTH**2
"""Their bytes in `twins`."""


class Filling(TorchDispatchMode):
    """The device grants this thread so many allocations, and records their ``sizes``."""

    def __init__(self, granted=None):
        super().__init__()
        self.granted, self.sizes, self.has_refused = granted, [], False

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        is_new = not any(each.alias_info for each in function._schema.returns)
        for t in tree_leaves(result) if is_new else ():
            if isinstance(t, torch.Tensor) and t.device == DEVICE and t.nbytes:
                if len(self.sizes) == self.granted:
                    self.has_refused = True
                    raise torch.OutOfMemoryError
                self.sizes.append(t.nbytes)
        return result


def test_each_kind_of_error_for_lack_of_memory_is_known():
    errors = torch.OutOfMemoryError(), RuntimeError(MPS), RuntimeError("shapes differ"), ValueError(MPS), None
    assert list(map(is_out_of_memory, errors)) == [True, True, False, False, False]


@pytest.mark.parametrize("bits", [Bits.DENSE, Bits.FOUR])
def test_whichever_allocation_fails_the_copies_go_on_in_main_memory(bits):
    packers = PackerPair.of(BucketLayout([(WIDTH, WIDTH)] * 2, [torch.float32] * 2))
    drawn = torch.randn(3, 2, WIDTH, WIDTH, generator=torch.Generator().manual_seed(0))
    devices, indices = [DEVICE] * 2, range(2)
    for granted in count(0, 1 if bits is Bits.DENSE else 3):
        weights, gradients, followed, sums = (list(each.to(DEVICE, copy=True)) for each in (*drawn, 0 * drawn[0]))
        with Filling(granted) as device:
            main, helper = (Mirror(packers.weight_deltas, drawn[2].flatten(), devices) for _ in range(2))
            remainder, total = Remainder(packers.gradients, devices), GradientSum(packers.gradients, devices)
            for index in indices:
                helper.follow(
                    index, BucketPiece(bits, main.publish(index, bits, weights).data), keeps_weight_delta=True
                )
                helper.write(index, followed, is_early=True)
                helper.write(index, followed)
                total.add("job", index, remainder.pack(index, bits, gradients))
            for index in remainder.changed(indices, gradients):
                total.add("job", index, remainder.pack(index, bits, gradients))
            length = total.grad_norm("job")
            assert main.has_published(weights) or main.has_lacked_memory
        total.add_to(sums, ["job"])
        assert device.has_refused == any(each.has_lacked_memory for each in (main, helper, remainder, total))
        assert torch.equal(torch.stack(followed).flatten().cpu(), torch.cat([part.cpu() for part in main._parts]))
        error = 0.0 if bits is Bits.DENSE else 0.3
        for found, due in (followed, drawn[0]), (sums, drawn[1]):
            assert (torch.stack(found).cpu() - due).norm() <= error * due.norm()
        assert length == pytest.approx(float(drawn[1].norm()), rel=0.05)
        if not device.has_refused:
            assert granted > 10
            break


@pytest.mark.parametrize(
    ("copies", "peaks", "places"),
    [
        (0.3, [5, 20, 23.5], "DDD"),  # LoRA
        (0.3, [5, 20, 23.8, 10], "DDMM"),
        (4, [2, 12, 16, 22, 16], "MDDMM"),  # all weights of a small model
        (8, [4, 16, 16], "MMM"),
    ],
)
def test_the_copies_are_on_the_device_while_the_scripts_peak_leaves_room(monkeypatch, copies, peaks, places):
    """In GB, on a card with 24. The first peak is that before the first step."""
    buckets = BucketLayout([(1000,)], [torch.float32])
    chooser, present, found, unit = Placement(buckets, [DEVICE] * len(buckets)), [], "", 8000 / copies
    for peak in peaks:
        monkeypatch.setattr(engine, "memory_use", lambda device, peak=peak: MemoryUse(peak * unit, 24 * unit))
        present, chooser.has_stepped = chooser.choose(present), True
        found += "M" if set(present) == {CPU} else "D"
    assert found == places
    assert bool(chooser.warning) == places.endswith("M")


def test_a_real_card_tells_its_peak_and_its_capacity():
    held, use = torch.empty(1 << 20, device=DEVICE), engine.memory_use(DEVICE)
    assert held.nbytes <= use.peak <= use.capacity if DEVICE.type == "cuda" else use is None


@pytest.mark.parametrize("devices", [(DEVICE, CPU), (CPU, DEVICE)], ids=["main worker", "helper"])
@pytest.mark.parametrize(("bits", "ahead", "error"), [(32, "never", 1e-4), (5, "always", 0.15)])
def test_the_copies_move_to_the_device_and_back_during_a_run(clock, monkeypatch, devices, bits, ahead, error):
    peaks, moves, move = iter([0, 0, COPIES, COPIES]), [], Mirror._follow_devices
    monkeypatch.setattr(engine, "memory_use", lambda device: MemoryUse(next(peaks, 9.5 * COPIES), 10 * COPIES))
    monkeypatch.setattr(Mirror, "_follow_devices", lambda own: (moves.append(own.devices[0]), move(own)))
    run, distance = twins(clock, RunConfig(ob.AddedMoves(bits=bits), has_invitation=True), devices, 12, ahead)
    assert distance < error
    assert moves == [DEVICE, CPU]
    assert sum("that shared steps need in main memory, because" in text for text in run.notices()) == 1


def test_the_last_moves_allocate_nothing_on_the_device(clock, monkeypatch):
    def hand_in(engine):
        assert engine.mirror.devices[0] == DEVICE
        with device:
            own(engine)

    own, device = LeaderEngine.hand_in, Filling()
    monkeypatch.setattr(LeaderEngine, "hand_in", hand_in)
    twins(clock, RunConfig(ob.AddedMoves(bits=5), has_invitation=True), (DEVICE, CPU))
    assert device.sizes == []


@pytest.mark.parametrize(
    ("event", "shares"), [("stop", True), ("fail", True), ("leave", True), ("none", True), ("leave", False)]
)
def test_a_worker_loses_nothing_if_its_device_is_full_when_it_leaves(clock, monkeypatch, event, shares):
    def leave(guard, *args, **named):
        is_main = guard.driver is not None and not guard.driver.terms.worker
        with full if is_main else nullcontext():
            own(guard, *args, **named)

    def program(rendezvous, paced=lambda model: model):
        torch.manual_seed(0)
        device = CPU if rendezvous is None or rendezvous.worker else DEVICE
        model = paced(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH).requires_grad_(False)))
        model.register_buffer("small", torch.ones(3))
        momentum = 0.9 if shares else 0.0  # whole steps keep it by torch.save, which refuses the fake device
        optimizer = torch.optim.SGD(model.to(device)[0].parameters(), 0.02, momentum, foreach=False)
        with ob.Replica(model, optimizer=optimizer, rendezvous=rendezvous, watchdog=False) as replica:
            if shares:
                replica.share_steps()
            for micro_batches in replica.shard(data, accumulate=4):
                for x in micro_batches:
                    model(x.to(device)).square().mean().backward()
                replica.step()
                if event == "leave" and device == DEVICE and run.starts == 1 and replica.global_step == 4:
                    replica.leave(done=False)
                    raise RuntimeError("the script fails")
            replica.finish()
        return model[0].weight.detach().cpu()

    own, full = ExitGuard.leave, Filling(granted=0)
    monkeypatch.setattr(ExitGuard, "leave", leave)
    monkeypatch.setattr("offbeat.runtime.worker.frozen.SAMPLE", 16)
    monkeypatch.setattr("offbeat.model.vitals.WHOLE", 16)
    run, data = Restarts(clock, ob.AddedMoves(bits=32), guests=int(shares), every=1000.0), torch.randn(24, 2, WIDTH)
    if event in ("stop", "fail"):
        run.events[10] = getattr(run, event)
    torch.testing.assert_close(run.train(program), program(None))
    assert full.has_refused
    assert run.starts == (1 if event == "none" else 2)
    assert not run.setbacks.all


@pytest.mark.parametrize(
    "error", [torch.OutOfMemoryError("the script fails"), RuntimeError(f"the script fails: {MPS}")]
)
def test_a_script_that_the_copies_leave_no_room_goes_on_after_one_restart(clock, error):
    def program(rendezvous, paced=lambda model: model):
        torch.manual_seed(0)
        is_main = rendezvous is not None and not rendezvous.worker
        model = paced(nn.Linear(WIDTH, WIDTH).to(DEVICE if is_main else CPU))
        optimizer = torch.optim.SGD(model.parameters(), 0.02, 0.9, foreach=False)
        stream = own_stream(DEVICE) if is_main else nullcontext()
        with stream, ob.Replica(model, optimizer=optimizer, rendezvous=rendezvous, watchdog=False) as replica:
            replica.share_steps()
            for micro_batches in replica.shard(data, accumulate=4):
                for x in micro_batches:
                    if is_main and replica.global_step >= 3 and replica._manager.sharing.uses_device_memory:
                        raise error
                    model(x.to(model.weight.device)).square().mean().backward()
                replica.step()
            replica.finish()
        return model.weight.detach().cpu()

    run, data = Restarts(clock, ob.AddedMoves(bits=32)), torch.randn(40, 2, WIDTH)
    torch.testing.assert_close(run.train(program), program(None))
    assert run.starts == 2
    assert run.computed[1] > 15
    assert run.said("When it is restarted or resumed, it keeps those in main memory")
    assert run.said("because its last process has run out of memory")
    assert not (run.folder / "workers/0/full-device").exists()
