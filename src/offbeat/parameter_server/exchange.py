"""How a `Worker`'s messages reach its server, and the replies come back.

`Exchange` is the interface. `RemoteServer` implements it over the network, also for several servers that each have a
share of the model. `RankExchange` does so for a worker of several ranks. `standalone` has one without a network.
"""

import contextlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import torch
from torch import Tensor

from .._base.formats import Corrupt
from ..core.compression import Malformed
from ..core.fragments import Fragments
from ..core.method import Message, ServerMethod
from ..core.server import slice_of
from ..core.tree import leaves, rebuild
from ..errors import LinkLost, MessageRejected
from ..kernels import blocks, compiler
from ..kernels.home import Home
from ..kernels.vector import Vector, dense, evaluate, is_large
from ..runtime.net.incoming import Incoming
from ..runtime.protocol.accounts.requests import Grant, HostRequest, LeaseRequest, Response
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.form import Form
from ..runtime.worker.dialing import Applicant
from ..runtime.worker.driver import Terms
from ..runtime.worker.host_link import HostLink, checked_answer, exclusive
from ..runtime.worker.ranks import RankGroup
from ..tensors.description import ModelDescription
from ..tensors.model_state import Values
from ..tensors.parcel import Parcel, Payload, block_digests
from .hosted_model import VisitForms, forms
from .server import vector_lengths


class Exchange(Protocol):
    """A worker's access to its server.

    After `join`, the worker alternates between `push` and `reply`. It may `ask` the host something while no reply is
    outstanding. The methods that have a default here are optional.
    """

    def join(self) -> Terms:
        """Join the run, for the first time or again."""
        ...

    def hold(self, held: tuple[int, Tensor] | None) -> None:
        """Note the worker's version of the server's model, so that `join` or `master` next fetches only changes."""
        return

    def note_step(self) -> None:
        """Let the server know that the script does not hang, although its next message may be far off."""
        return

    def is_hurried(self) -> bool:
        """Whether the present round should end now: the server has asked for that (see `Heartbeat.ends_round`), or the
        connection is lost, so that further steps would be void."""
        return False

    def report_divergence(self, problem: str, step: int, report: f.Progress) -> None:
        """Tell the server that this worker cannot go on from its parameters. Raises `LinkLost` if it is to join again,
        and returns if that would not help."""
        return

    def unpack_next(self, unpack: Callable[[Message], Message]) -> None:
        """Let `reply` return the result of ``unpack`` for the reply to the next message, if another thread can compute
        that: see `ClockedMethod.reply_unpacker`."""
        return

    def push(self, msg: Message, report: f.Progress, request: LeaseRequest | None) -> None:
        """Send a message, and the report on its gradients. Raises `LinkLost` if the connection is lost.

        ``request`` is None for the last messages of a worker that leaves, which does not wait for the reply.
        """
        ...

    def reply(self) -> tuple[Message, Grant]:
        """Wait for the reply to the last message, which comes with leases for the next minibatches.

        Raises `LinkLost` if the connection is lost, and `MessageRejected` if the server has refused the message.
        """
        ...

    def wait_until_sent(self) -> None:
        """Wait until the last message has left. Raises `LinkLost`."""
        return

    def would_wait(self) -> bool:
        """Whether `reply` would have to wait now."""
        return False

    def ask[A: Response](self, request: HostRequest[A]) -> A:
        """The host's answer to a request, while no reply is awaited. Raises `LinkLost`."""
        ...

    def master(self) -> Tensor:
        """Return the run's global model [d], which would be its result if it ended now."""
        ...

    def caught_up(self, host: HostLink, version: int, x: Tensor) -> Tensor | None:
        """Return the server's current model, by fetching the changes since ``x`` [d], which is this ``version``.

        The result may refer to ``x``. It comes over the connection ``host``, so the worker may have left. Returns None
        if this exchange sends no differences. Raises `LinkLost` and `Corrupt`.
        """
        return None

    def offer_initial(self, x: Tensor) -> Message | None:
        """Begin the run at ``x`` [d], unless it has taken a gradient already.

        Returns the first reply, or None if the initial model cannot be set.
        """
        return None

    def exclusive(self) -> AbstractContextManager[None]:
        """See `Driver.exclusive`."""
        return contextlib.nullcontext()

    def going_on(self) -> AbstractContextManager[None]:
        """Inside of ``with``, `join` asks to continue from the run's current model, and not from a checkpoint.

        A worker does that after a fault of its own, which it would meet again if the run went back.
        """
        return contextlib.nullcontext()

    def leave(self, done: bool, report: f.Progress, values: Values | None = None) -> None:
        """Leave the run cleanly. Raises `LinkLost` if a worker that is ``done``, or has sent last messages, cannot
        report this."""
        ...


