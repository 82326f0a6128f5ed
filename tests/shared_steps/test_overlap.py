"""A helper computes while its messages travel, and the result is that of the script alone.

These runs have real threads, because checkpoints and the compiler keep their state in the thread. The helper takes each
piece slowly. It gets half of each step whatever the times are, and the main worker waits for it inside of a micro-batch.
"""

import math
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise

import pytest
import torch
from torch import nn
from torch.nn.functional import linear
from torch.utils.checkpoint import checkpoint

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from offbeat.shared_steps import buckets, plan
from offbeat.shared_steps.measures import Measures
from offbeat.shared_steps.messages import Mirror, Remainder
from offbeat.shared_steps.plan import WorkerSpeed
from offbeat.shared_steps.script import arrivals
from offbeat.shared_steps.worker.helping import HelperEngine
from tests.support import fake_device
from tests.support.runs import wait_until

DEVICE = fake_device.install()
REAL_DEVICE = "cpu" if fake_device.CHOSEN == fake_device.NAME else fake_device.CHOSEN  # the fake one cannot compile
WIDTH, LAYERS, STEPS, MANY_STEPS = 24, 5, 7, 32
DATA = torch.randn(4 * MANY_STEPS, 3, WIDTH, generator=torch.Generator().manual_seed(0))


class Net(nn.Module):
    """Each layer has a bucket of its own. ``step`` is the number of the present step."""

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))
        self.step = 0

    def forward(self, x):
        for k in range(LAYERS):
            x = self.layer(k, x).tanh()
        return x.square().mean()

    def layer(self, k, x):
        return self.layers[k](x)

    def train_on(self, x):
        self(x).backward()

    def prepare_helper(self, x):
        pass


class TiedAndUnused(Net):
    def layer(self, k, x):
        return x if k == 2 else self.layers[k % 4](x)


class Checkpointed(Net):
    is_reentrant = False

    def layer(self, k, x):
        return checkpoint(self.layers[k % 4], x.requires_grad_(), use_reentrant=self.is_reentrant)


class Reentrant(Checkpointed):
    is_reentrant = True


class SeveralPasses(Net):
    def train_on(self, x):
        for row in x[: 1 + self.step // 3]:
            self(row).backward()


class ReadsWeights(Net):
    """It reads its last weight first, without its module, and only from the fourth step on."""

    def __init__(self):
        super().__init__()
        self.weights = [layer.weight for layer in self.layers]

    def layer(self, k, x):
        return linear(x, torch.stack(self.weights[-1:])[0] if self.step > 2 and not k else self.weights[k])


def unseen(x, weight):
    """A call that goes around Python's side of torch, as TorchScript and extensions do."""
    with torch._C.DisableTorchFunction():
        return linear(x, weight)


class Adapter(torch.autograd.Function):
    @staticmethod
    def forward(context, x, weight):
        context.save_for_backward(x, weight)
        return x @ weight.t()

    @staticmethod
    def backward(context, g):
        x, weight = context.saved_tensors
        return g @ weight, g.t() @ x


class OwnFunction(Net):
    def layer(self, k, x):
        return Adapter.apply(x, self.layers[k].weight)


class OpaqueFunction(Adapter):
    """As a fused kernel in C++."""

    @staticmethod
    def forward(context, x, weight):
        context.save_for_backward(x, weight)
        return unseen(x, weight)


class FusedKernels(Net):
    def layer(self, k, x):
        return OpaqueFunction.apply(x, self.layers[k].weight)


class CheckpointedKernels(FusedKernels):
    def layer(self, k, x):
        return checkpoint(super().layer, k, x.requires_grad_(), use_reentrant=True)


class FusedFromAList(ReadsWeights):
    def layer(self, k, x):
        return OpaqueFunction.apply(x, self.weights[k])


class KeepsAView(Net):
    def __init__(self):
        super().__init__()
        self.view = self.layers[-1].weight.detach()

    def layer(self, k, x):
        return super().layer(k, x @ self.view if not k else x)


class Unseen(ReadsWeights):
    def layer(self, k, x):
        return self.layers[k](x) if k else unseen(self.layers[k](x), self.weights[-1])


class UnseenLater(Net):
    def layer(self, k, x):
        return unseen(x, self.layers[k].weight) if k == LAYERS - 1 and self.step > 2 else super().layer(k, x)


class EditsGradients(Net):
    def train_on(self, x):
        super().train_on(x)
        self.layers[-1].weight.grad.data[0] = 0


class Compiled(Net):
    """Only the helper compiles, since the workers share this process and its compiler."""

    graphs = None  # all that were compiled
    compiled = None
    first = 0

    def compile_whole(self, function):
        def backend(graph, inputs):
            self.graphs.append(graph)
            return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)

        return torch.compile(function, backend=backend, fullgraph=True)

    def prepare_helper(self, x):
        self.compiled = self.compile_whole(Net.forward)

    def train_on(self, x):
        (self.compiled(self, x) if self.compiled and self.step >= self.first else self(x)).backward()


