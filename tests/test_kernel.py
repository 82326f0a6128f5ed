"""A method's handlers as kernels: all ways of running them agree, each compiles once, and memory is reused."""

from __future__ import annotations

import gc
import math
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import pytest
import torch
from conftest import matrix_except, matrix_pairs
from crew import connect_worker, wait_until
from small import PROBLEM, Serve, config, wait_for_end
from torch import Tensor

import offbeat as ob
from offbeat.core.descent import count
from offbeat.core.master import Correction, Stale
from offbeat.core.rates import Dial, with_rate
from offbeat.core.tree import leaves, rebuild
from offbeat.kernels import handlers as kernels
from offbeat.kernels import streaming_stores
from offbeat.kernels.handlers import Kernel, Visits, kernel, vector
from offbeat.methods import all_methods
from offbeat.runtime.driver import train
from offbeat.simulator.replay import replay

D = 50
SERVERS = [cls for cls in all_methods() if issubclass(cls, ob.ServerMethod)]
needs_compiler = pytest.mark.skipif(not shutil.which("g++"), reason="needs a C++ compiler")
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # torch's own, inside its compiler


@pytest.fixture(autouse=True)
def fresh() -> None:
    kernels._kernels.clear()
    torch._dynamo.reset()


def clipped(bound: float) -> ob.Method:
    return ob.ASGD(0.1 * ob.Warmup(4), momentum=0.9, correction=Clip(bound))


@dataclass(frozen=True)
class Clip(Correction):
    """Limits the Euclidean norm of a gradient to ``bound``. This needs a sum over all elements."""

    bound: float = 1.0

    def sums(self, memory: Any, mine: Any, stale: Stale) -> tuple[Tensor, ...]:
        return ((stale.g.double() ** 2).sum(),)

    def correct(self, memory: Any, mine: Any, stale: Stale) -> tuple[Tensor, Any, Any]:
        (squares,) = stale.sums
        return stale.g * (self.bound / squares.sqrt()).clamp(max=1.0), memory, mine


METHODS: list[ob.Method] = [cls() for cls in SERVERS if cls().plain]
METHODS += [ob.GapAware(correction=ob.methods.GlobalGapPenalty()), ob.SSP(ob.DanaGA()), clipped(1.0)]  # type: ignore[attr-defined]
WITH_SUMS = METHODS[-1]


def visits(method: ob.ServerMethod, handle: Callable[..., Any], d: int = D) -> list[list[Tensor]]:
    """The states and replies of eight visits by two workers. The second one joins after three visits of the first."""
    generator = torch.Generator().manual_seed(0)
    s = method.init_server(torch.randn(d, generator=generator))
    own: list[Any] = [None, None]
    w: list[Any] = [None, None]
    results = []
    for k in range(8):
        i = 0 if k < 3 else k % 2
        if own[i] is None:
            s, own[i], reply = method.admit(s)
            w[i] = method.init(reply)
        for _ in range(method.length(w[i])):
            w[i] = method.local(w[i], 0.1 * torch.randn(d, generator=generator))
        s, own[i], reply = handle(s, own[i], method.push(w[i]))
        results.append(leaves((s, own[i], reply)))  # kept: no later visit may overwrite them
        w[i] = method.pull(w[i], reply)
    return results


def without_check(served: Visits) -> Callable[..., Any]:
    """``served`` without its last result, a sum that shows whether all numbers are finite."""
    return lambda *args: served(*args)[:3]


def agree(actual: list[list[Tensor]], expected: list[list[Tensor]], exactly: bool = False) -> None:
    tolerance = {"rtol": 0.0, "atol": 0.0} if exactly else {"rtol": 1e-5, "atol": 1e-6}
    for a, b in zip(actual, expected, strict=True):
        torch.testing.assert_close(a, b, **tolerance, equal_nan=False)


