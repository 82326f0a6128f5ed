"""The driver of a worker in a run without a server, and its routes to the other peers.

`Peer` is the driver that a training loop calls. A stopped one keeps its own state in a file. The `Router` reaches
another peer directly, or through the coordinator. The peer's protocol does not notice the difference.
"""

import logging
import shutil
from collections.abc import Callable, Hashable
from contextlib import AbstractContextManager
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, SupportsFloat, cast

import torch
from msgspec.structs import replace
from torch import Tensor

from .._base.formats import Corrupt
from .._base.security import require_secret
from ..core.gossip import PairGossipMethod
from ..core.membership import Named, own_part, with_tensors
from ..core.method import Method, ServerMethod
from ..core.periodic import PeriodicMethod
from ..core.tree import finite
from ..errors import Diverged, LinkLost
from ..kernels.vector import Vector, dense, in_blocks, sample
from ..runtime.net.actor import Actor
from ..runtime.net.network import Listener, ProcessNetwork
from ..runtime.net.reactor import Owner
from ..runtime.protocol.accounts.minibatches import remedy
from ..runtime.protocol.accounts.requests import Bulletin, Grant, Handback, HostRequest, LeaseRequest, Response
from ..runtime.protocol.hosting.calls import detour
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.events import Closed, Connect, Effect, Event, Link, Opened, Received
from ..runtime.protocol.wire.form import Form, detached
from ..runtime.protocol.wire.framing import Lane
from ..runtime.worker.dialing import Applicant
from ..runtime.worker.driver import PLAIN, Conduct, Driver, Terms
from ..runtime.worker.host_link import HostLink, checked_answer, exclusive
from ..runtime.worker.lease_book import Stage
from ..runtime.worker.ranks import RankGroup
from ..runtime.worker.reports import NO_REMARKS, Farewell, Remarks
from ..storage import snapshot
from ..tensors.parcel import block_digests
from ..trace import Trace
from .protocol.delivery import Identity
from .protocol.peer import PeerProtocol, PeerState, spent

CONNECT_TIMEOUT = 4.0
"""Seconds within which another peer's machine must accept a connection. TCP has tried three times by then."""
MAX_CALLS = 256
"""The most calls that a peer takes at once. The coordinator repeats the others."""


