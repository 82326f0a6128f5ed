"""The requests that a worker can send to its host, apart from the method's messages, and the answers to them.

A request travels in the frame `AskHost`, and its answer in `HostAnswer`. A `LeaseRequest` and its `Grant` may also
travel with a method's message and its reply. Every request carries a `Handback` with the worker's news about its
leases, and every answer a `Bulletin` with the host's news about the run. The `dispatcher` answers the requests.
"""

from collections.abc import Sequence
from typing import Annotated, Literal, NamedTuple, Self, get_args

import msgspec
from msgspec import Meta

from ...._base.log import printable
from ....storage.lineage import CheckpointName
from ..fields import Count, Short
from .jobs import HelperJob, Role
from .minibatches import Done, Lease, Opening, PassKey, RunRound
from .samples import Sample
from .sums import Part, Tally, Whole

MAX_GROUPS = 4096
"""The most parameter groups whose learning rates are shared."""
MAX_LR = 1e300

Numbers = Annotated[tuple[Annotated[float, Meta(ge=0, le=MAX_LR)], ...], Meta(max_length=MAX_GROUPS)]
"""One learning rate, or one factor, for each parameter group."""


class SharedLRs(NamedTuple):
    """The learning rates after a script has changed them by itself, as they travel between workers and their host.

    Of two such tuples, the greater one is the newer one. Reports and grants carry the newest that their sender knows,
    and each receiver keeps the newer of that and its own. So a lost frame, or a host that has resumed from an older
    snapshot, needs no further care.
    """

    number: Count  # the number of the pass that the script was in
    position: Count  # of its minibatch in the run; 0: the change was made before the pass
    serial: Count  # one more than that of the newest change that the worker knew
    worker: Count
    lrs: Numbers
    factors: Numbers  # the product of all such changes so far, without those of schedulers that count


def newer(a: SharedLRs | None, b: SharedLRs | None) -> SharedLRs | None:
    """The newer of two changes; None stands for no change."""
    return a or b if a is None or b is None else max(a, b)


class Handback(NamedTuple):
    """A worker's news about its leases and passes, which it sends along with any request."""

    returned: Sequence[Lease] = ()
    """Minibatches that it will not use."""
    skipped: Sequence[Lease] = ()
    """Minibatches that its script has begun, and that have led to no step."""
    failed: Sequence[Lease] = ()
    """Minibatches whose gradient was not finite. A report might come only after their pass, too late for a retry."""
    trained: Sequence[Opening] = ()
    """Passes in which its script has taken a step."""
    finished: Sequence[Opening] = ()
    """Passes that it has completed. A host that has resumed from a snapshot may not know this."""


class Bulletin(msgspec.Struct, array_like=True):
    """The host's news about the run, which it sends along with any answer."""

    refused: str = ""
    """Why the request is refused, or why the worker must stop; else empty. The answer then has no content."""
    warning: str = ""
    """A warning for the worker's log, or empty."""
    shared_lrs: SharedLRs | None = None
    """The newest learning rates that a script has set; None if none has."""
    others: Tally = Tally()
    """The totals of all other workers."""
    wants_sample: bool = False
    """Whether the worker is to send `CompareData` for its present data, to decide about a newcomer's."""
    is_doubted: bool = False
    """Whether such a comparison is pending for this worker's data."""
    has_other_data: bool = False
    """Whether the comparison has shown that the data of this helper differ from the main worker's."""
    waits: bool = False
    """Whether the worker is to ask again, since the run has no use for it yet. The answer then has no content."""
    front: Lease | None = None
    """The last minibatch that the run would have committed, if it had taken those of the worker's data in order."""
    round: RunRound = RunRound()
    """The size of the run's last round, which tells the worker how far beyond the `front` the others may be."""
    role: Role | None = None
    """The worker's role in the steps of the run; None: the answer does not say."""
    left: Count | None = None
    """For worker 0: the minibatches that the run has yet to use; None: unknown."""
    slips: Count = 0
    """Grows whenever other workers have gone far beyond the main one, and the `LeadLimit` has not held them."""
    wants_checkpoint: bool = False
    """For a main worker that shares its steps: whether the run has no checkpoint to which it could go back."""

    def __post_init__(self) -> None:
        self.refused = self.refused and printable(self.refused)  # it becomes the text of an exception


