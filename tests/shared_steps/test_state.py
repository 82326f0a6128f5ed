"""What a `StateWatch` names. `tests/system/twins` and `tests/system/habits` have whole runs."""

from functools import partial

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


SIZES: list[float] = []


def collect_globally(module, args, output):
    SIZES.append(1.0)


class Collector:
    def __init__(self):
        self.sizes = []

    def __call__(self, module, args, output):
        self.sizes.append(1.0)


def closure():
    def keep(name, module, args, output):
        outputs[name] = output.detach()

    outputs = {}
    return partial(keep, "last")


def keep_loss(module, args, output):
    module.loss = output.sum().item()


def watched(hook, reader="a callback"):
    """The watch after some micro-batches, whose outputs go up and down."""
    model = nn.Linear(1, 300)
    model.register_forward_hook(hook)
    watch = StateWatch(model)
    watch.reader = reader
    for k in range(WATCHED):
        watch.before()
        model(torch.tensor([k % 2 * 1.0]))
        watch.after()
    return watch


@pytest.mark.parametrize(
    ("hook", "name"),
    [(collect_globally, "SIZES"), (Collector(), "Collector.sizes"), (Collector().__call__, "Collector.sizes")],
)
def test_what_a_hook_collects_is_named_once(hook, name):
    assert watched(hook).advancing == name


@pytest.mark.parametrize(("hook", "name"), [(closure(), "the tensor outputs['last']"), (keep_loss, "model.loss")])
def test_an_overwritten_value_needs_the_last_micro_batch_only_if_it_has_a_reader(hook, name):
    watch = watched(hook)
    assert (watch.overwritten, watch.needs_last, watch.advancing) == ({name}, True, "")
    assert not watched(hook, reader="").needs_last


def micro_batch(watch, change=lambda: None):
    watch.before()
    change()
    watch.after()


def test_a_number_is_suspected_while_it_may_turn_out_to_advance():
    model, found = nn.Linear(1, 1), []
    watch = StateWatch(model)
    for number in 1, 2, 1:
        micro_batch(watch, partial(setattr, model, "number", number))
        found.append(watch.has_suspects)
    assert (found, watch.advancing) == ([True, True, False], "")


@pytest.mark.parametrize("earlier", [0, 3 * WATCHED])
def test_a_write_to_a_trained_parameter_is_found_in_any_micro_batch(earlier):
    watch = StateWatch(model := nn.Embedding(4, 8))
    for _ in range(earlier):
        micro_batch(watch, lambda: model(torch.tensor([1])).sum().backward())
    assert not watch.advancing
    model.max_norm = 0.1
    micro_batch(watch, lambda: model(torch.tensor([1])))
    assert watch.advancing == "the parameter weight"


@pytest.mark.parametrize("name", ["the parameter bias", "the buffer kept"])
def test_a_change_that_begins_late_is_found_when_the_watch_is_renewed(name):
    model = nn.Linear(1, 1)
    model.register_buffer("kept", torch.zeros(2))
    watch, change = StateWatch(model), partial(getattr(model, name.split()[-1]).data.add_, 0.1)
    for _ in range(WATCHED):
        micro_batch(watch)
    micro_batch(watch, change)
    assert not watch.advancing
    watch.renew()
    micro_batch(watch, change)
    assert watch.advancing == name
