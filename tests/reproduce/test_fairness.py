"""A study cannot flatter: misses, controls, tuning, verdicts, and baselines whose mechanisms act."""

import math
from dataclasses import replace

import pytest
import torch

import offbeat as ob
from offbeat.core.lr import lr_of, with_lr
from offbeat.reproduce import STUDIES, cifar, dana, gap_aware, gem, jin
from offbeat.reproduce.arms import ONE, Arm
from offbeat.reproduce.study_kinds import seconds_to
from offbeat.reproduce.tasks import Controlled, counted
from offbeat.reproduce.verdicts import FAILS, HOLDS, UNDECIDED, Claim, Criterion
from tests.reproduce.runs import made_up, reproduce

pytestmark = pytest.mark.sweep

MISS = math.inf


@pytest.mark.parametrize(
    ("one", "other", "verdict"),
    [
        ([1.0, 1.1, 0.9], [2, 2, 2], HOLDS),
        ([3.0, 3.1, 2.9], [2, 2, 2], FAILS),
        ([1.0, 1.9, 1.99], [2, 2, 2], UNDECIDED),
        ([1, 1], [2, 2], UNDECIDED),
        ([1, 1, 1], [MISS, 2, math.nan], HOLDS),
        ([MISS, math.nan, 3], [2, 2, 2], FAILS),
        ([MISS, 1, 1], [2, 2, 2], UNDECIDED),
        ([MISS] * 3, [MISS] * 3, UNDECIDED),
    ],
)
def test_a_verdict_needs_three_seeds_that_agree(one, other, verdict):
    assert Criterion("", one, other).verdict == verdict


def test_a_claim_needs_all_its_criteria():
    yes, no, maybe = (Criterion("", one, [2, 2, 2]) for one in ([1, 1, 1], [3, 3, 3], [1, 2, 3]))
    claims = [yes, yes], [yes, maybe], [yes, maybe, no]
    assert [Claim("", criteria).verdict for criteria in claims] == [HOLDS, UNDECIDED, FAILS]


def invented(study, loss_of, best=4.0, favourite="beta 0.4"):
    """Results with the test loss ``loss_of(label)``. Validation prefers ``best`` times an arm's first rate, and the
    variant ``favourite``. The test data slightly prefer low rates. A run with a higher loss ends sooner."""

    searches = {(s.label, s.workers): s for arm in study.arms.values() for s in arm.searches().values()}

    def outcome(key):
        label, _, rate = key.label.rpartition(", rate ")
        factor = float(rate) / searches[label, key.workers].lr
        loss = loss_of(label) + 1e-6 * factor
        figures = {
            "loss": loss,
            "validation_loss": 3 + abs(math.log(factor / best)) - (favourite in label),
            "seconds": 100 / loss,
        }
        return made_up(figures | {"trivial_loss": 2.5, "train_loss": loss}, "", {}, [figures])

    return study.complete("laptop", (0, 1, 2), lambda grids: {k: outcome(k) for grid in grids for k in grid.keys})


def test_a_missed_goal_is_no_time_and_no_ratio():
    study = STUDIES["jin"]
    results = invented(study, lambda label: 2.4 if label.startswith(("gossip", "elastic")) else 2.0)
    claims = {claim.text: claim for claim in study.claims(results)}
    assert claims["At tuned rates, all-reduce leads with 100"].verdict == HOLDS
    assert claims["At tuned rates, gossip leads up to 32 nodes"].verdict == FAILS
    assert claims["At tuned rates, gossip leads up to 32 nodes"].criteria[0].measured().startswith("no ratio")
    assert {line[-1] for line in study.table(results) if line[0] == "gossip"} == {"3 of 3 missed"}


def test_a_run_that_collapses_after_its_goal_has_no_time():
    early = [{"seconds": 1.0, "loss": 0.1}]
    assert seconds_to(0.5)(made_up({"loss": 2.3, "trivial_loss": 2.3}, "", {}, early)) == MISS
    assert seconds_to(0.5)(made_up({}, "Diverged", {}, early)) == MISS


def test_a_run_has_a_time_only_if_it_ends_near_its_goal():
    def seconds(goal, end):
        curve = [{"seconds": 1.0, "loss": goal}, {"seconds": 2.0, "loss": end}]
        return seconds_to(goal)(made_up({"loss": end, "trivial_loss": 2.3}, "", {}, curve))

    assert (seconds(0.5, 0.54), seconds(0.5, 0.56)) == (1.0, MISS)  # a tenth of the goal
    assert (seconds(2.1, 2.14), seconds(2.1, 2.16)) == (1.0, MISS)  # a quarter of the way to the trivial loss


@pytest.mark.parametrize(
    ("losses", "best", "doubt"),
    [({}, 4, "tell the methods apart"), ({ONE: 2.6, "lag": 2.3}, 4, "trivial"), ({"lag": 2.3}, 1000, "search")],
)
def test_a_study_without_its_controls_has_no_verdict(losses, best, doubt):
    study = STUDIES["gap-aware"]
    claims = study.claims(invented(study, lambda label: losses.get(label, 2.0), best))
    assert {(claim.verdict, doubt in claim.doubt) for claim in claims} == {(UNDECIDED, True)}


def test_each_tuned_arm_gets_the_same_search_on_validation_data():
    study = STUDIES["slowmo"]
    results = invented(study, lambda label: 2.0)
    for arm in study.arms.values():
        for search in arm.searches().values():
            assert [lr / search.lr for lr in search.tried(results)] == ([0.5, 1, 2, 4, 8] if arm.is_tuned else [1])
            assert search.chosen(results) == search.lr * (4 if arm.is_tuned else 1)
        assert len(arm.outcomes(results)) == 3