class Response(msgspec.Struct, array_like=True, kw_only=True, tag=True):
    """The base of all answers. Each can be made without arguments, and then says nothing."""

    bulletin: Bulletin = msgspec.field(default_factory=Bulletin)


class HostRequest[A: Response](msgspec.Struct, array_like=True, kw_only=True, tag=True):
    """The base of all requests. ``A`` is the class of the answer."""

    handback: Handback = Handback()

    @property
    def answer_kind(self) -> type[A]:
        """The class of the answer."""
        kind: type[A] = get_args(self.__orig_bases__[0])[0]  # type: ignore[attr-defined]
        return kind

    def carrying(self, handback: Handback) -> Self:
        """This request with ``handback``."""
        return msgspec.structs.replace(self, handback=handback)


class Noted(Response):
    """The answer to a request that needs nothing but the `Bulletin`."""


class CheckIn(HostRequest[Noted]):
    """Only delivers the `Handback`, and gets the `Bulletin`."""


# minibatches


class Grant(Response):
    """The answer to a `LeaseRequest`: the minibatches that the worker gets."""

    leases: Sequence[Lease] = ()
    order: str = ""
    """The `Opening.order` of the pass of these leases, if it differs from the worker's; else empty."""
    wait: bool = False
    """Whether to ask again: nothing is left now, but other workers are at this pass or a later one."""


class LeaseRequest(HostRequest[Grant]):
    """Requests minibatches."""

    opening: Opening | None = None
    """The pass from which the worker takes minibatches from now on; None: as before."""
    minibatches: int = 0
    served: bool = True
    """Whether its present loop has had a minibatch already."""
    this_pass_only: bool = False
    """Whether it accepts only minibatches of that pass."""
    ahead: bool = False
    """Whether the minibatches are a reserve. The worker then gets at most its share of what is left of its pass."""
    pace: float = 0.0
    """Its share of the run's steps, up to a factor that all workers have in common; 0: the shares are equal."""
    is_last: bool = False
    """Whether the worker would wait for the minibatches that others hold, because no later pass could make up for them.
    """


class AskStandby(HostRequest[Noted]):
    """Asks whether the worker is to stand by, or to go on doing so. Only a host of whole steps ever says yes."""

    is_idle: bool = False
    """Whether it stands by already. Only such a worker fetches the model when it is told to go on."""


# passes


class PassRequest[A: Response](HostRequest[A]):
    """The base of the requests about one pass. Each also opens it: the worker takes minibatches from it from now on."""

    opening: Opening


class PassPlace(Response):
    """The answer to `AskPlace`: the position at which a pass without a known length begins."""

    first: int = 0
    """The `Opening.first` of the first worker that has opened it."""


class AskPlace(PassRequest[PassPlace]):
    """Requests the position at which a pass without a known length begins, which a worker cannot compute itself."""


class EndPass(PassRequest[Noted]):
    """Reports that the worker has reached the end of the pass, which has ``length`` minibatches."""

    length: int


class SkipFirst(PassRequest[Noted]):
    """Reports that the script leaves out the first ``minibatches`` of the pass."""

    minibatches: int
    is_start: bool = False
    """Whether they were used before the run, according to a checkpoint. A run that has begun ignores that."""


class KeepLast(PassRequest[Noted]):
    """Requests that the last minibatch of the pass be kept for worker 0."""


class CompareData(PassRequest[Noted]):
    """Sends a ``sample`` of the worker's data set, for the host to compare with those of other workers.

    A worker does so for data over which it has had no pass before, and when `Bulletin.wants_sample` asks for it.
    """

    sample: Sample
    may_help: bool = False
    """Whether the worker could help in this pass. With other data it then goes on, as long as the steps are shared."""
    after_restart: Literal["warn", "stop", "accept"] = "warn"
    """In the main worker's first pass for training: what the host is to do if the run has had other data so far."""


# shared steps


class DeclareSharing(HostRequest[Noted]):
    """Offers the main worker's steps for sharing. The `Bulletin.role` of the answer says which way the run takes."""

    micro_batches: Count
    """The number of micro-batches in a step; 0: the worker has begun no pass."""
    wish: Literal["auto", "always", "never"] = "auto"
    """What the user has asked for by ``--share-steps``."""
    obstacle: Short = ""
    """Why its script cannot share its steps, and what to change. It refuses a run that is to share them."""


