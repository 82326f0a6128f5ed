"""Compiled kernels against the pure functions that define them."""

import math
import subprocess
import sys
from dataclasses import dataclass

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

import offbeat as ob
from offbeat.core.compression import Malformed, decoded, encoded, sketch
from offbeat.kernels import compiler, fusion
from offbeat.kernels.vector import Vector, dense, evaluate, measure
from offbeat.methods.added_moves.messages import FOUR_BITS, TERNARY, decode, encode
from offbeat.methods.added_moves.rule import Descent
from tests.kernels.test_vector import random

M = ob.methods
pytestmark = pytest.mark.usefixtures("small_blocks")
SPECIAL = [0.0, -0.0, 1.0, -1.0, 1e-40, 3e38, math.inf, -math.inf, math.nan]
SCALAR = torch.tensor(0.37, dtype=torch.float64)
OPERATIONS = {
    "abs": lambda a, b: a.abs(),
    "add": lambda a, b: a + b + 2,
    "addcdiv": lambda a, b: torch.addcdiv(a, b, a, value=0.3),
    "addcmul": lambda a, b: torch.addcmul(a, b, SCALAR),
    "bitwise_and": lambda a, b: (a > 0) & (b > 0),
    "bitwise_not": lambda a, b: ~(a > b),
    "bitwise_or": lambda a, b: (a > 0) | (b > 0),
    "cast": lambda a, b: (a > b).to(a.dtype) * a.double().float() + b.bool(),
    "clamp": lambda a, b: a.clamp(-0.5, 0.5) + b.clamp(min=0.1) + b.clamp(max=SCALAR),
    "div": lambda a, b: a / b / 3,
    "eq": lambda a, b: a == b,
    "ge": lambda a, b: a >= b,
    "gt": lambda a, b: a > 0.1,
    "le": lambda a, b: a <= b,
    "lt": lambda a, b: a < SCALAR,
    "maximum": torch.maximum,
    "minimum": torch.minimum,
    "mul": lambda a, b: SCALAR * a * b,
    "ne": lambda a, b: a != b,
    "neg": lambda a, b: -a,
    "reciprocal": lambda a, b: 2 / a,
    "rsub": lambda a, b: 1 - a,
    "sign": lambda a, b: a.sign(),
    "sqrt": lambda a, b: a.sqrt(),
    "square": lambda a, b: a**2,
    "sub": lambda a, b: torch.sub(a - b, b, alpha=0.3),
    "where": lambda a, b: torch.where(a > b, a, 2.0),
}


@pytest.fixture
def calls(monkeypatch):
    """The calls that leave Python."""
    made, run = [], compiler.Compiler.run
    monkeypatch.setattr(compiler.Compiler, "run", lambda self, words: made.append(words) or run(self, words))
    return made


@pytest.fixture
def no_torch(monkeypatch):
    """No operation on a block may be left to torch."""
    monkeypatch.setattr("offbeat.kernels.blocks.Operation.__call__", None)


def test_each_rule_has_a_case():
    assert OPERATIONS.keys() == fusion.RULES.keys()


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=str)
@pytest.mark.parametrize("name", OPERATIONS)
def test_a_loop_computes_what_torch_does_also_for_special_numbers(name, dtype, no_torch):
    pairs = torch.cartesian_prod(*[torch.tensor(SPECIAL)] * 2).T
    a, b = torch.cat([pairs, random(0, 2 * 60).view(2, -1)], 1).to(dtype)
    ours, plain = dense(OPERATIONS[name](Vector.of(a), Vector.of(b))), OPERATIONS[name](a, b)
    torch.testing.assert_close(ours, plain, rtol=2 * torch.finfo(dtype).eps, atol=0, equal_nan=True)


def test_results_do_not_depend_on_which_operations_share_a_loop():
    def result(between):
        x = Vector.of(random(0))
        for k in range(1, 5):
            between(x := (x * 0.3 + Vector.of(random(k)) * x).abs().sqrt())
        return dense(x)

    assert torch.equal(result(evaluate), result(lambda x: None))


def test_loops_for_the_plainest_processor_give_the_same_bits(monkeypatch):
    import llvmlite.binding as llvm

    def result():
        a, b = (decode(codec, encode(codec, random(codec)), Vector.of(random(0))) for codec in (FOUR_BITS, TERNARY))
        return dense(torch.addcmul(torch.add(a, b, alpha=0.3), a, SCALAR).abs().sqrt() / (a * b + 3))

    ours = result()
    monkeypatch.setattr(llvm, "get_host_cpu_name", lambda: "generic")
    monkeypatch.setattr(llvm, "get_host_cpu_features", llvm.FeatureMap)
    monkeypatch.setitem(compiler._results, "compiler", compiler.Compiler())
    texts, source = [], compiler.source
    monkeypatch.setattr(compiler, "source", lambda *args: texts.append(source(*args)) or texts[-1])
    assert torch.equal(result(), ours)
    assert any("llvm.fma" in text for text in texts) == (not llvm.get_process_triple().startswith("x86"))


