"""The published verdicts follow from the values that are stored beside them, and the chosen settings from the trials."""

import json
import math
from itertools import groupby, pairwise

import pytest

from docs import evidence
from offbeat._base.json import number
from offbeat.reproduce import STUDIES, cifar, illustration
from offbeat.reproduce.verdicts import SEEDS, Claim, verdict_table

each_paper = pytest.mark.parametrize("name", evidence.PAPERS)


def stored(name):
    return json.loads((evidence.RESULTS / f"{name}-laptop.json").read_text("utf-8"))


@each_paper
def test_every_verdict_follows_from_the_values_of_its_seeds(name):
    record = stored(name)
    claims = [Claim.of(claim) for claim in record["claims"]]
    assert verdict_table(claims) == record["verdicts"]
    assert record["seeds"] == [STUDIES[name].first_seed + k for k in range(SEEDS)]
    assert {len(values) for claim in claims for each in claim.criteria for values in (each.one, each.other)} == {SEEDS}


@each_paper
def test_every_search_has_chosen_its_best_trial_on_validation_data(name):
    record, arms = stored(name), STUDIES[name].arms
    rates = {(line[0], int(line[1])): line[3] for line in record["table"][2:]}
    searches = {cell: list(trials) for cell, trials in groupby(record["trials"], lambda t: (t["label"], t["workers"]))}
    assert set(searches) == {cell for cell, arm in arms.items() if arm.is_tuned or arm.variants}

    def score(trial):
        figures = number(trial["seconds"]), number(trial["validation_loss"])
        return [math.inf if math.isnan(figure) else figure for figure in figures]

    for cell, trials in searches.items():
        (chosen,) = (trial for trial in trials if trial["is_chosen"])
        assert score(chosen) == min(map(score, trials))
        assert rates[cell].replace(",", " ").split()[0] == f"{chosen['lr']:g}"
        assert rates[cell].endswith(chosen["variant"])


def test_every_arm_on_cifar_is_published_and_one_worker_reaches_78_percent():
    rows = {(row["label"], row["workers"]): row for row in stored("cifar")["rows"]}
    assert list(rows) == [(arm.label, arm.workers) for arm in STUDIES["cifar"].arms({})]
    alone = rows.pop(("one worker", 1))["values"]
    assert len(alone) == 3
    assert sum(alone) / 3 >= 0.78
    assert {len(row["values"]) + row["failed"] for row in rows.values()} == {1}


@pytest.mark.parametrize("seed", range(SEEDS))
def test_the_illustration_tells_the_same_story_with_each_seed(seed):
    def score(panel, line):
        if panel["paper"] == "jin":
            return next((x for x, y in zip(line["x"], line["y"], strict=True) if y <= illustration.GOAL), math.inf)
        return line["y"][-1] if panel["y"] == "loss" else -line["y"][-1]

    best_first = {
        "dana": ["DANA", "NAG-ASGD"],
        "gap-aware": ["Gap-Aware", "Staleness-Aware"],
        "gem": ["one worker (lower rate)", "GEM", "Downpour"],
        "slowmo": ["all-reduce", "SlowMo", "local SGD"],
        "jin": ["all-reduce", "gossip", "elastic averaging"],
    }
    for panel in stored("papers")["curves"]:
        scores = {line["label"]: score(panel, line) for line in panel["lines"][seed::SEEDS]}
        assert all(scores[a] < scores[b] for a, b in pairwise(best_first[panel["paper"]]))


def test_the_races_of_jin_have_the_places_that_the_readme_gives():
    races = [line for panel in stored("cifar")["curves"] if panel["paper"] == "jin" for line in panel["race"][1:]]
    places = {(label.split(" (")[0], int(workers)): place for label, workers, _, place, _ in races}
    assert [cell for cell, place in places.items() if place == "ahead"] == [(cifar.PUSH, 8)]
    assert places[cifar.PUSH, 16] == "level"
    assert {places[cifar.SELDOM, workers] for workers in cifar.LINEUPS} == {"behind"}
