"""How a worker describes its model to a host, so that the host can compare models and write the result's files.

The host has neither the model's class nor its library. So the worker asks transformers and PEFT which files they would
save, and how the tensors in them follow from the model's. They work on stand-ins on the meta device for that. Neither
is imported here: if the model is of one of their classes, the script has imported it.
"""

import contextlib
import copy
import os
import sys
import tempfile
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TypedDict

import torch
from torch import Tensor, UntypedStorage, nn
from torch.utils._python_dispatch import TorchDispatchMode

from ..._base.log import WORKER
from ...core.problem import Problem
from ...model.layout import Layout, layout_of, task_layout, unwrapped
from ...tensors.description import Conversion, ModelDescription, StridedView
from ..protocol.accounts.seats import LocalFiles
from .gpus import describe_devices, unused_gpu

aten = torch.ops.aten


class CopyRecorder(TorchDispatchMode):
    """Learns how a library cuts and joins tensors when it saves a model, by watching it do so on the meta device.

    While it is entered, it records each copy of a `source` as a `Conversion`. A view needs no record: it shares the
    storage of its source, and its strides say the rest.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.conversions: list[Conversion] = []
        self._owners: dict[UntypedStorage, tuple[str, torch.Size]] = {}  # the name and the shape of each

    def source(self, name: str, t: Tensor) -> Tensor:
        """Return ``t``, a contiguous tensor on the meta device, which stands for the tensor ``name`` from now on."""
        self._owners[t.untyped_storage()] = name, t.shape
        return t

    def name_of(self, t: Tensor) -> str:
        """The name of the source or the conversion that ``t`` is. Raises ``ValueError`` if it has other numbers."""
        name, shape = self._owners.get(t.untyped_storage(), ("", None))
        return name if t.shape == shape and t.is_contiguous() else self._join([t], 0).name

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is aten.clone.default:
            parts, dim = [args[0]], 0
        elif func in (aten.cat.default, aten.stack.default):
            dim = args[1] if len(args) > 1 else kwargs.get("dim", 0)
            parts = [t.unsqueeze(dim) for t in args[0]] if func is aten.stack.default else args[0]
        elif func._schema.is_mutable:
            raise ValueError(f"a tensor is changed by {func}")
        else:
            return func(*args, **kwargs)
        conversion = self._join(parts, dim)
        return self.source(conversion.name, torch.empty(conversion.shape, device="meta"))

    def _join(self, parts: list[Tensor], dim: int) -> Conversion:
        if not all(t.dim() and t.untyped_storage() in self._owners for t in parts):
            raise ValueError("a tensor is computed, and not only cut or joined")
        views = [
            StridedView(self._owners[t.untyped_storage()][0], tuple(t.shape), t.stride(), int(t.storage_offset()))
            for t in parts
        ]
        self.conversions.append(Conversion(f"#{len(self.conversions)}", views, dim % parts[0].dim()))
        return self.conversions[-1]


PEFT_PREFIX = "base_model.model."
"""What the keys of a ``PeftModel`` have before those of the model inside."""


class Introduction(TypedDict, total=False):
    """The fields of `frames.Hello` that say what a worker trains."""

    layout: Layout
    description: ModelDescription
    problem: str
    method: str
    default: str
    optimizer: str
    optimizer_name: str
    device: str
    warning: str
    is_adapter: bool
    may_repeat: bool
    files: LocalFiles


def task_hello(problem: Problem) -> Introduction:
    """The introduction of a worker of a task."""
    return {"problem": repr(problem), "layout": task_layout(problem)}


def module_hello(model: nn.Module) -> Introduction:
    """The introduction of a worker that trains a script's ``model``."""
    dtypes = [str(p.dtype) for p in model.parameters() if p.requires_grad]
    try:
        description = describe(unwrapped(model))
    except Exception as error:  # of other libraries, in any of their versions: training does not depend on them
        WORKER.warning(
            f"the run will write no files for from_pretrained ({error}): load its model.pt into the model, by "
            "load_state_dict(..., strict=False), and call save_pretrained"
        )
        description = ModelDescription()
    devices = {p.device for p in model.parameters()}
    is_sharded = any(hasattr(p, "to_local") for p in model.parameters())  # it may compute on a GPU and rest on the CPU
    return {
        "layout": layout_of(model),
        "description": description._replace(dtypes=dtypes),
        "device": describe_devices(devices),
        "warning": "" if is_sharded else unused_gpu(devices),
        "is_adapter": adapts_pretrained(model),
    }


