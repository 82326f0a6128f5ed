"""Twins of programs whose evaluations are divided."""

from collections import Counter

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from tests.support.restarts import Restarts
from tests.system.twins.pcs import PCs, own_globals
from tests.system.twins.rows import Outcome, Row, Seat, compare, table

transformers, L = pytest.importorskip("transformers"), pytest.importorskip("lightning")
from offbeat.integrations.lightning import OffbeatStrategy  # noqa: E402
from tests.integrations.test_huggingface import Net, examples, trainer  # noqa: E402
from tests.system.twins import test_lightning, test_trainer  # noqa: E402
from tests.system.twins.test_ahead import run_twins  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:lightning", "ignore::FutureWarning")
BATCHES = 21
HELD_OUT = examples(4 * BATCHES - 1)
"""The last batch is short."""


class EvaluatingPCs(PCs):
    """A batch of an evaluation takes time too. The guest needs a minute for those that it ``stalls_on``."""

    stalls_on, slowness = (), 1.0

    def _paced(self, worker, model):
        def evaluate(*_):
            if not torch.is_grad_enabled():
                self.evaluated[worker] += 1
                is_stalled = worker and self.evaluated[worker] in self.stalls_on
                self.clock.sleep(60 if is_stalled else self.second / 3 * (self.slowness if worker else 1))

        vars(self).setdefault("evaluated", Counter())
        getattr(model, "inside", model).register_forward_pre_hook(evaluate)
        return super()._paced(worker, model)


@pytest.fixture
def pcs(clock, monkeypatch):
    with own_globals(monkeypatch):
        yield EvaluatingPCs(clock)


def ordered_metrics(prediction):
    """Depends on the order of the examples."""
    logits, places = torch.as_tensor(prediction.predictions), torch.arange(len(prediction.label_ids))
    return {
        "ordered": float(logits[:, 0] @ places.float()),
        "labels": int(torch.as_tensor(prediction.label_ids) @ places),
    }


class ByBatch:
    def __init__(self):
        self.sums = []

    def __call__(self, prediction, compute_result):
        self.sums.append(float(prediction.predictions.sum()) * len(self.sums))
        if compute_result:
            sums, self.sums = self.sums, []
            return {"ordered": sum(sums), "batches": len(sums)}
        return {}


class Collecting(transformers.Trainer):
    def prediction_step(self, *args, **kwargs):
        loss, logits, labels = super().prediction_step(*args, **kwargs)
        with open(f"{self.args.output_dir}/lengths.json.part", "a") as file:
            file.write(f"{len(labels)} ")
        return loss, 2 * logits, labels


class Normed(Net):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(8, eps=0.1)


class Noisy(Net):
    def forward(self, x, labels=None):
        return super().forward(x if self.training else x + 1e-2 * torch.randn(4, generator=self.draw), labels)

    def __init__(self):
        super().__init__()
        self.draw = torch.Generator().manual_seed(0)


class Counting(Net):
    batches = 0

    def forward(self, x, labels=None):
        self.batches += not self.training
        return super().forward(x, labels)


def classifier(seat, net=Net, metrics=lambda: ordered_metrics, **options):
    usual = {"data": examples(96), "gradient_accumulation_steps": 4, "per_device_eval_batch_size": 4}
    usual |= {"eval_strategy": "steps", "eval_steps": 8, "save_strategy": "no"}
    plain = trainer(seat.folder, model=seat.paced(net()), **usual | options)
    plain.eval_dataset, plain.compute_metrics = HELD_OUT, metrics()
    test_trainer.trained(plain, seat.rendezvous)
    return Outcome(plain.model, [plain.state.log_history, getattr(plain.model, "batches", 0)])


def language_model(seat):
    def with_held_out(plain, seat):
        plain.eval_dataset = plain.train_dataset.select(range(2 * BATCHES - 1))
        plain.args.eval_strategy, plain.args.per_device_eval_batch_size = transformers.IntervalStrategy.EPOCH, 2

    return test_trainer.language_model(seat, change=with_held_out, num_train_epochs=3)


class Validating(test_lightning.Module):
    """Logs, keeps its outputs in a list, and counts in an object that no watch sees."""

    def __init__(self, net):
        super().__init__(net)
        self.outputs, self.meter = [], test_trainer.Meter()

    def validation_step(self, batch, batch_idx):
        out = self.net(**batch)
        self.log("validation", out["loss"], batch_size=len(batch["x"]))
        self.outputs.append(float(out["logits"].sum()) * batch_idx)
        self.meter.update(out["logits"])

    def on_validation_epoch_end(self):
        self.seen += [*self.outputs, self.meter.total, self.meter.count]
        self.outputs.clear()


