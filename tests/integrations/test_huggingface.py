"""Hugging Face's Trainer: one worker trains as without the library, and several workers share the steps."""

import json
import pickle
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import IterableDataset

import offbeat as ob
from offbeat.integrations.trainers import DATA_STATE, Steps, expect_library_loop
from offbeat.replica.data.passes import PassPlan
from offbeat.runtime.protocol.accounts import allocation as lead_limit
from offbeat.runtime.protocol.accounts.pass_table import Pass
from offbeat.runtime.protocol.config import RunConfig
from tests.integrations.main_worker import begin_and_go, let_overtake
from tests.support.cases import matrix_except
from tests.support.optimizers import watch_steps
from tests.support.runs import ServerThread

transformers = pytest.importorskip("transformers")
import tokenizers  # noqa: E402

from offbeat.integrations.huggingface import distribute  # noqa: E402

Serve = Callable[..., ServerThread]


class Net(nn.Module):
    """A classifier as the Trainer expects it: it receives ``labels`` and returns the loss."""

    def __init__(self, dropout: float = 0.0) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.drop = nn.Dropout(dropout)
        self.inside, self.norm, self.out = nn.Linear(4, 8), nn.LayerNorm(8), nn.Linear(8, 2)

    def forward(self, x: Tensor, labels: Tensor | None = None) -> dict[str, Tensor]:
        logits = self.out(self.norm(self.drop(self.inside(x).relu())))
        return (
            {"logits": logits}
            if labels is None
            else {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}
        )


def examples(count: int = 50) -> list[dict[str, Tensor]]:
    x = torch.randn(count, 4, generator=torch.Generator().manual_seed(0))
    return [{"x": row, "labels": (row.sum() > 0).long()} for row in x]


class Endless(IterableDataset):  # type: ignore[type-arg]
    def __iter__(self) -> Iterator[Any]:
        while True:
            yield from examples()


class Finite(IterableDataset):  # type: ignore[type-arg]
    def __iter__(self) -> Iterator[Any]:
        return iter(examples(14))


class Events(transformers.TrainerCallback):  # type: ignore[misc,name-defined]
    """Records each event, with what a callback can see at it."""

    def __init__(self) -> None:
        self.seen: list[tuple[Any, ...]] = []

    def __getattribute__(self, name: str) -> Any:
        if not name.startswith("on_") or name == "on_init_end":
            return super().__getattribute__(name)
        return lambda args, state, control, train_dataloader, **_: self.seen.append(
            (name, state.global_step, round(state.epoch, 9), args.gradient_accumulation_steps, type(train_dataloader))
        )


class At(transformers.TrainerCallback):  # type: ignore[misc,name-defined]
    """Calls ``act`` after the first step from ``step`` on."""

    def __init__(self, step: int, act: Callable[[], Any]) -> None:
        self.step, self.acts = step, [act]

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step >= self.step and self.acts:
            self.acts.pop()()


def interrupt() -> None:
    raise KeyboardInterrupt


def trainer(
    folder: Path,
    *,
    data: Any = None,
    callbacks: Any = None,
    model: nn.Module | None = None,
    kind: Any = None,
    **args: Any,
) -> Any:
    """A plain Trainer, which reads the data in order."""
    usual = {
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "num_train_epochs": 2,
        "learning_rate": 0.01,
        "weight_decay": 0.1,
        "warmup_steps": 3,
        "max_grad_norm": 0.5,
        "train_sampling_strategy": "sequential",
        "logging_steps": 4,
        "save_strategy": "no",
        "eval_strategy": "epoch",
        "report_to": "none",
        "use_cpu": True,
        "disable_tqdm": True,
        "dataloader_pin_memory": False,
    }
    return (kind or transformers.Trainer)(
        model=model or Net(),
        args=transformers.TrainingArguments(str(folder), **usual | args),
        train_dataset=examples() if data is None else data,
        eval_dataset=examples(10),
        callbacks=callbacks,
    )


def weights(trainer: Any) -> Tensor:
    return parameters_to_vector(trainer.model.parameters()).detach()


def figures(trainer: Any) -> list[dict[str, float]]:
    """The logged numbers, without times."""
    timed = ("runtime", "second")
    return [{k: v for k, v in line.items() if not any(t in k for t in timed)} for line in trainer.state.log_history]


