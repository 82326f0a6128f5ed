"""Makes a worker leave its run cleanly, however its script ends.

An `ExitGuard` is registered with the process before the worker joins, until it has left. Every way out ends in
`ExitGuard.leave`: the script's own calls, and these events:

- *The interpreter exits.* Python runs ``atexit`` functions in the main process, and `multiprocessing.util.Finalize`
  ones in children of ``multiprocessing``, so the guard is registered with both. In a forked child it does nothing.
- *The process is asked to stop*, by its launcher's message or by SIGTERM. The worker leaves after its next step. If no
  step follows within half of the grace period (``OFFBEAT_GRACE``, in seconds), a thread makes it leave, and then ends
  the process. A second SIGTERM ends the process at once. A script with its own handler for SIGTERM gets the message as
  that signal.
- *The replica is garbage-collected.* A thread makes the worker leave, because leaving can take long, and the
  collector can run anywhere.

If the model is on a device that allows only one thread, the script waits while such a thread works: see `ScriptPause`.

Python does not show the status of ``raise SystemExit(1)`` to anything that runs at exit, so it looks like a ``break``.
A worker whose script ends so, with epochs left, sends its last update, but the run stays open for its restart. A
launcher decides by the exit status. Without one, the run ends after its `RunConfig.linger`.
"""

import _thread
import atexit
import contextlib
import functools
import logging
import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from multiprocessing.sharedctypes import RawValue
from multiprocessing.util import Finalize
from types import FrameType
from typing import TYPE_CHECKING, Any

from .. import patches
from .._base.children import KILLED, Request, follow_parent, terminate_self
from ..errors import LinkLost, MustRestart
from ..runtime.net.system import SYSTEM, System
from ..runtime.shutdown import GRACE, SAME_SIGNAL, grace, stop_status
from .signals import LONGEST, DeferredSigterm, ScriptPause, end_by_signal

if TYPE_CHECKING:
    from ..runtime.worker.driver import Driver
    from ..tensors.model_state import Values

READING = 5.0
"""The most seconds for which a script that drops its replica waits until its last edits are read."""


@dataclass(frozen=True)
class ScriptEnd:
    """What is known about a script that ends while its worker is still in the run.

    It decides whether the worker is done.
    """

    steps: int
    """Steps that it has taken."""
    unfinished: bool | None
    """Whether its last pass over the data was interrupted; None if there was no pass."""
    status: Any = None
    """The argument of ``sys.exit`` since the last step: a number, a text, or None."""
    error: BaseException | None = None
    """An exception since the last step that was not caught."""
    is_stopped: bool = False
    """Whether its process was asked to stop."""

    @property
    def undone(self) -> str:
        """Why the script's work does not count as done; empty if it does."""
        if self.error is not None:
            return f"it ended with {type(self.error).__name__}"
        if self.status not in (None, 0):
            return f"it ended with status {self.status!r}"
        if self.unfinished:
            return "its last pass was interrupted (call replica.leave() if the script is meant to end there)"
        if self.unfinished is None and not self.steps:
            return "it has taken no step"
        if self.unfinished is None and self.is_stopped:
            return "it was asked to stop"
        return ""


class Duties:
    """The steps that an `ExitGuard` takes when its worker leaves, in this order.

    This base class does nothing and sends nothing. It stands in until the replica is complete, and `Departure` does the
    work.
    """

    @property
    def needs_still_script(self) -> bool:
        """Whether they use a device that the script must not use at the same time."""
        return False

    def abandon_step(self, error: BaseException) -> None:
        """Is called first if an ``error`` ends the script."""

    def note_error(self, error: BaseException | None) -> None:
        """Record the ``error`` that ends the script, if one does."""

    def may_hand_in(self, done: bool) -> bool:
        """Pass on the script's edits if its work is ``done``. Returns whether the worker may send its state."""
        return False

    def withhold(self) -> None:
        """Is called instead of `may_hand_in` if nothing of the model may be read."""

    def save_objects(self, done: bool, is_interrupted: bool) -> None:
        """Give the run the objects that the script keeps there.

        It ``is_interrupted`` if it has not chosen where to end.
        """

    def close_passes(self, done: bool) -> None:
        """Account for the last minibatches of a script that is ``done``, or whose last steps the run gets."""

    @property
    def values(self) -> Values | None:
        """The weights that the script has set since its last step, for the run's result."""
        return None

    def after_hand_in(self) -> None:
        """Is called once the host has the worker's last steps, and before the connection ends."""

    def save_files(self, done: bool, sends: bool) -> None:
        """Write what the worker keeps on its own machine, once it has left."""

    def close(self) -> None:
        """Leave the script's optimizers as they were."""


