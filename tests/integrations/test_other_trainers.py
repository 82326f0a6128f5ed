"""The subclasses of Hugging Face's Trainer in TRL and sentence-transformers, each with a tiny model."""

import importlib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from offbeat.errors import RunRefused
from offbeat.runtime.protocol.config import RunConfig
from tests.support.virtual_runs import Clock

transformers = pytest.importorskip("transformers")
from offbeat.integrations.huggingface import distribute  # noqa: E402
from tests.integrations.test_huggingface import checkpoints, figures, weights  # noqa: E402
from tests.support.pretrained import number_tokenizer  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore")

TEXTS = [" ".join(str(3 + (k + i) % 37) for i in range(2 + k % 3)) + " " for k in range(10)]
PROMPTS = {"prompt": TEXTS}
PAIRS = PROMPTS | {"chosen": TEXTS[::-1], "rejected": TEXTS}
CHATS = {"messages": [[{"role": role, "content": text} for role in ("user", "assistant")] for text in TEXTS]}
SHORT = {"max_completion_length": 3}
IN_ORDER = SHORT | {"shuffle_dataset": False}  # a sampler with a generator of its own would get the run's seed
GROUPS = IN_ORDER | {"num_generations": 2}
TRL = {
    "SFT": ({"text": TEXTS}, {}, ""),
    "SFT with LoRA": ({"text": TEXTS}, {}, "peft_config"),
    "DPO": (PAIRS, {}, ""),
    "KTO": (PROMPTS | {"completion": TEXTS[::-1], "label": [True, False] * 5}, {}, ""),
    "Reward": (PAIRS, {}, ""),
    "GRPO": (PROMPTS, GROUPS, "reward_funcs"),
    "RLOO": (PROMPTS, GROUPS, "reward_funcs"),
    "Distillation": (PROMPTS, IN_ORDER, "teacher_model"),
    "cpo.CPO": (PAIRS, {}, ""),
    "orpo.ORPO": (PAIRS, {}, ""),
    "gmpo.GMPO": (PROMPTS, GROUPS, "reward_funcs"),
    "gkd.GKD": (CHATS, {"max_new_tokens": 3}, "teacher_model"),
    "gold.GOLD": ({"messages": CHATS["messages"][:1] * 10}, SHORT, "teacher_model"),
    "iw_opd.IWOPD": (CHATS, SHORT, "teacher_model"),
    "sdft.SDFT": (PROMPTS | {"privileged_context": TEXTS[::-1]}, GROUPS | {"distillation_topk": 5}, ""),
    "sdpo.SDPO": (PROMPTS, GROUPS, "reward_funcs"),
}
"""The data and the settings of each trainer, and the further argument that it gets. Experimental ones have a module."""
NEEDS_VLLM = {"AsyncGRPO"}
REFUSED = "iw_opd.IWOPD"
GENERATING = "GRPO", "RLOO", "Distillation", "gmpo.GMPO", "gold.GOLD", "sdft.SDFT", "sdpo.SDPO"
"""These cannot share their steps."""
NAMES = [*(name for name in TRL if name != REFUSED), "sentence-transformers"]


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the models ``student`` and ``teacher``."""
    folder, tokenizer = tmp_path_factory.mktemp("models"), number_tokenizer()
    tokenizer.chat_template = "{% for message in messages %}{{ message.content }}{% endfor %}"
    tokenizer.backend_tokenizer.decoder = importlib.import_module("tokenizers.decoders").ByteLevel()  # for GOLD
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=40, pad_token_id=0, eos_token_id=1, **sizes)
    torch.manual_seed(0)
    for name in "student", "teacher":
        transformers.LlamaForCausalLM(config).save_pretrained(folder / name)
        tokenizer.save_pretrained(folder / name)
    return folder


def lengths(completions: list[str], **_: Any) -> list[float]:
    return [float(len(completion)) for completion in completions]


def trainer_of(name: str, models: Path, folder: Path) -> Any:
    table = pytest.importorskip("datasets").Dataset.from_dict
    args = {"max_steps": 6, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "bf16": False}
    args |= {"output_dir": str(folder), "learning_rate": 0.01, "logging_steps": 1, "save_steps": 4}
    args |= {"report_to": "none", "use_cpu": True, "disable_tqdm": True, "dataloader_pin_memory": False}
    transformers.set_seed(0)
    if name == "sentence-transformers":
        st = pytest.importorskip("sentence_transformers")
        from sentence_transformers.sentence_transformer import losses, modules

        embedding = modules.StaticEmbedding(number_tokenizer(), embedding_dim=8)
        encoder = st.SentenceTransformer(modules=[embedding], device="cpu")
        pairs, loss = table({"a": TEXTS, "b": TEXTS[::-1], "label": [0, 1] * 5}), losses.SoftmaxLoss(encoder, 8, 2)
        return st.SentenceTransformerTrainer(encoder, st.SentenceTransformerTrainingArguments(**args), pairs, loss=loss)
    trl, peft = pytest.importorskip("trl"), pytest.importorskip("peft")
    data, settings, needed = TRL[name]
    package, _, kind = name.split()[0].rpartition(".")
    module = importlib.import_module(f"trl.experimental.{package}") if package else trl
    further = {"peft_config": peft.LoraConfig(r=2), "reward_funcs": lengths, "teacher_model": str(models / "teacher")}
    return getattr(module, f"{kind}Trainer")(
        model=str(models / "student"),
        args=getattr(module, f"{kind}Config")(**args, **settings),
        train_dataset=table(data),
        processing_class=transformers.AutoTokenizer.from_pretrained(models / "student"),
        **{key: value for key, value in further.items() if key == needed},
    )


def test_each_trainer_of_trl_is_tried() -> None:
    names = {name.removesuffix("Trainer") for name in dir(pytest.importorskip("trl")) if name.endswith("Trainer")}
    assert names - set(TRL) <= NEEDS_VLLM


@pytest.mark.parametrize("name", NAMES)
def test_it_trains_as_without_offbeat_alone_and_takes_the_same_steps_in_a_run(name, models, clock: Clock, tmp_path):
    plain = trainer_of(name, models, tmp_path / "plain")
    before = weights(plain).clone()
    plain.train()
    alone = distribute(trainer_of(name, models, tmp_path / "alone"))
    alone.train()
    assert torch.equal(weights(alone), weights(plain))
    assert not torch.equal(weights(alone), before)
    assert [line.get("loss") for line in figures(alone)] == [line.get("loss") for line in figures(plain)]
    assert checkpoints(alone).keys() == checkpoints(plain).keys()

    run = clock.serve(RunConfig(has_invitation=True))
    place = run.rendezvous(0, share_steps="never" if name in GENERATING else None)
    worker = distribute(trainer_of(name, models, tmp_path / "worker"), rendezvous=place)
    worker.train()
    assert not torch.equal(weights(worker), before)
    ours, theirs = ([(line["step"], line.get("learning_rate")) for line in figures(one)] for one in (worker, plain))
    assert ours == theirs
    assert checkpoints(worker).keys() >= checkpoints(plain).keys()


def test_grpo_is_refused_in_a_run_that_would_share_its_steps(models, clock: Clock, tmp_path):
    run = clock.serve(RunConfig(has_invitation=True))
    with pytest.raises(RunRefused, match=r"GRPOTrainer generates the data .* --share-steps never"):
        distribute(trainer_of("GRPO", models, tmp_path), rendezvous=run.rendezvous(0)).train()
    assert not run.state.gradients


@pytest.mark.parametrize(("worker", "is_guest", "evaluates"), [(0, False, True), (1, False, False), (1, True, True)])
def test_one_worker_in_each_folder_runs_the_evaluator_of_fit(
    worker, is_guest, evaluates, models, clock: Clock, tmp_path
):
    ours = trainer_of("sentence-transformers", models, tmp_path)
    from sentence_transformers.sentence_transformer.fit_mixin import EvaluatorCallback

    ours.add_callback(callback := EvaluatorCallback(None))
    run = clock.serve(RunConfig(workers=2))
    rendezvous = replace(run.rendezvous(worker), copy_to=str(tmp_path / "copy") if is_guest else "")
    if worker:
        main = distribute(trainer_of("sentence-transformers", models, tmp_path), rendezvous=run.rendezvous(0))
        main._offbeat.join()
    distribute(ours, rendezvous=rendezvous)._offbeat.join()
    assert (callback in ours.callback_handler.callbacks) == evaluates


def test_a_trainer_that_wraps_its_loader_is_refused_with_advice_for_a_trainer(models, tmp_path) -> None:
    with pytest.raises(ValueError, match=r"IWOPDTrainer trains on a \w+, .* let get_train_dataloader return"):
        distribute(trainer_of(REFUSED, models, tmp_path)).train()