@dataclass(eq=False)
class _ServerLink:
    """The connection to one server, with the formats and the step count of that server's share of the model."""

    host: HostLink
    share: tuple[int, int]  # the index of its share of the worker's vector, and the number of shares
    model: Form  # the form of its share
    forms: VisitForms
    step: int = 0  # gradients of this worker that the server has received


class RemoteServer(Exchange):
    """Exchanges a worker's messages with its servers over the network.

    Usually there is one server. If there are several, each has a share of the model: a message is cut into one part for
    each, and their replies are joined.
    """

    method: ServerMethod  # the run's, once the worker has joined
    fragments: Fragments  # of the model

    def __init__(
        self,
        applicant: Applicant,
        rank: tuple[int, int] | None = None,
        fragments: Fragments | None = None,
    ) -> None:
        """``rank`` = (k, n): this is rank k of n, and there is one server. None: the worker has one rank.

        The applicant's model is the rank's shard, unless ``fragments`` are given. It is then the whole model, and these
        are its fragments. The server has share k of it, and replies and `master` are those of this share.

        Only the first server compares frozen parameters and buffers.
        """
        run = self.run = applicant.run
        self.applicant, self.model, self.rank = applicant, applicant.model, rank
        self.divided = fragments is not None or len(run.servers) > 1  # whether a server has a share of the model
        if fragments is not None:
            self.fragments = fragments
        self.needs_sums = False  # whether the servers need the totals of their sums for each message
        self.stamp = 0  # for the next `Push`
        self.network = run.system.network(run.token, run.timeout)
        self.servers: list[_ServerLink] = []
        self.pushed, self.fragment = 0, 0  # the number of gradients in the last message, and its fragment
        self.history: f.History = 0, 0  # of the last first reply
        self.held: tuple[int, Tensor] | None = None  # see `hold`
        self._incoming: Incoming | None = None  # see `unpack_next`
        self._sent: Parcel | None = None  # the last message, if it was a parcel
        self._has_handed_in = False  # whether it has sent numbers whose arrival no reply will show
        self._coding = 0.0  # see `Progress.coding`
        self.network.show_progress = applicant.log.info

    def join(self) -> Terms:
        """Connect to all servers, agree on the terms with each, and receive its first reply."""
        terms = self.applicant.join_with_retries(self._join, self._disconnect, self.network)
        self.held = None
        self.network.background()
        return terms

    def hold(self, held: tuple[int, Tensor] | None) -> None:
        self.held = held

    def note_step(self) -> None:
        for server in self.servers:
            server.host.has_stepped = True

    def is_hurried(self) -> bool:
        return any(server.host.ends_round or server.host.lost is not None for server in self.servers[:1])

    def report_divergence(self, problem: str, step: int, report: f.Progress) -> None:
        host = self.servers[0].host
        host.send(report)
        host.send(f.Leaving(False, problem[:200], step))
        with contextlib.suppress(MessageRejected):
            host.wait_for_permission()

    def _join(self) -> Terms:
        self._disconnect()  # of the previous incarnation
        x0, k = self.model.read(), len(self.run.servers)
        replies = []
        for i, address in enumerate(self.run.servers):
            host = HostLink(self.network, address, "the server")
            host.max_payload = 8 * max(64, x0.nbytes)
            place = (self.rank or (i, k)) if self.divided else (0, 1)
            is_known = i or self.rank  # else the run's method says how the model is cut
            share = x0 if not self.divided else self.fragments.share(x0, *place) if is_known else None
            with exclusive(self.network):
                known = [] if share is None else block_digests(share, always=True)
            welcome, method = self._agree_on_terms(host, i, k, known)
            if i == 0:
                terms, self.applicant.worker = welcome, welcome.worker  # the first server assigns the number
                self.method, self.fragments = (
                    method,
                    method.divide(len(x0), dict(self.applicant.introduction.get("layout", ()))),
                )
                self.needs_sums = (k > 1 or self.rank is not None) and method.has_sums
                self._prepare_for(method, x0)
            share = self.fragments.share(x0, *place) if share is None else share
            visit = forms(method, self.fragments.of_share(*place), x0.dtype, welcome.dtypes)
            server = _ServerLink(host, place, Form.of(share), visit)
            self.servers.append(server)
            if welcome.first:
                host.send(f.Model(), server.model.pack(share, welcome.blocks))
            frame, payload, form = self._receive_reply(host, "its first reply", server.forms.first_reply)
            server.step, self.stamp = frame.step, self.stamp if i else frame.version
            reply = form.unpack(payload, self.model.state_device, share)
            base = self.held[1] if self.held and frame.history == self.history else share
            replies.append(self._completed(host, reply, base))
        self.history = frame.history
        first = self._combined(replies, self._united)
        rest = self.servers[0].step, first, terms.has_invitation, terms.checkpoint, terms.dtypes, terms.is_exact
        return Terms(
            terms.worker, method, terms.seed, terms.workers, *rest, terms.gain, terms.adapts, terms.is_automatic
        )

    def _prepare_for(self, method: ServerMethod, x0: Tensor) -> None:
        self.network.urgent = method.late > 0  # replies arrive during the script's own computation
        if isinstance(x0, Vector) and is_large(len(x0)):
            if method.late:
                self.network.hurry()
            with exclusive(self.network):
                compiler.prepare(method.compressed)

    def _receive_reply(self, host: HostLink, what: str, form: Form) -> tuple[f.Reply, Payload, Form]:
        """`HostLink.receive` for a reply of this ``form``. Also returns the form with the reply's own lengths."""
        if self.method.differences:
            host.network.wait(host.readable)
            if host.frames and isinstance(frame := host.frames[0][0], f.Reply):
                form = form.with_lengths(frame.lengths)
        return *host.receive(f.Reply, what, form.bytes), form

    def _completed(self, host: HostLink, reply: Message, x: Tensor) -> Message:
        """See `ServerMethod.completed`. Raises `Corrupt` if the reply does not fit ``x`` [d]."""
        try:
            return self.method.completed(reply, x)
        except Malformed as error:
            raise Corrupt(f"{host.name} sends {error}") from None

    def _agree_on_terms(self, host: HostLink, i: int, k: int, known: list[int]) -> tuple[f.Welcome, ServerMethod]:
        """Agree on the terms of the run with server ``i`` of ``k``. ``known``: see `Hello.blocks`."""
        applicant = self.applicant
        held = self.held and (self.history, self.held[0])
        hello = applicant.hello(self.rank or (i, k), whole=self.divided, blocks=known, held=held)
        try:
            welcome = applicant.agree_on_terms(host, hello, with_frozen=not i)
            method = applicant.parse(welcome.method)
            if not isinstance(method, ServerMethod):
                raise ValueError(f"{host.name} serves {welcome.method[:100]}, which has no server")
            if ModelDescription(welcome.dtypes).defect(hello.layout):
                raise Corrupt(f"{host.name} names dtypes that do not fit the model")
            applicant.require_memory(method)
            if k > 1 and not method.divisible:
                raise ValueError(
                    f"{method!r}: its messages cannot be cut into parts, or its workers wait for each other: "
                    f"give it one server, not {k}"
                )
        except BaseException:
            host.close()
            raise
        return welcome, method

    def unpack_next(self, unpack: Callable[[Message], Message]) -> None:
        host, form = self.servers[0].host, self.servers[0].forms.reply[0]
        if form.is_large and self.model.state_device is None:
            work, wake = partial(_evaluated, unpack), lambda: self.network.wake()
            self._incoming = Incoming(lambda: form.with_lengths(host.lengths), work, wake)
            host.link.sinks[f.Reply] = self._incoming.receive

    def push(self, msg: Message, report: f.Progress, request: LeaseRequest | None) -> None:
        self._require_joined()
        self.pushed, self.fragment, self._has_handed_in = len(report.losses), self.method.fragment(msg), request is None
        report.wire, report.coding = self.servers[0].host.wire, report.coding + self._coding
        for k, server in enumerate(self.servers):
            part, form, link = msg, server.forms.push[self.fragment], server.host.link
            if self.divided and not self.method.compressed:  # a compressed message is that of the share already
                cut = [slice_of(self.fragments, self.fragment, t, *server.share) if t.dim() else t for t in leaves(msg)]
                part = rebuild(msg, cut)
            leases = request if request is None or not k else LeaseRequest()
            push = f.Push(server.step, self.pushed, leases, self.fragment, self.stamp)
            server.step += self.pushed if request is None else 0  # no reply will confirm them
            if server.forms.has_lengths:
                push.lengths = vector_lengths(msg)
                form = form.with_lengths(push.lengths)
            # A script that trains on takes its snapshot next, which would wait for the encoding. It sends afterwards.
            with self._translated_errors(), self.network.locked() if self._incoming is None else self.network.lock:
                report.since_reply = self.network.now() - server.host.replied_at
                link.send(report)
                link.send(push, payload := form.pack(part))
                self._sent = payload if isinstance(payload, Parcel) else None
                if request is not None and (home := self._reply_home()) is not None:
                    link.sinks[f.Reply] = server.forms.reply[0].sink(home.replace)
        if self.needs_sums and request is not None and self.rank is None:
            self.send_totals(self.sums(self.servers[:1]) + self.sums(self.servers[1:]))

    def sums(self, servers: list[_ServerLink]) -> Tensor:
        """The method's sums for the last message, over the parts of these servers. float64 [sums]"""
        with self._translated_errors():
            for server in servers:
                server.host.send(f.AskSums())
            rows = [server.host.receive(f.Sums, "its sums")[0].values for server in servers]
        return torch.tensor(rows, dtype=torch.float64).sum(0)

    def send_totals(self, totals: Tensor) -> None:
        """Let the servers serve the last message with the ``totals`` of the `sums` of all."""
        for server in self.servers:
            server.host.send(f.Sums(totals.tolist()))

    def _reply_home(self) -> Home | None:
        """Return the script's parameters if a reply is to be written straight into them as it arrives; else None.

        A reply that breaks off leaves a mixture there. The worker then joins again, and gets a whole model.
        """
        is_taken = self.method.takes_model and not self.method.late
        direct = is_taken and not self.divided and self.servers[0].forms.reply[0].is_large
        return self.model.home if direct else None

    def reply(self) -> tuple[Message, Grant]:
        replies, frames = [], []
        with self._translated_errors():
            for server in self.servers:
                frame, payload, form = self._receive_reply(server.host, "its reply", server.forms.reply[self.fragment])
                server.step += self.pushed
                has_sink = server.host.link.sinks.pop(f.Reply, None) is not None
                if (reply := self._unpacked()) is None:
                    own = self.model.read() if has_sink and self._reply_home() is not None else None
                    reply = form.unpack(payload, self.model.state_device, own)
                replies.append(reply)
                frames.append(frame)
            self.stamp = frames[0].version
            return self._combined(replies), frames[0].leases

    def _unpacked(self) -> Message:
        """The result of `unpack_next` for a reply that has arrived; None if there is none."""
        self._coding = 0.0 if self._sent is None else self._sent.seconds
        if (incoming := self._incoming) is None:
            return None
        incoming.expect_no_more()
        if incoming.is_busy:
            self.network.wait(lambda: not incoming.is_busy)
        self._incoming, self._coding = None, self._coding + incoming.seconds
        try:
            return incoming.result()
        except Malformed as error:
            raise Corrupt(f"{self.servers[0].host.name} sends {error}") from None
        finally:
            incoming.close()

    def wait_until_sent(self) -> None:
        for server in self.servers:
            server.host.flush()

    def would_wait(self) -> bool:
        if self._incoming is not None and self._incoming.is_busy and self.servers[0].host.lost is None:
            return True
        return not all(server.host.readable() for server in self.servers)  # the background thread receives replies

    def _require_joined(self) -> None:
        if not self.servers:
            raise LinkLost("this worker has not been able to join again")

    def ask[A: Response](self, request: HostRequest[A]) -> A:
        with self._translated_errors():
            return self.host.ask(request)

    @property
    def host(self) -> HostLink:
        """The connection to the first server. Raises `LinkLost` if there is none."""
        self._require_joined()
        return self.servers[0].host

    def grant(self) -> Grant:
        """Wait for the answer to a `Publish`. Raises as `reply`."""
        with self._translated_errors():
            answer = self.host.receive(f.HostAnswer, "the answer to its weight delta")[0].answer
        return checked_answer(LeaseRequest(), answer, self.host.name)

    def receive_model(self) -> Callable[[Tensor], Message]:
        """Receive a first reply that the server has announced. Returns a function that takes the model [d] which the
        worker holds, and returns that reply `ServerMethod.completed`."""
        self._has_handed_in, host = False, self.host
        with self._translated_errors():
            frame, payload, form = self._receive_reply(host, "the model", self.servers[0].forms.first_reply)
            reply = form.unpack(payload, self.model.state_device)
        self.servers[0].step = frame.step

        def completed(x: Tensor) -> Message:
            with self._translated_errors():
                return self._completed(host, reply, x)

        return completed

    def master(self) -> Tensor:
        shares, held, self.held = [], self.held, None
        with self._translated_errors():
            if held is not None:
                return own_copy(self.caught_up(self.servers[0].host, *held))
            for server in self.servers:
                server.host.send(f.AskModel())
                payload = server.host.receive(f.Model, "the model", server.model.bytes)[1]
                shares.append(server.model.unpack(payload, self.model.state_device))
        return self._united(shares)

    def caught_up(self, host: HostLink, version: int, x: Tensor) -> Tensor:
        first_reply = forms(self.method, self.fragments, self.model.dtype).first_reply
        host.max_payload = max(host.max_payload, first_reply.bytes)  # before the request: another thread may receive
        host.send(f.AskModel((self.history, version)))
        _, payload, form = self._receive_reply(host, "the model", first_reply)
        reply = self._completed(host, form.unpack(payload, self.model.state_device), x)
        held = self.method.held(self.method.init(reply))
        assert held is not None
        return held[1]

    def offer_initial(self, x: Tensor) -> Message | None:
        server = self.servers[0]
        if self.divided:  # some servers may have begun the run and others not
            return None
        with self._translated_errors():
            server.host.send(f.Model(), server.model.pack(x))
            frame, payload, form = self._receive_reply(server.host, "the first reply", server.forms.first_reply)
            self.history = frame.history
            return form.unpack(payload, self.model.state_device)

    def exclusive(self) -> AbstractContextManager[None]:
        return exclusive(self.network)

    @contextlib.contextmanager
    def going_on(self) -> Iterator[None]:
        standing, self.applicant.standing = self.applicant.standing, "goes on"
        try:
            yield
        finally:
            self.applicant.standing = standing

    def leave(self, done: bool, report: f.Progress, values: Values | None = None) -> None:
        report.is_stopped = self.applicant.stopped()
        for k, server in enumerate(self.servers):
            if server.host.lost is None:
                for entry, data in () if k else self.applicant.changes(done):
                    self._has_handed_in = True
                    server.host.send(entry, data)
                    server.host.flush()
                if done and values is not None:
                    share = self.fragments.share(values.x, *server.share) if self.divided else values.x
                    server.host.send(f.SetValues(values.is_load), server.model.pack(share))
                server.host.send(report)
                server.host.send(f.Leaving(done))
                server.host.flush()
        is_awaited, self._has_handed_in = done or self._has_handed_in, False
        for server in self.servers if is_awaited else ():
            if done or server.host.lost is None:
                server.host.wait_for_permission()
        self._disconnect()
        self.network.close()

    @contextlib.contextmanager
    def _translated_errors(self) -> Iterator[None]:
        """Turn a corrupt frame into `LinkLost`, so that the worker reconnects. Add the worker's step to
        `MessageRejected`."""
        try:
            yield
        except Corrupt as corrupt:
            raise LinkLost(str(corrupt)) from None
        except MessageRejected as refused:
            raise MessageRejected(str(refused), self.servers[0].step) from None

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
        for server in self.servers:
            server.host.close()
        if self._incoming is not None:
            self._incoming.close()
        self.servers, self._incoming, self._has_handed_in = [], None, False


