"""The score of a script's run: from its output, its evaluations or its training loss."""

import math
from dataclasses import replace

import pytest

from offbeat.experiment.script_comparison import NoScore, Score
from offbeat.experiment.script_run import OUTPUT, ScriptResult
from offbeat.replica.simulated.driver import ScriptRecord
from offbeat.replica.simulated.folder import SimulationOrder, SimulationStatus
from offbeat.trace import Event, Trace

pytestmark = pytest.mark.quick

ANY, DIGITS = r"loss (\S+)", r"loss ([\d.]+)"


def printed(folder, pattern, *lines):
    (folder / OUTPUT).write_text("\n".join(lines), "utf-8")
    return Score("output", pattern).read(ScriptResult(Trace(), SimulationStatus(), "", ""), folder)[1]


@pytest.mark.parametrize(
    ("pattern", "line", "number"),
    [
        (r"accuracy (\S+)", "RESULT 2.5 accuracy 0.75, done", 0.75),
        ("RESULT", "epoch 3 RESULT loss 2.5 accuracy 0.75", 2.5),
        (r"RESULT loss [\d.]+", "RESULT loss 2.5 accuracy 0.75", 2.5),
        ("top5", "top5: 91.5 %", 91.5),
        ("Acc@1", " *   Acc@1 80.250 Acc@5 99.000", 80.25),
        ("acc", "acc top-1 95.3%", 95.3),
        ("'eval_loss'", "{'eval_loss': '1.5e-03', 'epoch': 2}", 1.5e-3),
        ("reward", "reward=-12", -12),
        (r"loss([\d.]+)", "loss0.53", 0.53),
        (r"loss-([\d.]+)", "saved loss-0.53.pt", 0.53),
        (r"loss(\S+)", "loss-0.53", -0.53),
        (r".*([\d.]+)$", "loss 0.25", 0.25),
        (r"(val_f1 \S+)", "val_f1 0.25", 0.25),
        (r"^\d+,([\d.]+),", "3,0.25,0.91", 0.25),
        (r"Accuracy: (\d+)/", "Accuracy: 953/1000 (95%)", 953),
        (r"\((\d+)%", "Accuracy: 953/1000 (95%)", 95),
        (r"train/val \S+/(\S+)", "train/val 0.5/0.7", 0.7),
        (r"([\d.]+) ppl", "1,234.5 ppl", 1234.5),
    ],
)
def test_a_pattern_finds_its_number(tmp_path, pattern, line, number):
    assert printed(tmp_path, pattern, line) == number


@pytest.mark.parametrize("pattern", [ANY, DIGITS, r"loss (\d+\.\d{4})", r"loss [\d.]+", "loss"])
@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("1,234.5", 1234.5),
        ("1,234,567", 1234567),
        ("1\u202f234.5", 1234.5),
        ("1.5000e-03", 0.0015),
        ("1.e-03", 0.001),
        ("-0.5", -0.5),
        ("\u22120.5", -0.5),
        ("\x1b[38:5:196m0.2500\x1b(B\x1b[m", 0.25),
        ("\x1b]8;;file://3\x1b\\0.2500", 0.25),
        ("Infinity", math.inf),
        ("-inf", -math.inf),
        ("nan", math.nan),
        ("NaN", math.nan),
    ],
)
def test_the_last_number_is_read_whole_whatever_the_pattern_has_of_it(tmp_path, pattern, text, number):
    found = printed(tmp_path, pattern, "loss 9.0000, step 1", f"loss {text}, step 2", "done in 3 s")
    assert found == pytest.approx(number, nan_ok=True)


def test_a_diverged_run_is_found_in_a_line_with_padding_and_other_numbers(tmp_path):
    lines = [f"step {k}: train {x:6.4f}, val {x:6.4f}" for k, x in enumerate([2.5, math.nan])]
    assert math.isnan(printed(tmp_path, r"train [\d.]+, val ([\d.]+)", *lines))


@pytest.mark.parametrize("pattern", [ANY, DIGITS, "loss"])
@pytest.mark.parametrize(
    "text",
    ["0,25", "1,234", "1.234,5", "12,34,567.8", "953/1000", "1.2k", "1.2.3", "\u20130.5", "2\u00d710^3", "None", "N/A"],
)
def test_an_unreadable_last_number_is_refused_by_its_text(tmp_path, pattern, text):
    with pytest.raises(NoScore) as refusal:
        printed(tmp_path, pattern, "loss 9.0 at step 1", f"loss {text} at step 2")
    assert f" {text} " in str(refusal.value)


@pytest.mark.parametrize(
    ("pattern", "line", "message"),
    [
        (r"loss ([\d.]+),", "loss 1,234.5, step 2", "divides 1,234.5 at a comma"),
        (ANY, "loss diverged", "has no number"),
        ("accuracy", "loss 0.5", "no line of"),
    ],
)
def test_a_line_without_a_clear_number_lets_no_earlier_one_count(tmp_path, pattern, line, message):
    with pytest.raises(NoScore, match=message):
        printed(tmp_path, pattern, "loss 9.0, step 1", line)


def test_other_lines_without_a_number_are_passed_over(tmp_path):
    assert printed(tmp_path, DIGITS, "loss None", "loss 0.5", "loss curves are in -1.png", "info: nan") == 0.5


@pytest.mark.parametrize(
    ("pattern", "title"),
    [
        (r"val\s+loss ([\d.]+)", "val loss"),
        (r'"perplexity": (\S+)}', "perplexity"),
        (r"step \d+: .*Acc@1", "Acc@1"),
        (r"([\d.]+)$", "score"),
    ],
)
def test_a_printed_score_is_named_by_its_pattern(pattern, title):
    assert Score("output", pattern).title == title


def test_without_an_evaluation_the_score_is_the_training_loss_at_the_end(tmp_path):
    trace = Trace()
    for step in range(50):
        trace.add(Event(step, 0, step, 0, 0.0, 0.0, math.nan if step == 49 else step))
    result = ScriptResult(trace, SimulationStatus(), "", "")
    score = Score.of(result, None, False)
    assert "the training loss" in str(score)
    assert score.read(result, tmp_path)[1] == 46.5


@pytest.mark.parametrize(("kept", "value", "points"), [("val", 1.0, 3), ("step", 7.0, 4)])
def test_the_score_is_that_of_the_kept_model_if_an_evaluation_has_chosen_it(tmp_path, kept, value, points):
    record = ScriptRecord(tmp_path, SimulationOrder(""))
    for loss in 3.0, 1.0, 2.0:
        record.add_step(loss, None, 0.0)
        record.add_evaluation({"val": loss}, "val", False)
    record.end(None)
    record.keep_model(kept, 1.0, False)
    record.add_evaluation({"val": 7.0}, "val", False)  # on the test data
    result = ScriptResult(record.trace, SimulationStatus.read(tmp_path), "", "")
    curve, found = (score := Score.of(result, None, False)).read(result, tmp_path)
    assert (found, len(curve), "best checkpoint" in str(score)) == (value, points, kept == "val")
    assert replace(score, keeps_best=None).read(result, tmp_path)[1] == 7.0  # as in a comparison of 0.12.0 that goes on
