"""What a host keeps of a model besides the method's vector: frozen parameters, buffers, and weights set by hand.

**Frozen parameters and buffers.** A script that sets no seed creates different ones in each process, so all workers
receive those of the first one. Each worker describes its own when it joins: names, shapes, dtypes and digests.
`state_transfers` decides which data travel.

A script may change these tensors, such as running statistics, or an average of the weights. Each worker then has its
own, and sends them when it leaves. The host keeps one `Changed` version of each, for the result and for newcomers.

**Weights that scripts have set** after their last steps, by loading or constraining them, are in the result exactly.
They cannot travel as an update: a method would scale them, add them up over the workers, or send them through a codec.
So they are laid over the method's model, in a vector of their own that has NaN for all other weights.

Only weights that a script has changed count. Those that are merely equal at all workers may lack an update that none of
them has received yet.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, Self

import torch
from torch import Tensor

from ..kernels.vector import Vector, dense, in_blocks
from .description import AVERAGE, SAME_DTYPE, STATE_DTYPES, StateAccount, StateEntry, difference
from .tensor_bytes import HALVES, are_alike, as_bytes, digest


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


class Changed(NamedTuple):
    """A frozen parameter or a buffer that a script has changed or added, as its worker has sent it when it left."""

    entry: StateEntry
    keys: Sequence[str]  # in the module's ``state_dict``
    data: Tensor  # uint8 [bytes]
    digest: int | None  # None if it has a NaN, so that no newcomer is to get it
    steps: int  # that its process has taken, if that has ended its loop; else 0

    @classmethod
    def of(cls, entry: StateEntry, keys: Sequence[str], data: Tensor, steps: int = 0) -> Changed:
        values = shaped(data, entry)
        has_nan = values.is_floating_point() and values.itemsize > 1 and bool(values.isnan().any())
        return cls(entry, keys, data, None if has_nan else digest(data), steps)


class ModelState:
    """Keeps the frozen parameters and buffers of one run at its host, and compares those of each new worker with them.

    Args:
        account: The first worker's description of them; None until one has joined.
        data: The bytes of the entries that the host has, ``uint8 Tensor[bytes]``, by index.
    """

    def __init__(self, account: StateAccount | None = None, data: dict[int, Tensor] | None = None) -> None:
        self.account, self.data = account, data or {}
        self.digests = [] if account is None else list(account.digests)  # of the run's entries; None: unknown
        self.sums: dict[int, int] = {}
        """The `tensor_bytes.WordSum` of entries whose digest is unknown, by index, from an older run."""
        self.likenesses = {} if account is None else dict(enumerate(account.likenesses))
        """See `StateAccount.likenesses`; by index."""
        self.is_restored = False
        self.small = set[int]() if account is None else account.small
        self.in_vault = set[int]()
        """The entries whose data are in a `Vault`."""
        self.changed: dict[str, Changed] = {}
        """The tensors that scripts have changed or added, by name."""
        self.buffers: dict[int, dict[int, Tensor]] = {}
        """The buffers that each worker sent after its last pass over the data, by worker and index."""

    @property
    def entries(self) -> Sequence[StateEntry]:
        """The descriptions of all frozen parameters and buffers."""
        return () if self.account is None else self.account.entries

    @property
    def keys(self) -> dict[str, str]:
        """Each key of the module's ``state_dict``, with the name of its tensor."""
        keys = {} if self.account is None else dict(self.account.keys)
        added = {key: name for name, changed in self.changed.items() for key in changed.keys}
        return keys | {key: name for key, name in added.items() if not key.startswith(AVERAGE)}

    def averaged(self) -> dict[str, Tensor]:
        """The ``state_dict`` of a script's moving average; empty if there is none."""
        found = (each for name, each in self.changed.items() if name.startswith(AVERAGE))
        return {key.removeprefix(AVERAGE): shaped(each.data, each.entry) for each in found for key in each.keys}

    def size(self, numbers: Iterable[int]) -> int:
        """The bytes of these entries."""
        return sum(self.entries[k].bytes for k in numbers)

    @property
    def lacking(self) -> set[str]:
        """The names of the entries that `module_state_dict` leaves out."""
        return ({entry.name for entry in self.entries} & set(self.keys.values())) - self._written().keys()

    @property
    def omission(self) -> str:
        """A warning that names what `module_state_dict` leaves out, and how to load it; empty if it is complete."""
        account = self.account or StateAccount()
        lacking = self.lacking
        missing = [k for k, entry in enumerate(account.entries) if entry.name in lacking]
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
        if self.account is None or self._lacks_offloaded(account):
            self.account, self.digests, self.small = account, list(account.earlier or account.digests), account.small
            self.data, self.sums, self.in_vault = {}, {}, set()
            self.likenesses = dict(enumerate(account.likenesses))
        converted = self.converted(account)
        entries = [self.entries[k] if k in converted else entry for k, entry in enumerate(account.entries)]
        if different := difference(entries, self.entries, "of frozen parameters and buffers, number"):
            is_same_model = _without_dtypes(account.entries) == _without_dtypes(self.entries)
            raise ValueError(f"{different}: {SAME_DTYPE if is_same_model else 'start the same script everywhere'}")
        compared = {k: own for k, own in enumerate(account.digests) if own is not None}
        rounded = (converted.keys() & compared.keys()) - set(account.sealed)
        self._require_alike(account, sorted(rounded))
        differ = [k for k, own in compared.items() if k not in rounded and self._differs(k, own, account)]
        for k in compared.keys() - rounded - set(differ) if account.likenesses else ():
            self.likenesses.setdefault(k, account.likenesses[k])  # earlier releases have stored none
        if quantized := sorted(set(differ).intersection(account.sealed)):
            raise ValueError(
                f"{self.entries[quantized[0]]} is quantized, and differs from the first worker's ({len(quantized)} such "
                "tensors do): load the same checkpoint and revision everywhere, and quantize it in the same way. Kinds "
                'of devices round FP4 differently, so set bnb_4bit_quant_type="nf4", or load a quantized checkpoint'
            )
        return differ

    def converted(self, account: StateAccount) -> dict[int, StateEntry]:
        """The entries of a worker that are of float16 where the run has bfloat16, or the reverse, by index."""
        return {
            k: own
            for k, (own, run) in enumerate(zip(account.entries, self.entries, strict=False))
            if {own.dtype, run.dtype} == set(HALVES) and own._replace(dtype=run.dtype) == run
        }

    def _require_alike(self, account: StateAccount, numbers: list[int]) -> None:
        """Raise ``ValueError`` unless these `converted` entries differ from the run's only by rounding."""
        for k in numbers:
            own, run = account.entries[k], self.entries[k].dtype.removeprefix("torch.")
            if k not in self.likenesses or not account.likenesses:
                raise ValueError(f"{own} cannot be compared with the run's, of {run}: load the model with that dtype")
            if self.latest(k) is not None and not own.buffer:
                raise ValueError(f"{own} has changed in the run, which has it in {run}: load the model with that dtype")
            if not are_alike(account.likenesses[k], self.likenesses[k]):
                raise ValueError(
                    f"{own} differs from the run's, of {run}, by more than rounding: load the same checkpoint and "
                    f"revision everywhere, or load the model in {run}, so that this worker can take the run's"
                )

    def _lacks_offloaded(self, account: StateAccount) -> bool:
        """Whether the run has the entries of ``account`` except its offloaded ones, as earlier releases stored them."""
        offloaded = {k for k in account.sealed if account.digests[k] is None}
        listed = [entry for k, entry in enumerate(account.entries) if k not in offloaded]
        return bool(offloaded) and self.is_restored and listed == list(self.entries)

    def _differs(self, k: int, own: int, account: StateAccount) -> bool:
        """Whether entry ``k`` has another digest in the run than a worker's ``own``, which the run takes if it has
        none."""
        if (changed := self.latest(k)) is not None:
            return changed.digest != own
        if k in self.sums:
            if not account.sums or account.sums[k] != self.sums[k]:
                return True
            del self.sums[k]
        elif self.digests[k] is not None or self.entries[k].buffer:
            return self.digests[k] not in (None, own)
        self.digests[k] = own
        return False

    def latest(self, k: int) -> Changed | None:
        """The changed version of entry ``k``, if there is one that a newcomer can go on with."""
        changed = self.changed.get(self.entries[k].name)
        is_usable = changed is not None and changed.entry == self.entries[k] and changed.digest is not None
        return changed if is_usable else None

    def offer(self, changed: Changed) -> None:
        """Keep the version of a worker that leaves. It replaces an earlier one, unless that has followed more than
        twice as many steps: an average of the weights is poor at a worker that was restarted shortly before the end."""
        kept = self.changed.get(changed.entry.name)
        if kept is None or kept.steps <= 2 * changed.steps:
            self.changed = self.changed | {changed.entry.name: changed}  # another thread may be reading them

    def keep(self, number: int, data: Tensor, digest: int, in_vault: bool = False) -> None:
        """Keep the ``data`` of an entry, ``uint8 Tensor[bytes]``, which have this ``digest``."""
        if in_vault:  # first, because another thread may be writing `state_dict`
            self.in_vault.add(number)
        self.digests[number], self.data[number] = digest, data
        self.sums.pop(number, None)

    def forget(self, number: int) -> None:
        """Drop the data of an entry that the vault has lost."""
        del self.data[number]
        self.in_vault.discard(number)

    def combine_buffers(
        self, worker: int, rule: str, sent: dict[int, Tensor], converted: Mapping[int, StateEntry]
    ) -> dict[int, Tensor]:
        """Keep the buffers that a worker ``sent`` after a pass, as bytes by index, and return the combined ones.

        ``rule`` is ``average`` for the mean over all workers, or ``first`` for the buffers of the worker with the
        lowest number. Each worker counts with the buffers that it sent last, so none waits for another. It gets them in
        its own dtypes, of which some may be `converted`.
        """
        own = {k: shaped(data, converted.get(k, self.entries[k])).clone() for k, data in sent.items()}
        self.buffers[worker] = own
        combined = self.buffers[min(self.buffers)] if rule == "first" else average(self.buffers)
        return {k: as_bytes(combined[k].to(own[k].dtype)) for k in sent if k in combined}

    def changes(self) -> dict[str, Any]:
        """What training has changed, as entries of a snapshot."""
        return {"changed": [(tuple(c.entry), list(c.keys), c.data) for c in self.changed.values()]}

    def restore_changes(self, content: dict[str, Any]) -> None:
        """Take the `changes` in ``state_dict``."""
        changes = ((StateEntry(*entry), keys, data) for entry, keys, data in content["changed"])
        self.changed = {entry.name: Changed.of(entry, keys, dense(data)) for entry, keys, data in changes}

    def state_dict(self) -> dict[str, Any]:
        """The account and the data, to be saved in a file for `from_state_dict`. It has no data that are in a vault,
        but their indices. It may be called while the run goes on."""
        account, sums, data = self.account or StateAccount(), dict(self.sums), dict(self.data)
        fields = [[tuple(entry) for entry in account.entries], list(account.keys), list(self.digests), account.whole]
        likenesses = {k: one.hex() for k, one in dict(self.likenesses).items()}
        in_vault = sorted(self.in_vault & set(data))
        data = {k: data[k] for k in sorted(set(data) - set(in_vault))}
        return {"account": fields, "data": data, "sums": sums, "vault": in_vault, "likenesses": likenesses}

    @classmethod
    def from_state_dict(cls, saved: dict[str, Any]) -> Self:
        """The state whose `state_dict` this is, without the data that are in a vault."""
        entries, keys, digests, whole = saved["account"]
        data, sums = saved["data"], saved["sums"]
        state = cls(StateAccount([StateEntry(*e) for e in entries], [tuple(k) for k in keys], digests, whole), data)
        state.sums, state.is_restored = sums, True
        state.likenesses = {k: bytes.fromhex(one) for k, one in saved["likenesses"].items()}
        return state

    def module_state_dict(self, trained: dict[str, Tensor]) -> dict[str, Tensor]:
        """The module's ``state_dict`` with the parameters ``trained``, by name. See `omission` for what it lacks."""
        tensors = {name: shaped(data, entry) for name, (entry, data) in self._written().items()} | trained
        keys = self.keys or {name: name for name in trained}
        return {key: tensors[name] for key, name in keys.items() if name in tensors}

    def _written(self) -> dict[str, tuple[StateEntry, Tensor]]:
        """The data for `module_state_dict`, by name.

        A sharded model has none: the host cannot tell shards from whole tensors.
        """
        if self.account is None or not self.account.whole:
            return {}
        first = {self.entries[k].name: (self.entries[k], data) for k, data in self.data.items()}
        return first | {name: (changed.entry, changed.data) for name, changed in self.changed.items()}


