"""Help texts need no torch, and what Windows cannot do is refused there."""

import inspect
import runpy
import subprocess
import sys
from types import SimpleNamespace

import pytest

import offbeat as ob
from offbeat import cli
from offbeat.runtime import rendezvous
from offbeat.runtime.rendezvous import Rendezvous
from tests import ROOT


def run_python(code: str) -> str:
    """Run ``code`` in a new interpreter. Returns its output."""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("words", [["--version"], ["--help"], []])
def test_help_texts_import_no_torch(words: list[str]) -> None:
    heavy = ("torch", "numpy", "matplotlib", "sklearn", "scipy")
    code = f"""
import sys
from offbeat.__main__ import main
sys.argv[1:] = {words}
try:
    main()
except SystemExit as end:
    print("status", end.code)
print([name for name in {heavy} if name in sys.modules])
"""
    lines = run_python(code).splitlines()
    assert lines[-1] == "[]"
    assert lines[-2] == f"status {0 if words else 2}"
    assert (f"offbeat {ob.__version__}" if words == ["--version"] else "  simulate  ") in "  ".join(lines)


def test_the_package_imports_its_names_on_first_use() -> None:
    """In a new interpreter, also by a star import."""
    begin = "import sys, offbeat\nassert 'torch' not in sys.modules\n"
    run_python(
        begin
        + "assert {'DanaZero', 'simulate'} <= {*dir(offbeat)}\n"
        + "assert offbeat.Trace is offbeat.trace.Trace and offbeat.presets.PRESETS\nfrom offbeat import *\nassert simulate is offbeat.simulate"
    )
    with pytest.raises(AttributeError, match=r"offbeat.* attribute .?nonsense"):
        ob.nonsense  # noqa: B018


def test_a_method_can_be_read_before_any_other_use() -> None:
    run_python("from offbeat.names import read\nassert read('ASGD()').lr")


def test_the_overview_shows_the_docstrings_of_the_commands() -> None:
    for name, entry in cli.COMMANDS.items():
        assert inspect.getdoc(entry.load()) == entry.about, name


@pytest.mark.parametrize(
    ("variables", "what"),
    [
        (
            {"SLURM_PROCID": "0", "SLURM_NTASKS": "2", "SLURM_STEP_ID": "0", "SLURM_STEP_NODELIST": "pc"},
            "a job of SLURM",
        ),
        ({"OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "2", "OMPI_COMM_WORLD_LOCAL_SIZE": "2"}, "MPI"),
        ({"OFFBEAT_BACKEND": "nccl"}, "OFFBEAT_BACKEND = 'nccl'"),
    ],
)
def test_clusters_are_refused_on_windows(variables: dict[str, str], what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rendezvous, "sys", SimpleNamespace(platform="win32"))
    assert Rendezvous.read({"OFFBEAT_SERVER": "127.0.0.1:7460"}).servers
    with pytest.raises(ValueError, match=f"{what}.* is not supported on Windows: start the workers with offbeat"):
        Rendezvous.read(variables)


@pytest.mark.parametrize("flag", ["--on ray", "--ranks 2"])
def test_flags_for_clusters_are_refused_on_windows(flag: str, monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    monkeypatch.setattr(rendezvous, "sys", SimpleNamespace(platform="win32"))
    assert cli.main(["launch", *flag.split(), "train.py"]) == 2
    assert f"{flag} is not supported on Windows" in capsys.readouterr().err


def test_the_fake_device_can_be_imported_with_a_torch_that_lacks_its_classes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such as 2.6, the oldest that is promised."""
    for name in "_DummyBackendModule", "_DummyPrivateUse1Hook", "_setup_privateuseone_for_python_backend":
        monkeypatch.delattr(f"torch.utils.backend_registration.{name}", raising=False)
    module = runpy.run_path(str(ROOT / "tests/support/fake_device.py"))
    assert (module["AVAILABLE"], module["install"]().type) == (False, "meta")
