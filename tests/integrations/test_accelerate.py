"""offbeat's Accelerator: alone and as the only worker it trains as accelerate's, and workers share the steps.

The states of accelerate belong to a process, so the other worker of these tests is a plain `Replica`.
"""

import copy
import itertools
import json
import math
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, IterableDataset

import offbeat as ob
from offbeat.integrations.trainers import DATA_STATE, IDENTITY, Steps, expect_library_loop
from offbeat.replica.data.passes import PassPlan
from offbeat.runtime.protocol.config import RunConfig
from tests.integrations.main_worker import begin_and_go, let_overtake
from tests.support.loaders import Serve
from tests.support.virtual_runs import Clock

accelerate = pytest.importorskip("accelerate")
from offbeat.integrations.accelerate import Accelerator  # noqa: E402
from offbeat.integrations.accelerate.count import PLACE  # noqa: E402

X = torch.randn(22, 4, generator=torch.Generator().manual_seed(0))
LOCAL, SERVER = ob.methods.LocalSGD(period=1), ob.methods.AsyncLocalSGD(period=50)


def reset() -> None:
    accelerate.state.AcceleratorState._reset_state(True)
    accelerate.state.GradientState._reset_state()


@pytest.fixture(autouse=True)
def _own_states() -> Iterator[None]:
    reset()
    yield
    reset()


def config(method=LOCAL, workers=1, **other) -> RunConfig:
    return RunConfig(method, workers=workers, beat=0.05, timeout=20.0, **other)


class Rows(IterableDataset):
    def __iter__(self):
        return iter(X)


def net() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))


def loss_of(model, x):
    return (model(x).float() - x.sum(1, keepdim=True)).square().mean()


def script(folder, run=None, worker=0, *, kind=Accelerator, steps=10, resume=None, skips="", after_step=None, **traits):
    """The usual script of accelerate. With accelerate's own class, it counts its steps itself."""
    reset()
    is_ported, size = kind is Accelerator, traits.get("accumulate", 3)
    options = {"rendezvous": run.rendezvous(worker)} if run else {}
    accelerator = kind(cpu=True, gradient_accumulation_steps=size, mixed_precision=traits.get("precision"), **options)
    if traits.get("scaler"):  # as for float16 on a GPU
        accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=8.0, growth_interval=3)
        accelerator.unscale_gradients = lambda: [accelerator.scaler.unscale_(one.optimizer) for one in optimizers]
    model, teacher = net(), nn.Linear(4, 1)
    parts = [model[0], model[2]] if traits.get("optimizers") else [model]
    optimizers = [torch.optim.AdamW(part.parameters(), 0.02) for part in parts]
    schedulers = [torch.optim.lr_scheduler.LambdaLR(one, lambda k: 1 - k / steps) for one in optimizers]
    loader, valid = DataLoader(Rows() if traits.get("stream") else X, 2), DataLoader(X[:7], 2)
    model, teacher, loader, valid = accelerator.prepare(model, teacher, loader, valid)
    optimizers, schedulers = ([accelerator.prepare(one) for one in some] for some in (optimizers, schedulers))
    seen = SimpleNamespace(accelerator=accelerator, saved=[], evaluated=[], steps=[])
    accelerator.max_steps, length, step = steps, math.ceil(11 / size), resume or 0
    if resume:
        accelerator.load_state(folder / f"step-{resume}")
    first, done = step // length, step % length * size
    for epoch in (accelerator.epochs if is_ported else range)(first, math.ceil(steps / length)):
        model.train()
        is_cut = epoch == first and done
        for k, x in enumerate(accelerator.skip_first_batches(loader, done) if is_cut and skips == "call" else loader):
            if is_cut and skips == "continue" and k < done:
                continue
            with accelerator.accumulate(model):
                accelerator.backward(loss_of(model, x))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 0.5)
                for optimizer, scheduler in zip(optimizers, schedulers, strict=True):
                    optimizer.step()
                    scheduler.step()
                    optimizer.zero_grad()
            if accelerator.sync_gradients:
                seen.steps.append(step := accelerator.global_step if is_ported else step + 1)
            for due in accelerator.every(3) if is_ported else [step] * (accelerator.sync_gradients and step % 3 == 0):
                accelerator.save_state(folder / f"step-{due}")
                seen.saved.append(due)
            if after_step and accelerator.sync_gradients:
                after_step(seen)
            if step >= steps:
                break
        model.eval()
        with torch.no_grad():
            seen.evaluated.append(torch.cat([accelerator.gather_for_metrics(model(x)) for x in valid]).tolist())
    accelerator.wait_for_everyone()
    seen.weights = parameters_to_vector(accelerator.unwrap_model(model).parameters()).tolist()
    seen.rate = schedulers[0].get_last_lr()[0]
    accelerator.end_training()
    return seen


