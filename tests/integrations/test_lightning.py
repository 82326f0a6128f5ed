"""Lightning's Trainer: one worker trains as without the library, and several workers share the steps."""

import importlib.util
import json
import math
import runpy
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import offbeat as ob
from offbeat.integrations.trainers import Steps, expect_library_loop
from offbeat.replica.data.passes import PassPlan
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.rendezvous import Rendezvous
from tests.integrations.main_worker import begin_and_go, let_overtake
from tests.support.cases import matrix_except
from tests.support.optimizers import watch_steps
from tests.support.runs import ServerThread
from tests.support.virtual_runs import Clock

L = pytest.importorskip("lightning")
from lightning.pytorch.callbacks import (  # noqa: E402
    Callback,
    EarlyStopping,
    GradientAccumulationScheduler,
    ModelCheckpoint,
    StochasticWeightAveraging,
)
from lightning.pytorch.loggers import CSVLogger  # noqa: E402
from lightning.pytorch.plugins import MixedPrecision  # noqa: E402
from lightning.pytorch.tuner import Tuner  # noqa: E402

from offbeat.integrations.lightning import OffbeatStrategy  # noqa: E402
from offbeat.integrations.lightning.loops import attach  # noqa: E402

pytestmark = [pytest.mark.filterwarnings("ignore::UserWarning"), pytest.mark.filterwarnings("ignore::FutureWarning")]
Serve = Callable[..., ServerThread]
X = torch.randn(50, 4, generator=torch.Generator().manual_seed(0))
ADAM = lambda p: torch.optim.AdamW(p, 0.01, weight_decay=0.1)  # noqa: E731


class Module(L.LightningModule):  # type: ignore[misc,name-defined]
    """A regression with an optimizer and, if given, a scheduler."""

    def __init__(self, optimizer: Any = ADAM, scheduler: Any = None, interval: str = "step") -> None:
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(4, 8), nn.LayerNorm(8), nn.Linear(8, 1))
        self.optimizer, self.scheduler, self.interval = optimizer, scheduler, interval
        self.rates: list[float] = []
        self.validated: list[float] = []

    def training_step(self, batch: list[Tensor], index: int) -> Tensor:
        (x,) = batch
        self.rates.append(self.optimizers().param_groups[0]["lr"])
        loss = (self.net(x) - x.sum(1, keepdim=True)).square().mean()
        self.log("training", loss, on_epoch=True)
        return loss

    def validation_step(self, batch: list[Tensor], index: int) -> None:
        (x,) = batch
        loss = (self.net(x) - x.sum(1, keepdim=True)).square().mean()
        self.validated.append(float(loss))
        self.log("loss", loss)

    def configure_optimizers(self) -> Any:
        optimizer = self.optimizer(self.parameters())
        if self.scheduler is None:
            return optimizer
        scheduler = {"scheduler": self.scheduler(optimizer), "interval": self.interval, "monitor": "loss"}
        return {"optimizer": optimizer, "lr_scheduler": scheduler}


