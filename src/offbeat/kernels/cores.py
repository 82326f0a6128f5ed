"""Computes several blocks at once, in a pool of threads, on the cores that are idle.

Each block is computed by the same operations as on one core, and results are used in their order, so no bit changes.
torch releases the GIL during an operation. Threads work in batches. Between two batches, and while the caller is using
a result, no other thread touches a block.
"""

import contextlib
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait

import torch

from . import blocks

MAX_THREADS = 16
"""More threads than this would only wait for the GIL."""
BATCH = 2
"""Pieces of work in a batch for each thread. More keep the threads busier, and take more memory."""
MIN_BLOCK = 1 << 15
"""Elements of the smallest block that is worth another thread."""


def _one() -> int:
    return 1


available: Callable[[], int] = _one
"""Returns how many cores the calling thread may use now, including its own. The runtime sets it."""

_pool = ThreadPoolExecutor(MAX_THREADS - 1, "offbeat-blocks")  # it starts a thread only when it needs one


class _Thread(threading.local):
    """Tells for each thread whether it is working on a batch. If so, a nested `together` uses no further threads."""

    is_in_batch = False


_thread = _Thread()


def together[T](work: Callable[[int], T], count: int) -> Iterator[T]:
    """Yield ``work(0)``, ..., ``work(count - 1)``, each the work on one block. Other threads may compute ahead."""
    start = 0
    while start < count:
        threads = min(_threads(), count - start) if count - start > 1 else 1
        stop = min(count, start + BATCH * threads)
        if threads == 1:
            yield from map(work, range(start, stop))
        else:
            results = _batch(work, range(start, stop), threads)
            yield from (results.pop(k) for k in range(start, stop))
        start = stop


def _threads() -> int:
    if _thread.is_in_batch or blocks.BLOCK < MIN_BLOCK:
        return 1
    return max(1, min(MAX_THREADS, available() // torch.get_num_threads()))  # an operation may have threads of its own


def _batch[T](work: Callable[[int], T], indices: range, threads: int) -> dict[int, T]:
    """The results by index. The calling thread takes part, so the batch ends even if no other one begins."""
    due, results = deque(indices), dict[int, T]()

    def take_part() -> None:
        _thread.is_in_batch = True
        try:
            while True:
                try:
                    index = due.popleft()
                except IndexError:
                    return
                results[index] = work(index)
        finally:
            due.clear()  # after an error the others stop too
            _thread.is_in_batch = False

    helpers: list[Future[None]] = []
    try:
        with contextlib.suppress(RuntimeError):  # the interpreter is ending, or may start no more threads
            helpers.extend(_pool.submit(take_part) for _ in range(threads - 1))
        take_part()
    finally:
        begun = [helper for helper in helpers if not helper.cancel()]
        wait(begun)
    for helper in begun:
        helper.result()
    return results
