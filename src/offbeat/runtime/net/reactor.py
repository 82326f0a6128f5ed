"""The event loop that reads and writes all connections of a process.

A thread that waits for an answer runs the loop itself (`Reactor.wait`), so no answer is handed over between threads.
While no thread waits, for example while the user's script computes a gradient, a background thread runs the loop.
`Reactor.lock` is held while an event is handled, and never during a wait.

No thread computes while it serves connections. Large payloads are computed by `kernels.background`, and sent as they
become ready. A thread that must compute under the lock first hands the connections over to the `StandIn`.

The threads wait for sockets in a selector. Any thread may change what is watched while another one waits. ``epoll`` and
``kqueue`` allow that, and can watch each other. Windows has only ``select``, for which `SocketSelector` makes up for
both.
"""

import contextlib
import heapq
import math
import os
import select
import selectors
import socket
import sys
import threading
import time
import weakref
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from functools import partial
from itertools import count
from selectors import EVENT_READ, EVENT_WRITE, SelectorKey
from typing import Any, Protocol

from ..._base.machine import IdleCpus
from ...kernels import cores
from ..protocol.wire.events import DeadlinePassed, Event, Link
from ..protocol.wire.frames import Frame
from .staging import Staging

Ready = list[tuple[SelectorKey, int]]
"""Sockets with their events."""