class Router(Actor[PeerProtocol]):
    """Runs a peer's `PeerProtocol` on the network, and chooses the route of each connection that it asks for.

    After a direct dial has failed, the next one to that peer goes through the coordinator. With `Welcome.relay` all do.
    ``process`` is the peer's `Hello.process`.
    """

    def __init__(self, network: ProcessNetwork, log: logging.Logger, process: str) -> None:
        super().__init__(network, log)
        self.process = process
        self.coordinator = ""  # its address, as the present incarnation has dialled it
        self._failures: dict[int, tuple[Identity, str]] = {}  # of the last direct dial to each worker
        self._taking: set[int] = set()  # the numbers of calls for which the coordinator is being dialled

    def perform_other(self, effect: Effect) -> None:
        if isinstance(effect, Connect):
            self._connect(effect)
        else:
            super().perform_other(effect)

    def _connect(self, effect: Connect) -> None:
        assert self.protocol is not None
        callee = cast(Identity, effect.key)
        failed, failure = self._failures.pop(callee[0], (None, ""))
        if self.protocol.welcome.relay or failed == callee:
            ask = f.AskRelay(self.protocol.worker, self.process, *callee, failure)
            self._dial_coordinator(ask, partial(self._on_asked, ask))
        else:
            local = self.protocol.welcome.transport != "tcp"
            self.network.dial(effect.address, effect.name, _Direct(self), callee, local=local, patience=CONNECT_TIMEOUT)

    def admit(self, link: Link, frame: f.Frame, length: int) -> None:
        if length or not self._is_call(link, frame):
            super().admit(link, frame, length)

    def handle(self, event: Event) -> None:
        if isinstance(event, Received) and self._is_call(event.link, event.frame):
            self._take(cast(f.Call, event.frame))
        else:
            super().handle(event)

    def note_failure(self, closed: Closed) -> None:
        """Remember that a direct dial has failed."""
        callee = cast(Identity, closed.key)
        self._failures[callee[0]] = callee, closed.reason

    def _is_call(self, link: Link, frame: f.Frame) -> bool:
        return isinstance(frame, f.Call) and self.protocol is not None and link is self.protocol.link

    def _take(self, call: f.Call) -> None:
        assert self.protocol is not None
        if call.number not in self._taking and len(self._taking) < MAX_CALLS:
            self._taking.add(call.number)
            take = f.TakeCall(self.protocol.worker, self.process, call.caller, call.number)
            self._dial_coordinator(take, partial(self._on_taken, call))

    def _dial_coordinator(self, request: f.Frame, then: Callable[[Link | Closed], None]) -> None:
        # not by a local socket: both ends of a relayed connection must speak a `Stream`
        self.network.dial(self.coordinator, "the coordinator", _Leg(request, then), local=False)

    def _on_asked(self, ask: f.AskRelay, result: Link | Closed) -> None:
        key = ask.callee, ask.incarnation
        if isinstance(result, Closed):
            self.handle(Closed(None, result.reason, key, result.error))
            return
        if ask.failure:
            self.log.warning(detour(ask.worker, ask.callee, ask.failure))
        self._begin(result, ask.callee, self, key, redial=partial(self._redial, replace(ask, failure="")))

    def _redial(self, ask: f.AskRelay, owner: Owner, lane: Lane) -> None:
        """A `Redial` through the coordinator, which keeps only one connection from this peer to the other one."""

        def on_asked(result: Link | Closed) -> None:
            if isinstance(result, Closed):
                owner.handle(replace(result, key=lane))
            else:
                self._begin(result, ask.callee, owner, lane, lane=lane)

        if not lane.number:
            self._dial_coordinator(ask, on_asked)

    def _on_taken(self, call: f.Call, result: Link | Closed) -> None:
        self._taking.remove(call.number)
        if not isinstance(result, Closed):
            self._begin(result, call.caller, self, None)

    def _begin(self, link: Link, worker: int, owner: Owner, key: Hashable, **options: Any) -> None:
        """Begin the handshake with ``worker`` on a connection that the coordinator has spliced."""
        name = f"worker {worker} through the host at {self.coordinator}"
        self.network.begin_anew(link, name, owner, key, **options)


class _Direct:
    """Owns a connection to another peer while it is dialled directly, so that the `Router` learns if that fails."""

    deadline = inf

    def __init__(self, router: Router) -> None:
        self.router, self.admit = router, router.admit

    def handle(self, event: Event) -> None:
        if isinstance(event, Opened):
            event.link.owner = self.router
        elif isinstance(event, Closed):
            self.router.note_failure(event)
        self.router.handle(event)


class _Leg:
    """Asks the coordinator to relay a connection to another peer, by sending ``request`` over a separate connection.

    It calls ``then`` once: with that connection when it leads to the other peer, or with the reason why it will not.
    """

    deadline = inf

    def __init__(self, request: f.Frame, then: Callable[[Link | Closed], None]) -> None:
        self.request, self.then = request, then

    def admit(self, link: Link, frame: f.Frame, length: int) -> None:
        if length or not isinstance(frame, f.Heartbeat | f.Refused | f.Relayed):
            raise Corrupt(f"{link.name} sends {type(frame).__name__} with {length:,} bytes, where Relayed is due")

    def handle(self, event: Event) -> None:
        match event:
            case Opened(link):
                link.send(self.request)
            case Received(link, f.Relayed()):
                self.then(link)
            case Received(link, f.Refused(reason)):
                link.close()
                self.then(Closed(link, reason))
            case Closed():
                self.then(event)


