"""What `TrainerSums` takes for a sum. `tests/system/twins` has whole runs."""

from collections import defaultdict
from types import SimpleNamespace

import pytest
import torch

pytest.importorskip("transformers")
from offbeat.integrations.huggingface.sharing import OperationCounts, TrainerSums

SIZES = [5, 3, 8, 2, 9, 4, 7, 1, 6, 10, 2, 11] * 2


class Worker:
    def __init__(self, is_helper):
        self.trainer, self.is_helper, self.reports = SimpleNamespace(figures={"x": 0}), is_helper, []
        self.sums = TrainerSums(self.trainer, self.reports.append)

    def compute(self, change, step, size):
        self.sums.begin(step, takes_step=not self.is_helper)
        with self.sums.micro_batch() as records:
            self.sums.note_read("figures", figures := self.trainer.figures)
            figures["x"] = change(figures["x"], size, step)
        return records


def shared(change, resets=False):
    """The main worker after steps of three micro-batches, of which it computes the last, and its value after each."""
    main, helper, values = Worker(False), Worker(True), []
    for step in range(len(SIZES) // 3):
        received = defaultdict(list)
        for size in SIZES[3 * step : 3 * step + 2]:
            for name, number in helper.compute(change, step, size):
                received[name].append(number)
        main.compute(change, step, SIZES[3 * step + 2])
        main.sums.add(received)
        values.append(main.trainer.figures["x"])
        if resets:
            main.trainer.figures["x"] = 0
    return main, values


def test_a_sum_gets_all_that_helpers_have_added_also_before_it_was_known_as_one():
    main, values = shared(lambda x, size, step: x + size)
    assert (values[-1], type(values[-1]), main.reports) == (sum(SIZES), int, [])
    assert main.sums.state() == {"figures['x']": sum(SIZES)}


def test_a_sum_that_each_log_resets_gets_nothing_of_earlier_steps():
    _, values = shared(lambda x, size, step: x + size, resets=True)
    assert values[:2] == [SIZES[2], SIZES[5]]  # too early to tell
    assert values[2:] == [sum(SIZES[k : k + 3]) for k in range(6, len(SIZES), 3)]


@pytest.mark.parametrize(
    ("change", "last"),
    [(lambda x, size, step: size, 11), (lambda x, size, step: max(x, size), 11), (lambda x, size, step: step + 1, 8)],
    ids=["the last value", "a maximum", "a function of the step"],
)
def test_nothing_is_added_to_a_number_that_is_no_sum(change, last):
    main, values = shared(change)
    assert values[-1] == last >= max(values)
    assert main.sums.state() == {}


@pytest.mark.parametrize(("has_own", "expected"), [(False, [4, 6]), (True, [4, 6, 4])])
def test_a_trainer_counts_the_operations_for_each_size_once_unless_the_program_does_that(has_own, expected):
    trainer, sizes = SimpleNamespace(model=None, **({"floating_point_ops": None} if has_own else {})), []

    def count(inputs):
        sizes.append(inputs["input_ids"].numel())
        return 10 * sizes[-1]

    counts = OperationCounts(trainer)
    found = [counts.of({"input_ids": torch.zeros(shape)}, count) for shape in [(2, 2), (2, 3), (1, 4)]]
    assert (found, sizes) == ([40, 60, 40], expected)
