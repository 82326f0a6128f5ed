"""Upgrades checkpoints of earlier formats. The outline in a checkpoint is upgraded by `snapshots`."""

from typing import Any

Description = dict[str, Any]


def upgrade_1(description: Description) -> Description:
    """Format 2 may have packed lists, and its outline is no longer that of snapshot 8."""
    return description | {"snapshot": 8}


def upgrade_2(description: Description) -> Description:
    """Format 3 names the format of its outline.

    Snapshots 9 and 10 differ only for peers, which write no checkpoints.
    """
    return {"snapshot": 10} | description


UPGRADES = upgrade_1, upgrade_2


def upgraded(description: Description, number: int) -> Description:
    """The ``description`` of a checkpoint of the format ``number``, as the present format has it."""
    for upgrade in UPGRADES[number - 1 :]:
        description = upgrade(description)
    return description