class Pair(L.LightningModule):  # type: ignore[misc,name-defined]
    """Two nets with an optimizer each, trained in turn by manual optimization, as in a GAN."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.automatic_optimization = False
        self.a, self.b = nn.Linear(4, 2), nn.Linear(4, 2)

    def training_step(self, batch: list[Tensor], index: int) -> None:
        (x,) = batch
        for optimizer in self.optimizers():
            optimizer.zero_grad()
            self.manual_backward((self.a(x) - self.b(x) - x[:, :2]).square().mean())
            optimizer.step()

    def configure_optimizers(self) -> Any:
        return [torch.optim.SGD(net.parameters(), 0.1, momentum=0.9) for net in (self.a, self.b)]


def loader(count: int = 50, **options: Any) -> DataLoader[Any]:
    return DataLoader(TensorDataset(X[:count]), 2, **options)


def make_trainer(folder: Path, strategy: Any = "auto", **options: Any) -> Any:
    usual = {
        "max_epochs": 2,
        "accelerator": "cpu",
        "logger": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "enable_checkpointing": False,
        "gradient_clip_val": 0.5,
        "default_root_dir": folder,
    }
    return L.Trainer(**usual | options, strategy=strategy)


def weights(module: nn.Module) -> Tensor:
    return parameters_to_vector(module.parameters()).detach()


class Endless(IterableDataset):  # type: ignore[type-arg]
    def __iter__(self) -> Iterator[Any]:
        while True:
            yield X[0] * torch.ones(4)


def one_cycle(optimizer: Any) -> Any:
    return torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=60)


def linear(optimizer: Any) -> Any:
    return torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 52)


def decay(optimizer: Any) -> Any:
    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)


class Finite(IterableDataset):  # type: ignore[type-arg]
    def __iter__(self) -> Iterator[Any]:
        return ([x] for x in X[:14])


class ByEpoch(torch.utils.data.Sampler[int]):
    epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        return len(X)

    def __iter__(self) -> Iterator[int]:
        return iter(torch.randperm(len(X), generator=torch.Generator().manual_seed(self.epoch)).tolist())


class Normed(Module):
    def __init__(self) -> None:
        super().__init__()
        self.net[1] = nn.Sequential(nn.BatchNorm1d(8), nn.Dropout(0.2))


class Estimating(Module):
    def configure_optimizers(self) -> Any:
        steps = self.trainer.estimated_stepping_batches
        self.scheduler = lambda optimizer: torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=steps)
        return super().configure_optimizers()


class ByHand(Module):
    """Steps its optimizer, and its scheduler after every ``interval`` minibatches."""

    def __init__(self, interval: int) -> None:
        super().__init__(scheduler=linear, interval="epoch")
        self.automatic_optimization, self.every = False, interval

    def training_step(self, batch: list[Tensor], index: int) -> None:  # type: ignore[override]
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch, index))
        self.optimizers().step()
        if (index + 1) % self.every == 0:
            self.lr_schedulers().step()


class Facts(Callback):  # type: ignore[misc]
    """Records what a callback sees."""

    def __init__(self) -> None:
        self.seen: list[Any] = []

    def on_train_batch_end(self, trainer: Any, module: Any, output: Any, batch: Any, index: int) -> None:
        counts = index, trainer.global_step, trainer.current_epoch, trainer.num_training_batches
        self.seen.append((*counts, trainer.is_last_batch, type(trainer.train_dataloader)))

    def on_before_optimizer_step(self, trainer: Any, module: Any, optimizer: Any) -> None:
        stepped = optimizer.param_groups[0]["params"]
        self.seen.append([str(p.grad.norm().item()) for p in stepped if p.grad is not None])


def stream() -> DataLoader[Any]:
    return DataLoader(Finite(), 2)


BY_HAND = {"gradient_clip_val": None}
CASES: dict[str, Callable[[], dict[str, Any]]] = {
    "usual": dict,
    "accumulate": lambda: {"module": Module(scheduler=one_cycle), "accumulate_grad_batches": 3},
    "epochs": lambda: {"module": Module(scheduler=decay, interval="epoch"), "max_epochs": 3},
    "plateau": lambda: {"module": Module(scheduler=torch.optim.lr_scheduler.ReduceLROnPlateau, interval="epoch")},
    "max_steps": lambda: {"max_epochs": None, "max_steps": 17, "accumulate_grad_batches": 2},
    "limit": lambda: {"limit_train_batches": 7, "val_check_interval": 3, "accumulate_grad_batches": 2},
    "fractions": lambda: {"limit_train_batches": 0.5, "val_check_interval": 0.25},
    "across epochs": lambda: {"val_check_interval": 20, "check_val_every_n_epoch": None},
    "estimated": lambda: {"module": Estimating(), "accumulate_grad_batches": 2},
    "set_epoch": lambda: {"data": loader(sampler=ByEpoch()), "max_epochs": 3},
    "reload": lambda: {"reload_dataloaders_every_n_epochs": 1},
    "endless": lambda: {"data": DataLoader(Endless(), 2, collate_fn=lambda xs: [torch.stack(xs)]), "max_steps": 9},
    "stream": lambda: {"data": stream(), "max_epochs": None, "max_steps": 10, "accumulate_grad_batches": 2},
    "stream to its end": lambda: {"data": stream(), "max_epochs": None, "max_steps": 14},
    "swa": lambda: {"module": Normed(), "max_epochs": 4, "callbacks": [StochasticWeightAveraging(0.01, 2, 2)]},
    "16-mixed": lambda: {"plugins": [MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu"))]},
    "early stop": lambda: {"max_epochs": 9, "callbacks": [EarlyStopping("loss", min_delta=1e3, patience=1)]},
    "other steps": lambda: {"max_epochs": 9, "max_steps": 40, "callbacks": [GradientAccumulationScheduler({1: 4})]},
    "two optimizers": lambda: {"module": Pair(), **BY_HAND},
    "by hand": lambda: {"module": ByHand(1), **BY_HAND},
    "by hand, epochs": lambda: {"module": ByHand(25), **BY_HAND},
}


@pytest.mark.filterwarnings("ignore:The lr scheduler dict contains")
@pytest.mark.usefixtures("each_size")
@pytest.mark.parametrize(
    "name", matrix_except(CASES, "limit", "estimated", "set_epoch", "stream", "swa", "16-mixed", "two optimizers")
)
def test_one_worker_trains_like_the_plain_trainer(name: str, tmp_path: Path) -> None:
    """Weights, logs, checkpoints and what callbacks see are equal, with the module's own optimizer."""
    results = []
    for folder, strategy in (
        (tmp_path / "plain", "auto"),
        (tmp_path / "ours", OffbeatStrategy(ob.methods.LocalSGD(period=1))),
    ):
        options, facts = CASES[name](), Facts()
        module, data = options.pop("module", None) or Module(), options.pop("data", loader())
        saving = [ModelCheckpoint(folder, save_top_k=-1), ModelCheckpoint(folder, "{step}", every_n_train_steps=9)]
        options |= {"callbacks": [*options.get("callbacks", ()), facts, *saving], "enable_checkpointing": True}
        trainer = make_trainer(folder, strategy, logger=CSVLogger(folder), log_every_n_steps=3, **options)
        torch.manual_seed(0)
        trainer.fit(module, data, *([] if isinstance(module, Pair) else [loader(10)]))
        saved = {path.name: torch.load(path, weights_only=False) for path in folder.glob("*.ckpt")}
        parts = ("epoch", "global_step", "state_dict", "optimizer_states")
        states = module.state_dict(), {name: [content[part] for part in parts] for name, content in saved.items()}
        logs = [path.read_text("utf-8") for path in folder.rglob("metrics.csv")]
        numbers = torch.utils._pytree.tree_map_only(Tensor, Tensor.tolist, states)
        results.append((facts.seen, getattr(module, "rates", None), logs, *numbers))
        assert saved
    for plain, ours in zip(*results, strict=True):
        assert ours == plain


