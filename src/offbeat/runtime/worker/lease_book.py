"""A worker's record of each of its minibatches, from the arrival of its lease until it is committed or void."""

from collections import Counter, OrderedDict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from ..protocol.accounts.minibatches import Lease, Opening, PassKey
from ..protocol.accounts.requests import Handback

SHOWN = 32
"""How many examples of a minibatch are listed in a message."""
KEPT = 100
"""How many passes that it has completed a worker reports to a host that may have forgotten them."""


class Stage(Enum):
    """Where a minibatch is. It goes through the first six in this order, unless it comes to one of the last four."""

    QUEUED = auto()
    LOADED = auto()  # a loader has drawn it
    BEGUN = auto()  # the script has it, and the next step uses it
    STEPPED = auto()
    SENT = auto()
    COMMITTED = auto()  # the run's model has it
    POSTPONED = auto()  # it was begun, and the next step does not use it. A later one may.
    SKIPPED = auto()  # see `Handback.skipped`
    FAILED = auto()  # see `Handback.failed`
    VOID = auto()  # nothing that the worker has done with it counts, and the run leases it again


@dataclass
class Share:
    """What a loop over the pass ``key`` has handed to its script, which may have added up numbers about it."""

    key: PassKey
    minibatches: float = 0  # of that pass; a shared step counts by the worker's micro-batches
    skipped: int = 0  # of these
    audited: float = 0  # of these: computed only for audits
    strays: int = 0  # of other passes
    void: int = 0
    whole: float = 0.0  # the minibatches of all workers; 0 if the loop was left early, so that their number is unknown
    calls: Counter[str] = field(default_factory=Counter)  # of `Replica.reduce` since, by name


@dataclass(eq=False, slots=True)
class Ticket:
    """The record of one lease. If the run leases its minibatch again, that gets another."""

    lease: Lease
    stage: Stage = Stage.QUEUED
    share: Share | None = None  # once it is begun
    examples: list[Any] | None = None  # for messages about it


