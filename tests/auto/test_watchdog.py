"""The watchdog on courses that are made up, and on simulated runs."""

import math
import random

import pytest
import torch

import offbeat as ob
from offbeat.auto.divergence import PATIENCE, Vitals, Watchdog

pytestmark = [pytest.mark.quick, pytest.mark.sweep]

STEPS = 4000


def watch(loss, weights=lambda k: 1.0, objective="fixed", has_loss=True, dog=None, steps=range(STEPS)):
    """The gradients at which the alarm goes off, and the verdict. ``loss`` and ``weights`` are functions of the step."""
    dog, noise, alarms = dog or Watchdog(4), random.Random(0), []
    for k in steps:
        value = loss(k) * noise.lognormvariate(0, 0.2)
        if dog.observe(Vitals(value if has_loss else math.nan, 3.0, weights(k), abs(value)), objective):
            alarms.append(k)
    return alarms, dog.verdict()


def falling(k):
    return 0.1 + 2 * math.exp(-k / 300)


def collapsing(k):
    return falling(k) if k < 2000 else 2.3


def jolt(k):
    return 1.0 if k < 2000 else 3.0


@pytest.mark.parametrize("objective", ["fixed", "moving"])
def test_a_collapse_raises_one_alarm_and_fails_the_run(objective):
    (alarm,), verdict = watch(collapsing, jolt, objective)
    assert 2000 + 32 * (PATIENCE - 1) <= alarm <= 2000 + 32 * (PATIENCE + 1)
    assert verdict.what == "collapse"
    assert verdict.evidence.startswith("the loss is 2.")


@pytest.mark.parametrize("weights", [lambda k: 1.0, lambda k: 1 + 2 * (k > 3000)], ids=["calm", "a later spurt"])
def test_a_loss_that_rises_by_itself_is_only_a_rise(weights):
    noticed, verdict = watch(collapsing, weights)
    assert (len(noticed), verdict.what) == (1, "rise")


def test_without_a_loss_repeated_jolts_are_an_oscillation_until_they_are_long_past():
    def course(steps):
        return watch(
            lambda k: 1 + 4 * (k % 400 < 64 < k < 1300), lambda k: 1.5 ** min(3, k // 400), has_loss=False, steps=steps
        )

    (alarm,), verdict = course(range(1500))
    assert 1200 < alarm < 1300
    assert verdict.evidence == "the weights and the size of the gradients have jumped 3 times"
    assert course(range(STEPS))[1] is None


def test_weights_that_explode_fail_a_run_of_which_nothing_else_is_known():
    alarms, verdict = watch(falling, lambda k: 1.1 ** min(max(k - 2000, 0), 60), "unknown")
    assert len(alarms) == 1
    assert "the weights have grown 304-fold" in verdict.evidence


def test_losses_whose_sum_overflows_fail_the_run():
    assert watch(lambda k: falling(k) if k < 2000 else 5e307, jolt)[1].what == "collapse"


def test_an_oscillation_is_named():
    _, verdict = watch(lambda k: 1.6 - 1.1 * math.sin(k / 60), lambda k: 1 + min(k, 300) / 100 * (k > 200))
    assert verdict.what == "oscillation"


def test_a_run_that_collapses_in_its_last_steps_fails_without_an_alarm():
    alarms, verdict = watch(collapsing, jolt, steps=range(2100))
    assert (alarms, verdict.what) == ([], "collapse")


HEALTHY = {
    "a spike from which it recovers": (lambda k: 30 if 2000 < k < 2200 else falling(k), jolt, "fixed"),
    "a warm restart": (lambda k: falling(k) + 0.5 * (k > 3000), lambda k: 1.0, "fixed"),
    "a fine-tuning that gains little": (lambda k: 2.0 + 0.1 * math.sin(k / 200), lambda k: 1.0, "fixed"),
    "weights that begin near 0": (falling, lambda k: 1e-4 + k / 100, "fixed"),
    "values that grow with the returns": (lambda k: falling(k) + (k / 500) ** 2, lambda k: 1 + k / 2000, "moving"),
    "a target net that jumps": (lambda k: 0.01 + (1 + k // 500) * math.exp(-(k % 500) / 50), lambda k: 1.0, "moving"),
    "an agent whose small weights grow at once": (lambda k: 0.01 + k / 100, lambda k: 1 + min(k, 100) / 20, "moving"),
    "gradients that grow as it leaves a plateau": (lambda k: 1 + 9 * (k > 2000), jolt, "fixed", False),
    "a loss of either sign": (lambda k: k / 1000 - 0.5, jolt, "fixed"),
    "a generator that falls behind": (lambda k: 0.7 + min(k, 300) / 50, lambda k: 1 + min(k, 300) / 100, "unknown"),
}


@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_courses_raise_nothing(name):
    assert watch(*HEALTHY[name]) == ([], None)


def test_a_resumed_watchdog_remembers_the_best_loss_and_the_trouble():
    first, second, third = Watchdog(4), Watchdog(4), Watchdog(4)
    watch(collapsing, dog=first, steps=range(2016))
    second.load_state_dict(first.state_dict(), first.gradients)
    assert watch(collapsing, dog=second, steps=range(2016, STEPS))[0]
    third.load_state_dict(second.state_dict(), second.gradients)
    assert third.verdict() == second.verdict()


DIGITS = ob.tasks.Digits()


@pytest.mark.parametrize(
    "method",
    [ob.DanaZero(), ob.DanaSlim(), ob.AsyncLocalSGD(), ob.FedBuff(), ob.DyLU()],
    ids=lambda method: method.name,
)
@pytest.mark.further
def test_default_rates_train_32_workers_without_an_alarm(method):
    run = ob.simulate(method, DIGITS, ob.Cluster(32), gradients=2400, batched=32)
    assert run.figures["accuracy"] > 0.85
    assert (run.trace.notices, run.best, "failed" in run.summary()) == ([], None, False)


@pytest.mark.parametrize(
    ("method", "cause"),
    [
        (
            ob.DanaZero(0.05),
            "momentum, at a lag of 31 updates. To fix it, use DanaGA(), which corrects for it, or else a lower learning rate",
        ),
        (ob.AsyncLocalSGD(outer_lr=0.25), "the outer learning rate, at a lag of"),
        (ob.ASGD(0.3), "the learning rate, at a lag of 31 updates. To fix it, divide it by 4"),
    ],
    ids=lambda part: getattr(part, "name", ""),
)
@pytest.mark.further
def test_a_simulated_failure_is_told_with_its_cause_and_keeps_the_best_model(method, cause, caplog, tmp_path):
    run = ob.simulate(method, DIGITS, ob.Cluster(32), gradients=2400, batched=32)
    assert run.figures["accuracy"] < 0.6
    assert [notice.what for notice in run.trace.notices if notice.what != "rise"] == ["alarm", "failed"]
    assert f"Likely cause: {cause}" in run.trace.verdict
    assert f"the run has failed: {run.trace.verdict}" in caplog.text
    assert run.summary()["failed"] == 1
    assert DIGITS.evaluate(run.best)["loss"] <= DIGITS.evaluate(DIGITS.x0())["loss"]
    assert not torch.equal(run.best, run.x)
    run.trace.write(tmp_path / "trace.jsonl")
    assert ob.Trace.read(tmp_path / "trace.jsonl").notices == run.trace.notices


def test_a_run_with_more_workers_than_steps_says_so():
    run = ob.simulate(ob.EASGD(0.005), DIGITS, ob.Cluster(50), gradients=500, batched=50)
    assert "each of 50 workers has taken 10 steps" in run.trace.verdict
