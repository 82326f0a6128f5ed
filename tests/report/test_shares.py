"""The page of a run with shared steps."""

import pytest

import offbeat as ob
from offbeat.experiment.summaries import read_bounded
from offbeat.report import load, page
from offbeat.report.run_pictures import shares_of
from offbeat.watch.status import RunStatus
from tests.shared_steps.test_script import Team


@pytest.mark.parametrize("is_long", [False, True], ids=["whole", "excerpt"])
def test_the_page_has_the_helpers_and_no_figures_of_whole_steps(clock, monkeypatch, is_long):
    monkeypatch.setattr("offbeat.experiment.summaries.is_long", lambda folder: is_long)
    team = Team(clock)
    clock.map(team.train, range(2))
    shown = RunStatus(team.run.server.status()).shares
    team.run.stop()
    run = load(team.run.folder, read_bounded)
    drawn = {worker: share.mean() for worker, share in shares_of(run.trace).items()}
    assert drawn == pytest.approx(shown, abs=0.01)
    figures = ob.Run(None, run.trace, 1.0, {}).summary() | (run.trace.figures() if is_long else {})
    assert figures["megabytes"] == pytest.approx(24 * 2 * 820 * 4 / 1e6, rel=0.1)  # a move and a gradient in each step
    run.summary["figures"] = figures
    text = page(run, team.run.folder).read_text("utf-8")
    assert "SGD on 2 workers" in text
    assert "share of the work" in text
    assert "gradients" not in text
    assert "mean lag" not in text
    assert {picture.stem for picture in team.run.folder.glob("*.png")} == {"shares", "workers"}
