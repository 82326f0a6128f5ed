"""What earlier releases have stored of a method whose rule has changed since: it opens, but is not replayed."""

from pathlib import Path

import pytest
import torch

import offbeat as ob
from offbeat import cli
from offbeat.names import read

pytestmark = pytest.mark.quick

PATH = Path(__file__).with_name("earlier_pull_gossip.jsonl")
"""Three workers of release 0.7.0 ran over TCP."""


@pytest.mark.parametrize(("name", "release"), [("pull_gossip", "0.7.0"), ("automatic", "0.4.0")])
def test_a_trace_whose_rule_is_gone_has_its_page_and_a_replay_names_its_release(name, release, tmp_path):
    (tmp_path / "trace.jsonl").write_bytes(PATH.with_name(f"earlier_{name}.jsonl").read_bytes())
    with pytest.raises(ValueError, match=f"has another rule now; replay it with offbeat {release}$"):
        ob.rerun(ob.Trace.read(tmp_path / "trace.jsonl"))
    assert cli.main(["report", str(tmp_path)]) == 0
    assert "<img" in (tmp_path / "index.html").read_text("utf-8")


def test_pull_gossip_is_replayed_from_release_0_9_on():
    trace = ob.Trace.read(PATH)
    trace.header["versions"]["offbeat"] = "0.8.0"
    with pytest.raises(ValueError, match=r"replay it with offbeat 0\.8\.0"):
        ob.rerun(trace)
    for release in "0.9.0", "0.12.0":
        trace.header["versions"]["offbeat"] = release
        assert len(ob.rerun(trace).trace) == len(trace)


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
