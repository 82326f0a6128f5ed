"""Compressed messages: workers send 8 or 4 bits per number, or only the largest numbers, with error feedback.

v <- message + e;   send C(v);   e <- v - C(v)
"""

from __future__ import annotations

import math
from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from ..core.compression import Code
from ..core.descent import SGD, count
from ..core.fragments import Fragments
from ..core.method import Message, ServerMethod
from ..core.tree import leaves, rebuild
from ..core.values import require, require_count, require_kind
from ..core.wrapper import StatefulWrapper
from .async_local_sgd import AsyncLocalSGD


@dataclass(frozen=True)
class Levels(Code):
    """Block-wise quantization: numbers become whole multiples of a step that depends on the largest one of the block.

    Dettmers, Lewis, Shleifer, Zettlemoyer. 8-bit Optimizers via Block-wise Quantization. ICLR 2022. arXiv:2110.02861,
    but with evenly spaced levels. The error of a number is at most 1/250 of the largest number of its block with 8
    bits, and 1/13 with 4. Stochastic rounding doubles these bounds.
    """

    bits: int = 4
    """Bits per number: 4 or 8."""
    _: KW_ONLY
    block: int = 256
    """Numbers in a block, an even number of at least 2. Each block takes 2 bytes more."""
    stochastic: bool = False
    """Whether a number is rounded up or down at random, so that its expected error is 0; else to the nearest level."""

    def __post_init__(self) -> None:
        require(self, "bits", self.bits in (4, 8), "must be 4 or 8")
        require_count(self, "block", 2)
        require(self, "block", self.block % 2 == 0, "must be even")

    def size(self, n: int) -> int:
        return -(-n * self.bits // 8) + 2 * -(-n // self.block)

    def encode(self, x: Tensor, serial: Tensor | int = 0) -> Tensor:
        n, most = len(x), 2 ** (self.bits - 1) - 1
        blocks = self._blocks(x.to(torch.promote_types(x.dtype, torch.float32)))
        headroom = 1 + 2**-7 if self.stochastic else 1  # a step that is rounded down would clip the largest number
        step = (blocks.abs().amax(1) / (most / headroom)).to(torch.bfloat16)
        level = blocks / step.to(blocks.dtype).clamp(min=torch.finfo(blocks.dtype).tiny)[:, None]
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
        return (self._blocks(level) * step.to(dtype)[:, None]).view(-1)[:n]

    def _blocks(self, x: Tensor) -> Tensor:
        """``x`` [n] as rows of ``block`` numbers, padded with zeros."""
        return pad(x, (0, -len(x) % self.block)).view(-1, self.block)


def _uniform(like: Tensor, step: Tensor, serial: Tensor | int) -> Tensor:
    """Numbers in [0, 1) of the shape of ``like`` [blocks, block].

    Handlers use no generator, so each number is a hash of its position, of ``serial``, and of the ``step`` of its block
    [blocks], by which workers differ.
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
class Largest(Code):
    """Top-k sparsification: the numbers of largest magnitude, in float32, and their positions. All others become 0.

    Aji, Heafield. Sparse Communication for Distributed Gradient Descent. EMNLP 2017. arXiv:1704.05021.
    """

    share: float = 0.01
    """Share of the numbers that is sent, above 0 and at most 1. Each of them takes 8 bytes."""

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
    state: Any  # the inner method's state
    error: Tensor  # error of the messages so far, to be sent with later ones (e) [d]; a rank keeps only its share
    sent: Tensor  # messages so far, 0-dim


class CompressedState(NamedTuple):
    state: Any  # the inner method's state
    zero: Tensor  # 0 in the model's dtype, 0-dim
    size: Tensor  # parameters of the model (d), 0-dim


@dataclass(frozen=True)
class Compressed(StatefulWrapper):
    """A server method whose workers send compressed messages, by default an eighth of the bytes, with error feedback.

    Seide, Fu, Droppo, Li, Yu. 1-Bit Stochastic Gradient Descent and its Application to Data-Parallel Distributed
    Training of Speech DNNs. INTERSPEECH 2014.
    Differences from the paper: any `Code` can be used. Replies are not compressed; wrap the method in `Rounded` to
    halve them. When a worker leaves, the error that it has not sent yet is lost.
    Weight decay, evaluation and the state kept for each worker are those of the inner method.
    """

    method: ServerMethod = AsyncLocalSGD(SGD(0.05))
    """The method whose workers' messages are compressed. They must be gradients or moves."""
    _: KW_ONLY
    code: Code = Levels()
    """How vectors are encoded."""
    additive = False

    def __post_init__(self) -> None:
        super().__post_init__()
        require_kind(self, "code", Code, "Levels(4)")
        require(self, "method", self.method.additive, "must send gradients or moves, as ASGD() and AsyncLocalSGD() do")

    def packed(self, size: int) -> int:
        return self.code.size(size)

    @property
    def _sends_shares(self) -> bool:
        return True

    # worker

    def init(self, start: Message) -> CompressedWorker:
        state = self.method.init(start)
        x = self.method.params(state)
        return CompressedWorker(state, torch.zeros_like(self._kept(x)), count(x))

    def push(self, w: CompressedWorker) -> Message:
        return self._compressed(w)[0]

    def _fragments(self, w: CompressedWorker) -> Fragments:
        return self.divide(len(self.params(w)))

    def _compressed(self, w: CompressedWorker) -> tuple[Message, Tensor]:
        """The compressed message, and the vector that it stands for before compression. [d / fragments]"""
        msg, fragments = self.method.push(w.state), self._fragments(w)
        k, vector = self.fragment(msg), next(t for t in leaves(msg) if t.dim())
        exact = self._kept_slice(fragments, k, vector) + self._kept_fragments(fragments).cut(w.error, k)
        return rebuild(msg, [self.code.encode(exact, w.sent.long()) if t.dim() else t for t in leaves(msg)]), exact

    def pull(self, w: CompressedWorker, reply: Message | None) -> CompressedWorker:
        msg, exact = self._compressed(w)
        sent = self.code.decode(next(t for t in leaves(msg) if t.dim()), len(exact), exact.dtype)
        error = self._kept_fragments(self._fragments(w)).paste(w.error, self.fragment(msg), exact - sent)
        return CompressedWorker(self.method.pull(w.state, reply), error, w.sent + 1)

    def arrived(self, w: CompressedWorker, reply: Message) -> CompressedWorker:
        return w._replace(state=self.method.arrived(w.state, reply))

    # server

    def init_server(self, x: Tensor) -> CompressedState:
        return CompressedState(self.method.init_server(x), torch.zeros_like(x[0]), count(x) + len(x))

    def admit(self, s: CompressedState) -> tuple[CompressedState, Any, Message]:
        state, own, reply = self.method.admit(s.state)
        return s._replace(state=state), own, reply

    def sums(self, s: CompressedState, own: Any, msg: Message) -> tuple[Tensor, ...]:
        return self.method.sums(s.state, own, self._decoded(s, msg))

    def serve(self, s: CompressedState, own: Any, msg: Message, *sums: Tensor) -> tuple[CompressedState, Any, Message]:
        state, own, reply = self.method.serve(s.state, own, self._decoded(s, msg), *sums)
        return s._replace(state=state), own, reply

    def _decoded(self, s: CompressedState, msg: Message) -> Message:
        """The message as the inner method expects it."""
        size, dtype = self.divide(int(s.size)).sizes[self.fragment(msg)], s.zero.dtype
        return rebuild(msg, [self.code.decode(t, size, dtype) if t.dim() else t for t in leaves(msg)])

    def refresh(self, s: CompressedState, own: Any, reply: Message) -> tuple[Any, Message]:
        return self.method.refresh(s.state, own, reply)

    def measure(self, s: CompressedState, own: Any, msg: Message) -> dict[str, Tensor]:
        return self.method.measure(s.state, own, self._decoded(s, msg))
