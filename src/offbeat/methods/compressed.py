"""Compressed messages with error feedback: workers send 8 bits, 4 bits or three levels, or only the largest numbers.

v <- message + e;   send C(v);   e <- v - C(v)
compressed replies:  the server sends R(theta - y);   both set y <- y + R(theta - y);   the worker continues from y
"""

import math
from dataclasses import KW_ONLY, dataclass
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from ..core.compression import Codec, Kernel, decoded, encoded
from ..core.descent import SGD, count
from ..core.fragments import Fragments
from ..core.method import Message, ServerMethod
from ..core.tree import leaves, rebuild
from ..core.values import require, require_count, require_kind
from ..core.wrapper import StatefulWrapper
from .async_local_sgd import AsyncLocalSGD


@dataclass(frozen=True)
class Levels(Codec):
    """Group-wise quantization: each number is rounded to a multiple of a step that depends on the largest in its group.

    Dettmers, Lewis, Shleifer, Zettlemoyer. 8-bit Optimizers via Block-wise Quantization. ICLR 2022. arXiv:2110.02861,
    but with evenly spaced levels. We have not checked this against its text. The error of a number is at most 1/250 of
    the largest number of its group with 8 bits, and 1/13 with 4. Stochastic rounding doubles these bounds.
    """

    bits: int = 4
    """Bits per number: 4 or 8."""
    _: KW_ONLY
    block: int = 256
    """Size of a group of numbers that share one step, even and at least 2. Each group takes 2 extra bytes."""
    stochastic: bool = False
    """Whether numbers are rounded up or down at random, so that the expected error is 0, instead of to the nearest
    level."""

    def __post_init__(self) -> None:
        require(self, "bits", self.bits in (4, 8), "must be 4 or 8")
        require_count(self, "block", 2)
        require(self, "block", self.block % 2 == 0, "must be even")

    def size(self, n: int) -> int:
        return -(-n * self.bits // 8) + 2 * -(-n // self.block)

    @property
    def kernel(self) -> Kernel | None:
        return None if self.stochastic else Kernel("levels", (self.block, self.bits))

    def encode(self, x: Tensor, serial: Tensor | int = 0) -> Tensor:
        n, most = len(x), 2 ** (self.bits - 1) - 1
        groups = self._groups(x.to(torch.promote_types(x.dtype, torch.float32)))
        headroom = 1 + 2**-7 if self.stochastic else 1  # a step that is rounded down would clip the largest number
        step = (groups.abs().amax(1) / (most / headroom)).to(torch.bfloat16)
        level = groups / step.to(groups.dtype).clamp(min=torch.finfo(groups.dtype).tiny)[:, None]
        level = level.add_(_uniform(level, step, serial)).floor_() if self.stochastic else level.round_()
        codes = level.clamp_(-most, most).add_(most + 1).nan_to_num_().to(torch.uint8).view(-1)
        if self.bits == 4:
            codes = codes[0::2] | codes[1::2] << 4
        return torch.cat((codes[: -(-n * self.bits // 8)], step.view(torch.uint8)))

    def decode(self, data: Tensor, n: int, dtype: torch.dtype) -> Tensor:
        most, length = 2 ** (self.bits - 1) - 1, -(-n * self.bits // 8)
        codes, step = data[:length], data[length:].clone().view(torch.bfloat16)
        if self.bits == 4:
            codes = torch.stack((codes & 15, codes >> 4), 1).view(-1)
        level = codes[:n].to(dtype).sub_(most + 1)
        return (self._groups(level) * step.to(dtype)[:, None]).view(-1)[:n]

    def _groups(self, x: Tensor) -> Tensor:
        """``x`` [n] as rows of ``block`` numbers, padded with zeros."""
        return pad(x, (0, -len(x) % self.block)).view(-1, self.block)


def _uniform(like: Tensor, step: Tensor, serial: Tensor | int) -> Tensor:
    """Numbers in [0, 1) of the shape of ``like`` [groups, block].

    Handlers use no generator, so each number is a hash of its position, of ``serial``, and of the ``step`` of its group
    [groups], by which workers differ.
    """
    positions = torch.arange(like.numel(), device=like.device).view(like.shape)
    seeds = _hashed(_hashed(step.view(torch.int16).long()) + serial)
    return (_hashed(positions + seeds[:, None]) >> 16).to(like.dtype) / 2**16


def _hashed(n: Tensor) -> Tensor:
    """A hash of 32 bits for each of the int64 numbers ``n``, by multiplications and shifts."""
    n = n & 0xFFFFFFFF
    for _ in range(2):
        n = (n ^ n >> 16) * 0x45D9F3B & 0xFFFFFFFF
    return n ^ n >> 16


@dataclass(frozen=True)
class Largest(Codec):
    """Top-k sparsification: the numbers of largest magnitude, in float32, and their positions. All others become 0.

    Aji, Heafield. Sparse Communication for Distributed Gradient Descent. EMNLP 2017. arXiv:1704.05021.
    """

    share: float = 0.01
    """Fraction of the numbers that are sent, above 0 and at most 1. Each of them takes 8 bytes."""

    def __post_init__(self) -> None:
        require(self, "share", 0 < self.share <= 1, "must be above 0 and at most 1")

    def size(self, n: int) -> int:
        return 8 * math.ceil(self.share * n)

    def encode(self, x: Tensor, serial: Tensor | int = 0) -> Tensor:
        positions = x.abs().topk(math.ceil(self.share * len(x)), sorted=False).indices
        return torch.cat((positions.to(torch.int32).view(torch.uint8), x[positions].float().view(torch.uint8)))

    def decode(self, data: Tensor, n: int, dtype: torch.dtype) -> Tensor:
        positions, numbers = data[: len(data) // 2].clone(), data[len(data) // 2 :].clone()
        x = torch.zeros(n, dtype=dtype, device=data.device)
        return x.index_put_((positions.view(torch.int32).long(),), numbers.view(torch.float32).to(dtype))


class CompressedWorker(NamedTuple):
    """A worker's state under `Compressed`: that of the inner method, and the residual of error feedback."""

    state: Any  # the inner method's state
    error: Tensor  # error of the messages so far, to be sent with later ones (e) [d]; a rank keeps only its share
    sent: Tensor  # messages so far, 0-dim
    held: Tensor  # with compressed replies, the parameters that they have led to (y) [d]; else nothing [0]


class Difference(NamedTuple):
    """A compressed reply."""

    reply: Message  # the inner method's; except in a first reply its parameters are left out [0]
    data: Tensor  # R(theta - y) for one fragment, uint8; nothing [0] in a first reply
    fragment: Tensor  # int64, 0-dim


class Recipient(NamedTuple):
    """What the server keeps for a worker whose replies are compressed."""

    own: Any  # the inner method's
    held: Tensor  # y before the last reply, which may still be renewed [d]
    last: Difference
    served: Tensor  # messages so far, int64, 0-dim


class CompressedState(NamedTuple):
    """The server's state under `Compressed`: that of the inner method, and what decoding needs."""

    state: Any  # the inner method's state
    zero: Tensor  # 0 in the model's dtype, 0-dim
    size: Tensor  # parameters of the model (d), 0-dim


@dataclass(frozen=True)
class Compressed(StatefulWrapper):
    """A server method whose workers send compressed messages, by default an eighth of the bytes, with error feedback.

    Seide, Fu, Droppo, Li, Yu. 1-Bit Stochastic Gradient Descent and its Application to Data-Parallel Distributed
    Training of Speech DNNs. INTERSPEECH 2014.
    We have not checked this against the paper's text.
    Differences from the paper: any `Codec` can be used. With ``replies``, a worker gets the compressed difference from
    the parameters that it holds, so the error of one reply is a part of the next. The worker and the server then keep
    one more vector for each worker. When a worker leaves, the error that it has not sent yet is lost.
    Weight decay, evaluation and the state kept for each worker are those of the inner method.
    """

    method: ServerMethod = AsyncLocalSGD(SGD(0.05))
    """The method whose workers' messages are compressed. They must be gradients or updates."""
    _: KW_ONLY
    code: Codec = Levels()
    """How vectors are encoded."""
    replies: Codec | None = None
    """How replies are encoded, such as Levels(8); None: they are not compressed."""
    additive = False

    def __post_init__(self) -> None:
        super().__post_init__()
        require_kind(self, "code", Codec, "Levels(4)")
        require(
            self, "method", self.method.additive, "must send gradients or updates, as ASGD() and AsyncLocalSGD() do"
        )
        if self.replies is not None:
            require_kind(self, "replies", Codec, "Levels(8)")

    @property
    def differences(self) -> bool:  # type: ignore[override]
        return self.replies is not None

    def packed(self, size: int) -> int:
        return self.code.size(size)

    @property
    def _sends_shares(self) -> bool:
        return True

    # worker

    def init(self, start: Message) -> CompressedWorker:
        state = self.method.init(start.reply if self.differences else start)
        x = self.method.params(state)
        held = _vector_of(start.reply) if self.differences else x.new_zeros(0)
        return CompressedWorker(state, torch.zeros_like(self._kept(x)), count(x), held)

    def push(self, w: CompressedWorker) -> Message:
        return self._compressed(w)[0]

    def _fragments(self, w: CompressedWorker) -> Fragments:
        return self.divide(len(self.params(w)))

    def _compressed(self, w: CompressedWorker) -> tuple[Message, Tensor]:
        """The compressed message, and the vector that it stands for before compression. [d / fragments]"""
        msg, fragments = self.method.push(w.state), self._fragments(w)
        k, vector = self.fragment(msg), _vector_of(msg)
        exact = self._kept_slice(fragments, k, vector) + self._kept_fragments(fragments).cut(w.error, k)
        return rebuild(msg, [self.code.encode(exact, w.sent.long()) if t.dim() else t for t in leaves(msg)]), exact

    def pull(self, w: CompressedWorker, reply: Message | None) -> CompressedWorker:
        msg, exact = self._compressed(w)
        sent = self.code.decode(_vector_of(msg), len(exact), exact.dtype)
        error = self._kept_fragments(self._fragments(w)).paste(w.error, self.fragment(msg), exact - sent)
        held, reply = self._received(w.held, reply)
        return CompressedWorker(self.method.pull(w.state, reply), error, w.sent + 1, held)

    def arrived(self, w: CompressedWorker, reply: Message) -> CompressedWorker:
        held, reply = self._received(w.held, reply)
        return w._replace(state=self.method.arrived(w.state, reply), held=held)

    def _received(self, held: Tensor, reply: Message | None) -> tuple[Tensor, Message | None]:
        """What a worker holds [d] after ``reply``, and that reply as the inner method expects it."""
        if self.replies is None or reply is None:
            return held, reply
        fragments, k = self.divide(len(held)), int(reply.fragment) % self.fragments
        before = fragments.cut(held, k)
        after = before + decoded(self.replies, reply.data, before)
        return fragments.paste(held, k, after), _with_vector(reply.reply, after)

    # server

    def init_server(self, x: Tensor) -> CompressedState:
        return CompressedState(self.method.init_server(x), torch.zeros_like(x[0]), count(x) + len(x))

    def admit(self, s: CompressedState) -> tuple[CompressedState, Any, Message]:
        state, own, reply = self.method.admit(s.state)
        if self.differences:
            x, zero = _vector_of(reply), s.zero.long()
            reply = Difference(reply, torch.empty(0, dtype=torch.uint8, device=x.device), zero)
            own = Recipient(own, x, reply._replace(reply=()), zero)
        return s._replace(state=state), own, reply

    def _inner(self, own: Any) -> Any:
        """The inner method's state for a worker."""
        return own.own if self.differences else own

    def _replied(self, own: Recipient, reply: Message, k: int) -> tuple[Recipient, Difference]:
        """The state for a worker and its compressed reply, if the inner method replies about fragment ``k``."""
        assert self.replies is not None
        x = _vector_of(reply)
        data = encoded(self.replies, x - self.divide(len(own.held)).cut(own.held, k), own.served)
        last = Difference(_with_vector(reply, x.new_zeros(0)), data, torch.full_like(own.served, k))
        return own._replace(last=last), last

    def leave(self, s: CompressedState, own: Any) -> Any:
        return super().leave(s, self._inner(own))

    def ready(self, s: CompressedState, own: Any, clock: int, slowest: int) -> bool:
        return super().ready(s, self._inner(own), clock, slowest)

    def stop_waiting(self, s: CompressedState, own: Any) -> Any:
        return super().stop_waiting(s, self._inner(own))

    def sums(self, s: CompressedState, own: Any, msg: Message) -> tuple[Tensor, ...]:
        return self.method.sums(s.state, self._inner(own), self._decoded(s, msg))

    def serve(self, s: CompressedState, own: Any, msg: Message, *sums: Tensor) -> tuple[CompressedState, Any, Message]:
        state, inner, reply = self.method.serve(s.state, self._inner(own), self._decoded(s, msg), *sums)
        if not self.differences:
            return s._replace(state=state), inner, reply
        held = self._received(own.held, own.last)[0] if own.served else own.held
        own = Recipient(inner, held, own.last, own.served + 1)
        return s._replace(state=state), *self._replied(own, reply, self.fragment(msg))

    def _decoded(self, s: CompressedState, msg: Message) -> Message:
        """The message as the inner method expects it."""
        size, dtype = self.divide(int(s.size)).sizes[self.fragment(msg)], s.zero.dtype
        return rebuild(msg, [self.code.decode(t, size, dtype) if t.dim() else t for t in leaves(msg)])

    def refresh(self, s: CompressedState, own: Any, reply: Message) -> tuple[Any, Message]:
        if not self.differences:
            return self.method.refresh(s.state, own, reply)
        inner, renewed = self.method.refresh(s.state, own.own, self._received(own.held, reply)[1])
        return self._replied(own._replace(own=inner), renewed, int(reply.fragment))

    def measure(self, s: CompressedState, own: Any, msg: Message) -> dict[str, Tensor]:
        return self.method.measure(s.state, self._inner(own), self._decoded(s, msg))


def _vector_of(message: Message) -> Tensor:
    """The first vector of ``message``."""
    return next(t for t in leaves(message) if t.dim())


def _with_vector(message: Message, vector: Tensor) -> Message:
    """``message`` with ``vector`` in place of its first one."""
    first = _vector_of(message)
    return rebuild(message, [vector if t is first else t for t in leaves(message)])


DIGITS = 5
"""Numbers in a byte: 3 ** 5 is at most 256."""


@dataclass(frozen=True)
class Ternary(Codec):
    """Keeps the signs of the larger numbers in each group, and their mean magnitude: 1.65 bits per number by default.

    Li, Zhang, Liu. Ternary Weight Networks. arXiv:1605.04711, applied to messages.
    A number is kept if it exceeds three quarters of its group's mean magnitude. Of normally distributed numbers the
    codec keeps four fifths of the energy, and 0 stays 0. It needs no sorting, so it encodes much faster than
    `SparseBins`.
    """

    block: int = 320
    """Size of a group of consecutive numbers, a multiple of 5. Each group takes 2 extra bytes."""

    def __post_init__(self) -> None:
        require_count(self, "block", DIGITS)
        require(self, "block", self.block % DIGITS == 0, f"must be a multiple of {DIGITS}")

    def size(self, n: int) -> int:
        return -(-n // DIGITS) + 2 * -(-n // self.block)

    @property
    def kernel(self) -> Kernel | None:
        return Kernel("ternary", (self.block,))

    def encode(self, x: Tensor, serial: Tensor | int = 0) -> Tensor:
        groups = pad(x.float(), (0, -len(x) % self.block)).view(-1, self.block)
        sizes = groups.abs()
        mean = sizes.sum(1, keepdim=True) / sizes.sign().sum(1, keepdim=True).clamp_(
            min=1
        )  # frozen weights do not count
        kept = sizes.sub(mean, alpha=0.75).sign_().clamp_(min=0)
        size = sizes.mul_(kept).sum(1) / kept.sum(1).clamp_(min=1)
        digits = kept.mul_(groups.sign()).add_(1).nan_to_num_().view(-1, DIGITS)[: -(-len(x) // DIGITS)]
        codes = digits @ _tables(x.device)[0]  # exact also in bfloat16, which has all whole numbers up to 256
        return torch.cat((codes.to(torch.uint8), size.to(torch.bfloat16).view(torch.uint8)))

    def decode(self, data: Tensor, n: int, dtype: torch.dtype) -> Tensor:
        length = -(-n // DIGITS)
        codes, size = pad(data[:length], (0, -length % (self.block // DIGITS))), data[length:].clone()
        signs = _tables(data.device)[1].index_select(0, codes.int()).view(-1, self.block)
        return signs.mul_(size.view(torch.bfloat16).float()[:, None]).view(-1)[:n].to(dtype)


@lru_cache(maxsize=8)
def _tables(device: torch.device) -> tuple[Tensor, Tensor]:
    """The value of each digit of a byte [DIGITS], and the signs that each byte stands for [256, DIGITS]."""
    powers = 3 ** torch.arange(DIGITS, device=device)
    return powers.float(), (torch.arange(256, device=device)[:, None] // powers % 3 - 1).float()
