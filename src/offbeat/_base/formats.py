"""The formats of files and messages. Each has a name and a version number.

The number rises when older versions of offbeat could not read the new format, or would read it wrongly. Name and number
come first, in the same place in every version, so each version of offbeat can recognise all others.
"""

import re

from .. import __version__

TRACE = "offbeat trace 4"
COMPARISON = "offbeat comparison 2"
SNAPSHOT = "offbeat snapshot 11"
CHECKPOINT = "offbeat checkpoint 3"
"""The main worker's state at one step of a run with shared steps."""
WORKER = "offbeat worker 1"
"""The files in which a worker keeps its optimizer's state and its moving average."""
PROTOCOL = "offbeat protocol 15"


class OtherVersion(ValueError):
    """A file or a message has a version of its format that cannot be read. The text names both versions and the fix."""


def number(format: str) -> int:
    """The version number of a format."""
    return int(format.rpartition(" ")[2])


def readable(found: object, present: str, what: str, writer: str = "") -> int | None:
    """The number of the format ``found``, if it is ``present`` or an earlier version of it. None if it has another name.

    Raises `OtherVersion` for any other version, as `check` does.
    """
    name = present.rpartition(" ")[0]
    known = {f"{name} {k}": k for k in range(1, number(present) + 1)}
    if str(found) not in known:
        check(found, present, what, writer)
    return known.get(str(found))


def check(found: object, known: str, what: str, writer: str = "") -> bool:
    """Whether ``found`` is the format ``known``. Raises `OtherVersion` if it is another version of that format.

    For the error's text, ``what`` names the file or the sender, and ``writer`` is its version of offbeat, if known.
    """
    name, _, known_number = known.rpartition(" ")
    match = re.fullmatch(rf"{name} ([0-9]{{1,9}}) *", str(found))
    if match is None:
        return False
    found_number = int(match[1])
    if found_number == int(known_number):
        return True
    other = f"{name} {found_number}"
    if known == PROTOCOL:
        raise OtherVersion(
            f"{what} speaks {other!r}, and offbeat {__version__} here {known!r}: install the same version of offbeat "
            "at both ends"
        )
    by = f", written by offbeat {writer}" if writer else ""
    newer = "install a newer offbeat, or " if found_number > int(known_number) else ""
    raise OtherVersion(
        f"{what} has the format {other!r}{by}, and offbeat {__version__} knows {known!r}: {newer}read it with the "
        "version that wrote it, or run again with this one"
    )


class Corrupt(ValueError):
    """A frame or a payload is damaged, invalid or unexpected at this point. The message says what is wrong."""
