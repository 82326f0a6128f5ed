"""Fixtures, parametrizations, a small problem and comparisons that the test files share."""

from __future__ import annotations

import gc
import gzip
import os
import signal
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from crew import ForkServer, Processes, ServerThread, busy_threads, shared_memory_names, time_limit, wait_for_threads
from ends import Endpoint, open_files
from torch import Tensor

import offbeat as ob
from offbeat.replica.exit import _process

os.environ.pop("KUBERNETES_SERVICE_HOST", None)  # in a pod, stopped workers would have another exit status

TOLERANCE = 1e-9  # relative, in float64: rounding stays far below it, a wrong term far above


COLLECTED: pytest.StashKey[list[pytest.Item]] = pytest.StashKey()
"""All collected cases, including those that `-m` deselects later."""


SLOW_FILES = {"test_examples.py", "test_example_launchers.py", "test_cli.py", "test_disaster.py"}
"""Files that run first, so that no pytest process is still busy with one of them when all others have finished."""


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


@pytest.fixture(params=["whole", "in blocks"])
def each_size(request: pytest.FixtureRequest) -> None:
    """Run a test as it is, and with `small_blocks`."""
    if request.param == "in blocks":
        request.getfixturevalue("small_blocks")


def matrix_except(cases: Iterable[Any], *kept: Any) -> list[Any]:
    """Parameters for all cases. All have the marker `matrix`, which `make test` skips, except those in ``kept``."""
    cases = list(cases)
    assert all(case in cases for case in kept), f"{kept} of {cases}"
    return [
        case if case in kept else pytest.param(*(case if type(case) is tuple else (case,)), marks=pytest.mark.matrix)
        for case in cases
    ]


def matrix_except_every(n: int, cases: Iterable[Any]) -> list[Any]:
    """Parameters for all cases. All have the marker `matrix`, except the first and every ``n``-th after it."""
    return [case if i % n == 0 else pytest.param(case, marks=pytest.mark.matrix) for i, case in enumerate(cases)]


def case_id(value: Any) -> str:
    """The part of a test's ID that stands for this value."""
    if isinstance(value, tuple):
        return "-".join(map(case_id, value))
    return str(getattr(value, "name", None) or getattr(value, "__name__", value))


def matrix_pairs(cases: Iterable[Any], others: Iterable[Any], every: int | None = None) -> list[Any]:
    """Parameters for all pairs of a case and one of ``others``. One of ``every`` pairs lacks the marker `matrix`.

    Which one that is differs from case to case. By default, each case has one pair without the marker.
    """
    cases, others = list(cases), list(others)
    every = every or len(others)
    return [
        pytest.param(
            case,
            other,
            marks=[] if (j - i) % every == 0 else [pytest.mark.matrix],
            id=f"{case_id(case)}-{case_id(other)}",
        )
        for i, case in enumerate(cases)
        for j, other in enumerate(others)
    ]


@pytest.fixture(autouse=True, scope="session")
def _one_thread() -> None:
    torch.set_num_threads(1)


@pytest.fixture(autouse=True)
def _signals() -> Iterator[None]:
    """Restore the handler of SIGTERM, which `Replica` replaces."""
    before = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.fixture(autouse=True)
def _new_runs() -> None:
    """Forget the runs in which earlier tests have trained: a server of this test may get the port of one of them."""
    _process.done.clear()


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
    """Starts processes. Those that still run after the test are killed; no shared memory may be left behind."""
    processes, names = Processes(fork_server, tmp_path), shared_memory_names()
    with time_limit():
        yield processes
    processes.kill_all()
    assert shared_memory_names() == names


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


@dataclass(frozen=True)
class Bowl:
    """A convex, slightly non-quadratic loss with coupled parameters. Gradient noise depends only on worker and step."""

    d: int = 7
    noise: float = 0.3
    dtype: torch.dtype = torch.float64

    @cached_property
    def arrays(self) -> list[np.ndarray[Any, Any]]:
        """The Hessian, the optimum, and 1, 2, ..., d. For such small arrays numpy takes half of torch's time."""
        k = torch.arange(1, self.d + 1, dtype=torch.float64)
        mix = torch.sin(torch.outer(k, k))
        hessian = torch.diag(torch.logspace(0, -1, self.d, dtype=torch.float64)) + 0.2 * mix @ mix.T / self.d
        return [t.to(self.dtype).numpy() for t in (hessian, 2 + torch.cos(k), k)]

    def x0(self) -> Tensor:
        return torch.linspace(-1, 1, self.d, dtype=self.dtype) + 0.15

    @np.errstate(all="ignore")  # a run may diverge
    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        hessian, optimum, k = self.arrays
        offset = x.numpy() - optimum
        slope, root = hessian @ offset, np.sqrt(1 + offset * offset)
        noise = self.noise * np.sin(k * (0.7 + 1.3 * step + 2.9 * worker))
        loss = 0.5 * offset @ slope + 0.1 * (root.sum() - self.d)
        return torch.from_numpy(slope + 0.1 * offset / root + noise), torch.tensor(loss)

    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {"loss": float(self.grad(x, 0, 0)[1])}


def relative_error(a: Tensor, b: Tensor) -> float:
    """The largest relative error of a row, for two histories ``[steps, d]``; or that of two vectors."""
    assert a.shape == b.shape
    assert a.dtype == b.dtype == torch.float64
    worst = ((a - b).norm(dim=-1) / b.norm(dim=-1)).max()
    return float(worst) if torch.isfinite(a).all() else float("inf")


def same(a: Tensor, b: Tensor) -> bool:
    """Whether two histories or vectors are equal except for rounding."""
    return relative_error(a, b) <= TOLERANCE


def differ(a: Tensor, b: Tensor) -> bool:
    """Whether two histories or vectors differ by far more than rounding."""
    return relative_error(a, b) > 1e-4
