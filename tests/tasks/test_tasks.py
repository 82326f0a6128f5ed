"""Problems are pure functions, their gradients are those of autograd, and their data files are checked."""

import gzip
import hashlib
import pickle
import re
import struct
import threading
import warnings
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import Dataset, IterableDataset, TensorDataset

from offbeat.core.problem import Problem
from offbeat.tasks import (
    TASKS,
    DataCorrupt,
    DataDiffers,
    DataMissing,
    Digits,
    Flat,
    Mnist,
    Quadratic,
    Supervised,
    data,
    mnist,
    supervised,
)
from offbeat.tasks.gradients.minibatches import SAMPLE

N, BATCH = 70, 8


@pytest.fixture(autouse=True)
def one_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def examples(n: int = N, seed: int = 0) -> tuple[Tensor, Tensor]:
    g = torch.Generator().manual_seed(seed)
    x = torch.randn(n, 6, generator=g)
    return x, (x.sum(1) > 0).long() + (x[:, 0] > 0).long()


def plain_net() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 12), nn.Tanh(), nn.Linear(12, 3))


def noisy_net() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 12), nn.BatchNorm1d(12), nn.ReLU(), nn.Dropout(0.5), nn.Linear(12, 3))


def jitter(inputs: Tensor, generator: torch.Generator) -> Tensor:
    return inputs.add_(torch.randn(inputs.shape, generator=generator, dtype=inputs.dtype))


def problem(model=plain_net, **fields) -> Supervised:
    settings = {"train": examples(), "test": examples(40, 1), "batch": BATCH, "dtype": torch.float64} | fields
    return Supervised(model=model, loss=F.cross_entropy, **settings)


def equal(a: tuple[Tensor, Tensor], b: tuple[Tensor, Tensor]) -> bool:
    return torch.equal(a[0], b[0]) and torch.equal(a[1], b[1])


each_problem = pytest.mark.parametrize(
    "make",
    [
        partial(problem, plain_net),
        partial(problem, noisy_net),
        partial(problem, noisy_net, augment=jitter),
        Digits,
        Quadratic,
        partial(Quadratic, noise=0.5, dtype="float32"),
    ],
    ids=["plain", "noisy", "augmented", "digits", "quadratic", "quadratic32"],
)


# --- purity


@each_problem
def test_a_gradient_is_a_pure_function(make):
    a, b = make(), make()
    assert isinstance(a, Problem)
    x = a.x0()
    y = x + 0.1
    calls = [(x, 0, 0), (y, 0, 1), (x, 1, 0), (x, 0, 25), (y, 3, 200)]
    first = [a.grad(*call) for call in calls]
    evaluated = a.evaluate(x)
    torch.rand(7)  # unrelated use of the global generator
    a.evaluate(y)
    for call, result in reversed(list(zip(calls, first, strict=True))):
        assert equal(a.grad(*call), result)
        assert equal(b.grad(*call), result)
    assert a.evaluate(x) == evaluated == b.evaluate(x)
    assert torch.equal(a.x0(), x)
    assert torch.equal(b.x0(), x)


@each_problem
def test_gradients_differ_between_steps_workers_and_seeds(make):
    p = make()
    x = p.x0() + 0.01
    grads = [p.grad(x, w, s)[0] for w in range(3) for s in (0, 1, 2, 40, 41)]
    grads += [replace(p, seed=1).grad(x, 0, 0)[0]]
    for i, g in enumerate(grads):
        assert not any(torch.equal(g, h) for h in grads[:i])


@each_problem
def test_a_gradient_changes_neither_the_random_state_nor_its_arguments(make):
    torch.manual_seed(5)
    torch.rand(3)
    before = torch.get_rng_state()
    p = make()
    x = p.x0()
    original = x.clone()
    g, loss = p.grad(x, 0, 0)
    p.evaluate(x)
    assert torch.equal(torch.get_rng_state(), before)
    assert torch.equal(x, original)
    assert torch.equal(p.x0(), original)
    assert g.shape == x.shape
    assert g.dtype == x.dtype
    assert loss.shape == ()
    assert not g.requires_grad
    assert not loss.requires_grad
    copied = g.clone()
    p.grad(x, 0, 1)
    assert torch.equal(g, copied), "the next gradient overwrites this one"
    torch.manual_seed(5)
    torch.rand(3)
    assert torch.equal(torch.get_rng_state(), before)


