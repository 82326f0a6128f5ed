"""Comparisons: the cells of a grid, their distribution over processes, tables, files and errors."""

import math
import os
import random
import re
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

import offbeat as ob
from offbeat.experiment import Cell, CellFailed, Comparison, Grid, Key, compare, rerun, warmed
from offbeat.experiment import processes as spread
from offbeat.experiment.tuning import LrSearch
from offbeat.names import names, read
from offbeat.tasks import Digits, Mnist, Quadratic
from tests.support.runs import Processes, descendants, is_alive, wait_until

SMALL = Grid(
    ("asgd", "dana-zero", "gem(kappa=2.0)", "local-sgd", "asgd(lr=5000.0)"),
    Quadratic(d=5),
    workers=(1, 3),
    seeds=(0, 1),
    gradients=200,
)


@pytest.fixture(scope="module")
def comparison() -> Comparison:
    return compare(SMALL, jobs=1)


def test_each_cell_equals_a_single_simulation(comparison: Comparison) -> None:
    cell = next(c for c in comparison.cells if c.key == Key("dana-zero", 3, 1))
    method = ob.methods.DanaZero(lr=0.05 * ob.Warmup(10), momentum=0.9)
    run = ob.simulate(method, Quadratic(d=5, seed=1), ob.Cluster(3), gradients=200, seed=1, evaluate_every=10)
    assert list(cell.trace) == list(run.trace)
    assert cell.figures == run.summary()


def test_the_number_of_processes_does_not_matter(comparison: Comparison) -> None:
    seen: list[Cell] = []
    assert compare(SMALL, jobs=2, watch=seen.append) == comparison
    assert sorted(cell.key for cell in seen) == sorted(SMALL.keys)


def test_a_comparison_is_read_as_it_was_written(comparison: Comparison, tmp_path: Path) -> None:
    comparison.write(tmp_path)
    assert (tmp_path / "traces" / "gem_kappa=2.0-3w-seed1.jsonl").is_file()
    again = Comparison.read(tmp_path)
    assert again == comparison
    assert again.table() == comparison.table()


