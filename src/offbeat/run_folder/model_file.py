"""Writes a run's result: as ``model.pt``, and as the files that other libraries load.

If each host of a run has a part of the model, the parts are joined here. Neither a host nor the launcher needs memory
for a copy of the model. ``torch.save`` needs all tensors at once, so a large model is read a slice at a time, put
together in a temporary file, and mapped from there (see `assemble`). The system keeps only as many of its pages in
memory as it has room for.

`export` writes the files that ``from_pretrained``, PEFT or ``safetensors.torch.load_model`` load. The worker has
described these files (`runtime.worker.describe`), so the host imports none of those libraries.

The tensors go into one file of safetensors, or into shards with an index as Hugging Face names them. The writer of the
package safetensors needs all tensors of a file at once, so a host would need memory for all that it converts. This
module therefore writes the format itself: the length of a header, the header in JSON, and the bytes of the tensors.
"""

import json
import logging
import math
import mmap
import re
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .._base.files import remove, whole_file
from .._base.json import dumps
from .._base.log import LAUNCH
from ..core.fragments import Fragments
from ..kernels.encoding import rounded
from ..model.layout import Layout, ParameterEntry
from ..runtime.protocol.hosting.admission import Admission
from ..storage import snapshot
from ..tensors.description import STATE_DTYPES, Converted, ModelDescription
from ..tensors.model_state import ModelState
from ..tensors.tensor_bytes import as_bytes, view

SHARD = 5 * 10**9
"""The most bytes of tensors in one file, unless a single tensor is larger."""
CODES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.float8_e4m3fn: "F8_E4M3",
    torch.float8_e5m2: "F8_E5M2",
    torch.complex64: "C64",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint64: "U64",
    torch.uint32: "U32",
    torch.uint16: "U16",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}
"""The dtypes that the format has."""
MARK = b'{"__metadata__":{"format":"pt","writer":"offbeat"'
"""The beginning of each header that this module writes."""


def write_tensors(
    folder: Path,
    stem: str,
    tensors: Mapping[str, Tensor],
    sharded: bool = True,
    read: Callable[[str], Tensor] | None = None,
) -> Path:
    """Write ``STEM.safetensors``; or, above `SHARD` bytes and if ``sharded``, shards and their index. Other
    `weight_files` of this stem are deleted. Returns the file or the index. Raises ``OSError``.

    The index is deleted first and written last, so that no reader finds a mix of old and new shards. With ``read``,
    which returns a tensor by its name, the ``tensors`` need to have only shapes and dtypes.
    """
    read = read or tensors.__getitem__
    shards = _shards(tensors) if sharded else [dict(tensors)]
    names = [f"{stem}-{k + 1:05d}-of-{len(shards):05d}.safetensors" for k in range(len(shards))]
    single, index = folder / f"{stem}.safetensors", _index(folder, stem)
    if len(shards) == 1:
        _write_file(single, tensors, read)
        remove_tensors(folder, stem, but=single)
        return single
    remove_tensors(folder, stem)
    for name, shard in zip(names, shards, strict=True):
        _write_file(folder / name, shard, read)
    places = {key: name for name, shard in zip(names, shards, strict=True) for key in shard}
    content = {"metadata": {"total_size": sum(t.nbytes for t in tensors.values())}, "weight_map": places}
    with whole_file(index) as file:
        file.write(dumps(content, indent=2).encode() + b"\n")
    return index


def weight_files(folder: Path, stem: str) -> list[Path]:
    """The single file and the shards of this stem that ``folder`` has."""
    pattern = re.compile(rf"{stem}(-\d{{5}}-of-\d{{5}})?\.safetensors")
    return sorted(path for path in folder.glob(f"{stem}*.safetensors") if pattern.fullmatch(path.name))


def is_ours(path: Path) -> bool:
    """Whether this module has written the file."""
    with open(path, "rb") as file:
        return file.read(8 + len(MARK))[8:] == MARK


def remove_tensors(folder: Path, stem: str, but: Path | None = None) -> None:
    """Delete the index and the `weight_files` of this stem."""
    for path in _index(folder, stem), *weight_files(folder, stem):
        if path != but:
            remove(path)


def _index(folder: Path, stem: str) -> Path:
    return folder / f"{stem}.safetensors.index.json"


