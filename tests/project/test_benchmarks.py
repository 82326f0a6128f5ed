"""The code that the benchmarks share: records, pictures and the page of results."""

import math
import sys
from dataclasses import replace
from functools import partial
from itertools import groupby, islice
from pathlib import Path

import pytest
import torch

import offbeat as ob
from benchmarks import (
    automatic,
    commands,
    cuts,
    ddp,
    gpu,
    internet,
    median,
    pace,
    pairs,
    race,
    real,
    shared_cost,
    straggler,
    worth,
)
from benchmarks.__main__ import benchmarks, main
from benchmarks.support import namespaces, page, recipes, stacks, twins
from benchmarks.support.alone import needed_alone, seconds_alone, speed_up
from benchmarks.support.divided import derived_speed_up, share_of
from benchmarks.support.fleet import Failed
from benchmarks.support.jobs import JOBS, Characters, Job, Material
from benchmarks.support.measure import Row, over
from benchmarks.support.median_job import WORKLOADS, Spells
from benchmarks.support.picture import draw
from benchmarks.support.record import Record
from offbeat.report import png
from offbeat.tasks.data import DataMissing
from offbeat.trace import Notice
from tests import ROOT
from tests.support.cases import matrix_except
from tests.support.runs import ForkServer

ROWS = (
    Row("ours", "steps/s", (900.0, 1000.0, 1100.0), "a server", "0.1"),
    Row("theirs", "steps/s", (250.0, 270.0, 240.0), "a server", "2.0", peer=True),
    Row("broken", "steps/s", (math.nan,), "a server", "ModuleNotFoundError: No module named 'broken'", peer=True),
    Row("ours / theirs", "x", (3.6, 3.7, 4.5), aim=5.0),
)
RECORD = replace(Record.new("speed", "How fast?", ROWS, 12.0), machine={"processor": "a | b", "cores": "2"})


def test_every_benchmark_is_found_and_can_be_run() -> None:
    found = benchmarks()
    assert {"automatic", "size", "gpu", "simulation"} <= set(found)
    assert not {"measure", "record", "picture", "page", "systems", "alone", "fleet", "recipes"} & set(found)
    assert all(callable(module.run) and module.__doc__ for module in found.values())


def test_an_unknown_name_is_refused_with_a_list_of_all_benchmarks() -> None:
    with pytest.raises(SystemExit, match=r"'nonsense' is no benchmark: choose among .*size"):
        main(["nonsense"])


def test_a_record_is_read_as_it_was_written(tmp_path: Path) -> None:
    RECORD.write(tmp_path)
    assert "NaN" not in (tmp_path / "speed.json").read_text()
    again = Record.read(tmp_path / "speed.json")
    assert repr(again) == repr(RECORD)  # nan is not equal to itself


def test_a_picture_can_be_drawn_of_any_rows() -> None:
    for rows in (ROWS, ROWS[:1], ROWS[2:3], (replace(ROWS[0], values=(0.001, 5000.0)),)):
        image = png(partial(draw, replace(RECORD, rows=rows)))
        assert image.startswith(b"\x89PNG")
        assert 4_000 < len(image) < 120_000


def test_a_page_gets_the_table_of_a_stored_result_with_its_command(tmp_path: Path) -> None:
    replace(RECORD, name="size").write(tmp_path)
    text = page.filled("Before.\n<!-- results: size -->\nOld.\n<!-- end -->\nAfter.", tmp_path)
    assert text.startswith("Before.\n<!-- results: size -->\n\n| ")
    assert text.endswith("\n\n<!-- end -->\nAfter.")
    assert "| a server | ours | steps/s | 1,000 | 900 to 1,100 | 3 |" in text
    assert not any(part in text for part in ("Old.", "| aim |", "| broken |"))
    assert all(part in text for part in ("Not measured: broken.", "`python -m benchmarks speed`", "a | b, cores: 2"))
    assert "python" not in page.filled("<!-- results: size, brief -->\n<!-- end -->", tmp_path)


