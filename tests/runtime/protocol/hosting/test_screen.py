"""Which updates are absurd, and whose fault a bad one is."""

import math

import pytest
import torch

from offbeat.core.clocked import Extent
from offbeat.kernels.vector import Vector
from offbeat.parameter_server.screen import DOUBT, HOUR, KNOWN, STRIKES, Screen, Verdict, norm_of
from offbeat.runtime.protocol.wire.frames import Progress

pytestmark = pytest.mark.quick

USUAL, BOTH = Extent(0.1, 10), (0, 1)


def trained(*workers: int) -> Screen:
    screen = Screen()
    for worker in workers * KNOWN:
        screen.accept(worker, USUAL)
    return screen


@pytest.mark.parametrize(
    ("extent", "model", "is_absurd"),
    [
        (Extent(1e3, 10), 50.0, True),
        (Extent(math.inf, 10), 50.0, True),
        (Extent(100.0, 10), 50.0, False),  # a warm-up, or an edit that is not reported
        (Extent(5.0, 10), 0.1, False),  # a model that has begun at 0
        (Extent(200.0, 10_000), 50.0, False),  # a long round
        (Extent(1e3, 10, has_edits=True), 50.0, False),
        (Extent(1e30, 10, has_edits=True), 50.0, True),
        (Extent(1e3, 10), 0.0, False),
        (Extent(math.nan, 10), 50.0, False),
    ],
)
@pytest.mark.parametrize("worker", [0, 1], ids=["known", "a newcomer"])
def test_an_absurd_update_is_far_longer_than_usual_and_longer_than_the_model(
    extent: Extent, model: float, is_absurd: bool, worker: int
) -> None:
    assert trained(0).is_absurd(worker, extent, lambda: model, False) == is_absurd


def test_without_earlier_updates_only_a_trained_model_is_a_measure() -> None:
    cases = (1e6, True), (1e6, False), (1e3, True), (1e30, False)
    found = [Screen().is_absurd(0, Extent(length, 1), lambda: 50.0, is_trained) for length, is_trained in cases]
    assert found == [True, False, False, True]


@pytest.mark.parametrize(("pause", "last"), [(10.0, Verdict.OFTEN), (HOUR / 3, Verdict.ONCE)])
def test_a_worker_that_often_goes_wrong_beside_a_sound_one_is_sent_away(pause: float, last: Verdict) -> None:
    screen, verdicts = trained(*BOTH), []
    for k in range(STRIKES):
        screen.accept(0, USUAL)
        verdicts.append(screen.strike(1, BOTH, k * pause))
    assert verdicts == [Verdict.ONCE] * (STRIKES - 1) + [last]
    screen.accept(0, USUAL)
    assert screen.strike(1, BOTH, STRIKES * pause) is Verdict.ONCE
    assert (screen.is_suspect(0, BOTH), screen.is_suspect(1, BOTH), screen.is_suspect(1, [1])) == (False, True, False)


@pytest.mark.parametrize(
    ("loss", "weights", "has_strayed"), [(5e8, 900.0, True), (5e8, 1.1, False), (40.0, 900.0, False)]
)
def test_garbage_that_further_steps_have_hidden_shows_in_both_the_loss_and_the_weights(
    loss: float, weights: float, has_strayed: bool
) -> None:
    screen, report = Screen(), Progress([0.1, loss, math.nan, 0.2], vitals={0: (1.0, 1.0), 2: (weights, 1.0)})
    assert not screen.has_strayed(report)
    screen.accept_report(Progress([2.0], vitals={0: (1.0, 1.0)}))
    assert screen.has_strayed(report) == has_strayed


def test_the_faster_worker_of_a_run_that_diverges_is_not_sent_away() -> None:
    screen = trained(*BOTH)
    assert {screen.strike(0, BOTH, 0.0) for _ in range(3 * STRIKES)} == {Verdict.ONCE, Verdict.AGAIN}
    assert [screen.strike(1, BOTH, 0.0), screen.strike(0, BOTH, 0.0)] == [Verdict.ONCE, Verdict.SHARED]


@pytest.mark.parametrize(("between", "second"), [(1, Verdict.SHARED), (DOUBT, Verdict.ONCE)])
def test_what_a_lone_worker_repeats_after_a_reload_is_the_runs_fault(between: int, second: Verdict) -> None:
    screen = trained(0)
    assert screen.strike(0, [0], 0.0) is Verdict.ONCE
    for _ in range(between):
        screen.accept(0, USUAL)
    assert screen.strike(0, [0], 0.0) is second


@pytest.mark.parametrize("place", [torch.clone, Vector.of], ids=["small", "in blocks"])
def test_the_norm_of_a_message_shows_garbage_and_a_single_flipped_bit(place) -> None:
    x = torch.randn(300_000, generator=torch.Generator().manual_seed(0))
    assert norm_of((place(x), torch.tensor(1e9))) == pytest.approx(float(x.norm()), rel=0.1)
    x[7] = 3e36
    assert norm_of(place(x)) >= 2.9e36
    x[7] = math.nan
    assert math.isnan(norm_of(place(x)))
