"""The stubs of the package, which type checkers and ``lazy_loader`` read."""

import importlib
import inspect
import pkgutil
import subprocess
import sys
import tomllib
from pathlib import Path

import offbeat as ob
from offbeat.core.compression import Codec
from offbeat.core.fragments import Merge

ROOT = Path(ob.__file__).parent
KINDS = ob.Method, ob.Correction, Merge, Codec, ob.Fragmentation


def test_the_stubs_list_every_method_and_every_part_of_one() -> None:
    defined = []
    for info in pkgutil.iter_modules(ob.methods.__path__):
        module = importlib.import_module(f"offbeat.methods.{info.name}")
        for name, cls in inspect.getmembers(module, inspect.isclass):
            is_public = f"{cls.__module__}.".startswith(f"{module.__name__}.") and not name.startswith("_")
            if is_public and issubclass(cls, KINDS) and not inspect.isabstract(cls):
                defined.append(name)
                assert getattr(ob, name) is getattr(ob.methods, name) is cls
    assert sorted([*defined, "all_methods", "find"]) == ob.methods.__all__


def test_the_package_is_installed_with_its_types() -> None:
    """This includes the marker ``py.typed`` and the stubs."""
    project = tomllib.loads((ROOT.parents[1] / "pyproject.toml").read_text("utf-8"))
    installed = {
        path for pattern in project["tool"]["setuptools"]["package-data"]["offbeat"] for path in ROOT.glob(pattern)
    }
    assert {ROOT / "py.typed", *ROOT.rglob("*.pyi")} <= installed
    assert all(path.is_file() for path in installed)


SCRIPT = """
import torch
from torch import nn
import offbeat as ob
from offbeat.methods import GEM

model = nn.Linear(2, 1)
replica = ob.Replica(model, ob.methods.DanaZero(lr=0.05))
run = ob.simulate(ob.SlowMo(ob.Local(ob.Adam())), ob.tasks.Digits(), ob.Cluster(4), gradients=100)
reveal_type(ob.methods.DanaZero(lr=0.05))
reveal_type(ob.DanaZero(lr=0.05).momentum)
reveal_type(GEM)
reveal_type(ob.methods.find("gem"))
reveal_type(replica)
reveal_type(replica.step)
reveal_type(run)
reveal_type(run.summary())
ob.methods.DanaZero(learning_rate=0.05)
ob.DanaZeroo()
ob.simulate(ob.tasks.Digits(), ob.methods.GEM(), gradients=1)
"""

REVEALED = [
    "offbeat.methods.dana.DanaZero",
    "float",
    "def (",
    "type[offbeat.core.method.Method]",
    "offbeat.replica.replica.Replica",
    "def (",
    "offbeat.simulator.run.Run",
    "dict[str, float]",
]

ERRORS = [
    'Unexpected keyword argument "learning_rate" for "DanaZero"',
    'Module has no attribute "DanaZeroo"',
    'Argument 1 to "simulate" has incompatible type "Digits"; expected "Method"',
    'Argument 2 to "simulate" has incompatible type "GEM"; expected "Problem"',
]


def test_a_type_checker_knows_the_methods(tmp_path: Path) -> None:
    """It also finds errors in a script. The types of torch are left out, because reading them takes a minute."""
    (tmp_path / "script.py").write_text(SCRIPT)
    (tmp_path / "mypy.ini").write_text(
        f"[mypy]\nstrict = True\nmypy_path = {ROOT.parent}\nfollow_imports = silent\n"
        "[mypy-torch.*,numpy.*,sklearn.*,matplotlib.*,PIL.*,sacrebleu.*]\nfollow_imports = skip\nignore_missing_imports = True\n"
    )
    output = subprocess.run(
        [sys.executable, "-m", "mypy", "script.py"], cwd=tmp_path, capture_output=True, text=True, timeout=300
    ).stdout
    lines = [line.partition(": ")[2] for line in output.splitlines() if line.startswith("script.py")]
    revealed = [line.partition('Revealed type is "')[2] for line in lines if "Revealed type" in line]
    revealed = [type_.replace("builtins.", "") for type_ in revealed]  # which older versions of mypy add
    assert len(revealed) == len(REVEALED), output
    assert all(type_.startswith(expected) for type_, expected in zip(revealed, REVEALED, strict=True)), output
    assert not any(type_.startswith("Any") for type_ in revealed)
    errors = [line for line in lines if line.startswith("error: ")]
    assert [any(expected in error for error in errors) for expected in ERRORS] == [True] * len(ERRORS), output
    assert len(errors) == len(ERRORS), output
