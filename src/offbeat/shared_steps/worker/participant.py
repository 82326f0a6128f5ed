"""Switches a worker to the engine of its role in shared steps, and asks the host for a helper's jobs."""

import weakref
from collections.abc import Callable
from functools import cached_property, partial
from typing import cast

import torch

from ...core.loops import loop
from ...kernels import pages
from ...parameter_server.clocked import ClockedWorker
from ...runtime.protocol.accounts.jobs import HelperJob, InputProblem, Role, Timing
from ...runtime.protocol.accounts.minibatches import Opening
from ...runtime.protocol.accounts.requests import AskJob, Assignment, Lead
from ...runtime.protocol.wire import frames as f
from ...runtime.worker.driver import raise_refusal
from ...runtime.worker.lease_book import Stage
from ..host.handler import packers_for
from ..messages import devices_of
from ..pieces import Coding, PackerPair
from .engine import Placement, WorkerConnection
from .helping import HelperEngine
from .leading import LeaderEngine


class SharingParticipant:
    """Lets a ``worker`` whose host is another process lead or help, by giving it the engine of that role.

    It outlasts the worker's connections and engines. Only the script's thread calls it. Any request may find the
    connection lost. The worker then joins again and has its first engine, so a caller must read `leading` or `helping`
    anew after each.
    """

    def __init__(self, worker: ClockedWorker) -> None:
        self.worker = worker
        self._connection = cast(WorkerConnection, weakref.proxy(worker))  # so that no engine keeps its worker alive
        self.choose_job: Callable[[Opening, Assignment, float], HelperJob | None] | None = None
        """Returns what a helper computes after an answer at some time, if that may be more than the answer's job."""

    @property
    def is_to_help(self) -> bool:
        """Whether the worker is to ask for jobs, and not for minibatches to train on."""
        return self.worker.status.role in (Role.CALLED, Role.HELPS) and not self.worker.left

    @property
    def leading(self) -> LeaderEngine | None:
        engine = self.worker.engine
        return engine if isinstance(engine, LeaderEngine) else None

    @property
    def helping(self) -> HelperEngine | None:
        engine = self.worker.engine
        return engine if isinstance(engine, HelperEngine) else None

    @cached_property
    def packers(self) -> PackerPair:
        worker = self.worker
        return packers_for(worker.remote.applicant.introduction["layout"], worker.terms.dtypes, worker.x.dtype)

    @property
    def codings(self) -> list[Coding]:
        """Those that the run allows, the finest first."""
        if self.worker.terms.is_exact:
            return self.packers.codings()[:1]
        return self.packers.codings(self.worker.method.most_bits)

    @property
    def devices(self) -> list[torch.device]:
        """Where each bucket is coded if there is room."""
        return devices_of(self.packers.weight_deltas, self.packers.buckets.tensors(self.worker.remote.model.read()))

    @cached_property
    def placement(self) -> Placement:
        return Placement(self.packers.buckets, self.devices)

    @property
    def uses_device_memory(self) -> bool:
        """Whether shared steps have their copies of the model on a GPU."""
        engine = self.leading or self.helping
        return engine is not None and engine.mirror.devices != self.placement.main_memory

    # the main worker

    def lead(self, statistics: Callable[[], bytes]) -> None:
        """Take the engine `LeaderEngine`, if the host grants that. The steps of the present round go into its first
        weight delta. The engine gets the ``statistics``."""
        worker = self.worker

        def ask() -> None:
            worker.use_early_reply()
            held = worker.held()
            if held is None or not worker.ask_now(Lead(held[0])).has_model:
                worker.run_loop(loop(worker.method, worker.node))
                return
            reply = worker.remote.receive_model()(held[1])
            version, x = worker.model_in(reply)
            if version != held[0]:  # others have handed in their last steps
                worker.node.state = worker.method.arrived(worker.node.state, reply)
            self.placement.has_stepped |= worker.node.step > worker.terms.step
            finest = self.codings[0].weight_delta
            parts = self._connection, self.packers, self.placement
            worker.detach(partial(LeaderEngine, *parts, x, version, finest, statistics))

        worker.after_reply(ask)
        pages.trim()

    def await_news(self, until: float) -> None:
        """Wait until there is news about a helper, or for the time ``until``."""
        host = self.worker.host
        host.network.wait(lambda: bool(host.news), until)

    # a helper

    def ask_job(self, opening: Opening, micro_batches: int, patience: float | None = None) -> HelperJob | None:
        """Wait for a job in a pass. None: the pass is over, and the worker has the run's model. With a ``patience`` in
        seconds, it waits only for the job of an evaluation: see `AskJob.is_lingering`.

        Raises ``ValueError`` if the host refuses this worker, and `LinkLost` if that is asked to stop.
        """
        worker = self.worker
        worker.book.open_pass(None)
        until = None if patience is None else worker.now() + patience
        answer = worker.patiently(lambda: worker.after_reply(lambda: self._ask_job(opening, micro_batches, until)))
        raise_refusal(answer.bulletin.refused)
        return answer.job

    def _ask_job(self, opening: Opening, micro_batches: int, until: float | None) -> Assignment:
        worker = self.worker
        worker.engine.hand_in()
        if self.helping is not None and worker.host.last_job and self.helping.review_memory():
            worker.move_to(self.helping.mirror.vector())
        worker.book.advance(Stage.SENT, Stage.COMMITTED)
        evaluated = worker.book.advance(Stage.BEGUN, Stage.COMMITTED)
        report, worker.reporter.report = worker.reporter.report, f.Progress()
        if evaluated or report.warnings:
            self.worker.host.send(f.Progress(used=evaluated, warnings=report.warnings))
        engine = self.helping or self._become_helper()
        engine.send_held()
        engine.go_on()
        while True:
            answer = self._early_answer(opening) if until is None else None
            if answer is None:
                request = AskJob(
                    opening,
                    micro_batches,
                    engine.version,
                    worker.status.has_other_data,
                    worker.host.last_job,
                    until is not None,
                )
                answer = worker.ask_now(request)
                worker.status.learn(answer.bulletin)
            worker.status.has_other_data |= answer.job is not None and answer.job.has_other_data
            worker.faults.lost_connections = 0
            self._follow(engine, answer)
            if (job := answer.job) is not None:
                self.worker.host.last_job = job.serial
                answer.job = engine.accept(job) if job.is_early else job
                if answer.job is None:
                    self.decline(job)
                    continue
            if until is not None:
                answer.is_over |= worker.now() >= until
            elif self.choose_job is not None and not (job and job.is_evaluation):
                answer.job = self.choose_job(opening, answer, worker.now())
            has_nothing = answer.job is None and not (answer.is_over or answer.bulletin.refused)
            is_idle = worker.status.role is Role.HELPS and has_nothing
            answer.bulletin.waits |= is_idle and worker.conduct.is_stopped()
            if answer.bulletin.waits or not is_idle:
                return answer

    def _early_answer(self, opening: Opening) -> Assignment | None:
        """The answer that the host has given before the request, if any."""
        host = self.worker.host
        while host.early_jobs and host.lost is None:
            job = host.early_jobs.popleft()
            if job.serial > host.last_job and job.lease.key == opening.key:
                return Assignment(job=job)
        return None

    def _become_helper(self) -> HelperEngine:
        worker = self.worker
        version, x = worker.held() or (None, worker.x)
        worker.detach(partial(HelperEngine, self._connection, self.packers, self.placement, x, version))
        del x
        engine = cast(HelperEngine, worker.engine)
        worker.move_to(engine.mirror.vector())
        pages.trim()
        return engine

    def _follow(self, engine: HelperEngine, answer: Assignment) -> None:
        """Take the model that comes with an ``answer``."""
        worker = self.worker
        if answer.has_model:
            began, completed = worker.now(), worker.remote.receive_model()
            engine.load(lambda x: worker.model_in(completed(x)))
            engine.downloaded += worker.now() - began
        elif answer.job is None:
            engine.held()
        worker.move_to(engine.mirror.vector())
        worker.begin_gradient()

    def end_job(self, engine: HelperEngine, done: f.JobDone, holds: bool) -> None:
        """`HelperEngine.end`, after which the worker is between two steps."""
        engine.end(done, holds)
        if not engine.is_closed:
            self.worker.conduct.after_step(self.worker)

    def decline(self, job: HelperJob, problem: InputProblem | None = None) -> None:
        """Give a job back before it has begun. The host knows nothing of a rehearsal."""
        with self.worker.lock:
            if job.number:
                self.worker.host.send(f.JobDone(job.number, Timing({}), problem=problem))
