"""Writes the files of a report: the HTML page from a template in this folder, its pictures, and a comparison's CSVs."""

import base64
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from jinja2 import Environment, PackageLoader, StrictUndefined
from matplotlib.figure import Figure

from .._base.files import replace_text
from .._base.log import printable
from .theme import images

DPI = 200
"""Pixels in an inch of a picture. The page shows it at half that size, so it is sharp on dense screens too."""
TEMPLATES = Environment(
    loader=PackageLoader("offbeat.report", ""), autoescape=True, trim_blocks=True, undefined=StrictUndefined
)

Drawings = dict[str, tuple[str, Callable[[], Figure]]]
"""The caption of each picture and the function that draws it, by the name of its file."""


class Picture(NamedTuple):
    """A picture as the HTML templates embed it: a PNG file in base64, its width on the page, and its caption."""

    base64: str
    width: int
    caption: str


def write_pictures(folder: Path, drawings: Drawings, *also: str) -> list[Picture]:
    """Draw the pictures, and write each into ``folder``: as a PNG file, and ``also`` in these formats."""
    pictures = []
    for name, (caption, draw) in drawings.items():
        files = images(draw, ["png", *also], DPI)
        for format, content in files.items():
            (folder / f"{name}.{format}").write_bytes(content)
        image = files["png"]
        width = int.from_bytes(image[16:20]) // 2  # in the header of a PNG file
        pictures.append(Picture(base64.b64encode(image).decode(), width, caption))
    return pictures


def write_page(folder: Path, template: str, header: Mapping[str, Any], **values: Any) -> Path:
    """Write ``index.html`` into ``folder``, with the command and the versions of a ``header``. Returns its path."""
    footer = {"command": header.get("command", ""), "versions": header.get("versions", {})}
    replace_text(folder / "index.html", printable(TEMPLATES.get_template(template).render(**footer, **values)))
    return folder / "index.html"
