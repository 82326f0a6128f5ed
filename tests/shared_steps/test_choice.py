"""Which coding a run with shared steps takes, which limit it names, and when it says so."""

import pytest
import torch

from offbeat.runtime.protocol.accounts.jobs import Timing, Transit
from offbeat.shared_steps.auditor import AuditFindings
from offbeat.shared_steps.buckets import BucketLayout
from offbeat.shared_steps.choice import Announcer, Prospect, limits
from offbeat.shared_steps.measures import Measures
from offbeat.shared_steps.pieces import PackerPair
from offbeat.shared_steps.plan import WorkerSpeed
from offbeat.shared_steps.times import HelperTimes
from tests.support.sentences import sentences

CODINGS = PackerPair.of(BucketLayout([(16, 4096)] * 640, [torch.float32] * 640)).codings()
SHORTEST = CODINGS[-1]


def measured(mbit=1000.0, main_mbit=1e9, pace=1.0, count=4, loading=0.0, latency=0.0, coding=0.0, codings=CODINGS):
    """Of two workers. The main one needs 2.4 s for a step of ``count`` micro-batches."""
    measures, seconds = Measures(codings), 2.4 / count
    times = measures.helpers[1] = HelperTimes()
    link, main_link = (Transit(1e6, 8 / rate) for rate in (mbit, main_mbit))
    for _ in range(5):
        measures.add_step([1.0] * count)
        measures.own.add(1.0, seconds)
        times.compute.add(1.0, pace * seconds)
        times.add(Timing({}, forward=1 / 3, backward=2 / 3, down=link, up=link), latency, SHORTEST, 1, 1)
        measures.link.out.add(SHORTEST.weight_delta_bytes, main_link, 1)
        measures.link.back.add(SHORTEST.gradient_bytes, main_link, 1)
    measures.loading.append(loading)
    measures.coding.append(coding)
    return measures


@pytest.mark.parametrize(
    ("links", "words"),
    [
        ({"mbit": 25_000}, "uncompressed messages"),
        ({"mbit": 5000}, "16-bit messages"),
        ({"mbit": 2500}, "8-bit messages"),
        ({"mbit": 1100}, "8-bit gradients and 4-bit weight deltas"),
        ({"mbit": 500}, "4-bit gradients and ternary weight deltas"),
        ({"mbit": 25_000, "main_mbit": 500}, "4-bit gradients and ternary weight deltas"),
    ],
)
def test_the_coding_is_the_finest_that_the_passes_hide_on_both_links(links, words):
    assert str(measured(**links).coding_for([1], are_near=False)) == words


def test_time_that_a_helper_has_to_spare_buys_bits_only_while_speeds_are_steady():
    steady, varying, even = (measured(mbit=1100, count=count) for count in (5, 5, 4))
    for times in varying.own, varying.helpers[1].compute:
        for seconds in [0.48, 0.96] * 12:
            times.add(1.0, seconds)
    assert steady.coding_for([1], are_near=False).bytes > even.coding_for([1], are_near=False).bytes
    assert varying.coding_for([1], are_near=False).bytes <= even.coding_for([1], are_near=False).bytes


def test_workers_on_one_machine_keep_at_least_eight_bits():
    assert str(measured(mbit=200).coding_for([1], are_near=True)) == "8-bit messages"


@pytest.mark.parametrize(
    ("situation", "words"),
    [
        ({}, None),
        ({"mbit": 100}, "the links of the helpers carry 100 Mbit/s"),
        ({"main_mbit": 100}, "run the host on the machine of worker 0"),
        ({"loading": 5.0}, "add loader processes"),
        ({"latency": 0.9}, "closer to each other"),
        ({"coding": 0.5, "mbit": 25_000, "codings": CODINGS[:1]}, "packing and unpacking the messages takes"),
        ({"coding": 0.5}, "quantizing the messages takes"),
        ({"pace": 0.2, "count": 2}, "launch on the machine of worker 1"),
        ({"pace": 2.0, "count": 2}, None),
    ],
)
def test_the_real_limit_is_named(situation, words):
    limit = measured(**situation).evidence(SHORTEST).limit()
    assert limit is None if words is None else words in f"{limit.cause}: {limit.cure}"


