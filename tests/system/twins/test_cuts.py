"""Twins of programs without accumulation, whose batches are cut."""

from collections import Counter
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import offbeat as ob
from tests.support.restarts import Restarts
from tests.system.twins.pcs import PCs, own_globals
from tests.system.twins.rows import Outcome, Row, compare, run_row, table

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:lightning", "ignore::FutureWarning")
BATCH, WORDS = 12, 9
NO_CUTS = "does not cut its micro-batches"


def rows_in(args, kwargs):
    return next(each for each in (*args, *kwargs.values()) if isinstance(each, torch.Tensor))


class SizedPCs(PCs):
    """Their time is in proportion to the first two dimensions of a model's input, or at least the ``floor``."""

    floor, speeds = 0.0, (1.0, 1.0)

    def _paced(self, worker, model):
        def compute(module, args, kwargs):
            if module.training and torch.is_grad_enabled():
                self.computed[worker] += 1
                self.shapes[worker].append(shape := rows_in(args, kwargs).shape[:2])
                stall = 10 if worker and self.computed[worker] in self.stalls else 1
                self.clock.sleep(stall * max(self.floor, self.second * shape.numel() / 40 / self.speeds[worker]))

        vars(self).setdefault("shapes", {0: [], 1: []})
        model.register_forward_pre_hook(compute, with_kwargs=True)
        return model


@pytest.fixture
def pcs(clock, monkeypatch):
    with own_globals(monkeypatch):
        yield SizedPCs(clock)


def texts(count=20 * BATCH + 5):
    """Of uneven lengths. The last batch is short."""
    draw = torch.Generator().manual_seed(0)
    return [torch.randint(1, WORDS, (int(n),), generator=draw) for n in torch.randint(3, 20, (count,), generator=draw)]


def padded(rows):
    ids = nn.utils.rnn.pad_sequence(rows, batch_first=True)
    return {"ids": ids, "labels": ids.masked_fill(ids == 0, -100), "names": [str(len(row)) for row in rows]}


class Words(nn.Module):
    def __init__(self, layer=nn.Identity):
        super().__init__()
        self.embedding, self.layer, self.out = nn.Embedding(WORDS, 6), layer(), nn.Linear(6, WORDS)

    def forward(self, ids):
        return self.out(self.layer(self.embedding(ids).flatten(0, 1))).view(*ids.shape, -1)


def losses_of(logits, batch):
    return nn.functional.cross_entropy(logits[:, :-1].mT, batch["labels"][:, 1:], reduction="none")


def tokens_of(batch):
    return (batch["labels"][:, 1:] != -100).sum()


def by_token(logits, batch):
    assert len(batch["names"]) == len(logits)
    return losses_of(logits, batch).sum() / tokens_of(batch)


def by_example(logits, batch):
    return losses_of(logits, batch).sum(1).mean() / 10


def summed(logits, batch):
    return losses_of(logits, batch).sum() / 100


def with_padding(logits, batch):
    return nn.functional.cross_entropy(logits.mT, batch["ids"])


def contrastive(logits, batch):
    first = logits[:, 0]
    return by_token(logits, batch) + nn.functional.cross_entropy(first @ first.T, torch.arange(len(first)))


def usual_records(loss, batch, step):
    return {"loss": loss, "tokens": tokens_of(batch), "examples": len(batch["ids"]), "calls": 1}


class Whole(list):
    """What `MicroBatches` is without offbeat."""

    def __init__(self, micro_batches):
        super().__init__(micro_batches)
        self.totals = Counter()

    def record(self, **numbers):
        self.totals.update({name: float(torch.as_tensor(number).detach()) for name, number in numbers.items()})

    def total(self, name):
        return float(self.totals[name])


def loop(
    seat, loss=by_token, records=usual_records, layer=nn.Identity, after=None, accumulate=1, batch=BATCH, steps=20
):
    model, logs = seat.paced(Words(layer)), []
    optimizer = torch.optim.SGD(model.parameters(), 0.2, momentum=0.5)
    loader = DataLoader(texts(steps * batch * accumulate + 5), batch, collate_fn=padded)
    if seat.rendezvous is None:
        batches = list(loader)
        steps = [Whole(batches[k : k + accumulate]) for k in range(0, len(batches), accumulate)]
    else:
        optimizer = ob.Replica(model, optimizer=optimizer, rendezvous=seat.rendezvous)
        optimizer.share_steps()
        steps = optimizer.shard(loader, accumulate=accumulate)
    for number, step in enumerate(steps):
        for each in step:
            value = loss(model(each["ids"]), each) / len(step)
            value.backward()
            step.record(**records(value, each, number))
        if after is not None and not seat.is_guest:
            after(model, each)
        logs.append({name: step.total(name) for name in ("loss", "tokens", "examples", "calls", "rare")})
        optimizer.step()
        optimizer.zero_grad()
    if seat.rendezvous is not None:
        optimizer.finish()
    return Outcome(model, logs)


