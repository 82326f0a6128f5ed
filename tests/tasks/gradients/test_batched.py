"""Gradients that are computed in batches or in threads equal single ones, and runs side by side equal runs alone."""

import itertools
import subprocess
import sys
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Sequence
from dataclasses import replace
from operator import mul

import pytest
import torch
from torch import Tensor, nn

import offbeat as ob
from offbeat.core.problem import Batched, Point
from offbeat.errors import Diverged
from offbeat.experiment import Grid, compare, rerun
from offbeat.simulator import gradients as gradients_module
from offbeat.simulator.gradients import AUTO, Gradients
from offbeat.simulator.simulation import Simulation, run_all
from offbeat.tasks.gradients.recorded_graph import RECORDED_CALL, Function, RecordedGraphs, alike
from tests.support.cases import matrix_except

METHODS = [
    ob.methods.DanaZero(lr=0.01),
    ob.methods.EAMSGD(),
    ob.methods.SGP(),
    ob.methods.ADPSGD(),
    ob.methods.GoSGD(),
    ob.methods.SlowMo(),
]


class Noisy(nn.Module):
    """Draws random numbers in each of the ways in which modules do."""

    def forward(self, x: Tensor) -> Tensor:
        x = x + 0.1 * torch.randn_like(x) + 0.1 * torch.rand(x.shape[1:], dtype=x.dtype)
        return x + 0.1 * torch.empty_like(x).uniform_(-1, 1) * torch.bernoulli(torch.full_like(x, 0.5))


def convolutional() -> nn.Module:
    """A network with batch statistics and random numbers, which must be those of each worker by itself."""
    features = nn.Conv2d(3, 6, 3), nn.BatchNorm2d(6), nn.ReLU(), nn.Dropout2d(0.3), Noisy(), nn.Flatten()
    return nn.Sequential(*features, nn.Linear(96, 16), nn.Dropout(0.5), nn.ReLU(), nn.Linear(16, 4))


def attentive() -> nn.Module:
    return nn.Sequential(nn.Flatten(2), nn.TransformerEncoderLayer(36, 4, 16, 0.2, batch_first=True), nn.Flatten(), nn.Linear(108, 4))  # fmt: skip


def plain() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(108, 16), nn.ReLU(), nn.Linear(16, 4))


def branching() -> nn.Module:
    class Branch(nn.Module):
        def forward(self, x: Tensor) -> Tensor:
            return x if float(x.detach().sum()) > 0 else -x

    return nn.Sequential(plain(), Branch())


class PlainThen(nn.Module):
    """The network `plain`, followed by the function ``act``."""

    def __init__(self, act: Callable[[Tensor], Tensor]) -> None:
        super().__init__()
        self.layer, self.act = plain(), act

    def forward(self, x: Tensor) -> Tensor:
        return self.act(self.layer(x))


def in_backward_pass(act: Callable[[Tensor], Tensor]) -> Callable[[Tensor], Tensor]:
    """The identity in the forward pass; applies ``act`` to the gradient in the backward pass."""

    class Acting(torch.autograd.Function):
        @staticmethod
        def forward(ctx: object, x: Tensor) -> Tensor:
            return x * 1

        @staticmethod
        def backward(ctx: object, g: Tensor) -> Tensor:
            return act(g)

    return Acting.apply  # type: ignore[no-any-return]


def flip(inputs: Tensor, generator: torch.Generator) -> Tensor:
    return inputs * torch.randint(2, (len(inputs), 1, 1, 1), generator=generator)


def problem(net: object = plain, augment: object = None, seed: int = 0) -> ob.Supervised:
    generator = torch.Generator().manual_seed(1)
    data = torch.randn(60, 3, 6, 6, generator=generator), torch.randint(4, (60,), generator=generator)
    loss = nn.functional.cross_entropy
    return ob.Supervised(net, loss, data, data, batch=10, dtype=torch.float64, augment=augment, seed=seed)  # type: ignore[arg-type]


