"""Run tests with the lowest version of each dependency that pyproject.toml allows.

    python tests/project/lowest.py [ARGUMENTS OF PYTEST]

The versions are installed into build/lowest, and take the place of the environment's. torch stays as it is, because
it is large: the CI calls this in an environment that has the lowest one.
"""

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TESTS = ["tests/base", "tests/kernels", "tests/runtime/protocol", "tests/cli", "tests/replica/test_first.py"]
TESTS += ["tests/shared_steps/test_packing.py", "tests/shared_steps/test_inputs.py"]
"""Together they use each dependency, and share steps whose jobs carry their tensors."""


def lowest() -> list[str]:
    """Each dependency except torch, pinned to its lower bound."""
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["dependencies"]
    return [each.replace(">=", "==") for each in dependencies if not each.startswith("torch>=")]


def main(arguments: list[str]) -> int:
    folder = ROOT / "build" / "lowest"
    shutil.rmtree(folder, ignore_errors=True)
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-warn-conflicts"]
    subprocess.run([*pip, "--target", str(folder), *lowest()], check=True)
    path = os.pathsep.join(filter(None, (str(folder), os.environ.get("PYTHONPATH"))))
    pytest = [sys.executable, "-m", "pytest", "-W", "ignore::DeprecationWarning", "-m", "not matrix"]
    return subprocess.run([*pytest, *TESTS, *arguments], cwd=ROOT, env=os.environ | {"PYTHONPATH": path}).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
