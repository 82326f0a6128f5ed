"""Requirements on every method. The tests run over all classes in the methods folder and name none of them."""

import ast
import copy
import dataclasses
import inspect
import math
import pickle
import re
import textwrap
from collections.abc import Callable
from typing import Any, get_type_hints

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat.core.lr import with_lr
from offbeat.core.master import Correction
from offbeat.core.problem import UNNAMED
from offbeat.core.schedule import Constant
from offbeat.core.values import parse
from tests.support.bowl import Bowl
from tests.support.cases import matrix_pairs

pytestmark = [pytest.mark.quick, pytest.mark.sweep]

METHODS = ob.methods.all_methods()
SERVER = [cls for cls in METHODS if issubclass(cls, ob.ServerMethod)]
VALUES = [cls for name in ob.methods.__all__ if dataclasses.is_dataclass(cls := getattr(ob.methods, name))]
VALUES = [cls for cls in VALUES if cls.__module__.startswith(ob.methods.__name__)]  # methods and their parts
CONSTRUCTORS = {
    name: value for space in (ob, ob.methods) for name, value in vars(space).items() if isinstance(value, type)
}

BOWL = Bowl()


def named(cls: type) -> str:
    return cls.__name__


each_method = pytest.mark.parametrize("cls", METHODS, ids=named)
each_server_method = pytest.mark.parametrize("cls", SERVER, ids=named)
each_value = pytest.mark.parametrize("cls", VALUES, ids=named)


def numbers(cls: type) -> dict[str, Any]:
    """The fields of ``cls`` that hold a number, with their defaults."""
    hints = get_type_hints(cls)
    found = {f.name: f.default for f in dataclasses.fields(cls)}
    kinds = {name: {hints[name], *getattr(hints[name], "__args__", ())} for name in found}
    return {name: default for name, default in found.items() if kinds[name] & {int, float} and bool not in kinds[name]}


def simulate(method: ob.Method, **options: Any) -> ob.Run:
    cluster = ob.Cluster(4, ob.Gamma(cv=0.3))
    return ob.simulate(method, BOWL, **{"cluster": cluster, "gradients": 300} | options)


# ---------------------------------------------------------------- values


def test_methods_and_their_parts_are_found() -> None:
    assert len(METHODS) == len(set(METHODS)) >= 10
    assert SERVER
    assert set(METHODS) < set(VALUES)
    assert sum(issubclass(cls, Correction) for cls in VALUES) >= 4


@each_value
def test_every_method_and_part_is_a_value(cls: type) -> None:
    """It needs no arguments, equals its copies, can be hashed and pickled, is frozen, and can be read from its repr."""
    value = cls()
    assert value == cls()
    assert hash(value) == hash(cls())
    assert pickle.loads(pickle.dumps(value)) == value
    assert copy.deepcopy(value) == value
    assert eval(repr(value), dict(CONSTRUCTORS)) == value
    assert parse(repr(value), CONSTRUCTORS) == value
    for field in dataclasses.fields(cls):
        with pytest.raises(dataclasses.FrozenInstanceError):
            setattr(value, field.name, getattr(value, field.name))


@each_method
def test_the_repr_has_every_hyper_parameter(cls: type[ob.Method]) -> None:
    method = with_lr(cls(), 0.123 * ob.Warmup(7))
    assert parse(repr(method), CONSTRUCTORS) == method
    assert method == cls() or "0.123" in repr(method)


@each_method
def test_the_first_argument_is_the_rate_or_what_the_method_is_built_on(cls: type[ob.Method]) -> None:
    assert next(iter(inspect.signature(cls).parameters)) in ("lr", "rule", "inner", "method")


@each_method
def test_every_method_has_a_name_on_the_command_line(cls: type[ob.Method]) -> None:
    """The name is unique and in kebab case. The method is found by it and by the name of its class."""
    assert re.fullmatch(r"[a-z0-9]+(-[a-z0-9]+)*", cls.name)
    assert [other for other in METHODS if other.name.replace("-", "") == cls.name.replace("-", "")] == [cls]
    assert cls.name.replace("-", "") == cls.__name__.lower()
    assert ob.methods.find(cls.name) is ob.methods.find(cls.__name__) is cls
    assert getattr(ob.methods, cls.__name__) is cls


def test_the_error_for_an_unknown_name_suggests_similar_ones() -> None:
    name = METHODS[0].name
    with pytest.raises(ValueError, match=rf"unknown method '{name}x': did you mean .*{name}"):
        ob.methods.find(name + "x")


