"""The flags of commands: declares those that they share, and parses a command line with cyclopts.

A command is a dataclass: its fields are flags, and their docstrings are the help. A command line is first split into
offbeat's flags and the user's script.

The *parts* of a command (a method, a task, a cluster, a grid) are dataclasses too, whose classes may depend on flags
such as ``--method``. Their fields are flags without a prefix, unless two have the same name. So cyclopts gets one flat
signature, which is built anew for each command line.

cyclopts only finds the words of each flag, and `value_of_words` converts them. Values other than numbers and text are
written as in Python, such as ``Gamma(cv=0.1)``.
"""

import inspect
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass
from enum import Enum
from functools import partial
from itertools import takewhile
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, cast, get_args, get_origin, get_type_hints

import docstring_parser
from cyclopts import App, CycloptsError, Group, MissingArgumentError, Parameter, UnusedCliTokensError
from rich.console import Console

from ..core.lr import lr_of
from ..core.method import Method
from ..core.schedule import Rate
from ..core.values import require, unknown
from ..methods import all_methods
from ..names import constructor, kinds, method_of, read
from ..simulator.cluster import Cluster
from ..simulator.network import Link
from ..simulator.presets import PRESETS
from ..simulator.processors import Machines
from ..tasks import TASKS
from .command import POSITIONAL, Command, UsageError, usage_errors
from .program import installed

PLAIN = {int: "INT", float: "FLOAT", str: "STR", Path: "PATH"}
"""The types that are made from a word directly, and what the help calls them."""


def is_one_word(hint: Any) -> bool:
    """Whether values of a type are written as in Python, as in ``Gamma(cv=0.1)``, and not field by field."""
    return any(isinstance(t, type) and issubclass(t, (*kinds(), Link, Machines)) for t in _members(hint))


def entries_of(hint: Any) -> tuple[Any, ...]:
    """The types of the words of a flag that takes several, ending in ``...`` for any number; empty if it takes one."""
    if get_origin(hint) is tuple:
        return get_args(hint)
    return (get_args(hint)[0], ...) if get_origin(hint) in (list, Sequence) else ()


def value_of_words(hint: Any, words: Sequence[str]) -> Any:
    """The value of a type that the ``words`` of a flag stand for. Raises ``ValueError`` or ``TypeError``."""
    if not (entries := entries_of(hint)):
        return _value_of_word(hint, words[0])
    types = entries[:1] * len(words) if Ellipsis in entries else entries
    values = [_value_of_word(entry, word) for entry, word in zip(types, words, strict=True)]
    return values if get_origin(hint) is list else tuple(values)


def metavar(hint: Any) -> str:
    """What the help shows in place of the words of a flag, such as ``INT...``."""
    if entries := entries_of(hint):
        return f"{metavar(entries[0])}..." if Ellipsis in entries else " ".join(map(metavar, entries))
    if is_one_word(hint):
        return "METHOD" if str in _members(hint) else "VALUE"
    members = [member for member in _members(hint) if member is not NoneType]
    return "|".join(word for member in members for word in _named(member) or [PLAIN.get(member, "VALUE")])


def _value_of_word(hint: Any, word: str) -> Any:
    if is_one_word(hint):
        return word if str in _members(hint) else read(word)  # an entry of `Grid.methods` is read by `Grid`
    for member in _members(hint):
        if named := _named(member):
            if word in named:
                return named[word]
        elif member in PLAIN:
            with suppress(ValueError):
                return member(word)
        else:
            return read(word)
    numbers = {int: "a whole number", float: "a number"}
    expected = [text for member in _members(hint) for text in _named(member) or [numbers[member]]]
    raise ValueError(f"must be {' or '.join(expected)}")


def _members(hint: Any) -> tuple[Any, ...]:
    """The members of a union, with None first; of any other type, that type."""
    members = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
    return tuple(sorted(members, key=lambda member: member is not NoneType))


def _named(hint: Any) -> dict[str, Any]:
    """The values of a type that has only a few, by their words."""
    if isinstance(hint, type) and issubclass(hint, Enum):
        return dict(hint.__members__)
    if get_origin(hint) is Literal:
        return {str(value): value for value in get_args(hint)}
    return {"None": None} if hint is NoneType else {"True": True, "False": False} if hint is bool else {}


HIDDEN = {"task": "seed", "grid": "task"}
"""The field of a part that is no flag, because the command has its own flag for it."""

