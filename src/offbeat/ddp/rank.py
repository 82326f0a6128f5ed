"""The `Replica` that makes one rank of an unchanged script for DDP a worker, and its access to the global model.

The script needs the global model when it evaluates or saves. Under DDP, that model has each rank's steps up to the
present one. So a rank waits until the others have come as far. It then takes the server's model, or the mean of the
peers' models. That cannot be a collective of the script's thread, since often only rank 0 evaluates. The rank puts a
*request* into the store, and a thread of each rank answers it. If all ranks make the same request, one all-reduce
serves them all.
"""

import contextlib
import hashlib
import itertools
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .._base.log import WORKER, announce
from ..core.adaptation import has_penalty, like_ddp
from ..core.descent import AdamW, Settings, Tempo, grouped
from ..core.method import Method, ServerMethod
from ..core.periodic import PeriodicMethod
from ..core.values import brief
from ..launcher.hosting import fail_at_exit, wait_for_end
from ..replica.buffers import Policy
from ..replica.data.passes import Passes
from ..replica.evaluations import EvaluationWatch
from ..replica.exit import was_done
from ..replica.joining import membership
from ..replica.optim.inspection import name_of
from ..replica.optim.optimizer import OptimizerBinding
from ..replica.process_group import listen_to_collectives
from ..runtime.worker.driver import Terms
from ..unchanged.training import ScriptReplica
from .job import RankJob
from .rounds import RoundGuard, ScriptProgress
from .wrappers import for_worker, keeps_reducer

POLL, TICK = 0.05, 0.005
"""Seconds between two looks for a request of another rank, and between two looks of a rank that waits."""
NOTICEABLE = 60.0
"""Seconds after which a rank says that it waits."""
HABIT = 3
"""A call that the script has made in so many steps in a row belongs to its training."""


class _Answer(NamedTuple):
    """The outcome of one request for the global model. ``mean`` is None if the ranks' models need not be averaged."""

    asked: int  # the position of the request
    positions: list[int]  # of each rank, when it answered
    mean: Tensor | None


class ModelRequests:
    """Lets any rank have all ranks call ``combine``, in a thread of theirs, once they have come as far in the script.

    ``has_left`` returns whether this rank's training is over.
    """

    def __init__(
        self, job: RankJob, progress: ScriptProgress, combine: Callable[[], Tensor | None], has_left: Callable[[], bool]
    ) -> None:
        self._job, self._progress, self._combine, self._has_left = job, progress, combine, has_left
        self._answer: _Answer | None = None
        self._error: Exception | None = None
        self._is_asking = self._is_closed = False
        self._woken = threading.Event()
        self._thread = threading.Thread(target=self._serve, args=(job.store.clone(),), daemon=True)
        self._thread.start()

    def ask(self, meanwhile: Callable[[], None]) -> Tensor | None:
        """What ``combine`` returns. Calls ``meanwhile`` while it waits. Raises ``RuntimeError`` if a rank has died."""
        notice_at, self._is_asking = time.perf_counter() + NOTICEABLE, True
        self._woken.set()
        try:
            while (answer := self._present()) is None:
                if self._error is not None:
                    raise RuntimeError(f"another rank has failed, so the run's model is incomplete: {self._error}")
                time.sleep(TICK)
                meanwhile()
                if time.perf_counter() > notice_at:
                    WORKER.info(
                        f"rank {self._job.rank} waits until all ranks have taken {self._progress.steps:,} steps"
                    )
                    notice_at += 10 * NOTICEABLE
            return answer.mean
        finally:
            self._is_asking = False

    def forget(self) -> None:
        """Free the last answer, because training goes on."""
        if self._unchanged() is None:
            self._answer = None

    def close(self) -> None:
        """Answer no more requests."""
        self._is_closed = True
        self._woken.set()
        self._thread.join(1.0)

    def _unchanged(self) -> _Answer | None:
        """The last answer, unless this rank has trained since."""
        answer = self._answer
        return answer if answer is not None and answer.positions[self._job.rank] == self._progress.position else None

    def _present(self) -> _Answer | None:
        answer = self._unchanged()
        return answer if answer is not None and answer.asked >= self._progress.position else None

    def _serve(self, store: Any) -> None:
        progress = self._progress
        try:
            for key in map("request/{}".format, itertools.count()):
                while not (self._is_closed or store.check([key])):
                    if self._is_asking and self._present() is None:
                        store.compare_set(key, "", f"{progress.position} {progress.collectives}")
                    else:
                        self._rest(POLL)
                if self._is_closed:
                    return
                asked, collectives = map(int, store.get(key).split())
                while progress.position < asked and not self._goes_no_further(collectives):
                    self._rest(TICK)
                last = self._answer
                positions = self._job.gather(progress.position)
                is_same = last is not None and last.positions == positions  # some ranks may hold that mean by now
                self._answer = _Answer(asked, positions, last.mean if last and is_same else self._combine())
                del last
        except Exception as error:  # the script's thread raises it, if it still needs the others
            self._error = error

    def _goes_no_further(self, collectives: int) -> bool:
        """Whether this rank waits for one that has had so many ``collectives``, as with fewer minibatches."""
        return self._progress.collectives > collectives or self._is_asking or self._has_left()

    def _rest(self, seconds: float) -> None:
        self._woken.wait(seconds)
        self._woken.clear()