def files(folder):
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if path.name != DATA_STATE)


TRAITS = {
    "accumulation": {},
    "no accumulation": {"accumulate": 1, "steps": 22},
    "bfloat16": {"precision": "bf16"},
    "a scaler": {"scaler": True},
    "two optimizers": {"optimizers": 2},
    "a stream": {"stream": True},
}


@pytest.mark.parametrize("is_launched", [False, True], ids=["alone", "launched"])
@pytest.mark.parametrize("traits", TRAITS.values(), ids=TRAITS)
def test_one_worker_trains_like_accelerate(serve: Serve, tmp_path, traits, is_launched) -> None:
    plain = script(tmp_path / "plain", kind=accelerate.Accelerator, **traits)
    ours = script(tmp_path / "ours", serve(config()) if is_launched else None, **traits)
    assert (ours.accelerator.replica is not None) == is_launched
    assert ours.weights == pytest.approx(plain.weights, abs=1e-6 * is_launched)
    assert (ours.steps, ours.saved, ours.rate) == (plain.steps, plain.saved, 0)
    torch.testing.assert_close(ours.evaluated, plain.evaluated, atol=1e-5, rtol=0)
    assert files(tmp_path / "ours") == files(tmp_path / "plain")


@pytest.mark.parametrize("skips", ["call", "continue", ""], ids=["skip_first_batches", "continue", "no skip"])
@pytest.mark.parametrize("by", ["accelerate", "a run"])
def test_a_new_run_continues_from_a_checkpoint_in_the_middle_of_an_epoch(serve: Serve, tmp_path, by, skips) -> None:
    whole = script(tmp_path, serve(config())) if by == "a run" else script(tmp_path, kind=accelerate.Accelerator)
    resumed = script(tmp_path, run := serve(config(), folder="again"), resume=6, skips=skips)
    run.join()
    assert (resumed.steps, resumed.saved, run.trace().shortfalls) == ([7, 8, 9, 10], [9], [])
    assert resumed.weights == pytest.approx(whole.weights, abs=1e-6)


def test_a_checkpoint_of_the_last_step_leaves_nothing_to_train(serve: Serve, tmp_path) -> None:
    whole = script(tmp_path, serve(config()), steps=12)
    again = script(tmp_path, run := serve(config(), folder="again"), steps=12, resume=12)
    run.join()
    assert (again.steps, again.weights, run.state.lifecycle.finished) == ([], whole.weights, {0})


def test_a_checkpoint_without_a_step_asks_for_it(tmp_path) -> None:
    accelerator, model = Accelerator(cpu=True), net()
    accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    (accelerator.save_state(tmp_path) / DATA_STATE).unlink()
    accelerator.load_state(tmp_path)
    with pytest.raises(ValueError, match=r"assign that number to accelerator\.global_step"):
        accelerator.global_step  # noqa: B018
    accelerator.global_step = 7
    assert accelerator.global_step == 7


def other_worker(run, worker, stop):
    """A function that lets this worker take all steps that it can get, and leave."""

    def overtake(seen) -> None:
        if len(seen.steps) == 2:
            other = ob.Replica(model := net(), rendezvous=run.rendezvous(worker))
            let_overtake(run)
            for epoch in range(math.ceil(stop / 4)):
                for step in Steps(expect_library_loop(other), DataLoader(X, 2), epoch, 3, PassPlan(stop=stop)):
                    loss_of(model, step.all[0]).backward()
                    other.step()
            other.leave()

    return overtake


