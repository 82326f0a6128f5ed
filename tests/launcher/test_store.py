"""The folder of a run in a store."""

from pathlib import Path

import pytest

from offbeat.launcher.copies import STARTED, RemoteFolder

pytest.importorskip("fsspec")


def files(folder: Path) -> dict[str, str]:
    return {path.relative_to(folder).as_posix(): path.read_text() for path in folder.rglob("*") if path.is_file()}


def test_a_store_transfers_the_files_that_a_run_resumes_from(tmp_path: Path) -> None:
    source, store, target = (tmp_path / name for name in ("source", "store", "target"))
    uploads = RemoteFolder(f"file://{store}")
    assert not uploads.fetch(target)
    (source / "snapshots").mkdir(parents=True)
    for name in ("trace.jsonl", "snapshots/1.snapshot", "snapshots/.2.part", "server.log"):
        (source / name).write_text(name)
    uploads.put(source)
    assert files(store) == {name: name for name in ("trace.jsonl", "snapshots/1.snapshot")}
    (source / "trace.jsonl").write_text("more")
    (source / "snapshots/1.snapshot").rename(source / "snapshots/2.snapshot")
    uploads.put(source)
    assert RemoteFolder(f"file://{store}").fetch(target)
    assert files(target) == {"trace.jsonl": "more", "snapshots/2.snapshot": "snapshots/1.snapshot"}


def test_a_store_has_a_run_before_its_first_snapshot(tmp_path: Path) -> None:
    (tmp_path / "source").mkdir()
    (tmp_path / "source" / STARTED).touch()
    RemoteFolder(f"file://{tmp_path}/store").put(tmp_path / "source")
    assert RemoteFolder(f"file://{tmp_path}/store").fetch(tmp_path / "target")
