"""DANA's look-ahead for a run with one optimizer: where the weights will be after the step that is under way.

    theta_hat = theta + gamma (theta - theta_before)

`dana` sends a worker theta - eta gamma v. With one momentum v, the last weight delta is -eta v, so a worker that has seen
it needs no state of the optimizer. That also holds for Adam, whose weight deltas are its momentum in other units.
"""

from torch import Tensor

LOOK_AHEAD_MOMENTUM = 0.9
"""The usual momentum of SGD, and Adam's usual beta_1. The gradient error shows if this does not suit an optimizer."""


def look_ahead(weights: Tensor, weight_delta: Tensor, momentum: float = LOOK_AHEAD_MOMENTUM) -> Tensor:
    """The estimate [d] of the next weights, from the present ``weights`` [d] and the ``weight_delta`` [d] that has led to them."""
    return weights.add(weight_delta, alpha=momentum)
