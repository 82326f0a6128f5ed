"""The results of a comparison on a user's script: how each method does against the script on one machine ("alone").

Each run is scored, so that the comparison can rank them. A `Score` comes from the script's evaluations, from its
training loss, or from a number that it prints. `ScoreReader` finds that number by the pattern of ``--score``, and reads
either all of it or nothing.

A speed-up compares the simulated times at which two runs first met a target score, which `crossing_of` interpolates.
"""

import decimal
import math
import re
import statistics
import textwrap
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal, NamedTuple, Self

import numpy as np
import torch

from . import store
from .comparison import NEEDED, Comparison, ComparisonRow, Record, as_written_now
from .script_files import Inputs
from .script_run import CRASHED, OUTPUT, REFUSED, STOPPED, ScriptResult, is_own_line
from .store import ALONE, Cell, Curve, Key

_SIGNS = "-+\u2212\u2010\u2011\u2012\u2013\u2014\ufe63\uff0d"
_SEPARATOR = "[,_'\u2019\u00a0\u2009\u202f]"  # of thousands
_NOTHING = r"none|null|n/a|<na>"
_WORD = re.compile(
    rf"""[{_SIGNS}]?(?:
        (?:
            \d{{1,3}}(?:{_SEPARATOR}\d\d)*(?:{_SEPARATOR}\d{{3}})+(?:\.\d+|(?!,?\d))  # 1,234.5
          | [1-9]\d{{0,2}}(?:\.\d{{3}})+,\d++(?!\.\d)                                 # 1.234,5
          | \d+(?:,\d++)++(?!\.\d)                                                    # 0,25, but not 3,0.25
          | \d+(?:\.\d+)*(?:\.(?=e[-+]?\d))? | (?<![\w.])\.\d+
        )
        (?:e[-+\u2212]?\d+ | \ ?[x\u00d7\u00b7]\ ?10[\^\u207b\u2070-\u2079\u00b9\u00b2\u00b3]\S* | (?-i:[kKMBG])\b)?
        (?:\ ?/\ ?\d[\d.,]*(?<=\d))*                                                  # 953/1000
      | (?<![^\W\d])(?:nan|inf(?:inity)?|\u221e|{_NOTHING})(?!\w)
    )""",
    re.IGNORECASE | re.VERBOSE,
)
"""All that may stand in the place of a number, with whatever belongs to it."""
_THOUSANDS = re.compile(rf"[-+]?[1-9]\d{{0,2}}(?:{_SEPARATOR}\d{{3}})+(?:\.\d+|{_SEPARATOR}\d{{3}})")
"""A number whose separators cannot be decimal commas."""
_PLAIN = re.compile(r"\d+(?:\.\d+)?")
_ESCAPES = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)?|[ -/]*[0-~])")
"""The colours and other commands for a terminal."""


class Unreadable(ValueError):
    """A line of output matches the score's pattern, but its number is ambiguous, as ``1,234`` is."""


def without_colours(line: str) -> str:
    return _ESCAPES.sub("", line)


class ScoreReader:
    """Finds the score in each line of one run's output, by the user's ``pattern``.

    The score is the number in the pattern's first group, or else the one at the end of its match, or the next one. A
    pattern only points to it: ``([\\d.]+)`` also reads all of ``1.5e-03``, and finds the line of a run that prints
    ``nan``.
    """

    def __init__(self, pattern: str) -> None:
        self._pattern = re.compile(pattern)
        self._usual = "0.0"  # a number in the form that the pattern expects

    def find(self, line: str) -> str | None:
        """The text of the score in a ``line``, for `value_of`. Empty if it has none; None if it does not match."""
        if match := self._pattern.search(line):
            word = self._word_at(match)
            text = "" if word is None else _text_of(word, match)
            self._usual = text if _PLAIN.fullmatch(text) else self._usual
            return text
        words = list(_WORD.finditer(line))
        if all(_PLAIN.fullmatch(word[0]) or _is_in_name(word) for word in words):
            return None
        usual, starts = self._with_usual_numbers(line, words)
        if (match := self._pattern.search(usual)) is None or (word := self._word_at(match)) is None:
            return None
        return starts.get(word.start(), word[0])

    def _word_at(self, match: re.Match[str]) -> re.Match[str] | None:
        words = _WORD.finditer(match.string)
        if self._pattern.groups:
            start, end = match.span(1)
            inside = (word for word in words if start < word.end() and word.start() < end)
            return next((word for word in inside if word.start() <= start or not _is_in_name(word)), None)
        end = match.end() + (1 if self._pattern.pattern[-1:].isdigit() else 0)  # the 1 of Acc@1 is a part of the name
        return next((word for word in words if word.end() >= end and not _is_in_name(word)), None)

    def _with_usual_numbers(self, line: str, words: list[re.Match[str]]) -> tuple[str, dict[int, str]]:
        """``line`` with a usual number in place of each unusual one of its ``words``, and those by their new places."""
        text, end, replaced = "", 0, {}
        for word in words:
            if not (_PLAIN.fullmatch(word[0]) or _is_in_name(word)):
                text += line[end : word.start()]
                if text.endswith("  "):  # padded to the width of a number
                    text = text[: max(len(text.rstrip()), len(text) - max(0, len(self._usual) - len(word[0])))]
                replaced[len(text)] = word[0]
                text, end = text + self._usual, word.end()
        return text + line[end:], replaced


