"""Frames: the messages that the processes of a run send each other. Their fields are checked when they are decoded.

The docstring of a frame begins with its sender and receiver, and names its payload and its answer if it has them.

- *host*: the process that keeps a run: the server of a method that has one, else the coordinator of the peers.
- *worker*: a process that trains. A *peer* is a worker of a run without a server.
- *incarnation*: one stay of a worker in the run, from joining until its connection to the host ends. The host numbers
  incarnations, and uses no number twice.

These fields have the same meaning in all frames:

- ``worker`` and ``incarnation``: the numbers of a worker and of its incarnation.
- ``round`` and ``index`` of an average: the round that follows it, and its index among the averages before that round.
- ``number``, between peers: identifies a frame that needs an answer, which repeats it. A peer's numbers rise, and a
  frame that is sent again keeps its own.
"""

from functools import cache
from typing import Annotated, Any, Literal, NamedTuple, Union, cast

import msgspec
from msgspec import Meta

from ...._base.formats import Corrupt
from ...._base.log import printable
from ...._base.seeds import DEFAULT_SEED, SEED_PATTERN
from ....core.tiles import Bits
from ....model.layout import ParameterEntry
from ....storage.lineage import CheckpointName, ScriptStanding
from ....tensors.description import ModelDescription, StateAccount, TensorChange
from ....trace import Load
from ..accounts.jobs import AuditResult, HelperJob, InputProblem, JobExtent, Packed, Seconds, Timing, WeightRead
from ..accounts.minibatches import Lease, Opening
from ..accounts.requests import AnyRequest, AnyResponse, Grant, HostRequest, LeaseRequest, Response, SharedLRs
from ..accounts.seats import MAX_WORKERS, NAME, LocalFiles, Program
from ..fields import Count, Endpoint, Members, Short


class Frame(msgspec.Struct, array_like=True):
    """The base of all frames."""


# a worker and its host


class Heartbeat(Frame, tag=0):
    """Worker to host and host to worker, every `Welcome.beat` seconds: the sender is alive. A process that sends it
    without a `Hello` does not join. The host closes that connection when it has written the results of the run."""

    computing: bool = False
    """Of a peer: whether its script has the next step to do, so that the peer waits for nobody."""
    has_stepped: bool = False
    """Of a server's worker: whether it has taken a step since its last heartbeat.

    It reports steps only with a message.
    """
    ends_round: bool = False
    """Of a server with timed rounds: whether the worker is to end its round now, because a newcomer waits for that."""


History = tuple[Count, Count]
"""Names a sequence of models: the incarnation base of the host, and how often the run has begun at that host."""


class Hello(Frame, tag=1):
    """Worker to host, first on a connection: the process requests to join the run. Answer: `Welcome` or `Refused`."""

    process: Short
    """A random text that identifies the process. It is the same each time the process joins."""
    parameters: Annotated[int, Meta(ge=1, lt=1 << 48)]
    """The number of trainable parameters: of the whole model if ``whole``, else of this host's shard."""
    dtype: Annotated[int, Meta(ge=0, le=3)]
    """The dtype of the parameters, as an index into `framing.DTYPES`."""
    worker: Annotated[int, Meta(ge=0, lt=1 << 31)] | None = None
    """The number that the worker requests; None: the host chooses one."""
    named: bool = False
    """Whether the worker must have that number, because a launcher or another host of the run has assigned it."""
    shard: tuple[Count, Count] = (0, 1)
    """The shard of the model that this host must have: its index, and the number of shards."""
    whole: bool = False
    """Whether the host must compute the size of its shard from that of the whole model (`core.fragments`)."""
    method: str = ""
    """The ``repr`` of the method that the script names; empty: it names none."""
    default: str = ""
    """The ``repr`` of the method for a run whose method neither the launcher nor this script names; empty: none."""
    optimizer: str = ""
    """The ``repr`` of the rule with the settings of the script's optimizer; "None" if that is code, and empty if
    it has none."""
    problem: str = ""
    """The ``repr`` of the task that the worker trains on; empty: it runs a script of its own."""
    layout: list[ParameterEntry] = []
    """The names and shapes of the trainable parameters, in their order in the vector."""
    state: StateAccount = StateAccount()
    """The frozen parameters and buffers of the model."""
    address: Short = ""
    """Where a peer accepts connections of others, as HOST:PORT. Empty: the process is no peer."""
    endpoint: Endpoint | None = None
    """How a peer can take averages in a process group; None: only by `AveragePart`."""
    description: ModelDescription = ModelDescription()
    """What the host needs beside ``layout`` to write the model's files."""
    blocks: list[int] = []
    """The digests of the blocks of the trainable parameters that the worker has. The host leaves equal ones out of the
    first model that it sends."""
    held: tuple[History, Count] | None = None
    """For a worker that joins again: the `Reply.history` and the version of the server's point that it still has."""
    optimizer_name: Short = ""
    """The script's optimizer as users read it, such as ``Adadelta(lr=1.0)``; empty: it has none."""
    device: Short = ""
    """Where the worker computes, as users read it, such as ``cuda:0, RTX 4070``."""
    warning: Short = ""
    """What is wrong with the worker's machine, such as a GPU that it does not use; empty: nothing."""
    keeps_copy: bool = False
    """Whether the worker keeps a copy of the run, for which it needs `Outline` frames."""
    is_adapter: bool = False
    """Whether the worker trains adapters of a pretrained model, whose frozen parameters are not a part of the result.
    """
    may_repeat: bool = False
    """Whether its script means to compute the same gradients as other workers, as with one batch of all data."""
    files: LocalFiles = {}
    """In a run with an invitation, the script's own modules and its settings, which must be the first machine's."""
    standing: ScriptStanding = "new"
    """For the main worker: where its script stands. From this the host decides whether to go back to a checkpoint."""