@pytest.mark.parametrize("method", [ob.AsyncAdam(), ob.DanaGA(), None], ids=["async-adam", "dana-ga", "no method"])
def test_one_worker_has_the_settings_and_the_schedule_of_the_modules_adamw(tmp_path: Path, method: Any) -> None:
    plain, ours = (Module(lambda p: torch.optim.AdamW(p, 0.01, (0.8, 0.9), weight_decay=0.5), linear) for _ in range(2))
    make_trainer(tmp_path).fit(plain, loader())
    make_trainer(tmp_path, OffbeatStrategy(method)).fit(ours, loader())
    torch.testing.assert_close(weights(ours), weights(plain), rtol=1e-4, atol=1e-6)
    assert ours.rates == plain.rates


@pytest.mark.parametrize(
    ("method", "module", "message"),
    [
        (ob.methods.DanaZero(lr=0.3), Module, r"DanaZero has the learning rate 0.3, and AdamW has 0.01"),
        (ob.methods.DanaZero(), Pair, r"DanaZero takes one step .* and this script has 2 optimizers"),
    ],
)
def test_incompatible_methods_are_refused(method: ob.Method, module: Any, message: str, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=message):
        make_trainer(tmp_path, OffbeatStrategy(method), gradient_clip_val=None).fit(module(), loader())


class LeaveAt(Callback):  # type: ignore[misc]
    """Leaves the run after this step, like a machine that is taken away."""

    def __init__(self, step: int) -> None:
        self.step = step

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        if trainer.global_step == self.step:
            trainer.strategy.replica.leave()
            raise ConnectionAbortedError


