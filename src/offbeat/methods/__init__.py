"""The methods, one file or package for each paper. One that is placed in this folder is discovered.

A class that ``__init__.pyi`` lists is imported alone, at its first use. Any other question imports them all.
"""

from __future__ import annotations

import importlib
import inspect
import pkgutil
from functools import cache
from pathlib import Path
from typing import Any

from ..core.compression import Codec
from ..core.fragments import Fragmentation
from ..core.lazy import homes
from ..core.master import Correction
from ..core.merge import Merge
from ..core.method import Method
from ..core.values import concrete_subclasses, unknown

_STUB = Path(__file__).with_name("__init__.pyi")


@cache
def _discover() -> dict[str, type]:
    """Every public, concrete method or part of one, such as a merge, that this folder defines, by class name."""
    found: dict[str, type] = {}
    for info in sorted(pkgutil.iter_modules(__path__), key=lambda i: i.name):
        module = importlib.import_module(f"{__name__}.{info.name}")
        for name, cls in vars(module).items():
            is_defined = inspect.isclass(cls) and f"{cls.__module__}.".startswith(f"{module.__name__}.")
            public = is_defined and not name.startswith("_")
            if (
                public
                and issubclass(cls, Method | Correction | Merge | Codec | Fragmentation)
                and not inspect.isabstract(cls)
            ):
                if name in found:
                    raise ImportError(
                        f"{module.__name__}.{name}: {found[name].__module__} defines {name} too; rename one"
                    )
                found[name] = cls
    globals().update(found, __all__=sorted([*found, "all_methods", "find"]))
    return found


def __getattr__(name: str) -> Any:
    if name in homes(_STUB):
        return globals().setdefault(name, getattr(importlib.import_module(homes(_STUB)[name], __name__), name))
    if name == "__all__" or not name.startswith("_"):
        _discover()
    if name not in globals():
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return globals()[name]


def __dir__() -> list[str]:
    _discover()
    return sorted(globals())


def all_methods() -> list[type[Method]]:
    """Every concrete method class of this folder, in the order of the names on the command line."""
    return sorted((c for c in _discover().values() if issubclass(c, Method)), key=lambda c: c.name)


def find(name: str) -> type[Method]:
    """The method class with this name, such as ``dana-zero`` or ``DanaZero``, or else an imported one of your own.

    Raises ``ValueError`` with similar names if there is none.
    """
    listed = [__getattr__(other) for other in homes(_STUB) if _letters(other) == _letters(name)]
    for cls in (
        *listed,
        *concrete_subclasses(Method),
    ):  # a user's class must wait for the discovery, which may replace it
        if issubclass(cls, Method) and cls.__module__.startswith("offbeat.") and _is_called(cls, name):
            return cls
    known = [*all_methods(), *concrete_subclasses(Method)]
    for cls in known:
        if _is_called(cls, name):
            return cls
    raise ValueError(unknown("method", name, {cls.name: cls for cls in known}))


def _is_called(cls: type[Method], name: str) -> bool:
    return _letters(name) in (_letters(cls.name), _letters(cls.__name__))


def _letters(name: str) -> str:
    return name.replace("-", "").replace("_", "").lower()
