"""A simulated world for the processes of a run: a virtual clock, and a network that delays, splits and repeats
frames, and breaks connections.

Hosts, drivers and replicas run in it unchanged: a `Process` is their `System`. Each thread is a greenlet, which continues
when the condition that it waits for holds. So all events have one order, which the seed determines. The test itself may
wait too, and so drive a replica directly. `virtual_runs` has whole runs.
"""

import contextlib
import heapq
import math
import sys
from collections.abc import Callable, Hashable
from concurrent.futures import Executor, Future
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
from greenlet import GreenletExit, getcurrent, greenlet
from torch import Tensor

from offbeat._base.formats import Corrupt
from offbeat.replica import exit
from offbeat.runtime.net.connection import CLOSE_TIMEOUT
from offbeat.runtime.net.staging import Staging
from offbeat.runtime.protocol.fields import Endpoint
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import (
    Closed,
    DeadlinePassed,
    Event,
    GroupSum,
    GroupSummed,
    Opened,
    PartReceived,
    Received,
)
from offbeat.runtime.protocol.wire.frames import Frame, Heartbeat, Refused
from offbeat.runtime.protocol.wire.framing import NOTHING, Decoder, PayloadPlace, checksum, encode, encode_chunk
from offbeat.tensors.parcel import Parcel
from offbeat.tensors.tensor_bytes import view

NUMBERED = f.PeerMessage, f.FirstState, f.Inherit, f.PeerVisit, f.AskMean, f.Accepted, f.Declined, f.Answer, f.Mean
"""The frames that may arrive twice. Others are never sent again, and a connection repeats nothing."""
TICK = 1e-5
"""Seconds by which a look at the clock advances it in a calm world, so that no computation takes no time."""


class World:
    """The virtual clock and all future events.

    ``log`` is called with a line for each event. With ``as_bytes`` all connections are `ByteLink`s, which are slower. If
    the world ``is_calm``, each frame takes 0.2 ms, and each dial succeeds.
    """

    def __init__(
        self, seed: int, log: Callable[[str], None] | None = None, as_bytes: bool = False, is_calm: bool = False
    ) -> None:
        self.rng, self.log, self.link_class = Random(seed), log, ByteLink if as_bytes else Link
        self.is_calm, self.processes = is_calm, list[Process]()
        self.latency = 0.5  # the most seconds that a frame takes
        self.patience = 3600.0  # the time at which a test that waits in this world fails
        self.dials = Random(f"{seed}, dials")  # decides which of them fail at once, as without free descriptors
        self.now = 0.0
        self.events = 0  # the number of past events
        self.loop: Any = None  # the greenlet that handles events, and switches to those that wait
        self.listeners: dict[str, Listener] = {}
        self.links: list[Link] = []
        self.ports = count(1)
        self.all_reduces: dict[Any, dict[int, Tensor]] = {}  # what each rank has contributed
        self.on_chunk: Callable[[Process], None] = lambda sender: None  # is called when a chunk has arrived
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._serial = count()
        self._after: dict[int, list[Callable[[], None]]] = {}  # by the number of an event

    def at(self, time: float, action: Callable[..., None], *args: Any) -> None:
        """Call ``action(*args)`` at this time."""
        heapq.heappush(self._heap, (max(time, self.now), next(self._serial), action, args))

    def after(self, events: int, action: Callable[[], None]) -> None:
        """Call ``action()`` directly after a given number of events."""
        self._after.setdefault(events, []).append(action)

    def run(self, over: Callable[[], bool], until: float, max_events: int) -> bool:
        """Handle events until ``over()`` is true. Returns False if the time ``until`` or ``max_events`` comes first."""
        self.loop = getcurrent()
        try:
            return self._run(over, until, max_events)
        finally:
            self.loop = None

    def _run(self, over: Callable[[], bool], until: float, max_events: float) -> bool:
        while self._heap and (self.events & 7 or not over()):
            time, _, action, args = heapq.heappop(self._heap)
            self.events += 1
            if time > until or self.events > max_events:
                return False
            self.now = max(self.now, time)
            action(*args)
            for action in self._after.get(self.events, ()):
                action()
        return over()

    def suspend(self) -> None:
        """Handle events until one continues the calling greenlet. If no `run` is under way, the test itself waits."""
        if self.loop is None or self.loop.dead:
            self.loop = greenlet(self._run_for_test)
        is_enabled = torch.is_grad_enabled()  # of the thread, which all greenlets share
        try:
            self.loop.switch()
        finally:
            torch.set_grad_enabled(is_enabled)

    def _run_for_test(self) -> None:
        self._run(lambda: False, self.patience, math.inf)
        waiting = ", ".join(process.name for process in self.processes if process.waiters)
        raise TimeoutError(f"after {self.now:g} virtual seconds, these are still waiting: {waiting}")

    def close(self) -> None:
        """Kill all processes."""
        for process in self.processes:
            process.kill()
        self._heap.clear()

    def log_event(self, text: str) -> None:
        if self.log is not None:
            self.log(f"{self.now:9.3f}  {text}")

    def random_delay(self) -> float:
        """A random time in seconds until a frame arrives. Most are short."""
        return 0.0002 if self.is_calm else 0.001 + self.rng.random() ** 8 * self.latency


