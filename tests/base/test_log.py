"""Where log lines go: to `logging`, or to the standard error if the script has configured nothing."""

import io
import logging
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from offbeat._base.log import SERVER, STAMPED, TREE, WORKER, Lines, Unconfigured, lines_to, show_by_default

pytestmark = [pytest.mark.quick, pytest.mark.portable]


@contextmanager
def without_configuration() -> Iterator[None]:
    """Remove the handlers of the test runner, so that `logging` is as in a script that configures nothing."""
    root = logging.getLogger()
    before = root.handlers[:], TREE.handlers[:], TREE.level
    root.handlers.clear()
    TREE.handlers.clear()
    try:
        yield
    finally:
        root.handlers[:], TREE.handlers[:] = before[:2]
        TREE.setLevel(before[2])


def test_a_script_that_configures_nothing_sees_all_lines(capsys: pytest.CaptureFixture[str]) -> None:
    with without_configuration():
        show_by_default()
        show_by_default()  # a second replica calls it again
        WORKER.info("worker 0 has joined: %s")
        WORKER.warning("worker 1 is lost")
        assert not logging.getLogger().handlers
    assert capsys.readouterr().err == "offbeat: worker 0 has joined: %s\noffbeat: worker 1 is lost\n"


@pytest.mark.parametrize("late", [False, True])
def test_the_configuration_of_a_script_applies(capsys: pytest.CaptureFixture[str], late: bool) -> None:
    """Its handlers, format and level count, whether it sets them before its replica is created or afterwards."""
    stream = io.StringIO()
    with without_configuration():
        if late:
            show_by_default()
        logging.basicConfig(stream=stream, format="%(levelname)s %(name)s %(message)s", level=logging.WARNING)
        show_by_default()
        WORKER.warning("one")
        WORKER.info("two")
        SERVER.warning("three")
        assert not any(isinstance(handler, Unconfigured) for handler in TREE.handlers)
    assert stream.getvalue() == "WARNING offbeat.worker one\nWARNING offbeat.server three\n"
    assert capsys.readouterr().err == ""


def test_a_script_can_turn_log_lines_off(capsys: pytest.CaptureFixture[str]) -> None:
    with without_configuration():
        TREE.setLevel(logging.ERROR)
        show_by_default()
        WORKER.warning("one")
    assert capsys.readouterr().err == ""


def test_lines_to_changes_logging_only_inside_its_context(capsys: pytest.CaptureFixture[str]) -> None:
    before = TREE.handlers[:], TREE.level, TREE.propagate
    with lines_to(Lines(STAMPED)):
        SERVER.info("worker 0 has joined")
        SERVER.debug("nothing")
    line = capsys.readouterr().err
    assert line[2:3] + line[5:6] + line[8:] == ":: offbeat: worker 0 has joined\n"
    assert (TREE.handlers, TREE.level, TREE.propagate) == before


@pytest.mark.parametrize("end", [OSError(28, "No space left on device"), ValueError("I/O operation on closed file")])
def test_a_line_that_cannot_be_written_is_dropped(monkeypatch: pytest.MonkeyPatch, end: Exception) -> None:
    class Broken(io.StringIO):
        def write(self, text: str) -> int:
            raise end

    monkeypatch.setattr(sys, "stderr", Broken())
    with lines_to(Lines()):
        WORKER.warning("this line is dropped")


def test_the_log_module_works_by_itself() -> None:
    """A process that only watches a run uses it without the rest of the library, which would import torch."""
    code = "import logging; logging.basicConfig(); from offbeat._base import log; log.WORKER.warning('one')"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=300, check=True)
    assert done.stderr == "WARNING:offbeat.worker:one\n"


def test_no_handler_gets_control_characters(caplog: pytest.LogCaptureFixture) -> None:
    SERVER.warning("%s\n\tnext", "\x1b[31mred\r\x9b\u202e\udcff\ud800")
    assert caplog.messages == ["\\x1b[31mred\\r\\x9b\\u202e\\udcff\\ud800\n\tnext"]
