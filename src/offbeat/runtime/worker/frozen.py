"""Keeps a worker's frozen parameters and buffers equal to the run's. `tensors.model_state` is the host's part.

These tensors are not in the model's vector, so no method sends them. They are compared by digests when a worker joins,
and it receives those that differ from the first worker's.

- If the ranks of a worker have shards of the model, each rank compares its shards at a host of its own.
- What a script changes, such as running statistics or an average of the weights, changes at each worker separately.
  `replica.buffers` can make buffers equal after a pass. A worker that leaves sends all changed tensors for the result.
- Quantized and offloaded tensors are *sealed*: they never travel, because their bytes are elsewhere, or mean nothing
  without scales that are.
- A tensor in float16 that the run has in bfloat16, or the reverse, does not travel either. It is compared up to
  rounding.
"""

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim.swa_utils import AveragedModel

from ...kernels.devices import read_even_if_full
from ...model.layout import local, unwrapped_name
from ...tensors.description import AVERAGE, STATE_DTYPES, StateAccount, StateEntry, TensorChange
from ...tensors.model_state import shaped
from ...tensors.tensor_bytes import as_bytes, digest, digest_and_sum, likeness, parts
from ..protocol.wire.frames import StateTensor
from .ranks import RankGroup

SAMPLE = 1 << 16
"""Elements of a frozen parameter, or up to twice as many, by which a worker that is stopped sees if it has changed."""


class _Found(NamedTuple):
    """A parameter or a buffer of a model."""

    tensor: Tensor
    entry: StateEntry
    place: tuple[nn.Module, str]  # the first module that has it, and its key there
    keys: list[str]  # in the model's ``state_dict``


class FrozenState:
    """Describes, sends and overwrites the frozen parameters and buffers of a worker's model, its *entries*."""

    def __init__(self, model: nn.Module, buffers: bool = True, whole: bool = True) -> None:
        """``buffers``: whether buffers are made equal at the start. ``whole``: whether no rank has only a shard."""
        self.model, self.whole = model, whole
        found, self.keys = _tensors_of(model)  # for the keys see `StateAccount`
        self._trained = {
            one.entry.name: one.tensor for one in found if one.tensor.requires_grad and not one.entry.buffer
        }
        found = [one for one in found if one.entry.name not in self._trained]
        self.places, self.entries = [one.place for one in found], [one.entry for one in found]
        # during a step, a module has the gathered parameter in the place of a shard
        self._shards = {k: one.tensor for k, one in enumerate(found) if not (whole or one.entry.buffer)}
        self.sealed = [k for k, one in enumerate(found) if _is_sealed(one.tensor)]
        """See `StateAccount.sealed`."""
        self.compared = [buffers or not entry.buffer for entry in self.entries]
        """Whether each entry is to be equal at all workers at the start."""
        self.digests: list[int | None] = [None] * len(found)
        """The digest of each entry as the host knows it; None for one that is offloaded."""
        self.sums = [0] * len(found)
        """See `StateAccount.sums`."""
        self.likenesses = [b""] * len(found)
        """See `StateAccount.likenesses`."""
        self._samples: dict[int, int] = {}  # the `_sample_digest` of frozen parameters, by index
        self._measure(range(len(found)))
        self.received: list[int] = []
        """The entries that were replaced by those of the run."""
        self.average: AveragedModel | None = None
        """See `Replica.moving_average`."""
        self.exported = set[str]()
        """Keys that count as changed, because an adapter's file needs them and the host has no copy of its base."""
        self.has_joined = False
        """Whether the worker has joined before. When it joins again, it keeps its state, which training has changed."""

    def account(self) -> StateAccount:
        """The description of this state that the worker sends when it joins."""
        compared = [not self.has_joined and compared for compared in self.compared]
        digests = [own if known else None for own, known in zip(self.digests, compared, strict=True)]
        earlier = self.digests if self.has_joined else ()
        return StateAccount(
            self.entries, self.keys, digests, self.whole, self.sums, earlier, self.sealed, self.likenesses
        )

    def _measure(self, entries: Iterable[int]) -> None:
        for k in entries:
            if not (t := _codes(self._tensor(k))).is_meta:
                self.digests[k], self.sums[k] = digest_and_sum(t)
                self.likenesses[k] = b"" if k in self.sealed else likeness(t)
                if not self.entries[k].buffer:
                    self._samples[k] = _sample_digest(t)

    def note_received(self, entries: list[int]) -> None:
        """Record that these entries were overwritten, completely or in part, while the worker joined."""
        self._measure(entries)
        self.received = sorted({*self.received, *entries})

    def joined(self, ranks: RankGroup) -> None:
        """Record that the worker has joined. Copy the first rank's entries to all ranks, unless they have shards."""
        if ranks.size > 1 and self.whole:
            self.received = ranks.broadcast(self.received)
            for k in self.received:
                self.put(k, ranks.broadcast(self.bytes_of(k)))
            self.note_received(self.received if ranks.rank else [])
        self.has_joined = True

    def disown(self) -> None:
        """Report no changes when the worker leaves, because they may not come from training."""
        self.has_joined = False

    def changed(self, done: bool, only_buffers: bool = False) -> Iterator[tuple[StateTensor, Tensor]]:
        """The tensors of the ``state_dict`` that the script has changed, replaced or added, each part as a frame and
        its payload. Only their bytes can tell, because a write to ``.data`` leaves no other trace.

        A worker that is not ``done`` has only seconds to leave, so it compares a sample of each frozen parameter.
        """
        if not (self.has_joined and self.whole):
            return
        numbers, trained = {entry: k for k, entry in enumerate(self.entries)}, set(map(id, self._trained.values()))
        averaged = _of_average(self.average.module) if done and self.average is not None else ()
        age = int(self.average.n_averaged) if done and self.average is not None else 0
        sealed = {self.entries[k].name for k in self.sealed}
        for count, (t, entry, _, keys) in enumerate(
            [*_tensors_of(self.model)[0], *_extra_states(self.model), *averaged]
        ):
            if not keys or id(t) in trained or entry.name in self._trained or entry.name in sealed or _is_sealed(t):
                continue
            if only_buffers and (not entry.buffer or entry.name.startswith(AVERAGE)):
                continue
            t, k = local(t.detach()), numbers.get(entry)
            if k is None or (done and not self.exported.isdisjoint(keys)):
                differs = True
            elif done or entry.buffer:
                differs = digest(t) != self.digests[k]
            else:
                differs = _sample_digest(t) != self._samples[k]
            for offset, part in parts(t) if differs else ():
                yield (
                    StateTensor(count, TensorChange(entry, keys, done, age * entry.name.startswith(AVERAGE)), offset),
                    part,
                )

    @property
    def omission(self) -> str:
        """What the run's result needs of this state, and cannot get; empty if there is nothing."""
        sealed = {self.entries[k].name for k in self.sealed}
        if unsent := [key for key, name in self.keys if key in self.exported and name in sealed]:
            return f"the adapter's file lacks {unsent[0]}, which is quantized: call save_pretrained in the script"
        saved = {name for _, name in self.keys}
        changed = (k for k, entry in enumerate(self.entries) if entry.buffer and entry.name in saved)
        if not self.whole and (k := next(filter(self.has_changed, changed), None)) is not None:
            return f"model.pt lacks the buffers of the sharded model, such as {self.entries[k].name}: save them in the script"
        return ""

    def has_changed(self, k: int) -> bool:
        """Whether entry ``k`` differs from what the host knows of it."""
        return k not in self.sealed and digest(self._tensor(k)) != self.digests[k]

    def parts(self, k: int) -> Iterator[tuple[int, Tensor]]:
        """The `tensor_bytes.parts` of entry ``k``.

        Raises ``ValueError`` if the script has changed its dtype or size.
        """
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


