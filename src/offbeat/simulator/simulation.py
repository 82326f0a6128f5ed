"""The discrete-event loop that runs a method's workers on a virtual clock.

Each worker is a generator from `core.loops`, which runs until it makes a request that takes time, such as a gradient or
a message. The `Simulation` schedules the answer as an event, and knows only the kinds of method. Events happen in the
order of (time, priority, serial number), so the same arguments give bit-identical results. The priorities are:

    -1  resume the end of a gradient, once the caller has computed it
     0  a worker joins, leaves or crashes, or the method changes
     1  a message arrives, or a worker's loop continues
     2  a gradient or another job on a processor ends
     3  a timed round leaves out its late workers

A simulation can pause when it needs a gradient, so that `run_all` can batch several, or a script can compute it.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import zip_longest
from typing import Any

import torch
from torch import Tensor

from .._base.provenance import versions
from .._base.switches import Wish, checked_wish
from ..auto.choice import Automatic
from ..auto.divergence import Pilot
from ..core.clocked import ClockedMethod
from ..core.loops import (
    SERVER,
    Ask,
    Begin,
    Collect,
    EndRound,
    Gradient,
    Node,
    Post,
    Recv,
    Reduce,
    Send,
    StepFits,
    loop,
    messages,
)
from ..core.method import Local, Message, Method, ServerMethod
from ..core.periodic import StepTimes, round_clock
from ..core.problem import Point, Problem, is_batched, shapes_of, widened
from ..core.tree import version
from ..core.values import check_count, refuse
from ..errors import Deadlock, Failure, WorkerLost
from ..shared_steps.plan import MAIN
from ..trace import Event, Incident, Trace
from .clock import Clock
from .cluster import Cluster, ClusterDraws, Crash, Crashes, Join, Leave, MemberEvent
from .gradients import Count, GradientResult, Gradients, PendingGradient, check_batched, gradient_at, result_of
from .peers import OneWayMessages, PeerVisits, Reductions, TimedRounds
from .population import Computed, PeerPopulation, ServerPopulation, SimulatedWorker, average, population
from .processors import Processors
from .run import Recorder, Run
from .server_visits import ClockedVisits, ServerVisits, Surroundings
from .shared_steps import JobStage, SimulatedSharing, shareable
from .timing_only import run_server, stand_in, timing_only
from .transport import Transport


class Simulation:
    """One simulated run: it starts and removes workers, grants their gradients, and routes their requests.

    Call `run`, or else `begin`, then `proceed` until it asks for no more gradients, and then `end`. The arguments are
    those of `simulate`, which users call instead. The parts that depend on the method, such as `population` and
    `visits`, are made anew when an automatic run rolls back.
    """

    uses_kernels = False
    """See `ServerPopulation`. Kernels round sums differently, and `rerun` repeats a task's stored run bit for bit."""

    def __init__(
        self,
        method: Method,
        problem: Problem,
        cluster: Cluster,
        gradients: int,
        seed: int = 0,
        evaluate_every: int | None = None,
        batched: Count = 1,
        threaded: int = 1,
        watch: Callable[[Event], None] | None = None,
        share_steps: Wish = "auto",
        ahead: Wish | None = None,
    ) -> None:
        check_count("gradients", gradients)
        if evaluate_every is not None and evaluate_every < 1:
            raise ValueError(f"evaluate_every = {evaluate_every!r}: must be at least 1, or None")
        check_batched(batched)
        check_count("threaded", threaded)
        if batched != 1 != threaded:
            raise ValueError(f"batched = {batched}, threaded = {threaded}: one of them must be 1")
        method.check(cluster.workers)
        changes = cluster.events or [fault for fault in cluster.faults if isinstance(fault, Crashes)]
        if isinstance(method, Local) and not isinstance(method, Automatic) and changes:
            field = "events" if cluster.events else "faults"
            refuse(cluster, field, changes, f"{method.name!r} sends no messages, so no worker can join or leave")
        self.wish = checked_wish("share_steps", share_steps)
        self.ahead = None if ahead is None else checked_wish("ahead", ahead)
        self.accumulated = shareable(method, problem, share_steps) if changes or cluster.workers > 1 else None
        self.shared: SimulatedSharing | None = None  # if the workers share their steps
        size = getattr(problem, "parameters", None)  # of a problem that only takes time: x0 represents them
        problem = problem if size else widened(problem)
        self.problem, self.cluster, self.gradients, self.seed = problem, cluster, gradients, seed
        self.batched, self.threaded, self.watch = batched, threaded, watch
        self.x0 = problem.x0()
        self.parameters: int = size or self.x0.numel()
        self.automatic = method if isinstance(method, Automatic) and (changes or cluster.workers > 1) else None
        self.constant_gradient = GradientResult(torch.zeros_like(self.x0), 0.0) if size else None

        self.clock = Clock()
        self.draws = ClusterDraws(cluster, seed, self.clock)
        self.granted = 0  # gradients started, except lost ones
        self.workers: dict[int, SimulatedWorker] = {}
        self.steps: dict[int, int] = {}  # gradients that each worker has begun in its earlier incarnations
        self.step_times: dict[int, StepTimes] = {}  # of workers that were left out of a round, until they begin again
        self.newcomers: dict[int, Node] = {}
        self.blocked: SimulatedWorker | None = None  # the simulation cannot continue without its gradient
        self.computes_at_once = False  # whether it computes each gradient itself, instead of pausing
        self.start_early: Callable[[Point, int], PendingGradient | None] | None = None  # starts a gradient in a thread
        self.trace = Trace(
            {
                "engine": "simulator",
                "method": repr(method),
                "problem": repr(problem),
                "cluster": repr(cluster),
                "gradients": gradients,
                "seed": seed,
                "evaluate_every": evaluate_every,
                "batched": batched,
                "threaded": threaded,
                "messages": messages(method),
                "ping": cluster.network.latency,
                "parameters": self.parameters,
                "provenance": dict(getattr(problem, "provenance", {})),
                "threads": torch.get_num_threads(),
                "versions": versions(),
            }
        )

        self.processors = None if cluster.machines is None else Processors(cluster.machines, self.clock)
        constant, header = self.constant_gradient is not None, self.trace.header
        self.transport = Transport(cluster, self.clock, self.processors, self.workers, header, constant)
        if self.automatic is not None:
            method = self.automatic.adding()
            header["messages"] = messages(method)
        self.abandoned = self.x0  # the model from which the run went back last
        self.pilot = Pilot(method, cluster.workers, self.automatic is not None)
        fitted = self._prepare(method, self.x0)
        pilot = None if constant and self.automatic is None else self.pilot
        self.recorder = Recorder(
            self.trace, self.clock, self.population, problem, evaluate_every, constant, pilot, self.x0
        )
        undisturbed = self.transport.instant and not (cluster.events or cluster.faults or evaluate_every)
        direct = isinstance(self.method, ServerMethod) and self.method.period == 1 and not self.method.late
        fast = constant and undisturbed and direct and self.method is not fitted
        # bound only once, for speed
        self.finishing: Callable[[SimulatedWorker], None] = self._finish_all if fast else self._finish

    def _prepare(self, method: Method, x: Tensor) -> Method:
        """Make the parts that depend on the method, for a run that starts from the parameters ``x`` [d].

        Returns the method as it is fitted to this model, still with its arithmetic.
        """
        constant = self.constant_gradient is not None
        if not constant:
            method = method.for_model(len(x), shapes_of(self.problem))
        elif isinstance(method, ServerMethod):
            x = self.x0 = stand_in(method, self.problem.x0())
            method = method.for_probe(len(x))  # it has no tensors, so its fragments are equal
            self.constant_gradient = GradientResult(torch.zeros_like(x), 0.0)
        self.transport.rescale(self.parameters, x.numel(), isinstance(method, ServerMethod) and method.differences)
        served = timing_only(method, x) if constant else method
        self.method = self._for_workers(served)
        members_method = served if isinstance(served, ServerMethod) else self.method
        self.population = population(members_method, x, self.seed, self.uses_kernels)
        self.peers = self.population if isinstance(self.population, PeerPopulation) else None
        self.one_way = OneWayMessages(
            self.transport, self.workers, self.population, self.trace, self.draws.loses, self._resume
        )
        self.reductions = Reductions(self.transport, self.workers, _first if constant else average, self._advance)
        self.peer_visits = PeerVisits(self.method, self.transport, self.workers, self.population, self._resume)
        self.visits = self._server_visits()
        self.rounds = self._timed_rounds()
        return method

    def _for_workers(self, method: Method) -> Method:
        """The version of ``method`` that the workers run. A subclass may adapt it; a server gets it unchanged."""
        return method

    def _server_visits(self) -> ServerVisits | None:
        if not isinstance(self.population, ServerPopulation):
            return None
        parts = (
            self.transport,
            self.workers,
            self.population,
            self._before_visit,
            self._advance,
            self._resume,
            self._grant,
        )
        if not isinstance(self.method, ClockedMethod):
            return ServerVisits(*parts)
        is_over, remove = lambda: self.granted >= self.gradients, partial(self._remove, what="left")
        return ClockedVisits(Surroundings(self.trace, is_over, remove, self.draws.step_time), *parts)

    def _timed_rounds(self) -> TimedRounds | None:
        if self.peers is None or (rounds := round_clock(self.method)) is None:
            return None
        latency, is_ending = self.cluster.network.latency, lambda: self.granted >= self.gradients
        return TimedRounds(rounds, self.clock, self.workers, self.peers, self.trace, latency, self._advance, is_ending)

    def run(self) -> Run:
        """Run to the end and return the result. Raises a `Failure` if the run diverges or cannot continue."""
        (run,) = run_all([self])
        if isinstance(run, Failure):
            raise run
        return run

    def begin(self) -> None:
        """Start the workers."""
        for event in self.cluster.events:
            self.clock.at(event.at, 0, self._on_member, event)
        if self.accumulated is not None:
            self._share(range(1, self.cluster.workers))
            return
        nodes = [Node(name, self.method) for name in range(self.cluster.workers)]
        self.population.begin(nodes)
        for node in nodes:
            self._start(node, node.id)

    def proceed(self, single: bool) -> list[SimulatedWorker]:
        """Process events until the run cannot continue without the value of a gradient.

        The caller computes that gradient, stores it in the worker's ``early`` field, and calls this again.

        Returns:
            The worker whose gradient is needed. Unless ``single``, also all others that have begun a gradient which
            is not computed yet, in the order in which they will be needed. The list is empty when no event is left.

        Raises:
            Failure: If the run diverges.
        """
        while self.clock.step():
            if self.blocked:
                blocked, self.blocked = self.blocked, None
                if single:
                    return [blocked]
                in_flight_workers = [w for w in self.workers.values() if w.in_flight and w.early is None]
                return sorted(in_flight_workers, key=lambda w: (w.due, w is not blocked, w.node.id))
        return []

    def end(self) -> Run:
        """Evaluate the model and return the result, once no event is left. Raises a `Failure` if it is stuck."""
        if self.granted < self.gradients:
            raise self._stuck_failure()
        self.recorder.evaluate(self.visits.end() if self.visits else 0.0)
        last = self.trace.evaluations[-1]
        for traffic in self.transport.remaining_traffic(last.seconds):
            self.trace.note(traffic)
        if (verdict := self.pilot.verdict(last.seconds)) is not None:
            self.trace.note(verdict)
        return Run(self.population.x(), self.trace, last.seconds, last.figures, verdict and self.recorder.kept.best)

    def _change_method(self) -> None:
        """Roll back for the pilot, as a host does: all workers restart from another model, with the new method."""
        change, pilot = self.pilot.change, self.pilot
        if change is None or self.automatic is None or len(self.trace) >= self.gradients:
            return
        if (shared := self.shared) is not None:
            shared.close()
        present = sorted(n for n, w in self.workers.items() if w.returning or not w.leaving)
        for worker in list(self.workers.values()):
            self._end_loop(worker)
            if worker.node.id not in present:
                self.trace.note(Incident(self.clock.now, worker.node.id, "left"))
        self.granted, x = len(self.trace), self.abandoned if change.is_undo else self.recorder.kept.best
        self.abandoned = self.population.x()
        self.recorder.kept.forget(change.is_undo)
        self._prepare(self.automatic.running(change.method, self.granted, self.cluster.workers), x)
        self.recorder.population, nodes = self.population, [Node(number, self.method) for number in present]
        self.population.begin(nodes)
        for node in nodes:
            self._start(node, SERVER)
        if shared is not None:
            self._share(shared.helpers)
        self.trace.note(pilot.commit_change(self.clock.now))

    # shared steps

    def _share(self, helpers: Iterable[int], main: Node | None = None) -> None:
        """Begin shared steps, in which worker 0 runs the optimizer. It keeps the state of ``main``, if given."""
        assert self.accumulated is not None
        assert isinstance(self.population, ServerPopulation)
        assert isinstance(self.method, ClockedMethod)
        server = self.population.server
        if main is None:
            self.population.begin([main := Node(MAIN, self.method)])
        stage = JobStage(
            self.accumulated,
            self.gradients,
            self.transport,
            self.recorder,
            self.draws.step_time,
            self._try_crash_helper,
            self._record_shared,
            self.wish,
            self.ahead,
        )
        self.shared = SimulatedSharing(stage, server, self._new_worker(main), helpers)

    def _record_shared(self, main: SimulatedWorker, computed: Computed, g: Tensor) -> bool:
        """Record the gradient ``g`` [d] of a shared step. Returns False if the run rolls back instead."""
        self.steps[MAIN] = main.steps
        if not self._try_accept(main, result_of(g, computed.loss, float(g.norm()))):
            return False
        self.granted += 1
        self._record(main, computed, None)
        return True

    def _try_crash_helper(self, number: int, step: int, seconds: float) -> bool:
        """Draw and return whether a helper crashes in a job of ``seconds``. If so, schedule its crash and rejoin."""
        if (crash := self.draws.crash(number, step)) is None:
            return False
        part, downtime = crash
        at = self.clock.now + part * seconds
        for event in Crash(number, at), Join(number, at + downtime):
            self.clock.at(event.at, 0, self._on_member, event)
        return True

    def _on_member_of_shared_steps(self, shared: SimulatedSharing, event: MemberEvent) -> None:
        """Let a worker join, leave or crash in a run with shared steps.

        The helpers wait while worker 0 is away. It comes back with the state of its last step.
        """
        what = {Join: "joined", Leave: "left", Crash: "crashed"}[type(event)]
        self.trace.note(Incident(self.clock.now, event.worker, what))
        if event.worker != MAIN:
            (shared.join if isinstance(event, Join) else shared.leave)(event.worker)
            return
        shared.close()
        if isinstance(event, Join):
            self._share(shared.helpers, shared.main.node)

    # members

    def _start(self, node: Node, source: int) -> None:
        """Start the loop of a node once the model has arrived from ``source``, or at once if that is itself."""
        worker = self._new_worker(node)
        worker.step_times = self.step_times.pop(node.id, worker.step_times)
        self.workers[node.id] = worker
        if source == node.id:
            self._resume(worker, None)
        else:
            # after a change of the method no worker has the model with which the new one has begun
            download = self.x0 if self.pilot.change or self.pilot.rollbacks else self.population.download(self.x0)
            self.transport.send(source, node.id, download, self._resume, worker, None)

    def _new_worker(self, node: Node) -> SimulatedWorker:
        steps = self.steps.get(node.id, 0)
        return SimulatedWorker(
            node, loop(self.method, node), self.draws.stream(node.id), self.x0, self.clock.now, steps
        )

    def _on_member(self, event: MemberEvent) -> None:
        """Let a worker join, leave or crash."""
        if len(self.trace) >= self.gradients:
            return  # events after the last gradient have no effect
        if self.shared is not None:
            self._on_member_of_shared_steps(self.shared, event)
            return
        if isinstance(event, Join) and event.worker in self.workers:  # it still computes its last gradient
            self.workers[event.worker].returning = True
        elif isinstance(event, Join):
            self.trace.note(Incident(self.clock.now, event.worker, "joined"))
            self._enter(event.worker)
        elif event.worker not in self.workers:  # a newcomer that still waits for its round
            self.population.leave(self.newcomers[event.worker], orderly=isinstance(event, Leave))
            self.trace.note(Incident(self.clock.now, event.worker, "left" if isinstance(event, Leave) else "crashed"))
        elif isinstance(event, Leave):
            self.workers[event.worker].leaving = True
            self.workers[event.worker].returning = False
        elif isinstance(event, Crash):
            worker = self.workers[event.worker]
            worker.returning = False
            lost = worker.pending + worker.unserved
            self._remove(worker, "crashed", lost, worker.undelivered)
            if lost:  # other workers compute them again
                self.granted -= lost
                for other in list(self.workers.values()):
                    if isinstance(other.waits, Gradient | Begin) and not other.pending:
                        self._grant(other, other.waits)
        if self.visits:
            self.visits.review()

    def _enter(self, number: int) -> None:
        """Add a joining worker to the population, and start it unless it must wait for the next round."""
        node = self.newcomers[number] = Node(number, self.method)
        if self.visits:
            self.visits.catch_up()
        source = self.population.enter(node)
        if source is not None:
            self._start(node, source)

    def _crash(self, worker: SimulatedWorker, downtime: float) -> None:
        """Let the worker crash by a fault, and join again after ``downtime`` seconds."""
        if not worker.gone:
            self._on_member(Crash(worker.node.id, self.clock.now))
            self.clock.at(
                self.clock.now + downtime, 0, self._on_member, Join(worker.node.id, self.clock.now + downtime)
            )

    def _remove(self, worker: SimulatedWorker, what: str, lost: int = 0, undone: int = 0) -> None:
        """Remove a worker that has ``left`` or ``crashed``, and answer the requests that waited for it."""
        if self.visits:
            self.visits.catch_up()
        self._end_loop(worker)
        self.trace.note(Incident(self.clock.now, worker.node.id, what, lost, undone))
        orderly = what == "left"
        self.one_way.return_all(worker, orderly)
        self._answer_without(worker, self.population.leave(worker.node, orderly))
        for newcomer in self.population.admit_waiting(None):
            self._start(newcomer, newcomer.id)
        if worker.returning:
            self._on_member(Join(worker.node.id, self.clock.now))

    def _answer_without(self, worker: SimulatedWorker, replies: Mapping[int, Message]) -> None:
        """Answer the requests that have waited for a ``worker`` that is gone. ``replies`` are those of the server."""
        if self.visits:
            self.visits.release(replies)
            self.visits.review()
        for other in list(self.workers.values()):
            if isinstance(other.waits, Recv):
                self.one_way.receive(other)
        self.reductions.leave(worker.node.id)
        if self.rounds:
            self.rounds.leave(worker.node.id)

    def _end_loop(self, worker: SimulatedWorker) -> None:
        del self.workers[worker.node.id]
        worker.gone = True
        self.transport.keep_count(worker)
        self.steps[worker.node.id] = worker.steps
        worker.loop.close()

    def _end_round(self, worker: SimulatedWorker) -> None:
        """Handle an `EndRound`. A worker that was left out of the round becomes a newcomer."""
        assert self.peers is not None
        assert self.rounds is not None
        if worker.node.id in self.peers.nodes:
            self.rounds.arrive(worker)
        elif worker.leaving:
            self._remove(worker, "left")
        else:
            self._end_loop(worker)
            self.step_times[worker.node.id] = worker.step_times
            self._enter(worker.node.id)

    # gradients

    def _grant(self, worker: SimulatedWorker, request: Gradient | Begin) -> None:
        """Start a gradient, unless the run has enough or the worker leaves."""
        if self.peers and worker.node.id in self.peers.nodes:
            for newcomer in self.peers.admit_waiting(worker.node):
                self._start(newcomer, worker.node.id)
        if request.free and isinstance(request, Gradient):
            worker.undelivered = 0
        is_over = self.granted >= self.gradients
        if self.visits and isinstance(request, Gradient) and self.visits.try_divert(worker, request, is_over):
            return
        if worker.leaving and request.free:
            if not worker.owed:  # else it leaves when the reply has arrived
                self._remove(worker, "left")
        elif not is_over:
            now, number = self.clock.now, worker.node.id
            if self.rounds and request.free:
                self.rounds.begin(worker)
            self.granted += 1
            worker.steps += 1
            worker.x, worker.version = request.x, version(request.x)
            worker.pending = True
            worker.visits = 0
            worker.waited = now - worker.idle
            worker.compute = self.draws.step_time(number)
            if isinstance(request, Begin):
                self._resume(worker, None)
            if self.draws.may_crash and (crash := self.draws.crash(number, worker.steps - 1)):
                (part, downtime), worker.is_doomed = crash, True
                self.clock.at(now + part * worker.compute, 0, self._crash, worker, downtime)
                return
            worker.in_flight = True
            worker.begun, worker.due = now, now + worker.compute
            if self.start_early:
                point = Point(self.problem, worker.x, number, worker.steps - 1)
                worker.early = self.start_early(point, len(self.workers))
            if self.processors:
                self.processors.compute(number, worker.compute, self.finishing, worker)
            else:
                self.clock.at(worker.due, 2, self.finishing, worker)  # after all events at this time that may affect it

    def _finish(self, worker: SimulatedWorker) -> None:
        """Handle the virtual time at which a worker's gradient ends. If its value is not known yet, pause the run."""
        if worker.gone:
            return  # it crashed meanwhile
        result = worker.early or self.constant_gradient
        if result is None and self.computes_at_once:
            result = gradient_at(Point(self.problem, worker.x, worker.node.id, worker.steps - 1))
        if result is None:
            self.blocked = worker
            self.clock.at(self.clock.now, -1, self.finishing, worker)  # next
            return
        worker.gradient = result if isinstance(result, GradientResult) else result()
        if self.processors:  # other jobs may have shared its cores
            worker.compute = self.clock.now - worker.begun
        worker.idle, worker.early, worker.in_flight = self.clock.now, None, False
        if isinstance(worker.waits, Gradient):  # else it is on a visit, and uses the gradient when it is back
            self._use(worker)

    def _finish_all(self, first: SimulatedWorker) -> None:
        """Replace `_finish` in a run that only measures time and has no faults: `run_server` simulates all the rest."""
        assert isinstance(self.population, ServerPopulation)
        server = self.population.server
        push = server.method.push(first.node.state)
        size = self.transport.size(push)
        if size:
            self.trace.header["message"] = size
        self.clock.clear()
        left, self.granted = self.gradients - self.granted, self.gradients
        run_server(server, self.workers.values(), left, size, self.trace, self.watch)
        reply = self.transport.size(server.method.serve(server.state, server.own[first.node.id], push)[2])
        for number, worker in self.workers.items():
            self.transport.replies[number] += worker.steps * reply

    def _use(self, worker: SimulatedWorker) -> None:
        """Check a worker's finished gradient, and pass it to the worker's loop."""
        gradient, worker.gradient = worker.gradient, None
        assert gradient is not None
        if version(worker.x) != worker.version:  # other nodes share this tensor, and would get the change at once
            raise ValueError(f"{self.method!r} has changed parameters in place: its handlers must return new tensors")
        if not self._try_accept(worker, gradient):
            return
        worker.node.count_tokens_of(self.problem, worker.steps - 1)
        worker.node.record_times(worker.compute, worker.waited)
        computed = Computed(worker.steps - 1, worker.x, gradient.loss, worker.compute, worker.waited)
        self._advance(worker, gradient.g, computed)

    def _try_accept(self, worker: SimulatedWorker, gradient: GradientResult) -> bool:
        """Check a gradient, after any evaluation that is due. Returns False if it is not finite and a rollback follows.

        Raises:
            Diverged: If the gradient is malformed, or is not finite and the run cannot roll back.
        """
        self.recorder.evaluate_due()
        if gradient.is_malformed:
            raise self.recorder.record_divergence(
                gradient.error, worker.node.id, worker.steps - 1, "correct the problem's grad"
            )
        if gradient.error and self.pilot.try_roll_back(f"training has diverged: {gradient.error}"):
            self.clock.at(self.clock.now, 0, self._change_method)
            return False
        if gradient.error:
            raise self.recorder.record_divergence(gradient.error, worker.node.id, worker.steps - 1)
        return True

    def _before_visit(self, worker: SimulatedWorker, computed: Computed, push: Message) -> None:
        """Record a gradient just before the server applies the message ``push`` that carries it."""
        self.recorder.evaluate_due()
        self._record(worker, computed, push)

    def _record(self, worker: SimulatedWorker, computed: Computed, push: Message | None) -> None:
        if push is not None and worker.unserved:
            worker.unserved = 0  # it already computes its next gradient
        else:
            worker.pending = False
        event = self.recorder.record_gradient(worker, computed, push)
        if self.processors and len(self.trace) % max(1, self.gradients // 100) == 0:
            counts = {SERVER: len(self.trace)} | {w.node.id: w.steps for w in self.workers.values()}
            for load in self.processors.loads(counts):
                self.trace.note(load)
        if self.pilot.change is not None:
            self.clock.at(self.clock.now, 0, self._change_method)
        if self.watch:
            self.watch(event)

    # requests

    def _advance(self, worker: SimulatedWorker, answer: Any, computed: Computed | None = None) -> None:
        """Continue a worker's loop with the ``answer`` to its last request, until it makes one that takes time."""
        if worker.gone:
            return None  # it crashed meanwhile
        worker.waits = None
        while True:
            request = worker.loop.send(answer)
            if isinstance(request, Collect):
                if worker.owed and request.wait:
                    if computed:  # it has its effect at the worker now
                        self._record(worker, computed, None)
                    worker.waits = request
                    return None
                answer, worker.reply = worker.reply, None
                continue
            if isinstance(request, Post) and self.visits:
                self.visits.post(worker, request.msg, computed)
                answer = computed = None
                continue
            if computed and not (isinstance(request, Ask) and request.to == SERVER):
                self._record(worker, computed, None)
                computed = None
            if self.peers:
                self.peers.note_change(worker.node)
            worker.waits = request
            if isinstance(request, Gradient) and worker.pending:  # it has begun
                return self._use(worker) if worker.gradient else None
            if isinstance(request, Gradient | Begin):
                return self._grant(worker, request)
            if isinstance(request, Recv):
                return self.one_way.receive(worker)
            if isinstance(request, Reduce) and self.processors:
                return self.processors.handle(worker.node.id, self.reductions.contribute, worker, request)
            if isinstance(request, Reduce):
                return self.reductions.contribute(worker, request)
            if isinstance(request, Ask) and request.to == SERVER:
                if self.visits is None:
                    raise TypeError(f"{self.method!r} sends a request to a server, but only a ServerMethod has one")
                return self.visits.send(worker, request.msg, computed)
            if isinstance(request, Ask):
                return self.peer_visits.send(worker, request)
            if isinstance(request, EndRound):
                return self._end_round(worker)
            worker.waits = None
            if isinstance(request, Send):
                answer = self.one_way.send(worker, request)
            elif isinstance(request, StepFits) and self.rounds:
                answer = self.rounds.step_fits(worker)
            else:
                answer = [(source, message) for source, _, message in worker.inbox]
                worker.inbox.clear()

    def _resume(self, worker: SimulatedWorker, answer: Any, sent: float | None = None) -> None:
        """Schedule a worker's loop to continue with ``answer``. If that is a message, ``sent`` is when it was sent."""
        worker.waits = None
        if sent is not None:
            worker.transits.append(self.clock.now - sent)
        self.clock.at(self.clock.now, 1, self._advance, worker, answer)

    # failures

    def _stuck_failure(self) -> Failure:
        """The failure of a run in which no event is left before its last gradient."""
        left, now = self._progress_text(), f"{self.clock.now:.6g} s"
        waiting = [self._wait_text(w) for w in self.workers.values()]
        if self.shared is not None:
            cause = f"worker 0 has the optimizer of the shared steps, and is gone at {now}"
            return WorkerLost(f"{cause}, {left}: add a Join for it, or pass share_steps='never'", self.trace)
        if not waiting:
            return WorkerLost(f"no worker is left at {now}, {left}: add a Join or remove a Leave", self.trace)
        return Deadlock(f"all workers wait for each other at {now}, {left}: {'; '.join(waiting)}", self.trace)

    def _progress_text(self) -> str:
        return f"{self.gradients - self.granted} of {self.gradients} gradients were never computed"

    def _wait_text(self, worker: SimulatedWorker) -> str:
        request, number = worker.waits, worker.node.id
        if isinstance(request, Recv):
            here = {source for source, round, _ in worker.inbox if round == request.round}
            return f"worker {number} waits for {', '.join(str(s) for s in request.sources if s not in here)}"
        if isinstance(request, Reduce):
            return f"worker {number} waits for {', '.join(map(str, self.reductions.missing(request)))} to reduce"
        if isinstance(request, EndRound):
            return f"worker {number} waits for the end of round {worker.node.step}"
        return f"worker {number} waits for the server's reply"


def run_all(simulations: Sequence[Simulation]) -> list[Run | Failure]:
    """Run several simulations to their end, and return for each its result or the failure that ended it.

    Simulations whose problems have the same `Batched.batch_key` take turns, so that one batched call can compute
    gradients for all of them.
    """
    results: dict[Simulation, Run | Failure] = {}
    groups: dict[int, list[Simulation]] = {}
    for s in simulations:
        groups.setdefault(id(s.problem.batch_key() if is_batched(s.problem) else s), []).append(s)
    for group in groups.values():
        results |= _run_group(group)
    return [results[simulation] for simulation in simulations]


def _run_group(simulations: list[Simulation]) -> dict[Simulation, Run | Failure]:
    first = simulations[0]
    gradients = Gradients(first.problem, first.batched, first.threaded, sum(s.gradients for s in simulations))
    results: dict[Simulation, Run | Failure] = {}
    waiting: dict[Simulation, list[SimulatedWorker]] = {}  # the workers whose gradients a simulation needs

    def proceed(simulation: Simulation) -> None:
        simulation.start_early = gradients.start if gradients.threads else None
        simulation.computes_at_once = gradients.single
        try:
            waiting[simulation] = simulation.proceed(single=gradients.single)
            if waiting[simulation]:
                return
            if len(results) + 1 == len(simulations):
                gradients.close()  # so that the last evaluation has all threads
            results[simulation] = simulation.end()
        except Failure as failure:
            results[simulation] = failure
        waiting.pop(simulation, None)

    try:
        for simulation in simulations:
            simulation.begin()
            proceed(simulation)
        while waiting:
            # the most urgent of each simulation first
            ranks = zip_longest(*([(s, w) for w in workers] for s, workers in waiting.items()))
            needed = [each for rank in ranks for each in rank if each]
            points = [Point(s.problem, w.x, w.node.id, w.steps - 1) for s, w in needed]
            for (_, worker), result in zip(needed, gradients(points), strict=False):
                worker.early = result
            for simulation in [s for s, workers in waiting.items() if workers[0].early]:
                proceed(simulation)
    finally:
        gradients.close()
        for simulation in simulations:
            simulation.trace.header |= {"batched": gradients.largest, "threaded": gradients.threaded}
    return results


def _first(messages: list[Message]) -> Message:
    """The mean of messages that are all the same."""
    return messages[0]
