"""A worker's record of each of its minibatches, from the arrival of its lease until it is committed or void.

Workers do not divide the data among themselves in advance. The host *leases* each minibatch to one worker, which keeps
a `Ticket` for it. The minibatch is *committed* once the run's model has its gradient. If the worker's steps are lost
before that, it is *void*, and the host leases it again.
"""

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
"""How many of its completed passes a worker remembers, to report them to a host that may have forgotten them."""


class Stage(Enum):
    """How far a minibatch has come.

    It goes through the first six stages in order, unless it turns off to a later one.
    """

    QUEUED = auto()  # its lease has arrived
    LOADED = auto()  # a loader has drawn it
    BEGUN = auto()  # the script has it, and the next step uses it
    STEPPED = auto()  # a step has used it, and is not sent yet
    SENT = auto()  # that step is on its way to the host
    COMMITTED = auto()  # the run's model has it
    POSTPONED = auto()  # it was begun, and the next step does not use it. A later one may.
    SKIPPED = auto()  # it was begun, and has led to no step: see `Handback.skipped`
    FAILED = auto()  # its gradient was not finite: see `Handback.failed`
    VOID = auto()  # nothing that the worker has done with it counts, and the run leases it again


@dataclass
class Share:
    """Counts the minibatches that one loop over the pass ``key`` has handed to this worker's script.

    The script may have added up numbers about them, such as losses. These counts say what part of the pass such a sum
    covers.
    """

    key: PassKey
    minibatches: float = 0  # from that pass; a shared step counts in proportion to this worker's micro-batches
    skipped: int = 0  # how many of those the script has skipped
    audited: float = 0  # how many of those were computed only for audits
    strays: int = 0  # minibatches that belong to other passes
    void: int = 0  # minibatches that have become void or have failed since the script got them
    whole: float = 0.0  # the minibatches of all workers; 0 if the loop was left early, so that their number is unknown
    calls: Counter[str] = field(default_factory=Counter)  # calls of `Replica.reduce` since the loop, by name


@dataclass(eq=False, slots=True)
class Ticket:
    """A worker's record of one leased minibatch. If the run leases that minibatch again, it gets a new ticket."""

    lease: Lease
    stage: Stage = Stage.QUEUED
    share: Share | None = None  # of the loop that has handed it to the script
    examples: list[Any] | None = None  # its first examples, which a message names if its gradient fails


