"""The token of runs that are given none."""

import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor

import pytest

from offbeat._base.files import create_private
from offbeat._base.security import secret_in, users_token

pytestmark = [pytest.mark.quick, pytest.mark.portable]
has_modes = pytest.mark.skipif(sys.platform == "win32", reason="it reads the modes of files")


def test_all_who_come_at_once_get_the_same_random_secret(tmp_path):
    with ThreadPoolExecutor(8) as threads:
        [secret] = set(threads.map(secret_in, [tmp_path / "new/token"] * 8))
    assert len(secret) == 64
    assert secret != secret_in(tmp_path / "other")


def test_a_secret_can_be_read_while_its_author_has_the_file_open(tmp_path):
    with open(tmp_path / "token", "x", opener=create_private) as file:
        print(secret := "a" * 64, file=file, flush=True)
        assert secret_in(tmp_path / "token") == secret


@has_modes
def test_a_secret_that_others_may_know_is_not_used(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    first, file = users_token(), tmp_path / "offbeat/token"
    assert (file.read_text().strip(), file.stat().st_mode & 0o777) == (first, 0o600)
    file.chmod(0o644)
    assert first != users_token() == users_token()
    next(tmp_path.glob("offbeat-state-*/token")).chmod(0o644)
    with pytest.raises(ValueError, match="set OFFBEAT_TOKEN"):
        users_token()
