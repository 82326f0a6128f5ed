"""``python -m tests.system.ledger FIRST [LAST] [threads]`` runs the plan of a seed, or those from ``FIRST`` to ``LAST`` - 1.

It keeps the folder of each run that fails.
"""

import logging
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing
from pathlib import Path

import torch

from tests.support.runs import Processes, time_limit

from . import real, threads
from .plan import Plan


def audit_all(plans: Iterable[Plan], violations: Callable[[Plan, Path], list[str]]) -> bool:
    """Whether any plan has failed."""
    has_failed = False
    for plan in plans:
        folder, start = Path(tempfile.mkdtemp(prefix=f"ledger-{plan.seed}-")), time.perf_counter()
        try:
            with time_limit(150):
                found = violations(plan, folder)
        except Exception as error:
            logging.getLogger(__name__).exception(f"seed {plan.seed}")
            found = [repr(error)[:500]]
        print(
            f"{plan.seed}: {'; '.join(found) or 'the ledger holds'} ({time.perf_counter() - start:.1f} s)", flush=True
        )
        if found:
            has_failed = True
            print(f"    {plan}\n    {folder}")
        else:
            shutil.rmtree(folder)
    return has_failed


def main(words: list[str]) -> bool:
    first, *rest = (int(word) for word in words if word != "threads")
    seeds = range(first, rest[0] if rest else first + 1)
    if "threads" in words:
        torch.set_num_threads(1)
        logging.getLogger("offbeat").addHandler(logging.NullHandler() if rest else logging.StreamHandler())
        return audit_all(map(Plan.drawn_for_threads, seeds), threads.violations)
    with ExitStack() as stack:
        folders = [Path(stack.enter_context(tempfile.TemporaryDirectory())) for _ in range(2)]
        servers = [stack.enter_context(closing(real.fork_server_for(each, bool(k)))) for k, each in enumerate(folders)]

        def violations(plan: Plan, folder: Path) -> list[str]:
            processes = Processes(servers[plan.in_blocks], folder)
            try:
                return real.violations(processes, plan)
            finally:
                processes.kill_all()

        return audit_all(map(Plan.drawn, seeds), violations)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
