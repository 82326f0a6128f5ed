"""The web server of a live run. It serves this machine over HTTP, or over HTTPS any client that knows the page's token.

There are three paths, and no files are served. ``/`` is the page, ``/state`` has the data that it draws (`page_data`),
and ``/metrics`` has the `metrics` for Prometheus. The size of each answer is bounded, however long the run is.
"""

import base64
import contextlib
import hashlib
import hmac
import logging
import re
import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.resources import files
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from .._base import encryption
from .._base.token import is_loopback, key, secret_in, unpadded

AT_ONCE = 32
"""Largest number of open connections. Further ones are closed at once."""
PATIENCE = 10.0
"""Seconds after which a connection is closed, whether it was answered or not."""
TOKEN = "page-token"
"""The file in the run's folder with the secret of a page for other machines. That secret lets nobody join the run."""
LOCAL = ("localhost", "127.0.0.1", "[::1]")


def address(text: str) -> tuple[str, int]:
    """Host and port of ``"8000"``, ``"10.0.0.1:8000"`` or ``"[::1]:8000"``. Port 0 means any that is free.

    Raises ``ValueError`` for any other text.
    """
    host, colon, port = text.rpartition(":")
    host = host if colon else "127.0.0.1"
    if not port.isdecimal() or int(port) > 65535 or not host or (":" in host and host[0] + host[-1] != "[]"):
        raise ValueError(f"--page {text}: must be a port, such as 8000 (0: any that is free), or HOST:PORT")
    return host, int(port)


def listen(text: str) -> socket.socket:
    """A socket that listens at the address ``text``. Raises ``ValueError`` if the address is invalid or taken."""
    host, port = address(text)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host.strip("[]"), port), family=family, backlog=AT_ONCE)
    except OSError as error:
        raise ValueError(
            f"--page {text}: cannot listen at this address ({error.strerror or error}); choose another port"
        ) from None


def page_token(listener: socket.socket, folder: Path) -> str:
    """The secret of the page at ``listener``; empty if only this machine can reach it. Raises as `secret_in`."""
    return "" if is_loopback(listener.getsockname()[0]) else secret_in(folder / TOKEN)


def directions(listener: socket.socket, folder: Path) -> str:
    """How a browser gets to the page at ``listener``. The text may be logged, so it only names the token's file."""
    host, port = listener.getsockname()[:2]
    url = f"{'https' if _is_encrypted(host) else 'http'}://{f'[{host}]' if ':' in host else host}:{port}/"
    return url if is_loopback(host) else f"{url} (add ?token= and the secret in {folder / TOKEN})"


def _is_encrypted(host: str) -> bool:
    return encryption.is_wanted() and not is_loopback(host)


def cookie(token: str) -> str:
    """The value of the cookie that opens the page. Browsers send it to other ports too, so it is not the token."""
    return hmac.new(key(token), b"offbeat page", hashlib.sha256).hexdigest()


class Web(ThreadingHTTPServer):
    """The HTTP server of the live page.

    Args:
        listener: The listening socket, from `listen`.
        state: Returns the JSON for ``/state``.
        metrics: Returns the text for ``/metrics``.
        token: The secret that clients need if other machines can reach the socket.
    """

    daemon_threads = True

    def __init__(
        self, listener: socket.socket, state: Callable[[], str], metrics: Callable[[], str], token: str = ""
    ) -> None:
        self.address_family = listener.family
        super().__init__(listener.getsockname()[:2], Handler, bind_and_activate=False)
        self.socket.close()
        self.socket, self.server_name = listener, ""
        host, self.server_port = listener.getsockname()[:2]
        self.local, self.token = is_loopback(host), token
        self.is_encrypted = _is_encrypted(host)
        self.answers = {"/state": ("application/json", state), "/metrics": ("text/plain; version=0.0.4", metrics)}
        self._opened: dict[socket.socket, float] = {}  # when each open connection was made
        self._lock = threading.Lock()
        self._failed = False

    def process_request(self, request: socket.socket, address: object) -> None:  # type: ignore[override]
        with self._lock:
            full = len(self._opened) >= AT_ONCE
            if not full:
                self._opened[request] = time.perf_counter()
        if full:
            self.shutdown_request(request)
        else:
            super().process_request(request, address)

    def finish_request(self, request: socket.socket, address: object) -> None:  # type: ignore[override]
        if not (self.is_encrypted and encryption.offers_tls(request)):
            Handler(request, address, self)
            return
        # of a duplicate, so that `service_actions` can still end the connection
        with encryption.tls_context(True).wrap_socket(request.dup(), server_side=True) as encrypted:
            Handler(encrypted, address, self)

    def shutdown_request(self, request: socket.socket) -> None:  # type: ignore[override]
        with self._lock:
            self._opened.pop(request, None)
        super().shutdown_request(request)

    def service_actions(self) -> None:
        """Close connections that are older than `PATIENCE`. ``serve_forever`` calls this twice a second.

        The ``timeout`` of `Handler` is not enough: a client that sends a byte now and then never reaches it.
        """
        with self._lock:
            late = [request for request, opened in self._opened.items() if time.perf_counter() - opened > PATIENCE]
        for request in late:
            with contextlib.suppress(OSError):  # the client has disconnected
                request.shutdown(socket.SHUT_RDWR)

    def handle_error(self, request: object, address: object) -> None:
        """Log the first error of our own. Those of a connection are ignored: usually the client has disconnected."""
        error = sys.exception()
        if not self._failed and not isinstance(error, OSError):
            self._failed = True
            logging.getLogger("offbeat.watch").error(f"the page has no data ({error!r})", exc_info=error)


