"""The values that the workers and the host exchange about shared steps: jobs, audits, cuts and measured times.

`shared_steps` explains the terms, and `shared_steps.host` has the host's rules for them.
"""

from enum import Enum
from typing import Annotated, Literal, NamedTuple

from msgspec import Meta

from ....core.tiles import Bits
from ..fields import Count
from .minibatches import Lease


class Cut(NamedTuple):
    """Selects some examples of a micro-batch, which are then called a part. Without ``rows``, it stands for the
    whole."""

    micro_batch: Annotated[int, Meta(ge=0)]
    rows: list[Annotated[int, Meta(ge=0)]] = []  # noqa: RUF012  # the examples in the part; none: all of them
    fraction: Annotated[float, Meta(ge=0, le=1)] = 1.0  # of the micro-batch's examples
    trims: bool = False  # whether the part loses the padding that all its texts have
    weight: Annotated[float, Meta(ge=0, le=1)] = 1.0  # the factor for its gradient


Sketches = dict[int, list[float]]
"""By micro-batch: random projections of its gradient, equally many for each tensor."""


class Audit(NamedTuple):
    """The instructions that make a helper's job a part of an audit: see `shared_steps.auditor`."""

    seed: Annotated[int, Meta(ge=0)]  # from which that of each micro-batch follows
    has_dropout: bool = True  # no seed gives the same masks to unlike devices, or to the parts of a micro-batch
    preludes: list[list[Annotated[int, Meta(ge=0)]]] = []  # noqa: RUF012
    sends_gradient: bool = True  # nobody needs it, but it times the link of a newcomer
    cuts: list[Cut] = []  # noqa: RUF012  # the parts of a micro-batch that the helper also computes whole


class PassResult(NamedTuple):
    """A helper's result for one of the `Audit.cuts`, or for their whole. It is computed without dropout and with fixed
    batch norm."""

    sketch: list[float]
    records: dict[str, list[float]]
    seconds: Annotated[float, Meta(gt=0)]


class AuditResult(NamedTuple):
    """The sketches of a worker's gradients in an `Audit`, and the facts about that worker which may explain a
    difference."""

    platform: str  # the devices, the dtypes of the parameters, and the version of torch
    is_random: bool  # whether torch has drawn random numbers
    runs: list[Sketches]  # of each prelude, and then of the job or the step
    is_coarse: bool = False  # whether it may compute with less than float32
    threads: int = 1  # of its CPU, on which the order of sums depends
    frozen: list[int] = []  # noqa: RUF012  # the parameters that do not require a gradient
    accumulated: float = 0.0
    """The largest norm that its accumulated gradient has had."""
    parts: list[PassResult] = []  # noqa: RUF012  # of the whole, and then of the `Audit.cuts`


class JobExtent(NamedTuple):
    """The indices of all micro-batches that a job has so far, in their order, and whether more may follow."""

    indices: list[Annotated[int, Meta(ge=0)]]
    is_open: bool = False

    def merged(self, other: JobExtent) -> JobExtent:
        """The later one of two of the same job, in whichever order they have arrived."""
        return JobExtent(max(self.indices, other.indices, key=len), self.is_open and other.is_open)


class WeightRead(Enum):
    """Whether a helper's script has used its weights after a step, and so has waited for them. The values are for
    notices."""

    NONE = ""
    SEEN = "the script reads its weights after each step"
    UNSEEN = "the script may read its weights after each step, in compiled code or by a tensor that shares their memory"


Seconds = Annotated[float, Meta(ge=0, le=1e9)]


class Transit(NamedTuple):
    """How long the pieces of a message took to cross one link, as measured by the receiver's `TransitMeter`. If
    ``bytes`` is 0, nothing has crossed, and it says nothing about the link."""

    bytes: Annotated[float, Meta(ge=0, le=1e18)] = 0.0
    busy: Seconds = 0.0  # for which they have occupied it
    lag: Seconds = 0.0  # for which the last one has waited behind the others


class Timing(NamedTuple):
    """The measured times of a job, and which of its micro-batches have succeeded or failed.

    The helper, the host and the main worker each fill in their part. All times are durations, which need no common
    clock. The numbers have bounds because they come over the wire.
    """

    computed: dict[int, Seconds]  # for each micro-batch that is in its gradient, by index
    waited: Seconds = 0.0  # by the helper, for its weight delta
    forward: Annotated[float, Meta(ge=0, le=1)] = 0.0  # see `WorkerSpeed`
    backward: Annotated[float, Meta(ge=0, le=1)] = 0.0
    coding: Seconds = 0.0  # by the helper, after its last micro-batch
    late: Seconds = 0.0  # until the helper has come for its job, because it was still loading
    down: Transit = Transit()  # of the weight delta, from the host to the helper
    up: Transit = Transit()  # of the gradient, from the helper to the host
    main_out: Transit = Transit()  # of the weight delta, from the main worker to the host
    main_in: Transit = Transit()  # of the gradient, from the host to the main worker
    failed: tuple[int, ...] = ()  # the micro-batches that the helper's script has skipped, or has left half-way
    is_broken_off: bool = False  # whether its script has left the loop there, which need not be for an error
    has_failed_on_part: bool = False  # of a cut micro-batch, and not for lack of memory
    has_failed_after_part: bool = False  # on the next whole one: see `PartHistory.shows_carried_state`
    is_early: bool = False  # whether its gradient is of an estimate of the weights
    gradient_error: Annotated[float, Meta(ge=0, le=1e9)] | None = None
    """The error of an early gradient, if the job has measured it: see `shared_steps.lag`."""
    answer_time: Seconds | None = None
    """The longest wait for the answer to a claim since the helper's last job: see `shared_steps.plan`."""


