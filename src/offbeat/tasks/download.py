"""Downloads data sets over HTTP, and checks them against their published checksums.

Only ``offbeat tasks --download`` starts a download, and never a task. What has arrived stays on the disk, so that a
broken transfer continues from there.
"""

import gzip
import hashlib
import os
import re
import ssl
import tarfile
import time
import zlib
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from functools import partial
from http import HTTPStatus
from pathlib import Path, PurePosixPath
from typing import IO, Any, cast

import requests
import truststore
import urllib3
from filelock import FileLock, Timeout
from requests.adapters import HTTPAdapter

from .._base.files import remove, replace, whole_file
from .._base.log import without_secrets
from . import cifar, language, mnist
from .data import Source, algorithm_of

TIMEOUT = 30.0
"""Seconds for which a server may stay silent."""
PAUSES = (1.0, 2.0, 4.0, 8.0, 15.0, 30.0)
"""Seconds before each further attempt. They begin anew whenever an attempt gets further than all before it."""
LONGEST_PAUSE = 300.0
"""The most seconds that a server may ask for with ``Retry-After``."""
CHUNK, LARGEST = 1 << 16, 1 << 28
"""Bytes that are read at once, and the most that a file may have. No published one has as many."""

ShowBytes = Callable[[int, int | None], None]
"""Shows how many bytes of a file are on the disk, and its size if the server has said it."""


class TransferFailed(Exception):
    """The network or the server has failed. Errors of the disk stay ``OSError``, because no other server cures them."""

    def __init__(self, reason: object, may_pass: bool = True, pause: float = 0.0) -> None:
        super().__init__(str(reason))
        self.may_pass = may_pass  # whether another attempt may succeed
        self.pause = pause  # for which the server has asked


class _SystemCertificates(HTTPAdapter):
    """Trusts what the operating system trusts, such as the certificate of a company's proxy."""

    def build_connection_pool_key_attributes(self, *args: Any, **options: Any) -> Any:
        host, pool = super().build_connection_pool_key_attributes(*args, **options)
        return host, {**pool, "ssl_context": truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)}


def fetch(url: str, part: Path, store: Callable[[Path], None], tell: Callable[[str], None], show: ShowBytes) -> None:
    """Add to the file ``part`` what it lacks of ``url``, and pass the whole file to ``store``.

    Args:
        url: Where the file is.
        part: What has arrived of it so far. It stays after a failure, unless it is known to be wrong.
        store: Raises ``ValueError`` if the file has the wrong content.
        tell: Gets a line before each further attempt.
        show: Gets the progress.

    Raises:
        TransferFailed: If the attempts get no further.
    """
    if not url.lower().startswith(("http://", "https://")):
        raise TransferFailed("an address must begin with http:// or https://")
    furthest, failures = size_of(part), 0
    with requests.Session() as session:
        session.mount("https://", _SystemCertificates())
        while True:
            try:
                return _attempt(session, url, part, store, show)
            except TransferFailed as failure:
                if (size := size_of(part)) > furthest:
                    furthest, failures = size, 0
                pauses = PAUSES if furthest else PAUSES[:1]  # an address that has never delivered is probably dead
                if not failure.may_pass or failures >= len(pauses):
                    raise
                pause = max(pauses[failures], min(failure.pause, LONGEST_PAUSE))
                tell(f"the transfer has failed ({failure}); trying again in {pause:g} s")
                time.sleep(pause)
                failures += 1


def size_of(part: Path) -> int:
    return part.stat().st_size if part.exists() else 0


def _attempt(session: requests.Session, url: str, part: Path, store: Callable[[Path], None], show: ShowBytes) -> None:
    """Send one request. An answer that begins anew may be an error page, so it replaces ``part`` only if it gets further."""
    present, target = size_of(part), part
    try:
        with _request(session, url, present) as response:
            if response.status_code == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:  # nothing is left to send
                may_be_cut = False
            else:
                first, total = _extent(response)
                if first > present:
                    remove(part)
                    raise TransferFailed(f"the server continues at byte {first:,}, and not at {present:,}")
                target = part.with_suffix(".new.download") if present and not first else part
                _receive(response, target, first, total, show)
                may_be_cut = total is None
        try:
            store(target)
        except ValueError as error:
            if may_be_cut or target != part:
                raise TransferFailed(error) from None
            remove(part)
            # the server's file has changed between two pieces, or the partial file was damaged
            again = f"the pieces do not give the published file, since {error}; starting again"
            raise TransferFailed(again if present else error, may_pass=present > 0) from None
    finally:
        if size_of(target) > size_of(part):
            replace(target, part)
        elif target != part:
            remove(target)


