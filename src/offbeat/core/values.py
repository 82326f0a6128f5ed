"""Tools for *values*: frozen dataclasses that check their fields, and that can be read back from their ``repr``.

Methods, schedules, problems and clusters are values. They check their fields with `require` and its variants, and their
sizes against `LIMITS`. Their ``repr`` is a Python expression that creates them again. `parse` reads it without running
any other code, so that traces from unknown sources can be opened safely.
"""

import ast
import difflib
import inspect
import math
import numbers
import threading
import warnings
from annotationlib import Format
from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass, replace
from typing import Any, NoReturn

LIMITS = {
    1_000: ("layers", "heads", "jobs", "seeds", "processes"),
    10_000: (
        *("workers", "shards", "ranks", "rows", "size", "quorum", "among", "buffer", "log", "fragments"),
        *("batched", "threaded"),
    ),
    100_000: ("dim", "runs"),
    1_000_000: ("batch", "micro_batches", "context", "longest", "hidden", "evaluations"),
    10_000_000: ("block", "keep", "vocabulary"),
    1_000_000_000: ("d",),
    10**15: ("parameters",),
}
"""The largest size that a user can give for each name of a field, argument or flag. The limits are far above real use,
so that only a typing error is refused, before it takes memory or time. ``docs/guide/resources.md`` has the same table.
"""
OTHER_LIMIT = 10**12
"""The limit of any other count, such as gradients, steps and periods."""


def limit_of(name: str) -> int:
    return next((limit for limit, names in LIMITS.items() if name in names), OTHER_LIMIT)


def count_defect(name: str, value: object, least: int = 1) -> str:
    """Say what is wrong with ``value`` as the count called ``name``, for an error message; empty if nothing is."""
    if not isinstance(value, int) or isinstance(value, bool) or value < least:
        return f"must be a whole number, at least {least}"
    return f"must be at most {limit_of(name):,}" if value > limit_of(name) else ""


def check_count(name: str, value: object, least: int = 1) -> None:
    """Raise ``ValueError`` unless an argument is an integer from ``least`` to its limit. Fields have
    `require_count`."""
    if defect := count_defect(name, value, least):
        raise ValueError(f"{name} = {value!r}: {defect}")


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Like ``inspect.signature``, but it does not fail on an annotation with a name that only type checkers import."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


_PARSER_LOCK = threading.Lock()  # `catch_warnings` changes the filters of all threads


class ByWorkers(float):
    """A learning rate or factor that is ``value`` for up to ``workers`` workers, and ``value * workers / n`` above.

    n is the number of workers that are present when the server handles a message. Anywhere else, such as in arithmetic,
    the object is the number ``value``.

    Args:
        value: The learning rate for few workers.
        workers: The largest number of workers for which ``value`` applies unchanged, at least 1.

    Examples:
        >>> ob.ByWorkers(0.1, 8).among(32)
        0.025
    """

    workers: float

    def __new__(cls, value: float, workers: float) -> ByWorkers:
        return super().__new__(cls, value)

    def __init__(self, value: float, workers: float) -> None:
        if not 1 <= workers < math.inf:
            raise ValueError(f"ByWorkers.workers = {workers!r}: must be a finite number, at least 1")
        self.workers = _python_numbers(workers)

    def share(self, n: int) -> float:
        """The factor for ``n`` workers, in (0, 1]."""
        return min(1.0, self.workers / max(1, n))

    def among(self, n: int) -> float:
        """The learning rate for ``n`` workers."""
        return self * self.share(n)

    def __repr__(self) -> str:
        return f"ByWorkers({float(self)!r}, {self.workers!r})"

    def __reduce__(self) -> tuple[type[ByWorkers], tuple[float, float]]:
        return ByWorkers, (float(self), self.workers)


