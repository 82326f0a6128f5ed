"""How workers and their host name the parts of a shared step. `hosting.sharing` has the rules."""

from __future__ import annotations

from enum import Enum
from typing import Annotated, NamedTuple

from msgspec import Meta

from ....shared_steps.audits import Audit
from ....shared_steps.codecs import Bits
from ..fields import Count
from .minibatches import Lease


class Role(Enum):
    """What a worker does with the training data."""

    STEPS = 0  # it takes whole steps
    LEADS = 1  # it takes all steps, and gives out jobs
    CALLED = 2  # it is to send its last steps, and ask for a job
    HELPS = 3  # it computes jobs, and the method's server has no state for it


class HelperJob(NamedTuple):
    """Some micro-batches of the main worker's present step."""

    number: Count  # which the helper's gradient repeats; 0: a rehearsal, whose gradient nobody needs
    lease: Lease  # of the step
    position: Count  # of the step in the run
    indices: Annotated[list[Count], Meta(min_length=1)]  # of the micro-batches within the step
    version: Count = 0  # of the model at which they are computed
    bits: Bits = Bits.DENSE  # of the gradient
    scale: float | None = None  # of the main worker's ``GradScaler``
    audit: Audit | None = None
    micro_batches: Count = 0  # of the main worker, in the whole step
    parts: Annotated[int, Meta(ge=1)] = 1  # how many of the helper's make one of those
