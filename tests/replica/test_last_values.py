"""Weights that scripts set after their last steps are in the result exactly, on every path and way out."""

import gc
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.core import compression
from offbeat.runtime.protocol.config import RunConfig
from tests.support.census import use_small_blocks
from tests.support.virtual_runs import compute

SIZE, STEPS = 1024, 90
CODED = ob.AddedMoves(bits=0.31, overlap=True, seconds=0.02)
METHODS = {
    "automatic": ob.AddedMoves(),
    "coded": CODED,
    "gradients to a server": ob.GapAware(),
    "moves to a server": ob.methods.AsyncLocalSGD(period=4),
    "peers": ob.methods.LocalSGD(period=4),
}
TAKE_EDITS = [name for name in METHODS if name != "gradients to a server"]
KEPT = torch.arange(SIZE) % 3 > 0

pytestmark = pytest.mark.usefixtures("_sizes")


@pytest.fixture(params=["small", "in blocks"])
def _sizes(request, monkeypatch):
    if request.param == "in blocks":
        use_small_blocks(monkeypatch, 256)
        monkeypatch.setattr(compression, "CHUNK", 512)


class Script:
    """Minibatch i moves all pruned weights, and weight 3 i + 1."""

    def __init__(self, method, run=None, worker=0):
        self.model = nn.ParameterDict({"w": torch.zeros(SIZE), "b": torch.zeros(300)})
        self.w, optimizer = self.model["w"], torch.optim.SGD(self.model.parameters(), 0.5)
        rendezvous = run and run.rendezvous(worker)
        self.replica = ob.Replica(self.model, method, optimizer=optimizer, rendezvous=rendezvous, watchdog=False)

    def step(self, i):
        (self.w[3 * i + 1] + self.w[~KEPT].sum() + self.model["b"].sum() / 7).backward()
        compute(self.replica, 0.002)
        self.replica.step()

    def train(self, after_step=lambda: None):
        for i in self.replica.steps(STEPS):
            self.step(i)
            after_step()

    def load(self, value):
        self.model.load_state_dict({"w": torch.full((SIZE,), value), "b": torch.full((300,), value)})


def launch(clock, method, work, workers=3):
    """The run and its model, after ``work`` was called with the script of each worker, once all have joined."""
    run, joined = clock.serve(RunConfig(method, workers=workers, beat=0.05)), clock.barrier(workers)

    def script(worker):
        made = Script(method, run, worker)
        joined()
        work(made)

    clock.map(script, range(workers))
    run.join()
    return run, torch.load(run.folder / "model.pt")


def values(model):
    return torch.cat([t.detach() for t in model.values()]).unique().tolist()


def end_of_with(script):
    with script.replica:
        pass


WAYS_OUT = {
    "finish": lambda script: script.replica.finish(),
    "leave": lambda script: script.replica.leave(),
    "with": end_of_with,
    "exit": lambda script: script.replica._manager.guard._exit(),
}


@pytest.mark.parametrize(
    ("name", "way"), [*((name, "finish") for name in METHODS), *(("automatic", way) for way in list(WAYS_OUT)[1:])]
)
def test_what_all_workers_load_is_the_result(clock, name, way):
    finished = []

    def work(script):
        script.train()
        script.load(0.75)
        WAYS_OUT[way](script)
        finished.append(values(script.model))

    run, result = launch(clock, METHODS[name], work)
    assert values(result) == [0.75]
    assert finished == [[0.75]] * 3
    assert not run.trace().shortfalls


def test_what_all_workers_load_is_the_result_if_their_replicas_are_collected(serve):
    """They leave from real threads."""
    run = serve(RunConfig(METHODS["automatic"], workers=3, beat=0.05))
    scripts = [Script(METHODS["automatic"], run, worker) for worker in range(3)]
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(Script.train, scripts))
    for script in scripts:
        script.load(0.75)
        del script.replica
        gc.collect()
        script.load(9.0)  # the model is the script's own again
    run.join()
    assert values(torch.load(run.folder / "model.pt")) == [0.75]
    assert [values(script.model) for script in scripts] == [[9.0]] * 3
    assert not run.trace().shortfalls


