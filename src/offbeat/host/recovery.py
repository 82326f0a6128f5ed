"""How a host gets its `HostState`: at the start of a run, and whenever the run continues from something saved.

A run is *resumed* from a snapshot by a new process, or *taken over* from a guest's copy, which is a snapshot too. With
shared steps it then *goes back* to the main worker's newest checkpoint, as it does when that worker restarts. And it
*rolls back* to its best snapshot when training has diverged. Each of these gets a new state from `StateBuilder.build`.
"""

import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import Tensor

from .._base.machine import memory
from ..auto.choice import Automatic
from ..run_folder.archive import Archive, length_before
from ..run_folder.checkpoint_store import CheckpointStore, described, gone_back, is_copy, lineage_of, setback_to
from ..run_folder.model_file import model_content
from ..run_folder.weights import Weights
from ..runtime.net.actor import Actor
from ..runtime.net.system import System
from ..runtime.protocol.accounts.minibatches import MAIN
from ..runtime.protocol.config import RunConfig
from ..runtime.protocol.host import FromCheckpoint, FromEarlierModel, FromSnapshot, HostState, Restoration
from ..runtime.protocol.hosting.admission import Parse
from ..runtime.protocol.wire.events import Effect
from ..storage import snapshot
from ..storage.checkpoint import Checkpoint
from .modes import mode_for
from .recording import TraceRecorder

NO_CHECKPOINT = (
    "{} has no intact checkpoint of the run's last steps, so worker 0 continues from the host's model, and its "
    "optimizer is reset"
)
NONE_COPIED = (
    "no checkpoint had reached this machine's copy of the run. The run continues from the helpers' weights, and the "
    "optimizer is reset"
)


class StateBuilder:
    """Makes each `HostState` of a host's process, with what a state cannot get itself because it has no I/O.

    Args:
        parse: Makes a method from its ``repr``.
        system: Has the clocks.
        archive: Has the run's snapshots, and keeps its large frozen parameters.
        weights: Pretrained weights, which spare the first worker a part of its upload.
        name_of: Returns what messages call a worker.
    """

    def __init__(
        self, parse: Parse, system: System, archive: Archive, weights: Weights | None, name_of: Callable[[int], str]
    ) -> None:
        self.parse, self._system, self._archive, self._weights, self._name_of = parse, system, archive, weights, name_of

    def build(
        self, config: RunConfig, source: Restoration | None = None, resumed: bool = False
    ) -> tuple[HostState, list[Effect]]:
        """Make the state of a new run, or of one that continues from a ``source``.

        A run without a source is ``resumed`` if an earlier process has hosted it, but has left no snapshot.

        Returns:
            The state, and the effects to carry out once it is in use.

        Raises:
            ValueError: The source is of another run, or needs more memory than the host has.
        """
        incarnation_base = int(1000 * self._system.time_of_day())
        state = HostState(config, self.parse, mode_for, self._system.now(), incarnation_base, resumed)
        state.dispatcher.name_of = self._name_of
        state.transfers.vault = self._archive.vault
        state.joining.weights = None if self._weights is None else self._weights.vector
        state.joining.memory_limit = memory() if config.memory is None else config.memory * 1e9
        return state, [] if source is None else state.restore(source)

    def config_for(self, config: RunConfig, saved: dict[str, Any]) -> RunConfig:
        """The settings for continuing from a snapshot: with the flags that this launch has left out, and with the
        snapshot's method, if the first worker or the run had chosen that."""
        config = config.continuing(saved["choices"])
        is_open = config.method is None or (isinstance(config.method, Automatic) and saved["automatic"])
        return replace(config, method=self.parse(saved["method"])) if is_open else config

    def read_model(self, config: RunConfig, number: int) -> tuple[Tensor, int] | None:
        """The model [d] of a snapshot, and the gradients until then. None for the number 0, and if it is damaged."""
        with self._archive.writing:
            saved = self._archive.read(number, self.parse)
        if saved is None:
            return None
        config = replace(config, method=self.parse(saved["method"]))
        state, _ = self.build(config, FromSnapshot(saved, "the best snapshot"))
        return state.mode.model.x(), state.gradients


