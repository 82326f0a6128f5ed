"""Vectors in blocks: handlers give the bits of ordinary tensors, in the memory of the state that they replace."""

import mmap
import os
import sys
import weakref

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.core.fragments import Fragments
from offbeat.core.server import NotFinite, ParameterServer
from offbeat.core.tree import finite, leaves
from offbeat.kernels import pages
from offbeat.kernels.home import Home
from offbeat.kernels.vector import Vector, dense, evaluate, evaluating, in_one_pass
from offbeat.kernels.visits import transaction
from offbeat.model.parameters import BlockParameters
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire import framing
from offbeat.runtime.protocol.wire.form import Form
from offbeat.storage import snapshot

D = 300
SERVER = [cls for cls in ob.methods.all_methods() if issubclass(cls, ob.ServerMethod)]


def random(seed, size=D):
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def served(method, kind):
    """All tensors of a server's states, after three workers have visited it in turn and one has left."""
    server = ParameterServer.start(method, kind(random(0)), transaction, {"a": (10, 7), "b": (230,)})
    method = server.method
    states = {i: method.init(server.join(i)) for i in range(3)}
    for k in range(12):
        i = k % 3
        if i in server.waiting:
            continue
        states[i] = method.local(states[i], kind(0.1 * random(k + 1)))
        for j, reply in (server.elapse(float(k)) | server.visit(i, method.push(states[i]))).items():
            states[j] = method.pull(states[j], reply)
        evaluate((server.state, server.own, states))
    server.leave(0)
    return [dense(t) for t in leaves((server.state, server.own, states))]


WITH_SUMS = [ob.DanaZero(correction=ob.methods.GlobalGapPenalty()), ob.HeLoCo()]


@pytest.mark.parametrize("cls", [cls for cls in SERVER if cls() not in WITH_SUMS], ids=lambda cls: cls.name)
def test_visits_in_blocks_give_the_bits_of_ordinary_tensors(cls, small_blocks, without_compiler):
    for ours, plain in zip(served(cls(), Vector.of), served(cls(), lambda t: t), strict=True):
        assert torch.equal(ours, plain)


@pytest.mark.parametrize("cls", SERVER, ids=lambda cls: cls.name)
def test_compiled_visits_differ_only_by_rounding(cls, small_blocks):
    """Encoded bytes are left out: they hold rounded numbers too."""
    for ours, plain in zip(served(cls(), Vector.of), served(cls(), lambda t: t), strict=True):
        if plain.is_floating_point():
            torch.testing.assert_close(ours.to(plain.dtype), plain)


@pytest.mark.parametrize("method", WITH_SUMS, ids=lambda method: method.name)
def test_sums_in_blocks_differ_only_by_rounding(method, small_blocks):
    torch.testing.assert_close(served(method, Vector.of), served(method, lambda t: t))


def changed_in_place(x):
    y = x * 2
    early = y[10:200]
    y.add_(1)
    y[5:70] = 3.0
    y[100:180].mul_(x[:80])
    return torch.cat([y, early])


def test_one_pass_returns_ordinary_tensors_and_copies_none_that_it_passes_on(small_blocks):
    def handler(x, kept, count):
        twice = 2 * x
        return twice, (twice, kept), (x + kept)[7:150], changed_in_place(x), count + 1

    arguments = random(0), random(1), torch.tensor(3)
    ours = in_one_pass(handler, *arguments)
    torch.testing.assert_close(ours, handler(*arguments), rtol=0, atol=0)
    assert {type(t) for t in leaves(ours)} == {torch.Tensor}
    assert ours[1][0] is ours[0]
    assert ours[1][1] is arguments[1]


def test_one_pass_returns_an_argument_as_the_handler_has_changed_it(small_blocks):
    assert torch.equal(in_one_pass(lambda x: x.add_(1), x := random(0)), random(0) + 1)
    assert torch.equal(x, random(0))


def test_the_memory_of_a_whole_vector_is_recycled_once_it_is_dropped():
    size = pages.SLAB // 4 + 5
    first, second = (pages.recycled(size, torch.float32).fill_(value) for value in (1.0, 2.0))
    address, view = first.data_ptr(), first[-5:]
    del first
    third = pages.recycled(size, torch.float32).zero_()
    assert (float(view.sum()), float(second.min())) == (5.0, 2.0)
    del view
    assert pages.recycled(size, torch.float32).data_ptr() == address != third.data_ptr()


def with_a_tensor_that_changes_later(x):
    t = torch.ones(D)
    y = x + t
    t.zero_()
    return y


@pytest.mark.parametrize(
    "handler",
    [
        changed_in_place,
        with_a_tensor_that_changes_later,
        lambda x: x.view(-1, 10).amax(1).repeat_interleave(10) * x,
        lambda x: torch.where(x > x.median(), x, 0.0)[::3],
        lambda x: torch.cat(torch.split(x, [1, 128, 171])[::-1]).double() / x[-1],
        lambda x: (1 - torch.zeros_like(x)) * x.abs().max() + x.half(),
    ],
)
def test_a_handler_cannot_tell_a_vector_from_a_tensor(handler, small_blocks):
    x = Vector.of(random(0))
    result = handler(x)
    evaluate(result)
    assert torch.equal(dense(result), handler(random(0)))
    assert torch.equal(x, random(0))