class Refused(Frame, tag=2):
    """Either end to the other: the last frame is not accepted, or the worker is dismissed. The sender disconnects."""

    reason: str
    """The reason, for a message; for ``kind`` the ``repr`` of the run's method."""
    code: str = "refused"
    """The kind of reason.

    - ``refused``: the worker does not fit the run.
    - ``taken``: another process has the worker's number. It may have crashed, so the worker retries for ``timeout``.
    - ``kind``: the run's method is of the other kind: the worker must join as a peer, or as a worker of a server.
    - ``diverged``: what the worker sent is not finite, or would make the model so.
    - ``spoilt``: the worker's update is absurd or not finite, perhaps by a fault of its machine. It must join again,
      and keep nothing of its model.
    - ``stopped``: to a guest: the host was asked to stop, and may be resumed.
    - ``restart``: the run has gone back to a checkpoint, from which a new process of the main worker is to continue.
    - ``lost``: only this connection is over, and the worker may join again.
    """
    timeout: float = 0.0
    """Seconds of silence after which the host considers a worker dead."""

    def __post_init__(self) -> None:
        self.reason = printable(self.reason)  # it becomes the text of an exception at the other end


class Welcome(Frame, tag=3):
    """Host to worker: the terms of the run. Answer: the `StateTensor` and `Model` frames that it requests, if any."""

    worker: Count
    incarnation: Count
    method: str
    """The ``repr`` of the run's method."""
    seed: int
    """The seed of the run, for the order of the data and the choice of random peers."""
    workers: Count
    """How many workers were launched."""
    beat: Annotated[float, Meta(gt=0)]
    """Seconds between two heartbeats."""
    timeout: Annotated[float, Meta(gt=0)]
    """Seconds of silence after which each end considers the other one dead."""
    first: bool
    """Whether this worker must send the `Model` with which the run begins."""
    requested: list[Count] = []
    """The frozen parameters and buffers that the worker must send, as indices into its `StateAccount.entries`."""
    provided: list[Count] = []
    """Those that the host sends after this frame, in this order, because the worker's differ from the run's."""
    transport: Short = "auto"
    """How peers on one machine connect: see `RunConfig.transport`."""
    round: Count = 0
    """For a peer: the first round that a newcomer could begin with now."""
    running: bool = False
    """For a peer: whether other peers are training."""
    known: bool = False
    """For a peer: whether it has joined before, as far as the coordinator knows."""
    step: Count = 0
    """For a peer: its gradients so far, in all its incarnations."""
    relay: bool = False
    """For a peer: whether it accepts no connection, and reaches all others by `AskRelay`."""
    blocks: list[int] = []
    """If ``first``: the digests of the blocks of weights that the host has. The worker leaves equal ones out."""
    has_invitation: bool = False
    """See `RunConfig.has_invitation`."""
    is_exact: bool = False
    """See `RunConfig.is_exact`."""
    gain: Annotated[float, Meta(gt=0)] = 1.0
    """See `RunConfig.gain`."""
    adapts: bool | None = None
    """See `RunConfig.adaptation`."""
    is_automatic: bool = False
    """Whether the run is in the automatic mode."""
    checkpoint: CheckpointName = ""
    """For the main worker: the checkpoint at which the run stands, if it does."""
    dtypes: list[Short] = []
    """From a server: the run's `ModelDescription.dtypes`, which all messages have. The worker's own may differ."""


class StateTensor(Frame, tag=4):
    """Worker to host or host to worker: a part of a frozen parameter or a buffer, after `Welcome`, `OfferState`,
    `AskBuffers` or `BufferAnswer`, or before `Leaving`. Payload: `tensor_bytes.PART` of its bytes, or the rest. The
    parts of a tensor follow each other in order. Answer, of a worker after `Welcome`: `StateTaken`."""

    number: Count
    """Its index in `StateAccount.entries`."""
    change: TensorChange | None = None
    """From a worker that leaves: the tensor, which its script has changed. Then ``number`` only counts these."""
    offset: Count = 0
    """The bytes of the tensor before this part."""


class StateTaken(Frame, tag=5):
    """Worker to host, while it joins: a `StateTensor` has arrived, so that the host may send another one."""


