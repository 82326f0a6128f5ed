"""Laws of distance: if every gradient is 1 and timing is uneven, each method moves its model as its docstring implies.

A method's *pace* is the distance that its model moves for one gradient of each worker, in learning rates, once all
momenta are steady. One worker with plain SGD has the pace 1, and so has all-reduce. A server that applies every gradient
has the pace N. A rule that silently loses or repeats progress has another pace, even if it follows its own equations.
"""

import math
from collections.abc import Callable

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat import methods as m

N, GRADIENTS, LR, CV = 6, 2880, 0.01, 0.3
MU = 0.5
"""Every momentum. It lengthens steady steps by 1 / (1 - MU)."""
SGD = ob.SGD(LR)
LOCAL = ob.Local(SGD)
GAP = m.GapPenalty(decay=0.95)

Law = float | Callable[[ob.Trace], float]
"""A pace, or how it follows from the trace."""


class Slope:
    def x0(self) -> Tensor:
        return torch.zeros(4, dtype=torch.float64)

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        return torch.ones_like(x), torch.ones(())

    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {"loss": 1.0, "distance": -float(x.mean())}


def over_lags(share: Callable[[Tensor], Tensor]) -> Law:
    """The law of a server that applies this ``share`` of a gradient with a given lag."""
    return lambda trace: N / (1 - MU) * float(share(trace.column("lag").double()).mean())


def adam_with_gap(trace: ob.Trace) -> float:
    """Adam divides the mean of the penalised gradients by their root mean square."""
    d = 1 / (1 + trace.column("lag").double())
    return N * float(d.mean() / d.square().mean().sqrt())


def accepted(trace: ob.Trace) -> float:
    """A gradient counts if fewer than N others have counted since its worker's last visit."""
    count, seen = 0, [0] * N
    for event in trace:
        count += count - seen[event.worker] < N
        seen[event.worker] = count
    return N * count / len(trace)


