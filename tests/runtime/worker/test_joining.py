"""Workers and settings that do not fit a run are refused at once, with a message that names the cause and the cure."""

import socket
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat._base.formats import Corrupt
from offbeat.cli.run import train
from offbeat.entry import enter, join_server
from offbeat.errors import RunOver
from offbeat.host.host import Host
from offbeat.names import read
from offbeat.parameter_server.server import ServerMode
from offbeat.runtime.net.network import ProcessNetwork
from offbeat.runtime.protocol.hosting.admission import Admission
from offbeat.runtime.protocol.wire.frames import Hello
from offbeat.runtime.protocol.wire.framing import GREETING, NONCE
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.runtime.worker.host_link import HostLink
from tests.support.runs import TOKEN, connect_worker, make_logger, remote_server, wait_until
from tests.support.small import PROBLEM, SGD, Serve, config, error_message, net, wait_for_end


def test_a_worker_of_another_run_is_refused(serve: Serve) -> None:
    """The message names what the worker has, what the run has, and the cure. The run continues."""
    run = serve(config(SGD, 20, workers=1))
    good = connect_worker(run.rendezvous(0), PROBLEM)
    small, single = ob.tasks.Quadratic(d=5), ob.tasks.Quadratic(d=11, dtype="float32")
    cure = "start the same script everywhere"
    text = error_message(lambda: connect_worker(run.rendezvous(1), small))
    assert "5 parameters of torch.float64, the run's has 11 of torch.float64" in text
    assert cure in text
    text = error_message(lambda: connect_worker(run.rendezvous(1), single))
    assert "11 parameters of torch.float32, the run's has 11 of torch.float64" in text
    assert cure in text
    text = error_message(lambda: ob.Replica(net(), ob.methods.DanaZero(lr=0.3), rendezvous=run.rendezvous(1)))
    assert "method is DanaZero(lr=0.3" in text
    assert f"the run's is {SGD!r}: name it in one place only" in text
    text = error_message(
        lambda: connect_worker(replace(run.rendezvous(1), servers=(run.address, run.address)), PROBLEM)
    )
    assert "this server has shard (0, 1), and the worker requests (0, 2)" in text
    assert run.state.records.refused == 4
    train(good, PROBLEM)
    wait_for_end(run)
    assert len(run.trace()) == 20


def test_a_run_needs_a_method(serve: Serve) -> None:
    """If the launcher does not name one, the first worker must."""
    run = serve(config(None, None, workers=1))
    assert "pass --method, or pass one to Replica" in error_message(lambda: connect_worker(run.rendezvous(), PROBLEM))
    assert "Dana" in error_message(
        lambda: join_server(remote_server(run.rendezvous(), PROBLEM, "DanaZeor()"), make_logger())
    )
    replica = ob.Replica(net(), SGD, rendezvous=run.rendezvous())  # the refused workers have not set the method
    assert run.state.admission.method == SGD
    replica.leave()
    wait_for_end(run)


def test_a_first_model_that_is_not_finite_is_refused(serve: Serve) -> None:
    """It does not count as the first model: the next worker, whose model has another size, begins the run."""
    run = serve(config(SGD, None, workers=1))
    model = nn.Linear(2, 1)
    nn.init.constant_(model.weight, torch.nan)
    assert "the worker's model is not finite" in error_message(lambda: ob.Replica(model, rendezvous=run.rendezvous()))
    ob.Replica(net(), rendezvous=run.rendezvous()).leave()
    wait_for_end(run)
    assert run.state.records.refused == 1


class Counting(ob.methods.ASGD):
    def begin(self, x: torch.Tensor) -> Any:
        return (0,)


def test_a_method_with_a_python_number_in_its_state_is_refused(serve: Serve) -> None:
    run = serve(config(Counting(), 20, workers=1))
    assert "Counting: s.mover.0 = 0: must be a tensor" in error_message(
        lambda: connect_worker(run.rendezvous(0), PROBLEM)
    )


def test_an_object_that_is_not_a_method_is_refused() -> None:
    assert error_message(lambda: ob.Replica(net(), ob.SGD(0.1)), TypeError).startswith("method = SGD(lr=0.1")  # type: ignore[arg-type]


def test_the_method_must_be_named_in_exactly_one_place() -> None:
    rendezvous = Rendezvous(method=repr(SGD))
    text = error_message(lambda: ob.Replica(net(), ob.methods.DanaZero(lr=0.05), rendezvous=rendezvous))
    assert "the script names DanaZero(lr=0.05" in text
    assert "the launcher names ASGD(lr=0.05" in text
    assert "name the method in one place" in text
    assert "start the script with `offbeat launch --method NAME`" in error_message(
        lambda: ob.Replica(net(), rendezvous=Rendezvous())
    )
    assert "pass only one; use default" in error_message(
        lambda: ob.Replica(net(), SGD, default=SGD, rendezvous=Rendezvous())
    )


