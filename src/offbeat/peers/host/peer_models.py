"""`PeerModels`: the mean of the models that a coordinator has received. It keeps sums, not a model for each peer."""

from typing import NamedTuple

from torch import Tensor


class ModelSum(NamedTuple):
    total: Tensor  # [d]
    models: int

    def plus(self, other: ModelSum | None) -> ModelSum:
        return self if other is None else ModelSum(other.total + self.total, other.models + self.models)


class PeerModels:
    """The models of the peers of a run, which begins at ``start`` [d].

    Those of peers that train are collected from time to time, and each collection replaces the one before. Those of
    peers whose loops have ended stay.
    """

    def __init__(self, start: Tensor) -> None:
        self._collected: ModelSum | None = ModelSum(start, 1)
        self._final: ModelSum | None = None
        self._is_outdated = True  # whether the next model replaces those that are collected

    @property
    def sums(self) -> list[Tensor]:
        """The vectors [d] that are kept."""
        return [part.total for part in (self._collected, self._final) if part is not None]

    def restart(self, start: Tensor, forget_final: bool) -> None:
        """Replace the collected models by ``start`` [d], at which peers begin again."""
        self._collected, self._is_outdated = ModelSum(start, 1), True
        self._final = None if forget_final else self._final

    def begin_collection(self) -> None:
        """Let the next models replace those that are collected."""
        self._is_outdated = True

    def add(self, x: Tensor) -> None:
        """Add the model ``x`` [d] of a peer whose loop has not ended."""
        self._collected, self._is_outdated = ModelSum(x, 1).plus(None if self._is_outdated else self._collected), False

    def add_final(self, x: Tensor) -> None:
        """Add the model ``x`` [d] of a peer whose loop has ended. It is newer than all that are collected."""
        self._final, self._collected = ModelSum(x, 1).plus(self._final), None

    def prefer_final(self) -> None:
        """Drop the collected models if there are final ones, because no peer trains any longer."""
        if self._final is not None:
            self._collected = None

    def mean(self) -> Tensor:
        """The mean of the models. [d]"""
        both = self._final if self._collected is None else self._collected.plus(self._final)
        assert both is not None
        return both.total if both.models == 1 else both.total / both.models
