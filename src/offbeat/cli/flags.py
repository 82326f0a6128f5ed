"""The flags of commands. A command is a dataclass: its fields are the flags, and their docstrings the help.

The parts of a command (a method, a task, a cluster, a grid) are dataclasses too. Their fields are flags without a
prefix, unless two have the same name. Values other than numbers and text are written as in Python: ``Gamma(cv=0.1)``.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import fields, is_dataclass
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Annotated, Any, NamedTuple, cast, get_args, get_origin, get_type_hints

import docstring_parser

from ..core.method import Method
from ..core.rates import rate_of
from ..core.schedule import Rate
from ..core.values import unknown
from ..experiment import Grid
from ..methods import all_methods
from ..names import constructor, method_of, read
from ..simulator.cluster import Cluster
from ..simulator.presets import PRESETS
from ..tasks import TASKS
from .arguments import Flag, Section, arg, is_one_word, read_flags
from .command import Command, usage_errors
from .program import installed

MethodName = Annotated[str, arg(metavar="NAME", help=f"One of {', '.join(c.name for c in all_methods())}.")]
TaskName = Annotated[str, arg(metavar="NAME", help=f"One of {', '.join(sorted(TASKS))}.")]

PresetName = Annotated[
    str | None,
    arg(
        metavar="NAME",
        help=f'A predefined cluster: {", ".join(PRESETS)}. It can have settings, as in "spot(workers=8)". Other flags '
        "override it.",
    ),
]


NONE = arg(default_help="(default: none)")
ModuleNames = Annotated[
    tuple[str, ...],
    NONE,
    arg(
        name="import",
        metavar="MODULE [MODULE ...]",
        help="Modules or .py files that define your own methods or other classes.",
    ),
]
Gain = Annotated[
    float,
    arg(
        help="For a script: a factor for its learning rate, such as the best one of offbeat compare --gains. "
        "It takes the place of the default adaptation."
    ),
]
Adapt = Annotated[
    bool,
    arg(
        help="With a named method: adapt the learning rate and the momentum of the script's optimizer to the number of "
        "workers in full, or not at all.",
        default_help="(default: as far as that has never done harm)",
    ),
]
Trackers = Annotated[tuple[str, ...], NONE, arg(metavar="TRACKER [TRACKER ...]")]

ALIASES = {(Cluster, "workers"): ["--learners"]}
"""Second names of flags. The papers on DiLoCo call workers learners."""
SPELLINGS = {
    "again": "--reopen",
    "every": "--snapshot-every",
    "linger": "--idle-timeout",
    "memory": "--memory-limit",
    "own": "--may-differ",
    "problem": "--task",
    "show": "--show-worker",
    "stay": "--keep-serving",
    "where": "--address-file",
}
"""The preferred flags for some fields of commands. A flag with the name of the field works too."""


def parse(command: Any, name: str, argv: Sequence[str]) -> Command:
    """The ``command`` (a subclass of `Command`, called ``name``) with the settings of ``argv``."""
    argv, script = _script(command, argv) if "script" in {f.name for f in fields(command)} else (argv, ())
    if script and script[0] != "-m":  # --import finds the modules beside a script, as the script itself does
        sys.path.append(str(Path(script[0]).resolve().parent))
    with usage_errors():
        default = command.defaults(argv)
    layout = _Layout(command, default)
    argv = [layout.owned(word, command.YIELDING) for word in argv]
    about = f"{command.__doc__}\n\n{command.DETAILS}".strip()
    value = read_flags(f"offbeat {name}", about, layout.sections, argv)
    with usage_errors():
        values = _values(layout.fields, value)
        return cast(Command, command(**values | ({"script": tuple(script)} if script else {})))


class _Part(NamedTuple):
    """A dataclass within a command, whose fields are flags."""

    make: Callable[..., Any]
    fields: dict[str, Flag | _Part]


def _values(members: Mapping[str, Flag | _Part], value: Callable[[Flag], Any]) -> dict[str, Any]:
    return {
        name: member.make(**_values(member.fields, value)) if isinstance(member, _Part) else value(member)
        for name, member in members.items()
    }


class _Layout:
    """The flags of a ``command`` with these ``default`` values: by its `fields`, and in the `sections` of its help."""

    def __init__(self, command: Any, default: Any) -> None:
        positional, general = Section("arguments"), Section("options")
        groups = {heading: Section(f"{heading} options") for heading in command.GROUPS}
        self.sections = [positional, general, *groups.values()]
        self.fields: dict[str, Flag | _Part] = {}
        self._taken = {f.name for f in fields(command)}
        hints, helps = get_type_hints(command, include_extras=True), _helps(command)
        for f in fields(command):
            if f.name == "script":
                continue
            hint, *extras = get_args(hints[f.name]) if get_origin(hints[f.name]) is Annotated else [hints[f.name]]
            settings = {"name": f.name, "help": helps[f.name]}
            for extra in extras:
                settings |= extra if isinstance(extra, dict) else {}
            name, value = settings.pop("name"), getattr(default, f.name, f.default)
            if is_dataclass(value) and not is_one_word(hint):
                self.fields[f.name] = self._part(name, value, settings["help"], is_nested=False)
                continue
            if "positional" in extras:
                flag = Flag([name], hint, value, **settings)
                positional.flags.append(flag)
            else:
                flag = Flag([_flag(name), *([SPELLINGS[name]] if name in SPELLINGS else [])], hint, value, **settings)
            self.fields[f.name] = flag
        ungrouped = {name: flag for name, flag in self.fields.items() if isinstance(flag, Flag)}
        for heading, names in command.GROUPS.items():
            groups[heading].flags = [ungrouped.pop(name) for name in names.split() if name in ungrouped]
        general.flags = [flag for flag in ungrouped.values() if not flag.is_positional]

    def owned(self, word: str, yielding: Collection[str]) -> str:
        """``word``, or the flag of a part if it is one of the command's that is ``yielding`` to that."""
        flag, equals, value = word.partition("=")
        if flag.startswith("--") and (name := flag[2:].replace("-", "_")) in yielding:
            for part in self.fields.values():
                if isinstance(part, _Part) and isinstance(own := part.fields.get(name), Flag):
                    return own.names[-1] + equals + value
        return word

    def _part(self, prefix: str, default: Any, about: str, is_nested: bool) -> _Part:
        """A part's flags have its ``prefix`` if it ``is_nested`` in another one, or if their names are taken."""
        cls = type(default)
        hidden = "task" if cls is Grid else "seed" if cls in TASKS.values() else ""  # the command has its own flag
        hints, helps, part = get_type_hints(cls), _helps(cls), _Part(cls, {})
        self.sections.append(section := Section(f"{prefix} options", about))
        for f in fields(cls):
            name = f"{prefix}.{f.name}" if is_nested or f.name in self._taken else f.name
            if not is_nested:
                self._taken.add(f.name)
            if f.name == hidden or not f.init:
                continue
            value = getattr(default, f.name)
            if is_dataclass(value) and not is_one_word(hints[f.name]):
                part.fields[f.name] = self._part(name, value, helps[f.name], is_nested=True)
                continue
            flag = Flag([*ALIASES.get((cls, f.name), ()), _flag(name)], hints[f.name], value, helps[f.name])
            part.fields[f.name] = flag
            section.flags.append(flag)
        if isinstance(default, Method) and "lr" not in part.fields and (lr := rate_of(default)) is not None:
            about = "Learning rate of the method's rule or inner method, a number or a schedule."
            part.fields["lr"] = flag = Flag(["--lr"], Rate, None, about, default_help=f"(default: {lr!r})")
            section.flags.insert(0, flag)
            return part._replace(make=constructor(cls))
        return part


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _helps(cls: type[Any]) -> dict[str, str]:
    return {name: text for name, _, text in described(cls)}


