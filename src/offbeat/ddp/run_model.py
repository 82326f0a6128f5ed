"""Provides the global model when a script for DDP evaluates or saves.

Under DDP, that model has each rank's steps up to the present one. So a rank waits until the others have come as far. It
then takes the server's model, or the mean of the peers' models. That cannot be a collective of the script's thread,
since often only rank 0 evaluates. The rank puts a *request* into the store, and a thread of each rank answers it. If
all ranks make the same request, one all-reduce serves them all.
"""

import hashlib
import itertools
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .._base.log import WORKER
from ..replica.data.passes import Passes
from ..replica.evaluations import EvaluationWatch
from ..replica.process_group import listen_to_collectives
from .job import RankJob
from .rounds import ScriptProgress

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