def fit(seat, **options):
    usual = {"accelerator": "cpu", "max_epochs": 3, "accumulate_grad_batches": 4, "num_sanity_val_steps": 0}
    usual |= {"inference_mode": False, "enable_progress_bar": False, "enable_model_summary": False}
    lightning = L.Trainer(
        strategy=OffbeatStrategy(rendezvous=seat.rendezvous) if seat.rendezvous else "auto",
        logger=L.pytorch.loggers.CSVLogger(seat.folder),
        callbacks=[L.pytorch.callbacks.ModelCheckpoint(seat.folder, monitor="validation")],
        **usual | options,
    )
    module = Validating(seat.paced(Net()))
    lightning.fit(module, DataLoader(examples(64), 2, shuffle=True), DataLoader(HELD_OUT, 4))
    return Outcome(module, module.seen)


BEST = {"save_strategy": "epoch", "eval_strategy": "epoch", "load_best_model_at_end": True, "num_train_epochs": 3}


@table(
    Row("by steps", classifier),
    Row("by epochs, with the best model", classifier, BEST),
    Row("metrics by batch", classifier, {"metrics": ByBatch, "batch_eval_metrics": True}),
    Row("its own prediction_step", classifier, {"kind": Collecting}),
    Row("batch norm", classifier, {"net": Normed}),
    Row("SFT", language_model),
    Row("Lightning", fit),
    Row("Lightning, within epochs", fit, {"val_check_interval": 0.5, "max_epochs": 2}),
)
def test_the_guest_takes_a_part_of_each_evaluation_and_the_run_is_its_twin(row, pcs, tmp_path):
    compare(row, pcs, tmp_path)
    evaluations = 4 if "within" in row.name else 3
    assert pcs.evaluated[0] < 0.65 * evaluations * BATCHES


@table(
    Row("the guest stalls", classifier, pcs={"stalls_on": (3,)}, helped=0.05),
    Row("a slow guest", classifier, pcs={"slowness": 5.0}),
    Row("noise", classifier, {"net": Noisy}, says="gets another result for a batch of an evaluation"),
    Row("a counter", classifier, {"net": Counting}),
    Row("limit_val_batches", fit, {"limit_val_batches": 9}),
)
def test_the_main_worker_computes_what_is_late_or_different(row, pcs, tmp_path):
    compare(row, pcs, tmp_path)
    assert pcs.evaluated[1]


@pytest.mark.parametrize("ahead", ["never", "always"])
def test_an_evaluation_before_the_last_step_is_divided_too(pcs, tmp_path, ahead):
    run_twins(pcs, tmp_path, classifier, ahead, max_steps=17)
    assert pcs.evaluated[0] < 0.65 * 3 * BATCHES


class EvaluatingRestarts(Restarts):
    """Its ``event`` happens in the main worker's fourth batch of its second evaluation."""

    def __init__(self, clock, event):
        super().__init__(clock)
        self.event, self.evaluated = getattr(self, event), Counter()
        self.own_batches = 0  # of the main worker, since its last micro-batch
        self.evaluations = 0

    def kill_guest(self):
        self._soon(self.processes[1].kill)

    def _paced(self, worker, model):
        def evaluate(*_):
            if not worker:
                self.own_batches = 0 if torch.is_grad_enabled() else self.own_batches + 1
                self.evaluations += self.own_batches == 1
                if (self.evaluations, self.own_batches) == (2, 4):
                    self.event()
            if not torch.is_grad_enabled():
                self.evaluated[worker] += 1
                process.sleep(self.second / 3)

        process = self.processes[worker]
        model.register_forward_pre_hook(evaluate)
        return super()._paced(worker, model)


@pytest.mark.parametrize("event", ["kill_guest", "kill", "cut_power", "stop", "cut"])
@pytest.mark.usefixtures("pcs")
def test_evaluations_are_the_lone_ones_after_a_failure_in_one_of_them(clock, tmp_path, event):
    def program(rendezvous, paced=lambda model: model):
        folder = tmp_path / ("alone" if rendezvous is None else str(rendezvous.worker))
        history, _ = classifier(Seat(rendezvous, folder, paced), max_steps=32).logs
        return {line["step"]: (line["eval_loss"], line["eval_ordered"]) for line in history if "eval_loss" in line}

    run, alone = EvaluatingRestarts(clock, event), program(None)
    torch.testing.assert_close(run.train(program), alone, atol=0, rtol=1e-4)
    assert (run.starts == 1) == (event == "kill_guest")
    assert run.evaluated[1] > (0.4 if event == "kill_guest" else 1.3) * BATCHES