@pytest.mark.parametrize("method", METHODS, ids=lambda m: repr(m)[:40])
def test_blocked_handlers_give_the_same_bits(method: ob.ServerMethod) -> None:
    """The last of the four blocks is shorter. Methods with sums agree only to rounding: they add in another order."""
    served = Visits(method, torch.zeros(D))

    def handle(s: Any, own: Any, msg: Any) -> Any:
        sums = served.sums.blocked(s, own, msg, block=16) if served.sums else ()
        return served.serve.blocked(s, own, msg, *sums, block=16)

    agree(visits(method, handle), visits(method, method.serve), exactly=not served.sums)


@needs_compiler
@pytest.mark.parametrize(
    "method", matrix_except(METHODS, ob.DanaGA(), ob.methods.FedBuff(), WITH_SUMS), ids=lambda m: repr(m)[:40]
)
def test_fused_handlers_agree_with_eager_ones(method: ob.ServerMethod) -> None:
    """One compilation is enough, although at each visit other arguments are the same tensor."""
    served = Visits(method, torch.zeros(D))
    for k in filter(None, (served.visit, served.sums)):
        k.warm(D, repeats=1)
        k.way = k.fused
    with torch.compiler.set_stance("fail_on_recompile"):
        fused = visits(method, without_check(served))
    agree(fused, visits(method, method.serve))


LOCAL = ob.SGD(0.1 * ob.Warmup(5), momentum=0.9, nesterov=True, weight_decay=0.01)
PERIODIC = [cls for cls in all_methods() if issubclass(cls, ob.PeriodicMethod)]


def peer_states(method: ob.PeriodicMethod, local: Callable[..., Any], absorb: Callable[..., Any]) -> list[list[Tensor]]:
    """The states of a peer over four steps, each followed by an average that differs a little from its contribution."""
    generator = torch.Generator().manual_seed(1)
    w, states = method.init(torch.randn(D, generator=generator)), []
    for _ in range(4):
        w = local(w, 0.1 * torch.randn(D, generator=generator))
        mean = method.contribute(w)
        if mean is not None:
            mean = rebuild(mean, [0.9 * t for t in leaves(mean)])
        w = absorb(w, mean)
        states.append(leaves(w))
    return states


@needs_compiler
@pytest.mark.parametrize("cls", matrix_except(PERIODIC, ob.methods.SlowMo), ids=lambda c: c.__name__)
def test_handlers_of_periodic_methods_agree_in_every_way(cls: type[ob.PeriodicMethod]) -> None:
    method = cls(inner=ob.Local(LOCAL)) if issubclass(cls, ob.OuterMethod) else cls(rule=LOCAL)  # type: ignore[call-arg]
    w = method.init(torch.zeros(D))
    local = kernel(method.local, w, torch.zeros(D))
    absorb = kernel(method.absorb, w, method.contribute(w))
    eager = peer_states(method, method.local, method.absorb)
    blocked = peer_states(method, lambda *a: local.blocked(*a, block=16), lambda *a: absorb.blocked(*a, block=16))
    agree(blocked, eager, exactly=True)
    for k in (local, absorb):
        k.warm(D, repeats=1)
    with torch.compiler.set_stance("fail_on_recompile"):
        agree(peer_states(method, local.fused, absorb.fused), eager)


@needs_compiler
def test_handlers_of_gossip_methods_can_be_kernels() -> None:
    """Arguments may be mappings. Plain numbers belong to the structure, so other numbers need another kernel."""
    method = ob.methods.DPSGD(rule=LOCAL)  # type: ignore[attr-defined]
    w = method.init(torch.randn(D))
    args = w, {1: torch.randn(D), 3: torch.randn(D)}, {1: 0.25, 3: 0.25}, 0.5
    merge = kernel(method.merge, *args)
    merge.warm(D, repeats=1)
    eager = leaves(method.merge(*args))
    agree([leaves(merge.fused(*args)), leaves(merge.blocked(*args, block=16))], [eager, eager])
    assert kernel(method.merge, *args) is merge
    assert kernel(method.merge, *args[:2], {1: 0.3, 3: 0.2}, 0.5) is not merge


