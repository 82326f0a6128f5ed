"""The rows of `benchmarks.median` with real hosts and replicas on the virtual clock. Nothing is timed by the wall clock.

``python -m tests.support.median_runs [SEEDS]`` prints the table. The model is small, and each of its bytes takes as long on
a link as `SHRINK` bytes of the benchmark's. Coding takes no time.
"""

import math
import sys
import tempfile
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import pytest
import torch
from torch import nn

import offbeat as ob
from benchmarks.median import PUBLISHED, WARM_UP, Case
from benchmarks.support import links
from benchmarks.support.median_job import FORWARD, IGNORED, RATE, VOCABULARY, WORKLOADS, Spells, collate
from offbeat.integrations.trainers import expect_library_loop
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.wire.framing import PayloadPlace, checksum, encode, encode_chunk
from offbeat.shared_steps import buckets, measures
from offbeat.tensors.parcel import Parcel
from offbeat.tensors.tensor_bytes import view
from tests.support.virtual_runs import compute, virtual_clock
from tests.support.world import ByteLink, World

SHRINK, LAYERS, WIDTH, STEPS = 320, 8, 64, 48
OPTIMIZER, LATENCY, EVALUATED = 0.03, 0.0002, 0.1
"""The seconds of the optimizer's step and of a frame's way, and the share of the run's texts that an evaluation has."""
SLICE = 1e7
"""The bytes after which a long frame shows that its sender lives."""
WAYS = {"exact": None, "lockstep": "never", "default": None}
"""With their ``--ahead``."""


class Wire:
    """One direction of the first PC's link, with these ``megabits`` at some time. Connections take turns, frame by frame."""

    def __init__(self, world: World, megabits: Callable[[float], float]) -> None:
        self._world, self._megabits = world, megabits
        self._queues: dict[object, deque[tuple[float, Callable[[], None]]]] = {}
        self._is_busy = False

    def put(self, connection: object, size: float, arrive: Callable[[], None]) -> None:
        self._queues.setdefault(connection, deque()).append((size, arrive))
        if not self._is_busy:
            self._send_next()

    def _send_next(self) -> None:
        self._is_busy = bool(self._queues)
        if not self._is_busy:
            return
        connection = next(iter(self._queues))
        size, arrive = self._queues[connection].popleft()
        end = self._world.now
        while size > (room := (int(end) + 1 - end) * (rate := 1e6 / 8 * self._megabits(end))):
            size, end = size - room, int(end) + 1

        def done() -> None:
            if rest := self._queues.pop(connection):
                self._queues[connection] = rest
            self._world.at(self._world.now + LATENCY, arrive)
            self._send_next()

        self._world.at(end + size / rate, done)


def rated_link(world: World, megabits: Callable[[float], float]) -> type[ByteLink]:
    wires = {is_first: Wire(world, megabits) for is_first in (True, False)}

    class RatedLink(ByteLink):
        def _put(self, data: bytes, size: float) -> None:
            step = math.ceil(len(data) / max(1.0, size / SLICE))
            for part in (data[k : k + step] for k in range(0, len(data), step)):
                arrive = partial(self.other.deliver, part)
                wires[not self.process.machine].put(self, size * len(part) / len(data), arrive)

        def send(self, frame, payload=None) -> None:
            if self.is_local or self.closed:
                super().send(frame, payload)
            elif isinstance(payload, Parcel):
                self._put(encode(frame, PayloadPlace.CHUNKS, payload.numel()), 0)
                for chunk in payload.take():
                    self._put(data := b"".join(encode_chunk(chunk)), SHRINK * len(data))
            elif payload is None or not payload.numel():
                self._put(data := encode(frame), len(data))
            else:
                header = encode(frame, PayloadPlace.INLINE, payload.numel(), checksum(payload))
                self._put(header + view(payload), SHRINK * payload.numel())

        def close(self) -> None:
            if self.is_local or self.closed:
                super().close()
            else:
                self.closed = True
                wires[not self.process.machine].put(self, 0, lambda: self.other.lose("closed"))

    return RatedLink


def megabits_of(case: Case) -> Callable[[float], float]:
    if case.link is links.wifi:
        return lambda now: case.megabits * min(1.0, links.strength(1, int(now)))
    return lambda now: case.megabits * (links.UPLINK if case.link is links.homes else 1.0)