class RankEvaluations(EvaluationWatch):
    """Loads the global model when a rank's script evaluates or saves.

    That makes the ranks wait for each other. So calls that the script makes in each step, as for a moving average, keep
    the rank's own model. An evaluation and ``torch.save`` always get the global one.
    """

    def __init__(self, passes: Passes, job: RankJob, progress: ScriptProgress, prepare: Callable[[], object]) -> None:
        """``prepare`` waits for the other ranks."""
        super().__init__(passes)
        self._job, self._progress, self._prepare = job, progress, prepare
        self._may_repeat = True
        listen_to_collectives(self)

    def before(self, name: str, group: Any) -> None:
        """Note a collective in the forward pass, which one rank alone then cannot repeat for batch norm."""
        self._may_repeat &= not self._is_busy

    def _show(self, kind: str | None) -> None:
        if kind in ("evaluation", "save"):
            self._progress.note_wait("torch.save" if kind == "save" else "its model in evaluation mode")
        elif self._is_habit(kind or "mode"):
            return
        super()._show(kind or "mode")

    def _is_habit(self, kind: str) -> bool:
        return self._progress.streak(kind) >= HABIT

    def _load(self, ends_rounds: bool, has_buffers: bool) -> None:
        self._prepare()
        self._sync.show_global_model(ends_pass=ends_rounds, has_buffers=False)
        for statistics in self._sync.buffers.statistics if has_buffers else ():
            began = time.perf_counter()
            if self._may_repeat:
                statistics.recompute()
            tensors = [t for layer in statistics.layers for t in (layer.running_mean, layer.running_var)]
            self._take_from_rank_0(tensors, 2.0 + 4 * (time.perf_counter() - began))

    def _take_from_rank_0(self, tensors: list[Tensor], patience: float) -> None:
        """As under DDP, give all ranks rank 0's running statistics, if it evaluates within ``patience`` seconds."""
        store, position = self._job.store, str(self._progress.position).encode()
        own = torch.cat([t.float().cpu().flatten() for t in tensors]).view(torch.uint8)
        secret = hashlib.shake_256(self._job.rendezvous.token.encode() + position)  # anybody can read the store
        mask = torch.frombuffer(bytearray(secret.digest(len(own))), dtype=torch.uint8)
        if not self._job.rank:
            store.set("statistics", position + b" " + bytes((own ^ mask).tolist()))
            return
        end = time.perf_counter() + patience
        while time.perf_counter() < end:
            at, _, data = (store.get("statistics") if store.check(["statistics"]) else b"").partition(b" ")
            if at == position:
                values = (torch.frombuffer(bytearray(data), dtype=torch.uint8) ^ mask).view(torch.float32)
                for t, part in zip(tensors, torch.split(values, [t.numel() for t in tensors]), strict=True):
                    t.copy_(part.view(t.shape))
                return
            time.sleep(TICK)


