"""How a worker gets the result of the run after it has left, over separate connections to its hosts.

They are opened before the worker leaves, and the hosts stay until they are closed. Meanwhile worker 0 can evaluate and
save the result, and tell the others by a note what it has saved.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Literal

import torch
from torch import Tensor

from ..._base.formats import Corrupt
from ...core.fragments import Fragments
from ...errors import LinkLost
from ..protocol.accounts.requests import note_request
from ..protocol.accounts.sums import Tally
from ..protocol.wire import frames as f
from ..protocol.wire.form import Form
from ..rendezvous import Rendezvous
from .driver import Driver
from .host_link import HostLink
from .joining import OwnModel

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