def test_a_late_worker_continues_where_the_run_is(serve: Serve, tmp_path: Path) -> None:
    """A worker leaves in the second of four epochs. Another one joins afterwards, and each step is taken once."""
    run = serve(RunConfig(method=ob.methods.AsyncAdam(), workers=2, beat=0.05, timeout=2.0))
    options = {"max_epochs": 4, "accumulate_grad_batches": 2}
    first, second = (Module(lambda p: torch.optim.Adam(p, 0.01), linear) for _ in range(2))
    first_trainer = make_trainer(
        tmp_path, OffbeatStrategy(rendezvous=run.rendezvous(0)), callbacks=[LeaveAt(20)], **options
    )
    with pytest.raises(ConnectionAbortedError):
        first_trainer.fit(first, loader())
    second_trainer = make_trainer(tmp_path, OffbeatStrategy(rendezvous=run.rendezvous(1)), **options)
    second_trainer.fit(second, loader(), loader(10))
    run.join()
    assert len(run.trace()) == run.server.state.leases.expected == 4 * 13
    assert second_trainer.current_epoch == 4
    assert not second_trainer.is_global_zero
    assert len(second.validated) == 3, "a worker other than 0 validates one minibatch in each epoch"
    rates = [event.extra["lr"] for event in run.trace()]
    assert rates == pytest.approx([0.01 * (1 - k / 52) for k in range(52)], rel=0.2)
    assert rates == sorted(rates, reverse=True)


def test_early_stopping_ends_the_run(serve: Serve, tmp_path: Path) -> None:
    """Worker 0 decides for all workers."""
    run = serve(RunConfig(method=ob.methods.AsyncLocalSGD(period=1), workers=2, beat=0.05, timeout=20.0))
    options = {"max_epochs": 50, "enable_checkpointing": True}
    modules = [Module(), Module()]
    for i, module in enumerate(modules):
        stopping = EarlyStopping("loss", min_delta=1e3, patience=1)
        best = ModelCheckpoint(tmp_path / str(i), monitor="loss")
        trainer = make_trainer(
            tmp_path, OffbeatStrategy(rendezvous=run.rendezvous(i)), callbacks=[stopping, best], **options
        )
        trainer.fit(module, loader(), loader(10))
    run.join()
    assert len(run.trace()) == 50, "the run has not stopped after two of fifty epochs"
    assert [sorted(p.name for p in (tmp_path / str(i)).glob("*")) != [] for i in (0, 1)] == [True, False]
    assert Path(best.best_model_path).parent == tmp_path / "0", "worker 1 does not know the best checkpoint"


def test_a_checkpoint_has_the_parameters_that_would_be_shipped(tmp_path: Path) -> None:
    """It is saved in the middle of an epoch, when the worker's own parameters include a look-ahead."""
    interrupted = make_trainer(tmp_path, OffbeatStrategy(ob.methods.DanaZero()), callbacks=[LeaveAt(30)])
    module = Module(lambda p: torch.optim.SGD(p, 0.01))
    seen: list[Tensor] = []

    class Save(Callback):  # type: ignore[misc]
        def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
            if trainer.global_step == 20:
                trainer.save_checkpoint(tmp_path / "it.ckpt")
                seen.extend([trainer.strategy.replica.worker.master().clone(), weights(module)])

    interrupted.callbacks.insert(0, Save())
    with pytest.raises(ConnectionAbortedError):
        interrupted.fit(module, loader())
    state = torch.load(tmp_path / "it.ckpt", weights_only=False)["state_dict"]
    saved = torch.cat([state[name].flatten() for name, _ in module.named_parameters()])
    assert torch.equal(saved, seen[0])
    assert not torch.equal(saved, seen[1])


@pytest.mark.parametrize("step", [17, 25, 32])
def test_a_trainer_resumes_from_its_checkpoint(step: int, tmp_path: Path) -> None:
    """The result equals that of an uninterrupted training, for checkpoints within an epoch and at its end. An
    epoch that is begun keeps its order. The script shuffles the next one, as it does alone."""
    results, shuffle = [], step != 25
    for interrupted in (False, True):
        save = ModelCheckpoint(tmp_path / str(interrupted), every_n_train_steps=step, save_top_k=-1)
        options = {"enable_checkpointing": True, "callbacks": [save, *([LeaveAt(step + 2)] if interrupted else [])]}
        module = Module(scheduler=one_cycle)
        trainer = make_trainer(tmp_path, OffbeatStrategy(ob.methods.LocalSGD(period=1)), **options)
        if interrupted:
            with pytest.raises(ConnectionAbortedError):
                trainer.fit(module, loader(shuffle=shuffle))
            (path,) = (tmp_path / "True").glob("*.ckpt")
            module = Module(scheduler=one_cycle)
            trainer = make_trainer(tmp_path, OffbeatStrategy(ob.methods.LocalSGD(period=1)))
            trainer.fit(module, loader(shuffle=shuffle), ckpt_path=path)
        else:
            trainer.fit(module, loader(shuffle=shuffle))
        results.append(weights(module))
        assert trainer.global_step == 50
    assert torch.equal(*results)


