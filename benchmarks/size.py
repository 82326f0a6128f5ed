"""Real sizes: memory in units of the model's size M, and time, beside a plain loop and torch's own wrappers.

    python -m benchmarks.size [PART ...] [--millions N] [--only METHOD ...]

runs some of the `PARTS`, and replaces their rows in ``runs/bench/size.json``. If that file is missing, it begins
with the published record, ``docs/performance/size.json``, if there is one. With a flag, the rows are only printed.

A worker's memory is what it takes beyond a plain loop with the same AdamW; if the method takes the steps, beyond a loop
with weights and gradients only. The memory that offbeat's processes take with a tiny model is subtracted, and has rows
of its own. The systems run one after the other, because several would not fit into memory.

The part `automatic` has runs of 100 steps, so that the method has the time to measure the link. A run that names no
method chooses its code; two others are held to dense messages, and to coded ones that travel during the steps.
"""

import argparse
import statistics
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import offbeat as ob

from .peers.stack import LR, PERIOD, size
from .support import finetuning
from .support.measure import Row
from .support.record import OUT, Record
from .support.stacks import (
    BARE_DILOCO,
    BARE_GLOO,
    DDP,
    GRADIENTS,
    PLAIN,
    POST_LOCAL,
    TORCHFT_DILOCO,
    Launched,
    cost,
    states,
)
from .support.systems import System

TINY = 10_000
"""Parameters of the model with which the memory that does not depend on the model is measured."""
ROUNDS = 5
"""Rounds that are timed, after one to warm up. Together they are one period of DecoupledDiLoCo."""
PUBLISHED = Path("benchmarks/results/size.json")


class Case(NamedTuple):
    """A method and its aims. Memory is in units of M, beyond the state that the method keeps (`stacks.states`)."""

    method: ob.Method
    worker: float
    host: float
    beside: System = DDP
    """The system with whose loop its loop is compared."""
    time: float | None = None

    @property
    def name(self) -> str:
        return type(self.method).__name__

    def rounds(self, least: int) -> int:
        """The rounds of a run that measures memory. Each fragment must have been exchanged."""
        return ROUNDS if isinstance(self.method, ob.methods.DecoupledDiLoCo) else least


CASES = [
    Case(ob.methods.AllReduce(), 1.25, 2.25, DDP, 1.1),
    Case(ob.methods.LocalSGD(period=PERIOD), 1.25, 2.25, POST_LOCAL, 1.0),
    Case(ob.methods.DiLoCo(period=PERIOD), 3.25, 2.25, POST_LOCAL),
    Case(ob.methods.SlowMo(period=PERIOD), 3.25, 2.25, POST_LOCAL),
    Case(ob.methods.DecoupledDiLoCo(), 1.75, 1.0, POST_LOCAL, 1.0),
    *(Case(kind(), 3.25, 2.25) for kind in (ob.methods.SGP, ob.methods.DPSGD, ob.methods.ADPSGD)),
    *(Case(kind(lr=LR), 0.25, 2.25) for kind in (ob.methods.DanaZero, ob.methods.GapAware, ob.methods.GEM)),
    Case(ob.methods.DanaGA(lr=LR), 0.25, 2.25, DDP, 2.5),
]
EACH_KIND = "AllReduce", "DiLoCo", "DecoupledDiLoCo", "DanaZero"
"""The methods that are also measured with other sizes and more workers."""
AUTOMATIC = {
    Launched("no method named", "ours_stack.py", "adamw"): 2.5,
    replace(Launched.of(ob.methods.AddedMoves(bits=32)), name="dense"): 2.25,
    replace(Launched.of(ob.methods.AddedMoves(bits=2, overlap=True)), name="2 bits, overlapped"): 2.5,
}
"""The automatic mode, also with its choices fixed, and the aims for the memory of a worker."""
AUTOMATIC_ROUNDS = 25
EACH_STEP = replace(
    Launched.of(ob.methods.AddedMoves(seconds=1e-3, overlap=False)), name="the automatic mode with one step in a round"
)


@dataclass(frozen=True)
class Choice:
    """What the command line has chosen in place of a part's own size and methods."""

    millions: float | None = None
    only: Collection[str] = ()

    def parameters(self, millions: float) -> int:
        return round(1e6 * (self.millions or millions))

    def cases(self, names: Collection[str] = ()) -> list[Case]:
        names = self.only or names
        return [case for case in CASES if case.name in names or not names]


def title(parameters: int) -> str:
    return f"{parameters / 1e6:g} M parameters"


def fixed(gradients: bool = False) -> tuple[float, float]:
    """The bytes of a worker beyond a plain loop, and of a host, with a tiny model. ``gradients``: the worker has no
    optimizer, and so imports less of torch than the plain loop."""
    ours = cost(Launched.of(ob.methods.ASGD(lr=LR) if gradients else ob.methods.AllReduce()), TINY, 1)
    return ours.worker - cost(GRADIENTS if gradients else PLAIN, TINY, 1).worker, ours.host


