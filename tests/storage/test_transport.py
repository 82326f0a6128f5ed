"""A guest gets checkpoints only while its link is idle, in parts that keep no move waiting."""

import pytest

from offbeat._base.formats import Corrupt
from offbeat.core.tiles import Bits
from offbeat.runtime.protocol.hosting.checkpoint_transport import QUEUE, CheckpointTransport
from offbeat.runtime.protocol.hosting.sessions import Session
from offbeat.runtime.protocol.wire import frames as f
from offbeat.tensors.tensor_bytes import PART

pytestmark = pytest.mark.quick
NAME, NEXT, SIZE = "1-000000000005", "1-000000000009", 200_000_000


class Guest:
    """One that has waited long enough for a checkpoint of `SIZE`."""

    def __init__(self):
        self.session = Session(object(), False, 0.0, hello=f.Hello("it", 1, 0, keeps_copy=True))
        self.deliveries, self.now = CheckpointTransport(), 0.0
        assert not self.due()
        self.now = 100.0

    def due(self, name=NAME):
        return [part[1:] for part in self.deliveries.due([self.session], name, SIZE, self.now)]

    def sends(self, frame):
        self.deliveries.observe(self.session, frame, self.now)


def test_no_part_leaves_between_a_gradient_and_the_next_jobs_or_before_a_receipt():
    guest = Guest()
    for frame in (
        f.GradientPiece(1, 0, Bits.FOUR, 0),
        f.Publish(0, 1, Bits.FOUR, [1]),
        f.WeightDeltaPiece(1, 0, Bits.FOUR, 0),
    ):
        guest.sends(frame)
        guest.now += 1.5
        assert not guest.due()
    guest.sends(f.Jobs({}))
    assert guest.due()
    assert not guest.due()
    guest.sends(f.PartTaken())
    assert guest.due()


@pytest.mark.parametrize(("rate", "latency"), [(2.5e6, 0.04), (1.2e7, 0.005), (1.2e8, 0.001)])
def test_a_part_occupies_a_link_only_briefly_and_a_newer_checkpoint_waits_for_the_last(rate, latency):
    guest, sent = Guest(), 0
    while sent < SIZE:
        ((frame, size),) = guest.due(NEXT if sent else NAME)
        assert (frame.name, frame.offset) == (NAME, sent)
        assert size <= min(PART, 2 * QUEUE * rate)
        sent, guest.now = sent + size, guest.now + latency + size / rate
        guest.sends(f.PartTaken())
    assert guest.now - 100 < 4 * SIZE / rate
    assert bool(guest.due(NEXT)) == (guest.now >= 200)


def test_a_guest_may_decline_the_rest_and_sends_no_receipt_without_a_part():
    guest = Guest()
    guest.due()
    guest.sends(f.PartTaken(False))
    assert not guest.due()
    with pytest.raises(Corrupt, match="without a part"):
        guest.sends(f.PartTaken())