def test_a_new_state_frees_the_old_one_batch_by_batch(small_blocks, monkeypatch):
    monkeypatch.setattr("offbeat.kernels.batch.ROWS", 2)
    monkeypatch.setattr("offbeat.kernels.cores.available", lambda: 1)
    x = Vector.stored([part.clone() for part in random(0).split(64)], torch.float32)
    old = [weakref.ref(block) for block in x.blocks]
    x = x * 2 + 1
    assert [sum(ref() is None for ref in old) for _ in evaluating(x)] == [2, 2, 4, 4, 5]


def test_a_refused_visit_changes_nothing_even_if_only_its_last_block_overflows(small_blocks):
    server, g = ParameterServer.start(ob.DanaGA(), Vector.of(random(0)), transaction), random(1)
    server.join(0)
    server.visit(0, Vector.of(random(2)))
    before, g[-1] = [dense(t).clone() for t in leaves((server.state, server.own))], 3e38
    with pytest.raises(NotFinite, match="the message is not finite"):
        server.visit(0, Vector.of(g * 2))
    assert all(map(torch.equal, leaves((server.state, server.own)), before))
    greedy = ParameterServer.start(ob.ASGD(lr=10.0), Vector.of(random(0)), transaction)
    greedy.join(0)
    with pytest.raises(NotFinite, match="the model would no longer be finite"):
        greedy.visit(0, Vector.of(g))
    assert torch.equal(greedy.x(), random(0))


def test_a_visit_with_a_fragment_reads_no_other_fragment():
    server = ParameterServer.start(ob.DecoupledDiLoCo(period=3, fragments=3), random(0))
    w = server.method.init(server.join(0))
    server.state.parts[2].x.fill_(torch.nan)
    server.visit(0, server.method.push(server.method.local(w, random(1))))
    assert server.version == 1


def test_a_pasted_fragment_leaves_the_other_blocks_as_they_are(small_blocks):
    x, fragments = Vector.of(random(0)), Fragments.of([[("a", 0, 70), ("c", 100, 200)], [("b", 70, 30)]])
    pasted = fragments.paste(x, 1, torch.ones(30))
    assert [a is b for a, b in zip(x.blocks, pasted.blocks, strict=True)] == [True, False, True, True, True]
    assert torch.equal(pasted, fragments.paste(random(0), 1, torch.ones(30)))


def test_a_long_chain_of_operations_does_not_overflow_the_stack(small_blocks):
    x = Vector.of(torch.zeros(D))
    for _ in range(2000):
        x = x + 1
    assert x.tolist() == [2000.0] * D


def test_the_memory_of_a_block_serves_the_next_one_when_its_last_view_is_gone():
    block = pages.empty(1 << 18, torch.float32).fill_(7)
    address, part = block.data_ptr(), block[:8]
    del block
    assert pages.empty(1 << 18, torch.float32).fill_(0).data_ptr() != address
    pages.trim()
    assert part.tolist() == [7.0] * 8
    del part
    assert pages.empty(1 << 18, torch.float32).data_ptr() == address


@pytest.mark.skipif(sys.platform == "win32", reason="nothing is trimmed")
def test_the_pool_does_not_grow_if_another_thread_takes_memory_while_it_is_trimmed(monkeypatch):
    class Interrupted:
        def madvise(self, *args):
            taken[:] = taken or [pages.empty(1 << 18, torch.uint8)]

    taken, places = [], [(Interrupted(), 0), (mmap.mmap(-1, 1 << 18), 0)]
    monkeypatch.setattr(pages, "_free", {1 << 18: places})
    before = pages._places.copy()
    pages.trim()
    assert taken
    assert pages._places == before


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, the workers of a DataLoader are not forked")
@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
def test_a_forked_child_keeps_no_block_but_all_that_a_script_has_got():
    """With the blocks, it would hold a second copy of the state as soon as its parent has rewritten them."""
    model = nn.Linear(1100, 1000)
    with ob.Replica(model, ob.DiLoCo(period=1)) as replica:
        model(torch.ones(1100)).sum().backward()
        replica.step()
        tensors = [pages.empty(1 << 18, torch.float32).fill_(7), model.weight.data, replica.model_state()["weight"]]
        if not (child := os.fork()):
            os._exit(sum(bool(t.view(-1)[0]) << k for k, t in enumerate(tensors)))
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0b110
    assert tensors[0][0] == 7


# ---------------------------------------------------------------- a script's tensors


def odd_tensors():
    image = random(1, 120).view(2, 3, 4, 5).contiguous(memory_format=torch.channels_last)
    return [random(0, 77).bfloat16(), image, torch.zeros(0), torch.tensor(2.0), random(2, 102).view(6, 17).t()]


def home_of(tensors):
    return Home(tensors.__getitem__, [t.numel() for t in tensors], torch.float32)


