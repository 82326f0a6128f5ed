"""The world with a virtual clock, in which other tests run hosts and replicas."""

import pytest
import torch

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from tests.support.virtual_runs import Clock

pytestmark = pytest.mark.quick


def train(clock, method):
    run = clock.serve(RunConfig(method, workers=2))

    def script(worker):
        model = torch.nn.ParameterDict({"w": torch.ones(400)})
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        replica, sums = ob.Replica(model, method, optimizer=optimizer, rendezvous=run.rendezvous(worker)), []
        for _ in replica.epochs(2):
            count = 0
            for k in replica.shard(range(20)):
                clock.sleep(1.0 + worker / 2)
                (model["w"] - k / 20).square().sum().backward()
                replica.step()
                count += 1
            sums.append(count)
        replica.finish()
        return sums, model["w"].detach()

    (first, x), (second, y) = clock.together(lambda: script(0), lambda: script(1))
    run.join()
    assert [a + b for a, b in zip(first, second, strict=True)] == [20, 20]
    assert min(first + second) > 3
    assert torch.equal(x, y)
    assert torch.equal(x, torch.load(run.folder / "model.pt")["w"])
    return x, clock.world.now


@pytest.mark.parametrize("method", [ob.AddedMoves(), ob.ASGD(), ob.LocalSGD(period=2)], ids=lambda method: method.name)
@pytest.mark.further
def test_a_run_of_replicas_is_repeated_bit_for_bit(clock, tmp_path, method, each_size):
    x, seconds = train(clock, method)
    again = Clock(tmp_path / "again")
    y, seconds_again = train(again, method)
    again.close()
    assert torch.equal(x, y)
    assert 20 < seconds == seconds_again


def test_a_test_that_waits_for_ever_learns_for_whom(clock):
    with pytest.raises(TimeoutError, match="still waiting: the test"):
        clock.sleep(float("inf"))


def test_each_script_keeps_its_grad_mode(clock):
    def script(is_enabled):
        with torch.set_grad_enabled(is_enabled):
            clock.sleep(1.0)
            return torch.is_grad_enabled()

    assert clock.together(lambda: script(False), lambda: script(True)) == [False, True]
