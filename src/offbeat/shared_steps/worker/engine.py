"""`MirrorEngine`: what the engines of a main worker and of a helper have in common."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from ...core.method import Message
from ...kernels import pages
from ...runtime.worker.clocked import ClockedWorker, Engine
from ...runtime.worker.exchange import own_copy
from ..codings import Packers
from ..messages import Mirror
from .coder import Coder


class MirrorEngine(Engine):
    """An engine that has the run's model in a `Mirror` on some ``devices``, from the host's ``x`` [d] on. Making one ends the
    worker's loop, and the method's state gives up its vectors. Steps stay with the worker until the engine sends them."""

    def __init__(self, worker: ClockedWorker, packers: Packers, devices: Sequence[torch.device], x: Tensor) -> None:
        super().__init__(worker)
        worker.loop.close()
        worker.stand_at(worker.method.detached(worker.node.state))
        pages.trim()
        with worker.exclusive():
            self.mirror = Mirror(packers.moves, x, devices)
        self._packers = packers
        self._host = worker.remote.host
        self._coder = Coder(worker.conduct.system, devices)

    def use_gradient(self, g: Tensor, is_finite: bool) -> None:
        worker = self.worker
        worker.node.step += 1
        worker.stand_at(worker.method.local(worker.node.state, g))

    def kept(self, x: Tensor) -> Tensor:
        return x  # the mirror no longer changes

    def close(self) -> None:
        self._host.pieces = None
        self._coder.close()

    def step_down(self) -> Tensor:
        """Give the worker its first engine again, which then needs a loop. Returns the mirror [d], in main memory."""
        self.held()
        x = own_copy(self.mirror.vector())
        self.worker.reset_engine()
        return x


def model_in(worker: ClockedWorker, reply: Message) -> tuple[int, Tensor]:
    """The version and the vector [d] of the model in a host's first ``reply``."""
    held = worker.method.held(worker.method.following(worker.node.state, reply))
    assert held is not None
    return held
