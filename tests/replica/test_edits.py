"""Changes that a script makes to the parameters of its replica between two steps: they are taken over, or refused."""

import copy
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import prune

import offbeat as ob
from offbeat.core.server import ParameterServer
from offbeat.core.tree import leaves
from offbeat.names import read
from offbeat.parameter_server.standalone import StandalonePeer
from offbeat.replica.optim.user_rule import with_rule
from offbeat.runtime.protocol.config import RunConfig
from offbeat.simulator.replay import replay
from tests.support.runs import make_logger
from tests.support.small import LOCAL_STEP_METHODS, net, random_inputs, vector, with_blocks_of_three
from tests.support.virtual_runs import Clock

pytestmark = pytest.mark.usefixtures("each_size")


def fill(module: nn.Module, value: float) -> None:
    module.load_state_dict({name: torch.full_like(t, value) for name, t in module.state_dict().items()})


def set_zero_gradients(module: nn.Module) -> None:
    """Set all gradients to 0, at which no method moves the model."""
    for p in module.parameters():
        p.grad = torch.zeros_like(p)


# ---------------------------------------------------------------- the handler


def initial_state(method: ob.Method, x: Tensor) -> Any:
    """A worker's state at ``x``."""
    return method.init(ParameterServer.start(method, x).join(0) if isinstance(method, ob.ServerMethod) else x)


@pytest.mark.parametrize("begins", [True, False])
@pytest.mark.parametrize("cls", ob.methods.all_methods(), ids=lambda cls: cls.name)
def test_the_state_of_a_worker_takes_over_the_model_that_its_script_has_set(cls: type[ob.Method], begins: bool) -> None:
    """The new state has exactly that model, and the shapes and dtypes of the old one, which does not change."""
    method = with_blocks_of_three(cls)
    w = initial_state(method, torch.linspace(-1, 1, 6, dtype=torch.float64))
    for _ in range(2):
        w = method.local(w, torch.ones(6, dtype=torch.float64))
    before, x = copy.deepcopy(leaves(w)), torch.arange(6, dtype=torch.float64)
    moved = method.moved(w, x, begins)
    assert all(torch.equal(a, b) for a, b in zip(leaves(w), before, strict=True))
    if moved is not None:
        torch.testing.assert_close(method.params(moved), x, rtol=0, atol=1e-12)
        assert [(t.shape, t.dtype) for t in leaves(moved)] == [(t.shape, t.dtype) for t in before]
    is_possible = not issubclass(cls, ob.core.method.GradientServer | ob.methods.AllReduce | ob.methods.Downpour)
    if cls not in (ob.SSP, ob.Overlap, ob.Rounded, ob.Ringmaster):  # these do what their inner method does
        assert (moved is not None) == is_possible


def test_an_edit_keeps_the_weight_of_push_sum_and_the_momentum_of_eamsgd() -> None:
    x = torch.tensor([1.0, 2.0])
    sgp = ob.methods.SGP()
    w, _ = sgp.send(sgp.init(x), {1: 0.75}, 0.25)
    moved = sgp.moved(w, 2 * x, True)
    assert (moved.weight, moved.x.tolist()) == (0.25, [0.5, 1.0])
    eamsgd = ob.methods.EAMSGD(lr=0.1, momentum=0.5)
    v = eamsgd.local(initial_state(eamsgd, x), torch.ones(2))
    assert eamsgd.moved(v, x, False).v is v.v


def test_an_edit_moves_the_slow_state_only_at_the_beginning_of_a_block() -> None:
    method, x = ob.methods.DiLoCo(period=4), torch.tensor([1.0])
    w = method.init(x)
    assert method.moved(w, 5 * x, True).slow.x == 5
    assert method.moved(w, 5 * x, False).slow.x == 1


def test_an_edit_is_added_to_the_state_of_a_peer_that_was_visited_meanwhile() -> None:
    method, x = ob.methods.ADPSGD(), torch.tensor([1.0, 2.0])
    driver = StandalonePeer(method, x, make_logger())
    driver.step(torch.zeros(2), 0.0)
    driver.node.state, _ = method.meet(driver.node.state, torch.tensor([5.0, 2.0]))
    assert driver.accept_edit(torch.tensor([1.0, 7.0]), x)
    assert driver.x.tolist() == method.params(driver.node.state).tolist() == [3.0, 7.0]


