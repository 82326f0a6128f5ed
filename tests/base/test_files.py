"""Whole files, private files, and files that another program has open."""

import errno
import os
import stat
import sys
import threading
from pathlib import Path

import pytest

from offbeat._base import files
from offbeat._base.files import replace_text, whole_file

pytestmark = [pytest.mark.quick, pytest.mark.portable]


def refuse_replacing(monkeypatch: pytest.MonkeyPatch, times: int, winerror: int | None) -> list[Path]:
    """Let ``os.replace`` fail this many ``times``, as on Windows. Returns the list of its attempts."""
    attempts, replace = [], os.replace

    def refusing(source: Path, target: Path) -> None:
        attempts.append(target)
        if len(attempts) <= times:
            error = PermissionError(errno.EACCES, "Access is denied")
            error.winerror = winerror
            raise error
        replace(source, target)

    monkeypatch.setattr(os, "replace", refusing)
    return attempts


def test_a_file_that_a_scanner_holds_is_replaced_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = refuse_replacing(monkeypatch, 3, 32)
    with whole_file(tmp_path / "model.pt") as file:
        file.write(b"new")
    assert (len(attempts), (tmp_path / "model.pt").read_bytes()) == (4, b"new")


def test_a_file_that_stays_open_is_named_and_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (path := tmp_path / "status.json").write_text("old")
    monkeypatch.setattr(files, "BRIEF_PATIENCE", 0.05)
    refuse_replacing(monkeypatch, 10**6, 5)
    with pytest.raises(PermissionError, match=r"status\.json is read-only, or another program .* close that program"):
        replace_text(path, "new")
    assert [(file.name, file.read_text()) for file in tmp_path.iterdir()] == [("status.json", "old")]


def test_another_refusal_is_not_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = refuse_replacing(monkeypatch, 1, None)
    with pytest.raises(PermissionError, match="Access is denied"):
        replace_text(tmp_path / "status.json", "new")
    assert len(attempts) == 1


@pytest.mark.parametrize("content", [None, b"new"])
def test_a_file_that_is_really_open_is_deleted_or_replaced(tmp_path: Path, content: bytes | None) -> None:
    (path := tmp_path / "model.pt").write_bytes(b"old")
    with open(path, "rb") as reader:
        (closing := threading.Timer(0.2, reader.close)).start()
        if content is None:
            files.remove(path)
        else:
            with whole_file(path) as file:
                file.write(content)
        closing.join()
    assert (path.read_bytes() if path.exists() else None) == content


def test_a_private_file_admits_no_other_user(tmp_path: Path) -> None:
    (path := tmp_path / "invitation").write_text("public")
    replace_text(path, "secret\n", private=True)
    assert path.read_bytes() == b"secret\n"
    if sys.platform != "win32":
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        return
    import win32security

    def admitted(path: Path) -> set[str]:
        entries = win32security.GetFileSecurity(str(path), win32security.DACL_SECURITY_INFORMATION)
        entries = entries.GetSecurityDescriptorDacl()
        return {win32security.ConvertSidToStringSid(entries.GetAce(k)[2]) for k in range(entries.GetAceCount())}

    owner = win32security.GetFileSecurity(str(path), win32security.OWNER_SECURITY_INFORMATION)
    allowed = {"S-1-3-4", "S-1-5-18", "S-1-5-32-544"}  # the owner's rights, the system, administrators
    assert admitted(path) <= allowed | {win32security.ConvertSidToStringSid(owner.GetSecurityDescriptorOwner())}


def test_files_and_folders_can_be_made_durable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (path := tmp_path / "0.bin").write_bytes(b"data")
    synced, fsync = [], os.fsync
    monkeypatch.setattr(os, "fsync", lambda descriptor: (fsync(descriptor), synced.append(os.fstat(descriptor).st_ino)))
    files.sync(path)
    files.sync(tmp_path)
    assert synced == [path.stat().st_ino, *([] if sys.platform == "win32" else [tmp_path.stat().st_ino])]


@pytest.mark.skipif(sys.platform == "win32", reason="it has no fcntl")
def test_a_mac_also_empties_the_cache_of_its_drive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commands: list[int] = []
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr("fcntl.F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr("fcntl.fcntl", lambda descriptor, command: commands.append(command))
    with whole_file(tmp_path / "file") as file:
        file.write(b"x")
    assert commands == [51, 51]  # the file and its folder
