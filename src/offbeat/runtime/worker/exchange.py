"""A worker's connections to its server, or to all servers if each has a share of the model."""

from __future__ import annotations

import contextlib
import logging
import secrets
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ..._base.log import WORKER
from ...core.fragments import Fragments
from ...core.method import Message, ServerMethod, only_sends_gradients
from ...core.shares import slice_of
from ...core.tree import leaves, rebuild
from ...errors import LinkLost, MessageRejected
from ...kernels.home import Home
from ..io.network import ProcessNetwork
from ..protocol import frames as f
from ..protocol.form import Form
from ..protocol.leases import Grant, LeaseRequest
from ..protocol.parcel import digests
from ..protocol.server import VisitForms, forms, needs_sums
from ..protocol.wire import DTYPES
from ..rendezvous import Rendezvous
from .driver import Terms
from .frozen import SharedState
from .joining import HostLink, agree_on_terms, join_with_retries
from .own_model import OwnModel
from .worker import Exchange


@dataclass(eq=False)
class _Shard:
    """One server, and its share of the model."""

    host: HostLink
    share: tuple[int, int]  # the index of its share of the worker's vector, and the number of shares
    model: Form  # the form of its share
    forms: VisitForms
    step: int = 0  # gradients of this worker that the server has received


class RemoteServer(Exchange):
    """The exchange with one or several servers over the network."""

    method: ServerMethod  # the run's, once the worker has joined
    fragments: Fragments  # of the model

    def __init__(
        self,
        run: Rendezvous,
        x0: Tensor | Home | OwnModel,
        hello: dict[str, Any],
        parse: Callable[[str], Any],
        shard: tuple[int, int] | None = None,
        shared: SharedState | None = None,
        stopped: Callable[[], bool] = lambda: False,
        log: logging.Logger = WORKER,
        network: ProcessNetwork | None = None,
        fragments: Fragments | None = None,
    ) -> None:
        """``shard`` = (k, n): this is rank k of n, and there is one server. None: the worker has one rank.

        ``x0`` is the rank's shard of the model, unless ``fragments`` are given. It is then the whole model, and these
        are its fragments. The server has share k of it, and replies and `master` are those of this share.

        The other arguments are those of `entry.enter`. Only the first server compares ``shared``.
        """
        self.run, self.hello, self.parse, self.shard, self.shared = run, hello, parse, shard, shared
        self.model = OwnModel.of(x0)
        self.stopped, self.log = stopped, log
        self.divided = fragments is not None or len(run.servers) > 1  # whether a server has a share of ``x0``
        if fragments is not None:
            self.fragments = fragments
        self.needs_sums = False  # whether the servers need the totals of their sums for each message
        self.stamp = 0  # for the next `Push`
        self.worker, self.named = run.worker, run.worker is not None
        self.process = secrets.token_hex(8)
        self.network = network or ProcessNetwork(run.token, run.timeout)
        self.shards: list[_Shard] = []
        self.pushed, self.fragment = 0, 0  # the number of gradients in the last message, and its fragment
        self.network.show_progress = log.info

    def join(self) -> Terms:
        """Connect to all servers, agree on the terms with each, and receive its first reply."""
        terms = join_with_retries(self._join, self._disconnect, self.run.patience, self.network, self.log, self.stopped)
        self.network.background()
        return terms

    def _join(self) -> Terms:
        self._disconnect()  # of the previous incarnation
        x0, k = self.model.read(), len(self.run.servers)
        replies = []
        for i, address in enumerate(self.run.servers):
            host = HostLink(self.network, address, "the server")
            host.max_payload = 8 * max(64, x0.nbytes)
            place = (self.shard or (i, k)) if self.divided else (0, 1)
            is_known = i or self.shard  # else the run's method says how the model is cut
            share = x0 if not self.divided else self.fragments.share(x0, *place) if is_known else None
            welcome, method = self._agree_on_terms(host, i, k, [] if share is None else digests(share))
            if i == 0:
                terms, self.worker = welcome, welcome.worker  # the first server assigns the number
                self.method, self.fragments = method, method.divide(len(x0), dict(self.hello.get("layout", ())))
                self.needs_sums = (k > 1 or self.shard is not None) and needs_sums(method)
                self.network.urgent = method.late > 0  # replies arrive during the script's own computation
            share = self.fragments.share(x0, *place) if share is None else share
            weights = self.hello["description"].dtypes if "description" in self.hello else ()
            visit = forms(method, self.fragments.of_share(*place), x0.dtype, weights)
            shard = _Shard(host, place, Form.of(share), visit)
            self.shards.append(shard)
            if welcome.first:
                host.send(f.Model(), shard.model.pack(share))
            frame, payload = host.receive(f.Reply, "its first reply", shard.forms.first_reply.bytes)
            shard.step, self.stamp = frame.step, self.stamp if i else frame.version
            replies.append(shard.forms.first_reply.unpack(payload, self.model.state_device, share))
        first = self._combined(replies, self._united)
        return Terms(terms.worker, method, terms.seed, terms.workers, self.shards[0].step, first)

    def _agree_on_terms(self, host: HostLink, i: int, k: int, blocks: list[int]) -> tuple[f.Welcome, ServerMethod]:
        """Agree on the terms of the run with server ``i`` of ``k``. ``blocks``: see `Hello`."""
        part = self.shard or (i, k)
        hello = f.Hello(
            self.process, self.model.size, DTYPES.index(self.model.dtype), self.worker,
            self.named or part[0] > 0, part, self.divided, **self.hello, blocks=blocks,
        )  # fmt: skip
        try:
            welcome = agree_on_terms(host, hello, self.parse, None if i else self.shared)
            method = self.parse(welcome.method)
            if not isinstance(method, ServerMethod):
                raise ValueError(f"{host.name} serves {welcome.method[:100]}, which has no server")
            if k > 1 and not method.divisible:
                raise ValueError(
                    f"{method!r}: its messages cannot be cut into parts, or its workers wait for each other: "
                    f"give it one server, not {k}"
                )
        except BaseException:
            host.close()
            raise
        return welcome, method

    def push(self, msg: Message, report: f.Progress, request: LeaseRequest | None) -> None:
        self.pushed, self.fragment = len(report.losses), self.method.fragment(msg)
        for k, shard in enumerate(self.shards):
            part, form, link = msg, shard.forms.push[self.fragment], shard.host.link
            if self.divided and not self.method.compressed:  # a compressed message is that of the share already
                cut = [slice_of(self.fragments, self.fragment, t, *shard.share) if t.dim() else t for t in leaves(msg)]
                part = rebuild(msg, cut)
            leases = request if request is None or not k else LeaseRequest()
            with self._translated_errors(), self.network.locked():
                link.send(report)
                link.send(f.Push(shard.step, self.pushed, leases, self.fragment, self.stamp), form.pack(part))
                if request is not None and (home := self._reply_home()) is not None:
                    link.sinks[f.Reply] = shard.forms.reply[0].sink(home.replace)
        if self.needs_sums and request is not None and self.shard is None:
            self.send_totals(self.sums(self.shards[:1]) + self.sums(self.shards[1:]))

    def sums(self, shards: list[_Shard]) -> Tensor:
        """The method's sums for the last message, over the parts of these servers. float64 [sums]"""
        with self._translated_errors():
            for shard in shards:
                shard.host.send(f.AskSums())
            rows = [shard.host.receive(f.Sums, "its sums")[0].values for shard in shards]
        return torch.tensor(rows, dtype=torch.float64).sum(0)

    def send_totals(self, totals: Tensor) -> None:
        """Let the servers serve the last message with the ``totals`` of the `sums` of all."""
        for shard in self.shards:
            shard.host.send(f.Sums(totals.tolist()))

    def _reply_home(self) -> Home | None:
        """The script's parameters, if the chunks of a reply go straight into them.

        A reply that breaks off leaves a mixture there. The worker then joins again, and gets a whole model.
        """
        direct = not self.divided and self.shards[0].forms.reply[0].is_large and only_sends_gradients(self.method)
        return self.model.home if direct else None

    def reply(self) -> tuple[Message, Grant]:
        replies, frames = [], []
        with self._translated_errors():
            for shard in self.shards:
                form = shard.forms.reply[self.fragment]
                frame, payload = shard.host.receive(f.Reply, "its reply", form.bytes)
                shard.step += self.pushed
                own = self.model.read() if shard.host.link.sinks.pop(f.Reply, None) else None
                replies.append(form.unpack(payload, self.model.state_device, own))
                frames.append(frame)
            self.stamp = frames[0].version
            return self._combined(replies), frames[0].leases

    def would_wait(self) -> bool:
        return not all(shard.host.readable() for shard in self.shards)  # the background thread receives replies

    def request_leases(self, request: LeaseRequest) -> Grant:
        host = self.shards[0].host
        with self._translated_errors():
            host.send(f.AskLeases(request))
            return host.receive(f.LeaseAnswer, "minibatches")[0].grant

    def master(self) -> Tensor:
        shares = []
        with self._translated_errors():
            for shard in self.shards:
                shard.host.send(f.AskModel())
                payload = shard.host.receive(f.Model, "the model", shard.model.bytes)[1]
                shares.append(shard.model.unpack(payload, self.model.state_device))
        return self._united(shares)

    def offer_initial(self, x: Tensor) -> Message | None:
        shard = self.shards[0]
        if self.divided:  # some servers may have begun the run and others not
            return None
        with self._translated_errors():
            shard.host.send(f.Model(), shard.model.pack(x))
            first = shard.forms.first_reply
            return first.unpack(shard.host.receive(f.Reply, "the first reply", first.bytes)[1], self.model.state_device)

    def exclusive(self) -> AbstractContextManager[None]:
        return self.network.locked()

    def leave(self, done: bool, report: f.Progress) -> None:
        for k, shard in enumerate(self.shards):
            if shard.host.lost is None:
                for entry, data in self.shared.changed() if self.shared is not None and not k else ():
                    shard.host.send(entry, data)
                shard.host.send(report)
                shard.host.send(f.Leaving(done))
                shard.host.flush()
        for shard in self.shards if done else ():
            shard.host.wait_for_permission()
        self._disconnect()
        self.network.close()

    def sleep(self, seconds: float) -> None:
        self.network.sleep(seconds)

    @contextlib.contextmanager
    def _translated_errors(self) -> Iterator[None]:
        """Turn a corrupt frame into `LinkLost`, so that the worker reconnects. Add the worker's step to
        `MessageRejected`."""
        try:
            yield
        except f.Corrupt as corrupt:
            raise LinkLost(str(corrupt)) from None
        except MessageRejected as refused:
            raise MessageRejected(str(refused), self.shards[0].step) from None

    def _united(self, shares: list[Tensor]) -> Tensor:
        """The model [d] that consists of these shares."""
        return self.fragments.join_shares(shares) if len(shares) > 1 else shares[0]

    def _combined(self, replies: list[Message], join: Callable[[list[Tensor]], Tensor] = torch.cat) -> Message:
        """One reply made of those of all servers: ``join`` unites vectors, and 0-dim tensors are the first server's."""
        if len(replies) == 1:
            return replies[0]
        parts = zip(*map(leaves, replies), strict=True)
        return rebuild(replies[0], [join(list(part)) if part[0].dim() else part[0] for part in parts])

    def _disconnect(self) -> None:
        for shard in self.shards:
            shard.host.close()
        self.shards = []
