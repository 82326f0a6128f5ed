"""The file that the user finds is the main worker's, in whichever order the workers write it."""

import contextlib
import gzip
import os
import pickle
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Callable, Iterator
from itertools import permutations
from pathlib import Path

import numpy as np
import pytest
import torch

from offbeat.overlay import layer
from offbeat.overlay.calls import RedirectedCalls
from offbeat.overlay.layer import Overlay
from offbeat.overlay.workers import Loans, MainOverlay, OtherOverlay
from tests.support.runs import Processes

pytestmark = [pytest.mark.quick, pytest.mark.portable]


class Run:
    """The overlays of three workers. Inside of ``with run(k)``, this process is worker k."""

    def __init__(self, folder: Path, name: str = "a run") -> None:
        kinds = MainOverlay, OtherOverlay, OtherOverlay
        self.overlays = [kind(folder / name / str(k), Loans(name, k)) for k, kind in enumerate(kinds)]

    def __call__(self, worker: int) -> contextlib.AbstractContextManager[None]:
        return through(self.overlays[worker])


@contextlib.contextmanager
def through(overlay: Overlay) -> Iterator[None]:
    calls = RedirectedCalls(overlay)
    try:
        yield
    finally:
        calls.undo()


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    for name in "XDG_STATE_HOME", "LOCALAPPDATA":
        monkeypatch.setenv(name, str(tmp_path / "state"))
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return Run(tmp_path)


def safetensors(name: str) -> Callable[..., object]:
    return getattr(pytest.importorskip("safetensors.torch"), name)


def renamed(k: int) -> None:
    Path("f.tmp").write_text(str(k))
    os.replace("f.tmp", "f")


def by_temporary_file(k: int) -> None:
    descriptor, name = tempfile.mkstemp(dir=".")
    os.close(descriptor)
    Path(name).write_text(str(k))
    os.replace(name, "f")


def folder_renamed(k: int) -> None:
    os.makedirs(f"new-{k}/inner")
    Path(f"new-{k}/inner/f").write_text(str(k))
    if os.path.exists("f"):
        shutil.rmtree("f")
    os.rename(f"new-{k}", "f")


def folder_made_anew(k: int) -> None:
    shutil.rmtree("f", ignore_errors=True)
    os.makedirs("f/inner")
    Path("f/inner/f").write_text(str(k))


def removed_first(k: int) -> None:
    Path("f").unlink(missing_ok=True)
    with open("f", "x") as file:
        file.write(str(k))


def zipped(k: int) -> None:
    with gzip.open("f", "wt") as file:
        file.write(str(k))


def unzipped() -> str:
    with gzip.open("f", "rt") as file:
        return file.read()


def archived(k: int) -> None:
    with tarfile.open("f", "w") as archive:
        archive.addfile(tarfile.TarInfo(str(k)))


def unarchived() -> str:
    with tarfile.open("f") as archive:
        return archive.getnames()[0]


def text(name: str = "f") -> str:
    return Path(name).read_text()


WAYS: dict[str, tuple[Callable[[int], object], Callable[[], object]]] = {
    "text": (lambda k: Path("f").write_text(str(k)), text),
    "torch": (lambda k: torch.save(torch.tensor(k), f="f"), lambda: torch.load("f", mmap=sys.platform != "win32")),
    "numpy": (lambda k: np.save("f", k), lambda: np.load("f.npy")),
    "safetensors": (
        lambda k: safetensors("save_file")({"k": torch.tensor(k)}, "f"),
        lambda: safetensors("load_file")("f")["k"],
    ),
    "gzip": (zipped, unzipped),
    "tar": (archived, unarchived),
    "renamed": (renamed, text),
    "by a temporary file": (by_temporary_file, text),
    "removed first": (removed_first, text),
    "a folder renamed": (folder_renamed, lambda: text("f/inner/f")),
    "a folder made anew": (folder_made_anew, lambda: text("f/inner/f")),
}


@pytest.mark.parametrize("exists", [False, True], ids=["new", "existing"])
@pytest.mark.parametrize("order", [(0, 1, 2), (1, 0, 2, 1), (1, 2, 0)], ids=str)
@pytest.mark.parametrize("way", WAYS)
def test_the_user_finds_the_main_workers_file_and_each_worker_its_own(run, way, order, exists):
    write, read = WAYS[way]
    if exists:
        write(9)
    for position, worker in enumerate(order):
        with run(worker):
            write(worker)
            assert int(read()) == worker
        if 0 in order[: position + 1] or exists:
            assert int(read()) == (0 if 0 in order[: position + 1] else 9)
    assert len(os.listdir()) == 1


