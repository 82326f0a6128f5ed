"""Lets a package import one of its public names without the others. It imports neither torch nor the library."""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path


@cache
def homes(listing: Path) -> dict[str, str]:
    """The relative module of each name that the file ``listing`` imports, which is read but not run.

    So the list that type checkers read is the only one. Empty if the package is installed without that file.
    """
    try:
        statements = ast.parse(listing.read_bytes()).body
    except OSError:
        return {}
    imports = (node for node in statements if isinstance(node, ast.ImportFrom) and node.level == 1 and node.module)
    return {alias.name: f".{node.module}" for node in imports for alias in node.names}
