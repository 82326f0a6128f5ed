"""What a coordinator keeps of the model: the mean of the models that its peers have sent, for snapshots and the
result."""

import math
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..core.membership import common_part
from ..core.method import Method
from ..core.periodic import PeriodicMethod
from ..core.tree import finite
from ..kernels.vector import Vector, in_blocks, vectors
from ..runtime.protocol.hosting.admission import NotFiniteRefusal
from ..runtime.protocol.hosting.mode import HostedRun, HostModel
from ..runtime.protocol.hosting.sessions import Session, State
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.events import Store
from ..runtime.protocol.wire.form import Common


class CoordinatorModel(HostModel):
    """The model of a run without a server, and the state with which its peers begin, or begin again.

    Peers send their models when they are asked, before a snapshot or an evaluation, and when they leave.
    ``participants`` returns the peers that take part in the ``run`` at present.
    """

    def __init__(self, run: HostedRun[Any], participants: Callable[[], Collection[int]]) -> None:
        self._run, self._participants = run, participants
        self.models: PeerModels | None = None
        """The models that peers have sent; None until the run has a model."""
        self.common: Common | None = None
        """The state that founders get with the model, such as an outer momentum; None: their states begin anew."""
        self.last_round = 0
        """The highest round that a peer has begun. Founders begin with it."""
        self.stopped: dict[int, tuple[int, int]] = {}
        """For each peer that has left with `Leaving.keeps_state`, its incarnation and its round."""
        self.has_rounds = True
        """Whether the peers take their steps in common rounds. The coordinator sets it."""
        self.requested_at = -math.inf
        """When the peers were last asked for their models."""
        self._one_model = False  # whether all peers have the same model after each average
        self._is_fresh = False  # whether a requested model has arrived since the last snapshot
        self._wanted: set[int] = set()  # peers whose next `Proceed` is to request their model
        self._asked: dict[int, float] = {}  # peers whose model is due, and since when
        self._parting: dict[int, tuple[Tensor, int]] = {}  # the model and the step of a peer whose `Leaving` follows
        self._parted_at: int | None = None  # the step of the last one that has left, until peers begin again

    @property
    def exists(self) -> bool:
        return self.models is not None

    @property
    def _started(self) -> PeerModels:
        assert self.models is not None
        return self.models

    def begin(self, x: Tensor) -> None:
        method = self._run.admission.method
        self.models = PeerModels(in_blocks(x))
        self._one_model = isinstance(method, PeriodicMethod) and method.averages_all

    def x(self) -> Tensor:
        """The mean [d] of the models that peers have sent last, or the model that they have begun with."""
        return self._started.mean()

    def send_start(self, founders: Sequence[Session], step: int, is_new_run: bool) -> None:
        """Send the ``founders`` the model and the state with which they begin round ``step``.

        If it ``is_new_run``, no peer that has ended its loop is still there, and the models of those no longer count
        apart.
        """
        run, start = self._run, self.x()
        self._started.restart(start, is_new_run)
        own, self.stopped, self._parted_at = self._own_states(founders, step), {}, None
        self.common = self.common and self.common._replace(step=step)  # it may be from within that round
        for peer in founders:
            assert peer.hello is not None
            if self.common is not None or peer.worker in own:
                run.send(peer, *(self.common or Common(step, {})).pack(own.get(peer.worker, 0)))
            run.send(peer, f.Model(step), run.model_form.pack(start, peer.hello.blocks))

    def _own_states(self, founders: Sequence[Session], step: int) -> dict[int, int]:
        """The `CommonState.own` of founders that begin with round ``step``. If peers have models of their own, all of
        them must return with these, and no others: the model or the weight of one would be lost, or count twice."""
        own = {worker: incarnation for worker, (incarnation, round) in self.stopped.items() if round == step}
        return own if self._one_model or own.keys() == {peer.worker for peer in founders} else {}

    # collecting models

    def request(self, now: float) -> None:
        """Ask the peers for their models when they begin their next spans. After an average of all, one is asked."""
        self.requested_at, self.upload_seconds = now, 0.0
        if self.models is not None:
            self._wanted = set(self._participants()) - self._asked.keys()
            self.models.begin_collection()

    @property
    def is_collecting(self) -> bool:
        """Whether a model that `request` asks for has yet to arrive."""
        return bool(self._wanted or self._asked)

    def refresh(self, since: float, now: float) -> bool:
        if self.requested_at < since:
            self.request(now)
        return not self.is_collecting

    def try_ask(self, worker: int, step: int) -> bool:
        """Ask a peer that begins round ``step`` for its model, if that is wanted. Returns `Proceed.send_model`."""
        method = self._run.admission.method
        if worker not in self._wanted:
            return False
        if self._one_model and not (isinstance(method, PeriodicMethod) and method.boundary(step) == step):
            return False  # only the first round after an average has the common model
        self._asked[worker] = self._run.now
        self._wanted = set() if self._one_model else self._wanted - {worker}
        return True

    def on_model(self, peer: Session, step: int, x: Tensor, common: Common | None) -> None:
        """Take a peer's model ``x`` [d], and the ``common`` state if it has sent one. Raises `Refusal` unless it is
        finite.

        The model was requested, or else it comes before the peer's `Leaving`, and is kept apart until then.
        """
        records = self._run.records
        if not finite(x):
            raise NotFiniteRefusal(records.add_divergence(peer, step, "its model is not finite", []))
        if peer.state == State.LATE:
            return  # the run has continued without this model
        if common is not None and not finite(common.tensors):
            records.warn(f"the state of worker {peer.worker} is not finite, so snapshots keep an earlier one")
        elif common is not None and (self.common is None or common.step >= self.common.step or not self.has_rounds):
            self.common = common
        if (asked_at := self._asked.pop(peer.worker, None)) is None:
            self._parting[peer.worker] = x, step
        else:
            self.upload_seconds = max(self.upload_seconds, self._run.now - asked_at)
            self._started.add(x)
            self._is_fresh = True

    def take_freshness(self) -> bool:
        is_fresh, self._is_fresh = self._is_fresh, False
        return is_fresh

    def store(self) -> None:
        """Have the new sums of a large model computed, by a `Store`."""
        if due := [v for v in vectors(self._started.sums) if v.depth]:
            self._run.emit(Store(due))

    # peers that leave

    def note_kept_state(self, peer: Session, span_end: int) -> None:
        """Record the round at which a peer stops that keeps its own state. That may be within its span of rounds."""
        if peer.worker in self._parting:
            step = self._parting[peer.worker][1]
            peer.require(step <= span_end, f"stops at round {step}")
            self.stopped[peer.worker], self.last_round = (peer.incarnation, step), max(self.last_round, step)

    def add_parting(self, worker: int) -> None:
        """Count the last model of a peer that has left before the end of its loop, if it has sent one."""
        if (parting := self._parting.pop(worker, None)) is not None:
            x, step = parting
            if self._one_model or not self.has_rounds or step != self._parted_at:  # else they stop together
                self._started.begin_collection()
            self._started.add(x)
            self._parted_at = step

    def add_final(self, worker: int) -> None:
        """Count the last model of a peer whose loop has ended, if it has sent one."""
        if (parting := self._parting.pop(worker, None)) is not None:
            self._started.add_final(parting[0])

    def remove(self, worker: int) -> None:
        """Wait no longer for the model of a peer that has ceased to take part."""
        if not self._participants():
            self._started.prefer_final()
        self._wanted.discard(worker)
        self._asked.pop(worker, None)

    def leave_out(self, worker: int) -> bool:
        """Drop the last model of a peer that is late. Returns whether a model that it was asked for is still
        missing."""
        self._parting.pop(worker, None)
        return worker in self._asked

    def ask_again(self) -> None:
        """Want the models of all peers that take part, because one that was asked will not send its own."""
        self._wanted = set(self._participants())

    # memory

    @property
    def state_bytes(self) -> int:
        common = () if self.common is None else self.common.tensors.values()
        return 0 if self.models is None else sum(t.nbytes for t in (*self.models.sums, *common))

    @property
    def staging_bytes(self) -> int:
        return self._run.model_form.bytes

    @property
    def holds_payload(self) -> bool:
        return bool(self._parting)

    # snapshots

    def lazy_state_dict(self) -> Callable[[], dict[str, Any]]:
        x = self.x()
        saved = {"version": 0, "x": x.alias() if isinstance(x, Vector) else x, "round": self.last_round}
        saved |= {"common": {} if self.common is None else self.common.state_dict(), "stopped": dict(self.stopped)}
        return lambda: saved

    def outline(self) -> dict[str, Any]:
        return {"round": self.last_round, "common": {}, "stopped": {}}

    def load_state_dict(self, saved: dict[str, Any]) -> list[int]:
        method = self._run.admission.method
        assert method is not None
        self.begin(saved["x"].to(self._run.admission.dtype))
        self.last_round, self.stopped = saved["round"], dict(saved["stopped"])
        self.common = common = Common.from_state_dict(saved["common"]) if saved["common"] else None
        if self.last_round and saved["common"] is None:
            self.begins_anew = f"is of an earlier release and has only the model, so {_beside_model(method)} anew"
        elif common is not None and method.has_one_model and not any(t.dim() for t in common.tensors.values()):
            self.begins_anew = "lacks the optimizer's state, which begins anew"
        return []


