"""Models that consist of several modules, and several optimizers for one model."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from tests.support.virtual_runs import Clock


def generator_and_critic() -> tuple[nn.Module, nn.Module]:
    """The two modules of a small GAN."""
    torch.manual_seed(4)
    return nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4), nn.Linear(4, 3)), nn.Linear(3, 1)


def critic_loss(generator: nn.Module, critic: nn.Module, k: int) -> Tensor:
    """The mean square of the critic's outputs for generated samples. ``k`` is the seed of the noise."""
    noise = torch.randn(8, 2, generator=torch.Generator().manual_seed(k))
    loss: Tensor = critic(generator(noise)).square().mean()
    return loss


@pytest.mark.parametrize("kind", ["dictionary", "list"])
def test_several_modules_are_one_model(clock: Clock, kind: str) -> None:
    """Parameters are named after their modules, and a script can load the final model into modules of its own."""
    run = clock.serve(RunConfig(ob.methods.ASGD(lr=0.1), workers=1, beat=0.05, timeout=20.0))
    generator, critic = generator_and_critic()
    model: Any = {"g": generator, "d": critic} if kind == "dictionary" else [generator, critic]
    with ob.Replica(model, rendezvous=run.rendezvous(0)) as replica:
        for k in range(3):
            critic_loss(generator, critic, k).backward()
            replica.step()
        assert [next(iter(replica.model_state())), len(list(replica.model.parameters()))] == [
            "g.0.weight" if kind == "dictionary" else "0.0.weight",
            8,
        ]
    clock.wait_until(run.server.over, "the end of the run")
    run.join()
    state = torch.load(run.folder / "model.pt")
    new = generator_and_critic()
    whole = nn.ModuleDict(dict(zip("gd", new, strict=True))) if kind == "dictionary" else nn.ModuleList(new)
    whole.load_state_dict(state, strict=True)
    assert all(torch.equal(a, b) for a, b in zip(new[0].parameters(), generator.parameters(), strict=True))
    assert not torch.equal(new[1].weight, generator_and_critic()[1].weight)


def test_batch_norm_statistics_of_several_modules_are_computed_again() -> None:
    """The script calls the module with batch norm itself, and not the model as a whole."""
    generator, critic = generator_and_critic()
    replica = ob.Replica([generator, critic], ob.methods.DanaZero(lr=0.1))
    for _ in replica.steps(3):
        critic_loss(generator, critic, 0).backward()
        replica.step()
    batch = generator[0](torch.randn(8, 2, generator=torch.Generator().manual_seed(0)))
    assert torch.allclose(generator[1].running_mean, batch.mean(0), atol=1e-6)
    replica.leave()


def test_models_that_are_not_modules_are_refused() -> None:
    for model, message in (
        ({"g": nn.Linear(1, 1), "d": 3}, r"model\['d'\] = 3: must be a module"),
        ([nn.Linear(1, 1), None], r"model\[1\] = None: must be a module"),
        (3, "model = 3: must be a module, or a dictionary or list of modules"),
        ("net", "model = net: must be a module, or a dictionary or list of modules"),
    ):
        with pytest.raises(TypeError, match=message):
            ob.Replica(model, ob.methods.ASGD())  # type: ignore[arg-type]
    wrapped = object.__new__(DistributedDataParallel)
    nn.Module.__init__(wrapped)
    with pytest.raises(ValueError, match="pass their process group"):
        ob.Replica({"g": wrapped}, ob.methods.ASGD())


def test_each_parameter_must_be_in_one_optimizer() -> None:
    generator, critic = generator_and_critic()
    a, b = (torch.optim.SGD(m.parameters(), lr=0.1) for m in (generator, critic))
    for optimizers, message in (
        ([a], "create it from model.parameters()"),
        ([a, b, torch.optim.SGD(critic.parameters(), lr=0.1)], "2 parameters are in several optimizers"),
    ):
        with pytest.raises(ValueError, match=message):
            ob.Replica([generator, critic], ob.methods.LocalSGD(), optimizer=optimizers)


def test_several_optimizers_step_in_turns() -> None:
    """As in a GAN. The replica has the states of both, and refuses to step if an optimizer has stepped already."""
    generator, critic = generator_and_critic()
    a, b = torch.optim.Adam(generator.parameters(), lr=0.1), torch.optim.SGD(critic.parameters(), lr=0.2, momentum=0.9)
    replica = ob.Replica({"g": generator, "d": critic}, ob.methods.DiLoCo(period=2), optimizer=[a, b])
    before = [p.clone() for p in (*generator.parameters(), *critic.parameters())]
    for k in range(4):
        critic_loss(generator, critic, k).backward()
        b.step()
        a.step()
        replica.exchange()
    assert all(
        not torch.equal(p, q) for p, q in zip(before, (*generator.parameters(), *critic.parameters()), strict=True)
    )
    assert [group["lr"] for group in replica.param_groups] == [0.1, 0.2]
    assert set(replica.state[generator[0].weight]) == {"step", "exp_avg", "exp_avg_sq"}
    assert len(replica.state) == 8
    state = replica.state_dict()
    assert [len(part["state"]) for part in state["optimizers"]] == [6, 2]
    replica.load_state_dict(state)
    critic_loss(generator, critic, 0).backward()
    a.step()
    with pytest.raises(RuntimeError, match=r"Adam\.step\(\) was called.*call replica\.exchange\(\)"):
        replica.step()
    generator.zero_grad()
    replica.leave()


def test_a_step_of_the_replica_steps_each_optimizer() -> None:
    models = [generator_and_critic(), generator_and_critic()]
    plain = [torch.optim.SGD(m.parameters(), lr=lr) for m, lr in zip(models[0], (0.1, 0.2), strict=True)]
    own = [torch.optim.SGD(m.parameters(), lr=lr) for m, lr in zip(models[1], (0.1, 0.2), strict=True)]
    replica = ob.Replica(list(models[1]), ob.methods.LocalSGD(), optimizer=own)
    for k in range(3):
        for generator, critic in models:
            critic_loss(generator, critic, k).backward()
        for optimizer in plain:
            optimizer.step()
            optimizer.zero_grad()
        replica.step()
    parameters = [[p for m in modules for p in m.parameters()] for modules in models]
    assert all(torch.equal(p, q) for p, q in zip(*parameters, strict=True))
    replica.leave()
