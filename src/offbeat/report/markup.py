"""The HTML of a page and of its parts."""

from __future__ import annotations

import base64
import html
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

from .theme import png

STYLE = """
:root { color-scheme: light dark; --paper: #ffffff; --ink: #1f2328; --faint: #59636e; --line: #d9dee3; --wash: #f5f7f9; }
@media (prefers-color-scheme: dark) {
  :root { --paper: #12161c; --ink: #e6edf3; --faint: #9aa4ae; --line: #2a313a; --wash: #1a2028; }
  img { filter: invert(1) hue-rotate(180deg) brightness(.92); mix-blend-mode: lighten; }
}
* { box-sizing: border-box; }
body { margin: 0 auto; max-width: 68rem; padding: 1.5rem 1rem 3rem; background: var(--paper); color: var(--ink);
  font: 16px/1.5 system-ui, sans-serif; overflow-wrap: anywhere; }
h1 { font-size: 1.7rem; line-height: 1.2; margin: 0 0 1rem; }
h2 { font-size: 1.2rem; margin: 2.5rem 0 .6rem; }
dl { display: grid; grid-template-columns: max-content 1fr; gap: .15rem 1.2rem; margin: 0; }
dt, figcaption, footer, p { color: var(--faint); }
dd { margin: 0; }
code, dd, li { font: .92em/1.5 ui-monospace, monospace; }
figure { margin: 1.2rem 0 0; }
.tiles { display: grid; grid-template-columns: repeat(auto-fit, minmax(min(100%, 17rem), 1fr)); gap: .8rem; margin-top: 1rem; }
.tiles p { background: var(--wash); border-radius: 6px; padding: .5rem .9rem .6rem; margin: 0; font-size: .85rem; line-height: 1.35; }
.tiles b { display: block; color: var(--ink); font-size: 1.4rem; font-weight: 600; }
.tiles small { color: var(--faint); font-size: 1rem; font-weight: 400; }
.wide { overflow-x: auto; }
.wide img { display: block; max-width: max(100%, 38rem); height: auto; }
figcaption { font-size: .92rem; margin-top: .2rem; }
table { border-collapse: collapse; font-size: .9rem; font-variant-numeric: tabular-nums; white-space: nowrap; width: 100%; }
th, td { padding: .28rem .8rem .28rem 0; text-align: right; border-bottom: 1px solid var(--line); }
th { color: var(--faint); font-weight: 500; }
th:first-child, td:first-child { text-align: left; }
.note { border-left: 4px solid #d55e00; background: var(--wash); padding: .4rem 1rem; margin: .8rem 0 0; color: var(--ink);
  font-size: .92rem; white-space: pre-wrap; }
footer { margin-top: 3rem; border-top: 1px solid var(--line); padding-top: 1rem; font-size: .9rem; }
@media (max-width: 34rem) { dl { grid-template-columns: 1fr; } dt { margin-top: .4rem; } }
"""
DPI = 200
"""Pixels in an inch of a picture. The page shows it at half that size, so it is sharp on dense screens too."""


def write_page(folder: str | Path, title: str, body: list[str], header: dict[str, Any]) -> Path:
    """Write ``index.html`` into ``folder``. Returns its path."""
    versions = ", ".join(f"{name} {version}" for name, version in header.get("versions", {}).items())
    command = header.get("command", "")
    text = f"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{html.escape(title)}, offbeat</title>
<style>{STYLE}</style>
</head>
<body>
<h1>{html.escape(title)}</h1>
{"".join(body)}
<footer>
{f"<p>Made by <code>{html.escape(command)}</code></p>" if command else ""}
<p>{html.escape(versions)}</p>
</footer>
</body>
</html>
"""
    path = Path(folder) / "index.html"
    path.write_text(text, encoding="utf-8")
    return path


def picture(folder: str | Path, name: str, caption: str, draw: Callable[[], Figure]) -> str:
    """Write the picture ``name`` into ``folder``. Returns the HTML of a figure that contains it."""
    image = png(draw, DPI)
    width = int.from_bytes(image[16:20]) // 2  # in the header of a PNG file
    (Path(folder) / f"{name}.png").write_bytes(image)
    link = f"data:image/png;base64,{base64.b64encode(image).decode()}"
    return (
        f'<figure><div class="wide"><img src="{link}" width="{width}" alt="{html.escape(caption)}"></div>'
        f"<figcaption>{html.escape(caption)}</figcaption></figure>\n"
    )


def facts_list(facts: dict[str, str]) -> str:
    """A list of names and their values."""
    lines = (f"<dt>{html.escape(name)}</dt><dd>{html.escape(text)}</dd>" for name, text in facts.items())
    return f"<dl>{''.join(lines)}</dl>\n"


def tiles(figures: Mapping[str, tuple[str, str]]) -> str:
    """Figures side by side, each with its name, its value and what that means."""
    parts = (
        f"<p><b><small>{html.escape(name)}</small> {html.escape(value)}</b> {html.escape(meaning).replace(' %', '&nbsp;%')}</p>"
        for name, (value, meaning) in figures.items()
    )
    return f'<div class="tiles">{"".join(parts)}</div>\n' if figures else ""


def note_lines(notes: Sequence[str]) -> str:
    """Highlighted notes, a paragraph each."""
    return "".join(f'<p class="note">{html.escape(note)}</p>\n' for note in notes)


def bullets(title: str, items: Iterable[str]) -> str:
    """A titled list; empty if there are no ``items``."""
    lines = "".join(f"<li>{html.escape(item)}</li>" for item in items)
    return f"<h2>{title}</h2><ul>{lines}</ul>\n" if lines else ""


def table(lines: list[list[str]], bold: set[int]) -> str:
    """A table. ``lines[0]`` has the titles, and ``bold`` the indices of the lines in bold type."""
    parts = []
    for i, line in enumerate(lines):
        tag = "td" if i else "th"
        cells = "".join(f"<{tag}>{html.escape(text)}</{tag}>" for text in line)
        parts.append(f'<tr style="font-weight:600">{cells}</tr>' if i in bold else f"<tr>{cells}</tr>")
    return f'<div class="wide"><table>{"".join(parts)}</table></div>\n'