def _without_dtypes(entries: Sequence[StateEntry]) -> list[StateEntry]:
    return [entry._replace(dtype="") for entry in entries]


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


class Values(NamedTuple):
    """The weights that one script has set after its last step."""

    x: Tensor  # [d]; NaN where it has set nothing
    is_load: bool  # else they are those of a constraint, which the script applies after each step


def overlaid(x: Tensor, values: Tensor) -> Tensor:
    """``x`` [d] with those of the ``values`` [d] that are finite."""
    return torch.where(_is_set(values), values, x)


@dataclass(frozen=True)
class RunValues:
    """The `Values` of all workers that have left, merged into one vector."""

    x: Tensor
    """[d]; NaN where no script has set a weight, and inf where constraints have led to different values."""
    worker: int
    """The worker whose values count first: the lowest one that has loaded weights, or else the last one."""
    is_load: bool
    horizon: int
    """`Leases.dealt` when they were set. If the run uses more, it has trained on."""

    def merged(self, other: RunValues) -> tuple[RunValues, int]:
        """The values of both, and the number of weights in which their loads contradict each other.

        A load counts more than a constraint, and that of a lower worker more than that of a higher one. Where
        constraints have left different values, neither holds for the sum of the updates, which therefore stays.
        """
        first, second = sorted((other, self), key=lambda each: (not each.is_load, each.worker))
        x = torch.where(first.x == first.x, first.x, second.x)
        differs = (first.x - second.x).abs() > 0
        if not first.is_load:
            x = torch.where(differs, torch.full_like(x, math.inf), x)
        contradictions = int(differs.to(x.dtype).sum()) if second.is_load else 0
        return RunValues(x, first.worker, first.is_load, max(self.horizon, other.horizon)), contradictions

    def state_dict(self) -> dict[str, Any]:
        """Return the fields, to be saved in a snapshot."""
        return vars(self) | {"x": self.x.alias() if isinstance(self.x, Vector) else self.x}

    @classmethod
    def from_state_dict(cls, saved: dict[str, Any]) -> Self:
        return cls(**saved | {"x": in_blocks(saved["x"])})


def _is_set(values: Tensor) -> Tensor:
    return values.abs() < math.inf
