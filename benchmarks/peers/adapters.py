"""A loop that trains the adapters of a 7 B model without the model, for `benchmarks.shared_cost`. It mostly sleeps."""

import argparse
import ctypes
import os
import platform
import time

import torch
from torch import Tensor, nn

import offbeat as ob
from benchmarks.peers.starting_line import hand_in, wait_for_all
from benchmarks.support.footprint import memory
from benchmarks.support.median_job import ACCUMULATION, CLIP, FORWARD, RATE, Sleeper

ADAPTER_RANK, BLOCKS, WIDTH, KEYS, HIDDEN = 16, 32, 4096, 1024, 14336
"""The blocks and the widths are those of Mistral 7B."""
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3
"""Options of ``mallopt``."""


def adapter(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, ADAPTER_RANK, bias=False), nn.Linear(ADAPTER_RANK, outputs, bias=False))


class Block(nn.Module):
    """The seven adapters of a transformer's block. Its forward and backward passes sleep for this many ``seconds``."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.query, self.key, self.value = adapter(WIDTH, WIDTH), adapter(WIDTH, KEYS), adapter(WIDTH, KEYS)
        self.out = adapter(WIDTH, WIDTH)
        self.gate, self.up, self.down = adapter(WIDTH, HIDDEN), adapter(WIDTH, HIDDEN), adapter(HIDDEN, WIDTH)
        self._seconds, self._sleeper = seconds, Sleeper()

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.out(self.query(x) * (self.key(x) + self.value(x)).tanh().repeat(1, WIDTH // KEYS))
        x = x + self.down(self.gate(x).tanh() * self.up(x))
        self._sleeper.sleep(FORWARD * self._seconds)
        x.register_hook(lambda _: self._sleeper.sleep((1 - FORWARD) * self._seconds))
        return x


def reuse_gradients_memory() -> None:
    """Let the GNU C library keep the memory of freed tensors, as torch does on a GPU. Otherwise the script's own page
    faults would vary by more than an exchange costs. Buffers above 32 MiB still come from the system each time."""
    if platform.libc_ver()[0] == "glibc":
        for option, value in (M_TRIM_THRESHOLD, -1), (M_MMAP_THRESHOLD, 32 << 20):
            ctypes.CDLL(None).mallopt(option, value)


def main() -> None:
    parser = argparse.ArgumentParser()
    for name, kind in {"steps": int, "seconds": float}.items():
        parser.add_argument(name, type=kind)
    args = parser.parse_args()

    reuse_gradients_memory()
    torch.manual_seed(0)
    empty = memory(os.getpid())
    model = nn.Sequential(*(Block(args.seconds / BLOCKS) for _ in range(BLOCKS)))
    optimizer = torch.optim.AdamW(model.parameters(), RATE, fused=True)
    plain = memory(os.getpid())
    replica = ob.Replica(model, optimizer=optimizer, max_steps=args.steps)
    replica.share_steps()
    sizes = {"empty": empty, "replica": memory(os.getpid()) - plain}
    ends, firsts, laters, clips, counts = (list[float]() for _ in range(5))
    wait_for_all()
    for micro_batches in replica.shard(range(args.steps * ACCUMULATION), accumulate=ACCUMULATION):
        took = list[float]()
        for number in micro_batches:
            began = time.process_time()
            x, target = torch.randn(2, 1, WIDTH, generator=torch.Generator().manual_seed(number))
            (loss := nn.functional.mse_loss(model(x), target) / ACCUMULATION).backward()
            took.append(time.process_time() - began)
            micro_batches.record(loss=loss.detach())
        began = time.process_time()
        nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        clips.append(time.process_time() - began)
        replica.step(micro_batches.total("loss"))
        ends.append(time.perf_counter())
        counts.append(len(took))
        firsts += took[:1]
        laters += took[1:]
    replica.finish()
    sizes |= {"parameters": sum(weight.numel() for weight in model.parameters()), "tensors": len([*model.parameters()])}
    hand_in(pid=os.getpid(), ends=ends, counts=counts, firsts=firsts, laters=laters, clips=clips, **sizes)


if __name__ == "__main__":
    main()
