"""A Trainer's checkpoints where restarts, takeovers, guests and the files of other experiments meet."""

import json
import math
import os
import shutil
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import torch

import offbeat as ob
from offbeat.integrations.trainers import Steps, expect_library_loop
from offbeat.replica.data.passes import PassPlan
from offbeat.runtime.protocol.accounts import allocation as lead_limit
from offbeat.runtime.protocol.accounts.notes import EARLIER_CHECKPOINTS, IDENTITY, TRAINER_PROGRESS, TRAINER_START
from offbeat.runtime.protocol.config import RunConfig
from tests.support.virtual_runs import Clock, VirtualRun

transformers = pytest.importorskip("transformers")
from offbeat.integrations.huggingface import checkpoints as module  # noqa: E402
from offbeat.integrations.huggingface import distribute  # noqa: E402
from tests.integrations.test_huggingface import At, Net, examples, figures, interrupt, trainer, weights  # noqa: E402

CONFIG = RunConfig(ob.methods.AsyncLocalSGD(period=1), has_invitation=True, beat=0.05, timeout=20.0)
ALONE = RunConfig(ob.methods.LocalSGD(period=1), beat=0.05, timeout=20.0)
USUAL = {"max_steps": 40, "gradient_accumulation_steps": 1, "warmup_steps": 0, "logging_steps": 1}
USUAL |= {"eval_strategy": "steps", "eval_steps": 10, "save_strategy": "steps", "save_steps": 10}
EARLY_BEST = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
"""The loss falls, so that the first checkpoint is the best."""


def worker(run: VirtualRun, folder: Path, number: int = 0, place: Any = None, **args: Any) -> Any:
    return distribute(trainer(folder, **USUAL | args), rendezvous=run.rendezvous(number, **place or {}))


def train_until(step: int, run: VirtualRun, folder: Path, resume: Any = None, **args: Any) -> Any:
    one = worker(run, folder, callbacks=[At(step, interrupt), *args.pop("callbacks", ())], **args)
    with pytest.raises(KeyboardInterrupt):
        one.train(resume)
    one.replica.leave(done=False)
    return one


def resumed(clock: Clock, run: VirtualRun) -> VirtualRun:
    run.stop()
    return clock.serve(CONFIG, resume=True, restarted=True)


def experiment(folder: Path, **args: Any) -> dict[str, bytes]:
    """Leave the checkpoints of a training on other labels in ``folder``. Returns their weights."""
    data = [one | {"labels": 1 - one["labels"]} for one in examples()]
    trainer(folder, data=data, **USUAL | EARLY_BEST | args).train()
    return models(folder)


def models(folder: Path) -> dict[str, bytes]:
    return {path.parent.name: path.read_bytes() for path in folder.glob("checkpoint-*/model.safetensors")}


def evaluated(one: Any) -> list[int]:
    return [line["step"] for line in figures(one) if "eval_loss" in line]


class Pace(transformers.TrainerCallback):  # type: ignore[misc,name-defined]
    """Lets each step take a virtual second, and records its number and its learning rate."""

    def __init__(self, clock: Clock) -> None:
        self.clock, self.rates = clock, dict[int, float]()

    def on_pre_optimizer_step(self, *_: Any, optimizer: Any, **__: Any) -> None:
        self.rates[optimizer.optimizer.passes.position] = optimizer.param_groups[0]["lr"]
        self.clock.sleep(1.0)


def test_checkpoints_of_another_experiment_are_neither_loaded_nor_mixed_nor_counted(
    clock: Clock, tmp_path: Path
) -> None:
    """They appear while the run is stopped, so they are the newest ones, as on the machine that takes over."""
    out, args = tmp_path / "out", EARLY_BEST | {"save_total_limit": 2}
    first = train_until(15, run := clock.serve(CONFIG), out, **args)
    other = experiment(tmp_path / "other", max_steps=60, save_steps=20)
    for name in other:
        shutil.copytree(tmp_path / "other" / name, out / name, copy_function=shutil.copyfile)
        (out / name / "stranger.txt").touch()
        os.utime(out / name, (4e9, 4e9))
    second = worker(resumed(clock, run), out, **args)
    second.train(resume_from_checkpoint=True)
    assert evaluated(second) == [10, 20, 30, 40]
    assert second.evaluate()["eval_loss"] == first.state.best_metric
    assert set(models(out)) == {"checkpoint-10", "checkpoint-40", "checkpoint-60"}
    assert models(out / module.ASIDE) | {"checkpoint-60": models(out)["checkpoint-60"]} == other
    assert not (out / "checkpoint-40/stranger.txt").exists()
    assert torch.load(out / "checkpoint-40/training_args.bin", weights_only=False).save_total_limit == 2


