"""`per_worker` lifts a refusal, for a script that really wants a sum, counter or other value of only its own worker."""

from typing import Literal, get_args

Kind = Literal["barrier", "broadcast", "counter", "data", "gather", "loader", "metric", "process", "rate", "sum"]

accepted: set[Kind] = set()


def per_worker(*kinds: Kind) -> None:
    """Say that the script's values of these kinds are meant to cover only their own worker.

    A run with several workers is refused if a sum, a counter or a schedule covers only one of them. If that is what
    the script wants, or the run has mistaken it, call this at the top of the script. The refusal names the kind.

    Args:
        kinds: Any of "barrier", "broadcast", "counter", "data", "gather", "loader", "metric", "process", "rate" and
            "sum".

    Raises:
        ValueError: For any other kind.

    Examples:
        >>> ob.per_worker("gather", "everything")
        Traceback (most recent call last):
        ValueError: per_worker: kind = 'everything': must be one of barrier, broadcast, counter, data, gather, loader, metric, process, rate, sum
    """
    if unknown := [kind for kind in kinds if kind not in get_args(Kind)]:
        raise ValueError(f"per_worker: kind = {unknown[0]!r}: must be one of {', '.join(get_args(Kind))}")
    accepted.update(kinds)


def is_meant(kind: Kind) -> bool:
    """Whether the script has passed this ``kind`` to `per_worker`."""
    return kind in accepted


def with_way_out(kind: Kind, text: str) -> str:
    """The ``text`` of a refusal, with the call that lifts it."""
    return f'{text}. If the script is right as it is, call offbeat.per_worker("{kind}") at its top'
