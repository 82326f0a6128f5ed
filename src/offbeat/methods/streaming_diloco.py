"""Streaming DiLoCo: the model is averaged in fragments, one after the other, while the workers keep training.

worker m, every H / P steps:    send Delta_m = (theta_p as last received) - theta_{m,p};   p <- p + 1 mod P
server, when all have sent p:   Delta <- mean of Delta_m;   v <- momentum v + Delta
                                theta_p <- theta_p - outer_lr (Delta + momentum v)
worker m, tau steps later:      theta_{m,p} <- alpha theta_{m,p} + (1 - alpha) theta_p
"""

import math
import re
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from operator import attrgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..core.descent import SGD, AdamW, Rule, SGDState, axpy, count
from ..core.fragments import Contiguous, Fragmentation, Fragments, Merge, Offers, Piece
from ..core.schedule import Rate, require_lr
from ..core.server import KeepsShare, StopsWaiting
from ..core.tree import unused
from ..core.values import refuse, require, require_count, require_kind


@dataclass(frozen=True)
class WeightedMean(Merge):
    """The mean of the workers' updates, weighted by their steps, or by their tokens if these are counted.

    Douillard et al. DiLoCo: Distributed Low-Communication Training of Language Models. arXiv:2311.08105.
    """

    def add(self, offers: Offers, delta: Tensor, weight: Tensor) -> Offers:
        return offers._replace(sum=axpy(weight, delta, offers.sum), weight=offers.weight + weight)

    def mean(self, offers: Offers) -> Tensor:
        return offers.sum / offers.weight


NEVER = 1e300
"""The time of a merge that is not planned yet, in seconds. It is finite, as all numbers of a state must be."""
AT_END = 2 * NEVER
"""The time of a merge that is not planned yet. Like a planned one, it happens at the latest when no worker is left."""


class Learner(NamedTuple):
    """A worker's state in Streaming DiLoCo."""

    start: Tensor  # parameters as last received [d]; a rank keeps only its share
    x: Tensor  # local parameters [d]
    rule: Any  # the inner rule's own state
    turn: Tensor  # the fragment that it sends next (p); P more for a last message, 0-dim
    tokens: Tensor  # tokens since it joined; 0 if they are not counted, 0-dim
    sent: Tensor  # if ``alpha`` is None, the fragment whose reply is due, as it was sent, among zeros [d]


class Fragment(NamedTuple):
    """The server's state for one of the P fragments of the model."""

    x: Tensor  # parameters [d / P]
    sgd: SGDState  # the outer optimizer's state
    offers: Offers


class Synchronizer(NamedTuple):
    """The server's state in Streaming DiLoCo: all fragments, and when each is merged."""

    parts: tuple[Any, ...]  # a `Fragment` for each, or what a subclass keeps
    offers: Tensor  # present workers that wait for the merge of each fragment [P]
    merges: Tensor  # merges of each fragment so far [P]
    merge_times: Tensor  # when each fragment is merged, in seconds of the run, or `NEVER` [P]
    workers: Tensor  # workers present, 0-dim
    step: Tensor  # steps of the worker that has taken the most, 0-dim
    now: Tensor  # seconds that the run has lasted, 0-dim
    size: Tensor  # parameters of the model (d), 0-dim
    batch: Tensor  # tokens per step in the first update that had any, the unit of weights; 0 before, 0-dim


class LearnerState(NamedTuple):
    """What the server of Streaming DiLoCo keeps for one worker."""

    sent: Tensor  # the fragment of its last message, 0-dim
    waits: Tensor  # 1 until the fragment that it last sent is merged, then 0, 0-dim
    merges: Tensor  # merges of each fragment when the worker last received it [P]
    steps: Tensor  # steps of the worker when it last sent each fragment [P]
    tokens: Tensor  # its tokens then [P]
    seen: Tensor  # time of its last visit, in seconds of the run, 0-dim


Offer = tuple[Tensor, Tensor, Tensor, Tensor]  # the update since the last exchange, steps, its fragment, tokens
Reply = tuple[Tensor, Tensor, Tensor]  # parameters, steps taken, the fragment to send next


