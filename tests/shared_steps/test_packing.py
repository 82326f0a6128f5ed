"""Micro-batches travel in their own types, and no bytes make the reader do anything but raise `CannotTravel`."""

import contextlib
import dataclasses
import enum
import sys
from collections import OrderedDict, UserDict, defaultdict, namedtuple
from pathlib import Path
from random import Random
from types import SimpleNamespace

import msgspec
import numpy
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.nn.utils.rnn import pack_sequence

from offbeat.runtime.worker.fingerprints import differing_fields, step_fingerprints
from offbeat.shared_steps.script import packing
from offbeat.shared_steps.script.packing import CannotTravel, Destination, KnownClasses, UnknownClass, pack, unpack

pytestmark = pytest.mark.quick
Pair = namedtuple("Pair", "x y")
TABLE = torch.arange(12.0).view(3, 4)


@dataclasses.dataclass(frozen=True)
class Frozen:
    tokens: torch.Tensor
    name: str


@dataclasses.dataclass(slots=True)
class Slotted:
    tokens: list


@dataclasses.dataclass
class Cleaning:
    def __del__(self):
        calls.append("del")


class Features(UserDict):
    def __init__(self, data, kind):
        calls.append("init")
        super().__init__(data)
        self.kind = kind


class Task(enum.Enum):
    TAG = 1


class Plain:
    def __init__(self, x):
        self.x = x


calls = []
VALUES = {
    "scalars": [None, True, -3, 2**70, -0.0, float("inf"), 1j, "é", b"\0", Path("a/b.wav"), Task.TAG],
    "containers": {1: (2, [3.0, None]), (4, "k"): {5}, "size": torch.Size([2]), "set": frozenset("a"), "empty": ()},
    "dtypes": [torch.ones(2, 3).to(dtype) for dtype in packing.DTYPES.values()],
    "integers": [torch.tensor([low, 7]) for low in (-100, -129, -40_000, -(2**40))],
    "shapes": [torch.tensor(3), torch.zeros(0, 2), TABLE.t(), TABLE[:1, -1], TABLE[0].expand(2, 4)],
    "arrays": [numpy.arange(6).reshape(2, 3).T, numpy.zeros(0), numpy.array(["a", "bc"]), numpy.float32(2)],
    "classes": [Pair(TABLE, 1), Frozen(TABLE, "a"), Slotted([1]), SimpleNamespace(a=TABLE), OrderedDict(b=1, a=2)],
    "features": Features({"input_ids": TABLE.long()}, "pt"),
    "packed sequence": pack_sequence([TABLE[0], TABLE[1, :2]]),
}
KNOWN = KnownClasses()
KNOWN.learn(VALUES.values())


def assert_same(made, original):
    assert type(made) is type(original)
    if isinstance(made, torch.Tensor | numpy.ndarray):
        assert (made.dtype, made.shape, made.tolist()) == (original.dtype, original.shape, original.tolist())
    elif isinstance(made, dict | list | tuple):
        pairs = (each.items() if isinstance(each, dict) else each for each in (made, original))
        for a, b in zip(*pairs, strict=True):
            assert_same(a, b)
    elif hasattr(made, "__dict__"):
        assert_same(vars(made), vars(original))
    else:
        assert made == original


@pytest.mark.parametrize("value", VALUES.values(), ids=VALUES)
def test_values_keep_their_types_and_fingerprints(value):
    calls.clear()
    made = unpack(pack([value]), KNOWN)
    assert_same(made, [value])
    assert not differing_fields(step_fingerprints([value]), step_fingerprints(made))
    assert not calls


def test_the_containers_of_libraries_travel():
    transformers, tokenizers, image = map(pytest.importorskip, ["transformers", "tokenizers", "PIL.Image"])
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"?": 0, "a": 1}, "?"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    texts = transformers.PreTrainedTokenizerFast(tokenizer_object=words)(["a b a"], return_tensors="pt")
    pixels, picture = transformers.BatchFeature({"pixel_values": TABLE}), image.new("RGB", (3, 2), "red")
    data = pack([texts, pixels, picture], own := KnownClasses())
    for lacking in texts.encodings, picture:
        with pytest.raises(UnknownClass):
            unpack(pack([lacking]))
    made = unpack(data, own)
    assert (type(made[0]), made[0].input_ids.tolist(), made[0].word_ids()) == (type(texts), [[1, 0, 1]], [0, 1, 2])
    assert_same(made[1], pixels)
    assert made[2] == picture


