"""Parts of the core: descent rules, schedules, values and their parser, blocks of periodic methods, and seeds."""

import copy
import math
import pickle
import warnings
from dataclasses import FrozenInstanceError, replace
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor
from torch.optim import lr_scheduler as schedulers

import offbeat as ob
from offbeat.core.lr import Dial
from offbeat.core.schedule import rate
from offbeat.core.seeds import derive
from offbeat.core.values import parse, refuse, unknown
from tests.support.bowl import Bowl
from tests.support.cases import matrix_pairs

pytestmark = [pytest.mark.quick, pytest.mark.portable]

STEPS = 400
few_examples = settings(deadline=None, max_examples=40, derandomize=True)

# ---------------------------------------------------------------- descent rules

RULES: dict[str, tuple[type[ob.Rule], type, dict[str, Any]]] = {
    "plain": (ob.SGD, torch.optim.SGD, {}),
    "momentum": (ob.SGD, torch.optim.SGD, {"momentum": 0.9}),
    "nesterov": (ob.SGD, torch.optim.SGD, {"momentum": 0.8, "nesterov": True}),
    "weight decay": (ob.SGD, torch.optim.SGD, {"weight_decay": 0.02}),
    "all": (ob.SGD, torch.optim.SGD, {"momentum": 0.9, "nesterov": True, "weight_decay": 0.02}),
    "Adam": (ob.Adam, torch.optim.Adam, {}),
    "Adam, all": (ob.Adam, torch.optim.Adam, {"betas": (0.8, 0.99), "eps": 1e-3, "weight_decay": 0.02}),
    "Adam, no first moment": (ob.Adam, torch.optim.Adam, {"betas": (0.0, 0.9)}),
    "AdamW": (ob.AdamW, torch.optim.AdamW, {}),
    "AdamW, all": (ob.AdamW, torch.optim.AdamW, {"betas": (0.8, 0.99), "eps": 1e-3, "weight_decay": 0.2}),
}


@pytest.mark.parametrize(("case", "scheduled"), matrix_pairs(RULES, [False, True]))
def test_a_rule_equals_its_torch_optimizer(case: str, scheduled: bool) -> None:
    """They are equal to rounding, also with a schedule. The rule does not change its arguments."""
    cls, optimizer_class, hyper = RULES[case]
    bowl = Bowl()
    schedule = ob.Cosine(STEPS, floor=0.1) if scheduled else ob.Constant(1.0)
    rule = cls(0.03 * schedule if scheduled else 0.03, **hyper)
    x = bowl.x0()
    parameter = torch.nn.Parameter(x.clone())
    optimizer = optimizer_class([parameter], lr=0.03, **hyper)
    scheduler = schedulers.LambdaLR(optimizer, lambda t: float(schedule(t)))
    state = rule.init(x)
    for t in range(STEPS):
        g = bowl.grad(x, 0, t)[0]
        before = [t.clone() for t in (*state, x, g)] if t < 3 else []
        new_state, new_x = rule.step(state, x, g)
        assert all(torch.equal(a, b) for a, b in zip((*state, x, g), before, strict=False))
        state, x = new_state, new_x
        parameter.grad = bowl.grad(parameter.detach().clone(), 0, t)[0]
        optimizer.step()
        scheduler.step()
        assert float((x - parameter.detach()).norm()) <= 1e-12 * float(x.norm())
    assert float(state.step) == STEPS


@pytest.mark.parametrize("case", RULES)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_rule_keeps_dtypes_and_shapes(case: str, dtype: torch.dtype) -> None:
    cls, _, hyper = RULES[case]
    rule = cls(0.03 * ob.Warmup(3), **hyper)
    x = torch.ones(3, dtype=dtype)
    state = rule.init(x)
    after, y = rule.step(state, x, 2 * x)
    assert (y.dtype, y.shape) == (dtype, x.shape)
    assert [(t.dtype, t.shape) for t in after] == [(t.dtype, t.shape) for t in state]


# ---------------------------------------------------------------- schedules

SCHEDULES: list[ob.Schedule] = [
    ob.Constant(0.3),
    ob.Warmup(7),
    ob.Warmup(1, start=0.5),
    ob.MultiStep((3, 8), factor=0.2),
    ob.MultiStep(()),
    ob.Cosine(9, floor=0.1),
    0.1 * ob.Warmup(5) * ob.MultiStep((10, 20)),
    ob.Sequence(ob.Warmup(5), 5, ob.Cosine(20)),
]
each_schedule = pytest.mark.parametrize("schedule", SCHEDULES, ids=repr)
NAMES = {name: value for name in ob.__all__ if isinstance(value := getattr(ob, name), type)}


