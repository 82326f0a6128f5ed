"""Is the automatic choice right on real processes? Seconds to a loss, with a slow worker and with slow links.

Four workers train a perceptron of 85,000 parameters on the digits with AdamW. A step lasts 30 ms, mostly by sleeping.
On loopback, one worker needs 120 ms. With slow links, each process has its own network namespace and 20 Mbit/s. The time
runs from the first gradient until the mean of the last 100 training losses is below 0.2. The other rows name each of the
three kinds of method by hand. The slow links need root, and `ip` and `tc`.
"""

from __future__ import annotations

import math
import os
import subprocess
import sys
import tempfile
import time
import warnings
from contextlib import ExitStack, nullcontext
from pathlib import Path

import offbeat as ob

from .measure import Row, over
from .slow_links import BRIDGE, HOST, LEARNERS, PORT, machines
from .systems import SCRIPTS, Failed, last_line

STEP, SLOWER = 0.03, 4
GOAL, MEAN_OF, LIMIT = 0.2, 100, 240.0
SCRIPT = "ours_automatic.py"
SLOW_WORKER, SLOW_LINKS = "loopback, one slow worker", "links of 20 Mbit/s"
METHODS = {
    "automatic": "auto",
    "all-reduce": "all-reduce",
    "DANA-GA": "dana-ga",
    "rounds of 0.7 s": "diloco(seconds=0.7)",
}


def run() -> list[Row]:
    rows = []
    for case in SLOW_WORKER, SLOW_LINKS:
        try:
            with machines() if case == SLOW_LINKS else nullcontext():
                results = {name: measure(method, case) for name, method in METHODS.items()}
        except (OSError, subprocess.CalledProcessError, Failed) as error:
            rows.append(Row("automatic", "s", (math.nan,), case, f"did not run: {error}"))
            continue
        ours, *others = times = [Row(name, "s", (s,), case, choice, less=True) for name, (s, choice) in results.items()]
        rows += [*times, over(others[0], ours, "all-reduce / automatic", case, aim=2.5)]
    return rows


def measure(method: str, case: str) -> tuple[float, str]:
    """The seconds to the goal, and the method that the run has chosen, if it has."""
    host = HOST.format(LEARNERS + 1) if case == SLOW_LINKS else "127.0.0.1"
    variables = {
        "OFFBEAT_SERVER": f"{host}:{PORT}",
        "OFFBEAT_TOKEN": "a token of this benchmark",
        "OMP_NUM_THREADS": "1",
    }
    server = ["-m", "offbeat", "server", "--host", host, "--port", PORT, "--workers", str(LEARNERS), "--method", method]
    steps = [STEP * (SLOWER if case == SLOW_WORKER and not k else 1) for k in range(LEARNERS)]
    commands = [*([str(SCRIPTS / SCRIPT), str(step)] for step in steps), [*server, "--out", "run"]]
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder, processes = Path(name), []
        for k, words in enumerate(commands):
            inside = ["ip", "netns", "exec", f"{BRIDGE}-{k}"] if case == SLOW_LINKS else []
            log = stack.enter_context(open(folder / f"{k}.log", "wb"))
            environment = os.environ | variables | {"OFFBEAT_WORKER": str(k)}
            process = subprocess.Popen(
                [*inside, sys.executable, *words], cwd=folder, env=environment, stdout=log, stderr=log
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        end = time.monotonic() + LIMIT
        while (result := reached(folder / "run" / "trace.jsonl")) is None:
            for k, process in enumerate(processes):
                if process.poll() is not None:
                    raise Failed(f"{method}: {last_line((folder / f'{k}.log').read_text())}")
            if time.monotonic() > end:
                raise Failed(f"{method} has not reached a loss of {GOAL} within {LIMIT:g} s")
            time.sleep(1.0)
        return result


def reached(path: Path) -> tuple[float, str] | None:
    """The result of `measure` if the trace has it already."""
    if not path.exists() or not path.stat().st_size:
        return None
    with warnings.catch_warnings(action="ignore"):  # its last line may be cut
        trace = ob.Trace.read(path)
    if len(trace) < MEAN_OF or not len(good := (trace.column("loss").unfold(0, MEAN_OF, 1).mean(1) < GOAL).nonzero()):
        return None
    choices = [notice.text.rpartition("--method ")[2] for notice in trace.notices]
    return trace[int(good[0]) + MEAN_OF - 1].seconds - trace[0].seconds, " ".join(choices)
