"""`Calls`: the coordinator connects two peers that cannot dial each other, as behind a NAT.

The *caller* dials the coordinator and sends `AskRelay`. The *callee* gets a `Call`, dials too, and sends `TakeCall`.
The coordinator then splices the two connections. It dials nobody itself.
"""

from dataclasses import dataclass

from ..wire import frames as f
from ..wire.events import Splice, Transmit, Unsplice
from .admission import Refusal
from .mode import HostedRun
from .sessions import DUE, Session, State

CALLABLE = frozenset(state for state in State if DUE[state] & {f.BeginRound, f.Averaged})
"""The states of a peer that has entered. No worker of a server has one of them."""


@dataclass(eq=False)
class PendingCall:
    """A call that its callee has not taken yet."""

    number: int
    connection: Session  # the caller's separate one
    caller: Session
    callee: Session
    failure: str  # `AskRelay.failure`
    deadline: float


class Calls:
    """The calls between the peers of a run, at most one from each to each other one.

    A call waits for at most the time-out of the ``run``.
    """

    def __init__(self, run: HostedRun[Session]) -> None:
        self._run = run
        self.links, self.sessions, self.records, self.timeout = run.links, run.sessions, run.records, run.config.timeout
        self.waiting: dict[tuple[int, int], PendingCall] = {}  # by caller and callee
        self._number = 0  # of the last call
        self._spliced: set[int] = set()  # workers that may have relayed connections

    def on_ask(self, connection: Session, ask: f.AskRelay) -> None:
        """Call the peer that ``ask`` names. Raises `Refusal` if the sender is no peer of the run."""
        caller, callee = self._peer(connection, ask.worker, ask.process), self.sessions.get(ask.callee)
        if callee is None or callee is caller or callee.incarnation != ask.incarnation or callee.state not in CALLABLE:
            self._refuse(connection, f"worker {ask.callee} is no other peer of this run")  # it may just have left
            return
        if (ask.worker, ask.callee) in self.waiting:
            self._give_up(self.waiting[ask.worker, ask.callee], "a later call replaces this one")
        self._number += 1
        connection.state = State.CALLING
        call = PendingCall(self._number, connection, caller, callee, ask.failure, self._run.now + self.timeout)
        self.waiting[ask.worker, ask.callee] = call
        self._ring(call)

    def on_take(self, connection: Session, take: f.TakeCall) -> None:
        """Splice ``connection`` with that of the caller. Raises `Refusal` if the sender is no peer of the run."""
        callee, workers = self._peer(connection, take.worker, take.process), (take.caller, take.worker)
        call = self.waiting.get(workers)
        if call is None or call.number != take.number or call.callee is not callee:
            self._refuse(connection, f"no call of worker {take.caller} waits")  # it may just have been given up
            return
        del self.waiting[workers]
        for end in call.connection, connection:
            end.state = State.GONE
            del self.links[end.link]
            self._run.emit(Transmit(end.link, f.Relayed()))
        self._run.emit(Splice((call.connection.link, connection.link), workers))
        self._spliced.update(workers)
        if call.failure:
            self.records.warn(detour(*workers, call.failure[:300]))

    def on_end(self, session: Session) -> None:
        """Handle the end of any session: the calls and relayed connections that depend on it end too."""
        for workers, call in list(self.waiting.items()):
            if session in (call.connection, call.caller, call.callee) and workers in self.waiting:
                self._give_up(call, f"{session.name} has left")
        if session.worker in self._spliced and self.sessions.get(session.worker) is session:
            self._spliced.remove(session.worker)
            self._run.emit(Unsplice(session.worker))

    def on_beat(self) -> None:
        """Give up calls that have waited for too long, and repeat the others: a callee's dial may have failed."""
        for call in list(self.waiting.values()):
            if self._run.now < call.deadline:
                self._ring(call)
            else:
                reason = f"{call.callee.name} has not taken the call of {call.caller.name} within {self.timeout:g} s"
                self.records.warn(reason)
                self._give_up(call, reason)

    def _peer(self, connection: Session, worker: int, process: str) -> Session:
        """The session of ``worker``. Raises `Refusal` unless it is a peer, and has joined from this ``process``."""
        session = self.sessions.get(worker)
        if session is None or session.process != process or session.state not in CALLABLE:
            raise Refusal(f"{connection.name} is not peer {worker} of this run, and only peers are relayed")
        return session

    def _refuse(self, connection: Session, reason: str) -> None:
        self._run.dismiss(connection, reason, "lost")

    def _ring(self, call: PendingCall) -> None:
        self._run.emit(Transmit(call.callee.link, f.Call(call.caller.worker, call.number)))

    def _give_up(self, call: PendingCall, reason: str) -> None:
        del self.waiting[call.caller.worker, call.callee.worker]
        if call.connection.state != State.GONE:
            self._refuse(call.connection, reason)


def detour(caller: int, callee: int, failure: str) -> str:
    """The line in the log for two peers that are relayed because of the ``failure`` of a direct dial."""
    return (
        f"worker {caller} cannot reach worker {callee}, so they go through the host: {failure}. Set "
        "OFFBEAT_HOST to an address that others reach, or start the host with --relay"
    )