MOST_PACKED = 1 << 24
"""The most bytes of the micro-batches that a job carries."""
MOST_FIELDS = 32
"""The most entries of a micro-batch that are compared separately."""
SUMS = 6
"""How many sums of floats a `Fingerprint` has."""
FIRST_EVALUATION = 1 << 40
"""The jobs of evaluations have numbers from this one on, and so none of a step."""
Digest = Annotated[int, Meta(ge=0, lt=1 << 52)]
Packed = Annotated[bytes, Meta(max_length=MOST_PACKED)]
"""The micro-batches of a step: see `shared_steps.script.packing`."""


class Role(Enum):
    """A worker's role in the automatic mode: whether it takes whole steps, leads shared steps, or helps with them."""

    STEPS = 0  # it takes whole steps
    LEADS = 1  # it takes all steps, and gives out jobs
    CALLED = 2  # it is to send its last steps, and ask for a job
    HELPS = 3  # it computes jobs, and the method's server has no state for it


class Fingerprint(NamedTuple):
    """A short summary of some data, by which two machines check that they have the same: see
    `runtime.worker.fingerprints`."""

    digest: Digest  # of what must be equal
    files: Digest | None  # of the files that the data name; None if there are none, or this machine lacks one
    sums: Annotated[list[float], Meta(min_length=SUMS, max_length=SUMS)]  # of what machines may round differently
    tolerance: float  # by which each sum may differ

    def matches(self, other: Fingerprint) -> bool:
        """Whether both are of the same data, up to rounding."""
        tolerance = max(self.tolerance, other.tolerance)
        has_same_files = self.files == other.files or None in (self.files, other.files)
        are_close = all(abs(a - b) <= tolerance for a, b in zip(self.sums, other.sums, strict=True))
        return self.digest == other.digest and has_same_files and are_close


StepFingerprints = list[list[Fingerprint | None]]
"""By micro-batch and field. None: the field is random."""


class InputProblem(NamedTuple):
    """Why a helper cannot use the micro-batches of its job."""

    fields: list[Annotated[int, Meta(ge=0, lt=MOST_FIELDS)]] = []  # noqa: RUF012  # in which its own ones differ
    seeded: StepFingerprints = []  # noqa: RUF012  # of its own ones after loading them with `HelperJob.seed`, if it has
    unreadable: Annotated[str, Meta(max_length=400)] = ""  # what the packed ones have that it cannot make


class HelperJob(NamedTuple):
    """A job as it is sent to a helper: some micro-batches of the main worker's present or next step, or some calls of
    an evaluation."""

    number: Count  # which the helper's gradient repeats; 0: a rehearsal, whose gradient nobody needs
    lease: Lease  # of the step
    position: Count  # of the step in the run
    indices: Annotated[list[Count], Meta(min_length=1)]  # of the micro-batches within the step
    version: Count = 0  # of the model at which they are computed
    bits: Bits = Bits.DENSE  # of the gradient
    scale: float | None = None  # of the main worker's ``GradScaler``
    is_duplicate: bool = False  # whether the main worker computes its micro-batches too, and drops its gradient
    audit: Audit | None = None
    micro_batches: Count = 0  # of the main worker, in the whole step
    parts: Annotated[int, Meta(ge=1)] = 1  # how many of the helper's make one of those
    seed: Annotated[int, Meta(ge=0)] = 0  # of the step. That of the helper's random numbers follows from it.
    packed: Packed = b""  # all micro-batches of the step, unless the helper is to load them. The host sets it.
    is_from_cpu: bool = False  # whether the main worker has no device, so that none of their tensors is on one
    half: Literal["float16", "bfloat16"] | None = None
    """The 16-bit dtype of the main worker's model, if a helper may put its own in its place."""
    fingerprints: StepFingerprints = []  # noqa: RUF012
    """The fingerprints of the main worker's micro-batches, if the helper is to load its own."""
    is_seeded: bool = False  # whether both load them with the seed
    has_other_data: bool = False  # whether the main worker has found that out about the helper
    is_early: bool = False  # whether it is for the step after that of its version, and is computed at an estimate
    measures: bool = False
    """Whether its first micro-batch measures the gradient error. The helper has the true weights after that."""
    is_open: bool = False  # whether more micro-batches may follow the indices: see `shared_steps.plan`
    cuts: list[Cut] = []  # noqa: RUF012  # all parts of the step if that is cut. The indices are then of these.
    serial: Count = 0  # among all jobs that the host has passed on, from 1 on

    @property
    def is_evaluation(self) -> bool:
        """Whether it has `packed` calls, and belongs to no step or pass: see `shared_steps.script.evaluation`."""
        return self.number >= FIRST_EVALUATION

    @property
    def last_micro_batch(self) -> int:
        """The highest index of a micro-batch that the job may come to need."""
        return max([cut.micro_batch for cut in self.cuts] or self.indices)

    @property
    def step_version(self) -> int:
        """The version of the model that the main worker has in the job's step."""
        return self.version + 1 if self.is_early else self.version
