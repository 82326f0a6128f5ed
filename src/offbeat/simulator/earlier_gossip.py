"""Pull gossip as it was up to release 0.8.0, for replays of its real runs."""

from __future__ import annotations

import re
from dataclasses import dataclass

from torch import Tensor

from ..core.method import Method
from ..methods.gossiping_sgd import PullGossip, Pulling
from ..trace import Trace


@dataclass(frozen=True)
class _EarlierPullGossip(PullGossip):
    """A worker serves its present model, even if it has averaged that since its last step."""

    def meet(self, w: Pulling, msg: tuple[()]) -> tuple[Pulling, Tensor]:
        return w, w.x


def as_recorded(trace: Trace, method: Method) -> Method:
    """``method`` with the handlers of the release that has written ``trace``."""
    is_earlier = re.match(r"0\.[1-8]\.", str(trace.header.get("versions", {}).get("offbeat", "")))
    if is_earlier and type(method) is PullGossip:
        return _EarlierPullGossip(method.rule, topology=method.topology, period=method.period)
    return method
