"""How much sooner do whole steps reach the loss of one PC, where steps cannot be shared?

These are four of the races of `benchmarks/race.py`, which has the method: a fine-tuning over the internet and a training from
scratch on a LAN, each on two and on four PCs. Neither job accumulates.
"""

import os
from collections.abc import Sequence
from unittest import mock

from . import race
from .support.measure import Row
from .support.record import Record

JOBS = {("internet", "lora"): "LoRA, 40 M parameters, 20 Mbit/s", ("lan", "gpt"): "from scratch, 110 M, 1 Gbit/s"}
"""By the case and the recipe of a race."""
RACES = [race.Race(fleet, *job) for job in JOBS for fleet in ("two", "four")]
COLUMNS = {
    "offbeat: throughput": "throughput",
    "offbeat: speed-up": "speed-up",
    "post-local SGD: speed-up": "speed-up of post-local SGD",
}


def run() -> list[Row]:
    with mock.patch.dict(os.environ, OFFBEAT_USE_ALL="1"):  # runs this short would use only two PCs
        return race.measure_all(RACES)


def summary(record: Record) -> list[Sequence[str]]:
    lines: list[Sequence[str]] = [("job and link", "PCs", *COLUMNS.values())]
    for each in RACES:
        numbers = (record.figure(each.title, what) for what in COLUMNS)
        lines.append((JOBS[each.case, each.recipe], str(len(each.speeds)), *numbers))
    return lines