def test_dropout_and_augmentation_differ_between_workers_and_steps():
    # All minibatches have the same rows, so only dropout or augmentation can change the loss.
    one_batch = {"train": examples(BATCH), "batch": BATCH}
    p = problem(lambda: nn.Sequential(nn.Dropout(0.5), plain_net()), **one_batch)
    x = p.x0()
    losses = {float(p.grad(x, w, s)[1]) for w in range(2) for s in range(4)}
    assert len(losses) == 8
    augmented = problem(augment=jitter, **one_batch)
    rows = [augmented.minibatch(0, s)[0].sum().item() for s in range(4)]
    assert len(set(rows)) == 4
    assert torch.equal(augmented.train[0], examples(BATCH)[0]), "augmentation in place changes the data set"
    deterministic = problem(**one_batch)
    assert len({round(float(deterministic.grad(x, 0, s)[1]), 9) for s in range(4)}) == 1


def test_augmentation_may_use_the_default_generator():
    p = problem(augment=lambda inputs, _: inputs + torch.randn_like(inputs))
    batch = p.minibatch(0, 3)
    torch.rand(1)
    assert equal(p.minibatch(0, 3), batch)
    assert not torch.equal(p.minibatch(0, 4)[0], batch[0])


def test_an_error_in_the_loss_does_not_change_later_results():
    fail = [False]

    def loss(out: Tensor, y: Tensor) -> Tensor:
        if fail[0]:
            raise KeyError("user")
        return F.cross_entropy(out, y)

    p = Supervised(noisy_net, loss, examples(), examples(), batch=BATCH)
    x = p.x0()
    gradient, figures, state = p.grad(x, 0, 0), p.evaluate(x), torch.get_rng_state()
    fail[0] = True
    for call in (partial(p.grad, x, 0, 0), partial(p.evaluate, x)):
        with pytest.raises(KeyError, match="user"):
            call()
    fail[0] = False
    assert torch.equal(torch.get_rng_state(), state)
    assert equal(p.grad(x, 0, 0), gradient)
    assert p.evaluate(x) == figures


def test_gradients_are_the_same_in_several_threads():
    p, q = problem(noisy_net, augment=jitter), problem(noisy_net)
    x = p.x0()
    expected = {(r, w, s): r.grad(x + w, w, s) for r in (p, q) for w in range(3) for s in range(8)}
    differences = []

    def work(r: Supervised, w: int) -> None:
        differences.extend((w, s) for s in range(8) if not equal(r.grad(x + w, w, s), expected[r, w, s]))

    threads = [threading.Thread(target=work, args=(r, w)) for r in (p, q) for w in range(3)]
    for t in threads:
        t.start()
    for t in threads:
        t.join()
    assert not differences


def test_gradients_are_computed_inside_no_grad():
    p = problem()
    with torch.no_grad():
        g = p.grad(p.x0().requires_grad_(), 0, 0)
    assert equal(g, p.grad(p.x0(), 0, 0))


# --- correctness


def test_the_gradient_is_that_of_autograd():
    p = problem()
    x = p.x0() + 0.3
    net = plain_net().double()
    vector_to_parameters(x, net.parameters())
    for worker, step in [(0, 0), (2, 11), (0, 5)]:
        inputs, targets = p.minibatch(worker, step)
        net.zero_grad()
        loss = F.cross_entropy(net(inputs), targets)
        loss.backward()
        g, reported = p.grad(x, worker, step)
        torch.testing.assert_close(g, torch.cat([q.grad.flatten() for q in net.parameters()]), rtol=1e-12, atol=1e-12)
        torch.testing.assert_close(reported, loss.detach())


def test_the_gradient_is_a_finite_difference_of_the_loss():
    p = problem(noisy_net)
    x = p.x0()
    v = torch.randn(x.shape, dtype=x.dtype, generator=torch.Generator().manual_seed(1))
    h = 1e-6
    slope = (p.grad(x + h * v, 1, 2)[1] - p.grad(x - h * v, 1, 2)[1]) / (2 * h)
    torch.testing.assert_close(p.grad(x, 1, 2)[0] @ v, slope, rtol=1e-6, atol=1e-8)