def _beside_model(method: Method) -> str:
    """What the peers of ``method`` have in common beside the model, as the subject and the verb of a sentence."""
    common = common_part(method, method.for_model(64, {}).init(torch.zeros(64)))
    kinds = {"outer momentum" if "slow." in name else "optimizer's state" for name, t in common.items() if t.dim()}
    counts = f"the step count for the schedules of {method.name}"
    return f"the {', the '.join(sorted(kinds))} and {counts} begin" if kinds else f"{counts} begins"


class ModelSum(NamedTuple):
    """The sum of several models, and their number."""

    total: Tensor  # [d]
    models: int

    def plus(self, other: ModelSum | None) -> ModelSum:
        return self if other is None else ModelSum(other.total + self.total, other.models + self.models)


class PeerModels:
    """The mean of the peers' models, in a run that begins at ``start`` [d]. It keeps sums, not a model for each peer.

    Those of peers that train are collected from time to time, and each collection replaces the one before. Those of
    peers whose loops have ended stay.
    """

    def __init__(self, start: Tensor) -> None:
        self._collected: ModelSum | None = ModelSum(start, 1)
        self._final: ModelSum | None = None
        self._is_outdated = True  # whether the next model replaces those that are collected

    @property
    def sums(self) -> list[Tensor]:
        """The vectors [d] that are kept."""
        return [part.total for part in (self._collected, self._final) if part is not None]

    def restart(self, start: Tensor, forget_final: bool) -> None:
        """Replace the collected models by ``start`` [d], at which peers begin again."""
        self._collected, self._is_outdated = ModelSum(start, 1), True
        self._final = None if forget_final else self._final

    def begin_collection(self) -> None:
        """Let the next models replace those that are collected."""
        self._is_outdated = True

    def add(self, x: Tensor) -> None:
        """Add the model ``x`` [d] of a peer whose loop has not ended."""
        self._collected, self._is_outdated = ModelSum(x, 1).plus(None if self._is_outdated else self._collected), False

    def add_final(self, x: Tensor) -> None:
        """Add the model ``x`` [d] of a peer whose loop has ended. It is newer than all that are collected."""
        self._final, self._collected = ModelSum(x, 1).plus(self._final), None

    def prefer_final(self) -> None:
        """Drop the collected models if there are final ones, because no peer trains any longer."""
        if self._final is not None:
            self._collected = None

    def mean(self) -> Tensor:
        """The mean of the models. [d]"""
        both = self._final if self._collected is None else self._collected.plus(self._final)
        assert both is not None
        return both.total if both.models == 1 else both.total / both.models