class AskState(Frame, tag=6):
    """Host to a worker that has joined, at any time: a newcomer needs these frozen parameters and buffers, which the
    host does not have. Answer, on a separate connection: `OfferState`."""

    entries: list[Count]
    """Indices into `StateAccount.entries`. None of them is in `StateAccount.small`."""


class OfferState(Frame, tag=7):
    """Worker to host, first on a separate connection: the entries of the `AskState` to this incarnation follow, as
    `StateTensor` frames. The host closes the connection when it has them."""

    incarnation: Count


class Model(Frame, tag=8):
    """Worker to host or host to worker: the trainable parameters. Payload: the vector.

    - Worker to host: the first model of the run, as `Welcome.first` requests.
    - Worker to server: weights that a script has loaded before its first step. Answer: `Reply`.
    - Peer to coordinator: its present model, as `Proceed.send_model` requests, and before it leaves.
    - Host to worker: the answer to `AskModel`.
    - Coordinator to peer: the model to begin with.
    """

    step: Count = 0
    """The next step of a peer that has this model; 0 between a worker and a server."""


class AskModel(Frame, tag=9):
    """Worker to server, or to any host after `AwaitEnd`: requests the run's current model.
    Answer: `Model`, or `Reply` if there is ``held``."""

    held: tuple[History, Count] | None = None
    """As in `Hello`. The answer is then like a first reply, and leads on from this version if it can."""


BY_GRADIENT, LATEST = Meta(extra={"merge": "by gradient"}), Meta(extra={"merge": "latest"})
"""Mark a field of `Progress` that has indices of gradients, and a list that a later one replaces."""
Figure = Annotated[
    str,
    Meta(
        pattern=r"\A(batch|micro_batches|spared|early(_gap)?|audits|differences|latency|byte_seconds|share_[0-9]{1,9})\Z"
    ),
]
"""The name of one of `Dealer.figures`."""


class Progress(Frame, tag=10):
    """Worker to host, before a `Push` and other frames: what the worker has done since its last report."""

    losses: list[float] = []
    """The minibatch loss of each gradient."""
    compute: list[float] = []
    """Seconds that each gradient took."""
    waited: list[float] = []
    """Seconds for which the worker had waited before it began each gradient."""
    lrs: list[float | None] = []
    """The learning rate that the script had set for each gradient; None: it had set none."""
    scheduled: bool = False
    """Whether a scheduler has derived ``lrs`` from the method's own, so that they follow the workers as that does."""
    settings: Annotated[list[list[float]], LATEST] = []
    """The `core.descent.Settings` of each group of the script's optimizer, if the server steps by them."""
    absent: Annotated[list[tuple[Count, Count]], LATEST] = []
    """With ``settings``: the parameters that have no gradient, as `core.server_optimizer.Spans`."""
    vitals: Annotated[dict[Count, tuple[float, float]], BY_GRADIENT] = {}
    """For some gradients, by index: the size of the weights and that of the gradient. See `auto.divergence.Vitals`."""
    objective: Literal["fixed", "moving", "unknown"] = "fixed"
    """What the losses mean: see `auto.divergence.Objective`."""
    work: list[tuple[float, float]] = []
    """The tokens and the floating-point operations of some minibatches, if a Trainer counts them."""
    used: list[Lease] = []
    """Minibatches that were used."""
    failed: list[Lease] = []
    """Of a worker that leaves: its last `Handback.failed`."""
    skipped: list[Lease] = []
    """Of a worker that leaves: its last `Handback.skipped`."""
    trained: list[Opening] = []
    """Of a worker that leaves: its last `Handback.trained`."""
    warnings: Annotated[list[Annotated[str, Meta(max_length=2000)]], Meta(max_length=64)] = []
    """About the worker's script, for the host's terminal."""
    may_return: bool = False
    """Of a worker that leaves as done: whether its script has epochs left, and may have failed unseen."""
    is_stopped: bool = False
    """Of a worker that leaves: whether it was asked to, so that its script has not ended by itself."""
    sent: list[Count] = []
    """Of a peer: bytes of payload that it had sent to other peers between the gradient before and each gradient."""
    overdue: Annotated[list[Count], BY_GRADIENT] = []
    """The gradients, by index, after which the worker continued without a reply that was due."""
    load: Load | None = None
    """Processor times of the worker's process and machine; None: not measured."""
    wire: float = 0.0
    """`Received.wire` of the worker's last reply."""
    since_reply: float = 0.0
    """Seconds from the arrival of that reply until this report was sent."""
    coding: float = 0.0
    """Seconds for which the worker was encoding its last message, and decoding the reply."""
    operations: list[list[Any]] = []
    """What a peer has done and received, in order, for a replay: see `simulator.replay`."""
    handed_in: bool = False
    """Whether the `Push` that follows is one of the `core.loops.last_messages`."""
    is_back: bool = False
    """Whether it is the empty one of a worker that has stood by."""
    shared_lrs: SharedLRs | None = None
    """The newest learning rates that a script has set, as far as the worker knows."""
    marks: list[tuple[Count, Annotated[list[float], Meta(max_length=1024)]]] = []
    """Of a peer whose model is that of all peers: some rounds, each with a sample of the parameters at its beginning.
    """
    shared: Annotated[dict[Count, dict[Figure, float]], BY_GRADIENT] = {}
    """For the steps that could be shared, by index: their `Dealer.figures`."""

    def extend(self, later: Progress) -> None:
        """Add a ``later`` report. Lists grow.

        Another field takes the later value, unless that says nothing: it is None, or the default in a report without
        gradients.
        """
        first = len(self.losses)
        for name, marks, default in _progress_fields():
            value, new = getattr(self, name), getattr(later, name)
            if BY_GRADIENT in marks and isinstance(new, dict):
                value.update({first + k: item for k, item in new.items()})
            elif BY_GRADIENT in marks:
                value.extend(first + k for k in new)
            elif isinstance(new, list) and LATEST not in marks:
                value.extend(new)
            elif new is not None and (later.losses or new != default):
                setattr(self, name, new)