@needs_compiler
@pytest.mark.parametrize("method", matrix_except(METHODS, ob.DanaZero(), WITH_SUMS), ids=lambda m: repr(m)[:40])
def test_a_visit_detects_a_message_that_is_not_finite(method: ob.ServerMethod) -> None:
    """This holds in every way of running it. The reply always has memory of its own."""
    size, generator = 37, torch.Generator().manual_seed(0)
    s, own, reply = method.admit(method.init_server(torch.randn(size, generator=generator)))
    served = Visits(method, torch.zeros(size))
    served.visit.warm(size, repeats=1)
    w = method.init(reply)
    for _ in range(method.length(w)):
        w = method.local(w, torch.randn(size, generator=generator))
    msg = method.push(w)
    sums = served.sums(s, own, msg) if served.sums else ()
    room = torch.zeros(len([t for t in leaves(reply) if t.dim()]), kernels.ALIGNED)
    into = [row[:size].to(t.dtype) for row, t in zip(room, [t for t in leaves(reply) if t.dim()], strict=True)]
    ways = served.visit.eager, partial(served.visit.blocked, block=16), served.visit.fused
    for way in ways:
        new, before = way(s, own, msg, *sums, into=into), leaves((s, own, msg))
        assert torch.isfinite(new[3])
        replies, states = leaves(new[2]), leaves(new[:2])
        assert not {t.data_ptr() for t in replies} & {t.data_ptr() for t in [*states, *before] if t.dim()}
        if way != ways[0]:
            assert [t.data_ptr() for t in replies if t.dim()] == [t.data_ptr() for t in into]
        for t in leaves(msg):
            for bad in (math.nan, math.inf):
                parts = [u.clone() if u is t else u for u in leaves(msg)]
                next(u for u, v in zip(parts, leaves(msg), strict=True) if v is t).reshape(-1)[-1] = bad
                assert not torch.isfinite(way(s, own, rebuild(msg, parts), *sums)[3]), (way, bad)


@needs_compiler
def test_streaming_stores_change_no_bit() -> None:
    """The last numbers do not fill a register. Loops that another thread compiles meanwhile have ordinary stores."""
    if not streaming_stores.known():
        pytest.skip("streaming stores are not supported on this processor")
    from torch._inductor.utils import run_and_get_code

    size = kernels.PAGE // 4 + 13
    s, own, _ = (method := ob.DanaZero(0.1)).admit(method.init_server(torch.randn(size)))
    served, g = Kernel(method.serve, s, own, torch.ones(2)), torch.randn(size)
    seconds = served.warm(size, repeats=1)
    assert {"fused", "fused, past the cache"} <= seconds.keys()
    codes, results = [], []
    for _, program in served._programs(size):
        result, code = run_and_get_code(served._run, program, s, own, g)
        results.append(leaves(result))
        codes.append("".join(code))
    loop = torch.compile(lambda x: x * 2 + 1, fullgraph=True)
    streaming_stores._compiling.on = True
    try:
        with ThreadPoolExecutor(1) as other:
            # `run_and_get_code` resets the compiler first, which must not happen while the thread uses it
            _, ordinary = run_and_get_code(lambda: other.submit(loop, g).result())
    finally:
        streaming_stores._compiling.on = False
    agree(results[1:], results[:1], exactly=True)
    assert ["_stream_ps" in code for code in [*codes, *ordinary]] == [False, True, False]


@needs_compiler
def test_a_schedule_compiles_once() -> None:
    """The learning rate differs at each of the hundred steps, along a warm-up, a cosine and a drop."""
    schedule = 0.1 * ob.Sequence(ob.Warmup(20), 20, ob.Cosine(60) * ob.MultiStep((30,)))
    method = ob.DanaZero(schedule)
    served = Visits(method, torch.zeros(D))
    torch._dynamo.utils.counters.clear()
    served.visit.warm(D, repeats=1)
    served.visit.way = served.visit.fused
    assert torch._dynamo.utils.counters["stats"]["unique_graphs"] == 1
    s = eager_s = method.init_server(torch.ones(D))
    s, own, _ = method.admit(s)
    eager_s, eager_own, _ = method.admit(eager_s)
    for k in range(100):
        g = torch.full((D,), 0.01 * k)
        s, own, reply, _ = served(s, own, g)
        eager_s, eager_own, expected = method.serve(eager_s, eager_own, g)
        torch.testing.assert_close(reply, expected, rtol=1e-5, atol=1e-6)
    assert torch._dynamo.utils.counters["stats"]["unique_graphs"] == 1


