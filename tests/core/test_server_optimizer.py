"""The settings of a torch optimizer at a server: laws, refusals, and large models."""

from dataclasses import dataclass

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.core.descent import Settings, with_settings
from offbeat.core.server import ParameterServer
from offbeat.core.server_optimizer import server_rule, with_server_rule
from offbeat.core.tree import leaves
from offbeat.kernels.vector import Vector, dense, evaluate, vectors
from offbeat.kernels.visits import transaction
from offbeat.names import read

pytestmark = pytest.mark.quick

TASK = ob.tasks.Digits(hidden=6, dtype="float64")


def net():
    model = TASK.net(6).double()
    nn.utils.vector_to_parameters(TASK.x0(), model.parameters())
    return model


def groups(model, **second):
    weights, biases = ([p for p in model.parameters() if (p.dim() > 1) == wide] for wide in (True, False))
    return [{"params": weights}, {"params": biases, "weight_decay": 0.0, **second}]


OPTIMIZERS = {
    "momentum": lambda m: torch.optim.SGD(groups(m, lr=0.02, momentum=0.5), 0.05, 0.9, weight_decay=0.01),
    "nesterov": lambda m: torch.optim.SGD(groups(m, lr=0.02), 0.05, 0.9, weight_decay=0.01, nesterov=True),
    "plain": lambda m: torch.optim.SGD(groups(m, lr=0.2), 0.1, weight_decay=0.01),
    "adam": lambda m: torch.optim.Adam(m.parameters(), 0.01, weight_decay=0.01),
    "adamw": lambda m: torch.optim.AdamW(groups(m, lr=0.003, betas=(0.5, 0.9), eps=1e-3), 0.01, weight_decay=0.3),
}


def plain_loop(make, steps, schedule=None):
    model = net()
    optimizer = make(model)
    scheduler = schedule and schedule(optimizer)
    for step in range(steps):
        inputs, targets = TASK.problem.minibatch(0, step)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        if scheduler:
            scheduler.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


EXACT = [
    *((method, name) for method in (ob.ASGD(), ob.GapAware(), ob.BackupWorkers()) for name in OPTIMIZERS),
    *((method, name) for method in (ob.DanaZero(), ob.DanaGA(), ob.MultiASGD()) for name in ("momentum", "adamw")),
    (ob.DanaDC(), "adam"),
    (ob.DCASGD(), "adamw"),
    (ob.StalenessAware(), "nesterov"),
    (ob.AsyncAdam(), "adamw"),
    (ob.GapAwareAdam(), "adam"),
    (ob.SSP(ob.DanaGA()), "adamw"),
    (ob.GapAware(correction=ob.GlobalGapPenalty()), "adamw"),
    (ob.AllReduce(), "adamw"),
    (ob.LocalSGD(period=5), "nesterov"),
]


@pytest.mark.parametrize(("method", "name"), EXACT, ids=lambda part: getattr(part, "name", part))
@pytest.mark.further
def test_one_worker_equals_the_optimizer_and_its_scheduler(method, name):
    def schedule(optimizer):  # it begins at 0
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(step / 3, 0.9**step))

    optimizer = OPTIMIZERS[name](net())
    scheduler = schedule(optimizer)
    run = ob.simulate(method, TASK, ob.Cluster(1), gradients=15, optimizer=optimizer, scheduler=scheduler)
    torch.testing.assert_close(run.x, plain_loop(OPTIMIZERS[name], 15, schedule), rtol=0, atol=1e-9)
    assert scheduler.last_epoch == 0
    assert repr(read(run.trace.header["method"])) == run.trace.header["method"]


@dataclass(frozen=True)
class Shortest(ob.Master):
    def move(self, x, shared, mine, d, lr):
        return x - lr * d, shared, mine


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_one_worker_of_a_master_with_nothing_but_a_move_equals_the_optimizer(name):
    run = ob.simulate(Shortest(), TASK, ob.Cluster(1), gradients=15, optimizer=OPTIMIZERS[name](net()))
    torch.testing.assert_close(run.x, plain_loop(OPTIMIZERS[name], 15), rtol=0, atol=1e-9)


