"""What the ranks of a script for DDP see, and that none of them hangs."""

import re
from pathlib import Path

import pytest
import torch
from torch.testing import assert_close

from offbeat.methods import all_methods
from offbeat.trace import Trace
from tests.support.cases import matrix_except
from tests.support.runs import load_model

from .jobs import TRAIN, await_end_of_host, run_job, trained

NEED_OTHER_OPTIMIZER = {"async-adam", "downpour", "gap-aware-adam", "nag-asgd"}
"""The methods that cannot take the script's SGD."""


def assert_one_model(seen, tolerance=0):
    """All ranks have evaluated the same model, which has learned."""
    for other in seen[1:]:
        assert_close(other["evaluated"], seen[0]["evaluated"], rtol=0, atol=tolerance)
    assert seen[0]["losses"][-1] < 0.9, seen[0]["losses"]


@pytest.mark.parametrize(
    "method",
    matrix_except(
        sorted({cls.name for cls in all_methods()} - NEED_OTHER_OPTIMIZER), "dana-ga", "slowmo", "pull-gossip"
    ),
)
def test_each_method_trains_and_all_ranks_evaluate_the_runs_model(processes, method):
    ended = trained(processes, method, "slow", "norm" if method != "all-reduce" else "")  # DDP's ranks have their own
    merges_by_clock = method in ("decoupled-diloco", "sparse-loco", "streaming-diloco")  # so between two downloads too
    assert_one_model(ended.seen, 0.2 if merges_by_clock else 0)
    assert "in every step" not in ended.output
    assert ended.output.count("learning rate\n") == (method != "all-reduce")
    assert Trace.read(processes.folder / "runs/ddp/trace.jsonl").gradients >= 2 * 39
    assert (processes.folder / "runs/ddp/summary.json").exists()


@pytest.mark.parametrize(
    ("method", "habit"),
    matrix_except(
        [
            (method, habit)
            for method in ("dana-zero", "slowmo", "pull-gossip", "added-moves")
            for habit in ("adam", "bfloat16")
        ],
        ("dana-zero", "adam"),
        ("slowmo", "bfloat16"),
    ),
)
def test_rank_0_alone_can_evaluate_and_gets_all_steps_of_a_slower_rank(processes, method, habit):
    ended = trained(processes, method, "only-rank-0", "slow", habit)
    result = load_model(processes.folder / "runs/ddp").float()
    is_final = habit == "adam" and method in ("dana-zero", "slowmo")  # the others exchange once more as they leave
    tolerance = 1e-6 if is_final else 0.03
    if method != "added-moves":  # its host adds the ranks' last rounds, of which the script has the mean
        assert_close(ended.seen[0]["evaluated"][-1], result, rtol=tolerance, atol=tolerance)
    assert_close(ended.seen[1]["last"], ended.seen[0]["last"])
    assert ended.seen[0]["losses"][-1] < 0.9


@pytest.mark.parametrize("method", matrix_except(["local-sgd", "push-gossip"], "local-sgd"))
def test_an_evaluation_of_peers_is_their_mean_and_changes_no_training(processes, method):
    trained(processes, method, "adam")
    evaluated = load_model(processes.folder / "runs/ddp")
    ended = trained(processes, method, "adam", "only-rank-0")
    assert_close(ended.seen[0]["evaluated"][-1], load_model(processes.folder / "runs/ddp-2"))
    if method == "local-sgd":  # gossip is not repeatable
        assert_close(load_model(processes.folder / "runs/ddp-2"), evaluated, rtol=0, atol=0)


STUCK = [
    *((method, "skip") for method in ("slowmo", "sgp", "backup-workers", "dana-zero", "ssp")),
    *((method, "skip sum-each-step") for method in ("slowmo", "pull-gossip")),
    *((method, "uneven") for method in ("local-sgd", "gem")),
    *((method, "slow") for method in ("local-sgd(seconds=0.05)", "backup-workers(backups=1)")),
    ("local-sgd(seconds=0.05)", "sum-each-step"),
    ("slowmo", "scaler clip"),
    ("dana-ga", "scaler clip"),
    ("slowmo", "wrap-again norm"),
    ("gem", "wrap-again norm"),
]


@pytest.mark.parametrize(("method", "habits"), matrix_except(STUCK, STUCK[0], STUCK[7], STUCK[9], STUCK[12]))
def test_no_collective_deadlocks_with_a_round(processes, method, habits):
    assert_one_model(trained(processes, method, *habits.split(), ranks=3).seen)


def test_a_collective_in_every_step_is_named_once_with_its_line(processes):
    [line] = re.findall(
        r"calls torch.distributed.all_reduce in every step, at .*train.py:(\d+)\. ",
        trained(processes, "gem", "sum-each-step").output,
    )
    assert "dist.all_reduce(" in Path(TRAIN).read_text().splitlines()[int(line) - 1]


def test_batch_norm_is_not_computed_again_by_a_forward_pass_that_needs_the_other_ranks(processes):
    ended = trained(processes, "dana-zero", "norm", "sum-in-forward", "only-rank-0")
    assert ended.seen[0]["losses"][-1] < 0.9


GAN = """
import torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
nets = [DistributedDataParallel(torch.nn.Linear(2, size)) for size in (2, 1)]
(maker, judge), (makes, judges) = nets, [torch.optim.SGD(net.parameters(), 0.05) for net in nets]
for step in range(20):
    with torch.no_grad():
        fake = maker(torch.randn(8, 2))
    judges.zero_grad()
    (judge(torch.cat([fake, 3 + torch.randn(8, 2)])) * torch.tensor([[1.0]] * 8 + [[-1.0]] * 8)).sigmoid().mean().backward()
    judges.step()
    dist.barrier()
    makes.zero_grad()
    (-judge(maker(torch.randn(8, 2)))).sigmoid().mean().backward()
    makes.step()
torch.save([net.state_dict() for net in nets], f"rank-{dist.get_rank()}.pt")
"""


def test_two_models_with_optimizers_that_take_turns_are_one_run(processes):
    (script := processes.folder / "gan.py").write_text(GAN)
    ours, theirs = (trained(processes, method, script=str(script)).seen for method in ("local-sgd(period=3)", None))
    assert_close(ours[0], ours[1], rtol=0, atol=0)
    assert_close(ours[0], theirs[0], rtol=0, atol=0.01)


def test_a_buffer_that_training_changes_is_still_broadcast(processes):
    ended = trained(processes, "slowmo", "codebook")
    assert_close(ended.seen[1]["codes"], ended.seen[0]["codes"], rtol=0, atol=0)
    assert not torch.equal(*ended.seen[0]["codes"][-2:])
    assert ended.output.count("DDP's broadcast of the buffers") == 1


@pytest.mark.parametrize(
    ("method", "habit"),
    matrix_except(
        [
            (method, f"{how}-{rank}")
            for method in ("slowmo", "gem")
            for how in ("raise", "exit", "kill")
            for rank in (0, 1)
        ],
        ("slowmo", "raise-1"),
        ("gem", "kill-0"),
    ),
)
def test_a_failure_ends_all_ranks_and_the_host(processes, method, habit):
    ended = run_job(processes, method, habit)
    assert all(ended.statuses), ended.output
    assert not ended.seen
    assert "Exception ignored" not in ended.output
    await_end_of_host(processes)
