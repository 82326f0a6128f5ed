"""Finds and names the GPUs that torch can use on this machine, and explains why a model is on the CPU despite a GPU."""

import contextlib
import os
import platform
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import torch

from ..._base.machine import kernel_text
from ..._base.switches import is_on

AND = " + "
"""Separates the devices of a model in the text of `describe_devices`."""
ALLOW_CPU = "OFFBEAT_ALLOW_CPU"
DRIVERS = {"12": 525, "13": 580}
"""The oldest driver of NVIDIA for each major version of CUDA."""
AMD_MEMORY = 3 << 30
"""Bytes of its own from which a GPU of AMD is taken for a card. One inside a processor usually has less."""
INSTALL = "as pytorch.org/get-started shows"


def usable_gpus() -> tuple[str, list[str]]:
    """The variable that selects GPUs on this machine, and its value for each GPU on which torch can compute.

    ``device_count`` alone also counts those whose driver is too old, and those for which torch has no kernels.
    """
    if torch.cuda.is_available():
        return _variable("cuda"), [_number("cuda", k) for k in _with_kernels()]
    count = torch.xpu.device_count() if torch.xpu.is_available() else 0
    return _variable("xpu"), [_number("xpu", k) for k in range(count)]


def _variable(kind: str) -> str:
    if kind == "xpu":
        return "ZE_AFFINITY_MASK"
    return "HIP_VISIBLE_DEVICES" if "HIP_VISIBLE_DEVICES" in os.environ else "CUDA_VISIBLE_DEVICES"


def _number(kind: str, index: int) -> str:
    """What the machine calls the GPU that has this ``index`` among those that the process sees."""
    visible = os.environ.get(_variable(kind), "").replace(",", " ").split()
    return visible[index] if index < len(visible) else str(index)


def _with_kernels() -> list[int]:
    """The indices of the CUDA or ROCm devices for which this build of torch has code."""
    indices = list(range(torch.cuda.device_count()))
    built = torch.cuda.get_arch_list() if torch.version.cuda or torch.version.hip else []
    if not built:
        return indices
    if torch.version.hip:  # a build may name families of GPUs, so the list counts only if it has one of these
        known = [k for k in indices if torch.cuda.get_device_properties(k).gcnArchName.partition(":")[0] in built]
        return known or indices
    codes = [(kind, divmod(int(number), 10)) for kind, number in re.findall(r"(sm|compute)_(\d+)", " ".join(built))]

    def runs(capability: tuple[int, int]) -> bool:
        # machine code runs on later GPUs of its generation, and the driver compiles "compute" code for all later ones
        return any(code <= capability and (kind == "compute" or code[0] == capability[0]) for kind, code in codes)

    return [k for k in indices if runs(torch.cuda.get_device_capability(k))]


def describe_devices(devices: Iterable[torch.device]) -> str:
    """The devices of a model as users read them, such as "cuda:0, RTX 4070" or "cpu".

    A GPU has the number that the machine gives it, because a worker that sees only one GPU calls it number 0.
    """
    return AND.join(sorted(map(_described, set(devices))))


def _described(device: torch.device) -> str:
    if device.type in ("cuda", "xpu"):
        name = getattr(torch, device.type).get_device_name(device)
        name = re.sub(r"^(NVIDIA (GeForce )?|AMD )|\((R|TM)\)", "", name)
        return f"{device.type}:{_number(device.type, device.index or 0)[:12]}, {name}"
    if device.type == "mps":
        with contextlib.suppress(AttributeError):  # an older torch does not tell the name
            return f"mps, {torch.backends.mps.get_name()}"
    return device.type


def unused_gpu(devices: Iterable[torch.device]) -> str:
    """A warning with the cure if a model with these ``devices`` is on the CPU although the machine has a GPU; else an
    empty text. Raises ``ValueError`` unless ``OFFBEAT_ALLOW_CPU`` is 0, 1 or not set."""
    is_hidden = os.environ.get(_variable("cuda")) in ("", "-1")
    if is_on(ALLOW_CPU) or is_hidden or any(device.type != "cpu" for device in devices) or not (reason := _reason()):
        return ""
    return f"the model is on the CPU, although {reason}. If that is intended, set {ALLOW_CPU}=1"


def _reason() -> str:
    """Which GPU this machine has, why the script does not use it, and the cure; empty if none is found."""
    for kind, module in ("cuda", torch.cuda), ("xpu", torch.xpu), ("mps", torch.backends.mps):
        if module.is_available():
            return (
                f'its machine has a GPU: call model.to("{kind}") before you create the Replica, and move the data too'
            )
    version = f"torch {torch.__version__}"
    if sys.platform == "darwin" and platform.machine() == "arm64":
        if not torch.backends.mps.is_built():
            return f"this Mac has a GPU: {version} is built without MPS. Install another build, {INSTALL}"
        return (
            f"this Mac has a GPU: {version} cannot use it on macOS {platform.mac_ver()[0]}. Update macOS, or install an "
            "older torch"
        )
    if card := _nvidia_card():
        name, driver = card
        if not torch.version.cuda:
            return (
                f"its machine has an {name}: {version} is built without CUDA, as is the one that pip installs on "
                f"Windows by default. Uninstall it, and install a build for CUDA, {INSTALL}"
            )
        if driver < (oldest := DRIVERS.get(torch.version.cuda.partition(".")[0], 0)):
            return (
                f"its machine has an {name}: its driver has version {driver}, and {version} needs {oldest} or newer. "
                f"Update the driver (for WSL, in Windows), or install a build for an older CUDA, {INSTALL}"
            )
        return (
            f"its machine has an {name}: {version} cannot use it. For the reason, run "
            'python -c "import torch; torch.cuda.init()"'
        )
    if _has_amd_card():
        if torch.version.hip:
            return f"its machine has a GPU of AMD: {version} cannot use it. Check that rocminfo lists it for this user"
        return f"its machine has a GPU of AMD: {version} is built without ROCm. Install a build for ROCm, {INSTALL}"
    return ""


def _nvidia_card() -> tuple[str, int] | None:
    """The name of the first GPU of NVIDIA, and the major version of its driver. The driver's own program tells them,
    whatever torch was built for."""
    if (program := shutil.which("nvidia-smi")) is None:
        return None
    query = [program, "--query-gpu=name,driver_version", "--format=csv,noheader"]
    try:
        text = subprocess.run(query, stdin=subprocess.DEVNULL, capture_output=True, timeout=10, check=True).stdout
    except OSError, subprocess.SubprocessError:
        return None
    found = re.match(r"(?:NVIDIA )?(.+), (\d+)\.", text.decode(errors="replace"))
    return (f"NVIDIA {found[1]}", int(found[2])) if found else None


def _has_amd_card(root: Path = Path("/")) -> bool:
    """Whether Linux offers a graphics card of AMD for computing.

    ``root`` is the folder that contains ``dev`` and ``sys``.
    """
    sizes = (kernel_text(file).strip() for file in root.glob("sys/class/drm/card*/device/mem_info_vram_total"))
    return (root / "dev/kfd").exists() and any(size.isdigit() and int(size) >= AMD_MEMORY for size in sizes)