def test_only_the_variant_with_the_best_validation_loss_gets_all_seeds():
    study = STUDIES["slowmo"]
    results = invented(study, lambda label: 2.0 if "beta 0.4" in label else 1.0)
    arm = study.arms["local SGD + SlowMo", 16]
    assert {name: len(search.outcomes(results)) for name, search in arm.searches().items()} == {
        "beta 0.2": 1,
        "beta 0.4": 3,
        "beta 0.6": 1,
        "beta 0.8": 1,
    }
    assert arm.values(results, "loss") == pytest.approx([2.0] * 3, rel=1e-4)
    assert [(trial.variant, trial.lr) for trial in arm.trials(results) if trial.is_chosen] == [("beta 0.4", 0.4)]


@pytest.mark.parametrize(("control", "verdict"), [(1.5, HOLDS), (2.0, UNDECIDED)])
def test_slowmo_has_no_verdict_if_its_base_is_as_good_as_all_reduce(control, verdict):
    study = STUDIES["slowmo"]
    results = invented(study, lambda label: 1.8 if "+" in label else control if "all-reduce" in label else 2.0)
    assert {claim.verdict for claim in study.claims(results) if "improves" in claim.text} == {verdict}


def test_the_64_workers_of_dana_have_the_papers_total_batch():
    assert {arm.workers * arm.task.batch for arm in STUDIES["dana"].arms.values() if arm.workers == 64} == {16_384}


@pytest.mark.parametrize(("method", "steps"), [(ob.DanaZero(), 64), (ob.PullGossip(), 16)])
def test_a_cell_equals_a_plain_simulation(tmp_path, method, steps):
    task = Controlled(ob.tasks.Digits(hidden=4, dtype="float64"))
    arm = Arm("arm", method, task, ob.Cluster(4), 64, 0.1, warmup=0.25)
    (outcome,) = reproduce(arm.missing({}, [5]), tmp_path).values()
    lr = 0.1 * ob.Warmup(steps // 4, start=1 / 4) * ob.MultiStep((steps // 2, 3 * steps // 4))
    run = ob.simulate(with_lr(method, lr), replace(task, seed=5), ob.Cluster(4), gradients=64, seed=5)
    assert {name: outcome.figures[name] for name in run.figures} == pytest.approx(run.figures, rel=1e-9)
    assert run.figures["validation_loss"] != run.figures["loss"]


def test_the_trivial_predictor_counts_labels_or_pairs():
    letters = torch.arange(1000) % 4
    examples = letters[:, None], (letters + 1) % 4
    assert counted(examples, examples, False) == pytest.approx({"trivial_loss": math.log(4), "trivial_accuracy": 0.25})
    assert counted(examples, examples, True) == pytest.approx({"trivial_loss": 0, "trivial_accuracy": 1}, abs=0.01)


# each baseline's mechanism acts


def late_step(method, workers=5, visits=400):
    """The server's last step, in units of the learning rate, if all gradients are 1."""
    state, own = method.init_server(torch.zeros(1, dtype=torch.float64)), []
    for _ in range(workers):
        state, mine, _ = method.admit(state)
        own.append(mine)
    for k in range(visits):
        before = method.master(state)
        state, own[k % workers], _ = method.serve(state, own[k % workers], torch.ones_like(before))
    return float(before - method.master(state)) / lr_of(method)


@pytest.mark.parametrize(
    ("method", "step"),
    [
        (gap_aware.METHODS["lag"][0], 10 / 4),
        (gap_aware.METHODS["lag with Adam"][0], 1 / 4),
        (gem.METHODS[gem.LAG], 1 / 4),
        (dana.METHODS[dana.PLAIN], 1),
        (dana.METHODS["NAG-ASGD"], 10),
        (dana.METHODS["Multi-ASGD"], 10),
    ],
)
def test_momentum_lengthens_a_step_tenfold_and_a_lag_of_four_divides_it(method, step):
    assert late_step(method) == pytest.approx(step, rel=0.03)


def test_the_other_corrections_shorten_a_stale_step():
    assert late_step(dana.METHODS["DC-ASGD"]) < 10 / 2
    assert late_step(gap_aware.METHODS["gap"][0]) < 10 / 2
    assert late_step(gap_aware.METHODS["gap without momentum"][0]) < 1 / 2
    assert late_step(gap_aware.METHODS["gap with Adam"][0]) < 1 / 2


class OneTeacher(ob.tasks.Quadratic):
    """Only worker 0 has gradients, so the others move only by what they receive."""

    def grad(self, x, worker, step):
        g, loss = super().grad(x, worker, step)
        return g * (worker == 0), loss


EXCHANGING = {label: method for label, (method, _) in jin.METHODS.items()} | {"Downpour": gem.METHODS["Downpour"]}
EXCHANGING |= {label: arm.method for (label, n), arm in STUDIES["slowmo"].arms.items() if n > 1 and "+" not in label}
EXCHANGING |= {f"{label} on CIFAR-10": method for label, method in cifar.JINS.items()}


@pytest.mark.parametrize("label", EXCHANGING)
def test_the_workers_of_a_baseline_learn_from_each_other(label):
    run = ob.simulate(with_lr(EXCHANGING[label], 0.1), OneTeacher(), ob.Cluster(2), gradients=120)
    losses = [event.loss for event in run.trace if event.worker == 1]
    assert losses[-1] < losses[0] / 2
