"""With shared steps, a Trainer, accelerate and Lightning end with the weights and the logs of the plain program."""

from __future__ import annotations

import copy
from collections import Counter
from functools import partial
from itertools import count
from random import Random

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from tests.support.world import World

transformers, L = pytest.importorskip("transformers"), pytest.importorskip("lightning")
from accelerate.state import AcceleratorState, GradientState, PartialState  # noqa: E402
from lightning.pytorch.utilities import rank_zero_only  # noqa: E402

from offbeat.integrations.accelerate import Accelerator  # noqa: E402
from offbeat.integrations.huggingface import distribute  # noqa: E402
from offbeat.integrations.lightning import OffbeatStrategy  # noqa: E402
from tests.integrations.test_huggingface import Events, Net, examples, figures, trainer  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:lightning", "ignore::FutureWarning")
STALLS = pytest.mark.parametrize("stalls", [(), (5,)], ids=["calm", "a guest stalls"])


class PCs:
    """Two PCs that need a virtual second for a micro-batch. The guest needs ten for those that it ``stalls`` in."""

    second = 1.0  # a shorter one spares heartbeats

    def __init__(self, clock) -> None:
        self.clock, self.computed, self.stalls = clock, Counter(), ()
        self.run = clock.serve(RunConfig(ob.Automatic(), has_invitation=True))

    def train(self, program, **options):
        """The results of ``program`` alone, at the main worker and at the guest."""
        alone = program(None, lambda model: model)
        places = [self.run.rendezvous(k, machine="guest" * k, **options) for k in range(2)]
        return alone, *self.clock.map(lambda k: program(places[k], partial(self._paced, k)), range(2))

    def _paced(self, worker, model):
        def compute(module, args):
            if module.training and torch.is_grad_enabled():
                self.computed[worker] += 1
                self.clock.sleep(self.second * (10 if worker and self.computed[worker] in self.stalls else 1))

        model.register_forward_pre_hook(compute)
        return model

    def have_shared(self) -> bool:
        is_told = any("2 workers share the 4 micro-batches" in text for text in self.run.notices())
        return is_told and self.computed[1] > self.computed[0] / 2


@pytest.fixture
def pcs(clock, monkeypatch):
    suspend, shared = World.suspend, GradientState._shared_state

    def with_own_state(world):
        """Each process has its own state of accelerate, and its own rank in Lightning."""
        own = {name: copy.copy(value) for name, value in shared.items()}
        partial_state = dict(PartialState._shared_state)
        rank = rank_zero_only.rank
        suspend(world)
        shared.update(own)
        PartialState._shared_state.update(partial_state)
        rank_zero_only.rank = rank

    monkeypatch.setattr(World, "suspend", with_own_state)
    monkeypatch.setattr(rank_zero_only, "rank", 0)
    yield PCs(clock)
    AcceleratorState._reset_state(True)


@pytest.fixture
def uneven(monkeypatch):
    """The micro-batches seem to have different sizes, so that a worker gets any of them, in any order."""
    rng = Random(0)
    monkeypatch.setattr("offbeat.replica.data.sharing.steps.size_of", lambda _: rng.randrange(90, 110))


def assert_same(*models, atol=2e-6):
    for model in models[1:]:
        torch.testing.assert_close(list(model.parameters()), list(models[0].parameters()), rtol=0, atol=atol)


def trained(plain, rendezvous):
    (plain if rendezvous is None else distribute(plain, rendezvous=rendezvous)).train()
    return plain


class Stream(IterableDataset):
    def __iter__(self):
        return iter(examples(96))


@pytest.mark.parametrize(
    ("stalls", "options"),
    [((), {}), ((5,), {}), ((), {"max_steps": 17}), ((), {"max_steps": 17, "data": Stream()})],
    ids=["calm", "a guest stalls", "max_steps", "stream"],
)
def test_a_trainer_has_the_weights_logs_events_and_checkpoints_of_the_plain_one(pcs, tmp_path, stalls, options):
    def program(rendezvous, paced):
        own = {"data": examples(102), "save_strategy": "steps", "save_steps": 5, "logging_steps": 1} | options
        folder, events = tmp_path / str(rendezvous and rendezvous.worker), Events()
        plain = trainer(folder, model=paced(Net()), callbacks=[events], gradient_accumulation_steps=4, **own)
        return trained(plain, rendezvous), events.seen, sorted(path.name for path in folder.glob("checkpoint-*"))

    pcs.stalls = stalls
    (alone, *due), (main, *found), (guest, *_) = pcs.train(program)
    assert pcs.have_shared()
    assert_same(alone.model, main.model, guest.model)
    assert figures(main) == [pytest.approx(line, rel=1e-4) for line in figures(alone)]
    assert found == due
    assert not guest.replica.state