def test_a_pass_shows_each_example_once_and_passes_differ():
    inputs = torch.arange(float(N)).unsqueeze(1)
    p = problem(train=(inputs, torch.zeros(N, dtype=torch.long)))
    steps = N // BATCH

    def seen(worker: int, number: int) -> list[float]:
        return [v for s in range(steps) for v in p.minibatch(worker, number * steps + s)[0].flatten().tolist()]

    orders = [seen(w, t) for w in range(2) for t in range(2)]
    for order in orders:
        assert len(order) == len(set(order)) == steps * BATCH
    assert all(a != b for i, a in enumerate(orders) for b in orders[:i])
    assert set(orders[0]) != set(orders[1]), "all passes leave out the same examples"


def test_evaluate_is_the_mean_over_the_whole_test_set(monkeypatch):
    p = problem()
    x = p.x0() + 0.1
    whole = p.evaluate(x)
    net = plain_net().double()
    vector_to_parameters(x, net.parameters())
    inputs, targets = p.test
    out = net(inputs.double())
    assert whole["loss"] == pytest.approx(F.cross_entropy(out, targets).item())
    assert whole["accuracy"] == pytest.approx((out.argmax(1) == targets).double().mean().item())
    monkeypatch.setattr(supervised, "CHUNK", 7)
    assert p.evaluate(x) == pytest.approx(whole)


def test_the_default_metric_for_labels_is_the_accuracy():
    assert set(problem().evaluate(problem().x0())) == {"loss", "accuracy"}
    assert set(problem(metrics={}).evaluate(problem().x0())) == {"loss"}
    custom = problem(metrics={"top2": lambda out, y: (out.topk(2).indices == y[:, None]).any(1).double().mean()})
    assert 0 <= custom.evaluate(custom.x0())["top2"] <= 1
    x, y = examples()
    regression = Supervised(
        lambda: nn.Linear(6, 1), lambda o, t: F.mse_loss(o[:, 0], t), (x, y.float()), (x, y.float())
    )
    assert set(regression.evaluate(regression.x0())) == {"loss"}


# --- batch normalisation and other buffers


