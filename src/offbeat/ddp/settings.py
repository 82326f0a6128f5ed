"""The flags of ``python -m offbeat.ddp``.

An environment variable passes them to the processes that the script starts.
"""

import json
import os
from collections.abc import Sequence
from typing import NamedTuple, Self

from .._base.json import dumps

VARIABLE = "OFFBEAT_DDP"


class DdpSettings(NamedTuple):
    """The flags of the command, which ``python -m offbeat.ddp --help`` explains."""

    method: str
    gain: float
    out: str
    imports: Sequence[str]
    command: str  # for the run's summary

    def variables(self) -> dict[str, str]:
        return {VARIABLE: dumps(self._asdict())}

    @classmethod
    def read(cls) -> Self:
        return cls(**json.loads(os.environ[VARIABLE]))
