"""The published verdicts follow from the values that are stored beside them, and the chosen settings from the trials."""

import json
import math
from itertools import groupby

import pytest

from docs import evidence
from offbeat._base.json import number
from offbeat.reproduce import STUDIES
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