def test_an_interruption_while_a_comparison_is_written_leaves_the_previous_one(
    comparison: Comparison, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    previous = Comparison(comparison.header, comparison.cells[:1])
    previous.write(tmp_path)

    def interrupted(written: object, path: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("os.replace", interrupted)
    with pytest.raises(KeyboardInterrupt):
        comparison.write(tmp_path)
    assert Comparison.read(tmp_path) == previous


def test_a_damaged_comparison_is_named(comparison: Comparison, tmp_path: Path) -> None:
    comparison.write(tmp_path)
    text = (tmp_path / "comparison.json").read_text()
    (tmp_path / "comparison.json").write_text(text[: len(text) // 2])
    with pytest.raises(ValueError, match=r"comparison\.json was not written by `offbeat compare`"):
        Comparison.read(tmp_path)


def test_a_comparison_keeps_its_table_without_its_traces(comparison: Comparison, tmp_path: Path) -> None:
    comparison.write(tmp_path)
    first, second, *_ = sorted((tmp_path / "traces").iterdir())
    first.unlink()
    second.write_bytes(second.read_bytes()[3:])
    assert Comparison.read(tmp_path).table() == comparison.table()


def test_a_comparison_has_no_trace_outside_of_its_folder(comparison: Comparison, tmp_path: Path) -> None:
    comparison.write(tmp_path)
    (path := tmp_path / "comparison.json").write_text(path.read_text().replace('"traces/', '"../'))
    with pytest.raises(ValueError, match="is outside of its folder"):
        Comparison.read(tmp_path)


def test_a_run_that_fails_is_reported_by_name_and_keeps_its_trace(comparison: Comparison) -> None:
    failed = [cell for cell in comparison.cells if cell.failure]
    assert {cell.key.label for cell in failed} == {"asgd(lr=5000.0)"}
    assert all(cell.failure == "Diverged" and 0 < len(cell.trace) < 200 and not cell.figures for cell in failed)
    row = comparison.rows()[-1]
    assert (row.label, row.mean, len(row.failed)) == ("asgd(lr=5000.0)", {}, 2)
    assert comparison.table()[-1][-1] == "Diverged 2 of 2"


def test_rows_are_means_over_seeds(comparison: Comparison) -> None:
    row = next(row for row in comparison.rows() if (row.label, row.workers) == ("asgd", 3))
    losses = torch.tensor([cell.figures["loss"] for cell in row.cells])
    assert row.mean["loss"] == pytest.approx(float(losses.mean()))
    assert row.spread["loss"] == pytest.approx(float(losses.std()))  # the standard deviation of a sample
    assert row.mean["throughput"] == pytest.approx(3, rel=0.05)
    one = next(row for row in comparison.rows() if (row.label, row.workers) == ("asgd", 1))
    assert one.mean["throughput"] == 1


def test_without_runs_of_one_worker_the_speed_up_is_relative_to_one_that_never_waits(
    comparison: Comparison,
) -> None:
    cells = [cell for cell in comparison.cells if cell.key.workers == 3]
    header = {**comparison.header, "workers": [3]}
    assert Comparison(header, cells).rows()[0].mean["throughput"] == pytest.approx(
        comparison.rows()[1].mean["throughput"]
    )


def test_one_seed_has_no_spread() -> None:
    row = compare(Grid(("asgd",), Quadratic(), workers=(2,), seeds=(5,), gradients=10), jobs=1).rows()[0]
    assert row.spread == {}
    assert row.cells[0].key.seed == 5


# the methods of a grid


def test_settings_of_a_grid_apply_to_each_method_that_has_them_unless_its_entry_sets_them() -> None:
    entries = ("asgd", "asgd(momentum=0.6)", ob.methods.GapAware(momentum=0.8), "local-sgd", "async-adam(lr=0.001)")
    lineup = Grid(entries, lr=0.2, momentum=0.7, weight_decay=0.01).lineup
    assert lineup == {
        "asgd": ob.methods.ASGD(lr=0.2, momentum=0.0, weight_decay=0.01),
        "asgd(momentum=0.6)": ob.methods.ASGD(lr=0.2, momentum=0.6, weight_decay=0.01),
        "gap-aware(momentum=0.8)": ob.methods.GapAware(lr=0.2, momentum=0.8, weight_decay=0.01),
        "local-sgd": ob.methods.LocalSGD(ob.Local(ob.SGD(0.2, momentum=0.7, nesterov=True, weight_decay=0.01))),
        "async-adam(lr=0.001)": ob.methods.AsyncAdam(lr=0.001, weight_decay=0.01),
    }


def test_a_typed_setting_is_kept_although_it_equals_the_default() -> None:
    @dataclass(frozen=True)
    class _Mine(ob.ASGD):
        lr: float = 0.25

    methods = ob.GEM(lr=0.01), ob.DanaZero(0.05), _Mine(lr=0.25), ("untyped", _Mine()), ("copy", replace(ob.GEM()))
    assert [method.lr for method in Grid(methods, lr=0.5).lineup.values()] == [0.01, 0.05, 0.25, 0.5, 0.5]


def test_adam_gets_the_rate_of_a_grid_only_if_that_was_typed() -> None:
    assert [method.lr for method in Grid(("gap-aware-adam", "gem")).lineup.values()] == [0.001, 0.05]
    assert Grid(("gap-aware-adam",), lr=0.05).lineup["gap-aware-adam"].lr == 0.05


def test_tuning_finds_the_best_rate_on_validation_data_from_either_side() -> None:
    class Short(Quadratic):
        def evaluate(self, x):
            return super().evaluate(x) | {"validation_loss": float((x - self.optimum / 4).norm())}

    methods = ("low", ob.ASGD(1 / 32)), ("high", ob.ASGD(1.0)), ("far", ob.ASGD(64.0))
    grid = Grid(methods, Short(condition=1.0, noise=0.0), workers=(1,), gradients=1, warmup=0.0)
    assert list(ob.tune(grid, jobs=1).lineup) == ["low, rate 0.25", "high, rate 0.25", "far, rate 0.25"]
    with pytest.raises(ValueError, match="no validation_loss"):
        ob.tune(replace(grid, task=Quadratic()))
    with pytest.raises(ValueError, match="tune a grid for each number"):
        ob.tune(replace(grid, workers=(1, 2)))


def searched(loss, untrained: float = 2.3) -> LrSearch:
    search = LrSearch(untrained)
    for stage in search.stages():
        search.losses |= {factor: loss(math.log2(factor)) for factor in stage}
    return search


@pytest.mark.parametrize("collapsed", [2.3, 2.25, 1.5, math.inf], ids=["chance", "hardly", "the prior", "diverged"])
@pytest.mark.parametrize("seed", range(5))
def test_a_search_does_not_settle_among_collapsed_runs(collapsed: float, seed: int) -> None:
    noise = random.Random(seed)
    search = searched(lambda power: collapsed + noise.uniform(0, 0.02) if power > -5 else 0.5 + abs(power + 7) / 5)
    assert (search.best, search.remark) == (2**-7, "")


def test_a_search_leaves_rates_that_are_too_low_to_learn() -> None:
    search = searched(lambda power: 2.3 - 1e-4 * 2**power if power < 12 else 0.5 + abs(power - 13))
    assert (search.best, search.remark) == (2**13, "")


@pytest.mark.parametrize(
    ("loss", "remark", "runs"),
    [
        (lambda power: 1 + abs(power), "", 3),
        (lambda power: 1 - power / 10, " or more", 7),
        (lambda power: 1 + power / 20, " or less", 19),
        (lambda power: 2.3, ", learns nothing", 17),
        (lambda power: math.inf, ", learns nothing", 12),
    ],
)
def test_a_search_ends_and_says_what_it_has_not_found(loss, remark: str, runs: int) -> None:
    search = searched(loss)
    assert (search.remark, len(search.losses)) == (remark, runs)


def test_tuning_does_not_take_a_constant_output_for_learning_after_a_bad_start() -> None:
    class Dying(Quadratic):
        def evaluate(self, x):
            is_start = torch.equal(x, self.x0())
            return super().evaluate(x) | {"validation_loss": 9.0 if is_start else 2.3}

        def x0(self):
            return super().x0() + 1

    (label,) = ob.tune(Grid(("asgd",), Dying(), workers=(1,), gradients=1, lr=100.0), jobs=1).lineup
    assert label.endswith("learns nothing")


ADAM = ob.ServerOptimizer(ob.DanaZero(), ob.AdamW())


def test_labels_are_short_and_differ() -> None:
    nested = [ob.SlowMo(ob.SlowMo(ob.Local(ob.AdamW(eps=eps)), beta=0.5), beta=0.4) for eps in (1e-6, 1e-7)]
    methods = ADAM, ob.SlowMo(ob.Local(ob.AdamW(0.01))), ob.GEM(lr=0.01 * 1), "gem", *nested
    labels = list(Grid(methods, lr=0.5).lineup)
    assert labels[:4] == [
        "server-optimizer(method=DanaZero(), rule=AdamW())",
        "slowmo(inner=Local(rule=AdamW(lr=0.01)))",
        "gem #2",
        "gem",
    ]
    assert [len(label) for label in labels[4:]] == [60, 60]


def test_each_label_has_its_own_files(tmp_path: Path) -> None:
    labels = "a b", "a/b", "A_b", "x" * 300 + "1", "x" * 300 + "2", "學" * 100, "?", "!", "asgd(lr=0.1)"
    methods = tuple((label, ob.ASGD(0.01 * (k + 1))) for k, label in enumerate(labels))
    comparison = ob.compare(Grid(methods, Quadratic(), workers=(1,), seeds=(0,), gradients=2), jobs=1)
    comparison.write(tmp_path)
    names = {path.name.casefold() for path in (tmp_path / "traces").iterdir()}
    assert len(names) == len(labels)
    assert "asgd_lr=0.1-1w-seed0.jsonl" in names  # as a stored comparison has it
    found = [cell.trace.header["method"] for cell in Comparison.read(tmp_path).cells]
    assert found == [cell.trace.header["method"] for cell in comparison.cells]


def test_without_settings_of_the_grid_every_method_keeps_its_defaults() -> None:
    grid = Grid(("gem", "lwp(0.3)"), lr=None, momentum=None)
    assert grid.lineup == {"gem": ob.methods.GEM(), "lwp(0.3)": ob.methods.LWP(lr=0.3)}


def test_the_warmup_is_a_share_of_the_steps_that_a_schedule_of_the_method_counts() -> None:
    assert warmed(ob.methods.ASGD(lr=0.1), 0.05, 4000, 8) == ob.methods.ASGD(lr=0.1 * ob.Warmup(200))
    dpsgd = ob.methods.DPSGD(ob.SGD(0.1))
    assert warmed(dpsgd, 0.05, 4000, 8) == ob.methods.DPSGD(ob.SGD(0.1 * ob.Warmup(25)))
    assert warmed(dpsgd, 0.0, 4000, 8) is dpsgd


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"methods": ()}, "Grid.methods = (): give at least one"),
        ({"methods": ("asgd", "asgd")}, "listed twice"),
        ({"methods": ("asgd", ob.methods.ASGD())}, "Grid.methods = 'asgd': it is listed twice"),
        ({"methods": ("dana-zer",)}, "did you mean dana-zero"),
        ({"methods": ("gem(kapa=2)",)}, "unexpected keyword argument 'kapa'"),
        ({"methods": ("gem(kappa=-2)",)}, "GEM.kappa = -2"),
        ({"methods": ("gem(kappa=2",)}, "cannot read the value"),
        ({"workers": (1, 0)}, "Cluster.workers = 0"),
        ({"workers": (2, 2)}, "listed twice"),
        ({"seeds": (0.5,)}, "Grid.seeds = (0.5,): must be integers"),
        ({"seeds": tuple(range(1001))}, "at most 1,000 seeds, not 1,001"),
        ({"seeds": tuple(range(1000)), "workers": tuple(range(1, 100))}, "at most 100,000 runs, not 891,000"),
        ({"gradients": 0}, "Grid.gradients = 0"),
        ({"warmup": 1.5}, "Grid.warmup = 1.5"),
        ({"lr": -1.0}, "ASGD.lr = -1.0"),
        ({"momentum": 1.0}, "NAGASGD.momentum = 1.0"),
        ({"speed": 1.0}, "Cluster.speed = 1.0"),
        ({"task": 3}, "Grid.task = 3: must be a dataclass with a field `seed`"),
    ],
)
def test_bad_settings_are_named(settings: dict[str, object], message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)):
        Grid(**settings)  # type: ignore[arg-type]


