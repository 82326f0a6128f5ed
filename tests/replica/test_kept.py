"""Objects that a script has registered for checkpointing."""

import torch

from offbeat.runtime.protocol.config import RunConfig
from tests.replica.test_counters import METHODS, join, step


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
