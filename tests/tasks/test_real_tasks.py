"""Image, language and translation tasks: networks as in the papers, checked data files, repeatable gradients."""

import hashlib
import math
import pickle
import re
import struct
import sys
import warnings
from collections.abc import Callable
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from offbeat.cli import main
from offbeat.core.problem import Problem
from offbeat.experiment import Comparison
from offbeat.tasks import (
    TASKS,
    Cifar10,
    Cifar100,
    DataCorrupt,
    DataDiffers,
    DataMissing,
    Digits,
    ImageNet,
    Multi30k,
    Quadratic,
    Recipe,
    Supervised,
    TimeOnly,
    TinyShakespeare,
    WikiText2,
    WikiText103,
    Wmt16EnDe,
    catalogue,
    cifar,
    data,
    imagenet,
    language,
    translation,
)
from offbeat.tasks.data import Source
from offbeat.tasks.resnet import convnet, resnet6, resnet18, resnet20, resnet50, wrn_16_4
from offbeat.tasks.transformer import BOS, EOS, PAD, UNK, LanguageModel, Translator, next_token_loss, trim
from tests.support.cases import matrix_except

np = pytest.importorskip("numpy")

allow_unofficial_data = pytest.mark.filterwarnings("ignore::offbeat.tasks.DataDiffers")
LETTERS = "abcdefghijklmnopqrstuvwxyz"


def generator(seed: int = 0) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def random_words(n: int, seed: int, vocabulary: int = 12) -> list[str]:
    return [LETTERS[k] * 2 for k in torch.randint(vocabulary, (n,), generator=generator(seed)).tolist()]


# --- small data sets in the official file formats


def cifar_batch(n: int, seed: int, key: str, classes: int, as_bytes: bool = True) -> dict[Any, Any]:
    pixels = torch.randint(256, (n, 3072), generator=generator(seed), dtype=torch.uint8).numpy()
    labels = torch.randint(classes, (n,), generator=generator(seed + 1)).tolist()
    table = {"batch_label": "batch", "data": pixels, key: labels, "filenames": ["a.png"] * n}
    return {k.encode(): v for k, v in table.items()} if as_bytes else table


def write_cifar10(root: Path, n: int = 8, protocol: int = 2) -> Path:
    folder = root / "cifar-10-batches-py"
    folder.mkdir(parents=True)
    for k, name in enumerate(cifar.CIFAR10.files):
        (folder / name).write_bytes(pickle.dumps(cifar_batch(n, k, "labels", 10), protocol=protocol))
    return folder


def write_cifar100(root: Path, n: int = 30) -> Path:
    folder = root / "cifar-100-python"
    folder.mkdir(parents=True)
    for k, name in enumerate(("train", "test")):
        table = cifar_batch(n, k, "fine_labels", 100, as_bytes=False) | {"coarse_labels": [0] * n}
        (folder / name).write_bytes(pickle.dumps(table, protocol=2))
    return folder


def write_wikitext(root: Path, name: str) -> Path:
    folder = root / name
    folder.mkdir(parents=True)
    for seed, part in enumerate(("train", "valid", "test")):
        lines = [" " + " ".join(random_words(9, 10 * k + seed)) + " " for k in range(40)]
        (folder / f"wiki.{part}.tokens").write_text("\n".join(lines) + "\n", "utf-8")
    return folder


def write_shakespeare(root: Path) -> Path:
    folder = root / "tinyshakespeare"
    folder.mkdir(parents=True)
    (folder / "input.txt").write_text("To be, or not to be: that is the question.\n" * 60, "utf-8")
    return folder


def write_sentence_pairs(root: Path, name: str, names: list[str], n: int = 24) -> Path:
    """The "translation" of a sentence has its words in reverse order and in capitals."""
    folder = root / name
    folder.mkdir(parents=True)
    for seed, (source, target) in enumerate(zip(names[::2], names[1::2], strict=True)):
        lines = [random_words(3 + k % 3, 100 * seed + k) for k in range(n)]
        (folder / source).write_text("\n".join(" ".join(line) for line in lines) + "\n", "utf-8")
        (folder / target).write_text(
            "\n".join(" ".join(w.upper() for w in line[::-1]) for line in lines) + "\n", "utf-8"
        )
    return folder


def write_imagenet(root: Path, images: int = 3) -> Path:
    from PIL import Image

    folder = root / "imagenet"
    for part in ("train", "val"):
        for k, wnid in enumerate(("n01440764", "n01443537")):
            (folder / part / wnid).mkdir(parents=True)
            for j in range(images):
                pixels = torch.randint(256, (40 + 5 * j, 60 - 7 * j, 3), generator=generator(j + 10 * k))
                Image.fromarray(pixels.to(torch.uint8).numpy()).save(folder / part / wnid / f"{wnid}_{j}.JPEG")
    return folder


@pytest.fixture
def data_folder(monkeypatch, tmp_path):
    monkeypatch.setenv("OFFBEAT_DATA", str(tmp_path))
    return tmp_path


@pytest.fixture(scope="module")
def small_data_sets(tmp_path_factory):
    root = tmp_path_factory.mktemp("data")
    write_cifar10(root)
    write_cifar100(root)
    write_wikitext(root, "wikitext-2")
    write_wikitext(root, "wikitext-103")
    write_shakespeare(root)
    write_sentence_pairs(root, "multi30k", list(translation.MULTI30K.files))
    write_sentence_pairs(root, "wmt16_en_de_bpe32k", list(translation.WMT16.files))
    pytest.importorskip("PIL")
    write_imagenet(root)
    return root


@pytest.fixture
def small_data(monkeypatch, small_data_sets):
    monkeypatch.setenv("OFFBEAT_DATA", str(small_data_sets))
    return small_data_sets


