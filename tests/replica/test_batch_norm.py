"""Running statistics of batch normalisation, recomputed for the parameters that a run would ship."""

from __future__ import annotations

import copy
import pickle

import pytest
import torch
from torch import Tensor, nn
from torch.optim.swa_utils import update_bn

from offbeat.replica.batch_norm import BYTES, MINIBATCHES, BatchNormStatistics
from tests.support.bowl import TOLERANCE
from tests.support.runs import make_logger


class Net(nn.Module):
    """Has a batch norm, and modules that must not change: dropout, a counter and a frozen batch norm."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.norm, self.second = nn.Linear(3, 8), nn.BatchNorm1d(8), nn.Linear(8, 8)
        self.frozen, self.drop = nn.BatchNorm1d(8), nn.Dropout(0.5)
        self.register_buffer("calls", torch.zeros((), dtype=torch.int64))

    def forward(self, x: Tensor, scale: float = 1.0) -> Tensor:
        self.calls += 1
        return self.drop(self.frozen(self.second(self.norm(self.first(scale * x)))))


def net() -> Net:
    torch.manual_seed(3)
    model = Net().double()
    model.train()
    model.frozen.eval()
    return model


def batches(count: int, size: int = 16) -> list[Tensor]:
    return [torch.randn(size, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(k)) for k in range(count)]


def change_parameters(model: nn.Module) -> None:
    with torch.no_grad():
        for p in model.parameters():
            p.mul_(1.7).add_(0.3)


def test_recomputed_statistics_are_those_of_a_new_pass() -> None:
    """`update_bn` gives the same statistics. Nothing else changes, and no random number is drawn."""
    model, messages = net(), list[str]()
    statistics = BatchNormStatistics(model, make_logger(messages))
    for x in batches(5):
        model(x, scale=2.0)
    change_parameters(model)
    reference, random_state = copy.deepcopy(model), torch.get_rng_state()
    frozen, batches_tracked = reference.frozen.running_mean.clone(), int(model.norm.num_batches_tracked)
    statistics.recompute()
    assert torch.equal(torch.get_rng_state(), random_state)
    update_bn([2.0 * x for x in batches(5)], reference)
    for ours, theirs in (
        (model.norm.running_mean, reference.norm.running_mean),
        (model.norm.running_var, reference.norm.running_var),
    ):
        torch.testing.assert_close(ours, theirs, rtol=TOLERANCE, atol=TOLERANCE)
    assert torch.equal(model.frozen.running_mean, frozen)
    assert int(model.norm.num_batches_tracked) == batches_tracked
    assert int(model.calls) == 5
    assert model.norm.momentum == 0.1
    assert not messages


@pytest.mark.parametrize("mode", ["eval", "no_grad"])
def test_only_calls_in_training_are_recorded(mode: str) -> None:
    model = net()
    statistics = BatchNormStatistics(model, make_logger())
    if mode == "eval":
        model.eval()
    with torch.set_grad_enabled(mode == "eval"):
        model(batches(1)[0])
    before = model.norm.running_mean.clone()
    statistics.recompute()
    assert not statistics.calls
    assert torch.equal(model.norm.running_mean, before)


def test_the_recorded_minibatches_are_bounded() -> None:
    model = net()
    statistics = BatchNormStatistics(model, make_logger())
    for x in batches(MINIBATCHES + 7):
        model(x)
    assert [torch.equal(c.args[0], x) for c, x in zip(statistics.calls, batches(MINIBATCHES + 7)[7:], strict=True)] == [
        True
    ] * MINIBATCHES
    large = torch.empty(1, dtype=torch.float64).expand(BYTES // 8 + 1)  # reports a large size without using memory
    for _ in range(2):
        statistics.record((large,), {})
    assert len(statistics.calls) == 1
    statistics.close()
    model(batches(1)[0])
    assert not statistics.calls


def test_statistics_stay_if_the_model_cannot_be_called_again() -> None:
    """The log has one warning."""
    model, messages = net(), list[str]()
    statistics = BatchNormStatistics(model, make_logger(messages))
    model(batches(1)[0])
    before = {name: buffer.clone() for name, buffer in model.named_buffers()}
    model.drop = nn.Linear(5, 1)
    for _ in range(2):
        statistics.recompute()
    assert len(messages) == 1
    assert "remain those of this worker" in messages[0]
    assert all(torch.equal(buffer, before[name]) for name, buffer in model.named_buffers())


def test_calls_of_copies_of_the_model_are_not_recorded() -> None:
    """A pickle of the model can also be loaded without offbeat."""
    model = net()
    statistics = BatchNormStatistics(model, make_logger())
    model(batches(1)[0])
    for other in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        other(batches(1)[0])
    assert len(statistics.calls) == 1
    plain = nn.Sequential(nn.BatchNorm1d(2))
    kept = BatchNormStatistics(plain, make_logger())
    assert kept.hook is not None
    assert b"offbeat" not in pickle.dumps(plain)