WARM_UP = 100
"""The gradients of all ranks over which a server's Adam warms up after a resume, since it has no moments."""
TRAINED = "offbeat_trained"
"""The key by which the first group of such an optimizer shows, in a checkpoint, that it has trained.

It has no state.
"""
WHY = {
    "sum": "adds the gradients of all {} ranks in full",
    "damped": "shortens the steps of the {} ranks by how late they are",
    "mean": "averages over the {} ranks",
    None: "has an outer step of its own for the {} ranks",
}


class RankBinding(OptimizerBinding):
    """Scales the optimizer's settings, so that one gradient of each rank does as much as one step of DDP."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._is_resumed = any(self.given.state.values()) or TRAINED in self.given.param_groups[0]

    def __call__(self, method: Method) -> Method:
        return super().__call__(for_worker(method))

    def read_tempo(self, terms: Terms, workers: int, step: float = torch.inf) -> None:
        self.gain = terms.gain
        self.tempo = Tempo(terms.gain).times(like_ddp(terms.method, workers, self.kind))
        if self.served is not None and self.served.adaptive:
            self.given.param_groups[0][TRAINED] = True
            self.tempo = self.tempo.times(Tempo(min(1.0, (step + workers) / WARM_UP) if self._is_resumed else 1.0))
        self._decay = self._decay_factor(terms.method, workers)

    def _decay_factor(self, method: Method, workers: int) -> float:
        """Return the factor that gives AdamW DDP's weight decay, although a server applies it for each gradient."""
        if self.served is None or not isinstance(grouped(self.served).groups[0], AdamW) or method.combines == "mean":
            return 1.0
        return 1 / like_ddp(method, workers, "adaptive").lr_factor / (1 if has_penalty(method) else workers)

    def settings_at_tempo(self) -> list[Settings]:
        return [row._replace(weight_decay=row.weight_decay * self._decay) for row in super().settings_at_tempo()]