class Link:
    """One end of a connection that carries frames as objects."""

    def __init__(self, process: Process, owner: Any, name: str, key: Hashable, is_local: bool) -> None:
        self.process, self.owner, self.name, self.key, self.is_local = process, owner, name, key, is_local
        self.other: Link  # the other end
        self.closed = self.pending = False
        self.address = process.address
        self.last_arrival = 0.0  # when the last frame that was sent arrives; frames cannot overtake each other
        self.sinks = {}

    def send(self, frame: Frame, payload: Tensor | None = None) -> None:
        if not self.closed:
            payload = payload.clone() if payload is not None and payload.numel() else NOTHING
            self.process.world.at(self._next_arrival(), self.other.deliver, frame, payload)

    def _next_arrival(self) -> float:
        """A random time at which something arrives that is sent now."""
        world = self.process.world
        self.last_arrival = max(world.now + world.random_delay(), self.last_arrival)
        return self.last_arrival

    def deliver(self, *data: Any) -> None:
        """Handle what arrives at this end. A frame that the owner refuses ends the connection."""
        if self.closed or not self.process.alive:
            return
        if self.process.paused:
            self.process.postponed.append((self.deliver, data))
            return
        try:
            self._read(*data)
        except Corrupt as error:
            self.process.world.log_event(f"{self.process.name} refuses a frame: {error}")
            self.send(Refused(str(error), "lost"))
            self.lose(str(error), error)

    def _read(self, frame: Frame, payload: Tensor) -> None:
        self.owner.admit(self, frame, payload.numel())
        self._pass_on(frame, payload)

    def _pass_on(self, frame: Frame, payload: Tensor) -> None:
        world = self.process.world
        if world.log is not None and not isinstance(frame, Heartbeat):
            world.log_event(f"{self.name} -> {self.process.name}: {frame}"[:300])
        self.process.handle(self.owner, Received(self, frame, payload))

    def close(self) -> None:
        """Close the connection. The other end notices it after all frames that were sent."""
        if not self.closed:
            self.closed = True
            reason = f"{self.process.name} has closed the connection"
            self.process.world.at(self._next_arrival(), self.other.lose, reason)

    def abort(self) -> None:
        self.cut()

    def lose(self, reason: str, error: Exception | None = None) -> None:
        """Report to the owner that the connection is lost."""
        if self.closed or not self.process.alive:
            return
        if self.process.paused:
            self.process.postponed.append((self.lose, (reason, error)))
            return
        self.closed = True
        if not self.other.closed:
            self.process.world.at(
                self.process.world.now + 0.001, self.other.lose, f"{self.process.name} is disconnected"
            )
        self.process.handle(self.owner, Closed(self, reason, self.key, error))

    def cut(self) -> None:
        """Break the connection. Each end notices it after a random time; frames that arrive later are lost."""
        world = self.process.world
        for end in (self, self.other):
            world.at(world.now + world.random_delay(), end.lose, "the connection broke")