def test_running_statistics_are_recomputed_for_each_evaluation():
    p = problem(noisy_net, batch=10)
    x = p.x0() + 0.2
    assert x.numel() == sum(q.numel() for q in noisy_net().parameters())
    fresh = p.evaluate(x)
    for step in range(30):
        p.grad(x * step, 0, step)
    assert p.evaluate(x) == fresh

    net = noisy_net().double()
    vector_to_parameters(x, net.parameters())
    norm = net[1]
    norm.momentum = None
    net.eval()
    norm.train()
    for index in p._built.minibatches.order(SAMPLE, p.seed).split(10)[: N // 10]:
        net(p.train[0][index].double())
    net.eval()
    assert norm.num_batches_tracked == N // 10
    expected = F.cross_entropy(net(p.test[0].double()), p.test[1]).item()
    assert fresh["loss"] == pytest.approx(expected, rel=1e-9)


def test_frozen_statistics_do_not_change():
    class Frozen(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.norm, self.out = nn.BatchNorm1d(6), nn.Linear(6, 3)
            self.norm.running_mean.fill_(0.5)

        def train(self, mode: bool = True) -> Frozen:
            super().train(mode)
            self.norm.eval()
            return self

        def forward(self, x: Tensor) -> Tensor:
            return self.out(self.norm(x))

    p = problem(Frozen)
    p.grad(p.x0(), 0, 0)
    p.evaluate(p.x0())
    assert p._built.module.norm.running_mean.eq(0.5).all()


@pytest.mark.filterwarnings("ignore:.*changes its buffers calls, inner")
def test_changes_of_other_buffers_do_not_affect_later_results():
    class Counting(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.inner = nn.utils.parametrizations.spectral_norm(nn.Linear(6, 3))  # keeps an estimate in its buffers
            self.register_buffer("calls", torch.zeros(()))

        def forward(self, x: Tensor) -> Tensor:
            self.calls = self.calls + 1  # replaces the tensor
            return self.inner(x) * self.calls

    p = problem(Counting)
    x = p.x0()
    first, figures = p.grad(x, 0, 0), p.evaluate(x)
    p.grad(x, 0, 1)
    assert equal(p.grad(x, 0, 0), first)
    assert p.evaluate(x) == figures


# --- Flat


class TiedModel(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed, self.out = nn.Embedding(5, 4), nn.Linear(4, 5, bias=False)
        self.out.weight = self.embed.weight

    def forward(self, x: Tensor) -> Tensor:
        return self.out(self.embed(x))


def test_flat_views_parameters_and_takes_gradients():
    net = plain_net()
    vector = parameters_to_vector(net.parameters()).detach().clone()
    flat = Flat(net)
    assert torch.equal(flat.data, vector)
    assert torch.equal(parameters_to_vector(net.parameters()), vector)
    x, y = examples()
    loss = F.cross_entropy(net(x), y)
    loss.backward()
    expected = torch.cat([p.grad.flatten() for p in net.parameters()])
    grad = flat.take_gradient()
    assert torch.equal(grad, expected)
    assert all(p.grad is None for p in net.parameters())
    flat.data.sub_(0.1 * grad)
    assert F.cross_entropy(net(x), y) < loss
    assert torch.equal(parameters_to_vector(net.parameters()), flat.data)
    F.cross_entropy(net[2](torch.zeros(1, 12)), torch.zeros(1, dtype=torch.long)).backward()
    assert flat.take_gradient()[: 6 * 12 + 12].count_nonzero() == 0, "a missing gradient does not count as 0"


def test_flat_takes_tied_parameters_once_and_leaves_frozen_ones_out():
    tied, words = TiedModel(), torch.tensor([0, 3])
    (expected,) = torch.autograd.grad(tied(words).square().sum(), tied.parameters())
    flat = Flat(tied)
    assert flat.data.numel() == 20
    assert tied.out.weight is tied.embed.weight
    tied(words).square().sum().backward()
    torch.testing.assert_close(flat.take_gradient(), expected.flatten())
    net = plain_net()
    net[0].requires_grad_(False)
    weight = net[0].weight.clone()
    flat = Flat(net)
    assert flat.data.numel() == 12 * 3 + 3
    flat.data.zero_()
    assert torch.equal(net[0].weight, weight)


def test_flat_gathers_sparse_gradients():
    net = nn.Embedding(5, 4, sparse=True)
    flat = Flat(net)
    net(torch.tensor([1, 1, 3])).sum().backward()
    assert net.weight.grad.is_sparse
    assert flat.take_gradient().view(5, 4).sum(1).tolist() == [0, 8, 0, 4, 0]


def test_flat_does_not_depend_on_the_memory_format():
    a, b = nn.Conv2d(3, 4, 3), nn.Conv2d(3, 4, 3)
    b.load_state_dict(a.state_dict())
    b.to(memory_format=torch.channels_last)
    assert not b.weight.is_contiguous()
    x = torch.randn(2, 3, 8, 8)
    flats = [Flat(a), Flat(b)]
    a(x).square().sum().backward()
    b(x.to(memory_format=torch.channels_last)).square().sum().backward()
    assert torch.equal(flats[0].data, flats[1].data)
    torch.testing.assert_close(flats[0].take_gradient(), flats[1].take_gradient(), rtol=1e-4, atol=1e-4)


def test_flat_refuses_parameters_that_cannot_be_one_vector():
    mixed = plain_net()
    mixed[2].double()
    with pytest.raises(ValueError, match=r"2\.weight is torch\.float64.*module\.to") as error:
        Flat(mixed)
    assert "0.weight is torch.float32" in str(error.value)
    mixed[2].requires_grad_(False)
    Flat(mixed)
    meta = plain_net()
    meta[0].to("meta")
    with pytest.raises(ValueError, match="mixes dtypes or devices"):
        Flat(meta)
    with pytest.raises(ValueError, match="ReLU has no trainable parameters"):
        Flat(nn.ReLU())
    with pytest.raises(ValueError, match=r"without a shape \(weight, bias\)"):
        Flat(nn.LazyLinear(3))
    complex_ = nn.ParameterDict({"w": torch.zeros(3, dtype=torch.complex64), "v": torch.zeros(3)})
    with pytest.raises(ValueError, match=r"complex parameters \(w\).*torch\.view_as_real"):
        Flat(complex_)
    shared = nn.ModuleList([nn.Linear(2, 2), nn.Linear(2, 2)])
    shared[1].weight.data = shared[0].weight.data
    with pytest.raises(ValueError, match="same memory"):
        Flat(shared)


# --- a user's own problem


def test_a_problem_in_under_ten_lines_trains():
    x, y = examples(200)
    p = Supervised(
        model=lambda: nn.Sequential(nn.Linear(6, 16), nn.ReLU(), nn.Linear(16, 3)),
        loss=nn.functional.cross_entropy,
        train=(x, y),
        test=examples(100, 1),
    )
    at = p.x0()
    for step in range(150):
        at = at - 0.5 * p.grad(at, 0, step)[0]
    assert p.evaluate(at)["accuracy"] > 0.9


class PairDataset(Dataset):
    """Items are pairs of a tensor and a number, as in datasets of users. ``random`` items draw from torch."""

    def __init__(self, n: int = N, random: bool = False) -> None:
        self.pairs, self.random, self.reads = list(zip(*examples(n), strict=True)), random, 0

    def __len__(self) -> int:
        return len(self.pairs)

    def __getitem__(self, i: int) -> tuple[Tensor, int]:
        self.reads += 1
        x, y = self.pairs[i]
        return (x + torch.randn(6) if self.random else x), int(y)


def test_a_dataset_gives_the_same_gradients_as_its_tensors(monkeypatch):
    expected = problem()
    x = expected.x0()
    pairs = PairDataset()
    held = problem(train=pairs)
    assert equal(held.grad(x, 1, 12), expected.grad(x, 1, 12))
    reads = pairs.reads
    held.grad(x, 1, 13)
    assert pairs.reads == reads, "the items are read again"
    assert equal(problem(train=TensorDataset(*examples())).grad(x, 0, 0), expected.grad(x, 0, 0))
    monkeypatch.setattr("offbeat.tasks.supervised.HELD", 100)  # now the data set counts as too large to hold in memory
    lazy = problem(train=PairDataset(), test=PairDataset())
    assert equal(lazy.grad(x, 1, 12), expected.grad(x, 1, 12))
    assert lazy.evaluate(x) == problem(test=examples()).evaluate(x)


def test_random_items_are_drawn_again_at_each_step():
    p = problem(train=PairDataset(BATCH, random=True))
    x = p.x0()
    first = p.grad(x, 0, 0)
    assert len({float(p.grad(x, 0, s)[1]) for s in range(4)}) == 4
    assert equal(p.grad(x, 0, 0), first)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"batch": N + 1}, rf"Supervised\.batch = {N + 1}: choose 1 to {N}"),
        ({"batch": 0}, "batch = 0"),
        ({"seed": 0.5}, "seed = 0.5"),
        ({"dtype": torch.int64}, "floating-point"),
        ({"train": (torch.zeros(3, 6), torch.zeros(4))}, r"train = \[3, 4\]"),
        ({"test": (torch.zeros(0, 6), torch.zeros(0))}, "at least one example"),
        ({"train": 3}, "train = 3"),
        ({"train": type("Stream", (IterableDataset,), {"__iter__": lambda self: iter(())})()}, "__getitem__"),
        ({"model": nn.Linear(6, 3)}, "a function that builds it"),
        ({"metrics": {"loss": F.cross_entropy}}, "another name"),
    ],
)
def test_bad_fields_are_refused(fields, message):
    with pytest.raises(ValueError, match=message):
        problem(**fields)


