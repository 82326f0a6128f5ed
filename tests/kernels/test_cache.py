"""Kernels are compiled once, and a damaged cache costs no run."""

import importlib.util
import logging
import sys

import numba
import pytest

from offbeat.kernels import compiler, numbers

pytestmark = pytest.mark.portable


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Compiles the same function anew at each call, as another process would."""
    (file := tmp_path / "kernel.py").write_text("def nothing(pointers, numbers):\n    return 0\n")
    monkeypatch.setattr(numba.config, "CACHE_DIR", str(tmp_path / "cache"))

    def load():
        spec = importlib.util.spec_from_file_location("kernel_of_a_test", file)
        monkeypatch.setitem(sys.modules, spec.name, module := importlib.util.module_from_spec(spec))
        spec.loader.exec_module(module)
        numbers._announce_compiling.cache_clear()
        return bool(numbers.compiled_kernel(module.nothing).cache_hits)

    return load


def test_a_kernel_is_compiled_once_and_says_so(load, caplog):
    caplog.set_level(logging.INFO, "offbeat")
    assert [load(), load()] == [False, True]
    assert caplog.text.count("compiling the kernels") == 1


@pytest.mark.parametrize("files", ["*.nbi", "*.nbc"])
def test_a_damaged_cache_leaves_the_work_to_torch_and_names_a_cure_that_works(
    load, tmp_path, files, caplog, monkeypatch
):
    monkeypatch.setattr(compiler, "_results", {})
    load()
    for file in tmp_path.rglob(files):
        file.write_bytes(b"")
    assert compiler._loaded("kernel", load) is None
    assert "set NUMBA_CACHE_DIR to an empty folder" in caplog.text
    monkeypatch.setattr(numba.config, "CACHE_DIR", str(tmp_path / "empty"))
    assert [load(), load()] == [False, True]