NET = {"dim": 16, "layers": 1, "heads": 2, "dropout": 0.2}
SMALL_TASKS: list[Recipe] = [
    Cifar10(batch=4),
    Cifar10(batch=2, augment=False, eval_images=4, dtype="float64"),
    Cifar100(batch=4, eval_images=10),
    WikiText2(batch=3, context=8, eval_windows=5, **NET),
    WikiText103(batch=3, context=8, **NET),
    TinyShakespeare(batch=3, context=8, eval_windows=7, **NET),
    Multi30k(batch=3, min_count=1, longest=6, eval_sentences=4, **NET),
    Wmt16EnDe(batch=3, longest=5, eval_sentences=4, **NET),
    ImageNet(model="resnet20", batch=2, size=32, eval_images=3),
]


def task_id(task: Recipe) -> str:
    return type(task).__name__ + ("64" if task.dtype == "float64" else "")


each_task = pytest.mark.parametrize("task", SMALL_TASKS, ids=task_id)


# --- every task


@allow_unofficial_data
@pytest.mark.parametrize("task", matrix_except(SMALL_TASKS, *SMALL_TASKS[1:]), ids=task_id)
def test_a_gradient_is_a_pure_function(small_data, task):
    a, b = task, pickle.loads(pickle.dumps(replace(task)))
    assert isinstance(a, Problem)
    torch.manual_seed(1)
    state = torch.get_rng_state()
    x = a.x0()
    y = x + 0.01
    calls = [(x, 0, 0), (y, 0, 1), (x, 1, 0), (x, 0, 9)]
    first = [a.grad(*call) for call in calls]
    evaluated = a.evaluate(x)
    assert torch.equal(torch.get_rng_state(), state)
    torch.rand(7)
    for call, (g, loss) in reversed(list(zip(calls, first, strict=True))):
        for repeated in (a.grad(*call), b.grad(*call)):
            assert torch.equal(repeated[0], g)
            assert torch.equal(repeated[1], loss)
    assert a.evaluate(x) == evaluated == b.evaluate(x)
    assert all(math.isfinite(v) for v in evaluated.values())
    g, loss = first[0]
    assert g.shape == x.shape
    assert g.dtype == x.dtype == getattr(torch, task.dtype)
    assert g.norm() > 0
    for i, (gradient, _) in enumerate(first):
        assert not any(torch.equal(gradient, other) for other, _ in first[:i])
    assert not torch.equal(replace(task, seed=1).x0(), x)
    down = x - 1e-3 * g / g.norm()
    assert a.grad(down, 0, 0)[1] < loss, "the gradient points uphill"


@allow_unofficial_data
@pytest.mark.parametrize(
    "task",
    matrix_except([*SMALL_TASKS, Digits(), Quadratic(), TimeOnly()], *SMALL_TASKS[3::2], TimeOnly()),
    ids=lambda t: type(t).__name__,
)
def test_every_task_can_be_compared_on_eight_workers(small_data, task, tmp_path):
    argv = ["compare", "--task", type(task).__name__.lower(), "--methods", "asgd", "local-sgd", "--workers", "8"]
    argv += ["--seeds", "0", "--gradients", "16", "--evaluations", "2", "--jobs", "1", "--out", str(tmp_path)]
    for f in fields(task):
        value = getattr(task, f.name)
        if value != f.default:
            flag = f.name.replace("_", "-")
            argv += [f"--{flag}" if value else f"--no-{flag}"] if isinstance(value, bool) else [f"--{flag}", str(value)]
    assert main(argv) == 0
    comparison = Comparison.read(tmp_path)
    assert comparison.header["task"] == repr(task)
    assert [len(cell.trace) for cell in comparison.cells] == [16, 16]
    assert not any(cell.failure for cell in comparison.cells)
    assert (tmp_path / "index.html").is_file()


@allow_unofficial_data
@each_task
def test_tasks_can_be_restored_from_their_repr_and_their_pickle(small_data, task):
    printed = eval(repr(task), {type(task).__name__: type(task)})
    assert printed == task
    assert hash(printed) == hash(task)
    assert replace(task, seed=9) != task
    task.x0()
    assert len(pickle.dumps(task)) < 500, "the pickle contains what the task has built"
    assert pickle.loads(pickle.dumps(task)) == task


@each_task
def test_the_error_for_missing_data_names_the_files_and_their_folder(data_folder, task):
    location = task.data()
    assert not location.present
    assert not location.found
    advice = f"offbeat tasks --download {location.download}" if location.download else "Nothing is downloaded"
    with pytest.raises(DataMissing, match=advice) as error:
        replace(task).x0()
    message = str(error.value)
    for part in (location.missing[0], str(location.folders[0]), "OFFBEAT_DATA", location.publisher):
        assert part in message


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (partial(Cifar10, model="resnet21"), "Cifar10.model = 'resnet21': choose one of convnet, resnet6, resnet20"),
        (partial(Cifar10, batch=50_001), "Cifar10.batch = 50001: choose 1 to 50000"),
        (partial(Cifar10, augment=1), "Cifar10.augment = 1: choose True"),
        (partial(Cifar100, eval_images=0), "Cifar100.eval_images = 0: must be"),
        (partial(Cifar100, dtype="half"), "Cifar100.dtype = 'half': choose"),
        (partial(WikiText2, dim=130), "WikiText2.dim = 130: choose a multiple of heads = 4"),
        (partial(WikiText2, dropout=1.0), "WikiText2.dropout = 1.0: choose"),
        (partial(WikiText103, dropout=math.nan), "WikiText103.dropout = nan: choose"),
        (partial(TinyShakespeare, context=0), "TinyShakespeare.context = 0: must be"),
        (partial(TinyShakespeare, seed="a"), "TinyShakespeare.seed = 'a': choose"),
        (partial(Multi30k, min_count=0), "Multi30k.min_count = 0: must be"),
        (partial(Multi30k, eval_sentences=-1), "Multi30k.eval_sentences = -1: must be"),
        (partial(Wmt16EnDe, heads=3), "Wmt16EnDe.dim = 512: choose a multiple of heads = 3"),
        (partial(ImageNet, size=31), "ImageNet.size = 31: must be"),
        (partial(ImageNet, model="vgg"), "ImageNet.model = 'vgg': choose"),
    ],
)
def test_bad_values_are_refused(make, message):
    with pytest.raises(ValueError, match="^" + re.escape(message)):
        make()


