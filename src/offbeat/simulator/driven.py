"""A simulation whose caller computes the gradients, one after the other, and decides when it ends.

A training script is such a caller: it has its own loop, and its length may depend on its results. The simulation asks
for each gradient at the virtual time at which it ends. So the workers get the caller's minibatches in the order in
which they finish, and a gradient that a crash interrupts consumes no minibatch.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from torch import Tensor

from ..core.loops import Begin, Gradient, unsent_messages
from ..core.method import Message, Method, ServerMethod
from ..core.problem import Shapes
from ..core.server import ParameterServer
from ..core.values import limit_of
from .cluster import Cluster, MemberEvent
from .gradients import GradientResult
from .population import Computed, SimulatedWorker
from .run import Run
from .server_visits import ClockedVisits
from .simulation import Simulation

Settings = Callable[[ParameterServer], None]
"""Gives a server the learning rate and the other settings that go with a gradient."""


class _CallersModel(NamedTuple):
    """A placeholder `Problem` for the caller's model. It has only the initial parameters and their shapes."""

    start: Tensor
    shapes: Shapes

    def x0(self) -> Tensor:
        return self.start

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        raise NotImplementedError("the caller of a DrivenSimulation computes its gradients")

    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {}

    def __repr__(self) -> str:
        return ""


class DrivenSimulation(Simulation):
    """Simulates ``method`` from the parameters ``x0`` [d], with gradients that the caller computes.

    The caller repeats two steps: compute the gradient of the worker that is `due`, and `give` it. At the end it calls
    `stop`. These calls may raise a `Failure`.

    ``adapt`` takes a method, and returns the version that the workers run, which uses the caller's optimizer.
    """

    due: SimulatedWorker
    uses_kernels = True

    def __init__(
        self, method: Method, adapt: Callable[[Method], Method], x0: Tensor, shapes: Shapes, cluster: Cluster, seed: int
    ) -> None:
        self._adapt, self._shapes = adapt, shapes
        self._settings: dict[int, Settings] = {}  # of each worker's last gradient
        self._withdrawals = 0
        self._is_stopping = False
        super().__init__(method, _CallersModel(x0, shapes), cluster, limit_of("gradients"), seed)
        self.finishing = partial(self._finish_unless_withdrawn, self._withdrawals)
        self.expect(None)
        self.begin()
        self._find_due()

    def expect(self, gradients: int | None) -> None:
        """Say how many gradients the run will probably have, if that is known. Whole steps plan by that."""
        self.trace.header["gradients"] = gradients

    def give(self, result: GradientResult, settings: Settings) -> None:
        """Supply the gradient of the worker that is `due`, and simulate until the next gradient is needed."""
        self.due.early, self._settings[self.due.node.id] = result, settings
        self._find_due()

    def model(self) -> Tensor:
        """The run's current model [d]. That of whole steps has all updates that have reached the server."""
        if isinstance(self.visits, ClockedVisits):
            return self.visits.method.master(self.visits.server.state_without_workers())
        return self.population.x()

    def end_rounds(self) -> None:
        """Let workers send their whole steps now, as at the end of an epoch. This may change who is `due`."""
        if isinstance(self.visits, ClockedVisits):
            for worker in self._withdraw():
                self.visits.hurry(worker)
            self._find_due()

    def stop(self) -> Run:
        """End the run after the gradients so far, at least one. As in a real run, each worker delivers what it has."""
        withdrawn = self._withdraw(also_doomed=True)
        self.gradients, self._is_stopping = self.granted, True
        for worker in withdrawn:
            if isinstance(worker.waits, Gradient):  # else it asks again when it is back from its visit
                self._grant(worker, worker.waits)
        if self.visits:
            self.visits.review()
        self.proceed(single=True)
        self.expect(len(self.trace))
        return self.end()

    def _find_due(self) -> None:
        if not (blocked := self.proceed(single=True)):
            raise self._stuck_failure()
        self.due = blocked[0]

    def _withdraw(self, also_doomed: bool = False) -> list[SimulatedWorker]:
        """Cancel the gradients that have begun and that the caller has not computed yet. Returns their workers.

        Gradients that a crash is going to interrupt are cancelled only with ``also_doomed``.
        """
        self._withdrawals += 1
        self.finishing = partial(self._finish_unless_withdrawn, self._withdrawals)
        begun = [w for w in self.workers.values() if w.in_flight or (also_doomed and w.is_doomed)]
        for worker in begun:
            worker.pending = worker.in_flight = worker.is_doomed = False
            worker.steps -= 1
            self.granted -= 1
        return begun

    def _finish_unless_withdrawn(self, withdrawals: int, worker: SimulatedWorker) -> None:
        if withdrawals == self._withdrawals:
            self._finish(worker)

    # what differs from a simulation of a task

    def _for_workers(self, method: Method) -> Method:
        return self._adapt(method).for_model(self.parameters, self._shapes)

    def _before_visit(self, worker: SimulatedWorker, computed: Computed, push: Message) -> None:
        assert self.visits is not None
        self._settings[worker.node.id](self.visits.server)
        super()._before_visit(worker, computed, push)

    def _on_member(self, event: MemberEvent) -> None:
        if not self._is_stopping:
            super()._on_member(event)

    def _grant(self, worker: SimulatedWorker, request: Gradient | Begin) -> None:
        if not self._is_stopping or isinstance(self.visits, ClockedVisits):  # which end every run by handing in
            super()._grant(worker, request)
        elif worker.owed:
            worker.leaving = True  # it asks again when its reply has arrived
        else:
            self._retire(worker, request.free)

    def _retire(self, worker: SimulatedWorker, free: bool) -> None:
        """End a worker's loop, so that no other one waits for it. The model of a peer stays a part of the run's."""
        node, replies = worker.node, dict[int, Message]()
        self._end_loop(worker)
        if self.visits:
            assert isinstance(node.method, ServerMethod)
            server = self.visits.server
            replies = server.elapse(self.clock.now)
            for msg in unsent_messages(node.method, node, free, node.method.hands_in and node.step > 0):
                self._settings[node.id](server)
                replies |= server.hand_in(node.id, msg)
            replies |= server.leave(node.id)
        self._answer_without(worker, replies)

    def _progress_text(self) -> str:
        return f"after {len(self.trace)} gradients"
