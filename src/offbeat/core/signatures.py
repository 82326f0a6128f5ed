"""`signature_of`: the parameters of a user's function or class."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Like ``inspect.signature``, but it does not fail on an annotation with a name that only type checkers import."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
