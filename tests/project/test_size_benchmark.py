"""The benchmark `size`: what it measures with, and its parts at a tiny size."""

import math
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import offbeat as ob
from benchmarks import size
from benchmarks.peers import stack
from benchmarks.support import finetuning, footprint, stacks
from benchmarks.support.measure import Row
from benchmarks.support.record import Record
from benchmarks.support.stacks import Cost, Launched
from benchmarks.support.systems import Failed, Start, System
from tests.support.pretrained import TEXT, save_tiny_model
from tests.support.runs import Processes, is_alive, wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads the memory of processes from /proc")

HOLDER = """
import os, time
data = b"x" * (64 << 20)
open("holding", "w").write(str(os.getpid()))
while not os.path.exists("seen"):
    time.sleep(0.01)
"""
PARENT = Start(
    [sys.executable, "-c", f"import subprocess, sys; subprocess.run([sys.executable, '-c', {HOLDER!r}])"], {}
)


def test_the_memory_of_a_grandchild_is_sampled(tmp_path: Path) -> None:
    holding = list[bool]()

    def release(processes: list[int]) -> None:
        if any(holding):  # the sample before this call has seen all of its memory
            (tmp_path / "seen").touch()
        holding.append((tmp_path / "holding").exists())

    found = footprint.watch([PARENT], tmp_path, meanwhile=release)
    peak = found.each.pop(int((tmp_path / "holding").read_text()))
    assert 64 << 20 < peak < 96 << 20
    assert max(found.each.values()) < 32 << 20
    assert found.together > peak


def test_processes_that_use_up_the_memory_are_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    holding = tmp_path / "holding"
    monkeypatch.setattr(footprint, "available", lambda: 0 if holding.exists() and holding.read_text() else 2 * 10**9)
    with pytest.raises(Failed, match=r"needs more than the 2\.0 GB"):
        footprint.watch([PARENT], tmp_path)
    wait_until(lambda: not is_alive(int(holding.read_text())), "the end of the grandchild")


def test_a_system_that_fails_has_its_reason_and_no_figures() -> None:
    found = stacks.cost(System("missing", "missing.py"), 1000, 1)
    assert found.failure.startswith("did not run: ")
    assert "missing.py" in found.failure
    assert all(map(math.isnan, (found.worker, found.seconds, *found.calls(), *found.rounds())))


def test_an_exchange_is_what_the_last_worker_takes_beyond_its_local_steps() -> None:
    found = Cost(acting=((1, 1, 1, 9, 2, 1, 1, 4), (2, 2, 2, 7, 2, 2, 2, 8)))
    assert found.rounds() == (5, 4)
    assert found.calls() == (1, 1, 1, 7, 2, 1, 1, 4)


