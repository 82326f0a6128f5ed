"""The fixtures that the test files share, and the order in which they run."""

import gc
import gzip
import math
import multiprocessing
import os
import re
import signal
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import settings

import offbeat as ob
from offbeat.overlay import workers as overlays
from offbeat.replica import per_worker
from offbeat.replica.exit import _process
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.worker.host_link import HostLink
from offbeat.shared_steps.script.arrivals import has_compiled
from tests.support.cases import COLLECTED, is_stable, share_of
from tests.support.endpoints import Endpoint, open_files
from tests.support.runs import (
    ForkServer,
    Processes,
    ServerThread,
    busy_threads,
    time_limit,
    wait_for_threads,
)
from tests.support.sweeps import in_matrix
from tests.support.virtual_runs import Clock, virtual_clock

os.environ.pop("KUBERNETES_SERVICE_HOST", None)  # in a pod, stopped workers would have another exit status
os.environ["OFFBEAT_ALLOW_CPU"] = "1"  # on a machine with a GPU, each run would have a warning
os.environ["OFFBEAT_USE_ALL"] = "1"  # as `_all_workers` does, for other processes
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"  # TRL would report each trainer, from a thread that outlives the test

if "forkserver" in multiprocessing.get_all_start_methods():  # else each process of a loader would import torch
    multiprocessing.set_forkserver_preload(["offbeat.replica.replica"])

settings.register_profile("seeded", derandomize=True, database=None, deadline=None)
settings.register_profile("fresh", derandomize=False, deadline=None)  # `make test-all` has --hypothesis-profile fresh
settings.load_profile("seeded")

SLOW_FILES = {"test_examples.py", "test_example_launchers.py", "test_cli.py", "test_home.py"}
"""Files that run first, so that no pytest process is still busy with one of them when all others have finished."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--share-of", metavar="COMMIT", help="run only the share of the cases that this commit tests")
    parser.addoption("--shares", type=int, default=16, help="how many shares --share-of chooses from")
    parser.addoption("--share-only-stable", action="store_true", help="run all cases outside of the stable areas")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Import no file that lacks the marker with which ``-m`` begins. It may need packages that are not installed."""
    wanted = re.fullmatch(r"(quick|portable|gpu)( and not \w+)*", config.getoption("markexpr"))
    if wanted is None or not collection_path.match("test_*.py"):
        return None
    return f"pytest.mark.{wanted[1]}" not in collection_path.read_text("utf-8") or None


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Collect the tests without garbage collection, which would take a third of that time and free next to nothing."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    config.stash[COLLECTED] = list(items)
    sweeps = (item for item in items if item.get_closest_marker("sweep"))
    swept = in_matrix(item.nodeid for item in sweeps if not item.get_closest_marker("matrix"))
    for item in items:
        if item.nodeid in swept:
            item.add_marker(pytest.mark.matrix)
        if row := item.get_closest_marker("gpu"):
            item.user_properties.append(("gpu", row.args[0]))
    if commit := config.getoption("--share-of"):
        is_narrow, tests = config.getoption("--share-only-stable"), Path(__file__).parent
        drawn = [item for item in items if not is_narrow or is_stable(item.path.relative_to(tests))]
        left_out = set(drawn) - set(share_of(commit, drawn, config.getoption("--shares")))
        items[:] = [item for item in items if item not in left_out]
    items.sort(key=lambda item: item.path.name not in SLOW_FILES)


@pytest.fixture(autouse=True, scope="module")
def _frozen_heap() -> None:
    """Exempt all that earlier files have imported from garbage collection: each full one would spend 0.5 s on it."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a model of a few dozen parameters count as large: it is kept in blocks, and sent in chunks."""
    monkeypatch.setattr("offbeat.kernels.blocks.BLOCK", 64)
    monkeypatch.setattr("offbeat.kernels.blocks.LARGE", 8)
    monkeypatch.setattr("offbeat.kernels.devices.PIECE", 2)


@pytest.fixture(autouse=True)
def _all_workers(request: pytest.FixtureRequest) -> Iterator[None]:
    """Most tests take too few steps for several workers of whole steps. Lift that limit, except for `short_runs`."""
    with pytest.MonkeyPatch.context() as patches:
        if "short_runs" not in request.fixturenames:
            patches.setattr("offbeat.methods.added_moves.fleet.STEPS_EACH", 1e-3)
        yield


@pytest.fixture
def short_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """A short run of whole steps uses fewer workers, as it does for users."""
    monkeypatch.delenv("OFFBEAT_USE_ALL")


@pytest.fixture
def no_warm_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """The default method steps at the full rate from the start, also where the first moves agree."""
    monkeypatch.setattr("offbeat.methods.added_moves.rule.WARM_LR_FACTOR", math.inf)


