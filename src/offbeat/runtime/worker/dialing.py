"""How a worker dials its hosts: to join a run, and to get the run's result after it has left.

**Joining.** A process dials the host, again and again if necessary, and agrees with it on the terms. The process sends
a `Hello` that describes its model. The host answers with a `Welcome` or refuses. Then both exchange those frozen
parameters and buffers that the other side needs.

**The result** comes over separate connections. They are opened before the worker leaves, and the hosts stay until they
are closed. Meanwhile worker 0 can evaluate and save the result, and tell the others by a note what it has saved.
"""

import contextlib
import logging
import math
import secrets
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor

from ..._base.formats import Corrupt
from ..._base.log import WORKER
from ..._base.machine import memory, memory_in_use
from ...core.fragments import Fragments
from ...core.lr import local_rule
from ...core.method import Method
from ...errors import LinkLost, NumberTaken, RunOver
from ...kernels.home import Home
from ...storage.lineage import ScriptStanding
from ..net.network import ProcessNetwork
from ..protocol.accounts.requests import note_request
from ..protocol.accounts.sums import Tally
from ..protocol.hosting.admission import PROCESS, OtherKind, Parse, training_copies, worker_shortage
from ..protocol.wire import frames as f
from ..protocol.wire.form import Form
from ..protocol.wire.framing import DTYPES
from ..rendezvous import Rendezvous, Waiting
from .describe import Introduction
from .driver import Driver
from .frozen import FrozenState
from .host_link import HostLink, exclusive, receive_entries, send_entries
from .run_copy import RunCopy


class OwnModel:
    """The parameters with which a process joins a run: a vector [d], or the `Home` of a script's own tensors.

    No copy of a script's tensors is kept. So if the host has lost the run, it begins anew at a worker's current
    parameters.
    """

    def __init__(self, source: Tensor | Home) -> None:
        if source.dtype not in DTYPES:
            raise ValueError(
                f"the model has the dtype {source.dtype}: a real run supports {', '.join(map(str, DTYPES))}"
            )
        self.source, self.dtype = source, source.dtype
        self.size = len(self.read())
        self.home = source if isinstance(source, Home) else None
        """Where a reply may be written directly."""
        self.state_device: torch.device | None = None if isinstance(source, Home) else source.device
        """Where the vectors of the worker's state are; None: in blocks."""

    @property
    def device(self) -> torch.device:
        """The device on which the worker computes."""
        return self.source.tensor(0).device if isinstance(self.source, Home) else self.source.device

    def read(self) -> Tensor:
        """The parameters. [size]"""
        return self.source.lend() if isinstance(self.source, Home) else self.source


