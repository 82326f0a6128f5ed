"""Kernels load whatever has happened to their cache."""

import importlib.util
import logging
import sys
import tempfile

import numba
import pytest
from numba.core import caching

from offbeat.kernels import cache

pytestmark = pytest.mark.portable


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Compiles the same function anew at each call, as another process would."""
    (file := tmp_path / "kernel.py").write_text("def twice(x):\n    return 2 * x\n")
    monkeypatch.setattr(numba.config, "CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def load():
        spec = importlib.util.spec_from_file_location("kernel_of_a_test", file)
        monkeypatch.setitem(sys.modules, spec.name, module := importlib.util.module_from_spec(spec))
        spec.loader.exec_module(module)
        cache._announce.cache_clear()
        kernel = cache.compiled(module.twice, "int64(int64)")
        assert kernel.ctypes(21) == 42
        return bool(kernel.cache_hits)

    return load


@pytest.fixture
def read_only(monkeypatch):
    """Only offbeat's private folder can be written."""
    ensure = caching._CacheLocator.ensure_cache_path

    def refusing(locator):
        if "offbeat-kernels" not in locator.get_cache_path():
            raise PermissionError
        ensure(locator)

    monkeypatch.setattr(caching._CacheLocator, "ensure_cache_path", refusing)


@pytest.mark.parametrize("files", ["*.nbi", "*.nbc"])
def test_a_damaged_cache_is_replaced(load, tmp_path, files, caplog):
    caplog.set_level(logging.INFO, "offbeat")
    assert [load(), load()] == [False, True]
    for file in tmp_path.rglob(files):
        file.write_bytes(b"")
    assert [load(), load()] == [False, True]
    assert caplog.text.count("compiling the kernels") == 2


def test_a_read_only_install_has_a_private_cache(load, read_only):
    assert [load(), load()] == [False, True]


@pytest.mark.skipif(sys.platform == "win32", reason="each user has temporary files of their own")
def test_no_code_is_loaded_from_a_folder_that_others_can_write_to(load, read_only, tmp_path):
    load()
    next(tmp_path.glob("offbeat-kernels-*")).chmod(0o777)
    assert not load()
