"""Describes the software versions and the hardware, which are stored with measured results."""

import os
import platform
import subprocess
from pathlib import Path

import torch

from .. import __version__

ROOT = Path(__file__).parent.parent.parent.parent


def versions() -> dict[str, str]:
    """The versions of offbeat, torch and Python."""
    return {"offbeat": __version__, "torch": torch.__version__, "python": platform.python_version()}


def checkout(root: Path = ROOT) -> dict[str, str]:
    """The ``commit`` of the checkout at ``root``, and whether its source has changed since. Empty for an installed copy."""

    def git(*words: str) -> str:
        return subprocess.check_output(["git", *words], cwd=root, text=True, stderr=subprocess.DEVNULL, timeout=10)

    if not ((root / ".git").exists() and (root / "src" / "offbeat").is_dir()):
        return {}
    try:
        commit, changes = git("rev-parse", "--short=8", "HEAD").strip(), git("status", "--porcelain", "src")
    except OSError, subprocess.SubprocessError:
        return {}
    return {"commit": f"{commit} with changes" if changes else commit}


def hardware() -> dict[str, str]:
    """This machine's processor, cores and system, and its GPU if it has one."""
    model = platform.processor() or platform.machine()
    if (info := Path("/proc/cpuinfo")).exists():
        names = [
            line.partition(":")[2].strip() for line in info.read_text().splitlines() if line.startswith("model name")
        ]
        model = names[0] if names else model
    found = {"processor": model, "cores": str(os.cpu_count()), "system": f"{platform.system()} {platform.machine()}"}
    if torch.cuda.is_available():
        found["gpu"] = torch.cuda.get_device_name()
    return found
