"""`DeltaRelay`: which pieces a helper gets, and when."""

import torch

from offbeat.core.tiles import Bits
from offbeat.shared_steps.host.roles import WINDOW, DeltaRelay, FollowingHelper, RelayedDelta

PIECES = 5


class Relay(DeltaRelay):
    def __init__(self, **versions):
        self.sent = {name: [] for name in versions}
        super().__init__(lambda name, frame, _: self.sent[name].append((frame.version, frame.bucket)), lambda: 0.0)
        self.followers.update({name: FollowingHelper(version) for name, version in versions.items()})

    def publish(self, version, audience=(), bits=Bits.FOUR, pieces=PIECES, most_bytes=1000):
        self.begin(RelayedDelta(version, bits), PIECES, audience)
        for _ in range(pieces):
            self.add(torch.zeros(10, dtype=torch.uint8))
        if pieces == PIECES:
            self.trim(most_bytes)


def whole(*versions):
    return [(version, bucket) for version in versions for bucket in range(PIECES)]


def test_a_job_waits_behind_only_a_few_pieces():
    relay = Relay(a=0, resting=0)
    relay.publish(1, ["a"], pieces=1)
    assert relay.sent == {"a": [(1, 0)], "resting": []}
    for _ in range(PIECES - 1):
        relay.add(torch.zeros(10))
    assert relay.sent["a"] == whole(1)[:WINDOW]
    relay.confirm("a")
    assert relay.sent["a"] == whole(1)[: WINDOW + 1]
    relay.flush("a")
    assert relay.sent == {"a": whole(1), "resting": []}


def test_a_helper_catches_up_while_that_is_shorter_than_the_model():
    relay = Relay(near=2, far=0, new=None)
    for version in range(1, 5):
        relay.publish(version, most_bytes=150)
    assert [relay.can_update(name) for name in relay.followers] == [True, False, False]
    relay.flush("near")
    assert relay.sent["near"] == whole(3, 4)
    relay.publish(5, bits=Bits.DENSE)
    relay.publish(6)
    for name in "far", "new":
        relay.flush(name)
        assert relay.sent[name] == whole(5, 6)


def test_a_move_that_breaks_off_is_replaced_by_the_next_one_of_its_version():
    relay = Relay(a=0)
    relay.publish(1, ["a"], pieces=1)
    relay.abort()
    relay.flush("a")
    assert relay.followers["a"].version == 0
    relay.publish(1)
    relay.flush("a")
    assert relay.sent["a"] == [(1, 0), *whole(1)]
