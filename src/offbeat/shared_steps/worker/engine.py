"""`MirrorEngine`: what the engines of a main worker and of a helper have in common."""

from __future__ import annotations

import torch
from torch import Tensor

from ...core.method import Message
from ...kernels import pages
from ...runtime.worker.clocked import ClockedWorker, Engine
from ...runtime.worker.exchange import own_copy
from ..codings import Coding, PackerPair
from ..messages import Mirror, ModelCopy
from .coder import CodingThread
from .placement import Placement


class MirrorEngine(Engine):
    """The base of both engines of shared steps. It has the run's model in a `Mirror`, from the host's ``x`` [d] on.

    Making one ends the worker's loop, and the method's state gives up its vectors. Steps stay with the worker until the
    engine sends them. The ``placement`` says on which devices the mirror is. An engine lasts for one connection, and
    `close` ends its `CodingThread`.
    """

    def __init__(self, worker: ClockedWorker, packers: PackerPair, placement: Placement, x: Tensor) -> None:
        super().__init__(worker)
        worker.loop.close()
        worker.stand_at(worker.method.detached(worker.node.state))
        pages.trim()
        with worker.exclusive():
            self.mirror = Mirror(packers.moves, x, placement.choose())
        self._placement = placement
        self._packers = packers
        self._host = worker.remote.host
        self._coder = CodingThread(worker.conduct.system, placement.devices)

    def _choose_devices(self, gradients: ModelCopy) -> list[torch.device]:
        """After a step or a job: where the mirror and the copy for the ``gradients`` are to be. The user learns why they
        have left the GPU."""
        worker, placement = self.worker, self._placement
        placement.has_stepped = True
        if self.mirror.has_lacked_memory or gradients.has_lacked_memory:
            placement.leave("its GPU has run out of memory")
        devices = placement.choose(self.mirror.devices)
        if text := placement.warning:
            placement.warning = ""
            worker.report.warnings.append(text)
            worker.log.warning(f"worker {worker.terms.worker}: {text}")
        return devices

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


def codings_of(worker: ClockedWorker, packers: PackerPair) -> list[Coding]:
    """Those that the run of a ``worker`` allows, the finest first."""
    return packers.codings()[:1] if worker.terms.is_exact else packers.codings(worker.method.most_bits)


def model_in(worker: ClockedWorker, reply: Message) -> tuple[int, Tensor]:
    """The version and the vector [d] of the model in a host's first ``reply``."""
    held = worker.method.held(worker.method.following(worker.node.state, reply))
    assert held is not None
    return held
