"""Turns text such as ``DanaZero(lr=0.05)`` into the method, schedule, cluster or other value that it describes.

Such text comes from the command line, from the header of a trace, and from other processes of a run. It is parsed and
never evaluated, so it can only call the constructors that `names` lists.
"""

import importlib
import inspect
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from . import methods
from .auto import choice  # noqa: F401 - so that `Automatic` is a known method
from .core import server_optimizer  # noqa: F401 - likewise
from .core.compression import Codec
from .core.descent import Rule
from .core.fragments import Fragmentation, Merge
from .core.lr import lr_of, with_lr
from .core.master import Correction
from .core.method import Method
from .core.schedule import Rate, Schedule
from .core.topology import Topology
from .core.values import ByWorkers, concrete_subclasses, parse, refuse, signature_of

KINDS = (Method, Correction, Merge, Codec, Fragmentation, Rule, Schedule, Topology)
"""Base classes of a method and its parts."""


def kinds() -> tuple[type[Any], ...]:
    """Base classes of values that can be written as text. Their subclasses are known, a user's once they are imported."""
    # a real worker has no use for the simulator
    from .simulator.cluster import Fault, MemberEvent
    from .simulator.speed import Speed

    return *KINDS, Speed, MemberEvent, Fault


def load(modules: Sequence[str]) -> None:
    """Import ``modules`` of the user, by their names or the paths of their files. Values can then use their classes."""
    if modules and os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    for module in modules:
        importlib.import_module(_importable(Path(module)) if module.endswith(".py") else module)


def _importable(file: Path) -> str:
    """The name of the module in ``file``. Its folder is added to the search path, which child processes inherit."""
    for start in sys.path:  # which has the folder of a launched script
        if (found := Path(start, file).resolve()).is_file():
            if str(found.parent) not in sys.path:
                sys.path.insert(0, str(found.parent))
            return file.stem
    raise ImportError(f"cannot import {file}: there is no such file. Give its path, or the name of a module")


def names() -> dict[str, Callable[..., Any]]:
    """Every constructor by its class name. A class of the library takes precedence over a user's of the same name."""
    from .simulator import speed, speedup  # noqa: F401 - for their subclasses
    from .simulator.cluster import Cluster
    from .simulator.network import Link, Network
    from .simulator.processors import Machines
    from .tasks import TASKS

    methods.all_methods()  # imports them, so that they are subclasses below
    found = sorted((cls for kind in kinds() for cls in concrete_subclasses(kind)), key=_in_library)
    return {cls.__name__: cls for cls in (*found, ByWorkers, Cluster, Network, Link, Machines, *TASKS.values())}


class _Constructors(Mapping[str, Callable[..., Any]]):
    """Looks up the constructors for `read` by name, and imports as little as possible to do so.

    The ``given`` constructors take precedence over those of `names`. The library's methods and their parts are imported
    one by one. Only another name imports everything.
    """

    def __init__(self, **given: Callable[..., Any]) -> None:
        imported = (cls for kind in KINDS for cls in concrete_subclasses(kind) if _in_library(cls))
        self._given = given
        self._known = {cls.__name__: cls for cls in (*imported, ByWorkers)} | given

    def __getitem__(self, name: str) -> Callable[..., Any]:
        if name in self._known:
            return self._known[name]
        if name in methods.__all__ and isinstance(cls := getattr(methods, name), type):  # text must call no function
            return cls
        return self._all[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._all)

    def __len__(self) -> int:
        return len(self._all)

    @cached_property
    def _all(self) -> dict[str, Callable[..., Any]]:
        return names() | self._given


def read(text: str, known: Mapping[str, Callable[..., Any]] | None = None) -> Any:
    """The value that ``text`` describes. ``known``: its constructors; None: those of `names`. Raises ``ValueError``."""
    try:
        return parse(text, _Constructors() if known is None else known)
    except (TypeError, RecursionError) as error:  # wrong arguments, or too many nested brackets
        raise ValueError(f"cannot read the value {text[:200]!r}: {error}") from None


def constructor(cls: type[Method]) -> Callable[..., Method]:
    """``cls``, which also takes ``lr`` if its learning rate is that of a rule or of an inner method."""
    own = signature_of(cls).parameters
    if "lr" in own:
        return cls

    def make(*args: Any, lr: Rate | None = None, **settings: Any) -> Method:
        method = cls(*args, **settings)
        if lr is None:
            return method
        if lr_of(method) is None:
            refuse(method, "lr", lr, "this method has no learning rate: leave it out")
        return with_lr(method, lr)

    make.__signature__ = inspect.Signature([*own.values(), signature_of(make).parameters["lr"]])  # type: ignore[attr-defined]
    return make


def method_of(text: str) -> Method:
    """The method that ``text`` gives: ``gem``, ``gem(kappa=2)`` or ``GEM(kappa=2)``.

    Raises ``ValueError`` for an unknown name or wrong settings.
    """
    name, bracket, rest = text.strip().partition("(")
    cls = methods.find(name.strip())
    value = read(f"{cls.__name__}({rest if bracket else ')'}", _Constructors(**{cls.__name__: constructor(cls)}))
    if not isinstance(value, Method):
        raise ValueError(f"{text} is not a method: offbeat methods lists them")
    return value


def launched_method(text: str) -> Method | None:
    """The method that the environment variable ``OFFBEAT_METHOD`` gives as ``text``; None if it is empty."""
    try:
        return method_of(text) if text else None
    except ValueError as error:
        raise ValueError(f"OFFBEAT_METHOD = {text!r}: {error}") from None


def _in_library(cls: type[Any]) -> bool:
    return cls.__module__.partition(".")[0] == __package__
