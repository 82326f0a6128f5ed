"""DANA, GEM and Gap-Aware give the replies that public programs of these methods gave, for the same gradients.

Each file in ``trajectories/`` is the output of such a program in float64. Its first line names the program, and the
method that should equal it. Each further line is a visit of one of four uneven workers: the learning rate, the gradient,
and the parameters that the program gave that worker next. The README in that folder says which files can be made again.
"""

import json
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat.core.lr import with_lr
from offbeat.core.schedule import Schedule
from offbeat.core.server import ParameterServer
from offbeat.names import read
from tests.support.bowl import differ, same

pytestmark = pytest.mark.quick

FOLDER = Path(__file__).with_name("trajectories")
NAMES = "dana-zero", "dana-dc", "gem", "gem-kappa-2", "gap-aware", "gap-aware-no-momentum", "gap-aware-adam"


@dataclass(frozen=True)
class Listed(Schedule):
    rates: tuple[float, ...]

    def at(self, step: Tensor) -> Tensor:
        return torch.full_like(step, self.rates[min(int(step), len(self.rates) - 1)])


class Trajectory:
    def __init__(self, name: str) -> None:
        self.header, *self.visits = map(json.loads, (FOLDER / f"{name}.jsonl").read_text("utf-8").splitlines())
        self.method = with_lr(read(self.header["method"]), Listed(tuple(visit["lr"] for visit in self.visits)))
        self.replies = vector([visit["reply"] for visit in self.visits])

    def replies_of(self, method: ob.Method) -> Tensor:
        """What our server replies to the same visits."""
        server = ParameterServer.start(method, vector(self.header["start"]))
        for worker in range(self.header["workers"]):
            server.join(worker)
        visits = [(visit["worker"], vector(visit["gradient"])) for visit in self.visits]
        return torch.stack([server.visit(worker, g)[worker].clone() for worker, g in visits])


def vector(values: list) -> Tensor:
    return torch.tensor(values, dtype=torch.float64)


@pytest.mark.parametrize("name", NAMES)
def test_a_method_replies_as_the_public_program_does(name: str) -> None:
    theirs = Trajectory(name)
    assert same(theirs.replies_of(theirs.method), theirs.replies)
    assert differ(theirs.replies_of(replace(theirs.method, weight_decay=0.02)), theirs.replies)
