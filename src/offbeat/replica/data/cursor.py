"""Where a worker stands in the steps of its run, and where those steps end.

A *position* counts the minibatches of all passes and all workers, from 1 on. With gradient accumulation, it counts
steps. A worker takes only some of them, so its own position advances in jumps. The `Cursor` has that position, and the
other classes deal with what follows from the jumps:

- `Attendance`: the main worker may jump over a step at which its script would save.
- `RunLength`: the scripts of the workers may disagree about the last step.
- `Fillers`: a script may ask for a minibatch after other workers have taken the last ones.
"""

from ...runtime.protocol.accounts.minibatches import EPOCHS, NEAR, PassKey


def tolerance(interval: int) -> int:
    """The steps by which a model may be late for a file that is written once in an ``interval``."""
    return max(interval // 2, NEAR)


class Cursor:
    """The position of one worker in its run, and the positions at which it began and will end.

    Only its own methods change its fields.
    """

    def __init__(self, max_steps: int | None) -> None:
        self.position = 0
        """The position of the furthest minibatch that this worker has begun."""
        self.stepped = 0
        """The `position` at the last step."""
        self.reached = 0
        """The position at which the last complete pass has ended."""
        self.origin = 0
        """The position at which the script would begin if it were alone."""
        self.start = 0
        """The position up to which all steps were taken before the run, according to a checkpoint."""
        self.max_steps = max_steps
        """The position at which the training ends, if the script has set one."""
        self.own_limit = max_steps
        """The `max_steps` with which the script has created its replica. That of the main worker may be another."""
        self.end: int | None = None
        """The position of the run's last step, once the worker has begun the pass that has it."""
        self.next_training: tuple[PassKey, int] = PassKey(EPOCHS, 0), 0
        """The pass for training that the script is in, or that it will begin next, and the position before it."""
        self.has_stepped = False
        """Whether this process has taken a step."""
        self.is_before_step = False
        """Whether it has begun a minibatch since its last step."""
        self._latest = 0  # the position of the last minibatch itself
        self._lost_at = 0  # the `position` at the last rejoin
        self._lead = 0  # steps before `position` that are with other workers, and so not in this one's model

    # the ordinary course

    def begin_pass(self, key: PassKey, first: int, length: int | None, is_last: bool) -> None:
        """Begin a pass for training, with ``length`` minibatches after the position ``first``."""
        self.next_training = key, first
        end = None if length is None else first + length
        if self.max_steps is not None and (end is None or self.max_steps <= end):
            self.end = self.max_steps
        else:
            self.end = end if is_last else None

    def begin(self, position: int, trained: int | None = None) -> None:
        """Begin the minibatch at ``position``. The worker's model has ``trained`` steps, if that is known."""
        self.is_before_step = True
        self.position = max(self.position, position)
        self._latest = position
        self._lead = 0 if trained is None else max(0, self.position - trained)

    def step(self) -> None:
        """Take the step for the last minibatch."""
        self.has_stepped = True
        self.is_before_step = False
        self.stepped = self.position

    def end_pass(self, end: int, following: PassKey | None = None) -> None:
        """Complete a pass at the position ``end``. The training goes on with the ``following`` one, if there is one."""
        self.reached = end if self.own_limit is None else min(end, self.own_limit)  # later passes are empty
        if following is not None:
            self.next_training = following, end

    # jumps

    def skip_to(self, position: int) -> None:
        """Count the steps up to ``position``, which other workers have taken."""
        self.position = max(self.position, position)
        self.stepped = self.position

    def resume(self, key: PassKey, first: int, step: int, start: int) -> None:
        """Continue at the ``step`` of a checkpoint, in a pass that follows the position ``first``. See `start`."""
        self.origin = step
        self.position = step
        self.stepped = step
        self.start = start
        self.end_pass(first, key)

    def rejoin(self) -> None:
        """Record that the worker has joined again. The run may have gone back meanwhile."""
        self._lost_at = self.position

    def count_from(self, origin: int) -> None:
        self.origin = origin

    def stop_at(self, max_steps: int | None) -> None:
        self.max_steps = max_steps

    # questions

    @property
    def steps(self) -> int:
        """The steps that the run has taken, as far as this worker knows."""
        return max(self.stepped, self.position - 1, self.reached)

    @property
    def is_at_end(self) -> bool:
        return self.end is not None and max(self.position, self.reached) >= self.end

    @property
    def setback(self) -> int:
        """How far the last minibatch lies before the position of the last `rejoin`."""
        return max(0, self._lost_at - self._latest)

    def is_near(self, due: int, interval: int, step: int) -> bool:
        """Whether the model at ``step`` may stand for that of the step ``due``, which is a multiple of ``interval``."""
        return step - self._lead - due <= tolerance(interval)
