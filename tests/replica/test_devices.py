"""Models on a device other than the CPU, with every method and every way of joining a run.

A run on the device must have the same bits as the same run on the CPU, or as a replay of its trace if threads decide
the order of its steps.

The tests need no GPU: `fake_device` is a device written in Python. ``OFFBEAT_DEVICE=cuda python -m pytest
tests/replica/test_devices.py`` runs them on a GPU, which rounds in other ways, so that the results must only be close.

`Supervised` is not tested here, because it supports only the random generators of the CPU and of CUDA.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import fields, replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import offbeat as ob
from offbeat.core.lr import local_rule, with_rule
from offbeat.core.method import Local
from offbeat.core.tree import leaves, rebuild
from offbeat.entry import enter
from offbeat.kernels.vector import dense
from offbeat.model.optimizer import FusedRule
from offbeat.names import read
from offbeat.peers.protocol.reduce import GroupBroken, Reducer
from offbeat.runtime.net.system import SYSTEM
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.wire.form import Form
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.runtime.worker.driver import Driver
from offbeat.runtime.worker.ranks import RankGroup
from tests.support import fake_device
from tests.support.cases import matrix_except, matrix_except_every, matrix_pairs
from tests.support.peer_runs import PEERS, PROBLEM, Run, cut_connection
from tests.support.runs import make_logger
from tests.support.virtual_runs import Clock, VirtualRun

DEVICE_NAME = "" if fake_device.CHOSEN in (fake_device.NAME, "cpu") else fake_device.CHOSEN
CPU, DEVICE = torch.device("cpu"), fake_device.chosen() if DEVICE_NAME else fake_device.install()
has_device = pytest.mark.skipif(not (DEVICE_NAME or fake_device.AVAILABLE), reason=fake_device.WHY_NOT)
pytestmark = [has_device, pytest.mark.gpu("whole steps and named methods")]
fake = pytest.mark.skipif(bool(DEVICE_NAME), reason="tests the device that is written in Python")
METHODS = [cls for cls in ob.methods.all_methods() if not issubclass(cls, Local)]
SERVER = [cls for cls in METHODS if issubclass(cls, ob.ServerMethod)]
KINDS = matrix_except(PEERS, ob.methods.DPSGD, ob.methods.GoSGD, ob.methods.ADPSGD, ob.methods.SlowMo)


def each(classes: list[Any]) -> Any:
    return pytest.mark.parametrize("cls", classes, ids=lambda cls: cls.__name__)


def short(cls: type[Any]) -> Any:
    """The method with blocks so short that a short run has several, and whose lengths do not depend on time."""
    if cls is ob.methods.AddedMoves:  # each step ends a round, so that none is under way when a connection breaks
        return cls(seconds=1e-9, bits=32, overlap=False)
    shortened = {"period": 2, "fragments": 2, "start": 4, "overtime": 0}
    return cls(**{f.name: shortened[f.name] for f in fields(cls) if f.init and f.name in shortened})


def same(a: Tensor, b: Tensor) -> bool:
    """Whether two vectors have the same bits, or on a real GPU are equal to rounding."""
    return torch.allclose(a.cpu(), b.cpu(), rtol=1e-4, atol=1e-6) if DEVICE_NAME else torch.equal(a, b)


def close(a: Tensor, b: Tensor) -> bool:
    """Whether two vectors of float64 are equal to rounding."""
    return same(a, b) if DEVICE_NAME else torch.allclose(a, b, rtol=0, atol=1e-9)


def take_steps(driver: Driver, count: int, device: torch.device = DEVICE) -> None:
    """Take ``count`` gradients, and check that all tensors of the driver are on ``device``."""
    for _ in range(count):
        assert {t.device for t in leaves((driver.x, driver.node.state))} == {device}
        g, loss = PROBLEM.grad(driver.x.cpu(), driver.terms.worker, driver.node.step)
        if driver.conduct.system is not SYSTEM:
            driver.sleep(0.001)
        driver.step(g.to(device), float(loss))
    assert driver.master().device == device


# ---------------------------------------------------------------- the device itself


@fake
def test_the_device_is_not_the_host() -> None:
    """Operations that fail on a GPU fail on the fake device. All others have the same bits as on the CPU."""
    a, b = torch.arange(6.0), torch.arange(6.0, device=DEVICE)
    group = torch.distributed.ProcessGroupGloo(torch.distributed.HashStore(), 0, 1, timedelta(seconds=5))
    for wrong in (
        lambda: a + b,
        lambda: b.add_(a),
        lambda: torch.cat([a, b]),
        lambda: torch.dot(b, a),
        lambda: group.allreduce([b]),
    ):
        with pytest.raises(RuntimeError, match=r"same device|unsupported device type"):
            wrong()
    with pytest.raises(TypeError, match="numpy"):
        b.numpy()
    assert b.data_ptr() > 1 << 48, "the host could read this address"
    b.view(2, 3)[1, :2].zero_()
    assert b.tolist() == [0, 1, 2, 0, 0, 5]
    weight = torch.nn.Parameter(torch.ones(6, device=DEVICE))
    (weight * b).square().sum().backward()
    assert weight.grad is not None
    assert weight.grad.device == DEVICE
    assert torch.equal(weight.grad.cpu(), 2 * b.cpu() ** 2)


def test_packed_messages_do_not_depend_on_the_device() -> None:
    message = torch.arange(5.0), (torch.tensor(3.0, dtype=torch.float64), torch.arange(3.0).half(), torch.tensor(7))
    form, moved = Form.of(message), rebuild(message, [t.to(DEVICE) for t in leaves(message)])
    assert Form.of(moved).parts == form.parts
    assert torch.equal(form.pack(moved), form.pack(message))
    assert torch.equal(form.pack(moved, torch.zeros(form.bytes, dtype=torch.uint8)), form.pack(message))
    for device in (CPU, DEVICE):
        unpacked = leaves(form.unpack(form.pack(moved), device))
        assert {t.device for t in unpacked} == {device}
        assert all(torch.equal(a.cpu(), b) for a, b in zip(unpacked, leaves(message), strict=True))


# ---------------------------------------------------------------- without a run


@each(matrix_except_every(4, METHODS))
def test_a_worker_without_a_run_equals_one_on_the_cpu(cls: type[ob.Method]) -> None:
    def trained(device: torch.device) -> Tensor:
        driver = enter(Rendezvous(), PROBLEM.x0().to(device), short(cls), {}, read, make_logger())
        take_steps(driver, 12, device)
        return driver.master().cpu()

    assert same(trained(DEVICE), trained(CPU))


# ---------------------------------------------------------------- with a server


def trained_with_a_cut(serve: Callable[..., Any], terms: RunConfig, servers: int, device: torch.device) -> Tensor:
    """The model of a worker whose connection breaks, and which joins again."""
    parts = [serve(replace(terms, shard=(k, servers)), folder=f"{device}{k}") for k in range(servers)]
    place = parts[0].rendezvous(0, servers=tuple(part.address for part in parts))
    hello = {"problem": repr(PROBLEM), "layout": []}
    driver: Any = enter(place, PROBLEM.x0().to(device), terms.method, hello, read, make_logger())
    take_steps(driver, 9, device)
    with driver.exchange.network.locked():
        driver.exchange.servers[0].host.link.abort()
    parts[0].wait_until(lambda: not parts[0].state.sessions, "the end of the incarnation")
    take_steps(driver, 9, device)
    assert driver.joins == 2
    driver.leave(True)
    for part in parts:
        part.wait_until(part.server.over, f"the end of the run: {part.log_lines}")
    return torch.cat([part.x() for part in parts])


@pytest.mark.parametrize(("cls", "setup"), matrix_pairs(SERVER, [(1, "shared"), (2, "tcp")], 6))
def test_a_worker_of_one_or_two_servers_equals_one_on_the_cpu(
    cls: type[ob.ServerMethod], setup: tuple[int, str], request: pytest.FixtureRequest
) -> None:
    """Only real connections have shared memory."""
    servers, transport = setup if cls().elementwise and cls().divisible else (1, setup[1])
    serve = request.getfixturevalue("serve") if transport == "shared" else request.getfixturevalue("clock").serve
    terms = RunConfig(short(cls), None, 1, transport=transport, beat=0.05)
    assert same(*(trained_with_a_cut(serve, terms, servers, device) for device in (DEVICE, CPU)))


@each(matrix_except_every(4, SERVER))
def test_a_server_on_the_device_equals_one_on_the_cpu(cls: type[ob.ServerMethod], clock: Clock) -> None:
    """Its worker is on the CPU. The server also resumes from a snapshot."""

    def trained(device: torch.device, worker_device: torch.device) -> Tensor:
        terms = RunConfig(short(cls), None, 1, transport="tcp", beat=0.05, device=str(device))
        hello = {"problem": repr(PROBLEM), "layout": []}
        run = clock.serve(terms, folder=f"{device}")
        driver: Any = enter(run.rendezvous(0), PROBLEM.x0().to(worker_device), terms.method, hello, read, make_logger())
        take_steps(driver, 9, worker_device)
        assert {t.device for t in leaves(run.state.mode.model.server.state)} == {device}
        assert run.server.persistence.save()
        port = run.server.port
        run.stop()
        run = clock.serve(terms, folder=f"{device}", resume=True, port=port)
        take_steps(driver, 9, worker_device)
        driver.leave(True)
        clock.wait_until(run.server.over, f"the end of the run: {run.log_lines}")
        return run.x()

    assert same(trained(DEVICE, CPU), trained(CPU, CPU))


# ---------------------------------------------------------------- peers


class DeviceRun(Run):
    """Peers whose models are on the device. They are threads, because only real connections have shared memory."""

    def enter(self, worker: int) -> Driver:
        hello = {"problem": repr(PROBLEM), "layout": []}
        place, x0 = replace(self.rendezvous, worker=worker), PROBLEM.x0().to(DEVICE)
        return enter(place, x0, self.method, hello, read, make_logger(self.log_lines))


@pytest.fixture
def start_on_device(tmp_path: Path) -> Any:
    runs = list[DeviceRun]()
    with ExitStack() as stack:

        def make(*args: Any, **settings: Any) -> DeviceRun:
            run = DeviceRun(tmp_path / str(len(runs)), *args, timeout=120.0, **settings)
            run.rendezvous = replace(run.rendezvous, timeout=120.0)
            runs.append(run)
            stack.callback(run.stop)
            return run

        yield make


def serve_peers(clock: Clock, method: ob.Method, workers: int) -> VirtualRun:
    return clock.serve(RunConfig(method, workers=workers, seed=1, transport="tcp"), folder=f"{clock.now()}")


def train_to_the_end(driver: Driver) -> None:
    take_steps(driver, 24)
    driver.leave(True)


@each(KINDS)
def test_peers_on_the_device_equal_a_replay_on_the_cpu(
    cls: type[ob.Method], start_on_device: Callable[..., DeviceRun]
) -> None:
    run = start_on_device(short(cls), 2, None, transport="shared")
    run.start_worker(0, train_to_the_end)
    run.start_worker(1, train_to_the_end)
    x, trace = run.wait()
    assert same(x, ob.rerun(trace).x)


@each(KINDS)
def test_peers_on_the_device_may_join_leave_and_reconnect(cls: type[ob.Method], clock: Clock) -> None:
    """One peer leaves early, one joins late, and one loses its connection to the coordinator and joins again. In each
    case a peer sends its state to another one."""
    run = serve_peers(clock, short(cls), 3)

    def stay(driver: Driver) -> None:
        while not (run.state.records.steps.get(3) and run.state.run.joins.get(1) == 2):
            take_steps(driver, 1)
        train_to_the_end(driver)

    def lose_connection(driver: Any) -> None:
        take_steps(driver, 8)
        cut_connection(driver)
        stay(driver)

    def leave_early(driver: Driver) -> None:
        take_steps(driver, 8)
        while not driver.request.free:
            take_steps(driver, 1)
        driver.leave(False)

    def work(worker: int) -> None:
        clock.wait_until(lambda: worker < 3 or "worker 2 has left" in run.log_lines, "the end of worker 2")
        hello, x0 = {"problem": repr(PROBLEM), "layout": []}, PROBLEM.x0().to(DEVICE)
        driver = enter(run.rendezvous(worker), x0, short(cls), hello, read, make_logger(run.log_lines))
        (stay, lose_connection, leave_early, train_to_the_end)[worker](driver)

    clock.map(work, range(4))
    run.join()
    x, trace = run.x(), run.trace()
    incidents = [(i.worker, i.what) for i in trace.incidents]
    assert {(2, "left"), (3, "joined")} <= set(incidents), run.log_lines
    assert incidents.count((1, "joined")) == 2, run.log_lines
    assert PROBLEM.evaluate(x)["loss"] < PROBLEM.evaluate(PROBLEM.x0())["loss"]


def test_a_peer_fetches_an_average_that_it_could_not_take(
    start_on_device: Callable[..., DeviceRun], monkeypatch: pytest.MonkeyPatch
) -> None:
    group_mean, fetch, fetched = Reducer._group_mean, Reducer._fetch, list[Any]()

    def fail_once(reducer: Reducer, *args: Any) -> Any:
        mean = yield from group_mean(reducer, *args)
        if reducer.worker == 1 and not fetched:
            fetched.append(None)
            # until the other peer has the average and goes on
            while run.host.state.mode.membership.participants[0].turn <= reducer.turn:
                yield
            raise GroupBroken
        return mean

    def record_fetched(reducer: Reducer, *args: Any) -> Any:
        fetched.append((yield from fetch(reducer, *args)))
        return fetched[-1]

    monkeypatch.setattr(Reducer, "_group_mean", fail_once)
    monkeypatch.setattr(Reducer, "_fetch", record_fetched)
    run = start_on_device(ob.methods.SlowMo(period=2), 2, None, transport="shared")
    run.start_worker(0, train_to_the_end)
    run.start_worker(1, train_to_the_end)
    x, trace = run.wait()
    assert {t.device for t in leaves(fetched[1].message)} == {DEVICE}
    assert same(x, ob.rerun(trace).x)


def test_ranks_of_one_worker_join_the_parts_of_a_message_on_the_device(monkeypatch: pytest.MonkeyPatch) -> None:
    """A number of a message is not split: all ranks have that of the first one."""
    monkeypatch.setattr(torch.distributed, "broadcast", lambda t, **options: None)
    monkeypatch.setattr(torch.distributed, "all_gather", lambda parts, part, **options: [p.copy_(part) for p in parts])
    ranks = RankGroup()
    ranks.size = 2
    vector, number = ranks.join((torch.arange(2.0, device=DEVICE), torch.tensor(3.0, device=DEVICE)), 4)
    assert vector.device == number.device == DEVICE
    assert (vector.tolist(), number.tolist()) == ([0, 1, 0, 1], 3)


# ---------------------------------------------------------------- a script


def net(device: torch.device) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.BatchNorm1d(6), nn.Linear(6, 3)).double().to(device)


def data(device: torch.device, step: int, worker: int = 0) -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(100 * worker + step)
    x, y = torch.randn(8, 4, generator=generator, dtype=torch.float64), torch.randint(3, (8,), generator=generator)
    return x.to(device), y.to(device)


def vector(model: nn.Module) -> Tensor:
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()]).cpu()


@pytest.mark.parametrize("method", [ob.methods.DanaZero(0.05), ob.methods.DiLoCo(period=2), ob.methods.SGP()])
def test_a_script_on_the_device_equals_one_on_the_cpu(method: ob.Method, monkeypatch: pytest.MonkeyPatch) -> None:
    """It trains without a run, clips gradients, and uses a scaler that skips a step. Only a fused rule rounds otherwise."""

    def trained(device: torch.device) -> Tensor:
        model = net(device)
        scaler = torch.amp.GradScaler(device.type, init_scale=8.0)
        with ob.Replica(model, method, rendezvous=Rendezvous()) as replica:
            for step in range(8):
                x, y = data(device, step)
                loss = nn.functional.cross_entropy(model(x), y) * (float("inf") if step == 3 else 1.0)
                scaler.scale(loss).backward()
                scaler.unscale_(replica)
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                scaler.step(replica)
                scaler.update()
        assert scaler.get_scale() == 4.0
        assert {p.device for p in model.parameters()} == {device}
        return vector(model)

    on_device, on_cpu = trained(DEVICE), trained(CPU)
    assert torch.isfinite(on_cpu).all()
    assert close(on_device, on_cpu)
    monkeypatch.setattr("offbeat.model.optimizer.can_fuse", lambda rule, flat: False)
    assert same(trained(DEVICE), on_cpu)


OPTIMIZERS = {
    "SGD": lambda p: torch.optim.SGD(p, lr=0.05, momentum=0.9),
    "AdamW": lambda p: torch.optim.AdamW(p, lr=0.01),
}


@pytest.mark.parametrize("has_optimizer", [True, False])
def test_each_chunk_of_a_message_is_encoded_once_and_in_main_memory(
    has_optimizer: bool, small_blocks: None, without_compiler: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    encode, seen = ob.methods.SparseBins.encode, list[tuple[torch.device, int]]()

    def recorded(code: Any, x: Tensor, serial: Any) -> Tensor:
        seen.append((x.device, len(x)))
        return encode(code, x)

    def trained(device: torch.device) -> Tensor:
        model = net(device)
        method = ob.methods.SparseLoCo(ob.SGD(0.05), period=2, code=ob.methods.SparseBins(2, block=16))
        optimizer = OPTIMIZERS["SGD"](model.parameters()) if has_optimizer else None
        with ob.Replica(model, method, optimizer=optimizer, rendezvous=Rendezvous()) as replica:
            seen.clear()
            for step in range(6):
                x, y = data(device, step)
                (model(x) - y[:, None]).square().mean().backward()
                replica.step()
            assert seen == [(CPU, 32), (CPU, 31)] * 3
        return vector(model)

    monkeypatch.setattr("offbeat.core.compression.CHUNK", 32)
    monkeypatch.setattr(ob.methods.SparseBins, "encode", recorded)
    assert same(trained(DEVICE), trained(CPU))


@pytest.mark.parametrize(("optimizer", "buffering"), matrix_pairs(OPTIMIZERS, ["maintain", "reset", "average"]))
def test_scripts_with_their_own_optimizers_equal_those_on_the_cpu(optimizer: str, buffering: str, clock: Clock) -> None:
    ends: dict[torch.device, list[Tensor]] = {}
    for device in (DEVICE, CPU):
        run = serve_peers(clock, ob.methods.SlowMo(period=3, buffering=buffering), 2)
        models = [net(device), net(device)]

        def act(worker: int, device: torch.device = device, run: VirtualRun = run, models: Any = models) -> None:
            model = models[worker]
            own_optimizer = OPTIMIZERS[optimizer](model.parameters())
            replica = ob.Replica(
                model, run.server.config.method, optimizer=own_optimizer, rendezvous=run.rendezvous(worker)
            )
            for step in range(9):
                x, y = data(device, step, worker)
                nn.functional.cross_entropy(model(x), y).backward()
                replica.step()
            replica.leave()

        clock.map(act, range(2))
        run.join()
        ends[device] = [vector(model) for model in models]
    for on_device, on_cpu in zip(ends[DEVICE], ends[CPU], strict=True):
        assert same(on_device, on_cpu)


RULES = [
    ob.SGD(0.05),
    ob.SGD(ob.Warmup(4) * 0.05, momentum=0.9, weight_decay=0.1),
    ob.SGD(0.05, momentum=0.9, nesterov=True),
    ob.Adam(0.01, betas=(0.8, 0.9), eps=1e-3, weight_decay=0.1),
    ob.AdamW(0.01, weight_decay=0.1),
]
STEPPING = [method for method in map(short, METHODS) if local_rule(method) is not None]


def stepped(model: nn.Module, replica: ob.Replica, steps: int = 9, scale: float = 0.0) -> Tensor:
    """The parameters after some steps, an edit among them. ``scale``: that of a scaler which leaves them scaled."""
    weight = next(model.parameters())
    scaler = torch.amp.GradScaler(weight.device.type, init_scale=scale or 1.0, enabled=bool(scale))
    for step in range(steps):
        x, y = data(weight.device, step, replica.id)
        scaler.scale(nn.functional.cross_entropy(model(x.to(weight.dtype)), y)).backward()
        scaler.step(replica)
        scaler.update()
        if step == 4 and not replica.worker.terms.method.has_one_model:
            weight.data.mul_(0.5)
    return vector(model)


@pytest.mark.usefixtures("each_size")
@pytest.mark.parametrize("rule", RULES, ids=repr)
@pytest.mark.parametrize("buffering", ["maintain", "reset"])
@pytest.mark.sweep
def test_a_fused_rule_takes_the_steps_of_the_rule(rule: Any, buffering: Any) -> None:
    def trained(device: torch.device) -> tuple[Tensor, list[Tensor]]:
        model = nn.Sequential(net(device), nn.Linear(3, 40).double().to(device))
        with ob.Replica(model, ob.LocalSGD(Local(rule), period=4, buffering=buffering)) as replica:
            assert isinstance(local_rule(replica.worker.node.method), FusedRule) == (device != CPU)
            x, state = stepped(model, replica, 10, scale=8.0), replica.worker.node.state.inner.rule
            return x, [dense(t) for t in state if not t.dim() or rule != ob.SGD(0.05)]  # which needs no slot

    assert all(map(close, leaves(trained(DEVICE)), leaves(trained(CPU))))


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("method", STEPPING, ids=lambda method: method.name)
@pytest.mark.sweep
def test_each_method_goes_on_from_the_steps_of_a_fused_rule(method: ob.Method) -> None:
    def trained(device: torch.device) -> Tensor:
        model = nn.Sequential(net(device), nn.Linear(3, 40).double().to(device))
        with ob.Replica(model, with_rule(method, ob.AdamW(0.01, eps=1e-4))) as replica:
            return stepped(model, replica)

    assert close(trained(DEVICE), trained(CPU))


@pytest.mark.usefixtures("each_size")
@pytest.mark.parametrize(
    "method",
    [
        ob.DiLoCo(Local(ob.SGD(1e-3)), period=50, outer_lr=1.0, outer_momentum=0.0),
        ob.AddedMoves(ob.SGD(1e-3)),
        ob.SGP(ob.SGD(1e-3)),
    ],
    ids=lambda method: method.name,
)
@pytest.mark.sweep
def test_a_fused_rule_keeps_steps_that_half_precision_would_round_off(method: ob.Method) -> None:
    model = nn.Linear(100, 2, bias=False).to(DEVICE, torch.bfloat16)
    nn.init.ones_(model.weight)
    with ob.Replica(model, method) as replica:
        for step in range(375):
            if step == 125:
                assert model.weight.unique().tolist() == [0.875]
                model.weight.data.fill_(2)
            model.weight.grad = torch.ones_like(model.weight)
            replica.step()
    assert model.weight.unique().tolist() == [1.75]


@pytest.mark.usefixtures("small_blocks")
def test_a_newcomer_on_the_cpu_gets_the_moments_of_a_fused_rule(clock: Clock) -> None:
    """Else the two would take different steps with the same gradients."""
    run, ends = serve_peers(clock, ob.AllReduce(ob.AdamW(0.01, eps=1e-4)), 1), list[Tensor]()

    def act(worker: int) -> None:
        clock.wait_until(lambda: not worker or run.state.gradients, "the first step")
        model = net(CPU if worker else DEVICE)
        with ob.Replica(model, run.server.config.method, rendezvous=run.rendezvous(worker)) as replica:
            if worker:
                last.append(replica.worker.node.step + 5)
            while not (last and replica.worker.node.step >= last[0]):
                clock.sleep(0.001)
                stepped(model, replica, 1)
            ends.append(vector(model))

    last = list[int]()
    clock.map(act, range(2))
    run.join()
    assert close(*ends)


@fake
@pytest.mark.parametrize("optimizer", ["torch's", "another library's", "the method's"])
@pytest.mark.parametrize("method", [ob.AddedMoves(seconds=1e3), ob.DiLoCo(seconds=1e3)], ids=lambda method: method.name)
def test_a_step_between_exchanges_waits_for_the_device_once(method: ob.Method, optimizer: str, clock: Clock) -> None:
    """That is before the step is timed, and brings the loss and the watchdog's sample too. A method's own rule
    waits once more, to learn whether the script has edited the weights."""

    class Own(torch.optim.SGD):
        pass

    run, model, waits = serve_peers(clock, method, 1), net(DEVICE), list[int]()
    kind = {"torch's": torch.optim.SGD, "another library's": Own}.get(optimizer)
    given = kind and kind(model.parameters(), lr=0.01, foreach=False)
    with ob.Replica(model, method, optimizer=given, rendezvous=run.rendezvous(0)) as replica:
        end = replica.worker.reporter.end_gradient
        replica.worker.reporter.end_gradient = lambda *args: (timed.append(fake_device.asked["waits"]), end(*args))
        for step in range(31):
            x, y = data(DEVICE, step)
            (loss := nn.functional.cross_entropy(model(x), y)).backward()
            before, timed = fake_device.asked["waits"], list[int]()
            replica.step(loss)
            waits.append(fake_device.asked["waits"] - before)
            assert timed[0] > before
    assert waits[12:] == [1 if given else 2] * 19
    run.join()
    assert all(math.isfinite(event.loss) for event in run.trace())


@fake
def test_local_steps_of_a_scripts_optimizer_read_one_number_from_the_device(
    clock: Clock,
) -> None:
    """It shows whether the gradients are finite. No parameter is copied."""
    run = serve_peers(clock, ob.methods.LocalSGD(period=100), 1)
    model = net(DEVICE)
    optimizer = OPTIMIZERS["SGD"](model.parameters())
    replica = ob.Replica(model, run.server.config.method, optimizer=optimizer, rendezvous=run.rendezvous(0))
    batches = [data(DEVICE, step) for step in range(8)]
    transfers = []
    for x, y in batches:
        nn.functional.cross_entropy(model(x), y).backward()
        replica.step()
        transfers.append(fake_device.copies.copy())
    assert transfers[-1] - transfers[1] == {"to the host": 6}  # the first step checks whether the optimizer is new
    replica.leave()
    run.join()


def test_a_pass_over_the_data_ends_with_the_model_that_would_be_shipped(clock: Clock) -> None:
    """It does not seed the device's random generators either: that would give all workers the same dropout."""
    ends = []
    for device in (DEVICE, CPU):
        run = clock.serve(RunConfig(ob.methods.DanaZero(0.05), None, 1, beat=0.05), folder=str(device))
        model = net(device)
        examples = TensorDataset(*(torch.cat(part) for part in zip(*(data(CPU, k) for k in range(4)), strict=True)))
        loader = DataLoader(examples, batch_size=8, shuffle=True)
        with ob.Replica(model, run.server.config.method, rendezvous=run.rendezvous(0)) as replica:
            seeds = list(fake_device.seeds)
            for x, y in replica.shard(loader):
                nn.functional.cross_entropy(model(x.to(device)), y.to(device)).backward()
                replica.step()
            assert torch.equal(vector(model), run.x())
            assert fake_device.seeds == seeds
        ends.append(vector(model))
    assert same(*ends)


