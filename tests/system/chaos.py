"""A run under random failures: workers and their host are killed, workers hang or are asked to leave, and the disk is
full.

    python tests/system/chaos.py --workers 8 --kills 200 --seed 0 --out FOLDER

The program launches this file as a training script, causes the failures and waits for the end of the run. Then it
prints one line for each check. Its exit status is 1 if a check fails. The seed determines the order of the failures,
but not the exact moments.
"""

import argparse
import contextlib
import hashlib
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

EXAMPLES, BATCH = 1600, 8
TIMEOUT = 5.0
"""Seconds without a message after which the host gives up a worker."""


class Plan(NamedTuple):
    """The size of the run, and the failures during it."""

    workers: int
    kills: int
    passes: int
    seed: int
    python: str = sys.executable
    pause: float = 1.5
    """The longest time between two failures, in seconds."""
    disk: int = 0
    """The size in megabytes of a separate file system for the run, which is full for a while. 0: there is none."""


def net() -> nn.Module:
    return nn.Sequential(nn.Linear(16, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 4))


def script(passes: int, calm: Path) -> None:
    """The training script. It trains slowly until the file ``calm`` exists."""
    import offbeat as ob

    torch.manual_seed(int(os.environ["OFFBEAT_WORKER"]))
    has_stepped = calm.with_name(f"has-stepped-{os.getpid()}")
    generator = torch.Generator().manual_seed(1)
    x = torch.randn(EXAMPLES, 16, generator=generator)
    y = (x @ torch.randn(16, 4, generator=generator)).argmax(1)
    model = net()
    replica = ob.Replica(model)
    for _ in range(passes):
        for inputs, labels in replica.shard(DataLoader(TensorDataset(x, y), BATCH, shuffle=True)):
            if not calm.exists():
                time.sleep(0.2)
            loss = nn.functional.cross_entropy(model(inputs), labels)
            loss.backward()
            replica.step(loss)
            has_stepped.touch()


def processes_of_run(mark: str) -> dict[int, str]:
    """The running processes with ``mark`` in their environment, as process IDs with their roles.

    The role is "launch", "server", or a worker's number.
    """
    roles = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            environment = (folder / "environ").read_bytes().split(b"\0")
            words = (folder / "cmdline").read_bytes().split(b"\0")
            if mark.encode() not in environment or (folder / "stat").read_text().rpartition(")")[2].split()[0] in "ZX":
                continue
            number = [e.partition(b"=")[2].decode() for e in environment if e.startswith(b"OFFBEAT_WORKER=")]
            if number:
                roles[int(folder.name)] = number[0]
            elif b"server" in words or b"launch" in words:
                roles[int(folder.name)] = "server" if b"server" in words else "launch"
    return roles


def digests(folder: Path) -> dict[str, str]:
    """The SHA-256 digest of each file in a folder."""
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


@contextlib.contextmanager
def small_disk(folder: Path, megabytes: int) -> Iterator[None]:
    """Mount a separate file system of this size at ``folder``, or none for 0 megabytes."""
    folder.mkdir(parents=True, exist_ok=True)
    if megabytes:
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={megabytes}m", "tmpfs", str(folder)], check=True)
    try:
        yield
    finally:
        if megabytes:
            subprocess.run(["umount", "-l", str(folder)], check=True)


def fill(path: Path) -> None:
    """Write to a file until the disk is full."""
    with contextlib.suppress(OSError), open(path, "wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))


def cause_failures(plan: Plan, home: Path, run: subprocess.Popen[str], mark: str) -> Counter[str]:
    """Kill ``plan.kills`` processes, stop some workers for a while, ask two of them to leave, and fill the disk once.

    Returns the number of failures of each kind.
    """
    rng, failures = random.Random(plan.seed), Counter[str]()
    hung: dict[int, float] = {}  # stopped workers, and when they continue
    asked_to_leave, full_until = 0, 0.0  # until when the disk is full; 0: it has not been full yet, -1: it was
    while failures["killed worker"] + failures["killed host"] < plan.kills and run.poll() is None:
        time.sleep(rng.uniform(0, plan.pause))
        now = time.perf_counter()
        for pid, until in list(hung.items()):
            if now > until:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)
                del hung[pid]
        if full_until and now > full_until:
            (home / "filler").unlink(missing_ok=True)
            full_until = -1.0
        roles = processes_of_run(mark)
        workers = [pid for pid, role in roles.items() if role.isdigit() and pid not in hung]
        training = [pid for pid in workers if (home / f"has-stepped-{pid}").exists()]
        hosts = [pid for pid, role in roles.items() if role == "server"]
        kills = failures["killed worker"] + failures["killed host"]
        choice = rng.random()
        with contextlib.suppress(ProcessLookupError):
            if plan.disk and not full_until and kills >= plan.kills // 2:
                fill(home / "filler")
                full_until = now + 15.0
                failures["disk full"] += 1
            elif choice < 0.1 and hosts:
                os.kill(hosts[0], signal.SIGKILL)
                failures["killed host"] += 1
            elif choice < 0.14 and training and len(hung) < 2:
                pid = rng.choice(sorted(training))
                os.kill(pid, signal.SIGSTOP)
                hung[pid] = now + rng.uniform(1, 2 * TIMEOUT)
                failures["hung worker"] += 1
            elif choice < 0.18 and training and asked_to_leave < min(2, plan.workers - 2) and kills > plan.kills // 3:
                os.kill(rng.choice(sorted(training)), signal.SIGTERM)
                asked_to_leave += 1
                failures["worker asked to leave"] += 1
            elif candidates := workers if choice > 0.8 else training:  # sometimes a worker that has not joined yet
                os.kill(rng.choice(sorted(candidates)), signal.SIGKILL)
                failures["killed worker"] += 1
    for pid in hung:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
    (home / "filler").unlink(missing_ok=True)
    return failures


