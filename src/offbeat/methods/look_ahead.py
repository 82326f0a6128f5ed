"""DANA's look-ahead for a run with one optimizer: where the weights will be after the step that is under way.

    theta_hat = theta + gamma (theta - theta_before)

`dana` sends a worker theta - eta gamma v. With one momentum v, the last weight delta is -eta v, so a worker that has
seen it needs no state of the optimizer. That also holds for Adam, whose weight deltas are its momentum in other units.
"""

from torch import Tensor

LOOK_AHEAD_MOMENTUM = 0.9
"""SGD's usual momentum and Adam's usual beta1. If it does not suit an optimizer, the measured gradient error shows
that."""


def look_ahead(weights: Tensor, weight_delta: Tensor, momentum: float = LOOK_AHEAD_MOMENTUM) -> Tensor:
    """Predict the weights [d] after the step that is under way, from the present ones and their last change [d].

        theta_hat = theta + gamma (theta - theta_before)

    This is DANA's look-ahead for a run with one optimizer. DANA sends a worker theta - eta gamma v. With one momentum
    v, the last weight delta is -eta v, so a worker that has seen it needs no state of the optimizer. That also holds
    for Adam, whose weight deltas are its momentum in other units.
    """
    return weights.add(weight_delta, alpha=momentum)
