"""Each way to ask a library who is main, to wait, to gather, or for the rate and the step keeps its meaning or is refused.

Each library's script evaluates the calls of its list inside of a step, alone and at two workers.
"""

# ruff: noqa: F811 (the fixture pcs)

import contextlib
import re
from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader

import offbeat as ob
from tests import ROOT
from tests.integrations.test_huggingface import Net, examples, trainer
from tests.system.twins.pcs import pcs  # noqa: F401
from tests.system.twins.test_trainer import trained, transformers

accelerate, torchmetrics, L = map(pytest.importorskip, ["accelerate", "torchmetrics", "lightning"])
from lightning.pytorch.utilities import rank_zero_only  # noqa: E402

from offbeat.integrations.accelerate import Accelerator  # noqa: E402
from offbeat.integrations.fabric import Fabric  # noqa: E402
from offbeat.integrations.lightning import OffbeatStrategy  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:lightning", "ignore::FutureWarning")
MAIN, SAME = "is true only at the main worker", "is the same as alone"
"""Any other entry of a list is a part of the call's refusal."""

OF_STATE = {
    "is_main_process": MAIN,
    "is_local_main_process": MAIN,
    "is_last_process": MAIN,
    "on_main_process(yes)()": MAIN,
    "on_local_main_process(yes)()": MAIN,
    "on_last_process(yes)()": MAIN,
    "on_process(process_index=0)(yes)()": MAIN,
    "on_local_process(yes, 0)()": MAIN,
    "num_processes": SAME,
    "process_index": SAME,
    "local_process_index": SAME,
    "wait_for_everyone()": "wait_for_everyone where it cannot wait",
}
OF_ACCELERATE = {f"{one}.{call}": due for one in ("accelerator", "State()") for call, due in OF_STATE.items()} | {
    "enters(accelerator.main_process_first())": SAME,
    "enters(accelerator.local_main_process_first())": SAME,
    "enters(accelerator.split_between_processes([1, 2]))": SAME,
    "[5, 6][accelerator.process_index :: accelerator.num_processes]": SAME,
    "accelerator.process_index == 0": MAIN,
    "3 % accelerator.num_processes == accelerator.process_index": SAME,
    "accelerator.pad_across_processes(one)": SAME,
    "accelerator.gather(one)": "accelerator.gather covers only",
    "accelerator.gather_for_metrics(one)": "accelerator.gather_for_metrics covers only",
    "accelerator.reduce(one)": "accelerator.reduce covers only",
    "accelerator.set_trigger(), accelerator.check_trigger()": "set_trigger, which does not reach",
    "utils.gather(one)": "utils.gather covers only",
    "utils.gather_object([1])": "utils.gather_object covers only",
    "utils.reduce(one)": SAME,
    "utils.broadcast(one)": "utils.broadcast would give it its own",
    "utils.broadcast_object_list([1])": "utils.broadcast_object_list would give it its own",
}
OF_ALL = {
    "optimizer.param_groups[0]['lr']": SAME,
    "metric(one), metric.compute()": "compute() of torchmetrics' MeanMetric covers only",
}
CALLS = {
    "Trainer": OF_ALL | OF_ACCELERATE | {
        "trainer.is_world_process_zero()": MAIN,
        "trainer.is_local_process_zero()": MAIN,
        "trainer.state.is_world_process_zero": MAIN,
        "args.should_save": MAIN,
        "args.process_index == 0": MAIN,
        "args.world_size, args.process_index, args.local_process_index, args.local_rank, args.should_log": SAME,
        "enters(args.main_process_first())": SAME,
        "trainer.state.max_steps, trainer.lr_scheduler.get_last_lr()": SAME,
    },
    "accelerate": OF_ALL | OF_ACCELERATE,
    "Lightning": OF_ALL | {
        "trainer.is_global_zero": MAIN,
        "module.global_rank == 0": MAIN,
        "rank_zero_only(yes)()": MAIN,
        "strategy.reduce_boolean_decision(True)": MAIN,
        "trainer.world_size, trainer.local_rank, trainer.node_rank": SAME,
        "[5, 6][trainer.global_rank :: trainer.world_size]": SAME,
        "trainer.current_epoch, trainer.estimated_stepping_batches": SAME,
        "strategy.barrier()": "strategy.barrier where it cannot wait",
        "strategy.broadcast(1)": "strategy.broadcast would give it its own",
        "strategy.reduce(one)": "strategy.reduce covers only",
        "module.all_gather(one)": "all_gather covers only",
        "module.log('most', one, on_epoch=True, reduce_fx='max')": "self.log('most', on_epoch=True) covers only",
    },
    "Fabric": OF_ALL | {
        "fabric.is_global_zero": MAIN,
        "fabric.global_rank == 0": MAIN,
        "rank_zero_only(yes)()": MAIN,
        "fabric.world_size, fabric.local_rank, fabric.node_rank": SAME,
        "[5, 6][fabric.global_rank :: fabric.world_size]": SAME,
        "enters(fabric.rank_zero_first())": SAME,
        "fabric.barrier()": "fabric.barrier where it cannot wait",
        "fabric.broadcast(1)": "fabric.broadcast would give it its own",
        "fabric.all_gather(one)": "fabric.all_gather covers only",
        "fabric.all_reduce(one)": "fabric.all_reduce covers only",
    },
}  # fmt: skip
QUIET = {
    "accelerator": "cpu",
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
}


