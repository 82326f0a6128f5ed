"""What the host of a parameter server keeps: the model with the method's state, and a session for each worker.

A large model is kept in blocks. A visit then only checks its new states, and the effect `Store` computes them
afterwards.
"""

import sys
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from ..core.clocked import ClockedMethod
from ..core.descent import Grouped
from ..core.fragments import Fragments
from ..core.method import Message, ServerMethod
from ..core.server import Handler, ParameterServer
from ..core.tree import is_unused, leaves, rebuild, require_tensors
from ..core.values import replaced
from ..kernels import compiler
from ..kernels.vector import Vector, in_blocks, is_large, vectors
from ..kernels.visits import transaction
from ..runtime.protocol.accounts.requests import Grant
from ..runtime.protocol.hosting.mode import HostedRun, HostModel
from ..runtime.protocol.hosting.sessions import Session
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.events import Store
from ..runtime.protocol.wire.form import Form
from ..storage.snapshot import numbers_of, with_numbers
from ..tensors.parcel import block_digests

WHOLE: slice = slice(0, sys.maxsize)
"""The part of a model that is all of it."""


class VisitForms(NamedTuple):
    """The shapes and dtypes of the messages between a worker and its server, by which the host reads their bytes."""

    push: list[Form]
    """The form of a worker's message, for each fragment. If messages have lengths, it is the largest one."""
    reply: list[Form]
    """The form of the reply to it. If the method replies with differences, `Reply.lengths` change it."""
    first_reply: Form
    """The form of the first reply, which has the whole model."""
    has_lengths: bool = False
    """Whether the vectors of a worker's message may have any lengths, which `Push.lengths` announces."""

    @property
    def bytes(self) -> tuple[int, int]:
        """The sizes of the server's largest reply and of the worker's largest message."""
        return self.first_reply.bytes, max(form.bytes for form in self.push)


class Visit(NamedTuple):
    """A worker's message that has arrived, with its frame, the worker's report, and its size in bytes."""

    push: f.Push
    message: Message
    report: f.Progress
    bytes: int
    sums: tuple[Tensor, ...] = ()  # over this host's part, once its worker has got them


@dataclass(eq=False, repr=False)
class WorkerSession(Session):
    """What the host of a parameter server knows of one worker."""

    forms: VisitForms = field(init=False)  # from its `Welcome` on
    reply_form: Form = field(init=False)  # the form of the next reply
    grant: Grant | None = None  # minibatches that are sent with the next reply
    point: Tensor | None = None  # the point [d] of its next gradient, if the server knows it
    due_gradients: int | None = None  # the number of gradients that its next message must have, if the server knows it
    last_gradients: int = 0  # the number in its last message, as an estimate where `due_gradients` is unknown
    last_steps: int = 0  # the number of gradients in its last message that had any
    is_refused: bool = False  # whether it ends because of a bad update
    needs_sums: bool = False  # whether its messages are served with sums over the parts of several servers
    held: Visit | None = None  # the message that waits for these
    visits: int = 0
    reply_bytes: int = 0  # of its last reply
    computed: float = 0.0  # `HostedRun.computed` at its last message, or when it joined
    stamp: int = -1  # `Push.stamp` of its last message; -1: it has sent none

    @property
    def undelivered(self) -> int:
        """How many gradients the worker may have computed for its next message."""
        return self.due_gradients or self.last_gradients or 1


