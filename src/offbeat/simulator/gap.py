"""The gap between the model and the point at which a gradient was taken."""

import math

import torch
from torch import Tensor

SAMPLE = 4096
"""Approximate number of parameters, evenly spaced, whose mean is the normalised gap. Models up to four times as large
are not sampled."""


class GapTracker:
    """Measures the gap: the distance between the current model and the parameters at which a gradient was computed.

    The *normalised* gap divides each parameter's distance by its usual update, which is the root of a running mean of
    its squared updates. In that mean, the weight of an update is ``decay`` times that of the next one. New updates get
    growing weights, because scaling all earlier ones down would need another pass over the vector. The root is
    recomputed when 5 % of the total weight is new.
    """

    decay, heavy, news = 0.99, 1e6, 1.05

    def __init__(self, x: Tensor) -> None:
        self.stride = _stride(x.numel())
        self.root = x.numel() ** 0.5
        self.last, self.sampled = x, x[:: self.stride]
        self.least = torch.finfo(x.dtype).tiny  # so that 0 / 0 is 0
        self.squares = torch.full_like(self.sampled, self.least)  # weighted sum
        self.difference, self.step = torch.empty_like(x), torch.empty_like(self.squares)  # buffers
        self.inverse = self.squares.rsqrt()  # 1 / the root of `squares`
        self.next, self.weights = 1.0, 0.0  # the weight of the next update, and the sum of all
        self.scale, self.due = 0.0, 0.0  # root of `weights` at the last update of `inverse`, and `weights` at the next

    def measure(self, x: Tensor, point: Tensor) -> tuple[float, float]:
        """The gap between the model ``x`` and ``point``, both [d], as a root mean square and as the normalised gap."""
        if x is point:
            return 0.0, 0.0
        difference = torch.sub(x, point, out=self.difference)
        rmse = float(torch.linalg.vector_norm(difference)) / self.root
        if not self.weights or not rmse:
            return rmse, 0.0
        sampled = difference if self.stride == 1 else difference[:: self.stride]
        total = float((sampled * self.inverse).abs_().sum())  # a dot product would wake a thread
        return rmse, total / len(sampled) * self.scale

    def record_update(self, x: Tensor) -> None:
        """Record that the model is now ``x`` [d], and add its change to the running mean of squared updates."""
        if x is not self.last:
            sampled = x if self.stride == 1 else x[:: self.stride].clone()
            step = torch.sub(sampled, self.sampled, out=self.step)
            self.squares.addcmul_(step, step, value=self.next)
            self.weights += self.next
            if self.weights > self.due:
                torch.rsqrt(self.squares, out=self.inverse)
                self.scale, self.due = self.weights**0.5, self.weights * self.news
            self.next /= self.decay
            self.last, self.sampled = x, sampled
            if self.next > self.heavy:
                self.squares.div_(self.next).clamp_(min=self.least)
                self.weights, self.due, self.next = self.weights / self.next, self.due / self.next, 1.0


def _stride(d: int) -> int:
    """The distance between sampled parameters: an odd prime, so that they cover all rows and columns of a layer.

    It is 1 if sampling would leave out few, because contiguous memory is read four times as fast.
    """
    stride = max(3, math.ceil(d / SAMPLE))
    while any(stride % k == 0 for k in range(2, math.isqrt(stride) + 1)):
        stride += 1
    return stride if d > 4 * SAMPLE else 1