def replaced[T](value: T, kind: type, change: Callable[[Any], Any]) -> T:
    """Return ``value`` with each field of the class ``kind``, at any depth, replaced by ``change(field)``.

    If it has no such field, ``value`` itself is returned.
    """
    if isinstance(value, kind):
        return change(value)  # type: ignore[no-any-return]
    if not is_dataclass(value) or isinstance(value, type):
        return value
    parts = {f.name: getattr(value, f.name) for f in fields(value) if f.init}
    new = {name: changed for name, part in parts.items() if (changed := replaced(part, kind, change)) is not part}
    return replace(value, **new) if new else value


def brief(value: object, without: type | tuple[()] = ()) -> str:
    """The ``repr`` of a value without the fields that have their defaults. `parse` makes the same value of it, unless
    parts of the class ``without`` are left out too."""
    if not is_dataclass(value) or isinstance(value, type):
        return repr(value)
    parts = {f.name: getattr(value, f.name) for f in fields(value) if repr(getattr(value, f.name)) != repr(f.default)}
    texts = (f"{name}={brief(part, without)}" for name, part in parts.items() if not isinstance(part, without))
    return f"{type(value).__name__}({', '.join(texts)})"


def refuse(owner: object, field: str, value: object, cure: str) -> NoReturn:
    """Raise a ``ValueError`` with the class of ``owner``, the field, the value, and how to correct it."""
    raise ValueError(f"{type(owner).__name__}.{field} = {value!r}: {cure}")


def require(owner: object, field: str, ok: bool, cure: str) -> None:
    """Raise ``ValueError`` for a field of ``owner`` unless ``ok``, with ``cure`` as the advice. Write ``ok`` so that it
    is False for nan. This also converts the field's numbers with `builtin`.
    """
    builtin(owner, field)
    if not ok:
        refuse(owner, field, getattr(owner, field), cure)


def builtin(owner: object, field: str) -> Any:
    """The field's value, after its numbers have been replaced by Python's ``int`` and ``float``.

    The ``repr`` of other numbers, such as NumPy's, could not be read by `parse`.
    """
    value = getattr(owner, field)
    number = _python_numbers(value)
    if number is not value:
        object.__setattr__(owner, field, number)
    return number


def _python_numbers(value: Any) -> Any:
    if type(value) is tuple:
        parts = tuple(map(_python_numbers, value))
        return value if all(a is b for a, b in zip(parts, value, strict=True)) else parts
    if type(value) in (bool, int, float, ByWorkers) or not isinstance(value, numbers.Real):
        return value
    return int(value) if isinstance(value, numbers.Integral) else float(value)


def require_nonnegative(owner: object, field: str) -> None:
    """Raise ``ValueError`` unless the field is a finite number of at least 0."""
    require(owner, field, 0 <= getattr(owner, field) < math.inf, "must be finite and at least 0")


def require_count(owner: object, field: str, least: int = 1) -> None:
    """Raise ``ValueError`` unless the field is an integer from ``least`` to the limit that `LIMITS` has for its
    name."""
    defect = count_defect(field, builtin(owner, field), least)
    require(owner, field, not defect, defect)


def require_kind(owner: object, field: str, kind: type, example: str) -> None:
    """Raise ``ValueError`` unless the field is an instance of ``kind``, such as ``example``."""
    require(owner, field, isinstance(getattr(owner, field), kind), f"must be a {kind.__name__} such as {example}")


def concrete_subclasses(kind: type[Any]) -> Iterator[type[Any]]:
    """All public subclasses of ``kind`` that have been imported, without abstract ones."""
    for cls in kind.__subclasses__():
        if not inspect.isabstract(cls) and not cls.__name__.startswith("_"):
            yield cls
        yield from concrete_subclasses(cls)


def unknown(what: str, name: str, known: Mapping[str, object] | list[str]) -> str:
    """The message for an unknown name. It lists similar names; if there are none or few names, up to 64 others."""
    similar = difflib.get_close_matches(name, list(known), n=3, cutoff=0.5)
    hint = f"did you mean {' or '.join(similar)}?" if similar else ""
    is_listed = len(known) <= (12 if similar else 64)
    listed = f"known names are {', '.join(sorted(known))}" if is_listed else ""
    return f"unknown {what} {name!r}: {' '.join(filter(None, (hint, listed))) or 'check its spelling and its import'}"