def forms(method: ServerMethod, fragments: Fragments, dtype: torch.dtype, weights: Sequence[str] = ()) -> VisitForms:
    """The forms of the messages of ``method`` for a model of these ``fragments``, whose vector has ``dtype``.

    ``weights`` are the dtypes of its tensors. If all are bfloat16, so are the vectors on the wire.

    Raises ``ValueError`` if a message, or a state of the server, contains anything else than tensors.
    """
    x = torch.zeros(3, dtype=dtype)  # the structure of a message does not depend on the size of the model
    method = method.for_probe(3)
    reply = ParameterServer.start(method, x).join(0)
    w = method.init(reply)
    push = method.push(method.local(w, torch.zeros_like(method.params(w))))
    require_tensors(push, f"{type(method).__name__}: msg")

    def scaled(message: Message, size: int, in_chunks: bool = False) -> Form:
        """The form of ``message`` if its vectors had ``size`` elements."""
        sizes = [torch.empty(size if t.dim() else (), dtype=t.dtype, device="meta") for t in leaves(message)]
        return Form(rebuild(message, sizes), set(weights) == {str(torch.bfloat16)}, in_chunks)

    sizes, has_lengths = fragments.sizes, isinstance(method, ClockedMethod)
    pushes = [scaled(push, size if has_lengths else method.packed(size), is_large(size)) for size in sizes]
    if method.differences:
        lengths = [sum(sizes) if len(t) else 0 for t in leaves(reply) if t.dim()]
        whole = replace(Form.of(reply).with_lengths(lengths), in_chunks=False)
        return VisitForms(pushes, [whole] * len(sizes), whole, has_lengths)
    return VisitForms(pushes, [scaled(reply, size) for size in sizes], scaled(reply, sum(sizes)), has_lengths)


