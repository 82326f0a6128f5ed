"""Types for the fields of frames and requests. Their ranges are checked when a frame is decoded."""

from typing import Annotated, NamedTuple

from msgspec import Meta

Count = Annotated[int, Meta(ge=0, lt=1 << 48)]
"""An integer from 0 to 2**48 - 1."""
Short = Annotated[str, Meta(max_length=10_000)]
"""A text of at most 10,000 characters."""
Members = list[Count]
"""Numbers of workers, in rising order."""


class Endpoint(NamedTuple):
    """How other peers can form a ``torch.distributed`` process group with a peer, in order to average tensors."""

    backend: Short
    """``nccl`` or ``gloo``."""
    port: Annotated[int, Meta(ge=1, lt=1 << 16)]
    """The port of its store, in which the members of a group find each other if it is their first."""
    device: Short
    """The name of its GPU, if no two members may share one; else empty."""
