"""Finds methods by their names."""

from .. import methods
from ..core.method import Method
from ..core.values import concrete_subclasses, unknown


def all_methods() -> list[type[Method]]:
    """Every concrete method class of this package, in the order of the names on the command line."""
    values = (getattr(methods, name) for name in methods.__all__)
    return sorted(
        (cls for cls in values if isinstance(cls, type) and issubclass(cls, Method)), key=lambda cls: cls.name
    )


def find(name: str) -> type[Method]:
    """The method class with this name, such as ``dana-zero`` or ``DanaZero``, or else an imported one of your own.

    Raises ``ValueError`` with similar names if there is none.
    """
    for listed in methods.__all__:
        if _letters(listed) == _letters(name):
            getattr(methods, listed)  # imports only this one
    for cls in concrete_subclasses(Method):  # the library's take precedence
        if cls.__module__.startswith("offbeat.") and _is_called(cls, name):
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
