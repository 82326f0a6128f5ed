"""Frozen weights may be float16 at one worker and bfloat16 at another, if they are roundings of the same numbers."""

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.worker.frozen import FrozenState
from offbeat.storage.migrations import unnumbered
from offbeat.tensors.model_state import ModelState, shaped
from offbeat.tensors.tensor_bytes import are_alike, as_bytes, digest, likeness

pytestmark = pytest.mark.quick
HALVES = [torch.float16, torch.bfloat16]


def weights(scale=0.02, seed=0):
    return scale * torch.randn(512, 256, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("stored", [torch.float32, *HALVES], ids=str)
@pytest.mark.parametrize("scale", [1e-8, 1e-5, 0.02, 1000.0])
def test_the_two_roundings_of_a_checkpoint_are_alike(stored, scale):
    for row in [weights(scale).to(stored), *weights(scale).to(stored).view(-1, 32)[:500]]:
        assert are_alike(likeness(row.half()), likeness(row.bfloat16()))


def with_row(w):
    return w.index_copy(0, torch.tensor([300]), weights(seed=1)[:1])


@pytest.mark.parametrize(
    "change",
    [lambda w: w + weights(2e-5, seed=1), lambda w: 1.02 * w, with_row, lambda w: w.t().contiguous()],
    ids=["tuned by a thousandth", "scaled", "one row", "transposed"],
)
def test_other_weights_are_not(change):
    assert not are_alike(likeness(change(weights()).half()), likeness(weights().bfloat16()))


def net(dtype, seed=0):
    model = nn.ModuleDict({"base": nn.Linear(256, 512, bias=False).requires_grad_(False), "head": nn.Linear(2, 2)})
    model.base.weight.data = weights(seed=seed).to(dtype)
    model.register_buffer("scale", torch.full((3,), 0.3, dtype=dtype))
    return model


@pytest.mark.parametrize(
    ("method", "is_resumed"),
    [(ob.methods.ASGD(lr=0.1), False), (ob.methods.ASGD(lr=0.1), True), (ob.methods.LocalSGD(period=2), True)],
    ids=["server", "resumed server", "resumed peers"],
)
def test_a_worker_keeps_its_own_rounding_and_one_with_another_base_is_refused(clock, method, is_resumed):
    config = RunConfig(method, has_invitation=True)
    run = clock.serve(config)

    def join(worker, model):
        return ob.Replica(model, rendezvous=run.rendezvous(worker, "guest" * worker))

    main = join(0, net(torch.bfloat16))
    for _ in main.steps(4):
        main.model.head(torch.ones(2)).sum().backward()
        main.step()
    if is_resumed:
        main.leave(done=False)
        run.stop()
        run = clock.serve(config, resume=True)
    with pytest.raises(ValueError, match=r"base.weight \[512, 256\] of float16 differs .* by more than rounding"):
        join(1, net(torch.float16, seed=1))
    join(1, model := net(torch.float16))
    assert torch.equal(model.base.weight, weights().half())
    assert {entry.dtype for entry in run.state.model_state.entries} == {"torch.bfloat16"}


def test_a_run_of_an_earlier_release_learns_the_likenesses_from_its_main_worker():
    main, guest = (FrozenState(net(dtype)).account() for dtype in reversed(HALVES))
    content = ModelState(main).state_dict()
    del content["likenesses"]
    state = ModelState.from_state_dict(unnumbered.model_state(content, digest))
    with pytest.raises(ValueError, match="cannot be compared with the run's, of bfloat16"):
        state.compare(guest)
    assert state.compare(main) == state.compare(guest) == []


def test_each_worker_gets_the_combined_buffers_in_its_own_dtype():
    main, guest = (FrozenState(net(dtype)).account() for dtype in reversed(HALVES))
    state, k = ModelState(main), [entry.buffer for entry in main.entries].index(True)
    for worker, (account, value, mean) in enumerate([(main, 1.0, 1.0), (guest, 2.0, 1.5), (main, 3.0, 2.5)]):
        sent = {k: as_bytes(torch.full((3,), value, dtype=HALVES[account is main]))}
        combined = state.combine_buffers(worker % 2, "average", sent, state.converted(account))
        assert shaped(combined[k], account.entries[k]).tolist() == [mean] * 3