class ExitGuard:
    """Makes one worker leave its run when its script ends."""

    def __init__(self, log: logging.Logger, has_ranks: bool = False, system: System = SYSTEM) -> None:
        """``has_ranks``: the worker has other ranks, which need not fail when this one does.

        Installs a handler for SIGTERM if this is the main thread and the signal would end the process.
        """
        self.log, self.has_ranks, self._system = log, has_ranks, system
        self.stop_status = stop_status()
        """The exit status after the worker has left because it was asked to stop."""
        self.driver: Driver | None = None
        self.steps = 0
        self.unfinished: bool | None = None
        """Whether a pass over the data is running or was interrupted; None before the first one."""
        self.epochs_left = 0
        """How many epochs of a loop over `Replica.epochs` have not begun."""
        self.forked = False
        """Whether this is a copy in a child process."""
        self._duties = Duties()
        self._has_read = _thread.allocate_lock()  # held while a thread has yet to read the model of a dropped replica
        self._script = threading.get_ident()  # the thread that has taken the last step
        self._is_script_waiting = False  # for the end of the leaving, since it has dropped its replica
        self._left: Any = None  # a byte in shared memory for the loader's processes
        self._owner: weakref.ref[Any] | None = None
        self._membership: Hashable = None
        self._seen = _last_error()
        self._finalizer: Finalize | None = None
        _process.add(self)

    def joined(self, driver: Driver, owner: Any = None, membership: Hashable = None) -> None:
        """The worker of ``driver`` has joined. It leaves at exit, or when ``owner`` is garbage-collected.

        ``membership`` names the run and the worker for `was_done`; None for a worker that trains alone.
        """
        self.driver, self._membership = driver, membership
        if owner is not None:
            self._owner = weakref.ref(owner, self._collected)
        atexit.register(self._exit)
        self._finalizer = Finalize(None, self._exit, exitpriority=10)

    def take_on(self, duties: Duties) -> None:
        """Carry out ``duties`` when the worker leaves.

        They must not refer to the owner, which would never be collected.
        """
        self._duties = duties

    def worker_init(self, init: Callable[[int], None] | None) -> DeferredSigterm:
        """A ``worker_init_fn`` that calls ``init`` and keeps the loader's processes alive until the worker has left."""
        if self._left is None:
            self._left = RawValue("b", 0)
        return DeferredSigterm(init, self._left, _process.grace)

    def terminating(self) -> bool:
        """Whether the process was asked to stop."""
        return _process.asked is not None or self._system.is_stopped()

    @contextlib.contextmanager
    def driving(self) -> Iterator[None]:
        """Use the driver; no other thread makes the worker leave meanwhile. Raises as `check` does, also if the run is
        lost after a request to stop."""
        assert self.driver is not None
        with self.driver.lock:
            self.check()
            try:
                yield
            except LinkLost as lost:
                self.exit_if_stopped(lost)
                raise

    def exit_if_stopped(self, lost: LinkLost) -> None:
        """Raise ``SystemExit`` if the process was asked to stop.

        Its host may have been too, so ``lost`` is no failure.
        """
        if self.terminating():
            self.log.warning(str(lost))
            self.end(lost)
            raise SystemExit(self.stop_status) from None

    def check(self) -> None:
        """Raise ``RuntimeError`` in a forked process, and when the worker has left; ``SystemExit`` if it left because
        it was asked to stop."""
        assert self.driver is not None
        if self.forked:
            raise RuntimeError(
                "this process was forked after its replica was made, and the replica belongs to the parent: make a "
                "replica in each process"
            )
        if self.driver.left:
            if self.terminating():
                raise SystemExit(self.stop_status)
            raise RuntimeError("this replica has left its run: call leave() only after the last step")

    def stepped(self) -> None:
        """Count a step. Errors and exit statuses from before it did not end the script, and are forgotten."""
        self.steps += 1
        self._script = threading.get_ident()
        self._seen, _process.status = _last_error(), None

    def note_loop_left(self, has_steps_left: bool) -> None:
        """Record that a library's script has left its loop, perhaps by ``break``, so that no pass is unfinished.

        If it ``has_steps_left``, the run stays open for a restart in case the script ends here.
        """
        self.unfinished, self.epochs_left = False, int(has_steps_left)

    def leave(
        self, done: bool, is_interrupted: bool = False, may_return: bool = False, error: BaseException | None = None
    ) -> None:
        """Leave the run, unless the worker has left already: pass on the script's edits if its work is ``done``, send
        the last steps if the model holds them, and report.

        If the script ``is_interrupted``, its other ranks may be anywhere, so a worker with ranks sends nothing.
        ``may_return``: see `Farewell`. The ``error`` that ends the script is by default the one that is being handled.
        """
        try:
            if (driver := self.driver) is not None:
                with driver.lock:
                    sends = False
                    try:
                        self._duties.note_error(error or sys.exception())
                        if done and not driver.left and self._membership is not None:
                            _process.done.add(self._membership)
                        if not (driver.left or (is_interrupted and self.has_ranks)):
                            sends = self._duties.may_hand_in(done)
                    finally:
                        if not self._is_script_waiting:
                            self._note_read()
                        if sends and not self.has_ranks:  # ranks leave one by one
                            self._save(done, is_interrupted)
                        if not driver.left:
                            self._depart(driver, done, sends, may_return)
        finally:
            self.forget()

    def leave_beside_script(self, patience: float) -> None:
        """Leave for a script that is still running in another thread. If that has to be held still, and cannot be
        within ``patience`` seconds, the worker sends and saves nothing."""
        with self._holding_script(patience) as may_read:
            if not may_read and self.driver is not None and not self.driver.left:
                self.log.warning(
                    f"worker {self.driver.terms.worker} sends and saves nothing more, because its script is still using "
                    "the GPU. The run repeats those steps. Raise OFFBEAT_GRACE to give the script more time"
                )
                self._duties.withhold()
                self.driver.leave(done=False, sends=False)
            self.leave(done=False, is_interrupted=True)

    @contextlib.contextmanager
    def _holding_script(self, patience: float) -> Iterator[bool]:
        """Inside of ``with``, the script is held still if that is needed.

        Yields whether this thread may use its device.
        """
        if self.driver is None or self._is_script_waiting or not self._duties.needs_still_script:
            yield True
            return
        with self.driver.lock:  # first, or the script might be held with it
            if self._script == threading.main_thread().ident and signal.getsignal(signal.SIGTERM) is _on_sigterm:
                with _process.pause.holding(patience) as is_held:
                    yield is_held
            else:
                yield False

    def _depart(self, driver: Driver, done: bool, sends: bool, may_return: bool) -> None:
        duties = self._duties
        if done or sends:
            duties.close_passes(done)
        driver.leave(done, sends, duties.values, may_return, duties.after_hand_in)
        duties.save_files(done, sends)

    def _save(self, done: bool, is_interrupted: bool) -> None:
        try:
            self._duties.save_objects(done, is_interrupted)
        except (OSError, ValueError) as error:
            self.log.warning(f"the last changes of the script's registered objects are not kept: {error}")

    def _note_read(self) -> None:
        with contextlib.suppress(RuntimeError):  # nothing waits for it
            self._has_read.release()

    def end(self, error: BaseException | None = None, is_certain: bool = True) -> None:
        """Leave the run as the script has ended: by ``error``, or by itself if that ``is_certain``."""
        if self.driver is None or self.forked:
            return
        with self.driver.lock:
            if not self.driver.left:
                ending = self._script_end(error)
                undone = ending.undone
                if ending.error is not None:
                    self._duties.abandon_step(ending.error)
                may_return = bool(self.epochs_left) and not (undone or is_certain)
                if undone:
                    self.log.warning(f"worker {self.driver.terms.worker} leaves before it is done: {undone}")
                elif may_return:
                    self.log.warning(
                        f"worker {self.driver.terms.worker} leaves with {self.epochs_left} epochs left, so the run waits "
                        "in case it is started again: call replica.leave() if the script is meant to end there"
                    )
                self.leave(done=not undone, is_interrupted=bool(undone), may_return=may_return, error=ending.error)

    def forget(self) -> None:
        """Unregister from the process, and let go of the model."""
        duties, self._duties = self._duties, Duties()
        duties.close()
        if self._left is not None:
            self._left.value = 1
        atexit.unregister(self._exit)
        self._owner = None
        if self._finalizer is not None:
            self._finalizer.cancel()
        _process.remove(self)

    def _script_end(self, error: BaseException | None) -> ScriptEnd:
        last, status = _last_error(), _process.status
        if error is None and last is not self._seen:
            error = last
        if isinstance(error, SystemExit):
            status, error = error.code, None
        return ScriptEnd(self.steps, self.unfinished, status, error, self.terminating())

    def _exit(self) -> None:
        error = sys.exc_info()[1]  # set in a child of multiprocessing that ends by an exception
        try:
            self.end(error, is_certain=error is not None or _process.status is not None or not self._membership)
        except MustRestart:  # Python would ignore its status here, and the launcher would take the run for complete
            _flush_output()
            os._exit(MustRestart.STATUS)

    def _collected(self, owner: object) -> None:
        if self.driver is not None and not self.driver.left and not self.forked:
            key = object()
            _process.orphans[key] = self
            self._has_read.acquire(blocking=False)
            self._is_script_waiting = self._duties.needs_still_script and threading.get_ident() == self._script
            _thread.start_new_thread(_process.release, (key,))  # takes no lock: the collector may run while any is held
            # what the script does to its model from now on is not the run's
            self._has_read.acquire(timeout=LONGEST if self._is_script_waiting else READING)


