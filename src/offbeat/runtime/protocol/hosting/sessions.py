"""The states that a worker has at its host, and the frames that it may send in each."""

import math
from collections import deque
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

from torch import Tensor

from ...._base.formats import Corrupt
from ....tensors.description import TensorChange
from ....tensors.tensor_bytes import Digest
from ..config import RunConfig
from ..wire import frames as f
from ..wire.events import Link
from ..wire.progress import TransferProgress


class State(Enum):
    """The state of a worker at its host. The values are used in log messages."""

    CONNECTED = "has not sent its Hello"
    STAYING = "waits for the end of the run"
    QUEUED = "waits until the run has its model"
    JOINING = "sends what its Welcome requests"
    SUPPLYING = "sends frozen parameters for another worker"
    ENDING = "waits for the other workers, or saves the result"
    CALLING = "waits for another peer to take its call"
    # workers of a server
    COMPUTING = "computes"
    PUBLISHING = "sends its weight delta"
    HELD = "has not asked for the sums of its message"
    SUMMING = "adds up the sums of all servers"
    WAITING = "waits for its reply"
    # peers
    ENTERING = "has not sent its Enter"
    FOUNDING = "waits for the other workers of the first round"
    STARTING = "waits for a state to begin with"
    TRAINING = "is in a span of rounds"
    ARRIVED = "waits for the end of its round"
    LATE = "is left out of its round"
    AVERAGING = "waits for an average"
    DONE = "has ended its loop"
    GONE = "is disconnected"


Kinds = frozenset[type[f.Frame]]
KEPT = 50
"""How many `moments` of a session give its pace."""
ANYTIME: Kinds = frozenset({f.Heartbeat, f.Refused})
ANSWERS: Kinds = frozenset({f.ExtendJob})
"""What the main worker sends from another thread, whatever its script is waiting for."""
JOINED: Kinds = ANYTIME | {f.Progress, f.Leaving, f.StateTensor, f.SetValues}
SHARED: Kinds = frozenset({f.Publish, f.PieceTaken, f.Jobs, f.GradientPiece, f.JobDone, f.JobClaim, f.PartTaken})
WITH_MODEL: Kinds = JOINED | {f.Model, f.CommonState}
DUE: dict[State, Kinds] = {
    State.CONNECTED: ANYTIME | {f.Hello, f.AskBuffers, f.OfferState, f.StateTensor, f.AwaitEnd, f.AskRelay, f.TakeCall},
    State.STAYING: ANYTIME,
    State.QUEUED: ANYTIME,
    State.JOINING: ANYTIME | {f.StateTensor, f.StateTaken, f.Model},
    State.SUPPLYING: ANYTIME | {f.StateTensor},
    State.ENDING: ANYTIME | {f.AwaitEnd, f.AskModel, f.AskHost, f.SetValues, f.StateTensor},
    State.CALLING: frozenset(),
    State.COMPUTING: JOINED | SHARED | ANSWERS | {f.Push, f.AskModel, f.AskHost, f.Model},
    State.PUBLISHING: ANYTIME | ANSWERS | {f.WeightDeltaPiece},
    State.HELD: ANYTIME | {f.AskSums},
    State.SUMMING: ANYTIME | {f.Sums},
    State.WAITING: ANYTIME | ANSWERS | {f.PieceTaken, f.PartTaken},
    State.ENTERING: JOINED | {f.Enter},
    State.FOUNDING: JOINED | {f.BeginRound, f.DonorLost},
    State.STARTING: JOINED | {f.BeginRound, f.DonorLost},
    State.TRAINING: WITH_MODEL | {f.BeginRound, f.AskAverage, f.Averaged, f.AskHost, f.StepsEnded},
    State.ARRIVED: ANYTIME | {f.Averaged},
    State.LATE: WITH_MODEL | {f.StepsEnded, f.Enter, f.Averaged, f.AskHost},
    State.AVERAGING: ANYTIME | {f.Averaged},
    State.DONE: JOINED | {f.Model, f.Averaged},
    State.GONE: frozenset(),
}
"""The frames that a worker may send in each state."""


