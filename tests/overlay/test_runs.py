"""A simulated run sees what it would see alone, and the user's files stay as they were."""

import contextlib
import glob
import gzip
import io
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from compression import zstd
from pathlib import Path

import numpy as np
import pytest
import torch

from offbeat.experiment.script_files import RunFiles, open_channels
from offbeat.overlay.simulated import guard, view
from offbeat.overlay.simulated.calls import RunCalls
from offbeat.overlay.simulated.guard import Guard
from offbeat.overlay.simulated.view import Fact, RunOverlay
from tests.overlay.test_workers import WAYS

pytestmark = [pytest.mark.quick, pytest.mark.portable]


def fill(folder: Path) -> None:
    (folder / "data/inner").mkdir(parents=True)
    (folder.parent / "beside").mkdir()
    for name in "old", "data/a", "data/inner/b", "../beside/c":
        (folder / name).write_text(name)


def tree(*folders: str) -> dict[str, object]:
    """What this process sees in the ``folders``."""
    found: dict[str, object] = {}
    for folder, inner, names in (each for top in folders or (".", "../beside") for each in os.walk(top)):
        assert sorted(os.listdir(folder)) == sorted(inner + names)
        found[folder] = None
        for path in (os.path.join(folder, name) for name in names):
            found[path] = os.readlink(path) if os.path.islink(path) else Path(path).read_bytes()
    return found


@pytest.fixture
def begin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., RunFiles]]:
    """Prepares a run in a working folder with some files. With a ``name``, it is a cell."""
    fill(work := tmp_path / "user/work")
    monkeypatch.chdir(work)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    runs = []

    def begin(name: str = "") -> RunFiles:
        (folder := tmp_path / "out" / ("cells" if name else "") / name).mkdir(parents=True, exist_ok=True)
        runs.append(RunFiles(folder, [".begun"], ".begun", open_channels(), tmp_path / "out" if name else None))
        return runs[-1]

    yield begin
    for run in runs:
        run.close()


@contextlib.contextmanager
def inside(run: RunFiles) -> Iterator[RunOverlay]:
    """This process is a new one of the ``run``."""
    calls = RunCalls(overlay := RunOverlay(run.setup))
    try:
        yield overlay
    finally:
        calls.undo()


def step(run: RunFiles) -> None:
    Path(run.setup.begun).touch()


def append(name: str, mode: str = "a") -> None:
    with open(name, mode) as file:
        file.write("+")


def in_new_folder() -> object:
    os.makedirs("new/inner")
    with contextlib.chdir("new/inner"):
        Path("here").write_text(Path("../../old").read_text() + Path("../../../beside/c").read_text())
        append(os.path.abspath("../../data/a"))
        return os.listdir(), sorted(os.listdir("../.."))


def database() -> object:
    for number in 1, 2:
        with contextlib.closing(sqlite3.connect("data/db")) as db, db:
            db.execute("create table if not exists t (x)")
            rows = db.execute("insert into t values (?)", [number]).execute("select * from t").fetchall()
    return rows


def by_descriptor() -> None:
    folder = os.open("data", os.O_RDONLY)
    os.mkdir("made", dir_fd=folder)
    os.rename("a", "made/a", src_dir_fd=folder, dst_dir_fd=folder)
    os.unlink("inner/b", dir_fd=folder)
    os.close(folder)


def linked() -> object:
    seen = []
    for name in "12":
        os.mkdir(name)
        Path(name, "model").write_text(name)
        os.symlink(os.path.join(os.pardir, "work", name), "next")
        os.replace("next", "last")
        seen.append((Path("last/model").read_text(), Path("last").resolve().name))
    os.symlink("old", "alias")
    append("alias")
    return seen


def temporary() -> object:
    with tempfile.TemporaryDirectory(dir="data") as folder, tempfile.NamedTemporaryFile(dir=folder) as file:
        return file.write(b"x"), len(os.listdir(folder))


def packed() -> object:
    with zstd.open("data/z", "wt") as file:
        file.write("packed")
    with zstd.open("data/z", "rt") as file:
        return file.read()


def tokenizer() -> object:
    tokenizers = pytest.importorskip("tokenizers")
    os.mkdir("saved")
    tokenizers.Tokenizer(tokenizers.models.BPE({"a": 0}, [])).save("saved/tokenizer.json")
    return tokenizers.Tokenizer.from_file("saved/tokenizer.json").get_vocab()


