"""Writes the report of a finished run or comparison: one HTML file with its pictures, and the pictures as files too.

`pages` collects a report's content, `run_pictures` and `comparison_pictures` plot it with the helpers in `drawing`, and
`markup` writes the files. Other modules import this package only when they need it, because matplotlib is optional.
"""

from .drawing import label_ends
from .pages import Single, load, page
from .theme import COLOURS, DASHES, FAINT, INK, LINE, PAPER, Look, canvas, png, styles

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