@pytest.mark.parametrize("steps", [18, 20], ids=["within an epoch", "at its end"])
def test_a_slow_main_worker_saves_each_checkpoint_and_the_result(serve: Serve, tmp_path, steps, caplog) -> None:
    run = serve(config(SERVER, 2))
    ours = script(tmp_path / "out", run, steps=steps, after_step=other_worker(run, 1, steps))
    run.join()
    assert len(ours.steps) < steps == ours.steps[-1] == len(run.trace())
    assert (ours.saved, ours.rate, run.trace().shortfalls) == ([3, 6, 9, 12, 15, 18], 0, [])
    assert ours.weights == parameters_to_vector(torch.load(run.folder / "model.pt").values()).tolist()
    assert all(len(outputs) == 7 for outputs in ours.evaluated)
    assert "accelerator." not in caplog.text


def test_another_worker_saves_nothing_and_evaluates_on_all_data(serve: Serve, tmp_path) -> None:
    run = serve(config(SERVER, 2))
    begin_and_go(run, net(), DataLoader(X, 2), 3, 10)
    ours = script(tmp_path / "out", run, 1, stream=False, after_step=other_worker(run, 0, 10))
    accelerator = ours.accelerator
    assert (accelerator.is_main_process, ours.saved, files(tmp_path / "out")) == (False, [], [])
    assert accelerator.on_main_process(lambda: 1)() is None
    for view in accelerator, accelerator.state, accelerate.PartialState():
        assert X[view.process_index :: view.num_processes].equal(X)
        assert (view.is_main_process, view.is_local_main_process) == (False, False)
    assert [len(outputs) for outputs in ours.evaluated] == [7, 7, 7]
    assert len(list(accelerator.prepare(DataLoader(Rows(), 2)))) == 11


def test_a_restarted_script_begins_at_the_runs_epoch_and_ends_with_the_run(serve: Serve, tmp_path) -> None:
    def interrupt(seen) -> None:
        if seen.steps[-1] == 10:
            seen.accelerator.replica.leave(done=False)
            raise KeyboardInterrupt

    run = serve(config(SERVER))
    with pytest.raises(KeyboardInterrupt):
        script(tmp_path, run, steps=20, after_step=interrupt)
    again = script(tmp_path, run, steps=20)
    run.join()
    assert (again.steps, again.saved, again.rate) == (list(range(11, 21)), [12, 15, 18], 0)
    assert len(again.evaluated) == 3  # of five epochs
    assert [json.loads((tmp_path / f"step-{k}" / DATA_STATE).read_text())["step"] for k in (3, 9, 12)] == [3, 9, 12]


def main_worker(run, loader, first=0, stop=None):
    """A function that trains as worker 0, with one minibatch a second, from the epoch ``first`` to the fourth."""

    def train() -> None:
        with ob.Replica(model := net(), rendezvous=(place := run.rendezvous(0))) as main:
            main.passes.notes.write(IDENTITY, "0" * 32)
            if first:
                state = {"series": 0, "passes": first, "start": first * 11, "step": first * 11, "pass": first}
                main.passes.notes.write(PLACE, state := state | {"first": first * 11})
                main.load_data_state(state)
            for epoch in range(first, 4):
                for (x,) in Steps(expect_library_loop(main), loader, epoch, 1, PassPlan(stop=stop)):
                    loss_of(model, x).backward()
                    place.system.sleep(1.0)
                    main.step()

    return train


def guest_script(run, folder, first):
    """Loads the checkpoint in ``folder``, and goes on at the epoch ``first``. Returns the rates of its steps."""
    reset()
    accelerator, model, rates = Accelerator(cpu=True, rendezvous=(place := run.rendezvous(1))), net(), {}
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k: 1 - k / 44)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, DataLoader(X, 2), scheduler)
    accelerator.load_state(folder)
    for _ in range(first, 4):
        for x in loader:
            accelerator.backward(loss_of(model, x))
            rates[accelerator.replica.passes.position] = optimizer.param_groups[0]["lr"]
            place.system.sleep(1.0)
            optimizer.step()
            scheduler.step()
    accelerator.end_training()
    return rates