@allow_unofficial_data
@pytest.mark.parametrize(
    "task",
    [
        WikiText2(batch=1000, context=8),
        WikiText2(context=1000),
        Multi30k(batch=1000),
        ImageNet(batch=1000),
    ],
    ids=repr,
)
def test_sizes_beyond_the_data_are_refused_once_it_is_loaded(small_data, task):
    with pytest.raises(ValueError, match=rf"{type(task).__name__}\.(batch|context) = 1000: "):
        task.x0()


def test_the_catalogue_describes_every_task_without_reading_its_data(small_data, monkeypatch):
    monkeypatch.setattr(Path, "read_bytes", lambda path: pytest.fail(f"{path} was read"))
    entries = {entry.name: entry for entry in catalogue()}
    assert list(entries) == sorted(TASKS)
    for name, entry in entries.items():
        assert entry.task is TASKS[name]
        assert 20 < len(entry.summary) <= 120
    assert entries["quadratic"].where is None
    assert entries["digits"].where is None
    assert not entries["mnist"].where.present
    location = entries["cifar10"].where
    assert location.present
    assert location.found["test_batch"] == small_data / "cifar-10-batches-py" / "test_batch"
    assert entries["imagenet"].where.found == {p: small_data / "imagenet" / p for p in ("train", "val")}


# --- nets


def parameter_count(make: Callable[[], torch.nn.Module]) -> int:
    with torch.device("meta"):
        return sum(p.numel() for p in make().parameters())


GREY = ((0.5, 0.5, 0.5), (0.25, 0.25, 0.25))


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (partial(convnet, 10, *GREY), 25_114),
        (partial(resnet6, 10, *GREY), 101_770),
        (partial(resnet6, 100, *GREY), 107_620),
        (partial(resnet20, 10, *GREY), 269_722),  # 0.27 M in He et al., table 6
        (partial(resnet18, 10, *GREY), 11_173_962),
        (partial(wrn_16_4, 10, *GREY), 2_748_890),  # 2.75 M: Zagoruyko and Komodakis
        (partial(resnet50, 1000, *GREY), 25_557_032),
        (partial(resnet20, 100, *GREY), 275_572),
        (partial(resnet18, 100, *GREY), 11_220_132),
        (partial(wrn_16_4, 100, *GREY), 2_772_020),
        (partial(LanguageModel, 33_278, 32, 128, 2, 4, 0.1), 4_660_480),
        (partial(LanguageModel, 267_735, 64, 256, 6, 8, 0.1), 73_295_616),
        (partial(LanguageModel, 65, 64, 128, 4, 4, 0.0), 809_856),
        (partial(Translator, 6278, 8018, 41, 128, 2, 4, 0.1), 2_766_592),
    ],
)
def test_the_networks_have_the_parameter_counts_of_their_papers(make, expected):
    assert parameter_count(make) == expected


@pytest.mark.parametrize(
    ("make", "side", "channels"),
    [(convnet, 3, 64), (resnet20, 8, 64), (resnet18, 4, 512), (wrn_16_4, 8, 256), (resnet50, 1, 2048)],
)
def test_the_networks_shrink_images_as_in_their_papers(make, side, channels):
    net = make(7, *GREY).eval()
    pixels = torch.randint(256, (2, 3, 32, 32), generator=generator(), dtype=torch.uint8)
    with torch.no_grad():
        assert net.body(net.stem(pixels.float())).shape == (2, channels, side, side)
        assert net(pixels).shape == (2, 7)


def test_networks_normalise_the_pixels_themselves():
    net = resnet20(3, (0.1, 0.2, 0.3), (0.5, 0.6, 0.7))
    seen = []
    net.stem.register_forward_hook(lambda module, inputs, output: seen.append(inputs[0]))
    net(torch.full((2, 3, 32, 32), 51, dtype=torch.uint8))
    torch.testing.assert_close(seen[0][0, :, 5, 5], torch.tensor([0.1 / 0.5, 0.0, -0.1 / 0.7]))


def test_shortcuts_take_every_second_pixel_and_pad_the_channels():
    block = resnet20(10, *GREY).body[3]
    x = torch.randn(2, 16, 8, 8, generator=generator())
    y = block.shortcut(x)
    assert y.shape == (2, 32, 4, 4)
    assert torch.equal(y[:, 8:24], x[:, :, ::2, ::2])
    assert y[:, :8].count_nonzero() == y[:, 24:].count_nonzero() == 0


def test_a_language_model_does_not_see_the_future():
    net = LanguageModel(11, 9, 16, 2, 4, 0.0)
    tokens = torch.randint(11, (3, 9), generator=generator())
    scores = net(tokens)
    assert scores.shape == (3, 9, 11)
    for t in range(1, 9):
        changed = tokens.clone()
        changed[:, t:] = (changed[:, t:] + 1) % 11
        other = net(changed)
        torch.testing.assert_close(other[:, :t], scores[:, :t])
        assert (other[:, t] - scores[:, t]).abs().amax() > 1e-4
    changed = tokens.clone()
    changed[:, 0] = (changed[:, 0] + 1) % 11
    assert (net(changed)[:, -1] - scores[:, -1]).abs().amax() > 1e-6, (
        "the first token has no influence on the last scores"
    )


def padded_pairs() -> Tensor:
    source = torch.tensor([[5, 6, 7, EOS, PAD, PAD], [5, EOS, PAD, PAD, PAD, PAD]])
    target = torch.tensor([[BOS, 4, 8, PAD, PAD, PAD], [BOS, 9, PAD, PAD, PAD, PAD]])
    return torch.stack([source, target], 1)


