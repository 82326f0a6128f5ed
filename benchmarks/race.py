"""Home PCs train one model together: how much sooner do they reach its loss than the fastest of them alone?

    python -m benchmarks.race [--fleet NAME ...] [--case NAME ...] [--recipe NAME ...] [--steps N ...] [--seed N ...]
                              [--no-baseline]

Without the first four options, two and four PCs run two jobs that accumulate, two that do not, and a hard one.

Each PC is a network namespace behind a link of a real rate. The first runs `offbeat launch --invite`, the others
`offbeat join`, and no method is named. They train a small recipe of `benchmarks/support/recipes.py` on real data. Its model gets
*ballast*, parameters without a gradient, up to the size of the case's model, and each step is padded with sleep to the
time that a home GPU is assumed to need. So rounds, compression and delays are those of the large model, and a real
model learns under them. A case whose minibatches take longer than 0.1 s runs that many times smaller and faster. One
that accumulates does not, because that would magnify the fixed costs of its exchange in every step.

All PCs share this machine's cores, with one thread in each process. `--cores 8`, the default, divides the size of the
model and the rate of the link by 8. A transfer then takes as long as before, and the processor's part of an exchange an
eighth: that stands for PCs whose processors are eight times as fast as what each has here.

A run's time lasts from its first step until a script has the final model. The *speed-up* is the time that the fastest
PC alone needs for the run's loss on held-out data, over the run's time. For that, the recipe is trained alone for several
lengths, each with its whole schedule, and the logarithm of the time is interpolated. These losses are cached. A shorter
run gets the better of the recipe's learning rate and half of it. The *throughput* is the run's steps in a second, in
units of the fastest PC alone. If the case accumulates, the *worth* is the share of the run's steps with which that PC reaches
its loss. The *time on gradients* is the share of the run's time that a PC's GPU would be busy.

The baseline is a plain loop that averages over gloo with torch's `PeriodicModelAverager`, as `PostLocalSGDOptimizer`
does, on the same links. It sends dense messages, and waits for them. Its period is four times as long as an average
takes on the link, a slower PC takes fewer steps in it, and its learning rates grow with the square root of the number
of PCs. If the case accumulates, the baseline is DDP, with a step's micro-batches divided in proportion to the speeds. It
sends during its last backward pass. A loss below the lone one then earns nothing.

This benchmark needs root, `ip` and `tc`, and the recipes' data.
"""

import argparse
import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from .support import recipes
from .support.alone import needed_alone
from .support.fleet import FAILURES, fleet, round_of
from .support.links import rate_of
from .support.measure import Row

SCRIPT = "racer.py"
ACCUMULATING_SCRIPT = "accumulating_racer.py"
LONGEST_MINIBATCH = 0.1
AVERAGES_IN_A_PERIOD = 4


@dataclass(frozen=True)
class Case:
    """A model, and the link of each PC."""

    title: str
    parameters: float
    seconds: float  # of a step on the fastest PC
    rate: float  # bits in a second
    micro_batches: int = 1  # in a step


CASES = {
    "lan": Case("BERT on a gigabit LAN", 110e6, 0.1, 1e9),
    "llama": Case("a Llama of 34 M on a gigabit LAN", 34e6, 0.16, 1e9),
    "lora": Case("LoRA of a 7 B model on a gigabit LAN", 40e6, 1.5, 1e9),
    "wifi": Case("GPT-2 on Wi-Fi of 200 Mbit/s", 124e6, 0.4, 200e6),
    "internet": Case("LoRA of a 7 B model on 20 Mbit/s", 40e6, 1.5, 20e6),
    "accumulated": Case("20 M parameters and 8 micro-batches on a gigabit LAN", 20e6, 10.0, 1e9, 8),
}
FLEETS = {
    "two": ("two equal PCs", (1.0, 1.0)),
    "uneven": ("two PCs, one half as fast", (1.0, 0.5)),
    "four": ("four equal PCs", (1.0,) * 4),
    "eight": ("eight equal PCs", (1.0,) * 8),
}
"""Each with its title, and the speeds of its PCs."""


