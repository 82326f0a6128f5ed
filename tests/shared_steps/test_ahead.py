"""Helpers that work one step ahead, in real replicas on the virtual clock."""

import math
import re
import statistics
from collections import Counter
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import offbeat as ob
from offbeat._base.throughput import Names
from offbeat.report.run_pictures import shares_of, shares_over_time
from offbeat.runtime.protocol.config import RunConfig
from offbeat.shared_steps import buckets
from offbeat.shared_steps.dealer import Dealer
from offbeat.shared_steps.lag import LIMIT
from tests.support.virtual_runs import compute
from tests.support.world import Link
from tests.system.twins.pcs import pcs  # noqa: F401

pytestmark = pytest.mark.usefixtures("pcs")  # each PC has its own random generators
EXAMPLES, ACCUMULATE, EPOCHS = 360, 6, 2
STEPS = EPOCHS * EXAMPLES // 2 // ACCUMULATE
X = torch.randn(EXAMPLES, 5, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
AHEAD = "Helpers work one step ahead"


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(EXAMPLES))


class Net(nn.Module):
    def __init__(self, dropout):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(5, 16), nn.Tanh(), nn.Dropout(dropout), nn.Linear(16, 1)).double()
        self.uses = nn.Parameter(torch.zeros(EXAMPLES, dtype=torch.float64))  # each use of an example adds 1

    def forward(self, examples):
        x = X[examples].to(self.uses.dtype)
        return (self.body(x)[:, 0] - x.sin().sum(1)).square().mean() / ACCUMULATE

    def vector(self):
        return nn.utils.parameters_to_vector(self.body.parameters()).detach().clone()


class Fleet:
    """A main worker and its helpers. Its optimizer takes as long as a micro-batch, so that working ahead pays."""

    def __init__(self, clock, workers=3, ahead="always", rate=0.003, dropout=0.0, bits=None, is_exact=False):
        self.clock, self.workers, self.ahead, self.rate, self.dropout = clock, workers, ahead, rate, dropout
        self.run = clock.serve(
            RunConfig(
                ob.Automatic() if bits is None else ob.methods.AddedMoves(bits=bits),
                has_launcher=True,
                has_invitation=True,
                is_exact=is_exact,
            )
        )
        self.data = range(EXAMPLES)
        self.dtype, self.options = torch.float64, {}
        self.after_step = lambda replica, model: None
        self.before_step = lambda replica, model: None
        self.error = lambda worker, step: 0.0  # by which a worker's loss is too large, as a fraction
        self.weights = {}  # of the main worker, by step
        self.points = []  # the worker, the step and the weights of each micro-batch

    def script(self, worker):
        torch.manual_seed(0)
        model = Net(self.dropout).to(self.dtype)
        optimizers = [torch.optim.AdamW(model.body.parameters(), self.rate), torch.optim.SGD([model.uses], 1.0)]
        options = {"ahead": self.ahead} | self.options
        place = None if worker is None else self.run.rendezvous(worker, f"pc{worker}" * bool(worker), **options)
        loader = DataLoader(self.data, 2, not isinstance(self.data, Stream), generator=torch.Generator().manual_seed(1))
        with ob.Replica(model, optimizer=optimizers, rendezvous=place, watchdog=False) as replica:
            replica.share_steps()
            for _ in replica.epochs(EPOCHS):
                for step in replica.shard(loader, accumulate=ACCUMULATE):
                    self.before_step(replica, model)
                    if worker == 0:
                        self.weights[replica.passes.position] = model.vector()
                    for examples in step:
                        loss = model(examples) - model.uses[examples].sum()
                        loss = loss * (1 + self.error(worker, replica.passes.position))
                        if worker is not None:
                            self.points.append((worker, replica.passes.position, model.vector()))
                        compute(replica, 0.25)
                        loss.backward()
                    if worker == 0:
                        compute(replica, 0.25)
                    replica.step()
                    if self.after_step(replica, model) == "break":
                        break
            replica.finish()
        return model

    def train(self, uses=EPOCHS):
        """The main worker's model, with which all others must have ended too."""
        guests = [self.clock.start(self.script, worker) for worker in range(1, self.workers)]
        main = self.script(0)
        for guest in guests:
            torch.testing.assert_close(guest.result().vector(), main.vector(), rtol=0, atol=0)
        if uses:
            assert main.uses.tolist() == [uses] * EXAMPLES
        return main

    def lags(self):
        """How many of the helpers' micro-batches were at the true weights, at the estimate, and anywhere else."""
        found, w = Counter(), self.weights
        for worker, step, x in self.points:
            estimate = w[step - 1] + 0.9 * (w[step - 1] - w[step - 2]) if step > 2 and step - 1 in w else x + 1
            is_true = step in w and torch.equal(x, w[step])
            found["true" if is_true else "early" if torch.allclose(x, estimate, 0, 1e-12) else "other"] += worker > 0
        return +found

    def figures(self, name):
        numbers = (event.extra.get(name, math.nan) for event in self.run.trace())
        return [number for number in numbers if not math.isnan(number)]

    @property
    def terminal(self):
        return "\n".join(self.run.notices())


