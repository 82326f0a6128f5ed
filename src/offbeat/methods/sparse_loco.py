"""SparseLoCo: workers send only the largest elements of their updates, in two bits each, and get those of the others.

worker r, after H steps:     v = beta e_r + Delta_r;   send s_r = Q(largest k of each group of v);   e_r <- v - s_r
server, when all have sent:  theta <- theta - outer_lr merge(s_1, ..., s_N);   reply with the s of the others
worker r:                    the same step, on its own copy of theta
"""

import math
from dataclasses import KW_ONLY, dataclass
from functools import lru_cache, partial
from itertools import groupby
from operator import itemgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from ..core.compression import (
    Codec,
    Entries,
    Kernel,
    Malformed,
    by_chunks,
    chunk_entries,
    decoded,
    encoded,
    encoded_size,
)
from ..core.descent import AdamW, Rule, count
from ..core.fragments import Merge, Offers
from ..core.method import ServerMethod
from ..core.schedule import Rate, rate, require_lr
from ..core.tree import unused
from ..core.values import require, require_count, require_kind

BINS = 4
"""The number of distinct values that the kept numbers of a group can have. Each value is sent as float32."""


class _Groups(NamedTuple):
    """``rows`` groups of ``width`` numbers, of which `SparseBins` keeps ``keep`` each.

    The bytes of a group are its `BINS` values, and then bits. The ascending positions are in the code of Elias and
    Fano: each kept number has 2 bits for its bin and the `low` bits of its position. Then the i-th one sets bit
    ``i + (position >> low)`` among the `marks`.
    """

    rows: int
    width: int
    keep: int

    @property
    def low(self) -> int:
        return (self.width // self.keep).bit_length() - 1

    @property
    def marks(self) -> int:
        return self.keep + ((self.width - 1) >> self.low)

    @property
    def row_bytes(self) -> int:
        return 4 * BINS + -(-(self.keep * (2 + self.low) + self.marks) // 8)

    @property
    def bytes(self) -> int:
        return self.rows * self.row_bytes

    def encode(self, x: Tensor) -> Tensor:
        """``x`` [rows * width] as ``uint8 Tensor[bytes]``."""
        groups = x.to(torch.promote_types(x.dtype, torch.float32)).reshape(self.rows, self.width)
        positions = _largest(groups, self.keep).sort(1).values
        bins, values = _binned(groups.gather(1, positions))
        at, bits = _tables(self, x.device), 2 + self.low
        fields = (positions << 2 | bins) & (1 << bits) - 1
        marks = (positions >> self.low) + (at.ranks + self.keep * bits)
        words = positions.new_zeros(self.rows, self.row_bytes // 4)  # of 32 bits each: some devices add no more
        first, shifted = at.words.expand_as(fields), fields << at.shifts
        words.scatter_add_(1, first, shifted & 0xFFFFFFFF)
        words[:, 1:].scatter_add_(1, first, shifted >> 32)  # a field may end in the next word
        words.scatter_add_(1, marks >> 5, 1 << (marks & 31))
        packed = words.int().view(torch.uint8)[:, : self.row_bytes - 4 * BINS]
        return torch.cat((values.float().view(torch.uint8), packed), 1).view(-1)

    def entries(self, data: Tensor, dtype: torch.dtype) -> Entries:
        """The kept numbers [m, rows * keep] of m messages, ``data`` [m, bytes].

        Raises `Malformed` for positions that `encode` cannot have made.
        """
        at, bits, rows = _tables(self, data.device), 2 + self.low, len(data) * self.rows
        words = pad(data.reshape(rows, -1), (0, 4 + -self.row_bytes % 4)).view(torch.int32)
        values, rest = words[:, :BINS].view(torch.float32), words[:, BINS:].long()
        pairs = rest[:, :-1] & 0xFFFFFFFF | rest[:, 1:] << 32
        fields = pairs.gather(1, at.words.expand(rows, -1)) >> at.shifts & (1 << bits) - 1
        byte, bit = divmod(8 * 4 * BINS + self.keep * bits, 8)
        marks = at.bits.take(words.view(torch.uint8)[:, byte:].long()).view(torch.uint8)[:, bit : bit + self.marks]
        if (marks.sum(1, dtype=torch.int32) != self.keep).any():
            raise Malformed(f"a group that does not have {self.keep} positions")
        positions = (marks.nonzero()[:, 1].view(rows, self.keep) - at.ranks) << self.low | fields >> 2
        if int(pad(positions, (0, 1), value=self.width).diff().min()) <= 0:
            raise Malformed(f"a group whose positions do not ascend from 0 to at most {self.width - 1}")
        places = positions.view(-1, self.rows, self.keep) + at.starts
        return Entries(places.flatten(1), values.to(dtype).gather(1, fields & 3).view(len(data), -1))


class _Tables(NamedTuple):
    """What is the same for all `_Groups` of one shape; int64. Making it for each chunk would take much of the time."""

    ranks: Tensor  # 0, 1, 2, ... [keep]
    words: Tensor  # the word of 32 bits in which the bits of each kept number begin [keep]
    shifts: Tensor  # and where in this word [keep]
    starts: Tensor  # the place of the first number of each group [rows, 1]
    bits: Tensor  # for each byte, 8 bytes that have its bits, the lowest first [256]


@lru_cache(maxsize=64)
def _tables(groups: _Groups, device: torch.device) -> _Tables:
    ranks, rows, every, shifts = (torch.arange(n, device=device) for n in (groups.keep, groups.rows, 256, 8))
    first, bits = ranks * (2 + groups.low), (every[:, None] >> shifts & 1).to(torch.uint8).view(torch.int64)
    return _Tables(ranks, first >> 5, first & 31, groups.width * rows[:, None], bits.flatten())


def _largest(groups: Tensor, keep: int) -> Tensor:
    """The positions [rows, keep] that ``groups.abs().topk`` finds, in any order, and in half its time."""
    sizes = groups.abs()
    if not sizes.is_cpu:  # the search for ties would wait for the device
        return sizes.topk(keep, 1, sorted=False).indices
    positions = _tournament(sizes, keep)
    reached = sizes.ge_(sizes.gather(1, positions).amin(1, keepdim=True)).sum(1)  # a sum of booleans is much slower
    if len(tied := (reached != keep).nonzero().flatten()):
        positions.index_copy_(0, tied, groups.index_select(0, tied).abs_().topk(keep, 1, sorted=False).indices)
    return positions


def _tournament(sizes: Tensor, keep: int) -> Tensor:
    """`_largest` of ``sizes`` [rows, n], except for ties. It searches only the quadruples with the largest maxima."""
    rows, n = sizes.shape
    if n % 4 or n < 8 * keep:
        return sizes.topk(keep, 1, sorted=False).indices
    best = _tournament(sizes.view(rows, 4, -1).amax(1), keep)
    members = torch.cat([best + k * (n // 4) for k in range(4)], 1)
    return members.gather(1, sizes.gather(1, members).topk(keep, 1, sorted=False).indices)


def _binned(kept: Tensor) -> tuple[Tensor, Tensor]:
    """The bin of each number of ``kept`` [rows, k], and the mean of each bin [rows, BINS]."""
    centred = kept - kept.mean(1, keepdim=True)
    deviation = torch.linalg.vector_norm(centred, dim=1, keepdim=True) / math.sqrt(max(1, kept.shape[1] - 1))
    width = torch.where(deviation > 0, 6 * deviation / BINS, 1.0)
    bins = (centred / width + BINS // 2).round().clamp(0, BINS - 1).nan_to_num().long()
    is_member = bins[:, None] == torch.arange(BINS, device=kept.device)[:, None]
    return bins, (kept[:, None] * is_member).sum(2) / is_member.sum(2).clamp(min=1)


@dataclass(frozen=True)
class SparseBins(Codec):
    """Keeps the largest numbers of each group, in two bits each. By default that is 0.31 bits per element of a vector.

    Sarfi et al. Communication Efficient LLM Pre-training with SparseLoCo. arXiv:2508.15706.
    As in the authors' code, the four bins are 1.5 standard deviations wide, and each stands for the mean of its
    members. This preserves the sum of the kept numbers. A position takes about 2 + log2(block / keep) bits.
    """

    keep: int = 128
    """How many numbers of each group are sent (k), from 1 to ``block``. A shorter last group sends just as many."""
    _: KW_ONLY
    block: int = 4096
    """Size of a group of consecutive numbers, at least 1."""

    def __post_init__(self) -> None:
        require_count(self, "keep")
        require_count(self, "block")
        require(self, "keep", self.keep <= self.block, f"must be at most block = {self.block}")

    def size(self, n: int) -> int:
        return sum(groups.bytes for groups in self._groups(n))

    def joins(self, n: int) -> bool:
        return not n % self.block

    @property
    def kernel(self) -> Kernel | None:
        return Kernel("sparse", (self.block, self.keep))

    def encode(self, x: Tensor, serial: Tensor | int = 0) -> Tensor:
        kinds = self._groups(len(x))
        return torch.cat(list(map(_Groups.encode, kinds, torch.split(x, [b.rows * b.width for b in kinds]))))

    def decode(self, data: Tensor, n: int, dtype: torch.dtype) -> Tensor:
        places, values = self.entries(data[None], n, dtype)
        return values.new_zeros(n).scatter_(0, places[0], values[0])

    def entries(self, data: Tensor, n: int, dtype: torch.dtype) -> Entries:
        if data.shape[1] != self.size(n):
            raise Malformed(f"{data.shape[1]:,} bytes for {n:,} numbers, where {self.size(n):,} are due")
        first, *rest = self._groups(n)
        if not rest:
            return first.entries(data, dtype)
        whole, last = first.entries(data[:, : first.bytes], dtype), rest[0].entries(data[:, first.bytes :], dtype)
        places = torch.cat((whole.places, last.places + first.rows * first.width), 1)
        return Entries(places, torch.cat((whole.values, last.values), 1))

    def _groups(self, n: int) -> list[_Groups]:
        """The whole groups of ``n`` numbers, and the rest."""
        shapes = (n // self.block, self.block), (1, n % self.block)
        return [_Groups(rows, width, min(self.keep, width)) for rows, width in shapes if rows and width]


@dataclass(frozen=True)
class SenderMean(Merge):
    """For each parameter, the mean over those workers whose update changes it.

    Sarfi et al. Communication Efficient LLM Pre-training with SparseLoCo. arXiv:2508.15706, as in its implementations.
    Where only one of N sparse updates has a nonzero element, the result is N times their plain mean.
    """

    def begin(self, x: Tensor, sizes: Tensor) -> Offers:
        return super().begin(x, sizes)._replace(length=torch.zeros_like(x))  # the weight of each parameter

    def add(self, offers: Offers, delta: Tensor, weight: Tensor) -> Offers:
        own = weight.to(delta.dtype)
        return Offers(
            offers.sum + own * delta, offers.weight + weight, offers.length + own * (delta != 0), offers.sizes
        )

    def mean(self, offers: Offers) -> Tensor:
        return offers.sum / torch.where(offers.length > 0, offers.length, 1.0)

    def of_entries(self, offers: Entries, n: int) -> Tensor:
        places, values = offers
        total, senders = values.new_zeros(n), values.new_zeros(n)
        for own_places, own_values in zip(places, values, strict=True):  # at once, a GPU would add in any order
            total.scatter_add_(0, own_places, own_values)
        senders.scatter_add_(0, places.flatten(), values.sign().abs_().flatten())
        return total.div_(senders.clamp_(min=1))


class SparseLearner(NamedTuple):
    """A worker's state in SparseLoCo."""

    start: Tensor  # the server's model as last received (theta) [d]
    x: Tensor  # local parameters [d]
    rule: Any  # the inner rule's own state
    error: Tensor  # what the next message is made of, without start - x; beta e at the start of a round [d]
    sent: Tensor  # its last message, which the reply leaves out, uint8 [packed]
    version: Tensor  # rounds that ``start`` contains, 0-dim
    steps: Tensor  # steps between two messages, 0-dim
    taken: Tensor  # steps since its last message, 0-dim
    fresh: Tensor  # steps since its last reply, 0-dim


class MoveLog(NamedTuple):
    """The last L messages, the oldest first."""

    moves: tuple[Tensor, ...]  # uint8 [packed] each
    rounds: Tensor  # the round of each; -1: the place is empty [L]
    factors: Tensor  # by which each was multiplied in its merge; until then its norm [L]
    oldest: Tensor  # the first round of which no message is dropped, 0-dim
    received: Tensor  # messages so far, 0-dim


class SparseServer(NamedTuple):
    """The server's state in SparseLoCo: the model, the recent updates, and the present round."""

    x: Tensor  # parameters (theta) [d]
    log: MoveLog
    version: Tensor  # rounds that are merged, and so the number of the present one, 0-dim
    workers: Tensor  # workers present, 0-dim
    waiting: Tensor  # those of them that have sent a message in this round, 0-dim
    step: Tensor  # the mean of the workers' steps, 0-dim
    now: Tensor  # seconds that the run has lasted, 0-dim
    began: Tensor  # when this round began, in seconds of the run, 0-dim
    first: Tensor  # when its first message arrived, 0-dim


class LogReader(NamedTuple):
    """What SparseLoCo's server keeps for one worker, to know which updates that worker lacks."""

    version: Tensor  # rounds that the worker has received, 0-dim
    round: Tensor  # the round of its last message; -1: it has sent none, 0-dim
    serial: Tensor  # messages of all workers before that one, 0-dim
    steps: Tensor  # `SparseLearner.steps` in its next reply, 0-dim
    replied: Tensor  # when it got its last reply, in seconds of the run, 0-dim


class CatchUp(NamedTuple):
    """A reply. It has the model, or the n messages that lead to it from the version that the worker holds."""

    x: Tensor  # parameters [d], or nothing [0]
    moves: tuple[Tensor, ...]  # L places, of which the first n count; an empty one is the worker's own message
    rounds: Tensor  # `MoveLog.rounds` [n]
    factors: Tensor  # `MoveLog.factors` [n]
    version: Tensor  # `SparseServer.version`, 0-dim
    step: Tensor  # `SparseServer.step`, 0-dim
    steps: Tensor  # `SparseLearner.steps`, 0-dim


Move = tuple[Tensor, Tensor, Tensor]  # the packed numbers, `SparseLearner.taken` and `SparseLearner.fresh` as int64


@dataclass(frozen=True)
class SparseLoCo(ServerMethod, name="sparse-loco"):
    """Local steps with sparse messages in both directions. Error feedback takes the place of DiLoCo's outer momentum.

    Sarfi et al. Communication Efficient LLM Pre-training with SparseLoCo. arXiv:2508.15706.
    We have read the authors' code, and know the paper's text only from others' notes.
    Differences from the paper: its formula divides the sum of the messages by their number. Its two implementations,
    the research code and templar, divide each parameter by the number of workers that have sent it. We follow the
    implementations; ``merge=WeightedMean()`` gives the formula. The research code applies the outer learning rate
    twice; we apply it once, as templar does. templar clips each tensor to the median norm; ``clip=1`` does so for whole
    messages. The implementations cut matrices into squares of 64 by 64, and have bins for each tensor. Here a group
    consists of consecutive numbers, and has its own bins. The paper's workers wait for the exchange, as with
    ``overlap=0``. Here they keep training. When the reply arrives, these steps are transferred from the model to the
    error buffer, which needs no further copy. A server relays the messages. It sends the model instead if that is
    smaller, or if its log no longer has all of them.
    Weight decay is part of the inner rule. Evaluation uses the server's model. Inner schedules count the mean of the
    workers' steps. A worker whose script has ended sends a last message. Its error buffer is lost when it leaves.
    """

    gated = timed = hands_in = differences = in_place = passes_gradient = True
    rule: Rule = AdamW(0.001)
    """The descent rule (optimizer) for a worker's local steps."""
    _: KW_ONLY
    period: int = 15  # type: ignore[misc]
    """Steps between two messages (H), at least 1. With ``seconds``, it applies until a worker's speed is known."""
    seconds: float | None = None
    """Length of a timed round in seconds, above 0: each worker takes as many steps as fit. None: use ``period``."""
    grace: float | None = None
    """Seconds for which a timed round waits for late workers, at least 0; None: half a round. A message that
    comes later belongs to the next round."""
    overlap: int = 1
    """Steps that a worker takes during an exchange, at least 0 (it waits), at most until its next message."""
    overtime: int = 15  # type: ignore[misc]
    """Maximum extra steps that a worker takes while a reply is overdue, at least 0. Needs an ``overlap`` above 0."""
    code: Codec = SparseBins()
    """How a message is encoded."""
    error_decay: float = 0.95
    """Fraction of the error buffer that is kept from one round to the next (beta), in [0, 1]."""
    outer_lr: Rate = 1.0
    """Outer learning rate (alpha), above 0, or a schedule over the rounds."""
    merge: Merge = SenderMean()
    """How the messages of a round are merged into one. Server and workers apply it to one chunk after the other."""
    clip: float | None = None
    """Makes the merge robust: each message is clipped to this multiple of the median norm in its round, above 0. None:
    no clipping."""
    log: int = 64
    """The number of messages that the server keeps, at least 1. A round ends at the latest when it has that many."""

    def __post_init__(self) -> None:
        require_kind(self, "rule", Rule, "SGD(0.05)")
        require_kind(self, "code", Codec, "SparseBins(128)")
        require_kind(self, "merge", Merge, "SenderMean()")
        require_count(self, "period")
        require_count(self, "overlap", 0)
        require_count(self, "overtime", 0)
        require_count(self, "log")
        require_lr(self, "outer_lr")
        require(self, "seconds", self.seconds is None or 0 < self.seconds < math.inf, "must be above 0, or None")
        require(self, "grace", self.grace is None or 0 <= self.grace < math.inf, "must be at least 0, or None")
        require(self, "grace", self.grace is None or self.seconds is not None, "must be None without seconds")
        require(self, "error_decay", 0 <= self.error_decay <= 1, "must be in [0, 1]")
        require(self, "clip", self.clip is None or 0 < self.clip < math.inf, "must be above 0, or None")

    @property
    def late(self) -> int:  # type: ignore[override]
        return self.overlap

    def packed(self, size: int) -> int:
        return encoded_size(self.code, size)

    def horizon(self, gradients: int, workers: int) -> int:
        return max(1, gradients // workers)

    # the outer step, which server and workers take alike

    def _stepped(self, x: Tensor, moves: list[tuple[float, Tensor]]) -> Tensor:
        """``x`` [d] after a round of ``moves``, each with its factor."""
        factors = torch.tensor([[factor] for factor, _ in moves], dtype=x.dtype, device=x.device)
        return x - by_chunks(x, partial(self._merged, [data for _, data in moves], factors))

    def _merged(self, moves: list[Tensor], factors: Tensor, start: int, stop: int) -> Tensor:
        """One chunk of the m merged ``moves``, with their ``factors`` [m, 1]. [stop - start]"""
        places, values = chunk_entries(self.code, moves, factors.dtype, start, stop)
        return self.merge.of_entries(Entries(places, factors * values), stop - start).to(factors.dtype)

    def _caught_up(self, x: Tensor, reply: CatchUp, own: Tensor) -> Tensor:
        """The server's model [d], for a worker that holds ``x`` [d], and whose last message was ``own``."""
        if len(reply.x):
            if len(reply.x) != len(x):
                raise Malformed(f"a model of {len(reply.x):,} parameters, where {len(x):,} are due")
            return reply.x
        moves = [data if len(data) else own for data in reply.moves[: len(reply.rounds)]]
        if [len(data) for data in moves] != [self.packed(len(x))] * len(reply.factors) or len(moves) < len(
            reply.rounds
        ):
            raise Malformed(f"a reply that does not consist of {len(reply.rounds)} messages and their factors")
        for _, entries in groupby(
            zip(reply.rounds.tolist(), reply.factors.tolist(), moves, strict=True), itemgetter(0)
        ):
            x = self._stepped(x, [entry[1:] for entry in entries])
        return x

    # worker

    def init(self, start: CatchUp) -> SparseLearner:
        x, zero = start.x, count(start.x)
        rule = self.rule.init(x)._replace(step=start.step.round())
        return SparseLearner(x, x, rule, torch.zeros_like(x), self._no_move(x), start.version, start.steps, zero, zero)

    def _no_move(self, x: Tensor) -> Tensor:
        """Bytes that take no memory, as many as a message about ``x`` [d] has."""
        return unused(torch.empty((), dtype=torch.uint8, device=x.device).expand(self.packed(len(x))))

    def params(self, w: SparseLearner) -> Tensor:
        return w.x

    def length(self, w: SparseLearner) -> int:
        return int(w.steps)

    def local(self, w: SparseLearner, g: Tensor) -> SparseLearner:
        rule, x = self.rule.step(w.rule, w.x, g)
        return w._replace(x=x, rule=rule, taken=w.taken + 1, fresh=w.fresh + 1)

    def moved(self, w: SparseLearner, x: Tensor, begins: bool) -> SparseLearner:
        return w._replace(x=x)  # the next message includes this update, as it includes the worker's steps

    def push(self, w: SparseLearner) -> Move:
        return encoded(self.code, w.error + (w.start - w.x), w.version.long()), w.taken.long(), w.fresh.long()

    def pull(self, w: SparseLearner, reply: CatchUp | None) -> SparseLearner:
        return self.pull_after(w, self.push(w), reply)

    def pull_after(self, w: SparseLearner, msg: Move, reply: CatchUp | None) -> SparseLearner:
        sent, move = msg[0], w.start - w.x
        error = self.error_decay * (w.error + move - decoded(self.code, sent, move))
        w = w._replace(sent=sent, taken=torch.zeros_like(w.taken))
        if reply is None:  # the worker continues from x, so ``move`` stays in start - x
            return w._replace(error=error - move)
        return self._restarted(w._replace(error=error), reply)

    def arrived(self, w: SparseLearner, reply: CatchUp) -> SparseLearner:
        return self._restarted(w._replace(error=w.error + (w.start - w.x)), reply)

    def _restarted(self, w: SparseLearner, reply: CatchUp) -> SparseLearner:
        """The worker at the server's model."""
        x, rule = self._caught_up(w.start, reply, w.sent), w.rule._replace(step=reply.step.round() + w.taken)
        fresh = torch.zeros_like(w.fresh)
        return w._replace(start=x, x=x, rule=rule, version=reply.version, steps=reply.steps, fresh=fresh)

    def held(self, w: SparseLearner) -> tuple[int, Tensor]:
        return int(w.version), w.start

    def completed(self, reply: CatchUp, x: Tensor) -> CatchUp:
        return self._whole(reply, self._caught_up(x, reply, reply.moves[0][:0]))

    # server

    def init_server(self, x: Tensor) -> SparseServer:
        zero = count(x)
        log = MoveLog((self._no_move(x),) * self.log, zero.new_full((self.log,), -1), x.new_zeros(self.log), zero, zero)
        return SparseServer(x, log, zero, zero, zero, zero, zero, zero, zero)

    def admit(self, s: SparseServer) -> tuple[SparseServer, LogReader, CatchUp]:
        own = LogReader(s.version, count(s.x) - 1, count(s.x) - 1, count(s.x) + self.period, s.now)
        return s._replace(workers=s.workers + 1), own, self._reply(s, own.steps, -1)

    def shortened(self, s: SparseServer, reply: CatchUp, version: int) -> CatchUp:
        return self._reply(s, reply.steps, version)

    def leave(self, s: SparseServer, own: LogReader) -> SparseServer:
        return s._replace(workers=s.workers - 1, waiting=s.waiting - (own.round == s.version).to(s.waiting.dtype))

    def serve(self, s: SparseServer, own: LogReader, msg: Move) -> tuple[SparseServer, LogReader, CatchUp]:
        (data, taken, fresh), log = msg, s.log
        move = decoded(self.code, data, s.x)
        norm = torch.dot(move, move).sqrt()  # a message that is malformed or not finite shows here
        s = s._replace(
            log=MoveLog(
                (*log.moves[1:], data.clone()),
                torch.cat((log.rounds[1:], s.version[None])),
                torch.cat((log.factors[1:], norm[None])),
                torch.maximum(log.oldest, log.rounds[0] + 1),
                log.received + 1,
            ),
            waiting=s.waiting + (own.round < s.version),
            step=s.step + taken.clamp(min=0) / s.workers,
            first=s.first if self._pending(s) else s.now,
        )
        own = own._replace(round=s.version, serial=log.received, steps=self._paced(own, fresh, s.now - own.replied))
        return s, own, self._reply(s, own.steps, int(s.version))  # `refresh` makes the reply that is sent

    def _paced(self, own: LogReader, fresh: Tensor, seconds: Tensor) -> Tensor:
        """The steps that fit into a round, if ``fresh`` steps and the exchange have taken ``seconds``. 0-dim each"""
        if self.seconds is None or seconds <= 0:
            return own.steps
        return self.overlap + (fresh.clamp(min=1) * (self.seconds / seconds)).round().clamp(min=1)

    def ready(self, s: SparseServer, own: LogReader, clock: int, slowest: int) -> bool:
        return bool(s.version > own.round)

    def refresh(self, s: SparseServer, own: LogReader, reply: CatchUp) -> tuple[LogReader, CatchUp]:
        reply = self._reply(s, own.steps, int(own.version), self.log - int(s.log.received - own.serial))
        return own._replace(version=s.version, replied=s.began), reply

    def _reply(self, s: SparseServer, steps: Tensor, version: int, own: int = -1) -> CatchUp:
        """The reply for a worker that holds ``version``, and has the message at the place ``own`` of the log."""
        log, nothing = s.log, torch.empty(0, dtype=torch.uint8, device=s.x.device)
        places = ((log.rounds >= version) & (log.rounds < s.version)).nonzero().flatten()
        moves = [nothing if k == own else log.moves[k] for k in places.tolist()]
        padded = (*moves, *(nothing,) * (self.log - len(moves)))
        reply = CatchUp(s.x.new_zeros(0), padded, log.rounds[places], log.factors[places], s.version, s.step, steps)
        is_shorter = sum(map(len, moves)) + reply.rounds.nbytes + reply.factors.nbytes < s.x.nbytes
        return reply if is_shorter and log.oldest <= version <= s.version else self._whole(reply, s.x)

    def _whole(self, reply: CatchUp, x: Tensor) -> CatchUp:
        """``reply`` with the model ``x`` [d] in place of messages."""
        moves = (torch.empty(0, dtype=torch.uint8, device=x.device),) * self.log
        return reply._replace(x=x, moves=moves, rounds=reply.rounds[:0], factors=reply.factors[:0])

    def _pending(self, s: SparseServer) -> int:
        """The number of messages in this round. They are the last ones of the log."""
        return int((s.log.rounds == s.version).sum())

    def due(self, s: SparseServer) -> float:
        if self.seconds is None or not self._pending(s):
            return math.inf
        grace = self.seconds / 2 if self.grace is None else self.grace
        return max(float(s.began) + self.seconds, float(s.first)) + grace

    def elapse(self, s: SparseServer, seconds: float) -> SparseServer:
        s, pending, due = s._replace(now=s.now.clamp(min=seconds)), self._pending(s), self.due(s)
        if not pending or (s.waiting < s.workers and pending < self.log and s.now < due):
            return s
        norms = s.log.factors[-pending:]
        limit = math.inf if self.clip is None else self.clip * norms.median()
        factors = (rate(self.outer_lr, s.version) * torch.where(norms > limit, limit / norms, 1.0)).to(norms.dtype)
        return s._replace(
            x=self._stepped(s.x, list(zip(factors.tolist(), s.log.moves[-pending:], strict=True))),
            log=s.log._replace(factors=torch.cat((s.log.factors[:-pending], factors))),
            version=s.version + 1,
            waiting=torch.zeros_like(s.waiting),
            began=s.now.clamp(max=due),  # an engine may call later than is due, and a replay later still
        )

    def master(self, s: SparseServer) -> Tensor:
        return s.x