class Monitor(transformers.TrainerCallback):
    """Reads the gradients where AdaLoRA does."""

    def __init__(self) -> None:
        self.norms = []

    def on_optimizer_step(self, *_, model, **__):
        self.norms.append(float(nn.utils.get_total_norm(p.grad for p in model.parameters() if p.grad is not None)))


def wrapped(plain, worker):
    inner = plain.training_step
    plain.training_step = lambda model, inputs, *more: inner(model, {k: v[:1] for k, v in inputs.items()}, *more)


def overflowing(plain, worker):
    plain.accelerator.scaler = torch.amp.GradScaler("cpu", 2.0**22)
    plain.model.register_forward_hook(lambda _, __, out: out | {"loss": out["loss"].half().float()})


def short_of_memory(plain, worker):
    def fail(*_):
        if worker and next(calls) == 6:
            raise torch.OutOfMemoryError

    calls = count()
    plain.model.register_forward_hook(fail)


def with_wrong_loss(plain, worker):
    plain.model.register_forward_hook(lambda _, __, out: out | {"loss": out["loss"] * (3 if worker else 1)})


@pytest.mark.parametrize("change", [wrapped, overflowing, short_of_memory, with_wrong_loss])
def test_an_unusual_trainer_has_the_weights_gradients_and_rates_of_the_plain_one(pcs, tmp_path, change):
    def program(rendezvous, paced):
        own = {"data": examples(102), "logging_steps": 1, "optim": "adamw_torch", "max_grad_norm": 0}
        plain = trainer(
            tmp_path, model=paced(Net()), callbacks=[monitor := Monitor()], gradient_accumulation_steps=4, **own
        )
        change(plain, rendezvous and rendezvous.worker)
        trained(plain, rendezvous)
        return plain.model, monitor.norms + [line.get("learning_rate", 0) for line in plain.state.log_history]

    (alone, due), (main, found), _ = pcs.train(program)
    assert found == pytest.approx(due, rel=1e-4, nan_ok=True)
    assert_same(alone, main)
    assert any("worker 1 differs" in text for text in pcs.run.notices()) == (change is with_wrong_loss)
    assert pcs.have_shared() == (change is not with_wrong_loss)


def llama():
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=12, **sizes))


