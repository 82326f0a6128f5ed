"""The states with which peers begin a run again after all of them have left. No donor is there then.

A peer's state has three parts: the model, the *common* tensors that a newcomer would get with it, and the peer's *own*
ones. Tensors go by their place in the state, as in ``slow.u``, because the state of a script's optimizer has other
fields than that of the method's rule. Nothing here copies a tensor.
"""

from collections.abc import Mapping
from itertools import count
from typing import Any

from torch import Tensor

from .method import Averageable, Method
from .periodic import PeriodicMethod
from .tree import is_unused, rebuild

Named = dict[str, Tensor]
"""Tensors of a peer's state by their path in it, such as ``slow.u``. Paths are used instead of positions, because the
state of a script's optimizer has other fields than that of the method's rule.
"""


def named(tree: Any, place: str = "") -> Named:
    """Return the tensors of ``tree`` by their path, in the order of `tree.leaves`."""
    if isinstance(tree, Tensor):
        return {place[1:]: tree}
    if not isinstance(tree, Mapping | tuple | list):
        return {}
    parts = tree.items() if isinstance(tree, Mapping) else zip(getattr(tree, "_fields", count()), tree, strict=False)
    return {name: t for field, part in parts for name, t in named(part, f"{place}.{field}").items()}


def common_part(method: Method, w: Any, with_slots: bool = True) -> Named:
    """Return the tensors of the peer's state ``w`` that a newcomer would get, except for the model and empty slots.

    Unless ``with_slots``, all that `Averageable.restart` resets is left out.
    """
    assert isinstance(method, Averageable)
    x, donors, restarted = method.params(w), named(w), named(method.restart(w))
    rest, first = method.welcome(w)
    kept, given = named(rest), named(method.load(first, x))

    def counts(name: str, t: Tensor) -> bool:
        is_slot = restarted.get(name) is not donors.get(name)
        if kept.get(name) is not donors.get(name):  # a share of the donor's, such as its weight: founders get new ones
            return False
        return t is not x and not is_unused(t) and (not is_slot or (with_slots and t is donors.get(name)))

    return {name: t for name, t in given.items() if counts(name, t)}


def own_part(method: Method, w: Any) -> Named:
    """Return the tensors of the state ``w``, at the end of a round, that `founded` could not restore.

    These are all of them if the peers' models differ.
    """
    tensors = {name: t for name, t in named(w).items() if not is_unused(t)}
    if not (isinstance(method, PeriodicMethod) and method.averages_all):
        return tensors
    x = method.params(w)
    loaded, common = named(method.load(w, x)), common_part(method, w)
    return {name: t for name, t in tensors.items() if loaded.get(name) is not x and name not in common}


def founded(method: Method, x: Tensor, common: Named) -> Any:
    """Return the first state of a peer that starts at ``x`` [d] with the ``common`` tensors. All others are as new."""
    if not common:
        return method.init(x)
    assert isinstance(method, Averageable)
    return method.load(with_tensors(method.init(x), common), x)


def with_tensors(w: Any, tensors: Named) -> Any:
    """Put into the state ``w`` those of ``tensors`` for which it has a tensor with the same path and shape."""

    def chosen(t: Tensor, new: Tensor | None) -> Tensor:
        return new.to(t.dtype) if new is not None and new.shape == t.shape else t

    return rebuild(w, [chosen(t, tensors.get(name)) for name, t in named(w).items()])