class LeaseBook:
    """The tickets of one worker, until its host knows how they have ended."""

    def __init__(self) -> None:
        self.current_pass: Opening | None = None  # to which the queued tickets belong
        self.drawn_order, self.may_get_more = "", False  # see `Driver.draw`
        self.stepped: list[Ticket] = []  # those of the last step
        self.per_step: float | None = None  # leases, if its steps have another size than the run's minibatches
        self.voidings = 0  # calls of `void`
        self.trained: list[Opening] = []  # see `Handback.trained`
        self.empty: Opening | None = None  # the current pass, if the worker has got no minibatch in it
        self.has_run_out = False  # whether the last `Driver.draw` has found nothing
        self._table = {stage: OrderedDict[Ticket, None]() for stage in Stage}
        self._training: dict[tuple[int, int | None], Opening] = {}  # by series and length: the last pass with a step
        self._completed: deque[Opening] = deque(maxlen=KEPT)  # passes with a step, or without a minibatch
        self._unreported: list[Opening] = []  # those of earlier incarnations

    def at(self, *stages: Stage) -> list[Ticket]:
        return [ticket for stage in stages for ticket in self._table[stage]]

    def move(self, tickets: Iterable[Ticket], stage: Stage) -> None:
        """Bring ``tickets`` to a ``stage``, except void ones."""
        for ticket in tickets:
            if ticket.stage is not Stage.VOID:
                self._table[ticket.stage].pop(ticket, None)
                ticket.stage = stage
                if stage is not Stage.COMMITTED:
                    self._table[stage][ticket] = None
                if ticket.share is not None:
                    ticket.share.void += stage in (Stage.VOID, Stage.FAILED)
                    ticket.share.skipped += stage is Stage.SKIPPED

    def advance(self, stage: Stage, to: Stage) -> list[Lease]:
        """`move` all tickets of a ``stage``. Returns their leases."""
        self.move(tickets := self.at(stage), to)
        return [ticket.lease for ticket in tickets]

    def take(self, stage: Stage) -> list[Lease]:
        """The leases of a last ``stage``, which the host is about to learn."""
        tickets, self._table[stage] = self._table[stage], OrderedDict()
        return [ticket.lease for ticket in tickets]

    def void(self) -> None:
        """Give up each minibatch that is not committed, wherever it is."""
        self.voidings += 1
        self.move(self.at(*Stage), Stage.VOID)

    def rejoin(self) -> None:
        """Begin a new incarnation. Its host has taken all minibatches back, and may know none of the passes."""
        self.void()
        self.take(Stage.VOID)
        self.trained, self._unreported = [*self._training.values()], [*self._completed]

    # passes

    @property
    def undrawn(self) -> int:
        """How many leases of the current pass are left to draw without a request."""
        return len(self._table[Stage.QUEUED])

    @property
    def uncommitted(self) -> int:
        """How many minibatches the script has had whose end the host may not know."""
        return sum(len(self._table[stage]) for stage in Stage if stage not in (Stage.QUEUED, Stage.LOADED, Stage.VOID))

    @property
    def wants_reserve(self) -> bool:
        """Whether a loop would draw leases that arrive now. One that reads ahead takes steps after its last draw."""
        return self.current_pass is not None and not self.has_run_out

    @property
    def may_be_last(self) -> bool:
        """Whether the last step may turn out to be this worker's last one of its pass."""
        return self.current_pass is not None and not self.undrawn

    def open_pass(self, opening: Opening | None) -> None:
        """Draw from this pass from now on."""
        if opening != self.current_pass:
            self.advance(Stage.QUEUED, Stage.VOID)
        self.current_pass = opening

    def close_pass(self, opening: Opening, completed: bool = True) -> None:
        """Stop drawing from a pass. If the loop over it was not ``completed``, those of its minibatches are void that no
        step has used. Nothing is sent here, because the garbage collector may call this method at any time."""
        if not completed:
            for ticket in [ticket for ticket in self.at(Stage.BEGUN) if ticket.lease.key == opening.key]:
                ticket.share = None  # the script has chosen to end its sums there
                self.move([ticket], Stage.VOID)
        elif opening.length is not None and opening in (self.empty, *self._training.values()):
            self._completed.append(opening)
        if self.current_pass == opening:
            self.open_pass(None)

    def add(self, leases: Iterable[Lease], is_of_any_pass: bool = False) -> None:
        """Queue leases that have arrived. Those that were requested for another pass than the current one are void."""
        key = self.current_pass and self.current_pass.key
        for lease in leases:
            self.move([Ticket(lease)], Stage.QUEUED if is_of_any_pass or lease.key == key else Stage.VOID)

    def draw(self) -> Ticket | None:
        """The next queued ticket, which is loaded from now on."""
        if (ticket := next(iter(self._table[Stage.QUEUED]), None)) is not None:
            self.move([ticket], Stage.LOADED)
        return ticket

    # steps

    def begin(self, ticket: Ticket, share: Share | None = None, examples: list[Any] | None = None) -> None:
        """Record that the loop of ``share`` hands a minibatch to its script."""
        ticket.share, ticket.examples = share, examples and examples[: SHOWN + 1]
        self.move([ticket], Stage.BEGUN)
        if share is not None and ticket.lease.key == share.key:
            share.minibatches += 1
        elif share is not None:
            share.strays += 1

    @property
    def last_begun(self) -> Ticket | None:
        return next(reversed(self._table[Stage.BEGUN]), None)

    def step(self) -> None:
        """Record that a step uses the minibatches that were begun."""
        self.stepped = self.at(Stage.BEGUN)
        self.move(self.stepped, Stage.STEPPED)
        if (opening := self.current_pass) is not None:
            self._training[opening.series, opening.length] = opening

    def describe_step(self) -> str:
        """The examples of the last step, as far as they are known, for the end of a message."""
        text = ""
        for lease, examples in [(ticket.lease, ticket.examples) for ticket in self.stepped if ticket.examples][:8]:
            more = ", ..." if len(examples) > SHOWN else ""
            text += f"; {lease} has the examples {', '.join(map(str, examples[:SHOWN]))}{more}"
        return text

    def take_handback(self) -> Handback:
        """Take all that the host does not know yet about this worker's leases and passes. A pass in which the worker
        got no minibatch counts as training once it has stepped in one of the same series and length."""
        finished = [opening for opening in self._unreported if (opening.series, opening.length) in self._training]
        self._unreported = [opening for opening in self._unreported if opening not in finished]
        trained, self.trained = self.trained, []
        return Handback(self.take(Stage.VOID), self.take(Stage.SKIPPED), self.take(Stage.FAILED), trained, finished)
