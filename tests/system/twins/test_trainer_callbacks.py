"""What a Trainer without accumulation logs, and what its run reports, when two PCs cut its batches."""

from unittest.mock import Mock

import pytest
import torch

from offbeat.watch.status import RunStatus
from tests.system.twins.pcs import own_globals
from tests.system.twins.rows import Outcome
from tests.system.twins.test_cuts import SizedPCs

transformers = pytest.importorskip("transformers")
from offbeat.integrations.huggingface.sharing import watch_readers  # noqa: E402
from tests.integrations.test_huggingface import Net, examples, trainer  # noqa: E402
from tests.system.twins.test_ahead import run_twins, vector  # noqa: E402
from tests.system.twins.test_trainer import after_steps, language_model, trained  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning")


@pytest.fixture
def pcs(clock, monkeypatch):
    with own_globals(monkeypatch):
        yield SizedPCs(clock)


def test_each_log_has_its_tokens_and_the_summary_has_the_guests_share(pcs, tmp_path):
    options = {"gradient_accumulation_steps": 1, "logging_steps": 1, "learning_rate": 1e-3, "save_strategy": "no"}
    options["per_device_train_batch_size"] = 4
    alone, main, _ = run_twins(pcs, tmp_path, language_model, "always", **options)
    assert [line.get("num_tokens") for line in main.logs] == [line.get("num_tokens") for line in alone.logs]
    share = float(pcs.run.trace().column("share_1").nan_to_num().mean())
    assert RunStatus(pcs.run.server.status()).shares[1] == pytest.approx(share)
    assert share > 0.3


@pytest.mark.parametrize("interval", [6, 7])
def test_a_reference_model_gets_the_true_weights_of_a_step_that_its_worker_has_missed(pcs, tmp_path, interval):
    def following(seat):
        options = {"gradient_accumulation_steps": 1, "learning_rate": 1e-3, "eval_strategy": "no"}
        plain = trainer(seat.folder, model=seat.paced(Net()), data=examples(100), **options)
        copies = []
        after_steps(plain, lambda: copies.append(vector(plain.model)), every=interval)
        return Outcome(trained(plain, seat.rendezvous).model, copies)

    _, main, guest = run_twins(pcs, tmp_path, following, "always")
    assert len(main.logs) == 100 // interval
    torch.testing.assert_close(guest.logs[:-1], main.logs[:-1], rtol=0, atol=0)
    assert pcs.run.trace().column("share_1").nan_to_num().mean() > 0.3


class Keeping(Net):
    def forward(self, x, labels=None):
        out = super().forward(x, labels)
        self.parts = {"fit": out["loss"].item()}
        return out


class Parts(transformers.TrainerCallback):
    def __init__(self, take):
        self.take, self.fits = take, []

    def on_step_end(self, args, state, control, model, **_):
        self.fits.append(self.take(model.parts, "fit"))


def logging_parts(seat, accumulation=1, take=dict.get):
    options = {"gradient_accumulation_steps": accumulation, "learning_rate": 1e-3, "eval_strategy": "no"}
    parts = Parts(take)
    plain = trainer(seat.folder, model=seat.paced(Keeping()), data=examples(80), callbacks=[parts], **options)
    return Outcome(trained(plain, seat.rendezvous).model, parts.fits)


def warnings_of(pcs):
    return [notice.text for notice in pcs.run.trace().notices if notice.what != "choice"]


@pytest.mark.parametrize("take", [dict.get, dict.pop])
def test_a_callback_that_reads_what_a_pass_has_left_gets_the_lone_values_and_nothing_is_cut(pcs, tmp_path, take):
    alone, main, _ = run_twins(pcs, tmp_path, logging_parts, "always", take=take)
    assert any("model.parts['fit']" in text for text in warnings_of(pcs))
    assert main.logs == pytest.approx(alone.logs, abs=1e-5)


def test_with_accumulation_it_does_in_lockstep(pcs, tmp_path):
    alone, main, _ = run_twins(pcs, tmp_path, logging_parts, "never", accumulation=2)
    assert not warnings_of(pcs)
    assert main.logs == pytest.approx(alone.logs, abs=1e-5)


def test_with_accumulation_no_helper_gets_the_last_micro_batch_of_a_trainer_with_a_callback_and_a_hook(pcs, tmp_path):
    alone, main, _ = run_twins(pcs, tmp_path, logging_parts, "always", accumulation=4)  # `paced` adds the hook
    others = sum(ours != pytest.approx(due, abs=0.01) for ours, due in zip(main.logs, alone.logs, strict=True))
    assert others <= 1  # a helper gives its first early job back
    assert len(pcs.run.state.records.checks.shortfalls()) == others
    assert all("finds another micro-batch's value" in text for text in warnings_of(pcs))
    assert pcs.run.trace().column("early").nan_to_num().mean() > 0.3


class Storing(transformers.Trainer):
    """Deletes its lists with each log, as TRL's ORPO does."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.stored = {}

    def _prepare_inputs(self, inputs):
        self.stored.setdefault("train", {}).setdefault("size/x", []).append(float(inputs["x"].abs().sum()))
        return super()._prepare_inputs(inputs)

    def log(self, logs, *args, **kwargs):
        super().log(logs | {name: sum(each) for name, each in self.stored.pop("train", {}).items()}, *args, **kwargs)


def test_a_helpers_figures_reach_a_trainer_that_deletes_its_lists_with_each_log(pcs, tmp_path):
    def program(seat):
        options = {"gradient_accumulation_steps": 1, "learning_rate": 1e-3, "eval_strategy": "no", "logging_steps": 1}
        plain = trainer(seat.folder, model=seat.paced(Net()), data=examples(80), kind=Storing, **options)
        history = trained(plain, seat.rendezvous).state.log_history
        return Outcome(plain.model, [line.get("size/x") for line in history if "loss" in line])

    alone, main, _ = run_twins(pcs, tmp_path, program, "always")
    assert main.logs == pytest.approx(alone.logs)
    assert pcs.run.trace().column("share_1").nan_to_num().mean() > 0.3


def test_a_callback_that_fails_after_its_own_pass_ends_the_run(pcs, tmp_path):
    def failing(seat):
        return logging_parts(seat, take=dict.get if seat.rendezvous is None else lambda parts, _: parts["size"])

    with pytest.raises(KeyError, match="size"):
        run_twins(pcs, tmp_path, failing, "always")


@pytest.mark.parametrize(
    ("has_callback", "has_hook", "spares"), [(True, False, True), (False, True, True), (True, True, False)]
)
def test_a_callback_alone_does_not_tie_the_last_micro_batch_to_the_main_worker(
    tmp_path, has_callback, has_hook, spares
):
    model, sharing = Net(), Mock()
    if has_hook:
        model.register_forward_hook(lambda *_: None)
    watch_readers(trainer(tmp_path, model=model, callbacks=[Parts(dict.get)] if has_callback else []), sharing)
    assert sharing.spare_last.called == spares
