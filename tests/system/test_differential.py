"""Scripts that are drawn from traits, each on a drawn path, against their plain loop.

A test that fails names its seeds. ``python -m tests.system.differential SEED`` repeats one.
"""

import pytest

from tests.support.cases import matrix_except
from tests.system.differential.checks import play, violations
from tests.system.differential.draws import CHOICES, draw

SEEDS, CHUNK = 250, 25


@pytest.mark.parametrize("first", matrix_except(range(0, SEEDS, CHUNK), 0))
def test_a_ported_script_is_right_or_refused(first: int) -> None:
    broken = {seed: violations for seed in range(first, first + CHUNK) if (violations := play(seed))}
    assert not broken


@pytest.mark.parametrize(
    "seed",
    [2176, 2739, 4271, 4510],
    ids=[
        "an edit before a restart",
        "float16 with a scaler",
        "a step's schedule after a skip",
        "an epoch's after a skip",
    ],
)
def test_a_rare_draw_with_a_restart_is_right(seed: int) -> None:
    assert not play(seed)


@pytest.mark.parametrize("timing", [212, 216, 219])
def test_a_latecomer_may_take_its_first_step_itself_after_its_pass(timing: int) -> None:
    assert not violations(draw(121), timing)


def test_the_seeds_have_each_trait_and_path() -> None:
    draws = [draw(seed) for seed in range(SEEDS)]
    for name, values in CHOICES.items():
        assert {getattr(d, name) for d in draws} == set(values), name