def test_items_that_are_not_pairs_are_refused():
    with pytest.raises(ValueError, match="pairs"):
        problem(train=TensorDataset(torch.zeros(N, 6))).x0()


# --- the tasks of the library


TASK_VALUES = [
    Digits(),
    Digits(batch=7, hidden=3, seed=2, dtype="float64"),
    Mnist(batch=5),
    Quadratic(),
    Quadratic(d=1),
]


@pytest.mark.parametrize("value", TASK_VALUES, ids=repr)
def test_tasks_can_be_restored_from_their_repr_and_their_pickle(value):
    printed = eval(repr(value), {type(value).__name__: type(value)})
    assert printed == value
    assert hash(printed) == hash(value)
    assert replace(value, seed=9) != value
    if not isinstance(value, Mnist):
        g = value.grad(value.x0(), 0, 3)
        pickled = pickle.dumps(value)
        assert len(pickled) < 300, "the pickle contains what the task has built"
        loaded = pickle.loads(pickled)
        assert loaded == value
        assert equal(loaded.grad(value.x0(), 0, 3), g)


def test_the_pickle_of_a_problem_does_not_contain_what_it_has_built():
    p = problem(noisy_net)
    g = p.grad(p.x0(), 0, 0)
    pickled = pickle.dumps(p)
    used, fresh = (pickle.dumps(pickle.loads(content)) for content in (pickled, pickle.dumps(problem(noisy_net))))
    assert len(used) == len(fresh)  # pickled twice: the length depends on which equal strings are one object
    assert equal(pickle.loads(pickled).grad(p.x0(), 0, 0), g)
    assert "tensor" not in repr(p)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (partial(Digits, batch=1438), "Digits.batch = 1438"),
        (partial(Digits, hidden=0), "Digits.hidden = 0"),
        (partial(Digits, dtype="float16"), "Digits.dtype = 'float16'"),
        (partial(Mnist, batch=0), "Mnist.batch = 0"),
        (partial(Mnist, seed=None), "Mnist.seed = None"),
        (partial(Mnist, dtype="half"), "Mnist.dtype = 'half'"),
        (partial(Quadratic, d=0), "Quadratic.d = 0"),
        (partial(Quadratic, condition=0.5), "Quadratic.condition = 0.5"),
        (partial(Quadratic, condition=float("nan")), "Quadratic.condition = nan"),
        (partial(Quadratic, noise=-1), "Quadratic.noise = -1"),
        (partial(Quadratic, noise=float("inf")), "Quadratic.noise = inf"),
    ],
)
def test_bad_values_of_tasks_are_refused(make, message):
    with pytest.raises(ValueError, match=message.replace(".", r"\.") + ": (choose|must be a whole number, at least 1)"):
        make()


