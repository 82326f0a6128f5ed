"""Lets helpers compute micro-batches of a Hugging Face Trainer's steps, and batches of its evaluations.

The trainer goes through all micro-batches of a step at each worker, so its callbacks and its counts of tokens are as
they are on one machine. Only ``training_step`` differs. A call computes the worker's next micro-batch unless the
trainer has not come to that yet, and the last call completes the step. Meanwhile ``sync_gradients`` is what it would be
for that micro-batch.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from ...replica.process import WorkerProcess
from ...shared_steps.script.evaluation import DividedLoader, EvaluationCall
from ...shared_steps.script.micro_batches import MicroBatches
from ...shared_steps.script.steps import SharedSteps
from .sums import PROVEN, TrainerSums

LOSS, METRIC = "loss", "metric "
"""The name of a micro-batch's record of its loss, and the prefix of those of TRL's metrics."""
TOKENS = "num_tokens"
"""The one of those metrics that TRL overwrites with its count."""
KNOWN = "transformers", "trl", "offbeat"
"""The packages whose trainers treat all micro-batches of a step alike."""
STATE_CURE = "A callback sees each step and each micro-batch, and trainer.state.global_step counts the steps"


def obstacle(trainer: Any) -> str:
    """Why the steps of ``trainer`` cannot be shared; empty if they can."""
    if hasattr(trainer, "_buffered_inputs") or hasattr(trainer.args, "steps_per_generation"):
        return f"{type(trainer).__name__} generates the data for several micro-batches at once"
    if "lomo" in str(trainer.args.optim).lower():
        return "the optimizer steps during the backward pass"
    return ""


def _is_own(kind: type) -> bool:
    return kind.__module__.partition(".")[0] not in KNOWN


def overrides(trainer: Any, *methods: str) -> bool:
    return any(vars(each).keys() & methods for each in (trainer, *filter(_is_own, type(trainer).__mro__)))


def can_tell_last(trainer: Any) -> bool:
    """Whether code of the program's own computes the micro-batches of ``trainer``.

    It may do more in a step's last one.
    """
    return overrides(trainer, "training_step", "compute_loss")


def _has_own_hooks(model: nn.Module) -> bool:
    """Whether the program has put hooks of its own on the passes of the ``model``."""
    kinds = "_forward_pre_hooks", "_forward_hooks", "_backward_hooks"
    hooks = (hook for module in model.modules() for kind in kinds for hook in getattr(module, kind).values())
    packages = {(getattr(hook, "__module__", None) or "").partition(".")[0] for hook in hooks}
    return bool(packages - {*KNOWN, "peft", "accelerate"})


def watch_readers(trainer: Any, sharing: SharedSteps) -> None:
    """Tell the run of the program's own code after a step, which may read what the last micro-batch has left behind."""
    callbacks = {type(one).__name__: one for one in trainer.callback_handler.callbacks if _is_own(type(one))}
    for name, callback in callbacks.items():
        sharing.state.add(name, callback)
    has_own_log = overrides(trainer, "log")
    readers = [*callbacks, "the trainer's log"] if has_own_log else list(callbacks)
    sharing.state.reader = " or ".join(readers)
    # Keeping the last micro-batch costs about a seventh of the speed with texts of uneven lengths, and most callbacks
    # read nothing of it. The run watches the model's attributes, but a hook may write where the run does not look.
    may_read_unwatched = has_own_log or (bool(callbacks) and _has_own_hooks(trainer.model))
    if not (may_read_unwatched or can_tell_last(trainer)):
        sharing.spare_last()


