"""Keeps a simulated run from bypassing its overlay: from changing the user's files, and from publishing.

`Guard` is an audit hook for what Python reports, such as ``io.FileIO``, imports and the start of other programs.

Python does not see the writes of native code. On Linux, `allow_only` has the kernel deny those with Landlock, which
needs no privilege and also binds all that the process starts. Its constants are those of ``linux/landlock.h``.

A simulated run must not publish, because its model and its curves are experiments, and would replace the real ones. The
calls that scripts commonly end with do nothing, or log to the run's folder, so that those scripts need no edit. Any
other HTTP request that may change something at a server raises an error before it is sent.
"""

import contextlib
import ctypes
import errno
import functools
import os
import re
import shlex
import struct
import sys
import sysconfig
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from importlib.util import source_from_cache
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from wrapt import register_post_import_hook

from ... import patches
from ..calls import Call, is_redirecting, text_of, unredirected
from .calls import WRITES
from .view import FILES, Fact, RunOverlay

SHELLS = "sh", "bash", "dash", "zsh", "cmd"
COVERED = re.compile(r"python[\d.tw]*|torchrun|accelerate")
"""Programs that get the overlay themselves."""
CHANGE_ALL = "rm", "rmdir", "mv", "mkdir", "touch", "tee", "truncate", "del", "erase", "move", "ren", "md", "rd"
CHANGE_LAST = "cp", "ln", "rsync", "copy", "xcopy"
"""Programs that change all files that they are given, or only the last one."""
UPLOAD = "scp", "rsync", "aws", "gsutil", "gcloud", "rclone", "azcopy"
REMOTE = re.compile(r"(?!file:)[\w.@-]{2,}:")
"""The beginning of a place to which those upload. One letter would be a drive."""


class Guard:
    """Stops the run before its ``overlay`` is bypassed in a way that Python reports, and notes the code that it runs.

    Other programs may run, unless their command shows that they would change a file, publish, or miss the run's version
    of a file. With ``notes_packages``, the modules of installed packages are noted too.
    """

    def __init__(self, overlay: RunOverlay, notes_packages: bool) -> None:
        self._overlay, self._notes_packages = overlay, notes_packages
        paths = sysconfig.get_paths()
        self._packages = tuple(os.path.join(paths[name], "") for name in ("purelib", "platlib"))
        self._python, self._offbeat = os.path.join(paths["stdlib"], ""), os.path.join(Path(__file__).parents[2], "")

    def hook(self) -> Callable[[str, tuple[Any, ...]], None]:
        """For ``sys.addaudithook``. Python calls it very often."""
        checks: dict[str, Callable[..., None]] = {
            "open": self._opens,
            "import": lambda name, file, *_: self._imports(file),
            "cpython.run_file": self._imports,
            **dict.fromkeys(("os.mkdir", "os.remove", "os.rmdir"), lambda path, *_: self._changes(path)),
            "os.rename": lambda source, target, *_: self._changes(source, target),
            "os.system": lambda command: self._starts(command, None),
            "os.exec": lambda path, words, _: self._starts(words, None),
            "subprocess.Popen": lambda path, words, folder, _: self._starts(words, folder),
        }

        def audit(event: str, arguments: tuple[Any, ...]) -> None:
            if event in checks:
                checks[event](*arguments)

        return audit

    def _opens(self, path: Any, mode: str | None, flags: int) -> None:
        if flags & WRITES:
            self._changes(path)
        elif (text := text_of(path) or "").endswith(".pyc"):
            with contextlib.suppress(ValueError):  # it has no source
                text = source_from_cache(text)
            self._imports(text)
        elif text.endswith(".py"):
            self._imports(text)
        elif text and not is_redirecting():
            with unredirected():
                self._reads(text)

    def _imports(self, file: str | None) -> None:
        if not file or file.startswith(self._offbeat):
            return
        with unredirected():
            if file.startswith(self._packages):
                if self._notes_packages:
                    self._overlay.journal.add_once(Fact.IMPORTED, file)
            elif not file.startswith(self._python):
                self._reads(file)

    def _reads(self, text: str, who: str = "it", is_strict: bool = False) -> None:
        """``who`` opens the real file. Unless it ``is_strict``, it may simply fail if there is none."""
        overlay = self._overlay
        seen = overlay.visible(path := overlay.locate(text, True))
        is_other = seen != path and os.path.realpath(text) != seen
        if is_other and (os.path.lexists(path) or (is_strict and os.path.lexists(seen))):
            overlay.refuse(
                f"{who} reads {overlay.shown(path)} in a way that misses what this run has written there. Use Python's "
                "own functions for that file, or a temporary file"
            )
        if os.path.isfile(seen):
            overlay.note(Fact.READ, path, seen)

    def _changes(self, *paths: Any) -> None:
        for text in filter(None, map(text_of, paths)):
            is_cache = "__pycache__" in text
            if is_redirecting() and not is_cache:
                continue
            with unredirected():
                if not is_cache:
                    self._writes(text, "it")
                elif os.path.isabs(text) and not self._overlay.is_writable(os.path.realpath(text)):
                    raise PermissionError(errno.EACCES, "a run keeps no compiled modules", text)  # Python goes on

    def _writes(self, text: str, who: str) -> None:
        overlay = self._overlay
        is_device = text.startswith("/dev/") or os.path.normcase(text) == os.devnull
        if not (is_device or overlay.is_writable(path := os.path.realpath(text))):
            overlay.refuse(
                f"{who} would change {overlay.shown(path)}, which cannot be redirected to the run's folder. Use open, "
                "os or shutil for that file, or leave that out"
            )

    def _starts(self, command: Any, folder: Any) -> None:
        with unredirected():
            line = text_of(command)
            for words, outputs in _commands(line) if line is not None else _unwrapped(list(map(os.fsdecode, command))):
                self._check_program(words, outputs, text_of(folder) or "")

    def _check_program(self, words: list[str], outputs: list[str], folder: str) -> None:
        name = _name(words[0]) if words else "the shell"
        operands = [word for word in words[1:] if not word.startswith("-")]
        if (name == "git" and "push" in operands) or (name in UPLOAD and operands and REMOTE.match(operands[-1])):
            self._overlay.refuse(f"{name} would publish what a simulated run has made. Leave that call out")
        changed = operands if name in CHANGE_ALL else operands[-1:] if name in CHANGE_LAST else []
        for word in (*outputs, *changed):
            path = os.path.join(folder, os.path.expanduser(os.path.expandvars(word)))
            if not (name == "mkdir" and os.path.isdir(path)):
                self._writes(path, name)
        for word in () if COVERED.fullmatch(name) else operands:
            if ("." in word or os.sep in word) and "\0" not in word:  # and not the ``log`` of ``git log``
                self._reads(os.path.join(folder, word), name, is_strict=True)


