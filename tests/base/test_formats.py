"""Formats have numbers. Another version is not taken for damage, but refused with both numbers and the cure."""

import hashlib
import json
import shutil
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import reduce
from itertools import count
from operator import or_
from pathlib import Path
from typing import Any, get_args

import pytest
import torch

import offbeat as ob
from offbeat import cli
from offbeat._base import formats
from offbeat._base.formats import OtherVersion, check
from offbeat.cli.command import UsageError, usage_errors
from offbeat.experiment import Comparison
from offbeat.host.host import Host
from offbeat.names import read
from offbeat.runtime.net.network import ProcessNetwork
from offbeat.runtime.protocol.accounts.minibatches import Opening
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.wire.framing import GREETING, NONCE
from offbeat.runtime.worker.host_link import HostLink
from offbeat.storage import snapshot
from offbeat.storage.checkpoint import Checkpoint
from offbeat.storage.container import Damaged, head_size
from offbeat.storage.migrations import checkpoints, snapshots, traces
from offbeat.trace import Note, Notice, Rollback, Undo, line
from tests import ROOT
from tests.project.promises import RELEASES
from tests.support.runs import ServerThread, connect_worker, make_logger, wait_until

pytestmark = [pytest.mark.quick, pytest.mark.portable]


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


@pytest.mark.parametrize("number", [0, 5, 10])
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
    (tmp_path / "comparison.json").write_text('{"format": "offbeat comparison 3"}')
    with pytest.raises(OtherVersion, match=r"'offbeat comparison 3', and offbeat .* knows 'offbeat comparison 2'"):
        Comparison.read(tmp_path)


def renumber(path: Path, number: int) -> None:
    """Give an intact snapshot another version, with the hash of the earlier ones."""
    content = path.read_bytes()[head_size(formats.SNAPSHOT) :]
    path.write_bytes(f"offbeat snapshot {number}\n{hashlib.sha256(content).hexdigest()}\n".encode() + content)


@pytest.mark.parametrize("number", [0, 12, 13])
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


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_a_snapshot_of_an_earlier_release_is_checked_by_its_own_hash(release: Path, tmp_path: Path) -> None:
    stored = min(release.glob("stored/*/snapshots/*.snapshot"))
    assert "method" in snapshot.read(stored, parse=read)
    (tmp_path / "longer").write_bytes(stored.read_bytes() + b"\0")
    with pytest.raises(Damaged, match="does not match its hash"):
        snapshot.read(tmp_path / "longer")


def test_resume_refuses_a_snapshot_of_another_version(tmp_path: Path) -> None:
    renumber(snapshot.write(tmp_path / "snapshots", 1, {"x": torch.ones(3)}), 99)
    host = Host(RunConfig(), "", tmp_path, read, make_logger())
    with pytest.raises(UsageError, match="offbeat snapshot 99"), usage_errors():
        host.resume()
    host.close()


