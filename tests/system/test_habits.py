"""Scripts with ordinary habits, alone and with shared steps. ``python -m tests.system.habits SEED`` repeats a drawn one."""

import pytest

from tests.support.cases import matrix_except_every

for library in "accelerate", "lightning", "transformers":
    pytest.importorskip(library)
from tests.system.habits import habits as h  # noqa: E402
from tests.system.habits.checks import violations  # noqa: E402
from tests.system.habits.draws import AHEAD, CUT, EXACT, LOCKSTEP, PATHS, RESUME, Draw, draw  # noqa: E402
from tests.system.habits.runs import run_twins  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:lightning", "ignore::FutureWarning")
SEEDS = range(len(PATHS))
"""One for each way in with each of its modes."""
FIXED = {
    "a measurement gets a used input": Draw("loop", AHEAD, (h.ScalesInPlace, h.Nests)),
    "an audit gets a used input": Draw("loop", LOCKSTEP, (h.Replaces, h.Pops, h.OwnGenerator)),
    "float16 data beside bfloat16 weights": Draw("loop", EXACT, (h.HalfData, h.FrozenBfloatBase)),
    "one look at the weights": Draw("loop", AHEAD, (h.LooksOnce,)),
    "a look after each step": Draw("accelerate", AHEAD, (h.LooksAlways,)),
    "the copy of the best model": Draw("trainer", CUT, (h.ByteImages, h.KeepsBest)),
    "carried state": Draw("loop", EXACT, (h.CarriesState,)),
    "state within a step": Draw("trainer", LOCKSTEP, (h.CarriesStateWithinSteps,)),
    "doubt in an exact run": Draw("accelerate", EXACT, (h.OwnNumpyGenerator,)),
    "a callback reads the last pass": Draw("trainer", CUT, (h.KeepsLastLoss, h.HookKeepsLast), delay=1.5),
    "a hook collects": Draw("lightning", EXACT, (h.HookCollects, h.ModelCounts, h.Sums)),
    "gradients after the step": Draw("accelerate", RESUME, (h.ReadsGradients,)),
    "an epoch's sum after a resume": Draw("lightning", RESUME, (h.Sums,), event="stop"),
    "a penalty where a Trainer syncs": Draw("trainer", EXACT, (h.PenalizesLast,), micro_batches=6),
    "one where accelerate does": Draw("accelerate", EXACT, (h.PenalizesLast,)),
    "one where Lightning steps": Draw("lightning", AHEAD, (h.PenalizesLast,), guests=2),
    "one by a count": Draw("loop", EXACT, (h.ActsAtOwnCount,)),
    "documents": Draw("loop", LOCKSTEP, (h.ClearsAtDocuments,), micro_batches=3),
    "pairs": Draw("accelerate", EXACT, (h.ClearsUnlessItFollows,), micro_batches=2),
    "state after a warm-up": Draw("trainer", CUT, (h.CarriesLate,)),
    "state that fails at the main worker": Draw("loop", CUT, (h.CarriesLate,), guests=2),
    "state now and then": Draw("loop", EXACT, (h.CarriesSometimes,)),
    "the accumulated gradient": Draw("lightning", EXACT, (h.FollowsGradient,)),
    "a pruned model in bfloat16": Draw("loop", LOCKSTEP, (h.BfloatModel, h.PrunesOnce)),
    "a reference follows cut steps": Draw("trainer", CUT, (h.FollowsWithReference,)),
}
"""Scripts that have shown a fault. They stay the same when a new habit changes the draws."""


@pytest.mark.parametrize("seed", matrix_except_every(3, SEEDS))
def test_a_drawn_script_has_its_lone_result(seed, tmp_path):
    assert violations(draw(seed), run_twins(draw(seed), tmp_path)) == []


@pytest.mark.parametrize("name", FIXED)
def test_so_has_one_that_has_shown_a_fault(name, tmp_path):
    assert violations(FIXED[name], run_twins(FIXED[name], tmp_path)) == []


def test_these_scripts_have_each_habit():
    assert {habit for script in (*map(draw, SEEDS), *FIXED.values()) for habit in script.habits} == set(h.HABITS)
