"""Reports: an HTML page with pictures of a run or a comparison, in one file, and the same pictures as files beside it.

Other modules of the library import this package only when they need it, because matplotlib is an optional dependency.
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