INVALID_VALUES: dict[str, tuple[Any, ...]] = {
    # in addition to -1 and nan, which are invalid for all numbers
    "lr": (0, math.inf, "fast"),
    "momentum": (1.0, 1.5),
    "weight_decay": (math.inf,),
    "period": (0, 1.5, math.inf),
    "beta": (1.5,),
    "kappa": (0.0, math.inf),
    "eps": (0.0,),
    "betas": ((1.0, 0.9), (0.9, -0.1), (0.9,)),
}
REFUSED = [
    pytest.param(cls, field, value, id=f"{cls.__name__}-{field}-{value}")
    for cls in VALUES
    for field in numbers(cls) | {"betas": None}
    if field in {f.name for f in dataclasses.fields(cls)}
    for value in ((-1, math.nan) if field != "betas" else ()) + INVALID_VALUES.get(field, ())
]


@pytest.mark.parametrize(("cls", "field", "value"), REFUSED)
def test_a_bad_value_is_refused_by_name(cls: type, field: str, value: Any) -> None:
    """The ``ValueError`` names the class, the field, the value and the cure."""
    with pytest.raises(ValueError, match=r"must .") as error:
        cls(**{field: value})
    assert str(error.value).startswith(f"{cls.__name__}.{field} = {value!r}: ")


# ---------------------------------------------------------------- the text


@each_value
def test_the_docstring_cites_the_paper(cls: type) -> None:
    """It has the authors, and an arXiv number or a venue and year."""
    text = cls.__dict__["__doc__"]
    assert re.search(r"arXiv:\d{4}\.\d{4,5}|\b[A-Z]{3,}\w* (19|20)\d\d\b", text), (
        "the docstring has neither an arXiv number nor a venue and year"
    )
    assert re.search(r"[A-Z]\w+( et al)?[.,]", text), "the docstring does not name the authors"


@each_method
def test_the_docstring_says_what_differs_from_the_paper(cls: type[ob.Method]) -> None:
    text = " ".join(cls.__dict__["__doc__"].split())
    assert re.search(r"Differences from the paper: \w.{10}", text)
    assert re.search(r"[Ee]valuat", text), "the docstring does not say at which point the model is evaluated"
    assert "eight decay" in text, "the docstring does not say where weight decay acts, or that there is none"


@each_value
def test_every_field_has_a_docstring(cls: type) -> None:
    """It follows the field, and is also the help of its flag on the command line."""
    for owner in cls.__mro__[:-1]:
        if not dataclasses.is_dataclass(owner):
            continue
        body = ast.parse(textwrap.dedent(inspect.getsource(owner))).body[0].body
        for node, after in zip(body, [*body[1:], None], strict=True):
            if not isinstance(node, ast.AnnAssign) or "KW_ONLY" in ast.unparse(node.annotation):
                continue
            has_docstring = (
                isinstance(after, ast.Expr)
                and isinstance(after.value, ast.Constant)
                and isinstance(after.value.value, str)
            )
            assert has_docstring, f"{owner.__name__}.{ast.unparse(node.target)} has no docstring below it"
            assert len(after.value.value) > 10


@each_value
def test_no_method_is_a_bundle_of_flags(cls: type) -> None:
    """Variants are classes of their own: no field is a free string, and no handler checks types."""
    hints = get_type_hints(cls)
    for field in dataclasses.fields(cls):
        kinds = {hints[field.name], *getattr(hints[field.name], "__args__", ())}
        is_pattern = (cls, field.name) == (ob.EmbeddingsApart, "names")
        assert is_pattern or str not in kinds, f"{cls.__name__}.{field.name} is a flag"
    calls = [n for n in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(cls)))) if isinstance(n, ast.Call)]
    assert not {"isinstance", "issubclass", "type", "hasattr"} & {ast.unparse(call.func) for call in calls}


# ---------------------------------------------------------------- whole runs


@each_method
@pytest.mark.further
def test_a_run_has_the_same_bits_each_time_and_others_with_another_seed(cls: type[ob.Method]) -> None:
    a, b, other = (simulate(with_lr(cls(), 0.01), gradients=100, seed=seed) for seed in (3, 3, 4))
    assert torch.equal(a.x, b.x)
    assert a.trace == b.trace
    assert a.seconds == b.seconds
    assert a.figures == b.figures
    assert other.trace != a.trace
    # the result of other methods may not depend on the order of workers
    if issubclass(cls, ob.ServerMethod) and not cls.gated:
        assert not torch.equal(other.x, a.x)


