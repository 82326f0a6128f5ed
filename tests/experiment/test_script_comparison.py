"""What a comparison concludes from the scores of a script's runs."""

import csv
import math
from dataclasses import asdict, replace
from xml.etree import ElementTree

import pytest

from offbeat.cli import display, main
from offbeat.cli.compare import _show_best
from offbeat.experiment import Cell, Comparison, Key
from offbeat.experiment.script_comparison import (
    EVALUATE_MORE,
    KEEPS_BEST,
    NO_FASTER,
    TOO_FEW,
    Score,
    ScriptComparison,
    seconds_at,
)
from offbeat.experiment.script_run import UserProgram
from offbeat.report import comparison_pictures, page
from offbeat.trace import Event, Trace

pytestmark = pytest.mark.quick

LONE = [3.0, 2.0, 1.5, 1.0]
"""The scores of the script alone, one after each 200 seconds."""


def cell_of(label, scores, seconds=200.0, gain=1.0, seed=0, workers=4):
    """A run of 400 steps, with evenly spaced ``scores``."""
    curve = [(400 * k // len(scores), score) for k, score in enumerate(scores, 1)]
    key = Key(label, 1 if label == "alone" else workers, seed, gain)
    return Cell(key, {"score": scores[-1], "seconds": seconds}, "", "", Trace(), curve)


def comparison_of(*cells, lone=LONE, sign=1, **settings):
    """With the ``sign`` -1, all scores are negated, and higher ones are better."""
    seeds, gains = (sorted({getattr(cell.key, name) for cell in cells}) for name in ("seed", "gain"))
    others = [cell.key for cell in cells if cell.key.label != "alone"]
    header = dict.fromkeys(["gradients", "speed", "network", "faults", "target", "adapts"])
    header |= {"script": ["train.py"], "name": "train.py", "imports": [], "is_trainer": False}
    header |= {"methods": {key.label: "" for key in others}, "workers": sorted({key.workers for key in others})}
    header |= {"seeds": seeds, "gains": gains, "score": asdict(Score("output", r"val loss (\S+)", sign < 0))}
    signed = [
        replace(cell, curve=[(step, sign * x) for step, x in cell.curve], figures=cell.figures | {"score": sign * last})
        for cell in (*(cell_of("alone", lone, 800.0, seed=seed) for seed in seeds), *cells)
        for last in [cell.figures["score"]]
    ]
    return ScriptComparison(header | settings, signed)


def lines_of(comparison):
    """The rows of the table, each by its titles, and without its empty columns."""
    titles, *lines = comparison.table()
    return [{title: text for title, text in zip(titles, line, strict=True) if text} for line in lines]


@pytest.mark.parametrize("sign", [1, -1], ids=["a loss", "an accuracy"])
@pytest.mark.parametrize(
    ("scores", "seconds", "shown"),
    [
        ([3.0, 2.5, 2.0, 1.5], 200, {"to target": "175", "speed-up": "2.9", "at least": "2.0"}),
        ([3.0, 2.5, 2.0, 1.8], 200, {"to target": "never"}),
        (
            [1.5, 1.2, 1.0, 0.9],
            200,
            {"to target": "by 50", "speed-up": "10.0", "at least": "8.0", "": "better than alone"},
        ),
        (LONE, 800, {"to target": "500", "speed-up": "1.0", "": NO_FASTER}),
        (LONE, 1600, {"to target": "1,000", "speed-up": "0.5", "": NO_FASTER}),
        (LONE, 640, {"to target": "400", "": TOO_FEW}),
        ([3.0, 2.5, 2.0, 1.8], 900, {"to target": "never", "": NO_FASTER}),
        ([3.0, math.nan, 1.5, 1.5], 200, {"to target": "133", "speed-up": "3.8", "at least": "2.6"}),
        ([3.0, 1.0, 1.0, math.nan], 200, {"to target": "-", "": "no score"}),
    ],
)
def test_a_row_has_its_time_to_the_target_and_the_ratio_to_the_script_alone(sign, scores, seconds, shown):
    alone, line = lines_of(comparison_of(cell_of("gem", scores, seconds), sign=sign, target=sign * 1.75))
    assert alone["to target"] == "500"
    assert {title: line[title] for title in line.keys() & {"to target", "speed-up", "at least", ""}} == shown


@pytest.mark.parametrize("lone", [[1.0], [1.1, 1.0]], ids=["one evaluation", "two"])
def test_the_wait_for_the_first_evaluation_is_no_speed_up(lone):
    comparison = comparison_of(cell_of("gem", [5.0, 4.0]), lone=lone)
    assert "speed-up" not in comparison.table()[0]
    assert lines_of(comparison)[1][""] == TOO_FEW
    assert EVALUATE_MORE in comparison.notes()


def test_a_target_that_the_untrained_model_meets_gives_no_speed_up():
    comparison = comparison_of(cell_of("gem", LONE), target=9.0)
    comparison = replace(comparison, cells=[replace(c, curve=[(0, 5.0), *c.curve]) for c in comparison.cells])
    assert "speed-up" not in comparison.table()[0]


@pytest.mark.parametrize(("sign", "target"), [(1, 1.235), (-1, -1.235)])
def test_without_a_target_all_runs_of_the_best_method_and_of_the_script_alone_reach_the_named_one(sign, target):
    ends = {("gem", 0): 1.1, ("gem", 1): 1.23412, ("asgd", 0): 1.2, ("asgd", 1): 1.3}
    comparison = comparison_of(*(cell_of(name, [3.0, end], seed=k) for (name, k), end in ends.items()), sign=sign)
    assert f"The target is {target}, which the script alone and the best method, gem with" in " ".join(
        comparison.notes()
    )
    _, gem, asgd = lines_of(comparison)
    assert "speed-up" in gem
    assert "speed-up" not in asgd
    assert asgd[""] == "reaches the target in 1 of 2 runs"


def test_a_target_that_only_a_method_reaches_gives_its_time_and_no_ratio():
    comparison = comparison_of(cell_of("gem", [1.0, 0.0]), target=0.5)
    assert [line["to target"] for line in lines_of(comparison)] == ["never", "150"]
    assert "speed-up" not in comparison.table()[0]


def test_the_script_alone_counts_with_the_gain_that_is_first_at_the_target():
    early = cell_of("alone", [2.0, 1.5, 1.4, 1.4], 800.0, gain=2.0)
    assert lines_of(comparison_of(cell_of("gem", [2.0, 1.5], 100.0), early, target=1.75))[-1]["speed-up"] == "4.0"


def test_the_time_of_a_step_is_that_of_the_trace():
    trace = Trace()
    for step, seconds in enumerate([1.0, 2.0, 10.0, 11.0]):
        trace.add(Event(seconds, 0, step, 0, 0.0, 0.0, 1.0))
    cell = Cell(Key("gem", 4, 0), {"seconds": 12.0}, "", "", trace, [(4, 1.0)])
    assert seconds_at(cell, [0, 2, 3, 4]) == [0, 2, 10, 12]
    assert seconds_at(replace(cell, curve=[(6, 1.0)]), [4, 5, 6]) == [11, 11.5, 12]  # the trace has lost two steps


def test_a_lucky_first_minibatch_does_not_reach_the_target():
    cell = cell_of("gem", [3.0, 2.0, 1.5, 1.2])
    comparison = comparison_of(replace(cell, curve=[(1, 0.1), *cell.curve]), score=asdict(Score("loss", "loss")))
    assert lines_of(comparison)[1]["to target"] == "200"
    assert "" not in lines_of(comparison)[1]


def test_a_run_that_fell_back_says_so_unless_its_script_keeps_the_best_model():
    comparison = comparison_of(cell_of("gem", [3.0, 1.2, 2.5]), lone=[3.0, 1.0, 1.05])
    assert [line.get("", "").split(";")[0] for line in lines_of(comparison)] == ["", "fell back from 1.200"]
    assert KEEPS_BEST in comparison.notes()
    best = comparison.judged(None, True)
    assert [line["val loss"] for line in lines_of(best)] == ["1.000", "1.200"]
    assert "fell back" not in str(best.table())
    assert "the best number in the lines" in best.notes()[0]


def test_a_run_that_the_watchdog_has_failed_is_called_diverged():
    comparison = comparison_of(replace(cell_of("gem", [9.0]), failure="Watchdog"))
    assert lines_of(comparison)[1][""] == comparison.records()[1]["remarks"] == "diverged"


def test_a_refusal_has_its_first_words_in_the_row_and_all_below_the_table():
    message = "train.py is refused: gem cannot take Adadelta: Adadelta is not supported. Take another method"
    comparison = comparison_of(replace(cell_of("gem", [math.nan]), failure="Refused", message=message))
    assert lines_of(comparison)[1][""] == "refused: cannot take Adadelta"
    assert comparison.explanations() == [f"gem, 4 workers, seed 0: {message}"]


@pytest.mark.parametrize("width", [50, 80])
def test_a_narrow_terminal_cuts_no_name_and_no_number(width, monkeypatch, capsys):
    monkeypatch.setattr(display, "out", display.Output(width=width))
    comparison = comparison_of(cell_of("gem(kappa=0.01)", [3.0, 1.2, 2.5]), target=1.75)
    display.show_table(comparison)
    assert {word for line in comparison.table() for text in line for word in text.split()} <= {
        *capsys.readouterr().out.partition("The score")[0].split()
    }


def recommendation(comparison, capsys):
    _show_best(comparison, UserProgram(["train.py"], [], {}))
    return capsys.readouterr().out


def test_a_recommendation_says_if_the_script_alone_did_better(capsys):
    worse, better = (comparison_of(cell_of("gem", [3.0, score])) for score in (1.00001, 0.9))
    assert "the script alone did better, 1.00000 against 1.00001" in recommendation(worse, capsys)
    assert "The script alone did better than every method: 1.00000 against 1.00001." in worse.notes()
    assert "did better" not in recommendation(better, capsys) + "".join(better.notes())


def test_with_a_target_the_first_method_there_is_recommended(capsys):
    cells = cell_of("gem", [3.0, 0.5]), cell_of("asgd", [1.5, 1.2])
    assert "--method gem" in recommendation(comparison_of(*cells), capsys)
    text = recommendation(comparison_of(*cells, target=1.6), capsys)
    assert "did better, 1.000 against 1.200): offbeat launch --method asgd" in text


def test_an_unchanged_script_needs_a_port_to_be_launched(capsys):
    comparison = comparison_of(cell := cell_of("gem", LONE))
    assert "port" not in recommendation(comparison, capsys)
    cell.trace.header["unchanged"] = True
    assert "train.py needs a port first" in recommendation(comparison, capsys)


def sheet(path):
    with path.open(newline="", encoding="utf-8") as file:
        return list(csv.DictReader(file))


def test_the_folder_gets_sheets_in_which_no_text_is_a_formula_and_pictures_with_named_axes(tmp_path):
    page(comparison_of(cell_of("=1+1", [3.0, 2.5, 2.0, 1.5]), sign=-1, target=-1.75), tmp_path)
    _, row = sheet(tmp_path / "table.csv")
    assert (row["method"], row["score"], row["seconds_to_target"], row["score_spread"]) == (
        "'=1+1",
        "-1.5",
        "175.0",
        "",
    )
    assert float(row["speedup"]) == pytest.approx(500 / 175)
    assert list(sheet(tmp_path / "curves.csv")[-2].values()) == [
        "'=1+1",
        "4",
        "1.0",
        "0",
        "score",
        "300",
        "150.0",
        "-2.0",
    ]
    assert ElementTree.parse(tmp_path / "score.svg").getroot().tag.endswith("svg")
    assert "val loss (higher is better)" in (tmp_path / "score.svg").read_text("utf-8")


def test_the_curve_of_32_workers_is_as_wide_as_that_of_one():
    figure = comparison_pictures.script_drawings(comparison_of(cell_of("gem", LONE, 25.0, workers=32)))["score"][1]()
    axes = figure.axes[0]
    place = axes.transData + axes.transAxes.inverted()
    for line in axes.lines[:2]:
        across = place.transform(line.get_xydata())[:, 0]
        assert 0 < across[0] < across[-1] - 0.2 < 0.8


def test_report_takes_another_target_and_changes_no_stored_result(tmp_path, capsys):
    comparison_of(cell_of("gem", [3.0, 2.5, 2.0, 1.5])).write(tmp_path)
    stored = (tmp_path / "comparison.json").read_bytes()
    assert main(["report", "--target", "1.75", str(tmp_path)]) == 0
    assert "The target is 1.75." in capsys.readouterr().out
    assert sheet(tmp_path / "table.csv")[1]["seconds_to_target"] == "175.0"
    assert (tmp_path / "comparison.json").read_bytes() == stored
    assert main(["report", "--target", "nan", str(tmp_path)]) == 2
    assert "--target nan: must be a finite number" in capsys.readouterr().err


def test_it_is_read_as_it_was_written(tmp_path):
    (comparison := comparison_of(cell_of("gem", [math.nan], math.nan))).write(tmp_path)
    assert ScriptComparison.read(tmp_path).table() == comparison.table()
    with pytest.raises(ValueError, match="holds the comparison of a script, not of a task"):
        Comparison.read(tmp_path)
    (tmp_path / "comparison.json").write_text('{"format": "offbeat script comparison 1"}', "utf-8")
    with pytest.raises(ValueError, match="is damaged"):
        ScriptComparison.read(tmp_path)