class LeaseBook:
    """Holds the tickets of one worker by their `Stage`, until the host knows how each has ended.

    It sends nothing itself.
    """

    def __init__(self) -> None:
        self.current_pass: Opening | None = None  # the pass from which the worker draws minibatches
        self.drawn_order, self.may_get_more = "", False  # see `Driver.draw`
        self.stepped: list[Ticket] = []  # the tickets that the last step has used
        self.per_step: float | None = None  # leases per step, if a step has another size than the run's minibatches
        self.voidings = 0  # how often `void` was called
        self.trained: list[Opening] = []  # see `Handback.trained`
        self.empty: Opening | None = None  # the current pass, if the worker has got no minibatch in it
        self.has_run_out = False  # whether the last `Driver.draw` has found nothing
        self._table = {stage: OrderedDict[Ticket, None]() for stage in Stage}
        self._training: dict[tuple[int, int | None], Opening] = {}  # the last pass with a step, by series and length
        self._completed: deque[Opening] = deque(maxlen=KEPT)  # passes with a step, or without a minibatch
        self._unreported: list[Opening] = []  # completed passes of earlier incarnations, which the host may not know

    def at(self, *stages: Stage) -> list[Ticket]:
        """Return the tickets that are at these ``stages``, each stage in the order in which they reached it."""
        return [ticket for stage in stages for ticket in self._table[stage]]

    def move(self, tickets: Iterable[Ticket], stage: Stage) -> None:
        """Move ``tickets`` to a ``stage``. A void ticket stays void, and a committed one leaves the book."""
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
        """Move all tickets from one ``stage`` ``to`` another, and return their leases."""
        self.move(tickets := self.at(stage), to)
        return [ticket.lease for ticket in tickets]

    def take(self, stage: Stage) -> list[Lease]:
        """Remove the tickets of a final ``stage`` from the book, and return their leases for a message to the host."""
        tickets, self._table[stage] = self._table[stage], OrderedDict()
        return [ticket.lease for ticket in tickets]

    def void(self) -> None:
        """Give up each minibatch that is not committed, whatever its stage."""
        self.voidings += 1
        self.move(self.at(*Stage), Stage.VOID)

    def rejoin(self) -> None:
        """Begin a new incarnation. The host has taken all minibatches back, and may know none of the passes."""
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
        """How many minibatches the script has had, of which the host may not know yet how they have ended."""
        return sum(len(self._table[stage]) for stage in Stage if stage not in (Stage.QUEUED, Stage.LOADED, Stage.VOID))

    @property
    def wants_reserve(self) -> bool:
        """Whether it is worth leasing minibatches in advance, because a loop would still draw them.

        A loader that reads ahead takes further steps after its last draw, and needs no leases for those.
        """
        return self.current_pass is not None and not self.has_run_out

    @property
    def may_be_last(self) -> bool:
        """Whether the last step may turn out to be this worker's last one of its pass."""
        return self.current_pass is not None and not self.undrawn

    def open_pass(self, opening: Opening | None) -> None:
        """Draw from the pass ``opening`` from now on. If it is another one, the queued tickets become void."""
        if opening != self.current_pass:
            self.advance(Stage.QUEUED, Stage.VOID)
        self.current_pass = opening

    def close_pass(self, opening: Opening, completed: bool = True) -> None:
        """Stop drawing from a pass.

        If the loop over it was not ``completed``, the minibatches that the script has begun and no step has used become
        void. Nothing is sent here, because the garbage collector may call this method at any time.
        """
        if not completed:
            for ticket in [ticket for ticket in self.at(Stage.BEGUN) if ticket.lease.key == opening.key]:
                ticket.share = None  # the script has chosen to end its sums there
                self.move([ticket], Stage.VOID)
        elif opening.length is not None and opening in (self.empty, *self._training.values()):
            self._completed.append(opening)
        if self.current_pass == opening:
            self.open_pass(None)

    def add(self, leases: Iterable[Lease], is_of_any_pass: bool = False) -> None:
        """Queue leases that have arrived.

        Unless ``is_of_any_pass``, those of another pass than the current one are void.
        """
        key = self.current_pass and self.current_pass.key
        for lease in leases:
            self.move([Ticket(lease)], Stage.QUEUED if is_of_any_pass or lease.key == key else Stage.VOID)

    def draw(self) -> Ticket | None:
        """Hand the next queued ticket to a loader; None if there is none."""
        if (ticket := next(iter(self._table[Stage.QUEUED]), None)) is not None:
            self.move([ticket], Stage.LOADED)
        return ticket

    # steps

    def begin(self, ticket: Ticket, share: Share | None = None, examples: list[Any] | None = None) -> None:
        """Record that the script gets a minibatch that was drawn, so that the next step uses it.

        Args:
            ticket: The minibatch.
            share: The counts of the loop that hands it to the script.
            examples: Its examples, which a message names if its gradient is not finite.
        """
        ticket.share, ticket.examples = share, examples and examples[: SHOWN + 1]
        self.move([ticket], Stage.BEGUN)
        if share is not None and ticket.lease.key == share.key:
            share.minibatches += 1
        elif share is not None:
            share.strays += 1

    @property
    def last_begun(self) -> Ticket | None:
        """The ticket that the script has got last, among those that no step has used yet."""
        return next(reversed(self._table[Stage.BEGUN]), None)

    def step(self) -> None:
        """Record that a step uses the minibatches that were begun."""
        self.stepped = self.at(Stage.BEGUN)
        self.move(self.stepped, Stage.STEPPED)
        if (opening := self.current_pass) is not None:
            self._training[opening.series, opening.length] = opening

    def describe_step(self) -> str:
        """Return a text that lists the known examples of the last step, for the end of a message."""
        text = ""
        for lease, examples in [(ticket.lease, ticket.examples) for ticket in self.stepped if ticket.examples][:8]:
            more = ", ..." if len(examples) > SHOWN else ""
            text += f"; {lease} has the examples {', '.join(map(str, examples[:SHOWN]))}{more}"
        return text

    def take_handback(self) -> Handback:
        """Return all that the host does not know yet about this worker's leases and passes, and count it as told.

        A pass in which the worker got no minibatch counts as training once it has stepped in another one of the same
        series and length.
        """
        finished = [opening for opening in self._unreported if (opening.series, opening.length) in self._training]
        self._unreported = [opening for opening in self._unreported if opening not in finished]
        trained, self.trained = self.trained, []
        return Handback(self.take(Stage.VOID), self.take(Stage.SKIPPED), self.take(Stage.FAILED), trained, finished)
