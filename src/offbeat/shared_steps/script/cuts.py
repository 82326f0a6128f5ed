"""Cuts the batch of a step that has too few micro-batches for its workers, and weighs the parts so that they add up.

**Where to cut.** The examples of all micro-batches are laid out in one row, and each worker gets a stretch of it that
suits its speed. So a step has at most one cut for each helper. The `Dealer` then deals the *parts* as if they were
micro-batches. The `Cutter` decides whether a step is cut at all.

**What a part counts.** A script's loss may be a sum, a mean over the examples, or a mean over some of their tokens, and
so may each number that it records. Each of these possibilities is a *rule*, which gives each part a weight. Nothing is
guessed: in an audit, a helper computes a micro-batch both whole and in parts, and `Weighing` keeps only the rules that
reproduce the whole. If none does, as for a loss that compares examples, the batch cannot be cut.

**How to cut.** A micro-batch is cut along its examples, and the gradient of each part is scaled. The examples are taken
to be the first dimension of its tensors. That and every other guess here may be wrong for some script, so an audit
checks the result before a gradient counts.
"""

import copy
import dataclasses
import math
import sys
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, MutableMapping, Sequence
from functools import partial
from itertools import accumulate, pairwise
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.hooks import unserializable_hook

from ...runtime.protocol.accounts.jobs import Cut, PassResult
from ..plan import MAIN, WorkerSpeed

HALVINGS = 12
"""How often the search for the shortest step halves its interval."""
WORTH_A_HELPER = 1.03
"""The factor by which a further helper must speed a step up to get a part."""


class BatchShape(NamedTuple):
    """Describes a micro-batch to the planner of cuts. One that cannot be cut is described as a single example."""

    size: float
    """The size of the whole micro-batch, as the dealer counts it."""
    rows: Sequence[int] = (0,)
    """The indices of its examples, the shortest first."""
    lengths: Sequence[float] = (1.0,)
    """The length of each of those, as a fraction of the padded length."""

    def size_of(self, start: int, stop: int) -> float:
        """Return the size of the part with the examples ``rows[start:stop]``, padded only to the longest of them."""
        if stop - start == len(self.rows):
            return self.size
        return self.size * self.lengths[stop - 1] * (stop - start) / len(self.rows)

    def cut(self, micro_batch: int, start: int, stop: int) -> Cut:
        """Return that part as a `Cut` of the ``micro_batch`` with this index."""
        if stop - start == len(self.rows):
            return Cut(micro_batch)
        rows = sorted(self.rows[start:stop])
        return Cut(micro_batch, rows, len(rows) / len(self.rows), trims=self.lengths[stop - 1] < 1)


class CutPlan(NamedTuple):
    """A plan for cutting one step."""

    cuts: list[Cut]
    """The step's parts and its uncut micro-batches. Those that are meant for the main worker come last."""
    sizes: list[float]
    """The size of each of them."""
    seconds: float
    """When the main worker is expected to have all gradients."""


def plan_cuts(shapes: Sequence[BatchShape], speeds: Mapping[int, WorkerSpeed], least: int) -> CutPlan:
    """Return the cuts with which a step ends soonest.

    Args:
        shapes: The step's micro-batches.
        speeds: The speed of each worker that may get a part, and of the main worker.
        least: The fewest examples that a part may have.
    """
    row, total = _ExampleRow(shapes, least), sum(shape.size for shape in shapes)
    helpers = sorted(speeds.keys() - {MAIN}, key=lambda worker: speeds[worker].seconds([total / len(speeds)], 1))
    best = row.plan([], speeds[MAIN])
    for count in range(1, len(helpers) + 1):
        plan = row.plan([speeds[worker] for worker in helpers[:count]], speeds[MAIN])
        if WORTH_A_HELPER * plan.seconds < best.seconds:
            best = plan
    return best