@each_method
@pytest.mark.further
def test_every_method_converges(cls: type[ob.Method]) -> None:
    """With four uneven workers on a noisy convex problem, the loss falls below a tenth of its first value."""
    run = simulate(with_lr(cls(), 0.02), gradients=800)
    assert run.figures["loss"] < 0.1 * BOWL.evaluate(BOWL.x0())["loss"]


@pytest.mark.parametrize(("cls", "dtype"), matrix_pairs(METHODS, [torch.float32, torch.float64]))
def test_the_parameters_keep_their_dtype_under_a_schedule(cls: type[ob.Method], dtype: torch.dtype) -> None:
    """The rate is 0 at first, as in the warm-up of many scripts."""
    method = with_lr(cls(), ob.Sequence(Constant(0.0), 5, 0.01 * ob.Warmup(30) * ob.Cosine(200, floor=0.1)))
    run = ob.simulate(method, Bowl(dtype=dtype), ob.Cluster(4), gradients=100)
    assert run.x.dtype == dtype
    assert run.x.shape == BOWL.x0().shape
    assert run.figures["loss"] < BOWL.evaluate(BOWL.x0())["loss"]


@each_method
def test_a_schedule_changes_the_result(cls: type[ob.Method]) -> None:
    steady, falling = (with_lr(cls(), lr) for lr in (0.01, 0.01 * ob.Cosine(200)))
    if steady != falling:
        assert not torch.equal(simulate(steady, gradients=80).x, simulate(falling, gradients=80).x)


@each_method
@pytest.mark.further
def test_workers_may_join_leave_and_crash(cls: type[ob.Method]) -> None:
    """The run takes all its gradients, and ends with a lower loss than at its start."""
    events = (ob.Join(3, 5.5), ob.Leave(1, 10.0), ob.Crash(0, 20.0), ob.Join(0, 30.0), ob.Crash(2, 40.0))
    run = simulate(with_lr(cls(), 0.01), cluster=ob.Cluster(3, ob.Gamma(cv=0.3), events))
    assert bool(torch.isfinite(run.x).all())
    assert run.figures["loss"] < BOWL.evaluate(BOWL.x0())["loss"]
    assert sorted(i.what for i in run.trace.incidents) == ["crashed", "crashed", "joined", "joined", "left"]
    assert len(run.trace) == 300


# ---------------------------------------------------------------- handlers


def leaves(tree: Any) -> list[Tensor]:
    if isinstance(tree, Tensor):
        return [tree]
    branches = tree.values() if isinstance(tree, dict) else tree if isinstance(tree, tuple | list) else ()
    return [leaf for branch in branches for leaf in leaves(branch)]


def shape(tree: Any) -> Any:
    """The structure, shapes and dtypes of a state, which must be constant for kernels that write into spare buffers."""
    if isinstance(tree, Tensor):
        return tuple(tree.shape), tree.dtype
    assert isinstance(tree, tuple), f"a state holds {tree!r}: only tensors and tuples of them are allowed"
    if ".added_moves." in type(tree).__module__:  # it makes its own snapshots, so it may hold plain values
        return type(tree), [shape(t) for t in leaves(tree)]
    return type(tree), [shape(branch) for branch in tree]


def pure(handler: Callable[..., Any], *args: Any) -> Any:
    """Call ``handler`` twice, and check that it does not change its arguments and draws no random numbers."""
    copies = {id(t): t.clone() for t in leaves(args)}  # far faster than their `deepcopy`
    before = copy.deepcopy(args, copies | {id(UNNAMED): UNNAMED})  # which is read-only, and cannot be copied
    result = handler(*args)
    after, kept = leaves(args), leaves(before)
    assert [(t.shape, t.dtype) for t in after] == [(t.shape, t.dtype) for t in kept]
    assert all(torch.equal(a, b) for a, b in zip(after, kept, strict=True)), (
        f"{handler.__qualname__} changed an argument"
    )
    again = handler(*before)
    assert all(torch.equal(a, b) for a, b in zip(leaves(result), leaves(again), strict=True)), (
        "two equal calls have different results"
    )
    return result


WORKER_STATE = ("init", "local", "pull", "load", "restart", "merge", "receive", "settle", "absorb")
"""Handlers that return the whole state of a worker, and nothing else."""


