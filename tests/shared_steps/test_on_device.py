"""Shared steps on a device, whose scripts have streams of their own. `make test-gpu` runs these on a real card."""

import threading
from contextlib import nullcontext
from typing import NamedTuple

import pytest
import torch
from torch import Tensor, nn

import offbeat as ob
from offbeat.core.tiles import Bits
from offbeat.kernels.vector import dense
from offbeat.runtime.protocol.config import RunConfig
from offbeat.shared_steps import buckets
from offbeat.shared_steps.buckets import BucketLayout
from offbeat.shared_steps.messages import BucketPiece, Mirror
from offbeat.shared_steps.pieces import PackerPair
from offbeat.shared_steps.script.arrivals import WeightArrivals
from offbeat.shared_steps.worker.helping import HelperEngine
from tests.support import fake_device
from tests.support.engines import BUCKETS, SIZE, engine_of, job_at
from tests.support.virtual_runs import compute

CPU, DEVICE = torch.device("cpu"), fake_device.chosen()
pytestmark = pytest.mark.skipif(DEVICE.type == "meta", reason=fake_device.WHY_NOT)
WIDTH, LAYERS, ACCUMULATE, EPOCHS = 16, 3, 4, 2


@pytest.fixture(autouse=True)
def no_races(monkeypatch):
    monkeypatch.setattr(buckets, "SMALLEST", WIDTH * WIDTH)
    monkeypatch.setattr(fake_device, "races", races := [])
    with torch.autograd.set_multithreading_enabled(False):  # the virtual clock has only this thread
        yield
    assert set(races) == set()


def own_stream(device):
    if device.type == "cuda":
        return torch.cuda.stream(torch.cuda.Stream(device))
    return fake_device.stream() if device.type == fake_device.NAME else nullcontext()


def lag_behind(t):
    """Keep a real card busy for a millisecond, so that a missing fence would show."""
    if t.is_cuda:
        torch.cuda._sleep(2_000_000)


class Trained(NamedTuple):
    first: Tensor
    last: Tensor
    micro_batches: int

    def distance(self, twin):
        return float((self.last - twin.last).norm() / (twin.last - twin.first).norm())


def vector(model):
    return torch.cat([p.detach().flatten().cpu() for p in model.parameters()])


