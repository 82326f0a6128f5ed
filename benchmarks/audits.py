"""How far apart are the gradients of an audit in bfloat16, for honest helpers and for wrong ones?

SmolLM2-135M learns pairs of texts of uneven length with LoRA, in bfloat16. Before each step after the first few, the main
worker and several kinds of helper compute its micro-batch. The *distance* is the one that an audit sees: that between
their sketches, relative to the main worker's. The helpers' weights follow 8-bit moves, unless they are exact.

Products of 16-bit matrices are summed in float32 and rounded once, as on a GPU. This benchmark needs the model.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from pydoc_data.topics import topics
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from offbeat.core.tiles import Bits
from offbeat.model.parameters import Parameters
from offbeat.shared_steps.buckets import BucketLayout
from offbeat.shared_steps.messages import Mirror
from offbeat.shared_steps.pieces import PackerPair
from offbeat.shared_steps.script.auditing import sketch

from .support.jobs import SMOL
from .support.measure import Row

WARM_UP, AUDITS, TOKENS = 4, 16, 48
SCALE = 1024.0
"""That of a float16 helper's loss."""
PRODUCTS = torch.ops.aten.mm.default, torch.ops.aten.bmm.default, torch.ops.aten.addmm.default

Texts = Sequence[Tensor]
Loss = Callable[[nn.Module, Texts], Tensor]


class WideProducts(TorchDispatchMode):
    """Multiplies in float32, which most processors also do much faster."""

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function in PRODUCTS:
            return function(*(each.float() for each in args), **kwargs or {}).to(args[0].dtype)
        return function(*args, **kwargs or {})


def targets(texts: Texts) -> int:
    return sum(len(text) - 1 for text in texts)


def whole(model: nn.Module, texts: Texts) -> Tensor:
    labels = nn.utils.rnn.pad_sequence(list(texts), batch_first=True, padding_value=-100)
    return model(labels.clamp(min=0), attention_mask=labels >= 0, labels=labels).loss


def in_parts(model: nn.Module, texts: Texts) -> Tensor:
    return sum(whole(model, [text]) * targets([text]) for text in texts) / targets(texts)


def mean_of_means(model: nn.Module, texts: Texts) -> Tensor:
    return sum(whole(model, [text]) for text in texts) / len(texts)


def truncated(model: nn.Module, texts: Texts) -> Tensor:
    return whole(model, [text[: TOKENS * 7 // 8] for text in texts])


class HelperKind(NamedTuple):
    name: str
    group: str
    loss: Loss
    is_exact: bool = False  # whether it has the main worker's weights
    is_old: bool = False  # whether it has a float16 model with a float32 adapter


KINDS = (
    HelperKind("the same card", "honest", whole),
    HelperKind("half the batch size, exact weights", "honest", in_parts, is_exact=True),
    HelperKind("half the batch size", "honest", in_parts),
    HelperKind("half the batch size, float16", "honest", in_parts, is_old=True),
    HelperKind("half the batch size, a mean over each text", "wrong", mean_of_means),
    HelperKind("the longer text lacks its last eighth", "wrong", truncated),
)


def micro_batches(count: int) -> Iterator[Texts]:
    """Pairs from Python's manual. The second text of each has from half to all of the first one's length."""
    from transformers import AutoTokenizer

    tokenizer, random = AutoTokenizer.from_pretrained(SMOL), torch.Generator().manual_seed(0)
    paragraphs = (" ".join(each.split()) for name in sorted(topics) for each in topics[name].split("\n\n"))
    texts = (torch.tensor(tokenizer(each).input_ids) for each in paragraphs if len(each) > 7 * TOKENS)
    for _ in range(count):
        yield next(texts)[:TOKENS], next(texts)[: int(torch.randint(TOKENS // 2, TOKENS + 1, (), generator=random))]


def adapted() -> nn.Module:
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    torch.manual_seed(0)
    config = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear")
    return get_peft_model(AutoModelForCausalLM.from_pretrained(SMOL), config)


def sketched(model: nn.Module, loss: Loss, texts: Texts, scale: float = 1.0) -> Tensor:
    model.zero_grad()
    with WideProducts():
        (scale * loss(model, texts)).backward()
    return sketch(Parameters(model)) / scale


def run(audits: int = AUDITS) -> list[Row]:
    main = adapted().bfloat16()
    new, old = deepcopy(main), deepcopy(main).half()
    weights = Parameters(main).tensors
    for weight in Parameters(old).tensors:
        weight.data = weight.data.float()
    packer = PackerPair.of(BucketLayout([p.shape for p in weights], [p.dtype for p in weights])).weight_deltas
    start = torch.cat([p.detach().float().flatten() for p in weights])
    mirror = Mirror(packer, start, [start.device] * len(packer.buckets))
    optimizer, distances = torch.optim.AdamW(weights, 2e-4), defaultdict(list)
    for step, texts in enumerate(micro_batches(WARM_UP + audits)):
        found = {}
        for kind in KINDS if step >= WARM_UP else ():
            model = main if kind.is_exact else old if kind.is_old else new
            found[kind] = sketched(model, kind.loss, texts, SCALE if kind.is_old else 1.0)
        right = sketched(main, whole, texts)
        for kind, theirs in found.items():
            distances[kind].append(100 * float((theirs - right).norm() / right.norm()))
        optimizer.step()
        for index in range(len(packer.buckets)):
            mirror.publish(index, Bits.EIGHT, weights)
            for helper in new, old:
                mirror.write(index, Parameters(helper).tensors)
    return [Row(kind.name, "%", tuple(distances[kind]), kind.group) for kind in KINDS]