def adapts_pretrained(model: nn.Module) -> bool:
    """Whether PEFT has put adapters into a model that transformers or diffusers have loaded from files."""
    modules = [vars(module) for module in model.modules()]
    names = (own.get("name_or_path") or getattr(own.get("_internal_dict"), "_name_or_path", "") for own in modules)
    return any("peft_config" in own for own in modules) and any(names)


def describe(model: Any) -> ModelDescription:
    """The description of the files of ``model``, a module without wrappers. It has no dtypes.

    Raises ``ValueError`` for a model of these libraries whose files they compute from its tensors.
    """
    if _is_a(model, "peft", "PeftModel"):
        return _adapter(model, model.active_adapter, model.get_base_model(), "")
    if not _is_a(model, "transformers", "PreTrainedModel"):
        return _with_pretrained_parts(model)
    if getattr(model, "_hf_peft_config_loaded", False):  # by `add_adapter`
        return _adapter(model, model.active_adapters()[0], model, PEFT_PREFIX)
    if getattr(model, "hf_quantizer", None) is not None:
        raise ValueError("it is quantized")
    return _pretrained(model)


def _is_a(model: nn.Module, package: str, name: str) -> bool:
    return any(cls.__name__ == name and cls.__module__.startswith(f"{package}.") for cls in type(model).__mro__)


def _uncompiled(key: str) -> str:
    """A key without the wrappers of compiled modules."""
    return key.replace("_orig_mod.", "")


def _keys(model: nn.Module) -> dict[str, str]:
    """Each key under which the model saves a tensor, with the key that the tensor has at the host. They differ if a
    hook renames keys, and for all but the first of tied tensors."""
    names = {id(t): _uncompiled(name) for name, t in (*model.named_buffers(), *model.named_parameters())}
    return {_uncompiled(key): names.get(id(t), key) for key, t in model.state_dict(keep_vars=True).items()}


def _class_name(model: nn.Module) -> str:
    """The name of the model's class, before ``fully_shard`` has replaced it."""
    return type(model).__name__.removeprefix("FSDP")


def _stand_ins(model: nn.Module) -> dict[str, Tensor]:
    """The model's ``state_dict`` on the meta device. A sharded tensor has its whole shape there."""
    state = model.state_dict()
    return {_uncompiled(key): torch.empty(getattr(t, "shape", ()), device="meta") for key, t in state.items()}


def _pretrained(model: Any) -> ModelDescription:
    """As ``PreTrainedModel.save_pretrained``."""
    config = copy.deepcopy(model.config)
    config.dtype, config.architectures = str(model.dtype).removeprefix("torch."), [_class_name(model)]
    with tempfile.TemporaryDirectory() as folder:
        if model._auto_class is not None:
            sys.modules["transformers.dynamic_module_utils"].custom_object_save(model, folder, config=config)
        config.save_pretrained(folder)
        text = Path(folder, "config.json").read_text("utf-8")
        code = [(path.name, path.read_bytes().decode()) for path in sorted(Path(folder).glob("*.py"))]
    generation = ""
    if model.can_generate():
        settings = copy.deepcopy(model.generation_config)
        settings.compile_config = None
        generation = settings.to_json_string()
    names, recorder = _saved_keys(model), CopyRecorder()
    try:
        names = _original_names(model, names, recorder)
    except Exception as error:  # of transformers, in any of its versions
        recorder = CopyRecorder()
        WORKER.warning(
            f"the run's files will be like those of save_pretrained(save_original_format=False) ({error}): for the names "
            "of the hub, load model.pt into the model, and call save_pretrained"
        )
    origins = [(name, key) for name, key in names.items() if name != key]
    return ModelDescription((), "transformers", [*names.items()], text, generation, code, recorder.conversions, origins)


def _saved_keys(model: Any) -> dict[str, str]:
    """Those `_keys` that transformers saves. A tied tensor is left out only if loading ties it again."""
    keys, ties = _keys(model), getattr(model, "all_tied_weights_keys", None) or {}
    ignored = getattr(model, "_keys_to_ignore_on_save", None) or ()
    return {name: key for name, key in keys.items() if name not in ignored and keys.get(ties.get(name, "")) != key}