def flat(tensors):
    return torch.cat([t.reshape(-1).float() for t in tensors])


def test_a_home_has_tensors_of_any_dtype_and_strides(small_blocks):
    home = home_of(tensors := odd_tensors())
    assert torch.equal(home.lend(), flat(tensors))
    home.write(Vector.of(x := random(3).bfloat16().float()))
    assert torch.equal(flat(tensors), x)
    assert [(t.dtype, t.stride()) for t in tensors] == [(t.dtype, t.stride()) for t in odd_tensors()]


@pytest.mark.parametrize("move", [False, True])
def test_what_was_lent_keeps_its_value_when_the_home_is_written(move, small_blocks):
    home = home_of(tensors := [random(0)])
    whole, derived, turned = home.lend(), home.lend()[100:] * 2, torch.cat(home.lend().split(150)[::-1])
    home.write(turned, move=move)
    assert torch.equal(tensors[0], random(0).roll(150))
    tensors[0].zero_()
    assert torch.equal(whole, random(0))
    assert torch.equal(derived, random(0)[100:] * 2)
    assert torch.equal(turned, torch.zeros(D) if move else random(0).roll(150))


def test_what_was_made_of_the_resident_vector_keeps_its_value_when_a_block_is_replaced(small_blocks):
    home = home_of([random(0)])
    home.write(resident := home.lend(), move=True)
    derived = resident * 2
    home.replace(1, torch.zeros(64))
    assert torch.equal(derived, random(0) * 2)
    assert torch.equal(resident, random(0).index_fill(0, torch.arange(64, 128), 0))


@pytest.mark.parametrize(
    "edit",
    [
        lambda w: w.neg_(),
        lambda w: w.copy_(w.flip(0)),
        lambda w: w.copy_(w.t().clone()),
        lambda w: w[-1, -1].add_(1e-3),
        lambda w: w[3, 4].mul_(1 + 2**-22),
    ],
)
def test_an_edit_is_found_without_a_copy_of_the_model(edit):
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(128, 128))
    parameters = BlockParameters(model)
    parameters.write(parameters.read())
    assert parameters.touched() == []
    edit(model[1].weight.data)
    assert parameters.touched() == ["1.weight"]


# ---------------------------------------------------------------- beyond 2**31 elements and 4 GiB

HUGE = (1 << 31) + (1 << 19) + 5


def untouched(size):
    if sys.platform != "linux":
        pytest.skip("only Linux maps that much memory without reserving it")
    no_reserve = 0x4000
    return torch.frombuffer(
        mmap.mmap(-1, 4 * size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | no_reserve), dtype=torch.float32
    )


def test_offsets_above_two_to_the_31_reach_their_elements():
    tensors = [untouched(HUGE - 3), torch.zeros(3)]
    home = home_of(tensors)
    fragments = Fragments.of([[("a", 0, HUGE - 7)], [("b", HUGE - 7, 7)]])
    home.write(fragments.paste(home.lend(), 1, torch.arange(1.0, 8.0)), move=True)
    assert [*tensors[0][-5:].tolist(), *tensors[1].tolist()] == list(range(8))
    assert fragments.cut(home.lend(), 1).tolist() == list(range(1, 8))


def test_a_payload_above_4_gib_is_announced_and_counted_rightly():
    form, x = Form(torch.empty(HUGE, device="meta")), Vector.full(HUGE, 0.0, torch.float32)
    decoder = framing.Decoder(lambda frame, length: lengths.append(length))
    lengths, arrived = [], []
    heads = [framing.encode(f.Model(), framing.PayloadPlace.CHUNKS, form.pack(x).numel())]
    heads += [framing.encode_chunk(4 * block.size)[0] for block in x.blocks]
    for head in heads:
        decoder.free_space()[: len(head)] = head
        arrived += decoder.received(len(head))
    assert lengths == [4 * HUGE]
    assert form.unpack(arrived[0].payload, None, own=x).blocks == x.blocks


def test_a_vector_above_two_to_the_31_elements_is_checked_in_parts(monkeypatch):
    lengths = []
    monkeypatch.setattr(torch, "dot", lambda a, b: lengths.append(len(a)) or 0.0)
    assert finite(torch.empty(HUGE, device="meta"))
    assert (sum(lengths), max(lengths) < 1 << 31) == (HUGE, True)


# ---------------------------------------------------------------- snapshots


def test_a_snapshot_gives_up_each_block_as_it_is_written(tmp_path, small_blocks):
    x = Vector.of(random(0)) * 2
    kept, left = [weakref.ref(block) for block in x.blocks], []
    content = {"state": [x, torch.tensor(3.0)], "name": "a"}
    path = snapshot.write(tmp_path, 1, content, written=lambda: left.extend(ref() for ref in kept))
    assert left == [None] * 5
    read = snapshot.read(path)
    assert isinstance(read["state"][0], Vector)
    assert torch.equal(read["state"][0], random(0) * 2)
    assert (read["state"][1].item(), read["name"]) == (3.0, "a")
