"""Trackers get the figures of a run. If one fails, this is logged and does not affect the run or other trackers."""

import csv
import json
import logging
import math
import os
import struct
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar
from unittest.mock import Mock

import pytest

import offbeat as ob
from offbeat.cli import main
from offbeat.trace import Entry, Evaluation, Event, Incident
from offbeat.tracking import Tracker, find
from offbeat.tracking.builtin import WandB
from offbeat.watch import feed
from offbeat.watch.feed import Feed, Rows
from tests.support.runs import wait_until

PARAMETERS = {"method": "DanaZero(lr=0.05)", "workers": 2, "seed": 3}
ENTRIES: list[Entry] = [{"method": PARAMETERS["method"]}, Incident(0.0, 0, "joined")]
for k in range(1500):
    loss, gap = math.nan if k % 7 == 3 else 1 / (k + 1), math.nan if k < 5 else 0.1
    entry = Event(k / 10, 0, k, k % 3, gap, math.nan, loss, extra={"lr": 0.5} if k > 100 else {})
    ENTRIES.append(entry)
    if k == 1000:
        ENTRIES.append(Evaluation(100.0, 1001, {"accuracy": 0.75}))


EVALUATION_INDEX = next(k for k, entry in enumerate(ENTRIES) if isinstance(entry, Evaluation))


class UserTracker(Tracker):
    """A tracker of a user, which fails if a test sets ``fails``."""

    made: ClassVar[list[UserTracker]] = []
    fails: ClassVar[str] = ""
    released: ClassVar[threading.Event] = threading.Event()

    def __init__(self, folder: Path, name: str, parameters: Mapping[str, Any]) -> None:
        if self.fails == "init":
            raise RuntimeError("no network\nand more")
        self.name, self.parameters = name, dict(parameters)
        self.rows: list[tuple[Mapping[str, float], int, float]] = []
        self.closed = False
        self.made.append(self)

    def log(self, figures: Mapping[str, float], gradients: int, seconds: float) -> None:
        if self.fails == "log":
            raise OSError(28, "No space left on device")
        if self.fails == "hang":
            assert self.released.wait(60)
        self.rows.append((figures, gradients, seconds))

    def close(self) -> None:
        self.closed = True


@pytest.fixture(autouse=True)
def _reset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(UserTracker, "made", [])
    monkeypatch.setattr(UserTracker, "released", threading.Event())
    for name in ("WANDB_MODE", "WANDB_API_KEY", "MLFLOW_TRACKING_URI", "MLFLOW_EXPERIMENT_NAME"):
        monkeypatch.delenv(name, raising=False)


def track(folder: Path, *names: str, entries: Sequence[Entry] = ENTRIES) -> None:
    """Pass the entries of a run, 100 at a time, to the trackers with these names."""
    tracked = Feed({name: find(name) for name in names}, folder, "a run", PARAMETERS)
    for k in range(0, len(entries), 100):
        tracked.take(entries[k : k + 100])
    tracked.close()


# rows


def test_rows_are_means_of_the_gradients_between_them() -> None:
    """At first there is a row for each gradient, later one for each 500th part of the run."""
    rows = [row for row in Rows().take(ENTRIES) if "loss" in row.figures or row.gradients < 900]
    assert [row.gradients for row in rows[:5]] == [1, 2, 3, 4, 5]
    last = [row for row in rows if row.gradients > 1100][:2]
    count = last[1].gradients - last[0].gradients
    assert count == 2
    steps = range(last[0].gradients, last[1].gradients)
    assert last[1].figures["loss"] == pytest.approx(
        sum(1 / (k + 1) for k in steps if k % 7 != 3) / sum(k % 7 != 3 for k in steps)
    )
    assert last[1].figures["lag"] == sum(k % 3 for k in steps) / count
    assert last[1].figures["gradients_per_second"] == pytest.approx(10)
    assert last[1].figures["lr"] == 0.5
    assert last[1].figures["workers_alive"] == 1
    assert "gap" not in rows[0].figures  # the first gaps are not known
    assert all(math.isfinite(value) for row in rows for value in row.figures.values())


def test_rows_continue_if_the_trace_is_cut_and_grows_again() -> None:
    """This happens if a server resumes from a snapshot. No row repeats, and the number of gradients never decreases."""
    rows, uninterrupted = Rows(), Rows()
    received = list(rows.take(ENTRIES[:702]))
    rows.restart()
    received += [*rows.take(ENTRIES[:402]), *rows.take(ENTRIES[402:]), *rows.flush()]
    assert received == [*uninterrupted.take(ENTRIES), *uninterrupted.flush()]
    counts = [row.gradients for row in received]
    assert counts == sorted(counts)
    assert len(counts) == len(set(counts))
    assert counts[-1] == 1500