@pytest.mark.parametrize(
    ("schedule", "make_scheduler", "steps"),
    [
        (0.4 * ob.MultiStep((30, 80), factor=0.3), lambda o: schedulers.MultiStepLR(o, [30, 80], gamma=0.3), 120),
        (0.4 * ob.Cosine(100), lambda o: schedulers.CosineAnnealingLR(o, 100), 101),
        (0.4 * ob.Cosine(100, floor=0.05), lambda o: schedulers.CosineAnnealingLR(o, 100, eta_min=0.02), 101),
        (0.4 * ob.Warmup(50), lambda o: schedulers.LinearLR(o, 1 / 50, 1.0, 49), 120),
        (
            0.4 * ob.Sequence(ob.Constant(0.5), 20, ob.MultiStep((10,))),
            lambda o: schedulers.SequentialLR(
                o, [schedulers.ConstantLR(o, 0.5, 1000), schedulers.MultiStepLR(o, [10])], [20]
            ),
            60,
        ),
    ],
    ids=lambda v: repr(v) if isinstance(v, ob.Schedule) else "",
)
@pytest.mark.filterwarnings("ignore:The epoch parameter in `scheduler.step")
def test_a_schedule_equals_its_torch_scheduler(schedule: ob.Schedule, make_scheduler: Any, steps: int) -> None:
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.4)
    scheduler = make_scheduler(optimizer)
    for t in range(steps):
        expected = optimizer.param_groups[0]["lr"]
        assert float(schedule(t)) == pytest.approx(expected, rel=1e-11, abs=1e-15)
        optimizer.step()
        scheduler.step()


def test_a_rate_without_steps_can_be_multiplied_with_a_gradient() -> None:
    """A method with the field ``lr: float`` works when an engine has put a `Dial` there."""
    g, dial = torch.randn(5), Dial(0.1)
    for value in (0.1, 0.3, torch.tensor(0.3, dtype=torch.float64)):
        dial.value = value
        assert torch.equal(dial * g, value * g)
        assert torch.equal(g * dial, value * g)
        assert torch.equal(-dial * g, -value * g)
        assert torch.equal(0.5 * dial * g, 0.5 * value * g)


def test_a_rate_that_depends_on_the_step_is_not_multiplied_with_a_gradient() -> None:
    for lr in (ob.Warmup(5), 0.1 * ob.Warmup(5), Dial(0.1) * ob.Warmup(5)):
        with pytest.raises(TypeError, match=r"the schedule Warmup\(steps=5, start=0.0\): write rate\(self.lr, step\)"):
            lr * torch.ones(2)
        with pytest.raises(TypeError, match="write rate"):
            torch.ones(2) * lr


def test_cosine_stays_at_its_floor() -> None:
    assert [float(ob.Cosine(10, floor=0.25)(t)) for t in (10, 11, 10**9)] == [0.25] * 3


@few_examples
@given(steps=st.integers(1, 1000), start=st.floats(0, 1), t=st.integers(0, 3000))
def test_warmup_is_linear(steps: int, start: float, t: int) -> None:
    """Goyal et al. 2017: start + (1 - start) min(1, (t + 1) / steps), in full double precision."""
    value = float(ob.Warmup(steps, start=start)(t))
    assert value == pytest.approx(start + (1 - start) * min(1.0, (t + 1) / steps), rel=1e-15)
    assert 0 < value <= 1
    assert value == 1 or t < steps - 1


@few_examples
@given(
    t=st.integers(0, 60), split=st.integers(1, 40), left=st.sampled_from(SCHEDULES), right=st.sampled_from(SCHEDULES)
)
def test_products_multiply_and_sequences_switch_schedules(
    t: int, split: int, left: ob.Schedule, right: ob.Schedule
) -> None:
    assert float((left * right)(t)) == float(left(t)) * float(right(t))
    assert float((3.0 * left)(t)) == float((left * 3.0)(t)) == pytest.approx(3.0 * float(left(t)), rel=1e-15)
    expected = left(t) if t < split else right(t - split)
    assert float(ob.Sequence(left, split, right)(t)) == float(expected)


@each_schedule
def test_a_schedule_is_a_value(schedule: ob.Schedule) -> None:
    """It is frozen, can be hashed and pickled, and can be read from its repr by Python and by `parse`."""
    assert eval(repr(schedule), dict(NAMES)) == schedule
    assert parse(repr(schedule), NAMES) == schedule
    assert pickle.loads(pickle.dumps(schedule)) == schedule
    assert hash(schedule) == hash(copy.deepcopy(schedule))
    with pytest.raises(FrozenInstanceError):
        schedule.anything = 1  # type: ignore[attr-defined]