def parquet() -> object:
    pandas, arrow = pytest.importorskip("pandas"), pytest.importorskip("pyarrow.parquet")
    os.mkdir("tables")
    pandas.DataFrame({"a": [1]}).to_parquet("tables/first")
    arrow.write_table(arrow.read_table("tables/first"), where="old")
    return pandas.read_parquet("old").to_dict()


ACTIONS = {
    "append": lambda: (append("old"), append("new"), append("../beside/c"), append("data/a", "r+")),
    "folders": lambda: (os.makedirs("x/y"), os.makedirs("x", exist_ok=True), os.path.isdir("x/y"), os.rmdir("x/y")),
    "glob": lambda: (append("data/new"), os.remove("data/a"), sorted(glob.glob("**", recursive=True))),
    "pathlib": lambda: (Path("data").copy("copy"), sorted(Path().rglob("b")), Path("copy/a").info.is_file()),
    "move": lambda: (Path("data").move("moved"), Path("old").move_into("moved"), os.path.lexists("data")),
    "copytree": lambda: (shutil.copytree("data", "../beside/copy"), shutil.copy2("old", "data/a")),
    "made anew": lambda: (shutil.rmtree("data"), os.mkdir("data"), os.listdir("data"), os.path.exists("data/a")),
    "rotate": lambda: (os.replace("old", "older"), append("old"), os.replace("old", "older")),
    "mapped": lambda: np.memmap("old", np.uint8).fill(48),
    "descriptor": lambda: os.close(os.open("old", os.O_WRONLY | os.O_TRUNC)),
    "attributes": lambda: (Path("old").touch(), os.chmod("data/a", 0o600), os.truncate("data/inner/b", 1)),
    "bytes": lambda: (append("data/new"), sorted(os.listdir(b"data")), sorted(e.path for e in os.scandir(b"data"))),
    "hard link": lambda: (os.link("old", "twin"), os.remove("old"), append("twin")),
    "exists": lambda: os.mkdir("data"),
    "not empty": lambda: os.rmdir("data"),
    "no folder": lambda: append("absent/file"),
    "deleted": lambda: (os.remove("old"), Path("old").read_text()),
    "exclusive": lambda: append("old", "x"),
    **{each.__name__: each for each in (in_new_folder, database, temporary, packed, tokenizer, parquet)},
    **({} if sys.platform == "win32" else {"by descriptor": by_descriptor, "linked": linked}),
}


def outcome(action: Callable[[], object]) -> object:
    try:
        return action()
    except OSError as error:
        return type(error)


def stamps() -> dict[Path, object]:
    return {path: (path.lstat().st_mode, path.lstat().st_mtime_ns) for path in Path("..").rglob("*")}


@pytest.mark.parametrize("name", ACTIONS)
def test_a_run_sees_what_it_would_see_alone_and_changes_nothing(begin, tmp_path, name):
    fill(plain := tmp_path / "plain/work")
    with contextlib.chdir(plain):
        due = outcome(ACTIONS[name]), tree()
    before, times = tree(), stamps()
    with inside(run := begin("first")):
        assert (outcome(ACTIONS[name]), tree()) == due
    with inside(run):
        assert tree() == due[1]
    with inside(begin("second")):
        assert tree() == before
    assert (tree(), stamps()) == (before, times)


@pytest.mark.parametrize("way", WAYS)
def test_each_run_reads_its_own_file(begin, way):
    write, read = WAYS[way]
    write(9)
    runs = [begin("a"), begin("b")]
    for number, run in enumerate(runs):
        with inside(run):
            assert int(read()) == 9
            write(number)
    for number, run in enumerate(runs):
        with inside(run):
            assert int(read()) == number
        assert [path.stem for path in (run.folder / "files").iterdir()] == ["f"]
    assert int(read()) == 9


def test_a_process_sees_at_once_what_another_of_its_run_changes(begin):
    run = begin()
    other = RunOverlay(run.setup)
    paths = [other.locate(name) for name in ("old", "new")]
    assert [os.path.exists(other.visible(path)) for path in paths] == [True, False]
    with inside(run):
        os.rename("old", "new")
    assert [os.path.exists(other.visible(other.locate(path))) for path in paths] == [False, True]


def test_a_run_does_not_find_the_files_of_another(begin, tmp_path):
    with inside(begin("first")):
        append("model.pt")
    with inside(begin("second")):
        assert not list(tmp_path.rglob("model.pt"))


