"""Large payloads on real connections: chunks, the limit on staging, signs of life, and what a worker has already."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

import offbeat as ob
from offbeat._base.formats import Corrupt
from offbeat.kernels.vector import Vector
from offbeat.runtime.net import connection, outbox
from offbeat.runtime.net.staging import Staging
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.hosting.admission import Needs
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire import progress
from offbeat.runtime.protocol.wire.events import PartReceived
from offbeat.runtime.protocol.wire.form import Form
from offbeat.runtime.protocol.wire.framing import PayloadPlace, encode, encode_chunk
from offbeat.tensors.parcel import Parcel, block_digests
from tests.support.endpoints import connected_pair, each_transport, serve_until
from tests.support.runs import connect_worker, wait_until

pytestmark = [pytest.mark.portable, pytest.mark.usefixtures("small_blocks")]
X = torch.randn(301, generator=torch.Generator().manual_seed(0))
FORM = Form.of(X)


@each_transport
def test_a_message_in_chunks_arrives_between_its_neighbours(local, make_endpoint):
    a, b = connected_pair(make_endpoint, local)
    message = Vector.of(X) * 2, torch.tensor(3.0, dtype=torch.float64), X[1:].double(), torch.arange(5)
    form = Form.of(message)
    for frame, payload in (f.Heartbeat(), None), (f.Model(), form.pack(message)), (f.MayLeave(), None):
        a.links[0].send(frame, payload)
    serve_until(a, b, condition=lambda: len(b.frames) == 3)
    assert [frame for frame, _ in b.frames] == [f.Heartbeat(), f.Model(), f.MayLeave()]
    assert all(map(torch.equal, form.unpack(b.frames[1][1], None), message))


def test_only_blocks_that_the_receiver_lacks_are_sent(make_endpoint):
    a, b = connected_pair(make_endpoint, False)
    own = X.clone()
    own[70] = 0.0
    a.links[0].send(f.Model(), FORM.pack(X, block_digests(own)))
    serve_until(a, b, condition=lambda: b.frames)
    assert a.links[0].sent_bytes == 4 * 64
    assert torch.equal(FORM.unpack(b.frames[0][1], own=own), X)


def chunk(size):
    return b"".join(encode_chunk(torch.zeros(size, dtype=torch.uint8)))


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (chunk(8), "a chunk of 8 bytes where 0 are due"),
        (encode(f.Model(), PayloadPlace.CHUNKS, 100) + chunk(104), "a chunk of 104 bytes where 100 are due"),
        (
            encode(f.Model(), PayloadPlace.CHUNKS, 100) + encode(f.Heartbeat()),
            "a frame where 100 bytes of chunks are due",
        ),
        (encode(f.Model(), PayloadPlace.CHUNKS, 100) + chunk(8)[:-1] + b"!", "do not match their checksum"),
        (encode(f.Heartbeat(), PayloadPlace.CHUNKS, 100), "Heartbeat with a payload in chunks"),
    ],
    ids=["unannounced", "too long", "interrupted", "damaged", "of another frame"],
)
def test_a_wrong_chunk_ends_the_connection(data, reason, make_endpoint):
    a, b = connected_pair(make_endpoint, False)
    a.links[0].sock.send(data)
    serve_until(b, condition=lambda: b.closed)
    assert reason in b.closed[0].reason
    assert not b.frames


@pytest.mark.parametrize("chunks", [[torch.zeros(1204, dtype=torch.uint8)], [256, 256, 256, 256, 180], []])
def test_chunks_that_do_not_fit_the_form_are_refused(chunks):
    with pytest.raises(Corrupt, match="chunk"):
        FORM.unpack(Parcel(chunks, FORM.bytes))


def test_staging_admits_in_turn_what_fits():
    staging = Staging()
    staging.limit = 100
    assert staging.admit("huge", 500), "one payload always fits"
    assert not staging.admit("a", 60)
    staging.forget("huge")
    assert not staging.admit("b", 10), "it has asked later"
    assert [staging.admit("a", 60), staging.admit("b", 10), staging.admit("c", 60)] == [True, True, False]
    assert staging.hand_over("a")
    staging.sending["a"] = 60
    assert not staging.admit("c", 60), "the reply has taken the message's memory"


def test_slow_connections_take_spare_memory_and_leave_the_limit_to_the_others(monkeypatch):
    staging = Staging()
    staging.limit, staging.spare = 100, 120
    assert staging.admit("slow", 50)
    staging.send("slower", 50)
    monkeypatch.setattr("offbeat.runtime.net.staging.SLOW", 1e9)
    assert not staging.admit("a", 50), "they may end in a moment"
    monkeypatch.setattr("offbeat.runtime.net.staging.SLOW", 0.0)
    assert staging.admit("a", 50)
    monkeypatch.setattr("offbeat.runtime.net.staging.SLOW", 1e9)
    assert staging.hand_over("slow")
    assert [staging.admit(link, 50) for link in ("slow", "b", "c")] == [True, True, False], "it is known to be slow"
    monkeypatch.setattr("offbeat.runtime.net.staging.SLOW", 0.0)
    assert not staging.admit("c", 50), "the spare memory is used up"


@each_transport
@pytest.mark.parametrize("is_tight", [False, True], ids=["spare memory", "none"])
def test_two_stalled_uploads_hold_a_server_up_only_if_it_lacks_memory(local, is_tight, serve, monkeypatch):
    """Processes of its own machine need that memory themselves."""
    monkeypatch.setattr("offbeat.host.host.MIN_STAGING", 0)
    monkeypatch.setattr("offbeat.runtime.net.staging.SLOW", 0.0)
    problem = ob.tasks.Quadratic(d=300)
    memory = (Needs.of(ob.ASGD(), problem.d, torch.float64, 0).total(3) + 100) / 1e9 if is_tight else None
    run = serve(RunConfig(ob.ASGD(), workers=3, memory=memory, transport="auto" if local else "tcp"))
    workers = [connect_worker(run.rendezvous(k), problem) for k in range(3)]
    links, staging = [run.state.sessions[k].link for k in range(3)], run.server.network.staging
    with run.server.lock:
        assert [staging.admit(link, problem.x0().nbytes) for link in links] == [True, True, not (local or is_tight)]
        for link in links:
            staging.forget(link)
    for worker in workers:
        worker.leave(True)


@pytest.mark.parametrize("why", ["no room", "a snapshot"])
def test_both_ends_of_a_payload_that_waits_get_signs_of_life(why, make_endpoint):
    a, b = connected_pair(make_endpoint, False)
    staging = b.network.staging
    if why == "no room":
        staging.limit, staging.receiving["other"] = 0, 1
    else:
        staging.exit.close(1e9)
    a.links[0].send(f.Model(), FORM.pack(X))
    a.links[0].send(f.MayLeave())
    serve_until(a, b, condition=lambda: all(sum(isinstance(e, PartReceived) for e in x.events) > 1 for x in (a, b)))
    assert not b.frames
    staging.forget("other")
    staging.exit.open()
    serve_until(a, b, condition=lambda: len(b.frames) == 2)
    assert torch.equal(FORM.unpack(b.frames[0][1]), X)


def test_a_process_shows_life_while_it_computes_under_its_lock(make_endpoint, monkeypatch):
    monkeypatch.setattr(connection, "SIGN_INTERVAL", 0.0)
    monkeypatch.setattr(outbox, "SIGN_INTERVAL", 0.0)
    a, b = connected_pair(make_endpoint, False)
    b.events.clear()
    with a.network.locked(), a.network.computing:
        serve_until(b, condition=lambda: b.events)
    assert isinstance(b.events[0], PartReceived)


def test_a_long_transfer_shows_its_progress(make_endpoint, monkeypatch):
    monkeypatch.setattr(progress, "INTERVAL", 0.0)
    a, b = connected_pair(make_endpoint, False)
    a.network.show_progress = (lines := []).append
    a.links[0].send(f.Model(), FORM.pack(X))
    serve_until(a, b, condition=lambda: b.frames)
    assert lines[-1].startswith("sending the model to ")
    assert lines[-1].endswith(" left")


def test_a_small_payload_is_not_shown_as_the_progress_of_an_earlier_transfer(make_endpoint, monkeypatch):
    monkeypatch.setattr(progress, "INTERVAL", 0.0)
    monkeypatch.setattr(connection, "SIGN_INTERVAL", 0.0)
    monkeypatch.setattr(outbox, "SIGN_INTERVAL", 0.0)
    a, b = connected_pair(make_endpoint, False)
    a.links[0].send(f.Model(), FORM.pack(X))
    serve_until(a, b, condition=lambda: b.frames)
    b.events.clear()
    b.network.show_progress = (lines := []).append
    with a.network.locked():
        a.links[0].sock.send(encode(f.Model(), PayloadPlace.INLINE, 8, 0) + bytes(7))
    serve_until(a, b, condition=lambda: b.events)
    assert lines == []


# ---------------------------------------------------------------- replicas


def net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(12, 12), nn.LayerNorm(12), nn.Linear(12, 3))


def train(model, replica, steps):
    for k in steps:
        model(torch.full((2, 12), k / 7).cumsum(1).to(model[0].weight.dtype)).square().mean().backward()
        replica.step()


def test_a_reply_that_breaks_off_inside_the_parameters_is_replaced_by_a_whole_one(serve):
    run, model = serve(RunConfig(ob.DanaZero(0.05))), net()
    twin = copy.deepcopy(model)
    with ob.Replica(model, rendezvous=run.rendezvous(0)) as replica:
        home, replaced = replica.flat.home, []

        def breaking(index, values):
            replaced.append(index)
            if len(replaced) == 2:
                raise Corrupt("the connection breaks here")
            type(home).replace(home, index, values)

        home.replace = breaking
        train(model, replica, [1])
        assert (replaced, replica.worker.joins) == ([0, 1], 2)
        assert torch.equal(parameters_to_vector(model.parameters()), run.server.x())
        assert not torch.equal(model[2].bias, twin[2].bias)


@pytest.mark.parametrize("large", [8, 1000], ids=["in blocks", "whole"])
@pytest.mark.parametrize("transport", ["auto", "tcp"])
def test_the_runs_model_can_be_read_between_any_two_steps(large, transport, serve, monkeypatch):
    monkeypatch.setattr("offbeat.kernels.blocks.LARGE", large)
    run, model, alone = serve(RunConfig(ob.DanaZero(0.05), transport=transport)), net(), net()
    with ob.Replica(model, rendezvous=run.rendezvous(0)) as replica, ob.Replica(alone, ob.DanaZero(0.05)) as reference:
        for k in range(1, 5):
            train(model, replica, [k])
            train(alone, reference, [k])
            torch.testing.assert_close(replica.model_state(), reference.model_state(), rtol=0, atol=0)


def test_each_tensor_keeps_its_dtype(serve):
    run, model = serve(RunConfig(ob.DiLoCo(period=2))), net().bfloat16()
    model[1].float()
    before = copy.deepcopy(model.state_dict())
    with ob.Replica(model, optimizer=torch.optim.AdamW(model.parameters(), 0.1), rendezvous=run.rendezvous(0)) as r:
        train(model, r, range(1, 5))
    run.join()
    saved = torch.load(run.folder / "model.pt")
    assert [t.dtype for t in saved.values()] == [t.dtype for t in before.values()]
    assert not any(map(torch.equal, saved.values(), before.values()))
    torch.testing.assert_close(saved, model.state_dict(), rtol=0, atol=0)


def test_small_steps_add_up_for_a_weight_in_bfloat16_whose_messages_are_in_bfloat16(serve):
    run = serve(RunConfig(ob.DanaZero(1e-4)))
    model = nn.ParameterList([torch.ones(200, dtype=torch.bfloat16)])
    with ob.Replica(model, rendezvous=run.rendezvous(0)) as replica:
        link = replica.worker.exchange.servers[0].host.link
        before = link.sent_bytes
        for _ in range(100):
            model[0].sum().backward()
            replica.step()
        assert link.sent_bytes - before == 100 * model[0].nbytes
        assert run.server.x().tolist() == pytest.approx([0.909] * 200, abs=1e-3)


def test_a_coordinator_asks_for_a_model_only_when_it_needs_it(serve):
    run, model = serve(RunConfig(ob.LocalSGD(period=1), every=1e9)), net()
    with ob.Replica(model, rendezvous=run.rendezvous(0)) as replica:
        link, first = replica.worker.protocol.link, parameters_to_vector(model.parameters()).detach()
        before = link.sent_bytes
        train(model, replica, range(1, 6))
        assert link.sent_bytes == before
        assert not run.server.persistence.refresh_model(run.server.network.now())
        wait_until(lambda: train(model, replica, [6]) or not run.state.mode.model.is_collecting, "the model")
        common = sum(t.nbytes for t in run.state.mode.model.common.tensors.values())
        assert link.sent_bytes - before == first.nbytes + common
        assert not torch.equal(run.server.x(), first)
