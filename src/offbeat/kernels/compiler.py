"""Compiles kernels, and runs a list of calls to them without the GIL.

A kernel is a native function. Its arguments are an array of 64-bit *words*, and it returns 0 unless its data are
malformed. It gets the array's address twice, so that numba can read it as pointers and as numbers.

The kernels of `codecs` and `tiles` are Python, which numba compiles once and keeps on disk. A `fusion.Loop` goes
straight to numba's own back end, llvmlite. That takes milliseconds where numba takes seconds with the GIL, so a graph
that first appears in the middle of a run does not stall it. Neither library is imported before a model needs it.
"""

import ctypes
import importlib
import logging
import threading
from array import array
from collections.abc import Callable, Sequence
from typing import Any, cast

from .fusion import Loop, source

_RUN = """
define i64 @run(ptr %calls) {
start:
  br label %test
test:
  %call = phi ptr [%calls, %start], [%next, %go_on]
  %kernel = load ptr, ptr %call
  %is_end = icmp eq ptr %kernel, null
  br i1 %is_end, label %end, label %go_on
go_on:
  %at_count = getelementptr i64, ptr %call, i64 1
  %count = load i64, ptr %at_count
  %words = getelementptr i64, ptr %call, i64 2
  %next = getelementptr i64, ptr %words, i64 %count
  %status = call i64 %kernel(ptr %words, ptr %words)
  %is_good = icmp eq i64 %status, 0
  br i1 %is_good, label %test, label %end
end:
  %result = phi i64 [0, %test], [%status, %go_on]
  ret i64 %result
}
"""
"""Makes the calls in an array. Each is the kernel's address, the number of its words, and these. A 0 ends the array."""

_COPY = """
declare void @llvm.memcpy.p0.p0.i64(ptr, ptr, i64, i1)
define i64 @copy(ptr %words, ptr %same) {
  %source = load ptr, ptr %words
  %at_target = getelementptr i64, ptr %words, i64 1
  %target = load ptr, ptr %at_target
  %at_bytes = getelementptr i64, ptr %words, i64 2
  %bytes = load i64, ptr %at_bytes
  call void @llvm.memcpy.p0.p0.i64(ptr %target, ptr %source, i64 %bytes, i1 0)
  ret i64 0
}
"""

_STREAM = """
declare void @llvm.memcpy.p0.p0.i64(ptr, ptr, i64, i1)
define i64 @stream(ptr %words, ptr %same) {
start:
  %source = load ptr, ptr %words
  %at_target = getelementptr i64, ptr %words, i64 1
  %target = load ptr, ptr %at_target
  %at_bytes = getelementptr i64, ptr %words, i64 2
  %bytes = load i64, ptr %at_bytes
  %address = ptrtoint ptr %target to i64
  %negated = sub i64 0, %address
  %to_align = and i64 %negated, 63
  %is_short = icmp ult i64 %bytes, %to_align
  %head = select i1 %is_short, i64 %bytes, i64 %to_align
  call void @llvm.memcpy.p0.p0.i64(ptr %target, ptr %source, i64 %head, i1 0)
  br label %test
test:
  %done = phi i64 [%head, %start], [%next, %line]
  %from = getelementptr i8, ptr %source, i64 %done
  %to = getelementptr i8, ptr %target, i64 %done
  %left = sub i64 %bytes, %done
  %has_line = icmp uge i64 %left, 64
  br i1 %has_line, label %line, label %tail
line:
  %numbers = load <8 x i64>, ptr %from, align 1
  store <8 x i64> %numbers, ptr %to, align 64, !nontemporal !0
  %next = add i64 %done, 64
  br label %test
tail:
  call void @llvm.memcpy.p0.p0.i64(ptr %to, ptr %from, i64 %left, i1 0)
  fence seq_cst
  ret i64 0
}
!0 = !{i32 1}
"""

_lock = threading.RLock()
_log = logging.getLogger("offbeat")


