"""The parameter server of a `ServerMethod`: it keeps the states and calls the handlers, without I/O or a clock.

A *visit* is one message of a worker, with its reply. The simulator, the host of a real run, a script that runs alone
and the replay of a trace all serve visits with `ParameterServer`. The caller makes sure that no two calls overlap.

If a worker has several ranks, the model is divided among as many servers, and each rank talks to the one that holds its
*share*. `KeepsShare` and `StopsWaiting` are what a method may implement for that case.
"""

import math
import operator
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from typing import Any, Self

import torch
from torch import Tensor

from .clocked import ClockedMethod, Costs
from .descent import with_settings
from .fragments import Fragments
from .lr import Dial, among, dial_of, lr_of, with_lr
from .method import Message, ServerMethod
from .problem import UNNAMED, Shapes
from .server_optimizer import ServerOptimizer, Spans, server_rule, with_server_rule
from .tree import far_from_overflow, finite, leaves, require_tensors
from .values import ByWorkers, replaced


class KeepsShare(ServerMethod):
    """A server method whose worker can keep and send only one share of its vectors, although it has all parameters.

    That saves memory if a worker has several ranks, each with its own server. The vectors of `ServerMethod.push` are
    then those of the share. Replies stay whole.
    """

    _share = 0, 1  # its index, and the number of shares

    @property
    def _sends_shares(self) -> bool:
        """See `sends_shares`."""
        return not self.compressed

    def for_share(self, index: int, count: int) -> Self:
        """The method for the rank that exchanges share ``index`` of ``count``."""
        method = copy(self)
        object.__setattr__(method, "_share", (index, count))
        return method

    def _kept(self, x: Tensor) -> Tensor:
        """The share of ``x`` [d]."""
        return x if self._share[1] == 1 else self.divide(len(x)).share(x, *self._share)

    def _kept_fragments(self, fragments: Fragments) -> Fragments:
        """The fragments of the vector that `_kept` returns."""
        return fragments if self._share[1] == 1 else fragments.of_share(*self._share)

    def _kept_slice(self, fragments: Fragments, k: int, part: Tensor) -> Tensor:
        """Return this rank's slice of fragment ``k``. ``part`` is that fragment, or the slice already."""
        return part if self._share[1] == 1 else slice_of(fragments, k, part, *self._share)


class StopsWaiting(ABC):
    """A method that holds back replies, and whose server can be told to stop waiting. See `ParameterServer.unblock`."""

    @abstractmethod
    def stop_waiting(self, s: Any, own: Any) -> Any:
        """The shared state in which the reply to the worker ``own`` becomes ready without another visit."""


def for_share(method: ServerMethod, index: int, count: int) -> ServerMethod:
    """`KeepsShare.for_share`; any other method stays as it is."""
    return method.for_share(index, count) if isinstance(method, KeepsShare) else method


def sends_shares(method: ServerMethod) -> bool:
    """Whether a rank can send its share of a message: the message can be cut, or is cut before it is compressed."""
    return method._sends_shares if isinstance(method, KeepsShare) else not method.compressed


def stop_waiting(method: ServerMethod, s: Any, own: Any) -> Any:
    """`StopsWaiting.stop_waiting`; the state of any other method stays as it is."""
    return method.stop_waiting(s, own) if isinstance(method, StopsWaiting) else s


def slice_of(fragments: Fragments, k: int, part: Tensor, index: int, count: int) -> Tensor:
    """Return the slice of fragment ``k`` that belongs to share ``index`` of ``count``.

    ``part`` is that fragment, or the slice already.
    """
    return part[fragments.slices(index, count)[k]] if len(part) == fragments.sizes[k] else part


Handler = Callable[..., tuple[Any, Any, Message]]
"""Takes the shared state, the visiting worker's state, its message and any totals of `ServerMethod.sums`; returns both
new states and the reply."""

SLICE = 1 << 17
"""The number of elements that `ParameterServer.gap` converts to float64 at a time."""


class NotFinite(ArithmeticError):
    """Raised if a message has inf or NaN, or if the model would have after it. The text says which. No state has
    changed."""

    @classmethod
    def of(cls, msg: Message) -> Self:
        """Make the error for a visit with ``msg``, with a text that blames either the message or the model."""
        return cls("the model would no longer be finite" if finite(msg) else "the message is not finite")


def transaction(method: ServerMethod) -> Handler:
    """Wrap the method's ``serve`` so that it raises `NotFinite` instead of returning values that are not finite."""

    def serve(s: Any, own: Any, msg: Message, *sums: Tensor) -> tuple[Any, Any, Message]:
        new = method.serve(s, own, msg, *sums)
        # an optimization: with a small message and a finite reply, the new states are not read again
        known_finite = method.elementwise and far_from_overflow(msg) and finite(new[2])
        if not known_finite and not finite((msg, made(new, (s, own, msg)))):
            raise NotFinite.of(msg)
        return new

    return serve


