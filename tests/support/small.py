"""A small problem, a small model, methods and run settings that several test files share."""

from collections.abc import Callable
from dataclasses import fields
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import offbeat as ob
from offbeat.parameter_server.exchange import RemoteServer
from offbeat.runtime.protocol.config import RunConfig
from tests.support.runs import ServerThread
from tests.support.virtual_runs import VirtualRun

METHODS = [cls for cls in ob.methods.all_methods() if issubclass(cls, ob.ServerMethod)]
PROBLEM = ob.tasks.Quadratic(d=11, noise=0.3)
SPEEDS = (0.0, 0.001, 0.003)
LOCAL_STEP_METHODS = [
    cls
    for cls in ob.methods.all_methods()
    if issubclass(cls, ob.methods.LocalSGD | ob.methods.SlowMo | ob.methods.DiLoCo | ob.methods.AsyncLocalSGD)
    or cls in (ob.methods.SGP, ob.methods.DPSGD, ob.methods.ADPSGD, ob.methods.GoSGD)
]
"""Methods whose workers take optimizer steps themselves."""
LR = 0.05
SGD = ob.methods.ASGD(lr=LR)

each_method = pytest.mark.parametrize("cls", METHODS, ids=lambda cls: cls.name)
Serve = Callable[..., ServerThread]


def config(method: ob.ServerMethod | None, gradients: int | None = 60, **other: Any) -> RunConfig:
    """The settings of a run with three workers. ``other`` settings override the defaults."""
    return RunConfig(**{"method": method, "gradients": gradients, "workers": 3, "beat": 0.05, "timeout": 20.0} | other)


def with_blocks_of_three(cls: type[ob.Method]) -> ob.Method:
    """An instance of the method, with a period of 3 steps and 3 fragments if it has these parameters."""
    return cls(**dict.fromkeys({"period", "fragments"} & {f.name for f in fields(cls)}, 3))  # type: ignore[arg-type]


def with_short_rounds(cls: type[ob.ServerMethod]) -> ob.ServerMethod:
    """An instance of the method. One whose rounds would follow the clock gets rounds of single steps."""
    return cls(seconds=1e-6, overlap=False) if cls is ob.AddedMoves else cls()


def wait_for_end(*running: ServerThread | VirtualRun) -> None:
    """Wait until each run is over without being stopped, then for its thread."""
    for run in running:
        run.wait_until(run.server.over, f"the end of the run: {run.log_lines}")
        run.stop()


def kill(worker: RemoteServer) -> None:
    """Disconnect without a message, as if SIGKILL had ended the worker's process. No thread is left."""
    worker._disconnect()
    worker.network.close()


def error_message(action: Callable[[], Any], kind: type[Exception] = ValueError) -> str:
    """The message of the exception that ``action`` must raise."""
    with pytest.raises(kind) as caught:
        action()
    return str(caught.value)


def net() -> nn.Module:
    torch.manual_seed(5)
    return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2)).double()


def random_inputs(step: int, size: int = 8, columns: int = 3) -> Tensor:
    """A minibatch ``[size, columns]``, which depends only on ``step``."""
    return torch.randn(size, columns, dtype=torch.float64, generator=torch.Generator().manual_seed(step))


def vector(model: nn.Module) -> Tensor:
    """All trainable parameters as one vector."""
    return torch.cat([p.detach().reshape(-1) for p in model.parameters() if p.requires_grad])