class Recovery:
    """Continues a run from a snapshot, a checkpoint or an earlier model. It works in the thread that calls `Host.run`.

    The old state has the run until the new one is complete, and all workers then join again.

    Args:
        actor: Runs the state on the network. This class replaces its `Actor.protocol`.
        builder: Makes the new states.
        archive: Has the snapshots and the trace.
        checkpoints: Has the main worker's checkpoints.
        recorder: Opens the trace of a resumed run.
        note_saved: Is called when the run stands at something that is saved.
    """

    def __init__(
        self,
        actor: Actor[HostState],
        builder: StateBuilder,
        archive: Archive,
        checkpoints: CheckpointStore,
        recorder: TraceRecorder,
        note_saved: Callable[[], None],
    ) -> None:
        self._actor, self._network, self._builder, self._archive = actor, actor.network, builder, archive
        self._checkpoints, self._recorder, self._note_saved = checkpoints, recorder, note_saved
        self._abandoned: Tensor | None = None  # the model [d] before a rollback, while that may be undone

    @property
    def _state(self) -> HostState:
        assert self._actor.protocol is not None
        return self._actor.protocol

    def _replace_state(self, config: RunConfig, source: Restoration) -> list[Effect]:
        """Continue the run from ``source`` with a new state. Returns the effects that are to be carried out."""
        self._actor.protocol, effects = self._builder.build(config, source)
        return effects

    # resuming

    def resume(self, restarted: bool = False) -> bool:
        """Resume the run from the newest intact snapshot in its folder. Returns False if there is none.

        A run with shared steps then goes on to its newest checkpoint. The workers of the snapshot count as crashed and
        join again. Gradients since the snapshot are lost; the log has their number.

        Args:
            restarted: Whether all workers were started again, so that none has ended its loop.
        """
        archive, trace = self._archive, self._archive.folder / "trace.jsonl"
        found = archive.newest(self._require_fit, self._builder.parse)
        if found is None:
            if trace.exists():  # the run has begun: all its gradients are lost, and its workers may come back
                self._actor.protocol, _ = self._builder.build(self._state.config, resumed=True)
            return False
        path, saved = found
        del found  # going back to a checkpoint frees the snapshot's model
        config = self._builder.config_for(self._state.config, saved)
        effects = self._replace_state(config, FromSnapshot(saved, str(path), restarted, archive.read_state()))
        taken = "state", "x", "common"  # the new state has them
        saved = {name: value for name, value in saved.items() if name not in taken}
        checkpoint = self._checkpoints.for_run(saved)
        size, goes_back = saved["trace"], self._goes_back(checkpoint)
        if size and checkpoint is not None and goes_back:
            size = length_before(trace, MAIN, checkpoint.outline["steps"].get(MAIN, 0))
        lost, seconds = self._recorder.open(size)
        self._actor.perform(effects)
        if not goes_back:
            self._note_saved()
            archive.log.warning(_resumption(self._state, path, saved, lost, seconds))
        if lack := self._state.mode.model.begins_anew:
            archive.log.warning(f"{path.name} {lack}")
        self._admit_main_at(checkpoint, saved, "resumed from", lost, is_copy(saved))
        return True

    def _require_fit(self, path: Path, outline: dict[str, Any]) -> None:
        """Raise ``ValueError`` if a snapshot is of another run, or too large. Its ``outline`` has no large vectors."""
        state, _ = self._builder.build(self._builder.config_for(self._state.config, outline))
        state.require_fit(outline, str(path))

    # going back to a checkpoint

    def admit_waiting_main(self) -> bool:
        """If the main worker waits for that, go back to its newest checkpoint and let it join. Returns whether it
        did."""
        with self._network.lock:
            if not self._state.joining.awaits_checkpoint:
                return False
            present = self._state.metadata()
        self._admit_main_at(self._checkpoints.for_run(present), present, "the run goes back to")
        return True

    def _goes_back(self, checkpoint: Checkpoint | None) -> bool:
        """Whether the run is to continue from a ``checkpoint`` at which it does not stand yet."""
        return checkpoint is not None and checkpoint.name != self._state.dispatcher.lineage.stands_at

    def _admit_main_at(
        self,
        checkpoint: Checkpoint | None,
        present: dict[str, Any],
        verb: str,
        lost: int = 0,
        is_takeover: bool = False,
    ) -> None:
        """Bring the run to its newest ``checkpoint``, if it has one, and let the main worker join there.

        Args:
            checkpoint: The newest one, or None.
            present: The `HostState.metadata` of the run as it stands.
            verb: The first words of the sentence that the terminals get.
            lost: The steps that were cut from the trace before.
            is_takeover: Whether the run continues from a guest's copy.
        """
        if checkpoint is not None and self._goes_back(checkpoint):
            setback = setback_to(checkpoint, present)
            text = f"{verb} {described(checkpoint, None if is_takeover else max(setback.steps, lost))}"
            if is_takeover:
                text += ". The trace begins here"
            if setback.is_far:
                text += self._keep_abandoned(checkpoint.position + setback.steps)
            self._restore_checkpoint(checkpoint, text)
            return
        lineage = self._state.dispatcher.lineage
        if checkpoint is None and lineage.number and self._state.gradients and not lineage.stands_at:
            self._archive.log.warning(NONE_COPIED if is_takeover else NO_CHECKPOINT.format(self._checkpoints.folder))
        with self._network.locked():
            self._actor.act(self._state.admit_main)

    def _restore_checkpoint(self, checkpoint: Checkpoint, text: str) -> None:
        """Replace the state by one that stands at a ``checkpoint``, and cut the trace there. ``text`` says so."""
        actor, archive, old = self._actor, self._archive, self._state
        x = checkpoint.vector(old.admission.dtype)
        with archive.writing:
            with self._network.locked():
                if old.dispatcher.lineage.number != lineage_of(checkpoint.outline).number:  # it has ended meanwhile
                    actor.act(old.admit_main)
                    return
                old.run.now = self._recorder.now()
                saved = gone_back(old.metadata(), checkpoint, x)
                actor.perform(old.hand_over("the run goes back to a checkpoint"))
                entries = len(archive.trace.pending)
                config = self._builder.config_for(old.config, saved)
                actor.perform(self._replace_state(config, FromCheckpoint(old, saved, text)))
                self._note_saved()
                actor.act(self._state.admit_main)
            archive.trace.flush(entries)
            archive.trace.cut(length_before(archive.trace.path, MAIN, saved["steps"].get(MAIN, 0)))

    def _keep_abandoned(self, step: int) -> str:
        """Write the model of a ``step`` from which the run goes far back, since later snapshots will replace those that
        have it. Returns a sentence to append."""
        name, state, folder = f"model-of-step-{step}.pt", self._state, self._archive.folder
        with self._network.lock:
            x = state.result()
        try:
            snapshot.write_whole(folder / name, model_content(x, state.admission, state.model_state, folder))
        except OSError as error:
            return f". The newer weights could not be kept ({error})"
        return f". {name} keeps the newer weights"

    # rolling back

    def roll_back_if_diverged(self) -> None:
        """Carry out the pilot's change: to the model of the best snapshot, or back to the one that this has
        replaced."""
        old = self._state
        with self._network.lock:
            change, pilot = old.run.change, old.records.pilot
            if pilot is None or change is None:
                self._abandoned = self._abandoned if pilot and pilot.trial else None
                return
        x = self._abandoned if change.is_undo else self._good_model()
        with self._network.locked():
            if x is None:
                pilot.change = None
                self._actor.log.warning(
                    f"{change.reason}; the run cannot roll back, because its best snapshot is damaged"
                )
            elif (due := old.run.change) is not None:  # else a worker has ended its loop while the snapshot was read
                assert old.admission.automatic is not None
                self._abandoned = None if change.is_undo else old.mode.model.x()
                method = old.admission.automatic.running(due.method, old.gradients, old.config.workers)
                config, old.run.now = replace(old.config, method=method), self._recorder.now()
                self._actor.perform(old.hand_over("the run rolls back to another model"))
                self._actor.act(lambda now: self._replace_state(config, FromEarlierModel(old, x)))

    def _good_model(self) -> Tensor | None:
        """The model [d] of the best snapshot, or until there is one the earliest that is kept. None if it is
        damaged."""
        state = self._state
        number, paths = state.records.kept.best, snapshot.list_snapshots(self._archive.snapshots)
        if not number and state.mode.model.first is not None:
            return state.mode.model.first
        if not (number or paths):
            with self._network.lock:
                return state.result()
        found = self._builder.read_model(state.config, number or int(paths[-1].stem))
        return found and found[0]


def _resumption(state: HostState, path: Path, saved: dict[str, Any], lost: int, seconds: float) -> str:
    """What to tell of a run that continues from a snapshot. The trace had ``lost`` more steps, until ``seconds``."""
    text = f"resumed from {path.name} at {state.gradients:,} steps; "
    if is_copy(saved):  # it cannot know how far the run has come
        text += "that is a guest's copy of the run: any later minibatches are repeated, and the trace begins here"
    else:
        text += f"lost since then: {lost:,} steps, {max(0.0, seconds - saved['seconds']):.1f} s"
        text += ", which are repeated" if lost else ""
    text += time.strftime(". It was saved %a %H:%M:%S", time.localtime(path.stat().st_mtime))
    if any(key.is_in_epoch for key in state.leases.passes):
        text += f", in epoch {state.leases.passes.epoch()}"
    return text
