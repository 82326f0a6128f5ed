"""Declares the flags that commands share, and splits a command line into offbeat's flags and the user's script."""

import re
import sys
from collections.abc import Callable, Sequence
from dataclasses import fields
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Annotated, Any, cast

from cyclopts import Parameter

from ..core.values import require, unknown
from ..methods import all_methods
from ..names import method_of, read
from ..simulator.cluster import Cluster
from ..simulator.presets import PRESETS
from ..tasks import TASKS
from .command import Command, usage_errors
from .parser import read_flags
from .program import installed

MethodName = Annotated[str, Parameter(metavar="NAME", help=f"One of {', '.join(c.name for c in all_methods())}.")]
TaskName = Annotated[str, Parameter(metavar="NAME", help=f"One of {', '.join(sorted(TASKS))}.")]

PresetName = Annotated[
    str | None,
    Parameter(
        metavar="NAME",
        help=f'A predefined cluster: {", ".join(PRESETS)}. It can have settings, as in "spot(workers=8)". Other flags '
        "override it.",
    ),
]


ModuleNames = Annotated[
    tuple[str, ...],
    Parameter(
        name="--import",
        metavar="MODULE...",
        help="Modules or .py files that define your own methods or other classes.",
    ),
]
Gain = Annotated[
    float,
    Parameter(
        help="For a script: a factor for its learning rate, such as the best one of offbeat compare --gains. "
        "It takes the place of the default adaptation."
    ),
]
Adapt = Annotated[
    bool,
    Parameter(
        help="With a named method: adapt the learning rate and the momentum of the script's optimizer to the number of "
        "workers in full, or not at all.",
        show_default="as far as that has never done harm",
    ),
]
MemoryLimit = Annotated[
    float | None,
    Parameter(
        metavar="GB",
        show_default="the machine's or container's",
        help="Main memory that the script and its workers may use. A simulation that needs more is refused.",
    ),
]
Target = Annotated[
    float | None,
    Parameter(
        metavar="SCORE",
        show_default="one that the script alone and the best method both reach",
        help="Show when each run of a script first reached this score, and how many times sooner than the script alone.",
    ),
]
KeepsBest = Annotated[
    bool,
    Parameter(help="With --score: the script keeps its best model, so the best line counts, and not the last one."),
]
Trackers = Annotated[tuple[str, ...], Parameter(metavar="TRACKER...")]


def parse(command: Any, name: str, argv: Sequence[str]) -> Command:
    """The ``command`` (a subclass of `Command`, called ``name``) with the settings of ``argv``."""
    argv, script = _script(command, argv) if "script" in {f.name for f in fields(command)} else (argv, ())
    if script and script[0] != "-m":  # --import finds the modules beside a script, as the script itself does
        sys.path.append(str(Path(script[0]).resolve().parent))
    with usage_errors():
        default = command.defaults(argv)
    values = read_flags(command, name, default, argv)
    with usage_errors():
        return cast(Command, command(**values | ({"script": tuple(script)} if script else {})))


LISTS = "--track", "--import", "--faults", "--methods", "--events"
"""The flags that take several words, such as tensorboard or gem, which are also commands."""


def _script(command: Any, argv: Sequence[str]) -> tuple[Sequence[str], Sequence[str]]:
    """Split ``argv`` into the flags of the command and the user's script, or -m and a module, with its arguments.

    The script follows ``--``, or it is the first word that ends in .py or is a file and is not the value of a flag. A
    ``python`` before it, which other launchers require, is dropped. It may also be an installed command, or after
    ``--trainer`` one that the user has yet to install.
    """
    parts: tuple[Any, ...] = (command, *all_methods(), *TASKS.values())
    switches = {f.name.replace("_", "-") for part in parts for f in fields(part) if isinstance(f.default, bool)}
    before = flag = ""
    for i, word in enumerate(argv):
        if word == "--":
            return argv[:i], argv[i + 1 + _python(argv[i + 1 :]) :]
        value = before.startswith("--") and "=" not in before and before[2:].removeprefix("no-") not in switches
        if not value and (skipped := _python(argv[i:])):
            return argv[:i], argv[i + skipped :]
        flag = word if word.startswith("-") else flag
        is_free = not (value or word.startswith("-") or _is_listed(word, flag, command, argv))
        if word == "-m" or (is_free and (word.endswith(".py") or Path(word).is_file())):
            return argv[:i], argv[i:]
        if is_free and flag not in LISTS and (installed(word) or "--trainer" in argv[:i]):
            return argv[:i], argv[i:]
        before = word
    return argv, ()


def _is_listed(word: str, flag: str, command: Any, argv: Sequence[str]) -> bool:
    """Whether a ``word`` is a further value of the ``flag`` before it, even if a file has that name."""
    if flag == "--methods":
        return not word.endswith(".py") and word.partition("(")[0] in {method.name for method in all_methods()}
    if flag == "--import" and command.IMPORTS_SEVERAL_FILES and word.endswith(".py"):
        return any(each.partition("=")[0] == "--task" for each in argv) or _only_defines(Path(word))
    return bool(flag) and re.fullmatch(r"[\d.e+-]+", word) is not None


