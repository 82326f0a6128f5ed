"""Adds the steps of the other workers to the losses, speeds and totals that a Hugging Face Trainer logs.

Each reply of the host has the others' totals. So a logged loss covers the steps that they have reported since the last
log, and no worker waits for it. The figures at the end cover all steps.
"""

from typing import Any

from ...replica.data.passes import Passes
from ...runtime.protocol.accounts.done import Tally
from ...runtime.protocol.accounts.note_table import EARLIER_WORK
from ...runtime.protocol.accounts.note_values import TrainerWork
from ...runtime.protocol.accounts.requests import AskTally


class RunLogs:
    """Adds the other workers' steps to the losses, speeds and totals that one call of ``train`` logs.

    Each reply of the host has the others' totals. So a logged loss covers the steps that they have reported since the
    last log, and no worker waits for it. The figures at the end cover all steps. ``state`` is the trainer's
    ``TrainerState``.
    """

    def __init__(self, passes: Passes, state: Any) -> None:
        self._passes = passes
        self.state = state
        earlier, self._known = self._ask_tallies()
        self._whole = self._before = Tally.total((earlier, self._known))  # all steps but this process's own
        self._unlogged = Tally() if earlier.steps else self._known  # the others' steps since the last logged loss
        self._steps = self._unlogged_steps = 0  # of this process
        if (
            passes.is_main and passes.worker.terms.has_several
        ):  # a restarted trainer has the totals of its last checkpoint
            start = TrainerWork(state.num_input_tokens_seen, state.total_flos)
            start = passes.notes.agree(EARLIER_WORK, start) or start
            state.num_input_tokens_seen, state.total_flos = start
            self._add_totals(self._before)
        self._end: dict[str, float] = {}

    def add_step(self) -> None:
        """Count a step of this worker."""
        self._steps += 1

    def run_steps(self) -> int:
        """The steps of all workers that the run has now."""
        own, others = self._ask_tallies()
        return round(own.steps + others.steps)

    def before_log(self, steps: int) -> None:
        """Prepare to log the mean loss of this worker's last ``steps`` steps."""
        self._unlogged_steps = steps
        self._learn(self._passes.worker.others)

    def loss_without_own_step(self) -> float | None:
        """The others' mean loss since the last log, if this worker has taken no step. The trainer then logs none."""
        if self._unlogged_steps or self._unlogged.losses <= 0:
            return None
        others, self._unlogged = self._unlogged, Tally()
        return others.loss / others.losses

    def before_end(self, others: Tally | None, loss: float, examples: float) -> None:
        """Prepare for the last log. ``loss`` is the sum of this worker's, and ``examples`` are those of all steps."""
        self._learn(others or self._passes.worker.others)
        whole, steps = self._whole, self._steps + self._whole.steps - self._before.steps  # within the trainer's time
        if whole.steps > 0:
            mean = (loss + whole.loss) / max(1, self._steps + whole.losses)
            self._end = {"steps": steps, "samples": examples * steps / max(1, self.state.max_steps), "loss": mean}

    def complete(self, logs: dict[str, float]) -> None:
        """Make the figures in ``logs`` those of the run."""
        if "loss" in logs and self._unlogged_steps:
            (own, others), self._unlogged_steps, self._unlogged = (self._unlogged_steps, self._unlogged), 0, Tally()
            if others.losses > 0:
                logs["loss"] = (own * logs["loss"] + others.loss) / (own + others.losses)
        if "train_loss" in logs and self._end:
            end, self._end = self._end, {}
            logs["train_loss"] = end["loss"]
            for name in ("steps", "samples") if logs.get("train_runtime") else ():
                logs[f"train_{name}_per_second"] = round(end[name] / logs["train_runtime"], 3)

    def _ask_tallies(self) -> tuple[Tally, Tally]:
        """Ask the host for the totals of this worker, and for those of the others."""
        answer = self._passes.request(AskTally())
        return answer.tally, answer.bulletin.others

    def _learn(self, others: Tally) -> None:
        new, self._known = others.since(self._known), others
        self._whole, self._unlogged = Tally.total((self._whole, new)), Tally.total((self._unlogged, new))
        self._add_totals(new)

    def _add_totals(self, new: Tally) -> None:
        self.state.num_input_tokens_seen += round(new.tokens)
        self.state.total_flos += new.operations