def test_a_translator_sees_the_source_and_earlier_targets_but_no_padding():
    net = Translator(12, 10, 8, 16, 2, 2, 0.0).double()
    inputs = padded_pairs()
    scores = net(inputs)
    assert scores.shape == (2, 3, 10), "the scores are not cut to the longest target"
    changed = inputs.clone()
    changed[0, 1, 2] = 5
    torch.testing.assert_close(net(changed)[0, :2], scores[0, :2])
    assert (net(changed)[0, 2] - scores[0, 2]).abs().max() > 1e-6
    changed = inputs.clone()
    changed[0, 0, 2] = 11
    assert (net(changed)[0, 0] - scores[0, 0]).abs().max() > 1e-9
    torch.testing.assert_close(net(inputs[1:])[0], scores[1, :2])  # the second pair alone, with less padding


def test_greedy_translation_takes_the_most_likely_token_at_each_step():
    torch.manual_seed(3)
    net = Translator(12, 10, 8, 16, 2, 2, 0.0).eval()
    with torch.no_grad():
        for p in net.parameters():
            p.mul_(20)
        source = padded_pairs()[:, 0]
        translations = net.translate(source)
        assert translations.shape[1] <= 8
        for row, tokens in zip(source, translations.tolist(), strict=True):
            so_far = [BOS]
            for token in tokens:
                if so_far[-1] == EOS:
                    assert token == PAD
                    continue
                inputs = torch.zeros(1, 2, 9, dtype=torch.long)
                inputs[0, 0, :6] = row
                inputs[0, 1, : len(so_far)] = torch.tensor(so_far)
                scores = net(inputs)[0, len(so_far) - 1]
                scores[[PAD, BOS, UNK]] = -math.inf
                assert token == int(scores.argmax())
                so_far.append(token)


def test_the_loss_of_padded_targets_is_the_mean_over_tokens():
    scores = torch.randn(2, 3, 10, generator=generator(), dtype=torch.float64)
    targets = torch.tensor([[4, 8, EOS, PAD, PAD], [9, EOS, PAD, PAD, PAD]])
    logp = scores.log_softmax(2)
    expected = -(logp[0, 0, 4] + logp[0, 1, 8] + logp[0, 2, EOS] + logp[1, 0, 9] + logp[1, 1, EOS]) / 5
    torch.testing.assert_close(next_token_loss(scores, targets), expected)
    assert trim(targets).shape == (2, 3)
    assert trim(torch.zeros(2, 4)).shape == (2, 1)


# --- augmentation


def test_crops_and_flips_are_a_pure_function_of_the_generator():
    pixels = torch.randint(256, (64, 3, 32, 32), generator=generator(), dtype=torch.uint8)
    original = pixels.clone()
    augmented = cifar.crop_and_flip(pixels, generator(5))
    assert torch.equal(pixels, original)
    assert torch.equal(cifar.crop_and_flip(pixels, generator(5)), augmented)
    assert not torch.equal(cifar.crop_and_flip(pixels, generator(6)), augmented)
    assert augmented.dtype == torch.uint8
    padded = torch.nn.functional.pad(pixels, (4, 4, 4, 4))
    seen = set()
    for k in range(64):
        matches = [
            (down, right, flip)
            for down in range(9)
            for right in range(9)
            for flip in (False, True)
            if torch.equal(crop(padded[k], down, right, flip), augmented[k])
        ]
        assert len(matches) == 1
        seen.add(matches[0])
    assert {s[0] for s in seen} == {s[1] for s in seen} == set(range(9))
    assert 20 < sum(s[2] for s in seen) < 44


def crop(image: Tensor, down: int, right: int, flip: bool) -> Tensor:
    part = image[:, down : down + 32, right : right + 32]
    return part.flip(2) if flip else part


@allow_unofficial_data
def test_only_training_images_are_augmented(small_data):
    augmented, plain = Cifar10(batch=4), Cifar10(batch=4, augment=False)
    assert not torch.equal(augmented.problem.minibatch(0, 0)[0], plain.problem.minibatch(0, 0)[0])
    assert augmented.problem.train[0] is plain.problem.train[0], "the tasks do not share the images"
    assert augmented.problem.train[0].dtype == torch.uint8
    assert augmented.problem.test[0].shape == (8, 3, 32, 32)


def test_random_crops_stay_inside_the_image_and_have_the_papers_proportions():
    g = generator()
    areas, ratios = [], []
    for _ in range(2000):
        left, upper, right, lower = imagenet.random_part(400, 300, g)
        assert 0 <= left < right <= 400
        assert 0 <= upper < lower <= 300
        areas.append((right - left) * (lower - upper) / 120_000)
        ratios.append((right - left) / (lower - upper))
    assert 0.075 < min(areas) < 0.1
    assert max(areas) > 0.9
    assert 0.74 < min(ratios) < 0.8
    assert 1.28 < max(ratios) < 1.34
    assert imagenet.random_part(1000, 10, g) == pytest.approx((493.333, 0, 506.667, 10), abs=1e-3)
    assert imagenet.center(500, 400, 224) == (75, 25, 425, 375)


# --- CIFAR's files


@pytest.mark.parametrize("protocol", [0, 1, 2, 3, 4])
def test_cifar10_is_read_in_the_official_layout(data_folder, protocol):
    folder = write_cifar10(data_folder, protocol=protocol)
    task = Cifar10(batch=4)
    with pytest.warns(DataDiffers, match="CIFAR-10: not the published content") as caught:
        loaded = cifar.load10(data_folder)
    assert len(caught) == 1
    contents = {name: (folder / name).read_bytes() for name in cifar.CIFAR10.files}
    expected = {n: f"differs: sha256 {hashlib.sha256(c).hexdigest()}" for n, c in contents.items()}
    assert dict(task.provenance) == expected
    assert loaded.train[0].shape == (40, 3, 32, 32)
    third_file = cifar_batch(8, 2, "labels", 10)
    assert torch.equal(loaded.train[0][16:24].flatten(1), torch.from_numpy(third_file[b"data"]))
    assert loaded.train[1][16:24].tolist() == third_file[b"labels"]
    assert loaded.test[1].tolist() == cifar_batch(8, 5, "labels", 10)[b"labels"]