def checkpoints(trainer: Any) -> dict[str, Any]:
    """The saved files, with the content of those for weights, optimizer, scheduler and state."""
    from safetensors.torch import load_file

    folder, saved = Path(trainer.args.output_dir), dict[str, Any]()
    for path in folder.rglob("*"):
        content: Any = None
        if path.name in ("model.safetensors", "optimizer.pt", "scheduler.pt"):
            content = load_file(path) if path.suffix == ".safetensors" else torch.load(path)
            content = torch.utils._pytree.tree_map_only(Tensor, Tensor.tolist, content)
        elif path.name == "trainer_state.json":
            content = json.loads(path.read_text("utf-8").replace(str(folder), "")) | {"log_history": None}
        saved[str(path.relative_to(folder))] = content
    return saved


class OwnStep(transformers.Trainer):  # type: ignore[misc,name-defined]
    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Tensor:
        loss: Tensor = model(**inputs)["loss"] / self.args.gradient_accumulation_steps
        loss.backward()
        return loss.detach()


STEPS = {"eval_strategy": "steps", "eval_steps": 5, "save_strategy": "steps", "save_steps": 5}
OPTIONS: dict[str, dict[str, Any]] = {
    "epochs": {},
    "cosine": {"gradient_accumulation_steps": 1, "lr_scheduler_type": "cosine"},
    "short steps": {"gradient_accumulation_steps": 3, "num_train_epochs": 1.5, **STEPS},
    "max_steps": {"max_steps": 17, "logging_first_step": True, **STEPS},
    "stream": {"data": Endless(), "max_steps": 9, **STEPS},
    "stream again": {"data": Finite(), "max_steps": 11, "save_strategy": "epoch"},
    "processes": {"dataloader_num_workers": 1, "dataloader_prefetch_factor": 3, "num_train_epochs": 1},
    "shuffled": {"train_sampling_strategy": "random", "num_train_epochs": 3},
    "data_seed": {"train_sampling_strategy": "random", "data_seed": 3, "dataloader_drop_last": True},
    "best": {"load_best_model_at_end": True, "save_total_limit": 1, "learning_rate": 0.5, **STEPS},
    "save best": {"save_strategy": "best", "metric_for_best_model": "loss", "eval_on_start": True},
    "own step": {"kind": OwnStep},
    "plateau": {"lr_scheduler_type": "reduce_lr_on_plateau", "metric_for_best_model": "loss", "warmup_steps": 0},
    "bf16": {"bf16": True, "logging_strategy": "epoch"},
    "adafactor": {"optim": "adafactor"},
    "only model": {"save_only_model": True, "save_strategy": "epoch"},
}


@pytest.mark.usefixtures("each_size")
@pytest.mark.parametrize("name", matrix_except(OPTIONS, "short steps", "stream again", "shuffled", "best", "own step"))
def test_one_worker_trains_like_the_plain_trainer(name: str, tmp_path: Path) -> None:
    """Weights, logs, checkpoints and the events of callbacks are equal, with dropout and the Trainer's own optimizer."""
    results = []
    for folder in ("plain", "ours"):
        events = Events()
        one = trainer(
            tmp_path / folder, model=Net(dropout=0.2 * ("stream" not in name)), callbacks=[events], **OPTIONS[name]
        )
        (one if folder == "plain" else distribute(one, ob.methods.LocalSGD(period=1))).train()
        results.append((weights(one).tolist(), figures(one), checkpoints(one), events.seen))
    for plain, ours in zip(*results, strict=True):
        assert ours == plain


@pytest.mark.parametrize("method", [ob.AsyncAdam(), ob.DanaGA(), None], ids=["async-adam", "dana-ga", "no method"])
def test_one_worker_has_the_groups_and_the_schedule_of_the_trainers_adamw(tmp_path: Path, method: Any) -> None:
    args = {"weight_decay": 0.5}
    plain, ours = trainer(tmp_path, **args), trainer(tmp_path, **args)
    plain.train()
    distribute(ours, method).train()
    torch.testing.assert_close(weights(ours), weights(plain), rtol=1e-4, atol=1e-6)
    rates = [[line["learning_rate"] for line in figures(t) if "learning_rate" in line] for t in (plain, ours)]
    assert rates[0] == rates[1]
    assert len(set(rates[0])) > 3


@pytest.mark.parametrize(
    ("method", "args", "message"),
    [
        (
            ob.methods.DanaZero(lr=0.3),
            {},
            r"DanaZero has the learning rate 0.3, and AdamW has 0.01: leave out the method's",
        ),
        (ob.methods.Overlap(ob.methods.DanaZero(lr=0.3)), {}, r"Overlap has the learning rate 0.3"),
        (ob.methods.LocalSGD(), {"auto_find_batch_size": True}, r"TrainingArguments\(auto_find_batch_size=...\)"),
    ],
)
def test_incompatible_settings_are_refused(method: ob.Method, args: Any, message: str, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=message):
        distribute(trainer(tmp_path, **args), method).train()


