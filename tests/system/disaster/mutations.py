"""Deliberate faults of the protocol. The schedules must find each of them."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from offbeat.core.loops import take_back
from offbeat.core.membership import RoundMembership
from offbeat.parameter_server.server import ReplySender
from offbeat.peers.protocol.mailbox import Mailbox
from offbeat.runtime.protocol.wire import frames as f


def acknowledgement_dropped(on_numbered_frame: Any) -> Any:
    """A message that is sent again is not acknowledged again."""

    def faulty(mailbox: Any, link: Any, sender: Any, remote: Any, frame: Any, payload: Any) -> None:
        if frame.number > remote.last_received:
            on_numbered_frame(mailbox, link, sender, remote, frame, payload)

    return faulty


def change_too_early(change: Any) -> Any:
    """A change of membership takes effect one round too early."""
    return lambda membership, start, joined, left: change(membership, start - 1, joined, left)


def returned_twice(original: Any) -> Any:
    """A message that was not delivered returns to its sender's state twice."""

    def faulty(mailbox: Any, pending: Any, declined: Any = None) -> None:
        original(mailbox, pending, declined)
        if isinstance(pending.frame, f.PeerMessage):
            take_back(mailbox.node, pending.message)

    return faulty


def reply_to_old_incarnation(send_reply: Any) -> Any:
    """The server sends all replies over the connection of a worker's first incarnation."""

    def faulty(sender: Any, session: Any, *reply: Any) -> None:
        first = sender.__dict__.setdefault("first_links", {}).setdefault(session.worker, session.link)
        current, session.link = session.link, first
        send_reply(sender, session, *reply)
        session.link = current

    return faulty


class Planted(NamedTuple):
    """The method that a fault replaces, and the seed of a schedule that has found the fault."""

    cls: type
    method: str
    seed: int


PLANTED: dict[Callable[[Any], Any], Planted] = {
    acknowledgement_dropped: Planted(Mailbox, "_on_numbered_frame", 343),
    change_too_early: Planted(RoundMembership, "_change", 90),
    returned_twice: Planted(Mailbox, "take_back", 16),
    reply_to_old_incarnation: Planted(ReplySender, "send", 18),
}


@contextmanager
def planted(fault: Callable[[Any], Any]) -> Iterator[None]:
    """While this is active, the protocol has this fault."""
    cls, name, _ = PLANTED[fault]
    original = getattr(cls, name)
    setattr(cls, name, fault(original))
    try:
        yield
    finally:
        setattr(cls, name, original)