def _tensors_of(model: nn.Module) -> tuple[list[_Found], list[tuple[str, str]]]:
    """Each parameter and buffer of ``model`` once, and `StateAccount.keys`. Tensors without a shape yet are left out,
    and so are sparse ones and those of torch's own quantized dtypes."""
    found: dict[int, _Found] = {}
    keys = []
    for prefix, module in model.named_modules(remove_duplicate=False):
        for key, t in (*module._parameters.items(), *module._buffers.items()):
            if t is None or is_lazy(t) or t.layout != torch.strided or str(t.dtype) not in STATE_DTYPES:
                continue
            path = unwrapped_name(model, f"{prefix}.{key}" if prefix else key)
            entry = StateEntry(path, tuple(local(t).shape), str(t.dtype), key in module._buffers)
            one = found.setdefault(id(t), _Found(t, entry, (module, key), []))
            if key not in module._non_persistent_buffers_set:
                one.keys.append(path)
                keys.append((path, one.entry.name))
    return list(found.values()), keys


def _of_average(average: nn.Module) -> Iterator[_Found]:
    for one in _tensors_of(average)[0]:
        yield one._replace(
            entry=one.entry._replace(name=AVERAGE + one.entry.name), keys=[AVERAGE + key for key in one.keys]
        )


def _extra_states(model: nn.Module) -> Iterator[_Found]:
    """The results of ``get_extra_state`` that are tensors. The ``state_dict`` has them too."""
    for prefix, module in model.named_modules():
        if type(module).get_extra_state is not nn.Module.get_extra_state and isinstance(
            t := module.get_extra_state(), Tensor
        ):
            path = f"{unwrapped_name(model, prefix) if prefix else ''}._extra_state".removeprefix(".")
            yield _Found(t, StateEntry(path, tuple(t.shape), str(t.dtype), True), (module, ""), [path])


def _is_sealed(t: Tensor) -> bool:
    """Whether ``t`` is offloaded, wraps other tensors as those of torchao do, or has its scales in an attribute, as the
    parameters of bitsandbytes do."""
    has_scales = getattr(t, "quant_state", None) is not None or (hasattr(t, "SCB") and t.dtype is torch.int8)
    return t.is_meta or has_scales or hasattr(local(t), "__tensor_flatten__")


def _codes(t: Any) -> Tensor:
    """``t``, or the largest tensor that it wraps. The others are scales, whose last bits may depend on the device."""
    while hasattr(t, "__tensor_flatten__"):
        t = max((getattr(t, name) for name in t.__tensor_flatten__()[0]), key=lambda inner: inner.nbytes)
    codes: Tensor = t
    return codes


def _sample_digest(t: Tensor) -> int:
    return read_even_if_full(lambda fetch: digest(fetch(t).reshape(-1)[:: t.numel() // SAMPLE | 1]))
