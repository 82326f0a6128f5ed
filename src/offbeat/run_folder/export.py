"""Writes the result of a run as the files that ``from_pretrained``, PEFT or ``safetensors.torch.load_model`` load.

The worker has described these files (`runtime.worker.describe`), so the host imports none of those libraries.

The tensors go into one file of safetensors, or into shards with an index as Hugging Face names them. The writer of the
package safetensors needs all tensors of a file at once, so a host would need memory for all that it converts. This
module therefore writes the format itself: the length of a header, the header in JSON, and the bytes of the tensors.
"""

import json
import logging
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from .._base.files import remove, whole_file
from .._base.json import dumps
from ..tensors.description import Converted, ModelDescription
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