@needs_compiler
@pytest.mark.parametrize(
    "method", matrix_except([ob.DanaZero(), ob.DanaGA(), ob.GEM()], ob.DanaGA()), ids=lambda m: m.name
)
def test_a_compiled_visit_uses_the_current_learning_rate(method: ob.ServerMethod) -> None:
    dial = Dial(0.5)
    with_dial = with_rate(method, dial)
    visits = Visits(with_dial, torch.zeros(64))
    visits.tune()
    s, own, _ = with_dial.admit(with_dial.init_server(torch.ones(64)))
    eager_s, eager_own = s, own
    for lr in (0.5, 0.1, 0.0, 0.2):
        dial.value = lr
        g = torch.linspace(-1, 1, 64)
        s, own, reply, _ = visits(s, own, g)
        eager_s, eager_own, expected = with_rate(method, lr or Dial(0.0)).serve(eager_s, eager_own, g)
        torch.testing.assert_close(reply, expected, rtol=1e-5, atol=1e-6)


def test_equal_methods_share_a_kernel() -> None:
    def served(method: ob.ServerMethod, dtype: torch.dtype = torch.float32, d: int = D) -> Kernel:
        return Visits(method, torch.zeros(d, dtype=dtype)).serve

    assert served(ob.DanaZero(0.1)) is served(ob.DanaZero(0.1))
    assert served(ob.DanaZero(0.1)) is not served(ob.DanaZero(0.2))
    assert served(ob.DanaZero(0.1)) is not served(ob.DanaGA(0.1))
    assert served(ob.DanaZero(0.1)) is not served(ob.DanaZero(0.1), torch.float64)
    assert served(ob.DanaZero(0.1)) is not served(ob.DanaZero(0.1), d=D + 1), "two lengths share a kernel"


def test_without_a_compiler_visits_run_in_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    method = ob.DanaGA()
    monkeypatch.setattr(shutil, "which", lambda name: None)
    monkeypatch.setattr(kernels, "BLOCKS", (16, 32))
    served = Visits(method, torch.zeros(D))
    with pytest.raises(RuntimeError, match=r"no C\+\+ compiler was found"):
        served.tune()
    assert served.visit.way != served.visit.fused
    agree(visits(method, without_check(served)), visits(method, method.serve), exactly=True)


@needs_compiler
def test_a_fused_kernel_refuses_vectors_of_another_length() -> None:
    served = Visits(ob.ASGD(), torch.zeros(D))
    served.serve.warm(D, repeats=1)
    with pytest.raises(ValueError, match=f"for vectors of {D} numbers was given {D + 1}"):
        visits(ob.ASGD(), served.serve.fused, D + 1)


class Count(NamedTuple):
    x: Tensor
    step: Tensor
    previous: Tensor


def test_results_that_are_arguments_are_not_copied() -> None:
    """They stay the same tensors, in any place of the result. A new vector that occurs twice exists once."""

    def handler(s: Count, g: Tensor) -> tuple[Count, Tensor]:
        x = s.x - g
        return Count(x, s.step + 1, s.x), x

    s, g = Count(torch.ones(D), count(torch.ones(1)), torch.zeros(D)), torch.ones(D)
    k = Kernel(handler, s, g)
    for way in (k.blocked, k.eager):
        new, reply = way(s, g, block=16) if way == k.blocked else way(s, g)
        assert new.previous is s.x
        assert reply is new.x
    assert [t.dim() for t in k.new] == [1, 0]


class Collected(NamedTuple):
    x: Tensor
    total: Tensor
    n: Tensor