def test_a_table_names_the_origins_of_its_own_rows() -> None:
    stored = Record.read(page.RESULTS / "ddp.json")
    again = ("gem", "loss: conv"), ("gem", "loss: gpt")
    rows = tuple(replace(row, origin="later" if (row.group, row.what) in again else "earlier") for row in stored.rows)
    losses, steps = (page.table_of(replace(stored, rows=rows), function=name) for name in ("losses", "step_times"))
    assert "- loss (gem): later." in losses
    assert "steps" not in losses
    assert steps.endswith("`python -m benchmarks ddp`, earlier.")


@pytest.mark.parametrize("path", page.PAGES, ids=lambda path: path.name)
def test_the_manual_has_the_stored_results(path: Path) -> None:
    text = path.read_text("utf-8")
    assert page.PLACE.search(text)
    assert text == page.filled(text)


def test_the_ratio_to_a_benchmark_that_did_not_run_is_nan() -> None:
    assert over(ROWS[0], ROWS[1], "x").values[0] == 900 / 250
    assert math.isnan(over(ROWS[0], ROWS[2], "x").median)


def test_a_loss_is_converted_to_the_time_alone_and_never_extrapolated() -> None:
    alone = (40.0, 2.0), (10.0, 3.0), (80.0, 2.1)
    assert [seconds_alone(alone, loss) for loss in (3.0, 2.5, 2.0)] == pytest.approx([10, 20, 40])
    assert [seconds_alone(alone, loss) for loss in (1.0, 3.1, math.nan)] == [40, 0, 0]
    row = speed_up("speed-up", alone, ((5.0, 2.5), (20.0, 1.0)), "", 1.6)
    assert row.values == pytest.approx((4, 2))
    assert row.note.startswith("a lower bound in 1 of 2 runs")


def test_the_internet_benchmark_keeps_each_case_until_it_is_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def equal(run: internet.Run, seconds: float) -> internet.Result:
        trace = ob.Trace({"method": "auto"})
        trace.note(Notice(1030.0, 0, "choice", "what the machines are worth"))
        trace.add(ob.Event(1100.0, 0, 0, 0, 0.0, 0.0, 4.0, extra={"bits": 0.31, "round": 9.0, "gain": 1.9}))
        run.trace.parent.mkdir()
        trace.write(run.trace)
        return internet.Result(seconds, 4.1, 1.0, (90.0, 80.0))

    monkeypatch.chdir(tmp_path)
    internet.keep("equal", partial(equal, seconds=500.0))
    assert internet.rows()[0].note == "measure the case alone"
    internet.keep("alone-96", lambda run: internet.Result(100.0, 4.2, 1.0))
    internet.keep("alone-256", lambda run: internet.Result(400.0, 4.0, 1.0))
    internet.keep("equal", partial(equal, seconds=100.0))
    rows = internet.rows()
    found = {row.what: row.median for row in rows if row.group == internet.CASES["equal"].title}
    assert (found["speed-up at the same loss"], found["throughput"]) == pytest.approx((2, 4))
    assert (found["learner 1 computes"], found["code"], found["until its first notice"]) == (80, 0.31, 30)
    assert png(partial(internet.draw, replace(RECORD, rows=tuple(rows)))).startswith(b"\x89PNG")