class _ExampleRow:
    """The examples of all micro-batches of a step in one row, to be divided into a stretch for each worker. A *place*
    is a position in that row, counted in examples."""

    def __init__(self, shapes: Sequence[BatchShape], least: int) -> None:
        self._shapes = shapes
        self._least = least
        self._starts = [0, *accumulate(len(shape.rows) for shape in shapes)]

    def plan(self, helpers: Sequence[WorkerSpeed], main: WorkerSpeed) -> CutPlan:
        """Plan the cuts for these ``helpers`` by bisection. Each helper in turn gets all that it can do by a deadline,
        and the search finds the deadline by which the main worker can do the rest."""
        end = self._starts[-1]
        low, high = 0.0, self._seconds(main, 0, 0, end)
        best = high, [0, end]
        for _ in range(HALVINGS if helpers else 0):
            deadline, places, longest = (low + high) / 2, [0], 0.0
            for speed in helpers:
                stops, seconds = self._stops(places[-1]), partial(self._seconds, speed, len(helpers), places[-1])
                if count := bisect_right(stops, deadline, key=seconds):
                    places.append(stops[count - 1])
                    longest = max(longest, seconds(places[-1]))
            rest = self._seconds(main, 0, places[-1], end)
            best = min(best, (max(rest, longest), [*places, end]))
            low, high = (low, deadline) if rest <= deadline else (deadline, high)
        parts = [part for start, stop in pairwise(best[1]) for part in self._parts(start, stop)]
        cuts = [self._shapes[k].cut(k, start, stop) for k, start, stop in parts]
        return CutPlan(cuts, [self._shapes[k].size_of(start, stop) for k, start, stop in parts], best[0])

    def _stops(self, start: int) -> list[int]:
        """Return the places at which a helper's stretch may end if it begins at ``start``. They make no part too small,
        and leave something for the main worker."""
        stops = []
        for first, last in pairwise(self._starts):
            if last > start:
                stops += [*range(max(first, start) + self._least, last - self._least + 1), last]
        return stops[:-1]

    def _parts(self, start: int, stop: int) -> list[tuple[int, int, int]]:
        """Return the parts of a stretch, each as the index of its micro-batch and its start and stop within that."""
        spans = enumerate(pairwise(self._starts))
        return [(k, max(a, start) - a, min(b, stop) - a) for k, (a, b) in spans if a < stop and b > start]

    def _seconds(self, speed: WorkerSpeed, helpers: int, start: int, stop: int) -> float:
        """Return the time that a worker needs for a stretch, if this many ``helpers`` share the link."""
        return speed.seconds([self._shapes[k].size_of(a, b) for k, a, b in self._parts(start, stop)], helpers)


SUM, EXAMPLES = "sum", "examples"
"""The two rules that apply to any micro-batch: a sum, and a mean over the examples. `Examples.counts` adds the means
over tokens."""
GRADIENT = ""
"""The name under which the gradient is listed among the script's records."""
TIE = 1e-6
"""Rules whose results differ by less than this fraction count as equally good."""
NOISIER, FINEST = 10.0, 1e-5
"""Rounding may change a record by `NOISIER` times as much as it has changed the gradient, and by `FINEST` in any case.
A function of a mean, such as a perplexity, is nearly a mean too, so the limit must be tight."""
Weights = Mapping[str, Sequence[float]]
"""For each rule, the weight of each part of one micro-batch."""


def weights_of(counts: Mapping[str, Sequence[int]], cuts: Sequence[Cut]) -> Weights:
    """Return the weights that each rule gives to the ``cuts`` of one micro-batch. For each rule about tokens,
    ``counts`` has the number of such tokens in each example."""
    weights = {SUM: [1.0] * len(cuts), EXAMPLES: [cut.fraction for cut in cuts]}
    for rule, numbers in counts.items():
        weights[rule] = [sum(numbers[row] for row in cut.rows) / max(1, sum(numbers)) for cut in cuts]
    return weights


def distances_of(weights: Weights, passes: Sequence[PassResult], least: float) -> dict[str, dict[str, float]]:
    """Measure how well each rule reproduces a whole micro-batch from its parts.

    Args:
        weights: The weights of the parts.
        passes: An audit's results: first that of the whole, and then those of the parts.
        least: A lower bound for the norm by which the gradient's distance is divided.

    Returns:
        The relative distance from the whole, by the name of the record or `GRADIENT`, and then by rule.
    """
    whole, *parts = ({GRADIENT: each.sketch, **each.records} for each in passes)
    found: dict[str, dict[str, float]] = {}
    for name in set(whole).union(*parts):
        right, values = whole.get(name, []), [part.get(name, []) for part in parts]
        found[name] = {}
        if all(len(each) == len(right) for each in values):
            norm = max(math.hypot(*right), least if name == GRADIENT else max(math.hypot(*each) for each in values))
            for rule, factors in weights.items():
                found[name][rule] = math.dist(_added(values, factors), right) / max(norm, 1e-30)
    return found