class Announce(HostRequest[Noted]):
    """Shows a notice of the main worker about its shared steps on the terminals."""

    text: Short


class MainPass(Response):
    """The answer to `AskMainPass`: the length and the order that a pass has at the main worker."""

    opening: Opening | None = None
    """None: the steps are not shared, or that worker has not been there."""
    length: Count | None = None
    """Its minibatches, once they are known."""
    is_over: bool = False


class AskMainPass(HostRequest[MainPass]):
    """Requests the main worker's `Opening` of a pass. A worker that may have to help waits until there is one."""

    series: int
    number: Count


class Assignment(Response):
    """Tells a helper what to do next. With neither a job nor the end of its pass, it asks again.

    With either of them, the weight deltas that the helper lacks follow.
    """

    job: HelperJob | None = None
    is_over: bool = False
    """Whether the helper's pass is over."""
    has_model: bool = False
    """Whether a `Reply` follows, like a first one."""
    is_led: bool = False
    """Whether the main worker is in that pass."""


class AskJob(PassRequest[Assignment]):
    """Requests a job. A worker that is `Role.CALLED` becomes a helper by it. Only an automatic run has any."""

    micro_batches: Count
    """The number of micro-batches in a step of this worker; 0: it cannot share its steps."""
    version: Count | None = None
    """The version of the server's model that the worker holds. The host knows it from a helper's second request on."""
    has_other_data: bool = False
    """Whether its own data differ from the main worker's."""
    last_job: Count = 0
    """The `HelperJob.serial` of the last one that it has taken. An `EarlyJob` may have crossed this request."""
    is_lingering: bool = False
    """Whether it is done with the pass, and takes only jobs of an evaluation until the main worker goes on."""


class AskWeightDelta(HostRequest[Assignment]):
    """Requests the weight deltas that a helper lacks, without a job.

    They come before the answer, whose `Assignment.is_over` says that no further one will.
    """


class Lead(HostRequest[Assignment]):
    """Requests that the main worker own the run's model from now on. If that is granted, a `Reply` follows."""

    version: Count | None = None
    """The version of the server's model that the main worker holds."""


class CheckpointTerms(Response):
    """The answer to `AskCheckpoint`: what the host contributes to a checkpoint, and when the next one is due."""

    name: CheckpointName = ""
    """The name of the checkpoint; empty: the run cannot have one now."""
    outline: bytes = b""
    """The run's accounts, as the first `Outline.data`."""
    interval: Annotated[float, msgspec.Meta(ge=0, le=1e12)] = 0.0
    """Seconds until the next one."""
    is_fixed: bool = False
    """Whether the user has set the interval, so that it holds whatever a checkpoint costs."""


class AskCheckpoint(HostRequest[CheckpointTerms]):
    """Requests the host's part of a checkpoint, for a main worker that shares its steps and has sent all of them."""

    spent: Sequence[Lease] = ()
    """The minibatches of steps that have overflowed. They are used from now on, and not only with the next step."""
    is_last: bool = False
    """Whether the host has the exact weights, and the worker leaves."""


# the course of the run


class RunEpoch(Response):
    """The answer to `AskEpoch`: the epoch that the run is in, and whether it has ended."""

    epoch: int = 0
    stopped: bool = False
    """Whether a worker has ended the run for all."""
    complete: bool = False
    """Whether all minibatches of the run are used or leased."""


class AskEpoch(HostRequest[RunEpoch]):
    """Requests the run's epoch."""

    epochs: int = 0
    """How many epochs the worker's script trains for; 0: unknown."""


class StayNear(HostRequest[Noted]):
    """Requests that the other workers stay near the main one, whose script saves or evaluates: see `LeadLimit`."""

    slack: Count | None = None
    """The minibatches that they may take without it; None: it acts only at the ends of epochs."""


class StopRun(HostRequest[Noted]):
    """Ends the run for all workers."""


class DoneSoFar(Response):
    """The answer to `AskDone` and `ContinueFrom`: the minibatches that are in the run's model."""

    done: Done = Done(0, 0, 0, ())


