"""The printed command gives a guest's script the host's arguments, in sh and in PowerShell."""

import json
import os
import shlex
import shutil
import subprocess
import sys

import pytest

from offbeat.cli.display import for_all_shells, for_powershell, for_sh

SHARED = [
    ["--lr", "0.1", "--layers=64,128", "model.depth=3", "-v", "-0.5"],
    ["--data", "C:\\My data\\set 1", "$HOME", "a|b"],
    ["-lr=0.1", "-x:1", "@flags.txt"],
    ["--prompt", "a cat's toy"],
]
APART = [["--config", '{"depth": 3}'], ["it's $5"], ["", "x"], ["C:\\My data\\"]]


def test_usual_arguments_have_no_quotes():
    assert for_all_shells(SHARED[0]) == " ".join(SHARED[0])


@pytest.mark.parametrize("words", SHARED + APART)
def test_sh_reads_the_arguments(words):
    assert shlex.split(for_sh(words)) == words
    assert (for_all_shells(words) is None) == (words in APART)


@pytest.mark.skipif(not shutil.which("pwsh"), reason="PowerShell is not installed")
@pytest.mark.parametrize("style", ["Standard", "Legacy"], ids=["7", "as 5.1"])
def test_powershell_reads_the_arguments(style, tmp_path):
    (tmp_path / "echo.py").write_text("import json, sys; print(json.dumps(sys.argv[1:]))")
    echo = f"& '{sys.executable}' -S echo.py"
    lines = [f"$PSNativeCommandArgumentPassing = '{style}'", *(f"{echo} {for_all_shells(words)}" for words in SHARED)]
    lines += [for_powershell(echo, words) for words in APART]
    (tmp_path / "paste.ps1").write_text("\n".join(lines))
    quiet = os.environ | {"POWERSHELL_TELEMETRY_OPTOUT": "1", "POWERSHELL_UPDATECHECK": "Off"}
    output = subprocess.check_output(["pwsh", "-NoProfile", "-File", "paste.ps1"], cwd=tmp_path, env=quiet, timeout=300)
    assert [json.loads(line) for line in output.splitlines()] == SHARED + APART
