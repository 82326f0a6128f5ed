"""The entry point of ``offbeat`` and ``python -m offbeat``."""

import io
import os
import sys

from . import cli


def main() -> None:
    """Run the command in ``sys.argv`` and exit with its status."""
    for stream in sys.stdout, sys.stderr:  # a pipe or file on Windows has an encoding that lacks most characters
        if isinstance(stream, io.TextIOWrapper) and stream.encoding.lower() != "utf-8":
            stream.reconfigure(errors="backslashreplace")
    try:
        try:
            sys.exit(cli.main(sys.argv[1:]))
        finally:
            sys.stdout.flush()
    except BrokenPipeError:  # the reader has ended, as in ``offbeat compare --help | head``
        with open(os.devnull, "w") as nowhere:  # for the rest of the buffer, which Python writes at its exit
            os.dup2(nowhere.fileno(), sys.stdout.fileno())
        sys.exit(141)  # that of a process which SIGPIPE has ended


if __name__ == "__main__":
    main()
