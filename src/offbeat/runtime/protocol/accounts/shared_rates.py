"""Learning rates that a script has set by itself, as they travel between workers and their host.

Reports and grants carry the newest rates that their sender knows, and each receiver keeps the newer of those and its
own. So a lost frame, or a host that has resumed from an older snapshot, needs no further care.
"""

from typing import Annotated, NamedTuple

from msgspec import Meta

from ..fields import Count

MAX_GROUPS = 4096
"""The most parameter groups whose learning rates are shared."""
MAX_LR = 1e300

Numbers = Annotated[tuple[Annotated[float, Meta(ge=0, le=MAX_LR)], ...], Meta(max_length=MAX_GROUPS)]
"""One learning rate, or one factor, for each parameter group."""


class SharedRates(NamedTuple):
    """The learning rates after a script has changed them by itself, as they travel between workers and their host.

    Of two such tuples, the greater one is the newer one. Reports and grants carry the newest that their sender knows,
    and each receiver keeps the newer of that and its own. So a lost frame, or a host that has resumed from an older
    snapshot, needs no further care.
    """

    number: Count  # the number of the pass that the script was in
    position: Count  # of its minibatch in the run; 0: the change was made before the pass
    serial: Count  # one more than that of the newest change that the worker knew
    worker: Count
    lrs: Numbers
    factors: Numbers  # the product of all such changes so far, without those of schedulers that count


def newer(a: SharedRates | None, b: SharedRates | None) -> SharedRates | None:
    """The newer of two changes; None stands for no change."""
    return a or b if a is None or b is None else max(a, b)