def test_the_measured_batch_of_a_tiny_model_stays_within_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("offbeat.simulator.gradients.GAIN", 0.0)  # so that batches win on any machine
    grid = Grid(("asgd",), Digits(hidden=4), workers=(2,), seeds=(0,), gradients=4000)
    assert grid.batch_sizes("auto") == {2: 10_000}


def test_a_bad_number_of_processes_is_named() -> None:
    with pytest.raises(ValueError, match="jobs = 0"):
        compare(SMALL, jobs=0)


# errors


@dataclass(frozen=True)
class Deadly(Quadratic):
    """Ends the process, or raises an error, at the third gradient of worker 0 with seed 1."""

    raises: bool = False

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        if (self.seed, worker, step) == (1, 0, 2):
            if self.raises:
                raise ZeroDivisionError("a bug in the task")
            os._exit(9)
        return super().grad(x, worker, step)


def test_the_error_for_a_process_that_has_died_names_the_cell() -> None:
    grid = Grid(("asgd",), Deadly(), workers=(2,), seeds=(1,), gradients=50)
    with pytest.raises(CellFailed, match="a process has died in the cell asgd, 2 workers, seed 1"):
        compare(grid, jobs=2)


def test_processes_end_if_their_parent_is_killed(processes: Processes) -> None:
    """Otherwise they would compute the rest of their cells."""
    grid = ["--methods", "asgd", "--task", "quadratic", "--workers", "1", "2", "--seeds", "0", "--speed", "Fixed(1.0)"]
    process = processes.start("-m", "offbeat", "compare", *grid, "--gradients", "1000000", "--jobs", "2", forked=False)
    children = wait_until(lambda: len(found := descendants(process.pid)) >= 2 and found, "its processes")
    process.kill()
    wait_until(lambda: not any(map(is_alive, children)), "their end")


