"""Who computed and who waited when, in a bounded number of bins, however long the run is."""

import math

from .curve import BINS, FINEST


class Timeline:
    """Records when each worker has computed and when it has waited, in at most `BINS` bins of time.

    All gradients of one message carry the time of its arrival, so their durations are laid out backwards from there.
    """

    def __init__(self) -> None:
        self.width = FINEST  # seconds
        self._bins: dict[int, tuple[list[float], list[float]]] = {}  # seconds computed, and seconds waited
        self._arrival = 0.0
        self._messages: dict[int, list[tuple[float, float]]] = {}  # that have arrived then, and may get more gradients

    def add(self, seconds: float, worker: int, compute: float, waited: float) -> None:
        """Add a gradient: see `Event`. Unknown times are 0 or nan."""
        if 0 < compute < math.inf and 0 <= waited < math.inf and 0 <= seconds < math.inf:
            if seconds != self._arrival:
                for number, steps in self._messages.items():
                    self._lay_out(steps, *self._bins[number])
                self._arrival, self._messages = seconds, {}
                self._widen(seconds)
            if worker not in self._bins:
                self._bins[worker] = [0.0] * BINS, [0.0] * BINS
            self._messages.setdefault(worker, []).append((compute, waited))

    def shares(self) -> dict[int, list[float | None]]:
        """For each worker and each bin up to the last gradient, the share of waiting. None: it did neither."""
        shares, count = {}, int(self._arrival / self.width) + 1
        for worker, bins in sorted(self._bins.items()):
            computed, waited = map(list, bins)
            self._lay_out(self._messages.get(worker, []), computed, waited)
            pairs = zip(computed[:count], waited, strict=False)
            shares[worker] = [w / (c + w) if c + w > 1e-6 * self.width else None for c, w in pairs]
        return shares

    def _lay_out(self, steps: list[tuple[float, float]], computed: list[float], waited: list[float]) -> None:
        """Add the ``steps`` of a message to the bins of its worker."""
        end, width = self._arrival, self.width
        for compute, wait in reversed(steps):
            for seconds, bins in (compute, computed), (wait, waited):
                begin, k = end - seconds if end > seconds else 0.0, int(end / width)
                while k * width > begin:  # the part that lies in this bin
                    bins[k] += end - k * width
                    end, k = k * width, k - 1
                bins[k] += end - begin
                end = begin

    def _widen(self, seconds: float) -> None:
        """Merge bins in pairs until ``seconds`` is inside of the last one."""
        while seconds / self.width >= BINS:
            self.width *= 2
            for both in self._bins.values():
                for bins in both:
                    bins[:] = [a + b for a, b in zip(bins[::2], bins[1::2], strict=True)] + [0.0] * (BINS // 2)
