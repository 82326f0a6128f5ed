"""Turns recorded elementwise operations into one loop with vector instructions, in LLVM's assembly language.

The loop reads each input once and writes each output once, and keeps all else in registers. It uses only operations
that IEEE 754 defines exactly, in the order in which the handler has called them. So its results do not depend on the
processor, nor on which operations share a loop. They are those of torch, except where torch rounds differently on
different processors.

A loop also decodes the quantized messages that it uses, so that their numbers never pass through memory.
"""

import math
import struct
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

WIDTH = 16
"""Numbers that the loop handles at once. LLVM splits them over several registers if the processor has narrower ones."""
TYPES = {torch.float32: "float", torch.float64: "double", torch.bool: "i1"}
"""The dtypes that a loop can compute with. In memory, a bool takes a byte."""
VECTOR: Any = object()
"""Stands for a vector among the arguments of an operation."""


class Step(NamedTuple):
    """One elementwise operation of a `Loop`. It omits the values of its scalars, so that one loop serves all learning
    rates."""

    name: str  # a key of `RULES`
    kinds: tuple[str, ...]  # of each argument: "vector", "scalar" or "none"
    keywords: tuple[str, ...]  # the names of the last arguments
    common: str  # the type to which the arguments are converted
    result: str


class Packing(NamedTuple):
    """The step of a `Loop` that decodes a quantized block. Its vector has the bytes, and its scalar is the offset of
    the first.

    Each byte has ``per_byte`` digits in ``base``, the lowest first. A scale in bfloat16 for each ``group`` of digits
    follows the last one. A number is its scale times the distance of its digit from the middle one.
    """

    base: int
    per_byte: int
    group: int


class Loop(NamedTuple):
    """Describes a fused loop over blocks of one size. It is also the key under which the compiled loop is cached.

    A value is named by its index among the ``inputs``, followed by the results of the ``steps``. The compiled function
    takes words of 64 bits: the size, the address of each input and each output, and the scalars of all steps. The
    scalars of a `Step` are doubles.
    """

    inputs: tuple[tuple[torch.dtype, bool], ...]  # each with whether it is a single number that stands for all
    steps: tuple[tuple[Step | Packing, tuple[int, ...]], ...]  # each with the values that are its vectors
    outputs: tuple[int, ...]


def step_of(
    name: str, args: Sequence[Any], kwargs: Mapping[str, Any], common: torch.dtype, result: torch.dtype
) -> tuple[Step, tuple[int, ...]] | None:
    """torch's operation ``name`` as a step, and the words of its scalars. None if a loop cannot compute it."""
    if name == "pow" and args[0] is VECTOR and isinstance(args[1], int | float) and args[1] == 2:
        name, args = "square", args[:1]
    values = [*args, *kwargs.values()]
    scalars = [value for value in values if value is not VECTOR and value is not None]
    is_real = all(isinstance(s, int | float) or (isinstance(s, Tensor) and not s.is_complex()) for s in scalars)
    if name not in RULES or not (is_real and {common, result} <= TYPES.keys() and kwargs.keys() <= {"alpha", "value"}):
        return None
    if (common is torch.bool) != name.startswith("bitwise") and name != "cast":
        return None
    kinds = tuple("vector" if value is VECTOR else "none" if value is None else "scalar" for value in values)
    words = struct.unpack(f"{len(scalars)}q", struct.pack(f"{len(scalars)}d", *map(float, scalars)))
    return Step(name, kinds, tuple(kwargs), TYPES[common], TYPES[result]), words