def _original_names(model: Any, keys: dict[str, str], recorder: CopyRecorder) -> dict[str, str]:
    """Turn `_saved_keys` into the names that the hub's files have. transformers renames, cuts and joins tensors when it
    loads them, and undoes that here. The ``recorder`` learns how."""
    stand_ins = _stand_ins(model)
    state = {name: recorder.source(key, stand_ins[name]) for name, key in keys.items()}
    with recorder:
        saved = sys.modules["transformers.core_model_loading"].revert_weight_conversion(model, state)
    return {name: recorder.name_of(t) for name, t in saved.items()}


def _with_pretrained_parts(model: nn.Module) -> ModelDescription:
    """The description of any module. If it contains models of transformers, the host's ``--weights`` may be theirs."""
    recorder, origins, outer = CopyRecorder(), list[tuple[str, str]](), list[str]()
    for path, part in model.named_modules():
        if _is_a(part, "transformers", "PreTrainedModel") and not path.startswith(tuple(outer)):
            outer.append(f"{path}.")
            with contextlib.suppress(Exception):  # the worker then uploads these tensors
                keys = {name: _uncompiled(f"{path}.{key}") for name, key in _saved_keys(part).items()}
                origins += [
                    (name, key) for name, key in _original_names(part, keys, recorder).items() if keys.get(name) != key
                ]
    return ModelDescription(conversions=recorder.conversions, origins=origins)


def _adapter(model: Any, adapter: str, base: nn.Module, prefix: str) -> ModelDescription:
    """As ``PeftModel.save_pretrained`` of one adapter. ``prefix`` is added to the names of its tensors.

    Parameters that are trained beside the adapter are saved with it: PEFT loads each key that the model has.
    """
    config = copy.deepcopy(model.peft_config[adapter])
    if config.is_prompt_learning:
        raise ValueError(f"PEFT computes the file of a {type(config).__name__} from the trained tensors")
    keys = _keys(model)
    # PEFT selects and renames these, and so shows what it would do to the tensors, without gathering any shards
    tokens = _stand_ins(model)
    sources = {id(token): keys[name] for name, token in tokens.items()}
    # it warns that it adds the embeddings, as after tokens were added
    with warnings.catch_warnings(action="ignore"), _local_base(model.peft_config[adapter], base):
        selected = sys.modules["peft"].get_peft_model_state_dict(model, tokens, adapter)
    if computed := [name for name, token in selected.items() if id(token) not in sources]:
        raise ValueError(f"PEFT computes {computed[0]} from the trained tensors")
    names = {name: sources[id(token)] for name, token in selected.items()}
    rest = {_uncompiled(name) for name, p in model.named_parameters() if p.requires_grad} - set(names.values())
    if others := sorted(key for key in rest if set(key.split(".")) & set(model.peft_config) - {adapter}):
        raise ValueError(f"{others[0]} is trained, and belongs to another adapter than {adapter!r}")
    names |= {name: key for name, key in keys.items() if key in rest}
    config.inference_mode = True
    config.base_model_name_or_path = config.base_model_name_or_path or getattr(base, "name_or_path", None) or None
    mapping = {"base_model_class": _class_name(base), "parent_library": type(base).__module__}
    with tempfile.TemporaryDirectory() as folder:
        config.save_pretrained(folder, auto_mapping_dict=None if config.task_type else mapping)
        text = Path(folder, "adapter_config.json").read_text("utf-8")
    return ModelDescription((), "peft", [(prefix + name, key) for name, key in names.items()], text)


@contextlib.contextmanager
def _local_base(config: Any, base: nn.Module) -> Iterator[None]:
    """A context in which an adapter's ``config`` names its ``base`` by a folder of this machine, or not at all.

    PEFT compares the size of the vocabulary with that in the base's ``config.json``. For a name it would ask the hub.
    """
    name = folder = config.base_model_name_or_path
    if name and not os.path.isfile(os.path.join(name, "config.json")):
        found = None
        with contextlib.suppress(ValueError):  # it is no name of a repository
            found = sys.modules["huggingface_hub"].try_to_load_from_cache(name, "config.json")
        folder = os.path.dirname(found) if isinstance(found, str) else None
        if folder is None and hasattr(getattr(base, "config", None), "vocab_size"):
            WORKER.warning(
                f"{name} is not in the hub's default cache, so the run cannot tell whether tokens were added, and its "
                "adapter will lack frozen embeddings: if you have added tokens, load the base model from a folder"
            )
    config.base_model_name_or_path = folder
    try:
        yield
    finally:
        config.base_model_name_or_path = name
