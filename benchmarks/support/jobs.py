"""Training jobs with real models and real data, each with the usual settings of a Hugging Face Trainer.

All but one use AdamW without weight decay. They clip gradients to the length 1, warm up over a twentieth of their steps, and then
lower the rate linearly to 0. A minibatch takes up to a second of one core. A job whose name ends in ``-8`` accumulates
eight of them for each step.
"""

import re
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache
from itertools import pairwise
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, StackDataset, Subset

from offbeat.tasks import cifar, language, translation
from offbeat.tasks.data import folder
from offbeat.tasks.transformer import LanguageModel

CLIP, WARM_SHARE = 1.0, 20
GPT2, ENCODER, T5 = "distilbert/distilgpt2", "sentence-transformers/all-MiniLM-L6-v2", "google/flan-t5-small"
SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SPEAKERS = 20
IGNORED = -100
"""The label of padding."""

Examples = Dataset[dict[str, Any]]


class Material(NamedTuple):
    """A model that returns its loss, and its data. All examples have one length."""

    model: nn.Module
    train: Examples
    test: Examples


class Job(NamedTuple):
    about: str
    make: Callable[[], Material]
    batch: int
    rate: float
    steps: int
    micro_batches: int = 1  # in a step, each of `batch` examples
    betas: tuple[float, float] = 0.9, 0.999
    is_sgd: bool = False  # with the first beta as its momentum

    def build(self, seed: int) -> Material:
        torch.manual_seed(seed)
        return self.make()

    def rows(self, examples: int, seed: int, number: int) -> list[int]:
        """Which of this many ``examples`` are in the minibatch with this ``number``. All ways to train have this order."""
        epoch, index = divmod(number, examples // self.batch)
        return _order(examples, 1000 * seed + epoch)[index * self.batch :][: self.batch].tolist()

    def rate_at(self, step: int, steps: int) -> float:
        """The learning rate of a ``step``, counted from 0, of a training with this many ``steps``."""
        warm = steps // WARM_SHARE
        return self.rate * (step / warm if step < warm else (steps - step) / (steps - warm))

    @torch.no_grad()
    def held_out(self, model: nn.Module, test: Examples) -> float:
        model.eval()
        batches = list(DataLoader(test, 8 * self.batch))
        return fmean([float(model(**batch).loss) for batch in batches], [len(batch["labels"]) for batch in batches])


@cache
def _order(examples: int, seed: int) -> Tensor:
    return torch.randperm(examples, generator=torch.Generator().manual_seed(seed))


def _split(examples: StackDataset[Any], every: int) -> tuple[Examples, Examples]:
    """The examples for training, and one of ``every`` for tests."""
    rows = range(len(examples))
    return Subset(examples, [k for k in rows if k % every]), Subset(examples, rows[::every])


def _plays() -> str:
    return language.SHAKESPEARE.read(folder())["input.txt"].text()


def _tokens(name: str, texts: Sequence[str], length: int) -> dict[str, Tensor]:
    from transformers import AutoTokenizer

    options = {"max_length": length, "padding": "max_length", "truncation": True, "return_tensors": "pt"}
    return dict(AutoTokenizer.from_pretrained(name)(list(texts), **options))


def _with_lora(material: Material, **options: Any) -> Material:
    from peft import LoraConfig, get_peft_model

    config = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", **options)
    return material._replace(model=get_peft_model(material.model, config))


def gpt2() -> Material:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    rows = torch.tensor(AutoTokenizer.from_pretrained(GPT2)(_plays(), verbose=False).input_ids).unfold(0, 64, 64)
    return Material(AutoModelForCausalLM.from_pretrained(GPT2), *_split(StackDataset(input_ids=rows, labels=rows), 50))


def lora() -> Material:
    return _with_lora(gpt2(), fan_in_fan_out=True)


def _short_rows(name: str) -> Material:
    """A language model with rows of 32 tokens. It keeps only the tokens of the text, which saves a third of the time."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    used, tokens = torch.tensor(AutoTokenizer.from_pretrained(name)(_plays(), verbose=False).input_ids).unique(
        return_inverse=True
    )
    model, rows = AutoModelForCausalLM.from_pretrained(name).float(), tokens.unfold(0, 32, 32)
    model.lm_head.weight = model.get_input_embeddings().weight = nn.Parameter(model.lm_head.weight[used])
    model.config.vocab_size = len(used)
    return Material(model, *_split(StackDataset(input_ids=rows, labels=rows), 100))


def short_lora() -> Material:
    return _with_lora(_short_rows(GPT2), fan_in_fan_out=True)


def smol() -> Material:
    return _with_lora(_short_rows(SMOL))


def encoder() -> Material:
    from transformers import AutoModelForSequenceClassification

    speeches = re.findall(r"^(.+):\n((?:.+\n)+)", _plays(), re.MULTILINE)
    lines = [(speaker, line) for speaker, speech in speeches for line in speech.splitlines()]
    number = {name: k for k, (name, _) in enumerate(Counter(name for name, _ in lines).most_common(SPEAKERS))}
    labels, texts = zip(*((number[name], line) for name, line in lines if name in number), strict=True)
    model = AutoModelForSequenceClassification.from_pretrained(ENCODER, num_labels=SPEAKERS)
    return Material(model, *_split(StackDataset(**_tokens(ENCODER, texts, 16), labels=torch.tensor(labels)), 5))


def adapted_encoder() -> Material:
    return _with_lora(encoder(), task_type="SEQ_CLS")


class Scored(NamedTuple):
    loss: Tensor


class Characters(nn.Module):
    """A small GPT that is called like a model of transformers."""

    def __init__(self, characters: int, context: int) -> None:
        super().__init__()
        self.gpt = LanguageModel(characters, context, dim=64, layers=2, heads=4, dropout=0.0)

    def forward(self, labels: Tensor) -> Scored:
        return Scored(language.loss(self.gpt(labels[:, :-1]), labels[:, 1:]))


def gpt(context: int = 32) -> Material:
    plays = language.characters(folder())
    train = plays.train.long().unfold(0, context + 1, 1)
    test = plays.test.long().unfold(0, context + 1, context)[:2000]
    return Material(Characters(len(plays.vocabulary), context), StackDataset(labels=train), StackDataset(labels=test))


def t5() -> Material:
    from transformers import AutoModelForSeq2SeqLM

    files = translation.MULTI30K.read(folder())
    german, english = (files[f"train.{name}"].text().splitlines() for name in ("de", "en"))
    targets = _tokens(T5, english, 20)
    labels = targets["input_ids"].masked_fill(targets["attention_mask"] == 0, IGNORED)
    pairs = StackDataset(**_tokens(T5, german, 24), labels=labels)
    return _with_lora(Material(AutoModelForSeq2SeqLM.from_pretrained(T5), *_split(pairs, 72)))


class Pixels(Dataset[Tensor]):
    """Images of bytes, as numbers with about the mean 0 and the variance 1."""

    def __init__(self, images: Tensor) -> None:
        self.images = images

    def __len__(self) -> int:
        return len(self.images)

    def __getitem__(self, index: int) -> Tensor:
        return self.images[index] / 64 - 1.9


def _images() -> tuple[Examples, Examples]:
    data = cifar.load10(folder())
    train, test = (StackDataset(pixel_values=Pixels(x), labels=y) for x, y in (data.train, data.test))
    return train, Subset(test, range(3000))


def resnet() -> Material:
    from transformers import ResNetConfig, ResNetForImageClassification

    config = ResNetConfig(layer_type="basic", depths=[2] * 4, hidden_sizes=[64, 128, 256, 512], num_labels=10)
    return Material(ResNetForImageClassification(config), *_images())


class Convolutions(nn.Sequential):
    """Three convolutional layers that are called like a model of transformers."""

    def __init__(self) -> None:
        widths = pairwise([3, 16, 32, 64])
        blocks = (nn.Sequential(nn.Conv2d(a, b, 3, padding=1), nn.MaxPool2d(2), nn.ReLU()) for a, b in widths)
        super().__init__(*blocks, nn.Flatten(), nn.Linear(64 * 4 * 4, 10))

    def forward(self, pixel_values: Tensor, labels: Tensor) -> Scored:
        return Scored(nn.functional.cross_entropy(super().forward(pixel_values), labels))


def convnet() -> Material:
    return Material(Convolutions(), *_images())


JOBS = {
    "lora": Job("LoRA on DistilGPT2 learns Shakespeare", lora, 2, 1e-3, 200),
    "gpt2": Job("all 82 M weights of DistilGPT2 learn Shakespeare", gpt2, 2, 1e-4, 160),
    "encoder": Job("MiniLM, 23 M weights, learns who speaks a line of Shakespeare", encoder, 16, 5e-5, 320),
    "limit": Job("that encoder at six times the rate, a third of one at which it fails", encoder, 16, 3e-4, 320),
    "resnet": Job("ResNet-18 learns CIFAR-10 from scratch", resnet, 32, 1e-3, 600),
    "t5": Job("LoRA on Flan-T5 small learns to translate German", t5, 4, 1e-3, 200),
    "gpt-8": Job("a small GPT from scratch, 2,048 tokens in a step", gpt, 8, 6e-3, 400, 8, (0.9, 0.99)),
    "encoder-8": Job("LoRA on MiniLM, 1,024 tokens in a step", adapted_encoder, 8, 2e-3, 80, 8),
    "lora-8": Job("LoRA on DistilGPT2, 1,024 tokens in a step", lora, 2, 1e-3, 40, 8),
    "smol-8": Job("LoRA on SmolLM2-135M, 256 tokens in a step", smol, 1, 3e-4, 50, 8),
    "short-8": Job("LoRA on DistilGPT2, 256 tokens in a step", short_lora, 1, 5e-4, 60, 8),
    "full-8": Job("all weights of MiniLM, 512 tokens in a step", encoder, 4, 2e-4, 80, 8),
    "large-8": Job("LoRA on MiniLM, 2,048 tokens in a step", adapted_encoder, 16, 1e-3, 60, 8),
    "long-8": Job("LoRA on MiniLM for 300 steps of 256 tokens", adapted_encoder, 2, 5e-4, 300, 8),
    "conv-8": Job("a convolutional net learns CIFAR-10 from scratch with SGD", convnet, 8, 0.05, 400, 8, is_sgd=True),
}
