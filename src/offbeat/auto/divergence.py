"""Detects that training diverges, and decides what the run then does and what it tells the user.

`Pilot` passes each gradient to the `Watchdog`. On an alarm, an automatic run rolls back to its last good model with a
lower learning rate. Any other run only shows a `diagnosis`: what has happened, its likely cause, and the fix.

Training may collapse or oscillate although all its numbers stay finite. `Watchdog` looks at two means over windows of
gradients. One is the loss, or the size of the gradients if there is no loss. The other is the size of the weights. A
*jolt* is a rise of the first while the weights grow by several percent in each step. What counts as trouble depends on
what a healthy run may show, and the alarm comes only if the trouble lasts.

- A loss over fixed data should fall, so any jolt from which it does not recover counts. A lasting rise without a jolt
  is only reported, because the script may have changed its loss or its data.
- Another loss may rise from the start, while small weights grow. A jolt counts if the weights were calm before.
- Gradients may grow at any time, as when a net leaves a plateau. Only repeated jolts count.
- Weights that explode always count.

`BestModel` uses the same windows to choose the model for a rollback.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any, Literal, NamedTuple

from ..core.descent import has_momentum
from ..core.master import Master, Uncorrected
from ..core.method import GradientServer, Method, ServerMethod
from ..core.periodic import OuterMethod
from ..core.server_optimizer import ServerOptimizer
from ..methods.added_moves import AddedMoves
from ..trace import Event, Notice, Rollback, Undo
from .outlook import Outlook

Objective = Literal["fixed", "moving", "unknown"]
"""What a loss means. ``fixed``: it is over the same data throughout, so it should fall. ``moving``: it may rise in a
healthy run, as in reinforcement learning. ``unknown``: it says nothing, as with the two nets of a GAN."""

WINDOW, ROUNDS = 32, 2
"""A window has at least `WINDOW` gradients, and at least `ROUNDS` per worker."""
PATIENCE = 12
"""The number of consecutive bad windows that raises the alarm."""
RISE = 1.5
"""The factor by which a loss is clearly above another."""
JOLT, JOLT_SPEED = 1.15, 0.015
"""In a jolt, the weights grow by the factor `JOLT` within three windows, and by the fraction `JOLT_SPEED` per step."""
EXPLOSION = 12.0
"""Weights that grow by this factor within `PATIENCE` windows of trouble have exploded."""
SWING, SWINGS = 2.0, 3
"""A loss oscillates if, after a jolt, it rises `SWINGS` times by the factor `SWING`, above half its first value."""
CALM = 3
"""Weights are calm after this number of windows without fast growth."""
JOLTS, MEMORY = 3, 50
"""`JOLTS` separate jolts count as an oscillation. The count is reset after `MEMORY` windows without one."""
UNKNOWN = 1e20
"""A `Watchdog.standing` at or above this is a rank, not a loss."""
LEARNT = 0.2
"""The share of its first value below which a loss proves that all earlier trouble is over."""


class Vitals(NamedTuple):
    """The measurements of one gradient that the watchdog looks at. An unknown one is nan."""

    loss: float
    lag: float = 0.0
    weights: float = math.nan  # the root mean square of a fixed sample of the parameters
    gradient: float = math.nan  # the same of the gradient


class Symptom(NamedTuple):
    """A finding of the watchdog: the kind of trouble, and the numbers that show it."""

    what: Literal["collapse", "explosion", "oscillation", "rise", "short"]
    evidence: str  # the numbers that show it, as a clause
    lag: float  # the mean in the last window


@dataclass
class _Course:
    """What the watchdog remembers of a run, window by window. Snapshots store these fields.

    The *value* of a window is its mean loss, or the mean size of its gradients if the script reports no loss.
    """

    objective: Objective = "fixed"
    has_loss: bool = True
    is_signed: bool = False  # whether a loss was negative: then ratios mean nothing
    lag: float = 0.0
    values: list[float] = field(default_factory=list)  # of the last windows
    weights: list[float] = field(default_factory=list)
    first: float = math.nan
    best: float = math.inf
    best_at: int = 0  # gradients until then
    noise: float = 0.0  # the standard error of the best window
    bad: int = 0  # windows in a row with trouble
    high_for: int = 0  # windows in a row in which a loss that should fall has lost half of its progress
    is_jolted: bool = False  # whether it has yet to recover from a jolt
    calm: int = 0  # the most windows in a row without fast growth, up to `CALM`
    jolts: int = 0
    since_jolt: int = MEMORY  # windows since the last one that had a jolt
    explosion: float = 0.0  # the factor by which the weights have exploded; 0: they have not
    swings: int = 0  # since the first jolt
    low: float = math.nan  # the least value since the last swing; nan: there was no jolt
    high: float = math.nan  # the greatest of the present swing; nan: it has ended

    @property
    def should_fall(self) -> bool:
        return self.objective == "fixed" and self.has_loss and not self.is_signed and bool(self.values)


class Watchdog:
    """Detects divergence in a run with ``workers`` workers.

    Call `observe` for each gradient, and `verdict` at the end of the run. The alarm comes after ``patience`` bad
    windows in a row.
    """

    def __init__(self, workers: int, patience: int = PATIENCE) -> None:
        self.workers, self.patience, self.window = workers, patience, max(WINDOW, ROUNDS * workers)
        self.gradients = 0
        self._course, self._window = _Course(), list[Vitals]()
        self._is_alarmed = self._has_risen = False

    def observe(self, vitals: Vitals, objective: Objective = "fixed") -> Symptom | None:
        """Take note of a gradient. Returns a finding if there is a new one: once while trouble lasts, and of all rises
        only the first."""
        self.gradients += 1
        self._window.append(vitals)
        if len(self._window) < self.window:
            return None
        self._course.objective = objective
        self._close_window()
        was_alarmed, finding = self._is_alarmed, self._trouble(self.patience)
        self._is_alarmed = finding is not None
        if finding is None and not self._has_risen:
            finding = self._rise(PATIENCE)
            self._has_risen = finding is not None
        return None if was_alarmed else finding

    @property
    def is_between_windows(self) -> bool:
        """Whether the last gradient has completed a window."""
        return not self._window

    def loss(self, windows: int = 1) -> float:
        """The mean loss of the last ``windows``; nan if it is unknown, or says nothing."""
        course = self._course
        is_telling = course.has_loss and course.objective != "unknown" and not course.is_signed
        return _mean(course.values[-windows:]) if is_telling else math.nan

    @property
    def first_loss(self) -> float:
        return self._course.first

    @property
    def standing(self) -> float:
        """The rank of the current model for a rollback. Lower is better, and inf means unusable.

        It is the loss, if that should fall. Otherwise it is above `UNKNOWN`, and the newest healthy model ranks best.
        """
        course = self._course
        if course.bad or course.high_for or not course.since_jolt:
            return math.inf
        return course.values[-1] if course.should_fall else UNKNOWN * (1 + 1 / (1 + self.gradients))

    def verdict(self) -> Symptom | None:
        """What is wrong with a run that ends now; None if nothing is."""
        return self._trouble(2) or self._too_short() or self._rise(2)

    def go_back(self) -> None:
        """Forget the trouble, because the run has returned to a good model. That may be older than the best window."""
        first = self._course.first
        self._course, self._window, self._is_alarmed = _Course(first=first, best=first), [], False

    def begin_anew(self) -> None:
        """Forget the whole course, because the loss has changed its meaning."""
        self._course, self._window, self._is_alarmed = _Course(), [], False

    def state_dict(self) -> dict[str, Any]:
        """Return the state that a snapshot keeps for `load_state_dict`."""
        return asdict(self._course)

    def load_state_dict(self, state: Mapping[str, Any], gradients: int) -> None:
        """Resume from a `state_dict`, which may be empty, in a run that has already applied ``gradients`` gradients."""
        self.gradients, self._course = gradients, _Course(**state)

    def _close_window(self) -> None:
        course, columns = self._course, zip(*self._window, strict=True)
        losses, lags, weights, gradients = ([n for n in column if math.isfinite(n)] for column in columns)
        self._window, course.lag, course.has_loss = [], _mean(lags), bool(losses)
        course.is_signed |= min(losses, default=0) < 0
        if weights:
            course.weights = [*course.weights[1 - PATIENCE :], _mean(weights)]
        if course.objective == "unknown" or course.is_signed or not (losses or gradients):
            self._check_weights(self._growth() > JOLT**4)
            course.bad = course.bad + 1 if course.explosion else 0
        else:
            self._follow(losses or gradients)

    def _follow(self, values: Sequence[float]) -> None:
        """Add the ``values`` of a window to the course."""
        course, value = self._course, _mean(values)
        if math.isnan(course.first):
            course.first = course.best = _mean(values[: max(8, self.workers)])
        course.values = [*course.values[1 - PATIENCE :], value]
        first, best = course.first, course.best
        is_growing = self._growth() > JOLT
        is_jolt = is_growing and value > RISE * min([first, *course.values][-4:])
        course.jolts = (course.jolts if course.since_jolt < MEMORY else 0) + (is_jolt and course.since_jolt > 0)
        course.since_jolt = 0 if is_jolt else course.since_jolt + 1
        if is_jolt and (course.should_fall or (course.has_loss and course.calm == CALM)):
            course.is_jolted, course.low = True, best if math.isnan(course.low) else course.low
        if course.calm < CALM:
            course.calm = 0 if is_growing else course.calm + 1
        self._check_weights(is_jolt or course.bad + course.high_for > 0)
        self._count_swing(value)
        if course.has_loss and value < LEARNT * first:  # small gradients may be those of dead units
            course.swings, course.jolts, course.low, course.high = 0, 0, math.nan, math.nan
            course.explosion = 0.0  # a net with normalisation can learn with weights of any size
        if value <= min(0.8 * first, best + (first - best) / 4):
            course.is_jolted = False
        has_lost = course.should_fall and value > max(RISE * best, (first + best) / 2, best + 5 * course.noise)
        course.bad = course.bad + 1 if course.is_jolted or course.explosion else 0
        course.high_for = course.high_for + 1 if has_lost else 0
        if value < best:
            course.best, course.best_at, course.noise = value, self.gradients, _standard_error(values)

    def _growth(self) -> float:
        """The factor by which the weights have grown in the last three windows, if that was fast enough; else 1."""
        recent, steps = self._course.weights[-4:], self.window / self.workers
        factors = ((recent[-1] / old, steps * back) for back, old in enumerate(reversed(recent)) if old > 0)
        return max((factor for factor, taken in factors if factor > (1 + JOLT_SPEED) ** taken), default=1.0)

    def _check_weights(self, is_troubled: bool) -> None:
        weights = self._course.weights
        if is_troubled and weights and weights[-1] > EXPLOSION * min(weights) > 0:
            self._course.explosion = max(self._course.explosion, weights[-1] / min(weights))

    def _count_swing(self, value: float) -> None:
        course = self._course
        if math.isnan(course.low):
            return
        if math.isnan(course.high):
            course.low = min(course.low, value)
            if value > max(SWING * course.low, course.first / 2):
                course.swings, course.high = course.swings + 1, value
        elif value < course.high / RISE:
            course.low, course.high = value, math.nan
        else:
            course.high = max(course.high, value)

    def _trouble(self, patience: int) -> Symptom | None:
        course = self._course
        name = "loss" if course.has_loss else "size of the gradients"
        if course.bad >= patience and course.explosion:
            return Symptom(
                "explosion", f"the weights have grown {course.explosion:.3g}-fold in a few steps", course.lag
            )
        if course.swings >= SWINGS:
            return Symptom("oscillation", f"the loss has fallen and doubled again {course.swings} times", course.lag)
        if course.jolts >= JOLTS and not course.should_fall:
            return Symptom("oscillation", f"the weights and the {name} have jumped {course.jolts} times", course.lag)
        if course.bad >= patience:
            return Symptom("collapse", f"{self._setback(name)}; it rose while the weights jumped", course.lag)
        return None

    def _rise(self, patience: int) -> Symptom | None:
        course = self._course
        return Symptom("rise", self._setback("loss"), course.lag) if course.high_for >= patience else None

    def _setback(self, name: str) -> str:
        course = self._course
        return f"the {name} is {course.values[-1]:.3g}, and was {course.best:.3g} at gradient {course.best_at:,}"

    def _too_short(self) -> Symptom | None:
        steps, course = self.gradients / self.workers, self._course
        if course.should_fall and steps < self.workers / 2 and course.values[-1] > course.first / 2:
            fall = f"the loss has only gone from {course.first:.3g} to {course.values[-1]:.3g}"
            return Symptom(
                "short", f"each of {self.workers} workers has taken {steps:.0f} steps, and {fall}", course.lag
            )
        return None


def _mean(values: Sequence[float]) -> float:
    return math.fsum(value / len(values) for value in values) if values else math.nan


def _standard_error(values: Sequence[float]) -> float:
    mean = _mean(values)
    return math.sqrt(_mean([(value - mean) * (value - mean) for value in values]) / len(values))


@dataclass
class BestModel[T]:
    """Tracks which saved model is the best one to go back to in a rollback.

    The host or the simulator saves the models, and names each by a ``T``, such as the number of a snapshot. It must
    keep the two that `best` and `candidate` name.

    A model is judged by the first complete window of gradients after it was saved. Earlier gradients do not count: they
    were computed at older models, and the model may have diverged since.
    """

    best: T
    standing: float = math.inf
    candidate: T | None = None
    due: int = 0  # the gradient count at which the candidate is judged

    def offer(self, model: T, watchdog: Watchdog) -> None:
        """Make the present ``model`` the candidate, unless an older one has yet to be judged."""
        if self.candidate is None or self.due == watchdog.gradients + watchdog.window:
            self.candidate, self.due = model, watchdog.gradients + watchdog.window

    def forget(self, standing: bool) -> None:
        """Drop the candidate, because the run continues from another model. Drop the ``standing`` of the best one too,
        if the loss has changed its meaning."""
        self.candidate, self.standing = None, math.inf if standing else self.standing

    def judge(self, watchdog: Watchdog) -> None:
        """Judge the candidate if it is due. Call it after each gradient."""
        if self.candidate is not None and watchdog.is_between_windows and watchdog.gradients >= self.due:
            if watchdog.standing < self.standing:
                self.best, self.standing = self.candidate, watchdog.standing
            self.candidate = None


HAPPENED = {
    "collapse": "training has collapsed",
    "explosion": "training has collapsed",
    "oscillation": "training oscillates",
    "short": "the run was too short for its workers",
}
NOTABLE_LAG = 2.0
"""The mean lag at or above which staleness is the likely cause."""


def diagnosis(finding: Symptom, method: Method) -> str:
    """Return the message for a ``finding`` in a run of ``method``: what has happened, its likely cause, and the fix."""
    cause, cure = _cause(finding, method)
    if finding.what == "rise":
        on_purpose = "This is expected if the script has changed its loss, its data or its learning rate"
        return f"{finding.evidence}. {on_purpose}. Otherwise the likely cause is {cause}: to fix it, {cure}"
    return f"{happened(finding)}. Likely cause: {cause}. To fix it, {cure}"


def happened(finding: Symptom) -> str:
    """What has happened, with the evidence."""
    return f"{HAPPENED[finding.what]}: {finding.evidence}"


def _cause(finding: Symptom, method: Method) -> tuple[str, str]:
    if finding.what == "short":
        return "too few steps per worker", "train longer, or use fewer workers or a shorter period"
    inner = _innermost(method)
    if isinstance(inner, ServerMethod) and finding.lag >= NOTABLE_LAG:
        lag = f"a lag of {finding.lag:.0f} updates"
        if hasattr(inner, "outer_lr"):
            return (
                f"the outer learning rate, at {lag}",
                "leave out outer_lr, so that it adapts to the number of workers",
            )
        if _has_momentum(method) and isinstance(inner, Master) and isinstance(inner.correction, Uncorrected):
            cure = "use DanaGA(), which corrects for it, or else a lower learning rate or fewer workers"
            return f"momentum, at {lag}", cure
        return f"the learning rate, at {lag}", f"divide it by {max(2, round(finding.lag / 8))}, or use fewer workers"
    from ..methods.local_sgd import LocalSGD  # a worker imports this module, and may run another method

    if isinstance(method, OuterMethod) and not isinstance(method, LocalSGD):
        cure = "halve the outer learning rate or use LocalSGD; if that does not help, lower the learning rate"
        return "the outer momentum, or the learning rate", cure
    return "the learning rate", "lower it, or warm it up"


def _innermost(method: Method) -> Method:
    """The server method inside of all wrappers; any other method itself."""
    parts = (getattr(method, f.name) for f in fields(method))
    return next((_innermost(part) for part in parts if isinstance(part, ServerMethod)), method)


def _has_momentum(method: Method) -> bool:
    while not isinstance(method, GradientServer) and hasattr(method, "method"):
        method = method.method
    return has_momentum(method.rule) if isinstance(method, ServerOptimizer) else bool(getattr(method, "momentum", 0))


MAX_ROLLBACKS, SHORT_PATIENCE = 4, 4
"""The maximum number of rollbacks in an automatic run, and the number of bad watchdog windows before each."""


class Change(NamedTuple):
    """An order to roll back: the run continues from its `BestModel` with ``method``, for the given ``reason``.

    With ``is_undo``, the run instead returns to the model that it had before the last rollback.
    """

    method: Method
    reason: str
    trial: Trial | None = None
    is_undo: bool = False


class Trial(NamedTuple):
    """Checks whether a rollback has helped.

    It has not helped if the good model now has a high loss too. Then the script has changed its loss or its data, and
    the optimizer is not at fault.
    """

    method: Method  # before the run went back
    troubled: float  # the loss then
    good: float  # the loss that the good model had

    def has_failed(self, loss: float) -> bool:
        return loss > max(self.troubled / RISE, RISE * self.good)


class Pilot:
    """Supervises the training of one run, and orders rollbacks.

    The host or the simulator calls `observe` for each gradient. When `change` is set, it carries that out, and calls
    `commit_change`. It also gives the new method its update rule: see `Automatic.running`.

    Args:
        method: The method that the run uses.
        workers: The number of workers.
        is_automatic: Whether the run is in the automatic mode. No other run rolls back.
    """

    def __init__(self, method: Method, workers: int, is_automatic: bool = False) -> None:
        self.method = method
        self.may_go_back = is_automatic and isinstance(method, AddedMoves)  # a stored run may have another one
        self.watchdog = Watchdog(workers, SHORT_PATIENCE) if self.may_go_back else Watchdog(workers)
        self.outlook = Outlook(workers)
        self.change: Change | None = None
        self.trial: Trial | None = None  # while it is open, an engine keeps the model from which the run went back
        self.rollbacks, self.was_mistaken = 0, False

    def observe(self, event: Event, vitals: Vitals, objective: Objective, standing: float | None) -> Notice | None:
        """Take note of a gradient. Returns the watchdog's notice, if there is one and no `change` answers it.

        ``standing`` is `BestModel.standing`; None if no model is saved yet.
        """
        finding, watchdog = self.watchdog.observe(vitals, objective), self.watchdog
        if self.change is not None:
            return None
        if self.trial is not None and watchdog.is_between_windows:
            if self.trial.has_failed(loss := watchdog.loss()):
                reason = f"the rollback has not helped: the earlier model now has a loss of {loss:.3g} too"
                self.change = Change(self.trial.method, reason, is_undo=True)
                return None
            self.trial = None
        if finding is None:
            return None
        if standing is not None and self._blames_optimizer(finding):
            good = standing if standing < UNKNOWN else watchdog.first_loss
            if self.try_roll_back(happened(finding), Trial(self.method, watchdog.loss(SHORT_PATIENCE), good)):
                return None
        return self._notice(event.seconds, "alarm", finding)

    def _blames_optimizer(self, finding: Symptom) -> bool:
        """Whether a finding justifies a rollback. A jolt does only if there is a loss to show whether the rollback
        helps, and no earlier rollback had to be undone."""
        is_checkable = not (math.isnan(self.watchdog.loss()) or self.was_mistaken)
        return finding.what == "explosion" or (finding.what in ("collapse", "oscillation") and is_checkable)

    def forecast(self, event: Event, total: int | None, in_pass: int | None = None) -> list[Notice]:
        """The throughput and its bottleneck, if they should be shown after this gradient: see `Outlook.observe`."""
        if not isinstance(self.method, AddedMoves):
            return []
        texts = self.outlook.observe(event, total, in_pass)
        return [Notice(event.seconds, self.watchdog.gradients, "choice", text) for text in texts]

    def try_roll_back(self, reason: str, trial: Trial | None = None) -> bool:
        """Order a rollback with a quarter of the learning rate, if the run may have one. Returns whether it may."""
        if not self.may_go_back or self.rollbacks >= MAX_ROLLBACKS:
            return False
        assert isinstance(self.method, AddedMoves)
        self.change = Change(replace(self.method, scale=self.method.scale / 4), reason, trial)
        return True

    def commit_change(self, seconds: float) -> Notice:
        """Record that the caller has carried out `change`. Returns the notice for the user."""
        change, self.change = self.change, None
        assert change is not None
        assert isinstance(change.method, AddedMoves)
        self.method, self.trial = change.method, change.trial
        if change.is_undo:
            self.was_mistaken = True
            self.watchdog.begin_anew()
            text = "the run returns to the model and the learning rate that it had before"
            return Undo(seconds, self.watchdog.gradients, "choice", f"{change.reason}\n{text}")
        self.rollbacks += 1
        self.watchdog.go_back()
        text = f"the run goes back to its last good model, with {change.method.scale:g} times the learning rate"
        return Rollback(seconds, self.watchdog.gradients, "choice", f"{change.reason}\n{text}")

    def verdict(self, seconds: float) -> Notice | None:
        """Why a run that ends now has failed, or that it ends with a loss that has risen; else None."""
        finding = self.watchdog.verdict()
        return finding and self._notice(seconds, "failed", finding)

    def state_dict(self) -> dict[str, Any]:
        """Return the state that a snapshot keeps for `load_state_dict`."""
        return {"retreats": self.rollbacks, "was_mistaken": self.was_mistaken, "watchdog": self.watchdog.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any], gradients: int) -> None:
        """Resume from a `state_dict`, which may be empty, in a run that has already applied ``gradients`` gradients."""
        if state:
            self.rollbacks, self.was_mistaken = state["retreats"], state["was_mistaken"]
        self.watchdog.load_state_dict(state["watchdog"] if state else {}, gradients)

    def _notice(self, seconds: float, what: str, finding: Symptom) -> Notice:
        what = "rise" if finding.what == "rise" else what
        return Notice(seconds, self.watchdog.gradients, what, diagnosis(finding, self.method))
