"""The web server of a live run. It serves this machine over HTTP, or over HTTPS any client that knows the page's token.

There are three paths, and no files are served. ``/`` is the page, ``/state`` has the data that it draws (`page_data`),
and ``/metrics`` has the `metrics` for Prometheus. The size of each answer is bounded, however long the run is.
"""

import base64
import contextlib
import hashlib
import hmac
import logging
import math
import re
import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.resources import files
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

from .._base import security
from .._base.security import is_loopback, key, secret_in, unpadded
from .._base.throughput import method_text
from .status import RunStatus, unit_of_progress
from .view import Curve, Presence, Timeline, View, WorkerView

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
    return security.is_wanted() and not is_loopback(host)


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
        if not (self.is_encrypted and security.offers_tls(request)):
            Handler(request, address, self)
            return
        # of a duplicate, so that `service_actions` can still end the connection
        with security.tls_context(True).wrap_socket(request.dup(), server_side=True) as encrypted:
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


SHOWN = 60
"""Largest number of incidents, and of lines of the launcher's log, that the page shows."""
TRACE_DELAY = 1.0
"""Largest delay, in seconds, until an event of the run is written to its trace."""


def run_clock(view: View, status: RunStatus) -> float:
    """The time up to which the trace is complete, in seconds since the run began. Advances even if nothing happens."""
    return max(view.seconds, (status.seconds or 0.0) - TRACE_DELAY)


def time_left(view: View, status: RunStatus) -> float:
    """Seconds until all minibatches are used, at the recent speed; nan if unknown."""
    done, speed = float(status.content.get("minibatches", 0)), view.gradients_per_second(run_clock(view, status))
    if not (status.total and done and speed) or status.over:
        return math.nan
    # a gradient may use several minibatches
    return max(0.0, status.total - done) / float(speed * done / max(1, view.gradients))


def page_data(view: View, status: RunStatus, name: str, log: Sequence[str] = ()) -> dict[str, Any]:
    """The data of the page. ``log`` has the last lines of the launcher's log. Numbers are rounded."""
    clock = run_clock(view, status)
    curves = {"all": _curve(view.curve, clock, ())} | {
        str(n): _curve(w.curve, clock, w.incarnations) for n, w in sorted(view.workers.items()) if w.curve is not None
    }
    figures = sorted({figure for _, _, figures in view.evaluations for figure in figures})
    header, waiting = view.header, view.throughput.waiting
    return {
        "name": name,
        "phase": status.phase,
        "over": status.over,
        "method": method_text(header),
        "optimizer": header.get("optimizer", ""),
        "result": str(Path(name, "model.pt")) if header.get("engine") == "runtime" else "",
        "work": view.throughput.sentences(status.names),
        "names": {str(number): name for number, name in status.names.items()},
        "devices": {str(number): device for number, device in status.devices.items()},
        "gain": _rounded(view.throughput.round.get("gain")),
        "caveat": view.throughput.caveat(),
        "timeline": _timeline(view.timeline),
        "about": {
            key: header[key] for key in ("problem", "parameters", "dtype", "seed", "transport") if header.get(key)
        },
        "seconds": _rounded(clock),
        "left": _rounded(time_left(view, status)),
        "gradients": view.gradients,
        "done": status.content.get("minibatches", view.gradients),
        "total": status.total,
        "unit": unit_of_progress(status.content.get("minibatches", 0), status.content.get("gradients", 0)),
        "shared": view.throughput.is_shared,
        "shares": {str(number): _rounded(share) for number, share in status.shares.items()},
        "rate": _rounded(view.gradients_per_second(clock)),
        "loss": _rounded(view.loss),
        "alive": len(view.alive),
        "launched": max(status.content.get("launched") or 0, len(view.workers)),
        "crashes": view.crashes,
        "workers": [_worker(n, worker, waiting.get(n), clock) for n, worker in sorted(view.workers.items())],
        "curves": curves,
        "evaluations": {
            f: [[_rounded(s), _rounded(v.get(f, math.nan))] for s, _, v in view.evaluations] for f in figures
        },
        "notices": [notice._asdict() for notice in list(view.notices)[-SHOWN:]],
        "happened": [incident._asdict() for incident in list(view.incidents)[-SHOWN:]],
        "log": list(log)[-SHOWN:],
    }


def _worker(number: int, worker: WorkerView, waiting: float | None, clock: float) -> dict[str, Any]:
    return {
        "worker": number,
        "alive": worker.alive,
        "gradients": worker.gradients,
        "rate": _rounded(worker.gradients_per_second(clock)),
        "waiting": _rounded(waiting),
        "lag": worker.lag,
        "gap": _rounded(worker.gap),
        "loss": _rounded(worker.loss),
        "crashed": worker.crashed,
        "restarts": max(0, worker.joined - 1),
        "silent": _rounded(clock - worker.moments[-1][0]) if worker.moments else None,
        "incarnations": [[_rounded(one.since), _rounded(one.until), one.outcome] for one in worker.incarnations],
    }


def _timeline(timeline: Timeline) -> dict[str, Any]:
    """The seconds of a bin, and a letter for each worker and bin: from a (it computed) to z (it waited), or a space."""
    rows = {
        worker: "".join(" " if share is None else chr(ord("a") + round(25 * share)) for share in shares)
        for worker, shares in timeline.shares().items()
    }
    return {"width": timeline.width, "rows": rows}