class Compiler:
    """Compiles fused loops for this processor with LLVM, and runs lists of kernel calls. `compiler` returns the only
    one.

    The constructor raises if llvmlite cannot be loaded, or if the process may not have executable memory.
    """

    def __init__(self) -> None:
        llvm = self._llvm = importlib.import_module("llvmlite.binding")
        llvm.check_jit_execution()  # where executable memory is forbidden, the first kernel would crash the process
        llvm.initialize_native_target()
        llvm.initialize_native_asmprinter()
        triple, features = llvm.get_process_triple(), llvm.get_host_cpu_features()
        target = llvm.Target.from_triple(triple).create_target_machine(
            cpu=llvm.get_host_cpu_name(), features=features.flatten(), opt=2, jit=True
        )
        self._has_fma = not triple.startswith("x86") or bool(features.get("fma"))
        self._engine = llvm.create_mcjit_compiler(llvm.parse_assembly(""), target)
        self._loops: dict[Loop, int] = {}
        self._run = ctypes.CFUNCTYPE(ctypes.c_int64, ctypes.c_void_p)(self._compiled(_RUN, "run"))
        self.copy = self._compiled(_COPY, "copy")
        """A kernel whose words are a source, a target and a number of bytes."""
        self.stream = self._compiled(_STREAM, "stream")
        """Like `copy`, for more than fits into the cache. It writes past that, and so need not read the target
        first."""

    def _compiled(self, text: str, name: str) -> int:
        module = self._llvm.parse_assembly(text)
        module.verify()
        self._engine.add_module(module)
        self._engine.finalize_object()
        return int(self._engine.get_function_address(name))

    def address(self, loop: Loop) -> int:
        """The kernel for ``loop``, which is compiled at its first use."""
        if (address := self._loops.get(loop)) is None:
            with _lock:
                if (address := self._loops.get(loop)) is None:
                    name = f"loop{len(self._loops)}"
                    address = self._loops[loop] = self._compiled(source(loop, name, self._has_fma), name)
        return address

    def run(self, calls: Sequence[int]) -> bool:
        """Make the ``calls``, as `_RUN` describes them but without the last 0. False if a kernel has failed."""
        words = array("q", [*calls, 0])
        return not self._run(words.buffer_info()[0])


def compiler() -> Compiler | None:
    """The compiler of this process; None if it cannot be loaded."""
    return _loaded("compiler", Compiler)


def codec_kernels() -> dict[str, int] | None:
    """The addresses of the kernels of `codecs` by name; None if they cannot be loaded."""
    if compiler() is None:
        return None
    return _loaded("codecs", lambda: importlib.import_module(f"{__package__}.codecs").addresses())


def tile_kernels() -> dict[str, int] | None:
    """The addresses of the kernels of `tiles` by name; None if they cannot be loaded."""
    if compiler() is None:
        return None
    return _loaded("tiles", lambda: importlib.import_module(f"{__package__}.tiles").addresses())


def is_loaded() -> bool:
    """Whether something has needed the `compiler`, and has got it."""
    return _results.get("compiler") is not None


def prepare(with_codecs: bool) -> None:
    """Load now what a large model needs, so that it does not count as the time of an exchange."""
    if compiler() and with_codecs:
        codec_kernels()


_results: dict[str, Any] = {}


def _loaded[T](name: str, load: Callable[[], T]) -> T | None:
    """The result of ``load``, which is called once even if several threads ask. None, with a warning, if it fails."""
    if name in _results:
        return cast("T | None", _results[name])
    with _lock:
        if name not in _results:
            try:
                _results[name] = load()
            except Exception as error:  # a broken installation may raise anything
                _results[name] = None
                cure = "set NUMBA_CACHE_DIR to an empty folder, or run `pip install --upgrade numba`"
                if isinstance(error, PermissionError):
                    cure = "allow the process executable memory"
                _log.warning(
                    f"the compiled kernels cannot be loaded ({type(error).__name__}: {error}), so exchanges take "
                    f"several times as long: {cure}"
                )
    return _loaded(name, load)