def rare_records(loss, batch, step):
    """No audit sees it, or only as 0."""
    return {"loss": loss} | ({"rare": loss.exp()} if step == 9 else {}) | {"tokens": tokens_of(batch) * (step > 5)}


def again(model, batch):
    by_token(model(batch["ids"]), batch).backward()


def uncut(name, says, **options):
    return Row(name, loop, options, says=says, helped=0)


@table(
    Row("a mean over tokens", loop),
    Row("a mean over examples", loop, {"loss": by_example}),
    Row("a sum", loop, {"loss": summed}),
    Row("the padding counts", loop, {"loss": with_padding}),
    Row("a guest stalls", loop, pcs={"stalls": (9,)}, helped=0.1),
    Row("a slow guest", loop, pcs={"speeds": (1.0, 0.4)}, helped=0.1),
    Row("three micro-batches", loop, {"accumulate": 3}, helped=0.4),
    Row("two examples", loop, {"batch": 2}),
    Row("records that no audit has seen", loop, {"records": rare_records}, helped=0.15),
    uncut("a contrastive loss", "do not add up to the gradient", loss=contrastive),
    uncut("a perplexity", "as 'loss', which is no sum or mean", records=lambda loss, *_: {"loss": loss.exp()}),
    uncut("a second gradient", "computes another gradient", after=again),
)
def test_a_loop_is_its_twin(row, pcs, tmp_path):
    compare(row, pcs, tmp_path)


def share_of_guest(pcs):
    """In the steps between the audits."""
    shares = pcs.run.trace().column("share_1")[20:-1]
    assert shares.isnan().float().mean() < 1 / 3
    return float(shares.nanmean())


@pytest.mark.parametrize(("speed", "least", "most"), [(1.0, 0.45, 0.55), (0.4, 0.2, 0.35), (2.0, 0.6, 0.75)])
def test_a_part_suits_its_workers_speed(pcs, tmp_path, speed, least, most):
    run_row(Row("", loop, {"loss": with_padding, "steps": 40}, pcs={"speeds": (1.0, speed)}), pcs, tmp_path)
    assert least < share_of_guest(pcs) < most


def test_short_texts_share_a_part_and_lose_their_padding(pcs, tmp_path):
    run_row(Row("", loop), pcs, tmp_path)
    own, theirs = (pcs.shapes[worker][-8:-1] for worker in range(2))
    assert sum(each.numel() for each in own + theirs) < 0.9 * sum(BATCH * each[1] for each in own)


def test_nothing_is_cut_if_a_part_takes_as_long_as_the_whole(pcs, tmp_path):
    assert run_row(Row("", loop, pcs={"floor": 5.0}), pcs, tmp_path).distance < 1e-6
    assert {rows for rows, _ in pcs.shapes[0][:-1]} == {BATCH}


@pytest.mark.parametrize(("batch", "least"), [(24, 24), (40, 16)])
def test_a_part_has_sixteen_examples_for_batch_norm_and_the_statistics_advance_once_in_a_step(
    pcs, tmp_path, batch, least
):
    options = {"layer": partial(nn.BatchNorm1d, 6), "batch": batch}
    twins = run_row(Row("", loop, options, pcs={"speeds": (1.0, 0.6)}), pcs, tmp_path)
    assert min(rows for worker in range(2) for rows, _ in pcs.shapes[worker][4:-1] or [(batch, 0)]) == least
    alone, main = twins.alone.model.layer, twins.main.model.layer
    assert main.num_batches_tracked == alone.num_batches_tracked == 21
    torch.testing.assert_close(main.running_mean, alone.running_mean, atol=0.02, rtol=0)
    assert twins.distance < 0.05