def _is_in_name(word: re.Match[str]) -> bool:
    """Whether ``word`` ends a name, as in top5 or top-1."""
    return re.match(r"\w", word.string[: word.start()][-1:]) is not None


def _text_of(word: re.Match[str], match: re.Match[str]) -> str:
    """All of the ``word`` that a ``match`` points to, unless the pattern has asked for a part of it."""
    (start, end), line = match.span(1) if match.re.groups else word.span(), match.string
    before, after = line[max(word.start(), match.start()) : start], line[end : min(word.end(), match.end())]
    if "," in before + after:
        raise Unreadable(
            f"the pattern divides {word[0]} at a comma, which may be a part of the number: let its group have all of "
            "that, or print a space after each comma"
        )
    parts = [part.span() for part in re.compile(r"[^/ ]+").finditer(line, *word.span())]
    if "/" in before + after and (start, end) in parts:
        return line[start:end]
    is_hyphen = _is_in_name(word) and word[0][0] in "-+" and start > word.start()
    return word[0][1:] if is_hyphen else word[0]


def value_of(text: str) -> float | None:
    """The number that `ScoreReader.find` has found as ``text``; None if there is none. Raises `Unreadable`."""
    plain = text.replace("\u2212", "-").replace("\u221e", "inf")
    if re.fullmatch(rf"(?i)[{_SIGNS}]?(?:{_NOTHING})?", plain):
        return None
    try:
        return float(re.sub(_SEPARATOR, "", plain) if _THOUSANDS.fullmatch(plain) else plain)
    except ValueError:
        cure = ', or put the slash into the pattern, as in "(\\d+)/"' if "/" in text else ""
        raise Unreadable(f"{text} could be misread: print a plain number, such as 1234.5{cure}") from None


POINTS = 1000
"""The most points in the curve of a training loss."""
NO_LOSS = (
    "the script reports neither an evaluation nor a loss, so its runs cannot be compared. Name a number that it prints, as "
    'in --score "accuracy (\\S+)". A script with a replica can also pass the loss to its step'
)


class NoScore(ValueError):
    """A run has no score. The message says why, and what to change."""


