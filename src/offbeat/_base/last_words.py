"""Lets a failed script tell its launcher why it has failed, so that the launcher knows whether a restart could help.

Python exits with status 1 after any exception, and so do commands that may have started the script, such as torchrun.
So the script writes a more specific status into a file that the launcher names in an environment variable.
"""

import contextlib
import json
import os
import sys
from enum import IntEnum
from opcode import opname
from pathlib import Path
from typing import NamedTuple

from .json import dumps

VARIABLE = "OFFBEAT_PARENT_FILE"
"""The environment variable that names the file."""
PACKAGE = Path(__file__).parents[1]
PROGRAM_ERRORS = (
    TypeError,
    ValueError,
    NameError,
    ImportError,
    SyntaxError,
    AttributeError,
    LookupError,
    AssertionError,
    NotImplementedError,
)
"""Exceptions that the same program raises again when it is restarted."""


class Status(IntEnum):
    """Why a script has failed. The numbers are those of ``sysexits.h``."""

    UNKNOWN = 1
    WRONG_PROGRAM = 70  # see `PROGRAM_ERRORS`
    CUT_OFF = 75  # a connection has failed, which may work later
    REFUSED = 78  # by offbeat, with a message that says what to change
    RUN_REFUSED = 65  # likewise, and no other worker may go on: see `RunRefused`


class LastWords(NamedTuple):
    """The reason for a script's failure: a `Status`, and offbeat's message if offbeat has refused the script."""

    status: Status = Status.UNKNOWN
    refusal: str = ""

    @classmethod
    def of(cls, error: BaseException) -> LastWords:
        """Classify the ``error`` that ends a script.

        Its cause and its context count too, because a library may have caught a refusal and raised another error. A
        refusal may have an attribute ``headline``, which says in a few words what is refused.
        """
        for each in error, error.__cause__, error.__context__:
            if getattr(each, "ends_run", False) is True:
                return cls(Status.RUN_REFUSED, str(each))
            if each is not None and _is_refusal(each):
                return cls(Status.REFUSED, getattr(each, "headline", "") + str(each))
        if isinstance(error, ConnectionError):
            return cls(Status.CUT_OFF)
        return cls(Status.WRONG_PROGRAM if isinstance(error, PROGRAM_ERRORS) else Status.UNKNOWN)

    @classmethod
    def take(cls, path: Path) -> LastWords:
        """Read and delete the file, if there is one."""
        try:
            content = path.read_bytes()
            path.unlink()
            status, refusal = json.loads(content)
            return cls(Status(status), str(refusal))
        except OSError, ValueError, TypeError:
            return cls()


def leave_last_words() -> None:
    """At the exit of a launched process, write the file. The first failure counts, since others follow from it."""
    error = getattr(sys, "last_value", None)
    if error is not None and (path := os.environ.get(VARIABLE)):
        with contextlib.suppress(OSError), open(path, "x", encoding="utf-8") as file:
            file.write(dumps(LastWords.of(error)))


def _is_refusal(error: BaseException) -> bool:
    """Whether this is a ``ValueError`` from a ``raise`` in this package."""
    last = error.__traceback__
    if type(error) is not ValueError or last is None:
        return False
    while last.tb_next is not None:
        last = last.tb_next
    code = last.tb_frame.f_code
    is_on_purpose = opname[code.co_code[last.tb_lasti]] == "RAISE_VARARGS"
    return is_on_purpose and Path(code.co_filename).is_relative_to(PACKAGE)