class _Process:
    """The state of this process that all `ExitGuard`s share: which guards exist, and whether and how it is ending."""

    def __init__(self) -> None:
        self.recorder = _ExitRecorder()
        self.grace = GRACE
        self.done = set[Hashable]()
        """The memberships of workers that have left as done. A forked child keeps them."""
        self.reset()

    def reset(self) -> None:
        self.guards: list[ExitGuard] = []
        self.pause = ScriptPause()
        self.status: Any = None
        """The argument of the last ``sys.exit``."""
        self.asked: float | None = None
        """When this process was asked to stop, by the monotonic clock."""
        self.sigterm: float | None = None
        """When the first SIGTERM arrived."""
        self.is_following = False
        """Whether the launcher's messages reach this process."""
        self.ending = False
        """Whether the workers have left and the process ends itself."""
        self.orphans: dict[object, ExitGuard | None] = {}
        """Guards whose owner was garbage-collected; None while a thread makes the worker leave."""

    def add(self, guard: ExitGuard) -> None:
        self.grace = grace()  # now, because an invalid value could not be reported when the process stops
        self.status = None
        self.guards.append(guard)
        self.recorder.install()
        if _in_main_thread() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            self.asked = self.sigterm = None
            signal.signal(signal.SIGTERM, _on_sigterm)
        if not self.is_following:
            self.is_following = True
            follow_parent(_on_request)

    def remove(self, guard: ExitGuard) -> None:
        if guard in self.guards:
            self.guards.remove(guard)
        if not self.guards:
            self.recorder.uninstall()
            if _in_main_thread() and signal.getsignal(signal.SIGTERM) is _on_sigterm:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def forked(self) -> None:
        """Runs in a child after a fork: the workers belong to the parent."""
        for guard in self.guards:
            guard.forked = True
        with contextlib.suppress(ValueError):  # raised by old versions of Python if not the main thread forks
            if signal.getsignal(signal.SIGTERM) is _on_sigterm:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
        self.reset()

    def release(self, key: object) -> None:
        """Make a worker leave whose replica was garbage-collected. Runs in a thread, for which `join` waits."""
        guard, self.orphans[key] = self.orphans[key], None
        assert guard is not None
        try:
            with guard._holding_script(READING):  # its work may be done, so it is sent even if that fails
                guard._exit()
        finally:
            guard._note_read()
            del guard
            del self.orphans[key]

    def join(self) -> None:
        """Wait for threads; runs last at exit. Freeing a tensor while the interpreter shuts down aborts the process."""
        _wait(lambda: not self.orphans, time.perf_counter() + self.grace)

    def ask_to_stop(self) -> None:
        """Have the workers leave after their next step. Further calls change nothing.

        A signal handler calls this, so it takes no lock, prints nothing, and starts its thread by the only function
        that takes no lock.
        """
        now = time.perf_counter()
        if self.asked is None:
            self.asked = now
            _thread.start_new_thread(self._enforce, (now,))

    def _enforce(self, asked: float) -> None:
        """Make the workers leave and end the process, if no step follows within half of the grace period."""
        _wait(lambda: not self.guards, asked + self.grace / 2)
        if not self.guards:
            return  # the script ends by itself
        for guard in list(self.guards):
            _thread.start_new_thread(self._leave, (guard, self.grace / 2))
        _wait(lambda: not self.guards, asked + 0.9 * self.grace)
        for guard in list(self.guards):
            if guard.driver is not None and guard.driver.sending:
                guard.log.warning(
                    f"worker {guard.driver.terms.worker} is cut off while it sends {guard.driver.sending}: set "
                    f"OFFBEAT_GRACE to more than {self.grace:g} seconds to give it the time"
                )
        _flush_output()
        self.ending = True
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(1.0)
        end_by_signal(KILLED)  # the main thread runs native code, and so no signal handler

    @staticmethod
    def _leave(guard: ExitGuard, seconds: float) -> None:
        driver = guard.driver
        if driver is None or not driver.left:
            worker = "a worker" if driver is None else f"worker {driver.terms.worker}"
            what = "it has taken no step" if driver is None or driver.may_leave else "its round has not ended"
            guard.log.warning(f"{worker} leaves because it was asked to stop: {what} within {seconds:g} s")
        guard.leave_beside_script(patience=seconds / 2)


