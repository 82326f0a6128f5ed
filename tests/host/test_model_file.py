"""The files of a run's result: ``model.pt``, and the safetensors that the libraries themselves load."""

import errno
import json
import mmap
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from peft import IA3Config, LoraConfig, PeftModel, PromptEncoderConfig, get_peft_model
from safetensors.torch import load_file, load_model
from torch import Tensor, nn
from transformers import (
    AutoModel,
    AutoModelForCausalLM,
    LlamaConfig,
    LlamaForCausalLM,
    MixtralConfig,
    MixtralForCausalLM,
    ViTConfig,
    ViTForImageClassification,
)
from transformers import core_model_loading as loading

import offbeat as ob
from offbeat.names import read
from offbeat.run_folder import model_file
from offbeat.run_folder.model_file import CODES, export, loading_calls, unite_files, write_model, write_tensors
from offbeat.run_folder.weights import Weights
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.hosting.admission import Admission, Refusal
from offbeat.runtime.protocol.wire.frames import Hello
from offbeat.runtime.worker.describe import describe, module_hello
from offbeat.runtime.worker.frozen import FrozenState
from offbeat.storage.migrations import snapshots
from offbeat.storage.migrations.snapshots import RunContext
from offbeat.tensors.description import Conversion, ModelDescription, StateEntry, StridedView
from offbeat.tensors.model_state import Changed, ModelState
from tests.support.runs import Processes, make_logger
from tests.support.small import vector

SIZES = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2}
SIZES |= {"num_attention_heads": 2, "num_key_value_heads": 1}
TOKENS = torch.arange(12).view(2, 6)


