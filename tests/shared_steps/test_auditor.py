"""What the auditor makes of the results of its audits, and for how long."""

import itertools
import math

import pytest
import torch

from offbeat.shared_steps.auditor import Auditor
from offbeat.shared_steps.audits import AuditResult
from offbeat.shared_steps.codecs import Bits
from offbeat.shared_steps.plan import WorkerSpeed
from tests.support.sentences import sentences

pytestmark = pytest.mark.quick
SIZES = dict.fromkeys(range(4), 1.0)


class Audited:
    """One helper. ``gradient`` gives its sketch from the audit's number, the index, and the passes of its sum so far."""

    def __init__(self, gradient, is_exact=False, parts=1, bits=Bits.DENSE, platform="", is_coarse=False):
        self.auditor = Auditor(["weight"], is_exact)
        self.record = self.auditor.admit(1, parts)
        self.gradient, self.bits, self.platform, self.is_coarse = gradient, bits, platform, is_coarse
        self.draws = lambda audit: False
        self.count = 0

    def audit(self, times=1):
        """A letter for each: whether the helper then works, waits for audits, is suspended, or is out for good."""
        return "".join(self._audit() for _ in range(times))

    def _audit(self):
        if job := self.auditor.order(self.count, SIZES, dict.fromkeys((0, 1), WorkerSpeed(1.0))).get(1):
            self.audit_now, is_random = job.audit, self.draws(job.audit)
            lists = *job.audit.preludes, job.indices
            runs = [{k: self.sketch(k, each[:place]) for place, k in enumerate(each)} for each in lists]
            own = AuditResult("", is_random, [{k: [1.0] * 16 for k in job.indices}], self.is_coarse)
            self.auditor.add(1, self.count, own._replace(platform=self.platform, runs=runs), self.count)
            self.auditor.add_own(self.count, own, self.bits)
        self.count += 1
        owed = self.record.owed
        return "W" if not owed else "X" if owed == math.inf else "S" if self.record.is_suspended else "D"

    def sketch(self, index, earlier):
        found = self.gradient(self.count, index, earlier)
        return found if isinstance(found, list) else [found] * 16

    @property
    def warnings(self):
        assert all(sentences(text) <= 3 for text in self.auditor.warnings.values())
        return " ".join(self.auditor.warnings.values())


def by_pass(sketch):
    """The gradient follows the number of the pass in its audit."""
    counts = {}
    return lambda audit, *_: sketch(next(counts.setdefault(audit, itertools.count())))


def noise(k):
    return (1 + 0.1 * torch.randn(16, generator=torch.Generator().manual_seed(k))).tolist()


@pytest.mark.parametrize(
    ("gradient", "states", "exact_states", "words"),
    [
        (lambda: lambda *_: 1.0, "WWW", "DWW", ""),
        (lambda: lambda *_: 2.0, "DSS", "DXX", "differs from its own by 100 %"),
        (lambda: by_pass(lambda k: 2 - 0.5**k), "DSS", "DXX", "depend on each other"),
        (lambda: by_pass(lambda k: 1.0 + bool(k)), "DSS", "DXX", "depend on each other"),
        (lambda: by_pass(lambda k: 1 + 0.001 * k), "DSS", "DXX", "depend on each other"),
        (lambda: by_pass(lambda k: 1.0 + (k % 4 == 3)), "DSS", "DXX", "depend on each other"),
        (lambda: lambda _, k, earlier: 1.0 + (k > 0 and k - 1 not in earlier), "DSS", "DXX", "depend on each other"),
        (lambda: lambda _, k, earlier: 1 + 0.1 * (len(earlier) - k), "DWW", "DXX", ".grad"),
        (lambda: by_pass(noise), "DWW", "DXX", "own generator"),
        (lambda: by_pass(lambda k: [3 + each for each in noise(k)]), "DSS", "DXX", "differs from its own by"),
    ],
    ids=[
        *("nothing", "another loss", "a recurrent net", "the last micro-batch", "a counter", "every fourth"),
        *("a context if it fits", "the accumulated gradient", "noise", "noise and another loss"),
    ],
)
def test_a_difference_gets_the_cause_that_the_helpers_own_results_show(gradient, states, exact_states, words):
    for is_exact, due in (False, states), (True, exact_states):
        run = Audited(gradient(), is_exact)
        assert run.audit(3) == due
        assert words in run.warnings
        assert bool(run.warnings) == bool(words)


def test_the_tolerance_of_an_exact_run_is_that_of_rounding_whatever_earlier_audits_have_found():
    run = Audited(lambda audit, *_: 1 + (0.9e-4 if audit < 3 else 3e-4), is_exact=True)
    assert run.audit(5) == "DWWDX"


@pytest.mark.parametrize(
    ("is_exact", "states"), [(False, "WWDS" + "SSSSSW" + "DS" + "SSSSSSSSW"), (True, "DWDX" + "X" * 17)]
)
def test_a_finding_needs_ever_more_passes_to_expire_and_never_does_in_an_exact_run(is_exact, states):
    run = Audited(lambda audit, *_: 2.0 if audit in (2, 3, 10, 11) else 1.0, is_exact)
    assert run.audit(len(states)) == states