@pytest.mark.parametrize("augment", [None, flip])
@pytest.mark.parametrize("net", [plain, convolutional])
def test_each_batched_gradient_equals_the_single_one(net: object, augment: object) -> None:
    base = problem(net, augment)
    other = base.with_seed(7)
    points = [Point(p, p.x0() * (1 + worker / 10), worker, 3 * worker) for worker in range(3) for p in (base, other)]
    state = torch.get_rng_state()
    grads, losses = base.grads(points)
    assert torch.equal(torch.get_rng_state(), state)
    for point, g, loss in zip(points, grads, losses, strict=True):
        single, single_loss = point.problem.grad(point.x, point.worker, point.step)
        torch.testing.assert_close(g, single, rtol=1e-10, atol=1e-12)
        torch.testing.assert_close(loss, single_loss, rtol=1e-10, atol=1e-12)
    again, _ = base.grads(points[::-1])
    assert torch.equal(again.flip(0), grads)


def dense() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(108, 20), nn.Unflatten(1, (4, 5)))


def smoothed_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    return nn.functional.cross_entropy(outputs, targets, label_smoothing=0.1)


GENERATOR = torch.Generator().manual_seed(2)
LABELS = torch.randint(4, (60, 5), generator=GENERATOR)
LABELS[torch.rand(60, 5, generator=GENERATOR) < 0.3] = -100  # which cross-entropy leaves out


@pytest.mark.parametrize("loss", [nn.functional.cross_entropy, smoothed_loss])
@pytest.mark.parametrize(
    ("net", "targets"),
    [
        (plain, LABELS[:, 0]),
        (dense, LABELS),
        (plain, torch.rand(60, 4, generator=GENERATOR).double()),
        (dense, torch.rand(60, 4, 5, generator=GENERATOR).double()),
    ],
    ids=["some left out", "several a row", "probabilities", "several a row, probabilities"],
)
def test_each_batched_loss_is_the_mean_over_its_minibatch(net: object, targets: Tensor, loss: object) -> None:
    whole = replace(problem(net), loss=loss, train=(problem().train[0], targets))  # type: ignore[arg-type, index]
    points = [Point(whole, whole.x0() * (1 + worker / 10), worker, worker) for worker in range(4)]
    for point, g, value in zip(points, *whole.grads(points), strict=True):
        single, single_loss = whole.grad(point.x, point.worker, point.step)
        torch.testing.assert_close(g, single, rtol=1e-10, atol=1e-12)
        torch.testing.assert_close(value, single_loss, rtol=1e-10, atol=1e-12)


