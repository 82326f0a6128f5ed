"""What to tell a user about a `Symptom` of the watchdog: what has happened, its likely cause, and the cure."""

from dataclasses import fields

from ..core.groups import has_momentum
from ..core.master import Master, Uncorrected
from ..core.method import GradientServer, Method, ServerMethod
from ..core.periodic import OuterMethod
from ..core.server_optimizer import ServerOptimizer
from .watchdog import Symptom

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