def parse(text: str, names: Mapping[str, Callable[..., Any]]) -> Any:
    """The value with the ``repr`` ``text``, which may contain only literals and calls of the constructors in ``names``.

    Raises ``ValueError`` with the offending part if it contains anything else. Time and memory are proportional to the
    length of the text, whatever it contains. No warning is issued.
    """
    short = _shortened(text)
    try:
        with _PARSER_LOCK, warnings.catch_warnings():
            warnings.filterwarnings("error", module="<unknown>")  # for text that no repr contains: '\d', 1or 2
            tree = ast.parse(text.strip().replace("\0", "\\0"), mode="eval")  # Python versions differ for a NUL
        return _build(tree.body, short, names)
    except SyntaxError as error:
        raise ValueError(f"cannot read the value {short!r}: {error.msg}") from None
    except (TypeError, ArithmeticError) as error:  # wrong arguments for a constructor
        raise ValueError(f"cannot read the value {short!r}: {error}") from None
    except RecursionError, MemoryError:
        raise ValueError(f"cannot read the value {text[:40]!r}...: it is nested too deeply") from None


def _excerpt(node: ast.expr) -> str:
    """The source text of ``node``, or its beginning, for an error message."""
    return _shortened(ast.unparse(node))


def _shortened(text: str) -> str:
    return text if len(text) <= 200 else f"{text[:200]}..."


def _check_arguments(name: str, make: Callable[..., Any], args: list[Any], keywords: dict[str, Any]) -> None:
    """Raise a ``TypeError`` that lists the arguments of the constructor ``make``, if these do not fit them."""
    try:
        signature = signature_of(make)
    except ValueError:  # a built-in type has none
        return
    try:
        signature.bind_partial(*args, **keywords)  # first, because a misspelt argument is also a missing one
        signature.bind(*args, **keywords)
    except TypeError as error:
        known = list(signature.parameters)
        wrong = next((word for word in keywords if word not in known), "")
        hint = "".join(f" (did you mean {word}?)" for word in difflib.get_close_matches(wrong, known, 1, cutoff=0.7))
        raise TypeError(f"{_shortened(str(error))}{hint}. {name} takes {', '.join(known) or 'no arguments'}") from None


def _build(node: ast.expr, text: str, names: Mapping[str, Callable[..., Any]]) -> Any:
    if isinstance(node, ast.Call):
        if not isinstance(node.func, ast.Name) or any(k.arg is None for k in node.keywords):
            raise ValueError(f"cannot read {_excerpt(node)!r} in {text!r}: only plain constructor calls are allowed")
        if node.func.id not in names:
            raise ValueError(unknown("constructor", _shortened(node.func.id), dict(names)))
        args = [_build(a, text, names) for a in node.args]
        keywords = {str(k.arg): _build(k.value, text, names) for k in node.keywords}
        try:
            return names[node.func.id](*args, **keywords)
        except TypeError:
            _check_arguments(node.func.id, names[node.func.id], args, keywords)
            raise
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mult):  # 0.1 * Warmup(500)
        factors = _build(node.left, text, names), _build(node.right, text, names)
        # a list times a number could take any amount of memory
        if not all(isinstance(f, int | float) or is_dataclass(f) for f in factors):
            raise ValueError(f"cannot read {_excerpt(node)!r}: only numbers and schedules can be multiplied")
        return factors[0] * factors[1]
    if isinstance(node, ast.Tuple):
        return tuple(_build(e, text, names) for e in node.elts)
    if isinstance(node, ast.Name) and node.id in ("inf", "nan"):  # the repr of these two floats
        return float(node.id)
    if isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.USub) and isinstance(node.operand, ast.Name):
        return -_build(node.operand, text, names)
    try:
        return ast.literal_eval(node)
    except ValueError:
        raise ValueError(f"cannot read {_excerpt(node)!r} in {text!r}: neither a literal nor a known value") from None
