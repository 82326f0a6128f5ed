"""The laws of the look-ahead and of HeLoCo, and MuLoCo as a recipe."""

import pytest
import torch
from torch.testing import assert_close

import offbeat as ob
from offbeat.core.server import ParameterServer
from offbeat.kernels.vector import Vector, dense, evaluate
from offbeat.runtime.protocol.hosting.admission import Needs

TASK, CLUSTER = ob.tasks.Digits(hidden=6, dtype="float64"), ob.Cluster(4, ob.Gamma(cv=0.3))


def model(method):
    return ob.simulate(method, TASK, CLUSTER, gradients=160).x


def test_without_corrections_heloco_is_the_look_ahead_and_without_momentum_that_is_local_sgd():
    assert torch.allclose(model(ob.HeLoCo(aligned=1, shrinking=0, turning=0)), model(ob.LookAhead()), rtol=0, atol=1e-9)
    assert not torch.equal(model(ob.HeLoCo(aligned=0.9)), model(ob.LookAhead()))
    plain = model(ob.LookAhead(outer_lr=0.5, weight=0.4, outer_momentum=0))
    assert_close(plain, model(ob.AsyncLocalSGD(outer_lr=0.2)), rtol=0, atol=1e-9)


def test_a_constant_move_ends_in_steps_of_one_plus_the_momentum_and_replies_look_ahead():
    server, move = ParameterServer.start(ob.LookAhead(), torch.zeros(1).double()), torch.ones(1).double()
    server.join(0), server.join(1)
    for _ in range(300):
        before = server.x()
        reply = server.serve(0, move)
    assert float(before - server.x()) == pytest.approx(0.7 * 1.9 / 2)
    assert float(server.x() - reply[0]) == pytest.approx(0.7 * 0.9 / 2)


def corrected(move, m):
    return ob.HeLoCo().correct(*(torch.tensor(t, dtype=torch.float64) for t in (move, m))).tolist()


def test_an_opposed_move_shrinks_along_the_momentum_only():
    share = 0.5 * 0.6 * 5 / (5 + 3 * 2)
    assert corrected([-3, 4], [2, 0]) == pytest.approx([-3 * (1 - share), 4])


def test_a_move_across_the_momentum_keeps_its_length_and_turns_towards_it():
    turn = 4 / (4 + 3 * 2)
    norm = (turn**2 + (1 - turn) ** 2) ** 0.5
    assert corrected([0, 4], [2, 0]) == pytest.approx([4 * turn / norm, 4 * (1 - turn) / norm])


@pytest.mark.parametrize(("move", "m"), [([3, 4], [2, 0]), ([0, 0], [2, 0]), ([3, 4], [0, 0])])
def test_an_aligned_move_stays_and_so_does_one_without_a_direction(move, m):
    assert corrected(move, m) == move


def test_each_tensor_is_corrected_by_itself_also_in_blocks(monkeypatch):
    monkeypatch.setattr("offbeat.kernels.blocks.BLOCK", 3)
    method = ob.HeLoCo().for_model(4, {"a": (2,), "b": (1, 2)})
    move, m = torch.tensor([-3.0, 4, 0, 4]).double(), torch.tensor([2.0, 0, 2, 0]).double()
    expected = corrected([-3, 4], [2, 0]) + corrected([0, 4], [2, 0])
    assert method.correct(move, m).tolist() == expected
    evaluate(blocked := method.correct(Vector.of(move), Vector.of(m)))
    assert dense(blocked).tolist() == pytest.approx(expected)


def test_the_host_has_two_vectors_for_any_number_of_workers():
    needs = Needs.of(ob.HeLoCo(), 1000, torch.float32, 0)
    assert (needs.shared, needs.per_worker) == (2 * needs.model, 0)


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this torch has no Muon")
def test_muloco_with_one_worker_and_no_outer_step_is_muon():
    def trained(wrap):
        torch.manual_seed(0)
        net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 8), torch.nn.Linear(8, 1))
        hidden, rest = [net[1].weight], [p for p in net.parameters() if p is not net[1].weight]
        for optimizers in [wrap(net, [torch.optim.Muon(hidden, 0.02), torch.optim.AdamW(rest, 1e-3)])] * 9:
            net(torch.randn(5, 4)).square().mean().backward()
            for optimizer in optimizers:
                optimizer.step()
            net.zero_grad()
        return torch.nn.utils.parameters_to_vector(net.parameters())

    def muloco(lr):
        return lambda net, both: [ob.Replica(net, ob.DiLoCo(period=3, outer_lr=lr, outer_momentum=0), optimizer=both)]

    plain = trained(lambda net, both: both)
    assert_close(trained(muloco(1.0)), plain, rtol=0, atol=1e-6)
    assert not torch.allclose(trained(muloco(0.5)), plain, atol=1e-3)
