"""Builds the command and the environment variables that start the user's program as a worker.

The program is a script, a module after ``-m``, or with ``--trainer`` also an installed command.
"""

import contextlib
import importlib.metadata
import importlib.util
import os
import shlex
import shutil
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from pathlib import Path

from .._base.porting import require_supported

STARTUP = Path(__file__).parents[1] / "integrations" / "startup"


def installed(word: str) -> str | None:
    """The file of the command ``word``, if one is installed. Those of this Python come first."""
    if word.endswith(".py") or Path(word).is_file():
        return None
    return shutil.which(word, path=sysconfig.get_path("scripts")) or shutil.which(word)


def checked(script: Sequence[str]) -> Sequence[str]:
    """Return ``script``, with its arguments. Raises ``ValueError`` if the file or module does not exist."""
    if script[0] != "-m":
        if not Path(script[0]).is_file():
            cure = "; for the installed command, add --trainer before it" if installed(script[0]) else ""
            raise ValueError(f"{script[0]}: there is no such file{cure}")
        return script
    if len(script) < 2:
        raise ValueError("-m: name a module, as in -m package.train")
    package = script[1].partition(".")[0]
    if importlib.util.find_spec(package) is None and not list(Path().glob(f"{package}*")):
        raise ValueError(f"-m {script[1]}: there is no module {package} in this folder or installed")
    return script


def mentions_offbeat(script: Sequence[str]) -> bool:
    """Whether the first file of ``script`` has that word. If it has not, the script may still be ported elsewhere."""
    module = Path(*script[1].split(".")) if script[0] == "-m" else None
    files = [Path(script[0])] if module is None else [module.with_suffix(".py"), module / "__main__.py"]
    return any(file.is_file() and b"offbeat" in file.read_bytes() for file in files)


def worker_command(script: Sequence[str], is_trainer: bool) -> list[str]:
    """The command that runs ``script``. Raises ``ValueError`` if there is no such program."""
    if is_trainer:
        _require_transformers()
    if is_trainer and (file := installed(script[0])):
        return [file, *script[1:]]
    if is_trainer and script[0] != "-m" and not Path(script[0]).is_file():
        raise ValueError(f"{script[0]}: there is no such file or command; install it in the environment of offbeat")
    return [sys.executable, *checked(script)]


def _require_transformers() -> None:
    if importlib.util.find_spec("transformers") is None:
        raise ValueError(
            "--trainer is for programs with a Trainer of transformers: pip install transformers accelerate"
        )
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):  # a checkout, which each worker checks
        require_supported(importlib.metadata.version("transformers"))


def trainer_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """``variables``, and what makes each Trainer of a program distributed."""
    path = variables.get("PYTHONPATH", os.environ.get("PYTHONPATH", ""))
    return {**variables, "PYTHONPATH": os.pathsep.join(filter(None, (str(STARTUP), path)))}


def script_variables(variables: Mapping[str, str], is_trainer: bool) -> dict[str, str]:
    """``variables``, and what prepares the process of a program before its first line: see `sitecustomize`."""
    return trainer_variables(variables) | ({} if is_trainer else {"OFFBEAT_ONLY_SEED": "1"})


def import_variables(imports: Sequence[str], script: Sequence[str]) -> dict[str, str]:
    """The variables by which all processes of a run find the user's modules, also those beside the ``script``."""
    variables = {"OFFBEAT_IMPORT": shlex.join(imports)} if imports else {}
    if imports and script and script[0] != "-m":
        folder = str(Path(script[0]).resolve().parent)
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, (folder, os.environ.get("PYTHONPATH", ""))))
    return variables
