"""Scores the runs of a script, so that a comparison can rank them.

A `Score` comes from the script's evaluations, from its training loss, or from a number that it prints. `ScoreReader`
finds that number by the pattern of ``--score``, and reads either all of it or nothing.
"""

import math
import re
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import torch

from .cells import Curve
from .script_run import OUTPUT, ScriptResult, is_own_line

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