def test_an_evaluation_is_kept_if_later_gradients_arrived_before_it() -> None:
    """The server trains on while it evaluates, so the evaluation comes after gradients that it does not count."""
    late = Evaluation(10.0, 100, {"accuracy": 0.5})
    rows = Rows()
    for _ in range(2):  # the second time after a restart
        found = [row for row in rows.take([*ENTRIES[:200], late]) if "evaluation/accuracy" in row.figures]
        rows.restart()
        if found:
            first = found
    assert [(row.figures, row.seconds) for row in first] == [({"evaluation/accuracy": 0.5}, 10.0)]
    assert not found


# the trackers of the library


def test_the_csv_tracker_writes_metrics_and_parameters(tmp_path: Path) -> None:
    track(tmp_path, "csv")
    with open(tmp_path / "metrics.csv", newline="") as file:
        rows = list(csv.DictReader(file))
    assert [int(row["gradients"]) for row in rows[:3]] == [1, 2, 3]
    assert float(rows[0]["loss"]) == 1.0
    assert [float(row["evaluation/accuracy"]) for row in rows if row["evaluation/accuracy"]] == [0.75]
    assert float(rows[-1]["lr"]) == 0.5
    assert rows[0]["lr"] == ""
    with open(tmp_path / "parameters.csv", newline="") as file:
        assert dict(csv.reader(file))["method"] == PARAMETERS["method"]


def test_the_tensorboard_tracker_writes_scalars_and_parameters(tmp_path: Path) -> None:
    pytest.importorskip("tensorboard")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    for _ in range(2):  # the second time replaces the first
        track(tmp_path, "tensorboard", entries=ENTRIES[: EVALUATION_INDEX + 1])
    events = EventAccumulator(str(tmp_path / "tensorboard"), size_guidance={"scalars": 0})
    events.Reload()
    losses = events.Scalars("loss")
    assert (losses[0].step, losses[0].value) == (1, 1.0)
    assert [(event.step, event.value) for event in events.Scalars("evaluation/accuracy")] == [(1001, 0.75)]
    assert len({event.step for event in losses}) == len(losses)
    assert b"DanaZero" in events.Tensors("parameters/text_summary")[0].tensor_proto.string_val[0]


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
def test_the_mlflow_tracker_writes_a_finished_run(tmp_path: Path) -> None:
    mlflow = pytest.importorskip("mlflow")
    pytest.importorskip("sqlalchemy")
    track(tmp_path, "mlflow", entries=[*ENTRIES[:30], ENTRIES[EVALUATION_INDEX]])  # MLflow is slow
    client = mlflow.MlflowClient(f"sqlite:///{tmp_path / 'mlflow.db'}")
    experiment = client.get_experiment_by_name("offbeat")
    (run,) = client.search_runs([experiment.experiment_id])
    assert (run.info.run_name, run.info.status) == ("a run", "FINISHED")
    assert run.data.params == {name: str(value) for name, value in PARAMETERS.items()}
    assert run.data.metrics["evaluation/accuracy"] == 0.75
    history = client.get_metric_history(run.info.run_id, "loss")
    assert (history[0].step, history[0].value) == (1, 1.0)


@pytest.mark.matrix(shown="tracking/test_tracking.py::test_the_mlflow_tracker_writes_a_finished_run")
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
def test_a_deleted_experiment_of_mlflow_is_refused_with_the_cure(tmp_path: Path) -> None:
    client = pytest.importorskip("mlflow").MlflowClient(f"sqlite:///{tmp_path / 'mlflow.db'}")
    client.delete_experiment(number := client.create_experiment("offbeat"))
    with pytest.raises(ValueError, match=f"'offbeat' is deleted: .* restore --experiment-id {number}$"):
        find("mlflow")(tmp_path, "a run", {})