@cache
def _progress_fields() -> list[tuple[str, tuple[Any, ...], Any]]:
    """The name, the annotations and the default of each field of `Progress`."""
    fields, empty = msgspec.structs.fields(Progress), Progress()
    return [(each.name, getattr(each.type, "__metadata__", ()), getattr(empty, each.name)) for each in fields]


class Push(Frame, tag=11):
    """Worker to server: the method's message. Payload: the message. Answer: `Reply`, unless the worker leaves.
    If the method needs sums over the parts of several servers, `AskSums` must follow first."""

    step: Count
    """The worker's gradients before those in the message, in all its incarnations."""
    gradients: Annotated[int, Meta(ge=0, le=1_000_000)]
    """The number of gradients in the message; 0 only for the further fragments of a worker that leaves."""
    leases: LeaseRequest | None = msgspec.field(default_factory=LeaseRequest)
    """The request for the next minibatches; None: the worker leaves. Then the message may have fewer gradients."""
    fragment: Count = 0
    """The fragment of the model that the message contains. The sizes of message and reply follow from it."""
    stamp: Count = 0
    """`Reply.version` of the last reply from the run's first server: see `ParameterServer.unblock`."""
    lengths: list[Annotated[int, Meta(ge=0, lt=1 << 48)]] = []
    """The length of each vector of the payload, if the method is a `ClockedMethod`."""


class Reply(Frame, tag=12):
    """Server to worker: the answer to a `Push`, as soon as the method allows it. The first one is sent without a
    `Push`, when the worker has joined. Payload: the method's reply."""

    step: Count
    """The worker's gradients so far, in all its incarnations."""
    version: Count
    """The number of messages that the server has applied, from all workers."""
    leases: Grant = msgspec.field(default_factory=Grant)
    """The next minibatches."""
    lengths: list[Annotated[int, Meta(ge=0, lt=1 << 48)]] = []
    """The length of each vector of the payload, if the method replies with differences."""
    history: History = (0, 0)
    """The sequence of models that the method's versions count: see `ServerMethod.held`."""


class AskHost(Frame, tag=13):
    """Worker to host: one of the `requests`, such as that for minibatches. Answer: `HostAnswer`."""

    request: AnyRequest

    @classmethod
    def of(cls, request: HostRequest[Any]) -> AskHost:
        return cls(cast(AnyRequest, request))


class HostAnswer(Frame, tag=14):
    """Host to worker: the answer to `AskHost`."""

    answer: AnyResponse

    @classmethod
    def of(cls, answer: Response) -> HostAnswer:
        return cls(cast(AnyResponse, answer))


class AskBuffers(Frame, tag=15):
    """Worker to host, after a pass over the data, on a separate connection: the worker's buffers follow, each as a
    `StateTensor`, and it requests the combined buffers of all workers. Answer: `BufferAnswer`."""

    worker: Count
    rule: str
    """How to combine them: ``average`` or ``first``, see `ModelState.combine_buffers`."""
    entries: list[Count]
    """The buffers that follow, as indices into `StateAccount.entries`."""


class BufferAnswer(Frame, tag=16):
    """Host to worker: the answer to `AskBuffers`. The combined buffers follow, each as a `StateTensor`."""

    entries: list[Count]
    """The buffers that follow, as indices into `StateAccount.entries`."""


class Leaving(Frame, tag=17):
    """Worker to host: the worker leaves cleanly.

    If it is ``done``, or has sent a server its last messages or changed tensors, it stays connected until `MayLeave`
    arrives: a launcher stops the host as soon as the worker has ended. A peer answers other peers until then, and sends
    this frame again.
    """

    done: bool
    """Whether the training loop has ended, so that the worker does not join again."""
    diverged: Short = ""
    """What is not finite, if that is why the worker leaves; else empty. A server answers that with `Refused`."""
    step: Count = 0
    """The step at which it was not finite."""
    keeps_state: bool = False
    """Whether a peer stops at the end of a round, and could go on from there with a state of its own."""


# a peer and its coordinator