def test_a_program_with_a_new_folder_at_each_start_keeps_its_log_and_its_best(clock: Clock, tmp_path: Path) -> None:
    train_until(15, run := clock.serve(CONFIG), tmp_path / "first", **EARLY_BEST)
    (second := worker(resumed(clock, run), tmp_path / "second", **EARLY_BEST)).train()
    assert evaluated(second) == [10, 20, 30, 40]
    assert second.state.best_model_checkpoint == str(tmp_path / "first/checkpoint-10")


def test_a_limit_of_one_spares_the_checkpoints_of_another_experiment(clock: Clock, tmp_path: Path) -> None:
    other = experiment(out := tmp_path / "out", max_steps=7)
    worker(clock.serve(CONFIG), out, **EARLY_BEST, save_total_limit=1).train()
    assert set(models(out)) == {*other, "checkpoint-10"}


def test_steps_that_a_snapshot_lacks_are_evaluated_and_saved_again(clock: Clock, tmp_path: Path) -> None:
    train_until(15, run := clock.serve(CONFIG), out := tmp_path / "out")
    run.stop()
    shutil.copytree(run.folder, tmp_path / "older")
    train_until(35, run := clock.serve(CONFIG, resume=True, restarted=True), out)
    run.stop()
    before, pace = models(out), Pace(clock)
    (out / "checkpoint-20/lost.txt").touch()
    worker(clock.serve(CONFIG, "older", resume=True, restarted=True), out, callbacks=[pace]).train()
    assert pace.rates == {step: pytest.approx(0.01 * (41 - step) / 40) for step in range(16, 41)}
    assert not (out / "checkpoint-20/lost.txt").exists()
    assert models(out)["checkpoint-10"] == before["checkpoint-10"]
    assert len(models(out)) == 4


def test_the_resume_of_a_finished_run_overwrites_no_checkpoint(clock: Clock, tmp_path: Path) -> None:
    """The run's model is then the best one, and not that of the last step."""
    args = EARLY_BEST | {"max_steps": 50, "eval_strategy": "epoch", "save_strategy": "epoch"}
    worker(run := clock.serve(CONFIG), out := tmp_path / "out", **args).train()
    before = {path: path.stat().st_mtime_ns for path in out.rglob("*")}
    worker(resumed(clock, run), out, **args).train()
    assert {path: path.stat().st_mtime_ns for path in out.rglob("*")} == before


def test_a_run_of_an_earlier_release_keeps_its_checkpoints(clock: Clock, tmp_path: Path) -> None:
    other = experiment(out := tmp_path / "out", max_steps=7)
    first = train_until(25, run := clock.serve(CONFIG), out, **EARLY_BEST)
    for path in out.glob(f"*/{module.RUN}"):
        path.unlink()
    os.utime(out / "checkpoint-7" / module.STATE, ns=(1000, 1000))
    notes = run.state.dispatcher.notes.texts
    for name in IDENTITY.key, TRAINER_START.key, TRAINER_PROGRESS.key:
        del notes[name]
    notes[EARLIER_CHECKPOINTS.key] = "1000"
    second = worker(resumed(clock, run), out, **EARLY_BEST, save_total_limit=2)
    second.train()
    assert (evaluated(second), second.state.best_metric) == ([10, 20, 30, 40], first.state.best_metric)
    assert set(models(out)) == {*other, "checkpoint-10", "checkpoint-40"}