FIELDS = {
    "offbeat trace 2": {
        "Event": "seconds worker step lag gap normalised_gap loss compute waited sent transit",
        "incident": "seconds worker what lost undone",
        "evaluation": "seconds gradients figures",
        "operations": "worker life operations",
        "load": "seconds worker gradients wall processor exchange queued busy cores machine",
        "traffic": "seconds worker what sent received",
        "notice": "seconds gradients what text",
    },
    "offbeat comparison 1": {
        "": "format task methods workers seeds gradients warmup speed network faults alone parameters provenance "
        "versions cells",
        "cell": "label workers seed figures failure message trace",
    },
    "offbeat comparison 2": {
        "": "format kind task methods workers seeds gradients warmup speed network faults alone parameters provenance "
        "versions cells",
        "cell": "key seconds figures failure message curve warnings trace",
    },
    "offbeat snapshot 3": {
        "": "method default problem layout parameters whole dtype shard description seed buffers seconds incarnation "
        "steps joins finished leases version trace optimizer automatic pilot kept",
        "server": "state members",
        "coordinator": "x round",
        "leases": "done passes first over skipped stopped numbered notes",
        "pass": "key length order end next returned again failed drained first streamed",
    },
}
FIELDS["offbeat trace 3"] = FIELDS["offbeat trace 2"] | {"decision": "seconds round plan"}
FIELDS["offbeat trace 4"] = FIELDS["offbeat trace 3"] | {"notice": "seconds gradients what text kind"}
FIELDS["offbeat snapshot 4"] = FIELDS["offbeat snapshot 3"] | {
    "": FIELDS["offbeat snapshot 3"][""].replace("buffers", "changed"),
    "leases": FIELDS["offbeat snapshot 3"]["leases"] + " rates stepless",
    "pass": FIELDS["offbeat snapshot 3"]["pass"].replace("again", "retries"),
}
FIELDS["offbeat snapshot 5"] = FIELDS["offbeat snapshot 4"] | {
    "": FIELDS["offbeat snapshot 4"][""] + " values",
    "leases": FIELDS["offbeat snapshot 4"]["leases"] + " samples",
}
FIELDS["offbeat snapshot 6"] = FIELDS["offbeat snapshot 5"] | {
    "a server's copy": "x numbers",
    "leases": FIELDS["offbeat snapshot 5"]["leases"] + " tallies",
}
FIELDS["offbeat snapshot 7"] = FIELDS["offbeat snapshot 6"] | {
    "": FIELDS["offbeat snapshot 6"][""] + " inherited optimizer_name"
}
FIELDS["offbeat snapshot 8"] = FIELDS["offbeat snapshot 7"] | {
    "": FIELDS["offbeat snapshot 7"][""] + " helped",
    "leases": FIELDS["offbeat snapshot 7"]["leases"] + " line origins",
}
FIELDS["offbeat snapshot 9"] = FIELDS["offbeat snapshot 8"] | {"": FIELDS["offbeat snapshot 8"][""] + " trained"}
FIELDS["offbeat snapshot 10"] = FIELDS["offbeat snapshot 9"] | {"coordinator": "x round common stopped"}
FIELDS["offbeat snapshot 11"] = FIELDS["offbeat snapshot 10"] | {
    "": FIELDS["offbeat snapshot 10"][""] + " choices",
    "pass": FIELDS["offbeat snapshot 10"]["pass"].replace(" streamed", ""),
}
FIELDS["offbeat checkpoint 1"] = {"": "outline position weights tensors states"}
FIELDS["offbeat checkpoint 2"] = FIELDS["offbeat checkpoint 1"]
FIELDS["offbeat checkpoint 3"] = {"": FIELDS["offbeat checkpoint 2"][""] + " snapshot"}
"""What each format has. An entry never changes after a release: a change needs a new number, and a migration."""


def fields(format: str) -> dict[str, set[str]]:
    return {part: set(names.split()) for part, names in FIELDS[format].items()}


def test_a_trace_has_the_fields_of_its_number() -> None:
    def written(kind: Any) -> dict[str, Any]:
        return dict(json.loads(line(kind(*({} if name == "extra" else 0 for name in kind._fields)))))

    found = {name: set(content) for kind in get_args(Note) for name, content in written(kind).items()}
    assert found | {"Event": set(written(ob.Event))} == fields(formats.TRACE)


def notices_in(lines: list[str], format: str, folder: Path) -> list[Notice]:
    (path := folder / "trace.jsonl").write_text("\n".join([json.dumps({"format": format, "seed": 0}), *lines, ""]))
    return ob.Trace.read(path).notices


def test_the_kind_of_a_notice_does_not_depend_on_its_text(tmp_path: Path) -> None:
    notices = [kind(1.0, 8, "choice", "the run goes back") for kind in (Notice, Undo)] + [
        Rollback(1.0, 8, "choice", "")
    ]
    found = notices_in([line(notice) for notice in notices], formats.TRACE, tmp_path)
    assert (found, [type(notice) for notice in found]) == (notices, [Notice, Undo, Rollback])


