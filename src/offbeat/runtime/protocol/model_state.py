"""The frozen parameters and buffers of a run, at its host.

A script that sets no seed creates different ones in each process, so all workers receive those of the first one. Each
worker describes its own when it joins: names, shapes, dtypes and digests. The first worker then sends the data, and a
later one receives what differs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Self

import torch
from torch import Tensor

from .frames import Corrupt, StateTensor
from .model import STATE_DTYPES, StateAccount, StateEntry, difference
from .wire import WORD_MASK

LIMIT = 2 << 30
"""The most bytes of frozen parameters and buffers that are sent. If a model has more, they must be equal everywhere."""
BLOCK = 1 << 16
"""Words that a digest sums at once, few enough for a processor's cache."""


class ModelState:
    """The frozen parameters and buffers of one run. ``account`` is the first worker's, and ``data`` has the bytes of
    entries that it sent, ``uint8 Tensor[bytes]``, by index."""

    def __init__(self, account: StateAccount | None = None, data: dict[int, Tensor] | None = None) -> None:
        self.account, self.data = account, data or {}
        self.digests = [] if account is None else list(account.digests)  # of the run's entries; None: unknown
        self.changed: dict[int, Tensor] = {}
        """The bytes of buffers that changed in training, by index, as the last worker that left has sent them."""
        self.buffers: dict[int, dict[int, Tensor]] = {}
        """The buffers that each worker sent after its last pass over the data, by worker and index."""

    @property
    def entries(self) -> Sequence[StateEntry]:
        """The descriptions of all frozen parameters and buffers."""
        return () if self.account is None else self.account.entries

    @property
    def large(self) -> bool:
        """Whether they are too large to be sent: see `LIMIT`."""
        return sum(entry.bytes for entry in self.entries) > LIMIT

    @property
    def omission(self) -> str:
        """A warning that names what `state_dict` leaves out; empty if it is complete."""
        text = "the model is written without its frozen parameters and buffers, which are too large to be sent"
        return text if self.large else ""

    def agree(self, account: StateAccount) -> tuple[list[int], list[int]]:
        """Compare the account of a worker that joins with the run's. Returns the indices of the entries that the worker
        must send, and of those that it receives. Raises ``ValueError`` if it has another model, or if entries differ
        that cannot be sent."""
        if self.account is None:
            self.account, self.digests = account, list(account.digests)
            sendable = account.entries and account.whole and not self.large
            return (list(range(len(account.entries))) if sendable else []), []
        entries, worker_entries = self.entries, account.entries
        if different := difference(worker_entries, entries, "of frozen parameters and buffers, number"):
            raise ValueError(f"{different}: start the same script everywhere")
        pairs = zip(account.digests, self.digests, strict=True)
        differ = [k for k, (worker, run) in enumerate(pairs) if None not in (worker, run) and worker != run]
        if any(k not in self.data for k in differ):
            why = f"more than {LIMIT / 2**30:g} GiB are not" if self.large else "the shards of ranks are not"
            raise ValueError(
                f"{entries[differ[0]]} differs from the first worker's ({len(differ)} of {len(entries)} do), and {why} "
                "sent: let the script load it from the same file, or create it with the same seed, at all workers"
            )
        return [], differ

    def store(self, frame: StateTensor, payload: Tensor, name: str) -> None:
        """Keep an entry from the first worker, or a changed buffer from a worker that leaves. ``name`` is the worker's.
        Raises `Corrupt` if an entry does not match the digest in the worker's account."""
        if frame.changed:
            self.changed[frame.number] = payload.clone()
            return
        expected, actual = self.digests[frame.number], digest(payload)
        if expected not in (None, actual):
            raise Corrupt(f"{name} sent {self.entries[frame.number]}, which does not match its digest")
        self.data[frame.number] = payload.clone()
        self.digests[frame.number] = actual

    def combine_buffers(self, worker: int, rule: str, sent: dict[int, Tensor]) -> dict[int, Tensor]:
        """Keep the buffers that a worker ``sent`` after a pass, as bytes by index, and return the combined ones.

        ``rule`` is ``average`` for the mean over all workers, or ``first`` for the buffers of the worker with the
        lowest number. Each worker counts with the buffers that it sent last, so none waits for another.
        """
        self.buffers[worker] = {k: shaped(data, self.entries[k]).clone() for k, data in sent.items()}
        combined = self.buffers[min(self.buffers)] if rule == "first" else average(self.buffers)
        return {k: as_bytes(combined[k]) for k in sent if k in combined}

    def content(self) -> dict[str, Any]:
        """The account and the data, to be saved in a file for `restored`."""
        account = self.account or StateAccount()
        fields = [[tuple(entry) for entry in account.entries], list(account.keys), self.digests, account.whole]
        return {"account": fields, "data": self.data}

    @classmethod
    def restored(cls, content: dict[str, Any]) -> Self:
        """The state whose `content` this is."""
        entries, keys, digests, whole = content["account"]
        return cls(
            StateAccount([StateEntry(*entry) for entry in entries], [tuple(k) for k in keys], digests, whole),
            content["data"],
        )

    def state_dict(self, trained: dict[str, Tensor]) -> dict[str, Tensor]:
        """The module's ``state_dict`` with the parameters ``trained``, by name. Tensors that no worker has sent are
        left out."""
        account = self.account or StateAccount()
        data = self.data | self.changed
        tensors = {entry.name: shaped(data[k], entry) for k, entry in enumerate(account.entries) if k in data} | trained
        keys = account.keys or [(name, name) for name in trained]
        return {key: tensors[name] for key, name in keys if name in tensors}


def average(buffers: dict[int, dict[int, Tensor]]) -> dict[int, Tensor]:
    """The mean of each floating-point buffer, by index, over the workers that sent it. It is computed in float64."""
    means = {}
    for k in sorted({k for one in buffers.values() for k in one}):
        parts = [buffers[worker][k] for worker in sorted(buffers) if k in buffers[worker]]
        if parts[0].is_floating_point():
            means[k] = torch.stack([part.double() for part in parts]).mean(0).to(parts[0].dtype)
    return means


def as_bytes(t: Tensor) -> Tensor:
    """The elements of ``t`` as ``uint8 Tensor[bytes]``, on the same device."""
    return t.detach().contiguous().reshape(-1).view(torch.uint8)


def shaped(data: Tensor, entry: StateEntry) -> Tensor:
    """``data``, ``uint8 Tensor[bytes]``, as a tensor with the dtype and shape of ``entry``."""
    dtype = STATE_DTYPES[entry.dtype]
    if data.storage_offset() % dtype.itemsize:
        data = data.clone()
    return data.view(dtype).view(entry.shape)


def digest(t: Tensor) -> int:
    """A digest of 64 bits of the bytes of ``t``, computed on its device as fast as memory can be read.

    Two different tensors have the same digest with a probability of 2**-64, unless they were constructed for it.
    """
    data = as_bytes(t)
    total = len(data)
    if rest := len(data) % 8:
        data = torch.cat([data, data.new_zeros(8 - rest)])
    elif data.storage_offset() % 8:
        data = data.clone()
    words = data.view(torch.int64)
    factors = torch.arange(1, 2 * BLOCK, 2, device=words.device) * 0x5851F42D4C957F2D  # odd factors lose no bit
    for block in torch.split(words, BLOCK):
        total = (total * 0x9E3779B97F4A7C15 + int(torch.sum(block * factors[: len(block)]))) & WORD_MASK
    return total