# ---------------------------------------------------------------- without a run


@pytest.mark.parametrize("own_optimizer", [True, False], ids=["torch.optim", "rule"])
@pytest.mark.parametrize("cls", ob.methods.all_methods(), ids=lambda cls: cls.name)
@pytest.mark.sweep
def test_a_worker_without_a_run_begins_with_the_weights_that_its_script_loads(
    cls: type[ob.Method], own_optimizer: bool
) -> None:
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1) if own_optimizer else None
    if own_optimizer and with_rule(cls(), ob.SGD()) is None:
        pytest.skip("its workers take no steps of their own")
    replica = ob.Replica(model, with_blocks_of_three(cls), optimizer=optimizer)
    fill(model, 7.0)
    for _ in range(8):
        set_zero_gradients(model)
        replica.step()
        torch.testing.assert_close(vector(model), torch.full_like(vector(model), 7.0), rtol=0, atol=1e-3)
    replica.leave()


@pytest.mark.parametrize("own_optimizer", [True, False], ids=["torch.optim", "rule"])
@pytest.mark.parametrize("cls", LOCAL_STEP_METHODS, ids=lambda cls: cls.name)
@pytest.mark.sweep
def test_weights_that_are_clipped_after_each_step_stay_clipped(cls: type[ob.Method], own_optimizer: bool) -> None:
    """So the model that is shipped after a pass and at the end is clipped as well."""
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05) if own_optimizer else None
    replica = ob.Replica(model, with_blocks_of_three(cls), optimizer=optimizer)

    def step_and_clip(x: Tensor) -> None:
        (model(x).mean() - model(x + 1).mean()).backward()
        replica.step()
        with torch.no_grad():
            for p in model.parameters():
                p.data.clamp_(-0.05, 0.05)

    for x in replica.shard([random_inputs(k) for k in range(31)]):
        step_and_clip(x)
    bound = 0.05 if not issubclass(cls, ob.methods.AsyncLocalSGD) else 0.2  # its server goes only a quarter of the way
    assert float(vector(model).abs().max()) <= bound
    step_and_clip(random_inputs(31))
    replica.leave()
    assert float(replica.worker.master().abs().max()) <= bound


@pytest.mark.parametrize("cls", [ob.methods.DanaZero, ob.methods.ASGD, ob.methods.AllReduce, ob.methods.Downpour])
def test_weights_that_a_method_cannot_take_over_are_refused_until_they_are_restored(cls: type[ob.Method]) -> None:
    model = net()
    replica = ob.Replica(model, cls())

    def step() -> None:
        model(random_inputs(0)).square().mean().backward()
        replica.step()

    step()
    before = vector(model)
    with torch.no_grad():
        model[2].bias.add_(1)
    error = rf"parameter 2\.bias was changed by .* {cls.__name__} cannot .* before you create the Replica.*LocalSGD\(period=1\)"
    for _ in range(2):
        with pytest.raises(RuntimeError, match=error):
            step()
    with torch.no_grad():
        model[0].weight.mul_(2)
    with pytest.raises(RuntimeError, match=r"parameter 0\.weight \(and 1 more\)"):
        list(replica.shard([]))
    nn.utils.vector_to_parameters(before.clone(), model.parameters())
    step()
    replica.leave()


def test_a_state_that_is_loaded_between_two_passes_is_taken_over() -> None:
    model = net()
    replica = ob.Replica(model, ob.methods.SGP())
    for x in replica.shard([random_inputs(0), random_inputs(1)]):
        model(x).square().mean().backward()
        replica.step()
    fill(model, 7.0)
    for _ in replica.shard([random_inputs(0)]):
        assert vector(model).tolist() == [7.0] * len(vector(model))
    replica.leave()


def test_model_state_has_what_a_script_loads_after_its_last_pass() -> None:
    """For example the best weights so far. If the model belongs to a server, it stays as it is."""
    for method, loaded in ((ob.methods.SGP(), True), (ob.methods.LocalSGD(period=2), True), (ob.methods.ASGD(), False)):
        model = net()
        replica = ob.Replica(model, method)
        for x in replica.shard([random_inputs(0), random_inputs(1)]):
            model(x).square().mean().backward()
            replica.step()
        fill(model, 7.0)
        assert all(bool((t == 7.0).all()) == loaded for t in replica.model_state().values())
        replica.leave()
        assert vector(model).tolist() == [7.0] * len(vector(model))


