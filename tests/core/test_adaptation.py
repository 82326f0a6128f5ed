"""The rule of ``--adapt`` for each kind of method and of optimizer."""

import pytest

import offbeat as ob
from offbeat.core.adaptation import adapted
from offbeat.core.descent import Tempo
from offbeat.names import method_of


@pytest.mark.parametrize(
    ("names", "adaptive", "momentum", "plain"),
    [
        ("asgd dana-zero dana-slim overlap(DanaZero())", (0.25, 4), (0.25, 1), (0.25, 1)),
        ("gap-aware dana-ga gem server-optimizer(GEM())", (3, 16), (1, 1), (1, 1)),
        ("all-reduce local-sgd slowmo easgd pull-gossip push-gossip sgp", (3, 16), (3, 1), (1, 1)),
        ("auto added-moves diloco bmuf", (1, 1), (1, 1), (1, 1)),
    ],
)
def test_sixteen_workers(names, adaptive, momentum, plain):
    for name in names.split():
        found = [adapted(method_of(name), 16, kind) for kind in ("adaptive", "momentum", "plain")]
        assert found == [adaptive, momentum, plain], name


@pytest.mark.parametrize("method", [ob.DanaZero(), ob.GEM(), ob.AllReduce()], ids=lambda method: method.name)
@pytest.mark.parametrize("kind", ["adaptive", "momentum", "plain"])
def test_one_worker_keeps_the_recipe(method, kind):
    assert adapted(method, 1, kind) == Tempo()


def test_a_gain_rises_over_the_first_steps_of_each_worker():
    assert [adapted(ob.GEM(), 4, "adaptive", step).lr_factor for step in (0, 150, 300, 900)] == [1, 2, 3, 3]
    assert [adapted(ob.AllReduce(), 4, "momentum", step).lr_factor for step in (0, 150, 300)] == [1, 1.5, 2]
    assert adapted(ob.DanaZero(), 8, "plain", 0).lr_factor == 0.5


@pytest.mark.parametrize(
    ("name", "due"),
    [
        ("all-reduce", [Tempo(3.0, 16), Tempo(3.0, 1), Tempo()]),
        ("gem", [Tempo(1.0, 2), Tempo(), Tempo()]),
        ("dana-ga", [Tempo(1.0, 2), Tempo(), Tempo()]),
        ("dana-zero", [Tempo(0.25, 1)] * 3),
    ],
)
def test_the_default_rule_is_the_full_one_only_for_a_mean(name, due):
    assert [adapted(method_of(name), 16, kind, is_full=False) for kind in ("adaptive", "momentum", "plain")] == due