def distance(fleet, model):
    """From the weights of the script alone, relative to the way that those have come."""
    torch.manual_seed(0)
    start, alone = Net(0.0).to(fleet.dtype).vector(), fleet.script(None).vector()
    return float((model.vector() - alone).norm() / (alone - start).norm())


@pytest.fixture(autouse=True)
def several_buckets(monkeypatch):
    monkeypatch.setattr(buckets, "SMALLEST", 64)


@pytest.mark.parametrize("data", [range(EXAMPLES), Stream()], ids=["data set", "stream"])
def test_each_example_counts_once_at_the_true_weights_or_at_their_estimate(clock, data):
    fleet = Fleet(clock)
    fleet.data = data
    model, lags = fleet.train(), fleet.lags()
    assert lags.keys() == {"true", "early"}
    assert lags["early"] > 0.4 * STEPS * ACCUMULATE
    assert 0 < distance(fleet, model) < 0.02
    assert AHEAD in fleet.terminal
    assert "as it would alone" not in fleet.terminal
    assert [notice.text for notice in fleet.run.trace().notices if notice.what != "choice"] == []
    assert sum(fleet.figures("early")) * ACCUMULATE == pytest.approx(lags["early"] - len(fleet.figures("early_gap")))


@pytest.mark.parametrize(
    "options",
    [{"ahead": None, "share_steps": "always"}, {"ahead": "never"}, {"local_data": True}],
    ids=["forced sharing", "never", "local data"],
)
def test_lockstep_gives_the_model_of_the_script_alone(clock, options):
    fleet = Fleet(clock)
    fleet.options = options
    assert distance(fleet, fleet.train()) < 1e-12
    assert fleet.lags().keys() == {"true"}
    assert AHEAD not in fleet.terminal


def test_an_exact_run_stays_in_lockstep_and_dense(clock):
    fleet = Fleet(clock, bits=4, is_exact=True)
    assert distance(fleet, fleet.train()) < 1e-12
    assert re.search(
        r"with uncompressed messages, [^\n]* alone[^.\n]*\. The script trains as it would alone", fleet.terminal
    )


def test_the_terminal_promises_nothing_before_the_gap_is_known(clock):
    fleet = Fleet(clock, ahead=None)
    fleet.train()
    assert AHEAD in fleet.terminal
    assert "as it would alone" not in fleet.terminal
    trace = fleet.run.trace()
    _, labels = shares_over_time(trace, shares_of(trace), Names()).axes[0].get_legend_handles_labels()
    assert "one step ahead" in labels
    value, meaning = trace.throughput().sentences()["lag"]
    assert value == "1 step"
    assert f"in {100 * len(fleet.figures('early')) / STEPS:.0f} % of the steps" in meaning


def test_it_is_faster_than_lockstep(clock):
    seconds = []
    for ahead in "never", None:
        clock.folder, began = clock.folder / str(ahead), clock.now()
        (fleet := Fleet(clock, ahead=ahead)).train()
        seconds.append(clock.now() - began)
        fleet.run.join()
    assert seconds[0] > 1.1 * seconds[1]