def test_a_late_worker_continues_where_the_run_is(serve: Serve, tmp_path: Path) -> None:
    """A worker leaves in the second of four epochs. Another one joins afterwards, and each step is taken once."""
    run = serve(RunConfig(method=ob.methods.AsyncAdam(), workers=2, beat=0.05, timeout=2.0))

    args = {"num_train_epochs": 4, "weight_decay": 0.0}
    first = trainer(tmp_path, callbacks=[At(20, interrupt)], **args)
    with pytest.raises(KeyboardInterrupt):
        distribute(first, rendezvous=run.rendezvous(0)).train()
    first.replica.leave()
    second = distribute(trainer(tmp_path, **args), rendezvous=run.rendezvous(1))
    second.train()
    run.join()
    assert second.state.global_step == 4 * 13
    assert len(run.trace()) == run.server.state.leases.expected == 4 * 13
    rates = [event.extra["lr"] for event in run.trace()]
    assert rates[3:] == sorted(rates[3:], reverse=True), "the learning rate rises after the warm-up"
    assert len(set(rates)) > 48
    assert not second.state.is_world_process_zero
    assert not [line for line in second.state.log_history if "loss" in line], "a worker other than 0 has logged a loss"


def test_a_guest_keeps_its_tokenizer_for_the_result_and_says_that_it_saves_nothing_itself(
    serve: Serve, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run = serve(RunConfig(method=ob.methods.AsyncAdam(), workers=2, beat=0.05, timeout=2.0))
    distribute(first := trainer(tmp_path / "first", weight_decay=0.0), rendezvous=run.rendezvous(0))
    guest = trainer(tmp_path / "out", weight_decay=0.0)
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"a": 0, "b": 1}, "a"))
    guest.processing_class = transformers.PreTrainedTokenizerFast(tokenizer_object=words, chat_template="{{ 1 }}")
    distribute(guest, rendezvous=replace(run.rendezvous(1), worker_folder=str(tmp_path / "join/workers/0")))
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda each: each.train(), (first, guest)))
    with caplog.at_level("INFO", "offbeat.worker"):
        guest.save_model()
    assert f"saves nothing to {tmp_path / 'out'}" in caplog.text
    saved = transformers.AutoTokenizer.from_pretrained(tmp_path / "join/workers/0/tokenizer")
    assert (saved.encode("b"), saved.chat_template) == ([1], "{{ 1 }}")


def test_early_stopping_ends_the_run(serve: Serve, tmp_path: Path) -> None:
    """Worker 0 decides, and all workers end with its best model."""
    run = serve(RunConfig(method=ob.methods.AsyncLocalSGD(period=1), workers=2, beat=0.05, timeout=20.0))
    stopping = transformers.EarlyStoppingCallback(early_stopping_patience=1, early_stopping_threshold=10.0)
    args = {"num_train_epochs": 50, "save_strategy": "epoch", "load_best_model_at_end": True}
    ours = distribute(trainer(tmp_path, callbacks=[stopping], **args), rendezvous=run.rendezvous(0))
    ours.train()
    assert ours.state.global_step == 26, "it has not stopped after two of fifty epochs"
    late = distribute(trainer(tmp_path, **args), rendezvous=run.rendezvous(1))
    late.train()
    assert late.state.global_step == 0
    run.join()
    assert late.state.best_model_checkpoint == ours.state.best_model_checkpoint is not None
    assert torch.equal(weights(late), weights(ours))
    assert [one.args.should_save for one in (ours, late)] == [True, False], "only worker 0 deletes checkpoints"
    assert type(pickle.loads(pickle.dumps(late.args))) is transformers.TrainingArguments