def _shards(tensors: Mapping[str, Tensor]) -> list[dict[str, Tensor]]:
    shards, size = [dict[str, Tensor]()], 0
    for name, tensor in tensors.items():
        if shards[-1] and size + tensor.nbytes > SHARD:
            shards.append({})
            size = 0
        shards[-1][name] = tensor
        size += tensor.nbytes
    return shards


def _write_file(path: Path, tensors: Mapping[str, Tensor], read: Callable[[str], Tensor]) -> None:
    ordered = sorted(tensors.items(), key=lambda item: -item[1].itemsize)  # so each is aligned; gaps are not allowed
    header: dict[str, object] = json.loads(MARK + b"}}")
    offset = 0
    for name, t in ordered:
        header[name] = {"dtype": CODES[t.dtype], "shape": list(t.shape), "data_offsets": [offset, offset + t.nbytes]}
        offset += t.nbytes
    text = dumps(header, compact=True).encode()
    text += b" " * (-len(text) % 8)
    with whole_file(path) as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for name, t in ordered:
            if t.nbytes:
                file.write(view(as_bytes(read(name))))


class Convention(NamedTuple):
    """How a library names its files, and the call that loads them."""

    stem: str
    config: str
    call: str


CONVENTIONS = {
    "torch": Convention("model", "", "safetensors.torch.load_model(model, {file!r})"),
    "transformers": Convention("model", "config.json", "from_pretrained({folder!r}{trust})"),
    "peft": Convention("adapter_model", "adapter_config.json", "PeftModel.from_pretrained(base, {folder!r})"),
}
GENERATION_CONFIG = "generation_config.json"
FILES = ("*.safetensors", "*.safetensors.index.json", "config.json", "adapter_config.json", GENERATION_CONFIG, "*.py")
"""Patterns for all files that `export` may write."""
TOKENIZER = "tokenizer"
"""The folder, in that of a worker, into which it saves the tokenizer or processor of its model."""
INSTEAD = "load model.pt into the model that the script begins with, by load_state_dict(..., strict=False)"


def export(folder: Path, model: Mapping[str, Tensor], description: ModelDescription, log: logging.Logger) -> None:
    """Write the tensors of the ``state_dict`` ``model`` that ``description`` names, and its configurations. The log
    says how to load them, or why there are none. Raises ``OSError``.

    If a tensor is missing, nothing but an adapter is written: ``from_pretrained`` would give it random values.
    Files that offbeat has not written are never replaced, such as those of a script that saves to the run's folder.
    """
    if defect := description._replace(dtypes=()).defect([]):
        log.warning(f"no safetensors are written, because {defect}: the result is model.pt")
        return
    convention = CONVENTIONS[description.library]
    texts = {convention.config: description.config, GENERATION_CONFIG: description.generation_config}
    texts = {name: text for name, text in texts.items() if name and text}
    weights = weight_files(folder, convention.stem)
    foreign = [path for path in weights if not is_ours(path)]
    foreign += [] if weights else [folder / name for name in texts if _differs(folder / name, texts[name])]
    foreign += [folder / name for name, text in description.code if _differs(folder / name, text)]
    if foreign:
        log.warning(f"no safetensors are written, because offbeat has not written {foreign[0]}: the result is model.pt")
        return
    names, converted = dict(description.names) or {key: key for key in model}, Converted(model, description.conversions)
    if description.library == "peft" and (lacking := [name for name, key in names.items() if key not in model]):
        log.warning(
            f"the adapter's file lacks {', '.join(name[:200] for name in lacking[:3])}, which save_pretrained would "
            "include, as it does embeddings that were resized. They are frozen, and the host does not have them: for a "
            "complete file, call replica.finish() and then save_pretrained in the script"
        )
        names = {name: key for name, key in names.items() if name not in lacking}
    if obstacle := _obstacle(converted.outlines, names):
        remove_tensors(folder, convention.stem)  # of the run before it was resumed
        level = logging.INFO if description.library == "torch" else logging.WARNING
        log.log(level, f"no safetensors are written, because {obstacle}: {INSTEAD}")
        return
    tensors = {name: converted.outlines[key] for name, key in names.items()}
    if description.library == "torch":  # `load_model` wants one name of tied tensors
        tensors = dict({id(t): (name, t) for name, t in reversed(tensors.items())}.values())
    sharded = description.library != "peft"  # PEFT reads no index
    file = write_tensors(folder, convention.stem, tensors, sharded, lambda name: converted.read(names[name]))
    texts.update(description.code)
    for name, text in texts.items():
        with whole_file(folder / name) as config:
            config.write(text.encode())
    if description.library != "torch":
        _copy_tokenizer(folder)
    call = _call(convention, folder, file)
    if description.library == "torch" and file.suffix == ".json":
        call = "safetensors.torch.load_file, for each file that it names"
    log.info(f"{', '.join([file.name, *texts])} written beside model.pt: load with {call}")


