"""``offbeat compare --resume`` continues the comparisons that earlier releases have stored."""

import json
import shutil
from pathlib import Path

import pytest

import offbeat as ob
from offbeat.cli import main
from offbeat.report import load
from tests.project.promises import RELEASES, Stored, stored_by

STORED = [stored for release in RELEASES for stored in stored_by(release) if stored.command[0] == "compare"]


def edit(folder: Path, change) -> None:
    content = json.loads((folder / "comparison.json").read_text("utf-8"))
    change(content)
    (folder / "comparison.json").write_text(json.dumps(content), "utf-8")


@pytest.mark.parametrize("stored", STORED, ids=str)
def test_an_interrupted_comparison_is_completed_after_an_upgrade(stored: Stored, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("offbeat.cli.compare.page", lambda result, folder: None)
    shutil.copy(stored.release / "train.py", tmp_path)
    run = Path(shutil.copytree(stored.folder, "run"))
    first, *others = load(run).cells
    flags = ["--jobs", "1", "--resume", "--out", "run"]

    def interrupt(content: dict) -> None:
        content["versions"]["torch"] = "2.6.0"
        del content["cells"][1:]
        if not others:  # its only run is done, so it gets a second seed
            content["seeds"].append(1)
            flags.extend(["--seeds", "1"])

    edit(run, interrupt)
    trace = (run / first.file).read_bytes()
    assert main([*stored.command, *flags, *stored.first]) == 0
    whole = load(run)
    assert (whole.missing, len(whole.cells), whole.cells[0]) == ([], 2, first)
    assert (run / first.file).read_bytes() == trace
    assert whole.header["versions"]["torch"].startswith("2.6.0 and ")
    assert whole.cells[1].trace.header["versions"]["offbeat"] == ob.__version__
    for again in others:
        assert whole.cells[1].figures == pytest.approx(again.figures, rel=1e-4)


def test_the_text_of_a_setting_may_lack_the_fields_of_later_releases(tmp_path, capsys, monkeypatch) -> None:
    monkeypatch.setattr("offbeat.cli.compare.page", lambda result, folder: None)
    argv = ["compare", "--task", "quadratic", "--methods", "gem", "--workers", "2", "--seeds", "0", "--gradients", "9"]
    argv += ["--lr", "0.02", "--jobs", "1", "--resume", "--out", str(tmp_path)]
    assert main(argv) == 0
    edit(tmp_path, lambda content: content.update(network="Network(0.0)", methods={"gem": "GEM(lr=0.02, kappa=2.0)"}))
    assert main(argv) == 0
    assert "kappa=2.0, pi_max" in load(tmp_path).header["methods"]["gem"]
    edit(tmp_path, lambda content: content.update(network="Network(0.5)"))
    assert main(argv) == 2
    assert "holds a comparison with network = Network(0.5), not" in capsys.readouterr().err
