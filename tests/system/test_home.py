"""Real scripts on a few PCs, on the virtual clock, against the same script alone: see `tests.system.home`.

A test that fails names the seeds of its schedules. ``python -m tests.system.home SEED`` repeats one.
"""

import subprocess
import sys

import pytest

from tests import ROOT
from tests.support.cases import matrix_except_every
from tests.system.home.regressions import REGRESSIONS
from tests.system.home.schedule import Schedule, play, playing
from tests.system.home.script import Traits

pytestmark = pytest.mark.quick

CHUNK = 5
MEETINGS = {
    "a spare has read ahead": Schedule(
        Traits(1, 120, read_ahead=4, scheduler=True), ((0, "stand by", 1),), (0.3, 0.9), seed=1
    ),
    "a young guest is back first after a power cut": Schedule(
        Traits(6, 20, scheduler=True), ((5, "resume", 0), (95, "power cut", 0)), joins=(70,), loading=10, snapshots=600
    ),
    "a guest without the checkpoint is ready first": Schedule(Traits(checkpoints=True), loading=10, begun=1),
    "a guest has an old checkpoint": Schedule(Traits(6, 20, scheduler=True, checkpoints=True), leftovers=True),
    "a takeover in a folder with an old checkpoint": Schedule(
        Traits(6, 20, checkpoints=True), ((40, "takeover", 1),), leftovers=True
    ),
    "the main worker is back for the last step": Schedule(Traits(every=True), ((20, "pause to the end", 0),)),
    "the main worker is paused at the end": Schedule(Traits(checkpoints=True), ((40, "pause to the end", 0),)),
    "a round of a sum is refused": Schedule(Traits(reduce=True), ((45, "refusal", 1),)),
    "a round of a sum runs out of memory": Schedule(Traits(reduce=True), ((45, "memory", 1),), method="short rounds"),
    "a scaler meets a bad card": Schedule(Traits(scaler=True), ((10, "bad card", 1),)),
    "a connection breaks while other weights are validated": Schedule(
        Traits(ema=True), ((30, "cut", 0), (30, "cut", 1))
    ),
    "a guest dies with the last minibatches": Schedule(Traits(), ((117, "leave for good", 1),), (0.3, 1.5)),
    "the only snapshot is older than the script's checkpoint": Schedule(
        Traits(checkpoints=True), ((75, "power cut", 0),), snapshots=600
    ),
    "the host goes back by epochs, and its worker does not": Schedule(
        Traits(every=True), ((73, "host crash", 0),), (0.3, 1.5), method="gradients", snapshots=600
    ),
    "the host goes back from the last epoch": Schedule(
        Traits(6, 20, every=True), ((100, "host crash", 0),), (0.3, 0.3), method="gradients", snapshots=600
    ),
    "a save takes as long as two intervals": Schedule(Traits(1, 120, every=True, saving=60)),
    "a guest is paused while it waits for a save": Schedule(Traits(every=True, saving=100), ((46, "pause", 1),)),
    "the main worker dies in a long save": Schedule(Traits(every=True, saving=100), ((44, "restart", 0),)),
    "a spare takes over": Schedule(Traits(6, 20), ((0, "stand by", 1), (100, "takeover", 1)), (0.3, 0.9), seed=1),
}


@pytest.mark.parametrize("name", MEETINGS)
@pytest.mark.further
def test_where_two_features_meet_the_run_is_as_alone(name):
    assert not play(MEETINGS[name])


@pytest.mark.parametrize("first", matrix_except_every(8, range(0, 150, CHUNK)))
@pytest.mark.further
def test_drawn_schedules_are_as_alone(first):
    assert not {seed: found for seed in range(first, first + CHUNK) if (found := play(Schedule.drawn(seed)))}


@pytest.mark.parametrize("seed", matrix_except_every(7, range(24)))
def test_drawn_schedules_of_peers_are_as_alone(seed):
    assert not play(Schedule.drawn_for_peers(seed))


@pytest.mark.parametrize("name", REGRESSIONS)
@pytest.mark.further
def test_a_schedule_that_has_found_a_fault_is_as_alone(name):
    assert not play(REGRESSIONS[name])


@pytest.mark.further
def test_a_schedule_is_repeated_bit_for_bit():
    diaries = []
    for _ in range(2):
        with playing(MEETINGS["a young guest is back first after a power cut"]) as played:
            assert played.run()
            diaries.append((played.home.diary.gradients, played.world.now))
    assert diaries[0] == diaries[1]


def test_the_command_plays_a_range_of_schedules():
    command = [sys.executable, "-m", "tests.system.home", "0", "1"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600)
    assert "1 schedules, 0 with differences" in done.stdout, done.stderr
