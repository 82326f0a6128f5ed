"""The tuned DDP of the benchmarks: its codec, its hook for DDP, and its division of a step."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch

from benchmarks.support.divided import balanced
from benchmarks.support.four_bits import GROUP, LARGEST, decode, encode
from benchmarks.support.median_job import WORKLOADS
from tests import ROOT


def numbers(groups: int = 50) -> torch.Tensor:
    """Groups whose magnitudes span twelve orders."""
    return (
        torch.randn(groups, GROUP, generator=torch.Generator().manual_seed(0)) * torch.logspace(-9, 3, groups)[:, None]
    )


def test_a_number_takes_four_bits_and_is_off_by_at_most_half_a_step() -> None:
    x = numbers()
    data = encode(x.clone())
    assert (data.dtype, 8 * data.numel() / x.numel()) == (torch.uint8, 4.125)
    assert ((decode(data) - x).abs() <= 0.505 * x.abs().amax(1, keepdim=True) / LARGEST).all()
    assert torch.equal(decode(data, 0.25), decode(data) / 4)


def test_what_is_not_sent_stays_owed() -> None:
    owed = numbers()
    sent = decode(encode(owed))
    torch.testing.assert_close(sent + owed, numbers(), rtol=1e-5, atol=0)


def test_a_number_far_below_its_step_is_sent_in_the_long_run() -> None:
    gradient, owed, total = torch.full((1, GROUP), 0.01), torch.zeros(1, GROUP), torch.zeros(1, GROUP)
    gradient[0, 0] = 1.0
    assert not decode(encode(gradient.clone()))[0, 1:].any()
    for _ in range(200):
        total += decode(encode(owed.add_(gradient)))
    torch.testing.assert_close(total, 200 * gradient, rtol=0, atol=0.51 / LARGEST)


def test_zeros_stay_zeros() -> None:
    owed = torch.zeros(2, GROUP)
    assert not decode(encode(owed)).any()
    assert not owed.any()


RANK = """
import sys, torch
from torch import distributed, nn
from benchmarks.support.four_bits import FourBits, four_bit_hook

rank, size, folder = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
distributed.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=size)

class Linear(nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(n) for n in (700, 5, 1295))

    def forward(self, slope):
        return sum(weight @ part for weight, part in zip(self.weights, slope.split([700, 5, 1295])))

model = Linear()
wrapped = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.002)
wrapped.register_comm_hook(FourBits(), four_bit_hook)
slopes, means = torch.randn(30, 2000, generator=torch.Generator().manual_seed(rank)), []
for slope in slopes:
    wrapped(slope).backward()
    means.append(torch.cat([weight.grad for weight in model.weights]))
    model.zero_grad()
torch.save((slopes, torch.stack(means)), f"{folder}/{rank}.pt")
del wrapped
distributed.barrier()
distributed.destroy_process_group()
"""


@pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks run only on Linux")
def test_all_ranks_get_the_same_mean_and_its_errors_do_not_add_up(tmp_path: Path) -> None:
    ranks = [subprocess.Popen([sys.executable, "-c", RANK, str(k), "3", str(tmp_path)], cwd=ROOT) for k in range(3)]
    try:
        assert [rank.wait(120) for rank in ranks] == [0, 0, 0]
    finally:
        for rank in ranks:
            rank.kill()
    slopes, means = zip(*(torch.load(tmp_path / f"{k}.pt") for k in range(3)), strict=True)
    assert all(torch.equal(means[0], mean) for mean in means[1:])
    errors = means[0] - torch.stack(slopes).mean(0)
    assert 0.02 < errors[0].std() < 0.12
    # Without feedback the sum's error would grow with the root of the steps, and by that of 2 if the first step's were lost.
    assert errors.sum(0).std() < 1.15 * errors[0].std()


def test_a_long_micro_batch_is_balanced_by_several_short_ones() -> None:
    assert sorted(balanced([[seconds] * 2 for seconds in (2.0, 6.0, 3.0, 1.0)])) == [[1], [3, 0, 2]]


def test_a_slow_machine_gets_what_it_can_finish_and_at_least_one_micro_batch() -> None:
    assert balanced([[seconds, 2.5 * seconds] for seconds in (4.0, 3.0, 2.0, 1.2)]) == [[3, 2, 0], [1]]
    assert balanced([[seconds, 100 * seconds] for seconds in (4.0, 1.0, 2.0)]) == [[2, 0], [1]]
    with pytest.raises(ValueError, match="1 micro-batches are too few for 2 machines"):
        balanced([[1.0, 1.0]])


@pytest.mark.parametrize("speeds", [(1.0, 1.0), (1.0, 0.4), (1.0,) * 4])
@pytest.mark.parametrize("name", ["alpaca", "plain"])
def test_each_text_of_a_step_is_at_exactly_one_pc(name: str, speeds: tuple[float, ...]) -> None:
    workload = WORKLOADS[name]
    texts = workload.examples(1, 0)
    for divide in workload.by_count, workload.by_length:
        shares = [divide(texts, speeds, rank) for rank in range(len(speeds))]
        assert all(shares)
        assert sorted(id(text) for share in shares for part in share for text in part) == sorted(map(id, texts))


def test_a_step_is_divided_by_its_padded_lengths() -> None:
    texts = [{"input_ids": [1] * length} for length in (900, 10, 300, 300, 300, 290, 280, 300)]
    shares = [WORKLOADS["alpaca"].by_length(texts, (1.0, 1.0), rank) for rank in (0, 1)]
    assert sorted(shares, key=len)[0] == [texts[:2]]