@pytest.mark.parametrize(("dropout", "dtype"), [(0.0, torch.float64), (0.5, torch.float64), (0.1, torch.bfloat16)])
def test_a_small_gap_is_measured_as_small_whatever_else_varies(clock, dropout, dtype):
    fleet = Fleet(clock, ahead="auto", dropout=dropout)
    fleet.dtype = dtype
    fleet.train()
    gaps = fleet.figures("early_gap")
    assert 2 <= len(gaps) < 12
    assert 0 < statistics.median(gaps) < 0.05
    assert len(fleet.figures("early")) > 0.6 * STEPS
    assert "which changes a gradient by" in fleet.terminal


def test_a_large_gap_keeps_the_run_in_lockstep(clock):
    fleet = Fleet(clock, ahead="auto", rate=0.5)
    assert distance(fleet, fleet.train()) < 1e-6
    assert max(fleet.figures("early_gap")) > LIMIT
    assert fleet.figures("early") == []
    assert "as it would alone" in fleet.terminal


def test_the_run_returns_to_lockstep_when_a_rising_rate_widens_the_gap(clock):
    def rise(replica, model):
        replica.param_groups[0]["lr"] = 0.003 if replica.passes.position < 30 else 0.5

    fleet = Fleet(clock, ahead="auto")
    fleet.before_step = rise
    fleet.train()
    assert 10 < len(fleet.figures("early")) < 35
    assert "Helpers no longer work ahead, since that would change a gradient by" in fleet.terminal


def shortened(clock, bits=8):
    """A fleet with quantized moves, whose audits have a limit of 10 %."""
    fleet = Fleet(clock, bits=bits)
    fleet.options = {"share_steps": "always"}
    return fleet


@pytest.mark.parametrize(("bits", "error"), [(8, 0.15), (32, 0.02)])
def test_a_helper_that_goes_wrong_while_it_works_ahead_is_found_by_its_next_audit(clock, bits, error):
    fleet = shortened(clock, bits)
    fleet.error = lambda worker, step: error * (worker == 1 and step > 15)
    guests = [clock.start(fleet.script, worker) for worker in (1, 2)]
    for end in partial(fleet.script, 0), *(guest.result for guest in guests):  # these workers keep no checkpoints
        with pytest.raises(ob.RunRefused, match="the gradient of worker 1 differs from its own"):
            end()
    assert "worker 2 differs" not in fleet.terminal
    assert int(re.search(r"The steps after step (\d+) may be affected", fleet.terminal)[1]) <= 15


def test_no_early_job_is_lost_while_a_helper_lingers_after_the_one_before(clock, monkeypatch):
    def report(self, worker, step, timing, *rest, report=Dealer.report):
        reports.append(timing)
        return report(self, worker, step, timing, *rest)

    def linger(replica, model):
        """It is the last to end that step, so the main worker deals two steps on while it lingers."""
        if replica.worker.terms.worker == 1 and replica.passes.position == 20:
            compute(replica, 0.75)

    reports, fleet = [], Fleet(clock, workers=2)
    monkeypatch.setattr(Dealer, "report", report)
    fleet.before_step = fleet.after_step = linger
    fleet.train()
    assert None not in reports


def test_short_moves_give_an_estimate_too(clock):
    fleet = shortened(clock, bits=4)
    assert distance(fleet, fleet.train(uses=None)) < 0.1
    assert len(fleet.figures("early")) > 0.8 * STEPS
    assert statistics.median(fleet.figures("early_gap")) < 0.05


@pytest.mark.parametrize("when", ["before_step", "after_step"])
def test_no_early_gradient_counts_after_an_edit_of_the_weights(clock, when):
    def edit(replica, model):
        if replica.main and replica.passes.position == 25 - (when == "after_step"):
            model.body[0].weight.data.neg_()

    fleet = Fleet(clock)
    setattr(fleet, when, edit)
    model = fleet.train()
    lags = fleet.run.trace().column("lag").tolist()
    assert lags[22:26] == [1, 1, 0, 0]
    assert any(lags[50:])
    assert distance(fleet, model) < 0.02