@pytest.fixture
def without_compiler(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let torch compute all blocks, as it does if numba cannot be loaded."""
    monkeypatch.setattr("offbeat.kernels.compiler._results", {"compiler": None})


@pytest.fixture(params=["whole", "in blocks"])
def each_size(request: pytest.FixtureRequest) -> None:
    """Run a test as it is, and with `small_blocks`."""
    if request.param == "in blocks":
        request.getfixturevalue("small_blocks")


@pytest.fixture
def prompt_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """The answer to an `AskModel` arrives before the worker gets to its next line, as it may on a busy machine."""
    send = HostLink.send

    def send_and_wait(host: HostLink, frame: f.Frame, *payload: Any) -> None:
        send(host, frame, *payload)
        if isinstance(frame, f.AskModel):
            host.network.wait(host.readable)

    monkeypatch.setattr(HostLink, "send", send_and_wait)


@pytest.fixture(autouse=True, scope="session")
def _one_thread() -> None:
    torch.set_num_threads(1)


@pytest.fixture(autouse=True)
def _signals() -> Iterator[None]:
    """Restore the handler of SIGTERM, which `Replica` replaces."""
    before = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.fixture(autouse=True, scope="session")
def _state_folders(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep the orders of passes and the default token out of the user's home, also in the processes that tests start."""
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("state"))
    os.environ["OFFBEAT_ORDERS"] = str(tmp_path_factory.mktemp("orders"))


@pytest.fixture(autouse=True)
def _new_runs() -> None:
    """Forget the runs in which earlier tests have trained: a server of this test may get the port of one of them."""
    _process.done.clear()


@pytest.fixture(autouse=True)
def _real_files() -> Iterator[None]:
    """Take away the overlay that this process has got if a test has made it a launched worker."""
    yield
    overlays.end()


@pytest.fixture(autouse=True)
def _nothing_per_worker() -> None:
    """Forget what the scripts of earlier tests have passed to ``per_worker``."""
    per_worker.accepted.clear()


@pytest.fixture(autouse=True)
def _nothing_compiled() -> None:
    """Forget that earlier tests have used ``torch.compile``: a helper would wait for its weights in another way."""
    if has_compiled():
        torch._dynamo.utils.reset_frame_count()


@pytest.fixture
def serve(tmp_path: Path) -> Iterator[Callable[..., ServerThread]]:
    """Starts servers in threads of this process. After the test they are stopped, and all their threads must end."""
    before, running = busy_threads(), list[ServerThread]()

    def serve(*args: object, folder: str = "run", **options: object) -> ServerThread:
        running.append(ServerThread(*args, tmp_path / folder, **options))  # type: ignore[arg-type]
        return running[-1]

    with time_limit():
        yield serve
    for server in running:
        server.stop()
    wait_for_threads(before)


@pytest.fixture
def clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Clock]:
    """A world with a virtual clock, in which `Clock.serve` starts hosts. Its processes end with the test."""
    with virtual_clock(tmp_path, monkeypatch) as clock:
        yield clock


@pytest.fixture
def make_endpoint() -> Iterator[Callable[..., Endpoint]]:
    """Creates endpoints. After the test their connections are closed, and no file descriptor may be left open."""
    made, before = list[Endpoint](), open_files()

    def make(*args: Any, **options: Any) -> Endpoint:
        made.append(Endpoint(*args, **options))
        return made[-1]

    yield make
    for endpoint in made:
        with endpoint.network.locked():
            for link in endpoint.links:
                link.abort()
        endpoint.network.close()
    made.clear()
    assert open_files() <= before


@pytest.fixture(scope="session")
def fork_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ForkServer]:
    fork_server = ForkServer(tmp_path_factory.mktemp("forks"))
    yield fork_server
    fork_server.close()


@pytest.fixture
def processes(fork_server: ForkServer, tmp_path: Path) -> Iterator[Processes]:
    """Starts processes. Those that still run after the test are killed."""
    processes = Processes(fork_server, tmp_path)
    with time_limit():
        yield processes
    processes.kill_all()


@pytest.fixture
def small_mnist(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Sets a data folder with only MNIST's first images. With all of them, each process would need seconds more."""
    if not ob.tasks.Mnist.data().present:
        pytest.skip("MNIST's files were not found: set OFFBEAT_DATA")
    data = tmp_path_factory.mktemp("data")
    (data / "mnist").mkdir()
    for name, path in ob.tasks.Mnist.data().found.items():
        count = 6400 if name.startswith("train") else 1000
        rest = 8 + count * 784 if "images" in name else count
        with (gzip.open if path.suffix == ".gz" else open)(path, "rb") as file:
            kind, _ = file.read(4), file.read(4)
            (data / "mnist" / name).write_bytes(kind + count.to_bytes(4, "big") + file.read(rest))
    monkeypatch.setenv("OFFBEAT_DATA", str(data))