@dataclass(frozen=True)
class Race:
    """One row of the benchmark."""

    fleet: str
    case: str
    recipe: str
    steps: int = 1200  # of all PCs together
    cores: float = 8.0
    seed: int = 0

    @property
    def setting(self) -> str:
        return f"{FLEETS[self.fleet][0]}, {CASES[self.case].title}, {self.steps:,} steps"

    @property
    def title(self) -> str:
        return f"{self.setting}: {self.recipe}" + (f", seed {self.seed}" if self.seed else "")

    @property
    def speeds(self) -> tuple[float, ...]:
        return FLEETS[self.fleet][1]

    @property
    def scaled(self) -> Case:
        """The case as it is run here. Sending its model takes as many steps as in the real one."""
        case = CASES[self.case]
        faster = 1.0 if self.accumulates else max(1.0, case.seconds / LONGEST_MINIBATCH)
        parameters = case.parameters / faster / self.cores
        return replace(case, parameters=parameters, seconds=case.seconds / faster, rate=case.rate / self.cores)

    @property
    def accumulates(self) -> bool:
        return CASES[self.case].micro_batches > 1

    @property
    def period(self) -> int:
        """The baseline's. In an all-reduce of n PCs, each sends 2 (n - 1) / n times the model."""
        case, n = self.scaled, len(self.speeds)
        return math.ceil(AVERAGES_IN_A_PERIOD * 2 * (n - 1) / n * 32 * case.parameters / case.rate / case.seconds)

    @property
    def script(self) -> list[str]:
        numbers = self.steps, self.seed, round(self.scaled.parameters), self.scaled.seconds, *self.speeds
        file = Path(__file__).parent / "peers" / (ACCUMULATING_SCRIPT if self.accumulates else SCRIPT)
        options = ["--micro-batches", str(self.scaled.micro_batches)] if self.accumulates else []
        return [str(file), self.recipe, *map(str, numbers), *options]


USUAL = [
    Race(fleet, *job)
    for job in [("lora", "lora", 2400), ("llama", "gpt", 4800), ("lan", "gpt", 1200)]
    for fleet in ("two", "four")
] + [Race(fleet, "accumulated", recipe, 60) for recipe in ("lora", "brief") for fleet in ("two", "uneven", "four")]
"""The races without options: two typical jobs, a short run on the worst link, and two jobs that accumulate."""
UNNAMED = {"fleet": ["two", "four"], "case": ["lan"], "recipe": ["gpt", "muon", "resnet"], "steps": [Race.steps]}
"""If one of these options is given, all their combinations are run, and the others have these values."""


def loss_alone(race: Race, steps: int, factor: float = 1.0) -> float:
    """The loss after a whole schedule of this many ``steps`` on one machine, with a ``factor`` for the learning rates. It is
    computed once for all fleets."""
    micro_batches = CASES[race.case].micro_batches
    if not (kept := recipes.cache() / f"{race.recipe}-{steps}-{micro_batches}-{factor:g}-{race.seed}.txt").exists():
        print(f"{race.recipe}: {steps:,} steps alone at {factor:g} times the rate, to compare with", flush=True)
        threads = torch.get_num_threads()
        torch.set_num_threads(1)  # as in a race, and for the same bits on each machine
        try:
            alone = recipes.build(race.recipe, race.seed)
            alone.scale_rates(factor)
            alone.train_alone(steps, race.seed, micro_batches)
            kept.write_text(repr(alone.evaluate()))
        finally:
            torch.set_num_threads(threads)
    return float(kept.read_text())


def steps_alone(race: Race, loss: float) -> tuple[float, str]:
    """The steps that one machine needs for ``loss``, and a note if that is only a lower bound."""
    return needed_alone(race.steps, loss, partial(loss_alone, race), is_capped=race.accumulates)


def rows_of(race: Race, results: Sequence[dict[str, Any]]) -> list[Row]:
    """The figures of a run whose scripts have handed in these ``results``."""
    last = min((each for each in results if each["loss"] is not None), key=lambda each: each["ended"])
    seconds, step = last["ended"] - min(each["began"] for each in results), race.scaled.seconds
    (needed, note), alone = steps_alone(race, last["loss"]), loss_alone(race, race.steps)
    return [
        Row("speed-up", "x", (needed * step / seconds,), note=note),
        Row("throughput", "x", (sum(each["steps"] for each in results) * step / seconds,), note=f"{seconds:.0f} s"),
        *([Row("worth", "x", (needed / race.steps,), note=note)] if race.accumulates else []),
        Row("held-out loss", "loss", (last["loss"],), note=f"{alone:.4g} alone", less=True),
        Row("time on gradients", "%", (100 * fmean(each["computed"] for each in results) / seconds,)),
    ]