def test_tasks_have_names_and_every_field_is_documented():
    import inspect
    from dataclasses import fields

    for name, task in TASKS.items():
        assert name == task.__name__.lower()
        bases = [base for base in task.__mro__ if f"{base.__module__}.".startswith("offbeat.")]
        source = "".join(map(inspect.getsource, bases))
        for f in fields(task):
            lines = re.findall(rf'^    {f.name}: .*\n    """.', source, re.M)
            assert lines, f"{name}.{f.name} has no docstring"


def test_the_split_of_digits_is_fixed_and_balanced():
    digits = Digits()
    inputs, labels = digits.problem.test
    assert len(labels) == 360
    assert len(digits.problem.train[1]) == 1437
    assert labels.bincount().min() >= 34
    assert torch.equal(inputs, Digits(seed=5).problem.test[0])
    images = torch.cat([digits.problem.train[0], inputs])
    assert abs(images.mean()) < 1e-3
    assert abs(images.std() - 1) < 1e-3
    assert dict(digits.provenance) == {"sklearn.datasets.load_digits": "official"}


def test_digits_learns():
    p = Digits()
    x = p.x0()
    assert x.numel() == 75 * 128 + 10
    for step in range(300):
        x = x - 0.3 * p.grad(x, 0, step)[0]
    assert p.evaluate(x)["accuracy"] > 0.95


def test_the_error_without_scikit_learn_names_the_extra_to_install(monkeypatch):
    from offbeat.tasks import digits

    digits.load.cache_clear()
    monkeypatch.setattr(digits, "find_spec", lambda name: None)
    with pytest.raises(ImportError, match="pip install scikit-learn"):
        Digits().x0()


def test_digits_equals_the_data_set_of_scikit_learn(monkeypatch):
    """Also if scikit-learn stores its file elsewhere."""
    from offbeat.tasks import digits

    pixels, labels = digits.table()
    monkeypatch.setattr(digits.Path, "exists", lambda path: False)
    official = digits.table()
    assert torch.equal(official[0], pixels)
    assert torch.equal(official[1], labels)


def test_quadratic_has_zero_loss_and_mean_gradient_at_its_optimum():
    p = Quadratic(d=30, condition=100.0, noise=0.5)
    assert p.evaluate(p.optimum) == {"loss": 0.0, "distance": 0.0}
    grads = torch.stack([p.grad(p.optimum, w, s)[0] for w in range(20) for s in range(100)])
    assert grads.mean(0).abs().max() < 5 * 0.5 / 2000**0.5
    assert grads.std() == pytest.approx(0.5, rel=0.02)
    assert abs((grads[:-1] * grads[1:]).mean()) < 0.01, "the noise of successive steps is correlated"


def test_quadratic_follows_its_formula():
    p = Quadratic(d=5, condition=16.0, noise=0.0)
    torch.testing.assert_close(p.eigenvalues, torch.tensor([1, 1 / 2, 1 / 4, 1 / 8, 1 / 16], dtype=torch.float64))
    x = p.x0().requires_grad_()
    loss = p.grad(x, 0, 0)[1]
    loss.backward()
    torch.testing.assert_close(p.grad(x.detach(), 0, 0)[0], x.grad)
    assert p.evaluate(x.detach())["loss"] == pytest.approx(loss.item())
    assert Quadratic(d=1).eigenvalues.tolist() == [1.0]