class Weighing:
    """Remembers which rules have reproduced the whole in all audits so far, for the gradient and for each record.

    Several rules may be equally good, as when the audited texts had equal lengths. It then gives a result only if all
    of them agree on it.
    """

    def __init__(self) -> None:
        self._distances: dict[str, dict[str, float]] = {}  # by name and rule, summed over the audits

    @property
    def rules(self) -> set[str]:
        """The rules that are among the best for the gradient or for any record."""
        return {rule for name in self._distances for rule in self._best(name)}

    def add(self, distances: Mapping[str, Mapping[str, float]], limit: float) -> dict[str, float]:
        """Add an audit, and drop the rules that have failed in it.

        Args:
            distances: The audit's `distances_of`.
            limit: The relative distance by which rounding may have changed the gradient.

        Returns:
            The least distance for each name that has no rule left. If there is such a name, all audits are forgotten.
        """
        failed = {}
        of_records = min(limit, max(FINEST, NOISIER * min(distances[GRADIENT].values(), default=0.0)))
        for name, new in distances.items():
            old, most = self._distances.get(name) or dict.fromkeys(new, 0.0), limit if name == GRADIENT else of_records
            shared = {rule: new[rule] for rule in old.keys() & new.keys() if not math.isnan(new[rule])}
            self._distances[name] = {rule: old[rule] + each for rule, each in shared.items() if each <= most}
            if not self._distances[name]:
                failed[name] = min(shared.values(), default=math.inf)
        if failed:
            self._distances.clear()
        return failed

    def _best(self, name: str) -> list[str]:
        """Return the rules with the least distance for a ``name``."""
        distances = self._distances.get(name, {})
        return [rule for rule, each in distances.items() if each <= min(distances.values()) + TIE]

    def for_gradient(self, weights: Weights) -> Sequence[float] | None:
        """Return the factor for the gradient of each part, given the parts' ``weights``. None if the audits leave that
        open."""
        return _agreed([weights[rule] for rule in self._best(GRADIENT) if rule in weights])

    def whole(self, name: str, values: Sequence[Sequence[float]], weights: Weights) -> Sequence[float] | None:
        """Return what a whole micro-batch would have recorded as ``name``, from the ``values`` that its parts have
        recorded. None if the audits leave that open."""
        if len(set(map(len, values))) > 1:
            return None
        return _agreed([_added(values, weights[rule]) for rule in self._best(name) if rule in weights])


def _added(values: Sequence[Sequence[float]], factors: Sequence[float]) -> list[float]:
    """Return the weighted sum of several lists of ``values``, element by element."""
    return [math.sumprod(numbers, factors) for numbers in zip(*values, strict=True)]


def _agreed(results: Sequence[Sequence[float]]) -> Sequence[float] | None:
    """Return the first of the ``results`` if there is one and all are nearly equal, and otherwise None."""
    differ = any(math.dist(each, results[0]) > TIE * math.hypot(*each) for each in results)
    return None if differ or not results else results[0]


IGNORED = -100
"""The label that PyTorch's losses skip."""
ALIGNMENT = 8
"""Texts that are padded to a multiple of this stay so, since a GPU is faster then."""


def mapped(item: Any, change: Callable[[str, Any], Any], path: str = "") -> Any:
    """A micro-batch with new containers, in which ``change`` has replaced each leaf. It gets the leaf's path too. A
    list of plain values, such as texts, is one leaf."""
    if isinstance(item, MutableMapping):
        made: Any = copy.copy(item)
        for key, value in item.items():
            made[key] = mapped(value, change, f"{path}/{key}")
        return made
    if isinstance(item, list | tuple) and not all(isinstance(each, str | int | float) for each in item):
        items = [mapped(each, change, f"{path}/{k}") for k, each in enumerate(item)]
        return type(item)(*items) if hasattr(item, "_fields") else type(item)(items)
    if isinstance(item, SimpleNamespace) or (dataclasses.is_dataclass(item) and not isinstance(item, type)):
        made = copy.copy(item)
        for name in vars(made) if hasattr(made, "__dict__") else (field.name for field in dataclasses.fields(made)):
            object.__setattr__(made, name, mapped(getattr(item, name), change, f"{path}/{name}"))
        return made
    return change(path, item)