def test_the_stack_has_the_size_that_memory_is_divided_by(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BENCH_PARAMETERS", "50000")
    assert sum(p.numel() for p in stack.model().parameters()) == stack.size(50_000)
    assert all(stack.size(n * 10**6) == pytest.approx(n * 10**6, rel=0.002) for n in (10, 25, 100, 300))


def test_the_state_of_a_method_is_counted_in_models() -> None:
    assert [stacks.states(ob.methods.DanaZero(), workers) for workers in (2, 6)] == [(0, 4), (0, 8)]
    assert stacks.states(ob.methods.DiLoCo(), 2) == (0, 0)


def test_memory_is_in_models_beyond_the_plain_loop_and_the_fixed_cost(monkeypatch: pytest.MonkeyPatch) -> None:
    def cost(system: System, parameters: int, rounds: int) -> Cost:
        model = 4 * stack.size(parameters) * (parameters > size.TINY)
        if isinstance(system, Launched):
            return Cost(
                worker=(230e6 if system.argument == "adamw" else 150e6) + 7 * model, host=180e6 + system.workers * model
            )
        return Cost(worker=200e6 + (4 if system is stacks.PLAIN else 2) * model)

    monkeypatch.setattr(size, "cost", cost)
    choice = size.Choice(only=["DiLoCo", "DanaZero"])
    found = [(row.what, row.median, row.aim) for part in ("large", "workers") for row in size.PARTS[part](choice)]
    assert found[:2] == [("DiLoCo", 3, 3.25), ("DanaZero", 5, 0.25)]
    assert found[2:4] == [("DiLoCo", 2, 2.25), ("DanaZero", 2, 6.25)]
    assert found[4:] == [("DiLoCo", 4, 0.25), ("DanaZero", 4, 4.25)]


def test_a_part_replaces_only_its_own_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    values = iter(range(1, 9))
    parts = {name: lambda choice, name=name: [Row("row", "M", (next(values),), name)] for name in "ab"}
    monkeypatch.setattr(size, "PARTS", parts)
    for argv in [], ["a"], ["b", "--millions", "1"]:
        size.main(argv)
    assert [(row.group, row.median) for row in Record.read(size.OUT / "size.json").rows] == [("a", 3), ("b", 2)]
    assert (size.OUT / "size.png").exists()
    with pytest.raises(SystemExit):
        size.main(["c"])


def test_a_part_is_merged_into_the_published_record_if_there_is_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    published = Record.new("size", "How large?", [Row("earlier", "M", (2.0,), "b")], 1.0)
    published.write(tmp_path)
    monkeypatch.setattr(size, "PUBLISHED", tmp_path / "size.json")
    monkeypatch.setattr(size, "PARTS", {"a": lambda choice: [Row("row", "M", (1.0,), "a")]})
    monkeypatch.chdir(tmp_path)
    size.main(["a"])
    assert Record.read(size.OUT / "size.json").rows == (*published.rows, Row("row", "M", (1.0,), "a"))


@pytest.fixture
def forked(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Lets the fork server start the processes, which then descend from it. torchft is not installed."""
    monkeypatch.setattr(sys, "executable", processes.fork_server.python)
    monkeypatch.setattr(footprint, "family", lambda pid: [pid, *(p for p, *_ in processes.children() if is_alive(p))])
    monkeypatch.setattr(size, "TORCHFT_DILOCO", stacks.POST_LOCAL)
    yield
    stacks.cost.cache_clear()


@pytest.mark.usefixtures("forked")
def test_all_scripts_run_at_a_tiny_size() -> None:
    choice = size.Choice(0.1, ["DiLoCo", "DanaZero"])
    rows = [*size.methods(choice), *size.exchanges(choice)]
    assert [row for row in rows if "did not run" in row.note] == []
    assert all(math.isfinite(row.median) for row in rows if row.unit in ("s", "x"))
    ratios = [
        "DiLoCo / PostLocalSGDOptimizer",
        "DanaZero / DistributedDataParallel",
        "DiLoCo / bare",
        "DanaZero / bare",
    ]
    assert [row.what for row in rows if row.unit == "x" and not row.peer] == ratios


@pytest.mark.usefixtures("forked")
def test_the_automatic_mode_runs_with_the_codes_that_its_rows_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(size, "AUTOMATIC_ROUNDS", 2)
    rows = list(size.automatic(size.Choice(0.1)))
    assert [row for row in rows if "did not run" in row.note] == []
    assert [row.aim for row in rows[:3]] == [2.5, 2.25, 2.5]
    _, dense, coded = (stacks.cost(system, 100_000, 2).bits for system in size.AUTOMATIC)
    assert set(dense) == {32}
    assert max(coded) < 2.5


@pytest.mark.matrix(shown="system/test_finetune.py::test_three_workers_learn_and_the_result_loads_by_from_pretrained")
@pytest.mark.parametrize("lora", [0, 4])
def test_fine_tuning_loses_a_worker_and_lowers_the_loss(lora: int, tmp_path: Path) -> None:
    save_tiny_model(tmp_path)
    settings = finetuning.Settings(str(tmp_path), lora, context=8, epochs=30, text=TEXT)
    memory, before, after = finetuning.rows("tiny", settings)
    assert memory.note.endswith("workers killed: 1")
    assert 0.5 < memory.median < 16
    assert after.median < before.median - 0.03
