"""Workers whose trained weights have different dtypes, as TRL's QLoRA has on a new and on an old card."""

from contextlib import nullcontext

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from tests.shared_steps.test_overlap import REAL_DEVICE, Net, Pair
from tests.support.restarts import Restarts
from tests.support.virtual_runs import compute
from tests.system.disaster.schedule import small_blocks

NEW, OLD = torch.bfloat16, torch.float32
DATA = torch.randn(96, 4, 40, generator=torch.Generator().manual_seed(0))
both_ways = pytest.mark.parametrize(("first", "second"), [(NEW, OLD), (OLD, NEW)], ids=["new, old", "old, new"])


def initial(dtype):
    torch.manual_seed(0)
    return nn.Linear(40, 20).to(NEW).to(dtype)


def train(rendezvous, dtype, paced=None, seconds=1.0):
    """An old card scales its loss. Returns the weights."""
    model = initial(dtype)
    replica = ob.Replica(model, optimizer=torch.optim.AdamW(model.parameters(), 0.004), rendezvous=rendezvous)
    scaler = torch.amp.GradScaler("cpu", enabled=dtype is OLD)
    replica.share_steps(scaler)
    if paced is not None:
        paced(model)
    for micro_batches in replica.shard(DATA, accumulate=4):
        for x in micro_batches:
            compute(replica, seconds * (paced is None))
            scaler.scale(model(x.to(dtype)).float().square().mean()).backward()
        scaler.step(replica)
        scaler.update()
    replica.finish()
    return model.weight.detach()


def distance(found, due):
    """Relative to the way that the weights have come."""
    return float((found.float() - due).norm() / (due - initial(OLD).weight.detach()).norm())


def pair(clock, first, second, method, wish, port=1, seconds=(1.0, 1.0)):
    run = clock.serve(RunConfig(method, has_launcher=True, workers=2), f"run {port}", port=port)
    places = [run.rendezvous(worker, "guest" * worker, share_steps=wish, ahead="never") for worker in range(2)]
    main, guest = clock.map(
        lambda worker: train(places[worker], (first, second)[worker], None, seconds[worker]), range(2)
    )
    run.join()
    assert (main.dtype, guest.dtype) == (first, second)
    torch.testing.assert_close(guest.float(), main.float(), atol=0, rtol=2**-7)  # the last bit of bfloat16
    torch.testing.assert_close(torch.load(run.folder / "model.pt")["weight"], main, atol=0, rtol=0)
    return run, main


@both_ways
@pytest.mark.parametrize(("bits", "in_blocks", "error"), [(32, False, 0.02), (32, True, 0.02), (5, True, 0.06)])
def test_such_a_guest_helps_and_ends_with_the_runs_weights(clock, first, second, bits, in_blocks, error):
    with small_blocks(128) if in_blocks else nullcontext():
        run, main = pair(clock, first, second, ob.AddedMoves(bits=bits), "always")
    assert distance(main, train(None, first)) < error
    assert run.state.records.helped[1] > 0.4 * 24
    assert [notice.text for notice in run.trace().notices if notice.what != "choice"] == []


@both_ways
@pytest.mark.parametrize("in_blocks", [False, True])
def test_such_a_guest_takes_whole_steps(clock, first, second, in_blocks):
    """At equal speeds, the sizes of messages would decide who gets which minibatch, and the two runs would differ by that."""
    with small_blocks(128) if in_blocks else nullcontext():
        run, main = pair(clock, first, second, ob.Automatic(), "never", seconds=(1.0, 1.137))
        _, alike = pair(clock, OLD, OLD, ob.Automatic(), "never", port=2, seconds=(1.0, 1.137))
    assert run.state.records.steps[1] > 8
    assert distance(main, alike) < 0.05


@both_ways
@pytest.mark.parametrize("event", ["kill", "cut_power"])
def test_a_main_worker_with_the_other_dtype_goes_on_with_the_optimizer_and_says_so(clock, first, second, event):
    def program(rendezvous, paced):
        return train(rendezvous, first if rendezvous.worker or run.starts == 1 else second, paced)

    run = Restarts(clock)
    run.events[29] = getattr(run, event)
    assert distance(run.train(program), train(None, first)) < 0.05
    assert not run.said("without a checkpoint")
    assert run.said(f"it trains in {second} a run that has begun in {first}")
    assert run.computed[1] > 40


@pytest.mark.gpu("bfloat16 beside float32")
@both_ways
def test_pieces_are_converted_on_the_device(serve, monkeypatch, first, second):
    workers = Pair(serve, monkeypatch)
    assert workers.distance(Net, [REAL_DEVICE] * 2, dtypes=(first, second)) < 0.02


@pytest.mark.parametrize(("method", "dtype"), [(ob.Automatic(), torch.float16), (ob.ASGD(), OLD)])
def test_other_differences_are_refused(clock, method, dtype):
    def join(worker):
        model = initial(dtype if worker else NEW)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        return ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(worker))

    run = clock.serve(RunConfig(method))
    with join(0), pytest.raises(ValueError, match="trained ones may be float32 on one and bfloat16 on another"):
        join(1)


@pytest.mark.parametrize(
    ("guests", "is_exact", "due"),
    [(NEW, False, NEW), (torch.float16, False, torch.float16), (torch.float16, True, NEW)],
    ids=["equal", "unlike", "exact"],
)
def test_data_keep_their_dtype_unless_the_two_models_differ_in_it(clock, guests, is_exact, due):
    run = clock.serve(RunConfig(ob.Automatic(), has_launcher=True, workers=2, is_exact=is_exact))
    seen = set()

    def script(worker):
        torch.manual_seed(0)
        model = nn.Linear(40, 2)
        model.base = nn.Parameter(torch.ones(1, dtype=(NEW, guests)[worker]), requires_grad=False)
        place = run.rendezvous(worker, "guest" * worker, share_steps="always")
        with ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.01), rendezvous=place) as replica:
            replica.share_steps()
            for step in replica.shard([(x.to(NEW), x.half()) for x in DATA[:24]], accumulate=4):
                for x, target in step:
                    seen.add((worker, x.dtype, target.dtype))
                    compute(replica, 1.0)
                    model(x.float()).square().mean().backward()
                replica.step()

    clock.map(script, range(2))
    assert seen == {(0, NEW, torch.float16), (1, due, torch.float16)}
