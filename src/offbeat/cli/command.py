"""The base class of commands, their exit statuses, and errors for bad input."""

import _thread
import errno
import signal
import sys
import tempfile
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, ClassVar, TypeVar

from ..core.values import limit_of, require_count

PARTLY, USAGE, FAILED, INTERRUPTED = 1, 2, 3, 130
"""Exit statuses: the run is complete, but a worker has failed; bad input; the run has failed; Ctrl-C."""

OPTIONAL = {
    "matplotlib": "matplotlib",
    "PIL": "pillow",
    "ray": "'ray[default]' fsspec",
    "requests": "requests truststore",
    "sacrebleu": "sacrebleu",
    "sklearn": "scikit-learn",
    "truststore": "requests truststore",
}
"""What pip must install for each optional package that a command imports."""

POSITIONAL = "positional"
T = TypeVar("T")
Positional = Annotated[T, POSITIONAL]  # the parser would not look into a `type` statement
"""A field of a command that is given by its place, without a flag."""


class UsageError(Exception):
    """The user's input is invalid. The message names the setting, its value and the fix, and no traceback is shown."""


class Command(ABC):
    """The base class of commands such as ``offbeat launch``.

    A subclass is a frozen dataclass. Its fields are its flags, and their docstrings are the text of ``--help``.
    """

    GROUPS: ClassVar[dict[str, str]] = {}
    """The headings of ``--help`` in order, each with the fields that are listed under it, also those of a part. A heading
    with the name of a part has its other fields too."""
    GROUP_NOTES: ClassVar[dict[str, str]] = {}
    """What ``--help`` says below a heading."""
    SHOWN: ClassVar[dict[str, Any]] = {}
    """For a part's field, a ``Parameter`` of cyclopts with what ``--help`` says in place of its docstring or default."""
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


def require_counts(command: Command, *names: str, least: int = 1) -> None:
    """Raise ``ValueError`` unless each of these fields is None, or an integer from ``least`` to its limit."""
    for name in names:
        if getattr(command, name) is not None:
            require_count(command, name, least)


def require_processes(flags: str, count: int) -> None:
    """Raise ``ValueError`` if these ``flags`` ask for a ``count`` of processes that no machine can run."""
    if count > (limit := limit_of("processes")):
        raise ValueError(
            f"{flags}: one machine can start at most {limit:,} processes, not {count:,}; try offbeat simulate"
        )


def lack_behind(error: BaseException) -> str:
    """What to do about an ``error`` that comes from a missing optional package or a full disk; otherwise empty."""
    if isinstance(error, ModuleNotFoundError) and (package := str(error.name).partition(".")[0]) in OPTIONAL:
        return f"{package} is not installed: pip install {OPTIONAL[package]}"
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        return f"the disk is full ({error}): free some space"
    return ""


@contextmanager
def usage_errors() -> Iterator[None]:
    """Raise errors that bad input causes inside ``with`` as `UsageError`. Others are bugs, and keep their traceback."""
    try:
        yield
    except (ValueError, TypeError, OSError, ImportError) as error:
        if lack_behind(error):
            raise
        raise UsageError(str(error)) from error


@contextmanager
def sigterm_as_ctrl_c() -> Iterator[None]:
    """Inside ``with``, SIGTERM raises ``KeyboardInterrupt``. Batch systems send it when a job's time is over.

    Python drops an exception that arises in a destructor, or while it starts a process. The interruption is then repeated.
    """
    before, report, timers = signal.signal(signal.SIGTERM, signal.default_int_handler), sys.unraisablehook, []

    def repeat(dropped: sys.UnraisableHookArgs) -> None:
        if isinstance(dropped.exc_value, KeyboardInterrupt):
            timers.append(threading.Timer(0.01, _thread.interrupt_main, [signal.SIGTERM]))  # or it would arise in here
            timers[-1].start()
        else:
            report(dropped)

    sys.unraisablehook = repeat
    try:
        yield
    finally:
        sys.unraisablehook = report
        for timer in timers:
            timer.cancel()
        signal.signal(signal.SIGTERM, before)


def writable(path: Path) -> Path:
    """Create the folder ``path`` and return it. Raises `UsageError` if it cannot be written to."""
    try:
        path.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=path):
            pass
    except OSError as error:
        raise UsageError(f"the folder {path} cannot be written to ({error.strerror}): choose another one") from error
    return path
