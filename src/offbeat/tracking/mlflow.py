"""The tracker for MLflow."""

import logging
import os
import re
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from . import Tracker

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
