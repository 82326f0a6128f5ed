"""``python -m tests.system.ledger FIRST [LAST]`` runs the plan of a seed, or those from ``FIRST`` to ``LAST`` - 1.

It keeps the folder of each run that fails.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from tests.support.runs import Processes, time_limit

from .real import Plan, fork_server_for, violations


def main(first: int, last: int | None = None) -> int:
    failed = 0
    with ExitStack() as stack:
        folders = [Path(stack.enter_context(tempfile.TemporaryDirectory())) for _ in range(2)]
        servers = [stack.enter_context(closing(fork_server_for(each, bool(k)))) for k, each in enumerate(folders)]
        for seed in range(first, first + 1 if last is None else last):
            plan, start = Plan.drawn(seed), time.perf_counter()
            processes = Processes(servers[plan.in_blocks], Path(tempfile.mkdtemp(prefix=f"ledger-{seed}-")))
            try:
                with time_limit():
                    found = violations(processes, plan)
            except (AssertionError, TimeoutError) as error:
                found = [repr(error)[:500]]
            finally:
                processes.kill_all()
            print(f"{seed}: {'; '.join(found) or 'the ledger holds'} ({time.perf_counter() - start:.1f} s)", flush=True)
            if found:
                failed += 1
                print(f"    {plan}\n    {processes.folder}")
            else:
                shutil.rmtree(processes.folder)
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