def test_a_module_may_begin_to_draw_random_numbers_at_any_call() -> None:
    """The gradients of that call are computed again, each with random numbers of its own."""

    class LateRandom(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layer, self.random = plain(), False

        def forward(self, x: Tensor) -> Tensor:
            x = self.layer(x)
            return x + torch.randn_like(x) if self.random else x

    base = problem(LateRandom)
    points = [Point(base, base.x0(), worker, 0) for worker in range(3)]
    base.grads(points)
    base._built.module.random = True  # type: ignore[assignment]
    grads, _ = base.grads(points)
    for point, g in zip(points, grads, strict=True):
        torch.testing.assert_close(g, base.grad(point.x, point.worker, 0)[0], rtol=1e-10, atol=1e-12)


class Mixed(nn.Module):
    """Uses constants, writes in place, parts of results and batch statistics, and ignores one result."""

    def __init__(self) -> None:
        super().__init__()
        self.features = nn.Sequential(nn.Conv2d(3, 6, 3), nn.BatchNorm2d(6), nn.ReLU())
        self.layer = nn.Linear(96, 8)
        self.register_buffer("mask", torch.arange(96.0) / 96)

    def forward(self, x: Tensor) -> Tensor:
        y = self.features(x).flatten(1) * self.mask
        y[:, ::2] *= torch.tensor(0.5)
        best, _ = y.topk(3, 1)
        first, second = torch.split(self.layer(y), 4, 1)
        _ = second.exp().sum()
        return first.relu() + best.mean(1, keepdim=True)


@pytest.mark.parametrize("net", [plain, Mixed])
def test_a_replay_of_batched_gradients_has_the_same_bits(net: Callable[[], nn.Module]) -> None:
    """Also at new points, with new minibatches, and with calls for another number of gradients in between."""
    replayed, called = problem(net), problem(net)
    called._built.recorded_batches = NeverRecorded()
    for call in range(RECORDED_CALL + 4):
        for count in (3, 2):
            points = [Point(replayed, replayed.x0() * (1 + call / 10 + w / 100), w, call) for w in range(count)]
            for result, expected in zip(replayed.grads(points), called.grads(points), strict=True):
                assert torch.equal(result, expected)
                assert not result.requires_grad
    assert len(replayed._built.recorded_batches.graphs) == 2


@pytest.mark.parametrize("net", [plain, Mixed, convolutional, attentive])
def test_a_replay_of_a_gradient_has_the_same_bits(net: Callable[[], nn.Module]) -> None:
    """This includes its random numbers, and gradients that another thread computes."""
    replayed, called = problem(net, flip), problem(net, flip)
    called._built.recorded = NeverRecorded()
    state = torch.get_rng_state()
    threaded = 0
    for call in range(RECORDED_CALL + 4):
        x = replayed.x0() * (1 + call / 10)
        expected = called.grad(x, 1, call)
        if gradient := replayed.threaded_grad(Point(replayed, x, 1, call)):
            assert all(map(torch.equal, gradient(), expected))
            threaded += 1
        assert all(map(torch.equal, replayed.grad(x, 1, call), expected))
    assert len(replayed._built.recorded.graphs) == 1
    assert threaded
    assert torch.equal(torch.get_rng_state(), state)


class NeverRecorded(RecordedGraphs):
    def __call__(self, function: Function, *inputs: Tensor, **options: object) -> tuple[Tensor, ...]:
        return function(*inputs)


def through_lists(x: Tensor) -> tuple[Tensor, ...]:
    return (torch.tensor((x * 2).tolist()),)


def selects_by_value(x: Tensor) -> tuple[Tensor, ...]:
    return (x[x > 0].sum() + x,)


def calls_native_dropout(x: Tensor) -> tuple[Tensor, ...]:
    return (x + torch.native_dropout(x, 0.5, True)[0],)


def has_own_generator(x: Tensor) -> tuple[Tensor, ...]:
    return (x + torch.rand(5, generator=torch.Generator().manual_seed(1)),)


def adds_in_place(x: Tensor) -> tuple[Tensor, ...]:
    total = torch.tensor(0.0)
    for part in x:
        total += part
    return total * x, total


def draws_random_numbers(x: Tensor) -> tuple[Tensor, ...]:
    return (nn.functional.dropout(x), torch.rand(3), torch.randint(1, 9, (4,)))


def test_a_recording_does_not_load_torchs_compiler() -> None:
    """Loading it takes seconds, and a worker that simulates a slow machine would multiply them."""
    script = f"""
import sys, offbeat as ob
problem = ob.tasks.Digits()
for step in range({RECORDED_CALL + 2}):
    problem.grad(problem.x0(), 0, step)
assert problem.problem._built.recorded.graphs, "nothing was recorded"
print("torch._dynamo" in sys.modules)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=120)
    assert done.stdout.split() == ["False"], done


@pytest.mark.parametrize(
    ("function", "replays"),
    [
        (through_lists, 0),
        (selects_by_value, 0),
        (calls_native_dropout, 0),
        (has_own_generator, 0),
        (draws_random_numbers, 1),
        (adds_in_place, 1),
    ],
)
def test_only_functions_that_do_the_same_at_each_call_are_replayed(function: Function, replays: int) -> None:
    graphs, calls = RecordedGraphs((torch.default_generator,)), []

    def watched(x: Tensor) -> tuple[Tensor, ...]:
        calls.append(x)
        return function(x)

    for call in range(2 * RECORDED_CALL):
        x = torch.arange(-2.0, 3.0) + call
        state = torch.get_rng_state()
        result = graphs(watched, x)
        torch.set_rng_state(state)
        assert all(map(torch.equal, result, function(x)))
    assert len(graphs.graphs) == replays
    assert len(calls) == (RECORDED_CALL + 3 if replays else 2 * RECORDED_CALL + 1), (
        "expected one more call for the recording, and of replayed calls only the 5th and the 8th, for a comparison"
    )


@pytest.mark.parametrize("value", [torch.nan, torch.inf])
def test_a_run_may_diverge_in_the_call_that_checks_a_recording(value: float) -> None:
    graphs, x = RecordedGraphs(), torch.tensor([1.0, value])
    graphs.changed = lambda call: pytest.fail(f"call {call} counts as a change of the function")
    for call in range(4 * RECORDED_CALL):
        (y,) = graphs(lambda x: (2 * x,), x if call > RECORDED_CALL + 1 else torch.ones(2))
    torch.testing.assert_close(y, 2 * x, equal_nan=True)
    assert not alike(x, 2 * x)


def test_a_recording_keeps_no_tensor_alive_that_it_no_longer_needs() -> None:
    """A replay frees each tensor after its last use, and the recording itself holds none."""

    def chain(x: Tensor) -> tuple[Tensor, ...]:
        alive.clear()
        for _ in range(5):
            x = x.sin()
            alive.append(weakref.ref(x))
        return (x,)

    alive: list[weakref.ref[Tensor]] = []
    graphs = RecordedGraphs()
    for _ in range(RECORDED_CALL + 1):
        graphs(chain, torch.ones(3))
    assert not any(ref() is not None for ref in alive)
    (replay,) = graphs.graphs.values()
    assert replay.__code__.co_nlocals == 7


def test_with_seed_gives_the_same_problem_as_a_new_one_with_that_seed() -> None:
    base, fresh = problem(convolutional).with_seed(5), problem(convolutional, seed=5)
    assert base.batch_key() is not fresh.batch_key()
    assert torch.equal(base.x0(), fresh.x0())
    assert all(map(torch.equal, base.grad(base.x0(), 2, 9), fresh.grad(base.x0(), 2, 9)))
    assert base.evaluate(base.x0()) == fresh.evaluate(base.x0())


def test_buffers_that_depend_on_the_seed_are_not_shared() -> None:
    class Frozen(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layer = plain()
            self.register_buffer("mask", torch.rand(4))

        def forward(self, x: Tensor) -> Tensor:
            return self.layer(x) * self.mask

    base = problem(Frozen)
    other = base.with_seed(1)
    assert other.batch_key() is not base.batch_key()
    assert torch.equal(other.grad(other.x0(), 0, 0)[0], problem(Frozen, seed=1).grad(other.x0(), 0, 0)[0])


@pytest.mark.parametrize("method", matrix_except(METHODS, METHODS[0], METHODS[-1]), ids=lambda m: m.name)
def test_a_run_with_batched_gradients_equals_one_with_single_gradients(method: ob.Method) -> None:
    cluster = ob.Cluster(4, ob.Gamma(1.0, 0.3), faults=(ob.Crashes(0.02, 3.0),))
    runs = [ob.simulate(method, problem(convolutional), cluster, gradients=60, batched=n) for n in (1, 3, 100)]
    for run in runs[1:]:
        torch.testing.assert_close(run.x, runs[0].x, rtol=1e-8, atol=1e-10)
        for name in ("seconds", "worker", "step", "lag"):
            assert torch.equal(run.trace.column(name), runs[0].trace.column(name))
        torch.testing.assert_close(run.trace.column("loss"), runs[0].trace.column("loss"), rtol=1e-8, atol=1e-10)
    assert [run.trace.header["batched"] for run in runs] == [1, 3, 4], "not the numbers that were used"
    again = ob.simulate(method, problem(convolutional), cluster, gradients=60, batched=4)
    assert again.trace == runs[2].trace
    assert torch.equal(again.x, runs[2].x)


def test_runs_side_by_side_equal_the_same_runs_alone() -> None:
    """Also if one of them diverges."""
    method, base = ob.methods.DanaZero(lr=0.01), ob.tasks.Digits()
    tasks = [base, base.with_seed(1), base.with_seed(2)]
    methods = [method, replace(method, lr=1e30), method]
    simulations = [
        Simulation(m, task, ob.Cluster(4), 80, task.seed, None, 8) for m, task in zip(methods, tasks, strict=True)
    ]
    results = run_all(simulations)
    assert isinstance(results[1], Diverged)
    for k in (0, 2):
        alone = ob.simulate(method, ob.tasks.Digits(seed=k), ob.Cluster(4), gradients=80, seed=k, batched=8)
        run = results[k]
        assert isinstance(run, ob.Run)
        torch.testing.assert_close(run.x, alone.x, rtol=1e-3, atol=1e-5)
        assert torch.equal(run.trace.column("worker"), alone.trace.column("worker"))


class Counting:
    """A problem whose gradients take ``alone`` seconds singly and ``each`` in a batch. `calls` has the batch sizes."""

    def __init__(self, alone: float, each: float) -> None:
        self.cost = {"alone": alone, "each": each}
        self.calls: list[int] = []

    def x0(self) -> Tensor:
        return torch.zeros(3)

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        self.calls.append(1)
        clock.now += self.cost["alone"]
        return x + 1, torch.zeros(())

    def grads(self, points: Sequence[Point]) -> tuple[Tensor, Tensor]:
        self.calls.append(len(points))
        clock.now += self.cost["each"] * len(points)
        return torch.stack([p.x + 1 for p in points]), torch.zeros(len(points))

    def batch_key(self) -> object:
        return self

    def with_seed(self, seed: int) -> Counting:
        return self

    def threaded_grad(self, point: Point) -> None:
        return None

    def max_batched(self, point: Point) -> int:
        return 6

    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {}


class Clock:
    now = 0.0

    def perf_counter(self) -> float:
        return self.now


clock = Clock()


@pytest.mark.parametrize(
    ("alone", "each", "gradients", "batched"),
    [(0.001, 0.0005, 1000, 6), (0.001, 0.001, 1000, 1), (0.001, 0.002, 1000, 1), (1.0, 0.1, 200, 1), (1.0, 0.1, 2000, 6)],
    ids=["faster", "as fast", "slower", "too dear to try", "dear, in a long run"],
)  # fmt: skip
def test_gradients_are_batched_if_that_is_measured_to_be_faster(
    alone: float, each: float, gradients: int, batched: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gradients_module, "time", clock)
    counted = Counting(alone, each)
    assert isinstance(counted, Batched)
    points = [Point(counted, counted.x0(), worker, 0) for worker in range(8)]
    computed = Gradients(counted, AUTO, 1, gradients)
    assert len(computed(points)) == computed.largest == batched
    counted.calls.clear()
    assert len(computed(points)) == batched
    assert counted.calls == [batched], "there was a second trial"


def test_by_default_nothing_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a clock were read, the result could depend on what else the machine does."""

    def read() -> float:
        raise AssertionError("a clock was read")

    for name in ("perf_counter", "monotonic", "process_time", "thread_time", "time"):
        monkeypatch.setattr(time, name, read)
        monkeypatch.setattr(time, f"{name}_ns", read)
    run = ob.simulate(ob.methods.DanaZero(lr=0.01), ob.tasks.Digits(), ob.Cluster(4), gradients=60, evaluate_every=20)
    assert {name: run.trace.header[name] for name in ("batched", "threaded")} == {"batched": 1, "threaded": 1}
    grid = Grid(
        methods=("asgd", "sgp"), workers=(2,), seeds=(0, 1), gradients=30, evaluations=1, task=ob.tasks.Digits()
    )
    assert {cell.trace.header["batched"] for cell in compare(grid, jobs=1).cells} == {1}


def test_warnings_of_the_trial_are_dropped_and_those_of_the_module_are_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    """In the first run each measurement is slower than the last, so gradients are not batched. In the second they are.

    Torch warns of operations that are slow in a batch. These warnings are dropped, in the trial and later.
    """

    class Warns(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(108, 4)

        def forward(self, x: Tensor) -> Tensor:
            warnings.warn("the module's own", UserWarning, stacklevel=1)
            q = x.reshape(len(x), 1, 9, 12)
            return self.layer(nn.functional.scaled_dot_product_attention(q, q, q).flatten(1))

    for batched, seconds in (
        (1, map(float, itertools.accumulate(itertools.repeat(9), mul))),
        (4, itertools.count(9.0, -1.0)),
    ):
        monkeypatch.setattr(gradients_module, "_timed", lambda act, seconds=seconds: (act(), next(seconds)))
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            run = ob.simulate(ob.methods.ASGD(lr=0.01), problem(Warns), ob.Cluster(4), gradients=400, batched="auto")
        assert run.trace.header["batched"] == batched
        assert {str(warning.message) for warning in caught} == {"the module's own"}


@pytest.mark.parametrize("net", [branching, attentive])
def test_gradients_that_cannot_be_batched_or_would_change_are_computed_singly(net: object) -> None:
    """One module branches on a value. The other draws dropout in the order of a memory layout that batching changes."""
    run = ob.simulate(ob.methods.ASGD(lr=0.01), problem(net), ob.Cluster(4), gradients=200, batched="auto")
    assert run.trace.header["batched"] == 1


GRID = Grid(methods=("asgd", "sgp"), workers=(4,), seeds=(0, 1, 2), gradients=60, task=ob.tasks.Digits())


def test_a_comparison_batches_all_seeds() -> None:
    assert [len(keys) for keys in GRID.groups(GRID.batch_sizes(50))] == [3, 3]
    assert [len(keys) for keys in GRID.groups(GRID.batch_sizes(1))] == [1] * 6
    for batched in (1, 50):
        assert {cell.trace.header["batched"] > 1 for cell in compare(GRID, jobs=1, batched=batched).cells} == {
            batched > 1
        }


@pytest.mark.matrix(shown="experiment/test_experiment.py::test_the_number_of_processes_does_not_matter")
def test_a_comparison_with_batched_gradients_does_not_depend_on_the_number_of_processes() -> None:
    assert compare(GRID, jobs=1, batched=50) == compare(GRID, jobs=2, batched=50)


def test_a_rerun_of_a_trace_with_batched_gradients_has_the_same_bits() -> None:
    run = ob.simulate(ob.methods.DanaZero(lr=0.01), ob.tasks.Digits(), ob.Cluster(4), gradients=100, batched=4)
    assert rerun(run.trace).trace == run.trace


@pytest.mark.parametrize("method", matrix_except(METHODS, METHODS[0], METHODS[3]), ids=lambda m: m.name)
def test_a_run_with_threaded_gradients_equals_one_with_single_gradients(method: ob.Method) -> None:
    """With dropout, batch statistics, augmentation, and evaluations during the run."""
    cluster = ob.Cluster(4, ob.Gamma(1.0, 0.3), faults=(ob.Crashes(0.02, 3.0),))
    threads, state = torch.get_num_threads(), torch.get_rng_state()
    runs = [
        ob.simulate(method, problem(convolutional, flip), cluster, gradients=60, evaluate_every=7, threaded=n)
        for n in (1, 3, 3)
    ]
    assert torch.get_num_threads() == threads
    assert torch.equal(torch.get_rng_state(), state)
    torch.testing.assert_close(runs[1].x, runs[0].x, rtol=1e-8, atol=1e-10)
    for name in ("seconds", "worker", "step", "lag"):
        assert torch.equal(runs[1].trace.column(name), runs[0].trace.column(name))
    assert runs[2].trace == runs[1].trace
    assert [run.trace.header["threaded"] for run in runs] == [1, 3, 3]


def test_runs_side_by_side_with_threaded_gradients_equal_the_same_runs_alone() -> None:
    base, method, cluster = problem(convolutional), ob.methods.DanaZero(lr=0.01), ob.Cluster(4)
    tasks = [base, base.with_seed(1)]
    results = run_all([Simulation(method, task, cluster, 40, task.seed, threaded=2) for task in tasks])
    for task, run in zip(tasks, results, strict=True):
        assert isinstance(run, ob.Run)
        assert run.trace == ob.simulate(method, task, cluster, gradients=40, seed=task.seed, threaded=2).trace


def test_random_numbers_of_the_backward_pass_are_the_same_in_threads() -> None:
    """Stochastic rounding of gradients draws such numbers."""
    runs = [
        ob.simulate(
            ob.methods.ASGD(lr=0.01),
            problem(lambda: PlainThen(in_backward_pass(add_noise))),
            ob.Cluster(4),
            gradients=30,
            threaded=n,
        )
        for n in (1, 2)
    ]
    torch.testing.assert_close(runs[1].x, runs[0].x, rtol=1e-10, atol=1e-12)


def add_noise(g: Tensor) -> Tensor:
    return g + torch.rand_like(g)


def test_a_callback_may_draw_from_torchs_generator_while_threads_use_it() -> None:
    """Neither the callback's random numbers nor the run's change, although both come from the same generator."""

    def run(watch: Callable[[object], object] | None) -> ob.Trace:
        method, cluster = ob.methods.ASGD(lr=0.01), ob.Cluster(4)
        return ob.simulate(method, problem(convolutional), cluster, gradients=80, threaded=2, watch=watch).trace

    quiet, drawn = run(None), list[Tensor]()
    torch.manual_seed(3)
    assert run(lambda event: drawn.append(torch.rand(2))) == quiet
    torch.manual_seed(3)
    assert torch.equal(torch.stack(drawn), torch.stack([torch.rand(2) for _ in drawn]))


@pytest.mark.parametrize("norm", [nn.utils.weight_norm, nn.utils.spectral_norm])
@pytest.mark.filterwarnings("ignore:.*weight_norm.* is deprecated", "ignore:.*changes its buffers.*weight_u")
def test_modules_that_cannot_be_copied_or_recorded_can_be_simulated(norm: Callable[[nn.Module], nn.Module]) -> None:
    """Torch's old norms put a tensor with an autograd history into the module."""

    def net() -> nn.Module:
        return nn.Sequential(norm(nn.Conv2d(3, 4, 3)), nn.ReLU(), nn.Flatten(), norm(nn.Linear(64, 4)))

    runs = [
        ob.simulate(ob.methods.ASGD(lr=0.01), problem(net), ob.Cluster(4), gradients=40, **options)
        for options in ({"batched": 1}, {"threaded": 2}, {"batched": "auto"})
    ]
    for run in runs:
        torch.testing.assert_close(run.x, runs[0].x, rtol=1e-8, atol=1e-10)


@pytest.mark.parametrize(
    ("seconds", "threaded"), [((3.0, 4.0, 3.2), 2), ((3.0, 4.0, 3.4), 1)], ids=["slower", "faster"]
)
def test_gradients_are_threaded_if_single_ones_are_measured_to_be_slower(
    seconds: tuple[float, ...], threaded: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """``seconds`` are the measured times of single gradients and of two rounds in threads."""
    measured = itertools.cycle(seconds)
    monkeypatch.setattr(gradients_module, "_timed", lambda act: (act(), next(measured)))
    base, before = problem(convolutional), torch.get_num_threads()
    points = [Point(base, base.x0(), worker, 0) for worker in range(4)]
    torch.set_num_threads(2)
    try:
        assert gradients_module._tried_threads(base, points, 25) == threaded
        assert gradients_module._tried_threads(base, points, 24) == 1, "the trial costs too much of a run, but was made"
        assert torch.get_num_threads() == 2
    finally:
        torch.set_num_threads(before)


class Meeting:
    """A problem whose gradients wait for each other in pairs, so they must be computed at the same time."""

    def __init__(self) -> None:
        self.both = threading.Barrier(2, timeout=60)

    def x0(self) -> Tensor:
        return torch.zeros(3)

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        return x + 1, torch.zeros(())

    def grads(self, points: Sequence[Point]) -> tuple[Tensor, Tensor]:
        raise AssertionError("no gradients are batched")

    def threaded_grad(self, point: Point) -> Callable[[], tuple[Tensor, Tensor]]:
        def gradient() -> tuple[Tensor, Tensor]:
            self.both.wait()
            return self.grad(point.x, point.worker, point.step)

        return gradient

    def batch_key(self) -> object:
        return self

    def with_seed(self, seed: int) -> Meeting:
        return self

    def max_batched(self, point: Point) -> int:
        return 1

    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {}


def test_threaded_gradients_are_computed_at_the_same_time() -> None:
    run = ob.simulate(ob.methods.ASGD(lr=0.01), Meeting(), ob.Cluster(2, ob.Fixed(1.0)), gradients=6, threaded=2)
    assert len(run.trace) == 6


def test_an_error_in_a_threaded_gradient_reaches_the_caller() -> None:
    def fail(outputs: Tensor) -> Tensor:
        raise KeyError("what the module says")

    threads = torch.get_num_threads()
    with pytest.raises(KeyError, match="what the module says"):
        ob.simulate(ob.methods.ASGD(lr=0.01), problem(lambda: PlainThen(fail)), ob.Cluster(4), gradients=20, threaded=2)
    assert torch.get_num_threads() == threads


def test_gradients_cannot_be_both_batched_and_threaded() -> None:
    with pytest.raises(ValueError, match="one of them must be 1"):
        ob.simulate(ob.methods.ASGD(), problem(), ob.Cluster(4), gradients=9, batched=2, threaded=2)


@pytest.mark.parametrize("batched", [0, -1, 1.5, "2", None])
def test_a_wrong_number_of_batched_gradients_is_refused(batched: object) -> None:
    with pytest.raises(ValueError, match="batched"):
        ob.simulate(ob.methods.ASGD(), ob.tasks.Quadratic(), gradients=1, batched=batched)  # type: ignore[arg-type]


def test_a_problem_without_batched_gradients_computes_one_at_a_time() -> None:
    run = ob.simulate(ob.methods.ASGD(lr=0.01), ob.tasks.Quadratic(), ob.Cluster(3), gradients=9, batched=4)
    assert run.trace.header["batched"] == 1


@pytest.mark.usefixtures("small_mnist")
@pytest.mark.filterwarnings("ignore:MNIST")
def test_the_convolutional_net_of_mnist_can_be_batched() -> None:
    grid = ob.Grid(("gem",), ob.tasks.Mnist(batch=4), workers=(4,), gradients=8, evaluations=1)
    single, batched = (ob.compare(grid, jobs=1, batched=n).cells[0].figures["loss"] for n in (1, 4))
    assert batched == pytest.approx(single, rel=1e-4)
