"""Adapters of a pretrained model cost what they themselves cost: its frozen weights stay where they are."""

import pytest
import torch

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from tests.support.loaders import Serve

peft, transformers = pytest.importorskip("peft"), pytest.importorskip("transformers")
SIZES = {"hidden_size": 256, "intermediate_size": 1024, "num_hidden_layers": 3, "num_attention_heads": 4}
TOKENS = torch.arange(8)[None]


def base(folder=None):
    """Of 17 MB; from the files in ``folder``, or random."""
    if folder is not None:
        return transformers.AutoModelForCausalLM.from_pretrained(folder)
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=2000, **SIZES))


def adapted(model, **config):
    return peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM", **config))


def trained(serve: Serve, model):
    run = serve(RunConfig(ob.methods.AsyncLocalSGD(period=1), beat=0.05, timeout=20.0))
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 1.0)
    with ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(0)) as replica:
        for _ in replica.steps(2):
            replica.step(lambda: (loss := model(TOKENS, labels=TOKENS).loss, loss.backward())[0])
    run.join()
    assert not any("written without" in line for line in run.log_lines)
    return run.folder


def test_a_pretrained_base_stays_out_of_the_runs_folder(serve: Serve, tmp_path) -> None:
    base().save_pretrained(tmp_path / "base")
    folder = trained(serve, model := adapted(base(tmp_path / "base")))
    assert (folder / "model.pt").stat().st_size < 5e6
    assert not list(folder.glob("**/frozen/*"))
    (again := adapted(base(tmp_path / "base"))).load_state_dict(torch.load(folder / "model.pt"), strict=False)
    for loaded in again, peft.PeftModel.from_pretrained(base(tmp_path / "base"), folder):
        assert torch.equal(loaded(TOKENS).logits, model(TOKENS).logits)
    assert not torch.equal(base(tmp_path / "base")(TOKENS).logits, model(TOKENS).logits)


@pytest.mark.parametrize(
    ("dtype", "config", "words"),
    [
        (torch.float32, {}, "same dtype everywhere. Only frozen weights may be float16"),
        (torch.bfloat16, {"lora_alpha": 4}, "lora_alpha is 4 in the worker's adapter and 8 in the run's"),
        (torch.bfloat16, {"use_rslora": True}, "use_rslora is True"),
    ],
)
def test_a_worker_with_other_settings_is_told_which(serve: Serve, dtype, config, words) -> None:
    run = serve(RunConfig(ob.ASGD()))
    with ob.Replica(adapted(base().bfloat16()), rendezvous=run.rendezvous(0)), pytest.raises(ValueError, match=words):
        ob.Replica(adapted(base().to(dtype), **config), rendezvous=run.rendezvous(1))


def test_the_run_keeps_a_random_base_because_no_script_could_load_it(serve: Serve) -> None:
    folder = trained(serve, model := adapted(base()))
    (again := adapted(base())).load_state_dict(torch.load(folder / "model.pt"))
    assert torch.equal(again(TOKENS).logits, model(TOKENS).logits)


def test_the_run_keeps_resized_embeddings_for_the_adapters_file(serve: Serve, tmp_path) -> None:
    def resized():
        (model := base(tmp_path / "base")).resize_token_embeddings(5000, mean_resizing=False)
        return model

    base().save_pretrained(tmp_path / "base")
    folder = trained(serve, model := adapted(resized()))
    assert torch.equal(peft.PeftModel.from_pretrained(resized(), folder)(TOKENS).logits, model(TOKENS).logits)


@pytest.mark.parametrize("is_pretrained", [True, False])
def test_model_state_copies_frozen_parameters_unless_they_are_a_pretrained_base(tmp_path, is_pretrained) -> None:
    base().save_pretrained(tmp_path)
    model = adapted(base(tmp_path if is_pretrained else None))
    with ob.Replica(model, ob.ASGD()) as replica:
        state = replica.model_state()
        shared = {name for name, p in model.named_parameters() if state[name].data_ptr() == p.data_ptr()}
        assert shared == {name for name, p in model.named_parameters() if is_pretrained and not p.requires_grad}
        model.load_state_dict(state)
