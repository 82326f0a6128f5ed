"""`AfterImport`: changes a library when a program imports it, without importing it for the program."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


class AfterImport:
    """Calls functions when modules have been imported. Until `cancel`, it is a finder that lets the others do the work."""

    def __init__(self) -> None:
        self._waiting: dict[str, list[Callable[[], None]]] = {}
        self._sought: set[str] = set()  # another finder of this kind may ask this one in turn
        sys.meta_path.insert(0, self)

    def call(self, module: str, function: Callable[[], None]) -> None:
        """Call ``function`` after the import of ``module``, or now if that has happened."""
        if sys.modules.get(module) is not None:
            function()
        else:
            self._waiting.setdefault(module, []).append(function)

    def cancel(self) -> None:
        self._waiting.clear()
        with contextlib.suppress(ValueError):
            sys.meta_path.remove(self)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self._waiting or name in self._sought:
            return None
        self._sought.add(name)
        try:
            later = sys.meta_path[sys.meta_path.index(self) + 1 :]
            spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        finally:
            self._sought.discard(name)
        loader: Any = spec and spec.loader
        if loader is not None:
            execute = loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                for function in self._waiting.pop(module.__name__, ()):
                    function()

            loader.exec_module = exec_module
        return spec
