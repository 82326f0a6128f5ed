"""The systems that train the stack of ``peers/stack.py``, and what one run of a system costs."""

import json
import math
import statistics
import sys
import tempfile
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import torch

import offbeat as ob
from benchmarks.peers.stack import PERIOD
from offbeat.core.tree import leaves

from .footprint import watch
from .systems import SCRIPTS, Failed, Start, System, WithLighthouse, free_ports

TORCHFT = "torchft-nightly opentelemetry-sdk==1.39.*"
"""The packages for torchft. It imports a name that later versions of opentelemetry-sdk no longer have."""
PLAIN = System("plain loop", "torch_stack.py", "plain", ranks=1, workers=1)
GRADIENTS = System("plain loop without an optimizer's state", "torch_stack.py", "gradients", ranks=1, workers=1)
DDP = System("DistributedDataParallel", "torch_stack.py", "ddp")
POST_LOCAL = System("PostLocalSGDOptimizer", "torch_stack.py", "post-local")
BARE_DILOCO = System("a bare exchange in place", "bare_stack.py", "diloco")
BARE_GLOO = System("gloo's bare send and receive", "bare_stack.py", "gloo")
TORCHFT_DILOCO = WithLighthouse("torchft DiLoCo", "torchft_stack.py", package=TORCHFT)
OTHERS = PLAIN, GRADIENTS, DDP, POST_LOCAL, BARE_DILOCO, BARE_GLOO, TORCHFT_DILOCO


@dataclass(frozen=True)
class Launched(System):
    """``offbeat launch`` with a method, or with none. Its argument is "gradients" if the method takes the steps."""

    method: ob.Method | None = None
    transport: str = "auto"

    @classmethod
    def of(cls, method: ob.Method, workers: int = 2, transport: str = "auto") -> Launched:
        argument = "gradients" if isinstance(method, ob.GradientServer) else "adamw"
        return cls(
            type(method).__name__, "ours_stack.py", argument, workers=workers, method=method, transport=transport
        )

    def starts(self, python: Path, port: int) -> list[Start]:
        flags = ["--workers", str(self.workers), "--transport", self.transport, "--restarts", "0", "--out", "run"]
        flags += [] if self.method is None else ["--method", repr(self.method)]
        return [
            Start([sys.executable, "-m", "offbeat", "launch", *flags, str(SCRIPTS / self.script), self.argument], {})
        ]


@dataclass(frozen=True)
class Cost:
    """What one run has cost. If it has failed, all figures are NaN and ``failure`` is the reason."""

    worker: float = math.nan
    """The peak bytes of the largest worker."""
    host: float = math.nan
    """The peak bytes of the largest other process: a server, a coordinator or the launcher."""
    seconds: float = math.nan
    """The seconds of the slowest worker's loop, without its first round."""
    acting: tuple[tuple[float, ...], ...] = ()
    """For each worker, the seconds of each step without its gradient."""
    bits: tuple[float, ...] = ()
    """The bits for a parameter in each message, if the method chooses them."""
    failure: str = ""

    def calls(self) -> tuple[float, ...]:
        """The seconds of each exchange, if each step is one. The worker that comes last has not waited for others."""
        return tuple(map(min, zip(*self.acting, strict=True))) or (math.nan,)

    def rounds(self) -> tuple[float, ...]:
        """The seconds of each exchange, if each round has one: what its steps take beyond steps without one."""
        beyond = []
        for steps in self.acting:
            local = statistics.median(seconds for k, seconds in enumerate(steps) if 0 < k % PERIOD < PERIOD - 1)
            beyond.append([sum(steps[k : k + PERIOD]) - PERIOD * local for k in range(0, len(steps), PERIOD)])
        return tuple(map(min, zip(*beyond, strict=True))) or (math.nan,)


@cache
def cost(system: System, parameters: int, rounds: int) -> Cost:
    """Run a system with a stack of about this many ``parameters``, once for all rows that need it."""
    print(f"{system.name}: {parameters:,} parameters, workers: {system.workers}", file=sys.stderr, flush=True)
    sizes = {"BENCH_PARAMETERS": str(parameters), "BENCH_ROUNDS": str(rounds)}
    with tempfile.TemporaryDirectory() as name:
        try:
            python, port = system.python(), free_ports()
            starts = [Start(command, variables | sizes) for command, variables in system.starts(python, port)]
            peaks = watch(starts, Path(name), system.helpers(python, port)).each
        except (Failed, FileNotFoundError) as reason:
            return Cost(failure=f"did not run: {reason}")
        times = {int(path.stem): json.loads(path.read_text()) for path in Path(name).glob("*.times")}
        trace = ob.Trace.read(path) if (path := Path(name, "run", "trace.jsonl")).exists() else ob.Trace()
    if len(times) != system.workers:
        return Cost(failure=f"did not run: only {len(times)} of {system.workers} workers came to their end")
    return Cost(
        max(peaks.get(pid, math.nan) for pid in times),
        max((peak for pid, peak in peaks.items() if pid not in times), default=0),
        max(sum(worker["whole"]) for worker in times.values()),
        tuple(tuple(worker["acting"]) for worker in times.values()),
        tuple(bits for event in trace if not math.isnan(bits := event.extra.get("bits", math.nan))),
    )


def states(method: ob.Method, workers: int) -> tuple[float, float]:
    """The size in models of what a method keeps at a worker that only computes gradients, and at its server."""
    if not isinstance(method, ob.ServerMethod):
        return 0.0, 0.0
    d = 1200
    method = method.for_model(d, {})
    shared, own, reply = method.admit(method.init_server(torch.zeros(d)))

    def models(state: object) -> float:
        return round(sum(t.numel() for t in leaves(state) if t.dim()) / d, 1)

    beside = models(method.init(reply)) - 2  # the plain loop has parameters and a gradient too
    return beside * isinstance(method, ob.GradientServer), models(shared) + workers * models(own)
