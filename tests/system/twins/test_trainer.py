"""Twins of Hugging Face's Trainer, and of TRL's and PEFT's where these are installed."""

from functools import partial
from itertools import count

import pytest
import torch
from torch import nn
from torch.utils.data import IterableDataset

from offbeat._base.porting import version_numbers
from offbeat.errors import RunRefused
from tests.system.twins.rows import Outcome, Row, compare, run_row, table

transformers = pytest.importorskip("transformers")
from offbeat.integrations.huggingface.trainer import SHORT_STEP, distribute  # noqa: E402
from tests.integrations.test_huggingface import Events, Net, examples, trainer  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning")


def trained(plain, rendezvous):
    (plain if rendezvous is None else distribute(plain, rendezvous=rendezvous)).train()
    return plain


class Monitor(transformers.TrainerCallback):
    """Reads the gradients where AdaLoRA does."""

    def __init__(self) -> None:
        self.norms = []

    def on_optimizer_step(self, *_, model, **__):
        self.norms.append(float(nn.utils.get_total_norm(p.grad for p in model.parameters() if p.grad is not None)))


def classifier(seat, change=None, at_guest=None, **options):
    """Two epochs whose last steps are short, with logs, evaluations and checkpoints. ``change`` gets the trainer."""
    usual = {"data": examples(70), "train_sampling_strategy": "random", "gradient_accumulation_steps": 4}
    usual |= {"save_strategy": "steps", "save_steps": 7, "logging_steps": 1}
    options |= at_guest if at_guest and seat.is_guest else {}
    events, monitor = Events(), Monitor()
    plain = trainer(seat.folder, model=seat.paced(Net()), callbacks=[events, monitor], **usual | options)
    if change is not None:
        change(plain, seat)
    trained(plain, seat.rendezvous)
    assert not (seat.is_guest and plain.replica.state), "a helper needs no optimizer state"
    seen = [(*event[:-1], event[-1].__name__) for event in events.seen]
    return Outcome(plain.model, [plain.state.log_history, seen, monitor.norms, getattr(plain.state, "tokens", None)])


class Stream(IterableDataset):
    def __init__(self, count):
        self.count = count

    def __iter__(self):
        return iter(examples(self.count))


def wrapped(plain, seat):
    inner = plain.training_step
    plain.training_step = lambda model, inputs, *more: inner(model, {k: v[:1] for k, v in inputs.items()}, *more)


def overflowing(plain, seat):
    plain.accelerator.scaler = torch.amp.GradScaler("cpu", 2.0**22)
    plain.model.register_forward_hook(lambda _, __, out: out | {"loss": out["loss"].half().float()})


def short_of_memory(plain, seat):
    def fail(*_):
        if seat.is_guest and next(calls) == 6:
            raise torch.OutOfMemoryError

    calls = count()
    plain.model.register_forward_hook(fail)


def with_wrong_loss(plain, seat):
    plain.model.register_forward_hook(lambda _, __, out: out | {"loss": out["loss"] * (3 if seat.is_guest else 1)})


class CountsTokens(transformers.Trainer):
    """As axolotl's does."""

    def compute_loss(self, model, *args, **kwargs):
        counts = vars(self.state).setdefault("tokens", {"total": torch.zeros(1)})
        counts["total"] = counts["total"] + 3
        return super().compute_loss(model, *args, **kwargs)


class Meter:
    def __init__(self) -> None:
        self.total, self.count = 0.0, 0

    def update(self, values) -> None:
        self.total += float(values.sum())
        self.count += len(values)


