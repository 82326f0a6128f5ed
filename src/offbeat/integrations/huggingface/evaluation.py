"""Lets helpers take part in the evaluations of a Hugging Face Trainer.

A helper makes the trainer's ``prediction_step``, whose result has no logits unless a metric needs them. If the program
has its own, that may do anything with a batch. It then runs at the main worker, and helpers make only the model's
forward passes.
"""

from collections.abc import Callable, Mapping
from typing import Any

from ...replica.process import WorkerProcess
from ...shared_steps.script.calls import EvaluationCall
from ...shared_steps.script.evaluation import DividedLoader
from ...shared_steps.script.steps import SharedSteps
from .sharing import TrlMetrics, overrides

PREDICTION = "Trainer.prediction_step"


class TrainerEvaluation:
    """Lets helpers take part in a ``trainer``'s evaluations. ``predict`` is its ``prediction_step`` without offbeat.

    A helper calls ``predict``, whose result has no logits unless a metric needs them. A ``prediction_step`` of the
    program's own may do anything with a batch. It therefore runs at the main worker, and helpers make only the model's
    forward passes.
    """

    def __init__(self, trainer: Any, sharing: SharedSteps, process: WorkerProcess, predict: Callable[..., Any]) -> None:
        self._trainer = trainer
        self._sharing, self._process = sharing, process
        self._metrics = TrlMetrics(trainer, "eval")
        self._predict = predict
        self._loader: DividedLoader | None = None  # of the present loop, if helpers make the prediction steps
        self._options: tuple[Any, ...] = ()  # of the last one of those
        sharing.settings.evaluators[PREDICTION] = self._at_helper

    def divided(self, loader: Any) -> DividedLoader:
        """What the trainer is to loop over in place of its ``loader``."""
        is_own = overrides(self._trainer, "prediction_step")
        divided = DividedLoader(loader, len(loader), self._sharing.divide_evaluation, None if is_own else self._call_of)
        self._loader = None if is_own else divided
        return divided

    def end(self) -> None:
        self._loader = None

    def _call_of(self, inputs: Any) -> EvaluationCall | None:
        if not isinstance(inputs, Mapping):
            return None
        return EvaluationCall(
            PREDICTION, (dict(inputs), getattr(self._trainer, "_gen_kwargs", None), *self._options), {}
        )

    def prediction_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """The result of that call at the main worker, with what it adds to TRL's metrics."""
        self._options = args, kwargs
        if self._loader is None or self._loader.evaluation is None or (call := self._call_of(inputs)) is None:
            return self._predict(model, inputs, *args, **kwargs)
        result, metrics = self._loader.evaluation.answer(call, lambda: self._predicted(model, inputs, args, kwargs))
        for name, values in metrics.items():
            self._metrics.extend(name, values)
        return result

    def _at_helper(self, inputs: Any, generation: Any, args: Any, kwargs: Any) -> Any:
        if generation is not None:  # a Seq2SeqTrainer keeps the arguments of `evaluate` there
            self._trainer._gen_kwargs = generation
        return self._predicted(self._trainer.model, inputs, args, kwargs)

    def _predicted(self, model: Any, inputs: Any, args: Any, kwargs: Any) -> tuple[Any, dict[str, list[float]]]:
        """The result of a prediction step, and the metrics that it has added, which are taken out again."""
        counts = self._metrics.counts()
        with self._process.complete():
            result = self._predict(model, inputs, *args, **kwargs)
        return result, self._metrics.added_since(counts, takes_out=True)