FOLDER = "state"
"""The folder of an `OwnStateFile`, in that of the worker. The file has the format of a snapshot, and the number of the
peer's incarnation.
"""


class OwnStateFile:
    """Keeps the part of a peer's state that no other peer has, when it is stopped at the end of a round.

    That is the momentum of the method's rule, and with gossip the peer's model. It is written into the worker's own
    ``folder``, because a coordinator that kept it would need memory for each worker. A fault of the file does not end
    the worker: the log says what is lost.
    """

    def __init__(self, folder: Path, log: logging.Logger) -> None:
        self.folder, self._log = folder / FOLDER, log

    def write(self, incarnation: int, method: Method, w: Any) -> None:
        """Keep the `own_part` of the state ``w``, in place of that of any earlier incarnation."""
        self.remove()
        if not _matters(tensors := own_part(method, w)):
            return
        places = {id(t): name for name, t in tensors.items()}  # a tensor with several places is written once
        content = {
            "tensors": detached({name: tensors[name] for name in places.values()}),
            "places": {name: places[id(t)] for name, t in tensors.items()},
        }
        try:
            snapshot.write(self.folder, incarnation, content)
        except OSError as error:
            self._log.warning(f"{self.folder} cannot be written ({error}): a resumed run will not be exact")

    def restore(self, incarnation: int, method: Method, w: Any, device: torch.device | None) -> Any:
        """Return the first state ``w`` of a resumed peer, with what its earlier ``incarnation`` has written."""
        if not _matters(own_part(method, w)):
            return w
        path = snapshot.path_of(self.folder, incarnation)
        try:
            content = snapshot.read_as_written(path)
        except (OSError, ValueError) as error:
            problem = "is missing" if isinstance(error, FileNotFoundError) else f"cannot be read ({error})"
            self._log.warning(f"{path} {problem}: this worker begins at the run's model, without its own momentum")
            return w
        tensors = content["tensors"]
        tensors = in_blocks(tensors) if device is None else {name: dense(t, device) for name, t in tensors.items()}
        return with_tensors(w, {name: tensors[place] for name, place in content["places"].items()})

    def remove(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)


def _matters(own: Named) -> bool:
    """A script's optimizer has its own file, and leaves only counters here."""
    return any(t.dim() for t in own.values())


MARK_EVERY, MARK_SIZE = 16, 64
"""The rounds between two `Progress.marks`, and the parameters in one."""