class PeerInfo(Frame, tag=18):
    """An entry of `PeerList`: what other peers need to know about a peer."""

    worker: Count
    incarnation: Count
    address: Short
    """Where it accepts connections: see `Hello.address`."""
    first_round: Count
    """The first round in which it takes part."""
    status: Short
    """``in``: it takes part; ``coming``: it waits for its first round or state; ``done``: its loop has ended."""
    endpoint: Endpoint | None = None


class Enter(Frame, tag=19):
    """Peer to coordinator, after it has joined or missed a round: requests to take part from ``round`` on.
    Answer: `Entered`."""

    round: Count


class Entered(Frame, tag=20):
    """Coordinator to peer: the answer to `Enter`. The peer may take part from ``round`` on. The state to begin with
    follows later, as a `Model` from the coordinator or as a `FirstState` from another peer."""

    round: Count


class PeerList(Frame, tag=21):
    """Coordinator to all peers, at each change: the peers to which frames can be sent."""

    peers: list[PeerInfo]


class Donor(Frame, tag=22):
    """Coordinator to newcomer: names the peer that will send it a `FirstState`."""

    worker: Count
    incarnation: Count


class DonorLost(Frame, tag=23):
    """Newcomer to coordinator: its donor, named here, has left before it sent a state. Answer: `Donor` or `Model`."""

    worker: Count
    incarnation: Count


class Newcomers(Frame, tag=24):
    """Coordinator to peer, for methods without rounds: the peer must send these newcomers a `FirstState` as soon as its
    gradient is computed."""

    peers: list[tuple[Count, Count]]
    """The worker and the incarnation of each."""


class BeginRound(Frame, tag=25):
    """Peer to coordinator: the peer begins a round, and computes its gradient meanwhile. If the method has rounds, all
    numbered frames from the peer's earlier rounds have been answered. Answer: `Proceed`."""

    round: Count
    leases: LeaseRequest = msgspec.field(default_factory=LeaseRequest)
    """The request for the next minibatches."""


class Proceed(Frame, tag=26):
    """Coordinator to peer: the answer to `BeginRound`. It permits all rounds before ``end``."""

    end: Count
    """The round for which the peer must send `BeginRound` again."""
    members: Members
    """The workers that take part in each of the permitted rounds."""
    leases: Grant = msgspec.field(default_factory=Grant)
    """The next minibatches."""
    newcomers: list[tuple[Count, Count]] = []
    """Workers and incarnations that begin in this round. The peer must send each of them a `FirstState`."""
    send_model: bool = False
    """Whether the peer must send its `Model`, for the mean that is evaluated and saved."""
    seconds: float | None = None
    """The rest of a round by the clock; None: there is none, or the coordinator of the first ranks keeps its time."""


class AskAverage(Frame, tag=27):
    """Peer to coordinator: requests a group for an average, because it has no valid one. Answer: `Group`."""

    round: Count
    index: Count
    members: Members
    """The workers whose vectors are to be averaged."""


class Group(Frame, tag=28):
    """Coordinator to peer: the answer to `AskAverage`, once each living member has sent one or has the average."""

    name: Count
    """The number of the group. Later groups have higher numbers."""
    workers: Members = []
    """The members of the group, which compute the average together."""
    holder: Count | None = None
    """A peer that has the average and sends it on `AskMean`; None: the group computes it."""


class GroupLeft(Frame, tag=29):
    """Coordinator to the other members of an average: a peer could not complete it, so their group is no longer valid.
    Answer, if the receiver has this average: `Averaged`."""

    worker: Count
    """The peer that could not complete the average."""
    round: Count
    index: Count
    members: Members
    """The members of the average."""


class Averaged(Frame, tag=30):
    """Peer to coordinator, after `GroupLeft`: the sender has the average that another peer could not complete."""

    round: Count
    index: Count


class MayLeave(Frame, tag=31):
    """Host to a worker that leaves: the host has all that it has sent, and no peer needs the worker any longer."""


# peers


class PeerHello(Frame, tag=32):
    """Dialling peer to the other one, first on a connection: identifies the sender. Answer: `PeerWelcome`."""

    worker: Count
    incarnation: Count


class PeerWelcome(Frame, tag=33):
    """Dialled peer to the dialling one: identifies the sender."""

    worker: Count
    incarnation: Count


class PeerMessage(Frame, tag=34):
    """Peer to peer: a message of a gossip method. Payload: the message. Answer: `Accepted` or `Declined`."""

    number: Count
    round: Count | None = None
    """The round that the message belongs to; None: the method has no rounds."""


class FirstState(Frame, tag=35):
    """Donor to newcomer: the state to begin with. Payload: the state. Answer: `Accepted` or `Declined`."""

    number: Count
    step: Count
    """The newcomer's first step."""
    optimizer: Count = 0
    """The bytes of `Lockstep.state`, which follow the method's state in the payload."""


class Inherit(Frame, tag=36):
    """Leaving peer to another one: a state to take over. Payload: the state. Answer: `Accepted` or `Declined`."""

    number: Count