@pytest.fixture(autouse=True)
def _quick(pcs):
    pcs.second = 0.2


def with_trainer(rendezvous, model, in_step, folder):
    plain = trainer(folder, model=model, data=examples(48), gradient_accumulation_steps=4, lr_scheduler_type="constant")
    names = {"trainer": plain, "args": plain.args, "accelerator": plain.accelerator}
    model.register_forward_hook(lambda *_: in_step(optimizer=plain.optimizer, **names) if model.training else None)
    return trained(plain, rendezvous).state.global_step


def with_accelerate(rendezvous, model, in_step, folder):
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=4, rendezvous=rendezvous)
    parts = model, torch.optim.AdamW(model.parameters(), 0.01), DataLoader(examples(46), 2)
    model, optimizer, loader = accelerator.prepare(*parts)
    accelerator.max_steps = 12
    batches = iter(loader)
    while accelerator.global_step < 12:
        for _ in range(4):  # out of phase with the steps, so that it reads beyond the end of the run
            batch = next(batches, None) or next(batches := iter(loader))
            with accelerator.accumulate(model):
                in_step(accelerator=accelerator, optimizer=optimizer)
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
    accelerator.end_training()
    return accelerator.global_step


class Asking(L.LightningModule):
    def __init__(self, net, in_step) -> None:
        super().__init__()
        self.net = net
        self.in_step = in_step

    def training_step(self, batch, index):
        fit = self.trainer
        self.in_step(module=self, trainer=fit, strategy=fit.strategy, optimizer=fit.optimizers[0])
        return self.net(**batch)["loss"]

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


def fitted(module, rendezvous, **options):
    strategy = OffbeatStrategy(rendezvous=rendezvous) if rendezvous else "auto"
    fit = L.Trainer(
        strategy=strategy, accumulate_grad_batches=4, **QUIET | {"max_epochs": 2, "logger": False} | options
    )
    fit.fit(module, DataLoader(examples(47), 2))
    return fit


def with_lightning(rendezvous, model, in_step, folder):
    fit = fitted(Asking(model, in_step), rendezvous)
    return fit.global_step


def with_fabric(rendezvous, model, in_step, folder):
    fabric = Fabric(accelerator="cpu", rendezvous=rendezvous)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    with ob.Replica(model, optimizer=optimizer, rendezvous=rendezvous) as replica:
        replica.share_steps()
        for _ in replica.epochs(2):
            for micro_batches in replica.shard(DataLoader(examples(48), 2), accumulate=4):
                for batch in micro_batches:
                    in_step(fabric=fabric, optimizer=optimizer)
                    fabric.backward(model(**batch)["loss"])
                replica.step()
        return replica.global_step