@dataclass(eq=False)
class Applicant:
    """Describes a process to a server or a coordinator, and keeps trying until it is admitted.

    It lasts as long as the process, so each incarnation presents itself in the same way.
    """

    run: Rendezvous
    model: OwnModel
    introduction: Introduction
    parse: Parse
    log: logging.Logger = WORKER
    stopped: Callable[[], bool] = lambda: False
    """Returns whether the worker is asked to stop. It then makes no more attempts to connect."""
    frozen: FrozenState | None = None
    """The frozen parameters and buffers of the model; None: there are none to compare."""
    copy: RunCopy | None = None
    """The copy of the run that the worker keeps, if it does."""

    def __post_init__(self) -> None:
        self.worker = self.run.worker  # its number, once the launcher or a host has given it one
        self.process = secrets.token_hex(8)
        self.standing: ScriptStanding = "new"
        self._has_room = False

    def hello(self, shard: tuple[int, int], **more: Any) -> f.Hello:
        """The `Hello` for the host of this ``shard``, with ``more`` fields. Only the first host may choose a number."""
        named, dtype = self.run.worker is not None or shard[0] > 0, DTYPES.index(self.model.dtype)
        more |= {"keeps_copy": self.copy is not None, "standing": self.standing}
        return f.Hello(self.process, self.model.size, dtype, self.worker, named, shard, **self.introduction, **more)

    def agree_on_terms(self, host: HostLink, hello: f.Hello, with_frozen: bool = True) -> f.Welcome:
        """Send ``hello`` to a host, and return its `Welcome`. It raises as the function of this name does.

        Only one host of a run compares the frozen parameters and buffers. Pass ``with_frozen=False`` for the others.
        """
        if self.copy is not None:
            self.copy.follow(host)
        welcome = agree_on_terms(host, hello, self.parse, self.frozen if with_frozen else None, self.stopped)
        if self.copy is not None and self.frozen is not None:
            self.copy.keep_frozen(self.frozen)
        return welcome

    def require_memory(self, method: Method) -> None:
        """Raise ``ValueError`` if this process lacks the main memory for ``method``. Only the first call checks that:
        later the process has the method's state already."""
        if self._has_room:
            return
        limit = memory() if self.run.memory is None else self.run.memory * 1e9
        model = self.model.size * max(4, self.model.dtype.itemsize)
        in_use = (memory_in_use() or PROCESS) + self._shared_memory(method)
        if shortage := worker_shortage(method, model, in_use, limit):
            raise ValueError(shortage)
        self._has_room = True

    def _shared_memory(self, method: Method) -> int:
        """The bytes of main memory that the model's device takes in training, at least. Only Apple's GPUs take any."""
        home, text = self.model.home, self.introduction.get("optimizer")
        if home is None or self.model.device.type != "mps":
            return 0
        copies = training_copies(method, self.parse(text) if text else local_rule(method))
        # not their sum, because the script may have its gradients and its optimizer's state already
        return max(torch.mps.driver_allocated_memory(), copies * sum(t.nbytes for t in home.parts(0, home.size)))

    def note_shared_step(self) -> None:
        """Record that the script has begun a shared step. From now on it cannot follow a run that goes back."""
        self.standing = "cut off"

    def changes(self, done: bool) -> Iterable[tuple[f.StateTensor, Tensor]]:
        """Return the frozen parameters and buffers to send before leaving: see `FrozenState.changed`."""
        return () if self.frozen is None else self.frozen.changed(done)

    def join_with_retries[T](
        self,
        join: Callable[[], T],
        clean_up: Callable[[], None],
        network: ProcessNetwork,
        agree: Callable[[bool], bool] = bool,
    ) -> T:
        """Call ``join`` until it succeeds, and return its result.

        ``clean_up`` is called after each failure, and the network is closed after the last one. ``agree`` returns
        whether the given flag is True at any rank of the worker, so that all ranks decide alike.

        The attempts end with `LinkLost` after `Rendezvous.patience` seconds, when the worker is `stopped`, or at once
        after `RunOver`. They end with ``ValueError`` if the host refuses the worker. If it does so because another
        process has the worker's number, that process may just have crashed. The attempts then last until the host would
        have noticed. After a second without success, the log says what fails.
        """
        patience, log = self.run.patience, self.log
        if self.copy is not None:
            self.copy.lose_host()
        waiting = Waiting(network.now(), 2 * self.run.timeout)
        pause, in_use_until, expired, logged = 0.05, math.inf, False, False
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(network.close)
            while True:
                try:
                    joined = join()
                    on_failure.pop_all()
                    return joined
                except (LinkLost, Corrupt) as lost:
                    clean_up()
                    if isinstance(lost, RunOver):
                        raise
                    # a `RankGroup` raises an error of its own, with the original one as its cause
                    in_use = lost if isinstance(lost, NumberTaken) else lost.__cause__
                    if isinstance(in_use, NumberTaken):
                        if in_use_until == math.inf:
                            log.warning(
                                f"{in_use}; if that process has just crashed, this one joins within {in_use.timeout:g} s"
                            )
                            in_use_until = network.now() + in_use.timeout
                        expired = network.now() > in_use_until
                    if agree(expired):
                        raise ValueError(str(lost)) from None
                    if agree(self.stopped()):
                        raise LinkLost(f"{lost}; this worker was asked to stop, and does not reconnect") from None
                    if agree(not isinstance(in_use, NumberTaken) and waiting.seconds(network.now()) + pause > patience):
                        raise LinkLost(f"{lost}; gave up after {patience:g} s") from None
                    if pause > 0.5 and not (logged or isinstance(in_use, NumberTaken)):  # the host may just be starting
                        limit = f" for up to {patience:g} s" if patience < math.inf else ""
                        log.warning(f"{lost}; trying again{limit}")
                        logged = True
                    network.sleep(pause)
                    pause = min(2 * pause, 1.0)
                except BaseException:
                    clean_up()
                    raise


def agree_on_terms(
    host: HostLink, hello: f.Hello, parse: Parse, frozen: FrozenState | None, stopped: Callable[[], bool] = bool
) -> f.Welcome:
    """Send ``hello`` to a host, and exchange frozen parameters and buffers. Returns the terms of the run.

    ``parse`` reads the ``repr`` of a method. Raises the exceptions of `HostLink.receive`, and `OtherKind` if the run's
    method is of another kind than the worker supports.
    """
    if frozen is not None:
        with exclusive(host.network):
            hello.state = frozen.account()
        host.frozen, host.entry_sizes = frozen, [entry.bytes for entry in frozen.entries]
    host.send(hello)
    while not host.network.wait(host.readable, host.network.now() + 1.0):  # the host may be waiting for worker 0
        if stopped():
            raise LinkLost(f"{host.name} has not admitted this worker yet")
    if host.frames and isinstance(frame := host.frames[0][0], f.Refused) and frame.code == "kind":
        raise OtherKind(parse(frame.reason))
    welcome, _ = host.receive(f.Welcome, "its welcome")
    host.start_heartbeats(welcome)
    requested, offered = set(welcome.requested), set(welcome.provided)
    if not requested | offered <= set(range(len(host.entry_sizes))):
        raise Corrupt(f"{host.name} requests or offers entries that the model does not have")
    if frozen is not None:
        send_entries(host, frozen, sorted(requested))
        try:
            receive_entries(host, frozen, welcome.provided, confirm=True)
        finally:  # so that the next attempt gets only what is still missing
            with exclusive(host.network):
                frozen.note_received(welcome.provided)
    return welcome


