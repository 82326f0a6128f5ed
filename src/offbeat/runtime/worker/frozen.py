"""A worker's frozen parameters and buffers, which are equal at all workers. `protocol.model_state` is the host's part.

They are compared by digests, and a worker receives those that differ from the first worker's.

- If the ranks of a worker have shards of the model, each rank compares its shards at a host of its own.
- Buffers that change in training, such as running statistics, change at each worker separately. `replica.buffers` can
  make them equal after a pass. A worker that leaves sends them for ``model.pt``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from ...model.layout import local, unwrapped_name
from ..protocol.description import STATE_DTYPES, StateAccount, StateEntry
from ..protocol.digests import as_bytes, digest, digest_and_sum, parts
from ..protocol.frames import StateTensor
from ..protocol.model_state import shaped
from .ranks import RankGroup


class FrozenState:
    """The frozen parameters and buffers of a worker's model."""

    def __init__(self, model: nn.Module, buffers: bool = True, whole: bool = True) -> None:
        """``buffers``: whether buffers are made equal at the start. ``whole``: whether no rank has only a shard.

        Tensors without bytes to send are left out: sparse, quantized, on the meta device, or without a shape yet.
        """
        self.whole = whole
        self.places: list[tuple[nn.Module, str]] = []  # the module of each entry, and its key there
        self.entries: list[StateEntry] = []
        self.keys: list[tuple[str, str]] = []  # see `StateAccount`
        self._shards: dict[int, Tensor] = {}  # during a step, a module has the gathered parameter in their place
        names: dict[int, str] = {}
        for prefix, module in model.named_modules(remove_duplicate=False):
            for key, t in (*module._parameters.items(), *module._buffers.items()):
                if (
                    t is None
                    or is_lazy(t)
                    or t.layout != torch.strided
                    or t.is_meta
                    or str(t.dtype) not in STATE_DTYPES
                ):
                    continue
                path, buffer = unwrapped_name(model, f"{prefix}.{key}" if prefix else key), key in module._buffers
                if id(t) not in names:
                    names[id(t)] = path
                    if buffer or not t.requires_grad:
                        if not (whole or buffer):
                            self._shards[len(self.places)] = t
                        self.places.append((module, key))
                        self.entries.append(StateEntry(path, tuple(local(t).shape), str(t.dtype), buffer))
                if key not in module._non_persistent_buffers_set:
                    self.keys.append((path, names[id(t)]))
        self.compared = [buffers or not entry.buffer for entry in self.entries]
        """Whether each entry is to be equal at all workers at the start."""
        both = [digest_and_sum(self._tensor(k)) for k in range(len(self.entries))]
        self.sums = [words for _, words in both]
        """See `StateAccount.sums`."""
        self.digests = [own for own, _ in both]
        """The digest of each entry, as the host knows it."""
        self.received: list[int] = []
        """The entries that were replaced by those of the first worker."""
        self.has_joined = False
        """Whether the worker has joined before. When it joins again, it keeps its state, which training has changed."""

    def account(self) -> StateAccount:
        """The description of this state that the worker sends when it joins."""
        compared = [not self.has_joined and compared for compared in self.compared]
        digests = [own if known else None for own, known in zip(self.digests, compared, strict=True)]
        earlier = self.digests if self.has_joined else ()
        return StateAccount(self.entries, self.keys, digests, self.whole, self.sums, earlier)

    def note_received(self, entries: list[int]) -> None:
        """Record that these entries were overwritten, completely or in part, while the worker joined."""
        for k in entries:
            self.digests[k], self.sums[k] = digest_and_sum(self._tensor(k))
        self.received = sorted({*self.received, *entries})

    def joined(self, ranks: RankGroup) -> None:
        """Record that the worker has joined. Copy the first rank's entries to all ranks, unless they have shards."""
        if ranks.size > 1 and self.whole:
            self.received = ranks.broadcast(self.received)
            for k in self.received:
                self.put(k, ranks.broadcast(self.bytes_of(k)))
            self.note_received(self.received if ranks.rank else [])
        self.has_joined = True

    def changed(self) -> list[tuple[StateTensor, Tensor]]:
        """The buffers that have changed since the host last received them, each part as a frame and its payload."""
        if not (self.has_joined and self.whole):
            return []
        now = [digest(self._tensor(k)) if entry.buffer else self.digests[k] for k, entry in enumerate(self.entries)]
        changed = [k for k, own in enumerate(now) if own != self.digests[k]]
        self.digests = now
        return [(StateTensor(k, True, offset), part) for k in changed for offset, part in parts(self._tensor(k))]

    def has_changed(self, k: int) -> bool:
        """Whether entry ``k`` differs from what the host knows of it."""
        return digest(self._tensor(k)) != self.digests[k]

    def parts(self, k: int) -> Iterator[tuple[int, Tensor]]:
        """The `digests.parts` of entry ``k``. Raises ``ValueError`` if the script has changed its dtype or size."""
        t, entry = self._tensor(k), self.entries[k]
        if (str(t.dtype), t.nbytes) != (entry.dtype, entry.bytes):
            raise ValueError(
                f"{entry} has become {list(t.shape)} of {t.dtype}: convert the model before the Replica is made"
            )
        return parts(t)

    def put_parts(self, k: int, arriving: Iterable[Tensor]) -> None:
        """Overwrite entry ``k`` with its parts, each as it arrives. An entry that is not contiguous is put together in
        main memory first."""
        t, offset = self._tensor(k), 0
        direct = t.numel() > 1 and t.is_contiguous() and not (t.is_conj() or t.is_neg())
        data = as_bytes(t) if direct else torch.empty(t.nbytes, dtype=torch.uint8, device="cpu")
        for part in arriving:
            data[offset : offset + len(part)].copy_(part)
            offset += len(part)
        if not direct:
            self.put(k, data)

    def put(self, k: int, data: Tensor) -> None:
        """Overwrite entry ``k`` with ``data``, ``uint8 Tensor[bytes]``."""
        with torch.no_grad():
            self._tensor(k).copy_(shaped(data, self.entries[k]))

    def bytes_of(self, k: int) -> Tensor:
        """The bytes of entry ``k`` on the CPU, ``uint8 Tensor[bytes]``."""
        return as_bytes(self._tensor(k)).cpu()

    def _tensor(self, k: int) -> Tensor:
        """Entry ``k`` itself; of a sharded one, this rank's shard."""
        module, key = self.places[k]
        t = module._parameters.get(key) if key in module._parameters else module._buffers[key]
        assert t is not None
        return local(self._shards.get(k, t).detach())