def memory(cases: Sequence[Case], parameters: int, rounds: int, group: str, peers: Sequence[System] = ()) -> list[Row]:
    """The rows of the workers of ``peers`` and ``cases``, and then those of the hosts."""
    model, workers, hosts = 4 * size(parameters), [], []
    for system in peers:
        theirs, plain = cost(system, parameters, rounds), cost(PLAIN, parameters, rounds)
        value = (theirs.worker - plain.worker) / model
        workers.append(Row(system.name, "M", (value,), f"{group}: a worker", theirs.failure, less=True, peer=True))
    for case in cases:
        system, (at_worker, at_host) = Launched.of(case.method), states(case.method, 2)
        gradients = system.argument == "gradients"
        of_worker, of_host = fixed(gradients)
        ours = cost(system, parameters, case.rounds(rounds))
        plain = cost(GRADIENTS if gradients else PLAIN, parameters, rounds)
        for rows, role, extra, state, aim in (
            (workers, "a worker", ours.worker - plain.worker - of_worker, at_worker, case.worker),
            (hosts, "the host", ours.host - of_host, at_host, case.host),
        ):
            note = ours.failure or plain.failure or (f"its state is {state:g} M" if state else "")
            rows.append(Row(case.name, "M", (extra / model,), f"{group}: {role}", note, state + aim, less=True))
    return workers + hosts


def methods(choice: Choice) -> Iterator[Row]:
    """All methods at 100 M parameters with two workers: memory, and the time of the loop."""
    parameters, cases = choice.parameters(100), choice.cases()
    peers = list(dict.fromkeys(case.beside for case in cases))
    for what, value in zip(("a worker, beyond the plain loop", "the host"), fixed(), strict=True):
        yield Row(what, "MiB", (value / 2**20,), "with a tiny model", less=True)
    yield from memory(cases, parameters, ROUNDS, title(parameters), peers)
    group = f"{title(parameters)}: {ROUNDS * PERIOD} steps"
    for system in PLAIN, *peers:
        theirs = cost(system, parameters, ROUNDS)
        yield Row(system.name, "s", (theirs.seconds,), group, theirs.failure, less=True, peer=True)
    for case in cases:
        ours, theirs = (cost(system, parameters, ROUNDS) for system in (Launched.of(case.method), case.beside))
        note = ours.failure or theirs.failure or f"{ours.seconds:.1f} s"
        yield Row(
            f"{case.name} / {case.beside.name}", "x", (ours.seconds / theirs.seconds,), group, note, case.time, True
        )


def automatic(choice: Choice) -> Iterator[Row]:
    """The automatic mode at 100 M parameters with two workers: memory, and the time of the loop."""
    parameters, (of_worker, of_host) = choice.parameters(100), fixed()
    model, group = 4 * size(parameters), f"{title(parameters)}, automatic mode"
    plain, theirs = cost(PLAIN, parameters, ROUNDS), cost(DDP, parameters, AUTOMATIC_ROUNDS)
    costs = {system: cost(system, parameters, AUTOMATIC_ROUNDS) for system in AUTOMATIC}
    for system, ours in costs.items():
        codes = ", ".join(f"{count} with {bits:.2g}" for bits, count in Counter(ours.bits).items())
        note, extra = ours.failure or plain.failure or f"messages: {codes} bits", ours.worker - plain.worker - of_worker
        yield Row(system.name, "M", (extra / model,), f"{group}: a worker", note, AUTOMATIC[system], less=True)
    for system, ours in costs.items():
        yield Row(system.name, "M", ((ours.host - of_host) / model,), f"{group}: the host", ours.failure, less=True)
    group += f": {AUTOMATIC_ROUNDS * PERIOD} steps"
    yield Row(DDP.name, "s", (theirs.seconds,), group, theirs.failure, less=True, peer=True)
    for system, ours in costs.items():
        note = ours.failure or theirs.failure or f"{ours.seconds:.1f} s"
        yield Row(f"{system.name} / {DDP.name}", "x", (ours.seconds / theirs.seconds,), group, note, less=True)


def each_step(choice: Choice) -> Iterator[Row]:
    """The automatic mode at 100 M parameters with two workers, if it must exchange as often as DDP."""
    parameters = choice.parameters(100)
    ours, theirs = (cost(system, parameters, ROUNDS) for system in (EACH_STEP, DDP))
    note = ours.failure or theirs.failure or f"{ours.seconds:.1f} s, {len(ours.bits)} messages"
    group = f"{title(parameters)}: {ROUNDS * PERIOD} steps, each with an exchange"
    yield Row(f"{EACH_STEP.name} / {DDP.name}", "x", (ours.seconds / theirs.seconds,), group, note, 1.4, True)