# ---------------------------------------------------------------- in a run


@pytest.mark.parametrize("steps", [3, 4], ids=["within a period", "after a message"])
def test_an_edit_after_the_last_step_of_a_loop_without_passes_is_the_result(steps: int, clock: Clock) -> None:
    run, model = clock.serve(run_config(ob.methods.AsyncLocalSGD(period=2))), net()
    replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1), rendezvous=run.rendezvous(0))
    for step in range(steps):
        model(random_inputs(step)).sum().backward()
        replica.step()
    fill(model, 700.0)
    replica.finish()
    assert vector(model).unique().tolist() == [700.0]


def test_the_steps_before_a_last_gradient_that_is_not_finite_are_handed_in(clock: Clock) -> None:
    run, model = clock.serve(run_config(ob.methods.AsyncLocalSGD(period=4))), net()
    before = vector(model).clone()
    replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1), rendezvous=run.rendezvous(0))
    for factor in 1.0, torch.nan:
        (factor * model(random_inputs(0)).sum()).backward()
        replica.step()
    replica.finish()
    assert vector(model).isfinite().all()
    assert not torch.equal(vector(model), before)


def run_config(method: ob.Method, workers: int = 1) -> RunConfig:
    return RunConfig(method, None, workers, seed=0, transport="tcp")


def test_in_a_run_with_a_server_a_state_must_be_loaded_before_the_replica_is_made(clock: Clock) -> None:
    """Other workers may have the server's weights already. Changes after the first step are taken over."""
    run = clock.serve(run_config(ob.methods.AsyncLocalSGD(ob.SGD(0.1), period=2)))
    model = net()
    replica = ob.Replica(model, rendezvous=run.rendezvous(0))
    start = vector(model)
    fill(model, 7.0)
    set_zero_gradients(model)
    with pytest.raises(RuntimeError, match="before you create the Replica"):
        replica.step()
    nn.utils.vector_to_parameters(start.clone(), model.parameters())
    for k in range(4):
        set_zero_gradients(model)
        replica.step()
        if k == 0:
            fill(model, 7.0)
    torch.testing.assert_close(run.x(), start + 0.25 * (7 - start))
    replica.leave()
    run.join()


def begin_pass(replica: ob.Replica) -> None:
    """Begin a pass over the data, and take its first step."""
    for _ in replica.steps(1000):
        set_zero_gradients(replica.model)
        replica.step()
        break


@pytest.mark.parametrize(
    "method",
    [
        ob.methods.DanaZero(lr=0.1),
        ob.methods.AsyncLocalSGD(ob.SGD(0.1), period=1),
        ob.methods.DecoupledDiLoCo(ob.SGD(0.1), period=2, fragments=2, grace=0.0),
    ],
    ids=["dana", "async-local", "fragments"],
)
def test_a_run_begins_with_the_state_that_the_main_worker_loads_before_the_first_pass(
    clock: Clock, method: ob.Method
) -> None:
    """A worker that comes to its first pass earlier waits, and joins again with these weights.

    Weights that a worker loads after the run has begun are replaced by those of the run.
    """
    run = clock.serve(run_config(method, 3))
    models = [net() for _ in range(3)]
    first, second = (ob.Replica(models[i], rendezvous=run.rendezvous(i)) for i in range(2))
    fill(models[1], 5.0)
    early = clock.start(begin_pass, second)
    clock.sleep(1.0)
    assert not early.done()
    fill(models[0], 7.0)
    begin_pass(first)
    assert any("worker 0 has loaded weights before the run's first gradient" in line for line in run.log_lines)
    early.result()
    third = ob.Replica(models[2], rendezvous=run.rendezvous(2))
    fill(models[2], 3.0)
    begin_pass(third)
    torch.testing.assert_close(run.x(), torch.full_like(run.x(), 7.0))
    for model in models:
        torch.testing.assert_close(vector(model), torch.full_like(run.x(), 7.0))
    for replica in (first, second, third):
        replica.leave()
    run.join()