def test_a_method_of_the_launcher_or_the_run_replaces_the_default(serve: Serve) -> None:
    other = ob.methods.DanaZero(lr=0.05)

    def chosen_method(rendezvous: Rendezvous) -> str:
        with ob.Replica(net(), default=other, rendezvous=rendezvous) as replica:
            return repr(replica.worker.terms.method)

    assert chosen_method(Rendezvous()) == repr(other)
    assert chosen_method(Rendezvous(method=repr(SGD))) == repr(SGD)
    assert chosen_method(Rendezvous(method="asgd(lr=0.3)")) == repr(ob.methods.ASGD(lr=0.3))
    assert "OFFBEAT_METHOD = 'dana-zer': unknown method 'dana-zer': did you mean dana-zero" in error_message(
        lambda: chosen_method(Rendezvous(method="dana-zer"))
    )
    assert chosen_method(serve(config(SGD, None, workers=1)).rendezvous()) == repr(SGD)
    assert chosen_method(serve(config(None, None, workers=1), folder="free").rendezvous()) == repr(other)
    peers = serve(config(ob.methods.LocalSGD(), None, workers=1), folder="peers")
    assert chosen_method(peers.rendezvous()) == repr(ob.methods.LocalSGD())


@pytest.mark.parametrize("token", ["", "wrong", TOKEN + "."])
def test_a_worker_with_a_wrong_token_cannot_connect(serve: Serve, token: str) -> None:
    """The error is raised at once, because another attempt would not help."""
    run = serve(config(SGD, None))
    text = error_message(lambda: connect_worker(run.rendezvous(token=token), PROBLEM), PermissionError)
    assert f"{run.address} refuses the token: set OFFBEAT_TOKEN to the same secret at both ends" in text
    assert not run.state.sessions
    wait_until(lambda: run.log_lines, "the log line of the server")
    assert run.log_lines[0].endswith("does not know the token: the connection is closed")


def test_a_worker_refuses_a_server_that_does_not_know_the_token() -> None:
    """The impostor sends back what it receives."""
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:

        def impostor() -> None:
            sock, _ = listener.accept()
            with sock:
                size = len(GREETING) + NONCE
                sock.sendall(sock.recv(size, socket.MSG_WAITALL))
                sock.sendall(sock.recv(32, socket.MSG_WAITALL))

        pool.submit(impostor)
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        network = ProcessNetwork(TOKEN, 5.0)
        text = error_message(lambda: HostLink(network, address, "the server"), PermissionError)
        network.close()
    assert text == f"the server at {address} does not know this run's token: check OFFBEAT_TOKEN"


@pytest.mark.parametrize("host", ["0.0.0.0", "", "::", "10.0.0.1"])
def test_a_host_that_other_machines_can_reach_needs_a_long_token(tmp_path: Path, host: str) -> None:
    text = error_message(lambda: Host(config(SGD), "fifteen bytes..", tmp_path, print, make_logger(), host))
    assert text.startswith(
        f"host {host!r} can be reached from other machines: set OFFBEAT_TOKEN to a secret of 16 bytes"
    )


def test_a_peer_that_other_machines_can_reach_needs_a_token(serve: Serve) -> None:
    """With OFFBEAT_HOST it listens at all addresses of its machine."""
    run = serve(config(ob.methods.AllReduce()), token="short")
    rendezvous = run.rendezvous(0, token="short", host="127.0.0.1")
    text = error_message(lambda: enter(rendezvous, PROBLEM.x0(), None, {}, read, make_logger()))
    assert text.startswith("host '0.0.0.0' can be reached from other machines: set OFFBEAT_TOKEN")


@pytest.mark.parametrize(
    ("variable", "value", "cure"),
    [
        ("WORKER", "abc", "must be a number of at least 0"),
        ("WORKER", "-7", "must be a number of at least 0"),
        ("PATIENCE", "long", "must be a number"),
    ],
)
def test_the_error_for_a_bad_environment_variable_names_it(variable: str, value: Any, cure: str) -> None:
    text = error_message(lambda: Rendezvous.read({f"OFFBEAT_{variable}": str(value)}))
    assert text == f"OFFBEAT_{variable} = {value!r}: {cure}"


@pytest.mark.parametrize("address", ["localhost", ":5000", "10.0.0.1:", "10.0.0.1:http", "10.0.0.1:99999", "h:0"])
def test_the_error_for_a_bad_server_address_names_it(address: str) -> None:
    text = error_message(lambda: connect_worker(Rendezvous((address,), patience=5.0), PROBLEM))
    assert text == f"OFFBEAT_SERVER = {address!r}: must be HOST:PORT or tls://HOST:PORT, with a port from 1 to 65535"