SEVERAL = {"launched": {"workers": 2}, "invited": {"has_invitation": True}}
"""Settings of runs that can have several workers. One with an invitation may be launched with a single worker."""


@pytest.mark.parametrize("worker", [0, 1])
def test_only_worker_0_steps_a_plateau_scheduler_and_the_run_gets_its_rate(
    worker: int, serve: Serve, tmp_path: Path
) -> None:
    run = serve(RunConfig(method=ob.methods.AsyncLocalSGD(period=1), workers=2, beat=0.05, timeout=20.0))
    if worker == 0:
        begin_and_go(run, Module(), loader(4), 1)
    ob.Replica(Module(), rendezvous=run.rendezvous(1 - worker)).leave()
    never_better = partial(torch.optim.lr_scheduler.ReduceLROnPlateau, factor=0.5, patience=0, threshold=0.999)
    module = Module(scheduler=never_better, interval="epoch")
    strategy = OffbeatStrategy(rendezvous=run.rendezvous(worker))
    make_trainer(tmp_path, strategy, max_epochs=4).fit(module, loader(4), loader(4))
    factors = [rate / module.rates[0] for rate in module.rates[::2]]
    assert factors == ([1, 1, 0.5, 0.25] if worker == 0 else [1] * 4)
    assert worker or run.state.dispatcher.shared_lrs.lrs == (module.rates[-1],)


