"""The output of a server never blocks it."""

import os
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO, TextIO

import pytest

from offbeat._base.log import SERVER, Lines, lines_to
from offbeat.cli import display
from offbeat.cli.display import unblocked_output
from tests.support.runs import wait_until
from tests.support.terminals import Terminal

Pipe = tuple[BinaryIO, TextIO]


@pytest.fixture
def pipe() -> Iterator[Pipe]:
    read_end, write_end = os.pipe()
    with open(read_end, "rb") as reader, open(write_end, "w") as writer:
        yield reader, writer


def test_lines_wait_while_nothing_reads_them(pipe: Pipe, monkeypatch: pytest.MonkeyPatch) -> None:
    """They are far more than a pipe holds. The newest are written in order, and the others are counted."""
    reader, writer = pipe
    monkeypatch.setattr(sys, "stderr", writer)
    monkeypatch.setattr(display, "WAITING", 100)
    monkeypatch.setattr(display, "PATIENCE", 120.0)
    with ThreadPoolExecutor(1) as pool:
        with unblocked_output(), lines_to(Lines("%(message)s")):
            for number in range(1000):
                SERVER.info(f"{number} {'.' * 2000}")
            output = pool.submit(reader.read)
        writer.close()
        lines = [line.split() for line in output.result().decode().splitlines()]
    numbers = [int(words[0]) for words in lines if words[0].isdecimal()]
    dropped = sum(int(words[1]) for words in lines if words[0] == "offbeat:")
    assert (numbers, numbers[-100:]) == (sorted(numbers), list(range(900, 1000)))
    assert 0 < dropped == 1000 - len(numbers)


def test_a_process_ends_although_its_output_is_blocked(pipe: Pipe, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stderr", pipe[1])
    monkeypatch.setattr(display, "PATIENCE", 0.01)
    with unblocked_output():
        print("." * (1 << 21), file=sys.stderr)
    assert sys.stderr is pipe[1]
    assert pipe[0].read((1 << 21) + 1).endswith(b".\n")


def test_the_end_of_the_reader_is_raised(pipe: Pipe, monkeypatch: pytest.MonkeyPatch) -> None:
    """A server learns by it that its launcher has died."""
    monkeypatch.setattr(sys, "stdout", pipe[1])
    pipe[0].close()
    with unblocked_output(), pytest.raises(BrokenPipeError):
        wait_until(lambda: print("a status"), "the error")


DIVERGES_AND_TALKS = """
import pathlib, torch, offbeat as ob
model = torch.nn.Linear(2, 1)
replica = ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1))
for step in replica.steps(100_000):
    is_tamed = replica.worker.method.scale < 1
    (model(torch.ones(2)).square().sum() * (1.0 if is_tamed else torch.nan)).backward()
    replica.step()
    if is_tamed:
        print(("#" * 1000 + "\\n") * 300)
        pathlib.Path("printed").touch()
        replica.stop()
"""


@pytest.mark.skipif(sys.platform == "win32", reason="its console has no Ctrl-S")
def test_a_run_trains_while_its_terminal_is_paused_and_its_last_lines_mention_a_rollback(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(DIVERGES_AND_TALKS)
    with Terminal([sys.executable, "-m", "offbeat", "launch", "--workers", "1", "train.py"], tmp_path) as terminal:
        terminal.wait_for(r"\d steps, ")
        os.write(terminal._screen, b"\x13")  # Ctrl-S
        wait_until((tmp_path / "printed").exists, "more output than a pipe holds")
        os.write(terminal._screen, b"\x11")
        assert "the run has rolled back once" in terminal.wait().rpartition("model: ")[2]