def failed() -> bool:
    """Whether this process is ending with an error, as far as can be seen."""
    return _process.status not in (None, 0) or _last_error() is not None


def was_done(membership: Hashable) -> bool:
    """Whether a worker of this process has left as done, with the same ``membership``."""
    _process.join()  # a replica that was garbage-collected may be leaving now
    return membership in _process.done


def leave_all(error: BaseException | None) -> None:
    """Make all workers of this process leave, as when it exits. For callers that keep the process after the script has
    ended, by ``error`` or by itself."""
    for guard in list(_process.guards):
        guard.end(error)
    _process.done.clear()


def interrupted() -> bool:
    """Whether this process is ending otherwise than by the end of its script: with an error, or on request."""
    return failed() or _process.asked is not None


def _on_request(request: Request) -> None:
    """Handle the launcher's message, in a thread."""
    if _process.guards and signal.getsignal(signal.SIGTERM) in (_on_sigterm, signal.SIG_DFL):
        _process.ask_to_stop()
    elif _process.asked is None:  # the script has its own handler, or no worker
        terminate_self()


def _on_sigterm(number: int, frame: FrameType | None) -> None:
    if _process.pause.on_signal():
        return
    if _process.guards and not _process.ending:
        now = time.perf_counter()
        _process.sigterm = _process.sigterm or now
        if now - _process.sigterm < SAME_SIGNAL:
            _process.ask_to_stop()
            return
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    end_by_signal(signal.SIGTERM)