@each_schedule
def test_a_schedule_takes_numbers_and_tensors(schedule: ob.Schedule) -> None:
    """All give the same 0-dim float64 tensor. A tensor that is passed is not changed."""
    for t in (0, 1, 4, 5, 6, 20, 10**6):
        value = schedule(t)
        step = torch.tensor(float(t), dtype=torch.float64)
        assert value.dtype == torch.float64
        assert value.shape == ()
        for other in (schedule(float(t)), schedule(torch.tensor(t)), schedule.at(step), rate(schedule, step)):
            assert torch.equal(other, value)
        assert float(step) == t


def test_a_number_is_a_rate_at_every_step() -> None:
    assert rate(0.3, torch.tensor(5.0)) == 0.3


def test_a_schedule_computes_in_double_precision() -> None:
    assert float(ob.Warmup(3)(0)) == 1 / 3
    assert float((0.1 * ob.MultiStep((1,)))(5)) == 0.1 * 0.1
    step = 2**24 + 1  # float32 cannot count this far
    assert float(ob.Warmup(2**25)(step)) == (step + 1) / 2**25


# ---------------------------------------------------------------- values

BAD_VALUES: list[tuple[type, str, Any]] = [
    *(
        (cls, "lr", value)
        for cls in (ob.SGD, ob.Adam, ob.AdamW)
        for value in (0, -0.1, math.nan, math.inf, "fast", None)
    ),
    *((ob.SGD, "momentum", value) for value in (-0.1, 1.0, 1.5, math.nan)),
    (ob.SGD, "nesterov", True),
    *((cls, "weight_decay", value) for cls in (ob.SGD, ob.Adam, ob.AdamW) for value in (-1e-4, math.nan, math.inf)),
    *((ob.Adam, "betas", value) for value in ((1.0, 0.9), (0.9, -0.1), (0.9, math.nan), (0.9,), (0.9, 0.9, 0.9))),
    *((ob.Adam, "eps", value) for value in (0.0, -1.0, math.nan)),
    *((ob.Constant, "value", value) for value in (math.nan, math.inf)),
    *((ob.Warmup, "steps", value) for value in (0, -3, math.nan)),
    *((ob.Warmup, "start", value) for value in (-0.1, 1.1, math.nan)),
    *((ob.MultiStep, "milestones", value) for value in ((5, 3), (3, 3), (-1,), (math.nan,))),
    *((ob.MultiStep, "factor", value) for value in (0.0, -1.0, math.nan, math.inf)),
    *((ob.Cosine, "steps", value) for value in (0, math.nan)),
    *((ob.Cosine, "floor", value) for value in (-0.1, 1.1, math.nan)),
    *((ob.Sequence, "steps", value) for value in (0, -1)),
]
REQUIRED_FIELDS: dict[type, dict[str, Any]] = {
    ob.Constant: {"value": 1.0},
    ob.Warmup: {"steps": 5},
    ob.MultiStep: {"milestones": (5,)},
    ob.Cosine: {"steps": 5},
    ob.Sequence: {"first": ob.Warmup(5), "steps": 5, "then": ob.Cosine(5)},
}


@pytest.mark.parametrize(("cls", "field", "value"), BAD_VALUES, ids=lambda v: getattr(v, "__name__", repr(v)))
def test_a_bad_value_is_refused_by_name(cls: type, field: str, value: Any) -> None:
    """The ``ValueError`` names the class, the field, the value and the cure."""
    with pytest.raises(ValueError, match=r"must|needs") as error:
        cls(**REQUIRED_FIELDS.get(cls, {}) | {field: value})
    assert str(error.value).startswith(f"{cls.__name__}.{field} = {value!r}: ")


def test_replace_checks_values_too() -> None:
    with pytest.raises(ValueError, match=r"SGD\.momentum = 2"):
        replace(ob.SGD(), momentum=2)


def test_refuse_names_class_field_value_and_cure() -> None:
    with pytest.raises(ValueError, match=r"^SGD\.lr = 'high': take a lower one$"):
        refuse(ob.SGD(), "lr", "high", "take a lower one")


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("1.5", 1.5),
        (" -2 ", -2),
        ("'a b'", "a b"),
        ("None", None),
        ("(True, 1, 'x', ())", (True, 1, "x", ())),
        ("inf", math.inf),
        ("-inf", -math.inf),
        ("SGD(0.1, momentum=0.9)", ob.SGD(0.1, momentum=0.9)),
        ("0.1 * Warmup(500) * MultiStep((8000, 12000))", 0.1 * ob.Warmup(500) * ob.MultiStep((8000, 12000))),
        ("Adam(lr=Constant(value=0.1), betas=(0.5, 0.6))", ob.Adam(ob.Constant(0.1), betas=(0.5, 0.6))),
    ],
)
def test_parse_reads_values(text: str, value: Any) -> None:
    assert parse(text, NAMES) == value