class Bell:
    """A socket that becomes readable when any thread, or a handler of a signal, rings it."""

    def __init__(self) -> None:
        self.sock, self._other = socket.socketpair()
        self._lock = threading.RLock()  # the socket must not be closed during a write
        self.closed = False
        for sock in self.sock, self._other:
            sock.setblocking(False)
            weakref.finalize(self, sock.close).atexit = False  # as a selector, it may be dropped without `close`
        if self._other.family != getattr(socket, "AF_UNIX", None):
            self._other.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def ring(self) -> None:
        with self._lock, contextlib.suppress(BlockingIOError):  # full: it is readable already
            if not self.closed:
                self._other.send(b"!")

    def clear(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self.sock.recv(4096)

    def close(self) -> None:
        with self._lock:
            self.closed = True
            self.sock.close()
            self._other.close()


class Idle(Protocol):
    """Lets the reactor's background thread sleep. Events of sockets wake that thread only while this object is armed."""

    def arm(self, on: bool) -> None:
        """A thread that takes over the loop disarms this, which does not wake the background thread."""

    def wait(self, seconds: float) -> None:
        """Wait at most ``seconds``. It may return early without a reason."""

    def close(self) -> None: ...


def make_selector() -> tuple[selectors.BaseSelector, Idle]:
    """The best selector of this system, and its `Idle`."""
    if hasattr(selectors.DefaultSelector, "fileno"):
        return (selector := selectors.DefaultSelector()), NestedIdle(selector.fileno())
    return (sockets := SocketSelector()), SocketIdle(sockets)


class NestedIdle:
    """The `Idle` of Linux and macOS: a second selector, which watches the file ``descriptor`` of the reactor's."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor, self._selector = descriptor, selectors.DefaultSelector()
        self._armed = self._closed = False

    def arm(self, on: bool) -> None:
        if on == self._armed or self._closed:
            return
        self._armed = on
        if on:
            self._selector.register(self._descriptor, EVENT_READ)
        else:
            self._selector.unregister(self._descriptor)

    def wait(self, seconds: float) -> None:
        self._selector.select(seconds)

    def close(self) -> None:
        self._closed = True
        self._selector.close()


class SocketSelector(selectors.SelectSelector):
    """The selector of Windows. ``select`` ignores changes during a wait, so each change ends all waits, which begin anew."""

    def __init__(self) -> None:
        super().__init__()
        self._lock, self._bell = threading.RLock(), Bell()
        self._bells: list[Bell] = []  # of the threads that wait
        self._changes = 0

    def register(self, fileobj: Any, events: int, data: Any = None) -> SelectorKey:
        with self._lock:
            self._on_change()
            return super().register(fileobj, events, data)

    def unregister(self, fileobj: Any) -> SelectorKey:
        with self._lock:
            self._on_change()
            return super().unregister(fileobj)

    def _on_change(self) -> None:
        self._changes += 1
        while self._bells:
            self._bells.pop().ring()

    def select(self, timeout: float | None = None) -> Ready:
        return self.wait(timeout, None if timeout == 0 else self._bell)

    def wait(self, seconds: float | None, bell: Bell | None) -> Ready:
        """As `select`. It also returns when ``bell`` rings, which no other thread may be waiting for."""
        with self._lock:
            keys, changes = list(self.get_map().values()), self._changes
            self._bells += [bell] if bell else []
        readers, writers = ([key.fd for key in keys if key.events & event] for event in (EVENT_READ, EVENT_WRITE))
        readers += [bell.sock.fileno()] if bell else []
        try:
            readable, writable, failed = select.select(readers, writers, writers, seconds)  # failed: to connect
        except OSError:
            if changes == self._changes:
                raise
            return []  # another thread has closed a socket
        finally:
            with self._lock:
                self._bells = [other for other in self._bells if other is not bell]
        if bell and bell.sock.fileno() in readable:
            bell.clear()
        reads, writes = set(readable), {*writable, *failed}
        with self._lock:  # a socket that is no longer watched may be closed, and its number be that of another one
            keys = [key for key in keys if self.get_map().get(key.fd) is key]
        events = ((key, EVENT_READ * (key.fd in reads) | EVENT_WRITE * (key.fd in writes)) for key in keys)
        return [(key, ready) for key, ready in events if ready]

    def close(self) -> None:
        super().close()
        self._bell.close()


class SocketIdle:
    """The `Idle` of Windows, where no selector can watch another one: it waits for the sockets of ``selector`` itself."""

    def __init__(self, selector: SocketSelector) -> None:
        self._selector, self._bell, self._armed = selector, Bell(), False

    def arm(self, on: bool) -> None:
        was_armed, self._armed = self._armed, on
        if on and not was_armed:
            self._bell.ring()

    def wait(self, seconds: float) -> None:
        if self._armed:
            self._selector.wait(seconds, self._bell)
        elif select.select([self._bell.sock], [], [], seconds)[0]:
            self._bell.clear()

    def close(self) -> None:
        self._bell.close()


BRISK = 1e-3
"""Seconds between two attempts to send while data are queued."""


class Sender(Protocol):
    """The part of a connection that a `StandIn` uses."""

    @property
    def pending(self) -> bool: ...

    def keep_alive(self) -> None: ...


class StandIn:
    """Keeps the connections alive while the thread that holds the reactor's lock computes.

    That thread enters it as a context manager, and must not touch a connection inside. Meanwhile a second thread lets the
    ``links`` send what is queued, or signs of life, at least every ``interval`` seconds. It handles no event, and passes
    any error to ``fail``. Short work does not even wake it.
    """

    def __init__(self, links: Collection[Sender], interval: float, fail: Callable[[BaseException], None]) -> None:
        self._links, self._interval, self._fail = links, interval, fail
        self._turn = threading.Lock()  # held while the thread uses the links
        self._is_needed = threading.Event()
        self._depth, self._is_closed = 0, False
        self._began = self.ended = 0.0  # of the last work, on the monotonic clock
        self.seconds = 0.0  # of all work
        self._thread: threading.Thread | None = None

    def __enter__(self) -> None:
        if self._thread is None and not self._is_closed:
            thread = threading.Thread(target=self._run, name="offbeat's stand-in", daemon=True)
            with contextlib.suppress(RuntimeError):  # Python may start no thread while it exits
                thread.start()
                self._thread = thread
        has_queued = any(link.pending for link in self._links)
        self._began = self._began if self._depth else time.perf_counter()
        self._depth += 1
        if has_queued:
            self._is_needed.set()

    def __exit__(self, *error: object) -> None:
        with self._turn:
            self._depth, self.ended = self._depth - 1, time.perf_counter()
        self.seconds += 0.0 if self._depth else self.ended - self._began

    def close(self) -> None:
        """End the thread."""
        self._is_closed = True
        self._is_needed.set()
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        has_queued = False
        while not self._is_closed:
            if self._is_needed.wait(BRISK if has_queued else self._interval):
                self._is_needed.clear()
            with self._turn:
                links = list(self._links) if self._depth else []
                try:
                    for link in links:
                        link.keep_alive()
                except BaseException as error:
                    self._fail(error)
                has_queued = any(link.pending for link in links)


SPIN = 3e-4
"""Seconds of busy-waiting before a thread blocks. For imminent answers this is faster than being woken."""
BACKGROUND_INTERVAL = 0.02
"""Seconds between two checks for events by the background thread, if the reactor is not `urgent`."""
GRACE = 2e-3
"""Seconds after a waiting thread's check for events during which the background thread leaves new ones to that thread.
After a short gradient it checks again, and two threads that compete for the interpreter's lock would take longer."""
SIGN_INTERVAL = 0.2
"""Seconds between two signs of life, to the other end and to the owner of a connection, while frames cannot pass."""
SWITCH = 1e-4
"""Python's thread switch interval, in seconds, after `Reactor.hurry`. While the script runs Python code, our threads wait
that long whenever they need the GIL, which TLS does for each 16 KiB. The default is 5 ms."""
SUSPENDED = 1.0
"""Seconds by which a deadline is missed without any work in the meantime, if this process was suspended."""


class Owner(Protocol):
    """The receiver of a connection's events, such as the host. The reactor calls it while it holds its lock."""

    @property
    def deadline(self) -> float:
        """The time at which the owner needs the next `DeadlinePassed`, in seconds of ``time.perf_counter``."""

    def handle(self, event: Event) -> None:
        """Handle an event. `Reactor.wait` raises an exception of this method, in the thread that calls it."""

    def admit(self, link: Link, frame: Frame, length: int) -> None:
        """Raise `Corrupt` unless ``frame`` is due on this connection with a payload of ``length`` bytes."""


class Reactor:
    """The event loop of a process: it waits for sockets and timers, and calls their handlers under one lock.

    Args:
        urgent: Whether other processes wait for this one's answers. The background thread then handles each frame
            within `GRACE` seconds. Otherwise it looks for frames every `BACKGROUND_INTERVAL` seconds.
    """

    def __init__(self, urgent: bool = False) -> None:
        cores.available = IdleCpus()
        self.urgent = urgent
        self.lock = threading.RLock()
        self.selector, self._idle = make_selector()
        self.owners: list[Owner] = []
        self.closing: set[object] = set()  # connections that still send their last frames
        self.links: set[Any] = set()  # all connections
        self.staging = Staging()
        self.show_progress: Callable[[str], None] = lambda line: None
        """Is called with a line about each long transfer from time to time."""
        self.error: BaseException | None = None
        self.closed = False
        self._flushes: list[Callable[[], None]] = []
        # a heap of times, serial numbers and calls; the list of calls has one element, or none after a cancellation
        self._timers: list[tuple[float, int, list[Callable[[], None]]]] = []
        self._serial = count()
        self._waiting = 0  # threads in `wait`, which run the loop
        self._last_check = -math.inf  # when a thread in `wait` last checked for events
        self._last_select = time.perf_counter()  # when any thread last did
        self._timers_ran = time.perf_counter(), time.process_time()
        self._switch_interval: float | None = None  # before `hurry`
        self.computing = StandIn(self.links, SIGN_INTERVAL / 2, self.fail)
        """A context manager for long work under the lock, which touches no connection."""
        self._thread: threading.Thread | None = None
        self._locked = _Locked(self)
        self._waker = _Waker(self.selector, self._on_wake)

    # called by drivers

    def wait(self, condition: Callable[[], bool], until: float = math.inf, spin: bool = False) -> bool:
        """Handle events until ``condition()`` is true or the time is ``until``. Returns whether the condition is true.

        ``spin``: it will probably be true soon, so busy-wait for `SPIN` seconds first. Raises exceptions of event
        handlers, also those that the background thread has caught. Only one thread at a time may wait.
        """
        with self.lock:
            self._waiting += 1
            self._idle.arm(False)
        spin_until = time.perf_counter() + SPIN if spin else 0.0
        ready: Ready = []
        try:
            while True:
                with self.lock:
                    self._on_ready(ready)
                    if self._is_met(condition):
                        return True
                    self._flush()
                    seconds = 0.0
                    if not (spin and time.perf_counter() < spin_until):
                        spin, now = False, time.perf_counter()
                        if (deadline := self._next_deadline()) <= now:
                            self._run_timers(now)
                            self._flush()
                            deadline = self._next_deadline()
                        if self._is_met(condition):
                            return True
                        if now >= until:
                            return False
                        seconds = min(until, deadline) - now
                if spin and hasattr(os, "sched_yield"):
                    os.sched_yield()
                ready = self._select(seconds)
                self._last_check = time.perf_counter()
        finally:
            with self.lock:
                self._flush()
                self._waiting -= 1
                if not self._waiting:
                    self._arm()

    def locked(self) -> AbstractContextManager[None]:
        """A context manager that holds the lock, so that no event is handled inside. Frames that are sent inside go out
        together at the end."""
        return self._locked

    def hurry(self) -> None:
        """Become `urgent`, and get the GIL quickly from a script that computes, until this reactor is closed."""
        self.urgent = True
        if self._switch_interval is None and sys.getswitchinterval() > SWITCH:
            self._switch_interval = sys.getswitchinterval()
            sys.setswitchinterval(SWITCH)

    def poll(self, seconds: float) -> None:
        """Wait at most ``seconds`` for events, and handle them."""
        ready = self._select(seconds)
        with self.lock:
            self._on_ready(ready)
            self._run_timers(time.perf_counter())
            self._flush()
            if not self._waiting and not self.closed:
                self._arm()

    def _arm(self) -> None:
        """Let events wake the background thread, if they are urgent or a large payload is under way."""
        self._idle.arm(self.urgent or self.staging.active)

    def _select(self, seconds: float) -> Ready:
        ready = self.selector.select(max(0.0, min(seconds, 60.0)))
        self._last_select = time.perf_counter()
        return ready

    def _is_met(self, condition: Callable[[], bool]) -> bool:
        """Whether ``condition()`` is true. Raises the error that `fail` has stored."""
        if self.error is not None:
            raise self.error
        return condition()

    def _on_ready(self, ready: Ready) -> None:
        """Call the handlers of sockets that can be read or written."""
        for key, events in ready:
            if not key.data.closed:
                self.guarded(partial(key.data.ready, events))

    def _run_timers(self, now: float) -> None:
        """Call the timers that have expired, and send `DeadlinePassed` to owners whose deadline has passed."""
        if now - self._last_select > SIGN_INTERVAL:  # this process was busy: data that wait for it are no silence
            for key, events in self._select(0.0):
                if events & selectors.EVENT_READ and key.data in self.links:
                    self.guarded(key.data.show_life)
        if self._was_suspended(now):  # perhaps together with the others, whose silence then says nothing
            for link in list(self.links):
                self.guarded(link.show_life)
        while self._timers and self._timers[0][0] <= now:
            for call in heapq.heappop(self._timers)[2]:
                self.guarded(call)
        for owner in list(self.owners):
            if owner.deadline <= now:
                self.guarded(partial(owner.handle, DeadlinePassed()))

    def _was_suspended(self, now: float) -> bool:
        """Whether this process has not run for a while since the last call, although something was due."""
        (then, worked), self._timers_ran = self._timers_ran, (now, time.process_time())
        return now - max(then, self._next_deadline()) - (self._timers_ran[1] - worked) > SUSPENDED

    def wake(self) -> None:
        """Have the waiting thread check its condition again, and connections what they wait for. Any thread or signal
        handler may call this."""
        self._waker.ring()

    def _on_wake(self) -> None:
        for link in list(self.links):
            link.look_again()

    def fail(self, error: BaseException) -> None:
        """Store ``error`` for `wait` to raise, unless an earlier one is stored."""
        self.error = self.error or error

    def background(self) -> None:
        """Start the background thread, which runs the loop while no other thread does."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="offbeat's connections", daemon=True)
            self._thread.start()

    def close(self) -> None:
        """Send the last frames of closed connections, then end the background thread and close all sockets."""
        if self.closing and self.error is None and not self.closed:
            self.wait(lambda: not self.closing)
        with self.lock:
            if self.closed:
                return
            self._flush()
            self.closed = True
            self._idle.arm(True)
            self._waker.ring()
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join()
        self.computing.close()
        if self._switch_interval is not None:
            sys.setswitchinterval(self._switch_interval)
        for source in [*self.links, *(key.data for key in self.selector.get_map().values())]:
            source.release()
        self.selector.close()
        self._idle.close()

    # called by connections and listeners

    def call_later(self, seconds: float, call: Callable[[], None]) -> Callable[[], None]:
        """Call ``call`` after ``seconds``. Returns a function that cancels this."""
        calls = [call]
        heapq.heappush(self._timers, (time.perf_counter() + seconds, next(self._serial), calls))
        return calls.clear

    def watch(self, sock: Any, source: Any, before: int, events: int) -> None:
        """Report these ``events`` of a socket to ``source``, instead of those ``before``; 0: none."""
        if events and not before:
            self.selector.register(sock, events, source)
        elif before and not events:
            self.selector.unregister(sock)
        elif events != before:
            self.selector.modify(sock, events, source)

    def flush_later(self, flush: Callable[[], None]) -> None:
        """Call ``flush`` after the present events are handled, so that frames that belong together are sent
        together."""
        self._flushes.append(flush)

    def guarded(self, call: Callable[[], None]) -> None:
        """Call ``call``, and have `wait` raise its exception."""
        try:
            call()
        except BaseException as error:
            self.fail(error)

    def _flush(self) -> None:
        while self._flushes:
            flushes, self._flushes = self._flushes, []
            for flush in flushes:
                self.guarded(flush)

    def _next_deadline(self) -> float:
        """The time of the next timer or deadline."""
        first = self._timers[0][0] if self._timers else math.inf
        return min([first, *(owner.deadline for owner in self.owners)])

    def _run(self) -> None:
        """Run the background thread."""
        try:
            while not self.closed:
                with self.lock:
                    interval = 1.0 if self.urgent or self._waiting else BACKGROUND_INTERVAL
                    until = min(self._next_deadline(), time.perf_counter() + interval)
                self._idle.wait(max(0.0, until - time.perf_counter()))
                self._defer(until)
                if not self._waiting and not self.closed:
                    self.poll(0.0)
                    if self._waiting > 0:  # a thread waits now, and may not have seen these events
                        self._waker.ring()
        except BaseException as error:
            self.fail(error)
            self._waker.ring()

    def _defer(self, until: float) -> None:
        """Sleep while another thread keeps checking for events, at most until the time ``until``.

        The limit lets timers run: a thread whose answers arrive while it busy-waits does not run them.
        """
        while (seconds := min(self._last_check + GRACE, until) - time.perf_counter()) > 0:
            time.sleep(seconds)


class _Locked:
    """Holds the reactor's lock, and sends the queued frames before it releases that. `Reactor.locked` returns it."""

    def __init__(self, reactor: Reactor) -> None:
        self.reactor = reactor

    def __enter__(self) -> None:
        self.reactor.lock.acquire()

    def __exit__(self, *error: object) -> None:
        try:
            self.reactor._flush()
            if self.reactor.staging.active and not self.reactor._waiting:
                self.reactor._arm()
        finally:
            self.reactor.lock.release()


class _Waker(Bell):
    """A bell that ends a wait for events, from any thread. The reactor then calls ``woken``."""

    def __init__(self, selector: selectors.BaseSelector, woken: Callable[[], None]) -> None:
        super().__init__()
        self._woken = woken
        selector.register(self.sock, selectors.EVENT_READ, self)

    def ready(self, events: int) -> None:
        self.clear()
        self._woken()

    def release(self) -> None:
        self.close()
