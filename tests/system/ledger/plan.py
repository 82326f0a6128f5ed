"""What a run of the ledger does, and what happens to it. A seed determines both, but not the timing."""

from dataclasses import dataclass, replace
from random import Random

import torch

from .accounts import BITS

DISTURBANCES = ("pause", "kill", "terminate", "restart_host", "interrupt")
"""Methods of `real.AccountedRun`."""
BETWEEN = 15
"""Steps of a worker between two disturbances."""


@dataclass(frozen=True)
class Plan:
    """The settings of a run and of its script."""

    seed: int = 0
    workers: int = 1
    bits: float | None = 32
    seconds: float | None = 0.04
    overlap: bool | None = None
    in_blocks: bool = False
    dtype: str = "float64"
    epochs: int = 1
    minibatches: int = 120
    """Of all epochs together."""
    moving: int = 120
    """See `accounts.direction`."""
    step: float = 0.004
    """Seconds that a step sleeps."""
    edits: float = 0.0
    """The chance that the script moves the weights of a minibatch itself."""
    evaluations: float = 0.0
    """The chance that it evaluates the run's model after a step."""
    every: float = 0.3
    """Seconds between two snapshots."""
    late: tuple[int, ...] = ()
    """Workers that wait for `real.AccountedRun.join`."""
    disturbances: tuple[str, ...] = ()
    device: str = "cpu"
    masters: bool = False
    """Whether the optimizer keeps master weights."""
    is_fine: bool = False
    """Whether steps are as small as the dtype allows. The model then has a twin in float32, which takes the same ones."""
    swaps: float = 0.0
    """The chance that the script loads other weights after a step, evaluates them, and loads its own again. With any
    chance, it also does so at the end of each pass."""
    swaps_data: bool = False
    """Whether it loads them through ``.data``, which changes no version."""
    accidents: tuple[str, ...] = ()
    """What happens to each worker, one after the other: see `training.Accidents`."""

    @property
    def is_lossy(self) -> bool:
        return self.bits not in (None, 32)

    @property
    def torch_dtype(self) -> torch.dtype:
        return getattr(torch, self.dtype)

    @classmethod
    def drawn(cls, seed: int) -> Plan:
        """The plan of a seed for real processes. Any 12 seeds in a row have each codec, small and in blocks."""
        rng, bits = Random(seed), BITS[seed % len(BITS)]
        workers, is_lossy = rng.randint(1, 4), bits not in (None, 32)
        late = tuple(worker for worker in range(1, workers) if rng.random() < 0.3)
        disturbances = [*rng.sample(DISTURBANCES, rng.randint(1, 3)), *["join"] * len(late)]
        rng.shuffle(disturbances)
        moving = 6 * (BETWEEN * workers * (len(disturbances) + 1) // 6 + 5)
        plan = cls(
            seed,
            workers,
            bits,
            seconds=0.04 if is_lossy else rng.choice([0.04, 0.1, None]),
            overlap=rng.choice([None, False, True]),
            in_blocks=(seed + seed // len(BITS)) % 2 == 1,
            dtype=rng.choice(["float32", "float64"]),
            epochs=rng.randint(1, 3),
            minibatches=moving + is_lossy * rng.choice([0, 90]) * workers,
            moving=moving,
            edits=rng.choice([0.0, 0.0, 0.05]),
            evaluations=rng.choice([0.0, 0.03]),
            late=late,
            disturbances=tuple(disturbances),
        )
        return plan._with_habits(rng, rng.choice([(), (), ("caught",), ("error",)]))

    @classmethod
    def drawn_for_threads(cls, seed: int) -> Plan:
        """The plan of a seed for threads. It is short, and only its scripts disturb it."""
        rng, bits = Random(f"threads {seed}"), (32, 32, 5, None, 2, 32)[seed % 6]
        workers, epochs = rng.randint(1, 4), rng.randint(1, 2)
        plan = cls(
            seed,
            workers,
            bits,
            seconds=rng.choice([0.03, 0.1]),
            overlap=rng.choice([None, False, True]),
            in_blocks=rng.random() < 0.5,
            dtype=rng.choice(["float32", "float64"]),
            epochs=epochs,
            minibatches=14 + 6 * workers,
            moving=14 + 6 * workers,
            step=0.002,
            edits=rng.choice([0.0, 0.0, 0.05]),
            evaluations=rng.choice([0.0, 0.05]),
            device="fake" if rng.random() < 0.1 else "cpu",
        )
        return plan._with_habits(rng, tuple(rng.choices(["caught", "error", "stop"], k=rng.randint(0, 3))))

    def _with_habits(self, rng: Random, accidents: tuple[str, ...]) -> Plan:
        dtype = rng.choice([self.dtype, self.dtype, "float16", "bfloat16"])
        is_fine = dtype != self.dtype and not self.is_lossy and rng.random() < 0.5
        return replace(
            self,
            dtype=dtype,
            masters=dtype != self.dtype and rng.random() < 0.5,
            is_fine=is_fine,
            swaps=rng.choice([0.0, 0.1, 0.1]),
            swaps_data=rng.random() < 0.5,
            accidents=accidents,
            # the script cannot know whether an edit is a part of a step that has failed
            edits=0.0 if dtype != self.dtype or "caught" in accidents else self.edits,
        )
