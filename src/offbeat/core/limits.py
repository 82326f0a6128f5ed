"""The largest value of each size that a user can give, far above real use. A slip of the finger is then refused at
once, before it takes memory or time. The manual has the same table, in ``docs/guide/resources.md``."""

LIMITS = {
    1_000: ("layers", "heads", "jobs", "seeds", "processes"),
    10_000: (
        *("workers", "shards", "ranks", "rows", "size", "quorum", "among", "buffer", "log", "fragments"),
        *("batched", "threaded"),
    ),
    100_000: ("dim", "runs"),
    1_000_000: ("batch", "micro_batches", "context", "longest", "hidden", "evaluations"),
    10_000_000: ("block", "keep", "vocabulary"),
    1_000_000_000: ("d",),
    10**15: ("parameters",),
}
"""The largest size that a user can give for each name of a field, argument or flag. The limits are far above real use,
so that only a typing error is refused, before it takes memory or time. ``docs/guide/resources.md`` has the same table.
"""
OTHER_LIMIT = 10**12
"""The limit of any other count, such as gradients, steps and periods."""


def limit_of(name: str) -> int:
    return next((limit for limit, names in LIMITS.items() if name in names), OTHER_LIMIT)


def count_defect(name: str, value: object, least: int = 1) -> str:
    """Say what is wrong with ``value`` as the count called ``name``, for an error message; empty if nothing is."""
    if not isinstance(value, int) or isinstance(value, bool) or value < least:
        return f"must be a whole number, at least {least}"
    return f"must be at most {limit_of(name):,}" if value > limit_of(name) else ""


def check_count(name: str, value: object, least: int = 1) -> None:
    """Raise ``ValueError`` unless an argument is an integer from ``least`` to its limit. Fields have
    `require_count`."""
    if defect := count_defect(name, value, least):
        raise ValueError(f"{name} = {value!r}: {defect}")