def test_parse_reads_nan() -> None:
    assert math.isnan(parse("nan", NAMES))


@pytest.mark.parametrize(
    "text",
    [
        "SGD.__init__",
        "SGD().lr",
        "().__class__",
        "().__class__()",
        "__import__('os')",
        "print(1)",
        "lambda: 1",
        "(lambda: 1)()",
        "nothing",
        "SGD",
        "SGD(*(0.1,))",
        "SGD(**{'lr': 0.1})",
        "(*(1, 2),)",
        "[x for x in (1,)]",
        "f'{1}'",
        "1 if True else 2",
        "(y := 1)",
        "(1, 2)[0]",
        "10 ** 10 ** 10",
        "1 + 1",
        "not 1",
        "1; 2",
        "x = 1",
        "SGD(",
        "",
        "SGD()()",
    ],
)
def test_parse_refuses_everything_else(text: str) -> None:
    """Only literals and calls of known constructors are read, and no other code runs."""
    with pytest.raises(ValueError, match=r"cannot read|unknown constructor"):
        parse(text, NAMES)


@pytest.mark.parametrize(
    "text",
    [
        *(
            "'ab' * 3",
            "3 * 'ab'",
            "(0,) * 4",
            "b'x' * 9",
            "100000000 * [0]",
            "[0] * 100000000",
            "2 * [[1] * 3]",
            "{} * 2",
        ),
        *("None * 2", "SGD(2 * [0.1])", "Warmup(3) * 'x'", "1e308 * 10 * (1,)", "1" + "0" * 400 + " * 1.5"),
    ],
)
def test_parse_multiplies_rates_only(text: str) -> None:
    """If sequences could be multiplied, a short text from another process could fill the memory."""
    with pytest.raises(ValueError, match="cannot read"):
        parse(text, NAMES)


@pytest.mark.parametrize("text", ["-" * 5000 + "1", "(" * 500 + ")" * 500, "SGD(" * 1000 + ")" * 1000, "\0"])
def test_parse_refuses_absurd_nesting(text: str) -> None:
    with pytest.raises(ValueError, match="cannot read"):
        parse(text, NAMES)