class PeerVisit(Frame, tag=37):
    """Peer to peer: a message that changes the states of both. Payload: the message. Answer: `Answer` or `Declined`."""

    number: Count


class Accepted(Frame, tag=38):
    """Receiver to sender: the frame with this number was processed."""

    number: Count


class Declined(Frame, tag=39):
    """Receiver to sender: the frame with this number will not be processed. The sender takes its content back."""

    number: Count


class Answer(Frame, tag=40):
    """Peer to peer: the answer to a `PeerVisit`. Payload: the method's answer."""

    number: Count


class AnswerTaken(Frame, tag=41):
    """Visitor to the visited peer: the answer to this `PeerVisit` has arrived, and need not be kept."""

    number: Count


class AveragePart(Frame, tag=42):
    """Member of a group to another one: a contribution to an average. Payload: some or all elements of one vector."""

    group: Count
    """The number of the group: see `Group.name`."""
    turn: Count
    """The number of parts that the sender has sent to each other member of this group before."""


class PartsLost(Frame, tag=43):
    """Peer to peer, after a broken connection: an `AveragePart` may be lost, so their groups are no longer valid."""


class AskMean(Frame, tag=44):
    """Member of an average to a peer that has it: requests the average. Answer: `Mean` or `Declined`."""

    number: Count
    round: Count
    index: Count


class Mean(Frame, tag=45):
    """Peer to peer: the answer to `AskMean`. Payload: the average."""

    number: Count
    group: Short
    """A name for this average, by which a replay finds all that took part."""
    workers: Members
    """The workers whose vectors were averaged."""


# sums over a model that several servers hold


class AskSums(Frame, tag=47):
    """Worker to server, after a `Push` for which the method needs sums: requests those over the server's part. A worker
    asks the other servers when the first one has answered. Answer: `Sums`, once no other worker's totals are due."""


class Sums(Frame, tag=48):
    """Server to worker: the `ServerMethod.sums` over its part, for the worker's message. Worker to server: their totals
    over all servers, with which the message is then served. Answer, of the server: `Reply`."""

    values: list[float]


# the end of a run


class AwaitEnd(Frame, tag=49):
    """Worker to host, on a separate connection, which keeps the host from ending the run: waits for a stage of the end.
    The worker may then send `AskModel`, and `AskHost` for notes. Answer: `EndReached`."""

    worker: Count
    stage: Literal["now", "trained", "saved"]
    """``now``: at once; ``trained``: no worker trains any longer; ``saved``: worker 0 has also closed this connection.
    """


class EndReached(Frame, tag=50):
    """Host to worker: the answer to `AwaitEnd`."""

    beat: Annotated[float, Meta(gt=0)]
    """As in `Welcome`, for this connection; likewise ``timeout``."""
    timeout: Annotated[float, Meta(gt=0)]
    has_values: bool = False
    """Whether scripts have set weights of the result, so that it is no version of the server's model."""


# rounds by the clock


class StepsEnded(Frame, tag=51):
    """Peer to coordinator: the peer has taken its last step of a round by the clock. Answer, of the coordinator that
    keeps the time, unless it has sent it already: `RoundOver`."""

    round: Count
    usual: Annotated[float, Meta(ge=0, le=1e9)] = 0.0
    """Seconds of its usual step: see `core.periodic.StepTimes`."""
    missed: bool = False
    """To the coordinator of further ranks: whether the worker's first rank was left out of the round."""


class RoundOver(Frame, tag=52):
    """Coordinator to peer: all members of its round by the clock have sent `StepsEnded` or are late, or this one is
    late."""

    members: Members
    """The workers that take the average; none if this peer is left out."""


# peers that reach each other through the coordinator


class AskRelay(Frame, tag=53):
    """Peer to coordinator, first on a separate connection: requests that this connection lead to another peer.
    Answer: `Relayed` or `Refused`."""

    worker: Count
    process: Short
    """The sender's `Hello.process`, which no other worker knows."""
    callee: Count
    """The number of the other peer, whose incarnation is ``incarnation``."""
    incarnation: Count
    failure: Short = ""
    """Why the sender could not reach it directly; empty: it has not tried."""


class Call(Frame, tag=54):
    """Coordinator to peer, with each heartbeat until it is answered: another peer has sent `AskRelay` for this one.
    Answer, on a separate connection: `TakeCall`."""

    caller: Count
    number: Count
    """Identifies the call."""


class TakeCall(Frame, tag=55):
    """Peer to coordinator, first on a separate connection: the answer to a `Call`, whose fields it repeats.
    Answer: `Relayed` or `Refused`."""

    worker: Count
    process: Short
    """As in `AskRelay`."""
    caller: Count
    number: Count


class Relayed(Frame, tag=56):
    """Coordinator to both peers of a call, last on their separate connections: all further bytes are those of the other
    peer. The two begin with a handshake, in which the caller is the dialling end."""


# machines that join by an invitation