@dataclass(frozen=True)
class Score:
    """The metric that ranks the runs of a script, and how to read it. It judges the model that the script keeps."""

    source: Literal["evaluation", "output", "loss"]
    name: str  # of the evaluation's metric, or the pattern of the lines
    is_higher_better: bool = False
    keeps_best: bool | None = False  # whether the program keeps its best model; None: the last counts in any case

    @classmethod
    def of(cls, alone: ScriptResult, pattern: str | None, is_higher_better: bool) -> Score:
        """Choose the score from the result of the script ``alone``, or from the user's ``--score`` pattern."""
        if pattern is not None:
            return cls("output", pattern, is_higher_better)
        if (status := alone.status).score:
            return cls("evaluation", status.score, status.is_higher_better, status.kept is not None)
        return cls("loss", "training loss")

    @property
    def title(self) -> str:
        """The name for a column or an axis. That of a pattern is its last words before the number."""
        if self.source != "output":
            return self.name
        text = re.sub(r"\\s[*+]?|\\([^\w(])", lambda match: match[1] or " ", self.name).partition("(")[0]
        text = re.sub(r"\\\w|\[[^]]*]|\{[\d,]*}|\.?[*+?]|\|", "\n", text)
        names = re.findall(r"[^\W\d_][\w@/ -]*", text)
        return names[-1].strip(" -/") if names and len(names[-1]) <= 30 else "score"

    def __str__(self) -> str:
        what = {
            "evaluation": f"{self.name} of the "
            + ("best checkpoint, which the program keeps" if self.keeps_best else "program's last evaluation"),
            "output": f"the best number in the lines of output that match {self.name}"
            if self.keeps_best
            else f"the number in the last line of output that matches {self.name}",
            "loss": "the training loss over the last tenth of the steps, since the script has no evaluation that offbeat "
            "knows of (see --score)",
        }
        return f"The score is {what[self.source]}. {'Higher' if self.is_higher_better else 'Lower'} is better."

    def is_as_good(self, value: float, other: float) -> bool:
        return value >= other if self.is_higher_better else value <= other

    def best(self, values: Iterable[float]) -> float:
        """The best of the finite ``values``; nan if there is none."""
        return (max if self.is_higher_better else min)(filter(math.isfinite, values), default=math.nan)

    def read(self, result: ScriptResult, folder: Path) -> tuple[Curve, float]:
        """Return the curve of scores of the run in ``folder``, and its final score. Raises `NoScore`."""
        status = result.status
        if self.source == "evaluation":
            kept = status.kept if status.score == self.name and self.keeps_best is not None else None
            evaluations = result.trace.evaluations[: None if kept is None else status.kept_among]
            if curve := [(e.gradients, e.figures[self.name]) for e in evaluations if self.name in e.figures]:
                return curve, curve[-1][1] if kept is None else kept
            raise NoScore(f"it has not evaluated {self.name}")
        if curve := self._printed(result, folder / OUTPUT) if self.source == "output" else _losses(result):
            return curve, curve[-1][1]
        raise NoScore(NO_LOSS)

    def _printed(self, result: ScriptResult, file: Path) -> Curve:
        reader, marks, curve = ScoreReader(self.name), result.status.output, Curve()
        sizes, lacking = [size for size, _ in marks], f"no line of {file} matches"
        for found in re.finditer(rb"[^\r\n]+", content := file.read_bytes()):
            line = without_colours(found[0].decode("utf-8", "replace"))
            try:
                if is_own_line(line) or (text := reader.find(line)) is None:
                    continue
                value = value_of(text)
            except Unreadable as error:
                number = content.count(b"\n", 0, found.start()) + 1
                raise NoScore(f"the score is unreadable: in line {number} of {file}, {error}") from None
            if value is None:
                lacking = f"the last line that matches in {file} has {text or 'no number'} in its place"
            else:
                mark, lacking = bisect_left(sizes, found.end()), ""
                curve.append((marks[mark][1] if mark < len(marks) else result.status.steps, value))
        if lacking:
            raise NoScore(
                f"the score is missing: --score is {self.name}, and {lacking}. Give a pattern that "
                "matches only the lines with the score"
            )
        return curve


