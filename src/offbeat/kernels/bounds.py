"""Interval arithmetic on lazy vectors: derives bounds for a vector's numbers from the operations that define it.

A vector that has bounds is finite, so a server can check a new state without computing it. None means "unknown". It is
the result of an operation that has no rule here, and of any operation that may overflow or give NaN.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

HUGE, TINY = 1e30, 1e-30
"""Magnitudes that are far from the overflow and the underflow of float32."""
ROUNDING = 1e-6
"""More than the relative error of one operation in float32."""
DTYPES = torch.float32, torch.float64, torch.bool
"""The dtypes for which these limits hold."""


class Bounds(NamedTuple):
    """An interval from ``low`` to ``high`` that contains all numbers of a vector.

    Two vectors with the same object as ``signs`` never have opposite signs in an element, so their product is not
    negative.
    """

    low: float
    high: float
    signs: object


class Unbounded(ArithmeticError):
    """Raised within this module if the result of an operation may not be finite."""


def around(numbers: Iterable[float], dtype: torch.dtype) -> Bounds | None:
    """The bounds of a vector whose extremes are among ``numbers``."""
    try:
        return _around(*numbers) if dtype in DTYPES else None
    except Unbounded:
        return None


def joined(parts: Sequence[Bounds | None], dtype: torch.dtype) -> Bounds | None:
    """The bounds of a vector that consists of parts of others."""
    return around([end for part in parts for end in (part[:2] if part else [math.nan])], dtype)


def of_result(name: str, args: Sequence[Any], kwargs: Mapping[str, Any], dtype: torch.dtype) -> Bounds | None:
    """The bounds of the result of torch's operation ``name``. ``args`` have the bounds of each vector in its place."""
    if dtype is torch.bool:
        return _around(0, 1)
    if name not in _RULES or dtype not in DTYPES or not kwargs.keys() <= {"alpha", "value"}:
        return None
    try:
        return _RULES[name](*map(_operand, args), **{key: _operand(value) for key, value in kwargs.items()})
    except Unbounded:
        return None


def _operand(arg: Any) -> Bounds:
    if isinstance(arg, Bounds):
        return arg
    if not isinstance(arg, int | float | Tensor):  # a vector without bounds, or a limit that is left out
        raise Unbounded
    return _around(float(arg))


def _around(*numbers: float, signs: object = None) -> Bounds:
    """Bounds for exact results between ``numbers``, which are then rounded, perhaps to 0."""
    if not numbers or not all(abs(number) < HUGE for number in numbers):
        raise Unbounded
    return Bounds(-_above(-min(numbers)), _above(max(numbers)), signs or object())


def _above(number: float) -> float:
    if abs(number) < TINY:
        return TINY if number > 0 else 0.0
    return number + abs(number) * ROUNDING


def _add(a: Bounds, b: Bounds, alpha: Bounds | None = None) -> Bounds:
    b = b if alpha is None else _mul(alpha, b)
    return _around(a.low + b.low, a.high + b.high)


def _sub(a: Bounds, b: Bounds, alpha: Bounds | None = None) -> Bounds:
    return _add(a, _neg(b), alpha)


def _neg(a: Bounds) -> Bounds:
    return _around(-a.low, -a.high)


def _mul(a: Bounds, b: Bounds) -> Bounds:
    products = [x * y for x in a[:2] for y in b[:2]]
    if a.signs is b.signs:
        products = [max(0.0, product) for product in products]
    return _around(*products, signs=a.signs if b.low >= 0 else b.signs if a.low >= 0 else None)


def _div(a: Bounds, b: Bounds) -> Bounds:
    if b.low <= 0 <= b.high:
        raise Unbounded
    return _mul(a, _around(1 / b.low, 1 / b.high))


def _abs(a: Bounds) -> Bounds:
    return _around(max(a.low, -a.high, 0.0), max(-a.low, a.high))


def _sqrt(a: Bounds) -> Bounds:
    if a.low < 0:
        raise Unbounded
    return _around(math.sqrt(a.low), math.sqrt(a.high))


def _maximum(a: Bounds, b: Bounds) -> Bounds:
    return _around(max(a.low, b.low), max(a.high, b.high))


def _minimum(a: Bounds, b: Bounds) -> Bounds:
    return _around(min(a.low, b.low), min(a.high, b.high))


def _clamp(a: Bounds, low: Bounds, high: Bounds | None = None) -> Bounds:
    a = _maximum(a, low)
    return a if high is None else _minimum(a, high)


_RULES: dict[str, Callable[..., Bounds]] = {
    "abs": _abs,
    "add": _add,
    "addcmul": lambda a, b, c, value=None: _add(a, _mul(b if value is None else _mul(value, b), c)),
    "clamp": _clamp,
    "div": _div,
    "maximum": _maximum,
    "minimum": _minimum,
    "mul": _mul,
    "neg": _neg,
    "sign": lambda a: _around(-float(a.low < 0), float(a.high > 0)),
    "sqrt": _sqrt,
    "sub": _sub,
    "where": lambda condition, a, b: _around(*a[:2], *b[:2]),
}