def _copy_tokenizer(folder: Path) -> None:
    """Put what this machine's first worker has saved as `TOKENIZER` beside the model. No file is replaced."""
    source = folder / "workers" / "0" / TOKENIZER
    for path in source.rglob("*"):
        target = folder / path.relative_to(source)
        if path.is_file() and not target.exists():
            target.parent.mkdir(parents=True, exist_ok=True)
            with whole_file(target) as file:
                file.write(path.read_bytes())


def loading_calls(folder: Path) -> list[str]:
    """The calls of transformers or PEFT that load what `export` has written to ``folder``."""
    configured = [c for c in CONVENTIONS.values() if c.config and (folder / c.config).exists()]
    return [_call(c, folder, folder) for c in configured if any(map(is_ours, weight_files(folder, c.stem)))]


def _call(convention: Convention, folder: Path, file: Path) -> str:
    """The call that loads the files in ``folder``."""
    has_code = any(folder.glob("*.py")) and b'"auto_map"' in b"".join(map(Path.read_bytes, folder.glob("config.json")))
    trust = ", trust_remote_code=True" if has_code else ""
    return convention.call.format(file=str(file), folder=str(folder), trust=trust)


def _obstacle(tensors: Mapping[str, Tensor], names: dict[str, str]) -> str:
    """Why the files cannot have the ``tensors`` whose keys ``names`` gives; empty if they can."""
    if missing := [name for name, key in names.items() if key not in tensors]:
        return f"the host lacks {len(missing):,} of {len(names):,} tensors, such as {missing[0][:200]}, which is not trained"
    dtypes = {name: tensors[key].dtype for name, key in names.items()}
    return next((f"they have no {dtype} for {name[:200]}" for name, dtype in dtypes.items() if dtype not in CODES), "")


def _differs(path: Path, text: str) -> bool:
    """Whether the file exists, with another content."""
    return path.exists() and path.read_bytes() != text.encode()


AT_ONCE = 1 << 20
"""Elements that are read and converted at once."""
IN_MEMORY = 16 << 20
"""The most bytes that are put together in memory."""
ALIGNMENT = 64
"""Each tensor in the file begins at a multiple of this number of bytes."""


class Stretch(NamedTuple):
    """The elements of a vector from ``start`` to ``stop``. The vector may compute them only when they are copied."""

    vector: Tensor
    start: int
    stop: int


