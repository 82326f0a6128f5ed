"""Servers that each have a part of the model. They do not communicate, and workers wait for the replies of all."""

import math
import random
from collections.abc import Iterator

import pytest
import torch
from torch import Tensor, nn

import offbeat as ob
from offbeat.core.method import Message, ServerMethod
from offbeat.core.server import ParameterServer
from offbeat.model.layout import layout_of
from offbeat.model.parameters import Parameters
from offbeat.run_folder.model_file import file_content, unite_parts
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.form import Form
from offbeat.runtime.worker.frozen import FrozenState
from offbeat.tensors.model_state import ModelState
from tests.support.cases import matrix_except
from tests.support.host_harness import HostHarness

M = ob.methods
RULE = ob.SGD(0.01)
DELAYING: list[ServerMethod] = [
    M.SSP(M.ASGD(0.01), bound=0),
    M.BackupWorkers(RULE),
    M.StreamingDiLoCo(RULE, period=4, fragments=4, overlap=0),
    M.DecoupledDiLoCo(RULE, period=4, fragments=4, overlap=0),
    M.DecoupledDiLoCo(RULE, period=4, fragments=4, overlap=0, quorum=4),
]
"""Methods whose servers may hold replies back."""


class RandomRun:
    """Two servers, and four workers that join, crash and send messages at times that follow from a seed."""

    def __init__(self, method: ServerMethod, seed: int, stamped: bool = False) -> None:
        """``stamped``: the servers stop waiting as those of workers with several ranks do."""
        self.stamped, self.stamps = stamped, [dict[int, int](), dict[int, int]()]
        self.versions: dict[int, int] = {}  # of the last reply of the first server to each worker
        self.method, self.rng, self.now = method, random.Random(seed), 0.0
        self.servers = [ParameterServer.start(method, torch.zeros(8)) for _ in range(2)]
        self.replies: dict[int, dict[int, Message]] = {}  # to the last message of each worker, by server
        self.workers = {n: self.incarnation(n) for n in range(4)}

    def incarnation(self, n: int) -> Iterator[bool]:
        """Run worker ``n``. Yields True after each step, and False while the worker waits."""
        for k, server in enumerate(self.servers):
            if n in server.own:  # its previous incarnation has crashed
                self.deliver(k, server.leave(n))
                yield True
        starts = []
        for server in self.servers:
            starts.append(server.join(n))
            self.stamps[len(starts) - 1][n] = -1
            self.versions[n] = server.version if len(starts) == 1 else self.versions[n]
            yield True
        w, ones = self.method.init(starts[0]), torch.ones(8)  # the scalars in replies are those of the first server
        while True:
            for _ in range(self.method.length(w)):
                w = self.method.local(w, ones)
            msg, stamp, self.replies[n] = self.method.push(w), self.versions[n], {}
            for k, server in enumerate(self.servers):
                self.stamps[k][n] = stamp
                self.deliver(k, server.elapse(self.now) | server.visit(n, msg))
                yield True
            while len(self.replies[n]) < len(self.servers):
                yield False
            w = self.method.pull(w, self.replies[n][0])

    def deliver(self, k: int, replies: dict[int, Message]) -> None:
        """Deliver the replies of server ``k``."""
        server = self.servers[k]
        if self.stamped:
            replies = replies | server.unblock({worker: self.stamps[k][worker] for worker in server.own})
        if not k:
            self.versions |= dict.fromkeys(replies, server.version)
        for worker, reply in replies.items():
            self.replies[worker][k] = reply

    def never_blocks(self, steps: int = 1000) -> bool:
        """Whether a worker can always take a step, at once or after some time."""
        for _ in range(steps):
            self.now += self.rng.random()
            for k, server in enumerate(self.servers):
                self.deliver(k, server.elapse(self.now))
            if self.rng.random() < 0.01:
                n = self.rng.randrange(4)
                self.workers[n] = self.incarnation(n)
            if not any(next(self.workers[n]) for n in self.rng.sample(range(4), 4)):
                self.now = max(self.now, min(server.due for server in self.servers))
                if self.now == math.inf:
                    return False
        return True


@pytest.mark.parametrize("method", matrix_except(DELAYING, *DELAYING[:3]), ids=repr)
def test_workers_never_block_with_a_method_that_allows_several_servers(method: ServerMethod) -> None:
    """With the other methods, some order of events blocks all workers."""
    assert all(RandomRun(method, seed).never_blocks() for seed in range(4)) == method.divisible


WAITING = [DELAYING[2], DELAYING[4], M.Compressed(DELAYING[2]), M.Rounded(DELAYING[4])]


@pytest.mark.parametrize("method", matrix_except(WAITING, WAITING[0]), ids=repr)
def test_workers_never_block_if_their_messages_have_stamps(method: ServerMethod) -> None:
    assert all(RandomRun(method, seed, stamped=True).never_blocks() for seed in range(4))


