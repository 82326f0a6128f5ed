"""Counts the payloads on a host's connections that are in no gradient's `Event.sent`."""

from collections import Counter
from functools import partial

from .._base.throughput import SHARED_TRAFFIC
from ..runtime.protocol.wire import frames as f
from ..tensors.parcel import Chunk, Parcel, Payload
from ..trace import Traffic

MESSAGES = "messages"
"""`Traffic.what` for the messages of a method."""


class TrafficCounter:
    """The bytes since the last `take`. All methods are called under the network's lock."""

    def __init__(self) -> None:
        self._up, self._down = Counter[tuple[int, str]](), Counter[tuple[int, str]]()

    def received(self, worker: int, frame: f.Frame, size: int, has_added_steps: bool = False) -> None:
        """Count a payload of ``size`` bytes from ``worker``. A message that ``has_added_steps`` to the run is counted in
        their events instead."""
        subject = _subject(frame)
        if not (has_added_steps and subject == MESSAGES):
            self._up[worker, subject] += size

    def sending(self, worker: int, frame: f.Frame, payload: Payload) -> None:
        """Count a payload that is about to be sent to ``worker``. Chunks count when they are sent."""
        count = partial(self._add_sent, (worker, _subject(frame)))
        if isinstance(payload, Parcel):
            payload.on_taken = count
        else:
            count(payload)

    def _add_sent(self, key: tuple[int, str], chunk: Chunk) -> None:
        self._down[key] += 0 if isinstance(chunk, int) else chunk.numel()

    def take(self, seconds: float) -> list[Traffic]:
        """The notes for the trace, at ``seconds`` of the run."""
        up, down, self._up, self._down = self._up, self._down, Counter(), Counter()
        return [Traffic(seconds, *key, up[key], down[key]) for key in sorted(up + down)]


def carried(payload: Payload) -> int:
    """The bytes of a received payload, without the chunks that its sender has left out."""
    left_out = sum(part for part in payload.parts if isinstance(part, int)) if isinstance(payload, Parcel) else 0
    return payload.numel() - left_out


def _subject(frame: f.Frame) -> str:
    """`Traffic.what` for the payload of a frame."""
    match frame:
        case f.MovePiece() | f.GradientPiece():
            return SHARED_TRAFFIC
        case f.Reply():
            return "replies"
        case f.Model() | f.SetValues():
            return "models"
        case f.CommonState():
            return "method states"
        case f.StateTensor():
            return "frozen and buffers"
        case f.CheckpointPart():
            return "checkpoints"
    return MESSAGES