def tokenizer():
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = Tokenizer(models.WordLevel({word: k for k, word in enumerate("0123456789pe")}, "p"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="p", eos_token="e")


@pytest.mark.parametrize("name", ["SFT", "DPO"])
def test_the_tokens_and_metrics_of_trl_cover_the_whole_step_of_uneven_texts(pcs, tmp_path, name):
    trl, datasets = pytest.importorskip("trl"), pytest.importorskip("datasets")

    def program(rendezvous, paced):
        texts = [" " + " ".join(str(7 ** (2 + k % 11))) for k in range(48)]
        columns = {"text": texts} if name == "SFT" else {"prompt": texts, "chosen": texts, "rejected": texts[::-1]}
        args = getattr(trl, f"{name}Config")(
            str(tmp_path), per_device_train_batch_size=2, gradient_accumulation_steps=4, num_train_epochs=1,
            learning_rate=0.01, optim="sgd", logging_steps=2, save_strategy="no", use_cpu=True, bf16=False,
            report_to="none", disable_tqdm=True, gradient_checkpointing=False,
        )  # fmt: skip
        model = llama()
        paced(model.model.norm)
        parts = {"train_dataset": datasets.Dataset.from_dict(columns), "processing_class": tokenizer()}
        parts |= {"ref_model": llama()} if name == "DPO" else {}
        return trained(getattr(trl, f"{name}Trainer")(model, args=args, **parts), rendezvous)

    alone, main, guest = pcs.train(program)
    assert pcs.have_shared()
    assert_same(alone.model, main.model, guest.model)
    assert not any("covers only" in text for text in pcs.run.notices())
    assert "num_tokens" in figures(alone)[0]
    assert figures(main) == [pytest.approx(line, rel=1e-4, abs=1e-5) for line in figures(alone)]


def test_the_token_counts_of_axolotl_cover_the_whole_step(pcs, tmp_path):
    class Counting(transformers.Trainer):
        def compute_loss(self, *args, **kwargs):
            counts = vars(self.state).setdefault("tokens", {"total": torch.zeros(1)})
            counts["total"] = counts["total"] + 3
            return super().compute_loss(*args, **kwargs)

    def program(place, paced):
        return trained(trainer(tmp_path, model=paced(Net()), kind=Counting, gradient_accumulation_steps=4), place)

    alone, main, _ = pcs.train(program)
    assert pcs.computed[1] > 4
    assert main.state.tokens == alone.state.tokens


def test_a_trainer_that_generates_for_several_micro_batches_keeps_whole_steps(pcs, tmp_path):
    class Generating(transformers.Trainer):
        _buffered_inputs = None

    _, _, guest = pcs.train(lambda place, paced: trained(trainer(tmp_path, model=paced(Net()), kind=Generating), place))
    assert any("take whole steps" in text and "Generating generates" in text for text in pcs.run.notices())
    assert guest.replica.state


def accelerated(rendezvous, paced, backwards=1, has_scaler=False):
    accelerator, model, logs = Accelerator(cpu=True, gradient_accumulation_steps=4, rendezvous=rendezvous), Net(), []
    if has_scaler:  # accelerate makes one only for a GPU
        accelerator.scaler = torch.amp.GradScaler("cpu", 4.0, growth_interval=2)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    parts = paced(model), optimizer, DataLoader(examples(102), 2), torch.optim.lr_scheduler.LinearLR(optimizer)
    model, optimizer, loader, scheduler = accelerator.prepare(*parts)
    accelerator.max_steps = 26
    for _ in accelerator.epochs(2):
        for batch in loader:
            with accelerator.accumulate(model):
                for _ in range(backwards):
                    accelerator.backward(model(**batch)["loss"])
                if accelerator.sync_gradients:
                    norm = accelerator.clip_grad_norm_(model.parameters(), 1e9 if has_scaler else 0.5)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                logs += [accelerator.global_step, accelerator.step_loss, float(norm)]
    accelerator.end_training()
    return model, logs


@STALLS
def test_accelerate_has_the_weights_and_logs_of_the_plain_script(pcs, stalls, uneven):
    pcs.stalls = stalls
    (alone, due), (main, logs), (guest, _) = pcs.train(partial(accelerated, has_scaler=bool(stalls)))
    assert pcs.have_shared()
    assert_same(alone, main, guest)
    assert logs == pytest.approx(due, rel=1e-4)


def test_accelerate_keeps_whole_steps_with_two_backward_passes_for_a_micro_batch(pcs):
    pcs.train(partial(accelerated, backwards=2))
    assert any("take whole steps" in text and "backward once" in text for text in pcs.run.notices())
    assert pcs.run.machine.records.steps[1] > 5


class Module(L.LightningModule):
    def __init__(self, net) -> None:
        super().__init__()
        self.net, self.seen = net, []

    def training_step(self, batch, batch_idx):
        return self.net(**batch)["loss"] * (1 + batch_idx % 3) / (1 + self.global_step)

    def on_before_optimizer_step(self, optimizer):
        self.seen += [self.global_step, float(nn.utils.get_total_norm(p.grad for p in self.parameters()))]

    def validation_step(self, batch):
        self.seen += [self.global_step, float(self.net(**batch)["loss"])]

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.LinearLR(optimizer), "interval": "step"}]


@STALLS
def test_lightning_has_the_weights_norms_and_validations_of_the_plain_trainer(pcs, stalls, uneven):
    def program(rendezvous, paced):
        L.Trainer(
            strategy=OffbeatStrategy(rendezvous=rendezvous) if rendezvous else "auto", accelerator="cpu", max_epochs=2,
            accumulate_grad_batches=4, gradient_clip_val=0.1, val_check_interval=16, logger=False, inference_mode=False,
            enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
        ).fit(module := Module(paced(Net())), DataLoader(examples(102), 2), DataLoader(examples(4), 4))  # fmt: skip
        return module

    pcs.stalls = stalls
    alone, main, guest = pcs.train(program)
    assert pcs.have_shared()
    assert_same(alone, main, guest)
    assert main.seen == pytest.approx(alone.seen, rel=1e-4)
