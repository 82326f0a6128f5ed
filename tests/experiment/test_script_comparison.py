"""The scores of a script's runs, and what a comparison concludes from them."""

import math
import re

import pytest

from offbeat.experiment import Cell, Comparison, Key
from offbeat.experiment.scores import Score, number_in
from offbeat.experiment.script_comparison import NO_FASTER, ONE_SCORE, ScriptComparison
from offbeat.experiment.script_run import ScriptResult
from offbeat.replica.simulated.folder import SimulationStatus
from offbeat.trace import Event, Trace

pytestmark = pytest.mark.quick

LONE = [(100, 3.0), (200, 2.0), (300, 1.5), (400, 1.0)]


@pytest.mark.parametrize(
    ("pattern", "line", "number"),
    [
        (r"accuracy (\S+)", "RESULT 2.5 accuracy 0.75, done", 0.75),
        ("RESULT", "epoch 3 RESULT loss 2.5 accuracy 0.75", 2.5),
        (r"RESULT loss [\d.]+", "RESULT loss 2.5 accuracy 0.75", 2.5),
        ("top5", "top5: 91.5 %", 91.5),
        ("'eval_loss'", "{'eval_loss': '1.5e-03', 'epoch': 2}", 1.5e-3),
        ("reward", "reward=-12", -12),
        ("loss", "loss inf", math.inf),
        ("loss", "the loss is falling", None),
        ("loss", "accuracy 0.5", None),
    ],
)
def test_a_pattern_finds_its_number(pattern, line, number):
    assert number_in(line, re.compile(pattern)) == number


def test_without_an_evaluation_the_score_is_the_training_loss_at_the_end(tmp_path):
    trace = Trace()
    for step in range(50):
        trace.add(Event(step, 0, step, 0, 0.0, 0.0, math.nan if step == 49 else step))
    result = ScriptResult(trace, SimulationStatus(), "", "")
    score = Score.of(result, None, False)
    assert "the training loss" in str(score)
    assert score.curve(result, tmp_path)[-1] == (50, 46.5)


def comparison_of(score, seconds, lone=LONE, sign=1, tuned=None):
    def cell(label, gain, curve, seconds):
        key, curve = Key(label, 1 if label == "alone" else 4, 0, gain), [(step, sign * value) for step, value in curve]
        return Cell(key, {"score": curve[-1][1], "seconds": seconds, "lone_step": 2.0}, "", "", Trace(), curve)

    header = dict.fromkeys(["gradients", "speed", "network", "faults", "script", "name"])
    header |= {"methods": {"gem": ""}, "workers": [4], "seeds": [0], "gains": [1.0, 2.0] if tuned else [1.0]}
    cells = [cell("gem", 1.0, [(400, score)], seconds), cell("alone", 1.0, lone, 800.0)]
    cells += [cell("alone", 2.0, tuned, 800.0)] if tuned else []
    return ScriptComparison(header | {"score": vars(Score("evaluation", "it", sign < 0))}, cells)


@pytest.mark.parametrize("sign", [1, -1], ids=["a loss", "an accuracy"])
@pytest.mark.parametrize(
    ("score", "seconds", "step", "bound", "verdict"),
    [
        (1.6, 200.0, 300, 3.0, ""),
        (3.5, 200.0, 100, 1.0, NO_FASTER),
        (1.0, 900.0, 400, 8 / 9, NO_FASTER),
        (0.9, 200.0, None, math.nan, "better than alone"),
        (0.9, 900.0, None, math.nan, f"better, but {NO_FASTER}"),
        (math.nan, 200.0, None, math.nan, "no score"),
    ],
)
def test_the_payoff_follows_from_the_first_step_that_was_as_good(sign, score, seconds, step, bound, verdict):
    comparison = comparison_of(score, seconds, sign=sign)
    alone, row = comparison.rows()
    assert alone.label == "alone"
    assert comparison.payoff(row) == (step, pytest.approx(bound, nan_ok=True), verdict)
    assert any("only an upper bound" in note for note in comparison.notes()) == (step is not None)


def test_the_script_alone_counts_with_its_best_gain():
    comparison = comparison_of(1.6, 200.0, tuned=[(100, 1.5), (400, 0.5)])
    assert comparison.payoff(comparison.rows()[-1]) == (100, 1.0, NO_FASTER)


def test_one_score_at_the_end_gives_no_step():
    comparison = comparison_of(1.6, 200.0, lone=LONE[-1:])
    assert comparison.payoff(comparison.rows()[-1]).step is None
    assert ONE_SCORE in comparison.notes()
    assert comparison.table()[0] == ["method", "workers", "it", "simulated seconds"]


def test_it_is_read_as_it_was_written(tmp_path):
    (comparison := comparison_of(math.nan, math.nan)).write(tmp_path)
    assert ScriptComparison.read(tmp_path).table() == comparison.table()
    with pytest.raises(ValueError, match="holds the comparison of a script, not of a task"):
        Comparison.read(tmp_path)
    (tmp_path / "comparison.json").write_text('{"format": "offbeat script comparison 1"}', "utf-8")
    with pytest.raises(ValueError, match="is damaged"):
        ScriptComparison.read(tmp_path)