# ---------------------------------------------------------------- simulated


class OnDevice:
    """A problem whose vectors are on the device."""

    def x0(self) -> Tensor:
        return PROBLEM.x0().to(DEVICE)

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        assert x.device == DEVICE
        g, loss = PROBLEM.grad(x.cpu(), worker, step)
        return g.to(DEVICE), loss

    def evaluate(self, x: Tensor) -> dict[str, float]:
        return PROBLEM.evaluate(x.cpu())


@each(matrix_except_every(4, METHODS))
def test_a_simulation_on_the_device_equals_one_on_the_cpu(cls: type[ob.Method]) -> None:
    events = (ob.Join(3, 3.5), ob.Leave(1, 6.0), ob.Crash(0, 7.0))
    cluster = ob.Cluster(3, ob.Gamma(cv=0.3), events)
    on_device, on_cpu = (
        ob.simulate(short(cls), problem, cluster, gradients=24, seed=1) for problem in (OnDevice(), PROBLEM)
    )
    assert on_device.x.device == DEVICE
    assert same(on_device.x.cpu(), on_cpu.x)


@pytest.mark.skipif(bool(DEVICE_NAME), reason="only the fake device can be without float64")
@pytest.mark.parametrize(
    "method",
    [ob.DanaZero(), ob.DiLoCo(period=2), ob.SGP(), ob.EASGD(), ob.DecoupledDiLoCo(period=2, fragments=2)],
    ids=lambda m: m.name,
)
def test_a_replica_needs_no_float64_on_its_device(method: ob.Method, monkeypatch: pytest.MonkeyPatch) -> None:
    """Apple's MPS has none."""
    dtypes, on_device = set(), fake_device._on_device
    monkeypatch.setattr(fake_device, "_on_device", lambda t: dtypes.add(t.dtype) or on_device(t))
    model = torch.nn.Linear(4, 2).to(DEVICE)
    with ob.Replica(model, method) as replica:
        for _ in range(5):
            model(torch.ones(3, 4).to(DEVICE)).sum().backward()
            replica.step()
    assert torch.float32 in dtypes
    assert torch.float64 not in dtypes


@has_device
@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
def test_a_model_with_a_parameter_of_an_odd_size_trains_in_a_run(serve: Callable[..., Any], dtype: torch.dtype) -> None:
    """The CI runs this on MPS."""
    torch.manual_seed(0)
    model, x = nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 2)).to(DEVICE, dtype), torch.ones(2, 4).to(DEVICE, dtype)
    run, losses = serve(RunConfig(ob.Automatic(), workers=1)), []
    with ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1), rendezvous=run.rendezvous(0)) as replica:
        for _ in replica.steps(20):
            losses.append(model(x).square().mean())
            losses[-1].backward()
            replica.step(losses[-1])
    run.join()
    assert run.server.status()["devices"]["0"].startswith(DEVICE.type)
    assert losses[-1].item() < losses[0].item() / 10
    trained = torch.cat([p.detach().cpu().float().flatten() for p in model.parameters()])
    assert torch.allclose(dense(run.server.x()), trained, atol=0.02)
