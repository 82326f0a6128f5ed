"""The trackers that come with offbeat: CSV files, TensorBoard, Weights & Biases and MLflow.

Each imports its library only when it is created, so this module needs none of them.
"""

import csv
import inspect
import logging
import os
import re
import shutil
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .._base.log import printable
from . import Tracker


class CSV(Tracker):
    """Writes ``metrics.csv`` and ``parameters.csv`` in the run's folder. The former has a column for each metric."""

    def __init__(self, folder: Path, name: str, parameters: Mapping[str, Any]) -> None:
        self._path, self._columns = folder / "metrics.csv", ["gradients", "seconds"]
        with open(folder / "parameters.csv", "w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows(
                map(csv_cell, row) for row in [("parameter", "value"), ("name", name), *parameters.items()]
            )
        self._write([])

    def log(self, figures: Mapping[str, float], gradients: int, seconds: float) -> None:
        row = {"gradients": gradients, "seconds": seconds} | {csv_cell(name): value for name, value in figures.items()}
        if new := [name for name in row if name not in self._columns]:  # for example at the first evaluation
            with open(self._path, newline="", encoding="utf-8") as file:
                before = list(csv.DictReader(file))
            self._columns += new
            self._write(before)
        with open(self._path, "a", newline="", encoding="utf-8") as file:
            csv.DictWriter(file, self._columns).writerow(row)

    def _write(self, rows: list[dict[str, str]]) -> None:
        with open(self._path, "w", newline="", encoding="utf-8") as file:
            writer = csv.DictWriter(file, self._columns)
            writer.writeheader()
            writer.writerows(rows)


def csv_cell(value: Any) -> Any:
    """``value`` for a cell. Text that a spreadsheet would compute gets an apostrophe before it, as users type it there."""
    if not isinstance(value, str):
        return value
    return printable(f"'{value}" if value.lstrip().startswith(("=", "+", "-", "@")) else value)


class TensorBoard(Tracker):
    """Writes event files to ``tensorboard/`` in the run's folder, and deletes earlier ones there.

    To see them, run ``tensorboard --logdir FOLDER``.
    """

    needs = "tensorboard"

    def __init__(self, folder: Path, name: str, parameters: Mapping[str, Any]) -> None:
        from torch.utils.tensorboard import SummaryWriter

        shutil.rmtree(folder / "tensorboard", ignore_errors=True)
        self._writer = SummaryWriter(str(folder / "tensorboard"), flush_secs=10)
        lines = "\n".join(f"| {_cell(key)} | {_cell(value)} |" for key, value in parameters.items())
        self._writer.add_text("parameters", f"| parameter | {_cell(name)} |\n|---|---|\n{lines}")

    def log(self, figures: Mapping[str, float], gradients: int, seconds: float) -> None:
        for name, value in figures.items():
            self._writer.add_scalar(name, value, gradients)

    def close(self) -> None:
        self._writer.close()


def _cell(value: object) -> str:
    """``value`` for a cell of a Markdown table, with character references in place of all that could be markup."""
    return re.sub(r"[\\`*_\[\]<>&|\n]", lambda found: f"&#{ord(found[0])};", str(value))


class WandB(Tracker):
    """Records a run in Weights & Biases, with its files in ``wandb/`` in the run's folder.

    ``WANDB_MODE`` sets whether it is online. If it is not set, the run is online if there are credentials; otherwise it
    is offline, and ``wandb sync`` uploads it later. ``WANDB_PROJECT`` names the project; the default is "offbeat".
    """

    needs = "wandb"

    def __init__(self, folder: Path, name: str, parameters: Mapping[str, Any]) -> None:
        import wandb

        self._run = wandb.init(
            project=os.environ.get("WANDB_PROJECT", "offbeat"),
            dir=folder,
            name=name,
            config=dict(parameters),
            mode=None if "WANDB_MODE" in os.environ or _has_credentials() else "offline",
            # its metadata would have this command line, with the arguments of a script
            settings=wandb.Settings(silent=True, console="off", x_disable_meta=True),
        )
        self._run.define_metric("*", step_metric="gradients")

    def log(self, figures: Mapping[str, float], gradients: int, seconds: float) -> None:
        self._run.log({"gradients": gradients, "seconds": seconds, **figures})

    def close(self) -> None:
        self._run.finish()


def _has_credentials() -> bool:
    """Whether wandb has an API key or an identity token. This asks neither the user nor a server."""
    import wandb

    if os.environ.get("WANDB_API_KEY") or os.environ.get("WANDB_IDENTITY_TOKEN_FILE"):
        return True
    if "prompt" in inspect.signature(wandb.login).parameters:
        return bool(wandb.login(prompt=False, verify=False))
    return bool(wandb.api.api_key)  # which later versions do not have


MOST = 1000
"""Largest number of figures that MLflow accepts in one call. A call may take 0.05 s."""


class MLflow(Tracker):
    """Records a run in MLflow, at ``MLFLOW_TRACKING_URI`` or else in ``mlflow.db`` in the run's folder.

    That file is an SQLite database, because MLflow no longer writes plain folders. To see it, run
    ``mlflow ui --backend-store-uri sqlite:///FOLDER/mlflow.db``. ``MLFLOW_EXPERIMENT_NAME`` names the experiment; the
    default is "offbeat".
    """

    needs = "mlflow"

    def __init__(self, folder: Path, name: str, parameters: Mapping[str, Any]) -> None:
        from mlflow import MlflowClient
        from mlflow.entities import Metric, Param

        logging.getLogger("alembic").setLevel(logging.WARNING)  # it logs every table that it creates in a new file
        absolute = folder.resolve()
        self._metric, self._waiting, self._sent = Metric, list[Any](), time.perf_counter()
        uri = os.environ.get("MLFLOW_TRACKING_URI", "")
        self._client = MlflowClient(uri or f"sqlite:///{absolute / 'mlflow.db'}")
        experiment = os.environ.get("MLFLOW_EXPERIMENT_NAME", "offbeat")
        found = self._client.get_experiment_by_name(experiment)
        if found and found.lifecycle_stage == "deleted":
            raise ValueError(
                f"the experiment {experiment!r} is deleted: name another one in MLFLOW_EXPERIMENT_NAME, or run "
                f"mlflow experiments restore --experiment-id {found.experiment_id}"
            )
        artifacts = None if uri else (absolute / "mlartifacts").as_uri()
        experiment_id = found.experiment_id if found else self._client.create_experiment(experiment, artifacts)
        self._run = self._client.create_run(experiment_id, run_name=name).info.run_id
        params = [Param(key, str(value)[:6000]) for key, value in parameters.items()]
        self._client.log_batch(self._run, params=params)

    def log(self, figures: Mapping[str, float], gradients: int, seconds: float) -> None:
        now = time.time_ns() // 1_000_000
        named = {**figures, "seconds": seconds}
        self._waiting += [
            self._metric(re.sub(r"[^\w\-. /]", "_", key), value, now, gradients) for key, value in named.items()
        ]
        if len(self._waiting) > MOST - len(named) or time.perf_counter() - self._sent > 1.0:
            self._send()

    def close(self) -> None:
        self._send()
        self._client.set_terminated(self._run)

    def _send(self) -> None:
        waiting, self._waiting, self._sent = self._waiting, [], time.perf_counter()
        for k in range(0, len(waiting), MOST):
            self._client.log_batch(self._run, metrics=waiting[k : k + MOST])
