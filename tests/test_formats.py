"""Formats have numbers. Another version is not taken for damage, but refused with both numbers and the cure."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from crew import ServerThread, connect_worker, make_logger, wait_until

import offbeat as ob
from offbeat import cli, formats
from offbeat.cli.command import UsageError, usage_errors
from offbeat.experiment import Comparison
from offbeat.formats import OtherVersion, check
from offbeat.names import read
from offbeat.runtime import snapshot
from offbeat.runtime.host import Host
from offbeat.runtime.io.network import ProcessNetwork
from offbeat.runtime.joining import HostLink
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.handshake import GREETING, NONCE


def test_check_accepts_its_format_refuses_other_versions_and_rejects_the_rest() -> None:
    assert check("offbeat trace 3", "offbeat trace 3", "x")
    for unknown in (
        "offbeat snapshot 3",
        "offbeat trace",
        "offbeat trace -1",
        "offbeat trace 3 4",
        "offbeat trace 3\xa0",
        "",
        None,
        3,
    ):
        assert not check(unknown, "offbeat trace 3", "x")
    with pytest.raises(OtherVersion) as newer:
        check("offbeat trace 12", "offbeat trace 3", "the file x", "7.0.1")
    assert str(newer.value) == (
        f"the file x has the format 'offbeat trace 12', written by offbeat 7.0.1, and offbeat {ob.__version__} knows "
        "'offbeat trace 3': install a newer offbeat, or read it with the version that wrote it, or run again with this one"
    )
    with pytest.raises(OtherVersion, match=r"knows 'offbeat trace 3': read it with the version that wrote it, or run"):
        check("offbeat trace 2", "offbeat trace 3", "the file x")


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of a small run, without a page."""
    monkeypatch.setattr("offbeat.report.page", lambda result, folder: folder)
    assert cli.main(["simulate", "--task", "quadratic", "--gradients", "20", "--out", str(tmp_path / "run")]) == 0
    return tmp_path / "run"


@pytest.mark.parametrize("number", [0, 2, 10])
def test_a_trace_of_another_version_is_refused(run: Path, number: int, capsys: pytest.CaptureFixture[str]) -> None:
    path = run / "trace.jsonl"
    header, *rest = path.read_text().splitlines()
    other = json.loads(header) | {"format": f"offbeat trace {number}"}
    other["versions"] = other["versions"] | {"offbeat": "9.8.7"}
    path.write_text("\n".join([json.dumps(other), *rest]) + "\n")
    with pytest.raises(OtherVersion, match=rf"'offbeat trace {number}', written by offbeat 9\.8\.7, and offbeat"):
        ob.Trace.read(path)
    with pytest.raises(OtherVersion):
        ob.Cluster.from_trace(path)
    capsys.readouterr()
    for command in ("report", "replay"):
        assert cli.main([command, str(run)]) == 2
        message = " ".join(capsys.readouterr().err.split())
        assert f"{path}: it has the format 'offbeat trace {number}'" in message
        assert "the version that wrote it" in message


def test_a_comparison_of_another_version_is_refused(tmp_path: Path) -> None:
    (tmp_path / "comparison.json").write_text('{"format": "offbeat comparison 2"}')
    with pytest.raises(OtherVersion, match=r"'offbeat comparison 2', and offbeat .* knows 'offbeat comparison 1'"):
        Comparison.read(tmp_path)


def renumber(path: Path, number: int) -> None:
    """Give an intact snapshot another version."""
    content = path.read_bytes()
    path.write_bytes(content.replace(formats.SNAPSHOT.encode(), f"offbeat snapshot {number}".encode(), 1))


@pytest.mark.parametrize("number", [0, 1, 10])
def test_a_snapshot_of_another_version_is_not_skipped(tmp_path: Path, number: int) -> None:
    """To resume from the one before it, or to start the run again, would silently lose progress."""
    old, new = (snapshot.write(tmp_path, n, {"x": torch.ones(3)}) for n in (1, 2))
    renumber(new, number)
    log_lines: list[str] = []
    with pytest.raises(OtherVersion, match=f"'offbeat snapshot {number}', and offbeat .* knows '{formats.SNAPSHOT}'"):
        snapshot.newest(tmp_path, make_logger(log_lines))
    assert log_lines == []
    new.write_bytes(b"offbeat snapshot two\n" * 9)  # this is damage
    found = snapshot.newest(tmp_path, make_logger(log_lines))
    assert found is not None
    assert found[0] == old
    assert len(log_lines) == 1


def test_resume_refuses_a_snapshot_of_another_version(tmp_path: Path) -> None:
    renumber(snapshot.write(tmp_path / "snapshots", 1, {"x": torch.ones(3)}), 99)
    host = Host(RunConfig(), "", tmp_path, read, make_logger())
    with pytest.raises(UsageError, match="offbeat snapshot 99"), usage_errors():
        host.resume()
    host.close()


def greeting(number: int) -> bytes:
    """The first bytes that a process with another version of the protocol sends."""
    return f"offbeat protocol {number}".ljust(len(GREETING) - 1).encode() + b"\n" + bytes(NONCE)


@pytest.mark.parametrize("number", [0, 1, 99_999])
def test_a_worker_reports_that_its_host_has_another_protocol(number: int) -> None:
    """It must not take this for a lost connection, which it would try again for a minute."""
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        address = f"127.0.0.1:{listener.getsockname()[1]}"

        def answer() -> None:
            with listener.accept()[0] as sock:
                sock.recv(len(GREETING) + NONCE, socket.MSG_WAITALL)
                sock.sendall(greeting(number))
                sock.recv(1)  # until the other end has gone

        pool.submit(answer)
        network = ProcessNetwork("t" * 16, 20.0)
        with pytest.raises(OtherVersion) as refused:
            HostLink(network, address, "the server")
        network.close()
    assert f"the server at {address} speaks 'offbeat protocol {number}', and" in str(refused.value)
    assert str(refused.value).endswith(f"here '{formats.PROTOCOL}': install the same version of offbeat at both ends")


def test_a_host_refuses_a_worker_with_another_protocol_and_goes_on(serve: Callable[..., ServerThread]) -> None:
    run = serve(RunConfig(ob.methods.ASGD(), workers=1, beat=0.05))
    with socket.create_connection(("127.0.0.1", run.server.port)) as sock:
        sock.sendall(greeting(7))
        assert sock.recv(len(GREETING), socket.MSG_WAITALL) == GREETING  # so the other end can report it as well
        while sock.recv(1000):
            pass
    wait_until(lambda: run.log_lines, "a line in the host's log")
    assert "speaks 'offbeat protocol 7', and offbeat" in run.log_lines[0]
    assert run.log_lines[0].endswith("install the same version of offbeat at both ends: the connection is closed")
    connect_worker(run.rendezvous(0), ob.tasks.Quadratic()).leave(done=True)
    run.join()
    assert run.succeeded