@pytest.mark.parametrize("kind", [ob.DanaZero, ob.DanaGA, ob.NAGASGD, ob.GEM, ob.GapAware, ob.LWP])
def test_many_workers_with_the_settings_of_a_method_equal_that_method(kind):
    is_nesterov = getattr(kind, "looks_ahead", False)
    optimizer = torch.optim.SGD(net().parameters(), 0.02, 0.8, weight_decay=0.01, nesterov=is_nesterov)
    own = ob.simulate(kind(0.02, momentum=0.8, weight_decay=0.01), TASK, ob.Cluster(5), gradients=40)
    given = ob.simulate(kind(), TASK, ob.Cluster(5), gradients=40, optimizer=optimizer)
    torch.testing.assert_close(given.x, own.x, rtol=0, atol=1e-9)


def test_dana_with_adam_looks_ahead_to_where_the_momenta_of_the_others_lead():
    method = ob.ServerOptimizer(ob.DanaZero(), ob.Adam(0.1, betas=(0.9, 0.0), eps=1e-30))
    server, g = ParameterServer.start(method, torch.zeros(1, dtype=torch.float64)), torch.ones(1, dtype=torch.float64)
    for worker in range(2):
        server.join(worker)
    assert server.serve(0, g) == server.x()  # the other has no momentum yet
    sent = server.serve(1, g)
    assert float(server.x() - sent) == pytest.approx(0.1 / (1 - 0.9**2) * 0.9 * 0.1)


def test_the_gap_penalty_divides_decoupled_decay_like_the_gradient():
    def moved(decay, g):
        server = ParameterServer.start(
            ob.ServerOptimizer(ob.StalenessAware(), ob.AdamW(0.1, weight_decay=decay)), torch.ones(1).double()
        )
        server.join(0), server.join(1)
        for _ in range(4):
            server.serve(0, torch.zeros(1).double())
        before = server.x()
        server.serve(1, g)
        return float(1 - server.x() / before)

    assert moved(0.5, torch.zeros(1).double()) == pytest.approx(0.1 * 0.5 / 4)


def test_the_gain_follows_the_workers_that_are_present():
    method = ob.ServerOptimizer(ob.ASGD(), ob.SGD(1.0), gain=ob.ByWorkers(0.5, 2))
    server, moves = ParameterServer.start(read(repr(method)), torch.zeros(1)), []
    for worker in range(4):
        server.join(worker)
        moves.append(float(server.x() - server.serve(0, torch.ones(1))))
    server.leave(3), server.leave(2)
    moves.append(float(server.x() - server.serve(0, torch.ones(1))))
    assert moves == pytest.approx([0.5, 0.5, 1 / 3, 0.25, 0.5])


def test_the_gain_rises_over_the_warm_up():
    server = ParameterServer.start(ob.ServerOptimizer(ob.ASGD(), ob.SGD(1.0), warmup=4), torch.zeros(1))
    server.join(0)
    assert [float(server.x() - server.serve(0, torch.ones(1))) for _ in range(5)] == [0.25, 0.5, 0.75, 1, 1]


@pytest.mark.parametrize("method", [ob.DanaGA(), ob.GEM()], ids=lambda method: method.name)
def test_a_model_in_blocks_gets_the_same_numbers_and_is_never_copied_whole(method, monkeypatch):
    monkeypatch.setattr("offbeat.kernels.blocks.BLOCK", 8)
    rule = ob.Grouped(groups=(ob.AdamW(0.1), ob.AdamW(0.3, weight_decay=0.0)), spans=((13, 0), (3, 1), (14, 0)))
    x, generator = torch.linspace(-1, 1, 30).double(), torch.Generator().manual_seed(0)
    servers = [ParameterServer.start(with_server_rule(method, rule), t, transaction) for t in (x, Vector.of(x.clone()))]
    for server in servers:
        server.join(0), server.join(1)
    for visit in range(6):
        g = torch.randn(30, generator=generator).double()
        with monkeypatch.context() as patch:
            patch.setattr("offbeat.kernels.vector.dense", None)
            whole, blocked = servers[0].serve(visit % 2, g), servers[1].serve(visit % 2, Vector.of(g.clone()))
        evaluate((servers[1].state, servers[1].own, blocked))
        assert torch.equal(dense(blocked), whole)
    state = servers[1].state, servers[1].own
    assert len(vectors(state)) == sum(t.dim() for t in leaves(state))


