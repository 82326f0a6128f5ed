"""A host says how much memory it needs, and refuses a run that needs more than it has."""

from collections.abc import Callable
from pathlib import Path

import pytest
import torch

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.hosting.admission import MIN_STAGING, PROCESS, Needs
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import Effect, Log, Opened, Received, Transmit
from offbeat.runtime.protocol.wire.framing import DTYPES
from tests.support.host_harness import new_state
from tests.support.runs import Processes, ServerThread, connect_worker, run_workers

pytestmark = pytest.mark.quick

PROBLEM, DANA = ob.tasks.Quadratic(), ob.methods.DanaZero()


def greeted(method: ob.Method, parameters: int, workers: int, limit: float) -> list[Effect]:
    """What a host with ``limit`` bytes does when the first worker names its model."""
    state = new_state(RunConfig(method, workers=workers))
    state.joining.memory_limit = limit
    state.handle(Opened("link"), 0.0)
    hello = f.Hello("process", parameters, DTYPES.index(torch.float32), address="127.0.0.1:1")
    return state.handle(Received("link", hello, torch.empty(0, dtype=torch.uint8)), 0.0)


def frames(effects: list[Effect]) -> list[f.Frame]:
    return [effect.frame for effect in effects if isinstance(effect, Transmit)]


@pytest.mark.parametrize(
    ("method", "gigabytes"),
    [(DANA, 28 * (2 + 8 + 2)), (ob.methods.LocalSGD(), 28 * 2), (ob.methods.DiLoCo(), 28 * 4)],
    ids=["server", "coordinator", "outer momentum"],
)
def test_a_host_says_what_it_needs_before_the_model_is_sent(method: ob.Method, gigabytes: int) -> None:
    total = gigabytes * 10**9 + PROCESS
    effects = greeted(method, 7 * 10**9, 8, total)
    (line,) = [effect.text for effect in effects if isinstance(effect, Log)]
    assert f"needs {total / 1e9:.1f} GB of memory for a model of 28.0 GB and 8 workers" in line
    assert [type(frame) for frame in frames(effects)] == [f.Welcome]
    (refusal,) = frames(greeted(method, 7 * 10**9, 8, total - 1))
    assert isinstance(refusal, f.Refused)
    assert refusal.code == "refused"
    assert refusal.reason.startswith(line)


def test_a_refusal_names_only_cures_that_help() -> None:
    dana = Needs.of(DANA, 10**9, torch.float32, 8 * 10**9)
    text = dana.shortage(8, 30e9)
    assert all(cure in text for cure in ("has 30.0 GB", "at most 3 workers", "among 2 or more", "LocalSGD", "LoRA"))
    assert not dana.shortage(3, 30e9)
    assert "--shard" not in dana.shortage(8, 30e9, may_shard=False)
    assert not any(cure in dana.shortage(8, 6e9) for cure in ("at most", "LocalSGD"))
    text = Needs.of(ob.methods.DiLoCo(), 10**9, torch.float32, 4 * 10**9).shortage(8, 6e9)
    assert not any(cure in text for cure in ("at most", "--shard", "LocalSGD"))
    assert "LocalSGD" in Needs.of(ob.methods.DiLoCo(), 10**9, torch.float32, 4 * 10**9).shortage(8, 10e9)


@pytest.mark.parametrize("cls", ob.methods.all_methods(), ids=lambda cls: cls.__name__)
def test_the_state_of_each_method_is_a_number_of_models(cls: type[ob.Method]) -> None:
    needs = Needs.of(cls(), 70 * 10**9, torch.float32, 0)
    assert needs.shared >= needs.model == 280 * 10**9
    assert needs.shared % needs.model == needs.per_worker % needs.model == 0


def test_a_log_of_packed_messages_counts_with_the_messages() -> None:
    needs = Needs.of(ob.methods.SparseLoCo(log=64), 2**30, torch.float32, 2**33)
    assert (needs.shared, needs.per_worker, needs.staging - 2**33) == (2**32, 0, 0.625 * 2**32)


def test_a_worker_for_which_there_is_no_room_is_refused_and_the_run_goes_on(serve: Callable[..., ServerThread]) -> None:
    run = serve(RunConfig(DANA, memory=(PROCESS + MIN_STAGING + 3.5 * PROBLEM.x0().nbytes) / 1e9))
    first = connect_worker(run.rendezvous(0), PROBLEM)
    with pytest.raises(ValueError, match=r"2 workers.*use at most 1 worker,"):
        connect_worker(run.rendezvous(1), PROBLEM)
    first.step(torch.ones_like(first.x), 1.0)
    assert (run.server.status()["gradients"], run.server.status()["shortage"]) == (1, "")
    first.leave(True)


def test_a_resumed_host_says_what_it_needs_or_refuses(serve: Callable[..., ServerThread]) -> None:
    run = serve(RunConfig(DANA, 3))
    run_workers([run.rendezvous(0)], PROBLEM)
    run.join()
    assert run.log_lines[0].startswith("this host needs")
    with pytest.raises(ValueError, match=r"this host needs .*, and has 100 MB: give it more memory"):
        serve(RunConfig(DANA, 6, memory=0.1), resume=True)
    assert serve(RunConfig(DANA, 6), resume=True).log_lines[0] == run.log_lines[0]


@pytest.mark.further
def test_a_launch_ends_with_the_refusal_and_restarts_no_worker(processes: Processes, tmp_path: Path) -> None:
    launch = processes.offbeat(
        "launch", "--task", "quadratic", "--workers", "2", "--memory-limit", "0.1", "--out", "run"
    )
    assert processes.wait(launch) == 3
    output = " ".join(processes.output(launch).split())
    assert "server 0 refuses the run: this host needs" in output
    assert "and has 100 MB: give it more memory" in output
    assert "starting it again" not in output
    assert not (tmp_path / "run" / "trace.jsonl").exists()


def test_a_limit_must_be_positive() -> None:
    with pytest.raises(ValueError, match=r"memory = 0.*above 0 GB"):
        RunConfig(memory=0)


def test_a_server_refuses_a_device_without_float64() -> None:
    with pytest.raises(ValueError, match=r"RunConfig\.device = 'mps': it has no float64 for counts: use cpu"):
        RunConfig(device="mps")
