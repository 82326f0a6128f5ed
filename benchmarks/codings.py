"""How far from the lone weights does each coding of shared steps end?

A small GPT trains from scratch with AdamW, in the simulator. Four workers share the four micro-batches of each step, so
three of them go through the codecs. The *distance* from the weights of one worker is relative to the way that these have
come. This benchmark needs the data of Tiny Shakespeare.
"""

from collections.abc import Sequence

from torch import Tensor

import offbeat as ob

from .support.measure import Row
from .support.record import Record

STEPS, SEEDS = 60, (0, 1, 2)
CODINGS = {"16 bits": 16, "8 bits": 8, "4 bits": 5, "4-bit gradients and ternary weight deltas": 2}
"""Each with the ``bits`` that choose it."""


def distances(seed: int, steps: int) -> dict[str, float]:
    def weights(workers: int, bits: int = 32) -> Tensor:
        task = ob.tasks.TinyShakespeare(batch=8, context=32, dim=64, layers=2, seed=seed)
        problem, method = ob.Accumulated(task, 4, clip=1.0), ob.AddedMoves(ob.AdamW(lr=1e-3), bits=bits)
        run = ob.simulate(method, problem, ob.Cluster(workers, ob.Fixed(1.0)), gradients=steps, share_steps="always")
        return run.x - task.x0()

    alone = weights(1)
    return {name: float((weights(4, bits) - alone).norm() / alone.norm()) for name, bits in CODINGS.items()}


def run(steps: int = STEPS, seeds: Sequence[int] = SEEDS) -> list[Row]:
    found = [distances(seed, steps) for seed in seeds]
    return [Row(name, "distance", tuple(each[name] for each in found), less=True) for name in CODINGS]


def summary(record: Record) -> list[Sequence[str]]:
    lines = ((row.what, f"{row.median:.2g}", f"{row.low:.2g} to {row.high:.2g}") for row in record.rows)
    return [("messages", "distance", "range"), *lines]
