"""Compressed messages: their errors, their sizes, and error feedback."""

import math
from itertools import pairwise

import pytest
import torch

import offbeat as ob
from offbeat.core.server import ParameterServer
from offbeat.methods import ASGD, AsyncLocalSGD, Compressed, DecoupledDiLoCo, Largest, Levels, Rounded
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.hosting.admission import Needs
from offbeat.simulator.replay import replay
from tests.support.bowl import same
from tests.support.cases import matrix_except
from tests.support.runs import connect_worker
from tests.support.virtual_runs import Clock, train_task

BOWL = ob.tasks.Quadratic(d=200, noise=0.1)
X = (10 ** (4 * torch.rand(1001, generator=torch.Generator().manual_seed(1)) - 2)).neg_()
X[::3] *= -1


@pytest.mark.parametrize(("bits", "error"), [(4, 1 / 13), (8, 1 / 250)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_the_errors_of_levels_are_within_the_documented_bounds(bits: int, error: float, dtype: torch.dtype) -> None:
    codec, x = Levels(bits, block=64), X.to(dtype)
    data = codec.encode(x)
    assert data.dtype == torch.uint8
    assert len(data) == codec.size(len(x)) == math.ceil(1001 * bits / 8) + 2 * 16
    errors = (codec.decode(data, len(x), dtype) - x).abs()
    for part, whole in zip(errors.split(64), x.split(64), strict=True):
        assert float(part.max()) <= error * float(whole.abs().max())
    assert not codec.decode(codec.encode(0 * x), len(x), dtype).any()


@pytest.mark.parametrize("codec", [Levels(4), Levels(8), Largest(0.01)], ids=repr)
@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_a_vector_that_is_not_finite_is_not_finite_after_decoding(codec: Levels | Largest, bad: float) -> None:
    x = X.clone()
    x[5] = bad
    assert not codec.decode(codec.encode(x), len(x), x.dtype).isfinite().all()


def test_the_largest_numbers_are_sent_unchanged() -> None:
    decoded = Largest(0.1).decode(Largest(0.1).encode(X), len(X), X.dtype)
    kept = decoded != 0
    assert int(kept.sum()) == 101
    assert torch.equal(decoded[kept], X[kept])
    assert float(X[kept].abs().min()) >= float(X[~kept].abs().max())


def test_what_a_message_leaves_out_is_added_to_the_next_one() -> None:
    """After equal gradients the server has moved by their sum, except for the rest that the next message will add."""
    method = Compressed(ASGD(1.0), code=Largest(0.1))
    x = torch.zeros(20, dtype=torch.float64)
    s, own, reply = method.admit(method.init_server(x))
    w, g = method.init(reply), torch.linspace(0.1, 2, 20, dtype=torch.float64)
    for _ in range(300):
        w = method.local(w, g)
        s, own, reply = method.serve(s, own, method.push(w))
        w = method.pull(w, reply)
    assert same(method.master(s) - w.error, -300 * g)
    assert float(w.error.abs().max()) < 12 * float(g.max())


def test_what_a_fragment_leaves_out_is_added_to_the_same_fragment() -> None:
    """Also for a learner that does not begin with the first fragment."""
    method = Compressed(DecoupledDiLoCo(ob.SGD(1.0), period=3, fragments=3), code=Largest(0.5))
    s, own, reply = method.admit(method.init_server(torch.zeros(12, dtype=torch.float64)))
    w = method.init((reply[0], reply[1], reply[2] + 2))
    w = method.local(w, torch.arange(1.0, 13.0, dtype=torch.float64))
    s, own, reply = method.serve(s, own, method.push(w))
    assert method.pull(w, None).error.nonzero().flatten().tolist() == [8, 9]


@pytest.mark.parametrize(
    "method",
    matrix_except([ASGD(0.05), AsyncLocalSGD(), DecoupledDiLoCo(ob.SGD(0.05))], ASGD(0.05)),
    ids=lambda m: m.name,
)
def test_four_bits_take_an_eighth_of_the_bytes_and_reach_the_same_loss(method: ob.ServerMethod) -> None:
    uncompressed, compressed = (
        ob.simulate(m, BOWL, ob.Cluster(4), gradients=4000) for m in (method, Compressed(method))
    )
    assert compressed.figures["loss"] < 1.1 * uncompressed.figures["loss"]
    part = -(-BOWL.d // method.fragments)
    words = sum(uncompressed.trace.header["message"] - 8 * part for _ in range(1))  # bytes beside those of the vector
    assert compressed.trace.header["message"] == words + math.ceil(part / 2) + 2


@pytest.mark.parametrize(
    "codec", [Levels(4, block=4), Levels(8), Largest(0.01), Largest(1 / 8), Largest(1.0)], ids=repr
)
def test_engines_know_that_messages_are_compressed(codec: Levels | Largest) -> None:
    """They must neither handle them block by block nor divide them among servers, also if few bytes are saved."""
    for method in (Compressed(ASGD(0.05), code=codec), Rounded(Compressed(ASGD(0.05), code=codec))):
        assert not method.elementwise
        assert not method.divisible
    assert ASGD().elementwise
    assert ASGD().divisible


@pytest.mark.parametrize("codec", matrix_except([Levels(4), Levels(8), Largest(0.2)], Levels(4)), ids=repr)
def test_replies_can_be_rounded_in_either_order(codec: Levels | Largest) -> None:
    for method in (Rounded(Compressed(ASGD(0.05), code=codec)), Compressed(Rounded(ASGD(0.05)), code=codec)):
        run = ob.simulate(method, BOWL, ob.Cluster(2), gradients=1000)
        assert run.figures["loss"] < 0.1 * BOWL.evaluate(BOWL.x0())["loss"]


@pytest.mark.parametrize("method", [ob.methods.EASGD(), Compressed()], ids=lambda m: m.name)
def test_only_differences_can_be_compressed(method: ob.ServerMethod) -> None:
    with pytest.raises(ValueError, match=r"Compressed\.method = .*must send gradients or updates"):
        Compressed(method)


@pytest.mark.parametrize("method", [ASGD(0.05), DecoupledDiLoCo(ob.SGD(0.05))], ids=lambda m: m.name)
def test_a_real_worker_sends_as_few_bytes_and_its_run_can_be_replayed(clock: Clock, method: ob.ServerMethod) -> None:
    method = Compressed(method, code=Levels(4))
    run = clock.serve(RunConfig(method, None, 1, beat=0.05, timeout=20.0, transport="tcp"))
    worker = connect_worker(run.rendezvous(0), BOWL)
    for step in range(20):
        g, loss = BOWL.grad(worker.x, 0, step)
        worker.step(g, float(loss))
    with pytest.raises(ob.Diverged, match="not finite"):
        worker.step(torch.full_like(worker.x, math.nan), 0.0)
    worker.leave(done=True)
    clock.wait_until(run.server.over, "the end")
    run.stop()
    trace, part = run.trace(), -(-BOWL.d // method.fragments)
    assert float(trace.column("sent").max()) <= 8 * (math.ceil((part / 2 + 2) / 8) + 3)
    assert same(replay(trace, method, BOWL).x, run.x())


@pytest.mark.parametrize("bits", [4, 8])
def test_stochastic_rounding_has_no_bias(bits: int) -> None:
    """The mean of 400 errors has a standard deviation of at most 1/40 of a level; rounding to nearest keeps its error."""
    x = torch.randn(64, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    level = x.abs().max() / (2 ** (bits - 1) - 1)

    def errors(codec: Levels) -> torch.Tensor:
        return torch.stack([codec.decode(codec.encode(x, serial), 64, x.dtype) - x for serial in range(400)]) / level

    stochastic = errors(Levels(bits, block=64, stochastic=True))
    assert stochastic.abs().max() < 1.02
    assert stochastic.mean(0).abs().max() < 0.1
    assert errors(Levels(bits, block=64)).mean(0).abs().max() > 0.4
    assert torch.equal(stochastic, errors(Levels(bits, block=64, stochastic=True)))


# ---------------------------------------------------------------- replies

FAMILY = [
    AsyncLocalSGD(ob.SGD(0.05), period=4),
    ob.methods.StreamingDiLoCo(ob.SGD(0.05), period=6, fragments=3),
    DecoupledDiLoCo(ob.SGD(0.05), period=6, fragments=3),
]


@pytest.mark.parametrize("method", FAMILY, ids=lambda m: m.name)
def test_replies_of_4_bits_take_an_eighth_of_the_bytes_of_float32_and_cost_little(method: ob.ServerMethod) -> None:
    cluster = ob.Cluster(3, ob.Gamma(cv=0.3), (ob.Crash(0, 20.0), ob.Join(0, 30.0)))
    whole, lossless, short = (
        ob.simulate(Compressed(method, code=Largest(1.0), replies=codec), BOWL, cluster, gradients=600)
        for codec in (None, Largest(1.0), Levels(4))
    )
    torch.testing.assert_close(lossless.x, whole.x, rtol=0, atol=1e-5)  # it rounds differences to float32
    assert short.figures["loss"] < 1.1 * whole.figures["loss"]
    received = [sum(note.received for note in run.trace.traffic) for run in (short, whole)]
    assert received[0] < 0.15 * received[1]  # with the counters, and the model of the newcomer


def test_the_error_of_a_reply_is_a_part_of_the_next_one() -> None:
    """So a worker closes in on a model that stays as it is. The server knows the worker's bits."""
    method = Compressed(AsyncLocalSGD(ob.SGD(0.05), period=1), code=Largest(1.0), replies=Levels(4))
    server = ParameterServer.start(method, BOWL.x0())
    still, mover = (method.init(server.join(i)) for i in range(2))
    server.visit(1, method.push(method.local(mover, X[: BOWL.d].to(BOWL.x0().dtype))))
    errors = [float((method.params(still) - server.x()).abs().max())]
    for _ in range(4):
        reply = server.visit(0, method.push(still))[0]
        assert torch.equal(server.own[0].held, method.params(still))
        still = method.pull(still, reply)
        errors.append(float((method.params(still) - server.x()).abs().max()))
    assert all(0 < after <= before / 13 for before, after in pairwise(errors)), errors


def test_compressed_replies_cost_the_server_one_vector_for_each_worker() -> None:
    needs = Needs.of(Compressed(DecoupledDiLoCo(), replies=Levels(8)), 10**9, torch.float32, 0)
    assert (needs.shared, needs.per_worker) == (5 * needs.model, needs.model)


@pytest.mark.usefixtures("each_size")
@pytest.mark.parametrize("method", matrix_except(FAMILY, FAMILY[2]), ids=lambda m: m.name)
def test_real_replies_are_as_short_and_their_run_can_be_replayed(clock: Clock, method: ob.ServerMethod) -> None:
    method = Compressed(method, replies=Levels(8))
    run = clock.serve(RunConfig(method, 60, 2, beat=0.05, timeout=20.0))
    workers = [connect_worker(run.rendezvous(i), BOWL) for i in range(2)]
    clock.map(lambda worker: train_task(worker, BOWL), workers)
    clock.wait_until(run.server.over, "the end")
    run.stop()
    trace = run.trace()
    visits, received = (
        int(trace.column("sent").count_nonzero()),
        sum(n.received for n in trace.traffic if n.worker >= 0),
    )
    assert received <= 2 * (BOWL.x0().nbytes + 32) + visits * (-(-BOWL.d // method.fragments) + 40)
    assert same(replay(trace, method, BOWL).x, run.x())