def test_a_server_waits_for_a_worker_until_that_has_sent_a_message_with_as_high_a_stamp() -> None:
    """That worker may then be waiting at another server."""
    method = DELAYING[2]
    server = ParameterServer.start(method, torch.zeros(8))
    w = method.local(method.init(server.join(0)), torch.ones(8))
    server.join(1)
    assert not server.visit(0, method.push(w))
    assert not server.unblock({0: 5, 1: -1})
    assert not server.unblock({0: 5, 1: 4})
    assert list(server.unblock({0: 5, 1: 5})) == [0]
    assert server.state.merges.tolist() == [1, 0, 0, 0]


PENALISED = M.GapAware(0.1, correction=M.GlobalGapPenalty())


def hosts_of_halves(x: Tensor, workers: int) -> list[HostHarness]:
    """Two hosts with a half of ``x`` each, which the workers have joined. A link is the number of its worker."""
    hosts = [HostHarness(PENALISED, shard=(k, 2), timeout=10.0) for k in range(2)]
    for k, host in enumerate(hosts):
        for n in range(workers):
            host.join(n, x.chunk(2)[k], shard=(k, 2), worker=n)
            host.expect(n, f.Reply)
    return hosts


def push_and_ask(host: HostHarness, n: int, step: int, g: Tensor) -> None:
    host.send(n, f.Push(step, 1), Form.of(g).pack(g))
    host.send(n, f.AskSums())


def is_unanswered(host: HostHarness, n: int) -> bool:
    return all(isinstance(frame, f.Heartbeat) for frame, _ in host.sent[n])


def test_messages_that_arrive_together_are_served_with_the_sums_that_one_server_has() -> None:
    """The sums for a message are taken after the messages before it are served."""
    x, *gradients = torch.randn(10, 8, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    (first, second), whole = hosts_of_halves(x, 3), ParameterServer.start(PENALISED, x)
    for n in range(3):
        whole.join(n)
    for step in range(3):
        for n in range(3):
            push_and_ask(first, n, step, gradients[3 * step + n][:4])
        for n in range(3):
            assert all(is_unanswered(first, later) for later in range(n + 1, 3))
            push_and_ask(second, n, step, gradients[3 * step + n][4:])
            sums = zip(*(host.expect(n, f.Sums)[0].values for host in (first, second)), strict=True)
            totals = f.Sums([a + b for a, b in sums])
            for host in first, second:
                host.send(n, totals)
            reply = torch.cat([host.expect(n, f.Reply)[1].view(torch.float64) for host in (first, second)])
            torch.testing.assert_close(reply, whole.serve(n, gradients[3 * step + n]), rtol=0, atol=1e-14)


@pytest.mark.parametrize("mishap", ["crash", "wrong totals", "delay"])
def test_a_worker_whose_totals_do_not_arrive_does_not_block_the_others(mishap: str) -> None:
    host = hosts_of_halves(torch.zeros(8), 2)[0]
    for n in range(2):
        push_and_ask(host, n, 0, torch.ones(4))
    host.expect(0, f.Sums)
    assert is_unanswered(host, 1)
    if mishap == "crash":
        host.disconnect(0)
    elif mishap == "wrong totals":
        host.send(0, f.Sums([1.0]))
        assert "sends 1 sums for 2" in host.refusal(0).reason
    else:
        for _ in range(11):
            host.advance(1.0)
            for n in range(2):
                host.send(n, f.Heartbeat())
        assert any("worker 0 has not sent the totals of its sums for 11 s" in line for line in host.log)
    host.send(1, host.expect(1, f.Sums)[0])
    assert host.expect(1, f.Reply)[0].version == 1


def test_the_last_message_of_a_worker_that_leaves_is_served_without_its_totals() -> None:
    host = hosts_of_halves(torch.zeros(8), 1)[0]
    host.send(0, f.Push(0, 1, None), Form.of(torch.ones(4)).pack(torch.ones(4)))
    torch.testing.assert_close(host.state.mode.model.x(), torch.full((4,), -0.1))


@pytest.mark.parametrize("method", [ob.ASGD(), ob.DecoupledDiLoCo(fragments=3, fragmentation=ob.Balanced())])
def test_the_parts_of_several_hosts_make_up_the_state_dict(method: ob.ServerMethod) -> None:
    """Including frozen parameters, buffers and tied parameters, which are in the part of the first host."""
    model = nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5), nn.Linear(5, 3), nn.Linear(3, 5))
    model[3].weight = model[0].weight
    model[2].bias.requires_grad_(False)
    shared = FrozenState(model)
    state, d = (
        ModelState(shared.account(), {k: shared.bytes_of(k) for k in range(len(shared.entries))}),
        Parameters(model).held,
    )
    parts, fragments = [], method.divide(len(d), dict(layout_of(model)))
    for k in range(2):
        part = fragments.share(d, k, 2)
        parts.append(file_content(part, layout_of(model), ModelState() if k else state, fragments))
    united, expected = unite_parts(parts), model.state_dict()
    assert united.keys() == expected.keys()
    assert all(torch.equal(united[name], expected[name]) for name in expected)