@pytest.mark.parametrize("has_files", [True, False], ids=["its own files", "none"])
def test_a_guest_takes_place_and_schedule_from_the_run(clock: Clock, tmp_path: Path, has_files: bool) -> None:
    trainer(tmp_path / "start", **USUAL).train()
    if has_files:
        experiment(tmp_path / "guest", max_steps=30, learning_rate=0.5)
    run, paces = clock.serve(CONFIG), [Pace(clock), Pace(clock)]
    host = worker(run, tmp_path / "host", callbacks=paces[:1])
    guest = worker(run, tmp_path / "guest", 1, callbacks=paces[1:])
    clock.together(
        lambda: host.train(str(tmp_path / "start/checkpoint-10")), lambda: clock.sleep(3) or guest.train(True)
    )
    assert paces[0].rates | paces[1].rates == {k: pytest.approx(0.01 * (41 - k) / 40) for k in range(11, 41)}
    assert paces[1].rates


def test_a_new_run_needs_the_checkpoint_that_its_script_names(clock: Clock, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="resume_from_checkpoint = True: there is no complete checkpoint in"):
        worker(clock.serve(CONFIG), tmp_path / "out").train(True)


def test_a_worker_folder_of_another_run_does_not_hide_the_checkpoint_of_a_new_one(clock: Clock, tmp_path: Path) -> None:
    place = {"worker_folder": str(tmp_path / "files")}
    train_until(5, clock.serve(CONFIG, "earlier"), tmp_path / "out", place=place)
    (plain := trainer(tmp_path / "start", **USUAL)).train()
    (ours := worker(clock.serve(ALONE), tmp_path / "out", place=place)).train(str(tmp_path / "start/checkpoint-30"))
    torch.testing.assert_close(weights(ours), weights(plain))


