"""Strips the arithmetic from a method, for simulations that measure time and train no model.

In such a run the parameters never change and all gradients are 0, so all messages of a method have the same size and
cost. The stripped method's handlers therefore return the results of their first calls, and touch no tensor.
"""

from collections.abc import Callable, Iterable, Mapping
from heapq import heapify, heappop, heapreplace
from typing import Any

from torch import Tensor

from ..core.gossip import GossipMethod, PairGossipMethod, PushGossipMethod, RoundGossipMethod
from ..core.lr import among
from ..core.method import Message, Method, ServerMethod
from ..core.periodic import OuterMethod, PeriodicMethod
from ..core.server import ParameterServer
from ..trace import Event, Trace
from .population import SimulatedWorker


def stand_in(method: ServerMethod, x0: Tensor) -> Tensor:
    """A short vector, filled with ``x0`` [1], that stands for a large model.

    It is long enough for the messages of ``method`` to be in proportion to those for the large model: each fragment,
    and each group of a compression codec, needs elements of its own.
    """
    size = 1 if method.elementwise else 1024 * method.fragments
    while method.differences and size < 1 << 16 and method.packed(2 * size) != 2 * method.packed(size):
        size *= 2
    return x0.expand(size)


def timing_only(method: Method, x0: Tensor) -> Method:
    """``method`` without its arithmetic, for a run at ``x0`` [d]; unchanged if waiting depends on the arithmetic."""
    if isinstance(method, ServerMethod):
        if method.gated or type(method).length is not ServerMethod.length:
            return method
        method = among(method, 1)  # a server would otherwise make the method anew, with its own handlers
        state, own, reply = method.admit(method.init_server(x0))
        w = method.local(method.init(reply), x0 * 0)
        visit = state, own, reply
        return _with_handlers(
            method,
            init=lambda reply: w,
            params=lambda w: x0,
            local=lambda w, g: w,
            push=_constant(method.push(w)),
            pull=lambda w, reply: w,
            init_server=lambda x: state,
            admit=lambda s: visit,
            leave=lambda s, own: s,
            serve=lambda s, own, msg: visit,
            master=lambda s: x0,
        )
    w = method.init(x0)
    handlers: dict[str, Callable[..., Any]] = {"params": lambda w: x0, "local": lambda w, g: w}
    if isinstance(method, OuterMethod):
        inner = timing_only(method.inner, x0)
        return _with_handlers(method, **handlers, **_periodic(method, w), inner=inner)
    if isinstance(method, PeriodicMethod):
        return _with_handlers(method, **handlers, **_periodic(method, w))
    if isinstance(method, GossipMethod):
        handlers |= {"returned": lambda w, msg: w, "inherit": lambda w, gone: w, "welcome": lambda w: (w, w)}
    if isinstance(method, RoundGossipMethod):
        message = next(iter(method.send(w, {1: 0.5}, 0.5)[1].values()))

        def send(w: Any, out: Mapping[int, float], keep: float) -> tuple[Any, dict[int, Message]]:
            return w, dict.fromkeys(out, message)

        handlers |= {"send": send, "merge": lambda w, inbox, into, own: w}
    elif isinstance(method, PushGossipMethod):
        sent = w, method.send(w)[1]
        handlers |= {"send": lambda w: sent, "receive": lambda w, msg: w, "receive_all": lambda w, msgs: w}
    elif isinstance(method, PairGossipMethod):
        offer = method.offer(w)
        met = w, method.meet(w, offer)[1]
        handlers |= {"offer": _constant(offer), "meet": lambda w, msg: met, "settle": lambda w, reply: w}
    return _with_handlers(method, **handlers)


def run_server(
    server: ParameterServer,
    workers: Iterable[SimulatedWorker],
    gradients: int,
    size: float,
    trace: Trace,
    watch: Callable[[Event], None] | None,
) -> None:
    """Simulate all gradients in flight and ``gradients`` more, for a run without faults whose messages take no time.

    The events are those of the general simulation. ``size`` is the size of a worker's message in bytes.
    """
    in_flight = [w for w in workers if w.in_flight]
    version, base_version = server.version, server.base_version
    heap = [(w.due, serial, w) for serial, w in enumerate(in_flight)]
    heapify(heap)
    while heap:
        now, _, worker = heap[0]
        node = worker.node.id
        row = now, node, worker.steps - 1, version - base_version[node], 0.0, 0.0, 0.0, worker.compute, 0.0, size, 0.0
        trace.extend(row)
        if watch:
            watch(Event(*row))
        version += 1
        base_version[node] = version
        if version <= gradients:
            worker.steps += 1
            worker.compute = took = next(worker.times)
            heapreplace(heap, (now + took, version + len(in_flight), worker))
        else:
            heappop(heap)
    server.version = version


def _periodic(method: PeriodicMethod, w: Any) -> dict[str, Callable[..., Any]]:
    return {
        "contribute": _constant(method.contribute(w)),
        "absorb": lambda w, mean: w,
        "welcome": lambda w: (w, w),
    }


def _constant(answer: Any) -> Callable[..., Any]:
    return lambda w: answer


def _with_handlers(method: Method, **handlers: Any) -> Method:
    """A copy of ``method``, of the same class, with other ``handlers``."""
    copy = object.__new__(type(method))
    copy.__dict__.update(method.__dict__ | handlers)
    return copy
