"""Which ``PYTHONHASHSEED`` the workers of a run get."""

from unittest import mock

import pytest

from offbeat._base import hash_seed


@pytest.mark.parametrize(
    ("own", "stored", "is_resumed", "seed", "warns"),
    [
        ("", None, False, "0", False),
        ("7", None, False, "7", False),
        ("random", None, False, "random", False),
        ("", "7", True, "7", False),
        ("007", "7", True, "7", False),
        ("", "7", False, "0", False),  # of a run that never began
        ("", None, True, "0", False),  # a run of an earlier release
        ("", "damaged", True, "0", False),
        ("8", "7", True, "8", True),
    ],
)
def test_the_users_seed_comes_before_the_stored_one(tmp_path, monkeypatch, own, stored, is_resumed, seed, warns):
    monkeypatch.setenv("PYTHONHASHSEED", own)
    if stored is not None:
        (tmp_path / hash_seed.FILE).write_text(stored)
    with mock.patch.object(hash_seed.LAUNCH, "warning") as warning:
        assert hash_seed.settle_seed(tmp_path, is_resumed) == seed
    assert hash_seed.stored_seed(tmp_path) == seed
    assert warning.called == warns
