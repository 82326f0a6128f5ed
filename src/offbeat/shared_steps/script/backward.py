"""`BackwardWatch`: follows a helper's backward passes, so that a bucket of gradients can leave as soon as it is final.

Nothing says when a gradient is final. Reentrant checkpoints add to it more than once, and a script may call
``backward`` several times. So a bucket leaves in the job's last micro-batch, once each of its gradients has grown as
often as in any of the last ones. That is a guess, which `HelperEngine.send_rest` checks: a bucket that has changed
since is sent again.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from ..backoff import Backoff
from ..buckets import BucketLayout

RECENT = 32
"""The micro-batches that show how often a gradient grows."""
FIRST_PAUSE, LONGEST_PAUSE = 32, 2048
"""The micro-batches for which no bucket leaves early, after the script has changed a gradient that had left."""


class BackwardWatch:
    """Follows a helper's backward passes, so that a bucket of gradients can be sent as soon as it is final.

    Nothing in torch says when a gradient is final. Reentrant checkpoints add to it more than once, and a script may
    call ``backward`` several times. So a bucket is sent in the job's last micro-batch, once each of its gradients has
    been added to as often as in any recent micro-batch. That is a guess, which `HelperEngine.send_rest` checks: a
    bucket that has changed since is sent again.

    The script's thread calls `begin` and `end` around each micro-batch. In between, the hooks on the ``weights`` run in
    autograd's thread, and so does the function that sends one of the ``buckets``. It changes no gradient.
    """

    def __init__(self, weights: Sequence[Tensor], buckets: BucketLayout) -> None:
        self._pause = Backoff(FIRST_PAUSE, LONGEST_PAUSE)
        self._begun = 0  # micro-batches
        self._weights = weights
        self._buckets = buckets
        self._counts = [0] * len(weights)  # the times that each gradient has grown in the present micro-batch
        self._recent: deque[list[int]] = deque(maxlen=RECENT)  # and in the last ones
        self._usual = [0] * len(weights)  # the most of those
        self._grown: set[int] = set()  # the weights for which that is a new record
        self._lacking: dict[int, int] = {}  # of each bucket that may leave: the gradients that are not final
        self._send: Callable[[int], None] = lambda index: None
        self._open: set[int] = set()  # the backward passes that have begun, and not ended
        self._buckets_of: list[list[int]] = [[] for _ in weights]
        for index, bucket in enumerate(buckets):
            for k in bucket.tensors:
                self._buckets_of[k].append(index)
        self._hooks: dict[int, RemovableHandle] = {}

    def begin(self, send: Callable[[int], None] | None) -> None:
        """Begin a micro-batch. In the last one of a job, ``send`` takes the index of each bucket that seems final."""
        for k, weight in enumerate(self._weights):
            if weight.requires_grad and k not in self._hooks:
                self._hooks[k] = weight.register_post_accumulate_grad_hook(partial(self._on_gradient, k))  # type: ignore[no-untyped-call]
        self._counts, self._lacking, self._open = [0] * len(self._weights), {}, set()
        self._begun += 1
        if send is not None and not self._pause.is_paused(self._begun):
            self._send = send
            self._lacking = {i: sum(self._usual[k] > 0 for k in b.tensors) for i, b in enumerate(self._buckets)}

    def _on_gradient(self, k: int, _: Tensor) -> None:
        task = torch._C._current_graph_task_id()
        if task not in self._open:
            self._open.add(task)
            torch.autograd.Variable._execution_engine.queue_callback(partial(self._open.discard, task))
        self._counts[k] += 1
        if not self._lacking or self._counts[k] != self._usual[k]:
            return
        for index in self._buckets_of[k]:
            self._lacking[index] -= 1
            if not self._lacking[index]:
                self._send(index)

    def end(self) -> bool | None:
        """End a micro-batch. Returns whether it had a backward pass; None if one has broken off half-way."""
        self._grown = {k for k, count in enumerate(self._counts) if count > self._usual[k]}
        if not self._recent or self._recent[-1] is not self._counts:  # a job that ends calls this again
            self._recent.append(self._counts)
        self._usual = list(map(max, zip(*self._recent, strict=True)))
        self._lacking = {}
        return None if self._open else any(self._counts)

    def note_changes(self, changed: Sequence[int]) -> None:
        """Record the buckets that have ``changed`` after they were sent. Unless more backward passes than usual explain
        that, the script edits its gradients, and would make each bucket travel twice."""
        if not all(self._grown.intersection(self._buckets[index].tensors) for index in changed):
            self._pause.pause(self._begun)