REFUSED = [
    (ob.DanaZero(), lambda p: torch.optim.SGD(p, 0.1), "DanaZero acts on momentum, and SGD has none.*GapAware"),
    (ob.GEM(), lambda p: torch.optim.SGD(p, 0.1), "GEM matches the energy of momentum.*GapAware"),
    (ob.NAGASGD(), torch.optim.Adam, "NAGASGD is Nesterov momentum.*DanaZero"),
    (ob.GapAwareAdam(), lambda p: torch.optim.SGD(p, 0.1), "gap-aware-adam is Adam.*GapAware"),
    (ob.Downpour(), torch.optim.Adam, "Downpour has its own update rule at the workers.*DanaGA"),
    (ob.EASGD(0.1), torch.optim.Adam, "EASGD has its own update rule at the workers.*LocalSGD"),
    (ob.DanaGA(0.3), torch.optim.Adam, "DanaGA has lr = 0.3, and Adam has 0.001: remove the method"),
    (ob.DanaGA(momentum=0.5), torch.optim.Adam, "DanaGA has momentum = 0.5, and Adam has 0.9"),
    (ob.DanaGA(), torch.optim.RMSprop, "RMSprop is not supported.*LocalSGD"),
    (ob.DanaGA(), lambda p: torch.optim.Adam(p, amsgrad=True), "amsgrad = True.*LocalSGD"),
    (ob.DanaGA(), lambda p: torch.optim.Adam(list(p)[1:]), r"no parameter for 0.weight \(6, 64\)"),
]


@pytest.mark.parametrize(("method", "make", "message"), REFUSED)
def test_a_pair_without_meaning_is_refused_with_one_that_fits(method, make, message):
    with pytest.raises(ValueError, match=message):
        ob.simulate(method, TASK, gradients=1, optimizer=make(net().parameters()))


def test_a_simulation_refuses_what_it_cannot_follow():
    optimizer = torch.optim.Adam(net().parameters())
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=20)
    with pytest.raises(ValueError, match="has a scheduler, whose learning rates would be missing"):
        ob.simulate(ob.DanaGA(), TASK, gradients=9, optimizer=optimizer)
    with pytest.raises(ValueError, match="OneCycleLR changes more than the learning rate"):
        ob.simulate(ob.DanaGA(), TASK, gradients=9, optimizer=optimizer, scheduler=scheduler)


def test_groups_that_share_a_shape_are_told_apart_by_name():
    task = ob.tasks.Digits(hidden=10)
    named = list(task.net(10).named_parameters())

    def optimizer(pick):
        return torch.optim.SGD([{"params": pick(named[2:]), "lr": 0.5}, {"params": pick(named[:2])}], 0.1)

    with pytest.raises(ValueError, match=r"several groups .* the shape of 0\.bias"):
        ob.simulate(ob.ASGD(), task, gradients=1, optimizer=optimizer(lambda part: [p for _, p in part]))
    run = ob.simulate(ob.ASGD(), task, gradients=1, optimizer=optimizer(list))
    assert server_rule(read(run.trace.header["method"])).spans == ((650, 1), (110, 0))


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([], "settings for 0 groups"),
        ([[0.1, 0.9]], "settings for 1 groups"),
        ([Settings(-1.0, 0.9, 0, 0, 0)], "SGD.lr = -1.0"),
        ([Settings(0.1, 0.0, 0, 0, 0)], "is SGD without momentum, and the run's is SGD with momentum"),
    ],
)
def test_settings_that_change_more_than_numbers_are_refused(rows, message):
    with pytest.raises(ValueError, match=message):
        with_settings(ob.SGD(0.1, momentum=0.9), rows)
