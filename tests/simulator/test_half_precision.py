"""A problem whose parameters have half precision is trained with a state of float32."""

from collections.abc import Callable
from dataclasses import dataclass

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat.core.problem import shapes_of, widened
from offbeat.names import read
from offbeat.runtime.protocol.config import RunConfig
from offbeat.simulator.replay import replay
from tests import ROOT
from tests.support.runs import TOKEN, Processes, ServerThread, load_model

pytestmark = [pytest.mark.quick, pytest.mark.sweep]

DANA = ob.methods.DanaZero(lr=1e-4)
MOVED = pytest.approx(0.909, abs=1e-3)
MODULE = f"""
import sys
sys.path.insert(0, {str(ROOT)!r})
from offbeat.tasks import TASKS
from {__name__} import HalfSlope
TASKS["half-slope"] = HalfSlope
"""


@dataclass(frozen=True)
class HalfSlope:
    """A weight of 1 whose gradient is always 1."""

    dtype: str = "bfloat16"

    def x0(self) -> Tensor:
        return torch.ones(1, dtype=getattr(torch, self.dtype))

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        return self.x0(), torch.dot(x, self.x0())  # which refuses another dtype

    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {"loss": float(torch.dot(x, self.x0()))}


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_small_steps_add_up_in_a_simulation(dtype: str) -> None:
    run = ob.simulate(DANA, HalfSlope(dtype), ob.Cluster(workers=1), gradients=100)
    assert float(run.x) == MOVED
    assert run.trace.header["problem"] == repr(HalfSlope(dtype))


def test_small_steps_add_up_in_a_real_run_and_its_replay(
    serve: Callable[..., ServerThread], processes: Processes
) -> None:
    problem = HalfSlope()
    run = serve(RunConfig(DANA, 100), parse=lambda text: problem if text == repr(problem) else read(text))
    (processes.folder / "half.py").write_text(MODULE)
    words = "worker", "--server", run.address, "--task", repr(problem), "--import", "half"
    worker = processes.offbeat(*words, OFFBEAT_TOKEN=TOKEN)
    assert processes.wait(worker) == 0, processes.output(worker)
    run.join()
    trace, x = run.trace(), load_model(run.folder)
    assert float(x) == MOVED
    assert trace.evaluations[-1].figures == {"loss": float(x.bfloat16())}
    assert torch.equal(replay(trace, DANA, problem).x, x)
    trace.header["dtype"] = "torch.bfloat16"  # as earlier releases have recorded such a run
    assert float(replay(trace, DANA, problem).x) == 1.0


def test_a_problem_keeps_its_optional_parts() -> None:
    class Named(HalfSlope):
        shapes = {"weight": (1,)}  # noqa: RUF012

    assert shapes_of(widened(Named())) == {"weight": (1,)}
    assert not hasattr(widened(Named()), "tokens")
    full = HalfSlope("float32")
    assert widened(full) is full
