"""Parses the flags of a command with cyclopts. A command is a dataclass: its fields are flags, their docstrings help.

The *parts* of a command (a method, a task, a cluster, a grid) are dataclasses too, whose classes may depend on flags
such as ``--method``. Their fields are flags without a prefix, unless two have the same name. So cyclopts gets one flat
signature, which is built anew for each command line.

cyclopts only finds the words of each flag, and `value_of_words` converts them. Values other than numbers and text are
written as in Python, such as ``Gamma(cv=0.1)``.
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass
from enum import Enum
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import docstring_parser
from cyclopts import App, CycloptsError, Group, MissingArgumentError, Parameter, UnusedCliTokensError
from rich.console import Console

from ..core.lr import lr_of
from ..core.method import Method
from ..core.schedule import Rate
from ..names import constructor, kinds, read
from ..simulator.network import Link
from ..simulator.processors import Machines
from .command import POSITIONAL, UsageError, usage_errors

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
