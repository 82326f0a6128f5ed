"""Writes the safetensors format: in one file, or in shards with an index as Hugging Face names them.

The package of that name only reads them here. Its writer needs all tensors of a file at once, so a host would need
memory for all that it converts. A file is the length of a header, the header in JSON, and the bytes of the tensors.
"""

import json
import re
from collections.abc import Callable, Mapping
from pathlib import Path

import torch
from torch import Tensor

from .._base.files import remove, whole_file
from .._base.json import dumps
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