@pytest.mark.parametrize("name", METHODS)
def test_what_one_worker_loads_is_the_result_of_all(clock, name):
    finished = []

    def work(script):
        script.train()
        if script.replica.id == 1:
            script.load(0.75)
        script.replica.finish()
        finished.append(values(script.model))

    assert values(launch(clock, METHODS[name], work)[1]) == [0.75]
    assert finished == [[0.75]] * 3


@pytest.mark.parametrize("name", METHODS)
def test_alone_a_load_outlasts_finish(name):
    script = Script(METHODS[name])
    script.train()
    script.load(0.75)
    script.replica.finish()
    assert values(script.model) == [0.75]


@pytest.mark.parametrize("loop", ["break", "range"])
def test_a_load_counts_where_no_pass_has_ended(clock, loop):
    def work(script):
        for count, i in enumerate(script.replica.steps(STEPS) if loop == "break" else range(STEPS)):
            script.step(i)
            if count == 10:
                break
        stopped()
        script.load(0.75)
        script.replica.leave()

    stopped = clock.barrier(3)
    assert values(launch(clock, CODED, work)[1]) == [0.75]


@pytest.mark.parametrize("name", ["automatic", "peers"])
def test_loads_that_contradict_each_other_are_reported_and_the_main_worker_has_its_way(clock, name):
    def work(script):
        script.train()
        script.load(1.0 + script.replica.id)
        script.replica.finish()

    run, result = launch(clock, METHODS[name], work, 2)
    assert values(result) == [1.0]
    (text,) = run.trace().shortfalls
    assert text.startswith("workers 0 and 1 have set 1,324 weights to different values")


def test_a_load_is_given_up_if_the_others_train_on(clock):
    left = []

    def work(script):
        for i in script.replica.steps(STEPS):
            script.step(i)
            if script.replica.id == 0:
                break
            clock.wait_until(lambda: left, "the end of worker 0")
        if script.replica.id == 0:
            script.load(0.75)
        script.replica.leave()
        left.append(True)

    run, result = launch(clock, ob.AddedMoves(), work, 2)
    assert 0.75 not in values(result)
    assert any("other workers have trained on" in text for text in run.trace().shortfalls)


@pytest.mark.parametrize("through_data", [False, True], ids=["in place", "through data"])
@pytest.mark.parametrize("name", TAKE_EDITS)
@pytest.mark.usefixtures("no_warm_up")  # it would halve what the first minibatches move
def test_a_mask_holds_and_the_other_weights_have_every_minibatch(clock, name, through_data):
    def work(script):
        def prune():
            with torch.no_grad():
                (script.w.data if through_data else script.w).mul_(KEPT)

        script.train(prune)
        script.replica.leave()

    run, result = launch(clock, METHODS[name], work, 2)
    assert not result["w"][~KEPT].any()
    assert result["w"][1 : 3 * STEPS : 3].max() < -0.1
    assert not run.trace().shortfalls


def test_the_values_of_a_worker_that_has_left_survive_the_host(clock):
    method, config = ob.AddedMoves(), RunConfig(ob.AddedMoves(), workers=2, beat=0.05)
    run = clock.serve(config)
    script = Script(method, run)
    script.train()
    script.load(0.75)
    script.replica.leave()
    run.stop()
    assert values(clock.serve(config, resume=True).server.model()) == [0.75]


def test_a_model_that_is_only_cast_or_read_sets_nothing(clock):
    def work(script):
        script.train()
        script.replica.model_state()
        script.model.double()
        script.replica.leave()

    run, _ = launch(clock, ob.AddedMoves(), work, 2)
    assert not any("has set after" in line for line in run.log_lines)