SCRIPTS = {"Trainer": with_trainer, "accelerate": with_accelerate, "Lightning": with_lightning, "Fabric": with_fabric}
STEPS = pytest.mark.parametrize("steps", ["never", "auto"], ids=["whole steps", "shared steps"])


def assert_same(*models):
    for model in models[1:]:
        torch.testing.assert_close(list(model.parameters()), list(models[0].parameters()), rtol=0, atol=2e-6)


def enters(context) -> bool:
    with context:
        return True


def asking(library, calls, folder):
    """A program that returns the answers of these ``calls``."""

    def program(rendezvous, paced):
        answers = {call: set() for call in calls}
        tools = {"State": accelerate.PartialState, "utils": accelerate.utils, "rank_zero_only": rank_zero_only}
        tools |= {"yes": lambda: True, "one": torch.ones(1), "enters": enters, "metric": torchmetrics.MeanMetric()}

        def in_step(**names):
            for call, found in answers.items():
                found.add(repr(eval(call, tools | names)))

        assert SCRIPTS[library](rendezvous, paced(Net()), in_step, folder) == 12
        return answers

    return program


@STEPS
@pytest.mark.parametrize("library", CALLS)
def test_each_call_means_what_it_means_alone(pcs, tmp_path, library, steps):
    calls = {call: due for call, due in CALLS[library].items() if due in (MAIN, SAME)}
    alone, main, guest = pcs.train(asking(library, calls, tmp_path), share_steps=steps)
    assert pcs.have_shared() == (steps == "auto")
    assert main == alone
    for call, due in calls.items():
        assert guest[call] in (({"False"}, {"None"}) if due == MAIN else [alone[call]]), call


@pytest.mark.parametrize(
    ("library", "call"),
    [(name, call) for name in CALLS for call, due in CALLS[name].items() if due not in (MAIN, SAME)],
)
def test_any_other_call_is_refused(pcs, tmp_path, library, call):
    with pytest.raises(ob.RunRefused, match=re.escape(CALLS[library][call])):
        pcs.train(asking(library, [call], tmp_path))


@pytest.mark.parametrize("library", CALLS)
def test_a_script_can_say_that_it_means_such_calls(pcs, tmp_path, library):
    ob.per_worker("barrier", "broadcast", "gather", "metric")
    calls = [call for call, due in CALLS[library].items() if due not in (MAIN, SAME)]
    alone, main, guest = pcs.train(asking(library, calls, tmp_path))
    assert main == guest == alone


@pytest.mark.parametrize("library", ["Trainer", "accelerate"])
def test_a_loss_that_reduces_its_count_of_boxes_gets_its_own(pcs, tmp_path, library):
    def program(rendezvous, paced):
        sums = set()

        def in_step(**_):
            sums.add(float(accelerate.utils.reduce(torch.ones(1))))

        SCRIPTS[library](rendezvous, paced(Net()), in_step, tmp_path)
        return sums

    assert list(pcs.train(program)) == [{1.0}] * 3


def test_the_lists_and_the_manual_have_each_public_name_of_the_libraries():
    pattern = r"(?<!post)process(es)?(_|$)|(?<!parallel_)(?<!shard_)rank|world|zero$"
    pattern += "|gather|reduce|barrier|broadcast|everyone|_trigger"
    unrelated = {"destroy_process_group", "get_process_log_level", "process_dataloader", "eval_use_gather_object"}
    kinds = {
        "Trainer": (transformers.Trainer, transformers.TrainingArguments, transformers.TrainerState),
        "accelerate": (accelerate.Accelerator, accelerate.PartialState),
        "Lightning": (L.Trainer, L.LightningModule, OffbeatStrategy),
        "Fabric": (L.Fabric,),
    }
    page = (ROOT / "docs/recipes/processes.md").read_text("utf-8")
    for library, owners in kinds.items():
        public = {name for owner in owners for name in dir(owner) if not name.startswith(("_", "ddp_"))}
        names = set(filter(partial(re.search, pattern), public)) - unrelated
        assert names <= set(re.findall(r"\w+", " ".join(CALLS[library])))
        assert names <= set(re.findall(r"`(\w+)`", page))


