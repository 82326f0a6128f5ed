"""Names and shapes of a model's parameters: prefixes of wrappers are removed, and all workers must have the same."""

import warnings
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.cli.run import train
from offbeat.entry import join_server
from offbeat.model.layout import Layout, ParameterEntry, layout_of, unwrapped_name
from offbeat.parameter_server.worker import Worker
from offbeat.runtime.protocol.config import RunConfig
from offbeat.tensors.description import difference
from tests.support.peer_runs import PROBLEM as QUADRATIC
from tests.support.peer_runs import Run, start_run  # noqa: F401
from tests.support.runs import ServerThread, make_logger, remote_server

pytestmark = [pytest.mark.quick, pytest.mark.portable]

PROBLEM = ob.tasks.Quadratic(d=11)
SGD = ob.methods.ASGD(lr=0.1)


class Keeper(nn.Module):
    """A user's own module with an attribute that wrappers have as well."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self.module = module


class DataParallel(Keeper):
    """A wrapper, recognised by the name of its class."""


class _FabricModule(nn.Module):
    """Keeps the wrapped module as Lightning Fabric does."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self._forward_module = module
        self._original_module = module


def net() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1))


def compiled(module: nn.Module) -> Any:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # torch's own
        return torch.compile(module, backend="eager")


@pytest.mark.parametrize(
    "wrapped",
    [
        compiled,
        _FabricModule,
        DataParallel,
        lambda m: _FabricModule(DataParallel(m)),
        lambda m: compiled(_FabricModule(m)),
    ],
    ids=["compile", "fabric", "parallel", "both", "twice"],
)
def test_wrappers_do_not_change_parameter_names(wrapped: Callable[[nn.Module], nn.Module]) -> None:
    """The wrapped and the plain module have the same layout, so parameters of one can be loaded into the other."""
    plain, other = net(), wrapped(net())
    assert layout_of(other) == layout_of(plain)
    assert [name for name, _ in layout_of(plain)] == list(plain.state_dict())
    assert {name for name, _ in other.named_parameters()}.isdisjoint(plain.state_dict())


def test_names_of_user_modules_are_kept_if_only_a_part_is_wrapped() -> None:
    model = Keeper(net())
    model.module[0] = compiled(model.module[0])  # type: ignore[index, operator]
    assert [unwrapped_name(model, name) for name, _ in model.named_parameters()] == [
        "module.0.weight",
        "module.0.bias",
        "module.1.weight",
        "module.1.bias",
    ]


def test_the_first_difference_of_two_layouts_is_described() -> None:
    layout = [ParameterEntry("a", (2, 3)), ParameterEntry("b", (4,))]
    assert difference(layout, layout) == ""
    message = "parameter {} is {} in the worker's model and {} in the run's"
    assert difference([layout[1], layout[0]], layout) == message.format(0, "b [4]", "a [2, 3]")
    assert difference([layout[0], ParameterEntry("b", (2, 2))], layout) == message.format(1, "b [2, 2]", "b [4]")
    assert difference(layout[:1], layout) == message.format(1, "none", "b [4]")


def worker_with_layout(run: ServerThread, worker: int, layout: Layout) -> Worker:
    """A worker whose model has this layout."""
    exchange = remote_server(run.rendezvous(worker), PROBLEM)
    exchange.applicant.introduction["layout"] = layout
    return join_server(exchange, make_logger())


def test_a_worker_with_another_order_is_refused(serve: Callable[..., ServerThread]) -> None:
    """The error names both parameters. The run continues, and a worker with the same layout can join."""
    layout = [ParameterEntry("a", (2, 3)), ParameterEntry("b", (5,))]
    run = serve(RunConfig(SGD, None, 2))
    first = worker_with_layout(run, 0, layout)
    with pytest.raises(ValueError, match=r"parameter 0 is b \[5\] in the worker's model and a \[2, 3\] in the run's"):
        worker_with_layout(run, 1, layout[::-1])
    with pytest.raises(ValueError, match="in the order of a set"):
        worker_with_layout(run, 1, [ParameterEntry("a", (3, 2)), layout[1]])
    second = worker_with_layout(run, 1, layout)
    assert list(run.server.model()) == ["a", "b"]
    for worker in (first, second):
        worker.leave(True)
    run.join()


def test_a_model_of_a_compiled_module_loads_into_the_plain_one(serve: Callable[..., ServerThread]) -> None:
    run = serve(RunConfig(SGD, None, 1))
    trained = net()
    with ob.Replica(compiled(trained), rendezvous=run.rendezvous()) as replica:
        trained(torch.ones(3)).sum().backward()
        replica.step()
    run.join()
    plain = net()
    plain.load_state_dict(torch.load(run.folder / "model.pt", weights_only=True))
    assert torch.equal(plain[0].weight, run.x()[:6].view(2, 3))  # type: ignore[index]


MANY = [
    ParameterEntry(f"base_model.layers.{k // 384}.mlp.experts.{k % 384}.gate_up_down_proj.lora_A.default.weight", ())
    for k in range(50_000)
]


@pytest.mark.further
def test_a_model_with_many_tensors_can_be_trained_with_a_server(serve: Callable[..., ServerThread]) -> None:
    run = serve(RunConfig(SGD, 5, 1))
    train(worker_with_layout(run, 0, MANY), PROBLEM)
    run.join()
    assert len(run.state.admission.layout) == len(MANY)


def test_a_model_with_many_tensors_can_be_trained_by_peers(
    start_run: Callable[..., Run],  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Run, "layout", MANY)
    run = start_run(ob.methods.AllReduce(ob.SGD(0.1)), 1, 5)
    run.start_worker(0, lambda driver: train(driver, QUADRATIC))
    _, trace = run.wait()
    assert len(trace) == 5
    assert len(run.host.state.admission.layout) == len(MANY)


def test_a_peer_reports_many_operations_in_parts(start_run: Callable[..., Run]) -> None:  # noqa: F811
    """All operations during a long step are reported, in order."""
    run = start_run(ob.methods.ADPSGD(ob.SGD(0.1)), 1, 5)

    def busy(driver: Any) -> None:
        with driver.network.locked():
            for k in range(42_000):
                driver.protocol.uplink.log_operation("met", k, "by a peer whose name and message have as many bytes")
        train(driver, QUADRATIC)

    run.start_worker(0, busy)
    _, trace = run.wait()
    notes = [operations.operations for _, operations in trace._notes if isinstance(operations, ob.trace.Operations)]
    assert [operation[1] for operations in notes for operation in operations if operation[0] == "met"] == list(
        range(42_000)
    )
    assert max(map(len, notes)) <= 10_000


def test_a_key_of_a_state_need_not_be_an_attribute() -> None:
    assert unwrapped_name(nn.Sequential(nn.Linear(1, 1)), "0.weight_format") == "0.weight_format"
