"""`Delivery`: connections between peers, with events made by hand."""

from typing import Any

import pytest
import torch

from offbeat.peers.protocol.delivery import Delivery
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import Connect, Effect, Transmit

pytestmark = pytest.mark.quick

PART = f.AveragePart(1, 0)


@pytest.fixture
def effects() -> list[Effect]:
    return []


@pytest.fixture
def delivery(effects: list[Effect]) -> Delivery:
    """The connections of worker 0, which has a frame for worker 1 and dials it."""
    delivery = Delivery(0, 100, effects.append, 30.0)
    delivery.update([f.PeerInfo(1, 101, "10.0.0.2:5000", 0, "in")])
    delivery.send_unnumbered(1, PART, torch.zeros(8, dtype=torch.uint8))
    return delivery


@pytest.mark.parametrize("link", [None, "a connection"], ids=["at once", "later"])
def test_a_peer_is_dialled_again_after_a_dial_has_failed(delivery: Delivery, effects: list[Effect], link: Any) -> None:
    """A dial fails at once without a connection, for example because the process has no free file descriptor."""
    (dial,) = effects
    assert isinstance(dial, Connect)
    delivery.on_closed(link, dial.key)
    assert delivery.deadline < 1.0
    delivery.redial(1.0)
    assert effects == [dial, dial]


def test_a_peer_that_cannot_be_reached_is_answered_over_its_own_connection(
    delivery: Delivery, effects: list[Effect]
) -> None:
    """Both peers dial at once, and a firewall blocks one direction."""
    (dial,) = effects
    assert isinstance(dial, Connect)
    delivery.on_opened("from worker 1", None)
    delivery.on_greeting("from worker 1", f.PeerHello(1, 101))
    delivery.on_closed("to worker 1", dial.key)
    sent = [(effect.link, effect.frame) for effect in effects if isinstance(effect, Transmit)]
    assert sent[-1] == ("from worker 1", PART)


def test_the_bytes_of_a_frame_count_each_time_that_it_is_sent(delivery: Delivery) -> None:
    before = delivery.sent
    delivery.send(1, f.PeerMessage(1, None), torch.zeros(16, dtype=torch.uint8))
    delivery.on_closed(None, (1, 101))
    for times in 1, 2, 3:
        delivery.on_opened(times, None)
        delivery.on_greeting(times, f.PeerHello(1, 101))
        assert delivery.sent - before == 16 * times
        delivery.on_closed(times, None)