def test_callbacks_see_each_step_once_and_in_order_on_every_worker(serve: Serve, tmp_path: Path) -> None:
    """Worker 0 takes three steps, waits while another one takes five, and takes the rest. It also logs each interval."""
    run = serve(RunConfig(method=ob.methods.AsyncLocalSGD(period=1), workers=2, beat=0.05, timeout=20.0))
    args, events = {"max_steps": 12, "logging_steps": 2, "eval_strategy": "no"}, [Events(), Events(), Events()]
    plain = trainer(tmp_path / "plain", callbacks=events[:1], **args)
    plain.train()
    guest = trainer(tmp_path / "guest", callbacks=[events[1], At(8, interrupt)], **args)

    def overtake() -> None:
        with pytest.raises(KeyboardInterrupt):
            distribute(guest, rendezvous=run.rendezvous(1)).train()
        guest.replica.leave()

    main = trainer(tmp_path / "main", callbacks=[events[2], At(3, overtake)], **args)
    distribute(main, rendezvous=run.rendezvous(0)).train()
    alone, at_guest, at_main = ([seen[:3] for seen in one.seen if "on_step_" in seen[0]] for one in events)
    assert main.replica.passes.minibatches < 12
    assert at_main == alone
    assert at_guest == alone[:16]
    assert [line["step"] for line in figures(main) if "loss" in line] == [2, 4, 6, 8, 10, 12]