class Guest(Frame, tag=57):
    """Guest to host, first on a connection of the machine's own, and then once a second: it takes part, and asks for
    the status.

    A *guest* is the launcher of a machine that has an invitation. Answer: `News` or `Refused`.
    """

    name: Annotated[str, Meta(pattern=rf"\A{NAME}\Z")]
    workers: Annotated[int, Meta(ge=1, le=MAX_WORKERS)]
    """How many it starts."""
    program: Program
    own: list[Short] = []
    """What may differ from the run's: flags of the script without their dashes, settings and files."""
    first: Count | None = None
    """The number of its first worker; None: it has none yet."""
    round_trip: Annotated[float, Meta(ge=0, le=1e6)] = 0.0
    """Seconds of a round trip, as it has measured them."""
    has_ended: bool = False
    """Whether its scripts have ended by themselves, without an error."""
    hash_seed: Short = ""
    """The ``PYTHONHASHSEED`` that its user has set; empty: it takes the run's."""


class FinalModel(NamedTuple):
    """Tells a guest about the model of a run that is over, so that it can download it."""

    size: Count  # bytes of model.pt
    description: ModelDescription  # from which a guest writes the other files
    verdict: str  # why the run has failed, or empty


class News(Frame, tag=58):
    """Host to guest: the answer to `Guest`."""

    name: Annotated[str, Meta(pattern=rf"\A{NAME}\Z")]
    """The guest's name in this run. It has a number appended if another machine has the same name."""
    first: Count
    """The number of the guest's first worker."""
    timeout: Annotated[float, Meta(gt=0)]
    """As in `Welcome`."""
    status: str
    """The status of the run, as JSON."""
    result: FinalModel | None = None
    """None until the run is over, and its model is written."""
    hash_seed: Annotated[str, Meta(pattern=SEED_PATTERN)] = DEFAULT_SEED
    """The ``PYTHONHASHSEED`` of the run's workers."""
    start_seed: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0
    """The seed with which the workers' programs begin under ``--trainer``."""


class AskResult(Frame, tag=59):
    """Guest to host, after `News` with a result: requests a part of the model's file. Answer: `ResultPart`."""

    offset: Count


class ResultPart(Frame, tag=60):
    """Host to guest: the answer to `AskResult`."""

    data: bytes


# the end of a script


class SetValues(Frame, tag=61):
    """Worker to host, before it leaves as done: the weights that its script has set after its last step. Payload: a
    vector like that of `Model`, with NaN for all other weights."""

    is_load: bool
    """See `Values.is_load`."""


# a guest's copy of the run


class Outline(Frame, tag=62):
    """Host to a worker that keeps a copy of the run, before a `Reply` or `Proceed`: a snapshot without its vectors."""

    data: bytes
    """The entries that differ from those of the last one on this connection: see `storage.snapshot`."""
    version: Count | None = None
    """The `ServerMethod.held` version of the model that belongs to it; None: the worker's own model is near enough."""


# shared steps

Instant = Annotated[float, Meta(ge=-1e12, le=1e12)]
"""A time in seconds."""


class HelperJoined(Frame, tag=63):
    """Host to the main worker, at any time: a helper is ready for jobs."""

    worker: Count
    is_near: bool
    """Whether both are on the host's machine."""
    parts: Count = 1
    """How many of its micro-batches make one of the main worker's."""
    has_other_data: bool = False
    """See `AskJob`."""


class HelperLeft(Frame, tag=64):
    """Host to the main worker, at any time: a worker has left, or no longer helps. Its job will not be done."""

    worker: Count


class Jobs(Frame, tag=65):
    """Main worker to host: jobs for its present step, or early ones for the next.

    Answer, for each: `JobDone`, `JobDropped` or `HelperLeft`.
    """

    jobs: dict[Count, HelperJob]
    """By helper."""
    packed: Packed = b""
    """The micro-batches of the step, which the host puts into each job that has no checksums."""


class JobDone(Frame, tag=66):
    """Helper to host, and host to the main worker at any time: the `GradientPiece` frames of a job are complete. A
    bucket without one has no gradient."""

    number: Count
    """`HelperJob.number`."""
    timing: Timing
    """It names the micro-batches that are in the gradient. The host adds what it has measured."""
    absent: list[Count] = []
    """The parameters without a gradient, as indices into `Hello.layout`."""
    records: dict[Short, list[float]] = {}
    """The numbers that the script has recorded for its micro-batches, such as their losses."""
    statistics: dict[Count, bytes] = {}
    """By the index of a micro-batch: what it has done to the running statistics of batch norm."""
    frozen: list[Count] = []
    """The parameters that do not require a gradient, as in `absent`."""
    finding: AuditResult | None = None
    """The result of the job's audit, if it had one."""
    advancing: Short = ""
    """The name of state that the helper's micro-batches advance, if it has found any."""
    read: WeightRead | None = None
    """Whether its script has read the weights after the step of its previous job; None if it has not come that far."""
    problem: InputProblem | None = None
    """Why it has given the job back, if that is for its micro-batches."""
    results: list[Packed] = []
    """In the job of an evaluation, the result of each call. An empty one means that the call has failed."""
    worker: Count = 0
    """The helper. The host sets it."""


