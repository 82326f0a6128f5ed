"""`Probe`: a worker's part in an audit. `shared_steps.audits` has the idea."""

from __future__ import annotations

import math
import numbers
import random
import sys
import zlib
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ...model.parameters import Parameters
from ..audits import Audit, AuditResult
from .micro_batches import leaves_of

NUMBERS = 128
"""A sketch has at least this many, so that a distance is known to about a tenth."""
AT_ONCE = 1 << 22
"""The most numbers of a gradient that are converted to float32 at a time."""


class Probe:
    """Watches how the script computes the ``micro_batch`` of an ``audit``. Its gradient goes into ``flat``, the
    parameters of the ``model``, with this ``scale``."""

    def __init__(self, audit: Audit, micro_batch: Any, model: nn.Module, flat: Parameters, scale: float) -> None:
        self._audit = audit
        self._model = model
        self._flat = flat
        self._scale = scale
        self._inputs = checksum(micro_batch)
        self._devices = {p.device for p in flat.tensors} - {torch.device("cpu")}
        self._restorers: list[Callable[[], object]] = []  # of the random streams, and of dropout
        self._seeded: list[Tensor] = []  # torch's states
        self._before: Tensor | float = 0.0
        self._sketches: list[list[float]] = []
        self._is_random = False

    def begin(self, adds: bool = False) -> None:
        """Seed the global random streams. With ``adds``, the model has the gradients of earlier micro-batches."""
        seed = self._audit.seed
        self._before = sketch(self._flat) if adds else 0.0
        self._restorers = [partial(random.setstate, random.getstate())]
        random.seed(seed)
        if (numpy := sys.modules.get("numpy")) is not None:
            self._restorers.append(partial(numpy.random.set_state, numpy.random.get_state()))
            numpy.random.seed(seed)
        for device, get_state, set_state in self._streams():
            self._restorers.append(partial(set_state, get_state()))
            set_state(torch.Generator(device).manual_seed(seed).get_state())
        for module in () if self._audit.has_dropout else self._model.modules():
            if isinstance(module, nn.modules.dropout._DropoutNd):
                self._restorers.append(partial(setattr, module, "p", module.p))
                module.p = 0.0
        self._seeded = [get_state() for _, get_state, _ in self._streams()]

    def _streams(self) -> list[tuple[torch.device, Callable[[], Tensor], Callable[[Tensor], None]]]:
        streams: list[Any] = [(torch.device("cpu"), torch.get_rng_state, torch.set_rng_state)]
        for device in self._devices:
            if device.type in ("cuda", "xpu", "mps"):
                module = getattr(torch, device.type)
                streams.append(
                    (device, partial(module.get_rng_state, device), partial(module.set_rng_state, device=device))
                )
        return streams

    def end(self) -> None:
        """After the micro-batch's backward passes, sketch its gradient."""
        states = (get_state() for _, get_state, _ in self._streams())
        self._is_random |= not all(map(torch.equal, states, self._seeded))
        self.close()
        self._sketches.append(((sketch(self._flat) - self._before) / self._scale).tolist())

    def close(self) -> None:
        """Let the random streams go on from where they were."""
        while self._restorers:
            self._restorers.pop()()

    def finding(self) -> AuditResult:
        names = sorted(map(_name_of, self._devices)) or [torch.backends.cpu.get_cpu_capability()]
        platform = ", ".join([*names, torch.__version__])
        is_coarse = bool(self._devices) or any(p.itemsize < 4 for p in self._model.parameters())
        return AuditResult(self._inputs, platform, self._is_random, self._sketches, is_coarse)


def _name_of(device: torch.device) -> str:
    return str(getattr(torch, device.type).get_device_name(device)) if device.type in ("cuda", "xpu") else device.type


@torch.no_grad()
def sketch(flat: Parameters) -> Tensor:
    """Sums of each gradient under random signs of its rows and columns, as float64. They keep distances on average."""
    count, signs = len(flat.tensors), torch.Generator().manual_seed(0)
    width, parts = max(2, math.ceil(math.sqrt(NUMBERS / count))), []
    for k, p in enumerate(flat.tensors):
        rows = p.shape[0] if p.dim() > 1 and p.numel() else 1
        left, right = (
            2.0 * torch.randint(2, shape, generator=signs, device="cpu", dtype=torch.float32) - 1
            for shape in ((width, rows), (p.numel() // rows, width))
        )
        part = torch.zeros(width, width, dtype=torch.float32, device=p.device)
        if (gradient := flat.gradients_of(range(k, k + 1))[k]) is not None:
            left, right, step = left.to(p.device), right.to(p.device), max(1, AT_ONCE // max(1, len(right)))
            with torch.autocast(p.device.type, enabled=False) if p.is_cpu or p.is_cuda else torch.no_grad():
                for some, own in zip(
                    torch.split(left, step, 1), torch.split(gradient.reshape(rows, -1), step), strict=True
                ):
                    part += some @ (own.float() @ right)
        parts.append(part.flatten().to(flat.tensors[0].device))
    return torch.cat(parts).cpu().double()


def checksum(item: Any) -> int | None:
    """Of a micro-batch; None if it has an object whose contents are unknown."""
    total = 0
    for leaf in leaves_of(item):
        if isinstance(leaf, Tensor) and leaf.layout is torch.strided and not leaf.is_nested:
            total = zlib.crc32(leaf.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data, total)
        elif leaf is None or isinstance(leaf, str | bytes | numbers.Number):
            total = zlib.crc32(repr(leaf).encode(), total)
        elif hasattr(leaf, "tobytes"):
            total = zlib.crc32(leaf.tobytes(), total)
        else:
            return None
    return total
