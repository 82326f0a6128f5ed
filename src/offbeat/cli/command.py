"""The base class of commands, their exit statuses, and errors for bad input."""

from __future__ import annotations

import tempfile
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, ClassVar, TypeVar

PARTLY, USAGE, FAILED, INTERRUPTED = 1, 2, 3, 130
"""Exit statuses: the run is complete, but a worker has failed; bad input; the run has failed; Ctrl-C."""

T = TypeVar("T")
POSITIONAL = "positional"
Positional = Annotated[T, POSITIONAL]
"""A field of a command that is given by its place, without a flag."""


class UsageError(Exception):
    """Bad input. The message names the setting, its value and the cure. It is shown without a traceback."""


class Command(ABC):
    """A command, such as ``offbeat launch``. Its fields are its flags."""

    GROUPS: ClassVar[dict[str, str]] = {}
    """The headings of ``--help``, each with the names of the fields that are listed under it."""
    YIELDING: ClassVar[tuple[str, ...]] = ("gain", "gains", "adapt")
    """Flags that belong to the method or the task instead, if that has a setting of the same name."""
    IMPORTS_SEVERAL_FILES: ClassVar[bool] = False
    """Whether a second file after ``--import`` may be another module. Otherwise it is the script."""
    DETAILS: ClassVar[str] = ""
    """What ``--help`` says after the command's docstring."""

    @classmethod
    def defaults(cls, argv: Sequence[str]) -> Any:
        """The command with its default values. Of ``argv`` it reads only flags that add others, like ``--method``.

        None: the defaults are those of its fields.
        """
        return None

    @abstractmethod
    def run(self, argv: Sequence[str]) -> int:
        """Run the command. Returns the exit status."""


@contextmanager
def usage_errors() -> Iterator[None]:
    """Raise errors that bad input causes inside ``with`` as `UsageError`. Others are bugs, and keep their traceback."""
    try:
        yield
    except (ValueError, TypeError, OSError, ImportError) as error:
        raise UsageError(str(error)) from error


def writable(path: Path) -> Path:
    """Create the folder ``path`` and return it. Raises `UsageError` if it cannot be written to."""
    try:
        path.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=path):
            pass
    except OSError as error:
        raise UsageError(f"the folder {path} cannot be written to ({error.strerror}): choose another one") from error
    return path