class _Lanes:
    """A SIMD value in the code of a loop. An operator on it appends an instruction to the ``body``, and returns the
    result."""

    def __init__(self, body: _Body, name: str, element: str) -> None:
        self.body, self.name, self.element = body, name, element

    def __str__(self) -> str:
        return f"{self.body.vector(self.element)} {self.name}"

    def binary(self, instruction: str, other: _Lanes) -> _Lanes:
        element = "i1" if instruction.startswith("fcmp") else self.element
        return self.body.emit(f"{instruction} {self}, {other.name}", element)

    def by(self, instruction: str, constant: int) -> _Lanes:
        return self.binary(instruction, self.number(constant))

    def __add__(self, other: _Lanes) -> _Lanes:
        return self.binary("fadd", other)

    def __sub__(self, other: _Lanes) -> _Lanes:
        return self.binary("fsub", other)

    def __mul__(self, other: _Lanes) -> _Lanes:
        return self.binary("fmul", other)

    def __truediv__(self, other: _Lanes) -> _Lanes:
        return self.binary("fdiv", other)

    def __or__(self, other: _Lanes) -> _Lanes:
        return self.binary("or", other)

    def __gt__(self, other: _Lanes) -> _Lanes:
        return self.binary("fcmp ogt", other)

    def __neg__(self) -> _Lanes:
        return self.body.emit(f"fneg {self}", self.element)

    def number(self, value: float) -> _Lanes:
        """A constant of this value's type."""
        text = str(int(value)) if self.element.startswith("i") else f"{value:.1f}"
        return _Lanes(self.body, f"<{', '.join([f'{self.element} {text}'] * self.body.width)}>", self.element)

    def call(self, intrinsic: str, *others: _Lanes) -> _Lanes:
        vector = self.body.vector(self.element)
        function = f"{vector} @llvm.{intrinsic}.v{self.body.width}f{32 if self.element == 'float' else 64}"
        self.body.declarations.add(f"declare {function}({', '.join([vector] * (1 + len(others)))})")
        return self.body.emit(f"call {function}({', '.join(map(str, (self, *others)))})", self.element)

    def to(self, element: str) -> _Lanes:
        if element == self.element:
            return self
        if element == "i1":
            return self.binary("fcmp une", self.number(0))
        how = "uitofp" if self.element == "i1" else "fpext" if element == "double" else "fptrunc"
        return self.body.emit(f"{how} {self} to {self.body.vector(element)}", element)


def _where(condition: _Lanes, a: _Lanes, b: _Lanes) -> _Lanes:
    return a.body.emit(f"select {condition}, {a}, {b}", a.element)


def _add(a: _Lanes, b: _Lanes, alpha: _Lanes | None = None) -> _Lanes:
    if alpha is None:
        return a + b
    if a.body.has_fma or a.element == "double":
        return alpha.call("fma", b, a)
    # The C library would compute each number in software, 40 times as slowly. The product is exact in double, so the
    # result differs only by a second rounding, in about one of 2^29 numbers.
    return (a.to("double") + alpha.to("double") * b.to("double")).to("float")


def _sub(a: _Lanes, b: _Lanes, alpha: _Lanes | None = None) -> _Lanes:
    return a - b if alpha is None else _add(a, b, -alpha)


def _maximum(a: _Lanes, b: _Lanes) -> _Lanes:
    return _where((a > b) | a.binary("fcmp uno", a), a, b)


def _minimum(a: _Lanes, b: _Lanes) -> _Lanes:
    return _where((b > a) | a.binary("fcmp uno", a), a, b)


def _clamp(a: _Lanes, low: _Lanes | None = None, high: _Lanes | None = None) -> _Lanes:
    a = a if low is None else _maximum(a, low)
    return a if high is None else _minimum(a, high)


def _instruction(name: str) -> Callable[[_Lanes, _Lanes], _Lanes]:
    return lambda a, b: a.binary(name, b)


RULES: dict[str, Callable[..., _Lanes]] = {
    "abs": lambda a: a.call("fabs"),
    "add": _add,
    "addcdiv": lambda a, b, c, value=None: a + (b if value is None else value * b) / c,
    "addcmul": lambda a, b, c, value=None: _add(a, c, b if value is None else value * b),
    "bitwise_and": _instruction("and"),
    "bitwise_not": lambda a: a.binary("xor", a.number(1)),
    "bitwise_or": _instruction("or"),
    "cast": lambda a: a,
    "clamp": _clamp,
    "div": _instruction("fdiv"),
    "maximum": _maximum,
    "minimum": _minimum,
    "mul": _instruction("fmul"),
    "ne": _instruction("fcmp une"),
    "neg": lambda a: -a,
    "reciprocal": lambda a: a.number(1) / a,
    "rsub": lambda a, b, alpha=None: _sub(b, a, alpha),
    "sign": lambda a: (a > a.number(0)).to(a.element) - (a.number(0) > a).to(a.element),
    "sqrt": lambda a: a.call("sqrt"),
    "square": lambda a: a * a,
    "sub": _sub,
    "where": _where,
    **{name: _instruction(f"fcmp o{name}") for name in ("eq", "ge", "gt", "le", "lt")},
}
"""What a loop does for each operation of torch that it knows."""
COMPARISONS = frozenset({"eq", "ge", "gt", "le", "lt", "ne"})