def python2_pickle(n: int, black: bool = False) -> tuple[bytes, bytes, list[int]]:
    """A pickle of ``n`` images as Python 2 and numpy 1 wrote it, opcode by opcode; its pixels and labels."""

    def text(s: str) -> bytes:
        return b"U" + bytes([len(s)]) + s.encode()

    pixels = bytes(n * 3072) if black else bytes(torch.randint(256, (n * 3072,), generator=generator(9)).tolist())
    labels = [k % 10 for k in range(n)]
    array = b"cnumpy.core.multiarray\n_reconstruct\ncnumpy\nndarray\nK\x00\x85" + text("b") + b"\x87R"
    dtype = (
        b"cnumpy\ndtype\n"
        + text("u1")
        + b"K\x00K\x01\x87R(K\x03"
        + text("|")
        + b"NNNJ\xff\xff\xff\xffJ\xff\xff\xff\xffK\x00tb"
    )
    state = (
        b"(K\x01"
        + b"K"
        + bytes([n])
        + b"M\x00\x0c\x86"
        + dtype
        + b"\x89T"
        + struct.pack("<i", len(pixels))
        + pixels
        + b"tb"
    )
    items = text("data") + array + state + text("labels") + b"](" + b"".join(b"K" + bytes([k]) for k in labels) + b"e"
    return b"\x80\x02}(" + text("batch_label") + text("training batch 1 of 5") + items + b"u.", pixels, labels


def test_cifars_python_2_pickles_are_read(data_folder):
    content, pixels, labels = python2_pickle(5)
    assert pickle.loads(content, encoding="bytes")[b"data"].tobytes() == pixels, (
        "numpy does not read the pickle of this test"
    )
    images, targets = cifar.read(data.File("batch", content, ""), "labels", 10)
    assert bytes(images.flatten().tolist()) == pixels
    assert targets.tolist() == labels


def test_cifar_with_the_published_md5_is_official_and_gives_no_warning(data_folder, monkeypatch):
    folder = write_cifar100(data_folder)
    hashes = {name: hashlib.md5((folder / name).read_bytes()).hexdigest() for name in cifar.CIFAR100.files}
    monkeypatch.setattr(cifar, "CIFAR100", replace(cifar.CIFAR100, files=hashes))
    task = Cifar100(batch=4)
    assert set(task.provenance.values()) == {"official"}
    assert task.problem.train[1].max() > 20, "these are not the fine labels"


class Hostile:
    """Unpickling it calls a function."""

    def __init__(self, function: Any, *args: Any) -> None:
        self.call = function, args

    def __reduce__(self) -> Any:
        return self.call


@pytest.mark.parametrize("protocol", [0, 2, 4])
@pytest.mark.parametrize("inside", [True, False])
def test_a_hostile_pickle_is_refused_and_runs_nothing(data_folder, protocol, inside):
    import os

    folder = write_cifar10(data_folder)
    created = data_folder / "ran"
    for attack in (
        Hostile(os.system, f"touch {created}"),
        Hostile(eval, f"open({str(created)!r}, 'w')"),
        Hostile(os.mkdir, str(created)),
        Hostile(np.fromfile, str(created)),
    ):
        table = cifar_batch(8, 0, "labels", 10)
        content = pickle.dumps(table | {b"labels": attack} if inside else attack, protocol=protocol)
        (folder / "data_batch_1").write_bytes(content)
        with pytest.raises(DataCorrupt, match=r"it names .*, which no file of this set does"):
            Cifar10().x0()
        assert not created.exists()


def pickled(value: Any) -> bytes:
    return pickle.dumps(value, protocol=2)


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"", "not a pickle of images"),
        (b"<html>moved</html>", "not a pickle of images"),
        (pickled(cifar_batch(8, 0, "labels", 10))[:9000], "not a pickle of images"),
        (pickled([1, 2]), "it holds a list"),
        (pickled({b"data": 1}), "it has no 'labels'"),
        (pickled(cifar_batch(8, 0, "labels", 10) | {b"data": 3}), "not an array of bytes"),
        (pickled(cifar_batch(8, 0, "labels", 10) | {b"data": np.zeros((8, 3072))}), "not an array of bytes"),
        (
            pickled(cifar_batch(8, 0, "labels", 10) | {b"data": np.zeros((8, 3000), "u1")}),
            r"\[8, 3000\], not of \[n, 3072\]",
        ),
        (pickled(cifar_batch(8, 0, "labels", 10) | {b"labels": [0] * 7}), "7 labels for 8 images"),
        (pickled(cifar_batch(8, 0, "labels", 10) | {b"labels": [10] * 8}), "labels 0 to 9"),
        (pickled(cifar_batch(8, 0, "labels", 10) | {b"labels": [1.0] * 8}), "labels 0 to 9"),
        (python2_pickle(5)[0].replace(b"M\x00\x0c\x86", b"M\x00\x0d\x86"), r"array of \[5, 3328\] has 15360 values"),
    ],
)
def test_malformed_cifar_files_are_refused(data_folder, content, reason):
    folder = write_cifar10(data_folder)
    (folder / "test_batch").write_bytes(content)
    with pytest.raises(DataCorrupt, match=reason) as error:
        Cifar10().x0()
    message = str(error.value)
    assert str(folder / "test_batch") in message
    assert f"Its md5 is {hashlib.md5(content).hexdigest()}" in message
    assert cifar.CIFAR10.files["test_batch"] in message