class ByteLink(Link):
    """One end of a connection that carries the bytes of the wire format.

    Some frames arrive in two parts, so that other events fall between a frame's admission and its payload, and a crash
    can leave half a frame. Some of those that are `NUMBERED` arrive twice.
    """

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.decoder = Decoder(lambda frame, length: self.owner.admit(self, frame, length))
        self.is_cut_off = False

    def send(self, frame: Frame, payload: Tensor | None = None) -> None:
        if self.closed:
            return
        world = self.process.world
        if isinstance(payload, Parcel):
            parts = [encode(frame, PayloadPlace.CHUNKS, payload.numel())]
            parts += [b"".join(encode_chunk(chunk)) for chunk in payload.take()]
            for part in parts:
                world.at(self._next_arrival(), self._send_chunk, part)
            return
        if payload is None or not payload.numel():
            data = encode(frame)
        else:
            data = encode(frame, PayloadPlace.INLINE, payload.numel(), checksum(payload)) + view(payload)
        parts = [data]
        if world.rng.random() < 0.3:
            half = len(data) - world.rng.choice([1, world.rng.randrange(1, len(data))])
            parts = [data[:half], data[half:]]
        if isinstance(frame, NUMBERED) and world.rng.random() < 0.2:
            parts.append(data)
        for k, part in enumerate(parts):
            self.last_arrival = self._next_arrival() + (world.random_delay() if k else 0.0)
            world.at(self.last_arrival, self._send_rest, part)

    def _send_chunk(self, data: bytes) -> None:
        """A process that is killed sends no further chunk, nor anything that it has queued behind one."""
        self.is_cut_off = self.is_cut_off or (not self.process.alive and self.process.was_killed)
        if not self.is_cut_off:
            self.other.deliver(data)
            self.process.world.on_chunk(self.process)

    def _send_rest(self, data: bytes) -> None:
        if not self.is_cut_off:
            self.other.deliver(data)

    def _read(self, data: bytes) -> None:  # type: ignore[override]
        arrived = []
        while data:
            space = self.decoder.free_space()[: len(data)]
            space[:], data = data[: len(space)], data[len(space) :]
            arrived += self.decoder.received(len(space))
        if arrived:
            self._pass_on(arrived[0].frame, arrived[0].payload)  # no part has more than one frame
        else:
            self.process.handle(self.owner, PartReceived(self))


class Forwarder:
    """Owns one of two spliced connections of a host, and passes its frames on to the other one, ``sink``."""

    def __init__(self, sink: Link) -> None:
        self.sink = sink

    def admit(self, link: Link, frame: Frame, length: int) -> None:
        pass

    def handle(self, event: Event) -> None:
        if isinstance(event, Received):
            self.sink.send(event.frame, event.payload)
        elif isinstance(event, Closed):
            self.sink.close()


class Listener:
    def __init__(self, process: Process, owner: Any, port: int) -> None:
        self.process, self.owner, self.port = process, owner, port
        self.address = f"{process.address}:{port}"
        process.world.listeners[self.address] = self

    def close(self) -> None:
        if self.process.world.listeners.get(self.address) is self:
            del self.process.world.listeners[self.address]


class Collectives:
    """Simulated process groups. An all-reduce hangs without a member, and sometimes fails at some members only."""

    def __init__(self, process: Process, owner: Any) -> None:
        self.process, self.owner, self.world = process, owner, process.world
        self.endpoint = Endpoint("nccl", next(self.world.ports), process.address)
        self.calls: dict[int, int] = {}  # of each open group

    def all_reduce(self, request: GroupSum) -> None:
        call = self.calls[request.group] = self.calls.get(request.group, 0) + 1
        parts = self.world.all_reduces.setdefault((request.store, request.group, call), {})
        parts[request.rank] = request.data.clone()
        request.data.fill_(math.nan)
        self.world.at(self.world.now, self._poll, request, parts, self.world.now + request.timeout)

    def _poll(self, request: GroupSum, parts: dict[int, Tensor], deadline: float) -> None:
        world = self.world
        if request.group not in self.calls:
            return
        if world.now > deadline or world.rng.random() < 0.02:
            self.process.handle(self.owner, GroupSummed(request.group, "a simulated failure"))
        elif len(parts) == request.size:
            request.data.copy_(sum(parts[rank] for rank in range(request.size)))
            self.process.handle(self.owner, GroupSummed(request.group))
        else:
            world.at(world.now + 0.3 + world.random_delay(), self._poll, request, parts, deadline)

    def keep(self, names: frozenset[int]) -> None:
        self.calls = {name: calls for name, calls in self.calls.items() if name in names}

    def close(self) -> None:
        self.calls = {}