def launch(plan: Plan, home: Path, *words: str) -> subprocess.Popen[str]:
    """Run ``offbeat launch`` with this file as the script, in the folder ``home``."""
    argv = [
        "--workers",
        str(plan.workers),
        "--method",
        "dana-zero(lr=0.02)",
        "--timeout",
        str(TIMEOUT),
        "--snapshot-every",
        "1",
    ]
    argv += ["--restarts", "1000", *words, str(Path(__file__).resolve()), str(plan.passes), str(home / "calm")]
    environment = {n: v for n, v in os.environ.items() if not n.startswith("OFFBEAT_")}
    with open(home / "output", "a") as output:
        return subprocess.Popen(
            [plan.python, "-m", "offbeat", "launch", *argv],
            cwd=home,
            env=environment | {"CI": "1", "CHAOS": str(home), "OMP_NUM_THREADS": "1"},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            text=True,
        )


def check(plan: Plan, home: Path, limit: float = 1800.0) -> dict[str, str]:
    """Launch a short run without failures, and then the long one with them.

    Returns the result of each check: "" if it holds, else what is wrong.
    """
    import offbeat as ob

    mark = f"CHAOS={home}"
    (home / "calm").touch()
    first = launch(plan._replace(passes=1, workers=1), home)
    results = {
        "the first run ends with status 0": "" if first.wait(limit) == 0 else (home / "output").read_text()[-2000:]
    }
    (earlier,) = (home / "runs").iterdir()
    earlier_digests = digests(earlier)
    (home / "calm").unlink()
    run = launch(plan, home)
    failures = cause_failures(plan, home, run, mark)
    (home / "calm").touch()
    print("failures:", dict(failures), flush=True)
    try:
        status: int | str = run.wait(limit)
    except subprocess.TimeoutExpired:
        status = f"still running after {limit:g} s"
    left = processes_of_run(mark)
    for pid in left:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    results["the run ends with status 0"] = "" if status == 0 else f"{status}: {(home / 'output').read_text()[-3000:]}"
    results["all processes were killed as planned"] = (
        "" if failures["killed worker"] + failures["killed host"] == plan.kills else f"{failures}"
    )
    results["no process is left"] = "" if not left else f"{left}"
    results["the files of the earlier run are unchanged"] = "" if digests(earlier) == earlier_digests else "they differ"
    (folder,) = (
        path for path in (home / "runs").iterdir() if path != earlier and path.is_dir() and not path.is_symlink()
    )
    model = net()
    model.load_state_dict(torch.load(folder / "model.pt", weights_only=True))  # raises unless all tensors are present
    trace = ob.Trace.read(folder / "trace.jsonl")
    total = plan.passes * (EXAMPLES // BATCH)
    results["each minibatch is used once"] = (
        "" if len(trace) == total else f"{len(trace)} gradients, {total} minibatches"
    )
    # if a worker is killed while the host is down, or before it has joined, only the launcher records it
    crashed = Counter(i.what for i in trace.incidents)["crashed"]
    results["the trace records crashes"] = "" if crashed >= plan.kills // 4 else f"{crashed} of {plan.kills}"
    last = float(trace.column("loss")[-200:].double().nanmean())
    results["the model has learned"] = "" if last < 1.0 else f"the loss ends at {last:.3f}"
    output = (home / "output").read_text()
    results["the launcher reports the kills"] = (
        "" if output.count("SIGKILL") >= plan.kills * 0.9 else f"{output.count('SIGKILL')} times"
    )
    print(
        f"{len(trace):,} gradients, {crashed} crashes in the trace, loss {last:.3f}, {trace[-1].seconds:.0f} s",
        flush=True,
    )
    return results


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--passes", type=int, default=150)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument(
        "--disk", type=int, default=32, help="megabytes of a tmpfs for the run; 0: the disk is not filled"
    )
    parser.add_argument("--out", type=Path, required=True)
    options = parser.parse_args()
    plan = Plan(options.workers, options.kills, options.passes, options.seed, disk=options.disk)
    home = options.out.resolve()
    with small_disk(home, plan.disk):
        results = check(plan, home)
        for name, problem in results.items():
            print(f"{'FAILS' if problem else 'holds'}  {name}{': ' * bool(problem)}{problem}")
        if any(results.values()):
            subprocess.run(["cp", "-r", str(home), f"{home}.failed"], check=False)
    return int(any(results.values()))


if __name__ == "__main__":
    if "OFFBEAT_SERVER" in os.environ:
        script(int(sys.argv[1]), Path(sys.argv[2]))
    else:
        sys.exit(main())
