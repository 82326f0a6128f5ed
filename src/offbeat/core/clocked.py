"""`ClockedMethod`: the interface between engines and a server method whose workers end their rounds by the clock.

`AddedMoves`, the method of whole steps, implements it.
"""

import math
from abc import abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, cast

from torch import Tensor

from .descent import Rule, Tempo
from .lr import local_rule
from .method import Local, Message, ServerMethod
from .units import NO_STEPS, Steps

Action = Literal["step", "overlap", "push", "wait"]
"""What a worker does next: take a step; take a step and then look for its reply; send its message; wait for the
reply."""
Applied = Literal["all", "part"]
"""How much of a worker's steps its server has: see `ClockedMethod.applied`."""


class Ahead(NamedTuple):
    """The numbers of steps that a worker expects to take, so that it can get its minibatches in advance."""

    rest: int  # the steps until its next message
    exchange: int  # the steps from a message to its reply, with a margin
    round: int  # the steps from one reply to the next
    pace: float  # its share of the steps of all workers


class Extent(NamedTuple):
    """The size of a worker's update, by which the host recognises one that faulty hardware has computed."""

    norm: float  # the Euclidean norm of the update, at its full weight; nan: unknown
    steps: float  # the number of steps in the update
    has_edits: bool = False  # whether its script has changed the parameters itself


class Standby(NamedTuple):
    """The figures that explain to the user why a run is faster without a worker. Times are seconds, and 0 if
    unknown."""

    workers: int  # the number of workers that take part
    fastest: float  # the time of a step of the fastest of them
    step: float  # the time of a step of this worker
    exchange: float  # the time of the longest exchange, among those workers and this one
    bottleneck: int  # what limits that exchange, by its number in a trace
    steps: int = 0  # the steps of the whole run, if those are too few for a further worker; else 0


class Costs(NamedTuple):
    """What an engine has measured of one exchange: a worker's last reply, and the message that has followed it.

    A `ClockedMethod` plans its rounds from these numbers.
    """

    bytes: float  # the size of the reply and the message together
    wire: float  # seconds for which these were crossing the link, without latency and without waits for a processor
    worker: float  # seconds for which the worker was decoding that reply and encoding the message
    host: float  # seconds for which the server was computing in its last round, for all workers
    total: Steps = NO_STEPS  # the steps of the whole run; 0: unknown
    crowding: float = 0.0  # the share of its time without a core, when the worker was ready to run; 0: unknown
    earlier: Steps = NO_STEPS  # the steps in the script's checkpoint from which the run has begun; not in a trace
    was_held: bool = False  # whether the worker has had to wait for minibatches in between; not in a trace

    def figures(self) -> dict[str, float]:
        """Return the costs as named numbers for the message's event in a trace."""
        return {f"cost_{name}": float(value) for name, value in zip(TRACED_COSTS, self.cleaned(), strict=False)}

    @classmethod
    def of(cls, figures: Mapping[str, float]) -> Costs | None:
        """Read the costs from the ``figures`` of a trace's event; None if it has none."""
        values: list[Any] = [figures.get(f"cost_{name}", math.nan) for name in TRACED_COSTS]
        return None if any(map(math.isnan, values)) else cls(*values)

    def cleaned(self) -> Costs:
        """The costs with 0 in place of each number that is negative or not finite."""
        return Costs._make(value if 0 <= value < math.inf else 0.0 for value in self)


TRACED_COSTS = "bytes", "wire", "worker", "host", "minibatches", "crowding"
"""The first fields of `Costs`, as traces name them."""