def test_a_worker_without_worker_0s_disk_tests_the_final_model_and_says_so(
    serve: Serve, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class Tested(Module):
        test_step = Module.validation_step

    run = serve(RunConfig(method=ob.methods.AsyncLocalSGD(period=1), workers=2, beat=0.05, timeout=20.0))
    ob.Replica(Module(), rendezvous=run.rendezvous(0)).leave()
    module, saving = Tested(), ModelCheckpoint(tmp_path, monitor="loss")
    trainer = make_trainer(
        tmp_path, OffbeatStrategy(rendezvous=run.rendezvous(1)), callbacks=[saving], enable_checkpointing=True
    )
    trainer.fit(module, loader(4), loader(4))
    saving.best_model_path, final = str(tmp_path / "elsewhere.ckpt"), weights(module).clone()  # as worker 0 reports it
    assert trainer.test(module, loader(4), ckpt_path="best", verbose=False)[0]["loss"] > 0
    assert torch.equal(weights(module), final)
    assert "elsewhere.ckpt is only on worker 0's machine, so worker 1 uses the run's final model" in caplog.text
    with pytest.raises(FileNotFoundError):
        trainer.test(module, loader(4), ckpt_path=tmp_path / "misspelt.ckpt")


class Overtake(Callback):  # type: ignore[misc]
    """After the third step, worker 1 takes all steps that it can get."""

    def __init__(self, run: ServerThread, data: Any, epochs: int, stop: int | None) -> None:
        self.run, self.data, self.epochs, self.stop = run, data, epochs, stop

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        if trainer.global_step == 3:
            self.other = ob.Replica(Module(), rendezvous=self.run.rendezvous(1))
            let_overtake(self.run)
            for epoch in range(self.epochs):
                for ((x,),) in Steps(expect_library_loop(self.other), self.data, epoch, 1, PassPlan(stop=self.stop)):
                    self.other.model.net(x).square().mean().backward()
                    self.other.step()
            self.other.leave()


@pytest.mark.parametrize(
    ("others", "data", "epochs", "stop", "steps"),
    [
        (SEVERAL["launched"], loader, 4, None, 100),
        (SEVERAL["launched"], loader, 1, 20, 20),
        (SEVERAL["launched"], stream, 2, 10, 10),
        (SEVERAL["invited"], loader, 4, None, 100),
    ],
    ids=["epochs", "max_steps", "stream", "invited"],
)
def test_a_slow_worker_0_validates_and_saves_the_result(
    others: Any, data: Any, epochs: int, stop: int | None, steps: int, serve: Serve, tmp_path: Path
) -> None:
    run = serve(RunConfig(method=ob.methods.AsyncLocalSGD(period=50), **others, beat=0.05, timeout=20.0))
    saving = [ModelCheckpoint(tmp_path, "epoch"), ModelCheckpoint(tmp_path, "steps", every_n_train_steps=10)]
    options = {"max_epochs": epochs} if stop is None else {"max_epochs": None, "max_steps": stop}
    options |= {"val_check_interval": 5, "check_val_every_n_epoch": None, "enable_checkpointing": True}
    module, strategy = Module(), OffbeatStrategy(rendezvous=run.rendezvous(0))
    trainer = make_trainer(tmp_path, strategy, callbacks=[Overtake(run, data(), epochs, stop), *saving], **options)
    trainer.fit(module, data(), loader(2))
    run.join()
    assert trainer.global_step == len(run.trace()) == steps
    result = torch.load(run.folder / "model.pt")
    for state in module.state_dict(), *(torch.load(one.best_model_path)["state_dict"] for one in saving):
        torch.testing.assert_close(dict(state), dict(result), rtol=0, atol=0)
    assert module.validated[-1] == (module.net(X[:2]) - X[:2].sum(1, keepdim=True)).square().mean().item()


def test_without_a_method_moves_are_added(serve: Serve, tmp_path: Path) -> None:
    run, module, rates = serve(RunConfig(workers=2, beat=0.05, timeout=20.0)), Module(), []
    helper = Module()
    begun = threading.Event()

    def help_out() -> None:
        assert begun.wait(60), "worker 0 has not begun"
        place = run.rendezvous(1, may_differ=("optimizer",))
        other = ob.Replica(helper, optimizer=torch.optim.SGD(helper.parameters(), 0.01), rendezvous=place)
        let_overtake(run)
        for epoch in range(4):
            for ((x,),) in Steps(expect_library_loop(other), loader(), epoch, 1, PassPlan()):
                helper.net(x).square().mean().backward()
                time.sleep(0.02)
                other.step()
        other.leave()

    class Record(Callback):  # type: ignore[misc]
        def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
            optimizer = trainer.strategy.replica._manager.binding.given
            self.rate = optimizer.param_groups[0]["lr"]
            if not begun.is_set():
                watch_steps(optimizer, lambda: rates.append(optimizer.param_groups[0]["lr"] / self.rate))
                begun.set()
            time.sleep(0.02)

    strategy = OffbeatStrategy(rendezvous=run.rendezvous(0, share_steps="never"))
    trainer = make_trainer(tmp_path, strategy, callbacks=[Record()], max_epochs=4)
    with ThreadPoolExecutor(1) as pool:
        helped = pool.submit(help_out)
        trainer.fit(module, loader(), loader(2))
        helped.result()
    run.join()
    assert run.state.admission.method == ob.AddedMoves()
    assert max(rates) > 1
    assert len(rates) < len(run.trace()) == 100
    torch.testing.assert_close(dict(module.state_dict()), torch.load(run.folder / "model.pt"), rtol=0, atol=0)


def test_a_restarted_worker_0_continues_its_callbacks_and_steps(serve: Serve, tmp_path: Path) -> None:
    """The best checkpoint is that of the first epoch. The restart has another version of the logger."""
    run = serve(RunConfig(method=ob.methods.AsyncAdam(), workers=1, beat=0.05, timeout=20.0))

    class Crash(Callback):  # type: ignore[misc]
        def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
            if trainer.global_step == 60:
                raise ConnectionAbortedError

    def start(*callbacks: Any) -> Any:
        callbacks += ModelCheckpoint(monitor="loss", mode="max"), EarlyStopping("loss", mode="max", patience=3)
        options = {"max_epochs": 9, "enable_checkpointing": True, "callbacks": list(callbacks)}
        return make_trainer(
            tmp_path, OffbeatStrategy(rendezvous=run.rendezvous(0)), logger=CSVLogger(tmp_path), **options
        )

    with pytest.raises(ConnectionAbortedError):
        start(Crash()).fit(Module(), loader(), loader())
    trainer = start()
    trainer.fit(Module(), loader(), loader())
    assert (trainer.current_epoch, trainer.global_step) == (4, 100)
    assert [str(path) for path in tmp_path.rglob("*.ckpt")] == [trainer.checkpoint_callback.best_model_path]
    assert trainer.checkpoint_callback.best_model_path.endswith("epoch=0-step=25.ckpt")


class CrashAt(Callback):  # type: ignore[misc]
    def __init__(self, step: int) -> None:
        self.step = step

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        if trainer.global_step == self.step:
            raise ConnectionAbortedError


def saving_trainer(folder: Path, strategy: Any, *callbacks: Any, epochs: int = 4) -> Any:
    """Its best checkpoint is the first one."""
    callbacks += (ModelCheckpoint(folder, monitor="loss", mode="max"),)
    return make_trainer(folder, strategy, max_epochs=epochs, enable_checkpointing=True, callbacks=list(callbacks))


def test_a_takeover_names_the_best_checkpoint_and_takes_no_other_file_for_it(clock: Clock, tmp_path: Path) -> None:
    """The new host has a checkpoint of another experiment under the same name."""
    run, out = clock.serve(RunConfig(method=ob.methods.AsyncAdam(), beat=0.05, timeout=20.0)), tmp_path / "out"
    with pytest.raises(ConnectionAbortedError):
        saving_trainer(out, OffbeatStrategy(rendezvous=run.rendezvous(0)), CrashAt(60)).fit(
            Module(), loader(), loader()
        )
    shutil.rmtree(out)
    saving_trainer(out, "auto", epochs=1).fit(Module(), loader(), loader())
    other = (out / "epoch=0-step=25.ckpt").read_bytes()
    (trainer := saving_trainer(out, OffbeatStrategy(rendezvous=run.rendezvous(0)))).fit(Module(), loader(), loader())
    assert trainer.checkpoint_callback.best_model_path == str(out / "epoch=2-step=75.ckpt")
    assert (out / "epoch=0-step=25.ckpt").read_bytes() == other
    assert any("epoch=0-step=25.ckpt on " in text and "is not on this machine" in text for text in run.notices())
    run.join()
    assert ["epoch=0-step=25.ckpt on " in text for text in run.trace().shortfalls] == [True]


def test_a_note_cannot_make_a_trainer_write_or_delete_in_another_folder(clock: Clock, tmp_path: Path) -> None:
    run, victim = clock.serve(RunConfig(method=ob.methods.AsyncAdam(), beat=0.05, timeout=20.0)), tmp_path / "own/file"
    victim.parent.mkdir()
    victim.touch()
    trainer = saving_trainer(tmp_path / "out", OffbeatStrategy(rendezvous=run.rendezvous(0)), epochs=1)
    path, score, callback = str(victim), {"tensor": -1.0}, trainer.checkpoint_callback
    state = callback.state_dict() | {"dirpath": str(victim.parent), "best_k_models": {path: score}, "kth_value": score}
    state |= {"best_model_path": path, "kth_best_model_path": path, "best_model_score": score}
    run.state.dispatcher.notes.texts["callbacks"] = json.dumps({callback.state_key: state})
    trainer.fit(Module(), loader(), loader())
    assert list(victim.parent.iterdir()) == [victim]
    assert Path(callback.best_model_path).parent == tmp_path / "out"


def test_a_loss_that_is_never_finite_under_a_scaler_uses_no_minibatch(clock: Clock, tmp_path: Path) -> None:
    class Spoilt(Module):
        def training_step(self, batch: list[Tensor], index: int) -> Tensor:
            return super().training_step(batch, index) * math.nan

    run = clock.serve(RunConfig(method=ob.methods.AsyncLocalSGD(period=1), workers=2, beat=0.05, timeout=20.0))
    plugin = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu"))
    with pytest.raises(ob.Diverged):
        make_trainer(tmp_path, OffbeatStrategy(rendezvous=run.rendezvous(0)), plugins=[plugin]).fit(Spoilt(), loader())
    assert run.state.leases.used == 0


def test_a_search_is_left_to_a_script_alone(serve: Serve, tmp_path: Path) -> None:
    results = []
    for strategy in ("auto", OffbeatStrategy(ob.methods.LocalSGD(period=2))):
        module, trainer = Module(), make_trainer(tmp_path, strategy)
        module.lr, module.optimizer = 0.01, lambda p, module=module: torch.optim.SGD(p, module.lr)
        Tuner(trainer).lr_find(module, loader(), max_lr=0.1, num_training=20)
        trainer.fit(module, loader())
        results.append((module.rates, weights(module).tolist()))
    assert results[0] == results[1]
    assert trainer.strategy.replica.passes.position == 50
    run = serve(RunConfig(method=ob.methods.AsyncAdam(), workers=2))
    with pytest.raises(ValueError, match=r"Tuner.lr_find .* would find a different value on each worker"):
        Tuner(make_trainer(tmp_path, OffbeatStrategy(rendezvous=run.rendezvous(0)))).lr_find(module, loader())


def test_loggers_open_only_when_the_worker_has_its_number(serve: Serve, tmp_path: Path) -> None:
    run = serve(RunConfig(method=ob.methods.AsyncAdam(), workers=2, beat=0.05, timeout=20.0))
    ob.Replica(Module(), rendezvous=run.rendezvous(0)).leave()
    trainer = make_trainer(tmp_path, OffbeatStrategy(rendezvous=run.rendezvous()), logger=CSVLogger(tmp_path / "logs"))
    trainer.fit(Module(), loader())
    assert trainer.global_rank != 0
    assert trainer.global_rank < trainer.world_size
    assert not (tmp_path / "logs").exists()


def test_a_trainer_is_made_in_a_slurm_job_of_several_tasks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"NTASKS": "8", "PROCID": "0", "LOCALID": "0", "JOB_NAME": "train"}.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    monkeypatch.delenv("SLURM_NTASKS_PER_NODE", raising=False)
    with pytest.raises(RuntimeError, match="ntasks"):
        make_trainer(tmp_path)
    assert make_trainer(tmp_path, OffbeatStrategy(rendezvous=Rendezvous())).world_size == 1