class WarmedUp(Compiled):
    def prepare_helper(self, x):
        super().prepare_helper(x)
        self.compiled(self, x)


class CompiledLater(Compiled):
    first = 3


class CompiledBlocks(Compiled):
    def prepare_helper(self, x):
        self.block = self.compile_whole(lambda layer, x: layer(x))

    def layer(self, k, x):
        return self.block(self.layers[k], x) if k and hasattr(self, "block") else super().layer(k, x)


class CompiledLoss(Compiled, OwnFunction):
    """As in unsloth."""

    def prepare_helper(self, x):
        self.loss = self.compile_whole(lambda loss: loss * 1)

    def train_on(self, x):
        getattr(self, "loss", torch.clone)(self(x)).backward()


class Pair:
    """Runs a script alone, and with a helper."""

    def __init__(self, serve, monkeypatch, bits=32, steps=STEPS, ahead="never"):
        self.steps, self.ahead = steps, ahead
        self.run = serve(RunConfig(ob.AddedMoves(bits=bits), workers=2))
        self.counts, self.is_helping = Counter(), threading.local()
        monkeypatch.setattr(buckets, "SMALLEST", WIDTH * WIDTH)
        torch.compiler.reset()
        torch._dynamo.utils.reset_frame_count()
        monkeypatch.setattr(
            Measures, "speeds", lambda _, helpers, *__, **___: dict.fromkeys([0, *helpers], WorkerSpeed(1.0))
        )
        # At these feigned speeds, a job would grow by claims, whose race with the main worker would decide the shares.
        monkeypatch.setattr(plan, "SHORTEST_PORTION", math.inf)
        follow, pack, wait, early = Mirror.follow, Remainder.pack, HelperEngine.await_weights, HelperEngine.send_early

        def counting(name, function, when=lambda *_: True):
            def counted(*args):
                self.counts[name] += when(*args)
                return function(*args)

            return counted

        monkeypatch.setattr(Mirror, "follow", lambda *args: (time.sleep(0.01), follow(*args)))
        monkeypatch.setattr(Mirror, "estimate", counting("estimates", Mirror.estimate, lambda _, index: index == 0))
        monkeypatch.setattr(Remainder, "pack", counting("pieces", pack))
        monkeypatch.setattr(HelperEngine, "send_early", counting("early", early))
        monkeypatch.setattr(
            HelperEngine, "await_weights", counting("partial waits", wait, lambda _, count: count < LAYERS - 1)
        )

        def follow_step(*args, follow_step=HelperEngine.follow_step):
            self.counts["awaited steps"] += 1
            try:
                return follow_step(*args)
            finally:
                self.counts["awaited steps"] -= 1

        monkeypatch.setattr(HelperEngine, "follow_step", follow_step)

    def has_helper_ended(self, host):
        """A job that measures the gap cannot end before the main worker's step."""
        return host.jobs_done == host.jobs_given or self.counts["awaited steps"]

    def train(self, kind, worker, device="cpu", dtype=torch.float32, after_step=lambda model: None):
        model = kind()
        for k, weight in enumerate(model.parameters()):
            weight.data.copy_(torch.randn(weight.shape, generator=torch.Generator().manual_seed(k)) / 4)
        model.to(device, dtype)
        if worker:
            model.prepare_helper(DATA[0].to(device, dtype))
        place = None if worker is None else self.run.rendezvous(worker, share_steps="always", ahead=self.ahead)
        optimizer = torch.optim.SGD(model.parameters(), 0.2, foreach=False)
        replica = ob.Replica(model, optimizer=optimizer, rendezvous=place, watchdog=False)
        replica.share_steps()
        for micro_batches in replica.shard(DATA[: 4 * self.steps], accumulate=4):
            model.step = replica.global_step
            if worker == 0 and not self.counts["helped"]:
                wait_until(
                    lambda: replica.worker.remote.host.news or replica._manager.sharing._leader.dealer.helpers,
                    "the helper",
                )
            for x in micro_batches:
                if worker == 0:
                    time.sleep(0.02)
                    wait_until(partial(self.has_helper_ended, replica.worker.remote.host), "the job")
                self.counts["helped" if worker else "own"] += worker is not None
                model.train_on(x.to(device, dtype))
            replica.step()
            after_step(model)
        replica.finish()
        return torch.cat([weight.detach().cpu().float().flatten() for weight in model.parameters()])

    def distance(self, kind, devices=("cpu", "cpu"), dtypes=(torch.float32,) * 2, **options):
        """Of the result from that of the script alone."""
        with ThreadPoolExecutor(2) as pool:
            main, helper = (pool.submit(self.train, kind, k, devices[k], dtypes[k], **options) for k in range(2))
            last_bit = 0 if dtypes[0] == dtypes[1] else 2**-7
            torch.testing.assert_close(helper.result(), main.result(), atol=0, rtol=last_bit)
        assert self.counts["own"] < 3 * self.steps
        return float((main.result() - self.train(kind, None, "cpu", dtypes[0], **options)).abs().max())