def _losses(result: ScriptResult) -> Curve:
    """The mean training loss over a tenth of the run, at each step. Steps that were skipped have none."""
    loss = result.trace.column("loss").double()
    is_known = loss.isfinite()
    sums, counts = (torch.cat([t.new_zeros(1), t.cumsum(0)]) for t in (loss.where(is_known, 0.0), is_known.double()))
    ends = torch.arange(len(loss), 0, -math.ceil(max(1, len(loss)) / POINTS)).flip(0)
    starts = (ends - max(1, len(loss) // 10)).clamp(min=0)
    means = (sums[ends] - sums[starts]) / (counts[ends] - counts[starts])
    return [(step, mean) for step, mean in zip(ends.tolist(), means.tolist(), strict=True) if math.isfinite(mean)]


class Crossing(NamedTuple):
    """The simulated time at which the run of a script first reached a target score.

    A run is scored only at its evaluations, so this is an estimate between two bounds.
    """

    seconds: float  # by a straight line between the two; the `latest` if there is no earlier one
    earliest: float  # the last evaluation that missed the target; 0 if there is none
    latest: float  # the first one that met it

    @classmethod
    def mean(cls, crossings: Sequence[Crossing]) -> Crossing:
        return cls(*map(statistics.fmean, zip(*crossings, strict=True)))


def seconds_at(cell: Cell, steps: Sequence[float]) -> list[float]:
    """The simulated time at which the run of a ``cell`` had taken each of these numbers of ``steps``.

    Steps that its trace lacks, as after damage, are spread evenly over the rest of its time.
    """
    times = [0.0, *sorted(cell.trace.column("seconds").tolist())]
    counts, last = list(range(len(times))), max([len(cell.trace), *(step for step, _ in cell.curve)])
    if math.isfinite(end := cell.figures.get("seconds", math.nan)) and last:  # it includes the last exchange
        counts, times = [*counts[:last], last], [*times[:last], end]
    return [float(seconds) for seconds in np.interp(steps, counts, times)]


def telling_scores(cell: Cell, score: Score) -> Curve:
    """The scores of a ``cell`` that can be compared with a target: the finite ones, and one for each step.

    Training losses from the first tenth of the run are left out, because they are means of too few minibatches.
    """
    first = cell.curve[-1][0] // 10 if cell.curve and score.source == "loss" else 0
    by_step: dict[int, float] = {}
    for step, value in cell.curve:
        by_step[step] = score.best([value, by_step.get(step, value)]) if score.keeps_best else value
    return [(step, value) for step, value in by_step.items() if step >= first and math.isfinite(value)]


def crossing_of(cell: Cell, score: Score, target: float) -> Crossing | None:
    """When the run of a ``cell`` first had a ``score`` as good as ``target``. None if it never had, or has failed."""
    curve = [] if cell.failure else telling_scores(cell, score)
    hit = next((k for k, (_, value) in enumerate(curve) if score.is_as_good(value, target)), None)
    if hit is None:
        return None
    (start, before), (end, after) = curve[max(0, hit - 1)], curve[hit]
    earliest, latest = seconds_at(cell, [start, end])
    if not hit:
        return Crossing(latest, 0.0, latest)
    return Crossing(earliest + (latest - earliest) * (target - before) / (after - before), earliest, latest)


UNFINISHED = CRASHED, REFUSED, STOPPED
"""The failures of cells that are tried again when a comparison goes on. Any other one is a result."""
UNSHOWN = {"digest": "of another version of the script", "arguments": "with other arguments for the script"}
"""The settings that are only digests, and what a difference in each means."""
FAR = 0.1
"""A run has fallen back if its score is worse than its own best one by more than this share of that."""
NO_FASTER = "no faster than one machine"
TOO_FEW = "too few evaluations"
BETWEEN = (
    "Times to the target are interpolated between evaluations, and 'at least' holds wherever between two the runs got "
    "there. A shorter run alone, whose learning rate decays earlier, may get there sooner."
)
EVALUATE_MORE = (
    "A row with too few evaluations has no speed-up, since the script alone may have reached the target as soon. Let the "
    "script evaluate more often during its training, or give a harder --target."
)
KEEPS_BEST = "If the script keeps its best model, --keeps-best takes the score of that."
AS_IT_IS = (
    "All methods have the settings of the script. Most do better if these are adapted, as they are without --no-adapt."
)


def score_of(row: ComparisonRow) -> float:
    """The mean score of a row; nan if one of its runs has failed, or has no finite score."""
    score = row.mean.get("score", math.nan)
    return score if math.isfinite(score) and not row.failed else math.nan


def curve_of(row: ComparisonRow) -> Curve:
    """The mean of the curves of a row, as far as they have scores at the same steps."""
    first, *others = (dict(cell.curve) for cell in row.cells)
    steps = [step for step in first if all(step in other for other in others)]
    return [(step, statistics.fmean(curve[step] for curve in (first, *others))) for step in steps]


class Placing(NamedTuple):
    """How a row does against the script on one machine: its time to the target, its speed-up and remarks."""

    row: ComparisonRow
    remarks: list[str]
    crossing: Crossing | None = None  # at the target, as a mean; None unless each of its runs got there
    speedup: float = math.nan  # nan: it has none, or the evaluations cannot tell
    least_speedup: float = math.nan  # wherever between their evaluations the runs got there


class ScriptComparison(Comparison):
    """A comparison of methods on a user's script.

    Besides the methods, it has a baseline: the script on one machine, with the label `ALONE`. Each of them has a row
    for each *gain*, which here is a factor for the script's learning rate. The header's ``target`` and ``keeps_best``
    only say how the cells are judged, so they can change without a new run.
    """

    _KIND = "script"
    _NEEDED = (*NEEDED, "script", "name", "gains", "score")
    _SHARED = (
        "script",
        "is_trainer",
        "pattern",
        "is_higher_better",
        "adapts",
        "gradients",
        "speed",
        "network",
        "faults",
    )

    @property
    def score(self) -> Score | None:
        """The figure by which the runs are compared. It is None until the script has run alone."""
        if not self.header["score"]:
            return None
        score = Score(**self.header["score"])
        return replace(score, keeps_best=True) if self.header.get("keeps_best") else score

    def judged(self, target: float | None, keeps_best: bool | None) -> Self:
        """This comparison with the values of ``--target`` and ``--keeps-best``, where they are not None."""
        if keeps_best and (self.score is None or self.score.source != "output"):
            raise ValueError("--keeps-best is only for a comparison with --score: leave it out")
        given = {"target": target, "keeps_best": keeps_best}
        return replace(self, header=self.header | {name: value for name, value in given.items() if value is not None})

    def is_judged_otherwise(self, folder: Path) -> bool:
        """Whether the comparison in ``folder`` has another ``target`` or ``keeps_best``."""
        theirs, ours = (
            (header.get("target"), bool(header.get("keeps_best"))) for header in (store.content_of(folder), self.header)
        )
        return theirs != ours

    def score_in(self, cell: Cell) -> float:
        """The score of the model that the run of a ``cell`` keeps; nan if it has none, or has failed."""
        if cell.failure or (score := self.score) is None:
            return math.nan
        if score.source == "output" and score.keeps_best:
            return score.best(value for _, value in cell.curve)
        return cell.figures.get("score", math.nan)

    @property
    def main_figure(self) -> str:
        return "score"

    @property
    def _is_higher_better(self) -> bool:
        return self.score is not None and self.score.is_higher_better

    @property
    def keys(self) -> list[Key]:
        """All cells that it is to have, in order. The first is the script alone, as it is."""
        header = self.header
        rows = [(ALONE, 1, gain) for gain in dict.fromkeys([1.0, *header["gains"]])]
        rows += [(label, n, gain) for label in header["methods"] for n in header["workers"] for gain in header["gains"]]
        return [Key(label, workers, seed, gain) for label, workers, gain in rows for seed in header["seeds"]]

    @property
    def missing(self) -> list[Key]:
        done = {cell.key for cell in self.cells if cell.failure not in UNFINISHED}
        return [key for key in self.keys if key not in done]

    def _figures_of(self, cell: Cell, done: Mapping[Key, Cell]) -> dict[str, float]:
        return cell.figures | {"score": self.score_in(cell)}

    def difference(self, folder: Path) -> str:
        if found := super().difference(folder):
            return found
        changed = Inputs.read(folder).changed()
        return changed and f"a comparison whose runs have read another version of {changed}"

    def _difference(self, stored: Mapping[str, Any]) -> str:
        """Methods, workers, gains and seeds may differ, so that they can be added to a comparison."""
        found = [super()._difference(stored)]
        found += [
            f"a comparison {meaning}" for name, meaning in UNSHOWN.items() if stored.get(name) != self.header[name]
        ]
        for label, text in self.header["methods"].items():
            if (theirs := stored.get("methods", {}).get(label, text)) != text and as_written_now(theirs) != text:
                found.append(f"a comparison in which {label} has other settings")
        return next(filter(None, found), "")

    def at_best_gains(self) -> list[ComparisonRow]:
        """For each method and number of workers, the row with the best gain, or its first one if all have failed."""
        groups: dict[tuple[str, int], list[ComparisonRow]] = {}
        for row in self.rows():
            groups.setdefault((row.label, row.workers), []).append(row)
        return [self.best(rows) or rows[0] for rows in groups.values()]

    @property
    def alone(self) -> ComparisonRow | None:
        """The script alone at its best gain, with which the scores of all other rows are compared."""
        return self.best([row for row in self.rows() if row.label == ALONE])

    @property
    def winner(self) -> ComparisonRow | None:
        """The row of a method that has the best score."""
        return self.best([row for row in self.rows() if row.label != ALONE])

    @property
    def target(self) -> float | None:
        """The score to which the runs are timed: the user's, or else the worst one among the runs of `alone` and the
        `winner`. That is rounded as the table is, to the side that they have reached."""
        if (target := self.header.get("target")) is not None:
            return float(target)
        if (alone := self.alone) is None or (winner := self.winner) is None:
            return None
        worst, rounding = (min, decimal.ROUND_FLOOR) if self._is_higher_better else (max, decimal.ROUND_CEILING)
        reached = worst(map(self.score_in, [*alone.cells, *winner.cells]))
        return float(decimal.Context(4, rounding).create_decimal(repr(reached)))

    def placings(self) -> list[Placing]:
        """How each row compares with the script alone. Times are compared with the soonest of its gains."""
        score, target, alone, rows = self.score, self.target, self.alone, self.rows()
        crossings = [
            [None if score is None or target is None else crossing_of(cell, score, target) for cell in row.cells]
            for row in rows
        ]
        means = [None if None in each else Crossing.mean([*filter(None, each)]) for each in crossings]
        lone = [mean for row, mean in zip(rows, means, strict=True) if row.label == ALONE and mean is not None]
        soonest = Crossing(*map(min, zip(*lone, strict=True))) if lone else None
        placings = []
        for row, each, mean in zip(rows, crossings, means, strict=True):
            if score is None or math.isnan(score_of(row)):
                placings.append(Placing(row, [self._failure_of(row)]))
                continue
            placing = Placing(row, self._setback_of(row, score), mean)
            if mean is None and any(each):
                placing.remarks.append(f"reaches the target{_share(len([*filter(None, each)]), row)}")
            if row.label != ALONE and alone is not None:
                if not score.is_as_good(score_of(alone), score_of(row)):
                    placing.remarks.append("better than alone")
                placing = _timed(placing, soonest, row.mean["seconds"] < alone.mean["seconds"])
            placings.append(placing)
        return placings

    def _failure_of(self, row: ComparisonRow) -> str:
        """Why a row has no score, in a few words. Those of a refusal are the beginning of its message."""
        first, *others = (cell for cell in row.cells if not math.isfinite(self.score_in(cell)))
        reason = (first.shown_failure or "No score").lower()
        if first.failure == REFUSED and first.message:
            fact = re.split(r"[:.] ", first.message.partition(" is refused: ")[2] or first.message)[0]
            reason = textwrap.shorten(f"refused: {re.sub(r'^\S+ (?=cannot take )', '', fact)}", 45, placeholder="...")
        return reason + _share(1 + len(others), row)

    def _setback_of(self, row: ComparisonRow, score: Score) -> list[str]:
        """The remark for a row with runs that have ended `FAR` from their own best scores."""
        bests = ((cell, score.best(value for _, value in telling_scores(cell, score))) for cell in row.cells)
        lost = [best for cell, best in bests if abs(self.score_in(cell) - best) > FAR * abs(best)]
        return [f"fell back from {_text(score.best(lost))}{_share(len(lost), row)}"] if lost else []

    def table(self) -> list[list[str]]:
        """The rows as text, the titles first. A spread over the seeds follows a plus-minus sign."""
        title, is_timed = "score" if self.score is None else self.score.title, self.target is not None
        lines = [["method", "workers", "gain", title, "simulated seconds", "to target", "speed-up", "at least", ""]]
        for row, remarks, crossing, speedup, least in self.placings():
            figures = ["-", "-", "-" * is_timed]
            if not math.isnan(score := score_of(row)):
                spread = f" ± {row.spread['score']:.2g}" if "score" in row.spread else ""
                figures = [
                    _text(score) + spread,
                    _seconds_text(row.mean["seconds"]),
                    _crossing_text(crossing) * is_timed,
                ]
            ratios = ["" if math.isnan(speedup) else f"{speedup:.1f}"]
            ratios += ["" if math.isnan(least) else f"{math.floor(10 * least + 1e-9) / 10:.1f}"]
            lines.append([row.label, str(row.workers), f"{row.gain:g}", *figures, *ratios, "; ".join(remarks)])
        has_gains = any(row.gain != 1 for row in self.rows())
        shown = [k for k, column in enumerate(zip(*lines, strict=True)) if any(column[1:]) and (k != 2 or has_gains)]
        return [[line[k] for k in shown] for line in lines]

    def records(self) -> list[Record]:
        target = self.target
        return [
            {
                "method": row.label,
                "workers": row.workers,
                "gain": row.gain,
                "runs": len(row.cells),
                "score": score_of(row),
                "score_spread": math.nan if row.failed else row.spread.get("score", math.nan),
                "seconds": math.nan if row.failed else row.mean["seconds"],
                "target": math.nan if target is None else target,
                "seconds_to_target": math.nan if crossing is None else crossing.seconds,
                "earliest": math.nan if crossing is None else crossing.earliest,
                "latest": math.nan if crossing is None else crossing.latest,
                "speedup": speedup,
                "least_speedup": least,
                "remarks": "; ".join(remarks),
            }
            for row, remarks, crossing, speedup, least in self.placings()
        ]

    def notes(self) -> list[str]:
        """The sentences that are printed below the `table` to explain it."""
        if (score := self.score) is None:
            return []
        placings, is_tuned = self.placings(), len({1.0, *self.header["gains"]}) > 1
        remarks = [remark for placing in placings for remark in placing.remarks]
        notes = [str(score)]
        if score.source == "output" and not score.keeps_best and any(text.startswith("fell back") for text in remarks):
            notes.append(KEEPS_BEST)
        if lead := self.lead_of_alone(self.winner):
            notes.append(f"The script alone did better than every method: {lead}.")
        if (target := self.target) is not None:
            notes.append(self._about_target(target, placings, is_tuned))
        notes += [BETWEEN] * any(math.isfinite(placing.speedup) for placing in placings)
        notes += [EVALUATE_MORE] * (TOO_FEW in remarks)
        return notes + ([] if is_tuned or self.header.get("adapts") is not False else [AS_IT_IS])

    def _about_target(self, target: float, placings: list[Placing], is_tuned: bool) -> str:
        text = f"The target is {target:.12g}"
        if self.header.get("target") is None and (winner := self.winner) is not None:
            workers = f"{winner.workers} worker{'s' * (winner.workers > 1)}"
            text += f", which the script alone and the best method, {winner.label} with {workers}, both reach"
            text += " (see --target)"
        if not any(placing.crossing for placing in placings if placing.row.label == ALONE):
            return f"{text}. The script alone does not reach it, so no row has a speed-up."
        return f"{text}. The script alone counts with the gain that reaches it first." if is_tuned else f"{text}."

    def lead_of_alone(self, row: ComparisonRow | None) -> str:
        """If the script alone scores better than ``row``, both scores as text, as in "1.2 against 1.3"; else empty."""
        score, alone = self.score, self.alone
        if score is None or alone is None or row is None or score.is_as_good(score_of(row), score_of(alone)):
            return ""
        digits = next(n for n in range(4, 18) if _text(score_of(alone), n) != _text(score_of(row), n))
        return f"{_text(score_of(alone), digits)} against {_text(score_of(row), digits)}"

    def explanations(self) -> list[str]:
        """What has happened in the first failed run of each row, and each warning of any run, once."""
        failed = [next((cell for cell in row.cells if cell.message), None) for row in self.rows()]
        said = {cell.message: cell for cell in reversed(failed) if cell is not None}
        texts = [f"{cell.key}: {message}" for message, cell in reversed(said.items())]
        return texts + list(dict.fromkeys(text for cell in self.cells for text in cell.warnings))


def _timed(placing: Placing, lone: Crossing | None, ends_sooner: bool) -> Placing:
    """Add to ``placing`` its speed-up over the run on one machine, which reached the target at ``lone``.

    If the evaluations are too far apart to prove a speed-up, it gets a remark instead.
    """
    if (own := placing.crossing) is None or lone is None or not own.latest:
        return placing._replace(remarks=placing.remarks + [NO_FASTER] * (not ends_sooner))
    speedup, least = lone.seconds / own.seconds, lone.earliest / own.latest
    if least > 1:
        return placing._replace(speedup=speedup, least_speedup=least)
    if own.earliest and lone.earliest and round(speedup, 1) <= 1:
        return placing._replace(speedup=speedup, remarks=[*placing.remarks, NO_FASTER])
    is_slower = own.earliest >= lone.latest or (not ends_sooner and own.latest >= lone.latest)
    return placing._replace(remarks=[*placing.remarks, NO_FASTER if is_slower else TOO_FEW])


def _share(count: int, row: ComparisonRow) -> str:
    return f" in {count} of {len(row.cells)} runs" if len(row.cells) > 1 else ""


def _text(score: float, digits: int = 4) -> str:
    return f"{score:#.{digits}g}".rstrip(".")


def _seconds_text(seconds: float) -> str:
    return f"{seconds:,.0f}" if seconds >= 100 else f"{seconds:,.3g}"


def _crossing_text(crossing: Crossing | None) -> str:
    """A run that met the target at its first evaluation got there at some time before."""
    if crossing is None:
        return "never"
    return _seconds_text(crossing.seconds) if crossing.earliest else f"by {_seconds_text(crossing.latest)}"
