"""Records what peers exchange, and checks two guarantees: conserved weights, and equal averages.

The final weight of an incarnation is that of its state plus those of the messages that it has received but not merged.
Usually each message counts in the final weight of exactly one incarnation. If its sender or receiver dies during the
delivery, it can also count in none, or in two, of which one is dead. So this holds after any failures:

    final weights + messages that count in none - messages that count twice
        = 1 for each founder + weights that were created for newcomers
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import torch

from offbeat.core.tree import leaves
from offbeat.peers.protocol.mailbox import Mailbox
from offbeat.peers.protocol.peer import PeerProtocol, Uplink
from offbeat.peers.protocol.reduce import Reducer
from offbeat.runtime.protocol.wire import frames as f

MessageId = tuple[int, int, int]
"""The sender's number and incarnation, and the number of the frame."""


class Ledger:
    """Checks the sum of the peers' weights, for push-sum and GoSGD."""

    def __init__(self) -> None:
        self.machines: list[PeerProtocol] = []  # of all incarnations of all peers
        self.founders, self.created = 0, 0.0
        self.sent: dict[MessageId, tuple[type[f.Frame], float]] = {}  # kind and weight of each message
        self.taken: dict[MessageId, int] = {}  # the number of incarnations that have taken a message
        self.returned: set[MessageId] = set()  # messages that their senders have taken back

    def violation(self) -> str:
        """What is wrong with the sum; empty if it is right."""
        inherited = {key[:2] for key, (kind, _) in self.sent.items() if kind is f.Inherit and self.taken.get(key)}
        total = sum(self._final_weight(m) for m in self.machines if (m.worker, m.incarnation) not in inherited)
        for key, (kind, weight) in self.sent.items():
            taken = self.taken.get(key, 0)
            if taken > 1 and kind is not f.Inherit:  # an heir may die before it accepts, and another one is chosen
                return f"message {key} was taken {taken} times"
            holders = taken + (key in self.returned)
            if kind is f.Inherit:  # without an heir, the state still counts as the sender's
                holders = max(1, holders)
            total += weight * (1 - holders)
        expected = self.founders + self.created
        return "" if abs(total - expected) < 1e-9 else f"the sum of all weights is {total}, but {expected} is expected"

    def _final_weight(self, machine: PeerProtocol) -> float:
        weights = [entry.message[1] for entry in machine.mailbox.inbox]
        if machine.mailbox.has_begun:
            weights.append(machine.node.state.weight)
        elif machine.mailbox.first_state is not None:
            weights.append(machine.mailbox.first_state[0].weight)
        return float(sum(weights))

    @contextmanager
    def watching(self) -> Iterator[None]:
        """While this is active, record what all peers send and take."""
        init, log_operation = PeerProtocol.__init__, Uplink.log_operation
        deliver, on_numbered_frame = Mailbox._deliver, Mailbox._on_numbered_frame
        take_back, send_first_state = Mailbox.take_back, Mailbox.send_first_state

        def new_init(machine: Any, *args: Any) -> None:
            init(machine, *args)
            self.machines.append(machine)

        def new_deliver(mailbox: Any, to: int, frame: Any, form: Any, msg: Any, returnable: Any = None) -> None:
            key = mailbox.worker, mailbox.incarnation, frame.number
            if not isinstance(frame, f.Inherit) or key not in self.sent:
                weighted = msg[0] if isinstance(frame, f.FirstState) else msg
                self.sent[key] = type(frame), float(weighted[1])
            deliver(mailbox, to, frame, form, msg, returnable)

        def new_on_numbered_frame(
            mailbox: Any, link: Any, sender: tuple[int, int], remote: Any, frame: Any, payload: Any
        ) -> None:
            is_new = frame.number > remote.last_received
            on_numbered_frame(mailbox, link, sender, remote, frame, payload)
            if is_new and frame.number not in remote.declined:
                key = (*sender, frame.number)
                self.taken[key] = self.taken.get(key, 0) + 1

        def new_take_back(mailbox: Any, pending: Any, declined: Any = None) -> None:
            if not isinstance(pending.frame, f.Inherit | f.AskMean) and pending.message is not None:
                self.returned.add((mailbox.worker, mailbox.incarnation, pending.frame.number))
            take_back(mailbox, pending, declined)

        def new_send_first_state(mailbox: Any, *newcomer: Any) -> None:
            before, number = float(mailbox.node.state.weight), mailbox.delivery.number
            send_first_state(mailbox, *newcomer)
            if mailbox.delivery.number > number:
                sent = self.sent[mailbox.worker, mailbox.incarnation, mailbox.delivery.number][1]
                self.created += float(mailbox.node.state.weight) + sent - before

        def new_log_operation(uplink: Any, *operation: Any) -> None:
            self.founders += operation[0] == "begin"
            log_operation(uplink, *operation)

        of_mailbox = {
            "_deliver": new_deliver,
            "_on_numbered_frame": new_on_numbered_frame,
            "take_back": new_take_back,
            "send_first_state": new_send_first_state,
        }
        with (
            patch.multiple(PeerProtocol, __init__=new_init),
            patch.object(Uplink, "log_operation", new_log_operation),
            patch.multiple(Mailbox, **of_mailbox),
        ):
            yield


class Averages:
    """Checks that all living members of a group get the same average, even if others die or lose their connections."""

    def __init__(self, is_member: Callable[[int, int], bool]) -> None:
        """``is_member(worker, incarnation)``: whether the host still has this incarnation."""
        self.is_member = is_member
        self.results: dict[Any, Any] = {}  # for each average, the result of one member and the member
        self.problem = ""

    def violation(self) -> str:
        """Which averages differ; empty if none do."""
        return self.problem

    @contextmanager
    def watching(self) -> Iterator[None]:
        """While this is active, compare all averages."""
        cls: Any = Reducer
        mean = cls.mean

        def new_mean(reducer: Any, message: Any, members: Any, round: int) -> Any:
            result = yield from mean(reducer, message, members, round)
            key, member = (result.turn, members), (reducer.worker, reducer.delivery.incarnation)
            if not self.is_member(
                *member
            ):  # the others continued without it during a pause, which it has not noticed yet
                return result
            other_result, other = self.results.get(key, (result, member))
            if not self.is_member(*other):  # it is dead, so its result no longer counts
                other_result, other = self.results[key] = result, member
            self.results.setdefault(key, (result, member))
            pairs = zip(leaves(other_result.message), leaves(result.message), strict=True)
            if other[0] != member[0] and not all(torch.equal(a, b) for a, b in pairs):
                self.problem = f"average {key} differs between workers {member[0]} and {other[0]}"
            return result

        cls.mean = new_mean
        try:
            yield
        finally:
            cls.mean = mean