class ServerModel(HostModel):
    """The model of a run with a parameter server, or this host's shard of it, inside of the method's state."""

    def __init__(self, run: HostedRun[WorkerSession]) -> None:
        self._run, self._admission = run, run.admission
        self.server: ParameterServer | None = None
        """The method's server, which has all its states; None until the run has begun."""
        self.handler: Callable[[ServerMethod], Handler] = transaction
        """Makes the function that serves messages, from the run's method: see `ParameterServer.handler`."""
        device = torch.device(run.config.device)
        self.device = None if device.type == "cpu" else device
        """Where the vectors of the states are; None: in main memory, and in blocks if they are large."""
        self.history = run.incarnation_base, 0
        """Identifies the sequence of versions that the model is on: see `Reply.history`."""
        self.first_blocks: list[int] | None = None
        """The digests of version 0, if the method replies with differences."""
        self.unmerged_bytes = 0.0
        """Bytes of the messages since the last `Store`; infinite after a reply. While workers wait for the end of a
        round, short messages are kept, and then merged in one pass."""
        self.lazy_replies: list[Message] = []
        """The replies of the present event that still refer to several vectors of the state, until they are
        computed."""

    @property
    def exists(self) -> bool:
        return self.server is not None

    @property
    def started(self) -> ParameterServer:
        """The `server` of a run that has begun."""
        assert self.server is not None
        return self.server

    def begin(self, x: Tensor) -> None:
        self.server = ParameterServer.start(self._method_for_part(), self._placed(x), self.handler)
        self.history = self.history[0], self.history[1] + 1
        self.first = x.clone() if self._admission.automatic and not is_large(len(x)) else None
        self._prepare_kernels()
        self.first_blocks = block_digests(x, always=True) if self.server.method.differences else None

    def x(self) -> Tensor:
        return self.started.x().cpu()

    @property
    def has_differences(self) -> bool:
        return self.started.method.differences

    @property
    def part(self) -> slice:
        """Where this host's parameters are in a worker's model, if that has one fragment."""
        admission = self._admission
        return admission.model_fragments().slices(*self._run.config.shard)[0] if admission.whole else WHOLE

    def _method_for_part(self) -> ServerMethod:
        """The method that serves this host's part of the model."""
        admission, method = self._admission, self._admission.served
        assert isinstance(method, ServerMethod)
        if admission.whole:
            part = self.part
            method = replaced(method, Grouped, lambda rule: rule.part(part.start, part.stop))
        return method.with_fragments(admission.fragments())

    def _placed(self, tree: Any) -> Any:
        """``tree``, with its tensors where the states are."""
        if self.device is None:
            return in_blocks(tree)
        return rebuild(tree, [t.to(self.device) for t in leaves(tree)])

    def _prepare_kernels(self) -> None:
        if is_large(self._admission.parameters) and self.device is None:
            compiler.prepare(with_codecs=True)

    def is_measured(self, session: WorkerSession) -> bool:
        """Whether the trace gets figures of a worker's next visit: of each one for a small model, else of every
        tenth."""
        return self._admission.parameters <= 100_000 or not session.visits % 10

    def store(self, is_led: bool = False) -> None:
        """Have the new states of a large model computed, by a `Store`.

        That is put off while short compressed messages can be collected, because nobody needs the model: while workers
        wait for the end of a round, or while the run ``is_led`` by a main worker that has the model itself.
        """
        server, admission = self.started, self._admission
        replies, self.lazy_replies = self.lazy_replies, []
        is_short = self.unmerged_bytes < admission.parameters * admission.dtype.itemsize / 2
        is_collecting = (is_led or bool(server.waiting)) and is_short and server.method.compressed
        if is_large(admission.parameters) and not is_collecting:
            waiting, self.unmerged_bytes = [reply for _, reply in server.waiting.values()], 0.0
            states = vectors((server.state, server.own, waiting, replies))
            if due := [v for v in states if v.depth and not v.is_deferred]:
                self._run.emit(Store(due))

    # memory

    @property
    def state_bytes(self) -> int:
        states = () if self.server is None else (self.server.state, self.server.own)
        return sum(t.nbytes for t in leaves(states) if not is_unused(t))

    @property
    def staging_bytes(self) -> int:
        """Bytes of messages and replies that may be under way at once: two that have the whole model, or as many
        fragments as make one model."""
        method = self._admission.method
        return self._run.model_form.bytes * (1 if isinstance(method, ServerMethod) and method.fragments > 1 else 2)

    @property
    def updated_state(self) -> Any:
        return None if self.server is None else self.server.state

    # snapshots

    def lazy_state_dict(self) -> Callable[[], dict[str, Any]]:
        copies = [copy(self.started)]
        copies[0].own, copies[0].seconds = dict(self.started.own), self._run.seconds

        def state_dict() -> dict[str, Any]:
            """The state as if all workers had left: none is joined when the run resumes."""
            server = copies.pop()  # so that only the result keeps the old state alive
            state = tree_map_only(Tensor, _to_save, self._saved(server.state_without_workers()))
            return {"version": server.version, "state": state, "members": list(server.own)}

        return state_dict

    def outline(self) -> dict[str, Any]:
        return {"version": self.started.version, "numbers": self._numbers(self.started.state_without_workers())}

    def load_state_dict(self, saved: dict[str, Any]) -> list[int]:
        method = self._method_for_part()
        self.server = ParameterServer(method, self._restored(method, saved), saved["version"], self.handler)
        self._prepare_kernels()
        return [] if "numbers" in saved else list(saved["members"])  # a guest's copy has none

    def _saved(self, state: Any) -> Any:
        """What a snapshot has of the method's shared ``state``."""
        return leaves(state)

    def _numbers(self, state: Any) -> Any:
        """What an outline has of the method's shared ``state``."""
        return numbers_of(leaves(state))

    def _restored(self, method: ServerMethod, saved: dict[str, Any]) -> Any:
        """The method's shared state in a snapshot."""
        if "numbers" in saved:  # a guest's copy
            first = ParameterServer.start(method, self._placed(saved["x"])).state
            return rebuild(first, with_numbers(leaves(first), saved["numbers"]))
        structure = method.for_probe(3).init_server(torch.zeros(3, dtype=self._admission.dtype))
        # the dtypes differ only if the snapshot has a state in half precision
        tensors = [t.to(like.dtype) for t, like in zip(saved["state"], leaves(structure), strict=True)]
        return self._placed(rebuild(structure, tensors))


def _to_save(t: Tensor) -> Tensor:
    return t.alias() if isinstance(t, Vector) else t.cpu()