def test_one_pass_among_differences_lets_no_helper_return():
    run = Audited(lambda audit, *_: 1.0 if audit > 1 and audit % 4 else 2.0)
    assert run.audit(30) == "D" + "S" * 29


@pytest.mark.parametrize(("is_exact", "states"), [(False, "WWDDDSSSSSSW"), (True, "DWDDDXXXXXXX")])
def test_a_gross_difference_that_does_not_recur_is_a_finding_too(is_exact, states):
    run = Audited(lambda audit, *_: 2.0 if audit == 2 else 1.0, is_exact)
    assert run.audit(12) == states
    assert "in one audit, but not in the next ones" in run.warnings


@pytest.mark.parametrize("is_exact", [False, True])
def test_a_finding_against_the_script_holds_for_all_helpers_and_for_a_newcomer(is_exact):
    run = Audited(by_pass(lambda k: 2 - 0.5**k), is_exact)
    other = run.auditor.admit(2, 1)
    other.owed = 0
    for _ in range(7):
        run.auditor.note_help([2])
    run.audit(2)
    assert other.owed == run.auditor.admit(3, 1).owed == (math.inf if is_exact else 6)
    assert "That may have affected 7 earlier steps" in run.warnings


@pytest.mark.parametrize(("platform", "draws", "with_dropout", "without", "states", "words"), [
    ("", "always", 1.04, 1.04, "WWW", ""), ("other", "never", 1.2, 1.2, "WWW", ""),
    ("", "always", 2.0, 2.0, "DSS", "differs from its own by"), ("other", "never", 2.0, 2.0, "DSS", "differs from its own by"),
    ("other", "in dropout", 2.0, 1.0, "DWW", ""), ("other", "in dropout", 2.0, 2.0, "DDS", "differs from its own by"),
    ("other", "always", 2.0, 2.0, "DDW", "cannot tell that from a fault"),
])  # fmt: skip
@pytest.mark.parametrize("is_exact", [False, True])
def test_dropout_on_unlike_devices_is_no_excuse_until_it_is_checked(
    platform, draws, with_dropout, without, states, words, is_exact
):
    run = Audited(
        lambda *_: with_dropout if run.audit_now.has_dropout else without, is_exact, 1, Bits.DENSE, platform, True
    )
    run.draws = lambda audit: draws == "always" or (draws == "in dropout" and audit.has_dropout)
    found = run.audit(3)
    assert found[-1] == ("X" if words else "W") if is_exact else found == states
    assert words in run.warnings
    assert bool(run.warnings) == bool(words)


@pytest.mark.parametrize(
    ("percents", "states"),
    [
        ([5.4, 7.9, 5.4, 7.4], "DDWW"),  # measured with float16 against bfloat16
        ([16.5, 28.0], "DX"),  # and with a mean over each text
        ([4.7, 22.5, 8.6, 18.1], "DDDX"),
        ([3.4, 7.6, 8.1, 19.6, 8.6, 37.3], "DDWDDX"),
        ([5.0, 20.0, 5.0, 5.0, 5.0, 20.0, 5.0, 5.0, 5.0], "DDDDWDDDW"),
    ],
)
def test_neither_rounding_nor_one_outlier_bans_a_guest_with_smaller_micro_batches(percents, states):
    run = Audited(lambda audit, *_: 1 + percents[audit] / 100, False, 2, Bits.EIGHT, "old", True)
    assert run.audit(len(percents)) == states


def test_a_difference_after_coarse_weights_is_no_verdict():
    run = Audited(lambda *_: 2.0, bits=Bits.FOUR)
    assert run.audit(3) == "DDD"
    assert not run.warnings


def test_a_helper_without_a_finite_gradient_gets_no_share_and_its_audits_pause():
    run = Audited(lambda *_: math.nan)
    assert run.audit(3) == "DDD"
    assert [run.auditor.is_due(step, [1]) for step in (3, 9)] == [False, True]


@pytest.mark.parametrize(("count", "passes", "length"), [(1, 1, 1), (2, 2, 2), (4, 4, 3), (4, 1.6, 2), (32, 32, 8)])
def test_the_places_are_drawn_anew_with_both_ends_and_fit_into_the_step(count, passes, length):
    auditor, sizes = Auditor(["weight"]), dict.fromkeys(range(count), 1.0)
    auditor.admit(1, 1)
    jobs = [
        auditor.order(step, sizes, {0: WorkerSpeed(1.0), 1: WorkerSpeed(count / passes)})[1].indices
        for step in range(40)
    ]
    assert {(len(job), job[0], job[-1]) for job in jobs} == {(length, count - 1, 0)}
    assert all(job == sorted(job, reverse=True) for job in jobs)
    assert {index for job in jobs for index in job} == (set(sizes) if length > 2 else {0, count - 1})