def test_the_device_is_one_that_the_trainer_has_chosen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No GPU is needed: the Trainer only passes devices on, until it fits."""
    strategy = OffbeatStrategy()
    trainer = make_trainer(tmp_path, strategy)
    assert strategy.parallel_devices == [strategy.root_device] == [torch.device("cpu")]
    monkeypatch.setattr(torch.accelerator, "current_device_index", lambda: 2)
    for indices, chosen in ([1], 1), ([0, 1, 2], 2), ([1, 3], 1):
        strategy.parallel_devices = [torch.device("cuda", k) for k in indices]
        assert strategy.root_device == torch.device("cuda", chosen)
    strategy.parallel_devices = [torch.device("mps", 0)]
    monkeypatch.setattr(strategy.accelerator, "setup_device", (prepared := []).append)
    strategy.connect(L.LightningModule())
    strategy.lightning_module.trainer = trainer
    strategy.setup_environment()
    assert prepared == [torch.device("mps", 0)]


def test_the_strategy_belongs_to_the_package_that_the_script_imports(monkeypatch: pytest.MonkeyPatch) -> None:
    other = pytest.importorskip("pytorch_lightning")
    for name in ("lightning.pytorch", "offbeat.integrations.lightning.strategy"):
        monkeypatch.delitem(sys.modules, name)
    strategy = runpy.run_module("offbeat.integrations.lightning.strategy")["OffbeatStrategy"]
    assert issubclass(strategy, other.strategies.Strategy)
    assert not issubclass(strategy, L.pytorch.strategies.Strategy)


@pytest.mark.parametrize("used", ["pytorch_lightning", "lightning.pytorch"])
def test_the_strategy_may_be_imported_before_the_package_that_the_script_uses(used, monkeypatch) -> None:
    package = pytest.importorskip(used)
    pytest.importorskip("pytorch_lightning")
    spec = importlib.util.find_spec("offbeat.integrations.lightning.strategy")
    spec.loader.exec_module(fresh := importlib.util.module_from_spec(spec))
    monkeypatch.setattr(fresh, "_has_modules", lambda name: name == used)  # other tests have modules of both
    assert isinstance(
        package.Trainer(strategy=fresh.OffbeatStrategy(), accelerator="cpu", logger=False).strategy,
        fresh.OffbeatStrategy,
    )


@pytest.mark.parametrize(
    "name", ["fit_loop._FitLoop.setup_data", "training_epoch_loop._TrainingEpochLoop._should_check_val_fx"]
)
def test_a_version_that_has_renamed_an_overridden_method_is_refused(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plain = L.Trainer(logger=False, accelerator="cpu")
    monkeypatch.delattr(f"lightning.pytorch.loops.{name}")
    with pytest.raises(ValueError, match=f"of lightning {L.__version__} has no {name.split('.')[-1]}, "):
        attach(plain)
