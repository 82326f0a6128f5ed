"""Downloads data sets over HTTP, and checks them against their published checksums.

Only ``offbeat tasks --download`` starts a download, and never a task. What has arrived stays on the disk, so that a
broken transfer continues from there.
"""

import gzip
import hashlib
import tarfile
import zlib
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from functools import partial
from pathlib import Path, PurePosixPath
from typing import IO, cast

from filelock import FileLock, Timeout

from .._base.files import remove, whole_file
from .._base.redaction import without_secrets
from . import cifar, language, mnist
from .data import Source, algorithm_of
from .transfer import CHUNK, LARGEST, ShowBytes, TransferFailed, fetch, size_of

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