@pytest.mark.parametrize("is_restarted", [True, False], ids=["a restart", "a step that hangs"])
def test_missed_checkpoints_are_named_and_not_written(
    clock: Clock, tmp_path: Path, is_restarted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another worker takes 72 steps after the third of worker 0."""
    monkeypatch.setattr(lead_limit, "PATIENCE", 1.0)
    run, out, args = clock.serve(CONFIG), tmp_path / "out", {"max_steps": 100, "save_steps": 40, "eval_steps": 40}
    args |= {"data": examples(200)}

    def overtake() -> None:
        other = ob.Replica(model := Net(), rendezvous=run.rendezvous(1))
        steps = Steps(
            expect_library_loop(other), trainer(out, **USUAL | args).get_train_dataloader(), 0, 1, PassPlan(stop=100)
        )
        for step in islice(steps, 72):
            model(**step.all[0])["loss"].backward()
            other.step()
        steps.close()
        other.leave(done=False)

    if is_restarted:
        train_until(3, run, out, **args)
        overtake()
    worker(run, out, callbacks=[] if is_restarted else [At(3, overtake)], **args).train()
    assert sorted(int(name.split("-")[1]) for name in models(out)) == [76 if is_restarted else 77, 80, 100]
    assert any("missed the checkpoints of step 40" in text for text in run.notices())
    assert is_restarted or any("is_world_process_zero is false for At" in text for text in run.notices())


@pytest.mark.parametrize("has_copies", [True, False], ids=["with copies", "without"])
def test_a_takeover_names_the_best_model_and_keeps_the_best_that_it_has(
    clock: Clock, tmp_path: Path, has_copies: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both machines call their output folder "out". The guest's has another experiment."""
    run, files = clock.serve(CONFIG), tmp_path / "files"
    place = {"worker_folder": str(files), "copy_to": str(tmp_path / "copy") * has_copies}
    monkeypatch.chdir(tmp_path)
    args = EARLY_BEST | {"max_steps": 60}
    host, _ = clock.together(
        lambda: train_until(45, run, Path("out"), callbacks=[Pace(clock)], **args),
        lambda: train_until(44, run, Path("out"), number=1, place=place, callbacks=[Pace(clock)], **args),
    )
    assert len(list(files.glob("evaluated-*"))) <= (1 + module.PENDING) * has_copies
    shutil.rmtree("out")
    other = experiment(Path("out"), max_steps=10)
    new = worker(run := resumed(clock, run), Path("out"), place=place | {"copy_to": ""}, **args)
    loaded = list[str]()
    monkeypatch.setattr(transformers.Trainer, "_load_from_checkpoint", lambda _, path: loaded.append(path))
    new.train(True)
    (notice,) = (text for text in run.notices() if "the best model so far" in text)
    assert (
        f"step 10 with the metric {host.state.best_metric:.6g}, was saved as {tmp_path / 'out/checkpoint-10'}" in notice
    )
    step, best = new.state.best_global_step, Path(new.state.best_model_checkpoint)
    assert best.name in ({"copy-of-step-10", "copy-of-step-11"} if has_copies else {"checkpoint-50"})
    assert best.name.endswith(f"-{step}")
    assert new.evaluate()["eval_loss"] == new.state.best_metric
    assert (best / "model.safetensors").read_bytes() not in other.values()
    assert json.loads(Path("out/checkpoint-60/trainer_state.json").read_bytes())["best_model_checkpoint"] is None
    assert not loaded


def test_a_takeover_keeps_the_patience_of_early_stopping(clock: Clock, tmp_path: Path) -> None:
    args, stopping = EARLY_BEST | {"max_steps": 90}, lambda: [transformers.EarlyStoppingCallback(3)]
    train_until(35, run := clock.serve(CONFIG), tmp_path / "host", callbacks=stopping(), **args)
    shutil.rmtree(tmp_path / "host")
    (new := worker(resumed(clock, run), tmp_path / "guest", callbacks=stopping(), **args)).train()
    assert new.state.global_step == 40


def test_a_resume_takes_the_programs_learning_rate_at_all_workers(clock: Clock, tmp_path: Path) -> None:
    train_until(15, run := clock.serve(CONFIG), out := tmp_path / "out")
    run, paces, args = resumed(clock, run), [Pace(clock), Pace(clock)], {"learning_rate": 0.001, "weight_decay": 0.2}
    host, guest = (worker(run, out, k, callbacks=[paces[k]], **args) for k in range(2))
    clock.together(host.train, guest.train)
    assert paces[0].rates | paces[1].rates == {k: pytest.approx(0.001 * (41 - k) / 40) for k in range(16, 41)}
    assert all(pace.rates for pace in paces)
    assert any("lr=0.001 for 0.01, weight_decay=0.2 for 0.1" in text for text in run.notices())


@pytest.mark.parametrize("name", [IDENTITY.key, TRAINER_START.key, TRAINER_PROGRESS.key])
def test_a_note_that_offbeat_has_not_written_is_refused(clock: Clock, tmp_path: Path, name: str) -> None:
    (run := clock.serve(CONFIG)).state.dispatcher.notes.texts[name] = '"../../planted"'
    with pytest.raises(ValueError, match=r"which offbeat has not drawn|a note that offbeat has not written"):
        worker(run, tmp_path / "out").train()


class Spoilt(Net):
    """Computes as a card that gives nothing but NaN."""

    def forward(self, x: torch.Tensor, labels: torch.Tensor | None = None) -> dict[str, torch.Tensor]:
        return {name: value * math.nan for name, value in super().forward(x, labels).items()}


def with_scaler(one: Any, scale: float = 8.0) -> Any:
    """Set up what ``fp16=True`` does on a GPU."""
    accelerator = one.accelerator
    accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=scale, backoff_factor=1e-3)
    accelerator.unscale_gradients = lambda: accelerator.scaler.unscale_(accelerator._optimizers[0].optimizer)
    return one


def test_a_card_that_gives_nan_under_a_scaler_uses_no_minibatch(clock: Clock, tmp_path: Path) -> None:
    run, pace = clock.serve(CONFIG), Pace(clock)
    host = with_scaler(worker(run, tmp_path / "out", callbacks=[pace]))
    guest = with_scaler(worker(run, tmp_path / "out", 1, model=Spoilt()))

    def fail() -> None:
        clock.sleep(3)
        with pytest.raises(ob.Diverged):
            guest.train()
        guest.replica.leave(done=False)

    clock.together(host.train, fail)
    assert [event.worker for event in run.trace()].count(0) == run.state.leases.used == 40