class Counting(Asking):
    """Measures its data in each way, and halves its rate at its first minibatch of each epoch."""

    def __init__(self, net) -> None:
        super().__init__(net, lambda **_: None)
        self.positive = torchmetrics.Accuracy("binary")
        self.epochs = []

    def training_step(self, batch, index):
        x = batch["x"]
        log = partial(self.log, on_step=False, on_epoch=True, batch_size=len(x))
        self.positive(x[:, 0] > 0, batch["labels"])
        log("metric", self.positive)
        log("sum", float(len(x)), reduce_fx="sum", sync_dist=True)
        log("mean", x.mean(), sync_dist=True)
        log("unsynced", x.mean())
        if index == 0:
            self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.5
        return super().training_step(batch, index)

    def on_train_epoch_end(self):
        self.epochs.append({name: float(value) for name, value in self.trainer.callback_metrics.items()})


@STEPS
def test_lightning_logs_the_epoch_of_all_workers_and_the_modules_own_rate(pcs, tmp_path, steps):
    def program(rendezvous, paced):
        logs = {"logger": L.pytorch.loggers.CSVLogger(tmp_path), "log_every_n_steps": 1}
        monitor = L.pytorch.callbacks.LearningRateMonitor("step")
        fitted(module := Counting(paced(Net())), rendezvous, callbacks=[monitor], **logs)
        return module.epochs

    alone, main, _ = pcs.train(program, share_steps=steps)
    assert main == [pytest.approx(epoch, abs=1e-6) for epoch in alone]


class Collecting(Counting):
    def __init__(self, net) -> None:
        super().__init__(net)
        self.all_inputs = torchmetrics.CatMetric()

    def training_step(self, batch, index):
        self.all_inputs.update(batch["x"])
        return super().training_step(batch, index)


class SyncingLate(Counting):
    def on_train_epoch_end(self):
        self.log("late", 1.0, sync_dist=True)


@pytest.mark.parametrize(
    ("kind", "due"), [(Collecting, "self.all_inputs covers"), (SyncingLate, "on_train_epoch_end covers")]
)
def test_lightning_refuses_what_it_cannot_add_up(pcs, kind, due):
    with pytest.raises(ob.RunRefused, match=due):
        pcs.train(lambda rendezvous, paced: fitted(kind(paced(Net())), rendezvous), share_steps="never")


@STEPS
def test_the_result_of_lightning_has_the_average_of_the_weights(pcs, steps):
    def program(rendezvous, paced):
        averaging = L.pytorch.callbacks.StochasticWeightAveraging(0.01, 2, 1)
        fitted(module := Asking(paced(Net()), lambda **_: None), rendezvous, callbacks=[averaging], max_epochs=4)
        return module.state_dict(), averaging._average_model.state_dict()

    _, (main, average), _ = pcs.train(program, share_steps=steps)
    torch.testing.assert_close(main, average)
    pcs.run.join()
    torch.testing.assert_close(dict(torch.load(pcs.run.folder / "model.pt")), dict(main))


@STEPS
def test_accelerate_sums_the_losses_and_records_of_an_epoch(pcs, steps):
    def program(rendezvous, paced):
        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=4, rendezvous=rendezvous)
        parts = (model := paced(Net())), torch.optim.AdamW(model.parameters(), 1e-9), DataLoader(examples(48), 2)
        model, optimizer, loader = accelerator.prepare(*parts)
        accelerator.max_steps, sums = 12, []
        for _ in accelerator.epochs(2):
            for batch in loader:
                with accelerator.accumulate(model):
                    accelerator.record(examples=len(batch["x"]))
                    accelerator.backward(model(**batch)["loss"])
                    optimizer.step()
                    optimizer.zero_grad()
            sums += accelerator.reduce("examples"), accelerator.reduce("loss") / len(loader)
        accelerator.end_training()
        return [float(each) for each in sums]

    alone, main, _ = pcs.train(program, share_steps=steps)
    assert main == pytest.approx(alone, rel=1e-5)
    assert alone[::2] == [48, 48]


