"""The main worker's last passes."""

from .minibatches import Opening, PassKey
from .pass_table import KEPT
from .requests import MainPass


class MainPasses:
    """Remembers the last `KEPT` passes that the main worker has opened at this host, also when they are over.

    In shared steps, helpers take the lengths and orders of these passes in the place of their own.
    """

    def __init__(self) -> None:
        self._passes: dict[PassKey, tuple[Opening, int | None]] = {}

    def __contains__(self, key: PassKey) -> bool:
        return key in self._passes

    def open(self, opening: Opening) -> None:
        _, length = self._passes.get(opening.key, (None, None))
        self._keep(opening, length if opening.length is None else opening.length)

    def end(self, opening: Opening, length: int) -> None:
        """Record that a pass has turned out to have ``length`` minibatches."""
        self._keep(opening, max(0, length))

    def _keep(self, opening: Opening, length: int | None) -> None:
        self._passes[opening.key] = opening, length
        if len(self._passes) > KEPT:
            del self._passes[next(iter(self._passes))]

    def of(self, key: PassKey) -> MainPass:
        return MainPass(*self._passes.get(key, ()))
