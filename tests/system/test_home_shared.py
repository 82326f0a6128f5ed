"""Shared steps on a few PCs, on the virtual clock, against the same script alone: see `tests.system.home.shared`."""

from dataclasses import replace

import pytest
import torch

from tests.support.cases import matrix_except_every
from tests.system.home.schedule import Schedule
from tests.system.home.shared import SharedTraits, drawn, drawn_ahead, play

TWO, FOUR = {"paces": (1.0, 1.0), "loading": 10.0}, {"paces": (1.0,) * 4, "joins": (0, 0, 0), "loading": 10.0}
MEETINGS = {
    "undisturbed, in float32": Schedule(SharedTraits(scaler=True, clamps=True, dtype=torch.float32), **TWO),
    "undisturbed, in blocks": Schedule(SharedTraits(), **TWO, in_blocks=True),
    "guests fail": Schedule(SharedTraits(), ((9, "restart", 1), (20, "freeze", 2), (30, "bad card", 3)), **FOUR),
    "the main worker pauses": Schedule(SharedTraits(evaluates=True), ((30, "pause", 0),), **TWO),
    "a resume": Schedule(SharedTraits(read_ahead=9), ((30, "resume", 0),), **TWO),
    "the host is stopped while the main worker's buffers travel": Schedule(
        SharedTraits(epochs=4, examples=136, accumulate=8, read_ahead=9, momentum=None),
        ((10, "restart", 1), (82, "refusal", 1), (84, "resume", 0), (96, "resume", 0)),
        (1.0, 0.5, 2.0, 1.0),
        joins=(0, 0, 11),
        in_blocks=True,
        seed=12,
    ),
    "the host dies between a helper's job and its step": Schedule(
        SharedTraits(epochs=2, examples=268, scaler=True, momentum=None),
        ((8, "host crash", 0),),
        (1.0, 0.5, 2.0, 1.0),
        joins=(0, 0, 0),
        loading=10.0,
        snapshots=10.0,
        seed=77,
    ),
    "the host dies after a resume, before a snapshot says that steps are shared": Schedule(
        SharedTraits(epochs=1, examples=532, accumulate=8, momentum=None),
        ((1, "resume", 0), (19, "host crash", 0)),
        (1.0, 2.0, 1.0, 2.0),
        joins=(114, 0, 0),
        loading=10.0,
        snapshots=10.0,
        seed=79,
    ),
    "a takeover": Schedule(SharedTraits(), ((50, "takeover", 1),), **FOUR),
}


@pytest.mark.parametrize("name", MEETINGS)
def test_where_sharing_meets_another_feature_the_run_is_as_alone(name):
    assert not play(MEETINGS[name])


@pytest.mark.parametrize("seed", matrix_except_every(8, range(64)))
def test_drawn_schedules_with_shared_steps_are_as_alone(seed):
    assert not play(drawn(seed))


@pytest.mark.parametrize("seed", matrix_except_every(8, range(64)))
def test_drawn_schedules_with_helpers_that_work_ahead_count_each_example_once(seed):
    assert not play(drawn_ahead(seed))


def test_a_takeover_from_a_copy_whose_checkpoint_is_newer_than_its_snapshot():
    """Before that, the main worker fails, so that steps are repeated. Their records count once."""
    lines = []
    events = (48, "error", 0), (107, "restart", 2), (109, "takeover", 1)
    assert not play(replace(drawn_ahead(137), events=events), lines.append)
    assert [line for line in lines if "and repeats all later steps. The trace begins here" in line]
    assert [line for line in lines if "goes back to the checkpoint" in line]
    assert not [line for line in lines if "estimate" in line]