@pytest.mark.parametrize("way", ["text", "torch", "safetensors", "renamed"])
def test_a_worker_keeps_the_file_whose_name_the_main_worker_takes_back(run, way):
    write, read = WAYS[way]
    for worker in 1, 0:
        with run(worker):
            write(worker)
    with run(1):
        assert int(read()) == 1


@pytest.mark.parametrize("mode", "wa")
@pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)
def test_a_log_that_all_keep_open_has_only_the_main_workers_lines(run, order, mode):
    with contextlib.ExitStack() as files:
        logs = {}
        for worker in order:
            with run(worker):
                logs[worker] = files.enter_context(open("log.txt", mode, buffering=1))
        for worker in order * 2:
            print(worker, file=logs[worker])
    for worker in range(3):
        with run(worker):
            assert text("log.txt").split() == [str(worker)] * 2
    assert text("log.txt").split() == ["0", "0"]


@pytest.mark.parametrize("order", [(0, 1, 0), (1, 1, 0, 1, 0)], ids=str)
def test_a_table_keeps_the_header_that_a_script_writes_only_to_a_new_file(run, order):
    for worker in order:
        with run(worker):
            header = "" if os.path.exists("log.csv") else "worker\n"
            with open("log.csv", "a") as file:
                file.write(f"{header}{worker}\n")
    assert text("log.csv").split() == ["worker", "0", "0"]


@pytest.mark.parametrize("order", [(0, 1, 2), (1, 2, 0)], ids=str)
def test_lines_about_minibatches_are_all_kept_and_others_once(run, order):
    for line in "header", "minibatch {}", "epoch", "minibatch {}":
        for worker in order:
            run.overlays[worker].has_own_data = "{}" in line
            with run(worker), open("log.txt", "w" if line == "header" else "a") as file:
                print(line.format(worker), file=file)
    minibatches = [f"minibatch {worker}" for worker in order]
    assert text("log.txt").splitlines() == ["header", *minibatches, "epoch", *minibatches]


def test_a_workers_own_log_of_its_minibatches_begins_anew_in_the_next_run(run, tmp_path):
    for each in run, Run(tmp_path, "the next"):
        for mode in "waa":
            each.overlays[1].has_own_data = mode == "a"
            with each(1), open("log-1.txt", mode) as file:
                file.write(mode)
        assert text("log-1.txt") == "waa"


@pytest.mark.parametrize(("name", "content"), [("../notes", "1021"), ("../log.csv", "0"), ("../out/notes", "0")])
def test_all_append_to_a_file_elsewhere_unless_it_is_a_table_or_an_argument_names_its_place(
    run, tmp_path, monkeypatch, name, content
):
    os.mkdir("../out")
    monkeypatch.setattr(sys, "orig_argv", ["python", "train.py", "--out=../out", "--root", str(tmp_path)])
    run = Run(tmp_path)
    for worker in 1, 0, 2, 1:
        with run(worker), open(name, "a") as file:
            file.write(str(worker))
    assert text(name) == content


@pytest.mark.parametrize("name", ["a run", "another run"])
def test_files_of_single_workers_are_in_place_also_in_the_next_run(run, tmp_path, name):
    for each, content in (run, "first"), (run, "second"), (Run(tmp_path, name), "third"):
        for worker in range(3):
            with each(worker):
                Path(f"result-{worker}").write_text(content)
        assert [text(f"result-{worker}") for worker in range(3)] == [content] * 3


def test_a_file_by_which_workers_meet_can_be_made_again(run):
    for _ in range(2):
        with run(1):
            Path("ready").touch()
        with run(0):
            os.remove("ready")
        with run(1):
            assert not os.path.exists("ready")


def test_a_worker_that_rotates_checkpoints_deletes_only_its_own(run):
    def save(step: int) -> None:
        Path(f"step-{step}").write_text("saved")
        while len(found := sorted(Path().glob("step-*"))) > 2:
            found[0].unlink()

    for step in range(5):
        for worker in (0, 1) if step < 4 else (1,):
            with run(worker):
                save(step)
    with run(1):
        assert sorted(os.listdir()) == ["step-3", "step-4"]
    assert sorted(os.listdir()) == ["step-2", "step-3", "step-4"]
    assert [path.name for path in run.overlays[1].folder.rglob("step-*")] == ["step-3"]


