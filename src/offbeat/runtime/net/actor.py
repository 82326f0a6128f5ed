"""`Actor`: connects protocol code, which has no I/O, to a network. It passes events in, and carries the effects out."""

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Protocol

from ..._base.formats import Corrupt
from ...kernels import background
from ...kernels.vector import evaluate
from ..protocol.wire.events import (
    Close,
    Effect,
    Event,
    GroupSum,
    KeepGroups,
    Link,
    Log,
    Opened,
    Received,
    Splice,
    Store,
    Transmit,
    Unsplice,
)
from ..protocol.wire.frames import Frame
from .collectives import Collectives
from .network import ProcessNetwork


class EventHandler(Protocol):
    """What an `Actor` needs of the protocol code that it runs: see `HostState` and `PeerProtocol`."""

    @property
    def deadline(self) -> float: ...

    def handle(self, event: Event, now: float) -> list[Effect]: ...

    def admit(self, link: Link, frame: Frame, length: int) -> None: ...


class Actor[P: EventHandler]:
    """Owns the connections of a host or a peer, and lets its `protocol` decide what happens on them.

    All methods are called under the network's lock.
    """

    protocol: P | None = None
    collectives: Collectives | None = None
    """The process groups of a peer that takes its averages in them."""

    def __init__(self, network: ProcessNetwork, log: logging.Logger) -> None:
        self.network, self.log = network, log
        network.show_progress = log.info

    @property
    def deadline(self) -> float:
        return float("inf") if self.protocol is None else self.protocol.deadline

    def handle(self, event: Event) -> None:
        """Pass an event to the `protocol`, and carry out its effects."""
        if self.protocol is None:  # before this process has joined, and after the end of an incarnation
            if isinstance(event, Opened | Received):
                event.link.close()
            return
        self.act(partial(self.protocol.handle, event))

    def act(self, decide: Callable[[float], list[Effect]]) -> None:
        """Carry out the effects that ``decide``, a method of the `protocol`, returns for the present time."""
        with self.network.computing:
            effects = decide(self.network.now())
        self.perform(effects)

    def admit(self, link: Link, frame: Frame, length: int) -> None:
        """Raise `Corrupt` unless ``frame`` is due with a payload of ``length`` bytes."""
        if self.protocol is None:
            raise Corrupt("a frame for a process that is not in the run")
        self.protocol.admit(link, frame, length)

    def perform(self, effects: Iterable[Effect]) -> None:
        """Carry out effects, in their order."""
        for effect in effects:
            match effect:
                case Transmit(link, frame, payload):
                    link.send(frame, payload)
                case Store(states):
                    self.store(states)
                case Close(link):
                    link.close()
                case Splice(links, workers):
                    self.network.splice(links, workers)
                case Unsplice(worker):
                    self.network.unsplice(worker)
                case Log(text, level):
                    self.log.log(level, text)
                case GroupSum() if self.collectives is not None:
                    self.collectives.all_reduce(effect)
                case KeepGroups(groups) if self.collectives is not None:
                    self.collectives.keep(groups)
                case _:
                    self.perform_other(effect)

    def store(self, states: Any) -> None:
        """Carry out a `Store`."""
        with self.network.computing, background.paused():
            evaluate(states)

    def perform_other(self, effect: Effect) -> None:
        """Carry out an effect that only a host, or only a peer, has."""
        raise TypeError(f"{type(self).__name__} cannot carry out {effect!r}")
