import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from offbeat.runtime.protocol.accounts.jobs import Cut, PassResult
from offbeat.shared_steps.choice import Prospect
from offbeat.shared_steps.lag import CLEAR_GAIN, gain_ahead
from offbeat.shared_steps.plan import WorkerSpeed
from offbeat.shared_steps.script.cuts import (
    EXAMPLES,
    GRADIENT,
    SUM,
    BatchShape,
    Examples,
    GradientScale,
    Weighing,
    distances_of,
    plan_cuts,
    weights_of,
)

LIMIT = 1e-4
HALVES = [Cut(0, [0], 0.25), Cut(0, [1, 2, 3], 0.75)]


def even(count):
    return BatchShape(float(count), range(count), [1.0] * count)


def speeds(*paces, **helpers):
    return {worker: WorkerSpeed(pace, **helpers if worker else {}) for worker, pace in enumerate(paces)}


# plans


@given(
    st.lists(st.integers(1, 40), min_size=1, max_size=4),
    st.lists(st.floats(0.1, 10), min_size=2, max_size=5),
    st.integers(1, 16),
)
def test_a_plan_has_each_example_once_and_no_part_that_is_too_small(counts, paces, least):
    plan = plan_cuts(list(map(even, counts)), speeds(*paces), least)
    for index, count in enumerate(counts):
        cuts = [cut for cut in plan.cuts if cut.micro_batch == index]
        assert sorted(row for cut in cuts for row in cut.rows or range(count)) == list(range(count))
        assert all(len(cut.rows) >= least for cut in cuts if cut.rows)
    assert len(plan.cuts) < len(counts) + len(paces)
    assert plan.seconds <= sum(counts) * paces[0] * (1 + 1e-9)


@pytest.mark.parametrize(("paces", "sizes"), [((1, 1), [15, 15]), ((1, 2), [10, 20]), ((1, 1, 1), [10, 10, 10])])
def test_parts_suit_the_speeds(paces, sizes):
    assert plan_cuts([even(30)], speeds(*paces), 2).sizes == sizes


def test_a_helper_whose_link_takes_longer_than_the_step_gets_no_part():
    assert plan_cuts([even(30)], speeds(1, 1, delay=31.0), 2).cuts == [Cut(0)]


def test_the_worker_with_the_short_texts_gets_more_of_them():
    shape = BatchShape(8.0, [7, 6, 5, 4, 3, 2, 1, 0], [0.25] * 6 + [1.0] * 2)
    short, long = plan_cuts([shape], speeds(1, 1), 2).cuts
    assert (short.rows, short.trims, long.rows, long.trims) == ([2, 3, 4, 5, 6, 7], True, [0, 1], False)


@pytest.mark.parametrize(("link", "pays"), [(0.01, False), (4.0, True)])
def test_cut_steps_work_ahead_only_to_hide_the_link(link, pays):
    """Their parts were planned for other speeds, which the next plan mends."""
    prospect = Prospect([[13.0, 17.0]], speeds(1, 1, down=link, up=link), keeps_last=False, uncut=[[30.0]])
    assert (gain_ahead(prospect) >= CLEAR_GAIN) == pays


# weights


def audited(weighing, weights, whole, *parts, **records):
    passes = [
        PassResult(sketch, {name: [values[k]] for name, values in records.items()}, 1.0)
        for k, sketch in enumerate((whole, *parts))
    ]
    return weighing.add(distances_of(weights, passes, 0.0), LIMIT)


@pytest.mark.parametrize(("whole", "rule"), [([1, 1], SUM), ([0.25, 0.75], EXAMPLES), ([0.7, 0.3], "tokens")])
def test_an_audit_finds_the_rule_of_the_loss(whole, rule):
    weighing, weights = Weighing(), weights_of({"tokens": [7, 1, 1, 1]}, HALVES)
    assert not audited(weighing, weights, whole, [1, 0], [0, 1])
    assert weighing.rules == {rule}
    assert weighing.for_gradient(weights) == pytest.approx(whole)


