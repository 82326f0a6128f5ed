"""Without its arithmetic, a method sends the same messages at the same times."""

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

import offbeat as ob
from offbeat.core.method import Local
from offbeat.methods import all_methods
from offbeat.simulator import simulation
from offbeat.simulator.timing_only import timing_only
from tests.support.cases import matrix_pairs

pytestmark = [pytest.mark.quick, pytest.mark.sweep]

METHODS = [m for cls in all_methods() if not isinstance(m := cls(), Local)]
METHODS += [ob.methods.SlowMo(ob.methods.SGP()), ob.methods.DanaZero(lr=0.1 * ob.Warmup(20))]
CLUSTERS = {
    "free": ob.Cluster(6, ob.Gamma(1.0, 0.4)),
    "ties": ob.Cluster(6, ob.Fixed((1.0, 1.0, 2.0))),
    "many": ob.Cluster(300, ob.Gamma(1.0, 0.4)),
    "network": ob.Cluster(6, ob.Gamma(1.0, 0.4), network=ob.Network(0.05, 2e7)),
    "faults": ob.Cluster(
        6, ob.Gamma(1.0, 0.4), network=ob.Network(0.05, 2e7), faults=(ob.Crashes(0.02, 5.0), ob.Loss(0.05))
    ),
    "members": ob.Cluster(5, ob.Gamma(1.0, 0.4), events=(ob.Leave(2, 9.0), ob.Join(5, 11.0), ob.Crash(0, 20.0))),
}


def run(method: ob.Method, cluster: ob.Cluster) -> ob.Run:
    return ob.simulate(method, ob.tasks.TimeOnly(), cluster, gradients=200)


@pytest.mark.parametrize(("method", "cluster"), matrix_pairs(METHODS, CLUSTERS))
@pytest.mark.further
def test_a_timing_only_method_takes_the_time_of_the_method(
    method: ob.Method, cluster: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    timed = run(method, CLUSTERS[cluster])
    monkeypatch.setattr(simulation, "timing_only", lambda method, x0: method)
    computed = run(method, CLUSTERS[cluster])
    assert timed.seconds == computed.seconds
    for name in ("seconds", "worker", "step", "lag", "compute", "waited", "sent", "transit"):
        assert torch.equal(timed.trace.column(name), computed.trace.column(name)), name
    assert timed.trace.incidents == computed.trace.incidents
    assert timed.trace.header == computed.trace.header


class OperationCounter(TorchDispatchMode):
    """Counts the operations on tensors."""

    calls = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):  # type: ignore[no-untyped-def]
        self.calls += 1
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize("method", METHODS, ids=lambda m: m.name)
@pytest.mark.further
def test_a_longer_timing_only_run_needs_no_more_operations_on_tensors(method: ob.Method) -> None:
    """Except for methods whose arithmetic decides which workers wait."""
    ob.simulate(method, ob.tasks.TimeOnly(), CLUSTERS["network"], gradients=20)  # fills the caches of this process
    calls = []
    for gradients in (200, 400):
        with OperationCounter() as counter:
            ob.simulate(method, ob.tasks.TimeOnly(), CLUSTERS["network"], gradients=gradients)
        calls.append(counter.calls)
    if timing_only(method, torch.zeros(1)) is method:
        assert calls[1] > calls[0]
    else:
        assert calls[1] == calls[0]


@pytest.mark.parametrize(("workers", "keep", "block"), [(2, 128, 4096), (5, 16, 8192)])
def test_sparse_messages_and_replies_have_their_true_sizes(workers: int, keep: int, block: int) -> None:
    """Each reply has the messages of all other workers, and the server's link carries one reply after the other."""
    method = ob.SparseLoCo(ob.SGD(0.1), period=2, overlap=0, code=ob.SparseBins(keep, block=block))
    message = method.packed(10**9)
    cluster = ob.Cluster(workers, ob.Fixed(1.0), network=ob.Network(server=message))
    run = ob.simulate(method, ob.tasks.TimeOnly(10**9), cluster, gradients=6 * workers)
    assert run.trace.header["message"] == pytest.approx(message, rel=1e-4)
    assert run.trace.wire_bytes == pytest.approx(3 * workers**2 * message, rel=1e-4)
    first, second, _ = (event.seconds for event in run.trace if event.worker == workers - 1 and event.sent)
    assert second - first >= workers * (workers - 1)
