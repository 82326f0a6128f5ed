"""Starts `training.Script` in a real process. Its argument is a `plan.Plan` as JSON."""

import json
import os
import sys
import time
from pathlib import Path

from tests.support.gate import Gate
from tests.system.ledger.plan import Plan
from tests.system.ledger.training import Accident, Script

plan, worker = Plan(**json.loads(sys.argv[1])), int(os.environ["OFFBEAT_WORKER"])
while worker in plan.late and not Path(f"join-{worker}").exists():
    time.sleep(0.005)
try:
    Script(plan, worker, Path(), wait=lambda: Gate().wait(worker)).train()
except Accident, SystemExit:  # after SIGTERM; with a status of 0 the launcher would not start the worker again
    sys.exit(3)
