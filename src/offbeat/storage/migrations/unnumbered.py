"""Upgrades stored data that have changed without a new format number, so that only their content shows their age.

These are a run's frozen parameters and buffers, a worker's optimizer states, the text by which a stored run recognises
its method, and the place in a stream in a script's `Replica.data_state`. Snapshots of format 10 have such places too.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor


def model_state(content: dict[str, Any], digest: Callable[[Tensor], int]) -> dict[str, Any]:
    """A `ModelState.state_dict` of any release, as it is now. ``digest`` is that of a tensor's bytes."""
    if "sums" not in content:  # up to 0.2.0, it has a `WordSum` in the place of each digest
        (entries, keys, sums, whole), data = content["account"], content["data"]
        digests = [digest(data[k]) if k in data else None for k in range(len(entries))]
        sums = {k: value for k, value in enumerate(sums) if value is not None and k not in data}
        content = content | {"account": [entries, keys, digests, whole], "sums": sums}
    return {"vault": [], "likenesses": {}} | content


def changed_buffers(buffers: Mapping[int, Tensor], entries: Sequence[Any]) -> list[Any]:
    """The `ModelState.changes` for the bytes of ``buffers``, by their index in the model's ``entries``."""
    return [(tuple(entries[k]), [], data) for k, data in buffers.items() if entries]


def optimizer_states(content: dict[str, Any]) -> dict[str, Any]:
    """What a worker of any release has kept of its optimizers, as it is now. The ``method`` is None if it is unknown:
    up to 0.11.0, a peer's text of it had addresses in its memory."""
    return content | {"method": None} if "UserRule(" in content["method"] else content
