"""Lets the ranks of a script find their host and each other, through the process group that they already have.

So it does not matter what has launched them, and the user sets no address or secret.
"""

import re
import secrets
import socket
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from os import environ
from typing import Any

import torch
from torch import Tensor

from .._base.security import is_loopback
from ..core.method import Method
from ..core.periodic import PeriodicMethod
from ..runtime.jobs import find_job
from ..runtime.net.collectives import Gloo
from ..runtime.net.network import any_host
from ..runtime.rendezvous import Rendezvous, own_address
from .host import HostProcess
from .settings import DdpSettings

dist: Any = torch.distributed  # which classes it has depends on how torch was built

LOOPBACK = "127.0.0.1"
TEXT = 512
"""Bytes in which a rank sends an address, a port and a token."""
LONGEST = timedelta(days=1)
"""How long a rank may be behind another one. One that has died is noticed at once."""
LINGER = 10
"""Seconds without any rank after which the host ends."""


class RankJob:
    """Starts the run's host at rank 0, and gives each rank its `Rendezvous` and a process group of offbeat's own.

    All ranks must create one together. ``device`` is where the script's process group expects its tensors.
    """

    def __init__(self, method: Method, settings: DdpSettings, device: torch.device) -> None:
        self.rank, self.size, self._device = dist.get_rank(), dist.get_world_size(), device
        self.method = method = _for_ranks(method, settings.method, self.size)
        method.check(self.size)
        scripts_store = dist.distributed_c10d._get_default_store()
        address, other = self._find_rank_0(scripts_store)
        self.host, port, token = None, 0, ""
        if not self.rank:
            token = secrets.token_hex(32)
            flags = ["--method", repr(method), "--workers", str(self.size), "--idle-timeout", str(LINGER)]
            flags += ["--gain", repr(settings.gain), "--host", any_host() if address else LOOPBACK]
            self.host = HostProcess(settings, flags, token)
            port = self.host.port
        # the token travels where DDP's weights do, and not through the store, which anybody can read
        port_text, token = self._texts(f"{port} {token}")[0].split()
        own = own_address(address, other) if address else ""
        is_direct = isinstance(method, PeriodicMethod) and device.type == "cuda" and "nccl" in dist.get_backend()
        self.rendezvous = Rendezvous(
            (f"{f'[{address}]' if ':' in address else address or LOOPBACK}:{port_text}",),
            token,
            self.rank,
            repr(method),
            host=own,
            backend=environ.get("OFFBEAT_BACKEND", "nccl" if is_direct else ""),
            imports=tuple(settings.imports),
            use_all=True,
            is_rank=True,
        )
        self.store: Any = dist.PrefixStore(f"offbeat/{port_text}", scripts_store)
        """The script's store. Its keys are this run's, since a store may outlast a restart of the ranks."""
        self._group = Gloo(torch.device("cpu"), own or LOOPBACK).create(self.store, self.rank, self.size, LONGEST)
        self.gather(0)  # the others may still read the store, which ends with rank 0 if its script is refused

    def sum(self, values: Tensor) -> Tensor:
        """Add up ``values`` of all ranks, in place.

        This uses a group of offbeat's own, so the script cannot be in its way.
        """
        self._group.allreduce([values]).wait()
        return values

    def gather(self, number: int) -> list[int]:
        """The ``number`` of each rank, by that group."""
        numbers = torch.zeros(self.size, dtype=torch.int64)
        numbers[self.rank] = number
        return self.sum(numbers).tolist()

    def _find_rank_0(self, store: Any) -> tuple[str, str]:
        """The address of rank 0's machine, and that of another one if it is known. Both are empty on one machine."""
        with suppress(ValueError):
            if (job := find_job(environ)) is not None and job.size == self.size:
                return job.address, job.other
        while isinstance(store, dist.PrefixStore):
            store = store.underlying_store
        if isinstance(store, dist.TCPStore):
            return "" if is_loopback(store.host) else store.host, ""
        names = self._texts(socket.gethostname())
        others = [name for name in names if name != names[0]]
        return (names[0], others[0]) if others else ("", "")

    def _texts(self, text: str) -> list[str]:
        """The ``text`` of each rank. ``all_gather_object`` would need the script to have set its current GPU."""
        own = torch.tensor(list(text.encode().ljust(TEXT)), dtype=torch.uint8, device=self._device)
        dist.all_gather(parts := [torch.empty_like(own) for _ in range(self.size)], own)
        return [bytes(part.tolist()).decode().rstrip() for part in parts]


def _for_ranks(method: Method, typed: str, ranks: int) -> Method:
    """``method`` with its `Method.ddp_defaults`, apart from the settings that the user has ``typed``."""
    named, usual = re.findall(r"(\w+)\s*=", typed), type(method)
    defaults = method.ddp_defaults(ranks).items()
    return replace(method, **{k: v for k, v in defaults if k not in named and getattr(method, k) == getattr(usual, k)})