@pytest.mark.parametrize("format", [f"offbeat trace {number}" for number in (1, 2, 3)])
def test_an_earlier_trace_has_its_rollbacks(format: str, tmp_path: Path) -> None:
    said = [
        ("choice", "the loss has risen\nthe run goes back to its last good model, with 0.25 times the learning rate"),
        ("choice", "that has not helped\nthe run returns to the model and the learning rate that it had before"),
        ("choice", "this link leaves no gain"),
        ("warning", "the run goes back by a pass"),
    ]
    lines = [
        json.dumps({"notice": {"seconds": 1.0, "gradients": 8, "what": what, "text": text}}) for what, text in said
    ]
    assert [type(notice) for notice in notices_in(lines, format, tmp_path)] == [Rollback, Undo, Notice, Notice]


def test_a_comparison_has_the_fields_of_its_number(tmp_path: Path) -> None:
    ob.compare(ob.Grid(("asgd",), ob.tasks.Quadratic(), (1,), (0,), gradients=2), jobs=1).write(tmp_path)
    content = json.loads((tmp_path / "comparison.json").read_text("utf-8"))
    assert {"": set(content), "cell": set(content["cells"][0])} == fields(formats.COMPARISON)


@pytest.mark.parametrize("host", ["server", "coordinator"])
def test_a_snapshot_has_the_fields_of_its_number(host: str, tmp_path: Path) -> None:
    """The host continues a stored run, so that it needs no worker."""
    stored = ROOT / "tests/releases/754b600/stored" / ("dana-zero" if host == "server" else "diloco")
    resumed = Host(RunConfig(), "", Path(shutil.copytree(stored, tmp_path / "run")), read, make_logger())
    assert resumed.resume()
    resumed.state.dispatcher.opener.open(0, Opening(0, 9, 5, ""))
    resumed.close()
    content, known = snapshot.read(snapshot.list_snapshots(tmp_path / "run/snapshots")[0]), fields(formats.SNAPSHOT)
    assert set(content) == known[""] | known[host]
    assert (set(content["leases"]), set(content["leases"]["passes"][-1])) == (known["leases"], known["pass"])


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_every_stored_snapshot_and_checkpoint_is_read_with_the_present_fields(release: Path) -> None:
    known, paths = fields(formats.SNAPSHOT), list(release.glob("stored/*/snapshots/*.snapshot"))
    found = [snapshot.read(path, parse=read) for path in paths]
    assert paths
    assert all(set(content) - known[""] in (known["server"], known["coordinator"]) for content in found)
    for content in *found, *(Checkpoint(path).outline for path in release.rglob("*.checkpoint")):
        assert set(content) >= known[""]
        assert set(content["leases"]) == known["leases"]
        assert all(set(each) == known["pass"] for each in content["leases"]["passes"])


def test_each_earlier_format_has_its_upgrade() -> None:
    for chain, format in (snapshots, formats.SNAPSHOT), (checkpoints, formats.CHECKPOINT), (traces, formats.TRACE):
        assert [each.__name__ for each in chain.UPGRADES] == [f"upgrade_{n}" for n in range(1, formats.number(format))]


def test_the_shared_states_of_methods_are_those_that_snapshots_have() -> None:
    """A snapshot has the tensors of a state in a row, without their names."""
    recorded = json.loads(Path(__file__).with_name("server_states.json").read_text("utf-8"))
    recorded = reduce(or_, recorded.values())  # a later format lists what has changed
    method, names = ob.AddedMoves(), recorded.pop("AddedMoves()").split()  # it has names from format 6 on
    assert list(method.saved(method.init_server(torch.zeros(64)))) == names
    for text, paths in recorded.items():
        assert state_paths(read(text).for_probe(64).init_server(torch.zeros(64))) == paths.split(), text


