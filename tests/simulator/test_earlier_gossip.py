"""What earlier releases have stored of pull gossip still fits, although its rule was corrected since."""

from pathlib import Path

import pytest
import torch

import offbeat as ob
from offbeat.names import read

pytestmark = pytest.mark.quick

PATH = Path(__file__).with_name("earlier_pull_gossip.jsonl")
"""Three workers of release 0.7.0 ran over TCP."""


@pytest.mark.parametrize("release", ["0.7.0", "0.8.0"])
def test_a_real_run_of_an_earlier_release_replays_to_its_model(release):
    trace = ob.Trace.read(PATH)
    trace.header["versions"]["offbeat"] = release
    recorded = pytest.approx([0.9444626639074288, 1.2766173102310268], rel=1e-9)
    x = ob.rerun(trace).x
    assert [float(x[0]), float(x.norm())] == recorded
    trace.header["versions"]["offbeat"] = ob.__version__
    x = ob.rerun(trace).x
    assert [float(x[0]), float(x.norm())] != recorded


def test_the_method_has_the_text_under_which_workers_have_stored_their_optimizers():
    text = ob.Trace.read(PATH).header["method"]
    assert repr(read(text)) == text
    assert read(repr(ob.PullGossip(overlaps=False))) == ob.PullGossip(overlaps=False) != ob.PullGossip()


def test_push_gossip_keeps_its_text_and_its_weights_unless_they_are_to_be_equal():
    earlier, equal = ob.PushGossip(), ob.PushGossip(equal_weights=True)
    assert repr(earlier) == f"PushGossip(rule={earlier.rule!r}, topology=RandomPeer(), period=1)"
    assert read(repr(equal)) == equal != earlier
    w, arrived = earlier.init(torch.tensor([0.0])), [torch.tensor([4.0]), torch.tensor([8.0])]
    assert [float(method.receive_all(w, arrived).x) for method in (earlier, equal)] == [5, 4]
    with pytest.raises(ValueError, match="equal_weights = 'yes'"):
        ob.PushGossip(equal_weights="yes")