class Peer(Driver):
    """The `Driver` of a method without a server.

    Each incarnation has a `PeerProtocol`, which runs the method's loop and makes all decisions. This class joins the
    run, passes gradients to the protocol, waits for it, and keeps the ranks of a worker in step.
    """

    def __init__(
        self,
        applicant: Applicant,
        adapt: Callable[[Method], Method] = lambda method: method,
        ranks: RankGroup | None = None,
        conduct: Conduct = PLAIN,
    ) -> None:
        """The other arguments are those of `entry.enter`."""
        run, log = applicant.run, applicant.log
        super().__init__(log, conduct)
        self.applicant, self.run, self.model = applicant, run, applicant.model
        self.adapt, self.ranks = adapt, ranks or RankGroup()
        self.rounds_ahead = 1  # how far ahead several ranks ask to enter, because other peers continue meanwhile
        self.span_minibatches = 0  # minibatches that were used in the current span of rounds
        self.begin_round_count = 0  # `PeerProtocol.begin_round_count` when that span began
        self.network = run.system.network(run.token, run.timeout)
        self.actor = Router(self.network, log, applicant.process)
        self.network.owners.append(self.actor)
        self.listener: Listener | None = None
        has_folder = run.worker_folder and self.ranks.size == 1
        self._own_state = OwnStateFile(Path(run.worker_folder), log) if has_folder else None
        self._join()
        self.network.background()

    # joining

    @property
    def protocol(self) -> PeerProtocol:
        """The protocol of the current incarnation."""
        assert self.actor.protocol is not None
        return self.actor.protocol

    def _join(self) -> None:
        """Begin an incarnation. Its first state comes from the coordinator or from another peer."""
        self.applicant.join_with_retries(self._enter, self._disconnect, self.network, self.ranks.any)

    def _enter(self) -> None:
        """Join with all ranks of this worker, which begin in the same round: the first that is open to all of them."""
        for rank in range(self.ranks.size):  # in turn: the first rank's coordinator assigns the number
            with self.ranks:
                if rank == self.ranks.rank:
                    welcome = self._agree_on_terms()
            self.applicant.worker = self.ranks.broadcast(self.applicant.worker)
        protocol = self.protocol
        must_align = self.ranks.size > 1 and protocol.has_rounds  # the ranks must begin in the same round
        running = must_align and self.ranks.any(welcome.running)
        first_round = self.ranks.maximum(welcome.round + (self.rounds_ahead if running else 0))
        if running and isinstance(protocol.method, PeriodicMethod):
            first_round = protocol.method.boundary(first_round)
        with self.ranks:
            self._perform(lambda now: protocol.enter(first_round, now))
            self._wait(lambda: protocol.first_round is not None)
        if must_align and self.ranks.any(protocol.first_round != first_round):  # one rank has asked too late
            self.rounds_ahead *= 2
            raise LinkLost(f"round {first_round} is no longer open to all ranks of this worker")
        with self.ranks:
            self._wait(lambda: protocol.state == PeerState.COMPUTING)
        self._restore_own_state()
        self._follow_node()
        self._adopt_optimizer()
        if isinstance(protocol.method, PairGossipMethod):  # other peers visit this one, and wait for its answer
            self.network.hurry()
        self._begin_anew()
        self.span_minibatches, self.begin_round_count = 0, protocol.begin_round_count
        step = self.ranks.broadcast(self.node.gradient) if must_align else self.node.gradient
        self.terms = Terms(
            protocol.worker,
            self.applicant.parse(welcome.method),  # as with a server: without this worker's optimizer
            welcome.seed,
            welcome.workers,
            step,
            None,
            welcome.has_invitation,
            is_exact=welcome.is_exact,
            gain=welcome.gain,
            adapts=welcome.adapts,
        )
        self.joins, self.may_pause = self.joins + 1, not protocol.has_rounds
        self.reporter.start_clock()

    def _restore_own_state(self) -> None:
        """Go on with what this worker has kept when the run was stopped, if the coordinator says that it fits."""
        protocol = self.protocol
        if protocol.own_incarnation and self._own_state is not None:
            method, node = protocol.method, protocol.node
            state = self._own_state.restore(protocol.own_incarnation, method, node.state, protocol.device)
            with self.exclusive():
                node.state, protocol.request = state, protocol.request._replace(x=method.params(state))

    def _keep_own_state(self, protocol: PeerProtocol, done: bool) -> None:
        """After leaving, write what only this worker has of its state, or delete it if it is ``done``."""
        if self._own_state is not None and protocol.keeps_state:
            self.sending = "its state to its disk"
            self._own_state.write(protocol.incarnation, protocol.method, protocol.node.state)
            self.sending = ""
        elif self._own_state is not None and done:
            self._own_state.remove()

    def _adopt_optimizer(self) -> None:
        """Take the optimizer state that has come with the first state. If none has, no peer may keep one."""
        mailbox, lockstep = self.protocol.mailbox, self.protocol.lockstep
        if lockstep is not None and (mailbox.optimizer_state is not None or self.joins):
            lockstep.adopt(mailbox.optimizer_state)
        mailbox.optimizer_state = None

    def _follow_node(self) -> None:
        """Take over the node with which the protocol has begun. Raises `LinkLost` unless all ranks are in one round."""
        protocol = self.protocol
        if protocol.has_rounds and self.ranks.any(protocol.node.step != self.ranks.broadcast(protocol.node.step)):
            raise LinkLost("the ranks of this worker were given different first rounds")
        self.node, self.request = protocol.node, protocol.request

    def _agree_on_terms(self) -> f.Welcome:
        """Agree with the coordinator on the terms of the run, and make the protocol of this incarnation."""
        applicant, host = self.applicant, HostLink(self.network, self.run.servers[0], "the coordinator")
        try:
            x0 = self.model.read()
            address = self.run.host or host.link.address  # at which other peers reach this one
            own_address = address
            if self.run.host:  # it may be a router's address, so this peer listens at all of its own
                own_address = "::" if ":" in address else "0.0.0.0"
                require_secret(own_address, self.run.token)
            self.listener = self.network.listen(own_address, 0, self.actor, self.log.warning)
            endpoint = None
            if self.run.backend:
                self.actor.collectives = self.network.collectives(
                    self.run.backend, self.model.device, address, self.actor, self.run.is_rank
                )
                endpoint = self.actor.collectives.endpoint
            bracketed = f"[{address}]" if ":" in address else address
            shard, address = (self.ranks.rank, self.ranks.size), f"{bracketed}:{self.listener.port}"
            with exclusive(self.network):
                hello = applicant.hello(shard, address=address, endpoint=endpoint, blocks=block_digests(x0))
            host.max_payload = x0.nbytes + 8
            welcome = applicant.agree_on_terms(host, hello)
            method = applicant.parse(welcome.method)
            if not isinstance(method, Method) or isinstance(method, ServerMethod):
                raise ValueError(f"{host.name} hosts {welcome.method[:100]}, which has no peers")
            applicant.require_memory(method)
            method = self.adapt(method)
            if welcome.first:
                host.send(f.Model(), Form.of(x0).pack(x0, welcome.blocks))
            cut = self.ranks.cut if self.ranks.size > 1 else None
            with self.network.locked():
                if welcome.relay:
                    self.listener.close()
                self.actor.coordinator = host.address
                self.actor.protocol = PeerProtocol(
                    host.link, welcome, method, x0, self.network.now(), cut, self.conduct.lockstep
                )
                self.protocol.reducer.backend_device = self.model.device
                self.protocol.reducer.narrow = str(torch.bfloat16) in hello.description.dtypes
                host.hand_over(self.actor)
        except BaseException:
            host.close()
            raise
        self.applicant.worker = welcome.worker
        return welcome

    # the protocol

    def _perform(self, act: Callable[[float], list[Effect]]) -> None:
        """Carry out the effects that ``act`` returns for the present time."""
        with self.network.locked():
            self.actor.act(act)

    def _wait(self, condition: Callable[[], bool]) -> None:
        """Wait until ``condition()`` is true, or this incarnation has ended cleanly.

        Raises `LinkLost` if it has ended otherwise, `Diverged`, and any exception of the method.
        """
        protocol = self.protocol
        self.network.wait(lambda: condition() or protocol.state == PeerState.GONE, spin=True)
        if protocol.failure is not None:
            raise protocol.failure
        if protocol.diverged:
            self._raise_diverged(protocol.diverged)
        if protocol.end_reason:
            raise LinkLost(protocol.end_reason)

    def _await_protocol(self) -> None:
        """Wait until the protocol needs the next gradient, or something from the other ranks."""
        protocol = self.protocol
        self._wait(
            lambda: (
                protocol.state == PeerState.COMPUTING
                or protocol.requests.average_part is not None
                or protocol.requests.proposal is not None
            )
        )

    def _finish_exchange(self) -> None:
        """After `_await_protocol`, serve the protocol with the help of the other ranks until it needs a gradient."""
        protocol = self.protocol
        while protocol.requests.proposal is not None or protocol.requests.average_part is not None:
            if protocol.requests.proposal is not None:
                act = partial(protocol.decide, self.ranks.broadcast(protocol.requests.proposal))
            else:
                act = partial(
                    protocol.continue_with_average, self.ranks.join(protocol.requests.average_part, self.model.size)
                )
            with self.ranks:
                self._perform(act)
                del act
                self._await_protocol()
        self.request = protocol.request
        if protocol.node is not self.node:  # it was left out of a round
            self._follow_node()

    def _disconnect(self) -> None:
        """End this incarnation."""
        with self.network.locked():
            if self.actor.protocol is not None:
                self.actor.perform(self.actor.protocol.end("this incarnation is over"))
            if self.listener is not None:
                self.listener.close()
                self.listener = None
            collectives, self.actor.collectives = self.actor.collectives, None
            if collectives is not None:
                collectives.close()
        self.actor.protocol = None

    # the methods of a driver

    def step(self, g: Tensor, loss: SupportsFloat, remarks: Remarks = NO_REMARKS) -> None:
        is_finite = finite(g)
        self.reporter.end_gradient(loss, remarks)
        if self.protocol.method.has_one_model and not self.node.step % MARK_EVERY:
            self.reporter.report.marks.append((self.node.step, sample(self.x, MARK_SIZE).tolist()))
        self.book.step()
        self.span_minibatches += len(self.book.stepped)
        if not is_finite and self.faults.nonfinite >= self.conduct.max_nonfinite:
            self._give_up()
        g = self.faults.screen_gradient(g, is_finite, self.terms.worker, self.node.gradient)
        protocol, self.request = self.protocol, spent(self.request)
        if protocol.lockstep is not None:
            protocol.lockstep.begin_step()
        try:
            with self.ranks:
                if isinstance(g, Vector) and isinstance(protocol.method, PeriodicMethod):
                    self._send_requested_model()
                with self.network.locked():
                    protocol.mailbox.is_heir = not (protocol.has_rounds and self.applicant.stopped())
                    self._submit_report()
                    self.actor.act(partial(protocol.step, g))
                self._await_protocol()
            self._finish_exchange()
            self.faults.lost_connections = 0
            self._share_leases()
        except LinkLost as lost:
            self.rejoin(lost)
        finally:
            if protocol.lockstep is not None:
                protocol.lockstep.end_step()
        self.begin_gradient()

    def _send_requested_model(self) -> None:
        """Send all of a requested model before a step changes the parameters, so that they need not be copied."""
        protocol = self.protocol
        self._wait(lambda: protocol.may_proceed)
        self._perform(protocol.send_requested_model)
        self._wait(lambda: not protocol.link.pending)

    def _submit_report(self, farewell: Farewell | None = None) -> None:
        """Give the protocol the next report, and a request for as many leases as this span of rounds has used."""
        self.book.advance(Stage.SENT, Stage.COMMITTED)  # no reply says so
        report = self.reporter.take_report()
        if farewell is not None:
            self.reporter.complete_last_report(report, farewell)
        report.load = self.reporter.meter.read(self.node.gradient)
        if self.ranks.rank:
            report.used, report.failed = [], []  # the first rank reports the worker's minibatches
        count = 0
        if self.book.current_pass is not None and not self.ranks.rank:
            count = max(0, self.span_minibatches - self.book.undrawn)
        with self.network.lock:
            request = LeaseRequest(
                minibatches=count, this_pass_only=True, handback=Handback(self.book.take(Stage.VOID))
            )
            self.protocol.uplink.set_report(report, request)

    def _share_leases(self) -> None:
        """Store the leases that the first rank has received, at all ranks."""
        protocol = self.protocol
        with self.network.lock:
            bulletin = Bulletin(shared_lrs=protocol.shared_lrs)
            grant, protocol.new_leases = Grant(protocol.new_leases, bulletin=bulletin), []
            if protocol.begin_round_count != self.begin_round_count:
                self.span_minibatches, self.begin_round_count = 0, protocol.begin_round_count
        self._add_grant(self.ranks.broadcast(grant))

    def accept_edit(self, x: Tensor, before: Tensor | None) -> bool:
        with self.exclusive():
            accepted = super().accept_edit(x, before)
            if accepted:
                self.protocol.request = self.request
                self.protocol.uplink.log_operation("moved")
            return accepted

    def exclusive(self) -> AbstractContextManager[None]:
        return exclusive(self.network)

    def replace_point(self, x: Tensor) -> bool:
        replaced = super().replace_point(x)
        if self.actor.protocol is not None:
            self.protocol.request = self.request
        return replaced

    def _give_up(self) -> None:
        """Tell the coordinator that too many gradients in a row were not finite, and raise `Diverged`."""
        self.book.move(self.book.stepped, Stage.FAILED)
        self.reporter.report.failed = self.book.take(Stage.FAILED)
        self._submit_report()  # with the minibatches of this gradient
        self._perform(lambda now: self.protocol.diverge("its gradient is not finite", now))
        self._raise_diverged("its gradient is not finite")

    def _raise_diverged(self, reason: str) -> None:
        """End this incarnation and raise `Diverged`, before numbers that are not finite reach another peer."""
        protocol, leases = self.protocol, self.protocol.nonfinite_leases
        self._disconnect()
        message = f"worker {protocol.worker}, step {self.node.gradient}: {reason}; {remedy(leases)}"
        raise Diverged(message, Trace(), protocol.worker, self.node.gradient)

    def ask[A: Response](self, request: HostRequest[A]) -> A:
        return self._retry(lambda: self._ask(request))

    def _ask[A: Response](self, request: HostRequest[A]) -> A:
        protocol, answer = self.protocol, request.answer_kind()
        with self.ranks:
            self._wait(lambda: protocol.may_proceed)
        self._share_leases()
        if isinstance(request, LeaseRequest) and self.book.undrawn:
            return answer
        with self.ranks:
            if not self.ranks.rank:
                self._perform(partial(protocol.ask, request.carrying(self.book.take_handback())))
                self._wait(lambda: protocol.answer is not None)
                answer = checked_answer(request, protocol.answer or answer, "the coordinator")
        return self.ranks.broadcast(answer)

    def offer_initial(self, x: Tensor) -> bool:
        # if the run has begun, this peer has received its model; otherwise each peer begins with weights of its own
        return self.node.step > 0 or self.node.gradient > 0

    def master(self) -> Tensor:
        with self.network.lock:
            x: Tensor = self.protocol.method.params(self.node.state)
            return x

    def _leave(self, farewell: Farewell) -> None:
        """Leave cleanly. If the connection is lost before the coordinator knows that this worker is done, join
        again to report it."""
        done = farewell.done
        if not farewell.sends:
            self._disconnect()
        while (protocol := self.actor.protocol) is not None:  # None once it has left, or if it could not join again
            try:
                self._submit_last_report(farewell._replace(done=done))
                self._perform(partial(protocol.leave, done))
                self._wait(lambda: False)
                self._keep_own_state(protocol, done)
            except LinkLost as lost:
                if done and not protocol.may_leave and self._rejoin_to_leave(lost):
                    # else the run has begun anew. Step 0 alone does not show that: it may be a slow donor's.
                    done = self.ranks.any(self.protocol.welcome.known) or self.node.step > 0
                    continue
                self.log.warning(f"{lost}, while this worker was leaving")
            self._disconnect()
        self.network.close()

    def _submit_last_report(self, farewell: Farewell) -> None:
        """Give the protocol the last report, and send the tensors that the script has changed."""
        done, self.reporter.report.is_stopped = farewell.done, self.applicant.stopped()
        with self.network.locked():
            for entry, data in self.applicant.changes(done):
                self.protocol.link.send(entry, data)
            if done and (values := farewell.values) is not None:
                self.protocol.link.send(f.SetValues(values.is_load), Form.of(values.x).pack(values.x))
        self._submit_report(farewell)

    def rejoin(self, lost: LinkLost) -> None:
        self._disconnect()
        self.faults.prepare_rejoin(lost, self.terms.worker, "reconnecting to the run")
        self._join()