def script(device, place, steps):
    generator, count = torch.Generator().manual_seed(0), 0
    data = torch.randn(steps * ACCUMULATE // EPOCHS, 8, WIDTH, generator=generator)
    with own_stream(device):
        model = nn.ParameterList(torch.randn(WIDTH, WIDTH, generator=generator) / 4 for _ in range(LAYERS)).to(device)
        first, optimizer = vector(model), torch.optim.SGD(model.parameters(), 0.02, 0.9, foreach=False)
        with ob.Replica(model, optimizer=optimizer, rendezvous=place, watchdog=False) as replica:
            replica.share_steps()
            for micro_batches in (
                step for _ in replica.epochs(EPOCHS) for step in replica.shard(data, accumulate=ACCUMULATE)
            ):
                for x in micro_batches:
                    x, count = x.to(device), count + 1
                    for weight in model:
                        x = (x @ weight).tanh()
                        x.register_hook(lag_behind)
                    compute(replica, 0.25)
                    (x.square().mean() / ACCUMULATE).backward()
                if replica.main:
                    compute(replica, 0.25)
                replica.step()
            replica.finish()
        return Trained(first, vector(model), count)


def twins(clock, config, devices, steps=6, ahead="never"):
    """The run of two PCs with these ``devices``, and its distance from the script alone."""
    run = clock.serve(config)
    places = [run.rendezvous(k, "guest" * k, share_steps="always", ahead=ahead) for k in range(2)]
    main, guest = clock.map(lambda k: script(devices[k], places[k], steps), range(2))
    assert torch.equal(main.last, guest.last)
    assert main.micro_batches < 0.8 * steps * ACCUMULATE
    return run, main.distance(script(devices[0], None, steps))


# A worker that times a micro-batch waits for all streams, and would hide the races of another in the same process.
PLACES = pytest.mark.parametrize("devices", [(DEVICE, CPU), (CPU, DEVICE)], ids=["main worker", "helper"])


@pytest.mark.gpu("exact steps")
@PLACES
def test_an_exact_run_has_the_lone_weights(clock, devices):
    assert twins(clock, RunConfig(ob.Automatic(), has_invitation=True, is_exact=True), devices, ahead=None)[1] < 1e-4


@pytest.mark.gpu("codings")
@PLACES
def test_a_run_with_4_bits_is_close_to_the_lone_one(clock, devices):
    assert 1e-4 < twins(clock, RunConfig(ob.AddedMoves(bits=5), has_invitation=True), devices)[1] < 0.2


@pytest.mark.gpu("working ahead")
@pytest.mark.parametrize("bits", [32, 5])
@PLACES
def test_a_run_that_works_ahead_is_close_to_the_lone_one(clock, devices, bits):
    config = RunConfig(ob.AddedMoves(bits=bits), has_invitation=True)
    run, distance = twins(clock, config, devices, steps=20, ahead="always")
    assert run.trace().column("early").nan_to_num().sum() > 1
    assert distance < 0.1


@pytest.mark.gpu("codings")
@pytest.mark.parametrize("bits", Bits, ids=str)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_a_device_and_a_cpu_have_the_same_bits_after_each_others_moves(bits, dtype):
    shapes = [(16, 70), (70, 16), (33,), (16, 70), (3, 5)]
    packer, generator = (
        PackerPair.of(BucketLayout(shapes, [dtype] * len(shapes))).weight_deltas,
        torch.Generator().manual_seed(0),
    )
    start, count = torch.randn(packer.buckets.size, generator=generator), len(packer.buckets)
    mirrors = [Mirror(packer, start, [device] * count) for device in (DEVICE, CPU)]
    for main, helper in mirrors, mirrors[::-1]:
        weights = [torch.randn(shape, generator=generator).to(dtype).to(main.devices[0]) for shape in shapes]
        for index in range(count):
            helper.follow(index, BucketPiece(bits, main.publish(index, bits, weights).data))
        assert main.has_published(weights)
        assert torch.equal(dense(main.vector()), dense(helper.vector()))
        assert not torch.equal(dense(main.vector()), start)


def slow_kernel():
    """Launch one. Returns a function that tells whether it has ended."""
    if DEVICE.type == "cuda":
        torch.cuda._sleep(2_000_000_000)  # cycles
    else:
        fake_device.busy(lambda: None)
    module = getattr(torch, DEVICE.type)
    (event := module.Event()).record(module.current_stream(DEVICE))
    return event.query


@pytest.mark.gpu("pieces leave during the backward pass")
@pytest.mark.skipif(DEVICE == CPU, reason="a CPU has no queue")
def test_a_piece_waits_for_its_gradient_and_not_for_the_kernels_after_that():
    with engine_of(HelperEngine, DEVICE) as engine:
        engine.begin(job_at(0), gradients := [torch.ones(SIZE, device=DEVICE) for _ in range(BUCKETS)])
        engine.send_early(0, gradients)  # CUDA loads a kernel at its first launch, which may wait for all streams
        engine._coder.drain()
        engine.begin(job_at(0), gradients)
        engine._coder.drain()
        engine._coder.later((is_launched := threading.Event()).wait)
        has_gradient = slow_kernel()
        engine.send_early(1, gradients)
        has_ended_backward = slow_kernel()
        engine.now = lambda: (has_gradient(), has_ended_backward())
        is_launched.set()
        engine._coder.drain()
        assert engine._host.send.call_count == 2
        assert engine.first_sent == (True, False)


def test_a_wait_for_weights_counts_only_once_the_device_is_idle():
    model, seconds = nn.Linear(1, 1, bias=False), []
    arrivals = WeightArrivals(model, [model.weight], [0], lambda: sum(seconds))
    arrivals.begin(
        lambda: None, lambda _: seconds.append(3.0), lambda _: seconds.append(2.0) or True, may_overlap=False
    )
    assert (sum(seconds), arrivals.waited) == (5.0, 2.0)