AGE = (1 + CV**2) / 2
"""The mean time from a worker's last step to a random moment, and from that to its next step."""
ONE_SIDED: list[tuple[ob.Method, Law]] = [
    # a fetched model has the weight 1/2, and has missed the progress of AGE steps
    (m.PullGossip(SGD), 1 / (1 + AGE / 2)),
    (m.PullGossip(SGD, overlaps=False), 1 / (1 + AGE / 2)),
    # one model arrives per step; when all are merged, those of the age t have the weight exp(-t / 2) / 2
    (m.PushGossip(SGD), 1 / (3 - 3 * math.exp(-0.5))),
    # with equal weights, the k models of a step have k / (k + 1) together, which is 1 / e on average
    (m.PushGossip(SGD, equal_weights=True), 1 / (1 + AGE / math.e)),
    # the half of a weight that is sent takes no steps until its receiver merges it
    (m.GoSGD(SGD, probability=0.5), 1 / (1 + 0.5 * AGE / 2)),
]
"""Laws that hold on average over the random partners."""
EXACT: list[tuple[ob.Method, Law]] = [
    # averages keep the mean of the workers' steps
    *((cls(SGD), 1) for cls in (m.AllReduce, m.BackupWorkers, m.DPSGD, m.SGP, m.OSGP, m.ADPSGD)),
    *((cls(SGD), 1) for cls in (m.SyncPullGossip, m.SyncPushGossip)),
    (m.LocalSGD(LOCAL), 1),
    (m.PostLocalSGD(LOCAL), 1),
    (m.GroupSGD(LOCAL, size=3), 1),
    (m.HierarchicalSGD(m.GroupSGD(LOCAL, size=3)), 1),
    # an outer step scales that mean
    (m.SlowMo(LOCAL, alpha=0.7, beta=MU), 0.7 / (1 - MU)),
    (m.SlowMoNoAverage(m.SGP(SGD), alpha=0.7, beta=MU), 0.7 / (1 - MU)),
    (m.BMUF(LOCAL, block_lr=0.7, block_momentum=MU), 0.7 / (1 - MU)),
    (m.NesterovBMUF(LOCAL, block_lr=0.7, block_momentum=MU), 0.7 * (1 + MU) / (1 - MU)),
    (m.DiLoCo(LOCAL, outer_lr=0.7, outer_momentum=MU), 0.7 / (1 - MU)),
    (m.StreamingDiLoCo(rule=SGD, outer_lr=0.7, outer_momentum=MU, alpha=0.0, overlap=0), 0.7 / (1 - MU)),
    (
        m.DecoupledDiLoCo(
            rule=SGD, period=8, fragments=2, outer_lr=0.7, outer_momentum=MU, alpha=0.0, overlap=0, quorum=N
        ),
        0.7 / (1 - MU),
    ),
    (m.SparseLoCo(rule=SGD, outer_lr=0.7), 0.7),
    # a server adds all gradients
    *((method, N) for method in (m.ASGD(LR), m.Downpour(LR, period=4), m.AsyncAdam(LR))),
    *((cls(m.ASGD(LR)), N) for cls in (m.SSP, m.Overlap, m.Rounded, m.Compressed)),
    *((cls(LR, momentum=MU), N / (1 - MU)) for cls in (m.NAGASGD, m.MultiASGD, m.LWP, m.DanaZero, m.DanaSlim)),
    (m.AsyncLocalSGD(SGD, outer_lr=0.7), 0.7 * N),
    (m.FedBuff(SGD, outer_lr=0.7, buffer=4), 0.7 * N / 4),
    *(
        (cls(SGD, outer_lr=0.7, outer_momentum=MU, buffer=4), 0.7 * N / 4 / (1 - MU))
        for cls in (m.DelayedNesterov, m.DyLU)
    ),
    *(
        (cls(SGD, outer_lr=0.7, outer_momentum=MU, weight=0.3), 0.7 * 0.3 * N * (1 + MU))
        for cls in (m.LookAhead, m.HeLoCo)
    ),
    (m.AddedMoves(SGD, seconds=4.0), lambda trace: N),
    # or a share of each
    (m.Ringmaster(m.ASGD(LR), bound=N), accepted),
    (m.StalenessAware(LR, momentum=MU), over_lags(lambda lag: 1 / lag.clamp(min=1))),
    # a step s is LR (1 - strength * distance) / (1 - momentum), and the distance is N - 1 steps, less the look-ahead
    (m.DCASGD(LR), N / (1 + 2 * LR * (N - 1))),
    (m.DanaDC(LR, momentum=MU), N / (1 - MU + 2 * LR * (N - 1 - MU * N))),
    # the centre is one more model among which the workers' steps are shared
    (m.EASGD(LR), N / (N + 1)),
    (m.ElasticAveraging(SGD), N / (N + 1)),
    (m.EAMSGD(LR, momentum=MU), N / (N + 1) / (1 - MU)),
]
"""Laws that hold but for the steps that are under way when the distance is measured."""
ROUGH: list[tuple[ob.Method, Law]] = [
    # the gap, in steps, is the lag less the look-ahead
    (m.GapAware(LR, momentum=MU, correction=GAP), over_lags(lambda lag: 1 / (1 + lag))),
    (m.DanaGA(LR, momentum=MU, correction=GAP), over_lags(lambda lag: 1 / (1 + (lag - MU * N).abs()))),
    (m.GapAwareAdam(LR, betas=(MU, 0.95)), adam_with_gap),
    # as far as momentum SGD; workers that took exact turns would reach N / (N + 1) of that
    (m.GEM(LR, momentum=MU), 1 / (1 - MU)),
]
"""Laws that take the server's steps to be equally long."""
CASES = [(*case, 0.02) for case in EXACT] + [(*case, 0.05) for case in ROUGH]


def check_pace(method: ob.Method, law: Law, tolerance: float) -> None:
    cluster = ob.Cluster(N, ob.Gamma(cv=CV))
    trace = ob.simulate(method, Slope(), cluster, gradients=GRADIENTS, evaluate_every=GRADIENTS // 4).trace
    first, *_, last = (each for each in trace.evaluations if each.gradients)
    pace = (last.figures["distance"] - first.figures["distance"]) / (last.gradients - first.gradients) * N / LR
    assert pace == pytest.approx(law(trace) if callable(law) else law, rel=tolerance)


def test_every_method_has_a_law() -> None:
    assert {type(method) for method, *_ in (*CASES, *ONE_SIDED)} == set(m.all_methods())


@pytest.mark.sweep
@pytest.mark.parametrize(("method", "law", "tolerance"), CASES, ids=[method.name for method, *_ in CASES])
def test_a_method_moves_its_model_at_the_pace_of_its_law(method: ob.Method, law: Law, tolerance: float) -> None:
    check_pace(method, law, tolerance)


@pytest.mark.parametrize(("method", "law"), ONE_SIDED, ids=["pull", "waiting pull", "push", "equal push", "go-sgd"])
def test_one_sided_gossip_loses_only_what_the_age_of_its_models_costs(method: ob.Method, law: Law) -> None:
    check_pace(method, law, 0.03)
