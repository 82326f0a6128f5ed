"""Help texts need no torch, and simulations need nothing that only POSIX systems have."""

from __future__ import annotations

import inspect
import os
import runpy
import subprocess
import sys

import pytest
import torch

import offbeat as ob
from offbeat import cli
from offbeat.runtime.rendezvous import Rendezvous, require_posix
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
        + "assert {'DanaZero', 'simulate', '__version__'} <= {*dir(offbeat)}\n"
        + "assert offbeat.trace.Trace is offbeat.Trace\nfrom offbeat import *\nassert simulate is offbeat.simulate"
    )
    with pytest.raises(AttributeError, match="module 'offbeat' has no attribute 'nonsense'"):
        ob.nonsense  # noqa: B018


def test_a_method_can_be_read_before_any_other_use() -> None:
    run_python("from offbeat.names import read\nassert read('ASGD()').lr")


def test_the_overview_shows_the_docstrings_of_the_commands() -> None:
    for name, entry in cli.COMMANDS.items():
        assert inspect.getdoc(entry.load()) == entry.about, name


WITHOUT_POSIX = """
import os, select, signal, sys
import multiprocessing.connection, multiprocessing.sharedctypes, torch, sklearn.datasets, tyro, rich.live  # they support Windows
for name in ("fcntl", "resource", "pwd", "grp", "termios", "tty", "posix", "readline"):
    sys.modules[name] = None
lacking = ("fork", "forkpty", "register_at_fork", "sched_getaffinity", "sched_yield", "getuid", "geteuid", "getpgid", "killpg", "setsid",
           "memfd_create", "posix_fallocate", "mkfifo")
for where, names in ((os, lacking), (signal, ("SIGKILL", "SIGHUP", "SIGCHLD", "SIGALRM", "pthread_sigmask", "setitimer")), (select, ("poll", "epoll"))):
    for name in {*names} & {*vars(where)}:
        delattr(where, name)
sys.platform = "win32"

import offbeat as ob
run = ob.simulate(ob.methods.DanaZero(lr=0.05), ob.tasks.Digits(), ob.Cluster(workers=4), gradients=40)
assert len(run.trace) == 40
ob.simulate(ob.LocalSGD(), ob.tasks.Quadratic(), ob.Cluster(workers=2), gradients=20)
from offbeat import cli
assert cli.main(["methods"]) == 0
assert cli.main(["simulate", "--task", "quadratic", "--gradients", "20", "--out", sys.argv[1]]) == 0
"""


def test_the_simulator_runs_on_a_system_without_posix(tmp_path: object) -> None:
    """Such as Windows. The script first removes from the standard library what only POSIX systems have."""
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT_POSIX, f"{tmp_path}/run"],
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.skipif(os.name != "posix", reason="this system has no real runs")
def test_real_runs_are_refused_on_other_systems(monkeypatch: pytest.MonkeyPatch) -> None:
    require_posix()
    with monkeypatch.context() as patch:
        patch.setattr(os, "name", "nt")
        for start in (require_posix, lambda: Rendezvous.read({}), lambda: ob.Replica(torch.nn.Linear(1, 1), ob.ASGD())):
            with pytest.raises(OSError, match="real runs need Linux or macOS, and this is 'nt'") as refused:
                start()
            assert "the simulator" in str(refused.value)


def test_the_fake_device_can_be_imported_with_a_torch_that_lacks_its_classes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such as 2.6, the oldest that is promised."""
    for name in "_DummyBackendModule", "_DummyPrivateUse1Hook", "_setup_privateuseone_for_python_backend":
        monkeypatch.delattr(f"torch.utils.backend_registration.{name}", raising=False)
    module = runpy.run_path(str(ROOT / "tests/support/fake_device.py"))
    assert (module["AVAILABLE"], module["install"]().type) == (False, "meta")
