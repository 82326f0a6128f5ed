"""Runs benchmarks: ``python -m benchmarks [NAME ...]``, or all of them without a name.

A benchmark is a module of this folder with a function ``run`` that returns rows. Its results are printed as a table,
and written to ``NAME.json`` and ``NAME.png`` in ``runs/bench``. It may have a function ``draw`` for its picture.
"""

import importlib
import signal
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from types import ModuleType

from matplotlib.figure import Figure
from rich.console import Console
from rich.table import Table

from offbeat.report import png

from .support.measure import Row
from .support.picture import draw
from .support.record import OUT, Record


def benchmarks() -> dict[str, ModuleType]:
    """The modules of all benchmarks, by name."""
    stems = sorted(path.stem for path in Path(__file__).parent.glob("*.py") if not path.stem.startswith("__"))
    modules = {stem: importlib.import_module(f"{__package__}.{stem}") for stem in stems}
    return {stem: module for stem, module in modules.items() if hasattr(module, "run")}


def main(names: Sequence[str]) -> None:
    known = benchmarks()
    for name in names:
        if name not in known:
            raise SystemExit(f"{name!r} is no benchmark: choose among {', '.join(known)}")
    for name in names or known:
        report(name, known[name].__doc__, known[name].run, draw=getattr(known[name], "draw", draw))


def report(
    name: str,
    docstring: str | None,
    measure: Callable[[], Sequence[Row]],
    is_whole: bool = True,
    draw: Callable[[Record], Figure] = draw,
) -> None:
    """Run a benchmark, and print its table. Only one that ``is_whole`` replaces the stored record."""
    question = (docstring or name).splitlines()[0]
    console().print(f"[bold]{name}[/]: {question}")
    start = time.perf_counter()
    record = Record.new(name, question, measure(), time.perf_counter() - start)
    show(record)
    if is_whole:
        publish(record, draw)


def console() -> Console:
    return Console(width=None if sys.stdout.isatty() else 140)


def show(record: Record) -> None:
    console().print(terminal_table(record))


def publish(record: Record, draw: Callable[[Record], Figure] = draw) -> None:
    """Write the record and its picture."""
    OUT.mkdir(parents=True, exist_ok=True)
    record.write(OUT)
    (OUT / f"{record.name}.png").write_bytes(png(partial(draw, record)))
    console().print(f"{record.seconds:.0f} s; {OUT / record.name}.json and .png\n")


def end_on_sigterm() -> None:
    """Let SIGTERM raise ``SystemExit``, so that started processes are ended."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))


def terminal_table(record: Record) -> Table:
    """The record as a table for the terminal."""
    titles, *lines = record.table()
    table = Table()
    for title in titles:
        table.add_column(title, justify="right" if title in ("median", "range", "repeats", "aim") else "left")
    for line in lines:
        table.add_row(*line)
    return table


if __name__ == "__main__":
    end_on_sigterm()
    main(sys.argv[1:])
