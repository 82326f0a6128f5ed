"""`StateWatch`: finds state that each micro-batch advances, such as a counter, a sum, a codebook or a teacher.

With shared steps, that state follows only the micro-batches of its own worker. Batch norm is the exception: see
`statistics`. The watch compares the attributes of some objects before and after the main worker's first micro-batches.
An attribute that is merely overwritten, such as the last loss, goes up and down, and so is not reported. A buffer with
``persistent=False`` may be a cache that grows now and then, so it is reported only if every micro-batch changes it.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

WATCHED = 8
"""The micro-batches in each of which a number must have moved the same way."""
SAMPLED = 16
"""The numbers that are read of a frozen parameter."""
DEPTH, LARGEST = 2, 256
"""How deep dictionaries are searched, and the most entries that such a one, or a tensor among the attributes, may have."""
BUFFER, FROZEN = "the buffer ", "the frozen parameter "
"""The beginnings of the names for which any change counts."""
UNSAVED = "the unsaved buffer "
"""That of those which may move either way, but must change each time."""
OWN_CURE = "For a sum in your own loop, use micro_batches.record"
_MODULE_PARTS = frozenset(vars(nn.Module()))


class StateWatch:
    """Looks for state that each micro-batch advances, in a ``model`` and in the objects that are added.

    The script's thread calls `before` and `after` around a micro-batch. It only reads, and stops after `WATCHED` of
    them or once it has found something. From then on, `advancing` does not change, except by `note` while it is empty.
    """

    def __init__(self, model: nn.Module) -> None:
        self.advancing = ""
        """The name of the first such state; empty while none is known."""
        self.cure = OWN_CURE
        """The end of the warning about it, in the words of the script's library."""
        self._model = model
        self._objects: dict[str, tuple[object, Collection[str]]] = {}
        self._before: dict[str, float] | None = None
        self._ways: dict[str, bool] | None = None  # of the numbers that have always moved: whether upwards
        self._count = 0

    def add(self, name: str, thing: object, carried: Collection[str] = ()) -> None:
        """Also watch a ``thing``, except for what an integration has ``carried`` over from the helpers: attributes, or entries
        such as ``counts['tokens']``. That collection may grow."""
        self._objects[name] = thing, carried

    def note(self, name: str) -> None:
        """Record that such state was found elsewhere."""
        self.advancing = self.advancing or name

    @property
    def warning(self) -> str:
        return (
            f"each micro-batch changes {self.advancing}, which therefore covers only one worker's share of a step. Results "
            "that depend on it differ from those of the script alone, unless you derive it from the step's number or "
            f"change it once per step. {self.cure}"
        )

    def before(self) -> None:
        if self._count < WATCHED and not self.advancing:
            self._before = self._read()

    def after(self) -> None:
        """After the micro-batch, if `before` was called for it."""
        before, self._before = self._before, None
        if before is None:
            return
        after = self._read()
        ways = {name: now > before.get(name, 0.0) for name, now in after.items() if now != before.get(name, 0.0)}
        ways |= {name: True for name in ways if name.startswith(UNSAVED)}
        self._count += 1
        self._ways = ways if self._ways is None else dict(ways.items() & self._ways.items())
        tensors = (name for name in ways if name in before and name.startswith((BUFFER, FROZEN)))
        self.advancing = next(tensors, "")
        if not self.advancing and self._count == WATCHED:
            self.advancing = min(self._ways, default="")

    @torch.no_grad()
    def _read(self) -> dict[str, float]:
        found = dict(self._of_model())
        for name, (thing, carried) in self._objects.items():
            numbers = _numbers(name, {k: v for k, v in vars(thing).items() if k not in carried}, DEPTH, ".{}")
            found.update((path, number) for path, number in numbers if path.removeprefix(f"{name}.") not in carried)
        tensors = {name: each for name, each in found.items() if isinstance(each, Tensor)}
        for device in {each.device for each in tensors.values()}:
            names = [name for name, each in tensors.items() if each.device == device]
            found.update(zip(names, torch.stack([tensors[name] for name in names]).nan_to_num().tolist(), strict=True))
        return {name: float(number) for name, number in found.items()}

    def _of_model(self) -> Iterator[tuple[str, Tensor | float]]:
        metric = getattr(sys.modules.get("torchmetrics.metric"), "Metric", ())  # they have a warning of their own
        for prefix, module in self._model.named_modules():
            if isinstance(module, (nn.modules.batchnorm._BatchNorm, metric)):
                continue
            path = f"{prefix}." if prefix else ""
            for name, buffer in module.named_buffers(recurse=False):
                if _is_readable(buffer):
                    kind = UNSAVED if name in module._non_persistent_buffers_set else BUFFER
                    yield kind + path + name, _summary(buffer)
            for name, p in module.named_parameters(recurse=False):
                if not p.requires_grad and _is_readable(p) and p.is_contiguous():
                    yield FROZEN + path + name, p.view(-1)[:: max(1, p.numel() // SAMPLED)].sum(dtype=torch.float32)
            own = {name: each for name, each in vars(module).items() if name not in _MODULE_PARTS}
            yield from _numbers(f"model.{prefix}".rstrip("."), own, DEPTH, ".{}")


def _summary(buffer: Tensor) -> Tensor:
    """A number that changes with a ``buffer``, also if its sum stays, as that of probabilities does."""
    total = buffer.sum(dtype=torch.float32)
    return total + torch.linalg.vector_norm(buffer).float() if buffer.is_floating_point() else total


def _is_readable(tensor: Tensor) -> bool:
    """Whether it is neither quantized nor offloaded."""
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided and not tensor.is_meta
    return is_plain and tensor.itemsize > 1 and not tensor.is_complex()


def _numbers(path: str, entries: Mapping[Any, Any], depth: int, form: str) -> Iterator[tuple[str, Tensor | float]]:
    """A number for each of the ``entries`` that may be a count or a sum, with its name in this ``form``."""
    clocks = time.time(), time.perf_counter()
    for key, value in list(entries.items()):
        name = path + form.format(key)
        if type(value) is int or (isinstance(value, float) and all(abs(value - now) > 60 for now in clocks)):
            yield name, max(-1e300, min(value, 1e300))
        elif isinstance(value, list):
            yield name, len(value)
        elif isinstance(value, Tensor) and value.numel() <= LARGEST and _is_readable(value):
            yield name, value.sum(dtype=torch.float32)
        elif isinstance(value, dict) and depth and len(value) <= LARGEST:
            yield from _numbers(name, value, depth - 1, "[{!r}]")