def evaluating(seat):
    """Its logs are the statistics of batch norm after each pass, and at the end."""
    model, logs = seat.paced(Words(partial(nn.BatchNorm1d, 6))), []
    if seat.rendezvous is None:
        return Outcome(model)
    replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.2), rendezvous=seat.rendezvous)
    replica.share_steps()
    for _ in replica.epochs(3):
        for step in replica.shard(DataLoader(texts(400), 40, collate_fn=padded), accumulate=1):
            for each in step:
                by_token(model(each["ids"]), each).backward()
            replica.step()
        logs.append([buffer.tolist() for buffer in model.buffers()])
    if not replica.main:
        model.layer.reset_running_stats()  # so that the last ones must come from `finish`
    replica.finish()
    return Outcome(model, [*logs, [buffer.tolist() for buffer in model.buffers()]])


@pytest.mark.parametrize("speed", [1.0, 0.02], ids=["a busy helper", "an idle one"])
def test_a_helper_has_the_main_workers_statistics_with_the_runs_model(pcs, tmp_path, speed):
    twins = run_row(Row("", evaluating, pcs={"speeds": (1.0, speed)}), pcs, tmp_path)
    assert twins.guest.logs[-1] == twins.main.logs[-1]
    for (*_, own), (*_, mains) in zip(twins.guest.logs, twins.main.logs, strict=True):
        assert own >= mains > 0  # their counts of batches; an idle helper may get a later model


def restartable(rendezvous, paced=lambda model: model, layer=nn.Identity, loss=lambda step: by_token, batch=BATCH):
    torch.manual_seed(0)
    model = paced(Words(layer))
    replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.2), rendezvous=rendezvous)
    replica.share_steps()
    loader = DataLoader(texts(10 * batch + 5), batch, shuffle=True, collate_fn=padded)
    for _ in replica.epochs(12):
        for step in replica.shard(loader, accumulate=1):
            for each in step:
                loss(replica.global_step)(model(each["ids"]), each).backward()
            replica.step()
    replica.finish()
    return dict(model.state_dict())


class SizedRestarts(Restarts):
    def __init__(self, clock, **config):
        super().__init__(clock, **config)
        self.batch = BATCH

    @property
    def helped(self):
        return self.run.state.records.helped.get(1, 0)


@pytest.mark.parametrize("event", ["kill", "cut_power", "stop", "kill the guest"])
@pytest.mark.usefixtures("pcs")
def test_a_cut_run_is_the_lone_one_after_a_restart(clock, event):
    run = SizedRestarts(clock)
    run.events[40] = getattr(run, event, lambda: run._soon(run.processes[1].kill))
    torch.testing.assert_close(run.train(restartable), restartable(None), atol=1e-5, rtol=0)
    assert run.starts == (1 if event == "kill the guest" else 2)
    assert run.helped > 5


@pytest.mark.usefixtures("pcs")
def test_a_loss_that_begins_to_compare_examples_has_its_cut_steps_undone(clock):
    program = partial(restartable, loss=lambda step: contrastive if step > 20 else by_token)
    run = SizedRestarts(clock)
    run.setbacks.intervals = 100
    torch.testing.assert_close(run.train(program), program(None), atol=1e-4, rtol=0)
    assert run.said("micro-batches were cut, but")


@pytest.mark.usefixtures("pcs")
def test_a_script_that_begins_to_fail_on_parts_gets_past_that_step_after_a_restart(clock):
    def of_whole(logits, batch):
        if len(logits) not in (BATCH, 5):
            raise RuntimeError("the script fails")
        return by_token(logits, batch)

    program = partial(restartable, loss=lambda step: of_whole if step > 30 else by_token)
    run = SizedRestarts(clock)
    run.setbacks.intervals = 100
    torch.testing.assert_close(run.train(program), program(None), atol=1e-4, rtol=0)
    assert run.starts == 2


@pytest.mark.parametrize(
    ("kind", "is_finding"), [(RuntimeError, True), (OSError, False), (torch.OutOfMemoryError, False)]
)
@pytest.mark.usefixtures("pcs")
def test_only_a_runtime_error_of_a_helper_after_a_part_stops_all_helpers(clock, kind, is_finding):
    def fails_after_part(logits, batch):
        sizes.append(len(logits))
        if sizes[-1] == BATCH and min(sizes) < BATCH:
            raise kind("by chance")
        return by_token(logits, batch)

    def program(rendezvous, paced):
        return restartable(rendezvous, paced, loss=lambda step: fails_after_part if rendezvous.worker else by_token)

    run, sizes = SizedRestarts(clock), []
    torch.testing.assert_close(run.train(program), restartable(None), atol=1e-4, rtol=0)
    assert type(run.processes[1].result) is kind
    assert bool(run.said("one has failed after a smaller one")) == is_finding