Stage = Literal["now", "trained", "saved"]
PAUSES = 0.1, 0.4
"""Seconds between attempts to connect. A link that fails for a moment must not cost the script the run's result."""


class Ending:
    """Lets a ``worker`` that has left wait for the others, and then fetch or replace the run's result.

    The constructor and all methods but `close` may raise `LinkLost`.
    """

    def __init__(self, run: Rendezvous, worker: int) -> None:
        self.run, self.worker, self.hosts = run, worker, list[HostLink]()
        self.others = Tally()  # see `Bulletin.others`; as of the last note
        self._has_values = False  # see `EndReached.has_values`
        self.network = run.system.network(run.token, run.timeout)
        try:
            self._connected(lambda: None)
        except BaseException:
            self.close()
            raise
        self.network.background()

    def _connected[T](self, action: Callable[[], T]) -> T:
        """Return the result of ``action``, which needs the `hosts`.

        If a connection fails, connect again and repeat it.
        """
        for pause in PAUSES:
            with contextlib.suppress(LinkLost):
                self._connect()
                return action()
            self._disconnect()
            self.run.system.sleep(pause)
        self._connect()
        return action()

    def _connect(self) -> None:
        if not self.hosts:
            self.hosts += (HostLink(self.network, server, "the host") for server in self.run.servers)
            self._wait("now")

    def _disconnect(self) -> None:
        while self.hosts:
            self.hosts.pop().close()

    def wait(self, stage: Stage) -> None:
        """Wait for a stage of the end: see `frames.AwaitEnd`."""
        self._connected(lambda: self._wait(stage))

    def _wait(self, stage: Stage) -> None:
        for host in self.hosts:
            host.send(f.AwaitEnd(self.worker, stage))
            reached, _ = host.receive(f.EndReached, "the end of the other workers")
            host.start_heartbeats(reached)
            self._has_values = reached.has_values

    def result(self, driver: Driver, model: OwnModel, fragments: Fragments | None) -> Tensor:
        """Wait until no worker trains, and return the run's final parameters [d].

        If there are several servers, each has a share of the model's ``fragments``.
        """
        return self._connected(lambda: self._result(driver, model, fragments))

    def _result(self, driver: Driver, model: OwnModel, fragments: Fragments | None) -> Tensor:
        self._wait("trained")
        try:
            x = None if self._has_values else driver.caught_up(self.hosts[0])
            return self._whole(model, fragments) if x is None else x
        except Corrupt as corrupt:
            raise LinkLost(str(corrupt)) from None

    def _whole(self, model: OwnModel, fragments: Fragments | None) -> Tensor:
        shares, count = [], len(self.hosts)
        for k, host in enumerate(self.hosts):
            size = model.size if fragments is None else sum(fragments.of_share(k, count).sizes)
            form = Form(torch.empty(size, dtype=model.dtype, device="meta"))
            host.max_payload = form.bytes
            host.send(f.AskModel())
            shares.append(form.unpack(host.receive(f.Model, "the result", form.bytes)[1], model.state_device))
        return shares[0] if fragments is None else fragments.join_shares(shares)

    def set_result(
        self, x: Tensor, fragments: Fragments | None, buffers: Sequence[tuple[f.StateTensor, Tensor]]
    ) -> None:
        """Replace the run's `result` by the parameters ``x`` [d], and send the ``buffers`` that have changed."""
        for k, host in enumerate(self.hosts):
            for frame, part in buffers:
                host.send(frame, part)
            share = x if fragments is None else fragments.share(x, k, len(self.hosts))
            host.send(f.SetValues(True), Form.of(share).pack(share))
        self._wait("now")

    def note(self, name: str, text: str | None = None) -> str:
        """The run's note of this ``name``, after it was set to ``text`` if there is one."""
        answer = self.hosts[0].ask(note_request(name, text))
        self.others = answer.bulletin.others
        return answer.text

    def close(self) -> None:
        """Let the hosts end the run."""
        self._disconnect()
        self.network.close()