def exchanges(choice: Choice) -> Iterator[Row]:
    """One exchange at 100 M parameters: of two peers with an outer step, and of one worker with its server over TCP."""
    parameters, cases = choice.parameters(100), choice.cases()
    outer = [Launched.of(case.method) for case in cases if case.name in ("DiLoCo", "SlowMo")]
    served = [Launched.of(case.method, 1, "tcp") for case in cases if isinstance(case.method, ob.GradientServer)]
    for systems, bare, aim, kind in (
        (outer and [*outer, TORCHFT_DILOCO], BARE_DILOCO, 1.5, "an outer step"),
        (served, BARE_GLOO, 2.0, "an exchange over TCP"),
    ):
        if not systems:
            continue
        group, least = f"{title(parameters)}: {kind}", cost(bare, parameters, ROUNDS)
        yield Row(bare.name, "s", least.calls(), group, least.failure, less=True, peer=True)
        for system in systems:
            found = cost(system, parameters, ROUNDS)
            seconds = found.calls() if bare is BARE_GLOO else found.rounds()
            ratios = tuple(value / statistics.median(least.calls()) for value in seconds)
            note = found.failure or least.failure or f"{statistics.median(seconds):.2f} s"
            yield Row(
                f"{system.name} / bare", "x", ratios, group, note, aim if system.ours else None, True, not system.ours
            )


def of_size(millions: float) -> Callable[[Choice], list[Row]]:
    """The part that measures the memory of `EACH_KIND` at another size."""

    def part(choice: Choice) -> list[Row]:
        parameters = choice.parameters(millions)
        return memory(choice.cases(EACH_KIND), parameters, 1, title(parameters))

    return part


def workers(choice: Choice) -> Iterator[Row]:
    """What the host takes more with 6 workers than with 2, at 25 M parameters. It may grow by the method's state, and
    by the quarter of a model that all aims allow for buffers."""
    parameters = choice.parameters(25)
    group = f"{title(parameters)}: the host with 6 workers, beyond that with 2"
    for case in choice.cases(EACH_KIND[1:]):
        few, many = (cost(Launched.of(case.method, count), parameters, case.rounds(1)) for count in (2, 6))
        state = states(case.method, 6)[1] - states(case.method, 2)[1]
        note = few.failure or many.failure or f"its state grows by {state:g} M"
        yield Row(case.name, "M", ((many.host - few.host) / (4 * size(parameters)),), group, note, state + 0.25, True)


PARTS: dict[str, Callable[[Choice], Iterator[Row] | list[Row]]] = {
    "methods": methods,
    "automatic": automatic,
    "each-step": each_step,
    "exchanges": exchanges,
    "small": of_size(10),
    "large": of_size(300),
    "workers": workers,
    "finetune": lambda choice: finetuning.rows("SmolLM2-135M, all weights", finetuning.Settings()),
    "lora": lambda choice: finetuning.rows("SmolLM2-135M, LoRA", finetuning.Settings(lora=8)),
}


def run() -> list[Row]:
    return [row for part in PARTS.values() for row in part(Choice())]


def merged(earlier: Sequence[Row], rows: Sequence[Row]) -> list[Row]:
    """The ``earlier`` rows, with the groups of ``rows`` replaced or added."""
    new = {row.group for row in rows}
    order = list(dict.fromkeys(row.group for row in (*earlier, *rows)))
    return sorted([*(row for row in earlier if row.group not in new), *rows], key=lambda row: order.index(row.group))


def main(argv: Sequence[str] | None = None) -> None:
    from .__main__ import end_on_sigterm, publish, show

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}; default: all")
    parser.add_argument("--millions", type=float, help="parameters of the stack, in place of each part's own")
    parser.add_argument("--only", nargs="+", default=(), choices=[case.name for case in CASES], metavar="METHOD")
    args = parser.parse_args(argv)
    for name in set(args.parts) - set(PARTS):
        parser.error(f"{name!r} is no part: choose among {', '.join(PARTS)}")
    if args.millions is not None and not args.millions * 1e6 >= TINY:
        parser.error(f"--millions {args.millions:g}: must be at least {TINY / 1e6:g}")
    end_on_sigterm()
    choice, began = Choice(args.millions, args.only), time.perf_counter()
    rows = [row for name in args.parts or PARTS for row in PARTS[name](choice)]
    record = Record.new("size", __doc__.splitlines()[0], rows, time.perf_counter() - began)
    show(record)
    if choice == Choice():
        if args.parts and (path := next(filter(Path.exists, (OUT / "size.json", PUBLISHED)), None)):
            earlier = Record.read(path)
            record = replace(record, rows=tuple(merged(earlier.rows, rows)), seconds=earlier.seconds + record.seconds)
        publish(record)


if __name__ == "__main__":
    main()