@pytest.mark.parametrize("whole", [[0.5, 0.5], [math.nan, 1.0], [1.0]])
def test_no_rule_fits_a_loss_that_is_not_made_of_its_parts(whole):
    weighing, weights = Weighing(), weights_of({}, HALVES)
    assert GRADIENT in audited(weighing, weights, whole, [1, 0], [0, 1])
    assert weighing.for_gradient(weights) is None


def test_texts_of_equal_length_prove_nothing_about_uneven_ones():
    weighing = Weighing()
    equal, uneven = (weights_of({"tokens": counts}, HALVES) for counts in ([3] * 4, [7, 1, 1, 1]))
    audited(weighing, equal, [0.25, 0.75], [1, 0], [0, 1])
    assert weighing.for_gradient(equal) == [0.25, 0.75]
    assert weighing.for_gradient(uneven) is None
    audited(weighing, uneven, [0.7, 0.3], [1, 0], [0, 1])
    assert weighing.for_gradient(uneven) == [0.7, 0.3]


def test_each_record_has_a_rule_of_its_own_and_a_maximum_has_none():
    weighing, weights, gradients = Weighing(), weights_of({}, HALVES), ([1, 1], [1, 0], [0, 1])
    assert not audited(weighing, weights, *gradients, count=(4, 1, 3), mean=(5, 2, 6))
    assert weighing.whole("count", [[2], [5]], weights) == [7]
    assert weighing.whole("mean", [[4], [8]], weights) == [7]
    assert weighing.whole("unknown", [[4], [8]], weights) is None
    assert audited(weighing, weights, *gradients, most=(6, 2, 6)).keys() == {"most"}


# parts


def texts(*lengths, width=None, is_left=False):
    mask = (torch.arange(width or max(lengths)) < torch.tensor(lengths)[:, None]).long()
    mask = mask.flip(1) if is_left else mask
    return {"input_ids": mask * torch.arange(1, mask.shape[1] + 1), "attention_mask": mask}


def test_a_part_has_its_rows_of_all_that_has_one_entry_for_each_example():
    batch = {"x": torch.arange(4), "inner": (torch.eye(4), list("abcd")), "weights": torch.ones(3), "task": "sum"}
    part = Examples(batch).part(Cut(0, [1, 3]))
    assert (part["x"].tolist(), part["inner"][0].argmax(1).tolist(), part["inner"][1]) == ([1, 3], [1, 3], ["b", "d"])
    assert (len(part["weights"]), part["task"]) == (3, "sum")
    part["x"] += 1
    assert batch["x"].tolist() == [0, 1, 2, 3]


@pytest.mark.parametrize("batch", [3, ["a", "b"], (torch.ones(4), torch.ones(6)), torch.tensor(1.0)])
def test_a_batch_without_a_clear_first_dimension_has_no_examples(batch):
    assert Examples(batch).count == 0


@pytest.mark.parametrize(
    ("batch", "width"),
    [
        (texts(2, 3, 9), 3),
        (texts(2, 3, 9, width=16), 8),
        (texts(2, 3, 9, is_left=True), 9),
        (texts(2, 3, 9) | {"labels": torch.tensor([1] * 6 + [-100] * 3).expand(3, 9)}, 6),
    ],
)
def test_a_part_loses_only_columns_that_are_padding_in_all_its_tensors(batch, width):
    assert {len(each[0]) for each in Examples(batch).part(Cut(0, [0, 1], trims=True)).values()} == {width}


def test_a_scale_applies_to_its_own_pass_and_notes_a_backward_pass_outside():
    weight = torch.ones(1, requires_grad=True)
    scale = GradientScale([weight])
    for factor in 0.25, 0.5:
        scale.begin(factor)
        weight.sum().backward()
        scale.end()
    assert (weight.grad.item(), scale.has_seen_stray) == (0.75, False)
    weight.sum().backward()
    assert (weight.grad.item(), scale.has_seen_stray) == (1.75, True)