def test_a_guest_without_the_checkpoint_begins_where_worker_0_has(clock: Clock, tmp_path) -> None:
    run = clock.serve(config(SERVER, 2))
    _, rates = clock.together(main_worker(run, DataLoader(X, 2), 2), lambda: guest_script(run, tmp_path / "none", 2))
    assert len(rates) > 5
    assert min(rates) > 22
    assert len(run.trace()) == 22


def test_a_guests_leftover_checkpoint_moves_neither_the_run_nor_its_schedule(clock: Clock, tmp_path) -> None:
    script(tmp_path, steps=24, accumulate=1)
    run = clock.serve(config(SERVER, 2))
    _, rates = clock.together(main_worker(run, DataLoader(X, 2)), lambda: guest_script(run, tmp_path / "step-24", 2))
    assert min(rates) < 11
    assert list(rates.values())[1:] == pytest.approx([0.02 * (45 - step) / 44 for step in list(rates)[1:]])
    assert len(run.trace()) == 44


def test_a_restarted_script_saves_no_epoch_that_it_has_missed(clock: Clock, tmp_path) -> None:
    run = clock.serve(config(SERVER, 2))

    def main(last=None) -> None:
        reset()
        accelerator, step, loader = prepared(run, loader=DataLoader(X, 2))
        accelerator.max_steps = 44
        for epoch in range(4):
            for x in loader:
                step(x)
            accelerator.save_state(tmp_path / f"out/epoch-{epoch}")
            if epoch == last:
                accelerator.replica.leave(done=False)
                return
        accelerator.end_training()

    main(last=0)
    other = ob.Replica(model := net(), rendezvous=run.rendezvous(1))
    for epoch in 1, 2, 3:
        for (x,) in Steps(expect_library_loop(other), DataLoader(X, 2), epoch, 1, PassPlan(stop=44)):
            loss_of(model, x).backward()
            other.step()
    other.leave()
    main()
    saved = {path.parent.name: json.loads(path.read_text())["step"] for path in tmp_path.glob(f"out/*/{DATA_STATE}")}
    assert saved == {"epoch-0": 11, "epoch-3": 44}
    assert any("does not save" in text and "epoch-1" in text for text in run.notices())


def resumed_by_range(clock, tmp_path, patience=None):
    """What a script without `epochs` sees and logs in each epoch, when it is started again in the third of four."""
    run, seen = clock.serve(config(SERVER, 2)), []
    for is_resumed in False, True:
        reset()
        accelerator, step, loader = prepared(run, loader=DataLoader(X, 2))
        accelerator.max_steps = 44
        accelerator.trackers = [SimpleNamespace(name="", log=lambda values, step: seen.append(values), finish=bool)]
        for epoch in range(patience if is_resumed and patience else 4):
            for x in loader:
                step(x)
                if accelerator.global_step == 25 and not is_resumed:
                    accelerator.replica.leave(done=False)
                    break
            if accelerator.replica.worker.left and not is_resumed:
                break
            accelerator.log({"epoch": epoch})
            accelerator.save(epoch + 10 * is_resumed, tmp_path / f"{epoch}.pt")
    return run, accelerator, seen


def test_a_script_that_catches_up_neither_logs_nor_saves_and_is_warned_beforehand(clock: Clock, tmp_path) -> None:
    run, accelerator, logged = resumed_by_range(clock, tmp_path)
    accelerator.end_training()
    assert logged == [{"epoch": epoch} for epoch in range(4)]
    assert [torch.load(tmp_path / f"{epoch}.pt") for epoch in range(4)] == [0, 1, 12, 13]
    first, second = (text for text in run.notices() if "accelerator.epochs(...)" in text)
    assert ("would do that again" in first, "goes through the finished epochs again" in second) == (True, True)


