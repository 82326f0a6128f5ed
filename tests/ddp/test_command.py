"""``python -m offbeat.ddp`` under the launchers that users have, and what it refuses."""

import pytest
from torch.testing import assert_close

from offbeat.ddp.rank import WARM_UP
from tests.support.cases import matrix_except

from .jobs import LIBRARIES, TRAIN, await_end_of_host, command, run_job, seen_in, trained

TORCHRUN = "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"


@pytest.mark.parametrize("method", matrix_except(["dana-zero", "slowmo"], "dana-zero"))
def test_torchrun_restarts_the_ranks_and_they_resume_from_the_scripts_checkpoint(processes, method):
    words = "--max-restarts", "1", "-m", "offbeat.ddp", TRAIN, "adam", "resume", "raise-1"
    process = processes.start(*TORCHRUN, *words, OFFBEAT_METHOD=method)
    assert processes.wait(process) == 0, processes.output(process)
    seen = seen_in(processes.folder)
    assert [each["start"] for each in seen] == [1, 1]
    assert seen[0]["rates"][0] == pytest.approx(0.02 * (1 - 0.8 * 14 / 39))
    assert seen[0]["losses"][1] < seen[0]["losses"][0] < 0.8
    assert (processes.folder / "runs/ddp-2/model.pt").exists()


def test_a_servers_adam_warms_up_again_after_a_resume_since_it_has_no_moments(processes):
    run_job(processes, "backup-workers", "adam", "resume", "raise-0")
    [seen, _] = trained(processes, "backup-workers", "adam", "resume").seen
    first_rate = 0.02 * (1 - 0.8 * 13 / 39)  # Adam's first step moves each weight by its rate
    assert (seen["start"], seen["first move"]) == (1, pytest.approx(first_rate * 2 / WARM_UP, rel=0.05))


def test_a_script_that_spawns_its_ranks_trains_by_the_method_and_has_a_page(processes):
    process = processes.start(*command("slowmo", "spawn"), forked=False, OMP_NUM_THREADS="1")
    assert processes.wait(process) == 0, processes.output(process)
    first, second = seen_in(processes.folder)
    assert_close(first["evaluated"], second["evaluated"])
    assert "SlowMo" in (processes.folder / "runs/ddp/index.html").read_text("utf-8")


def test_lightning_starts_its_own_ranks(processes):
    pytest.importorskip("lightning")
    process = processes.start(*command("gem", "lightning", script=LIBRARIES), forked=False, OMP_NUM_THREADS="1")
    assert processes.wait(process) == 0, processes.output(process)
    assert "GEM() shortens the steps of the 2 ranks" in processes.output(process)


@pytest.mark.parametrize(
    ("habit", "reason"),
    [
        ("hook", "Turn the hook off"),
        ("fsdp", "FSDP, DeepSpeed and an all-reduce of the script's own"),
        ("zero", "its ZeroRedundancyOptimizer needs the mean"),
        ("masters", "such as master weights"),
        ("ported", "Start it without -m offbeat.ddp"),
        ("ported late-read", "Start it without -m offbeat.ddp"),
    ],
)
def test_what_needs_the_mean_gradient_is_refused_before_a_step(processes, habit, reason):
    ended = run_job(processes, "slowmo", *habit.split())
    assert all(ended.statuses)
    assert ended.output.count(reason) == 2, ended.output
    assert not list(processes.folder.glob("runs/*/model.pt"))
    await_end_of_host(processes)


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ([TRAIN], "name a method with --method or OFFBEAT_METHOD"),
        (["--method", "dana-zeor", TRAIN], "did you mean dana-zero"),
        (["--method", "gem"], "name the script"),
        (["--method", "gem", "lost.py"], "lost.py: there is no such file"),
        (["--method", "gem", "--gain", "0", TRAIN], "--gain 0: must be a finite number above 0"),
    ],
)
def test_bad_input_is_named(processes, words, reason):
    process = processes.start("-m", "offbeat.ddp", *words)
    assert processes.wait(process)
    assert reason in processes.output(process)
    assert "Traceback" not in processes.output(process)


def test_a_single_rank_trains_as_it_does_alone_and_keeps_flags_that_the_command_has_too(processes):
    ours, theirs = (trained(processes, method, "adam", "--method", "--out", ranks=1) for method in ("gem", None))
    assert "has a single rank" in ours.output
    assert_close(ours.seen[0]["last"], theirs.seen[0]["last"], rtol=0, atol=0)
