"""Jin et al. on CIFAR-10: the paper's arms, and who leads while the learning rate is high."""

import math

import pytest

import offbeat as ob
from offbeat.core.lr import lr_of
from offbeat.reproduce import STUDIES
from offbeat.reproduce.cifar import at_high_rate, place, standings
from tests.reproduce.runs import made_up

pytestmark = pytest.mark.quick

JIN = STUDIES["jin-cifar"]


def run(step, losses, failure=""):
    """A run with an evaluation every ``step`` seconds."""
    evaluations = [{"seconds": step * k, "loss": loss, "accuracy": 1 - loss / 10} for k, loss in enumerate(losses, 1)]
    return made_up({}, failure, {}, evaluations)


def test_of_two_runs_with_equal_losses_the_faster_one_leads():
    runs = {"fast": run(10, [8, 6, 4, 2]), "slow": run(20, [8, 6, 4, 2]), "lost": run(1, [1], "Diverged")}
    found = standings({label: at_high_rate(JIN.arms({})[0], each) for label, each in runs.items()})
    assert found["fast"] == pytest.approx((4, 35))  # from 20 to 40 s
    assert found["slow"] == pytest.approx((7, 70))
    assert found["lost"] == (math.inf, math.inf)


def test_a_lead_needs_two_percent():
    assert [place(loss, 1.0) for loss in (0.97, 0.99, 1.01, 1.03)] == ["ahead", "level", "level", "behind"]


@pytest.mark.parametrize("scale", ["laptop", "paper"])
def test_only_evaluations_at_the_first_rate_count(scale):
    for arm in JIN.at(scale).arms({}):
        count = len(at_high_rate(arm, run(1, [1] * arm.evaluations)))
        steps, rate = arm.method.horizon(arm.gradients, arm.workers), lr_of(arm.scheduled())
        assert rate(steps * count // arm.evaluations - 1) == pytest.approx(0.1)
        assert count == arm.evaluations or rate(steps * count // arm.evaluations + 1) == pytest.approx(0.01)


@pytest.mark.parametrize("workers", [8, 16])
def test_few_nodes_share_256_images_and_have_the_methods_of_the_paper(workers):
    arms = [arm for arm in JIN.arms({}) if arm.workers == workers]
    push, elastic, synchronous = (arm.method for arm in arms[:3])
    assert {(arm.task.batch * workers, arm.cluster.speed.mean * workers) for arm in arms} == {(256, 8)}
    assert (push.equal_weights, elastic.period, elastic.beta, type(synchronous)) == (True, 10, 0.8, ob.AllReduce)


@pytest.mark.parametrize("scale", ["laptop", "paper"])
def test_no_arm_takes_the_place_of_another_papers_arm(scale):
    study = STUDIES["cifar"].at(scale)
    arms = study.arms({})
    assert all(arm in arms for panel in study.panels({}) for arm in panel.arms)