class Handler(BaseHTTPRequestHandler):
    """Answers one HTTP request to `Web`, after it has checked that the client may see the page."""

    server: Web
    timeout = PATIENCE

    def version_string(self) -> str:
        return "offbeat"

    def log_message(self, format: str, *args: object) -> None:
        pass  # an open page sends a request every second

    def do_GET(self) -> None:
        parts = urlsplit(self.path)
        token = parse_qs(parts.query).get("token", [""])[0]
        if self.server.is_encrypted and not isinstance(self.connection, ssl.SSLSocket):
            self._refuse("this page is encrypted: begin its address with https://")
            return
        if self.server.local:
            if not self._is_addressed_locally():
                self._refuse(f"this page is open to this machine only, at http://127.0.0.1:{self.server.server_port}/")
                return
        elif token and self._is_token(token):
            self.send_response(303)
            self.send_header("Location", parts.path)
            self.send_header(
                "Set-Cookie", f"{self._cookie_name}={cookie(self.server.token)}; Path=/; HttpOnly; SameSite=Strict"
            )
            self.send_header("Content-Length", "0")
            self.end_headers()
            return
        elif not self._knows_token():
            self._refuse(
                f"this page needs its token: add ?token= and the secret in the file {TOKEN} of the run's folder"
            )
            return
        if parts.path == "/":
            self._answer(200, "text/html", page().encode())
        elif parts.path in self.server.answers:
            content_type, content = self.server.answers[parts.path]
            self._answer(200, content_type, content().encode())
        else:
            self._answer(404, "text/plain", b"there is nothing here: see /, /state and /metrics\n")

    @property
    def _cookie_name(self) -> str:
        """The name of the cookie. It contains the port, because browsers send a cookie to all ports of a machine."""
        return f"offbeat-{self.server.server_port}"

    def _is_addressed_locally(self) -> bool:
        """Whether the browser has asked for a name of this machine.

        Without this check, a foreign web page could point its own host name here and read the answers (DNS rebinding).
        """
        host = self.headers.get("Host", "")
        return re.sub(r":\d+$", "", host) in LOCAL

    def _knows_token(self) -> bool:
        """Whether the client has proven that it knows the token: by the cookie or by ``Authorization: Bearer ...``."""
        cookies = dict(part.strip().partition("=")[::2] for part in self.headers.get("Cookie", "").split(";"))
        if _same(cookies.get(self._cookie_name, ""), cookie(self.server.token)):
            return True
        scheme, _, token = self.headers.get("Authorization", "").partition(" ")
        return scheme == "Bearer" and self._is_token(token)

    def _is_token(self, token: str) -> bool:
        return _same(unpadded(token), self.server.token)

    def _refuse(self, reason: str) -> None:
        self._answer(403, "text/plain", f"403: {reason}\n".encode())

    def _answer(self, code: int, content_type: str, body: bytes) -> None:
        self.send_response(code)
        self.send_header("Content-Type", f"{content_type}; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Referrer-Policy", "no-referrer")
        self.send_header("Content-Security-Policy", policy())
        self.end_headers()
        self.wfile.write(body)


@cache
def page() -> str:
    """The HTML of the page, which loads no other file."""
    return files(__package__).joinpath("page.html").read_text(encoding="utf-8")


@cache
def policy() -> str:
    """The Content-Security-Policy of the page. It allows the page's own script and requests to this server only."""
    script = page().partition("<script>")[2].partition("</script>")[0]
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    rest = (
        "style-src 'unsafe-inline'; img-src data:; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
    return f"default-src 'none'; script-src 'sha256-{digest}'; {rest}"


def _same(one: str, other: str) -> bool:
    """Whether two secrets are equal. The comparison takes the same time wherever they differ."""
    return hmac.compare_digest(one.encode(), other.encode())
