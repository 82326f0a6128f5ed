"""`ParameterServer` without connections: a visit that fails changes nothing, and learning rates take effect at once."""

from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat.core.server import Handler, NotFinite, ParameterServer
from offbeat.core.tree import leaves

pytestmark = pytest.mark.quick

X0 = torch.linspace(-1, 1, 5, dtype=torch.float64)
METHODS: list[ob.ServerMethod] = [
    ob.methods.ASGD(0.5),
    ob.methods.DanaZero(0.5),
    ob.methods.GEM(0.5),
    ob.methods.SSP(ob.methods.DCASGD(0.5)),
    ob.methods.BackupWorkers(ob.SGD(0.5)),
]


def state_of(server: ParameterServer) -> tuple[Any, ...]:
    """Everything that a visit may change."""
    tensors = [t.clone() for t in leaves((server.state, server.own))]
    return (
        server.version,
        dict(server.base_version),
        dict(server.reply_version),
        dict(server.clock),
        list(server.waiting),
        tensors,
    )


def equal(a: tuple[Any, ...], b: tuple[Any, ...]) -> bool:
    return a[:-1] == b[:-1] and all(torch.equal(s, t) for s, t in zip(a[-1], b[-1], strict=True))


def refusal(server: ParameterServer, msg: Tensor) -> str:
    """The reason with which a server of two workers refuses ``msg``. Checks that this changes nothing."""
    for k in range(8):  # some methods only change the model after messages of all workers
        before = state_of(server)
        try:
            server.visit(k % 2, msg)
        except NotFinite as error:
            assert equal(state_of(server), before)
            return str(error)
    raise AssertionError("the server has accepted all messages")


@pytest.mark.parametrize("method", METHODS, ids=lambda m: m.name)
@pytest.mark.parametrize("bad", [float("nan"), float("inf"), 1.7e308], ids=str)
def test_a_refused_visit_changes_nothing(method: ob.ServerMethod, bad: float) -> None:
    """Neither the message nor the model after it may have values that are not finite."""
    server = ParameterServer.start(method, X0 * 1e308)
    for worker in range(2):
        server.join(worker)
    reason = "the model would no longer be finite" if bad < float("inf") else "the message is not finite"
    assert refusal(server, torch.full_like(X0, -bad)) == reason


def test_a_visit_whose_handler_raises_changes_nothing() -> None:
    """Including the version of the model, and the list of waiting workers."""

    def broken(method: ob.ServerMethod) -> Handler:
        def serve(s: Any, own: Any, msg: Any) -> Any:
            raise RuntimeError("no room")

        return serve

    server = ParameterServer.start(ob.methods.SSP(), X0, broken)
    server.join(0)
    before = state_of(server)
    with pytest.raises(RuntimeError, match="no room"):
        server.visit(0, X0)
    assert equal(state_of(server), before)


@dataclass(frozen=True)
class Counting(ob.methods.ASGD):
    """ASGD that also counts, with a Python number in one of its trees."""

    place: int = 0

    def admit(self, s: Any) -> Any:
        trees = list(super().admit(s))
        trees[self.place] = trees[self.place]._replace(mover=(s.x, 3)) if self.place < 2 else (s.x, 3)
        return tuple(trees)


@pytest.mark.parametrize(("place", "name"), [(0, "s.mover.1"), (1, "own.mover.1"), (2, "reply.1")])
def test_a_python_number_in_a_state_or_message_is_refused(place: int, name: str) -> None:
    """A compiled handler and a resumed run would keep its first value."""
    server = ParameterServer.start(Counting(place=place), X0)
    before = state_of(server)
    with pytest.raises(ValueError, match=rf"^Counting: {name} = 3: must be a tensor such as torch.tensor\(0.0\)"):
        server.join(0)
    assert equal(state_of(server), before)


def test_only_the_first_change_of_the_rate_makes_a_new_handler() -> None:
    """A handler that was compiled for the original method has a constant rate. The new one reads the current rate."""
    made: list[ob.ServerMethod] = []

    def handler(method: ob.ServerMethod) -> Handler:
        made.append(method)
        return method.serve

    server = ParameterServer.start(ob.methods.ASGD(0.5), X0, handler)
    server.join(0)
    steps: list[Tensor] = []
    for rate in (None, 0.25, [0.1, 0.125], None):
        before = server.x()
        server.set_lr(rate)
        server.visit(0, torch.ones_like(X0))
        steps.append(before - server.x())
    assert torch.allclose(torch.stack(steps), torch.tensor([0.5, 0.25, 0.125, 0.5]).double()[:, None], atol=1e-12)
    assert made == [ob.methods.ASGD(0.5), server.method]


@pytest.mark.parametrize("rate", [float("nan"), -1, True, "high", [0.1, None, []], float("inf")], ids=str)
def test_a_rate_that_is_not_a_number_is_refused(rate: Any) -> None:
    server = ParameterServer.start(ob.methods.ASGD(0.5), X0)
    with pytest.raises(ValueError, match=r"^the learning rate .*: must be a number, at least 0$"):
        server.set_lr(rate)
    assert server.dial is None
    scheduled = ParameterServer.start(ob.methods.ASGD(0.1 * ob.Warmup(5)), X0)
    with pytest.raises(ValueError, match=r"^the learning rate 0\.1: that of ASGD\(.*\) is a schedule of its own$"):
        scheduled.set_lr(0.1)


@pytest.mark.parametrize("size", [5, 3 * (1 << 17) + 1], ids=["small", "blocks"])
def test_the_gap_is_the_root_mean_square_difference(size: int) -> None:
    x, point = torch.zeros(size), torch.linspace(-2, 3, size)
    gap = ParameterServer.start(ob.methods.ASGD(), x).gap(point)
    assert gap == pytest.approx(float(point.double().square().mean().sqrt()), rel=1e-12)


def test_a_gap_is_infinite_if_only_the_sum_over_its_blocks_overflows() -> None:
    x, point = torch.zeros(2, 3 * (1 << 17) + 1, dtype=torch.float64)
    point[0] = point[-1] = 1e154
    assert ParameterServer.start(ob.methods.ASGD(), x).gap(point) == float("inf")


@pytest.mark.parametrize("method", METHODS, ids=lambda m: m.name)
def test_checks_do_not_change_the_results_of_visits(method: ob.ServerMethod) -> None:
    """So a simulation, which does not check visits, gives the same results as a real server."""
    unchecked = ParameterServer.start(method, X0, lambda method: method.serve)
    checked = ParameterServer.start(method, X0)
    for server in (unchecked, checked):
        for worker in range(3):
            server.join(worker)
    for k in range(30):
        worker, g = k % 3, torch.sin(X0 * k)
        a, b = unchecked.visit(worker, g), checked.visit(worker, g)
        assert list(a) == list(b)
        assert all(torch.equal(s, t) for s, t in zip(leaves(list(a.values())), leaves(list(b.values())), strict=True))
    assert equal(state_of(unchecked), state_of(checked))
