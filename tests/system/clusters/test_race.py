"""The benchmark `race`, at a tiny size."""

import math
from pathlib import Path

import pytest

from benchmarks import race
from benchmarks.support import recipes
from offbeat.tasks import TinyShakespeare
from tests.system.clusters.namespaces import missing

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "nothing is missing")


@pytest.mark.filterwarnings("ignore::offbeat.tasks.data.DataDiffers")
def test_offbeat_and_its_baseline_train_a_recipe(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if not TinyShakespeare.data().present:
        pytest.skip("Tiny Shakespeare was not found: set OFFBEAT_DATA")
    monkeypatch.setattr(recipes, "cache", lambda: tmp_path)
    rows = race.measure(race.Race("uneven", "lan", "muon", steps=48, cores=64))
    assert [row for row in rows if not math.isfinite(row.median)] == []
    found = {row.what: row.median for row in rows}
    for rival in "offbeat", "post-local SGD":
        assert found[f"{rival}: held-out loss"] < 0.85 * recipes.build("muon", 0).evaluate()
        assert 0 < found[f"{rival}: throughput"] <= 1.5  # a step lasts at least as long as it sleeps


@pytest.mark.filterwarnings("ignore::offbeat.tasks.data.DataDiffers")
def test_with_accumulation_both_reach_the_loss_of_one_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if not TinyShakespeare.data().present:
        pytest.skip("Tiny Shakespeare was not found: set OFFBEAT_DATA")
    monkeypatch.setattr(recipes, "cache", lambda: tmp_path)
    monkeypatch.setenv("OFFBEAT_SHARE_STEPS", "always")
    monkeypatch.setitem(race.CASES, "accumulated", race.Case("quick steps", 1.6e6, 0.8, 1e9, 8))
    uneven = race.Race("uneven", "accumulated", "brief", steps=12)
    rows = race.measure(uneven)
    assert [row for row in rows if not math.isfinite(row.median)] == []
    found = {row.what: row.median for row in rows}
    alone = race.loss_alone(uneven, uneven.steps)
    assert found["DDP: held-out loss"] == pytest.approx(alone, rel=1e-4)
    assert found["offbeat: held-out loss"] == pytest.approx(alone, rel=0.03)  # its messages are compressed
