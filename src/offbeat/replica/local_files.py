"""Computes digests of the local modules and configuration files that a script uses, so that machines can compare them.

Only a running script shows which files these are, since it may extend ``sys.path`` and open any file. Values may be
secrets, so only their digests leave the machine.
"""

import contextlib
import hashlib
import os
import re
import sys
import sysconfig
from collections.abc import Collection, Iterator, Sequence
from functools import cache
from importlib.machinery import PathFinder
from itertools import islice
from pathlib import Path, PurePosixPath, PureWindowsPath

import msgspec

from .._base.log import printable
from ..runtime.protocol.accounts.seats import MAX_FILES, MAX_SETTINGS, LocalFiles

PARSERS = {".json": msgspec.json, ".yaml": msgspec.yaml, ".yml": msgspec.yaml, ".toml": msgspec.toml}
TEXTS = ".py", ".ini", ".cfg", ".conf", ".gin"
"""Other files of settings, which are compared as a whole."""
LARGEST = 1 << 16
"""Bytes above which a file is taken for data."""
DEEPEST = 4
"""The most keys in the name of a setting."""
DEVICE = re.compile(r"(cpu|gpu|cuda|mps|xpu)(:\d+)?")
PROCESSES = re.compile(r"(.*[._])?num_(workers|proc)")
"""The settings of PyTorch and Hugging Face for the number of processes that load data."""
IMPORT = re.compile(r"^[ \t]*(?:from[ \t]+([\w.]+)[ \t]+)?import[ \t]+\(?([\w., \t]*)", re.MULTILINE)


def local_files(opened: Collection[str], arguments: Sequence[str]) -> LocalFiles:
    """Return the digests for a script that has ``opened`` these files. Its ``arguments`` are as in ``sys.argv``."""
    script = Path(arguments[0] if arguments else "").resolve()
    files = {**_settings_files(opened, arguments[1:], script), **_modules(script)}
    found = ((printable(name)[:200], _digests(file)) for name, file in files.items())
    return dict(islice(((name, digests) for name, digests in found if digests is not None), MAX_FILES))


def _settings_files(opened: Collection[str], arguments: Sequence[str], script: Path) -> dict[str, Path]:
    """Find configuration files: those named by an argument, and those read from the script's or the working folder."""
    read, homes = {Path(path).resolve() for path in opened if path.lower().endswith((*PARSERS, *TEXTS))}, [Path.cwd()]
    homes += [] if _is_installed(script) else [script.parent]
    files: dict[str, Path] = {}
    for file in sorted(read - {script}):
        home = next((home for home in homes if file.is_relative_to(home)), None)
        if home is not None and not _is_installed(file) and (file.parent in homes or not _has_data(file.parent)):
            name = file.relative_to(home).as_posix()
            files |= {} if name.startswith(".") or "/." in name else {name: file}
    for word in arguments:
        with contextlib.suppress(OSError, ValueError):  # it is no path
            file = Path(word.rpartition("=")[2].removeprefix("@")).resolve()
            # a program may pass its configuration on to another process, but a JSON file may also be an old result
            if file in read or word.startswith("@") or (file.suffix != ".json" and file.suffix in (*PARSERS, *TEXTS)):
                files |= {} if file in files.values() else {file.name: file}
    return {name: file for name, file in files.items() if 0 < _size(file) <= LARGEST}


def _has_data(folder: Path) -> bool:
    with contextlib.suppress(OSError):
        return any(_size(file) > LARGEST for file in islice(folder.iterdir(), 1000))
    return True


def _size(file: Path) -> int:
    with contextlib.suppress(OSError):
        return file.stat().st_size if file.is_file() else 0
    return 0


def _modules(script: Path) -> dict[str, Path]:
    """The modules that are not installed: those that are imported, and those that their functions will import."""
    files: dict[str, Path] = {}
    for name, module in sorted(sys.modules.copy().items()):
        file = _attributes(module).get("__file__")
        if isinstance(file, str) and file.endswith(".py") and _is_local(name, Path(file)):
            files[name] = Path(file)
    unread = (
        []
        if _is_installed(script)
        else [(str(_attributes(sys.modules.get("__main__")).get("__package__") or ""), script)]
    )
    unread += [(_package(name, file), file) for name, file in files.items()]
    while unread and len(files) < MAX_FILES:
        for name in _imported_by(*unread.pop()):
            if name not in files and name not in sys.modules and (found := _file_of(name)) and _is_local(name, found):
                files[name] = found
                unread.append((_package(name, found), found))
    return {
        name.replace(".", "/") + ("/__init__.py" if file.stem == "__init__" else ".py"): file
        for name, file in files.items()
    }


