"""Fetches one file over HTTP. What has arrived stays on the disk, so that a broken transfer continues from there."""

from __future__ import annotations

import base64
import re
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse, InvalidURL
from pathlib import Path
from urllib.error import HTTPError, URLError
from urllib.parse import unquote, urlsplit
from urllib.request import HTTPSHandler, OpenerDirector, Request, build_opener

TIMEOUT = 30.0
"""Seconds for which a server may stay silent."""
PAUSES = (1.0, 2.0, 4.0, 8.0, 15.0, 30.0)
"""Seconds before each further attempt. They begin anew whenever an attempt gets further than all before it."""
CHUNK = 1 << 16

ShowBytes = Callable[[int, int | None], None]
"""Shows how many bytes of a file are on the disk, and its size if the server has said it."""


class TransferFailed(Exception):
    """The network or the server has failed. Errors of the disk stay ``OSError``, because no other server cures them."""

    def __init__(self, reason: object, may_pass: bool = True) -> None:
        super().__init__(str(reason))
        self.may_pass = may_pass  # whether another attempt may succeed


def fetch(url: str, part: Path, tell: Callable[[str], None], show: ShowBytes) -> bool:
    """Add to the file ``part`` what it lacks of ``url``. ``tell`` gets a line before each further attempt.

    Returns whether it took several attempts. The caller must check the content, because the server's file may have
    changed in between. Raises `TransferFailed`.
    """
    opener, furthest, failures = _opener(), size_of(part), 0
    while True:
        try:
            _attempt(opener, url, part, show)
            return failures > 0
        except TransferFailed as failure:
            if (size := size_of(part)) > furthest:
                furthest, failures = size, 0
            pauses = PAUSES if furthest else PAUSES[:1]  # an address that has never delivered is probably dead
            if not failure.may_pass or failures >= len(pauses):
                raise
            tell(f"the transfer has failed ({failure}); trying again in {pauses[failures]:g} s")
            time.sleep(pauses[failures])
            failures += 1


def size_of(part: Path) -> int:
    return part.stat().st_size if part.exists() else 0


def _attempt(opener: OpenerDirector, url: str, part: Path, show: ShowBytes) -> None:
    present = size_of(part)
    with _network_errors():
        try:
            response: HTTPResponse = opener.open(_request(url, present), timeout=TIMEOUT)
        except HTTPError as error:
            error.close()
            if present and error.code == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:  # nothing is left to send
                return
            raise
    with response, open(part, "ab") as file:
        done, total = _extent(response)
        if done > present:
            file.truncate(0)
            raise TransferFailed(f"the server continues at byte {done:,}, and not at {present:,}")
        file.truncate(done)
        show(done, total)
        while True:
            with _network_errors():
                chunk = response.read1(CHUNK)  # `read` would drop what it has if the connection broke
            if not chunk:
                break
            done += file.write(chunk)
            show(done, total)
    if total is not None and done < total:
        raise TransferFailed(f"the connection ended after {done:,} of {total:,} bytes")


def _extent(response: HTTPResponse) -> tuple[int, int | None]:
    """The byte of the file with which a response begins, and the file's size if it is known."""
    if response.status != HTTPStatus.PARTIAL_CONTENT:  # also from a server that ignores ranges
        return 0, response.length
    if not (found := re.fullmatch(r"bytes (\d+)-(\d+)/(\d+|\*)", response.headers.get("Content-Range", "").strip())):
        raise TransferFailed("the server sends a part of the file, and does not say which", may_pass=False)
    return int(found[1]), int(found[2]) + 1 if found[3] == "*" else int(found[3])


def _request(url: str, first: int) -> Request:
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https"):
        raise ValueError("an address must begin with http:// or https://")
    login, _, host = parts.netloc.rpartition("@")
    request = Request(parts._replace(netloc=host).geturl(), headers={"User-Agent": "offbeat"})
    if first:
        request.add_header("Range", f"bytes={first}-")
    if login:
        request.add_unredirected_header("Authorization", f"Basic {base64.b64encode(unquote(login).encode()).decode()}")
    return request


def _opener() -> OpenerDirector:
    context = ssl.create_default_context()
    with suppress(ImportError):  # python.org's Python for macOS does not use the system's certificates
        import certifi

        context.load_verify_locations(certifi.where())
    return build_opener(HTTPSHandler(context=context))


@contextmanager
def _network_errors() -> Iterator[None]:
    try:
        yield
    except HTTPError as error:
        is_busy = error.code in (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
        raise TransferFailed(error, is_busy or error.code >= HTTPStatus.INTERNAL_SERVER_ERROR) from None
    except (OSError, HTTPException, ValueError) as error:
        reason = error.reason if isinstance(error, URLError) else error
        # a refused certificate is a ValueError too
        raise TransferFailed(reason, not isinstance(reason, ValueError | InvalidURL)) from None
