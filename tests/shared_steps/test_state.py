"""Which buffers a `StateWatch` names. `tests/system/twins` has the other kinds of state."""

import pytest
import torch
from torch import nn

from offbeat.shared_steps.script.state import WATCHED, StateWatch

pytestmark = pytest.mark.quick


def follow_scores(model: nn.Module, k: int) -> None:
    model.kept.lerp_(torch.eye(4)[k % 4], 0.5)  # its sum stays 1


def grow_a_cache(model: nn.Module, k: int) -> None:
    model.kept = torch.arange(4.0 + k // 3)


@pytest.mark.parametrize(
    ("change", "persistent", "name"),
    [
        (follow_scores, True, "the buffer kept"),
        (follow_scores, False, "the unsaved buffer kept"),
        (grow_a_cache, False, ""),
    ],
)
def test_a_running_mean_is_named_whether_it_is_saved_or_not_and_a_cache_is_not(change, persistent, name):
    model = nn.Linear(1, 1)
    model.register_buffer("kept", torch.full((4,), 0.25), persistent)
    watch = StateWatch(model)
    for k in range(WATCHED):
        watch.before()
        change(model, k)
        watch.after()
    assert watch.advancing == name