def test_a_cache_is_shared_except_for_checkpoints(begin, tmp_path):
    run, cache = begin(), tmp_path / "cache"
    with inside(run):
        torch.save(0, cache / "pretrained.pt")
    step(run)
    with inside(run):
        for name in "trained.pt", "kernel.so", "torch/weights.pth":
            torch.save(1, cache / name)
        assert torch.load(cache / "trained.pt") == 1
    assert {path.name for path in cache.rglob("*.*")} == {"pretrained.pt", "kernel.so", "weights.pth"}


def test_a_run_appends_to_a_file_that_the_caller_has_opened_for_it(begin, monkeypatch):
    Path("empty").touch()
    for number, name in enumerate(["empty", "old", "../beside/c"]):
        monkeypatch.setenv(f"REPORT_{number}", os.path.abspath(name))
    with inside(begin()):
        for name in "empty", "old", "../beside/c":
            append(name)
            append(name, "w")
    assert [Path(name).read_text() for name in ("empty", "old", "../beside/c")] == ["+", "old", "../beside/c+"]


def test_large_data_are_not_copied(begin, monkeypatch):
    monkeypatch.setattr(view, "LARGE", 4)
    with inside(run := begin()), pytest.raises(SystemExit):
        np.memmap("data/a", np.uint8)
    run.close()
    assert f"{Path('data/a')}, which is too large" in run.refusal()


@pytest.mark.parametrize(
    ("event", "argument", "reason"),
    [
        ("os.system", "git rev-parse HEAD 2>/dev/null && git log >&2; nvidia-smi | grep MiB", ""),
        ("os.system", "mkdir -p data; cat old", ""),
        ("subprocess.Popen", [sys.executable, "evaluate.py", "own.pt"], ""),
        ("subprocess.Popen", ["g++", "kernel.cpp", "-o", "{cache}/kernel.so"], ""),
        ("subprocess.Popen", ["cp", "old", "{cache}/old"], ""),
        ("os.system", "git diff>changes.patch", "would change changes.patch"),
        ("subprocess.Popen", ["/bin/sh", "-c", "ls; rm -rf data"], "rm would change data"),
        ("subprocess.Popen", ["cp", "old", "backup"], "cp would change backup"),
        ("subprocess.Popen", ["perl", "score.pl", "own.pt"], "perl reads own.pt"),
        ("subprocess.Popen", ["git", "push"], "would publish"),
        ("os.system", "aws s3 cp old s3://bucket/old", "would publish"),
    ],
)
def test_another_program_runs_unless_it_would_bypass_the_overlay(begin, tmp_path, event, argument, reason):
    """Only the hook gets these commands, and none of them runs."""
    words = [word.format(cache=tmp_path / "cache") for word in argument]
    with inside(run := begin()) as overlay, pytest.raises(SystemExit) if reason else contextlib.nullcontext():
        append("own.pt")
        Guard(overlay, False).hook()(event, (argument,) if event == "os.system" else (None, words, None, None))
    run.close()
    assert reason in run.refusal()
    assert bool(reason) == bool(run.refusal())


def test_a_change_that_the_system_cannot_deny_is_found_afterwards(begin, monkeypatch):
    monkeypatch.setattr(guard, "landlock_version", lambda: 0)
    with inside(run := begin()):
        append("data/a")
    assert not run.refusal()
    with inside(run), io.FileIO("data/inner/b", "w"):
        pass
    assert run.refusal().startswith(f"{Path('data/inner/b')} has changed during the run")


def download(name: str, overlay: RunOverlay) -> None:
    """What a script leaves that fetches an archive and unpacks it."""
    os.makedirs(os.path.dirname(name))
    overlay.journal.add(Fact.FETCHED, str(Path(name).write_bytes(gzip.compress(b"samples"))))
    with gzip.open(name) as packed, open(name.removesuffix(".gz"), "wb") as file:
        shutil.copyfileobj(packed, file)


def test_only_folders_with_nothing_but_downloads_are_shared(begin):
    with inside(run := begin("first")) as overlay:
        for folder in "mnist/raw", "prepared", "trained":
            download(f"{folder}/set.gz", overlay)
        append("prepared/split")
        step(run)
        shutil.copy("mnist/raw/set.gz", "trained/as-large")
    run.close()
    run.share_downloads()
    with inside(begin("second")):
        assert sorted(os.listdir()) == ["data", "mnist", "old"]
        append("mnist/raw/set")
    with inside(begin("third")):
        assert Path("mnist/raw/set").read_text() == "samples"
    assert sorted(os.listdir()) == ["data", "old"]


