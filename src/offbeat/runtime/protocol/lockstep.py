"""`Lockstep`: how the peers of all-reduce keep their scripts' optimizers equal."""

from typing import Protocol

from torch import Tensor


class Lockstep(Protocol):
    """The interface to a script's optimizer, for a method whose peers all have the same model (`has_one_model`).

    Such peers exchange only gradients. Their models stay equal only while their optimizers have equal states, and take
    each step with equal settings.
    """

    def state(self) -> Tensor:
        """The optimizer's state for a newcomer, ``uint8 Tensor[n]``; empty if it has none."""

    def adopt(self, state: Tensor | None) -> None:
        """Continue from a donor's `state`; None: from an empty one."""

    def begin_step(self) -> None:
        """Called in the script's thread before each step."""

    def settings(self, like: Tensor) -> Tensor:
        """This peer's settings for the step, as a matrix with the dtype of ``like``, to be averaged with the
        gradient."""

    def agree(self, mean: Tensor) -> None:
        """Use the ``mean`` of all peers' `settings`, until `end_step`."""

    def end_step(self) -> None:
        """Give the script its own settings back."""
