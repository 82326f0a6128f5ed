"""The input and the output of a `Supervisor`: the events that it handles, and the effects that it orders."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from .._base.last_words import LastWords
from ..runtime.protocol.accounts.lifecycle import End

# events


@dataclass(frozen=True)
class Exited:
    """Event: the process called ``name`` has ended."""

    name: str
    code: int
    """Its exit status, or minus the number of the signal that has killed it."""
    lines: tuple[str, ...] = ()
    """The end of its output."""
    words: LastWords = field(default_factory=LastWords)


@dataclass(frozen=True)
class Listening:
    """Event: the server called ``name`` has begun to accept workers."""

    name: str
    over: bool = False
    """Whether it has resumed a run that was complete already, and ends."""


@dataclass(frozen=True)
class ServerStatus:
    """Event: the first server has reported what it knows about the workers. Mappings are by worker number."""

    made: float
    """When the server sent it, by the monotonic clock."""
    joins: Mapping[int, int] = field(default_factory=dict)
    """How often each worker has joined."""
    steps: Mapping[int, int] = field(default_factory=dict)
    """Gradients of each worker, over all its restarts."""
    finished: frozenset[int] = frozenset()
    """Workers whose loop has ended."""
    ending: str = ""
    """What the server still does after the end of the run, such as writing the model."""
    is_busy: bool = False
    """Whether the run has an invitation, and a worker is joined or awaited. It may be one of another machine."""
    has_guests: bool = False
    """Whether other machines are present, which get the model at the end."""
    invites: bool = False
    """Whether the run has an invitation."""
    end: End = End.TRAINING
    """What the end of the run waits for."""
    is_done: bool = False
    """See `HostState.is_done`."""
    stopped: frozenset[int] = frozenset()
    """Workers that have left because they were asked to."""
    sent_away: frozenset[int] = frozenset()
    """Workers that the host has sent away for their bad updates."""
    last_left: int | None = None
    """The worker that has left last."""
    ended_guests: frozenset[int] = frozenset()
    """The workers of guests whose scripts have ended by themselves."""
    has_helpers: bool = False
    """Whether other workers share the steps of worker 0."""
    checkpoint: str = ""
    """The name of that worker's checkpoint to which a restart would go back; empty if there is none."""

    @classmethod
    def of(cls, content: Mapping[str, Any]) -> ServerStatus:
        """From the ``content`` of a line that a server prints: see `Host.status`."""
        joins, steps = ({int(i): n for i, n in content[part].items()} for part in ("joins", "steps"))
        machines = content.get("machines", ())
        ended = (range(m["first"], m["first"] + m["workers"]) for m in machines if m.get("has_ended"))
        return cls(
            content["made"],
            joins,
            steps,
            frozenset(content["finished"]),
            content["ending"],
            is_busy=bool(machines and (content["workers"] or content.get("end") == End.AWAITS_LOST)),
            has_guests=sum(m["present"] for m in machines) > 1,
            invites="machines" in content,
            end=End(content.get("end", End.TRAINING)),
            is_done=content.get("is_done", False),
            stopped=frozenset(content.get("stopped", ())),
            sent_away=frozenset(content.get("sent_away", ())),
            last_left=content.get("last_left"),
            ended_guests=frozenset().union(*ended),
            has_helpers=content.get("has_helpers", False),
            checkpoint=content.get("checkpoint", ""),
        )


@dataclass(frozen=True)
class ShortOfMemory:
    """Event: a server has too little memory for the model of the workers, and refuses them."""

    name: str
    message: str
    """What it needs, and the cures."""


@dataclass(frozen=True)
class Dismissed:
    """Event: this machine is a guest and cannot continue, because its host refuses it or is gone for good."""

    why: str


@dataclass(frozen=True)
class Paused:
    """Event: the owner of this machine has run ``offbeat pause`` or ``offbeat unpause``."""

    is_paused: bool


@dataclass(frozen=True)
class Signalled:
    """Event: the launcher has received a signal that asks it to end."""

    number: int


# effects


@dataclass(frozen=True)
class Start:
    """Effect: start the process called ``name``."""

    name: str


@dataclass(frozen=True)
class Terminate:
    """Effect: ask the process called ``name`` to stop cleanly."""

    name: str


@dataclass(frozen=True)
class Kill:
    """Effect: kill the process called ``name``, and all processes that it has started."""

    name: str


@dataclass(frozen=True)
class Notify:
    """Effect: log the text, and show it to the user."""

    text: str


Event = Exited | Listening | ServerStatus | ShortOfMemory | Dismissed | Paused | Signalled
Effect = Start | Terminate | Kill | Notify