def test_a_script_that_stops_early_while_it_catches_up_does_not_stop_the_run(clock: Clock, tmp_path) -> None:
    run, accelerator, _ = resumed_by_range(clock, tmp_path, patience=1)
    with pytest.raises(ValueError, match=r"ended its training in epoch 0, .* accelerator\.epochs"):
        accelerator.end_training()
    assert not run.state.leases.stopped
    accelerator.replica.leave(done=False)


def test_an_interval_that_is_due_while_a_script_catches_up_waits_until_it_may_save(clock: Clock, tmp_path) -> None:
    run = clock.serve(config(SERVER, 2))

    def train(stop=None):
        def save():
            for due in accelerator.every(12):
                accelerator.save(due, tmp_path / f"{due}.pt")

        reset()
        accelerator, step, loader = prepared(run, loader=DataLoader(X, 2))
        accelerator.max_steps = 33
        for _ in range(3):
            for x in loader:
                step(x)
                if accelerator.global_step == stop:
                    return accelerator.replica.leave(done=False)
                save()
            save()
        return accelerator.end_training()

    train(stop=24)
    train()
    assert sorted(path.name for path in tmp_path.glob("*.pt")) == ["12.pt", "24.pt"]


def test_epochs_follow_the_run_if_each_has_two_passes(clock: Clock) -> None:
    run, epochs = clock.serve(config(SERVER)), []
    for stop in 35, None:
        reset()
        accelerator, step, *loaders = prepared(run, a=DataLoader(X, 2, True), b=DataLoader(X[:5], 1, True))
        accelerator.max_steps = 64
        for epoch, x in ((epoch, x) for epoch in accelerator.epochs(4) for loader in loaders for x in loader):
            step(x)
            epochs.append(epoch)
            if len(epochs) == stop:
                accelerator.replica.leave(done=False)
                break
    assert (epochs, accelerator.global_step) == (sorted([0, 1, 2, 3] * 16), 64)


@pytest.mark.parametrize("kind", [torch.tensor, float, int])
@pytest.mark.parametrize("reduces", [True, False], ids=["reduce", "len(loader)"])
def test_a_sum_over_an_epoch_covers_the_run_or_is_refused(clock: Clock, reduces, kind) -> None:
    run = clock.serve(config(SERVER, 2))

    def ours() -> list[float]:
        accelerator, step, loader = prepared(run, loader=DataLoader(X, 2))
        accelerator.max_steps, means = 22, []
        for _ in accelerator.epochs(2):
            total = kind(0.0)
            for x in loader:
                total += 1
                run.rendezvous(0).system.sleep(1.0)
                step(x)
            means.append(float(accelerator.reduce(total) if reduces else total) / len(loader))
            accelerator.log({"loss": means[-1]})
        return means

    def other() -> None:
        with ob.Replica(model := net(), rendezvous=(place := run.rendezvous(1))) as replica:
            for epoch in range(2):
                total = 0
                for (x,) in Steps(expect_library_loop(replica), DataLoader(X, 2), epoch, 1, PassPlan(stop=22)):
                    loss_of(model, x).backward()
                    place.system.sleep(1.0)
                    replica.step()
                    total += 1
                if reduces and not epoch:
                    replica.reduce(total)

    if reduces:
        assert clock.together(ours, other)[0] == pytest.approx([1, 1])
    else:
        with pytest.raises(ob.RunRefused, match=r'accelerator.reduce\("loss"\)'):
            clock.together(ours, other)