def test_a_file_with_a_changed_byte_is_either_read_or_refused():
    content, pixels, _ = python2_pickle(3, black=True)
    start = content.index(pixels)
    positions = [*range(start), *range(start + len(pixels), len(content))]
    replacements = torch.randint(256, (len(positions), 3), generator=generator()).tolist()
    refused = 0
    for position, values in zip(positions, replacements, strict=True):
        for value in values:
            changed = content[:position] + bytes([value]) + content[position + 1 :]
            if bytes([value]) in b"rj":  # opcodes for which the unpickler allocates as much memory as they ask for
                continue
            try:
                images, labels = cifar.read(data.File("batch", changed, ""), "labels", 10)
                assert images.shape == (len(labels), 3, 32, 32)
            except DataCorrupt:
                refused += 1
    assert refused > len(positions)
    # Objects that are created or changed without a call, by NEWOBJ and BUILD.
    for content in (
        b"\x80\x02}cnumpy\nndarray\n)\x81K\x01s.",
        b"\x80\x02}c_codecs\nencode\n)\x81K\x01s.",
        b"\x80\x02cnumpy\ndtype\n}b.",
    ):
        with pytest.raises(DataCorrupt):
            cifar.read(data.File("batch", content, ""), "labels", 10)


# --- text


def test_words_are_numbered_in_the_order_of_the_training_text(data_folder):
    folder = data_folder / "wikitext-2"
    folder.mkdir()
    (folder / "wiki.train.tokens").write_text(" \n = A\u2028title = \n b a <unk> b \n", "utf-8")
    (folder / "wiki.test.tokens").write_text("b new\n", "utf-8")
    with pytest.warns(DataDiffers, match="WikiText-2"):
        corpus = language.words("wikitext-2", data_folder)
    assert corpus.vocabulary == ("<eos>", "<unk>", "=", "A", "title", "b", "a")
    assert corpus.train.tolist() == [0, 2, 3, 4, 2, 0, 5, 6, 1, 5, 0]
    assert corpus.test.tolist() == [5, 1, 0]


def test_windows_do_not_overlap_and_their_targets_are_the_next_tokens():
    inputs, targets = language.windows(torch.arange(11), 3)
    assert inputs.tolist() == [[0, 1, 2], [3, 4, 5], [6, 7, 8]]
    assert torch.equal(targets, inputs + 1)
    assert len(language.windows(torch.arange(9), 3)[0]) == 2, "the last window lacks the target of its last token"


@allow_unofficial_data
def test_bits_and_perplexity_follow_from_the_loss(small_data):
    task = TinyShakespeare(batch=3, context=8, dtype="float64", **NET)
    p = task.problem
    assert len(p.train[0]) == 60 * 43 * 9 // 10 // 8
    figures = task.evaluate(task.x0())
    assert figures["bits"] == pytest.approx(figures["loss"] / math.log(2))
    net = p._built.module.eval()
    scores = net(p.test[0]).log_softmax(2)
    expected = -scores.gather(2, p.test[1].long()[..., None]).mean()
    assert figures["loss"] == pytest.approx(expected.item())
    wiki = WikiText2(batch=3, context=8, eval_windows=5, **NET)
    figures = wiki.evaluate(wiki.x0())
    assert set(figures) == {"loss", "perplexity"}
    assert figures["perplexity"] == pytest.approx(math.exp(figures["loss"]))
    assert len(wiki.problem.test[0]) == 5
    assert set(WikiText103(context=8).provenance) == {"wiki.train.tokens", "wiki.test.tokens"}
    assert all(note.startswith("unchecked: sha256 ") for note in WikiText103(context=8).provenance.values())


@pytest.mark.parametrize("content", [b"", b" \n \n", b"\xff\xfe\x00", "é".encode()[:1]])
def test_files_without_text_are_refused(data_folder, content):
    write_shakespeare(data_folder)
    write_wikitext(data_folder, "wikitext-2")
    write_sentence_pairs(data_folder, "multi30k", list(translation.MULTI30K.files))
    for path, task in (
        ("tinyshakespeare/input.txt", TinyShakespeare()),
        ("wikitext-2/wiki.test.tokens", WikiText2()),
        ("multi30k/train.de", Multi30k()),
    ):
        (data_folder / path).write_bytes(content)
        with pytest.raises(DataCorrupt, match=r"it is not UTF-8 text|it has no words") as error:
            task.x0()
        assert str(data_folder / path) in str(error.value)


def test_words_keep_their_hyphens_and_punctuation_marks_are_tokens():
    text = "Two men's T-shirts, e.g. \u201eblau-weiß\u201c - ok!"
    tokens = translation.TOKEN.findall(text)
    assert tokens == [
        "Two",
        "men's",
        "T-shirts",
        ",",
        "e",
        ".",
        "g",
        ".",
        "\u201e",
        "blau-weiß",
        "\u201c",
        "-",
        "ok",
        "!",
    ]


def test_a_vocabulary_has_frequent_words_first_and_special_tokens_once():
    words = ["b", "a", "b", "c", "<unk>", "<unk>", "a", "b"]
    assert translation.vocabulary(words, 2) == ("<pad>", "<s>", "</s>", "<unk>", "b", "a")
    assert translation.vocabulary(words, 1)[4:] == ("b", "a", "c")


@allow_unofficial_data
def test_sentence_pairs_are_padded_and_marked_at_their_ends(data_folder):
    folder = write_sentence_pairs(data_folder, "multi30k", list(translation.MULTI30K.files))
    for name, text in {"train.en": "a b c\na b c d\nb\n\n", "train.de": "A B\nB\n\nA\n"}.items():
        (folder / name).write_text(text, "utf-8")
    corpus = translation.load("multi30k", data_folder, 1, 3)
    assert len(corpus.train) == 1, "a pair that is too long or has an empty side is kept"
    inputs, targets = corpus.train[0]
    assert inputs.tolist() == [[4 + 1, 4, 4 + 2, EOS], [BOS, 4, 5, PAD]]
    assert targets.tolist() == [4, 5, EOS, PAD]
    assert len(corpus.test) == 24
    assert corpus.test[2][1].dtype == torch.int32
    (folder / "train.de").write_text("A\n", "utf-8")
    with pytest.raises(DataCorrupt, match=r"it has 1 lines, .*train\.en has 4"):
        translation.load("multi30k", data_folder, 1, 4)