@pytest.mark.usefixtures("pcs")
def test_an_exact_run_does_not_cut_a_model_with_batch_norm(clock):
    program = partial(restartable, layer=partial(nn.BatchNorm1d, 6), batch=40)
    run = SizedRestarts(clock, is_exact=True)
    torch.testing.assert_close(run.train(program), program(None), atol=1e-6, rtol=0)
    assert run.said("which --exact rules out")


# the libraries


def classifier(seat, **options):
    from tests.system.twins import test_trainer as twins

    usual = {
        "per_device_train_batch_size": BATCH,
        "gradient_accumulation_steps": 1,
        "data": twins.examples(10 * BATCH + 5),
    }
    if "kind" in options:
        options["kind"] = getattr(twins, options["kind"])
    return twins.classifier(seat, **usual | options)


def language_model(seat, **options):
    from tests.system.twins import test_trainer as twins

    usual = {"per_device_train_batch_size": 10, "gradient_accumulation_steps": 1, "num_train_epochs": 4}
    return twins.language_model(seat, **usual | options)


def of_fixed_size(plain, seat):
    def check(model, args, out):
        assert not model.training or len(out["logits"]) == BATCH

    plain.model.register_forward_hook(check)


def lightning_fit(seat, is_manual=False):
    from tests.system.twins import test_lightning as twins

    class Module(twins.Module):
        def training_step(self, batch, batch_idx):
            out = self.net(**batch)
            self.log("loss", out["loss"], on_step=True, on_epoch=True)
            self.log(
                "right", (out["logits"].argmax(1) == batch["labels"]).sum().float(), on_epoch=True, reduce_fx="sum"
            )
            self.log("size", batch["x"].abs().mean(), on_step=False, on_epoch=True, batch_size=len(batch["x"]))
            return out["loss"] * (1 + batch_idx % 3)

    trainer = twins.L.Trainer(
        strategy=twins.OffbeatStrategy(rendezvous=seat.rendezvous) if seat.rendezvous else "auto",
        logger=twins.L.pytorch.loggers.CSVLogger(seat.folder),
        accelerator="cpu",
        max_epochs=3,
        gradient_clip_val=0.1,
        log_every_n_steps=1,
        inference_mode=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module = Module(seat.paced(twins.Net()))
    trainer.fit(
        module, DataLoader(twins.examples(8 * BATCH + 5), BATCH, shuffle=True), DataLoader(twins.examples(4), 4)
    )
    return Outcome(module, module.seen)


def accelerated(seat, accumulates=True):
    from contextlib import nullcontext

    from tests.system.twins import test_accelerate as twins

    accelerator = twins.Accelerator(cpu=True, rendezvous=seat.rendezvous)
    model, logs = seat.paced(twins.Net()), {}
    parts = model, torch.optim.AdamW(model.parameters(), 0.01), DataLoader(twins.examples(8 * BATCH + 5), BATCH, True)
    model, optimizer, loader = accelerator.prepare(*parts)
    for epoch in accelerator.epochs(3):
        for batch in loader:
            with accelerator.accumulate(model) if accumulates else nullcontext():
                optimizer.zero_grad()
                accelerator.record(examples=len(batch["x"]))
                accelerator.backward(model(**batch)["loss"])
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
            if accelerator.sync_gradients:
                logs[accelerator.global_step] = accelerator.step_loss
        logs[f"epoch {epoch}"] = accelerator.reduce("examples")
    accelerator.end_training()
    return Outcome(model, logs)


@table(
    Row("Trainer", classifier),
    Row("Trainer, a guest stalls", classifier, pcs={"stalls": (9,)}, helped=0.1),
    Row(
        "Trainer, a fixed size",
        classifier,
        {"change": of_fixed_size, "dataloader_drop_last": True},
        says=NO_CUTS,
        helped=0,
    ),
    Row("Trainer, axolotl's counts", classifier, {"kind": "CountsTokens", "save_strategy": "no"}),
    Row("SFT", language_model),
    Row("SFT with LoRA", language_model, {"lora": True}),
    Row("Lightning", lightning_fit),
    Row("Lightning, a guest stalls", lightning_fit, pcs={"stalls": (9,)}, helped=0.1),
    Row("accelerate", accelerated),
    Row("accelerate, without accumulate", accelerated, {"accumulates": False}),
    Row("accelerate, a guest stalls", accelerated, {"accumulates": False}, pcs={"stalls": (9,)}, helped=0.1),
)
def test_a_library_is_its_twin(row, pcs, tmp_path):
    compare(row, pcs, tmp_path)