def _request(session: requests.Session, url: str, first: int) -> requests.Response:
    """Ask for the bytes from ``first`` on."""
    headers = {"User-Agent": "offbeat", "Accept-Encoding": "identity"} | ({"Range": f"bytes={first}-"} if first else {})
    with _network_errors():
        verify = os.environ.get("SSL_CERT_FILE") or True
        response = session.get(url, headers=headers, stream=True, timeout=TIMEOUT, verify=verify)
        status = response.status_code
        if response.ok or (first and status == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE):
            return response
        response.close()
        is_busy = status in (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS) or status >= 500
        pause = urllib3.Retry().get_retry_after(response.raw) or 0.0
    raise TransferFailed(f"HTTP Error {status}: {response.reason}", is_busy, pause)


def _extent(response: requests.Response) -> tuple[int, int | None]:
    """The byte of the file with which a response begins, and the file's size if it is known."""
    if response.status_code != HTTPStatus.PARTIAL_CONTENT:  # also from a server that ignores ranges
        return 0, response.raw.length_remaining
    if not (found := re.fullmatch(r"bytes (\d+)-\d+/(\d+|\*)", response.headers.get("Content-Range", "").strip())):
        raise TransferFailed("the server sends a part of the file, and does not say which", may_pass=False)
    return int(found[1]), None if found[2] == "*" else int(found[2])


def _receive(response: requests.Response, path: Path, done: int, total: int | None, show: ShowBytes) -> None:
    """Write the body of a response into a file, after the first ``done`` bytes of that."""
    response.raw.enforce_content_length = False  # the message below says more
    with open(path, "ab") as file:
        file.truncate(done)
        while max(done, total or 0) <= LARGEST:
            show(done, total)
            with _network_errors():
                chunk = response.raw.read1(CHUNK)  # `read` would drop what it has if the connection broke
            if not chunk:
                break
            done += file.write(chunk)
    if max(done, total or 0) > LARGEST:
        remove(path)
        raise TransferFailed(f"the file has more than {LARGEST:,} bytes", may_pass=False)
    if total is not None and done < total:
        raise TransferFailed(f"the connection ended after {done:,} of {total:,} bytes")


@contextmanager
def _network_errors() -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, urllib3.exceptions.HTTPError) as error:  # those of requests are `OSError`
        raise TransferFailed(error, not isinstance(error, ValueError | requests.exceptions.SSLError)) from None


SOURCES = {source.name: source for source in (mnist.SOURCE, cifar.CIFAR10, cifar.CIFAR100, language.SHAKESPEARE)}
"""The sets that can be downloaded, by their names on the command line."""
LOCK, LONGEST_WAIT = ".download.lock", 3 * 3600.0
"""The file by which downloads into one folder take turns, and the seconds for which one waits for another."""

Tell = Callable[[str], None]
Meter = Callable[[], AbstractContextManager[ShowBytes]]
"""Opens the display of one transfer's progress."""


class DownloadFailed(OSError):
    """No address has delivered the published content, or it cannot be stored. The message has the reasons."""


def _unshown() -> AbstractContextManager[ShowBytes]:
    return nullcontext(lambda done, total: None)