def test_versions_in_folders_that_the_main_worker_has_deleted_go_too(run, monkeypatch):
    monkeypatch.setattr(layer, "ORPHAN_AGE", -1.0)
    for step in "12":
        os.mkdir(step)
        for worker in 0, 1:
            with run(worker):
                Path(step, "model").write_text("saved")
        shutil.rmtree(step)
    assert [path.parent.name for path in run.overlays[1].folder.rglob("model")] == ["2"]


def test_locks_caches_temporary_files_and_prepared_data_are_real(run, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "work/cache"))
    run, names = Run(tmp_path), ["a.lock", "cache/refs", "data"]
    os.mkdir("cache")
    for name in names:
        Path(name).write_text("old")
    with run(1):
        folder = tempfile.TemporaryDirectory(dir=".")
        for name in *names[:2], f"{folder.name}/part":
            Path(name).write_text("new")
        with run.overlays[1].in_place():
            Path("data").write_text("new")
    assert {text(name) for name in (*names, f"{folder.name}/part")} == {"new"}
    with run(1):
        folder.cleanup()
    assert sorted(os.listdir()) == ["a.lock", "cache", "data"]


@pytest.mark.parametrize("worker", [0, 1])
def test_errors_and_replaced_functions_are_as_usual(run, worker):
    Path("there").write_text("old")
    with run(worker):
        for error, call in [
            (FileExistsError, lambda: Path("there").open("x")),  # noqa: SIM115
            (FileNotFoundError, lambda: Path("absent").open("r+")),  # noqa: SIM115
            (FileNotFoundError, lambda: Path("absent/file").write_text("")),
            (FileNotFoundError, lambda: os.remove("absent")),
            (FileNotFoundError, lambda: os.replace("absent", "there")),
            (FileNotFoundError, lambda: shutil.rmtree("absent")),
        ]:
            with pytest.raises(error):
                call()
        assert text("there") == "old"
        shutil.copy2("there", "copy", follow_symlinks=False)
        assert pickle.loads(pickle.dumps((open, os.stat, torch.load))) == (open, os.stat, torch.load)
        assert type("Holder", (), {"stat": os.stat})().stat("copy").st_size == 3


def test_a_copy_by_another_worker_does_not_replace_a_file(run):
    """On Windows, ``copy2`` opens no file."""
    for name in "best", "last":
        Path(name).write_text(name)
    with run(1):
        shutil.copy2("last", "best")
        assert text("best") == "last"
    assert text("best") == "best"


def test_a_plain_overlay_changes_no_file_of_the_user(run, tmp_path):
    Path("old").write_text("old")
    with through(Overlay(tmp_path / "own")):
        Path("new").write_text("new")
        os.rename("old", "moved")
        assert {entry.name: text(entry.name) for entry in os.scandir()} == {"new": "new", "moved": "old"}
    assert os.listdir() == ["old"]


SCRIPT = """
import os, time
log = open("log.csv", "w", buffering=1)
import torch, offbeat as ob
from torch import save
model = torch.nn.Linear(4, 1)
open(f"here-{os.getpid()}", "w").close()
while sum(name.startswith("here-") for name in os.listdir()) < 2:
    time.sleep(0.05)
replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.01))
for step in replica.steps(20):
    model(torch.randn(8, 4)).mean().backward()
    replica.step()
replica.finish()
while replica.id and not os.path.exists("saved-0"):
    time.sleep(0.05)
print(*[replica.id] * (1 + replica.id), file=log)
save(replica.id, "model.pt")
assert torch.load("model.pt") == replica.id
open(f"saved-{replica.id}", "w").close()
"""


@pytest.mark.further
@pytest.mark.skipif(sys.platform == "win32", reason="its processes are those of Linux")
def test_a_launched_script_is_covered_from_its_first_line(processes: Processes) -> None:
    (processes.folder / "train.py").write_text(SCRIPT)
    launch = processes.offbeat("launch", "--workers", "2", "train.py", forked=False)
    assert processes.wait(launch) == 0, processes.output(launch)
    assert (torch.load(processes.folder / "model.pt"), (processes.folder / "log.csv").read_text()) == (0, "0\n")
    assert (processes.folder / "saved-1").exists()