class Thread:
    """A thread of ``process`` that calls ``run``."""

    def __init__(self, process: Process, name: str, run: Callable[[], Any]) -> None:
        self.process, self.name, self._run = process, name, run
        self.result: Any = None  # what ``run`` has returned or raised
        self._has_ended = False
        process.world.at(process.world.now, self._start)

    def _start(self) -> None:
        if self.process.paused:
            self.process.postponed.append((self._start, ()))
        elif self.process.alive:
            greenlet(self._main).switch()

    def _main(self) -> None:
        torch.set_grad_enabled(True)
        try:
            self.result = self._run()
        except GreenletExit:
            return
        except BaseException as error:
            self.result = error
        if not self.process.alive:  # ``run`` has caught its `GreenletExit`
            return
        self._has_ended = True
        getcurrent().parent = self.process.world.loop
        self.process.wake()

    def is_alive(self) -> bool:
        return self.process.alive and not self._has_ended

    def join(self, timeout: float = math.inf) -> None:
        self.process.wait(lambda: self._has_ended, self.process.world.now + timeout)


class Flag:
    """A ``threading.Event`` of ``process``."""

    def __init__(self, process: Process) -> None:
        self.process, self._is_set = process, False

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        self.process.wake()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float = math.inf) -> bool:
        return self.process.wait(self.is_set, self.process.world.now + timeout)


class AtOnce(Executor):
    """Computations take no time, so each is done when it is submitted."""

    def submit(self, work: Callable[[], Any]) -> Future[Any]:
        future = Future[Any]()
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)
        return future


class NoMeter:
    """Replaces `offbeat.runtime.net.system.Meter`, which measures the real machine, and measures nothing."""

    def read(self, gradients: int) -> None:
        return None

    def begin_exchange(self) -> None:
        pass

    end_exchange = begin_exchange


class NoLock(contextlib.nullcontext):
    """One thread runs at a time, and its computations take no time."""

    seconds = 0.0


class Network:
    """One `ProcessNetwork` of ``process``, which does all the work. Only the owners are its own."""

    def __init__(self, process: Process, token: str, timeout: float) -> None:
        self.process, self.token, self.timeout, self.owners = process, token, timeout, list[Any]()
        self.staging, self.relay = Staging(), SimpleNamespace(splices=process.splices)
        process.networks.append(self)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.process, name)

    def close(self) -> None:
        self.owners.clear()


def _report_unless_killed(report: Callable[[Any], None], unraisable: Any) -> None:
    """The generators of a killed process are closed, unlike those of a real one. They end at their first wait."""
    if unraisable.exc_type is not GreenletExit:
        report(unraisable)