def test_a_tensor_that_comes_twice_stays_one_and_tokens_take_few_bytes():
    tokens = torch.randint(30_000, (4, 500))
    data = pack([{"input_ids": tokens, "labels": tokens, "attention_mask": torch.ones_like(tokens)}])
    (made,) = unpack(data)
    assert made["labels"] is made["input_ids"]
    assert len(data) < 3.1 * tokens.numel()


def test_the_receiver_gets_its_own_device_and_only_the_senders_half_is_converted():
    data, meta = pack([TABLE.bfloat16(), TABLE.half(), TABLE.clone().requires_grad_()]), torch.device("meta")
    half, other, full = unpack(data, None, Destination(meta, (torch.float16, torch.bfloat16)))
    assert (half.dtype, other.dtype, other.is_cpu) == (torch.bfloat16, torch.bfloat16, True)
    assert (full.dtype, full.requires_grad) == (torch.float32, True)
    assert [each.dtype for each in unpack(data)] == [torch.bfloat16, torch.float16, torch.float32]
    assert all(each.is_meta for each in unpack(data, None, Destination(meta, moves_all=True)))


def nested(depth):
    return [nested(depth - 1)] if depth else [TABLE]


def circle():
    items = []
    items.append(items)
    return items


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: Plain(1), "an object of the class Plain"),
        (lambda: defaultdict(list), "class defaultdict"),
        (lambda: namedtuple("Local", "x")(1), "not defined at the top of a module"),
        (lambda: {Frozen(None, "a"): 1}, "no plain value"),
        (lambda: {(1, TABLE)}, "no plain value"),
        (lambda: numpy.array([None]), "class ndarray"),
        (lambda: TABLE.to_sparse(), "is sparse"),
        (lambda: torch.nn.Parameter(TABLE) * 2, "trained weights"),
        (lambda: "\ud800", "Unicode"),
        (lambda: nested(40), "nested more than 32"),
        (circle, "nested more than 32"),
        (lambda: torch.zeros(()).expand(1 << 40), "more than 16 MiB"),
        (lambda: "a" * (1 << 24), "more than 16 MiB"),
    ],
)
def test_what_cannot_travel_is_named(make, words):
    with pytest.raises(CannotTravel, match=words):
        pack([make()])


@pytest.mark.parametrize(
    "kind", ["this:d", "subprocess:Popen", "os:system", f"{__name__}:Cleaning", f"{__name__}:Plain", "builtins:type"]
)
def test_the_reader_imports_nothing_and_makes_only_containers(kind):
    calls.clear()
    for node in packing.Instance(kind, None, {}), packing.EnumMember(kind, "a"):
        with pytest.raises(CannotTravel):
            unpack(msgspec.msgpack.encode([node]), KNOWN)
    assert "this" not in sys.modules
    assert not calls


@dataclasses.dataclass
class Unrelated:
    text: str

    def __hash__(self):
        calls.append("hash")
        return 0

    def __index__(self):
        calls.append("index")
        return 0


@pytest.mark.parametrize(
    ("node", "words"),
    [
        (
            packing.Instance(f"{__name__}:Unrelated", None, {"text": "a"}),
            "class 'Unrelated', which that worker's own ones",
        ),
        (packing.Instance(f"{__name__}:Features", None, {"to": 1}), "a 'Features' with the attribute 'to', which"),
        (packing.Instance(f"{__name__}:Pair", packing.ItemList("tuple", [1]), {}), "has other fields"),
    ],
)
def test_the_reader_makes_only_the_classes_and_attributes_of_its_own_micro_batches(node, words):
    with pytest.raises(CannotTravel, match=words):
        unpack(msgspec.msgpack.encode([node]), KNOWN)


@pytest.mark.parametrize("depth", [40, 100_000])
def test_the_reader_refuses_deep_nesting(depth):
    with pytest.raises(CannotTravel):
        unpack(b"\x91" + b"\x93\xa8ItemList\xa4list\x91" * depth + b"\xc0")


def test_damaged_bytes_raise_nothing_else():
    rng, originals, refused = Random(0), [pack([value]) for value in VALUES.values()], 0
    for _ in range(6000):
        data = bytearray(rng.choice(originals))
        for _ in range(rng.randint(1, 3)):
            at, other = rng.randrange(len(data)), rng.choice(originals)
            spliced = other[(begin := rng.randrange(len(other))) : begin + rng.randrange(30)]
            data[at : at + 1] = rng.choice(
                [rng.randbytes(1), bytes([data[at] ^ 1 << rng.randrange(8)]), spliced or b"0"]
            )
        try:
            unpack(bytes(data), KNOWN)
        except CannotTravel:
            refused += 1
    assert 3000 < refused < 5900


