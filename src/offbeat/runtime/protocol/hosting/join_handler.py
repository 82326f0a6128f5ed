"""How a process becomes a worker of a run, from its `Hello` until it takes part.

`Admission` checks that the process fits the run, and the host answers with `Welcome`. The process then sends and
receives the tensors that this names, and the run's first worker also sends the model. Until the run has a model,
processes join one at a time, and the others are queued.
"""

import math
import operator
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ....auto.divergence import Pilot
from ....core.method import ServerMethod
from ....core.tree import finite
from ....model.layout import Layout
from ....tensors.description import ModelDescription
from ....tensors.model_state import ModelState
from ....tensors.parcel import Payload, block_digests
from ..accounts.minibatches import MAIN
from ..wire import frames as f
from ..wire.events import INFO, Save
from .admission import Needs, Refusal, RestartRefusal
from .mode import HostedRun, HostMode
from .sessions import Session, State
from .state_transfers import StateTransfers

NOTICEABLE = 10.0
"""Seconds after which the terminal says that a worker waits for the start."""


class JoinHandler:
    """Takes processes into a run, and refuses those for which the host has too little memory.

    Args:
        run: The run's accounts and connections.
        transfers: Exchanges frozen parameters and buffers with the workers that join.
        mode: Returns the run's mode.
        choose_mode: Gives the run the mode of the method on which `Admission` has agreed. It returns True if that is a
            new one, which has new objects for all sessions.
    """

    def __init__(
        self,
        run: HostedRun[Session],
        transfers: StateTransfers[Session],
        mode: Callable[[], HostMode[Any]],
        choose_mode: Callable[[], bool],
    ) -> None:
        self._run, self._transfers, self._mode, self._choose_mode = run, transfers, mode, choose_mode
        self.memory_limit = math.inf
        """Bytes of main memory that the host may use. The process that runs the host sets it."""
        self.weights: Callable[[Layout, torch.dtype, ModelDescription], Tensor] | None = None
        """Returns a guess at the first model [d], of which the first worker then sends the rest. It is set likewise."""
        self.shortage = ""
        """Why the run could not begin with the last worker's model, if memory was the reason."""
        self.awaits_checkpoint = False
        """Whether the main worker is queued until the run has gone back to its newest checkpoint: see `admit_main`."""
        self.first_steps: dict[int, tuple[str, int]] = {}
        """For each worker, its last process and the `Session.first_step` of that."""
        self._is_checkpoint_chosen = False  # from `admit_main` until the main worker has joined

    def on_hello(self, session: Session, hello: f.Hello) -> None:
        """Welcome a process that asks to join, or queue it. In a run of scripts, worker 0 is the first to be welcomed.

        Raises `Refusal` or `OtherKind` if it does not fit the run.
        """
        run, admission, first = self._run, self._run.admission, not self._mode().model.exists
        joining = {s.worker: s.process for s in run.links.values() if s.state == State.JOINING}
        run.lifecycle.has_main = not (hello.problem if first else admission.problem)
        if first and (joining or run.lifecycle.try_hold_back(hello.worker or 0, run.now)):
            session.state = State.QUEUED
            return
        if first:
            admission.reset()
            run.model_state = ModelState()
        session.warning = admission.agree(hello)
        if first and self._choose_mode():  # the worker has named the method, and begins again with its new session
            run.links[session.link].state = State.QUEUED
            self.admit_queued()
            return
        if run.config.transport == "shared" and not session.is_local:
            raise Refusal("a process on another machine cannot use the transport shared: use the transport tcp or auto")
        alive = {w: (s.process, run.now - s.last_received < 3 * run.config.beat) for w, s in run.sessions.items()}
        worker = admission.choose_number(hello, alive, joining, run.lifecycle.finished)
        if worker == MAIN and self._hold_for_checkpoint(hello):
            session.state, self.awaits_checkpoint = State.QUEUED, True
            return
        self._welcome(session, hello, worker, first)
        self.complete(session)
        self._transfers.pass_on()

    def _welcome(self, session: Session, hello: f.Hello, worker: int, first: bool) -> None:
        """Send `Welcome` to a process that gets the number ``worker``. The ``first`` one is asked for the model."""
        run, config, admission = self._run, self._run.config, self._run.admission
        try:
            requested, provided = self._transfers.agree(session, hello)
        except ValueError as error:
            raise Refusal(str(error)) from None
        run.incarnation += 1
        session.worker, session.incarnation, session.process = worker, run.incarnation, hello.process
        session.first, session.state = first, State.JOINING
        extra = self._mode().prepare_welcome(session, hello)
        workers = len({s.worker for s in run.links.values() if s.state == State.JOINING} | run.sessions.keys())
        if first or workers > config.workers:
            self.require_memory(max(workers, config.workers), first)
        welcome = f.Welcome(
            worker,
            run.incarnation,
            repr(admission.served),
            admission.seed,
            config.workers,
            config.beat,
            config.timeout,
            first,
            requested,
            provided,
            config.transport,
            blocks=self._guess_model(session, hello) if first else [],
            has_invitation=config.has_invitation,
            is_exact=bool(config.is_exact),
            gain=config.gain or 1.0,
            adapts=config.adaptation,
            is_automatic=admission.automatic is not None,
            checkpoint=run.dispatcher.lineage.stands_at if worker == MAIN else "",
            **extra,
        )
        run.send(session, welcome)

    def complete(self, session: Session) -> None:
        """Let a worker take part once it has sent all that its `Welcome` requests, and taken all that it provides."""
        if session.missing_entries or session.first or session.unsent or session.untaken:
            return
        run, mode, worker = self._run, self._mode(), session.worker
        if (old := run.sessions.get(worker)) is not None:
            run.records.warn(f"{old.name} is back: its previous connection is closed")
            run.end_session(old, False)
        run.sessions[worker] = session
        self._is_checkpoint_chosen &= worker != MAIN
        run.lifecycle.lost.discard(worker)
        run.lifecycle.stranded.discard(worker)
        run.lifecycle.waiting.pop(worker, None)
        process, first_step = self.first_steps.get(worker, ("", 0))
        session.first_step = first_step if process == session.process else run.records.steps.get(worker, 0)
        self.first_steps[worker] = session.process, session.first_step
        session.joins = run.joins[worker] = run.joins.get(worker, 0) + 1
        run.dispatcher.join(worker)
        run.dispatcher.may_wait = mode.may_pause
        run.dispatcher.lead_limit.may_hold = mode.may_pause or run.admission.is_clocked
        mode.on_join(session)
        run.records.add_worker(session)
        self.admit_queued()

    # queued processes

    def admit_queued(self) -> None:
        """Handle the `Hello` of each queued process again."""
        run = self._run
        for link in [link for link, session in run.links.items() if session.state == State.QUEUED]:
            session = run.links.get(link)  # an earlier `Hello` of this loop may have ended it, or chosen the mode
            if session is not None and session.state == State.QUEUED and session.hello is not None:
                session.state = State.CONNECTED
                run.call_guarded(session, partial(self.on_hello, session, session.hello))

    def check_start(self) -> None:
        """Say who waits for the main worker to begin, and let them go on when that has taken too long."""
        run, lifecycle = self._run, self._run.lifecycle
        present = {s.hello.worker if s.state == State.QUEUED and s.hello else s.worker for s in run.links.values()}
        lifecycle.waiting = {worker: since for worker, since in lifecycle.waiting.items() if worker in present}
        waited = run.now - min(lifecycle.waiting.values(), default=run.now)
        if lifecycle.waiting and waited >= lifecycle.patience:
            run.records.announce_once(
                f"{run.dispatcher.name_of(0)} has not begun within {lifecycle.patience:g} s, so the other workers go on "
                "without it. If its script continues from a checkpoint that they lack, stop the run and start it again"
            )
            lifecycle.begin()
            self.admit_queued()
        elif waited >= NOTICEABLE:
            run.records.announce_once(
                f"the other workers wait for {run.dispatcher.name_of(0)}, whose script says where the run begins"
            )

    def _hold_for_checkpoint(self, hello: f.Hello) -> bool:
        """Decide whether the run goes back to a checkpoint before the main worker joins, and return that.

        A script that is training cannot go back, so it gets a `RestartRefusal` once the run has done so. Without a
        launcher nobody might start it again, so it goes on as it is, and the run gives up its checkpoints.
        """
        lineage = self._run.dispatcher.lineage
        if hello.standing == "goes on" or (hello.standing == "cut off" and not self._run.config.has_launcher):
            lineage.end()
        if lineage.number and self._is_checkpoint_chosen and hello.standing == "cut off":
            raise RestartRefusal(  # in the form of a worker's warning, which its own terminal shows only once
                "worker 0: the connection was lost, so the script starts again, to continue from the checkpoint"
            )
        return bool(lineage.number) and not self._is_checkpoint_chosen

    def admit_main(self) -> None:
        """Let the main worker join, because the run stands at its newest checkpoint, or does not go back to any."""
        self.awaits_checkpoint, self._is_checkpoint_chosen = False, True
        if not self._run.dispatcher.lineage.stands_at:
            self._run.dispatcher.lineage.end()
        self.admit_queued()

    # the first model

    def _guess_model(self, session: Session, hello: f.Hello) -> list[int]:
        """Set `Session.guess` for the first worker, if the host has `weights`. Returns `Welcome.blocks`."""
        run, admission = self._run, self._run.admission
        size = sum(math.prod(shape) for _, shape in admission.layout)
        if self.weights is None or not run.model_form.is_large or size != (admission.whole or admission.parameters):
            return []
        x = self.weights(admission.layout, admission.dtype, admission.description)
        session.guess = admission.model_fragments().share(x, *run.config.shard) if admission.whole else x
        blocks = block_digests(session.guess)
        if hello.blocks:
            equal = sum(map(operator.eq, blocks, hello.blocks))
            text = f"{equal:,} of the {len(blocks):,} blocks of worker {session.worker}'s model are in --weights"
            if 2 * equal < len(blocks):
                run.records.warn(f"only {text}, and it uploads the rest: give the files that the script loads")
            else:
                run.records.log(text, INFO)
        return blocks

    def on_first_model(self, session: Session, payload: Payload) -> None:
        """Begin the run with the model that its first worker has sent. Raises `Refusal` if that is not finite."""
        run, mode = self._run, self._mode()
        x = run.model_form.unpack(payload, None, session.guess)
        if not finite(x):
            raise Refusal("the worker's model is not finite: check how it is initialised or loaded")
        mode.model.begin(x)
        del x  # the model may have made its own copy
        mode.on_start()
        run.began, run.records.pilot = run.now, new_pilot(run)
        if run.model_form.is_large and not run.lifecycle.has_main:  # a run of scripts saves when worker 0 begins
            run.emit(Save())
        session.first, session.guess = False, None
        self.complete(session)

    # memory

    def _needs(self) -> Needs:
        admission = self._run.admission
        needs = Needs.of(admission.served, admission.parameters, admission.dtype, self._mode().model.staging_bytes)
        if (
            torch.device(self._run.config.device).type != "cpu"
        ):  # only snapshots bring the shared state into main memory
            needs = needs._replace(per_worker=0)
        return needs

    @property
    def spare_bytes(self) -> float:
        """Half of the memory that the host does not need for its present workers. Slow transfers may take it."""
        workers = {session.worker for session in self._run.links.values() if session.worker >= 0}
        if not workers:
            return 0.0
        return max(0.0, self.memory_limit - self._needs().total(max(len(workers), self._run.config.workers))) / 2

    def require_memory(self, workers: int, begins: bool) -> None:
        """Raise `Refusal` if the host has too little memory for this many ``workers``. If it ``begins`` to host the
        run, log how much it needs."""
        needs, method = self._needs(), self._run.admission.served
        may_shard = isinstance(method, ServerMethod) and method.divisible and not self._run.config.has_invitation
        shortage = needs.shortage(workers, self.memory_limit, may_shard)
        if begins:
            self.shortage = shortage
        if shortage:
            raise Refusal(shortage)
        if begins:
            self._run.records.log(needs.describe(workers), INFO)


def new_pilot(run: HostedRun[Any]) -> Pilot:
    """The `Pilot` that watches a run for divergence. It rolls back only an automatic run."""
    return Pilot(run.admission.served, run.config.workers, run.admission.automatic is not None)