def checked(method: ob.Method, seen: list[set[str]]) -> ob.Method:
    """The method with every public function wrapped in `pure`, and with its inner method wrapped alike, if it has one.

    For each of these methods, a set with the shapes of the workers' states is added to ``seen``.
    """
    shapes: set[str] = set()
    seen.append(shapes)

    def wrap(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def handler(self: ob.Method, *args: Any) -> Any:
            result = pure(lambda *a: function(self, *a), *args)
            if name in WORKER_STATE:
                shapes.add(repr(shape(result)))
            return result

        return handler

    public = {name: f for name, f in inspect.getmembers(type(method), inspect.isfunction) if not name.startswith("_")}
    wrapped = object.__new__(type("Checked", (type(method),), {name: wrap(name, f) for name, f in public.items()}))
    wrapped.__dict__.update(method.__dict__)
    if hasattr(method, "inner"):
        wrapped.__dict__["inner"] = checked(method.inner, seen)
    return wrapped


@each_method
def test_handlers_are_pure_in_a_run_in_which_workers_join_and_leave(cls: type[ob.Method]) -> None:
    """No handler changes an argument or draws random numbers, and the workers' states keep their shapes."""
    seen: list[set[str]] = []
    events = (ob.Join(3, 3.5), ob.Leave(1, 6.0), ob.Crash(0, 7.0))
    cluster = ob.Cluster(3, ob.Gamma(cv=0.3), events)
    method = with_lr(cls(), 0.01 * ob.Warmup(5))
    run = simulate(checked(method, seen), cluster=cluster, gradients=40)
    assert [len(shapes) for shapes in seen] == [1] * len(seen)
    assert torch.equal(run.x, simulate(method, cluster=cluster, gradients=40).x)


SETTINGS = {
    "float32": (torch.float32, 0.01),
    "float64": (torch.float64, 0.01),
    "schedule": (torch.float32, 0.01 * ob.Warmup(5)),
}


@pytest.mark.parametrize(("cls", "setting"), matrix_pairs(SERVER, SETTINGS))
def test_server_handlers_are_pure_and_keep_the_shapes_of_states(cls: type[ob.ServerMethod], setting: str) -> None:
    """Also when workers leave and join."""
    dtype, lr = SETTINGS[setting]
    method, bowl = with_lr(cls(), lr), Bowl(dtype=dtype)
    x0 = bowl.x0()
    s = pure(method.init_server, x0)
    own_states, workers, first, visits, shapes = {}, {}, set(), set(), (shape(s), None, None)
    for t in range(24):
        i = t % 3
        if t == 12:
            s = pure(method.leave, s, own_states.pop(i))
            assert shape(s) == shapes[0]
            del workers[i]
        if i not in workers:
            s, own_states[i], reply = pure(method.admit, s)
            workers[i] = pure(method.init, reply)
            first.add(repr(shape(reply)))
            shapes = (shapes[0], shapes[1] or shape(own_states[i]), shapes[2] or shape(workers[i]))
            assert (shape(s), shape(own_states[i]), shape(workers[i])) == shapes
        for step in range(method.period):
            point = pure(method.params, workers[i])
            assert shape(point) == shape(x0)
            workers[i] = pure(method.local, workers[i], bowl.grad(point, i, method.period * t + step)[0])
            assert shape(workers[i]) == shapes[2]
        message = pure(method.push, workers[i])
        figures = pure(method.measure, s, own_states[i], message)
        assert all(figure.shape == () for figure in figures.values())
        s, own_states[i], reply = pure(method.serve, s, own_states[i], message)
        visits.add((method.fragment(message), repr(shape(message)), repr(shape(reply))))
        workers[i] = pure(method.pull, workers[i], reply)
        assert (shape(s), shape(own_states[i]), shape(workers[i])) == shapes
        assert shape(pure(method.master, s)) == shape(x0)
        assert all(bool(torch.isfinite(leaf).all()) for leaf in leaves((s, own_states[i], workers[i])))
    assert len(first) == 1
    assert len(visits) == len({fragment for fragment, *_ in visits}), "the messages of one fragment differ in shape"
    replies = {reply for *_, reply in visits}
    is_partial = method.fragments > 1 or method.differences
    assert first == replies or is_partial, "the first reply has another shape than later ones"


@each_server_method
def test_the_result_of_one_worker_does_not_depend_on_the_seed(cls: type[ob.ServerMethod]) -> None:
    """With one worker there is no random order: the seed changes only the times."""
    cluster = ob.Cluster(1, ob.Gamma(cv=0.3))
    a, b = (simulate(with_lr(cls(), 0.01), cluster=cluster, gradients=50, seed=seed) for seed in (1, 2))
    assert torch.equal(a.x, b.x)
    assert a.seconds != b.seconds