class Process:
    """A simulated process, whose main thread calls ``run(self)``. It is a `System`, and has the methods of a network.

    Its connections to processes of the same ``machine`` are local.
    """

    meter = NoMeter

    def __init__(
        self, world: World, name: str, address: str, run: Callable[[Process], Any] | None = None, machine: str = ""
    ) -> None:
        self.world, self.name, self.address, self.machine = world, name, address, machine
        self.alive, self.paused, self.was_killed = True, False, False
        self.is_asked_to_stop = False
        self.owners: list[Any] = []
        self.networks: list[Any] = [self]
        self.postponed: list[tuple[Callable[..., None], tuple[Any, ...]]] = []  # events during a pause
        self.error: BaseException | None = None  # raised by an owner; `wait` raises it again
        self.result: Any = None  # what ``run`` has returned or raised
        self.ended = run is None
        self.on_end: Callable[[], None] = lambda: None  # is called when it has ended, or was killed
        self.lock = self.computing = NoLock()
        self.timeout = 12.0
        self.links: list[Link] = []
        self.splices: dict[tuple[int, int], tuple[Link, Link]] = {}
        self.waiters: dict[greenlet, tuple[Callable[[], bool], float]] = {}  # the condition and time-out of each
        self._alarm = math.inf  # the time of the next call of `_on_alarm`
        self._run, self._exits = run, list[tuple[Callable[..., Any], tuple[Any, ...]]]()
        world.processes.append(self)
        if run is not None:
            self.thread("main", self._main)

    def _main(self) -> None:
        assert self._run is not None
        try:
            self.result = self._run(self)
        except GreenletExit:
            raise
        except BaseException as error:
            self.result = error
        try:
            self._exit()
        except Exception as error:
            self.result = self.result or error
        self.ended = True
        self.world.log_event(f"{self.name} ends: {self.result!r}"[:500])
        self.world.at(self.world.now, self.kill)  # closes its connections

    def _exit(self) -> None:
        """What the interpreter does when it exits."""
        error = self.result if isinstance(self.result, BaseException) else None
        for guard in self._guards():
            guard.end(error, is_certain=error is not None)
        for function, args in reversed(self._exits):
            function(*args)

    def _guards(self) -> list[exit.ExitGuard]:
        return [guard for guard in exit._process.guards if guard._system is self]

    # the interface of a system

    def now(self) -> float:
        self.world.now += TICK if self.world.is_calm else 0.0
        return self.world.now

    def time_of_day(self) -> float:
        return 1.7e9 + self.world.now

    def sleep(self, seconds: float) -> None:
        self.wait(lambda: False, self.world.now + seconds)

    def network(self, token: str, timeout: float, **options: Any) -> Network:
        return Network(self, token, timeout)

    def thread(self, name: str, run: Callable[[], Any]) -> Thread:
        return Thread(self, name, run)

    def executor(self, name: str) -> Executor:
        return AtOnce()

    def event(self) -> Flag:
        return Flag(self)

    def at_exit(self, function: Callable[..., Any], *args: Any) -> None:
        self._exits.append((function, args))

    def is_stopped(self) -> bool:
        return self.is_asked_to_stop

    # the interface of a network

    def wait(self, condition: Callable[[], bool], until: float = math.inf, spin: bool = False) -> bool:
        while True:
            if self.error is not None:
                raise self.error
            if condition():
                return True
            if self.world.now >= until:
                return False
            if not self.alive:
                raise GreenletExit
            self.waiters[getcurrent()] = condition, until
            if until < math.inf:
                self.world.at(until, self._on_timeout)
            try:
                self.world.suspend()
            finally:
                self.waiters.pop(getcurrent(), None)

    def wake(self) -> None:
        self.world.at(self.world.now, self._on_timeout)

    def locked(self) -> contextlib.AbstractContextManager[None]:
        return self

    def __enter__(self) -> None:
        pass

    def __exit__(self, *error: object) -> None:
        if self.world.loop is not getcurrent():  # otherwise `handle` does this after the event
            self.set_alarm()

    def listen(self, host: str, port: int, owner: Any, trouble: Any = None) -> Listener:
        return Listener(self, owner, port or next(self.world.ports))

    def collectives(self, backend: str, device: torch.device, host: str, owner: Any, is_open: bool) -> Collectives:
        return Collectives(self, owner)

    def splice(self, links: tuple[Link, Link], workers: tuple[int, int]) -> None:
        for link in self.splices.get(workers, ()):
            link.close()
        self.splices[workers] = links
        for link, other in links, links[::-1]:
            link.owner = Forwarder(other)

    def unsplice(self, worker: int) -> None:
        for link in [link for workers, links in self.splices.items() if worker in workers for link in links]:
            self.world.at(self.world.now + CLOSE_TIMEOUT, link.close)

    def begin_anew(self, link: Link, name: str, owner: Any, key: Hashable, **options: Any) -> None:
        link.name, link.owner, link.key = name, owner, key
        owner.handle(Opened(link, key))

    def dial(self, address: str, name: str, owner: Any, key: Hashable = None, **options: Any) -> None:
        self.world.at(self.world.now + self.world.random_delay(), self._connect, address, name, owner, key)

    def _connect(self, address: str, name: str, owner: Any, key: Hashable) -> None:
        if not self.alive:
            return
        listener = self.world.listeners.get(address)
        if listener is None or not listener.process.alive or self._dial_fails():
            self.handle(owner, Closed(None, f"cannot connect to {address}", key))
            return
        is_local = self.machine == listener.process.machine
        dialling = self.world.link_class(self, owner, name, key, is_local)
        accepting = self.world.link_class(listener.process, listener.owner, self.name, None, is_local)
        dialling.other, accepting.other = accepting, dialling
        for link in (accepting, dialling):
            link.process.links.append(link)
            self.world.links.append(link)
            self._report_opened(link)

    def _dial_fails(self) -> bool:
        return self.world.dials.random() < 0.05 and not self.world.is_calm

    def _report_opened(self, link: Link) -> None:
        process = link.process
        if process.paused:
            process.postponed.append((self._report_opened, (link,)))
        elif not link.closed:
            process.handle(link.owner, Opened(link, link.key, link.is_local))

    def hurry(self) -> None:
        pass

    def background(self) -> None:
        pass

    def close(self) -> None:
        self.owners.clear()

    # events

    def handle(self, owner: Any, event: Event) -> None:
        """Pass an event to one of the owners, and continue the process if its condition holds now."""
        if not self.alive:
            return
        if self.paused:
            self.postponed.append((self.handle, (owner, event)))
            return
        try:
            owner.handle(event)
        except Exception as error:
            self.error = self.error or error
        self.set_alarm()
        self._check_condition()

    def _check_condition(self) -> None:
        """Continue each thread whose condition holds or whose time is up, and all if an owner has failed."""
        for waiter in list(self.waiters):
            if waiter in self.waiters and self.alive and not self.paused:
                condition, until = self.waiters[waiter]
                if self.error is not None or self.world.now >= until or condition():
                    waiter.switch()

    def _on_timeout(self) -> None:
        if self.paused:
            self.postponed.append((self._on_timeout, ()))
        else:
            self._check_condition()

    def _all_owners(self) -> list[Any]:
        return [owner for network in self.networks for owner in network.owners]

    def set_alarm(self) -> None:
        """Schedule `_on_alarm` for the earliest deadline of the owners."""
        for owner in self._all_owners():
            if (deadline := owner.deadline) < self._alarm:
                self._alarm = deadline
                self.world.at(deadline, self._on_alarm, deadline)

    def _on_alarm(self, deadline: float) -> None:
        """Send `DeadlinePassed` to the owners whose deadline has passed. An alarm that was replaced does nothing."""
        if not self.alive or deadline != self._alarm:
            return
        if self.paused:
            self.postponed.append((self._on_alarm, (deadline,)))
            return
        self._alarm = math.inf
        for owner in self._all_owners():
            if owner.deadline <= self.world.now:
                self.handle(owner, DeadlinePassed())
        self.set_alarm()

    # disasters

    def pause(self, seconds: float) -> None:
        """Stop the process for a while, like SIGSTOP or swapping. Events are postponed."""
        if self.alive and not self.paused:
            self.world.log_event(f"{self.name} is paused for {seconds:.1f} s")
            self.paused = True
            self.world.at(self.world.now + seconds, self._continue)

    def _continue(self) -> None:
        self.paused = False
        self.world.log_event(f"{self.name} continues")
        postponed, self.postponed = self.postponed, []
        for action, args in postponed:
            action(*args)
        self._on_timeout()

    def kill(self) -> None:
        """End the process at once. Its connections close."""
        if not self.alive:
            return
        self.was_killed = not self.ended or self._run is None
        if not self.ended:
            self.world.log_event(f"{self.name} is killed")
        self.alive, self.ended = False, True
        for listener in [listener for listener in self.world.listeners.values() if listener.process is self]:
            listener.close()
        for link in self.links:
            if not link.closed:
                link.closed = True
                self.world.at(
                    self.world.now + self.world.random_delay(), link.other.lose, f"{self.name} is disconnected"
                )
        for guard in self._guards():  # so that nothing makes its worker leave
            guard.forked = True
            guard.forget()
        for waiter in [waiter for waiter in self.waiters if waiter.parent is not None]:  # all but the test itself
            waiter.parent = getcurrent()
            with mock.patch.object(sys, "unraisablehook", partial(_report_unless_killed, sys.unraisablehook)):
                waiter.throw(GreenletExit)
        self.on_end()