def made(results: Any, arguments: Any) -> list[Tensor]:
    """Return the tensors that a handler has created: those in its ``results`` but not in its ``arguments``, each
    once."""
    given = {id(t) for t in leaves(arguments)}
    return list({id(t): t for t in leaves(results) if id(t) not in given}.values())


@dataclass
class ParameterServer:
    """The server of a run with a `ServerMethod`. It keeps the states, serves visits, and measures their lag and gap.

    A visit is a transaction: it takes effect completely or not at all. The class is not thread-safe.
    """

    method: ServerMethod
    """The method that serves the next visit, with its learning rate for the number of workers that are present."""
    state: Any
    """The method's shared state, which has the model."""
    version: int = 0
    """The number of visits served."""
    handler: Callable[[ServerMethod], Handler] = transaction
    """Returns the function that serves the messages of a method. It is called at the start, and again whenever the
    method's hyper-parameters change. If the function raises, all states stay as they were."""
    call: Callable[..., Any] = operator.call
    """Calls the handlers with which a worker joins, visits and leaves, and may evaluate them in a faster way."""
    own: dict[int, Any] = field(default_factory=dict)
    """The state ``own`` of each worker that has joined. The keys are worker numbers, as in the dictionaries below."""
    base_version: dict[int, int] = field(default_factory=dict)
    """The version of the parameters on which each worker's next message is based."""
    reply_version: dict[int, int] = field(default_factory=dict)
    """For a `late` method, the version of the last reply to each worker. Its message after next is based on it."""
    clock: dict[int, int] = field(default_factory=dict)
    """The number of visits of each worker, for `ready`. A newcomer to a `gated` method starts with the least number."""
    seconds: float = 0.0
    """The time of the last call that passed one, in seconds since the start of the run."""
    waiting: dict[int, tuple[int, Message]] = field(default_factory=dict)
    """Replies that are held back, each with the version at which it was made; -1: it must be renewed in any case."""
    dial: Dial | None = None
    """The learning rate for the next visit. None: no script has set a learning rate, so the method's own applies."""
    base: float | Tensor = math.nan
    """The method's own learning rate, once `dial` has taken its place."""

    def __post_init__(self) -> None:
        self._settings: Sequence[Sequence[float]] = ()  # the last ones of `set_settings`
        self._absent: Spans = ()
        self._use(self.method)

    def _use(self, method: ServerMethod) -> None:
        """Serve by ``method`` from now on, with its learning rates for the workers that are present."""
        self._given, self.method = method, among(method, len(self.own))
        if self._absent:
            self.method = replaced(self.method, ServerOptimizer, lambda part: part.without_gradients(self._absent))
        self.handle = self.handler(self.method)

    @classmethod
    def start(
        cls,
        method: ServerMethod,
        x: Tensor,
        handler: Callable[[ServerMethod], Handler] = transaction,
        shapes: Shapes = UNNAMED,
    ) -> Self:
        """The server of a new run that starts at ``x`` [d]. ``shapes`` are the tensors of the model, if it has any."""
        method = method.for_model(len(x), shapes)
        return cls(method, method.init_server(x), handler=handler)

    def join(self, worker: int, held: int | None = None, is_near: bool = False, invites: bool = False) -> Message:
        """Add ``worker``, and return its first reply.

        Args:
            worker: The worker's number.
            held: The version of the model that the worker has already, if any. The reply then has only the changes
                since, if the method can do that: see `ServerMethod.shortened`.
            is_near: Whether the worker shares memory with the server: see `ClockedMethod.admit_near`.
            invites: Whether the run has invited other machines: see `ClockedMethod.admit_inviting`.

        Raises:
            ValueError: If the worker has joined already, or if the first worker's states contain anything else than
                tensors. Snapshots would keep the first value of a Python number.
        """
        if worker in self.own:
            raise ValueError(f"worker {worker} has already joined: it must leave before it joins again")
        admit = self.method.admit
        if is_near and isinstance(self.method, ClockedMethod):
            admit = self.method.admit_inviting if invites else self.method.admit_near
        state, own, reply = self.call(admit, self.state)
        if not self.own and not isinstance(self.method, ClockedMethod):  # which makes its own snapshots
            for name, tree in ("s", state), ("own", own), ("reply", reply):
                require_tensors(tree, f"{type(self.method).__name__}: {name}")
        self.state, self.own[worker] = state, own
        self._count_workers()
        self.base_version[worker] = self.reply_version[worker] = self.version
        self.clock[worker] = min(self.clock.values(), default=0) if self.method.gated else 0
        return reply if held is None else self.method.shortened(self.state, reply, held)

    def model_since(self, held: int | None) -> Message:
        """Return the reply that `join` would give, without adding a worker. It is for one that only reads the model."""
        reply = self.method.admit(self.state)[2]
        return reply if held is None else self.method.shortened(self.state, reply, held)

    def leave(self, worker: int) -> dict[int, Message]:
        """Remove ``worker``. Returns the replies that may be sent as a result, like `visit`."""
        self.state = self._advanced(self.call(self.method.leave, self.state, self.own.pop(worker)))
        self._count_workers()
        del self.base_version[worker], self.reply_version[worker], self.clock[worker]
        self.waiting.pop(worker, None)
        # the shared state has changed without a new version, so all held replies must be renewed
        self.waiting = {other: (-1, reply) for other, (_, reply) in self.waiting.items()}
        return self.release()

    def _count_workers(self) -> None:
        """Adjust the learning rates that depend on the number of workers, after one has joined or left."""
        if self.method is not self._given:  # else no learning rate depends on their number
            self._use(self._given)

    def set_settings(self, settings: Sequence[Sequence[float]], absent: Spans = ()) -> None:
        """Use the hyper-parameters of the visiting worker's optimizer from the next visit on.

        Args:
            settings: A row of `Settings` for each parameter group.
            absent: The ranges of the parameters that have no gradient.

        Raises:
            ValueError: If the method has no `server_rule`, or if the arguments do not fit it.
        """
        if settings != self._settings or [*absent] != [*self._absent]:
            if (rule := server_rule(self._given)) is None:
                raise ValueError(f"the settings of an optimizer: {self._given!r} has none")
            edges = [0, *(edge for span in absent for edge in span), len(self.x()) if absent else 0]
            if edges != sorted(edges):
                raise ValueError(
                    f"no gradient for the parameters {str(absent)[:40]}: they must be in the model, in order"
                )
            method = with_server_rule(self._given, with_settings(rule, settings))
            self._settings, self._absent = settings, absent
            self._use(method)

    def set_lr(self, lr: Any) -> None:
        """Set the learning rate for the next visit to ``lr``, which the visiting worker's script has set.

        ``lr`` is a number, or a list with one number for each gradient, of which the server uses the last. None means
        that the script has set no learning rate, so that the method's own applies. The first learning rate replaces
        `method` by a copy with a `Dial`. Raises ``ValueError`` if ``lr`` is no number of at least 0, or if the method's
        own is a schedule.
        """
        lr = lr[-1] if isinstance(lr, list) and lr else lr
        if lr is not None and (isinstance(lr, bool) or not isinstance(lr, int | float) or not 0 <= lr < math.inf):
            raise ValueError(f"the learning rate {str(lr)[:40]}: must be a number, at least 0")
        if lr is not None and self.dial is None:
            dial = dial_of(self._given)
            if dial is None:
                raise ValueError(f"the learning rate {lr:g}: that of {self._given!r} is a schedule of its own")
            self.dial, self.base = dial, dial.value
            self._use(with_lr(self._given, dial))
        if self.dial is not None:
            self.dial.value = self.base * self.lr_share if lr is None else lr

    @property
    def lr_share(self) -> float:
        """The factor by which the number of present workers lowers the method's own learning rate: see `ByWorkers`."""
        own = lr_of(self._given) if self.dial is None else self.base
        return own.share(len(self.own)) if isinstance(own, ByWorkers) else 1.0

    def inform(self, worker: int, costs: Costs) -> None:
        """Tell a `ClockedMethod` the ``costs`` of the next message of ``worker``, before `figures` and `visit`.

        A replay needs `Costs.figures` in the message's event. A last message has no event, and so it has no costs.
        """
        if isinstance(self.method, ClockedMethod):
            self.state = self.method.informed(self.state, self.own[worker], costs.cleaned())

    def sums(self, worker: int, msg: Message) -> tuple[Tensor, ...]:
        """Compute `ServerMethod.sums` for a message of ``worker``, over this server's part of the model."""
        return self.method.sums(self.state, self.own[worker], msg)

    def serve(self, worker: int, msg: Message, *sums: Tensor) -> Message:
        """Apply the message of ``worker``. Returns its reply, which may have to be held back.

        ``sums`` are the totals of `sums` over all servers, if there are several.
        If the handler raises, for example `NotFinite`, all states stay as they were.
        """
        self.state, self.own[worker], reply = self.call(self.handle, self.state, self.own[worker], msg, *sums)
        self.version += 1
        if self.method.late:
            self.base_version[worker], self.reply_version[worker] = self.reply_version[worker], self.version
        else:
            self.base_version[worker] = self.version
        self.clock[worker] += 1
        return reply

    def visit(self, worker: int, msg: Message, *sums: Tensor) -> dict[int, Message]:
        """Serve a message of ``worker``. Raises the exceptions of `serve`.

        Returns the replies that may be sent now, by worker. Usually this is the reply to ``worker`` alone.
        """
        reply = self.serve(worker, msg, *sums)
        self.state = self._advanced(self.state)
        if not self.method.gated:
            return {worker: reply}
        self.waiting[worker] = (-1 if self.method.timed else self.version, reply)
        return self.release()

    def hand_in(self, worker: int, msg: Message, *sums: Tensor) -> dict[int, Message]:
        """Like `visit`, for a last message of ``worker``, which gets no reply."""
        replies = self.visit(worker, msg, *sums)
        self.waiting.pop(worker, None)
        replies.pop(worker, None)
        return replies

    @property
    def due(self) -> float:
        """When `elapse` must be called if no worker visits before, in seconds since the start of the run."""
        return self.method.due(self.state) if self.method.timed else math.inf

    def elapse(self, seconds: float) -> dict[int, Message]:
        """Advance the shared state to ``seconds`` after the start of the run.

        An engine must call this before a worker joins, visits or leaves, and at the time `due`. Returns the replies
        that may be sent as a result, like `visit`.
        """
        if not self.method.timed:
            return {}
        self.seconds = max(self.seconds, seconds)
        self.state = self._advanced(self.state)
        return self.release()

    def unblock(self, stamps: Mapping[int, int]) -> dict[int, Message]:
        """Prevent a deadlock between several servers: stop waiting for workers that may themselves wait at another one.

        Once all workers have sent a message, those with the lowest stamp stop waiting. If all workers wait, all servers
        agree on who these are, so these workers get all their replies.

        Args:
            stamps: A sequence number for the last message of each worker, the same at all servers; -1 if it has sent
                none.

        Returns:
            The replies that may be sent now, like `visit`.
        """
        least = min(stamps.values(), default=-1)
        blocked = [worker for worker in self.waiting if stamps[worker] == least]
        if self.method.divisible or not blocked:
            return {}
        for worker in blocked:
            self.state = stop_waiting(self.method, self.state, self.own[worker])
        self.state = self._advanced(self.state)
        return self.release()

    def state_without_workers(self) -> Any:
        """The shared state that would remain if all workers left now, one after the other."""
        state = self._advanced(self.state)
        for own in self.own.values():
            state = self._advanced(self.method.leave(state, own))
        return state

    def _advanced(self, state: Any) -> Any:
        """Advance the ``state`` of a `ServerMethod.timed` method to the time of the last call of `elapse`."""
        return self.method.elapse(state, self.seconds) if self.method.timed else state

    def release(self) -> dict[int, Message]:
        """Remove and return the replies in `waiting` that may be sent now, by worker, the oldest first."""
        if not self.waiting:
            return {}
        released, slowest = {}, min(self.clock.values())
        for worker, (version, reply) in list(self.waiting.items()):
            if self.method.ready(self.state, self.own[worker], self.clock[worker], slowest):
                if version != self.version:
                    self.own[worker], reply = self.method.refresh(self.state, self.own[worker], reply)
                    (self.reply_version if self.method.late else self.base_version)[worker] = self.version
                released[worker] = reply
                del self.waiting[worker]
        return released

    def lag(self, worker: int) -> int:
        """The number of visits since the server sent the parameters that the worker's next message is based on."""
        return self.version - self.base_version[worker]

    def gap(self, point: Tensor) -> float:
        """The root-mean-square difference between the model and ``point`` [d], at which a gradient was computed."""
        x = self.x()
        is_small = x.numel() <= SLICE  # then the number of tensor operations decides the time
        slices = [(x, point)] if is_small else zip(torch.split(x, SLICE), torch.split(point, SLICE), strict=True)
        differences = ((a - b).double() for a, b in slices)
        try:
            squares = math.fsum(float(torch.dot(d, d)) for d in differences)
        except OverflowError:  # of finite terms
            return math.inf
        return math.sqrt(squares / x.numel())

    def figures(self, worker: int, msg: Message) -> dict[str, float]:
        """The method's own metrics for the trace (`ServerMethod.measure`), before ``msg`` is served."""
        measured = self.method.measure(self.state, self.own[worker], msg)
        return {name: float(value) for name, value in measured.items()}

    def x(self) -> Tensor:
        """The model [d] that is evaluated and saved."""
        return self.method.master(self.state)