def test_bleu_of_a_perfect_copy_is_100():
    pytest.importorskip("sacrebleu")
    text = ["Ein Mann schläft auf einer grünen Couch.", "Zwei Hunde spielen im Schnee, sagt man."]
    assert translation.bleu(text, text) == pytest.approx(100)
    joined = [" ".join(translation.TOKEN.findall(line)) for line in text]
    assert translation.bleu(joined, text) == pytest.approx(100), "our tokens split what sacrebleu keeps together"
    assert translation.bleu(joined, joined, tokenised=True) == pytest.approx(100)
    assert translation.bleu(text[::-1], text) < 10


def test_token_numbers_are_turned_into_text():
    vocabulary = ("<pad>", "<s>", "</s>", "<unk>", "Schnee@@", "mann", "ist", "da@@")
    assert translation.words([4, 5, 6, EOS, 5], vocabulary) == "Schneemann ist"
    assert translation.words([6, 7], vocabulary) == "ist da"
    assert translation.words([], vocabulary) == ""


@allow_unofficial_data
def test_a_translator_learns_and_reports_its_loss_and_bleu(small_data):
    pytest.importorskip("sacrebleu")
    task = Multi30k(batch=24, min_count=1, longest=6, dim=32, layers=1, heads=2, dropout=0.0, eval_sentences=24)
    p = replace(task.problem, test=task.problem.train)
    score = translation._Score(
        task.problem.finish.corpus._replace(
            test=task.problem.train,
            references=tuple((small_data / "multi30k" / "train.de").read_text("utf-8").split("\n")[:-1]),
        ),
        24,
        False,
    )
    p = replace(p, finish=score)
    x = p.x0()
    before = p.evaluate(x)
    m, v = torch.zeros_like(x), torch.zeros_like(x)
    for step in range(1, 151):
        g = p.grad(x, 0, step)[0]
        m, v = m.lerp(g, 0.1), v.lerp(g * g, 0.01)
        x = x - 0.01 * (m / (1 - 0.9**step)) / ((v / (1 - 0.99**step)).sqrt() + 1e-8)
    after = p.evaluate(x)
    assert set(after) == {"loss", "bleu"}
    assert before["bleu"] < 10
    assert after["bleu"] > 90
    # The minibatch is the whole set, so its loss is the mean over all tokens as well.
    assert after["loss"] == pytest.approx(float(p.grad(x, 0, 0)[1]), rel=1e-4)
    assert set(replace(task, eval_sentences=0).evaluate(x)) == {"loss"}


@allow_unofficial_data
def test_the_error_without_sacrebleu_names_it(small_data, monkeypatch):
    task = Multi30k(batch=3, min_count=1, longest=6, eval_sentences=2, **NET)
    monkeypatch.setitem(sys.modules, "sacrebleu.metrics.bleu", None)
    x = task.x0()
    task.grad(x, 0, 0)
    with pytest.raises(ModuleNotFoundError, match="sacrebleu"):
        task.evaluate(x)


# --- ImageNet's folders


@allow_unofficial_data
def test_imagenet_is_read_from_class_folders(data_folder):
    pytest.importorskip("PIL")
    folder = write_imagenet(data_folder)
    (folder / "train" / "readme.txt").write_text("no class", "utf-8")
    (folder / "train" / "n01440764" / "notes.txt").write_text("no image", "utf-8")
    task = ImageNet(batch=2, size=64, eval_images=4)
    with pytest.warns(DataDiffers, match=r"train differs: 6 images in 2 classes, not 1281167 in 1000"):
        p = task.problem
    assert task.provenance["val"] == "differs: 6 images in 2 classes, not 50000 in 1000"
    assert len(p.train) == 6
    assert len(p.test) == 4
    assert p.test[0][0].shape == (3, 64, 64)
    assert [p.train[k][1] for k in range(6)] == [0, 0, 0, 1, 1, 1]
    assert len({tuple(p.train[0][0].flatten().tolist()) for _ in range(3)}) == 3, (
        "training images are not cropped at random"
    )
    assert torch.equal(p.test[1][0], p.test[1][0])
    x = task.x0()
    assert x.numel() == 25_557_032 - 998 * 2049
    g, loss = task.grad(x, 0, 0)
    assert math.isfinite(loss)
    repeated, _ = task.grad(x, 0, 0)
    assert torch.equal(repeated, g)
    assert task.grad(x - 1e-3 * g / g.norm(), 0, 0)[1] < loss


@allow_unofficial_data
def test_damaged_images_and_folders_are_refused(data_folder):
    pytest.importorskip("PIL")
    folder = write_imagenet(data_folder)
    image = folder / "val" / "n01440764" / "n01440764_0.JPEG"
    image.write_bytes(image.read_bytes()[:300])
    task = ImageNet(model="resnet20", batch=2, size=32)
    with pytest.raises(DataCorrupt, match=r"n01440764_0\.JPEG: it cannot be decoded"):
        task.evaluate(task.x0())
    imagenet.scan.cache_clear()
    (folder / "train" / "n09999999").mkdir()
    with pytest.raises(DataCorrupt, match="n09999999 is in one only"):
        ImageNet(batch=2).x0()


def test_the_error_without_pillow_names_it(small_data, monkeypatch):
    monkeypatch.setitem(sys.modules, "PIL", None)
    with pytest.raises(ModuleNotFoundError, match="PIL"):
        ImageNet().x0()


# --- evaluation of Supervised in chunks