@pytest.mark.parametrize(
    ("kind", "begins_early"),
    [
        (Net, True),
        (TiedAndUnused, True),
        (Checkpointed, True),
        (Reentrant, True),
        (SeveralPasses, True),
        (ReadsWeights, True),
        *(
            pytest.param(kind, True, marks=pytest.mark.gpu("weights in an autograd.Function"))
            for kind in (OwnFunction, FusedKernels, CheckpointedKernels)
        ),
        (FusedFromAList, False),
        (KeepsAView, False),
        (Unseen, False),
        (UnseenLater, True),
        (EditsGradients, True),
    ],
)
def test_overlap_never_changes_the_result(serve, monkeypatch, kind, begins_early):
    pair = Pair(serve, monkeypatch)
    assert pair.distance(kind, [REAL_DEVICE] * 2) < 1e-6
    assert bool(pair.counts["partial waits"]) == begins_early
    assert pair.counts["early"] > 0
    assert pair.counts["pieces"] <= (STEPS + 2) * LAYERS


@pytest.mark.gpu("torch.compile")
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # which the compiler reads
@pytest.mark.parametrize(
    ("kind", "ahead", "steps"),
    [
        (Compiled, "never", MANY_STEPS),
        (Compiled, "always", MANY_STEPS),
        (WarmedUp, "never", STEPS),
        (CompiledLater, "never", STEPS),
        (CompiledBlocks, "always", STEPS),
        (CompiledLoss, "never", STEPS),
    ],
)
def test_a_helper_compiles_as_often_as_the_script_alone(serve, monkeypatch, kind, ahead, steps):
    pair = Pair(serve, monkeypatch, steps=steps, ahead=ahead)
    monkeypatch.setattr(Compiled, "graphs", [])
    assert pair.distance(kind, [REAL_DEVICE] * 2) < (1e-5 if ahead == "never" else 0.03)
    assert len(Compiled.graphs) == 1
    if steps == MANY_STEPS:
        assert (pair.counts["estimates"] > steps / 2) == (ahead == "always")
    if kind is CompiledLoss:
        assert pair.counts["partial waits"] > steps


def test_a_compilation_that_torch_does_not_report_costs_one_more(serve, monkeypatch):
    pair = Pair(serve, monkeypatch)
    monkeypatch.setattr(Compiled, "graphs", [])
    monkeypatch.setattr(arrivals, "has_compiled", lambda: False)
    assert pair.distance(WarmedUp) < 1e-6
    assert len(Compiled.graphs) == 2


def test_an_edit_of_the_weights_at_any_step_reaches_the_next_job(serve, monkeypatch):
    def edit(model):
        if model.step == 4:
            model.layers[2].weight.data.neg_()

    assert Pair(serve, monkeypatch).distance(Net, after_step=edit) < 1e-6


@pytest.mark.skipif(not fake_device.AVAILABLE, reason=fake_device.WHY_NOT)
@pytest.mark.parametrize("on_device", [0, 1], ids=["main worker", "helper"])
@pytest.mark.parametrize(("bits", "dtype", "error"), [(5, torch.float32, 0.02), (32, torch.bfloat16, 0.02)])
def test_only_packed_bytes_cross_the_bus(serve, monkeypatch, on_device, bits, dtype, error):
    pair, seen = Pair(serve, monkeypatch, bits), []
    monkeypatch.setattr(fake_device, "races", [])
    monkeypatch.setattr("offbeat.replica.weights_state.Witness.look", lambda self, has_stepped: None)

    def count(model):
        if not model.layers[0].weight.is_cpu:
            seen.append(fake_device.copies["numbers"])

    devices = [DEVICE if k == on_device else "cpu" for k in range(2)]
    assert pair.distance(Net, devices, (dtype, dtype), after_step=count) < error
    packed = 2 * (WIDTH * WIDTH * LAYERS * min(bits, 16) / 8)
    assert 0 < min(b - a for a, b in pairwise(seen[2:-1])) < packed + DATA[:4].numel() + 100
    assert not fake_device.races


@pytest.mark.skipif(not fake_device.AVAILABLE, reason=fake_device.WHY_NOT)
@pytest.mark.parametrize(("ahead", "error"), [("never", 1e-6), ("always", 0.03)])
@pytest.mark.parametrize("is_like_mps", [True, False], ids=["as with MPS", "with streams"])
def test_the_coder_uses_a_device_only_if_it_codes_there(serve, monkeypatch, is_like_mps, ahead, error):
    pair = Pair(serve, monkeypatch, ahead=ahead, steps=STEPS if ahead == "never" else 2 * STEPS)
    monkeypatch.setattr("offbeat.shared_steps.pieces.ENCODED_ON_CPU", {DEVICE.type} if is_like_mps else set())
    monkeypatch.setattr(fake_device, "threads", threads := set())
    monkeypatch.setattr(fake_device, "races", races := [])
    assert pair.distance(Net, [DEVICE] * 2) < error
    assert pair.counts["partial waits"]
    assert pair.counts["early"]
    assert bool(pair.counts["estimates"]) == (ahead == "always")
    assert any("coding" in name for name in threads) != is_like_mps
    assert races == []