@pytest.mark.parametrize("is_complete", [True, False])
def test_a_simulation_hands_over_only_new_files_that_no_later_run_would_look_for(begin, is_complete):
    with inside(run := begin()) as overlay:
        assert not os.path.exists("mnist")
        download("mnist/set.gz", overlay)
        assert not os.path.exists("resume/last.pt")
        assert not list(Path("data").glob("*.pt"))
        for folder in "resume", "plots/loss":
            os.makedirs(folder, exist_ok=True)
        step(run)
        for name in "old", "final.pt", "resume/last.pt", "data/1.pt", "plots/loss/a":
            append(name)
        os.remove("data/a")
    run.close()
    left = {Path(path).relative_to("files").as_posix() for path in run.deliver(is_complete)}
    new = {"final.pt", "plots"}
    assert left == {"old", "resume", "data/1.pt"} | (set() if is_complete else new)
    assert set(os.listdir()) == {"data", "old", "mnist"} | (new if is_complete else set())
    assert (Path("old").read_text(), sorted(os.listdir("data"))) == ("old", ["a", "inner"])


def test_an_error_of_native_code_is_told_from_others(begin):
    with inside(run := begin()):
        os.mkdir("logs")
    assert [run.explains(f"No such file: '{folder}/t.h5'") for folder in ("logs", "data")] == [True, False]


def test_a_folder_of_the_user_is_not_cleared_away(begin, tmp_path):
    (tmp_path / "out/files").mkdir(parents=True)
    with pytest.raises(ValueError, match="files is in the way"):
        begin()


def test_the_user_is_told_of_a_checkpoint_from_which_the_runs_begin(begin):
    for name in "pretrained.pt", "step-5.pt":
        torch.save(0, name)
    with inside(run := begin()):
        assert torch.load("pretrained.pt") == torch.load("step-5.pt")
        step(run)
        torch.save(1, "step-10.pt")
    run.close()
    assert run.warnings() == ["the script has begun from your step-5.pt: move that away to train from the start"]


# in processes of their own


def python(run: RunFiles, text: str, **variables: str) -> subprocess.CompletedProcess[str]:
    from offbeat.cli.program import script_variables

    Path("train.py").write_text(text)
    run._before = run._before and run._survey()  # where that is needed, it has the script as the user's
    environment = os.environ | script_variables({}, False) | run.variables | {"PYTHONDONTWRITEBYTECODE": ""} | variables
    done = subprocess.run([sys.executable, "train.py"], env=environment, capture_output=True, text=True, check=False)
    run.close()
    return done


CHILDREN = """
import multiprocessing, os, subprocess, sys
import settings
def work(method):
    assert open("old").read() == "new" and not os.path.exists("data/a")
    open(f"made/{method}", "w").close()
if __name__ == "__main__":
    with open("old", "w") as file:
        file.write("new")
    os.remove("data/a"), os.mkdir("made"), open("data/inner/b").close()
    for method in multiprocessing.get_all_start_methods():
        (child := multiprocessing.get_context(method).Process(target=work, args=[method])).start()
        child.join()
    subprocess.run([sys.executable, "-c", "import train; train.work('python')"], check=True)
    assert set(os.listdir("made")) == {"python", *multiprocessing.get_all_start_methods()}
"""


def test_the_processes_that_a_script_starts_are_part_of_its_run(begin):
    Path("settings.py").touch()
    done = python(run := begin(), CHILDREN)
    assert (done.returncode, done.stderr, run.refusal()) == (0, "", "")
    assert sorted(os.listdir()) == ["data", "old", "settings.py", "train.py"]
    read = {path for path in map(Path, run.facts[Fact.READ]) if path.is_relative_to(Path.cwd())}
    assert read == {Path(name).resolve() for name in ("train.py", "settings.py", "data/inner/b")}


def test_a_write_beside_the_overlay_is_refused_even_if_the_script_goes_on(begin):
    python(run := begin(), "import io\ntry: io.FileIO('old', 'w')\nexcept BaseException: pass")
    assert run.refusal().startswith("it would change old")
    assert Path("old").read_text() == "old"


@pytest.mark.skipif(not guard.landlock_version(), reason="this system cannot deny a write")
def test_native_code_cannot_write_to_the_users_files(begin):
    text = "import ctypes, os, tempfile; create = ctypes.CDLL(None).creat\n"
    done = python(begin(), text + "print(create(b'old', 0), create(os.fsencode(tempfile.mktemp()), 0o600) > 0)")
    assert (done.stdout, Path("old").read_text()) == ("-1 True\n", "old")