NAMES = st.sampled_from(
    [f"{__name__}:{name}" for name in ("Pair", "Frozen", "Slotted", "Features", "Task", "Unrelated", "Plain")]
)
SHAPES = st.lists(st.sampled_from([0, 1, 2, 1 << 27]), max_size=4)
DATA = st.sampled_from([0, 1, 2, 4, 8, 16]).map(bytes)
DTYPES = st.sampled_from(["int8", "int64", "float32", "bool"])
LEAVES = st.one_of(
    st.none() | st.integers(-5, 5) | st.text(max_size=2),
    st.builds(packing.DenseTensor, DTYPES, DTYPES, SHAPES, DATA, st.booleans(), st.booleans()),
    st.builds(
        packing.NumpyArray, st.sampled_from(["<f8", "|b1", "<U1", "<i3", "<M8[x]", "|S0"]), SHAPES, DATA, st.booleans()
    ),
    st.builds(packing.PilImage, st.sampled_from(["L", "P"]), st.tuples(st.integers(-2, 2), st.integers(-2, 2)), DATA),
    st.builds(packing.Spelled, st.sampled_from(["int", "complex", "path"]), st.text("1j{}\0", max_size=3)),
    st.builds(packing.TokenEncoding, st.text("1{}", max_size=3)),
    st.builds(packing.EnumMember, NAMES, st.sampled_from(["TAG", "x"])),
    st.builds(packing.Repeat, st.integers(-2, 2)),
)


def containers(inner):
    items = st.lists(inner, max_size=3)
    plain = st.builds(packing.ItemList, st.sampled_from(list(packing.COLLECTIONS)), items)
    plain |= st.builds(packing.Dictionary, items, items)
    attributes = st.dictionaries(st.sampled_from(["tokens", "name", "data", "text", "to", "__class__"]), inner)
    return plain | st.builds(packing.Instance, NAMES, st.none() | plain, attributes)


def objects_in(value):
    """All objects in a ``value``, found without the reader's own means."""
    yield value
    if isinstance(value, torch.Tensor | enum.Enum | Path):
        return
    parts = [*value, *value.values()] if isinstance(value, dict) else []
    parts += value if isinstance(value, list | tuple | set | frozenset) else []
    parts += [
        *getattr(value, "__dict__", {}).values(),
        *(getattr(value, name) for name in getattr(value, "__slots__", ())),
    ]
    for part in parts:
        yield from objects_in(part)


@given(st.lists(st.recursive(LEAVES, containers, max_leaves=6), max_size=2), st.sets(st.integers(0, 4)))
def test_valid_nodes_with_any_contents_make_only_what_the_reader_knows_and_run_none_of_its_code(nodes, chosen):
    samples = Pair(1, 2), Frozen(1, "a"), Slotted(1), VALUES["features"], Unrelated("a")
    own = {type(samples[k]): samples[k] for k in chosen}
    (classes := KnownClasses()).learn(own.values())
    calls.clear()
    with contextlib.suppress(CannotTravel):
        made = unpack(msgspec.msgpack.encode(nodes), classes)
        assert len(made) == len(nodes)
        for each in objects_in(made):
            if type(each).__module__ == __name__:
                assert getattr(each, "__dict__", {}).keys() <= getattr(own[type(each)], "__dict__", {}).keys()
    assert not calls


@pytest.mark.parametrize(
    ("change", "fields"),
    [
        (lambda x, y: (x + 0.005 * torch.randn_like(x), y), []),
        (lambda x, y: (x, y.int()), []),
        (lambda x, y: (x.flip(3), y), [0]),
        (lambda x, y: (torch.cat([x[:-1], x[:1]]), y), [0]),
        (lambda x, y: (x, y.flip(0)), [1]),
    ],
    ids=["another decoder", "another dtype", "flipped", "one other image", "other labels"],
)
@pytest.mark.parametrize("wrap", [tuple, Plain], ids=["a tuple", "any object"])
def test_fingerprints_show_other_contents_but_no_rounding(change, fields, wrap):
    torch.manual_seed(0)
    batch = torch.randn(16, 3, 32, 32), torch.arange(16)
    found = differing_fields(step_fingerprints([wrap(batch)]), step_fingerprints([wrap(change(*batch))]))
    assert found == (fields if wrap is tuple else [0] * len(fields))