_forking = threading.local()


def _hold_sigterm() -> None:
    """Block SIGTERM during a fork. Python drops a signal that a child gets while it still has the parent's handler."""
    _forking.holds = bool(_process.guards) and signal.SIGTERM not in signal.pthread_sigmask(
        signal.SIG_BLOCK, {signal.SIGTERM}
    )


def _release_sigterm() -> None:
    if getattr(_forking, "holds", False):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})


class _ExitRecorder:
    """Records the status that the script exits with. Python does not reveal it to ``atexit`` functions, so
    ``sys.exit``, ``exit`` and ``quit`` are wrapped."""

    def __init__(self) -> None:
        self._replaced: dict[patches.Patch, list[patches.Replaced]] = {}

    def install(self) -> None:
        for patch in {patches.EXIT, patches.QUIT} - self._replaced.keys():
            self._replaced[patch] = patches.replace(patch, self._recording)

    def uninstall(self) -> None:
        for patch, replaced in list(self._replaced.items()):
            if all(each.undo() for each in replaced):
                del self._replaced[patch]

    @staticmethod
    def _recording(name: str, original: Any) -> Any:
        method = name == "__call__"

        @functools.wraps(original)
        def exit(*args: Any, **named: Any) -> Any:
            if _in_main_thread():
                _process.status = next(iter([*args[method:], *named.values()]), None)
            return original(*args, **named)

        return exit


def _last_error() -> BaseException | None:
    """The last exception that was not caught, of the script or of an interactive session."""
    return getattr(sys, "last_value", None)


def _flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()


def _in_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _wait(condition: Callable[[], bool], until: float) -> None:
    while not condition() and time.perf_counter() < until:
        time.sleep(0.02)


_process = _Process()
atexit.register(_process.join)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_process.forked)
    os.register_at_fork(before=_hold_sigterm, after_in_parent=_release_sigterm, after_in_child=_release_sigterm)
