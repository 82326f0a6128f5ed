"""Downloads from a server of the test's own. The published addresses are replaced, so that none is ever dialled."""

import errno
import gzip
import hashlib
import io
import random
import tarfile
import threading
import tracemalloc
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest
from filelock import FileLock

from offbeat.cli import display, main
from offbeat.tasks import download

CIFAR = "/sets/cifar-100-python.tar.gz"
PUBLISHED = dict(download.SOURCES)


def content_of(name):
    return name.encode() * 1000


def archive_of(files, links=()):
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, target in links:
            link = tarfile.TarInfo(name)
            link.type, link.linkname = tarfile.SYMTYPE, target
            archive.addfile(link)
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return packed.getvalue()


def as_published(remote, names):
    if remote.endswith(".tar.gz"):
        return archive_of({f"folder/{name}": content_of(name) for name in names})
    return gzip.compress(content_of(*names)) if remote.endswith(".gz") else content_of(*names)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        server = self.server
        server.asked.append(self.path)
        server.logins.append(self.headers["Authorization"])
        if self.path.startswith("/moved"):
            return self.answer(302, {"Location": server.other_url + self.path.replace("moved", "sets")})
        if self.path not in server.files:
            return self.send_error(404)
        fault = server.faults.pop(0) if server.faults else server.fault
        if fault == "silent":
            return server.is_over.wait(60)
        if isinstance(fault, int):
            return self.send_error(fault)
        if fault == "limited":
            return self.answer(429, {"Retry-After": 7, "Content-Length": 0})
        if fault == "page":
            self.answer(200, {"Content-Length": 6})
            return self.wfile.write(b"<html>")
        whole = memoryview(server.files[self.path])
        first = int(self.headers.get("Range", "bytes=0-")[6:-1]) if server.has_ranges else 0
        if first >= len(whole):
            return self.send_error(416)
        first += {"early": -5, "late": 5}.get(fault, 0)
        body, extent = whole[first:], {"Content-Range": f"bytes {first}-{len(whole) - 1}/{len(whole)}"} if first else {}
        if fault == "open end":
            body, extent = body[:20], {"Content-Range": f"bytes {first}-{first + 19}/*"}
        self.answer(206 if first else 200, extent if fault == "no length" else {"Content-Length": len(body), **extent})
        body = body[: len(body) // 2] if fault == "no length" else body
        body = {"cut": body[: len(body) // 2], "stalls": body[: len(body) // 2], "drips": body[:20]}.get(fault, body)
        server.sent += len(body)
        self.wfile.write(body)
        if fault == "stalls":
            server.is_over.wait(60)
        return None

    def answer(self, status, headers):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, str(value))
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def server(tmp_path, monkeypatch):
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.files, server.asked, server.fault, server.is_over = {}, [], "", threading.Event()
        server.faults, server.has_ranges, server.sent, server.logins = [], True, 0, []
        server.url, server.other_url = (
            f"http://127.0.0.1:{server.server_port}",
            f"http://localhost:{server.server_port}",
        )
        for name, source in download.SOURCES.items():
            sums = {file: hashlib.sha256(content_of(file)).hexdigest() for file in source.files}
            addresses = f"{server.url}/gone", f"{server.url}/sets"
            monkeypatch.setitem(download.SOURCES, name, replace(source, files=sums, addresses=addresses))
            server.files |= {f"/sets/{remote}": as_published(remote, of) for remote, of in source.downloads.items()}
        monkeypatch.setenv("OFFBEAT_DATA", str(tmp_path / "data"))
        monkeypatch.setenv("no_proxy", "127.0.0.1,localhost")
        monkeypatch.setattr(download, "PAUSES", (0.0, 0.0))
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.is_over.set()
        server.shutdown()


def files_in(folder):
    paths = (path for path in folder.rglob("*") if not path.is_dir() and path.name != download.LOCK)
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}


def expected(name):
    source = download.SOURCES[name]
    return {f"data/{source.folders[0]}/{file}": content_of(file) for file in source.files}


@pytest.mark.parametrize("name", download.SOURCES)
def test_a_set_arrives_where_its_task_looks_and_only_once(server, tmp_path, capsys, name):
    assert main(["tasks", "--download", name]) == 0
    output, progress = capsys.readouterr()
    assert files_in(tmp_path) == expected(name)
    assert "found in" in output
    assert "100%" in progress
    server.asked.clear()
    assert main(["tasks", "--download", name]) == 0
    assert server.asked == []


@pytest.mark.parametrize(
    ("fault", "words"),
    [
        (503, "HTTP Error 503"),
        ("silent", "timed out"),
        (b"<html>Please log in</html>", "not a gzip file"),
        (archive_of({"train": content_of("train")}), "it has no file test"),
        (archive_of({"train": content_of("train"), "test": b"other"}), "the sha256 of test is"),
    ],
    ids=["busy", "silent", "a web page", "incomplete", "changed"],
)
def test_a_broken_download_says_why_and_leaves_no_file(server, tmp_path, capsys, monkeypatch, fault, words):
    server.fault = "" if isinstance(fault, bytes) else fault
    if fault == "silent":
        monkeypatch.setattr(download, "TIMEOUT", 0.1)
    if isinstance(fault, bytes):
        server.files[CIFAR] = fault
    assert main(["tasks", "--download", "CIFAR-100"]) == 3
    assert words in capsys.readouterr().err
    assert files_in(tmp_path) == {}


def fetch_cifar(*words):
    return main(["tasks", "--download", "cifar100", *words])


@pytest.mark.parametrize(
    "faults",
    [
        ["cut"],
        ["stalls"],
        ["cut", 503],
        [429],
        ["cut"] * 5,
        ["drips"] * 5,
        ["cut", "page"],
        ["no length"],
        ["cut", "open end"],
    ],
    ids=["cut", "stalls", "cut and busy", "limited", "cut often", "drips", "an error page", "no length", "open end"],
)
def test_a_broken_transfer_continues_and_no_byte_travels_twice(server, tmp_path, monkeypatch, faults):
    if "stalls" in faults:
        monkeypatch.setattr(download, "TIMEOUT", 1.0)
    server.faults = list(faults)
    assert fetch_cifar("--mirror", f"{server.url}/moved") == 0
    assert (files_in(tmp_path), server.sent) == (expected("cifar100"), len(server.files[CIFAR]))


@pytest.mark.parametrize("trouble", ["no ranges", "early", "late"])
def test_a_server_may_begin_at_another_byte_than_it_was_asked_for(server, tmp_path, trouble):
    server.faults, server.has_ranges = ["cut", trouble], trouble != "no ranges"
    assert fetch_cifar() == 0
    assert files_in(tmp_path) == expected("cifar100")


def test_a_server_may_unpack_an_archive(server, tmp_path):
    server.files[CIFAR] = gzip.decompress(server.files[CIFAR])
    assert fetch_cifar() == 0
    assert files_in(tmp_path) == expected("cifar100")


def test_a_server_is_left_alone_for_as_long_as_it_asks(server, monkeypatch):
    server.faults, pauses = ["limited"], []
    monkeypatch.setattr(download, "time", SimpleNamespace(sleep=pauses.append))
    assert (fetch_cifar(), pauses) == (0, [7])


@pytest.mark.parametrize("fault", ["", "no length"])
def test_a_file_that_is_far_too_large_does_not_fill_the_disk(server, tmp_path, capsys, monkeypatch, fault):
    server.fault = fault
    monkeypatch.setattr(download, "LARGEST", 10)
    assert (fetch_cifar(), files_in(tmp_path)) == (3, {})
    assert "more than 10 bytes" in capsys.readouterr().err


def test_attempts_end_if_they_get_no_further(server, capsys):
    server.fault, server.has_ranges = "cut", False
    assert fetch_cifar() == 3
    assert server.asked.count(CIFAR) == 1 + len(download.PAUSES)
    assert "the connection ended after" in capsys.readouterr().err


@pytest.fixture
def part(server, tmp_path, capsys):
    """The half of an archive that a failed command has left."""
    server.faults = ["cut", 503, 503]
    assert fetch_cifar() == 3
    assert "Run the command again to continue" in capsys.readouterr().err
    (name,) = files_in(tmp_path)
    return tmp_path / name


@pytest.mark.parametrize("is_complete", [False, True])
def test_a_later_command_continues(server, tmp_path, part, is_complete):
    if is_complete:
        server.sent = part.write_bytes(server.files[CIFAR])
    server.files[CIFAR.replace("sets", "gone")] = b"<html>Please log in</html>"
    assert fetch_cifar() == 0
    assert files_in(tmp_path) == expected("cifar100")
    assert server.sent == len(server.files[CIFAR]) + len(b"<html>Please log in</html>")


@pytest.mark.parametrize("trouble", ["changed", "damaged", "too long"])
def test_pieces_that_do_not_fit_are_fetched_again(server, tmp_path, part, capsys, trouble):
    if trouble == "changed":
        server.files[CIFAR] = archive_of({name: content_of(name) for name in ("readme", "test", "train")})
    else:
        part.write_bytes(bytes(10_000 if trouble == "too long" else 50))
    assert fetch_cifar() == 0
    assert "starting again" in capsys.readouterr().err
    assert files_in(tmp_path) == expected("cifar100")


def test_a_mirror_leaves_no_partial_file_of_another_address(server, tmp_path, part):
    assert fetch_cifar("--mirror", f"{server.url}/moved") == 0
    assert files_in(tmp_path) == expected("cifar100")


def test_a_dead_address_is_asked_once_and_mnist_begins_with_a_living_one(server):
    assert main(["tasks", "--download", "mnist"]) == 0
    assert [path.split("/")[1] for path in server.asked] == ["gone", "sets", "sets", "sets", "sets"]
    assert "lecun" not in PUBLISHED["mnist"].addresses[0]


def test_no_archive_is_kept_in_memory(server, tmp_path):
    content = random.Random(0).randbytes(8 << 20)
    server.files[CIFAR] = archive_of({"train": content})
    source = replace(download.SOURCES["cifar100"], files={"train": hashlib.md5(content).hexdigest()})
    tracemalloc.start()
    try:
        download.download(source, tmp_path, None, print)
        assert tracemalloc.get_traced_memory()[1] < len(content) / 3
    finally:
        tracemalloc.stop()
    assert list(files_in(tmp_path).values()) == [content]


def test_a_full_disk_is_named_and_costs_no_second_transfer(server, capsys, monkeypatch):
    def refuse(path):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(download, "whole_file", refuse)
        assert fetch_cifar() == 3
    assert "No space left on device). Make room" in capsys.readouterr().err
    assert (fetch_cifar(), server.sent) == (0, len(server.files[CIFAR]))


def test_a_download_waits_for_another_one_and_takes_its_files(server, tmp_path):
    source = download.SOURCES["tinyshakespeare"]
    (target := tmp_path / source.folders[0]).mkdir()
    other = FileLock(target / download.LOCK)
    other.acquire()

    def finish_other(line):
        assert line.startswith("waiting for another download")
        (target / "input.txt").write_bytes(content_of("input.txt"))
        other.release()

    download.download(source, tmp_path, None, finish_other)
    assert server.asked == []


def test_a_mirror_may_have_a_password_which_no_other_host_gets(server):
    assert fetch_cifar("--mirror", f"{server.url.replace('//', '//me:p%40ss@')}/moved") == 0
    assert server.logins == ["Basic bWU6cEBzcw==", None]


def test_a_mirror_must_be_a_web_server(server, tmp_path, capsys):
    assert fetch_cifar("--mirror", tmp_path.as_uri()) == 3
    assert "must begin with http:// or https://" in capsys.readouterr().err


def test_a_terminal_gets_a_bar(server, monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    monkeypatch.setattr(display, "err", display.Output(file=(screen := io.StringIO()), force_terminal=True, width=100))
    assert fetch_cifar() == 0
    assert "{0}/{0} bytes".format(len(server.files[CIFAR])) in screen.getvalue()


def test_an_archive_writes_nothing_outside_its_folder(server, tmp_path):
    files = {"../train": content_of("train"), "out/test": content_of("test"), "../../x": b"x", f"{tmp_path}/y": b"y"}
    server.files["/own/cifar-100-python.tar.gz"] = archive_of(files, links=[("out", "../.."), ("test", "../z")])
    assert main(["tasks", "--download", "cifar100", "--mirror", f"{server.url}/own/"]) == 0
    assert server.asked == ["/own/cifar-100-python.tar.gz"]
    assert files_in(tmp_path) == expected("cifar100")


def test_a_users_own_file_is_named_and_kept(server, tmp_path, capsys):
    own = tmp_path / "data/tinyshakespeare/input.txt"
    own.parent.mkdir(parents=True)
    own.write_text("my own plays")
    assert main(["tasks", "--download", "tinyshakespeare"]) == 2
    assert str(own) in capsys.readouterr().err
    assert own.read_text() == "my own plays"


@pytest.mark.parametrize(
    ("words", "answer"),
    [
        ("--download mnist cifar", "did you mean cifar10"),
        ("--download digits", "needs no files"),
        ("--download wikitext2", "WikiText-2 has no download: get it"),
        ("--download", "needs the name of a data set"),
        ("--mirror somewhere", "needs --download"),
    ],
)
def test_a_wrong_name_is_refused_before_any_download(server, capsys, words, answer):
    assert main(["tasks", *words.split()]) == 2
    assert answer in capsys.readouterr().err
    assert server.asked == []