class KeepsFigures(transformers.Trainer):
    """Has each way to collect a figure for the log, and values that are no sums."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.examples, self.positive, self.meters = 0, torch.zeros(()), {"train": {"size": Meter()}}
        self.figures = {"sizes": [], "penalty": 0.0, "last": 0.0}

    def compute_loss(self, model, inputs, *args, **kwargs):
        if model.training:
            sizes = inputs["x"].norm(dim=1)
            self.examples += len(sizes)
            self.positive += (inputs["x"] > 0).sum()
            self.meters["train"]["size"].update(sizes)
            self.figures["sizes"].append(sizes.mean())
            self.figures["penalty"] -= float(sizes.sum())
            self.figures["last"] = float(sizes[0])
        return super().compute_loss(model, inputs, *args, **kwargs)

    def log(self, logs, *args, **kwargs):
        if "train_loss" in logs:
            figures = self.figures | {"sizes": float(torch.stack(self.figures["sizes"]).sum())}
            logs |= (
                figures
                | vars(self.meters["train"]["size"])
                | {"examples": self.examples, "positive": float(self.positive)}
            )
        super().log(logs, *args, **kwargs)


class CountsForCallback(transformers.Trainer):
    """Its micro-batches only add to the count, from which a callback sets the weight of a penalty."""

    calls, weight = 0, 0.0

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        after_steps(self, lambda: setattr(self, "weight", self.calls / 60))

    def compute_loss(self, model, inputs, return_outputs=False, **kwargs):
        loss, outputs = super().compute_loss(model, inputs, True, **kwargs)
        self.calls += model.training
        loss = loss + self.weight * outputs["logits"].square().mean()
        return (loss, outputs) if return_outputs else loss


def never_evaluates_at_guest(plain, seat):
    if seat.is_guest:
        plain.evaluation_loop = None


class Annealing(transformers.Trainer):
    calls = 0

    def compute_loss(self, model, inputs, return_outputs=False, **kwargs):
        loss, outputs = super().compute_loss(model, inputs, True, **kwargs)
        self.calls += model.training
        loss = loss + self.calls / 60 * outputs["logits"].square().mean()
        return (loss, outputs) if return_outputs else loss


def after_steps(plain, act, every=1):
    class Acting(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step % every == 0:
                with torch.no_grad():
                    act()

    plain.add_callback(Acting())


def with_teacher(plain, seat, only_at_main=False):
    """The loss pulls towards a moving average of the model."""
    teacher = Net().requires_grad_(False)

    def pulled(model, args, kwargs, out):
        return out | {"loss": out["loss"] + 3 * (out["logits"] - teacher(kwargs["x"] / 2)["logits"]).square().mean()}

    def average():
        if not only_at_main or plain.is_world_process_zero():
            torch._foreach_lerp_(list(teacher.parameters()), list(plain.model.parameters()), 0.5)

    plain.model.register_forward_hook(pulled, with_kwargs=True)
    after_steps(plain, average)


def unfreezing(plain, seat):
    class Unfreezing(transformers.TrainerCallback):
        def on_epoch_begin(self, args, state, control, model, **_):
            model.inside.requires_grad_(state.epoch >= 1)

    plain.add_callback(Unfreezing())


def merging(plain, seat):
    """As ReLoRA does."""

    def merge():
        for layer in (one for one in plain.model.modules() if hasattr(one, "lora_B")):
            layer.base_layer.weight += layer.get_delta_weight("default")
            layer.lora_B["default"].weight.zero_()

    after_steps(plain, merge, every=3)


class Generating(transformers.Trainer):
    _buffered_inputs = None


def llama():
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=12, **sizes))


def tokenizer():
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = Tokenizer(models.WordLevel({word: k for k, word in enumerate("0123456789pe")}, "p"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="p", eos_token="e")


def narrowed(plain, seat):
    """As TRL treats the adapter of a quantized model under bf16=True."""
    for weight in plain.model.parameters():
        if weight.requires_grad and not seat.is_guest:
            weight.data = weight.data.bfloat16()


def language_model(seat, name="SFT", lora=False, by_card=False, change=None, **options):
    """A trainer of TRL on texts of uneven lengths."""
    trl, datasets = pytest.importorskip("trl"), pytest.importorskip("datasets")
    texts = [" " + " ".join(str(7 ** (2 + k % 11) + k)) for k in range(48)]
    columns = {"text": texts} if name == "SFT" else {"prompt": texts, "chosen": texts, "rejected": texts[::-1]}
    usual = {
        "per_device_train_batch_size": 2, "gradient_accumulation_steps": 4, "num_train_epochs": 2, "learning_rate": 0.1,
        "optim": "sgd", "logging_steps": 2, "save_steps": 8, "use_cpu": True, "bf16": False, "report_to": "none",
        "disable_tqdm": True, "gradient_checkpointing": False, "dataloader_pin_memory": False,
    }  # fmt: skip
    model = llama()
    if by_card:  # as unsloth chooses
        model = model.to(torch.float16 if seat.is_guest else torch.bfloat16)
    if lora:
        peft = pytest.importorskip("peft")
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", target_modules=["v_proj"]))
    seat.paced(model.get_decoder().layers[0])
    parts = {"train_dataset": datasets.Dataset.from_dict(columns), "processing_class": tokenizer()}
    parts |= {"ref_model": llama()} if name == "DPO" and not lora else {}
    args = getattr(trl, f"{name}Config")(str(seat.folder), **usual | options)
    plain = getattr(trl, f"{name}Trainer")(model, args=args, **parts)
    if change is not None:
        change(plain, seat)
    trained(plain, seat.rendezvous)
    assert seat.is_guest or "num_tokens" in plain.state.log_history[0]
    return Outcome(plain.model, plain.state.log_history)


REST = (
    ""
    if version_numbers(transformers.__version__) >= SHORT_STEP
    else "adds them to the next step, so the weights differ"
)
HALVED = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 8}
UNCLIPPED = {"optim": "adamw_torch", "max_grad_norm": 0}


@table(
    Row("plain", classifier),
    Row("a guest stalls", classifier, pcs={"stalls": (5,)}),
    Row("--seed leaves its sampler alone", classifier, pcs={"seed": 5}),
    Row("max_steps", classifier, {"max_steps": 13}),
    Row("stream", classifier, {"max_steps": 17, "data": Stream(96)}, pcs={"seed": 5}),
    Row("wrapped training_step", classifier, {"change": wrapped}),
    Row("overflows", classifier, {"change": overflowing} | UNCLIPPED),
    Row("short of memory", classifier, {"change": short_of_memory}, helped=0.05),
    Row("a guest with a wrong loss", classifier, {"change": with_wrong_loss}, says="worker 1 differs", helped=0),
    Row("axolotl's counts", classifier, {"kind": CountsTokens, "save_strategy": "no"}),
    Row("figures for the log", classifier, {"kind": KeepsFigures}),
    Row(
        "a callback reads a counter",
        classifier,
        {"kind": CountsForCallback},
        refused="changes trainer.calls",  # these PCs keep no checkpoint to go back to
    ),
    Row("eval_on_start", classifier, {"eval_on_start": True, "change": never_evaluates_at_guest}),
    Row(
        "a counter anneals the loss",
        classifier,
        {"kind": Annealing},
        says="changes trainer.calls",
        helped=0,
    ),
    Row("a teacher", classifier, {"change": with_teacher}),
    Row(
        "a teacher at the main worker",
        classifier,
        {"change": partial(with_teacher, only_at_main=True)},
        refused="worker 1 differs",
    ),
    Row("unfreezing", classifier, {"change": unfreezing}),
    Row("a guest with half the batch", classifier, {"at_guest": HALVED, "data": examples(72)}, helped=0.15),
    Row("the best model", classifier, {"save_strategy": "epoch", "load_best_model_at_end": True}),
    Row("SFT", language_model),
    Row("SFT grouped by length", language_model, {"train_sampling_strategy": "group_by_length"}),
    Row("SFT with LoRA", language_model, {"lora": True}),
    Row("LoRA on a base in float16 at the guest", language_model, {"lora": True, "by_card": True}, tolerance=0.03),
    Row(
        "TRL's QLoRA on an older card",
        language_model,
        {"lora": True, "by_card": True, "change": narrowed},
        tolerance=0.1,
    ),
    Row("LoRA with merges", language_model, {"lora": True, "change": merging}),
    Row("DPO", language_model, {"name": "DPO"}),
    Row("DPO with sync_ref_model", language_model, {"name": "DPO", "sync_ref_model": True, "ref_model_sync_steps": 2}),
)
def test_a_trainer_is_its_twin(row, pcs, tmp_path):
    compare(row, pcs, tmp_path)


def test_the_rest_of_a_stream_is_a_step_although_an_older_trainer_alone_drops_it(pcs, tmp_path):
    twins = run_row(Row("", classifier, {"max_steps": 17, "data": Stream(76)}), pcs, tmp_path)
    assert (twins.distance > 1e-4) == bool(REST)
    assert any(REST in text for text in pcs.run.notices())


def generating(folder, place, paced):
    return trained(trainer(folder, model=paced(Net()), kind=Generating), place)


def test_a_trainer_that_generates_for_several_micro_batches_is_refused(pcs, tmp_path):
    with pytest.raises(RunRefused, match=r"Generating generates .* --share-steps never"):
        pcs.train(partial(generating, tmp_path))
    assert not pcs.computed


def test_such_a_trainer_takes_whole_steps_if_it_is_asked_to(pcs, tmp_path):
    _, _, guest = pcs.train(partial(generating, tmp_path), share_steps="never")
    assert guest.replica.state