@pytest.mark.parametrize("is_launched", [False, True], ids=["alone", "launched"])
def test_ordinary_overflows_are_skipped_as_by_the_plain_trainer(
    clock: Clock, tmp_path: Path, is_launched: bool
) -> None:
    args = USUAL | {"lr_scheduler_type": "constant", "data": [one | {"x": 1e-3 * one["x"]} for one in examples()]}
    plain, ours = (with_scaler(trainer(tmp_path / name, **args), 3e38) for name in ("plain", "ours"))
    plain.train()
    run = clock.serve(ALONE) if is_launched else None
    distribute(ours, ALONE.method, rendezvous=run and run.rendezvous(0)).train()
    assert ours.accelerator.scaler.get_scale() == plain.accelerator.scaler.get_scale() < 1e38
    torch.testing.assert_close(weights(ours), weights(plain))


class Extra(transformers.TrainerCallback):  # type: ignore[misc,name-defined]
    """Writes ``text`` into each checkpoint before the trainer does. It asks for one at step 7."""

    def __init__(self, text: str) -> None:
        self.text = text

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_save |= state.global_step == 7
        if control.should_save and state.is_world_process_zero:
            (folder := Path(args.output_dir, f"checkpoint-{state.global_step}", "more")).mkdir(
                parents=True, exist_ok=True
            )
            (folder / "extra").write_text(self.text)


@pytest.mark.parametrize("has_other", [False, True], ids=["an empty folder", "another experiment"])
def test_what_a_callback_writes_stays_in_its_checkpoint(clock: Clock, tmp_path: Path, has_other: bool) -> None:
    out = tmp_path / "out"
    other = experiment(out, max_steps=15, callbacks=[Extra("theirs")]) if has_other else {}
    worker(run := clock.serve(CONFIG), out, max_steps=15, callbacks=[Extra("ours")], **EARLY_BEST).train()
    assert [(out / f"checkpoint-{step}/more/extra").read_text() for step in (7, 10, 15)] == ["ours"] * 3
    assert models(out / module.ASIDE) == other
    assert [path.read_text() for path in out.glob(f"{module.ASIDE}/checkpoint-1?/more/extra")] == [
        "theirs"
    ] * 2 * has_other
    assert any("is not of this run" in text for text in run.notices()) == has_other


@pytest.mark.parametrize("strategy", ["steps", "epoch"])
def test_slow_saves_lose_no_checkpoint(clock: Clock, tmp_path: Path, strategy: str) -> None:
    class Slow(Pace):
        def on_save(self, *_: Any, **__: Any) -> None:
            self.clock.sleep(60)

    run, out = clock.serve(CONFIG), tmp_path / "out"
    args = {"max_steps": 80, "data": examples(40), "save_steps": 20, "save_strategy": strategy, "eval_strategy": "no"}
    clock.together(*(worker(run, out, k, callbacks=[Slow(clock)], **args).train for k in range(2)))
    assert set(models(out)) == {f"checkpoint-{step}" for step in (20, 40, 60, 80)}


@pytest.mark.parametrize(("steps", "shares"), [(23, "never"), (17, "never"), (23, "always"), (17, "always")])
def test_a_guest_takes_the_steps_and_the_schedule_of_worker_0(
    clock: Clock, tmp_path: Path, steps: int, shares: str
) -> None:
    run, paces = clock.serve(RunConfig(ob.Automatic(), has_invitation=True)), [Pace(clock), Pace(clock)]
    args = {"place": {"share_steps": shares}, "gradient_accumulation_steps": 2}
    host = worker(run, tmp_path / "host", callbacks=paces[:1], max_steps=20, **args)
    guest = worker(run, tmp_path / "guest", 1, callbacks=paces[1:], max_steps=steps, **args)
    clock.together(guest.train, host.train)
    assert (run.state.gradients, host.state.global_step, guest.state.global_step) == (20, 20, 20)
    assert paces[1].rates == {k: pytest.approx(0.01 * (21 - k) / 20) for k in paces[1].rates} != {}
    assert any(f"its max_steps is {steps}, and that of worker 0 is 20" in text for text in run.notices())