class Net(nn.Module):
    def __init__(self, parameters: float) -> None:
        super().__init__()
        hidden = int(parameters / LAYERS / 2 / WIDTH)
        self.embedding = nn.EmbeddingBag(VOCABULARY, WIDTH, padding_idx=0).requires_grad_(False)
        self.layers = nn.ModuleList(
            nn.Sequential(nn.Linear(WIDTH, hidden, bias=False), nn.Tanh(), nn.Linear(hidden, WIDTH, bias=False))
            for _ in range(LAYERS)
        )

    def train_on(self, batch: dict[str, torch.Tensor], tokens: int, pause: Callable[[float], None]) -> None:
        """Both passes, layer by layer, since only the script's thread can ``pause`` for a share of their time."""
        ids, chain = batch["input_ids"], []
        x = self.embedding(ids)
        for layer in self.layers:
            chain.append((given := x.detach().requires_grad_(), x := given + layer(given) / LAYERS))
            pause(FORWARD / LAYERS)
        top = x.detach().requires_grad_()
        losses = -top[:, :VOCABULARY].log_softmax(1).gather(1, ids) * (batch["labels"] != IGNORED)
        (losses.sum() / tokens).backward()
        for given, x in reversed(chain):
            pause((1 - FORWARD) / LAYERS)
            x.backward(top.grad)
            top = given


class Cell(NamedTuple):
    """The throughputs of a run, relative to the script alone."""

    timed: float  # after the warm-up, as in the benchmark
    whole: float  # of all steps
    ahead: float  # the share of the timed steps with an early gradient
    trace: ob.Trace


def run(case: Case, way: str = "default", seed: int = 0, steps: int = STEPS) -> Cell:
    load = WORKLOADS[case.workload]
    loader = torch.utils.data.DataLoader(load.examples(steps, seed), load.batch, collate_fn=collate)
    seconds = [load.seconds(batch["input_ids"].numel(), 1.0) for batch in loader]
    timed, count = steps - WARM_UP, case.evaluations
    evaluated = [WARM_UP + timed * (2 * k + 1) // (2 * count) for k in range(count)]
    evaluation = FORWARD * EVALUATED * sum(seconds)
    alone = [
        sum(seconds[k * load.accumulation : (k + 1) * load.accumulation]) + OPTIMIZER + evaluation * (k in evaluated)
        for k in range(steps)
    ]
    ends: list[float] = []

    def script(worker: int) -> None:
        torch.manual_seed(seed)
        model, spells = Net(load.parameters / SHRINK), Spells(case.slowed, f"{seed} {worker}", clock.now)
        optimizer = torch.optim.AdamW(model.layers.parameters(), RATE, weight_decay=0.0)
        place = host.rendezvous(worker, f"pc{worker}" if worker else "", ahead=WAYS[way], patience=100.0)
        with ob.Replica(model, optimizer=optimizer, rendezvous=place, watchdog=False) as replica:
            replica.share_steps()
            expect_library_loop(replica).sharing.spare_last()  # as a Trainer does
            for step in replica.shard(loader, accumulate=load.accumulation):
                tokens = sum(int((batch["labels"] != IGNORED).sum()) for batch in step.all)
                if not (worker or ends):
                    ends.append(clock.now())
                for batch in step:
                    took = load.seconds(batch["input_ids"].numel(), case.speeds[worker])
                    model.train_on(batch, tokens, lambda share, s=took: compute(replica, share * s / spells.speed()))
                if not worker:
                    compute(replica, OPTIMIZER)
                    optimizer.param_groups[0]["lr"] = RATE * (1 - (len(ends) - 1) / steps)
                replica.step()
                if not worker:
                    ends.append(clock.now())
                    if len(ends) - 1 in evaluated:
                        with replica.shipped():
                            compute(replica, evaluation)
            replica.finish()

    with (
        pytest.MonkeyPatch.context() as patches,
        tempfile.TemporaryDirectory() as folder,
        virtual_clock(Path(folder), patches) as clock,
    ):
        for module, name in (buckets, "SMALLEST"), (measures, "SHORT_MESSAGE"):
            patches.setattr(module, name, getattr(module, name) // SHRINK)
        clock.world.link_class, clock.world.patience = rated_link(clock.world, megabits_of(case)), 1e6
        host = clock.serve(RunConfig(ob.Automatic(), has_launcher=True, has_invitation=True, is_exact=way == "exact"))
        clock.map(script, range(len(case.speeds)))
        trace = host.trace()
    ahead = fmean(event.extra.get("early", 0.0) > 0 for event in list(trace)[WARM_UP:])
    return Cell(sum(alone[WARM_UP:]) / (ends[-1] - ends[WARM_UP]), sum(alone) / (ends[-1] - ends[0]), ahead, trace)


CELLS = [(name, way) for name, case in PUBLISHED.items() for way in WAYS if way not in case.without]

if __name__ == "__main__":
    torch.set_num_threads(1)
    for name, way in CELLS:
        cells = [run(PUBLISHED[name], way, seed) for seed in range(int(sys.argv[1]) if sys.argv[1:] else 3)]
        each = (f"{cell.timed:.3f} ({cell.whole:.2f}, {100 * cell.ahead:3.0f} % ahead)" for cell in cells)
        print(f"{name:12} {way:9} {fmean(cell.timed for cell in cells):.3f} ", *each, flush=True)