class Planned(NamedTuple):
    """A tensor that is yet to be put together from the elements of ``stretches``, in order, converted to ``dtype``."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    stretches: Sequence[Stretch]

    @property
    def bytes(self) -> int:
        """The size of its data."""
        return math.prod(self.shape) * self.dtype.itemsize

    def slices(self) -> Iterator[Tensor]:
        """Its elements, at most `AT_ONCE` at a time."""
        for vector, start, stop in self.stretches:
            for a in range(start, stop, AT_ONCE):
                b = min(a + AT_ONCE, stop)
                yield torch.empty(b - a, dtype=vector.dtype).copy_(vector[a:b]).to(self.dtype)


def all_of(vectors: Iterable[Tensor]) -> list[Stretch]:
    """The stretches of whole vectors, one after the other."""
    return [Stretch(vector, 0, len(vector)) for vector in vectors]


def split(stretches: Sequence[Stretch], sizes: Iterable[int]) -> Iterator[list[Stretch]]:
    """As ``torch.split`` of the vector that consists of ``stretches``. No element is read."""
    rest = list(reversed(stretches))
    for size in sizes:
        taken = []
        while size:
            vector, start, stop = rest.pop()
            if stop - start > size:
                rest.append(Stretch(vector, start + size, stop))
                stop = start + size
            taken.append(Stretch(vector, start, stop))
            size -= stop - start
        yield taken


def assemble(plans: Mapping[str, Planned], folder: Path | None) -> dict[str, Tensor]:
    """The planned tensors, each with a storage of its own. Raises ``OSError``.

    Above `IN_MEMORY` bytes they are mapped from a file in ``folder``, which has no name and is gone with the last of
    them. Without a ``folder`` they are always in memory.
    """
    if folder is None or sum(plan.bytes for plan in plans.values()) <= IN_MEMORY:
        return {name: _in_memory(plan) for name, plan in plans.items()}
    offsets = {}
    with tempfile.TemporaryFile(dir=folder) as file:
        for name, plan in plans.items():  # a full disk fails a write, but would kill a process that writes to a mapping
            file.write(bytes(-file.tell() % ALIGNMENT))
            offsets[name] = file.tell()
            for elements in plan.slices():
                file.write(view(as_bytes(elements)))
        file.flush()
        mapping = mmap.mmap(file.fileno(), 0)
    return {name: _mapped(plan, mapping, offsets[name]) for name, plan in plans.items()}


def _in_memory(plan: Planned) -> Tensor:
    tensor, start = torch.empty(plan.shape, dtype=plan.dtype), 0
    for elements in plan.slices():
        tensor.view(-1)[start : start + len(elements)] = elements
        start += len(elements)
    return tensor


def _mapped(plan: Planned, mapping: mmap.mmap, offset: int) -> Tensor:
    if not plan.bytes:
        return _in_memory(plan)
    return torch.frombuffer(mapping, dtype=plan.dtype, count=math.prod(plan.shape), offset=offset).view(plan.shape)


MODEL = "model.pt"
"""The name of the file."""
BEST_MODEL = "best-model.pt"
"""The file, of the same kind, with the model of the best snapshot of a run that has failed."""
AVERAGED_MODEL = "average.pt"
"""The file, of the same kind, with a script's moving average."""
DESCRIPTION = "description.json"
"""The file, beside the part of one of several hosts, with the `ModelDescription` of the whole model."""


def state_dict(
    x: Sequence[Stretch], layout: Layout, state: ModelState, dtypes: Sequence[str] = (), spool: Path | None = None
) -> dict[str, Tensor]:
    """The module's ``state_dict`` with the parameters ``x``, each in its own dtype. ``spool``: see `assemble`."""
    kinds = [STATE_DTYPES[name] for name in dtypes] or [x[0].vector.dtype] * len(layout)
    parts = zip(layout, kinds, split(x, [math.prod(shape) for _, shape in layout]), strict=True)
    return state.module_state_dict(
        assemble({name: Planned(shape, kind, part) for (name, shape), kind, part in parts}, spool)
    )


def file_content(
    x: Tensor,
    layout: Layout,
    state: ModelState,
    fragments: Fragments | None,
    dtypes: Sequence[str] = (),
    spool: Path | None = None,
) -> dict[str, Any]:
    """What a host with the parameters ``x`` writes to `MODEL`: a ``state_dict``, or its part for `unite_parts`. If the
    parameters have no names, it is ``{"x": x}``.

    ``fragments`` are those of the model of which ``x`` is a share; None: the parts of all hosts follow each other.
    """
    if layout and sum(math.prod(shape) for _, shape in layout) == len(x):
        model = state_dict(all_of([x]), layout, state, dtypes, spool)
        sharded = state.account is not None and not state.account.whole
        return {"rows": model} if sharded else model
    vector = assemble({"x": Planned((len(x),), x.dtype, all_of([x]))}, spool)
    if not layout:
        return vector
    entries, rest = (
        [tuple(entry) for entry in layout],
        ModelState(state.account, state.data).state_dict() | state.changes(),
    )
    pieces = fragments and [[tuple(piece) for piece in pieces] for pieces in fragments.pieces]
    return {"part": vector | {"fragments": pieces, "layout": entries, "state": rest, "dtypes": list(dtypes)}}


def model_content(x: Tensor, admission: Admission, state: ModelState, spool: Path | None = None) -> dict[str, Any]:
    """The `file_content` of a host with the parameters ``x``."""
    if admission.is_clocked and admission.optimizer_name and admission.layout:  # as its workers
        sizes = [math.prod(shape) for _, shape in admission.layout]
        x = rounded(x, sizes, [STATE_DTYPES[name] for name in admission.description.dtypes] or [x.dtype] * len(sizes))
    fragments = admission.model_fragments() if admission.whole else None
    return file_content(x, admission.layout, state, fragments, admission.description.dtypes, spool)