class _Body:
    """Generates the instructions that compute ``width`` elements of a `Loop`, from the element ``%{label}.i`` on."""

    def __init__(self, loop: Loop, label: str, width: int, declarations: set[str], has_fma: bool) -> None:
        self.label, self.width, self.declarations, self.has_fma = label, width, declarations, has_fma
        self.before: list[str] = []  # instructions that are the same for all elements
        self.inside: list[str] = []
        self._lines, self._count, self._word = self.before, 0, 0
        inputs, outputs = [self._next_word() for _ in loop.inputs], [self._next_word() for _ in loop.outputs]
        values = {
            k: self._load(inputs[k], TYPES[dtype], is_one)
            for k, (dtype, is_one) in enumerate(loop.inputs)
            if dtype in TYPES  # the others are encoded
        }
        for place, (step, operands) in enumerate(loop.steps, len(inputs)):
            if isinstance(step, Packing):
                values[place] = self._decode(step, inputs[operands[0]])
            else:
                values[place] = self._apply(step, [values[k] for k in operands])
        for address, k in zip(outputs, loop.outputs, strict=True):
            self._store(address, values[k])

    def vector(self, element: str) -> str:
        return f"<{self.width} x {element}>"

    def emit(self, instruction: str, element: str) -> _Lanes:
        self._count += 1
        self._lines.append(f"%{self.label}.{self._count} = {instruction}")
        return _Lanes(self, f"%{self.label}.{self._count}", element)

    def _name(self, instruction: str) -> str:
        return self.emit(instruction, "").name

    def _next_word(self) -> str:
        self._lines, self._word = self.before, self._word + 1
        return self._name(f"load i64, ptr {self._name(f'getelementptr i64, ptr %words, i64 {self._word}')}")

    def _spread(self, number: str, element: str) -> _Lanes:
        first = self.emit(f"insertelement {self.vector(element)} undef, {element} {number}, i32 0", element)
        return self.emit(f"shufflevector {first}, {first}, {self.vector('i32')} zeroinitializer", element)

    def _place(self, address: str, element: str, index: str) -> str:
        return self._name(f"getelementptr {element}, ptr {self._name(f'inttoptr i64 {address} to ptr')}, i64 {index}")

    def _load(self, address: str, element: str, is_one: bool) -> _Lanes:
        self._lines, stored = self.before if is_one else self.inside, "i8" if element == "i1" else element
        place = self._place(address, stored, "0" if is_one else f"%{self.label}.i")
        if is_one:
            value = self._spread(self._name(f"load {stored}, ptr {place}"), stored)
        else:
            value = self.emit(f"load {self.vector(stored)}, ptr {place}, align 1", stored)
        return value if stored == element else self.emit(f"trunc {value} to {self.vector(element)}", element)

    def _store(self, address: str, value: _Lanes) -> None:
        if value.element == "i1":
            value = self.emit(f"zext {value} to {self.vector('i8')}", "i8")
        self.inside.append(f"store {value}, ptr {self._place(address, value.element, f'%{self.label}.i')}, align 1")

    def _apply(self, step: Step, vectors: list[_Lanes]) -> _Lanes:
        args: list[_Lanes | None] = []
        for k, kind in enumerate(step.kinds):
            self._lines = self.inside
            if kind == "scalar":
                value = self._spread(self._name(f"bitcast i64 {self._next_word()} to double"), "double")
            elif kind == "vector":
                value = vectors.pop(0)
            args.append(None if kind == "none" else value.to("i1" if (step.name, k) == ("where", 0) else step.common))
        self._lines, positional = self.inside, len(args) - len(step.keywords)
        keywords = dict(zip(step.keywords, args[positional:], strict=True))
        return RULES[step.name](*args[:positional], **keywords).to(step.result)

    def _decode(self, codec: Packing, address: str) -> _Lanes:
        start = self._name(f"add i64 {address}, {self._next_word()}")
        length = self._name(f"udiv i64 {self._name(f'add i64 %size, {codec.per_byte - 1}')}, {codec.per_byte}")
        scales = self._name(f"add i64 {start}, {length}")
        self._lines = self.inside
        place = self._place(scales, "i16", self._name(f"udiv i64 %{self.label}.i, {codec.group}"))
        upper_half = self._name(f"zext i16 {self._name(f'load i16, ptr {place}, align 1')} to i32")
        scale = self._name(f"bitcast i32 {self._name(f'shl i32 {upper_half}, 16')} to float")
        levels = self._digits(codec, start).by("sub", codec.base // 2)
        return self.emit(f"sitofp {levels} to {self.vector('float')}", "float") * self._spread(scale, "float")

    def _digits(self, codec: Packing, start: str) -> _Lanes:
        """The digits of these elements. Vector instructions cannot divide integers. So digit k of a byte is found as
        the first digit after the point of byte / base^(k + 1), in 16 bits."""
        base, per_byte, _ = codec
        place = self._place(start, "i8", self._name(f"udiv i64 %{self.label}.i, {per_byte}"))
        first, lanes = self._name(f"urem i64 %{self.label}.i, {per_byte}"), range(WIDTH + per_byte)
        if self.width == 1 or self.width % per_byte == 0:
            packed = f"<{math.ceil(self.width / per_byte)} x i8>"
            loaded = f"{packed} {self._name(f'load {packed}, ptr {place}, align 1')}"
            choice = f"{self.vector('i32')} <{', '.join(f'i32 {k // per_byte}' for k in range(self.width))}>"
            repeated = self.emit(f"shufflevector {loaded}, {loaded}, {choice}", "i8")
            data = self.emit(f"zext {repeated} to {self.vector('i32')}", "i32")
        else:  # wherever they begin in a byte, they lie in the four of one word
            assert 3 * per_byte + 1 == self.width
            word = self._spread(self._name(f"load i32, ptr {place}, align 1"), "i32")
            data = word.binary("lshr", self._table([k // per_byte * 8 for k in lanes], first)).by("and", 255)
        reciprocals = self._table([math.ceil(2**16 / base ** (k % per_byte + 1)) for k in lanes], first)
        return data.binary("mul", reciprocals).by("and", 2**16 - 1).by("mul", base).by("lshr", 16)

    def _table(self, numbers: Sequence[int], first: str) -> _Lanes:
        """The constant ``numbers`` from the index ``first`` on."""
        name, content = f"@table.{'.'.join(map(str, numbers))}", ", ".join(f"i32 {number}" for number in numbers)
        self.declarations.add(f"{name} = private constant [{len(numbers)} x i32] [{content}], align 64")
        place = self._name(f"getelementptr i32, ptr {name}, i64 {first}")
        return self.emit(f"load {self.vector('i32')}, ptr {place}, align 4", "i32")


def source(loop: Loop, name: str, has_fma: bool = True) -> str:
    """The module with the function ``name`` for ``loop``. It takes `WIDTH` elements at a time, and then single ones.

    ``has_fma``: whether the processor multiplies and adds in one instruction.
    """
    declarations: set[str] = set()
    shares_scales = all(step.group % WIDTH == 0 for step, _ in loop.steps if isinstance(step, Packing))
    most = WIDTH if shares_scales else 1
    lines = ["start:", "%size = load i64, ptr %words", f"%whole = and i64 %size, {-most}", "br label %wide"]
    for label, width, first, end, then in ("wide", most, "0", "%whole", "rest"), ("rest", 1, "%whole", "%size", "end"):
        body = _Body(loop, label, width, declarations, has_fma)
        lines += [f"{label}:", *body.before, f"br label %{label}.test", f"{label}.test:"]
        lines += [f"%{label}.i = phi i64 [{first}, %{label}], [%{label}.next, %{label}.body]"]
        lines += [f"%{label}.more = icmp slt i64 %{label}.i, {end}"]
        lines += [f"br i1 %{label}.more, label %{label}.body, label %{then}", f"{label}.body:", *body.inside]
        lines += [f"%{label}.next = add i64 %{label}.i, {width}", f"br label %{label}.test"]
    head = f"define i64 @{name}(ptr %words, ptr %same) {{"
    return "\n".join([*sorted(declarations), head, *lines, "end:", "ret i64 0", "}"])
