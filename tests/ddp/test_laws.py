"""When a method gives the weights of DDP, and that the others keep its step."""

import pytest
import torch
from torch.testing import assert_close

import offbeat as ob
from offbeat.core.adaptation import like_ddp
from offbeat.core.descent import Tempo
from offbeat.ddp.job import _for_ranks
from offbeat.names import method_of
from tests.support.cases import matrix_except

from .jobs import LIBRARIES, trained

EACH_STEP = "local-sgd(period=1)"
"""Equals DDP under SGD, whose steps are linear in the gradients."""


@pytest.mark.parametrize(
    "habits",
    matrix_except(["adam clip scaler accumulate norm", "hook", "bfloat16 uneven"], "adam clip scaler accumulate norm"),
)
def test_all_reduce_gives_the_weights_of_ddp(processes, habits):
    ours, theirs = (trained(processes, method, *habits.split()).seen for method in ("all-reduce", None))
    for rank in 0, 1:
        for name in "last", "random", "rates":
            assert_close(ours[rank][name], theirs[rank][name], rtol=0, atol=0)
    assert_close(ours[0]["evaluated"], theirs[0]["evaluated"], rtol=0, atol=0)


OPTIONS = "static_graph", "find_unused_parameters gradient_as_bucket_view", "compile"


@pytest.mark.parametrize(
    ("method", "habits"),
    matrix_except(
        [(EACH_STEP, "accumulate"), ("backup-workers", "adam"), *((EACH_STEP, habits) for habits in OPTIONS)],
        (EACH_STEP, "accumulate"),
        ("backup-workers", "adam"),
    ),
)
def test_a_synchronous_method_gives_the_weights_of_ddp(processes, method, habits):
    ours, theirs = (trained(processes, each, *habits.split(), ranks=3).seen for each in (method, None))
    for rank in range(3):
        for name in "evaluated", "last", "random", "rates":
            assert_close(ours[rank][name], theirs[rank][name], rtol=1e-4, atol=1e-5)


def test_peers_may_average_through_the_backend_that_the_script_has_opened_already(processes):
    ours, theirs = (trained(processes, "slowmo", OFFBEAT_BACKEND=backend).seen for backend in ("gloo", ""))
    assert_close(ours[0]["last"], theirs[0]["last"])


PROGRAMS = [(library, "all-reduce", "clip") for library in ("trainer", "accelerate", "lightning")]
OTHERS = [(library, EACH_STEP, "") for library in ("trainer", "accelerate", "lightning")]


@pytest.mark.parametrize(
    ("library", "method", "habit"), matrix_except([*PROGRAMS, *OTHERS, ("lightning", EACH_STEP, "manual")], *PROGRAMS)
)
def test_a_library_gets_the_weights_of_ddp(processes, library, method, habit):
    pytest.importorskip("transformers" if library == "trainer" else library)
    ours, theirs = (trained(processes, each, library, habit, script=LIBRARIES).seen for each in (method, None))
    assert_close(ours, theirs, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("method", matrix_except(["asgd", "local-sgd", "sgp", "overlap", "ssp"], "asgd", "local-sgd"))
def test_constant_gradients_move_the_model_as_far_as_under_ddp(processes, method):
    ours, theirs = (trained(processes, each, "constant", "plain", ranks=3).seen[0] for each in (method, None))
    assert_close(*(seen["evaluated"][-1] - seen["first"] for seen in (ours, theirs)), rtol=0.01, atol=1e-6)
    assert not torch.equal(theirs["evaluated"][-1], theirs["first"])


@pytest.mark.parametrize(
    ("method", "optimizer", "rate"),
    [
        (ob.DanaZero(), "momentum", 1 / 16),
        (ob.DanaZero(), "adaptive", 1 / 4),
        (ob.DanaGA(), "momentum", 1),
        (ob.DanaGA(), "adaptive", 1),
        (ob.GEM(), "adaptive", 2),
        (ob.PullGossip(), "adaptive", 1),
        (ob.DiLoCo(), "adaptive", 1),
    ],
)
def test_the_rate_follows_from_the_kind_of_method(method, optimizer, rate):
    assert like_ddp(method, 16, optimizer) == Tempo(rate)


@pytest.mark.parametrize(
    ("typed", "ranks", "beta", "buffering"),
    [
        ("slowmo", 2, 0.0, "maintain"),
        ("slowmo(period=24)", 4, 0.2, "maintain"),
        ("slowmo(beta=0.6)", 4, 0.6, "maintain"),
        ("slowmo(Local(), buffering=None, beta=0.3)", 16, 0.3, None),
    ],
)
def test_slow_momentum_grows_with_the_ranks_unless_the_user_has_set_it(typed, ranks, beta, buffering):
    method = _for_ranks(method_of(typed), typed, ranks)
    assert (method.beta, method.buffering) == (beta, buffering)


@pytest.mark.parametrize("method", matrix_except(["dana-zero", "gem", "backup-workers"], "dana-zero"))
def test_a_servers_weight_decay_shrinks_the_model_as_under_ddp(processes, method):
    ours, theirs = (trained(processes, each, "constant", "decay", ranks=3).seen[0] for each in (method, None))
    assert_close(ours["last"][0], theirs["last"][0], rtol=0.01, atol=0)  # its gradient is 0
    assert theirs["last"][0].norm() < 0.7 * theirs["first"][:96].norm()