def files_of(admission: Admission, state: ModelState) -> ModelDescription:
    """The description of the model's files, with the names of all tensors, so that `export` can tell what is
    missing."""
    description = admission.description
    return description if description.names else description._replace(names=[(key, key) for key in state.keys])


def write_model(folder: Path, x: Tensor, admission: Admission, state: ModelState, log: logging.Logger) -> None:
    """Write the files of the model with the parameters ``x``, or of this host's part. Raises ``OSError``."""
    content, description = model_content(x, admission, state, folder), files_of(admission, state)
    snapshot.write_whole(folder / MODEL, content)
    if averaged := state.averaged():
        snapshot.write_whole(folder / AVERAGED_MODEL, averaged)
    if admission.config.shard[1] == 1 and all(isinstance(value, Tensor) for value in content.values()):
        export(folder, content, description, log)
    else:
        with whole_file(folder / DESCRIPTION) as file:
            file.write(dumps(description.state_dict()).encode())


def unite_parts(parts: Sequence[dict[str, Any]], spool: Path | None = None) -> dict[str, Tensor]:
    """The ``state_dict`` of the whole model. ``parts`` are the contents of the files of all hosts, in order."""
    rows, first = (parts[0].get(name) for name in ("rows", "part"))
    if isinstance(rows, dict):
        return _unite_rows([part["rows"] for part in parts], spool)
    if not isinstance(first, dict):  # each host has the whole model, as for peers of several ranks
        return dict(parts[0])
    shares = [part["part"]["x"] for part in parts]
    layout = [ParameterEntry(name, tuple(shape)) for name, shape in first["layout"]]
    x = _unite_shares(shares, Fragments.of(first["fragments"])) if first["fragments"] else all_of(shares)
    state = ModelState.from_state_dict(first["state"])
    state.restore_changes(first["state"])
    return state_dict(x, layout, state, first["dtypes"], spool)


def unite_files(folder: Path, hosts: int, log: logging.Logger = LAUNCH) -> None:
    """Write the files of the whole model into ``folder``, from the parts that the hosts have written to ``shard-0``,
    ``shard-1``, ... Raises ``OSError``."""
    parts = [torch.load(folder / f"shard-{k}" / MODEL, weights_only=True, mmap=True) for k in range(hosts)]
    model = unite_parts(parts, folder)
    snapshot.write_whole(folder / MODEL, model)
    if (averaged := folder / "shard-0" / AVERAGED_MODEL).exists():
        shutil.copyfile(averaged, folder / AVERAGED_MODEL)
    if (described := folder / "shard-0" / DESCRIPTION).exists():  # a host of the whole model writes none
        export(folder, model, ModelDescription.from_state_dict(json.loads(described.read_bytes())), log)


def export_file(folder: Path, description: ModelDescription, log: logging.Logger) -> None:
    """Write the other files of the model beside the `MODEL` in ``folder``. Raises ``OSError``."""
    export(folder, torch.load(folder / MODEL, weights_only=True, mmap=True), description, log)


def _unite_rows(ranks: Sequence[dict[str, Tensor]], spool: Path | None) -> dict[str, Tensor]:
    """``fully_shard`` gives each rank some rows of each parameter. Tied parameters stay one tensor."""
    names = {id(t): name for name, t in reversed(ranks[0].items())}
    plans = {}
    for name in names.values():
        rows = [rank[name] for rank in ranks]
        shape = (sum(len(t) for t in rows), *rows[0].shape[1:])
        plans[name] = Planned(shape, rows[0].dtype, all_of(t.reshape(-1) for t in rows))
    tensors = assemble(plans, spool)
    return {name: tensors[names[id(t)]] for name, t in ranks[0].items()}


def _unite_shares(shares: Sequence[Tensor], fragments: Fragments) -> list[Stretch]:
    """As `Fragments.join_shares`, without reading an element."""
    slices = [split(all_of([share]), fragments.of_share(i, len(shares)).sizes) for i, share in enumerate(shares)]
    placed: dict[int, list[Stretch]] = {}
    for pieces, *of_hosts in zip(fragments.pieces, *slices, strict=True):
        fragment = [stretch for stretches in of_hosts for stretch in stretches]
        placed |= zip((p.start for p in pieces), split(fragment, (p.size for p in pieces)), strict=True)
    return [stretch for start in sorted(placed) for stretch in placed[start]]