class RankReplica(ScriptReplica):
    """The replica of one rank of a ``job``.

    It keeps the rank's steps and evaluations from deadlocking with the other ranks.

    ``own_step`` returns the context in which offbeat itself steps an optimizer, so that this is not intercepted.
    """

    _binding_type = RankBinding

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        job: RankJob,
        progress: ScriptProgress,
        own_step: Callable[[], contextlib.AbstractContextManager[object]],
    ) -> None:
        method = job.method
        self._job, self._own_step, self._is_synchronous = job, own_step, keeps_reducer(method)
        self._progress, progress.tells = progress, not job.rank
        self._rounds = RoundGuard(job.store, job.rank, job.size, method, progress, self._take_empty_step)
        on_sigterm = signal.getsignal(signal.SIGTERM)
        super().__init__(model, optimizers, rendezvous=job.rendezvous, buffers=self._policy_for(model))
        if signal.getsignal(signal.SIGTERM) != on_sigterm:  # a restart begins at the script's own checkpoint
            signal.signal(signal.SIGTERM, on_sigterm)
        self._requests = ModelRequests(job, progress, self._mean_of_peers, lambda: self.worker.left)
        self._manager.sync.fetch_global_model = self._fetch_global_model
        if not self._is_synchronous:
            listen_to_collectives(self._rounds)
        if self.main:
            announce(self._summary(method))

    def _watch_evaluations(self, passes: Passes) -> EvaluationWatch | None:
        return None if self._is_synchronous else RankEvaluations(passes, self._job, self._progress, self._ask)

    def _policy_for(self, model: nn.Module) -> Policy:
        """Only batch norm is made to fit the run's model. Other buffers are DDP's concern."""
        has_norm = any(getattr(module, "track_running_stats", False) for module in model.modules())
        return "fresh" if has_norm and not self._is_synchronous else "own"

    def _summary(self, method: Method) -> str:
        optimizer, tempo = name_of(self._manager.binding.given), self._manager.binding.tempo
        if self._is_synchronous:
            return f"all-reduce: DDP averages the gradients of the {self._job.size} ranks, for the script's {optimizer}"
        lr = (
            "the script's learning rate"
            if tempo.lr_factor == 1
            else f"{tempo.lr_factor:.3g} times the script's learning rate"
        )
        why = WHY["sum" if self.worker.is_clocked else method.combines].format(self._job.size)
        gain = "" if self._manager.binding.gain == 1 else f", times the gain of {self._manager.binding.gain:g}"
        return f"{brief(method)} {why}. To keep DDP's step{gain}, {optimizer} gets {lr}"

    def end(self) -> None:
        """At exit, after leaving: stay for the ranks that may still ask for the run's model, and end the host."""
        host = self._job.host
        if was_done(membership(self._job.rendezvous)):
            wait_for_end(self._job.rendezvous)
            self._requests.close()
            if host is not None and not host.finish():
                fail_at_exit()
            return
        self._rounds.note_failure()
        if host is not None:
            host.stop()

    # steps

    @contextlib.contextmanager
    def _stepping(self) -> Iterator[None]:
        self._requests.forget()
        with contextlib.nullcontext() if self._is_synchronous else self._rounds.exchanging(), super()._stepping():
            yield

    def before_ddps_collective(self, name: str, group: Any) -> None:
        """Prepare for one of DDP's own.

        A new wrapper copies the weights of rank 0 to all, which must change nothing.
        """
        if name == "DistributedDataParallel":
            self.show_global_model()
        if not self._is_synchronous:
            self._rounds.before(name, group)

    def _take_empty_step(self) -> None:
        """It may come between a forward and a backward pass, whose gradient then mixes the old weights and the new."""
        gradients = [p.grad for p in self.flat.tensors]
        same_versions = torch.autograd.grad_mode._unsafe_preserve_version_counter(tuple(self.flat.tensors))
        self.flat.zero_grad()
        try:
            with self._own_step(), same_versions, torch.inference_mode(False):
                (self.exchange if self.takes_own_steps else self.step)()
        finally:
            for p, gradient in zip(self.flat.tensors, gradients, strict=True):
                p.grad = gradient

    # the run's model

    def show_global_model(self) -> None:
        """Load the run's model, because the script may go on to read its parameters."""
        if self._manager.evaluations is not None and self._manager.evaluations.is_concerned(None):
            self._manager.evaluations.before_save()

    def _ask(self) -> Tensor | None:
        return self._requests.ask(self._rounds.help_slower_ranks)

    def _fetch_global_model(self) -> Tensor:
        if (mean := self._ask()) is not None:
            return self.flat.joined([mean])
        with self._rounds.waiting():
            return self.worker.master()

    def _mean_of_peers(self) -> Tensor | None:
        """Wait for all ranks. Returns the mean of their models; None if they have a server, or have just been averaged.

        The model of a server with timed rounds lacks the present round, and only a rank's own thread could end that. So
        its ranks count as peers. No lock guards the parameters, since a step that has one may be waiting for the rank
        that asks.
        """
        worker, method = self.worker, self.worker.terms.method
        is_average = isinstance(method, PeriodicMethod) and method.averages_all and worker.request.free
        first, *others = self._job.gather(worker.node.step if is_average and not self._rounds.is_exchanging else -1)
        if (isinstance(method, ServerMethod) and not worker.is_clocked) or (first >= 0 and set(others) == {first}):
            return None
        own = torch.cat([p.detach().to("cpu", self.flat.dtype).reshape(-1) for p in self.flat.tensors])
        return self._job.sum(own).div_(self._job.size)