@pytest.fixture(autouse=True, params=["in memory", "spooled"])
def _where(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each test runs twice: as for a small model, and as for one that is read in many blocks and kept in a file."""
    if request.param == "spooled":
        monkeypatch.setattr(model_file, "IN_MEMORY", 0)
        monkeypatch.setattr(model_file, "AT_ONCE", 50)


def llama(tied: bool = True) -> Any:
    torch.manual_seed(0)
    return LlamaForCausalLM(LlamaConfig(**SIZES, tie_word_embeddings=tied)).eval()


def small() -> nn.Sequential:
    """A module with a tie, a frozen parameter, buffers, and parameters of two dtypes, of no dimension and of no size."""
    model = nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5), nn.Linear(5, 3).bfloat16(), nn.Linear(3, 5))
    model[3].weight = model[0].weight
    model[3].bias.requires_grad_(False)
    model.gain, model.none = nn.Parameter(torch.rand(())), nn.Parameter(torch.empty(0, 2))
    return model


def trained(model: nn.Module) -> Tensor:
    """Change the trainable parameters at random, and return them as the host's vector."""
    parameters = [p for p in model.parameters() if p.requires_grad]
    for p in parameters:
        p.data.add_(torch.randn_like(p), alpha=0.1)
    return torch.cat([p.detach().float().reshape(-1) for p in parameters])


def hello_of(model: nn.Module, shard: tuple[int, int] = (0, 1), whole: bool = False) -> Hello:
    """The first frame of a worker with this model, as the host decodes it."""
    d = sum(p.numel() for p in model.parameters() if p.requires_grad)
    hello = Hello("process", d, 0, shard=shard, whole=whole, **module_hello(model))
    return msgspec.msgpack.decode(msgspec.msgpack.encode(hello), type=Hello)


def admitted(hello: Hello, method: ob.Method | None = None) -> Admission:
    admission = Admission(RunConfig(method or ob.ASGD(), shard=hello.shard), read)
    admission.agree(hello)
    return admission


def state_of(model: nn.Module, sent: bool = True, whole: bool = True) -> ModelState:
    shared = FrozenState(model, whole=whole)
    return ModelState(shared.account(), {k: shared.bytes_of(k) for k in range(len(shared.entries)) if sent})


def write(folder: Path, model: nn.Module, sent: bool = True) -> str:
    """Train the model and write its files as a host does. Returns the log. ``sent``: it has the frozen tensors."""
    lines: list[str] = []
    write_model(folder, trained(model), admitted(hello_of(model)), state_of(model, sent), make_logger(lines))
    return "\n".join(lines)


def files(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir() if path.is_file())


def assert_equal(ours: dict[str, Tensor], theirs: dict[str, Tensor]) -> None:
    torch.testing.assert_close(dict(ours), dict(theirs), rtol=0, atol=0)


def assert_loads(folder: Path, model: Any) -> Any:
    loaded, report = AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
    assert not any(report.values()), report
    assert_equal(loaded.state_dict(), model.state_dict())
    return loaded


# any module


def test_each_tensor_of_a_module_is_written_in_its_own_dtype(tmp_path: Path) -> None:
    log = write(tmp_path, model := small())
    assert files(tmp_path) == ["model.pt", "model.safetensors"]
    assert f"load_model(model, '{tmp_path}/model.safetensors')" in log
    assert_equal(saved := torch.load(tmp_path / "model.pt", weights_only=True), model.state_dict())
    assert saved["3.weight"] is saved["0.weight"]
    assert all(t.untyped_storage().nbytes() == t.nbytes for t in saved.values())
    load_model(other := small(), tmp_path / "model.safetensors")
    assert_equal(other.state_dict(), model.state_dict())
    assert loading_calls(tmp_path) == []


def test_the_format_is_that_of_the_library_for_every_dtype(tmp_path: Path) -> None:
    tensors = {f"é {d}": torch.arange(1.0, 4).to(d) for d in reversed(CODES)}
    loaded = load_file(write_tensors(tmp_path, "all", tensors))
    assert {n: (t.dtype, t.tolist()) for n, t in loaded.items()} == {
        n: (t.dtype, t.tolist()) for n, t in tensors.items()
    }


def test_a_dtype_that_the_format_lacks_leaves_model_pt_alone(tmp_path: Path) -> None:
    (model := small()).register_buffer("phase", torch.ones(2, dtype=torch.complex128))
    assert "no torch.complex128 for phase: load model.pt" in write(tmp_path, model)
    assert files(tmp_path) == ["model.pt"]


class Lazy:
    """A vector that allows only what a host's does, and records the length of each slice."""

    def __init__(self, x: Tensor) -> None:
        self.x, self.dtype, self.reads = x, x.dtype, list[int]()

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, part: slice) -> Tensor:
        self.reads.append(part.stop - part.start)
        return self.x[part]


def test_the_vector_is_read_once_and_in_blocks(tmp_path: Path) -> None:
    x: Any = Lazy(trained(model := llama()))
    write_model(tmp_path, x, admitted(hello_of(model)), state_of(model), make_logger())
    assert sum(x.reads) == len(x)
    assert max(x.reads) <= model_file.AT_ONCE
    assert_loads(tmp_path, model)