class Examples:
    """Views a ``micro_batch`` as a list of examples, from which parts can be taken. Their `count` is 0 if it cannot be
    cut, as when its tensors disagree about their first dimension."""

    def __init__(self, micro_batch: Any) -> None:
        self._micro_batch = micro_batch
        self._tensors: dict[str, Tensor] = {}
        mapped(micro_batch, self._note)
        counts = Counter(map(len, self._tensors.values())).most_common(2)
        is_clear = len(counts) == 1 or (len(counts) == 2 and counts[0][1] > counts[1][1])
        self.count = counts[0][0] if is_clear else 0
        self._tensors = {path: tensor for path, tensor in self._tensors.items() if len(tensor) == self.count}

    def _note(self, path: str, leaf: Any) -> Any:
        if isinstance(leaf, Tensor) and leaf.dim() and leaf.layout is torch.strided and not leaf.is_nested:
            self._tensors[path] = leaf
        return leaf

    def shape(self, size: float, trims: bool) -> BatchShape:
        """What a plan needs, if the micro-batch has this ``size``. If it ``trims`` them, short texts share a part."""
        if not self.count:
            return BatchShape(size)
        by_width = self._lengths() if trims else {}
        if not by_width:
            return BatchShape(size, range(self.count), [1.0] * self.count)
        lengths, rows = (torch.stack(list(by_width.values())).sum(0) / sum(by_width)).sort(stable=True)
        return BatchShape(size, rows.tolist(), lengths.tolist())

    def part(self, cut: Cut) -> Any:
        """The micro-batch with only the examples of a ``cut``. It shares no tensor of those with the whole."""
        rows = torch.tensor(cut.rows, device="cpu")
        widths = {width: int(each[rows].max()) for width, each in self._lengths().items()} if cut.trims else {}
        array = getattr(sys.modules.get("numpy"), "ndarray", ())

        def sliced(path: str, leaf: Any) -> Any:
            if path in self._tensors:
                trimmed = leaf[:, : widths[leaf.shape[1]]] if leaf.dim() > 1 and leaf.shape[1] in widths else leaf
                return trimmed[rows]
            if isinstance(leaf, array) and leaf.shape[:1] == (self.count,):
                return leaf[cut.rows]
            if type(leaf) in (list, tuple) and len(leaf) == self.count:
                return type(leaf)(leaf[row] for row in cut.rows)
            return leaf

        return mapped(self._micro_batch, sliced)

    def _lengths(self) -> dict[int, Tensor]:
        """For each width to which texts are padded, the columns that each example needs. int64 [count]

        The end of a text is padding if a mask or the labels say so, and all tensors of that width are constant there.
        """
        marks, constant = defaultdict[int, list[Tensor]](list), defaultdict[int, list[Tensor]](list)
        for path, tensor in self._tensors.items():
            if tensor.dim() == 2 and not tensor.is_floating_point():
                is_mask = path.endswith("attention_mask")
                if is_mask or "label" in path or (tensor.dtype is torch.int64 and bool((tensor == IGNORED).any())):
                    marks[tensor.shape[1]].append(tensor == (0 if is_mask else IGNORED))
        for tensor in self._tensors.values():
            if tensor.dim() > 1 and tensor.shape[1] in marks and tensor.numel():
                constant[tensor.shape[1]].append((tensor == tensor[:, -1:]).reshape(*tensor.shape[:2], -1).all(2))
        lengths = {}
        for width, flags in constant.items():
            is_padding = torch.stack([each.cpu() for each in (*marks[width], *flags)]).all(0)
            needed = (width - is_padding.flip(1).cumprod(1).sum(1)).clamp(min=1)
            lengths[width] = needed if width % ALIGNMENT else -(-needed // ALIGNMENT) * ALIGNMENT
        return lengths

    def counts(self, rules: Collection[str] | None = None) -> dict[str, list[int]]:
        """By rule: the tokens of each example over which a loss may take its mean. With ``rules``, only those are
        counted."""
        return {
            rule: (tensor != skipped).reshape(self.count, -1).sum(1).tolist()
            for rule, tensor, skipped in self._token_rules()
            if rules is None or rule in rules
        }

    def _token_rules(self) -> Iterator[tuple[str, Tensor, int]]:
        for path, tensor in self._tensors.items():
            if not (tensor.is_floating_point() or tensor.is_complex()) and tensor.numel():
                for skipped in (IGNORED, 0) if tensor.is_signed() else (0,):
                    yield f"{path} != {skipped}", tensor, skipped
                    if tensor.dim() == 2 and tensor.shape[1] > 1:  # a language model predicts no first token
                        yield f"{path}[:, 1:] != {skipped}", tensor[:, 1:], skipped


class GradientScale:
    """Multiplies all that backward passes add to the gradients of some ``weights``, from `begin` to `end`.

    It also notes a backward pass outside of those two calls. Its hooks stay on the weights from the first `begin` on.
    """

    def __init__(self, weights: Sequence[Tensor]) -> None:
        self.has_seen_stray = False
        self._unhooked = list(weights)
        self._factor: float | None = None

    def begin(self, factor: float) -> None:
        self._factor = factor
        for weight in self._unhooked:
            if weight.requires_grad:
                weight.register_hook(unserializable_hook(lambda gradient: self._scaled(gradient)))  # type: ignore[no-untyped-call]
        self._unhooked = [weight for weight in self._unhooked if not weight.requires_grad]

    def end(self) -> None:
        self._factor = None

    def _scaled(self, gradient: Tensor | None) -> Tensor | None:
        self.has_seen_stray |= self._factor is None
        return None if gradient is None or self._factor in (None, 1) else gradient * self._factor
