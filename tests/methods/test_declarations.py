"""What a method declares about its handlers is what they do."""

from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat.core.lr import with_rule
from offbeat.core.periodic import PeriodicMethod
from offbeat.replica.optim.user_rule import _passes_gradient, takes_rule

m = ob.methods
WITH_SUMS = ob.GapAware(correction=m.GlobalGapPenalty())
METHODS = [
    *(cls() for cls in m.all_methods()),
    WITH_SUMS,
    *(wrap(WITH_SUMS) for wrap in (m.Rounded, m.Overlap, m.Compressed, m.Ringmaster, ob.ServerOptimizer)),
    m.Rounded(m.Compressed(m.AsyncLocalSGD())),
    m.SlowMo(m.SGP()),
    m.SlowMo(m.AllReduce()),
]


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
def test_declarations_are_true(method: ob.Method) -> None:
    x = torch.ones(24)
    if takes_rule(method):
        assert with_rule(method, ob.SGD()).passes_gradient == _passes_gradient(method)
    if isinstance(method, PeriodicMethod):
        members = tuple(range(8))
        averages = method.contribute(method.init(x)) is not None and method.group(0, members) == members
        assert averages or not method.averages_all
    if isinstance(method, ob.ServerMethod):
        assert method.compressed == (method.packed(1001) != 1001)
        method = method.for_probe(len(x))
        s, own, reply = method.admit(method.init_server(x))
        assert method.has_sums == bool(method.sums(s, own, method.push(method.local(method.init(reply), x))))


def test_a_method_whose_packed_changes_nothing_can_have_several_servers() -> None:
    class Unchanged(m.ASGD):
        def packed(self, size: int) -> int:
            return size

    assert Unchanged().divisible


def test_a_subclass_with_its_own_handler_does_not_inherit_what_was_declared_of_it() -> None:
    @dataclass(frozen=True)
    class Changed(m.LocalSGD):
        def local(self, w: Any, g: Tensor) -> Any:
            return super().local(w, 2 * g)

        def contribute(self, w: Any) -> None:
            return None

    @dataclass(frozen=True)
    class Declared(Changed):
        passes_gradient = False

    plain = m.LocalSGD()
    assert (plain.in_place, plain.passes_gradient, plain.averages_all) == (True, True, True)
    assert (Changed().in_place, Changed().passes_gradient, Changed().averages_all) == (False, None, False)
    assert Declared().passes_gradient is False