def test_a_graph_is_compiled_once_whatever_its_scalars_and_computed_in_one_call(calls, no_torch):
    x, loops = Vector.of(random(0, 256)), compiler.compiler()._loops
    evaluate(((x * 0.5 - 1).abs(), x / 3))
    count = len(loops)
    evaluate(results := ((x * 0.25 - 7).abs(), x / 5))
    assert (len(loops), len(calls)) == (count, 2)
    assert torch.equal(results[0], (random(0, 256) * 0.25 - 7).abs())


def test_an_operation_without_a_rule_is_left_to_torch_between_two_loops():
    def handler(x):
        return (x * 2).tanh() * x + (x.half() + 1)

    assert torch.equal(dense(handler(Vector.of(random(0)))), handler(random(0)))


def test_a_message_is_decoded_merged_and_encoded_again_in_one_call(calls, monkeypatch, no_torch):
    monkeypatch.setattr("offbeat.core.compression.CHUNK", 64)
    codec, x = M.Ternary(20), Vector.of(random(0, 256))
    owed = x + decoded(codec, encoded(codec, random(1, 256)), x) / 2
    evaluate(rest := owed - decoded(codec, encoded(codec, owed), x))
    assert len(calls) == 1
    plain = dense(owed)
    torch.testing.assert_close(dense(rest), plain - decoded(codec, encoded(codec, plain), plain))


def test_a_round_of_the_host_takes_two_loops_and_decodes_each_message_once(monkeypatch, no_torch):
    def round_of(x, owed, velocity):
        descent = Descent(x, owed, velocity).coasted(0.5)
        for codec in FOUR_BITS, TERNARY:
            descent = descent.added(decode(codec, encode(codec, random(codec, 64)), x), 0.5, 0.5)
        return descent.published(TERNARY)

    loops, address, plain = [], compiler.Compiler.address, [random(k, 64) for k in (3, 4, 5)]
    monkeypatch.setattr(compiler.Compiler, "address", lambda self, loop: loops.append(loop) or address(self, loop))
    evaluate(result := round_of(*map(Vector.of, plain)))
    assert [sum(isinstance(step, fusion.Packing) for step, _ in loop.steps) for loop in loops] == [2, 1]
    assert [len(loop.outputs) for loop in loops] == [2, 2]
    torch.testing.assert_close(list(map(dense, result[0])), list(round_of(*plain)[0]))


# ---------------------------------------------------------------- codecs

CODECS = st.one_of(
    st.builds(M.Ternary, st.sampled_from([5, 20, 320, 4100])),
    st.builds(M.Levels, st.sampled_from([4, 8]), block=st.sampled_from([2, 6, 256])),
    st.sampled_from([(1, 1), (1, 64), (3, 7), (16, 16), (33, 100), (128, 4096), (512, 4096)]).map(
        lambda shape: M.SparseBins(shape[0], block=shape[1])
    ),
)
EACH_CODEC = pytest.mark.parametrize(
    "codec", [M.Ternary(), M.Levels(4), M.Levels(8), M.SparseBins(8, block=64)], ids=repr
)


@settings(max_examples=60, deadline=None, database=None, derandomize=True)
@given(
    CODECS,
    st.integers(9, 400) | st.integers(4090, 4200),
    st.integers(0, 99),
    st.sampled_from([1e-12, 1.0, 1e12]),
    st.sampled_from([0, 0.9]),
)
def test_kernels_decode_the_bits_of_the_codec_and_encode_as_well_as_it(codec, n, seed, scale, zeros):
    x = scale * random(seed, n) * (torch.rand(n, generator=torch.Generator().manual_seed(seed)) >= zeros)
    data, plain = dense(encoded(codec, Vector.of(x))), encoded(codec, x)
    for packed in data, plain:
        assert torch.equal(dense(decoded(codec, packed, Vector.of(x))), decoded(codec, packed, x))
    ours, theirs = (float((x - decoded(codec, packed, x)).double().norm()) / scale for packed in (data, plain))
    assert ours == pytest.approx(theirs, rel=0.01, abs=1e-4)
    assert decoded(codec, data, x).abs().max() <= 2 * x.abs().max(), "`Kernel` promises that"


