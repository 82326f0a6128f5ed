"""Keeps a simulated run from publishing. Its model and its curves are experiments, and would replace the real ones.

The calls that scripts commonly end with do nothing, or log to the run's folder, so that those scripts need no edit. Any
other HTTP request that may change something at a server raises an error before it is sent.
"""

import functools
import os
import re
import sys
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from wrapt import register_post_import_hook

from ...compat import patches
from ..calls import Call, unredirected
from .journal import FILES, Fact
from .view import RunOverlay

SEND_TO = "OFFBEAT_SEND_TO"
"""The environment variable with the hosts to which a run may send anything."""
SWITCHES = {"WANDB_MODE": "disabled", "COMET_START_ONLINE": "0", "NEPTUNE_MODE": "debug", "CLEARML_OFFLINE_MODE": "1"}
SWITCHES |= {"MLFLOW_DISABLE_TELEMETRY": "true", "MLFLOW_ALLOW_FILE_STORE": "true"}
"""The environment variables by which trackers stay on this machine."""
READING = "GET", "HEAD", "OPTIONS"
ONLY_ASKS = re.compile(r"/token$|/paths-info/")
"""The paths of other requests that change nothing: a login before a download, and the Hub's list of files."""
REMOTE = frozenset(("s3", "gs", "gcs", "abfs", "az", "adl", "oci", "hf", "hdfs", "sftp", "ftp", "smb"))
"""File systems of fsspec. Some do not speak HTTP, and others would send a file only when it is closed."""
HUB = "the Hugging Face Hub"


class NotSent(RuntimeError):
    """An HTTP request was blocked. This is no ``OSError``, because clients would retry that for minutes."""


class Embargo:
    """Patches HTTP clients, trackers and the Hugging Face Hub, so that this process uploads nothing from now on.

    It also notes the sizes of downloads, by which the overlay recognises downloaded archives.
    """

    def __init__(self, overlay: RunOverlay) -> None:
        self._overlay = overlay
        self._handlers: dict[str, Call] = {
            "putrequest": self._put_request,
            "begin": self._begin_response,
            **dict.fromkeys(("handle_request", "handle_async_request"), self._handle_request),
            "_request": self._session_request,
            "open": self._open_remote,
            "__getattribute__": self._client_attribute,
            **{name: functools.partial(self._skip, name) for name in patches.HUB_CALLS},
            "push_to_hub": lambda *args, **options: self._withhold(HUB),
            "init": self._start_wandb,
            "__init__": self._start_mlflow,
        }
        for patch in patches.PUBLISHING:
            register_post_import_hook(functools.partial(self._apply, patch), patch.target.partition(":")[0])

    def _apply(self, patch: patches.Patch, _module: object) -> None:
        def replacement(name: str, original: Call) -> Call:
            handle = self._handlers[name]
            return functools.wraps(original)(lambda *args, **options: handle(original, *args, **options))

        patches.replace(patch, replacement)

    def _withhold(self, place: str) -> None:
        with unredirected():
            self._overlay.journal.add_once(Fact.WITHHELD, place)

    # any HTTP request

    def _check(self, method: str, host: str, target: str) -> None:
        parts = urlsplit(target)
        host = parts.hostname or host  # a proxy gets the whole address
        allowed = os.environ.get(SEND_TO, "").replace(",", " ").split()
        if method.upper() not in READING and host not in allowed and not ONLY_ASKS.search(parts.path):
            self._withhold(f"{host} (set {SEND_TO}={host} to allow that)")
            raise NotSent(f"a simulated run publishes nothing, so it sends no {method} to {host}: set {SEND_TO}={host}")

    def _put_request(self, original: Call, connection: Any, method: str, url: str, *args: Any, **options: Any) -> Any:
        self._check(method, getattr(connection, "_tunnel_host", None) or connection.host, url)
        return original(connection, method, url, *args, **options)

    def _handle_request(self, original: Call, transport: Any, request: Any) -> Any:
        self._check(request.method, "", str(request.url))
        return original(transport, request)

    def _session_request(self, original: Call, session: Any, method: str, url: Any, *args: Any, **options: Any) -> Any:
        self._check(method, "", str(session._build_url(url)))
        return original(session, method, url, *args, **options)

    def _begin_response(self, original: Call, response: Any) -> None:
        original(response)
        with unredirected():
            if response.status == 200 and response.length and not self._overlay.has_begun:
                self._overlay.journal.add_once(Fact.FETCHED, str(response.length))

    # single libraries

    def _open_remote(self, original: Call, system: Any, path: Any, mode: str = "rb", *args: Any, **options: Any) -> Any:
        protocols = [system.protocol] if isinstance(system.protocol, str) else system.protocol
        if not set(mode).isdisjoint("wax") and not REMOTE.isdisjoint(protocols):
            with unredirected():
                self._overlay.refuse(f"it would write to {protocols[0]}://{path}. Give it a local folder")
        return original(system, path, mode, *args, **options)

    def _client_attribute(self, original: Call, client: Any, name: str) -> Any:
        """It also covers a subclass, or a script, that has put its own function into the class."""
        return functools.partial(self._skip, name, None) if name in patches.HUB_CALLS else original(client, name)

    def _skip(self, name: str, _original: Callable[..., Any] | None, *args: Any, **options: Any) -> Any:
        """What the Hub's client would return."""
        self._withhold(HUB)
        hub, repository = sys.modules["huggingface_hub.hf_api"], options.get("repo_id") or (*args, "unnamed")[0]
        result, address = None, f"{hub.constants.ENDPOINT}/{repository}"
        if name == "create_repo":
            result = hub.RepoUrl(address)
        elif name.startswith(("upload", "create_commit")):
            result = hub.CommitInfo(f"{address}/commit/none", "", "", "none")
        if not options.get("run_as_future"):
            return result
        (future := Future[Any]()).set_result(result)
        return future

    def _start_wandb(self, original: Call, *args: Any, **options: Any) -> Any:
        self._withhold("Weights & Biases")
        return original(*args, **options | {"mode": "disabled"})

    def _start_mlflow(self, original: Call, client: Any, tracking_uri: str, *args: Any, **options: Any) -> None:
        if not re.match(r"file:|sqlite:|(?!databricks)(\w:)?[^:]*$", tracking_uri):
            self._withhold("MLflow's server")
            tracking_uri = Path(self._overlay.setup.folder, FILES, "mlruns").as_uri()
        original(client, tracking_uri, *args, **options)