@pytest.mark.further
def test_an_automatic_run_of_format_4_resumes_with_its_agreement_and_a_gentle_gain(
    serve: Callable[..., ServerThread],
) -> None:
    run, model = serve(RunConfig(beat=0.05)), torch.nn.Linear(2, 1)
    with ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1), rendezvous=run.rendezvous(0)) as replica:
        for _ in replica.steps(3):
            model(torch.ones(2)).sum().backward()
            replica.step()
    run.join()
    recorded = json.loads(Path(__file__).with_name("server_states.json").read_text("utf-8"))
    paths = recorded["offbeat snapshot 5"]["AddedMoves()"].split()
    newest = snapshot.list_snapshots(run.folder / "snapshots")[0]
    content = snapshot.read(newest)
    saved = content["state"] | {"agreement": 0.3}
    paths = paths[: paths.index("was_own:0") + 1]  # where it ended in format 4
    values = (saved.get(path.removeprefix("timetable.").partition(":")[0], 0.0) for path in paths)
    content["state"] = [torch.as_tensor(value, dtype=getattr(value, "dtype", torch.float64)) for value in values]
    renumber(snapshot.write(newest.parent, int(newest.stem), content), 4)
    resumed = Host(RunConfig(), "", run.folder, read, make_logger())
    assert resumed.resume()
    state = resumed.state.mode.model.server.state
    resumed.close()
    assert state.situation == ((0.3, 0, 0, 0, 0.25), 3, False)
    assert torch.equal(state.x, saved["x"])
    assert state.situation.feedback.gain(8.0, 0.0)[::2] == pytest.approx((8 * 1.14 / 3.1, 8))


@pytest.mark.parametrize(("swing", "codec", "strain"), [(0.2, 0, 0.0), (0.6, 0, 0.5), (0.9, 0, 1.0), (0.39, 2, 0.5)])
def test_a_run_of_format_6_resumes_as_close_to_the_edge_of_stability_as_it_was(swing, codec, strain):
    method = ob.AddedMoves()
    saved = method.saved(method.init_server(torch.zeros(4096))) | {"swing": swing, "persistence": 0.1}
    del saved["strain"]
    saved["round"] |= {"is_probing": True, "codec": codec}
    assert method.restored(snapshots.with_strain(saved)).situation.feedback.strain == pytest.approx(strain)


def state_paths(tree: Any, path: str = "") -> list[str]:
    """The place of each tensor in a state, with its number of dimensions."""
    if isinstance(tree, torch.Tensor):
        return [f"{path[1:]}:{tree.dim()}"]
    parts = tree.items() if isinstance(tree, dict) else zip(getattr(tree, "_fields", count()), tree, strict=False)
    return [found for name, part in parts for found in state_paths(part, f"{path}.{name}")]


def test_the_memory_of_a_host_is_checked_before_a_snapshot_takes_any(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stored = ROOT / "tests/releases/754b600/stored/dana-zero/snapshots"
    content = snapshot.read(snapshot.list_snapshots(stored)[0], parse=read)
    snapshot.write(tmp_path / "snapshots", 1, content | {"state": [torch.zeros(1 << 21)], "parameters": 1 << 21})
    monkeypatch.setattr(snapshot.pages, "empty", lambda *_: pytest.fail("a block was read"))
    host = Host(RunConfig(memory=0.01), "", tmp_path, read, make_logger())
    with pytest.raises(ValueError, match=r"this host needs .* and has 10 MB"):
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
        sock.sendall(greeting(6))
        assert sock.recv(len(GREETING), socket.MSG_WAITALL) == GREETING  # so the other end can report it as well
        while sock.recv(1000):
            pass
    wait_until(lambda: run.log_lines, "a line in the host's log")
    assert "speaks 'offbeat protocol 6', and offbeat" in run.log_lines[0]
    assert run.log_lines[0].endswith("install the same version of offbeat at both ends: the connection is closed")
    connect_worker(run.rendezvous(0), ob.tasks.Quadratic()).leave(done=True)
    run.join()
    assert run.succeeded