class JobDropped(Frame, tag=67):
    """Host to the main worker, at any time: a helper has not come for its job in time, or has given it up."""

    worker: Count
    number: Count
    """`HelperJob.number`."""


class Publish(Frame, tag=68):
    """Main worker to host, while it leads: a weight delta follows, as one `WeightDeltaPiece` for each bucket in their order.

    Answer, after the last one: `HostAnswer` with the next minibatches.
    """

    step: Count
    """As in `Push`; likewise ``gradients``."""
    gradients: Annotated[int, Meta(ge=0, le=1_000_000)]
    bits: Bits
    audience: list[Count]
    """The helpers to which the host passes the pieces on at once. Others get them with their next job."""
    leases: LeaseRequest = msgspec.field(default_factory=LeaseRequest)
    statistics: bytes = b""
    """The running statistics of batch norm that go with these weights, for `AskStatistics`; empty if there are none."""


class WeightDeltaPiece(Frame, tag=69):
    """Main worker to host, and host to a helper at any time: one bucket of a weight delta. Payload: the piece."""

    version: Count
    """The version of the model after the weight delta."""
    bucket: Count
    bits: Bits
    sent: Instant
    """When the piece was sent, on the sender's clock."""
    is_finite: bool = True
    """From the main worker: whether its weights are finite. The host does not read the piece."""
    wants_receipt: bool = False
    """From the host: whether the helper is to answer with `PieceTaken`."""


class PieceTaken(Frame, tag=70):
    """Helper to host, at any time: a `WeightDeltaPiece` has arrived, so that the host may send another one."""


class GradientPiece(Frame, tag=71):
    """Helper to host, and host to the main worker at any time: a bucket of a job's gradient. It replaces an earlier one
    for the same bucket. Payload: the piece."""

    number: Count
    """`HelperJob.number`."""
    bucket: Count
    bits: Bits
    sent: Instant
    """As in `WeightDeltaPiece`."""
    worker: Count = 0
    """The helper. The host sets it."""


# a guest's copy of a checkpoint


class CheckpointPart(Frame, tag=73):
    """Host to a worker that keeps a copy of the run, at any time: the next bytes of the file of a checkpoint.
    Payload: at most `tensor_bytes.PART` bytes. Answer: `PartTaken`."""

    name: CheckpointName
    offset: Count
    size: Count
    """The bytes of the whole file."""


class PartTaken(Frame, tag=74):
    """Worker to host, at any time: a `CheckpointPart` is written, so that the host may send another one."""

    wants_more: bool = True
    """Whether the worker wants the rest of that checkpoint."""


# working ahead


class EarlyJob(Frame, tag=75):
    """Host to a helper that has a job: its next one. A request for that would wait behind its gradient."""

    job: HelperJob


# jobs that grow


class JobClaim(Frame, tag=76):
    """Helper to host, and host to the main worker at any time: the helper begins a portion of its job, and asks what
    follows that.

    Answer, unless the job or the main worker is gone: `ExtendJob`. The helper does not wait for it.
    """

    number: Count
    """`HelperJob.number`."""
    done: Count
    """The micro-batches of the job that it has behind it."""
    seconds: dict[Count, Seconds]
    """For each of those, by index."""
    sent: Instant
    """When, on the helper's clock."""
    worker: Count = 0
    """The helper. The host sets it."""


class ExtendJob(Frame, tag=77):
    """Main worker to host at any time, and host to a helper at any time: what a job has grown to."""

    worker: Count
    number: Count
    """`HelperJob.number`."""
    extent: JobExtent
    claimed: Instant | None = None
    """`JobClaim.sent`, if it answers one."""
    serial: Count = 0
    """`HelperJob.serial`. The host sets it."""


class CommonState(Frame, tag=78):
    """Peer to coordinator, or coordinator to peer: what peers have in common beside the `Model` that follows, such as
    an outer momentum. Payload: the tensors."""

    step: Count
    """The next step of the peer that had them."""
    tensors: Annotated[list[tuple[Short, Short, Annotated[list[Count], Meta(max_length=16)]]], Meta(max_length=10_000)]
    """The name, dtype and shape of each."""
    own: Count = 0
    """The earlier incarnation of the receiver with whose own state it is to go on: see `Leaving.keeps_state`. 0: none.
    """


KINDS: tuple[type[Frame], ...] = tuple(
    sorted(Frame.__subclasses__(), key=lambda kind: int(kind.__struct_config__.tag or 0))
)
"""All classes of frames, in the order of their tags."""
encode = msgspec.msgpack.Encoder().encode
"""Returns a frame as MessagePack."""
_decoder = msgspec.msgpack.Decoder(Union[KINDS])  # noqa: UP007


def decode(data: bytes | memoryview) -> Frame:
    """The frame in ``data``. Raises `Corrupt` if there is none, or if a field has a wrong type or is out of range."""
    try:
        frame: Frame = _decoder.decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        raise Corrupt(f"an invalid frame ({error})") from None
    return frame