def test_a_large_model_is_put_together_outside_the_memory_of_the_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model_file, "IN_MEMORY", 1000)
    monkeypatch.setattr(model_file, "AT_ONCE", 1000)
    x = torch.randn(40 * mmap.PAGESIZE)
    halves = model_file.split(model_file.all_of([x]), [len(x) // 2] * 2)
    plans = {name: model_file.Planned((len(x) // 2,), x.dtype, half) for name, half in zip("ab", halves, strict=True)}
    with torch.profiler.profile(profile_memory=True, acc_events=True) as profile:
        tensors = model_file.assemble(plans, tmp_path)
    assert max(event.cpu_memory_usage for event in profile.events()) == 4 * 1000
    assert torch.equal(torch.cat([*tensors.values()]), x)
    assert files(tmp_path) == []


def test_a_full_disk_leaves_the_earlier_file_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write_tensors(tmp_path, "model", {"a": torch.ones(3)})

    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(OSError, match="No space"):
        write_tensors(tmp_path, "model", {"a": torch.zeros(3)})
    assert files(tmp_path) == ["model.safetensors"]
    assert load_file(path)["a"].tolist() == [1, 1, 1]


# transformers


@pytest.mark.parametrize("tied", [True, False])
def test_a_model_of_transformers_has_the_files_that_it_would_save_itself(tmp_path: Path, tied: bool) -> None:
    model = llama(tied).bfloat16()
    model.generation_config.max_new_tokens = 7
    (ours := tmp_path / "ours").mkdir()
    assert f"load with from_pretrained('{ours}')" in write(ours, model)
    assert loading_calls(ours) == [f"from_pretrained('{ours}')"]
    loaded = assert_loads(ours, model)
    assert (loaded.lm_head.weight is loaded.model.embed_tokens.weight) == tied
    model.save_pretrained(theirs := tmp_path / "theirs")
    assert files(ours) == sorted([*files(theirs), "model.pt"])
    assert_equal(load_file(ours / "model.safetensors"), load_file(theirs / "model.safetensors"))
    for name in "config.json", "generation_config.json":
        assert json.loads((ours / name).read_text()) == json.loads((theirs / name).read_text())


def test_a_tie_that_the_configuration_lacks_is_written_twice(tmp_path: Path) -> None:
    model = llama(tied=False)
    model.lm_head.weight = model.model.embed_tokens.weight
    write(tmp_path, model)
    assert_loads(tmp_path, model)


def test_a_compiled_model_whose_tensors_are_converted_on_loading_is_loaded(tmp_path: Path) -> None:
    model = MixtralForCausalLM(MixtralConfig(**SIZES, num_local_experts=2))
    write(tmp_path, torch.compile(model, backend="eager"))  # type: ignore[arg-type]
    assert_loads(tmp_path, model)


VISION = {
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "image_size": 32,
}
Q, K, V = (f"self_attn.{letter}_proj.weight" for letter in "qkv")
OPERATIONS: dict[str, Callable[[], tuple[Any, ...]]] = {
    "chunk": lambda: ("self_attn.kv.weight", [K, V], [loading.Chunk(dim=1)]),
    "transpose": lambda: ("self_attn.old_k.weight", K, [loading.Transpose()]),
    "interleave": lambda: ("self_attn.kv.weight", [K, V], [loading.Interleave(), loading.Chunk()]),
    "rope": lambda: (Q, Q, [loading.PermuteForRope()]),
}


def converted_by(kind: str) -> Any:
    """A model whose files transformers converts when it loads them."""
    if kind == "experts":
        return MixtralForCausalLM(MixtralConfig(**SIZES, num_local_experts=3))
    if kind == "renaming":
        return ViTForImageClassification(ViTConfig(**VISION))
    model = llama()
    model._weight_conversions = [loading.WeightConverter(*OPERATIONS[kind]())]
    return model


@pytest.mark.parametrize("kind", ["experts", "renaming", *OPERATIONS])
def test_tensors_that_transformers_converts_are_written_and_read_as_it_does(tmp_path: Path, kind: str) -> None:
    model, (ours, theirs) = converted_by(kind), (tmp_path / "ours", tmp_path / "theirs")
    ours.mkdir()
    write(ours, model)
    model.save_pretrained(theirs)
    saved = load_file(theirs / "model.safetensors")
    assert any(name not in saved or not torch.equal(saved[name], p) for name, p in model.named_parameters())
    assert_equal(load_file(ours / "model.safetensors"), saved)
    for whole in model, nn.ModuleDict({"around": model}):
        hello = hello_of(whole)
        assert torch.equal(Weights(theirs).vector(hello.layout, torch.float32, hello.description), vector(model))


def test_the_body_of_a_model_is_found_in_the_files_of_the_whole(tmp_path: Path) -> None:
    (model := converted_by("experts")).save_pretrained(tmp_path)
    hello = hello_of(body := AutoModel.from_pretrained(tmp_path))
    assert torch.equal(Weights(tmp_path).vector(hello.layout, torch.float32, hello.description), vector(model.model))
    assert type(body).__name__ == "MixtralModel"


def test_a_worker_says_if_transformers_computes_the_tensors_of_its_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(loading, "revert_weight_conversion", lambda model, state: {k: -t for k, t in state.items()})
        write(tmp_path, model := llama())
    assert "save_original_format=False) (a tensor is computed" in caplog.text
    assert_loads(tmp_path, model)


OWN_CODE = {
    "sizes.py": "import transformers\nclass Config(transformers.PretrainedConfig):\n    model_type = 'own'\n",
    "layers.py": "from torch.nn import Linear\n",
    "own.py": """
import transformers
from .layers import Linear
from .sizes import Config
class Model(transformers.PreTrainedModel):
    config_class = Config
    def __init__(self, config):
        super().__init__(config)
        self.layer = Linear(2, 2, bias=False)
        self.post_init()
""",
    "config.json": '{"model_type": "own", "auto_map": {"AutoConfig": "sizes.Config", "AutoModel": "own.Model"}}',
}


def test_a_model_with_its_own_code_has_that_in_its_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "modules"))
    monkeypatch.setattr(sys, "path", [*sys.path])
    hub, ours, theirs = (tmp_path / name for name in ("hub", "ours", "theirs"))
    hub.mkdir()
    ours.mkdir()
    for name, text in OWN_CODE.items():
        (hub / name).write_text(text)
    write_tensors(hub, "model", {"layer.weight": torch.eye(2)})
    try:
        model = AutoModel.from_pretrained(hub, trust_remote_code=True)
        assert f"load with from_pretrained('{ours}', trust_remote_code=True)" in write(ours, model)
        model.save_pretrained(theirs)
        assert files(ours) == sorted([*files(theirs), "model.pt"])
        assert_equal(AutoModel.from_pretrained(ours, trust_remote_code=True).state_dict(), model.state_dict())
        (ours / "own.py").write_text("mine")
        assert f"offbeat has not written {ours / 'own.py'}" in write(ours, model)
    finally:
        for name in [name for name in sys.modules if name.startswith("transformers_modules")]:
            del sys.modules[name]


def test_shards_have_an_index_and_replace_earlier_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model, counts = llama(), []
    for limit in 10**6, 3000, 9000, 10**6:
        monkeypatch.setattr("offbeat.run_folder.model_file.SHARD", limit)
        write(tmp_path, model)
        assert_loads(tmp_path, model)
        shards = [load_file(path) for path in tmp_path.glob("*.safetensors")]
        assert all(sum(t.nbytes for t in shard.values()) <= limit for shard in shards)
        assert sum(t.numel() for shard in shards for t in shard.values()) == model.num_parameters()
        assert (tmp_path / "model.safetensors.index.json").exists() == (len(shards) > 1)
        counts.append(len(shards))
    assert counts[1] > counts[2] > counts[0] == counts[3] == 1


def test_without_its_frozen_tensors_a_model_has_no_safetensors(tmp_path: Path) -> None:
    """Not even those of the run before it was resumed."""
    (model := llama()).model.layers[0].requires_grad_(False)
    write(tmp_path, model)
    assert_loads(tmp_path, model)
    log = write(tmp_path, model, sent=False)
    assert "lacks 9 of 20 tensors, such as model.layers.0.self_attn.q_proj.weight" in log
    assert "strict=False" in log
    assert not list(tmp_path.glob("*.safetensors"))
    assert loading_calls(tmp_path) == []
    (other := llama()).load_state_dict(torch.load(tmp_path / "model.pt", weights_only=True), strict=False)
    assert_equal(other.state_dict(), model.state_dict())


@pytest.mark.parametrize("own", ["model.safetensors", "config.json"])
def test_files_of_the_user_are_not_replaced(tmp_path: Path, own: str) -> None:
    (tmp_path / own).write_text("mine")
    assert f"offbeat has not written {tmp_path / own}" in write(tmp_path, llama())
    assert files(tmp_path) == sorted([own, "model.pt"])
    assert (tmp_path / own).read_text() == "mine"


# PEFT


ADAPTERS: dict[str, Callable[[], Any]] = {
    "lora": lambda: get_peft_model(llama(), LoraConfig(r=2, task_type="CAUSAL_LM")),
    "named": lambda: get_peft_model(llama(), LoraConfig(r=2, use_dora=True), "mine"),
    "with a module": lambda: get_peft_model(llama(False), LoraConfig(r=2, modules_to_save=["lm_head"])),
    "ia3": lambda: get_peft_model(llama(), IA3Config()),
}


@pytest.mark.parametrize("kind", ADAPTERS)
def test_an_adapter_has_the_files_that_peft_would_save_and_needs_no_frozen_tensor(tmp_path: Path, kind: str) -> None:
    model = ADAPTERS[kind]().eval()
    (ours := tmp_path / "ours").mkdir()
    assert f"PeftModel.from_pretrained(base, '{ours}')" in write(ours, model, sent=False)
    assert files(ours) == ["adapter_config.json", "adapter_model.safetensors", "model.pt"]
    loaded = PeftModel.from_pretrained(llama(kind != "with a module"), ours)
    assert torch.equal(loaded(TOKENS).logits, model(TOKENS).logits)
    model.save_pretrained(tmp_path / "theirs")
    (theirs,) = (path.parent for path in (tmp_path / "theirs").rglob("adapter_config.json"))
    assert_equal(*(load_file(folder / "adapter_model.safetensors") for folder in (ours, theirs)))
    configs = [LoraConfig.from_pretrained(str(folder)) for folder in (ours, theirs)]
    assert configs[0] == configs[1]


@pytest.mark.parametrize("sent", [True, False])
def test_an_adapter_has_the_rows_of_added_tokens_or_the_log_names_them(tmp_path: Path, sent: bool) -> None:
    llama(False).save_pretrained(tmp_path / "base")

    def resized() -> Any:
        base = AutoModelForCausalLM.from_pretrained(tmp_path / "base")
        base.resize_token_embeddings(SIZES["vocab_size"] + 8, mean_resizing=False)
        return base

    model = get_peft_model(resized(), LoraConfig(r=2, task_type="CAUSAL_LM")).eval()
    log = write(tmp_path, model, sent)
    is_equal = torch.equal(PeftModel.from_pretrained(resized(), tmp_path)(TOKENS).logits, model(TOKENS).logits)
    assert (is_equal, "lacks base_model.model.model.embed_tokens.weight" in log) == (sent, not sent)


@pytest.mark.parametrize("is_cached", [True, False])
def test_added_tokens_are_found_without_asking_the_hub(
    tmp_path: Path, is_cached: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    base, commit, asked = llama(False), "0" * 40, []
    if is_cached:
        base.config.save_pretrained(tmp_path / "models--some--base/snapshots" / commit)
        (tmp_path / "models--some--base/refs").mkdir()
        (tmp_path / "models--some--base/refs/main").write_text(commit)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr("peft.utils.save_and_load.check_file_exists_on_hf_hub", lambda *name: asked.append(name))
    base.name_or_path = "some/base"
    base.resize_token_embeddings(SIZES["vocab_size"] + 8, mean_resizing=False)
    model = get_peft_model(base, LoraConfig(r=2, task_type="CAUSAL_LM"))
    text = str(describe(model))
    assert (asked, "embed_tokens" in text, "default cache" in caplog.text) == ([], is_cached, not is_cached)
    assert model.peft_config["default"].base_model_name_or_path == "some/base"
    assert '"base_model_name_or_path": "some/base"' in text


@pytest.mark.parametrize("wrapped", [True, False])
def test_parameters_that_are_trained_beside_an_adapter_are_loaded_with_it(tmp_path: Path, wrapped: bool) -> None:
    model = base = llama()
    if wrapped:
        model = get_peft_model(base, LoraConfig(r=2))
    else:
        model.add_adapter(LoraConfig(r=2))
    base.model.norm.requires_grad_(True)
    write(tmp_path, model, sent=False)
    assert torch.equal(PeftModel.from_pretrained(llama(), tmp_path)(TOKENS).logits, model(TOKENS).logits)


@pytest.mark.parametrize("why", ["computes the file of a PromptEncoderConfig", "another adapter than 'default'"])
def test_a_worker_says_if_the_adapter_cannot_be_written(why: str, caplog: pytest.LogCaptureFixture) -> None:
    if "another" in why:
        (model := ADAPTERS["lora"]()).add_adapter("second", LoraConfig(r=2, task_type="CAUSAL_LM"))
        model.requires_grad_(True)
    else:
        model = get_peft_model(llama(), PromptEncoderConfig(task_type="CAUSAL_LM", num_virtual_tokens=2))
    assert hello_of(model).description.library == "torch"
    assert why in caplog.text


# several hosts


@pytest.mark.parametrize("method", [ob.ASGD(), ob.DecoupledDiLoCo(fragments=3, fragmentation=ob.Balanced())], ids=str)
def test_the_shares_of_three_servers_make_up_the_files(tmp_path: Path, method: ob.ServerMethod) -> None:
    x = trained(model := llama().bfloat16())
    for k in range(3):
        admission = admitted(hello_of(model, (k, 3), whole=True), method)
        (folder := tmp_path / f"shard-{k}").mkdir()
        share: Any = Lazy(admission.model_fragments().share(x, k, 3))
        write_model(folder, share, admission, ModelState() if k else state_of(model), make_logger())
        assert files(folder) == ["description.json", "model.pt"]
    unite_files(tmp_path, 3, make_logger())
    assert_equal(torch.load(tmp_path / "model.pt", weights_only=True), model.state_dict())
    assert_loads(tmp_path, model)


def test_the_first_of_several_servers_has_what_the_script_has_changed(tmp_path: Path) -> None:
    x, state = trained(model := small()), state_of(model)
    model[3].bias.data = model[3].bias.data + 1
    entry = StateEntry("3.bias", (5,), "torch.float32", False)
    state.offer(Changed.of(entry, ["3.bias"], model[3].bias.data.view(torch.uint8)))
    for k in range(2):
        admission = admitted(hello_of(model, (k, 2), whole=True))
        (folder := tmp_path / f"shard-{k}").mkdir()
        share = admission.model_fragments().share(x, k, 2)
        write_model(folder, share, admission, ModelState() if k else state, make_logger())
    unite_files(tmp_path, 2, make_logger())
    assert_equal(torch.load(tmp_path / "model.pt", weights_only=True), model.state_dict())


def test_the_rows_of_two_ranks_make_up_the_files(tmp_path: Path) -> None:
    trained(model := llama())
    for k in range(2):
        rank = llama()
        for own, whole in zip(rank.parameters(), model.parameters(), strict=True):
            own.data = whole.data.tensor_split([5])[k]
        x = torch.cat([p.detach().reshape(-1) for p in rank.parameters()])
        (folder := tmp_path / f"shard-{k}").mkdir()
        write_model(folder, x, admitted(hello_of(rank, (k, 2))), state_of(rank, False, False), make_logger())
    unite_files(tmp_path, 2, make_logger())
    saved = torch.load(tmp_path / "model.pt", weights_only=True)
    assert saved["lm_head.weight"] is saved["model.embed_tokens.weight"]
    assert_loads(tmp_path, model)


# admission


def test_a_worker_with_another_dtype_is_refused() -> None:
    admission, other = admitted(hello_of(small())), small()
    other[2].half()
    message = r"2.weight \[3, 5\] is of torch.float16 in the worker's model and of torch.bfloat16 in the run's: load"
    with pytest.raises(Refusal, match=message):
        admission.agree(hello_of(other))
    assert admission.agree(hello_of(small())) == ""


@pytest.mark.parametrize(
    ("dtypes", "message"),
    [(["torch.float32"], "names 1 dtypes for 2 parameters"), (["torch.float32", "torch.int8"], "bias .* 'torch.int8'")],
)
def test_a_description_that_does_not_fit_its_layout_is_refused(dtypes: list[str], message: str) -> None:
    hello = hello_of(nn.Linear(2, 2))
    hello.description = ModelDescription(dtypes)
    with pytest.raises(Refusal, match=message):
        admitted(hello)


@pytest.mark.parametrize(
    ("description", "message"),
    [
        *(
            (ModelDescription(code=[(name, "")]), "not the name of a Python file")
            for name in ("../a.py", "/a.py", "model.pt")
        ),
        (ModelDescription(conversions=[Conversion("a", [], 0)]), "do not fit together"),
        (
            ModelDescription(conversions=[Conversion("a", [StridedView("weight", (2,), (-1,), 1)], 0)]),
            "do not fit together",
        ),
    ],
)
def test_a_description_of_files_that_cannot_be_written_is_refused(description: ModelDescription, message: str) -> None:
    hello = hello_of(nn.Linear(2, 2))
    hello.description = description
    with pytest.raises(Refusal, match=message):
        admitted(hello)


def test_a_snapshot_keeps_the_description_and_a_worker_completes_an_earlier_one() -> None:
    first = admitted(hello := hello_of(converted_by("chunk")))
    content, resumed = first.state_dict(), Admission(RunConfig(), read)
    resumed.load_state_dict(content, "the snapshot")
    assert resumed.description == first.description
    del content["description"]
    resumed.load_state_dict(snapshots.upgrade_2(content | {"leases": {}}, RunContext()), "the snapshot")
    assert resumed.description == ModelDescription(
        ["torch.float32"] * 20, names=[], code=[], conversions=[], origins=[]
    )
    resumed.agree(hello)
    assert resumed.description == first.description


# whole runs

SCRIPT = """
import torch, offbeat as ob
model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Linear(3, 1))
replica = ob.Replica(model)
for x in replica.shard(torch.linspace(-1, 1, 64).view(8, 2, 4)):
    model(x).square().mean().backward()
    replica.step()
"""


@pytest.mark.parametrize("shards", ["1", "2"])
def test_a_launched_run_has_both_files(processes: Processes, shards: str) -> None:
    (processes.folder / "train.py").write_text(SCRIPT)
    process = processes.offbeat("launch", "--method", "asgd", "--shards", shards, "--out", "run", "train.py")
    assert processes.wait(process) == 0, processes.output(process)
    run = processes.folder / "run"
    assert_equal(load_file(run / "model.safetensors"), torch.load(run / "model.pt", weights_only=True))


def test_the_result_gets_the_tokenizer_of_this_machines_worker_and_no_file_is_replaced(tmp_path: Path) -> None:
    (source := tmp_path / "workers/0/tokenizer/additional_chat_templates").mkdir(parents=True)
    for path in source / "tools.jinja", source.parent / "tokenizer.json", source.parent / "config.json":
        path.write_text("of the tokenizer")
    model = LlamaForCausalLM(LlamaConfig(**SIZES))
    export(tmp_path, model.state_dict(), describe(model), make_logger())
    for name in "tokenizer.json", "additional_chat_templates/tools.jinja":
        assert (tmp_path / name).read_text() == "of the tokenizer"
    assert LlamaConfig.from_pretrained(tmp_path).vocab_size == 32