def test_weights_that_are_not_finite_are_refused_before_the_first_pass(clock: Clock) -> None:
    run = clock.serve(run_config(ob.methods.ASGD(lr=0.1)))
    model = net()
    replica = ob.Replica(model, rendezvous=run.rendezvous(0))
    fill(model, float("nan"))
    with pytest.raises(ValueError, match="weights that the worker's script has set are not finite"):
        begin_pass(replica)
    fill(model, 1.0)
    begin_pass(replica)
    replica.leave()


def test_the_weights_that_the_script_of_a_late_peer_loads_are_not_used(
    clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    """They may be those of an old checkpoint, from which a restarted script resumes."""
    run = clock.serve(
        RunConfig(ob.methods.LocalSGD(ob.Local(ob.SGD(0.1)), period=1), workers=1, seed=1)
    )  # does not wait for the second
    models = [net(), net()]
    first = ob.Replica(models[0], run.server.config.method, rendezvous=run.rendezvous(0))
    fill(models[0], 7.0)
    begin_pass(first)
    finished = list[bool]()

    def train() -> None:
        while not finished:
            clock.sleep(0.001)
            set_zero_gradients(models[0])
            first.step()
        first.leave()

    training = clock.start(train)
    second = ob.Replica(models[1], run.server.config.method, rendezvous=run.rendezvous(1))
    fill(models[1], 3.0)
    begin_pass(second)
    assert "the weights that the script of worker 1 has loaded are not used" in caplog.text
    finished.append(True)
    second.leave()
    training.result()
    run.join()
    for model in models:
        torch.testing.assert_close(vector(model), torch.full_like(vector(model), 7.0))


def test_peers_average_the_weights_that_their_scripts_have_set(clock: Clock) -> None:
    run = clock.serve(RunConfig(ob.methods.LocalSGD(ob.Local(ob.SGD(0.1)), period=2), workers=2, seed=1))
    results: dict[int, Tensor] = {}

    def train(worker: int) -> None:
        model = net()
        replica = ob.Replica(model, run.server.config.method, rendezvous=run.rendezvous(worker))
        fill(model, 6.0 + worker)
        for _ in range(2):
            set_zero_gradients(model)
            replica.step()
        results[worker] = vector(model)
        replica.leave()

    clock.map(train, range(2))
    run.join()
    x, trace = run.x(), run.trace()
    for end in (*results.values(), x):
        torch.testing.assert_close(end, torch.full_like(end, 6.5))
    with pytest.raises(ValueError, match=r"has set its parameters by itself in step 0.* cannot be replayed"):
        replay(trace, run.server.config.method, ob.tasks.Quadratic(d=len(x)))


def test_a_process_cannot_have_two_replicas_with_the_same_number(clock: Clock) -> None:
    """Otherwise the host would dismiss each of the two for the other one, at each step."""
    run = clock.serve(run_config(ob.methods.ASGD(lr=0.1)))
    first = ob.Replica(net(), rendezvous=(same := run.rendezvous(0)))
    with pytest.raises(RuntimeError, match=r"is worker 0 of the run already.*Replica\(\[a, b\]\).*one launch for each"):
        ob.Replica(net(), rendezvous=same)
    first.leave(done=False)
    second = ob.Replica(net(), rendezvous=same)
    set_zero_gradients(second.model)
    second.step()
    second.leave()
    run.join()


def test_two_replicas_without_a_run_do_not_affect_each_other() -> None:
    models = [net(), net()]
    replicas = [ob.Replica(model, ob.methods.ASGD(lr=0.1)) for model in models]
    fill(models[0], 1.0)
    fill(models[1], 2.0)
    for model, replica in zip(models, replicas, strict=True):
        set_zero_gradients(model)
        replica.step()
    assert [float(vector(model).mean()) for model in models] == [1.0, 2.0]
    for replica in replicas:
        replica.leave()


# ---------------------------------------------------------------- other parameters


def unfreeze(model: nn.Sequential) -> None:
    model[0].requires_grad_(True)


def grow(model: nn.Sequential) -> None:
    model.append(nn.Linear(2, 1).double())


def swap(model: nn.Sequential) -> None:
    model[2] = nn.Linear(4, 2).double()


def assign(model: nn.Sequential) -> None:
    model.load_state_dict({name: torch.zeros_like(t) for name, t in model.state_dict().items()}, assign=True)


@pytest.mark.parametrize(
    ("change", "parameters"),
    [
        (unfreeze, r"0\.weight, 0\.bias"),
        (grow, r"3\.weight, 3\.bias"),
        (swap, r"2\.weight"),
        (assign, r"2\.weight, 2\.bias"),
    ],
)
@pytest.mark.parametrize("own_optimizer", [True, False], ids=["torch.optim", "rule"])
def test_trainable_parameters_that_the_replica_does_not_know_are_refused(
    change: Callable[[nn.Sequential], None], parameters: str, own_optimizer: bool
) -> None:
    model = net()
    model[0].requires_grad_(False)
    optimizer = torch.optim.SGD(model[2].parameters(), lr=0.1) if own_optimizer else None
    replica = ob.Replica(model, ob.methods.LocalSGD(), optimizer=optimizer)
    model(random_inputs(0)).sum().backward()
    replica.step()
    change(model)
    model(random_inputs(0)).sum().backward()
    with pytest.raises(
        RuntimeError, match=rf"Sequential has trainable parameters .*{parameters}.* Add or replace parameters before"
    ):
        replica.step()
    replica.leave()


def test_a_parameter_may_move_within_its_module_but_not_be_removed() -> None:
    model = net()
    replica = ob.Replica(model, ob.methods.LocalSGD())
    prune.l1_unstructured(model[0], "weight", amount=0.5)  # type: ignore[no-untyped-call]
    start = model[0].weight_orig.detach().clone()
    for k in range(3):
        model(random_inputs(k)).sum().backward()
        replica.step()
    assert not torch.equal(model[0].weight_orig, start)
    del model[2].bias
    with pytest.raises(RuntimeError, match="1 parameters that Sequential had"):
        replica.step()
    replica.leave()


@pytest.mark.parametrize("method", [ob.methods.LocalSGD(period=2, buffering="average"), ob.methods.AllReduce()])
def test_a_parameter_that_is_frozen_later_is_not_stepped_by_the_users_optimizer(method: ob.Method) -> None:
    """Averages of buffers keep their length, and a new incarnation of the worker can use the optimizer again."""
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=0.1, momentum=0.9)
    replica = ob.Replica(model, method, optimizer=optimizer)
    for k in range(6):
        model(random_inputs(k)).sum().backward()
        replica.step()
        if k == 2:
            model[0].requires_grad_(False)
            before = model[0].weight.clone()
    assert torch.equal(model[0].weight, before)
    adapted = replica._manager.binding(ob.methods.LocalSGD())
    assert [len(t) for t in adapted.slots(adapted.init(replica.flat.held))] == [len(replica.flat.held)]  # type: ignore[attr-defined]
    replica.leave()


