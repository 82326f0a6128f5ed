"""The kinds of method. The base class of a method says which messages its workers exchange, and when.

A method is a frozen dataclass of hyper-parameters with a few pure handlers. A handler gets states and messages and
returns new ones; it never changes its arguments. It uses no clock, process, file, device or random number generator. A
state is a NamedTuple of tensors, and may contain other such tuples. A message is a tensor or a tuple of tensors.
`loops` has the loop that calls the handlers of each kind.

In the signatures ``w`` is a worker's state, ``s`` the state that a server shares among all workers, and ``own`` the
state that it keeps for one worker. [d] marks a vector with one element for each parameter of the model.
"""

import math
import re
from abc import ABC, abstractmethod
from dataclasses import dataclass, fields, replace
from typing import Any, ClassVar, Literal, NamedTuple, Self, cast

from torch import Tensor

from .descent import SGD, Grouped, Rule
from .fragments import Contiguous, Fragmentation, Fragments, tensors_of
from .problem import UNNAMED, Shapes
from .tree import unused
from .values import replaced, require_kind

Message = Any
"""A tensor, or a tuple of tensors. Its size is the sum of ``numel * element_size``."""
Combining = Literal["sum", "damped", "mean"]
"""How several workers' steps move the model: each in full, each scaled down by how stale it is, or as their mean."""

_DECLARED: dict[str, tuple[tuple[str, ...], bool | None]] = {
    "in_place": (("local", "absorb"), False),
    "passes_gradient": (("local",), None),
    "takes_model": (("init", "params", "local", "push", "pull", "pull_after"), False),
    "averages_all": (("contribute", "group"), False),
    "combines": (("outer",), None),
}
"""The flags that methods declare about their handlers. Each entry has the handlers that the flag describes, and the
value that it gets in a subclass that overrides one of them without declaring the flag again."""