Getter = Callable[[Mapping[str, Any]], Any]
"""Makes the value of a field from the words that cyclopts has found for all flags."""


def read_flags(command: Any, name: str, default: Any, argv: Sequence[str]) -> dict[str, Any]:
    """The values of the fields of a ``command``, which is called ``name``. Raises `UsageError`.

    What ``argv`` leaves out is taken from ``default``: see `Command.defaults`. With ``--help``, it prints that and exits.
    """
    wants_help = "--help" in argv or "-h" in argv
    flags = _Flags(command, default, wants_help)
    about = f"{command.__doc__}\n\n{command.DETAILS}".strip()
    app = App(f"offbeat {name}", about, help_flags=(), version_flags=(), help_format="plaintext")
    app.default(flags.function())
    if wants_help:
        with (console := Console()).capture() as captured:  # rich would end the process if the reader has ended
            app.help_print([], console=console)
        print(captured.get(), end="")
        raise SystemExit(0)
    try:
        words = _words(app, argv)
    except CycloptsError as error:
        unused = error.unused_tokens if isinstance(error, UnusedCliTokensError) else None
        fact = f"Unexpected argument {unused[0]!r}." if unused else error
        raise UsageError(f"{fact} offbeat {name} --help lists the options") from None
    with usage_errors():
        return {field: get(words) for field, get in flags.getters.items()}


def _words(app: App, argv: Sequence[str]) -> Mapping[str, Any]:
    """The words of each flag in ``argv``, by the name of its parameter."""
    try:
        return app.parse_args(argv, exit_on_error=False, print_error=False)[1].arguments
    except MissingArgumentError as error:
        is_positional = error.argument is not None and error.argument.index is not None
        if not is_positional or len(argv) < 3 or any(word.startswith("-") for word in argv[-2:]):
            raise
    return _words(app, [argv[-1], *argv[:-1]])  # a list has taken it, as in: offbeat replay --import mine FOLDER


