"""Decides whether the model-sized vectors of shared steps are kept on the worker's GPU or in main memory.

Encoding is faster on the GPU, but the script has priority for that memory. So the copies stay there only while the
script's peak leaves room for them. They leave once it does not, or once any allocation has failed, and return only when
other programs have freed as much memory as they take.
"""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import torch

from ...kernels.blocks import CPU
from ..buckets import BucketLayout

COPIES = 2
"""A `Mirror`, and a `Remainder` or a `GradientSum`."""
MARGIN = 0.1
"""The share of a device that must stay free beside large copies, for longer micro-batches and for fragments. Smaller
copies need as much again as they take."""
BEFORE_PEAK = 0.05
"""The share of a device's free memory that the copies may take before the script's first step has shown its peak."""


class MemoryUse(NamedTuple):
    """How much of a device's memory this process has needed, and how much it could have, in bytes."""

    peak: int  # of this process's tensors
    capacity: int  # without what other processes have


def memory_use(device: torch.device) -> MemoryUse | None:
    """None if the ``device`` does not tell."""
    module = getattr(torch, device.type, None)
    if module is None or not hasattr(module, "mem_get_info"):
        return None
    try:
        free, _ = module.mem_get_info(device)
    except RuntimeError:  # some of Intel's cards
        return None
    return MemoryUse(module.max_memory_allocated(device), free + module.memory_reserved(device))


class Placement:
    """Chooses the devices for the copies of one process, whose ``buckets`` would be coded on these ``devices``.

    The engines ask it in the script's thread, between two steps or jobs, and move the copies themselves. It outlasts
    them, so a new engine knows that the copies have had to `leave`.
    """

    def __init__(self, buckets: BucketLayout, devices: Sequence[torch.device]) -> None:
        self.devices = list(devices)
        self.main_memory = [CPU] * len(devices)
        self.has_stepped = False
        """Whether the script has taken a step or computed a job."""
        self.warning = ""
        """Why the copies have left, until the user is told."""
        self._left_at: dict[torch.device, float] = {}  # the capacity of each device when the copies have left it
        self._bytes = Counter[torch.device]()
        for bucket, device in zip(buckets, devices, strict=True):
            if device != CPU:
                self._bytes[device] += COPIES * bucket.size * buckets.dtype.itemsize

    def choose(self, present: Sequence[torch.device] = ()) -> list[torch.device]:
        """Where each bucket is to be from now on, if the copies are on the ``present`` devices."""
        if self._left_at and not all(map(self._has_gained_room, self._left_at)):
            return self.main_memory
        self._left_at = {}
        for device, size in self._bytes.items():
            use = memory_use(device)
            if use is None:
                continue
            spare = use.capacity - use.peak
            if not self.has_stepped and size > BEFORE_PEAK * spare:
                return self.main_memory
            if device not in present:
                spare -= size
            if spare < min(size, MARGIN * use.capacity):
                self.leave(f"{device} has had {use.peak / 1e9:.1f} of its {use.capacity / 1e9:.1f} GB in use")
        return self.main_memory if self._left_at else self.devices

    def _has_gained_room(self, device: torch.device) -> bool:
        use = memory_use(device)
        return use is not None and use.capacity >= self._left_at[device] + self._bytes[device] + MARGIN * use.capacity

    def leave(self, cause: str) -> None:
        """Keep the copies in main memory. The ``cause`` follows the word "because" on the terminal."""
        if self._bytes and not self._left_at:
            self._left_at = {device: use.capacity if (use := memory_use(device)) else 0 for device in self._bytes}
            self.warning = (
                f"it keeps the {self._bytes.total() / 1e6:,.0f} MB that shared steps need in main memory, because {cause}. "
                "The result is the same, but the steps may be slower. Smaller micro-batches would leave room on the GPU"
            )