def test_a_worker_0_that_was_away_is_not_the_main_process_for_steps_long_past(
    serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lead_limit, "PATIENCE", 0.0)
    run = serve(RunConfig(method=ob.methods.AsyncLocalSGD(period=1), workers=2, beat=0.05, timeout=20.0))
    args, seen = {"max_steps": 60, "eval_strategy": "no"}, dict[int, bool]()

    class Sample(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            seen[state.global_step] = state.is_world_process_zero

    def overtake() -> None:
        guest = distribute(trainer(tmp_path, callbacks=[At(50, interrupt)], **args), rendezvous=run.rendezvous(1))
        with pytest.raises(KeyboardInterrupt):
            guest.train()
        guest.replica.leave()

    distribute(trainer(tmp_path, callbacks=[Sample(), At(3, overtake)], **args), rendezvous=run.rendezvous(0)).train()
    assert list(seen) == list(range(1, 61))
    assert [seen[step] for step in (3, 10, 20, 40, 50, 60)] == [True, False, False, True, True, True]


def test_a_callback_that_evaluates_after_an_epoch_hides_no_evaluation_of_the_others_steps(serve: Serve, tmp_path: Path):
    run = serve(RunConfig(method=ob.methods.AsyncLocalSGD(period=1), workers=2, beat=0.05, timeout=20.0))
    args = {"num_train_epochs": 1, "eval_strategy": "steps", "eval_steps": 13}

    class Evaluates(transformers.TrainerCallback):
        def on_epoch_end(self, args, state, control, **_):
            control.should_evaluate = False  # as the handler's on_evaluate does

    def overtake() -> None:
        let_overtake(run)
        guest = distribute(trainer(tmp_path, callbacks=[At(13, interrupt)], **args), rendezvous=run.rendezvous(1))
        with pytest.raises(KeyboardInterrupt):
            guest.train()
        guest.replica.leave()

    main = trainer(tmp_path, callbacks=[Evaluates(), At(3, overtake)], **args)
    distribute(main, rendezvous=run.rendezvous(0)).train()
    assert main.replica.passes.minibatches < 25
    assert [line["step"] for line in figures(main) if "eval_loss" in line] == [13]


def test_a_programs_own_flow_stays(tmp_path: Path) -> None:
    class OneEpoch(transformers.DefaultFlowCallback):
        def on_epoch_end(self, args, state, control, **more):
            control.should_training_stop = True
            return super().on_epoch_end(args, state, control, **more)

    ours = trainer(tmp_path, callbacks=[OneEpoch()])
    ours.callback_handler.callbacks.pop(0)
    assert distribute(ours).train().global_step == 13


def test_a_trainer_gets_one_attribute_and_no_other_name(tmp_path: Path) -> None:
    plain, ours = trainer(tmp_path), distribute(trainer(tmp_path))
    plain.train()
    ours.train()

    def added(one, other):
        return {name for name in set(dir(one)) - set(dir(other)) if not name.endswith("__")}

    assert added(ours, plain) == {"_offbeat", "replica"}
    assert added(ours.callback_handler, plain.callback_handler) == {"_offbeat"}


def test_a_returned_minibatch_does_not_advance_the_trainer_beyond_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first minibatch comes last in its epoch, as that of a crashed worker may. No later one is skipped for it."""
    draw, drawn = Pass.draw, list[int]()

    def draw_the_first_last(pass_: Pass, worker: int, count: int, *rest: Any) -> Iterator[int]:
        if not drawn:
            pass_.next, pass_.retries = 1, [0]
        for index in draw(pass_, worker, count, *rest):
            drawn.append(index)
            yield index

    monkeypatch.setattr(Pass, "draw", draw_the_first_last)
    ours = distribute(trainer(tmp_path), ob.methods.LocalSGD(period=1))
    ours.train()
    assert drawn == [*range(1, 13), 0, *range(13)]
    assert ours.replica.passes.minibatches == ours.state.global_step == 26


@pytest.mark.parametrize(
    ("name", "step"), matrix_except([("shuffled", 17), ("shuffled", 13), ("stream", 5)], ("shuffled", 17))
)
def test_a_trainer_resumes_from_its_checkpoint(name: str, step: int, tmp_path: Path) -> None:
    """The checkpoint is the plain Trainer's. The result equals that of its uninterrupted training."""
    args = OPTIONS[name] | {"save_strategy": "steps", "save_steps": step, "eval_strategy": "no"}
    dropout = 0.2 * (name != "stream")
    uninterrupted = trainer(tmp_path / "a", model=Net(dropout), **args)
    uninterrupted.train()
    resumed = distribute(trainer(tmp_path / "b", model=Net(dropout), **args), ob.methods.LocalSGD(period=1))
    resumed.train(resume_from_checkpoint=str(tmp_path / "a" / f"checkpoint-{step}"))
    assert resumed.state.global_step == uninterrupted.state.global_step
    assert torch.equal(weights(resumed), weights(uninterrupted))


@pytest.mark.parametrize("name", ["max_steps", "stream"])
def test_a_slow_worker_0_evaluates_and_saves_the_result(name: str, serve: Serve, tmp_path: Path) -> None:
    """During its third step, another worker takes all that it can get."""
    run = serve(RunConfig(method=ob.methods.AsyncLocalSGD(period=50), workers=2, beat=0.05, timeout=20.0))
    args = OPTIONS[name] | {"max_steps": 10}
    model, loader = Net(), trainer(tmp_path, **args).get_train_dataloader()

    def overtake() -> None:
        other = ob.Replica(model, rendezvous=run.rendezvous(1))
        let_overtake(run)
        for step in Steps(expect_library_loop(other), loader, 0, 2, PassPlan(stop=10)):
            model(**step.all[0])["loss"].backward()
            other.step()
        other.leave()

    ours = distribute(trainer(tmp_path, callbacks=[At(3, overtake)], **args), rendezvous=run.rendezvous(0))
    ours.train()
    run.join()
    assert ours.replica.passes.position < ours.state.global_step == len(run.trace()) == 10
    assert [line["step"] for line in figures(ours) if "eval_loss" in line][-1] == 10
    result = {name: x.tolist() for name, x in torch.load(run.folder / "model.pt").items()}
    ours.save_model(tmp_path / "final")
    assert (
        checkpoints(ours)["checkpoint-10/model.safetensors"] == checkpoints(ours)["final/model.safetensors"] == result
    )


def test_logs_and_checkpoints_are_those_of_the_run(serve: Serve, tmp_path: Path) -> None:
    """After worker 0's third step, another worker takes 13, each with the loss 100 and with 7 tokens."""
    run, model = serve(RunConfig(method=ob.methods.AsyncLocalSGD(period=1), workers=2, beat=0.05, timeout=20.0)), Net()
    args = STEPS | {"max_steps": 22, "gradient_accumulation_steps": 1, "include_num_input_tokens_seen": "all"}
    loader = trainer(tmp_path, **args).get_train_dataloader()

    def overtake() -> None:
        other = ob.Replica(model, rendezvous=run.rendezvous(1))
        let_overtake(run)
        steps = Steps(expect_library_loop(other), loader, 0, 1, PassPlan(stop=22))
        for step in islice(steps, 13):
            model(**step.all[0])["loss"].backward()
            other.worker.reporter.report.work.append((7.0, 0.0))
            other.step(100.0)
        steps.close()
        other.leave()

    ours = trainer(tmp_path, callbacks=[At(3, overtake)], **args)
    ours.model.main_input_name = "x"
    output = distribute(ours, rendezvous=run.rendezvous(0)).train()
    run.join()
    assert {path.name for path in tmp_path.glob("checkpoint-*")} == {f"checkpoint-{k}" for k in (5, 10, 15, 20, 22)}
    assert json.loads((tmp_path / "checkpoint-15/trainer_state.json").read_text())["global_step"] == 15
    assert max(line.get("loss", 0) for line in figures(ours)) > 50
    mean = sum(event.loss for event in run.trace()) / 22
    assert output.training_loss == output.metrics["train_loss"] == pytest.approx(mean, rel=1e-5)
    assert output.metrics["train_steps_per_second"] == pytest.approx(22 / output.metrics["train_runtime"], abs=1e-3)
    assert ours.state.num_input_tokens_seen == 13 * 7 + 9 * 8


def test_the_totals_of_a_resumed_run_have_the_steps_since_its_last_checkpoint(serve: Serve, tmp_path: Path) -> None:
    config = RunConfig(method=ob.methods.AsyncLocalSGD(period=1), has_invitation=True, beat=0.05, timeout=20.0)
    args = STEPS | {"max_steps": 12, "include_num_input_tokens_seen": "all"}
    first, second = trainer(tmp_path, callbacks=[At(8, interrupt)], **args), trainer(tmp_path, **args)
    first.model.main_input_name = second.model.main_input_name = "x"
    with pytest.raises(KeyboardInterrupt):
        distribute(first, rendezvous=(run := serve(config)).rendezvous(0)).train()
    first.replica.leave(done=False)
    run.stop()
    output = distribute(second, rendezvous=(run := serve(config, resume=True)).rendezvous(0)).train()
    run.stop()
    assert second.state.num_input_tokens_seen == 12 * 16
    assert output.training_loss == pytest.approx(sum(event.loss for event in run.trace()) / 12, rel=1e-5)


def test_a_worker_0_that_comes_after_the_last_step_logs_and_saves_the_end(serve: Serve, tmp_path: Path) -> None:
    run, model = serve(RunConfig(method=ob.methods.AsyncLocalSGD(period=1), workers=2, beat=0.05, timeout=20.0)), Net()
    ours = trainer(tmp_path, **STEPS, max_steps=12)
    begin_and_go(run, Net(), ours.get_train_dataloader(), 2, 12)
    with ob.Replica(model, rendezvous=run.rendezvous(1)) as other:
        for step in Steps(expect_library_loop(other), ours.get_train_dataloader(), 0, 2, PassPlan(stop=12)):
            model(**step.all[0])["loss"].backward()
            other.step(3.0)
    assert distribute(ours, rendezvous=run.rendezvous(0)).train().training_loss == 3.0
    assert [(line["step"], line["loss"]) for line in figures(ours) if "loss" in line] == [(4, 3.0), (8, 3.0), (12, 3.0)]
    assert checkpoints(ours)["checkpoint-12/scheduler.pt"]["last_epoch"] == 12


def test_a_new_run_trains_what_a_slow_worker_held_at_the_checkpoint(serve: Serve, tmp_path: Path) -> None:
    config = RunConfig(method=ob.methods.AsyncLocalSGD(period=1), workers=2, beat=0.05, timeout=20.0)
    run, args = serve(config), STEPS | {"num_train_epochs": 2}
    begin_and_go(run, Net(), trainer(tmp_path).get_train_dataloader(), 2, 26)
    slow = ob.Replica(Net(), rendezvous=run.rendezvous(1))
    next(held := Steps(expect_library_loop(slow), trainer(tmp_path).get_train_dataloader(), 0, 2, PassPlan(stop=26)))
    first = distribute(trainer(tmp_path, callbacks=[At(16, interrupt)], **args), rendezvous=run.rendezvous(0))
    with pytest.raises(KeyboardInterrupt):
        first.train()
    lacking = len(run.state.leases.held_by(1))
    held.close()
    for replica in slow, first.replica:
        replica.leave(done=False)
    assert (tmp_path / "checkpoint-15" / DATA_STATE).exists()

    again = serve(replace(config, workers=1), folder="again")
    second = distribute(trainer(tmp_path / "second", **args), rendezvous=again.rendezvous(0))
    second.train(resume_from_checkpoint=str(tmp_path / "checkpoint-15"))
    again.join()
    assert (second.state.global_step, len(again.trace()), again.trace().shortfalls) == (26, 26 - 15 + lacking, [])
    assert lacking


def test_without_a_method_moves_are_added_and_the_schedule_runs_once(serve: Serve, tmp_path: Path) -> None:
    run, model, factors = serve(RunConfig(workers=2, beat=0.05, timeout=20.0)), Net(), []
    args = {"num_train_epochs": 8, "eval_strategy": "no"}
    loader, begun = trainer(tmp_path, **args).get_train_dataloader(), threading.Event()

    def help_out() -> None:
        assert begun.wait(60), "worker 0 has not begun"
        place = run.rendezvous(1, may_differ=("optimizer", "length"))
        other = ob.Replica(model, optimizer=torch.optim.AdamW(model.parameters(), 0.01), rendezvous=place)
        let_overtake(run)
        for epoch in range(8):
            for step in Steps(expect_library_loop(other), loader, epoch, 2, PassPlan()):
                model(**step.all[0])["loss"].backward()
                time.sleep(0.02)
                other.step()
        other.leave()

    def record(optimizer: Any, *_: Any) -> None:
        factors.append(optimizer.param_groups[0]["lr"] / max(ours.lr_scheduler.get_last_lr()[0], 1e-12))
        time.sleep(0.02)

    def begin() -> None:
        watch_steps(optimizer := ours.replica._manager.binding.given, lambda: record(optimizer))
        begun.set()

    ours = distribute(
        trainer(tmp_path, callbacks=[At(1, begin)], **args), rendezvous=run.rendezvous(0, share_steps="never")
    )
    with ThreadPoolExecutor(1) as pool:
        helped = pool.submit(help_out)
        ours.train()
        helped.result()
    run.join()
    assert run.state.admission.method == ob.AddedMoves()
    assert max(factors) > 1
    assert len(factors) + 1 < len(run.trace()) == ours.state.global_step == 8 * 13
    assert ours.lr_scheduler.get_last_lr()[0] < 0.002
    assert torch.equal(weights(ours), torch.cat([t.flatten() for t in torch.load(run.folder / "model.pt").values()]))


def test_a_restarted_worker_0_continues_the_state_of_the_trainer(serve: Serve, tmp_path: Path) -> None:
    """The best checkpoint is from before the restart, and a better one of an earlier run is in the folder."""
    args = {"num_train_epochs": 9, "save_strategy": "epoch", "load_best_model_at_end": True, "save_total_limit": 2}
    trainer(tmp_path, **args | {"num_train_epochs": 1, "gradient_accumulation_steps": 1}).train()
    args |= {"metric_for_best_model": "loss", "greater_is_better": True, "lr_scheduler_type": "constant"}
    run = serve(RunConfig(method=ob.methods.LocalSGD(period=1), workers=1, beat=0.05, timeout=20.0))
    first = trainer(tmp_path, callbacks=[transformers.EarlyStoppingCallback(4), At(45, interrupt)], **args)
    with pytest.raises(KeyboardInterrupt):
        distribute(first, rendezvous=run.rendezvous(0)).train()
    first.replica.leave(done=False)
    second = trainer(tmp_path, callbacks=[transformers.EarlyStoppingCallback(4)], **args)
    distribute(second, rendezvous=run.rendezvous(0)).train()
    assert [line["step"] for line in figures(second) if "eval_loss" in line] == [13, 26, 39, 52, 65]
    assert second.state.best_model_checkpoint == str(tmp_path / "checkpoint-13")
    assert second.evaluate()["eval_loss"] == first.state.best_metric


def test_a_worker_without_a_number_knows_that_it_is_not_the_first(serve: Serve, tmp_path: Path) -> None:
    """Trackers ask at the beginning of the training."""
    run = serve(RunConfig(method=ob.methods.AsyncAdam(), workers=2, beat=0.05, timeout=20.0))
    begin_and_go(run, Net(), trainer(tmp_path).get_train_dataloader(), 2, 26)
    with ob.Replica(Net(), rendezvous=run.rendezvous(0)):
        ours = distribute(trainer(tmp_path, callbacks=[At(1, interrupt)]), rendezvous=run.rendezvous())
        with pytest.raises(KeyboardInterrupt):
            ours.train()
        ours.replica.leave()
    assert not (ours.state.is_world_process_zero)
    assert not (ours.state.is_local_process_zero)


@pytest.mark.parametrize("method", [ob.methods.LocalSGD(period=1), ob.methods.AsyncAdam()], ids=lambda x: x.name)
def test_weights_outside_of_the_model_are_trained(method: ob.Method, tmp_path: Path) -> None:
    class Tempered(transformers.Trainer):  # type: ignore[misc,name-defined]
        def create_optimizer(self) -> None:
            self.temperature = nn.Parameter(torch.ones(()))
            self.optimizer = torch.optim.Adam([*self.model.parameters(), self.temperature], 0.01)

        def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Tensor:
            self.temperature.grad = None  # the Trainer clears only those of the model
            return nn.functional.cross_entropy(model(inputs["x"])["logits"] * self.temperature, inputs["labels"])

    plain, ours = (trainer(tmp_path, kind=Tempered, eval_strategy="no") for _ in range(2))
    plain.train()
    distribute(ours, method).train()
    assert ours.temperature.item() == pytest.approx(plain.temperature.item(), abs=1e-5)
    assert abs(plain.temperature.item() - 1) > 0.01


@pytest.mark.usefixtures("each_size")
def test_a_schedule_free_optimizer_is_evaluated_at_its_average(tmp_path: Path) -> None:
    pytest.importorskip("schedulefree")
    args = {"optim": "schedule_free_adamw", "lr_scheduler_type": "constant"}
    for options in (args, args | STEPS):
        plain, ours = (trainer(tmp_path, **options) for _ in range(2))
        plain.train()
        distribute(ours, ob.methods.LocalSGD(period=4)).train()
        for line, expected in zip(figures(ours), figures(plain), strict=True):
            assert line == pytest.approx(expected, rel=1e-4)
        torch.testing.assert_close(weights(ours), weights(plain), rtol=0, atol=1e-5)


@pytest.mark.parametrize("others", [{"workers": 2}, {"has_invitation": True}], ids=["launched", "invited"])
def test_repeated_minibatches_are_refused_for_several_workers(others: Any, serve: Serve, tmp_path: Path) -> None:
    run = serve(RunConfig(method=ob.methods.AsyncAdam(), **others, beat=0.05, timeout=20.0))
    ours = distribute(trainer(tmp_path), rendezvous=run.rendezvous(0))
    ours.args.num_iterations = 3
    with pytest.raises(ValueError, match=r"num_iterations = 3, .* set num_iterations=1, or"):
        ours.train()
    ours.replica.leave(done=False)


def test_an_old_version_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ours = trainer(tmp_path)
    monkeypatch.setattr("offbeat.integrations.huggingface.trainer.transformers.__version__", "4.56.2")
    with pytest.raises(ValueError, match=r"transformers 4.56.2 is too old.* 'transformers>=5.6'"):
        distribute(ours, ob.methods.LocalSGD())


def test_a_search_is_refused_before_its_first_trial(serve: Serve, tmp_path: Path) -> None:
    ours = distribute(trainer(tmp_path), rendezvous=serve(RunConfig()).rendezvous(0))
    with pytest.raises(ValueError, match=r"hyperparameter_search trains several models, .* run the script alone"):
        ours.hyperparameter_search()


@pytest.mark.parametrize("method", [ob.methods.LocalSGD(period=2), ob.methods.ASGD()], ids=["peers", "server"])
@pytest.mark.parametrize("data", [None, Finite()], ids=["short steps", "a stream"])
def test_the_run_gets_the_loss_that_the_trainer_logs(
    method: ob.Method, data: Any, serve: Serve, tmp_path: Path
) -> None:
    run = serve(RunConfig(method, beat=0.05))
    worker = trainer(tmp_path, data=data, max_steps=10, gradient_accumulation_steps=3, logging_steps=1)
    distribute(worker, rendezvous=run.rendezvous(0)).train()
    run.join()
    logged = [line["loss"] for line in worker.state.log_history if "loss" in line]
    assert len(logged) == 10
    assert [event.loss for event in run.trace()] == pytest.approx(logged, abs=1e-4)


@pytest.mark.parametrize(("version", "is_step"), [("5.27.0", False), ("5.27.1", True), ("5.28.0.dev0", True)])
def test_the_rest_of_a_stream_is_a_step_from_the_version_on_that_takes_it(
    version: str, is_step: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker: Any = trainer(tmp_path, max_steps=1)
    monkeypatch.setattr("offbeat.integrations.huggingface.trainer.transformers.__version__", version)
    distribute(worker).train()
    assert worker._offbeat.plan.short_step is is_step


@pytest.mark.parametrize("name", ["Trainer._run_epoch", "Trainer._track_num_input_tokens"])
def test_a_version_that_has_renamed_an_overridden_method_is_refused(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = trainer(tmp_path, kind=OwnStep)
    monkeypatch.delattr(f"transformers.{name}")
    with pytest.raises(ValueError, match=f"of transformers {transformers.__version__} has no {name.split('.')[-1]}, "):
        distribute(worker, ob.methods.LocalSGD())


def test_apples_gpu_is_accepted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ours = trainer(tmp_path)
    monkeypatch.setattr(type(ours.args), "device", torch.device("mps"))
    assert distribute(ours, ob.methods.LocalSGD()).args.device.type == "mps"
