"""Tells whether a script is ported. One that is may step an optimizer before it makes its replica, as to pretrain."""

import contextlib
import re
import sys
import sysconfig
from pathlib import Path

PORT = re.compile(rb"\bReplica\(|^[ \t]*(from|import)[ \t]+offbeat\.integrations", re.MULTILINE)


def has_port(file: str | Path) -> bool:
    """Whether the source in ``file`` makes a replica, or imports an integration."""
    with contextlib.suppress(OSError):
        source = Path(file).read_bytes()
        return b"offbeat" in source and PORT.search(source) is not None
    return False


def is_ported() -> bool:
    """Whether this process's script `has_port`, or one of the user's modules that it has imported so far."""
    libraries = *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")), str(Path(__file__).parents[1])
    files = {name: getattr(module, "__dict__", {}).get("__file__") for name, module in list(sys.modules.items())}
    own = (file for name, file in files.items() if file and (name == "__main__" or not file.startswith(libraries)))
    return any(map(has_port, own))