def download(source: Source, folder: Path, mirror: str | None, tell: Tell, meter: Meter = _unshown) -> None:
    """Fetch the files of ``source`` that are missing in the data ``folder``, from a ``mirror`` or else its addresses.

    A file is written only if it has the published checksum, and then as a whole. Existing ones are left alone. A broken
    transfer continues where it has stopped, also in a later call. ``tell`` gets a line before each transfer. Raises
    `DownloadFailed`.
    """
    if not source.where(folder).missing:
        return
    target = folder / source.folders[0]
    addresses = [address.rstrip("/") for address in ([mirror] if mirror else source.addresses)]
    try:
        target.mkdir(parents=True, exist_ok=True)
        with _alone_in(target, tell):
            missing = source.where(folder).missing  # another process may have fetched some meanwhile
            for remote, names in source.downloads.items():
                if wanted := {name: source.files[name] for name in names if name in missing}:
                    living = _from_any(addresses, remote, wanted, target, tell, meter)
                    addresses.sort(key=living.__ne__)
    except DownloadFailed:
        raise
    except OSError as error:
        cure = "Make room there, or set OFFBEAT_DATA to another folder"
        raise DownloadFailed(f"cannot store {source.title} in {target} ({error}). {cure}") from error


@contextmanager
def _alone_in(target: Path, tell: Tell) -> Iterator[None]:
    """Wait for other downloads into ``target``, which would add to the same partial files."""
    lock = FileLock(target / LOCK)
    try:
        held = lock.acquire(timeout=0)
    except Timeout:
        tell(f"waiting for another download into {target}")
        held = lock.acquire(timeout=LONGEST_WAIT)
    with held:
        yield


def _from_any(
    addresses: list[str], remote: str, checksums: dict[str, str], target: Path, tell: Tell, meter: Meter
) -> str:
    """Store the files with these ``checksums`` from the first of ``addresses`` whose ``remote`` has them; return it."""
    reasons, kept = [], 0
    for address in addresses:
        url = f"{address}/{remote}"
        # one for each address, so that a wrong answer of one does not replace what another has delivered
        part = target / f"{remote}.{hashlib.sha256(url.encode()).hexdigest()[:8]}.download"
        present = size_of(part)
        tell(f"downloading {without_secrets(url)}" + (f", from byte {present:,} on" if present else ""))
        store = partial(_store, is_archive=remote.endswith(".tar.gz"), checksums=checksums)
        try:
            with meter() as show:
                fetch(url, part, store, lambda line: tell(without_secrets(line)), show)
        except TransferFailed as failure:
            reasons.append(without_secrets(f"{url} ({failure})"))
            kept += size_of(part)
        else:
            for left in list(target.glob(f"{remote}.*.download")):
                remove(left)
            return address
    again = "Run the command again to continue" if kept else "Try again"
    raise DownloadFailed(f"cannot download {' or '.join(reasons)}. {again}, or name another server with --mirror URL")


def _store(part: Path, is_archive: bool, checksums: dict[str, str]) -> None:
    """Unpack all wanted files beside the download, or none. Raises ``ValueError`` if they are not as published."""
    lacking = dict(checksums)
    with _damage_as_value_error(), ExitStack() as files:
        for name, content in files.enter_context(closing(_contents(part, is_archive, checksums))):
            if official := lacking.pop(name, ""):
                file = files.enter_context(whole_file(part.with_name(name)))
                digest = hashlib.new(algorithm_of(official), usedforsecurity=False)
                while file.tell() < LARGEST and (chunk := content.read(CHUNK)):
                    digest.update(chunk)
                    file.write(chunk)
                if (found := digest.hexdigest()) != official:
                    raise ValueError(f"the {digest.name} of {name} is {found}, and the published one is {official}")
        if lacking:
            raise ValueError(f"it has no file {next(iter(lacking))}")


@contextmanager
def _damage_as_value_error() -> Iterator[None]:
    try:
        yield
    except (EOFError, zlib.error, gzip.BadGzipFile, tarfile.TarError) as error:
        raise ValueError(error) from None


def _contents(part: Path, is_archive: bool, checksums: dict[str, str]) -> Generator[tuple[str, IO[bytes]]]:
    """The files in a download, by name. An archive is only read, so its own paths never reach the disk."""
    with open(part, "rb") as received:
        start = received.peek(512)  # some servers unpack a .gz
        if not is_archive:
            (name,) = checksums
            yield name, cast(IO[bytes], gzip.GzipFile(fileobj=received)) if start.startswith(b"\x1f\x8b") else received
            return
        with tarfile.open(fileobj=received, mode="r:" if start[257:262] == b"ustar" else "r:gz") as archive:
            for member in archive:
                if member.isfile() and (file := archive.extractfile(member)):
                    yield PurePosixPath(member.name).name, file
