"""Fetches one file over HTTP. What has arrived stays on the disk, so that a broken transfer continues from there."""

import os
import re
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from pathlib import Path
from typing import Any

import requests
import truststore
import urllib3
from requests.adapters import HTTPAdapter

from .._base.files import remove, replace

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
