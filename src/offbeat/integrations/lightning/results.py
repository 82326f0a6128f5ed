"""What a Lightning Trainer produces: the metrics of its evaluations, and its files."""

from typing import Any

from ...runtime.rendezvous import Rendezvous


def last_evaluation(trainer: Any) -> tuple[dict[str, Any], str, bool]:
    """The metrics of the validation or test that ends now, the one that a callback monitors, and whether it is to rise."""
    metrics = dict(trainer._results.metrics(on_step=False)["callback"]) if trainer._results is not None else {}
    callbacks = *trainer.checkpoint_callbacks, *trainer.early_stopping_callbacks
    judge = next((one for one in callbacks if getattr(one, "monitor", None) in metrics), None)
    return metrics, "" if judge is None else judge.monitor, getattr(judge, "mode", "") == "max"


def best_checkpoints(trainer: Any) -> list[tuple[str, float, bool]]:
    """For each callback that keeps a best checkpoint: the metric that it monitors, its value, and whether it is to rise."""
    callbacks = (one for one in trainer.checkpoint_callbacks if getattr(one, "best_model_score", None) is not None)
    return [(one.monitor, float(one.best_model_score), one.mode == "max") for one in callbacks]


def redirect_folders(trainer: Any, rendezvous: Rendezvous) -> None:
    """Let the trainer, its loggers and its checkpoints write into the `Rendezvous.output_folder`, if there is one."""
    places = [(trainer, "_default_root_dir")]
    places += [(logger, name) for logger in trainer.loggers for name in ("_save_dir", "_root_dir")]
    places += [(callback, "dirpath") for callback in trainer.checkpoint_callbacks]
    for owner, name in places if rendezvous.output_folder else ():
        if folder := getattr(owner, name, None):
            if "://" in str(folder):
                raise ValueError(
                    f"{type(owner).__name__} writes to {folder}, where the runs of a comparison would overwrite each "
                    "other's files: give it a local folder"
                )
            setattr(owner, name, rendezvous.redirected(folder))
