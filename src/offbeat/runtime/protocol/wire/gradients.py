"""The payload of `JobDone`."""

from __future__ import annotations

import torch

from ....auto.sharing.codings import packed_size
from ....kernels.vector import is_large
from .form import Form


def gradient_form(d: int, dtype: torch.dtype, is_dense: bool) -> Form:
    """The form of a helper's gradient, for a model [d]."""
    if is_dense:
        return Form(torch.empty(d, dtype=dtype, device="meta"))
    return Form(torch.empty(packed_size(d), dtype=torch.uint8, device="meta"), in_chunks=is_large(d))
