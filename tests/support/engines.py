"""The engine of a main worker or of a helper by itself, for a model of `BUCKETS` tensors that each have a bucket."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import MagicMock, patch

import torch

from offbeat.runtime.net.system import System
from offbeat.runtime.protocol.accounts.jobs import HelperJob
from offbeat.runtime.protocol.accounts.minibatches import Lease
from offbeat.shared_steps import buckets
from offbeat.shared_steps.pieces import PackerPair
from offbeat.shared_steps.worker.engine import Placement

BUCKETS, SIZE = 2, 4


@contextmanager
def engine_of(kind: Any, device: torch.device, on_progress: Callable[[], None] = lambda: None) -> Iterator[Any]:
    """An engine at version 0, with its coder's thread. Its worker is a mock. ``on_progress`` stands for a script that is woken."""
    with patch.object(buckets, "SMALLEST", SIZE):
        packers = PackerPair.of(buckets.BucketLayout([(SIZE,)] * BUCKETS, [torch.float32] * BUCKETS))
    worker = MagicMock()
    worker.conduct.system.executor, worker.conduct.system.event = System().executor, lambda: MagicMock(set=on_progress)
    worker.host.lost = None
    worker.host.network.now.return_value = 0.0
    engine = kind(worker, packers, Placement(packers.buckets, [device] * BUCKETS), torch.zeros(BUCKETS * SIZE), 0)
    try:
        yield engine
        engine._coder.call(lambda: None)
    finally:
        engine.close()


def job_at(version: int) -> HelperJob:
    return HelperJob(1, Lease(0, 0, 0), 1, [0], version)