def measure(race: Race, baseline: bool = True, keep: Path | None = None) -> list[Row]:
    """The rows of a race. A run that fails has a row with the reason."""
    size, case = len(race.speeds), race.scaled
    rate, patience = rate_of(case.rate / 1e6), 300 + 5 * race.steps * case.seconds

    def ours() -> list[Row]:
        loss_alone(race, race.steps)  # first, so that missing data are found at once
        with fleet(size, rate, patience, keep) as machines:
            results = machines.with_offbeat(race.script)
            rounds = [] if race.accumulates else [Row("round", "steps", (round_of(machines.trace()),), less=True)]
        return [*rows_of(race, results), *rounds]

    def theirs() -> list[Row]:
        tuning = ["--ddp"] if race.accumulates else ["--period", str(race.period), "--factor", str(math.sqrt(size))]
        with fleet(size, rate, patience) as machines:
            return rows_of(race, machines.with_gloo([*race.script, *tuning]))

    rows: list[Row] = []
    for name, rival in [("offbeat", ours), ("DDP" if race.accumulates else "post-local SGD", theirs)][: 1 + baseline]:
        try:
            found = rival()
        except FAILURES as error:
            found = [Row("speed-up", "x", (math.nan,), note=str(error))]
        print(f"{race.title}: {name} has the speed-up {found[0].median:.2f} {found[0].note}", flush=True)
        rows += [replace(row, what=f"{name}: {row.what}", group=race.title, peer=rival is theirs) for row in found]
    return rows


def measure_all(races: Sequence[Race], baseline: bool = True, keep: Path | None = None) -> list[Row]:
    """The rows of all ``races``, and then the mean and the worst speed-up and worth of each setting that has several."""
    rows, figures = list[Row](), defaultdict[tuple[str, str, bool], list[float]](list)
    for race in races:
        name = f"{race.fleet}-{race.case}-{race.recipe}-{race.steps}" + (f"-{race.seed}" if race.seed else "")
        for row in measure(race, baseline, keep and keep / name):
            rows.append(row)
            if row.what.endswith(("speed-up", "worth")):
                figures[race.setting, row.what, row.peer].append(row.median)
    for (setting, what, peer), values in figures.items():
        if len(values) > 1:
            worst = math.nan if math.isnan(mean := fmean(values)) else min(values)
            for name, value in {"mean": mean, "worst": worst}.items():
                rows.append(Row(f"{what}, {name}", "x", (value,), f"{setting}: {len(values)} races", peer=peer))
    return rows


def run() -> list[Row]:
    return measure_all(USUAL)


def main(argv: Sequence[str] | None = None) -> None:
    from .__main__ import end_on_sigterm, report

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, known in {"fleet": FLEETS, "case": CASES, "recipe": recipes.RECIPES}.items():
        parser.add_argument(f"--{name}", nargs="+", choices=known, help=f"default: {' '.join(UNNAMED[name])}")
    parser.add_argument("--steps", nargs="+", type=int, help=f"of all PCs together; default: {Race.steps}")
    parser.add_argument("--cores", type=float, default=Race.cores, help="see above; default: %(default)s")
    parser.add_argument("--seed", nargs="+", type=int, default=[Race.seed], help=f"default: {Race.seed}")
    parser.add_argument("--no-baseline", action="store_true", help="measure only offbeat")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="for the logs, the trace and the page of each race")
    args = parser.parse_args(argv)
    chosen = {name: values for name in UNNAMED if (values := getattr(args, name))}
    for name, value in ("steps", min(args.steps or [1])), ("cores", args.cores):
        if not 1 <= value < math.inf:
            parser.error(f"--{name} {value}: must be at least 1")
    end_on_sigterm()
    races = [Race(*each) for each in product(*(UNNAMED | chosen).values())] if chosen else USUAL
    races = [replace(race, cores=args.cores, seed=seed) for race in races for seed in args.seed]
    rows = partial(measure_all, races, not args.no_baseline, args.keep)
    report("race", __doc__, rows, races == USUAL and not args.no_baseline)


if __name__ == "__main__":
    main()
