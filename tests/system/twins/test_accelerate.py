"""Twins of a script for accelerate."""

from functools import partial
from random import Random

import pytest
import torch
from torch.utils.data import DataLoader

import offbeat as ob
from offbeat.errors import RunRefused
from tests.system.twins.rows import Outcome, Row, Seat, compare, table

pytest.importorskip("accelerate")
from offbeat.integrations.accelerate import Accelerator
from tests.integrations.test_huggingface import Net, examples

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning")


def script(
    seat,
    backwards=1,
    has_scaler=False,
    generator=None,
    peeks=False,
    validates=False,
    teaches=False,
    reseeds=False,
    reads_gradients=False,
    **loading,
):
    """Three epochs whose last steps are short."""
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=4, rendezvous=seat.rendezvous)
    if has_scaler:  # accelerate makes one only for a GPU
        accelerator.scaler = torch.amp.GradScaler("cpu", 4.0, growth_interval=2)
    model, logs = seat.paced(Net()), []
    teacher = Net().requires_grad_(False)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    generator = generator and torch.Generator().manual_seed(generator)
    loaders = DataLoader(examples(54), 2, shuffle=True, generator=generator, **loading), DataLoader(examples(8), 4)
    parts = model, optimizer, *loaders, torch.optim.lr_scheduler.LinearLR(optimizer)
    model, optimizer, loader, validation, scheduler = accelerator.prepare(*parts)
    accelerator.max_steps = 21
    if peeks:
        next(iter(loader))
    for epoch in accelerator.epochs(3):
        if reseeds:
            torch.manual_seed(epoch)
        for batch in loader:
            with accelerator.accumulate(model):
                for _ in range(backwards):
                    out = model(**batch)
                    pull = (out["logits"] - teacher(batch["x"] / 2)["logits"]).square().mean() if teaches else 0
                    accelerator.backward(out["loss"] + 3 * pull)
                if accelerator.sync_gradients:
                    norm = accelerator.clip_grad_norm_(model.parameters(), 1e9 if has_scaler else 0.5)
                optimizer.step()
                scheduler.step()
                if reads_gradients and accelerator.sync_gradients:  # as AdaLoRA does
                    logs.append(float(model.out.weight.grad.norm()))
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                logs += [accelerator.global_step, accelerator.step_loss, float(norm), scheduler.get_last_lr()[0]]
                if teaches:
                    torch._foreach_lerp_(list(teacher.parameters()), [p.detach() for p in model.parameters()], 0.3)
        with torch.no_grad():
            logs += [float(model(**batch)["loss"]) for batch in (validation if validates else ())]
        accelerator.save(accelerator.get_state_dict(model), seat.folder / f"epoch {epoch}.pt")
    accelerator.end_training()
    return Outcome(model, logs)


@pytest.fixture(autouse=True)
def _uneven(monkeypatch):
    """The micro-batches seem to have different sizes, so that a worker gets any of them, in any order."""
    rng = Random(0)
    monkeypatch.setattr("offbeat.shared_steps.script.micro_batches.size_of", lambda _: rng.randrange(90, 110))


@table(
    Row("plain", script),
    Row("own generator", script, {"generator": 3}),
    Row("a seed for each epoch", script, {"reseeds": True}),
    Row("a teacher", script, {"teaches": True}),
    Row("gradients after the step", script, {"reads_gradients": True}),
    Row("a validation", script, {"validates": True}),
    Row("a look at the first minibatch", script, {"peeks": True}),
    Row("persistent processes", script, {"num_workers": 1, "persistent_workers": True}),
    Row("a scaler, and a guest stalls", script, {"has_scaler": True}, pcs={"stalls": (5,)}),
)
def test_a_script_is_its_twin(row, pcs, tmp_path):
    compare(row, pcs, tmp_path)


def test_a_script_with_two_backward_passes_for_a_micro_batch_is_refused(pcs, tmp_path):
    with pytest.raises(RunRefused, match=r"backward once .* --share-steps never"):
        pcs.train(lambda rendezvous, paced: script(Seat(rendezvous, tmp_path, paced), backwards=2))
    assert not any(pcs.run.state.records.steps.values())


def test_such_a_script_takes_whole_steps_if_it_is_asked_to(pcs, tmp_path):
    pcs.train(lambda rendezvous, paced: script(Seat(rendezvous, tmp_path, paced), backwards=2), share_steps="never")
    assert pcs.run.state.records.steps[1] > 5


def without_accumulation(rendezvous, paced, optimizers=1):
    """As accelerate's own tutorial has it, without ``accumulate``."""
    torch.manual_seed(0)
    accelerator, model = Accelerator(cpu=True, rendezvous=rendezvous), paced(torch.nn.Linear(4, 1))
    groups = [model.parameters()] if optimizers == 1 else [[model.weight], [model.bias]]
    loader = torch.utils.data.DataLoader(torch.randn(96, 4), 4)
    model, loader, *each = accelerator.prepare(model, loader, *(torch.optim.SGD(group, 0.1) for group in groups))
    for _ in accelerator.epochs(1):
        for x in loader:
            accelerator.backward((model(x) - 1).square().mean())
            for optimizer in each:
                optimizer.step()
                optimizer.zero_grad()
    accelerator.end_training()
    return model.weight.detach()


def test_a_script_without_accumulation_shares_its_steps(pcs):
    alone, main, _ = pcs.train(without_accumulation)
    torch.testing.assert_close(main, alone)
    assert pcs.run.state.records.steps == {0: 24}


def test_a_script_with_several_optimizers_is_refused(pcs):
    with pytest.raises(RunRefused, match=r"several optimizers.* --method added-moves"):
        pcs.train(partial(without_accumulation, optimizers=2))
    assert not pcs.computed


def test_several_optimizers_take_whole_steps_with_the_method_that_the_refusal_names(pcs):
    pcs.method = ob.AddedMoves()
    pcs.train(partial(without_accumulation, optimizers=2))
    assert pcs.run.state.records.steps[1] > 5


@pytest.mark.usefixtures("small_blocks")
def test_a_large_model_keeps_its_gradients_after_the_step_too(pcs, tmp_path):
    compare(Row("in blocks", script, {"reads_gradients": True}), pcs, tmp_path)