def test_a_worker_gives_up_after_incarnations_without_an_accepted_message(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each accepted message starts the count of failures again."""
    monkeypatch.setattr("offbeat.runtime.worker.driver.MAX_FAILURES", 3)
    run = serve(config(ob.methods.ASGD(), None))
    worker = connect_worker(run.rendezvous(0), PROBLEM)
    on_push, pushes = ServerMode._on_push, [0]

    def accept_one_in_three(self: ServerMode, *args: Any) -> None:
        pushes[0] += 1
        if pushes[0] % 3:
            raise Corrupt("refused by this test")
        on_push(self, *args)

    def accept_none(*args: Any) -> None:
        raise Corrupt("refused by this test")

    def step() -> None:
        g, loss = PROBLEM.grad(worker.x, 0, worker.node.step)
        worker.step(g, float(loss))

    monkeypatch.setattr(ServerMode, "_on_push", accept_one_in_three)
    while pushes[0] < 12:
        step()
    monkeypatch.setattr(ServerMode, "_on_push", accept_none)
    joins = worker.joins
    text = error_message(lambda: [step() for _ in range(12)], ob.LinkLost)
    assert "has closed the connection: refused by this test" in text
    assert "3 connections in a row ended before a message was accepted: see the log of the other end" in text
    assert worker.joins == joins + 2


def test_a_worker_stops_dialling_when_the_run_is_over() -> None:
    address = Mock(side_effect=[ob.LinkLost("the host is restarting"), RunOver("the run has ended")])
    assert error_message(remote_server(Rendezvous((address,)), PROBLEM).join, RunOver) == "the run has ended"
    assert address.call_count == 2


def test_a_worker_stops_dialling_when_its_patience_ends() -> None:
    """The address has no listener, one that is silent, or one that speaks another protocol."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        unused = f"127.0.0.1:{listener.getsockname()[1]}"
    text = error_message(remote_server(Rendezvous((unused,), patience=0.3), PROBLEM).join, ob.LinkLost)
    assert text.startswith(f"cannot connect to {unused}")
    assert text.endswith("gave up after 0.3 s")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        silent = f"127.0.0.1:{listener.getsockname()[1]}"
        text = error_message(
            lambda: connect_worker(Rendezvous((silent,), patience=0.3, timeout=0.2), PROBLEM), ob.LinkLost
        )
        assert text.startswith(f"the server at {silent} did not answer within 0.2 s")
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:

        def answer_as_web_server() -> None:
            for _ in range(2):
                sock, _ = listener.accept()
                with sock:
                    sock.sendall(b"HTTP/1.1 400 Bad Request\r\n" + bytes(100))
                    sock.recv(100)

        pool.submit(answer_as_web_server)
        rendezvous = Rendezvous((f"127.0.0.1:{listener.getsockname()[1]}",), patience=0.08)
        text = error_message(lambda: connect_worker(rendezvous, PROBLEM), ob.LinkLost)
        assert text.startswith(f"the server at {rendezvous.servers[0]} does not speak offbeat's protocol")


@pytest.mark.parametrize(
    ("field", "value", "cure"),
    [
        ("transport", "rdma", "choose one of auto, shared, tcp"),
        ("gradients", 0, "at least 1"),
        ("workers", 0, "at least 1"),
        ("timeout", -1.0, "above 0 seconds"),
        ("every", float("inf"), "must be finite"),
        ("beat", 30.0, "below the timeout, 20 s"),
        ("shard", (2, 2), "the number of parts"),
    ],
)
def test_the_error_for_a_bad_run_setting_names_it(field: str, value: Any, cure: str) -> None:
    text = error_message(lambda: config(SGD, **{field: value}))
    assert text.startswith(f"RunConfig.{field} = {value!r}: ")
    assert cure in text


def test_the_error_for_a_port_in_use_names_its_address(serve: Serve, tmp_path: Path) -> None:
    run = serve(config(SGD))
    text = error_message(lambda: Host(config(SGD), "", tmp_path, print, make_logger(), port=run.server.port), OSError)
    assert text.startswith(f"cannot listen at {run.address} (")
    assert text.endswith("choose another host or port")


def test_more_servers_than_parameters_are_refused() -> None:
    admission = Admission(config(SGD, shard=(6, 12)), read)
    text = error_message(lambda: admission.agree(Hello("it", 11, 0, shard=(6, 12), whole=True)))
    assert text.startswith("12 servers are too many for the worker's model: it exchanges 11 parameters at a time")


def test_a_model_of_integers_is_refused() -> None:
    rendezvous = Rendezvous(("127.0.0.1:1",))
    text = error_message(lambda: enter(rendezvous, torch.zeros(3, dtype=torch.int64), None, {}, read, make_logger()))
    assert text.startswith("the model has the dtype torch.int64: a real run supports torch.float32, ")
