"""Which ``PYTHONHASHSEED`` the workers of a run get."""

import pytest

from offbeat._base import seeds


@pytest.mark.parametrize(
    ("own", "stored", "is_resumed", "seed"),
    [
        ("", None, False, "0"),
        ("7", None, False, "7"),
        ("random", None, False, "0"),
        ("", "7", True, "7"),
        ("007", "7", True, "7"),
        ("", "7", False, "0"),  # of a run that never began
        ("", None, True, "0"),  # a run of an earlier release
        ("", "damaged", True, "0"),
        ("", "random", True, "0"),
    ],
)
def test_the_users_seed_comes_before_the_stored_one(tmp_path, monkeypatch, own, stored, is_resumed, seed):
    monkeypatch.setenv("PYTHONHASHSEED", own)
    if stored is not None:
        (tmp_path / seeds.HASH_FILE).write_text(stored)
    assert seeds.settle_seed(tmp_path, is_resumed) == seed
    assert seeds.stored_seed(tmp_path) == seed


def test_a_run_is_not_resumed_with_another_seed(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "8")
    (tmp_path / seeds.HASH_FILE).write_text("7")
    with pytest.raises(ValueError, match="is 8, and the run has begun with 7"):
        seeds.settle_seed(tmp_path, True)
    assert seeds.stored_seed(tmp_path) == "7"
