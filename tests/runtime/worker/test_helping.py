"""A helper's mirror follows the moves as the host sends them."""

from unittest.mock import MagicMock, Mock

import pytest
import torch

from offbeat.core.tiles import Bits
from offbeat.runtime.protocol.accounts.jobs import HelperJob
from offbeat.runtime.protocol.accounts.minibatches import Lease
from offbeat.runtime.protocol.wire.frames import WeightDeltaPiece
from offbeat.shared_steps import buckets
from offbeat.shared_steps.pieces import PackerPair
from offbeat.shared_steps.worker import engine
from offbeat.shared_steps.worker.engine import Placement
from offbeat.shared_steps.worker.helping import HelperEngine

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("job_comes_after", range(5))
def test_a_dense_move_replaces_one_that_the_host_has_left_incomplete(monkeypatch, job_comes_after):
    monkeypatch.setattr(buckets, "SMALLEST", 4)
    packers, weights = PackerPair.of(buckets.BucketLayout([(4,)] * 3, [torch.float32] * 3)), list(torch.zeros(3, 4))
    coder, worker = Mock(), MagicMock()
    coder.later = lambda work, after=None: work()
    monkeypatch.setattr(engine, "CodingThread", lambda system, devices: coder)
    helping = HelperEngine(worker, packers, Placement(packers.buckets, [torch.device("cpu")] * 3), torch.zeros(12), 0)
    for k, (version, bucket) in enumerate([(1, 0), (1, 1), (2, 0), (2, 1), (2, 2)]):
        if k == job_comes_after:
            helping.begin(HelperJob(1, Lease(0, 0, 0), 1, [0], version=2), weights)
        helping.take_piece(
            WeightDeltaPiece(version, bucket, Bits.DENSE, 0.0), torch.full((4,), 1.0 * version).view(torch.uint8), 0
        )
    assert helping.version == 2
    assert torch.cat(weights).tolist() == [2] * 12
