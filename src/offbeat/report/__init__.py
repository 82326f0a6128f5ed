"""Writes the report of a finished run or comparison: one HTML file with its pictures, and the pictures as files too.

`pages` collects a report's content, `run_pictures` and `comparison_pictures` plot it with the helpers in `drawing`, and
`markup` writes the files. Other modules import this package only when they need it, because matplotlib is optional.
"""

from .drawing import COLOURS, DASHES, FAINT, INK, LINE, PAPER, Look, canvas, label_ends, png, styles
from .pages import Single, load, page

__all__ = [
    "COLOURS",
    "DASHES",
    "FAINT",
    "INK",
    "LINE",
    "PAPER",
    "Look",
    "Single",
    "canvas",
    "label_ends",
    "load",
    "page",
    "png",
    "styles",
]