# --- data files


def write_small_mnist(folder: Path, *, compress: bool = True, n: int = 80) -> dict[str, bytes]:
    """Write valid files in the format of MNIST with random content."""
    g = torch.Generator().manual_seed(0)
    contents = {}
    for part in ("train", "t10k"):
        pixels = torch.randint(256, (n * 784,), generator=g).tolist()
        labels = torch.randint(10, (n,), generator=g).tolist()
        contents[f"{part}-images-idx3-ubyte"] = struct.pack(">4I", 0x803, n, 28, 28) + bytes(pixels)
        contents[f"{part}-labels-idx1-ubyte"] = struct.pack(">2I", 0x801, n) + bytes(labels)
    folder.mkdir(parents=True)
    for name, content in contents.items():
        write_file(folder, name, content, compress=compress)
    return contents


def write_file(folder: Path, name: str, content: bytes, *, compress: bool = True) -> None:
    if compress:
        (folder / f"{name}.gz").write_bytes(gzip.compress(content))
    else:
        (folder / name).write_bytes(content)


@pytest.fixture
def data_folder(monkeypatch, tmp_path):
    monkeypatch.setenv("OFFBEAT_DATA", str(tmp_path))
    return tmp_path


def test_the_data_folder_is_offbeat_data_or_the_users_cache(monkeypatch, tmp_path):
    monkeypatch.setenv("OFFBEAT_DATA", str(tmp_path))
    assert data.folder() == tmp_path
    monkeypatch.delenv("OFFBEAT_DATA")
    assert data.folder().name == "offbeat"


def test_the_error_for_missing_data_names_the_files_and_their_folder(data_folder):
    with pytest.raises(DataMissing) as error:
        Mnist().x0()
    message = str(error.value)
    assert isinstance(error.value, FileNotFoundError)
    for part in (
        "train-images-idx3-ubyte",
        str(data_folder / "mnist" / "train-images-idx3-ubyte.gz"),
        str(data_folder / "MNIST/raw" / "train-images-idx3-ubyte"),
        "Y. LeCun",
        "torchvision.datasets.MNIST",
        f"put them in {data_folder / 'mnist'}",
        "OFFBEAT_DATA",
    ):
        assert part in message
    write_small_mnist(data_folder / "mnist")
    (data_folder / "mnist" / "t10k-labels-idx1-ubyte.gz").unlink()
    with pytest.raises(DataMissing, match="t10k-labels-idx1-ubyte is missing"):
        Mnist().x0()


@pytest.mark.parametrize(
    ("folder", "compress"), [("mnist", True), ("mnist", False), ("MNIST/raw", True), ("MNIST/raw", False)]
)
def test_unofficial_data_gives_one_warning_and_is_recorded(data_folder, folder, compress):
    contents = write_small_mnist(data_folder / folder, compress=compress)
    p = Mnist(batch=20)
    with pytest.warns(DataDiffers, match="MNIST: not the published content") as caught:
        x = p.x0()
    assert len(caught) == 1
    assert all(str(data_folder / folder / name) in str(caught[0].message) for name in contents)
    assert dict(p.provenance) == {n: f"differs: sha256 {hashlib.sha256(c).hexdigest()}" for n, c in contents.items()}
    images, labels = p.problem.train
    assert images.shape == (80, 1, 28, 28)
    assert bytes(images.flatten().tolist()) == contents["train-images-idx3-ubyte"][16:]
    assert bytes(labels.tolist()) == contents["train-labels-idx1-ubyte"][8:]
    other_seed = Mnist(batch=20, seed=1)
    assert other_seed.problem.train[0] is images, "the tasks do not share the images"
    state = torch.get_rng_state()
    gradient = p.grad(x, 0, 1)
    torch.rand(2)
    assert equal(p.grad(x, 0, 1), gradient)
    assert torch.equal(Mnist(batch=20).x0(), x)
    torch.set_rng_state(state)


