"""Lets helpers compute micro-batches of a Hugging Face Trainer's steps, and batches of its evaluations.

The trainer goes through all micro-batches of a step at each worker, so its callbacks and its counts of tokens are as
they are on one machine. Only ``training_step`` differs. A call computes the worker's next micro-batch unless the
trainer has not come to that yet, and the last call completes the step. Meanwhile ``sync_gradients`` is what it would be
for that micro-batch.

The counters and sums that a Trainer's subclass keeps for its logs are carried from the helpers to the main worker. They
are found by what micro-batches do with the trainer's attributes, and with the dictionaries, lists and plain objects in
those. A number is a *sum* once it has changed in the same direction in nearly every micro-batch, also twice within one
step. That tells it from a last value, a maximum and a function of the step. For a list, the appended numbers are
carried.

A sum that is read more often than it is changed may steer the training, and is wrong in a helper's micro-batches. It is
not carried but reported, as `StateWatch` reports other state.
"""

import ast
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import reduce
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ...replica.process import WorkerProcess
from ...shared_steps.script.evaluation import DividedLoader, EvaluationCall
from ...shared_steps.script.micro_batches import MicroBatches
from ...shared_steps.script.state import WATCHED
from ...shared_steps.script.steps import SharedSteps

ADDED, PROVEN, APPENDED = "added to ", "proven ", "appended to "
"""The prefixes of the records of a micro-batch."""
FOR_LOGS = "_total_train_tokens", "_tkps_total_acc", "_tkps_trainable_acc", "state.tokens", "custom_metrics"
"""Known sums of TRL, axolotl and ms-swift. They count as sums at once, and their further reads only fill logs."""
STATE = "state"
"""The attribute that the trainer reads all the time."""
APART = "_metrics"
"""TRL's lists, which a `TrainerStep` carries."""
LIBRARIES = "torch", "accelerate", "transformers", "datasets", "offbeat"
"""The packages whose objects are not searched, except for the trainer's state."""
CHANGES, SHARE = 4, 0.75
"""How often a sum has changed at least, and in which share of the micro-batches."""
DEPTH, LARGEST, MOST = 3, 64, 512
"""The limits of the search in an attribute: its depth, the entries of a dictionary or object, and the places found."""


class Place(NamedTuple):
    """Where a trainer keeps a number or a list: under a ``key`` in a dictionary or in an object's attributes."""

    entries: dict[Any, Any]
    key: Any

    @property
    def value(self) -> Any:
        return self.entries[self.key]

    def add(self, amount: float) -> None:
        is_whole = not self.value.is_floating_point() if isinstance(self.value, Tensor) else type(self.value) is int
        self.entries[self.key] = self.value + (round(amount) if is_whole and amount.is_integer() else amount)


@dataclass
class History:
    """How one number or list of the trainer has changed at this worker, which shows whether it is a sum."""

    attribute: str  # of the trainer, in which it is
    is_list: bool
    first: int  # the micro-batch of that change
    way: bool | None = None  # whether it moves upwards
    has_turned: bool = False
    changes: int = 0
    step: int = -1  # of its last change
    has_changed_twice: bool = False  # in one step
    is_sum: bool = False
    left_at: float = 0.0  # its value after the last micro-batch
    owed: float = 0.0  # what helpers have added before it was known to be a sum


