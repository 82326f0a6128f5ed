"""What a script knows of the `benchmarks.support.fleet.Fleet` that has started it."""

import json
import os
import time
from pathlib import Path

RANK, SIZE, FOLDER = int(os.environ["FLEET_RANK"]), int(os.environ["FLEET_SIZE"]), Path(os.environ["FLEET_FOLDER"])
OWNER = int(os.environ["FLEET_OWNER"])
"""The ID of the process that has created the machines."""


def report_ready() -> None:
    (FOLDER / f"ready-{RANK}").touch()


def wait_for_all() -> float:
    """Wait until the scripts of all machines are here. Returns the time then. The fleet has the time-out."""
    report_ready()
    while len(list(FOLDER.glob("ready-*"))) < SIZE:
        time.sleep(0.02)
    return time.perf_counter()


def hand_in(**result: object) -> None:
    (FOLDER / f"result-{RANK}.json").write_text(json.dumps(result))