LISTS = "--track", "--import", "--imports", "--faults", "--methods", "--events"
"""The flags that take several words, such as tensorboard or gem, which are also commands."""


def _script(command: Any, argv: Sequence[str]) -> tuple[Sequence[str], Sequence[str]]:
    """Split ``argv`` into the flags of the command and the user's script, or -m and a module, with its arguments.

    The script follows ``--``, or it is the first word that ends in .py or is a file and is not the value of a flag. A
    ``python`` before it, which other launchers require, is dropped. It may also be an installed command, or after
    ``--trainer`` one that the user has yet to install.
    """
    parts = (command, *all_methods(), *TASKS.values())
    switches = {f.name.replace("_", "-") for part in parts for f in fields(part) if f.type in (bool, "bool")}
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
    if flag in ("--import", "--imports") and command.IMPORTS_SEVERAL_FILES and word.endswith(".py"):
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
    start = next((i for i, word in enumerate(argv) if word == flag), len(argv)) + 1
    return list(takewhile(lambda word: not word.startswith("-"), argv[start:]))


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


def described(cls: type[Any]) -> list[tuple[str, str, str]]:
    """Name, default and docstring of each field of a dataclass."""
    texts: dict[str, str] = {}
    for base in reversed(cls.__mro__):
        if "__dataclass_fields__" in vars(base):
            params = docstring_parser.parse_from_object(base).params
            texts |= {p.arg_name: " ".join(p.description.replace("``", "").split()) for p in params if p.description}
    return [(f.name, repr(f.default), texts.get(f.name, "")) for f in fields(cls)]
