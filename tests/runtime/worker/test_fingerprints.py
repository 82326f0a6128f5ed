"""A fingerprint tells any two examples apart, and takes neither rounding nor another folder for a difference."""

import datetime
from collections import deque
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from offbeat.runtime.worker import fingerprints
from offbeat.runtime.worker.fingerprints import differing_fields, fingerprint_of, step_fingerprints

pytestmark = [pytest.mark.quick, pytest.mark.portable]


@dataclass(slots=True)
class Slotted:
    value: object


def nested(value, depth):
    return [nested(value, depth - 1), "x"] if depth else value


def one_hot(k):
    return torch.zeros(100_000).index_fill(0, torch.tensor(50_001 + k), 1)


def are_same(a, b):
    return fingerprint_of(a).matches(fingerprint_of(b))


EXAMPLES = {
    "a text with a slash": lambda k: f"{['cats', 'dogs'][k]} 1</s>",
    "an address": lambda k: f"see http://{k}.example/a.html",
    "a relative path": lambda k: f"train/{k}/1.jpg",
    "a lone surrogate": lambda k: chr(0xDC80 + k),
    "where a text is cut": lambda k: ("abc"[: k + 1], "abc"[k + 1 :]),
    "where a list is cut": lambda k: [["a"] * (k + 1), ["a"] * (2 - k)],
    "a key": lambda k: {k: "a"},
    "slots": lambda k: Slotted(torch.tensor([k])),
    "a date": lambda k: datetime.date(2020, 1, 1 + k),
    "a deque": lambda k: deque([1, k]),
    "a range": lambda k: range(k),
    "a bytearray": lambda k: bytearray([k]),
    "deep": lambda k: nested(k, 30),
    "one token of many": lambda k: one_hot(k).long(),
    "a sparse vector": one_hot,
    "a sparse tensor": lambda k: one_hot(k).to_sparse(),
    "a scale": lambda k: torch.ones(4) * (1 + k),
    "a missing value": lambda k: torch.tensor([1.0, float("nan") if k else 0.0]),
    "a small value beside large ones": lambda k: [torch.full((9,), 1e9), torch.tensor([0.1, 0.2 + k])],
    "a large label after a float": lambda k: [0.5, 10**9 + k],
    "texts in an array": lambda k: np.array(["a", str(k)]),
    "a shape": lambda k: np.zeros((2 + k, 3 - k)),
}


@pytest.mark.parametrize("make", EXAMPLES.values(), ids=EXAMPLES)
def test_different_examples_differ_and_equal_ones_do_not(make):
    assert are_same(make(0), make(0))
    assert not are_same(make(0), make(1))
    assert differing_fields(step_fingerprints([make(0)]), step_fingerprints([make(1)]))


def test_a_path_counts_by_the_name_and_the_content_of_its_file(tmp_path):
    paths = [tmp_path / folder / "1.jpg" for folder in ("cats", "copy", "dogs", "missing")]
    for path, content in zip(paths, (b"cat", b"cat", b"dog"), strict=False):
        path.parent.mkdir()
        path.write_bytes(content)
    assert [are_same(paths[0], str(path)) for path in paths] == [True, True, False, True]


def test_objects_that_all_refer_to_each_other_are_read_once():
    nodes = [SimpleNamespace(number=k) for k in range(20)]
    for node in nodes:
        node.others = list(nodes)
    before = fingerprint_of(nodes[0])
    nodes[-1].number = 0
    assert not before.matches(fingerprint_of(nodes[0]))


@pytest.mark.parametrize("dtype", [np.uint16, np.float32])
def test_a_corpus_is_read_in_pieces_up_to_its_end_whatever_its_class(monkeypatch, dtype):
    monkeypatch.setattr(fingerprints, "PIECE", 4)
    monkeypatch.setattr(fingerprints, "PIECES", 3)
    corpus = np.arange(100, dtype=dtype)
    assert are_same(corpus, torch.from_numpy(corpus))
    assert [are_same(corpus, np.where(corpus == k, 7, corpus)) for k in (0, 20, 99)] == [False, True, False]
