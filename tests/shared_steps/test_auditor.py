"""What the auditor makes of the results of its audits, and for how long."""

import itertools
import math

import pytest
import torch

from offbeat.core.tiles import Bits
from offbeat.runtime.protocol.accounts.jobs import AuditResult
from offbeat.shared_steps.auditor import WITNESSES, Auditor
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
        self.count, self.is_conclusive, self.found = 0, True, []

    def audit(self, times=1):
        """A letter for each: whether the helper then works, waits for audits, or is out."""
        return "".join(self._audit() for _ in range(times))

    def _audit(self):
        if job := self.auditor.order(self.count, SIZES, dict.fromkeys((0, 1), WorkerSpeed(1.0))).get(1):
            self.audit_now, is_random = job.audit, self.draws(job.audit)
            lists = *job.audit.preludes, job.indices
            runs = [{k: self.sketch(k, each[:place]) for place, k in enumerate(each)} for each in lists]
            own = AuditResult("", is_random, [{k: [1.0] * 16 for k in job.indices}], self.is_coarse)
            self.auditor.add(1, self.count, own._replace(platform=self.platform, runs=runs))
            self.auditor.add_own(self.count, own, self.bits, self.is_conclusive)
        self.found += self.auditor.take_findings()
        self.count += 1
        owed = self.record.owed
        return "W" if not owed else "X" if owed == math.inf else "D"

    def sketch(self, index, earlier):
        found = self.gradient(self.count, index, earlier)
        return found if isinstance(found, list) else [found] * 16

    @property
    def warnings(self):
        assert all(sentences(each.text) <= 2 for each in self.found)
        return " ".join(each.text for each in self.found)

    def help(self, *steps, worker=1):
        for step in steps:
            self.auditor.begin_step(step)
            self.auditor.note_help([worker])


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
        (lambda: lambda *_: 2.0, "DXX", "DXX", "differs from its own by 100 %"),
        (lambda: by_pass(lambda k: 2 - 0.5**k), "DXX", "DXX", "depend on each other"),
        (lambda: by_pass(lambda k: 1.0 + bool(k)), "DXX", "DXX", "depend on each other"),
        (lambda: by_pass(lambda k: 1 + 0.001 * k), "DXX", "DXX", "depend on each other"),
        (lambda: by_pass(lambda k: 1.0 + (k % 4 == 3)), "DXX", "DXX", "depend on each other"),
        (lambda: lambda _, k, earlier: 1.0 + (k > 0 and k - 1 not in earlier), "DXX", "DXX", "depend on each other"),
        (lambda: lambda _, k, earlier: 1 + 0.1 * (len(earlier) - k), "DXX", "DXX", ".grad"),
        (lambda: by_pass(noise), "DXX", "DXX", "own generator"),
        (lambda: by_pass(lambda k: [3 + each for each in noise(k)]), "DXX", "DXX", "differs from its own by"),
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


@pytest.mark.parametrize(("is_exact", "states"), [(False, "WWDX"), (True, "DWDX")])
def test_a_finding_never_expires(is_exact, states):
    run = Audited(lambda audit, *_: 2.0 if audit in (2, 3) else 1.0, is_exact)
    assert run.audit(24) == states + "X" * 20


def test_a_helper_that_is_started_again_needs_more_proof_after_a_finding():
    run = Audited(lambda audit, *_: 2.0 if audit < 2 else 1.0)
    assert run.audit(2) == "DX"
    run.record = run.auditor.admit(1, 1)
    assert run.audit(3) == "DDW"


@pytest.mark.parametrize(("is_exact", "states"), [(False, "WWDDDXXXXXXX"), (True, "DWDDDXXXXXXX")])
def test_a_gross_difference_that_does_not_recur_is_a_finding_too(is_exact, states):
    run = Audited(lambda audit, *_: 2.0 if audit == 2 else 1.0, is_exact)
    assert run.audit(12) == states
    assert "in one audit, and no later one has found the cause" in run.warnings


def test_so_is_one_whose_cause_is_unknown_when_the_run_ends():
    run = Audited(lambda audit, *_: 2.0 if audit else 1.0)
    run.audit()
    run.help(4, 5)
    run.audit()
    run.auditor.settle_doubts()
    assert [(each.worker, each.sound_steps) for each in run.auditor.take_findings()] == [(1, 4)]


@pytest.mark.parametrize("is_exact", [False, True])
def test_a_finding_against_the_script_holds_for_all_helpers_and_for_a_newcomer(is_exact):
    run = Audited(by_pass(lambda k: 2 - 0.5**k), is_exact)
    other = run.auditor.admit(2, 1)
    other.owed = 0
    run.help(3, 4, 5, worker=2)
    run.audit(2)
    assert other.owed == run.auditor.admit(3, 1).owed == math.inf
    assert [(each.worker, each.sound_steps) for each in run.found] == [(None, 3)]


@pytest.mark.parametrize(
    ("passes", "sound_steps"), [(0, 10), (WITNESSES - 1, 10), (WITNESSES, 20), (WITNESSES + 2, 40)]
)
def test_a_finding_against_a_helper_affects_its_steps_until_several_later_audits_have_passed(passes, sound_steps):
    run = Audited(lambda audit, *_: 2.0 if audit > passes else 1.0)
    run.auditor.admit(2, 1)
    run.help(1, worker=2)
    for k in range(1, passes + 2):
        run.audit()
        run.help(10 * k, 10 * k + 1)
    assert run.audit(2) == "DX"
    assert [(each.worker, each.sound_steps) for each in run.found] == [(1, sound_steps)]
    assert run.auditor.sound_steps() == 1


def test_the_steps_of_a_helper_that_has_left_do_not_stay_unchecked_for_ever():
    run = Audited(lambda *_: 1.0)
    run.help(1, worker=2)
    assert (run.auditor.sound_steps(), run.audit(), run.auditor.sound_steps()) == (1, "W", None)


def test_a_helper_waits_while_another_check_is_undecided():
    run = Audited(lambda *_: 1.0)
    run.audit()
    run.is_conclusive = False
    assert run.audit(2) == "DD"
    run.is_conclusive = True
    assert run.audit() == "W"


@pytest.mark.parametrize(("platform", "draws", "with_dropout", "without", "states", "words"), [
    ("", "always", 1.04, 1.04, "WWW", ""), ("other", "never", 1.2, 1.2, "WWW", ""),
    ("", "always", 2.0, 2.0, "DXX", "differs from its own by"), ("other", "never", 2.0, 2.0, "DXX", "differs from its own by"),
    ("other", "in dropout", 2.0, 1.0, "DWW", ""), ("other", "in dropout", 2.0, 2.0, "DDX", "differs from its own by"),
    ("other", "always", 2.0, 2.0, "DDX", "cannot tell that from a fault"),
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
    assert not run.found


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