class TrainerSums:
    """Finds the sums among a ``trainer``'s attributes, and carries what helpers add to them to the main worker.

    ``report`` is called with the name of a number that the run cannot keep as it would be on one machine.
    """

    def __init__(self, trainer: Any, report: Callable[[str], None]) -> None:
        self.carried = {APART, *FOR_LOGS}
        """The attributes, and the places in them, that need no other watch. More are added as they are found."""
        self._trainer = trainer
        self._report = report
        self._histories: dict[str, History] = {}
        self._step = 0
        self._count = 0  # micro-batches
        self._is_computing = False
        self._takes_step = True
        self._reads = Counter[str]()  # in the present micro-batch
        self._before: dict[str, Any] = {}  # by name: a number, or the length of a list, when it was first read
        self._changed: dict[str, int] = {}  # by attribute: the most places that a micro-batch has changed in it
        self._steering: set[str] = set()  # those that are also read for something else
        self._saved: dict[str, float] = {}  # see `load`

    def note_read(self, attribute: str, value: Any) -> None:
        """Record that the program gets this ``value`` of an ``attribute`` of the trainer."""
        if not self._is_computing:
            # A helper writes no logs, so its read is for the training.
            if not self._takes_step and attribute in self._changed:
                self._steering.add(attribute)
            return
        if attribute.startswith("__"):
            return
        self._reads[attribute] += 1
        if self._reads[attribute] == 1:
            for name, place in _places_in({attribute: value}, attribute):
                self._before[name] = _copy_of(place.value)

    def begin(self, step: int, takes_step: bool) -> None:
        """Say in which ``step`` the next micro-batches are, and whether this worker takes that itself."""
        self._step = step
        self._takes_step = takes_step

    @contextmanager
    def micro_batch(self) -> Iterator[list[tuple[str, float]]]:
        """The context of a micro-batch. Afterwards, its list has the names and numbers that `add` needs of a helper."""
        records: list[tuple[str, float]] = []
        self._reads.clear()
        self._before.clear()
        self._is_computing = True
        try:
            yield records
        finally:
            self._is_computing = False
        self._count += 1
        for attribute, reads in self._reads.items():
            changed = 0
            own: list[tuple[str, float]] = []
            for name, place in _places_in(vars(self._trainer), attribute):
                changed += self._note_change(attribute, name, place, own)
            if changed:
                # An audit repeats a micro-batch, which then overwrites a last value with the same one.
                self._changed[attribute] = max(changed, self._changed.get(attribute, 0))
                if reads > self._changed[attribute]:
                    self._steering.add(attribute)
            if attribute == STATE or attribute in FOR_LOGS or attribute not in self._steering:
                records += own
        for name, history in self._histories.items():
            self._judge(name, history)

    def _note_change(self, attribute: str, name: str, place: Place, records: list[tuple[str, float]]) -> bool:
        """Follow what the micro-batch has done at a ``place``. Returns whether that has changed."""
        is_list = isinstance(place.value, list)
        before = float(self._before.get(name, 0))
        amount = float(len(place.value) if is_list else place.value) - before
        if name in self._saved and not is_list:
            place.add(self._saved.pop(name) - before)
            self._histories[name] = History(attribute, False, self._count, is_sum=True)
        if not abs(amount) > 0:
            return False
        history = self._histories.setdefault(name, History(attribute, is_list, self._count))
        if is_list:
            new = place.value[int(before) :]
            if not all(map(_is_number, new)):  # only `StateWatch` can tell of these
                return True
            records += [(APPENDED + name, float(number)) for number in new]
        else:
            records += [(ADDED + name, amount), (PROVEN + name, history.is_sum)]
            if before != history.left_at:  # the program has reset it
                history.owed = 0.0
            history.left_at = float(place.value)
        if before or is_list:  # the first value of anything is a change away from 0
            history.has_turned |= history.way is not None and history.way != (amount > 0)
            history.way = amount > 0
            history.changes += 1
            history.has_changed_twice |= history.step == self._step
        history.step = self._step
        self.carried.add(name)
        return True

    def _judge(self, name: str, history: History) -> None:
        if _is_for_logs(name):
            history.is_sum = True
            return
        seen = self._count - history.first
        advances = not history.has_turned and history.changes >= max(CHANGES, SHARE * seen)
        history.is_sum = not history.has_turned and (history.is_sum or (advances and history.has_changed_twice))
        is_unproven = seen >= WATCHED and not (history.is_sum or history.is_list) and history.changes >= seen
        if advances and (history.attribute in self._steering or is_unproven) and history.attribute != STATE:
            self._report(f"trainer.{name}")

    def undo(self, records: list[tuple[str, float]]) -> None:
        """Take back what the last micro-batch has added, by its ``records``."""
        for attribute in self._reads:
            for name, place in _places_in(vars(self._trainer), attribute):
                for record, number in records:
                    if record == APPENDED + name:
                        place.value.pop()
                    elif record == ADDED + name:
                        place.add(-number)
                        self._histories[name].left_at = float(place.value)

    def add(self, received: Mapping[str, list[float]]) -> None:
        """At the main worker, add what the helpers have recorded in a step."""
        attributes = {name: vars(self._trainer).get(name) for name in self._changed.keys() | self._reads}
        for record, values in received.items():  # a trainer may delete its lists and sums with each log
            if record.startswith(APPENDED):
                _create(attributes, record.removeprefix(APPENDED), [])
            elif record.startswith(PROVEN) and any(values):
                _create(attributes, record.removeprefix(PROVEN), 0.0)
        for attribute in attributes if received else ():
            for name, place in _places_in(vars(self._trainer), attribute):
                if isinstance(place.value, list):
                    like = place.value[-1] if place.value else None
                    numbers = received.get(APPENDED + name, ())
                    place.value.extend(torch.full_like(like, x) if isinstance(like, Tensor) else x for x in numbers)
                elif ADDED + name in received or name in self._histories:
                    history = self._histories.setdefault(name, History(attribute, False, self._count))
                    history.owed += sum(received.get(ADDED + name, ()))
                    is_proven = any(received.get(PROVEN + name, ())) and not history.has_turned
                    history.is_sum |= is_proven or _is_for_logs(name)
                    if history.is_sum and history.owed:
                        place.add(history.owed)
                        history.owed = 0.0

    def state(self) -> dict[str, float]:
        """The value of each sum, for a checkpoint."""
        sums = {name: history for name, history in self._histories.items() if history.is_sum and not history.is_list}
        values: dict[str, float] = {}
        for attribute in {history.attribute for history in sums.values()}:
            places = _places_in(vars(self._trainer), attribute)
            values |= {name: float(place.value) for name, place in places if name in sums}
        return values | self._saved

    def load(self, state: Mapping[str, float]) -> None:
        """Continue from a `state`.

        Each sum gets its value after the first micro-batch that reads it, which may create it.
        """
        self._saved = dict(state)


