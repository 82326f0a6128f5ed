"""The result of a benchmark: its rows, and how they were measured. It can be written as JSON and as a table."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Self

from offbeat._base.provenance import checkout, hardware, versions

from .measure import Row

OUT = Path("runs/bench")


@dataclass(frozen=True)
class Record:
    """The result of one benchmark, which answers one question."""

    name: str
    question: str
    rows: tuple[Row, ...]
    seconds: float
    """The duration of the benchmark."""
    command: str
    date: str
    """The date, in the form YYYY-MM-DD."""
    machine: Mapping[str, str]
    versions: Mapping[str, str]

    @classmethod
    def new(cls, name: str, question: str, rows: Sequence[Row], seconds: float) -> Self:
        """The record of rows that were just measured on this machine."""
        day, code = datetime.now(UTC).date().isoformat(), versions() | checkout()
        return cls(name, question, tuple(rows), seconds, f"python -m benchmarks {name}", day, hardware(), code)

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read a file that `write` has written."""
        content = json.loads(path.read_text(encoding="utf-8"))
        rows = (
            {**row, "values": tuple(math.nan if value is None else value for value in row["values"])}
            | {"curve": tuple(map(tuple, row.get("curve", ())))}
            for row in content.pop("rows")
        )
        return cls(rows=tuple(Row(**row) for row in rows), **content)

    def write(self, folder: Path) -> None:
        """Write ``NAME.json`` to ``folder``. NaN becomes null."""
        content = asdict(self)
        for row in content["rows"]:
            row["values"] = [None if math.isnan(value) else value for value in row["values"]]
        text = json.dumps(content, indent=1, allow_nan=False)
        (folder / f"{self.name}.json").write_text(text + "\n", encoding="utf-8")

    def figure(self, group: str, what: str) -> str:
        """The median of a row, for a cell of a table; a dash if there is no such row."""
        return next((f"{row.median:.2f}" for row in self.rows if (row.group, row.what) == (group, what)), "-")

    def table(self) -> list[tuple[str, ...]]:
        """The titles, then a line for each row. Empty columns are left out."""
        lines = [("", "what", "unit", "median", "range", "repeats", "aim", "note")]
        group = ""
        for row in self.rows:
            heading, group = row.group if row.group != group else "", row.group
            spread = f"{show(row.low)} to {show(row.high)}" if len(row.values) > 1 else ""
            values = (show(row.median), spread, str(len(row.values)))
            lines.append((heading, row.what, row.unit, *values, "" if row.aim is None else show(row.aim), row.note))
        used = [any(line[i] for line in lines[1:]) for i in range(len(lines[0]))]
        return [tuple(text for text, keep in zip(line, used, strict=True) if keep) for line in lines]


def show(value: float) -> str:
    """A figure with three digits, or a dash for NaN."""
    if math.isnan(value):
        return "-"
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.3g}"
