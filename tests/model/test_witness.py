"""A witness sees what versions do not, and says when it cannot be sure."""

import pytest
import torch

from offbeat.model import vitals
from offbeat.model.vitals import Witness

pytestmark = [pytest.mark.quick, pytest.mark.portable]


def parameters():
    matrix = torch.nn.Parameter(torch.randn(30, 40).T)
    return [matrix, torch.nn.Parameter(torch.randn(7).bfloat16()), torch.nn.Parameter(torch.randn(()))]


@pytest.mark.parametrize("k", range(3))
def test_one_number_of_a_small_model_is_seen_even_through_data(k):
    watching = Witness(tensors := parameters())
    watching.look()
    assert watching.vouches()
    old = tensors[k].detach().clone()
    tensors[k].data[(-1,) * old.dim()] += 1
    assert (watching.is_written, watching.vouches()) == (False, False)
    with torch.no_grad():
        tensors[k].copy_(old)
    assert (watching.is_written, watching.vouches()) == (True, True)


@pytest.mark.parametrize("is_dense", [True, False])
def test_a_sample_counts_only_if_it_has_seen_the_last_step(monkeypatch, is_dense):
    monkeypatch.setattr(vitals, "WHOLE", 0)
    monkeypatch.setattr(vitals, "SAMPLE", 20)
    watching = Witness([p := torch.zeros(1000)])
    watching.look()
    assert not watching.vouches()
    p[1 : None if is_dense else 2] += 1
    watching.look()
    assert watching.vouches() == is_dense
    watching.look(has_stepped=False)
    assert watching.vouches() == is_dense
    p.data = torch.zeros(1000)
    assert not watching.vouches()


@pytest.mark.parametrize("size", [0, 1, 15, 16, 17, 1000, 300_007])
def test_a_sample_of_neighbours_reaches_both_halves_of_a_tensor_of_any_size(monkeypatch, size):
    monkeypatch.setattr(vitals, "WHOLE", 0)
    watching = Witness([torch.zeros(100_000), p := torch.zeros(size)])
    for half in p.tensor_split(2):
        watching.look()
        half.data += 1
        assert watching.sees_change() == bool(len(half))


@pytest.mark.parametrize("written", [1, 100])
def test_a_sample_does_not_vouch_for_a_tensor_that_alone_was_written(monkeypatch, written):
    monkeypatch.setattr(vitals, "WHOLE", 0)
    watching = Witness(tensors := [torch.zeros(5) for _ in range(100)])
    for _ in range(2):
        torch._foreach_add_(tensors, 1)
        watching.look()
    torch._foreach_add_(tensors[-written - 1 :][:written], 0)
    assert watching.vouches() == (written == 100)
