"""The figures by which a Lightning Trainer judges its model."""

from typing import Any


def last_evaluation(trainer: Any) -> tuple[dict[str, Any], str, bool]:
    """Return the metrics of the present validation or test, the monitored one, and whether higher is better."""
    metrics = dict(trainer._results.metrics(on_step=False)["callback"]) if trainer._results is not None else {}
    callbacks = *trainer.checkpoint_callbacks, *trainer.early_stopping_callbacks
    judge = next((one for one in callbacks if getattr(one, "monitor", None) in metrics), None)
    return metrics, "" if judge is None else judge.monitor, getattr(judge, "mode", "") == "max"


def best_checkpoints(trainer: Any) -> list[tuple[str, float, bool]]:
    """Return for each best checkpoint the monitored metric, its value, and whether higher is better."""
    callbacks = (one for one in trainer.checkpoint_callbacks if getattr(one, "best_model_score", None) is not None)
    return [(one.monitor, float(one.best_model_score), one.mode == "max") for one in callbacks]
