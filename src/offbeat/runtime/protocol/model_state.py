"""The frozen parameters and buffers of a run, at its host.

A script that sets no seed creates different ones in each process, so all workers receive those of the first one. Each
worker describes its own when it joins: names, shapes, dtypes and digests. `state_transfers` decides which data travel.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Protocol, Self

import torch
from torch import Tensor

from .description import STATE_DTYPES, StateAccount, StateEntry, difference
from .digests import as_bytes, digest


class Vault(Protocol):
    """A place outside of a host's memory for large entries, by their index. All but `free` may raise ``OSError``."""

    def free(self) -> int:
        """The bytes that it has room for."""

    def write(self, number: int, offset: int, part: Tensor) -> None:
        """Add the next part of an entry, ``uint8 Tensor[n]``. The offset 0 begins the entry anew."""

    def finish(self, number: int, size: int) -> Tensor:
        """Complete an entry. Returns it, ``uint8 Tensor[size]``, in a form that needs no memory until it is read."""

    def read(self, number: int, offset: int, size: int) -> Tensor:
        """A part of a complete entry, ``uint8 Tensor[size]``."""


class ModelState:
    """The frozen parameters and buffers of one run. ``account`` is the first worker's, and ``data`` has the bytes of
    the entries that the host has, ``uint8 Tensor[bytes]``, by index."""

    def __init__(self, account: StateAccount | None = None, data: dict[int, Tensor] | None = None) -> None:
        self.account, self.data = account, data or {}
        self.digests = [] if account is None else list(account.digests)  # of the run's entries; None: unknown
        self.sums: dict[int, int] = {}
        """The `digests.WordSum` of entries whose digest is unknown, by index, from an older run."""
        self.small = set[int]() if account is None else account.small
        self.in_vault = set[int]()
        """The entries whose data are in a `Vault`."""
        self.changed: dict[int, Tensor] = {}
        """The bytes of buffers that changed in training, by index, as the last worker that left has sent them."""
        self.buffers: dict[int, dict[int, Tensor]] = {}
        """The buffers that each worker sent after its last pass over the data, by worker and index."""

    @property
    def entries(self) -> Sequence[StateEntry]:
        """The descriptions of all frozen parameters and buffers."""
        return () if self.account is None else self.account.entries

    def size(self, numbers: Iterable[int]) -> int:
        """The bytes of these entries."""
        return sum(self.entries[k].bytes for k in numbers)

    @property
    def omission(self) -> str:
        """A warning that names what `state_dict` leaves out, and how to load it; empty if it is complete."""
        account, present = self.account or StateAccount(), self._written()
        saved = {name for _, name in account.keys}
        missing = [k for k, entry in enumerate(account.entries) if entry.name in saved and k not in present]
        if not missing:
            return ""
        names = ", ".join(self.entries[k].name[:200] for k in missing[:3]) + (", ..." if len(missing) > 3 else "")
        why = "the workers did not send to this host" if account.whole else "are sharded with the model"
        return (
            f"the model is written without {len(missing)} of its frozen parameters and buffers "
            f"({self.size(missing) / 1e6:,.1f} MB: {names}), which {why}: build the model as the script does, then "
            "call load_state_dict(torch.load('model.pt'), strict=False)"
        )

    def compare(self, account: StateAccount) -> list[int]:
        """The entries in which the account of a worker that joins differs from the run's. The first account becomes
        the run's. Raises ``ValueError`` if the worker has another model."""
        if self.account is None:
            self.account, self.digests, self.small = account, list(account.earlier or account.digests), account.small
            return []
        if different := difference(account.entries, self.entries, "of frozen parameters and buffers, number"):
            raise ValueError(f"{different}: start the same script everywhere")
        differ = []
        for k, own in enumerate(account.digests):
            if own is None:
                continue
            if k in self.sums and account.sums and account.sums[k] == self.sums[k]:
                self.digests[k] = own
                del self.sums[k]
            if k in self.sums or self.digests[k] not in (None, own):
                differ.append(k)
        return differ

    def keep(self, number: int, data: Tensor, digest: int, in_vault: bool = False) -> None:
        """Keep the ``data`` of an entry, ``uint8 Tensor[bytes]``, which have this ``digest``."""
        if in_vault:  # first, because another thread may be writing `content`
            self.in_vault.add(number)
        self.digests[number], self.data[number] = digest, data
        self.sums.pop(number, None)

    def forget(self, number: int) -> None:
        """Drop the data of an entry that the vault has lost."""
        del self.data[number]
        self.in_vault.discard(number)

    def combine_buffers(self, worker: int, rule: str, sent: dict[int, Tensor]) -> dict[int, Tensor]:
        """Keep the buffers that a worker ``sent`` after a pass, as bytes by index, and return the combined ones.

        ``rule`` is ``average`` for the mean over all workers, or ``first`` for the buffers of the worker with the
        lowest number. Each worker counts with the buffers that it sent last, so none waits for another.
        """
        self.buffers[worker] = {k: shaped(data, self.entries[k]).clone() for k, data in sent.items()}
        combined = self.buffers[min(self.buffers)] if rule == "first" else average(self.buffers)
        return {k: as_bytes(combined[k]) for k in sent if k in combined}

    def changes(self) -> dict[str, Any]:
        """What training has changed, as entries of a snapshot."""
        return {"buffers": dict(self.changed)}

    def restore_changes(self, content: dict[str, Any]) -> None:
        """Take the `changes` in a snapshot's ``content``."""
        self.changed = dict(content["buffers"])

    def content(self) -> dict[str, Any]:
        """The account and the data, to be saved in a file for `restored`. It has no data that are in a vault, but
        their indices. It may be called while the run goes on."""
        account, sums, data = self.account or StateAccount(), dict(self.sums), dict(self.data)
        fields = [[tuple(entry) for entry in account.entries], list(account.keys), list(self.digests), account.whole]
        in_vault = sorted(self.in_vault & set(data))
        data = {k: data[k] for k in sorted(set(data) - set(in_vault))}
        return {"account": fields, "data": data, "sums": sums, "vault": in_vault}

    @classmethod
    def restored(cls, content: dict[str, Any]) -> Self:
        """The state whose `content` this is, without the data that are in a vault."""
        entries, keys, digests, whole = content["account"]
        data, sums = content["data"], content.get("sums")
        if sums is None:  # older runs have stored sums in the place of digests
            sums = {k: value for k, value in enumerate(digests) if value is not None and k not in data}
            digests = [digest(data[k]) if k in data else None for k in range(len(entries))]
        state = cls(StateAccount([StateEntry(*e) for e in entries], [tuple(k) for k in keys], digests, whole), data)
        state.sums = sums
        return state

    def state_dict(self, trained: dict[str, Tensor]) -> dict[str, Tensor]:
        """The module's ``state_dict`` with the parameters ``trained``, by name. See `omission` for what it lacks."""
        account, data = self.account or StateAccount(), self._written()
        tensors = {entry.name: shaped(data[k], entry) for k, entry in enumerate(account.entries) if k in data} | trained
        keys = account.keys or [(name, name) for name in trained]
        return {key: tensors[name] for key, name in keys if name in tensors}

    def _written(self) -> dict[int, Tensor]:
        """The data for `state_dict`. A sharded model has none: the host cannot tell shards from whole tensors."""
        return self.data | self.changed if self.account is not None and self.account.whole else {}


def average(buffers: dict[int, dict[int, Tensor]]) -> dict[int, Tensor]:
    """The mean of each floating-point buffer, by index, over the workers that sent it. It is computed in float64."""
    means = {}
    for k in sorted({k for one in buffers.values() for k in one}):
        parts = [buffers[worker][k] for worker in sorted(buffers) if k in buffers[worker]]
        if parts[0].is_floating_point():
            means[k] = torch.stack([part.double() for part in parts]).mean(0).to(parts[0].dtype)
    return means


def shaped(data: Tensor, entry: StateEntry) -> Tensor:
    """``data``, ``uint8 Tensor[bytes]``, as a tensor with the dtype and shape of ``entry``."""
    dtype = STATE_DTYPES[entry.dtype]
    if data.storage_offset() % dtype.itemsize:
        data = data.clone()
    return data.view(dtype).view(entry.shape)
