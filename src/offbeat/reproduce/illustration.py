"""Illustrates the five papers in a few minutes and without a download, by short versions of their studies on digits.

The task was chosen by running only the rivals. It shows the problem that each paper addresses: a server's momentum
collapses, dividing by the lag is slow, Downpour collapses, and local SGD falls behind all-reduce.
"""

from dataclasses import replace
from typing import Any, ClassVar, cast

from ..core.descent import SGD
from ..core.method import Local, Method
from ..methods import GEM, NAGASGD, AllReduce, DanaZero, Downpour, GapAware, LocalSGD, SlowMo, StalenessAware
from ..simulator.cluster import Cluster
from ..simulator.network import Network
from . import jin
from .arms import NESTEROV, ONE, Arm, Outcomes
from .study import Scale, finding
from .study_kinds import CurveStudy, Panel, found, seconds_to
from .tasks import ShiftedDigits

PARAMETERS = 3594
GOAL = 0.25
"""The test loss for which the methods of Jin et al. race."""
SETTING = (
    "an illustration, and no evidence. Simulated workers train a tiny perceptron on scikit-learn's digits, each of "
    "which is shifted to nine positions"
)


def _arm(label: str, method: Method, workers: int, batch: int, gradients: int, lr: float, **settings: Any) -> Arm:
    return Arm(label, method, ShiftedDigits(batch), Cluster(workers), gradients, lr, evaluations=32, **settings)


def _at_one_rate(label: str, method: Method, workers: int) -> Arm:
    """An arm with the recipe of DANA and Gap-Aware."""
    return _arm(label, method, workers, 128, 9600, 0.1, warmup=1 / 8)


def _as_gem(label: str, method: Method, workers: int, lr: float = 0.05) -> Arm:
    arm = _arm(label, method, workers, 64, 16_000, lr, warmup=0.0, decays=())
    return replace(arm, task=ShiftedDigits(64, batch_norm=False))


def _as_slowmo(label: str, method: Method, lr: float) -> Arm:
    """An arm with 120 slow steps, as on CIFAR-10. With a third of them, SlowMo's gain is lost in the noise.

    Its rate is the one that ``is_tuned=True`` chooses. That search would make the illustration half as long again.
    """
    return _arm(label, method, 16, 8, 23_040, lr, warmup=1 / 40, decays=(0.5, 0.75, 0.875))


def _as_jin(label: str, lr: float) -> Arm:
    arm = _arm(label, jin.METHODS[label][0], 32, 32, 6400, lr, is_tuned=True, warmup=0.08, decays=(), goal=GOAL)
    return replace(arm, cluster=Cluster(32, network=Network(1e-4, 4 * PARAMETERS / jin.MESSAGE)))


ALONE = _at_one_rate(ONE, Local(NESTEROV), 1)
PANELS = [
    Panel(
        "dana",
        [
            _at_one_rate("DANA", DanaZero(), 16),
            _at_one_rate("NAG-ASGD", NAGASGD(), 16),
            _at_one_rate("DANA with 64 workers", DanaZero(), 64),
            ALONE,
        ],
    ),
    Panel(
        "gap-aware",
        [_at_one_rate("Gap-Aware", GapAware(), 32), _at_one_rate("Staleness-Aware", StalenessAware(), 32), ALONE],
        "loss",
    ),
    Panel(
        "gem",
        [
            _as_gem("GEM", GEM(), 100),
            _as_gem("Downpour", Downpour(), 100),
            # with the rate that GEM's study has chosen
            _as_gem(f"{ONE} (lower rate)", Local(SGD(momentum=0.9)), 1, 0.00625),
        ],
    ),
    Panel(
        "slowmo",
        [
            _as_slowmo("SlowMo", SlowMo(Local(NESTEROV), period=12), 0.05),
            _as_slowmo("local SGD", LocalSGD(Local(NESTEROV), period=12), 0.1),
            _as_slowmo("all-reduce", AllReduce(NESTEROV), 0.4),
        ],
        "loss",
    ),
    Panel("jin", [_as_jin(jin.GOSSIP, 0.4), _as_jin(jin.ELASTIC, 0.05), _as_jin(jin.SYNCHRONOUS, 1.6)], "loss", True),
]
SENTENCES = {
    "dana": "DANA: with 16 workers it reaches an accuracy of {0}, against {1} with ordinary momentum (NAG-ASGD) and {3} "
    "for one worker; with 64 workers at the same learning rate, it reaches {2}.",
    "gap-aware": "Gap-Aware: with 32 workers it ends at a test loss of {0}, against {1} if late gradients are divided "
    "by their lag (Staleness-Aware), and {2} for one worker.",
    "gem": "GEM: with 100 workers it reaches an accuracy of {0}, against {1} for plain asynchronous SGD (Downpour), and "
    "{2} for one worker.",
    "slowmo": "SlowMo: with 16 workers it ends at a test loss of {0}, against {1} for local SGD and {2} for all-reduce, "
    "each at a learning rate that was tuned beforehand.",
    "jin": "Jin et al. expect the asynchronous methods to lead up to 32 workers: with 32, the simulated time to a test "
    f"loss of {GOAL} is "
    "{0} with gossip, {1} with elastic averaging and {2} with all-reduce, each at its best learning rate.",
}
"""For each panel, with a place for the result of each of its arms."""


class Illustration(CurveStudy):
    """Draws one plot for each paper, and sums it up in a sentence. The runs are too small to count as evidence."""

    name = "papers"
    paper = "DANA, Gap-Aware, GEM, SlowMo and Jin et al."
    claim = "the main claim of each of the five papers, as a quick illustration"
    setting: ClassVar[dict[Scale, str]] = {"laptop": SETTING, "paper": f"{SETTING}. The study cifar has a larger scale"}
    caption = "An illustration: simulated workers train a tiny network on digits."
    minutes = 2

    def panels(self, results: Outcomes) -> list[Panel]:
        return PANELS

    def epochs(self, arm: Arm) -> float:
        return arm.gradients * cast(ShiftedDigits, arm.task).batch / ShiftedDigits.EXAMPLES

    def remarks(self, results: Outcomes) -> list[str]:
        return [
            SENTENCES[panel.paper].format(*(_result(panel, arm, results) for arm in panel.arms)) for panel in PANELS
        ]


def _result(panel: Panel, arm: Arm, results: Outcomes) -> str:
    if not panel.is_by_time:
        return found(arm, results, panel.figure).text("diverged")
    times = finding(arm.label, arm.workers, "seconds", arm.values(results, seconds_to(GOAL)))
    if not times.values:
        return "longer than the run"
    return f"{times.mean:.0f} s" + (f" (without {times.failed} that missed it)" if times.failed else "")
