"""A worker compares its need of main memory with what it has when it joins, and keeps no copy of a reply."""

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat._base.machine import memory
from offbeat.kernels.home import Home
from offbeat.runtime.rendezvous import Rendezvous
from tests.support.loaders import Serve, run_config


@pytest.mark.parametrize(("method", "copies"), [(ob.Automatic(), 2), (ob.methods.DiLoCo(), 3)], ids=["auto", "peers"])
def test_a_worker_refuses_a_run_that_does_not_fit_with_the_figure_and_the_cures(
    serve: Serve, method: ob.Method, copies: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The model has 10 MB, and the script 500 MB."""
    monkeypatch.setattr("offbeat.runtime.worker.dialing.memory_in_use", lambda: 500e6)
    monkeypatch.setattr("offbeat.runtime.worker.dialing.memory", lambda: (499 + 10 * copies) * 1e6)
    run, model = serve(run_config(method, workers=1)), nn.Linear(2500, 1000, bias=False)
    with pytest.raises(ValueError, match=f"needs at least 5{copies}0 MB .* and has 5{copies - 1}9 MB") as refusal:
        ob.Replica(model, rendezvous=run.rendezvous(0))
    assert all(cure in str(refusal.value) for cure in (".wslconfig", "LoRA", "LocalSGD", "OFFBEAT_MEMORY"))
    assert not run.state.running
    ob.Replica(model, rendezvous=run.rendezvous(0, memory=(501 + 10 * copies) / 1000)).leave()


@pytest.mark.parametrize(
    ("allocated", "kind", "megabytes"), [(10, "AdamW", 540), (10, "SGD", 520), (100, "AdamW", 600)]
)
def test_a_mac_counts_the_memory_of_its_gpu_with_gradients_and_optimizer_state(
    serve: Serve, allocated: int, kind: str, megabytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The model has 10 MB, and the script 500 MB beside those of the GPU."""
    monkeypatch.setattr("offbeat.runtime.worker.dialing.memory_in_use", lambda: 500e6)
    monkeypatch.setattr("offbeat.runtime.worker.dialing.OwnModel.device", torch.device("mps", 0))
    monkeypatch.setattr(torch.mps, "driver_allocated_memory", lambda: allocated * 10**6)
    run, model = serve(run_config(ob.Automatic(), workers=1)), nn.Linear(2500, 1000)
    optimizer = getattr(torch.optim, kind)([{"params": [model.weight]}, {"params": [model.bias], "lr": 0.1}], 0.01)
    with pytest.raises(ValueError, match=f"needs at least {megabytes + 20} MB .*{megabytes} MB for the script"):
        ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(0, memory=0.53))


def test_a_worker_that_joins_again_does_not_count_its_state_twice(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = serve(run_config(ob.Automatic(), workers=1))
    replica = ob.Replica(nn.Linear(1, 1), rendezvous=run.rendezvous(0))
    monkeypatch.setattr("offbeat.runtime.worker.dialing.memory_in_use", memory)
    run.cut(0)
    assert len(list(replica.epochs(1))) == 1
    assert replica.worker.joins == 2
    replica.leave()


def test_the_limit_is_read_from_the_environment() -> None:
    assert Rendezvous.read({"OFFBEAT_MEMORY": "1.5"}).memory == 1.5
    with pytest.raises(ValueError, match="OFFBEAT_MEMORY = 0: must be above 0 GB"):
        Rendezvous.read({"OFFBEAT_MEMORY": "0"})


@pytest.mark.parametrize("kind", [ob.methods.DanaZero, ob.methods.DanaSlim])
def test_a_large_reply_goes_straight_into_the_model(serve: Serve, kind, monkeypatch, request) -> None:
    def train(folder):
        torch.manual_seed(0)
        run, model = serve(run_config(kind(lr=0.1, weight_decay=0.1), workers=1), folder=folder), nn.Linear(20, 10)
        with ob.Replica(model, rendezvous=run.rendezvous(0)) as replica:
            for _ in range(4):
                model(torch.randn(3, 20)).square().mean().backward()
                replica.step()
        run.join()
        return model.weight

    whole, written, replace = train("whole"), [], Home.replace
    request.getfixturevalue("small_blocks")
    monkeypatch.setattr(Home, "replace", lambda home, k, values: (written.append(k), replace(home, k, values)))
    assert torch.equal(train("blocks"), whole)
    assert written == [0, 1, 2, 3] * 4


def test_a_subclass_with_its_own_pull_keeps_its_parameters() -> None:
    class Blending(ob.methods.ASGD):
        def pull(self, w, reply):
            return super().pull(w, (w.x + reply) / 2)

    assert ob.methods.ASGD.takes_model
    assert not Blending.takes_model
