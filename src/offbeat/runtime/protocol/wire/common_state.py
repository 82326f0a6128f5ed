"""`Common`: what peers have in common beside the model, as it travels and as snapshots have it."""

import math
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor

from ....core.founding import Named
from ....kernels.vector import Vector, in_blocks
from ....tensors.description import STATE_DTYPES
from ....tensors.parcel import Payload
from . import frames as f
from .form import Form

MAX_SLOTS, MAX_FRAMING = 32, 1 << 26
"""An optimizer's state may be `MAX_SLOTS` times as large as the method's, and `MAX_FRAMING` bytes more."""
OPTIMIZER = "the script's optimizer"
"""The name of `Lockstep.state` among the tensors."""


class Common(NamedTuple):
    """What peers have in common beside the model before a ``step``, such as an outer momentum.

    It is the `founding.common_part` of a peer's state. A coordinator keeps it without looking into it.
    """

    step: int
    tensors: Named

    def pack(self, own: int = 0) -> tuple[f.CommonState, Payload]:
        """The frame and its payload. ``own``: see `CommonState`."""
        entries = [(name, str(t.dtype), list(t.shape)) for name, t in self.tensors.items()]
        message = tuple(self.tensors.values())
        return f.CommonState(self.step, entries, own), Form.of(message).pack(message)

    @classmethod
    def unpack(cls, frame: f.CommonState, payload: Payload, device: torch.device | None) -> Self:
        """The reverse of `pack`, for a frame that has a `payload_size`. For ``device`` see `Form.unpack`."""
        message = _form(frame).unpack(payload, device)
        tensors = message if device is not None else in_blocks(message)
        return cls(frame.step, dict(zip((name for name, _, _ in frame.tensors), tensors, strict=True)))

    def state_dict(self) -> dict[str, Any]:
        """The state as a snapshot stores it. Its tensors are `detached`, because a snapshot uses up what it writes."""
        return {"step": self.step, "tensors": detached(self.tensors)}

    @classmethod
    def from_state_dict(cls, state: dict[str, Any]) -> Self:
        return cls(state["step"], in_blocks(state["tensors"]))


def detached(tensors: Named) -> Named:
    """``tensors`` in main memory. Large vectors are not copied: they are other objects with the same blocks."""
    return {name: t.alias() if isinstance(t, Vector) else t.to("cpu", copy=True) for name, t in tensors.items()}


def payload_size(frame: f.CommonState, model: int) -> int:
    """The bytes that are due with ``frame``; -1 if it describes no state of a ``model`` with this many bytes."""
    if any(dtype not in STATE_DTYPES for _, dtype, _ in frame.tensors):
        return -1
    size = sum(math.prod(max(n, 1) for n in shape) * STATE_DTYPES[dtype].itemsize for _, dtype, shape in frame.tensors)
    return _form(frame).bytes if size <= MAX_SLOTS * model + MAX_FRAMING else -1


def _form(frame: f.CommonState) -> Form:
    like: list[Tensor] = [torch.empty(shape, dtype=STATE_DTYPES[d], device="meta") for _, d, shape in frame.tensors]
    return Form(tuple(like))
