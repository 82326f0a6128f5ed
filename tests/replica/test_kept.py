"""Objects that a script has registered for checkpointing."""

from unittest import mock

import torch
from torch.utils._pytree import tree_map_only

from offbeat.runtime.protocol.config import RunConfig
from tests.replica.test_counters import METHODS, join, step
from tests.support import fake_device


def test_a_registered_object_that_outgrows_the_limit_does_not_end_the_script(clock):
    """A restart would restore it, and fail again."""
    run, kept = clock.serve(RunConfig(METHODS["automatic"], workers=2, beat=0.05)), {"losses": torch.ones(2)}
    with join(run) as replica:
        replica.register_for_checkpointing(kept)
        for size in (3, 10**5, 10**5):
            kept["losses"] = torch.ones(size)
            for _ in replica.steps(2):
                step(replica)
    with join(run, 1) as replica:
        replica.register_for_checkpointing(again := {})
    assert len(again["losses"]) == 3
    assert sum("keeps its last state" in notice for notice in run.notices()) == 1


def test_a_registered_tensor_comes_back_on_its_device(clock):
    run, device = clock.serve(RunConfig(METHODS["automatic"], workers=2, beat=0.05)), fake_device.install()
    with join(run) as replica:
        replica.register_for_checkpointing(kept := {"sums": [torch.zeros(2)]})
        kept |= {"sums": [torch.ones(2)], "count": torch.ones(())}
        for _ in replica.steps(2):
            step(replica)
    with join(run, 1) as replica, mock.patch.object(torch, "save", save_from_cpu):
        replica.register_for_checkpointing(again := {"sums": [torch.zeros(2, device=device)]})
    assert (again["sums"][0].device.type, again["count"].device.type) == (device.type, "cpu")
    assert again["sums"][0].cpu().tolist() == [1.0, 1.0]


def save_from_cpu(content, file, save=torch.save):
    """torch cannot save a tensor of the fake device."""
    save(tree_map_only(torch.Tensor, torch.Tensor.cpu, content), file)