def test_data_with_the_published_hashes_is_official_and_gives_no_warning(data_folder, monkeypatch):
    contents = write_small_mnist(data_folder / "mnist")
    hashes = {name: hashlib.sha256(content).hexdigest() for name, content in contents.items()}
    monkeypatch.setattr(mnist, "SOURCE", replace(mnist.SOURCE, files=hashes))
    assert set(Mnist(batch=20).provenance.values()) == {"official"}


def damaged(content: bytes, damage: str) -> bytes:
    compressed = gzip.compress(content)
    if damage == "cut":
        return compressed[: len(compressed) // 2]
    if damage == "flipped":
        middle = len(compressed) // 2
        return compressed[:middle] + bytes([compressed[middle] ^ 1]) + compressed[middle + 1 :]
    return {"empty": b"", "page": b"<html>moved</html>"}[damage]


@pytest.mark.parametrize("damage", ["cut", "flipped", "empty", "page"])
def test_damaged_archives_are_refused(data_folder, damage):
    name = "train-images-idx3-ubyte"
    content = write_small_mnist(data_folder / "mnist")[name]
    path = data_folder / "mnist" / f"{name}.gz"
    path.write_bytes(damaged(content, damage))
    with pytest.raises(DataCorrupt, match="Delete the file") as error:
        Mnist().x0()
    message = str(error.value)
    assert isinstance(error.value, ValueError)
    assert str(path) in message
    assert hashlib.sha256(path.read_bytes() if damage != "empty" else b"").hexdigest() in message
    assert mnist.SOURCE.files[name] in message


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("train-images-idx3-ubyte", struct.pack(">4I", 0x804, 1, 28, 28) + bytes(784), "starts with '00000804'"),
        (
            "train-images-idx3-ubyte",
            struct.pack(">4I", 0x803, 2, 28, 28) + bytes(784),
            "promises 1568 values, it has 784",
        ),
        ("train-images-idx3-ubyte", struct.pack(">4I", 0x803, 1, 32, 32) + bytes(1024), "32 x 32"),
        ("train-images-idx3-ubyte", struct.pack(">4I", 0x803, 0, 28, 28), "promises 0 values"),
        ("t10k-labels-idx1-ubyte", struct.pack(">2I", 0x801, 80) + bytes([10]) * 80, "the label 10"),
        ("t10k-labels-idx1-ubyte", struct.pack(">2I", 0x801, 79) + bytes(79), "79 labels for 80 images"),
        ("t10k-labels-idx1-ubyte", b"\0\0\x08", "starts with '000008'"),
    ],
)
def test_files_with_invalid_content_are_refused(data_folder, name, content, reason):
    write_small_mnist(data_folder / "mnist", compress=False)
    write_file(data_folder / "mnist", name, content, compress=False)
    with pytest.raises(DataCorrupt, match=reason) as error:
        Mnist().x0()
    assert hashlib.sha256(content).hexdigest() in str(error.value)
    assert mnist.SOURCE.files[name] in str(error.value)


# --- the official MNIST, if it is installed


@pytest.fixture(scope="module")
def official_mnist():
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            mnist.load(data.folder())
    except DataMissing as missing:
        pytest.skip(f"MNIST is not installed: {missing}")
    return Mnist(batch=64)


def test_mnist_is_the_official_set(official_mnist):
    images, labels = official_mnist.problem.train
    assert set(official_mnist.provenance.values()) == {"official"}
    assert images.shape == (60_000, 1, 28, 28)
    assert labels[:10].tolist() == [5, 0, 4, 1, 9, 2, 1, 3, 1, 4]
    assert (images.sum(dtype=torch.int64) / images.numel() / 255).item() == pytest.approx(0.1307, abs=1e-4)
    assert official_mnist.problem.test[0].shape == (10_000, 1, 28, 28)
    assert len(pickle.dumps(official_mnist)) < 300


def test_mnist_can_be_learned_and_its_gradients_are_repeatable(official_mnist):
    p = official_mnist
    x = p.x0()
    assert x.numel() == 163_790
    first = p.grad(x, 3, 1000)
    assert first[1].item() == pytest.approx(2.3, abs=0.1)
    v = torch.zeros_like(x)
    for step in range(100):
        v = 0.9 * v + p.grad(x, 0, step)[0]
        x = x - 0.05 * v
    assert p.evaluate(x)["accuracy"] > 0.85
    assert equal(p.grad(p.x0(), 3, 1000), first)
    assert equal(Mnist(batch=64).grad(p.x0(), 3, 1000), first)