@pytest.mark.parametrize("way", ["no", "key", "token", "login", "earlier login"])
def test_wandb_is_online_with_any_credentials(way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def login(prompt: bool = True, verify: bool = True) -> bool:
        assert (prompt, verify) == (False, False)
        return way == "login"

    wandb = SimpleNamespace(login=login, init=Mock(), Settings=dict)  # later versions have no ``api``
    if way == "earlier login":
        wandb.login, wandb.api = lambda: None, SimpleNamespace(api_key="a key")
    monkeypatch.setitem(sys.modules, "wandb", wandb)
    variable = {"key": "WANDB_API_KEY", "token": "WANDB_IDENTITY_TOKEN_FILE"}.get(way, "OTHER")
    monkeypatch.setattr(os, "environ", {variable: "x"})
    WandB(tmp_path, "a run", {})
    assert wandb.init.call_args.kwargs["mode"] == ("offline" if way == "no" else None)


def records(data: bytes) -> Iterator[bytes]:
    """The records in the file of an offline run, which has the format of a LevelDB log.

    It consists of blocks of 32 KiB with fragments of records. Each fragment has a checksum, a length and a kind: a
    whole record (1), or its first (2), a middle (3) or its last fragment (4).
    """
    position, record = 7, b""  # after the header of the file
    while position + 7 <= len(data):
        rest = 32768 - position % 32768
        _, length, kind = struct.unpack("<IHB", data[position : position + 7]) if rest >= 7 else (0, 0, 0)
        if kind == 0:
            position += rest
            continue
        record += data[position + 7 : position + 7 + length]
        position += 7 + length
        if kind in (1, 4):
            yield record
            record = b""


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::ResourceWarning")
def test_wandb_is_offline_unless_the_user_is_logged_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("wandb")
    from wandb.proto.wandb_internal_pb2 import Record

    for name in ("WANDB_CONFIG_DIR", "WANDB_CACHE_DIR", "HOME", "NETRC"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    track(tmp_path, "wandb")
    (file,) = tmp_path.glob("wandb/offline-run-*/run-*.wandb")
    history: list[dict[str, Any]] = []
    config: dict[str, Any] = {}
    for data in records(file.read_bytes()):
        record = Record.FromString(data)
        config |= {item.key: json.loads(item.value_json) for item in record.run.config.update}
        history.append(
            {(item.key or "/".join(item.nested_key)): json.loads(item.value_json) for item in record.history.item}
        )
    history = [row for row in history if row]
    assert (history[0]["gradients"], history[0]["loss"]) == (1, 1.0)
    assert [row["evaluation/accuracy"] for row in history if "evaluation/accuracy" in row] == [0.75]
    assert {name: config[name] for name in PARAMETERS} == PARAMETERS


# trackers of users, and failures


def test_a_tracker_of_the_user_is_named_by_its_module(tmp_path: Path) -> None:
    track(tmp_path, f"{__name__}:UserTracker")
    (tracker,) = UserTracker.made
    assert (tracker.name, tracker.parameters, tracker.closed) == ("a run", PARAMETERS, True)
    assert tracker.rows[0][1:] == (1, 0.0)
    assert tracker.rows[-1][1] == 1500


def test_an_unknown_or_uninstalled_tracker_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(
        ValueError,
        match="there is no such tracker; choose one of csv, tensorboard, wandb, mlflow, or pass your own as MODULE:CLASS",
    ):
        find("tensorbord")
    with pytest.raises(ValueError, match="No module named 'nowhere'"):
        find("nowhere:Tracker")
    with pytest.raises(ValueError, match="no attribute 'Nothing'"):
        find(f"{__name__}:Nothing")
    with pytest.raises(ValueError, match="must be a class derived from"):
        find("pathlib:Path")
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    with pytest.raises(ImportError, match=r"--track wandb needs wandb: pip install wandb"):
        find("wandb")


@pytest.mark.parametrize(
    ("fails", "message"),
    [
        ("init", "could not start (no network): it records nothing"),
        ("log", "fails ([Errno 28] No space left on device)"),
    ],
)
def test_a_failing_tracker_is_reported_once_and_others_continue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, fails: str, message: str
) -> None:
    monkeypatch.setattr(UserTracker, "fails", fails)
    track(tmp_path, f"{__name__}:UserTracker", "csv")
    assert [record.levelno for record in caplog.records] == [logging.WARNING]
    assert message in caplog.text
    assert len((tmp_path / "metrics.csv").read_text().splitlines()) > 500


def test_a_hanging_tracker_does_not_delay_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(UserTracker, "fails", "hang")
    monkeypatch.setattr(feed, "WAITING", 50)
    monkeypatch.setattr(feed, "CLOSING", 0.2)
    tracked = Feed({"mine": UserTracker, "csv": find("csv")}, tmp_path, "a run", PARAMETERS)
    try:
        tracked.take(ENTRIES[:400])
        tracked.close()
        messages = [record.getMessage() for record in caplog.records]
        assert "tracker mine is too slow: 50 rows wait for it, and further ones are dropped" in messages
        assert sum("tracker mine" in text for text in messages) == 2
        assert "tracker mine has not ended after 0.2 s: it is abandoned, and may miss the last metrics" in messages
    finally:
        UserTracker.released.set()


# from the command line


def test_a_tracker_can_record_a_finished_run_and_a_simulation(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = ob.simulate(ob.methods.DanaZero(), ob.tasks.Quadratic(), ob.Cluster(3), gradients=300)
    run.trace.write(tmp_path / "trace.jsonl")
    assert main(["attach", str(tmp_path), "--track", "csv", f"{__name__}:UserTracker"]) == 0
    wait_until(lambda: UserTracker.made[0].closed, "the end of the tracker")
    assert UserTracker.made[0].rows[-1][1] == 300
    assert "DanaZero" in UserTracker.made[0].parameters["method"]
    assert "is over: 300 steps" in capsys.readouterr().err
    simulate = ["simulate", "--task", "quadratic", "--gradients", "100", "--out", str(tmp_path / "s")]
    assert main([*simulate, "--track", f"{__name__}:UserTracker"]) == 0
    assert (UserTracker.made[1].closed, UserTracker.made[1].rows[-1][1]) == (True, 100)
    assert any("evaluation/loss" in figures for figures, _, _ in UserTracker.made[1].rows)
    assert main([*simulate[:-1], str(tmp_path / "t"), "--track", "tensorbord"]) == 2
    assert not (tmp_path / "t").exists()
    assert main(["attach", str(tmp_path / "none")]) == 2
    assert "holds no run: it does not exist; give the folder" in capsys.readouterr().err