def _only_defines(file: Path) -> bool:
    """Whether ``file`` looks like a module with classes for offbeat, and not like a script that trains."""
    text = file.read_text("utf-8", "replace") if file.is_file() else ""
    return "offbeat" in text and "class " in text and re.search(r"\bReplica\b|\bintegrations\b|Trainer\(", text) is None


def given_flags(argv: Sequence[str], script: Sequence[str]) -> dict[str, str]:
    """The flags that ``argv`` has before the ``script``, by the name of their field, or of the part that has it."""
    flags = [word.partition("=")[0] for word in argv[: len(argv) - len(script)] if word.startswith("--")]
    return {flag.partition(".")[0][2:].replace("-", "_").removeprefix("no_"): flag for flag in flags}


def typed(command: Any, name: str, argv: Sequence[str]) -> Any:
    """The value of a ``command``'s field if ``argv`` has its flag, and else None."""
    return getattr(command, name) if name in given_flags(argv, getattr(command, "script", ())) else None


def typed_variables(method: str, argv: Sequence[str] = (), script: Sequence[str] = ()) -> dict[str, str]:
    """The variable that tells a script's workers which of the optimizer's settings the user has typed for the ``method``."""
    flags = (word.partition("=")[0].replace("-", "_") for word in argv[: len(argv) - len(script)] if word[:2] == "--")
    names = {flag[2:].rpartition(".")[2].removeprefix("no_") for flag in flags}
    if not _is_repr(method):
        names.update(re.findall(r"(\w+)\s*=", method))
    return {"OFFBEAT_TYPED": " ".join(sorted(names & {"lr", "momentum", "nesterov", "betas", "eps", "weight_decay"}))}


def _is_repr(text: str) -> bool:
    """Whether a program has written a method as ``text``. That has all its defaults, which nobody has chosen."""
    try:
        return repr(method_of(text)) == text
    except ValueError:
        return False


def refuse_beside_script(command: Any, argv: Sequence[str], names_method: bool, of_tasks: str) -> None:
    """Raise ``ValueError`` if ``argv`` has flags that would have no effect on the script of a ``command``: the fields
    ``of_tasks``, the settings of a task, and those of a method unless it ``names_method``."""
    parts = [getattr(command, name) for name in ("cluster", "grid") if hasattr(command, name)]
    own = {f.name for part in (command, *parts) for f in fields(part)}
    of_method = {"method", "warmup"} | {f.name for f in fields(getattr(command, "settings", command))} - own
    of_task = {*of_tasks.split()} | {f.name for f in fields(command.data)} - own - of_method
    for name, flag in given_flags(argv, command.script).items():
        if name in of_task:
            raise ValueError(
                f"{flag} has no effect on a script, only on a task: leave it out, or set the value in the script"
            )
        if not names_method and name in of_method:
            raise ValueError(f"{flag} needs --method NAME: add it, or set the value in the script")


def require_script(command: Command, *names: str) -> None:
    """Raise ``ValueError`` if a ``command`` without a script has set one of these fields."""
    for name in names:
        is_default = getattr(command, name) == getattr(type(command), name)
        require(command, name, is_default, "is only for a script: name one after the flags")


def _python(words: Sequence[str]) -> int:
    """The number of words at the beginning that call Python: 2 for ``python -u train.py``."""
    if not words or re.fullmatch(r"python[\d.]*", words[0]) is None:
        return 0
    return 1 + ("-u" in words[1:2])


def value_of(argv: Sequence[str], flag: str, default: str) -> str:
    """The value of ``flag`` in ``argv``. For flags that decide which others exist, before `parse` can be used."""
    found = default
    for word, value in zip(argv, [*argv, "-"][1:], strict=True):
        if word == flag and not value.startswith("-"):
            found = value
        elif word.startswith(f"{flag}="):
            found = word.partition("=")[2]
    return found


def words_after(argv: Sequence[str], flag: str) -> list[str]:
    """The words that follow ``flag`` in ``argv``, up to the next flag."""
    starts = [i + 1 for i, word in enumerate(argv) if word == flag]
    return [word for start in starts for word in takewhile(lambda word: not word.startswith("-"), argv[start:])]


def task_class(name: str) -> type[Any]:
    if name not in TASKS:
        raise ValueError(unknown("task", name, TASKS))
    return TASKS[name]


def task_of(text: str) -> Any:
    """The task that ``text`` describes: a name such as ``digits``, or a value such as ``Digits(batch=16)``."""
    return TASKS[text]() if text in TASKS else read(text)


def preset_of(text: str | None) -> Callable[..., Cluster] | None:
    """The function that makes the cluster of ``--preset``, such as ``"spot(workers=8)"``; None without a preset."""
    name, bracket, settings = (text or "").partition("(")
    if name and name not in PRESETS:
        raise ValueError(unknown("preset", name, list(PRESETS)))
    if bracket:
        return partial(PRESETS[name], **read(f"dict({settings}", {"dict": dict}))
    return PRESETS[name] if name else None
