"""Each piece of advice about shared steps is followed, and then does what the terminal has said.

`tests/system/twins/test_trainer_callbacks.py` follows that for a callback."""

import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from offbeat.shared_steps.choice import NOTABLE
from offbeat.watch.status import RunStatus
from tests.shared_steps.test_choice import SHORTEST, measured
from tests.support.virtual_runs import compute
from tests.system.twins.pcs import pcs  # noqa: F401

pytestmark = pytest.mark.usefixtures("pcs")  # each PC has its own random generators
PROMISE = "The script trains as it would alone"
ROWS = torch.randn(4000, 8, generator=torch.Generator().manual_seed(0))


class Seen(NamedTuple):
    terminal: str
    seconds: float
    weights: Tensor
    share: float  # of the guest


@dataclass(frozen=True)
class Launch:
    """A script on two PCs, and the flags of its launch. A pair has a value for each PC."""

    batch: tuple[int, int] = 2, 2
    accumulate: tuple[int, int] = 4, 4
    pace: tuple[float, float] = 0.1, 0.1  # seconds for an example
    latency: float = 0.0002
    steps: int = 24
    flags: dict[str, Any] = field(default_factory=lambda: {"ahead": "never"})
    prepare: Callable[[Tensor, dict[str, Any]], Tensor] = lambda x, own: x  # gets the variables of its process

    def script(self, rendezvous) -> Tensor:
        torch.manual_seed(0)
        worker, model, own = rendezvous.worker if rendezvous else 0, nn.Linear(8, 8), {}
        replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.05), rendezvous=rendezvous)
        replica.share_steps()
        loader = DataLoader(ROWS[: self.steps * self.batch[0] * self.accumulate[0]], self.batch[worker])
        for micro_batches in replica.shard(loader, accumulate=self.accumulate[worker]):
            for x in micro_batches:
                compute(replica, self.pace[worker] * len(x))
                ((model(self.prepare(x, own)) - x.sin()).square().mean() / len(micro_batches)).backward()
            replica.step()
        replica.finish()
        return model.weight.detach()

    def run(self, clock, folder: str) -> Seen:
        clock.world.random_delay = lambda: self.latency
        run, began = clock.serve(RunConfig(ob.Automatic(), has_launcher=True, has_invitation=True), folder), clock.now()
        weights, _ = clock.map(lambda k: self.script(run.rendezvous(k, "guest" * k, **self.flags)), range(2))
        share = RunStatus(run.server.status()).shares.get(1, 0.0)
        return Seen("\n".join(run.notices()), clock.now() - began, weights, share)


def follow(clock, launch: Launch, advice: str, **changes: Any) -> tuple[Seen, Seen]:
    """The run that gives the ``advice``, and the one with the ``changes`` that follow it."""
    before = launch.run(clock, "before")
    assert advice in before.terminal
    after = replace(launch, **changes).run(clock, "after")
    assert advice not in after.terminal
    return before, after


@pytest.mark.parametrize(
    ("launch", "advice", "changes"),
    [
        (Launch((4, 4), (2, 2), (0.25, 0.05)), "launch on the machine of worker 1", {"pace": (0.05, 0.25)}),
        (Launch(latency=0.05), "use machines that are closer to each other", {"latency": 0.0002}),
        (Launch(latency=0.05, steps=96), "use a larger batch", {"batch": (24, 24), "steps": 8}),
    ],
    ids=["a faster main worker", "less latency", "a larger batch"],
)
def test_the_cure_of_a_bottleneck_makes_the_run_faster(clock, launch, advice, changes):
    before, after = follow(clock, launch, advice, **changes)
    assert before.seconds > NOTABLE * after.seconds


@pytest.mark.parametrize(
    ("situation", "advice", "changes"),
    [
        ({"mbit": 100}, "use faster links", {"mbit": 1000}),
        ({"main_mbit": 100}, "run the host on the machine of worker 0", {"main_mbit": 1e9}),
        ({"loading": 5.0}, "add loader processes", {"loading": 0.0}),
        ({"coding": 0.5}, "train fewer parameters", {"coding": 0.05}),
    ],
)
def test_so_does_one_for_which_the_virtual_clock_has_no_cost(situation, advice, changes):
    before, after = (measured(**each).evidence(SHORTEST) for each in (situation, situation | changes))
    assert advice in before.limit().cure
    assert after.limit() is None
    assert before.prospect.seconds > NOTABLE * after.prospect.seconds


def test_share_steps_never_is_faster_and_has_at_most_the_throughput_that_was_named(clock):
    launch = Launch(latency=0.5, steps=480)
    before, after = follow(clock, launch, "--share-steps never would have", flags={"share_steps": "never"})
    torch.testing.assert_close(before.weights, launch.script(None))
    named = float(re.search(r"would have up to (\S+) times the throughput", before.terminal)[1])
    assert before.seconds > NOTABLE * after.seconds
    assert 480 * 0.8 / after.seconds <= named


def centred(x, own):
    return x - 0.5 * x.mean(0)


def carried(x, own):
    own["state"] = x + 0.5 * own.get("state", 0.0)
    return own["state"]


def with_own_noise(x, own):
    return x + 0.3 * torch.randn(x.shape, generator=own.setdefault("generator", torch.Generator()))


UNEVEN = Launch((2, 4), (4, 2))
AS_THE_MAIN_WORKER = {"batch": (2, 2), "accumulate": (4, 4)}


@pytest.mark.parametrize(
    ("launch", "advice", "changes"),
    [
        (UNEVEN, "give it the same batch size and accumulation", AS_THE_MAIN_WORKER),
        (Launch((4, 2), (2, 4), prepare=centred), "give all workers its batch size", AS_THE_MAIN_WORKER),
        (Launch(prepare=carried), "make each micro-batch independent", {"prepare": lambda x, own: carried(x, {})}),
        (Launch(prepare=with_own_noise), "torch's global generator", {"prepare": lambda x, _: x + torch.randn_like(x)}),
    ],
    ids=["another accumulation", "smaller micro-batches", "carried state", "an own generator"],
)
def test_the_cure_for_a_helper_lets_it_help_and_brings_the_promise(clock, launch, advice, changes):
    before, after = follow(clock, launch, advice, **changes)
    assert PROMISE not in before.terminal
    assert PROMISE in after.terminal
    assert after.share > 0.4


def test_share_steps_never_lets_a_guest_with_another_accumulation_take_whole_steps(clock):
    before, after = follow(clock, UNEVEN, "a new run with --share-steps never for", flags={"share_steps": "never"})
    assert before.share == 0
    assert after.share > 0.3