@dataclass(frozen=True)
class ClockedMethod(ServerMethod):
    """A server method whose workers take local steps for a set time, and may keep training during an exchange.

    The loop has no state of its own: it does what `action` returns. An engine may therefore replace the loop by a new
    one whenever it waits for a gradient. `pull` is called with None right after a push, and `arrived` is called with
    the reply. The vectors of a message may have any length, as long as the message is no larger than one whose vectors
    are all as long as the model. States may contain plain numbers, because the method makes its own snapshots.

    A worker may *stand by*: it sends its last messages as if it left, but stays joined, and takes no step while its
    server gives a reason (`standby`). Then it goes on with `returning`.
    """

    gated = timed = differences = hands_in = True
    late = 1

    @property
    def most_bits(self) -> float | None:
        """The most bits per parameter that the user allows in a message; None if there is no limit."""
        return None

    def admit_near(self, s: Any) -> tuple[Any, Any, Any]:
        """`admit` for a worker that shares memory with the server, so that the size of its messages hardly matters."""
        return self.admit(s)

    def admit_inviting(self, s: Any) -> tuple[Any, Any, Any]:
        """`admit_near` in a run that has invited other machines, which may join before this worker's first message."""
        return self.admit_near(s)

    def reply_unpacker(self, w: Any, msg: Message) -> Callable[[Message], Message]:
        """Return a pure function that decodes the reply to ``msg``, the message that `push` has made from ``w``.

        An engine may call that function while the worker trains, so it must not refer to the worker's parameters.
        `arrived` takes its result in place of the reply, and then has less to do.
        """
        return lambda reply: reply

    def message_unpacker(self, s: Any) -> Callable[[Message], Message]:
        """Return a function that decodes the next message to the server. An engine may call it while the message
        arrives.

        `serve` and `measure` take its result in place of the message, even if the state has changed by then.
        """
        return lambda msg: msg

    def extent(self, own: Any, msg: Message) -> Extent:
        """Measure the update in ``msg``, a result of `message_unpacker`, so that an engine can refuse an absurd one."""
        return Extent(math.nan, 0.0)

    def behind(self, w: Any) -> list[Tensor]:
        """The vectors of ``w`` that only exchanges use. An engine may compute them while the worker trains."""
        return []

    def unshortened(self, w: Any) -> Any:
        """Record in ``w`` that the worker's optimizer may keep its full momentum, instead of following `Tempo.size`."""
        return w

    def informed(self, s: Any, own: Any, costs: Costs) -> Any:
        """Record the ``costs`` of a worker's message in the shared state. It is called before `serve` gets that
        message."""
        return s

    def applied(self, own: Any) -> Applied:
        """Tell whether `serve` has applied "all" or only a "part" of the steps in this worker's last message.

        With "part", compression has held the rest back for later messages, and the run reports it if these never come.
        """
        return "all"

    def flushing(self, w: Any, is_read: bool) -> Any:
        """Prepare a worker to exchange what codecs have held back, once it has the last result of its pass.

        If the `action` of the returned state is "push", a message without steps follows. ``is_read`` says that the
        script has asked for the run's model.
        """
        return w

    def is_flushed(self, w: Any) -> bool:
        """Whether the worker has nothing left to send. One that leaves sends messages until then: see `parting`."""
        return self.is_sent(w)

    def detached(self, w: Any) -> Any:
        """The state of a worker in a run with shared steps. It sends no message, keeps no vector for one, and steps as
        if it were alone."""
        return w

    def alone(self, w: Any) -> tuple[Local, Any]:
        """Return a `Local` method that takes the steps of a worker in the `detached` state ``w``, and its state.

        `following` accepts that state too.
        """
        lone = Local(cast(Rule, local_rule(self)).at_tempo(self.tempo(w)))
        return lone, lone.init(self.params(w))

    def adopted(self, s: Any, x: Tensor, steps: int) -> Any:
        """Give a server without workers the model ``x`` [d], which further ``steps`` have trained, and begin its next
        `round`."""
        return self.restored(self.saved(s) | {"x": x, "version": self.round(s) + 1})

    @abstractmethod
    def following(self, w: Any, reply: Message) -> Any:
        """Return a state whose `held` model is that of a `completed` first ``reply``. A detached worker reads the model
        so."""

    @abstractmethod
    def may_stand_by(self, w: Any) -> bool:
        """Whether the worker's last reply has told it to stand by."""

    @abstractmethod
    def insisting(self, w: Any, insists: bool) -> Any:
        """Record in ``w`` whether the worker ``insists`` on taking part, for example because it has data of its own."""

    @abstractmethod
    def returning(self, w: Any) -> Any:
        """The state of a worker that has stood by. Its next message is empty, and gets a reply at once."""

    @abstractmethod
    def most_workers(self, total: float, position: float) -> int:
        """How many workers a run of ``total`` steps can use at a ``position``. An unknown total is 0."""

    def stands_by(self, s: Any, own: Any) -> bool:
        """Whether `standby` has a reason. A method may answer this faster."""
        return self.standby(s, own) is not None

    @abstractmethod
    def standby(self, s: Any, own: Any) -> Standby | None:
        """Why a worker is to stand by now; None if it is not."""

    @abstractmethod
    def probed(self, s: Any, own: Any, step: float) -> Any:
        """Record that a worker, which has stood by since it joined, needs ``step`` seconds for a step."""

    @abstractmethod
    def round(self, s: Any) -> int:
        """The number of the server's present round."""

    @abstractmethod
    def plan(self, s: Any) -> dict[str, Any]:
        """Return the server's decisions for the present round, as values for JSON. A trace records them for replays."""

    @abstractmethod
    def saved(self, s: Any) -> dict[str, Any]:
        """Return what a snapshot stores of a shared state without workers: the model ``x``, other vectors, plain
        values."""

    @abstractmethod
    def restored(self, saved: Mapping[str, Any]) -> Any:
        """Make a shared state from the result of `saved`. In a guest's copy of a run, ``x`` is the only vector."""

    @abstractmethod
    def action(self, w: Any) -> Action:
        """What the worker does next."""

    @abstractmethod
    def spent(self, w: Any, computed: float, waited: float) -> Any:
        """The worker's state after it has ``computed`` its next gradient and ``waited`` before that, in seconds."""

    @abstractmethod
    def hurried(self, w: Any) -> Any:
        """The state of a worker that ends its round now, and takes no step until it has the round's result."""

    @abstractmethod
    def is_sent(self, w: Any) -> bool:
        """Whether the worker has neither taken a step nor changed its parameters since its last message."""

    @abstractmethod
    def ahead(self, w: Any) -> Ahead:
        """The numbers of steps for which the worker will need minibatches."""

    @abstractmethod
    def tempo(self, w: Any) -> Tempo:
        """How the worker's next step differs from a plain step of its rule. A script's optimizer follows it too."""
