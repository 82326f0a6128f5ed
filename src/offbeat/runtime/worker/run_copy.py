"""A guest's own copy of the run, from which it can take the run over if the first PC is lost.

The host sends an *outline*: a snapshot without its vectors. The guest's worker completes it with the model that it
holds anyway. In timed rounds that is the host's own model, with exactly the minibatches that the outline counts. With
other methods it is the worker's model, which may be some steps ahead or behind.

The vectors of the host's state, such as its momentum, begin anew when a copy is resumed. A peer adds what it has in
common with the others, such as an outer momentum, but not the state of an optimizer: each step overwrites that, so it
would have to be copied.
"""

import math
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...core.membership import common_part
from ...storage.snapshot import Entries, decode_changes, outline_of
from ...tensors.description import StateAccount
from ...tensors.model_state import ModelState
from ..protocol.wire import frames as f
from ..protocol.wire.form import Common
from .driver import Driver
from .frozen import FrozenState
from .host_link import HostLink

BUFFER_INTERVAL = 60.0
"""Seconds between two looks at the buffers, which are compared with the run's for that."""


class TimedSnapshot(NamedTuple):
    """The content of a snapshot that a guest has made, and when it has made it. It never changes."""

    content: dict[str, Any]  # of a snapshot
    time: float  # on the network's clock
    joins: int = 0  # the `Driver.joins` of its worker


class RunCopy:
    """Keeps the newest `TimedSnapshot` of a run in a guest's memory, for a `CopyWriter`.

    The script's thread calls `update` between two steps, which replaces `moment` as a whole. The connection's thread
    adds the host's outlines and the parts of checkpoints. The writer's thread may read the public attributes at any
    time, and takes `state` and `parts` away once it has written them.
    """

    def __init__(self) -> None:
        self.moment: TimedSnapshot | None = None
        self.state: dict[str, Any] | None = None
        """The `ModelState.state_dict` of the frozen parameters and buffers, until it is written."""
        self.has_left: Callable[[], bool] = lambda: False
        """Returns whether the worker has left the run."""
        self.parts: deque[tuple[HostLink, f.CheckpointPart, Tensor]] = deque(maxlen=1)
        """The part of a checkpoint that has arrived, until it is written. The host sends no other before its
        receipt."""
        self.on_part: Callable[[], None] = lambda: None
        self._host: HostLink | None = None
        self._frozen: FrozenState | None = None
        self._arrived: deque[f.Outline] = deque()
        self._entries: Entries = {}
        self._last: f.Outline | None = None  # until its model is found
        self._changed: list[Any] = []  # see `ModelState.changes`
        self._looked = -math.inf  # when

    @property
    def is_cut_off(self) -> bool:
        """Whether the worker has lost its host."""
        host = self._host
        return host is None or (host.lost is not None and not self.has_left())

    def attach(self, driver: Driver) -> None:
        """Begin with ``driver``, which has joined, and calls `update` after each step.

        This keeps no reference to it.
        """
        own = weakref.ref(driver)
        self.has_left = lambda: (alive := own()) is None or alive.left
        self.update(driver)

    def follow(self, host: HostLink) -> None:
        """Take the outlines and the checkpoints of a new connection."""
        host.take_part = partial(self._take_part, host)
        host.outlines = self._arrived = deque()
        self._host, self._entries, self._last = host, {}, None

    def _take_part(self, host: HostLink, frame: f.CheckpointPart, data: Tensor) -> None:
        self.parts.append((host, frame, data))
        self.on_part()

    def lose_host(self) -> None:
        """Record that the worker has to join again."""
        self._host = None

    def keep_frozen(self, frozen: FrozenState) -> None:
        """Keep those frozen parameters and buffers, once they are the run's, that the script might not make again."""
        if self._frozen is None and frozen.entries:
            account = StateAccount(frozen.entries, frozen.keys, frozen.digests, frozen.whole, sealed=frozen.sealed)
            account = account._replace(likenesses=frozen.likenesses)
            kept = (account.small | set(frozen.received)) - set(frozen.sealed)
            self.state = ModelState(account, {k: frozen.bytes_of(k).clone() for k in kept}).state_dict()
        self._frozen = frozen

    def update(self, driver: Driver) -> None:
        """Make a new `moment` if ``driver``, which is between two steps, holds the model of a new outline."""
        while self._arrived:
            self._last = self._arrived.popleft()
            self._entries |= decode_changes(self._last.data)
        if self._last is None or self._host is None:
            return
        x = driver.copy_of(self._last.version)
        if x is None:
            return
        now, self._last = self._host.network.now(), None
        if self._frozen is not None and now >= self._looked + BUFFER_INTERVAL:
            self._changed, self._looked = changes_of(self._frozen), now
        content = outline_of(self._entries) | {"x": x, "changed": self._changed}
        if "round" in content:  # a coordinator's outline
            with driver.exclusive():
                node = driver.node
                content["common"] = Common(
                    node.step, common_part(node.method, node.state, with_slots=False)
                ).state_dict()
        self.moment = TimedSnapshot(content, now, driver.joins)


def changes_of(frozen: FrozenState) -> list[Any]:
    """The tensors outside of the model's vector that the script has changed, as in `ModelState.changes`."""
    found: dict[int, tuple[Any, list[Tensor]]] = {}
    for frame, part in frozen.changed(False):
        found.setdefault(frame.number, (frame.change, []))[1].append(part.to("cpu", copy=True))
    return [(tuple(change.entry), list(change.keys), torch.cat(parts)) for change, parts in found.values()]