class AskDone(HostRequest[DoneSoFar]):
    """Requests what is done of a ``series`` of passes, for a script's own checkpoint."""

    series: int
    awaits_main: bool = False
    """Whether to wait until the main worker has begun, since it may load a checkpoint first."""


class ContinueFrom(HostRequest[DoneSoFar]):
    """Reports what was ``done`` before the run, according to a script's checkpoint. A run that has begun ignores it."""

    done: Done


# what scripts share


class NoteText(Response):
    """An answer with the text of a note or an origin; empty if there is none."""

    text: str = ""


class ReadNote(HostRequest[NoteText]):
    """Requests the note of this ``name``: see `notes`."""

    name: str


class WriteNote(HostRequest[NoteText]):
    """Sets the note of this ``name``, and requests its text afterwards."""

    name: str
    text: str
    keeps_earlier: bool = False
    """Whether ``text`` is dropped if that note has one."""


class AskOrigin(HostRequest[NoteText]):
    """Requests the random states from which a pass is listed: see `Origins`. Helpers wait for the main worker's."""

    series: int
    number: Count
    offer: Annotated[str, msgspec.Meta(max_length=1 << 18)] = ""
    """Becomes its origin if it has none."""
    needs_earlier: bool = False
    """Whether its order also depends on the origins of earlier passes, as with a sampler that shuffles in place."""
    replaces: bool = False
    """Whether the main worker's script begins the pass anew.

    With shared steps, that counts while none of it is used.
    """


def note_request(name: str, text: str | None) -> HostRequest[NoteText]:
    """The request for a note, which sets it first if there is a ``text``."""
    return ReadNote(name) if text is None else WriteNote(name, text)


class Barrier(Response):
    """The answer to `PassBarrier`. The barrier is closed while the main worker's script has yet to come to it."""

    is_closed: bool = False


class Tell(HostRequest[Noted]):
    """Sends a warning for the terminals at once. A warning in a `Progress` report would be lost with its round."""

    text: Annotated[str, msgspec.Meta(max_length=2000)]
    is_lacking: bool = False
    """Whether it says what the run's result lacks."""


class PassBarrier(HostRequest[Barrier]):
    """Reports that the script has come to its barrier number ``count`` after the pass ``key``."""

    key: PassKey
    count: Count


class RefuseRun(HostRequest[Noted]):
    """Ends the run, because it would give a wrong result. The host refuses this request, and all later ones."""

    text: Annotated[str, msgspec.Meta(max_length=2000)]


class ShareLRs(HostRequest[Noted]):
    """Reports learning ``lrs`` that the worker's script has set, for all workers."""

    lrs: SharedLRs


class SumSoFar(Response):
    """The answer to `AddPart`: the sum, as far as workers have sent their parts."""

    whole: Whole = Whole(0.0, (), (), ())


class AddPart(HostRequest[SumSoFar]):
    """Sends the worker's ``part`` of a sum, and requests the whole."""

    part: Part


class OwnTally(Response):
    """The totals of the worker that has asked, over all its incarnations."""

    tally: Tally = Tally()


class AskTally(HostRequest[OwnTally]):
    """Requests the worker's own totals. Those of the others are in each `Bulletin`."""


class Statistics(Response):
    """The last `Publish.statistics`; empty if this host has had none."""

    data: bytes = b""


class AskStatistics(HostRequest[Statistics]):
    """From a helper whose script gets the global model: requests the main worker's statistics of batch norm."""


AnyRequest = (
    CheckIn | LeaseRequest | AskPlace | EndPass | SkipFirst | KeepLast | CompareData | AskEpoch | StopRun | AskDone
    | ContinueFrom | ReadNote | WriteNote | ShareLRs | AddPart | AskTally | AskStandby | Tell | DeclareSharing | AskJob
    | Announce | StayNear | Lead | AskWeightDelta | AskOrigin | AskCheckpoint | AskMainPass | RefuseRun | PassBarrier
    | AskStatistics
)  # fmt: skip
RequestAtEnd = ReadNote | WriteNote | Tell | AddPart | AskStatistics
"""What a worker may ask after it has left."""
AnyResponse = (
    CheckpointTerms | Noted | Grant | PassPlace | RunEpoch | DoneSoFar | NoteText | SumSoFar | OwnTally | Assignment
    | MainPass | Barrier | Statistics
)  # fmt: skip