@dataclass(eq=False)
class ArrivingTensor:
    """A frozen parameter or a buffer of which some parts have arrived."""

    number: int  # its index in `StateAccount.entries`
    digest: Digest
    change: TensorChange | None = None  # `StateTensor.change`
    size: int = 0  # bytes so far
    parts: list[Tensor] = field(default_factory=list)  # empty if they go to a vault
    lost: bool = False  # whether the vault has failed to take a part


@dataclass(eq=False)
class Session:
    """A connection to a host: one incarnation of a worker, or a process that has not joined yet."""

    link: Link
    is_local: bool  # see `Opened.is_local`
    last_received: float  # time of the last frame, or part of one
    state: State = State.CONNECTED
    wire: float = 0.0  # `Received.wire` of its last frame
    worker: int = -1  # -1 before its `Hello` is accepted
    incarnation: int = 0
    process: str = ""  # `Hello.process`
    hello: f.Hello | None = None
    first: bool = False  # whether it is still to send the first model of the run
    guess: Tensor | None = None  # until then, the host's own weights [d]: see `Welcome.blocks`
    missing_entries: set[int] = field(default_factory=set)  # those that it is still to send: see `Welcome.requested`
    sealed: set[int] = field(default_factory=set)  # those that it cannot send: see `StateAccount.sealed`
    arrival: ArrivingTensor | None = None  # the entry that it is sending
    transfer: TransferProgress | None = None  # of the requested entries, for the log
    transferred: int = 0  # bytes of them so far
    unsent: deque[tuple[int, int]] = field(default_factory=deque)  # parts of `Welcome.provided`: entry and offset
    inherited: dict[int, Tensor] = field(default_factory=dict)  # the bytes of those that training has changed
    untaken: int = 0  # parts that were sent, and not answered by `StateTaken`
    failed_supplies: int = 0  # how often it has not sent what an `AskState` requests
    supplier: int = -1  # the worker whose separate connection this is, after `OfferState`
    ender: int = -1  # likewise after `AwaitEnd`
    stage: str = ""  # `AwaitEnd.stage`, until it is answered
    buffers: tuple[f.AskBuffers, dict[int, Tensor]] | None = None  # its request, and the buffers that have arrived
    lag: int = 0  # at its last gradient, see `trace.Event`; likewise `gap`
    gap: float = math.nan
    losses: deque[float] = field(default_factory=lambda: deque(maxlen=20))  # its last ones
    moments: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=KEPT))  # (seconds, gradients so far)
    computing: bool = False  # `Heartbeat.computing`
    last_active: float = 0.0  # seconds of the run at its last transfer, or at its last step that is not reported yet
    quiet: float = 0.0  # seconds without a gradient that were logged last: see `Records.log_quiet`
    first_step: int = 0  # the worker's gradients when its process first joined
    joins: int = 1  # how many incarnations the worker has had, with this one
    failures: int = 0  # minibatches that have failed at it since its last used one, minus those that have failed twice
    outline: dict[tuple[str, ...], Any] = field(default_factory=dict)  # the `snapshot.Entries` that it has
    outlined_at: float = -math.inf  # when it got them
    report: f.Progress | None = None  # belongs to the next frame
    warning: str = ""  # for the worker's log, sent when it next opens a pass

    @property
    def undelivered(self) -> int:
        """How many gradients it may have begun and not delivered. Its other minibatches are only loaded in advance."""
        return 1

    @property
    def keeps_copy(self) -> bool:
        """See `Hello.keeps_copy`."""
        return self.hello is not None and self.hello.keeps_copy

    @property
    def name(self) -> str:
        worker = max(self.worker, self.supplier, self.ender)
        return f"worker {worker}" if worker >= 0 else str(getattr(self.link, "name", "a process"))

    def require(self, valid: bool, action: str) -> None:
        """Raise `Corrupt` unless ``valid``. ``action`` is what the worker has done, such as "sends Push"."""
        if not valid:
            raise Corrupt(
                f"{self.name} {action} (state: {self.activity()}): its connection is closed, and it may join again"
            )

    def activity(self) -> str:
        """What the worker does, as far as the host knows, for a message."""
        return str(self.state.value)

    def take_report(self) -> f.Progress:
        """The `Progress` that belongs to the present frame; an empty one if none was sent."""
        report, self.report = self.report, None
        return report or f.Progress()


def is_near(session: Session, config: RunConfig) -> bool:
    """Whether a worker shares memory with its host."""
    return session.is_local and config.transport != "tcp"
