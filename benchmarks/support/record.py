"""The result of a benchmark: its rows, and how they were measured. It can be written as JSON and as a table."""

import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Self

from offbeat._base.provenance import checkout, hardware, versions

from .measure import Row

OUT = Path("runs/bench")
RESULTS = Path(__file__).parents[1] / "results"
"""The records that the manual shows."""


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

    def merge_into(self, folder: Path, part: Callable[[Row], object]) -> Self:
        """Write the rows to the record of this name in ``folder``, and return that. They replace all rows there that belong
        to the same ``part`` as one of them."""
        path, parts = folder / f"{self.name}.json", set(map(part, self.rows))
        old = self.read(path) if path.exists() else replace(self, rows=(), seconds=0.0)
        kept = (row for row in old.rows if part(row) not in parts)
        merged = replace(self, rows=(*kept, *self.rows), seconds=old.seconds + self.seconds)
        merged.write(folder)
        return merged

    def find(self, group: str, what: str) -> Row | None:
        return next((row for row in self.rows if (row.group, row.what) == (group, what)), None)

    def figure(self, group: str, what: str) -> str:
        """The median of a row, for a cell of a table; a dash if there is no such row."""
        return "-" if (row := self.find(group, what)) is None else f"{row.median:.2f}"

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


def origin_of(record: Mapping[str, Any]) -> str:
    """The date, the machine and the versions, from the fields of a `Record`."""
    machine = ", ".join(
        value if name in ("processor", "system") else f"{name}: {value}" for name, value in record["machine"].items()
    )
    versions = ", ".join(f"{name} {version}" for name, version in record["versions"].items())
    return f"{record['date']}; {machine}; {versions}"


def present_origin() -> str:
    """The origin of what is measured now."""
    return origin_of(asdict(Record.new("", "", (), 0.0)))


def show(value: float) -> str:
    """A figure with three digits, or a dash for NaN."""
    if math.isnan(value):
        return "-"
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.3g}"