def _attributes(module: object) -> dict[str, object]:
    """Return the attributes that a module has already. Asking a lazy one for others would import them."""
    with contextlib.suppress(AttributeError):
        return dict(object.__getattribute__(module, "__dict__"))
    return {}


def _package(name: str, file: Path) -> str:
    return name if file.stem == "__init__" else name.rpartition(".")[0]


def _imported_by(package: str, file: Path) -> Iterator[str]:
    """The names that may be modules in the import statements of a ``file``, which is in a ``package``."""
    for origin, names in IMPORT.findall(_text(file) or ""):
        level = len(origin) - len(origin.lstrip("."))
        base = (package.split(".")[: package.count(".") + 2 - level] if level else []) + origin[level:].split(".")
        for words in filter(None, map(str.split, names.split(","))):
            parts = [part for part in (*base, *words[0].split(".")) if part]
            yield from (".".join(parts[: k + 1]) for k in range(len(parts)))


def _file_of(module: str) -> Path | None:
    """The source of a module. No package is imported to find it."""
    places: Sequence[str] = sys.path
    origin = None
    for part in module.split("."):
        if (spec := PathFinder.find_spec(part, places)) is None:
            return None
        origin, folders = spec.origin, [os.path.join(place, part) for place in places]
        places = [] if spec.submodule_search_locations is None else [each for each in folders if os.path.isdir(each)]
    return Path(origin) if origin and origin.endswith(".py") else None


def _is_local(module: str, file: Path) -> bool:
    """The launchers have compared the script and offbeat."""
    is_compared = module.partition(".")[0] in ("__main__", "__mp_main__", "offbeat", "sitecustomize")
    return not is_compared and file.is_absolute() and not _is_installed(file)


def _is_installed(file: Path) -> bool:
    """Whether the nearest folder of ``sys.path`` above a ``file`` is Python's own, or one that pip installs to."""
    if {"site-packages", "dist-packages"} & set(file.parts):
        return True
    roots = _roots(tuple(map(str, sys.path)))
    return next((roots[folder] for folder in file.parents if folder in roots), False)


@cache
def _roots(path: tuple[str, ...]) -> dict[Path, bool]:
    roots = {Path(each).absolute(): any(Path(each).glob("*.dist-info")) for each in path}
    return roots | {Path(sysconfig.get_path(name)): True for name in ("stdlib", "platstdlib", "scripts")}


def _text(file: Path) -> str | None:
    """The text of a file, in which the line ends and the byte order mark of Windows make no difference."""
    with contextlib.suppress(OSError):
        return file.read_text("utf-8-sig", "replace")
    return None


def _digests(file: Path) -> dict[str, str] | None:
    """A digest of each setting in a file, or of the whole under the empty name. None if it cannot be read."""
    if (text := _text(file)) is None:
        return None
    content: object = text + "\n"  # so that it is not taken for a path
    if parser := PARSERS.get(file.suffix.lower()):
        with contextlib.suppress(ImportError, ValueError, msgspec.DecodeError):  # PyYAML is optional
            content = parser.decode(text)
    digests: dict[str, str] = {}
    for key, value in islice(_flattened((), content), LARGEST):
        if not PROCESSES.fullmatch(key):
            label = printable(key)[:60] if len(digests) < MAX_SETTINGS - 1 else ""
            digests[label] = hashlib.sha256((digests.get(label, "") + ascii(_portable(value))).encode()).hexdigest()[:8]
    return digests


def _portable(value: object, outer: tuple[object, ...] = ()) -> object:
    """Return ``value`` with sorted keys, and without what belongs to one machine: devices and absolute paths.

    What lies at those paths is compared as data and weights. ``outer`` are the values around it: YAML allows cycles.
    """
    if any(value is each for each in outer):
        return ...
    if isinstance(value, dict):
        return {key: _portable(value[key], (*outer, value)) for key in sorted(value, key=str)}
    if isinstance(value, list):
        return [_portable(each, (*outer, value)) for each in value]
    if isinstance(value, str) and "\n" not in value:
        is_path = (
            PurePosixPath(value).is_absolute() or PureWindowsPath(value).is_absolute() or value[:2] in ("~/", "~\\")
        )
        return ... if is_path or DEVICE.fullmatch(value) else value.replace("\\", "/").removeprefix("./")
    return value


def _flattened(keys: tuple[str, ...], value: object) -> Iterator[tuple[str, object]]:
    if not isinstance(value, dict) or len(keys) == DEEPEST:
        yield ".".join(keys), value
        return
    for key in sorted(value, key=str):
        yield from _flattened((*keys, str(key)), value[key])