def test_a_parameter_that_thaws_gets_its_whole_gradient(clock):
    def thaw(replica, model):
        model.uses.requires_grad_(not 10 <= replica.passes.position < 25)

    fleet = Fleet(clock)
    fleet.before_step = thaw
    assert torch.equal(fleet.train(uses=None).uses, fleet.script(None).uses)
    assert [notice.text for notice in fleet.run.trace().notices if notice.what != "choice"] == []


def test_a_script_that_reads_its_weights_after_a_step_stays_in_lockstep(clock):
    seen = {}

    def teach(replica, model):
        seen[replica.id, replica.passes.position] = model.vector()

    fleet = Fleet(clock)
    fleet.after_step = teach
    model = fleet.train()
    assert [key for key, x in seen.items() if not torch.equal(x, seen[0, key[1]])] == []
    assert distance(fleet, model) < 1e-12
    assert "do not work ahead while the script reads its weights" in fleet.terminal
    assert AHEAD not in fleet.terminal


def test_a_stop_leaves_the_early_jobs_out(clock):
    def stop(replica, model):
        if replica.main and replica.passes.position == 25:
            replica.stop()
            return "break"
        return None

    fleet = Fleet(clock)
    fleet.after_step = stop
    assert fleet.train(uses=None).uses.sum() == 25 * ACCUMULATE * 2
    assert any(step == 26 for _, step, _ in fleet.points)


def test_the_loader_runs_one_step_ahead_and_its_error_comes_in_its_turn(clock):
    leads = []

    class Failing:
        reads = 0

        def __len__(self):
            return EXAMPLES

        def __getitem__(self, index):
            return index

        def __getitems__(self, indices):
            if fleet.weights:  # the main worker has begun, and its helper loads nothing
                step = 2 + self.reads // ACCUMULATE
                self.reads += 1
                leads.append(step - max(fleet.weights))
                if step > 20:
                    raise OSError("a damaged file")
            return indices

    fleet = Fleet(clock, workers=2)
    fleet.data = Failing()
    clock.start(fleet.script, 1)
    with pytest.raises(OSError, match="a damaged file"):
        fleet.script(0)
    assert max(fleet.weights) == 20
    assert max(leads) == 2  # just before the script begins the step in between


def test_a_script_that_empties_its_input_is_audited_and_measured_like_any_other(clock, monkeypatch):
    def forward(model, examples, own=Net.forward):
        loss = own(model, examples.clone())
        used, _ = examples.clone(), examples.zero_()
        return loss - model.uses[used].sum() + model.uses[examples.clone()].sum()

    monkeypatch.setattr(Net, "forward", forward)
    fleet = Fleet(clock, ahead=None)
    fleet.train()
    assert fleet.figures("early_gap")
    assert AHEAD in fleet.terminal


def test_no_worker_has_the_methods_state_while_steps_are_shared(clock):
    states = set()
    fleet = Fleet(clock)
    fleet.after_step = lambda replica, _: replica.passes.position > 3 and states.add(replica.worker.node.state._fields)
    fleet.train()
    assert states == {("x", "rule")}


def test_an_idle_helper_downloads_the_model_once_at_the_end(clock, monkeypatch):
    received, deliver, fleet = Counter(), Link._pass_on, Fleet(clock, workers=2, ahead="never", bits=5)

    def counting(link, frame, payload):
        if link.process.machine == "pc1" and len(fleet.weights) == STEPS:
            received[type(frame).__name__] += payload.nbytes
        deliver(link, frame, payload)

    monkeypatch.setattr(Link, "_pass_on", counting)
    fleet.error = lambda worker, step: math.nan if worker else 0.0  # so it soon gets only rare trials
    fleet.options = {"share_steps": "always"}
    size = sum(p.nbytes for p in fleet.train().parameters())
    assert size <= received["Reply"] + received["Model"] + received["WeightDeltaPiece"] < 1.5 * size