def notices(phases, is_forced=True, most_workers=8):
    """All that is said in steps with this evidence."""
    announcer = Announcer(is_forced)
    return [text for step, each in enumerate(phases, 1) if (text := announcer.notice(each, step, most_workers))]


def test_a_run_that_gains_nothing_says_once_what_whole_steps_would_give_and_cost():
    bad, good = measured(mbit=5, pace=2.0).evidence(SHORTEST), measured().evidence(SHORTEST)
    alone, suggestion, shared, again = notices([bad] * 20 + [good] * 20 + [bad] * 20, is_forced=False)
    assert "takes its steps alone" in alone
    assert "--share-steps never would have up to 1.5 times the throughput" in suggestion
    assert "another and often worse model" in suggestion
    assert "2 workers share" in shared
    assert again == alone


@pytest.mark.parametrize(
    ("situation", "options"),
    [({}, {}), ({"mbit": 5, "pace": 20.0}, {}), ({"mbit": 5}, {"is_forced": True}), ({"mbit": 5}, {"most_workers": 1})],
    ids=["sharing pays", "a slow helper", "the user has chosen", "a short run"],
)
def test_whole_steps_are_not_suggested_in_vain(situation, options):
    (told,) = notices([measured(**situation).evidence(SHORTEST)] * 20, **{"is_forced": False} | options)
    assert "--share-steps" not in told


def test_a_speed_up_is_told_once_and_again_after_a_lasting_change():
    slow, fast = measured(pace=9).evidence(SHORTEST), measured().evidence(SHORTEST)
    phases = [slow] * 5 + [fast] * 3 + [slow] * 5 + [fast] * 30
    told = notices(phases)
    assert [text[:30] for text in told] == ["worker 0 takes its steps alone", "2 workers share the 4 micro-ba"]


def test_random_numbers_and_rounding_are_told_when_they_are_found_and_stay_in_the_promise():
    exact = measured().evidence(CODINGS[0])
    random = exact._replace(audits=AuditFindings(is_random=True))
    phases = [exact, random, random, random._replace(coding=SHORTEST), random, random._replace(coding=SHORTEST)]
    told = notices(phases)
    assert [text.split("as it would alone")[1].partition(".")[0] for text in told] == [
        "", ", apart from its random numbers", ", apart from quantization and its random numbers"
    ]  # fmt: skip
    assert "requested" not in "".join(told)


@pytest.mark.parametrize("mbit", [0.05, 200])
@pytest.mark.parametrize("is_ahead", [False, True])
@pytest.mark.parametrize("is_forced", [False, True])
@pytest.mark.parametrize("lapse", ["", "a restart has lost the state of the optimizer"])
def test_a_notice_has_at_most_three_sentences_and_keeps_its_caveats(mbit, is_ahead, is_forced, lapse):
    evidence = measured(mbit=mbit).evidence(SHORTEST)
    evidence = evidence._replace(
        prospect=evidence.prospect._replace(is_ahead=is_ahead), lapse=lapse, gradient_error=0.02
    )
    told = notices([evidence] * 40, is_forced)
    assert max(map(sentences, told)) <= 3
    if mbit == 200:
        assert (lapse in told[0], "one step ahead" in told[0]) == (True, is_ahead)


def test_no_speed_up_is_promised_if_there_is_next_to_none():
    evidence = measured().evidence(SHORTEST)
    evidence = evidence._replace(prospect=evidence.prospect._replace(serial=100.0))
    assert 1 < evidence.prospect.shared < 1.05
    assert "hardly faster than worker 0 alone" in notices([evidence])[0]


@pytest.mark.parametrize(("pace", "is_named"), [(0.95, False), (0.5, True)])
def test_only_a_clearly_faster_helper_is_a_reason_to_launch_elsewhere(pace, is_named):
    prospect = Prospect([[1.0] * 4], {0: WorkerSpeed(1.0), 1: WorkerSpeed(pace)}, is_ahead=True)
    assert any("launch on" in limit.cure for limit in limits(prospect)) == is_named


def test_the_promise_says_what_was_checked():
    checked = measured().evidence(SHORTEST)._replace(audits=AuditFindings(passed=12))
    told = notices([checked] * 6)
    assert ["as it would alone" in text and "(12 audits found no difference)" in text for text in told] == [True]