def _create(attributes: dict[str, Any], name: str, empty: Any) -> None:
    """Make the place with this ``name`` among the trainer's ``attributes``, if it is an entry of a dictionary there."""
    keys: list[Any] = []
    # The name has come from another machine, so it is parsed, and never evaluated.
    with suppress(SyntaxError, ValueError, LookupError, TypeError):
        node = ast.parse(name, mode="eval").body
        while isinstance(node, ast.Subscript) and len(keys) < DEPTH:
            keys.insert(0, ast.literal_eval(node.slice))
            node = node.value
        first, *inner = ast.unparse(node).split(".")
        entries = reduce(lambda owner, attribute: vars(owner)[attribute], inner, attributes[first])
        for key in keys[:-1]:
            entries = entries[key] if isinstance(entries, defaultdict) else dict.setdefault(entries, key, {})
        if len(entries) < LARGEST:
            dict.setdefault(entries, keys[-1], empty)


def _is_for_logs(name: str) -> bool:
    return name.startswith(FOR_LOGS)


def _is_number(value: Any) -> bool:
    """Whether a ``value`` may be a count or a sum. A reading of the clock is neither."""
    if isinstance(value, Tensor):
        return type(value) is Tensor and value.numel() == 1 and not (value.is_meta or value.is_complex())
    if isinstance(value, float):
        return all(abs(value - now) > 60 for now in (time.time(), time.perf_counter()))
    return type(value) is int and abs(value) < 1 << 53


def _copy_of(value: Any) -> Any:
    """Return a copy of a number, or the length of a list. A tensor stays on its device, since few of them change."""
    if isinstance(value, list):
        return len(value)
    return value.detach().clone() if isinstance(value, Tensor) else value


def _places_in(attributes: dict[str, Any], attribute: str) -> list[tuple[str, Place]]:
    """The numbers and lists in one of the trainer's ``attributes``, with their names."""
    if attribute not in attributes or attribute == APART:
        return []
    return list(islice(_places(attribute, Place(attributes, attribute), DEPTH), MOST))


def _places(name: str, place: Place, depth: int) -> Iterator[tuple[str, Place]]:
    value = place.value
    if isinstance(value, list) or _is_number(value):
        yield name, place
        return
    is_own = type(value).__module__.partition(".")[0] not in LIBRARIES or name == STATE
    is_plain = is_own and not (callable(value) or isinstance(value, nn.Module))
    entries = value if isinstance(value, dict) else getattr(value, "__dict__", None) if is_plain else None
    if depth and isinstance(entries, dict) and len(entries) <= LARGEST:
        for key in [key for key in entries if isinstance(key, str | int)]:
            inner = f"{name}[{key!r}]" if entries is value else f"{name}.{key}"
            yield from _places(inner, Place(entries, key), depth - 1)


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