@pytest.mark.usefixtures("small_mnist")
@pytest.mark.filterwarnings("ignore::offbeat.tasks.data.DataDiffers")
def test_the_automatic_benchmark_runs_at_a_tiny_size(fork_server: ForkServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", fork_server.python)
    for name, value in {"SEEDS": (0,), "MINIBATCHES": 6, "LENGTHS": (2, 6)}.items():
        monkeypatch.setattr(automatic, name, value)
    rows = automatic.run()
    assert [row for row in rows if not math.isfinite(row.median)] == []
    losses = {row.group: row.median for row in rows if row.what == "test loss"}
    assert list(losses) == ["two workers, 30 minibatches", "alone, 10 minibatches", "alone, 30 minibatches"]
    assert max(losses.values()) < math.log(10)


def test_the_pace_benchmark_takes_its_figures_from_the_trace() -> None:
    trace = ob.Trace()
    for k in range(40):
        trace.add(ob.Event(1.0 + k // 10, k // 5 % 2, k, 0, 0.0, 0.0, 0.0, 0.2, sent=float(k % 5 == 4)))
    for processor in (3.0, 3.2):
        trace.note(ob.trace.Load(0.0, -1, 0, 0.0, processor, 0.0, 0.0, 0.0, 1, ""))
    rows = pace.rows_of(pace.Case(10**7, 0.2, "1gbit", 20), 1.6, trace)
    assert [row.median for row in rows] == pytest.approx([1.6, 2.0, 25.0, 5.0, 5.0])


def test_a_race_is_judged_by_the_runs_alone_that_enclose_its_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    def loss_alone(_: race.Race, steps: int, factor: float = 1.0) -> float:
        lengths.add(steps)
        return 4 - math.log2(steps / 100)

    lengths, two = set[int](), race.Race("two", "lan", "gpt", steps=1600)
    monkeypatch.setattr(race, "loss_alone", loss_alone)
    results = [
        {"steps": 900, "computed": 90.0, "began": 10.0, "ended": 110.0, "loss": 0.5},
        {"steps": 700, "computed": 70.0, "began": 10.1, "ended": 125.0, "loss": None},
    ]
    assert [row.median for row in race.rows_of(two, results)] == pytest.approx([1.6 / math.sqrt(2), 1.6, 0.5, 80])
    assert lengths == {800, 1600}
    bounds = [race.steps_alone(two, loss) for loss in (-5.0, 9.0, math.nan)]
    assert [(steps, note.startswith("a lower bound")) for steps, note in bounds] == [(3200, True), (0, True), (0, True)]


def test_the_races_of_a_fleet_are_summed_up_by_their_mean_and_their_worst(monkeypatch: pytest.MonkeyPatch) -> None:
    speed_ups = {"gpt": 1.8, "muon": 1.2, "lstm": math.nan}
    monkeypatch.setattr(race, "measure", lambda each, *_: [Row("offbeat: speed-up", "x", (speed_ups[each.recipe],))])
    rows = race.measure_all([race.Race("two", "lan", name) for name in ("gpt", "muon")])
    assert [row.median for row in rows] == pytest.approx([1.8, 1.2, 1.5, 1.2])
    rows = race.measure_all([race.Race("two", "lan", name) for name in speed_ups])
    assert [math.isnan(row.median) for row in rows[-2:]] == [True, True]


@pytest.mark.parametrize("name", race.CASES)
def test_sending_a_model_takes_as_many_steps_in_a_race_as_in_its_real_case(name: str) -> None:
    real, scaled = race.CASES[name], race.Race("two", name, "gpt", cores=8).scaled
    assert scaled.parameters <= real.parameters / 8
    assert scaled.parameters / scaled.rate / scaled.seconds == pytest.approx(real.parameters / real.rate / real.seconds)


@pytest.mark.filterwarnings("ignore::offbeat.tasks.data.DataDiffers")
@pytest.mark.parametrize("name", matrix_except(list(recipes.RECIPES), "lora", "lstm"))
def test_a_recipe_learns(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recipes, "cache", lambda: tmp_path)
    monkeypatch.setattr(recipes, "PRETRAINING", 10)
    try:
        recipe = recipes.build(name, 0)
    except DataMissing as error:
        pytest.skip(str(error))
    before = recipe.evaluate()
    recipe.model.train()
    recipe.train_alone(20, 0)
    assert recipe.evaluate() < before


def test_a_real_run_is_compared_with_the_lone_run_that_has_its_loss(monkeypatch):
    monkeypatch.setattr(worth, "loss_alone", lambda job, seed, steps, factor: 10 - math.log(steps))
    contest = real.Contest("lora", 200, 20.0)
    found = contest.figures(real.Result(200, 250.0, 10 - math.log(150), 200.0), step=2.0)
    assert [found[what] for what in ("speed-up", "throughput", "worth")] == pytest.approx([1.2, 1.6, 0.75])
    few = real.Result(real.FEW, 4.0 * real.FEW, 9.0, real.FEW)
    assert contest.figures(few, step=2.0) == {"throughput": 0.5, "time on gradients": 25}


def test_a_machine_that_slows_down_favours_no_rival(monkeypatch):
    step = iter(range(10, 100))  # its seconds, at each run
    monkeypatch.setattr(real, "trained_parameters", lambda job: 1)
    monkeypatch.setattr(real, "worth_of", lambda *_: 1.0)
    monkeypatch.setattr(real.Contest, "time_step", lambda _: next(step))
    for rival in "with_offbeat", "with_ddp":
        monkeypatch.setattr(real.Contest, rival, lambda *_: real.Result(40, 20 * next(step), 1.0, 1.0))
    found = {row.what: row for row in real.measure(real.contests_of("lora-8", seeds=2))}
    assert found["offbeat: throughput"].values == found["DDP: throughput"].values == (2, 2)
    assert found["offbeat: time"].median == found["DDP: time"].median


@pytest.mark.parametrize("crippled", [9.0, math.nan])
def test_a_shorter_run_alone_gets_the_better_of_two_rates(crippled):
    losses = {(400, 1.0): 2.0, (200, 1.0): crippled, (200, 0.5): 3.0}
    assert needed_alone(400, 3.0, lambda *run: losses[run]) == (200, "")
    assert needed_alone(400, 1.9, lambda *run: losses[run], is_capped=True) == (400, "")


def test_ddp_divides_a_step_by_the_speeds_and_hides_a_short_exchange():
    assert [share_of(rank, 8, (1.0, 0.5)) for rank in (0, 1)] == [range(6), range(6, 8)]
    assert [derived_speed_up(8, 2, link) for link in (0.05, 7 / 12)] == pytest.approx([2, 1])


def test_workers_train_a_job_that_accumulates_on_the_examples_of_one_machine(tmp_path, monkeypatch):
    def tiny() -> Material:
        rows = torch.utils.data.StackDataset(labels=torch.randint(5, (64, 3)))
        return Material(Characters(5, 2), rows, rows)

    monkeypatch.setitem(JOBS, "tiny", Job("tiny", tiny, 2, 1e-4, 4, micro_batches=4))
    monkeypatch.setattr(worth, "kept", lambda *_: tmp_path / "loss.txt")
    problem = worth.JobProblem("tiny", 0, workers=4, steps=4)
    assert sorted(problem.number(worker, k) for worker in range(4) for k in range(4)) == list(range(16))
    run = worth.Trial("tiny", 2, link=1e-3).run()
    assert run.figures["loss"] == pytest.approx(worth.loss_alone("tiny", 0, 4), rel=1e-3)


def test_the_median_texts_are_as_long_as_alpacas_with_any_seed() -> None:
    first, second = ([len(text["input_ids"]) for text in WORKLOADS["alpaca"].examples(100, seed)] for seed in (0, 1))
    assert first != second
    assert sorted(first) == sorted(second)
    assert sum(first) / len(first) == pytest.approx(200, rel=0.02)


def median_result(seconds, *counts):
    """A run of 20 steps of these ``seconds``, in which each PC computes one of these ``counts`` of micro-batches."""
    ends = [100.0 * min(step, median.WARM_UP) + seconds * step for step in range(1, 21)]
    passes = [
        [[end - seconds + k, end - seconds + k + 1, step] for step, end in enumerate(ends, 1) for k in range(n)]
        for n in counts
    ]
    sent = [10**6 * min(step, median.WARM_UP) + 50 * len(counts) * step for step in range(1, 21)]
    common = {"ends": ends, "sent": sent, "parameters": 100, "loss": 3.0}
    return median.Result.of([common | {"passes": each} for each in passes])


def test_the_median_job_has_a_speed_up_for_each_way() -> None:
    def figures(ours):
        results = {"alone": median_result(6, 4), "default": ours, "ddp": median_result(4, 2, 2)}
        rows = median.with_speed_ups(median.rows_of(way, result, "") for way, result in results.items())
        return {row.what.removeprefix("default: "): row.median for row in rows}

    shared = figures(median_result(3, 3, 1))
    assert [shared[what] for what in ("speed-up", "DDP: speed-up", "micro-batches at other PCs")] == [2, 1.5, 25]


def store_cells(folder, monkeypatch, origin, names, results):
    """Measure the ways in ``results`` for some cases. Returns the runs that were made, and the table."""
    runs = []

    def train(_, case, way, keep):
        runs.append(way)
        if isinstance(results[way], BaseException):
            raise results[way]
        return results[way]

    monkeypatch.setattr(median.Settings, "train", train)
    monkeypatch.setattr(median, "present_origin", lambda: origin)
    list(median.stored(median.cells(names, results, median.Settings()), folder))
    return runs, page.table_of(Record.read(folder / "median.json"))


def test_cells_of_the_median_job_are_merged_and_keep_their_origins(tmp_path, monkeypatch) -> None:
    store = partial(store_cells, tmp_path, monkeypatch)
    runs, _ = store("A", ["two", "varying"], {"alone": median_result(6, 4), "ddp-4": median_result(4, 2, 2)})
    assert runs == ["alone", "ddp-4", "ddp-4"]
    store("B", ["two", "varying"], {"default": median_result(6, 3, 1)})
    ahead = median_result(3, 3, 1)._replace(early=0.9)
    _, table = store("C", ["two"], {"ddp-4": Failed("no link"), "default": ahead})
    assert "| two equal PCs | - | **1.50** (4.0 bits) | - | **2.00** (4.0 bits, 90 % ahead) |" in table
    assert "at times | - | **1.50** (4.0 bits) | - | **1.00** (4.0 bits, 0 % ahead) |" in table
    assert table.splitlines()[-3:] == [
        "- alone, DDP with 4 bits: 40 timed steps on A.",
        "- default (two PCs whose speeds halve at times): 40 timed steps on B.",
        "- default (two equal PCs): 40 timed steps on C.",
    ]


def test_an_interrupted_median_benchmark_keeps_the_cells_that_have_ended(tmp_path, monkeypatch) -> None:
    results = {"alone": median_result(6, 4), "ddp": median_result(5, 2, 2), "default": KeyboardInterrupt()}
    with pytest.raises(KeyboardInterrupt):
        store_cells(tmp_path, monkeypatch, "A", ["two"], results)
    assert "| two equal PCs | **1.20** (4.0 bits) | - |" in page.table_of(Record.read(tmp_path / "median.json"))


def test_a_cell_is_not_compared_with_a_run_alone_of_other_steps() -> None:
    def cell(steps_alone: int) -> str:
        ways = {"alone": (6.0, steps_alone), "DDP": (4.0, 40)}
        rows = (
            Row(f"{way}: a step", "s", (seconds,), "two equal PCs", origin=f"{steps} timed steps on {way}'s day")
            for way, (seconds, steps) in ways.items()
        )
        return median.summary(replace(RECORD, rows=tuple(rows)))[1][1]

    assert (cell(40), cell(20)) == ("**1.50**", "-")


def test_cells_of_other_settings_are_not_stored(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        median.main(["--store", "--steps", "20"])
    assert "--store needs the default --steps" in capsys.readouterr().err


def test_a_varying_pc_is_slow_for_half_of_the_time_and_keeps_its_mean_speed() -> None:
    def speeds(seed: str) -> list[float]:
        spells = Spells(0.5, seed, (1000 + k / 100 for k in range(10**6)).__next__)
        return [spells.speed() for _ in range(12_000)]

    found = speeds("0 0")
    assert sorted(set(found)) == pytest.approx([2 / 3, 4 / 3])
    assert sum(found) / len(found) == pytest.approx(1, abs=0.012)
    assert all(99 <= len(list(spell)) <= 401 for _, spell in islice(groupby(found), 20))
    assert found == speeds("0 0") != speeds("0 1")


def test_pairs_alternate_and_are_compared_within_each_pair(tmp_path, monkeypatch) -> None:
    order = []
    seconds = {"offbeat": [40, 100, 50, 10], "alone": [60, 120, 90, 30], "torchrun": [30, 80, 90, 20]}

    def run(side, *_):
        order.append(side)
        took = seconds[side].pop(0)
        return real.Result(20, took, 1.0, 0.7 * took, reported=1.6, ahead=0.25)

    monkeypatch.setattr(pairs, "trained_parameters", lambda job: 1)
    monkeypatch.setattr(real.Contest, "with_offbeat", lambda *_: run("offbeat"))
    monkeypatch.setattr(real.Contest, "alone", lambda *_: run("alone"))
    monkeypatch.setattr(real.Contest, "with_torchrun", lambda *_: run("torchrun"))

    def table(count: int, adds: bool) -> str:
        pairs.measure(pairs.CONTESTS["lora-8"], count, tmp_path, adds)
        return page.table_of(Record.read(tmp_path / "pairs.json"))

    table(1, adds=False)
    cells = "20 Mbit/s | 90 s | **1.50** (1.00 to 2.00) | **1.50** (1.20 to 1.80) | 1.60 | 25 % |"
    assert cells in table(2, adds=True)
    assert order[:6] == ["offbeat", "alone", "torchrun", "torchrun", "alone", "offbeat"]
    monkeypatch.setattr(pairs, "present_origin", lambda: "another commit")
    assert "| **3.00** (one pair) |" in table(1, adds=True)


def test_the_rival_of_a_job_that_accumulates_is_the_trainer_under_torchrun(monkeypatch) -> None:
    monkeypatch.setattr(real, "trained_parameters", lambda job: 1)
    monkeypatch.setattr(real.Contest, "with_torchrun", lambda _, steps: ("torchrun", steps))
    monkeypatch.setattr(real.Contest, "_with_gloo", lambda _, steps: ("loop", steps))
    assert [real.Contest(job, 40, 100.0).with_ddp(1.0) for job in ("lora-8", "lora")] == [
        ("torchrun", 40),
        ("loop", 40),
    ]


def test_the_picture_of_the_median_job_has_each_micro_batch_of_its_steps() -> None:
    rows = [row for way in median.PANELS for row in median.timelines(way, median_result(4, 3, 1), "")]
    assert [row.median for row in rows[:2]] == [75, 25]
    assert rows[1].curve[:4] == ((0, 13), (1, 0), (4, 14), (5, 0))
    panels = median.draw(replace(RECORD, rows=tuple(rows))).axes
    assert [len(axes.patches) for axes in panels] == [4 * len(median.PICTURED_STEPS)] * 2


def test_the_scripts_own_arithmetic_is_no_part_of_an_exchange() -> None:
    def run(seconds: dict[int, float], *counts: int) -> shared_cost.Run:
        """Each process uses this many ``seconds`` in a step, and each worker computes a given number of micro-batches."""
        meter = shared_cost.Meter()
        meter.machines = {pid: pid % 2 for pid in seconds}
        meter.samples = [(k, {pid: shared_cost.Use(k * s, 0, 0) for pid, s in seconds.items()}) for k in range(8)]
        script = {"ends": range(8), "firsts": [1.0] * 8, "laters": [2.0] * 24, "clips": [0.25] * 8}
        script |= {"parameters": 1, "tensors": 1}
        return shared_cost.Run([script | {"pid": pid, "counts": [n] * 8} for pid, n in enumerate(counts)], meter)

    alone, seconds = run({0: 1 + 3 * 2 + 5}, 4), {0: 1 + 2 + 5 + 0.5, 1: 1 + 2 + 0.25 + 1.0, 2: 1.5, 3: 0.0}
    rows = shared_cost.time_rows(alone, run(seconds, 2, 2), [0.5])
    assert [row.median for row in rows[:5]] == pytest.approx([6, 1, 2, 3, 0])
    with pytest.raises(shared_cost.Failed, match="the helper has worked in only 0 of 3"):
        shared_cost.time_rows(alone, run(seconds, 4, 0), [0.5])


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({}, None),
        ({"helped": 0.0}, "the helper has done no work"),
        ({"last": torch.full((3,), 1.001)}, "the weights are 0.001 of their way"),
        ({"last": torch.full((3,), math.nan)}, "the weights are nan"),
        ({"ends": [0.0]}, "has taken 1 of 6 steps"),
    ],
)
def test_a_shared_run_on_a_device_must_equal_its_twin(change, error, monkeypatch: pytest.MonkeyPatch) -> None:
    twin = twins.Trained(torch.zeros(3), torch.ones(3), [*range(6)], 0.0)
    shared = twin._replace(**{"helped": 0.5} | change)
    monkeypatch.setattr(twins, "train", lambda device, launcher=(): shared if launcher else twin)
    exact, _, ahead = gpu.launched("cpu")
    assert exact.has_passed == (error is None)
    assert (error or "0 from the lone weights, 50% at the helper") in exact.result
    assert not ahead.has_passed


def test_all_scripts_exist_and_are_used() -> None:
    scripts = {automatic.SCRIPT, pace.SCRIPT, race.SCRIPT, real.TRAINER.name, real.LOOP.name, straggler.DDP.script}
    scripts |= {system.script for system in (*stacks.OTHERS, stacks.Launched.of(ob.methods.ASGD()))}
    shared = {"many_tensors.py", "finetuner.py", "stack.py", "starting_line.py", "torchft_manager.py"}
    shared |= {
        "gradient_clock.py",
        "small_jobs.py",
        race.ACCUMULATING_SCRIPT,
        commands.SCRIPT.name,
        commands.PORTED.name,
        cuts.SCRIPT.name,
        ddp.SCRIPT.name,
        median.SCRIPT.name,
        shared_cost.SCRIPT.name,
        twins.SCRIPT.name,
    }
    assert scripts | shared == {path.name for path in (ROOT / "benchmarks" / "peers").glob("*.py")}


def test_without_a_gpu_the_result_has_a_note(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu.torch.cuda, "is_available", lambda: False)
    (row,) = gpu.run()
    assert math.isnan(row.median)
    assert row.note == "no GPU was found"


def test_the_gpu_report_is_a_table_even_if_a_measurement_fails(capsys: pytest.CaptureFixture[str]) -> None:
    def full() -> str:
        raise gpu.torch.OutOfMemoryError("no | room\nleft")

    checks = [*gpu.machine("cpu"), gpu.attempt("small", lambda: gpu.coding("cpu", gpu.ADAPTERS[:2]))]
    assert (gpu.show(checks), gpu.show([gpu.attempt("large", full), *checks])) == (0, 1)
    lines = capsys.readouterr().out.splitlines()[-6:]
    assert {line.count("|") for line in lines} == {3}
    assert lines[2] == "| large | **FAILED**: OutOfMemoryError: no / room left |"
    assert lines[-1].endswith(" ms for a gradient |")


def test_the_gpu_report_has_a_row_for_each_label_of_its_tests(tmp_path: Path) -> None:
    def case(label: str, outcome: str = "") -> str:
        return f'<testcase name="t"><properties><property name="gpu" value="{label}"/></properties>{outcome}</testcase>'

    cases = case("a"), case("a", "<skipped/>"), case("b"), case("b", '<failure message="1 != 2"/>')
    (results := tmp_path / "results.xml").write_text(f"<testsuite>{''.join(cases)}</testsuite>")
    rows = [("a", "1 passed, 1 skipped", True), ("b", "1 failed, 1 passed; t: 1 != 2", False)]
    assert list(gpu.by_marker(results)) == rows


def test_the_gpu_benchmark_measures_on_any_device() -> None:
    rows = gpu.training(gpu.problem("cpu", images=64, batch=4), workers=1, gradients=6, repeats=1)
    assert all(row.median > 0 for row in rows)
    assert [row.unit for row in gpu.steps("cpu", 2, 64)] == ["ms"] * 4
    exchanged = gpu.exchanges("cpu", {"3 k": 3000})
    assert [row.unit for row in exchanged] == ["ms", "ms", "x"]
    assert all(row.median > 0 for row in exchanged)


@pytest.mark.skipif(not Path("/sys/class/net/lo").exists(), reason="namespaces need Linux")
def test_a_second_benchmark_leaves_the_machines_of_the_first_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    commands = []
    monkeypatch.setattr(namespaces, "command", lambda *words: commands.append(words))
    monkeypatch.setattr(namespaces, "BRIDGE", "lo")  # a device that exists
    with pytest.raises(FileExistsError, match="another benchmark is running"), namespaces.machines(["1gbit"]):
        pass
    assert not commands


def test_machines_free_the_names_of_their_links_for_the_next_run(monkeypatch: pytest.MonkeyPatch) -> None:
    commands = []
    monkeypatch.setattr(namespaces, "command", lambda *words: commands.append(words))
    monkeypatch.setattr(namespaces, "BRIDGE", "no-such-bridge")
    with namespaces.machines(["1gbit"] * 2):
        pass
    added, deleted = ({each[3] for each in commands if each[1:3] == ("link", verb)} for verb in ("add", "delete"))
    assert added == deleted == {"no-such-bridge", "no-such-bridge0", "no-such-bridge1"}


def test_the_index_has_each_benchmark() -> None:
    lines = (ROOT / "benchmarks/README.md").read_text("utf-8").splitlines()
    assert sorted(line.split("`")[1] for line in lines if line.startswith("| `")) == sorted(benchmarks())


def test_a_rival_of_ddp_gets_epochs_until_its_mean_accuracy_is_there(monkeypatch) -> None:
    def train(way, job, epochs, examples, seed, **_):
        accuracy = {ddp.DDP: 56 + 2 * seed, "slowmo": 49 + 2 * epochs + 2 * seed, "gem": 10}[way]
        return [{"accuracy": accuracy, "seconds": epochs * (20 if way == ddp.DDP else 4)}]

    monkeypatch.setattr(ddp, "train", train)
    record = Record.new("ddp", "", ddp.measure(["race"], ["slowmo", "gem"], seeds=2), 0.0)
    assert record.find("slowmo", "race: epochs").values == (4,)
    assert math.isnan(record.find("gem", "race: time").median)
    assert [line[-1] for line in ddp.summary(record)[1:]] == ["1.00", "2.50"]


@pytest.mark.parametrize(("way", "need"), [(ddp.DDP, 14), (ddp.POST_LOCAL, 3), ("pull-gossip", 12), ("dana-ga", 26)])
def test_a_step_needs_its_gradient_and_the_transfers_that_do_not_overlap_with_it(way, need) -> None:
    assert ddp.need(way, gradient=2, transfer=12) == pytest.approx(need)
