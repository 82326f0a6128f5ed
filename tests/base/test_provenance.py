"""What is recorded with measured figures."""

import shutil
import subprocess

import pytest

from offbeat._base.provenance import checkout

pytestmark = [pytest.mark.quick, pytest.mark.portable]


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_only_a_checkout_of_offbeat_has_a_commit_and_changes_to_its_source_are_named(tmp_path):
    def git(*words):
        settings = "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"
        return subprocess.check_output(["git", *settings, *words], cwd=tmp_path, text=True)

    git("init")
    git("commit", "--allow-empty", "-m", "Begin")
    assert checkout(tmp_path) == {}
    (source := tmp_path / "src" / "offbeat").mkdir(parents=True)
    commit = git("rev-parse", "HEAD")[:8]
    (tmp_path / "result.json").touch()
    assert checkout(tmp_path) == {"commit": commit}
    (source / "new.py").touch()
    assert checkout(tmp_path) == {"commit": f"{commit} with changes"}
