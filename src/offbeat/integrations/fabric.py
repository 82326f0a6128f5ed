"""Lightning's ``Fabric`` for a script that trains with a `Replica`.

    from offbeat.integrations.fabric import Fabric     # instead of Lightning's

It comes from ``lightning``, unless the script has imported or installed only ``lightning_fabric``.
"""

import sys
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import torch

from ..replica.process import ONE, USE_REDUCE, process_of, rank_of
from ..runtime.rendezvous import Rendezvous

if TYPE_CHECKING:
    from lightning.fabric import Fabric as FabricBase

    rank_zero_only: Any
else:
    is_separate = "lightning_fabric" in sys.modules and "lightning.fabric" not in sys.modules
    package = "lightning_fabric" if is_separate or not find_spec("lightning") else "lightning.fabric"
    FabricBase = import_module(package).Fabric
    rank_zero_only = import_module(f"{package}.utilities.rank_zero").rank_zero_only


class Fabric(FabricBase):
    """A ``Fabric`` with one device, that knows of the other workers. Without a launcher it is as Lightning's.

    Only worker 0 logs and saves. ``world_size`` stays 1 and ``global_rank`` 0, so sizes, schedules and data are those
    of one machine. But ``global_rank == 0`` holds only at worker 0.

    Args:
        rendezvous: As for `Replica`.
        kwargs: As for Lightning's class.

    Raises:
        ValueError: If it would start processes of its own, or join their group.
    """

    def __init__(self, *, rendezvous: Rendezvous | None = None, **kwargs: Any) -> None:
        self._offbeat = process_of(rendezvous or Rendezvous.read())
        kwargs.setdefault("devices", 1)
        super().__init__(**kwargs)
        if hasattr(self.strategy, "parallel_devices"):
            raise ValueError(
                f"this Fabric has a {type(self.strategy).__name__}, which would keep its processes in lockstep: leave "
                "out strategy=, pass devices=1, and start the script with offbeat launch"
            )
        rank_zero_only.rank = self._offbeat.worker

    @property
    def global_rank(self) -> int:
        return rank_of(self._offbeat.worker)

    @property
    def world_size(self) -> int:
        return ONE

    @property
    def is_global_zero(self) -> bool:
        return not self._offbeat.worker

    def print(self, *args: Any, **kwargs: Any) -> None:
        if self._offbeat.is_local_main_process:
            super().print(*args, **kwargs)

    def save(self, *args: Any, **kwargs: Any) -> None:
        if self.is_global_zero:
            with self._offbeat.as_if_alone():
                super().save(*args, **kwargs)
        if not self._offbeat.is_training:
            self.barrier()

    def load(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        with self._offbeat.as_if_alone():  # without its barrier
            return super().load(*args, **kwargs)

    def barrier(self, name: str | None = None) -> None:
        self._offbeat.wait("fabric.barrier")

    def rank_zero_first(self, local: bool = False) -> Any:
        return self._offbeat.main_first()

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        return self._offbeat.broadcast("fabric.broadcast", obj)

    def all_gather(self, data: Any, group: Any = None, sync_grads: bool = False) -> Any:
        if not sync_grads:  # else it is a part of the loss, and right as it is
            self._note_gather("fabric.all_gather")
        return super().all_gather(data, group, sync_grads)

    def all_reduce(self, *args: Any, **kwargs: Any) -> Any:
        self._note_gather("fabric.all_reduce")
        return super().all_reduce(*args, **kwargs)

    def _note_gather(self, call: str) -> None:
        """An evaluation has all data at each worker."""
        if torch.is_grad_enabled() and self._offbeat.is_training:
            self._offbeat.note_own_minibatches(call, USE_REDUCE)
