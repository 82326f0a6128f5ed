"""Writes stored results into the manual: ``python -m benchmarks.support.page [NAME ...]``.

The record of each named benchmark is first copied from ``runs/bench`` to ``benchmarks/results``. A page asks for a table with
the line ``<!-- results: NAME -->``, and everything from there to ``<!-- end -->`` is replaced. ``NAME, brief`` leaves out
how it was measured. A benchmark may have a function ``summary`` that returns the titles and lines of a shorter table.
``NAME.FUNCTION`` asks for that of another such function. `PICTURES` are copied to the manual with their records. Without
a name, the pages are only filled from the stored records.
"""

import math
import re
import shutil
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from importlib import import_module
from pathlib import Path
from typing import Any

from .measure import Row
from .record import OUT, RESULTS, Record, origin_of

ROOT = Path(__file__).parents[2]
PAGES = ROOT / "README.md", ROOT / "docs/choose.md", ROOT / "docs/performance.md", ROOT / "docs/papers/dana.md"
PICTURES = {"median": ROOT / "docs/images/ahead.png"}
PLACE = re.compile(r"(?s)(<!-- results: (\w+)(?:\.(\w+))?(, brief)? -->\n).*?(<!-- end -->)")


def table_of(record: Record, is_brief: bool = False, function: str = "summary") -> str:
    """The table of a benchmark, and how it was measured."""
    rows = tuple(replace(row, aim=None) for row in record.rows if not math.isnan(row.median))
    missing = [row.what for row in record.rows if math.isnan(row.median)]
    summary = getattr(import_module(f"benchmarks.{record.name}"), function, Record.table)
    record = replace(record, rows=rows)
    titles, *lines = table = summary(record)
    numbers = [title for k, title in enumerate(titles) if all(re.match(r"[*\d-]|$", line[k]) for line in lines) and k]
    parts = [markdown(titles, lines, numbers)]
    if not is_brief:
        parts += [f"Not measured: {'; '.join(missing)}."] * bool(missing)
        # A record may fill several tables. This one shows the rows whose values change it.
        shown = [row for row in rows if row.origin and summary(_with_other_values(record, row)) != table]
        parts.append(origins(record.command, shown) if shown else made_with(asdict(record)))
    return "\n\n".join(parts)


def _with_other_values(record: Record, row: Row) -> Record:
    other = replace(row, values=tuple(2 * value + 1 for value in row.values))
    return replace(record, rows=tuple(other if each is row else each for each in record.rows))


def filled(text: str, results: Path = RESULTS) -> str:
    """A page with the tables of the records in ``results``."""

    def table(place: re.Match[str]) -> str:
        record = Record.read(results / f"{place[2]}.json")
        return f"{place[1]}\n{table_of(record, bool(place[4]), place[3] or 'summary')}\n\n{place[5]}"

    return PLACE.sub(table, text)


def markdown(titles: Sequence[str], lines: Iterable[Sequence[str]], numbers: Collection[str]) -> str:
    """A Markdown table. The columns whose titles are in ``numbers`` are aligned to the right."""
    rows = [titles, ["---:" if title in numbers else "---" for title in titles], *lines]
    return "\n".join(f"| {' | '.join(text.replace('|', '/') for text in row)} |" for row in rows)


def made_with(record: Mapping[str, Any]) -> str:
    """One line with command, duration, date, machine and versions, from the fields of a `Record`."""
    return f"`{record['command']}`, {record['seconds']:,.0f} s on {origin_of(record)}."


def origins(command: str, rows: Sequence[Row]) -> str:
    """A list of the origins of ``rows``. A row belongs to the column that it names before a colon. Each origin names its
    columns, with their lines unless it has all of them."""
    cells = {(row.what.rpartition(":")[0], row.group): row.origin for row in rows}
    if len(distinct := dict.fromkeys(cells.values())) == 1:
        return f"`{command}`, {next(iter(distinct))}."
    items = []
    for origin in distinct:
        names = []
        for column in dict.fromkeys(column for (column, _), each in cells.items() if each == origin):
            found = {group: each == origin for (name, group), each in cells.items() if name == column}
            lines = "; ".join(filter(found.get, found))
            names.append(column if all(found.values()) else f"{column} ({lines})" if column else lines)
        items.append(f"- {', '.join(names)}: {origin}.")
    return "\n".join([f"`{command}`, in parts:", "", *items])


def main(names: Sequence[str]) -> None:
    for name in names:
        if not (path := OUT / f"{name}.json").exists():
            raise SystemExit(f"there is no {path}: run python -m benchmarks {name} first")
        shutil.copy(path, RESULTS)
        if name in PICTURES:
            shutil.copy(path.with_suffix(".png"), PICTURES[name])
    for page in PAGES:
        page.write_text(filled(page.read_text("utf-8")), "utf-8")


if __name__ == "__main__":
    main(sys.argv[1:])
