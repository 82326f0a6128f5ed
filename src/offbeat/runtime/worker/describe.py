"""How a worker describes its model to a host.

transformers and PEFT are asked under which names and with which configuration they would save it.
Neither is imported here. If the model is of one of their classes, the script has imported it.
"""

from __future__ import annotations

import copy
import sys
import tempfile
from pathlib import Path
from typing import Any, TypedDict

import torch
from torch import nn

from ..._base.log import WORKER
from ...core.problem import Problem
from ...model.layout import Layout, layout_of, task_layout, unwrapped
from ..protocol.description import ModelDescription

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
    return {"layout": layout_of(model), "description": description._replace(dtypes=dtypes)}


def describe(model: Any) -> ModelDescription:
    """The description of the files of ``model``, a module without wrappers. It has no dtypes.

    Raises ``ValueError`` for a model of these libraries whose files they compute from its tensors.
    """
    if _is_a(model, "peft", "PeftModel"):
        return _adapter(model, model.active_adapter, model.get_base_model(), "")
    if not _is_a(model, "transformers", "PreTrainedModel"):
        return ModelDescription()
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


def _pretrained(model: Any) -> ModelDescription:
    """As ``PreTrainedModel.save_pretrained``. A tied tensor is left out only if loading ties it again."""
    keys, ties = _keys(model), getattr(model, "all_tied_weights_keys", None) or {}
    names = [(name, key) for name, key in keys.items() if name not in ties or keys.get(ties[name]) != key]
    config = copy.deepcopy(model.config)
    config.dtype, config.architectures = str(model.dtype).removeprefix("torch."), [_class_name(model)]
    generation = ""
    if model.can_generate():
        settings = copy.deepcopy(model.generation_config)
        settings.compile_config = None
        generation = settings.to_json_string()
    return ModelDescription((), "transformers", names, config.to_json_string(), generation)


def _adapter(model: Any, adapter: str, base: nn.Module, prefix: str) -> ModelDescription:
    """As ``PeftModel.save_pretrained`` of one adapter. ``prefix`` is added to the names of its tensors.

    Parameters that are trained beside the adapter are saved with it: PEFT loads each key that the model has.
    """
    config = copy.deepcopy(model.peft_config[adapter])
    if config.is_prompt_learning:
        raise ValueError(f"PEFT computes the file of a {type(config).__name__} from the trained tensors")
    keys = _keys(model)
    # PEFT selects and renames these, and so shows what it would do to the tensors, without gathering any shards
    shapes = {_uncompiled(key): getattr(t, "shape", ()) for key, t in model.state_dict().items()}
    tokens = {name: torch.empty(shapes[name], device="meta") for name in keys}
    sources = {id(token): keys[name] for name, token in tokens.items()}
    selected = sys.modules["peft"].get_peft_model_state_dict(model, tokens, adapter, save_embedding_layers=False)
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