def _curve(curve: Curve, clock: float, incarnations: Sequence[Presence]) -> dict[str, Any]:
    """The speed and the means of each bin, and its middle in seconds. The last bin ends at ``clock``.

    A message may have the gradients of a long round. So those of a bin count for the time since the last message before
    it, or since its worker has joined. The speed since the last message is unknown, unless the worker is gone.
    """
    bins = curve.until(clock)
    width = curve.width
    if len(bins) > 1 and clock - (len(bins) - 1) * width < width / 2:  # the last bin is too short to have a speed
        bins = bins[:-1]
    means = [one.means() for one in bins]
    spans = [min(width, clock - k * width) or width for k in range(len(bins))]
    joins, speeds, since = {int(one.since / width): one.since for one in incarnations}, list[float](), 0.0
    for k, one in enumerate(bins):
        if k in joins:
            speeds, since = speeds + [0.0] * (k - len(speeds)), joins[k]
        if one.gradients:
            speeds += [one.gradients / max(one.last - since, spans[k] / 2)] * (k + 1 - len(speeds))
            since = one.last
    speeds += [0.0 if incarnations and incarnations[-1].outcome else math.nan] * (len(bins) - len(speeds))
    return {
        "seconds": [_rounded(k * width + span / 2) for k, span in enumerate(spans)],
        "rate": [_rounded(speed) for speed in speeds],
        **{name: [_rounded(m[name]) for m in means] for name in ("loss", "lag", "lag_max", "gap")},
    }


def _rounded(value: float | None) -> float | None:
    """``value`` rounded to four digits, or from 1,000 on to one decimal place. None if it is not finite."""
    if value is None or not math.isfinite(value):
        return None
    return float(f"{value:.4g}") if abs(value) < 1000 else round(value, 1)


def metrics(view: View, status: RunStatus) -> str:
    """The run in the text format of Prometheus, version 0.0.4."""
    return "".join(_families(view, status))


def _families(view: View, status: RunStatus) -> Iterator[str]:
    clock, workers = run_clock(view, status), sorted(view.workers.items())

    def family(name: str, kind: str, meaning: str, *samples: tuple[str, float]) -> Iterator[str]:
        known = [(labels, value) for labels, value in samples if math.isfinite(value)]
        if known:
            yield f"# HELP offbeat_{name} {meaning}\n# TYPE offbeat_{name} {kind}\n"
            yield from (f"offbeat_{name}{labels} {float(value)!r}\n" for labels, value in known)

    def per_worker(figure: Any) -> list[tuple[str, float]]:
        return [(f'{{worker="{number}"}}', float(figure(worker))) for number, worker in workers]

    yield from family("run_seconds", "gauge", "Seconds since the run began.", ("", clock))
    yield from family("run_over", "gauge", "1 when the run is over.", ("", float(status.over)))
    alarms = float(sum(notice.what not in ("choice", "rise", "warning") for notice in view.notices))
    yield from family("alarms_total", "counter", "Alarms that training diverges, and a failed end.", ("", alarms))
    yield from family("gradients_total", "counter", "Gradients that have been applied.", ("", float(view.gradients)))
    yield from family(
        "gradients_per_second",
        "gauge",
        "Recent gradients per second of all workers.",
        ("", float(view.gradients_per_second(clock))),
    )
    yield from family("loss", "gauge", "Mean of the last minibatch losses of all workers.", ("", view.loss))
    yield from family("workers_alive", "gauge", "Workers that are in the run.", ("", float(len(view.alive))))
    figures = view.throughput.figures()
    meaning = "Gradients per second of the run so far, divided by those of its fastest worker alone."
    yield from family("relative_work", "gauge", meaning, ("", figures.get("relative_work", math.nan)))
    meaning = "The size of the last round's update, divided by that of the fastest worker alone."
    yield from family("gain", "gauge", meaning, ("", figures.get("last_gain", math.nan)))
    shares = [(f'{{worker="{number}"}}', share) for number, share in view.throughput.waiting.items()]
    yield from family("worker_waiting", "gauge", "The share of its time so far for which it has waited.", *shares)
    yield from family("worker_up", "gauge", "1 while the worker is in the run.", *per_worker(lambda w: w.alive))
    yield from family(
        "worker_gradients_total", "counter", "Gradients of the worker.", *per_worker(lambda w: w.gradients)
    )
    yield from family(
        "worker_gradients_per_second",
        "gauge",
        "Its recent gradients per second.",
        *per_worker(lambda w: w.gradients_per_second(clock)),
    )
    yield from family("worker_loss", "gauge", "Mean of its last minibatch losses.", *per_worker(lambda w: w.loss))
    meaning = "Updates of the model between reading it and applying the worker's last gradient."
    yield from family("worker_lag", "gauge", meaning, *per_worker(lambda w: w.lag))
    meaning = "Root mean square difference between the model and the point of the worker's last gradient."
    yield from family("worker_gap", "gauge", meaning, *per_worker(lambda w: w.gap))
    meaning = "How often the worker has joined again."
    yield from family("worker_restarts_total", "counter", meaning, *per_worker(lambda w: max(0, w.joined - 1)))
    yield from family("worker_crashes_total", "counter", "How often it has crashed.", *per_worker(lambda w: w.crashed))
    meaning = "Bytes that the worker has sent in messages of the method."
    yield from family("worker_sent_bytes_total", "counter", meaning, *per_worker(lambda w: w.sent))
    last = view.evaluations[-1].figures if view.evaluations else {}
    labelled = [(f'{{figure="{_escaped(name)}"}}', value) for name, value in sorted(last.items())]
    yield from family("evaluation", "gauge", "Metrics of the last evaluation of the run's current model.", *labelled)


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