@dataclass(frozen=True)
class StreamingDiLoCo(KeepsShare, StopsWaiting, name="streaming-diloco"):
    """DiLoCo in fragments: traffic is spread over time instead of coming in peaks, and overlaps with training.

    Douillard et al. Streaming DiLoCo with overlapping communication: Towards a Distributed Free Lunch.
    arXiv:2501.18512.
    We have not checked this against the paper's text. We know the method from the code of torchft and MaxText.
    Differences from the paper: a server takes the place of the all-reduce, and computes the same sums. With one
    fragment, no overlap and alpha = 0 the method is DiLoCo. Messages are not rounded; wrap the method in `Compressed`
    for that. If tokens are counted, updates are weighted as in `DecoupledDiLoCo`.
    Weight decay is part of the inner rule. Evaluation uses the server's model. Inner schedules count a worker's own
    steps. A newcomer begins with the fragment that is due next, and the others wait for it there. A worker whose script
    has ended sends all fragments, which are merged with the others' next updates, or when no worker is left. If it
    leaves otherwise, its steps since its last exchanges are lost.
    """

    gated = timed = additive = hands_in = in_place = passes_gradient = True
    rule: Rule = AdamW(0.001)
    """The descent rule (optimizer) for a worker's local steps."""
    _: KW_ONLY
    period: int = 12  # type: ignore[misc]
    """Steps between two exchanges of the same fragment (H), at least 1: a multiple of ``fragments``."""
    fragments: int = 4  # type: ignore[misc]
    """Parts of the model that are exchanged in turn (P), at least 1."""
    fragmentation: Fragmentation = Contiguous()  # type: ignore[misc]
    """How the model is divided: Contiguous(), Balanced(), Strided() or EmbeddingsApart()."""
    overlap: int = 1
    """Steps that a worker takes during an exchange (tau), at least 0 (it waits), at most until its next exchange."""
    outer_lr: Rate = 0.4
    """Outer learning rate, above 0, or a schedule over the merges of a fragment."""
    outer_momentum: float = 0.6
    """Outer Nesterov momentum, in [0, 1)."""
    alpha: float | None = 0.5
    """Fraction of its own parameters that a worker keeps when a fragment arrives, in [0, 1]; None: it adds the changes
    that it made during the exchange to the fragment."""
    merge: Merge = WeightedMean()
    """How the workers' updates are merged into one."""

    def __post_init__(self) -> None:
        require_kind(self, "rule", Rule, "SGD(0.05)")
        require_kind(self, "merge", Merge, "WeightedMean()")
        require_kind(self, "fragmentation", Fragmentation, "Balanced()")
        require_count(self, "fragments")
        require_count(self, "period")
        require(
            self, "period", self.period % self.fragments == 0, f"must be a multiple of fragments = {self.fragments}"
        )
        require_count(self, "overlap", 0)
        require_lr(self, "outer_lr")
        require(self, "outer_momentum", 0 <= self.outer_momentum < 1, "must be in [0, 1)")
        require(self, "alpha", self.alpha is None or 0 <= self.alpha <= 1, "must be in [0, 1], or None")

    @property
    def divisible(self) -> bool:
        return False  # else servers could wait for a newcomer at different fragments

    @property
    def late(self) -> int:  # type: ignore[override]
        return self.overlap

    def horizon(self, gradients: int, workers: int) -> int:
        return max(1, gradients // workers)

    # worker

    def init(self, start: Reply) -> Learner:
        x, step, turn = start
        sent = unused(x) if self.alpha is None else x.new_zeros(0)
        return Learner(self._kept(x), x, self.rule.init(x)._replace(step=step), turn, count(x), sent)

    def params(self, w: Learner) -> Tensor:
        return w.x

    def local(self, w: Learner, g: Tensor) -> Learner:
        rule, x = self.rule.step(w.rule, w.x, g)
        return w._replace(x=x, rule=rule)

    def moved(self, w: Learner, x: Tensor, begins: bool) -> Learner:
        return w._replace(x=x)  # the next message includes this update, as it includes the worker's steps

    def counted(self, w: Learner, tokens: float) -> Learner:
        return w._replace(tokens=w.tokens + tokens)

    def fragment(self, msg: Offer) -> int:
        return int(msg[2].nan_to_num()) % self.fragments  # a faulty worker may send any number

    def push(self, w: Learner) -> Offer:
        k, fragments = int(w.turn) % self.fragments, self.divide(len(w.x))
        start, x = self._kept_fragments(fragments).cut(w.start, k), fragments.cut(w.x, k)
        return start - self._kept_slice(fragments, k, x), w.rule.step, w.turn, w.tokens

    def pull(self, w: Learner, reply: Reply | None) -> Learner:
        k, w = int(w.turn) % self.fragments, w._replace(turn=(w.turn + 1) % self.fragments)
        if reply is not None:
            return self.arrived(w._replace(sent=w.x) if self.alpha is None else w, reply)
        fragments = self.divide(len(w.x))
        x = fragments.cut(w.x, k)
        if self.alpha is None:
            w = w._replace(sent=fragments.paste(unused(w.sent), k, x))
        return self._started(
            w, k, x
        )  # if the worker leaves before the reply, its last message must not repeat this update

    def arrived(self, w: Learner, reply: Reply) -> Learner:
        k, x, fragments = int(w.turn - 1) % self.fragments, reply[0], self.divide(len(w.x))
        if self.alpha is None:
            mixed = x + (fragments.cut(w.x, k) - fragments.cut(w.sent, k))
        else:
            mixed = torch.lerp(x, fragments.cut(w.x, k), self.alpha) if self.alpha else x
        return self._started(w, k, x)._replace(x=fragments.paste(w.x, k, mixed), sent=unused(w.sent))

    def _started(self, w: Learner, k: int, x: Tensor) -> Learner:
        """The worker, whose next update of fragment ``k`` counts from ``x`` [d / P]."""
        fragments = self.divide(len(w.x))
        return w._replace(start=self._kept_fragments(fragments).paste(w.start, k, self._kept_slice(fragments, k, x)))

    def parting(self, w: Learner) -> Learner:
        return w._replace(turn=w.turn + self.fragments)

    # server

    def sgd(self) -> SGD:
        """The outer rule."""
        return SGD(self.outer_lr, momentum=self.outer_momentum, nesterov=self.outer_momentum > 0)

    def begun(self, x: Tensor, sizes: Tensor) -> Any:
        """The state of a fragment that starts at ``x`` [d / P], and whose T tensors have ``sizes`` elements [T]."""
        wide = x.to(torch.promote_types(x.dtype, torch.float32))  # weighted sums overflow in half precision
        return Fragment(x, self.sgd().init(x), self.merge.begin(wide, sizes))

    def offered(self, part: Any, delta: Tensor, weight: Tensor, late: bool) -> Any:
        """The state of a fragment after an update has arrived. ``late``: its worker has missed the last merge."""
        return part._replace(offers=self.merge.add(part.offers, delta.to(part.offers.sum.dtype), weight))

    def merged(self, part: Any) -> Any:
        """The state of a fragment after the outer step with the updates that have arrived."""
        sgd, x = self.sgd().step(part.sgd, part.x, self.merge.mean(part.offers).to(part.x.dtype))
        return Fragment(x, sgd, self.merge.clear(part.offers))

    def init_server(self, x: Tensor) -> Synchronizer:
        fragments, zero = self.divide(len(x)), count(x)
        sizes = [torch.tensor([piece.size for piece in pieces] or [0]).to(zero) for pieces in fragments.pieces]
        parts = tuple(self.begun(fragments.cut(x, k), sizes[k]) for k in range(self.fragments))
        none = torch.zeros(self.fragments, dtype=torch.float64, device=x.device)
        return Synchronizer(parts, none, none, none + NEVER, zero, zero, zero, zero + len(x), zero)

    def admit(self, s: Synchronizer) -> tuple[Synchronizer, LearnerState, Reply]:
        turn = s.merges.argmin().to(s.step.dtype)  # where the others wait, if any does
        none = torch.zeros_like(s.merges)
        own = LearnerState(turn, torch.zeros_like(turn), s.merges, none + s.step, none, s.now)
        return s._replace(workers=s.workers + 1), own, (self.master(s), s.step, turn)

    def leave(self, s: Synchronizer, own: LearnerState) -> Synchronizer:
        k = int(own.sent)
        waits = own.waits * (s.merges[k] == own.merges[k])  # else the fragment is merged, and only the reply is missing
        return s._replace(workers=s.workers - 1, offers=_with_item(s.offers, k, s.offers[k] - waits))

    def serve(self, s: Synchronizer, own: LearnerState, msg: Offer) -> tuple[Synchronizer, LearnerState, Reply]:
        (delta, step, _, tokens), k = msg, self.fragment(msg)
        taken = (step - own.steps[k]).clamp(min=1.0)  # another server may have let the worker in at an earlier step
        batch = (tokens - own.tokens[k]) / taken
        unit = torch.where(s.batch > 0, s.batch, batch)  # so that squares of millions of tokens do not overflow
        weight = torch.where(tokens > 0, taken * (batch / unit).clamp(min=1e-6) ** 2, taken)
        late, is_last = bool(s.merges[k] > own.merges[k]), bool(msg[2] == k + self.fragments)
        turn, waits = count(step) + k, count(step) + (not late and not is_last)
        s = s._replace(
            parts=(*s.parts[:k], self.offered(s.parts[k], delta, weight, late), *s.parts[k + 1 :]),
            offers=_with_item(s.offers, k, s.offers[k] + waits),
            step=torch.maximum(s.step, step),
            batch=unit,
        )
        time = count(step) + AT_END if is_last and not s.offers[k] else self.merge_time(s, own, k)
        s = s._replace(merge_times=_with_item(s.merge_times, k, time))
        steps, tokens = _with_item(own.steps, k, step), _with_item(own.tokens, k, tokens)
        own = LearnerState(turn, waits, own.merges, steps, tokens, s.now)
        return s, own, (s.parts[k].x, s.step, (turn + 1) % self.fragments)

    def merge_time(self, s: Synchronizer, own: LearnerState, k: int) -> Tensor:
        """When fragment ``k`` is merged, in seconds of the run, after a message of the worker ``own``. 0-dim"""
        return s.merge_times[k]

    def ready(self, s: Synchronizer, own: LearnerState, clock: int, slowest: int) -> bool:
        k = int(own.sent)
        return bool(s.merges[k] > own.merges[k])

    def stop_waiting(self, s: Synchronizer, own: LearnerState) -> Synchronizer:
        k = int(own.sent)
        return s if s.merge_times[k] < NEVER else s._replace(merge_times=_with_item(s.merge_times, k, s.now))

    def refresh(self, s: Synchronizer, own: LearnerState, reply: Reply) -> tuple[LearnerState, Reply]:
        k = int(own.sent)
        own = own._replace(waits=torch.zeros_like(own.waits), merges=_with_item(own.merges, k, s.merges[k]))
        return own, (s.parts[k].x, s.step, (own.sent + 1) % self.fragments)

    def due(self, s: Synchronizer) -> float:
        first = float(s.merge_times.min())
        return first if first < NEVER else math.inf

    def elapse(self, s: Synchronizer, seconds: float) -> Synchronizer:
        s = s._replace(now=s.now.clamp(min=seconds))
        # If all workers wait and no merge is scheduled, no further update can arrive. They may wait at different
        # fragments, because a late update does not wait. Then those with the most updates are merged.
        needed = s.workers if self.due(s) < math.inf or s.offers.sum() < s.workers else s.offers.max()
        complete = (s.offers > 0) & (s.offers >= needed) | (s.merge_times != NEVER) & (s.workers == 0)
        for k in (complete | (s.merge_times <= s.now)).nonzero().flatten().tolist():
            s = s._replace(
                parts=(*s.parts[:k], self.merged(s.parts[k]), *s.parts[k + 1 :]),
                offers=_with_item(s.offers, k, s.offers[k] * 0),
                merges=_with_item(s.merges, k, s.merges[k] + 1),
                merge_times=_with_item(s.merge_times, k, s.merge_times[k] * 0 + NEVER),
            )
        return s

    def master(self, s: Synchronizer) -> Tensor:
        return self.divide(int(s.size)).join([part.x for part in s.parts])


def _with_item(numbers: Tensor, k: int, number: Tensor) -> Tensor:
    """A copy of ``numbers`` with ``number`` at the index ``k``."""
    numbers = numbers.clone()
    numbers[k] = number
    return numbers


@dataclass(frozen=True)
class Balanced(Fragmentation):
    """Fragments of similar size, made of whole tensors: each tensor, largest first, goes into the smallest fragment.

    Douillard et al. Decoupled DiLoCo for Resilient Distributed Pre-training. arXiv:2604.21428.
    The sizes of two fragments differ by at most that of the largest tensor.
    """

    def divide(self, tensors: Sequence[Piece], count: int) -> Fragments:
        _require_enough(self, len(tensors), "tensors", count)
        return _filled([[] for _ in range(count)], tensors)


@dataclass(frozen=True)
class Strided(Fragmentation):
    """Whole layers in turn: fragment p of P has the layers p, p + P, p + 2 P, ...

    Douillard et al. Streaming DiLoCo with overlapping communication: Towards a Distributed Free Lunch.
    arXiv:2501.18512.
    A layer consists of the tensors whose names are equal up to their first number, such as ``blocks.3.mlp.weight`` and
    ``blocks.3.norm.bias``. Tensors without a number, such as embeddings, are then added as by `Balanced`.
    """

    def divide(self, tensors: Sequence[Piece], count: int) -> Fragments:
        layers: dict[str, list[Piece]] = {}
        for tensor in tensors:
            layer = re.match(r"([^.]*\.)*?\d+(\.|$)", tensor.name)
            layers.setdefault(layer[0] if layer else "", []).append(tensor)
        rest, numbered = layers.pop("", []), list(layers.values())
        _require_enough(self, len(numbered), "numbered layers", count)
        return _filled([[tensor for layer in numbered[k::count] for tensor in layer] for k in range(count)], rest)


@dataclass(frozen=True)
class EmbeddingsApart(Fragmentation):
    """The embeddings are the first fragment, and another rule divides all other tensors into the remaining ones.

    Douillard et al. Streaming DiLoCo with overlapping communication: Towards a Distributed Free Lunch.
    arXiv:2501.18512, as MaxText implements it.
    """

    rest: Fragmentation = Balanced()
    """How the other tensors are divided."""
    _: KW_ONLY
    names: str = "emb|wte|wpe"
    """A regular expression that occurs in the names of embeddings, and of no other tensors."""

    def __post_init__(self) -> None:
        require_kind(self, "rest", Fragmentation, "Balanced()")
        try:
            re.compile(self.names)
        except (re.error, TypeError) as error:
            refuse(self, "names", self.names, f"must be a regular expression ({error})")

    def divide(self, tensors: Sequence[Piece], count: int) -> Fragments:
        if count < 2:
            raise ValueError(f"fragments = {count}: {self!r} needs at least 2")
        embeddings = [tensor for tensor in tensors if re.search(self.names, tensor.name)]
        others = [tensor for tensor in tensors if not re.search(self.names, tensor.name)]
        shown = ", ".join(tensor.name for tensor in tensors[:6]) + (", ..." if len(tensors) > 6 else "")
        require(self, "names", bool(embeddings and others), f"must match some of the tensors, but not all: {shown}")
        return Fragments.of([embeddings, *self.rest.divide(others, count - 1).pieces])


def _filled(fragments: list[list[Piece]], tensors: Sequence[Piece]) -> Fragments:
    """``fragments`` with ``tensors`` added, the largest first, each to the fragment that is the emptiest by then."""
    sizes = [sum(piece.size for piece in pieces) for pieces in fragments]
    for tensor in sorted(tensors, key=lambda tensor: -tensor.size):
        k = sizes.index(min(sizes))
        fragments[k].append(tensor)
        sizes[k] += tensor.size
    return Fragments.of(sorted(pieces, key=attrgetter("start")) for pieces in fragments)


def _require_enough(rule: Fragmentation, found: int, what: str, count: int) -> None:
    if found < count:
        raise ValueError(
            f"{rule!r} cannot make {count} fragments of {found} {what}: take fewer fragments, or "
            "fragmentation=Contiguous(), which cuts tensors"
        )