@pytest.mark.parametrize("codec", [M.Ternary(), M.Ternary(20), M.Levels(4), M.Levels(8)], ids=repr)
def test_a_loop_decodes_any_byte_in_any_place_as_the_codec_does(codec, monkeypatch, no_torch):
    """Some bytes come from no encoder. Chunks begin at odd addresses, and end inside of a byte and of a group."""
    monkeypatch.setattr("offbeat.kernels.blocks.BLOCK", 1 << 18)
    monkeypatch.setattr("offbeat.core.compression.CHUNK", 21_003)
    x = torch.zeros(45_001)
    data = (torch.arange(len(encoded(codec, x))) % 257).to(torch.uint8)
    ours, plain = dense(decoded(codec, data, Vector.of(x))), decoded(codec, data, x)
    torch.testing.assert_close(ours, plain, rtol=0, atol=0, equal_nan=True)


@EACH_CODEC
def test_a_codec_runs_in_kernels_with_the_bytes_of_its_definition(codec, calls):
    x = random(0, 1000)
    data = dense(encoded(codec, Vector.of(x)))
    assert calls
    torch.testing.assert_close(decoded(codec, data, x), decoded(codec, encoded(codec, x), x))


@EACH_CODEC
@pytest.mark.parametrize("number", [math.nan, math.inf, -math.inf])
def test_what_is_not_finite_stays_so(codec, number):
    x = random(0)
    x[77] = number
    assert not measure([decoded(codec, encoded(codec, Vector.of(x)), Vector.of(x))])


@pytest.mark.parametrize("seed", range(20))
def test_the_kernel_refuses_the_damaged_positions_that_the_codec_refuses(seed):
    def outcome(like):
        try:
            return dense(decoded(codec, data, like)).nan_to_num().tolist()
        except Malformed:
            return "malformed"

    codec, x = M.SparseBins(8, block=60), random(0)
    data = encoded(codec, x)
    data[16 + seed % 8] ^= 1 << seed % 7
    assert outcome(Vector.of(x)) == outcome(x)


def test_a_subclass_of_a_codec_keeps_its_own_functions():
    @dataclass(frozen=True)
    class Doubled(M.Ternary):
        def decode(self, data, n, dtype):
            return 2 * super().decode(data, n, dtype)

    x = random(0)
    assert torch.equal(
        decoded(Doubled(), encoded(Doubled(), x), Vector.of(x)), decoded(Doubled(), encoded(Doubled(), x), x)
    )


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=str)
def test_a_sketch_is_that_of_the_tensor_and_finds_the_bounds(dtype, monkeypatch):
    monkeypatch.setattr("offbeat.core.compression.CHUNK", 10_000)
    x = Vector.of(plain := random(0, 25_000).to(dtype))
    torch.testing.assert_close(sketch(x), sketch(plain), rtol=1e-5, atol=1e-5)
    assert x.bounds.high == pytest.approx(float(plain.abs().max()), rel=1e-5)


@pytest.mark.parametrize("shift", [-10, 0, 10])
def test_measured_bounds_are_the_extremes(shift):
    x = Vector.of(plain := random(0) + shift)
    assert measure([x])
    assert x.bounds[:2] == pytest.approx([float(plain.min()), float(plain.max())], rel=1e-5)


# ---------------------------------------------------------------- loading

TRAIN = """
import sys, torch, offbeat as ob
{before}
model = torch.nn.Linear({width}, 1000).to(torch.{dtype})
with ob.Replica(model, ob.AddedMoves(ob.SGD(0.1), seconds=1e-9, bits=2)) as replica:
    for _ in range(3):
        model.weight.sum().backward()
        replica.step()
print(round(float(model.weight.detach().float().mean()), 1), [name for name in ("numba", "llvmlite") if sys.modules.get(name)])
"""


def trained(width, dtype="float32", before=""):
    script = TRAIN.format(width=width, dtype=dtype, before=before)
    return subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True, timeout=300)


def test_a_small_model_never_loads_the_compiler_even_in_blocks():
    assert trained(10, "bfloat16").stdout == "-0.3 []\n"


def test_without_the_compiler_a_run_says_so_once_and_goes_on():
    result = trained(1100, before="sys.modules['llvmlite'] = sys.modules['numba'] = None")
    assert result.stdout == "-0.3 []\n"
    assert result.stderr.count("the compiled kernels cannot be loaded") == 1


def test_torch_computes_where_executable_memory_is_forbidden(monkeypatch, caplog):
    def refuse():
        raise PermissionError("cannot allocate executable memory")

    monkeypatch.setattr("llvmlite.binding.check_jit_execution", refuse)
    monkeypatch.setattr(compiler, "_results", {})
    assert compiler.compiler() is None
    assert "allow the process executable memory" in caplog.text