class _Flags:
    """Builds the flat list of flags for a ``command`` and its parts, with the values of ``default`` as their defaults.

    Docstrings are read only if the user ``wants_help``.
    """

    def __init__(self, command: Any, default: Any, wants_help: bool) -> None:
        self.getters: dict[str, Getter] = {}
        """One for each field of the command, except its script."""
        self._parameters: list[inspect.Parameter] = []
        self._wants_help = wants_help
        self._command, self._groups = command, dict[str, Group]()
        hints, helps = get_type_hints(command, include_extras=True), self._helps(command)
        values = {f.name: getattr(default, f.name, f.default) for f in fields(command) if f.name != "script"}
        of_parts = {f.name for value in values.values() if is_dataclass(value) for f in fields(value)}
        yielded = of_parts.intersection(command.YIELDING)
        self._taken = values.keys() - yielded
        listed = ((name, heading) for heading, names in command.GROUPS.items() for name in names.split())
        self._headings = {name: heading for name, heading in listed if name not in yielded}
        self._places: dict[str, int] = {}  # of the parameters in ``--help``
        arguments, options = Group("arguments", sort_key=-2), Group("options", sort_key=-1)
        for name, value in values.items():
            hint, *extras = get_args(hints[name]) if get_origin(hints[name]) is Annotated else [hints[name]]
            is_positional = POSITIONAL in extras
            group = arguments if is_positional else self._listed(name) or options
            plain = Parameter(name=name.upper() if is_positional else _flag(name), help=helps.get(name), group=group)
            settings = Parameter.combine(plain, *(extra for extra in extras if isinstance(extra, Parameter)))
            if is_dataclass(value) and not is_one_word(hint):
                self.getters[name] = self._part(_name(settings).lstrip("-"), value, helps.get(name), is_nested=False)
            elif name not in yielded:
                self.getters[name] = self._add(name, hint, value, settings, is_positional)

    def function(self) -> Callable[..., None]:
        """A function whose signature has all flags, since that is what cyclopts reads."""

        def flags() -> None:
            pass

        ordered = sorted(self._parameters, key=lambda parameter: (parameter.kind, self._places[parameter.name]))
        flags.__signature__ = inspect.Signature(ordered)  # type: ignore[attr-defined]
        return flags

    def _group(self, heading: str, about: str | None = None) -> Group:
        """The box of ``--help`` with this ``heading``. Those that the command does not list come last."""
        if heading not in self._groups:
            place = [*self._command.GROUPS, *self._groups, heading].index(heading)
            about = self._command.GROUP_NOTES.get(heading, about or "")
            self._groups[heading] = Group(f"{heading} options", about, sort_key=place)
        return self._groups[heading]

    def _listed(self, name: str) -> Group | None:
        """The box in which the command lists the field ``name``, if it does."""
        return self._group(self._headings[name]) if name in self._headings else None

    def _part(self, prefix: str, default: Any, about: str | None, is_nested: bool) -> Getter:
        """Add the flags of a part. They have its ``prefix`` if it ``is_nested`` in another, or their names are taken."""
        cls, group = type(default), self._group(prefix, about)
        hints, helps, getters = get_type_hints(cls), self._helps(cls), {}
        make: Callable[..., Any] = cls
        if isinstance(default, Method) and "lr" not in hints and (lr := lr_of(default)) is not None:
            about = "Learning rate of the method's rule or inner method, a number or a schedule."
            settings = Parameter(name="--lr", help=about, group=group, show_default=repr(lr))
            make, getters["lr"] = constructor(cls), self._add("lr", Rate, None, settings)
        for f in fields(cls):
            name = f"{prefix}.{f.name}" if is_nested or f.name in self._taken else f.name
            if not is_nested:
                self._taken.add(f.name)
            if f.name == HIDDEN.get(prefix) or not f.init:
                continue
            hint, value, about = hints[f.name], getattr(default, f.name), helps.get(f.name)
            if is_dataclass(value) and not is_one_word(hint):
                getters[f.name] = self._part(name, value, about, is_nested=True)
            else:
                settings = Parameter(name=_flag(name), help=about, group=self._listed(name) or group)
                getters[f.name] = self._add(
                    name, hint, value, Parameter.combine(settings, self._command.SHOWN.get(name))
                )
        return lambda words: make(**{name: get(words) for name, get in getters.items()})

    def _add(self, name: str, hint: Any, default: Any, settings: Parameter, is_positional: bool = False) -> Getter:
        """Add one flag. cyclopts sees only how many words it takes: its own conversion would round 2.5 to a count."""
        key, entries = f"flag_{len(self._parameters)}", entries_of(hint)
        shape: Any = bool if hint is bool else str
        if entries:
            shape = tuple.__class_getitem__(tuple(entry if entry is Ellipsis else str for entry in entries))
        usual = Parameter(
            metavar=metavar(hint),
            show_default=default is not MISSING and _default_text(default),
            consume_multiple=Ellipsis in entries,
            negative_iterable=(),
            allow_repeating=True,
        )
        parameter = inspect.Parameter(
            key,
            inspect.Parameter.POSITIONAL_ONLY if is_positional else inspect.Parameter.KEYWORD_ONLY,
            default=inspect.Parameter.empty if default is MISSING else None,
            annotation=Annotated[shape if default is MISSING else shape | None, Parameter.combine(usual, settings)],
        )
        self._parameters.append(parameter)
        self._places[key] = [*self._headings, name].index(name)

        def get(found: Mapping[str, Any]) -> Any:
            if (given := found.get(key)) is None or hint is bool:
                return default if given is None else given
            words = given if entries else [given]
            try:
                return value_of_words(hint, words)
            except (ValueError, TypeError) as error:
                raise UsageError(f"{_name(settings)} {' '.join(words)}: {error}") from error

        return get

    def _helps(self, cls: type[Any]) -> dict[str, str]:
        return {name: text for name, _, text in described(cls)} if self._wants_help else {}


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _name(settings: Parameter) -> str:
    return next(iter(settings.name or ()))


def _default_text(default: Any) -> str:
    values = default if isinstance(default, tuple | list) else [default]
    return " ".join(str(value) if isinstance(value, str | Path) else repr(value) for value in values) or "none"


def described(cls: type[Any]) -> list[tuple[str, str, str]]:
    """Name, default and docstring of each field of a dataclass."""
    texts: dict[str, str] = {}
    for base in reversed(cls.__mro__):
        if "__dataclass_fields__" in vars(base):
            params = docstring_parser.parse_from_object(base).params
            texts |= {p.arg_name: " ".join(p.description.replace("``", "").split()) for p in params if p.description}
    return [(f.name, repr(f.default), texts.get(f.name, "")) for f in fields(cls)]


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