def test_an_evaluation_works_in_chunks_and_calls_finish_at_the_end():
    x = torch.arange(10.0)[:, None]
    chunks = []

    def finish(module: torch.nn.Module, means: dict[str, float]) -> dict[str, float]:
        assert not module.training
        assert not torch.is_grad_enabled()
        return {**means, "root": means["loss"] ** 0.5}

    class Line(torch.nn.Linear):
        def forward(self, inputs: Tensor) -> Tensor:
            chunks.append(len(inputs))
            return super().forward(inputs)

    loss = torch.nn.functional.mse_loss
    p = Supervised(partial(Line, 1, 1), loss, (x, x), (x, x), batch=5, finish=finish, chunk=4)
    figures = p.evaluate(p.x0())
    assert chunks == [4, 4, 2]
    assert figures["root"] == pytest.approx(figures["loss"] ** 0.5)
    plain = replace(p, finish=None, chunk=None)
    assert plain.evaluate(p.x0()) == {"loss": pytest.approx(figures["loss"])}
    with pytest.raises(ValueError, match=r"Supervised\.chunk = 0: choose"):
        replace(p, chunk=0)
    with pytest.raises(ValueError, match=r"Supervised\.finish = 3: give"):
        replace(p, finish=3)


# --- the real data sets, if they are installed


def load_or_skip(load: Callable[[Path], Any]) -> Any:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DataDiffers)
            return load(data.folder())
    except DataMissing as missing:
        pytest.skip(f"the data set is not installed: {missing}")


def test_cifar10_has_its_published_content():
    loaded = load_or_skip(cifar.load10)
    assert loaded.train[0].shape == (50_000, 3, 32, 32)
    assert loaded.test[0].shape == (10_000, 3, 32, 32)
    assert loaded.train[1].bincount().tolist() == [5000] * 10
    assert loaded.test[1].bincount().tolist() == [1000] * 10
    assert loaded.train[1][:10].tolist() == [6, 9, 9, 4, 1, 1, 2, 7, 8, 3]
    sample = loaded.train[0][::10].double() / 255
    assert sample.mean((0, 2, 3)).tolist() == pytest.approx(cifar.SHADES10[0], abs=0.01)
    assert sample.transpose(0, 1).flatten(1).std(1).tolist() == pytest.approx(cifar.SHADES10[1], abs=0.01)


def test_cifar100_has_its_published_content():
    loaded = load_or_skip(cifar.load100)
    assert loaded.train[1].bincount().tolist() == [500] * 100


def test_wikitext2_has_its_published_content():
    corpus = load_or_skip(partial(language.words, "wikitext-2"))
    assert set(corpus.provenance.values()) == {"official"}
    assert len(corpus.vocabulary) == 33_278
    assert len(corpus.train) == 2_088_628
    assert len(corpus.test) == 245_569
    assert 0 < int((corpus.test == 1).sum()) < 20_000
    path = data.folder() / "wikitext-2" / "wiki.valid.tokens"
    if path.is_file():
        lines = data.File(str(path), path.read_bytes(), "").lines()
        assert sum(len(line.split()) + 1 for line in lines) == 217_646
    task = WikiText2()
    x = task.x0()
    assert x.numel() == 4_660_480
    assert task.grad(0 * x, 0, 0)[1].item() == pytest.approx(
        math.log(33_278), abs=1e-5
    )  # all words have the same score


def test_tiny_shakespeare_has_its_published_content():
    corpus = load_or_skip(language.characters)
    assert set(corpus.provenance.values()) == {"official"}
    assert len(corpus.vocabulary) == 65
    assert (len(corpus.train), len(corpus.test)) == (1_003_854, 111_540)
    task = TinyShakespeare(dim=32, layers=1)
    x = task.x0()
    start = task.evaluate(x)["bits"]
    assert start == pytest.approx(math.log2(65), abs=0.1)
    for step in range(40):
        x = x - 0.5 * task.grad(x, 0, step)[0]
    assert task.evaluate(x)["bits"] < 5.2


def test_multi30k_has_its_published_content():
    corpus = load_or_skip(lambda folder: translation.load("multi30k", folder, 2, 40))
    assert set(corpus.provenance.values()) == {"official"}
    assert [len(v) for v in corpus.vocabularies] == [6278, 8018]
    assert (len(corpus.train), len(corpus.test), len(corpus.references)) == (28_997, 1000, 1000)
    pytest.importorskip("sacrebleu")
    decoded = [translation.words(corpus.test.sentence(1, k), corpus.vocabularies[1]) for k in range(1000)]
    assert 75 < translation.bleu(decoded, corpus.references) < 99, "more than unknown words and punctuation is lost"
    task = Multi30k(eval_sentences=5)
    x = task.x0()
    assert x.numel() == 2_766_592
    assert task.grad(0 * x, 0, 0)[1].item() == pytest.approx(math.log(8018), abs=1e-5)  # all words have the same score


def test_a_smaller_vocabulary_has_the_most_frequent_words() -> None:
    texts = torch.tensor([[3, 2, 3, 0, 3, 0], [2, 3, 1, 0, 0, 2]], dtype=torch.int32)
    small = language.most_frequent(language.Corpus(("<eos>", "<unk>", "rare", "the"), *texts, {}), 3)
    assert " ".join(small.vocabulary[k] for k in small.test) == "<unk> the <unk> <eos> <eos> <unk>"
    assert small.train.max() == 2


@pytest.mark.parametrize("is_published", [False, True])
def test_a_text_from_windows_has_the_words_of_the_original(is_published: bool, tmp_path: Path) -> None:
    """If that is the published one, so is the copy."""
    text = "First Citizen:\nBefore we proceed\n\n"
    (tmp_path / "input.txt").write_bytes(text.replace("\n", "\r\n").encode("utf-8-sig"))
    digest = hashlib.sha256(text.encode() if is_published else b"another").hexdigest()
    file = Source("A text", "", ("",), {"input.txt": digest}).read(tmp_path)["input.txt"]
    assert (file.text(), file.note == "official") == (text, is_published)