def own_copy(x: Tensor) -> Tensor:
    """``x`` [d] in memory of its own."""
    return Vector.of(dense(x)) if isinstance(x, Vector) else x.clone()


def _evaluated(unpack: Callable[[Message], Message], reply: Message) -> Message:
    evaluate(result := unpack(reply))
    return result


class RankExchange(Exchange):
    """The exchange of a worker of several ranks. Each rank exchanges its part of a message with a server of its own.

    The ranks then join the parts of the reply. All ranks must call the same methods in the same order.
    """

    def __init__(self, remote: RemoteServer, ranks: RankGroup) -> None:
        """``remote`` takes this rank's part of the model."""
        self.remote, self.ranks = remote, ranks

    def join(self) -> Terms:
        terms: Terms | None = None
        for rank in range(self.ranks.size):  # in turn: the first rank's server assigns the worker's number
            with self.ranks:
                if rank == self.ranks.rank:
                    terms = self.remote.join()
            self.remote.applicant.worker = self.ranks.broadcast(self.remote.applicant.worker)
        assert terms is not None
        reply = self._whole_model(terms.reply)
        terms, self.remote.stamp = self.ranks.broadcast((terms._replace(reply=()), self.remote.stamp))
        return terms._replace(reply=reply)

    def note_step(self) -> None:
        self.remote.note_step()

    def _whole_model(self, message: Message) -> Message:
        """The message about the whole model, of which each rank passes its share."""
        fragments, count = self.remote.fragments, self.ranks.size
        lengths = [sum(fragments.of_share(rank, count).sizes) for rank in range(count)]
        return self.ranks.unite(self._placed(message, sum(lengths)), lengths, fragments.join_shares)

    def _placed(self, message: Message, size: int) -> Message:
        """``message``, in blocks if the vectors of ``size`` elements that the ranks make of it are to be."""
        if self.remote.model.state_device is not None or size <= blocks.BLOCK or not self.ranks.whole:
            return message
        return rebuild(message, [Vector.of(t) if t.dim() else t for t in leaves(message)])

    def push(self, msg: Message, report: f.Progress, request: LeaseRequest | None) -> None:
        with contextlib.nullcontext() if request is None else self.ranks:  # the ranks leave one after the other
            self.remote.push(msg, report, request)
        if self.remote.needs_sums and request is not None:
            for is_turn in not self.ranks.rank, self.ranks.rank > 0:  # the first server puts the workers in order
                with self.ranks:
                    if is_turn:
                        sums = self.remote.sums(self.remote.servers)
            self.remote.send_totals(self.ranks.total(sums))

    def reply(self) -> tuple[Message, Grant]:
        with self.ranks:
            reply, grant = self.remote.reply()
        grant, self.remote.stamp = self.ranks.broadcast((grant, self.remote.stamp))
        size = self.remote.fragments.sizes[self.remote.fragment]
        return self.ranks.join(self._placed(reply, size), size), grant

    def would_wait(self) -> bool:
        return self.ranks.any(self.remote.would_wait())

    def exclusive(self) -> AbstractContextManager[None]:
        return self.remote.exclusive()

    def ask[A: Response](self, request: HostRequest[A]) -> A:
        with self.ranks:
            answer = request.answer_kind() if self.ranks.rank else self.remote.ask(request)
        return self.ranks.broadcast(answer)

    def master(self) -> Tensor:
        with self.ranks:
            part = self.remote.master()
        x: Tensor = self._whole_model(part)
        return x

    def leave(self, done: bool, report: f.Progress, values: Values | None = None) -> None:
        try:
            self.remote.leave(done, report, values)
        except LinkLost:  # the ranks leave one after the other, so none can join again
            self.remote.leave(False, report)