class OperationCounts:
    """Caches the results of a ``trainer``'s ``floating_point_ops``, unless the program overrides that method.

    It walks through all modules, at each worker for each micro-batch, and depends only on the size of the main input.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._known: dict[int, Any] = {}

    def of(self, inputs: Any, count: Callable[[Any], Any]) -> Any:
        name = getattr(self._trainer.model, "main_input_name", "input_ids")
        main = inputs.get(name) if isinstance(inputs, Mapping) else None
        if not isinstance(main, Tensor) or overrides(self._trainer, "floating_point_ops"):
            return count(inputs)
        if main.numel() not in self._known:
            self._known[main.numel()] = count(inputs)
        return self._known[main.numel()]


class TrlMetrics:
    """The lists in which a trainer of TRL collects figures for each batch, until it logs their means.

    ``mode`` is "train" or "eval". A trainer that is not of TRL has no such lists, and they count as empty.
    """

    def __init__(self, trainer: Any, mode: str) -> None:
        self._trainer, self._mode = trainer, mode

    @property
    def _by_mode(self) -> dict[str, dict[str, list[float]]] | None:
        metrics = getattr(self._trainer, "_metrics", None)
        return metrics if isinstance(metrics, dict) else None

    @property
    def lists(self) -> dict[str, list[float]]:
        """The trainer's own lists, by the name of the metric."""
        return (self._by_mode or {}).get(self._mode, {})

    def counts(self) -> dict[str, int]:
        """Return how many values each metric has now, for a later call of `added_since`."""
        return {name: len(values) for name, values in self.lists.items()}

    def added_since(self, counts: dict[str, int], takes_out: bool) -> dict[str, list[float]]:
        """Return what TRL has added since the metrics had these ``counts``, and remove it if ``takes_out``.

        A list that is emptied is deleted, because TRL divides by the length of each.
        """
        lists = self.lists
        added = {name: values[counts.get(name, 0) :] for name, values in lists.items() if name != TOKENS}
        for name in added if takes_out else ():
            del lists[name][counts.get(name, 0) :]
            if name not in counts:
                del lists[name]
        return added

    def extend(self, name: str, values: list[float]) -> None:
        """Add ``values`` to a metric, as if the trainer had computed their batches itself."""
        if (by_mode := self._by_mode) is not None:
            by_mode.setdefault(self._mode, defaultdict(list)).setdefault(name, []).extend(values)


class TrainerStep:
    """Answers a ``trainer``'s calls of ``training_step`` during one shared ``step``.

    ``inputs`` are the step's micro-batches, as the trainer's ``get_batch_samples`` has returned them.
    """

    def __init__(self, trainer: Any, step: MicroBatches[Any], inputs: list[Any]) -> None:
        self.is_taken_here = step.part.takes_step
        self._trainer = trainer
        self._step = step
        self._inputs = inputs
        self._metrics = TrlMetrics(trainer, "train")
        self._calls = 0

    def training_step(self, compute: Callable[[Any], Tensor], sums: TrainerSums) -> Tensor:
        """The result of the trainer's next call of ``training_step``, which is ``compute`` for one micro-batch."""
        self._calls += 1
        is_last, part = self._calls == len(self._inputs), self._step.part
        loss, accelerator = torch.zeros((), device=self._trainer.args.device), self._trainer.accelerator
        while (index := part.peek()) is not None and (is_last or index < self._calls):
            part.next()
            syncs, accelerator.sync_gradients = accelerator.sync_gradients, index == len(self._inputs) - 1
            try:
                loss = loss + self._recorded(compute, part.input_of(self._inputs[index]), sums)
            except Exception as error:
                if not part.give_up(error):
                    raise
            finally:
                accelerator.sync_gradients = syncs
            part.end_micro_batch()
            if not is_last:
                return loss
        if not is_last:
            return loss
        sums.add(part.received)
        self._add_metrics(part.received)
        return loss + sum(part.received[LOSS])

    def _recorded(self, compute: Callable[[Any], Tensor], inputs: Any, sums: TrainerSums) -> Tensor:
        """The loss of a micro-batch.

        A part leaves nothing behind but its records, which come back as those of the whole.
        """
        counts, is_part = self._metrics.counts(), self._step.part.is_part
        with sums.micro_batch() as records:
            loss = compute(inputs)
        if is_part:
            records = [(name, number) for name, number in records if not name.startswith(PROVEN)]
            sums.undo(records)
        for name, values in self._metrics.added_since(counts, takes_out=is_part).items():
            records += [(METRIC + name, value) for value in values]
        self._step.record(**{LOSS: loss})
        for name, number in records:
            self._step.record(**{name: number})
        return torch.zeros_like(loss) if is_part else loss

    def _add_metrics(self, received: dict[str, list[float]]) -> None:
        for name, values in received.items():
            if name.startswith(METRIC):
                self._metrics.extend(name.removeprefix(METRIC), values)
        if getattr(self._trainer, "_total_train_tokens", 0):
            self._metrics.lists[TOKENS] = [self._trainer._total_train_tokens]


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