def test_a_task_with_a_lambda_runs_in_other_processes() -> None:
    data = torch.zeros(8, 2), torch.zeros(8, dtype=torch.long)
    task = ob.Supervised(lambda: nn.Linear(2, 2), nn.functional.cross_entropy, data, data, batch=4)
    grid = Grid(("asgd",), task, workers=(2,), seeds=(0, 1), gradients=8, evaluations=1)
    assert compare(grid, jobs=2).table() == compare(grid, jobs=1).table()


def test_by_default_there_are_as_many_processes_as_cpus_that_may_be_used(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = list[int]()

    def run_here(grids: Sequence[Grid], work: list[spread.CellGroup], jobs: int, advance) -> spread.Results:
        asked.append(jobs)
        return spread._run_here(grids, work, advance)

    monkeypatch.setattr(spread, "cpus", lambda: 3)
    monkeypatch.setattr(spread, "_run_in_processes", run_here)
    compare(Grid(("asgd",), Quadratic(), workers=(1,), seeds=(0,), gradients=8))
    assert asked == [3]


def test_an_error_in_the_code_names_the_cell_and_has_a_traceback() -> None:
    grid = Grid(("asgd",), Deadly(raises=True), workers=(2,), seeds=(1,), gradients=50)
    with pytest.raises(CellFailed, match="asgd, 2 workers, seed 1 failed") as error:
        compare(grid, jobs=2)
    assert "ZeroDivisionError: a bug in the task" in str(error.value)
    assert "line" in str(error.value)


def test_missing_data_is_reported_before_any_process_starts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("OFFBEAT_DATA", str(tmp_path))
    with pytest.raises(ob.tasks.DataMissing, match="MNIST"):
        compare(Grid(("asgd",), Mnist()), jobs=2)


# values from their repr, and reruns of traces


def test_every_method_and_task_can_be_read_from_its_repr() -> None:
    assert {cls.__name__ for cls in ob.methods.all_methods()} <= names().keys()
    events = (ob.Crash(1, 3.0), ob.Join(1, 5.0))
    for value in (
        *(cls() for cls in ob.methods.all_methods()),
        ob.methods.GapAware(0.1 * ob.Warmup(5) * ob.MultiStep((10, 20)), correction=ob.methods.AppliedGapPenalty()),
        ob.Cluster(3, ob.LogNormal(cv=0.3), events),
        Digits(hidden=7),
        Quadratic(seed=-3),
    ):
        assert read(repr(value)) == value


def test_a_value_that_cannot_be_built_is_named() -> None:
    with pytest.raises(ValueError, match=r"cannot read the value 'Warmup\(step=3\)'.*'step'"):
        read("Warmup(step=3)")
    with pytest.raises(ValueError, match="cannot read the value"):
        read("(" * 5000 + ")" * 5000)


def test_a_rerun_of_a_trace_has_the_same_bits(tmp_path: Path) -> None:
    method = ob.methods.GEM(0.05 * ob.Warmup(20), kappa=2.0)
    cluster = ob.Cluster(3, ob.Gamma(cv=0.1, machine_cv=0.6), (ob.Crash(1, 3.0), ob.Join(1, 5.0)))
    run = ob.simulate(method, Digits(hidden=8, seed=4), cluster, gradients=60, seed=2, evaluate_every=20)
    run.trace.write(tmp_path / "trace.jsonl")
    again = rerun(ob.Trace.read(tmp_path / "trace.jsonl"))
    assert again.trace == run.trace
    assert torch.equal(again.x, run.x)


def test_a_run_with_a_problem_of_the_user_cannot_be_rerun() -> None:
    run = ob.simulate(ob.methods.ASGD(), Deadly(), ob.Cluster(2), gradients=10)
    with pytest.raises(ValueError, match=r"its problem .Deadly\(.*is not a value of the library"):
        rerun(run.trace)


def test_a_trace_whose_header_lacks_a_setting_cannot_be_rerun() -> None:
    trace = ob.simulate(ob.methods.ASGD(), Quadratic(), ob.Cluster(2), gradients=4).trace
    del trace.header["seed"]
    with pytest.raises(ValueError, match="its header is damaged, and has no seed"):
        rerun(trace)


def test_a_trace_of_another_engine_cannot_be_rerun() -> None:
    with pytest.raises(ValueError, match="its engine is None"):
        rerun(ob.Trace({}))


def test_a_long_run_reports_its_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spread, "REPORT_EVERY", 0.0)
    grid, made = Grid(("asgd",), ob.tasks.Quadratic(), (2,), (0,), 3), []
    spread.run_grids([grid], lambda *_: None, (), 1, advance=lambda key, gradients: made.append(gradients))
    assert made == [1, 2, 3]


@dataclass(frozen=True)
class Waiting(Quadratic):
    """Does not end before this file exists."""

    file: str = ""

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        if step == 0:
            time.sleep(spread.REPORT_EVERY)
        if step == 2:
            wait_until(Path(self.file).exists, "the report")
        return super().grad(x, worker, step)


@pytest.mark.portable
def test_so_does_one_in_another_process(tmp_path: Path) -> None:
    grid, cells = Grid(("asgd",), Waiting(file=str(tmp_path / "seen")), (1,), (0,), 3), []
    spread.run_grids([grid], lambda _, cell: cells.append(cell), (), 2, advance=lambda *_: (tmp_path / "seen").touch())
    assert [len(cell.trace) for cell in cells] == [3]