def test_complex_parameters_are_refused() -> None:
    model = nn.ParameterDict({"filter": torch.zeros(3, dtype=torch.complex64)})
    with pytest.raises(ValueError, match=r"complex parameters \(filter\).*torch\.view_as_real"):
        ob.Replica(model, ob.methods.DanaZero())


# ---------------------------------------------------------------- numbers


@pytest.mark.parametrize("number", [np.float32, np.float64], ids=["float32", "float64"])
def test_numbers_of_numpy_are_printed_as_plain_numbers(number: type) -> None:
    """Otherwise the other end of a connection could not read a method from its repr."""
    method = ob.methods.SlowMo(
        ob.Local(ob.Adam(number(0.5), betas=(number(0.5), number(0.75)), eps=number(0.125))),
        period=np.int64(3),
        beta=number(0.25),
    )
    expected = ob.methods.SlowMo(ob.Local(ob.Adam(0.5, betas=(0.5, 0.75), eps=0.125)), period=3, beta=0.25)
    assert repr(method) == repr(expected)
    assert read(repr(method)) == method == expected
    assert repr(ob.methods.DanaZero(lr=number(0.5), momentum=number(0.5))) == repr(
        ob.methods.DanaZero(0.5, momentum=0.5)
    )
    assert repr(number(0.5) * ob.Warmup(np.int64(5))) == repr(0.5 * ob.Warmup(5))