Command = tuple[list[str], list[str]]
"""The words of a command, and the files to which a shell sends its output."""


def _name(program: str) -> str:
    return os.path.basename(program).lower().removesuffix(".exe")


def _unwrapped(words: Sequence[str]) -> Iterator[Command]:
    """The command, or those that it gives to a shell."""
    if len(words) > 2 and _name(words[0]) in SHELLS and words[1] in ("-c", "/c"):
        yield from _commands(words[2] if words[1] == "-c" else " ".join(words[2:]).strip('"'))
    else:
        yield list(words), []


def _commands(line: str) -> Iterator[Command]:
    """The commands in a ``line`` for a shell, as far as they can be told without running it."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split, lexer.escape = True, "" if sys.platform == "win32" else lexer.escape
    try:
        tokens = iter([*lexer, ";"])
    except ValueError:  # the shell will reject it too
        return
    words, outputs = list[str](), list[str]()
    for token in tokens:
        if token.strip("<>&|();") or not token:
            words.append(token)
        elif ">" in token:
            words = words[:-1] if words and words[-1] in ("1", "2") else words
            target = next(tokens)
            outputs += [] if token.endswith("&") or target in ("(", ";") else [target]
        elif token != "<":
            yield [], outputs
            if words[:1] == ["cd"]:  # what follows means other files
                return
            yield from _unwrapped(words)
            words, outputs = [], []


CREATE_RULESET, ADD_RULE, RESTRICT_SELF = 444, 445, 446
PATH_BENEATH, ASK_VERSION, NO_NEW_PRIVILEGES = 1, 1, 38
WRITE_FILE, TRUNCATE = 1 << 1, 1 << 14
CHANGE_FOLDER = sum(1 << bit for bit in range(4, 14))
"""The Landlock rights to remove, create and move the entries of a folder."""


def landlock_version() -> int:
    """Return the version of this system's Landlock; 0 if it has none that lets files be moved between folders."""
    found = _syscall(CREATE_RULESET, None, 0, ASK_VERSION) if sys.platform == "linux" else 0
    return found if found >= 2 else 0


def allow_only(places: Iterable[str]) -> None:
    """From now on, this thread and its descendants can change only these files and folders, as far as they exist."""
    if sys.platform == "linux" and (found := landlock_version()):
        of_files = WRITE_FILE | (TRUNCATE if found >= 3 else 0)
        rules = _checked(_syscall(CREATE_RULESET, struct.pack("=Q", of_files | CHANGE_FOLDER), 8, 0))
        for place in places:
            with contextlib.suppress(OSError):
                descriptor = os.open(place, os.O_PATH)
                rights = of_files | (CHANGE_FOLDER if os.path.isdir(place) else 0)
                _syscall(
                    ADD_RULE, rules, PATH_BENEATH, struct.pack("=Qi", rights, descriptor), 0
                )  # a pipe needs no rule
                os.close(descriptor)
        ctypes.CDLL(None).prctl(NO_NEW_PRIVILEGES, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        _checked(_syscall(RESTRICT_SELF, rules, 0))
        os.close(rules)


def _syscall(*arguments: int | bytes | None) -> int:
    words = (ctypes.c_long(each) if isinstance(each, int) else each for each in arguments)
    return int(ctypes.CDLL(None, use_errno=True).syscall(*words))


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), f"Landlock: {os.strerror(ctypes.get_errno())}")
    return result


SEND_TO = "OFFBEAT_SEND_TO"
"""The environment variable with the hosts to which a run may send anything."""
SWITCHES = {"WANDB_MODE": "disabled", "COMET_START_ONLINE": "0", "NEPTUNE_MODE": "debug", "CLEARML_OFFLINE_MODE": "1"}
SWITCHES |= {"MLFLOW_DISABLE_TELEMETRY": "true", "MLFLOW_ALLOW_FILE_STORE": "true"}
"""The environment variables by which trackers stay on this machine."""
READING = "GET", "HEAD", "OPTIONS"
ONLY_ASKS = re.compile(r"/token$|/paths-info/")
"""The paths of other requests that change nothing: a login before a download, and the Hub's list of files."""
REMOTE_PROTOCOLS = frozenset(("s3", "gs", "gcs", "abfs", "az", "adl", "oci", "hf", "hdfs", "sftp", "ftp", "smb"))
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
        if not set(mode).isdisjoint("wax") and not REMOTE_PROTOCOLS.isdisjoint(protocols):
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