@pytest.mark.parametrize("is_launched", [False, True], ids=["alone", "launched"])
def test_a_cycled_loader_with_two_minibatches_in_a_step_ends_and_misses_no_interval(clock: Clock, is_launched) -> None:
    options = {"rendezvous": clock.serve(config(SERVER)).rendezvous(0)} if is_launched else {}
    accelerator, model, due = Accelerator(cpu=True, gradient_accumulation_steps=2, **options), net(), []
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.01), DataLoader(X, 2))
    minibatches, accelerator.max_steps = (x for _ in itertools.count() for x in loader), 10
    while accelerator.global_step < 10:  # an epoch has 11 minibatches, so the second one is out of phase
        for x in itertools.islice(minibatches, 2):
            with accelerator.accumulate(model):
                accelerator.backward(loss_of(model, x))
                optimizer.step()
                optimizer.zero_grad()
        due += accelerator.every(2)
    assert (accelerator.global_step, due) == (10, [2, 4, 6, 8, 10])


def test_a_script_that_reduces_a_number_also_runs_alone() -> None:
    assert [Accelerator(cpu=True).reduce(total) for total in (3, 0.5, torch.ones(()))] == [3, 0.5, 1]


def test_offbeat_keeps_its_state_in_one_attribute(clock: Clock) -> None:
    plain = set(dir(accelerate.Accelerator(cpu=True)))
    accelerator, *_ = prepared(clock.serve(config(SERVER)))
    added = {name for name in set(dir(accelerator)) - plain if not name.startswith("__")}
    assert added == {
        "_offbeat",
        "epochs",
        "every",
        "global_step",
        "max_steps",
        "new_steps",
        "record",
        "replica",
        "step_loss",
    }


def test_reading_the_step_changes_nothing_and_accumulate_ends_the_training(clock: Clock) -> None:
    accelerator, step, loader = prepared(clock.serve(config(SERVER)), loader=DataLoader(X))
    accelerator.max_steps = 3
    for k, x in enumerate(loader, 1):
        with accelerator.accumulate():
            step(x)
            assert (accelerator.global_step, accelerator.replica.worker.left) == (k, False)
        assert accelerator.replica.worker.left == (k == 3)


def test_a_script_without_accumulate_has_the_final_model_when_it_reads_the_last_step(clock: Clock) -> None:
    accelerator, step, loader = prepared(clock.serve(config(SERVER)), loader=DataLoader(X))
    accelerator.max_steps = 3
    for x in loader:
        step(x)
        if accelerator.global_step == 3:
            break
    assert accelerator.replica.worker.left


@pytest.mark.parametrize("optimizers", [1, 2])
def test_a_loss_that_is_never_finite_under_a_scaler_uses_no_minibatch(
    clock: Clock, tmp_path, monkeypatch, optimizers
) -> None:
    monkeypatch.setitem(globals(), "loss_of", lambda model, x: model(x).sum() * math.nan)
    with pytest.raises(ob.Diverged):
        script(tmp_path, run := clock.serve(config(SERVER, 2)), steps=20, scaler=True, optimizers=optimizers > 1)
    assert run.state.leases.used == 0


def prepared(run, size=1, **loaders):
    accelerator, model = Accelerator(cpu=True, gradient_accumulation_steps=size, rendezvous=run.rendezvous(0)), net()
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.01))

    def step(x, steps=True) -> None:
        accelerator.backward(loss_of(model, x))
        if steps:
            optimizer.step()

    return accelerator, step, *(accelerator.prepare(loader) for loader in loaders.values())


def test_a_script_that_names_no_end_is_refused_if_its_method_cannot_wait_for_the_last_steps(clock: Clock) -> None:
    _, _, loader = prepared(clock.serve(config(SERVER, 2)), loader=DataLoader(X))
    with pytest.raises(ob.RunRefused, match=r"Set accelerator\.max_steps before the loop"):
        next(iter(loader))