@dataclass(frozen=True)
class Method(ABC):
    """The base class of all methods. Every method has the worker's handlers `init`, `params` and `local`."""

    name: ClassVar[str]
    """The name on the command line. It is derived from the class name (``DanaZero`` becomes ``dana-zero``), unless the
    class sets it: ``class NAGASGD(Master, name="nag-asgd")``."""
    in_place: ClassVar[bool] = False
    """Whether the handlers never use the parameters or the gradient that they have given to the rule's ``step``. A
    script's optimizer may then overwrite both, which saves a copy of a large model. A subclass with its own ``local``
    or ``absorb`` does not inherit this, and may declare it again."""
    passes_gradient: ClassVar[bool | None] = None
    """Whether ``local`` gives the gradient to its rule's ``step`` unchanged, and does not keep it. A script's optimizer
    then steps with the gradients that are in the model. None, as in a subclass with its own ``local``: a trial step
    decides."""
    has_one_model: ClassVar[bool] = False
    """Whether all workers always have the same parameters, without exchanging them. A real run checks that they do."""
    combines: ClassVar[Combining | None] = None
    """How the workers' steps add up. `adaptation` adjusts a script's learning rate and momentum by it. None: it adjusts
    nothing, as for a method with an outer optimizer of its own.
    """

    def __init_subclass__(cls, name: str = "", **kwargs: Any) -> None:
        """Derive the subclass's `name`, and reset the flags in `_DECLARED` whose handlers it overrides."""
        super().__init_subclass__(**kwargs)
        cls.name = name or re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "-", cls.__name__).lower()
        for field, default in list(vars(cls).items()):
            if type(default) is float:  # equal literals of one file are one object, and `Grid` must tell them apart
                setattr(cls, field, default * 1.0)
        for fact, (handlers, otherwise) in _DECLARED.items():
            declarer = next((base for base in cls.__mro__ if fact in vars(base)), cls)
            if any(getattr(cls, handler, None) is not getattr(declarer, handler, None) for handler in handlers):
                setattr(cls, fact, otherwise)

    def horizon(self, gradients: int, workers: int) -> int:
        """The length of a run in steps of its schedules, if ``workers`` workers compute ``gradients`` in total."""
        return max(1, gradients // workers)

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if the method cannot run with ``n`` workers."""

    def for_model(self, d: int, shapes: Shapes) -> Self:
        """The method, set up for a model [d] with tensors of ``shapes``. Raises ``ValueError`` if it does not fit."""
        return self

    def ddp_defaults(self, ranks: int) -> dict[str, Any]:
        """Return other defaults for some fields, by name, for a script that is tuned for DDP with so many ``ranks``."""
        return {}

    def for_rule(self, rule: Rule) -> Method | None:
        """Return a variant with the same messages whose workers step with ``rule``; None if there is none.

        It is called only for a method that has no field for a rule.
        """
        return None

    def moved(self, w: Any, x: Tensor, begins: bool) -> Any | None:
        """The worker's state after its script has set the parameters to ``x`` [d], for example to load or clip weights.

        ``begins`` is True if the next gradient is the first after an average, so that all workers may have made the
        same change. Return None if the method cannot continue from ``x``, for example because the server owns the
        model.
        """
        return None

    def welcome(self, w: Any) -> tuple[Any, Any]:
        """Let a newcomer join a run without a server. It gets its state from a donor, a worker with state ``w``.

        Return the donor's new state and the newcomer's first state.
        """
        return w, w

    @abstractmethod
    def init(self, start: Any) -> Any:
        """The worker's first state. ``start`` is the first model [d], or for a `ServerMethod` the first reply."""

    @abstractmethod
    def params(self, w: Any) -> Tensor:
        """The parameters [d] at which the worker computes its next gradient."""

    @abstractmethod
    def local(self, w: Any, g: Tensor) -> Any:
        """The worker's state after it has computed the gradient ``g`` [d] at ``params(w)``."""


class Descending(NamedTuple):
    """The state of a worker that takes local steps: its parameters, and the state of its optimizer."""

    x: Tensor  # parameters [d]
    rule: Any  # the rule's own state


@dataclass(frozen=True)
class Averageable(Method):
    """A method whose models can be averaged exactly over all workers, and replaced by the result.

    `OuterMethod` requires these handlers of its inner method.
    """

    @abstractmethod
    def pace(self, w: Any) -> tuple[Tensor, Tensor]:
        """The number of steps that the worker has taken, and the sum of their learning rates; both 0-dim."""

    @abstractmethod
    def slots(self, w: Any) -> tuple[Tensor, ...]:
        """The vectors [d] that the worker's descent rule keeps, such as momentum."""

    @abstractmethod
    def with_slots(self, w: Any, slots: tuple[Tensor, ...]) -> Any:
        """The state with ``slots`` in place of the vectors that `slots` returns."""

    @abstractmethod
    def restart(self, w: Any) -> Any:
        """The state with the rule's slots reset. Schedules continue."""

    @abstractmethod
    def share(self, w: Any) -> Message:
        """The worker's contribution to an exact average over workers."""

    @abstractmethod
    def average(self, mean: Message) -> Tensor:
        """The averaged parameters [d], given the ``mean`` of the workers' contributions from `share`."""

    @abstractmethod
    def load(self, w: Any, x: Tensor) -> Any:
        """The state with the parameters ``x`` [d]. Used when all workers get the same parameters."""

    def shift(self, w: Any, x: Tensor) -> Any:
        """The state with the parameters ``x`` [d]. Used when only this worker gets them.

        A number whose sum over all workers is conserved, such as the weight of push-sum, must stay as it is.
        """
        return self.load(w, x)


@dataclass(frozen=True)
class RuleMethod(Averageable):
    """A method whose workers take local steps with a descent `Rule`. Its states have at least the fields of
    `Descending`."""

    in_place = passes_gradient = True
    combines: ClassVar[Combining | None] = "mean"
    """Workers that take local steps combine them by averaging, whichever messages they exchange."""
    rule: Rule = SGD(0.05, momentum=0.9, nesterov=True)
    """The descent rule that applies each gradient to the parameters. Its schedules count this worker's steps."""

    def __post_init__(self) -> None:
        require_kind(self, "rule", Rule, "SGD(0.05)")

    def init(self, start: Tensor) -> Any:
        return Descending(start, self.rule.init(start))

    def params(self, w: Any) -> Tensor:
        return cast(Tensor, w.x)

    def local(self, w: Any, g: Tensor) -> Any:
        rule, x = self.rule.step(w.rule, self.params(w), g)
        return w._replace(x=x, rule=rule)

    def pace(self, w: Any) -> tuple[Tensor, Tensor]:
        return w.rule.step, w.rule.rates

    def with_pace(self, w: Any, steps: Tensor, rates: Tensor) -> Any:
        """The state with ``steps`` and ``rates`` in place of the numbers that `pace` returns."""
        return w._replace(rule=w.rule._replace(step=steps, rates=rates))

    def slots(self, w: Any) -> tuple[Tensor, ...]:
        return self.rule.slots(w.rule)

    def with_slots(self, w: Any, slots: tuple[Tensor, ...]) -> Any:
        return w._replace(rule=self.rule.with_slots(w.rule, slots))

    def restart(self, w: Any) -> Any:
        return w._replace(rule=self.rule.restart(w.rule))

    def share(self, w: Any) -> Message:
        return w.x

    def average(self, mean: Message) -> Tensor:
        return cast(Tensor, mean)

    def load(self, w: Any, x: Tensor) -> Any:
        return w._replace(x=x)

    def moved(self, w: Any, x: Tensor, begins: bool) -> Any | None:
        return self.shift(w, x)


@dataclass(frozen=True)
class Local(RuleMethod):
    """One worker with a descent rule and no messages: the baseline, and the inner method of others.

    Examples:
        >>> method = ob.Local(ob.Adam(lr=0.1))
        >>> run = ob.simulate(method, ob.tasks.Quadratic(), ob.Cluster(workers=1), gradients=200)
        >>> run.figures["loss"] < run.trace[0].loss
        True
    """

    def check(self, n: int) -> None:
        if n != 1:
            raise ValueError(
                f"{type(self).__name__} on {n} workers: it sends no messages; use one worker, or take LocalSGD"
            )


@dataclass(frozen=True)
class ServerMethod(Method):
    """Workers that exchange messages with one parameter server, each at its own pace.

    A worker computes gradients, sends the message from `push`, and passes the reply to `pull`. One such exchange is a
    *visit*. The server handles one message at a time. It keeps a state ``s`` that all workers share, and a state
    ``own`` for each worker; a handler gets ``s`` and the ``own`` of the visiting worker. Schedules count the gradients
    of all workers, even if the workers apply the learning rate themselves, so that slow and new workers use the same
    learning rate as the others. Methods that count differently override `horizon`.
    """

    period: ClassVar[int] = 1
    """Gradients between two exchanges of the same parameters. A method that allows more than 1 makes it a field."""
    fragments: ClassVar[int] = 1
    """Number of parts of the model that are exchanged in turn. Only the first reply contains the whole model: the
    vectors of any other message, and of the reply to it, are as long as one fragment."""
    fragmentation: ClassVar[Fragmentation] = Contiguous()
    """How the model is divided into fragments. A method that needs the names or sizes of the model's tensors makes it a
    field. Engines set that field to the `Fragments` of the model before a run, and handlers get them from `divide`."""

    def divide(self, d: int, shapes: Shapes = UNNAMED) -> Fragments:
        """The fragments of a model [d] with tensors of ``shapes``. Raises ``ValueError`` if it cannot be divided."""
        fragments = self.fragmentation.divide(tensors_of(shapes, d), self.fragments)
        if fragments is not self.fragmentation and (len(fragments.sizes) != self.fragments or not fragments.cover(d)):
            raise ValueError(
                f"{self.fragmentation!r} makes {fragments!r}: it must make {self.fragments} fragments, which have each "
                f"of the {d:,} parameters once"
            )
        return fragments

    def with_fragments(self, fragments: Fragments) -> Self:
        """The method, set up for a model that is divided into ``fragments``: see `fragmentation`."""
        has_field = any(field.name == "fragmentation" for field in fields(self))
        return replace(self, fragmentation=fragments) if has_field else self  # type: ignore[call-arg]

    def for_model(self, d: int, shapes: Shapes) -> Self:
        return self.with_fragments(self.divide(d, shapes))

    def for_probe(self, d: int) -> Self:
        """Return the method set up for a small test vector [d] without named tensors, to learn the structure of its
        states."""
        method = replaced(self, Grouped, lambda rule: replace(rule, spans=()))
        return method.with_fragments(Contiguous().divide(tensors_of(UNNAMED, d), self.fragments))

    def fragment(self, msg: Message) -> int:
        """The index of the fragment that a worker's message contains. It must follow from the 0-dim tensors."""
        return 0

    additive: ClassVar[bool] = False
    """Whether a worker's message has exactly one vector, which is a gradient or a change of the parameters. What a
    lossy codec drops from such a message can be added to the next one."""
    takes_model: ClassVar[bool] = False
    """Whether a reply begins with the worker's next parameters, and `pull` does not read the previous ones. A large
    reply is then written straight into the script's model. A subclass with its own worker handlers does not inherit
    this."""

    def packed(self, size: int) -> int:
        """The length of each vector in a worker's message for ``size`` parameters. Compression changes it."""
        return size

    @property
    def compressed(self) -> bool:
        """Whether `packed` changes the length of messages."""
        return self.packed(1001) != 1001  # some codecs keep even lengths

    differences: ClassVar[bool] = False
    """Whether a reply may contain changes to the parameters that the worker holds, instead of the parameters
    themselves. All replies have the structure and dtypes of the first one, but their vectors may have any length, and
    are not rounded in transit."""

    def held(self, w: Any) -> tuple[int, Tensor] | None:
        """The version of the server's model that the worker holds, and that model [d]; None if it holds no usable one.

        A worker that joins again, or asks for the `master`, then gets only the changes since that version. The model
        must be what `master` returned at that version. Version 0 is the initial model.
        """
        return None

    def shortened(self, s: Any, reply: Message, version: int) -> Message:
        """The first ``reply``, shortened for a worker that holds this ``version`` of the server's model: see `held`."""
        return reply

    def completed(self, reply: Message, x: Tensor) -> Message:
        """Undo `shortened`: the full first reply, from the short ``reply`` and the model ``x`` [d] of the worker."""
        return reply

    @property
    def elementwise(self) -> bool:
        """Whether an engine may call `serve` block by block. The vectors of all states and messages are then as long
        as the model, and the shared state does not depend on time."""
        return self.fragments == 1 and not self.compressed and not self.timed

    @property
    def divisible(self) -> bool:
        """Whether the model may be divided among several servers, each of which decides by itself when to reply."""
        return not self.compressed

    def horizon(self, gradients: int, workers: int) -> int:
        return gradients

    def length(self, w: Any) -> int:
        """The number of gradients that the worker computes before its next push. The server may set it in a reply."""
        return self.period // self.fragments

    def counted(self, w: Any, tokens: float) -> Any | None:
        """The worker's state after counting ``tokens``, the tokens or examples of the gradient that `local` gets next.

        It is called only if the script or the problem counts them. Return None if the method has no use for them.
        """
        return None

    @abstractmethod
    def push(self, w: Any) -> Message:
        """The message that the worker sends after its last gradient before an exchange."""

    @abstractmethod
    def pull(self, w: Any, reply: Message) -> Any:
        """The worker's state after it has received the server's ``reply``, which is None if the method is `late`."""

    def pull_after(self, w: Any, msg: Message, reply: Message) -> Any:
        """The form of `pull` that the loop calls. It also gets the ``msg`` that `push` made from ``w``, so that a
        method that needs its message again does not have to compute it twice."""
        return self.pull(w, reply)

    @abstractmethod
    def init_server(self, x: Tensor) -> Any:
        """The shared state of a run that starts at ``x`` [d], before any worker has joined."""

    @abstractmethod
    def admit(self, s: Any) -> tuple[Any, Any, Message]:
        """Add a worker. Return the new shared state, the worker's ``own``, and the first reply, which `init` gets."""

    @abstractmethod
    def leave(self, s: Any, own: Any) -> Any:
        """Remove a worker that has left or crashed. Return the shared state without what ``own`` contributed to it.

        A worker that joins again is admitted like a new one.
        """

    @abstractmethod
    def serve(self, s: Any, own: Any, msg: Message) -> tuple[Any, Any, Message]:
        """Handle a worker's message ``msg``. Return the new shared state, the worker's new ``own``, and the reply.

        If the method is `elementwise`, each element of the results may depend only on that element of the inputs and on
        `sums`.
        """

    def sums(self, s: Any, own: Any, msg: Message) -> tuple[Tensor, ...]:
        """Sums over all parameters that `serve` needs, such as a squared norm; 0-dim each, in float64 if possible.

        An engine that holds the model in parts calls this for each part, and passes the totals to `serve`. A method
        with such sums therefore defines ``serve(self, s, own, msg, *sums)``. If it gets no ``sums``, the vectors are
        whole, and it computes the sums itself. `Master` is an example.
        """
        return ()

    @property
    def has_sums(self) -> bool:
        """Whether `serve` needs `sums`. By default it does if the method defines them."""
        return type(self).sums is not ServerMethod.sums

    late: ClassVar[int] = 0
    """Number of gradients that a worker computes before it uses a reply, so that computation and exchange overlap. If
    it is above 0, `pull` gets None right after the push, and `arrived` gets the reply after ``late`` gradients, but
    always before the next push."""
    overtime: ClassVar[int] = 0
    """The maximum number of extra gradients that a worker computes instead of waiting for an overdue `late` reply. Its
    next push is postponed by the same number of gradients."""

    def arrived(self, w: Any, reply: Message) -> Any:
        """The worker's state after a `late` reply has arrived, for which `pull` got None."""
        return w

    hands_in: ClassVar[bool] = False
    """Whether a worker whose script has ended sends a last message for each fragment: see `parting`."""

    def parting(self, w: Any) -> Any:
        """The state from which `push` makes a last message. It gets no reply, so `pull` is then called with None."""
        return w

    gated: ClassVar[bool] = False
    """Whether the server may hold back a reply until `ready` returns True."""

    def ready(self, s: Any, own: Any, clock: int, slowest: int) -> bool:
        """Whether the worker's reply may be sent now. It is called again after each change of the shared state.

        ``clock`` is the number of this worker's visits, and ``slowest`` the least such number of all workers. A
        newcomer starts with ``slowest``.
        """
        return True

    def refresh(self, s: Any, own: Any, reply: Message) -> tuple[Any, Message]:
        """Update a ``reply`` that was held back. Return the worker's new ``own`` and the reply to send.

        It is called just before the reply is sent, if the shared state may have changed since the reply was made.
        """
        return own, reply

    timed: ClassVar[bool] = False
    """Whether the shared state also changes with time, by `due` and `elapse`."""

    def due(self, s: Any) -> float:
        """The time at which the shared state changes next without a visit, in seconds since the start; inf: never."""
        return math.inf

    def elapse(self, s: Any, seconds: float) -> Any:
        """The shared state ``seconds`` after the start of the run.

        It is called whenever a worker visits, joins or leaves, and at the time that `due` returns.
        """
        return s

    @abstractmethod
    def master(self, s: Any) -> Tensor:
        """The model [d] that is evaluated and saved: the server's own parameters, without any look-ahead."""

    def measure(self, s: Any, own: Any, msg: Message) -> dict[str, Tensor]:
        """The method's own metrics for the trace, by name; 0-dim each. It is called before `serve` handles ``msg``."""
        return {}


class Oracle(NamedTuple):
    """The state of a worker that only computes gradients at the parameters that it is sent."""

    x: Tensor  # parameters last received [d]
    g: Tensor  # gradient computed there [d]


@dataclass(frozen=True)
class GradientServer(ServerMethod):
    """A server method whose workers only compute gradients. A subclass defines only the server's handlers."""

    additive = takes_model = True
    combines: ClassVar[Combining | None] = "sum"
    """Unless a subclass says otherwise, its server applies each gradient in full."""

    def init(self, start: Tensor) -> Oracle:
        return Oracle(start, unused(start))

    def params(self, w: Oracle) -> Tensor:
        return w.x

    def local(self, w: Oracle, g: Tensor) -> Oracle:
        return Oracle(w.x, g)

    def push(self, w: Oracle) -> Tensor:
        return w.g

    def pull(self, w: Oracle, reply: Tensor) -> Oracle:
        return Oracle(reply, unused(reply))  # the old gradient is no longer needed, and its memory becomes free

    def caveat(self, rule: Rule) -> str:
        """Return a warning for a user whose optimizer has the settings of ``rule``; usually an empty string."""
        return ""

    def for_optimizer(self, rule: Grouped) -> GradientServer:
        """The method that `ServerOptimizer` runs with the settings of ``rule``; usually this one.

        It is a `Master`, or has the fields ``lr``, ``momentum`` and ``weight_decay``, and a shared state with ``x`` and
        ``step``. Raises ``ValueError`` if the method cannot use ``rule``; the message names one that can.
        """
        raise ValueError(
            f"{type(self).__name__} has its own update rule and takes no optimizer: leave it out, or take DanaGA"
        )


def only_sends_gradients(method: Method) -> bool:
    """Whether a worker of ``method`` sends each gradient as it is, and takes the reply as its next parameters."""
    handlers = "init", "params", "local", "push", "pull"
    is_plain = all(getattr(type(method), name, None) is getattr(GradientServer, name) for name in handlers)
    return isinstance(method, GradientServer) and is_plain and not method.late
