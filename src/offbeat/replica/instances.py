"""Finds the objects of another library's class that a script has made. Those libraries keep no list of them."""

import gc
import sys
from typing import Any


def instances(module: str, name: str) -> list[Any]:
    """The objects of the class with this ``name`` and of its subclasses, if the script has imported its ``module``."""
    if (base := getattr(sys.modules.get(module), name, None)) is None:
        return []
    kinds = [base]
    for kind in kinds:
        kinds += kind.__subclasses__()
    ids = set(map(id, kinds))
    # a list of all objects would hold the tuples that other threads are filling, and those would get a SystemError
    return [one for one in gc.get_referrers(*kinds) if id(type(one)) in ids]
