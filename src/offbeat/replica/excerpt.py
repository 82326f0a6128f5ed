"""Values of a script, as error messages quote them."""


def excerpt(value: object) -> str:
    """The beginning of the ``repr`` of ``value``, in one line."""
    return " ".join(repr(value).split())[:60]
