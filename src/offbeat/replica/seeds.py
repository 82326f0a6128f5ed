"""Random numbers that differ between the workers of a run.

A script sets the same seed at all workers. If it then draws its minibatches itself, instead of sharing a loader, all
workers would compute the same gradients.
"""

import random
import sys

import torch

from ..core.seeds import derive


def seed_streams(*numbers: int) -> None:
    """Seed torch (on all devices), ``random`` and, if it is imported, numpy, differently for each worker.

    A script sets the same seed at all workers. If it then draws its minibatches itself, all would compute the same
    gradients. Each new seed follows from ``numbers`` and from the generator's next value, and so still from the
    script's own seed.
    """
    torch.manual_seed(derive(int(torch.randint(1 << 62, ())), *numbers))
    random.seed(derive(random.getrandbits(62), *numbers))
    numpy = sys.modules.get("numpy")
    if numpy is not None:
        numpy.random.seed(derive(int(numpy.random.randint(1 << 31)), *numbers) % (1 << 32))