@pytest.mark.parametrize("due", ["global_step = accelerator.global_step", "without accelerator.every"])
def test_a_script_that_saves_by_its_own_counter_or_interval_is_refused(clock: Clock, tmp_path, due) -> None:
    run = clock.serve(config(ob.methods.ASGD(lr=0.01), 2))

    def ours() -> None:
        accelerator, step, loader = prepared(run, loader=DataLoader(X))
        accelerator.max_steps = 22
        for count, x in enumerate(loader, 1):
            run.rendezvous(0).system.sleep(1.0)
            step(x)
            if (accelerator.global_step if "every" in due else count) > 4:
                accelerator.save_state(tmp_path / "state")

    def other() -> None:
        optimizer = torch.optim.SGD((model := net()).parameters(), 0.01)
        with ob.Replica(model, optimizer=optimizer, rendezvous=(place := run.rendezvous(1))) as replica:
            for (x,) in Steps(expect_library_loop(replica), DataLoader(X), 0, 1, PassPlan(stop=22)):
                loss_of(model, x).backward()
                place.system.sleep(1.0)
                replica.step()

    with pytest.raises(ob.RunRefused, match=due):
        clock.together(ours, other)
    assert not (tmp_path / "state").exists()


def test_each_shuffled_loader_is_shared_and_a_look_at_a_minibatch_costs_none(serve: Serve) -> None:
    loaders = {"valid": DataLoader(X), "first": DataLoader(X, 2, True), "second": DataLoader(X[:5], shuffle=True)}
    accelerator, step, valid, first, second = prepared(run := serve(config()), **loaders)
    accelerator.max_steps = 32
    assert isinstance(first, DataLoader)
    assert len(next(iter(first))) == 2
    for x in (x for loader in (first, second, first, second) for x in loader):
        step(x)
    accelerator.end_training()
    run.join()
    assert accelerator.global_step == run.state.leases.used == 32
    assert len(list(valid)) == 22
    assert len(copy.deepcopy(accelerator._optimizers[0]).param_groups) == 1


@pytest.mark.parametrize(
    ("size", "loop", "text"),
    [
        (1, lambda step, loader: step(X), "outside of a loop over the training data"),
        (1, lambda step, loader: list(loader), "put the whole loop inside of `with torch.no_grad"),
        (
            1,
            lambda step, loader: [step(x, k % 2) for k, x in enumerate(loader)],
            "a step for 2 minibatches, and the Acc",
        ),
        (2, lambda step, loader: [step(x) for x in loader], "has gradient_accumulation_steps=2"),
    ],
    ids=["no loader", "no gradient", "accumulation by hand", "no accumulation"],
)
def test_a_loop_that_the_run_cannot_share_or_count_is_refused(serve: Serve, size, loop, text) -> None:
    accelerator, step, loader = prepared(serve(config()), size, loader=DataLoader(X))
    with pytest.raises(ValueError, match=text):
        loop(step, loader)
    if accelerator.replica is not None:
        accelerator.replica.leave(done=False)


def test_accelerates_own_accelerator_is_refused_because_each_worker_would_be_main(clock: Clock) -> None:
    accelerator, model = accelerate.Accelerator(cpu=True), net()
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    with pytest.raises(ob.RunRefused, match="is_main_process is true at every worker"):
        ob.Replica(model, optimizer=optimizer, rendezvous=clock.serve(config(SERVER, 2)).rendezvous(0))


def test_a_replica_refuses_a_step_that_accelerates_own_optimizer_would_ignore(serve: Serve) -> None:
    accelerator, model = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2), net()
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    begin_and_go(run := serve(config(SERVER, 2)), net(), DataLoader(X), 1)
    ob.per_worker("process")
    with ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(1)) as replica:
        with accelerator.accumulate(model), pytest.raises(RuntimeError, match="while accelerate accumulates gradients"):
            replica.step(lambda: loss_of(model, X))
        before = model[0].weight.clone()
        with accelerator.accumulate(model):
            accelerator.backward(loss_of(model, X))
            replica.step()
        assert not torch.equal(model[0].weight, before)


def test_a_guest_may_wait_long_for_worker_0_of_a_run_without_a_method(clock: Clock, tmp_path) -> None:
    """The host says so before it knows the method, with which a trace begins."""
    run = clock.serve(config(None, 2, has_launcher=True))

    def main() -> None:
        clock.sleep(50)
        model = net()
        ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1), rendezvous=run.rendezvous(0)).leave()

    clock.together(main, lambda: guest_script(run, tmp_path / "none", 3))
    assert any("wait for worker 0" in line for line in run.log_lines)
    assert len(run.trace()) == 11