def test_lightning_warms_up_logs_and_saves_by_the_runs_steps(pcs, tmp_path):
    def program(rendezvous, paced):
        seen, folder = set(), tmp_path / ("alone" if rendezvous is None else str(rendezvous.worker))
        saving = L.pytorch.callbacks.ModelCheckpoint(folder, "{step}", every_n_train_steps=3, save_top_k=-1)
        module = Asking(paced(Net()), lambda trainer, **_: seen.add(trainer.global_step))
        fitted(module, rendezvous, callbacks=[saving], enable_checkpointing=True, max_epochs=4)
        return seen, sorted(path.name for path in folder.glob("*.ckpt"))

    alone, main, guest = pcs.train(program, share_steps="never")
    assert main[1] == alone[1]
    assert main[0] | guest[0] == alone[0] != main[0]


@pytest.mark.parametrize("library", ["Trainer", "accelerate", "Lightning"])
def test_a_script_may_wait_for_a_late_helper_in_its_first_step(pcs, tmp_path, library):
    arrived = set()

    def program(rendezvous, paced):
        def in_step(**_):
            if rendezvous is not None:
                arrived.add(rendezvous.worker)
                pcs.clock.wait_until(lambda: len(arrived) == 2, "the other worker")

        pcs.clock.sleep(3 * rendezvous.worker if rendezvous else 0)
        SCRIPTS[library](rendezvous, model := paced(Net()), in_step, tmp_path)
        return model

    assert_same(*pcs.train(program))
    assert pcs.have_shared()


@pytest.mark.parametrize("event", ["on_step_begin", "on_step_end"])
def test_a_callback_of_a_trainer_may_wait_for_all_workers_in_each_step(pcs, tmp_path, event):
    reached = [-1, -1]

    def program(rendezvous, paced):
        def meet(args, state, control, **_):
            if rendezvous is not None:
                reached[rendezvous.worker] = state.global_step
                pcs.clock.wait_until(lambda: min(reached) >= state.global_step, f"step {state.global_step}")

        callback = transformers.TrainerCallback()
        setattr(callback, event, meet)
        plain = trainer(tmp_path, model=paced(Net()), callbacks=[callback], max_steps=8, gradient_accumulation_steps=4)
        return trained(plain, rendezvous).model

    assert_same(*pcs.train(program))
    assert pcs.have_shared()


@pytest.mark.parametrize("value", ["run-7", True, None])
def test_lightning_refuses_a_broadcast_of_the_script_and_not_its_own(pcs, tmp_path, value):
    def in_step(strategy, trainer, **_):
        assert trainer.log_dir
        if value is not None:
            assert strategy.broadcast(value) == value

    def program(rendezvous, paced):
        options = {"logger": L.pytorch.loggers.CSVLogger(tmp_path), "enable_checkpointing": True, "max_epochs": 1}
        fitted(Asking(paced(Net()), in_step), rendezvous, max_time=None if value else {"days": 1}, **options)

    refusal = pytest.raises(ob.RunRefused, match="broadcast would give")
    with contextlib.nullcontext() if value is None else refusal:
        pcs.train(program)


def test_lightning_refuses_a_broadcast_before_fit_that_cannot_arrive(pcs):
    with pytest.raises(ob.RunRefused, match="broadcast would give"):
        OffbeatStrategy(rendezvous=pcs.run.rendezvous(1)).broadcast(7)


def test_lightnings_own_fabric_is_refused_and_offbeats_refuses_lockstep(pcs):
    fabric = L.Fabric(accelerator="cpu", devices=1)
    model = Net().to(fabric.device)
    with pytest.raises(ob.RunRefused, match=r"import Fabric from offbeat\.integrations\.fabric"):
        ob.Replica(model, optimizer=torch.optim.SGD(model.parameters()), rendezvous=pcs.run.rendezvous(0))
    with pytest.raises(ValueError, match="DDPStrategy, which would keep its processes in lockstep"):
        Fabric(accelerator="cpu", devices=2, strategy="ddp")