@pytest.mark.parametrize("text", ["'\\d'", "1or 2", "SGD(0x1for x in ())", "SGD('\\d')"])
def test_parse_warns_of_nothing(text: str) -> None:
    """Texts for which Python's compiler would warn are no reprs, and are refused."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with pytest.raises(ValueError, match="cannot read"):
            parse(text, NAMES)
    assert not caught


def test_parse_quotes_a_long_text_in_part() -> None:
    for text in ("x" * 100_000, "x" * 100_000 + "()", "SGD(" + "1," * 100_000, "SGD(" + "1," * 100_000 + ")"):
        with pytest.raises(ValueError, match=r"cannot read|unknown") as refused:
            parse(text, NAMES)
        assert len(str(refused.value)) < 1000


def test_parse_passes_on_errors_of_the_constructor() -> None:
    with pytest.raises(ValueError, match=r"SGD\.lr = -1"):
        parse("SGD(lr=-1)", NAMES)


values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(),
    lambda inner: st.lists(inner, max_size=4).map(tuple),
    max_leaves=10,
)


@few_examples
@given(values)
@pytest.mark.further
def test_parse_reads_back_any_literal(value: Any) -> None:
    assert parse(repr(value), {}) == value


@few_examples
@given(st.floats(0.001, 10), st.floats(0, 0.99), st.integers(1, 1000), st.lists(st.integers(0, 10**6), unique=True))
def test_parse_reads_back_any_rule(lr: float, momentum: float, steps: int, milestones: list[int]) -> None:
    schedule = lr * ob.Warmup(steps) * ob.MultiStep(tuple(sorted(milestones)))
    rule = ob.SGD(schedule, momentum=momentum, weight_decay=lr)
    assert parse(repr(rule), NAMES) == rule == eval(repr(rule), dict(NAMES))


def test_the_message_for_an_unknown_name_suggests_the_nearest() -> None:
    known = ["asgd", "dana-zero", "dana-slim", "gem"]
    message = unknown("method", "dana-zerro", known)
    assert message.startswith("unknown method 'dana-zerro': did you mean dana-zero")
    assert message.endswith("known names are asgd, dana-slim, dana-zero, gem")
    assert "did you mean" not in unknown("method", "zzzzzz", known)


# ---------------------------------------------------------------- blocks of periodic methods

PERIODIC = [
    ob.methods.AllReduce(),
    ob.methods.LocalSGD(period=7),
    ob.methods.PostLocalSGD(period=5, start=13),
    ob.methods.HierarchicalSGD(ob.methods.GroupSGD(period=3), period=4),
    ob.methods.LocalSGD(ob.methods.PostLocalSGD(period=5, start=13), period=3),
    ob.methods.PostLocalSGD(ob.methods.LocalSGD(period=3), period=4, start=10),
]


@pytest.mark.parametrize("method", PERIODIC, ids=repr)
def test_each_block_begins_where_the_last_one_ends(method: ob.PeriodicMethod) -> None:
    starts = [0]
    while starts[-1] < 200:
        starts.append(starts[-1] + method.span(starts[-1]))
    assert [method.boundary(step) for step in range(200)] == [min(s for s in starts if s >= k) for k in range(200)]


@pytest.mark.parametrize("method", PERIODIC, ids=repr)
def test_a_block_far_ahead_is_found_without_counting(method: ob.PeriodicMethod) -> None:
    """Counting the steps up to it would take too long. Its distance from a near block is a multiple of their length."""
    near, far = method.boundary(1000), 10**15
    begin, span = method.boundary(far), method.span(1000)
    assert far <= begin < far + span
    assert (begin - near) % span == 0


class Growing(ob.methods.LocalSGD):
    """Its blocks get longer, so the library must count them to find where one begins."""

    def length(self, done: int) -> int:
        return self.period + done // 10


def test_blocks_of_changing_length_are_counted() -> None:
    method, begin = Growing(period=2), 0
    while begin < 500:
        assert method.boundary(begin) == begin
        begin += method.length(begin)
        assert method.boundary(begin - 1) == begin


# ---------------------------------------------------------------- seeds

small = st.integers(-3, 3)


def test_seeds_of_neighbours_are_distinct() -> None:
    seeds = {derive(seed, worker, step) for seed in range(20) for worker in range(50) for step in range(50)}
    assert len(seeds) == 20 * 50 * 50
    assert all(0 <= seed < 2**63 for seed in seeds)
    ones = sum(seed.bit_count() for seed in seeds) / len(seeds)
    assert ones == pytest.approx(31.5, abs=0.1), "the share of ones among the bits is not that of random numbers"


@few_examples
@given(st.lists(small, min_size=1, max_size=4), st.lists(small, min_size=1, max_size=4))
def test_a_seed_depends_on_every_part_and_its_place(a: list[int], b: list[int]) -> None:
    assert (derive(*a) == derive(*b)) == (a == b)
    torch.Generator().manual_seed(derive(*a))


def test_seeds_are_the_same_in_all_versions() -> None:
    """Recorded runs depend on these values: SplitMix64's finalizer, applied to each part and the result so far."""
    mask = 2**64 - 1

    def splitmix(z: int) -> int:
        z = (z + 0x9E3779B97F4A7C15) & mask
        z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & mask
        z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & mask
        return z ^ (z >> 31)

    assert splitmix(0) == 0xE220A8397B1DCDAF, "not the published first output for seed 0"
    assert derive(0) == splitmix(0) >> 1
    assert derive(1, 2) == splitmix(splitmix(1) + 2 & mask) >> 1


# ---------------------------------------------------------------- kinds


def test_local_equals_its_descent_rule() -> None:
    bowl, rule = Bowl(), ob.SGD(0.02, momentum=0.9, nesterov=True)
    run = ob.simulate(ob.Local(rule), bowl, ob.Cluster(1), gradients=100)
    x: Tensor = bowl.x0()
    state = rule.init(x)
    for t in range(100):
        state, x = rule.step(state, x, bowl.grad(x, 0, t)[0])
    assert torch.equal(run.x, x)


def test_names_on_the_command_line_are_kebab_case() -> None:
    class SomeABCMethod(ob.Local):
        pass

    class Other(ob.Local, name="its-own"):
        pass

    assert (SomeABCMethod.name, Other.name, ob.Local.name) == ("some-abc-method", "its-own", "local")


def test_horizon_counts_what_a_schedule_counts() -> None:
    """Schedules of a server method count the gradients of all workers, those of other methods the gradients of one."""
    assert ob.methods.ASGD().horizon(1000, 8) == 1000
    assert ob.Local().horizon(1000, 8) == 125
    assert ob.Local().horizon(3, 8) == 1
