"""Looks at a script's objects: finds those of another library's classes, and quotes values in error messages."""

import gc
import sys
from typing import Any


def instances(module: str, name: str) -> list[Any]:
    """Return all objects of the class ``name`` and its subclasses, if the script has imported that class's ``module``.

    The libraries keep no list of their objects, so the garbage collector is asked.
    """
    if (base := getattr(sys.modules.get(module), name, None)) is None:
        return []
    kinds = [base]
    for kind in kinds:
        kinds += kind.__subclasses__()
    ids = set(map(id, kinds))
    # a list of all objects would hold the tuples that other threads are filling, and those would get a SystemError
    return [one for one in gc.get_referrers(*kinds) if id(type(one)) in ids]


def excerpt(value: object) -> str:
    """The beginning of the ``repr`` of ``value``, in one line."""
    return " ".join(repr(value).split())[:60]
