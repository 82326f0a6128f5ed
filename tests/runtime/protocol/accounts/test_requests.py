"""Each request has a class of its own, reaches the host as it was sent, and gets the answer of its class."""

import pickle
from typing import Any, get_args
from unittest.mock import Mock

import pytest

from offbeat.errors import LinkLost
from offbeat.runtime.protocol.accounts import requests as r
from offbeat.runtime.protocol.accounts.dispatcher import Dispatcher
from offbeat.runtime.protocol.accounts.leases import Leases
from offbeat.runtime.protocol.accounts.minibatches import Done, Opening, PassKey
from offbeat.runtime.protocol.accounts.requests import SharedLRs
from offbeat.runtime.protocol.accounts.samples import Column
from offbeat.runtime.protocol.accounts.sums import Part
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.worker.host_link import checked_answer

pytestmark = pytest.mark.quick

PASS = Opening(0, 0, 4, "sequence a")
REQUESTS = (
    r.CheckIn(), r.LeaseRequest(PASS, 2), r.AskPlace(PASS), r.EndPass(PASS, 3), r.SkipFirst(PASS, 1), r.KeepLast(PASS),
    r.CompareData(PASS, [Column(0, 0.0, [1.0])]), r.AskEpoch(2), r.StopRun(), r.AskDone(0), r.ContinueFrom(Done(0, 1, 4, [])),
    r.AskOrigin(0, 1, "states"),
    r.ReadNote("best"), r.WriteNote("best", "a"), r.ShareLRs(SharedLRs(1, 0, 1, 0, (0.1,), (1.0,))),
    r.AddPart(Part(PassKey(0, 0), "1", 1.0, 4.0, (1,))), r.AskTally(), r.AskStandby(), r.Tell("it is late"),
    r.DeclareSharing(8), r.Announce("it shares"), r.Lead(3), r.StayNear(20), r.AskJob(PASS, 8), r.AskWeightDelta(), r.AskCheckpoint(),
    r.AskMainPass(0, 1), r.PassBarrier(PassKey(0, 0), 1), r.RefuseRun("its sum is wrong"), r.AskStatistics(),
)  # fmt: skip
each_request = pytest.mark.parametrize("asked", REQUESTS, ids=lambda asked: type(asked).__name__)


def over_the_wire(frame: Any) -> Any:
    return f.decode(f.encode(frame))


def joined() -> Dispatcher:
    run = Dispatcher(Leases())
    run.join(0)
    return run


def test_the_frames_take_all_requests_and_answers() -> None:
    kinds = {kind for kind in vars(r).values() if isinstance(kind, type) and issubclass(kind, r.HostRequest)}
    assert {type(asked) for asked in REQUESTS} == set(get_args(r.AnyRequest)) == kinds - {r.HostRequest, r.PassRequest}
    assert {asked.answer_kind for asked in REQUESTS} == set(get_args(r.AnyResponse))


@each_request
def test_a_request_gets_the_answer_of_its_class(asked: r.HostRequest[Any]) -> None:
    answer = joined().answer(0, over_the_wire(f.AskHost.of(asked)).request)
    arrived = over_the_wire(f.HostAnswer.of(answer)).answer
    assert type(arrived) is asked.answer_kind
    assert bool(arrived.bulletin.refused) == isinstance(asked, r.RefuseRun)
    assert pickle.loads(pickle.dumps(arrived)) == arrived, "the ranks of a worker share it so"


@each_request
def test_any_request_returns_leases(asked: r.HostRequest[Any]) -> None:
    run = joined()
    held = run.answer(0, r.LeaseRequest(PASS, 3)).leases
    run.answer(0, over_the_wire(f.AskHost.of(asked.carrying(r.Handback(held)))).request)
    assert held[-1] not in run.leases.held_by(0)


@each_request
def test_a_refusal_is_an_answer_of_the_same_class(asked: r.HostRequest[Any]) -> None:
    run = joined()
    run.leases.take_back = Mock(side_effect=ValueError("it must be at least 0"))
    answer = run.answer(0, asked)
    assert type(answer) is asked.answer_kind
    assert "must be at least 0" in answer.bulletin.refused


def test_a_refusal_arrives_without_control_characters() -> None:
    answer = r.Noted()
    answer.bulletin.refused = "\x1b[2J"
    assert over_the_wire(f.HostAnswer(answer)).answer.bulletin.refused == "\\x1b[2J"


def test_an_answer_of_another_class_ends_the_connection() -> None:
    with pytest.raises(LinkLost, match="the host has answered AskEpoch with Grant"):
        checked_answer(r.AskEpoch(), r.Grant(), "the host")