@dataclass(frozen=True)
class EverySecond(ob.GradientServer):
    """The server collects two gradients, and then moves by their sum."""

    def init_server(self, x: Tensor) -> Collected:
        return Collected(x, torch.zeros_like(x), torch.tensor(0.0))

    def admit(self, s: Collected) -> tuple[Collected, Any, Tensor]:
        return s, (), s.x

    def leave(self, s: Collected, own: Any) -> Collected:
        return s

    def serve(self, s: Collected, own: Any, msg: Tensor) -> tuple[Collected, Any, Tensor]:
        if int(s.n) == 0:
            return Collected(s.x, msg, s.n + 1), own, s.x
        x = s.x - 0.1 * (s.total + msg)
        return Collected(x, torch.zeros_like(x), torch.tensor(0.0)), own, x

    def master(self, s: Collected) -> Tensor:
        return s.x


def test_a_handler_may_branch_on_a_scalar(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first call, which shows the structure of results, takes only one of the branches. The compiler refuses the
    handler, so that the other ways remain."""
    method = EverySecond()
    served = Visits(method, torch.zeros(D))
    expected = visits(method, method.serve)
    agree(visits(method, partial(served.serve.blocked, block=16)), expected, exactly=True)
    monkeypatch.setattr(kernels, "BLOCKS", (16, 32))
    monkeypatch.setattr(shutil, "which", lambda name: name)
    with pytest.raises(RuntimeError, match="_local_scalar_dense"):
        served.tune()
    agree(visits(method, without_check(served)), expected, exactly=True)


def test_a_handler_that_branches_on_a_vector_does_not_run_in_blocks() -> None:
    """The last block has another sign than the first."""

    def handler(x: Tensor, g: Tensor) -> Tensor:
        return x - g if g.sum() > 0 else x

    k = Kernel(handler, torch.ones(2), torch.ones(2))
    x, g = torch.zeros(D), torch.ones(D)
    g[40:] = -1
    assert torch.equal(k.blocked(x, g, block=16), -g)


def test_memory_is_reused_when_no_tensor_refers_to_it() -> None:
    size, cpu = kernels.PAGE // 4 + 8, torch.device("cpu")
    a = vector(size, torch.float32, cpu)
    address, view = a.data_ptr(), a.detach()[100:200].view(torch.uint8)
    del a
    assert vector(size, torch.float32, cpu).data_ptr() != address, "memory was reused although a view refers to it"
    del view
    addresses = {t.data_ptr() for t in [vector(size, torch.float32, cpu) for _ in range(3)]}
    assert address in addresses


def test_visits_reuse_memory_without_garbage_collection() -> None:
    """The states of successive visits alternate between a few vectors."""
    method, d = ob.DanaZero(), kernels.PAGE // 4 + 16
    served = Visits(method, torch.zeros(d))
    s, own, _ = method.admit(method.init_server(torch.zeros(d)))
    addresses, g = set(), torch.ones(d)
    gc.disable()
    try:
        for _ in range(20):
            s, own, _ = served.serve.blocked(s, own, g, block=1 << 16)
            addresses |= {t.data_ptr() for t in leaves((s, own)) if t.dim()}
    finally:
        gc.enable()
    assert len(addresses) <= 8


def test_blocked_handlers_do_not_change_a_simulated_run(monkeypatch: pytest.MonkeyPatch) -> None:
    problem, cluster = ob.tasks.Quadratic(), ob.Cluster(4, ob.Gamma(cv=0.3), (ob.Leave(1, 4.0), ob.Join(1, 8.0)))
    methods = [ob.DanaGA(0.01), ob.GEM(), ob.EAMSGD(), ob.SSP(ob.DCASGD())]

    def runs() -> list[Tensor]:
        return [ob.simulate(m, problem, cluster, gradients=60).x for m in methods]

    whole = runs()
    assert all(len(x) > 8 for x in whole)
    blocked = Kernel.blocked
    served = []
    monkeypatch.setattr("offbeat.simulator.population.LARGE", 8)
    monkeypatch.setattr(kernels, "LARGE", 8)
    monkeypatch.setattr(Kernel, "blocked", lambda self, *args, into: served.append(1) or blocked(self, *args, block=8))
    agree([runs()], [whole], exactly=True)
    assert len(served) >= 4 * 60 // 8


@needs_compiler
@pytest.mark.parametrize("threads", [1, 2])
def test_a_kernel_compiled_in_one_thread_serves_another(threads: int) -> None:
    """A server compiles in a thread of its own while training goes on."""
    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        method = ob.DanaZero(0.1 * ob.Warmup(5))
        served = Visits(method, torch.zeros(D))
        torch._dynamo.utils.counters.clear()
        with ThreadPoolExecutor(1) as compiling, ThreadPoolExecutor(1) as serving:
            compiling.submit(served.visit.warm, D, 1).result()
            served.visit.way = served.visit.fused
            results = serving.submit(visits, method, without_check(served)).result()
        assert torch._dynamo.utils.counters["stats"]["unique_graphs"] == 1
        agree(results, visits(method, method.serve))
    finally:
        torch.set_num_threads(before)


# in a server


@pytest.fixture(params=[True, False], ids=["compiler", "none"])
def compiler(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Whether a C++ compiler is available. Tests run with and without one."""
    if not request.param:
        monkeypatch.setattr(shutil, "which", lambda name: None)
    elif not shutil.which("g++"):
        pytest.skip("needs a C++ compiler")
    return bool(request.param)


def test_a_server_of_a_large_model_finds_the_fastest_way(
    compiler: bool, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log reports the result once. Without a compiler the server uses blocks. The model is right in both cases."""
    monkeypatch.setattr("offbeat.runtime.host.LARGE", 11)
    method = ob.methods.DanaZero(lr=0.05 * ob.Warmup(10))
    run = serve(config(method, 60, workers=1))
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    report = (
        "a visit takes"
        if compiler
        else "the handler is not compiled: no kernel could be made (no C++ compiler was found)"
    )
    wait_until(lambda: [line for line in run.log_lines if line.startswith(report)], "the kernel", 120)
    if compiler:  # for so small a model another way may be the fastest
        run.server.visits.visit.way = run.server.visits.visit.fused
    train(worker, PROBLEM)
    wait_for_end(run)
    assert len([line for line in run.log_lines if line.startswith(report)]) == 1
    replayed = replay(run.trace(), method, PROBLEM)
    torch.testing.assert_close(run.x(), replayed.x, rtol=1e-12, atol=1e-12)


@dataclass(frozen=True)
class Slope:
    """A problem with ``d`` parameters in float32, each with a quadratic loss of its own."""

    d: int

    def x0(self) -> Tensor:
        return torch.linspace(-1, 1, self.d)

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        return x - 0.01 * step, torch.tensor(0.0)

    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {"loss": 0.0}


LARGE = [ob.methods.ASGD(0.1), ob.methods.DanaZero(0.1), ob.methods.SSP(ob.methods.GEM()), ob.methods.Overlap()]  # type: ignore[attr-defined]


@needs_compiler
@pytest.mark.parametrize(("method", "transport"), matrix_pairs(LARGE, ["shared", "tcp"], 8))
def test_the_reply_for_a_large_model_is_written_to_the_memory_of_the_connection(
    method: ob.ServerMethod, transport: str, serve: Serve
) -> None:
    """With shared memory the compiled kernel writes it there directly. The last numbers do not fill a register."""
    problem = Slope(600_013)
    run = serve(config(method, 24, workers=2, transport=transport))
    workers = [connect_worker(run.rendezvous(i), problem) for i in range(2)]
    wait_until(lambda: [line for line in run.log_lines if line.startswith("a visit takes")], "the kernel", 120)
    visit = run.server.visits.visit
    visit.way = visit.fused
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda worker: train(worker, problem), workers))
    wait_for_end(run)
    replayed = replay(run.trace(), method, problem)
    torch.testing.assert_close(run.x(), replayed.x, rtol=1e-4, atol=1e-5)
